//! Attacks by a client of the RPC port.

use std::net::{Ipv4Addr, Shutdown, TcpListener};
use std::time::Duration;

use rmpv::Value;

use crate::case::Case;
use crate::common::raw::{encode, map, request};
use crate::common::wait_for;
use crate::stage::{fresh, hold_open};
use crate::wire::list;

pub(crate) const CASES: &[Case] = &[
    Case {
        name: "400 filters of members, all new",
        keeps_mib: 0,
        attack: |stage| {
            let filter = |_| {
                let name = format!("n1|x{}\\w{{200}}", fresh());
                ("members-filtered", filters(&name, Vec::new()))
            };
            stage.requests((0..400).map(filter));
        },
    },
    Case {
        name: "one filter of members with 600 tags",
        keeps_mib: 0,
        attack: |stage| {
            stage.requests([("members-filtered", filters("", many_tags(600)))]);
        },
    },
    Case {
        name: "one filter of members with 3000 tags",
        keeps_mib: 0,
        attack: |stage| {
            stage.requests([("members-filtered", filters("", many_tags(3000)))]);
        },
    },
    Case {
        name: "filters that are as long as they may be",
        keeps_mib: 0,
        attack: |stage| {
            let alternatives: Vec<String> = (0..1500).map(|i| format!("a{i}.*b")).collect();
            let filter = |_| {
                let name = format!("{}|{}", alternatives.join("|"), fresh());
                ("members-filtered", filters(&name, Vec::new()))
            };
            stage.requests((0..50).map(filter));
        },
    },
    Case {
        name: "a stream with 80,000 filters",
        keeps_mib: 0,
        attack: |stage| {
            let filter: Vec<String> = (0..80_000).map(|i| format!("user:x{i}")).collect();
            stage.requests([stream(&filter.join(","))]);
        },
    },
    Case {
        name: "10,000 tags",
        keeps_mib: 0,
        attack: |stage| {
            let tags = (0..10_000).map(|i| (format!("k{i}").into(), "".into()));
            let body = map([("Tags", Value::Map(tags.collect()))]);
            stage.requests([("tags", body)]);
            let deleted = list((0..10_000).map(|i| format!("k{i}")));
            stage.requests([("tags", map([("DeleteTags", deleted)]))]);
        },
    },
    Case {
        name: "tags that change 5 times",
        keeps_mib: 0,
        attack: |stage| {
            let change = |i: u32| {
                let tags = map([("role", i.to_string().into())]);
                ("tags", map([("Tags", tags)]))
            };
            stage.requests((0..5).map(change));
        },
    },
    Case {
        name: "16,384 queries that last for centuries",
        // Received queries are kept for an hour, so that clients can still respond.
        keeps_mib: 8,
        attack: |stage| {
            stage.requests((0..16_384).map(|_| query(i64::MAX, &[], Vec::new())));
        },
    },
    Case {
        name: "a query with 30 filters of tags",
        keeps_mib: 0,
        attack: |stage| {
            stage.requests((0..10).map(|_| query(1_000_000_000, &[], many_tags(30))));
        },
    },
    Case {
        name: "a query for 50,000 nodes",
        keeps_mib: 0,
        attack: |stage| {
            let nodes: Vec<String> = (0..50_000).map(|i| format!("node{i}")).collect();
            stage.requests((0..10).map(|_| query(0, &nodes, Vec::new())));
        },
    },
    Case {
        name: "joins of 3000 addresses that accept and are silent",
        keeps_mib: 0,
        attack: |stage| {
            let silent = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
            let port = silent.local_addr().unwrap().port();
            let address = |i: u32| format!("127.{}.{}.1:{port}", 1 + i / 200, i % 200);
            let body = map([
                ("Existing", list((0..3000).map(address))),
                ("Replay", false.into()),
            ]);
            let mut bytes = hello();
            bytes.extend(request("join", 1, Some(&body)));
            let joining = stage.connect(&bytes);
            std::thread::sleep(Duration::from_millis(500));
            drop(joining);
        },
    },
    Case {
        name: "joins of 20,000 names that nobody has",
        keeps_mib: 0,
        attack: |stage| {
            let names = list((0..20_000).map(|i| format!("no{i}.invalid:1")));
            let body = map([("Existing", names), ("Replay", false.into())]);
            let mut bytes = hello();
            bytes.extend(request("join", 1, Some(&body)));
            let joining = stage.connect(&bytes);
            std::thread::sleep(Duration::from_millis(500));
            drop(joining);
        },
    },
    Case {
        name: "2000 connections that say nothing",
        keeps_mib: 0,
        attack: |stage| {
            let silent: Vec<_> = (0..2000).map(|_| stage.connect(b"")).collect();
            // A client that sends requests is served.
            stage.requests([("members", Value::Nil)]);
            drop(silent);
        },
    },
    Case {
        name: "1500 clients at once, of which nobody is turned away",
        keeps_mib: 0,
        attack: |stage| {
            let mut clients: Vec<_> = (0..1500).map(|_| stage.victim.client()).collect();
            for client in &mut clients {
                client.ok("get-coordinate", Some(map([("Node", "n1".into())])));
            }
        },
    },
    Case {
        name: "5000 clients that come and go",
        keeps_mib: 0,
        attack: |stage| {
            for _ in 0..5000 {
                drop(stage.connect(&hello()));
            }
        },
    },
    Case {
        name: "100,000 streams of one client",
        keeps_mib: 0,
        attack: |stage| {
            stage.requests((0..100_000).map(|_| stream("user:x")));
        },
    },
    Case {
        name: "20,000 streams opened and stopped",
        keeps_mib: 0,
        attack: |stage| {
            let pair = |i: u64| [stream("*"), ("stop", map([("Stop", (2 * i + 1).into())]))];
            stage.requests((0..20_000).flat_map(pair));
        },
    },
    Case {
        name: "64 clients that ask for members and never read",
        keeps_mib: 0,
        attack: |stage| {
            let bytes = repeated("members", 5000);
            hold_open(64, Duration::from_millis(300), |_| stage.connect(&bytes));
        },
    },
    Case {
        name: "64 half-closed clients that never read",
        keeps_mib: 0,
        attack: |stage| {
            let bytes = repeated("stats", 500);
            let clients: Vec<_> = (0..64).map(|_| stage.connect(&bytes)).collect();
            for client in clients.iter().flatten() {
                let _ = client.shutdown(Shutdown::Write);
            }
            std::thread::sleep(Duration::from_millis(300));
            drop(clients);
        },
    },
    Case {
        name: "a request of a million arrays in one another",
        keeps_mib: 0,
        attack: |stage| {
            let mut bytes = hello();
            bytes.extend(request("event", 1, None));
            bytes.extend([0x91].repeat(1_000_000));
            stage.rpc_bytes(&bytes);
        },
    },
    Case {
        name: "lengths of 4 GiB in 500 requests",
        keeps_mib: 0,
        attack: |stage| {
            for head in [
                b"\xdf\xff\xff\xff\xff",
                b"\xdd\xff\xff\xff\xff",
                b"\xdb\xff\xff\xff\xff",
                b"\xc6\xff\xff\xff\xff",
            ] {
                let mut bytes = hello();
                bytes.extend(request("event", 1, None));
                bytes.extend(head);
                hold_open(125, Duration::ZERO, |_| stage.connect(&bytes));
            }
        },
    },
    Case {
        name: "a header of 100,000 equal fields",
        keeps_mib: 0,
        attack: |stage| {
            let fields = (0..100_000).map(|i| ("Seq".into(), i.into()));
            let mut bytes = hello();
            bytes.extend(encode(&Value::Map(fields.collect())));
            stage.rpc_bytes(&bytes);
        },
    },
    Case {
        name: "a body of 100,000 fields that mean nothing",
        keeps_mib: 0,
        attack: |stage| {
            let fields = (0..100_000).map(|i| (format!("k{i}").into(), Value::Nil));
            stage.requests([("event", Value::Map(fields.collect()))]);
        },
    },
    Case {
        name: "5000 times the stats",
        keeps_mib: 0,
        attack: |stage| {
            stage.requests((0..5000).map(|_| ("stats", Value::Nil)));
        },
    },
    Case {
        name: "50,000 answers to queries that nobody asked",
        keeps_mib: 0,
        attack: |stage| {
            let answer = |id: u64| {
                let body = map([
                    ("ID", id.into()),
                    ("Payload", vec![0; 100].as_slice().into()),
                ]);
                ("respond", body)
            };
            stage.requests((0..50_000).map(answer));
        },
    },
    Case {
        name: "50,000 stops of streams that there are not",
        keeps_mib: 0,
        attack: |stage| {
            stage.requests((0..50_000).map(|i| ("stop", map([("Stop", i.into())]))));
        },
    },
    Case {
        name: "5000 nodes that nobody knows are to leave",
        keeps_mib: 0,
        attack: |stage| {
            let leave = |i: u32| {
                let node = format!("nobody{i}");
                let body = map([
                    ("Node", node.into()),
                    ("Prune", (i.is_multiple_of(2)).into()),
                ]);
                ("force-leave", body)
            };
            // Each request takes as long as its broadcast, so use many connections.
            for i in 0..50 {
                let requests = requests_of((100 * i..100 * (i + 1)).map(leave));
                drop(stage.connect(&[hello(), requests].concat()));
            }
        },
    },
    Case {
        name: "50,000 coordinates of nobody",
        keeps_mib: 0,
        attack: |stage| {
            let ask = |i: u32| {
                let body = map([("Node", format!("nobody{i}").into())]);
                ("get-coordinate", body)
            };
            stage.requests((0..50_000).map(ask));
        },
    },
    Case {
        name: "5000 keys that are none",
        keeps_mib: 0,
        attack: |stage| {
            let key = |i: u32| ("install-key", map([("Key", format!("key{i}").into())]));
            for _ in 0..50 {
                drop(stage.connect(&[hello(), requests_of((0..100).map(key))].concat()));
            }
        },
    },
    Case {
        name: "10,000 events as large as they may be",
        keeps_mib: 0,
        attack: |stage| {
            stage.requests((0..10_000).map(|i| event(&format!("large{i}"), 450)));
        },
    },
    Case {
        name: "10,000 events that are too large",
        keeps_mib: 0,
        attack: |stage| {
            stage.requests((0..10_000).map(|_| event("large", 600)));
        },
    },
    Case {
        name: "bodies that are nil, of all commands",
        keeps_mib: 0,
        attack: |stage| {
            let commands = serfling::wire::rpc::Command::ALL.iter();
            let with_body = commands.filter(|command| command.request_has_body());
            for command in with_body {
                let mut bytes = hello();
                bytes.extend(request(command.name(), 1, Some(&Value::Nil)));
                bytes.extend(request("members", 2, None));
                assert!(
                    stage.rpc_bytes(&bytes) > 100,
                    "{} ends the client",
                    command.name()
                );
            }
        },
    },
    Case {
        name: "500 clients that speak nonsense",
        keeps_mib: 0,
        attack: |stage| {
            for seed in 0..500_u32 {
                let byte = |i: u32| (seed.wrapping_mul(31).wrapping_add(i * i) >> 2) as u8;
                let bytes: Vec<u8> = (0..2000).map(byte).collect();
                drop(stage.connect(&bytes));
            }
        },
    },
    Case {
        name: "200 clients that send a byte at a time",
        keeps_mib: 0,
        attack: |stage| {
            let bytes = [hello(), requests_of([event("slow", 10)])].concat();
            let mut clients: Vec<_> = (0..200).filter_map(|_| stage.connect(b"")).collect();
            for byte in bytes {
                for client in &mut clients {
                    let _ = std::io::Write::write_all(client, &[byte]);
                }
            }
        },
    },
    Case {
        name: "200 clients that ask for keys at once",
        keeps_mib: 0,
        attack: |stage| {
            let bytes = repeated("list-keys", 3);
            hold_open(200, Duration::from_millis(500), |_| stage.connect(&bytes));
        },
    },
    Case {
        name: "a query of each of 500 clients, none of which waits",
        keeps_mib: 0,
        attack: |stage| {
            let bytes = [
                hello(),
                requests_of([query(60_000_000_000, &[], Vec::new())]),
            ]
            .concat();
            for _ in 0..500 {
                drop(stage.connect(&bytes));
            }
            // The checks after the attack show whether the agent recovers by itself.
            wait_for("all are gone", || {
                let mut client = stage.victim.client();
                client.try_read(Duration::from_millis(1)).is_none()
            });
        },
    },
];

fn hello() -> Vec<u8> {
    request("handshake", 0, Some(&map([("Version", 1.into())])))
}

fn requests_of(requests: impl IntoIterator<Item = (&'static str, Value)>) -> Vec<u8> {
    let numbered = (1..).zip(requests);
    let encoded = numbered.flat_map(|(seq, (command, body))| request(command, seq, Some(&body)));
    encoded.collect()
}

/// A handshake, and then the same request without a body this many times.
fn repeated(command: &str, count: u64) -> Vec<u8> {
    let requests = (1..=count).flat_map(|seq| request(command, seq, None));
    hello().into_iter().chain(requests).collect()
}

fn filters(name: &str, tags: Vec<(Value, Value)>) -> Value {
    map([
        ("Name", name.into()),
        ("Status", "".into()),
        ("Tags", Value::Map(tags)),
    ])
}

/// Tag filters with expensive expressions that are not cached.
fn many_tags(count: u32) -> Vec<(Value, Value)> {
    let filter = |i| {
        let expression = format!("\\w{{500}}{}", fresh());
        (format!("k{i}").into(), expression.into())
    };
    (0..count).map(filter).collect()
}

fn stream(filter: &str) -> (&'static str, Value) {
    ("stream", map([("Type", filter.into())]))
}

fn event(name: &str, bytes: usize) -> (&'static str, Value) {
    let body = map([
        ("Coalesce", false.into()),
        ("Name", name.into()),
        ("Payload", vec![b'x'; bytes].as_slice().into()),
    ]);
    ("event", body)
}

fn query(timeout_nanos: i64, nodes: &[String], tags: Vec<(Value, Value)>) -> (&'static str, Value) {
    let body = map([
        ("FilterNodes", list(nodes.iter().cloned())),
        ("FilterTags", Value::Map(tags)),
        ("Name", format!("q{}", fresh()).into()),
        ("RequestAck", true.into()),
        ("Timeout", timeout_nanos.into()),
    ]);
    ("query", body)
}
