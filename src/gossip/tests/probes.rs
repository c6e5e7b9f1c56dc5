//! Tests of probes: direct, indirect and over TCP.

use super::*;
use crate::gossip::codec::message::{NodeState, Ping};
use crate::model::StreamId;

/// The pings among these messages: receiver and sequence number.
fn pings(messages: &[(SocketAddr, Vec<u8>)]) -> Vec<(SocketAddr, u32)> {
    let ping = |(to, message): &(SocketAddr, Vec<u8>)| match Message::decode(message) {
        Ok(Message::Ping(ping)) => Some((*to, ping.seq)),
        _ => None,
    };
    messages.iter().filter_map(ping).collect()
}

/// Advances to the next probe. Returns its receiver and sequence number.
pub(super) fn next_probe(scene: &mut Scene) -> (SocketAddr, u32) {
    for _ in 0..40 {
        scene.wait(Duration::from_millis(50));
        if let [ping, ..] = pings(&scene.packets())[..] {
            return ping;
        }
    }
    panic!("nobody is probed");
}

fn ack(scene: &mut Scene, seq: u32, payload: &[u8]) {
    scene.hear(&Message::Ack(Ack::new(seq, payload)));
}

fn state(scene: &Scene, last: u8) -> NodeState {
    let name = format!("n{last}");
    scene.gossip.members.named(&name).unwrap().state
}

fn last(addr: SocketAddr) -> u8 {
    match addr {
        SocketAddr::V4(addr) => addr.ip().octets()[3],
        SocketAddr::V6(_) => 0,
    }
}

#[test]
fn acked_probe_reports_round_trip_time() {
    let mut scene = Scene::among(1);
    let (to, seq) = next_probe(&mut scene);
    assert_eq!(to, addr(2));
    scene.wait(Duration::from_millis(30));
    ack(&mut scene, seq, b"where");
    let events = scene.events();
    let [
        GossipEvent::Acked {
            name,
            round_trip,
            payload,
            ..
        },
    ] = &events[..]
    else {
        panic!("{events:?}");
    };
    assert_eq!((&**name, &payload[..]), ("n2", &b"where"[..]));
    assert!(*round_trip >= Duration::from_millis(30) && *round_trip < Duration::from_millis(90));
    let counters = scene.gossip.counters();
    let micros = u128::from(counters.probe_ack_micros);
    assert_eq!((counters.probe_acks, micros), (1, round_trip.as_micros()));
    // A repeated ack and an unknown sequence number have no effect.
    ack(&mut scene, seq, b"again");
    ack(&mut scene, 12345, b"");
    assert_eq!(scene.events(), []);
}

#[test]
fn silent_node_is_probed_indirectly_then_suspected() {
    for (nacks, penalty) in [(0, 3), (2, 1), (3, 0), (9, 0)] {
        let mut scene = Scene::among(6);
        let (target, seq) = next_probe(&mut scene);
        scene.wait(Duration::from_millis(500));
        let commands = scene.commands();
        let connects = |command: &&NetworkCommand| matches!(command, NetworkCommand::Connect { to, .. } if *to == target);
        assert_eq!(commands.iter().filter(connects).count(), 1);
        let mut helpers = 0;
        let mut scratch = PacketScratch::default();
        for command in &commands {
            if let NetworkCommand::SendPacket { to, payload } = command {
                for message in scene.envelope.open_packet(payload, &mut scratch).unwrap() {
                    if let Ok(Message::IndirectPing(ping)) = Message::decode(message) {
                        assert_eq!((ping.seq, ping.target), (seq, Some(target.ip())));
                        assert!(ping.nack && *to != target && *to != addr(1));
                        helpers += 1;
                    }
                }
            }
        }
        assert_eq!(helpers, 3);
        // Each missing nack of the three helpers is a sign of a problem at this node.
        for _ in 0..nacks {
            scene.hear(&Message::Nack(seq));
        }
        assert_eq!(state(&scene, last(target)), NodeState::Alive);
        scene.wait(Duration::from_millis(600));
        assert_eq!(state(&scene, last(target)), NodeState::Suspect);
        assert_eq!(scene.gossip.health_score(), penalty);
        assert_eq!(scene.gossip.counters().probes_failed, 1);
    }
}

#[test]
fn overrunning_probe_is_followed_immediately() {
    let mut scene = Scene::among(2);
    // Refuting a suspicion worsens the health score, which lengthens the probe.
    scene.hear(&suspect("me", 1));
    next_probe(&mut scene);
    for (millis, probes) in [(1900, 1), (100, 2)] {
        scene.wait(Duration::from_millis(millis));
        assert_eq!(scene.gossip.counters().probes, probes);
    }
}

#[test]
fn indirect_ack_completes_probe() {
    let mut scene = Scene::among(6);
    let (target, seq) = next_probe(&mut scene);
    scene.wait(Duration::from_millis(550));
    ack(&mut scene, seq, b"");
    // An indirect ack says nothing about the distance.
    assert_eq!(scene.events(), []);
    scene.wait(Duration::from_millis(600));
    assert_eq!(state(&scene, last(target)), NodeState::Alive);
}

#[test]
fn tcp_ack_completes_probe() {
    let mut scene = Scene::among(1);
    let (target, seq) = next_probe(&mut scene);
    scene.wait(Duration::from_millis(500));
    let stream = StreamId::opened(0);
    assert!(
        scene
            .commands()
            .contains(&NetworkCommand::Connect { stream, to: target })
    );
    scene.tell(NetworkEvent::Connected { stream });
    assert!(matches!(
        &scene.commands()[..],
        [NetworkCommand::Write { .. }]
    ));
    let payload = &b""[..];
    let answer = Message::Ack(Ack::new(seq, payload)).to_bytes();
    let bytes =
        &scene
            .envelope
            .seal_stream(codec::stream::StreamEnd::Accepter, &answer, &mut rng())[..];
    scene.tell(NetworkEvent::Received { stream, bytes });
    scene.wait(Duration::from_millis(700));
    assert_eq!(state(&scene, last(target)), NodeState::Alive);
    assert_eq!(scene.gossip.health_score(), 0);
    assert_eq!(scene.gossip.counters().probes_tcp, 1);
    // From now on, the member also gets events over streams, including forwarded events.
    scene.commands();
    let options = BroadcastOptions::default();
    scene
        .gossip
        .broadcast(scene.now, Queue::Events, b"event", options);
    scene.wait(Duration::from_millis(200));
    let commands = scene.commands();
    let connects = |command: &&NetworkCommand| matches!(command, NetworkCommand::Connect { to, .. } if *to == target);
    assert_eq!(commands.iter().filter(connects).count(), 1, "{commands:?}");
}

#[test]
fn an_unsent_ping_counts_as_failed() {
    let mut scene = Scene::among(6);
    let (to, _) = next_probe(&mut scene);
    let error = "network is unreachable".to_owned();
    scene.tell(NetworkEvent::PacketFailed { to, error });
    // Indirect probes start immediately.
    let asked = scene
        .packets()
        .into_iter()
        .filter(|(_, message)| matches!(Message::decode(message), Ok(Message::IndirectPing(_))));
    assert_eq!(asked.count(), 3);
    scene.wait(Duration::from_secs(1));
    assert_eq!(state(&scene, last(to)), NodeState::Suspect);
}

#[test]
fn local_stall_suspects_no_member() {
    let mut scene = Scene::among(3);
    let (target, _) = next_probe(&mut scene);
    // The process was suspended, so all timers are due at once.
    scene.now += Duration::from_secs(100);
    scene.gossip.handle_timeout(scene.now);
    assert_eq!(state(&scene, last(target)), NodeState::Alive);
    assert_eq!(scene.gossip.counters().loop_stalls, 1);
    assert_eq!(scene.gossip.health_score(), 7);
}

#[test]
fn small_lag_worsens_health_score() {
    let mut scene = Scene::quietly_among(3);
    for (millis, score) in [(100, 0), (130, 1), (130, 2)] {
        let due = scene.gossip.poll_timeout().unwrap();
        scene.now = due + Duration::from_millis(millis);
        scene.gossip.handle_timeout(scene.now);
        assert_eq!(scene.gossip.health_score(), score);
    }
}

#[test]
fn suspicion_expires_sooner_when_confirmed() {
    for (confirmed, seconds) in [(false, 24), (true, 4)] {
        let mut scene = Scene::quietly_among(5);
        scene.hear(&suspect("n2", 1));
        for from in ["a", "b", "b", "c"].into_iter().filter(|_| confirmed) {
            scene.hear(&Message::Claim(Claim::suspect("n2", 1, from)));
        }
        scene.wait(Duration::from_millis(seconds * 1000 - 100));
        assert_eq!(state(&scene, 2), NodeState::Suspect);
        scene.wait(Duration::from_millis(200));
        assert_eq!(state(&scene, 2), NodeState::Dead);
    }
}

#[test]
fn local_stall_extends_suspicions() {
    let mut scene = Scene::among(3);
    scene.hear(&suspect("n2", 1));
    scene.now += Duration::from_secs(100);
    scene.gossip.handle_timeout(scene.now);
    assert_eq!(state(&scene, 2), NodeState::Suspect);
    // The other node has had a chance to refute.
    scene.wait(Duration::from_millis(4100));
    assert_eq!(state(&scene, 2), NodeState::Dead);
}

#[test]
fn ack_goes_to_reply_address() {
    let mut scene = Scene::among(1);
    scene.gossip.set_ack_payload(b"here".to_vec());
    scene.hear(&Message::Claim(alive("n5", 5, 1)));
    scene.packets();
    let source = Ping {
        source_addr: Some(addr(5).ip()),
        source_port: 1234,
        source_node: "n5".into(),
        ..Ping::default()
    };
    let member = Ping {
        source_port: 7946,
        ..source.clone()
    };
    let elsewhere = SocketAddr::new(addr(5).ip(), 1234);
    // Only members get the payload.
    for (node, source, to, payload) in [
        ("me", Ping::default(), Some(addr(1)), &b""[..]),
        ("", source.clone(), Some(elsewhere), b""),
        ("", member, Some(addr(5)), b"here"),
        ("other", source, None, b""),
    ] {
        scene.hear(&ping(node, source));
        let answers: Vec<_> = scene.packets().into_iter().take(1).collect();
        let expected = to.map(|to| (to, Message::Ack(Ack::new(7, payload)).to_bytes()));
        assert_eq!(answers, Vec::from_iter(expected));
    }
}

#[test]
fn indirect_ping_relays_ack_or_sends_nack() {
    let mut scene = Scene::among(1);
    let ask = Message::IndirectPing(Ping {
        seq: 70,
        target: Some(addr(2).ip()),
        port: 7946,
        node: "n2".into(),
        nack: true,
        source_addr: Some(addr(5).ip()),
        source_port: 7946,
        source_node: "n5".into(),
        ..Ping::default()
    });
    let own = |scene: &mut Scene| {
        scene.hear(&ask);
        let asked = pings(&scene.packets());
        assert_eq!((asked.len(), asked[0].0), (1, addr(2)));
        asked[0].1
    };
    let seq = own(&mut scene);
    ack(&mut scene, seq, b"ignored");
    let payload = &b""[..];
    let answer = Message::Ack(Ack::new(70, payload)).to_bytes();
    assert!(scene.packets().contains(&(addr(5), answer)));
    scene.wait(Duration::from_millis(600));
    assert!(!scene.packets().iter().any(|(to, _)| *to == addr(5)));
    let seq = own(&mut scene);
    // The target gets the full probe timeout to ack.
    scene.wait(Timing::LAN.probe_timeout - Duration::from_millis(10));
    assert!(!scene.packets().iter().any(|(to, _)| *to == addr(5)));
    scene.wait(Duration::from_millis(20));
    let nack = Message::Nack(70).to_bytes();
    assert!(scene.packets().contains(&(addr(5), nack)));
    // Too late.
    ack(&mut scene, seq, b"");
    assert!(!scene.packets().iter().any(|(to, _)| *to == addr(5)));
}

#[test]
fn move_is_accepted_once_old_address_is_silent() {
    for (old_answers, place) in [(false, addr(7)), (true, addr(2))] {
        let mut scene = Scene::quietly_among(2);
        scene.hear(&Message::Claim(alive("n2", 7, 2)));
        scene.wait(Duration::ZERO);
        let at = |scene: &Scene| scene.gossip.members.named("n2").unwrap().info.socket_addr();
        for _ in 0..9 {
            assert_eq!(at(&scene), addr(2));
            scene.wait(Duration::from_millis(100));
            for (to, seq) in pings(&scene.packets()) {
                if to == addr(7) || old_answers {
                    ack(&mut scene, seq, b"");
                }
            }
        }
        assert_eq!(at(&scene), place);
    }
}

#[test]
fn lone_node_has_no_timers() {
    let mut scene = Scene::new();
    assert_eq!(scene.gossip.poll_timeout(), None);
    scene.broadcast(Queue::Intents, b"x");
    assert_eq!(scene.gossip.poll_timeout(), None);
    // Queued broadcasts are sent as soon as there is another member.
    scene.hear(&Message::Claim(alive("n2", 2, 1)));
    scene.wait(Duration::from_secs(3));
    assert!(
        scene
            .packets()
            .iter()
            .any(|(_, message)| message[..] == *b"\x08x")
    );
}

#[test]
fn a_probe_contains_its_source_and_any_suspicion() {
    for suspected in [false, true] {
        let mut scene = Scene::among(1);
        if suspected {
            scene.hear(&suspect("n2", 1));
        }
        let (mut sources, mut is_told) = (Vec::new(), false);
        scene.wait(Timing::LAN.probe_interval);
        for (_, message) in scene.packets() {
            match Message::decode(&message) {
                Ok(Message::Ping(ping)) => {
                    sources.push((ping.source_node.to_string(), ping.source_addr));
                }
                Ok(Message::Claim(suspect)) => is_told |= suspect.from == "me",
                _ => {}
            }
        }
        assert_eq!(sources, [("me".to_owned(), Some(addr(1).ip()))]);
        assert_eq!(is_told, suspected);
    }
}
