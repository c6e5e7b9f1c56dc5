//! The line on standard error that shows what a command is waiting for.
//!
//! A line that wraps cannot be redrawn in place, so each redraw cuts the line to the width that the
//! terminal has at that moment.

use std::time::{Duration, Instant};

use unicode_width::UnicodeWidthChar;

use super::output::{supports_escapes, write_to_stderr};
use crate::api::{Call, block_on};
use crate::client::{ClientError, RpcClient};
use crate::util::printable::escape_line;

/// How often the status line is redrawn while waiting for a response.
const STATUS_REDRAW_INTERVAL: Duration = Duration::from_millis(500);
/// Moves the cursor to the start of the line and clears it.
const CLEAR_LINE: &str = "\r\x1b[K";
/// The width of a terminal that reports none, such as a serial console.
const DEFAULT_COLUMNS: usize = 80;
/// The line leaves two columns for the echo of Ctrl-C, and the last one, in which some terminals
/// already wrap.
const SPARE_COLUMNS: usize = 3;

/// A status line on standard error that shows what the command is waiting for and the elapsed time.
/// The line is erased on drop.
pub(super) struct StatusLine {
    started_at: Instant,
    /// Whether standard error can redraw a line. If it cannot, nothing is drawn.
    is_visible: bool,
}

impl StatusLine {
    pub(super) fn new() -> Self {
        Self {
            started_at: Instant::now(),
            is_visible: supports_escapes(&std::io::stderr()),
        }
    }

    /// Replaces the status line with `activity` and the time since the line was created.
    pub(super) fn show(&self, activity: &str) {
        if self.is_visible {
            let line = fit(activity, &self.format_elapsed(), usable_columns());
            write_to_stderr(format!("{CLEAR_LINE}{line}").as_bytes());
        }
    }

    /// Whether [`show`](Self::show) would leave `activity` whole.
    pub(super) fn has_room_for(&self, activity: &str) -> bool {
        count_columns(activity) + count_columns(&self.format_elapsed()) <= usable_columns()
    }

    fn format_elapsed(&self) -> String {
        format!("… {} s", self.started_at.elapsed().as_secs())
    }

    /// Erases the status line. Call this before printing other output.
    pub(super) fn clear(&self) {
        if self.is_visible {
            write_to_stderr(CLEAR_LINE.as_bytes());
        }
    }
}

impl Drop for StatusLine {
    fn drop(&mut self) {
        self.clear();
    }
}

/// The width of standard error without [`SPARE_COLUMNS`].
fn usable_columns() -> usize {
    match rustix::termios::tcgetwinsize(std::io::stderr()) {
        Ok(size) if size.ws_col > 0 => usize::from(size.ws_col).saturating_sub(SPARE_COLUMNS),
        _ => DEFAULT_COLUMNS - SPARE_COLUMNS,
    }
}

/// Joins `suffix` and as much of `activity` as fits in `columns`. The activity is untrusted,
/// because it may include a handler's output.
fn fit(activity: &str, suffix: &str, columns: usize) -> String {
    let activity = escape_line(activity).replace('\t', " ");
    let suffix = truncate(suffix, columns);
    let activity = truncate(&activity, columns - count_columns(suffix));
    format!("{activity}{suffix}")
}

fn truncate(text: &str, columns: usize) -> &str {
    let mut used_columns = 0;
    for (index, character) in text.char_indices() {
        used_columns += character_columns(character);
        if used_columns > columns {
            return &text[..index];
        }
    }
    text
}

fn count_columns(text: &str) -> usize {
    text.chars().map(character_columns).sum()
}

/// Terminals disagree about sequences of emoji, so this counts each part at its widest.
fn character_columns(character: char) -> usize {
    match character {
        // The emoji presentation selector can widen the previous character.
        '\u{fe0f}' => 1,
        _ => character.width().unwrap_or(1),
    }
}

/// Makes a call while showing a status line. As in Serf, there is no timeout.
pub(super) fn wait_with_progress<T>(
    client: &RpcClient,
    activity: &str,
    start: impl FnOnce(&RpcClient) -> Call<T, ClientError>,
) -> Result<T, ClientError> {
    let mut call = start(&client.with_timeout(Duration::MAX));
    let status_line = StatusLine::new();
    loop {
        status_line.show(activity);
        if let Ok(result) = block_on(&mut call, STATUS_REDRAW_INTERVAL) {
            return result;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_cut_by_columns_and_keeps_its_suffix() {
        assert_eq!(fit("a\tb\nc", "… 1 s", 20), "a b\\nc… 1 s");
        assert_eq!(fit("abcdefgh", "… 1 s", 10), "abcde… 1 s");
        assert_eq!(fit("障障障障", "… 1 s", 10), "障障… 1 s");
        assert_eq!(fit("⚠\u{fe0f}abcd", "… 1 s", 10), "⚠\u{fe0f}abc… 1 s");
        assert_eq!(fit("abc", "… 1 s", 3), "… 1");
        assert_eq!(fit("abc", "… 1 s", 0), "");
    }
}
