//! Attacks by a non-member on an unencrypted gossip port.

use std::io::Write;
use std::net::{TcpStream, UdpSocket};
use std::time::Duration;

use rmpv::Value;

use crate::case::Case;
use crate::common::raw::{encode, map};
use crate::stage::{Stage, fresh, hold_open};
use crate::wire::{
    ACK, ALIVE, DEAD, INDIRECT_PING, JOIN, LEAVE, NACK, PING, QUERY, Query, SUSPECT, accusation,
    alive, compound, compressed, event, intent, list, message, node_state, on_stream, past_event,
    ping, push_pull, relay, response, serf, state, tag_filter,
};

/// A port without a listener.
const NOWHERE: u16 = 9;
const MIB: usize = 1024 * 1024;

pub(crate) const CASES: &[Case] = &[
    Case {
        name: "a query with 33 filters that are dear",
        keeps_mib: 0,
        attack: send_expensive_queries,
    },
    Case {
        name: "a packet with 692 queries that all have a filter to refuse",
        keeps_mib: 0,
        attack: |stage| stage.packets([many_queries("(.{99}){99}")]),
    },
    Case {
        name: "a packet with 692 queries that all have a filter to compile",
        keeps_mib: 0,
        attack: |stage| stage.packets([many_queries(r"\w{300}|")]),
    },
    Case {
        name: "2000 queries, each with a new filter",
        keeps_mib: 0,
        attack: |stage| {
            let query = |i: u32| {
                let filter = tag_filter(&format!("\\w{{200}}{i}-{}", fresh()));
                query_of(stage, i, vec![filter; 4])
            };
            stage.packets((0..2000).map(query));
        },
    },
    Case {
        name: "16,384 queries that last for centuries",
        // Received queries are kept for an hour, so that clients can still respond.
        keeps_mib: 8,
        attack: |stage| {
            let query = |i| {
                let mut query = plain_query(stage, i);
                query.timeout_nanos = i64::MAX;
                query.encode()
            };
            stage.packets((0..16_384).map(query));
        },
    },
    Case {
        name: "deaths in the last incarnations",
        keeps_mib: 0,
        attack: |stage| {
            let death = |last| accusation(DEAD, "n1", "x", u32::MAX - last);
            stage.packets((0..200).map(|i| death(i % 3)));
        },
    },
    Case {
        name: "5000 suspicions and deaths of all",
        keeps_mib: 0,
        attack: |stage| {
            let accuse = |i: u32| {
                let kind = if i.is_multiple_of(2) { SUSPECT } else { DEAD };
                let node = ["n1", "p1", "p2"][(i % 3) as usize];
                accusation(kind, node, "x", i / 50)
            };
            stage.packets((0..5000).map(accuse));
        },
    },
    Case {
        name: "8 states of 7 MB of events",
        // Recent events are retained for joining nodes.
        keeps_mib: 2,
        attack: |stage| {
            for _ in 0..8 {
                let events = (0..512).map(|ltime| {
                    let payload = vec![b'x'; 14_000];
                    (
                        10_000 + ltime,
                        list([past_event(&format!("e{ltime}"), &payload)]),
                    )
                });
                let state = state(Vec::new(), list::<Value>([]), events.collect());
                stage.stream(&push_pull(&[], &state));
            }
        },
    },
    Case {
        name: "a state of 100,000 nodes",
        keeps_mib: 0,
        attack: |stage| {
            let nodes = (0..100_000).map(|i| node_state(&format!("many{i}"), NOWHERE, 1, 3));
            stage.stream(&push_pull(&nodes.collect::<Vec<_>>(), b""));
        },
    },
    Case {
        name: "a state of 200,000 names that nobody has",
        keeps_mib: 0,
        attack: |stage| {
            let times = (0..200_000).map(|i| (format!("name{i}").into(), 5.into()));
            let left = list((0..200_000).map(|i| format!("left{i}")));
            let state = state(times.collect(), left, Vec::new());
            stage.stream(&push_pull(&[], &state));
        },
    },
    Case {
        name: "20 streams of 25 KB that unpack to nodes of 64 KB",
        keeps_mib: 0,
        attack: |stage| {
            let long = map([("", Value::Array(vec![Value::Nil; 64_000]))]);
            let mut nodes = vec![long; 128];
            // The state must list this agent, or it would be discarded.
            nodes.push(node_state("n1", NOWHERE, 0, 0));
            let nodes = compressed(&push_pull(&nodes, b""));
            for _ in 0..20 {
                stage.stream(&nodes);
            }
        },
    },
    Case {
        name: "a state of 4.5 million names",
        keeps_mib: 0,
        attack: |stage| {
            for list in [&b"\xabLeftMembers\xdd"[..], b"\xacStatusLTimes\xdf"] {
                let count = 4_500_000_u32;
                let mut state = [b"\x02\x81", list, &count.to_be_bytes()].concat();
                let name = |at: u32| [0xa3, at as u8, (at >> 8) as u8, (at >> 16) as u8];
                state.extend((0..count).flat_map(name));
                stage.stream(&push_pull(&[], &state));
            }
        },
    },
    Case {
        name: "20,000 nodes with a hundred tags each",
        // Members are kept until they have failed and been reaped.
        keeps_mib: 24,
        attack: |stage| {
            let tags = (0..100).map(|at| (format!("{at:02}").into(), "".into()));
            let tags = [&[255][..], &encode(&Value::Map(tags.collect()))].concat();
            let tagged = |at: u32| {
                let fields = [
                    ("Addr", Value::Binary(vec![127, 0, 0, 1])),
                    ("Incarnation", 1.into()),
                    ("Meta", Value::Binary(tags.clone())),
                    ("Node", format!("tagged{at}").into()),
                    ("Port", NOWHERE.into()),
                    ("Vsn", Value::Binary(vec![1, 5, 2, 2, 5, 4])),
                ];
                message(ALIVE, fields)
            };
            stage.packets((0..20_000).map(tagged));
            // The spoofed members are suspected and declared failed like any other member.
            std::thread::sleep(Duration::from_secs(1));
        },
    },
    Case {
        name: "20 queries of a megabyte, with 340,000 filters",
        keeps_mib: 0,
        attack: |stage| {
            let query = query_of(stage, fresh() as u32, vec![vec![0]; 340_000]);
            for _ in 0..20 {
                stage.stream(&on_stream(&query));
            }
        },
    },
    Case {
        name: "200 queries for 12,000 nodes, or with expressions of 16 KB",
        keeps_mib: 0,
        attack: |stage| {
            let names = [
                &[0][..],
                &encode(&list((0..12_000).map(|at| format!("{at:x}")))),
            ]
            .concat();
            let query = |at: u32| {
                let filter = if at.is_multiple_of(2) {
                    names.clone()
                } else {
                    tag_filter(&"x".repeat(16_000))
                };
                query_of(stage, at, vec![filter])
            };
            stage.packets((0..200).map(query));
        },
    },
    Case {
        name: "packets whose messages have 20,000 fields that nobody knows",
        keeps_mib: 0,
        attack: |stage| {
            let fields: Vec<(Value, Value)> =
                (0..20_000).map(|_| ("".into(), Value::Nil)).collect();
            let fields = encode(&Value::Map(fields));
            let kinds: [&[u8]; 5] = [&[PING], &[ALIVE], &[ACK], &[SUSPECT], &[8, 3]];
            let message = |at: usize| compressed(&[kinds[at % 5], &fields].concat());
            stage.packets((0..1000).map(message));
        },
    },
    Case {
        name: "a state of a million nested nothings",
        keeps_mib: 0,
        attack: |stage| {
            let mut bytes = vec![2, 0x86, 0xa6];
            bytes.extend(b"Events\xdd\x00\x0f\x42\x40");
            bytes.extend([0xc0].repeat(1_000_000));
            stage.stream(&push_pull(&[], &bytes));
        },
    },
    Case {
        name: "a name that two claim, with answers in invented names",
        keeps_mib: 0,
        attack: |stage| {
            for i in 0..50 {
                stage.packets([alive("n1", NOWHERE, 5 + i, "false")]);
                let vote = |voter: u32| {
                    let fields = [
                        ("Name", "n1".into()),
                        ("Addr", Value::Binary(vec![127, 0, 0, 1])),
                        ("Port", NOWHERE.into()),
                    ];
                    let body = message(6, fields);
                    response(&format!("voter{voter}"), i, u64::from(i), 0, &body)
                };
                stage.packets((0..200).map(vote));
            }
        },
    },
    Case {
        name: "20,000 packets that say nothing right",
        keeps_mib: 0,
        attack: nonsense,
    },
    Case {
        name: "20,000 invented members",
        // Members are kept until they have failed and been reaped.
        keeps_mib: 16,
        attack: |stage| {
            let invented = |i| alive(&format!("invented{i}"), NOWHERE, 1, "web");
            stage.packets((0..20_000).map(invented));
            // The spoofed members are suspected and declared failed like any other member.
            std::thread::sleep(Duration::from_secs(1));
        },
    },
    Case {
        name: "a node that comes and goes 5000 times",
        keeps_mib: 0,
        attack: |stage| {
            let change = |i: u32| {
                if i.is_multiple_of(2) {
                    alive("flapping", NOWHERE, i, &format!("tag{i}"))
                } else {
                    accusation(DEAD, "flapping", "flapping", i)
                }
            };
            stage.packets((0..5000).map(change));
        },
    },
    Case {
        name: "2000 packets that unpack to a thousand times as much",
        keeps_mib: 0,
        attack: |stage| {
            let bomb = compressed(&vec![0; 8 * MIB]);
            stage.packets(vec![bomb[..bomb.len().min(60_000)].to_vec(); 200]);
            let small = compressed(&vec![0; 60_000]);
            stage.packets(vec![small; 1800]);
        },
    },
    Case {
        name: "4 streams that unpack to 31 MiB",
        keeps_mib: 0,
        attack: |stage| {
            let bomb = compressed(&push_pull(&[], &vec![0; 31 * MIB]));
            for _ in 0..4 {
                stage.stream(&bomb);
            }
        },
    },
    Case {
        name: "100 streams that unpack to 31 MiB at once",
        keeps_mib: 0,
        attack: |stage| {
            let bomb = stage.seal_stream(&compressed(&push_pull(&[], &vec![0; 31 * MIB])));
            hold_open(100, Duration::from_secs(1), |_| opened(stage, &bomb));
        },
    },
    Case {
        name: "packets within packets",
        keeps_mib: 0,
        attack: |stage| {
            let mut nest = ping(1, "n1");
            for depth in 0..12 {
                nest = compound(&vec![nest; 3.min(40_000 / (depth * 100 + 1) + 1)]);
                if nest.len() > 20_000 {
                    nest = compressed(&nest);
                }
            }
            stage.packets(vec![nest[..nest.len().min(60_000)].to_vec(); 500]);
        },
    },
    Case {
        name: "20,000 pings on behalf of others",
        keeps_mib: 0,
        attack: |stage| {
            let ask = |i: u32| {
                let fields = [
                    ("Nack", true.into()),
                    ("Node", format!("nobody{i}").into()),
                    ("Port", NOWHERE.into()),
                    ("SeqNo", i.into()),
                    ("Target", Value::Binary(vec![127, 0, 0, 1])),
                ];
                message(INDIRECT_PING, fields)
            };
            stage.packets((0..20_000).map(ask));
        },
    },
    Case {
        name: "20,000 acks and nacks that nobody asked for",
        keeps_mib: 0,
        attack: |stage| {
            let answer = |i: u32| {
                let fields = [
                    ("Payload", Value::Binary(vec![1; 200])),
                    ("SeqNo", i.into()),
                ];
                let kind = if i.is_multiple_of(2) { ACK } else { NACK };
                message(kind, fields)
            };
            stage.packets((0..20_000).map(answer));
        },
    },
    Case {
        name: "10,000 events",
        keeps_mib: 0,
        attack: |stage| {
            let first = 1000 * fresh();
            let event = |i: u64| event(&format!("flood{i}"), first + i, &[b'x'; 300]);
            stage.packets((0..10_000).map(event));
        },
    },
    Case {
        name: "5000 events of one time",
        keeps_mib: 0,
        attack: |stage| {
            let ltime = 1_000_000 + fresh();
            let event = |i: u64| event(&format!("same{i}-{ltime}"), ltime, b"");
            stage.packets((0..5000).map(event));
        },
    },
    Case {
        name: "1000 events of 60 KB",
        keeps_mib: 0,
        attack: |stage| {
            let first = 2_000_000 + 1000 * fresh();
            let event = |i: u64| event(&format!("huge{i}"), first + i, &[b'x'; 60_000]);
            stage.packets((0..1000).map(event));
        },
    },
    Case {
        name: "events and queries of times that never come",
        keeps_mib: 0,
        attack: |stage| {
            let far = |i: u64| event("far", u64::MAX - i, b"");
            stage.packets((0..500).map(far));
            let far = |i: u32| {
                let mut query = plain_query(stage, i);
                query.ltime = u64::MAX - u64::from(i);
                query.encode()
            };
            stage.packets((0..500).map(far));
        },
    },
];

/// Attacks after which the cluster takes longer to recover.
pub(crate) const FLOODS: &[Case] = &[
    Case {
        name: "50,000 intents of nodes that nobody knows",
        keeps_mib: 0,
        attack: |stage| {
            let of = |i: u64| {
                intent(
                    if i.is_multiple_of(2) { JOIN } else { LEAVE },
                    &format!("nobody{i}"),
                    i,
                )
            };
            stage.packets((0..50_000).map(of));
        },
    },
    Case {
        name: "that all mean to leave",
        keeps_mib: 0,
        attack: |stage| {
            let of = |i: u64| intent(LEAVE, ["n1", "p1", "p2"][(i % 3) as usize], 100 + i);
            stage.packets((0..30).map(of));
        },
    },
    Case {
        name: "10,000 messages to be passed on",
        keeps_mib: 0,
        attack: |stage| {
            let inner = &response("x", 1, 1, 0, &[b'x'; 300])[1..];
            stage.packets(vec![relay(NOWHERE, "nobody", inner); 10_000]);
        },
    },
    Case {
        name: "messages to be passed on to oneself",
        keeps_mib: 0,
        attack: |stage| {
            let port = stage.victim.gossip_port;
            let mut nest = response("x", 1, 1, 0, b"")[1..].to_vec();
            for _ in 0..200 {
                nest = relay(port, "n1", &nest)[1..].to_vec();
            }
            let mut packet = vec![8];
            packet.extend(nest);
            stage.packets(vec![packet; 300]);
        },
    },
    Case {
        name: "20,000 answers to queries that nobody asked",
        keeps_mib: 0,
        attack: |stage| {
            let answer = |i: u32| response(&format!("x{i}"), i, i.into(), i % 2, &[b'x'; 500]);
            stage.packets((0..20_000).map(answer));
        },
    },
    Case {
        name: "names of 60 KB in everything",
        keeps_mib: 0,
        attack: |stage| {
            let name = "x".repeat(60_000);
            let all = [
                ping(1, &name),
                alive(&name, NOWHERE, 1, "web"),
                accusation(SUSPECT, &name, "x", 1),
                accusation(DEAD, "p1", &name, 1),
                intent(JOIN, &name, 7),
                response(&name, 1, 1, 0, b""),
                event(&name, 500, b""),
                relay(NOWHERE, &name, &[5]),
            ];
            stage.packets(all.iter().cycle().take(1600).cloned());
        },
    },
    Case {
        name: "44 joins in names of 7 MB",
        keeps_mib: 0,
        attack: |stage| {
            for i in 0..44 {
                let name = format!("{i}{}", "x".repeat(7 * MIB));
                stage.stream(&on_stream(&intent(JOIN, &name, 9)));
            }
        },
    },
    Case {
        name: "44 states with names of 7 MB",
        keeps_mib: 0,
        attack: |stage| {
            for i in 0..44 {
                let name = format!("{i}{}", "x".repeat(7 * MIB));
                let state = state(vec![(name.into(), 9.into())], list::<Value>([]), Vec::new());
                stage.stream(&push_pull(&[], &state));
            }
        },
    },
    Case {
        name: "60 answers from a node with a name of 19 MB",
        keeps_mib: 0,
        attack: |stage| {
            let answer = on_stream(&response(&"x".repeat(19 * MIB), 1, 1, 0, b""));
            for _ in 0..60 {
                stage.stream(&answer);
            }
        },
    },
    Case {
        name: "1200 streams that begin and go no further",
        keeps_mib: 0,
        attack: |stage| {
            let starts: [&[u8]; 4] = [
                b"\x0a\x00\xff\xff\xff",
                b"\x09\x82\xa4Algo\x00\xa3Buf\xdb\x00\xff\xff\xff",
                b"\x06\x83\xa4Join\xc3\xa5Nodes\xce\x00\x0f\xff\xff\xacUserStateLen\x00",
                b"",
            ];
            let start = |i: usize| opened(stage, starts[i % 4]);
            hold_open(1200, Duration::ZERO, start);
        },
    },
    Case {
        name: "60 streams that hold 2 MB each",
        keeps_mib: 0,
        attack: |stage| {
            let mut bytes = b"\x08\x81\xaaUserMsgLen\xce\x01\x00\x00\x00".to_vec();
            bytes.extend(vec![0; 2 * MIB]);
            hold_open(60, Duration::from_millis(300), |_| opened(stage, &bytes));
        },
    },
    Case {
        name: "300 comparisons of states",
        keeps_mib: 0,
        attack: |stage| {
            let ask = push_pull(&[node_state("n1", NOWHERE, 0, 0)], b"");
            for _ in 0..300 {
                stage.stream(&ask);
            }
        },
    },
    Case {
        name: "states that say all are dead",
        keeps_mib: 0,
        attack: |stage| {
            for i in 0..50 {
                let dead = ["n1", "p1", "p2"].map(|node| node_state(node, NOWHERE, i, 2));
                stage.stream(&push_pull(&dead, b""));
            }
        },
    },
    Case {
        name: "pings to all the names that there are not",
        keeps_mib: 0,
        attack: |stage| {
            stage.packets((0..20_000).map(|i| ping(i, &format!("nobody{i}"))));
        },
    },
    Case {
        name: "fields that are missing, too long and of other kinds",
        keeps_mib: 0,
        attack: |stage| {
            let odd = |i: u32| {
                let values = [
                    Value::Nil,
                    (-1).into(),
                    1.5.into(),
                    list([1, 2]),
                    map([]),
                    true.into(),
                ];
                let value = |at: u32| values[((i / 7 + at) % 6) as usize].clone();
                let fields = [
                    ("Node", value(0)),
                    ("Incarnation", value(1)),
                    ("Addr", value(2)),
                    ("From", value(3)),
                    ("Vsn", value(4)),
                    ("SeqNo", value(5)),
                ];
                message(
                    [PING, ALIVE, SUSPECT, DEAD, INDIRECT_PING, ACK, 8][(i % 7) as usize],
                    fields,
                )
            };
            stage.packets((0..5000).map(odd));
        },
    },
    Case {
        name: "that a peer leaves at the time at which it joins",
        keeps_mib: 0,
        attack: |stage| {
            let time = 1000 * fresh();
            stage.packets([intent(LEAVE, "p1", time)]);
            // The peer refutes this intent with a join at the next Lamport time, so it does not refute the first intent.
            let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
            let peer = ("127.0.0.1", stage.peers[0].gossip_port);
            let earlier = stage.seal(&intent(LEAVE, "p1", time - 1));
            socket.send_to(&earlier, peer).expect("it is sent");
        },
    },
];

fn plain_query<'a>(stage: &Stage, id: u32) -> Query<'a> {
    Query {
        name: "asked",
        payload: b"",
        filters: Vec::new(),
        id,
        ltime: 100 + u64::from(id) / 64,
        port: stage.answers_at(),
        timeout_nanos: 5_000_000_000,
        relay_factor: 0,
    }
}

fn query_of(stage: &Stage, id: u32, filters: Vec<Vec<u8>>) -> Vec<u8> {
    let mut query = plain_query(stage, id);
    query.filters = filters;
    query.encode()
}

/// A compressed packet with as many short queries as fit, all with this filter.
pub(crate) fn many_queries(expression: &str) -> Vec<u8> {
    let first = 1000 + fresh();
    let filter = message(1, [("Expr", expression.into()), ("Tag", "".into())]);
    let query = |at: u64| {
        let fields = [
            ("Addr", Value::Binary(vec![127, 0, 0, 1])),
            ("Filters", Value::Array(vec![Value::Binary(filter.clone())])),
            ("ID", at.into()),
            ("LTime", first.into()),
        ];
        serf(QUERY, fields)
    };
    let queries: Vec<Vec<u8>> = (0..692).map(query).collect();
    let parts: Vec<Vec<u8>> = queries.chunks(250).map(compound).collect();
    compressed(&compound(&parts))
}

/// Sends packets that each hold as many expensive filters as fit.
pub(super) fn send_expensive_queries(stage: &Stage) {
    for _ in 0..10 {
        let filter = |i| tag_filter(&format!("\\w{{500}}{}", i + fresh()));
        stage.packets([query_of(
            stage,
            fresh() as u32,
            (0..33).map(filter).collect(),
        )]);
    }
}

/// Sends malformed packets, each of which could cause a log line.
pub(super) fn nonsense(stage: &Stage) {
    let packet = |i: u32| {
        let byte = |at: u32| (i.wrapping_mul(131).wrapping_add(at * at) >> 3) as u8;
        let mut bytes: Vec<u8> = (0..i % 300).map(byte).collect();
        match i % 8 {
            0 => bytes.insert(0, (i / 8 % 14) as u8),
            1 => bytes.splice(0..0, [12, 1, 2, 3, 4]).for_each(drop),
            2 => bytes.splice(0..0, [7, 255]).for_each(drop),
            3 => bytes.splice(0..0, [244, 200]).for_each(drop),
            4 => bytes.splice(0..0, [8, (i / 8 % 11) as u8]).for_each(drop),
            5 => bytes
                .splice(0..0, *b"\x09\x82\xa4Algo\x00\xa3Buf\xdb\xff\xff\xff\xff")
                .for_each(drop),
            _ => {}
        }
        bytes
    };
    stage.raw_packets((0..20_000).map(packet));
}

/// Opens a stream, sends these bytes and leaves it open.
pub(super) fn opened(stage: &Stage, bytes: &[u8]) -> Option<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", stage.victim.gossip_port)).ok()?;
    stream
        .set_write_timeout(Some(Duration::from_millis(100)))
        .unwrap();
    let _ = stream.write_all(bytes);
    Some(stream)
}
