//! Attacks by a malicious member.
//!
//! The attacker has the encryption key and acks probes correctly, so the victim treats it as a verified member. It
//! then forges query responses, coordinates, failure claims, tags and push/pull state.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use rmpv::Value;

use crate::case::AttackCase;
use crate::cluster::{AttackCluster, unique_id};
use crate::common::raw::{encode, map};
use crate::malicious_member::{MaliciousMember, Misbehavior, ReceivedQuery};
use crate::wire::{
    ALIVE, DEAD, KEY_RESPONSE, STATE_DEAD, STATE_LEFT, SUSPECT, alive, intent, list, message,
    node_state, push_pull, response, suspect_or_dead,
};

/// A port without a listener.
const CLOSED_PORT: u16 = 9;

pub(crate) const CASES: &[AttackCase] = &[
    AttackCase {
        name: "2000 spoofed replies to each query",
        retained_mib_max: 0,
        attack: |cluster| {
            let behavior = Misbehavior {
                packet_responses: |query| {
                    let forged_response = |i: u32| {
                        response(
                            &format!("spoof{i}"),
                            query.id,
                            query.ltime,
                            i % 2,
                            &[b'x'; 800],
                        )
                    };
                    (0..2000).map(forged_response).collect()
                },
                ..Misbehavior::NONE
            };
            let _attacker = MaliciousMember::join(cluster, behavior);
            run_query(cluster, "first");
            run_query(cluster, "second");
        },
    },
    AttackCase {
        name: "58 list-keys responses of 64 KB",
        retained_mib_max: 0,
        attack: |cluster| {
            let behavior = Misbehavior {
                stream_responses: |query| forged_key_responses(query, 58, 64 * 1024),
                ..Misbehavior::NONE
            };
            let _attacker = MaliciousMember::join(cluster, behavior);
            cluster.pipeline_requests([("list-keys", Value::Nil)]);
        },
    },
    AttackCase {
        name: "list-keys responses with 20,000 unknown keys",
        retained_mib_max: 0,
        attack: |cluster| {
            let behavior = Misbehavior {
                packet_responses: |query| forged_key_responses(query, 100, 8_000),
                ..Misbehavior::NONE
            };
            let _attacker = MaliciousMember::join(cluster, behavior);
            cluster.pipeline_requests([("list-keys", Value::Nil)]);
        },
    },
    AttackCase {
        name: "non-finite and oversized coordinates",
        retained_mib_max: 0,
        attack: |cluster| {
            let behavior = Misbehavior {
                ack_payload: || match unique_id() % 4 {
                    0 => coordinate_payload(f64::NAN, 8),
                    1 => coordinate_payload(f64::INFINITY, 8),
                    2 => coordinate_payload(1e300, 8),
                    _ => coordinate_payload(1.0, 5000),
                },
                ..Misbehavior::NONE
            };
            let attacker = MaliciousMember::join(cluster, behavior);
            std::thread::sleep(Duration::from_secs(2));
            let body = map([("Node", attacker.name.as_str().into())]);
            cluster.pipeline_requests([("get-coordinate", body)]);
        },
    },
    AttackCase {
        // Suspect and dead messages about all three honest nodes, with rising incarnation numbers.
        name: "repeated false failure claims about all nodes",
        retained_mib_max: 0,
        attack: |cluster| {
            let attacker = MaliciousMember::join(cluster, Misbehavior::NONE);
            let failure_claim = |i: u32| {
                let kind = if i.is_multiple_of(2) { SUSPECT } else { DEAD };
                suspect_or_dead(
                    kind,
                    ["n1", "p1", "p2"][(i % 3) as usize],
                    &attacker.name,
                    i / 30,
                )
            };
            for round in 0..20 {
                cluster.send_packets((0..50).map(|i| failure_claim(50 * round + i)));
                std::thread::sleep(Duration::from_millis(20));
            }
        },
    },
    AttackCase {
        name: "3000 tag updates",
        retained_mib_max: 0,
        attack: |cluster| {
            let attacker = MaliciousMember::join(cluster, Misbehavior::NONE);
            let tag_update = |i| {
                alive(
                    &attacker.name,
                    attacker.port,
                    i,
                    &format!("{i}{}", "x".repeat(400)),
                )
            };
            cluster.send_packets((2..3000).map(tag_update));
        },
    },
    AttackCase {
        name: "malformed tag encodings",
        retained_mib_max: 0,
        attack: |cluster| {
            let attacker = MaliciousMember::join(cluster, Misbehavior::NONE);
            // Malformed tag encodings: a huge map, a truncated map, deeply nested arrays, a reserved MessagePack
            // marker, and garbage.
            let malformed_metas: [&[u8]; 5] = [
                b"\xff\xdf\xff\xff\xff\xff",
                b"\xff\x82\xa4role",
                &[0x91; 500],
                b"\xff\xc1",
                &[0xff; 512],
            ];
            let malformed_alive = |i: u32| {
                let fields = [
                    ("Addr", Value::Binary(vec![127, 0, 0, 1])),
                    ("Incarnation", i.into()),
                    ("Meta", malformed_metas[i as usize % 5].into()),
                    ("Node", attacker.name.as_str().into()),
                    ("Port", attacker.port.into()),
                    ("Vsn", Value::Binary(vec![1, 5, 2, 2, 5, 4])),
                ];
                message(ALIVE, fields)
            };
            cluster.send_packets((2..1000).map(malformed_alive));
        },
    },
    AttackCase {
        name: "alternating join and leave intents",
        retained_mib_max: 0,
        attack: |cluster| {
            let attacker = MaliciousMember::join(cluster, Misbehavior::NONE);
            // The member alternates between leave (0) and join (1) intents.
            let make_intent = |i: u64| intent((i % 2) as u8, &attacker.name, 200 + i);
            cluster.send_packets((0..5000).map(make_intent));
        },
    },
    AttackCase {
        name: "join target that sends an endless stream",
        retained_mib_max: 0,
        attack: |cluster| {
            let behavior = Misbehavior {
                serve_stream: |mut stream| {
                    // The join target declares a user message of almost 2 GiB and sends data forever.
                    let header = b"\x08\x81\xaaUserMsgLen\xce\x7f\x00\x00\x00";
                    let _ = stream.write_all(header);
                    while stream.write_all(&[0; 65536]).is_ok() {}
                },
                ..Misbehavior::NONE
            };
            join_malicious_member(cluster, behavior);
        },
    },
    AttackCase {
        // The join target accepts the push/pull and never responds.
        name: "join target that never responds",
        retained_mib_max: 0,
        attack: |cluster| {
            let behavior = Misbehavior {
                serve_stream: |mut stream| {
                    let _ = stream.read_to_end(&mut Vec::new());
                },
                ..Misbehavior::NONE
            };
            join_malicious_member(cluster, behavior);
        },
    },
    AttackCase {
        // The join target responds with a huge state in which every node has left.
        name: "join target that reports 50,000 left members",
        retained_mib_max: 0,
        attack: |cluster| {
            let behavior = Misbehavior {
                serve_stream: |stream| {
                    let nodes = (0..50_000)
                        .map(|i| node_state(&format!("ghost{i}"), CLOSED_PORT, 1, STATE_LEFT));
                    respond_with_state(stream, &push_pull(&nodes.collect::<Vec<_>>(), b""));
                },
                ..Misbehavior::NONE
            };
            join_malicious_member(cluster, behavior);
        },
    },
    AttackCase {
        // The join target reports all three honest nodes as dead.
        name: "join target that reports all nodes as dead",
        retained_mib_max: 0,
        attack: |cluster| {
            let behavior = Misbehavior {
                serve_stream: |stream| {
                    let dead_nodes =
                        ["n1", "p1", "p2"].map(|node| node_state(node, CLOSED_PORT, 3, STATE_DEAD));
                    respond_with_state(stream, &push_pull(&dead_nodes, b""));
                },
                ..Misbehavior::NONE
            };
            join_malicious_member(cluster, behavior);
        },
    },
    AttackCase {
        // A name conflict: alive messages for one name alternate between two addresses.
        name: "name conflict between two addresses",
        retained_mib_max: 0,
        attack: |cluster| {
            let attacker = MaliciousMember::join(cluster, Misbehavior::NONE);
            for i in 0..200 {
                cluster.send_packets([
                    alive(&attacker.name, CLOSED_PORT, 10 + 2 * i, "other"),
                    alive(&attacker.name, attacker.port, 11 + 2 * i, "liar"),
                ]);
            }
        },
    },
];

/// Makes the victim send a query, and reads the replies until the query is done or exceeds 20,000 records.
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

/// Adds a malicious member to the cluster and has five clients ask the victim to join it. The victim opens a
/// push/pull for each, which `behavior.serve_stream` handles.
fn join_malicious_member(cluster: &AttackCluster, behavior: Misbehavior) {
    let attacker = MaliciousMember::join(cluster, behavior);
    let addresses = list([format!("127.0.0.1:{}", attacker.port)]);
    let body = map([("Existing", addresses), ("Replay", false.into())]);
    // Do not wait for the joins to complete, which may take a long time.
    let mut clients: Vec<_> = (0..5).map(|_| cluster.victim.raw_client()).collect();
    for client in &mut clients {
        client.send("join", Some(body.clone()));
    }
    let _ = clients[0].try_read(Duration::from_millis(500));
}

/// Responds to any push/pull with this state, encrypted with the cluster's key.
fn respond_with_state(mut stream: TcpStream, state: &[u8]) {
    let envelope = crate::cluster::envelope(true);
    let bytes = crate::cluster::seal_stream_reply(&envelope, state);
    let _ = stream.write_all(&bytes);
    let _ = stream.set_read_timeout(Some(Duration::from_secs(1)));
    let _ = stream.read_to_end(&mut Vec::new());
}

/// Responses to a key query under spoofed names, with roughly `response_len` bytes of keys and messages each.
fn forged_key_responses(query: &ReceivedQuery, count: u32, response_len: usize) -> Vec<Vec<u8>> {
    if query.name != "_serf_list-keys" {
        return Vec::new();
    }
    let forged_response = |i| {
        let keys = (0..response_len / 40).map(|_| format!("{:044}", unique_id()));
        let fields = [
            ("Keys", list(keys)),
            ("Message", "x".repeat(response_len / 4).into()),
            ("PrimaryKey", "".into()),
            ("Result", true.into()),
        ];
        response(
            &format!("holder{i}"),
            query.id,
            query.ltime,
            0,
            &message(KEY_RESPONSE, fields),
        )
    };
    (0..count).map(forged_response).collect()
}

/// An ack payload with a network coordinate whose every component is `value`.
fn coordinate_payload(value: f64, dimensions: usize) -> Vec<u8> {
    let fields = map([
        ("Adjustment", value.into()),
        ("Error", value.into()),
        ("Height", value.into()),
        ("Vec", list(vec![value; dimensions])),
    ]);
    // The first byte is the version of Serf's ping payload.
    [&[1][..], &encode(&fields)].concat()
}
