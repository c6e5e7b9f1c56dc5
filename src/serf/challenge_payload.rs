//! The payload of a serfling node's response to a nonce challenge.
//!
//! In an encrypted cluster, a node that needs current information from a peer sends a random nonce. The response is
//! authenticated together with the nonce, so an attacker cannot replay it. The payload is a sequence of extension
//! records, to which later versions can add new types. Serf agents respond with an empty payload.

use std::borrow::Cow;
use std::time::Duration;

use super::message::records::{push_uint_record, read_uints};
use crate::gossip::codec::extension::{Extensions, RecordType, push_record};
use crate::util::lossless;

/// Maximum number of query samples that are read from one message. A node sends at most about twenty: one sample per
/// 100 ms of the last two seconds.
pub(super) const QUERY_SAMPLES_MAX: usize = 32;

/// The lowest Lamport times of events and queries that a newly started node should accept. Anything older was sent
/// before the node started, or is a replay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LamportFloors {
    pub(super) event: u64,
    /// The default query floor, which excludes all queries that the sending node has seen.
    pub(super) query: u64,
    /// Samples of the latest queries, oldest first. They let the receiver lower the query floor, so that it still
    /// accepts the queries that were sent after it started.
    pub(super) recent_queries: Vec<QuerySample>,
}

/// A query that a node has received recently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct QuerySample {
    /// Time since the query arrived, in milliseconds.
    pub(super) age_ms: u64,
    pub(super) ltime: u64,
}

impl LamportFloors {
    pub(super) fn encode(&self, records: &mut Vec<u8>) {
        push_uint_record(records, RecordType::Floors, &[self.event, self.query]);
        for sample in &self.recent_queries {
            push_uint_record(
                records,
                RecordType::RecentQuery,
                &[sample.age_ms, sample.ltime],
            );
        }
    }

    pub(super) fn decode(records: Extensions<'_>) -> Option<Self> {
        let [event, query] = read_uints(records.get(RecordType::Floors)?)?;
        let samples = records
            .get_all(RecordType::RecentQuery)
            .take(QUERY_SAMPLES_MAX);
        let samples = samples.filter_map(read_uints);
        Some(Self {
            event,
            query,
            recent_queries: samples
                .map(|[age, ltime]| QuerySample { age_ms: age, ltime })
                .collect(),
        })
    }

    /// The query floor for a node that has been running for `uptime`. It admits the queries since the node's start,
    /// but none that the node's previous run may have executed.
    pub(super) fn query_floor(&self, uptime: Duration) -> u64 {
        let mut samples = self.recent_queries.iter();
        let first_since_start =
            samples.find(|sample| Duration::from_millis(sample.age_ms) <= uptime);
        first_since_start.map_or(self.query, |sample| sample.ltime.min(self.query))
    }
}

/// A node's identity and state at the time of a challenge.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ChallengePayload<'a> {
    /// The node's name, which lets a node detect that it has challenged itself.
    pub(super) name: Cow<'a, str>,
    pub(super) floors: Option<LamportFloors>,
    /// The query ID of the encryption key operation that the node is running, if any. A challenger that has received
    /// a key query with this ID thereby learns that the query is current, and not a replay.
    pub(super) key_query_id: Option<u32>,
}

impl<'a> ChallengePayload<'a> {
    /// Appends the encoded payload to `records`. The encoding is never empty, which distinguishes it from a Serf
    /// agent's.
    pub(super) fn encode(&self, records: &mut Vec<u8>) {
        push_record(records, RecordType::Sender, &lossless::to_bytes(&self.name));
        if let Some(floors) = &self.floors {
            floors.encode(records);
        }
        if let Some(id) = self.key_query_id {
            push_uint_record(records, RecordType::KeyOperation, &[id.into()]);
        }
    }

    /// Decodes a payload. Returns `None` only for the empty payload of a Serf agent.
    ///
    /// Any other payload, even a malformed one, is attributed to a serfling node. Otherwise it would get the weaker
    /// replay check that applies to the key operations of Serf agents.
    pub(super) fn decode(payload: &'a [u8]) -> Option<Self> {
        let records = Extensions::new(payload);
        let key_query_id = records.get(RecordType::KeyOperation).and_then(read_uints);
        (!payload.is_empty()).then(|| Self {
            name: lossless::from_bytes(records.get(RecordType::Sender).unwrap_or_default()),
            floors: LamportFloors::decode(records),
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
            let original = ChallengePayload {
                name: "n1".into(),
                floors: Some(LamportFloors {
                    event: 5,
                    query: u64::MAX,
                    recent_queries: vec![QuerySample {
                        age_ms: 3,
                        ltime: 4,
                    }],
                }),
                key_query_id,
            };
            // Start with a record of the unknown type 250, whose value is one byte long.
            let mut payload = vec![250, 1, 7];
            original.encode(&mut payload);
            assert_eq!(ChallengePayload::decode(&payload), Some(original));
        }
    }

    #[test]
    fn only_an_empty_payload_counts_as_a_serf_agent() {
        assert_eq!(ChallengePayload::decode(b""), None);
        assert_eq!(
            ChallengePayload::decode(&[250; 9]),
            Some(ChallengePayload::default())
        );
    }
}
