//! Request framing and decoding.

use log::error;
use rmp_serde::decode::Error;
use serde::Deserialize;

use super::Rpc;
use super::wrong_protocol::WrongProtocol;
use crate::cluster::Cluster;
use crate::sessions::{Expect, QUICK_BYTES_MAX, RequestId, SessionId, Sessions};
use crate::util::msgpack;
use crate::wire::rpc::{Command, RequestHeader};

impl Rpc {
    /// Handles the request at the start of `input`, or just its header or body if only that is available. Returns the number of
    /// bytes consumed, or `None` if the input is incomplete or the client has to wait.
    #[inline]
    pub(crate) fn handle_part<C: Cluster>(
        &mut self,
        sessions: &mut Sessions,
        cluster: &mut C,
        id: SessionId,
        input: &[u8],
    ) -> Option<usize> {
        let session = sessions.connections.get_mut(id)?;
        if session.expect != Expect::Header || session.scanner.is_some() {
            return self.handle_object(sessions, cluster, id, input);
        }
        let Some((header, length)) = RequestHeader::read_usual(input) else {
            return self.handle_object(sessions, cluster, id, input);
        };
        self.handle_header(sessions, cluster, id, &header);
        let body = input.get(length..).filter(|body| !body.is_empty());
        let expects_body = sessions.connections.get(id).is_some_and(
            |session| matches!(session.expect, Expect::Body { command, .. } if command.request_has_body()),
        );
        let body = body.filter(|_| expects_body);
        let taken = body.and_then(|body| self.handle_object(sessions, cluster, id, body));
        Some(length + taken.unwrap_or_default())
    }

    /// Handles the header or body at the start of `input`.
    fn handle_object<C: Cluster>(
        &mut self,
        sessions: &mut Sessions,
        cluster: &mut C,
        id: SessionId,
        input: &[u8],
    ) -> Option<usize> {
        let expected = sessions.connections.get(id)?.expect;
        let part = match expected {
            Expect::Header => "header",
            Expect::SkippedBody | Expect::Body { .. } => "body",
        };
        let length = match expected {
            // A deferred request without a body.
            Expect::Body { command, .. } if !command.request_has_body() => Ok(Some(0)),
            _ => sessions.connections.next_frame(id, input),
        };
        let length = match length {
            Ok(length) => length?,
            Err(error) => {
                Self::refuse(
                    sessions,
                    id,
                    format_args!("failed to decode request {part}: {error}"),
                );
                return None;
            }
        };
        let object = input.get(..length)?;
        if let Expect::Body { command, seq } = expected {
            let asker = RequestId { session: id, seq };
            if command == Command::MembersFiltered
                && Self::send_cached_list(sessions, cluster, asker, object)
            {
                sessions.connections.get_mut(id)?.expect = Expect::Header;
                return Some(length);
            }
            if self.must_defer_request(sessions, cluster, id, command, object)
                || (command == Command::MembersFiltered || is_long(object))
                    && sessions.defer_to_slow_queue(id)
            {
                return None;
            }
        }
        sessions.connections.get_mut(id)?.expect = Expect::Header;
        let handled = match expected {
            Expect::Body { command, seq } => {
                let asker = RequestId { session: id, seq };
                let done = self.carry_out(sessions, cluster, asker, command, object);
                if matches!(done, Ok(Progress::Waits)) {
                    sessions.connections.get_mut(id)?.expect = expected;
                    return None;
                }
                done.map(drop)
            }
            Expect::Header | Expect::SkippedBody => {
                decode(object).map(|header: RequestHeader<'_>| {
                    // A client that sees the error early may send its next request instead of the body.
                    if expected == Expect::Header || !header.command.is_empty() {
                        self.handle_header(sessions, cluster, id, &header);
                    }
                })
            }
        };
        if let Err(error) = handled {
            match WrongProtocol::detect(input).filter(|_| expected == Expect::Header) {
                Some(protocol) => {
                    if let Some(response) = protocol.response() {
                        let write = |out: &mut Vec<u8>| out.extend_from_slice(response.as_bytes());
                        sessions.connections.append(id, write);
                    }
                    // The line starts like Serf's, which log monitors match.
                    Self::refuse(
                        sessions,
                        id,
                        format_args!("failed to decode request header: {protocol}"),
                    );
                }
                None => Self::refuse(
                    sessions,
                    id,
                    format_args!("failed to decode request {part}: {error}"),
                ),
            }
        }
        Some(length)
    }

    /// Whether a request must be deferred because of backpressure or the memory budget.
    pub(super) fn must_defer_request<C: Cluster>(
        &mut self,
        sessions: &mut Sessions,
        cluster: &C,
        id: SessionId,
        command: Command,
        body: &[u8],
    ) -> bool {
        match command {
            Command::Event => {
                sessions
                    .connections
                    .set_cluster_has_capacity(cluster.has_room_for_event());
                self.must_wait(sessions, id)
            }
            Command::Members | Command::MembersFiltered => {
                let selects = command == Command::MembersFiltered;
                sessions.must_wait_to_list(cluster, id, body, selects)
            }
            _ => false,
        }
    }

    /// Disconnects a client because of a protocol error.
    fn refuse(sessions: &mut Sessions, id: SessionId, why: std::fmt::Arguments<'_>) {
        if let Some(session) = sessions.connections.get(id) {
            let peer = session.peer;
            error!(client = id.number(); "agent.ipc: {why}; closing client {peer}");
            sessions.connections.counters.bad_requests += 1;
            sessions.connections.finish(id);
        }
    }
}

/// The result of attempting to execute a request.
pub(super) enum Progress {
    Done,
    /// The request is expensive and was deferred behind all clients' cheap requests.
    Waits,
}

/// Whether a request is large enough to be treated as expensive.
pub(super) const fn is_long(body: &[u8]) -> bool {
    body.len() > QUICK_BYTES_MAX
}

/// Decodes a complete object. Nil decodes as an object with all fields at their defaults.
pub(super) fn decode<'a, T: Deserialize<'a> + Default>(object: &'a [u8]) -> Result<T, Error> {
    match object {
        [0xc0] => Ok(T::default()),
        _ => msgpack::decode(object),
    }
}
