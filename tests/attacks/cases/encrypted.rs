//! Attacks on an encrypted gossip port.
//!
//! An attacker without the encryption key can only make the agent buffer and reject input. An
//! attacker with the key can also send valid messages, including Serf's internal queries for key
//! management.

use std::time::Duration;

use crate::case::AttackCase;
use crate::cluster::{AttackCluster, hold_open, unique_id};
use crate::wire::{
    KEY_REQUEST, Query, alive, frame_for_stream, message, node_filter, push_pull, user_event,
};

use super::plaintext;

/// A port without a listener.
const CLOSED_PORT: u16 = 9;
const MIB: usize = 1024 * 1024;

pub(crate) const CASES: &[AttackCase] = &[
    AttackCase {
        name: "without the key: 20,000 malformed packets",
        extra_retained_mib_max: 0,
        attack: plaintext::send_malformed_packets,
    },
    AttackCase {
        name: "without the key: 1000 packets of 60 KB",
        extra_retained_mib_max: 0,
        attack: |cluster| cluster.send_raw_packets(vec![vec![1; 60_000]; 1000]),
    },
    AttackCase {
        name: "without the key: streams of 19 MB",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            // Message type 10 (encrypted) and a declared length of 18 MiB, followed by garbage.
            let mut bytes = b"\x0a\x01\x20\x00\x00".to_vec();
            bytes.extend(vec![7; 18 * MIB + 2 * MIB]);
            for _ in 0..6 {
                cluster.send_raw_stream(&bytes);
            }
        },
    },
    AttackCase {
        name: "without the key: 400 streams that declare 20 MB and stall",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            // Each stream declares 19 MiB of ciphertext, sends three bytes and stalls.
            let open_stalled_stream =
                |_| plaintext::open_stream(cluster, b"\x0a\x01\x30\x00\x00\x01\x02\x03");
            hold_open(400, Duration::ZERO, open_stalled_stream);
        },
    },
    AttackCase {
        // The attacker needs only one captured first batch.
        name: "without the key: 1200 persistent connections from a replayed batch",
        extra_retained_mib_max: 0,
        attack: plaintext::hold_persistent_connections,
    },
    AttackCase {
        name: "with the key: persistent connections that pipeline tiny batches and bombs",
        extra_retained_mib_max: 0,
        attack: plaintext::flood_persistent_connections,
    },
    AttackCase {
        // The messages are valid, but the agent must reject them because they are not encrypted.
        name: "without the key: plaintext messages",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            cluster.send_raw_packets(
                (0..5000).map(|index| alive(&format!("plain{index}"), CLOSED_PORT, 1, "web")),
            );
            for _ in 0..20 {
                cluster.send_raw_stream(&push_pull(&[], &vec![0; MIB]));
            }
        },
    },
    AttackCase {
        name: "with the key: queries with 33 expensive filters",
        extra_retained_mib_max: 0,
        attack: plaintext::send_expensive_queries,
    },
    AttackCase {
        name: "with the key: use-key and remove-key for unknown keys",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let unknown_key_query = |index: u32| {
                let name = ["_serf_use-key", "_serf_remove-key"][(index % 2) as usize];
                key_query(cluster, name, &[index as u8; 16])
            };
            cluster.send_packets((0..2000).map(unknown_key_query));
        },
    },
    AttackCase {
        name: "with the key: internal queries without a payload",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let query_names = [
                "_serf_install-key",
                "_serf_use-key",
                "_serf_remove-key",
                "_serf_list-keys",
                "_serf_conflict",
                "_serf_ping",
                "_serf_other",
            ];
            let internal_query = |index: u32| {
                let mut query =
                    unfiltered_query(cluster, query_names[index as usize % query_names.len()]);
                // The payload is either empty or a key request (type 7) with a malformed body.
                query.payload = if index.is_multiple_of(3) {
                    b""
                } else {
                    b"\x07\xff\xff"
                };
                query.encode()
            };
            cluster.send_packets((0..2000).map(internal_query));
        },
    },
    AttackCase {
        name: "with the key: four streams of 9 MB",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let event = frame_for_stream(&user_event("large", 5, &vec![0; 9 * MIB]));
            let sealed_event = cluster.seal_stream(&event);
            for _ in 0..4 {
                cluster.send_raw_stream(&sealed_event);
            }
        },
    },
    AttackCase {
        name: "with the key: four concurrent push/pulls of 7 MB",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let sealed_state = cluster.seal_stream(&push_pull(&[], &vec![0x80; 7 * MIB]));
            hold_open(4, Duration::from_millis(300), |_| {
                plaintext::open_stream(cluster, &sealed_state)
            });
        },
    },
    AttackCase {
        // A hundred events share each Lamport time.
        name: "with the key: 20,000 events with unique names",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let first_ltime = 1000 * unique_id();
            let uniquely_named_event =
                |index: u64| user_event(&format!("own{index}"), first_ltime + index / 100, b"x");
            cluster.send_packets((0..20_000).map(uniquely_named_event));
            std::thread::sleep(Duration::from_millis(200));
        },
    },
    // Keep this case last, because it leaves the keyring full.
    AttackCase {
        name: "with the key: 4000 install-key queries",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let install_key_query = |index: u32| {
                let mut key = [0; 32];
                key[..4].copy_from_slice(&index.to_be_bytes());
                key[4..12].copy_from_slice(&unique_id().to_be_bytes());
                key_query(cluster, "_serf_install-key", &key)
            };
            cluster.send_packets((0..4000).map(install_key_query));
        },
    },
];

/// A query with a unique ID and no payload or filters, whose responses go to the attacker's socket.
fn unfiltered_query<'a>(cluster: &AttackCluster, name: &'a str) -> Query<'a> {
    Query {
        name,
        payload: b"",
        filters: Vec::new(),
        id: unique_id() as u32,
        // Consecutive queries share a Lamport time, so that the query clock advances slowly.
        ltime: 100 + unique_id() / 64,
        reply_port: cluster.reply_port(),
        timeout_nanos: 5_000_000_000,
        relay_factor: 0,
    }
}

/// An internal key management query that carries `key`.
fn key_query(cluster: &AttackCluster, name: &str, key: &[u8]) -> Vec<u8> {
    let payload = message(KEY_REQUEST, [("Key", key.into())]);
    let mut query = unfiltered_query(cluster, name);
    query.payload = &payload;
    // Target only the attacked agent, because the peers would otherwise keep all the keys.
    query.filters = vec![node_filter("n1")];
    query.encode()
}
