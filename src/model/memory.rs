//! The memory budget: a single value from which the limits of all queues and tables are derived.
//!
//! The budget is partitioned statically. After a fixed reserve, the remainder is divided into equal *shares*. Every
//! consumer whose size depends on untrusted input gets a fixed number of shares, up to a ceiling beyond which more
//! memory would not help. A consumer that reaches its limit sheds load by its own policy, so
//! overload in one component never takes memory from another.
//!
//! Verified members, which have acked a ping, have no share of their own. The member table holds at most twice the
//! limit for unverified members, and each member takes about 1 KiB.

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// Memory that is reserved before partitioning: code, stacks, fixed buffers, kernel objects and event handler
/// processes.
const RESERVE_BYTES: usize = 4 * MIB;
/// Number of shares into which the budget is divided after the reserve. Must equal the sum of the shares of all
/// consumers.
const SHARE_COUNT: usize = 32;
/// Approximate size of a node, an open query or a queued broadcast.
const ENTRY_BYTES_ESTIMATE: usize = KIB;
/// Approximate size of an entry that stores only a name or a hash.
const INDEX_ENTRY_BYTES_ESTIMATE: usize = 256;
/// Budget per connection. This is mostly for the socket's kernel buffers, which count toward a cgroup's memory
/// limit.
const BYTES_PER_CONNECTION: usize = 64 * KIB;

/// The memory that a node may use, and the limits that follow from it.
///
/// The default is [`UNLIMITED`](Self::UNLIMITED), with every limit at its ceiling.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemoryBudget {
    bytes: usize,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self::UNLIMITED
    }
}

impl MemoryBudget {
    /// The smallest budget, 6 MiB.
    pub const MIN: Self = Self { bytes: 6 * MIB };
    /// A budget that leaves every limit at its ceiling.
    pub const UNLIMITED: Self = Self { bytes: usize::MAX };

    /// Creates a budget of `bytes`, or of [`MIN`](Self::MIN) if that is more.
    pub fn new(bytes: usize) -> Self {
        Self { bytes }.max(Self::MIN)
    }

    /// The whole budget, in bytes.
    pub const fn bytes(self) -> usize {
        self.bytes
    }

    /// Returns the size of `share_count` shares in bytes, capped at `ceiling_bytes`.
    fn capped_share_bytes(self, share_count: usize, ceiling_bytes: usize) -> usize {
        ((self.bytes - RESERVE_BYTES) / SHARE_COUNT * share_count).min(ceiling_bytes)
    }

    /// Maximum bytes that were received on gossip streams (TCP) and have not been processed yet.
    pub fn received_stream_bytes_max(self) -> usize {
        self.capped_share_bytes(8, 64 * MIB)
    }

    /// Maximum size of one message on a gossip stream, such as a peer's state, in bytes. This is half of the stream
    /// budget, because both forms of a message are in memory during decompression.
    pub fn stream_message_bytes_max(self) -> usize {
        self.received_stream_bytes_max() / 2
    }

    /// Maximum bytes queued for sending on gossip streams. Beyond this limit, unread responses are discarded.
    pub fn unsent_stream_bytes_max(self) -> usize {
        self.capped_share_bytes(2, 64 * MIB)
    }

    /// Maximum bytes of queued events and queries that are too large for a packet and need a stream.
    pub fn large_message_bytes_max(self) -> usize {
        self.capped_share_bytes(1, 8 * MIB)
    }

    /// Maximum bytes of received events and queries that wait to be handled, either because the node has just started
    /// or because their time slice has ended.
    pub fn waiting_message_bytes_max(self) -> usize {
        self.capped_share_bytes(1, 512 * KIB)
    }

    /// Maximum entries in each of the three gossip queues that other nodes can fill: intents, events and queries.
    pub fn queued_broadcasts_max(self) -> usize {
        self.capped_share_bytes(1, 4096 * ENTRY_BYTES_ESTIMATE) / ENTRY_BYTES_ESTIMATE
    }

    /// Maximum number of nodes that peers have reported, but that have not acked a ping yet.
    pub fn unverified_nodes_max(self) -> usize {
        self.capped_share_bytes(4, 16_384 * ENTRY_BYTES_ESTIMATE) / ENTRY_BYTES_ESTIMATE
    }

    /// Maximum size of the user event history, in bytes.
    pub fn event_history_bytes_max(self) -> usize {
        self.capped_share_bytes(2, 4 * MIB)
    }

    /// Maximum size of the user event history in a cluster whose nodes send up to `broadcast_bytes_per_sec`.
    ///
    /// Senders are rate limited in proportion to the size of the history, so that an event stays available long
    /// enough to be repaired. A small history would therefore throttle a high broadcast rate, so the ceiling grows
    /// with the rate.
    pub fn event_history_bytes_max_at_rate(self, broadcast_bytes_per_sec: usize) -> usize {
        // The ceiling is half a second of traffic at that rate.
        let scaled_bytes = self.capped_share_bytes(2, broadcast_bytes_per_sec / 2);
        scaled_bytes.max(self.event_history_bytes_max())
    }

    /// Maximum entries in each table that stores only names or hashes, such as the table of tombstones. An entry is
    /// budgeted at 256 bytes.
    pub fn index_entries_max(self) -> usize {
        self.capped_share_bytes(2, 8 * MIB) / INDEX_ENTRY_BYTES_ESTIMATE
    }

    /// Maximum number of open queries from other nodes.
    pub fn received_queries_max(self) -> usize {
        self.capped_share_bytes(2, 8192 * ENTRY_BYTES_ESTIMATE) / ENTRY_BYTES_ESTIMATE
    }

    /// Maximum bytes of events queued for event handlers.
    pub fn handler_queue_bytes_max(self) -> usize {
        self.capped_share_bytes(4, 32 * MIB)
    }

    /// Maximum bytes of requests, responses and events buffered for all clients together.
    pub fn client_bytes_max(self) -> usize {
        self.capped_share_bytes(4, 8 * MIB)
    }

    /// Maximum connections of each kind: authenticated clients, clients in their handshake, and inbound gossip
    /// streams. Each kind also has its own ceiling.
    pub const fn connections_max(self) -> usize {
        (self.bytes - RESERVE_BYTES) / BYTES_PER_CONNECTION
    }

    /// The size to which the kernel buffers of a client socket should be fixed, or `None` if the budget is large
    /// enough to let them grow. Left alone, the buffers can reach several MiB for a client that does not read.
    pub fn socket_buffer_bytes(self) -> Option<usize> {
        (self.bytes < 64 * MIB).then_some(BYTES_PER_CONNECTION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sum_of_all_limits_fits_into_budget() {
        for mib in [0, 6, 8, 16, 32, 100, 1000] {
            let budget = MemoryBudget::new(mib * MIB);
            // There are three gossip queues: intents, events and queries.
            let entry_count = 3 * budget.queued_broadcasts_max()
                + budget.unverified_nodes_max()
                + budget.received_queries_max();
            let total_bytes = budget.received_stream_bytes_max()
                + budget.unsent_stream_bytes_max()
                + budget.large_message_bytes_max()
                + budget.event_history_bytes_max()
                + budget.handler_queue_bytes_max()
                + budget.client_bytes_max()
                + budget.index_entries_max() * INDEX_ENTRY_BYTES_ESTIMATE
                + entry_count * ENTRY_BYTES_ESTIMATE;
            assert!(total_bytes + RESERVE_BYTES <= budget.bytes(), "{mib} MiB");
        }
    }
}
