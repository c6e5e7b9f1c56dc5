//! How a worker handles what the agents send: responses, query records, incoming queries, events
//! and log lines.

use std::time::Duration;

use mio::event::Event;
use rand::RngExt;
use rustix::net::sockopt::set_socket_linger;

use super::Worker;
use crate::client::{AgentErrorKind, ClientError, Result, decode, is_error_without_body};
use crate::tools::bench::connection::{ClientState, ConnectionRole, InFlightCommand, OpenQuery};
use crate::tools::bench::messages::{
    CommandTemplate, ParsedHeader, object_len, parse_event, parse_header,
};
use crate::tools::bench::plan::Workload;
use crate::tools::bench::recorder::SampleKind;
use crate::tools::bench::sequence::ArrivalOrder;
use crate::tools::bench::warning::OpenQueryLimit;
use crate::wire::rpc::{QueryEventRecord, QueryRecord};

/// If the agent rejects this many commands before it accepts any, the plan is at fault and the run
/// is aborted.
const ERRORS_BEFORE_SUCCESS_MAX: u64 = 100;
/// The `Seq` of every `respond` command, which lets a responder tell the results of these commands
/// from incoming queries.
const RESPOND_SEQ: u32 = 0;

impl Worker<'_> {
    /// Reads a ready socket until it is empty, and refills the slots that the responses have freed.
    pub(super) fn handle_socket_ready(&mut self, event: &Event, scratch: &mut [u8]) -> Result<()> {
        let token = event.token().0;
        let connection = &mut self.connections[token];
        if connection.is_connecting()
            && let ConnectionRole::Client(client) = &connection.role
        {
            connection.check_connect(self.context.endpoints.for_client(client.index))?;
            // The agent sends nothing before the handshake, so there is nothing to read yet.
            return connection.flush();
        }
        loop {
            let bytes_read = match self.connections[token].read(scratch) {
                // The `idle` workload measures whether the agent keeps connections open, so a
                // closed one is a loss.
                Err(_) if self.context.plan.has_workload(Workload::Idle) => {
                    self.connections[token].socket = None;
                    self.recorder.counters.lost += 1;
                    return Ok(());
                }
                read_result => read_result?,
            };
            self.recorder.counters.received_bytes += bytes_read as u64;
            let now = self.handle_received_bytes(token, &scratch[..bytes_read])?;
            self.recorder.busy_nanos = now.saturating_sub(self.idle_nanos);
            self.send_due_commands(now)?;
            self.connections[token].flush()?;
            // A short read means that the socket is drained. Stopping here saves a system call that
            // would return `WouldBlock`. The end of the stream, however, gets no further event.
            if bytes_read == 0 || (bytes_read < scratch.len() && !event.is_read_closed()) {
                return Ok(());
            }
        }
    }

    /// Handles all complete messages and buffers an incomplete remainder. Returns the time at which
    /// the bytes arrived.
    pub(super) fn handle_received_bytes(&mut self, token: usize, bytes: &[u8]) -> Result<u64> {
        let now = self.now();
        self.advance_intervals(now);
        let mut buffered = std::mem::take(&mut self.connections[token].read_buffer);
        if buffered.is_empty() {
            let consumed_len = self.handle_messages(now, token, bytes)?;
            buffered.extend_from_slice(&bytes[consumed_len..]);
        } else {
            buffered.extend_from_slice(bytes);
            let consumed_len = self.handle_messages(now, token, &buffered)?;
            buffered.drain(..consumed_len);
        }
        self.connections[token].read_buffer = buffered;
        Ok(now)
    }

    /// Handles the complete messages at the start of `bytes`, and returns their total length.
    fn handle_messages(&mut self, now: u64, token: usize, bytes: &[u8]) -> Result<usize> {
        let mut remaining = bytes;
        while !remaining.is_empty()
            && let Some(header) = parse_header(remaining)?
        {
            let body = remaining.get(header.encoded_len..).unwrap_or_default();
            let body_len = match self.connections[token].role {
                ConnectionRole::Client(_) => self.handle_response(now, token, header, body)?,
                ConnectionRole::Subscriber(_) => self.handle_event(now, token, body)?,
                // This is the result of a `respond` command, which has no body. An error can be
                // ignored, because the querying client counts a late response as lost.
                ConnectionRole::Responder if header.seq == u64::from(RESPOND_SEQ) => Some(0),
                ConnectionRole::Responder => self.handle_query(token, body)?,
                ConnectionRole::Monitor => {
                    let body_len = object_len(body)?;
                    if body_len.is_some() {
                        self.recorder.counters.log_lines += 1;
                    }
                    body_len
                }
                ConnectionRole::Idle => object_len(body)?,
            };
            let Some(body_len) = body_len else { break };
            remaining = body.get(body_len..).unwrap_or_default();
        }
        Ok(bytes.len() - remaining.len())
    }

    /// Handles the response to one of a client's commands, or a record that belongs to one of its
    /// open queries.
    ///
    /// Like the other message handlers, this returns the length of the message body. If the body is
    /// incomplete, it returns `None` and has no effect.
    fn handle_response(
        &mut self,
        now: u64,
        token: usize,
        header: ParsedHeader,
        body: &[u8],
    ) -> Result<Option<usize>> {
        let connection = &mut self.connections[token];
        let ConnectionRole::Client(client) = &mut connection.role else {
            return Ok(None);
        };
        let oldest = client.in_flight.front().copied();
        let oldest = oldest.filter(|command| u64::from(command.seq) == header.seq);
        let Some(command) = oldest.or_else(|| client.member_requests.get(&header.seq).copied())
        else {
            return self.handle_query_record(now, token, header.seq, body);
        };
        let codec = &mut self.codecs[command.workload_index];
        // Without a join address, the `join` workload targets a closed port on purpose.
        let is_failure_expected =
            codec.workload == Workload::Join && self.context.plan.join_address.is_none();
        let error = match header.error {
            Some(message) if is_error_without_body(&message) => {
                return Err(ClientError::Agent { message });
            }
            Some(message) if is_failure_expected && !is_denial(&message) => None,
            error => error,
        };
        let Some(body_len) = codec.scan_body(body)? else {
            return Ok(None);
        };
        if oldest.is_some() {
            client.in_flight.pop_front();
        } else {
            client.member_requests.remove(&header.seq);
        }
        let accepted_at_nanos = match codec.workload {
            // The response to a request waits for the member, and that to the last tag change for
            // its broadcast. Neither means that the agent has fallen behind the schedule.
            Workload::Request => command.sent_at_nanos,
            Workload::Tags if client.in_flight.is_empty() => command.sent_at_nanos,
            _ => now,
        };
        let is_stamped = self.stamped_workload_index == Some(command.workload_index);
        if is_stamped {
            record_event_ack(client, error.is_some());
        }
        if codec.workload == Workload::Connect
            && let Some(socket) = connection.socket.take()
        {
            // A zero linger time closes the socket with a reset, which frees the port immediately
            // instead of leaving it in `TIME_WAIT`.
            let _ = set_socket_linger(&socket, Some(Duration::ZERO));
        }
        if let Some(error) = error {
            if codec.workload == Workload::Query && self.recorder.open_query_limit.is_none() {
                self.recorder.open_query_limit =
                    OpenQueryLimit::from_error(&error, client.open_queries.len());
            }
            self.handle_rejection(now, token, error)?;
            return Ok(Some(body_len));
        }
        self.recorder.record_acceptance(accepted_at_nanos);
        if codec.workload == Workload::Query {
            let query = OpenQuery {
                command,
                responders: Vec::new(),
            };
            client.open_queries.insert(header.seq, query);
        } else if is_stamped {
            // No latency is recorded here, because a stamped event's latency is measured at its
            // subscribers.
            self.accepted_event_count += 1;
            self.recorder
                .record(now, command.workload_index, SampleKind::Completed, None, 1);
            self.recorder
                .record_round_trip(now.saturating_sub(command.sent_at_nanos));
            self.release_slot(now, token);
        } else {
            self.complete_command(now, token, command);
        }
        Ok(Some(body_len))
    }

    /// Counts a rejected command and frees its slot. Fails the run if the agent has rejected
    /// `ERRORS_BEFORE_SUCCESS_MAX` commands without accepting any.
    fn handle_rejection(&mut self, now: u64, token: usize, error: String) -> Result<()> {
        let recorder = &mut self.recorder;
        recorder.counters.errors += 1;
        let first_error = recorder.first_error.get_or_insert(error);
        if recorder.all_samples.completed_count == 0
            && recorder.counters.errors >= ERRORS_BEFORE_SUCCESS_MAX
        {
            return Err(ClientError::Agent {
                message: first_error.clone(),
            });
        }
        self.release_slot(now, token);
        Ok(())
    }

    /// Records a successful command and frees its slot.
    fn complete_command(&mut self, now: u64, token: usize, command: InFlightCommand) {
        let recorder = &mut self.recorder;
        let due_at_nanos = Some(command.due_at_nanos);
        recorder.record(
            now,
            command.workload_index,
            SampleKind::Completed,
            due_at_nanos,
            1,
        );
        let service_nanos = now.saturating_sub(command.sent_at_nanos);
        recorder.record_service_time(service_nanos);
        recorder.record_round_trip(service_nanos);
        self.release_slot(now, token);
    }

    /// Handles a record of an open query: a node's response, or the `done` record that closes the
    /// query.
    ///
    /// The query completes once every listening agent has responded. Responses still missing at
    /// `done` count as lost.
    fn handle_query_record(
        &mut self,
        now: u64,
        token: usize,
        seq: u64,
        body: &[u8],
    ) -> Result<Option<usize>> {
        let responder_count = self.context.plan.listening_agents().len();
        let ConnectionRole::Client(client) = &mut self.connections[token].role else {
            return Ok(None);
        };
        if !self.context.plan.has_workload(Workload::Query) {
            let message =
                format!("a response with Seq {seq}, which is not the oldest open command");
            return Err(ClientError::Protocol { reason: message });
        }
        let Some(body_len) = object_len(body)? else {
            return Ok(None);
        };
        let record: QueryRecord<'_> = decode(body)?;
        let Some(query) = client.open_queries.get_mut(&seq) else {
            return Ok(Some(body_len));
        };
        match &*record.r#type {
            // Any member responds if it has a handler for all events that prints something.
            "response" if !self.context.responder_names.contains(&*record.from) => {}
            "response" if query.responders.iter().any(|name| *name == *record.from) => {
                self.recorder.counters.duplicates += 1;
            }
            "response" => {
                query.responders.push(record.from.into_owned());
                if query.responders.len() == responder_count {
                    let command = query.command;
                    self.complete_command(now, token, command);
                }
            }
            "done" => {
                let missing_count = responder_count.saturating_sub(query.responders.len());
                client.open_queries.remove(&seq);
                if missing_count > 0 {
                    self.recorder.counters.lost += missing_count as u64;
                    self.release_slot(now, token);
                }
            }
            _ => {}
        }
        Ok(Some(body_len))
    }

    /// Handles a query that has reached a responder connection by queuing a `respond` command.
    fn handle_query(&mut self, token: usize, body: &[u8]) -> Result<Option<usize>> {
        let body_len = object_len(body)?;
        if body_len.is_some() {
            let QueryEventRecord { id, .. } = decode(body)?;
            self.content_rng.fill(&mut self.response_payload[..]);
            let buffer = &mut self.connections[token].write_buffer;
            CommandTemplate::respond(id, &self.response_payload).push_to(RESPOND_SEQ, buffer);
        }
        Ok(body_len)
    }

    /// Handles a record that has reached a subscriber. Events of other runs are ignored.
    fn handle_event(&mut self, now: u64, token: usize, body: &[u8]) -> Result<Option<usize>> {
        let Some((body_len, stamp)) = parse_event(body)? else {
            return Ok(None);
        };
        if let Some(stamp) = stamp
            && stamp.run_id == self.context.run_id
            && let ConnectionRole::Subscriber(trackers) = &mut self.connections[token].role
            && let Some(tracker) = trackers.get_mut(stamp.client_index as usize)
            && let Some(workload_index) = self.stamped_workload_index
        {
            let arrival = tracker.record_arrival(stamp.seq);
            let recorder = &mut self.recorder;
            if arrival == ArrivalOrder::Reordered {
                recorder.counters.reordered += 1;
            }
            if arrival == ArrivalOrder::Duplicate {
                recorder.counters.duplicates += 1;
            } else {
                recorder.record(
                    now,
                    workload_index,
                    SampleKind::Delivered,
                    Some(stamp.due_at_nanos),
                    1,
                );
            }
        }
        Ok(Some(body_len))
    }
}

/// Whether the agent has not attempted a command, because the auth token is read-only.
fn is_denial(message: &str) -> bool {
    AgentErrorKind::classify(message) == Some(AgentErrorKind::PermissionDenied)
}

/// Records the agent's response to a client's oldest unacknowledged event. Responses arrive in
/// order, so `responded_count` is that event's sequence number.
fn record_event_ack(client: &mut ClientState, is_rejected: bool) {
    let events = &mut client.sent_events;
    if is_rejected {
        events.rejected_seqs.push(events.responded_count);
    }
    events.responded_count += 1;
}
