//! Fuzz harnesses for gossip, event syncs, the snapshot and the keyring.

#![allow(dead_code, reason = "each fuzz target uses only part of this module")]

#[allow(
    clippy::duplicate_mod,
    reason = "each fuzz target is a separate binary"
)]
#[path = "initial_push_pull.rs"]
mod initial_push_pull;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::cluster::{Cluster, Output};
use serfling::gossip::internals::{Extensions, GossipMessage, Keyring, encode_delegate_request};
use serfling::model::{Event, NetworkCommand, NetworkEvent, StreamId};
use serfling::serf::internals::{RejoinPolicy, Snapshot, SnapshotCommand, UserEventMessage};
use serfling::serf::{Serf, SerfConfig};

/// Maximum number of bytes that a node may send in response to one input step, including full push/pull states.
const SENT_BYTES_MAX: usize = 4 * 1024 * 1024;

fn new_serf(now: Instant) -> Serf {
    let local_addr: SocketAddr = ([127, 0, 0, 1], 7946).into();
    Serf::new(
        now,
        SerfConfig::new("front", local_addr),
        StdRng::seed_from_u64(4),
    )
    .expect("the configuration is valid")
}

/// Runs the node's offloaded tasks and discards its output. Returns the number of bytes that it sent.
fn drain_output(serf: &mut Serf, now: Instant) -> usize {
    let mut sent_bytes = 0;
    while let Some(command) = serf.poll_network() {
        sent_bytes += match command {
            NetworkCommand::SendPacket { payload, .. } => payload.len(),
            NetworkCommand::Write { bytes, .. } => bytes.len(),
            NetworkCommand::Compute(task) => {
                serf.handle_network(now, NetworkEvent::Computed(task.run()));
                0
            }
            _ => 0,
        };
    }
    while serf.poll_output().is_some() {}
    sent_bytes
}

/// Advances the clock by `duration`, firing each timer at its deadline.
fn advance_time(serf: &mut Serf, now: &mut Instant, duration: Duration) {
    let end = *now + duration;
    let mut iterations = 0;
    while let Some(deadline) = serf.poll_timeout().filter(|deadline| *deadline <= end) {
        *now = deadline.max(*now);
        serf.handle_timeout(*now);
        drain_output(serf, *now);
        iterations += 1;
        assert!(iterations < 100_000, "timers never stop firing");
    }
    *now = end;
}

/// Decodes the input as a sequence of steps, each of which is an opcode, a length and the data. A step delivers a
/// packet, delivers stream data, closes the stream or advances the clock.
///
/// The node must stay a member of its own cluster, send a bounded number of bytes, and release its stream buffers.
pub(crate) fn gossip(data: &[u8]) {
    let mut now = Instant::now();
    let mut serf = new_serf(now);
    initial_push_pull::complete_push_pull(|event| serf.handle_network(now, event));
    serf.handle_timeout(now);
    let from: SocketAddr = ([127, 0, 0, 1], 7946).into();
    let mut rest = data;
    let mut stream = None;
    let mut next_stream_id = 0;
    while let [opcode, data_len, tail @ ..] = rest {
        // Lengths are scaled by eight, so that one step can hold a complete push/pull.
        let data_len = (usize::from(*data_len) * 8).min(tail.len());
        let (bytes, tail) = tail.split_at(data_len);
        rest = tail;
        match opcode % 8 {
            0..=3 => {
                let payload = bytes;
                serf.handle_network(now, NetworkEvent::Packet { from, payload });
            }
            4 | 5 => {
                let stream = *stream.get_or_insert_with(|| {
                    let stream = StreamId::inbound(next_stream_id);
                    next_stream_id += 1;
                    serf.handle_network(now, NetworkEvent::Accepted { stream, from });
                    stream
                });
                serf.handle_network(now, NetworkEvent::Received { stream, bytes });
            }
            6 => {
                if let Some(stream) = stream.take() {
                    let error = None;
                    serf.handle_network(now, NetworkEvent::Closed { stream, error });
                }
            }
            _ => advance_time(
                &mut serf,
                &mut now,
                Duration::from_millis(data_len as u64 * 4),
            ),
        }
        assert!(drain_output(&mut serf, now) <= SENT_BYTES_MAX);
        assert_eq!(serf.local_member().name.as_ref(), "front");
    }
    // Let any stream that is still open time out.
    advance_time(&mut serf, &mut now, Duration::from_secs(20));
    assert_eq!(serf.gossip().buffered_bytes(), 0);
}

/// Encodes numbers as MessagePack, always in nine bytes.
fn encode_numbers(numbers: &[u64]) -> Vec<u8> {
    let encode = |number: &u64| [0xcf].into_iter().chain(number.to_be_bytes());
    numbers.iter().flat_map(encode).collect()
}

/// Encodes a MessagePack string of up to 255 bytes.
fn encode_string(bytes: &[u8]) -> Vec<u8> {
    [&[0xd9, bytes.len() as u8], bytes].concat()
}

/// Encodes an item of a sync message, as `docs/protocol.md` specifies it.
fn sync_item(kind: u8, numbers: &[u64], text: &[u8]) -> Vec<u8> {
    let value = [encode_numbers(numbers), encode_string(text)].concat();
    [vec![kind], encode_string(&value)].concat()
}

/// Encodes an event whose payload repeats its origin and sequence number.
fn identified_event(origin: u64, seq: u64, ltime: u64) -> Vec<u8> {
    // An event with an invalid number would be anonymous, and exempt from ordering.
    let id = encode_numbers(&[origin, seq.clamp(1, u64::MAX / 2)]);
    let record = [&[16, id.len() as u8], &id[..]].concat();
    let event = UserEventMessage {
        ltime,
        payload: &id,
        extensions: Extensions::new(&record),
        ..UserEventMessage::default()
    };
    let mut encoded = Vec::new();
    event.encode(&mut encoded);
    encoded
}

/// Decodes the input as steps of eight bytes, which build sync messages item by item, send them, gossip events, or pause. The
/// harness echoes the node's nonces, so that the node acts on the responses.
///
/// Whatever the peer claims, the node must deliver the events of each origin at most once and in order.
pub(crate) fn sync(data: &[u8]) {
    // Mostly small numbers, so that cursors, offers and events refer to each other.
    let number = |byte: u8| match byte {
        0xfc.. => u64::MAX >> (0xff - byte),
        0xe0.. => u64::from(byte - 0xe0) * 500,
        _ => u64::from(byte % 8),
    };
    let mut now = Instant::now();
    let from: SocketAddr = ([127, 0, 0, 2], 7946).into();
    let mut config = SerfConfig::new("front", ([127, 0, 0, 1], 7946).into());
    config.gossip.envelope.compress = false;
    config.event_history_bytes_max = 1000;
    let mut serf =
        Serf::new(now, config, StdRng::seed_from_u64(4)).expect("the configuration is valid");
    initial_push_pull::complete_push_pull(|event| serf.handle_network(now, event));
    let (mut items, mut nonce, mut last_delivered) = (Vec::new(), 0, HashMap::new());
    for (index, step) in data.as_chunks::<8>().0.iter().enumerate() {
        let origin = u64::from(step[1] % 4);
        let [a, b, c, d] = [step[2], step[3], step[4], step[5]].map(number);
        match step[0] % 16 {
            0 => items.extend(sync_item(4, &[origin, a], b"")),
            1 | 2 => {
                let mut seqs = [a, b, c];
                seqs.sort_unstable();
                let [first_retained, base, last] = seqs;
                items.extend(sync_item(
                    6,
                    &[origin, last, first_retained, base, d],
                    b"n2",
                ));
            }
            3..=7 => items.extend(sync_item(7, &[a], &identified_event(origin, b, c))),
            8 => items.extend(sync_item(step[6] % 10, &[a, b, c, d, a], &step[6..])),
            9 | 10 => {
                let payload = &GossipMessage::User(&identified_event(origin, a, b)).to_bytes();
                serf.handle_network(now, NetworkEvent::Packet { from, payload });
            }
            11 => now += Duration::from_millis(u64::from(step[2]).pow(2)),
            _ => {
                // The cursor of an unknown origin makes the node add a request, with a fresh nonce.
                let message = [
                    sync_item(1, &[], b"peer"),
                    sync_item(2, &[], b"front"),
                    sync_item(3, &[1, a, b], b""),
                    sync_item(4, &[99, 1], b""),
                    sync_item(5, &[nonce, c, d, origin], b""),
                    std::mem::take(&mut items),
                ];
                let stream = StreamId::inbound(index as u64);
                let (bytes, error) = (&encode_delegate_request(&message.concat()), None);
                serf.handle_network(now, NetworkEvent::Accepted { stream, from });
                serf.handle_network(now, NetworkEvent::Received { stream, bytes });
                serf.handle_network(now, NetworkEvent::Closed { stream, error });
            }
        }
        serf.handle_timeout(now);
        while let Some(command) = serf.poll_network() {
            if let NetworkCommand::Write { bytes, .. } = command {
                nonce = request_nonce(&bytes).unwrap_or(nonce);
            }
        }
        while let Some(output) = serf.poll_output() {
            if let Output::Event(Event::User(event)) = output {
                let (origin, seq) = event.payload.split_at(9);
                let previous = last_delivered.insert(origin.to_vec(), seq.to_vec());
                assert!(
                    previous.as_deref() < Some(seq),
                    "{event:?} follows {previous:?}"
                );
            }
        }
    }
    advance_time(&mut serf, &mut now, Duration::from_secs(70));
    assert_eq!(serf.gauges().pending_items, 0);
}

/// The nonce in a sync message to `peer`. The request item follows that name, and starts with the nonce.
fn request_nonce(message: &[u8]) -> Option<u64> {
    message
        .windows(15)
        .find_map(|window| match window {
            [b'p', b'e', b'e', b'r', 3, _, 0xcf, nonce @ ..] => nonce.try_into().ok(),
            _ => None,
        })
        .map(u64::from_be_bytes)
}

/// Fuzzes snapshot recovery: any file must replay, and the recovered state must survive being written and replayed
/// again.
pub(crate) fn snapshot(data: &[u8]) {
    let now = Instant::now();
    let mut snapshot = Snapshot::new(now, data, RejoinPolicy::Rejoin);
    let recovered = snapshot.state().clone();
    snapshot.flush(now);
    let mut file_contents = data.to_vec();
    while let Some(command) = snapshot.poll_command() {
        match command {
            SnapshotCommand::Append(lines) => file_contents.extend(lines),
            SnapshotCommand::Replace(lines) => file_contents = lines,
            SnapshotCommand::Fsync => {}
        }
    }
    let replayed = Snapshot::new(now, &file_contents, RejoinPolicy::Rejoin);
    assert_eq!(recovered, *replayed.state());
}

/// Fuzzes the keyring file parser: every accepted keyring must survive a JSON round trip.
pub(crate) fn keyring(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    if let Ok(keyring) = Keyring::from_json(text) {
        assert_eq!(Keyring::from_json(&keyring.to_json()), Ok(keyring));
    }
}
