//! Table-driven tests: each case lists the members' reports about n3, and the expected cause.
//!
//! Reports are separated by `/`. Each report starts with the reporter's name and its view of n3's status. `!` marks a reporter
//! that also had trouble with most other members, and `0` a reporter without peers. `+` and `-` mark whether a reporter whose
//! packets to n3 are lost receives packets from n3. The reporter's own condition follows, in seconds, as in `started=50`. The
//! remarks come last, each with its age in seconds: `x2` marks a repeated remark, and `20..3` a remark that first occurred 20
//! seconds ago.

use std::time::Duration;

use super::*;
use crate::gossip::diagnostics::journal::{AckPath, DegradedProbe, TcpOutcome};
use crate::model::MemberStatus;
use crate::why::{Record, Run};

const CASES: &[(&str, &str)] = &[
    // The node is down.
    ("n1 failed: 9 silent down, 5 failed", "unreachable"),
    (
        "n1 failed: 9 silent down, 5 failed / n2 failed: 8 silent refused",
        "agent-stopped",
    ),
    ("n1 failed: 9 silent mute, 5 failed", "agent-unresponsive"),
    ("n1 failed: 9 silent key, 5 failed", "key-mismatch"),
    ("n1 failed: 9 silent closed, 5 failed", "foreign-service"),
    (
        "n1 failed: 9 silent refuses, 5 failed",
        "agent-rejects-peers",
    ),
    // The host was off and has booted since, or vice versa.
    (
        "n1 failed: 99 silent down, 95 failed, 1 stream refused",
        "agent-stopped",
    ),
    (
        "n1 failed: 99 silent refused, 95 failed, 1 stream down",
        "unreachable",
    ),
    // Older remarks belong to a different incident.
    (
        "n1 failed: 600 claimed, 500 stream refused, 9 silent down, 5 failed",
        "unreachable",
    ),
    ("n1 failed!: 9 silent down, 5 failed", "isolated"),
    (
        "n1 failed!: 9 silent down, 5 failed / n2 failed: 8 silent down",
        "unreachable",
    ),
    ("n1 left: 5 left", "left"),
    (
        "n1 left: 60 silent refused, 50 failed, 5 removed",
        "removed",
    ),
    ("n1 left: 5 removed-here, 5 left", "removed"),
    ("n1 left: 99 left, 9 silent down, 5 failed", "unreachable"),
    (
        "n1 failed: 9 silent down, 8 heard 3, 5 failed",
        "inbound-blocked",
    ),
    // The node was suspended and has resumed. Some members already know that it is back.
    (
        "n1 failed: 9 silent mute, 1 heard 3, 5 failed",
        "inconclusive",
    ),
    (
        "n1 alive: 9 silent mute, 5 failed, 0 back / n2 failed: 9 silent mute, 3 heard 3, 5 failed",
        "agent-unresponsive",
    ),
    // The node was suspended while probes were in flight, so its acks arrived late.
    (
        "n1 failed: 99 silent mute, 98 late, 97 refuted, 96 heard 3, 90 failed, 1 stream mute x9",
        "agent-unresponsive",
    ),
    // The node responded after its pings were heard, and then exited.
    (
        "n1 failed: 50 silent down, 49 heard 3, 48 refuted, 9 silent refused, 5 failed",
        "agent-stopped",
    ),
    (
        "n1 failed: 9 silent down, 8 heard 9, 5 failed",
        "address-mismatch",
    ),
    (
        "n1 failed: 9 silent closed, 5 failed / n2 failed: 9 mistaken",
        "address-reused",
    ),
    ("n1 failed: 5 failed", "unconfirmed"),
    ("n1 failed:", "inconclusive"),
    // The node is suspected, and may still respond.
    ("n1 alive: 1 silent refused, 1 suspected", "agent-stopped"),
    ("n1 alive: 2 silent down x2, 1 suspected", "inconclusive"),
    // More failed probes make the same evidence conclusive.
    ("n1 alive: 2 silent down x4, 1 suspected", "unreachable"),
    // Suspect messages carried the TCP outcomes of other members.
    ("n1 failed: 9 suspected refused, 5 failed", "agent-stopped"),
    ("n1 failed: 9 suspected down, 5 failed", "unreachable"),
    // The node failed three hours ago, and its host is now up or down.
    (
        "n1 failed: 10800 silent down, 10790 failed, 2 stream down x900",
        "unreachable",
    ),
    (
        "n1 failed: 10800 silent refused, 10790 failed, 2 stream refused x900",
        "agent-stopped",
    ),
    (
        "n1 failed: 10800 relayed, 10795 silent down, 10790 failed, 2 stream down x9",
        "unreachable",
    ),
    // Another cluster has taken over the address.
    (
        "n1 failed: 50 silent refused, 45 failed, 5 stream closed x9",
        "foreign-service",
    ),
    // Packet loss makes the node appear failed.
    (
        "n1 failed: 50 relayed, 60 silent down, 40 silent mute, 30 failed",
        "packet-loss",
    ),
    (
        "n1 failed: 50 silent down, 45 silent mute, 30 failed",
        "packet-loss",
    ),
    // Two hosts share the address.
    (
        "n1 failed: 50 back, 9 silent closed, 5 failed / n2 failed: 60 mistaken x50",
        "address-conflict",
    ),
    (
        "n1 alive: 9 silent closed, 8 refuted / n2 alive: 7 mistaken / n3 alive:",
        "address-conflict",
    ),
    // The reporter is at fault.
    ("n1 failed! alone=9: 9 silent down, 5 failed", "isolated"),
    ("n1 alive alone=9: 3 silent down", "isolated"),
    ("n3 alive alone=9:", "isolated"),
    ("n1 alive!: / n3 alive!:", "isolated"),
    // The node has recovered and reports the cause itself.
    (
        "n1 alive: 50 silent down, 45 failed, 5 back / n3 alive started=8 booted=30:",
        "host-rebooted",
    ),
    (
        "n1 alive: 50 silent refused, 45 failed, 5 back / n3 alive started=8 booted=30:",
        "host-rebooted",
    ),
    (
        "n1 alive: 50 silent down, 45 failed, 5 back / n3 alive started=8 booted=9000:",
        "agent-stopped",
    ),
    (
        "n1 alive: 50 silent down, 45 failed, 5 back / n3 alive: 8 unanswered",
        "unreachable",
    ),
    (
        "n1 alive: 50 silent down, 45 failed, 5 back / n3 alive:",
        "unreachable",
    ),
    (
        "n1 alive: 50 silent refused, 45 failed, 5 back / n3 alive:",
        "connections-refused",
    ),
    // The restart happened long after the incident.
    (
        "n1 alive: 9000 silent down, 8990 failed, 8000 back / n3 alive started=60 booted=99999:",
        "unreachable",
    ),
    // No member noticed the restart.
    (
        "n1 alive: 4 joined 60 / n3 alive started=5 booted=9000:",
        "agent-stopped",
    ),
    (
        "n1 alive: 4 joined 60 / n3 alive started=5 booted=9:",
        "host-rebooted",
    ),
    (
        "n1 alive: 4 joined 600 / n3 alive started=500 booted=9000:",
        "healthy",
    ),
    // The node started only once, and its join intent was delayed.
    (
        "n1 alive: 4 joined 4 / n3 alive started=9 booted=9000:",
        "healthy",
    ),
    // The node was suspended for longer than its previous uptime.
    (
        "n1 alive: 900 silent down, 895 failed, 5 back / n3 alive started=90 booted=9000:",
        "unreachable",
    ),
    // The node sends no report, like a Serf agent.
    ("n1 alive: 50 silent down, 45 failed, 5 back", "unreachable"),
    (
        "n1 alive: 50 silent refused, 45 failed, 5 back",
        "agent-stopped",
    ),
    (
        "n1 alive: 50 silent mute, 45 failed, 5 back",
        "agent-unresponsive",
    ),
    // All other members were suspended.
    (
        "n1 alive! held=15: 9 silent mute / n2 alive! held=15: / n3 alive!: 9 suspected",
        "faulty-observer",
    ),
    // The node loses packets, and therefore suspects all other members.
    (
        "n1 alive: 50 relayed x3, 45 direct, 20 silent down, 18 refuted / n2 alive: 40 relayed, 25 direct / n3 alive!: 9 unanswered",
        "packet-loss",
    ),
    (
        "n1 alive: 50 relayed x3, 55 silent mute, 45 silent down, 40 failed, 35 back / n3 alive!: 44 unanswered",
        "packet-loss",
    ),
    // The node is alive.
    ("n1 alive:", "healthy"),
    ("n1 alive: / n3 alive:", "healthy"),
    ("n3 alive!:", "isolated"),
    ("n3 alive0:", "no-peers"),
    (
        "n1 alive: 9 silent mute, 5 refuted / n3 alive: 5 held-up, 9 suspected",
        "stalled",
    ),
    (
        "n1 alive!: 9 silent down, 9 suspected / n2 alive: 9 suspected / n3 alive: 9 suspected",
        "faulty-observer",
    ),
    (
        "n1 alive: 9 silent refused, 5 failed, 1 back / n3 alive started=2:",
        "agent-stopped",
    ),
    (
        "n1 alive: 9 suspected, 8 refuted / n3 alive:",
        "unconfirmed",
    ),
    // The node restarted before any member declared it failed.
    (
        "n1 alive: 9 silent refused, 9 suspected, 8 refuted / n3 alive started=8:",
        "agent-stopped",
    ),
    // A short stall does not explain a lasting problem.
    ("n1 alive: 5 tcp x9 / n3 alive: 5 late-turn", "udp-blocked"),
    (
        "n1 alive: 5 relayed, 4 direct / n3 alive: 5 late-turn",
        "stalled",
    ),
    ("n1 alive: 5 tcp x6", "udp-blocked"),
    (
        "n1 alive: 90 silent mute, 85 failed, 75 back, 5 tcp x9, 3 silent mute x4 / n3 alive:",
        "udp-blocked",
    ),
    ("n1 alive: 5 tcp", "inconclusive"),
    ("n1 alive: 5 tcp x4", "inconclusive"),
    ("n1 alive-: 5 relayed x8 / n2 alive:", "broken-path"),
    ("n1 alive-: 5 relayed x7 / n2 alive:", "inconclusive"),
    ("n1 alive: 5 relayed / n2 alive: 4 relayed", "inconclusive"),
    ("n1 alive: 5 relayed x2, 4 direct", "inconclusive"),
    ("n1 alive: 5 relayed x4, 4 direct", "packet-loss"),
    (
        "n1 alive: 5 relayed x2, 4 silent down x2, 3 refuted",
        "packet-loss",
    ),
    ("n1 alive: 5 large x2", "inconclusive"),
    ("n1 alive: 5 large x9", "inconclusive"),
    ("n1 alive: 5 large x2, 4 direct", "inconclusive"),
    ("n1 alive: 5 large x2, 5 tcp x4", "udp-blocked"),
    ("n1 alive: 5 large x2, 4 direct x4", "large-packets-dropped"),
    (
        "n1 alive: 9 silent down, 5 relayed, 4 direct, 3 stream mute",
        "packet-loss",
    ),
    (
        "n1 alive: 5 relayed, 4 direct, 3 stream mute",
        "inconclusive",
    ),
    (
        "n1 alive: 5 relayed, 4 direct, 3 stream mute x2",
        "large-packets-dropped",
    ),
    ("n1 alive: 3 stream mute", "large-packets-dropped"),
    ("n1 alive: 5 stream down", "tcp-blocked"),
    // The agent has just exited or restarted, and has not been probed since.
    ("n1 alive: 3 stream refused", "inconclusive"),
    // A Serf agent does not report its start time.
    ("n1 alive: 12..3 stream refused x2", "inconclusive"),
    ("n1 alive: 13..3 stream refused x2", "tcp-blocked"),
    (
        "n1 alive: 3 stream refused / n3 alive started=2:",
        "inconclusive",
    ),
    (
        "n1 alive: 3 stream refused / n3 alive started=60:",
        "tcp-blocked",
    ),
    (
        "n1 alive: 9 relayed x4, 8 direct, 7 stream down x2 / n3 alive:",
        "replies-only",
    ),
    // The CPU was busy at the same time.
    ("n1 alive: 5 stream down / n2 alive: 9 late", "tcp-blocked"),
    ("n1 alive: 5 late", "high-latency"),
    // The acks arrived after the probes had ended.
    (
        "n1 alive: 9 silent down, 8 late, 8 refuted, 5 silent down, 4 late, 3 refuted",
        "high-latency",
    ),
    ("n1 alive: 5 claimed", "name-conflict"),
    (
        "n1 alive: 6 claimed, 5 moved, 4 silent down",
        "address-changed",
    ),
    ("n1 alive: 50 moved, 5 tcp x6", "udp-blocked"),
    ("n1 alive: 30 moved, 27 claimed x22", "address-changed"),
    ("n1 alive: 30 moved, 5 claimed", "name-conflict"),
];

fn addr(last: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, last], 7946))
}

fn probed(answer: AckPath, tcp: TcpOutcome, packet_bytes: u32) -> Observation {
    Observation::DegradedProbe(Box::new(DegradedProbe {
        answer,
        tcp,
        relays: vec!["n4".into()],
        packet_bytes,
    }))
}

fn tcp(word: Option<&&str>) -> TcpOutcome {
    match word {
        Some(&"refused") => TcpOutcome::Refused,
        Some(&"down") => TcpOutcome::ConnectFailed,
        Some(&"mute") => TcpOutcome::NoResponse,
        Some(&"closed") => TcpOutcome::Closed,
        Some(&"key") => TcpOutcome::KeyMismatch,
        Some(&"refuses") => TcpOutcome::Rejected,
        other => panic!("{other:?}"),
    }
}

fn remark(text: &str) -> Record {
    let words: Vec<&str> = text.split_whitespace().collect();
    let more = words.get(2);
    let both = || Box::new((addr(3), addr(9)));
    let note = match words[1] {
        "silent" => probed(AckPath::None, tcp(more), 80),
        "relayed" => probed(AckPath::Relayed, TcpOutcome::NotAttempted, 80),
        "tcp" => probed(AckPath::Tcp, TcpOutcome::Acked, 80),
        "large" => probed(AckPath::Tcp, TcpOutcome::Acked, 900),
        "late" => probed(AckPath::Late, TcpOutcome::Acked, 80),
        "direct" => Observation::DirectAck(90),
        "stream" => Observation::PushPullFailed(tcp(more)),
        "suspected" => Observation::Suspected(
            "n1".into(),
            more.map_or(TcpOutcome::NotAttempted, |_| tcp(more)),
        ),
        "unanswered" => Observation::Isolated(false),
        "refuted" => Observation::Refuted,
        "failed" => Observation::Failed(Some("n1".into())),
        "left" => Observation::Left,
        "removed" => Observation::Removed,
        "removed-here" => Observation::RemovedLocally,
        "back" => Observation::Recovered,
        "joined" => {
            Observation::JoinIntent(more.map_or(0, |before| before.parse::<u32>().unwrap() * 1000))
        }
        "moved" => Observation::AddressChanged(both()),
        "claimed" => Observation::NameConflict(both()),
        "heard" => Observation::PingFrom(addr(more.unwrap().parse().unwrap()).ip()),
        "mistaken" => Observation::MisdirectedPing,
        "held-up" => Observation::Stalled(8000),
        "late-turn" => Observation::Stalled(600),
        other => panic!("{other}"),
    };
    let (first, last) = words[0].split_once("..").unwrap_or((words[0], words[0]));
    let [first, last] = [first, last].map(|age| age.parse::<u32>().unwrap() * 1000);
    let count = words.last().and_then(|word| word.strip_prefix('x'));
    Record {
        first,
        last,
        count: count.map_or(1, |count| count.parse().unwrap()),
        note,
    }
}

fn account(text: &str) -> NodeReport {
    let (head, remarks) = text.split_once(':').unwrap();
    let (from, rest) = head.trim().split_once(' ').unwrap();
    let (status, knows) = rest.split_once(' ').unwrap_or((rest, ""));
    let known = |key: &str| {
        let mut words = knows.split(' ').filter_map(|word| word.split_once('='));
        let seconds = words.find(|(word, _)| *word == key)?.1;
        Some(seconds.parse::<u32>().unwrap() * 1000)
    };
    let hears = [('+', true), ('-', false)];
    let hears = hears.into_iter().find(|(mark, _)| status.contains(*mark));
    NodeReport {
        from: from.to_owned(),
        status: match status.trim_end_matches(['!', '+', '-', '0']) {
            "alive" => MemberStatus::Alive,
            "failed" => MemberStatus::Failed,
            "left" => MemberStatus::Left,
            other => panic!("{other}"),
        },
        addr: Some(addr(3)),
        others: if status.contains('0') { 0 } else { 3 },
        others_degraded: if status.contains('!') { 2 } else { 0 },
        hears_it: hears.map(|(_, hears)| hears),
        run: Run {
            started: known("started").unwrap_or(u32::MAX),
            booted: known("booted"),
            held_up: known("held").unwrap_or_default(),
            failed: if status.contains('!') { 2 } else { 0 },
            unanswered: known("alone").map(|since| (since, false)),
            ..Run::default()
        },
        remarks: remarks
            .split(',')
            .filter(|it| !it.trim().is_empty())
            .map(remark)
            .collect(),
        ..NodeReport::default()
    }
}

#[test]
fn each_case_yields_expected_cause() {
    let mut wrong = Vec::new();
    for (accounts, cause) in CASES {
        let told: Vec<NodeReport> = accounts.split('/').map(account).collect();
        let verdict = judge("n3", &told);
        if verdict.name() != *cause {
            wrong.push(format!("{accounts}: {cause}, not {verdict:?}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// `why` without a name gets shorter reports than `why NAME`, and the reports shrink as more members fail.
#[test]
fn brief_reports_yield_same_cause() {
    let restarted_and_killed = "n1 failed: 9 silent refused, 12 heard 3, 11 refuted, 5 failed";
    let cases = CASES.iter().map(|(accounts, _)| *accounts);
    for accounts in cases.chain([restarted_and_killed]) {
        let whole: Vec<NodeReport> = accounts.split('/').map(account).collect();
        if whole.iter().any(|it| it.status != MemberStatus::Failed) {
            continue;
        }
        for count in [1, 100] {
            let told = whole.iter().flat_map(|account| {
                let mut account = account.clone();
                account.remarks.sort_by_key(|remark| remark.last);
                let from = account.from.clone();
                let all = std::iter::once(("n3".to_owned(), account));
                NodeReport::decode_all(&from, &NodeReport::encode_all(all, count, 950))
            });
            let told: Vec<NodeReport> = told.map(|(_, account)| account).collect();
            let (brief, whole) = (judge("n3", &told), judge("n3", &whole));
            assert_eq!(brief.name(), whole.name(), "{accounts}, of {count}");
        }
    }
}

#[test]
fn each_row_of_the_table_has_a_case() {
    let told = CASES
        .iter()
        .map(|(accounts, _)| accounts.split('/').map(account).collect());
    let told: Vec<Vec<NodeReport>> = told.collect();
    let facts: Vec<Facts<'_>> = told.iter().map(|told| Facts::new("n3", told)).collect();
    let unused = TABLE
        .iter()
        .filter(|row| !facts.iter().any(|facts| row.fits(facts)));
    let unused: Vec<_> = unused.map(|row| (row.must, row.cant)).collect();
    assert!(unused.is_empty(), "{unused:#?}");
}

#[test]
fn extreme_values_do_not_overflow() {
    for (accounts, _) in CASES {
        let mut told: Vec<NodeReport> = accounts.split('/').map(account).collect();
        for account in &mut told {
            (account.others, account.others_degraded) = (u32::MAX, u32::MAX);
            for remark in &mut account.remarks {
                (remark.first, remark.last, remark.count) = (u32::MAX, u32::MAX, u32::MAX);
            }
        }
        let _ = judge("n3", &told).to_string();
    }
}

#[test]
fn verdict_includes_direction_if_known() {
    for (accounts, words) in [
        (
            "n1 alive-: 5 relayed x8",
            "packets between the node and n1 are lost",
        ),
        (
            "n1 alive+: 5 relayed x8",
            "packets from n1 to the node are lost",
        ),
        (
            "n1 alive+: 5 tcp x6",
            "UDP packets sent to the node are lost",
        ),
    ] {
        let verdict = judge("n3", &[account(accounts)]).to_string();
        assert!(verdict.contains(words), "{verdict}");
    }
}

/// Without this adjustment, a member that responds first would seem to have started after its incident.
#[test]
fn report_ages_are_adjusted_for_arrival_time() {
    let late = account("n1 alive: 10 silent refused, 8 refuted");
    let first = account("n3 alive started=9 booted=9000:");
    let verdict = judge("n3", &[late.clone(), first.clone()]);
    assert_eq!(verdict.name(), "agent-stopped");
    let verdict = judge("n3", &[late, first.aged(Duration::from_secs(4))]);
    assert_ne!(verdict.name(), "agent-stopped");
}
