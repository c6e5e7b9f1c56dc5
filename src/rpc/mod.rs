//! A sans-I/O server for Serf's RPC protocol.
//!
//! A request consists of a MessagePack map (the header), followed for most commands by a second map (the body). Responses have
//! the same structure. There are no length prefixes, so `util::msgpack::frame` finds the end of each object. The message types
//! for both directions are in `wire::rpc`, shared with `client`.
//!
//! [`Sessions`] owns the clients and their output buffers. [`Rpc`] holds the protocol-specific state for event streams, monitors
//! and the pacing of query responses. [`Node`](crate::node::Node) ties the two together for each request and forwards the
//! cluster's outputs.
//!
//! ```text
//! requests  commands  members   parse and execute requests
//! streams  monitors             deliver events and log lines to subscribers
//! pacing                        rate-limits query responses
//! ```
//!
//! Invariants:
//! - Each request gets exactly one response, in request order. A pending request blocks the client's later requests.
//! - All of a client's state (streams, monitor, queries, timers) is removed when it disconnects.
//! - Responses are never dropped. Records are dropped beyond [`Config::outbox_bytes_max`] per client or
//!   [`Config::memory_bytes_max`] in total, and such drops are counted and logged.
//!
//! Protocol sources: `cmd/serf/command/agent/ipc.go` in hashicorp/serf, and traffic captured from a running agent.

mod commands;
pub(crate) mod members;
mod monitors;
mod pacing;
mod requests;
mod streams;

pub use crate::sessions::{
    Config, Connections, FAILED_AUTHS_MAX, Flushed, GatherBuffer, OUTBOX_HIGH_WATER_BYTES,
    Overflow, OwnerStats, Peer, ProcessFigures, Service, SessionId, Sessions,
};

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use self::monitors::{LINES_WAITING_MAX, Monitors};
use self::pacing::Pacing;
use self::streams::Burst;
use crate::cluster::Output;
use crate::sessions::{Body, RequestId};
use crate::util::log_ring::LogRing;
use crate::wire::rpc::{Bytes, OutcomeInfo, QueryRecord, Text};

/// RPC-specific client state.
pub struct Rpc {
    monitors: Monitors,
    pacing: Pacing,
    burst: Burst,
    /// Number of dropped events that streams of extended clients have not been told about yet.
    unreported: BTreeMap<RequestId, u64>,
    /// Bytes of records queued during this event loop iteration.
    fanned_out: usize,
    /// Scratch buffer for encoding records.
    body: Vec<u8>,
    /// The cached `stats` response and its timestamp. Any other command invalidates the cache.
    stats: Option<(Instant, Vec<u8>)>,
}

impl Rpc {
    /// Creates the initial state. Monitors stream lines from `log`.
    pub(crate) fn new(log: Arc<LogRing>) -> Self {
        Self {
            monitors: Monitors::new(log),
            pacing: Pacing::default(),
            burst: Burst::default(),
            unreported: BTreeMap::new(),
            fanned_out: 0,
            body: Vec::new(),
            stats: None,
        }
    }

    /// Resets the fan-out quota. Call this before and after the phase of an event loop iteration that resumes deferred requests.
    pub(crate) const fn begin_turn(&mut self) {
        self.fanned_out = 0;
    }

    /// Returns the next client to resume in this event loop iteration.
    pub(crate) fn poll_ready(&mut self, sessions: &mut Sessions) -> Option<SessionId> {
        // The client at the head of the queue goes first in the next iteration.
        if self.fan_out_quota_reached() {
            return None;
        }
        sessions.connections.next_ready()
    }

    /// Runs after each request of any protocol. Enforces the memory budget, and forwards log lines before the ring can overwrite
    /// them.
    #[inline]
    pub(crate) fn follow_up(&mut self, sessions: &mut Sessions) {
        self.enforce_memory_budget(sessions);
        self.show_log(sessions, LINES_WAITING_MAX);
    }

    /// Forwards an operation's result or a query update to the client that is waiting for it.
    pub(crate) fn handle_reply(
        &mut self,
        sessions: &mut Sessions,
        asker: RequestId,
        body: Body,
        output: &Output,
    ) {
        if let Output::Completed { outcome, .. } = output {
            return Self::end_operation(sessions, asker, body, outcome);
        }
        let session = sessions.connections.get(asker.session);
        let is_extended = session.is_some_and(|session| session.is_extended);
        let mut record = QueryRecord::default();
        let (kind, from, payload) = match output {
            Output::QueryAck { from, .. } => ("ack", &**from, &[][..]),
            Output::QueryResponse { from, payload, .. } => ("response", &**from, &**payload),
            Output::QueryTargets { .. } | Output::QueryOutcome { .. } if !is_extended => return,
            Output::QueryTargets { nodes, .. } => {
                record.targets = nodes.iter().map(|node| Text::new(node)).collect();
                ("targets", "", &[][..])
            }
            Output::QueryOutcome { node, outcome, .. } => {
                record.outcome = Some(OutcomeInfo {
                    exit_code: outcome.exit_code,
                    reason: Text::new(&outcome.reason),
                    status: Text::new(outcome.status.as_str()),
                    truncated: outcome.truncated,
                });
                ("outcome", &**node, &*outcome.output)
            }
            _ => ("done", "", &[][..]),
        };
        record.from = Text::new(from);
        record.payload = Bytes(payload);
        record.r#type = Text::new(kind);
        let is_end = matches!(output, Output::QueryDone { .. });
        self.answer_query(sessions, asker, &record, is_end);
    }
}

#[cfg(test)]
mod tests;
mod wrong_protocol;
