//! Tests of the output of `why`. Each test builds the members' reports and checks the text or JSON that is printed.

use std::net::Ipv4Addr;

use super::*;
use crate::gossip::diagnostics::journal::{AckPath, TcpOutcome};
use crate::why::Record;
use crate::why::testing::*;

/// The size limit for an encoded summary, which leaves room for headers in a query response.
const SUMMARY_BYTES_MAX: usize = 950;

fn now() -> ZonedTime {
    // 2026-12-22 at 05:46:23 UTC. The times in the expected output are relative to this instant.
    ZonedTime::utc_from_unix_millis(1_797_918_383_000)
}

fn live_members(names: &[&str]) -> Vec<Member> {
    let member = |name: &&str| Member::alive(*name, Ipv4Addr::LOCALHOST.into(), 7946);
    let mut members: Vec<Member> = names.iter().map(member).collect();
    members.sort_by_key(|member| member.name.to_string());
    members
}

/// The records of a failure `secs_ago` seconds ago, and of the unacked probe and the suspicion four seconds earlier.
fn failure_records(secs_ago: u32, tcp: TcpOutcome) -> Vec<Record> {
    vec![
        once(secs_ago, failed()),
        once(secs_ago + 4, Observation::Suspected("n1".into(), tcp)),
        once(secs_ago + 4, unacked(tcp)),
    ]
}

/// Renders the output of `why db` in a cluster whose live members are `members`.
fn diagnosis_text(reports: impl Into<Vec<Report>>, members: &[&str]) -> String {
    let members = live_members(members);
    let diagnosis = Diagnosis::new(SUBJECT, reports.into(), &members);
    diagnosis.to_view(&now()).render()
}

/// A member's response to `why` without a node name, as it is received: one report for each listed subject.
fn summary_response(from: &str, reports: Vec<(&str, Report)>) -> Vec<Report> {
    let reports = reports.into_iter().map(|(subject, report)| Report {
        subject: subject.to_owned(),
        ..report
    });
    Report::decode(
        from,
        None,
        &Report::encode_summary(reports, SUMMARY_BYTES_MAX),
    )
}

/// Renders the output of `why` without a node name.
fn summary_text(responses: &[Vec<Report>], live_names: &[&str], down_names: &[&str]) -> String {
    let members = live_members(live_names);
    let down_names: Vec<String> = down_names.iter().map(ToString::to_string).collect();
    let diagnoses = diagnose_cluster(responses.concat(), &members, &down_names);
    let views = diagnoses.iter().map(|diagnosis| diagnosis.to_view(&now()));
    format_summary(&Vec::from_iter(views), &down_names)
}

#[test]
fn text_lists_symptom_candidates_and_merged_timeline() {
    let expected = "\
db failed at 05:46:18 (5s ago) and has not returned. The node was unreachable over both UDP and TCP.
Possible causes:
  - The host was down or suspended. Check the host's power and console.
  - The host was cut off from the network. Check its cable, link and address, and any firewalls along the path.

  05:46:14  n1 probed the node: no direct response, TCP connection failed, no response to indirect probes through n2
  05:46:14  n1 marked the node as suspect
  05:46:18  n1 declared the node failed

No report from n2. Serf agents do not record failure causes, and responses can be lost.";
    let records = failure_records(5, TcpOutcome::ConnectFailed);
    assert_eq!(
        diagnosis_text([down("n1", records.clone())], &["n1", "n2"]),
        expected
    );

    let reports = [down("n1", records.clone()), down("n2", records)];
    let text = diagnosis_text(reports, &["n1", "n2"]);
    let merged_line = "  05:46:14  n1 and n2 probed the node: no direct response,";
    assert!(text.contains(merged_line), "{text}");
}

#[test]
fn json_lists_findings_with_candidates() {
    let members = live_members(&["n1"]);
    let report = down("n1", failure_records(5, TcpOutcome::Refused));
    let diagnosis = Diagnosis::new(SUBJECT, vec![report], &members);
    let json = serde_json::to_value(diagnosis.to_view(&now())).unwrap();
    assert_eq!(json["cause"], "agent-stopped");
    let candidates = &json["findings"][0]["candidates"];
    assert_eq!(candidates[0]["cause"], "agent-stopped");
    assert_eq!(candidates[1]["cause"], "connections-refused");
}

#[test]
fn port_check_adds_finding_only_if_state_has_changed() {
    for (port_symptom, expected) in [
        (Symptom::ConnectionRefused, vec![Symptom::ConnectionRefused]),
        (
            Symptom::ForeignListener,
            vec![Symptom::ForeignListener, Symptom::ConnectionRefused],
        ),
        (
            Symptom::Unreachable,
            vec![Symptom::Unreachable, Symptom::ConnectionRefused],
        ),
    ] {
        let members = live_members(&["n1"]);
        let report = down("n1", failure_records(40, TcpOutcome::Refused));
        let mut diagnosis = Diagnosis::new(SUBJECT, vec![report], &members);
        diagnosis.add_port_check(addr(4), port_symptom);
        let symptoms: Vec<Symptom> = diagnosis
            .findings
            .into_iter()
            .map(|finding| finding.symptom)
            .collect();
        assert_eq!(symptoms, expected);
    }
}

#[test]
fn node_names_cannot_forge_lines() {
    let malicious_name = "x\n  05:46:14  n2 confessed\x1b[2J";
    let mut records = failure_records(5, TcpOutcome::ConnectFailed);
    records.push(once(
        3,
        Observation::Suspected(malicious_name.into(), TcpOutcome::NotAttempted),
    ));
    let text = diagnosis_text([down(malicious_name, records)], &[malicious_name]);
    assert!(text.contains("n2 confessed"), "{text}");
    assert!(!text.contains('\x1b'), "{text:?}");
    assert!(!text.contains("\n  05:46:14  n2 confessed"), "{text}");
}

#[test]
fn malicious_member_cannot_flood_output() {
    let long_name = |number: u32| format!("{number}{}", "x".repeat(400));
    let records: Vec<Record> = (0..10_000)
        .map(|age| {
            once(
                age,
                Observation::Suspected(long_name(age).into(), TcpOutcome::Refused),
            )
        })
        .collect();
    let payload = down("n1", records).encode(usize::MAX);
    let reports = ["n1", &long_name(0)].map(|from| Report::decode(from, Some(SUBJECT), &payload));
    let text = diagnosis_text(reports.concat(), &["n1"]);
    assert!(text.len() < 4000 && !text.contains("xxx"), "{text}");
}

#[test]
fn summary_groups_failures_but_keeps_each_time() {
    let unreachable = |age| down("n1", failure_records(age, TcpOutcome::ConnectFailed));
    let reports = vec![
        ("n1", alive("n1", [])),
        ("n6", unreachable(50)),
        ("n7", unreachable(5)),
    ];
    let text = summary_text(
        &[summary_response("n1", reports)],
        &["n1"],
        &["n6", "n7", "n8"],
    );
    let expected = "\
n6 failed at 05:45:33 (50s ago) and has not returned.
n7 failed at 05:46:18 (5s ago) and has not returned.
In each case: The node was unreachable over both UDP and TCP.
";
    assert!(text.starts_with(expected), "{text}");
    assert!(text.contains("\n1 more members have failed."), "{text}");
}

#[test]
fn summary_lists_live_member_only_if_it_has_a_problem() {
    let tcp_only = || [repeated(8, 25, 1, acked(AckPath::Tcp))];
    let healthy_peer_response = |name| {
        let self_report = alive(name, []).with_degraded_peers(1);
        summary_response(
            name,
            vec![(name, self_report), (SUBJECT, alive(name, tcp_only()))],
        )
    };
    // The member whose UDP is blocked reaches every peer only over TCP, so it reports all of them as degraded.
    let affected = |records: &[Record]| alive(SUBJECT, records).with_degraded_peers(3);
    let reports = vec![
        (SUBJECT, affected(&[])),
        ("n1", affected(&tcp_only())),
        ("n2", affected(&tcp_only())),
    ];
    let responses = [
        healthy_peer_response("n1"),
        healthy_peer_response("n2"),
        summary_response(SUBJECT, reports),
    ];
    let text = summary_text(&responses, &["n1", "n2", SUBJECT], &[]);
    let paragraphs: Vec<&str> = text.split("\n\n").collect();
    assert_eq!(paragraphs.len(), 2, "{text}");
    assert!(paragraphs[1].starts_with("db is alive."), "{text}");
    assert!(
        paragraphs[1].contains("Likely cause:\n  - UDP is blocked."),
        "{text}"
    );

    let responses = [summary_response("n1", vec![("n1", alive("n1", []))])];
    assert_eq!(
        summary_text(&responses, &["n1"], &[]),
        "No member has failed."
    );
}

#[test]
fn summary_on_node_with_wrong_key_blames_that_node() {
    let records = || [repeated(5, 20, 1, Observation::Undecryptable)];
    let mut reports = vec![(SUBJECT, alive(SUBJECT, records()).with_all_peers_lost(3))];
    let peers = ["n1", "n2", "n3"];
    reports.extend(peers.map(|peer| (peer, down(SUBJECT, records()).with_all_peers_lost(3))));
    let text = summary_text(&[summary_response(SUBJECT, reports)], &[SUBJECT], &peers);
    assert!(text.starts_with("db is alive."), "{text}");
    assert!(
        text.contains("key or label is wrong locally, on db."),
        "{text}"
    );
    assert!(!text.contains("remote agent"), "{text}");
}
