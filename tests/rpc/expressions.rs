//! Compares regular expression semantics with Serf's.
//!
//! For each regular expression, `table.json` lists the matching strings or the error. One test verifies the table against Serf,
//! while the library's unit tests check serfling against the same table. A second test compares both implementations on random
//! expressions. Serf evaluates the expressions as query filters: its event stream shows, in order, which queries pass, and its
//! log contains the errors.

mod made_up;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rmpv::Value;
use serfling::util::expression::{Anchors, Budget, Expression, Matcher};

use crate::common::agent::{Agent, Kind};
use crate::common::raw::{RawClient, field, map, text};

/// Number of random expressions.
const MADE_UP: usize = 320;

/// The sample strings, and for each expression either its full-match and substring-match results or its error.
fn table() -> (Vec<String>, Vec<Vec<String>>) {
    serde_json::from_str(include_str!("expressions/table.json")).unwrap()
}

/// Anchors an expression so that it matches only a whole string.
fn whole(expression: &str) -> String {
    let end = if ends_in_quotes(expression) {
        r"\E"
    } else {
        ""
    };
    format!(r"\A(?:{expression}{end})\z")
}

fn ends_in_quotes(mut expression: &str) -> bool {
    while let Some((_, escaped)) = expression.split_once('\\') {
        let mut rest = escaped.chars();
        let quotes = rest.next() == Some('Q');
        expression = rest.as_str();
        if quotes {
            let Some((_, rest)) = expression.split_once(r"\E") else {
                return true;
            };
            expression = rest;
        }
    }
    false
}

/// A Serf agent that has the sample strings as tags, used to evaluate expressions.
struct Reference {
    agent: Agent,
    asker: RawClient,
    listener: RawClient,
    texts: usize,
    asked: usize,
}

impl Reference {
    fn start(texts: &[String]) -> Self {
        let tags = texts.iter().enumerate();
        let tags: Vec<String> = tags.map(|(at, text)| format!("-tag={at}={text}")).collect();
        let tags: Vec<&str> = tags.iter().map(String::as_str).collect();
        let agent = Agent::start(Kind::Reference, &tags);
        let asker = agent.client();
        let mut listener = agent.client();
        listener.ok("stream", Some(map([("Type", "query".into())])));
        // Serf activates the stream only after responding, but before it reads the next request.
        listener.ok("stats", None);
        Self {
            agent,
            asker,
            listener,
            texts: texts.len(),
            asked: 0,
        }
    }

    /// The strings that an expression matches, as `x` or `.` for each. An expression that does not compile matches nothing.
    fn matched(&mut self, expression: &str) -> String {
        self.asked += 1;
        let end = format!("end-{}", self.asked);
        for at in 0..self.texts {
            self.ask(&at.to_string(), Some((&at.to_string(), expression)));
        }
        self.ask(&end, None);
        for _ in 0..=self.texts {
            let header = self.asker.read().0;
            assert_eq!(text(&header, "Error"), "", "{expression}");
        }
        let mut matched = vec![b'.'; self.texts];
        loop {
            let record = self.listener.read().0;
            let Some(name) = field(&record, "Name").and_then(Value::as_str) else {
                continue;
            };
            match name.parse::<usize>() {
                Ok(at) => matched[at] = b'x',
                Err(_) if name == end => return String::from_utf8(matched).unwrap(),
                Err(_) => {}
            }
        }
    }

    fn ask(&mut self, name: &str, filter: Option<(&str, &str)>) {
        let filter = filter.map(|(tag, expression)| (tag.into(), expression.into()));
        let request = map([
            ("Name", name.into()),
            ("FilterTags", Value::Map(filter.into_iter().collect())),
            // Longer than any test, so that the deadline causes no record.
            ("Timeout", 600_000_000_000_i64.into()),
        ]);
        self.asker.send("query", Some(request));
    }

    /// The error of each expression in the log, if there is one.
    fn errors(&self, expressions: &[String]) -> Vec<Option<String>> {
        let log = self.agent.log();
        let mut errors = std::collections::HashMap::new();
        for line in log.lines() {
            if let Some((_, failed)) = line.split_once("ailed to compile filter regex (")
                && let Some((expression, error)) = failed.split_once("): error parsing regexp: ")
            {
                errors.insert(expression, format!("error parsing regexp: {error}"));
            }
        }
        let errors = expressions
            .iter()
            .map(|expression| errors.get(&**expression).cloned());
        errors.collect()
    }
}

/// The strings that an expression matches in serfling, or the compile error.
fn ours(expression: &str, anchors: Anchors, texts: &[String]) -> Result<String, String> {
    let mut budget = Budget::request();
    let compiled = Expression::compile(expression, anchors, &mut budget);
    let compiled = compiled.map_err(|error| error.to_string())?;
    let mut matcher = Matcher::default();
    let matched = texts.iter().map(|text| {
        let matched = matcher.matches(&compiled, text, &mut budget);
        if matched.unwrap() { 'x' } else { '.' }
    });
    Ok(matched.collect())
}

/// The full-match and substring-match results, or the error.
type Answer = Result<(String, String), String>;

/// Evaluates expressions with Serf.
fn ask_all(texts: &[String], expressions: &[String]) -> Vec<Answer> {
    // Serf slows down if too many queries wait to be broadcast.
    const AT_ONCE: usize = 64;
    let mut answers = Vec::new();
    for expressions in expressions.chunks(AT_ONCE) {
        let mut reference = Reference::start(texts);
        let parts: Vec<String> = expressions
            .iter()
            .map(|expression| reference.matched(expression))
            .collect();
        let wholes: Vec<String> = expressions
            .iter()
            .map(|expression| reference.matched(&whole(expression)))
            .collect();
        let all = parts
            .into_iter()
            .zip(wholes)
            .zip(reference.errors(expressions));
        answers.extend(all.map(|((part, whole), error)| error.map_or(Ok((whole, part)), Err)));
    }
    answers
}

/// Whether either side rejects the expression for a reason documented in `serfling::util::expression`.
fn differs_on_purpose(ours: &Answer, theirs: &Answer) -> bool {
    let contains = |answer: &Answer, text| matches!(answer, Err(error) if error.contains(text));
    contains(ours, "expression too large")
        || contains(ours, "repetition operator missing")
        || contains(theirs, "invalid repeat count")
}

/// Formats a row of `table.json`.
fn line_of(expression: &str, answer: &Answer) -> String {
    let quoted = |text: &str| serde_json::to_string(text).unwrap();
    match answer {
        Ok((whole, part)) => format!("[{}, \"{whole}\", \"{part}\"]", quoted(expression)),
        Err(error) => format!("[{}, {}]", quoted(expression), quoted(error)),
    }
}

#[test]
#[ignore = "needs serf"]
fn regex_table_matches_serf() {
    let (texts, cases) = table();
    assert!(cases.len() >= 60 && texts.len() >= 8);
    let (expressions, said): (Vec<String>, Vec<_>) = cases
        .iter()
        .map(|case| match &case[..] {
            [expression, whole, part] => (expression.clone(), Ok((whole.clone(), part.clone()))),
            [expression, error] => (expression.clone(), Err(error.clone())),
            _ => panic!("{case:?}"),
        })
        .unzip();
    let answers = ask_all(&texts, &expressions);
    let lines = |answers: &[Answer]| -> String {
        let lines = expressions.iter().zip(answers);
        lines
            .map(|(expression, answer)| line_of(expression, answer) + ",\n")
            .collect()
    };
    if std::env::var_os("RECORD_EXPRESSIONS").is_some() {
        print!("{}", lines(&answers));
    }
    let wrong: Vec<String> = expressions
        .iter()
        .zip(answers.iter().zip(&said))
        .filter(|(_, (now, said))| now != said)
        .map(|(expression, (now, _))| line_of(expression, now))
        .collect();
    assert!(
        wrong.is_empty(),
        "the reference says otherwise:\n{}",
        wrong.join(",\n")
    );
}

#[test]
#[ignore = "needs serf"]
fn random_regexes_match_serf() {
    let texts = table().0;
    let count = std::env::var("MADE_UP")
        .ok()
        .and_then(|count| count.parse().ok())
        .unwrap_or(MADE_UP);
    let seed = std::env::var("SEED")
        .ok()
        .and_then(|count| count.parse().ok())
        .unwrap_or(1);
    let mut rng = StdRng::seed_from_u64(seed);
    let expressions: Vec<String> = (0..count).map(|_| made_up::expression(&mut rng)).collect();
    let answers = ask_all(&texts, &expressions);
    let mut valid = 0;
    let mut wrong = Vec::new();
    for (expression, theirs) in expressions.iter().zip(&answers) {
        let ours = ours(expression, Anchors::Both, &texts)
            .and_then(|whole| Ok((whole, ours(expression, Anchors::None, &texts)?)));
        valid += usize::from(theirs.is_ok());
        let both_refuse = ours.is_err() && theirs.is_err();
        if ours != *theirs && !both_refuse && !differs_on_purpose(&ours, theirs) {
            wrong.push(format!(
                "theirs {}\nours   {}",
                line_of(expression, theirs),
                line_of(expression, &ours)
            ));
        }
    }
    println!("{valid} of {count} are valid");
    assert!(
        wrong.is_empty(),
        "{} differ:\n{}",
        wrong.len(),
        wrong.join("\n")
    );
    assert!(valid > count / 3 && valid < count);
}
