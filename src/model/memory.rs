//! The memory budget: one figure from which the limits of all queues and tables are derived.
//!
//! The budget is partitioned statically. After a fixed reserve, every consumer whose size depends on untrusted input gets a fixed
//! share, up to a ceiling beyond which more memory would not help. A consumer that reaches its limit sheds load by its own policy
//! and reports that, so overload in one place never takes memory from another.
//!
//! Members that have answered a probe are not limited: they are what the node is for, and take about 1 KiB each.

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// Memory that is not shared out: code, stacks, fixed buffers, kernel objects and event handler processes.
const RESERVE_BYTES: usize = 4 * MIB;
/// The rest is divided into this many shares. The shares of all consumers add up to this number.
const SHARES: usize = 32;
/// Approximate size of a node, an open query or a queued broadcast.
const ENTRY_BYTES: usize = KIB;
/// Budget per connection. This is mostly for the socket's buffers, which a cgroup is charged for.
const CONNECTION_BYTES: usize = 64 * KIB;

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
    /// A budget that lowers no limit.
    pub const UNLIMITED: Self = Self { bytes: usize::MAX };

    /// Creates a budget of `bytes`, or of [`MIN`](Self::MIN) if that is more.
    pub fn new(bytes: usize) -> Self {
        Self { bytes }.max(Self::MIN)
    }

    /// The whole budget, in bytes.
    pub const fn bytes(self) -> usize {
        self.bytes
    }

    fn shares(self, shares: usize, ceiling: usize) -> usize {
        ((self.bytes - RESERVE_BYTES) / SHARES * shares).min(ceiling)
    }

    /// Bytes received on gossip streams that are not processed yet.
    pub fn stream_bytes(self) -> usize {
        self.shares(8, 64 * MIB)
    }

    /// Size of one message on a gossip stream, such as another node's state, in bytes. A message is held twice while it is
    /// decompressed.
    pub fn stream_message_bytes(self) -> usize {
        self.stream_bytes() / 2
    }

    /// Bytes that wait to be sent on gossip streams. Beyond this limit, push/pull requests are rejected.
    pub fn unsent_stream_bytes(self) -> usize {
        self.shares(2, 64 * MIB)
    }

    /// Bytes of events and queries that are too large for a packet and wait for a stream.
    pub fn large_message_bytes(self) -> usize {
        self.shares(1, 8 * MIB)
    }

    /// Entries in each of the three gossip queues that other nodes can fill: intents, events and queries.
    pub fn queued_broadcasts(self) -> usize {
        self.shares(1, 4096 * ENTRY_BYTES) / ENTRY_BYTES
    }

    /// Nodes that other nodes have reported, but that have not answered a probe yet.
    pub fn unverified_nodes(self) -> usize {
        self.shares(4, 16_384 * ENTRY_BYTES) / ENTRY_BYTES
    }

    /// Bytes of past user events.
    pub fn event_history_bytes(self) -> usize {
        self.shares(2, 4 * MIB)
    }

    /// Bytes of past user events in a cluster whose nodes send up to `broadcast_rate` bytes per second.
    ///
    /// The history limits the event rate too, so it grows with a rate above the default.
    pub fn event_history_bytes_at(self, broadcast_rate: usize) -> usize {
        let scaled = self.shares(2, broadcast_rate / 2);
        scaled.max(self.event_history_bytes())
    }

    /// Entries in each table that only remembers names or hashes, such as tombstones and the duplicate filter of queries.
    pub fn remembered_entries(self) -> usize {
        self.shares(2, 8 * MIB) / 256
    }

    /// Open queries of other nodes.
    pub fn received_queries(self) -> usize {
        self.shares(2, 8192 * ENTRY_BYTES) / ENTRY_BYTES
    }

    /// Bytes of events that wait for event handlers.
    pub fn handler_queue_bytes(self) -> usize {
        self.shares(4, 32 * MIB)
    }

    /// Bytes of requests, responses and events that are buffered for all clients together.
    pub fn client_bytes(self) -> usize {
        self.shares(4, 8 * MIB)
    }

    /// Connections of each kind: authenticated clients, clients in their handshake, and inbound gossip streams. Each kind also has
    /// a ceiling of its own.
    pub const fn connections(self) -> usize {
        (self.bytes - RESERVE_BYTES) / CONNECTION_BYTES
    }

    /// A fixed size for the kernel's buffers of a client socket, if the budget is small. The kernel otherwise grows them to several
    /// MiB for a client that does not read.
    pub fn socket_buffer_bytes(self) -> Option<usize> {
        (self.bytes < 64 * MIB).then_some(CONNECTION_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_fit_into_the_budget() {
        for mib in [0, 6, 8, 16, 32, 100, 1000] {
            let budget = MemoryBudget::new(mib * MIB);
            let entries = 3 * budget.queued_broadcasts()
                + budget.unverified_nodes()
                + budget.received_queries();
            let total = budget.stream_bytes()
                + budget.unsent_stream_bytes()
                + budget.large_message_bytes()
                + budget.event_history_bytes()
                + budget.handler_queue_bytes()
                + budget.client_bytes()
                + budget.remembered_entries() * 256
                + entries * ENTRY_BYTES;
            assert!(total + RESERVE_BYTES <= budget.bytes(), "{mib} MiB");
        }
    }
}
