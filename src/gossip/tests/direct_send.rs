//! Direct send, its rate limit, and its interplay with rumors.

use std::collections::HashSet;

use super::*;
use crate::gossip::codec::packet::PACKET_BYTES_BUDGET;
use crate::gossip::dissemination::direct::{HEADER_BYTES, RECEIVERS_MAX};

const SECOND: Duration = Duration::from_secs(1);

/// A node with this many verified serfling members and empty queues. It does not probe.
fn idle(others: u8, rate: usize) -> Scene {
    let mut scene = Scene::configured(|config| {
        config.timing.broadcast_rate = rate;
        config.envelope.compress = false;
    });
    scene.gossip.probes.stop();
    let mut scene = scene.with_others(others);
    for last in 2..2 + others {
        scene.gossip.set_answered(&format!("n{last}"));
        let nodes = &mut scene.gossip.members.nodes;
        nodes.set_implementation(u32::from(last) - 1, Implementation::Serfling);
    }
    scene.wait(120 * SECOND);
    scene.commands();
    scene.events();
    assert_eq!(scene.gossip.gauges().broadcasts, 0);
    scene
}

/// The members that are sent this user message within `time`.
fn receivers(scene: &mut Scene, time: Duration, message: &[u8]) -> HashSet<SocketAddr> {
    scene.wait(time);
    let (packets, message) = (
        scene.packets().into_iter(),
        Message::User(message).to_bytes(),
    );
    let packets = packets.filter(|(_, sent)| *sent == message);
    packets.map(|(to, _)| to).collect()
}

fn packet_sizes(scene: &mut Scene) -> Vec<usize> {
    let size = |command| match command {
        NetworkCommand::SendPacket { payload, .. } => Some(payload.len()),
        _ => None,
    };
    scene.commands().into_iter().filter_map(size).collect()
}

#[test]
fn idle_node_sends_its_event_to_all_members_immediately() {
    let mut scene = idle(100, Timing::LAN.broadcast_rate);
    scene.send_direct(b"deploy");
    assert_eq!(receivers(&mut scene, Duration::ZERO, b"deploy").len(), 100);
    assert_eq!(scene.gossip.gauges().broadcasts, 0);
}

#[test]
fn saturated_sender_keeps_to_the_rate_and_fills_its_packets() {
    const RATE: usize = 1_000_000;
    let mut scene = idle(10, RATE);
    for _ in 0..1000 {
        while scene.gossip.has_room(Queue::Events) {
            scene.send_direct(&[7; 100]);
        }
        // A 50 ms backlog, for ten receivers.
        assert_eq!(scene.gossip.queued(Queue::Events), 49);
        assert!(scene.gossip.has_room(Queue::Queries));
        scene.wait(Duration::from_millis(1));
    }
    let sizes = packet_sizes(&mut scene);
    let bytes: usize = sizes.iter().map(|size| size + HEADER_BYTES).sum();
    assert!((RATE..RATE + RATE / 20).contains(&bytes), "{bytes}");
    let full = PACKET_BYTES_BUDGET - 110..=PACKET_BYTES_BUDGET;
    assert!(sizes.iter().all(|size| full.contains(size)), "{sizes:?}");
}

#[test]
fn packets_are_spaced_while_a_member_may_be_a_serf_agent() {
    for (implementation, expected) in [
        (Implementation::Serfling, [3, 0, 0]),
        (Implementation::Serf, [1, 1, 1]),
        (Implementation::Unknown, [1, 1, 1]),
    ] {
        let mut scene = idle(1, Timing::LAN.broadcast_rate);
        let nodes = &mut scene.gossip.members.nodes;
        nodes.set_implementation(1, implementation);
        (0..3).for_each(|_| scene.send_direct(&[7; 1000]));
        let sent = [4, 4, 4].map(|millis| {
            scene.wait(Duration::from_millis(millis));
            let sizes = packet_sizes(&mut scene).into_iter();
            sizes.filter(|size| *size > 1000).count()
        });
        assert_eq!(sent, expected, "{implementation:?}");
    }
}

#[test]
fn packets_are_compressed_only_at_a_low_rate() {
    let mut scene = idle(1, Timing::LAN.broadcast_rate);
    scene.gossip.cx.envelope = Envelope::new(EnvelopeConfig::default());
    for _ in 0..2 {
        (0..100).for_each(|_| scene.send_direct(&[7; 1000]));
        scene.wait(Duration::ZERO);
        let sizes = packet_sizes(&mut scene);
        assert!(sizes[0] < 200 && sizes[99] > 1000, "{sizes:?}");
        scene.wait(20 * SECOND);
        scene.commands();
    }
}

#[test]
fn fan_out_to_unverified_members_is_bounded_and_spread_over_iterations() {
    let mut scene = Scene::quietly_among(0);
    for number in 0..1100 {
        let name = format!("x{number}");
        let port = 10_000 + number;
        scene.hear(&Message::Claim(Claim {
            port,
            ..alive(&name, 1, 1)
        }));
    }
    scene.send_direct(b"deploy");
    // Discard the pings that identify the members.
    scene.commands();
    let mut sent = 0;
    while !scene.gossip.is_flushed(Queue::Events) {
        scene.gossip.handle_timeout(scene.now);
        let packets = packet_sizes(&mut scene).len();
        assert!((1..=64).contains(&packets), "{packets}");
        sent += packets;
    }
    assert_eq!(sent, RECEIVERS_MAX);
}

#[test]
fn query_that_expires_in_the_queue_is_not_sent() {
    let mut scene = idle(2, 1024);
    for direct in [true, false] {
        // This overdraws the bucket by a second.
        scene.send_direct(&[0; 1000]);
        scene.wait(Duration::ZERO);
        let options = BroadcastOptions {
            direct,
            deadline: Some(scene.now),
            ..BroadcastOptions::default()
        };
        let now = scene.now;
        scene
            .gossip
            .broadcast(now, Queue::Queries, b"late", options);
        assert_eq!(receivers(&mut scene, 5 * SECOND, b"late").len(), 0);
        assert_eq!(scene.gossip.gauges().broadcasts, 0);
    }
}

#[test]
fn newer_update_replaces_a_queued_direct_send() {
    let mut scene = idle(20, Timing::LAN.broadcast_rate);
    for (message, direct) in [(b"old", true), (b"new", false)] {
        let options = BroadcastOptions {
            key: Some("me".into()),
            direct,
            ..BroadcastOptions::default()
        };
        let now = scene.now;
        scene
            .gossip
            .broadcast(now, Queue::Intents, message, options);
    }
    scene.wait(5 * SECOND);
    let sent = scene.packets().into_iter().map(|(_, message)| message);
    assert_eq!(Vec::from_iter(sent), vec![b"\x08new"; 20]);
}

#[test]
fn forwarded_event_is_a_rumor_except_at_a_hub() {
    let mut scene = idle(50, Timing::LAN.broadcast_rate);
    scene.broadcast(Queue::Events, b"first");
    let round = Timing::LAN.gossip_interval;
    assert_eq!(receivers(&mut scene, round, b"first").len(), 3);
    assert_eq!(receivers(&mut scene, 9 * round, b"first").len(), 8 - 3);
    let gossip = &mut scene.gossip;
    gossip.cx.now = scene.now;
    for spoke in [1, 2].repeat(3) {
        let dissemination = &mut gossip.dissemination;
        dissemination.handle_relayed(&gossip.cx, &gossip.members, spoke);
    }
    scene.broadcast(Queue::Events, b"second");
    assert_eq!(receivers(&mut scene, Duration::ZERO, b"second").len(), 50);
}

#[test]
fn event_rumors_are_bounded_and_expire() {
    let mut scene = idle(20, Timing::LAN.broadcast_rate);
    for _ in 0..2000 {
        scene.broadcast(Queue::Events, &[7; 400]);
    }
    assert_eq!(scene.gossip.queued(Queue::Events), 512);
    scene.wait(11 * SECOND);
    assert_eq!(scene.gossip.queued(Queue::Events), 0);
}

#[test]
fn membership_rumors_do_not_starve_user_messages() {
    let mut scene = Scene::quietly_among(200);
    let queues = [Queue::Intents, Queue::Queries, Queue::Events];
    for queue in queues {
        scene.broadcast(queue, &[queue as u8; 250]);
    }
    // A round has three packets, and the reserved quarter of each holds one of these messages.
    scene.wait(Timing::LAN.gossip_interval);
    let packets = scene.packets();
    for queue in queues {
        let message = Message::User(&[queue as u8; 250]).to_bytes();
        assert!(
            packets.iter().any(|(_, sent)| *sent == message),
            "{queue:?}"
        );
    }
}
