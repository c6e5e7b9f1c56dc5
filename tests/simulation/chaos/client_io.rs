//! Moves bytes between clients and their nodes in randomly sized chunks, and checks what the clients receive.

use rand::RngExt;
use rmpv::Value;
use serfling::model::ClusterError;
use serfling::rpc::{FlushAction, GatherBuffer, SessionId};
use serfling::wire::rpc::Command;

use super::ChaosRun;
use super::workload::{COALESCED_EVENT_PREFIX, HANDLED_QUERY_PREFIX, HANDLER_TIME_MAX};
use crate::client::{EventStream, ServerMessage, SimClient, Subscription, map};

impl ChaosRun {
    /// Returns the keys of the clients that are connected to `node`.
    fn client_keys_of(&self, node: usize) -> Vec<(usize, SessionId)> {
        let is_on_node = |(client_node, _): &&(usize, SessionId)| *client_node == node;
        self.clients.keys().filter(is_on_node).copied().collect()
    }

    /// Feeds the clients' pending requests to a node for as long as the node accepts input. Returns whether any
    /// bytes were transferred.
    pub(super) fn pump_client_requests(&mut self, node: usize) -> bool {
        let now = self.sim.now;
        let client_keys = self.client_keys_of(node);
        let Some(process) = self
            .sim
            .process_mut(node)
            .filter(|process| !process.is_paused)
        else {
            return false;
        };
        let mut made_progress = false;
        for client_key in client_keys {
            let Some(client) = self.clients.get_mut(&client_key) else {
                continue;
            };
            while !client.write_buffer.is_empty()
                && process.core.connections().wants_read(client_key.1)
            {
                // TCP may split the data at any point.
                let len = self.rng.random_range(1..=client.write_buffer.len());
                let bytes: Vec<u8> = client.write_buffer.drain(..len).collect();
                process.core.handle_client_bytes(now, client_key.1, &bytes);
                made_progress = true;
            }
        }
        made_progress
    }

    /// Closes the sessions that a node has asked to close, and delivers its output to the remaining clients. Returns
    /// whether there was any progress.
    pub(super) fn pump_client_responses(&mut self, node: usize) -> bool {
        let now = self.sim.now;
        let Some(process) = self
            .sim
            .process_mut(node)
            .filter(|process| !process.is_paused)
        else {
            return false;
        };
        let mut made_progress = false;
        for session_id in std::mem::take(&mut process.closed_sessions) {
            process.core.handle_disconnect(now, session_id);
            self.clients.remove(&(node, session_id));
            self.pending_events.retain(|(client_node, session, _), _| {
                (*client_node, *session) != (node, session_id)
            });
            made_progress = true;
        }
        for client_key in self.client_keys_of(node) {
            made_progress |= self.pump_responses_to(client_key);
        }
        made_progress
    }

    /// Delivers a random prefix of the node's pending output to one client, unless the client is stalled. Returns
    /// whether there was any progress.
    fn pump_responses_to(&mut self, client_key: (usize, SessionId)) -> bool {
        let (now, session_id) = (self.sim.now, client_key.1);
        let (Some(process), Some(client)) = (
            self.sim.process_mut(client_key.0),
            self.clients.get_mut(&client_key),
        ) else {
            return false;
        };
        if client.is_stalled {
            return false;
        }
        let mut gather_buffer = GatherBuffer::default();
        let pending_output = process
            .core
            .connections()
            .next_write_bytes(session_id, &mut gather_buffer);
        if pending_output.is_empty() {
            if process.core.connections_mut().handle_flushed(session_id) == FlushAction::KeepOpen {
                return false;
            }
            assert_eq!(
                client.pending_request_count(),
                0,
                "closed with requests pending"
            );
            process.core.handle_eof(now, session_id);
            self.disconnect_client(client_key);
            return true;
        }
        let len = self.rng.random_range(1..=pending_output.len());
        client.receive_bytes(&pending_output[..len]);
        process.core.connections_mut().handle_sent(session_id, len);
        // Handle messages one at a time, because records that precede a `stop` response still belong to the stopped
        // stream.
        while let Some(message) = self
            .clients
            .get_mut(&client_key)
            .and_then(SimClient::next_message)
        {
            self.handle_client_message(client_key, message);
        }
        true
    }

    /// Checks a message that a client has received against the events that its node actually delivered, and responds
    /// to incoming queries.
    pub(super) fn handle_client_message(
        &mut self,
        client_key: (usize, SessionId),
        message: ServerMessage,
    ) {
        let now = self.sim.now;
        if matches!(message, ServerMessage::UserEvent { .. }) {
            // Closing another client may have caused the node to emit new events.
            self.drain_node_events(client_key.0);
        }
        let Some(client) = self.clients.get_mut(&client_key) else {
            return;
        };
        let process_id = (client_key.0, client.run_number);
        match message {
            ServerMessage::Response {
                seq,
                command,
                error,
                body,
            } => {
                self.summary.request_count += 1;
                let delivered_count = self
                    .ledger
                    .process_record_mut(process_id)
                    .delivered_events
                    .len();
                // The response marks the latest point at which a stream can have started, and starts the timeout of a
                // query.
                match (command, client.subscriptions.get_mut(&seq)) {
                    (Command::Stream, Some(Subscription::Events(stream))) => {
                        stream.start_index_range.1 = delivered_count
                    }
                    (Command::Query, Some(_)) => client.on_query_accepted(now, seq),
                    _ => {}
                }
                if let Some(name) = self
                    .pending_events
                    .remove(&(client_key.0, client_key.1, seq))
                    && error != ClusterError::Leaving.to_string()
                {
                    assert_eq!(error, "", "{name}");
                    self.drain_node_events(client_key.0);
                    let is_delivered = self.history.delivered_at(client_key.0, &name).is_some();
                    assert!(
                        is_delivered || name.starts_with(COALESCED_EVENT_PREFIX),
                        "{name} was accepted but not delivered"
                    );
                }
                if command == Command::Members {
                    let body = body.expect("a body");
                    let members = crate::client::field(&body, "Members").as_array();
                    assert!(members.is_some_and(|members| !members.is_empty()));
                }
            }
            ServerMessage::UserEvent { seq, ltime, name } => {
                self.summary.record_count += 1;
                let delivered = &self.ledger.process_record_mut(process_id).delivered_events;
                let subscription = client.subscriptions.get_mut(&seq);
                let Some(Subscription::Events(stream)) = subscription else {
                    panic!("an event for a subscription that is not a stream");
                };
                assert_stream_order(stream, delivered, (ltime, name), client.was_stalled);
            }
            ServerMessage::Query { id, name } => {
                self.summary.record_count += 1;
                let is_for_clients = !name.starts_with(HANDLED_QUERY_PREFIX);
                // Respond to some queries always and to the others at random, so that both complete and partial
                // results occur.
                if is_for_clients && (name.len().is_multiple_of(2) || self.rng.random()) {
                    let response = format!("{name} n{}", client_key.0);
                    let payload = Value::Binary(response.into_bytes());
                    let body = map([("ID", id.into()), ("Payload", payload)]);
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
                // The sender's own handler must have responded, unless the timeout was too short, the client stalled
                // and lost records, or the process was disrupted.
                if name.starts_with(HANDLED_QUERY_PREFIX)
                    && timeout >= HANDLER_TIME_MAX
                    && !client.was_stalled
                    && !self.disrupted_processes.contains(&process_id)
                {
                    assert!(
                        !responses.is_empty(),
                        "n{}'s local handler did not respond to {name}",
                        client_key.0
                    );
                    self.summary.handled_queries += 1;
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

/// Asserts that a streamed event is the next event that its node delivered. With `allows_gaps`, skips are allowed, but
/// duplicates and reordering are not.
fn assert_stream_order(
    stream: &mut EventStream,
    delivered: &[(u64, String)],
    event: (u64, String),
    allows_gaps: bool,
) {
    let index = delivered.iter().rposition(|candidate| *candidate == event);
    let index = index.unwrap_or_else(|| panic!("{event:?} was streamed but never delivered"));
    match stream.next_index {
        Some(next) if allows_gaps => assert!(index >= next, "{event:?} is reordered or duplicated"),
        Some(next) => assert_eq!(index, next, "{event:?} is not the next event"),
        None => assert!(
            index >= stream.start_index_range.0
                && (allows_gaps || index <= stream.start_index_range.1),
            "{event:?} has index {index}, expected within {:?}",
            stream.start_index_range
        ),
    }
    stream.next_index = Some(index + 1);
}
