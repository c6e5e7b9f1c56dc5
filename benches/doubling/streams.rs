//! Gossip stream messages, scaled by their size.

use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::cluster::Cluster;
use serfling::gossip::internals::{
    Envelope, EnvelopeConfig, StreamEnd, encode_push_pull, encode_user,
};
use serfling::model::{NetworkEvent, StreamId};
use serfling::serf::Serf;
use serfling::serf::internals::{
    PushPullMessage, QueryMessage, UserEventMessage, encode_node_filter,
};

use crate::gossip::Wrapping;
use crate::{Row, gossip, measured_of};

pub(crate) const ROWS: &[Row] = &[
    ("state-of-nodes", 1000, |n| nodes(Wrapping::Plain, n)),
    ("state-of-nodes-compressed", 1000, |n| {
        nodes(Wrapping::Compressed, n)
    }),
    ("state-of-nodes-encrypted", 1000, |n| {
        nodes(Wrapping::Encrypted, n)
    }),
    ("state-in-pieces", 500, |n| {
        let bytes = gossip::sealed(Wrapping::Plain.envelope(), n as u32);
        let mut serf = gossip::serf(Wrapping::Plain.envelope());
        measured_of(&mut serf, &mut |serf| in_pieces(serf, &bytes, 7));
    }),
    ("state-in-pieces-compressed", 500, |n| {
        let bytes = gossip::sealed(Wrapping::Compressed.envelope(), n as u32);
        let mut serf = gossip::serf(Wrapping::Compressed.envelope());
        measured_of(&mut serf, &mut |serf| in_pieces(serf, &bytes, 7));
    }),
    ("state-that-is-sent", 1000, |n| {
        let plain = Wrapping::Plain.envelope();
        let mut serf = gossip::serf(plain.clone());
        gossip::merge(&mut serf, 0, &gossip::sealed(plain.clone(), n as u32));
        let small = gossip::sealed(plain, 1);
        measured_of(&mut serf, &mut |serf| {
            for number in 1..5 {
                gossip::merge(serf, number, &small);
            }
        });
    }),
    ("state-of-events", 100, |n| {
        let payload = vec![7; 100];
        let event = |number| UserEventMessage {
            ltime: number / 10,
            name: "e".into(),
            payload: &payload,
            coalesce: false,
            ..UserEventMessage::default()
        };
        let events = (0..10 * n as u64).map(event).collect();
        state(&PushPullMessage {
            events,
            event_ltime: 1 + n as u64,
            ..PushPullMessage::default()
        });
    }),
    ("state-of-statuses", 1000, |n| {
        let names: Vec<String> = (0..n).map(|at| format!("node-{at:05}")).collect();
        let status_ltimes = names.iter().map(|name| ((&**name).into(), 5)).collect();
        state(&PushPullMessage {
            status_ltimes,
            ..PushPullMessage::default()
        });
    }),
    ("state-of-the-left", 1000, |n| {
        let names: Vec<String> = (0..n).map(|at| format!("node-{at:05}")).collect();
        let status_ltimes = names.iter().map(|name| ((&**name).into(), 5)).collect();
        let left_members = names.iter().map(|name| (&**name).into()).collect();
        state(&PushPullMessage {
            left_members,
            status_ltimes,
            ..PushPullMessage::default()
        });
    }),
    ("state-of-nothing-known", 5000, |n| {
        let mut user = vec![2, 0x81, 0xa1, b'x', 0xdc];
        user.extend_from_slice(&(n as u16).to_be_bytes());
        user.extend(std::iter::repeat_n(0xc0, n));
        send_state(&user);
    }),
    ("state-of-nodes-with-fields", 5000, |n| {
        let mut message = vec![6, 0x83];
        message.extend(b"\xa4Join\xc2\xa5Nodes\x64\xacUserStateLen\x00");
        message.extend(gossip::unknown_fields(n).repeat(100));
        send(&message);
    }),
    ("query-in-a-stream", 10_000, |n| {
        let filter = encode_node_filter(&[]);
        let mut query = Vec::new();
        QueryMessage {
            addr: gossip::addr(9).ip(),
            filters: vec![&filter; n],
            flags: 1,
            id: 1,
            ltime: 1,
            name: "load".into(),
            payload: b"",
            port: 7946,
            relay_factor: 0,
            source_node: "node-00009".into(),
            timeout: 1_000_000_000,
            extensions: Default::default(),
        }
        .encode(&mut query);
        let mut message = Vec::new();
        encode_user(&query, &mut message);
        send(&message);
    }),
    ("message-in-a-stream", 20_000, |n| {
        let payload = vec![7; n];
        let (ltime, name, coalesce) = (1, "e", true);
        let mut event = Vec::new();
        UserEventMessage {
            ltime,
            name: name.into(),
            payload: &payload,
            coalesce,
            ..UserEventMessage::default()
        }
        .encode(&mut event);
        let mut message = Vec::new();
        encode_user(&event, &mut message);
        send(&message);
    }),
    ("streams", 200, |n| {
        let mut serf = gossip::serf(Wrapping::Plain.envelope());
        let now = gossip::now();
        let from = gossip::addr(9);
        measured_of(&mut serf, &mut |serf| {
            for number in 0..n as u64 {
                let stream = StreamId::accepted(number);
                serf.handle_network(now, NetworkEvent::Accepted { stream, from });
                let bytes = &[6];
                serf.handle_network(now, NetworkEvent::Received { stream, bytes });
                while serf.poll_network().is_some() {}
            }
        });
    }),
];

fn nodes(wrapping: Wrapping, count: usize) {
    let bytes = gossip::sealed(wrapping.envelope(), count as u32);
    let mut serf = gossip::serf(wrapping.envelope());
    measured_of(&mut serf, &mut |serf| {
        gossip::merge(serf, 0, &bytes);
        gossip::merge(serf, 1, &bytes);
    });
}

fn in_pieces(serf: &mut Serf, bytes: &[u8], length: usize) {
    let now = gossip::now();
    let (stream, from) = (StreamId::accepted(0), gossip::addr(9));
    serf.handle_network(now, NetworkEvent::Accepted { stream, from });
    for bytes in bytes.chunks(length) {
        serf.handle_network(now, NetworkEvent::Received { stream, bytes });
        gossip::drain(serf, now);
    }
    while serf.poll_timeout().is_some_and(|due| due <= now) {
        serf.handle_timeout(now);
        gossip::drain(serf, now);
        while serf.poll_output().is_some() {}
    }
}

fn send(message: &[u8]) {
    let envelope = EnvelopeConfig::default();
    let mut rng = StdRng::seed_from_u64(1);
    let bytes = Envelope::new(envelope.clone()).seal_stream(StreamEnd::Opener, message, &mut rng);
    let mut serf = gossip::serf(envelope);
    measured_of(&mut serf, &mut |serf| {
        gossip::merge(serf, 0, &bytes);
    });
}

fn send_state(user: &[u8]) {
    let mut message = Vec::new();
    encode_push_pull(true, [].into_iter(), user, &mut message);
    send(&message);
}

fn state(state: &PushPullMessage<'_>) {
    let mut user = Vec::new();
    state.encode(&mut user);
    send_state(&user);
}
