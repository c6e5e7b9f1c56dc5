//! Finds out why the command of an event handler or a seed cannot run.
//!
//! If a script's interpreter is missing, or its `#!` line ends in CRLF, the shell reports that the
//! script itself is "not found". This module reads the start of the script to name the real cause
//! for `agent -check`. Its functions block on the disk, so a running agent only points to that
//! command.

use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use crate::reactor::ChildError;
use crate::reactor::children::{SHELL, child_command};
use crate::reactor::files::regular_file;
use crate::util::printable::format_go_string;

/// How much of a script is read: as much as Linux reads to find the `#!` line.
const HEAD_BYTES: u64 = 256;
/// The shells, whose first argument is the script to inspect.
const SHELL_NAMES: [&str; 6] = ["sh", "ash", "bash", "dash", "ksh", "zsh"];

/// What is wrong with a script file.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ScriptFault {
    #[error("it has Windows line ends (CRLF); save it with LF")]
    CrlfInInterpreter,
    #[error("its first line names the interpreter {}, which is missing or not executable", format_go_string(.0))]
    MissingInterpreter(String),
    #[error(
        "it has Windows line ends (CRLF), which its interpreter may read as part of a command; save it with LF"
    )]
    Crlf,
    #[error("it begins with a byte order mark, so its #! line has no effect; save it without one")]
    ByteOrderMark,
}

impl ScriptFault {
    /// Whether the script cannot even start. With the other faults, it may still do its job.
    pub(super) const fn is_fatal(&self) -> bool {
        matches!(self, Self::CrlfInInterpreter | Self::MissingInterpreter(_))
    }
}

/// Inspects the file that a command line begins by running, as in `deploy.sh` or `sh deploy.sh`.
pub(super) fn find_script_fault(command_line: &str) -> Option<(PathBuf, ScriptFault)> {
    let mut words = command_line.split(|ch: char| ch.is_whitespace() || ";&|<>".contains(ch));
    let mut next_word = || {
        let word = words.find(|word| !word.is_empty() && *word != "exec")?;
        command_name(word.trim_matches(['"', '\'']))
    };
    let command = next_word()?;
    if is_shell(command) {
        let path = PathBuf::from(next_word()?);
        let has_crlf = read_first_line(&path)?.ends_with('\r');
        return has_crlf.then_some((path, ScriptFault::Crlf));
    }
    let path = find_executable(command)?;
    let fault = inspect_first_line(&read_first_line(&path)?)?;
    Some((path, fault))
}

/// Returns the first line of a text file, with any carriage return.
fn read_first_line(path: &Path) -> Option<String> {
    let head = regular_file::read_head(path, HEAD_BYTES).ok()?;
    let line = head.split(|byte| *byte == b'\n').next()?;
    let is_binary = line.contains(&0);
    String::from_utf8(line.to_vec()).ok().filter(|_| !is_binary)
}

fn inspect_first_line(line: &str) -> Option<ScriptFault> {
    let has_crlf = line.ends_with('\r');
    if line.starts_with("\u{feff}#!") && !has_crlf {
        return Some(ScriptFault::ByteOrderMark);
    }
    // The shell itself runs a file without a `#!` line.
    let shebang = line.strip_prefix("#!").unwrap_or(SHELL);
    let mut words = shebang.split([' ', '\t']).filter(|word| !word.is_empty());
    let mut interpreter = words.next()?;
    if interpreter.ends_with("/env") && is_executable(Path::new(interpreter)) {
        // Only `env` knows what its options and assignments do.
        interpreter = words
            .next()
            .filter(|word| !word.starts_with('-') && !word.contains('='))?;
    }
    if interpreter.ends_with('\r') {
        Some(ScriptFault::CrlfInInterpreter)
    } else if find_executable(interpreter).is_none() {
        Some(ScriptFault::MissingInterpreter(interpreter.to_owned()))
    } else if has_crlf {
        Some(ScriptFault::Crlf)
    } else {
        None
    }
}

fn is_shell(command: &str) -> bool {
    SHELL_NAMES.contains(&command.rsplit('/').next().unwrap_or_default())
}

fn is_executable(path: &Path) -> bool {
    path.is_file() && access(path, Access::EXEC_OK).is_ok()
}

/// Finds the file of a command, in `PATH` if it has no slash.
fn find_executable(command: &str) -> Option<PathBuf> {
    if command.contains('/') {
        return Some(PathBuf::from(command)).filter(|path| is_executable(path));
    }
    // This is the C library's default.
    let search_path =
        std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/bin:/usr/bin".into());
    let mut paths = std::env::split_paths(&search_path).map(|dir| dir.join(command));
    paths.find(|path| is_executable(path))
}

/// The end of the log line for a failed command. The shell exits with 126 or 127 if it cannot run a
/// command, and its own message often names the wrong cause.
pub(super) const fn failure_hint(error: &ChildError) -> &'static str {
    match error {
        ChildError::NonZeroExit(126 | 127) => {
            " (run `serfling agent -check` to inspect the script)"
        }
        _ => "",
    }
}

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
    let mut shell = child_command(SHELL);
    shell.args(["-c", r#"command -v "$0""#, command]);
    if shell.output()?.status.success() {
        Ok(())
    } else {
        Err(io::Error::new(io::ErrorKind::NotFound, "command not found"))
    }
}
