//! The simulated network: connectivity, latency, and loss of packets and stream segments.
//!
//! Lost packets are not retransmitted. Lost stream segments are, as in TCP: see [`Network::retransmission`].

#![allow(dead_code, reason = "each test binary uses only part of this module")]

use std::collections::HashSet;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

/// First byte of a packet that carries a checksum, which makes corruption detectable.
const HAS_CHECKSUM: u8 = 12;

/// Initial retransmission timeout for a SYN (RFC 6298, and Linux).
pub(crate) const OPENING_TIMEOUT: Duration = Duration::from_secs(1);
/// Retransmission timeout for a segment. This is Linux's minimum, because simulated round trips are short.
pub(crate) const SEGMENT_TIMEOUT: Duration = Duration::from_millis(200);
/// Number of transmissions before the sender gives up. Nodes time out a stream much earlier.
const TRANSMISSIONS_MAX: u32 = 8;
/// Maximum segment size on Ethernet, in bytes.
const SEGMENT_BYTES_MAX: usize = 1448;

/// The properties of the network. Probabilities range from 0 to 1.
#[derive(Debug, Clone)]
pub(crate) struct Network {
    /// The range of a packet's random delay. A wide range reorders packets.
    pub(crate) delay: (Duration, Duration),
    /// Probability that a packet or stream segment is lost.
    pub(crate) loss: f64,
    /// Probability that a packet is duplicated.
    pub(crate) duplication: f64,
    /// Probability that a packet is corrupted. Applies only if the receiver can detect corruption.
    pub(crate) corruption: f64,
    /// Probability that a stream breaks, per chunk.
    pub(crate) cuts: f64,
    /// Maximum size of a delivered stream chunk, in bytes.
    pub(crate) piece_bytes: usize,
    /// For each node, a bit mask of the partitions it belongs to. Nodes that share a partition can reach each other. Nodes
    /// without an entry are in the first partition.
    islands: Vec<u8>,
    /// Blocked directed links, as `(from, to)`.
    deaf: HashSet<(usize, usize)>,
    /// Nodes behind NAT, which can send packets and open streams but receive no packets or inbound connections.
    masked: HashSet<usize>,
    /// Nodes whose UDP traffic is blocked in both directions.
    no_packets: HashSet<usize>,
    /// Nodes that cannot open TCP connections.
    no_connections: HashSet<usize>,
    /// Whether packets are encrypted, which makes all corruption detectable.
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

    /// Assigns a node to the partitions in the bit mask `islands`.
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

    /// Puts a node behind NAT.
    pub(crate) fn mask(&mut self, node: usize) {
        self.masked.insert(node);
    }

    pub(crate) fn is_masked(&self, node: usize) -> bool {
        self.masked.contains(&node)
    }

    /// Removes all partitions and blocks.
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

    /// The extra delay that loss adds to stream data. Retransmission uses exponential backoff, starting at `timeout`. Returns
    /// `None` if the sender gives up.
    ///
    /// A lost ack causes no delay, because the receiver already has the data. Each segment waits for its own timeout, as if the
    /// window were always open. Real TCP often recovers sooner when more data follows, but most streams here have only one or
    /// two segments.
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

    /// The size of the chunks that are delivered or lost as a unit.
    pub(crate) fn piece_bytes(&self) -> usize {
        let segment = if self.loss > 0.0 {
            SEGMENT_BYTES_MAX
        } else {
            usize::MAX
        };
        self.piece_bytes.clamp(1, segment)
    }

    /// Randomly corrupts a packet, provided that the receiver can detect it.
    pub(crate) fn touch(&self, rng: &mut StdRng, packet: &mut Vec<u8>) {
        let can_tell = self.encrypted || packet.first() == Some(&HAS_CHECKSUM);
        if !can_tell || rng.random::<f64>() >= self.corruption {
            return;
        }
        if rng.random::<bool>() {
            packet.truncate(rng.random_range(0..packet.len()));
            // Keep the checksum marker, because the remainder could parse as a different packet.
            packet.truncate(if self.encrypted { packet.len() } else { 3 });
        } else if packet.len() > 5 {
            let at = rng.random_range(5..packet.len());
            packet[at] ^= 1 << rng.random_range(0..8);
        }
    }
}
