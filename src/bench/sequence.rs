//! Detects lost, duplicate and reordered records from their sequence numbers, as an RTP receiver does (RFC 4737, section 3).

use std::collections::BTreeMap;

/// How a record arrived relative to the earlier records of its sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Arrival {
    /// Its number is higher than all earlier ones.
    InOrder,
    /// It arrived after a record with a higher number.
    Reordered,
    /// Its number has arrived before.
    Duplicate,
}

/// The sequence numbers that one subscriber has received from one sender. Memory grows only with the number of gaps.
#[derive(Debug, Clone, Default)]
pub(super) struct SequenceTracker {
    /// The highest number so far, plus one.
    next: u64,
    /// The missing numbers below `next`, as half-open ranges from start to end.
    gaps: BTreeMap<u64, u64>,
}

impl SequenceTracker {
    pub(super) fn receive(&mut self, number: u32) -> Arrival {
        let number = u64::from(number);
        if number >= self.next {
            if number > self.next {
                self.gaps.insert(self.next, number);
            }
            self.next = number + 1;
            return Arrival::InOrder;
        }
        let Some((start, end)) = self.gap_around(number) else {
            return Arrival::Duplicate;
        };
        self.gaps.remove(&start);
        let remaining = [(start, number), (number + 1, end)].into_iter();
        self.gaps.extend(remaining.filter(|(from, to)| from < to));
        Arrival::Reordered
    }

    fn gap_around(&self, number: u64) -> Option<(u64, u64)> {
        let (start, end) = self.gaps.range(..=number).next_back()?;
        (number < *end).then_some((*start, *end))
    }

    /// The number of events that the agent accepted and this subscriber did not receive.
    pub(super) fn lost(&self, sent: &SentEvents) -> u64 {
        let limit = u64::from(sent.acknowledged);
        let gaps = self.gaps.range(..limit);
        let in_gaps: u64 = gaps.map(|(start, end)| limit.min(*end) - start).sum();
        let rejected = sent.rejected.iter().map(|number| u64::from(*number));
        let excused =
            rejected.filter(|number| *number >= self.next || self.gap_around(*number).is_some());
        in_gaps + limit.saturating_sub(self.next) - excused.count() as u64
    }
}

/// The events of one client, which are numbered from zero.
#[derive(Debug, Clone, Default)]
pub(super) struct SentEvents {
    /// The number of events sent.
    pub(super) count: u32,
    /// The number of events to which the agent has responded. Responses arrive in order.
    pub(super) acknowledged: u32,
    /// The numbers of the events for which the response was an error.
    pub(super) rejected: Vec<u32>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicates_and_late_arrivals_do_not_hide_losses() {
        use Arrival::{Duplicate, InOrder, Reordered};
        let mut tracker = SequenceTracker::default();
        let arrivals = [0, 4, 4, 2, 2, 0, 9].map(|number| tracker.receive(number));
        assert_eq!(
            arrivals,
            [
                InOrder, InOrder, Duplicate, Reordered, Duplicate, Duplicate, InOrder
            ]
        );
        let lost = |acknowledged, rejected: &[u32]| {
            tracker.lost(&SentEvents {
                count: 20,
                acknowledged,
                rejected: rejected.to_vec(),
            })
        };
        // Numbers 1, 3 and 5 to 8 are missing, and everything from 10 on.
        assert_eq!(lost(12, &[]), 8);
        assert_eq!(lost(7, &[]), 4);
        assert_eq!(lost(12, &[2, 3, 11]), 6);
    }
}
