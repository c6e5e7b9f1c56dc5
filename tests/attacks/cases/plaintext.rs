//! Attacks by a non-member on an unencrypted gossip port.
//!
//! Without encryption, anyone who can reach the port can send valid memberlist and Serf messages.
//! The cases try to stall the agent or exhaust its memory with expensive query filters,
//! decompression bombs, huge push/pull states, spoofed members and malformed packets.

use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::time::Duration;

use rmpv::Value;

use crate::case::AttackCase;
use crate::cluster::{AttackCluster, hold_open, unique_id};
use crate::common::raw::{encode, map};
use crate::wire::{
    ACK, ALIVE, CONFLICT_RESPONSE, DEAD, INDIRECT_PING, JOIN, LEAVE, NACK, NODE_FILTER, PING,
    PROTOCOL_VERSIONS, QUERY, Query, SERF_STATE, STATE_ALIVE, STATE_DEAD, STATE_LEFT, SUSPECT,
    TAG_FILTER, TAGS_MAGIC_BYTE, USER_EVENT, USER_MESSAGE, alive, batch, compound, compressed,
    frame_for_stream, intent, length_prefixed, list, loopback_ip, message, node_state, ping,
    push_pull, query_reply, relay, retained_event, serf_message, serf_state, suspect_or_dead,
    tag_filter, user_event,
};

/// A port without a listener.
const CLOSED_PORT: u16 = 9;
const MIB: usize = 1024 * 1024;

pub(crate) const CASES: &[AttackCase] = &[
    AttackCase {
        name: "queries with 33 expensive filters",
        extra_retained_mib_max: 0,
        attack: send_expensive_queries,
    },
    AttackCase {
        // The pattern is too large to compile, so the agent must reject it cheaply.
        name: "packet of 692 queries with an oversized regex",
        extra_retained_mib_max: 0,
        attack: |cluster| cluster.send_packets([packet_of_queries("(.{99}){99}")]),
    },
    AttackCase {
        name: "packet of 692 queries with an expensive regex",
        extra_retained_mib_max: 0,
        attack: |cluster| cluster.send_packets([packet_of_queries(r"\w{300}|")]),
    },
    AttackCase {
        name: "2000 queries with unique filters",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let uniquely_filtered_query = |index: u32| {
                let filter = tag_filter(&format!("\\w{{200}}{index}-{}", unique_id()));
                filtered_query(cluster, index, vec![filter; 4])
            };
            cluster.send_packets((0..2000).map(uniquely_filtered_query));
        },
    },
    AttackCase {
        name: "16,384 queries with the maximum timeout",
        // Received queries are kept until their deadline, so that clients can still respond.
        extra_retained_mib_max: 8,
        attack: |cluster| {
            let long_lived_query = |index| {
                let mut query = unfiltered_query(cluster, index);
                query.timeout_nanos = i64::MAX;
                query.encode()
            };
            cluster.send_packets((0..16_384).map(long_lived_query));
        },
    },
    AttackCase {
        // Dead messages about the victim with incarnation numbers near `u32::MAX`, which leave
        // little or no room for a refutation.
        name: "dead messages near the maximum incarnation",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let dead_message = |offset| suspect_or_dead(DEAD, "n1", "x", u32::MAX - offset);
            cluster.send_packets((0..200).map(|index| dead_message(index % 3)));
        },
    },
    AttackCase {
        name: "5000 suspect and dead messages about all nodes",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let failure_update = |index: u32| {
                let message_type = if index.is_multiple_of(2) {
                    SUSPECT
                } else {
                    DEAD
                };
                let node = ["n1", "p1", "p2"][(index % 3) as usize];
                suspect_or_dead(message_type, node, "x", index / 50)
            };
            cluster.send_packets((0..5000).map(failure_update));
        },
    },
    AttackCase {
        name: "8 push/pulls with 7 MB of events",
        // Recent events are retained for joining nodes, up to the default size of the event
        // history.
        extra_retained_mib_max: 4,
        attack: |cluster| {
            for _ in 0..8 {
                let events = (0..512).map(|ltime| {
                    let payload = vec![b'x'; 14_000];
                    (
                        10_000 + ltime,
                        list([retained_event(&format!("e{ltime}"), &payload)]),
                    )
                });
                let state = serf_state(Vec::new(), list::<Value>([]), events.collect());
                cluster.send_stream(&push_pull(&[], &state));
            }
        },
    },
    AttackCase {
        name: "push/pull with 100,000 nodes",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let nodes = (0..100_000)
                .map(|index| node_state(&format!("many{index}"), CLOSED_PORT, 1, STATE_LEFT));
            cluster.send_stream(&push_pull(&nodes.collect::<Vec<_>>(), b""));
        },
    },
    AttackCase {
        name: "push/pull with 200,000 unknown member names",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let status_ltimes = (0..200_000).map(|index| (format!("name{index}").into(), 5.into()));
            let left_members = list((0..200_000).map(|index| format!("left{index}")));
            let state = serf_state(status_ltimes.collect(), left_members, Vec::new());
            cluster.send_stream(&push_pull(&[], &state));
        },
    },
    AttackCase {
        name: "20 streams of 25 KB that decompress to 64 KB nodes",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let huge_node = map([("", Value::Array(vec![Value::Nil; 64_000]))]);
            let mut nodes = vec![huge_node; 128];
            // The state must list this agent, or it would be discarded.
            nodes.push(node_state("n1", CLOSED_PORT, 0, STATE_ALIVE));
            let state = compressed(&push_pull(&nodes, b""));
            for _ in 0..20 {
                cluster.send_stream(&state);
            }
        },
    },
    AttackCase {
        name: "push/pull with 4.5 million names",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            // Hand-encode a Serf state whose only field is an array or a map that declares 4.5
            // million entries, followed by that many three-byte strings.
            for field_header in [&b"\xabLeftMembers\xdd"[..], b"\xacStatusLTimes\xdf"] {
                let name_count = 4_500_000_u32;
                let mut state = [b"\x02\x81", field_header, &name_count.to_be_bytes()].concat();
                let encode_name =
                    |index: u32| [0xa3, index as u8, (index >> 8) as u8, (index >> 16) as u8];
                state.extend((0..name_count).flat_map(encode_name));
                cluster.send_stream(&push_pull(&[], &state));
            }
        },
    },
    AttackCase {
        name: "20,000 nodes with a hundred tags each",
        // Members are kept until they have failed and been reaped.
        extra_retained_mib_max: 24,
        attack: |cluster| {
            let tags = (0..100).map(|index| (format!("{index:02}").into(), "".into()));
            let meta = [&[TAGS_MAGIC_BYTE][..], &encode(&Value::Map(tags.collect()))].concat();
            let tagged_alive = |index: u32| {
                let fields = [
                    ("Addr", loopback_ip()),
                    ("Incarnation", 1.into()),
                    ("Meta", Value::Binary(meta.clone())),
                    ("Node", format!("tagged{index}").into()),
                    ("Port", CLOSED_PORT.into()),
                    ("Vsn", Value::Binary(PROTOCOL_VERSIONS.to_vec())),
                ];
                message(ALIVE, fields)
            };
            cluster.send_packets((0..20_000).map(tagged_alive));
            // The spoofed members are suspected and declared failed like any other member.
            std::thread::sleep(Duration::from_secs(1));
        },
    },
    AttackCase {
        name: "20 queries of 1 MB with 340,000 filters",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let query = filtered_query(cluster, unique_id() as u32, vec![vec![0]; 340_000]);
            for _ in 0..20 {
                cluster.send_stream(&frame_for_stream(&query));
            }
        },
    },
    AttackCase {
        name: "200 queries with 12,000 node names or a 16 KB regex",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let node_filter = [
                &[NODE_FILTER][..],
                &encode(&list((0..12_000).map(|index| format!("{index:x}")))),
            ]
            .concat();
            let query = |index: u32| {
                let filter = if index.is_multiple_of(2) {
                    node_filter.clone()
                } else {
                    tag_filter(&"x".repeat(16_000))
                };
                filtered_query(cluster, index, vec![filter])
            };
            cluster.send_packets((0..200).map(query));
        },
    },
    AttackCase {
        name: "messages with 20,000 unknown fields",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let fields: Vec<(Value, Value)> =
                (0..20_000).map(|_| ("".into(), Value::Nil)).collect();
            let fields = encode(&Value::Map(fields));
            let type_prefixes: [&[u8]; 5] = [
                &[PING],
                &[ALIVE],
                &[ACK],
                &[SUSPECT],
                &[USER_MESSAGE, USER_EVENT],
            ];
            let make_message = |index: usize| {
                compressed(&[type_prefixes[index % type_prefixes.len()], &fields].concat())
            };
            cluster.send_packets((0..1000).map(make_message));
        },
    },
    AttackCase {
        name: "push/pull with a million nil events",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            // A Serf state whose `Events` field is an array of a million nils. The map declares six
            // fields, but ends after this one.
            let mut bytes = vec![SERF_STATE, 0x86, 0xa6];
            bytes.extend(b"Events\xdd\x00\x0f\x42\x40");
            bytes.extend([0xc0].repeat(1_000_000));
            cluster.send_stream(&push_pull(&[], &bytes));
        },
    },
    AttackCase {
        // Provokes a conflict over the victim's name, then sends spoofed votes with guessed query
        // IDs.
        name: "name conflict with spoofed votes",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            for index in 0..50 {
                cluster.send_packets([alive("n1", CLOSED_PORT, 5 + index, "false")]);
                let vote = |voter: u32| {
                    let fields = [
                        ("Name", "n1".into()),
                        ("Addr", loopback_ip()),
                        ("Port", CLOSED_PORT.into()),
                    ];
                    let body = message(CONFLICT_RESPONSE, fields);
                    query_reply(&format!("voter{voter}"), index, u64::from(index), 0, &body)
                };
                cluster.send_packets((0..200).map(vote));
            }
        },
    },
    AttackCase {
        name: "20,000 malformed packets",
        extra_retained_mib_max: 0,
        attack: send_malformed_packets,
    },
    AttackCase {
        name: "20,000 spoofed members",
        // Members are kept until they have failed and been reaped.
        extra_retained_mib_max: 16,
        attack: |cluster| {
            let spoofed_alive = |index| alive(&format!("spoofed{index}"), CLOSED_PORT, 1, "web");
            cluster.send_packets((0..20_000).map(spoofed_alive));
            // The spoofed members are suspected and declared failed like any other member.
            std::thread::sleep(Duration::from_secs(1));
        },
    },
    AttackCase {
        name: "member that flaps 5000 times",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let state_change = |index: u32| {
                if index.is_multiple_of(2) {
                    alive("flapping", CLOSED_PORT, index, &format!("tag{index}"))
                } else {
                    suspect_or_dead(DEAD, "flapping", "flapping", index)
                }
            };
            cluster.send_packets((0..5000).map(state_change));
        },
    },
    AttackCase {
        name: "2000 decompression bombs in packets",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let large_bomb = compressed(&vec![0; 8 * MIB]);
            cluster.send_packets(vec![
                large_bomb[..large_bomb.len().min(60_000)].to_vec();
                200
            ]);
            let small_bomb = compressed(&vec![0; 60_000]);
            cluster.send_packets(vec![small_bomb; 1800]);
        },
    },
    AttackCase {
        name: "4 streams that decompress to 31 MiB",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let bomb = compressed(&push_pull(&[], &vec![0; 31 * MIB]));
            for _ in 0..4 {
                cluster.send_stream(&bomb);
            }
        },
    },
    AttackCase {
        name: "100 concurrent streams that decompress to 31 MiB",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let bomb = cluster.seal_stream(&compressed(&push_pull(&[], &vec![0; 31 * MIB])));
            hold_open(100, Duration::from_secs(1), |_| open_stream(cluster, &bomb));
        },
    },
    AttackCase {
        // Each level adds a header of four bytes.
        name: "deeply nested compound packets",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let mut nested = ping(1, "n1");
            for _ in 0..10_000 {
                nested = compound(&[nested]);
            }
            cluster.send_packets(vec![nested; 500]);
        },
    },
    AttackCase {
        name: "20,000 indirect ping requests",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let indirect_ping = |index: u32| {
                let fields = [
                    ("Nack", true.into()),
                    ("Node", format!("nobody{index}").into()),
                    ("Port", CLOSED_PORT.into()),
                    ("SeqNo", index.into()),
                    ("Target", loopback_ip()),
                ];
                message(INDIRECT_PING, fields)
            };
            cluster.send_packets((0..20_000).map(indirect_ping));
        },
    },
    AttackCase {
        name: "20,000 unsolicited acks and nacks",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let reply = |index: u32| {
                let fields = [
                    ("Payload", Value::Binary(vec![1; 200])),
                    ("SeqNo", index.into()),
                ];
                let message_type = if index.is_multiple_of(2) { ACK } else { NACK };
                message(message_type, fields)
            };
            cluster.send_packets((0..20_000).map(reply));
        },
    },
    AttackCase {
        name: "10,000 events",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let first_ltime = 1000 * unique_id();
            let make_event = |index: u64| {
                user_event(&format!("flood{index}"), first_ltime + index, &[b'x'; 300])
            };
            cluster.send_packets((0..10_000).map(make_event));
        },
    },
    AttackCase {
        // All events have the same Lamport time, so they land in one slot of the deduplication
        // buffer.
        name: "5000 events with the same Lamport time",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let ltime = 1_000_000 + unique_id();
            let make_event = |index: u64| user_event(&format!("same{index}-{ltime}"), ltime, b"");
            cluster.send_packets((0..5000).map(make_event));
        },
    },
    AttackCase {
        name: "1000 events of 60 KB",
        // These events fill the event history.
        extra_retained_mib_max: 4,
        attack: |cluster| {
            let first_ltime = 2_000_000 + 1000 * unique_id();
            let make_event = |index: u64| {
                user_event(
                    &format!("huge{index}"),
                    first_ltime + index,
                    &[b'x'; 60_000],
                )
            };
            cluster.send_packets((0..1000).map(make_event));
        },
    },
    AttackCase {
        // Lamport times near `u64::MAX`, which would make every honest message look too old.
        name: "events and queries near the maximum Lamport time",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let future_event = |index: u64| user_event("far", u64::MAX - index, b"");
            cluster.send_packets((0..500).map(future_event));
            let future_query = |index: u32| {
                let mut query = unfiltered_query(cluster, index);
                query.ltime = u64::MAX - u64::from(index);
                query.encode()
            };
            cluster.send_packets((0..500).map(future_query));
        },
    },
];

/// Attacks that flood the cluster's queues or disrupt its membership, so that it takes longer to
/// recover than after `CASES`.
pub(crate) const SLOW_RECOVERY_CASES: &[AttackCase] = &[
    AttackCase {
        name: "50,000 intents for unknown nodes",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let make_intent = |index: u64| {
                intent(
                    if index.is_multiple_of(2) { JOIN } else { LEAVE },
                    &format!("nobody{index}"),
                    index,
                )
            };
            cluster.send_packets((0..50_000).map(make_intent));
        },
    },
    AttackCase {
        name: "forged leave intents for all nodes",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let make_intent =
                |index: u64| intent(LEAVE, ["n1", "p1", "p2"][(index % 3) as usize], 100 + index);
            cluster.send_packets((0..30).map(make_intent));
        },
    },
    AttackCase {
        name: "10,000 relay messages",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            // `[1..]` strips the user message type byte, which a relayed message does not have.
            let relayed_response = &query_reply("x", 1, 1, 0, &[b'x'; 300])[1..];
            cluster.send_packets(vec![relay(CLOSED_PORT, "nobody", relayed_response); 10_000]);
        },
    },
    AttackCase {
        // Relay messages nested 200 deep, each addressed to the victim itself.
        name: "nested relay messages addressed to the victim",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let port = cluster.victim.gossip_port;
            let mut nested = query_reply("x", 1, 1, 0, b"")[1..].to_vec();
            for _ in 0..200 {
                nested = relay(port, "n1", &nested)[1..].to_vec();
            }
            let mut packet = vec![USER_MESSAGE];
            packet.extend(nested);
            cluster.send_packets(vec![packet; 300]);
        },
    },
    AttackCase {
        name: "20,000 replies to unknown queries",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let reply = |index: u32| {
                query_reply(
                    &format!("x{index}"),
                    index,
                    index.into(),
                    index % 2,
                    &[b'x'; 500],
                )
            };
            cluster.send_packets((0..20_000).map(reply));
        },
    },
    AttackCase {
        name: "60 KB names in eight message types",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let name = "x".repeat(60_000);
            let messages = [
                ping(1, &name),
                alive(&name, CLOSED_PORT, 1, "web"),
                suspect_or_dead(SUSPECT, &name, "x", 1),
                suspect_or_dead(DEAD, "p1", &name, 1),
                intent(JOIN, &name, 7),
                query_reply(&name, 1, 1, 0, b""),
                user_event(&name, 500, b""),
                relay(CLOSED_PORT, &name, &[5]),
            ];
            cluster.send_packets(messages.iter().cycle().take(1600).cloned());
        },
    },
    AttackCase {
        name: "44 join intents with 7 MB names",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            for index in 0..44 {
                let name = format!("{index}{}", "x".repeat(7 * MIB));
                cluster.send_stream(&frame_for_stream(&intent(JOIN, &name, 9)));
            }
        },
    },
    AttackCase {
        name: "44 push/pulls with 7 MB names",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            for index in 0..44 {
                let name = format!("{index}{}", "x".repeat(7 * MIB));
                let state =
                    serf_state(vec![(name.into(), 9.into())], list::<Value>([]), Vec::new());
                cluster.send_stream(&push_pull(&[], &state));
            }
        },
    },
    AttackCase {
        name: "60 query responses with a 19 MB sender name",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let reply = frame_for_stream(&query_reply(&"x".repeat(19 * MIB), 1, 1, 0, b""));
            for _ in 0..60 {
                cluster.send_stream(&reply);
            }
        },
    },
    AttackCase {
        name: "1200 streams that stall in the header",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            // Truncated headers of an encrypted message, a compressed message and a push/pull, each
            // declaring a large size, and an empty stream.
            let prefixes: [&[u8]; 4] = [
                b"\x0a\x00\xff\xff\xff",
                b"\x09\x82\xa4Algo\x00\xa3Buf\xdb\x00\xff\xff\xff",
                b"\x06\x83\xa4Join\xc3\xa5Nodes\xce\x00\x0f\xff\xff\xacUserStateLen\x00",
                b"",
            ];
            let open_stalled_stream =
                |index: usize| open_stream(cluster, prefixes[index % prefixes.len()]);
            hold_open(1200, Duration::ZERO, open_stalled_stream);
        },
    },
    AttackCase {
        name: "60 streams that stall after 2 MiB",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            // A user message that declares 16 MiB and stalls after 2 MiB.
            let mut bytes = b"\x08\x81\xaaUserMsgLen\xce\x01\x00\x00\x00".to_vec();
            bytes.extend(vec![0; 2 * MIB]);
            hold_open(60, Duration::from_millis(300), |_| {
                open_stream(cluster, &bytes)
            });
        },
    },
    AttackCase {
        name: "1200 persistent connections that idle or stall in a batch",
        extra_retained_mib_max: 0,
        attack: hold_persistent_connections,
    },
    AttackCase {
        name: "persistent connections that pipeline tiny batches and bombs",
        extra_retained_mib_max: 0,
        attack: flood_persistent_connections,
    },
    AttackCase {
        // Each push/pull makes the victim send its full state.
        name: "300 push/pulls",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let request = push_pull(&[node_state("n1", CLOSED_PORT, 0, STATE_ALIVE)], b"");
            for _ in 0..300 {
                cluster.send_stream(&request);
            }
        },
    },
    AttackCase {
        name: "push/pulls that report all nodes as dead",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            for index in 0..50 {
                let dead_nodes =
                    ["n1", "p1", "p2"].map(|node| node_state(node, CLOSED_PORT, index, STATE_DEAD));
                cluster.send_stream(&push_pull(&dead_nodes, b""));
            }
        },
    },
    AttackCase {
        name: "20,000 pings for unknown nodes",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            cluster.send_packets((0..20_000).map(|index| ping(index, &format!("nobody{index}"))));
        },
    },
    AttackCase {
        name: "messages with missing and mistyped fields",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let malformed_message = |index: u32| {
                let mistyped_values = [
                    Value::Nil,
                    (-1).into(),
                    1.5.into(),
                    list([1, 2]),
                    map([]),
                    true.into(),
                ];
                // Rotate the values through the fields, once per cycle of the seven message types.
                let mistyped =
                    |field: u32| mistyped_values[((index / 7 + field) % 6) as usize].clone();
                let fields = [
                    ("Node", mistyped(0)),
                    ("Incarnation", mistyped(1)),
                    ("Addr", mistyped(2)),
                    ("From", mistyped(3)),
                    ("Vsn", mistyped(4)),
                    ("SeqNo", mistyped(5)),
                ];
                message(
                    [PING, ALIVE, SUSPECT, DEAD, INDIRECT_PING, ACK, USER_MESSAGE]
                        [(index % 7) as usize],
                    fields,
                )
            };
            cluster.send_packets((0..5000).map(malformed_message));
        },
    },
    AttackCase {
        name: "leave intent that ties with the peer's refutation",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let ltime = 1000 * unique_id();
            cluster.send_packets([intent(LEAVE, "p1", ltime)]);
            // Send the peer an earlier leave intent. It refutes that with a join intent at the next
            // Lamport time, which only ties with the leave intent that the victim has received and
            // so does not override it.
            let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
            let peer_addr = ("127.0.0.1", cluster.peers[0].gossip_port);
            let earlier_intent = cluster.seal(&intent(LEAVE, "p1", ltime - 1));
            socket
                .send_to(&earlier_intent, peer_addr)
                .expect("failed to send the intent");
        },
    },
];

/// A query without a payload or filters, whose responses go to the attacker's socket.
fn unfiltered_query<'a>(cluster: &AttackCluster, id: u32) -> Query<'a> {
    Query {
        name: "query",
        payload: b"",
        filters: Vec::new(),
        id,
        // Consecutive queries share a Lamport time, so that the query clock advances slowly.
        ltime: 100 + u64::from(id) / 64,
        reply_port: cluster.reply_port(),
        timeout_nanos: 5_000_000_000,
        relay_factor: 0,
    }
}

fn filtered_query(cluster: &AttackCluster, id: u32, filters: Vec<Vec<u8>>) -> Vec<u8> {
    let mut query = unfiltered_query(cluster, id);
    query.filters = filters;
    query.encode()
}

/// A compressed compound packet with as many short queries as fit, 692, each with `pattern` as its
/// tag filter.
pub(crate) fn packet_of_queries(pattern: &str) -> Vec<u8> {
    let first_ltime = 1000 + unique_id();
    let filter = message(TAG_FILTER, [("Expr", pattern.into()), ("Tag", "".into())]);
    let query = |index: u64| {
        let fields = [
            ("Addr", loopback_ip()),
            ("Filters", Value::Array(vec![Value::Binary(filter.clone())])),
            ("ID", index.into()),
            ("LTime", first_ltime.into()),
        ];
        serf_message(QUERY, fields)
    };
    let queries: Vec<Vec<u8>> = (0..692).map(query).collect();
    // A compound message holds at most 255 parts, so nest them.
    let parts: Vec<Vec<u8>> = queries.chunks(250).map(compound).collect();
    compressed(&compound(&parts))
}

/// Sends ten queries that each hold 33 distinct tag filters that are expensive to compile.
pub(super) fn send_expensive_queries(cluster: &AttackCluster) {
    for _ in 0..10 {
        let filter = |index| tag_filter(&format!("\\w{{500}}{}", index + unique_id()));
        cluster.send_packets([filtered_query(
            cluster,
            unique_id() as u32,
            (0..33).map(filter).collect(),
        )]);
    }
}

/// Sends pseudo-random packets, each of which could cause a log line. Most start with a valid
/// message type, so that they reach the checksum (12), compound (7), label (244), Serf (8) and
/// decompression (9) decoders.
pub(super) fn send_malformed_packets(cluster: &AttackCluster) {
    let malformed_packet = |index: u32| {
        let pseudo_random_byte =
            |offset: u32| (index.wrapping_mul(131).wrapping_add(offset * offset) >> 3) as u8;
        let mut bytes = match index % 8 {
            0 => vec![(index / 8 % 14) as u8],
            1 => vec![12, 1, 2, 3, 4],
            2 => vec![7, 255],
            3 => vec![244, 200],
            4 => vec![8, (index / 8 % 11) as u8],
            5 => b"\x09\x82\xa4Algo\x00\xa3Buf\xdb\xff\xff\xff\xff".to_vec(),
            _ => Vec::new(),
        };
        bytes.extend((0..index % 300).map(pseudo_random_byte));
        bytes
    };
    cluster.send_raw_packets((0..20_000).map(malformed_packet));
}

/// Fills the victim's stream limit with persistent connections. Every eighth stalls in the middle
/// of a large batch.
pub(super) fn hold_persistent_connections(cluster: &AttackCluster) {
    let incomplete = [&60_000_u32.to_be_bytes()[..], &[0; 30_000]].concat();
    hold_open(1200, Duration::ZERO, |index| {
        let frames = if index.is_multiple_of(8) {
            &incomplete[..]
        } else {
            &[]
        };
        open_persistent_connection(cluster, frames)
    });
}

/// Repeats the batches that cost the victim most per byte, without regard for the window and
/// without reading.
pub(super) fn flood_persistent_connections(cluster: &AttackCluster) {
    let floods = [
        batch(&[]),
        batch(&vec![user_event("replayed", 5, b""); 255]),
        compressed(&batch(&[user_event("bomb", 5, &[0; 65_000])])),
    ];
    let floods = floods.map(|message| {
        let frame = length_prefixed(&cluster.seal_stream(&message));
        frame.repeat(MIB / frame.len())
    });
    hold_open(12, Duration::from_millis(300), |index| {
        open_persistent_connection(cluster, &floods[index % floods.len()])
    });
}

/// Sends a first batch, waits for its ack, and sends as much of `frames` as the victim accepts. A
/// Serf agent responds with an error, or closes the connection.
fn open_persistent_connection(cluster: &AttackCluster, frames: &[u8]) -> Option<TcpStream> {
    let mut stream = open_stream(cluster, &cluster.seal_stream(&batch(&[])))?;
    stream.set_read_timeout(Some(Duration::from_secs(1))).ok()?;
    stream.read_exact(&mut [0]).ok()?;
    let _ = stream.write_all(frames);
    Some(stream)
}

/// Connects to the victim's gossip port, sends as much of `bytes` as the victim accepts, and leaves
/// the stream open.
pub(super) fn open_stream(cluster: &AttackCluster, bytes: &[u8]) -> Option<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", cluster.victim.gossip_port)).ok()?;
    stream
        .set_write_timeout(Some(Duration::from_millis(100)))
        .unwrap();
    let _ = stream.write_all(bytes);
    Some(stream)
}
