//! Escapes untrusted text to prevent terminal and log injection.
//!
//! Names, tags, payloads, log lines and errors come from other nodes, or from a server that may be
//! impersonating an agent. Raw control characters in such text can move the cursor, set the window
//! title, overwrite the clipboard or inject keystrokes, and a newline can forge a log entry. All
//! command output and all log lines pass through this module. Printable text, including tabs, is
//! left unchanged.
//!
//! Control characters (C0, DEL and C1) and bidirectional overrides are escaped. Newlines are kept
//! in multiline text such as payloads, but escaped wherever a line represents one member or one
//! response. Invalid UTF-8 bytes are shown as `\xNN`.

use std::borrow::Cow;
use std::fmt::{self, Write};

use crate::util::lossless;

/// Escapes text that may span multiple lines, such as a payload. Tabs, LF and CRLF are kept. A lone
/// CR is escaped, because it would let the following text overwrite the line.
pub fn escape_multiline(text: &str) -> Cow<'_, str> {
    escape_except(text, |character, next_char| {
        let starts_crlf = character == '\r' && next_char == Some('\n');
        matches!(character, '\n' | '\t') || starts_crlf
    })
}

/// Escapes text that must stay on a single line. Only tabs are kept.
pub fn escape_line(text: &str) -> Cow<'_, str> {
    escape_except(text, |character, _| character == '\t')
}

/// Escapes a log entry. Indented continuation lines are allowed because they cannot be mistaken for
/// new entries.
pub fn escape_log_entry(text: &str) -> Cow<'_, str> {
    escape_except(text, |character, next_char| {
        let starts_continuation = character == '\n' && next_char == Some('\t');
        character == '\t' || starts_continuation
    })
}

/// Escapes text for a fixed-width table cell. Tabs are escaped too, because they would break the
/// alignment.
#[cfg(feature = "tools")]
pub fn escape_table_cell(text: &str) -> Cow<'_, str> {
    escape_except(text, |_, _| false)
}

/// Escapes bytes that are expected to be multiline text. Invalid UTF-8 bytes are shown as `\xNN`.
pub fn escape_bytes(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        let text = lossless::from_bytes(chunk.valid().as_bytes());
        out.push_str(&escape_multiline(&text));
        for byte in chunk.invalid() {
            push_fmt(&mut out, format_args!("\\x{byte:02x}"));
        }
    }
    out
}

/// Debug-formats bytes as lossy UTF-8. The conversion is lazy, so a suppressed log line does not
/// pay for it.
pub struct LossyBytes<'a>(pub &'a [u8]);

impl fmt::Debug for LossyBytes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*String::from_utf8_lossy(self.0), f)
    }
}

/// Quotes a string like Go's `%q` and `%#v`.
pub fn format_go_string(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for character in text.chars() {
        match character {
            '"' | '\\' => out.extend(['\\', character]),
            '\u{7}' => out.push_str("\\a"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            '\u{b}' => out.push_str("\\v"),
            '\'' => out.push(character),
            _ if is_printable_in_go(character) && lossless::unescape_char(character).is_none() => {
                out.push(character)
            }
            _ => push_escaped(&mut out, character),
        }
    }
    out.push('"');
    out
}

/// Whether Go leaves the character unescaped in a quoted string. Go uses Unicode categories, which
/// Rust's standard library exposes only in part.
fn is_printable_in_go(character: char) -> bool {
    // Use Rust's `escape_debug` to test for printability. It escapes a combining mark at the start
    // of a string, which Go does not, so put an ordinary letter in front of the character.
    let mut prefixed = String::from("a");
    prefixed.push(character);
    prefixed.escape_debug().nth(1) == Some(character)
}

/// Escapes every character that needs escaping, except where `is_exempt` returns `true`. The
/// predicate receives the character and the next character, if any.
fn escape_except(text: &str, is_exempt: impl Fn(char, Option<char>) -> bool) -> Cow<'_, str> {
    // Fast path: every log line passes through here, and nearly all are printable ASCII.
    let is_printable_ascii = text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    if is_printable_ascii || !text.chars().any(needs_escaping) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars().peekable();
    while let Some(character) = chars.next() {
        if !needs_escaping(character) || is_exempt(character, chars.peek().copied()) {
            out.push(character);
        } else {
            push_escaped(&mut out, character);
        }
    }
    Cow::Owned(out)
}

/// Whether the character is a control character or stands for an invalid UTF-8 byte.
fn needs_escaping(character: char) -> bool {
    is_terminal_control(character) || lossless::unescape_char(character).is_some()
}

/// Whether a terminal interprets the character instead of displaying it. Besides the C0 and C1
/// controls, this covers the line and paragraph separators and the bidirectional embeddings,
/// overrides and isolates.
pub fn is_terminal_control(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Appends the escape sequence for `character` in Go's notation: `\n`, `\xNN`, `\uNNNN` or
/// `\UNNNNNNNN`.
fn push_escaped(out: &mut String, character: char) {
    if let Some(byte) = lossless::unescape_char(character) {
        push_fmt(out, format_args!("\\x{byte:02x}"));
        return;
    }
    match (character, u32::from(character)) {
        ('\n', _) => out.push_str("\\n"),
        ('\r', _) => out.push_str("\\r"),
        ('\t', _) => out.push_str("\\t"),
        (_, code_point @ ..0x80) => push_fmt(out, format_args!("\\x{code_point:02x}")),
        (_, code_point @ ..0x1_0000) => push_fmt(out, format_args!("\\u{code_point:04x}")),
        (_, code_point) => push_fmt(out, format_args!("\\U{code_point:08x}")),
    }
}

fn push_fmt(out: &mut String, args: fmt::Arguments<'_>) {
    // Writing to a `String` cannot fail.
    let _ = out.write_fmt(args);
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRINTABLE: &str = "n1 é 日本 \u{1f980} e\u{301} \u{200f}שלום |\\\"<>&~";

    #[test]
    fn printable_text_is_unchanged() {
        for escaped in [escape_multiline(PRINTABLE), escape_line(PRINTABLE)] {
            assert!(matches!(escaped, Cow::Borrowed(PRINTABLE)), "{escaped}");
        }
        assert_eq!(escape_bytes(PRINTABLE.as_bytes()), PRINTABLE);
        assert_eq!(escape_multiline("a\tb\r\nc\n"), "a\tb\r\nc\n");
        assert_eq!(escape_line("a\tb"), "a\tb");
    }

    #[test]
    fn control_sequences_are_escaped() {
        for (raw, expected) in [
            ("\x1b]52;c;aGk=\x07", "\\x1b]52;c;aGk=\\x07"),
            ("\x1b]0;title\x1b\\", "\\x1b]0;title\\x1b\\"),
            ("\x1b[2J", "\\x1b[2J"),
            ("\u{9b}2J\u{90}q\u{9c}", "\\u009b2J\\u0090q\\u009c"),
            ("\x7f\x08\0", "\\x7f\\x08\\x00"),
            ("ok\roverwritten", "ok\\roverwritten"),
            ("\u{202e}gnp\u{2069}", "\\u202egnp\\u2069"),
        ] {
            assert_eq!(escape_multiline(raw), expected);
            assert_eq!(escape_line(raw), expected);
            assert_eq!(escape_bytes(raw.as_bytes()), expected);
        }
        assert_eq!(escape_line("n1\nn2\r\n"), "n1\\nn2\\r\\n");
        assert_eq!(
            escape_log_entry("a\n\t* b\n2026/12/20"),
            "a\n\t* b\\n2026/12/20"
        );
        assert_eq!(escape_bytes(b"caf\xe9 \x9b2J"), "caf\\xe9 \\x9b2J");
        #[cfg(feature = "tools")]
        assert_eq!(escape_table_cell("a\tb\n"), "a\\tb\\n");
    }

    #[test]
    fn escaped_output_has_no_control_characters() {
        for character in (0..=0x2_0000).filter_map(char::from_u32) {
            let raw = format!("a{character}b");
            for escaped in [
                escape_multiline(&raw),
                escape_line(&raw),
                format_go_string(&raw).into(),
            ] {
                let unescaped = escaped.chars().find(|character| needs_escaping(*character));
                assert!(
                    unescaped.is_none_or(|unescaped| matches!(unescaped, '\n' | '\t')),
                    "{character:?}"
                );
            }
        }
    }

    #[test]
    fn quoting_matches_go() {
        for (raw, expected) in [
            ("n1", "\"n1\""),
            ("a\"b\\'", "\"a\\\"b\\\\'\""),
            ("\x07\x08\x0c\n\r\t\x0b", "\"\\a\\b\\f\\n\\r\\t\\v\""),
            ("\x1b\x7f", "\"\\x1b\\x7f\""),
            (
                "\u{9b}\u{a0}\u{202e}\u{feff}",
                "\"\\u009b\\u00a0\\u202e\\ufeff\"",
            ),
            ("é日\u{1f980}e\u{301}", "\"é日\u{1f980}e\u{301}\""),
            ("\u{e0001}", "\"\\U000e0001\""),
        ] {
            assert_eq!(format_go_string(raw), expected);
        }
    }
}
