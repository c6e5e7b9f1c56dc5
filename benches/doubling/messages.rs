//! Doubling cases for gossip packets, scaled by the number or size of their messages.
//!
//! Each case consists of a name, a base size and a workload. The workload runs with `n` set to the base size and
//! to twice that size, and its cost must grow at most linearly.

use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::cluster::Cluster;
use serfling::gossip::internals::{
    Ack, EncryptionKey, EnvelopeCodec, EnvelopeConfig, GossipMessage, Keyring, MembershipUpdate,
    Ping, ProtocolVersions,
};
use serfling::model::{KeyOperation, Operation};
use serfling::serf::Serf;
use serfling::serf::internals::{
    FLAG_ACK, JoinMessage, LeaveMessage, NodeKeyResponse, QueryMessage, QueryResponseMessage,
    RelayMessage, UserEventMessage, encode_node_filter, encode_tag_filter,
};

use crate::{Case, gossip, measure_serf};

/// Number of messages that are combined into one compound packet.
const MESSAGES_PER_PACKET: usize = 20;
/// memberlist's type byte for an alive message.
const ALIVE_TYPE: u8 = 4;
/// memberlist's type byte for a user message, which carries a Serf message.
const USER_TYPE: u8 = 8;
/// A type byte that no message uses.
const INVALID_TYPE: u8 = 99;

pub(crate) const CASES: &[Case] = &[
    ("pings", 400, |n| {
        let (seq, node) = (1, "me");
        measure_messages(n, |_| {
            let ping_template = Ping::default();
            GossipMessage::Ping(Ping {
                seq,
                node: node.into(),
                ..ping_template
            })
            .to_bytes()
            .to_vec()
        });
    }),
    ("indirect-pings", 400, |n| {
        measure_messages(n, |i| {
            GossipMessage::IndirectPing(Ping {
                seq: i as u32,
                target: Some(gossip::node_addr(5).ip()),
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
        measure_messages(n, |i| {
            GossipMessage::Ack(Ack::new(i as u32, payload))
                .to_bytes()
                .to_vec()
        });
    }),
    ("nacks", 1000, |n| {
        measure_messages(n, |i| GossipMessage::Nack(i as u32).to_bytes().to_vec());
    }),
    ("alive-new-members", 1000, |n| {
        measure_messages(n, |i| encode_alive(&format!("node-{i:05}"), i, 1));
    }),
    // Alive messages with a higher incarnation, which update known members.
    ("alive-updates", 1000, |n| {
        measure_messages_per_member(n, |i| encode_alive(&format!("node-{i:05}"), i, 2));
    }),
    ("alive-duplicates", 1000, |n| {
        measure_messages_per_member(n, |i| encode_alive(&format!("node-{i:05}"), i, 1));
    }),
    ("suspects", 500, |n| {
        measure_messages_per_member(n, |i| {
            let (node, from, incarnation) = (&*format!("node-{i:05}"), "node-00000", 1);
            GossipMessage::Update(MembershipUpdate::suspect(node, incarnation, from))
                .to_bytes()
                .to_vec()
        });
    }),
    ("deads", 1000, |n| {
        measure_messages_per_member(n, |i| {
            let (node, from, incarnation) = (&*format!("node-{i:05}"), "node-00000", 1);
            GossipMessage::Update(MembershipUpdate::dead(node, incarnation, from))
                .to_bytes()
                .to_vec()
        });
    }),
    // Runs the timers until every suspected member has been declared dead.
    ("suspicion-timeouts", 300, |n| {
        let mut serf = serf_with_members(n);
        let suspects = (0..n).map(|i| {
            let (node, from, incarnation) = (&*format!("node-{i:05}"), "node-00000", 1);
            GossipMessage::Update(MembershipUpdate::suspect(node, incarnation, from))
                .to_bytes()
                .to_vec()
        });
        gossip::receive_packets(&mut serf, &batch_into_packets(suspects));
        let mut now = gossip::frozen_now();
        let end = now + Duration::from_secs(600);
        let mut run_timers = |serf: &mut Serf| {
            while let Some(deadline) = serf.poll_timeout().filter(|deadline| *deadline <= end) {
                now = deadline.max(now);
                serf.handle_timeout(now);
                while serf.poll_network().is_some() {}
                while serf.poll_output().is_some() {}
                if serf.gossip().live_count() == 1 {
                    return;
                }
            }
        };
        measure_serf(&mut serf, &mut run_timers);
    }),
    ("join-intents", 500, |n| {
        measure_messages_per_member(n, |i| {
            let node = &*format!("node-{i:05}");
            encode_serf_message(|out| {
                JoinMessage {
                    ltime: 5,
                    node: node.into(),
                    ..JoinMessage::default()
                }
                .encode(out)
            })
        });
    }),
    // Join intents for nodes that are not members.
    ("join-intents-non-members", 500, |n| {
        measure_messages(n, |i| {
            let node = &*format!("node-{i:05}");
            encode_serf_message(|out| {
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
        measure_messages_per_member(n, |i| {
            let (node, ltime, prune) = (&*format!("node-{i:05}"), 5, i % 2 == 0);
            encode_serf_message(|out| {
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
        measure_messages(n, |i| {
            let (ltime, name, payload, coalesce) =
                (1 + i as u64 / 20, &*format!("e{i}"), b"p", true);
            encode_serf_message(|out| {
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
        measure_messages(1, |_| {
            let (ltime, name, coalesce) = (1, "e", true);
            encode_serf_message(|out| {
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
    ("queries-received", 500, |n| {
        measure_messages(n, |i| encode_query(i, &[]))
    }),
    ("queries-with-filters", 500, |n| {
        let filter = encode_tag_filter("role", "^web-[0-9]+$");
        measure_messages(n, |i| encode_query(i, &[&filter]));
    }),
    ("query-filter-count", 200, |n| {
        let filter = encode_node_filter(&["me".to_owned()]);
        measure_messages(1, |i| encode_query(i, &vec![&filter[..]; n]));
    }),
    ("query-node-filter-length", 1000, |n| {
        let names: Vec<String> = (0..n).map(|i| format!("n{i}")).collect();
        let filter = encode_node_filter(&names);
        measure_messages(1, |i| encode_query(i, &[&filter]));
    }),
    ("query-tag-filter-length", 2000, |n| {
        let filter = encode_tag_filter("role", &"x".repeat(n));
        measure_messages(1, |i| encode_query(i, &[&filter]));
    }),
    // Responses to a query that this node never sent.
    ("unsolicited-responses", 1000, |n| {
        measure_messages(n, |i| {
            let from = &*format!("n{i}");
            encode_serf_message(|out| {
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
    // Query responses that this node is asked to forward to another node.
    ("relays", 500, |n| {
        measure_messages(n, |i| {
            let from = &*format!("n{i}");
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
            let (to, name, message) = (gossip::node_addr(7), "n7", &message[..]);
            encode_serf_message(|out| {
                RelayMessage {
                    to,
                    to_name: name.into(),
                    message,
                }
                .encode(out)
            })
        });
    }),
    ("invalid-message-types", 2000, |n| {
        measure_messages(n, |_| vec![INVALID_TYPE])
    }),
    // Alive messages that consist only of unknown fields.
    ("alive-unknown-fields", 5000, |n| {
        measure_messages(5, |_| {
            [&[ALIVE_TYPE][..], &gossip::encode_unknown_fields(n)].concat()
        });
    }),
    ("alive-tag-count", 50, |n| {
        // Serf's magic byte for tags, followed by a map 16 of `n` tags with two-letter names and empty values.
        let mut meta = vec![0xff, 0xde];
        meta.extend((n as u16).to_be_bytes());
        (0..n)
            .for_each(|i| meta.extend([0xa2, b'a' + (i / 26) as u8, b'a' + (i % 26) as u8, 0xa0]));
        measure_messages(200, |i| {
            let node = &*format!("node-{i:05}");
            let tagged_update = MembershipUpdate {
                meta: &meta,
                ..alive_update(node, i, 1)
            };
            GossipMessage::Update(tagged_update).to_bytes()
        });
    }),
    // A response to `list-keys` that contains `n` encryption keys.
    ("list-keys-response", 600, |n| {
        let mut serf = serf_with_members(1);
        let list_keys = Operation::Key(KeyOperation::List);
        serf.start(gossip::frozen_now(), list_keys);
        let (id, ltime) = gossip::poll_sent_query(&mut serf);
        let mut payload = Vec::new();
        let keys = (0..n).map(|i| format!("{i:044}")).collect();
        let (message, primary_key, result) = (String::new(), String::new(), true);
        NodeKeyResponse {
            persisted: None,
            keys,
            message,
            primary_key,
            result,
        }
        .encode(&mut payload);
        let response = encode_serf_message(|out| {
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
        let packets = batch_into_packets([response].into_iter());
        measure_serf(&mut serf, &mut |serf| {
            gossip::receive_packets(serf, &packets)
        });
    }),
    // Varied bytes that compress poorly, followed by zeros, which expand the most when decompressed.
    ("compressed-bytes", 15_000, |n| {
        measure_decompression(n, |i| (i * i % 251) as u8)
    }),
    ("compressed-zeros", 15_000, |n| {
        measure_decompression(n, |_| 0)
    }),
    // Packets that none of the keyring's `n` keys can decrypt, so that every key is tried.
    ("undecryptable-packets", 50, |n| {
        let build_keyring = |first: u32, count: u32| {
            let key =
                |number: u32| EncryptionKey::new(&[number.to_be_bytes(); 4].concat()).unwrap();
            let mut keyring = Keyring::new(key(first));
            for number in first..first + count {
                let _ = keyring.install(key(number));
            }
            keyring
        };
        let envelope_config = |keyring| {
            let mut config = EnvelopeConfig::default();
            config.keyring = Some(keyring);
            config.compress = false;
            config
        };
        let mut serf = gossip::new_serf(envelope_config(build_keyring(1, n as u32)));
        let foreign_envelope = EnvelopeCodec::new(envelope_config(build_keyring(1 << 20, 1)));
        let packets = seal_packets(&foreign_envelope, &[vec![USER_TYPE; 1000]]);
        measure_serf(&mut serf, &mut |serf| {
            for _ in 0..20 {
                gossip::receive_packets(serf, &packets);
            }
        });
    }),
];

/// Builds an alive update for `node` with the tag `role=web`. `index` selects its address.
fn alive_update(node: &str, index: usize, incarnation: u32) -> MembershipUpdate<'_> {
    MembershipUpdate {
        incarnation,
        node: node.into(),
        addr: Some(gossip::node_addr(1 + index as u32).ip()),
        port: 7946,
        meta: b"\xff\x81\xa4role\xa3web",
        versions: Some(ProtocolVersions::CURRENT),
        ..MembershipUpdate::default()
    }
}

fn encode_alive(node: &str, index: usize, incarnation: u32) -> Vec<u8> {
    GossipMessage::Update(alive_update(node, index, incarnation)).to_bytes()
}

/// Wraps the Serf message that `encode` writes in a memberlist user message.
fn encode_serf_message(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut message = Vec::new();
    encode(&mut message);
    GossipMessage::User(&message).to_bytes().to_vec()
}

/// Encodes a query that requests an ack. Every 20 queries share a Lamport time.
fn encode_query(index: usize, filters: &[&[u8]]) -> Vec<u8> {
    encode_serf_message(|out| {
        QueryMessage {
            addr: gossip::node_addr(9).ip(),
            filters: filters.to_vec(),
            flags: FLAG_ACK,
            id: index as u32,
            ltime: 1 + index as u64 / 20,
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

/// Combines `messages` into packets, applying the envelope's compression and encryption.
fn seal_packets(envelope: &EnvelopeCodec, messages: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut rng = StdRng::seed_from_u64(1);
    let mut packets = Vec::new();
    let result = envelope.seal_packets(messages, 0, &mut rng, |packet| packets.push(packet));
    result.unwrap();
    packets
}

/// Groups messages into uncompressed packets of up to `MESSAGES_PER_PACKET` messages.
fn batch_into_packets(messages: impl Iterator<Item = Vec<u8>>) -> Vec<Vec<u8>> {
    let mut config = EnvelopeConfig::default();
    config.compress = false;
    let envelope = EnvelopeCodec::new(config);
    let messages: Vec<_> = messages.collect();
    let batches = messages.chunks(MESSAGES_PER_PACKET);
    batches
        .flat_map(|batch| seal_packets(&envelope, batch))
        .collect()
}

/// Creates a node that knows `peer_count` other members.
fn serf_with_members(peer_count: usize) -> Serf {
    let mut serf = gossip::joined_serf(EnvelopeConfig::default());
    let alive_messages = (0..peer_count).map(|i| encode_alive(&format!("node-{i:05}"), i, 1));
    gossip::receive_packets(&mut serf, &batch_into_packets(alive_messages));
    serf
}

/// Measures a node without peers receiving `message_count` messages.
fn measure_messages(message_count: usize, make_message: impl Fn(usize) -> Vec<u8>) {
    let mut serf = gossip::joined_serf(EnvelopeConfig::default());
    let packets = batch_into_packets((0..message_count).map(make_message));
    measure_serf(&mut serf, &mut |serf| {
        gossip::receive_packets(serf, &packets)
    });
}

/// Measures a node with `peer_count` peers receiving one message about each peer.
fn measure_messages_per_member(peer_count: usize, make_message: impl Fn(usize) -> Vec<u8>) {
    let mut serf = serf_with_members(peer_count);
    let packets = batch_into_packets((0..peer_count).map(make_message));
    measure_serf(&mut serf, &mut |serf| {
        gossip::receive_packets(serf, &packets)
    });
}

/// Measures receiving a compressed user message of `len` bytes ten times.
fn measure_decompression(len: usize, byte_at: impl Fn(usize) -> u8) {
    let mut serf = gossip::new_serf(EnvelopeConfig::default());
    let message = [vec![USER_TYPE], (0..len).map(byte_at).collect()].concat();
    let packets = seal_packets(&EnvelopeCodec::new(EnvelopeConfig::default()), &[message]);
    measure_serf(&mut serf, &mut |serf| {
        for _ in 0..10 {
            gossip::receive_packets(serf, &packets);
        }
    });
}
