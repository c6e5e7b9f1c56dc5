//! A deterministic discrete-event simulator that runs many nodes in one process. The same seed always produces the same run.
//!
//! Each node is a complete agent without sockets: the agent's `Program` around a [`Node`](serfling::node::Node). The world
//! executes its network, disk and child process commands after a delay, or drops them. Time jumps from one event to the next. A
//! process sleeps exactly until its `poll_timeout` unless an input arrives earlier. On each wakeup, the world checks that the
//! process has not slept on pending work or past a deadline.

#![allow(dead_code, reason = "each test binary uses only part of this module")]

#[path = "owner.rs"]
mod owner;
#[path = "streams.rs"]
mod streams;

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serfling::agent::config::Config;
use serfling::agent::program::Command;
use serfling::cluster::Cluster;
use serfling::log_ring::LogRing;
use serfling::model::{
    MemberStatus, NetworkCommand, NetworkEvent, Operation, OperationId, ResolveError, StreamId,
    TaskOutput,
};
use serfling::node::{Node as Glue, NodeEvent};
use serfling::reactor::ChildEvent;
use serfling::rpc::{self, SessionId, Sessions};
use serfling::serf::{FileCommand, Serf, SerfConfig};

use crate::agenda::Agenda;
use crate::disk::Disk;
use crate::network::Network;

pub(crate) use self::owner::Owner;
use self::streams::End;

/// The gossip port of all nodes.
const PORT: u16 = 7946;
/// The wall-clock time at which every simulation begins.
const WALL_CLOCK: Duration = Duration::from_secs(1_800_000_000);
/// The node number of the NAT router's address. No node runs there.
const ROUTER: usize = 800;
/// Capacity of the socket receive buffer of a paused process, in packets.
const MISSED_PACKETS_MAX: usize = 1000;
/// Maximum number of event loop iterations at one instant. Exceeding it indicates a livelock.
const TURNS_AT_ONCE_MAX: usize = 100_000;
/// The run time of a child process.
const CHILD_RUN_TIME: std::ops::Range<Duration> =
    Duration::from_millis(1)..Duration::from_millis(300);
/// Child processes respond to queries with this prefix.
const HANDLED_QUERY: &str = "h";
/// Probability that a packet to a dead address triggers an error at the sender.
const UNREACHABLE_ERROR_RATE: f64 = 0.3;

/// An input for a node.
#[derive(Debug)]
enum Delivery {
    Packet {
        from: SocketAddr,
        payload: Vec<u8>,
    },
    Unreachable(SocketAddr),
    /// An inbound connection. `stream` is its ID at the connecting node.
    Open {
        from: usize,
        stream: StreamId,
    },
    Opened(StreamId),
    Bytes(StreamId, Vec<u8>),
    Ended(StreamId, Option<String>),
    Refused(StreamId),
    Resolved(u64, Result<Vec<IpAddr>, ResolveError>),
    Computed(TaskOutput),
    /// A disk write has completed.
    Written(std::io::Result<()>),
    /// An event of a child process.
    Child(u64, ChildEvent),
}

impl Delivery {
    /// Whether the input is also delivered if the node has restarted since it was sent.
    const fn is_for_any(&self) -> bool {
        matches!(self, Self::Packet { .. } | Self::Open { .. })
    }
}

enum Item {
    /// An input for a node, and the run for which it was meant.
    Delivery(usize, u32, Delivery),
    /// A node's timers may be due.
    Turn(usize),
    /// A process's command that was held back.
    Command(usize, u32, NetworkCommand),
}

/// A simulated process.
pub(crate) struct Node {
    pub(crate) hub: Glue<Serf>,
    owner: Owner,
    /// The number of the node's run.
    pub(crate) run: u32,
    /// The events that the node has reported to its owner.
    pub(crate) told: Vec<NodeEvent>,
    /// Whether the process is suspended, so that it receives no input and its timers do not fire.
    pub(crate) paused: bool,
    missed: Vec<Delivery>,
    /// All inbound and outbound messages are delayed until this time. Timers keep firing.
    held_until: Option<Instant>,
    /// The time of the next scheduled event loop iteration.
    planned: Option<Instant>,
    /// The earliest deadline when the process went to sleep, and the component that set it.
    wanted: Option<(Instant, &'static str)>,
    /// Clients whose connections must be closed.
    pub(crate) closed: Vec<SessionId>,
    /// Whether the process was suspended since its last iteration, which excuses missed deadlines.
    stood: bool,
}

impl Node {
    /// The earliest deadline and its component. Each component is polled directly, to cross-check the code that combines their
    /// deadlines.
    fn wants_next(&self, now: Instant) -> Option<(Instant, &'static str)> {
        let (sessions, rpc) = (self.hub.sessions(), self.hub.rpc());
        let waits = sessions.has_ready().then_some(now);
        let parts = [
            (self.hub.cluster().poll_timeout(), "cluster"),
            (sessions.poll_timeout(), "clients"),
            (rpc.poll_timeout(), "RPC"),
            (waits, "clients' requests"),
            (self.owner.program.poll_timeout(), "program"),
        ];
        let wanted = parts
            .into_iter()
            .filter_map(|(at, part)| Some((at?.max(now), part)));
        wanted.min()
    }

    fn is_due(&self, now: Instant) -> bool {
        self.hub.has_work() || self.poll_timeout().is_some_and(|due| due <= now)
    }

    fn poll_timeout(&self) -> Option<Instant> {
        let hub = self.hub.poll_timeout().into_iter();
        hub.chain(self.owner.program.poll_timeout()).min()
    }

    /// The events since the last call.
    pub(crate) fn take_told(&mut self) -> Vec<NodeEvent> {
        self.owner.take_told()
    }
}

/// The simulated network and clock.
pub(crate) struct World {
    pub(crate) now: Instant,
    began: Instant,
    pub(crate) network: Network,
    pub(crate) rng: StdRng,
    nodes: Vec<Option<Box<Node>>>,
    /// Nodes with this number or higher belong to a second cluster and do not count as running members.
    pub(crate) strangers_from: usize,
    /// The disks by node. They outlive the processes.
    pub(crate) disks: HashMap<usize, Disk>,
    runs: HashMap<usize, u32>,
    /// For each node, the number of address changes and the last run before the latest change.
    moves: HashMap<usize, (u8, u32)>,
    /// Nodes that have taken over another node's address.
    placed: HashMap<usize, SocketAddr>,
    /// The address of a load balancer in front of some nodes.
    pub(crate) balancer: Option<(SocketAddr, Vec<usize>)>,
    agenda: Agenda<Item>,
    streams: HashMap<(usize, StreamId), End>,
    pub(crate) accepted: u64,
    /// Host names, each with the node that it points at.
    pub(crate) hosts: HashMap<&'static str, usize>,
    /// Number of name lookups.
    pub(crate) lookups: u64,
    /// Number of packets and connection attempts to addresses at which no node runs.
    pub(crate) unanswerable: u64,
    pub(crate) packets: u64,
    pub(crate) bytes: u64,
    /// A node that is played by the test itself. Packets sent to it are collected in `overheard` with their senders.
    pub(crate) outsider: Option<usize>,
    pub(crate) overheard: Vec<(usize, Vec<u8>)>,
    /// If set, the events of all nodes are collected here with timestamps, instead of per node.
    pub(crate) journal: Option<Vec<Told>>,
    /// If set, the periods from sending to arrival of all retransmitted stream data are collected here.
    pub(crate) stream_delays: Option<Vec<std::ops::Range<Instant>>>,
}

/// An event that a node has reported to its owner.
pub(crate) struct Told {
    pub(crate) at: Instant,
    pub(crate) node: usize,
    pub(crate) event: NodeEvent,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let now = Instant::now();
        Self {
            now,
            began: now,
            network: Network::new(),
            rng: StdRng::seed_from_u64(seed),
            nodes: Vec::new(),
            strangers_from: usize::MAX,
            disks: HashMap::new(),
            runs: HashMap::new(),
            moves: HashMap::new(),
            placed: HashMap::new(),
            balancer: None,
            agenda: Agenda::new(),
            streams: HashMap::new(),
            accepted: 0,
            hosts: HashMap::new(),
            lookups: 0,
            unanswerable: 0,
            packets: 0,
            bytes: 0,
            outsider: None,
            overheard: Vec::new(),
            journal: None,
            stream_delays: None,
        }
    }

    /// The address of a node that has never moved.
    pub(crate) fn addr(node: usize) -> SocketAddr {
        Self::addr_after(node, 0)
    }

    fn addr_after(node: usize, moves: u8) -> SocketAddr {
        let [.., a, b] = (node as u32 + 1).to_be_bytes();
        SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, moves, a, b)), PORT)
    }

    fn moves(&self, node: usize) -> u8 {
        self.moves.get(&node).map_or(0, |(moves, _)| *moves)
    }

    /// The current address of a node.
    pub(crate) fn address(&self, node: usize) -> SocketAddr {
        let placed = self.placed.get(&node).copied();
        placed.unwrap_or_else(|| Self::addr_after(node, self.moves(node)))
    }

    /// The source address that peers see for a node. Behind NAT, this is the router's address.
    fn seen_at(&self, node: usize) -> SocketAddr {
        if self.network.is_masked(node) {
            Self::addr(ROUTER)
        } else {
            self.address(node)
        }
    }

    /// Gives a stopped node an address that another node has released or is about to release.
    pub(crate) fn place(&mut self, node: usize, addr: SocketAddr) {
        assert!(self.get(node).is_none(), "n{node} runs");
        self.placed.insert(node, addr);
    }

    /// Gives a stopped node an address that has not been used lately.
    pub(crate) fn readdress(&mut self, node: usize) {
        assert!(self.get(node).is_none(), "n{node} runs");
        let moves = self.moves(node).wrapping_add(1);
        self.moves.insert(node, (moves, self.run_of(node)));
    }

    /// Whether a node runs at an address.
    pub(crate) fn runs_at(&self, addr: SocketAddr) -> bool {
        self.node_at(addr)
            .is_some_and(|node| self.get(node).is_some())
    }

    fn node_at(&self, to: SocketAddr) -> Option<usize> {
        if let Some((_, nodes)) = self.balancer.as_ref().filter(|(addr, _)| *addr == to) {
            // Round-robin could fall into step with periodic streams and always lead a node to itself, so the choice is hashed.
            let hash = (self.accepted + self.packets).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
            return Some(nodes[hash as usize % nodes.len()]);
        }
        if let Some((node, _)) = self.placed.iter().find(|(_, addr)| **addr == to) {
            return Some(*node);
        }
        let IpAddr::V4(ip) = to.ip() else {
            return None;
        };
        let [_, moves, a, b] = ip.octets();
        let node = usize::from(u16::from_be_bytes([a, b])).checked_sub(1)?;
        (self.moves(node) == moves && !self.placed.contains_key(&node)).then_some(node)
    }

    pub(crate) fn config(&mut self, node: usize) -> SerfConfig {
        let mut config = SerfConfig::new(format!("n{node}"), self.address(node));
        config.wall_clock = Some(WALL_CLOCK + (self.now - self.began));
        config
    }

    /// Starts a node with the default settings.
    pub(crate) fn spawn(&mut self, node: usize) {
        let config = self.config(node);
        self.spawn_with(node, config, rpc::Config::default(), Owner::config());
    }

    /// Starts a node with its files.
    pub(crate) fn spawn_from_disk(&mut self, node: usize) {
        let mut config = self.config(node);
        let disk = self.disks.entry(node).or_default();
        disk.configure(self.now, &mut config);
        self.spawn_with(node, config, rpc::Config::default(), Owner::config());
    }

    /// Starts this many nodes with their files, joins them to the first, and waits until the cluster is idle.
    pub(crate) fn start_from_disks(&mut self, count: usize) {
        for node in 0..count {
            self.spawn_from_disk(node);
            if node > 0 {
                self.join(node, 0);
            }
        }
        self.run_until(Duration::from_secs(90), Self::converged);
        // The snapshots are written by now.
        self.run(Duration::from_secs(1));
    }

    pub(crate) fn spawn_with(
        &mut self,
        node: usize,
        config: SerfConfig,
        rpc: rpc::Config,
        agent: Config,
    ) {
        let now = self.now;
        let random = StdRng::from_rng(&mut self.rng);
        let serf = Serf::new(now, config, random).expect("it starts");
        let sessions = Sessions::new(now, rpc, Arc::new(LogRing::new())).expect("it starts");
        let mut hub = Glue::new(now, serf, sessions);
        hub.enable_events();
        let owner = Owner::new(now, agent, &mut hub);
        let run = self.runs.entry(node).or_default();
        *run += 1;
        let process = Node {
            hub,
            owner,
            run: *run,
            told: Vec::new(),
            paused: false,
            missed: Vec::new(),
            held_until: None,
            planned: None,
            wanted: None,
            closed: Vec::new(),
            stood: false,
        };
        if self.nodes.len() <= node {
            self.nodes.resize_with(node + 1, || None);
        }
        self.nodes[node] = Some(Box::new(process));
        self.settle(node);
    }

    /// Kills a node.
    pub(crate) fn kill(&mut self, node: usize) {
        self.nodes[node] = None;
        self.end_streams(node);
    }

    /// Suspends a node's process until it is resumed.
    pub(crate) fn pause(&mut self, node: usize) {
        self.node(node).paused = true;
    }

    pub(crate) fn resume(&mut self, node: usize) {
        let process = self.node(node);
        process.paused = false;
        process.stood = true;
        let missed = std::mem::take(&mut process.missed);
        for delivery in missed {
            self.receive(node, delivery);
        }
        self.plan_turn(node);
    }

    /// Delays all messages from and to a node until `until`.
    pub(crate) fn hold(&mut self, node: usize, until: Instant) {
        self.node(node).held_until = Some(until);
    }

    /// Until when a node's messages are held back, if they are.
    fn held(&self, node: usize) -> Option<Instant> {
        let until = self.get(node)?.held_until?;
        (until > self.now).then_some(until)
    }

    pub(crate) fn node(&mut self, node: usize) -> &mut Node {
        self.get_mut(node).expect("it runs")
    }

    pub(crate) fn get_mut(&mut self, node: usize) -> Option<&mut Node> {
        self.nodes.get_mut(node)?.as_deref_mut()
    }

    pub(crate) fn get(&self, node: usize) -> Option<&Node> {
        self.nodes.get(node)?.as_deref()
    }

    pub(crate) fn serf(&self, node: usize) -> &Serf {
        self.get(node).expect("it runs").hub.cluster()
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = usize> + '_ {
        let running = |(node, process): (usize, &Option<_>)| process.as_ref().map(|_| node);
        let nodes = self.nodes.iter().take(self.strangers_from);
        nodes.enumerate().filter_map(running)
    }

    /// Number of open stream ends.
    pub(crate) fn streams(&self) -> usize {
        self.streams.len()
    }

    /// Number of running processes.
    pub(crate) fn count(&self) -> usize {
        self.running().count()
    }

    /// Calls a function with a node's cluster, and handles its outputs.
    pub(crate) fn with<R>(&mut self, node: usize, act: impl FnOnce(&mut Serf, Instant) -> R) -> R {
        let now = self.now;
        let result = self.node(node).hub.with_cluster(now, |serf| act(serf, now));
        self.settle(node);
        result
    }

    pub(crate) fn join(&mut self, node: usize, other: usize) -> OperationId {
        let addresses = vec![self.address(other).to_string()];
        let replay = false;
        self.with(node, |serf, now| {
            serf.start(now, Operation::Join { addresses, replay })
        })
    }

    /// Simulates a peer at `from` that pushes `greeting` to a node, and responds with `answer` when the node then connects to a
    /// member.
    pub(crate) fn tell_state(
        &mut self,
        node: usize,
        from: SocketAddr,
        greeting: &[u8],
        answer: &[u8],
    ) {
        let stream = StreamId::accepted(self.accepted);
        self.accepted += 1;
        self.with(node, |serf, now| {
            serf.handle_network(now, NetworkEvent::Accepted { stream, from });
            let bytes = greeting;
            serf.handle_network(now, NetworkEvent::Received { stream, bytes });
            while let Some(command) = serf.poll_network() {
                if let NetworkCommand::Connect { stream, .. } = command {
                    let (bytes, error) = (answer, None);
                    serf.handle_network(now, NetworkEvent::Connected { stream });
                    serf.handle_network(now, NetworkEvent::Received { stream, bytes });
                    serf.handle_network(now, NetworkEvent::Ended { stream, error });
                }
            }
        });
        self.turn(node);
    }

    /// The status of a member in a node's list.
    pub(crate) fn status(&self, node: usize, other: usize) -> Option<MemberStatus> {
        let name = format!("n{other}");
        let mut status = None;
        self.serf(node).visit_members(&mut |member| {
            if *member.name == *name {
                status = Some(member.status);
            }
        });
        status
    }

    /// Whether every running node reports this status for a member.
    pub(crate) fn all_believe(&self, other: usize, status: MemberStatus) -> bool {
        self.running()
            .all(|node| self.status(node, other) == Some(status))
    }

    /// Whether every running node sees exactly the running nodes as alive, with up-to-date member data.
    pub(crate) fn converged(&self) -> bool {
        self.disagreement().is_none()
    }

    /// Describes a node with a wrong view of a member, if any.
    pub(crate) fn disagreement(&self) -> Option<String> {
        let count = self.count();
        self.running().find_map(|node| {
            let mut alive = 0;
            let mut wrong = None;
            self.serf(node).visit_members(&mut |member| {
                let number = member.name[1..].parse().expect("a number");
                let right = match (self.get(number), member.status) {
                    (Some(process), MemberStatus::Alive) => {
                        alive += 1;
                        process.hub.cluster().local() == member
                    }
                    (Some(_), _) | (None, MemberStatus::Alive | MemberStatus::Leaving) => false,
                    (None, _) => true,
                };
                if !right {
                    wrong = Some(format!("n{node} sees {} as {}", member.name, member.status));
                }
            });
            wrong.or_else(|| {
                let known = |other: &usize| self.status(node, *other).is_some();
                let unknown = || self.running().filter(|other| !known(other));
                (alive != count).then(|| {
                    let unknown: Vec<_> = unknown().take(10).collect();
                    format!("n{node} knows {alive} living nodes of {count}, and not {unknown:?}")
                })
            })
        })
    }

    /// Advances the time.
    pub(crate) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.step(end).is_some() {}
        self.now = end;
    }

    /// Advances the time until a condition holds. Returns how long that took.
    pub(crate) fn run_until(&mut self, limit: Duration, holds: impl Fn(&Self) -> bool) -> Duration {
        let begin = self.now;
        while !holds(self) {
            assert!(
                self.now - begin < limit,
                "the condition was not met in time; membership: {:?}",
                self.disagreement()
            );
            self.run(Duration::from_millis(50));
        }
        self.now - begin
    }

    /// Handles the next event if it is due by `by`. Returns the affected node.
    pub(crate) fn step(&mut self, by: Instant) -> Option<usize> {
        let at = self.agenda.next().filter(|at| *at <= by)?;
        self.now = self.now.max(at);
        match self.agenda.pop(by)? {
            Item::Delivery(node, run, delivery) => {
                // Packets to a node's old address do not reach its new one.
                let moved = self
                    .moves
                    .get(&node)
                    .is_some_and(|(_, before)| run <= *before);
                let gone = self.run_of(node) != run && !delivery.is_for_any();
                if !moved && !gone {
                    self.receive(node, delivery);
                }
                Some(node)
            }
            Item::Turn(node) => {
                self.turn(node);
                Some(node)
            }
            Item::Command(node, run, command) => {
                if self.run_of(node) == run {
                    self.carry_out(node, command);
                }
                Some(node)
            }
        }
    }

    /// Runs the event loop of a node that has due timers or pending work.
    fn turn(&mut self, node: usize) {
        let now = self.now;
        let Some(process) = self.get_mut(node) else {
            return;
        };
        if process.planned.is_none_or(|planned| planned > now) {
            return;
        }
        process.planned = None;
        if process.paused {
            return;
        }
        self.assert_awake_in_time(node);
        let mut turns = 0;
        while let Some(process) = self.get_mut(node)
            && process.is_due(now)
        {
            process.hub.handle_timeout(now);
            process.owner.program.handle_timeout(now, &mut process.hub);
            process.hub.handle_ready(now);
            self.settle(node);
            turns += 1;
            assert!(
                turns < TURNS_AT_ONCE_MAX,
                "timers of n{node} fire without end"
            );
        }
        self.plan_turn(node);
    }

    /// Checks that a waking process has not slept on pending work or past a deadline.
    fn assert_awake_in_time(&mut self, node: usize) {
        let now = self.now;
        let Some(process) = self.get_mut(node) else {
            return;
        };
        let stood = std::mem::take(&mut process.stood);
        let hub = &mut process.hub;
        assert_eq!(hub.unmoved(), None, "n{node} slept on it");
        assert!(!hub.cluster().has_file(), "n{node} slept on a file");
        let wanted = process.wanted.take().filter(|_| !stood);
        if let Some((at, part)) = wanted {
            let late = now.saturating_duration_since(at);
            assert!(
                late.is_zero(),
                "n{node} slept {late:?} past a deadline of its {part}"
            );
        }
    }

    fn plan_turn(&mut self, node: usize) {
        let now = self.now;
        let Some(process) = self.get_mut(node).filter(|process| !process.paused) else {
            return;
        };
        process.wanted = process.wants_next(now);
        let at = if process.hub.has_work() {
            Some(now)
        } else {
            process.poll_timeout().map(|at| at.max(now))
        };
        if let Some(at) = at
            && process
                .planned
                .is_none_or(|planned| planned > at || planned < now)
        {
            process.planned = Some(at);
            self.agenda.plan(at, Item::Turn(node));
        }
    }

    fn receive(&mut self, node: usize, delivery: Delivery) {
        if let Some(until) = self.held(node) {
            self.deliver_at(node, until, delivery);
            return;
        }
        let now = self.now;
        let Some(process) = self.nodes.get_mut(node).and_then(Option::as_deref_mut) else {
            if let Delivery::Open { from, stream } = delivery {
                self.refuse(from, stream);
            }
            return;
        };
        if process.paused {
            // The kernel buffers a limited number of packets.
            let packet = matches!(delivery, Delivery::Packet { .. });
            if !packet || process.missed.len() < MISSED_PACKETS_MAX {
                process.missed.push(delivery);
            }
            return;
        }
        self.assert_awake_in_time(node);
        let process = self.node(node);
        let mut tell = |event: NetworkEvent<'_>| process.hub.handle_network(now, event);
        match delivery {
            Delivery::Packet { from, payload } => {
                let payload = &payload;
                tell(NetworkEvent::Packet { from, payload });
            }
            Delivery::Unreachable(to) => {
                let error = "connection refused".to_owned();
                tell(NetworkEvent::PacketFailed { to, error });
            }
            Delivery::Open { from, stream } => self.accept(node, from, stream),
            Delivery::Opened(stream) => tell(NetworkEvent::Connected { stream }),
            Delivery::Bytes(stream, bytes) => {
                let bytes = &bytes;
                tell(NetworkEvent::Received { stream, bytes });
            }
            Delivery::Ended(stream, error) => {
                tell(NetworkEvent::Ended { stream, error });
                self.streams.remove(&(node, stream));
            }
            Delivery::Refused(stream) => {
                tell(NetworkEvent::Refused { stream });
                self.streams.remove(&(node, stream));
            }
            Delivery::Resolved(request, result) => tell(NetworkEvent::Resolved { request, result }),
            Delivery::Computed(output) => tell(NetworkEvent::Computed(output)),
            Delivery::Written(result) => process
                .hub
                .with_cluster(now, |serf| serf.file_written(now, result)),
            Delivery::Child(number, event) => {
                process.hub.tell(NodeEvent::Child(number, event));
            }
        }
        self.settle(node);
    }

    /// Executes a node's commands until none are left.
    pub(crate) fn settle(&mut self, node: usize) {
        let now = self.now;
        while let Some(process) = self.nodes.get_mut(node).and_then(Option::as_deref_mut) {
            // Simulated clients poll for their own output.
            while process.hub.connections_mut().poll_dirty().is_some() {}
            while let Some(id) = process.hub.connections_mut().poll_close() {
                process.closed.push(id);
            }
            // These come first, as they may make the node send something.
            let file = process.hub.with_cluster(now, Serf::poll_file);
            let command = process.owner.react(now, &mut process.hub);
            let network = process.hub.poll_network();
            self.collect_node_events(node);
            let moved = command.is_some() || network.is_some() || file.is_some();
            if let Some(command) = command {
                self.execute_program_command(node, command);
            }
            if let Some(command) = network {
                match self.held(node) {
                    Some(until) => {
                        let command = Item::Command(node, self.run_of(node), command);
                        self.agenda.plan(until, command);
                    }
                    None => self.carry_out(node, command),
                }
            }
            if let Some(command) = file {
                self.write_file(node, command);
            }
            if !moved {
                break;
            }
        }
        self.plan_turn(node);
    }

    /// Moves a node's events to the journal if there is one, or else to the node's own list.
    fn collect_node_events(&mut self, node: usize) {
        let now = self.now;
        let Some(process) = self.nodes.get_mut(node).and_then(Option::as_deref_mut) else {
            return;
        };
        let told = process.take_told();
        match &mut self.journal {
            Some(journal) => journal.extend(told.into_iter().map(|event| Told {
                at: now,
                node,
                event,
            })),
            None => process.told.extend(told),
        }
    }

    /// Executes a file command. The result is reported immediately, or after a delay if the disk is slow.
    fn write_file(&mut self, node: usize, command: FileCommand) {
        let disk = self.disks.entry(node).or_default();
        let result = disk.carry_out(command);
        if disk.slow.is_zero() {
            let now = self.now;
            let written = |serf: &mut Serf| serf.file_written(now, result);
            self.node(node).hub.with_cluster(now, written);
        } else {
            let delay = self.rng.random_range(Duration::ZERO..=disk.slow);
            self.deliver(node, delay, Delivery::Written(result));
        }
    }

    /// Executes a command of the agent's `Program`. A child process runs for a random time. For a query with the `HANDLED_QUERY`
    /// prefix, it prints the query name and the node name.
    fn execute_program_command(&mut self, node: usize, command: Command) {
        if let Command::StartChild(spec) = command {
            let variable = |(name, value): &(String, String)| {
                (name == "SERF_QUERY_NAME").then(|| value.clone())
            };
            let query = spec.environment.iter().find_map(variable);
            let takes = self.rng.random_range(CHILD_RUN_TIME);
            if let Some(query) = query.filter(|query| query.starts_with(HANDLED_QUERY)) {
                let output = format!("{query} n{node}").into_bytes();
                let print = Delivery::Child(spec.number, ChildEvent::Output(output));
                self.deliver(node, takes, print);
            }
            for end in [ChildEvent::Exited(Ok(())), ChildEvent::Closed] {
                self.deliver(node, takes, Delivery::Child(spec.number, end));
            }
        }
    }

    fn carry_out(&mut self, node: usize, command: NetworkCommand) {
        if let NetworkCommand::SendPacket { to, .. } | NetworkCommand::Connect { to, .. } = &command
        {
            self.unanswerable += u64::from(!self.runs_at(*to));
        }
        match command {
            NetworkCommand::SendPacket { to, payload } => self.send(node, to, payload),
            NetworkCommand::Resolve { request, host } => {
                self.lookups += 1;
                let alias = self.hosts.get(&*host);
                let host = alias.map_or(host, |node| format!("host-{node}"));
                // Node N has the host name `host-N`. A name such as `host-0+1` resolves to several addresses.
                let numbers = host.strip_prefix("host-").unwrap_or_default().split('-');
                let address = |text: &str| Ok(self.address(text.parse()?).ip());
                let result: Result<_, std::num::ParseIntError> = numbers.map(address).collect();
                let result = result.map_err(|_| ResolveError::NoSuchHost(host));
                self.deliver(
                    node,
                    self.network.delay.1,
                    Delivery::Resolved(request, result),
                );
            }
            NetworkCommand::Compute(task) => {
                self.deliver(node, self.network.delay.1, Delivery::Computed(task.run()));
            }
            NetworkCommand::Connect { stream, to } => self.connect(node, stream, to),
            NetworkCommand::Write { stream, bytes } => self.write(node, stream, &bytes),
            NetworkCommand::Close { stream } => {
                self.end_stream(node, stream, None);
                self.deliver(node, self.network.delay.1, Delivery::Ended(stream, None));
            }
            NetworkCommand::Reset { stream } => {
                let reset = Some("connection reset by peer".to_owned());
                self.end_stream(node, stream, reset);
            }
        }
    }

    fn send(&mut self, node: usize, to: SocketAddr, payload: Vec<u8>) {
        self.packets += 1;
        self.bytes += payload.len() as u64;
        let from = self.seen_at(node);
        let Some(other) = self.reachable(node, to) else {
            return;
        };
        if !self.network.packets_pass(node, other) {
            return;
        }
        if self.outsider == Some(other) {
            self.overheard.push((node, payload));
            return;
        }
        if self.get(other).is_none() {
            if self.rng.random::<f64>() < UNREACHABLE_ERROR_RATE {
                self.deliver(node, self.network.delay.1, Delivery::Unreachable(to));
            }
            return;
        }
        for delay in self.network.arrivals(&mut self.rng) {
            let mut payload = payload.clone();
            self.network.touch(&mut self.rng, &mut payload);
            self.deliver(other, delay, Delivery::Packet { from, payload });
        }
    }

    /// Sends a packet from an address without a node. It always arrives.
    pub(crate) fn inject(&mut self, node: usize, from: SocketAddr, payload: Vec<u8>) {
        self.deliver(
            node,
            self.network.delay.0,
            Delivery::Packet { from, payload },
        );
    }

    fn reachable(&self, node: usize, to: SocketAddr) -> Option<usize> {
        self.node_at(to)
            .filter(|other| self.network.passes(node, *other))
    }

    fn deliver(&mut self, node: usize, delay: Duration, delivery: Delivery) {
        self.deliver_at(node, self.now + delay, delivery);
    }

    fn deliver_at(&mut self, node: usize, at: Instant, delivery: Delivery) {
        let item = Item::Delivery(node, self.run_of(node), delivery);
        self.agenda.plan(at, item);
    }

    /// The number of a node's current or last run.
    fn run_of(&self, node: usize) -> u32 {
        self.runs.get(&node).copied().unwrap_or_default()
    }
}
