//! Attacks by a client of the RPC port.
//!
//! The cases cover expensive filters, oversized and malformed requests, connection floods, and
//! clients that never read their responses.

use std::net::{Ipv4Addr, Shutdown, TcpListener};
use std::time::Duration;

use rmpv::Value;

use crate::case::AttackCase;
use crate::cluster::{hold_open, unique_id};
use crate::common::raw::{encode, encode_command, map};
use crate::common::wait_for;
use crate::wire::list;

/// An RPC command and its body.
type Request = (&'static str, Value);
/// A tag name and the pattern that the tag's value must match.
type TagFilter = (Value, Value);

pub(crate) const CASES: &[AttackCase] = &[
    AttackCase {
        // Every `members-filtered` request has a unique pattern, so the agent must compile each.
        name: "400 unique member filters",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let filter_request = |_| {
                let pattern = format!("n1|x{}\\w{{200}}", unique_id());
                ("members-filtered", member_filter(&pattern, Vec::new()))
            };
            cluster.pipeline_requests((0..400).map(filter_request));
        },
    },
    AttackCase {
        name: "member filter with 600 tags",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            cluster.pipeline_requests([(
                "members-filtered",
                member_filter("", expensive_tag_filters(600)),
            )]);
        },
    },
    AttackCase {
        name: "member filter with 3000 tags",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            cluster.pipeline_requests([(
                "members-filtered",
                member_filter("", expensive_tag_filters(3000)),
            )]);
        },
    },
    AttackCase {
        name: "50 member filters with 1500 alternatives",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let alternatives: Vec<String> = (0..1500).map(|index| format!("a{index}.*b")).collect();
            let filter_request = |_| {
                let pattern = format!("{}|{}", alternatives.join("|"), unique_id());
                ("members-filtered", member_filter(&pattern, Vec::new()))
            };
            cluster.pipeline_requests((0..50).map(filter_request));
        },
    },
    AttackCase {
        name: "event stream with 80,000 filters",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let filters: Vec<String> = (0..80_000).map(|index| format!("user:x{index}")).collect();
            cluster.pipeline_requests([stream_request(&filters.join(","))]);
        },
    },
    AttackCase {
        name: "10,000 tags",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let tags = (0..10_000).map(|index| (format!("k{index}").into(), "".into()));
            let body = map([("Tags", Value::Map(tags.collect()))]);
            cluster.pipeline_requests([("tags", body)]);
            let deleted_names = list((0..10_000).map(|index| format!("k{index}")));
            cluster.pipeline_requests([("tags", map([("DeleteTags", deleted_names)]))]);
        },
    },
    AttackCase {
        name: "5 tag updates",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let set_role = |index: u32| {
                let tags = map([("role", index.to_string().into())]);
                ("tags", map([("Tags", tags)]))
            };
            cluster.pipeline_requests((0..5).map(set_role));
        },
    },
    AttackCase {
        name: "16,384 queries with the maximum timeout",
        // Received queries are kept until their deadline, so that clients can still respond.
        extra_retained_mib_max: 8,
        attack: |cluster| {
            cluster
                .pipeline_requests((0..16_384).map(|_| query_request(i64::MAX, &[], Vec::new())));
        },
    },
    AttackCase {
        name: "queries with 30 tag filters",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            cluster.pipeline_requests(
                (0..10).map(|_| query_request(1_000_000_000, &[], expensive_tag_filters(30))),
            );
        },
    },
    AttackCase {
        name: "queries for 50,000 nodes",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let nodes: Vec<String> = (0..50_000).map(|index| format!("node{index}")).collect();
            cluster.pipeline_requests((0..10).map(|_| query_request(0, &nodes, Vec::new())));
        },
    },
    AttackCase {
        name: "join of 3000 unresponsive addresses",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let silent_listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
            let port = silent_listener.local_addr().unwrap().port();
            let address = |index: u32| format!("127.{}.{}.1:{port}", 1 + index / 200, index % 200);
            let body = map([
                ("Existing", list((0..3000).map(address))),
                ("Replay", false.into()),
            ]);
            let mut bytes = encode_handshake();
            bytes.extend(encode_command("join", 1, Some(&body)));
            let joining_client = cluster.connect_rpc(&bytes);
            std::thread::sleep(Duration::from_millis(500));
            drop(joining_client);
        },
    },
    AttackCase {
        name: "join of 20,000 unresolvable hostnames",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let hostnames = list((0..20_000).map(|index| format!("no{index}.invalid:1")));
            let body = map([("Existing", hostnames), ("Replay", false.into())]);
            let mut bytes = encode_handshake();
            bytes.extend(encode_command("join", 1, Some(&body)));
            let joining_client = cluster.connect_rpc(&bytes);
            std::thread::sleep(Duration::from_millis(500));
            drop(joining_client);
        },
    },
    AttackCase {
        name: "2000 idle connections",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let mut idle_connections = Vec::new();
            for _ in 0..2000 {
                idle_connections.push(cluster.connect_rpc(b""));
            }
            // The idle connections must not lock out a client that sends requests.
            cluster.pipeline_requests([("members", Value::Nil)]);
            drop(idle_connections);
        },
    },
    AttackCase {
        name: "1500 concurrent clients, none rejected",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let mut clients = Vec::new();
            for _ in 0..1500 {
                clients.push(cluster.victim.raw_client());
            }
            for client in &mut clients {
                client.call_ok("get-coordinate", Some(map([("Node", "n1".into())])));
            }
        },
    },
    AttackCase {
        name: "5000 short-lived connections",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            for _ in 0..5000 {
                drop(cluster.connect_rpc(&encode_handshake()));
            }
        },
    },
    AttackCase {
        name: "100,000 event streams on one connection",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            cluster.pipeline_requests((0..100_000).map(|_| stream_request("user:x")));
        },
    },
    AttackCase {
        name: "20,000 streams opened and stopped",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            // Sequence numbers start at 1, so the stream of pair `index` has the number
            // `2 * index + 1`.
            let stream_then_stop = |index: u64| {
                [
                    stream_request("*"),
                    ("stop", map([("Stop", (2 * index + 1).into())])),
                ]
            };
            cluster.pipeline_requests((0..20_000).flat_map(stream_then_stop));
        },
    },
    AttackCase {
        name: "64 clients that list members and never read",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let bytes = encode_repeated_requests("members", 5000);
            hold_open(64, Duration::from_millis(300), |_| {
                cluster.connect_rpc(&bytes)
            });
        },
    },
    AttackCase {
        name: "64 half-closed clients that never read",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let bytes = encode_repeated_requests("stats", 500);
            let mut clients = Vec::new();
            for _ in 0..64 {
                clients.push(cluster.connect_rpc(&bytes));
            }
            for client in clients.iter().flatten() {
                let _ = client.shutdown(Shutdown::Write);
            }
            std::thread::sleep(Duration::from_millis(300));
            drop(clients);
        },
    },
    AttackCase {
        name: "request with a million nested arrays",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let mut bytes = encode_handshake();
            bytes.extend(encode_command("event", 1, None));
            // `0x91` starts a MessagePack array of one element, so this nests a million arrays.
            bytes.extend([0x91].repeat(1_000_000));
            cluster.send_rpc_bytes(&bytes);
        },
    },
    AttackCase {
        name: "500 requests that declare a length of 4 GiB",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            // MessagePack headers of a map, an array, a string and a binary, each with the maximum
            // length.
            for length_prefix in [
                b"\xdf\xff\xff\xff\xff",
                b"\xdd\xff\xff\xff\xff",
                b"\xdb\xff\xff\xff\xff",
                b"\xc6\xff\xff\xff\xff",
            ] {
                let mut bytes = encode_handshake();
                bytes.extend(encode_command("event", 1, None));
                bytes.extend(length_prefix);
                hold_open(125, Duration::ZERO, |_| cluster.connect_rpc(&bytes));
            }
        },
    },
    AttackCase {
        name: "header with 30,000 duplicate fields",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let fields = (0..30_000).map(|index| ("Seq".into(), index.into()));
            let mut bytes = encode_handshake();
            bytes.extend(encode(&Value::Map(fields.collect())));
            cluster.send_rpc_bytes(&bytes);
        },
    },
    AttackCase {
        name: "body with 30,000 unknown fields",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let fields = (0..30_000).map(|index| (format!("k{index}").into(), Value::Nil));
            cluster.pipeline_requests([("event", Value::Map(fields.collect()))]);
        },
    },
    AttackCase {
        name: "5000 stats requests",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            cluster.pipeline_requests((0..5000).map(|_| ("stats", Value::Nil)));
        },
    },
    AttackCase {
        name: "50,000 responses to unknown queries",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let respond_request = |id: u64| {
                let body = map([
                    ("ID", id.into()),
                    ("Payload", vec![0; 100].as_slice().into()),
                ]);
                ("respond", body)
            };
            cluster.pipeline_requests((0..50_000).map(respond_request));
        },
    },
    AttackCase {
        name: "50,000 stop requests for unknown streams",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            cluster.pipeline_requests(
                (0..50_000).map(|index| ("stop", map([("Stop", index.into())]))),
            );
        },
    },
    AttackCase {
        name: "5000 force-leave requests for unknown nodes",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let force_leave_request = |index: u32| {
                let node = format!("nobody{index}");
                let body = map([
                    ("Node", node.into()),
                    ("Prune", index.is_multiple_of(2).into()),
                ]);
                ("force-leave", body)
            };
            // Each request blocks its connection until its broadcast is sent, so spread the
            // requests over many connections.
            for index in 0..50 {
                let requests =
                    encode_requests((100 * index..100 * (index + 1)).map(force_leave_request));
                drop(cluster.connect_rpc(&[encode_handshake(), requests].concat()));
            }
        },
    },
    AttackCase {
        name: "50,000 coordinate requests for unknown nodes",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let get_coordinate = |index: u32| {
                let body = map([("Node", format!("nobody{index}").into())]);
                ("get-coordinate", body)
            };
            cluster.pipeline_requests((0..50_000).map(get_coordinate));
        },
    },
    AttackCase {
        name: "5000 invalid encryption keys",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let install_key_request =
                |index: u32| ("install-key", map([("Key", format!("key{index}").into())]));
            for _ in 0..50 {
                let requests = encode_requests((0..100).map(install_key_request));
                drop(cluster.connect_rpc(&[encode_handshake(), requests].concat()));
            }
        },
    },
    AttackCase {
        name: "10,000 events near the size limit",
        // These events fill the event history, which the agent keeps for other nodes to catch up.
        extra_retained_mib_max: 4,
        attack: |cluster| {
            cluster.pipeline_requests(
                (0..10_000).map(|index| event_request(&format!("large{index}"), 450)),
            );
        },
    },
    AttackCase {
        name: "10,000 oversized events",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            cluster.pipeline_requests((0..10_000).map(|_| event_request("large", 600)));
        },
    },
    AttackCase {
        name: "nil body for every command",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let commands = serfling::internal::wire::rpc::Command::ALL.iter();
            let commands_with_body = commands.filter(|command| command.has_body());
            for command in commands_with_body {
                let mut bytes = encode_handshake();
                bytes.extend(encode_command(command.name(), 1, Some(&Value::Nil)));
                bytes.extend(encode_command("members", 2, None));
                // Only the member list makes the responses this long, so the agent has served the
                // last request.
                assert!(
                    cluster.send_rpc_bytes(&bytes) > 100,
                    "{} closed the connection",
                    command.name()
                );
            }
        },
    },
    AttackCase {
        name: "500 clients that send garbage",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            for seed in 0..500_u32 {
                let pseudo_random_byte =
                    |offset: u32| (seed.wrapping_mul(31).wrapping_add(offset * offset) >> 2) as u8;
                let bytes: Vec<u8> = (0..2000).map(pseudo_random_byte).collect();
                drop(cluster.connect_rpc(&bytes));
            }
        },
    },
    AttackCase {
        name: "200 clients that send a byte at a time",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let bytes = [
                encode_handshake(),
                encode_requests([event_request("slow", 10)]),
            ]
            .concat();
            let mut clients = Vec::new();
            for _ in 0..200 {
                clients.extend(cluster.connect_rpc(b""));
            }
            for byte in bytes {
                for client in &mut clients {
                    let _ = std::io::Write::write_all(client, &[byte]);
                }
            }
        },
    },
    AttackCase {
        name: "200 concurrent clients that list keys",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let bytes = encode_repeated_requests("list-keys", 3);
            hold_open(200, Duration::from_millis(500), |_| {
                cluster.connect_rpc(&bytes)
            });
        },
    },
    AttackCase {
        name: "500 clients that abandon a query",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let bytes = [
                encode_handshake(),
                encode_requests([query_request(60_000_000_000, &[], Vec::new())]),
            ]
            .concat();
            for _ in 0..500 {
                drop(cluster.connect_rpc(&bytes));
            }
            // The abandoned queries are still open here. The recovery checks after the attack
            // verify that they do no harm.
            wait_for("the agent accepts a new client", || {
                let mut client = cluster.victim.raw_client();
                client.try_read(Duration::from_millis(1)).is_none()
            });
        },
    },
];

fn encode_handshake() -> Vec<u8> {
    encode_command("handshake", 0, Some(&map([("Version", 1.into())])))
}

/// Encodes requests with consecutive sequence numbers, starting at 1.
fn encode_requests(requests: impl IntoIterator<Item = Request>) -> Vec<u8> {
    let numbered = (1..).zip(requests);
    let encoded =
        numbered.flat_map(|(seq, (command, body))| encode_command(command, seq, Some(&body)));
    encoded.collect()
}

/// A handshake followed by `count` requests for `command`, without a body.
fn encode_repeated_requests(command: &str, count: u64) -> Vec<u8> {
    let requests = (1..=count).flat_map(|seq| encode_command(command, seq, None));
    encode_handshake().into_iter().chain(requests).collect()
}

/// The body of a `members-filtered` request.
fn member_filter(name_pattern: &str, tags: Vec<TagFilter>) -> Value {
    map([
        ("Name", name_pattern.into()),
        ("Status", "".into()),
        ("Tags", Value::Map(tags)),
    ])
}

/// Tag filters whose regular expressions are expensive to compile. Each is unique, to defeat the
/// agent's cache.
fn expensive_tag_filters(count: u32) -> Vec<TagFilter> {
    let filter = |index| {
        let pattern = format!("\\w{{500}}{}", unique_id());
        (format!("k{index}").into(), pattern.into())
    };
    (0..count).map(filter).collect()
}

fn stream_request(filter: &str) -> Request {
    ("stream", map([("Type", filter.into())]))
}

fn event_request(name: &str, payload_len: usize) -> Request {
    let body = map([
        ("Coalesce", false.into()),
        ("Name", name.into()),
        ("Payload", vec![b'x'; payload_len].as_slice().into()),
    ]);
    ("event", body)
}

fn query_request(timeout_nanos: i64, nodes: &[String], tags: Vec<TagFilter>) -> Request {
    let body = map([
        ("FilterNodes", list(nodes.iter().cloned())),
        ("FilterTags", Value::Map(tags)),
        ("Name", format!("q{}", unique_id()).into()),
        ("RequestAck", true.into()),
        ("Timeout", timeout_nanos.into()),
    ]);
    ("query", body)
}
