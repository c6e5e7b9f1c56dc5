//! Bounds how long one client can delay another.
//!
//! Scheduling uses two priority levels. Expensive commands wait in the *slow queue* until all
//! clients' cheap commands have been served, and only a few run per event loop iteration.

use super::Sessions;
use crate::server::connections::ConnectionId;
use crate::util::time_slice::{CLIENT_SLICE_DURATION, PHASE_SLICE_DURATION, TimeSlice};

/// Commands larger than this many bytes are treated as expensive.
pub(crate) const CHEAP_COMMAND_BYTES_MAX: usize = 1024;

/// Number of commands executed between checks of a client's time slice, which amortizes the cost of
/// reading the clock.
const COMMANDS_PER_CLOCK_READ: u32 = 8;

impl Sessions {
    /// Returns a new time slice, the CPU allowance for one client's commands. Check it after each
    /// command.
    pub(crate) fn new_client_slice(&self) -> TimeSlice {
        // Check only every few commands, so that pipelined events reach subscribers in batches.
        self.clock
            .new_slice(CLIENT_SLICE_DURATION)
            .with_items_per_clock_read(COMMANDS_PER_CLOCK_READ)
    }

    /// Returns the time slice for one phase of an event loop iteration, such as firing timers. All
    /// clients served in that phase share the slice, so check it after each client.
    pub fn new_phase_slice(&self) -> TimeSlice {
        self.clock.new_slice(PHASE_SLICE_DURATION)
    }

    /// Whether any commands are queued for execution.
    pub fn has_queued_commands(&self) -> bool {
        self.connections.ready_count() > 0
            || self.connections.has_ready_streams()
            || self.connections.has_slow_commands()
    }

    /// Moves the client to the slow queue so that cheap commands run first, and returns `true`.
    /// Returns `false` if the client was just taken from that queue, in which case its expensive
    /// command may run now.
    pub(crate) fn defer_to_slow_queue(&mut self, id: ConnectionId) -> bool {
        if self.may_run_expensive_command {
            self.may_run_expensive_command = false;
            return false;
        }
        self.connections.push_slow(id);
        true
    }

    /// Starts the time slice for expensive commands, or returns `None` if none are queued. Check
    /// the time slice after each client returned by [`poll_slow_client`](Self::poll_slow_client).
    pub(crate) fn slow_queue_slice(&self) -> Option<TimeSlice> {
        if !self.connections.has_slow_commands() {
            return None;
        }
        Some(self.clock.new_slice(PHASE_SLICE_DURATION).start_now())
    }

    /// Returns the next client with an expensive command. When the client is resumed, it may
    /// execute that command and any cheap commands that follow.
    pub(crate) fn poll_slow_client(&mut self) -> Option<ConnectionId> {
        let next_client = self.connections.pop_slow();
        self.may_run_expensive_command = next_client.is_some();
        next_client
    }
}
