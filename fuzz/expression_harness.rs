//! Fuzzes regular expressions: parsing, compiling and matching stay within limits, and equivalent forms agree.

use std::borrow::Cow;

use serfling::util::expression::{
    Anchors, Budget, Expression, ExpressionError, Matcher, PROGRAM_BYTES_MAX,
};
use serfling::util::lossless::{from_bytes, shown};

/// The input is a regular expression followed by sample strings, separated by zero bytes.
pub(crate) fn expression(data: &[u8]) {
    let mut parts = data.split(|byte| *byte == 0);
    let source = String::from_utf8_lossy(parts.next().unwrap_or_default());
    let texts: Vec<_> = parts.map(from_bytes).collect();
    let part = compile(&source, Anchors::None);
    let whole = compile(&source, Anchors::Both);
    assert_eq!(part.as_ref().err(), whole.as_ref().err());
    if let (Ok(part), Ok(whole)) = (&part, &whole) {
        // An equivalent form, unless an unterminated `\Q` swallows the suffix.
        let bounded = compile(&format!(r"\A(?:{source})\z"), Anchors::None).ok();
        for text in &texts {
            let of_whole = matches(whole, text);
            if of_whole == Some(true) {
                assert_ne!(matches(part, text), Some(false), "{source} in {text:?}");
            }
            if let (Some(of_whole), Some(bounded)) = (of_whole, &bounded)
                && let Some(bounded) = matches(bounded, text)
            {
                assert_eq!(of_whole, bounded, "{source} for {text:?}");
            }
        }
    }
    quoted(&texts);
}

fn compile(source: &str, anchors: Anchors) -> Result<Expression, ExpressionError> {
    let mut budget = Budget::request();
    let compiled = Expression::compile(source, anchors, &mut budget);
    if let Ok(compiled) = &compiled {
        assert!(compiled.bytes() <= PROGRAM_BYTES_MAX);
    }
    compiled
}

/// Whether the expression matches, or `None` if the budget is exceeded. The cost must be linear in both the expression and the
/// text.
fn matches(expression: &Expression, text: &str) -> Option<bool> {
    let mut budget = Budget::request();
    let matched = Matcher::default().matches(expression, text, &mut budget);
    let most = (text.len() + 1) * expression.bytes();
    assert!(budget.steps() <= most as u64, "{} steps", budget.steps());
    matched.ok()
}

/// A quoted text matches itself and nothing else.
fn quoted(texts: &[Cow<'_, str>]) {
    for text in texts {
        let literal = shown(text);
        if literal.contains(r"\E") || literal.ends_with('\\') {
            continue;
        }
        let expression = match compile(&format!(r"\Q{literal}\E"), Anchors::Both) {
            Ok(expression) => expression,
            Err(error) => {
                assert_eq!(error, ExpressionError::TooLarge, "{literal}");
                continue;
            }
        };
        for other in texts {
            let matched = matches(&expression, other);
            assert!(matched.is_none_or(|matched| matched == (shown(other) == literal)));
        }
    }
}
