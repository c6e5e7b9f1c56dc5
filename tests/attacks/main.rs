//! Checks that an agent under attack keeps serving other clients and recovers completely
//! afterwards.
//!
//! Each case attacks a real agent, the *victim*, which has two peers, one of them a Serf agent.
//! Meanwhile a *bystander*, a client with its own connection and thread, sends requests in a loop.
//! The bystander's worst latency must stay within a limit, no peer may suspect the victim, and the
//! victim's memory must return to its previous level. Queries, key operations, joins and events
//! must work afterwards.
//!
//! Latencies exclude the time during which the victim was runnable but not scheduled. The kernel
//! reports that time for each process, so a busy machine has little effect. A latency violation
//! counts only if it occurs in every attempt. The limit is 16 times higher for a debug build.
//!
//! `tests/run` includes a few cases of each kind. `tests/task attacks` runs all cases against a
//! release build and prints the tables, and `tests/task attacks --serf` compares that build with
//! Serf. Both take minutes.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod budget;
mod bystander;
mod case;
mod cases;
mod closed_sockets;
mod cluster;
#[path = "../common/mod.rs"]
mod common;
mod fuzz;
mod large_cluster;
mod malicious_member;
mod single_messages;
mod wire;

use std::time::Duration;

use bystander::ObservedLatency;
use case::{AttackCase, TABLE_HEADER};
use cases::{dns, encrypted, http, members, plaintext, rpc, simultaneous};
use cluster::{AttackCluster, AttackConfig};
use common::agent::AgentKind;
use common::cgroup::MemoryCgroup;
use large_cluster::{LOADS, LargeCluster};
use single_messages::SINGLE_MESSAGE_ATTACKS;

/// If this environment variable is set, only the cases whose names contain its value run.
const CASE_FILTER_ENV: &str = "BYSTANDER_CASE";
/// If this environment variable is set, the agents' logs are copied to the directory that it names.
const LOG_DIR_ENV: &str = "BYSTANDER_LOGS";
/// The victim's memory limit in a comparison. It protects the machine, because some attacks make
/// Serf allocate several GiB.
const COMPARISON_MEMORY_BYTES_MAX: u64 = 8 << 30;

/// Whether `CASE_FILTER_ENV` lets the case, load or attack with this name run.
fn is_selected(name: &str) -> bool {
    std::env::var(CASE_FILTER_ENV).map_or(true, |filter| name.contains(&filter))
}

/// Runs the selected cases against one agent, prints the results table, and fails if any invariant
/// was violated.
fn run_attack_cases(
    title: &str,
    config: AttackConfig<'_>,
    cases: impl IntoIterator<Item = &'static AttackCase>,
) {
    let mut selected_cases = cases
        .into_iter()
        .filter(|case| is_selected(case.name))
        .peekable();
    if selected_cases.peek().is_none() {
        return;
    }
    let cluster = AttackCluster::start(AgentKind::Serfling, config);
    let mut table = String::new();
    let mut violation_count = 0;
    let mut worst_latency = Duration::ZERO;
    println!("{title}\n{TABLE_HEADER}");
    for case in selected_cases {
        let outcome = case.run(&cluster, case::ATTEMPTS_MAX);
        violation_count += outcome.violations.len();
        worst_latency = worst_latency.max(outcome.latency.worst_adjusted);
        println!("{outcome}");
        table += &format!("{outcome}\n");
    }
    println!("{title}: worst latency {worst_latency:.1?}");
    if let Ok(dir) = std::env::var(LOG_DIR_ENV) {
        cluster.save_logs(dir.as_ref());
    }
    assert_eq!(violation_count, 0, "{title}\n{TABLE_HEADER}\n{table}");
}

const ENCRYPTED: AttackConfig<'_> = AttackConfig {
    encrypted: true,
    arguments: &[],
    shell_setup: "",
};
const PLAINTEXT: AttackConfig<'_> = AttackConfig {
    encrypted: false,
    ..ENCRYPTED
};

/// The cases that run by default: fast ones, one for each kind of limit.
const SAMPLE_CASE_NAMES: &[&str] = &[
    "400 unique member filters",
    "event stream with 80,000 filters",
    "500 clients that send garbage",
    "128 HTTP request bodies in one-byte chunks",
    "128 HTTP clients that list members and never read",
    "20,000 DNS ANY questions for all members",
    "DNS questions with names of up to 32,000 labels",
    "queries with 33 expensive filters",
    "packet of 692 queries with an oversized regex",
    "100 concurrent clients with an oversized regex",
    "100 concurrent clients that join 3000 hostnames",
    "100 concurrent HTTP requests with 64 parameters",
    "5000 events with the same Lamport time",
    "5000 suspect and dead messages about all nodes",
    "dead messages near the maximum incarnation",
    "push/pull with 200,000 unknown member names",
    "20 streams of 25 KB that decompress to 64 KB nodes",
    "20,000 malformed packets",
    "20,000 pings for unknown nodes",
    "1200 streams that stall in the header",
    "forged leave intents for all nodes",
    "leave intent that ties with the peer's refutation",
];

#[test]
#[ignore = "needs serf"]
fn sample_attacks_do_not_stall_agent() {
    let case_groups = [
        rpc::CASES,
        http::CASES,
        dns::CASES,
        plaintext::CASES,
        plaintext::SLOW_RECOVERY_CASES,
        simultaneous::CASES,
    ];
    let cases: Vec<&AttackCase> = SAMPLE_CASE_NAMES
        .iter()
        .map(|name| {
            let mut cases = case_groups.into_iter().flatten();
            let named_case = cases.find(|case| case.name == *name);
            named_case.unwrap_or_else(|| panic!("no case is named {name}"))
        })
        .collect();
    run_attack_cases("sample of attacks", PLAINTEXT, cases);
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn rpc_attacks_do_not_stall_agent() {
    run_attack_cases("RPC clients", ENCRYPTED, rpc::CASES);
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn http_attacks_do_not_stall_agent() {
    run_attack_cases("HTTP clients", PLAINTEXT, http::CASES);
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn simultaneous_expensive_requests_do_not_stall_agent() {
    run_attack_cases("concurrent clients", PLAINTEXT, simultaneous::CASES);
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn dns_attacks_do_not_stall_agent() {
    run_attack_cases("DNS clients", PLAINTEXT, dns::CASES);
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn unencrypted_gossip_attacks_do_not_stall_agent() {
    run_attack_cases(
        "non-members on an unencrypted gossip port",
        PLAINTEXT,
        plaintext::CASES,
    );
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn gossip_floods_do_not_stall_agent() {
    run_attack_cases(
        "floods on an unencrypted gossip port",
        PLAINTEXT,
        plaintext::SLOW_RECOVERY_CASES,
    );
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn encrypted_gossip_attacks_do_not_stall_agent() {
    run_attack_cases("encrypted gossip port", ENCRYPTED, encrypted::CASES);
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn malicious_members_do_not_stall_agent() {
    run_attack_cases("malicious members", ENCRYPTED, members::CASES);
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn latency_is_bounded_with_16000_members() {
    let mut loads = LOADS
        .iter()
        .filter(|load| is_selected(load.name))
        .peekable();
    if loads.peek().is_none() {
        return;
    }
    let cluster = LargeCluster::start();
    println!(
        "{:<56} {:>8} {:>8} {:>8}  worst latency in ms",
        "load", "RPC", "HTTP", "DNS"
    );
    let mut slow_loads = Vec::new();
    for load in loads {
        let is_within_limit = |latency: &ObservedLatency| latency.is_within(load.latency_max());
        let mut latencies = cluster.measure_latency_under_load(load);
        // Retry and keep the best result, because a delay caused by the machine does not recur.
        for _ in 1..case::ATTEMPTS_MAX {
            if latencies.iter().all(is_within_limit) {
                break;
            }
            let retry_latencies = cluster.measure_latency_under_load(load);
            for (latency, retry) in latencies.iter_mut().zip(retry_latencies) {
                latency.worst_adjusted = latency.worst_adjusted.min(retry.worst_adjusted);
                latency.all_served &= retry.all_served;
            }
        }
        let columns =
            latencies.map(|latency| format!("{:>8.1}", latency.worst_adjusted.as_secs_f64() * 1e3));
        println!(
            "{:<56} {}  {}",
            load.name,
            columns.join(" "),
            cluster.take_memory_summary()
        );
        if !latencies.iter().all(is_within_limit) {
            slow_loads.push(load.name);
        }
    }
    assert!(
        slow_loads.is_empty(),
        "latency limit exceeded: {slow_loads:#?}"
    );
}

/// Each attack is repeated, because the worst of several latencies is more informative than a
/// single sample.
#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn single_message_cannot_stall_agent_with_16000_members() {
    let mut attacks = SINGLE_MESSAGE_ATTACKS
        .iter()
        .filter(|(name, _)| is_selected(name))
        .peekable();
    if attacks.peek().is_none() {
        return;
    }
    let cluster = LargeCluster::start();
    let mut slow_attacks = Vec::new();
    for (name, build_message) in attacks {
        let latency = cluster.measure_latency_under_attack(*build_message);
        println!(
            "{name:<44} {:>8.1} ms",
            latency.worst_adjusted.as_secs_f64() * 1e3
        );
        if !latency.is_within(case::latency_max()) {
            slow_attacks.push(*name);
        }
    }
    assert!(
        slow_attacks.is_empty(),
        "latency limit exceeded: {slow_attacks:#?}"
    );
}

/// Runs the cases against serfling and against Serf, and prints the results without asserting
/// anything. The rule is the same for both: one attempt, on a new agent, under a memory limit.
fn print_comparison(title: &str, config: AttackConfig<'_>, cases: &[AttackCase]) {
    for case in cases {
        if !is_selected(case.name) {
            continue;
        }
        for kind in [AgentKind::Serfling, AgentKind::GoSerf] {
            let cgroup = MemoryCgroup::create(COMPARISON_MEMORY_BYTES_MAX);
            let shell_setup = match &cgroup {
                Some(cgroup) => cgroup.shell_command_to_enter(),
                None => {
                    println!("warning: no memory limit, because this user cannot create a cgroup");
                    String::new()
                }
            };
            let config = AttackConfig {
                shell_setup: &shell_setup,
                ..config
            };
            let cluster = AttackCluster::start(kind, config);
            let outcome = case.run(&cluster, 1);
            println!("{title}, {kind:?}: {outcome}");
        }
    }
}

#[test]
#[ignore = "manual: run with `tests/task attacks --serf`"]
fn compare_with_serf_under_rpc_attacks() {
    print_comparison("RPC clients", ENCRYPTED, rpc::CASES);
}

#[test]
#[ignore = "manual: run with `tests/task attacks --serf`"]
fn compare_with_serf_under_unencrypted_gossip_attacks() {
    print_comparison("non-members", PLAINTEXT, plaintext::CASES);
}

#[test]
#[ignore = "manual: run with `tests/task attacks --serf`"]
fn compare_with_serf_under_gossip_floods() {
    print_comparison("floods", PLAINTEXT, plaintext::SLOW_RECOVERY_CASES);
}

#[test]
#[ignore = "manual: run with `tests/task attacks --serf`"]
fn compare_with_serf_under_encrypted_gossip_attacks() {
    print_comparison("encrypted", ENCRYPTED, encrypted::CASES);
    print_comparison("malicious members", ENCRYPTED, members::CASES);
}
