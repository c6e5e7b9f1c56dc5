//! Tests of direct send, in which the source of a broadcast transmits it to every member: its rate
//! limit, and its interaction with rumors, which are broadcasts that spread through gossip.

use std::collections::HashSet;

use super::*;
use crate::cluster::gossip::codec::envelope::DEFAULT_PACKET_BYTES;
use crate::cluster::gossip::codec::extension::Extensions;
use crate::cluster::gossip::dissemination::direct::{
    BATCH_BYTES_MAX, IP_UDP_HEADER_BYTES, RECEIVERS_MAX,
};
use crate::cluster::gossip::membership::record::Implementation;

const SECOND: Duration = Duration::from_secs(1);

/// Creates a node with `peer_count` verified serfling members, empty queues, and a send rate of
/// `bytes_per_second`. The node does not probe.
fn idle_fixture(peer_count: u8, bytes_per_second: usize) -> Fixture {
    let mut fixture = Fixture::with_config(|config| {
        config.timing.broadcast_rate = bytes_per_second;
        config.envelope.compress = false;
    });
    fixture.gossip.prober.disable();
    let mut fixture = fixture.add_peers(peer_count);
    for host in 2..2 + peer_count {
        fixture.gossip.mark_verified(&format!("n{host}"));
        let nodes = &mut fixture.gossip.members.nodes;
        nodes.set_implementation(
            u32::from(host) - 1,
            Implementation::from_extensions(Extensions::EMPTY),
        );
    }
    // Let the rumors about the new members finish.
    fixture.advance(120 * SECOND);
    fixture.drain_commands();
    fixture.drain_events();
    assert_eq!(fixture.gossip.gauges().broadcasts, 0);
    fixture
}

/// Advances the clock by `duration`, and returns the members that were sent this user message.
fn advance_and_collect_receivers(
    fixture: &mut Fixture,
    duration: Duration,
    message: &[u8],
) -> HashSet<SocketAddr> {
    fixture.advance(duration);
    let encoded = GossipMessage::User(message).to_bytes();
    let sent_messages = fixture.drain_messages().into_iter();
    let matching = sent_messages.filter(|(_, sent)| *sent == encoded);
    matching.map(|(to, _)| to).collect()
}

fn drain_packet_lens(fixture: &mut Fixture) -> Vec<usize> {
    let packet_len = |command| match command {
        NetworkCommand::SendPacket { payload, .. } => Some(payload.len()),
        _ => None,
    };
    fixture
        .drain_commands()
        .into_iter()
        .filter_map(packet_len)
        .collect()
}

#[test]
fn idle_node_sends_event_to_all_members_immediately() {
    let mut fixture = idle_fixture(100, Timing::LAN.broadcast_rate);
    fixture.send_direct(b"deploy");
    assert_eq!(
        advance_and_collect_receivers(&mut fixture, Duration::ZERO, b"deploy").len(),
        100
    );
    assert_eq!(fixture.gossip.gauges().broadcasts, 0);
}

#[test]
fn saturated_sender_respects_rate_limit_and_fills_packets() {
    const BYTES_PER_SECOND: usize = 1_000_000;
    let mut fixture = idle_fixture(10, BYTES_PER_SECOND);
    for _ in 0..1000 {
        while fixture.gossip.has_broadcast_capacity(BroadcastKind::Events) {
            fixture.send_direct(&[7; 100]);
        }
        // The backlog holds 50 ms of traffic for each of ten receivers: 5,000 bytes, or 49 messages
        // of 103 bytes.
        assert_eq!(
            fixture
                .gossip
                .dissemination()
                .queued_count(BroadcastKind::Events),
            49
        );
        assert!(
            fixture
                .gossip
                .has_broadcast_capacity(BroadcastKind::Queries)
        );
        fixture.advance(Duration::from_millis(1));
    }
    let packet_lens = drain_packet_lens(&mut fixture);
    let total_bytes: usize = packet_lens
        .iter()
        .map(|len| len + IP_UDP_HEADER_BYTES)
        .sum();
    assert!(
        (BYTES_PER_SECOND..BYTES_PER_SECOND + BYTES_PER_SECOND / 20).contains(&total_bytes),
        "{total_bytes}"
    );
    // A packet is full if it has no space for one more message.
    let full_packet_lens = DEFAULT_PACKET_BYTES - 110..=DEFAULT_PACKET_BYTES;
    assert!(
        packet_lens.iter().all(|len| full_packet_lens.contains(len)),
        "{packet_lens:?}"
    );
}

#[test]
fn burst_reaches_each_member_in_order_and_in_batches_of_several_packets() {
    let mut fixture = idle_fixture(3, Timing::LAN.broadcast_rate);
    let messages = Vec::from_iter((0..=255).map(|index| [index; 100]));
    for message in &messages {
        fixture.send_direct(message);
    }
    fixture.advance(Duration::ZERO);
    let mut sent = Vec::new();
    let mut scratch = PacketScratch::default();
    for command in fixture.drain_commands() {
        if let NetworkCommand::SendPacket { to, payload, .. } = command {
            assert!(payload.len() <= DEFAULT_PACKET_BYTES);
            let opened = fixture.envelope.open_packet(&payload, &mut scratch);
            let opened = opened.unwrap().in_processing_order();
            sent.extend(opened.map(|message| (to, message[1..].to_vec())));
        }
    }
    for host in 2..5 {
        let received = sent.iter().filter(|(to, _)| *to == addr(host));
        let received = Vec::from_iter(received.map(|(_, message)| &message[..]));
        assert_eq!(received, messages);
    }
    // Ten packets of eleven messages each stay below the limit.
    const { assert!(110 * 103 <= BATCH_BYTES_MAX) };
    let batches = sent[..3 * 110].chunk_by(|(first, _), (second, _)| first == second);
    assert_eq!(Vec::from_iter(batches.map(<[_]>::len)), [110; 3]);
}

#[test]
fn batch_waits_only_briefly_and_only_during_burst() {
    // Each case lists how many messages arrive per iteration of 0.3 ms, and how many the iteration
    // sends.
    for (arrival_counts, expected_counts) in [
        (&[1, 1][..], &[1, 1][..]),
        (&[5, 5, 1], &[0, 0, 11]),
        (&[5, 0], &[0, 5]),
        (&[2, 2, 2, 2, 2], &[0, 0, 0, 0, 10]),
        (&[120, 0], &[110, 10]),
    ] {
        // With this many members, a direct send exhausts the retransmit limit, so no gossip round
        // repeats a message.
        let mut fixture = idle_fixture(4, Timing::LAN.broadcast_rate);
        let mut sent_counts = Vec::new();
        for &arrival_count in arrival_counts {
            for _ in 0..arrival_count {
                fixture.send_direct(&[7; 100]);
            }
            assert!(fixture.gossip.poll_timeout() <= Some(fixture.now));
            fixture.gossip.handle_timeout(fixture.now);
            fixture.now += Duration::from_micros(300);
            sent_counts.push(fixture.drain_messages().len() / 4);
        }
        assert_eq!(sent_counts, expected_counts);
    }
    let mut fixture = idle_fixture(1, Timing::LAN.broadcast_rate);
    for _ in 0..5 {
        fixture.send_direct(&[7; 100]);
    }
    fixture.gossip.send_direct(fixture.now);
    assert_eq!(fixture.drain_messages().len(), 5, "a flush does not wait");
}

#[test]
fn packets_are_paced_for_possible_serf_agents() {
    // Each case lists how many of three large packets are sent in each of three consecutive 4 ms
    // steps.
    for (implementation, expected_counts) in [
        (
            Implementation::from_extensions(Extensions::EMPTY),
            [3, 0, 0],
        ),
        (
            Implementation::from_extensions(Extensions::default()),
            [1, 1, 1],
        ),
        (Implementation::default(), [1, 1, 1]),
    ] {
        let mut fixture = idle_fixture(1, Timing::LAN.broadcast_rate);
        let nodes = &mut fixture.gossip.members.nodes;
        nodes.set_implementation(1, implementation);
        for _ in 0..3 {
            fixture.send_direct(&[7; 1000]);
        }
        let sent_counts = [4, 4, 4].map(|millis| {
            fixture.advance(Duration::from_millis(millis));
            let packet_lens = drain_packet_lens(&mut fixture).into_iter();
            packet_lens.filter(|len| *len > 1000).count()
        });
        assert_eq!(sent_counts, expected_counts, "{implementation:?}");
    }
}

#[test]
fn only_gossip_is_compressed_on_a_fast_local_network() {
    for (timing, rate, is_compressed) in [
        (Timing::LAN, 8 << 20, false),
        (Timing::FAST, 8 << 20, false),
        (Timing::LAN, 1 << 20, true),
        (Timing::WAN, 8 << 20, true),
        (Timing::METERED, 1 << 20, true),
    ] {
        let mut fixture = idle_fixture(1, rate);
        fixture.gossip.cx.envelope = EnvelopeCodec::new(EnvelopeConfig::default());
        fixture.gossip.cx.timing.is_wide_area = timing.is_wide_area;
        fixture.send_direct(&[7; 1000]);
        fixture.advance(Duration::ZERO);
        let now = fixture.now;
        fixture
            .gossip
            .send_user_message(now, addr(2), "n2", &[7; 1000]);
        let packet_lens = drain_packet_lens(&mut fixture);
        let are_compressed = Vec::from_iter(packet_lens.iter().map(|len| *len < 200));
        assert_eq!(are_compressed, [is_compressed; 2], "{timing:?}");
        fixture.advance(SECOND);
        let gossip_lens = drain_packet_lens(&mut fixture);
        assert!((1..200).contains(&gossip_lens.into_iter().max().unwrap()));
    }
}

#[test]
fn packets_are_compressed_only_at_low_rate() {
    let mut fixture = idle_fixture(1, Timing::LAN.broadcast_rate);
    fixture.gossip.cx.timing.is_wide_area = true;
    fixture.gossip.cx.envelope = EnvelopeCodec::new(EnvelopeConfig::default());
    for _ in 0..2 {
        for _ in 0..100 {
            fixture.send_direct(&[7; 1000]);
        }
        fixture.advance(Duration::ZERO);
        let packet_lens = drain_packet_lens(&mut fixture);
        // The first packet of a burst is compressed and the last is not. Compression resumes after
        // a pause.
        assert!(
            packet_lens[0] < 200 && packet_lens[99] > 1000,
            "{packet_lens:?}"
        );
        fixture.advance(20 * SECOND);
        fixture.drain_commands();
    }
}

#[test]
fn fan_out_to_unverified_members_is_bounded_and_spread_over_iterations() {
    let mut fixture = Fixture::with_unprobed_peers(0);
    for index in 0..1100 {
        let name = format!("x{index}");
        let port = 10_000 + index;
        fixture.receive(&GossipMessage::Update(MembershipUpdate {
            port,
            ..alive(&name, 1, 1)
        }));
    }
    fixture.send_direct(b"deploy");
    // Discard the pings that ask whether each member runs Serf or serfling.
    fixture.drain_commands();
    let mut sent_count = 0;
    while !fixture
        .gossip
        .dissemination()
        .are_direct_sends_flushed(BroadcastKind::Events)
    {
        fixture.gossip.handle_timeout(fixture.now);
        let packet_count = drain_packet_lens(&mut fixture).len();
        assert!((1..=64).contains(&packet_count), "{packet_count}");
        sent_count += packet_count;
    }
    assert_eq!(sent_count, RECEIVERS_MAX);
}

#[test]
fn query_that_expires_while_queued_is_not_sent() {
    let mut fixture = idle_fixture(2, 1024);
    for direct in [true, false] {
        // At 1,024 bytes per second, this message overdraws the token bucket by more than a second.
        fixture.send_direct(&[0; 1000]);
        fixture.advance(Duration::ZERO);
        let options = BroadcastOptions {
            is_direct: direct,
            deadline: Some(fixture.now),
            ..BroadcastOptions::default()
        };
        let now = fixture.now;
        fixture
            .gossip
            .broadcast(now, BroadcastKind::Queries, b"late", options);
        assert_eq!(
            advance_and_collect_receivers(&mut fixture, 5 * SECOND, b"late").len(),
            0
        );
        assert_eq!(fixture.gossip.gauges().broadcasts, 0);
    }
}

#[test]
fn newer_broadcast_with_same_subject_replaces_queued_direct_send() {
    let mut fixture = idle_fixture(20, Timing::LAN.broadcast_rate);
    for (message, direct) in [(b"old", true), (b"new", false)] {
        let options = BroadcastOptions {
            subject: Some("me".into()),
            is_direct: direct,
            ..BroadcastOptions::default()
        };
        let now = fixture.now;
        fixture
            .gossip
            .broadcast(now, BroadcastKind::Intents, message, options);
    }
    fixture.advance(5 * SECOND);
    let sent = fixture
        .drain_messages()
        .into_iter()
        .map(|(_, message)| message);
    assert_eq!(Vec::from_iter(sent), vec![b"\x08new"; 20]);
}

#[test]
fn forwarded_event_is_rumor_except_at_hub() {
    let mut fixture = idle_fixture(50, Timing::LAN.broadcast_rate);
    fixture.broadcast(BroadcastKind::Events, b"first");
    // A rumor goes to three members per round, up to the retransmit limit of eight.
    let gossip_interval = Timing::LAN.gossip_interval;
    assert_eq!(
        advance_and_collect_receivers(&mut fixture, gossip_interval, b"first").len(),
        3
    );
    assert_eq!(
        advance_and_collect_receivers(&mut fixture, 9 * gossip_interval, b"first").len(),
        8 - 3
    );
    let gossip = &mut fixture.gossip;
    gossip.cx.now = fixture.now;
    // Relaying three acks each for two members makes this node a hub: other members can reach those
    // two only through it. A hub forwards events by direct send.
    for spoke in [1, 2].repeat(3) {
        let dissemination = &mut gossip.dissemination;
        dissemination.record_relayed_ack(&gossip.cx, &gossip.members, spoke);
    }
    fixture.broadcast(BroadcastKind::Events, b"second");
    assert_eq!(
        advance_and_collect_receivers(&mut fixture, Duration::ZERO, b"second").len(),
        50
    );
}

#[test]
fn event_rumors_are_bounded_and_expire() {
    let mut fixture = idle_fixture(20, Timing::LAN.broadcast_rate);
    for _ in 0..2000 {
        fixture.broadcast(BroadcastKind::Events, &[7; 400]);
    }
    // The queue keeps at most 512 rumors.
    assert_eq!(
        fixture
            .gossip
            .dissemination()
            .queued_count(BroadcastKind::Events),
        512
    );
    fixture.advance(11 * SECOND);
    assert_eq!(
        fixture
            .gossip
            .dissemination()
            .queued_count(BroadcastKind::Events),
        0
    );
}

#[test]
fn membership_rumors_do_not_starve_user_messages() {
    let mut fixture = Fixture::with_unprobed_peers(200);
    let kinds = [
        BroadcastKind::Intents,
        BroadcastKind::Queries,
        BroadcastKind::Events,
    ];
    for kind in kinds {
        fixture.broadcast(kind, &[kind as u8; 250]);
    }
    // A gossip round sends three packets. A quarter of each packet is reserved for user messages,
    // which is enough for one of these.
    fixture.advance(Timing::LAN.gossip_interval);
    let sent_messages = fixture.drain_messages();
    for kind in kinds {
        let message = GossipMessage::User(&[kind as u8; 250]).to_bytes();
        assert!(
            sent_messages.iter().any(|(_, sent)| *sent == message),
            "{kind:?}"
        );
    }
}
