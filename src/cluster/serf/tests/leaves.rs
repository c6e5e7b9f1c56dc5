//! Tests of graceful leaves, and of leave intents from other nodes.
//!
//! A *leave intent* is a broadcast that announces a node's departure. A node that is not leaving
//! *refutes* an intent about itself by broadcasting a join intent with a later Lamport time.

use super::*;
use crate::cluster::gossip::{DownState, DownStatus, SavedMember};
use crate::cluster::serf::message::{PushPullItem, PushPullReader};

/// The push/pull state of a peer that lists `node` as left since `ltime`.
fn state_listing_as_left(node: &str, ltime: u64) -> PushPullMessage<'_> {
    PushPullMessage {
        ltime: ltime + 1,
        status_ltimes: vec![(node.into(), ltime)],
        left_members: vec![node.into()],
        ..PushPullMessage::default()
    }
}

#[test]
fn local_node_refutes_false_leave_and_completes_real_leave() {
    let mut fixture = Fixture::new();
    fixture.add_member("n2", 2);
    fixture.receive_leave("me", 30, false);
    assert_eq!(fixture.member_status("me"), Some(MemberStatus::Alive));
    fixture.advance(Duration::from_secs(1));
    let mut refutation = Vec::new();
    JoinMessage {
        ltime: 31,
        node: "me".into(),
        ..JoinMessage::default()
    }
    .encode(&mut refutation);
    assert!(
        fixture
            .drain_sent_messages()
            .iter()
            .any(|(_, sent)| *sent == refutation)
    );
    let operation_id = fixture.start(Operation::Leave);
    // A real leave is not refuted, and a second leave fails while the first is in progress.
    let second_leave_id = fixture.start(Operation::Leave);
    let in_progress = OperationOutcome::Done(Err(ClusterError::LeaveInProgress));
    assert_eq!(fixture.drain_outcome(second_leave_id), Some(in_progress));
    assert_eq!(fixture.member_status("me"), Some(MemberStatus::Leaving));
    fixture.advance(Duration::from_secs(12));
    assert_eq!(
        fixture.drain_outcome(operation_id),
        Some(OperationOutcome::Left {
            unconfirmed_count: 0
        })
    );
    assert_eq!(fixture.member_status("me"), Some(MemberStatus::Left));
    let operation_id = fixture.start(Operation::Leave);
    assert_eq!(
        fixture.drain_outcome(operation_id),
        Some(OperationOutcome::Left {
            unconfirmed_count: 0
        })
    );
    // A node that has left cannot join again.
    let addresses = vec!["10.0.0.9".to_owned()];
    let replay = false;
    let operation_id = fixture.start(Operation::Join { addresses, replay });
    let failures = Some(JoinFailures(vec![
        "Serf can't Join after Leave or Shutdown".into(),
    ]));

    assert_eq!(
        fixture.drain_outcome(operation_id),
        Some(OperationOutcome::Joined {
            joined_count: 0,
            failures
        })
    );
}

/// A leaving node's state may overtake its leave intent. If the state carried the intent's Lamport
/// time, the observer would discard the intent as a duplicate.
#[test]
fn leave_intent_still_applies_after_merging_leavers_state() {
    let mut leaver = Fixture::new();
    leaver.add_member("n2", 2);
    leaver.start(Operation::Leave);
    let state = leaver.encode_local_state();
    leaver.advance(Duration::ZERO);
    let sent = leaver.drain_sent_messages();
    let intent = sent
        .iter()
        .find_map(|(_, message)| LeaveMessage::decode(message).ok());
    let ltime = intent.expect("a leave intent was sent").ltime;
    let mut observer = Fixture::with_config(|config| config.name = "n2".into());
    observer.add_member("me", 9);
    observer.receive_encoded_state(false, &state);
    observer.receive_leave("me", ltime, false);
    assert_eq!(observer.member_status("me"), Some(MemberStatus::Leaving));
}

#[test]
fn lone_node_leaves_immediately_and_flushes_coalesced_events() {
    let mut fixture = Fixture::with_config(|config| {
        config.coalescer = Some(Coalescer::default());
    });
    let operation_id = fixture.start(Operation::Leave);
    fixture.advance(Duration::from_millis(5));
    let outputs = fixture.drain_outputs();
    let leave_index = outputs.iter().position(|output| {
        matches!(output, Output::Event(ClusterEvent::Member(event)) if event.kind == MemberEventKind::Leave)
    });
    let outcome = OperationOutcome::Left {
        unconfirmed_count: 0,
    };
    let leave_completed = Output::Completed {
        operation_id,
        outcome,
    };
    assert_eq!(
        outputs.iter().position(|output| *output == leave_completed),
        Some(outputs.len() - 1)
    );
    assert!(leave_index.is_some());
}

#[test]
fn force_leave_bypasses_backlog_and_scales_timeout() {
    // The broadcast timeout grows with the size of the cluster.
    for (peer_count, timeout_secs) in [(2, 5), (20, 10)] {
        let mut fixture = Fixture::new();
        for last_octet in 2..2 + peer_count {
            fixture.add_member(&format!("n{last_octet}"), last_octet);
        }
        // Fill the intent queue with a backlog that the force-leave must overtake.
        for number in 0..4000u32 {
            let filler = [number.to_be_bytes(), [9; 4]].concat().repeat(20);
            let now = fixture.now;
            let options = BroadcastOptions::default();
            let gossip = fixture.gossip_mut();
            gossip.broadcast(now, BroadcastKind::Intents, &filler, options);
        }
        let node = "n2".to_owned();
        let prune = false;
        let operation_id = fixture.start(Operation::ForceLeave { node, prune });
        assert_eq!(
            fixture.serf.cx.broadcast_timeout(),
            Duration::from_secs(timeout_secs)
        );
        fixture.advance(Duration::from_secs(timeout_secs) - Duration::from_millis(1));
        assert_eq!(
            fixture.drain_outcome(operation_id),
            Some(OperationOutcome::Done(Ok(())))
        );
    }
}

#[test]
fn only_latest_intent_per_node_is_queued() {
    let mut fixture = Fixture::new();
    fixture.add_member("n2", 2);
    fixture.add_member("n3", 3);
    for ltime in 10..30 {
        let node = if ltime % 2 == 0 { "n2" } else { "n3" };
        fixture.receive(|out| {
            JoinMessage {
                ltime,
                node: node.into(),
                ..JoinMessage::default()
            }
            .encode(out)
        });
    }
    assert_eq!(
        fixture
            .serf
            .gossip()
            .dissemination()
            .queued_count(BroadcastKind::Intents),
        2
    );
}

#[test]
fn live_nodes_listed_as_left_by_peer_stay_alive() {
    let mut fixture = Fixture::new();
    fixture.add_member("n2", 2);
    fixture.receive_state(false, &state_listing_as_left("n2", 7));
    assert_eq!(fixture.member_status("n2"), Some(MemberStatus::Alive));
    // If a peer lists the local node as left, the node refutes that with a join intent.
    fixture.drain_sent_messages();
    fixture.receive_state(false, &state_listing_as_left("me", 9));
    fixture.advance(Duration::from_secs(1));
    let is_local_join_intent = |(_, message): &(SocketAddr, Vec<u8>)| matches!(JoinMessage::decode(message), Ok(join) if join.node == "me");
    assert!(
        fixture
            .drain_sent_messages()
            .iter()
            .any(is_local_join_intent)
    );
}

#[test]
fn repeated_push_pull_does_not_advance_member_clock() {
    let mut fixture = Fixture::new();
    fixture.add_member("n2", 2);
    fixture.receive_dead("n2");
    assert_eq!(fixture.member_status("n2"), Some(MemberStatus::Failed));
    fixture.receive_state(false, &state_listing_as_left("n2", 7));
    assert_eq!(fixture.member_status("n2"), Some(MemberStatus::Left));
    let read_member_ltime = |fixture: &Fixture| read_stat(fixture, "member_time");
    let initial_ltime = read_member_ltime(&fixture);
    // A peer that learned the status from this node echoes it back in every push/pull.
    for _ in 0..3 {
        let ltime = initial_ltime - 1;
        fixture.receive_state(false, &state_listing_as_left("n2", ltime));
    }
    assert_eq!(read_member_ltime(&fixture), initial_ltime);
}

/// Gossip is slow, and the peers, which are leaving too, never receive it.
#[test]
fn leave_completes_without_gossip_and_repeats_intent_with_gossip_leave() {
    let mut fixture = Fixture::with_config(|config| {
        config.gossip.timing.gossip_interval = Duration::from_secs(3600)
    });
    fixture.add_member("n2", 2);
    fixture.add_member("n3", 3);
    fixture.receive_leave("n3", 5, false);
    let operation_id = fixture.start(Operation::Leave);
    fixture.advance(Duration::from_secs(2));
    assert_eq!(
        fixture.drain_outcome(operation_id),
        Some(OperationOutcome::Left {
            unconfirmed_count: 0
        })
    );
    let mut scratch = PacketScratch::default();
    let mut packets_to_n2 = Vec::new();
    while let Some(command) = fixture.serf.poll_network() {
        if let NetworkCommand::SendPacket { to, payload, .. } = command
            && to == addr(2)
        {
            let messages = fixture
                .envelope
                .open_packet(&payload, &mut scratch)
                .unwrap();
            let describe = |message| match GossipMessage::decode(message).unwrap() {
                GossipMessage::User(body) if LeaveMessage::decode(body).is_ok() => "intent",
                GossipMessage::Update(update) if update.from == "me" && update.node == "me" => {
                    "leave"
                }
                _ => "other",
            };
            packets_to_n2.push(Vec::from_iter(messages.in_processing_order().map(describe)));
        }
    }
    packets_to_n2.retain(|messages| !messages.contains(&"other"));
    assert_eq!(packets_to_n2, [vec!["intent"], vec!["intent", "leave"]]);
}

/// A Serf agent reads an entry in the list of left members as a leave that is later than the
/// entry's Lamport time. If that is the time of a join, the agent lists the member as leaving for
/// as long as both run.
#[test]
fn state_does_not_list_member_as_left_once_its_new_join_is_known() {
    let mut fixture = Fixture::new();
    fixture.add_member("n2", 2);
    fixture.receive_leave("n2", 5, false);
    fixture.receive_dead("n2");
    let entry = |fixture: &Fixture| {
        let mut reader = PushPullReader::new(fixture.encode_local_state()).unwrap();
        while !reader.is_done() {
            if let Some(PushPullItem::Status {
                node,
                ltime,
                has_left,
            }) = reader.step().unwrap()
                && node == "n2"
            {
                return Some((ltime, has_left));
            }
        }
        None
    };
    assert_eq!(entry(&fixture), Some((5, true)));
    let join = JoinMessage {
        ltime: 7,
        node: "n2".into(),
        ..JoinMessage::default()
    };
    fixture.receive(|buffer| join.encode(buffer));
    assert_eq!(fixture.member_status("n2"), Some(MemberStatus::Left));
    assert_eq!(entry(&fixture), None);
    fixture.receive_alive("n2", 2, 9);
    assert_eq!(entry(&fixture), Some((7, false)));
}

/// The peer may have the leave from its own snapshot, so it is no evidence that `n2` is still down.
#[test]
fn saved_leave_is_withheld_from_serf_agents_even_if_a_peer_lists_it() {
    let mut fixture = Fixture::new();
    let info = Member::alive("n2", (addr(2).ip(), 7946)).into_node_info();
    let down = Some(DownState {
        status: DownStatus::Left,
        ltime: 5,
        age: Duration::ZERO,
    });
    fixture
        .serf
        .cx
        .gossip
        .restore_member(SavedMember { info, down });
    let mut peer_state = Vec::new();
    state_listing_as_left("n2", 5).encode(&mut peer_state);
    fixture.receive_encoded_state(false, &peer_state);
    assert_eq!(fixture.member_status("n2"), Some(MemberStatus::Left));

    let mut reader = PushPullReader::new(fixture.encode_local_state()).unwrap();
    while !reader.is_done() {
        if let Some(PushPullItem::Status { node, .. }) = reader.step().unwrap() {
            assert_eq!(node, "me");
        }
    }
}

/// A Serf agent that has missed the broadcast can learn of the leave only from a push/pull.
#[test]
fn force_leave_reaches_serf_agents_even_if_member_was_never_seen_alive() {
    let mut fixture = Fixture::new();
    let info = Member::alive("n2", (addr(2).ip(), 7946)).into_node_info();
    let down = DownState {
        status: DownStatus::Failed,
        ltime: 5,
        age: Duration::ZERO,
    };
    let serf = &mut fixture.serf;
    serf.members
        .merge_departed(&mut serf.cx, (*info).clone(), down);
    fixture.receive_leave("n2", 6, false);
    assert_eq!(fixture.member_status("n2"), Some(MemberStatus::Left));

    let mut left_names = Vec::new();
    let mut reader = PushPullReader::new(fixture.encode_local_state()).unwrap();
    while !reader.is_done() {
        if let Some(PushPullItem::Status { node, has_left, .. }) = reader.step().unwrap()
            && has_left
        {
            left_names.push(node.into_owned());
        }
    }
    assert_eq!(left_names, ["n2"]);
}
