//! A simulated RPC client that validates every message from the server.
//!
//! Each request must get exactly one response, in order. *Records* are the messages that the server
//! pushes after the response to `stream`, `monitor` or `query`. Each record must be well-formed and
//! belong to an open subscription or query of this client.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rmpv::Value;
use serfling::internal::util::msgpack::frame::FrameScanner;
use serfling::internal::wire::rpc::{Command, ResponseHeader};

use crate::history::ProcessId;

/// Maximum size of a single MessagePack object from the server, in bytes.
const OBJECT_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Builds a MessagePack map with string keys.
pub(crate) fn msgpack_map<const N: usize>(pairs: [(&str, Value); N]) -> Value {
    let pairs = pairs.into_iter().map(|(key, value)| (key.into(), value));
    Value::Map(pairs.collect())
}

/// Returns the value of `key` in a MessagePack map. Panics if the key is missing.
pub(crate) fn field<'a>(object: &'a Value, key: &str) -> &'a Value {
    let pairs = object
        .as_map()
        .unwrap_or_else(|| panic!("not a map: {object}"));
    let pair = pairs.iter().find(|(name, _)| name.as_str() == Some(key));
    &pair.unwrap_or_else(|| panic!("no {key} in {object}")).1
}

fn str_field<'a>(object: &'a Value, key: &str) -> &'a str {
    field(object, key)
        .as_str()
        .unwrap_or_else(|| panic!("{key} is not a string in {object}"))
}

#[track_caller]
fn assert_has_str_field(object: &Value, key: &str) {
    assert!(
        field(object, key).as_str().is_some(),
        "{key} is not a string in {object}"
    );
}

/// A request that awaits its response.
#[derive(Debug)]
struct PendingRequest {
    seq: u64,
    command: Command,
    /// For a `stop` request, the sequence number of the stream to stop.
    stream_to_stop: Option<u64>,
    /// For a `join` request, the address to join.
    join_addr: Option<SocketAddr>,
}

/// A request for which the server keeps sending records. Open queries count as subscriptions too.
#[derive(Debug)]
pub(crate) enum Subscription {
    /// A stream of the node's events.
    Events(EventStream),
    /// A stream of the node's log lines.
    Monitor,
    /// The acks and responses to a query that this client has sent.
    Query(OutboundQuery),
}

/// The position of an event stream within the list of user events that its node has delivered.
#[derive(Debug, Default)]
pub(crate) struct EventStream {
    /// The subscription takes effect at some point between the request and its response. These are
    /// the numbers of events that the node had delivered at those two times, so the stream starts
    /// at an index between them.
    pub(crate) start_index_min: usize,
    /// `usize::MAX` until the response arrives.
    pub(crate) start_index_max: usize,
    /// The index of the next expected user event. `None` until the first record arrives.
    pub(crate) next_index: Option<usize>,
}

/// A query that the client has sent.
#[derive(Debug)]
pub(crate) struct OutboundQuery {
    name: String,
    timeout: Duration,
    /// The query's deadline, set once the server has accepted it.
    deadline: Option<Instant>,
    /// The names of the nodes that have acked and responded so far.
    acks: BTreeSet<String>,
    responses: BTreeSet<String>,
}

/// A decoded message that the caller must check against the state of the simulation.
#[derive(Debug)]
pub(crate) enum ServerMessage {
    Response {
        seq: u64,
        command: Command,
        error: String,
        body: Option<Value>,
    },
    UserEvent {
        seq: u64,
        ltime: u64,
        name: String,
    },
    /// An incoming query, to which the client may respond.
    Query {
        id: u64,
        name: String,
    },
    /// A query has completed with acks and responses from these nodes.
    QueryDone {
        name: String,
        timeout: Duration,
        acks: BTreeSet<String>,
        responses: BTreeSet<String>,
    },
}

/// What one attempt to decode a message from the read buffer produced.
enum DecodeOutcome {
    /// More bytes are needed.
    Incomplete,
    /// A record that the client has fully validated itself.
    Consumed,
    Message(ServerMessage),
}

/// A simulated RPC client, connected to one process. It performs no I/O: the caller moves bytes out
/// of `write_buffer` and into `receive_bytes`.
#[derive(Debug)]
pub(crate) struct SimClient {
    pub(crate) process_id: ProcessId,
    read_buffer: Vec<u8>,
    /// Encoded requests that the server has not read yet.
    pub(crate) write_buffer: Vec<u8>,
    pending_requests: VecDeque<PendingRequest>,
    /// The open subscriptions and queries, keyed by the sequence number of the request that opened
    /// them.
    pub(crate) subscriptions: BTreeMap<u64, Subscription>,
    next_seq: u64,
    /// Whether the client has stopped reading.
    pub(crate) is_stalled: bool,
    /// Whether the client has ever stopped reading, in which case records may have been dropped.
    pub(crate) has_ever_stalled: bool,
}

impl SimClient {
    /// Creates a client with its handshake already queued.
    pub(crate) fn new(process_id: ProcessId) -> Self {
        let mut client = Self {
            process_id,
            read_buffer: Vec::new(),
            write_buffer: Vec::new(),
            pending_requests: VecDeque::new(),
            subscriptions: BTreeMap::new(),
            next_seq: 0,
            is_stalled: false,
            has_ever_stalled: false,
        };
        client.send_request(
            Command::Handshake,
            Some(msgpack_map([("Version", 1.into())])),
        );
        client
    }

    /// Queues a request and returns its sequence number.
    pub(crate) fn send_request(&mut self, command: Command, body: Option<Value>) -> u64 {
        let seq = self.next_seq;
        self.next_seq += 1;
        let header = msgpack_map([("Command", command.name().into()), ("Seq", seq.into())]);
        for object in [Some(header), body].into_iter().flatten() {
            rmpv::encode::write_value(&mut self.write_buffer, &object)
                .expect("writing to a Vec cannot fail");
        }

        self.pending_requests.push_back(PendingRequest {
            seq,
            command,
            stream_to_stop: None,
            join_addr: None,
        });
        seq
    }

    /// Asks the node to join the member at `addr`.
    pub(crate) fn send_join(&mut self, addr: SocketAddr, replay: bool) {
        let body = msgpack_map([
            ("Existing", Value::Array(vec![addr.to_string().into()])),
            ("Replay", replay.into()),
        ]);
        self.send_request(Command::Join, Some(body));
        if let Some(request) = self.pending_requests.back_mut() {
            request.join_addr = Some(addr);
        }
    }

    /// Whether a request to join `addr` awaits its response.
    pub(crate) fn is_joining(&self, addr: SocketAddr) -> bool {
        let mut requests = self.pending_requests.iter();
        requests.any(|request| request.join_addr == Some(addr))
    }

    /// Subscribes to all events. `delivered_count` is the number of user events that the node has
    /// delivered so far, which is the lowest index at which the stream may start.
    pub(crate) fn subscribe(&mut self, delivered_count: usize) {
        let body = msgpack_map([("Type", "*".into())]);
        let seq = self.send_request(Command::Stream, Some(body));

        let stream = EventStream {
            start_index_min: delivered_count,
            start_index_max: usize::MAX,
            next_index: None,
        };
        self.subscriptions.insert(seq, Subscription::Events(stream));
    }

    /// Stops an event stream, if one is open.
    pub(crate) fn stop_stream(&mut self) {
        let event_stream_seq = |(seq, subscription): (&u64, &Subscription)| {
            matches!(subscription, Subscription::Events(_)).then_some(*seq)
        };
        if let Some(stream_seq) = self.subscriptions.iter().find_map(event_stream_seq) {
            self.send_request(
                Command::Stop,
                Some(msgpack_map([("Stop", stream_seq.into())])),
            );
            if let Some(request) = self.pending_requests.back_mut() {
                request.stream_to_stop = Some(stream_seq);
            }
        }
    }

    /// Subscribes to the node's log at the debug level.
    pub(crate) fn start_monitor(&mut self) {
        let body = msgpack_map([("LogLevel", "DEBUG".into())]);
        let seq = self.send_request(Command::Monitor, Some(body));
        self.subscriptions.insert(seq, Subscription::Monitor);
    }

    /// Queues a query that requests acks, and starts tracking its replies.
    pub(crate) fn send_query(&mut self, timeout: Duration, name: &str, relay_factor: u8) {
        let body = msgpack_map([
            ("Name", name.into()),
            ("RequestAck", true.into()),
            ("RelayFactor", relay_factor.into()),
            ("Timeout", (timeout.as_nanos() as u64).into()),
            ("Payload", Value::Binary(b"?".to_vec())),
        ]);
        let seq = self.send_request(Command::Query, Some(body));
        let query = OutboundQuery {
            name: name.to_owned(),
            timeout,
            deadline: None,
            acks: BTreeSet::new(),
            responses: BTreeSet::new(),
        };
        self.subscriptions.insert(seq, Subscription::Query(query));
    }

    /// Starts a query's timeout once the server has accepted the query.
    pub(crate) fn start_query_timeout(&mut self, now: Instant, seq: u64) {
        if let Some(Subscription::Query(query)) = self.subscriptions.get_mut(&seq) {
            query.deadline = Some(now + query.timeout);
        }
    }

    /// Number of requests without a response.
    pub(crate) fn pending_request_count(&self) -> usize {
        self.pending_requests.len()
    }

    /// Describes any request without a response, or else a query that is past its deadline. Queries
    /// are exempt if the client has stalled and the server has dropped records, because the `done`
    /// record may be among them.
    pub(crate) fn describe_unfinished_request(
        &self,
        now: Instant,
        dropped_count: u64,
    ) -> Option<String> {
        if let Some(request) = self.pending_requests.front() {
            return Some(format!("no response to {request:?}"));
        }
        if self.has_ever_stalled && dropped_count > 0 {
            return None;
        }
        self.subscriptions
            .values()
            .find_map(|subscription| match subscription {
                Subscription::Query(query)
                    if query.deadline.is_some_and(|deadline| deadline < now) =>
                {
                    Some(format!("the query {} is not done", query.name))
                }
                _ => None,
            })
    }

    /// Buffers bytes from the server for `poll_message`.
    pub(crate) fn receive_bytes(&mut self, bytes: &[u8]) {
        self.read_buffer.extend_from_slice(bytes);
    }

    /// Returns the next complete message that the caller must check. Other records are validated
    /// and skipped.
    pub(crate) fn poll_message(&mut self) -> Option<ServerMessage> {
        loop {
            match self.decode_message() {
                DecodeOutcome::Incomplete => return None,
                DecodeOutcome::Consumed => {}
                DecodeOutcome::Message(message) => return Some(message),
            }
        }
    }

    /// Returns the length of the MessagePack object at `offset` in the read buffer, or `None` if
    /// the object is incomplete.
    fn object_len_at(&self, offset: usize) -> Option<usize> {
        let unread = &self.read_buffer[offset..];
        let len = FrameScanner::new(OBJECT_BYTES_MAX).scan(unread);
        len.unwrap_or_else(|error| panic!("the server sent invalid MessagePack: {error}"))
    }

    /// Decodes the object at `offset` and returns it with its end offset, or `None` if the object
    /// is incomplete.
    fn decode_object_at(&self, offset: usize) -> Option<(Value, usize)> {
        let end = offset + self.object_len_at(offset)?;
        let object = rmpv::decode::read_value(&mut &self.read_buffer[offset..end])
            .expect("invalid MessagePack");
        Some((object, end))
    }

    /// Decodes one response or record, and removes it from the read buffer if it is complete.
    fn decode_message(&mut self) -> DecodeOutcome {
        let Some(header_len) = self.object_len_at(0) else {
            return DecodeOutcome::Incomplete;
        };
        let header: ResponseHeader<'_> = rmp_serde::from_slice(&self.read_buffer[..header_len])
            .expect("invalid response header");
        let seq = header.seq;
        let error = header.error.into_owned();
        // Responses arrive in order, so a header that does not match the oldest pending request
        // starts a record.
        let request = self
            .pending_requests
            .front()
            .filter(|request| request.seq == seq);
        let Some(command) = request.map(|request| request.command) else {
            assert_eq!(error, "", "a record must not carry an error");
            let Some((body, message_len)) = self.decode_object_at(header_len) else {
                return DecodeOutcome::Incomplete;
            };
            self.read_buffer.drain(..message_len);
            return self
                .handle_record(seq, &body)
                .map_or(DecodeOutcome::Consumed, DecodeOutcome::Message);
        };
        let mut body = None;
        let mut message_len = header_len;
        if command.response_has_body() {
            let Some((object, end)) = self.decode_object_at(header_len) else {
                return DecodeOutcome::Incomplete;
            };
            body = Some(object);
            message_len = end;
        }
        self.read_buffer.drain(..message_len);
        let stopped_stream = self
            .pending_requests
            .pop_front()
            .and_then(|request| request.stream_to_stop);
        if let Some(stopped_stream) = stopped_stream {
            self.subscriptions.remove(&stopped_stream);
        }
        if !error.is_empty() {
            self.subscriptions.remove(&seq);
        }
        DecodeOutcome::Message(ServerMessage::Response {
            seq,
            command,
            error,
            body,
        })
    }

    /// Validates a record against its subscription. Returns a message if the caller must check it
    /// further.
    fn handle_record(&mut self, seq: u64, body: &Value) -> Option<ServerMessage> {
        let pending_requests = &self.pending_requests;
        let subscription = self.subscriptions.get_mut(&seq).unwrap_or_else(|| {
            panic!("a record for {seq}, which is not open; pending {pending_requests:?}: {body}")
        });
        match subscription {
            Subscription::Events(_) => parse_event(seq, body),
            Subscription::Monitor => {
                assert_has_str_field(body, "Log");
                None
            }
            Subscription::Query(query) => {
                let from = str_field(body, "From").to_owned();
                let payload = match field(body, "Payload") {
                    Value::Nil => &[],
                    Value::Binary(bytes) => &bytes[..],
                    Value::String(text) => text.as_bytes(),
                    unexpected => panic!("invalid payload: {unexpected}"),
                };
                let name = &query.name;
                match str_field(body, "Type") {
                    "ack" => {
                        assert_eq!(payload, b"", "{name}");
                        assert!(query.acks.insert(from), "{name} acknowledged twice: {body}");
                    }
                    "response" => {
                        assert_eq!(payload, format!("{name} {from}").as_bytes(), "{name}");
                        assert!(
                            query.responses.insert(from),
                            "{name} responded twice: {body}"
                        );
                    }
                    "done" => {
                        let acks = std::mem::take(&mut query.acks);
                        let responses = std::mem::take(&mut query.responses);
                        let name = name.clone();
                        let timeout = query.timeout;
                        self.subscriptions.remove(&seq);
                        return Some(ServerMessage::QueryDone {
                            name,
                            timeout,
                            acks,
                            responses,
                        });
                    }
                    unexpected => panic!("unknown query record type: {unexpected}"),
                }
                None
            }
        }
    }
}

/// Validates an event record. Returns user events and queries; member events are only checked for
/// their required fields.
fn parse_event(seq: u64, body: &Value) -> Option<ServerMessage> {
    let ltime = || field(body, "LTime").as_u64().expect("a Lamport time");
    match str_field(body, "Event") {
        "user" => Some(ServerMessage::UserEvent {
            seq,
            ltime: ltime(),
            name: str_field(body, "Name").to_owned(),
        }),
        "query" => {
            assert!(field(body, "LTime").is_u64(), "no Lamport time in {body}");
            let id = field(body, "ID").as_u64().expect("an ID");
            let name = str_field(body, "Name").to_owned();
            Some(ServerMessage::Query { id, name })
        }
        "member-join" | "member-leave" | "member-failed" | "member-update" | "member-reap" => {
            let members = field(body, "Members").as_array().expect("a list");
            assert!(!members.is_empty(), "a member event without members");
            for member in members {
                assert_has_str_field(member, "Name");
                assert_has_str_field(member, "Status");
            }
            None
        }
        unexpected => panic!("unknown event type: {unexpected}"),
    }
}
