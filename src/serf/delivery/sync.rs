//! Decides when this node syncs and with which member, and runs the exchanges.
//!
//! A sync is one request and one response on a TCP connection. If the responder is behind too, it adds a request of its own, which the
//! initiator answers on a second connection. One direction of TCP is therefore enough to repair both nodes.
//!
//! | trigger | peer |
//! |---|---|
//! | a gap outlasts reordering | the member that answered the last probe, then the sender, then random members |
//! | a summary differs from this node's cursors, with exponential backoff while summaries keep differing | its author |
//! | a summary asks for a sync, because its author cannot connect | its author |
//! | a response was truncated | the responder |
//! | this node leaves, and no member has confirmed its last event | as for a gap |
//!
//! A response counts only if it echoes the nonce of a recent request, so a replayed response skips no events.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use log::debug;

use super::exchange::{self, BATCH_BYTES_MAX};
use super::gap::{Gap, WAIT_MAX, WITNESSES};
use super::horizon::millis;
use super::inbox::{Inbox, reorder_delay};
use super::log::Millis;
use super::wire::{EventId, Request, Summary, SyncMessage};
use crate::model::{NodeName, StreamId};
use crate::serf::context::Context;
use crate::serf::history::{Evidence, History};

/// Most connections in progress. A second one is opened only if the first is overdue (a hedged request).
const ATTEMPTS_MAX: usize = 3;
/// Most requests that wait for a response.
const NONCES_MAX: usize = 32;
/// The size of a response starts here, doubles after a quick sync and is halved after a slow one.
const BATCH_BYTES_INITIAL: usize = 32 * 1024;
const BATCH_BYTES_MIN: usize = 4 * 1024;

/// A connection that this node has opened.
#[derive(Debug)]
struct Attempt {
    stream: StreamId,
    peer: NodeName,
    started: Instant,
    /// The peer's request, if the connection is to answer one.
    answers: Option<Request>,
    /// Whether a request in the reply leads to another connection.
    may_continue: bool,
    /// This node's last event when the request was written.
    own_last: Option<EventId>,
}

/// The syncs of this node.
#[derive(Debug)]
pub(super) struct Syncs {
    attempts: Vec<Attempt>,
    /// The nonces of the requests that wait for a response, and when they were sent.
    nonces: VecDeque<(u64, Instant)>,
    /// The author of the last summary. It is known to be reachable, and changes with every probe.
    last_peer: Option<NodeName>,
    /// The member to sync with as soon as possible.
    requested: Option<NodeName>,
    /// When a differing summary last triggered a sync, and the backoff until the next time.
    compared: Option<(Instant, Duration)>,
    /// Duration of the last sync.
    duration: Duration,
    batch_bytes: usize,
    /// Whether the last attempt has failed, and no response has arrived since.
    is_blocked: bool,
    /// The last period during which this node did not run.
    stall: Option<RangeInclusive<Millis>>,
    /// The last event of this node that another member is known to have passed.
    confirmed: Option<EventId>,
    /// While this node leaves: the retries of the sync that hands over its events.
    handover: Option<Gap>,
    /// Number of syncs that this node has opened, and of those that failed.
    pub(super) opened: u64,
    pub(super) failed: u64,
}

/// This node's last event.
fn own_last(inbox: &Inbox) -> Option<EventId> {
    let origin = inbox.own?;
    let seq = inbox.log.cursor(origin)?;
    Some(EventId { origin, seq })
}

/// Scheduling.
impl Syncs {
    pub(super) const fn new() -> Self {
        Self {
            attempts: Vec::new(),
            nonces: VecDeque::new(),
            last_peer: None,
            requested: None,
            compared: None,
            duration: Duration::ZERO,
            batch_bytes: BATCH_BYTES_INITIAL,
            is_blocked: false,
            stall: None,
            confirmed: None,
            handover: None,
            opened: 0,
            failed: 0,
        }
    }

    /// Whether other nodes should open a sync with this one: it cannot connect, or needs a nonce to verify its Lamport floors.
    pub(super) fn wants_sync(&self, cx: &Context, history: &History) -> bool {
        self.is_blocked || cx.gossip.keyring().is_some() && !history.is_verified()
    }

    /// Whether any serfling node has ever sent this node a summary.
    pub(super) const fn has_met_serfling(&self) -> bool {
        self.last_peer.is_some()
    }

    /// Handles the summary of a member. That of a push/pull is exempt from the backoff, since push/pulls follow joins and partitions.
    pub(super) fn handle_summary(
        &mut self,
        cx: &mut Context,
        inbox: &mut Inbox,
        peer: &NodeName,
        summary: &Summary,
        is_push_pull: bool,
    ) {
        self.last_peer = Some(peer.clone());
        for head in &summary.heads {
            if inbox.note_head(cx, *head) {
                inbox.update(cx, head.origin);
            }
        }
        let timing = cx.gossip.timing();
        let listed = summary.heads.iter().map(|head| head.origin);
        let is_due = self
            .compared
            .is_none_or(|(at, backoff)| at + backoff <= cx.now);
        let is_digest_equal = inbox.log.digest(listed) == summary.digest;
        if let Some(last) = own_last(inbox) {
            match summary.heads.iter().find(|head| head.origin == last.origin) {
                Some(head) => self.confirm(*head),
                None if is_digest_equal => self.confirm(last),
                None => {}
            }
        }
        if is_digest_equal {
            self.compared = None;
        } else if is_due || is_push_pull {
            let backoff = self
                .compared
                .map_or(timing.probe_interval, |(_, backoff)| 2 * backoff);
            self.compared = Some((cx.now, backoff.min(timing.push_pull_interval)));
            self.requested = Some(peer.clone());
        }
        if summary.wants_sync {
            self.requested = Some(peer.clone());
        }
    }

    /// Handles that this node has not run for some time. The ages in responses that have waited meanwhile are wrong.
    pub(super) fn handle_stall(&mut self, cx: &Context, since: Millis) {
        self.stall = Some(since..=millis(cx));
        self.nonces.clear();
        self.compared = None;
    }

    pub(super) const fn last_stall(&self) -> Option<&RangeInclusive<Millis>> {
        self.stall.as_ref()
    }

    /// Starts or stops syncing until a member has all events of this node.
    pub(super) fn set_handover(&mut self, now: Instant, is_active: bool) {
        if is_active != self.handover.is_some() {
            self.handover = is_active.then(|| Gap::new(now, Duration::ZERO, WAIT_MAX));
        }
    }

    /// Number of this node's last events that no other member is known to have.
    pub(super) fn unconfirmed_events(&self, inbox: &Inbox) -> u64 {
        own_last(inbox).map_or(0, |last| {
            let confirmed = self.confirmed.filter(|id| id.origin == last.origin);
            last.seq.saturating_sub(confirmed.map_or(0, |id| id.seq))
        })
    }

    /// Records that another member's cursor has reached an event of this node.
    fn confirm(&mut self, id: EventId) {
        if self
            .confirmed
            .is_none_or(|known| known.origin != id.origin || known.seq < id.seq)
        {
            self.confirmed = Some(id);
        }
    }

    pub(super) fn poll_timeout(&self, cx: &Context, inbox: &Inbox) -> Option<Instant> {
        let retries = inbox
            .gaps
            .values()
            .chain(&self.handover)
            .map(|gap| gap.retry_at);
        let due = retries
            .chain(self.requested.as_ref().map(|_| cx.now))
            .min()?;
        let patience = 2 * (cx.gossip.timing().probe_interval + self.duration);
        match self.attempts.last() {
            None => Some(due),
            Some(_) if self.attempts.len() >= ATTEMPTS_MAX => None,
            Some(attempt) => Some(due.max(attempt.started + patience)),
        }
    }

    /// Opens a sync if one is due.
    pub(super) fn handle_timeout(&mut self, cx: &mut Context, inbox: &mut Inbox) {
        if inbox.has_backlog() || self.poll_timeout(cx, inbox).is_none_or(|due| due > cx.now) {
            return;
        }
        let peer = self.requested.take().or_else(|| {
            let gaps = inbox.gaps.iter();
            match gaps.min_by_key(|(_, gap)| gap.retry_at) {
                Some((id, gap)) => {
                    self.choose_peer(cx, gap, inbox.log.get(*id).map(|origin| &origin.name))
                }
                None => self.choose_peer(cx, self.handover.as_ref()?, None),
            }
        });
        // Every sync covers all origins.
        let delay = reorder_delay(cx);
        for gap in inbox.gaps.values_mut().chain(&mut self.handover) {
            gap.back_off(cx.now, delay);
        }
        if let Some(peer) = peer {
            self.open(cx, peer, None);
        }
    }

    /// Chooses the member to ask about a gap, preferring those that have not been asked yet.
    fn choose_peer(
        &self,
        cx: &mut Context,
        gap: &Gap,
        sender: Option<&NodeName>,
    ) -> Option<NodeName> {
        let random = cx.gossip.pick_serfling_members(WITNESSES);
        let random = random.iter().map(|node| &node.name);
        let preferred = self.last_peer.iter().chain(sender);
        let preferred =
            preferred.filter(|name| ***name != *cx.config.name && cx.gossip.is_serfling(name));
        let unasked = preferred
            .chain(random.clone())
            .filter(|name| !gap.is_lacking(name));
        let unasked: Vec<_> = unasked.collect();
        let choice = gap
            .failures
            .checked_rem(unasked.len())
            .and_then(|index| unasked.get(index));
        choice.copied().or_else(|| random.clone().next()).cloned()
    }

    fn open(&mut self, cx: &mut Context, peer: NodeName, answers: Option<Request>) {
        let Some(node) = cx.gossip.living(&peer) else {
            return;
        };
        self.opened += 1;
        self.attempts.push(Attempt {
            stream: cx.gossip.open_request(cx.now, node.socket_addr()),
            peer,
            started: cx.now,
            answers,
            may_continue: true,
            own_last: None,
        });
    }
}

/// Exchanges.
impl Syncs {
    fn new_request(&mut self, cx: &mut Context, inbox: &Inbox) -> Request {
        let margin = reorder_delay(cx) + 2 * self.duration;
        // Offers and framing share the message with the events.
        let bytes_max = self
            .batch_bytes
            .min(cx.gossip.memory().stream_message_bytes() / 4);
        let request = exchange::request(cx, inbox, margin, bytes_max);
        if self.nonces.len() == NONCES_MAX {
            self.nonces.pop_front();
        }
        self.nonces.push_back((request.nonce, cx.now));
        request
    }

    /// Writes the message of a connection that this node has opened. It is encoded only now, because it contains ages.
    pub(super) fn handle_connected(
        &mut self,
        cx: &mut Context,
        inbox: &Inbox,
        history: &History,
        stream: StreamId,
    ) {
        let request = self.new_request(cx, inbox);
        let Some(attempt) = self
            .attempts
            .iter_mut()
            .find(|attempt| attempt.stream == stream)
        else {
            return;
        };
        let response = attempt.answers.take();
        let response = response
            .map(|request| exchange::respond(cx, inbox, history, &request, self.stall.as_ref()));
        attempt.may_continue = response
            .as_ref()
            .is_none_or(|response| response.is_truncated);
        attempt.own_last = own_last(inbox);
        let message = SyncMessage {
            from: cx.config.name.as_str().into(),
            to: (*attempt.peer).into(),
            request: Some(request),
            response,
        };
        let message = message.encode();
        cx.gossip.write_request(cx.now, stream, &message);
    }

    /// Answers the message of a connection that another node has opened.
    pub(super) fn handle_request(
        &mut self,
        cx: &mut Context,
        inbox: &mut Inbox,
        history: &mut History,
        stream: StreamId,
        message: &[u8],
    ) {
        let Some(message) = SyncMessage::decode(message) else {
            cx.invalid_messages += 1;
            return cx
                .gossip
                .refuse_request(cx.now, stream, "malformed event sync");
        };
        if message.to != cx.config.name {
            return cx
                .gossip
                .refuse_request(cx.now, stream, "the event sync is for another node");
        }
        if self.handle_response(cx, inbox, history, &message) {
            // The events of that response have to be delivered before this node can tell what it still needs.
            inbox.deliver_ready(cx, history);
        }
        let is_behind = message
            .request
            .as_ref()
            .is_some_and(|request| exchange::is_behind(inbox, request));
        let request =
            (is_behind || self.wants_sync(cx, history)).then(|| self.new_request(cx, inbox));
        let response = message.request.as_ref();
        let reply = SyncMessage {
            from: cx.config.name.as_str().into(),
            to: message.from,
            request,
            response: response
                .map(|request| exchange::respond(cx, inbox, history, request, self.stall.as_ref())),
        };
        let reply = reply.encode();
        cx.gossip.write_request(cx.now, stream, &reply);
    }

    /// Handles the end of a connection that this node has opened. `reply` is `None` if it has failed.
    pub(super) fn handle_reply(
        &mut self,
        cx: &mut Context,
        inbox: &mut Inbox,
        history: &mut History,
        stream: StreamId,
        reply: Option<&[u8]>,
    ) {
        let Some(index) = self
            .attempts
            .iter()
            .position(|attempt| attempt.stream == stream)
        else {
            return;
        };
        let attempt = self.attempts.remove(index);
        let reply = reply.and_then(SyncMessage::decode);
        let Some(reply) = reply.filter(|reply| *reply.from == *attempt.peer && self.expects(reply))
        else {
            debug!("serf: Event sync with {} failed", attempt.peer);
            self.failed += 1;
            self.is_blocked = true;
            for gap in inbox.gaps.values_mut().chain(&mut self.handover) {
                gap.failures += 1;
            }
            return;
        };
        let has_progress = self.handle_response(cx, inbox, history, &reply);
        if has_progress && reply.response.is_some_and(|response| response.is_truncated) {
            self.requested = Some(attempt.peer.clone());
        }
        // A peer that adds no request is not behind.
        let has_passed = |last: &EventId| {
            let request = reply.request.as_ref();
            request.is_none_or(|request| request.cursor(last.origin) >= Some(last.seq))
        };
        if let Some(last) = attempt.own_last.filter(has_passed) {
            self.confirm(last);
        }
        if attempt.may_continue && reply.request.is_some() {
            self.open(cx, attempt.peer, reply.request);
        }
    }

    fn expects(&self, message: &SyncMessage<'_>) -> bool {
        let nonce = message.response.as_ref().map(|response| response.nonce);
        self.nonces
            .iter()
            .any(|(expected, _)| Some(*expected) == nonce)
    }

    /// Applies the response in a message, if it answers a request of this node. Returns whether it has brought deliverable events.
    fn handle_response(
        &mut self,
        cx: &mut Context,
        inbox: &mut Inbox,
        history: &mut History,
        message: &SyncMessage<'_>,
    ) -> bool {
        let Some(response) = &message.response else {
            return false;
        };
        let index = self
            .nonces
            .iter()
            .position(|(nonce, _)| *nonce == response.nonce);
        let Some((_, asked_at)) = index.and_then(|index| self.nonces.remove(index)) else {
            return false;
        };
        self.is_blocked = false;
        self.duration = cx.now.saturating_duration_since(asked_at).min(WAIT_MAX);
        let is_quick = self.duration < cx.gossip.timing().probe_interval;
        let batch_bytes = if is_quick {
            2 * self.batch_bytes
        } else {
            self.batch_bytes / 2
        };
        self.batch_bytes = batch_bytes.clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX);
        history.handle_floors(cx.now, &response.floors, Evidence::Verified);
        inbox.handle_contact(cx);
        exchange::apply(cx, inbox, history, (&message.from, asked_at), response)
    }
}
