//! Doubling cases for files and other user-supplied text, scaled by the number of elements.
//!
//! A *doubling case* runs its workload with `n` set to a base size and then to twice that size. The instruction count
//! must grow at most linearly.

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
    Case::new("snapshot-members", 5000, |n| {
        measure_snapshot_replay(n, |contents, i| {
            writeln!(
                contents,
                "alive: node-{i} 10.0.{}.{}:7946",
                i / 250 % 250,
                i % 250
            )
        });
    }),
    Case::new("snapshot-clocks", 5000, |n| {
        measure_snapshot_replay(n, |contents, i| writeln!(contents, "clock: {i}"));
    }),
    // One node repeatedly joins and fails.
    Case::new("snapshot-flapping-member", 5000, |n| {
        measure_snapshot_replay(n, |contents, i| match i % 2 {
            0 => writeln!(contents, "alive: n 10.0.0.1:7946"),
            _ => writeln!(contents, "not-alive: n"),
        });
    }),
    // A single line of `n` bytes.
    Case::new("snapshot-line", 100_000, |n| {
        measure_snapshot_replay(1, |contents, _| {
            writeln!(contents, "alive: {}", "x".repeat(n))
        });
    }),
    Case::new("keyring-file", 50, |n| {
        let base64_key = |index: u32| {
            EncryptionKey::new(&[index.to_be_bytes(); 4].concat())
                .unwrap()
                .to_base64()
        };
        let quoted_keys: Vec<String> = (0..n as u32)
            .map(|index| format!("\"{}\"", base64_key(index)))
            .collect();
        let keyring_json = format!("[{}]", quoted_keys.join(","));
        measured(&mut || {
            for _ in 0..10 {
                let _ = black_box(Keyring::from_json(&keyring_json));
            }
        });
    }),
    Case::new("configuration-tags", 1000, |n| {
        let tags: Vec<String> = (0..n).map(|i| format!("\"t{i}\": \"v\"")).collect();
        measure_config_parse(&format!("{{\"tags\": {{{}}}}}", tags.join(",")));
    }),
    Case::new("configuration-handlers", 1000, |n| {
        let handlers = vec!["\"user:deploy=/bin/true\""; n];
        measure_config_parse(&format!("{{\"event_handlers\": [{}]}}", handlers.join(",")));
    }),
    Case::new("configuration-joins", 1000, |n| {
        let join_addresses: Vec<String> = (0..n).map(|i| format!("\"10.0.0.1:{i}\"")).collect();
        measure_config_parse(&format!(
            "{{\"start_join\": [{}], \"retry_join\": [{0}]}}",
            join_addresses.join(",")
        ));
    }),
    // A configuration file that consists of unknown options.
    Case::new("configuration-unknown-options", 1000, |n| {
        let options: Vec<String> = (0..n).map(|i| format!("\"x{i}\": 1")).collect();
        measure_config_parse(&format!("{{{}}}", options.join(",")));
    }),
    Case::new("configuration-whitespace", 50_000, |n| {
        measure_config_parse(&format!("{{{}}}", "\n".repeat(n)))
    }),
    Case::new("handler-filters", 2000, |n| {
        let filters: Vec<String> = (0..n).map(|i| format!("user:e{i}")).collect();
        let handler_spec = format!("{}=/bin/true", filters.join(","));
        measured(&mut || drop(black_box(handler_spec.parse::<EventHandler>())));
    }),
    Case::new("event-filters", 2000, |n| {
        let filter_list = "member-join,".repeat(n);
        measured(&mut || drop(black_box(EventFilter::parse_list(&filter_list))));
    }),
    Case::new("regex-text", 4000, |n| {
        measure_regex_compile(&"x".repeat(n))
    }),
    Case::new("regex-classes", 200, |n| {
        measure_regex_compile(&r"[a-z\d]".repeat(n))
    }),
    Case::new("regex-alternatives", 500, |n| {
        let alternatives: Vec<String> = (0..n).map(|i| format!("word-{i}")).collect();
        measure_regex_compile(&alternatives.join("|"));
    }),
    // The pattern stays short, but its compiled form grows with the repetition count.
    Case::new("regex-repetition", 100, |n| {
        measure_regex_compile(&format!(r"\d{{{n}}}"))
    }),
];

/// Measures recovering from a snapshot of `line_count` lines, and flushing it. `write_line` appends the line with the
/// given index.
fn measure_snapshot_replay(
    line_count: usize,
    write_line: impl Fn(&mut String, usize) -> std::fmt::Result,
) {
    let mut contents = String::new();
    for i in 0..line_count {
        write_line(&mut contents, i).unwrap();
    }
    measured(&mut || {
        let now = Instant::now();
        let mut snapshot = Snapshot::new(now, contents.as_bytes(), RejoinPolicy::Rejoin);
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
