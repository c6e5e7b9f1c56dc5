//! Serf's RPC protocol for clients, without sockets and without the cluster.
//!
//! A request is a MsgPack map (the header), for most commands followed by a second one (the body). Responses have the
//! same form. There are no length prefixes, so `util::msgpack::frame` finds where an object ends. `wire::rpc`
//! contains the types of both directions, which `client` uses too.
//!
//! [`Sessions`] has the clients, with the bytes to send. [`Rpc`] has their streams, their monitors, and the pace at which they get
//! answers to queries. [`Node`](crate::node::Node) lends both for each request, and passes on what the cluster says.
//!
//! ```text
//! requests  commands  members   reads requests, and carries them out
//! streams  monitors             events and log lines for those that subscribed
//! pacing                        spreads what queries bring
//! ```
//!
//! Invariants:
//! - A client's requests are answered in the order sent, each once. While one takes time, the later ones wait.
//! - All state of a client (streams, monitor, queries, timers) is removed when it disconnects.
//! - Responses are never dropped. Records are dropped beyond [`Config::outbox_bytes_max`] per client and
//!   [`Config::memory_bytes_max`] in total; this is counted and logged.
//!
//! Source of the protocol facts: hashicorp/serf, `cmd/serf/command/agent/ipc.go`, and the bytes of a running agent.

mod commands;
pub(crate) mod members;
mod monitors;
mod pacing;
mod requests;
mod streams;

pub use crate::sessions::{
    Config, Connections, FAILED_AUTHS_MAX, Flushed, Gathered, OUTBOX_HIGH_WATER_BYTES, Overflow,
    OwnerStats, Peer, ProcessFigures, Service, SessionId, Sessions,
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

/// The protocol's own state of its clients.
pub struct Rpc {
    monitors: Monitors,
    pacing: Pacing,
    burst: Burst,
    /// Number of dropped events that streams of extended clients have not been told about yet.
    unreported: BTreeMap<RequestId, u64>,
    /// Bytes of records that were queued in this turn.
    fanned_out: usize,
    /// A buffer for encoding a record.
    body: Vec<u8>,
    /// The last response to `stats` and its time. It is discarded at the next request of another kind.
    stats: Option<(Instant, Vec<u8>)>,
}

impl Rpc {
    /// No clients yet. Monitors show the lines of `log`.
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

    /// Resets the limits of a turn. Call it before and after the part of a turn in which requests continue that had to wait.
    pub(crate) const fn begin_turn(&mut self) {
        self.fanned_out = 0;
    }

    /// Returns the next client whose requests continue in this turn.
    pub(crate) fn poll_ready(&mut self, sessions: &mut Sessions) -> Option<SessionId> {
        // The next client in the queue is the first one in the next turn.
        if self.has_fanned_out() {
            return None;
        }
        sessions.connections.next_ready()
    }

    /// Keeps to the limit of memory after a request of any protocol, and shows its log lines: otherwise the ring might overwrite
    /// some.
    #[inline]
    pub(crate) fn follow_up(&mut self, sessions: &mut Sessions) {
        self.keep_to_memory(sessions);
        self.show_log(sessions, LINES_WAITING_MAX);
    }

    /// Sends a client what it waits for: the end of its operation, or news of its query.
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
