//! Accounts for the events that [`Node::try_broadcast`](crate::Node::try_broadcast) has accepted,
//! until the dispatcher passes them to the core.
//!
//! A handle cannot ask the core without waiting for another thread, so the dispatcher publishes an
//! [`EventAllowance`] (credit-based flow control). The events themselves travel in the command
//! queue, which keeps them in order with the other calls of their thread.
//!
//! The allowance is a quarter of a second of traffic at the rate limit: 512 KiB in a small cluster
//! on a LAN, or less with a memory budget, and at most 256 events while any member runs Serf. An
//! event counts with about 160 bytes plus its name and payload.
//!
//! Invariant: the dispatcher withdraws the allowance for good, and passes all accepted events to
//! the core, before the node leaves or stops.

use super::command::Broadcast;
use crate::api::Error;
use crate::cluster::serf::EventAllowance;

/// The memory of an event besides its name and payload: its slot in a half-full ring buffer, and
/// two allocations.
const EVENT_OVERHEAD_BYTES: usize = 2 * size_of::<Broadcast>() + 32;

pub(super) struct AcceptedEvents {
    /// The error is what `try_broadcast` returns instead.
    pub(super) allowance: Result<EventAllowance, Error>,
    count: usize,
    bytes: usize,
}

impl AcceptedEvents {
    pub(super) fn new(allowance: Option<EventAllowance>) -> Self {
        Self {
            allowance: allowance.ok_or(Error::Busy),
            count: 0,
            bytes: 0,
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Accepts an event unless the allowance is used up. The last event may overdraw it, so that
    /// even a small allowance admits a large event.
    pub(super) fn try_add(&mut self, name: &str, payload: &[u8]) -> Result<(), Error> {
        let allowance = self.allowance.clone()?;
        allowance
            .check_size(name, payload)
            .map_err(Error::from_cluster)?;
        if !self.is_empty() && (self.count >= allowance.count || self.bytes >= allowance.bytes) {
            return Err(Error::Busy);
        }
        self.count += 1;
        self.bytes += memory_bytes(name, payload);
        Ok(())
    }

    pub(super) const fn remove(&mut self, name: &str, payload: &[u8]) {
        self.count -= 1;
        self.bytes -= memory_bytes(name, payload);
    }
}

const fn memory_bytes(name: &str, payload: &[u8]) -> usize {
    EVENT_OVERHEAD_BYTES + name.len() + payload.len()
}
