//! Estimates the compiled size of a pattern. Nested counted repetitions can make a short pattern very large.

use regex_syntax::hir::{Class, Hir, HirKind};
use regex_syntax::utf8::Utf8Sequences;

/// Estimates the size of the NFA for a parsed pattern. Each literal byte and each UTF-8 byte range of a character
/// class counts as one unit, and a repetition multiplies the size of its operand. One unit takes about 0.1 µs to
/// compile.
pub(super) fn estimate_nfa_size(hir: &Hir) -> usize {
    let total_size = |children: &[Hir]| {
        children
            .iter()
            .map(estimate_nfa_size)
            .fold(0, usize::saturating_add)
    };
    match hir.kind() {
        HirKind::Empty | HirKind::Look(_) => 0,
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Class(Class::Bytes(_)) => 1,
        HirKind::Class(Class::Unicode(class)) => {
            let ranges = class.iter();
            let sequences = ranges.flat_map(|range| Utf8Sequences::new(range.start(), range.end()));
            sequences.map(|sequence| sequence.len()).sum()
        }
        HirKind::Repetition(repetition) => {
            // The compiler emits one copy of the operand per repetition. An unbounded repetition ends in a loop.
            let copy_count = repetition.max.unwrap_or(repetition.min).max(1);
            estimate_nfa_size(&repetition.sub).saturating_mul(copy_count as usize)
        }
        HirKind::Capture(group) => estimate_nfa_size(&group.sub),
        HirKind::Concat(children) | HirKind::Alternation(children) => total_size(children),
    }
}
