//! Connects the [responders](crate::server::sessions::responders) of requests to the cluster, to
//! RPC streams and to the node's owner.

use std::collections::BTreeSet;
use std::time::Instant;

use super::{NodeCore, NodeEvent};
use crate::model::{ClusterError, EventFilter, QueryId, QueryOutcome, Ticket};
use crate::server::sessions::responders::{RequestAction, ResponderId};

impl NodeCore {
    /// Subscribes one of the owner's responders, which are numbered from 1, to the requests with
    /// this name. They arrive as [`NodeEvent::Request`].
    pub fn add_responder(&mut self, now: Instant, responder: u64, name: &str, prefetch: usize) {
        let responders = &mut self.sessions.responders;
        responders.subscribe(now, ResponderId::Owner(responder), name, prefetch, true);
        self.process_pending(now);
    }

    /// Ends a responder's subscription. It can still answer the requests that it holds.
    pub fn remove_responder(&mut self, now: Instant, responder: u64) {
        let responders = &mut self.sessions.responders;
        responders.unsubscribe(now, ResponderId::Owner(responder));
        self.process_pending(now);
    }

    /// Gives responder 0 the requests that match `filters` and have no other responder, up to
    /// `prefetch` of each name.
    pub fn set_fallback_responder(&mut self, filters: Vec<EventFilter>, prefetch: usize) {
        self.sessions.responders.set_fallback(filters, prefetch);
    }

    /// Declares the names for which responder 0 runs a `request:` handler. Unprivileged clients can
    /// neither call it under these names, nor take its place.
    pub fn set_root_only_names(&mut self, names: BTreeSet<Box<str>>) {
        let now = self.sessions.now();
        self.sessions.responders.set_root_only_names(now, names);
        self.process_pending(now);
    }

    /// Responds to a request, and makes room for its responder's next one. A local request can be
    /// answered after its ticket has expired, so this needs the ID too.
    ///
    /// # Errors
    /// Fails like [`Serf::respond`](crate::cluster::serf::Serf::respond).
    pub fn respond_to_request(
        &mut self,
        now: Instant,
        id: QueryId,
        ticket: Ticket,
        payload: &[u8],
    ) -> Result<(), ClusterError> {
        self.sessions.responders.release(now, ticket);
        self.with_cluster(now, |serf| serf.respond(now, id, payload))
    }

    /// Reports the outcome of a request, and makes room for its responder's next one.
    pub fn report_request_outcome(
        &mut self,
        now: Instant,
        id: QueryId,
        ticket: Ticket,
        outcome: &QueryOutcome,
    ) {
        self.sessions.responders.release(now, ticket);
        self.report_outcome(now, id, outcome);
    }

    /// Like [`Serf::report_outcome`](crate::cluster::serf::Serf::report_outcome). No responder gets
    /// room for a further request.
    pub fn report_outcome(&mut self, now: Instant, id: QueryId, outcome: &QueryOutcome) {
        self.with_cluster(now, |serf| serf.report_outcome(now, id, outcome));
    }

    /// While this is set, the end of a drain does not report the unanswered requests as lost. That
    /// lets the owner first reject those that its application has not read.
    pub fn set_drain_end_deferred(&mut self, now: Instant, is_deferred: bool) {
        self.is_drain_end_deferred = is_deferred;
        self.process_pending(now);
    }

    pub(crate) const fn is_drain_end_deferred(&self) -> bool {
        self.is_drain_end_deferred
    }

    /// Keeps a request that its sender no longer wants from starting. If it has been assigned, only
    /// its responder knows whether it has started.
    pub(super) fn withdraw_request(&mut self, now: Instant, ticket: Ticket) {
        match self.sessions.responders.holder(ticket) {
            None => self.sessions.responders.withdraw(now, ticket),
            Some(ResponderId::Owner(responder)) => {
                self.push_event(NodeEvent::Withdrawn { responder, ticket });
            }
            Some(ResponderId::Stream(stream)) => {
                self.rpc
                    .notify_withdrawn(&mut self.sessions, stream, ticket);
            }
        }
    }

    fn poll_request_action(&mut self, now: Instant) -> Option<RequestAction> {
        // A closing connection executes no `respond`, and may take minutes to disconnect.
        while let Some(id) = self.sessions.connections.closing.pop() {
            self.sessions.responders.remove_client(now, id);
        }
        self.sessions.responders.poll_action()
    }

    pub(super) fn execute_request_actions(&mut self, now: Instant) {
        if self.cluster.is_drained() && !self.is_drain_end_deferred {
            self.sessions.responders.end_all();
        }
        while let Some(action) = self.poll_request_action(now) {
            match action {
                RequestAction::Deliver(ResponderId::Stream(stream), request) => {
                    self.rpc.deliver_request(
                        &mut self.sessions,
                        &mut self.cluster,
                        stream,
                        &request,
                    );
                }
                RequestAction::Deliver(ResponderId::Owner(responder), request) => {
                    self.push_event(NodeEvent::Request { responder, request });
                }
                RequestAction::End(id, outcome) => self.cluster.report_outcome(now, id, &outcome),
            }
        }
    }
}
