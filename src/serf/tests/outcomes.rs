//! Tests of query outcomes, from the perspective of the sender and of a receiver.
//!
//! An *outcome* reports whether a node's query handler succeeded. The sender retransmits the query to nodes that
//! have not acked it, and polls the nodes that have, until each node has an outcome.

use super::*;
use crate::model::{OutcomeStatus, QueryOutcome};
use crate::serf::message::FLAG_NO_BROADCAST;

/// The minimum time between rounds of retransmissions, which is the default gossip interval.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(200);
/// The ID of the message that `query_message` builds.
const RECEIVED_QUERY_ID: QueryId = QueryId { ltime: 9, id: 77 };

/// Sends `deploy` to the given nodes and requests outcomes.
fn send_deploy_query(fixture: &mut Fixture, nodes: &[&str]) -> Result<QueryId, ClusterError> {
    let request = QueryRequest {
        filter_nodes: nodes.iter().map(|&node| node.to_owned()).collect(),
        request_outcomes: true,
        ..query_request("deploy")
    };
    fixture.serf.query(fixture.now, request)
}

/// Drains the outputs, and formats each outcome as `NODE STATUS` and the completion of a query as `done`.
fn drain_outcomes(fixture: &mut Fixture) -> Vec<String> {
    let outcome_lines = fixture
        .drain_outputs()
        .into_iter()
        .filter_map(|output| match output {
            Output::QueryOutcome { node, outcome, .. } => {
                Some(format!("{node} {}", outcome.status))
            }
            Output::QueryDone { .. } => Some("done".to_owned()),
            _ => None,
        });
    outcome_lines.collect()
}

/// Drains the sent messages, and returns the recipient and query name of each retransmission or poll.
fn drain_retransmissions_and_polls(fixture: &mut Fixture) -> Vec<(SocketAddr, String)> {
    let retries = fixture
        .drain_sent_messages()
        .into_iter()
        .filter_map(|(to, message)| {
            let query = QueryMessage::decode(&message).ok()?;
            query
                .is_outcome_poll()
                .then(|| (to, query.name.into_owned()))
        });
    retries.collect()
}

/// Drains the sent messages, and returns the status of each outcome, and `None` for each ack or response.
fn drain_reply_statuses(fixture: &mut Fixture) -> Vec<Option<OutcomeStatus>> {
    let replies = fixture
        .drain_sent_messages()
        .into_iter()
        .filter_map(|(_, message)| {
            let reply = QueryResponseMessage::decode(&message).ok()?;
            Some(reply.outcome().map(|outcome| outcome.status))
        });
    replies.collect()
}

/// Receives an ack with an empty extension field, which marks the sender as a serfling node that will report an
/// outcome.
fn receive_serfling_ack(fixture: &mut Fixture, from: &str, id: QueryId) {
    let ack = QueryResponseMessage {
        extensions: Extensions::EMPTY,
        ..QueryResponseMessage::new(from, id, FLAG_ACK, b"")
    };
    fixture.receive(|out| ack.encode(out));
}

fn receive_outcome(fixture: &mut Fixture, from: &str, id: QueryId, outcome: &QueryOutcome) {
    fixture.receive(|out| QueryResponseMessage::encode_outcome(from, id, outcome, out));
}

fn receive_deploy_query(fixture: &mut Fixture, flags: u32, extensions: Extensions<'_>) {
    fixture.receive_query(&QueryMessage {
        extensions,
        ..query_message("deploy", b"v2", flags)
    });
}

/// Creates a node with the peers `n2`, `n3` and so on, and no queued outputs or packets.
fn fixture_with_peers(peer_count: u8) -> Fixture {
    let mut fixture = Fixture::new();
    for last_octet in 2..2 + peer_count {
        fixture.add_member(&format!("n{last_octet}"), last_octet);
    }
    fixture.drain_outputs();
    fixture.drain_sent_messages();
    fixture
}

#[test]
fn sender_retransmits_until_acked_and_then_polls() {
    let mut fixture = fixture_with_peers(5);
    fixture.receive_dead("n6");
    let id = send_deploy_query(&mut fixture, &["n2", "n3", "n4", "n5", "n6", "typo"]).unwrap();
    assert_eq!(drain_outcomes(&mut fixture), ["n6 down", "typo down"]);
    // `n2` stays silent, `n3` acks as a serfling node, `n4` acks as a Serf agent, and `n5` responds as a Serf
    // agent.
    receive_serfling_ack(&mut fixture, "n3", id);
    fixture.receive(reply_encoder("n4", id, b"", FLAG_ACK));
    fixture.receive(reply_encoder("n5", id, b"deployed", 0));
    assert_eq!(drain_outcomes(&mut fixture), ["n5 ok"]);

    fixture.advance(RETRANSMIT_INTERVAL + RETRANSMIT_INTERVAL / 2);
    let expected = [(addr(2), "deploy".into()), (addr(3), "_serf_ping".into())];
    assert_eq!(drain_retransmissions_and_polls(&mut fixture), expected);

    fixture.advance(Duration::from_secs(1));
    let expected = ["n2 unreachable", "n3 timed-out", "n4 unknown", "done"];
    assert_eq!(drain_outcomes(&mut fixture), expected);
    fixture.drain_sent_messages();
    fixture.advance(Duration::from_secs(1));
    assert_eq!(drain_retransmissions_and_polls(&mut fixture), []);
}

#[test]
fn query_completes_once_all_targets_and_unexpected_responders_have_outcomes() {
    let mut fixture = fixture_with_peers(3);
    let id = send_deploy_query(&mut fixture, &["n2", "n3"]).unwrap();
    // `n4` is not a target, but its ack makes the query wait for its outcome too.
    receive_serfling_ack(&mut fixture, "n4", id);
    receive_outcome(&mut fixture, "n2", id, &QueryOutcome::ok());
    receive_outcome(&mut fixture, "n2", id, &QueryOutcome::failed("duplicate"));
    fixture.receive_dead("n3");
    fixture.advance(RETRANSMIT_INTERVAL + RETRANSMIT_INTERVAL / 2);
    receive_outcome(&mut fixture, "n3", id, &QueryOutcome::ok());
    assert_eq!(drain_outcomes(&mut fixture), ["n2 ok", "n3 down"]);
    receive_outcome(&mut fixture, "n4", id, &QueryOutcome::no_handler());
    assert_eq!(drain_outcomes(&mut fixture), ["n4 no-handler", "done"]);
}

#[test]
fn target_that_acked_is_awaited_although_it_fails() {
    let mut fixture = fixture_with_peers(2);
    let id = send_deploy_query(&mut fixture, &["n2"]).unwrap();
    receive_serfling_ack(&mut fixture, "n2", id);
    fixture.receive_dead("n2");
    fixture.advance(RETRANSMIT_INTERVAL + RETRANSMIT_INTERVAL / 2);
    assert_eq!(
        drain_retransmissions_and_polls(&mut fixture),
        [(addr(2), "_serf_ping".into())]
    );
    // `n3` has taken over the address, and does not know the query.
    receive_outcome(
        &mut fixture,
        "n3",
        id,
        &QueryOutcome::new(OutcomeStatus::Lost, ""),
    );
    receive_outcome(&mut fixture, "n2", id, &QueryOutcome::ok());
    assert_eq!(drain_outcomes(&mut fixture), ["n2 ok", "done"]);
}

#[test]
fn timeout_mentions_that_target_has_failed() {
    let mut fixture = fixture_with_peers(1);
    let id = send_deploy_query(&mut fixture, &["n2"]).unwrap();
    receive_serfling_ack(&mut fixture, "n2", id);
    fixture.receive_dead("n2");
    fixture.advance(Duration::from_secs(2));
    let outputs = format!("{:?}", fixture.drain_outputs());
    assert!(
        outputs.contains("timeout; the member failed during the query"),
        "{outputs}"
    );
}

#[test]
fn member_that_left_gets_an_outcome() {
    let mut fixture = fixture_with_peers(2);
    fixture.receive_dead("n2");
    fixture.start(Operation::ForceLeave {
        node: "n2".to_owned(),
        prune: false,
    });
    send_deploy_query(&mut fixture, &[]).unwrap();
    assert_eq!(drain_outcomes(&mut fixture), ["n2 left"]);
}

#[test]
fn abandoned_query_is_not_retransmitted() {
    let mut fixture = fixture_with_peers(1);
    let id = send_deploy_query(&mut fixture, &["n2"]).unwrap();
    fixture.serf.abandon_query(fixture.now, id);
    fixture.advance(Duration::from_secs(2));
    assert_eq!(drain_retransmissions_and_polls(&mut fixture), []);
    assert_eq!(drain_outcomes(&mut fixture), ["done"]);
}

#[test]
fn query_without_targets_or_with_invalid_filter_is_not_sent() {
    let mut fixture = fixture_with_peers(1);
    let mut send_with_role_pattern = |pattern: &str| {
        let request = QueryRequest {
            filter_tags: vec![("role".into(), pattern.into())],
            request_outcomes: true,
            ..query_request("deploy")
        };
        fixture.serf.query(fixture.now, request)
    };
    assert_eq!(
        send_with_role_pattern("web"),
        Err(ClusterError::NoMatchingMember)
    );
    assert!(matches!(
        send_with_role_pattern("("),
        Err(ClusterError::InvalidFilter(_))
    ));
    assert_eq!(drain_sent_queries(&mut fixture), []);
}

#[test]
fn number_of_tracked_queries_is_bounded() {
    let mut fixture = fixture_with_peers(0);
    let request = QueryRequest {
        request_outcomes: true,
        timeout: Some(Duration::from_secs(60)),
        ..query_request("deploy")
    };
    let mut send_results = (0..).map(|_| {
        // Stay below the rate limit.
        fixture.advance(Duration::from_millis(20));
        fixture.serf.query(fixture.now, request.clone()).map(drop)
    });
    assert!(send_results.by_ref().take(256).all(|result| result.is_ok()));
    assert_eq!(
        send_results.next(),
        Some(Err(ClusterError::TooManyQueries(256)))
    );
    fixture.advance(Duration::from_secs(60));
    assert!(fixture.serf.query(fixture.now, request).is_ok());
}

#[test]
fn receiver_delivers_once_and_repeats_last_reply() {
    let mut fixture = fixture_with_peers(1);
    let retry_flags = FLAG_ACK | FLAG_NO_BROADCAST;
    for _ in 0..2 {
        receive_deploy_query(
            &mut fixture,
            retry_flags,
            QueryMessage::RETRANSMISSION_EXTENSIONS,
        );
        assert_eq!(drain_reply_statuses(&mut fixture), [None]);
    }
    assert_eq!(fixture.drain_outputs().len(), 1);

    // Only the first of two reported outcomes is sent.
    let failure = QueryOutcome::failed("exit status 2");
    for outcome in [failure, QueryOutcome::ok()] {
        fixture
            .serf
            .report_outcome(fixture.now, RECEIVED_QUERY_ID, &outcome);
    }
    assert_eq!(
        drain_reply_statuses(&mut fixture),
        [Some(OutcomeStatus::Failed)]
    );

    // A duplicate of the query that arrives through gossip gets no reply. A burst of retransmissions from the sender
    // gets exactly one.
    fixture.advance(RETRANSMIT_INTERVAL);
    receive_deploy_query(
        &mut fixture,
        FLAG_ACK,
        QueryMessage::OUTCOME_REQUEST_EXTENSIONS,
    );
    assert_eq!(drain_reply_statuses(&mut fixture), []);
    for _ in 0..3 {
        receive_deploy_query(
            &mut fixture,
            retry_flags,
            QueryMessage::RETRANSMISSION_EXTENSIONS,
        );
    }
    assert_eq!(
        drain_reply_statuses(&mut fixture),
        [Some(OutcomeStatus::Failed)]
    );
    assert_eq!(fixture.drain_outputs(), []);
}

#[test]
fn response_implies_success_unless_outcome_is_deferred() {
    // A response of 3000 bytes exceeds the size limit, so only the outcome is sent.
    for (response_len, is_deferred, expected_replies) in [
        (10, false, &[None, Some(OutcomeStatus::Ok)][..]),
        (3000, false, &[Some(OutcomeStatus::Ok)]),
        (10, true, &[None]),
    ] {
        let mut fixture = fixture_with_peers(1);
        receive_deploy_query(&mut fixture, 0, QueryMessage::OUTCOME_REQUEST_EXTENSIONS);
        if is_deferred {
            fixture.serf.defer_outcome(RECEIVED_QUERY_ID);
        }
        let _ = fixture
            .serf
            .respond(fixture.now, RECEIVED_QUERY_ID, &vec![b'x'; response_len]);
        assert_eq!(drain_reply_statuses(&mut fixture), expected_replies);
    }
}

#[test]
fn plain_query_gets_only_failures_and_serf_agent_gets_no_outcome() {
    // An empty extension field marks a serfling sender, and an absent field marks a Serf agent.
    for (extensions, outcome, expected_reply_count) in [
        (Extensions::EMPTY, QueryOutcome::failed(""), 1),
        (Extensions::EMPTY, QueryOutcome::no_handler(), 0),
        (Extensions::default(), QueryOutcome::failed(""), 0),
    ] {
        let mut fixture = fixture_with_peers(1);
        receive_deploy_query(&mut fixture, 0, extensions);
        fixture
            .serf
            .report_outcome(fixture.now, RECEIVED_QUERY_ID, &outcome);
        assert_eq!(
            drain_reply_statuses(&mut fixture).len(),
            expected_reply_count
        );
    }
}
