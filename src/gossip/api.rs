//! The interface of [`Gossip`] for the delegate: commands and accessors.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use zeroize::Zeroizing;

use super::Gossip;
use super::action::{Exchange, Purpose};
use super::codec::keyring::Keyring;
use super::codec::message::Message;
use super::codec::shared_message::SharedMessage;
use super::diagnostics::journal::{Journal, Observation};
use super::diagnostics::rejections::Rejections;
use super::dissemination::{BroadcastOptions, Queue};
use super::event::GossipEvent;
use super::failure_detector::paths::Packets;
use super::join::JoinFor;
use super::join::proofs;
use super::membership::table::{LOCAL, Node};
use super::timing::Timing;
use crate::model::{GossipFigures, Histogram, NodeInfo, NodeName};

/// Current resource usage of the gossip layer. An idle node has only a few timers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GossipGauges {
    /// Known nodes, including the local node.
    pub nodes: usize,
    /// Pending timers.
    pub timers: usize,
    /// Open streams, incoming and outgoing.
    pub streams: usize,
    /// Pings on behalf of other nodes (indirect probes) that have no ack yet.
    pub relays: usize,
    /// Push/pulls that are being merged.
    pub merges: usize,
    /// Joins in progress.
    pub joins: usize,
    /// Running attempts across all joins.
    pub join_attempts: usize,
    /// Broadcasts in all queues.
    pub broadcasts: usize,
    /// Bytes held for streams and push/pulls.
    pub held_bytes: usize,
}

/// Commands.
impl Gossip {
    /// Broadcasts a user message of at most 65,507 bytes. Receivers reject a longer one.
    pub fn broadcast(
        &mut self,
        now: Instant,
        queue: Queue,
        message: &[u8],
        options: BroadcastOptions,
    ) {
        self.cx.now = now;
        if options.direct && queue.is_transient() && self.unidentified() > 0 {
            // Unidentified members count as Serf agents, which limits the send rate.
            self.greetings.identify(&mut self.cx, &self.members);
        }
        let message = SharedMessage::user(message);
        self.dissemination
            .broadcast(&mut self.cx, &self.members, queue, message, options);
        self.perform();
    }

    /// Whether the direct send queue has room for another message of this kind.
    ///
    /// The queue never drops a message, so callers must wait or fail while this is false.
    pub fn has_room(&self, queue: Queue) -> bool {
        self.dissemination.has_room(&self.cx, &self.members, queue)
    }

    /// Whether every direct broadcast of this kind has been sent to all of its receivers.
    pub fn is_flushed(&self, queue: Queue) -> bool {
        self.dissemination.is_flushed(queue)
    }

    /// Sends a user message to the node with this name and address.
    ///
    /// The message goes in a packet if it fits, and over a stream if it is too large or the UDP path is unreliable. Streams are
    /// opened only to members, because an untrusted peer can request a response to any address.
    pub fn send_user(&mut self, now: Instant, to: SocketAddr, name: &str, message: &[u8]) {
        self.cx.now = now;
        let is_large = self.cx.is_large(message);
        let needs_stream = is_large || self.paths.packets_to(to) != Packets::Arrive;
        let streamed = needs_stream && self.members.at(name, to).is_some();
        if streamed {
            self.streamed_messages.send(&mut self.cx, message, &[to]);
        }
        if !is_large || !streamed {
            let message = Zeroizing::new(Message::User(message).to_bytes());
            self.cx.send_alone(to, &message);
        }
        self.perform();
    }

    /// Joins a cluster through the nodes at these addresses, and returns the join's ID. A [`GossipEvent::Joined`] with this ID
    /// follows, unless [`Self::cancel_join`] is called first.
    pub fn join(&mut self, now: Instant, whose: JoinFor, addresses: &[String]) -> u64 {
        self.cx.now = now;
        let (cx, members) = (&mut self.cx, &self.members);
        let join = self.joins.start(cx, members, whose, None, addresses);
        self.perform();
        join
    }

    /// Cancels a join and its attempts. No event follows.
    pub fn cancel_join(&mut self, now: Instant, join: u64) {
        self.cx.now = now;
        self.joins.cancel(&mut self.cx, &self.members, join);
        self.perform();
    }

    /// Reconnects to a departed member until it returns or is [forgotten](Self::forget_gone). A member that has `left` is contacted
    /// only if it is a seed. `answered` states whether the member is verified; `None` takes that from the membership table.
    pub fn note_gone(
        &mut self,
        now: Instant,
        name: NodeName,
        addr: SocketAddr,
        left: bool,
        answered: Option<bool>,
    ) {
        self.cx.now = now;
        let (cx, members) = (&mut self.cx, &self.members);
        self.reconnect
            .handle_departed(cx, members, (name, addr), left, answered);
    }

    /// Stops reconnecting to a departed member.
    pub fn forget_gone(&mut self, name: &NodeName) {
        self.reconnect.forget(name);
    }

    /// Stops reconnecting to a member that joined or returned at the address `at`.
    pub fn note_returned(&mut self, now: Instant, name: &NodeName, at: SocketAddr) {
        self.cx.now = now;
        if *name != self.members.name {
            self.reconnect.handle_alive(&mut self.cx, name, at);
        }
    }

    /// Stops reconnecting and validating claims, because this node is leaving.
    pub fn stop_looking(&mut self) {
        self.validator.stop(&mut self.cx);
        self.reconnect.stop();
    }

    /// Challenges a member from `at` on, regardless of what other nodes claim. [`GossipEvent::Verified`] follows if it answers.
    pub fn verify(&mut self, at: Instant, name: &str) {
        if let Some(id) = self.members.set_unanswered(name) {
            self.validator
                .check_liveness(&mut self.cx, &self.members, at, id);
        }
    }

    /// Checks whether the node at this address really has this node's name, from `at` on. If it does,
    /// [`GossipEvent::Outranked`] follows, and otherwise [`GossipEvent::Unrivalled`].
    pub fn challenge(&mut self, at: Instant, rival: SocketAddr) {
        self.validator
            .check_rival(&mut self.cx, &self.members, at, rival);
    }

    /// Marks a node as verified, because it has acked a ping.
    pub(crate) fn set_answered(&mut self, name: &str) {
        if let Some(name) = self.members.set_answered(name) {
            self.cx.emit(GossipEvent::Verified(name));
        }
    }

    /// Adds an observation about a node to the journal.
    pub(crate) fn record(&mut self, now: Instant, name: &str, observation: Observation) {
        self.cx.now = now;
        self.cx.record(&self.members, name, observation);
    }

    /// Replaces the keyring. The new primary key encrypts all subsequent messages.
    pub fn set_keyring(&mut self, keyring: Keyring) {
        self.cx.envelope.set_keyring(keyring);
    }

    /// Sends a nonce challenge to the node with this name and address, because the delegate suspects that a message was
    /// replayed. A [`GossipEvent::Proved`] with `number` follows.
    pub fn prove(&mut self, now: Instant, name: &str, at: SocketAddr, number: u32) {
        self.cx.now = now;
        proofs::prove_message(&mut self.cx, &self.members, (name, at), number);
        self.perform();
    }

    /// Sends a nonce challenge to a member, followed by a push/pull.
    pub(crate) fn compare_proven(&mut self, now: Instant, name: &str) {
        self.cx.now = now;
        let (cx, members) = (&mut self.cx, &self.members);
        if let Some(node) = members.living(name) {
            let exchange = Exchange::Periodic(node.info.name.clone());
            let purpose = proofs::prove_first(cx, members, Purpose::Exchange(exchange));
            cx.open(node.info.socket_addr(), purpose);
        }
        self.perform();
    }

    /// Sets the payload with which this node answers nonce challenges. `encode` appends it to an empty buffer.
    pub fn set_presence(&mut self, encode: impl FnOnce(&mut Vec<u8>)) {
        self.streams.presence.clear();
        encode(&mut self.streams.presence);
    }

    /// Sets the payload of this node's acks.
    pub fn set_ack_payload(&mut self, payload: Vec<u8>) {
        self.responder.payload = payload;
    }

    /// Sets the delegate's extension records, encoded, for acks to serfling members. The prober receives them in
    /// [`GossipEvent::Acked`]. They share a packet with the ack, so they should stay below 512 bytes.
    pub fn set_ack_records(&mut self, records: &[u8]) {
        records.clone_into(&mut self.responder.records);
    }

    /// Sets the delegate's part of the digest. Nodes whose values keep differing start a push/pull, so the value must be equal on
    /// two nodes that have merged each other's state.
    pub const fn set_state_digest(&mut self, digest: u32) {
        self.responder.delegate_digest = digest;
    }

    /// Picks up to `count` random live members that are known to run serfling, verified ones first.
    pub fn pick_serfling_members(&mut self, count: usize) -> Vec<Arc<NodeInfo>> {
        let nodes = &self.members.nodes;
        let qualifies = |id, node: &Node| id != LOCAL && !node.is_gone() && node.is_serfling();
        let picked = nodes.pick_known_first(&mut self.cx.rng, count.min(nodes.len()), qualifies);
        let picked = picked.into_iter().filter_map(|id| nodes.get(id));
        picked.map(|node| Arc::clone(&node.info)).collect()
    }

    /// Returns an unpredictable nonce that does not repeat after a virtual machine rollback. Only the receiver of a ping with
    /// this nonce can ack it.
    pub fn unguessable(&mut self) -> u32 {
        self.cx.unguessable()
    }
}

/// Accessors.
impl Gossip {
    /// The address that this node advertises.
    pub fn advertise(&self) -> SocketAddr {
        self.members.advertise
    }

    /// Number of alive or suspect nodes, including the local node.
    pub const fn present(&self) -> usize {
        self.members.peers_active + 1
    }

    /// Number of unverified nodes, including those that failed or left.
    pub const fn unverified(&self) -> usize {
        self.members.nodes.unverified()
    }

    /// Whether a node is verified, that is, has acked a ping from this node.
    pub fn has_answered(&self, name: &str) -> bool {
        self.members.has_answered(name)
    }

    /// Whether the live member of this name is known to run serfling. A new member is unknown until its first ping, direct
    /// ack or push/pull arrives.
    pub fn is_serfling(&self, name: &str) -> bool {
        self.members.living(name).is_some_and(Node::is_serfling)
    }

    /// Number of live members that are known to be Serf agents. Takes constant time.
    pub const fn serf_agents(&self) -> usize {
        self.members.nodes.serf_agents()
    }

    /// Number of live members that are not known yet to be either Serf agents or serfling nodes. Takes constant time.
    pub const fn unidentified(&self) -> usize {
        self.members.nodes.unidentified()
    }

    /// The member with this name, unless it has failed or left.
    pub fn living(&self, name: &str) -> Option<Arc<NodeInfo>> {
        let node = self.members.living(name)?;
        Some(Arc::clone(&node.info))
    }

    /// The departed members that this node tries to reconnect to.
    pub fn gone(&self) -> impl Iterator<Item = &NodeName> {
        self.reconnect.targets()
    }

    /// The last known address of a departed member that this node tries to reconnect to.
    pub fn sought_at(&self, name: &str) -> Option<SocketAddr> {
        self.reconnect.target_addr(name)
    }

    /// The suspected members, each with the names of the nodes that suspect it.
    pub fn suspects(&self) -> impl Iterator<Item = (&str, &[Box<str>])> {
        self.suspicions.iter().filter_map(|(id, from)| {
            let node = self.members.get(id)?;
            Some((&*node.info.name, from))
        })
    }

    /// Human-readable descriptions of the partially broken paths from this node.
    pub fn broken_paths(&self) -> impl Iterator<Item = String> + '_ {
        self.paths.describe()
    }

    /// The diagnostic history of the members.
    pub(crate) const fn journal(&self) -> &Journal {
        &self.cx.journal
    }

    /// If this node is isolated: since when, and whether pings have arrived since then.
    pub(crate) fn silence(&self, now: Instant) -> Option<(Instant, bool)> {
        let patience = self.cx.timing.probe_timeout;
        self.probes.isolation(now, patience)
    }

    /// Whether this address is reachable only through indirect probes.
    pub(crate) fn needs_detour(&self, addr: SocketAddr) -> bool {
        self.paths.needs_detour(addr)
    }

    /// Whether packets from this address arrive; `None` unless packets to the address are being lost.
    pub(crate) fn hears(&self, addr: SocketAddr) -> Option<bool> {
        self.paths.hears(addr)
    }

    /// The encryption keys; `None` if the cluster is not encrypted.
    pub fn keyring(&self) -> Option<&Keyring> {
        self.cx.envelope.keyring()
    }

    /// Lifeguard's health score: 0 if this node is healthy, at most 7.
    pub const fn health_score(&self) -> u32 {
        self.cx.awareness.score
    }

    /// Intervals, timeouts and multipliers.
    pub const fn timing(&self) -> &Timing {
        &self.cx.timing
    }

    /// Counters since the start. Gauges are zero.
    pub const fn counters(&self) -> &GossipFigures {
        &self.cx.counters
    }

    /// Round-trip times of directly acked probes.
    pub const fn probe_round_trips(&self) -> &Histogram {
        self.probes.round_trips()
    }

    /// Counts of rejected packets and streams, by source and reason.
    pub const fn rejections(&self) -> &Rejections {
        &self.cx.rejections
    }

    /// Whether a live member is a Serf agent or has not been identified yet.
    pub const fn may_have_serf_agents(&self) -> bool {
        self.members.nodes.may_have_serf_agents()
    }

    /// Number of broadcasts in a queue.
    pub fn queued(&self, queue: Queue) -> usize {
        self.dissemination.queued(queue)
    }

    /// The memory budget of this node.
    pub const fn memory(&self) -> crate::model::MemoryBudget {
        self.cx.memory
    }

    /// Bytes held for streams, and for push/pulls that are being merged.
    pub fn held_bytes(&self) -> usize {
        self.streams.held() + self.push_pulls.held()
    }

    /// Bytes written to streams that are still open.
    pub fn written_bytes(&self) -> usize {
        self.streams.written()
    }

    /// Returns the current gauges.
    pub fn gauges(&self) -> GossipGauges {
        GossipGauges {
            nodes: self.members.nodes.len(),
            timers: self.cx.timers.len(),
            streams: self.streams.len(),
            relays: self.cx.challenges.relays(),
            merges: self.push_pulls.merges.len(),
            joins: self.joins.len(),
            join_attempts: self.joins.running(),
            broadcasts: self.dissemination.len(),
            held_bytes: self.held_bytes(),
        }
    }
}
