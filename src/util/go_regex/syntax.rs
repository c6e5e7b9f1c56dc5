//! Translates Go (RE2) regular expressions into the syntax of the `regex` crate.
//!
//! The two syntaxes largely agree. In Go, however, `\d`, `\s`, `\w` and `\b` are ASCII-only, `[…]`
//! supports neither nested classes nor operators such as `&&`, braces without a count are literals,
//! and `\Q…\E` quotes text. Patterns that only the `regex` crate accepts are rejected, so that all
//! agents in a cluster agree on what is valid.

use std::fmt::Write as _;

use super::RegexError;

/// Maximum repetition count in `x{n}`.
const REPEAT_COUNT_MAX: u32 = 1000;
/// Maximum number of classes of any kind, including `.`.
pub(super) const CLASSES_MAX: usize = 1024;
/// Maximum number of Unicode categories and scripts, such as `\pL`.
pub(super) const UNICODE_CLASSES_MAX: usize = 32;
/// Maximum number of wide classes that may be case-insensitive. Case folding visits each of their
/// characters.
pub(super) const FOLDED_CLASSES_MAX: usize = 2;
/// The widest range of characters whose case folding is cheap.
const NARROW_RANGE_CHARS_MAX: u32 = 256;

/// Valid class names in `[[:name:]]`.
const POSIX_CLASS_NAMES: &str =
    "alnum alpha ascii blank cntrl digit graph lower print punct space upper word xdigit";

/// Counts the character classes of the patterns in a request or query. The `regex` crate expands
/// classes while parsing, before its size limit applies, so their number is capped here.
#[derive(Debug, Default)]
pub(super) struct ClassCounts {
    all: usize,
    unicode: usize,
    folded: usize,
}

/// Counts one more class, and fails if that exceeds `count_max`.
const fn count_class(count: &mut usize, count_max: usize) -> Result<(), RegexError> {
    *count += 1;
    if *count > count_max {
        Err(RegexError::TooLarge)
    } else {
        Ok(())
    }
}

/// Translates a pattern, and adds its classes to `counts`.
pub(super) fn translate(pattern: &str, counts: &mut ClassCounts) -> Result<String, RegexError> {
    let mut translator = Translator {
        pattern,
        rest: pattern,
        out: String::with_capacity(pattern.len()),
        counts,
        is_case_insensitive: false,
    };
    let mut group_depth = 0_u32;
    let mut is_repetition = false;
    while let Some(character) = translator.take_char() {
        let follows_repetition = is_repetition;
        is_repetition = false;
        match character {
            '*' | '+' | '?' => {
                translator.out.push(character);
                is_repetition = true;
            }
            '{' => {
                is_repetition = translator.translate_open_brace()? == BraceKind::RepeatCount;
            }
            '(' => {
                if translator.translate_open_paren()? == ParenKind::Group {
                    group_depth += 1;
                }
            }
            ')' if group_depth == 0 => return Err(translator.syntax_error("unexpected )")),
            ')' => {
                group_depth -= 1;
                translator.out.push(')');
            }
            '[' => translator.translate_bracket_class()?,
            '\\' => translator.translate_escape()?,

            '.' => {
                count_class(&mut translator.counts.all, CLASSES_MAX)?;
                translator.out.push('.');
            }
            _ => translator.out.push(character),
        }
        if is_repetition {
            if follows_repetition {
                return Err(translator.syntax_error("invalid nested repetition operator"));
            }
            // Laziness does not affect whether the input matches, so drop the modifier.
            translator.try_consume("?");
        }
    }
    Ok(translator.out)
}

/// What an opening brace turns out to be.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BraceKind {
    /// The start of `{2}`, `{2,}` or `{2,3}`.
    RepeatCount,
    Literal,
}

/// What an opening parenthesis turns out to be.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ParenKind {
    /// The start of a group, which a later `)` must close.
    Group,
    /// A flag setting such as `(?i)`, which includes its own `)`.
    FlagsOnly,
}

/// A single-pass translator that consumes a Go pattern and builds the equivalent `regex` pattern in
/// `out`.
struct Translator<'s> {
    /// The complete pattern, which syntax errors quote.
    pattern: &'s str,
    /// The remaining untranslated input.
    rest: &'s str,
    out: String,
    counts: &'s mut ClassCounts,
    /// Whether the `i` flag has been seen. Case folding is expensive for large classes.
    is_case_insensitive: bool,
}

impl<'s> Translator<'s> {
    fn take_char(&mut self) -> Option<char> {
        let mut chars = self.rest.chars();
        let next = chars.next();
        self.rest = chars.as_str();
        next
    }

    /// Consumes `prefix` if the remaining input starts with it, and returns whether it did.
    fn try_consume(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else {
            return false;
        };
        self.rest = rest;
        true
    }

    /// Consumes input up to and including `delimiter`, and returns the text before it.
    fn take_until(&mut self, delimiter: &str) -> Option<&'s str> {
        let (prefix, rest) = self.rest.split_once(delimiter)?;
        self.rest = rest;
        Some(prefix)
    }

    fn syntax_error(&self, reason: &str) -> RegexError {
        RegexError::syntax(reason, self.pattern)
    }

    /// Counts a class with many characters, which is slow to parse if it is case-insensitive.
    const fn count_wide_class(&mut self) -> Result<(), RegexError> {
        if !self.is_case_insensitive {
            return Ok(());
        }
        count_class(&mut self.counts.folded, FOLDED_CLASSES_MAX)
    }

    /// Appends a character as a hexadecimal escape, which has no special meaning in any context.
    fn push_literal(&mut self, literal: char) {
        // Writing to a string cannot fail.
        let _ = write!(self.out, r"\x{{{:x}}}", u32::from(literal));
    }

    /// Translates the input after `{`. As in Go, a brace that does not start a well-formed repeat
    /// count is a literal.
    fn translate_open_brace(&mut self) -> Result<BraceKind, RegexError> {
        let end = self
            .rest
            .find(|character: char| character != ',' && !character.is_ascii_digit());
        let (bounds, tail) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        let (min, max) = bounds.split_once(',').unwrap_or((bounds, ""));
        // Go allows neither leading zeros nor a second comma.
        let is_well_formed =
            |bound: &str| bound == "0" || (!bound.starts_with('0') && !bound.contains(','));
        if min.is_empty() || !is_well_formed(min) || !is_well_formed(max) || !tail.starts_with('}')
        {
            self.out.push_str(r"\{");
            return Ok(BraceKind::Literal);
        }
        let is_within_limit = |bound: &str| {
            bound.is_empty()
                || bound
                    .parse()
                    .is_ok_and(|count: u32| count <= REPEAT_COUNT_MAX)
        };
        if !is_within_limit(min) || !is_within_limit(max) {
            return Err(self.syntax_error("invalid repeat count"));
        }
        self.try_consume(bounds);
        self.try_consume("}");
        let _ = write!(self.out, "{{{bounds}}}");
        Ok(BraceKind::RepeatCount)
    }

    /// Translates the input after `(`. All groups become non-capturing, because captures are never
    /// read.
    fn translate_open_paren(&mut self) -> Result<ParenKind, RegexError> {
        if !self.try_consume("?") {
            self.out.push_str("(?:");
            return Ok(ParenKind::Group);
        }
        if self.try_consume("P<") {
            let name = self.take_until(">").unwrap_or_default();
            let is_name_char =
                |character: char| character == '_' || character.is_ascii_alphanumeric();
            if name.is_empty() || !name.chars().all(is_name_char) {
                return Err(self.syntax_error("invalid named capture"));
            }
            self.out.push_str("(?:");
            return Ok(ParenKind::Group);
        }

        let end = self
            .rest
            .find(|character: char| !"imsU-".contains(character));
        let (flags, tail) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        if flags.contains('i') {
            self.is_case_insensitive = true;
        }
        self.rest = tail;

        if self.try_consume(":") {
            let _ = write!(self.out, "(?{flags}:");
            Ok(ParenKind::Group)
        } else if self.try_consume(")") {
            let _ = write!(self.out, "(?{flags})");
            Ok(ParenKind::FlagsOnly)
        } else {
            Err(self.syntax_error("invalid or unsupported Perl syntax"))
        }
    }

    /// Translates an escape sequence outside a character class.
    fn translate_escape(&mut self) -> Result<(), RegexError> {
        for (assertion, translation) in [
            ("b", r"(?-u:\b)"),
            ("B", r"(?-u:\B)"),
            ("A", r"\A"),
            ("z", r"\z"),
        ] {
            if self.try_consume(assertion) {
                self.out.push_str(translation);
                return Ok(());
            }
        }
        if self.try_consume("Q") {
            let quoted_text = match self.take_until(r"\E") {
                Some(quoted_text) => quoted_text,
                None => std::mem::take(&mut self.rest),
            };
            for literal in quoted_text.chars() {
                self.push_literal(literal);
            }
        } else if !self.try_translate_class_escape()? {
            let literal = self.parse_escaped_literal()?;
            self.push_literal(literal);
        }
        Ok(())
    }

    /// Tries to translate a class escape such as `\d` or `\p{Greek}` after a backslash. Returns
    /// whether one was found.
    fn try_translate_class_escape(&mut self) -> Result<bool, RegexError> {
        for (letter, class) in [
            ("d", "[0-9]"),
            ("D", "[^0-9]"),
            ("s", r"[\t\n\f\r ]"),
            ("S", r"[^\t\n\f\r ]"),
            ("w", "[0-9A-Za-z_]"),
            ("W", "[^0-9A-Za-z_]"),
        ] {
            if self.try_consume(letter) {
                count_class(&mut self.counts.all, CLASSES_MAX)?;
                self.out.push_str(class);
                return Ok(true);
            }
        }
        let is_negated = self.try_consume("P");
        if !is_negated && !self.try_consume("p") {
            return Ok(false);
        }
        count_class(&mut self.counts.unicode, UNICODE_CLASSES_MAX)?;
        self.count_wide_class()?;
        let name = if self.try_consume("{") {
            self.take_until("}").unwrap_or_default().to_owned()
        } else {
            self.take_char().map(String::from).unwrap_or_default()
        };
        // `\P{^…}` is equivalent to `\p{…}`.
        let (is_negated, name) = match name.strip_prefix('^') {
            Some(name) => (!is_negated, name),
            None => (is_negated, &*name),
        };

        let escape_letter = if is_negated { 'P' } else { 'p' };
        let _ = write!(self.out, r"\{escape_letter}{{{name}}}");
        Ok(true)
    }

    /// Like [`try_translate_class_escape`](Self::try_translate_class_escape), inside a character
    /// class.
    fn try_translate_nested_class_escape(&mut self) -> Result<bool, RegexError> {
        // The enclosing class is folded after the negation, when it has nearly all characters.
        if self.rest.starts_with(['D', 'S', 'W']) {
            self.count_wide_class()?;
        }
        self.try_translate_class_escape()
    }

    /// Parses the escaped literal character after a backslash.
    fn parse_escaped_literal(&mut self) -> Result<char, RegexError> {
        let escape_start = self.rest;
        let code_point = match self.take_char() {
            Some('a') => Some(0x07),
            Some('f') => Some(0x0C),
            Some('n') => Some(0x0A),
            Some('r') => Some(0x0D),
            Some('t') => Some(0x09),
            Some('v') => Some(0x0B),
            Some('x') if self.try_consume("{") => self
                .take_until("}")
                .and_then(|digits| parse_number(digits, 16)),
            Some('x') => {
                let digits = self.take_digits(2, 16);
                if digits.len() == 2 {
                    parse_number(digits, 16)
                } else {
                    None
                }
            }
            Some(first_digit @ '0'..='7') => {
                self.rest = escape_start;
                let digits = self.take_digits(3, 8);
                // A single nonzero digit would be a backreference, which Go does not support.
                let is_backreference = first_digit != '0' && digits.len() == 1;
                if is_backreference {
                    None
                } else {
                    parse_number(digits, 8)
                }
            }
            Some(punctuation) if punctuation.is_ascii() && !punctuation.is_ascii_alphanumeric() => {
                Some(punctuation.into())
            }
            _ => None,
        };
        let (escaped, _) = escape_start.split_at(escape_start.len() - self.rest.len());
        let literal = code_point.and_then(char::from_u32);
        literal
            .ok_or_else(|| RegexError::syntax("invalid escape sequence", &format!("\\{escaped}")))
    }

    /// Consumes and returns up to `count_max` digits in the given radix.
    fn take_digits(&mut self, count_max: usize, radix: u32) -> &'s str {
        let digits = self.rest.chars().take(count_max);
        let count = digits
            .take_while(|character| character.is_digit(radix))
            .count();
        let (digits, rest) = self.rest.split_at(count);
        self.rest = rest;
        digits
    }

    /// Translates the character class after `[`. Only ranges, named classes and a leading `^` are
    /// special inside the brackets.
    fn translate_bracket_class(&mut self) -> Result<(), RegexError> {
        count_class(&mut self.counts.all, CLASSES_MAX)?;
        let opening = if self.try_consume("^") { "[^" } else { "[" };
        self.out.push_str(opening);
        let mut is_first = true;
        while let Some(character) = self.take_char() {
            match character {
                // A `]` in the first position is a literal.
                ']' if !is_first => {
                    self.out.push(']');
                    return Ok(());
                }
                '[' if self.rest.starts_with(':') && self.try_translate_posix_class()? => {}
                '\\' if self.try_translate_nested_class_escape()? => {}
                _ => self.translate_class_range(character)?,
            }
            is_first = false;
        }
        Err(self.syntax_error("missing closing ]"))
    }

    /// Tries to translate a POSIX class such as `[:alpha:]` after an inner `[`. Returns whether one
    /// was found.
    fn try_translate_posix_class(&mut self) -> Result<bool, RegexError> {
        // Counting before the search also keeps a pattern with many `[:` from taking quadratic
        // time.
        count_class(&mut self.counts.all, CLASSES_MAX)?;
        let end = self.rest.find(":]");
        let Some(end) = end.filter(|end| *end > 0) else {
            return Ok(false);
        };
        let (class, rest) = self.rest.split_at(end);
        let name = class.trim_start_matches(':').trim_start_matches('^');
        let mut posix_names = POSIX_CLASS_NAMES.split(' ');
        if !posix_names.any(|posix_name| posix_name == name) {
            return Err(RegexError::syntax("invalid character class range", class));
        }
        if class.contains('^') {
            self.count_wide_class()?;
        }
        let _ = write!(self.out, "[{class}:]");
        self.rest = rest;
        self.try_consume(":]");
        Ok(true)
    }

    /// Translates a single character, or a range that starts with `character`, inside a character
    /// class.
    fn translate_class_range(&mut self, character: char) -> Result<(), RegexError> {
        let range_start = self.parse_class_char(character)?;
        self.push_literal(range_start);
        if self.rest.len() > 1 && !self.rest.starts_with("-]") && self.try_consume("-") {
            let character = self.take_char().unwrap_or_default();
            let range_end = self.parse_class_char(character)?;
            if u32::from(range_end).saturating_sub(range_start.into()) > NARROW_RANGE_CHARS_MAX {
                self.count_wide_class()?;
            }
            self.out.push('-');
            self.push_literal(range_end);
        }
        Ok(())
    }

    /// Returns the literal that starts with `character` in a character class, consuming the rest of
    /// an escape sequence.
    fn parse_class_char(&mut self, character: char) -> Result<char, RegexError> {
        match character {
            '\\' => self.parse_escaped_literal(),
            _ => Ok(character),
        }
    }
}

/// Parses a string that consists only of digits. `from_str_radix` alone would accept a leading plus
/// sign.
fn parse_number(digits: &str, radix: u32) -> Option<u32> {
    if !digits.chars().all(|digit| digit.is_digit(radix)) {
        return None;
    }
    u32::from_str_radix(digits, radix).ok()
}
