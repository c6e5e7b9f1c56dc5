//! A deterministic discrete-event simulator that runs many nodes in one process. The same seed always produces the
//! same result.
//!
//! Each node is a complete agent without sockets: an `AgentCore` that drives a `Node`. The simulator executes the
//! node's network, disk and child process commands after a simulated delay, or drops them. The clock jumps from one
//! event to the next. A process sleeps exactly until its `poll_timeout` unless an input arrives earlier. On each
//! wakeup, the simulator checks that the process did not go to sleep with work pending, and did not oversleep a
//! deadline.
//!
//! Nodes are identified by index, and node 3 is named `n3`. A *run* is the lifetime of one process of a node, from
//! start to kill. Each node's runs are numbered from 1.

#![allow(dead_code, reason = "each test binary uses only part of this module")]

#[path = "agent_driver.rs"]
mod agent_driver;
#[path = "streams.rs"]
mod streams;

use std::collections::HashMap;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serfling::agent::agent_core::AgentCommand;
use serfling::agent::config::Config;
use serfling::cluster::Cluster;
use serfling::log_ring::LogRing;
use serfling::model::{
    ComputeOutput, MemberStatus, NetworkCommand, NetworkEvent, Operation, OperationId,
    ResolveError, SocketError, StreamId,
};
use serfling::node::{Node, NodeEvent};
use serfling::reactor::ChildEvent;
use serfling::rpc::{self, SessionId, Sessions};
use serfling::serf::{FileCommand, Serf, SerfConfig};

use crate::disk::Disk;
use crate::event_queue::EventQueue;
use crate::network::Network;

pub(crate) use self::agent_driver::AgentDriver;
use self::streams::StreamEndpoint;

/// The gossip port of all nodes.
const GOSSIP_PORT: u16 = 7946;
/// The wall-clock time at which every simulation begins, as an offset from the Unix epoch.
const WALL_CLOCK_START: Duration = Duration::from_secs(1_800_000_000);
/// The node index from which the NAT router's address is derived. No process runs at this index.
const NAT_ROUTER_NODE: usize = 800;
/// Capacity of the socket receive buffer of a paused process, in packets.
const BUFFERED_PACKETS_MAX: usize = 1000;
/// Maximum number of event loop iterations at one instant. Exceeding it indicates a livelock.
const ITERATIONS_PER_INSTANT_MAX: usize = 100_000;
/// The range from which the run time of an event handler's child process is drawn.
const CHILD_RUN_TIME_RANGE: std::ops::Range<Duration> =
    Duration::from_millis(1)..Duration::from_millis(300);
/// Simulated event handlers produce a response only for queries whose name has this prefix.
pub(crate) const HANDLED_QUERY_PREFIX: &str = "h";
/// Probability that a packet to a stopped node triggers a "connection refused" error at the sender, as ICMP would.
const UNREACHABLE_ERROR_RATE: f64 = 0.3;
/// How often `run_until` checks its condition.
const CONDITION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Something that the simulated operating system delivers to a node: network traffic, or the result of an earlier
/// command.
#[derive(Debug)]
enum Input {
    Packet {
        from: SocketAddr,
        payload: Vec<u8>,
    },
    /// A packet to this address was rejected because no process listens there.
    Unreachable(SocketAddr),
    /// An inbound connection. `stream` is its ID at the connecting node.
    IncomingConnection {
        from: usize,
        stream: StreamId,
    },
    Connected(StreamId),
    Received(StreamId, Vec<u8>),
    /// A stream has closed, with an error if it did not close cleanly.
    Closed(StreamId, Option<SocketError>),
    /// A connection attempt was refused because no process listens at the address.
    Refused(StreamId),
    /// The result of the DNS lookup with this request ID.
    Resolved(u64, Result<Vec<IpAddr>, ResolveError>),
    /// The result of a CPU-intensive task that the node has offloaded from its event loop.
    Computed(ComputeOutput),
    /// A disk write has completed.
    FileWritten(std::io::Result<()>),
    /// Output or exit of the child process with this ID.
    Child(u64, ChildEvent),
}

impl Input {
    /// Whether the input is delivered even if the node has restarted since the input was sent. Packets and new
    /// connections reach whichever process is listening. All other inputs refer to state of the previous process.
    const fn survives_restart(&self) -> bool {
        matches!(self, Self::Packet { .. } | Self::IncomingConnection { .. })
    }
}

/// An entry in the simulator's event queue.
enum ScheduledEvent {
    /// An input arrives at a node. `run` is the run that was current when the input was sent.
    Input { node: usize, run: u32, input: Input },
    /// A node's timers may be due.
    Wakeup { node: usize },
    /// A network command that `delay_messages` has postponed is executed, unless `run` has exited.
    DelayedCommand {
        node: usize,
        run: u32,
        command: NetworkCommand,
    },
}

/// How often a node has moved to a new address, and when it last did.
#[derive(Clone, Copy)]
struct AddressChanges {
    count: u8,
    /// The node's last run at its previous address.
    last_run_before_move: u32,
}

/// One run of a node: the agent's state, plus what the simulator tracks about its scheduling.
pub(crate) struct Process {
    /// The sans-I/O core of the agent: the cluster protocol and the client sessions.
    pub(crate) core: Node<Serf>,
    driver: AgentDriver,
    /// How many times the node has been started, including this process.
    pub(crate) run_number: u32,
    /// The events that the node has emitted. Stays empty if the simulation has a `journal`.
    pub(crate) events: Vec<NodeEvent>,
    /// Whether the process is suspended, so that it receives no input and its timers do not fire.
    pub(crate) is_paused: bool,
    /// Inputs that arrived while the process was paused. They are delivered when it resumes.
    buffered_inputs: Vec<Input>,
    /// All inbound and outbound messages are delayed until this time. Timers keep firing.
    delayed_until: Option<Instant>,
    /// The time of the next scheduled event loop iteration.
    wakeup_at: Option<Instant>,
    /// The earliest deadline that was pending when the process went to sleep, and the name of the component that set
    /// it.
    sleep_deadline: Option<(Instant, &'static str)>,
    /// Client sessions that the node has asked to close. The test must disconnect them.
    pub(crate) closed_sessions: Vec<SessionId>,
    /// Whether the process was suspended since its last iteration, in which case it is allowed to have missed
    /// deadlines.
    was_paused: bool,
}

impl Process {
    /// Returns the earliest deadline and the name of the component that set it. Each component is polled directly,
    /// as a cross-check of the production code that combines their deadlines.
    fn earliest_deadline(&self, now: Instant) -> Option<(Instant, &'static str)> {
        let (sessions, rpc) = (self.core.sessions(), self.core.rpc());
        let queued_requests_deadline = sessions.has_queued_requests().then_some(now);
        let components = [
            (self.core.cluster().poll_timeout(), "cluster"),
            (sessions.poll_timeout(), "sessions"),
            (rpc.poll_timeout(), "RPC"),
            (queued_requests_deadline, "queued requests"),
            (self.driver.agent.poll_timeout(), "agent"),
        ];
        let deadlines = components
            .into_iter()
            .filter_map(|(deadline, component)| Some((deadline?.max(now), component)));
        deadlines.min()
    }

    /// Whether the event loop has pending work or an expired timer.
    fn is_due(&self, now: Instant) -> bool {
        self.core.has_pending_work() || self.poll_timeout().is_some_and(|deadline| deadline <= now)
    }

    fn poll_timeout(&self) -> Option<Instant> {
        let node_timeout = self.core.poll_timeout().into_iter();
        node_timeout.chain(self.driver.agent.poll_timeout()).min()
    }

    /// Takes the events that the node has emitted since the last call.
    pub(crate) fn take_events(&mut self) -> Vec<NodeEvent> {
        self.driver.take_events()
    }
}

/// A simulated cluster: its nodes and their disks, the network, and the clock.
///
/// A test starts nodes with `spawn`, acts on them through `with_serf`, and injects faults through `network`, `kill`
/// and `pause`. Time passes only in `run`, `run_until` and `step`.
pub(crate) struct Simulation {
    pub(crate) now: Instant,
    started_at: Instant,
    pub(crate) network: Network,
    pub(crate) rng: StdRng,
    /// The process of each node, by index. `None` while the node is stopped.
    processes: Vec<Option<Box<Process>>>,
    /// Nodes with this index or higher belong to a separate, *foreign* cluster and are excluded from `running_nodes`.
    /// `None` if there is no foreign cluster.
    pub(crate) first_foreign_node: Option<usize>,
    /// Each node's disk, which outlives its processes.
    pub(crate) disks: HashMap<usize, Disk>,
    /// How many times each node has been started.
    run_counts: HashMap<usize, u32>,
    /// The nodes that have moved to a new address.
    address_changes: HashMap<usize, AddressChanges>,
    /// Nodes that have taken over another node's address.
    assigned_addrs: HashMap<usize, SocketAddr>,
    pub(crate) load_balancer: Option<LoadBalancer>,
    queue: EventQueue<ScheduledEvent>,
    /// The open stream endpoints, keyed by the owning node and that node's ID for the stream.
    endpoints: HashMap<(usize, StreamId), StreamEndpoint>,
    /// Number of streams accepted so far. Also serves as the ID of the next inbound stream.
    pub(crate) accepted_stream_count: u64,
    /// Maps hostnames to the nodes that they resolve to.
    pub(crate) dns_records: HashMap<&'static str, usize>,
    /// Number of DNS lookups so far.
    pub(crate) dns_lookup_count: u64,
    /// Number of packets and connection attempts to addresses at which no node runs.
    pub(crate) vacant_send_count: u64,
    pub(crate) packets_sent: u64,
    pub(crate) bytes_sent: u64,
    /// A node that the test itself impersonates. Packets sent to it are appended to `captured_packets` as `(sender,
    /// payload)`.
    pub(crate) attacker_node: Option<usize>,
    pub(crate) captured_packets: Vec<(usize, Vec<u8>)>,
    /// If set, the events of all nodes are collected here with timestamps, instead of per node.
    pub(crate) journal: Option<Vec<JournalEntry>>,
    /// If set, the periods from sending to arrival of all retransmitted stream data are collected here.
    pub(crate) stream_delays: Option<Vec<std::ops::Range<Instant>>>,
}

/// A virtual address whose traffic is spread over several nodes.
pub(crate) struct LoadBalancer {
    pub(crate) addr: SocketAddr,
    pub(crate) backends: Vec<usize>,
}

/// A node event with the time at which it was emitted and the node that emitted it.
pub(crate) struct JournalEntry {
    pub(crate) at: Instant,
    pub(crate) node: usize,
    pub(crate) event: NodeEvent,
}

impl Simulation {
    pub(crate) fn new(seed: u64) -> Self {
        let now = Instant::now();
        Self {
            now,
            started_at: now,
            network: Network::new(),
            rng: StdRng::seed_from_u64(seed),
            processes: Vec::new(),
            first_foreign_node: None,
            disks: HashMap::new(),
            run_counts: HashMap::new(),
            address_changes: HashMap::new(),
            assigned_addrs: HashMap::new(),
            load_balancer: None,
            queue: EventQueue::new(),
            endpoints: HashMap::new(),
            accepted_stream_count: 0,
            dns_records: HashMap::new(),
            dns_lookup_count: 0,
            vacant_send_count: 0,
            packets_sent: 0,
            bytes_sent: 0,
            attacker_node: None,
            captured_packets: Vec::new(),
            journal: None,
            stream_delays: None,
        }
    }

    /// Parses a node's name: `n3` is node 3.
    pub(crate) fn node_index(name: &str) -> usize {
        name[1..].parse().expect("node names are `n` and an index")
    }

    /// The address of a node that has never moved.
    pub(crate) fn initial_addr(node: usize) -> SocketAddr {
        Self::addr_after_changes(node, 0)
    }

    /// Encodes the node index and its number of address changes in an address: `10.<changes>.<high byte>.<low byte>`,
    /// counting nodes from 1.
    fn addr_after_changes(node: usize, change_count: u8) -> SocketAddr {
        let [.., high, low] = (node as u32 + 1).to_be_bytes();
        SocketAddr::new(
            IpAddr::V4(Ipv4Addr::new(10, change_count, high, low)),
            GOSSIP_PORT,
        )
    }

    fn address_change_count(&self, node: usize) -> u8 {
        self.address_changes
            .get(&node)
            .map_or(0, |changes| changes.count)
    }

    /// The current address of a node.
    pub(crate) fn current_addr(&self, node: usize) -> SocketAddr {
        let assigned = self.assigned_addrs.get(&node).copied();
        assigned.unwrap_or_else(|| Self::addr_after_changes(node, self.address_change_count(node)))
    }

    /// The source address that peers see for a node. Behind NAT, this is the router's address.
    fn source_addr(&self, node: usize) -> SocketAddr {
        if self.network.is_behind_nat(node) {
            Self::initial_addr(NAT_ROUTER_NODE)
        } else {
            self.current_addr(node)
        }
    }

    /// Gives a stopped node an address that another node has released or is about to release.
    pub(crate) fn assign_address(&mut self, node: usize, addr: SocketAddr) {
        assert!(
            self.find_process(node).is_none(),
            "n{node} is still running"
        );
        self.assigned_addrs.insert(node, addr);
    }

    /// Moves a stopped node to a fresh address. Addresses repeat only after 256 moves.
    pub(crate) fn change_address(&mut self, node: usize) {
        assert!(
            self.find_process(node).is_none(),
            "n{node} is still running"
        );
        let changes = AddressChanges {
            count: self.address_change_count(node).wrapping_add(1),
            last_run_before_move: self.current_run(node),
        };
        self.address_changes.insert(node, changes);
    }

    /// Whether a process is currently running at `addr`.
    pub(crate) fn is_running_at(&self, addr: SocketAddr) -> bool {
        self.node_at(addr)
            .is_some_and(|node| self.find_process(node).is_some())
    }

    /// Returns the node that currently owns `addr`, whether or not that node is running.
    fn node_at(&self, addr: SocketAddr) -> Option<usize> {
        if let Some(balancer) = &self.load_balancer
            && balancer.addr == addr
        {
            // Pick the backend by a multiplicative (Fibonacci) hash. Round-robin could synchronize with periodic
            // streams and always route a node to itself.
            let hash = (self.accepted_stream_count + self.packets_sent)
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                >> 32;
            return Some(balancer.backends[hash as usize % balancer.backends.len()]);
        }
        if let Some((node, _)) = self
            .assigned_addrs
            .iter()
            .find(|(_, assigned)| **assigned == addr)
        {
            return Some(*node);
        }
        let IpAddr::V4(ip) = addr.ip() else {
            return None;
        };
        // Invert `addr_after_changes`. An address from before the node's latest move belongs to no node.
        let [_, change_count, high, low] = ip.octets();
        let node = usize::from(u16::from_be_bytes([high, low])).checked_sub(1)?;
        (self.address_change_count(node) == change_count
            && !self.assigned_addrs.contains_key(&node))
        .then_some(node)
    }

    /// Returns the default configuration for a node, with its current address and the simulated wall clock.
    pub(crate) fn default_config(&self, node: usize) -> SerfConfig {
        let mut config = SerfConfig::new(format!("n{node}"), self.current_addr(node));
        config.wall_clock = Some(WALL_CLOCK_START + (self.now - self.started_at));
        config
    }

    /// Starts a node with the default settings.
    pub(crate) fn spawn(&mut self, node: usize) {
        let config = self.default_config(node);
        self.spawn_with_config(node, config);
    }

    /// Starts a node with this Serf configuration, and the default RPC and agent settings.
    pub(crate) fn spawn_with_config(&mut self, node: usize, config: SerfConfig) {
        let agent_config = AgentDriver::default_config();
        self.spawn_with(node, config, rpc::Config::default(), agent_config);
    }

    /// Starts a node from the snapshot, keyring and tags on its disk.
    pub(crate) fn spawn_from_disk(&mut self, node: usize) {
        let mut config = self.default_config(node);
        let disk = self.disks.entry(node).or_default();
        disk.load_into_config(self.now, &mut config);
        self.spawn_with_config(node, config);
    }

    /// Starts `node_count` nodes from their disks, joins them to node 0, and runs until they have converged.
    pub(crate) fn start_cluster_from_disks(&mut self, node_count: usize) {
        for node in 0..node_count {
            self.spawn_from_disk(node);
            if node > 0 {
                self.join(node, 0);
            }
        }
        self.run_until(Duration::from_secs(90), Self::is_converged);
        // Give the nodes time to write their snapshots.
        self.run(Duration::from_secs(1));
    }

    /// Starts a new run of a node with the given configuration.
    pub(crate) fn spawn_with(
        &mut self,
        node: usize,
        config: SerfConfig,
        rpc_config: rpc::Config,
        agent_config: Config,
    ) {
        let now = self.now;
        let rng = StdRng::from_rng(&mut self.rng);
        let serf = Serf::new(now, config, rng).expect("failed to start the node");
        let sessions = Sessions::new(now, rpc_config, Arc::new(LogRing::new()))
            .expect("failed to start the node");
        let mut core = Node::new(now, serf, sessions);
        core.enable_events();
        let driver = AgentDriver::new(now, agent_config, &mut core);
        let run_count = self.run_counts.entry(node).or_default();
        *run_count += 1;
        let process = Process {
            core,
            driver,
            run_number: *run_count,
            events: Vec::new(),
            is_paused: false,
            buffered_inputs: Vec::new(),
            delayed_until: None,
            wakeup_at: None,
            sleep_deadline: None,
            closed_sessions: Vec::new(),
            was_paused: false,
        };
        if self.processes.len() <= node {
            self.processes.resize_with(node + 1, || None);
        }
        self.processes[node] = Some(Box::new(process));
        self.execute_pending_commands(node);
    }

    /// Kills a node's process and resets its streams.
    pub(crate) fn kill(&mut self, node: usize) {
        self.processes[node] = None;
        self.reset_all_streams(node);
    }

    /// Suspends a node's process until it is resumed.
    pub(crate) fn pause(&mut self, node: usize) {
        self.process_mut(node).is_paused = true;
    }

    /// Resumes a paused process and delivers the inputs that were buffered in the meantime.
    pub(crate) fn resume(&mut self, node: usize) {
        let process = self.process_mut(node);
        process.is_paused = false;
        process.was_paused = true;
        let buffered_inputs = std::mem::take(&mut process.buffered_inputs);
        for input in buffered_inputs {
            self.receive(node, input);
        }
        self.schedule_wakeup(node);
    }

    /// Delays all messages from and to a node until `until`.
    pub(crate) fn delay_messages(&mut self, node: usize, until: Instant) {
        self.process_mut(node).delayed_until = Some(until);
    }

    /// The end of the node's message delay, if one is in effect.
    fn delayed_until(&self, node: usize) -> Option<Instant> {
        let until = self.find_process(node)?.delayed_until?;
        (until > self.now).then_some(until)
    }

    /// Returns the process of a node. Panics if the node is stopped.
    pub(crate) fn process(&self, node: usize) -> &Process {
        self.find_process(node).expect("the node is not running")
    }

    pub(crate) fn process_mut(&mut self, node: usize) -> &mut Process {
        self.find_process_mut(node)
            .expect("the node is not running")
    }

    /// Returns the process of a node, or `None` if the node is stopped.
    pub(crate) fn find_process(&self, node: usize) -> Option<&Process> {
        self.processes.get(node)?.as_deref()
    }

    pub(crate) fn find_process_mut(&mut self, node: usize) -> Option<&mut Process> {
        self.processes.get_mut(node)?.as_deref_mut()
    }

    pub(crate) fn serf(&self, node: usize) -> &Serf {
        self.process(node).core.cluster()
    }

    /// Returns the indexes of all running nodes, including paused nodes but not the foreign cluster.
    pub(crate) fn running_nodes(&self) -> impl Iterator<Item = usize> + '_ {
        let index_if_running =
            |(node, process): (usize, &Option<_>)| process.as_ref().map(|_| node);
        let processes = self
            .processes
            .iter()
            .take(self.first_foreign_node.unwrap_or(usize::MAX));
        processes.enumerate().filter_map(index_if_running)
    }

    /// Number of open stream endpoints. An established connection has two.
    pub(crate) fn stream_endpoint_count(&self) -> usize {
        self.endpoints.len()
    }

    /// Number of running nodes, counted as in `running_nodes`.
    pub(crate) fn running_count(&self) -> usize {
        self.running_nodes().count()
    }

    /// Calls `action` on a node's `Serf`, then executes the resulting commands.
    pub(crate) fn with_serf<R>(
        &mut self,
        node: usize,
        action: impl FnOnce(&mut Serf, Instant) -> R,
    ) -> R {
        let now = self.now;
        let returned = self
            .process_mut(node)
            .core
            .with_cluster(now, |serf| action(serf, now));
        self.execute_pending_commands(node);
        returned
    }

    /// Starts joining `node` to `seed_node`, without waiting for the result.
    pub(crate) fn join(&mut self, node: usize, seed_node: usize) -> OperationId {
        let addresses = vec![self.current_addr(seed_node).to_string()];
        let replay = false;
        self.with_serf(node, |serf, now| {
            serf.start(now, Operation::Join { addresses, replay })
        })
    }

    /// The status of `subject` in the member list of `node`.
    pub(crate) fn status(&self, node: usize, subject: usize) -> Option<MemberStatus> {
        let name = format!("n{subject}");
        let mut status = None;
        self.serf(node).visit_members(&mut |member| {
            if *member.name == *name {
                status = Some(member.status);
            }
        });
        status
    }

    /// Whether every running node lists `subject` with this status.
    pub(crate) fn all_report_status(&self, subject: usize, status: MemberStatus) -> bool {
        self.running_nodes()
            .all(|node| self.status(node, subject) == Some(status))
    }

    /// Whether every running node sees exactly the running nodes as alive, with up-to-date member data.
    pub(crate) fn is_converged(&self) -> bool {
        self.find_disagreement().is_none()
    }

    /// Describes the first node whose member list differs from the true state of the cluster, if any.
    pub(crate) fn find_disagreement(&self) -> Option<String> {
        let running_count = self.running_count();
        self.running_nodes().find_map(|node| {
            let mut alive_count = 0;
            let mut mismatch = None;
            self.serf(node).visit_members(&mut |member| {
                let peer = Self::node_index(&member.name);
                let is_correct = match (self.find_process(peer), member.status) {
                    (Some(process), MemberStatus::Alive) => {
                        alive_count += 1;
                        process.core.cluster().local_member() == member
                    }
                    (Some(_), _) | (None, MemberStatus::Alive | MemberStatus::Leaving) => false,
                    (None, _) => true,
                };
                if !is_correct {
                    mismatch = Some(format!("n{node} sees {} as {}", member.name, member.status));
                }
            });
            mismatch.or_else(|| {
                let is_listed = |peer: &usize| self.status(node, *peer).is_some();
                let unlisted = || self.running_nodes().filter(|peer| !is_listed(peer));
                (alive_count != running_count).then(|| {
                    let unlisted: Vec<_> = unlisted().take(10).collect();
                    format!("n{node} lists {alive_count} of {running_count} nodes as alive, and is missing {unlisted:?}")
                })
            })
        })
    }

    /// Runs the simulation for `duration`.
    pub(crate) fn run(&mut self, duration: Duration) {
        let deadline = self.now + duration;
        while self.step(deadline).is_some() {}
        self.now = deadline;
    }

    /// Runs the simulation until `condition` holds, and returns the elapsed time. Panics after
    /// `timeout`.
    pub(crate) fn run_until(
        &mut self,
        timeout: Duration,
        condition: impl Fn(&Self) -> bool,
    ) -> Duration {
        let started_at = self.now;
        while !condition(self) {
            assert!(
                self.now - started_at < timeout,
                "the condition was not met in time; membership: {:?}",
                self.find_disagreement()
            );
            self.run(CONDITION_POLL_INTERVAL);
        }
        self.now - started_at
    }

    /// Advances the clock to the next event and handles it. Returns the affected node, or `None` if no event is due
    /// by `deadline`.
    pub(crate) fn step(&mut self, deadline: Instant) -> Option<usize> {
        let at = self.queue.next_due_at().filter(|at| *at <= deadline)?;
        self.now = self.now.max(at);
        match self.queue.pop_due(deadline)? {
            ScheduledEvent::Input { node, run, input } => {
                // Packets to a node's old address do not reach its new one.
                let has_moved = self
                    .address_changes
                    .get(&node)
                    .is_some_and(|changes| run <= changes.last_run_before_move);
                let is_stale = self.current_run(node) != run && !input.survives_restart();
                if !has_moved && !is_stale {
                    self.receive(node, input);
                }
                Some(node)
            }
            ScheduledEvent::Wakeup { node } => {
                self.run_event_loop(node);
                Some(node)
            }
            ScheduledEvent::DelayedCommand { node, run, command } => {
                if self.current_run(node) == run {
                    self.execute_network_command(node, command);
                }
                Some(node)
            }
        }
    }

    /// Runs the event loop of a node that has due timers or pending work.
    fn run_event_loop(&mut self, node: usize) {
        let now = self.now;
        let Some(process) = self.find_process_mut(node) else {
            return;
        };
        // Wakeups are never removed from the queue, so ignore those that have been superseded.
        if process.wakeup_at.is_none_or(|wakeup_at| wakeup_at > now) {
            return;
        }
        process.wakeup_at = None;
        if process.is_paused {
            return;
        }
        self.assert_no_missed_deadline(node);
        let mut iteration_count = 0;
        while let Some(process) = self.find_process_mut(node)
            && process.is_due(now)
        {
            process.core.handle_timeout(now);
            process.driver.agent.handle_timeout(now, &mut process.core);
            process.core.handle_deferred_requests(now);
            self.execute_pending_commands(node);
            iteration_count += 1;
            assert!(
                iteration_count < ITERATIONS_PER_INSTANT_MAX,
                "timers of n{node} are livelocked"
            );
        }
        self.schedule_wakeup(node);
    }

    /// Checks that a waking process did not go to sleep with work pending, and did not oversleep a deadline.
    fn assert_no_missed_deadline(&mut self, node: usize) {
        let now = self.now;
        let Some(process) = self.find_process_mut(node) else {
            return;
        };
        let was_paused = std::mem::take(&mut process.was_paused);
        let core = &mut process.core;
        assert_eq!(
            core.find_unpolled_output(),
            None,
            "n{node} slept on pending work"
        );
        assert!(
            !core.cluster().has_pending_file_write(),
            "n{node} slept on a pending file write"
        );
        let deadline = process.sleep_deadline.take().filter(|_| !was_paused);
        if let Some((at, component)) = deadline {
            let overdue = now.saturating_duration_since(at);
            assert!(
                overdue.is_zero(),
                "n{node} slept {overdue:?} past a deadline ({component})"
            );
        }
    }

    /// Schedules a node's next wakeup, unless an earlier one is already scheduled.
    fn schedule_wakeup(&mut self, node: usize) {
        let now = self.now;
        let Some(process) = self
            .find_process_mut(node)
            .filter(|process| !process.is_paused)
        else {
            return;
        };
        process.sleep_deadline = process.earliest_deadline(now);
        let wakeup_at = if process.core.has_pending_work() {
            Some(now)
        } else {
            process.poll_timeout().map(|deadline| deadline.max(now))
        };
        if let Some(wakeup_at) = wakeup_at
            && process
                .wakeup_at
                .is_none_or(|scheduled| scheduled > wakeup_at || scheduled < now)
        {
            process.wakeup_at = Some(wakeup_at);
            self.queue
                .schedule(wakeup_at, ScheduledEvent::Wakeup { node });
        }
    }

    /// Delivers an input to a node. The input is postponed if the node is paused or its messages are delayed, and is
    /// dropped if the node is stopped.
    fn receive(&mut self, node: usize, input: Input) {
        if let Some(until) = self.delayed_until(node) {
            self.deliver_at(node, until, input);
            return;
        }
        let now = self.now;
        let Some(process) = self.processes.get_mut(node).and_then(Option::as_deref_mut) else {
            if let Input::IncomingConnection { from, stream } = input {
                self.refuse_connection(from, stream);
            }
            return;
        };
        if process.is_paused {
            // The kernel buffers a limited number of packets.
            let is_packet = matches!(input, Input::Packet { .. });
            if !is_packet || process.buffered_inputs.len() < BUFFERED_PACKETS_MAX {
                process.buffered_inputs.push(input);
            }
            return;
        }
        self.assert_no_missed_deadline(node);
        let process = self.process_mut(node);
        let mut notify = |event: NetworkEvent<'_>| process.core.handle_network(now, event);
        match input {
            Input::Packet { from, payload } => {
                let payload = &payload;
                notify(NetworkEvent::Packet { from, payload });
            }
            Input::Unreachable(to) => {
                let error = ErrorKind::ConnectionRefused.into();
                notify(NetworkEvent::PacketFailed { to, error });
            }
            Input::IncomingConnection { from, stream } => self.accept(node, from, stream),
            Input::Connected(stream) => notify(NetworkEvent::Connected { stream }),
            Input::Received(stream, bytes) => {
                let bytes = &bytes;
                notify(NetworkEvent::Received { stream, bytes });
            }
            Input::Closed(stream, error) => {
                notify(NetworkEvent::Closed { stream, error });
                self.endpoints.remove(&(node, stream));
            }
            Input::Refused(stream) => {
                notify(NetworkEvent::Refused { stream });
                self.endpoints.remove(&(node, stream));
            }
            Input::Resolved(request_id, result) => {
                notify(NetworkEvent::Resolved { request_id, result })
            }
            Input::Computed(output) => notify(NetworkEvent::Computed(output)),
            Input::FileWritten(result) => process
                .core
                .with_cluster(now, |serf| serf.handle_file_written(now, result)),
            Input::Child(child_id, event) => {
                process.core.push_event(NodeEvent::Child(child_id, event));
            }
        }
        self.execute_pending_commands(node);
    }

    /// Executes a node's pending commands until none are left, then schedules its next wakeup.
    pub(crate) fn execute_pending_commands(&mut self, node: usize) {
        let now = self.now;
        while let Some(process) = self.processes.get_mut(node).and_then(Option::as_deref_mut) {
            // Discard the flush notifications, because simulated clients poll for their own output.
            while process.core.connections_mut().poll_flush().is_some() {}
            while let Some(session_id) = process.core.connections_mut().poll_close() {
                process.closed_sessions.push(session_id);
            }
            // Poll file and agent commands first, because they may queue network commands.
            let file_command = process.core.with_cluster(now, Serf::poll_file_command);
            let agent_command = process.driver.poll_command(now, &mut process.core);
            let network_command = process.core.poll_network();
            self.collect_node_events(node);
            let made_progress =
                agent_command.is_some() || network_command.is_some() || file_command.is_some();
            if let Some(command) = agent_command {
                self.execute_agent_command(node, command);
            }
            if let Some(command) = network_command {
                match self.delayed_until(node) {
                    Some(until) => {
                        let run = self.current_run(node);
                        let delayed = ScheduledEvent::DelayedCommand { node, run, command };
                        self.queue.schedule(until, delayed);
                    }
                    None => self.execute_network_command(node, command),
                }
            }
            if let Some(command) = file_command {
                self.write_file(node, command);
            }
            if !made_progress {
                break;
            }
        }
        self.schedule_wakeup(node);
    }

    /// Moves a node's events to the journal if there is one, or else to the node's own list.
    fn collect_node_events(&mut self, node: usize) {
        let now = self.now;
        let Some(process) = self.processes.get_mut(node).and_then(Option::as_deref_mut) else {
            return;
        };
        let events = process.take_events();
        match &mut self.journal {
            Some(journal) => journal.extend(events.into_iter().map(|event| JournalEntry {
                at: now,
                node,
                event,
            })),
            None => process.events.extend(events),
        }
    }

    /// Executes a file command. The result is reported immediately, or after a delay if the disk is slow.
    fn write_file(&mut self, node: usize, command: FileCommand) {
        let disk = self.disks.entry(node).or_default();
        let write_result = disk.execute(command);
        if disk.latency_max.is_zero() {
            let now = self.now;
            let report_result = |serf: &mut Serf| serf.handle_file_written(now, write_result);
            self.process_mut(node).core.with_cluster(now, report_result);
        } else {
            let delay = self.rng.random_range(Duration::ZERO..=disk.latency_max);
            self.deliver_after(node, delay, Input::FileWritten(write_result));
        }
    }

    /// Executes a command of the `AgentCore`. Only child processes are simulated: each runs for a random time
    /// and exits successfully. For a query whose name starts with `HANDLED_QUERY_PREFIX`, the child prints the query
    /// name and the node name.
    fn execute_agent_command(&mut self, node: usize, command: AgentCommand) {
        if let AgentCommand::StartChild(spec) = command {
            let extract_query_name = |(name, value): &(String, String)| {
                (name == "SERF_QUERY_NAME").then(|| value.clone())
            };
            let query_name = spec.added_env.iter().find_map(extract_query_name);
            let run_time = self.rng.random_range(CHILD_RUN_TIME_RANGE);
            if let Some(query_name) =
                query_name.filter(|query_name| query_name.starts_with(HANDLED_QUERY_PREFIX))
            {
                let output = format!("{query_name} n{node}").into_bytes();
                let output_event = Input::Child(spec.id, ChildEvent::Stdout(output));
                self.deliver_after(node, run_time, output_event);
            }
            for exit_event in [ChildEvent::Exited(Ok(())), ChildEvent::Closed] {
                self.deliver_after(node, run_time, Input::Child(spec.id, exit_event));
            }
        }
    }

    /// Performs a node's network command in the simulated network, and schedules the result as an input.
    fn execute_network_command(&mut self, node: usize, command: NetworkCommand) {
        if let NetworkCommand::SendPacket { to, .. } | NetworkCommand::Connect { to, .. } = &command
        {
            self.vacant_send_count += u64::from(!self.is_running_at(*to));
        }
        match command {
            NetworkCommand::SendPacket { to, payload } => self.send_packet(node, to, payload),
            NetworkCommand::Resolve { request_id, host } => self.resolve(node, request_id, host),
            NetworkCommand::Compute(task) => {
                self.deliver_after(node, self.network.delay_max, Input::Computed(task.run()));
            }
            NetworkCommand::Connect { stream, to } => self.connect(node, stream, to),
            NetworkCommand::Write { stream, bytes } => self.write_stream(node, stream, &bytes),
            NetworkCommand::Close { stream } => {
                self.close_stream(node, stream, None);
                self.deliver_after(node, self.network.delay_max, Input::Closed(stream, None));
            }
            NetworkCommand::Reset { stream } => {
                let reset_error = Some(ErrorKind::ConnectionReset.into());
                self.close_stream(node, stream, reset_error);
            }
        }
    }

    /// Performs a DNS lookup for a node. Besides the entries of `dns_records`, `host-N` resolves to node N, and a name
    /// such as `host-0-1` resolves to several nodes.
    fn resolve(&mut self, node: usize, request_id: u64, hostname: String) {
        self.dns_lookup_count += 1;
        let mapped_node = self.dns_records.get(&*hostname);
        let hostname = mapped_node.map_or(hostname, |target| format!("host-{target}"));
        let indexes = hostname
            .strip_prefix("host-")
            .unwrap_or_default()
            .split('-');
        let ip_of = |index: &str| Ok(self.current_addr(index.parse()?).ip());
        let ips: Result<_, std::num::ParseIntError> = indexes.map(ip_of).collect();
        let ips = ips.map_err(|_| ResolveError::NoSuchHost(hostname));
        self.deliver_after(
            node,
            self.network.delay_max,
            Input::Resolved(request_id, ips),
        );
    }

    /// Sends a packet through the simulated network, which may drop, duplicate, delay or corrupt it.
    fn send_packet(&mut self, node: usize, to: SocketAddr, payload: Vec<u8>) {
        self.packets_sent += 1;
        self.bytes_sent += payload.len() as u64;
        let from = self.source_addr(node);
        let Some(peer) = self.route(node, to) else {
            return;
        };
        if !self.network.is_udp_reachable(node, peer) {
            return;
        }
        if self.attacker_node == Some(peer) {
            self.captured_packets.push((node, payload));
            return;
        }
        if self.find_process(peer).is_none() {
            if self.rng.random::<f64>() < UNREACHABLE_ERROR_RATE {
                self.deliver_after(node, self.network.delay_max, Input::Unreachable(to));
            }
            return;
        }
        for delay in self.network.sample_packet_delays(&mut self.rng) {
            let mut payload = payload.clone();
            self.network.maybe_corrupt(&mut self.rng, &mut payload);
            self.deliver_after(peer, delay, Input::Packet { from, payload });
        }
    }

    /// Delivers a packet with an arbitrary source address to a node, bypassing loss and partitions.
    pub(crate) fn inject_packet(&mut self, node: usize, from: SocketAddr, payload: Vec<u8>) {
        self.deliver_after(
            node,
            self.network.delay_min,
            Input::Packet { from, payload },
        );
    }

    /// Returns the node at `to`, unless a partition separates it from `node`.
    fn route(&self, node: usize, to: SocketAddr) -> Option<usize> {
        self.node_at(to)
            .filter(|peer| self.network.is_reachable(node, *peer))
    }

    /// Schedules an input for the node's current run.
    fn deliver_after(&mut self, node: usize, delay: Duration, input: Input) {
        self.deliver_at(node, self.now + delay, input);
    }

    fn deliver_at(&mut self, node: usize, at: Instant, input: Input) {
        let run = self.current_run(node);
        let event = ScheduledEvent::Input { node, run, input };
        self.queue.schedule(at, event);
    }

    /// The number of a node's current or most recent run, or 0 if the node has never been started.
    fn current_run(&self, node: usize) -> u32 {
        self.run_counts.get(&node).copied().unwrap_or_default()
    }
}
