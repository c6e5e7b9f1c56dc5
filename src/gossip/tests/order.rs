//! Tests of message order, and of which messages a new member receives.

use super::*;

/// The user messages in each packet to a node, in the order in which memberlist handles them.
fn handled(scene: &mut Scene, by: u8) -> Vec<String> {
    let mut scratch = PacketScratch::default();
    let mut packets = Vec::new();
    while let Some(command) = scene.gossip.poll_network() {
        if let NetworkCommand::SendPacket { to, payload } = command
            && to == addr(by)
        {
            let messages = scene.envelope.open_packet(&payload, &mut scratch).unwrap();
            let users = messages
                .in_order()
                .filter_map(|message| message.strip_prefix(b"\x08"));
            let text = users.map(String::from_utf8_lossy);
            packets.push(Vec::from_iter(text).join(" "));
        }
    }
    packets
}

#[test]
fn queued_messages_share_a_packet_in_the_order_that_memberlist_handles() {
    let mut scene = Scene::quietly_among(3).among_serf_agents();
    scene.wait(Duration::from_secs(3));
    handled(&mut scene, 2);
    for text in [b"1", b"2", b"3"] {
        scene.send_direct(text);
    }
    scene.wait(Duration::ZERO);
    let mut heard = handled(&mut scene, 2);
    heard.retain(|packet| !packet.is_empty());
    assert_eq!(heard, ["1 2 3"]);
}

#[test]
fn newcomer_is_not_sent_events_or_queries_from_before_it_joined() {
    let mut scene = Scene::quietly_among(1);
    scene.send_direct(b"own");
    scene.broadcast(Queue::Events, b"forwarded");
    scene.broadcast(Queue::Queries, b"query");
    scene.hear(&Message::Claim(alive("n3", 3, 1)));
    scene.send_direct(b"new");
    scene.wait(Duration::from_secs(20));
    let mut heard = handled(&mut scene, 3);
    heard.retain(|packet| !packet.is_empty());
    heard.dedup();
    assert_eq!(heard, ["new"]);
}

#[test]
fn a_packet_is_handled_as_memberlist_does() {
    let mut scene = Scene::quietly_among(2);
    let messages = [
        dead("n2", "n2", 1).to_bytes(),
        Message::User(b"2").to_bytes(),
        Message::Claim(alive("n4", 4, 1)).to_bytes(),
        Message::User(b"1").to_bytes(),
    ];
    let mut packets = Vec::new();
    scene
        .envelope
        .seal_packets(&messages, 0, &mut rng(), |packet| packets.push(packet))
        .unwrap();
    scene.handle_packet(&packets[0]);
    let events = scene.events().into_iter().map(|event| match event {
        GossipEvent::Alive(node) => format!("{} lives", node.name),
        GossipEvent::Message { message, .. } => String::from_utf8(message.to_vec()).unwrap(),
        GossipEvent::Gone { name, left, .. } => format!("{name} is gone: {left}"),
        other => panic!("{other:?}"),
    });
    let events: Vec<_> = events.collect();
    assert_eq!(events, ["n4 lives", "1", "2", "n2 is gone: true"]);
}
