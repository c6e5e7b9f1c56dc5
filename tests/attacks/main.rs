//! Checks that an agent under attack still serves other clients, and that no trace remains afterwards.
//!
//! Each case attacks a real agent with two peers, one of them Serf. Meanwhile a bystander, a client with its
//! own connection and thread, sends one request after the other. Its longest wait is limited, no peer may suspect the
//! agent, the agent's memory must return to its old value, and later queries, key operations, joins and events must
//! work.
//!
//! The waits exclude the time in which the agent could have run but the machine ran something else. The scheduler
//! reports that time for each process, so a busy machine changes little. A too long wait must occur in every attempt to
//! count. A debug build may take eight times as long.
//!
//! A few cases of each kind are among the usual tests. `tests/scripts/bystander` runs all of them against a release build
//! and prints the tables; `tests/scripts/bystander reference` does the same to Serf. Both take minutes.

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
/// If this variable is set, the agents' logs are copied to that folder.
const LOGS: &str = "BYSTANDER_LOGS";

fn wanted(case: &Case) -> bool {
    std::env::var(ONLY).map_or(true, |only| case.name.contains(&only))
}

/// Runs all these cases against one agent.
fn hold_out(title: &str, setting: Setting<'_>, cases: impl IntoIterator<Item = &'static Case>) {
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
fn a_few_of_each_hold_nobody_up() {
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
    hold_out("a few of each", OPEN, cases);
}

#[test]
#[ignore = "takes minutes together with the others: see CONTRIBUTING.md"]
fn clients_hold_nobody_up() {
    hold_out("clients", ENCRYPTED, rpc::CASES);
}

#[test]
#[ignore = "takes minutes together with the others: see CONTRIBUTING.md"]
fn http_clients_hold_nobody_up() {
    hold_out("clients of HTTP", OPEN, http::CASES);
}

#[test]
#[ignore = "takes minutes together with the others: see CONTRIBUTING.md"]
fn a_hundred_clients_at_once_hold_nobody_up() {
    hold_out("a hundred clients at once", OPEN, together::CASES);
}

#[test]
#[ignore = "takes minutes together with the others: see CONTRIBUTING.md"]
fn dns_clients_hold_nobody_up() {
    hold_out("clients of DNS", OPEN, dns::CASES);
}

#[test]
#[ignore = "takes minutes together with the others: see CONTRIBUTING.md"]
fn strangers_hold_nobody_up() {
    hold_out("strangers at an open gossip port", OPEN, open::CASES);
}

#[test]
#[ignore = "takes minutes: what fills the queues of a cluster with others' messages"]
fn floods_of_strangers_hold_nobody_up() {
    hold_out("floods at an open gossip port", OPEN, open::FLOODS);
}

#[test]
#[ignore = "takes minutes together with the others: see CONTRIBUTING.md"]
fn neither_do_strangers_without_the_key_nor_friends_with_it() {
    hold_out("at an encrypted gossip port", ENCRYPTED, sealed::CASES);
}

#[test]
#[ignore = "takes minutes together with the others: see CONTRIBUTING.md"]
fn members_that_lie_hold_nobody_up() {
    hold_out("members that lie", ENCRYPTED, members::CASES);
}

#[test]
#[ignore = "takes minutes together with the others: see CONTRIBUTING.md"]
fn nobody_waits_in_a_cluster_of_16000() {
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
        // A delay that the machine causes does not come back.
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

/// Each shot is repeated: the longest wait of several tells more than a single one.
#[test]
#[ignore = "takes minutes together with the others: see CONTRIBUTING.md"]
fn no_single_packet_stream_or_request_holds_a_cluster_of_16000_up() {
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

/// Runs the cases against Serf, with a new agent for each, as an attack may end it.
fn compare(title: &str, setting: Setting<'_>, cases: &[Case]) {
    for case in cases.iter().filter(|case| wanted(case)) {
        let stage = Stage::start(Kind::Reference, setting);
        println!("{title}: {}", case.run(&stage));
    }
}

#[test]
#[ignore = "takes minutes, and is for comparing only"]
fn reference_with_clients() {
    compare("clients", ENCRYPTED, rpc::CASES);
}

#[test]
#[ignore = "takes minutes, and is for comparing only"]
fn reference_with_strangers() {
    compare("strangers", OPEN, open::CASES);
}

#[test]
#[ignore = "takes minutes, and is for comparing only"]
fn reference_with_floods() {
    compare("floods", OPEN, open::FLOODS);
}

#[test]
#[ignore = "takes minutes, and is for comparing only"]
fn reference_with_members() {
    compare("sealed", ENCRYPTED, sealed::CASES);
    compare("members", ENCRYPTED, members::CASES);
}
