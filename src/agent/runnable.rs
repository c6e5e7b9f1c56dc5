//! Finds out why the command of an event handler or a seed cannot run.

use std::io;
use std::path::Path;
use std::process::Command;

use rustix::fs::{Access, access};

use crate::reactor::children::SHELL;

/// Returns the first word of a shell script if it is a literal command name.
///
/// Returns `None` if only the shell can interpret the word, as with quotes, variables, assignments
/// and function definitions.
pub(super) fn command_name(script: &str) -> Option<&str> {
    let mut tokens = script.split_whitespace();
    let command = tokens.next()?.trim_end_matches(';');
    let is_literal = |ch: char| ch.is_alphanumeric() || "_-+./@:,".contains(ch);
    let defines_function = tokens
        .next()
        .is_some_and(|next_token| next_token.starts_with('('));
    if defines_function || !command.chars().all(is_literal) {
        return None;
    }
    Some(command)
}

/// Checks that the shell would find a command and be allowed to run it.
pub(super) fn check_command_runnable(command: &str) -> io::Result<()> {
    if command.contains('/') {
        if Path::new(command).is_dir() {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        return Ok(access(command, Access::EXEC_OK)?);
    }
    // Only the shell knows its builtins and keywords.
    let mut shell = Command::new(SHELL);
    shell.args(["-c", r#"command -v "$0""#, command]);
    if shell.output()?.status.success() {
        Ok(())
    } else {
        Err(io::Error::new(io::ErrorKind::NotFound, "command not found"))
    }
}
