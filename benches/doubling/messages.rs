//! Gossip packets, scaled by the number or size of their messages.

use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::cluster::Cluster;
use serfling::gossip::internals::{
    Ack, Claim, Envelope, EnvelopeConfig, Key, Keyring, Message, Ping, Versions,
};
use serfling::model::{KeyOperation, Operation};
use serfling::serf::Serf;
use serfling::serf::internals::{
    JoinMessage, LeaveMessage, NodeKeyResponse, QueryMessage, QueryResponseMessage, RelayMessage,
    UserEventMessage, encode_node_filter, encode_tag_filter,
};

use crate::{Row, gossip, measured_of};

/// Number of messages in one packet.
const PER_PACKET: usize = 20;

pub(crate) const ROWS: &[Row] = &[
    ("pings", 400, |n| {
        let (seq, node) = (1, "me");
        each(n, |_| {
            let source = Ping::default();
            Message::Ping(Ping {
                seq,
                node: node.into(),
                ..source
            })
            .to_bytes()
            .to_vec()
        });
    }),
    ("indirect-pings", 400, |n| {
        each(n, |at| {
            Message::IndirectPing(Ping {
                seq: at as u32,
                target: Some(gossip::addr(5).ip()),
                port: 7946,
                node: "n5".into(),
                nack: true,
                ..Ping::default()
            })
            .to_bytes()
            .to_vec()
        });
    }),
    ("acks", 1000, |n| {
        let payload = b"";
        each(n, |at| {
            Message::Ack(Ack::new(at as u32, payload))
                .to_bytes()
                .to_vec()
        });
    }),
    ("nacks", 1000, |n| {
        each(n, |at| Message::Nack(at as u32).to_bytes().to_vec());
    }),
    ("alives-of-new-nodes", 1000, |n| {
        each(n, |at| alive(&format!("node-{at:05}"), at, 1));
    }),
    ("alives-with-news", 1000, |n| {
        among(n, |at| alive(&format!("node-{at:05}"), at, 2));
    }),
    ("alives-with-nothing-new", 1000, |n| {
        among(n, |at| alive(&format!("node-{at:05}"), at, 1));
    }),
    ("suspects", 500, |n| {
        among(n, |at| {
            let (node, from, incarnation) = (&*format!("node-{at:05}"), "node-00000", 1);
            Message::Claim(Claim::suspect(node, incarnation, from))
                .to_bytes()
                .to_vec()
        });
    }),
    ("deads", 1000, |n| {
        among(n, |at| {
            let (node, from, incarnation) = (&*format!("node-{at:05}"), "node-00000", 1);
            Message::Claim(Claim::dead(node, incarnation, from))
                .to_bytes()
                .to_vec()
        });
    }),
    ("suspicions-that-end", 300, |n| {
        let mut serf = members(n);
        let suspects = (0..n).map(|at| {
            let (node, from, incarnation) = (&*format!("node-{at:05}"), "node-00000", 1);
            Message::Claim(Claim::suspect(node, incarnation, from))
                .to_bytes()
                .to_vec()
        });
        gossip::take_packets(&mut serf, &packets(suspects));
        let mut now = gossip::now();
        let end = now + Duration::from_secs(600);
        let mut fire = |serf: &mut Serf| {
            while let Some(due) = serf.poll_timeout().filter(|due| *due <= end) {
                now = due.max(now);
                serf.handle_timeout(now);
                while serf.poll_network().is_some() {}
                while serf.poll_output().is_some() {}
                if serf.gossip().present() == 1 {
                    return;
                }
            }
        };
        measured_of(&mut serf, &mut fire);
    }),
    ("joins-of-nodes", 500, |n| {
        among(n, |at| {
            let node = &*format!("node-{at:05}");
            user(|out| {
                JoinMessage {
                    ltime: 5,
                    node: node.into(),
                    ..JoinMessage::default()
                }
                .encode(out)
            })
        });
    }),
    ("joins-of-strangers", 500, |n| {
        each(n, |at| {
            let node = &*format!("node-{at:05}");
            user(|out| {
                JoinMessage {
                    ltime: 5,
                    node: node.into(),
                    ..JoinMessage::default()
                }
                .encode(out)
            })
        });
    }),
    ("leaves", 500, |n| {
        among(n, |at| {
            let (node, ltime, prune) = (&*format!("node-{at:05}"), 5, at % 2 == 0);
            user(|out| {
                LeaveMessage {
                    ltime,
                    node: node.into(),
                    prune,
                }
                .encode(out)
            })
        });
    }),
    ("user-events", 1000, |n| {
        each(n, |at| {
            let (ltime, name, payload, coalesce) =
                (1 + at as u64 / 20, &*format!("e{at}"), b"p", true);
            user(|out| {
                UserEventMessage {
                    ltime,
                    name: name.into(),
                    payload,
                    coalesce,
                    ..UserEventMessage::default()
                }
                .encode(out)
            })
        });
    }),
    ("user-event-payload", 15_000, |n| {
        let payload = vec![7; n];
        each(1, |_| {
            let (ltime, name, coalesce) = (1, "e", true);
            user(|out| {
                UserEventMessage {
                    ltime,
                    name: name.into(),
                    payload: &payload,
                    coalesce,
                    ..UserEventMessage::default()
                }
                .encode(out)
            })
        });
    }),
    ("queries-heard", 500, |n| each(n, |at| query(at, &[]))),
    ("queries-with-filters", 500, |n| {
        let filter = encode_tag_filter("role", "^web-[0-9]+$");
        each(n, |at| query(at, &[&filter]));
    }),
    ("query-of-filters", 200, |n| {
        let filter = encode_node_filter(&["me".to_owned()]);
        each(1, |at| query(at, &vec![&filter[..]; n]));
    }),
    ("query-of-nodes", 1000, |n| {
        let names: Vec<String> = (0..n).map(|at| format!("n{at}")).collect();
        let filter = encode_node_filter(&names);
        each(1, |at| query(at, &[&filter]));
    }),
    ("query-of-an-expression", 2000, |n| {
        let filter = encode_tag_filter("role", &"x".repeat(n));
        each(1, |at| query(at, &[&filter]));
    }),
    ("answers-nobody-asked-for", 1000, |n| {
        each(n, |at| {
            let from = &*format!("n{at}");
            user(|out| {
                QueryResponseMessage {
                    flags: 0,
                    from: from.into(),
                    id: 1,
                    ltime: 1,
                    payload: b"x",
                    extensions: Default::default(),
                }
                .encode(out)
            })
        });
    }),
    ("relays", 500, |n| {
        each(n, |at| {
            let from = &*format!("n{at}");
            let mut message = Vec::new();
            QueryResponseMessage {
                flags: 0,
                from: from.into(),
                id: 1,
                ltime: 1,
                payload: b"x",
                extensions: Default::default(),
            }
            .encode(&mut message);
            let (to, name, message) = (gossip::addr(7), "n7", &message[..]);
            user(|out| {
                RelayMessage {
                    to,
                    name: name.into(),
                    message,
                }
                .encode(out)
            })
        });
    }),
    ("no-messages", 2000, |n| each(n, |_| vec![99])),
    ("fields-that-nobody-knows", 5000, |n| {
        each(5, |_| [&[4][..], &gossip::unknown_fields(n)].concat());
    }),
    ("tags-of-new-nodes", 50, |n| {
        let mut meta = vec![0xff, 0xde];
        meta.extend((n as u16).to_be_bytes());
        (0..n).for_each(|at| {
            meta.extend([0xa2, b'a' + (at / 26) as u8, b'a' + (at % 26) as u8, 0xa0])
        });
        each(200, |at| {
            let node = &*format!("node-{at:05}");
            let tagged = Claim {
                meta: &meta,
                ..claim(node, at, 1)
            };
            Message::Claim(tagged).to_bytes()
        });
    }),
    ("keys-of-a-node", 600, |n| {
        let mut serf = members(1);
        let list = Operation::Key(KeyOperation::List);
        serf.start(gossip::now(), list);
        let (id, ltime) = gossip::query_sent(&mut serf);
        let mut payload = Vec::new();
        let keys = (0..n).map(|at| format!("{at:044}")).collect();
        let (message, primary_key, result) = (String::new(), String::new(), true);
        NodeKeyResponse {
            kept: None,
            keys,
            message,
            primary_key,
            result,
        }
        .encode(&mut payload);
        let answer = user(|out| {
            let (flags, from) = (0, "node-00000".into());
            QueryResponseMessage {
                flags,
                from,
                id,
                ltime,
                payload: &payload,
                extensions: Default::default(),
            }
            .encode(out);
        });
        let packets = packets([answer].into_iter());
        measured_of(&mut serf, &mut |serf| gossip::take_packets(serf, &packets));
    }),
    ("compressed-bytes", 15_000, |n| {
        compressed(n, |at| (at * at % 251) as u8)
    }),
    ("compressed-zeros", 15_000, |n| compressed(n, |_| 0)),
    ("keys-that-do-not-fit", 50, |n| {
        let ring = |first: u32, count: u32| {
            let key = |number: u32| Key::new(&[number.to_be_bytes(); 4].concat()).unwrap();
            let mut ring = Keyring::new(key(first));
            for number in first..first + count {
                let _ = ring.install(key(number));
            }
            ring
        };
        let envelope = |keyring| {
            let mut config = EnvelopeConfig::default();
            config.keyring = Some(keyring);
            config.compress = false;
            config
        };
        let mut serf = gossip::serf(envelope(ring(1, n as u32)));
        let other = Envelope::new(envelope(ring(1 << 20, 1)));
        let packets = sealed(&other, &[vec![8; 1000]]);
        measured_of(&mut serf, &mut |serf| {
            for _ in 0..20 {
                gossip::take_packets(serf, &packets);
            }
        });
    }),
];

fn claim(node: &str, at: usize, incarnation: u32) -> Claim<'_> {
    Claim {
        incarnation,
        node: node.into(),
        addr: Some(gossip::addr(1 + at as u32).ip()),
        port: 7946,
        meta: b"\xff\x81\xa4role\xa3web",
        versions: Some(Versions::CURRENT),
        ..Claim::default()
    }
}

fn alive(node: &str, at: usize, incarnation: u32) -> Vec<u8> {
    Message::Claim(claim(node, at, incarnation)).to_bytes()
}

fn user(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut message = Vec::new();
    encode(&mut message);
    Message::User(&message).to_bytes().to_vec()
}

fn query(at: usize, filters: &[&[u8]]) -> Vec<u8> {
    user(|out| {
        QueryMessage {
            addr: gossip::addr(9).ip(),
            filters: filters.to_vec(),
            flags: 1,
            id: at as u32,
            ltime: 1 + at as u64 / 20,
            name: "load".into(),
            payload: b"",
            port: 7946,
            relay_factor: 0,
            source_node: "node-00009".into(),
            timeout: 1_000_000_000,
            extensions: Default::default(),
        }
        .encode(out);
    })
}

fn sealed(envelope: &Envelope, messages: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut rng = StdRng::seed_from_u64(1);
    let mut packets = Vec::new();
    let sealed = envelope.seal_packets(messages, 0, &mut rng, |packet| packets.push(packet));
    sealed.unwrap();
    packets
}

fn packets(messages: impl Iterator<Item = Vec<u8>>) -> Vec<Vec<u8>> {
    let mut config = EnvelopeConfig::default();
    config.compress = false;
    let envelope = Envelope::new(config);
    let messages: Vec<_> = messages.collect();
    let packets = messages.chunks(PER_PACKET);
    packets
        .flat_map(|messages| sealed(&envelope, messages))
        .collect()
}

/// A node that knows `count` other members.
fn members(count: usize) -> Serf {
    let mut serf = gossip::member(EnvelopeConfig::default());
    let alives = (0..count).map(|at| alive(&format!("node-{at:05}"), at, 1));
    gossip::take_packets(&mut serf, &packets(alives));
    serf
}

/// Sends `count` messages to a node that knows no other members.
fn each(count: usize, message: impl Fn(usize) -> Vec<u8>) {
    let mut serf = gossip::member(EnvelopeConfig::default());
    let packets = packets((0..count).map(message));
    measured_of(&mut serf, &mut |serf| gossip::take_packets(serf, &packets));
}

/// Sends one message per member to a node that knows `count` members.
fn among(count: usize, message: impl Fn(usize) -> Vec<u8>) {
    let mut serf = members(count);
    let packets = packets((0..count).map(message));
    measured_of(&mut serf, &mut |serf| gossip::take_packets(serf, &packets));
}

fn compressed(count: usize, byte: impl Fn(usize) -> u8) {
    let mut serf = gossip::serf(EnvelopeConfig::default());
    let message = [vec![8], (0..count).map(byte).collect()].concat();
    let packets = sealed(&Envelope::new(EnvelopeConfig::default()), &[message]);
    measured_of(&mut serf, &mut |serf| {
        for _ in 0..10 {
            gossip::take_packets(serf, &packets);
        }
    });
}
