//! The simulated network: connectivity, delays, and the loss of packets and streams' data.
//!
//! Lost packets stay lost. Lost data of a stream are sent again, as with TCP: see [`Network::retransmission`].

#![allow(dead_code, reason = "each test program uses a part of it")]

use std::collections::HashSet;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

/// First byte of a packet with a checksum, which reveals changes.
const HAS_CHECKSUM: u8 = 12;

/// Time until a lost request for a connection is repeated (RFC 6298, and Linux).
pub(crate) const OPENING_TIMEOUT: Duration = Duration::from_secs(1);
/// Time until a lost segment is repeated. This is Linux's minimum, as round trips are short here.
pub(crate) const SEGMENT_TIMEOUT: Duration = Duration::from_millis(200);
/// Number of transmissions before the sender gives up. Nodes give up a stream much earlier.
const TRANSMISSIONS_MAX: u32 = 8;
/// Data in a segment, in bytes: those that fit into an Ethernet frame.
const SEGMENT_BYTES_MAX: usize = 1448;

/// The properties of the network. Shares are from 0 to 1.
#[derive(Debug, Clone)]
pub(crate) struct Network {
    /// The range of a packet's random delay. A long range changes the order of packets.
    pub(crate) delay: (Duration, Duration),
    /// Share of lost packets and stream segments.
    pub(crate) loss: f64,
    /// Share of packets that arrive twice.
    pub(crate) duplication: f64,
    /// Share of packets that are changed, if the receiver can detect it.
    pub(crate) corruption: f64,
    /// Share of stream pieces at which the stream breaks.
    pub(crate) cuts: f64,
    /// Largest piece of a stream that arrives at once, in bytes.
    pub(crate) piece_bytes: usize,
    /// The islands of each node, as bits. Nodes on a common island reach each other. If this is empty, all are on the
    /// first.
    islands: Vec<u8>,
    /// Pairs of nodes between which nothing arrives, in this direction.
    deaf: HashSet<(usize, usize)>,
    /// Nodes behind masquerading: they send packets and open streams, and nobody else does to them.
    masked: HashSet<usize>,
    /// Nodes that only streams reach and leave.
    no_packets: HashSet<usize>,
    /// Nodes that cannot open TCP connections.
    no_connections: HashSet<usize>,
    /// Whether packets are encrypted, so that every change is detected.
    pub(crate) encrypted: bool,
}

impl Network {
    pub(crate) fn new() -> Self {
        Self {
            delay: (Duration::from_micros(200), Duration::from_millis(3)),
            loss: 0.0,
            duplication: 0.0,
            corruption: 0.0,
            cuts: 0.0,
            piece_bytes: usize::MAX,
            islands: Vec::new(),
            deaf: HashSet::new(),
            masked: HashSet::new(),
            no_packets: HashSet::new(),
            no_connections: HashSet::new(),
            encrypted: false,
        }
    }

    /// Puts a node on these islands, given as bits.
    pub(crate) fn put(&mut self, node: usize, islands: u8) {
        if self.islands.len() <= node {
            self.islands.resize(node + 1, 1);
        }
        self.islands[node] = islands;
    }

    /// Blocks one direction between two nodes.
    pub(crate) fn block(&mut self, from: usize, to: usize) {
        self.deaf.insert((from, to));
    }

    /// Blocks packets, but not streams, from and to a node.
    pub(crate) fn block_packets(&mut self, node: usize) {
        self.no_packets.insert(node);
    }

    /// Blocks the TCP connections that a node opens, but not those that it accepts.
    pub(crate) fn block_connections(&mut self, node: usize) {
        self.no_connections.insert(node);
    }

    pub(crate) fn may_connect(&self, from: usize, to: usize) -> bool {
        !self.no_connections.contains(&from) && !self.is_masked(to)
    }

    /// Puts a node behind masquerading.
    pub(crate) fn mask(&mut self, node: usize) {
        self.masked.insert(node);
    }

    pub(crate) fn is_masked(&self, node: usize) -> bool {
        self.masked.contains(&node)
    }

    /// Removes all splits and blocks.
    pub(crate) fn heal(&mut self) {
        self.islands.clear();
        self.deaf.clear();
        self.masked.clear();
        self.no_packets.clear();
        self.no_connections.clear();
    }

    pub(crate) fn passes(&self, from: usize, to: usize) -> bool {
        let islands = |node: usize| self.islands.get(node).copied().unwrap_or(1);
        islands(from) & islands(to) != 0 && !self.deaf.contains(&(from, to))
    }

    pub(crate) fn packets_pass(&self, from: usize, to: usize) -> bool {
        self.passes(from, to)
            && !self.is_masked(to)
            && ![from, to].iter().any(|node| self.no_packets.contains(node))
    }

    /// The delay of each copy of a packet that arrives.
    pub(crate) fn arrivals(&self, rng: &mut StdRng) -> impl Iterator<Item = Duration> + use<> {
        let times = match () {
            () if rng.random::<f64>() < self.loss => 0,
            () if rng.random::<f64>() < self.duplication => 2,
            () => 1,
        };
        let (shortest, longest) = self.delay;
        let delays: Vec<_> = (0..times)
            .map(|_| rng.random_range(shortest..=longest))
            .collect();
        delays.into_iter()
    }

    /// The additional delay of a stream's data after losses. They are repeated after `timeout`, then after twice that
    /// time, and so on. `None` if the sender gives up.
    ///
    /// A lost acknowledgement causes no delay, as the receiver has the data. Each segment waits for its own timeout, as
    /// if the window were always open. Real TCP often detects a loss earlier if more data follow, but most streams here
    /// have only one or two segments.
    pub(crate) fn retransmission(&self, rng: &mut StdRng, timeout: Duration) -> Option<Duration> {
        let mut late = Duration::ZERO;
        for times in 0..TRANSMISSIONS_MAX {
            if !self.loses(rng) {
                return Some(late);
            }
            late += timeout * 2_u32.pow(times);
        }
        None
    }

    /// Whether a packet is lost.
    pub(crate) fn loses(&self, rng: &mut StdRng) -> bool {
        self.loss > 0.0 && rng.random::<f64>() < self.loss
    }

    /// The size of the pieces that arrive, or are lost, as a whole.
    pub(crate) fn piece_bytes(&self) -> usize {
        let segment = if self.loss > 0.0 {
            SEGMENT_BYTES_MAX
        } else {
            usize::MAX
        };
        self.piece_bytes.clamp(1, segment)
    }

    /// Changes a packet at random, if the receiver can detect it.
    pub(crate) fn touch(&self, rng: &mut StdRng, packet: &mut Vec<u8>) {
        let can_tell = self.encrypted || packet.first() == Some(&HAS_CHECKSUM);
        if !can_tell || rng.random::<f64>() >= self.corruption {
            return;
        }
        if rng.random::<bool>() {
            packet.truncate(rng.random_range(0..packet.len()));
            // Keep the checksum's mark, as the rest could be read as another packet.
            packet.truncate(if self.encrypted { packet.len() } else { 3 });
        } else if packet.len() > 5 {
            let at = rng.random_range(5..packet.len());
            packet[at] ^= 1 << rng.random_range(0..8);
        }
    }
}
