//! Tests of the findings that follow from the members' reports.

use super::finding::FindingKind::{self, *};
use super::testing::*;
use super::*;
use crate::cluster::gossip::diagnostics::observations::{AckPath, Observation, TcpOutcome};

fn kinds(reports: &[Report]) -> Vec<FindingKind> {
    let findings = findings(SUBJECT, reports);
    findings.iter().map(|finding| finding.kind).collect()
}

fn restarted(secs_ago: u64, last_run: LastRun) -> Report {
    Report {
        uptime: secs_ago * 1000,
        last_run,
        ..alive(SUBJECT, [])
    }
}

#[test]
fn records_of_one_kind_are_merged_and_kinds_are_ordered_by_time() {
    let suspicion = Observation::Suspected("n3".into(), TcpOutcome::Refused);
    let reports = [
        alive(
            "n1",
            [
                once(30, unacked(TcpOutcome::Refused)),
                once(9, acked(AckPath::Tcp)),
            ],
        ),
        alive("n2", [once(20, suspicion), once(2, Observation::DirectAck)]),
    ];
    let findings = findings(SUBJECT, &reports);
    let summary: Vec<_> = findings
        .iter()
        .map(|finding| (finding.kind, finding.age, finding.observers.clone()))
        .collect();
    let expected = [
        (TcpOnly, 9000, ["n1"].into()),
        (Refused, 20_000, ["n1", "n3"].into()),
    ];
    assert_eq!(summary, expected);
}

#[test]
fn failure_without_probe_results_has_no_findings() {
    let suspicion = Observation::Suspected("n1".into(), TcpOutcome::NotAttempted);
    assert_eq!(
        kinds(&[down("n2", [once(9, suspicion), once(5, failed())])]),
        []
    );
}

#[test]
fn findings_are_limited_to_latest_incident() {
    let old_noise = once(4000, acked(AckPath::Late));
    let refused = once(3600, unacked(TcpOutcome::Refused));
    assert_eq!(
        kinds(&[alive("n1", [old_noise, refused.clone()])]),
        [Refused]
    );

    // The probes that led to a failure stay, however long the member has been down.
    let key_mismatch = once(1, Observation::Undecryptable);
    let records = [refused.clone(), once(3595, failed()), key_mismatch];
    assert_eq!(kinds(&[down("n1", records)]), [KeyMismatch, Refused]);

    let records = [
        refused,
        once(3590, Observation::Recovered),
        once(3580, failed()),
    ];
    assert!(latest_failed_attempt(SUBJECT, down("n1", records)).is_none());
}

#[test]
fn removal_of_live_member_is_not_reported_as_leave() {
    let bystander = down("n1", [once(5, Observation::Left)]);
    assert_eq!(kinds(std::slice::from_ref(&bystander)), [Left]);
    let remover = down("n2", [once(6, Observation::RemovedLocally)]);
    assert_eq!(kinds(&[bystander, remover]), [Removed]);
}

#[test]
fn removal_of_crashed_member_is_not_reported_as_leave_after_long_suspicion() {
    let removal = once(90, Observation::RemovedLocally);
    let suspicion = once(60, Observation::Suspected("n1".into(), TcpOutcome::Refused));
    let leave = once(5, Observation::Left);
    let records = [removal.clone(), suspicion.clone(), leave.clone()];
    assert_eq!(kinds(&[down("n1", records)]), [Refused, Removed]);

    // A later return does not change how the member had departed.
    let recovery = once(1, Observation::Recovered);
    let records = [removal.clone(), suspicion.clone(), leave.clone(), recovery];
    assert_eq!(kinds(&[alive("n1", records)]), [Refused, Removed]);

    // The member was running, and has left by itself.
    let records = [removal, suspicion, once(50, Observation::Refuted), leave];
    assert_eq!(kinds(&[down("n1", records)]), [Left, Refused, Removed]);
}

#[test]
fn restart_needs_snapshot_or_member_that_saw_rejoin() {
    assert_eq!(kinds(&[restarted(20, LastRun::Killed)]), [Restarted]);
    for (record, is_restart) in [
        (once(19, Observation::Recovered), true),
        (once(19, Observation::JoinIntent(60_000)), true),
        // The first join intent of a new member was delayed.
        (once(15, Observation::JoinIntent(4000)), false),
        // The member returned from a partition without restarting.
        (once(2, Observation::Recovered), false),
    ] {
        let reports = [restarted(20, LastRun::Unknown), alive("n1", [record])];
        assert_eq!(kinds(&reports) == [Restarted], is_restart, "{reports:?}");
    }
}

#[test]
fn long_names_and_lists_are_truncated() {
    let long_name = "é".repeat(65);
    let expected = format!("{}… and b", "é".repeat(64));
    assert_eq!(format_names(&[&long_name, "b"]), expected);
    let expected = "a, a, a, a, a, a, a, a and 2 more";
    assert_eq!(format_names(&["a"; 10]), expected);
}
