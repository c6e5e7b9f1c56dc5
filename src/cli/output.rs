//! The output of commands.
//!
//! The reader of standard output may close it early, which is normal. Any other failure to write is kept, as on a full disk, and
//! makes the program fail at its end: see [`unwritten`]. Text from other nodes can't act on the terminal: see [`printable`].

use std::borrow::Cow;
use std::io::{IsTerminal, Write};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Serialize;

use super::arguments::Arguments;
use super::error::CommandError;
use super::{Result, fail, printable};
use crate::client::{Client, ClientError, Pending};
use crate::util::lossless;

/// Most names listed in a sentence.
const NAMES_MAX: usize = 16;

/// Prints one or more lines.
pub(super) fn print(text: &str) {
    print_after("", text);
}

/// Why standard output did not take everything.
static FAILURE: Mutex<Option<std::io::Error>> = Mutex::new(None);

/// Prints one or more lines after this text, which may act on the terminal. Returns whether that worked: if not, commands that run
/// without end have to end.
pub(super) fn print_after(control: &str, text: &str) -> bool {
    let mut out = std::io::stdout().lock();
    let line = writeln!(out, "{control}{}", printable::text(text));
    let error = line.and_then(|()| out.flush()).err();
    let is_written = error.is_none();
    if let Some(error) = error.filter(|error| error.kind() != std::io::ErrorKind::BrokenPipe) {
        *FAILURE.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
    }
    is_written
}

/// The error because of which a part of the output is missing.
pub(super) fn unwritten() -> Option<std::io::Error> {
    FAILURE
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .take()
}

/// Whether standard output is still open at the other end. A command learns of it by writing, but may have nothing to write.
pub(super) fn is_read() -> bool {
    let out = std::io::stdout();
    let mut polled = [PollFd::new(&out, PollFlags::empty())];
    let looked = poll(&mut polled, Some(&Timespec::default()));
    let [polled] = polled;
    looked.is_err() || !polled.revents().intersects(PollFlags::ERR | PollFlags::HUP)
}

/// Prints one or more lines on standard error.
pub(super) fn print_error(text: &str) {
    let _ = writeln!(std::io::stderr(), "{}", printable::text(text));
}

/// The format of the output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Text,
    Json,
}

impl Format {
    /// The format that `-format` selects.
    pub(super) fn of(arguments: &Arguments) -> Result<Self> {
        match arguments.given("format") {
            None | Some("text") => Ok(Self::Text),
            Some("json") => Ok(Self::Json),
            Some(other) => fail(CommandError::OutputFormat(other.to_owned())),
        }
    }
}

/// JSON with Go's indentation and escapes.
pub(super) fn to_json(value: &impl Serialize) -> Result<String> {
    let json = serde_json::to_string_pretty(value);
    json.map(|json| escaped(&json))
        .map_err(|error| CommandError::Json(error).into())
}

/// JSON on one line.
pub(super) fn to_json_line(value: &impl Serialize) -> Result<String> {
    let json = serde_json::to_string(value);
    json.map(|json| escaped(&json))
        .map_err(|error| CommandError::Json(error).into())
}

/// Escapes the characters that Go escapes for HTML, and those that JSON allows but a terminal would obey. Outside of
/// texts there are none of them.
fn escaped(json: &str) -> String {
    let mut out = String::with_capacity(json.len());
    for chunk in lossless::to_bytes(json).utf8_chunks() {
        for char in chunk.valid().chars() {
            let is_escaped = matches!(char, '<' | '>' | '&' | '\u{2028}' | '\u{2029}')
                || char != '\n' && printable::is_control(char)
                // These stand for bytes that are not UTF-8, so they can't be printed as they are.
                || lossless::byte_of(char).is_some();
            if is_escaped {
                let mut units = [0; 2];
                let units = char.encode_utf16(&mut units).iter();
                out.extend(units.map(|unit| format!("\\u{unit:04x}")));
            } else {
                out.push(char);
            }
        }
        out.extend(chunk.invalid().iter().map(|_| "\\ufffd"));
    }
    out
}

/// The first of these names, and the number of the others.
pub(super) fn some_names<'a>(names: impl ExactSizeIterator<Item = &'a str>) -> String {
    let more = names.len().saturating_sub(NAMES_MAX);
    let named: Vec<_> = names.take(NAMES_MAX).map(printable::line).collect();
    match more {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

/// Aligns rows in columns, two spaces apart, without trailing spaces. Each row stays on one line.
pub(super) fn columns(rows: &[Vec<String>]) -> String {
    let rows: Vec<Vec<Cow<'_, str>>> = rows
        .iter()
        .map(|row| row.iter().map(|cell| printable::line(cell)).collect())
        .collect();
    let mut widths: Vec<usize> = Vec::new();
    for row in &rows {
        widths.resize(widths.len().max(row.len()), 0);
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let line = |row: &Vec<Cow<'_, str>>| {
        let cells = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!("{cell:<width$}"));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Time between updates of the line.
const TICK: Duration = Duration::from_millis(500);
/// Moves the cursor to the start of the line and clears it.
const CLEAR: &str = "\r\x1b[K";

/// A line that says what the command is waiting for, and for how long.
pub(super) struct Progress {
    start: Instant,
    /// Whether standard error is a terminal.
    is_visible: bool,
}

impl Progress {
    pub(super) fn new() -> Self {
        Self {
            start: Instant::now(),
            is_visible: std::io::stderr().is_terminal(),
        }
    }

    /// Shows the line.
    pub(super) fn show(&self, what: &str) {
        if self.is_visible {
            let seconds = self.start.elapsed().as_secs();
            write(&format!("{CLEAR}{what}… {seconds} s"));
        }
    }

    /// Removes the line, so that something else can be printed.
    pub(super) fn clear(&self) {
        if self.is_visible {
            write(CLEAR);
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Waits for an answer without a time limit, as Serf does, and shows the progress.
pub(super) fn wait_for<T>(
    client: &mut Client,
    pending: &Pending<T>,
    what: &str,
) -> Result<T, ClientError> {
    let progress = Progress::new();
    loop {
        progress.show(what);
        if let Some(answer) = client.next(pending, Some(TICK))? {
            return Ok(answer);
        }
    }
}

/// The progress is optional, so errors do not matter.
fn write(text: &str) {
    let mut out = std::io::stderr().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_escaped_and_indented_as_in_go() {
        let value = serde_json::json!({"a": [1, "<b>&\"\n"], "z": {}, "y": []});
        let text = "{\n  \"a\": [\n    1,\n    \"\\u003cb\\u003e\\u0026\\\"\\n\"\n  ],\n  \"y\": [],\n  \"z\": {}\n}";
        assert_eq!(to_json(&value).unwrap(), text);
    }

    #[test]
    fn json_has_nothing_for_a_terminal() {
        let raw = "\x1b]52;c;aGk=\x07\u{9b}2J\x7f\u{202e}";
        for json in [to_json(&raw).unwrap(), to_json_line(&raw).unwrap()] {
            assert!(!json.chars().any(printable::is_control), "{json:?}");
            assert_eq!(serde_json::from_str::<String>(&json).unwrap(), raw);
        }
    }

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let rows = [["a", "bb", ""], ["ccc", "d", "e"]].map(|row| row.map(str::to_owned).to_vec());
        assert_eq!(columns(&rows), "a    bb\nccc  d   e");
        let forged = [["n1\nn2", "x"], ["n3", "y"]].map(|row| row.map(str::to_owned).to_vec());
        assert_eq!(columns(&forged), "n1\\nn2  x\nn3      y");
    }
}
