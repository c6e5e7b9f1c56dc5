use super::*;

fn compile(source: &str, anchors: Anchors) -> Result<Expression, ExpressionError> {
    Expression::compile(source, anchors, &mut Budget::request())
}

fn matches(source: &str, anchors: Anchors, text: &str) -> bool {
    let expression = compile(source, anchors).unwrap_or_else(|error| panic!("{source}: {error}"));
    let mut budget = Budget::request();
    Matcher::default()
        .matches(&expression, text, &mut budget)
        .unwrap()
}

/// Uses results recorded from the Serf agent, which `tests/rpc/expressions` verifies.
#[test]
#[ignore = "slow"]
fn matches_agree_with_recorded_serf_results() {
    let table = include_str!("../../../tests/rpc/expressions/table.json");
    let (texts, cases): (Vec<String>, Vec<Vec<String>>) = serde_json::from_str(table).unwrap();
    for case in &cases {
        match &case[..] {
            [source, whole, part] => {
                let matched = |anchors| -> String {
                    let texts = texts.iter();
                    let matched = texts.map(|text| matches(source, anchors, text));
                    matched
                        .map(|matched| if matched { 'x' } else { '.' })
                        .collect()
                };
                assert_eq!(matched(Anchors::Both), *whole, "{source}");
                assert_eq!(matched(Anchors::None), *part, "{source}");
            }
            [source, expected] => {
                let error = compile(source, Anchors::None)
                    .expect_err(source)
                    .to_string();
                assert!(
                    error.starts_with("error parsing regexp: "),
                    "{source}: {error}, {expected}"
                );
            }
            _ => panic!("{case:?}"),
        }
    }
}

#[test]
fn invalid_utf8_matches_as_replacement_character() {
    let matches =
        |source, anchors, text: &[u8]| matches(source, anchors, &lossless::from_bytes(text));
    assert!(matches(r"^a.b$", Anchors::None, b"a\xffb"));
    assert!(matches(r"\x{fffd}", Anchors::Both, b"\xff"));
    // As in Go, each byte of an incomplete character counts as one character.
    assert!(matches("..", Anchors::Both, b"\xe2\x82"));
    assert!(!matches(r"\w", Anchors::None, b"\xc3\x28"));
}

#[test]
fn nesting_depth_is_limited() {
    let nested = |depth: usize| format!("{}a{}", "(b|".repeat(depth), ")*c".repeat(depth));
    assert!(compile(&nested(40), Anchors::None).is_ok());
    assert!(compile(&nested(1000), Anchors::None).is_err());
    // Closed groups do not count.
    assert!(compile(&"(a)".repeat(1000), Anchors::None).is_ok());
}

#[test]
fn realistic_name_patterns_fit_the_budget() {
    for source in [
        ".{1,128}",
        r"\w{1000}",
        "[a-z0-9-]{1,1000}",
        r"(?i)[à-ÿ\d]{1,128}",
    ] {
        assert!(compile(source, Anchors::Both).is_ok(), "{source}");
    }
    let names: Vec<String> = (0..250)
        .map(|at| format!("web-{at}.east.example"))
        .collect();
    let names = names.join("|");
    assert!(matches(&names, Anchors::Both, "web-249.east.example"));
    assert!(!matches(&names, Anchors::Both, "web-250.east.example"));
}

/// Compiles a pattern and returns its memory use along with the charged budget.
fn spent(source: &str) -> (Result<usize, ExpressionError>, Budget) {
    let mut budget = Budget::request();
    let compiled = Expression::compile(source, Anchors::None, &mut budget);
    (compiled.map(|expression| expression.bytes()), budget)
}

#[test]
fn oversized_patterns_are_rejected() {
    for source in [
        "((a{10}){10}){10}".repeat(12),
        r"\w{1000}".repeat(100),
        r"[\pL0-9]".repeat(2000),
        r"(?i)[\x{80}-\x{10fffe}]".repeat(600),
        r"(?i)\p{Zs}".repeat(1600),
        "a".repeat(SOURCE_BYTES_MAX + 1),
        "[[:a".repeat(4000) + ":]",
        "(?:".repeat(100) + &"x{1000}".repeat(1000),
    ] {
        let start: String = source.chars().take(20).collect();
        assert!(spent(&source).0.is_err(), "{start}");
    }
}

#[test]
fn size_estimate_rejects_patterns_cheaply() {
    for source in [
        "(.{99}){99}",
        "((a{10}){10}){1000}",
        r"(x|\w{100}){400}",
        r"\pL{40}",
        ".{900}",
    ] {
        let (refused, budget) = spent(source);
        assert_eq!(refused, Err(ExpressionError::TooLarge), "{source}");
        assert!(budget.steps() < 40_000, "{source}: {}", budget.steps());
    }
}

#[test]
fn rejection_during_compilation_exhausts_budget() {
    // These loops use NFA memory but barely count toward the size estimate.
    let (refused, mut budget) = spent(&"(?:a*){1000}".repeat(13));
    assert_eq!(refused, Err(ExpressionError::TooLarge));
    assert_eq!(budget.steps(), REQUEST_STEPS);
    let next = Expression::compile("a", Anchors::None, &mut budget);
    assert_eq!(next.err(), Some(ExpressionError::TooLarge));
}

#[test]
fn budget_is_shared_across_patterns() {
    let mut budget = Budget::request();
    let compiled: Vec<_> = (0..10_000)
        .map_while(|at| Expression::compile(&at.to_string(), Anchors::Both, &mut budget).ok())
        .collect();
    assert!(compiled.len() > 100, "{}", compiled.len());
    let bytes: usize = compiled.iter().map(Expression::bytes).sum();
    assert!(bytes <= PROGRAM_BYTES_MAX, "{bytes}");
}

/// Doubling the length of the pattern or the input roughly doubles the step count.
#[test]
fn steps_are_linear() {
    let compiling = |part: &str, count: usize| spent(&part.repeat(count)).1.steps();
    for part in [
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
        let (once, twice) = (compiling(part, 200), compiling(part, 400));
        assert!(10 * twice <= 23 * once, "{part}: {once}, {twice}");
    }
    let matching = |source: &str, length: usize| {
        let expression = compile(source, Anchors::None).unwrap();
        let mut budget = Budget::request();
        let text = "a".repeat(length);
        let matched = Matcher::default().matches(&expression, &text, &mut budget);
        assert_eq!(matched, Ok(false), "{source}");
        budget.steps()
    };
    for source in [
        "(a*)*b",
        "(a|aa)+$b",
        "(.*)(.*)(.*)(.*)(.*)b",
        "a{1,100}b",
        r"(?:\w+\W?)+!",
    ] {
        let (once, twice) = (matching(source, 2000), matching(source, 4000));
        assert!(10 * twice <= 23 * once, "{source}: {once}, {twice}");
    }
}

#[test]
fn matching_stops_when_budget_is_exhausted() {
    let expression = compile("(a{0,40}){1,25}b", Anchors::None).unwrap();
    let mut budget = Budget::query();
    let text = "a".repeat(10_000);
    let matched = Matcher::default().matches(&expression, &text, &mut budget);
    assert_eq!(matched, Err(OverBudget));
    assert_eq!(budget.steps(), QUERY_STEPS);
}
