//! The command-line interface, compatible with Serf's commands, flags, output and exit codes.
//!
//! Each command consists of a definition in `commands.txt` and a function that runs it. The `arguments` module
//! parses the command line against the definition, using Go's flag syntax. The `spec`, `man_pages` and `completions`
//! modules turn the same definition into help, man pages and shell completions. Commands print through the `output`
//! module, which escapes terminal control characters.
//!
//! Intentional differences from Serf include the following; `docs/compatibility.md` has the full list.
//!
//! - Errors go to standard error. The error is the last line, unless a hint follows it.
//! - `members -format=json` prints an empty list instead of `null` when no member matches.
//! - Tags are sorted by name.

mod agent;
mod arguments;
#[cfg(feature = "tools")]
mod bench;
mod completions;
mod error;
mod events;
mod hints;
mod info;
mod keys;
mod man_pages;
mod members;
mod membership;
mod messages;
mod output;
mod reachability;
mod request;
mod rpc;
mod spec;
#[cfg(feature = "tools")]
mod top;
mod why;

pub use spec::CommandSpec;
#[cfg(feature = "internal")]
pub use spec::{FlagSpec, PositionalSpec};

use std::ffi::OsString;
use std::process::ExitCode;

use self::arguments::{Arguments, ParseOutcome};
use self::error::{CliError, CommandError, UsageError};
use self::messages::expand_binary_name;
use self::output::{print_error, print_line};
use self::spec::COMMANDS;
use crate::util::printable;

/// Serf's exit code for an unknown command.
const UNKNOWN_COMMAND_EXIT_CODE: u8 = 127;

/// Fails with an error that is printed below the command's usage line.
fn usage_error<T>(error: impl Into<UsageError>) -> Result<T> {
    Err(CliError::Usage(error.into()))
}

/// Fails with an error that is printed without the usage line.
fn fail<T>(failure: impl Into<CommandError>) -> Result<T> {
    Err(CliError::Failed(failure.into()))
}

/// The result of a command, or of one of its steps.
type Result<T = (), E = CliError> = std::result::Result<T, E>;

/// The function that runs a command with its parsed arguments.
type CommandFn = fn(&Arguments) -> Result;

/// The implementation of a command.
struct EntryPoint {
    run: CommandFn,
    /// Starts the message for an RPC error that the command has not labeled itself.
    error_prefix: &'static str,
}

/// Looks up the implementation of a command.
///
/// Returns `None` if the command is unknown or its Cargo feature is disabled.
fn command_entry_point(name: &str) -> Option<EntryPoint> {
    let (run, error_prefix): (CommandFn, &str) = match name {
        "agent" => (agent::run, "Error"),
        #[cfg(feature = "tools")]
        "bench" => (bench::run, "Error"),
        "completions" => (completions::run, "Error"),
        "event" => (events::run_event_command, "Error sending event"),
        "force-leave" => (membership::run_force_leave_command, "Error force leaving"),
        "info" => (info::run_info_command, "Error querying agent"),
        "join" => (membership::run_join_command, "Error joining the cluster"),
        "keygen" => (keys::run_keygen_command, "Error"),
        "keys" => (keys::run, "Error querying agent"),
        "leave" => (membership::run_leave_command, "Error leaving"),
        "members" => (members::run, "Error retrieving members"),
        "monitor" => (events::run_monitor_command, "Error reading from the agent"),
        "query" => (events::run_query_command, "Error sending query"),
        "reachability" => (reachability::run, "Error sending query"),
        "request" => (request::run, "Error sending request"),
        "resolve" => (info::run_resolve_command, "Error querying agent"),
        "rtt" => (info::run_rtt_command, "Error getting coordinates"),
        "tags" => (membership::run_tags_command, "Error setting tags"),
        #[cfg(feature = "tools")]
        "top" => (top::run, "Error connecting to Serf agent"),
        "version" => (info::run_version_command, "Error"),
        "why" => (why::run, "Error sending query"),
        _ => return None,
    };
    Some(EntryPoint { run, error_prefix })
}

/// Returns the definition of every command, sorted by name. For tests.
#[cfg(feature = "internal")]
pub fn commands() -> impl Iterator<Item = &'static CommandSpec> {
    COMMANDS.iter()
}

/// Returns the top-level definition, which describes the binary instead of a subcommand. For tests.
#[cfg(feature = "internal")]
pub fn root_command() -> Option<&'static CommandSpec> {
    spec::DEFINITIONS.first()
}

/// Runs the CLI with the arguments of the current process.
///
/// The exit code reports a failure if the output could not be written, even if the command succeeded.
pub fn main() -> ExitCode {
    let exit_code = dispatch();
    match output::take_write_error() {
        Some(error) => {
            print_error(&format!("Error: failed to write output: {error}"));
            ExitCode::FAILURE
        }
        None => exit_code,
    }
}

/// Handles the global version and help flags, then dispatches to the command named by the first argument.
fn dispatch() -> ExitCode {
    let raw_args: Vec<OsString> = std::env::args_os().skip(1).collect();
    let Some((first_arg, command_args)) = raw_args.split_first() else {
        print_error(&spec::render_overview());
        return ExitCode::from(UNKNOWN_COMMAND_EXIT_CODE);
    };
    // Serf also accepts these flags among a command's arguments, and then reports success without running the command.
    let version_command = OsString::from("version");
    let is_version_flag = first_arg == "-v" || first_arg == "--version";
    let first_arg = if is_version_flag {
        &version_command
    } else {
        first_arg
    };
    let wants_help = ["-h", "-help", "--help", "help"]
        .iter()
        .any(|help_arg| first_arg == help_arg);
    let Some(name) = (if wants_help {
        command_args.first()
    } else {
        Some(first_arg)
    }) else {
        print_line(&spec::render_overview());
        return ExitCode::SUCCESS;
    };
    // A rollout is a request in batches.
    let name = if wants_help && name == "rollout" {
        "request".into()
    } else {
        name.to_string_lossy()
    };
    match COMMANDS.iter().find(|command| command.name == name) {
        Some(_) if wants_help && command_args.len() > 1 => {
            print_error(&expand_binary_name("Usage: {program} help [COMMAND]"));
            ExitCode::FAILURE
        }
        Some(command) if wants_help => {
            print_line(&spec::render_help(command));
            ExitCode::SUCCESS
        }
        Some(command) => run_command(command, command_args),
        None => {
            let names = Vec::from_iter(COMMANDS.iter().map(|command| command.name));
            let fallback = "run `{program} help` for a list of commands";
            let suggestion = messages::suggest_similar(&name, &names, fallback);
            let name = messages::redact(&name);
            print_error(&format!(
                "Unknown command: {name}; {}",
                expand_binary_name(&suggestion)
            ));
            ExitCode::from(UNKNOWN_COMMAND_EXIT_CODE)
        }
    }
}

/// Parses the command's arguments, runs the command, and prints any error.
fn run_command(command: &'static CommandSpec, raw_args: &[OsString]) -> ExitCode {
    let Some(entry_point) = command_entry_point(command.name) else {
        return ExitCode::from(UNKNOWN_COMMAND_EXIT_CODE);
    };
    let outcome = match arguments::parse(command, raw_args) {
        Ok(ParseOutcome::Help) => {
            print_line(&spec::render_help(command));
            return ExitCode::SUCCESS;
        }
        Ok(ParseOutcome::Arguments(arguments)) => (entry_point.run)(&arguments),
        Err(error) => Err(error),
    };
    match outcome {
        Ok(()) => return ExitCode::SUCCESS,
        Err(CliError::Usage(error)) => {
            print_error(&format!(
                "{}\n{}",
                spec::render_usage(command),
                expand_binary_name(&error.to_string())
            ));
        }
        Err(CliError::Failed(failure)) => print_error(&failure.render()),
        Err(CliError::Client(error)) => {
            print_error(&rpc::rpc_error_with_prefix(entry_point.error_prefix)(error).render())
        }
        Err(CliError::AlreadyReported) => {}
        Err(CliError::ExitCode(code)) => return ExitCode::from(code),
    }
    ExitCode::FAILURE
}
