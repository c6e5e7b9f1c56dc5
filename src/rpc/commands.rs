//! Execution of RPC commands and encoding of their responses.
//!
//! Error messages and the order of checks match Serf's (`cmd/serf/command/agent/ipc.go`), because clients depend on them. If a
//! command's response has a body, its error response has one too, because clients wait for the body.

use std::fmt;
use std::time::Duration;

use log::warn;
use rmp_serde::decode::Error;

use super::Rpc;
use super::requests::{Progress, decode, is_long};
use crate::cluster::Cluster;
use crate::model;
use crate::model::agent_error::{
    AUTH_INVALID, AUTH_REQUIRED, HANDSHAKE_REQUIRED, UNKNOWN_LOG_LEVEL, UNSUPPORTED_COMMAND,
};
use crate::model::{
    ClusterError, EventFilter, KeyOperation, KeyReport, Operation, Outcome, StatValue,
};
use crate::sessions::subscriptions::StreamError;
use crate::sessions::{Access, Body, Expect, KeyCheck, RequestId, SECTIONS, SessionId, Sessions};
use crate::util::log_ring::level_of;
use crate::util::sort;
use crate::wire::encode::{push_error_header, push_header};
use crate::wire::rpc::{
    AuthRequest, Command, CoordinateRequest, CoordinateResponse, EventRequest, ForceLeaveRequest,
    HandshakeRequest, JoinRequest, JoinResponse, KeyRequest, KeyResponse, KeyringsInfo,
    LeaveResponseHeader, MonitorRequest, PROTOCOL_VERSION, Pairs, QueryRequest, RequestHeader,
    RespondRequest, StopRequest, StreamRequest, TagsRequest, Text, push,
};

const OUTCOMES_NEED_EXTENDED: &str = "Outcomes requires Extended: true in the handshake";
/// Typical size of a `stats` response, in bytes.
const STATS_BYTES: usize = 4096;
/// The MessagePack marker of a string of up to 31 bytes, whose low bits hold the length.
const FIXSTR: u8 = 0xa0;

impl Rpc {
    /// Handles a request header, and executes the request if the command takes no body.
    pub(super) fn handle_header<C: Cluster>(
        &mut self,
        sessions: &mut Sessions,
        cluster: &mut C,
        id: SessionId,
        header: &RequestHeader<'_>,
    ) {
        let Some(session) = sessions.connections.get_mut(id) else {
            return;
        };
        let (seq, peer) = (header.seq, session.peer);
        let asker = RequestId { session: id, seq };
        let command = Command::from_name(&header.command);
        match session.access {
            Access::AwaitHandshake if command != Some(Command::Handshake) => {
                return Self::end_with(sessions, asker, HANDSHAKE_REQUIRED);
            }
            Access::AwaitAuth if !matches!(command, Some(Command::Auth | Command::Handshake)) => {
                warn!(client = id.number(); "agent.ipc: Client sending commands before auth: {peer}");
                if command.is_some_and(Command::request_has_body) {
                    session.expect = Expect::SkippedBody;
                }
                return Self::answer(sessions, asker, Err(AUTH_REQUIRED));
            }
            Access::AwaitHandshake | Access::AwaitAuth | Access::Granted => {}
        }
        let Some(command) = command else {
            let name = &*header.command;
            warn!(client = id.number(); "agent.ipc: Closing client {peer}: command '{name}' not recognized");
            return Self::end_with(sessions, asker, UNSUPPORTED_COMMAND);
        };
        if command.request_has_body() {
            session.expect = Expect::Body { command, seq };
        }
        sessions.connections.counters.requests += 1;
        if command != Command::Stats {
            self.stats = None;
        }
        if command.request_has_body() {
            return;
        }
        if command == Command::Members && Self::send_cached_list(sessions, cluster, asker, &[]) {
            return;
        }
        if self.must_defer_request(sessions, cluster, id, command, &[]) {
            if let Some(session) = sessions.connections.get_mut(id) {
                session.expect = Expect::Body { command, seq };
            }
            return;
        }
        // This cannot fail, because there is no body to decode.
        let _ = self.carry_out(sessions, cluster, asker, command, &[]);
    }

    /// Decodes and executes a request, unless it is deferred to the slow queue.
    pub(super) fn carry_out<C: Cluster>(
        &mut self,
        sessions: &mut Sessions,
        cluster: &mut C,
        asker: RequestId,
        command: Command,
        body: &[u8],
    ) -> Result<Progress, Error> {
        let key = |operation: fn(String) -> KeyOperation| {
            let key = decode(body).map(|KeyRequest { key }| key.into_owned());
            key.map(|key| Operation::Key(operation(key)))
        };
        match command {
            Command::Handshake => Self::handshake(sessions, asker, &decode(body)?),
            Command::Auth => {
                let AuthRequest { auth_key } = decode(body)?;
                match sessions.check_key(asker.session, auth_key.0) {
                    KeyCheck::Right => Self::grant(sessions, asker),
                    KeyCheck::Wrong => Self::answer(sessions, asker, Err(AUTH_INVALID)),
                    KeyCheck::TooMany => Self::end_with(sessions, asker, AUTH_INVALID),
                }
            }
            Command::Members => Self::list_members(sessions, cluster, asker, body, None),
            Command::MembersFiltered => {
                Self::list_members(sessions, cluster, asker, body, Some(&decode(body)?));
            }
            Command::Stream => self.stream(sessions, asker, &decode(body)?),
            Command::Monitor => self.monitor(sessions, asker, &decode(body)?),
            Command::Stop => {
                let StopRequest { stop } = decode(body)?;
                self.stop(sessions, RequestId { seq: stop, ..asker });
                Self::answer::<&str>(sessions, asker, Ok(()));
            }
            Command::Stats => self.show_stats(sessions, cluster, asker),
            Command::GetCoordinate => {
                let CoordinateRequest { node } = decode(body)?;
                let body = CoordinateResponse::from(cluster.coordinate(&node));
                sessions.connections.respond(asker, |out| push(out, &body));
            }
            Command::Event => {
                let request: EventRequest<'_> = decode(body)?;
                let (payload, coalesce) = (request.payload.bytes(), request.coalesce);
                let result = sessions.send_event(cluster, &request.name, payload, coalesce);
                Self::answer(sessions, asker, result);
            }
            Command::Query => {
                let request: QueryRequest<'_> = decode(body)?;
                let session = sessions.connections.get(asker.session);
                if request.outcomes && !session.is_some_and(|session| session.is_extended) {
                    Self::answer(sessions, asker, Err(OUTCOMES_NEED_EXTENDED));
                    return Ok(Progress::Done);
                }
                // A large request has already been through the slow queue before being decoded.
                if (request.outcomes || !request.filter_tags.is_empty())
                    && !is_long(body)
                    && sessions.defer_to_slow_queue(asker.session)
                {
                    return Ok(Progress::Waits);
                }
                let result = sessions.ask(cluster, asker, to_query(request));
                Self::answer(sessions, asker, result);
            }
            Command::Respond => {
                let RespondRequest { id, payload } = decode(body)?;
                let now = sessions.connections.now;
                let result = match sessions.queries.received(now, asker.session, id) {
                    Some(query) => cluster.respond(now, query, payload.bytes()),
                    None => Err(ClusterError::UnknownQuery),
                };
                Self::answer(sessions, asker, result);
            }
            Command::ForceLeave => {
                let ForceLeaveRequest { node, prune } = decode(body)?;
                let node = node.into_owned();
                sessions.start(cluster, asker, Operation::ForceLeave { node, prune });
            }
            Command::Join => {
                let JoinRequest { existing, replay } = decode(body)?;
                let addresses = existing.into_iter().map(Text::into_owned).collect();
                sessions.start(cluster, asker, Operation::Join { addresses, replay });
            }
            Command::Leave => sessions.start(cluster, asker, Operation::Leave),
            Command::InstallKey => sessions.start(cluster, asker, key(KeyOperation::Install)?),
            Command::UseKey => sessions.start(cluster, asker, key(KeyOperation::Use)?),
            Command::RemoveKey => sessions.start(cluster, asker, key(KeyOperation::Remove)?),
            Command::ListKeys => sessions.start(cluster, asker, Operation::Key(KeyOperation::List)),
            Command::Tags => {
                let tags = changed_tags(cluster, &decode(body)?);
                sessions.start(cluster, asker, Operation::SetTags(tags));
            }
        }
        Ok(Progress::Done)
    }

    /// Responds with an error and closes the connection.
    fn end_with(sessions: &mut Sessions, asker: RequestId, error: impl fmt::Display) {
        sessions.connections.respond_error(asker, error);
        sessions.connections.finish(asker.session);
    }

    /// Sends a success or error response without a body.
    fn answer<E: fmt::Display>(sessions: &mut Sessions, asker: RequestId, result: Result<(), E>) {
        match result {
            Ok(()) => sessions.connections.respond(asker, |_| {}),
            Err(error) => sessions.connections.respond_error(asker, error),
        }
    }

    fn handshake(sessions: &mut Sessions, asker: RequestId, request: &HandshakeRequest) {
        let Some(session) = sessions.connections.get_mut(asker.session) else {
            return;
        };
        session.is_extended = request.extended;
        if request.version != PROTOCOL_VERSION {
            Self::answer(sessions, asker, Err("Unsupported IPC version"));
        } else if session.access != Access::AwaitHandshake {
            Self::answer(sessions, asker, Err("Handshake already performed"));
        } else if sessions.config.auth_key.is_some() {
            session.access = Access::AwaitAuth;
            Self::answer::<&str>(sessions, asker, Ok(()));
        } else {
            Self::grant(sessions, asker);
        }
    }

    /// Grants access to all commands, unless the client limit has been reached. This is idempotent.
    fn grant(sessions: &mut Sessions, asker: RequestId) {
        match sessions.connections.grant(asker.session) {
            Ok(()) => Self::answer::<&str>(sessions, asker, Ok(())),
            Err(error) => Self::end_with(sessions, asker, error),
        }
    }

    /// Responds from the member list cache if it holds a single-part response. Returns whether it did.
    pub(super) fn send_cached_list<C: Cluster>(
        sessions: &mut Sessions,
        cluster: &C,
        asker: RequestId,
        asked: &[u8],
    ) -> bool {
        let Some(answer) = sessions.lists.answers.whole(cluster, asked) else {
            return false;
        };
        sessions
            .connections
            .respond(asker, |out| out.extend_from_slice(answer));
        true
    }

    fn show_stats<C: Cluster>(&mut self, sessions: &mut Sessions, cluster: &C, asker: RequestId) {
        let now = sessions.now();
        // Consecutive `stats` requests within one event loop iteration share a response.
        let known = self.stats.take().filter(|(moment, _)| *moment == now);
        let (_, body) = known.unwrap_or_else(|| (now, encode_stats(sessions, cluster)));
        sessions
            .connections
            .respond(asker, |out| out.extend_from_slice(&body));
        self.stats = Some((now, body));
    }

    fn stream(&mut self, sessions: &mut Sessions, asker: RequestId, request: &StreamRequest<'_>) {
        let filters = &*request.r#type;
        // Check the count before parsing, so that an arbitrarily long list is cheap to reject.
        let limit = sessions.config.filters_max;
        if filters.split(',').nth(limit).is_some() {
            return Self::answer(sessions, asker, Err(StreamError::TooManyFilters { limit }));
        }
        let Ok(filters) = EventFilter::parse_list(filters) else {
            return Self::answer(sessions, asker, Err("Invalid event filter"));
        };
        self.end_burst(sessions);
        let opened = sessions.subscriptions.open(asker, filters, limit);
        Self::answer(sessions, asker, opened);
    }

    fn monitor(&mut self, sessions: &mut Sessions, asker: RequestId, request: &MonitorRequest<'_>) {
        let Some(level) = level_of(&request.log_level) else {
            let level = request.log_level.to_uppercase();
            return Self::answer(
                sessions,
                asker,
                Err(format_args!("{UNKNOWN_LOG_LEVEL}: {level}")),
            );
        };
        if self.monitors.seq_of(asker.session).is_some() {
            return Self::answer(sessions, asker, Err("Monitor already exists"));
        }
        Self::answer::<&str>(sessions, asker, Ok(()));
        self.open_monitor(sessions, asker, level);
    }
}

/// Encodes the body of a `stats` response.
fn encode_stats<C: Cluster>(sessions: &Sessions, cluster: &C) -> Vec<u8> {
    let mut out = Vec::with_capacity(STATS_BYTES);
    // Here and below, writing to a `Vec` cannot fail.
    let _ = rmp::encode::write_map_len(&mut out, SECTIONS.len() as u32);
    for name in SECTIONS {
        push_str(&mut out, name);
        // The entry count is not known yet. Reserve a one-byte header, which is enough for most sections.
        let (header_at, mut count) = (out.len(), 0);
        out.push(0);
        sessions.show_section(cluster, name, &mut |key, value| {
            count += 1;
            push_str(&mut out, key);
            match value {
                // Most counters are zero.
                StatValue::Count(digit @ 0..10) => {
                    out.extend_from_slice(&[FIXSTR | 1, b'0' + digit as u8]);
                }
                StatValue::Count(count) => push_str(&mut out, itoa::Buffer::new().format(count)),
                StatValue::Flag(flag) => push_str(&mut out, if flag { "true" } else { "false" }),
                StatValue::Text(text) => push_str(&mut out, text),
            }
        });
        if count < 16 {
            out[header_at] = rmp::Marker::FixMap(count as u8).to_u8();
        } else {
            let mut header = Vec::new();
            let _ = rmp::encode::write_map_len(&mut header, count);
            out.splice(header_at..=header_at, header);
        }
    }
    out
}

/// Appends a MessagePack string. `stats` contains about 300 short strings, for which rmp's generic writer is several times
/// slower.
fn push_str(out: &mut Vec<u8>, text: &str) {
    if text.len() < 32 {
        out.push(FIXSTR | text.len() as u8);
        out.extend_from_slice(text.as_bytes());
    } else {
        let _ = rmp::encode::write_str(out, text);
    }
}

/// Returns the local node's tags with the requested changes applied. A tag that is both set and deleted ends up set.
fn changed_tags<C: Cluster>(cluster: &C, request: &TagsRequest<'_>) -> model::Tags {
    let deleted = request.delete_tags.iter().map(|tag| &**tag);
    let set = request.tags.iter();
    let set = set.map(|(tag, value)| (&**tag, &**value));
    cluster.local().tags.changed(deleted, set)
}

fn to_query(request: QueryRequest<'_>) -> model::QueryRequest {
    let nodes = request.filter_nodes.into_iter();
    let tags = request.filter_tags.into_iter();
    model::QueryRequest {
        name: request.name.into_owned(),
        payload: request.payload.0.as_deref().map(<[u8]>::to_vec),
        filter_nodes: nodes.map(Text::into_owned).collect(),
        filter_tags: tags
            .map(|(tag, regex)| (tag.into_owned(), regex.into_owned()))
            .collect(),
        request_ack: request.request_ack,
        request_outcomes: request.outcomes,
        relay_factor: request.relay_factor,
        timeout: match request.timeout {
            0 => None,
            // With a negative timeout, the query expires immediately.
            nanos => Some(Duration::from_nanos(
                u64::try_from(nanos).unwrap_or_default(),
            )),
        },
    }
}

impl Rpc {
    /// Sends the response for a completed operation.
    pub(super) fn end_operation(
        sessions: &mut Sessions,
        asker: RequestId,
        body: Body,
        outcome: &Outcome,
    ) {
        let RequestId { session: id, seq } = asker;
        let error = match outcome {
            Outcome::Done(Ok(())) | Outcome::Left | Outcome::LeftUnconfirmed { .. } => None,
            Outcome::Done(Err(error)) => Some(error.to_string()),
            Outcome::Joined { failures, .. } => failures.as_ref().map(ToString::to_string),
            Outcome::Keys { error, .. } => error.as_ref().map(ToString::to_string),
        };
        let session = sessions.connections.get(id);
        let is_extended = session.is_some_and(|session| session.is_extended);
        sessions.connections.append(id, |out| {
            match (error, outcome) {
                (Some(error), _) => push_error_header(out, seq, &error),
                // Not an error, because the node has left, and scripts that stop an agent must not fail.
                (None, &Outcome::LeftUnconfirmed { events }) if is_extended => {
                    let header = LeaveResponseHeader {
                        error: Text::default(),
                        seq,
                        unconfirmed_events: events,
                    };
                    push(out, &header);
                }
                (None, _) => push_header(out, seq),
            }
            match (body, outcome) {
                (Body::None, _) => {}
                (Body::Join, Outcome::Joined { count, .. }) => {
                    let num = i32::try_from(*count).unwrap_or(i32::MAX);
                    push(out, &JoinResponse { num });
                }
                (Body::Join, _) => push(out, &JoinResponse::default()),
                (Body::Keys, Outcome::Keys { report, .. }) => {
                    push(out, &key_response(report, is_extended));
                }
                (Body::Keys, _) => push(out, &KeyResponse::default()),
            }
        });
        sessions.connections.resume(id);
    }
}

fn key_response(report: &KeyReport, is_extended: bool) -> KeyResponse<'_> {
    fn counts(keys: &[(String, u64)]) -> Pairs<'_, u64> {
        let keys = keys.iter();
        sort::collect(keys.map(|(key, count)| (Text::new(key), *count)))
    }
    let messages = report.messages.iter();
    let not_persisted = report.not_persisted.iter();
    KeyResponse {
        keys: report.keys.as_deref().map(counts),
        rings: is_extended.then(|| KeyringsInfo {
            primary: counts(&report.primary_keys),
            persisted: report.persisted,
            not_persisted: not_persisted.map(|name| Text::new(name)).collect(),
        }),
        messages: sort::collect(messages.map(|(node, text)| (Text::new(node), Text::new(text)))),
        num_err: report.errors,
        num_nodes: report.nodes,
        num_resp: report.responses,
    }
}
