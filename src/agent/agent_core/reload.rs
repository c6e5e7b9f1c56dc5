//! Applies a reloaded configuration, and keeps the node in step with the configuration in effect.
//!
//! Only the log level, the event handlers and the tags can change while the agent runs. A rejected
//! reload, or a change that requires a restart, is reported as a problem of the agent.
//!
//! An invalid configuration changes nothing. Tags, however, can fail after the rest has taken
//! effect, as in Serf: the node may have to write them to disk first. Every report of such a
//! failure says what is in effect.

use std::collections::BTreeMap;
use std::time::Instant;

use log::{info, warn};

use super::AgentCore;
use crate::agent::DaemonError;
use crate::agent::command::AgentCommand;
use crate::agent::config::Config;
use crate::cluster::serf::Serf;
use crate::model::{ClusterError, Operation, OperationId, OperationOutcome, ProblemKind};
use crate::server::core::NodeCore;
use crate::util::log_ring::{Level, level_name};
use crate::util::lossless::Text;

/// Follows the report of rejected tags.
const PARTIAL_RELOAD_SUFFIX: &str =
    "; the old tags remain, but the event handlers and the log level were reloaded";

/// A tag change that a reload has started.
pub(super) struct PendingTagChange {
    operation_id: OperationId,
    /// The configured tags from before the reload, which are restored if the node rejects the
    /// change.
    previous_config: Config,
}

impl AgentCore {
    /// Applies the configuration loaded for [`AgentCommand::ReloadConfig`], and starts the next
    /// reload if one is queued.
    pub(in crate::agent) fn handle_config_loaded(
        &mut self,
        now: Instant,
        load_result: Result<Config, DaemonError>,
        node: &mut NodeCore,
    ) {
        self.pending_reload_count = self.pending_reload_count.saturating_sub(1);
        if self.pending_reload_count > 0 {
            self.commands.push_back(AgentCommand::ReloadConfig);
        }
        node.with_cluster(now, |serf| {
            self.apply_reloaded_config(now, load_result, serf)
        });
        self.apply_config_to_node(node);
    }

    /// Applies the reloadable options of a new configuration.
    fn apply_reloaded_config(
        &mut self,
        now: Instant,
        load_result: Result<Config, DaemonError>,
        serf: &mut Serf,
    ) {
        let configured = match load_result {
            Ok(configured) => configured,
            Err(error) => {
                warn!("agent: Failed to reload the configuration; keeping the old one: {error}");
                self.reload_error_location = Some(error.location());
                self.report_reload(Err(error.to_string()));
                return;
            }
        };
        self.reload_error_location = None;

        let previous = self.config.options();
        let mut changes = Vec::new();
        let level = configured.log_level.unwrap_or(Level::Info);
        if previous.log_level != configured.log_level {
            changes.push(format!("the log level, {}", level_name(level)));
        }
        if previous.event_handlers != configured.event_handlers {
            let count = configured.event_handlers.len();
            changes.push(format!("{count} event handlers"));
        }

        let previous_config = self.config.tag_options();
        self.config.adopt(&configured);
        let tag_change = self
            .config
            .adopt_tags(&configured, &serf.local_member().info.tags);

        let running = self.config.options();
        if !changes.is_empty() {
            info!("agent: Reloaded {}", changes.join(", "));
        } else if tag_change.is_none() {
            info!("agent: Reloaded the configuration; no reloadable setting changed");
        }
        if let Some(warning) = self.config.missing_secrets_warning() {
            warn!("agent: {warning}");
        } else if running.copied_files != configured.copied_files {
            warn!(
                "agent: A file with secrets has changed, and cannot be read until a restart; first restore any key or token that was removed by mistake"
            );
        }
        if !self.config.restart_required().is_empty() {
            warn!(
                "agent: Changes to {} require a restart; only the log level, event handlers and tags are reloaded",
                self.config.restart_required().join(", ")
            );
        }

        if let Some(logger) = &self.logger {
            logger.set_level(level);
        }
        self.handler_scheduler
            .set_handlers(now, &running.event_handlers);
        if let Some(tag_change) = tag_change {
            // This supersedes any pending tag change.
            self.pending_tag_change = Some(PendingTagChange {
                operation_id: serf.start(now, Operation::UpdateTags(tag_change)),
                previous_config,
            });
        } else {
            self.report_reload(Ok(()));
        }
    }

    fn report_reload(&mut self, result: Result<(), String>) {
        self.commands.push_back(AgentCommand::ReportReload(result));
    }

    /// Logs the result of the tag change that a reload started. Other operations are ignored.
    pub(super) fn handle_tag_change_outcome(
        &mut self,
        operation_id: OperationId,
        outcome: &OperationOutcome,
        node: &mut NodeCore,
    ) {
        let change = self
            .pending_tag_change
            .take_if(|change| change.operation_id == operation_id);
        let Some(change) = change else {
            return;
        };
        let OperationOutcome::Done(Err(error)) = outcome else {
            info!("agent: Reloaded tags");
            return self.report_reload(Ok(()));
        };
        self.print_status(&format!("==> Failed to update tags: {error}"));
        if *error == ClusterError::UpdateTimedOut {
            warn!("agent: Reloaded tags, but other members may not have them yet: {error}");
            return self.report_reload(Ok(()));
        }
        warn!("agent: Failed to reload tags; keeping the old ones: {error}");
        self.reload_error_location = Some(format!("tags{PARTIAL_RELOAD_SUFFIX}"));
        self.report_reload(Err(format!("tags: {error}{PARTIAL_RELOAD_SUFFIX}")));
        // The node still has the old tags. Going back to them also makes the next reload try again.
        let current_tags = &node.cluster().local_member().info.tags;
        self.config
            .adopt_tags(&change.previous_config, current_tags);
        self.apply_config_to_node(node);
    }

    /// Updates the parts of the node that depend on the agent's configuration.
    ///
    /// This enables event delivery if handlers or collectors need it, and updates the event
    /// handlers listed in `stats` and the problems that a reload can change. If HTTP is enabled, it
    /// also stores the effective configuration as JSON.
    pub(super) fn apply_config_to_node(&self, node: &mut NodeCore) {
        let config = self.config.options();
        let handlers = &config.event_handlers;
        if !handlers.is_empty() || !config.collectors.is_empty() {
            node.enable_events();
        }
        // The scripts of one name run one at a time, so any further request is better off in the
        // node's queue.
        let filters = handlers
            .iter()
            .flat_map(|handler| handler.request_filters());
        node.set_fallback_responder(filters.collect(), 1);
        let root_only_names = handlers
            .iter()
            .flat_map(|handler| handler.root_only_names());
        node.set_root_only_names(root_only_names.map(Box::from).collect());

        let mut scripts_by_filter = BTreeMap::new();
        for handler in handlers {
            for filter in &handler.filters {
                let script = Text::from(&*handler.script).into_owned();
                scripts_by_filter.insert(filter.to_string(), script);
            }
        }
        let app_stats = node.app_stats_mut();
        app_stats.event_handlers = scripts_by_filter;
        app_stats.set_problem(
            ProblemKind::RestartRequired,
            self.config.restart_required(),
            |options| match self.config.missing_secrets_warning() {
                Some(warning) => format!("{warning}. Changed: {options}"),
                None => format!("A restart is needed to apply {options}"),
            },
        );
        app_stats.set_problem(
            ProblemKind::ReloadFailed,
            self.reload_error_location.as_slice(),
            |location| format!("The latest reload was rejected because of an error in {location}"),
        );
        app_stats.config_json = None;
        if config.http_addr.is_some() {
            let json = serde_json::to_string(&config.settings.to_effective_json());
            app_stats.config_json = json.ok().map(Into::into);
        }
        self.report_handler_failures(node);
    }
}
