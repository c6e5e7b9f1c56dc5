//! The command-line interface, compatible with Serf's commands, flags, output and exit codes.
//!
//! Each command consists of a definition in `commands.txt` and a function. `arguments` parses the command line against the
//! definition, using Go's flag syntax; `spec`, `manual` and `completions` render the definition for users. Commands print
//! through `output`, which escapes terminal control characters.
//!
//! Intentional differences from Serf: errors go to standard error, as the last line apart from a hint; `members
//! -format=json` prints an empty list instead of `null` when no member matches; and tags are sorted by name.
//! `docs/compatibility.md` has the full list.

mod agent;
mod arguments;
#[cfg(feature = "bench")]
mod bench;
mod completions;
mod error;
mod events;
mod hints;
mod info;
mod join_leave;
mod keys;
mod manual;
mod members;
mod outcomes;
mod output;
mod reachability;
mod rpc;
mod service;
mod spec;
mod texts;
#[cfg(feature = "top")]
mod top;
mod why;

#[doc(hidden)]
pub use spec::{CommandSpec, FlagSpec, Words};

use std::ffi::OsString;
use std::process::ExitCode;

use self::arguments::{Arguments, Parsed};
use self::error::{CliError, CommandError, UsageError};
use self::output::{print, print_error};
use self::spec::COMMANDS;
use self::texts::fill;
use crate::agent::config::similar;
use crate::util::printable;

/// Serf's exit code for an unknown command.
const UNKNOWN_COMMAND: u8 = 127;

/// Returns a usage error.
fn wrong<T>(error: impl Into<UsageError>) -> Result<T> {
    Err(CliError::Usage(error.into()))
}

/// Returns a command failure.
fn fail<T>(failure: impl Into<CommandError>) -> Result<T> {
    Err(CliError::Failed(failure.into()))
}

type Result<T = (), E = CliError> = std::result::Result<T, E>;

type Run = fn(&Arguments) -> Result;

/// Returns a command's function and the prefix for its RPC errors, or `None` if the command is not in this build.
fn function_of(name: &str) -> Option<(Run, &'static str)> {
    let function: (Run, &str) = match name {
        "agent" => (agent::run, "Error"),
        #[cfg(feature = "bench")]
        "bench" => (bench::run, "Error"),
        "completions" => (completions::run, "Error"),
        "event" => (events::send_event, "Error sending event"),
        "force-leave" => (join_leave::force_leave, "Error force leaving"),
        "info" => (info::info, "Error querying agent"),
        "join" => (join_leave::join, "Error joining the cluster"),
        "keygen" => (keys::run_keygen, "Error"),
        "keys" => (keys::run, "Error querying agent"),
        "leave" => (join_leave::leave, "Error leaving"),
        "members" => (members::run, "Error retrieving members"),
        "monitor" => (events::monitor, "Error reading from the agent"),
        "query" => (events::query, "Error sending query"),
        "reachability" => (reachability::run, "Error sending query"),
        #[cfg(feature = "dns")]
        "resolve" => (info::resolve, "Error querying agent"),
        "rtt" => (info::rtt, "Error getting coordinates"),
        "tags" => (join_leave::change_tags, "Error setting tags"),
        #[cfg(feature = "top")]
        "top" => (top::run, "Error connecting to Serf agent"),
        "version" => (info::version, "Error"),
        "why" => (why::run, "Error sending query"),
        _ => return None,
    };
    Some(function)
}

/// Synonyms that users try as commands, with the commands to suggest.
const OTHER_WORDS: &[(&[&str], &[&str])] = &[
    (&["status", "show", "state"], &["members", "info"]),
    (
        &["list", "ls", "nodes", "peers", "ps", "cluster"],
        &["members"],
    ),
    (&["stats", "metrics", "config"], &["info"]),
    (
        &["start", "run", "serve", "server", "daemon", "up"],
        &["agent"],
    ),
    (
        &["stop", "quit", "exit", "shutdown", "down", "kill"],
        &["leave"],
    ),
    (
        &["log", "logs", "tail", "watch", "events", "stream"],
        &["monitor", "top"],
    ),
    (
        &["send", "emit", "trigger", "publish", "notify"],
        &["event"],
    ),
    (&["ask", "exec", "call"], &["query"]),
    (
        &["remove", "rm", "delete", "forget", "evict", "kick", "prune"],
        &["force-leave"],
    ),
    (
        &["ping", "health", "check", "doctor", "test"],
        &["reachability"],
    ),
    (&["explain", "diagnose", "reason", "history"], &["why"]),
    (&["dns", "lookup", "host", "dig"], &["resolve"]),
    (&["latency", "distance", "coordinate"], &["rtt"]),
    (&["encrypt", "rotate", "keyring"], &["keys", "keygen"]),
];

/// Every command, ordered by name, for tests.
#[doc(hidden)]
pub fn commands() -> impl Iterator<Item = &'static CommandSpec> {
    COMMANDS.iter()
}

/// The definition of the binary itself, for tests.
#[doc(hidden)]
pub fn program() -> Option<&'static CommandSpec> {
    spec::DEFINITIONS.first()
}

/// Runs the CLI with the arguments of the current process.
pub fn main() -> ExitCode {
    let code = run();
    match output::unwritten() {
        Some(error) => {
            print_error(&format!("Error: failed to write output: {error}"));
            ExitCode::FAILURE
        }
        None => code,
    }
}

fn run() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    // Serf accepts these flags anywhere, even among a command's arguments. `completions` is exempt, because its arguments
    // are the command line being completed.
    let is_version = |argument: &OsString| argument == "-v" || argument == "--version";
    if arguments.iter().any(is_version) && arguments.iter().all(|word| word != "completions") {
        info::show_version();
        return ExitCode::SUCCESS;
    }
    let Some((first, rest)) = arguments.split_first() else {
        print_error(&spec::overview());
        return ExitCode::from(UNKNOWN_COMMAND);
    };
    let wants_help = ["-h", "-help", "--help", "help"]
        .iter()
        .any(|it| first == it);
    let Some(name) = (if wants_help {
        rest.first()
    } else {
        Some(first)
    }) else {
        print(&spec::overview());
        return ExitCode::SUCCESS;
    };
    let name = name.to_string_lossy();
    match COMMANDS.iter().find(|command| command.name == name) {
        Some(command) if wants_help => {
            print(&spec::page(command));
            ExitCode::SUCCESS
        }
        Some(command) => run_command(command, rest),
        None => {
            let names: Vec<&str> = match OTHER_WORDS
                .iter()
                .find(|(words, _)| words.contains(&&*name))
            {
                Some((_, meant)) => meant.to_vec(),
                None => similar(
                    &name,
                    &COMMANDS.iter().map(|it| it.name).collect::<Vec<_>>(),
                ),
            };
            let advice = texts::did_you_mean(&names, "run `{program} help` for a list of commands");
            let name = printable::line(&name);
            print_error(&format!("Unknown command: {name}; {}", fill(&advice)));
            ExitCode::from(UNKNOWN_COMMAND)
        }
    }
}

fn run_command(command: &'static CommandSpec, arguments: &[OsString]) -> ExitCode {
    let Some((run, what)) = function_of(command.name) else {
        return ExitCode::from(UNKNOWN_COMMAND);
    };
    let result = match arguments::parse(command, arguments) {
        Ok(Parsed::Help) => {
            print(&spec::page(command));
            return ExitCode::SUCCESS;
        }
        Ok(Parsed::Arguments(arguments)) => {
            // The agent writes its warnings to its log instead.
            for warning in arguments.warnings.iter().filter(|_| !command.is_service()) {
                print_error(&format!("Warning: {warning}"));
            }
            run(&arguments)
        }
        Err(error) => Err(error),
    };
    match result {
        Ok(()) => return ExitCode::SUCCESS,
        Err(CliError::Usage(error)) => {
            print_error(&format!(
                "{}\n{}",
                spec::usage(command),
                fill(&error.to_string())
            ));
        }
        Err(CliError::Failed(failure)) => print_error(&failure.render()),
        Err(CliError::Client(error)) => print_error(&rpc::call_failed(what)(error).render()),
        Err(CliError::Said) => {}
        Err(CliError::Code(code)) => return ExitCode::from(code),
    }
    ExitCode::FAILURE
}
