//! The formats of log lines and status lines, as text and as JSON.
//!
//! Log lines use Serf's format, `2026/11/23 15:18:48 [INFO] agent: …`, in local time. On standard
//! output they are indented by four spaces. In JSON mode, each line is one object.
//!
//! Invariant: no message can forge a log line, and a line has at most [`LINE_BYTES_MAX`] bytes.

use std::borrow::Cow;
use std::fmt::{self, Write as _};

use jiff::Zoned;

use crate::agent::local_time::local_now;
use crate::util::log_ring::{CLIENT_KEY, Level, level_name};
use crate::util::printable;

/// Maximum line length in bytes. Longer lines are truncated.
const LINE_BYTES_MAX: usize = 8 * 1024;
/// Initial capacity of a line, which is enough for most lines to avoid reallocation.
const TYPICAL_LINE_BYTES: usize = 160;

/// The suffix of a truncated line.
const TRUNCATION_SUFFIX: &str = " [cut]";

/// A formatted log line, without a newline.
pub(super) struct LogLine {
    time: Zoned,
    level: Level,
    text: String,
    /// Where the message starts in `text`, after the time and the level.
    message_offset: usize,
}

impl LogLine {
    /// Escapes control characters, and truncates the line to [`LINE_BYTES_MAX`].
    pub(super) fn new(time: Zoned, level: Level, message: &fmt::Arguments<'_>) -> Self {
        let mut text = String::with_capacity(TYPICAL_LINE_BYTES);
        // Writing to a string cannot fail.
        let _ = write!(
            text,
            "{} [{}] ",
            time.strftime("%Y/%m/%d %T"),
            level_name(level)
        );
        // Neither escaping nor truncation changes the text so far.
        let message_offset = text.len();
        let _ = write!(text, "{message}");
        if let Cow::Owned(escaped) = printable::escape_log_entry(&text) {
            text = escaped;
        }
        if text.len() > LINE_BYTES_MAX {
            let kept_len = text.floor_char_boundary(LINE_BYTES_MAX - TRUNCATION_SUFFIX.len());
            text.truncate(kept_len);
            text.push_str(TRUNCATION_SUFFIX);
        }
        Self {
            time,
            level,
            text,
            message_offset,
        }
    }

    pub(super) const fn time(&self) -> &Zoned {
        &self.time
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    /// The line without its time and level.
    pub(super) fn message(&self) -> &str {
        self.text.get(self.message_offset..).unwrap_or_default()
    }

    /// The line as it goes to standard output, including the newline.
    pub(super) fn for_stdout(&self, is_json: bool, client_id: Option<u64>) -> String {
        if !is_json {
            return format!("    {}\n", self.text);
        }
        let mut json_entry = build_json_entry(&self.time, self.level, self.message());
        if let (Some(client_id), Some(fields)) = (client_id, json_entry.as_object_mut()) {
            fields.insert(CLIENT_KEY.to_owned(), client_id.into());
        }
        format!("{json_entry}\n")
    }
}

/// Formats the log line that reports dropped lines.
pub(super) fn format_drop_notice(is_json: bool, dropped_count: u64) -> String {
    let message =
        format_args!("agent: Dropped {dropped_count} log lines: standard output was blocked");
    LogLine::new(local_now(), Level::Warn, &message).for_stdout(is_json, None)
}

/// Formats status text as newline-terminated JSON objects, skipping empty lines.
pub(super) fn format_status_as_json(now: &Zoned, level: Level, status: &str) -> String {
    let mut json_lines = String::new();
    for line in status.lines().map(str::trim) {
        let message = line.strip_prefix("==> ").unwrap_or(line);
        if !message.is_empty() {
            json_lines += &format!("{}\n", build_json_entry(now, level, message));
        }
    }
    json_lines
}

fn build_json_entry(now: &Zoned, level: Level, message: &str) -> serde_json::Value {
    serde_json::json!({
        "time": format!("{:.3}", now.timestamp()),
        "level": level_name(level),
        "message": message,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-11-23 at 15:18:48.042 UTC.
    fn fixed_time() -> Zoned {
        jiff::Timestamp::from_millisecond(1_795_447_128_042)
            .unwrap()
            .to_zoned(jiff::tz::TimeZone::UTC)
    }

    #[test]
    fn log_line_is_escaped_in_text_and_json() {
        let now = fixed_time();
        let message = format_args!("serf: [odd] \"name\"\n\x1b");
        let line = LogLine::new(now, Level::Warn, &message);
        let expected = "2026/11/23 15:18:48 [WARN] serf: [odd] \"name\"\\n\\x1b";
        assert_eq!(line.text(), expected);
        let json = line.for_stdout(true, Some(7));
        let json_entry: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!(
            json_entry,
            serde_json::json!({
                "time": "2026-11-23T15:18:48.042Z",
                "level": "WARN",
                "message": "serf: [odd] \"name\"\\n\\x1b",
                "client": 7,
            })
        );
    }

    #[test]
    fn status_becomes_one_json_object_per_nonempty_line() {
        let status = "\n==> Log data will now stream in:\n\n      Encrypted: false\n";
        let json_lines = format_status_as_json(&fixed_time(), Level::Info, status);
        let message_of =
            |line| serde_json::from_str::<serde_json::Value>(line).unwrap()["message"].clone();
        let messages: Vec<_> = json_lines.lines().map(message_of).collect();
        assert_eq!(
            messages,
            ["Log data will now stream in:", "Encrypted: false"]
        );
    }

    #[test]
    fn long_line_is_truncated_at_character_boundary() {
        let long_message = "é".repeat(LINE_BYTES_MAX);
        let long_line =
            LogLine::new(fixed_time(), Level::Warn, &format_args!("{long_message}")).text;
        assert!(long_line.len() <= LINE_BYTES_MAX && long_line.ends_with(TRUNCATION_SUFFIX));
    }
}
