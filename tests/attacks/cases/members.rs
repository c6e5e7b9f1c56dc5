//! Attacks by a malicious member that acks probes correctly but forges other messages.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use rmpv::Value;

use crate::case::Case;
use crate::common::raw::{encode, map};
use crate::liar::{Heard, Liar, Lies};
use crate::stage::{Stage, fresh};
use crate::wire::{
    ALIVE, DEAD, SUSPECT, accusation, alive, intent, list, message, node_state, push_pull, response,
};

pub(crate) const CASES: &[Case] = &[
    Case {
        name: "each query answered 2000 times, in invented names",
        keeps_mib: 0,
        attack: |stage| {
            let lies = Lies {
                answers: |heard| {
                    let answer = |i: u32| {
                        response(
                            &format!("voice{i}"),
                            heard.id,
                            heard.ltime,
                            i % 2,
                            &[b'x'; 800],
                        )
                    };
                    (0..2000).map(answer).collect()
                },
                ..Lies::NONE
            };
            let _liar = Liar::join(stage, lies);
            ask(stage, "what");
            ask(stage, "when");
        },
    },
    Case {
        name: "58 answers of 64 KB to a list of keys",
        keeps_mib: 0,
        attack: |stage| {
            let lies = Lies {
                stream_answers: |heard| key_answers(heard, 58, 64 * 1024),
                ..Lies::NONE
            };
            let _liar = Liar::join(stage, lies);
            stage.requests([("list-keys", Value::Nil)]);
        },
    },
    Case {
        name: "20,000 keys that nobody has, in answers",
        keeps_mib: 0,
        attack: |stage| {
            let lies = Lies {
                answers: |heard| key_answers(heard, 100, 8_000),
                ..Lies::NONE
            };
            let _liar = Liar::join(stage, lies);
            stage.requests([("list-keys", Value::Nil)]);
        },
    },
    Case {
        name: "coordinates that are no numbers, or none",
        keeps_mib: 0,
        attack: |stage| {
            let lies = Lies {
                ack: || match fresh() % 4 {
                    0 => coordinate(f64::NAN, 8),
                    1 => coordinate(f64::INFINITY, 8),
                    2 => coordinate(1e300, 8),
                    _ => coordinate(1.0, 5000),
                },
                ..Lies::NONE
            };
            let liar = Liar::join(stage, lies);
            std::thread::sleep(Duration::from_secs(2));
            let body = map([("Node", liar.name.as_str().into())]);
            stage.requests([("get-coordinate", body)]);
        },
    },
    Case {
        name: "that all others are dead, again and again",
        keeps_mib: 0,
        attack: |stage| {
            let liar = Liar::join(stage, Lies::NONE);
            let accuse = |i: u32| {
                let kind = if i.is_multiple_of(2) { SUSPECT } else { DEAD };
                accusation(
                    kind,
                    ["n1", "p1", "p2"][(i % 3) as usize],
                    &liar.name,
                    i / 30,
                )
            };
            for round in 0..20 {
                stage.packets((0..50).map(|i| accuse(50 * round + i)));
                std::thread::sleep(Duration::from_millis(20));
            }
        },
    },
    Case {
        name: "tags that change 3000 times",
        keeps_mib: 0,
        attack: |stage| {
            let liar = Liar::join(stage, Lies::NONE);
            let change = |i| alive(&liar.name, liar.port, i, &format!("{i}{}", "x".repeat(400)));
            stage.packets((2..3000).map(change));
        },
    },
    Case {
        name: "tags that are none",
        keeps_mib: 0,
        attack: |stage| {
            let liar = Liar::join(stage, Lies::NONE);
            let metas: [&[u8]; 5] = [
                b"\xff\xdf\xff\xff\xff\xff",
                b"\xff\x82\xa4role",
                &[0x91; 500],
                b"\xff\xc1",
                &[0xff; 512],
            ];
            let odd = |i: u32| {
                let fields = [
                    ("Addr", Value::Binary(vec![127, 0, 0, 1])),
                    ("Incarnation", i.into()),
                    ("Meta", metas[i as usize % 5].into()),
                    ("Node", liar.name.as_str().into()),
                    ("Port", liar.port.into()),
                    ("Vsn", Value::Binary(vec![1, 5, 2, 2, 5, 4])),
                ];
                message(ALIVE, fields)
            };
            stage.packets((2..1000).map(odd));
        },
    },
    Case {
        name: "intents of its own, back and forth",
        keeps_mib: 0,
        attack: |stage| {
            let liar = Liar::join(stage, Lies::NONE);
            let of = |i: u64| intent((i % 2) as u8, &liar.name, 200 + i);
            stage.packets((0..5000).map(of));
        },
    },
    Case {
        name: "joins by who never stops talking",
        keeps_mib: 0,
        attack: |stage| {
            let lies = Lies {
                serve: |mut stream| {
                    let head = b"\x08\x81\xaaUserMsgLen\xce\x7f\x00\x00\x00";
                    let _ = stream.write_all(head);
                    while stream.write_all(&[0; 65536]).is_ok() {}
                },
                ..Lies::NONE
            };
            join_liar(stage, lies);
        },
    },
    Case {
        name: "joins by who never says anything",
        keeps_mib: 0,
        attack: |stage| {
            let lies = Lies {
                serve: |mut stream| {
                    let _ = stream.read_to_end(&mut Vec::new());
                },
                ..Lies::NONE
            };
            join_liar(stage, lies);
        },
    },
    Case {
        name: "joins by who knows 50,000 nodes that left",
        keeps_mib: 0,
        attack: |stage| {
            let lies = Lies {
                serve: |stream| {
                    let nodes = (0..50_000).map(|i| node_state(&format!("ghost{i}"), 9, 1, 3));
                    answer_state(stream, &push_pull(&nodes.collect::<Vec<_>>(), b""));
                },
                ..Lies::NONE
            };
            join_liar(stage, lies);
        },
    },
    Case {
        name: "joins by who says that all are dead",
        keeps_mib: 0,
        attack: |stage| {
            let lies = Lies {
                serve: |stream| {
                    let dead = ["n1", "p1", "p2"].map(|node| node_state(node, 9, 3, 2));
                    answer_state(stream, &push_pull(&dead, b""));
                },
                ..Lies::NONE
            };
            join_liar(stage, lies);
        },
    },
    Case {
        name: "a member of whom another has the name",
        keeps_mib: 0,
        attack: |stage| {
            let liar = Liar::join(stage, Lies::NONE);
            for i in 0..200 {
                stage.packets([
                    alive(&liar.name, 9, 10 + 2 * i, "other"),
                    alive(&liar.name, liar.port, 11 + 2 * i, "liar"),
                ]);
            }
        },
    },
];

/// Makes the attacked agent send a query.
fn ask(stage: &Stage, name: &str) {
    let body = map([
        ("Name", name.into()),
        ("RequestAck", true.into()),
        ("Timeout", 2_000_000_000_i64.into()),
    ]);
    let mut client = stage.victim.client();
    client.ok("query", Some(body));
    let mut records = 0;
    while let Some((value, _)) = client.try_read(Duration::from_secs(10)) {
        records += 1;
        let kind = crate::common::raw::field(&value, "Type").and_then(Value::as_str);
        if kind == Some("done") || records > 20_000 {
            break;
        }
    }
}

/// Makes the attacked agent join a malicious member.
fn join_liar(stage: &Stage, lies: Lies) {
    let liar = Liar::join(stage, lies);
    let addresses = list([format!("127.0.0.1:{}", liar.port)]);
    let body = map([("Existing", addresses), ("Replay", false.into())]);
    // Do not wait for the joins to complete, which may take a long time.
    let mut clients: Vec<_> = (0..5).map(|_| stage.victim.client()).collect();
    for client in &mut clients {
        client.send("join", Some(body.clone()));
    }
    let _ = clients[0].try_read(Duration::from_millis(500));
}

/// Responds to any push/pull with this state, encrypted with the cluster's key.
fn answer_state(mut stream: TcpStream, state: &[u8]) {
    let envelope = crate::stage::envelope(true);
    let bytes = crate::stage::seal_answer(&envelope, state);
    let _ = stream.write_all(&bytes);
    let _ = stream.set_read_timeout(Some(Duration::from_secs(1)));
    let _ = stream.read_to_end(&mut Vec::new());
}

/// Responses to a key query under spoofed names, with about `bytes` bytes of keys and messages each.
fn key_answers(heard: &Heard, count: u32, bytes: usize) -> Vec<Vec<u8>> {
    if heard.name != "_serf_list-keys" {
        return Vec::new();
    }
    let answer = |i| {
        let keys = (0..bytes / 40).map(|_| format!("{:044}", fresh()));
        let fields = [
            ("Keys", list(keys)),
            ("Message", "x".repeat(bytes / 4).into()),
            ("PrimaryKey", "".into()),
            ("Result", true.into()),
        ];
        response(
            &format!("holder{i}"),
            heard.id,
            heard.ltime,
            0,
            &message(8, fields),
        )
    };
    (0..count).map(answer).collect()
}

/// A coordinate, which nodes send with their acks.
fn coordinate(at: f64, dimensions: usize) -> Vec<u8> {
    let fields = map([
        ("Adjustment", at.into()),
        ("Error", at.into()),
        ("Height", at.into()),
        ("Vec", list(vec![at; dimensions])),
    ]);
    [&[1][..], &encode(&fields)].concat()
}
