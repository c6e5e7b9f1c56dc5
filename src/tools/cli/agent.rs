//! `agent`: converts the flags to configuration settings, then either runs the agent or validates its configuration
//! (`-check`).

use std::path::PathBuf;

use super::arguments::{Arguments, invalid_flag_value_error};
use super::messages::with_hint;
use super::output::{print_error, print_line};
use super::{CliError, Result, printable};
use crate::agent::DaemonError;
use crate::agent::agent_core::AgentExit;
use crate::agent::check::check_config;
use crate::agent::config::{ConfigReport, ConfigSources, RawSettings, ValueKind, all_options};
use crate::agent::daemon;
use crate::agent::log::print_fatal_error;
use crate::util::lossless::Text;

/// Runs the agent until it exits or, with `-check`, only validates its configuration.
pub(super) fn run(arguments: &Arguments) -> Result {
    let mut flag_errors = Vec::new();
    let sources = select_config(arguments, &mut flag_errors);
    if arguments.is_enabled("check") {
        // `-check` reports all invalid flags, whereas a normal start fails on the first one.
        return print_check_report(&flag_errors, &check_config(&sources));
    }
    if let Some(error) = flag_errors.into_iter().next() {
        return Err(error);
    }
    match daemon::run(&sources) {
        Ok(AgentExit::Graceful) => Ok(()),
        Ok(AgentExit::Abrupt) => Err(CliError::AlreadyReported),
        Err(error) => {
            // Like Serf, the agent prints startup errors to standard output.
            let message = with_hint(&format!("==> {error}"), rpc_addr_in_use_hint(&error));
            print_fatal_error(&printable::escape_multiline(&message));
            Err(CliError::AlreadyReported)
        }
    }
}

/// Returns the configuration paths and the settings from flags. Errors for invalid flags are added to `flag_errors`.
fn select_config(arguments: &Arguments, flag_errors: &mut Vec<CliError>) -> ConfigSources {
    let config_paths = arguments.all_values(&["config-file", "config-dir"]);
    ConfigSources {
        paths: config_paths.into_iter().map(PathBuf::from).collect(),
        flags: settings_from_flags(arguments, flag_errors),
    }
}

/// Prints the files that `-check` covered, and the warnings and errors that it found, including those for invalid
/// flags. Fails if there is any error.
fn print_check_report(flag_errors: &[CliError], report: &ConfigReport) -> Result {
    for path in &report.paths {
        print_line(&format!("Checked {}", path.display()));
    }
    for warning in &report.warnings {
        print_line(&format!("warning: {warning}"));
    }
    if flag_errors.is_empty() && report.errors.is_empty() {
        if report.paths.is_empty() {
            print_line(
                "Checked only the flags: no file was loaded through -config-file or -config-dir",
            );
        }
        print_line("The configuration is valid");
        return Ok(());
    }
    let error_messages = report.errors.iter().map(|error| {
        let mut message = format!("==> {error}");
        if error.may_be_transient() {
            // The note goes on its own line, because the error may end with a command that the user will copy.
            message.push_str("\n    (this depends on the current state of the host)");
        }
        with_hint(&message, rpc_addr_in_use_hint(error))
    });
    let flag_messages = flag_errors.iter().map(|error| format!("==> {error}"));
    print_error(
        &flag_messages
            .chain(error_messages)
            .collect::<Vec<_>>()
            .join("\n"),
    );
    Err(CliError::AlreadyReported)
}

/// Returns a hint if the agent failed to start because another process has bound its RPC address.
fn rpc_addr_in_use_hint(error: &DaemonError) -> Option<&'static str> {
    (error.address_in_use_flag() == Some("rpc-addr")).then_some(
        "an agent may already be running (try `{program} info`), or another process is using the port. Use -rpc-addr to choose a different address, or -rpc-addr=off to disable RPC",
    )
}

/// Converts flags to settings. Errors for invalid flags are added to `flag_errors`.
fn settings_from_flags(arguments: &Arguments, flag_errors: &mut Vec<CliError>) -> RawSettings {
    let mut settings = RawSettings::default();
    for option in all_options().filter(|option| !option.flag.is_empty()) {
        // A boolean flag inverts its option's default: if the option defaults to true, the flag disables it.
        let (flag, value_when_enabled) = (option.flag, option.default != "true");
        let values = match option.kind {
            ValueKind::Boolean if arguments.is_enabled(flag) => {
                Ok(vec![value_when_enabled.to_string()])
            }
            ValueKind::Boolean => Ok(Vec::new()),
            // Serf treats a negative number as unset, which is represented as zero here.
            ValueKind::Number if option.is_from_serf() => {
                let number = arguments.integer(flag).unwrap_or_default();
                Ok(vec![number.max(0).to_string()])
            }
            ValueKind::Number => (arguments.unsigned::<u64>(flag))
                .map(|number| vec![number.unwrap_or_default().to_string()]),
            ValueKind::Duration => {
                let duration = arguments
                    .non_empty_value(flag)
                    .map(|text| option.normalize_duration(text));
                duration
                    .transpose()
                    .map(Vec::from_iter)
                    .map_err(invalid_flag_value_error(flag))
            }
            ValueKind::Text | ValueKind::Secret => Ok(Vec::from_iter(
                arguments.non_empty_value(flag).map(str::to_owned),
            )),
            ValueKind::List => Ok(arguments.all_values(&[flag])),
            // `RawSettings::set` takes a map as a flat list of alternating keys and values.
            ValueKind::Map => arguments.key_value_pairs(flag).map(|pairs| {
                let pairs = pairs.into_iter();
                pairs.flat_map(|(key, value)| [key, value]).collect()
            }),
        };
        match values {
            // The argument parser has already escaped these values.
            Ok(values) if option.allows_non_utf8 => {
                settings.set_texts(option, values.iter().map(|value| Text::from_escaped(value)))
            }
            Ok(values) => settings.set(option, values),
            Err(error) => flag_errors.push(error),
        }
    }
    settings
}
