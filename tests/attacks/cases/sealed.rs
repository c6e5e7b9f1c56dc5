//! Attacks on an encrypted gossip port, with and without the encryption key.

use std::time::Duration;

use crate::case::Case;
use crate::stage::{Stage, fresh, hold_open};
use crate::wire::{Query, alive, event, message, node_filter, on_stream, push_pull};

use super::open;

const MIB: usize = 1024 * 1024;

pub(crate) const CASES: &[Case] = &[
    Case {
        name: "without the key: 20,000 packets",
        keeps_mib: 0,
        attack: open::nonsense,
    },
    Case {
        name: "without the key: 1000 packets of 60 KB",
        keeps_mib: 0,
        attack: |stage| stage.raw_packets(vec![vec![1; 60_000]; 1000]),
    },
    Case {
        name: "without the key: streams of 19 MB",
        keeps_mib: 0,
        attack: |stage| {
            let mut bytes = b"\x0a\x01\x20\x00\x00".to_vec();
            bytes.extend(vec![7; 18 * MIB + 2 * MIB]);
            for _ in 0..6 {
                stage.raw_stream(&bytes);
            }
        },
    },
    Case {
        name: "without the key: 400 streams that say 20 MB and stop",
        keeps_mib: 0,
        attack: |stage| {
            let open = |_| open::opened(stage, b"\x0a\x01\x30\x00\x00\x01\x02\x03");
            hold_open(400, Duration::ZERO, open);
        },
    },
    Case {
        name: "without the key: what is not encrypted",
        keeps_mib: 0,
        attack: |stage| {
            stage.raw_packets((0..5000).map(|i| alive(&format!("plain{i}"), 9, 1, "web")));
            for _ in 0..20 {
                stage.raw_stream(&push_pull(&[], &vec![0; MIB]));
            }
        },
    },
    Case {
        name: "with the key: a query with 33 filters that are dear",
        keeps_mib: 0,
        attack: open::send_expensive_queries,
    },
    Case {
        name: "with the key: keys to use and remove that nobody has",
        keeps_mib: 0,
        attack: |stage| {
            let work = |i: u32| {
                let name = ["_serf_use-key", "_serf_remove-key"][(i % 2) as usize];
                internal(stage, name, &[i as u8; 16])
            };
            stage.packets((0..2000).map(work));
        },
    },
    Case {
        name: "with the key: internal queries without a payload",
        keeps_mib: 0,
        attack: |stage| {
            let names = [
                "_serf_install-key",
                "_serf_use-key",
                "_serf_remove-key",
                "_serf_list-keys",
                "_serf_conflict",
                "_serf_ping",
                "_serf_other",
            ];
            let ask = |i: u32| {
                let mut query = query(stage, names[(i % 7) as usize]);
                query.payload = if i.is_multiple_of(3) {
                    b""
                } else {
                    b"\x07\xff\xff"
                };
                query.encode()
            };
            stage.packets((0..2000).map(ask));
        },
    },
    Case {
        name: "with the key: four streams of 9 MB",
        keeps_mib: 0,
        attack: |stage| {
            let event = on_stream(&event("large", 5, &vec![0; 9 * MIB]));
            let sealed = stage.seal_stream(&event);
            for _ in 0..4 {
                stage.raw_stream(&sealed);
            }
        },
    },
    Case {
        name: "with the key: a state of 7 MB, four at once",
        keeps_mib: 0,
        attack: |stage| {
            let state = stage.seal_stream(&push_pull(&[], &vec![0x80; 7 * MIB]));
            hold_open(4, Duration::from_millis(300), |_| {
                open::opened(stage, &state)
            });
        },
    },
    Case {
        name: "with the key: 20,000 events in names of their own",
        keeps_mib: 0,
        attack: |stage| {
            let first = 1000 * fresh();
            let event = |i: u64| event(&format!("own{i}"), first + i / 100, b"x");
            stage.packets((0..20_000).map(event));
            std::thread::sleep(Duration::from_millis(200));
        },
    },
    // This is the last case, as the keyring is full afterwards.
    Case {
        name: "with the key: 4000 keys to install",
        keeps_mib: 0,
        attack: |stage| {
            let install = |i: u32| {
                let mut key = [0; 32];
                key[..4].copy_from_slice(&i.to_be_bytes());
                key[4..12].copy_from_slice(&fresh().to_be_bytes());
                internal(stage, "_serf_install-key", &key)
            };
            stage.packets((0..4000).map(install));
        },
    },
];

fn query<'a>(stage: &Stage, name: &'a str) -> Query<'a> {
    Query {
        name,
        payload: b"",
        filters: Vec::new(),
        id: fresh() as u32,
        ltime: 100 + fresh() / 64,
        port: stage.answers_at(),
        timeout_nanos: 5_000_000_000,
        relay_factor: 0,
    }
}

/// An internal query about a key.
fn internal(stage: &Stage, name: &str, key: &[u8]) -> Vec<u8> {
    let payload = message(7, [("Key", key.into())]);
    let mut query = query(stage, name);
    query.payload = &payload;
    // Target only the attacked agent, because the peers would otherwise keep all the keys.
    query.filters = vec![node_filter("n1")];
    query.encode()
}
