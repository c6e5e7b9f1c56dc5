//! Fuzzes regular expressions: nothing panics, and equivalent forms agree.

use std::borrow::Cow;

use serfling::internal::util::go_regex::{Anchoring, GoRegex, RegexCompiler, RegexError};
use serfling::internal::util::lossless::{from_bytes, to_display};

/// Entry point of the `regex` fuzz target. The input is a pattern followed by sample strings,
/// separated by zero bytes. An anchored match must imply an unanchored match, and must agree with
/// the same pattern wrapped in `\A` and `\z`.
pub(crate) fn regex(input: &[u8]) {
    let mut fields = input.split(|byte| *byte == 0);
    let pattern = String::from_utf8_lossy(fields.next().unwrap_or_default());
    let samples: Vec<_> = fields.map(from_bytes).collect();
    let unanchored = compile(&pattern, Anchoring::None);
    let anchored = compile(&pattern, Anchoring::Both);
    if let (Ok(unanchored), Ok(anchored)) = (&unanchored, &anchored) {
        // This form is equivalent to `Anchoring::Both`. It fails to compile if an unterminated `\Q`
        // swallows the suffix.
        let explicitly_anchored = compile(&format!(r"\A(?:{pattern})\z"), Anchoring::None).ok();
        for sample in &samples {
            let is_anchored_match = anchored.is_match(sample);
            assert!(
                !is_anchored_match || unanchored.is_match(sample),
                "{pattern} in {sample:?}"
            );
            if let Some(explicitly_anchored) = &explicitly_anchored {
                assert_eq!(
                    is_anchored_match,
                    explicitly_anchored.is_match(sample),
                    "{pattern} for {sample:?}"
                );
            }
        }
    }
    check_quoted_literals(&samples);
}

fn compile(pattern: &str, anchoring: Anchoring) -> Result<GoRegex, RegexError> {
    RegexCompiler::new(1).compile(pattern, anchoring, 0)
}

/// Checks that a sample quoted with `\Q…\E` matches itself and no other sample.
fn check_quoted_literals(samples: &[Cow<'_, str>]) {
    for sample in samples {
        let literal = to_display(sample);
        if literal.contains(r"\E") || literal.ends_with('\\') {
            continue;
        }
        let regex = match compile(&format!(r"\Q{literal}\E"), Anchoring::Both) {
            Ok(regex) => regex,
            Err(error) => {
                assert_eq!(error, RegexError::TooLarge, "{literal}");
                continue;
            }
        };
        for other_sample in samples {
            assert_eq!(
                regex.is_match(other_sample),
                to_display(other_sample) == literal
            );
        }
    }
}
