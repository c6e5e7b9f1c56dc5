//! Reads configuration from files, directories and pipes (a shell's `<(command)`, `/dev/stdin`, or a named pipe).
//!
//! JSON is interpreted as in Serf, which uses mapstructure: option names are case-insensitive, unknown options are errors,
//! null means "not set", fractions are truncated, and there is no conversion between strings, numbers and booleans. Errors
//! include the line and the option.
//!
//! Pipes are read only at startup, because a running agent must not block and a pipe cannot be read twice.
//!
//! In a [directory](super::folder), all `*.json` files are read except those that the agent itself writes, such as
//! `snapshot_path` and `keyring_file`. If the service lacks permission to read a file with secrets, it reads the copy that
//! systemd provides under the same name (`LoadCredential=`).

use std::fmt;
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{OFlags, fcntl_setfl};
use serde::de::{Deserialize, Deserializer as _, IgnoredAny, MapAccess, Visitor};
use serde_json::Value as Json;
use zeroize::Zeroizing;

use super::error::{FileError, OptionError};
use super::folder::{Entries, Uses};
use super::{Key, Report, Settings, ValueKind, keys};
use crate::agent::StartError;
use crate::node::files::regular_file;
use crate::util::lossless;
use crate::util::sort;

/// The environment variable that holds systemd's credentials directory.
const COPIES: &str = "CREDENTIALS_DIRECTORY";
/// Options whose values are secrets.
const SECRETS: [&str; 2] = ["encrypt_key", "rpc_auth"];
/// No suggestions are computed for words longer than this.
const COMPARED_CHARS_MAX: usize = 64;
/// Maximum number of errors reported per file, and of warnings about ignored files.
const MISTAKES_MAX: usize = 50;
/// With more edits than this, a different word is more likely than a typo.
const TYPO_EDITS_MAX: usize = 2;
/// Largest number of similar names to suggest.
const SIMILAR_MAX: usize = 3;

/// Whether a configuration file may be a pipe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pipes {
    /// The pipe is read to its end.
    Read,
    /// A pipe is an error, because a running agent cannot wait for the writer.
    Refuse,
}

/// The settings and errors of one file.
struct Source {
    path: PathBuf,
    /// Whether the file was found in a directory, as opposed to specified by the user.
    is_found: bool,
    settings: Settings,
    report: Report,
}

impl Source {
    fn read(path: PathBuf, pipes: Pipes, is_found: bool) -> Self {
        let mut report = Report::default();
        let settings = read_file(&path, pipes, &mut report);
        Self {
            path,
            is_found,
            settings,
            report,
        }
    }
}

/// Reads and merges files and directories in order. `flags` is used to recognize files that the agent writes.
pub(super) fn read(
    paths: &[PathBuf],
    flags: &Settings,
    pipes: Pipes,
    report: &mut Report,
) -> Settings {
    let (mut sources, mut others) = (Vec::new(), Vec::new());
    for path in paths {
        if path.is_dir() {
            let entries = Entries::of(path).map_err(|error| unreadable(path, error));
            let entries = report.take(entries).unwrap_or_default();
            others.extend(entries.others);
            let files = entries.read.into_iter();
            sources.extend(files.map(|file| Source::read(file, Pipes::Refuse, true)));
        } else {
            sources.push(Source::read(path.clone(), pipes, false));
        }
    }
    let written = |source: &Source| {
        let others = sources.iter().filter(|other| other.path != source.path);
        let mut others = others.map(|other| &other.settings).chain([flags]);
        source.is_found && others.any(|settings| settings.owner_of(&source.path).is_some())
    };
    let is_written: Vec<bool> = sources.iter().map(written).collect();
    let sources = sources.into_iter().zip(is_written);
    let mut merged = Settings::default();
    let mut read = Vec::new();
    for (source, _) in sources.filter(|(_, is_written)| !is_written) {
        warn_of_replaced_secrets(&merged, &source, report);
        if pipes == Pipes::Refuse {
            report.warnings.extend(warning_if_copy_is_old(&source.path));
        }
        merged.merge(source.settings);
        report.problems.extend(source.report.problems);
        report.warnings.extend(source.report.warnings);
        read.push(source.path);
    }
    for path in &read {
        let key = merged.owner_of(path);
        if let Some(key) = key.or_else(|| flags.owner_of(path)) {
            report.refuse(key, OptionError::IsConfigFile(path.clone()));
        }
    }
    // The directory may also contain keyrings, tags files and event handlers.
    let uses = Uses::new(read.iter().chain(paths), [&merged, flags]);
    let unread = others.iter().filter_map(|entry| uses.warning_for(entry));
    report.warnings.extend(unread.take(MISTAKES_MAX));
    merged
}

/// Warns if a file, such as a backup, overrides a secret from an earlier file.
fn warn_of_replaced_secrets(before: &Settings, source: &Source, report: &mut Report) {
    for key in SECRETS {
        let both = before.text(key).zip(source.settings.text(key));
        if both.is_some_and(|(before, now)| before != now) {
            let path = source.path.display();
            report.warn(format!(
                "{path}: {key} overrides a different value from an earlier file"
            ));
        }
    }
}

fn unreadable(path: &Path, error: io::Error) -> StartError {
    let is_refused = error.kind() == io::ErrorKind::PermissionDenied;
    let advice = match std::env::var_os(COPIES) {
        // The file was probably created by root with a strict umask.
        Some(_) if is_refused && path.is_file() => {
            let word = regular_file::shell_word(path);
            format!(
                "; keep secrets in secrets.json and make this file readable; run: chmod a+r {word}"
            )
        }
        _ if is_refused => "; the agent's user needs read permission".to_owned(),
        _ => String::new(),
    };
    StartError::ConfigUnreadable {
        path: path.to_owned(),
        error,
        advice,
    }
}

/// Returns the path of systemd's copy of a file, if the agent runs as a service with credentials.
fn copy_of(path: &Path) -> Option<PathBuf> {
    Some(Path::new(&std::env::var_os(COPIES)?).join(path.file_name()?))
}

/// Warns if the service can read only systemd's copy of a file, and the original has changed since.
fn warning_if_copy_is_old(path: &Path) -> Option<String> {
    let changed = |path: &Path| path.metadata().and_then(|it| it.modified()).ok();
    let is_old = changed(&copy_of(path)?)? < changed(path)? && regular_file::read(path).is_err();
    let path = path.display();
    is_old.then(|| format!("{path} has changed; restart the service to apply the change"))
}

/// Warns if a file with secrets is world-readable. If systemd does not copy the file, restricting it would lock out the
/// service, so the advice differs.
fn warning_if_public(path: &Path) -> Option<String> {
    let warning = regular_file::warning_if_public(path)?;
    Some(match copy_of(path) {
        Some(copy) if !copy.exists() => format!(
            "{} contains secrets and is world-readable; move them to secrets.json",
            path.display()
        ),
        _ => warning,
    })
}

/// Reads a file, falling back to systemd's copy if permission is denied.
fn read_or_copy(path: &Path) -> io::Result<Vec<u8>> {
    let tried = regular_file::read(path);
    let is_refused = |error: &io::Error| error.kind() == io::ErrorKind::PermissionDenied;
    if tried.as_ref().is_err_and(is_refused)
        && let Some(copy) = copy_of(path)
        && let Ok(bytes) = regular_file::read(&copy)
    {
        return Ok(bytes);
    }
    tried
}

fn read_file(path: &Path, pipes: Pipes, report: &mut Report) -> Settings {
    let metadata = path.metadata();
    let is_pipe = metadata.is_ok_and(|metadata| metadata.file_type().is_fifo());
    let bytes = match pipes {
        _ if !is_pipe => read_or_copy(path),
        Pipes::Read => read_pipe(path),
        Pipes::Refuse => Err(io::Error::other(
            "it is a pipe (FIFO), which can only be read at startup, and only with -config-file",
        )),
    };
    // The content may include secrets, so it is zeroized on drop.
    let bytes = bytes.map_err(|error| unreadable(path, error));
    let bytes = Zeroizing::new(report.take(bytes).unwrap_or_else(|| b"{}".to_vec()));
    let settings = Settings::from_json(path, &bytes, report);
    if SECRETS.iter().any(|key| settings.text(key).is_some()) {
        report.warnings.extend(warning_if_public(path));
    }
    settings
}

/// Reads a pipe until its writer closes it.
fn read_pipe(path: &Path) -> io::Result<Vec<u8>> {
    // A blocking open would wait for a new writer if the original one has already exited.
    let file = regular_file::nonblocking_options(OpenOptions::new().read(true)).open(path)?;
    poll(&mut [PollFd::new(&file, PollFlags::IN)], None)?;
    fcntl_setfl(&file, OFlags::empty())?;
    regular_file::read_all(file)
}

/// Decodes a file. As in Go, each byte that is not valid UTF-8 becomes U+FFFD.
pub(in crate::agent) fn text_of(bytes: &[u8]) -> Zeroizing<String> {
    Zeroizing::new(lossless::shown(&lossless::from_bytes(bytes)).into_owned())
}

impl Settings {
    /// Parses the content of a file. Invalid options are skipped and reported under `path`.
    pub fn from_json(path: &Path, json: &[u8], report: &mut Report) -> Self {
        let mut settings = Self::default();
        let text = text_of(json);
        let mut warn = |what: &str| report.warn(format!("{}: {what}", path.display()));
        if text.as_bytes() != json {
            warn("invalid UTF-8 was replaced with U+FFFD");
        }
        let mut deserializer = serde_json::Deserializer::from_str(&text);
        let mut mistakes = Vec::new();
        match Json::deserialize(&mut deserializer) {
            Err(error) => mistakes.push((error.line(), FileError::from_syntax(&text, error))),
            Ok(value) => {
                // Serf ignores such text silently, so existing files may contain some.
                if deserializer.end().is_err() {
                    warn("text after the configuration is ignored");
                }
                let mut again = serde_json::Deserializer::from_str(&text);
                for key in again.deserialize_map(Repeated).unwrap_or_default() {
                    warn(&format!(
                        "{key:?} is set more than once; using the last value"
                    ));
                }
                settings.add("", &value, &mut |name, message| {
                    // Finding the line number takes a linear search.
                    if mistakes.len() < MISTAKES_MAX {
                        mistakes.push((line_of(&text, name), message));
                    }
                });
            }
        }
        sort::by_key(&mut mistakes, |(line, _)| *line);
        let errors = mistakes
            .into_iter()
            .map(|(line, source)| StartError::ConfigFile {
                path: path.to_owned(),
                line,
                source: Box::new(source),
            });
        report.problems.extend(errors);
        settings
    }

    /// Adds the options in a JSON object. `prefix` is the object's name followed by a dot, or empty at the top level.
    /// `refuse` is called with the name and the error of each invalid option.
    fn add(&mut self, prefix: &str, value: &Json, refuse: &mut impl FnMut(&str, FileError)) {
        let object = match value {
            Json::Null => return,
            Json::Object(object) => object,
            _ => {
                let name = prefix.trim_end_matches('.');
                return refuse(name, FileError::NotAnObject);
            }
        };
        for (name, value) in object {
            let path = format!("{prefix}{name}").to_ascii_lowercase();
            let group = format!("{path}.");
            let added = match keys().find(|key| key.path.eq_ignore_ascii_case(&path)) {
                Some(key) if self.text(key.path).is_some() => Err(FileError::Duplicate(key.path)),
                Some(key) => {
                    let texts = texts(key, key.kind, key.path, value);
                    texts.map(|texts| self.set(key, texts))
                }
                None if keys().any(|key| key.path.starts_with(&group)) => {
                    self.add(&group, value, refuse);
                    Ok(())
                }
                None => Err(unknown_option(prefix, name)),
            };
            if let Err(message) = added {
                refuse(name, message);
            }
        }
    }
}

/// Finds duplicate keys in an object. As in Serf, the last value wins even if it is empty.
struct Repeated;

impl<'de> Visitor<'de> for Repeated {
    type Value = Vec<&'static str>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        let (mut seen, mut repeated) = (Vec::new(), Vec::new());
        while let Some((name, IgnoredAny)) = object.next_entry::<String, _>()? {
            match keys().find(|key| key.path.eq_ignore_ascii_case(&name)) {
                Some(key) if repeated.contains(&key.path) => {}
                Some(key) if seen.contains(&name) => repeated.push(key.path),
                Some(_) => seen.push(name),
                None => {}
            }
        }
        Ok(repeated)
    }
}

/// Returns the one-based line number of a JSON key.
fn line_of(text: &str, name: &str) -> usize {
    let name = Json::from(name).to_string();
    let is_key = |at: &usize| {
        let after = text.get(at + name.len()..).unwrap_or_default();
        after.trim_start().starts_with(':')
    };
    let mut places = text.match_indices(&name).map(|(at, _)| at);
    let before = places.find(is_key).and_then(|at| text.get(..at));
    1 + before.unwrap_or_default().matches('\n').count()
}

/// Converts an option's JSON value, or an element of it, to strings. Null yields none. Errors refer to the value as `label`.
fn texts(key: &Key, kind: ValueKind, label: &str, value: &Json) -> Result<Vec<String>, FileError> {
    let part = |label: String, value| texts(key, ValueKind::Text, &label, value);
    // The value may be a secret, so errors do not include it.
    let expected = match (kind, value) {
        (_, Json::Null) => return Ok(Vec::new()),
        (ValueKind::Switch, Json::Bool(value)) => return Ok(vec![value.to_string()]),
        (ValueKind::Text | ValueKind::Secret, Json::String(text)) => return Ok(vec![text.clone()]),
        (ValueKind::Duration, Json::String(text)) if text.is_empty() => return Ok(Vec::new()),
        (ValueKind::Duration, Json::String(text)) => {
            let time = key.duration(text).map(|time| vec![time]);
            let option = label.to_owned();
            return time.map_err(|source| FileError::Value { option, source });
        }
        // Serf truncates fractions. Like 0, a negative number means "no limit" or "not set".
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "the cast saturates, which is intended"
        )]
        (ValueKind::Number, Json::Number(number)) => {
            return Ok(vec![
                (number.as_f64().unwrap_or_default() as usize).to_string(),
            ]);
        }
        (ValueKind::List, Json::Array(list)) => {
            let parts = list.iter().map(|value| part(format!("{label}[]"), value));
            return parts.map(|part| Ok(part?.concat())).collect();
        }
        (ValueKind::Map, Json::Object(map)) => {
            let mut pairs = Vec::new();
            for (name, value) in map {
                let text = part(format!("{label}.{name}"), value)?.concat();
                pairs.extend([name.clone(), text]);
            }
            return Ok(pairs);
        }
        (ValueKind::Text | ValueKind::Secret, _) => "a string",
        (ValueKind::Duration, _) => "a duration such as \"30s\"",
        (ValueKind::Number, _) => "an integer",
        (ValueKind::Switch, _) => "true or false",
        (ValueKind::List, _) => "a list of strings",
        (ValueKind::Map, _) => "an object of strings",
    };
    let option = label.to_owned();
    Err(FileError::WrongType { option, expected })
}

/// Builds the error for an unknown option. Suggests the option whose flag has that name, or else a similar option.
fn unknown_option(object: &str, name: &str) -> FileError {
    let word = name.trim_start_matches('-').replace('-', "_");
    let is_flag = |key: &&Key| {
        key.path.starts_with(object) && key.flag.replace('-', "_").eq_ignore_ascii_case(&word)
    };
    let paths: Vec<&str> = keys().map(|key| key.path).collect();
    let suggestion = match keys().find(is_flag) {
        Some(key) => Some(key.path),
        None => similar(&format!("{object}{word}"), &paths).first().copied(),
    };
    let name = format!("{object}{name}");
    FileError::UnknownOption { name, suggestion }
}

/// Returns the names that the user probably meant by `word`, from the first of these rules that matches any:
///
/// 1. `word` is a typo of the name.
/// 2. The name starts with `word`.
/// 3. They differ only in a generic suffix, such as `bind_addr` and `bind`.
pub(crate) fn similar<'a>(word: &str, names: &[&'a str]) -> Vec<&'a str> {
    let word = word.to_ascii_lowercase();
    let chars = word.chars().count();
    if chars == 0 || chars > COMPARED_CHARS_MAX {
        return Vec::new();
    }
    let distance = |name: &str| edit_distance(&word, name);
    let nearest = names.iter().map(|name| distance(name)).min();
    let typo = nearest.filter(|edits| *edits <= TYPO_EDITS_MAX.min(chars / 3));
    let rules: [&dyn Fn(&str) -> bool; 3] = [
        &|name| Some(distance(name)) == typo,
        &|name| name.starts_with(&word),
        &|name| stem(name) == stem(&word),
    ];
    let mut matches = rules.iter().map(|rule| {
        let found = names.iter().copied().filter(|name| rule(name));
        found.take(SIMILAR_MAX).collect::<Vec<_>>()
    });
    matches.find(|found| !found.is_empty()).unwrap_or_default()
}

/// Strips a last word that only describes the type of the value.
fn stem(name: &str) -> &str {
    const SUFFIXES: [&str; 7] = ["addr", "address", "port", "path", "file", "name", "key"];
    match name.rsplit_once(['_', '-']) {
        Some((stem, suffix)) if SUFFIXES.contains(&suffix) => stem,
        _ => name,
    }
}

/// Computes the Levenshtein distance.
fn edit_distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, a) in a.chars().enumerate() {
        let mut diagonal = i;
        let mut left = i + 1;
        row[0] = left;
        for (&b, above) in b.iter().zip(row.iter_mut().skip(1)) {
            let replaced = diagonal + usize::from(a != b);
            diagonal = *above;
            left = replaced.min(left + 1).min(*above + 1);
            *above = left;
        }
    }
    row.last().copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;
    use std::thread;

    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;

    fn named(folder: &tempfile::TempDir) -> PathBuf {
        let path = folder.path().join("pipe");
        mknodat(CWD, &path, FileType::Fifo, Mode::from_raw_mode(0o600), 0).unwrap();
        path
    }

    #[test]
    fn a_pipe_is_read_to_its_end() {
        // The text is larger than the pipe's capacity, and the writer opens the pipe late.
        let folder = tempfile::tempdir().unwrap();
        let path = named(&folder);
        let text = "{}".repeat(500_000);
        let writing = thread::spawn({
            let (path, text) = (path.clone(), text.clone());
            move || {
                let mut file = OpenOptions::new().write(true).open(path).unwrap();
                file.write_all(text.as_bytes()).unwrap();
            }
        });
        assert_eq!(read_pipe(&path).unwrap(), text.as_bytes());
        writing.join().unwrap();
        // The writer has already gone, as with a shell's `<(echo {})`.
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"{}").unwrap();
        drop(writer);
        let path = format!("/dev/fd/{}", reader.as_raw_fd());
        assert_eq!(read_pipe(Path::new(&path)).unwrap(), b"{}");
    }

    #[test]
    fn an_endless_pipe_is_too_large() {
        let (reader, mut writer) = io::pipe().unwrap();
        let path = format!("/dev/fd/{}", reader.as_raw_fd());
        let writing = thread::spawn(move || while writer.write_all(&[b' '; 4096]).is_ok() {});
        let error = read_pipe(Path::new(&path)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
        drop(reader);
        writing.join().unwrap();
    }

    #[test]
    fn edit_distances() {
        for (a, b, distance) in [
            ("", "", 0),
            ("", "abc", 3),
            ("abc", "", 3),
            ("abc", "abc", 0),
            ("kitten", "sitting", 3),
            ("flaw", "lawn", 2),
            ("é", "e", 1),
        ] {
            assert_eq!(edit_distance(a, b), distance, "{a:?} {b:?}");
        }
    }
}
