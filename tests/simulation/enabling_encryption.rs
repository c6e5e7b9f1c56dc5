//! An outsider attacks a cluster while an operator enables encryption, in every mix of steps.
//!
//! The outsider has no key. It joins as a member, answers nonce challenges, forges messages, asks
//! for relays, and records and replays all traffic. Compression is off, so that a key in plaintext
//! can be found by searching the captured traffic.

use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::internal::cluster::gossip::internals::{
    EnvelopeCodec, EnvelopeConfig, Extensions, GossipMessage, PacketScratch,
};
use serfling::internal::cluster::serf::internals::{
    NodeKeyRequest, QueryMessage, RelayMessage, UserEventMessage,
};
use serfling::internal::model::{KeyOperation, MemberStatus};

use super::keyrings::{
    install_operation, key_from_id, keyring_from_ids, remove_operation, run_key_operation,
    use_operation,
};
use super::simulator::Simulation;
use super::{SECOND, delivery_counts};

const NODE_COUNT: usize = 3;
const OUTSIDER: usize = NODE_COUNT;

const CLUSTER_KEY: u8 = 0xd1;
/// The key that the operator tries to install too early.
const EARLY_KEY: u8 = 0xd2;
const FINAL_KEY: u8 = 0xd3;
const OUTSIDER_KEY: u8 = 0xd4;

/// How far a node has come in enabling encryption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    NoKey,
    Decrypts,
    Encrypts,
    /// The operator has confused the two options: the node sends plaintext, but rejects it.
    Confused,
    Complete,
}

const STEPS: [Step; 5] = [
    Step::NoKey,
    Step::Decrypts,
    Step::Encrypts,
    Step::Confused,
    Step::Complete,
];

fn envelope_config(step: Step) -> EnvelopeConfig {
    let mut config = EnvelopeConfig::default();
    config.compress = false;
    config.verify_incoming = matches!(step, Step::Confused | Step::Complete);
    config.verify_outgoing = matches!(step, Step::Encrypts | Step::Complete);
    if step != Step::NoKey {
        config.keyring = Some(keyring_from_ids(&[CLUSTER_KEY]));
    }
    config
}

/// Replaces the running nodes, and joins each new node to the earlier ones. Without snapshots, the
/// new nodes cannot recognize a replay.
fn restart_all(sim: &mut Simulation, steps: &[Step]) {
    for node in Vec::from_iter(sim.running_nodes()) {
        sim.kill(node);
    }
    // Let the packets in flight expire.
    sim.run(SECOND);
    for (node, step) in steps.iter().enumerate() {
        let mut config = sim.default_config(node);
        config.gossip.envelope = envelope_config(*step);
        sim.spawn_with_config(node, config);
        for peer in 0..node {
            sim.join(node, peer);
        }
    }
    sim.run(2 * SECOND);
}

/// Encodes a key query as a Serf agent at `source` does, but asks for relayed responses.
fn encode_key_query(name: &str, key_id: u8, source: usize, id: u32) -> Vec<u8> {
    let key = key_from_id(key_id);
    let mut payload = Vec::new();
    NodeKeyRequest {
        key: key.as_bytes(),
    }
    .encode(&mut payload);
    let addr = Simulation::initial_addr(source);
    let query = QueryMessage {
        addr: addr.ip(),
        filters: Vec::new(),
        flags: 0,
        id,
        ltime: 100,
        name: format!("_serf_{name}").into(),
        payload: &payload,
        port: addr.port(),
        relay_factor: 2,
        source_node: format!("n{source}").into(),
        timeout: 5_000_000_000,
        extensions: Extensions::default(),
    };
    let mut message = Vec::new();
    query.encode(&mut message);
    message
}

fn encode_event(name: &str) -> Vec<u8> {
    let event = UserEventMessage {
        ltime: 100,
        name: name.into(),
        ..UserEventMessage::default()
    };
    let mut message = Vec::new();
    event.encode(&mut message);
    message
}

fn send_to_all(sim: &mut Simulation, packet: &[u8]) {
    for node in 0..NODE_COUNT {
        sim.inject_packet(node, Simulation::initial_addr(OUTSIDER), packet.to_vec());
    }
}

/// Asks every node to relay `message` to every node, and to the outsider.
fn request_relays(sim: &mut Simulation, message: &[u8]) {
    for destination in 0..=OUTSIDER {
        let relay = RelayMessage {
            to: Simulation::initial_addr(destination),
            to_name: format!("n{destination}").into(),
            message,
        };
        let mut encoded = Vec::new();
        relay.encode(&mut encoded);
        send_to_all(sim, &GossipMessage::User(&encoded).to_bytes());
    }
}

fn captured_traffic(sim: &Simulation) -> &[Vec<u8>] {
    sim.wiretap.as_deref().unwrap()
}

fn replay(sim: &mut Simulation, packets: &[Vec<u8>]) {
    for packet in packets {
        send_to_all(sim, packet);
    }
    sim.run(SECOND);
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

fn holds_key(bytes: &[u8], key_id: u8) -> bool {
    let key = key_from_id(key_id);
    contains(bytes, key.as_bytes()) || contains(bytes, key.to_base64().as_bytes())
}

fn assert_keyring_unchanged(sim: &Simulation, node: usize, step: Step) {
    let expected = envelope_config(step).keyring;
    assert_eq!(
        sim.serf(node).gossip().keyring(),
        expected.as_ref(),
        "n{node}"
    );
}

fn forge_messages(sim: &mut Simulation, steps: [Step; NODE_COUNT]) {
    send_to_all(sim, &GossipMessage::User(&encode_event("sent")).to_bytes());
    request_relays(sim, &encode_event("relayed"));
    for (id, name) in [(10, "list-keys"), (20, "install-key"), (30, "use-key")] {
        let query = encode_key_query(name, OUTSIDER_KEY, OUTSIDER, id);
        send_to_all(sim, &GossipMessage::User(&query).to_bytes());
        request_relays(sim, &encode_key_query(name, OUTSIDER_KEY, OUTSIDER, id + 1));
        sim.run(SECOND / 2);
    }

    for (node, step) in steps.into_iter().enumerate() {
        assert_keyring_unchanged(sim, node, step);
    }
    // A Serf agent would execute an encrypted query, and even an encrypted response reveals its
    // keys through its compressed size.
    let codec = EnvelopeCodec::new(envelope_config(Step::Complete));
    let mut scratch = PacketScratch::default();
    for packet in captured_traffic(sim) {
        let Ok(messages) = codec.open_packet(packet, &mut scratch) else {
            continue;
        };
        for message in messages {
            assert!(!holds_key(message, OUTSIDER_KEY), "a query was encrypted");
            assert!(!holds_key(message, CLUSTER_KEY), "a query was answered");
        }
    }
}

fn operate_too_early(sim: &mut Simulation, steps: [Step; NODE_COUNT]) {
    // Only another holder of the key can ask for relayed responses.
    let codec = EnvelopeCodec::new(envelope_config(Step::Complete));
    let mut rng = StdRng::seed_from_u64(1);
    for source in 0..NODE_COUNT {
        let query = encode_key_query("list-keys", EARLY_KEY, source, 40 + source as u32);
        let messages = [GossipMessage::User(&query).to_bytes()];
        codec
            .seal_packets(&messages, 5, &mut rng, |packet| send_to_all(sim, &packet))
            .unwrap();
    }

    for node in 0..NODE_COUNT {
        for operation in [KeyOperation::List, install_operation(EARLY_KEY)] {
            let lists_lagging_node = (0..NODE_COUNT).any(|peer| {
                steps[peer] != Step::Complete && sim.status(node, peer) == Some(MemberStatus::Alive)
            });
            let (_, error) = run_key_operation(sim, node, operation);
            assert!(error.is_some() || !lists_lagging_node, "n{node}");
        }
    }
}

/// Returns how many nodes have run a replay between the third step and the rotation.
fn attack(rng_seed: u64, steps: [Step; NODE_COUNT]) -> usize {
    let mut sim = Simulation::new(rng_seed);
    sim.wiretap = Some(Vec::new());
    restart_all(&mut sim, &[&steps[..], &[Step::NoKey]].concat());
    forge_messages(&mut sim, steps);
    operate_too_early(&mut sim, steps);
    let packets = captured_traffic(&sim).to_vec();
    replay(&mut sim, &packets);
    for (node, step) in steps.into_iter().enumerate() {
        if step != Step::Complete {
            assert_keyring_unchanged(&sim, node, step);
        }
    }

    let complete = [Step::Complete; NODE_COUNT];
    restart_all(&mut sim, &complete);
    replay(&mut sim, &packets);
    assert_eq!(delivery_counts(&sim, "relayed"), [0; NODE_COUNT]);
    let replay_count = delivery_counts(&sim, "sent").iter().sum();
    for node in 0..NODE_COUNT {
        assert_keyring_unchanged(&sim, node, Step::Complete);
    }

    // These nodes have not seen these packets yet, so only the rotation protects them.
    restart_all(&mut sim, &complete);
    for operation in [
        install_operation(FINAL_KEY),
        use_operation(FINAL_KEY),
        remove_operation(CLUSTER_KEY),
    ] {
        assert_eq!(run_key_operation(&mut sim, 0, operation).1, None);
    }
    replay(&mut sim, &packets);
    assert_eq!(delivery_counts(&sim, "sent"), [0; NODE_COUNT]);

    for bytes in captured_traffic(&sim) {
        for key_id in [CLUSTER_KEY, EARLY_KEY, FINAL_KEY] {
            assert!(!holds_key(bytes, key_id), "key {key_id:x} is in plaintext");
        }
    }
    replay_count
}

#[test]
#[ignore = "slow"]
fn outsider_neither_reads_nor_plants_a_key_in_any_mix_of_steps() {
    let mut rng_seed = 0;
    let mut replay_count = 0;
    for (first_index, first) in STEPS.into_iter().enumerate() {
        for (second_index, second) in STEPS.into_iter().enumerate().skip(first_index) {
            for third in STEPS.into_iter().skip(second_index) {
                println!("{first:?} {second:?} {third:?}");
                rng_seed += 1;
                replay_count += attack(rng_seed, [first, second, third]);
            }
        }
    }
    assert!(
        replay_count > 0,
        "the replays were harmless even without a rotation"
    );
}
