//! Regular expressions with Go's (RE2) syntax and semantics, as used by Serf.
//!
//! `members-filtered` requests and query filters contain regular expressions, which Serf and
//! serfling agents in the same cluster must interpret identically. Go's syntax is therefore
//! translated for the `regex` crate.
//!
//! Patterns are untrusted input and can even arrive in gossip packets. Compiling a pattern and
//! matching one value cannot be interrupted, so a [`RegexCompiler`] caps the number and size of the
//! patterns in a request or query. In the worst case, matching takes time proportional to the
//! compiled size times the length of the input. That product is capped too, so the longer the
//! input, the smaller a pattern must be.
//!
//! The semantics were checked against Go 1.19, which Serf 0.9.4 is built with (see
//! `tests/rpc/expressions`). The deliberate differences are:
//!
//! - The size limits are much lower than Go's 128 MiB per pattern.
//! - Nesting is limited to `NESTING_DEPTH_MAX` levels, whereas Go allows 1,000.
//! - Nested repetition counts are limited only by the compiled size.
//! - Alternative spellings of Unicode class names are accepted.
//! - A repetition operator cannot follow flags, as in `x(?i)*`.
//! - A named group must be written `(?P<name>…)`. Go 1.22 and later also accept `(?<name>…)`.

mod syntax;

use regex::{Regex, RegexBuilder};

use self::syntax::ClassCounts;
use crate::util::lossless;

/// Maximum number of patterns in a request or query.
const PATTERNS_MAX: usize = 128;
/// Maximum total length of the patterns, in bytes.
const SOURCE_BYTES_MAX: usize = 8 * 1024;
/// Size limit of the compiled patterns, in bytes, which they share equally. This fits an
/// alternation of 250 node names.
pub const COMPILED_BYTES_MAX: usize = 384 * 1024;
/// Limit on a pattern's compiled size times the length of the input, both in bytes. The slowest
/// pattern takes about 20 ms at this limit.
const MATCHING_WORK_MAX: usize = 32 * 1024 * 1024;
/// Maximum nesting depth of groups, repetitions and character classes.
const NESTING_DEPTH_MAX: u32 = 250;

/// Approximate memory of patterns with this compiled size, including the working memory for
/// matching, in bytes.
pub const fn memory_bytes(compiled_bytes: usize) -> usize {
    7 * compiled_bytes / 3
}

/// How a pattern is anchored to the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Anchoring {
    /// The entire input must match. The anchors apply to all alternatives: `a|b` means `^(?:a|b)$`.
    Both,
    /// Any substring may match.
    None,
}

/// Compiles the patterns of one request or query, and enforces the limits that they share.
#[derive(Debug)]
pub struct RegexCompiler {
    pattern_count: usize,
    compiled_bytes_max: usize,
    /// Totals of the patterns that have been compiled so far.
    source_bytes: usize,
    class_counts: ClassCounts,
}

impl RegexCompiler {
    /// Creates a compiler for up to `pattern_count` patterns.
    pub fn new(pattern_count: usize) -> Self {
        Self {
            pattern_count: pattern_count.max(1),
            compiled_bytes_max: COMPILED_BYTES_MAX,
            source_bytes: 0,
            class_counts: ClassCounts::default(),
        }
    }

    /// Replaces the size limit that the compiled patterns share.
    #[must_use]
    pub const fn with_size_limit(mut self, compiled_bytes_max: usize) -> Self {
        self.compiled_bytes_max = compiled_bytes_max;
        self
    }

    /// Compiles a pattern. `input_bytes` is the most input that the caller matches without
    /// yielding, summed over all patterns.
    ///
    /// # Errors
    /// Returns [`RegexError`] if the pattern is invalid or exceeds a limit.
    pub fn compile(
        &mut self,
        pattern: &str,
        anchoring: Anchoring,
        input_bytes: usize,
    ) -> Result<GoRegex, RegexError> {
        self.source_bytes += pattern.len();
        if self.pattern_count > PATTERNS_MAX || self.source_bytes > SOURCE_BYTES_MAX {
            return Err(RegexError::TooLarge);
        }
        let pattern = lossless::to_text(pattern)
            .ok_or_else(|| RegexError::Syntax("invalid UTF-8".to_owned()))?;
        let source = syntax::translate(&pattern, &mut self.class_counts)?;
        let source = match anchoring {
            Anchoring::Both => format!(r"\A(?:{source})\z"),
            Anchoring::None => source,
        };
        let share_bytes = self.compiled_bytes_max / self.pattern_count;
        let regex = RegexBuilder::new(&source)
            .size_limit(share_bytes.min(MATCHING_WORK_MAX / input_bytes.max(1)))
            .nest_limit(NESTING_DEPTH_MAX)
            .build();
        regex.map(GoRegex).map_err(|error| match error {
            regex::Error::Syntax(message) => {
                // Keep only the last line, because the preceding lines quote the translated
                // pattern.
                let reason = message.lines().last().unwrap_or_default();
                RegexError::syntax(reason.trim_start_matches("error: "), &pattern)
            }
            _ => RegexError::TooLarge,
        })
    }
}

/// A compiled regular expression.
#[derive(Debug, Clone)]
pub struct GoRegex(Regex);

impl GoRegex {
    /// Matches a name or tag value. As in Go, each invalid UTF-8 byte is treated as U+FFFD.
    pub fn is_match(&self, value: &str) -> bool {
        self.0.is_match(&lossless::to_display(value))
    }
}

/// The reason a pattern was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegexError {
    /// The pattern has a syntax error.
    #[error("error parsing regexp: {0}")]
    Syntax(String),
    /// The compiled pattern is too large, either alone or combined with the other patterns in the
    /// request.
    #[error("expression too large: use fewer or shorter expressions, or smaller repeat counts")]
    TooLarge,
}

impl RegexError {
    /// Creates a syntax error. The quoted pattern is truncated because the error is logged.
    fn syntax(reason: &str, pattern: &str) -> Self {
        const QUOTED_CHARS_MAX: usize = 80;
        let quoted: String = pattern.chars().take(QUOTED_CHARS_MAX).collect();
        Self::Syntax(format!("{reason}: `{quoted}`"))
    }
}

#[cfg(test)]
mod tests;
