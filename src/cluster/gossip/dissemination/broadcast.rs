//! The broadcast type and the options that callers set on it.
//!
//! A broadcast may first be *sent directly* from its source to each member. It is then gossiped as
//! a *rumor*. The direct-send queue and the rumor queue hold the same type.

use std::time::Instant;

use crate::cluster::gossip::codec::packet::COMPOUND_ENTRY_BYTES;
use crate::cluster::gossip::codec::shared_message::SharedMessage;
use crate::cluster::gossip::event::BroadcastToken;
use crate::model::NodeName;

/// Delivery options for a broadcast. By default, a broadcast spreads by gossip only, and has no
/// subject, token or deadline.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct BroadcastOptions {
    /// The node that the broadcast is about. A broadcast replaces a queued one with the same
    /// subject.
    pub subject: Option<NodeName>,
    /// If set, [`GossipEvent::BroadcastDone`](crate::cluster::gossip::GossipEvent::BroadcastDone)
    /// reports this token once the broadcast has left all queues.
    pub token: Option<BroadcastToken>,
    /// Whether to send the message directly to all members before gossiping it. This is for
    /// messages that originate at this node.
    pub is_direct: bool,
    /// Whether the direct send replaces gossip. This is for messages with sequence numbers, whose
    /// loss the next message reveals. The last message before a pause has no successor, and is
    /// repeated instead.
    pub is_direct_only: bool,
    /// The broadcast is not transmitted after this time.
    pub deadline: Option<Instant>,
}

/// The kinds of broadcasts. Each kind has its own queue limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BroadcastKind {
    /// Alive, suspect and dead messages.
    Membership = 0,
    /// Serf's announcements that a node is about to join or leave.
    Intents = 1,
    /// Serf's queries, which expect responses.
    Queries = 2,
    /// Serf's user events.
    Events = 3,
}

impl BroadcastKind {
    pub(super) const COUNT: usize = 4;

    /// Whether messages of this kind are meant only for the nodes that were members when the
    /// message was sent. This is true of events and queries, whereas later members still need
    /// membership updates and intents.
    pub(crate) const fn is_event_or_query(self) -> bool {
        matches!(self, Self::Queries | Self::Events)
    }
}

/// A message for all members, while it waits for a direct send or is being gossiped. The optional
/// fields come from [`BroadcastOptions`].
#[derive(Debug, Clone)]
pub(super) struct Broadcast {
    pub(super) kind: BroadcastKind,
    /// A counter that orders the broadcasts of all kinds by the time they were queued.
    pub(super) seq: u64,
    pub(super) message: SharedMessage,
    pub(super) subject: Option<NodeName>,
    pub(super) token: Option<BroadcastToken>,
    pub(super) deadline: Option<Instant>,
    /// For a direct-only broadcast: how often it has been sent. `None` for a broadcast that becomes
    /// a rumor.
    pub(super) direct_only_send_count: Option<u8>,
}

impl Broadcast {
    /// The space that the message takes in a compound packet, in bytes.
    pub(super) fn encoded_len(&self) -> usize {
        self.message.len() + COMPOUND_ENTRY_BYTES
    }

    pub(super) fn is_expired(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| deadline < now)
    }

    /// Whether the broadcast may be sent to a member: it has not expired and, if it is an event or
    /// a query, does not predate the member's join. `first_seq` is the sequence number of the first
    /// broadcast that was queued after the member joined.
    ///
    /// A joining Serf agent treats every event and query as new until it has merged a member's
    /// state, so it must not be sent any from before it joined.
    pub(super) fn should_send(&self, now: Instant, first_seq: u64) -> bool {
        let predates_join = self.kind.is_event_or_query() && self.seq < first_seq;
        !self.is_expired(now) && !predates_join
    }

    /// An event without a subject, token or deadline.
    #[cfg(test)]
    pub(super) fn for_tests(seq: u64, message: &[u8]) -> Self {
        Self {
            kind: BroadcastKind::Events,
            seq,
            message: message.into(),
            subject: None,
            token: None,
            deadline: None,
            direct_only_send_count: None,
        }
    }
}
