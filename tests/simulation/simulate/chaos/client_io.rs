//! Moves bytes between clients and their nodes in randomly sized chunks, and checks what the
//! clients receive.

use rand::RngExt;
use rmpv::Value;
use serfling::internal::model::ClusterError;
use serfling::internal::server::connections::{FlushAction, GatherBuffer};
use serfling::internal::wire::rpc::Command;

use super::workload::{COALESCED_EVENT_PREFIX, HANDLER_TIME_MAX};
use super::{ChaosRun, ClientId};
use crate::client::{EventStream, ServerMessage, SimClient, Subscription, msgpack_map};
use crate::simulator::HANDLED_QUERY_PREFIX;

impl ChaosRun {
    fn client_ids_on(&self, node: usize) -> Vec<ClientId> {
        let client_ids = self.clients.keys().copied();
        client_ids
            .filter(|client_id| client_id.node == node)
            .collect()
    }

    /// Feeds the clients' pending requests to a node for as long as the node accepts input. Returns
    /// whether any bytes were transferred.
    pub(super) fn pump_client_requests(&mut self, node: usize) -> bool {
        let now = self.sim.now;
        let client_ids = self.client_ids_on(node);
        let Some(process) = self
            .sim
            .find_process_mut(node)
            .filter(|process| !process.is_paused)
        else {
            return false;
        };
        let mut made_progress = false;
        for client_id in client_ids {
            let Some(client) = self.clients.get_mut(&client_id) else {
                continue;
            };
            while !client.write_buffer.is_empty()
                && process
                    .core
                    .connections()
                    .wants_read(client_id.connection_id)
            {
                // TCP may split the data at any point.
                let len = self.rng.random_range(1..=client.write_buffer.len());
                let mut socket = &client.write_buffer[..len];
                process
                    .core
                    .read_simulated_client(now, client_id.connection_id, &mut socket);
                let read_len = len - socket.len();
                client.write_buffer.drain(..read_len);
                made_progress = true;
            }
        }
        made_progress
    }

    /// Closes the sessions that a node has asked to close, and delivers its output to the remaining
    /// clients. Returns whether there was any progress.
    pub(super) fn pump_client_responses(&mut self, node: usize) -> bool {
        let now = self.sim.now;
        let Some(process) = self
            .sim
            .find_process_mut(node)
            .filter(|process| !process.is_paused)
        else {
            return false;
        };
        let mut made_progress = false;
        for connection_id in std::mem::take(&mut process.closed_connections) {
            process.core.handle_disconnect(now, connection_id);
            let closed_id = ClientId {
                node,
                connection_id,
            };
            self.clients.remove(&closed_id);
            self.pending_events
                .retain(|(client_id, _), _| *client_id != closed_id);
            made_progress = true;
        }
        for client_id in self.client_ids_on(node) {
            made_progress |= self.pump_responses_to(client_id);
        }
        made_progress
    }

    /// Delivers a random prefix of the node's pending output to one client, unless the client is
    /// stalled. Returns whether there was any progress.
    fn pump_responses_to(&mut self, client_id: ClientId) -> bool {
        let now = self.sim.now;
        let connection_id = client_id.connection_id;
        let Some(process) = self.sim.find_process_mut(client_id.node) else {
            return false;
        };
        let Some(client) = self.clients.get_mut(&client_id) else {
            return false;
        };
        if client.is_stalled {
            return false;
        }
        let mut gather_buffer = GatherBuffer::default();
        let pending_output = process
            .core
            .connections()
            .next_write_bytes(connection_id, &mut gather_buffer);
        if pending_output.is_empty() {
            if process.core.connections_mut().handle_flushed(connection_id) == FlushAction::KeepOpen
            {
                return false;
            }
            assert_eq!(
                client.pending_request_count(),
                0,
                "closed with requests pending"
            );
            process.core.handle_eof(now, connection_id);
            self.disconnect_client(client_id);
            return true;
        }
        let len = self.rng.random_range(1..=pending_output.len());
        client.receive_bytes(&pending_output[..len]);
        process
            .core
            .connections_mut()
            .handle_sent(connection_id, len);
        // Handle messages one at a time, because records that precede a `stop` response still
        // belong to the stopped stream.
        while let Some(message) = self
            .clients
            .get_mut(&client_id)
            .and_then(SimClient::poll_message)
        {
            self.handle_client_message(client_id, message);
        }
        true
    }

    /// Checks a message that a client has received against the events that its node actually
    /// delivered, and responds to incoming queries.
    pub(super) fn handle_client_message(&mut self, client_id: ClientId, message: ServerMessage) {
        let now = self.sim.now;
        if matches!(message, ServerMessage::UserEvent { .. }) {
            // Closing another client may have caused the node to emit new events.
            self.drain_node_events(client_id.node);
        }
        let Some(client) = self.clients.get_mut(&client_id) else {
            return;
        };
        let process_id = client.process_id;
        match message {
            ServerMessage::Response {
                seq,
                command,
                error,
                body,
            } => {
                self.summary.request_count += 1;
                let delivered_count = self.ledger.delivered_count(process_id);
                // The response marks the latest point at which a stream can have started, and
                // starts the timeout of a query.
                match (command, client.subscriptions.get_mut(&seq)) {
                    (Command::Stream, Some(Subscription::Events(stream))) => {
                        stream.start_index_max = delivered_count
                    }
                    (Command::Query, Some(_)) => client.start_query_timeout(now, seq),
                    _ => {}
                }
                if let Some(name) = self.pending_events.remove(&(client_id, seq))
                    && error != ClusterError::Leaving.to_string()
                {
                    assert_eq!(error, "", "{name}");
                    self.drain_node_events(client_id.node);
                    let is_delivered = self.history.delivered_at(client_id.node, &name).is_some();
                    if name.starts_with(COALESCED_EVENT_PREFIX) {
                        self.history
                            .record_coalescible(client_id.node, self.sim.now, &name);
                    }
                    assert!(
                        is_delivered || name.starts_with(COALESCED_EVENT_PREFIX),
                        "{name} was accepted but not delivered"
                    );
                }
                if command == Command::Members {
                    let body = body.expect("`members` responses have a body");
                    let members = crate::client::field(&body, "Members").as_array();
                    assert!(members.is_some_and(|members| !members.is_empty()));
                }
            }
            ServerMessage::UserEvent { seq, ltime, name } => {
                self.summary.record_count += 1;
                let delivered = &self.ledger.entry_mut(process_id).delivered_events;
                let subscription = client.subscriptions.get_mut(&seq);
                let Some(Subscription::Events(stream)) = subscription else {
                    panic!("an event for a subscription that is not a stream");
                };
                advance_stream_in_order(stream, delivered, (ltime, name), client.has_ever_stalled);
            }
            ServerMessage::Query { id, name } => {
                self.summary.record_count += 1;
                let is_for_clients = !name.starts_with(HANDLED_QUERY_PREFIX);
                // Always respond to names of even length, and to the others at random, so that some
                // queries get every response and some do not.
                if is_for_clients && (name.len().is_multiple_of(2) || self.rng.random()) {
                    let response = format!("{name} n{}", client_id.node);
                    let payload = Value::Binary(response.into_bytes());
                    let body = msgpack_map([("ID", id.into()), ("Payload", payload)]);
                    client.send_request(Command::Respond, Some(body));
                }
            }
            ServerMessage::QueryDone {
                name,
                timeout,
                acks,
                responses,
            } => {
                self.summary.record_count += 1;
                // The sender's own handler must have responded, unless the timeout was too short,
                // the client stalled and lost records, or the process was disrupted.
                if name.starts_with(HANDLED_QUERY_PREFIX)
                    && timeout >= HANDLER_TIME_MAX
                    && !client.has_ever_stalled
                    && !self.disrupted_processes.contains(&process_id)
                {
                    assert!(
                        !responses.is_empty(),
                        "n{}'s local handler did not respond to {name}",
                        client_id.node
                    );
                    self.summary.handled_query_count += 1;
                }
                for node in acks.union(&responses) {
                    assert!(
                        self.may_receive_queries(node),
                        "unexpected reply from {node} to {name}"
                    );
                }
            }
        }
    }
}

/// Asserts that a streamed event is the next event that its node delivered, and advances the stream
/// past it. With `allows_gaps`, events may be skipped, but not duplicated or reordered.
fn advance_stream_in_order(
    stream: &mut EventStream,
    delivered: &[(u64, String)],
    event: (u64, String),
    allows_gaps: bool,
) {
    let index = delivered.iter().rposition(|candidate| *candidate == event);
    let index = index.unwrap_or_else(|| panic!("{event:?} was streamed but never delivered"));
    match stream.next_index {
        Some(next_index) if allows_gaps => {
            assert!(index >= next_index, "{event:?} is reordered or duplicated")
        }
        Some(next_index) => assert_eq!(index, next_index, "{event:?} is not the next event"),
        None => assert!(
            index >= stream.start_index_min && (allows_gaps || index <= stream.start_index_max),
            "{event:?} has index {index}, expected within {}..={}",
            stream.start_index_min,
            stream.start_index_max
        ),
    }
    stream.next_index = Some(index + 1);
}
