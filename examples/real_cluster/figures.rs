//! What was measured of a cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use super::agent::Kind;
use super::cluster::Mixture;
use super::statistics;

/// Most nodes that are listened to.
pub(crate) const LISTENERS_MAX: usize = 50;

/// Number of nodes that are listened to in a cluster.
pub(crate) const fn listeners(nodes: usize) -> usize {
    nodes.div_ceil(nodes.div_ceil(LISTENERS_MAX))
}

/// Values of the same thing, one for each time it was measured.
#[derive(Debug, Default, Clone)]
pub(crate) struct Series(Vec<f64>);

impl Series {
    pub(crate) fn push(&mut self, value: f64) {
        self.0.push(value);
    }

    pub(crate) fn median(&self) -> f64 {
        statistics::median(&self.0)
    }

    pub(crate) fn worst(&self) -> f64 {
        statistics::worst(&self.0)
    }
}

/// Times of a change among the members, in seconds.
#[derive(Debug, Default)]
pub(crate) struct Change {
    pub(crate) known_first: Series,
    pub(crate) known_all: Series,
    pub(crate) told_first: Series,
    pub(crate) told_all: Series,
}

/// What a node of one kind takes up.
#[derive(Debug, Default)]
pub(crate) struct Costs {
    /// Processor time in a minute at rest, in seconds; one value for each window.
    pub(crate) processor: Series,
    /// One value for each node, in MiB.
    pub(crate) resident: Series,
    pub(crate) anonymous: Series,
}

/// So many events in a row from one node, and the time between them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Burst {
    pub(crate) count: usize,
    pub(crate) apart: Duration,
}

/// What was measured of the events of bursts of one kind.
#[derive(Debug)]
pub(crate) struct Events {
    pub(crate) burst: Burst,
    /// Of each event: the times at which one node, two nodes, … had it, in seconds since it was sent.
    pub(crate) times: Vec<Vec<f64>>,
    /// Of each burst: seconds from its first event until all nodes had all.
    pub(crate) complete: Series,
    /// Packets and processor time that all nodes together need for an event, in seconds.
    pub(crate) packets: Series,
    pub(crate) seconds: Series,
}

impl Events {
    pub(crate) fn new(burst: Burst) -> Self {
        Self {
            burst,
            times: Vec::new(),
            complete: Series::default(),
            packets: Series::default(),
            seconds: Series::default(),
        }
    }

    /// The times until so many nodes had an event.
    pub(crate) fn reached(&self, nodes: usize) -> Series {
        let reached = |times: &Vec<f64>| times.get(nodes.saturating_sub(1)).copied();
        Series(self.times.iter().filter_map(reached).collect())
    }
}

/// What was measured of a cluster.
#[derive(Debug)]
pub(crate) struct Figures {
    pub(crate) mixture: Mixture,
    pub(crate) count: usize,
    /// Seconds from the last start until all knew all, and the packets to each node until then.
    pub(crate) start: Series,
    pub(crate) start_packets: Series,
    /// Processor time of each node until then, in seconds.
    pub(crate) start_processor: Series,
    /// For each kind of burst.
    pub(crate) events: Vec<Events>,
    pub(crate) join: Change,
    pub(crate) failure: Change,
    /// Each node's in a second at rest.
    pub(crate) packets: Series,
    pub(crate) bytes: Series,
    pub(crate) costs: BTreeMap<Kind, Costs>,
}

impl Figures {
    pub(crate) fn new(mixture: Mixture, count: usize) -> Self {
        Self {
            mixture,
            count,
            start: Series::default(),
            start_packets: Series::default(),
            start_processor: Series::default(),
            events: Vec::new(),
            join: Change::default(),
            failure: Change::default(),
            packets: Series::default(),
            bytes: Series::default(),
            costs: BTreeMap::new(),
        }
    }
}
