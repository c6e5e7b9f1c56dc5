//! Protocol-independent execution and scheduling of client requests.
//!
//! Scheduling uses two priority levels. Expensive requests are deferred until all clients' cheap requests have been served, and
//! only a few run per event loop iteration. This bounds how long one client can delay another.

use std::time::Instant;

use log::{debug, info, warn};

use super::Sessions;
use super::connections::{FAILED_AUTHS_MAX, Pause, RequestId, SessionId};
use crate::cluster::{Cluster, Output};
use crate::model::{self, ClusterError, KeyOperation, Operation, Outcome};
use crate::util::printable;
use crate::util::work::{CLIENT_SLICE, TURN_SLICE, TimeSlice};

/// Requests larger than this many bytes are treated as expensive.
pub(crate) const QUICK_BYTES_MAX: usize = 1024;

/// The result of checking an auth token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyCheck {
    Right,
    Wrong,
    /// The client has used its last attempt and must be closed.
    TooMany,
}

/// The kind of body in the response to an operation. Clients expect the body even if the response is an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Body {
    None,
    Join,
    Keys,
}

/// An in-progress operation started by a client.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pending {
    asker: RequestId,
    /// The operation's name, for logging.
    name: &'static str,
    body: Body,
    /// When the operation times out if the cluster has not completed it.
    pub(super) deadline: Option<Instant>,
}

impl Pending {
    fn log(&self, outcome: &Outcome) {
        match outcome {
            Outcome::Joined { count, failures } => {
                if *count > 0 {
                    info!("agent: joined: {count} nodes");
                }
                if let Some(failures) = failures {
                    warn!("agent: error joining: {}", failures.to_string().trim_end());
                }
            }
            Outcome::Done(Err(error)) => warn!("agent: {} failed: {error}", self.name),
            Outcome::Done(Ok(()))
            | Outcome::Left
            | Outcome::LeftUnconfirmed { .. }
            | Outcome::Keys { .. } => {}
        }
    }
}

impl Sessions {
    /// Returns the time slice for a single client. Check it after each request.
    pub(crate) fn client_share(&self) -> TimeSlice {
        // Check only every few requests, so that pipelined events reach subscribers in batches.
        self.clock.share(CLIENT_SLICE).every(8)
    }

    /// Returns the time slice for all clients in one phase of an event loop iteration. Check it after each client.
    pub fn clients_share(&self) -> TimeSlice {
        self.clock.share(TURN_SLICE)
    }

    /// Whether any requests are queued for execution.
    pub fn has_ready(&self) -> bool {
        self.connections.ready_len() > 0 || self.connections.has_slow()
    }

    /// Defers an expensive request to [`poll_slow`](Self::poll_slow), so that cheap requests run first. Returns `false` if the
    /// request may run now.
    pub(crate) fn defer_to_slow_queue(&mut self, id: SessionId) -> bool {
        let waits = !std::mem::take(&mut self.may_take_long);
        if waits {
            self.connections.mark_slow(id);
        }
        waits
    }

    /// Starts the time slice for expensive requests, or returns `None` if none are queued. Check the time slice after each
    /// client returned by [`poll_slow`](Self::poll_slow).
    pub(crate) fn slow_share(&self) -> Option<TimeSlice> {
        let has_slow = self.connections.has_slow();
        has_slow.then(|| self.clock.share(TURN_SLICE).begun())
    }

    /// Returns the next client with an expensive request. When the client is resumed, it may execute that request and any cheap
    /// requests that follow.
    pub(crate) fn poll_slow(&mut self) -> Option<SessionId> {
        let next = self.connections.next_slow();
        self.may_take_long = next.is_some();
        next
    }

    /// Checks the auth token presented by a client. If no token is configured, only an empty token is valid. Failures are
    /// counted and logged.
    pub(crate) fn check_key(&mut self, id: SessionId, key: &[u8]) -> KeyCheck {
        let is_right = match &self.config.auth_key {
            Some(expected) => expected.matches(key),
            None => key.is_empty(),
        };
        if is_right {
            return KeyCheck::Right;
        }
        let Some(session) = self.connections.get_mut(id) else {
            return KeyCheck::Wrong;
        };
        session.failed_auths = session.failed_auths.saturating_add(1);
        let (peer, failed) = (session.peer, session.failed_auths);
        self.connections.counters.auth_failures += 1;
        if failed >= FAILED_AUTHS_MAX {
            warn!(client = id.number(); "agent.ipc: Closing client {peer}: {FAILED_AUTHS_MAX} failed authentication attempts");
            return KeyCheck::TooMany;
        }
        warn!(client = id.number(); "agent.ipc: Invalid auth token from {peer}");
        KeyCheck::Wrong
    }

    /// Sends a client's event to the cluster.
    pub(crate) fn send_event<C: Cluster>(
        &mut self,
        cluster: &mut C,
        name: &str,
        payload: &[u8],
        coalesce: bool,
    ) -> Result<(), ClusterError> {
        debug!(
            "agent: Requesting user event send: {name}. Coalesced: {coalesce}. Payload: {:?}",
            printable::Lossy(payload)
        );
        self.has_new_event = true;
        let result = cluster.user_event(self.connections.now, name, payload, coalesce);
        result.inspect_err(|error| warn!("agent: failed to send user event: {error}"))
    }

    /// Sends a client's query to the cluster. The per-client limit prevents one client from exhausting the node's query limit.
    pub(crate) fn ask<C: Cluster>(
        &mut self,
        cluster: &mut C,
        asker: RequestId,
        request: model::QueryRequest,
    ) -> Result<(), ClusterError> {
        debug!(
            "agent: Requesting query send: {}. Payload: {:?}",
            request.name,
            printable::Lossy(request.payload.as_deref().unwrap_or_default())
        );
        if request.has_reserved_name() {
            return Err(ClusterError::ReservedQueryName);
        }
        if request.request_outcomes && !cluster.supports_outcomes() {
            return Err(ClusterError::OutcomesNotSupported);
        }
        let limit = self.config.queries_max;
        if self.queries.asked_by(asker.session) >= limit {
            return Err(ClusterError::TooManyQueries(limit));
        }
        let usual = cluster.time_limit();
        let deadline = self.deadline(usual.map(|usual| request.timeout.unwrap_or(usual)));
        let query = cluster
            .query(self.connections.now, request)
            .inspect_err(|error| warn!("agent: failed to start user query: {error}"))?;
        self.queries.ask(asker, query, deadline);
        Ok(())
    }

    /// Starts an operation, pausing the client's subsequent requests until it completes.
    pub(crate) fn start<C: Cluster>(
        &mut self,
        cluster: &mut C,
        asker: RequestId,
        operation: Operation,
    ) {
        let body = match &operation {
            Operation::Join { .. } => Body::Join,
            Operation::Key(_) => Body::Keys,
            Operation::ForceLeave { .. } | Operation::Leave | Operation::SetTags(_) => Body::None,
        };
        let name = match &operation {
            Operation::ForceLeave { node, prune } => {
                let how = if *prune { " (prune)" } else { "" };
                info!("agent: Force leaving node{how}: {node}");
                "force-leave"
            }
            Operation::Join { addresses, replay } => {
                info!("agent: joining: [{}] replay: {replay}", addresses.join(" "));
                "join"
            }
            Operation::Leave => {
                info!("agent.ipc: Graceful leave triggered");
                info!("agent: requesting graceful leave from Serf");
                "leave"
            }
            Operation::Key(operation) => {
                let name = match operation {
                    KeyOperation::Install(_) => "key installation",
                    KeyOperation::Use(_) => "primary key change",
                    KeyOperation::Remove(_) => "key removal",
                    KeyOperation::List => "key listing",
                };
                info!("agent: Initiating {name}");
                name
            }
            Operation::SetTags(_) => "tags",
        };
        let deadline = self.deadline(cluster.time_limit());
        let operation_id = cluster.start(self.connections.now, operation);
        let pending = Pending {
            asker,
            name,
            body,
            deadline,
        };
        self.operations.insert(operation_id, pending);
        if let Some(session) = self.connections.get_mut(asker.session) {
            session.pause = Some(Pause::Operation(operation_id));
        }
    }

    /// Returns the request that is waiting for `output`, and the kind of body it expects. A final output also removes the
    /// pending request.
    pub(crate) fn asker(&mut self, output: &Output) -> Option<(RequestId, Body)> {
        let asker = match output {
            Output::Completed {
                operation_id,
                outcome,
            } => {
                let pending = self.operations.remove(operation_id)?;
                pending.log(outcome);
                return Some((pending.asker, pending.body));
            }
            Output::QueryAck { query, .. }
            | Output::QueryResponse { query, .. }
            | Output::QueryTargets { query, .. }
            | Output::QueryOutcome { query, .. } => self.queries.asker(*query),
            Output::QueryDone { query } => self.queries.end(*query),
            Output::Event(_)
            | Output::EventsLost { .. }
            | Output::SeedAnswered { .. }
            | Output::SeedFailed { .. }
            | Output::Evicted { .. } => None,
        };
        asker.map(|asker| (asker, Body::None))
    }

    /// Cleans up after the next [disconnected](super::Connections::handle_gone) client, canceling its pending operation. Returns
    /// the client's ID.
    pub(crate) fn poll_gone<C: Cluster>(
        &mut self,
        now: Instant,
        cluster: &mut C,
    ) -> Option<SessionId> {
        self.connections.now = now;
        let (id, pause) = self.connections.gone.pop()?;
        if let Some(Pause::Operation(operation_id)) = pause
            && self.operations.remove(&operation_id).is_some()
        {
            // A leave continues despite this, and the application is notified when it completes.
            cluster.cancel(now, operation_id);
        }
        for query in self.queries.remove_client(id) {
            cluster.abandon_query(now, query);
        }
        self.lists.leave(now, id);
        Some(id)
    }
}
