//! Duplicate detection for requests: the latest sequence number in each slot of each sender, as in
//! NFSv4.1 sessions (RFC 8881).
//!
//! The table forgets a sender only after all of its stamps have expired. A restart or a full table
//! begins a new *epoch*, whose random ID invalidates all earlier stamps.
//!
//! Invariants: a stamp is accepted at most once, and only before its expiry. Within an epoch, no
//! stamp is both accepted and refused.

use std::collections::HashMap;
use std::time::Duration;

use crate::cluster::serf::context::SerfContext;
use crate::cluster::serf::message::{QueryMessage, Refusal, Stamp};
use crate::model::QueryId;

/// A sender's record counts as this many slots toward the capacity of the table.
const SLOTS_PER_RECORD: usize = 4;

/// What to do with a stamped request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The request may be accepted. It acknowledges the reply to its predecessor in the slot.
    New {
        predecessor: Option<QueryId>,
    },
    /// The request was accepted before.
    Duplicate,
    Refuse,
    /// The sender has moved on or is about to time out, or a poll has overtaken its request.
    Ignore,
}

#[derive(Debug, Default)]
struct SenderRecord {
    /// The sequence number and ID of the latest request in each slot.
    slots: Vec<Option<(u64, QueryId)>>,
    /// Every stamp up to this sequence number is refused, unless it was accepted earlier.
    refused_through: u64,
    /// The latest expiry of the stamps that were accepted or refused.
    expiry: u64,
}

#[derive(Debug, Default)]
pub(super) struct SlotTable {
    /// 0 until the first request arrives.
    epoch: u64,
    /// When the epoch began, by [`SerfContext::clock_micros`].
    began_at: u64,
    senders: HashMap<u64, SenderRecord>,
    /// The size of `senders`, in slots.
    size: usize,
    /// The latest expiry of the forgotten senders. Stamps that expired by then may have been
    /// accepted.
    forgotten_until: u64,
}

impl SlotTable {
    fn epoch_age(&self, cx: &SerfContext) -> u64 {
        cx.clock_micros().saturating_sub(self.began_at)
    }

    /// The time until a stamp of the current epoch expires.
    pub(super) fn time_left(&self, cx: &SerfContext, stamp: Stamp) -> Duration {
        Duration::from_micros(stamp.expiry.saturating_sub(self.epoch_age(cx)))
    }

    /// Decides on a request from a sender that may use `window` slots.
    pub(super) fn check(
        &mut self,
        cx: &SerfContext,
        stamp: Stamp,
        request: &QueryMessage<'_>,
        window: usize,
    ) -> Verdict {
        self.make_room(cx);
        if stamp.epoch == 0 || stamp.epoch != self.epoch {
            return Verdict::Refuse;
        }

        let is_expired = self.time_left(cx, stamp).is_zero();
        let index = usize::try_from(stamp.slot).unwrap_or(usize::MAX);
        let sender = self.senders.get(&stamp.sender);
        let latest = sender.and_then(|sender| *sender.slots.get(index)?);
        if let Some((latest_seq, _)) = latest {
            if latest_seq == stamp.seq && !is_expired {
                return Verdict::Duplicate;
            }
            if latest_seq >= stamp.seq {
                return Verdict::Ignore;
            }
        }
        if stamp.expiry <= self.forgotten_until {
            return Verdict::Ignore;
        }

        let was_refused = sender.is_some_and(|sender| stamp.seq <= sender.refused_through);
        // Refusing a withdrawn stamp also keeps a delayed copy of its request from being accepted.
        if is_expired || index >= window || was_refused || request.is_withdrawal() {
            let sender = self.record(stamp);
            sender.refused_through = sender.refused_through.max(stamp.seq);
            return Verdict::Refuse;
        }
        if request.is_poll() {
            return Verdict::Ignore;
        }
        Verdict::New {
            predecessor: latest.map(|(_, id)| id),
        }
    }

    /// Accepts a stamp for which [`check`](Self::check) has just returned [`Verdict::New`].
    pub(super) fn accept(&mut self, stamp: Stamp, id: QueryId) {
        let slots = &mut self.record(stamp).slots;
        let index = stamp.slot as usize;
        let added_count = (index + 1).saturating_sub(slots.len());
        slots.reserve_exact(added_count);
        slots.resize(slots.len() + added_count, None);
        slots[index] = Some((stamp.seq, id));
        self.size += added_count;
    }

    /// Returns the refusal of a stamp, which tells the sender how to make a valid one.
    pub(super) fn refusal(&mut self, cx: &mut SerfContext, seq: u64, window: usize) -> Refusal {
        while self.epoch == 0 {
            self.epoch = cx.random_id();
        }
        Refusal {
            seq,
            epoch: self.epoch,
            epoch_age: self.epoch_age(cx),
            window: window as u64,
        }
    }

    /// Returns the record of a stamp's sender, and keeps it at least until the stamp expires.
    fn record(&mut self, stamp: Stamp) -> &mut SenderRecord {
        let sender = self.senders.entry(stamp.sender).or_insert_with(|| {
            self.size += SLOTS_PER_RECORD;
            SenderRecord::default()
        });
        sender.expiry = sender.expiry.max(stamp.expiry);
        sender
    }

    /// Forgets the senders whose stamps have all expired.
    pub(super) fn reap(&mut self, cx: &SerfContext) {
        let now = self.epoch_age(cx);
        for (_, sender) in self.senders.extract_if(|_, sender| sender.expiry <= now) {
            self.size -= SLOTS_PER_RECORD + sender.slots.len();
            self.forgotten_until = self.forgotten_until.max(sender.expiry);
        }
        self.senders.shrink_to_fit();
    }

    /// Reaps a full table. Begins a new epoch unless that frees a quarter of the table, which
    /// amortizes the scan.
    fn make_room(&mut self, cx: &SerfContext) {
        let capacity = cx.gossip.memory_budget().dedup_entries_max();
        if self.size < capacity {
            return;
        }
        self.reap(cx);
        if self.size > capacity - capacity / 4 {
            *self = Self {
                began_at: cx.clock_micros(),
                ..Self::default()
            };
        }
    }
}
