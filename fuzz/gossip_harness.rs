//! Fuzz harnesses for gossip, event syncs, the snapshot and the keyring.

#![allow(dead_code, reason = "each fuzz target uses only part of this module")]

#[allow(
    clippy::duplicate_mod,
    reason = "each fuzz target is a separate binary"
)]
#[path = "first_state.rs"]
mod first_state;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::cluster::{Cluster, Output};
use serfling::gossip::internals::{Extensions, Keyring, Message, encode_request};
use serfling::model::{Event, NetworkCommand, NetworkEvent, StreamId};
use serfling::serf::internals::{AfterLeave, Snapshot, UserEventMessage};
use serfling::serf::{Serf, SerfConfig};

/// Maximum number of bytes that a node may send in response to one input step, including full push/pull states.
const SENT_MAX: usize = 4 * 1024 * 1024;

fn serf(now: Instant) -> Serf {
    let here: SocketAddr = ([127, 0, 0, 1], 7946).into();
    Serf::new(
        now,
        SerfConfig::new("front", here),
        StdRng::seed_from_u64(4),
    )
    .expect("it starts")
}

fn drain(serf: &mut Serf) -> usize {
    let mut sent = 0;
    while let Some(command) = serf.poll_network() {
        sent += match command {
            NetworkCommand::SendPacket { payload, .. } => payload.len(),
            NetworkCommand::Write { bytes, .. } => bytes.len(),
            _ => 0,
        };
    }
    while serf.poll_output().is_some() {}
    sent
}

/// Advances the clock. Timers fire when they are due.
fn wait(serf: &mut Serf, now: &mut Instant, time: Duration) {
    let end = *now + time;
    let mut turns = 0;
    while let Some(next) = serf.poll_timeout().filter(|next| *next <= end) {
        *now = next.max(*now);
        serf.handle_timeout(*now);
        drain(serf);
        turns += 1;
        assert!(turns < 100_000, "timers fire without end");
    }
    *now = end;
}

/// Decodes the input as a sequence of packets, stream data and pauses: a byte for the kind, one for the length, then
/// the data.
///
/// The node must stay a member of its own cluster, send a bounded number of bytes, and release what it held for
/// streams.
pub(crate) fn gossip(data: &[u8]) {
    let mut now = Instant::now();
    let mut serf = serf(now);
    first_state::compare(|event| serf.handle_network(now, event));
    serf.handle_timeout(now);
    let from: SocketAddr = ([127, 0, 0, 1], 7946).into();
    let mut rest = data;
    let mut stream = None;
    let mut streams = 0;
    while let [what, length, following @ ..] = rest {
        // Lengths are multiples of eight, to allow for whole states.
        let length = (usize::from(*length) * 8).min(following.len());
        let (bytes, following) = following.split_at(length);
        rest = following;
        match what % 8 {
            0..=3 => {
                let payload = bytes;
                serf.handle_network(now, NetworkEvent::Packet { from, payload });
            }
            4 | 5 => {
                let stream = *stream.get_or_insert_with(|| {
                    let stream = StreamId::accepted(streams);
                    streams += 1;
                    serf.handle_network(now, NetworkEvent::Accepted { stream, from });
                    stream
                });
                serf.handle_network(now, NetworkEvent::Received { stream, bytes });
            }
            6 => {
                if let Some(stream) = stream.take() {
                    let error = None;
                    serf.handle_network(now, NetworkEvent::Ended { stream, error });
                }
            }
            _ => wait(
                &mut serf,
                &mut now,
                Duration::from_millis(length as u64 * 4),
            ),
        }
        assert!(drain(&mut serf) <= SENT_MAX);
        assert_eq!(serf.local().name.as_ref(), "front");
    }
    wait(&mut serf, &mut now, Duration::from_secs(20));
    assert_eq!(serf.gossip().held_bytes(), 0);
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
    let mut serf = Serf::new(now, config, StdRng::seed_from_u64(4)).expect("it starts");
    first_state::compare(|event| serf.handle_network(now, event));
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
                let payload = &Message::User(&identified_event(origin, a, b)).to_bytes();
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
                let stream = StreamId::accepted(index as u64);
                let (bytes, error) = (&encode_request(&message.concat()), None);
                serf.handle_network(now, NetworkEvent::Accepted { stream, from });
                serf.handle_network(now, NetworkEvent::Received { stream, bytes });
                serf.handle_network(now, NetworkEvent::Ended { stream, error });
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
    wait(&mut serf, &mut now, Duration::from_secs(70));
    assert_eq!(serf.gauges().held, 0);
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

/// Any file can be replayed, and the recovered state can be written and replayed again.
pub(crate) fn snapshot(data: &[u8]) {
    let now = Instant::now();
    let mut snapshot = Snapshot::new(now, data, AfterLeave::Rejoin);
    let recovered = snapshot.recovered().clone();
    snapshot.flush(now);
    let mut file = data.to_vec();
    while let Some(command) = snapshot.poll_command() {
        match command {
            serfling::serf::internals::SnapshotCommand::Append(lines) => file.extend(lines),
            serfling::serf::internals::SnapshotCommand::Replace(lines) => file = lines,
            serfling::serf::internals::SnapshotCommand::Sync => {}
        }
    }
    let again = Snapshot::new(now, &file, AfterLeave::Rejoin);
    assert_eq!(recovered, *again.recovered());
}

/// Any keyring file is decoded or rejected, and a decoded one is unchanged after it was written and decoded again.
pub(crate) fn keyring(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    if let Ok(ring) = Keyring::from_json(text) {
        assert_eq!(Keyring::from_json(&ring.to_json()), Ok(ring));
    }
}
