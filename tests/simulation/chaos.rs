//! Seeded chaos testing. Clients connect, send requests, stall and disconnect. Nodes crash, restart, pause and leave. The
//! network drops, delays and corrupts packets, and partitions. Then all faults stop, and the cluster must recover completely.

mod checks;
mod churn;
mod faults;
mod keys;
mod operator;
mod reading;
mod strangers;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serfling::model::OperationId;
use serfling::rpc::SessionId;

pub(crate) use churn::run as run_churn;

use crate::client::Client;
use crate::history::History;
use crate::ledger::{Ledger, ProcessId};
use crate::world::World;

use self::keys::Keys;

const SECOND: Duration = Duration::from_secs(1);
/// Time between random decisions.
const TICK: Duration = Duration::from_millis(100);

/// Longest time that an event spends in the send queue (50 ms) and on the network (200 ms), if nothing is lost.
const TRANSIT_MAX: Duration = Duration::from_millis(250);

/// The settings of a simulation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Options {
    pub(crate) seed: u64,
    pub(crate) nodes: usize,
    pub(crate) time: Duration,
    /// Whether to print every event.
    pub(crate) trace: bool,
}

/// The statistics of a run.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) packets: u64,
    pub(crate) bytes: u64,
    pub(crate) requests: u64,
    pub(crate) records: u64,
    pub(crate) faults: u64,
    /// Number of deliveries of user events, and the sum of all loss reports.
    pub(crate) deliveries: u64,
    pub(crate) lost: u64,
    /// Number of key rotations, and of nodes whose keyring had to be repaired.
    pub(crate) rotations: u64,
    pub(crate) repairs: u64,
    /// Number of nodes that restarted at a different address.
    pub(crate) moves: u64,
    /// Number of addresses that were reassigned to nodes of another cluster.
    pub(crate) reused: u64,
    /// Number of members that were temporarily cloned on a second machine.
    pub(crate) clones: u64,
    /// Number of nodes that rejoined using only their snapshot.
    pub(crate) returns: u64,
    /// Number of queries to which the node's own handler responded as required.
    pub(crate) handled: u64,
    pub(crate) rest: Duration,
}

/// The kinds of faults in a period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Weather {
    /// No faults. No node may be reported as failed.
    Calm,
    /// Packets are lost, duplicated, corrupted and delayed; streams are slow and break.
    Lossy,
    /// The network partitions, and processes pause.
    Divided,
    /// All of the above, and processes crash.
    Stormy,
    /// A few faults of all kinds per minute, while nodes come and go.
    Changing,
}

/// A scheduled action that ends a fault.
#[derive(Debug, Clone, Copy)]
enum Later {
    Resume(ProcessId),
    Heal,
    Clear,
    MakeRoom(usize),
    Start(usize),
    Stop(ProcessId),
    /// A new node leaves permanently.
    Retire(ProcessId),
    Join(ProcessId),
    /// The operator checks whether a started node has rejoined the cluster unaided.
    Look(ProcessId),
    /// This address is reassigned to a node of another cluster.
    Reuse(SocketAddr),
}

pub(crate) struct Chaos {
    world: World,
    rng: StdRng,
    options: Options,
    weather: Weather,
    clients: BTreeMap<(usize, SessionId), Client>,
    ledger: Ledger,
    history: History,
    later: Vec<(Instant, Later)>,
    /// Joins that operators retry until they succeed.
    joins: BTreeSet<(ProcessId, OperationId)>,
    /// Leaves that operators started.
    leaves: BTreeSet<(ProcessId, OperationId)>,
    /// Names of events that were sent but not yet accepted, by client and Seq.
    sending: BTreeMap<(usize, SessionId, u64), String>,
    /// Key rotation state, if encryption is enabled.
    keys: Option<Keys>,
    /// Processes that must rejoin using only their snapshot.
    alone: BTreeSet<ProcessId>,
    /// Processes whose files may be incomplete: their disk was full, they were paused, or they are leaving.
    unsound: BTreeSet<ProcessId>,
    auth_key: Option<String>,
    /// Nodes that have left permanently.
    retired: BTreeSet<usize>,
    /// Number of nodes so far.
    nodes: usize,
    /// How long nodes remember failed and left members.
    retention: Option<Duration>,
    numbers: u64,
    peers: u64,
    divided: bool,
    resting: bool,
    summary: Summary,
}

/// Runs the simulation for one seed.
pub(crate) fn run(options: Options) -> Summary {
    let mut chaos = Chaos::new(options);
    chaos.start_strangers();
    if chaos.weather == Weather::Divided {
        // Partition first, so that parts of the cluster have never met.
        chaos.divide();
    }
    chaos.start_all();
    let end = chaos.world.now + options.time;
    while chaos.world.now < end {
        chaos.act();
        chaos.pass(TICK);
    }
    chaos.rest();
    chaos.clone_one();
    chaos.go_quiet();
    chaos.count();
    chaos.summary
}

impl Chaos {
    fn new(options: Options) -> Self {
        let mut rng = StdRng::seed_from_u64(options.seed ^ 0x5eed);
        let weather = [
            Weather::Calm,
            Weather::Lossy,
            Weather::Divided,
            Weather::Stormy,
        ][(options.seed % 4) as usize];
        let mut world = World::new(options.seed);
        let encrypted = rng.random::<bool>();
        world.network.encrypted = encrypted;
        world.stream_delays = Some(Vec::new());
        let auth_key = rng.random::<bool>().then(|| "secret".to_owned());
        Self {
            world,
            options,
            weather,
            clients: BTreeMap::new(),
            ledger: Ledger::default(),
            history: History::new(TRANSIT_MAX),
            later: Vec::new(),
            joins: BTreeSet::new(),
            leaves: BTreeSet::new(),
            sending: BTreeMap::new(),
            keys: encrypted.then(|| Keys::new(&mut rng, weather)),
            alone: BTreeSet::new(),
            unsound: BTreeSet::new(),
            auth_key,
            retired: BTreeSet::new(),
            nodes: options.nodes,
            retention: None,
            numbers: 0,
            peers: 0,
            divided: false,
            resting: false,
            summary: Summary::default(),
            rng,
        }
    }

    fn count(&mut self) {
        self.summary.packets = self.world.packets;
        self.summary.bytes = self.world.bytes;
    }

    fn trace(&self, what: std::fmt::Arguments<'_>) {
        if self.options.trace {
            println!("[{:?}] {what}", self.world.now);
        }
    }

    fn start_all(&mut self) {
        for node in 0..self.options.nodes {
            self.start(node);
            self.pass(Duration::from_millis(50));
        }
        self.pass(20 * SECOND);
    }

    /// Advances the time and checks everything that happens.
    fn pass(&mut self, time: Duration) {
        let end = self.world.now + time;
        while let Some(node) = self.world.step(end) {
            self.observe(node);
        }
        self.world.now = end;
        let mut due: Vec<_> = self.later.extract_if(.., |(at, _)| *at <= end).collect();
        due.sort_by_key(|(at, _)| *at);
        for (_, later) in due {
            self.end_fault(later);
        }
        let nodes: Vec<_> = self.world.running().collect();
        nodes.into_iter().for_each(|node| self.observe(node));
    }

    fn after(&mut self, time: Duration, later: Later) {
        self.later.push((self.world.now + time, later));
    }

    fn id(&self, node: usize) -> Option<ProcessId> {
        self.world.get(node).map(|process| (node, process.run))
    }

    fn runs(&self, id: ProcessId) -> bool {
        self.id(id.0) == Some(id)
    }

    fn up(&self, node: usize) -> bool {
        self.world.get(node).is_some_and(|process| !process.paused)
    }

    fn any_up(&mut self) -> Option<usize> {
        let up: Vec<_> = self.world.running().filter(|node| self.up(*node)).collect();
        (!up.is_empty()).then(|| up[self.rng.random_range(0..up.len())])
    }

    fn chance(&mut self, share: f64) -> bool {
        self.rng.random::<f64>() < share
    }

    fn seconds(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_millis(self.rng.random_range(from * 1000..=to * 1000))
    }

    fn end_fault(&mut self, later: Later) {
        self.trace(format_args!("{later:?}"));
        match later {
            Later::Resume(id) if self.runs(id) => {
                self.world.resume(id.0);
                self.observe(id.0);
            }
            Later::Heal => {
                self.world.network.heal();
                self.divided = false;
            }
            Later::Clear => self.calm_network(),
            Later::MakeRoom(node) => {
                if let Some(disk) = self.world.disks.get_mut(&node) {
                    disk.full = false;
                }
            }
            Later::Start(node) => {
                if self.world.get(node).is_none() && !self.resting && !self.retired.contains(&node)
                {
                    self.start(node);
                }
            }
            Later::Stop(id) if self.runs(id) => {
                self.kill(id.0);
                if self.chance(0.2) {
                    self.readdress(id.0);
                }
                let after = self.seconds(5, 120);
                self.after(after, Later::Start(id.0));
            }
            Later::Look(id) if self.runs(id) => self.look_for(id),
            Later::Retire(id) if self.runs(id) => self.retire(id.0),
            Later::Join(id) if self.runs(id) => self.operator_joins(id),
            Later::Reuse(addr) => self.reuse(addr),
            Later::Resume(_)
            | Later::Stop(_)
            | Later::Retire(_)
            | Later::Join(_)
            | Later::Look(_) => {}
        }
    }

    fn calm_network(&mut self) {
        let network = &mut self.world.network;
        network.delay = (Duration::from_micros(200), Duration::from_millis(3));
        (network.loss, network.duplication, network.corruption) = (0.0, 0.0, 0.0);
        (network.cuts, network.piece_bytes) = (0.0, usize::MAX);
    }
}
