//! Attacks by a malicious member.
//!
//! The attacker has the encryption key and acks probes correctly, so the victim treats it as a
//! verified member. It then forges query responses, coordinates, membership updates, tags and
//! push/pull state.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use rmpv::Value;

use crate::case::AttackCase;
use crate::cluster::{AttackCluster, unique_id};
use crate::common::raw::{encode, map};
use crate::malicious_member::{MaliciousMember, Misbehavior, ReceivedQuery};
use crate::wire::{
    ALIVE, DEAD, JOIN, KEY_RESPONSE, LEAVE, PROTOCOL_VERSIONS, STATE_DEAD, STATE_LEFT, SUSPECT,
    alive, intent, list, loopback_ip, message, node_state, push_pull, query_reply, suspect_or_dead,
};

/// A port without a listener.
const CLOSED_PORT: u16 = 9;
/// The byte that precedes the coordinate in the payload of an ack.
const PING_PAYLOAD_VERSION: u8 = 1;

pub(crate) const CASES: &[AttackCase] = &[
    AttackCase {
        name: "2000 spoofed replies to each query",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let misbehavior = Misbehavior {
                packet_responses: |query| {
                    // The flags alternate between a response and an ack.
                    let forged_reply = |index: u32| {
                        query_reply(
                            &format!("spoof{index}"),
                            query.id,
                            query.ltime,
                            index % 2,
                            &[b'x'; 800],
                        )
                    };
                    (0..2000).map(forged_reply).collect()
                },
                ..Misbehavior::NONE
            };
            let _attacker = MaliciousMember::join(cluster, misbehavior);
            run_query(cluster, "first");
            run_query(cluster, "second");
        },
    },
    AttackCase {
        name: "58 list-keys responses of 64 KB",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let misbehavior = Misbehavior {
                stream_responses: |query| forged_key_responses(query, 58, 64 * 1024),
                ..Misbehavior::NONE
            };
            let _attacker = MaliciousMember::join(cluster, misbehavior);
            cluster.pipeline_requests([("list-keys", Value::Nil)]);
        },
    },
    AttackCase {
        name: "list-keys responses with 20,000 unknown keys",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let misbehavior = Misbehavior {
                packet_responses: |query| forged_key_responses(query, 100, 8_000),
                ..Misbehavior::NONE
            };
            let _attacker = MaliciousMember::join(cluster, misbehavior);
            cluster.pipeline_requests([("list-keys", Value::Nil)]);
        },
    },
    AttackCase {
        name: "non-finite and oversized coordinates",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let misbehavior = Misbehavior {
                ack_payload: || match unique_id() % 4 {
                    0 => coordinate_payload(f64::NAN, 8),
                    1 => coordinate_payload(f64::INFINITY, 8),
                    2 => coordinate_payload(1e300, 8),
                    _ => coordinate_payload(1.0, 5000),
                },
                ..Misbehavior::NONE
            };
            let attacker = MaliciousMember::join(cluster, misbehavior);
            std::thread::sleep(Duration::from_secs(2));
            let body = map([("Node", attacker.name.as_str().into())]);
            cluster.pipeline_requests([("get-coordinate", body)]);
        },
    },
    AttackCase {
        // The incarnation numbers keep rising, so that each refutation is overridden in turn.
        name: "false suspect and dead messages about all nodes",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let attacker = MaliciousMember::join(cluster, Misbehavior::NONE);
            let failure_update = |index: u32| {
                let message_type = if index.is_multiple_of(2) {
                    SUSPECT
                } else {
                    DEAD
                };
                suspect_or_dead(
                    message_type,
                    ["n1", "p1", "p2"][(index % 3) as usize],
                    &attacker.name,
                    index / 30,
                )
            };
            for round in 0..20 {
                cluster.send_packets((0..50).map(|index| failure_update(50 * round + index)));
                std::thread::sleep(Duration::from_millis(20));
            }
        },
    },
    AttackCase {
        name: "3000 tag updates",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let attacker = MaliciousMember::join(cluster, Misbehavior::NONE);
            let tag_update = |index| {
                alive(
                    &attacker.name,
                    attacker.port,
                    index,
                    &format!("{index}{}", "x".repeat(400)),
                )
            };
            cluster.send_packets((2..3000).map(tag_update));
        },
    },
    AttackCase {
        name: "malformed tag encodings",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let attacker = MaliciousMember::join(cluster, Misbehavior::NONE);
            // A huge map, a truncated map, deeply nested arrays, a reserved MessagePack
            // marker, and garbage.
            let malformed_metas: [&[u8]; 5] = [
                b"\xff\xdf\xff\xff\xff\xff",
                b"\xff\x82\xa4role",
                &[&[0xff][..], &[0x91; 500]].concat(),
                b"\xff\xc1",
                &[0xff; 512],
            ];
            let malformed_alive = |index: u32| {
                let fields = [
                    ("Addr", loopback_ip()),
                    ("Incarnation", index.into()),
                    (
                        "Meta",
                        malformed_metas[index as usize % malformed_metas.len()].into(),
                    ),
                    ("Node", attacker.name.as_str().into()),
                    ("Port", attacker.port.into()),
                    ("Vsn", Value::Binary(PROTOCOL_VERSIONS.to_vec())),
                ];
                message(ALIVE, fields)
            };
            cluster.send_packets((2..1000).map(malformed_alive));
        },
    },
    AttackCase {
        name: "alternating join and leave intents",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let attacker = MaliciousMember::join(cluster, Misbehavior::NONE);
            let alternating_intent = |index: u64| {
                let message_type = if index.is_multiple_of(2) { LEAVE } else { JOIN };
                intent(message_type, &attacker.name, 200 + index)
            };
            cluster.send_packets((0..5000).map(alternating_intent));
        },
    },
    AttackCase {
        name: "join target that sends an endless stream",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let misbehavior = Misbehavior {
                serve_stream: |mut stream| {
                    // The join target declares a user message of almost 2 GiB and sends data
                    // forever.
                    let header = b"\x08\x81\xaaUserMsgLen\xce\x7f\x00\x00\x00";
                    let _ = stream.write_all(header);
                    while stream.write_all(&[0; 65536]).is_ok() {}
                },
                ..Misbehavior::NONE
            };
            make_victim_join_attacker(cluster, misbehavior);
        },
    },
    AttackCase {
        name: "join target that never responds",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let misbehavior = Misbehavior {
                serve_stream: |mut stream| {
                    let _ = stream.read_to_end(&mut Vec::new());
                },
                ..Misbehavior::NONE
            };
            make_victim_join_attacker(cluster, misbehavior);
        },
    },
    AttackCase {
        name: "join target that reports 50,000 left members",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let misbehavior = Misbehavior {
                serve_stream: |stream| {
                    let nodes = (0..50_000).map(|index| {
                        node_state(&format!("ghost{index}"), CLOSED_PORT, 1, STATE_LEFT)
                    });
                    respond_with_state(stream, &push_pull(&nodes.collect::<Vec<_>>(), b""));
                },
                ..Misbehavior::NONE
            };
            make_victim_join_attacker(cluster, misbehavior);
        },
    },
    AttackCase {
        name: "join target that reports all nodes as dead",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let misbehavior = Misbehavior {
                serve_stream: |stream| {
                    let dead_nodes =
                        ["n1", "p1", "p2"].map(|node| node_state(node, CLOSED_PORT, 3, STATE_DEAD));
                    respond_with_state(stream, &push_pull(&dead_nodes, b""));
                },
                ..Misbehavior::NONE
            };
            make_victim_join_attacker(cluster, misbehavior);
        },
    },
    AttackCase {
        name: "name conflict between two addresses",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let attacker = MaliciousMember::join(cluster, Misbehavior::NONE);
            for index in 0..200 {
                cluster.send_packets([
                    alive(&attacker.name, CLOSED_PORT, 10 + 2 * index, "other"),
                    alive(&attacker.name, attacker.port, 11 + 2 * index, "liar"),
                ]);
            }
        },
    },
];

/// Makes the victim send a query, and reads the replies until the query is done or exceeds 20,000
/// records.
fn run_query(cluster: &AttackCluster, name: &str) {
    let body = map([
        ("Name", name.into()),
        ("RequestAck", true.into()),
        ("Timeout", 2_000_000_000_i64.into()),
    ]);
    let mut client = cluster.victim.raw_client();
    client.call_ok("query", Some(body));
    let mut record_count = 0;
    while let Some((record, _)) = client.try_read(Duration::from_secs(10)) {
        record_count += 1;
        let record_type = crate::common::raw::field(&record, "Type").and_then(Value::as_str);
        if record_type == Some("done") || record_count > 20_000 {
            break;
        }
    }
}

/// Adds a malicious member to the cluster and has five clients ask the victim to join it. The
/// victim opens a push/pull for each, which `misbehavior.serve_stream` handles.
fn make_victim_join_attacker(cluster: &AttackCluster, misbehavior: Misbehavior) {
    let attacker = MaliciousMember::join(cluster, misbehavior);
    let addresses = list([format!("127.0.0.1:{}", attacker.port)]);
    let body = map([("Existing", addresses), ("Replay", false.into())]);
    // Do not wait for the joins to complete, which may take a long time.
    let mut clients = Vec::new();
    for _ in 0..5 {
        clients.push(cluster.victim.raw_client());
    }
    for client in &mut clients {
        client.send("join", Some(body.clone()));
    }
    let _ = clients[0].try_read(Duration::from_millis(500));
}

/// Responds to any push/pull with this state, encrypted with the cluster's key.
fn respond_with_state(mut stream: TcpStream, state: &[u8]) {
    let envelope = crate::cluster::new_envelope(true);
    let bytes = crate::cluster::seal_stream_response(&envelope, state);
    let _ = stream.write_all(&bytes);
    let _ = stream.set_read_timeout(Some(Duration::from_secs(1)));
    let _ = stream.read_to_end(&mut Vec::new());
}

/// Responses to a key query under spoofed names, whose keys and message grow with `response_len`.
fn forged_key_responses(query: &ReceivedQuery, count: u32, response_len: usize) -> Vec<Vec<u8>> {
    if query.name != "_serf_list-keys" {
        return Vec::new();
    }
    let forged_response = |index| {
        // A 32-byte key has 44 characters in Base64.
        let keys = (0..response_len / 40).map(|_| format!("{:044}", unique_id()));
        let fields = [
            ("Keys", list(keys)),
            ("Message", "x".repeat(response_len / 4).into()),
            ("PrimaryKey", "".into()),
            ("Result", true.into()),
        ];
        query_reply(
            &format!("holder{index}"),
            query.id,
            query.ltime,
            0,
            &message(KEY_RESPONSE, fields),
        )
    };
    (0..count).map(forged_response).collect()
}

/// An ack payload with a network coordinate whose every component is `component`.
fn coordinate_payload(component: f64, dimension_count: usize) -> Vec<u8> {
    let fields = map([
        ("Adjustment", component.into()),
        ("Error", component.into()),
        ("Height", component.into()),
        ("Vec", list(vec![component; dimension_count])),
    ]);
    [&[PING_PAYLOAD_VERSION][..], &encode(&fields)].concat()
}
