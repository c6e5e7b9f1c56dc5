//! Regular expressions with the syntax and meaning of Serf: those of Go (RE2).
//!
//! `members-filtered` and the filters of queries contain expressions, and both kinds of agents in a cluster must
//! understand them in the same way. So Go's [syntax] is written as the `regex` crate understands it, whose parser and
//! compiler do the rest.
//!
//! Expressions come from strangers, even in packets. Each request or query has one [`Budget`] for the cost of all its
//! expressions. Reading and compiling take linear time and end at a maximum size, and [matching](Matcher) counts its
//! steps.
//!
//! The meaning was compared with Go 1.19, with which Serf is built: see `tests/rpc/expressions`. Differences on
//! purpose: all expressions of a request take at most [`PROGRAM_BYTES_MAX`] (Go allows 128 MiB each), they nest up to
//! [`NESTING_MAX`] deep (Go: 1,000), counts are limited only by size, names of Unicode's classes may be
//! written in other ways, and a repetition can't follow flags, as in `x(?i)*`.

mod size;
mod syntax;

use regex_automata::nfa::thompson::{Compiler, NFA, State, WhichCaptures};
use regex_automata::util::primitives::StateID;
use regex_automata::util::syntax as parser;

use crate::util::lossless;

/// Longest expression, in bytes.
pub const SOURCE_BYTES_MAX: usize = 16 * 1024;
/// Memory for all compiled expressions of one request or query, in bytes. It is enough for an ASCII class repeated a
/// thousand times, or for the names of 250 nodes.
pub const PROGRAM_BYTES_MAX: usize = 256 * 1024;
/// [Size](size::of) of all expressions of one request or query. Compiling the largest ones takes about two milliseconds, and
/// nothing can interrupt it.
const SIZE_MAX: usize = 20 * 1024;
/// Memory for an expression in addition to its states, in bytes.
const EXPRESSION_BYTES: usize = 1024;
/// Steps for reading and compiling a byte of an expression.
const SOURCE_STEPS: usize = 256;
/// Deepest nesting of groups, repetitions and sets.
const NESTING_MAX: u32 = 250;
/// Steps for one request, about 10 ms. Matching 10,000 members against `\w+-\d+` takes a fifth of it.
const REQUEST_STEPS: u64 = 4 * 1024 * 1024;
/// Steps for one query on this node, about two milliseconds: enough for the names of 250 nodes. A query for `\w+-\d+` takes some
/// thousand.
const QUERY_STEPS: u64 = 3 * 512 * 1024;

/// The limit for the cost of one request's or query's expressions, and the cost so far.
///
/// A step visits a state of an automaton, or fills a byte of it, which takes some four instructions.
#[derive(Debug, Clone)]
pub struct Budget {
    steps: u64,
    steps_left: u64,
    bytes_left: usize,
    size_left: usize,
}

/// The request or query has used up its budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the regular expressions are too expensive to evaluate; use fewer or simpler ones")]
pub struct OverBudget;

impl Budget {
    /// The budget for a client's request.
    pub const fn request() -> Self {
        Self::new(REQUEST_STEPS)
    }

    /// The budget for a query that this node receives.
    pub const fn query() -> Self {
        Self::new(QUERY_STEPS)
    }

    /// A budget of this many steps.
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

    /// Largest expression that can still be compiled, in bytes. Each byte costs a step too.
    fn bytes_max(&self) -> usize {
        usize::try_from(self.steps_left).map_or(self.bytes_left, |steps| steps.min(self.bytes_left))
    }

    /// Charges all that is left: finding out that an expression is too large takes as long as compiling the largest one.
    const fn exhaust(&mut self) {
        self.steps_left = 0;
        self.bytes_left = 0;
    }

    /// Charges for the size of an expression, before it is compiled.
    fn charge_size(&mut self, size: usize) -> Result<(), ExpressionError> {
        let left = self.size_left.checked_sub(size);
        self.size_left = left.ok_or(ExpressionError::TooLarge)?;
        Ok(())
    }

    /// Charges memory, and the time to fill it.
    fn charge_bytes(&mut self, bytes: usize) -> Result<(), ExpressionError> {
        let left = self.bytes_left.checked_sub(bytes);
        self.bytes_left = left.unwrap_or(0);
        self.charge_steps(bytes)
            .map_err(|OverBudget| ExpressionError::TooLarge)?;
        left.map(drop).ok_or(ExpressionError::TooLarge)
    }
}

/// The texts that an expression matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Anchors {
    /// Texts that match as a whole. This includes all alternatives: `a|b` means `^(?:a|b)$`.
    Both,
    /// Texts with any matching part.
    None,
}

/// A compiled expression.
#[derive(Debug, Clone)]
pub struct Expression {
    automaton: NFA,
    anchors: Anchors,
}

impl Expression {
    /// Compiles an expression.
    ///
    /// # Errors
    /// [`ExpressionError`].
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
            // The lines before the last one show the translated expression.
            let text = error.to_string();
            let reason = text.lines().last().unwrap_or_default();
            ExpressionError::syntax(reason.trim_start_matches("error: "), &source)
        })?;
        budget.charge_size(size::of(&parsed))?;
        // During construction a state takes up to twice its final memory. Only its size can be wrong now.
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

    /// Its memory, in bytes.
    pub fn bytes(&self) -> usize {
        EXPRESSION_BYTES + self.automaton.memory_usage()
    }
}

/// Matches texts by following all possible states of an automaton, and counts every step. It is reused for its memory,
/// which the size of the largest automaton bounds.
///
/// This is Thompson's simulation. The searches of the `regex` crate are faster on long texts but do not tell what they
/// cost. Here the texts are names and tags of strangers, and it matters more that every step is charged.
#[derive(Debug, Default)]
pub struct Matcher {
    /// States that have been reached and not yet visited.
    reached: Vec<StateID>,
    /// States that the current byte leads to.
    next: Vec<StateID>,
    /// The round in which each state was last visited. Every byte is a round.
    visited: Vec<u64>,
    round: u64,
}

impl Matcher {
    /// Whether an expression matches a text in its [lossless] form. As in Go, a byte that is not valid UTF-8 counts as a
    /// replacement character.
    ///
    /// # Errors
    /// [`OverBudget`] if the budget ends before the result is known.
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

    /// Visits all reached states, follows transitions that consume no byte, and then consumes the next byte. Returns
    /// whether that leads to a match.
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

/// Why an expression is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ExpressionError {
    /// The syntax is wrong, and why.
    #[error("error parsing regexp: {0}")]
    Syntax(String),
    /// It becomes too large when it is compiled, alone or together with the others of its request.
    #[error("expression too large: use fewer or shorter expressions, or smaller repeat counts")]
    TooLarge,
}

impl ExpressionError {
    /// A syntax error. It quotes only the beginning of a long text, as it is logged.
    fn syntax(reason: &str, text: &str) -> Self {
        const QUOTED_CHARS_MAX: usize = 80;
        let quoted: String = text.chars().take(QUOTED_CHARS_MAX).collect();
        Self::Syntax(format!("{reason}: `{quoted}`"))
    }
}

#[cfg(test)]
mod tests;
