//! `completions`: shell completion for bash, zsh and fish, and installation of the completion scripts and man pages.
//!
//! The shell scripts are thin wrappers. They run `completions SHELL -- WORD...` with the command line up to the
//! cursor and offer the candidates that it prints. All shells therefore behave alike, and member names can be
//! fetched from the agent.

use std::ffi::OsString;
use std::fs::{DirBuilder, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::thread::Builder;
use std::time::Duration;

use super::arguments::{Arguments, ParseOutcome, parse};
use super::error::{CommandError, UsageError};
use super::messages::expand_binary_name;
use super::output::print_line;
use super::rpc::client_options;
use super::spec::{COMMANDS, CommandSpec, FlagSpec, PositionalSpec};
use super::{CliError, Result, man_pages, usage_error};
use crate::client::Client;
use crate::model::{Member, MemberStatus};
use crate::util::thread;

/// For each supported shell: its name, the script's path relative to the installation prefix, and the script.
const COMPLETION_SCRIPTS: [(&str, &str, &str); 3] = [
    (
        "bash",
        "share/bash-completion/completions/serfling",
        include_str!("completions/serfling.bash"),
    ),
    (
        "zsh",
        "share/zsh/site-functions/_serfling",
        include_str!("completions/_serfling"),
    ),
    (
        "fish",
        "share/fish/vendor_completions.d/serfling.fish",
        include_str!("completions/serfling.fish"),
    ),
];

/// How long a completion waits for the agent. The shell is blocked in the meantime.
const FETCH_MEMBERS_TIMEOUT: Duration = Duration::from_millis(500);

/// Installs the scripts (`-install`), prints the script for a shell, or prints the candidates for a partial command
/// line.
pub(super) fn run(arguments: &Arguments) -> Result {
    if let Some(dir) = arguments.non_empty_value("install") {
        return install(Path::new(dir));
    }
    let words = arguments.positional_strings();
    let Some((shell, line)) = words.split_first() else {
        return usage_error(UsageError::MissingShell);
    };
    let Some((_, _, script)) = COMPLETION_SCRIPTS.iter().find(|(name, ..)| name == shell) else {
        return usage_error(UsageError::UnsupportedShell(shell.clone()));
    };
    // The command line starts with the binary name, which is skipped. Without a command line, print the script
    // itself.
    let Some((_, line)) = line.split_first() else {
        print_line(script.trim_end());
        return Ok(());
    };
    let (line, prefix_len) = match &**shell {
        "bash" => rejoin_bash_words(line),
        _ => (line.to_vec(), 0),
    };
    let Some(candidates) = find_completions(&line) else {
        // A failure without output tells the shell script to complete a file name instead.
        return Err(CliError::AlreadyReported);
    };
    let current_word = line.last().map_or("", |word| word);
    let candidates = candidates
        .iter()
        .filter(|(word, _)| word.starts_with(current_word));
    // Each shell expects its own format, and bash cannot display descriptions.
    let output_lines = candidates.map(|(word, description)| match &**shell {
        "bash" => word.get(prefix_len..).unwrap_or_default().to_owned(),
        "zsh" => format!("{}:{description}", word.replace(':', "\\:")),
        _ => format!("{word}\t{description}"),
    });
    let output_lines: Vec<String> = output_lines.collect();
    if !output_lines.is_empty() {
        print_line(&output_lines.join("\n"));
    }
    Ok(())
}

/// Writes the completion scripts and man pages below `prefix`.
fn install(prefix: &Path) -> Result {
    let scripts = COMPLETION_SCRIPTS.map(|(_, path, script)| (path.to_owned(), script.to_owned()));
    let pages = man_pages::render_all().into_iter();
    let pages = pages.map(|(name, page)| (format!("share/man/man1/{name}"), page));
    for (path, content) in scripts.into_iter().chain(pages) {
        let path = prefix.join(path);
        write_world_readable(&path, content.as_bytes())
            .map_err(|source| CommandError::WriteFile { path, source })?;
    }
    print_line(&format!("Installed under {}/share", prefix.display()));
    Ok(())
}

/// Writes a file with mode 0644 regardless of the umask. Shells execute these files, so only the owner may write
/// them.
fn write_world_readable(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if let Some(dir) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
    }
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o644)
        .open(path)?;
    file.set_permissions(Permissions::from_mode(0o644))?;
    file.write_all(bytes)
}

/// Rejoins the words that bash splits at `=` and `:`, so that `-status`, `=`, `al` becomes `-status=al`.
///
/// Also returns the length of the last word up to and including its final separator. Bash replaces only the text
/// after that point, so this prefix must be stripped from each candidate.
fn rejoin_bash_words(parts: &[String]) -> (Vec<String>, usize) {
    let mut words: Vec<String> = Vec::new();
    let (mut follows_separator, mut prefix_len) = (false, 0);
    for part in parts {
        let is_separator = !part.is_empty() && part.chars().all(|char| matches!(char, '=' | ':'));
        prefix_len = 0;
        match words.last_mut() {
            Some(last) if is_separator || follows_separator => {
                prefix_len = last.len() + if is_separator { part.len() } else { 0 };
                last.push_str(part);
            }
            _ => words.push(part.clone()),
        }
        follows_separator = is_separator;
    }
    (words, prefix_len)
}

/// A completion and its description.
type Completion = (String, String);

fn new_completion(word: &str, description: impl ToString) -> Completion {
    (word.to_owned(), description.to_string())
}

/// Returns the candidates for the last word of `line`, or `None` to let the shell complete a file name.
fn find_completions(line: &[String]) -> Option<Vec<Completion>> {
    let (current_word, preceding_words) = line.split_last()?;
    let command_candidates = || {
        COMMANDS
            .iter()
            .map(|spec| new_completion(spec.name, spec.summary))
    };
    let Some((command, preceding_words)) = preceding_words.split_first() else {
        let help = new_completion("help", "Show help for a command");
        return Some(command_candidates().chain([help]).collect());
    };
    if command == "help" {
        return Some(
            command_candidates()
                .filter(|_| preceding_words.is_empty())
                .collect(),
        );
    }
    let Some(spec) = COMMANDS.iter().find(|spec| spec.name == command) else {
        return Some(Vec::new());
    };
    let preceding_words: Vec<OsString> = preceding_words.iter().map(OsString::from).collect();
    let Ok(ParseOutcome::Arguments(arguments)) = parse(spec, &preceding_words) else {
        // Parsing may have failed because the last flag still lacks its value, as in `-status <TAB>`. In that case,
        // complete the value.
        let (flag, preceding_words) = preceding_words.split_last()?;
        return match parse(spec, preceding_words) {
            Ok(ParseOutcome::Arguments(arguments)) => {
                flag_value_completions(spec, flag.to_str()?, &arguments)
            }
            _ => Some(Vec::new()),
        };
    };
    let is_flag = current_word.starts_with('-')
        && arguments.positionals.is_empty()
        && preceding_words.iter().all(|word| word != "--");
    match (current_word.split_once('='), spec.positionals) {
        (Some((flag, _)), _) if is_flag => {
            let value_candidates = flag_value_completions(spec, flag, &arguments)?.into_iter();
            let value_candidates = value_candidates
                .map(|(value, description)| (format!("{flag}={value}"), description));
            Some(value_candidates.collect())
        }
        (None, _) if is_flag => {
            // Flags are defined with one dash. Keep the second dash if the user has typed two.
            let extra_dash = if current_word.starts_with("--") {
                "-"
            } else {
                ""
            };
            let flags = spec.all_flags().map(|flag| {
                let flag_text = if flag.is_boolean() {
                    flag.syntax()
                } else {
                    format!("-{}=", flag.name)
                };
                (format!("{extra_dash}{flag_text}"), short_help(&flag))
            });
            Some(flags.collect())
        }
        (_, PositionalSpec::Named(placeholder)) => {
            placeholder_completions(placeholder, spec, &arguments)
        }
        _ => Some(Vec::new()),
    }
}

/// Returns a flag's help text up to the first period or semicolon.
fn short_help(flag: &FlagSpec) -> String {
    let text = flag.help.split(". ").next().unwrap_or_default();
    expand_binary_name(text.split("; ").next().unwrap_or_default())
}

/// Returns the candidate values for `flag`, which includes its leading dashes.
fn flag_value_completions(
    spec: &CommandSpec,
    flag: &str,
    arguments: &Arguments,
) -> Option<Vec<Completion>> {
    let name = flag.trim_start_matches('-');
    let Some(flag) = spec.all_flags().find(|flag| flag.name == name) else {
        return Some(Vec::new());
    };
    let placeholder = match flag.name {
        _ if flag.is_boolean() => "true|false",
        "status" => "alive|leaving|left|failed",
        _ => flag.placeholder.trim_end_matches("..."),
    };
    placeholder_completions(placeholder, spec, arguments)
}

/// Returns the candidates for a help placeholder such as `NODE` or `LEVEL`, or `None` for a path.
fn placeholder_completions(
    placeholder: &str,
    spec: &CommandSpec,
    arguments: &Arguments,
) -> Option<Vec<Completion>> {
    let placeholder = placeholder.trim_matches(['[', ']']);
    let choices = match placeholder {
        "PATH" => return None,
        "LEVEL" => "trace|debug|info|warn|err",
        _ if placeholder.starts_with("NODE") => {
            let members = fetch_members(arguments).into_iter().filter(|member| {
                // `force-leave` is meant for members that are no longer alive.
                spec.name != "force-leave" || member.status != MemberStatus::Alive
            });
            let members = members.filter(|member| is_shell_safe(&member.name));
            return Some(
                members
                    .map(|member| new_completion(&member.name, member.status))
                    .collect(),
            );
        }
        _ if placeholder.contains('|') => placeholder,
        _ => "",
    };
    let choices = choices.split('|').filter(|word| !word.is_empty());
    Some(choices.map(|word| new_completion(word, "")).collect())
}

/// Whether a name can be inserted into a command line without quoting. Member names are untrusted input, so a name
/// that fails this check is never offered as a completion.
fn is_shell_safe(name: &str) -> bool {
    let is_safe_char = |char: char| char.is_alphanumeric() || matches!(char, '-' | '_' | '.' | ':');
    !name.starts_with('-') && name.chars().all(is_safe_char)
}

/// Fetches the member list. Returns an empty list on error or after `FETCH_MEMBERS_TIMEOUT`.
fn fetch_members(arguments: &Arguments) -> Vec<Member> {
    let Ok(options) = client_options(arguments) else {
        return Vec::new();
    };
    let (sender, receiver) = thread::channel();
    // Connect on a separate thread that can be abandoned, because resolving the agent's hostname may block
    // indefinitely.
    // If the thread cannot be created, the sender is dropped and nothing is received.
    let _ = thread::spawn(Builder::new(), move || {
        let members = Client::connect(&options).and_then(|mut client| client.members());
        sender.send(members.unwrap_or_default());
    });
    receiver
        .recv_timeout(FETCH_MEMBERS_TIMEOUT)
        .unwrap_or_default()
}
