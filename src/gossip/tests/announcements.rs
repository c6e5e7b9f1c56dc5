//! Announcements that say that they go to all nodes, and how their receivers forward them.

use std::collections::HashSet;

use super::*;
use crate::gossip::codec::packet::{COMPOUND_ENTRY_BYTES, PACKET_BYTES_BUDGET};

/// A node among so many others, with no news left. It does not probe.
fn at_rest(others: u8) -> Scene {
    let mut scene = Scene::quietly_among(others);
    for last in 2..2 + others {
        scene.gossip.set_answered(&format!("n{last}"));
    }
    scene.wait(Duration::from_secs(120));
    scene.commands();
    assert_eq!(scene.gossip.gauges().broadcasts, 0);
    scene
}

/// The nodes that get this message in the next time.
fn receivers(scene: &mut Scene, time: Duration, message: &Message<'_>) -> HashSet<SocketAddr> {
    scene.wait(time);
    let (packets, message) = (scene.packets().into_iter(), message.to_bytes());
    let packets = packets.filter(|(_, sent)| *sent == message);
    packets.map(|(to, _)| to).collect()
}

/// Receives a packet, and forwards these events of it, as a delegate does with new ones.
fn hear_and_forward(scene: &mut Scene, messages: &[Message<'_>], new: &[&[u8]]) {
    let messages: Vec<_> = messages.iter().map(Message::to_bytes).collect();
    let mut packets = Vec::new();
    let keep = |packet| packets.push(packet);
    let sealed = scene.envelope.seal_packets(&messages, 0, &mut rng(), keep);
    sealed.unwrap();
    scene.handle_packet(&packets[0]);
    for event in new {
        scene.broadcast(Queue::Events, event);
    }
}

const DEPLOY: Message<'_> = Message::User(b"deploy");
/// The time until a node among 200 others forwards news, and until it repairs an announcement at the latest.
const SOON: Duration = Duration::from_millis(20);
const LATER: Duration = Duration::from_millis(220);

#[test]
fn an_announcement_to_many_says_so_if_it_goes_to_all() {
    for (others, marked) in [(63, 0), (64, 64), (200, 200)] {
        let mut scene = at_rest(others);
        scene.announce(b"deploy");
        let told = receivers(&mut scene, SOON, &Message::SENT_TO_ALL);
        assert_eq!(told.len(), marked);
    }
}

#[test]
fn an_announcement_that_leaves_out_a_node_does_not_say_that_it_goes_to_all() {
    let mut scene = at_rest(100);
    scene.hear(&Message::Claim(alive("silent", 200, 1)));
    let marked = [(); 4].map(|()| {
        scene.announce(b"deploy");
        receivers(
            &mut scene,
            Duration::from_millis(600),
            &Message::SENT_TO_ALL,
        )
        .len()
    });
    assert_eq!(marked, [101, 101, 101, 0]);
}

#[test]
fn an_ack_that_takes_an_event_along_does_not_replace_its_announcement() {
    let mut scene = at_rest(100);
    scene.announce(b"deploy");
    for last in 2..30 {
        let ping = Ping {
            node: "me".into(),
            source_node: format!("n{last}").into(),
            source_addr: Some(addr(last).ip()),
            source_port: addr(last).port(),
            ..Ping::default()
        };
        scene.hear(&Message::Ping(ping));
    }
    assert_eq!(receivers(&mut scene, SOON, &DEPLOY).len(), 100);
}

#[test]
fn a_full_packet_is_announced_without_the_mark() {
    let mut scene = at_rest(100);
    let event = vec![7; scene.envelope.packet_room() - COMPOUND_ENTRY_BYTES - 1];
    scene.announce(&event);
    scene.wait(SOON);
    let packets = scene.packets();
    assert_eq!(packets.len(), 100);
    assert!(packets.iter().all(|(_, sent)| sent[1..] == event));
}

#[test]
fn what_went_to_all_is_forwarded_slowly_but_as_often_as_other_news() {
    let mut scene = at_rest(200);
    hear_and_forward(&mut scene, &[DEPLOY], &[b"deploy"]);
    let usual = receivers(&mut scene, SOON, &DEPLOY).len();
    assert_eq!((usual, scene.gossip.gauges().broadcasts), (11, 0));

    let mut scene = at_rest(200);
    hear_and_forward(&mut scene, &[DEPLOY, Message::SENT_TO_ALL], &[b"deploy"]);
    let first = receivers(&mut scene, LATER, &DEPLOY).len();
    let rest = receivers(&mut scene, 3 * LATER, &DEPLOY).len();
    assert_eq!((first, first + rest), (3, usual));
}

#[test]
fn an_announcement_counts_although_another_node_was_quicker() {
    let mut scene = at_rest(200);
    hear_and_forward(&mut scene, &[DEPLOY], &[b"deploy"]);
    hear_and_forward(&mut scene, &[DEPLOY, Message::SENT_TO_ALL], &[]);
    assert_eq!(receivers(&mut scene, SOON, &DEPLOY).len(), 3);
}

#[test]
fn the_mark_slows_nothing_down_that_came_in_another_packet() {
    let marked = [Message::User(b"other"), Message::SENT_TO_ALL];
    for is_first in [true, false] {
        let mut scene = at_rest(200);
        if is_first {
            hear_and_forward(&mut scene, &marked, &[b"other"]);
        }
        hear_and_forward(&mut scene, &[DEPLOY], &[b"deploy"]);
        hear_and_forward(&mut scene, &marked, &[]);
        assert_eq!(receivers(&mut scene, SOON, &DEPLOY).len(), 11);
    }
}

#[test]
fn queries_and_small_clusters_are_as_quick_with_the_mark() {
    for (others, queue) in [(200, Queue::Queries), (63, Queue::Events)] {
        let mut scene = at_rest(others);
        hear_and_forward(&mut scene, &[DEPLOY, Message::SENT_TO_ALL], &[]);
        scene.broadcast(queue, b"deploy");
        scene.wait(SOON);
        assert_eq!(scene.gossip.gauges().broadcasts, 0, "{others}");
    }
}

#[test]
fn the_node_in_the_middle_of_a_star_is_as_quick_with_the_mark() {
    let mut scene = at_rest(200);
    let Gossip {
        cx,
        members,
        dissemination,
        ..
    } = &mut scene.gossip;
    cx.now = scene.now;
    let outer = members.nodes.find("n2").unwrap();
    while !dissemination.dependents.handle_relayed(cx, members, outer) {}
    hear_and_forward(&mut scene, &[DEPLOY, Message::SENT_TO_ALL], &[b"deploy"]);
    assert_eq!(receivers(&mut scene, SOON, &DEPLOY).len(), 11);
}

#[test]
fn more_than_a_packet_holds_is_forwarded_at_the_usual_pace() {
    let mut scene = at_rest(200);
    let events = [1, 2].map(|byte| vec![byte; PACKET_BYTES_BUDGET / 2]);
    for event in &events {
        let messages = [Message::User(event), Message::SENT_TO_ALL];
        hear_and_forward(&mut scene, &messages, &[event]);
    }
    scene.wait(SOON);
    assert_eq!(scene.packets().len(), 12);
}
