//! Tests of admission control: allowed networks, and the merge delegate, a hook that lets the
//! application reject nodes.

use std::sync::Arc;

use super::stream_helpers::{
    accept_stream, alive_node, decode_stream, receive_bytes, sealed_push_pull, written_bytes,
};
use super::*;
use crate::cluster::gossip::codec::message::MembershipUpdate;
use crate::cluster::gossip::codec::stream::{StreamMessage, StreamRole};
use crate::model::StreamId;

const NO_FAILURES: [&str; 0] = [];

/// Rejects nodes whose metadata is `wrong`.
#[derive(Debug)]
struct RejectByMeta;

impl MergeDelegate for RejectByMeta {
    fn notify_merge(
        &self,
        node: &NodeInfo,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        match node.meta() {
            b"wrong" => Err(format!("{} has the wrong metadata", node.name).into()),
            _ => Ok(()),
        }
    }
}

fn fixture_with_merge_delegate() -> Fixture {
    Fixture::with_config(set_merge_delegate)
}

fn set_merge_delegate(config: &mut GossipConfig) {
    config.merge_delegate = Some(Arc::new(RejectByMeta));
}

/// Allows 10.0.0.0 to 10.0.0.127.
fn fixture_with_allowed_cidr() -> Fixture {
    Fixture::with_config(|config| config.allowed_cidrs = vec!["10.0.0.0/25".parse().unwrap()])
}

fn sorted_member_names(fixture: &Fixture) -> Vec<String> {
    let nodes = fixture.nodes().iter();
    let mut names: Vec<String> = nodes.map(|node| node.info.name.to_string()).collect();
    names.sort_unstable();
    names
}

/// Joins `n9`, which responds with these nodes. Returns the join's errors.
fn join_and_collect_failures(fixture: &mut Fixture, nodes: &[MembershipUpdate<'_>]) -> Vec<String> {
    fixture.join(&["10.0.0.9"]);
    let stream = StreamId::outbound(0);
    let connected = NetworkEvent::Connected { stream };
    fixture.handle_network(connected);
    fixture.gossip.send_state(fixture.now, stream, b"mine");
    let remote_state = sealed_push_pull(fixture, StreamRole::Acceptor, true, nodes);
    receive_bytes(fixture, stream, &remote_state);
    fixture.advance(Duration::ZERO);
    drain_join_failures(fixture)
}

/// Drains the events, and returns the errors of the join that has completed.
fn drain_join_failures(fixture: &mut Fixture) -> Vec<String> {
    let failures = fixture
        .drain_events()
        .into_iter()
        .find_map(|event| match event {
            GossipEvent::JoinCompleted { failures, .. } => Some(failures),
            _ => None,
        });
    failures.expect("the join should have completed")
}

#[test]
fn merge_delegate_filters_new_nodes_and_metadata_changes() {
    let mut fixture = fixture_with_merge_delegate();
    let with_meta = |incarnation, meta| MembershipUpdate {
        meta,
        ..alive("n2", 2, incarnation)
    };
    fixture.receive(&GossipMessage::Update(with_meta(1, b"wrong")));
    assert_eq!(
        (sorted_member_names(&fixture), fixture.drain_events()),
        (vec!["me".into()], vec![])
    );
    fixture.receive(&GossipMessage::Update(with_meta(2, b"right")));
    assert!(matches!(
        &fixture.drain_events()[..],
        [GossipEvent::Member(MemberChange {
            kind: MemberEventKind::Join,
            ..
        })]
    ));
    // A member keeps its old metadata if the change is rejected.
    fixture.receive(&GossipMessage::Update(with_meta(3, b"wrong")));
    assert_eq!(fixture.drain_events(), []);
    let node = fixture.gossip.members.get_by_name("n2").unwrap();
    assert_eq!(
        (node.info.meta(), node.state.incarnation),
        (&b"right"[..], 2)
    );
}

#[test]
fn rejected_node_aborts_join_but_not_periodic_push_pull() {
    let rejected_node = || MembershipUpdate {
        meta: b"wrong",
        ..alive_node("n8", 8)
    };
    let mut fixture = fixture_with_merge_delegate();
    assert_eq!(
        join_and_collect_failures(&mut fixture, &[alive_node("n9", 9), rejected_node()]),
        ["Failed to join 10.0.0.9: n8 has the wrong metadata"]
    );
    assert_eq!(
        (
            sorted_member_names(&fixture),
            fixture.gossip.buffered_bytes()
        ),
        (vec!["me".into()], 0)
    );
    // The same holds for inbound push/pulls. A freshly started node first pulls the peer's state,
    // and applies the same rule to that state.
    for (is_join, is_freshly_started, expected_names) in [
        (true, false, &["me"][..]),
        (false, false, &["me", "n9"]),
        (true, true, &["me"]),
        (false, true, &["me", "n9"]),
    ] {
        let mut fixture = fixture_with_merge_delegate();
        if is_freshly_started {
            fixture = Fixture::before_first_contact(set_merge_delegate, StdRng::seed_from_u64(1));
        }
        let stream = accept_stream(&mut fixture, 0);
        let nodes = [alive_node("n9", 9), rejected_node()];
        let remote_state = sealed_push_pull(&fixture, StreamRole::Initiator, is_join, &nodes);
        receive_bytes(&mut fixture, stream, &remote_state);
        if is_freshly_started {
            let pull_stream = StreamId::outbound(0);
            fixture.handle_network(NetworkEvent::Connected {
                stream: pull_stream,
            });
            let response = sealed_push_pull(&fixture, StreamRole::Acceptor, false, &nodes);
            receive_bytes(&mut fixture, pull_stream, &response);
            fixture.advance(Duration::ZERO);
            assert_eq!(sorted_member_names(&fixture), expected_names);
        }
        fixture.gossip.send_state(fixture.now, stream, b"mine");
        fixture.advance(Duration::ZERO);
        assert_eq!(sorted_member_names(&fixture), expected_names);
    }
}

#[test]
fn stale_update_about_local_node_does_not_abort_join() {
    let mut fixture = fixture_with_merge_delegate();
    let local_update = MembershipUpdate {
        meta: b"wrong",
        ..alive_node("me", 1)
    };
    assert_eq!(
        join_and_collect_failures(&mut fixture, &[alive_node("n9", 9), local_update]),
        NO_FAILURES
    );
    assert_eq!(sorted_member_names(&fixture), ["me", "n9"]);
}

#[test]
fn nodes_outside_allowed_networks_are_ignored() {
    let mut fixture = fixture_with_allowed_cidr();
    // The join succeeds, and only the disallowed node in the peer's state is skipped.
    assert_eq!(
        join_and_collect_failures(
            &mut fixture,
            &[alive_node("n9", 9), alive_node("n200", 200)]
        ),
        NO_FAILURES
    );
    // Gossip can neither add a disallowed node nor move a member to a disallowed address.
    fixture.receive(&GossipMessage::Update(alive("n201", 201, 1)));
    fixture.receive(&GossipMessage::Update(alive("n9", 209, 2)));
    assert_eq!(sorted_member_names(&fixture), ["me", "n9"]);
    assert_eq!(
        fixture
            .gossip
            .members
            .get_by_name("n9")
            .unwrap()
            .info
            .socket_addr(),
        addr(9)
    );
}

#[test]
fn traffic_outside_allowed_networks_is_blocked() {
    let mut fixture = fixture_with_allowed_cidr();
    let payload = GossipMessage::Update(alive("n2", 2, 1)).to_bytes();
    let from = addr(128);
    let packet = NetworkEvent::Packet {
        from,
        payload: &payload,
    };
    fixture.handle_network(packet);
    assert_eq!(sorted_member_names(&fixture), ["me"]);

    // An inbound stream gets an error and is closed.
    let stream = StreamId::inbound(1);
    let accepted = NetworkEvent::Accepted { stream, from };
    fixture.handle_network(accepted);
    let commands = fixture.drain_commands();
    let StreamMessage::Error(error) = decode_stream(
        &fixture,
        StreamRole::Acceptor,
        &written_bytes(&commands, stream),
    ) else {
        panic!("{commands:?}");
    };
    assert_eq!(error, "10.0.0.128 is not in an allowed network");
    assert_eq!(commands.last(), Some(&NetworkCommand::Close { stream }));
    let rejections = fixture.gossip.rejections().iter();
    let counts_by_reason: Vec<_> = rejections
        .map(|rejection| (rejection.reason.name(), rejection.count))
        .collect();
    assert_eq!(counts_by_reason, [("not_allowed", 1), ("not_allowed", 1)]);

    // An outbound join fails without dialing.
    fixture.join(&["10.0.0.128"]);
    assert_eq!(fixture.drain_commands(), []);
    assert_eq!(
        drain_join_failures(&mut fixture),
        ["Failed to join 10.0.0.128: 10.0.0.128 is not in an allowed network"]
    );
}

#[test]
fn first_contact_stays_within_allowed_networks() {
    let allow_cidr =
        |config: &mut GossipConfig| config.allowed_cidrs = vec!["10.0.0.0/25".parse().unwrap()];
    let mut fixture = Fixture::before_first_contact(allow_cidr, rng());
    let stream = accept_stream(&mut fixture, 0);
    let nodes = [alive_node("n200", 200)];
    let request = sealed_push_pull(&fixture, StreamRole::Initiator, true, &nodes);
    receive_bytes(&mut fixture, stream, &request);
    assert_eq!(fixture.drain_commands(), []);
    assert_eq!(
        fixture.drain_events(),
        [GossipEvent::LocalStateRequested(stream)]
    );
}

#[test]
fn nonce_challenge_stays_within_allowed_networks() {
    let mut fixture = fixture_with_allowed_cidr();
    fixture
        .gossip
        .send_nonce_challenge(fixture.now, "n200", addr(200), 7);
    assert_eq!(fixture.drain_commands(), []);
    let failure = GossipEvent::NonceChallengeCompleted {
        id: Some(7),
        payload: None,
    };
    assert!(fixture.drain_events().contains(&failure));
}
