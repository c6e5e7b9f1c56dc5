//! Simulates a cluster under attack by a non-member without the encryption key, a key holder, an RPC client, or a malicious
//! member. During the attack, queries and key operations must complete and memory must stay bounded. Afterwards, all live
//! members must be seen as alive.
//!
//! These runs are separate from the chaos simulation, which accounts for every failure, event and packet. That accounting is
//! impossible when messages are forged.

mod attacks;

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serfling::cluster::{Cluster, Output};
use serfling::gossip::internals::{EnvelopeConfig, Key, Keyring};
use serfling::model::{
    Event, KeyOperation, MemberEventKind, MemberStatus, Operation, OperationId, Outcome, QueryId,
    QueryRequest,
};
use serfling::node::NodeEvent;
use serfling::rpc::{self, Peer, Service, SessionId};

use crate::chaos::{Options, Summary};
use crate::world::{Owner, World};

use self::attacks::Attacker;

const SECOND: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(100);
/// Number of attacked nodes. A majority must ack each query despite packet loss.
const NODES: usize = 5;
/// Low limits, so that the attacks reach them.
const UNVERIFIED_MAX: usize = 64;
const UNVERIFIED_BYTES_MAX: usize = 256 * 1024;
const RECEIVED_MAX: usize = 64;
const ASKED_MAX: usize = 64;
/// Maximum number of attack messages per tick. The nodes rebroadcast many of them, as gossip capacity allows.
const ATTACKS_MAX: usize = 10;
/// Time limit for recovery after the attack: suspicions and some push/pulls.
const SIEGE_RECOVERY_MAX: Duration = Duration::from_secs(300);

/// The attacker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Sends unencrypted packets to an encrypted cluster.
    Stranger,
    /// Sends packets that all nodes accept.
    Insider,
    /// A member that acks pings and sends forged messages.
    Liar,
    /// A client on the RPC port.
    Client,
}

struct Siege {
    world: World,
    rng: StdRng,
    options: Options,
    kind: Kind,
    attacker: Attacker,
    client: Option<(usize, SessionId)>,
    /// The bystander's current query, and the nodes that have acked it.
    asked: Option<(usize, QueryId, BTreeSet<String>)>,
    keys: Option<(usize, OperationId)>,
    asked_times: u64,
    /// Number of queries that a majority of nodes acked.
    answered: u64,
    lists_asked: u64,
    listed: u64,
    /// Whether the attack has ended and the cluster has recovered.
    over: bool,
}

/// Runs the simulation for one seed.
pub(crate) fn run(options: Options) -> Summary {
    let mut siege = Siege::new(options);
    siege.begin();
    // The rest of the run takes longer than the attack.
    let end = siege.world.now + options.time / 2;
    let mut ticks = 0_u32;
    while siege.world.now < end {
        siege.attack();
        if ticks.is_multiple_of(30) {
            siege.ask();
        }
        ticks += 1;
        siege.pass(TICK);
    }
    siege.rest();
    Summary {
        packets: siege.world.packets,
        bytes: siege.world.bytes,
        requests: siege.answered,
        records: siege.listed,
        ..Summary::default()
    }
}

impl Siege {
    fn new(options: Options) -> Self {
        let mut rng = StdRng::seed_from_u64(options.seed ^ 0x51e9e);
        let kinds = [Kind::Stranger, Kind::Insider, Kind::Liar, Kind::Client];
        let kind = kinds[(options.seed % 4) as usize];
        let encrypted = kind == Kind::Stranger || rng.random();
        let mut envelope = EnvelopeConfig::default();
        envelope.keyring = encrypted.then(|| Keyring::new(Key::new(&[7; 16]).expect("a key")));
        let mut world = World::new(options.seed);
        world.network.encrypted = encrypted;
        Self {
            attacker: Attacker::new(envelope.clone(), kind == Kind::Stranger, NODES),
            world,
            options,
            kind,
            client: None,
            asked: None,
            keys: None,
            asked_times: 0,
            answered: 0,
            lists_asked: 0,
            listed: 0,
            over: false,
            rng,
        }
    }

    fn begin(&mut self) {
        for node in 0..NODES {
            let mut config = self.world.config(node);
            config.gossip.envelope = self.attacker.envelope_config();
            config.gossip.unverified.count = UNVERIFIED_MAX;
            config.gossip.unverified.bytes = UNVERIFIED_BYTES_MAX;
            config.received_queries_max = RECEIVED_MAX;
            let mut rpc = rpc::Config::default();
            rpc.outbox_bytes_max = 128 * 1024;
            rpc.queries_max = ASKED_MAX;
            self.world.spawn_with(node, config, rpc, Owner::config());
            if node > 0 {
                self.world.join(node, 0);
            }
            self.pass(TICK);
        }
        self.world.run_until(90 * SECOND, World::converged);
        // By now all queries have ended.
        self.pass(10 * SECOND);
        if self.kind == Kind::Liar {
            self.world.outsider = Some(NODES);
            let alive = self.attacker.alive(1, b"");
            self.inject(0, &alive);
        }
        if self.kind == Kind::Client {
            let now = self.world.now;
            let hub = &mut self.world.node(0).hub;
            let id = hub.accept(now, Peer::Unix(1), Service::Rpc);
            self.client = Some((0, id));
            self.client_says(&attacks::hello());
        }
    }

    /// Sends a message to a node, spoofing a member's source address.
    fn inject(&mut self, node: usize, message: &[u8]) {
        let packet = self.attacker.seal(message);
        let from = World::addr(0);
        self.world.inject(node, from, packet);
    }

    fn attack(&mut self) {
        if self.kind == Kind::Client {
            let requests = attacks::requests(&mut self.rng);
            return self.client_says(&requests);
        }
        if self.kind == Kind::Liar {
            for (node, heard) in std::mem::take(&mut self.world.overheard) {
                for answer in self.attacker.answers(&mut self.rng, &heard) {
                    self.inject(node, &answer);
                }
            }
        }
        for _ in 0..self.rng.random_range(1..ATTACKS_MAX) {
            let node = self.rng.random_range(0..NODES);
            let message = self.attacker.message(&mut self.rng);
            self.inject(node, &message);
        }
    }

    /// Sends client input if the node is reading, and drains all output.
    fn client_says(&mut self, bytes: &[u8]) {
        let Some((node, id)) = self.client else {
            return;
        };
        let now = self.world.now;
        let mut gathered = rpc::GatherBuffer::default();
        let hub = &mut self.world.node(node).hub;
        if hub.connections().wants_read(id) {
            hub.handle_bytes(now, id, bytes);
        }
        loop {
            let pending = hub.connections().pending(id, &mut gathered).len();
            hub.connections_mut().handle_sent(id, pending);
            if pending == 0 && hub.connections_mut().handle_flushed(id) == rpc::Flushed::Keep {
                break;
            }
        }
        self.world.settle(node);
    }

    /// A bystander sends a query and lists the keys.
    fn ask(&mut self) {
        let node = self.rng.random_range(1..NODES);
        let mut request = QueryRequest::default();
        request.name = "bystander".to_owned();
        request.request_ack = true;
        request.timeout = Some(2 * SECOND);
        let query = self.world.with(node, |serf, now| serf.query(now, request));
        self.asked = Some((node, query.expect("it is small"), BTreeSet::new()));
        self.asked_times += 1;
        // With many spoofed members, a key operation waits a long time for responses.
        if self.keys.is_none() {
            let list = Operation::Key(KeyOperation::List);
            let operation_id = self.world.with(node, |serf, now| serf.start(now, list));
            self.keys = Some((node, operation_id));
            self.lists_asked += 1;
        }
    }

    /// Advances the time and checks everything that happens.
    fn pass(&mut self, time: Duration) {
        let end = self.world.now + time;
        while let Some(node) = self.world.step(end) {
            self.observe(node);
        }
        self.world.now = end;
        for node in 0..self.world.count() {
            self.observe(node);
            self.check_bounds(node);
        }
    }

    fn observe(&mut self, node: usize) {
        let Some(process) = self.world.get_mut(node) else {
            return;
        };
        let mut told = std::mem::take(&mut process.told);
        told.extend(process.take_told());
        for event in told {
            self.hear(node, event);
        }
        if let Some((at, id)) = self.client.filter(|(at, _)| *at == node) {
            let closed = self.world.node(at).closed.contains(&id);
            assert!(!closed, "a client that followed the protocol was closed");
        }
    }

    fn hear(&mut self, node: usize, event: NodeEvent) {
        match event {
            NodeEvent::Output(Output::Evicted { reason }) => panic!("n{node} is evicted: {reason}"),
            NodeEvent::Event(Event::Member(event)) if event.kind == MemberEventKind::Failed => {
                let lives = |name: &str| (0..NODES).any(|node| name == format!("n{node}"));
                let blamed = event.members.iter().any(|member| lives(&member.name));
                // If the nodes accept the attacker's messages, false claims appear until they are refuted.
                let believed = matches!(self.kind, Kind::Insider | Kind::Liar);
                assert!(
                    !blamed || believed,
                    "n{node} takes a living node for failed"
                );
            }
            NodeEvent::Output(Output::QueryAck { query, from }) => {
                if let Some((asker, asked, answered)) = &mut self.asked
                    && (*asker, *asked) == (node, query)
                {
                    answered.insert(from);
                }
            }
            NodeEvent::Output(Output::QueryDone { query }) => {
                let is_it = |(asker, asked, _): &mut (usize, QueryId, BTreeSet<String>)| {
                    (*asker, *asked) == (node, query)
                };
                if let Some((_, _, answered)) = self.asked.take_if(is_it) {
                    let nodes = (0..NODES).filter(|node| answered.contains(&format!("n{node}")));
                    let count = nodes.count();
                    self.answered += u64::from(count > NODES / 2);
                    assert!(
                        !self.over || count == NODES,
                        "n{node} hears of {count} nodes only, when all is over"
                    );
                }
            }
            NodeEvent::Output(Output::Completed {
                operation_id,
                outcome,
            }) => {
                if self
                    .keys
                    .take_if(|keys| *keys == (node, operation_id))
                    .is_some()
                    && let Outcome::Keys { report, .. } = outcome
                    && self.world.network.encrypted
                {
                    let heard = report.responses;
                    self.listed += u64::from(heard > NODES as u64 / 2);
                    assert!(
                        !self.over || heard == NODES as u64,
                        "{heard} nodes tell of their keys, when all is over"
                    );
                }
            }
            _ => {}
        }
    }

    /// Checks that a node's state stays within its bounds.
    fn check_bounds(&mut self, node: usize) {
        let process = self.world.node(node);
        let (serf, rpc) = (process.hub.cluster(), process.hub.sessions());
        let (held, clients) = (serf.gauges(), rpc.gauges());
        let unverified = serf.gossip().unverified();
        assert!(
            unverified <= UNVERIFIED_MAX,
            "n{node} knows {unverified} unverified nodes"
        );
        assert!(
            held.gossip.nodes <= UNVERIFIED_MAX + NODES + 1,
            "n{node}: {held:?}"
        );
        let queries = RECEIVED_MAX + 1024 + ASKED_MAX + 8;
        assert!(held.held <= queries + 1024, "n{node}: {held:?}");
        assert!(
            clients.active_queries as usize <= ASKED_MAX,
            "n{node}: {clients:?}"
        );
        assert!(held.gossip.relays <= 1024, "n{node}: {held:?}");
    }

    /// Ends the attack. Soon all live members must be seen as alive by every node.
    fn rest(&mut self) {
        self.client = None;
        if let Some(gone) = self.attacker.leave() {
            for node in 0..NODES {
                self.inject(node, &gone);
            }
        }
        let begin = self.world.now;
        while let Some(wrong) = self.disbelief() {
            let waited = self.world.now - begin;
            assert!(
                waited < SIEGE_RECOVERY_MAX,
                "the cluster did not recover: {wrong}"
            );
            self.pass(SECOND);
        }
        if self.options.trace {
            println!("{:?}: well after {:?}", self.kind, self.world.now - begin);
        }
        // The last query may still be open.
        let (asked, answered) = (self.asked_times - 1, self.answered);
        assert!(
            answered >= asked,
            "{answered} of {asked} queries were answered"
        );
        let (asked, listed) = (self.lists_asked - 1, self.listed);
        assert!(
            listed >= asked || !self.world.network.encrypted,
            "{listed} of {asked} lists of keys were answered"
        );
        // First wait until the attacker's messages have left the queues.
        self.pass(30 * SECOND);
        self.over = true;
        self.ask();
        self.pass(20 * SECOND);
        assert_eq!((&self.asked, self.keys), (&None, None), "it is not done");
    }

    /// Describes a node with a wrong view of a live member, if any.
    fn disbelief(&self) -> Option<String> {
        let pairs = (0..NODES).flat_map(|node| (0..NODES).map(move |other| (node, other)));
        let mut wrong = pairs
            .filter(|(node, other)| self.world.status(*node, *other) != Some(MemberStatus::Alive));
        let (node, other) = wrong.next()?;
        let status = self.world.status(node, other);
        Some(format!("n{node} sees n{other} as {status:?}"))
    }
}
