//! Tests of packets, valid and invalid.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rand::{RngExt, TryCryptoRng, TryRng};

use super::*;
use crate::gossip::codec::message::{NodeState, Ping};
use crate::gossip::codec::packet::PACKET_BYTES_BUDGET;
use crate::reactor::system_random;

/// The sender of a ping.
fn source(name: &str, last: u8) -> Ping<'_> {
    Ping {
        source_addr: Some(addr(last).ip()),
        source_port: addr(last).port(),
        source_node: name.into(),
        ..Ping::default()
    }
}

#[test]
fn dead_nodes_receive_only_their_own_dead_message() {
    let mut scene = Scene::quietly_among(3);
    for node in ["n3", "n4"] {
        scene.hear(&dead(node, "x", 1));
    }
    // Let the dead messages finish broadcasting.
    scene.wait(Duration::from_secs(5));
    scene.packets();
    scene.hear(&Message::Claim(alive("n5", 5, 1)));
    scene.broadcast(Queue::Events, b"event");
    scene.wait(Duration::from_secs(5));
    let sent = scene.packets();
    let count = |to| {
        let heard =
            |(other, message): &&(SocketAddr, Vec<u8>)| *other == to && *message == b"\x08event";
        sent.iter().filter(heard).count()
    };
    let heard = count(addr(2)) + count(addr(5));
    assert_eq!(heard as u32, Timing::LAN.retransmit_limit(5));
    // Acks to dead or unknown nodes carry no other broadcasts either.
    for last in [3, 4, 9] {
        let name = format!("n{last}");
        scene.hear(&ping("me", source(&name, last)));
    }
    let accused: BTreeSet<_> = sent
        .into_iter()
        .chain(scene.packets())
        .filter(|(to, _)| ![addr(2), addr(5)].contains(to))
        .map(|(to, message)| match Message::decode(&message) {
            Ok(Message::Claim(dead)) if dead.state == NodeState::Dead => {
                (to, dead.node.to_string())
            }
            Ok(Message::Ack(_)) => (to, String::new()),
            other => panic!("{to} hears {other:?}"),
        })
        .collect();
    let expected = [(3, ""), (3, "n3"), (4, ""), (4, "n4"), (9, "")];
    let expected = expected.map(|(last, name)| (addr(last), name.to_owned()));
    assert_eq!(accused, expected.into());
}

#[test]
fn retransmissions_go_to_distinct_members() {
    // The limit is four transmissions for five nodes.
    let mut scene = Scene::quietly_among(4);
    for number in 0..100 {
        let message = Message::User(&[number]).to_bytes();
        let options = BroadcastOptions::default();
        scene
            .gossip
            .broadcast(scene.now, Queue::Queries, &[number], options);
        scene.wait(Duration::from_secs(1));
        let sent = scene.packets();
        let sent = sent.iter().filter(|(_, sent)| *sent == message);
        let receivers: BTreeSet<_> = sent.map(|(to, _)| *to).collect();
        assert_eq!(receivers, (2..6).map(addr).collect(), "{number}");
    }
}

/// The node's address previously belonged to another node.
#[test]
fn packet_that_pings_another_node_is_dropped() {
    for (pinged, is_heard) in [("me", true), ("other", false)] {
        let mut scene = Scene::among(1);
        let ping = ping(pinged, Ping::default());
        let messages = [ping, Message::Claim(alive("n9", 9, 1))].map(|m| m.to_bytes());
        let mut packets = Vec::new();
        let packed = |packet| packets.push(packet);
        scene
            .envelope
            .seal_packets(&messages, 0, &mut rng(), packed)
            .unwrap();
        scene.handle_packet(&packets[0]);
        assert_eq!(scene.gossip.members.named("n9").is_some(), is_heard);
    }
}

#[test]
fn a_packet_is_filled_to_the_budget_and_not_beyond() {
    let mut scene = Scene::with(EnvelopeConfig {
        compress: false,
        ..EnvelopeConfig::default()
    });
    for last in 10..100 {
        scene.hear(&Message::Claim(alive(&format!("n{last}"), last, 1)));
    }
    scene.commands();
    // The broadcasts have equal lengths, so some of these acks fill the packet exactly.
    let lengths = (0..100).map(|length| {
        scene.gossip.set_ack_payload(vec![0; length]);
        scene.hear(&ping("me", source("n99", 99)));
        match &scene.commands()[..] {
            [NetworkCommand::SendPacket { payload, .. }] => payload.len(),
            commands => panic!("{commands:?}"),
        }
    });
    // The checksum is added only for nodes that are known to support it.
    assert_eq!(lengths.max(), Some(PACKET_BYTES_BUDGET - 5));
}

#[test]
fn rejected_packets_are_counted_by_reason() {
    let mut scene = Scene::new();
    for packet in [
        &[244, 1, b'x', 0][..],
        &[12, 0, 0, 0, 0, 8],
        &[7],
        &[99],
        &[],
        &[0, 1],
    ] {
        scene.handle_packet(packet);
    }
    let counters = scene.gossip.counters();
    assert_eq!(
        (
            counters.label_errors,
            counters.checksum_errors,
            counters.malformed
        ),
        (1, 1, 4)
    );
    assert_eq!(counters.packets_in, 6);
    assert_eq!(scene.events(), []);
}

#[test]
fn large_broadcasts_go_over_streams_to_all_or_are_forwarded_to_a_few() {
    for (direct, receivers) in [(true, 5), (false, 3)] {
        let mut scene = Scene::quietly_among(5).among_serf_agents();
        scene.wait(Duration::from_secs(5));
        scene.commands();
        let (token, now) = (BroadcastToken(4), scene.now);
        let options = BroadcastOptions {
            token: Some(token),
            direct,
            ..BroadcastOptions::default()
        };
        let large = &[7; 5000];
        scene.gossip.broadcast(now, Queue::Events, large, options);
        scene.wait(Duration::ZERO);
        let commands = scene.commands();
        let is_fragmented = |command: &NetworkCommand| matches!(command, NetworkCommand::SendPacket { payload, .. } if payload.len() > PACKET_BYTES_BUDGET);
        assert!(!commands.iter().any(is_fragmented));
        let connects = |command: &&_| matches!(command, NetworkCommand::Connect { .. });
        assert_eq!(commands.iter().filter(connects).count(), receivers);
        assert_eq!(scene.events(), [GossipEvent::BroadcastDone(token)]);
    }
}

/// The streams that the node opens now.
fn opened(scene: &mut Scene) -> Vec<(StreamId, SocketAddr)> {
    let opened = |command| match command {
        NetworkCommand::Connect { stream, to } => Some((stream, to)),
        _ => None,
    };
    scene.commands().into_iter().filter_map(opened).collect()
}

#[test]
fn large_broadcast_reaches_all_with_bounded_concurrency() {
    let mut scene = Scene::quietly_among(100);
    let options = BroadcastOptions {
        direct: true,
        ..BroadcastOptions::default()
    };
    let (now, large) = (scene.now, &[7; 5000]);
    scene.gossip.broadcast(now, Queue::Events, large, options);
    let mut told = BTreeSet::new();
    while told.len() < 100 {
        scene.wait(Duration::from_millis(20));
        let opened = opened(&mut scene);
        assert!((1..=32).contains(&opened.len()), "{told:?}");
        for (stream, to) in opened {
            assert!(told.insert(to), "{to} twice");
            let connected = NetworkEvent::Connected { stream };
            scene.tell(connected);
        }
    }
    assert_eq!(opened(&mut scene), []);
}

#[test]
fn unreachable_receiver_is_retried_without_blocking_others() {
    let mut scene = Scene::quietly_among(2);
    for (last, count) in [(2, 20), (3, 3)] {
        for _ in 0..count {
            let (to, name) = (addr(last), format!("n{last}"));
            scene.gossip.send_user(scene.now, to, &name, &[7; 5000]);
        }
    }
    let mut streams = opened(&mut scene);
    let to_others = streams.iter().filter(|(_, to)| *to == addr(3));
    assert_eq!((to_others.count(), streams.len()), (3, 8 + 3));
    let mut tries = 0;
    while !streams.is_empty() {
        tries += streams.iter().filter(|(_, to)| *to == addr(2)).count();
        for (stream, _) in streams {
            let error = Some("no route to host".to_owned());
            let ended = NetworkEvent::Ended { stream, error };
            scene.tell(ended);
        }
        streams = opened(&mut scene);
    }
    assert_eq!(tries, 3 * 20);
}

#[test]
fn unresponsive_receiver_loses_its_oldest_messages_and_delays_no_other_receiver() {
    let mut scene = Scene::quietly_among(2);
    let longest = vec![7; codec::packet::PACKET_BYTES_MAX];
    for _ in 0..200 {
        scene.gossip.send_user(scene.now, addr(2), "n2", &longest);
    }
    // The default limit of 8 MiB holds 127 of these messages.
    assert_eq!(scene.gossip.counters().large_messages_failed, 200 - 127);
    opened(&mut scene);
    for _ in 0..20 {
        scene.gossip.send_user(scene.now, addr(3), "n3", &longest);
        let streams = opened(&mut scene);
        assert_eq!(Vec::from_iter(streams.iter().map(|(_, to)| *to)), [addr(3)]);
        let stream = streams[0].0;
        scene.tell(NetworkEvent::Connected { stream });
    }
}

#[test]
fn member_address_must_be_unicast() {
    let mut scene = Scene::new();
    for ip in [[0, 0, 0, 0], [224, 0, 0, 251]] {
        scene.hear(&Message::Claim(Claim {
            addr: Some(ip.into()),
            ..alive("n2", 2, 1)
        }));
    }
    assert_eq!(scene.gossip.present(), 1);
    assert_eq!(scene.gossip.counters().malformed, 2);
}

/// A generator that is deterministic until a simulated rollback, and then returns fresh system randomness.
struct SetBack {
    is_back: Arc<AtomicBool>,
    before: StdRng,
}

impl TryRng for SetBack {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(self.next() as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.next())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        for part in bytes.chunks_mut(8) {
            part.copy_from_slice(&self.next().to_be_bytes()[..part.len()]);
        }
        Ok(())
    }
}

impl TryCryptoRng for SetBack {}

impl SetBack {
    fn next(&mut self) -> u64 {
        if self.is_back.load(Ordering::Relaxed) {
            system_random().random()
        } else {
            self.before.random()
        }
    }
}

#[test]
fn vm_rollback_repeats_no_nonce() {
    // Two continuations of the same memory, as after the virtual machine was cloned.
    let continuation = || {
        let envelope = EnvelopeConfig {
            keyring: Some(Keyring::new(Key::new(&[5; 16]).unwrap())),
            verify_incoming: false,
            ..EnvelopeConfig::default()
        };
        let is_back = Arc::new(AtomicBool::new(false));
        let random = SetBack {
            is_back: Arc::clone(&is_back),
            before: StdRng::seed_from_u64(1),
        };
        let scene = Scene::drawing(|config| config.envelope = envelope, random);
        let mut scene = scene.with_others(20);
        is_back.store(true, Ordering::Relaxed);
        scene.wait(Duration::from_secs(20));
        let mut secrets = vec![scene.gossip.unguessable().to_be_bytes().to_vec()];
        for command in scene.commands() {
            if let NetworkCommand::SendPacket { payload, .. } = command {
                // The nonce follows the encryption version byte.
                secrets.push(payload[1..13].to_vec());
            }
        }
        secrets
    };
    let (first, second) = (continuation(), continuation());
    assert!(first.len() > 20 && second.len() > 20);
    assert!(first.iter().all(|secret| !second.contains(secret)));
}

#[test]
fn nested_messages_are_handled() {
    let mut scene = Scene::new();
    // A compound of a compound, with an alive message and a ping in it.
    let alive = Message::Claim(alive("n2", 2, 1)).to_bytes();
    let ping = ping("me", Ping::default()).to_bytes();
    let packet = compound(&[compound(&[alive, vec![7]]), ping]);
    scene.handle_packet(&packet);
    assert_eq!(scene.gossip.present(), 2);
    assert_eq!(scene.gossip.counters().malformed, 1);
    let acks = scene
        .packets()
        .iter()
        .filter(|(_, message)| matches!(Message::decode(message), Ok(Message::Ack(ack)) if ack.seq == 7))
        .count();
    assert_eq!(acks, 1);
}

/// Counts how often other members are still sent the dead message about `node`.
fn dead_message_transmissions(scene: &mut Scene, node: &str, last: u8) -> usize {
    scene.packets();
    scene.wait(Duration::from_secs(2));
    let messages = scene.packets();
    let deaths = messages.iter().filter(|(to, message)| {
        let told = matches!(Message::decode(message), Ok(Message::Claim(claim)) if claim.node == node && claim.state != NodeState::Alive);
        told && *to != addr(last)
    });
    deaths.count()
}

#[test]
fn pings_cannot_exhaust_retransmit_budget() {
    let ask = |scene: &mut Scene, node: &str, last: u8| {
        for seq in 0..100 {
            let source = Ping {
                source_addr: Some(addr(last).ip()),
                source_port: 7946,
                source_node: node.into(),
                ..Ping::default()
            };
            scene.hear(&Message::Ping(Ping {
                seq,
                node: "me".into(),
                ..source
            }));
        }
    };
    let dead = dead("n2", "n3", 1);
    for (who, last, left) in [("x", 99, 4..=4), ("n3", 99, 4..=4), ("n3", 3, 3..=4)] {
        let mut scene = Scene::quietly_among(5);
        scene.wait(Duration::from_secs(5));
        scene.hear(&dead);
        ask(&mut scene, who, last);
        let tellings = dead_message_transmissions(&mut scene, "n2", 2);
        assert!(left.contains(&tellings), "{who} at {last}: {tellings}");
    }
}

/// Encodes a compound message.
fn compound(parts: &[Vec<u8>]) -> Vec<u8> {
    let mut out = vec![7, parts.len() as u8];
    for part in parts {
        out.extend_from_slice(&(part.len() as u16).to_be_bytes());
    }
    out.extend(parts.concat());
    out
}

fn pings(count: usize) -> Vec<u8> {
    let source = Ping::default();
    let (seq, node) = (7, "");
    let ping = Message::Ping(Ping {
        seq,
        node: node.into(),
        ..source
    })
    .to_bytes();
    compound(&vec![ping.to_vec(); count])
}

#[test]
fn messages_beyond_packet_limit_are_dropped() {
    let mut scene = Scene::new();
    // All pings of the fullest packet that Serf can send are answered.
    scene.handle_packet(&pings(255));
    assert_eq!(scene.packets().len(), 255);
    assert_eq!(scene.gossip.counters().malformed, 0);
    // More pings in nested compounds are not.
    let packet = compound(&vec![pings(150); 15]);
    assert!(packet.len() <= codec::packet::PACKET_BYTES_MAX);
    scene.handle_packet(&packet);
    let answered = scene.packets().len();
    assert!((500..510).contains(&answered), "{answered}");
    assert_eq!(scene.gossip.counters().malformed, 2);
    // The next packet has the same limit.
    scene.handle_packet(&pings(255));
    assert_eq!(scene.packets().len(), 255);
}

#[test]
fn timer_burst_spans_multiple_iterations() {
    let mut scene = Scene::quietly_among(2);
    // Indirect pings for one node, all without an ack.
    for seq in 0..20 {
        scene.hear(&Message::IndirectPing(codec::message::Ping {
            seq,
            target: Some(addr(3).ip()),
            port: 7946,
            node: "n3".into(),
            nack: true,
            ..Ping::default()
        }));
    }
    scene.packets();
    scene.gossip.set_clock(Clock::Real(crate::util::work::late));
    scene.now += Duration::from_secs(1);
    let (mut turns, mut nacks) = (0, 0);
    while scene
        .gossip
        .poll_timeout()
        .is_some_and(|due| due <= scene.now)
    {
        scene.gossip.handle_timeout(scene.now);
        turns += 1;
        nacks += scene.packets().len();
    }
    assert!(turns > 1, "{turns}");
    assert!(nacks >= 20, "{nacks}");
}

/// The reply address in a packet can be spoofed.
#[test]
fn spoofed_reply_address_gets_bounded_amplification() {
    let forged = source("x", 66);
    let mut pings = compound(&vec![ping("me", forged.clone()).to_bytes(); 50]);
    pings = Envelope::new(EnvelopeConfig::default())
        .compressed(pings)
        .into_owned();
    let passed_on = Message::IndirectPing(Ping {
        target: Some(addr(66).ip()),
        port: 7946,
        node: "x".into(),
        nack: true,
        ..forged.clone()
    });
    for members in [1, 5] {
        for packet in [
            ping("me", forged.clone()).to_bytes(),
            pings.clone(),
            passed_on.to_bytes(),
        ] {
            let mut scene = Scene::quietly_among(members);
            scene.gossip.set_ack_payload(vec![0; 100]);
            scene.commands();
            scene.handle_packet(&packet);
            let mut sent = 0;
            for _ in 0..60 {
                scene.wait(Duration::from_secs(1));
                for command in scene.commands() {
                    if let NetworkCommand::SendPacket { to, payload } = command
                        && to == addr(66)
                    {
                        sent += payload.len();
                    }
                }
            }
            let length = packet.len();
            assert!(
                sent <= 5 * length,
                "{members} members: {sent} bytes for {length}"
            );
        }
    }
}

/// A lone node pings back unknown senders, which may know it from before a restart.
#[test]
fn ping_from_left_member_triggers_no_reconnect() {
    let mut scene = Scene::quietly_among(1);
    scene.hear(&dead("n2", "n2", 1));
    scene.packets();
    for (name, last, is_pinged) in [("n2", 2, false), ("n7", 7, true)] {
        scene.hear(&ping("me", source(name, last)));
        let sent = scene.packets();
        let mut messages = sent.iter().map(|(_, message)| Message::decode(message));
        let has_ping = messages.any(|message| matches!(message, Ok(Message::Ping(_))));
        assert_eq!(has_ping, is_pinged, "{name}");
    }
}

/// A ping in the name of a node from the snapshot can be spoofed.
#[test]
fn a_ping_does_not_replace_a_known_address() {
    let mut scene = Scene::new();
    scene
        .gossip
        .note_gone(scene.now, "n2".into(), addr(2), false, Some(true));
    scene.hear(&ping("me", source("n2", 66)));
    // Discard the ack.
    scene.packets();
    scene.wait(Duration::from_secs(5));
    let asked: BTreeSet<_> = scene.packets().into_iter().map(|(to, _)| to).collect();
    assert_eq!(asked, BTreeSet::from([addr(2)]));
}
