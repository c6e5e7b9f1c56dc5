//! The payload of a serfling node's response to a nonce challenge.
//!
//! In an encrypted cluster, a node that needs current information from a peer sends a random nonce.
//! The response is authenticated together with the nonce, so an attacker cannot replay it. The
//! payload is a sequence of extension records, to which later versions can add new types. Serf
//! agents respond with an empty payload.

use std::borrow::Cow;
use std::time::Duration;

use super::message::uint_extensions::{push_uint_extension, read_uints};
use crate::cluster::gossip::codec::extension::{ExtensionType, Extensions, push_extension};
use crate::util::lossless;

/// Maximum number of query samples that are read from one message. A node sends at most about
/// twenty: one sample per 100 ms of the last two seconds.
pub(super) const QUERY_SAMPLES_MAX: usize = 32;

/// The lowest Lamport times of events and queries that a newly started node should accept. Anything
/// older was sent before the node started, or is a replay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MinLamportTimes {
    /// The minimum for events, which excludes all events that the sending node has seen.
    pub(super) event: u64,
    /// The default minimum for queries, which excludes all queries that the sending node has seen.
    pub(super) query: u64,
    /// Samples of the latest queries, oldest first. They let the receiver lower the minimum for
    /// queries, so that it still accepts the queries that were sent after it started.
    pub(super) recent_queries: Vec<QuerySample>,
}

/// A query that a node has received recently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct QuerySample {
    /// Time since the query arrived, in milliseconds.
    pub(super) age_millis: u64,
    pub(super) ltime: u64,
}

impl MinLamportTimes {
    pub(super) fn encode(&self, extensions: &mut Vec<u8>) {
        push_uint_extension(
            extensions,
            ExtensionType::MinLamportTimes,
            &[self.event, self.query],
        );
        for sample in &self.recent_queries {
            push_uint_extension(
                extensions,
                ExtensionType::RecentQuery,
                &[sample.age_millis, sample.ltime],
            );
        }
    }

    /// Returns `None` if the extension record with the minimums is missing or malformed.
    pub(super) fn decode(extensions: Extensions<'_>) -> Option<Self> {
        let [event, query] = read_uints(extensions.get(ExtensionType::MinLamportTimes)?)?;
        let samples = extensions
            .get_all(ExtensionType::RecentQuery)
            .take(QUERY_SAMPLES_MAX);
        let samples = samples.filter_map(read_uints);
        Some(Self {
            event,
            query,
            recent_queries: samples
                .map(|[age_millis, ltime]| QuerySample { age_millis, ltime })
                .collect(),
        })
    }

    /// The minimum Lamport time of queries for a node that has been running for `uptime`. The
    /// minimum admits the queries since the node's start, but none that the node's previous run may
    /// have executed.
    pub(super) fn min_query_ltime(&self, uptime: Duration) -> u64 {
        let mut samples = self.recent_queries.iter();
        let first_since_start =
            samples.find(|sample| Duration::from_millis(sample.age_millis) <= uptime);
        first_since_start.map_or(self.query, |sample| sample.ltime.min(self.query))
    }
}

/// A node's identity and state at the time of a challenge.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct NonceChallengePayload<'a> {
    /// The node's name, which lets a node detect that it has challenged itself.
    pub(super) name: Cow<'a, str>,
    /// The minimums that the node recommends to a newly started challenger.
    pub(super) min_ltimes: Option<MinLamportTimes>,
    /// The query ID of the encryption key operation that the node is running, if any. A challenger
    /// that has received a key query with this ID thereby learns that the query is current, and not
    /// a replay.
    pub(super) key_query_id: Option<u32>,
}

impl<'a> NonceChallengePayload<'a> {
    /// Appends the encoded payload to `extensions`. The encoding is never empty, which
    /// distinguishes it from a Serf agent's.
    pub(super) fn encode(&self, extensions: &mut Vec<u8>) {
        push_extension(
            extensions,
            ExtensionType::Sender,
            &lossless::to_bytes(&self.name),
        );
        if let Some(min_ltimes) = &self.min_ltimes {
            min_ltimes.encode(extensions);
        }
        if let Some(id) = self.key_query_id {
            push_uint_extension(extensions, ExtensionType::KeyOperation, &[id.into()]);
        }
    }

    /// Decodes a payload. Returns `None` only for the empty payload of a Serf agent.
    ///
    /// Any other payload, even a malformed one, is attributed to a serfling node. Otherwise it
    /// would get the weaker replay check that applies to the key operations of Serf agents.
    pub(super) fn decode(payload: &'a [u8]) -> Option<Self> {
        if payload.is_empty() {
            return None;
        }
        let extensions = Extensions::new(payload);
        let key_query_id = extensions
            .get(ExtensionType::KeyOperation)
            .and_then(read_uints);
        Some(Self {
            name: lossless::from_bytes(extensions.get(ExtensionType::Sender).unwrap_or_default()),
            min_ltimes: MinLamportTimes::decode(extensions),
            key_query_id: key_query_id.and_then(|[id]| id.try_into().ok()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_round_trips_among_unknown_records() {
        for key_query_id in [None, Some(0), Some(u32::MAX)] {
            let original = NonceChallengePayload {
                name: "n1".into(),
                min_ltimes: Some(MinLamportTimes {
                    event: 5,
                    query: u64::MAX,
                    recent_queries: vec![QuerySample {
                        age_millis: 3,
                        ltime: 4,
                    }],
                }),
                key_query_id,
            };
            // Start with a record of the unknown type 250, whose value is one byte long.
            let mut payload = vec![250, 1, 7];
            original.encode(&mut payload);
            assert_eq!(NonceChallengePayload::decode(&payload), Some(original));
        }
    }

    #[test]
    fn only_empty_payload_counts_as_serf_agent() {
        assert_eq!(NonceChallengePayload::decode(b""), None);
        assert_eq!(
            NonceChallengePayload::decode(&[250; 9]),
            Some(NonceChallengePayload::default())
        );
    }
}
