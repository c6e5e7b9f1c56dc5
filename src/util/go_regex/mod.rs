//! Regular expressions with Go's (RE2) syntax and semantics, as used by Serf.
//!
//! `members-filtered` requests and query filters contain regular expressions, which Serf and serfling agents in the
//! same cluster must interpret identically. Go's [syntax] is therefore translated for the `regex` crates, which then
//! parse and compile the pattern.
//!
//! Patterns are untrusted input and can even arrive in gossip packets. Each request or query has a single
//! [`RegexBudget`] that covers all of its patterns. Parsing and compilation run in linear time up to a size limit, and
//! [matching](RegexMatcher) is charged per step.
//!
//! The semantics were checked against Go 1.19, which Serf is built with (see `tests/rpc/expressions`). The deliberate
//! differences are:
//!
//! - All patterns in a request share [`COMPILED_BYTES_MAX`], whereas Go allows 128 MiB each.
//! - Nesting is limited to [`NESTING_DEPTH_MAX`] levels, whereas Go allows 1,000.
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
pub const PATTERN_BYTES_MAX: usize = 16 * 1024;
/// Memory limit for all compiled patterns of one request or query, in bytes. This fits an ASCII class repeated 1,000
/// times, or an alternation of 250 node names.
pub const COMPILED_BYTES_MAX: usize = 256 * 1024;
/// Limit on the total estimated size of the patterns in one request or query, in the units of
/// `size::estimate_nfa_size`. At the limit, compilation takes about 2 ms and cannot be interrupted.
const ESTIMATED_SIZE_MAX: usize = 20 * 1024;
/// Fixed memory overhead of a compiled pattern, excluding its states, in bytes.
const NFA_OVERHEAD_BYTES: usize = 1024;
/// Steps charged per pattern byte for parsing and compilation.
const STEPS_PER_PATTERN_BYTE: usize = 256;
/// Maximum nesting depth of groups, repetitions and character classes.
const NESTING_DEPTH_MAX: u32 = 250;
/// Step budget for a client request, about 10 ms. Matching 10,000 members against `\w+-\d+` uses a fifth of the budget.
const REQUEST_STEPS_MAX: u64 = 4 * 1024 * 1024;
/// Step budget for an incoming query, about 2 ms. This is enough for an alternation of 250 node names, while `\w+-\d+`
/// takes a few thousand steps.
const QUERY_STEPS_MAX: u64 = 3 * 512 * 1024;

/// Tracks and limits the cost of the regular expressions in one request or query.
///
/// CPU time is measured in steps. One step corresponds to visiting an NFA state or building one byte of the NFA,
/// which takes roughly four instructions. To charge a cost is to deduct it from the budget.
#[derive(Debug, Clone)]
pub struct RegexBudget {
    steps_max: u64,
    remaining_steps: u64,
    /// Memory that further compiled patterns may use, in bytes.
    remaining_bytes: usize,
    /// The total estimated size that further patterns may have, counting down from `ESTIMATED_SIZE_MAX`.
    remaining_estimated_size: usize,
}

/// The request or query has exhausted its budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the regular expressions are too expensive to evaluate; use fewer or simpler ones")]
pub struct BudgetExceeded;

impl RegexBudget {
    /// Returns the budget for a client request.
    pub const fn for_request() -> Self {
        Self::new(REQUEST_STEPS_MAX)
    }

    /// Returns the budget for an incoming query.
    pub const fn for_query() -> Self {
        Self::new(QUERY_STEPS_MAX)
    }

    /// Creates a budget with the given number of steps.
    pub(crate) const fn new(steps_max: u64) -> Self {
        Self {
            steps_max,
            remaining_steps: steps_max,
            remaining_bytes: COMPILED_BYTES_MAX,
            remaining_estimated_size: ESTIMATED_SIZE_MAX,
        }
    }

    /// Returns the number of steps charged so far.
    pub const fn charged_steps(&self) -> u64 {
        self.steps_max - self.remaining_steps
    }

    /// Deducts `steps`. If too few steps remain, fails and leaves the budget without any steps.
    pub(crate) fn charge_steps(&mut self, steps: usize) -> Result<(), BudgetExceeded> {
        let steps = u64::try_from(steps).unwrap_or(u64::MAX);
        let remaining = self.remaining_steps.checked_sub(steps);
        self.remaining_steps = remaining.unwrap_or(0);
        remaining.map(drop).ok_or(BudgetExceeded)
    }

    /// Largest compiled size that the remaining budget allows, in bytes. Each byte also costs one step.
    fn available_bytes(&self) -> usize {
        usize::try_from(self.remaining_steps).map_or(self.remaining_bytes, |steps| {
            steps.min(self.remaining_bytes)
        })
    }

    /// Charges the entire remaining budget. This is the cost of a pattern that hits the compiler's size limit, which
    /// takes as long as compiling the largest allowed pattern.
    const fn exhaust(&mut self) {
        self.remaining_steps = 0;
        self.remaining_bytes = 0;
    }

    /// Charges a pattern's estimated size. This rejects an oversized pattern before any time is spent compiling it.
    fn charge_estimated_size(&mut self, size: usize) -> Result<(), RegexError> {
        let remaining = self.remaining_estimated_size.checked_sub(size);
        self.remaining_estimated_size = remaining.ok_or(RegexError::TooLarge)?;
        Ok(())
    }

    /// Charges for memory and for the time needed to initialize it.
    fn charge_bytes(&mut self, bytes: usize) -> Result<(), RegexError> {
        let remaining = self.remaining_bytes.checked_sub(bytes);
        self.remaining_bytes = remaining.unwrap_or(0);
        self.charge_steps(bytes)
            .map_err(|BudgetExceeded| RegexError::TooLarge)?;
        remaining.map(drop).ok_or(RegexError::TooLarge)
    }
}

/// How a pattern is anchored to the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Anchoring {
    /// The entire input must match. The anchors apply to all alternatives: `a|b` means `^(?:a|b)$`.
    Both,
    /// Any substring may match.
    None,
}

/// A regular expression compiled to a Thompson NFA. Evaluate it with a [`RegexMatcher`].
#[derive(Debug, Clone)]
pub struct GoRegex {
    nfa: NFA,
    anchoring: Anchoring,
}

impl GoRegex {
    /// Compiles a pattern and charges the cost to `budget`.
    ///
    /// # Errors
    /// Returns [`RegexError`] if the pattern is invalid or too large.
    pub fn compile(
        pattern: &str,
        anchoring: Anchoring,
        budget: &mut RegexBudget,
    ) -> Result<Self, RegexError> {
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(RegexError::TooLarge);
        }
        budget
            .charge_steps(STEPS_PER_PATTERN_BYTE * pattern.len())
            .map_err(|BudgetExceeded| RegexError::TooLarge)?;
        let pattern = lossless::to_text(pattern)
            .ok_or_else(|| RegexError::Syntax("invalid UTF-8".to_owned()))?;
        let translated = syntax::translate(&pattern, budget)?;
        let parser_config = parser::Config::new().nest_limit(NESTING_DEPTH_MAX);
        let hir = parser::parse_with(&translated, &parser_config).map_err(|error| {
            // Keep only the last line, because the preceding lines quote the translated pattern.
            let message = error.to_string();
            let reason = message.lines().last().unwrap_or_default();
            RegexError::syntax(reason.trim_start_matches("error: "), &pattern)
        })?;
        budget.charge_estimated_size(size::estimate_nfa_size(&hir))?;
        // Allow twice the available memory, because a state takes up to twice its final size during construction.
        // The pattern has already been parsed, so the build can fail only by exceeding this limit.
        let nfa_config = NFA::config()
            .nfa_size_limit(Some(2 * budget.available_bytes()))
            .which_captures(WhichCaptures::None);
        let build_result = Compiler::new().configure(nfa_config).build_from_hir(&hir);
        let nfa = build_result.map_err(|_| {
            budget.exhaust();
            RegexError::TooLarge
        })?;
        let regex = Self { nfa, anchoring };
        budget.charge_bytes(regex.memory_bytes())?;
        Ok(regex)
    }

    /// Returns the memory used by the compiled pattern, in bytes.
    pub fn memory_bytes(&self) -> usize {
        NFA_OVERHEAD_BYTES + self.nfa.memory_usage()
    }
}

/// A Thompson NFA simulation that charges every step to a budget.
///
/// The search engines of the `regex` crate are faster on long inputs, but do not report their cost. The inputs here are
/// untrusted names and tags, so exact accounting matters more. Reuse a matcher to avoid allocations: its memory is
/// bounded by the size of the largest NFA.
#[derive(Debug, Default)]
pub struct RegexMatcher {
    /// Work list of the epsilon closure: states that have been reached but not yet visited.
    stack: Vec<StateID>,
    /// States that the current byte leads to.
    next_states: Vec<StateID>,
    /// The generation in which each state was last visited. The generation advances with each input byte, so this
    /// set never needs clearing.
    last_visited_generations: Vec<u64>,
    generation: u64,
}

impl RegexMatcher {
    /// Matches `haystack`, which is in [lossless] encoding. As in Go, each invalid UTF-8 byte is treated as U+FFFD.
    ///
    /// # Errors
    /// Returns [`BudgetExceeded`] if the budget runs out before the result is known.
    pub fn matches(
        &mut self,
        regex: &GoRegex,
        haystack: &str,
        budget: &mut RegexBudget,
    ) -> Result<bool, BudgetExceeded> {
        let haystack = lossless::to_display(haystack);
        let start_state = regex.nfa.start_anchored();
        let state_count = self
            .last_visited_generations
            .len()
            .max(regex.nfa.states().len());
        self.last_visited_generations.resize(state_count, 0);
        self.next_states.clear();
        for position in 0..=haystack.len() {
            std::mem::swap(&mut self.stack, &mut self.next_states);
            // An unanchored match may begin at any character, so the start state is added at each one.
            if position == 0
                || regex.anchoring == Anchoring::None && haystack.is_char_boundary(position)
            {
                self.stack.push(start_state);
            }
            if self.advance_and_match(regex, haystack.as_bytes(), position, budget)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Computes the epsilon closure of the reached states, then consumes the byte at `position`. Returns whether a
    /// match was found.
    fn advance_and_match(
        &mut self,
        regex: &GoRegex,
        haystack: &[u8],
        position: usize,
        budget: &mut RegexBudget,
    ) -> Result<bool, BudgetExceeded> {
        let nfa = &regex.nfa;
        let look_matcher = nfa.look_matcher();
        self.generation += 1;
        self.next_states.clear();
        let mut steps = 1;
        let mut is_match = false;
        while let Some(state_id) = self.stack.pop() {
            steps += 1;
            match self.last_visited_generations.get_mut(state_id.as_usize()) {
                Some(generation) if *generation != self.generation => *generation = self.generation,
                _ => continue,
            }
            match nfa.state(state_id) {
                State::ByteRange { trans } => {
                    self.next_states
                        .extend(trans.matches(haystack, position).then_some(trans.next));
                }
                State::Sparse(state) => {
                    // A sparse state is searched linearly. Four comparisons count as one step.
                    steps += state.transitions.len() / 4;
                    self.next_states.extend(state.matches(haystack, position));
                }
                State::Dense(state) => self.next_states.extend(state.matches(haystack, position)),
                State::Look { look, next } => {
                    if look_matcher.matches(*look, haystack, position) {
                        self.stack.push(*next);
                    }
                }
                State::Union { alternates } => self.stack.extend_from_slice(alternates),
                State::BinaryUnion { alt1, alt2 } => {
                    self.stack.push(*alt1);
                    self.stack.push(*alt2);
                }
                State::Capture { next, .. } => self.stack.push(*next),
                State::Fail => {}
                State::Match { .. } => {
                    is_match |= regex.anchoring == Anchoring::None || position == haystack.len();
                }
            }
        }
        budget.charge_steps(steps)?;
        Ok(is_match)
    }
}

/// The reason a pattern was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegexError {
    /// The pattern has a syntax error.
    #[error("error parsing regexp: {0}")]
    Syntax(String),
    /// The compiled pattern is too large, either alone or combined with the other patterns in the request.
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
