//! Holds the events and queries that a node receives right after startup, until it can tell new
//! messages from old ones.
//!
//! A node needs its *minimum Lamport times*, below which it rejects events and queries, to
//! recognize an old or replayed message. Until another node reports the cluster's Lamport clocks,
//! messages are neither delivered nor dropped, but held here. The buffer is then *released*, and
//! the node handles the messages in arrival order. A full buffer drops its oldest messages, because
//! a flood of replayed packets must not force a release.
//!
//! A node that has seeds in an encrypted cluster waits for the report however long it takes. Any
//! other node may never get one, or could be sent forged messages anyway. Such a node releases the
//! buffer after [`HOLD_DURATION_MAX`] and accepts the messages, as Serf does.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::cluster::gossip::UserMessage;
use crate::util::log::warn;

/// Maximum time that a message is held if the buffer times out.
///
/// This is below the default query timeout of the `lan` and `wan` profiles, so a held query can
/// still get a response. In a small cluster with the `local` or `fast` profile, it may expire
/// first.
pub(in crate::cluster::serf) const HOLD_DURATION_MAX: Duration = Duration::from_secs(2);
/// Memory that a held message uses in addition to its content, in bytes: its slot in a queue that
/// grows by doubling, its reference counts and the allocator's header.
const ENTRY_OVERHEAD_BYTES: usize = 2 * size_of::<HeldMessage>() + 32;

/// An encoded event or query that waits in the buffer.
#[derive(Debug)]
pub(in crate::cluster::serf) struct HeldMessage {
    pub(in crate::cluster::serf) from: SocketAddr,
    pub(in crate::cluster::serf) message: UserMessage,
    pub(in crate::cluster::serf) arrived_at: Instant,
}

/// A queue of held messages. Once released, the buffer never holds a message again.
#[derive(Debug, Default)]
pub(in crate::cluster::serf) struct StartupBuffer {
    messages: VecDeque<HeldMessage>,
    held_bytes: usize,
    held_bytes_max: usize,
    /// Whether only a report releases the buffer, and no timeout.
    requires_report: bool,
    /// Number of messages that were dropped because the buffer was full.
    dropped_count: u64,
    /// When to release the buffer even without a report. `None` before the first contact and after
    /// the release.
    deadline: Option<Instant>,
    is_released: bool,
}

impl StartupBuffer {
    /// Creates a buffer that uses at most `held_bytes_max`. With `requires_report`, the buffer does
    /// not time out.
    pub(in crate::cluster::serf) fn new(held_bytes_max: usize, requires_report: bool) -> Self {
        Self {
            held_bytes_max,
            requires_report,
            ..Self::default()
        }
    }

    /// Holds a message unless the buffer has been released. Returns whether the message is held.
    pub(in crate::cluster::serf) fn try_hold(
        &mut self,
        now: Instant,
        from: SocketAddr,
        message: &[u8],
    ) -> bool {
        if self.is_released {
            return false;
        }
        self.arm_deadline(now);
        self.messages.push_back(HeldMessage {
            from,
            // A query may contain an encryption key.
            message: UserMessage::new(message, true),
            arrived_at: now,
        });
        self.held_bytes += ENTRY_OVERHEAD_BYTES + message.len();
        while self.held_bytes > self.held_bytes_max
            && let Some(oldest) = self.messages.pop_front()
        {
            self.held_bytes -= ENTRY_OVERHEAD_BYTES + oldest.message.len();
            self.dropped_count += 1;
        }
        true
    }

    /// Sets the deadline for releasing the buffer, unless one is already set. Called on contact
    /// with another node, because a node may run alone for any length of time before it joins a
    /// cluster.
    pub(in crate::cluster::serf) fn arm_deadline(&mut self, now: Instant) {
        if !self.is_released && !self.requires_report {
            self.deadline.get_or_insert(now + HOLD_DURATION_MAX);
        }
    }

    /// Stops holding messages. The held messages become available from `pop_released`.
    pub(in crate::cluster::serf) fn release(&mut self) {
        let count = std::mem::take(&mut self.dropped_count);
        if count > 0 {
            warn!(
                "serf: Dropped {count} events and queries that arrived before this node knew the cluster's Lamport clocks"
            );
        }
        self.is_released = true;
        self.deadline = None;
    }

    pub(in crate::cluster::serf) const fn is_released(&self) -> bool {
        self.is_released
    }

    pub(in crate::cluster::serf) const fn poll_timeout(&self) -> Option<Instant> {
        self.deadline
    }

    pub(in crate::cluster::serf) fn handle_timeout(&mut self, now: Instant) {
        if self.deadline.is_some_and(|deadline| deadline <= now) {
            self.release();
        }
    }

    /// The held messages, oldest first.
    pub(in crate::cluster::serf) fn iter(&self) -> impl Iterator<Item = &HeldMessage> {
        self.messages.iter()
    }

    /// Returns the next held message, once the buffer has been released.
    pub(in crate::cluster::serf) fn pop_released(&mut self) -> Option<HeldMessage> {
        if !self.is_released {
            return None;
        }
        crate::util::queue::pop_and_shrink(&mut self.messages)
    }

    /// Number of held messages.
    #[cfg(feature = "internal")]
    pub(in crate::cluster::serf) fn len(&self) -> usize {
        self.messages.len()
    }
}
