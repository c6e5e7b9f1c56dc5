//! Regular expressions with Go's (RE2) syntax and semantics, as used by Serf.
//!
//! `members-filtered` requests and query filters contain regular expressions, which Serf and serfling agents in the same cluster
//! must interpret identically. Go's [syntax] is therefore translated for the `regex` crates, which then parse and compile the
//! pattern.
//!
//! Patterns are untrusted input and can even arrive in gossip packets. Each request or query has a single [`Budget`] that covers
//! all of its patterns. Parsing and compilation run in linear time up to a size limit, and [matching](Matcher) is charged per
//! step.
//!
//! The semantics were checked against Go 1.19, which Serf is built with (see `tests/rpc/expressions`). The deliberate
//! differences are:
//!
//! - All patterns in a request share [`PROGRAM_BYTES_MAX`], whereas Go allows 128 MiB each.
//! - Nesting is limited to [`NESTING_MAX`] levels, whereas Go allows 1,000.
//! - Nested repetition counts are limited only by the compiled size.
//! - Alternative spellings of Unicode class names are accepted.
//! - A repetition operator cannot follow flags, as in `x(?i)*`.

mod size;
mod syntax;

use regex_automata::nfa::thompson::{Compiler, NFA, State, WhichCaptures};
use regex_automata::util::primitives::StateID;
use regex_automata::util::syntax as parser;

use crate::util::lossless;

/// Maximum length of a pattern, in bytes.
pub const SOURCE_BYTES_MAX: usize = 16 * 1024;
/// Memory limit for all compiled patterns of one request or query, in bytes. This fits an ASCII class repeated 1,000 times, or
/// an alternation of 250 node names.
pub const PROGRAM_BYTES_MAX: usize = 256 * 1024;
/// Limit on the total [size](size::of) of the patterns in one request or query. At the limit, compilation takes about 2 ms and
/// cannot be interrupted.
const SIZE_MAX: usize = 20 * 1024;
/// Fixed memory overhead of a compiled pattern, excluding its states, in bytes.
const EXPRESSION_BYTES: usize = 1024;
/// Steps charged per pattern byte for parsing and compilation.
const SOURCE_STEPS: usize = 256;
/// Maximum nesting depth of groups, repetitions and character classes.
const NESTING_MAX: u32 = 250;
/// Step budget for a client request, about 10 ms. Matching 10,000 members against `\w+-\d+` uses a fifth of the budget.
const REQUEST_STEPS: u64 = 4 * 1024 * 1024;
/// Step budget for an incoming query, about 2 ms. This is enough for an alternation of 250 node names, while `\w+-\d+` takes a
/// few thousand steps.
const QUERY_STEPS: u64 = 3 * 512 * 1024;

/// Tracks and limits the cost of the regular expressions in one request or query.
///
/// One step corresponds to visiting an NFA state or building one byte of the NFA, roughly four instructions.
#[derive(Debug, Clone)]
pub struct Budget {
    steps: u64,
    steps_left: u64,
    bytes_left: usize,
    size_left: usize,
}

/// The request or query has exhausted its budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the regular expressions are too expensive to evaluate; use fewer or simpler ones")]
pub struct OverBudget;

impl Budget {
    /// Returns the budget for a client request.
    pub const fn request() -> Self {
        Self::new(REQUEST_STEPS)
    }

    /// Returns the budget for an incoming query.
    pub const fn query() -> Self {
        Self::new(QUERY_STEPS)
    }

    /// Creates a budget with the given number of steps.
    pub(crate) const fn new(steps: u64) -> Self {
        Self {
            steps,
            steps_left: steps,
            bytes_left: PROGRAM_BYTES_MAX,
            size_left: SIZE_MAX,
        }
    }

    /// Number of steps taken.
    pub const fn steps(&self) -> u64 {
        self.steps - self.steps_left
    }

    pub(crate) fn charge_steps(&mut self, steps: usize) -> Result<(), OverBudget> {
        let steps = u64::try_from(steps).unwrap_or(u64::MAX);
        let left = self.steps_left.checked_sub(steps);
        self.steps_left = left.unwrap_or(0);
        left.map(drop).ok_or(OverBudget)
    }

    /// Largest compiled size that the remaining budget allows, in bytes. Each byte also costs one step.
    fn bytes_max(&self) -> usize {
        usize::try_from(self.steps_left).map_or(self.bytes_left, |steps| steps.min(self.bytes_left))
    }

    /// Charges the entire remaining budget, because hitting the compiler's size limit takes as long as compiling the largest
    /// allowed pattern.
    const fn exhaust(&mut self) {
        self.steps_left = 0;
        self.bytes_left = 0;
    }

    /// Charges a pattern's estimated size before compilation.
    fn charge_size(&mut self, size: usize) -> Result<(), ExpressionError> {
        let left = self.size_left.checked_sub(size);
        self.size_left = left.ok_or(ExpressionError::TooLarge)?;
        Ok(())
    }

    /// Charges for memory and for the time needed to initialize it.
    fn charge_bytes(&mut self, bytes: usize) -> Result<(), ExpressionError> {
        let left = self.bytes_left.checked_sub(bytes);
        self.bytes_left = left.unwrap_or(0);
        self.charge_steps(bytes)
            .map_err(|OverBudget| ExpressionError::TooLarge)?;
        left.map(drop).ok_or(ExpressionError::TooLarge)
    }
}

/// How a pattern is anchored to the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Anchors {
    /// The entire input must match. The anchors apply to all alternatives: `a|b` means `^(?:a|b)$`.
    Both,
    /// Any substring may match.
    None,
}

/// A compiled regular expression.
#[derive(Debug, Clone)]
pub struct Expression {
    automaton: NFA,
    anchors: Anchors,
}

impl Expression {
    /// Compiles a pattern and charges the cost to `budget`.
    ///
    /// # Errors
    /// Returns [`ExpressionError`] if the pattern is invalid or too large.
    pub fn compile(
        source: &str,
        anchors: Anchors,
        budget: &mut Budget,
    ) -> Result<Self, ExpressionError> {
        if source.len() > SOURCE_BYTES_MAX {
            return Err(ExpressionError::TooLarge);
        }
        budget
            .charge_steps(SOURCE_STEPS * source.len())
            .map_err(|OverBudget| ExpressionError::TooLarge)?;
        let source = lossless::to_text(source)
            .ok_or_else(|| ExpressionError::Syntax("invalid UTF-8".to_owned()))?;
        let translated = syntax::translate(&source, budget)?;
        let config = parser::Config::new().nest_limit(NESTING_MAX);
        let parsed = parser::parse_with(&translated, &config).map_err(|error| {
            // Keep only the last line, because the preceding lines quote the translated pattern.
            let text = error.to_string();
            let reason = text.lines().last().unwrap_or_default();
            ExpressionError::syntax(reason.trim_start_matches("error: "), &source)
        })?;
        budget.charge_size(size::of(&parsed))?;
        // During construction, a state takes up to twice its final size. Exceeding the size limit is the only remaining failure
        // mode.
        let config = NFA::config()
            .nfa_size_limit(Some(2 * budget.bytes_max()))
            .which_captures(WhichCaptures::None);
        let automaton = Compiler::new().configure(config).build_from_hir(&parsed);
        let automaton = automaton.map_err(|_| {
            budget.exhaust();
            ExpressionError::TooLarge
        })?;
        let expression = Self { automaton, anchors };
        budget.charge_bytes(expression.bytes())?;
        Ok(expression)
    }

    /// Returns the memory used by the compiled pattern, in bytes.
    pub fn bytes(&self) -> usize {
        EXPRESSION_BYTES + self.automaton.memory_usage()
    }
}

/// A Thompson NFA simulation that charges every step to a budget.
///
/// The search engines of the `regex` crate are faster on long inputs, but do not report their cost. The inputs here are
/// untrusted names and tags, so exact accounting matters more. Reuse a matcher to avoid allocations: its memory is bounded by
/// the size of the largest NFA.
#[derive(Debug, Default)]
pub struct Matcher {
    /// States that have been reached and not yet visited.
    reached: Vec<StateID>,
    /// States that the current byte leads to.
    next: Vec<StateID>,
    /// The round in which each state was last visited. There is one round per input byte.
    visited: Vec<u64>,
    round: u64,
}

impl Matcher {
    /// Matches `text`, which is in [lossless] encoding. As in Go, each invalid UTF-8 byte is treated as U+FFFD.
    ///
    /// # Errors
    /// Returns [`OverBudget`] if the budget runs out before the result is known.
    pub fn matches(
        &mut self,
        expression: &Expression,
        text: &str,
        budget: &mut Budget,
    ) -> Result<bool, OverBudget> {
        let text = lossless::shown(text);
        let start = expression.automaton.start_anchored();
        let states = self.visited.len().max(expression.automaton.states().len());
        self.visited.resize(states, 0);
        self.next.clear();
        for at in 0..=text.len() {
            std::mem::swap(&mut self.reached, &mut self.next);
            if at == 0 || expression.anchors == Anchors::None && text.is_char_boundary(at) {
                self.reached.push(start);
            }
            if self.advance(expression, text.as_bytes(), at, budget)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Computes the epsilon closure of the reached states, then consumes the byte at `at`. Returns whether a match was found.
    fn advance(
        &mut self,
        expression: &Expression,
        text: &[u8],
        at: usize,
        budget: &mut Budget,
    ) -> Result<bool, OverBudget> {
        let automaton = &expression.automaton;
        let looks = automaton.look_matcher();
        self.round += 1;
        self.next.clear();
        let mut steps = 1;
        let mut matched = false;
        while let Some(id) = self.reached.pop() {
            steps += 1;
            match self.visited.get_mut(id.as_usize()) {
                Some(round) if *round != self.round => *round = self.round,
                _ => continue,
            }
            match automaton.state(id) {
                State::ByteRange { trans } => {
                    self.next
                        .extend(trans.matches(text, at).then_some(trans.next));
                }
                State::Sparse(set) => {
                    steps += set.transitions.len() / 4;
                    self.next.extend(set.matches(text, at));
                }
                State::Dense(set) => self.next.extend(set.matches(text, at)),
                State::Look { look, next } => {
                    if looks.matches(*look, text, at) {
                        self.reached.push(*next);
                    }
                }
                State::Union { alternates } => self.reached.extend_from_slice(alternates),
                State::BinaryUnion { alt1, alt2 } => self.reached.extend([*alt1, *alt2]),
                State::Capture { next, .. } => self.reached.push(*next),
                State::Fail => {}
                State::Match { .. } => {
                    matched |= expression.anchors == Anchors::None || at == text.len();
                }
            }
        }
        budget.charge_steps(steps)?;
        Ok(matched)
    }
}

/// The reason a pattern was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ExpressionError {
    /// The pattern has a syntax error.
    #[error("error parsing regexp: {0}")]
    Syntax(String),
    /// The compiled pattern is too large, either alone or combined with the other patterns in the request.
    #[error("expression too large: use fewer or shorter expressions, or smaller repeat counts")]
    TooLarge,
}

impl ExpressionError {
    /// Creates a syntax error. The quoted pattern is truncated because the error is logged.
    fn syntax(reason: &str, text: &str) -> Self {
        const QUOTED_CHARS_MAX: usize = 80;
        let quoted: String = text.chars().take(QUOTED_CHARS_MAX).collect();
        Self::Syntax(format!("{reason}: `{quoted}`"))
    }
}

#[cfg(test)]
mod tests;
