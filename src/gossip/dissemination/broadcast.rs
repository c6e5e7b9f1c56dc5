//! A broadcast: a message for all members, and the conditions under which a member receives it.

use std::time::Instant;

use crate::gossip::codec::packet::COMPOUND_ENTRY_BYTES;
use crate::gossip::codec::shared_message::SharedMessage;
use crate::model::NodeName;

/// Identifies a broadcast whose completion the caller waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct BroadcastToken(pub u64);

/// Options of a broadcast. The default is a rumor without a key, token or deadline.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct BroadcastOptions {
    /// The node that the broadcast is about. A broadcast replaces a queued one with the same key.
    pub key: Option<NodeName>,
    /// Returned in [`GossipEvent::BroadcastDone`](crate::gossip::GossipEvent::BroadcastDone).
    pub token: Option<BroadcastToken>,
    /// Whether to send the message directly to all members before gossiping it. This is for
    /// messages that originate at this node.
    pub direct: bool,
    /// The broadcast is not transmitted after this time.
    pub deadline: Option<Instant>,
}

/// The kinds of broadcasts. Each kind has its own queue limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Queue {
    /// Alive, suspect and dead messages.
    Membership = 0,
    /// Join and leave intents.
    Intents = 1,
    /// Queries.
    Queries = 2,
    /// User events.
    Events = 3,
}

impl Queue {
    pub(super) const COUNT: usize = 4;

    /// Whether messages of this kind matter only to the nodes that were members at the time.
    pub(crate) const fn is_transient(self) -> bool {
        matches!(self, Self::Queries | Self::Events)
    }
}

/// A queued broadcast.
#[derive(Debug, Clone)]
pub(super) struct Broadcast {
    pub(super) queue: Queue,
    /// The position in the order in which all broadcasts were queued.
    pub(super) number: u64,
    pub(super) message: SharedMessage,
    pub(super) key: Option<NodeName>,
    pub(super) token: Option<BroadcastToken>,
    pub(super) deadline: Option<Instant>,
}

impl Broadcast {
    /// The space that the message takes in a compound packet, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.message.len() + COMPOUND_ENTRY_BYTES
    }

    pub(super) fn is_expired(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| deadline < now)
    }

    /// Whether to transmit the message now to a member that joined before broadcast `since`.
    ///
    /// A joining Serf agent treats every event and query as new until it has merged a member's
    /// state, so it must not be sent any from before it joined.
    pub(super) fn is_for(&self, now: Instant, since: u64) -> bool {
        !self.is_expired(now) && (!self.queue.is_transient() || self.number >= since)
    }

    /// An event without a key, token or deadline.
    #[cfg(test)]
    pub(super) fn for_tests(number: u64, message: &[u8]) -> Self {
        Self {
            queue: Queue::Events,
            number,
            message: message.into(),
            key: None,
            token: None,
            deadline: None,
        }
    }
}
