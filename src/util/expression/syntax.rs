//! Translates Go (RE2) regular expressions into the syntax of the `regex` crates.
//!
//! The two syntaxes largely agree. In Go, however, `\d`, `\s`, `\w` and `\b` are ASCII-only, `[…]` supports neither nested
//! classes nor operators such as `&&`, braces without a count are literals, and `\Q…\E` quotes text. Patterns that only the
//! `regex` crates accept are rejected, so that all agents in a cluster agree on what is valid.

use std::fmt::Write as _;

use super::{Budget, ExpressionError};

/// Maximum repetition count in `x{n}`.
const COUNT_MAX: u32 = 1000;
/// Steps charged for compiling a character class, which takes a few microseconds.
const SET_STEPS: usize = 2048;
/// Steps charged for compiling a Unicode category or script, without and with case folding.
const UNICODE_STEPS: usize = 32 * 1024;
const FOLD_STEPS: usize = 192 * 1024;

/// Valid class names in `[[:name:]]`.
const POSIX: &str =
    "alnum alpha ascii blank cntrl digit graph lower print punct space upper word xdigit";

/// Translates a pattern, charging its character classes to `budget`.
pub(super) fn translate(source: &str, budget: &mut Budget) -> Result<String, ExpressionError> {
    let mut translator = Translator {
        source,
        rest: source,
        out: String::with_capacity(source.len()),
        budget,
        folds: false,
    };
    let mut open_groups = 0_u32;
    let mut repeated = false;
    while let Some(next) = translator.next() {
        let before = std::mem::take(&mut repeated);
        match next {
            '*' | '+' | '?' => {
                translator.out.push(next);
                repeated = true;
            }
            '{' => {
                repeated = translator.count()?;
            }
            '(' => {
                open_groups += u32::from(translator.open()?);
            }
            ')' if open_groups == 0 => return Err(translator.error("unexpected )")),
            ')' => {
                open_groups -= 1;
                translator.out.push(')');
            }
            '[' => translator.set()?,
            '\\' => translator.escaped()?,
            '.' => {
                translator.charge(SET_STEPS)?;
                translator.out.push('.');
            }
            _ => translator.out.push(next),
        }
        if repeated {
            if before {
                return Err(translator.error("invalid nested repetition operator"));
            }
            // Laziness does not affect whether the input matches, so drop the modifier.
            translator.eat("?");
        }
    }
    Ok(translator.out)
}

struct Translator<'s, 'b> {
    source: &'s str,
    /// The remaining untranslated input.
    rest: &'s str,
    out: String,
    budget: &'b mut Budget,
    /// Whether the `i` flag has been seen. Case folding is expensive for large classes.
    folds: bool,
}

impl<'s> Translator<'s, '_> {
    fn next(&mut self) -> Option<char> {
        let mut chars = self.rest.chars();
        let next = chars.next();
        self.rest = chars.as_str();
        next
    }

    fn eat(&mut self, text: &str) -> bool {
        let rest = self.rest.strip_prefix(text);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    /// Consumes input up to and including `end`, and returns the text before `end`.
    fn take_until(&mut self, end: &str) -> Option<&'s str> {
        let (taken, rest) = self.rest.split_once(end)?;
        self.rest = rest;
        Some(taken)
    }

    fn error(&self, reason: &str) -> ExpressionError {
        ExpressionError::syntax(reason, self.source)
    }

    fn charge(&mut self, steps: usize) -> Result<(), ExpressionError> {
        let charged = self.budget.charge_steps(steps);
        charged.map_err(|_| ExpressionError::TooLarge)
    }

    fn push_literal(&mut self, literal: char) {
        // Writing to a string cannot fail.
        let _ = write!(self.out, r"\x{{{:x}}}", u32::from(literal));
    }

    /// Parses the input after `{`. Returns whether it is a count such as `{2}`, `{2,}` or `{2,3}`; otherwise the brace is a
    /// literal.
    fn count(&mut self) -> Result<bool, ExpressionError> {
        let end = self
            .rest
            .find(|next: char| next != ',' && !next.is_ascii_digit());
        let (inside, after) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        let (min, max) = inside.split_once(',').unwrap_or((inside, ""));
        let is_number = |text: &str| text == "0" || !text.starts_with('0') && !text.contains(',');
        if min.is_empty() || !is_number(min) || !is_number(max) || !after.starts_with('}') {
            self.out.push_str(r"\{");
            return Ok(false);
        }
        let is_small =
            |text: &str| text.is_empty() || text.parse().is_ok_and(|count: u32| count <= COUNT_MAX);
        if !is_small(min) || !is_small(max) {
            return Err(self.error("invalid repeat count"));
        }
        self.eat(inside);
        self.eat("}");
        let _ = write!(self.out, "{{{inside}}}");
        Ok(true)
    }

    /// Parses the group opener or flags after `(`. Returns whether a group was opened.
    fn open(&mut self) -> Result<bool, ExpressionError> {
        if !self.eat("?") {
            self.out.push_str("(?:");
            return Ok(true);
        }
        if self.eat("P<") {
            let name = self.take_until(">").unwrap_or_default();
            let is_letter = |next: char| next == '_' || next.is_ascii_alphanumeric();
            if name.is_empty() || !name.chars().all(is_letter) {
                return Err(self.error("invalid named capture"));
            }
            self.out.push_str("(?:");
            return Ok(true);
        }
        let end = self.rest.find(|next: char| !"imsU-".contains(next));
        let (flags, after) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        self.folds |= flags.contains('i');
        self.rest = after;
        let is_group = self.eat(":");
        if !is_group && !self.eat(")") {
            return Err(self.error("invalid or unsupported Perl syntax"));
        }
        let _ = write!(self.out, "(?{flags}{}", if is_group { ':' } else { ')' });
        Ok(is_group)
    }

    /// Parses an escape sequence outside a character class.
    fn escaped(&mut self) -> Result<(), ExpressionError> {
        for (assertion, same) in [
            ("b", r"(?-u:\b)"),
            ("B", r"(?-u:\B)"),
            ("A", r"\A"),
            ("z", r"\z"),
        ] {
            if self.eat(assertion) {
                self.out.push_str(same);
                return Ok(());
            }
        }
        if self.eat("Q") {
            let quoted = self.take_until(r"\E");
            let quoted = quoted.unwrap_or_else(|| std::mem::take(&mut self.rest));
            quoted
                .chars()
                .for_each(|literal| self.push_literal(literal));
        } else if !self.class()? {
            let literal = self.literal()?;
            self.push_literal(literal);
        }
        Ok(())
    }

    /// Tries to parse a class escape such as `\d` or `\p{Greek}` after a backslash. Returns whether one was found.
    fn class(&mut self) -> Result<bool, ExpressionError> {
        for (letter, class) in [
            ("d", "[0-9]"),
            ("D", "[^0-9]"),
            ("s", r"[\t\n\f\r ]"),
            ("S", r"[^\t\n\f\r ]"),
            ("w", "[0-9A-Za-z_]"),
            ("W", "[^0-9A-Za-z_]"),
        ] {
            if self.eat(letter) {
                self.charge(SET_STEPS)?;
                self.out.push_str(class);
                return Ok(true);
            }
        }
        let negated = self.eat("P");
        if !negated && !self.eat("p") {
            return Ok(false);
        }
        let cost = if self.folds {
            FOLD_STEPS
        } else {
            UNICODE_STEPS
        };
        self.charge(cost)?;
        let name = if self.eat("{") {
            self.take_until("}").unwrap_or_default().to_owned()
        } else {
            self.next().map(String::from).unwrap_or_default()
        };
        // `\P{^…}` is equivalent to `\p{…}`.
        let (negated, name) = match name.strip_prefix('^') {
            Some(name) => (!negated, name),
            None => (negated, &*name),
        };
        let class = if negated { 'P' } else { 'p' };
        let _ = write!(self.out, r"\{class}{{{name}}}");
        Ok(true)
    }

    /// Parses the escaped literal character after a backslash.
    fn literal(&mut self) -> Result<char, ExpressionError> {
        let source = self.rest;
        let code = match self.next() {
            Some('a') => Some(0x07),
            Some('f') => Some(0x0C),
            Some('n') => Some(0x0A),
            Some('r') => Some(0x0D),
            Some('t') => Some(0x09),
            Some('v') => Some(0x0B),
            Some('x') if self.eat("{") => {
                self.take_until("}").and_then(|digits| number(digits, 16))
            }
            Some('x') => Some(self.digits(2, 16))
                .filter(|digits| digits.len() == 2)
                .and_then(|digits| number(digits, 16)),
            // A single nonzero digit would be a backreference, which Go does not support.
            Some(first @ '0'..='7') => {
                self.rest = source;
                let digits = self.digits(3, 8);
                number(digits, 8).filter(|_| first == '0' || digits.len() > 1)
            }
            Some(mark) if mark.is_ascii() && !mark.is_ascii_alphanumeric() => Some(mark.into()),
            _ => None,
        };
        let (escaped, _) = source.split_at(source.len() - self.rest.len());
        let literal = code.and_then(char::from_u32);
        literal.ok_or_else(|| {
            ExpressionError::syntax("invalid escape sequence", &format!("\\{escaped}"))
        })
    }

    /// Consumes up to `most` digits.
    fn digits(&mut self, most: usize, radix: u32) -> &'s str {
        let digits = self.rest.chars().take(most);
        let count = digits.take_while(|next| next.is_digit(radix)).count();
        let (digits, rest) = self.rest.split_at(count);
        self.rest = rest;
        digits
    }

    /// Parses the character class after `[`. Only ranges, named classes and a leading `^` are special inside the brackets.
    fn set(&mut self) -> Result<(), ExpressionError> {
        self.charge(SET_STEPS)?;
        let start = if self.eat("^") { "[^" } else { "[" };
        self.out.push_str(start);
        let mut is_first = true;
        while let Some(next) = self.next() {
            match next {
                ']' if !is_first => {
                    self.out.push(']');
                    return Ok(());
                }
                '[' if self.rest.starts_with(':') && self.posix()? => {}
                '\\' if self.class()? => {}
                _ => self.range(next)?,
            }
            is_first = false;
        }
        Err(self.error("missing closing ]"))
    }

    /// Tries to parse a POSIX class such as `[:alpha:]` after an inner `[`. Returns whether one was found.
    fn posix(&mut self) -> Result<bool, ExpressionError> {
        let end = self.rest.find(":]");
        self.charge(end.unwrap_or(self.rest.len()))?;
        let Some(end) = end.filter(|end| *end > 0) else {
            return Ok(false);
        };
        let (class, rest) = self.rest.split_at(end);
        let name = class.trim_start_matches(':').trim_start_matches('^');
        if !POSIX.split(' ').any(|known| known == name) {
            return Err(ExpressionError::syntax(
                "invalid character class range",
                class,
            ));
        }
        let _ = write!(self.out, "[{class}:]");
        self.rest = rest;
        self.eat(":]");
        Ok(true)
    }

    /// Parses a single character, or a range that starts with `next`, inside a character class.
    fn range(&mut self, next: char) -> Result<(), ExpressionError> {
        let first = self.member(next)?;
        self.push_literal(first);
        if self.rest.len() > 1 && !self.rest.starts_with("-]") && self.eat("-") {
            let next = self.next().unwrap_or_default();
            let last = self.member(next)?;
            if self.folds {
                self.charge(u32::from(last).saturating_sub(first.into()) as usize)?;
            }
            self.out.push('-');
            self.push_literal(last);
        }
        Ok(())
    }

    fn member(&mut self, next: char) -> Result<char, ExpressionError> {
        match next {
            '\\' => self.literal(),
            _ => Ok(next),
        }
    }
}

fn number(digits: &str, radix: u32) -> Option<u32> {
    let is_number = digits.chars().all(|digit| digit.is_digit(radix));
    u32::from_str_radix(digits, radix)
        .ok()
        .filter(|_| is_number)
}
