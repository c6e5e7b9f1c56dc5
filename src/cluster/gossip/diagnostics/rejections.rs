//! Counts rejected packets and streams by source address and reason.
//!
//! Source addresses can be spoofed, so the table is bounded. When the table is full, a new entry
//! evicts the entry with the lowest count, so the most frequent sources stay visible. Evicted
//! counts are kept as one total.

use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use crate::cluster::gossip::codec::stream::StreamError;

/// Maximum number of entries that are counted separately.
const REJECTION_ENTRIES_MAX: usize = 32;

/// How the rejected input arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Transport {
    /// A UDP packet, or one message within a packet.
    Packet,
    /// A TCP stream.
    Stream,
}

impl Transport {
    /// The label that identifies this value in the output of `stats` and in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Packet => "packet",
            Self::Stream => "stream",
        }
    }
}

/// Why a packet or stream was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum RejectionReason {
    /// The sender is outside the allowed networks, or meant to reach a node that previously had
    /// this node's address.
    NotAllowed,
    /// The label belongs to a different cluster.
    LabelMismatch,
    /// Encryption mismatch: the input is unencrypted, uses an unknown key, or this node has no
    /// keys.
    DecryptionFailed,
    /// The packet was corrupted in transit.
    ChecksumMismatch,
    /// The input cannot be decoded.
    Malformed,
    /// The input exceeds a size limit.
    TooLarge,
    /// A concurrency or memory limit was reached.
    OverCapacity,
    /// The stream timed out or was closed early.
    Incomplete,
}

impl RejectionReason {
    /// The label that identifies this value in the output of `stats` and in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NotAllowed => "not_allowed",
            Self::LabelMismatch => "label",
            Self::DecryptionFailed => "decrypt",
            Self::ChecksumMismatch => "checksum",
            Self::Malformed => "malformed",
            Self::TooLarge => "too_large",
            Self::OverCapacity => "too_many",
            Self::Incomplete => "unfinished",
        }
    }

    /// The inverse of [`name`](Self::name), for clients that read `stats`.
    pub fn from_name(name: &str) -> Option<Self> {
        let reasons = [
            Self::NotAllowed,
            Self::LabelMismatch,
            Self::DecryptionFailed,
            Self::ChecksumMismatch,
            Self::Malformed,
            Self::TooLarge,
            Self::OverCapacity,
            Self::Incomplete,
        ];
        reasons.into_iter().find(|reason| reason.name() == name)
    }

    /// Whether the sender uses a different encryption key or label.
    pub(crate) const fn is_key_mismatch(self) -> bool {
        matches!(self, Self::DecryptionFailed | Self::LabelMismatch)
    }

    /// Classifies a stream error.
    pub(crate) const fn from_stream_error(error: &StreamError) -> Self {
        match error {
            StreamError::Label(_) => Self::LabelMismatch,
            StreamError::UnexpectedEncryption
            | StreamError::NotEncrypted
            | StreamError::Decrypt(_) => Self::DecryptionFailed,
            StreamError::TooLarge(_)
            | StreamError::TooManyNodes(_)
            | StreamError::TooManyMessages => Self::TooLarge,
            StreamError::Truncated => Self::Incomplete,
            StreamError::Decompress(_)
            | StreamError::Frame(_)
            | StreamError::Message(_)
            | StreamError::NotABatch => Self::Malformed,
        }
    }
}

/// How often input from one source was rejected, on one transport and for one reason.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RejectionEntry {
    /// The sender's address, which may be spoofed.
    pub source: IpAddr,
    /// The source port of the latest occurrence.
    pub last_port: u16,
    /// How the input arrived.
    pub transport: Transport,
    /// Why the input was rejected.
    pub reason: RejectionReason,
    /// Number of packets, messages or streams.
    pub count: u64,
    /// Time of the first occurrence.
    pub first_at: Instant,
    /// Time of the latest occurrence.
    pub last_at: Instant,
    /// Whether a member has joined from the source since the latest occurrence.
    pub(crate) has_joined_since: bool,
}

/// Counts of rejected packets and streams, by source, transport and reason. Operators use them to
/// find a misconfigured or hostile sender.
#[derive(Debug, Default)]
pub struct RejectionTable {
    entries: Vec<RejectionEntry>,
    /// The sum of the counts of all evicted entries.
    evicted_count: u64,
}

impl RejectionTable {
    /// Counts a rejected packet or stream. All ports of a source share an entry, because the port
    /// changes with every connection.
    pub(crate) fn record(
        &mut self,
        now: Instant,
        from: SocketAddr,
        transport: Transport,
        reason: RejectionReason,
    ) {
        let source = from.ip().to_canonical();
        let existing = self.entries.iter_mut().find(|entry| {
            entry.source == source && entry.transport == transport && entry.reason == reason
        });
        if let Some(entry) = existing {
            entry.count += 1;
            entry.last_at = now;
            entry.last_port = from.port();
            entry.has_joined_since = false;
            return;
        }
        if self.entries.len() >= REJECTION_ENTRIES_MAX
            && let Some((index, _)) = self.iter().enumerate().min_by_key(|(_, entry)| entry.count)
        {
            self.evicted_count += self.entries.swap_remove(index).count;
        }
        self.entries.push(RejectionEntry {
            source,
            last_port: from.port(),
            transport,
            reason,
            count: 1,
            first_at: now,
            last_at: now,
            has_joined_since: false,
        });
    }

    /// Records that a member has joined from `source`. The table keeps that fact, because the
    /// member list forgets it when the member stops.
    pub(crate) fn record_join(&mut self, source: IpAddr) {
        for entry in &mut self.entries {
            entry.has_joined_since |= entry.source == source;
        }
    }

    /// The entries, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &RejectionEntry> {
        self.entries.iter()
    }

    /// The sum of the counts of all evicted entries.
    pub const fn evicted_count(&self) -> u64 {
        self.evicted_count
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn counts_are_kept_per_source_transport_and_reason() {
        let mut rejections = RejectionTable::default();
        let start = Instant::now();
        let later = start + Duration::from_secs(1);
        let [first_source, second_source] =
            [1, 2].map(|octet| SocketAddr::from(([10, 0, 0, octet], 7946)));
        rejections.record(
            start,
            first_source,
            Transport::Packet,
            RejectionReason::DecryptionFailed,
        );
        rejections.record(
            later,
            first_source,
            Transport::Packet,
            RejectionReason::DecryptionFailed,
        );
        rejections.record(
            later,
            first_source,
            Transport::Stream,
            RejectionReason::DecryptionFailed,
        );
        rejections.record(
            later,
            second_source,
            Transport::Packet,
            RejectionReason::LabelMismatch,
        );
        let entries: Vec<_> = rejections
            .iter()
            .map(|entry| (entry.source, entry.count, entry.first_at, entry.last_at))
            .collect();
        let expected = [
            (first_source.ip(), 2, start, later),
            (first_source.ip(), 1, later, later),
            (second_source.ip(), 1, later, later),
        ];
        assert_eq!(entries, expected);
    }

    #[test]
    fn spoofed_sources_do_not_evict_heavy_hitter() {
        let mut rejections = RejectionTable::default();
        let now = Instant::now();
        let heavy_hitter = SocketAddr::from(([10, 0, 0, 1], 7946));
        for index in 0..10_000u32 {
            rejections.record(
                now,
                heavy_hitter,
                Transport::Packet,
                RejectionReason::DecryptionFailed,
            );
            let spoofed = SocketAddr::from((index.to_be_bytes(), 7946));
            rejections.record(now, spoofed, Transport::Packet, RejectionReason::Malformed);
        }
        assert_eq!(rejections.iter().count(), REJECTION_ENTRIES_MAX);
        let top_entry = rejections.iter().max_by_key(|entry| entry.count).unwrap();
        assert_eq!(
            (top_entry.source, top_entry.count),
            (heavy_hitter.ip(), 10_000)
        );
        let listed_count: u64 = rejections.iter().map(|entry| entry.count).sum();
        assert_eq!(listed_count + rejections.evicted_count(), 20_000);
    }
}
