//! The configuration that is in effect, as opposed to the configuration that the files and flags
//! describe.
//!
//! The two are equal at startup. A reload produces a new [`Config`], of which only the log level,
//! the event handlers and the tags take effect. [`RunningConfig`] can adopt those options and no
//! others, so the agent neither uses nor reports a value that requires a restart.

use super::config::Config;
use crate::model::{TagChange, Tags};

/// The options that [`RunningConfig::adopt`] copies.
const RELOADABLE_OPTIONS: [&str; 2] = ["log_level", "event_handlers"];
/// The options that [`RunningConfig::adopt_tags`] copies.
const TAG_OPTIONS: [&str; 2] = ["tags", "role"];

/// The options with which the agent is running.
#[derive(Debug, Default)]
pub(super) struct RunningConfig {
    options: Config,
    restart_required: Vec<String>,
    missing_secrets: Vec<&'static str>,
}

impl RunningConfig {
    pub(super) const fn new(startup_config: Config) -> Self {
        Self {
            options: startup_config,
            restart_required: Vec::new(),
            missing_secrets: Vec::new(),
        }
    }

    /// The values in effect.
    pub(super) const fn options(&self) -> &Config {
        &self.options
    }

    /// The changes that the last reload has found, and that only a restart applies: the names of
    /// options, and the paths of files that the agent cannot read again.
    pub(super) fn restart_required(&self) -> &[String] {
        &self.restart_required
    }

    /// Advises against a restart if the last reload has not found a secret that is in effect.
    pub(super) fn missing_secrets_warning(&self) -> Option<String> {
        if self.missing_secrets.is_empty() {
            return None;
        }
        let options = self.missing_secrets.join(", ");
        Some(format!(
            "Secrets are missing from the configuration, and a restart would drop them; restore {options}"
        ))
    }

    /// Adopts the log level and the event handlers of `configured`, and records which options
    /// require a restart.
    pub(super) fn adopt(&mut self, configured: &Config) {
        self.missing_secrets = find_missing_secrets(&self.options, configured);
        let options = &mut self.options;
        options.log_level = configured.log_level;
        options.event_handlers = configured.event_handlers.clone();
        options
            .settings
            .copy_options(&configured.settings, &RELOADABLE_OPTIONS);
        let mut changed_options = options.settings.differing_options(&configured.settings);
        // With a tags file, the configured tags have no effect until `tags_file` is unset, which is
        // already listed.
        changed_options.retain(|option| !TAG_OPTIONS.contains(option));
        let changed_files = configured
            .copied_files
            .iter()
            .filter(|file| !options.copied_files.contains(file))
            .map(|file| file.path.display().to_string());
        let changed_options = changed_options.into_iter().map(str::to_owned);
        self.restart_required = changed_options.chain(changed_files).collect();
    }

    /// Returns a configuration with only the tags that are in effect, for a later
    /// [`adopt_tags`](Self::adopt_tags).
    pub(super) fn tag_options(&self) -> Config {
        let mut config = Config {
            tags: self.options.tags.clone(),
            role: self.options.role.clone(),
            ..Config::default()
        };
        config
            .settings
            .copy_options(&self.options.settings, &TAG_OPTIONS);
        config
    }

    /// Adopts the tags of `configured`, and returns the change that the node's `current_tags` need,
    /// if any.
    ///
    /// Only the tags that differ between the two configurations are touched, so tags that were set
    /// over RPC are preserved. With a tags file, the change consists of the edits to that file.
    pub(super) fn adopt_tags(
        &mut self,
        configured: &Config,
        current_tags: &Tags,
    ) -> Option<TagChange> {
        let options = &mut self.options;
        if options.tags_file.is_some() {
            let edits = &configured.tags_file_edits;
            return (*edits != TagChange::default()).then(|| edits.clone());
        }
        options
            .settings
            .copy_options(&configured.settings, &TAG_OPTIONS);
        options.role = configured.role.clone();
        let new_tags = &configured.tags;
        let old_tags = std::mem::replace(&mut options.tags, new_tags.clone());
        // A tag that is no longer configured is removed only if no client has changed its value
        // since.
        let removed = old_tags.texts().filter(|(name, value)| {
            new_tags.get(name).is_none() && current_tags.get(name) == Some(value)
        });
        let added_or_changed = new_tags
            .texts()
            .filter(|(name, value)| old_tags.get(name) != Some(value));
        let change = TagChange {
            set: added_or_changed.collect(),
            remove: removed.map(|(name, _)| name.into_static()).collect(),
        };
        if change.apply_to(current_tags) == *current_tags {
            return None;
        }
        Some(change)
    }
}

/// The options with a secret that `running` has, and for which `configured` has no replacement.
fn find_missing_secrets(running: &Config, configured: &Config) -> Vec<&'static str> {
    const KEY_OPTIONS: [&str; 2] = ["encrypt_key", "keyring_file"];
    let mut missing = Vec::new();
    let has_key = KEY_OPTIONS
        .iter()
        .any(|option| configured.settings.scalar(option).is_some());
    if !has_key {
        missing.extend(KEY_OPTIONS);
    }
    if configured.auth_token().is_none() {
        missing.push("rpc_auth");
    }
    if configured.rpc_read_auth.is_empty() {
        missing.push("rpc_read_auth");
    }
    missing.retain(|option| running.settings.scalar(option).is_some());
    missing
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::config::tests::load_valid;

    #[test]
    fn only_reloadable_options_take_effect() {
        let reloadable = r#""log_level": "debug", "event_handlers": ["true"], "tags": {"a": "1"}"#;
        let configured = load_valid(&format!(
            r#"{{{reloadable}, "probe_interval": "9s", "rpc_auth": "secret"}}"#
        ));
        let expected = load_valid(&format!("{{{reloadable}}}"));
        let mut running = RunningConfig::new(load_valid("{}"));
        // A second reload of the same files reports the same options.
        for _ in 0..2 {
            running.adopt(&configured);
            running.adopt_tags(&configured, &Tags::new());
            assert_eq!(running.options(), &expected);
            assert_eq!(running.restart_required(), ["probe_interval", "rpc_auth"]);
        }
        running.adopt(&expected);
        assert!(running.restart_required().is_empty());
    }

    #[test]
    fn reload_changes_only_reconfigured_tags() {
        let old_config = load_valid(r#"{"tags": {"role": "web", "old": "1", "edited": "a"}}"#);
        let new_config = load_valid(r#"{"tags": {"role": "db", "new": "2"}}"#);
        // An RPC client has added one tag and changed another.
        let current = Tags::from([("role", "web"), ("old", "1"), ("edited", "b"), ("rpc", "x")]);
        let expected = Tags::from([("role", "db"), ("new", "2"), ("edited", "b"), ("rpc", "x")]);
        let mut running = RunningConfig::new(old_config);
        let change = running.adopt_tags(&new_config, &current).unwrap();
        assert_eq!(change.apply_to(&current), expected);
        assert_eq!(running.adopt_tags(&new_config, &current), None);
        let mut with_file = RunningConfig::new(load_valid(r#"{"tags_file": "/x"}"#));
        assert_eq!(with_file.adopt_tags(&new_config, &current), None);
        assert!(with_file.options().tags.is_empty());
    }
}
