//! `completions`: completes command lines in bash, zsh and fish, and installs that and the manual pages.
//!
//! The scripts for the shells are short. They run `completions SHELL -- WORD...` with the words of the command line up to
//! the cursor, and offer what it prints. So all shells offer the same, and names of members come from the agent.

use std::ffi::OsString;
use std::fs::{DirBuilder, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use super::arguments::{Arguments, Parsed, parse};
use super::error::{CommandError, UsageError};
use super::output::print;
use super::rpc::options;
use super::spec::{COMMANDS, CommandSpec, FlagSpec, Words};
use super::texts::fill;
use super::{CliError, Result, manual, wrong};
use crate::client::Client;
use crate::model::{Member, MemberStatus};

/// Where each shell looks for its script, and the script.
const SCRIPTS: [(&str, &str, &str); 3] = [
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

/// Time that the agent has for the names of its members.
const PATIENCE: Duration = Duration::from_millis(500);

pub(super) fn run(arguments: &Arguments) -> Result {
    if let Some(folder) = arguments.text("install") {
        return install(Path::new(folder));
    }
    let words = arguments.text_words();
    let Some((shell, line)) = words.split_first() else {
        return wrong(UsageError::MissingShell);
    };
    let Some((_, _, script)) = SCRIPTS.iter().find(|(name, ..)| name == shell) else {
        return wrong(UsageError::UnsupportedShell(shell.clone()));
    };
    let Some((_, line)) = line.split_first() else {
        print(script.trim_end());
        return Ok(());
    };
    let (line, replaced) = match &**shell {
        "bash" => joined(line),
        _ => (line.to_vec(), 0),
    };
    let Some(offers) = offers(&line) else {
        return Err(CliError::Said);
    };
    let typed = line.last().map_or("", |word| word);
    let offers = offers.iter().filter(|(word, _)| word.starts_with(typed));
    let lines = offers.map(|(word, about)| match &**shell {
        "bash" => word.get(replaced..).unwrap_or_default().to_owned(),
        "zsh" => format!("{}:{about}", word.replace(':', "\\:")),
        _ => format!("{word}\t{about}"),
    });
    let lines: Vec<String> = lines.collect();
    if !lines.is_empty() {
        print(&lines.join("\n"));
    }
    Ok(())
}

fn install(folder: &Path) -> Result {
    let scripts = SCRIPTS.map(|(_, path, script)| (path.to_owned(), script.to_owned()));
    let pages = manual::pages().into_iter();
    let pages = pages.map(|(name, page)| (format!("share/man/man1/{name}"), page));
    for (path, text) in scripts.into_iter().chain(pages) {
        let path = folder.join(path);
        write_for_all(&path, text.as_bytes())
            .map_err(|source| CommandError::WriteFile { path, source })?;
    }
    print(&format!("Installed under {}/share", folder.display()));
    Ok(())
}

/// Writes a file that everybody may read, and only its owner may write, whatever the umask is: shells run what is in it.
fn write_for_all(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if let Some(folder) = path.parent() {
        DirBuilder::new()
            .recursive(true)
            .mode(0o755)
            .create(folder)?;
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

/// Joins the words that bash has split at `=` and `:`. Also returns how many bytes of the last one bash leaves as they are.
fn joined(split: &[String]) -> (Vec<String>, usize) {
    let mut words: Vec<String> = Vec::new();
    let (mut follows_break, mut kept) = (false, 0);
    for part in split {
        let is_break = !part.is_empty() && part.chars().all(|char| matches!(char, '=' | ':'));
        kept = 0;
        match words.last_mut() {
            Some(last) if is_break || follows_break => {
                kept = last.len() + if is_break { part.len() } else { 0 };
                last.push_str(part);
            }
            _ => words.push(part.clone()),
        }
        follows_break = is_break;
    }
    (words, kept)
}

/// A word, and what it means.
type Offer = (String, String);

fn offer(word: &str, about: impl ToString) -> Offer {
    (word.to_owned(), about.to_string())
}

/// What may stand in place of the last of these words. `None` means the name of a file.
fn offers(line: &[String]) -> Option<Vec<Offer>> {
    let (typed, before) = line.split_last()?;
    let commands = || COMMANDS.iter().map(|it| offer(it.name, it.summary));
    let Some((command, before)) = before.split_first() else {
        let help = offer("help", "Show help for a command");
        return Some(commands().chain([help]).collect());
    };
    if command == "help" {
        return Some(commands().filter(|_| before.is_empty()).collect());
    }
    let Some(spec) = COMMANDS.iter().find(|spec| spec.name == command) else {
        return Some(Vec::new());
    };
    let before: Vec<OsString> = before.iter().map(OsString::from).collect();
    let Ok(Parsed::Arguments(given)) = parse(spec, &before) else {
        // The last flag lacks its value.
        let (flag, before) = before.split_last()?;
        return match parse(spec, before) {
            Ok(Parsed::Arguments(given)) => values(spec, flag.to_str()?, &given),
            _ => Some(Vec::new()),
        };
    };
    let is_flag =
        typed.starts_with('-') && given.words.is_empty() && before.iter().all(|word| word != "--");
    match (typed.split_once('='), spec.words) {
        (Some((flag, _)), _) if is_flag => {
            let values = values(spec, flag, &given)?.into_iter();
            let values = values.map(|(value, about)| (format!("{flag}={value}"), about));
            Some(values.collect())
        }
        (None, _) if is_flag => {
            let dash = if typed.starts_with("--") { "-" } else { "" };
            let flags = spec.all_flags().map(|flag| {
                let begun = if flag.is_switch() {
                    flag.syntax()
                } else {
                    format!("-{}=", flag.name)
                };
                (format!("{dash}{begun}"), in_short(&flag))
            });
            Some(flags.collect())
        }
        (_, Words::Named(words)) => choices(words, spec, &given),
        _ => Some(Vec::new()),
    }
}

/// A flag's help in a few words: up to where the details begin.
fn in_short(flag: &FlagSpec) -> String {
    let text = flag.help.split(". ").next().unwrap_or_default();
    fill(text.split("; ").next().unwrap_or_default())
}

/// The values of a flag, which is given with its dashes.
fn values(spec: &CommandSpec, flag: &str, given: &Arguments) -> Option<Vec<Offer>> {
    let name = flag.trim_start_matches('-');
    let Some(flag) = spec.all_flags().find(|flag| flag.name == name) else {
        return Some(Vec::new());
    };
    let values = match flag.name {
        _ if flag.is_switch() => "true|false",
        "status" => "alive|leaving|left|failed",
        _ => flag.value.trim_end_matches("..."),
    };
    choices(values, spec, given)
}

/// What a placeholder of help stands for.
fn choices(placeholder: &str, spec: &CommandSpec, given: &Arguments) -> Option<Vec<Offer>> {
    let placeholder = placeholder.trim_matches(['[', ']']);
    let words = match placeholder {
        "PATH" => return None,
        "LEVEL" => "trace|debug|info|warn|err",
        _ if placeholder.starts_with("NODE") => {
            let names = members(given).into_iter().filter(|member| {
                // This is for members that do not come back.
                spec.name != "force-leave" || member.status != MemberStatus::Alive
            });
            let names = names.filter(|member| is_plain(&member.name));
            return Some(names.map(|it| offer(&it.name, it.status)).collect());
        }
        _ if placeholder.contains('|') => placeholder,
        _ => "",
    };
    let words = words.split('|').filter(|word| !word.is_empty());
    Some(words.map(|word| offer(word, "")).collect())
}

/// Whether a shell takes this name as it is. Others are not offered, because other nodes choose names.
fn is_plain(name: &str) -> bool {
    let is_plain = |char: char| char.is_alphanumeric() || matches!(char, '-' | '_' | '.' | ':');
    !name.starts_with('-') && name.chars().all(is_plain)
}

/// The members that the agent knows; none if it does not answer soon.
fn members(given: &Arguments) -> Vec<Member> {
    let Ok(options) = options(given) else {
        return Vec::new();
    };
    let (teller, told) = mpsc::channel();
    // Looking up a host name has no time limit of its own.
    std::thread::spawn(move || {
        let members = Client::connect(&options).and_then(|mut client| client.members());
        let _ = teller.send(members.unwrap_or_default());
    });
    told.recv_timeout(PATIENCE).unwrap_or_default()
}
