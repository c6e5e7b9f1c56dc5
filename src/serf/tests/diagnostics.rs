//! Tests of the reports that a node returns to `serfling why`.

use super::*;
use crate::gossip::diagnostics::journal::{Observation, TcpOutcome};
use crate::why::{AgentState, PING_QUERY, Report, Symptom, diagnose, encode_request};

/// The node's response to a local client that asks about `subject`.
fn request_payload(scene: &mut Fixture, subject: &str) -> Option<Vec<u8>> {
    scene.drain_outputs();
    let request = QueryRequest {
        name: PING_QUERY.to_owned(),
        payload: Some(encode_request(subject)),
        ..QueryRequest::default()
    };
    scene.serf.query(scene.now, request).unwrap();
    scene
        .drain_outputs()
        .into_iter()
        .find_map(|output| match output {
            Output::QueryResponse { payload, .. } => Some(payload.to_vec()),
            _ => None,
        })
}

fn request_report(scene: &mut Fixture, subject: &str) -> Option<Report> {
    Report::decode("me", &request_payload(scene, subject)?)
}

fn latest_symptom(subject: &str, report: Report) -> Symptom {
    // No peer responds in these tests, so the resulting isolation is discarded.
    let agent = AgentState::default();
    let mut findings = diagnose(subject, &[Report { agent, ..report }]);
    findings.swap_remove(0).symptom
}

#[test]
fn report_includes_membership_changes() {
    let mut scene = Fixture::new();
    scene.add_member("n2", 2);
    scene.add_member("n9", 9);
    assert_eq!(request_report(&mut scene, "n2").unwrap().records, []);
    assert_eq!(request_report(&mut scene, "nobody"), None);
    scene.receive_dead("n2");
    scene.advance(Duration::from_secs(3));
    let report = request_report(&mut scene, "n2").unwrap();
    let [record] = &report.records[..] else {
        panic!("{report:?}");
    };
    assert_eq!(record.observation, Observation::Failed(Some("n9".into())));
    assert!((3000..3100).contains(&record.last_age), "{record:?}");
    assert_eq!(report.failures.count, 1);
    let expected = Symptom::Unconfirmed(Some("n9".to_owned()));
    assert_eq!(latest_symptom("n2", report), expected);

    let force_leave = Operation::ForceLeave {
        node: "n2".to_owned(),
        prune: false,
    };
    scene.serf.start(scene.now, force_leave);
    let report = request_report(&mut scene, "n2").unwrap();
    let expected = Symptom::Removed(Some("me".to_owned()));
    assert_eq!(latest_symptom("n2", report), expected);
}

#[test]
fn summary_covers_local_node_failed_members_and_recent_problems() {
    let mut scene = Fixture::new();
    for (name, octet) in [("healthy", 2), ("degraded", 3), ("failed", 4)] {
        scene.add_member(name, octet);
    }
    scene.receive_dead("failed");
    let now = scene.now;
    let observation = Observation::PushPullFailed(TcpOutcome::ConnectFailed);
    scene.gossip_mut().record(now, "degraded", observation);
    let summary = Report::decode_summary("me", &request_payload(&mut scene, "").unwrap());
    let subjects: Vec<&str> = summary.iter().map(|(subject, _)| &**subject).collect();
    assert_eq!(subjects, ["me", "failed", "degraded"]);
}

#[test]
fn truncated_report_keeps_latest_record_of_each_kind() {
    let mut scene = Fixture::new();
    scene.add_member("n2", 2);
    let now = scene.now;
    let refused = Observation::PushPullFailed(TcpOutcome::Refused);
    let suspicion = |number: u32| {
        let accuser = format!("a-name-of-typical-length-{number}");
        Observation::Suspected(accuser.into(), TcpOutcome::NotAttempted)
    };
    scene.gossip_mut().record(now, "n2", refused.clone());
    for number in 0..40 {
        scene.gossip_mut().record(now, "n2", suspicion(number));
    }
    let records = request_report(&mut scene, "n2").unwrap().records;
    assert!((10..40).contains(&records.len()), "{}", records.len());
    for expected in [refused, suspicion(39)] {
        assert!(records.iter().any(|record| record.observation == expected));
    }
}

/// The reply address can be spoofed, and the response is large.
#[test]
fn reports_are_sent_only_to_members() {
    for (source, octet, gets_report) in [("n2", 2, true), ("n2", 66, false), ("x", 66, false)] {
        let mut scene = Fixture::new();
        scene.add_member("n2", 2);
        scene.drain_sent_messages();
        let request = encode_request("n2");
        scene.receive_query(&QueryMessage {
            source_node: source.into(),
            addr: addr(octet).ip(),
            relay_factor: 1,
            ..query_message(PING_QUERY, &request, FLAG_ACK)
        });
        let sent = scene.drain_sent_messages();
        let replies = sent.iter().filter(|(to, message)| {
            *to == addr(octet) && QueryResponseMessage::decode(message).is_ok()
        });
        assert_eq!(
            replies.count(),
            1 + usize::from(gets_report),
            "{source} {octet}"
        );
    }
}
