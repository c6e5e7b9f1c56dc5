//! Tests of the diagnostic reports that a node returns to `serfling why`.

use super::*;
use crate::gossip::diagnostics::journal::{Observation, TcpOutcome};
use crate::why::causes::{Verdict, judge};
use crate::why::{NodeReport, PING_QUERY, Run, question};

/// The node's report, as a local client receives it.
fn ask(scene: &mut Scene, name: &str) -> Option<NodeReport> {
    scene.outputs();
    let request = QueryRequest {
        name: PING_QUERY.to_owned(),
        payload: Some(question(name)),
        ..QueryRequest::default()
    };
    scene.serf.query(scene.now, request).unwrap();
    scene.outputs().into_iter().find_map(|output| match output {
        Output::QueryResponse { from, payload, .. } => NodeReport::decode(from, &payload),
        _ => None,
    })
}

#[test]
fn report_includes_membership_changes() {
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    scene.meet("n9", 9);
    assert_eq!(ask(&mut scene, "n2").unwrap().remarks, []);
    assert_eq!(ask(&mut scene, "nobody"), None);
    scene.fail("n2");
    scene.wait(Duration::from_secs(3));
    let account = ask(&mut scene, "n2").unwrap();
    let [remark] = &account.remarks[..] else {
        panic!("{account:?}");
    };
    assert_eq!(remark.note, Observation::Failed(Some("n9".into())));
    assert!((3000..3100).contains(&remark.last), "{remark:?}");
    assert_eq!((&*account.from, account.failures.0), ("me", 1));
    // No peer responds in this test, so discard the resulting isolation.
    let run = Run::default();
    let verdict = judge("n2", &[NodeReport { run, ..account }]);
    assert_eq!(verdict, Verdict::Unconfirmed("n9".to_owned()));
    let remove = Operation::ForceLeave {
        node: "n2".to_owned(),
        prune: false,
    };
    scene.serf.start(scene.now, remove);
    let account = ask(&mut scene, "n2").unwrap();
    assert_eq!(
        judge(
            "n2",
            &[NodeReport {
                run: Run::default(),
                ..account
            }]
        ),
        Verdict::Removed(Some("me".to_owned()))
    );
}

/// The latest remark of each kind is dropped last.
#[test]
fn report_fits_response_limit() {
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    let now = scene.now;
    let gossip = scene.gossip();
    gossip.record(now, "n2", Observation::PushPullFailed(TcpOutcome::Refused));
    for number in 0..40 {
        let name = format!("a-name-of-usual-length-{number}");
        gossip.record(
            now,
            "n2",
            Observation::Suspected(name.into(), TcpOutcome::NotAttempted),
        );
    }
    let account = ask(&mut scene, "n2").unwrap();
    let count = account.remarks.len();
    assert!((10..40).contains(&count), "{count}");
    let kept = |note: &Observation| account.remarks.iter().any(|remark| remark.note == *note);
    assert!(kept(&Observation::PushPullFailed(TcpOutcome::Refused)));
    assert!(kept(&Observation::Suspected(
        "a-name-of-usual-length-39".into(),
        TcpOutcome::NotAttempted
    )));
}

/// The reply address can be spoofed, and the response is large.
#[test]
fn reports_are_sent_only_to_members() {
    for (source, last, is_told) in [("n2", 2, true), ("n2", 66, false), ("x", 66, false)] {
        let mut scene = Scene::new();
        scene.meet("n2", 2);
        scene.sent();
        let question = question("n2");
        scene.hear_query(&QueryMessage {
            source_node: source.into(),
            addr: addr(last).ip(),
            relay_factor: 1,
            ..query(PING_QUERY, &question, FLAG_ACK)
        });
        let sent = scene.sent();
        let to_it = sent.iter().filter(|(to, message)| {
            *to == addr(last) && QueryResponseMessage::decode(message).is_ok()
        });
        assert_eq!(to_it.count(), 1 + usize::from(is_told), "{source} {last}");
    }
}
