//! Fuzzes regular expressions: parsing, compiling and matching stay within limits, and equivalent forms agree.

use std::borrow::Cow;

use serfling::util::go_regex::{
    Anchoring, COMPILED_BYTES_MAX, GoRegex, RegexBudget, RegexError, RegexMatcher,
};
use serfling::util::lossless::{from_bytes, to_display};

/// Entry point of the `expression` fuzz target. The input is a pattern followed by sample strings, separated by zero
/// bytes. An anchored match must imply an unanchored match, and must agree with the same pattern wrapped in `\A` and
/// `\z`.
pub(crate) fn expression(data: &[u8]) {
    let mut parts = data.split(|byte| *byte == 0);
    let pattern = String::from_utf8_lossy(parts.next().unwrap_or_default());
    let samples: Vec<_> = parts.map(from_bytes).collect();
    let unanchored = compile(&pattern, Anchoring::None);
    let anchored = compile(&pattern, Anchoring::Both);
    assert_eq!(unanchored.as_ref().err(), anchored.as_ref().err());
    if let (Ok(unanchored), Ok(anchored)) = (&unanchored, &anchored) {
        // This form is equivalent to `Anchoring::Both`. It fails to compile if an unterminated `\Q` swallows the
        // suffix.
        let explicitly_anchored = compile(&format!(r"\A(?:{pattern})\z"), Anchoring::None).ok();
        for sample in &samples {
            let anchored_match = try_match(anchored, sample);
            if anchored_match == Some(true) {
                assert_ne!(
                    try_match(unanchored, sample),
                    Some(false),
                    "{pattern} in {sample:?}"
                );
            }
            if let (Some(anchored_match), Some(explicitly_anchored)) =
                (anchored_match, &explicitly_anchored)
                && let Some(explicit_match) = try_match(explicitly_anchored, sample)
            {
                assert_eq!(anchored_match, explicit_match, "{pattern} for {sample:?}");
            }
        }
    }
    check_quoted_literals(&samples);
}

fn compile(pattern: &str, anchors: Anchoring) -> Result<GoRegex, RegexError> {
    let mut budget = RegexBudget::for_request();
    let compiled = GoRegex::compile(pattern, anchors, &mut budget);
    if let Ok(compiled) = &compiled {
        assert!(compiled.memory_bytes() <= COMPILED_BYTES_MAX);
    }
    compiled
}

/// Returns whether the expression matches, or `None` if the budget is exceeded. Also checks that the step count is
/// at most the product of the text's length and the expression's size.
fn try_match(expression: &GoRegex, text: &str) -> Option<bool> {
    let mut budget = RegexBudget::for_request();
    let matched = RegexMatcher::default().matches(expression, text, &mut budget);
    let steps_max = (text.len() + 1) * expression.memory_bytes();
    assert!(
        budget.charged_steps() <= steps_max as u64,
        "{} steps",
        budget.charged_steps()
    );
    matched.ok()
}

/// Checks that a sample quoted with `\Q…\E` matches itself and no other sample.
fn check_quoted_literals(samples: &[Cow<'_, str>]) {
    for sample in samples {
        let literal = to_display(sample);
        if literal.contains(r"\E") || literal.ends_with('\\') {
            continue;
        }
        let expression = match compile(&format!(r"\Q{literal}\E"), Anchoring::Both) {
            Ok(expression) => expression,
            Err(error) => {
                assert_eq!(error, RegexError::TooLarge, "{literal}");
                continue;
            }
        };
        for other_sample in samples {
            let matched = try_match(&expression, other_sample);
            assert!(matched.is_none_or(|matched| matched == (to_display(other_sample) == literal)));
        }
    }
}
