//! Tracks which of this node's own events have not left the host, so that a stop or a leave can
//! report them.
//!
//! The events are numbered as they are broadcast, and each packet lists the numbers that it
//! carries. An event is *unsent* until the driver reports that the operating system has taken one
//! such packet, from the direct send or from a later gossip round. One unreachable member therefore
//! has no effect, and an outage is forgotten once its events have been sent again. An event that
//! goes over TCP is tracked by the `ReliableSender` instead.
//!
//! The packet that was taken may be for a host without power. An event therefore also counts as
//! unsent while another of its packets waits in the driver's queue.

use std::ops::Range;

use super::codec::shared_message::SharedMessage;
use crate::model::SendReport;

/// Beyond this number of ranges, the oldest two are merged, which overestimates the loss.
const RANGES_MAX: usize = 64;

/// The numbers of the unsent events.
#[derive(Debug, Default)]
pub(crate) struct UnsentEvents {
    /// The number of the latest event. The first event has the number 1.
    last_number: u64,
    /// Nonempty, disjoint and in ascending order.
    ranges: Vec<Range<u64>>,
    /// The first event in the driver's queue.
    first_waiting: Option<u64>,
    /// Whether the driver reports what it has sent. If not, a packet counts as sent once the driver
    /// has polled it.
    pub(super) expects_reports: bool,
}

impl UnsentEvents {
    /// Returns the number of a new event, which is not yet in the set.
    pub(super) const fn allocate_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Inserts the event whose number was allocated last. Call it at most once per event.
    pub(super) fn insert_latest(&mut self) {
        let number = self.last_number;
        match self.ranges.last_mut() {
            Some(last) if last.end == number => last.end += 1,
            _ => self.ranges.push(number..number + 1),
        }
        self.limit_ranges();
    }

    pub(super) fn remove(&mut self, sent: &Range<u64>) {
        if sent.is_empty() {
            return;
        }
        for index in (0..self.ranges.len()).rev() {
            let range = self.ranges[index].clone();
            if range.end <= sent.start {
                break;
            }
            if range.start >= sent.end {
                continue;
            }
            if sent.end < range.end {
                self.ranges.insert(index + 1, sent.end..range.end);
            }
            if range.start < sent.start {
                self.ranges[index].end = sent.start;
            } else {
                self.ranges.remove(index);
            }
        }
        self.limit_ranges();
    }

    /// Removes the event in `message`, if it is one of this node's.
    pub(super) fn remove_message(&mut self, message: &SharedMessage) {
        if let Some(number) = message.event_number() {
            self.remove(&(number..number + 1));
        }
    }

    /// Removes all events except the last `count` that were numbered.
    pub(super) fn retain_last(&mut self, count: u64) {
        self.remove(&(1..self.last_number.saturating_sub(count) + 1));
    }

    fn limit_ranges(&mut self) {
        if self.ranges.len() > RANGES_MAX {
            let oldest = self.ranges.remove(0);
            self.ranges[0].start = oldest.start;
        }
    }

    pub(super) fn handle_report(&mut self, report: SendReport) {
        match report {
            SendReport::Sent(numbers) => self.remove(&numbers),
            SendReport::FirstWaiting(number) => self.first_waiting = number,
        }
    }

    /// Whether an event waits for space in the socket's send buffer.
    pub(crate) const fn is_any_waiting(&self) -> bool {
        self.first_waiting.is_some()
    }

    /// Number of events from the oldest unsent one to the latest, considering only the last
    /// `count_max` events.
    pub(crate) fn count_since_oldest(&self, count_max: u64) -> u64 {
        let next_number = self.last_number + 1;
        let first_considered = next_number.saturating_sub(count_max);
        let mut oldest = self.first_waiting.unwrap_or(next_number);
        let mut ranges = self.ranges.iter();
        if let Some(range) = ranges.find(|range| range.end > first_considered) {
            oldest = oldest.min(range.start);
        }
        next_number - oldest.max(first_considered)
    }

    /// The numbers that a packet with these messages lists. They are a range, so that a packet
    /// needs no further allocation.
    pub(super) fn numbers_in(&self, messages: &[SharedMessage]) -> Range<u64> {
        let numbers = messages.iter().filter_map(SharedMessage::event_number);
        let mut first = u64::MAX;
        let mut last = 0;
        let mut count = 0;
        for number in numbers.clone() {
            first = first.min(number);
            last = last.max(number);
            count += 1;
        }
        if count == 0 {
            return 0..0;
        }

        // A gossip round can skip events. The range must end before the first unsent one of those.
        if count <= last - first {
            for range in &self.ranges {
                for unsent in range.start.max(first)..range.end.min(last) {
                    if !numbers.clone().any(|number| number == unsent) {
                        return first..unsent;
                    }
                }
            }
        }
        first..last + 1
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn with_unsent(count: u64) -> UnsentEvents {
        let mut unsent = UnsentEvents::default();
        for _ in 0..count {
            unsent.allocate_number();
            unsent.insert_latest();
        }
        unsent
    }

    proptest! {
        #[test]
        fn behaves_like_a_set(removals in prop::collection::vec((0..40_u64, 0..8_u64), 0..20)) {
            let mut unsent = with_unsent(40);
            let mut expected = BTreeSet::from_iter(1..=40);
            for (start, len) in removals {
                let sent = start..start + len;
                unsent.remove(&sent);
                expected.retain(|number| !sent.contains(number));
            }
            for count_max in 0..=40 {
                let oldest = expected.range(41 - count_max..).next().unwrap_or(&41);
                prop_assert_eq!(unsent.count_since_oldest(count_max), 41 - oldest);
            }
        }
    }

    #[test]
    fn scattered_losses_take_bounded_memory() {
        let mut unsent = with_unsent(1000);
        for number in (2..1000).step_by(2) {
            unsent.remove(&(number..number + 1));
        }
        assert_eq!(unsent.ranges.len(), RANGES_MAX);
        assert_eq!(unsent.count_since_oldest(u64::MAX), 1000);
    }

    #[test]
    fn packet_does_not_list_an_unsent_event_that_it_skips() {
        let mut unsent = with_unsent(6);
        let messages = [5, 2, 1].map(|number| SharedMessage::from(&[][..]).numbered(number));
        assert_eq!(unsent.numbers_in(&messages), 1..3);
        unsent.remove(&(3..5));
        assert_eq!(unsent.numbers_in(&messages), 1..6);
    }
}
