//! Fuzz harnesses for gossip, the snapshot and the keyring.

#![allow(dead_code, reason = "each fuzz target uses only part of this module")]

#[allow(
    clippy::duplicate_mod,
    reason = "each fuzz target is a separate binary"
)]
#[path = "first_state.rs"]
mod first_state;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::cluster::Cluster;
use serfling::gossip::internals::Keyring;
use serfling::model::{NetworkCommand, NetworkEvent, StreamId};
use serfling::serf::internals::{AfterLeave, Snapshot};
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
