//! Files and other user-supplied text, scaled by the number of elements.

use std::fmt::Write as _;
use std::hint::black_box;
use std::path::Path;
use std::time::Instant;

use serfling::agent::config::{EventScript, Report, Settings};
use serfling::gossip::internals::{Key, Keyring};
use serfling::model::EventFilter;
use serfling::serf::internals::{AfterLeave, Snapshot};
use serfling::util::expression::{Anchors, Budget, Expression};

use crate::Row;
use crate::counting::measured;

pub(crate) const ROWS: &[Row] = &[
    ("snapshot-of-nodes", 5000, |n| {
        snapshot(n, |lines, at| {
            writeln!(
                lines,
                "alive: node-{at} 10.0.{}.{}:7946",
                at / 250 % 250,
                at % 250
            )
        });
    }),
    ("snapshot-of-clocks", 5000, |n| {
        snapshot(n, |lines, at| writeln!(lines, "clock: {at}"));
    }),
    ("snapshot-of-comings-and-goings", 5000, |n| {
        snapshot(n, |lines, at| match at % 2 {
            0 => writeln!(lines, "alive: n 10.0.0.1:7946"),
            _ => writeln!(lines, "not-alive: n"),
        });
    }),
    ("snapshot-line", 100_000, |n| {
        snapshot(1, |lines, _| writeln!(lines, "alive: {}", "x".repeat(n)));
    }),
    ("keyring-file", 50, |n| {
        let key = |number: u32| {
            Key::new(&[number.to_be_bytes(); 4].concat())
                .unwrap()
                .to_base64()
        };
        let keys: Vec<String> = (0..n as u32)
            .map(|number| format!("\"{}\"", key(number)))
            .collect();
        let text = format!("[{}]", keys.join(","));
        measured(&mut || {
            for _ in 0..10 {
                let _ = black_box(Keyring::from_json(&text));
            }
        });
    }),
    ("configuration-tags", 1000, |n| {
        let tags: Vec<String> = (0..n).map(|at| format!("\"t{at}\": \"v\"")).collect();
        configuration(&format!("{{\"tags\": {{{}}}}}", tags.join(",")));
    }),
    ("configuration-handlers", 1000, |n| {
        let handlers = vec!["\"user:deploy=/bin/true\""; n];
        configuration(&format!("{{\"event_handlers\": [{}]}}", handlers.join(",")));
    }),
    ("configuration-joins", 1000, |n| {
        let joins: Vec<String> = (0..n).map(|at| format!("\"10.0.0.1:{at}\"")).collect();
        configuration(&format!(
            "{{\"start_join\": [{}], \"retry_join\": [{0}]}}",
            joins.join(",")
        ));
    }),
    ("configuration-nobody-knows", 1000, |n| {
        let keys: Vec<String> = (0..n).map(|at| format!("\"x{at}\": 1")).collect();
        configuration(&format!("{{{}}}", keys.join(",")));
    }),
    ("configuration-space", 50_000, |n| {
        configuration(&format!("{{{}}}", "\n".repeat(n)))
    }),
    ("handler-filters", 2000, |n| {
        let filters: Vec<String> = (0..n).map(|at| format!("user:e{at}")).collect();
        let text = format!("{}=/bin/true", filters.join(","));
        measured(&mut || drop(black_box(text.parse::<EventScript>())));
    }),
    ("event-filters", 2000, |n| {
        let text = "member-join,".repeat(n);
        measured(&mut || drop(black_box(EventFilter::parse_list(&text))));
    }),
    ("expression-text", 4000, |n| expression(&"x".repeat(n))),
    ("expression-classes", 200, |n| {
        expression(&r"[a-z\d]".repeat(n))
    }),
    ("expression-alternatives", 500, |n| {
        let words: Vec<String> = (0..n).map(|at| format!("word-{at}")).collect();
        expression(&words.join("|"));
    }),
    ("expression-repetition", 100, |n| {
        expression(&format!(r"\d{{{n}}}"))
    }),
];

fn snapshot(count: usize, line: impl Fn(&mut String, usize) -> std::fmt::Result) {
    let mut lines = String::new();
    for at in 0..count {
        line(&mut lines, at).unwrap();
    }
    measured(&mut || {
        let now = Instant::now();
        let mut snapshot = Snapshot::new(now, lines.as_bytes(), AfterLeave::Rejoin);
        black_box(snapshot.recovered());
        snapshot.flush(now);
        while snapshot.poll_command().is_some() {}
    });
}

fn configuration(text: &str) {
    measured(&mut || {
        let mut report = Report::default();
        let path = Path::new("agent.json");
        let _ = black_box(Settings::from_json(path, text.as_bytes(), &mut report));
    });
}

fn expression(source: &str) {
    measured(&mut || {
        let mut budget = Budget::request();
        let _ = black_box(Expression::compile(source, Anchors::Both, &mut budget));
    });
}
