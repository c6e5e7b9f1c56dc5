//! Fuzzes regular expressions: parsing, compiling and matching stay within limits, and equivalent forms agree.

use std::borrow::Cow;

use serfling::util::go_regex::{
    Anchoring, COMPILED_BYTES_MAX, GoRegex, RegexBudget, RegexError, RegexMatcher,
};
use serfling::util::lossless::{from_bytes, to_display};

/// Entry point of the `regex` fuzz target. The input is a pattern followed by sample strings, separated by zero
/// bytes. An anchored match must imply an unanchored match, and must agree with the same pattern wrapped in `\A` and
/// `\z`.
pub(crate) fn regex(input: &[u8]) {
    let mut fields = input.split(|byte| *byte == 0);
    let pattern = String::from_utf8_lossy(fields.next().unwrap_or_default());
    let samples: Vec<_> = fields.map(from_bytes).collect();
    let unanchored = compile_within_limits(&pattern, Anchoring::None);
    let anchored = compile_within_limits(&pattern, Anchoring::Both);
    assert_eq!(unanchored.as_ref().err(), anchored.as_ref().err());
    if let (Ok(unanchored), Ok(anchored)) = (&unanchored, &anchored) {
        // This form is equivalent to `Anchoring::Both`. It fails to compile if an unterminated `\Q` swallows the
        // suffix.
        let explicitly_anchored =
            compile_within_limits(&format!(r"\A(?:{pattern})\z"), Anchoring::None).ok();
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

/// Compiles `pattern` with the budget of one client request, and checks the size of the compiled regex.
fn compile_within_limits(pattern: &str, anchoring: Anchoring) -> Result<GoRegex, RegexError> {
    let mut budget = RegexBudget::for_request();
    let compiled = GoRegex::compile(pattern, anchoring, &mut budget);
    if let Ok(regex) = &compiled {
        assert!(regex.memory_bytes() <= COMPILED_BYTES_MAX);
    }
    compiled
}

/// Returns whether the regex matches, or `None` if the budget is exceeded. Also checks that the step count is
/// at most the product of the sample's length and the regex's size.
fn try_match(regex: &GoRegex, sample: &str) -> Option<bool> {
    let mut budget = RegexBudget::for_request();
    let matched = RegexMatcher::default().matches(regex, sample, &mut budget);
    let steps_max = (sample.len() + 1) * regex.memory_bytes();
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
        let regex = match compile_within_limits(&format!(r"\Q{literal}\E"), Anchoring::Both) {
            Ok(regex) => regex,
            Err(error) => {
                assert_eq!(error, RegexError::TooLarge, "{literal}");
                continue;
            }
        };
        for other_sample in samples {
            let matched = try_match(&regex, other_sample);
            assert!(matched.is_none_or(|matched| matched == (to_display(other_sample) == literal)));
        }
    }
}
