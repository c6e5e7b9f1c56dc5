//! Tests of failure diagnosis. Each case builds the members' reports about the *subject*, the member being diagnosed,
//! and compares the findings, written as `Symptom: Candidate, Candidate`. Semicolons separate findings, and `?` marks a
//! tentative one.

use std::time::Duration;

use super::catalog::Cause;
use super::finding::format_names;
use super::testing::*;
use super::*;
use crate::gossip::diagnostics::journal::AckPath::{self, Late, Relayed};
use crate::gossip::diagnostics::journal::Observation::*;
use crate::gossip::diagnostics::journal::TcpOutcome::{
    self, Closed, ConnectFailed, NoResponse, Refused,
};
use crate::model::MemberStatus;

const UNREACHABLE: &str = "Unreachable: HostDown, LinkDown";
const REFUSED: &str = "ConnectionRefused: AgentStopped, FirewallRejects";
const UNRESPONSIVE: &str = "Unresponsive: Suspended, Overloaded, AddressReused";
const STALLED: &str = "Stalled: Suspended, Overloaded";

/// Diagnoses the subject, and formats the findings in the notation that the module comment describes.
fn format_diagnosis(reports: &[Report]) -> String {
    let summaries = diagnose(SUBJECT, reports).into_iter().map(|finding| {
        let mut symptom = format!("{:?}", finding.symptom);
        symptom.extend(finding.is_tentative.then_some('?'));
        let candidates: Vec<String> = finding
            .candidates
            .iter()
            .map(|cause| format!("{cause:?}"))
            .collect();
        if candidates.is_empty() {
            return symptom;
        }
        format!("{symptom}: {}", candidates.join(", "))
    });
    summaries.collect::<Vec<_>>().join("; ")
}

/// Checks the findings, and two properties that must hold for any reports.
#[track_caller]
fn assert_findings(reports: impl AsRef<[Report]>, expected: &str) {
    let reports = reports.as_ref();
    assert_eq!(format_diagnosis(reports), expected);

    // `why` without a name gets abridged reports, and must reach the same result for a failed member.
    if reports
        .iter()
        .all(|report| report.status == MemberStatus::Failed)
    {
        let abridged: Vec<Report> = reports.iter().map(abridge).collect();
        assert_eq!(format_diagnosis(&abridged), expected, "abridged");
    }
    // Reports are untrusted, so extreme values must not overflow.
    for (first_age, last_age) in [(u32::MAX, u32::MAX), (0, u32::MAX), (u32::MAX, 0)] {
        let mut hostile_reports = reports.to_vec();
        for report in &mut hostile_reports {
            (report.peer_count, report.degraded_peer_count) = (u32::MAX, u32::MAX);
            report.agent.live_count = u32::MAX;
            for record in &mut report.records {
                (record.first_age, record.last_age) = (first_age, last_age);
                record.count = u32::MAX;
            }
        }
        for finding in diagnose(SUBJECT, &hostile_reports) {
            assert!(!finding.to_string().is_empty());
        }
    }
}

/// The report as it arrives in a summary of a hundred failed members.
fn abridge(report: &Report) -> Report {
    let mut report = report.clone();
    report.records.sort_by_key(|record| record.last_age);
    let reporter = report.reporter.clone();
    // The 100 subjects share 950 bytes, about the capacity of one query response.
    let payload = Report::encode_summary(std::iter::repeat_n(report, 100), 950);
    Report::decode(&reporter, None, &payload).remove(0)
}

/// A probe that failed 9 seconds ago with this outcome, and the resulting failure.
fn failure_records(tcp: TcpOutcome) -> Vec<Record> {
    vec![once(9, unacked(tcp)), once(5, failed())]
}

/// An outage with this outcome that began 50 seconds ago and ended 5 seconds ago.
fn past_outage(tcp: TcpOutcome) -> Report {
    let records = [
        once(50, unacked(tcp)),
        once(45, failed()),
        once(5, Recovered),
    ];
    alive("n1", records)
}

#[test]
fn member_without_problems_has_no_findings() {
    assert_findings([alive("n1", [])], "");
    assert_findings([alive("n1", []), alive(SUBJECT, [])], "");
}

#[test]
fn tcp_outcome_determines_symptom_of_failed_member() {
    for (tcp, expected) in [
        (ConnectFailed, UNREACHABLE),
        (Refused, REFUSED),
        (NoResponse, UNRESPONSIVE),
        (Closed, "ForeignListener: AddressReused, WrongRemoteKey"),
        (TcpOutcome::KeyMismatch, "KeyMismatch: WrongRemoteKey"),
        (TcpOutcome::Rejected, "Rejected"),
    ] {
        assert_findings([down("n1", failure_records(tcp))], expected);
        // A member that did not probe the subject itself learns the outcome from the suspect message.
        let suspicion = once(9, Suspected("n2".into(), tcp));
        assert_findings([down("n1", [suspicion, once(5, failed())])], expected);
    }
}

#[test]
fn response_from_host_explains_concurrent_timeouts() {
    let reports = [
        down("n1", failure_records(ConnectFailed)),
        down("n2", failure_records(Refused)),
    ];
    assert_findings(reports, REFUSED);
}

#[test]
fn failure_without_evidence_is_unconfirmed() {
    assert_findings([down("n1", [once(5, failed())])], "Unconfirmed");
    assert_findings([down("n1", [])], "Unconfirmed?");
    let refuted = [
        once(9, Suspected("n2".into(), ConnectFailed)),
        once(8, Refuted),
    ];
    assert_findings([alive("n1", refuted)], "Unconfirmed");
}

#[test]
fn suspected_member_needs_several_timeouts_but_only_one_refusal() {
    assert_findings([alive("n1", [once(1, unacked(Refused))])], REFUSED);
    let timeouts = |count| [alive("n1", [repeated(count, 4, 1, unacked(ConnectFailed))])];
    assert_findings(timeouts(2), "Degraded?: PacketLoss, LinkDown, HostDown");
    assert_findings(timeouts(3), &format!("{UNREACHABLE}, PacketLoss"));
}

#[test]
fn only_latest_incident_is_diagnosed() {
    let mut records = failure_records(ConnectFailed);
    records.push(once(600, NameConflict(Box::new((addr(4), addr(9))))));
    records.push(once(500, PushPullFailed(Refused)));
    assert_findings([down("n1", records)], UNREACHABLE);

    let hours_ago = [
        once(10_800, acked(Relayed)),
        once(10_795, unacked(ConnectFailed)),
        once(10_790, failed()),
    ];
    assert_findings([down("n1", hours_ago)], UNREACHABLE);
}

#[test]
fn leave_and_removal_are_distinguished() {
    let left = |records: Vec<Record>| Report {
        status: MemberStatus::Left,
        ..alive("n1", records)
    };
    assert_findings(
        [left(vec![once(5, Left), once(4, unacked(Refused))])],
        "Left",
    );
    assert_findings(
        [left(vec![once(5, RemovedLocally), once(5, Left)])],
        "Removed",
    );
    let crashed = vec![
        once(60, unacked(Refused)),
        once(50, failed()),
        once(5, Removed),
    ];
    assert_findings([left(crashed)], &format!("Removed; {REFUSED}"));
}

#[test]
fn self_report_reveals_restart_and_reboot() {
    let rejoined =
        |membership_secs: u32| alive("n1", [once(4, JoinIntent(membership_secs * 1000))]);
    let suspected = alive("n1", [once(9, unacked(Refused)), once(7, Refuted)]);
    for (peer, (agent_uptime, host_uptime), expected) in [
        (past_outage(ConnectFailed), (8, 30), "Rebooted"),
        (past_outage(Refused), (8, 30), "Rebooted"),
        (past_outage(ConnectFailed), (8, 9000), "Restarted"),
        (suspected, (8, 9000), "Restarted"),
        // No probe failed, so only the join intent reveals the restart.
        (rejoined(60), (5, 9000), "Restarted"),
        (rejoined(60), (5, 9), "Rebooted"),
        // The join intent of a first start was delayed, or the agent joined again without restarting.
        (rejoined(4), (9, 9000), ""),
        (rejoined(600), (500, 9000), ""),
    ] {
        let subject = alive(SUBJECT, []).with_uptime(agent_uptime, host_uptime);
        assert_findings([peer, subject], expected);
    }
}

#[test]
fn short_uptime_alone_is_not_a_restart() {
    // The agent's clock stopped while its host was suspended.
    let records = [
        once(900, unacked(ConnectFailed)),
        once(895, failed()),
        once(5, Recovered),
    ];
    let subject = alive(SUBJECT, []).with_uptime(90, 9000);
    assert_findings([alive("n1", records), subject], UNREACHABLE);
}

/// Without the adjustment, a member that responds first would seem to have started after its incident.
#[test]
fn ages_are_adjusted_for_arrival_time() {
    let peer = alive("n1", [once(10, unacked(Refused)), once(8, Refuted)]);
    let subject = alive(SUBJECT, []).with_uptime(9, 9000);
    assert_findings([peer.clone(), subject.clone()], "Restarted");
    let reports = [peer, subject.aged_by(Duration::from_secs(4))];
    assert_findings(
        reports,
        "ConnectionRefused: DuplicateAddress, FirewallRejects",
    );
}

#[test]
fn self_report_narrows_candidates_of_past_outage() {
    assert_findings([past_outage(ConnectFailed)], UNREACHABLE);
    assert_findings([past_outage(NoResponse)], UNRESPONSIVE);
    for (tcp, records, expected) in [
        (ConnectFailed, vec![], "Unreachable: Suspended, LinkDown"),
        (
            ConnectFailed,
            vec![once(8, Isolated(false))],
            "Unreachable: LinkDown",
        ),
        (NoResponse, vec![once(6, Stalled(45_000))], STALLED),
    ] {
        assert_findings([past_outage(tcp), alive(SUBJECT, records)], expected);
    }
}

#[test]
fn short_stall_does_not_hide_lasting_fault() {
    let tcp_only = alive("n1", [repeated(9, 9, 1, acked(AckPath::Tcp))]);
    let stalled = alive(SUBJECT, [once(5, Stalled(600))]).with_degraded_peers(3);
    assert_findings([tcp_only, stalled], "Degraded: UdpBlocked");
}

#[test]
fn stale_conflict_after_move_is_not_a_name_conflict() {
    let addrs = || Box::new((addr(4), addr(9)));
    let conflict_at = |age| once(age, NameConflict(addrs()));
    let moved = || once(30, AddressChanged(addrs()));
    assert_findings([alive("n1", [conflict_at(5)])], "NameConflict");
    let records = [conflict_at(27), moved(), once(29, unacked(ConnectFailed))];
    assert_findings([alive("n1", records)], "AddressChanged");
    assert_findings(
        [alive("n1", [conflict_at(5), moved()])],
        "NameConflict; AddressChanged",
    );
}

#[test]
fn misdirected_pings_reveal_shared_address() {
    let reports = [
        down("n1", failure_records(Closed)),
        down("n2", [once(9, MisdirectedPing)]),
    ];
    assert_findings(reports, "AddressInUse: AddressReused, DuplicateAddress");
    // The subject still sends pings, but the other member receives the acks.
    let records = [
        once(30, MisdirectedPing),
        once(25, failed()),
        repeated(5, 28, 1, HeardFrom(addr(4))),
    ];
    assert_findings(
        [down("n2", records)],
        "AddressInUse: AddressReused, DuplicateAddress",
    );
    let reports = [alive("n2", [once(7, MisdirectedPing)]), alive(SUBJECT, [])];
    assert_findings(reports, "AddressInUse: DuplicateAddress");
}

#[test]
fn pings_from_failed_member_reveal_one_way_path() {
    let with_ping = |tcp, age, source| {
        let mut records = failure_records(tcp);
        records.push(once(age, HeardFrom(source)));
        [down("n1", records)]
    };
    assert_findings(
        with_ping(ConnectFailed, 8, addr(4)),
        "OneWay: InboundBlocked, DuplicateAddress",
    );
    assert_findings(
        with_ping(Refused, 8, addr(4)),
        "OneWay: InboundBlocked, DuplicateAddress",
    );
    let expected = "OneWay: WrongAdvertiseAddress, InboundBlocked";
    assert_findings(with_ping(ConnectFailed, 8, addr(9)), expected);
    // A member that has just resumed has had no time to ack yet.
    assert_findings(with_ping(NoResponse, 1, addr(4)), UNRESPONSIVE);
    // The member recovered after that ping, and was killed later.
    let mut records = failure_records(Refused);
    records.extend([once(49, HeardFrom(addr(4))), once(48, Refuted)]);
    assert_findings([down("n1", records)], REFUSED);
}

#[test]
fn pings_at_each_start_of_crashing_agent_are_not_a_one_way_path() {
    let records = [
        repeated(3, 16, 5, unacked(Refused)),
        repeated(3, 12, 0, failed()),
        repeated(2, 11, 6, HeardFrom(addr(4))),
        repeated(2, 11, 6, Recovered),
    ];
    assert_findings([down("n1", records)], REFUSED);
}

#[test]
fn fault_after_kill_gets_its_own_finding() {
    let killed_then = |observation| {
        let records = [
            once(50, unacked(Refused)),
            once(45, failed()),
            repeated(9, 25, 3, observation),
        ];
        [down("n1", records)]
    };
    let expected = format!("ForeignListener: AddressReused, WrongRemoteKey; {REFUSED}");
    assert_findings(killed_then(PushPullFailed(Closed)), &expected);
    let other_port = (addr(4).ip(), 7999).into();
    let expected = format!("OneWay: InboundBlocked, WrongAdvertiseAddress; {REFUSED}");
    assert_findings(killed_then(HeardFrom(other_port)), &expected);
    let expected = format!("KeyMismatch: WrongRemoteKey; {REFUSED}");
    assert_findings(killed_then(Undecryptable), &expected);
}

#[test]
fn key_mismatch_implicates_smaller_side() {
    let report = down("n1", [repeated(5, 20, 1, Undecryptable)]);
    let (local, remote) = (Cause::WrongLocalKey, Cause::WrongRemoteKey);
    for (report, expected) in [
        (report.clone(), vec![remote]),
        (report.clone().with_all_peers_lost(4), vec![local]),
        (report.with_all_peers_lost(1), vec![local, remote]),
    ] {
        assert_eq!(diagnose(SUBJECT, &[report])[0].candidates, expected);
    }
}

#[test]
fn isolated_reporter_does_not_diagnose_subject() {
    for (receives_pings, expected) in [
        (false, "Isolated: ObserverNetwork, PeersDown"),
        (true, "Isolated: ObserverNetwork"),
    ] {
        let mut report = down("n1", failure_records(ConnectFailed));
        report.agent.isolation = Some(Isolation {
            age: 9000,
            receives_pings,
        });
        assert_findings([report], expected);
    }
}

#[test]
fn observer_that_lost_most_peers_is_a_candidate() {
    let cut_off = down("n1", failure_records(ConnectFailed)).with_degraded_peers(3);
    let expected = "Unreachable: Partition, HostDown, LinkDown, ObserverNetwork";
    assert_findings([cut_off], expected);

    let lossy = alive("n1", [repeated(5, 30, 9, acked(Relayed))]).with_degraded_peers(3);
    let bystander = alive("n2", []).with_degraded_peers(1);
    assert_findings(
        [lossy, bystander],
        "PeersFailing: ObserverNetwork, PeersDown",
    );
}

#[test]
fn widespread_trouble_threshold_is_capped_in_large_clusters() {
    for (peer_count, degraded, expected) in
        [(4, 2, false), (4, 3, true), (100, 5, false), (100, 6, true)]
    {
        let report = Report {
            peer_count,
            ..alive("n1", [])
        }
        .with_degraded_peers(degraded);
        assert_eq!(
            report.has_widespread_trouble(),
            expected,
            "{degraded} of {peer_count}"
        );
    }
}

#[test]
fn healthy_member_is_not_blamed_when_all_others_were_suspended() {
    let stalled_peer = |name| alive(name, []).with_stall(5);
    let symptom_texts = |reports: &[Report]| -> Vec<String> {
        let findings = diagnose(SUBJECT, reports);
        findings
            .iter()
            .map(|finding| finding.symptom_text())
            .collect()
    };

    // The subject is the healthy member.
    let healthy = alive(SUBJECT, [repeated(3, 17, 6, Isolated(false))]).with_degraded_peers(3);
    let reports = [
        healthy.clone(),
        stalled_peer("n1"),
        stalled_peer("n2"),
        stalled_peer("n3"),
        stalled_peer("n4"),
    ];
    let expected = ["other members (n1, n2, n3 and n4) stalled for up to 15.0 s"];
    assert_eq!(symptom_texts(&reports), expected);
    // Members whose clocks stopped with them cannot report a stall, so both explanations remain.
    assert_findings(
        [healthy, alive("n1", [])],
        "PeersFailing: ObserverNetwork, PeersDown",
    );

    // The subject is one of the suspended members.
    let records = [
        once(18, unacked(NoResponse)),
        once(12, failed()),
        once(4, Recovered),
    ];
    let reports = [
        alive("n1", records).with_degraded_peers(3),
        alive(SUBJECT, [once(5, Stalled(15_000))]).with_stall(5),
        stalled_peer("n2"),
        stalled_peer("n3"),
        stalled_peer("n4"),
    ];
    let expected = [
        "the agent stalled for up to 15.0 s",
        "other members (n2, n3 and n4) stalled for up to 15.0 s",
    ];
    assert_eq!(symptom_texts(&reports), expected);
}

#[test]
fn repeated_outages_suggest_flapping_link_before_packet_loss() {
    let outages = || {
        vec![
            repeated(12, 55, 8, unacked(ConnectFailed)),
            repeated(5, 48, 3, DirectAck(80)),
        ]
    };
    assert_findings(
        [alive("n1", outages())],
        "Degraded: LinkFlapping, PacketLoss",
    );
    // Under heavy loss, some fallbacks and handshakes succeed.
    let mut records = outages();
    records.extend([
        repeated(6, 50, 9, acked(Relayed)),
        once(20, unacked(NoResponse)),
    ]);
    assert_findings([alive("n1", records)], "Degraded: PacketLoss, LinkFlapping");
    // The cable was finally left unplugged.
    let records = [
        repeated(12, 155, 108, unacked(ConnectFailed)),
        repeated(4, 148, 115, DirectAck(80)),
        repeated(4, 149, 116, HeardFrom(addr(4))),
        once(104, failed()),
    ];
    let expected = format!("{UNREACHABLE}, LinkFlapping, PacketLoss");
    assert_findings([down("n1", records)], &expected);
}

#[test]
fn degraded_connectivity_candidates_narrow_with_more_samples() {
    let tcp_only = |count| repeated(count, 20, 1, acked(AckPath::Tcp));
    let relayed = |count| repeated(count, 20, 1, acked(Relayed));
    let large = |count| repeated(count, 20, 1, probe(AckPath::Tcp, TcpOutcome::Acked, 900));
    let direct = |count| repeated(count, 18, 2, DirectAck(90));
    let push_pull = |count, tcp| repeated(count, 30, 3, PushPullFailed(tcp));
    let late_after_timeout = vec![
        repeated(5, 20, 2, unacked(ConnectFailed)),
        repeated(5, 19, 1, acked(Late)),
    ];
    // `large` probes are 900-byte pings that were acked only over TCP.
    for (records, expected) in [
        (vec![tcp_only(1)], "Degraded?: UdpBlocked, PacketLoss"),
        (vec![tcp_only(4)], "Degraded: UdpBlocked, PacketLoss"),
        (vec![tcp_only(6)], "Degraded: UdpBlocked"),
        (vec![tcp_only(4), large(2)], "Degraded: UdpBlocked"),
        (
            vec![tcp_only(9), repeated(4, 15, 3, unacked(NoResponse))],
            "Degraded: UdpBlocked",
        ),
        (vec![relayed(7)], "Degraded: BrokenPath, PacketLoss"),
        (vec![relayed(8)], "Degraded: BrokenPath"),
        (vec![relayed(4), direct(2)], "Degraded: PacketLoss"),
        // Under a steady stream of events, every ping is large.
        (vec![large(9)], "Degraded: UdpBlocked, LargePacketsDropped"),
        (vec![large(4), direct(4)], "Degraded: LargePacketsDropped"),
        (
            vec![push_pull(1, NoResponse)],
            "Degraded: LargePacketsDropped",
        ),
        (
            vec![relayed(1), direct(1), push_pull(1, NoResponse)],
            "Degraded: LargePacketsDropped, PacketLoss",
        ),
        (
            vec![relayed(1), direct(1), push_pull(2, NoResponse)],
            "Degraded: LargePacketsDropped",
        ),
        (vec![push_pull(1, ConnectFailed)], "Degraded: TcpBlocked"),
        (vec![push_pull(2, Refused)], "Degraded: TcpBlocked"),
        (
            vec![once(3, PushPullFailed(Refused))],
            "Degraded?: TcpBlocked, AgentStopped",
        ),
        (
            vec![repeated(4, 20, 1, acked(Late))],
            "Degraded: HighLatency",
        ),
        (late_after_timeout, "Degraded: HighLatency"),
    ] {
        assert_findings([alive("n1", records)], expected);
    }
}

#[test]
fn subject_that_reaches_everyone_suggests_stateful_firewall() {
    let records = [
        repeated(4, 20, 9, acked(Relayed)),
        once(8, DirectAck(90)),
        repeated(2, 20, 7, PushPullFailed(ConnectFailed)),
    ];
    assert_findings(
        [alive("n1", records), alive(SUBJECT, [])],
        "Degraded: InboundBlocked, BrokenPath, PacketLoss",
    );
}

#[test]
fn one_line_text_states_evidence_direction_and_candidates() {
    let report = Report {
        receives_from_subject: Some(true),
        ..alive("n1", [repeated(4, 20, 1, acked(Relayed))])
    };
    let expected = "connectivity from n1 to the node was degraded (4 probes succeeded only indirectly, \
        packets from the node still arrive): the direct path between these hosts is blocked, or there is random packet loss";
    assert_eq!(diagnose(SUBJECT, &[report])[0].to_string(), expected);
}

#[test]
fn long_names_and_lists_are_truncated() {
    let long_name = "é".repeat(65);
    let expected = format!("{}… and b", "é".repeat(64));
    assert_eq!(format_names(&[&long_name, "b"]), expected);
    let expected = "a, a, a, a, a, a, a, a and 2 more";
    assert_eq!(format_names(&["a"; 10]), expected);
}

#[test]
fn node_without_members_has_no_peers() {
    assert_findings(
        [Report {
            peer_count: 0,
            ..alive(SUBJECT, [])
        }],
        "NoPeers",
    );
}
