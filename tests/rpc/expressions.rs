//! Differential tests of regular expression semantics: filters must match the same strings as they
//! do with Go's `regexp` in Serf.
//!
//! For each pattern, `table.json` lists the sample strings that match, or the compile error. One
//! test verifies the table against Serf, while the library's unit tests check serfling against the
//! same table. A second test compares both implementations on random patterns.
//!
//! Serf has no command that evaluates a pattern, so the tests use query filters: its event stream
//! shows which queries pass their filter, and its log contains the compile errors.

mod generate;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rmpv::Value;
use serfling::internal::util::go_regex::{Anchoring, RegexCompiler};

use crate::common::agent::{Agent, AgentKind};
use crate::common::raw::{RawClient, field, map, str_field};

/// Default number of random patterns. The environment variables `PATTERN_COUNT` and `SEED` override
/// the count and the seed.
const DEFAULT_PATTERN_COUNT: usize = 320;

/// The rows that differ from `table.json` if Serf is built with a newer Go than 1.19.
const NEWER_GO_ROWS: &[&str] = &[
    // Go 1.22 added this spelling of named groups.
    r#"["(?<n>web)", ".x...............", ".x.x..x.........."]"#,
    r#"["(?<=w)e", "error parsing regexp: invalid named capture: `(?<=w)e`"]"#,
    // Go 1.26 rejects this name.
    r#"["\\p{Old_Italic}", "error parsing regexp: invalid character class range: `\\p{Old_Italic}`"]"#,
];

/// Loads the sample strings and the table's rows. A row holds a pattern, followed by either its
/// full-match and substring-match masks or its compile error.
fn load_table() -> (Vec<String>, Vec<Vec<String>>) {
    serde_json::from_str(include_str!("expressions/table.json")).unwrap()
}

/// Anchors a pattern so that it matches only a whole string.
fn anchor_fully(pattern: &str) -> String {
    let quote_terminator = if ends_in_literal_quote(pattern) {
        r"\E"
    } else {
        ""
    };
    format!(r"\A(?:{pattern}{quote_terminator})\z")
}

/// Whether the pattern ends inside a `\Q` literal that has no closing `\E`.
fn ends_in_literal_quote(mut pattern: &str) -> bool {
    while let Some((_, escaped)) = pattern.split_once('\\') {
        let mut chars = escaped.chars();
        let starts_quote = chars.next() == Some('Q');
        pattern = chars.as_str();
        if starts_quote {
            let Some((_, after_quote)) = pattern.split_once(r"\E") else {
                return true;
            };
            pattern = after_quote;
        }
    }
    false
}

/// A Serf agent used as an oracle. Each sample string is the value of a tag that is named after its
/// index.
struct SerfEvaluator {
    agent: Agent,
    requester: RawClient,
    subscriber: RawClient,
    sample_count: usize,
    /// Number of patterns evaluated so far, which makes each sentinel query's name unique.
    evaluation_count: usize,
}

impl SerfEvaluator {
    fn start(samples: &[String]) -> Self {
        let tag_flags = samples.iter().enumerate();
        let tag_flags: Vec<String> = tag_flags
            .map(|(index, sample)| format!("-tag={index}={sample}"))
            .collect();
        let tag_flags: Vec<&str> = tag_flags.iter().map(String::as_str).collect();
        let agent = Agent::start(AgentKind::GoSerf, &tag_flags);
        let requester = agent.raw_client();
        let mut subscriber = agent.raw_client();
        subscriber.call_ok("stream", Some(map([("Type", "query".into())])));
        // Serf activates the stream only after responding, but before it reads the next request.
        subscriber.call_ok("stats", None);
        Self {
            agent,
            requester,
            subscriber,
            sample_count: samples.len(),
            evaluation_count: 0,
        }
    }

    /// Returns one character per sample: `x` if the pattern matches it, and `.` otherwise. A
    /// pattern that does not compile matches nothing.
    ///
    /// Sends one filtered query per sample, and then an unfiltered query that marks the end of the
    /// results on the stream.
    fn match_mask(&mut self, pattern: &str) -> String {
        self.evaluation_count += 1;
        let sentinel_name = format!("end-{}", self.evaluation_count);
        for index in 0..self.sample_count {
            self.send_query(&index.to_string(), Some((&index.to_string(), pattern)));
        }
        self.send_query(&sentinel_name, None);
        for _ in 0..=self.sample_count {
            let header = self.requester.read().0;
            assert_eq!(str_field(&header, "Error"), "", "{pattern}");
        }
        let mut mask = vec![b'.'; self.sample_count];
        loop {
            let record = self.subscriber.read().0;
            let Some(name) = field(&record, "Name").and_then(Value::as_str) else {
                continue;
            };
            match name.parse::<usize>() {
                Ok(index) => mask[index] = b'x',
                Err(_) if name == sentinel_name => return String::from_utf8(mask).unwrap(),
                Err(_) => {}
            }
        }
    }

    fn send_query(&mut self, name: &str, filter: Option<(&str, &str)>) {
        let filter = filter.map(|(tag, pattern)| (tag.into(), pattern.into()));
        let request = map([
            ("Name", name.into()),
            ("FilterTags", Value::Map(filter.into_iter().collect())),
            // Ten minutes is longer than any test, so no `done` record arrives between the
            // responses.
            ("Timeout", 600_000_000_000_i64.into()),
        ]);
        self.requester.send("query", Some(request));
    }

    /// The compile error that the agent logged for each pattern, if any.
    fn compile_errors(&self, patterns: &[String]) -> Vec<Option<String>> {
        let log = self.agent.log();
        let mut errors = std::collections::HashMap::new();
        for line in log.lines() {
            // The first letter is omitted so that the match does not depend on its case.
            if let Some((_, message)) = line.split_once("ailed to compile filter regex (")
                && let Some((pattern, error)) = message.split_once("): error parsing regexp: ")
            {
                errors.insert(pattern, format!("error parsing regexp: {error}"));
            }
        }
        let errors = patterns
            .iter()
            .map(|pattern| errors.get(&**pattern).cloned());
        errors.collect()
    }
}

/// Returns serfling's match mask for a pattern, in the format of `SerfEvaluator::match_mask`, or
/// the compile error.
fn evaluate_with_serfling(
    pattern: &str,
    anchoring: Anchoring,
    samples: &[String],
) -> Result<String, String> {
    let regex = RegexCompiler::new(1).compile(pattern, anchoring, 0);
    let regex = regex.map_err(|error| error.to_string())?;
    let mask = samples
        .iter()
        .map(|sample| if regex.is_match(sample) { 'x' } else { '.' });
    Ok(mask.collect())
}

/// The samples that a pattern matches, in the format of `SerfEvaluator::match_mask`.
#[derive(PartialEq, Eq)]
struct MatchMasks {
    /// The samples that match as a whole.
    full: String,
    /// The samples that contain a match.
    substring: String,
}

/// A pattern's matches, or its compile error.
type Evaluation = Result<MatchMasks, String>;

/// Evaluates patterns with Serf, starting a new agent for each batch.
fn evaluate_with_serf(samples: &[String], patterns: &[String]) -> Vec<Evaluation> {
    // Serf slows down if too many queries wait to be broadcast.
    const BATCH_SIZE: usize = 64;
    let mut evaluations = Vec::new();
    for patterns in patterns.chunks(BATCH_SIZE) {
        let mut evaluator = SerfEvaluator::start(samples);
        let substring_masks: Vec<String> = patterns
            .iter()
            .map(|pattern| evaluator.match_mask(pattern))
            .collect();
        let full_masks: Vec<String> = patterns
            .iter()
            .map(|pattern| evaluator.match_mask(&anchor_fully(pattern)))
            .collect();
        let masks_and_errors = substring_masks
            .into_iter()
            .zip(full_masks)
            .zip(evaluator.compile_errors(patterns));
        evaluations.extend(masks_and_errors.map(|((substring, full), error)| {
            error.map_or(Ok(MatchMasks { full, substring }), Err)
        }));
    }
    evaluations
}

/// Whether either side rejects the pattern for a reason documented in
/// `serfling::internal::util::go_regex`.
fn is_intended_difference(serfling_evaluation: &Evaluation, serf_evaluation: &Evaluation) -> bool {
    let has_error = |evaluation: &Evaluation, fragment| matches!(evaluation, Err(error) if error.contains(fragment));
    has_error(serfling_evaluation, "expression too large")
        || has_error(serfling_evaluation, "repetition operator missing")
        || has_error(serfling_evaluation, "unsupported Perl syntax: `(?<`")
        || has_error(serf_evaluation, "invalid repeat count")
}

/// Formats a row of `table.json`.
fn format_row(pattern: &str, evaluation: &Evaluation) -> String {
    let quoted = |text: &str| serde_json::to_string(text).unwrap();
    match evaluation {
        Ok(MatchMasks { full, substring }) => {
            format!("[{}, \"{full}\", \"{substring}\"]", quoted(pattern))
        }
        Err(error) => format!("[{}, {}]", quoted(pattern), quoted(error)),
    }
}

#[test]
#[ignore = "needs serf"]
fn regex_table_matches_serf() {
    let (samples, rows) = load_table();
    assert!(rows.len() >= 60 && samples.len() >= 8);
    let (patterns, recorded): (Vec<String>, Vec<_>) = rows
        .iter()
        .map(|row| match &row[..] {
            [pattern, full, substring] => (
                pattern.clone(),
                Ok(MatchMasks {
                    full: full.clone(),
                    substring: substring.clone(),
                }),
            ),
            [pattern, error] => (pattern.clone(), Err(error.clone())),
            _ => panic!("{row:?}"),
        })
        .unzip();
    let evaluations = evaluate_with_serf(&samples, &patterns);
    let format_table = |evaluations: &[Evaluation]| -> String {
        let rows = patterns.iter().zip(evaluations);
        rows.map(|(pattern, evaluation)| format_row(pattern, evaluation) + ",\n")
            .collect()
    };
    // Prints Serf's rows, for updating `table.json`.
    if std::env::var_os("RECORD_EXPRESSIONS").is_some() {
        print!("{}", format_table(&evaluations));
    }
    let mismatches: Vec<String> = patterns
        .iter()
        .zip(evaluations.iter().zip(&recorded))
        .filter(|(_, (actual, recorded))| actual != recorded)
        .map(|(pattern, (actual, _))| format_row(pattern, actual))
        .filter(|row| !NEWER_GO_ROWS.contains(&row.as_str()))
        .collect();
    assert!(
        mismatches.is_empty(),
        "Serf disagrees with the table:\n{}",
        mismatches.join(",\n")
    );
}

#[test]
#[ignore = "needs serf"]
fn random_regexes_match_serf() {
    let samples = load_table().0;
    let pattern_count = std::env::var("PATTERN_COUNT")
        .ok()
        .and_then(|pattern_count| pattern_count.parse().ok())
        .unwrap_or(DEFAULT_PATTERN_COUNT);
    let seed = std::env::var("SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
        .unwrap_or(1);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut patterns = Vec::new();
    for _ in 0..pattern_count {
        patterns.push(generate::random_pattern(&mut rng));
    }
    let evaluations = evaluate_with_serf(&samples, &patterns);
    let mut valid_count = 0;
    let mut mismatches = Vec::new();
    for (pattern, serf_evaluation) in patterns.iter().zip(&evaluations) {
        let serfling_evaluation = evaluate_with_serfling(pattern, Anchoring::Both, &samples)
            .and_then(|full| {
                let substring = evaluate_with_serfling(pattern, Anchoring::None, &samples)?;
                Ok(MatchMasks { full, substring })
            });
        if serf_evaluation.is_ok() {
            valid_count += 1;
        }
        let both_reject = serfling_evaluation.is_err() && serf_evaluation.is_err();
        if serfling_evaluation != *serf_evaluation
            && !both_reject
            && !is_intended_difference(&serfling_evaluation, serf_evaluation)
        {
            mismatches.push(format!(
                "Serf:     {}\nserfling: {}",
                format_row(pattern, serf_evaluation),
                format_row(pattern, &serfling_evaluation)
            ));
        }
    }
    println!("{valid_count} of {pattern_count} are valid");
    assert!(
        mismatches.is_empty(),
        "{} differ:\n{}",
        mismatches.len(),
        mismatches.join("\n")
    );
    // The generator must produce both valid and invalid patterns.
    assert!(valid_count > pattern_count / 3 && valid_count < pattern_count);
}
