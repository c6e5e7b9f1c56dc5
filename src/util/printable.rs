//! Escapes untrusted text to prevent terminal and log injection.
//!
//! Names, tags, payloads, log lines and errors come from other nodes, or from a server that may be impersonating an agent. Raw
//! control characters in such text can move the cursor, set the window title, overwrite the clipboard or inject keystrokes, and
//! a newline can forge a log entry. All command output and all log lines pass through this module. Printable text, including
//! tabs, is left unchanged.
//!
//! Control characters (C0, DEL and C1) and bidirectional overrides are escaped. Newlines are kept in multiline text such as
//! payloads, but escaped wherever a line represents one member or one response. Invalid UTF-8 bytes are shown as `\xNN`.

use std::borrow::Cow;
use std::fmt::{self, Write};

use crate::util::lossless;

/// Escapes text that may span multiple lines.
pub fn text(text: &str) -> Cow<'_, str> {
    escaped(text, |char, next| {
        matches!(char, '\n' | '\t') || char == '\r' && next == Some('\n')
    })
}

/// Escapes text that must stay on a single line.
pub fn line(text: &str) -> Cow<'_, str> {
    escaped(text, |char, _| char == '\t')
}

/// Escapes a log entry. Indented continuation lines are allowed because they cannot be mistaken for new entries.
pub fn entry(text: &str) -> Cow<'_, str> {
    escaped(text, |char, next| {
        char == '\t' || char == '\n' && next == Some('\t')
    })
}

/// Escapes text for a fixed-width table cell.
#[cfg(feature = "top")]
pub fn cell(text: &str) -> Cow<'_, str> {
    escaped(text, |_, _| false)
}

/// Escapes bytes that are expected to be text, possibly spanning multiple lines.
pub fn bytes(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        out.push_str(&text(&lossless::from_bytes(chunk.valid().as_bytes())));
        for byte in chunk.invalid() {
            push(&mut out, format_args!("\\x{byte:02x}"));
        }
    }
    out
}

/// Formats bytes as text lazily, so that suppressed log lines do not pay for the conversion.
pub struct Lossy<'a>(pub &'a [u8]);

impl fmt::Debug for Lossy<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*String::from_utf8_lossy(self.0), f)
    }
}

/// Quotes a string like Go's `%q` and `%#v`.
pub fn quoted(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for char in text.chars() {
        match char {
            '"' | '\\' => out.extend(['\\', char]),
            '\u{7}' => out.push_str("\\a"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            '\u{b}' => out.push_str("\\v"),
            '\'' => out.push(char),
            _ if is_printable(char) && lossless::byte_of(char).is_none() => out.push(char),
            _ => escape(&mut out, char),
        }
    }
    out.push('"');
    out
}

/// Whether Go leaves the character unescaped in a quoted string. Go uses Unicode categories, which Rust's standard library
/// exposes only in part.
fn is_printable(char: char) -> bool {
    // Go prints combining marks unescaped. Rust escapes them only at the start of a string, hence the prefix.
    let mut with_letter = String::from("a");
    with_letter.push(char);
    with_letter.escape_debug().nth(1) == Some(char)
}

fn escaped(text: &str, keep: impl Fn(char, Option<char>) -> bool) -> Cow<'_, str> {
    // Fast path: every log line passes through here, and nearly all are printable ASCII.
    let is_plain = text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    if is_plain || !text.chars().any(is_dangerous) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars().peekable();
    while let Some(char) = chars.next() {
        if !is_dangerous(char) || keep(char, chars.peek().copied()) {
            out.push(char);
        } else {
            escape(&mut out, char);
        }
    }
    Cow::Owned(out)
}

/// Whether the character must be escaped.
fn is_dangerous(char: char) -> bool {
    is_control(char) || lossless::byte_of(char).is_some()
}

/// Whether a terminal interprets the character instead of displaying it.
pub fn is_control(char: char) -> bool {
    char.is_control() || matches!(char, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escape(out: &mut String, char: char) {
    if let Some(byte) = lossless::byte_of(char) {
        push(out, format_args!("\\x{byte:02x}"));
        return;
    }
    match (char, u32::from(char)) {
        ('\n', _) => out.push_str("\\n"),
        ('\r', _) => out.push_str("\\r"),
        ('\t', _) => out.push_str("\\t"),
        (_, code @ ..0x80) => push(out, format_args!("\\x{code:02x}")),
        (_, code @ ..0x1_0000) => push(out, format_args!("\\u{code:04x}")),
        (_, code) => push(out, format_args!("\\U{code:08x}")),
    }
}

fn push(out: &mut String, text: fmt::Arguments<'_>) {
    // Writing to a `String` cannot fail.
    let _ = out.write_fmt(text);
}

#[cfg(test)]
mod tests {
    use super::*;

    const HARMLESS: &str = "n1 é 日本 \u{1f980} e\u{301} \u{200f}שלום |\\\"<>&~";

    #[test]
    fn printable_text_is_unchanged() {
        for escaped in [text(HARMLESS), line(HARMLESS)] {
            assert!(matches!(escaped, Cow::Borrowed(HARMLESS)), "{escaped}");
        }
        assert_eq!(bytes(HARMLESS.as_bytes()), HARMLESS);
        assert_eq!(text("a\tb\r\nc\n"), "a\tb\r\nc\n");
        assert_eq!(line("a\tb"), "a\tb");
    }

    #[test]
    fn control_sequences_are_escaped() {
        for (raw, shown) in [
            ("\x1b]52;c;aGk=\x07", "\\x1b]52;c;aGk=\\x07"),
            ("\x1b]0;title\x1b\\", "\\x1b]0;title\\x1b\\"),
            ("\x1b[2J", "\\x1b[2J"),
            ("\u{9b}2J\u{90}q\u{9c}", "\\u009b2J\\u0090q\\u009c"),
            ("\x7f\x08\0", "\\x7f\\x08\\x00"),
            ("ok\roverwritten", "ok\\roverwritten"),
            ("\u{202e}gnp\u{2069}", "\\u202egnp\\u2069"),
        ] {
            assert_eq!(text(raw), shown);
            assert_eq!(line(raw), shown);
            assert_eq!(bytes(raw.as_bytes()), shown);
        }
        assert_eq!(line("n1\nn2\r\n"), "n1\\nn2\\r\\n");
        assert_eq!(entry("a\n\t* b\n2026/12/20"), "a\n\t* b\\n2026/12/20");
        assert_eq!(bytes(b"caf\xe9 \x9b2J"), "caf\\xe9 \\x9b2J");
        #[cfg(feature = "top")]
        assert_eq!(cell("a\tb\n"), "a\\tb\\n");
    }

    #[test]
    fn no_dangerous_character_survives_escaping() {
        for char in (0..=0x2_0000).filter_map(char::from_u32) {
            let raw = format!("a{char}b");
            for escaped in [text(&raw), line(&raw), quoted(&raw).into()] {
                let left = escaped.chars().find(|char| is_dangerous(*char));
                assert!(
                    left.is_none_or(|left| matches!(left, '\n' | '\t')),
                    "{char:?}"
                );
            }
        }
    }

    #[test]
    fn quoting_matches_go() {
        for (raw, shown) in [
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
            assert_eq!(quoted(raw), shown);
        }
    }
}
