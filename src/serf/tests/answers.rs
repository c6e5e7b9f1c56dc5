//! Tests of query responses, and of the responder names that are stored.

use super::*;
use crate::gossip::codec::stream::encode_user;

fn ask(scene: &mut Scene, request_ack: bool) -> QueryId {
    let request = QueryRequest {
        filter_nodes: vec!["n2".into()],
        request_ack,
        ..request("load")
    };
    scene.serf.query(scene.now, request).unwrap()
}

#[test]
fn unrequested_query_ack_is_ignored() {
    for request_ack in [false, true] {
        let mut scene = Scene::new();
        scene.meet("n2", 2);
        scene.outputs();
        let query = ask(&mut scene, request_ack);
        scene.hear(answer("n2", query, b"", FLAG_ACK));
        let told = scene.outputs();
        assert_eq!(told.len(), usize::from(request_ack), "{told:?}");
        assert_eq!(figure(&scene, "responses_ignored"), u64::from(!request_ack));
    }
}

#[test]
fn spoofed_responders_are_bounded_and_released() {
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    let queries: Vec<QueryId> = (0..9).map(|_| ask(&mut scene, false)).collect();
    scene.outputs();
    let heard = queries.iter().map(|query| {
        for number in 0..1100 {
            scene.hear(answer(&number.to_string(), *query, b"x", 0));
        }
        scene.outputs().len()
    });
    // There is a limit per query, and a limit across all queries.
    let heard: Vec<usize> = heard.collect();
    assert_eq!(heard, [&[1024; 8][..], &[0]].concat());
    // Responses from members are still accepted.
    scene.hear(answer("n2", queries[8], b"x", 0));
    assert_eq!(scene.outputs().len(), 1);
    scene.wait(Duration::from_secs(2));
    scene.outputs();
    assert_eq!(scene.serf.gauges().held, 0);
}

#[test]
fn oversized_response_or_name_is_dropped() {
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    let query = ask(&mut scene, false);
    scene.outputs();
    let (name, long) = ("x".repeat(1401), vec![7; 70_000]);
    for (name, payload) in [(&*name, &b"x"[..]), ("n2", &long)] {
        let mut message = Vec::new();
        answer(name, query, payload, 0)(&mut message);
        let mut bytes = Vec::new();
        encode_user(&message, &mut bytes);
        let stream = StreamId::accepted(scene.streams);
        scene.streams += 1;
        let (now, from) = (scene.now, addr(66));
        let events = [
            NetworkEvent::Accepted { stream, from },
            NetworkEvent::Received {
                stream,
                bytes: &bytes,
            },
        ];
        for event in events {
            scene.serf.handle_network(now, event);
        }
        scene.wait(Duration::ZERO);
    }
    assert_eq!(scene.outputs(), []);
    assert_eq!(
        (
            figure(&scene, "invalid_messages"),
            figure(&scene, "stream_malformed")
        ),
        (1, 1)
    );
}

#[test]
fn a_response_of_the_maximum_size_is_sent() {
    let mut scene = Scene::new();
    let limit = SerfConfig::new("me", addr(1)).query_response_bytes_max;
    scene.outputs();
    scene.hear_query(&query("load", b"", 0));
    let outputs = scene.outputs();
    let [Output::Event(Event::Query(asked))] = &outputs[..] else {
        panic!("{outputs:?}");
    };
    let mut lengths = (0..limit).rev();
    let now = scene.now;
    lengths.find(|length| scene.serf.respond(now, asked.id, &vec![0; *length]).is_ok());
    let answers: Vec<usize> = scene.sent().iter().map(|(_, sent)| sent.len()).collect();
    assert_eq!(answers, [limit]);
}
