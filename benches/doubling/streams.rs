//! Doubling cases for messages on gossip's TCP streams, scaled by their size.
//!
//! A *doubling case* runs its workload with `n` set to a base size and then to twice that size. The instruction count
//! must grow at most linearly.
//!
//! A push/pull is the full state exchange between two nodes. It consists of memberlist's node list and a user state,
//! which holds Serf's events and member statuses.

use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::cluster::Cluster;
use serfling::gossip::internals::{
    EnvelopeCodec, EnvelopeConfig, StreamRole, encode_push_pull, encode_user_message,
};
use serfling::model::{NetworkEvent, StreamId};
use serfling::serf::Serf;
use serfling::serf::internals::{
    FLAG_ACK, PushPullMessage, QueryMessage, UserEventMessage, encode_node_filter,
};

use crate::gossip::EnvelopeKind;
use crate::{Case, gossip, measure_serf};

/// memberlist's type byte for a push/pull.
const PUSH_PULL_TYPE: u8 = 6;
/// Serf's type byte for the user state inside a push/pull.
const SERF_PUSH_PULL_TYPE: u8 = 2;
const FRAGMENT_LEN: usize = 7;

pub(crate) const CASES: &[Case] = &[
    Case::new("push-pull-members", 1000, |n| {
        measure_merge(EnvelopeKind::Plain, n)
    }),
    Case::new("push-pull-members-compressed", 1000, |n| {
        measure_merge(EnvelopeKind::Compressed, n)
    }),
    Case::new("push-pull-members-encrypted", 1000, |n| {
        measure_merge(EnvelopeKind::Encrypted, n)
    }),
    // The push/pull arrives in tiny fragments, which is quadratic if each fragment restarts the parser.
    Case::new("push-pull-fragmented", 500, |n| {
        let push_pull = gossip::sealed_push_pull(EnvelopeKind::Plain.config(), n as u32);
        let mut serf = gossip::new_serf(EnvelopeKind::Plain.config());
        measure_serf(&mut serf, &mut |serf| {
            receive_fragmented(serf, &push_pull, FRAGMENT_LEN)
        });
    }),
    Case::new("push-pull-fragmented-compressed", 500, |n| {
        let push_pull = gossip::sealed_push_pull(EnvelopeKind::Compressed.config(), n as u32);
        let mut serf = gossip::new_serf(EnvelopeKind::Compressed.config());
        measure_serf(&mut serf, &mut |serf| {
            receive_fragmented(serf, &push_pull, FRAGMENT_LEN)
        });
    }),
    // A node with `n` members sends its own state in response to small push/pulls.
    Case::new("push-pull-response", 1000, |n| {
        let plain_config = EnvelopeKind::Plain.config();
        let mut serf = gossip::new_serf(plain_config.clone());
        gossip::merge_push_pull(
            &mut serf,
            0,
            &gossip::sealed_push_pull(plain_config.clone(), n as u32),
        );
        let small_push_pull = gossip::sealed_push_pull(plain_config, 1);
        measure_serf(&mut serf, &mut |serf| {
            for stream_id in 1..5 {
                gossip::merge_push_pull(serf, stream_id, &small_push_pull);
            }
        });
    }),
    // `n` Lamport times with ten user events each.
    Case::new("push-pull-events", 100, |n| {
        let payload = vec![7; 100];
        let build_event = |index| UserEventMessage {
            ltime: index / 10,
            name: "e".into(),
            payload: &payload,
            coalesce: false,
            ..UserEventMessage::default()
        };
        let events = (0..10 * n as u64).map(build_event).collect();
        measure_serf_state(&PushPullMessage {
            events,
            event_ltime: 1 + n as u64,
            ..PushPullMessage::default()
        });
    }),
    Case::new("push-pull-statuses", 1000, |n| {
        let names: Vec<String> = (0..n).map(|i| format!("node-{i:05}")).collect();
        let status_ltimes = names.iter().map(|name| ((&**name).into(), 5)).collect();
        measure_serf_state(&PushPullMessage {
            status_ltimes,
            ..PushPullMessage::default()
        });
    }),
    Case::new("push-pull-left-members", 1000, |n| {
        let names: Vec<String> = (0..n).map(|i| format!("node-{i:05}")).collect();
        let status_ltimes = names.iter().map(|name| ((&**name).into(), 5)).collect();
        let left_members = names.iter().map(|name| (&**name).into()).collect();
        measure_serf_state(&PushPullMessage {
            left_members,
            status_ltimes,
            ..PushPullMessage::default()
        });
    }),
    Case::new("push-pull-unknown-serf-field", 5000, |n| {
        // A Serf push/pull whose only field is unknown and holds a MessagePack array (0xdc) of `n` nils (0xc0).
        let mut user_state = vec![SERF_PUSH_PULL_TYPE, 0x81, 0xa1, b'x', 0xdc];
        user_state.extend_from_slice(&(n as u16).to_be_bytes());
        user_state.extend(std::iter::repeat_n(0xc0, n));
        measure_user_state(&user_state);
    }),
    Case::new("push-pull-unknown-node-fields", 5000, |n| {
        // A memberlist push/pull of 100 (0x64) nodes, each with `n` unknown fields.
        let mut message = vec![PUSH_PULL_TYPE, 0x83];
        message.extend(b"\xa4Join\xc2\xa5Nodes\x64\xacUserStateLen\x00");
        message.extend(gossip::encode_unknown_fields(n).repeat(100));
        measure_stream(&message);
    }),
    Case::new("stream-query-filters", 10_000, |n| {
        let filter = encode_node_filter(&[]);
        let mut query = Vec::new();
        QueryMessage {
            addr: gossip::node_addr(9).ip(),
            filters: vec![&filter; n],
            flags: FLAG_ACK,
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
        encode_user_message(&query, &mut message);
        measure_stream(&message);
    }),
    Case::new("stream-event-payload", 20_000, |n| {
        let payload = vec![7; n];
        let mut event = Vec::new();
        UserEventMessage {
            ltime: 1,
            name: "e".into(),
            payload: &payload,
            coalesce: true,
            ..UserEventMessage::default()
        }
        .encode(&mut event);
        let mut message = Vec::new();
        encode_user_message(&event, &mut message);
        measure_stream(&message);
    }),
    // `n` inbound streams are open at the same time.
    Case::new("streams", 200, |n| {
        let mut serf = gossip::new_serf(EnvelopeKind::Plain.config());
        let now = gossip::frozen_now();
        let from = gossip::node_addr(9);
        measure_serf(&mut serf, &mut |serf| {
            for stream_id in 0..n as u64 {
                let stream = StreamId::inbound(stream_id);
                serf.handle_network(now, NetworkEvent::Accepted { stream, from });
                // Send only the type byte of a push/pull, so that the stream stays open.
                let bytes = &[PUSH_PULL_TYPE];
                serf.handle_network(now, NetworkEvent::Received { stream, bytes });
                while serf.poll_network().is_some() {}
            }
        });
    }),
];

/// Measures merging a push/pull twice: first when all members are new, and then when all are known.
fn measure_merge(envelope_kind: EnvelopeKind, member_count: usize) {
    let push_pull = gossip::sealed_push_pull(envelope_kind.config(), member_count as u32);
    let mut serf = gossip::new_serf(envelope_kind.config());
    measure_serf(&mut serf, &mut |serf| {
        gossip::merge_push_pull(serf, 0, &push_pull);
        gossip::merge_push_pull(serf, 1, &push_pull);
    });
}

/// Delivers `message` on a new stream in fragments of `fragment_len` bytes, and runs the node until it is idle.
fn receive_fragmented(serf: &mut Serf, message: &[u8], fragment_len: usize) {
    let now = gossip::frozen_now();
    let (stream, from) = (StreamId::inbound(0), gossip::node_addr(9));
    serf.handle_network(now, NetworkEvent::Accepted { stream, from });
    for bytes in message.chunks(fragment_len) {
        serf.handle_network(now, NetworkEvent::Received { stream, bytes });
        gossip::drain_network(serf, now);
    }
    while serf.poll_timeout().is_some_and(|deadline| deadline <= now) {
        serf.handle_timeout(now);
        gossip::drain_network(serf, now);
        while serf.poll_output().is_some() {}
    }
}

/// Measures a new node receiving `message` on a stream.
fn measure_stream(message: &[u8]) {
    let envelope_config = EnvelopeConfig::default();
    let mut rng = StdRng::seed_from_u64(1);
    let sealed_message = EnvelopeCodec::new(envelope_config.clone()).seal_stream(
        StreamRole::Initiator,
        message,
        &mut rng,
    );
    let mut serf = gossip::new_serf(envelope_config);
    measure_serf(&mut serf, &mut |serf| {
        gossip::merge_push_pull(serf, 0, &sealed_message);
    });
}

/// Measures a push/pull that has no nodes and carries `user_state`.
fn measure_user_state(user_state: &[u8]) {
    let mut message = Vec::new();
    let is_join = true;
    encode_push_pull(is_join, [].into_iter(), user_state, &mut message);
    measure_stream(&message);
}

/// Measures a push/pull that has no nodes and carries `serf_state` as its user state.
fn measure_serf_state(serf_state: &PushPullMessage<'_>) {
    let mut user_state = Vec::new();
    serf_state.encode(&mut user_state);
    measure_user_state(&user_state);
}
