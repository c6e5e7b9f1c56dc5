//! Doubling cases for gossip packets, scaled by the number or size of their messages.
//!
//! A *doubling case* runs its workload with `n` set to a base size and then to twice that size. The instruction count
//! must grow at most linearly.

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
/// The incarnation number with which peers join. Only a higher one overrides a known alive message.
const FIRST_INCARNATION: u32 = 1;
/// The peer that reports other peers as suspect or dead.
const ACCUSER: &str = "node-00000";

pub(crate) const CASES: &[Case] = &[
    Case::new("pings", 400, |n| {
        measure_messages(n, |_| {
            GossipMessage::Ping(Ping {
                seq: 1,
                node: "me".into(),
                ..Ping::default()
            })
            .to_bytes()
        });
    }),
    Case::new("indirect-pings", 400, |n| {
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
        });
    }),
    Case::new("acks", 1000, |n| {
        measure_messages(n, |i| {
            GossipMessage::Ack(Ack::new(i as u32, b"")).to_bytes()
        });
    }),
    Case::new("nacks", 1000, |n| {
        measure_messages(n, |i| GossipMessage::Nack(i as u32).to_bytes());
    }),
    Case::new("alive-new-members", 1000, |n| {
        measure_messages(n, |i| encode_alive(i, FIRST_INCARNATION));
    }),
    // Alive messages with a higher incarnation, which update known members.
    Case::new("alive-updates", 1000, |n| {
        measure_messages_per_peer(n, |i| encode_alive(i, FIRST_INCARNATION + 1));
    }),
    Case::new("alive-duplicates", 1000, |n| {
        measure_messages_per_peer(n, |i| encode_alive(i, FIRST_INCARNATION));
    }),
    Case::new("suspects", 500, |n| {
        measure_messages_per_peer(n, |i| {
            GossipMessage::Update(MembershipUpdate::suspect(
                &peer_name(i),
                FIRST_INCARNATION,
                ACCUSER,
            ))
            .to_bytes()
        });
    }),
    Case::new("deads", 1000, |n| {
        measure_messages_per_peer(n, |i| {
            GossipMessage::Update(MembershipUpdate::dead(
                &peer_name(i),
                FIRST_INCARNATION,
                ACCUSER,
            ))
            .to_bytes()
        });
    }),
    // Runs the timers until every suspected member has been declared dead.
    Case::new("suspicion-timeouts", 300, |n| {
        let mut serf = serf_with_peers(n);
        let suspect_messages = (0..n).map(|i| {
            GossipMessage::Update(MembershipUpdate::suspect(
                &peer_name(i),
                FIRST_INCARNATION,
                ACCUSER,
            ))
            .to_bytes()
        });
        gossip::receive_packets(&mut serf, &batch_into_packets(suspect_messages));
        let mut now = gossip::frozen_now();
        let give_up_at = now + Duration::from_secs(600);
        let mut run_timers = |serf: &mut Serf| {
            while let Some(deadline) = serf
                .poll_timeout()
                .filter(|deadline| *deadline <= give_up_at)
            {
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
    // An intent is Serf's announcement that a node is joining or leaving.
    Case::new("join-intents", 500, |n| {
        measure_messages_per_peer(n, |i| {
            let node = &*peer_name(i);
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
    Case::new("join-intents-non-members", 500, |n| {
        measure_messages(n, |i| {
            let node = &*peer_name(i);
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
    Case::new("leaves", 500, |n| {
        measure_messages_per_peer(n, |i| {
            let node = &*peer_name(i);
            encode_serf_message(|out| {
                LeaveMessage {
                    ltime: 5,
                    node: node.into(),
                    prune: i % 2 == 0,
                }
                .encode(out)
            })
        });
    }),
    Case::new("user-events", 1000, |n| {
        measure_messages(n, |i| {
            let name = &*format!("e{i}");
            encode_serf_message(|out| {
                UserEventMessage {
                    ltime: 1 + i as u64 / 20,
                    name: name.into(),
                    payload: b"p",
                    coalesce: true,
                    ..UserEventMessage::default()
                }
                .encode(out)
            })
        });
    }),
    Case::new("user-event-payload", 15_000, |n| {
        let payload = vec![7; n];
        measure_messages(1, |_| {
            encode_serf_message(|out| {
                UserEventMessage {
                    ltime: 1,
                    name: "e".into(),
                    payload: &payload,
                    coalesce: true,
                    ..UserEventMessage::default()
                }
                .encode(out)
            })
        });
    }),
    Case::new("queries-received", 500, |n| {
        measure_messages(n, |i| encode_query(i, &[]))
    }),
    Case::new("queries-with-filters", 500, |n| {
        let filter = encode_tag_filter("role", "^web-[0-9]+$");
        measure_messages(n, |i| encode_query(i, &[&filter]));
    }),
    Case::new("query-filter-count", 200, |n| {
        let filter = encode_node_filter(&["me".to_owned()]);
        measure_messages(1, |i| encode_query(i, &vec![&filter[..]; n]));
    }),
    Case::new("query-node-filter-length", 1000, |n| {
        let names: Vec<String> = (0..n).map(|i| format!("n{i}")).collect();
        let filter = encode_node_filter(&names);
        measure_messages(1, |i| encode_query(i, &[&filter]));
    }),
    Case::new("query-tag-filter-length", 2000, |n| {
        let filter = encode_tag_filter("role", &"x".repeat(n));
        measure_messages(1, |i| encode_query(i, &[&filter]));
    }),
    // Responses to a query that this node never sent.
    Case::new("unsolicited-responses", 1000, |n| {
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
    Case::new("relays", 500, |n| {
        measure_messages(n, |i| {
            let from = &*format!("n{i}");
            let mut response = Vec::new();
            QueryResponseMessage {
                flags: 0,
                from: from.into(),
                id: 1,
                ltime: 1,
                payload: b"x",
                extensions: Default::default(),
            }
            .encode(&mut response);
            encode_serf_message(|out| {
                RelayMessage {
                    to: gossip::node_addr(7),
                    to_name: "n7".into(),
                    message: &response,
                }
                .encode(out)
            })
        });
    }),
    Case::new("invalid-message-types", 2000, |n| {
        measure_messages(n, |_| vec![INVALID_TYPE])
    }),
    // Alive messages that consist only of unknown fields.
    Case::new("alive-unknown-fields", 5000, |n| {
        measure_messages(5, |_| {
            [&[ALIVE_TYPE][..], &gossip::encode_unknown_fields(n)].concat()
        });
    }),
    Case::new("alive-tag-count", 50, |n| {
        // Serf's magic byte for tags, followed by a MessagePack map (0xde) of `n` tags with two-letter names and empty values.
        let mut meta = vec![0xff, 0xde];
        meta.extend((n as u16).to_be_bytes());
        (0..n)
            .for_each(|i| meta.extend([0xa2, b'a' + (i / 26) as u8, b'a' + (i % 26) as u8, 0xa0]));
        measure_messages(200, |i| {
            let node = &*peer_name(i);
            let tagged_update = MembershipUpdate {
                meta: &meta,
                ..alive_update(node, i, FIRST_INCARNATION)
            };
            GossipMessage::Update(tagged_update).to_bytes()
        });
    }),
    // A response to `list-keys` that contains `n` encryption keys.
    Case::new("list-keys-response", 600, |n| {
        let mut serf = serf_with_peers(1);
        let list_keys = Operation::Key(KeyOperation::List);
        serf.start(gossip::frozen_now(), list_keys);
        let gossip::SentQuery { id, ltime } = gossip::take_sent_query(&mut serf);
        let mut payload = Vec::new();
        // 44 characters is the length of a 32-byte key in base64.
        let keys = (0..n).map(|i| format!("{i:044}")).collect();
        NodeKeyResponse {
            persisted: None,
            keys,
            message: String::new(),
            primary_key: String::new(),
            result: true,
        }
        .encode(&mut payload);
        let response = encode_serf_message(|out| {
            QueryResponseMessage {
                flags: 0,
                from: "node-00000".into(),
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
    // Varied bytes, which compress poorly.
    Case::new("compressed-bytes", 15_000, |n| {
        measure_decompression(n, |i| (i * i % 251) as u8)
    }),
    // Zeros, which expand the most when decompressed.
    Case::new("compressed-zeros", 15_000, |n| {
        measure_decompression(n, |_| 0)
    }),
    // Packets that none of the keyring's `n` keys can decrypt, so that every key is tried.
    Case::new("undecryptable-packets", 50, |n| {
        let build_keyring = |first_index: u32, key_count: u32| {
            let build_key =
                |index: u32| EncryptionKey::new(&[index.to_be_bytes(); 4].concat()).unwrap();
            let mut keyring = Keyring::new(build_key(first_index));
            for index in first_index..first_index + key_count {
                let _ = keyring.install(build_key(index));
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
        let foreign_codec = EnvelopeCodec::new(envelope_config(build_keyring(1 << 20, 1)));
        let packets = seal_packets(&foreign_codec, &[vec![USER_TYPE; 1000]]);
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
        meta: gossip::ROLE_TAG_META,
        versions: Some(ProtocolVersions::CURRENT),
        ..MembershipUpdate::default()
    }
}

fn peer_name(index: usize) -> String {
    format!("node-{index:05}")
}

/// Encodes an alive message about the peer with this index.
fn encode_alive(index: usize, incarnation: u32) -> Vec<u8> {
    GossipMessage::Update(alive_update(&peer_name(index), index, incarnation)).to_bytes()
}

/// Wraps the Serf message that `encode` writes in a memberlist user message.
fn encode_serf_message(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut message = Vec::new();
    encode(&mut message);
    GossipMessage::User(&message).to_bytes()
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
fn seal_packets(codec: &EnvelopeCodec, messages: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut rng = StdRng::seed_from_u64(1);
    let mut packets = Vec::new();
    codec
        .seal_packets(messages, 0, &mut rng, |packet| packets.push(packet))
        .unwrap();
    packets
}

/// Groups messages into uncompressed packets of up to `MESSAGES_PER_PACKET` messages.
fn batch_into_packets(messages: impl Iterator<Item = Vec<u8>>) -> Vec<Vec<u8>> {
    let mut config = EnvelopeConfig::default();
    config.compress = false;
    let codec = EnvelopeCodec::new(config);
    let messages: Vec<_> = messages.collect();
    let batches = messages.chunks(MESSAGES_PER_PACKET);
    batches
        .flat_map(|batch| seal_packets(&codec, batch))
        .collect()
}

/// Creates a node that knows `peer_count` other members.
fn serf_with_peers(peer_count: usize) -> Serf {
    let mut serf = gossip::joined_serf(EnvelopeConfig::default());
    let alive_messages = (0..peer_count).map(|i| encode_alive(i, FIRST_INCARNATION));
    gossip::receive_packets(&mut serf, &batch_into_packets(alive_messages));
    serf
}

/// Measures a node without peers receiving `message_count` messages.
fn measure_messages(message_count: usize, encode_message: impl Fn(usize) -> Vec<u8>) {
    let mut serf = gossip::joined_serf(EnvelopeConfig::default());
    let packets = batch_into_packets((0..message_count).map(encode_message));
    measure_serf(&mut serf, &mut |serf| {
        gossip::receive_packets(serf, &packets)
    });
}

/// Measures a node with `peer_count` peers receiving one message about each peer.
fn measure_messages_per_peer(peer_count: usize, encode_message: impl Fn(usize) -> Vec<u8>) {
    let mut serf = serf_with_peers(peer_count);
    let packets = batch_into_packets((0..peer_count).map(encode_message));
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
