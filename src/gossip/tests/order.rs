//! The order of messages, and which of them are for newcomers.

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
fn an_announcement_repeats_the_latest_ones_for_nodes_that_handle_it_first() {
    let mut scene = Scene::quietly_among(3);
    scene.wait(Duration::from_secs(3));
    handled(&mut scene, 2);
    let mut heard = Vec::new();
    for text in [b"1", b"2", b"3"] {
        scene.announce(text);
        scene.wait(Duration::from_millis(10));
        heard.extend(handled(&mut scene, 2));
    }
    assert_eq!(heard, ["1", "1 2", "1 2 3"]);
    // By now, even a busy node has handled them.
    scene.wait(Duration::from_secs(3));
    scene.announce(b"4");
    scene.wait(Duration::ZERO);
    assert_eq!(handled(&mut scene, 2).last().unwrap(), "4");
}

#[test]
fn a_newcomer_gets_only_what_came_after_it_until_it_can_tell_what_is_old() {
    let mut scene = Scene::quietly_among(0);
    scene.announce(b"old");
    scene.broadcast(Queue::Queries, b"question");
    scene.wait(Duration::from_secs(10));
    scene.hear(&Message::Claim(alive("n2", 2, 1)));
    scene.announce(b"new");
    let packets = |scene: &mut Scene| {
        let packets = handled(scene, 2);
        packets.into_iter().filter(|packet| !packet.is_empty())
    };
    scene.wait(Duration::from_millis(900));
    let heard: Vec<_> = packets(&mut scene).collect();
    assert!(
        !heard.is_empty() && heard.iter().all(|packet| packet == "new"),
        "{heard:?}"
    );
    scene.wait(Duration::from_secs(3));
    let heard: Vec<_> = packets(&mut scene).collect();
    assert!(
        heard.iter().any(|packet| packet.starts_with("old")),
        "{heard:?}"
    );
    assert!(
        heard.iter().all(|packet| !packet.contains("question")),
        "{heard:?}"
    );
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
