//! Parses the content of a configuration file into [`RawSettings`].
//!
//! JSON is interpreted as in Serf, which uses Go's mapstructure library: option names are
//! case-insensitive, unknown options are errors, null means "not set", fractions are truncated, and
//! there is no conversion between strings, numbers and booleans. Errors include the line and the
//! option.

use std::fmt;
use std::path::Path;

use serde::de::{Deserialize, Deserializer as _, IgnoredAny, MapAccess, Visitor};
use serde_json::Value as Json;
use zeroize::Zeroizing;

use super::error::ConfigFileError;
use super::options::ALLOWED_CIDRS_OPTION;
use super::{
    ConfigReport, DIAGNOSTICS_MAX, OptionSpec, RawSettings, ValueKind, all_options,
    parse_byte_size, similar_names,
};
use crate::agent::DaemonError;
use crate::util::lossless;

/// The options in Consul's `gossip_lan` and `gossip_wan` blocks. The top-level options of these
/// names are equivalent.
const CONSUL_GOSSIP_OPTIONS: [&str; 6] = [
    "gossip_interval",
    "gossip_nodes",
    "probe_interval",
    "probe_timeout",
    "retransmit_mult",
    "suspicion_mult",
];

/// Decodes a file's content as UTF-8. As in Go, each invalid byte becomes U+FFFD.
fn decode_utf8_lossy(bytes: &[u8]) -> Zeroizing<String> {
    Zeroizing::new(lossless::to_display(&lossless::from_bytes(bytes)).into_owned())
}

impl RawSettings {
    /// Parses the content of a configuration file. Invalid options are skipped and added to
    /// `report`, with `path` and the line number.
    pub fn from_json(path: &Path, json: &[u8], report: &mut ConfigReport) -> Self {
        let mut settings = Self::default();
        let json_text = decode_utf8_lossy(json);
        let mut warn = |message: &str| report.warn(format!("{}: {message}", path.display()));
        if json_text.as_bytes() != json {
            warn("invalid UTF-8 was replaced with U+FFFD");
        }

        let mut deserializer = serde_json::Deserializer::from_str(&json_text);
        let mut file_errors = Vec::new();
        match Json::deserialize(&mut deserializer) {
            Err(error) => file_errors.push((
                error.line(),
                ConfigFileError::from_parse_error(&json_text, error),
            )),
            Ok(document) => {
                // Serf silently ignores text after the JSON value, so existing files may contain
                // some and it cannot be an error.
                if deserializer.end().is_err() {
                    warn("text after the configuration is ignored");
                }
                // `serde_json` keeps only the last of several identical keys, so detecting them
                // takes a second pass.
                let mut second_pass = serde_json::Deserializer::from_str(&json_text);
                let duplicates = second_pass.deserialize_map(DuplicateOptionsVisitor);
                for option in duplicates.unwrap_or_default() {
                    warn(&format!(
                        "{option:?} is set more than once; using the last value"
                    ));
                }
                settings.add_json_object("", &document, &mut |name, error| {
                    // Cap the number of errors, because finding each line number takes a linear
                    // search.
                    if file_errors.len() < DIAGNOSTICS_MAX {
                        file_errors.push((find_option_line(&json_text, name), error));
                    }
                });
            }
        }

        file_errors.sort_by_key(|(line, _)| *line);
        for (line, source) in file_errors {
            report.errors.push(DaemonError::InvalidConfigFile {
                path: path.to_owned(),
                line,
                source: Box::new(source),
            });
        }
        settings
    }

    /// Adds the options in a JSON object. `prefix` is the object's name followed by a dot, or empty
    /// at the top level. `on_error` is called with the name and the error of each invalid option.
    fn add_json_object(
        &mut self,
        prefix: &str,
        value: &Json,
        on_error: &mut impl FnMut(&str, ConfigFileError),
    ) {
        let object = match value {
            Json::Null => return,
            Json::Object(object) => object,
            _ => {
                let name = prefix.trim_end_matches('.');
                return on_error(name, ConfigFileError::NotAnObject);
            }
        };
        for (name, value) in object {
            let option_path = format!("{prefix}{name}").to_ascii_lowercase();
            let nested_prefix = format!("{option_path}.");
            let option =
                all_options().find(|option| option.path.eq_ignore_ascii_case(&option_path));
            match option {
                Some(option) if self.scalar(option.path).is_some() => {
                    on_error(name, ConfigFileError::DuplicateOption(option.path));
                }
                Some(option) => match json_to_strings(option, option.kind, option.path, value) {
                    Ok(values) => self.set(option, values),
                    Err(error) => on_error(name, error),
                },
                None if all_options().any(|option| option.path.starts_with(&nested_prefix)) => {
                    self.add_json_object(&nested_prefix, value, on_error);
                }
                None => match consul_gossip_block_error(&option_path, value) {
                    Some(error) => on_error(name, error),
                    None => on_error(name, unknown_option_error(prefix, name)),
                },
            }
        }
    }
}

/// A serde visitor that lists the options that appear more than once in a JSON object with
/// identical spelling. As in Serf, the last value wins even if it is empty.
struct DuplicateOptionsVisitor;

impl<'de> Visitor<'de> for DuplicateOptionsVisitor {
    type Value = Vec<&'static str>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        let mut seen = Vec::new();
        let mut duplicates = Vec::new();
        while let Some((name, IgnoredAny)) = object.next_entry::<String, _>()? {
            match all_options().find(|option| option.path.eq_ignore_ascii_case(&name)) {
                Some(option) if duplicates.contains(&option.path) => {}
                Some(option) if seen.contains(&name) => duplicates.push(option.path),
                Some(_) => seen.push(name),
                None => {}
            }
        }
        Ok(duplicates)
    }
}

/// Returns the one-based line number of the first JSON key called `name`, or 1 if there is none.
fn find_option_line(json_text: &str, name: &str) -> usize {
    let quoted_name = Json::from(name).to_string();
    for (offset, _) in json_text.match_indices(&quoted_name) {
        let before = json_text.get(..offset).unwrap_or_default();
        let after = json_text
            .get(offset + quoted_name.len()..)
            .unwrap_or_default();
        if after.trim_start().starts_with(':') {
            return 1 + before.matches('\n').count();
        }
    }
    1
}

/// Converts an option's JSON value, or one element of it, to the strings that `RawSettings` stores.
///
/// Null yields no strings, and a map yields alternating keys and values. Errors refer to the value
/// as `label`.
fn json_to_strings(
    option: &OptionSpec,
    kind: ValueKind,
    label: &str,
    value: &Json,
) -> Result<Vec<String>, ConfigFileError> {
    let convert_element =
        |label: String, value| json_to_strings(option, ValueKind::Text, &label, value);
    let invalid_value = |source| ConfigFileError::InvalidValue {
        option: label.to_owned(),
        source,
    };
    // The value may be a secret, so errors do not include it.
    let expected = match (kind, value) {
        (_, Json::Null) => return Ok(Vec::new()),
        (ValueKind::Boolean, Json::Bool(value)) => return Ok(vec![value.to_string()]),
        (ValueKind::Text | ValueKind::Secret, Json::String(text)) => return Ok(vec![text.clone()]),
        (ValueKind::Duration, Json::String(text)) if text.is_empty() => return Ok(Vec::new()),
        (ValueKind::Duration, Json::String(text)) => {
            let duration = option.normalize_duration(text).map_err(invalid_value)?;
            return Ok(vec![duration]);
        }
        (ValueKind::Bytes, Json::String(text)) if text.ends_with(char::is_alphabetic) => {
            let bytes = parse_byte_size(text).map_err(invalid_value)?;
            return Ok(vec![bytes.to_string()]);
        }
        (ValueKind::Number | ValueKind::Bytes, Json::Number(number))
            if !option.is_from_serf()
                && number
                    .as_f64()
                    .is_some_and(|number| number < 0.0 || number.fract() > 0.0) =>
        {
            "an integer that is not negative"
        }
        (ValueKind::List, Json::Array(list))
            if list.is_empty() && option.path == ALLOWED_CIDRS_OPTION =>
        {
            "at least one network, or null to allow all networks,"
        }
        // Serf truncates fractions. Like 0, a negative number means "no limit" or "not set".
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "the cast saturates, which is intended"
        )]
        (ValueKind::Number | ValueKind::Bytes, Json::Number(number)) => {
            let number = number.as_f64().unwrap_or_default() as usize;
            return Ok(vec![number.to_string()]);
        }
        (ValueKind::List, Json::Array(list)) => {
            let mut elements = Vec::new();
            for value in list {
                let text = convert_element(format!("{label}[]"), value)?.concat();
                elements.push(text);
            }
            return Ok(elements);
        }
        (ValueKind::Map, Json::Object(map)) => {
            let mut pairs = Vec::new();
            for (name, value) in map {
                let text = convert_element(format!("{label}.{name}"), value)?.concat();
                pairs.extend([name.clone(), text]);
            }
            return Ok(pairs);
        }
        (ValueKind::Text | ValueKind::Secret, _) => "a string",
        (ValueKind::Duration, _) => "a duration such as \"30s\"",
        (ValueKind::Number | ValueKind::Bytes, _) => "an integer",
        (ValueKind::Boolean, _) => "true or false",
        (ValueKind::List, _) => "a list of strings",
        (ValueKind::Map, _) => "an object of strings",
    };
    let option = label.to_owned();
    Err(ConfigFileError::WrongType { option, expected })
}

/// If the option `name` is one of Consul's blocks of timing options, builds an error with the
/// equivalent options.
fn consul_gossip_block_error(name: &str, block: &Json) -> Option<ConfigFileError> {
    let profile = name
        .strip_prefix("gossip_")
        .filter(|profile| matches!(*profile, "lan" | "wan"))?;
    let mut replacement = format!("\"profile\": {profile:?}");
    for option in CONSUL_GOSSIP_OPTIONS {
        if let Some(value) = block.get(option) {
            replacement += &format!(", {option:?}: {value}");
        }
    }
    let name = name.to_owned();
    Some(ConfigFileError::ConsulGossipBlock { name, replacement })
}

/// Builds the error for an unknown option. Suggests the option whose flag has that name, or else a
/// similar option.
fn unknown_option_error(prefix: &str, name: &str) -> ConfigFileError {
    let normalized = name.trim_start_matches('-').replace('-', "_");
    let has_matching_flag = |option: &&OptionSpec| {
        option.path.starts_with(prefix)
            && option
                .flag
                .replace('-', "_")
                .eq_ignore_ascii_case(&normalized)
    };
    let paths: Vec<&str> = all_options().map(|option| option.path).collect();
    let suggestion = match all_options().find(has_matching_flag) {
        Some(option) => Some(option.path),
        None => similar_names(&format!("{prefix}{normalized}"), &paths)
            .first()
            .copied(),
    };
    let name = format!("{prefix}{name}");
    ConfigFileError::UnknownOption { name, suggestion }
}
