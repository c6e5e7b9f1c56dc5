//! Checks that an agent under attack keeps serving other clients and recovers completely afterwards.
//!
//! Each case attacks a real agent with two peers, one of which is a Serf agent. Meanwhile a bystander, a client with its own
//! connection and thread, sends requests in a loop. The bystander's worst latency must stay within a limit, no peer may suspect
//! the agent, and the agent's memory must return to its previous level. Queries, key operations, joins and events must work
//! afterwards.
//!
//! Latencies exclude the time during which the agent was runnable but not scheduled. The kernel reports that time for each
//! process, so a busy machine has little effect. A latency violation counts only if it occurs in every attempt. The limit is 16
//! times higher for a debug build.
//!
//! `tests/run` includes a few cases of each kind. `tests/task attacks` runs all cases against a release build and
//! prints the tables, and `tests/task attacks --serf` does the same against Serf. Both take minutes.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod budget;
mod case;
mod cases;
#[path = "../common/mod.rs"]
mod common;
mod crowd;
mod fuzz;
mod liar;
mod shots;
mod stage;
mod watch;
mod wire;

use std::time::Duration;

use case::{Case, HEAD};
use cases::{dns, http, members, open, rpc, sealed, together};
use common::agent::Kind;
use crowd::{Crowd, LOADS, Load};
use shots::SHOTS;
use stage::{Setting, Stage};
use watch::Waits;

/// If this variable is set, only cases whose names contain its value run.
const ONLY: &str = "BYSTANDER_CASE";
/// If this variable is set, the agents' logs are copied to that directory.
const LOGS: &str = "BYSTANDER_LOGS";

fn wanted(case: &Case) -> bool {
    std::env::var(ONLY).map_or(true, |only| case.name.contains(&only))
}

/// Runs all these cases against one agent.
fn run_attack_cases(
    title: &str,
    setting: Setting<'_>,
    cases: impl IntoIterator<Item = &'static Case>,
) {
    let mut wanted = cases.into_iter().filter(|case| wanted(case)).peekable();
    if wanted.peek().is_none() {
        return;
    }
    let stage = Stage::start(Kind::Serfling, setting);
    let mut table = String::new();
    let mut wrong = 0;
    let mut worst = Duration::ZERO;
    println!("{title}\n{HEAD}");
    for case in wanted {
        let outcome = case.run(&stage);
        wrong += outcome.wrong.len();
        worst = worst.max(outcome.waits.longest);
        println!("{outcome}");
        table += &format!("{outcome}\n");
    }
    println!("{title}: nobody waited longer than {worst:.1?}");
    if let Ok(folder) = std::env::var(LOGS) {
        stage.keep_logs(folder.as_ref());
    }
    assert_eq!(wrong, 0, "{title}\n{HEAD}\n{table}");
}

const ENCRYPTED: Setting<'_> = Setting {
    encrypted: true,
    arguments: &[],
    shell: "",
};
const OPEN: Setting<'_> = Setting {
    encrypted: false,
    ..ENCRYPTED
};

/// Fast cases, one for each kind of limit.
const USUAL: &[&str] = &[
    "400 filters of members, all new",
    "a stream with 80,000 filters",
    "500 clients that speak nonsense",
    "128 HTTP clients whose bodies come in chunks of a byte",
    "128 HTTP clients that ask for members and never read",
    "20,000 DNS questions for everything",
    "DNS questions with names of up to 32,000 labels",
    "a query with 33 filters that are dear",
    "a packet with 692 queries that all have a filter to refuse",
    "100 clients at once, each with a refused expression",
    "100 clients at once, each joins 3000 names",
    "100 HTTP clients at once, each with 64 parameters",
    "5000 events of one time",
    "5000 suspicions and deaths of all",
    "deaths in the last incarnations",
    "a state of 200,000 names that nobody has",
    "20 streams of 25 KB that unpack to nodes of 64 KB",
    "20,000 packets that say nothing right",
    "pings to all the names that there are not",
    "1200 streams that begin and go no further",
    "that all mean to leave",
    "that a peer leaves at the time at which it joins",
];

#[test]
#[ignore = "needs serf"]
fn sample_attacks_do_not_stall_agent() {
    let all = [
        rpc::CASES,
        http::CASES,
        dns::CASES,
        open::CASES,
        open::FLOODS,
        together::CASES,
    ];
    let cases: Vec<&Case> = USUAL
        .iter()
        .map(|name| {
            let mut cases = all.into_iter().flatten();
            let named = cases.find(|case| case.name == *name);
            named.unwrap_or_else(|| panic!("no case is called {name}"))
        })
        .collect();
    run_attack_cases("a few of each", OPEN, cases);
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn rpc_attacks_do_not_stall_agent() {
    run_attack_cases("clients", ENCRYPTED, rpc::CASES);
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn http_attacks_do_not_stall_agent() {
    run_attack_cases("clients of HTTP", OPEN, http::CASES);
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn simultaneous_expensive_requests_do_not_stall_agent() {
    run_attack_cases("a hundred clients at once", OPEN, together::CASES);
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn dns_attacks_do_not_stall_agent() {
    run_attack_cases("clients of DNS", OPEN, dns::CASES);
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn unencrypted_gossip_attacks_do_not_stall_agent() {
    run_attack_cases("strangers at an open gossip port", OPEN, open::CASES);
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn gossip_floods_do_not_stall_agent() {
    run_attack_cases("floods at an open gossip port", OPEN, open::FLOODS);
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn encrypted_gossip_attacks_do_not_stall_agent() {
    run_attack_cases("at an encrypted gossip port", ENCRYPTED, sealed::CASES);
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn malicious_members_do_not_stall_agent() {
    run_attack_cases("members that lie", ENCRYPTED, members::CASES);
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn latency_is_bounded_with_16000_members() {
    let wanted = |load: &&Load| std::env::var(ONLY).map_or(true, |only| load.name.contains(&only));
    let mut loads = LOADS.iter().filter(wanted).peekable();
    if loads.peek().is_none() {
        return;
    }
    let crowd = Crowd::start();
    println!(
        "{:<56} {:>8} {:>8} {:>8}  longest wait in ms",
        "load", "RPC", "HTTP", "DNS"
    );
    let mut wrong = Vec::new();
    for load in loads {
        let mut waits = crowd.wait_during(load);
        // A delay caused by the machine does not recur.
        for _ in 1..case::TRIES {
            if waits.iter().all(Waits::is_short) {
                break;
            }
            let again = crowd.wait_during(load);
            for (wait, again) in waits.iter_mut().zip(again) {
                wait.longest = wait.longest.min(again.longest);
                wait.served &= again.served;
            }
        }
        let shown = waits.map(|wait| format!("{:>8.1}", wait.longest.as_secs_f64() * 1e3));
        println!("{:<56} {}  {}", load.name, shown.join(" "), crowd.memory());
        if !waits.iter().all(Waits::is_short) {
            wrong.push(load.name);
        }
    }
    assert!(wrong.is_empty(), "too long: {wrong:#?}");
}

/// Each attack is repeated, because the worst of several latencies is more informative than a single sample.
#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn single_message_cannot_stall_agent_with_16000_members() {
    let wanted = |name: &str| std::env::var(ONLY).map_or(true, |only| name.contains(&only));
    let mut shots = SHOTS.iter().filter(|(name, _)| wanted(name)).peekable();
    if shots.peek().is_none() {
        return;
    }
    let crowd = Crowd::start();
    let mut wrong = Vec::new();
    for (name, shot) in shots {
        let waits = crowd.wait_after(*shot);
        println!("{name:<44} {:>8.1} ms", waits.longest.as_secs_f64() * 1e3);
        if !waits.is_short() {
            wrong.push(*name);
        }
    }
    assert!(wrong.is_empty(), "too long: {wrong:#?}");
}

/// Runs the cases against Serf, with a new agent for each, because an attack may crash the agent.
fn compare(title: &str, setting: Setting<'_>, cases: &[Case]) {
    for case in cases.iter().filter(|case| wanted(case)) {
        let stage = Stage::start(Kind::Reference, setting);
        println!("{title}: {}", case.run(&stage));
    }
}

#[test]
#[ignore = "manual: run with `tests/task attacks --serf`"]
fn reference_with_clients() {
    compare("clients", ENCRYPTED, rpc::CASES);
}

#[test]
#[ignore = "manual: run with `tests/task attacks --serf`"]
fn reference_with_strangers() {
    compare("strangers", OPEN, open::CASES);
}

#[test]
#[ignore = "manual: run with `tests/task attacks --serf`"]
fn reference_with_floods() {
    compare("floods", OPEN, open::FLOODS);
}

#[test]
#[ignore = "manual: run with `tests/task attacks --serf`"]
fn reference_with_members() {
    compare("sealed", ENCRYPTED, sealed::CASES);
    compare("members", ENCRYPTED, members::CASES);
}
