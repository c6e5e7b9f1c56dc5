//! Wire formats of event delivery: event IDs, summaries and sync messages. `docs/protocol.md` specifies them.
//!
//! An *origin* is one run of a sender, and a node's *cursor* for an origin is the last event that the node has
//! delivered from it. Nodes advertise a *summary* of their cursors, and fetch missed events in a *sync* over TCP.

use std::borrow::Cow;

use rmp::decode::read_int;

use super::log::OriginId;
use crate::gossip::codec::extension::{ExtensionType, Extensions, push_extension};
use crate::gossip::codec::message::NODE_NAME_BYTES_MAX;
use crate::serf::challenge_payload::{MinLamportTimes, QUERY_SAMPLES_MAX, QuerySample};
use crate::serf::message::uint_extensions::{push_uint_extension, read_uints};
use crate::util::lossless;
use crate::util::msgpack::RawWriter;
use crate::util::msgpack::frame::split_text;

/// Higher sequence numbers are invalid, which rules out overflow.
pub(super) const SEQ_MAX: u64 = u64::MAX / 2;
/// Maximum number of cursors that a summary lists explicitly.
pub(super) const RECENT_CURSORS_MAX: usize = 8;
/// Maximum number of origins that a node tracks, regardless of the cluster size.
pub(super) const ORIGINS_MAX: usize = 8192;
/// Maximum number of events in a response.
pub(super) const RESPONSE_EVENTS_MAX: usize = 2048;
/// Maximum number of items in a sync message: a cursor and an offer per origin, the events, and 64 items for the
/// headers and query samples.
const SYNC_ITEMS_MAX: usize = 2 * ORIGINS_MAX + RESPONSE_EVENTS_MAX + 64;

/// Identifies an event: its origin, and its position among the origin's events, counted from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EventId {
    pub(super) origin: OriginId,
    pub(super) seq: u64,
}

impl EventId {
    /// Appends the records of an event. The first event of an origin also names the sender.
    pub(super) fn encode(self, sender: &str, records: &mut Vec<u8>) {
        push_uint_extension(records, ExtensionType::EventId, &[self.origin, self.seq]);
        if self.seq == 1 {
            push_sender_extension(records, sender);
        }
    }

    pub(super) fn decode(records: Extensions<'_>) -> Option<Self> {
        Self::decode_record_value(records.get(ExtensionType::EventId)?)
    }

    /// Decodes the value of an `EventId` or `RecentCursor` record.
    fn decode_record_value(value: &[u8]) -> Option<Self> {
        let [origin, seq] = read_uints(value)?;
        (1..=SEQ_MAX).contains(&seq).then_some(Self { origin, seq })
    }
}

/// Appends a record with the name of the sending node.
pub(in crate::serf) fn push_sender_extension(records: &mut Vec<u8>, name: &str) {
    push_extension(records, ExtensionType::Sender, &lossless::to_bytes(name));
}

/// Decodes the node name in the records of an event, a state or a challenge response.
pub(in crate::serf) fn decode_sender(records: Extensions<'_>) -> Option<Cow<'_, str>> {
    records.get(ExtensionType::Sender).map(lossless::from_bytes)
}

/// A summary of a node's cursors, which acks and push/pull states carry. A summary may be a replayed message, so the
/// receiver uses it only to decide whether to sync.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct CursorSummary {
    /// The cursors that have moved most recently.
    pub(super) recent_cursors: Vec<EventId>,
    /// A hash of all other cursors; 0 if there are none.
    pub(super) digest: u32,
    /// Whether the author requests that the receiver open a sync.
    pub(super) wants_sync: bool,
}

impl CursorSummary {
    /// Appends the records. A node that has never seen an event adds none.
    pub(super) fn encode(&self, records: &mut Vec<u8>) {
        for head in &self.recent_cursors {
            push_uint_extension(
                records,
                ExtensionType::RecentCursor,
                &[head.origin, head.seq],
            );
        }
        if self.digest != 0 {
            push_uint_extension(records, ExtensionType::CursorDigest, &[self.digest.into()]);
        }
        if self.wants_sync {
            push_extension(records, ExtensionType::SyncRequest, &[]);
        }
    }

    pub(super) fn decode(records: Extensions<'_>) -> Self {
        let recent_cursors = records
            .get_all(ExtensionType::RecentCursor)
            .take(RECENT_CURSORS_MAX);
        let digest = records
            .get(ExtensionType::CursorDigest)
            .and_then(read_uints);
        Self {
            recent_cursors: recent_cursors
                .filter_map(EventId::decode_record_value)
                .collect(),
            digest: digest.map_or(0, |[digest]| digest as u32),
            wants_sync: records.get(ExtensionType::SyncRequest).is_some(),
        }
    }
}

/// A request for the events beyond the requester's cursors.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SyncRequest {
    /// A random value that the response must echo, which prevents replay attacks.
    pub(super) nonce: u64,
    /// The maximum age of events from origins without a cursor, in milliseconds.
    pub(super) max_age_millis: u64,
    /// The responder stops adding events once they total this many bytes.
    pub(super) bytes_max: u64,
    /// All cursors of the requester, sorted by origin.
    pub(super) cursors: Vec<(OriginId, u64)>,
}

impl SyncRequest {
    pub(super) fn cursor(&self, origin: OriginId) -> Option<u64> {
        let index = self.cursors.binary_search_by_key(&origin, |(id, _)| *id);
        Some(self.cursors.get(index.ok()?)?.1)
    }
}

/// The range of events that the responder can supply for one origin. A response has an offer for each origin of
/// which the responder has newer events than the requester.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AvailableRange<'a> {
    pub(super) origin: OriginId,
    /// The responder's cursor.
    pub(super) last_seq: u64,
    /// The first event that the responder retains.
    pub(super) first_retained_seq: u64,
    /// The sequence number just before the first offered event. A requester without a cursor adopts `prev_seq` as its
    /// cursor if event `prev_seq` is stale.
    pub(super) prev_seq: u64,
    /// A lower bound on the age of event `prev_seq`, in milliseconds.
    pub(super) prev_age_millis: u64,
    /// The name of the node that sent the events. Omitted (empty) if the requester already has a cursor for the
    /// origin.
    pub(super) sender_name: Cow<'a, str>,
}

/// The response to a [`SyncRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SyncResponse<'a> {
    /// The nonce of the request.
    pub(super) nonce: u64,
    /// The lowest Lamport times that the requester should accept if it has just started.
    pub(super) min_ltimes: MinLamportTimes,
    /// Whether some offered events did not fit.
    pub(super) is_truncated: bool,
    pub(super) ranges: Vec<AvailableRange<'a>>,
    /// Encoded events in Lamport order, each with its age in milliseconds.
    pub(super) events: Vec<(u64, &'a [u8])>,
}

/// The single message that each end of a sync connection sends.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SyncMessage<'a> {
    pub(super) from: Cow<'a, str>,
    /// The intended receiver. Another node may have taken over its address.
    pub(super) to: Cow<'a, str>,
    pub(super) request: Option<SyncRequest>,
    pub(super) response: Option<SyncResponse<'a>>,
}

/// The types of the items in a sync message.
mod item {
    pub(super) const FROM: u8 = 1;
    pub(super) const TO: u8 = 2;
    pub(super) const REQUEST: u8 = 3;
    pub(super) const CURSOR: u8 = 4;
    pub(super) const RESPONSE: u8 = 5;
    pub(super) const AVAILABLE_RANGE: u8 = 6;
    pub(super) const EVENT: u8 = 7;
    pub(super) const RECENT_QUERY: u8 = 8;
}

/// Writes items. An item is a type byte followed by a MessagePack string, which contains integers and optionally a
/// nested string.
struct SyncItemWriter {
    out: Vec<u8>,
    /// Scratch buffer for the content of the current item.
    value: Vec<u8>,
}

impl SyncItemWriter {
    fn push(&mut self, kind: u8, numbers: &[u64], string: Option<&[u8]>) {
        self.value.clear();
        let mut value = RawWriter(&mut self.value);
        for number in numbers {
            value.uint(*number);
        }
        if let Some(string) = string {
            value.bytes(string);
        }
        self.out.push(kind);
        RawWriter(&mut self.out).bytes(&self.value);
    }
}

/// Reads `N` numbers and the string after them.
fn read_uints_and_bytes<const N: usize>(mut value: &[u8]) -> Option<([u64; N], &[u8])> {
    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = read_int(&mut value).ok()?;
    }
    Some((numbers, split_text(value)?.0))
}

fn decode_node_name(bytes: &[u8]) -> Option<Cow<'_, str>> {
    (bytes.len() <= NODE_NAME_BYTES_MAX).then(|| lossless::from_bytes(bytes))
}

impl<'a> SyncMessage<'a> {
    pub(super) fn encode(&self) -> Vec<u8> {
        let (out, value) = Default::default();
        let mut writer = SyncItemWriter { out, value };
        writer.push(item::FROM, &[], Some(&lossless::to_bytes(&self.from)));
        writer.push(item::TO, &[], Some(&lossless::to_bytes(&self.to)));
        if let Some(request) = &self.request {
            let numbers = [request.nonce, request.max_age_millis, request.bytes_max];
            writer.push(item::REQUEST, &numbers, None);
            for (origin, seq) in &request.cursors {
                writer.push(item::CURSOR, &[*origin, *seq], None);
            }
        }
        if let Some(response) = &self.response {
            let MinLamportTimes { event, query, .. } = response.min_ltimes;
            let numbers = [response.nonce, event, query, response.is_truncated.into()];
            writer.push(item::RESPONSE, &numbers, None);
            for sample in &response.min_ltimes.recent_queries {
                writer.push(item::RECENT_QUERY, &[sample.age_millis, sample.ltime], None);
            }
            for offer in &response.ranges {
                let numbers = [
                    offer.origin,
                    offer.last_seq,
                    offer.first_retained_seq,
                    offer.prev_seq,
                    offer.prev_age_millis,
                ];
                writer.push(
                    item::AVAILABLE_RANGE,
                    &numbers,
                    Some(&lossless::to_bytes(&offer.sender_name)),
                );
            }
            for (age, event) in &response.events {
                writer.push(item::EVENT, &[*age], Some(event));
            }
        }
        writer.out
    }

    /// Returns `None` if the message is malformed or has too many items. Items of unknown types are skipped.
    pub(super) fn decode(mut bytes: &'a [u8]) -> Option<Self> {
        let mut message = Self::default();
        for _ in 0..SYNC_ITEMS_MAX {
            let Some((kind, rest)) = bytes.split_first() else {
                if let Some(request) = &mut message.request {
                    request.cursors.sort();
                }
                return Some(message);
            };
            let value;
            (value, bytes) = split_text(rest)?;
            message.decode_item(*kind, value)?;
        }
        None
    }

    /// Adds one item to the message. Returns `None` if the item is malformed, or precedes the request or response
    /// that it belongs to.
    fn decode_item(&mut self, kind: u8, value: &'a [u8]) -> Option<()> {
        match kind {
            item::FROM => self.from = decode_node_name(split_text(value)?.0)?,
            item::TO => self.to = decode_node_name(split_text(value)?.0)?,
            item::REQUEST => {
                let [nonce, max_age, bytes_max] = read_uints(value)?;
                self.request = Some(SyncRequest {
                    nonce,
                    max_age_millis: max_age,
                    bytes_max,
                    cursors: Vec::new(),
                });
            }
            item::CURSOR => {
                let [origin, seq] = read_uints(value).filter(|[_, seq]| *seq <= SEQ_MAX)?;
                self.request.as_mut()?.cursors.push((origin, seq));
            }
            item::RESPONSE => {
                let [nonce, event, query, is_truncated] = read_uints(value)?;
                self.response = Some(SyncResponse {
                    nonce,
                    min_ltimes: MinLamportTimes {
                        event,
                        query,
                        ..MinLamportTimes::default()
                    },
                    is_truncated: is_truncated != 0,
                    ..SyncResponse::default()
                });
            }
            item::RECENT_QUERY => {
                let [age, ltime] = read_uints(value)?;
                let samples = &mut self.response.as_mut()?.min_ltimes.recent_queries;
                if samples.len() < QUERY_SAMPLES_MAX {
                    samples.push(QuerySample {
                        age_millis: age,
                        ltime,
                    });
                }
            }
            item::AVAILABLE_RANGE => {
                let ([origin, last_seq, first_retained, base, base_age], name) =
                    read_uints_and_bytes(value)?;
                let is_valid =
                    base <= last_seq && last_seq <= SEQ_MAX && first_retained <= base + 1;
                let offer = AvailableRange {
                    origin,
                    last_seq,
                    first_retained_seq: first_retained,
                    prev_seq: base,
                    prev_age_millis: base_age,
                    sender_name: decode_node_name(name).filter(|_| is_valid)?,
                };
                self.response.as_mut()?.ranges.push(offer);
            }
            item::EVENT => {
                let ([age], event) = read_uints_and_bytes(value)?;
                let events = &mut self.response.as_mut()?.events;
                (events.len() < RESPONSE_EVENTS_MAX).then(|| events.push((age, event)))?;
            }
            _ => {}
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sample_message() -> SyncMessage<'static> {
        SyncMessage {
            from: "a".into(),
            to: "b".into(),
            request: Some(SyncRequest {
                nonce: 1,
                max_age_millis: 2,
                bytes_max: 3,
                cursors: vec![(4, 5)],
            }),
            response: Some(SyncResponse {
                nonce: 6,
                min_ltimes: MinLamportTimes {
                    event: 7,
                    query: 8,
                    recent_queries: vec![QuerySample {
                        age_millis: 15,
                        ltime: 3,
                    }],
                },
                is_truncated: true,
                ranges: vec![AvailableRange {
                    origin: 9,
                    last_seq: 12,
                    first_retained_seq: 10,
                    prev_seq: 11,
                    prev_age_millis: 13,
                    sender_name: "c".into(),
                }],
                events: vec![(14, b"e")],
            }),
        }
    }

    #[test]
    fn sync_message_matches_its_test_vector() {
        let bytes = b"\x01\xa2\xa1a\x02\xa2\xa1b\x03\xa3\x01\x02\x03\x04\xa2\x04\x05\
            \x05\xa4\x06\x07\x08\x01\x08\xa2\x0f\x03\x06\xa7\x09\x0c\x0a\x0b\x0d\xa1c\x07\xa3\x0e\xa1e";
        assert_eq!(sample_message().encode(), bytes);
        // 0x63 is not an assigned item type.
        let with_unknown_item = [&b"\x63\xa1x"[..], bytes].concat();
        assert_eq!(
            SyncMessage::decode(&with_unknown_item),
            Some(sample_message())
        );
    }

    #[test]
    fn event_id_and_summary_match_their_test_vectors() {
        let id = EventId {
            origin: 300,
            seq: 1,
        };
        let mut records = Vec::new();
        id.encode("n1", &mut records);
        assert_eq!(records, b"\x10\x04\xcd\x01\x2c\x01\x11\x02n1");
        assert_eq!(EventId::decode(Extensions::new(&records)), Some(id));

        let summary = CursorSummary {
            recent_cursors: vec![id],
            digest: 5,
            wants_sync: true,
        };
        records.clear();
        summary.encode(&mut records);
        assert_eq!(records, b"\x14\x04\xcd\x01\x2c\x01\x15\x01\x05\x16\x00");
        assert_eq!(CursorSummary::decode(Extensions::new(&records)), summary);
    }

    #[test]
    fn message_with_too_many_items_is_rejected() {
        assert_eq!(
            SyncMessage::decode(&b"\x63\xa0".repeat(SYNC_ITEMS_MAX)),
            None
        );
    }

    proptest! {
        #[test]
        fn corrupted_message_never_panics(changes in proptest::collection::vec(any::<(usize, u8)>(), 1..8)) {
            let mut bytes = sample_message().encode();
            for (index, byte) in changes {
                let index = index % bytes.len();
                bytes[index] = byte;
            }
            let _ = SyncMessage::decode(&bytes);
        }
    }
}
