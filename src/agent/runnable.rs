//! Finds out why the command of an event handler or a seed cannot run.
//!
//! If a script's interpreter is missing, or its `#!` line ends in CRLF, the shell reports that the
//! script itself is "not found". This module reads the start of the script to name the real cause,
//! for `agent -check` and for the log. Its functions block on the disk, so a running agent calls
//! them through [`ScriptInspector`].

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use log::warn;
use rustix::fs::{Access, access};

use crate::reactor::children::{SHELL, child_command};
use crate::reactor::files::regular_file;
use crate::reactor::helper_pool::HelperPool;
use crate::reactor::{ChildError, ChildEvent, ChildSpec};
use crate::util::printable::format_go_string;

/// How much of a script is read: as much as Linux reads to find the `#!` line.
const HEAD_BYTES: u64 = 256;
/// The interpreters that take a carriage return for part of a command.
const SHELL_NAMES: [&str; 6] = ["sh", "ash", "bash", "dash", "ksh", "zsh"];
/// A shell's exit statuses for a syntax error, a command that cannot be run, and one that is not
/// found.
const SHELL_FAILURE_STATUSES: [u8; 3] = [2, 126, 127];

/// What is wrong with a script file.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ScriptFault {
    #[error("it has Windows line ends (CRLF); save it with LF")]
    CrlfAfterInterpreter,
    #[error("its first line names the interpreter {}, which is missing or not executable", format_go_string(.0))]
    MissingInterpreter(String),
    #[error(
        "it has Windows line ends (CRLF), which the shell reads as part of each command; save it with LF"
    )]
    CrlfInShellScript,
    #[error("it begins with a byte order mark, so its #! line has no effect; save it without one")]
    ByteOrderMark,
}

impl ScriptFault {
    /// Whether the script cannot even start. With the other faults, it may still do its job.
    pub(super) const fn is_fatal(&self) -> bool {
        matches!(
            self,
            Self::CrlfAfterInterpreter | Self::MissingInterpreter(_)
        )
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
        return has_crlf.then_some((path, ScriptFault::CrlfInShellScript));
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
        Some(ScriptFault::CrlfAfterInterpreter)
    } else if find_executable(interpreter).is_none() {
        Some(ScriptFault::MissingInterpreter(interpreter.to_owned()))
    } else if has_crlf
        && words
            .next()
            .is_some_and(|word| word.starts_with('-') && word.ends_with('\r'))
        && !ignores_carriage_return_after_options(interpreter)
    {
        Some(ScriptFault::CrlfAfterInterpreter)
    } else if has_crlf && is_shell(interpreter) {
        Some(ScriptFault::CrlfInShellScript)
    } else {
        None
    }
}

/// The name of an interpreter can end with its version, as in `ruby3.1`.
fn ignores_carriage_return_after_options(interpreter: &str) -> bool {
    let name = interpreter.rsplit('/').next().unwrap_or_default();
    name.starts_with("perl") || name.starts_with("ruby")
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

/// Logs the fault of a script whose run has failed as it does with such a fault.
pub(super) struct ScriptInspector {
    /// The command lines of the running children, by their IDs.
    command_lines: HashMap<u64, Arc<str>>,
    pool: HelperPool<()>,
}

impl ScriptInspector {
    pub(super) fn new() -> Self {
        Self {
            command_lines: HashMap::new(),
            pool: HelperPool::new("script", 1, None),
        }
    }

    pub(super) fn handle_child_started(&mut self, spec: &ChildSpec) {
        self.command_lines.insert(spec.id, Arc::clone(&spec.script));
    }

    pub(super) fn handle_child_event(&mut self, child_id: u64, event: &ChildEvent) {
        let ChildEvent::Exited(result) = event else {
            return;
        };
        while self.pool.poll().is_some() {}
        // Jobs must not pile up behind a disk that hangs.
        if let Some(command_line) = self.command_lines.remove(&child_id)
            && let Err(ChildError::NonZeroExit(status)) = result
            && SHELL_FAILURE_STATUSES.contains(status)
            && !self.pool.has_outstanding_jobs()
        {
            self.pool.start(move |spawn_result| {
                if spawn_result.is_ok()
                    && let Some((path, fault)) = find_script_fault(&command_line)
                {
                    warn!("agent: Check the script {}: {fault}", path.display());
                }
            });
        }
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
