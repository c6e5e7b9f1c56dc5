//! Holds the messages that a node receives before it knows its Lamport floors.
//!
//! A node that has just started cannot tell a current message from an old or replayed one. It neither delivers nor drops such
//! messages, but holds them until another node reports the cluster's Lamport clocks. If that does not happen within
//! [`HOLD_MAX`], for example because no TCP connection can be opened, the node accepts the messages, as Serf does.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use zeroize::Zeroizing;

/// Longest delay of a message. It is shorter than the shortest default timeout of a query.
pub(super) const HOLD_MAX: Duration = Duration::from_secs(2);
/// The quarantine ends early when it holds this many bytes.
const HELD_BYTES_MAX: usize = 256 * 1024;
/// Approximate size of a queue entry, in bytes.
const ENTRY_BYTES: usize = 64;

/// A message with its source and arrival time. The message may contain an encryption key.
type Held = (SocketAddr, Zeroizing<Vec<u8>>, Instant);

/// The held messages. A quarantine ends once, and never begins again.
#[derive(Debug, Default)]
pub(super) struct Quarantine {
    messages: VecDeque<Held>,
    bytes: usize,
    deadline: Option<Instant>,
    is_over: bool,
}

impl Quarantine {
    /// Holds a message unless the quarantine is over. Returns whether the message is held.
    pub(super) fn hold(&mut self, now: Instant, from: SocketAddr, message: &[u8]) -> bool {
        if self.is_over {
            return false;
        }
        self.start(now);
        self.messages
            .push_back((from, Zeroizing::new(message.to_vec()), now));
        self.bytes += ENTRY_BYTES + message.len();
        if self.bytes >= HELD_BYTES_MAX {
            self.end();
        }
        true
    }

    /// Starts the countdown, because another node has made contact.
    pub(super) fn start(&mut self, now: Instant) {
        if !self.is_over {
            self.deadline.get_or_insert(now + HOLD_MAX);
        }
    }

    pub(super) const fn end(&mut self) {
        (self.is_over, self.deadline) = (true, None);
    }

    pub(super) const fn is_over(&self) -> bool {
        self.is_over
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.deadline
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        if self.deadline.is_some_and(|deadline| deadline <= now) {
            self.end();
        }
    }

    /// Returns the next held message, once the quarantine is over.
    pub(super) fn release(&mut self) -> Option<Held> {
        if !self.is_over {
            return None;
        }
        crate::util::queue::pop_and_shrink(&mut self.messages)
    }

    /// Number of held messages.
    pub(super) fn len(&self) -> usize {
        self.messages.len()
    }
}
