//! Parses the content of a configuration file into [`RawSettings`].
//!
//! JSON is interpreted as in Serf, which uses Go's mapstructure library: option names are
//! case-insensitive, unknown options are errors, null means "not set", fractions are truncated, and
//! there is no conversion between strings, numbers and booleans. Errors include the line and the
//! option.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;

use serde::de::IgnoredAny;
use zeroize::Zeroizing;

use super::allowance::MemoryAllowance;
use super::error::ConfigFileError;
use super::options::ALLOWED_CIDRS_OPTION;
use super::{
    ConfigReport, DIAGNOSTICS_MAX, LIST_ITEMS_MAX, OptionSpec, RawSettings, ValueKind, all_options,
    parse_byte_size, similar_names,
};
use crate::agent::DaemonError;
use crate::reactor::files::tags_file::TAGS_PER_FILE_MAX;
use crate::util::json::{Cause, Document, JsonError, Value};

/// What a configuration file contains, for errors.
const EXPECTED_CONTENT: &str = "a JSON object";

/// Maximum length of a name or a block that an error quotes, in bytes. No option's name is as long,
/// even if it is written in escapes.
const QUOTED_BYTES_MAX: usize = 1024;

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

impl RawSettings {
    /// Like [`from_file`](Self::from_file), without a limit on memory.
    #[cfg(any(test, feature = "internal"))]
    pub fn from_json(path: &Path, json: &[u8], report: &mut ConfigReport) -> Self {
        let mut allowance = MemoryAllowance::UNLIMITED;
        Self::from_file(path, json.to_vec().into(), &mut allowance, report)
    }

    /// Parses the content of a configuration file. Invalid options are skipped and added to
    /// `report`, with `path` and the line number.
    pub(super) fn from_file(
        path: &Path,
        content: Zeroizing<Vec<u8>>,
        allowance: &mut MemoryAllowance,
        report: &mut ConfigReport,
    ) -> Self {
        let mut reader = SettingsReader {
            allowance,
            settings: Self::default(),
            errors: Vec::new(),
            warnings: Vec::new(),
        };
        if let Err(error) = reader.read_file(content) {
            reader.reject_json(error);
        }

        for warning in reader.warnings.into_iter().take(DIAGNOSTICS_MAX) {
            report.warn(format!("{}: {warning}", path.display()));
        }
        reader.errors.sort_by_key(|(line, _)| *line);
        for (line, source) in reader.errors {
            report.errors.push(DaemonError::InvalidConfigFile {
                path: path.to_owned(),
                line,
                source: Box::new(source),
            });
        }
        reader.settings
    }
}

/// What has been read of one file.
struct SettingsReader<'m> {
    allowance: &'m mut MemoryAllowance,
    settings: RawSettings,
    /// The errors with their lines. Each line takes a linear search, so reading stops at
    /// [`DIAGNOSTICS_MAX`].
    errors: Vec<(usize, ConfigFileError)>,
    warnings: Vec<String>,
}

/// A field that names an option, or a nested object of options.
struct KnownField<'a> {
    name: Value<'a>,
    value: Value<'a>,
    /// `None` for a nested object.
    option: Option<&'static OptionSpec>,
}

impl SettingsReader<'_> {
    /// Fails if the content is not JSON. Errors in the options are collected instead.
    fn read_file(&mut self, content: Zeroizing<Vec<u8>>) -> Result<(), JsonError> {
        let document = Document::decode_file(content, self.allowance.remaining_bytes())?;
        let (value, has_trailing_text) = document.parse_first(EXPECTED_CONTENT)?;
        let encoding_warning = document.encoding_error().map(|error| error.as_warning());
        self.warnings.extend(encoding_warning);
        // Serf silently ignores text after the JSON value, so existing files may contain some and
        // it cannot be an error.
        if has_trailing_text {
            let warning = "text after the configuration is ignored";
            self.warnings.push(warning.to_owned());
        }
        self.read_object("", value);
        Ok(())
    }

    fn reject_json(&mut self, error: JsonError) {
        self.errors.push((error.line, error.into()));
    }

    const fn has_given_up(&self) -> bool {
        self.errors.len() >= DIAGNOSTICS_MAX
    }

    /// Reads the options in a JSON object. `prefix` is the object's name followed by a dot, or
    /// empty at the top level.
    fn read_object(&mut self, prefix: &str, object: Value<'_>) {
        if !object.is_object() && !object.is_null() {
            return self.reject_json(object.error(Cause::WrongType(EXPECTED_CONTENT)));
        }
        for (spelling, field) in self.collect_known_fields(prefix, object) {
            if self.has_given_up() {
                return;
            }
            let Some(option) = field.option else {
                let nested_prefix = format!("{prefix}{spelling}.").to_ascii_lowercase();
                self.read_object(&nested_prefix, field.value);
                continue;
            };
            match self.read_option(option, field.value) {
                Ok(()) => {}
                Err(ConfigFileError::Json(error)) => self.reject_json(error),
                Err(error) => self.errors.push((field.name.line(), error)),
            }
        }
    }

    /// Rejects the unknown fields of an object, and returns the others by their spelling. As in
    /// Serf, the last of several fields with the same spelling wins, even if it is empty.
    fn collect_known_fields<'a>(
        &mut self,
        prefix: &str,
        object: Value<'a>,
    ) -> BTreeMap<String, KnownField<'a>> {
        let mut fields = BTreeMap::new();
        object.visit_fields(|name, value| {
            match read_name(name) {
                Ok(spelling) => {
                    let field = KnownField {
                        name,
                        value,
                        option: None,
                    };
                    self.collect_field(prefix, spelling, field, &mut fields);
                }
                Err(error) => self.reject_json(error),
            }
            if self.has_given_up() {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        });
        fields
    }

    fn collect_field<'a>(
        &mut self,
        prefix: &str,
        spelling: String,
        mut field: KnownField<'a>,
        fields: &mut BTreeMap<String, KnownField<'a>>,
    ) {
        let KnownField { name, value, .. } = field;
        let path = format!("{prefix}{spelling}").to_ascii_lowercase();
        field.option = all_options().find(|option| option.path.eq_ignore_ascii_case(&path));
        if field.option.is_none() && !is_nested_object(&path) {
            let error = consul_gossip_block_error(&path, value)
                .unwrap_or_else(|| unknown_option_error(prefix, &spelling));
            return self.errors.push((name.line(), error));
        }
        // An option can be spelled in a million ways, and each spelling is kept.
        if let Some(option) = field.option
            && !fields.contains_key(&spelling)
            && let Err(error) = self.allowance.charge_strings(option, name)
        {
            return self.errors.push((name.line(), error));
        }
        if let Some(earlier) = fields.insert(spelling, field)
            && earlier.value.as_written() != value.as_written()
            && self.warnings.len() < DIAGNOSTICS_MAX
        {
            self.warnings
                .push(name.error(Cause::Repeated(path)).as_warning());
        }
    }

    fn read_option(
        &mut self,
        option: &'static OptionSpec,
        value: Value<'_>,
    ) -> Result<(), ConfigFileError> {
        if self.settings.scalar(option.path).is_some() {
            return Err(ConfigFileError::DuplicateOption(option.path));
        }
        self.allowance.charge_strings(option, value)?;
        let strings = match option.kind {
            _ if value.is_null() => Vec::new(),
            ValueKind::List => read_list(option, value, self.allowance)?,
            ValueKind::Map => self.read_map(option, value)?,
            _ => vec![read_scalar(option, value)?],
        };
        self.settings.set(option, strings);
        Ok(())
    }

    /// Returns alternating names and values.
    fn read_map(
        &mut self,
        option: &OptionSpec,
        value: Value<'_>,
    ) -> Result<Vec<String>, ConfigFileError> {
        const EXPECTED: &str = "an object of strings";
        if !value.is_object() {
            return Err(wrong_type(option, EXPECTED));
        }
        let map = value.read_string_map(EXPECTED, TAGS_PER_FILE_MAX);
        let map = map.map_err(|mut error| {
            if let Cause::NotAString(name) = &mut error.cause {
                *name = format!("{}.{name}", option.path);
            }
            error
        })?;
        self.allowance
            .charge_items(option, value, 2 * map.entries.len())?;
        self.warnings
            .extend(map.repetition.map(|error| error.as_warning()));
        let entries = map.entries.into_iter();
        let pairs = entries.map(|(name, value)| [name, value.unwrap_or_default()]);
        Ok(pairs.flatten().collect())
    }
}

/// Reads the name of a field, or only the start of an overlong one.
fn read_name(name: Value<'_>) -> Result<String, JsonError> {
    let written = name.as_written();
    if written.len() > QUOTED_BYTES_MAX {
        return Ok(format!("{:.64}…", written.trim_start_matches('"')));
    }
    name.read("a name")
}

/// Whether `path` is that of an object such as `mdns`, which holds options.
fn is_nested_object(path: &str) -> bool {
    let mut remainders = all_options().filter_map(|option| option.path.strip_prefix(path));
    remainders.any(|remainder| remainder.starts_with('.'))
}

fn wrong_type(option: &OptionSpec, expected: &'static str) -> ConfigFileError {
    let option = option.path;
    ConfigFileError::WrongType { option, expected }
}

/// Converts the value of an option to `T`, which `expected` describes.
fn read_as<'a, T: serde::Deserialize<'a>>(
    option: &OptionSpec,
    value: Value<'a>,
    expected: &'static str,
) -> Result<T, ConfigFileError> {
    value.read(expected).map_err(|error| match error.cause {
        Cause::WrongType(_) => wrong_type(option, expected),
        _ => error.into(),
    })
}

fn read_list(
    option: &OptionSpec,
    value: Value<'_>,
    allowance: &mut MemoryAllowance,
) -> Result<Vec<String>, ConfigFileError> {
    const EXPECTED: &str = "a list of strings";
    // This counts the items without storing them.
    let count = read_as::<Vec<IgnoredAny>>(option, value, EXPECTED)?.len();
    if count > LIST_ITEMS_MAX {
        return Err(ConfigFileError::TooManyItems(option.path));
    }
    allowance.charge_items(option, value, count)?;
    let items: Vec<Option<String>> = read_as(option, value, EXPECTED)?;
    if items.is_empty() && option.path == ALLOWED_CIDRS_OPTION {
        let expected = "at least one network, or null to allow all networks,";
        return Err(wrong_type(option, expected));
    }
    Ok(items.into_iter().map(Option::unwrap_or_default).collect())
}

/// Converts the value of a scalar option to the string that `RawSettings` stores.
fn read_scalar(option: &OptionSpec, value: Value<'_>) -> Result<String, ConfigFileError> {
    let invalid_value = |source| ConfigFileError::InvalidValue {
        option: option.path,
        source,
    };
    match option.kind {
        ValueKind::Boolean => Ok(read_as::<bool>(option, value, "true or false")?.to_string()),
        ValueKind::Duration => {
            let text: String = read_as(option, value, "a duration such as \"30s\"")?;
            if text.is_empty() {
                return Ok(text);
            }
            option.normalize_duration(&text).map_err(invalid_value)
        }
        ValueKind::Bytes => match value.read::<String>("a size") {
            Ok(text) if text.ends_with(char::is_alphabetic) => {
                Ok(parse_byte_size(&text).map_err(invalid_value)?.to_string())
            }
            _ => read_integer(option, value),
        },
        ValueKind::Number => read_integer(option, value),
        _ => read_as(option, value, "a string"),
    }
}

fn read_integer(option: &OptionSpec, value: Value<'_>) -> Result<String, ConfigFileError> {
    let number: f64 = read_as(option, value, "an integer")?;
    if !option.is_from_serf() && (number < 0.0 || number.fract() > 0.0) {
        return Err(wrong_type(option, "an integer that is not negative"));
    }
    // Serf truncates fractions. Like 0, a negative number means "no limit" or "not set".
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the cast saturates, which is intended"
    )]
    Ok((number as usize).to_string())
}

/// If the option `name` is one of Consul's blocks of timing options, builds an error with the
/// equivalent options.
fn consul_gossip_block_error(name: &str, block: Value<'_>) -> Option<ConfigFileError> {
    let profile = name
        .strip_prefix("gossip_")
        .filter(|profile| matches!(*profile, "lan" | "wan"))?;
    let mut replacement = format!("\"profile\": {profile:?}");
    block.visit_fields(|option, value| {
        let option = option.as_written();
        let fits = replacement.len() + value.as_written().len() <= QUOTED_BYTES_MAX;
        if fits && CONSUL_GOSSIP_OPTIONS.contains(&option.trim_matches('"')) {
            replacement += &format!(", {option}: {}", value.as_written());
        }
        ControlFlow::Continue(())
    });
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
