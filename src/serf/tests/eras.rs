//! Tests of messages from before a restart of all nodes, which are told by their eras.

use super::*;
use crate::gossip::codec::message::Ack;
use crate::gossip::codec::stream::{StreamMessage, StreamReader};
use crate::serf::eras::stamp;
use crate::serf::presence::Era;

/// Hears an event that names an era, and that the node at this address has passed on.
fn hear(scene: &mut Scene, from: SocketAddr, era: Era, ltime: u64) {
    scene.handle_from(from, |out| {
        UserEventMessage {
            ltime,
            name: "deploy".into(),
            ..UserEventMessage::default()
        }
        .encode(out);
        stamp(out, &[era]);
    });
}

/// Hears these events again, in the state of another node.
fn compare(scene: &mut Scene, era: Era, ltimes: std::ops::Range<u64>) {
    let event = |ltime| UserEventMessage {
        ltime,
        name: "deploy".into(),
        ..UserEventMessage::default()
    };
    let mut state = Vec::new();
    PushPullMessage {
        event_ltime: ltimes.end,
        events: ltimes.map(event).collect(),
        ..PushPullMessage::default()
    }
    .encode(&mut state);
    stamp(&mut state, &[era]);
    scene.compare_encoded(false, &state);
}

/// What a node says that knows this era.
fn knows(era: Era) -> Presence {
    let mut presence = Presence::default();
    presence.eras[0] = era;
    presence
}

/// Answers the pings on all streams that the node opens; `None` refuses them. Returns how many there were.
fn answer(scene: &mut Scene, said: Option<&[u8]>) -> usize {
    let streams = dialled(scene);
    for (stream, _) in &streams {
        let (stream, now) = (*stream, scene.now);
        let Some(payload) = said else {
            let refused = NetworkEvent::Refused { stream };
            scene.serf.handle_network(now, refused);
            continue;
        };
        let connected = NetworkEvent::Connected { stream };
        scene.serf.handle_network(now, connected);
        let asked = std::iter::from_fn(|| scene.serf.poll_network());
        let asked = asked.filter_map(|command| match command {
            NetworkCommand::Write { stream: on, bytes } if on == stream => Some(bytes),
            _ => None,
        });
        let asked: Vec<u8> = asked.flatten().collect();
        let mut reader = StreamReader::new(StreamEnd::Opener);
        let read = reader.handle_received(&scene.envelope, &asked).unwrap();
        let Some(StreamMessage::Ping { seq, .. }) = read else {
            panic!("no ping: {read:?}");
        };
        let ack = Message::Ack(Ack::new(seq, payload)).to_bytes();
        let mut rng = StdRng::seed_from_u64(7);
        let bytes = scene
            .envelope
            .seal_stream(StreamEnd::Accepter, &ack, &mut rng);
        let bytes = &bytes;
        let received = NetworkEvent::Received { stream, bytes };
        scene.serf.handle_network(now, received);
    }
    streams.len()
}

#[test]
fn events_of_an_unknown_era_wait_until_a_member_knows_it() {
    let says = |era: Era| Some(knows(era).encode().to_vec());
    for (said, lives, counts) in [
        (says([9; 8]), true, true),
        (says([8; 8]), true, false),
        // Serf's agents know no eras.
        (Some(Vec::new()), true, true),
        // It answers pings, but no stream gets there.
        (None, true, true),
        // It has just failed, so recordings of it may come.
        (None, false, false),
    ] {
        for in_state in [false, true] {
            let mut scene = encrypted(false);
            scene.meet("n2", 2);
            scene.outputs();
            let held = scene.serf.gauges().held;
            dialled(&mut scene);
            if in_state {
                compare(&mut scene, [9; 8], 1..4);
            } else {
                for ltime in 1..4 {
                    hear(&mut scene, addr(2), [9; 8], ltime);
                }
            }
            assert_eq!(scene.user_events(), []);
            let mut heard = Vec::new();
            let mut asked = 0;
            for _ in 0..80 {
                asked += answer(&mut scene, said.as_deref());
                heard.extend(scene.user_events().into_iter().map(|(ltime, _)| ltime));
                scene.wait(Duration::from_millis(100));
                for seq in pings(&mut scene, addr(2)) {
                    if lives {
                        let payload = &[];
                        scene.handle_gossip_from(addr(2), &Message::Ack(Ack::new(seq, payload)));
                    }
                }
            }
            if in_state {
                // The states of others do not wait, as the next one has the same events.
                assert!(heard.is_empty(), "{heard:?}");
                compare(&mut scene, [9; 8], 1..4);
                heard.extend(scene.user_events().into_iter().map(|(ltime, _)| ltime));
            }
            let expected = if counts { vec![1, 2, 3] } else { vec![] };
            assert_eq!(heard, expected, "{said:?}, {in_state}");
            assert!(asked > 0);
            assert_eq!(scene.serf.gauges().held, held);
        }
    }
}

#[test]
fn a_flood_of_recordings_takes_few_streams_and_little_room_and_delays_no_news() {
    let mut scene = encrypted(false);
    scene.meet("n2", 2);
    let known = [1; 8];
    scene.prove(None, knows(known));
    scene.outputs();
    dialled(&mut scene);
    for number in 0..20_000 {
        let (from, era) = (addr(number as u8), [2 + number as u8 % 50; 8]);
        hear(&mut scene, from, era, number);
    }
    assert!(dialled(&mut scene).len() <= 4);
    assert!(scene.serf.gauges().held < 4000);
    hear(&mut scene, addr(2), known, 7);
    assert_eq!(scene.user_events(), [(7, "deploy".to_owned())]);
}

#[test]
fn without_a_key_the_bytes_are_those_of_serf() {
    for is_encrypted in [false, true] {
        let mut scene = if is_encrypted {
            encrypted(false)
        } else {
            Scene::new()
        };
        scene.meet("n2", 2);
        let now = scene.now;
        scene.serf.user_event(now, "deploy", b"", false).unwrap();
        scene.serf.query(now, request("load")).unwrap();
        scene.wait(Duration::ZERO);
        let sent = scene.sent();
        let named = |kind: u8| {
            let mut sent = sent.iter().filter(|(_, message)| message[0] == kind);
            let (_, message) = sent.next().expect("it is sent");
            message[2..].starts_with(b"\xa4Eras\xa8")
        };
        let (event, query) = (UserEventMessage::TYPE, QueryMessage::TYPE);
        assert_eq!([named(event), named(query)], [is_encrypted; 2]);
    }
}
