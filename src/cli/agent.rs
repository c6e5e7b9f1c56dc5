//! `agent`: runs an agent.

use std::path::PathBuf;

use super::arguments::{Arguments, invalid};
use super::output::{print, print_error};
use super::texts::with_hint;
use super::{CliError, Result, printable, service};
use crate::agent::StartError;
use crate::agent::check::check;
use crate::agent::config::{Report, Settings, ValueKind, keys};
use crate::agent::daemon;
use crate::agent::log::say_last;
use crate::agent::program::Exit;

pub(super) fn run(arguments: &Arguments) -> Result {
    let mut wrong = Vec::new();
    let (files, flags) = sources(arguments, &mut wrong);
    if arguments.is_on("check") {
        if let Some(result) = service::check(arguments, |others| sources(others, &mut Vec::new())) {
            return result;
        }
        return report(arguments, &wrong, &check(&files, &flags));
    }
    if let Some(error) = wrong.into_iter().next() {
        return Err(error);
    }
    match daemon::run(&files, &flags, &arguments.warnings) {
        Ok(Exit::Graceful) => Ok(()),
        Ok(Exit::Abrupt) => Err(CliError::Said),
        Err(error) => {
            // Like Serf, the agent prints startup errors to standard output.
            let text = with_hint(&format!("==> {error}"), listen_hint(&error));
            say_last(&printable::text(&text));
            Err(CliError::Said)
        }
    }
}

/// Returns the configuration paths and the settings from flags. Errors for invalid flags are added to `wrong`.
fn sources(arguments: &Arguments, wrong: &mut Vec<CliError>) -> (Vec<PathBuf>, Settings) {
    let files = arguments.texts(&["config-file", "config-dir"]);
    let files = files.into_iter().map(PathBuf::from).collect();
    (files, settings(arguments, wrong))
}

/// Prints the result of `-check`, including errors for invalid flags.
fn report(arguments: &Arguments, wrong: &[CliError], report: &Report) -> Result {
    for warning in arguments.warnings.iter().chain(&report.warnings) {
        print(&format!("warning: {warning}"));
    }
    if wrong.is_empty() && report.problems.is_empty() {
        print("The configuration is valid");
        return Ok(());
    }
    let texts = report.problems.iter().map(|error| {
        let mut text = format!("==> {error}");
        if error.may_change() {
            // Start a new line, because the error may end with a command to copy.
            text.push_str("\n    (this depends on the current state of the host)");
        }
        with_hint(&text, listen_hint(error))
    });
    let flags = wrong.iter().map(|error| format!("==> {error}"));
    print_error(&flags.chain(texts).collect::<Vec<_>>().join("\n"));
    Err(CliError::Said)
}

/// Returns a hint if the RPC address is in use.
fn listen_hint(error: &StartError) -> Option<&'static str> {
    (error.taken_flag() == Some("rpc-addr")).then_some(
        "an agent may already be running (try `{program} info`), or another process is using the port. Use -rpc-addr to choose a different address, or -rpc-addr=off to disable RPC",
    )
}

/// Converts flags to settings. Errors for invalid flags are added to `wrong`.
fn settings(arguments: &Arguments, wrong: &mut Vec<CliError>) -> Settings {
    let mut settings = Settings::default();
    for key in keys().filter(|key| !key.flag.is_empty()) {
        let (flag, is_default) = (key.flag, key.default != "true");
        let texts = match key.kind {
            ValueKind::Switch if arguments.is_on(flag) => Ok(vec![is_default.to_string()]),
            ValueKind::Switch => Ok(Vec::new()),
            // Serf reads a negative number as "not set".
            ValueKind::Number => {
                let number = arguments.number(flag).unwrap_or_default();
                Ok(vec![number.max(0).to_string()])
            }
            ValueKind::Duration => {
                let time = arguments.text(flag).map(|text| key.duration(text));
                time.transpose().map(Vec::from_iter).map_err(invalid(flag))
            }
            ValueKind::Text | ValueKind::Secret => {
                Ok(Vec::from_iter(arguments.text(flag).map(str::to_owned)))
            }
            ValueKind::List => Ok(arguments.texts(&[flag])),
            ValueKind::Map => arguments.pairs(flag).map(|pairs| {
                let pairs = pairs.into_iter();
                pairs.flat_map(|(key, value)| [key, value]).collect()
            }),
        };
        match texts {
            Ok(texts) => settings.set(key, texts),
            Err(error) => wrong.push(error),
        }
    }
    settings
}
