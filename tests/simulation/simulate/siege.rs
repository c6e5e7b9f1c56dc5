//! Simulates a cluster under sustained attack (the runner's `--siege` mode).
//!
//! The attacker is a non-member without the encryption key, a key holder, a malicious member, or an
//! RPC client. During the attack, legitimate queries and key operations must complete and memory
//! must stay bounded. Afterwards, every node must list all real members as alive.
//!
//! These runs are separate from the chaos simulation, which accounts for every failure, event and
//! packet. That accounting is impossible when messages are forged.

mod attacks;

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serfling::internal::cluster::Output;
use serfling::internal::cluster::gossip::internals::{EncryptionKey, EnvelopeConfig, Keyring};
use serfling::internal::model::{
    ClusterEvent, KeyOperation, MemberEventKind, MemberStatus, Operation, OperationId,
    OperationOutcome, QueryId, QueryKind, QueryParams,
};
use serfling::internal::server;
use serfling::internal::server::connections::{ClientAddr, ConnectionId, Service};
use serfling::internal::server::core::NodeEvent;

use crate::chaos::{ChaosOptions, ChaosSummary};
use crate::simulator::{AgentDriver, Simulation};

use self::attacks::Attacker;

const SECOND: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(100);
/// Legitimate requests are three seconds apart, so that each query times out before the next one
/// starts.
const TICKS_PER_LEGITIMATE_REQUEST: u32 = 30;
/// Number of attacked nodes. A majority must ack each query despite packet loss.
const NODE_COUNT: usize = 5;
/// Limits on members that have not yet acked a ping. They are set low so that the attacks reach
/// them.
const UNVERIFIED_NODES_MAX: usize = 64;
const UNVERIFIED_BYTES_MAX: usize = 256 * 1024;
/// Limits on the open queries that a node has received and sent, also set low.
const INBOUND_QUERIES_MAX: usize = 64;
const OUTBOUND_QUERIES_MAX: usize = 64;
/// Mirrors the node's separate limit on Serf's internal queries, such as key operations.
const INTERNAL_QUERIES_MAX: usize = 1024;
/// Upper bound on the indirect pings that a node may be relaying concurrently.
const RELAYS_MAX: usize = 1024;
/// The number of pending items that a node may hold in addition to its queries.
const OTHER_PENDING_ITEMS_MAX: usize = 1024 + 8;
/// Exclusive upper bound on the number of attack messages per tick. The nodes rebroadcast many of
/// them, as gossip capacity allows.
const ATTACKS_PER_TICK_MAX: usize = 10;
/// Time limit for recovery after the attack, long enough for suspicions to expire and for several
/// push/pulls.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);

/// The attacker's level of access.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AttackerKind {
    /// Sends unencrypted packets to an encrypted cluster.
    Keyless,
    /// Has the encryption key, if there is one, so all nodes accept its packets.
    KeyHolder,
    /// A member that acks pings and sends forged messages.
    MaliciousMember,
    /// A client on the RPC port.
    RpcClient,
}

/// A legitimate query that has not completed yet.
#[derive(Debug, PartialEq, Eq)]
struct PendingQuery {
    initiator: usize,
    id: QueryId,
    /// The names of the nodes that have acked the query.
    acks: BTreeSet<String>,
}

/// The state of one attack simulation: the cluster, the attacker, and the legitimate requests that
/// measure availability.
struct AttackRun {
    sim: Simulation,
    rng: StdRng,
    options: ChaosOptions,
    attacker_kind: AttackerKind,
    attacker: Attacker,
    /// The node and connection of the attacking RPC client, if there is one.
    attacker_connection: Option<(usize, ConnectionId)>,
    /// The bytes that the attacking RPC client has sent and its node has not read.
    attacker_socket: Vec<u8>,
    pending_query: Option<PendingQuery>,
    /// The `list-keys` operation in progress, and the node that started it.
    pending_key_listing: Option<(usize, OperationId)>,
    sent_query_count: u64,
    /// Number of queries that a majority of nodes acked.
    acked_query_count: u64,
    sent_listing_count: u64,
    /// Number of key listings to which a majority of nodes responded.
    completed_listing_count: u64,
    /// Whether the attack has ended and the cluster has recovered.
    has_recovered: bool,
}

/// Runs the attack simulation for one seed, which also selects the `AttackerKind`.
pub(crate) fn run(options: ChaosOptions) -> ChaosSummary {
    let mut attack_run = AttackRun::new(options);
    attack_run.start_cluster();
    // Attack for only half the time, because setup and recovery take longer than the attack.
    let attack_until = attack_run.sim.now + options.duration / 2;
    let mut tick_count = 0_u32;
    while attack_run.sim.now < attack_until {
        attack_run.attack_for_one_tick();
        if tick_count.is_multiple_of(TICKS_PER_LEGITIMATE_REQUEST) {
            attack_run.send_legitimate_requests();
        }
        tick_count += 1;
        attack_run.advance(TICK);
    }
    attack_run.stop_attack_and_recover();
    ChaosSummary {
        packets_sent: attack_run.sim.packets_sent,
        bytes_sent: attack_run.sim.bytes_sent,
        request_count: attack_run.acked_query_count,
        record_count: attack_run.completed_listing_count,
        ..ChaosSummary::default()
    }
}

impl AttackRun {
    fn new(options: ChaosOptions) -> Self {
        // XOR with an arbitrary constant, so that this generator's sequence differs from the
        // simulator's.
        let mut rng = StdRng::seed_from_u64(options.seed ^ 0x51e9e);
        let kinds = [
            AttackerKind::Keyless,
            AttackerKind::KeyHolder,
            AttackerKind::MaliciousMember,
            AttackerKind::RpcClient,
        ];
        let kind = kinds[(options.seed % 4) as usize];
        let is_encrypted = kind == AttackerKind::Keyless || rng.random();
        let mut envelope = EnvelopeConfig::default();
        envelope.keyring = is_encrypted.then(|| {
            Keyring::new(EncryptionKey::new(&[7; 16]).expect("the length is valid for AES"))
        });
        let mut sim = Simulation::new(options.seed);
        sim.network.is_encrypted = is_encrypted;
        Self {
            attacker: Attacker::new(envelope.clone(), kind, NODE_COUNT),
            sim,
            options,
            attacker_kind: kind,
            attacker_connection: None,
            attacker_socket: Vec::new(),
            pending_query: None,
            pending_key_listing: None,
            sent_query_count: 0,
            acked_query_count: 0,
            sent_listing_count: 0,
            completed_listing_count: 0,
            has_recovered: false,
            rng,
        }
    }

    /// Starts a converged cluster with low limits, then gives the attacker its access.
    fn start_cluster(&mut self) {
        for node in 0..NODE_COUNT {
            let mut config = self.sim.default_config(node);
            config.gossip.envelope = self.attacker.envelope_config();
            config.gossip.unverified_limits.count_max = UNVERIFIED_NODES_MAX;
            config.gossip.unverified_limits.bytes_max = UNVERIFIED_BYTES_MAX;
            config.received_queries_max = INBOUND_QUERIES_MAX;
            let mut rpc_config = server::Config::default();
            rpc_config.outbox_bytes_max = 128 * 1024;
            rpc_config.queries_max = OUTBOUND_QUERIES_MAX;
            self.sim
                .spawn_with(node, config, rpc_config, AgentDriver::default_config());
            if node > 0 {
                self.sim.join(node, 0);
            }
            self.advance(TICK);
        }
        self.sim.run_until(90 * SECOND, Simulation::is_converged);
        // Let any queries from startup complete.
        self.advance(10 * SECOND);
        if self.attacker_kind == AttackerKind::MaliciousMember {
            self.sim.attacker_node = Some(NODE_COUNT);
            // The attacker joins by announcing itself as alive.
            let alive = self.attacker.alive_message(1, b"");
            self.inject_forged(0, &alive);
        }
        if self.attacker_kind == AttackerKind::RpcClient {
            let now = self.sim.now;
            let core = &mut self.sim.process_mut(0).core;
            let connection_id = core.accept(now, ClientAddr::Unix(1), Service::Rpc);
            self.attacker_connection = Some((0, connection_id));
            self.send_client_bytes(&attacks::encode_handshake());
        }
    }

    /// Sends a message to a node, spoofing a member's source address.
    fn inject_forged(&mut self, node: usize, message: &[u8]) {
        let packet = self.attacker.seal(message);
        let from = Simulation::initial_addr(0);
        self.sim.inject_packet(node, from, packet);
    }

    /// Sends one batch of RPC requests or forged messages. A malicious member also replies to
    /// captured packets.
    fn attack_for_one_tick(&mut self) {
        if self.attacker_kind == AttackerKind::RpcClient {
            let requests = attacks::encode_expensive_requests(&mut self.rng);
            return self.send_client_bytes(&requests);
        }
        if self.attacker_kind == AttackerKind::MaliciousMember {
            for (node, packet) in std::mem::take(&mut self.sim.captured_packets) {
                for response in self.attacker.respond_to(&mut self.rng, node, &packet) {
                    self.inject_forged(node, &response);
                }
            }
        }
        for _ in 0..self.rng.random_range(1..ATTACKS_PER_TICK_MAX) {
            let node = self.rng.random_range(0..NODE_COUNT);
            let message = self.attacker.forge_random_message(&mut self.rng);
            self.inject_forged(node, &message);
        }
    }

    /// Sends bytes from the attacking RPC client if the node has read its earlier input, and
    /// discards all responses.
    fn send_client_bytes(&mut self, bytes: &[u8]) {
        let Some((node, connection_id)) = self.attacker_connection else {
            return;
        };
        let now = self.sim.now;
        let mut gather_buffer = server::connections::GatherBuffer::default();
        let core = &mut self.sim.process_mut(node).core;
        if self.attacker_socket.is_empty() {
            self.attacker_socket.extend_from_slice(bytes);
        }
        let mut socket = &self.attacker_socket[..];
        core.read_simulated_client(now, connection_id, &mut socket);
        self.attacker_socket = socket.to_vec();
        loop {
            let pending_len = core
                .connections()
                .next_write_bytes(connection_id, &mut gather_buffer)
                .len();
            core.connections_mut()
                .handle_sent(connection_id, pending_len);
            if pending_len == 0
                && core.connections_mut().handle_flushed(connection_id)
                    == server::connections::FlushAction::KeepOpen
            {
                break;
            }
        }
        self.sim.execute_pending_commands(node);
    }

    /// Sends a query and a key listing from a random node, to check that the cluster stays
    /// available.
    fn send_legitimate_requests(&mut self) {
        let node = self.rng.random_range(1..NODE_COUNT);
        let mut request = QueryParams::default();
        request.name = "bystander".to_owned();
        request.request_ack = true;
        request.timeout = Some(2 * SECOND);
        let query_result = self
            .sim
            .with_serf(node, |serf, now| serf.send(now, QueryKind::Query, request));
        self.pending_query = Some(PendingQuery {
            initiator: node,
            id: query_result.expect("the query is within the size limit"),
            acks: BTreeSet::new(),
        });
        self.sent_query_count += 1;
        // Run only one key operation at a time, because it can wait a long time for responses from
        // spoofed members.
        if self.pending_key_listing.is_none() {
            let list_keys = Operation::Key(KeyOperation::List);
            let operation_id = self
                .sim
                .with_serf(node, |serf, now| serf.start(now, list_keys));
            self.pending_key_listing = Some((node, operation_id));
            self.sent_listing_count += 1;
        }
    }

    /// Runs the simulation for `duration`, checking every event, and then asserts that each node's
    /// state is bounded.
    fn advance(&mut self, duration: Duration) {
        let deadline = self.sim.now + duration;
        while let Some(node) = self.sim.step(deadline) {
            self.drain_node_events(node);
        }
        self.sim.now = deadline;
        for node in 0..self.sim.running_count() {
            self.drain_node_events(node);
            self.assert_state_bounded(node);
        }
    }

    fn drain_node_events(&mut self, node: usize) {
        let Some(process) = self.sim.find_process_mut(node) else {
            return;
        };
        let events = std::mem::take(&mut process.app.events);
        for event in events {
            self.handle_node_event(node, event);
        }
        if let Some((client_node, connection_id)) = self.attacker_connection
            && client_node == node
        {
            let is_closed = self
                .sim
                .process_mut(client_node)
                .closed_connections
                .contains(&connection_id);
            assert!(!is_closed, "a client that followed the protocol was closed");
        }
    }

    /// Tracks the replies to legitimate requests, and panics on effects that this attacker must not
    /// be able to cause.
    fn handle_node_event(&mut self, node: usize, event: NodeEvent) {
        match event {
            NodeEvent::Output(Output::NameConflictLost { reason }) => {
                panic!("n{node} has lost a name conflict: {reason}")
            }
            NodeEvent::Event(ClusterEvent::Member(event))
                if event.kind == MemberEventKind::Failed =>
            {
                let is_real_node =
                    |name: &str| (0..NODE_COUNT).any(|node| name == format!("n{node}"));
                let reports_real_node = event
                    .members
                    .iter()
                    .any(|member| is_real_node(member.name()));
                // If the nodes accept the attacker's messages, forged membership updates take
                // effect until they are refuted.
                let accepts_forgeries = matches!(
                    self.attacker_kind,
                    AttackerKind::KeyHolder | AttackerKind::MaliciousMember
                );
                assert!(
                    !reports_real_node || accepts_forgeries,
                    "n{node} reported a live node as failed"
                );
            }
            NodeEvent::Output(Output::QueryAck { query, from }) => {
                if let Some(pending) = &mut self.pending_query
                    && (pending.initiator, pending.id) == (node, query)
                {
                    pending.acks.insert(from);
                }
            }
            NodeEvent::Output(Output::QueryDone { query }) => {
                let is_pending =
                    |pending: &mut PendingQuery| (pending.initiator, pending.id) == (node, query);
                if let Some(PendingQuery { acks, .. }) = self.pending_query.take_if(is_pending) {
                    let acking_nodes =
                        (0..NODE_COUNT).filter(|node| acks.contains(&format!("n{node}")));
                    let ack_count = acking_nodes.count();
                    if ack_count > NODE_COUNT / 2 {
                        self.acked_query_count += 1;
                    }
                    assert!(
                        !self.has_recovered || ack_count == NODE_COUNT,
                        "n{node} received only {ack_count} acks after recovery"
                    );
                }
            }
            NodeEvent::Output(Output::Completed {
                operation_id,
                outcome,
            }) => {
                if self.pending_key_listing != Some((node, operation_id)) {
                    return;
                }
                self.pending_key_listing = None;
                if let OperationOutcome::Keys { report, .. } = outcome
                    && self.sim.network.is_encrypted
                {
                    let response_count = report.response_count;
                    if response_count > NODE_COUNT as u64 / 2 {
                        self.completed_listing_count += 1;
                    }
                    assert!(
                        !self.has_recovered || response_count == NODE_COUNT as u64,
                        "only {response_count} nodes listed their keys after recovery"
                    );
                }
            }
            _ => {}
        }
    }

    /// Asserts that the attack has not grown a node's member, query and relay tables beyond their
    /// limits.
    fn assert_state_bounded(&mut self, node: usize) {
        let process = self.sim.process_mut(node);
        let serf = process.core.cluster();
        let sessions = process.core.sessions();
        let gauges = serf.gauges();
        let rpc_gauges = sessions.gauges();
        let unverified_count = serf.gossip().members().unverified_count();
        assert!(
            unverified_count <= UNVERIFIED_NODES_MAX,
            "n{node} knows {unverified_count} unverified nodes"
        );
        // The one additional node is the attacker, which may be a verified member.
        assert!(
            gauges.gossip.nodes <= UNVERIFIED_NODES_MAX + NODE_COUNT + 1,
            "n{node}: {gauges:?}"
        );
        // `pending_items` counts other pending work as well as queries.
        let queries_max = INBOUND_QUERIES_MAX + INTERNAL_QUERIES_MAX + OUTBOUND_QUERIES_MAX;
        assert!(
            gauges.pending_items <= queries_max + OTHER_PENDING_ITEMS_MAX,
            "n{node}: {gauges:?}"
        );
        assert!(
            rpc_gauges.active_queries as usize <= OUTBOUND_QUERIES_MAX,
            "n{node}: {rpc_gauges:?}"
        );
        assert!(gauges.gossip.relays <= RELAYS_MAX, "n{node}: {gauges:?}");
    }

    /// Stops the attack, and checks that the cluster recovers and that it stayed available
    /// throughout.
    fn stop_attack_and_recover(&mut self) {
        self.attacker_connection = None;
        let leave_message = self.attacker.leave_message();
        for node in 0..NODE_COUNT {
            self.inject_forged(node, &leave_message);
        }
        let stopped_at = self.sim.now;
        while let Some(problem) = self.find_unrecovered_member() {
            let elapsed = self.sim.now - stopped_at;
            assert!(
                elapsed < RECOVERY_TIMEOUT,
                "the cluster did not recover: {problem}"
            );
            self.advance(SECOND);
        }
        if self.options.trace {
            println!(
                "{:?}: recovered after {:?}",
                self.attacker_kind,
                self.sim.now - stopped_at
            );
        }
        // Exclude the last query and the last key operation, which may still be in progress.
        let sent = self.sent_query_count - 1;
        let acked = self.acked_query_count;
        assert!(
            acked >= sent,
            "{acked} of {sent} queries were acked by a majority"
        );
        let sent = self.sent_listing_count - 1;
        let completed = self.completed_listing_count;
        assert!(
            completed >= sent || !self.sim.network.is_encrypted,
            "{completed} of {sent} key listings completed"
        );
        // Let the attacker's messages drain from the queues. After that, every node must respond to
        // legitimate requests.
        self.advance(30 * SECOND);
        self.has_recovered = true;
        self.send_legitimate_requests();
        self.advance(20 * SECOND);
        assert_eq!(
            (&self.pending_query, self.pending_key_listing),
            (&None, None),
            "requests are still pending"
        );
    }

    /// Describes a node that does not list one of the real members as alive, if any.
    fn find_unrecovered_member(&self) -> Option<String> {
        for node in 0..NODE_COUNT {
            for peer in 0..NODE_COUNT {
                let status = self.sim.status(node, peer);
                if status != Some(MemberStatus::Alive) {
                    return Some(format!("n{node} sees n{peer} as {status:?}"));
                }
            }
        }
        None
    }
}
