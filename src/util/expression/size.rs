//! Estimates the compiled size of a pattern. Nested counted repetitions can make a short pattern very large.

use regex_syntax::hir::{Class, Hir, HirKind};
use regex_syntax::utf8::Utf8Sequences;

/// Counts the literal bytes and the UTF-8 byte ranges of character classes, multiplied by their repetition counts. Each unit
/// takes about 0.1 µs to compile.
pub(super) fn of(expression: &Hir) -> usize {
    let sum = |parts: &[Hir]| parts.iter().map(of).fold(0, usize::saturating_add);
    match expression.kind() {
        HirKind::Empty | HirKind::Look(_) => 0,
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Class(Class::Bytes(_)) => 1,
        HirKind::Class(Class::Unicode(set)) => {
            let ranges = set.iter();
            let sequences = ranges.flat_map(|range| Utf8Sequences::new(range.start(), range.end()));
            sequences.map(|sequence| sequence.len()).sum()
        }
        HirKind::Repetition(repeated) => {
            let count = repeated.max.unwrap_or(repeated.min).max(1);
            of(&repeated.sub).saturating_mul(count as usize)
        }
        HirKind::Capture(group) => of(&group.sub),
        HirKind::Concat(parts) | HirKind::Alternation(parts) => sum(parts),
    }
}
