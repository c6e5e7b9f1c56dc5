//! Clusters on real networks that are partitioned, healed and renumbered. A cluster must always recover and never merge with
//! another.
//!
//! `cargo test --test network -- [WORD]...` runs the cases whose names contain any of the words. Cases run concurrently, because
//! they spend nearly all their time waiting.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

#[path = "../common/mod.rs"]
mod common;
mod found_again;
mod moves;
mod shared;
mod stage;
mod star;
mod strangers;
mod troubles;
mod why;

use std::process::ExitCode;
use std::sync::Mutex;
use std::time::Instant;

use common::agent::Kind;

#[derive(Clone, Copy)]
enum Case {
    /// Runs with serfling agents only, because Serf lacks the behavior.
    Alone(fn()),
    /// Like [`Self::Alone`], but takes minutes, so it runs only when selected on the command line.
    Long(fn()),
    /// Runs twice: with serfling agents only, and with some Serf agents. The argument selects the implementation of those
    /// agents.
    Mixed(fn(Kind)),
}

/// Maximum number of concurrent cases.
const AT_ONCE: usize = 12;

fn main() -> ExitCode {
    let _needed = (common::needs::unshare(), Kind::Reference.program());
    let words: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&String> = words.iter().filter(|word| !word.starts_with('-')).collect();
    let groups = [
        found_again::CASES,
        strangers::CASES,
        moves::CASES,
        shared::CASES,
        why::CASES,
        troubles::CASES,
        star::CASES,
    ];
    let all = groups.into_iter().flatten().flat_map(|(name, case)| {
        let kinds = match case {
            Case::Alone(_) | Case::Long(_) => &[(Kind::Serfling, "alone")][..],
            Case::Mixed(_) => &[(Kind::Serfling, "alone"), (Kind::Reference, "mixed")],
        };
        let named = move |(kind, with)| (format!("{name} {with}"), kind, *case);
        kinds.iter().copied().map(named)
    });
    let is_named = |name: &str| words.iter().any(|word| name.contains(*word));
    let wanted =
        |name: &str, case| is_named(name) || words.is_empty() && !matches!(case, Case::Long(_));
    let all = all.filter(|(name, _, case)| wanted(name, *case));
    let mut cases: Vec<_> = all.collect();
    cases.reverse();
    let (count, cases) = (cases.len(), Mutex::new(cases));
    let failed = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| {
                while let Some((name, kind, case)) = { cases.lock().unwrap().pop() } {
                    let begin = Instant::now();
                    let ended = std::panic::catch_unwind(|| match case {
                        Case::Alone(run) | Case::Long(run) => run(),
                        Case::Mixed(run) => run(kind),
                    });
                    let took = begin.elapsed().as_secs_f32();
                    let result = if ended.is_ok() { "ok" } else { "FAILED" };
                    println!("{name} ... {result}, {took:.1} s");
                    if ended.is_err() {
                        failed.lock().unwrap().push(name);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    println!("{} of {count} cases failed: {failed:#?}", failed.len());
    ExitCode::from(u8::from(!failed.is_empty()))
}
