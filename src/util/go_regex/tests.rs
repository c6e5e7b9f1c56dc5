//! Tests of compatibility with Go's regular expressions, and of the limits on their size.

use super::syntax::{CLASSES_MAX, FOLDED_CLASSES_MAX, UNICODE_CLASSES_MAX};
use super::*;

fn compile(pattern: &str, anchoring: Anchoring) -> Result<GoRegex, RegexError> {
    RegexCompiler::new(1).compile(pattern, anchoring, 64)
}

fn is_match(pattern: &str, anchoring: Anchoring, haystack: &str) -> bool {
    let regex = compile(pattern, anchoring).unwrap_or_else(|error| panic!("{pattern}: {error}"));
    regex.is_match(haystack)
}

/// Compares against results recorded from a Serf agent, which `tests/rpc/expressions` verifies. A
/// row holds either a pattern and its error, or a pattern and its anchored and unanchored results,
/// with one character per input (`x` for a match).
#[test]
#[ignore = "slow"]
fn matches_agree_with_recorded_serf_results() {
    let table = include_str!("../../../tests/rpc/expressions/table.json");
    let (inputs, rows): (Vec<String>, Vec<Vec<String>>) = serde_json::from_str(table).unwrap();
    for row in &rows {
        match &row[..] {
            [pattern, anchored, unanchored] => {
                let format_match_results = |anchoring| -> String {
                    let inputs = inputs.iter();
                    let results = inputs.map(|input| is_match(pattern, anchoring, input));
                    results
                        .map(|matched| if matched { 'x' } else { '.' })
                        .collect()
                };
                assert_eq!(
                    format_match_results(Anchoring::Both),
                    *anchored,
                    "{pattern}"
                );
                assert_eq!(
                    format_match_results(Anchoring::None),
                    *unanchored,
                    "{pattern}"
                );
            }
            [pattern, serf_error] => {
                let error = compile(pattern, Anchoring::None)
                    .expect_err(pattern)
                    .to_string();
                assert!(
                    error.starts_with("error parsing regexp: "),
                    "{pattern}: {error}, {serf_error}"
                );
            }
            _ => panic!("{row:?}"),
        }
    }
}

#[test]
fn invalid_utf8_matches_as_replacement_character() {
    let matches = |pattern, anchoring, haystack: &[u8]| {
        is_match(pattern, anchoring, &lossless::from_bytes(haystack))
    };
    assert!(matches(r"^a.b$", Anchoring::None, b"a\xffb"));
    assert!(matches(r"\x{fffd}", Anchoring::Both, b"\xff"));
    // As in Go, each byte of an incomplete character counts as one character.
    assert!(matches("..", Anchoring::Both, b"\xe2\x82"));
    assert!(!matches(r"\w", Anchoring::None, b"\xc3\x28"));
}

#[test]
fn nesting_depth_is_limited() {
    let nested_pattern = |depth: usize| format!("{}a{}", "(b|".repeat(depth), ")*c".repeat(depth));
    assert!(compile(&nested_pattern(40), Anchoring::None).is_ok());
    assert!(compile(&nested_pattern(1000), Anchoring::None).is_err());
    // Consecutive groups do not add to the nesting depth.
    assert!(compile(&"(a)".repeat(1000), Anchoring::None).is_ok());
}

#[test]
fn realistic_name_patterns_fit_limits() {
    for pattern in [
        ".{1,128}",
        r"\w{1000}",
        "[a-z0-9-]{1,1000}",
        r"(?i)[à-ÿ\d]{1,128}",
        r"(?i)\pL[\pL\d]*",
    ] {
        assert!(compile(pattern, Anchoring::Both).is_ok(), "{pattern}");
    }
    let names: Vec<String> = (0..250)
        .map(|index| format!("web-{index}.east.example"))
        .collect();
    let alternation = names.join("|");
    assert!(is_match(
        &alternation,
        Anchoring::Both,
        "web-249.east.example"
    ));
    assert!(!is_match(
        &alternation,
        Anchoring::Both,
        "web-250.east.example"
    ));
}

#[test]
fn oversized_patterns_are_rejected() {
    for pattern in [
        "(.{99}){99}".to_owned(),
        "((a{10}){10}){1000}".to_owned(),
        r"\pL{40}".to_owned(),
        "(?:a*){1000}".repeat(13),
        r"\w{1000}".repeat(100),
        // The following patterns are small when compiled, but slow to parse.
        "a{0}".repeat(SOURCE_BYTES_MAX / 4 + 1),
        ".{0}".repeat(CLASSES_MAX + 1),
        "[".to_owned() + &"[:a".repeat(CLASSES_MAX),
        r"\pL{0}".repeat(UNICODE_CLASSES_MAX + 1),
        r"(?i)[\x{80}-\x{10fffe}]".repeat(FOLDED_CLASSES_MAX + 1),
        r"(?i)\p{Any}".repeat(FOLDED_CLASSES_MAX + 1),
        r"(?i)[\Da]".repeat(FOLDED_CLASSES_MAX + 1),
        r"(?i)[[:^digit:]a]".repeat(FOLDED_CLASSES_MAX + 1),
    ] {
        let prefix: String = pattern.chars().take(20).collect();
        let error = compile(&pattern, Anchoring::None).err();
        assert_eq!(error, Some(RegexError::TooLarge), "{prefix}");
    }
}

#[test]
fn limits_are_shared_across_patterns() {
    let compile_copies = |pattern: &str, count| {
        let mut compiler = RegexCompiler::new(count);
        (0..count).all(|_| compiler.compile(pattern, Anchoring::Both, 64).is_ok())
    };
    for (pattern, count) in [
        ("web-.*", PATTERNS_MAX),
        (r"\w{1000}", 4),
        (&"a{0}".repeat(SOURCE_BYTES_MAX / 8), 2),
        (r"\p{Zs}", UNICODE_CLASSES_MAX),
    ] {
        assert!(compile_copies(pattern, count), "{pattern}");
        assert!(!compile_copies(pattern, count + 1), "{pattern}");
    }
}

#[test]
fn more_input_requires_smaller_pattern() {
    let fits = |pattern, input_bytes| {
        let mut compiler = RegexCompiler::new(1);
        compiler
            .compile(pattern, Anchoring::None, input_bytes)
            .is_ok()
    };
    assert!(fits(r"\w{1000}", 256));
    assert!(!fits(r"\w{1000}", 512));
    // A distinct value of 12 bytes on each of 3,000 members.
    assert!(fits(r"^web-\d+\..*", 36_000));
}
