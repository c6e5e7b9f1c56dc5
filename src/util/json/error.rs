//! Says where a JSON document is wrong, and why.
//!
//! The parser reports only what it expected. What the author has to change is usually the character
//! that it found instead, which may be invisible or look like the right one.

use crate::util::printable::format_go_string;

/// What begins a comment in the formats that people confuse with JSON.
const COMMENT_MARKERS: [&str; 3] = ["#", "//", "/*"];

/// A mistake in a JSON document.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{cause} (line {line}, column {column})")]
pub struct JsonError {
    /// What is wrong.
    pub cause: Cause,
    /// Counted from 1.
    pub line: usize,
    /// In characters, counted from 1.
    pub column: usize,
}

/// What is wrong with a document. A `&str` describes the expected value, and a `String` is the name
/// of a field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Cause {
    #[error("the text is not UTF-8; save it with the encoding UTF-8")]
    NotUtf8,
    #[error(
        "the text has NUL bytes, so it is damaged or not UTF-8; restore it, or save it with the encoding UTF-8"
    )]
    NulByte,
    #[error("the text is empty; expected {0}")]
    Empty(&'static str),
    #[error("expected {0}; other formats, such as YAML, TOML and HCL, are not supported")]
    OtherFormat(&'static str),
    #[error("invalid JSON: comments are not allowed")]
    Comment,
    #[error("invalid JSON: trailing comma")]
    TrailingComma,
    #[error("invalid JSON: curly quotes; use straight double quotes (\")")]
    CurlyQuote,
    #[error("invalid JSON: single quotes; use straight double quotes (\")")]
    SingleQuote,
    #[error("invalid JSON: a no-break space or another invisible character, U+{:04X}; remove it", u32::from(*.0))]
    InvisibleCharacter(char),
    /// Holds the parser's own message, which quotes no input.
    #[error("invalid JSON: {0}")]
    Syntax(String),
    #[error("expected {0}")]
    WrongType(&'static str),
    #[error("expected a string for {}", format_go_string(.0))]
    NotAString(String),
    #[error("{} is set more than once", format_go_string(.0))]
    Repeated(String),
    #[error("too many names; the limit is {0}")]
    TooManyNames(usize),
    #[error("the names and values are too long; the limit is {0} bytes in total")]
    TooLong(usize),
    #[error("invalid JSON: nested more than {0} levels deep")]
    TooDeep(usize),
}

impl Cause {
    pub(super) fn syntax(error: &serde_json::Error) -> Self {
        let position = format!(" at line {} column {}", error.line(), error.column());
        Self::Syntax(error.to_string().replace(&position, ""))
    }

    /// Recognizes a character that JSON does not allow outside of a string.
    fn of_character(character: char) -> Option<Self> {
        match character {
            '\0' => Some(Self::NulByte),
            '\u{2018}'..='\u{201f}' | '«' | '»' => Some(Self::CurlyQuote),
            '\'' => Some(Self::SingleQuote),
            '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => {
                Some(Self::InvisibleCharacter(character))
            }
            _ if character.is_whitespace() && !character.is_ascii() => {
                Some(Self::InvisibleCharacter(character))
            }
            _ => None,
        }
    }
}

impl JsonError {
    pub(super) fn at(text: &str, offset: usize, cause: Cause) -> Self {
        let (line, column) = line_and_column(text, offset);
        Self {
            cause,
            line,
            column,
        }
    }

    /// Words an error in the encoding, or a repeated name, for a file that is used nevertheless.
    pub fn as_warning(&self) -> String {
        match self.cause {
            Cause::Repeated(_) => format!("{self}; using the last value"),
            _ => format!("{self}; invalid bytes were replaced with U+FFFD"),
        }
    }

    /// Explains why the parser has rejected `text`.
    pub(super) fn diagnose(
        text: &str,
        first_invalid_offset: Option<usize>,
        error: &serde_json::Error,
        expected: &'static str,
    ) -> Self {
        if text.trim().is_empty() {
            return Self::at(text, 0, Cause::Empty(expected));
        }
        let offset = offset_of(text, error);
        let (before, rest) = text.split_at(offset);
        let cause = if first_invalid_offset.is_some() && rest.starts_with('\u{fffd}') {
            Cause::NotUtf8
        } else if let Some(cause) = rest.chars().next().and_then(Cause::of_character) {
            cause
        } else if let Some(quote_offset) = find_curly_closing_quote(text, offset) {
            return Self::at(text, quote_offset, Cause::CurlyQuote);
        } else if is_other_format(text) {
            Cause::OtherFormat(expected)
        } else if error.is_eof() {
            Cause::syntax(error)
        } else if starts_with_comment(rest) {
            Cause::Comment
        } else if rest.starts_with(['}', ']']) && before.trim_end().ends_with(',') {
            let comma_offset = before.trim_end().len() - 1;
            return Self::at(text, comma_offset, Cause::TrailingComma);
        } else {
            Cause::syntax(error)
        };
        Self::at(text, offset, cause)
    }
}

/// Finds a curly quote that was meant to close a string, on the line on which the parser has
/// stopped. The string then runs on to the end of the line, or to the start of the next string.
fn find_curly_closing_quote(text: &str, error_offset: usize) -> Option<usize> {
    let line_start = text
        .get(..error_offset)?
        .rfind('\n')
        .map_or(0, |offset| offset + 1);
    let line = text.get(line_start..)?.lines().next()?;
    let mut quotes = line.match_indices(['“', '”']);
    let (offset, _) = quotes.find(|(offset, quote)| {
        let rest = line
            .get(offset + quote.len()..)
            .unwrap_or_default()
            .trim_start();
        rest.is_empty() || rest.starts_with([',', ':', '}', ']'])
    })?;
    Some(line_start + offset).filter(|offset| *offset <= error_offset)
}

fn starts_with_comment(text: &str) -> bool {
    let mut markers = COMMENT_MARKERS.iter();
    markers.any(|marker| text.starts_with(marker))
}

/// Whether the first line that is no comment begins neither an object nor an array. A word in
/// brackets is a table of TOML.
fn is_other_format(text: &str) -> bool {
    let mut lines = text.lines().map(str::trim_start);
    let Some(line) = lines.find(|line| !line.is_empty() && !starts_with_comment(line)) else {
        return false;
    };
    match line.strip_prefix('[') {
        Some(rest) => rest.starts_with(char::is_alphabetic),
        // The lines of a block comment can begin with anything.
        None => !line.starts_with('{') && !text.trim_start().starts_with("/*"),
    }
}

/// The offset of the character in `text` at which the parser has stopped.
pub(super) fn offset_of(text: &str, error: &serde_json::Error) -> usize {
    let earlier_lines = text.split_inclusive('\n');
    let earlier_lines = earlier_lines.take(error.line().saturating_sub(1));
    let line_offset: usize = earlier_lines.map(str::len).sum();
    // The parser counts bytes, and reports a line break as column 0 of the next line.
    text.floor_char_boundary((line_offset + error.column()).saturating_sub(1))
}

pub(super) fn line_and_column(text: &str, offset: usize) -> (usize, usize) {
    let before = text.get(..offset).unwrap_or(text);
    let start_of_line = before.rsplit('\n').next().unwrap_or_default();
    (
        1 + before.matches('\n').count(),
        1 + start_of_line.chars().count(),
    )
}
