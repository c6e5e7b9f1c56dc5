//! Admission control for the events and queries that clients submit at this node.
//!
//! An accepted message is always sent, so overload must be handled before acceptance. A message is
//! admitted if the direct send queue has room and none of these token buckets is overdrawn:
//!
//! | limit | protects |
//! |---|---|
//! | half of the event history per second | receivers, which must repair a gap before the event is evicted |
//! | `broadcast_rate` for expected query responses | this node's link and receive buffer |
//! | [`SERF_RATE`] events, and as many queries, while a member may be a Serf agent | the messages of Serf agents |
//!
//! A node without live members sends nothing, so no limit applies to it.

use std::time::{Duration, Instant};

use super::context::Context;
use crate::gossip::Queue;
use crate::model::{ClusterError, QueryRequest};
use crate::util::token_bucket::TokenBucket;

/// Messages per second that Serf agents tolerate.
///
/// A Serf agent gossips about 20 KB of new messages per second, longest first, and receivers
/// reject a message that is 512 Lamport times behind. A faster sender starves the agent's own
/// messages until they are too old.
const SERF_RATE: usize = 100;
/// A burst of 256 messages, which is half of Serf's Lamport window.
const SERF_BURST: Duration = Duration::from_millis(2560);
/// A burst may fill an eighth of the event history.
const HISTORY_BURST: Duration = Duration::from_millis(250);
/// Bytes per second that a node may send even if it keeps little or no history.
const HISTORY_RATE_MIN: usize = 32 * 1024;
const RESPONSE_BURST: Duration = Duration::from_secs(1);
/// Estimated size of a query response or ack on the wire, in bytes.
const RESPONSE_BYTES: usize = 200;

/// The rate limits on this node's own events and queries.
#[derive(Debug)]
pub(super) struct Admission {
    history_bytes: TokenBucket,
    response_bytes: TokenBucket,
    serf_events: TokenBucket,
    serf_queries: TokenBucket,
}

impl Admission {
    pub(super) fn new(now: Instant, history_bytes: usize, broadcast_rate: usize) -> Self {
        let history_rate = (history_bytes / 2).max(HISTORY_RATE_MIN);
        Self {
            history_bytes: TokenBucket::new(now, history_rate, HISTORY_BURST),
            response_bytes: TokenBucket::new(now, broadcast_rate, RESPONSE_BURST),
            serf_events: TokenBucket::new(now, SERF_RATE, SERF_BURST),
            serf_queries: TokenBucket::new(now, SERF_RATE, SERF_BURST),
        }
    }

    /// Whether the limits allow another event now.
    pub(super) fn has_room_for_event(&self, cx: &Context) -> bool {
        self.poll_timeout(cx).is_none() && cx.gossip.has_room(Queue::Events)
    }

    /// Accounts for an accepted event that takes `bytes` in the history.
    pub(super) fn charge_event(&mut self, cx: &Context, bytes: usize) {
        if cx.gossip.present() > 1 {
            self.history_bytes.spend(cx.now, bytes);
        }
        if cx.gossip.may_have_serf_agents() {
            self.serf_events.spend(cx.now, 1);
        }
    }

    /// Checks whether the limits allow another query now.
    pub(super) fn check_query(&self, cx: &Context) -> Result<(), ClusterError> {
        let is_ready = self.response_bytes.is_ready(cx.now)
            && self.serf_queries.is_ready(cx.now)
            && cx.gossip.has_room(Queue::Queries);
        is_ready
            .then_some(())
            .ok_or(ClusterError::QueryRateExceeded)
    }

    /// Accounts for an accepted query and the responses that it may cause.
    pub(super) fn charge_query(&mut self, cx: &Context, request: &QueryRequest) {
        let peers = cx.gossip.present() - 1;
        let responders = match request.filter_nodes.len() {
            0 => peers,
            named => named.min(peers),
        };
        let copies = 1 + usize::from(request.relay_factor).min(peers);
        let responses = responders * copies * (1 + usize::from(request.request_ack));
        let bytes = responses.saturating_mul(RESPONSE_BYTES);
        self.response_bytes.spend(cx.now, bytes);
        if cx.gossip.may_have_serf_agents() {
            self.serf_queries.spend(cx.now, 1);
        }
    }

    /// When the token buckets will allow the next event, unless they allow it now.
    pub(super) fn poll_timeout(&self, cx: &Context) -> Option<Instant> {
        let buckets = [&self.history_bytes, &self.serf_events];
        let overdrawn = buckets
            .into_iter()
            .filter(|bucket| !bucket.is_ready(cx.now));
        overdrawn.map(|bucket| bucket.ready_at(cx.now)).max()
    }
}
