//! The ledger of this node's own events: what has become of each, so that a stop or a leave can
//! report those that may be lost. `serf/delivery/handover.rs` interprets it.
//!
//! An event is *accepted*, then *queued*, then *sent* or *failed*, and finally *confirmed* by a
//! member or *reported*. It is queued while its packets wait to be sent, and failed if the
//! operating system has taken none of them. Queued and failed events are *unsent*.
//!
//! The events are numbered from 1 in each run, and each packet lists the numbers that it carries.
//! Members know an event by its sequence number instead, which starts again when this node draws a
//! new origin. Only [`OwnEvents::number_of`] converts between the two.
//!
//! An event is unsent until the driver reports that the operating system has taken one such packet,
//! from the direct send or from a later gossip round. One unreachable member therefore has no
//! effect, and an outage is forgotten once its events have been sent again. An event that goes over
//! TCP counts as sent here, unless the `ReliableSender` records a drop. The ledger does not see
//! that sender's queue, so the handover asks it too.
//!
//! The packet that was taken may be for a host without power. An event therefore also counts as
//! unsent while a packet of its direct send waits in the driver's queue. A gossip packet that waits
//! there is only a further copy.

use std::ops::Range;

use super::action::Urgency;
use super::codec::shared_message::SharedMessage;
use crate::model::{EventNumbers, SendReport};

/// Beyond this number of ranges, the oldest two are merged, which overestimates the loss. It
/// exceeds the number of gaps that the gossip of a full rumor queue can leave.
const RANGES_MAX: usize = 512;

/// What has become of this node's events.
#[derive(Debug, Default)]
pub(crate) struct OwnEvents {
    /// The number of the latest event. The first event has the number 1.
    last_number: u64,
    /// The number of the last event of a former origin. Such events no longer count as
    /// unconfirmed, but a drop stays recorded until a confirmation covers it.
    retired_through: u64,
    /// The latest event that another member is known to have, with all before it.
    confirmed_through: u64,
    /// The latest event that TCP may have given up on.
    dropped_through: u64,
    /// The unsent events. The ranges are nonempty, disjoint and in ascending order.
    ranges: Vec<Range<u64>>,
    /// The first event whose direct send waits in the driver's queue.
    first_waiting: Option<u64>,
    /// Whether the driver reports what it has sent. If not, a packet counts as sent once the driver
    /// has polled it.
    pub(super) expects_reports: bool,
}

/// Origins and confirmations.
impl OwnEvents {
    /// The number of the latest event, or 0.
    pub(crate) const fn last_number(&self) -> u64 {
        self.last_number
    }

    /// The number of the event with this sequence number in the current origin.
    pub(crate) const fn number_of(&self, seq: u64) -> u64 {
        self.retired_through.saturating_add(seq)
    }

    /// Records that the next event is event 1 of a new origin.
    pub(crate) const fn retire_origin(&mut self) {
        self.retired_through = self.last_number;
    }

    /// Records that another member has the event with this number, and the earlier ones of its
    /// origin.
    pub(crate) fn record_confirmation(&mut self, number: u64) {
        self.confirmed_through = self.confirmed_through.max(number.min(self.last_number));
    }

    /// Number of the current origin's last events that no other member is known to have.
    pub(crate) fn unconfirmed_count(&self) -> u64 {
        self.last_number - self.confirmed_through.max(self.retired_through)
    }

    /// Records that TCP has given up on messages, which may include any unconfirmed event.
    pub(super) fn record_drop(&mut self) {
        if self.unconfirmed_count() > 0 {
            self.dropped_through = self.last_number;
        }
    }

    /// Whether TCP may have given up on events that no member has confirmed since.
    pub(crate) const fn has_dropped_events(&self) -> bool {
        self.dropped_through > self.confirmed_through
    }
}

/// Unsent events.
impl OwnEvents {
    /// Returns the number of a new event, which is not yet unsent.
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

    fn remove(&mut self, sent: &Range<u64>) {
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

    /// Removes the events of a packet that has been sent.
    pub(super) fn remove_sent(&mut self, numbers: &EventNumbers) {
        match numbers {
            EventNumbers::None => {}
            EventNumbers::Direct(numbers) => self.remove(numbers),
            EventNumbers::Gossiped(numbers) => {
                for &number in numbers {
                    self.remove(&(number..number + 1));
                }
            }
        }
    }

    /// Removes the event in `message`, if it is one of this node's.
    pub(super) fn remove_message(&mut self, message: &SharedMessage) {
        if let Some(number) = message.event_number() {
            self.remove(&(number..number + 1));
        }
    }

    /// Removes the last `count` events that were numbered, except for the last `kept_count`.
    pub(super) fn remove_last(&mut self, count: u64, kept_count: u64) {
        let next_number = self.last_number + 1;
        self.remove(&(next_number.saturating_sub(count)..next_number.saturating_sub(kept_count)));
    }

    fn limit_ranges(&mut self) {
        if self.ranges.len() > RANGES_MAX {
            let oldest = self.ranges.remove(0);
            self.ranges[0].start = oldest.start;
        }
    }

    pub(super) fn handle_report(&mut self, report: SendReport) {
        match report {
            SendReport::Sent(numbers) => self.remove_sent(&numbers),
            SendReport::FirstWaiting(number) => self.first_waiting = number,
        }
    }

    /// Whether the operating system has taken a packet of every event.
    pub(crate) const fn are_all_sent(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Whether an event waits for space in the socket's send buffer.
    pub(crate) const fn is_any_waiting(&self) -> bool {
        self.first_waiting.is_some()
    }

    /// Number of unconfirmed events from the oldest unsent one to the latest.
    pub(crate) fn count_since_unsent(&self) -> u64 {
        let next_number = self.last_number + 1;
        let first_considered = next_number - self.unconfirmed_count();
        let mut oldest = self.first_waiting.unwrap_or(next_number);
        let mut ranges = self.ranges.iter();
        if let Some(range) = ranges.find(|range| range.end > first_considered) {
            oldest = oldest.min(range.start);
        }
        next_number - oldest.max(first_considered)
    }

    fn contains(&self, number: u64) -> bool {
        let index = self.ranges.partition_point(|range| range.end <= number);
        let range = self.ranges.get(index);
        range.is_some_and(|range| range.contains(&number))
    }

    /// The numbers that a packet with these messages, newest first, lists.
    pub(super) fn numbers_in(&self, messages: &[SharedMessage], urgency: Urgency) -> EventNumbers {
        let mut numbers = messages.iter().filter_map(SharedMessage::event_number);
        match urgency {
            // A direct send takes the events in order, and skips only those that go over TCP.
            Urgency::Urgent => {
                let Some(newest) = numbers.next() else {
                    return EventNumbers::None;
                };
                let oldest = numbers.next_back().unwrap_or(newest);
                EventNumbers::Direct(oldest..newest + 1)
            }
            // Gossip picks events by their size. They have usually been sent already, in which case
            // the packet needs no list.
            Urgency::Background if self.are_all_sent() => EventNumbers::None,
            Urgency::Background => {
                EventNumbers::Gossiped(numbers.filter(|number| self.contains(*number)).collect())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn with_unsent(count: u64) -> OwnEvents {
        let mut unsent = OwnEvents::default();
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
            for confirmed in 0..=40 {
                unsent.record_confirmation(confirmed);
                let oldest = expected.range(confirmed + 1..).next().unwrap_or(&41);
                prop_assert_eq!(unsent.count_since_unsent(), 41 - oldest);
            }
        }
    }

    #[test]
    fn events_of_a_former_origin_do_not_count_and_confirm_no_later_one() {
        let mut own = with_unsent(3);
        own.retire_origin();
        assert_eq!(own.unconfirmed_count(), 0);
        assert_eq!(own.allocate_number(), own.number_of(1));
        own.record_drop();
        own.record_confirmation(3);
        assert!(own.has_dropped_events() && own.unconfirmed_count() == 1);
        own.record_confirmation(own.number_of(1));
        assert!(!own.has_dropped_events() && own.unconfirmed_count() == 0);
    }

    #[test]
    fn scattered_losses_take_bounded_memory() {
        let mut unsent = with_unsent(2000);
        for number in (2..2000).step_by(2) {
            unsent.remove(&(number..number + 1));
        }
        assert_eq!(unsent.ranges.len(), RANGES_MAX);
        assert_eq!(unsent.count_since_unsent(), 2000);
    }

    fn messages(numbers: [u64; 3]) -> [SharedMessage; 3] {
        numbers.map(|number| SharedMessage::from(&[][..]).numbered(number))
    }

    #[test]
    fn direct_send_lists_its_events_even_if_another_packet_has_sent_them() {
        let mut unsent = with_unsent(6);
        unsent.remove(&(1..7));
        let numbers = unsent.numbers_in(&messages([4, 3, 2]), Urgency::Urgent);
        assert_eq!(numbers, EventNumbers::Direct(2..5));
    }

    #[test]
    fn gossip_lists_exactly_its_unsent_events() {
        let mut unsent = with_unsent(500);
        unsent.remove(&(2..3));
        let messages = messages([500, 2, 1]);
        let numbers = unsent.numbers_in(&messages, Urgency::Background);
        assert_eq!(numbers, EventNumbers::Gossiped([500, 1].into()));
        unsent.remove(&(1..501));
        let numbers = unsent.numbers_in(&messages, Urgency::Background);
        assert_eq!(numbers, EventNumbers::None);
    }
}
