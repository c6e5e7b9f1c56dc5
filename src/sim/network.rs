//! The simulated network: connectivity, latency, and loss of packets and stream segments.
//!
//! A lost packet is never retransmitted, as in UDP. A lost stream segment is retransmitted, as in
//! TCP: see [`Network::sample_retransmission_delay`].

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;

/// The first byte of a packet that carries a checksum (memberlist's `hasCrcMsg` type). Corruption
/// of such a packet is detectable.
const CHECKSUM_MARKER: u8 = 12;
/// Length of the checksum header: the marker and a 32-bit checksum.
const CHECKSUM_HEADER_LEN: usize = 5;

/// Initial retransmission timeout (RTO) for a SYN (RFC 6298, and Linux).
pub const SYN_RTO: Duration = Duration::from_secs(1);
/// Retransmission timeout for a segment. This is Linux's minimum, because simulated round trips are
/// short.
pub const SEGMENT_RTO: Duration = Duration::from_millis(200);
/// Maximum number of transmissions of a segment before the sender gives up. Nodes time out a stream
/// much earlier.
const TRANSMISSIONS_MAX: u32 = 8;
/// Maximum segment size on Ethernet, in bytes.
const SEGMENT_BYTES_MAX: usize = 1448;

/// The bounds of the one-way delay on a healthy network.
pub const LAN_DELAY_MIN: Duration = Duration::from_micros(200);
pub const LAN_DELAY_MAX: Duration = Duration::from_millis(3);

/// A node's side of a two-way partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PartitionSide {
    Main,
    SplitOff,
    /// The node reaches both sides.
    Bridge,
}

/// Size of the Ethernet, IPv4 and UDP headers of a packet, in bytes.
const PACKET_HEADER_BYTES: usize = 42;

/// One direction of a slow link: a FIFO queue that drops the packets that do not fit (tail drop).
#[derive(Debug, Clone, Copy)]
struct Bottleneck {
    bytes_per_second: usize,
    /// The capacity of the queue, as the time that it takes to drain.
    buffer: Duration,
    /// When the last queued packet will have left.
    idle_at: Option<Instant>,
    /// Likewise for stream data.
    streams_idle_at: Option<Instant>,
}

impl Bottleneck {
    /// Queues a packet. Returns when it leaves, or `None` if it is dropped.
    fn enqueue(&mut self, at: Instant, len: usize) -> Option<Instant> {
        let starts_at = self.idle_at.map_or(at, |idle_at| idle_at.max(at));
        if starts_at > at + self.buffer {
            return None;
        }
        let secs = (PACKET_HEADER_BYTES + len) as f64 / self.bytes_per_second as f64;
        self.idle_at = Some(starts_at + Duration::from_secs_f64(secs));
        self.idle_at
    }

    /// Queues stream data, and returns when it leaves.
    fn enqueue_stream_data(&mut self, at: Instant, len: usize) -> Instant {
        let starts_at = self.streams_idle_at.map_or(at, |idle_at| idle_at.max(at));
        let duration = Duration::from_secs_f64(len as f64 / self.bytes_per_second as f64);
        *self.streams_idle_at.insert(starts_at + duration)
    }
}

/// The faults and topology of the network. The simulator consults it for every packet and stream
/// segment, so a change takes effect immediately. Probabilities range from 0 to 1.
#[derive(Debug, Clone)]
pub struct Network {
    /// The bounds of the random one-way delay of a packet. A wide range reorders packets.
    pub delay_min: Duration,
    pub delay_max: Duration,
    /// Probability that a packet or stream segment is lost.
    pub loss_rate: f64,
    /// Probability that a packet is duplicated.
    pub duplication_rate: f64,
    /// Probability that a packet is corrupted. Applies only if the receiver can detect corruption.
    pub corruption_rate: f64,
    /// Probability, per delivered chunk, that a stream is reset.
    pub stream_reset_rate: f64,
    /// Maximum size of a delivered stream chunk, in bytes.
    pub chunk_bytes_max: usize,
    /// Whether hosts have `TCP_USER_TIMEOUT`.
    pub supports_user_timeout: bool,
    /// Each node's side of the partition, by node index. Nodes without an entry are on the main
    /// side.
    partition_sides: Vec<PartitionSide>,
    /// Blocked directed links, as `(from, to)`.
    blocked_links: HashSet<(usize, usize)>,
    /// Nodes behind NAT, which can send packets and open streams but receive no packets or inbound
    /// connections.
    nodes_behind_nat: HashSet<usize>,
    /// Nodes whose UDP traffic is blocked in both directions.
    udp_blocked_nodes: HashSet<usize>,
    /// Nodes that cannot open TCP connections.
    outbound_tcp_blocked_nodes: HashSet<usize>,
    /// The uplink and the downlink of each node that has a slow link.
    slow_links: HashMap<usize, [Bottleneck; 2]>,
    /// Whether packets are encrypted, which makes all corruption detectable.
    pub is_encrypted: bool,
}

impl Default for Network {
    fn default() -> Self {
        Self::new()
    }
}

impl Network {
    /// Creates a fully connected, lossless network with LAN latency.
    pub fn new() -> Self {
        Self {
            delay_min: LAN_DELAY_MIN,
            delay_max: LAN_DELAY_MAX,
            loss_rate: 0.0,
            duplication_rate: 0.0,
            corruption_rate: 0.0,
            stream_reset_rate: 0.0,
            chunk_bytes_max: usize::MAX,
            supports_user_timeout: true,
            partition_sides: Vec::new(),
            blocked_links: HashSet::new(),
            nodes_behind_nat: HashSet::new(),
            udp_blocked_nodes: HashSet::new(),
            outbound_tcp_blocked_nodes: HashSet::new(),
            slow_links: HashMap::new(),
            is_encrypted: false,
        }
    }

    /// Partitions a node from the main side of the network. Nodes that have been split off still
    /// reach each other.
    pub fn split_off(&mut self, node: usize) {
        self.set_partition_side(node, PartitionSide::SplitOff);
    }

    /// Moves a node back to the main side. Unlike `heal`, this leaves all other faults in place.
    pub fn reattach(&mut self, node: usize) {
        self.set_partition_side(node, PartitionSide::Main);
    }

    /// Moves all nodes back to the main side, and leaves all other faults in place.
    pub fn end_partition(&mut self) {
        self.partition_sides.clear();
    }

    /// Connects a node to both sides of the partition.
    pub fn make_bridge(&mut self, node: usize) {
        self.set_partition_side(node, PartitionSide::Bridge);
    }

    fn set_partition_side(&mut self, node: usize, side: PartitionSide) {
        if self.partition_sides.len() <= node {
            self.partition_sides.resize(node + 1, PartitionSide::Main);
        }
        self.partition_sides[node] = side;
    }

    /// Blocks one direction between two nodes.
    pub fn block_link(&mut self, from: usize, to: usize) {
        self.blocked_links.insert((from, to));
    }

    /// Blocks packets, but not streams, from and to a node.
    pub fn block_udp(&mut self, node: usize) {
        self.udp_blocked_nodes.insert(node);
    }

    /// Blocks the TCP connections that a node opens, but not those that it accepts.
    pub fn block_outbound_tcp(&mut self, node: usize) {
        self.outbound_tcp_blocked_nodes.insert(node);
    }

    /// Limits the rate of a node's packets in each direction. A packet that would wait longer than
    /// `buffer` is dropped. Streams have a queue of their own with the same rate, which drops
    /// nothing.
    pub fn limit_link(&mut self, node: usize, bytes_per_second: usize, buffer: Duration) {
        let bottleneck = Bottleneck {
            bytes_per_second,
            buffer,
            idle_at: None,
            streams_idle_at: None,
        };
        self.slow_links.insert(node, [bottleneck; 2]);
    }

    /// Passes a packet through the slow links on its path. Returns its delay there, or `None` if it
    /// is dropped.
    pub(super) fn cross_slow_links(
        &mut self,
        now: Instant,
        from: usize,
        to: usize,
        len: usize,
    ) -> Option<Duration> {
        let mut at = now;
        if let Some([uplink, _]) = self.slow_links.get_mut(&from) {
            at = uplink.enqueue(at, len)?;
        }
        if let Some([_, downlink]) = self.slow_links.get_mut(&to) {
            at = downlink.enqueue(at, len)?;
        }
        Some(at - now)
    }

    /// Passes stream data through the slow links on its path, and returns its delay there.
    pub(super) fn queue_on_slow_links(
        &mut self,
        now: Instant,
        from: usize,
        to: usize,
        len: usize,
    ) -> Duration {
        let mut at = now;
        if let Some([uplink, _]) = self.slow_links.get_mut(&from) {
            at = uplink.enqueue_stream_data(at, len);
        }
        if let Some([_, downlink]) = self.slow_links.get_mut(&to) {
            at = downlink.enqueue_stream_data(at, len);
        }
        at - now
    }

    /// Whether firewalls and NAT allow `from` to open a TCP connection to `to`. Partitions are
    /// checked by `is_reachable`.
    pub fn can_connect(&self, from: usize, to: usize) -> bool {
        !self.outbound_tcp_blocked_nodes.contains(&from) && !self.is_behind_nat(to)
    }

    /// Puts a node behind NAT, so that it receives no packets or inbound connections.
    pub fn put_behind_nat(&mut self, node: usize) {
        self.nodes_behind_nat.insert(node);
    }

    pub fn is_behind_nat(&self, node: usize) -> bool {
        self.nodes_behind_nat.contains(&node)
    }

    /// Removes all partitions, firewall rules and NAT. Loss and delay are unchanged.
    pub fn heal(&mut self) {
        self.end_partition();
        self.blocked_links.clear();
        self.nodes_behind_nat.clear();
        self.udp_blocked_nodes.clear();
        self.outbound_tcp_blocked_nodes.clear();
    }

    /// Whether partitions and blocked links allow traffic from `from` to `to`. NAT and firewalls
    /// are checked separately.
    pub fn is_reachable(&self, from: usize, to: usize) -> bool {
        let side_of = |node: usize| {
            *self
                .partition_sides
                .get(node)
                .unwrap_or(&PartitionSide::Main)
        };
        let from_side = side_of(from);
        let to_side = side_of(to);
        let is_bridged = [from_side, to_side].contains(&PartitionSide::Bridge);
        (from_side == to_side || is_bridged) && !self.blocked_links.contains(&(from, to))
    }

    /// Whether a packet can travel from `from` to `to`, considering partitions, NAT and firewalls.
    pub fn is_udp_reachable(&self, from: usize, to: usize) -> bool {
        self.is_reachable(from, to)
            && !self.is_behind_nat(to)
            && !self.udp_blocked_nodes.contains(&from)
            && !self.udp_blocked_nodes.contains(&to)
    }

    /// Returns the delay of each copy of a packet: none if it is lost, and two if it is duplicated.
    pub fn sample_packet_delays(&self, rng: &mut StdRng) -> Vec<Duration> {
        if rng.random::<f64>() < self.loss_rate {
            return Vec::new();
        }
        let is_duplicated = rng.random::<f64>() < self.duplication_rate;
        let mut delays = vec![rng.random_range(self.delay_min..=self.delay_max)];
        if is_duplicated {
            delays.push(rng.random_range(self.delay_min..=self.delay_max));
        }
        delays
    }

    /// Samples the extra delay that loss adds to stream data. Retransmission uses exponential
    /// backoff, starting at `initial_rto`. Returns `None` if the sender gives up.
    ///
    /// A lost ack causes no delay, because the receiver already has the data. Each segment waits
    /// for its own timeout, as if the window were always open. Real TCP often recovers sooner when
    /// more data follows, but most streams here have only one or two segments.
    pub fn sample_retransmission_delay(
        &self,
        rng: &mut StdRng,
        initial_rto: Duration,
    ) -> Option<Duration> {
        let mut total_delay = Duration::ZERO;
        for attempt in 0..TRANSMISSIONS_MAX {
            if !self.sample_loss(rng) {
                return Some(total_delay);
            }
            total_delay += initial_rto * 2_u32.pow(attempt);
        }
        None
    }

    /// Randomly decides whether a packet is lost.
    pub fn sample_loss(&self, rng: &mut StdRng) -> bool {
        self.loss_rate > 0.0 && rng.random::<f64>() < self.loss_rate
    }

    /// Returns the size of the chunks in which stream data is delivered or lost. On a lossy
    /// network, a chunk is at most one TCP segment.
    pub fn effective_chunk_bytes(&self) -> usize {
        let segment_bytes_max = if self.loss_rate > 0.0 {
            SEGMENT_BYTES_MAX
        } else {
            usize::MAX
        };
        self.chunk_bytes_max.clamp(1, segment_bytes_max)
    }

    /// Randomly truncates a packet or flips one of its bits. Only packets with a checksum or
    /// encryption are corrupted, because the receiver could not detect corruption otherwise.
    pub fn maybe_corrupt(&self, rng: &mut StdRng, packet: &mut Vec<u8>) {
        let is_detectable = self.is_encrypted || packet.first() == Some(&CHECKSUM_MARKER);
        if !is_detectable || rng.random::<f64>() >= self.corruption_rate {
            return;
        }
        if rng.random::<bool>() {
            packet.truncate(rng.random_range(0..packet.len()));
            // Cut a plaintext packet inside its checksum header, so that the remainder cannot parse
            // as a different packet.
            if !self.is_encrypted {
                packet.truncate(CHECKSUM_HEADER_LEN - 2);
            }
        } else if packet.len() > CHECKSUM_HEADER_LEN {
            // Leave the header intact, so that the receiver still verifies the checksum.
            let offset = rng.random_range(CHECKSUM_HEADER_LEN..packet.len());
            packet[offset] ^= 1 << rng.random_range(0..8);
        }
    }
}
