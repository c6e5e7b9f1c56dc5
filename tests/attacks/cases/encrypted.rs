//! Attacks on an encrypted gossip port.
//!
//! An attacker without the encryption key can only make the agent buffer and reject input. An attacker with the key
//! can also send valid messages, including Serf's internal queries for key management.

use std::time::Duration;

use crate::case::AttackCase;
use crate::cluster::{AttackCluster, hold_open, unique_id};
use crate::wire::{
    KEY_REQUEST, Query, alive, event, frame_for_stream, message, node_filter, push_pull,
};

use super::plaintext;

const MIB: usize = 1024 * 1024;

pub(crate) const CASES: &[AttackCase] = &[
    AttackCase {
        name: "without the key: 20,000 malformed packets",
        retained_mib_max: 0,
        attack: plaintext::send_malformed_packets,
    },
    AttackCase {
        name: "without the key: 1000 packets of 60 KB",
        retained_mib_max: 0,
        attack: |cluster| cluster.send_raw_packets(vec![vec![1; 60_000]; 1000]),
    },
    AttackCase {
        name: "without the key: streams of 19 MB",
        retained_mib_max: 0,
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
        retained_mib_max: 0,
        attack: |cluster| {
            // Each stream declares 19 MiB of ciphertext, sends three bytes and stalls.
            let open_stalled_stream =
                |_| plaintext::open_stream(cluster, b"\x0a\x01\x30\x00\x00\x01\x02\x03");
            hold_open(400, Duration::ZERO, open_stalled_stream);
        },
    },
    AttackCase {
        // Valid messages in plaintext, which the agent must reject.
        name: "without the key: plaintext messages",
        retained_mib_max: 0,
        attack: |cluster| {
            cluster.send_raw_packets((0..5000).map(|i| alive(&format!("plain{i}"), 9, 1, "web")));
            for _ in 0..20 {
                cluster.send_raw_stream(&push_pull(&[], &vec![0; MIB]));
            }
        },
    },
    AttackCase {
        // Each filter is a regular expression that is expensive to compile.
        name: "with the key: queries with 33 expensive filters",
        retained_mib_max: 0,
        attack: plaintext::send_expensive_queries,
    },
    AttackCase {
        name: "with the key: use-key and remove-key for unknown keys",
        retained_mib_max: 0,
        attack: |cluster| {
            let key_request = |i: u32| {
                let name = ["_serf_use-key", "_serf_remove-key"][(i % 2) as usize];
                key_query(cluster, name, &[i as u8; 16])
            };
            cluster.send_packets((0..2000).map(key_request));
        },
    },
    AttackCase {
        name: "with the key: internal queries without a payload",
        retained_mib_max: 0,
        attack: |cluster| {
            let names = [
                "_serf_install-key",
                "_serf_use-key",
                "_serf_remove-key",
                "_serf_list-keys",
                "_serf_conflict",
                "_serf_ping",
                "_serf_other",
            ];
            let make_query = |i: u32| {
                let mut query = unfiltered_query(cluster, names[(i % 7) as usize]);
                // The payload is either empty or a key request (type 7) with a malformed body.
                query.payload = if i.is_multiple_of(3) {
                    b""
                } else {
                    b"\x07\xff\xff"
                };
                query.encode()
            };
            cluster.send_packets((0..2000).map(make_query));
        },
    },
    AttackCase {
        name: "with the key: four streams of 9 MB",
        retained_mib_max: 0,
        attack: |cluster| {
            let event = frame_for_stream(&event("large", 5, &vec![0; 9 * MIB]));
            let sealed_event = cluster.seal_stream(&event);
            for _ in 0..4 {
                cluster.send_raw_stream(&sealed_event);
            }
        },
    },
    AttackCase {
        name: "with the key: four concurrent push/pulls of 7 MB",
        retained_mib_max: 0,
        attack: |cluster| {
            let sealed_state = cluster.seal_stream(&push_pull(&[], &vec![0x80; 7 * MIB]));
            hold_open(4, Duration::from_millis(300), |_| {
                plaintext::open_stream(cluster, &sealed_state)
            });
        },
    },
    AttackCase {
        // Every event has a different name, and a hundred share each Lamport time.
        name: "with the key: 20,000 events with unique names",
        retained_mib_max: 0,
        attack: |cluster| {
            let first_ltime = 1000 * unique_id();
            let make_event = |i: u64| event(&format!("own{i}"), first_ltime + i / 100, b"x");
            cluster.send_packets((0..20_000).map(make_event));
            std::thread::sleep(Duration::from_millis(200));
        },
    },
    // Keep this case last, because it leaves the keyring full.
    AttackCase {
        name: "with the key: 4000 install-key queries",
        retained_mib_max: 0,
        attack: |cluster| {
            let install_query = |i: u32| {
                let mut key = [0; 32];
                key[..4].copy_from_slice(&i.to_be_bytes());
                key[4..12].copy_from_slice(&unique_id().to_be_bytes());
                key_query(cluster, "_serf_install-key", &key)
            };
            cluster.send_packets((0..4000).map(install_query));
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
