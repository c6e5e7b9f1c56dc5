//! Counts rejected packets and streams by source address and reason.
//!
//! Source addresses can be spoofed, so the table is bounded. A new entry evicts the entry with the lowest count, and that count
//! is added to a remainder. Heavy hitters therefore stay visible.

use std::net::{IpAddr, SocketAddr};

use crate::gossip::codec::stream::StreamError;

/// Maximum number of entries that are counted separately.
const ENTRIES_MAX: usize = 32;

/// Transport labels. `PACKET` also covers individual messages within a packet.
pub(crate) const PACKET: &str = "packet";
pub(crate) const STREAM: &str = "stream";

/// Why a packet or stream was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The sender is outside the allowed networks, or mistakes this node for a node of another cluster.
    NotAllowed,
    /// The label belongs to a different cluster.
    Label,
    /// Encryption mismatch: the input is unencrypted, uses an unknown key, or this node has no keys.
    Decrypt,
    /// The packet was corrupted in transit.
    Checksum,
    /// The input cannot be decoded.
    Malformed,
    /// The input exceeds a size limit.
    TooLarge,
    /// A concurrency or memory limit was reached.
    TooMany,
    /// The stream timed out or was closed early.
    Unfinished,
}

impl Reason {
    /// Name for logs and `stats`.
    const fn as_str(self) -> &'static str {
        match self {
            Self::NotAllowed => "not_allowed",
            Self::Label => "label",
            Self::Decrypt => "decrypt",
            Self::Checksum => "checksum",
            Self::Malformed => "malformed",
            Self::TooLarge => "too_large",
            Self::TooMany => "too_many",
            Self::Unfinished => "unfinished",
        }
    }

    /// Classifies a stream error.
    pub(crate) const fn of(error: &StreamError) -> Self {
        match error {
            StreamError::Label(_) => Self::Label,
            StreamError::Encrypted | StreamError::NotEncrypted | StreamError::Decrypt(_) => {
                Self::Decrypt
            }
            StreamError::TooLarge(_) | StreamError::TooManyNodes(_) => Self::TooLarge,
            StreamError::Truncated => Self::Unfinished,
            StreamError::Decompress(_) | StreamError::Frame(_) | StreamError::Message(_) => {
                Self::Malformed
            }
        }
    }
}

/// The sender, `packet` or `stream`, and the reason.
type Refused = (IpAddr, &'static str, &'static str);

/// Counts of rejected packets and streams.
#[derive(Debug, Default)]
pub struct Rejections {
    entries: Vec<(Refused, u64)>,
    others: u64,
}

impl Rejections {
    /// Counts a rejected packet or stream.
    pub(crate) fn add(&mut self, from: SocketAddr, transport: &'static str, reason: Reason) {
        let what = (from.ip().to_canonical(), transport, reason.as_str());
        let known = self.entries.iter_mut().find(|(known, _)| *known == what);
        if let Some((_, count)) = known {
            *count += 1;
            return;
        }
        let entries = self.entries.iter().enumerate();
        if self.entries.len() >= ENTRIES_MAX
            && let Some((at, _)) = entries.min_by_key(|(_, (_, count))| *count)
        {
            self.others += self.entries.swap_remove(at).1;
        }
        self.entries.push((what, 1));
    }

    /// Visits all counts in no particular order. The last one, without a source, is the remainder.
    pub fn visit(&self, mut visit: impl FnMut(Option<Refused>, u64)) {
        for (what, count) in &self.entries {
            visit(Some(*what), *count);
        }
        if self.others > 0 {
            visit(None, self.others);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(rejections: &Rejections) -> Vec<(String, u64)> {
        let mut shown = Vec::new();
        rejections.visit(|what, count| {
            let name = what.map_or_else(String::new, |(source, transport, reason)| {
                format!("{source} {transport} {reason}")
            });
            shown.push((name, count));
        });
        shown
    }

    #[test]
    fn counts_are_kept_per_source_and_reason() {
        let mut rejections = Rejections::default();
        let [a, b] = [1, 2].map(|last| SocketAddr::from(([10, 0, 0, last], 7946)));
        rejections.add(a, PACKET, Reason::Decrypt);
        rejections.add(a, PACKET, Reason::Decrypt);
        rejections.add(a, STREAM, Reason::Decrypt);
        rejections.add(b, PACKET, Reason::Label);
        let expected = [
            ("10.0.0.1 packet decrypt", 2),
            ("10.0.0.1 stream decrypt", 1),
            ("10.0.0.2 packet label", 1),
        ];
        assert_eq!(
            shown(&rejections),
            expected.map(|(name, count)| (name.to_owned(), count))
        );
    }

    #[test]
    fn spoofed_sources_do_not_evict_heavy_hitter() {
        let mut rejections = Rejections::default();
        let loud = SocketAddr::from(([10, 0, 0, 1], 7946));
        for number in 0..10_000u32 {
            rejections.add(loud, PACKET, Reason::Decrypt);
            let invented = SocketAddr::from((number.to_be_bytes(), 7946));
            rejections.add(invented, PACKET, Reason::Malformed);
        }
        let shown = shown(&rejections);
        assert_eq!(shown.len(), ENTRIES_MAX + 1);
        assert!(shown.contains(&("10.0.0.1 packet decrypt".to_owned(), 10_000)));
        assert_eq!(shown.iter().map(|(_, count)| count).sum::<u64>(), 20_000);
    }
}
