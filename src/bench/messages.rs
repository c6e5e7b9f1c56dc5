//! Request templates, and parsers for responses and records.
//!
//! The generator must cost less per message than the agent. Requests are therefore encoded once and patched, and the parsers
//! compare bytes with the expected encoding before they fall back to a MessagePack decoder.

use serde::Serialize;

use super::plan::{Plan, STAMP_BYTES, Workload};
use crate::client::{ClientError, Result, decode};
use crate::util::msgpack::frame::Scanner;
use crate::util::sort;
use crate::wire::encode::HEADER_WITHOUT_ERROR;
use crate::wire::rpc::{
    Command, CoordinateRequest, EventRequest, HandshakeRequest, JoinRequest,
    MembersFilteredRequest, PROTOCOL_VERSION, Payload, QueryRequest, RespondRequest,
    ResponseHeader, TagsRequest, Text, UserEventRecord, push_request,
};

/// The name of all events, queries and tags of a run.
pub(super) const NAME: &str = "serfling-bench";
/// Maximum size of a response: enough for several hundred thousand members.
const MESSAGE_BYTES_MAX: usize = 256 * 1024 * 1024;
/// The constant parts of an event record, before and after its Lamport time.
const EVENT_PREFIX: &[u8] = b"\x85\xa8Coalesce\xc2\xa5Event\xa4user\xa5LTime";
const EVENT_INFIX: &[u8] = b"\xa4Name\xaeserfling-bench\xa7Payload";

/// An encoded request whose `Seq` is filled in for each use.
#[derive(Debug, Clone)]
pub struct Request {
    /// The encoded request.
    pub bytes: Vec<u8>,
    /// Offset of the four bytes of `Seq`.
    pub seq_at: usize,
    response_has_body: bool,
}

impl Request {
    fn new(command: Command, body: Option<&impl Serialize>) -> Self {
        let (mut header, mut bytes) = (Vec::new(), Vec::new());
        push_request(&mut header, command, u32::MAX.into(), None::<&()>);
        push_request(&mut bytes, command, u32::MAX.into(), body);
        Self {
            bytes,
            seq_at: header.len() - size_of::<u32>(),
            response_has_body: command.response_has_body(),
        }
    }

    /// The request of a workload.
    pub fn of(plan: &Plan, workload: Workload) -> Self {
        let (name, payload) = (Text::new(NAME), vec![b'x'; plan.payload_bytes]);
        let payload = Payload::unless_empty(&payload);
        match workload {
            Workload::Members => Self::new(Command::Members, None::<&()>),
            Workload::Stats => Self::new(Command::Stats, None::<&()>),
            Workload::MembersFiltered => {
                let (name, status, tags) = &plan.filter;
                let tags = tags.iter();
                let body = MembersFilteredRequest {
                    name: Text::new(name),
                    status: Text::new(status),
                    tags: sort::collect(tags.map(|(k, v)| (Text::new(k), Text::new(v)))),
                };
                Self::new(Command::MembersFiltered, Some(&body))
            }
            Workload::GetCoordinate => {
                let node = Text::new(&plan.node);
                Self::new(Command::GetCoordinate, Some(&CoordinateRequest { node }))
            }
            Workload::Event | Workload::FanOut => {
                let coalesce = false;
                let body = EventRequest {
                    coalesce,
                    name,
                    payload,
                };
                Self::new(Command::Event, Some(&body))
            }
            Workload::Query => {
                let body = QueryRequest {
                    name,
                    payload,
                    timeout: plan.query_timeout.as_nanos().try_into().unwrap_or(i64::MAX),
                    ..QueryRequest::default()
                };
                Self::new(Command::Query, Some(&body))
            }
            Workload::Tags => {
                let body = TagsRequest {
                    tags: sort::collect([(name, Text::new("on"))]),
                    ..TagsRequest::default()
                };
                Self::new(Command::Tags, Some(&body))
            }
            Workload::Join => {
                // Port 1 is assigned to an obsolete service, so nothing listens there.
                let address = plan.join.as_deref().unwrap_or("127.0.0.1:1");
                let body = JoinRequest {
                    existing: vec![Text::new(address)],
                    replay: false,
                };
                Self::new(Command::Join, Some(&body))
            }
            Workload::Connect | Workload::Idle => {
                let (extended, version) = (false, PROTOCOL_VERSION);
                let body = HandshakeRequest { extended, version };
                Self::new(Command::Handshake, Some(&body))
            }
        }
    }

    /// The response to a query.
    pub(super) fn respond(id: u64, payload: &[u8]) -> Self {
        let payload = Payload::unless_empty(payload);
        Self::new(Command::Respond, Some(&RespondRequest { id, payload }))
    }

    /// Appends the request with this `Seq`.
    pub(super) fn push(&self, seq: u32, out: &mut Vec<u8>) {
        let at = out.len() + self.seq_at;
        out.extend_from_slice(&self.bytes);
        out[at..at + size_of::<u32>()].copy_from_slice(&seq.to_be_bytes());
    }
}

/// The first bytes of an event's payload, which identify the event to subscribers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    /// Distinguishes this run from earlier and concurrent ones.
    pub(super) run: u32,
    /// The index of the client that sent the event.
    pub(super) client: u32,
    /// The event's sequence number at that client.
    pub(super) number: u32,
    /// When the event was due, in nanoseconds since the start of the run.
    pub(super) due: u64,
}

impl Stamp {
    /// Overwrites the start of a payload, which must have at least [`STAMP_BYTES`] bytes.
    pub(super) fn write(self, payload: &mut [u8]) {
        payload[..4].copy_from_slice(&self.run.to_be_bytes());
        payload[4..8].copy_from_slice(&self.client.to_be_bytes());
        payload[8..12].copy_from_slice(&self.number.to_be_bytes());
        payload[12..STAMP_BYTES].copy_from_slice(&self.due.to_be_bytes());
    }

    fn read(payload: &[u8]) -> Option<Self> {
        let (run, rest) = payload.split_first_chunk()?;
        let (client, rest) = rest.split_first_chunk()?;
        let (number, rest) = rest.split_first_chunk()?;
        Some(Self {
            run: u32::from_be_bytes(*run),
            client: u32::from_be_bytes(*client),
            number: u32::from_be_bytes(*number),
            due: u64::from_be_bytes(*rest.first_chunk()?),
        })
    }
}

/// The encoder and response parser for one workload of the mix.
#[derive(Debug)]
pub(super) struct WorkloadCodec {
    pub(super) workload: Workload,
    pub(super) request: Request,
    last_body: Vec<u8>,
}

impl WorkloadCodec {
    pub(super) fn new(plan: &Plan, workload: Workload) -> Self {
        Self {
            workload,
            request: Request::of(plan, workload),
            last_body: Vec::new(),
        }
    }

    /// The length of the response body at the start of `bytes`; `None` if it is incomplete.
    pub(super) fn body_length(&mut self, bytes: &[u8]) -> Result<Option<usize>> {
        let last = &mut self.last_body;
        if !self.request.response_has_body {
            return Ok(Some(0));
        }
        // MessagePack is prefix-free, so input that starts with the previous body contains exactly that body.
        if last.is_empty() || !bytes.starts_with(last) {
            let Some(length) = object_length(bytes)? else {
                return Ok(None);
            };
            last.clear();
            last.extend_from_slice(bytes.get(..length).unwrap_or_default());
        }
        Ok(Some(last.len()))
    }
}

/// The header of a response or record.
#[derive(Debug)]
pub(super) struct Header {
    pub(super) seq: u64,
    pub(super) error: Option<String>,
    /// The encoded length, in bytes.
    pub(super) length: usize,
}

/// Parses the header at the start of `bytes`; `None` if it is incomplete.
pub(super) fn parse_header(bytes: &[u8]) -> Result<Option<Header>> {
    if let Some(mut rest) = bytes.strip_prefix(HEADER_WITHOUT_ERROR)
        && let Ok(seq) = rmp::decode::read_int(&mut rest)
    {
        let (error, length) = (None, bytes.len() - rest.len());
        return Ok(Some(Header { seq, error, length }));
    }
    let Some(length) = object_length(bytes)? else {
        return Ok(None);
    };
    let ResponseHeader { error, seq } = decode(bytes)?;
    let error = Some(error.into_owned()).filter(|error| !error.is_empty());
    Ok(Some(Header { seq, error, length }))
}

/// Parses the stream record at the start of `bytes`. Returns its length and its stamp, if it has one; `None` if it is incomplete.
pub(super) fn parse_event(bytes: &[u8]) -> Result<Option<(usize, Option<Stamp>)>> {
    if let Some((payload, rest)) = canonical_payload(bytes) {
        return Ok(Some((bytes.len() - rest.len(), Stamp::read(payload))));
    }
    let Some(length) = object_length(bytes)? else {
        return Ok(None);
    };
    let record = decode::<UserEventRecord<'_>>(bytes).ok();
    let stamp = record.and_then(|record| Stamp::read(record.payload.0));
    Ok(Some((length, stamp)))
}

/// The payload of an event record in Serf's exact encoding, and the bytes after the record.
fn canonical_payload(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut rest = bytes.strip_prefix(EVENT_PREFIX)?;
    rmp::decode::read_int::<u64, _>(&mut rest).ok()?;
    rest = rest.strip_prefix(EVENT_INFIX)?;
    let length = rmp::decode::read_bin_len(&mut rest).ok()?;
    rest.split_at_checked(length as usize)
}

/// The length of the MessagePack object at the start of `bytes`; `None` if it is incomplete.
pub(super) fn object_length(bytes: &[u8]) -> Result<Option<usize>> {
    let length = Scanner::new(MESSAGE_BYTES_MAX).scan(bytes);
    length.map_err(|error| ClientError::Protocol(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::UserEvent;
    use crate::wire::encode::push_user_event;

    #[test]
    fn stamp_is_read_from_canonical_and_other_records() {
        let stamp = Stamp {
            run: 1,
            client: 2,
            number: 3,
            due: 4,
        };
        let mut payload = vec![0; 300];
        stamp.write(&mut payload);
        for coalesce in [false, true] {
            let mut record = Vec::new();
            let event = UserEvent {
                ltime: 70_000,
                name: NAME.to_owned(),
                payload: payload.clone(),
                coalesce,
            };
            push_user_event(&mut record, &event);
            assert_eq!(canonical_payload(&record).is_some(), !coalesce);
            let parsed = parse_event(&record).unwrap();
            assert_eq!(parsed, Some((record.len(), Some(stamp))));
            assert_eq!(parse_event(&record[..record.len() - 1]).unwrap(), None);
        }
    }
}
