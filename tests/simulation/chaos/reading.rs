//! Moves bytes between clients and their nodes in randomly sized chunks, and checks what the clients receive.

use rand::RngExt;
use rmpv::Value;
use serfling::model::ClusterError;
use serfling::rpc::{Flushed, GatherBuffer, SessionId};
use serfling::wire::rpc::Command;

use super::Chaos;
use super::workload::{COALESCED, HANDLED, HANDLED_WITHIN};
use crate::client::{Client, EventStream, Read, Subscription, map};

impl Chaos {
    fn clients_of(&self, node: usize) -> Vec<(usize, SessionId)> {
        let of_node = |(of, _): &&(usize, SessionId)| *of == node;
        self.clients.keys().filter(of_node).copied().collect()
    }

    /// Feeds pending client requests to a node while it wants input. Returns whether any bytes moved.
    pub(super) fn pump_client_requests(&mut self, node: usize) -> bool {
        let now = self.world.now;
        let keys = self.clients_of(node);
        let Some(process) = self.world.get_mut(node).filter(|process| !process.paused) else {
            return false;
        };
        let mut moved = false;
        for key in keys {
            let Some(client) = self.clients.get_mut(&key) else {
                continue;
            };
            while !client.unsent.is_empty() && process.hub.connections().wants_read(key.1) {
                // TCP may split the data at any point.
                let count = self.rng.random_range(1..=client.unsent.len());
                let bytes: Vec<u8> = client.unsent.drain(..count).collect();
                process.hub.handle_bytes(now, key.1, &bytes);
                moved = true;
            }
        }
        moved
    }

    /// Delivers a node's output to its clients. Returns whether there was any progress.
    pub(super) fn pump_client_responses(&mut self, node: usize) -> bool {
        let now = self.world.now;
        let Some(process) = self.world.get_mut(node).filter(|process| !process.paused) else {
            return false;
        };
        let mut moved = false;
        for id in std::mem::take(&mut process.closed) {
            process.hub.handle_gone(now, id);
            self.clients.remove(&(node, id));
            self.sending
                .retain(|(of, whose, _), _| (*of, *whose) != (node, id));
            moved = true;
        }
        for key in self.clients_of(node) {
            moved |= self.pump_responses_to(key);
        }
        moved
    }

    fn pump_responses_to(&mut self, key: (usize, SessionId)) -> bool {
        let (now, id) = (self.world.now, key.1);
        let (Some(process), Some(client)) = (self.world.get_mut(key.0), self.clients.get_mut(&key))
        else {
            return false;
        };
        if client.stalled {
            return false;
        }
        let mut gathered = GatherBuffer::default();
        let pending = process.hub.connections().pending(id, &mut gathered);
        if pending.is_empty() {
            if process.hub.connections_mut().handle_flushed(id) == Flushed::Keep {
                return false;
            }
            assert_eq!(client.unanswered(), 0, "closed with requests unanswered");
            process.hub.handle_eof(now, id);
            self.vanish(key);
            return true;
        }
        let count = self.rng.random_range(1..=pending.len());
        client.take(&pending[..count]);
        process.hub.connections_mut().handle_sent(id, count);
        // Handle messages one at a time, because records that precede a `stop` response still belong to the stopped stream.
        while let Some(read) = self.clients.get_mut(&key).and_then(Client::read) {
            self.take(key, read);
        }
        true
    }

    /// Handles a message that a client received.
    pub(super) fn take(&mut self, key: (usize, SessionId), read: Read) {
        let now = self.world.now;
        if matches!(read, Read::UserEvent { .. }) {
            // Closing another client may have caused the node to emit new events.
            self.handle_all(key.0);
        }
        let Some(client) = self.clients.get_mut(&key) else {
            return;
        };
        let process = (key.0, client.run);
        match read {
            Read::Response {
                seq,
                command,
                error,
                body,
            } => {
                self.summary.requests += 1;
                let told = self.ledger.process(process).told.len();
                match (command, client.subscriptions.get_mut(&seq)) {
                    (Command::Stream, Some(Subscription::Events(stream))) => stream.starts.1 = told,
                    (Command::Query, Some(_)) => client.query_taken(now, seq),
                    _ => {}
                }
                if let Some(name) = self.sending.remove(&(key.0, key.1, seq))
                    && error != ClusterError::Leaving.to_string()
                {
                    assert_eq!(error, "", "{name}");
                    self.handle_all(key.0);
                    let is_delivered = self.history.delivered_at(key.0, &name).is_some();
                    assert!(
                        is_delivered || name.starts_with(COALESCED),
                        "{name} was accepted but not delivered"
                    );
                }
                if command == Command::Members {
                    let body = body.expect("a body");
                    let members = crate::client::field(&body, "Members").as_array();
                    assert!(members.is_some_and(|members| !members.is_empty()));
                }
            }
            Read::UserEvent { seq, ltime, name } => {
                self.summary.records += 1;
                let told = &self.ledger.process(process).told;
                let subscription = client.subscriptions.get_mut(&seq);
                let Some(Subscription::Events(stream)) = subscription else {
                    panic!("an event for what is no stream");
                };
                follow(stream, told, (ltime, name), client.was_stalled);
            }
            Read::Query { id, name } => {
                self.summary.records += 1;
                let for_clients = !name.starts_with(HANDLED);
                if for_clients && (name.len().is_multiple_of(2) || self.rng.random()) {
                    let answer = format!("{name} n{}", key.0);
                    let payload = Value::Binary(answer.into_bytes());
                    let body = map([("ID", id.into()), ("Payload", payload)]);
                    client.ask(Command::Respond, Some(body));
                }
            }
            Read::Done {
                name,
                timeout,
                acks,
                responses,
            } => {
                self.summary.records += 1;
                // Responses may have been dropped for a client that stopped reading.
                if name.starts_with(HANDLED)
                    && timeout >= HANDLED_WITHIN
                    && !client.was_stalled
                    && !self.unsound.contains(&process)
                {
                    assert!(
                        !responses.is_empty(),
                        "n{}'s own handler did not answer {name}",
                        key.0
                    );
                    self.summary.handled += 1;
                }
                for node in acks.union(&responses) {
                    assert!(self.may_hear(node), "{node} has answered {name}");
                }
            }
        }
    }
}

/// Checks that a record of a stream is the node's next event.
fn follow(stream: &mut EventStream, told: &[(u64, String)], event: (u64, String), drops: bool) {
    let at = told.iter().rposition(|have| *have == event);
    let at = at.unwrap_or_else(|| panic!("a stream tells {event:?}, its node does not"));
    match stream.next {
        Some(next) if drops => assert!(at >= next, "{event:?} comes late or twice"),
        Some(next) => assert_eq!(at, next, "{event:?} is not what comes next"),
        None => assert!(
            at >= stream.starts.0 && (drops || at <= stream.starts.1),
            "{event:?} is number {at}, expected within {:?}",
            stream.starts
        ),
    }
    stream.next = Some(at + 1);
}
