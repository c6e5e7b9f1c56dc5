//! Seeded chaos testing of a simulated cluster.
//!
//! Clients connect, send requests, stall and disconnect. Nodes crash, restart, pause and leave. The
//! network drops, delays and corrupts packets, and partitions. Invariants are checked after every
//! simulation step. Finally all faults stop, and the cluster must recover completely.
//!
//! An *operator* is the simulated administrator who starts agents, issues joins and leaves, and
//! rotates encryption keys. A *foreign* cluster is a second, unrelated cluster on the same network.

mod checks;
mod churn;
mod client_io;
mod departures;
mod faults;
mod foreign_nodes;
mod handlers;
mod key_rotation;
mod operator;
mod past;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serfling::internal::cluster::gossip::Timing;
use serfling::internal::model::OperationId;
use serfling::internal::server::connections::ConnectionId;

pub(crate) use churn::run as run_churn;

use crate::client::SimClient;
use crate::history::{HistoryChecker, ProcessId};
use crate::ledger::DeliveryLedger;
use crate::simulator::Simulation;
use crate::witnesses::DepartureChecker;
use serfling::internal::sim::network::{LAN_DELAY_MAX, LAN_DELAY_MIN};

use self::handlers::HandlerChecker;
use self::key_rotation::KeyOperator;

const SECOND: Duration = Duration::from_secs(1);
/// Simulated time between two rounds of random client actions and faults.
const TICK: Duration = Duration::from_millis(100);

/// The longest time that a user event can take from one node to another without packet loss: 50 ms
/// in the send queue plus 200 ms on the network.
const TRANSIT_TIME_MAX: Duration = Duration::from_millis(250);

/// The parameters of a chaos run. The seed also selects the `FaultProfile`, the timing, and whether
/// the cluster has a [`past`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct ChaosOptions {
    pub(crate) seed: u64,
    pub(crate) node_count: usize,
    pub(crate) duration: Duration,
    /// Whether to print every fault and membership event.
    pub(crate) trace: bool,
}

/// Counters that summarize a chaos run.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChaosSummary {
    pub(crate) packets_sent: u64,
    pub(crate) bytes_sent: u64,
    /// Number of RPC requests that received a response.
    pub(crate) request_count: u64,
    /// Number of user events, queries and query completions that were streamed to clients.
    pub(crate) record_count: u64,
    pub(crate) fault_count: u64,
    /// Number of user event deliveries, summed over all nodes.
    pub(crate) delivery_count: u64,
    /// Number of events that nodes have reported as lost.
    pub(crate) lost_event_count: u64,
    /// Number of nodes that have reported a loss without missing an event.
    pub(crate) false_reporter_count: u64,
    /// Number of events that waited for handlers at a crash, and that the next run has restored.
    pub(crate) restored_event_count: u64,
    /// Number of completed key rotations.
    pub(crate) key_rotation_count: u64,
    /// Number of nodes that had to be restarted because a rotation left them with outdated keys.
    pub(crate) keyring_repair_count: u64,
    /// Number of nodes that restarted at a different address.
    pub(crate) address_change_count: u64,
    /// Number of addresses that were reassigned to nodes of another cluster.
    pub(crate) reused_addr_count: u64,
    /// Number of members that were temporarily cloned at a second address.
    pub(crate) clone_count: u64,
    /// Number of nodes that rejoined using only their snapshot.
    pub(crate) snapshot_rejoin_count: u64,
    /// Number of queries for which the run verified that an event handler had responded.
    pub(crate) handled_query_count: u64,
    /// How long the cluster took to recover after the faults stopped.
    pub(crate) recovery_time: Duration,
}

/// Selects the kinds of faults that a run injects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FaultProfile {
    /// No faults. No node may be reported as failed.
    NoFaults,
    /// Packets are lost, duplicated, corrupted and delayed; streams are slow and break.
    Lossy,
    /// The network partitions, and processes pause.
    Partitioned,
    /// All of the above, and processes crash.
    AllFaults,
    /// A few faults of all kinds per minute, while nodes come and go.
    Churn,
}

/// An action that is scheduled for later, usually to end a fault.
#[derive(Debug, Clone, Copy)]
enum DeferredAction {
    Resume(ProcessId),
    /// Ends the packet loss that precedes a partition, and starts the partition.
    Partition,
    HealPartition,
    /// Ends packet loss and the other faults of `degrade_network`.
    RestoreNetwork,
    FreeDiskSpace(usize),
    /// Starts a stopped node, unless it has been retired or the faults have stopped.
    Start(usize),
    /// Stops a process that has left the cluster, and schedules its restart.
    Stop(ProcessId),
    /// Removes a temporary node permanently.
    Retire(ProcessId),
    /// Retries the join of a process.
    Join(ProcessId),
    /// The operator checks whether a started node has rejoined the cluster from its snapshot alone.
    CheckRejoin(ProcessId),
    /// Reassigns a released address to a node of the foreign cluster.
    ReuseAddress(SocketAddr),
}

/// Identifies a connected client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ClientId {
    node: usize,
    connection_id: ConnectionId,
}

/// The state of one chaos run: the simulated cluster, its clients, and the checkers that observe
/// both.
pub(crate) struct ChaosRun {
    sim: Simulation,
    rng: StdRng,
    options: ChaosOptions,
    profile: FaultProfile,
    /// The timing profile of all nodes.
    timing: Timing,
    /// Whether the cluster is old when the faults begin.
    has_past: bool,
    clients: BTreeMap<ClientId, SimClient>,
    /// The events that each process has delivered, against which its clients' streams are checked.
    ledger: DeliveryLedger,
    /// Checks the cluster-wide delivery guarantees for user events.
    history: HistoryChecker,
    handlers: HandlerChecker,
    departures: DepartureChecker,
    deferred_actions: Vec<(Instant, DeferredAction)>,
    /// Joins in progress. The operator retries a join that fails.
    pending_joins: BTreeSet<(ProcessId, OperationId)>,
    /// Leaves in progress. The operator stops the process once its leave completes.
    pending_leaves: BTreeSet<(ProcessId, OperationId)>,
    /// Names of user events whose `event` request awaits a response, keyed by client and sequence
    /// number.
    pending_events: BTreeMap<(ClientId, u64), String>,
    /// Key rotation state, if encryption is enabled.
    key_operator: Option<KeyOperator>,
    /// The latest run of node 1 that had no seeds.
    passive_seed: Option<ProcessId>,
    /// The latest run of node 0 that has listed node 1 as alive.
    run_that_met_seed: Option<ProcessId>,
    /// Processes that must rejoin using only their snapshot.
    rejoining_from_snapshot: BTreeSet<ProcessId>,
    /// Processes that are exempt from the checks on files and handlers, because they have had a
    /// slow or full disk, have been paused, or are leaving.
    disrupted_processes: BTreeSet<ProcessId>,
    /// The RPC auth token, in runs that require authentication.
    auth_token: Option<String>,
    /// Nodes that have left permanently.
    retired_nodes: BTreeSet<usize>,
    /// Number of nodes created so far, including temporary nodes.
    created_node_count: usize,
    /// How long nodes retain failed and left members. `None` keeps the default timeouts.
    retention: Option<Duration>,
    /// A counter that is appended to the names of events and queries to make them unique.
    next_name_id: u64,
    /// A counter that gives each client a distinct address.
    last_client_number: u64,
    is_partitioned: bool,
    /// Whether fault injection has stopped so that the cluster can recover.
    is_recovering: bool,
    summary: ChaosSummary,
}

/// Runs the chaos simulation for one seed. Panics if an invariant is violated.
pub(crate) fn run(options: ChaosOptions) -> ChaosSummary {
    let mut chaos = ChaosRun::new(options);
    chaos.has_past = options.seed % 3 == 2;
    if chaos.has_past {
        chaos.start_all_nodes();
        chaos.run_past();
        chaos.redeploy_random_node();
        chaos.start_foreign_cluster();
    } else {
        chaos.start_foreign_cluster();
        if chaos.profile == FaultProfile::Partitioned {
            // Partition first, so that parts of the cluster have never met.
            chaos.partition_network();
        }
        chaos.start_all_nodes();
    }
    let deadline = chaos.sim.now + options.duration;
    while chaos.sim.now < deadline {
        chaos.run_chaos_tick();
        chaos.advance(TICK);
    }
    chaos.heal_and_recover();
    chaos.assert_clone_loses_name_conflict();
    chaos.assert_state_released();
    chaos.assert_no_held_event_is_skipped();
    chaos.summary.false_reporter_count = chaos.history.false_reporter_count();
    chaos.remove_member_while_another_is_offline();
    chaos.copy_traffic_to_summary();
    chaos.summary
}

impl ChaosRun {
    fn new(options: ChaosOptions) -> Self {
        // XOR with an arbitrary constant, so that this generator's sequence differs from the
        // simulator's.
        let mut rng = StdRng::seed_from_u64(options.seed ^ 0x5eed);
        let profile = [
            FaultProfile::NoFaults,
            FaultProfile::Lossy,
            FaultProfile::Partitioned,
            FaultProfile::AllFaults,
        ][(options.seed % 4) as usize];
        let timing = match options.seed % 5 {
            0 | 1 => Timing::LAN,
            2 => Timing::LOCAL,
            3 => Timing::WAN,
            _ => Timing::METERED,
        };
        let mut history = HistoryChecker::new(TRANSIT_TIME_MAX);
        history.timing = timing.clone();
        let departures = DepartureChecker::default();
        let mut sim = Simulation::new(options.seed);
        let is_encrypted = rng.random::<bool>();
        sim.network.is_encrypted = is_encrypted;
        sim.stream_delays = Some(Vec::new());
        sim.shared.handler_records = Some(Vec::new());
        let auth_token = rng.random::<bool>().then(|| "secret".to_owned());
        Self {
            sim,
            options,
            profile,
            timing,
            has_past: false,
            clients: BTreeMap::new(),
            ledger: DeliveryLedger::default(),
            history,
            handlers: HandlerChecker::default(),
            departures,
            deferred_actions: Vec::new(),
            pending_joins: BTreeSet::new(),
            pending_leaves: BTreeSet::new(),
            pending_events: BTreeMap::new(),
            key_operator: is_encrypted.then(|| KeyOperator::new(&mut rng, profile)),
            passive_seed: None,
            run_that_met_seed: None,
            rejoining_from_snapshot: BTreeSet::new(),
            disrupted_processes: BTreeSet::new(),
            auth_token,
            retired_nodes: BTreeSet::new(),
            created_node_count: options.node_count,
            retention: None,
            next_name_id: 0,
            last_client_number: 0,
            is_partitioned: false,
            is_recovering: false,
            summary: ChaosSummary::default(),
            rng,
        }
    }

    /// Copies the simulator's traffic counters into the summary.
    fn copy_traffic_to_summary(&mut self) {
        self.summary.packets_sent = self.sim.packets_sent;
        self.summary.bytes_sent = self.sim.bytes_sent;
    }

    fn trace(&self, message: std::fmt::Arguments<'_>) {
        if self.options.trace {
            println!("[{:.3?}] {message}", self.sim.now - self.sim.started_at);
        }
    }

    fn start_all_nodes(&mut self) {
        for node in 0..self.options.node_count {
            self.start_node(node);
            self.advance(Duration::from_millis(50));
        }
        self.advance(20 * SECOND);
    }

    /// Runs the simulation for `duration`, checking the invariants after every step, and then
    /// executes the deferred actions that are due.
    fn advance(&mut self, duration: Duration) {
        let deadline = self.sim.now + duration;
        while let Some(node) = self.sim.step(deadline) {
            self.pump_and_check(node);
        }
        self.sim.now = deadline;
        let mut due_actions: Vec<_> = self
            .deferred_actions
            .extract_if(.., |(at, _)| *at <= deadline)
            .collect();
        due_actions.sort_by_key(|(at, _)| *at);
        for (_, action) in due_actions {
            self.execute_deferred(action);
        }
        let running_nodes: Vec<_> = self.sim.running_nodes().collect();
        for node in running_nodes {
            self.pump_and_check(node);
            self.departures.observe(&self.sim, node);
        }
    }

    /// Stretches a time limit that suits the LAN profile to the timing of this run.
    fn scale_timeout(&self, lan_timeout: Duration) -> Duration {
        let slowdown = self
            .timing
            .probe_interval
            .div_duration_f64(Timing::LAN.probe_interval);
        lan_timeout.mul_f64(slowdown)
    }

    fn schedule(&mut self, delay: Duration, action: DeferredAction) {
        self.deferred_actions.push((self.sim.now + delay, action));
    }

    /// Identifies the node's current process, or returns `None` if the node is stopped.
    fn process_id(&self, node: usize) -> Option<ProcessId> {
        self.sim.find_process(node).map(|process| ProcessId {
            node,
            run: process.run_number,
        })
    }

    /// Whether this process is still running. A later process of the same node does not count.
    fn is_running(&self, id: ProcessId) -> bool {
        self.process_id(id.node) == Some(id)
    }

    /// Whether a node is running and not paused.
    fn is_responsive(&self, node: usize) -> bool {
        self.sim
            .find_process(node)
            .is_some_and(|process| !process.is_paused)
    }

    /// Picks a node that is running and not paused, if there is one.
    fn pick_responsive_node(&mut self) -> Option<usize> {
        let candidates: Vec<_> = self
            .sim
            .running_nodes()
            .filter(|node| self.is_responsive(*node))
            .collect();
        if candidates.is_empty() {
            return None;
        }
        Some(candidates[self.rng.random_range(0..candidates.len())])
    }

    /// Returns `true` with the given probability.
    fn random_bool(&mut self, probability: f64) -> bool {
        self.rng.random::<f64>() < probability
    }

    /// Picks a duration within a range of seconds, with millisecond resolution.
    fn pick_duration(&mut self, secs: RangeInclusive<u64>) -> Duration {
        Duration::from_millis(
            self.rng
                .random_range(secs.start() * 1000..=secs.end() * 1000),
        )
    }

    /// Executes an action that has become due. An action for a process that has since exited is
    /// dropped.
    fn execute_deferred(&mut self, action: DeferredAction) {
        self.trace(format_args!("{action:?}"));
        match action {
            DeferredAction::Resume(id) if self.is_running(id) => {
                self.sim.resume(id.node);
                self.pump_and_check(id.node);
            }
            DeferredAction::Partition => {
                self.restore_network();
                self.partition_network();
            }
            DeferredAction::HealPartition => {
                self.sim.network.heal();
                self.is_partitioned = false;
            }
            DeferredAction::RestoreNetwork => self.restore_network(),
            DeferredAction::FreeDiskSpace(node) => {
                if let Some(disk) = self.sim.disks.get_mut(&node) {
                    disk.is_full = false;
                }
            }
            DeferredAction::Start(node) => {
                if self.sim.find_process(node).is_none()
                    && !self.is_recovering
                    && !self.retired_nodes.contains(&node)
                {
                    self.start_node(node);
                }
            }
            DeferredAction::Stop(id) if self.is_running(id) => {
                self.kill_node(id.node);
                if self.random_bool(0.2) {
                    self.change_address(id.node);
                }
                let delay = self.pick_duration(5..=120);
                self.schedule(delay, DeferredAction::Start(id.node));
            }
            DeferredAction::CheckRejoin(id) if self.is_running(id) => self.join_if_not_rejoined(id),
            DeferredAction::Retire(id) if self.is_running(id) => self.retire(id.node),
            DeferredAction::Join(id) if self.is_running(id) => self.join_random_peer(id),
            DeferredAction::ReuseAddress(addr) => self.reuse_address(addr),
            DeferredAction::Resume(_)
            | DeferredAction::Stop(_)
            | DeferredAction::Retire(_)
            | DeferredAction::Join(_)
            | DeferredAction::CheckRejoin(_) => {}
        }
    }

    /// Resets loss, delay, duplication, corruption and stream faults to their defaults. Partitions
    /// stay in place.
    fn restore_network(&mut self) {
        let network = &mut self.sim.network;
        network.delay_min = LAN_DELAY_MIN;
        network.delay_max = LAN_DELAY_MAX;
        network.loss_rate = 0.0;
        network.duplication_rate = 0.0;
        network.corruption_rate = 0.0;
        network.stream_reset_rate = 0.0;
        network.chunk_bytes_max = usize::MAX;
    }
}
