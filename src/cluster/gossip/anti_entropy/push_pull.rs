//! Serves the push/pulls (full state exchanges) that other nodes start, and encodes this node's
//! state.
//!
//! This node responds with its own state, and then [merges](super::merge) the state in the request.
//! The cost of encoding is proportional to the cluster size, so there is at most one encoding per
//! event loop iteration, shared by all waiting requests. Source: hashicorp/memberlist, `net.go`
//! (`handleConn`, `sendLocalState`).

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

use rand::seq::IndexedRandom;

use crate::cluster::gossip::action::{GossipAction, PushPullKind, StreamPurpose};
use crate::cluster::gossip::anti_entropy::merge::{INBOUND_PUSH_PULLS_MAX, MergeQueue};
use crate::cluster::gossip::codec::extension::{ExtensionType, Extensions};
use crate::cluster::gossip::codec::message::NodeState;
use crate::cluster::gossip::codec::stream::{RemoteState, encode_extended_push_pull};
use crate::cluster::gossip::context::GossipContext;
use crate::cluster::gossip::diagnostics::rejections::RejectionReason;
use crate::cluster::gossip::event::GossipEvent;
use crate::cluster::gossip::membership::record::MemberRecord;
use crate::cluster::gossip::membership::state::Membership;
use crate::model::{NodeName, StreamId};
use crate::util::lossless;

/// For states larger than this, in bytes, reading, responding and merging take separate event loop
/// iterations.
const LARGE_STATE_BYTES: usize = 64 * 1024;
/// Number of event loop iterations between two encodings of a large state. The pause leaves an
/// iteration in which the agent serves its clients, so no client waits for more than one encoding.
const LARGE_STATE_COOLDOWN_ITERATIONS: u8 = 3;
/// Largest node list, in bytes, that is searched for this node's name to detect a misdirected
/// request. The limit corresponds to about 10,000 nodes and a search of two milliseconds. Larger
/// requests are served without the check.
const NAME_SEARCH_BYTES_MAX: usize = 1024 * 1024;
/// Maximum total size of the responses that share one encoded state, in bytes before compression.
pub(crate) const SHARED_STATE_BYTES_MAX: usize = 1024 * 1024;

/// Number of failed outbound push/pulls after which a newly started node gives up on its replay
/// protection and trusts the states that other nodes send unasked. Otherwise a node without
/// outbound TCP could never catch up.
const FAILED_PUSH_PULLS_MAX: u8 = 5;
/// How long inbound requests wait for the first contact, in probe timeouts.
const FIRST_CONTACT_PROBE_TIMEOUTS: u32 = 2;
/// How many bytes at the start of a state are searched for a member to make the first contact with.
/// This covers about 100 nodes.
const SENDER_SEARCH_BYTES_MAX: usize = 16 * 1024;

/// An inbound push/pull that awaits its response.
struct InboundPushPull {
    from: SocketAddr,
    state: RemoteState,
}

/// Progress of the *first contact*: the push/pull that a newly started node initiates before it
/// serves one.
///
/// An unsolicited state may be a replay, which would make a node that has just started accept old
/// events and queries. Such a node therefore pulls a fresh state from a member first, and inbound
/// requests wait until that pull has finished. See also
/// [`nonce_challenge`](crate::cluster::gossip::join::nonce_challenge).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum FirstContactState {
    #[default]
    NotStarted,
    /// A pull is in progress until this deadline. The deadline is needed because TCP may work in
    /// one direction only.
    InProgress(Instant),
    Finished,
}

/// Responds to inbound push/pulls, and holds the received states until they are merged.
///
/// A request waits here until the delegate (the Serf layer above) has supplied its part of the
/// local state. Under overload, the newest request is served first and the oldest is rejected.
#[derive(Default)]
pub(crate) struct PushPullServer {
    pub(crate) merges: MergeQueue,
    first_contact: FirstContactState,
    /// Whether a node other than this one has answered the nonce challenge before a push/pull.
    has_peer_passed_challenge: bool,
    /// Set once this node has merged a state that it requested from a peer, or too many push/pulls
    /// have failed.
    trusts_unsolicited_state: bool,
    /// Number of failed push/pulls with members that ack pings.
    failed_push_pull_count: u8,
    /// Number of times this node has sent its state.
    sent_state_count: u64,
    /// The inbound push/pulls that have not received their response yet.
    requests: HashMap<StreamId, InboundPushPull>,
    /// The requests for which no state has been encoded yet. They are served last in, first out,
    /// because under overload the oldest have timed out already.
    waiting_streams: VecDeque<StreamId>,
    /// Number of event loop iterations to wait before the local state is encoded again.
    cooldown_iterations: u8,
}

/// The first contact, which protects a newly started node from replayed states.
impl PushPullServer {
    /// The deadline of the first contact, after which waiting requests are served regardless.
    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        match self.first_contact {
            FirstContactState::InProgress(deadline) => Some(deadline),
            _ => None,
        }
    }

    /// Gives up on the first contact if its deadline has passed.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        if self.poll_timeout().is_some_and(|deadline| deadline <= now) {
            self.finish_first_contact();
        }
    }

    /// Records the response to the nonce challenge before a push/pull. This node's own response
    /// proves nothing: an attacker can reflect the challenge, and then replay a state.
    pub(crate) fn record_challenge_response(&mut self, members: &Membership, payload: &[u8]) {
        let responder = Extensions::new(payload).get(ExtensionType::Sender);
        if responder != Some(&*lossless::to_bytes(&members.name)) {
            self.has_peer_passed_challenge = true;
        }
    }

    /// Records that a peer's state has been merged completely. A state that this node requested
    /// completes the first contact.
    pub(crate) const fn record_merge(&mut self, kind: &PushPullKind) {
        if !matches!(kind, PushPullKind::Inbound(_)) {
            self.trusts_unsolicited_state |= self.has_peer_passed_challenge;
            self.finish_first_contact();
        }
    }
}

/// Serving inbound push/pulls.
impl PushPullServer {
    /// Whether a request can be served or a state merged now.
    pub(crate) fn has_pending_work(&self) -> bool {
        let can_serve = !self.waiting_streams.is_empty() && !self.is_first_contact_in_progress();
        can_serve || self.merges.has_pending_work()
    }

    /// Whether requests have to wait for the first contact.
    const fn is_first_contact_in_progress(&self) -> bool {
        matches!(self.first_contact, FirstContactState::InProgress(_))
    }

    /// Whether the peer of the next push/pull has to pass a [nonce
    /// challenge](crate::cluster::gossip::join::nonce_challenge) first.
    pub(crate) fn needs_nonce_challenge(&self, cx: &GossipContext) -> bool {
        !self.trusts_unsolicited_state && cx.envelope.keyring().is_some()
    }

    /// Counts a failed push/pull with a member that acks pings. A node without outbound TCP
    /// eventually has to trust unsolicited states.
    pub(crate) const fn record_failed_push_pull(&mut self) {
        self.failed_push_pull_count = self.failed_push_pull_count.saturating_add(1);
        if self.failed_push_pull_count >= FAILED_PUSH_PULLS_MAX {
            self.trusts_unsolicited_state = true;
        }
    }

    /// Finishes the first contact, whether or not it has succeeded.
    pub(crate) const fn finish_first_contact(&mut self) {
        self.first_contact = FirstContactState::Finished;
    }

    /// Bytes held for states that await a response or a merge.
    pub(crate) fn buffered_bytes(&self) -> usize {
        let request_sizes = self
            .requests
            .values()
            .map(|request| request.state.buffered_bytes());
        request_sizes.sum::<usize>() + self.merges.buffered_bytes()
    }

    /// Whether at most one peer has received this node's state.
    pub(crate) const fn has_sent_state_at_most_once(&self) -> bool {
        self.sent_state_count <= 1
    }

    /// Counts down the encoding cooldown at the start of an event loop iteration.
    pub(crate) const fn begin_iteration(&mut self) {
        self.cooldown_iterations = self.cooldown_iterations.saturating_sub(1);
    }

    /// Starts the cooldown if the state that this node has just encoded is large.
    pub(crate) const fn record_encoded_size(&mut self, state_len: usize) {
        if state_len > LARGE_STATE_BYTES {
            self.cooldown_iterations = LARGE_STATE_COOLDOWN_ITERATIONS;
        }
    }

    /// Requests the delegate's state for the latest waiting push/pull, once the cooldown has
    /// expired.
    pub(crate) fn serve_next_request(&mut self, cx: &mut GossipContext) {
        if self.cooldown_iterations == 0
            && !self.is_first_contact_in_progress()
            && let Some(stream) = self.waiting_streams.pop_back()
        {
            // Allow only one encoding in this iteration.
            self.cooldown_iterations = 1;
            cx.emit(GossipEvent::LocalStateRequested(stream));
        }
    }

    /// Queues an inbound push/pull for a response, or rejects it if it is misdirected or this node
    /// is overloaded. `unsent_bytes` is the amount of output that this node is still preparing for
    /// all streams.
    pub(crate) fn handle_request(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        (stream, from): (StreamId, SocketAddr),
        state: RemoteState,
        unsent_bytes: usize,
    ) {
        // Joins and pull-only requests, which list no nodes, may come from a peer that does not
        // know this node. A periodic push/pull that does not list this node was meant for the
        // previous owner of this address.
        let is_for_any_node = state.is_join() || state.remaining_node_count() == 0;
        if !is_for_any_node
            && state.encoded_nodes_len() <= NAME_SEARCH_BYTES_MAX
            && !state.may_contain_node(&members.name)
        {
            let error = "the request is meant for a node that previously used this address";
            cx.queue_action(GossipAction::RejectStream(
                stream,
                RejectionReason::NotAllowed,
                error,
            ));
            return;
        }

        if unsent_bytes > cx.memory_budget.unsent_stream_bytes_max() {
            let error = "too much outbound data is queued";
            cx.queue_action(GossipAction::RejectStream(
                stream,
                RejectionReason::OverCapacity,
                error,
            ));
            return;
        }

        if self.waiting_streams.len() + self.merges.len() >= INBOUND_PUSH_PULLS_MAX {
            // Shed the oldest request, which is the most likely to have timed out. If none is
            // waiting, reject the new one.
            let oldest_stream = self.waiting_streams.pop_front();
            let error = "too many pending push/pull requests";
            let rejected_stream = oldest_stream.unwrap_or(stream);
            self.requests.remove(&rejected_stream);
            cx.queue_action(GossipAction::RejectStream(
                rejected_stream,
                RejectionReason::OverCapacity,
                error,
            ));
            if oldest_stream.is_none() {
                return;
            }
        }

        if self.first_contact == FirstContactState::NotStarted
            && let Some((name, to)) = pick_first_contact(cx, members, &state, from)
        {
            let deadline = cx.now + FIRST_CONTACT_PROBE_TIMEOUTS * cx.timing.probe_timeout;
            self.first_contact = FirstContactState::InProgress(deadline);
            let is_join = state.is_join();
            let kind = PushPullKind::FirstContact { is_join, name };
            cx.open_stream(to, StreamPurpose::PushPull(kind));
        }

        let is_large = state.buffered_bytes() > LARGE_STATE_BYTES;
        self.requests
            .insert(stream, InboundPushPull { from, state });
        self.waiting_streams.push_back(stream);
        if !is_large {
            self.serve_next_request(cx);
        }
    }

    /// Records that this node's state was sent on a stream. Returns the request, if the other node
    /// started the push/pull.
    pub(crate) fn complete_request(
        &mut self,
        stream: StreamId,
    ) -> Option<(SocketAddr, RemoteState)> {
        self.sent_state_count += 1;
        let request = self.requests.remove(&stream)?;
        Some((request.from, request.state))
    }

    /// The peer's state in the inbound push/pull on this stream.
    pub(crate) fn request_state(&self, stream: StreamId) -> Option<&RemoteState> {
        self.requests.get(&stream).map(|request| &request.state)
    }

    /// Dequeues the next waiting request if `predicate` accepts its state.
    pub(crate) fn pop_waiting_if(
        &mut self,
        predicate: impl FnOnce(&RemoteState) -> bool,
    ) -> Option<StreamId> {
        let next_stream = *self.waiting_streams.back()?;
        if !predicate(self.request_state(next_stream)?) {
            return None;
        }
        self.waiting_streams.pop_back()
    }
}

/// Picks the member for the first contact from the alive nodes in `state`: the one at the sender's
/// IP address if there is one, otherwise a random one.
fn pick_first_contact(
    cx: &mut GossipContext,
    members: &Membership,
    state: &RemoteState,
    from: SocketAddr,
) -> Option<(NodeName, SocketAddr)> {
    let mut candidates = Vec::new();
    for decoded_node in state.nodes_within(SENDER_SEARCH_BYTES_MAX) {
        if let Ok(update) = decoded_node
            && update.state == NodeState::Alive
            && let Some(addr) = update.socket_addr()
            && addr != members.advertise_addr
            && members.admission.check_ip(addr.ip()).is_ok()
        {
            candidates.push((NodeName::from(&*update.node), addr));
        }
    }

    let sender = candidates.iter().find(|(_, addr)| addr.ip() == from.ip());
    sender.or_else(|| candidates.choose(&mut cx.rng)).cloned()
}

/// Encodes this node's state: the known nodes, followed by the delegate's `user_state`. Nodes
/// without protocol versions are left out, because other agents would reject the whole state.
pub(crate) fn encode_state(members: &Membership, is_join: bool, user_state: &[u8]) -> Vec<u8> {
    // The local node comes first, which identifies the sender and survives truncation of the list.
    let nodes = members.nodes.iter();
    let remote_nodes = nodes.filter(|node| node.info.name != members.name && node.has_versions());
    let updates = std::iter::once(members.nodes.local())
        .chain(remote_nodes)
        .map(MemberRecord::to_update);
    let mut encoded_state = Vec::new();
    encode_extended_push_pull(
        is_join,
        Extensions::VERSION,
        updates,
        user_state,
        &mut encoded_state,
    );
    encoded_state
}
