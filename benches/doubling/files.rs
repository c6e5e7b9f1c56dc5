//! Doubling cases for files and other user-supplied text, scaled by the number of elements.
//!
//! Each case consists of a name, a base size and a workload. The workload runs with `n` set to the base size and
//! to twice that size, and its cost must grow at most linearly.

use std::fmt::Write as _;
use std::hint::black_box;
use std::path::Path;
use std::time::Instant;

use serfling::agent::config::{ConfigReport, EventHandler, RawSettings};
use serfling::gossip::internals::{EncryptionKey, Keyring};
use serfling::model::EventFilter;
use serfling::serf::internals::{RejoinPolicy, Snapshot};
use serfling::util::go_regex::{Anchoring, GoRegex, RegexBudget};

use crate::Case;
use crate::counting::measured;

pub(crate) const CASES: &[Case] = &[
    ("snapshot-members", 5000, |n| {
        measure_snapshot_replay(n, |lines, i| {
            writeln!(
                lines,
                "alive: node-{i} 10.0.{}.{}:7946",
                i / 250 % 250,
                i % 250
            )
        });
    }),
    ("snapshot-clocks", 5000, |n| {
        measure_snapshot_replay(n, |lines, i| writeln!(lines, "clock: {i}"));
    }),
    // One node repeatedly join_addresses and fails.
    ("snapshot-flapping-member", 5000, |n| {
        measure_snapshot_replay(n, |lines, i| match i % 2 {
            0 => writeln!(lines, "alive: n 10.0.0.1:7946"),
            _ => writeln!(lines, "not-alive: n"),
        });
    }),
    ("snapshot-line", 100_000, |n| {
        measure_snapshot_replay(1, |lines, _| writeln!(lines, "alive: {}", "x".repeat(n)));
    }),
    ("keyring-file", 50, |n| {
        let base64_key = |number: u32| {
            EncryptionKey::new(&[number.to_be_bytes(); 4].concat())
                .unwrap()
                .to_base64()
        };
        let keys: Vec<String> = (0..n as u32)
            .map(|number| format!("\"{}\"", base64_key(number)))
            .collect();
        let text = format!("[{}]", keys.join(","));
        measured(&mut || {
            for _ in 0..10 {
                let _ = black_box(Keyring::from_json(&text));
            }
        });
    }),
    ("configuration-tags", 1000, |n| {
        let tags: Vec<String> = (0..n).map(|i| format!("\"t{i}\": \"v\"")).collect();
        measure_config_parse(&format!("{{\"tags\": {{{}}}}}", tags.join(",")));
    }),
    ("configuration-handlers", 1000, |n| {
        let handlers = vec!["\"user:deploy=/bin/true\""; n];
        measure_config_parse(&format!("{{\"event_handlers\": [{}]}}", handlers.join(",")));
    }),
    ("configuration-joins", 1000, |n| {
        let join_addresses: Vec<String> = (0..n).map(|i| format!("\"10.0.0.1:{i}\"")).collect();
        measure_config_parse(&format!(
            "{{\"start_join\": [{}], \"retry_join\": [{0}]}}",
            join_addresses.join(",")
        ));
    }),
    // A configuration file that consists of unknown options.
    ("configuration-unknown-options", 1000, |n| {
        let options: Vec<String> = (0..n).map(|i| format!("\"x{i}\": 1")).collect();
        measure_config_parse(&format!("{{{}}}", options.join(",")));
    }),
    ("configuration-whitespace", 50_000, |n| {
        measure_config_parse(&format!("{{{}}}", "\n".repeat(n)))
    }),
    ("handler-filters", 2000, |n| {
        let filters: Vec<String> = (0..n).map(|i| format!("user:e{i}")).collect();
        let text = format!("{}=/bin/true", filters.join(","));
        measured(&mut || drop(black_box(text.parse::<EventHandler>())));
    }),
    ("event-filters", 2000, |n| {
        let text = "member-join,".repeat(n);
        measured(&mut || drop(black_box(EventFilter::parse_list(&text))));
    }),
    ("expression-text", 4000, |n| {
        measure_regex_compile(&"x".repeat(n))
    }),
    ("expression-classes", 200, |n| {
        measure_regex_compile(&r"[a-z\d]".repeat(n))
    }),
    ("expression-alternatives", 500, |n| {
        let alternatives: Vec<String> = (0..n).map(|i| format!("word-{i}")).collect();
        measure_regex_compile(&alternatives.join("|"));
    }),
    ("expression-repetition", 100, |n| {
        measure_regex_compile(&format!(r"\d{{{n}}}"))
    }),
];

/// Measures recovering from a snapshot of `line_count` lines and flushing the result.
fn measure_snapshot_replay(
    line_count: usize,
    write_line: impl Fn(&mut String, usize) -> std::fmt::Result,
) {
    let mut lines = String::new();
    for i in 0..line_count {
        write_line(&mut lines, i).unwrap();
    }
    measured(&mut || {
        let now = Instant::now();
        let mut snapshot = Snapshot::new(now, lines.as_bytes(), RejoinPolicy::Rejoin);
        black_box(snapshot.state());
        snapshot.flush(now);
        while snapshot.poll_command().is_some() {}
    });
}

/// Measures parsing `json` as an agent configuration file. The file does not have to be valid.
fn measure_config_parse(json: &str) {
    measured(&mut || {
        let mut report = ConfigReport::default();
        let path = Path::new("agent.json");
        let _ = black_box(RawSettings::from_json(path, json.as_bytes(), &mut report));
    });
}

/// Measures compiling `pattern` under the resource budget of a single client request.
fn measure_regex_compile(pattern: &str) {
    measured(&mut || {
        let mut budget = RegexBudget::for_request();
        let _ = black_box(GoRegex::compile(pattern, Anchoring::Both, &mut budget));
    });
}
