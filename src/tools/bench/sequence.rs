//! Detects lost, duplicate and reordered events from their sequence numbers.
//!
//! Each client numbers its events from zero, and each subscriber tracks the gaps in the numbers
//! that it has received from that client. As in RFC 4737, section 3, an event is reordered if it
//! arrives after one with a higher sequence number.

use std::collections::BTreeMap;

/// How an event arrived relative to the earlier events from the same client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ArrivalOrder {
    /// The sequence number is the highest so far.
    InOrder,
    /// The event arrived after one with a higher sequence number.
    Reordered,
    /// The sequence number was already received.
    Duplicate,
}

/// The sequence numbers that one subscriber has received from one client. Memory grows only with
/// the number of gaps.
#[derive(Debug, Clone, Default)]
pub(super) struct SequenceTracker {
    /// The next expected sequence number, which is one more than the highest received.
    next_seq: u64,
    /// Missing sequence numbers below `next_seq`, as half-open ranges keyed by start.
    gaps: BTreeMap<u64, u64>,
}

impl SequenceTracker {
    /// Records the arrival of `seq` and classifies it.
    pub(super) fn record_arrival(&mut self, seq: u32) -> ArrivalOrder {
        let seq = u64::from(seq);
        if seq >= self.next_seq {
            if seq > self.next_seq {
                self.gaps.insert(self.next_seq, seq);
            }
            self.next_seq = seq + 1;
            return ArrivalOrder::InOrder;
        }
        let Some((start, end)) = self.find_gap(seq) else {
            return ArrivalOrder::Duplicate;
        };
        // Split the gap around `seq`, keeping only the non-empty halves.
        self.gaps.remove(&start);
        if start < seq {
            self.gaps.insert(start, seq);
        }
        if seq + 1 < end {
            self.gaps.insert(seq + 1, end);
        }
        ArrivalOrder::Reordered
    }

    /// Returns the start and the exclusive end of the gap that contains `seq`.
    fn find_gap(&self, seq: u64) -> Option<(u64, u64)> {
        let (start, end) = self.gaps.range(..=seq).next_back()?;
        (seq < *end).then_some((*start, *end))
    }

    /// The number of events that the agent accepted and this subscriber did not receive.
    pub(super) fn lost_count(&self, sent: &SentEvents) -> u64 {
        let responded_count = u64::from(sent.responded_count);
        // Events with a response are missing either after the highest one received, or in a gap.
        let mut lost_count = responded_count.saturating_sub(self.next_seq);
        for (start, end) in self.gaps.range(..responded_count) {
            lost_count += responded_count.min(*end) - start;
        }
        // Rejected events were never broadcast, so they do not count as lost.
        for &seq in &sent.rejected_seqs {
            let seq = u64::from(seq);
            if seq >= self.next_seq || self.find_gap(seq).is_some() {
                lost_count -= 1;
            }
        }
        lost_count
    }
}

/// The events that one client has sent, and the agent's responses to them. Events are numbered from
/// zero.
#[derive(Debug, Clone, Default)]
pub(super) struct SentEvents {
    /// The number of events sent.
    pub(super) sent_count: u32,
    /// The number of events that the agent has accepted or rejected. Responses arrive in order.
    pub(super) responded_count: u32,
    /// The sequence numbers of the events that the agent rejected.
    pub(super) rejected_seqs: Vec<u32>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicates_and_late_arrivals_do_not_hide_losses() {
        use ArrivalOrder::{Duplicate, InOrder, Reordered};
        let mut tracker = SequenceTracker::default();
        let arrivals = [0, 4, 4, 2, 2, 0, 9].map(|seq| tracker.record_arrival(seq));
        assert_eq!(
            arrivals,
            [
                InOrder, InOrder, Duplicate, Reordered, Duplicate, Duplicate, InOrder
            ]
        );
        let lost_count = |responded_count, rejected: &[u32]| {
            tracker.lost_count(&SentEvents {
                sent_count: 20,
                responded_count,
                rejected_seqs: rejected.to_vec(),
            })
        };
        // The numbers 1, 3 and 5 to 8 are missing, as is everything from 10 on. Only acknowledged
        // events count, and in the last case the missing 3 and 11 were rejected.
        assert_eq!(lost_count(12, &[]), 8);
        assert_eq!(lost_count(7, &[]), 4);
        assert_eq!(lost_count(12, &[2, 3, 11]), 6);
    }
}
