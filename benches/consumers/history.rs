//! The checker: each sender's events arrive in order and once, and a gap is reported wherever one
//! is missing.

use std::collections::BTreeMap;
use std::time::Instant;

pub(crate) const PAYLOAD_BYTES: usize = 64;
/// The length of `@`, the sender and the event's number, with which a payload starts.
pub(crate) const LABEL_BYTES: usize = 10;

pub(crate) fn payload(sender: usize, number: u64) -> String {
    format!("@{sender}{number:08}") + &"x".repeat(PAYLOAD_BYTES - LABEL_BYTES)
}

/// What a consumer hands to its application.
pub(crate) enum Record {
    Event { sender: usize, number: u64 },
    Gap,
}

impl Record {
    /// Finds the label of a payload in `text`.
    pub(crate) fn find_event(text: &[u8]) -> Option<Self> {
        let label = text.windows(LABEL_BYTES).find(|label| label[0] == b'@')?;
        let label = str::from_utf8(label).ok()?;
        Some(Self::Event {
            sender: label[1..2].parse().ok()?,
            number: label[2..].parse().ok()?,
        })
    }
}

#[derive(Clone, Copy, Default)]
struct Cursor {
    next_number: u64,
    /// The number of gaps before the sender's latest event.
    gap_count: u64,
}

#[derive(Default)]
pub(crate) struct History {
    cursors: BTreeMap<usize, Cursor>,
    has_disorder: bool,
    has_silent_loss: bool,
    is_closed: bool,
    pub(crate) event_count: u64,
    pub(crate) gap_count: u64,
    pub(crate) last_record_at: Option<Instant>,
}

impl History {
    pub(crate) fn push(&mut self, record: Record) {
        self.last_record_at = Some(Instant::now());
        let Record::Event { sender, number } = record else {
            self.gap_count += 1;
            return;
        };
        let cursor = self.cursors.entry(sender).or_default();
        if number < cursor.next_number {
            self.has_disorder = true;
        }
        if number > cursor.next_number && cursor.gap_count == self.gap_count {
            self.has_silent_loss = true;
        }
        cursor.next_number = number + 1;
        cursor.gap_count = self.gap_count;
        self.event_count += 1;
    }

    /// Records that the stream has ended, which tells the application that it misses the rest.
    pub(crate) fn close(&mut self) {
        self.push(Record::Gap);
        self.is_closed = true;
    }

    /// The cursors that have not reached their sender's last event.
    fn unfinished(&self, sent_counts: &[u64]) -> Vec<Cursor> {
        let mut unfinished = Vec::new();
        for (sender, sent_count) in sent_counts.iter().enumerate() {
            let cursor = self.cursors.get(&sender).copied().unwrap_or_default();
            if cursor.next_number < *sent_count {
                unfinished.push(cursor);
            }
        }
        unfinished
    }

    pub(crate) fn has_ended(&self, sent_counts: &[u64]) -> bool {
        self.is_closed || self.unfinished(sent_counts).is_empty()
    }

    /// Only a consumer that has been disconnected may have a gap.
    pub(crate) fn judge(
        &self,
        sent_counts: &[u64],
        was_connected: bool,
    ) -> Result<(), &'static str> {
        let unfinished = self.unfinished(sent_counts);
        let has_silent_end = unfinished
            .iter()
            .any(|cursor| cursor.gap_count == self.gap_count);
        if self.has_disorder {
            Err("FAILED: repeated or out of order")
        } else if self.has_silent_loss || has_silent_end {
            Err("FAILED: silent loss")
        } else if was_connected && self.gap_count > 0 {
            Err("FAILED: loss while connected")
        } else {
            Ok(())
        }
    }
}
