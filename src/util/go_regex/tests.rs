//! Tests of compatibility with Go's regular expressions, and of the limits on their size and cost.

use super::*;

fn compile(pattern: &str, anchoring: Anchoring) -> Result<GoRegex, RegexError> {
    GoRegex::compile(pattern, anchoring, &mut RegexBudget::for_request())
}

fn is_match(pattern: &str, anchoring: Anchoring, haystack: &str) -> bool {
    let regex = compile(pattern, anchoring).unwrap_or_else(|error| panic!("{pattern}: {error}"));
    let mut budget = RegexBudget::for_request();
    RegexMatcher::default()
        .matches(&regex, haystack, &mut budget)
        .unwrap()
}

/// Compares against results recorded from a Serf agent, which `tests/rpc/expressions` verifies. A row holds either a
/// pattern and its error, or a pattern and its anchored and unanchored results, with one character per input (`x`
/// for a match).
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
fn realistic_name_patterns_fit_budget() {
    for pattern in [
        ".{1,128}",
        r"\w{1000}",
        "[a-z0-9-]{1,1000}",
        r"(?i)[à-ÿ\d]{1,128}",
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

/// Compiles a pattern with a fresh request budget. Returns the pattern's memory usage, and the budget after
/// compilation.
fn compile_with_budget(pattern: &str) -> (Result<usize, RegexError>, RegexBudget) {
    let mut budget = RegexBudget::for_request();
    let memory_result = GoRegex::compile(pattern, Anchoring::None, &mut budget);
    (memory_result.map(|regex| regex.memory_bytes()), budget)
}

#[test]
fn oversized_patterns_are_rejected() {
    for pattern in [
        "((a{10}){10}){10}".repeat(12),
        r"\w{1000}".repeat(100),
        r"[\pL0-9]".repeat(2000),
        r"(?i)[\x{80}-\x{10fffe}]".repeat(600),
        r"(?i)\p{Zs}".repeat(1600),
        "a".repeat(PATTERN_BYTES_MAX + 1),
        "[[:a".repeat(4000) + ":]",
        "(?:".repeat(100) + &"x{1000}".repeat(1000),
    ] {
        let prefix: String = pattern.chars().take(20).collect();
        assert!(compile_with_budget(&pattern).0.is_err(), "{prefix}");
    }
}

#[test]
fn size_estimate_rejects_patterns_cheaply() {
    for pattern in [
        "(.{99}){99}",
        "((a{10}){10}){1000}",
        r"(x|\w{100}){400}",
        r"\pL{40}",
        ".{900}",
    ] {
        let (memory_result, budget) = compile_with_budget(pattern);
        assert_eq!(memory_result, Err(RegexError::TooLarge), "{pattern}");
        assert!(
            budget.charged_steps() < 40_000,
            "{pattern}: {}",
            budget.charged_steps()
        );
    }
}

#[test]
fn rejection_during_compilation_exhausts_budget() {
    // These loops use NFA memory but barely count toward the size estimate.
    let (memory_result, mut budget) = compile_with_budget(&"(?:a*){1000}".repeat(13));
    assert_eq!(memory_result, Err(RegexError::TooLarge));
    assert_eq!(budget.charged_steps(), REQUEST_STEPS_MAX);
    let next_result = GoRegex::compile("a", Anchoring::None, &mut budget);
    assert_eq!(next_result.err(), Some(RegexError::TooLarge));
}

#[test]
fn budget_is_shared_across_patterns() {
    let mut budget = RegexBudget::for_request();
    let regexes: Vec<_> = (0..10_000)
        .map_while(|index| GoRegex::compile(&index.to_string(), Anchoring::Both, &mut budget).ok())
        .collect();
    assert!(regexes.len() > 100, "{}", regexes.len());
    let total_bytes: usize = regexes.iter().map(GoRegex::memory_bytes).sum();
    assert!(total_bytes <= COMPILED_BYTES_MAX, "{total_bytes}");
}

/// Doubling the length of the pattern or the input may multiply the step count by at most 2.3.
#[test]
fn step_count_is_linear_in_pattern_and_input() {
    let compile_steps = |fragment: &str, repeat_count: usize| {
        compile_with_budget(&fragment.repeat(repeat_count))
            .1
            .charged_steps()
    };
    for fragment in [
        "a",
        "é",
        "(a|b)",
        "[a-c]",
        "a*",
        "x{3}",
        r"\d",
        "[[:alpha:][:digit:]]",
        r"\Qa\E",
    ] {
        let (base_steps, doubled_steps) =
            (compile_steps(fragment, 200), compile_steps(fragment, 400));
        assert!(
            10 * doubled_steps <= 23 * base_steps,
            "{fragment}: {base_steps}, {doubled_steps}"
        );
    }
    let match_steps = |pattern: &str, haystack_len: usize| {
        let regex = compile(pattern, Anchoring::None).unwrap();
        let mut budget = RegexBudget::for_request();
        let haystack = "a".repeat(haystack_len);
        let match_result = RegexMatcher::default().matches(&regex, &haystack, &mut budget);
        assert_eq!(match_result, Ok(false), "{pattern}");
        budget.charged_steps()
    };
    for pattern in [
        "(a*)*b",
        "(a|aa)+$b",
        "(.*)(.*)(.*)(.*)(.*)b",
        "a{1,100}b",
        r"(?:\w+\W?)+!",
    ] {
        let (base_steps, doubled_steps) = (match_steps(pattern, 2000), match_steps(pattern, 4000));
        assert!(
            10 * doubled_steps <= 23 * base_steps,
            "{pattern}: {base_steps}, {doubled_steps}"
        );
    }
}

#[test]
fn matching_stops_when_budget_is_exhausted() {
    let regex = compile("(a{0,40}){1,25}b", Anchoring::None).unwrap();
    let mut budget = RegexBudget::for_query();
    let haystack = "a".repeat(10_000);
    let match_result = RegexMatcher::default().matches(&regex, &haystack, &mut budget);
    assert_eq!(match_result, Err(BudgetExceeded));
    assert_eq!(budget.charged_steps(), QUERY_STEPS_MAX);
}
