//! Routes the results of TCP streams to the components: push/pulls, joins, TCP pings, nonce challenges and the delegate's requests.

use std::net::SocketAddr;
use std::time::Instant;

use log::{debug, error, warn};

use super::action::{Exchange, FailedStream, JoinResult, Proof, Purpose, Received, Rejoin};
use super::anti_entropy::push_pull::{SHARED_BYTES_MAX, encode_state};
use super::codec::message::{Ack, Message};
use super::codec::stream::{PushPull, StreamMessage};
use super::diagnostics::journal::{Observation, TcpOutcome};
use super::diagnostics::rejections::Reason;
use super::{Gossip, GossipEvent, RequestEvent, StatePeer};
use crate::model::StreamId;
use crate::model::agent_error::KEY_MISMATCH;

impl Gossip {
    /// Handles the message that a stream has delivered.
    pub(super) fn handle_received(&mut self, received: Received) {
        let Received {
            stream,
            from,
            purpose,
            message,
        } = received;
        let (cx, members) = (&mut self.cx, &self.members);
        match (purpose, message) {
            (Some(Purpose::Exchange(exchange)), StreamMessage::PushPull(state)) => {
                if let Exchange::Periodic(name) = &exchange {
                    self.paths.handle_stream(name, from, true);
                }
                self.start_merge(state, exchange, Some(from));
            }
            (Some(Purpose::Proof { of, .. }), StreamMessage::Ack { payload, .. }) => {
                self.handle_proof(from, of, payload);
            }
            (Some(Purpose::Request), StreamMessage::Request(reply)) => {
                cx.emit(GossipEvent::Request(
                    stream,
                    RequestEvent::Replied(Some(reply)),
                ));
            }
            (None, StreamMessage::Request(request)) => self.accept_request(stream, request),
            (Some(Purpose::Ping { sequence, .. }), _) => {
                self.probes.handle_tcp(cx, sequence, TcpOutcome::Acked);
            }
            (None, StreamMessage::PushPull(state)) => {
                let push_pulls = &mut self.push_pulls;
                let written = self.streams.written();
                push_pulls.handle_request(cx, members, (stream, from), state, written);
            }
            (None, StreamMessage::User(message)) => {
                let message = message.into();
                cx.emit(GossipEvent::Message { from, message });
                self.streams.close(&mut self.cx, stream);
            }
            (None, StreamMessage::Ping { seq, node }) => {
                if node.is_empty() || *node == *members.name {
                    let payload = &*self.streams.presence;
                    let ack = Message::Ack(Ack::new(seq, payload)).to_bytes();
                    self.streams.write(cx, stream, &ack);
                } else {
                    warn!("memberlist: Got ping for unexpected node {node} from={from}");
                }
                self.streams.close(cx, stream);
            }
            // The streams pass on nothing else.
            _ => {}
        }
    }

    /// Handles the answer to a nonce challenge. `said` is the payload of the other node's delegate.
    fn handle_proof(&mut self, from: SocketAddr, of: Proof, said: Vec<u8>) {
        let (cx, said) = (&mut self.cx, Some(said));
        match of {
            Proof::Message(number) => {
                let number = Some(number);
                cx.emit(GossipEvent::Proved { number, said });
            }
            Proof::State(exchange) => {
                cx.emit(GossipEvent::Proved { number: None, said });
                let stream = cx.next_stream();
                if let Exchange::Join(attempt) = exchange {
                    self.joins.handle_proved(attempt, stream);
                }
                let purpose = Purpose::Exchange(exchange);
                self.streams.open(cx, stream, from, purpose);
            }
        }
    }

    /// Handles a stream that ended before it served its purpose.
    pub(super) fn handle_broken(&mut self, broken: FailedStream) {
        let FailedStream {
            stream,
            to,
            purpose,
            silent,
            reason,
            outcome,
            error,
        } = broken;
        let (cx, members) = (&mut self.cx, &self.members);
        let purpose = match purpose {
            Purpose::Proof {
                of: Proof::State(exchange),
                ..
            } => Purpose::Exchange(exchange),
            purpose => purpose,
        };
        if let Purpose::Exchange(Exchange::Periodic(name)) = &purpose {
            cx.record(members, name, Observation::PushPullFailed(outcome));
        }
        match purpose {
            Purpose::Exchange(exchange) => {
                if let Exchange::Periodic(name) = &exchange
                    && silent
                    && members.living(name).is_some()
                {
                    self.paths.handle_stream(name, to, false);
                }
                if reason == Reason::Decrypt {
                    self.exchange_failed(exchange, &format!("{error}: {KEY_MISMATCH}"));
                } else {
                    self.exchange_failed(exchange, &error);
                }
            }
            Purpose::Ping { sequence, .. } => {
                debug!("memberlist: Failed fallback TCP ping: {error}");
                self.probes.handle_tcp(cx, sequence, outcome);
            }
            Purpose::Request => {
                debug!("memberlist: Request to {to} failed: {error}");
                cx.emit(GossipEvent::Request(stream, RequestEvent::Replied(None)));
            }
            Purpose::User(_) => self.streamed_messages.handle_failed(cx, stream, &error),
            Purpose::Proof { of, .. } => {
                if let Proof::Message(number) = of {
                    let number = Some(number);
                    cx.emit(GossipEvent::Proved { number, said: None });
                }
            }
        }
    }

    /// Queues the state of another node for merging. `dialed` is its address if this node started the push/pull.
    fn start_merge(&mut self, state: PushPull, exchange: Exchange, dialed: Option<SocketAddr>) {
        let held = self.held_bytes() + state.held();
        let merges = &mut self.push_pulls.merges;
        if merges.is_full() || held > self.cx.memory.stream_bytes() {
            return self.exchange_failed(exchange, "too many state merges are in progress");
        }
        merges.start(&self.cx, &self.members, state, exchange, dialed);
    }

    /// Handles a failed push/pull.
    pub(super) fn exchange_failed(&mut self, exchange: Exchange, error: &str) {
        let (cx, members) = (&mut self.cx, &self.members);
        match exchange {
            Exchange::Join(attempt) => self.joins.handle_dial_failed(cx, members, attempt, &error),
            Exchange::First { .. } => self.push_pulls.handle_first_contact(),
            Exchange::Periodic(node) => {
                error!("memberlist: Push/Pull with {node} failed: {error}");
                self.push_pulls.handle_failed_pull();
            }
            Exchange::Incoming(from) => {
                error!("memberlist: Failed push/pull merge: {error} from={from}");
            }
        }
    }

    /// Handles the end of a join. A reconnect attempt is reported only if it made a new contact.
    pub(super) fn end_join(&mut self, result: JoinResult) {
        let JoinResult {
            join,
            rejoin,
            entries,
            count,
            failures,
        } = result;
        let (cx, members) = (&mut self.cx, &self.members);
        let mut is_new_contact = rejoin == Some(Rejoin::Member) && count > 0;
        for entry in &entries {
            is_new_contact |= self.reconnect.handle_joined(cx, members, entry);
        }
        if count > 0 {
            self.greetings.handle_joined(cx, members);
        }
        if rejoin.is_none() || is_new_contact {
            cx.emit(GossipEvent::Joined {
                join,
                count,
                failures,
            });
        }
    }

    /// Sends this node's state on the stream of a [`GossipEvent::LocalStateRequested`]: all known nodes that other agents
    /// accept, and the delegate's part, `user_state`. Other waiting requests get the same bytes, which matters when
    /// hundreds of nodes join one seed. The states of the answered requests are merged next.
    pub fn send_state(&mut self, now: Instant, id: StreamId, user_state: &[u8]) {
        self.send_state_to_alike(now, id, user_state, |_| true);
    }

    /// Like [`send_state`](Self::send_state), but another node gets the same state only if `is_alike` accepts its delegate's state.
    pub fn send_state_to_alike(
        &mut self,
        now: Instant,
        id: StreamId,
        user_state: &[u8],
        is_alike: impl Fn(&[u8]) -> bool,
    ) {
        self.cx.now = now;
        let request = self.push_pulls.request(id);
        let is_serfling = request.is_some_and(|request| request.extensions().is_present());
        let joins = self.push_pulls.joins(id);
        let Some(join) = joins.or_else(|| self.streams.joins(id)) else {
            return;
        };
        let state = encode_state(&self.members, join, user_state);
        self.push_pulls.handle_encoded(state.len());
        let room = SHARED_BYTES_MAX.min(self.cx.memory.unsent_stream_bytes());
        let is_alike = |other: &PushPull| {
            other.is_join() == join
                && other.extensions().is_present() == is_serfling
                && is_alike(other.user_state())
        };
        let others = std::iter::from_fn(|| self.push_pulls.next_if(is_alike));
        let others = others.take(room / state.len());
        let ids: Vec<StreamId> = std::iter::once(id).chain(others).collect();
        self.streams.write_to_all(&mut self.cx, &ids, state);
        for id in ids {
            if let Some((from, state)) = self.push_pulls.take_answered(id) {
                self.streams.close(&mut self.cx, id);
                self.start_merge(state, Exchange::Incoming(from), None);
            }
        }
        self.perform();
    }

    /// The node for which a [`GossipEvent::LocalStateRequested`] wants the state.
    pub fn state_peer(&self, id: StreamId) -> StatePeer<'_> {
        match (self.push_pulls.request(id), self.streams.partner(id)) {
            (Some(request), _) if request.extensions().is_present() => {
                StatePeer::SerflingInitiator(request.user_state())
            }
            (None, Some(name)) if self.is_serfling(name) => StatePeer::SerflingMember,
            (None, None) => StatePeer::Unknown,
            _ => StatePeer::SerfAgent,
        }
    }

    /// Pauses merging push/pulls while the delegate is busy with earlier ones.
    pub const fn hold_merges(&mut self, hold: bool) {
        self.push_pulls.merges.hold(hold);
    }
}
