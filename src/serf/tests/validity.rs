//! Messages that other agents can't handle are neither handled nor rebroadcast, nested or not.

use super::*;
use crate::gossip::codec::message::NAME_BYTES_MAX;
use crate::serf::message::FILTERS_MAX;

fn written(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut message = Vec::new();
    encode(&mut message);
    message
}

fn query_bytes(name: &str, payload: &[u8], filters: Vec<&[u8]>) -> Vec<u8> {
    written(|out| {
        QueryMessage {
            filters,
            ..query(name, payload, FLAG_ACK)
        }
        .encode(out);
    })
}

fn relay(message: &[u8]) -> Vec<u8> {
    let (to, name) = (addr(3), "n3");
    written(|out| {
        RelayMessage {
            to,
            name: name.into(),
            message,
        }
        .encode(out)
    })
}

/// Invalid messages, with a description.
fn invalid() -> Vec<(&'static str, Vec<u8>)> {
    let mut messages = Vec::new();
    for name in ["_serf_install-key", "_serf_use-key", "_serf_remove-key"] {
        messages.push(("no payload", query_bytes(name, b"", vec![])));
        messages.push(("a type alone", query_bytes(name, b"\x07", vec![])));
        messages.push(("another type", query_bytes(name, b"\x08\x80", vec![])));
        messages.push(("no map", query_bytes(name, b"\x07\xa1x", vec![])));
    }
    for filter in [
        &b""[..],
        b"\x00",
        b"\x01",
        b"\x02\x80",
        b"\x00\x80",
        b"\x01\xa1x",
    ] {
        let filters = vec![&b"\x00\x91\xa2me"[..], filter];
        messages.push(("a filter", query_bytes("load", b"", filters)));
    }
    let filters = vec![&b"\x00\x91\xa2me"[..]; FILTERS_MAX + 1];
    messages.push(("too many filters", query_bytes("load", b"", filters)));
    let long = "x".repeat(1401);
    messages.push((
        "a long name",
        written(|out| {
            JoinMessage {
                ltime: 7,
                node: (&*long).into(),
                ..JoinMessage::default()
            }
            .encode(out);
        }),
    ));
    messages.push(("half a query", b"\x04\x81\xa4Name".to_vec()));
    messages.push(("no message", b"\x63".to_vec()));
    messages
}

/// Number of outputs, packets and queued broadcasts that a message causes.
fn effects(message: &[u8]) -> (usize, usize, usize) {
    let mut scene = encrypted(false);
    scene.meet("n2", 2);
    scene.outputs();
    scene.sent();
    scene.handle_gossip(&Message::User(message));
    let queues = [Queue::Intents, Queue::Queries, Queue::Events];
    let queued = queues.map(|queue| scene.serf.gossip().queued(queue));
    let told = scene.outputs().len();
    (told, scene.sent().len(), queued.iter().sum())
}

#[test]
fn invalid_messages_have_no_effect() {
    for (what, message) in invalid() {
        assert_eq!(effects(&message), (0, 0, 0), "{what}: {message:x?}");
        assert_eq!(effects(&relay(&message)), (0, 0, 0), "{what}, relayed");
    }
    let answer = written(answer("n2", QueryId { ltime: 1, id: 1 }, b"x", 0));
    assert_eq!(effects(&relay(&relay(&answer))), (0, 0, 0));
}

#[test]
fn valid_messages_have_their_effect() {
    let payload = written(|out| NodeKeyRequest { key: &[9; 16] }.encode(out));
    let install = query_bytes("_serf_install-key", &payload, vec![]);
    // The query is acked and rebroadcast. The response waits until the requester answers the nonce challenge.
    assert_eq!(effects(&install), (0, 1, 1));
    // A query that lists keys needs no payload.
    assert_eq!(effects(&query_bytes("_serf_list-keys", b"", vec![])).2, 1);
    for count in [1, FILTERS_MAX] {
        let filters = vec![&b"\x00\x91\xa2me"[..]; count];
        assert_eq!(effects(&query_bytes("load", b"", filters)), (1, 1, 1));
    }
    let filters = vec![&b"\x01\x82\xa4Expr\xa1(\xa3Tag\xa4role"[..]];
    // This node can't compile the filter, but others may.
    assert_eq!(effects(&query_bytes("load", b"", filters)), (0, 0, 1));
    for name in ["n2", &"x".repeat(NAME_BYTES_MAX)] {
        let answer = written(answer(name, QueryId { ltime: 1, id: 1 }, b"x", 0));
        assert_eq!(effects(&relay(&answer)), (0, 1, 0));
    }
    assert_eq!(effects(&relay(&install)), (0, 1, 0));
}

#[test]
fn invalid_name_does_not_affect_rest_of_state() {
    let mut scene = Scene::new();
    let long = "x".repeat(1401);
    scene.compare(
        false,
        &PushPullMessage {
            ltime: 10,
            status_ltimes: vec![((&*long).into(), 3), ("n4".into(), 4)],
            left_members: vec![(&*long).into(), "n4".into()],
            ..PushPullMessage::default()
        },
    );
    assert_eq!(scene.serf.gauges().traces, 1);
}

#[test]
fn names_in_a_state_may_have_the_maximum_length() {
    let mut scene = Scene::new();
    let names = [1, NAME_BYTES_MAX, NAME_BYTES_MAX + 1].map(|length| "x".repeat(length));
    let state = PushPullMessage {
        status_ltimes: names.iter().map(|name| ((&**name).into(), 5)).collect(),
        ..PushPullMessage::default()
    };
    scene.compare(false, &state);
    assert_eq!(scene.serf.gauges().traces, 2);
}
