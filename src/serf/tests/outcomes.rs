//! Query outcomes, from the perspective of the sender and of a receiver.

use super::*;
use crate::model::{OutcomeStatus, QueryOutcome};
use crate::serf::message::FLAG_NO_BROADCAST;

const ROUND: Duration = Duration::from_millis(200);
/// The ID of the message that [`query`] builds.
const RECEIVED: QueryId = QueryId { ltime: 9, id: 77 };

/// Sends `deploy` to the given nodes and requests outcomes.
fn deploy(scene: &mut Scene, nodes: &[&str]) -> Result<QueryId, ClusterError> {
    let request = QueryRequest {
        filter_nodes: nodes.iter().map(|&node| node.to_owned()).collect(),
        request_outcomes: true,
        ..request("deploy")
    };
    scene.serf.query(scene.now, request)
}

/// The outcomes since the last call as `NODE STATUS`, and `done` for the end of a query.
fn rows(scene: &mut Scene) -> Vec<String> {
    let rows = scene
        .outputs()
        .into_iter()
        .filter_map(|output| match output {
            Output::QueryOutcome { node, outcome, .. } => {
                Some(format!("{node} {}", outcome.status))
            }
            Output::QueryDone { .. } => Some("done".to_owned()),
            _ => None,
        });
    rows.collect()
}

/// The retransmissions and polls since the last call, as the recipient and the name of the query.
fn retries(scene: &mut Scene) -> Vec<(SocketAddr, String)> {
    let retries = scene.sent().into_iter().filter_map(|(to, message)| {
        let query = QueryMessage::decode(&message).ok()?;
        query.is_poll().then(|| (to, query.name.into_owned()))
    });
    retries.collect()
}

/// The acks, responses and outcomes since the last call. Only outcomes have a status.
fn replies(scene: &mut Scene) -> Vec<Option<OutcomeStatus>> {
    let replies = scene.sent().into_iter().filter_map(|(_, message)| {
        let reply = QueryResponseMessage::decode(&message).ok()?;
        Some(reply.outcome().map(|outcome| outcome.status))
    });
    replies.collect()
}

fn hear_serfling_ack(scene: &mut Scene, from: &str, id: QueryId) {
    let ack = QueryResponseMessage {
        extensions: Extensions::EMPTY,
        ..QueryResponseMessage::new(from, id, FLAG_ACK, b"")
    };
    scene.hear(|out| ack.encode(out));
}

fn hear_outcome(scene: &mut Scene, from: &str, id: QueryId, outcome: &QueryOutcome) {
    scene.hear(|out| QueryResponseMessage::encode_outcome(from, id, outcome, out));
}

fn hear_deploy(scene: &mut Scene, flags: u32, extensions: Extensions<'_>) {
    scene.hear_query(&QueryMessage {
        extensions,
        ..query("deploy", b"v2", flags)
    });
}

fn with_members(count: u8) -> Scene {
    let mut scene = Scene::new();
    for last in 2..2 + count {
        scene.meet(&format!("n{last}"), last);
    }
    scene.outputs();
    scene.sent();
    scene
}

#[test]
fn sender_retransmits_to_silent_nodes_and_polls_running_ones() {
    let mut scene = with_members(5);
    scene.fail("n6");
    let id = deploy(&mut scene, &["n2", "n3", "n4", "n5", "n6", "typo"]).unwrap();
    assert_eq!(rows(&mut scene), ["n6 down", "typo down"]);
    hear_serfling_ack(&mut scene, "n3", id);
    scene.hear(answer("n4", id, b"", FLAG_ACK));
    scene.hear(answer("n5", id, b"deployed", 0));
    assert_eq!(rows(&mut scene), ["n5 ok"]);

    scene.wait(ROUND + ROUND / 2);
    let expected = [(addr(2), "deploy".into()), (addr(3), "_serf_ping".into())];
    assert_eq!(retries(&mut scene), expected);

    scene.wait(Duration::from_secs(1));
    let expected = ["n2 unreachable", "n3 timed-out", "n4 unknown", "done"];
    assert_eq!(rows(&mut scene), expected);
    scene.sent();
    scene.wait(Duration::from_secs(1));
    assert_eq!(retries(&mut scene), []);
}

#[test]
fn query_completes_when_every_target_and_unexpected_responder_has_an_outcome() {
    let mut scene = with_members(3);
    let id = deploy(&mut scene, &["n2", "n3"]).unwrap();
    hear_serfling_ack(&mut scene, "n4", id);
    hear_outcome(&mut scene, "n2", id, &QueryOutcome::ok());
    hear_outcome(&mut scene, "n2", id, &QueryOutcome::failed("duplicate"));
    scene.fail("n3");
    scene.wait(ROUND + ROUND / 2);
    hear_outcome(&mut scene, "n3", id, &QueryOutcome::ok());
    assert_eq!(rows(&mut scene), ["n2 ok", "n3 down"]);
    hear_outcome(&mut scene, "n4", id, &QueryOutcome::no_handler());
    assert_eq!(rows(&mut scene), ["n4 no-handler", "done"]);
}

#[test]
fn abandoned_query_is_not_retransmitted() {
    let mut scene = with_members(1);
    let id = deploy(&mut scene, &["n2"]).unwrap();
    scene.serf.abandon_query(scene.now, id);
    scene.wait(Duration::from_secs(2));
    assert_eq!(retries(&mut scene), []);
    assert_eq!(rows(&mut scene), ["done"]);
}

#[test]
fn query_without_targets_or_with_an_invalid_filter_is_not_sent() {
    let mut scene = with_members(1);
    let mut send = |regex: &str| {
        let request = QueryRequest {
            filter_tags: vec![("role".into(), regex.into())],
            request_outcomes: true,
            ..request("deploy")
        };
        scene.serf.query(scene.now, request)
    };
    assert_eq!(send("web"), Err(ClusterError::NoMatchingMember));
    assert!(matches!(send("("), Err(ClusterError::InvalidFilter(_))));
    assert_eq!(asked(&mut scene), []);
}

#[test]
fn number_of_tracked_queries_is_bounded() {
    let mut scene = with_members(0);
    let request = QueryRequest {
        request_outcomes: true,
        timeout: Some(Duration::from_secs(60)),
        ..request("deploy")
    };
    let mut results = (0..).map(|_| {
        // Stay below the rate limit.
        scene.wait(Duration::from_millis(20));
        scene.serf.query(scene.now, request.clone()).map(drop)
    });
    assert!(results.by_ref().take(256).all(|result| result.is_ok()));
    assert_eq!(results.next(), Some(Err(ClusterError::TooManyQueries(256))));
    scene.wait(Duration::from_secs(60));
    assert!(scene.serf.query(scene.now, request).is_ok());
}

#[test]
fn receiver_delivers_once_and_repeats_its_last_reply() {
    let mut scene = with_members(1);
    let retry = FLAG_ACK | FLAG_NO_BROADCAST;
    for _ in 0..2 {
        hear_deploy(&mut scene, retry, QueryMessage::RETRANSMISSION);
        assert_eq!(replies(&mut scene), [None]);
    }
    assert_eq!(scene.outputs().len(), 1);

    let failure = QueryOutcome::failed("exit status 2");
    for outcome in [failure, QueryOutcome::ok()] {
        scene.serf.report_outcome(scene.now, RECEIVED, &outcome);
    }
    assert_eq!(replies(&mut scene), [Some(OutcomeStatus::Failed)]);

    // A copy that arrives by gossip is not a poll, and a burst of polls gets one reply.
    scene.wait(ROUND);
    hear_deploy(&mut scene, FLAG_ACK, QueryMessage::OUTCOME_REQUEST);
    assert_eq!(replies(&mut scene), []);
    for _ in 0..3 {
        hear_deploy(&mut scene, retry, QueryMessage::RETRANSMISSION);
    }
    assert_eq!(replies(&mut scene), [Some(OutcomeStatus::Failed)]);
    assert_eq!(scene.outputs(), []);
}

#[test]
fn response_implies_success_unless_the_outcome_is_deferred() {
    for (length, is_deferred, expected) in [
        (10, false, &[None, Some(OutcomeStatus::Ok)][..]),
        (3000, false, &[Some(OutcomeStatus::Ok)]),
        (10, true, &[None]),
    ] {
        let mut scene = with_members(1);
        hear_deploy(&mut scene, 0, QueryMessage::OUTCOME_REQUEST);
        if is_deferred {
            scene.serf.defer_outcome(RECEIVED);
        }
        let _ = scene.serf.respond(scene.now, RECEIVED, &vec![b'x'; length]);
        assert_eq!(replies(&mut scene), expected);
    }
}

#[test]
fn plain_query_gets_only_failures_and_a_serf_agent_gets_no_outcome() {
    for (extensions, outcome, expected) in [
        (Extensions::EMPTY, QueryOutcome::failed(""), 1),
        (Extensions::EMPTY, QueryOutcome::no_handler(), 0),
        (Extensions::default(), QueryOutcome::failed(""), 0),
    ] {
        let mut scene = with_members(1);
        hear_deploy(&mut scene, 0, extensions);
        scene.serf.report_outcome(scene.now, RECEIVED, &outcome);
        assert_eq!(replies(&mut scene).len(), expected);
    }
}
