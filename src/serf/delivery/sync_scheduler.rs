//! Schedules syncs, selects their peers, and drives their connections.
//!
//! A *sync* fetches missed user events from a peer, with one request and one response on a TCP connection. Nodes
//! discover that they are behind from a *gap* in a sender's sequence numbers, or from a peer's *summary* of its
//! delivery progress. If the responder is also behind, it adds its own request, to which the initiator responds on a
//! second connection. TCP connectivity in one direction is therefore enough to repair both nodes.
//!
//! | trigger | peer |
//! |---|---|
//! | a gap outlasts the reorder delay | the member that acked the last probe, then the sender, then random members |
//! | a summary differs from this node's cursors, with exponential backoff while summaries keep differing | the summary's author |
//! | a summary requests a sync, because its author cannot open connections | the summary's author |
//! | a response was truncated | the responder |
//! | this node is leaving, and no member has confirmed its last event | as for a gap |
//!
//! A response is applied only if it echoes the nonce of an outstanding request, so a replayed response cannot skip
//! events.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use log::debug;

use super::cutoff::now_millis;
use super::gap::{GAP_TIMEOUT, GapRepair, NACK_QUORUM};
use super::inbox::{EventInbox, reorder_delay};
use super::log::Millis;
use super::reconcile::{self, SYNC_RESPONSE_BYTES_MAX, SyncProgress};
use super::wire::{CursorSummary, EventId, SyncMessage, SyncRequest};
use crate::model::{NodeName, StreamId};
use crate::serf::context::SerfContext;
use crate::serf::lamport_history::{LamportHistory, MinLtimeTrust};

/// Maximum number of concurrent sync connections. A further connection is opened only if the latest attempt is
/// overdue (a hedged request).
const CONCURRENT_SYNCS_MAX: usize = 3;
/// Maximum number of requests that await a response. Beyond it, the oldest request's nonce is no longer accepted.
const OUTSTANDING_REQUESTS_MAX: usize = 32;
/// The initial size limit for responses. It doubles after a fast sync and is halved after a slow sync, which adapts
/// it to the link.
const INITIAL_SYNC_RESPONSE_BYTES: usize = 32 * 1024;
/// The lowest value to which slow syncs reduce that limit.
const SYNC_RESPONSE_BYTES_MIN: usize = 4 * 1024;

/// The kind of message that carried a summary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SummarySource {
    Ack,
    PushPull,
}

/// Exponential backoff between the syncs that differing digests trigger.
#[derive(Debug, Clone, Copy)]
struct MismatchBackoff {
    last_triggered_at: Instant,
    delay: Duration,
}

/// A sync connection that this node has opened.
#[derive(Debug)]
struct OutboundSync {
    stream: StreamId,
    peer: NodeName,
    started_at: Instant,
    /// The peer's request, if the purpose of this connection is to respond to it.
    peer_request: Option<SyncRequest>,
    /// Whether this node opens another connection if the peer's message contains a request of its own. False if this
    /// connection has already carried a complete response. This keeps two nodes from syncing back and forth without
    /// progress.
    allows_follow_up: bool,
    /// The last event that this node had sent when it wrote the request. The peer's message shows whether the peer
    /// has that event.
    last_local_event: Option<EventId>,
}

/// A sync request that awaits its response.
#[derive(Debug)]
struct OutstandingRequest {
    nonce: u64,
    sent_at: Instant,
}

/// The sync connections of this node, and the state that triggers new ones.
#[derive(Debug)]
pub(super) struct SyncScheduler {
    outbound_syncs: Vec<OutboundSync>,
    /// The requests that await a response, oldest first.
    outstanding_requests: VecDeque<OutstandingRequest>,
    /// The member that sent the last summary. It is the first choice for repairs, because it was reachable a moment
    /// ago. It also changes with every probe, which spreads the load.
    last_summary_sender: Option<NodeName>,
    /// The member to sync with as soon as possible.
    next_sync_peer: Option<NodeName>,
    /// Limits the syncs that differing summaries trigger. `None` while the digests agree.
    digest_mismatch_backoff: Option<MismatchBackoff>,
    /// The time from request to response in the last successful sync.
    last_rtt: Duration,
    /// The current size limit for responses, in bytes.
    response_bytes_max: usize,
    /// Whether the last attempt has failed, and no response has arrived since.
    has_connection_failed: bool,
    /// The last period during which this node was stalled or suspended.
    last_stall: Option<RangeInclusive<Millis>>,
    /// The latest event of this node that another member is known to have received.
    last_confirmed_event: Option<EventId>,
    /// While this node is leaving: the retry state for getting another member to confirm this node's last events.
    /// `GapRepair` is reused for its backoff and peer rotation.
    handover: Option<GapRepair>,
    /// Number of syncs that this node has opened.
    pub(super) opened_count: u64,
    /// Number of syncs that closed without a valid response.
    pub(super) failed_count: u64,
}

/// The ID of the last event that this node has sent, if any.
fn last_local_event(inbox: &EventInbox) -> Option<EventId> {
    let origin = inbox.local_origin?;
    let seq = inbox.log.cursor(origin)?;
    Some(EventId { origin, seq })
}

/// Scheduling.
impl SyncScheduler {
    pub(super) const fn new() -> Self {
        Self {
            outbound_syncs: Vec::new(),
            outstanding_requests: VecDeque::new(),
            last_summary_sender: None,
            next_sync_peer: None,
            digest_mismatch_backoff: None,
            last_rtt: Duration::ZERO,
            response_bytes_max: INITIAL_SYNC_RESPONSE_BYTES,
            has_connection_failed: false,
            last_stall: None,
            last_confirmed_event: None,
            handover: None,
            opened_count: 0,
            failed_count: 0,
        }
    }

    /// Whether peers should open a sync with this node. That is the case if this node cannot open connections, or if
    /// its cluster is encrypted and it still lacks verified minimum Lamport times (the lowest that it accepts), which a
    /// sync response supplies.
    pub(super) fn wants_sync(&self, cx: &SerfContext, history: &LamportHistory) -> bool {
        self.has_connection_failed
            || cx.gossip.keyring().is_some() && !history.has_verified_min_ltimes()
    }

    /// Whether any serfling node has ever sent this node a summary.
    pub(super) const fn has_had_serfling_peer(&self) -> bool {
        self.last_summary_sender.is_some()
    }

    /// Compares a member's summary with the local cursors, and schedules a sync if they differ. A summary in a
    /// push/pull is exempt from the backoff, because push/pulls follow joins and healed partitions.
    pub(super) fn handle_summary(
        &mut self,
        cx: &mut SerfContext,
        inbox: &mut EventInbox,
        peer: &NodeName,
        summary: &CursorSummary,
        source: SummarySource,
    ) {
        self.last_summary_sender = Some(peer.clone());
        for cursor in &summary.recent_cursors {
            if inbox.try_raise_high_watermark(cx, *cursor) {
                inbox.update_origin_state(cx, cursor.origin);
            }
        }
        let timing = cx.gossip.timing();
        let listed_origins = summary.recent_cursors.iter().map(|cursor| cursor.origin);
        let is_backoff_expired = self
            .digest_mismatch_backoff
            .is_none_or(|backoff| backoff.last_triggered_at + backoff.delay <= cx.now);
        let is_digest_equal = inbox.log.digest(listed_origins) == summary.digest;
        // The summary confirms local events in two ways: explicitly, by listing the cursor for this node's origin, or
        // implicitly, by a digest that shows that all unlisted cursors are equal.
        if let Some(last_event) = last_local_event(inbox) {
            match summary
                .recent_cursors
                .iter()
                .find(|cursor| cursor.origin == last_event.origin)
            {
                Some(cursor) => self.record_confirmation(*cursor),
                None if is_digest_equal => self.record_confirmation(last_event),
                None => {}
            }
        }
        if is_digest_equal {
            self.digest_mismatch_backoff = None;
        } else if is_backoff_expired || source == SummarySource::PushPull {
            let delay = self
                .digest_mismatch_backoff
                .map_or(timing.probe_interval, |backoff| 2 * backoff.delay);
            self.digest_mismatch_backoff = Some(MismatchBackoff {
                last_triggered_at: cx.now,
                delay: delay.min(timing.push_pull_interval),
            });
            self.next_sync_peer = Some(peer.clone());
        }
        if summary.wants_sync {
            self.next_sync_peer = Some(peer.clone());
        }
    }

    /// Records that this node was stalled from `started_at` until now. Outstanding requests are invalidated, because
    /// the ages in their responses are out of date.
    pub(super) fn handle_stall(&mut self, cx: &SerfContext, started_at: Millis) {
        self.last_stall = Some(started_at..=now_millis(cx));
        self.outstanding_requests.clear();
        self.digest_mismatch_backoff = None;
    }

    pub(super) const fn last_stall(&self) -> Option<&RangeInclusive<Millis>> {
        self.last_stall.as_ref()
    }

    /// Starts or stops syncing until a member has all events of this node.
    pub(super) fn set_handover_active(&mut self, now: Instant, is_active: bool) {
        if is_active != self.handover.is_some() {
            self.handover = is_active.then(|| GapRepair::new(now, Duration::ZERO, GAP_TIMEOUT));
        }
    }

    /// Number of this node's last events that no other member is known to have.
    pub(super) fn unconfirmed_event_count(&self, inbox: &EventInbox) -> u64 {
        last_local_event(inbox).map_or(0, |last_event| {
            let confirmed = self
                .last_confirmed_event
                .filter(|id| id.origin == last_event.origin);
            last_event
                .seq
                .saturating_sub(confirmed.map_or(0, |id| id.seq))
        })
    }

    /// Records that another member's cursor has reached an event of this node.
    fn record_confirmation(&mut self, id: EventId) {
        if self
            .last_confirmed_event
            .is_none_or(|confirmed| confirmed.origin != id.origin || confirmed.seq < id.seq)
        {
            self.last_confirmed_event = Some(id);
        }
    }

    /// When the next sync is due. `None` if no sync is needed, or if the connection limit is reached.
    pub(super) fn poll_timeout(&self, cx: &SerfContext, inbox: &EventInbox) -> Option<Instant> {
        let retry_times = inbox
            .gaps
            .values()
            .chain(&self.handover)
            .map(|gap| gap.retry_at);
        let deadline = retry_times
            .chain(self.next_sync_peer.as_ref().map(|_| cx.now))
            .min()?;
        let hedge_delay = 2 * (cx.gossip.timing().probe_interval + self.last_rtt);
        match self.outbound_syncs.last() {
            None => Some(deadline),
            Some(_) if self.outbound_syncs.len() >= CONCURRENT_SYNCS_MAX => None,
            Some(sync) => Some(deadline.max(sync.started_at + hedge_delay)),
        }
    }

    /// Opens a sync if one is due.
    pub(super) fn handle_timeout(&mut self, cx: &mut SerfContext, inbox: &mut EventInbox) {
        if inbox.has_ready_events()
            || self
                .poll_timeout(cx, inbox)
                .is_none_or(|deadline| deadline > cx.now)
        {
            return;
        }
        let peer = self.next_sync_peer.take().or_else(|| {
            let gaps = inbox.gaps.iter();
            match gaps.min_by_key(|(_, gap)| gap.retry_at) {
                Some((id, gap)) => self.pick_repair_peer(
                    cx,
                    gap,
                    inbox.log.get(*id).map(|origin| &origin.sender_name),
                ),
                None => self.pick_repair_peer(cx, self.handover.as_ref()?, None),
            }
        });
        // A sync covers all origins, so it counts as a repair attempt for every gap.
        let retry_delay_min = reorder_delay(cx);
        for gap in inbox.gaps.values_mut().chain(&mut self.handover) {
            gap.back_off(cx.now, retry_delay_min);
        }
        if let Some(peer) = peer {
            self.open_sync_stream(cx, peer, None);
        }
    }

    /// Picks the peer for repairing a gap, preferring peers that have not already reported lacking the event (a
    /// NACK). Each failed attempt moves on to the next candidate.
    fn pick_repair_peer(
        &self,
        cx: &mut SerfContext,
        gap: &GapRepair,
        sender: Option<&NodeName>,
    ) -> Option<NodeName> {
        let random_peers = cx.gossip.pick_serfling_members(NACK_QUORUM);
        let random_peers = random_peers.iter().map(|member| &member.name);
        let preferred = self.last_summary_sender.iter().chain(sender);
        let preferred =
            preferred.filter(|name| ***name != *cx.config.name && cx.gossip.is_serfling(name));
        let candidates = preferred
            .chain(random_peers.clone())
            .filter(|name| !gap.has_nack_from(name));
        let candidates: Vec<_> = candidates.collect();
        let choice = gap
            .failure_count
            .checked_rem(candidates.len())
            .and_then(|index| candidates.get(index));
        choice
            .copied()
            .or_else(|| random_peers.clone().next())
            .cloned()
    }

    /// Opens a sync connection to a live member. If `peer_request` is set, the connection carries the response to it.
    fn open_sync_stream(
        &mut self,
        cx: &mut SerfContext,
        peer: NodeName,
        peer_request: Option<SyncRequest>,
    ) {
        let Some(member) = cx.gossip.live_member(&peer) else {
            return;
        };
        self.opened_count += 1;
        self.outbound_syncs.push(OutboundSync {
            stream: cx
                .gossip
                .open_delegate_request(cx.now, member.socket_addr()),
            peer,
            started_at: cx.now,
            peer_request,
            allows_follow_up: true,
            last_local_event: None,
        });
    }
}

/// Sending and handling sync messages.
impl SyncScheduler {
    /// Builds a request, and remembers its nonce so that the response is accepted.
    fn register_request(&mut self, cx: &mut SerfContext, inbox: &EventInbox) -> SyncRequest {
        let margin = reorder_delay(cx) + 2 * self.last_rtt;
        // Leave most of the message size limit for the available ranges and framing.
        let bytes_max = self
            .response_bytes_max
            .min(cx.gossip.memory_budget().stream_message_bytes_max() / 4);
        let request = reconcile::build_sync_request(cx, inbox, margin, bytes_max);
        if self.outstanding_requests.len() == OUTSTANDING_REQUESTS_MAX {
            self.outstanding_requests.pop_front();
        }
        self.outstanding_requests.push_back(OutstandingRequest {
            nonce: request.nonce,
            sent_at: cx.now,
        });
        request
    }

    /// Sends the request on an outgoing connection. The message contains ages, so it is not encoded until the
    /// connection is established.
    pub(super) fn handle_connected(
        &mut self,
        cx: &mut SerfContext,
        inbox: &EventInbox,
        history: &LamportHistory,
        stream: StreamId,
    ) {
        let request = self.register_request(cx, inbox);
        let Some(sync) = self
            .outbound_syncs
            .iter_mut()
            .find(|sync| sync.stream == stream)
        else {
            return;
        };
        let peer_request = sync.peer_request.take();
        let response = peer_request.map(|request| {
            let last_stall = self.last_stall.as_ref();
            reconcile::build_sync_response(cx, inbox, history, &request, last_stall)
        });
        sync.allows_follow_up = response
            .as_ref()
            .is_none_or(|response| response.is_truncated);
        sync.last_local_event = last_local_event(inbox);
        let message = SyncMessage {
            from: cx.config.name.as_str().into(),
            to: (*sync.peer).into(),
            request: Some(request),
            response,
        };
        let message = message.encode();
        cx.gossip.write_delegate_message(cx.now, stream, &message);
    }

    /// Responds to the message on an incoming connection.
    pub(super) fn handle_request(
        &mut self,
        cx: &mut SerfContext,
        inbox: &mut EventInbox,
        history: &mut LamportHistory,
        stream: StreamId,
        message: &[u8],
    ) {
        let Some(message) = SyncMessage::decode(message) else {
            cx.invalid_message_count += 1;
            return cx
                .gossip
                .reject_delegate_request(cx.now, stream, "malformed event sync");
        };
        if message.to != cx.config.name {
            return cx.gossip.reject_delegate_request(
                cx.now,
                stream,
                "the event sync is for another node",
            );
        }
        if self.apply_response(cx, inbox, history, &message) == SyncProgress::Advanced {
            // Deliver the events first, so that this node does not request them again.
            inbox.deliver_ready(cx, history);
        }
        let is_behind = message
            .request
            .as_ref()
            .is_some_and(|request| reconcile::is_behind_requester(inbox, request));
        let request =
            (is_behind || self.wants_sync(cx, history)).then(|| self.register_request(cx, inbox));
        let peer_request = message.request.as_ref();
        let last_stall = self.last_stall.as_ref();
        let local_message = SyncMessage {
            from: cx.config.name.as_str().into(),
            to: message.from,
            request,
            response: peer_request.map(|request| {
                reconcile::build_sync_response(cx, inbox, history, request, last_stall)
            }),
        };
        let local_message = local_message.encode();
        cx.gossip
            .write_delegate_message(cx.now, stream, &local_message);
    }

    /// Handles the peer's message on an outgoing connection. `peer_message` is `None` if the connection failed.
    pub(super) fn handle_response(
        &mut self,
        cx: &mut SerfContext,
        inbox: &mut EventInbox,
        history: &mut LamportHistory,
        stream: StreamId,
        peer_message: Option<&[u8]>,
    ) {
        let Some(index) = self
            .outbound_syncs
            .iter()
            .position(|sync| sync.stream == stream)
        else {
            return;
        };
        let sync = self.outbound_syncs.remove(index);
        let peer_message = peer_message.and_then(SyncMessage::decode);
        let Some(peer_message) = peer_message.filter(|peer_message| {
            *peer_message.from == *sync.peer && self.responds_to_outstanding_request(peer_message)
        }) else {
            debug!("serf: Event sync with {} failed", sync.peer);
            self.failed_count += 1;
            self.has_connection_failed = true;
            for gap in inbox.gaps.values_mut().chain(&mut self.handover) {
                gap.failure_count += 1;
            }
            return;
        };
        let progress = self.apply_response(cx, inbox, history, &peer_message);
        if progress == SyncProgress::Advanced
            && peer_message
                .response
                .is_some_and(|response| response.is_truncated)
        {
            self.next_sync_peer = Some(sync.peer.clone());
        }
        // A peer that sends no request of its own has all events of this node.
        let peer_has_event = |last_event: &EventId| {
            let request = peer_message.request.as_ref();
            request.is_none_or(|request| request.cursor(last_event.origin) >= Some(last_event.seq))
        };
        if let Some(last_event) = sync.last_local_event.filter(peer_has_event) {
            self.record_confirmation(last_event);
        }
        if sync.allows_follow_up && peer_message.request.is_some() {
            self.open_sync_stream(cx, sync.peer, peer_message.request);
        }
    }

    /// Whether the message contains a response to an outstanding request.
    fn responds_to_outstanding_request(&self, message: &SyncMessage<'_>) -> bool {
        let nonce = message.response.as_ref().map(|response| response.nonce);
        self.outstanding_requests
            .iter()
            .any(|request| Some(request.nonce) == nonce)
    }

    /// Applies the response in a message if it echoes an outstanding nonce, and adapts the response size limit to the
    /// round-trip time.
    fn apply_response(
        &mut self,
        cx: &mut SerfContext,
        inbox: &mut EventInbox,
        history: &mut LamportHistory,
        message: &SyncMessage<'_>,
    ) -> SyncProgress {
        let Some(response) = &message.response else {
            return SyncProgress::NoProgress;
        };
        let index = self
            .outstanding_requests
            .iter()
            .position(|request| request.nonce == response.nonce);
        let Some(request) = index.and_then(|index| self.outstanding_requests.remove(index)) else {
            return SyncProgress::NoProgress;
        };
        self.has_connection_failed = false;
        self.last_rtt = cx
            .now
            .saturating_duration_since(request.sent_at)
            .min(GAP_TIMEOUT);
        let is_fast = self.last_rtt < cx.gossip.timing().probe_interval;
        let response_bytes_max = if is_fast {
            2 * self.response_bytes_max
        } else {
            self.response_bytes_max / 2
        };
        self.response_bytes_max =
            response_bytes_max.clamp(SYNC_RESPONSE_BYTES_MIN, SYNC_RESPONSE_BYTES_MAX);
        history.adopt_min_ltimes(cx.now, &response.min_ltimes, MinLtimeTrust::Verified);
        inbox.handle_peer_contact(cx);
        reconcile::apply_sync_response(cx, inbox, history, &message.from, request.sent_at, response)
    }
}
