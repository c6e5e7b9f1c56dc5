//! The table of known nodes, and the ring in which they are probed.
//!
//! In a large cluster this table dominates the process's memory, so entries are small: the name index stores only ids, and a node's
//! description is shared with the layers above. The ring is shuffled after each pass, which also removes nodes that departed long
//! ago. Source: hashicorp/memberlist, `state.go` (`resetNodes`, `aliveNode`) and `util.go` (`kRandomNodes`).
//!
//! Invariants: each node is in the index and in the ring exactly once, and [`Totals`] is the sum over all nodes. The fields that
//! enter the totals must therefore be changed through the table's setters.

use std::borrow::Cow;
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hashbrown::HashTable;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use slab::Slab;

use crate::gossip::codec::extension::Extensions;
use crate::gossip::codec::message::{Claim, ClaimExtensions, NodeState, Versions};
use crate::model::NodeInfo;
use crate::util::lossless;

/// Approximate memory per node in bytes, across this table, the member list and the snapshot. Excludes the name and metadata.
const NODE_BYTES: usize = 512;

/// Index of a node in the table. The index of a removed node is reused.
pub(crate) type NodeId = u32;

/// The index of this node, which is never removed.
pub(crate) const LOCAL: NodeId = 0;

/// The address and protocol version for sending packets to a node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Receiver {
    pub(crate) to: SocketAddr,
    /// The highest memberlist protocol version that the node supports.
    pub(crate) protocol_max: u8,
}

/// Which program a member runs, and therefore whether it understands [extension records](crate::gossip::codec::extension).
///
/// Only a message that the member wrote itself is evidence: a ping, a direct ack, or the header of its push/pull. The latest
/// evidence wins, because an upgrade or a rollback keeps the name and the address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Implementation {
    /// No message of the member has arrived yet.
    #[default]
    Unknown,
    /// A Serf agent: its latest message lacked the key `X`.
    Serf,
    /// A serfling node.
    Serfling,
}

impl Implementation {
    /// The implementation that wrote a message with these extensions.
    pub(crate) const fn of(extensions: Extensions<'_>) -> Self {
        if extensions.is_present() {
            Self::Serfling
        } else {
            Self::Serf
        }
    }
}

/// A known node.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) info: Arc<NodeInfo>,
    pub(crate) incarnation: u32,
    pub(crate) state: NodeState,
    implementation: Implementation,
    /// Whether claims about the node carry the serfling mark. Unlike `implementation`, the mark also arrives through other members,
    /// so it covers nodes that this node cannot reach.
    is_marked: bool,
    /// Whether the node is *verified*: it has answered a challenge of this node, or is this node. Unverified nodes may be spoofed.
    pub(crate) answered: bool,
    /// The number of the first [broadcast](crate::gossip::dissemination) after the node joined or
    /// returned. The node is not sent earlier events and queries.
    pub(crate) since: u64,
    /// Whether other nodes have reported its return from a failure, and it has not answered since.
    pub(crate) is_back: bool,
    /// Whether the node encodes its IPv4 address in 16 bytes, as Serf does by default. The encoding must be preserved, because
    /// memberlist compares addresses bytewise and would detect a conflict with itself.
    pub(crate) long_addr: bool,
}

impl Node {
    /// Creates an active node.
    pub(crate) fn new(info: Arc<NodeInfo>, incarnation: u32) -> Self {
        Self {
            info,
            incarnation,
            state: NodeState::Alive,
            implementation: Implementation::Unknown,
            is_marked: false,
            answered: false,
            since: 0,
            is_back: false,
            long_addr: false,
        }
    }

    /// The address in the node's own encoding.
    fn written_addr(&self) -> IpAddr {
        match self.info.addr {
            IpAddr::V4(addr) if self.long_addr => addr.to_ipv6_mapped().into(),
            addr => addr,
        }
    }

    /// Approximate size in bytes, including the delegate's data.
    fn bytes(&self) -> usize {
        NODE_BYTES + self.info.name.len() + 2 * self.info.meta().len()
    }

    /// Where to send packets.
    pub(crate) fn receiver(&self) -> Receiver {
        Receiver {
            to: self.info.socket_addr(),
            protocol_max: self.info.protocol.max,
        }
    }

    pub(crate) const fn is_gone(&self) -> bool {
        matches!(self.state, NodeState::Dead | NodeState::Left)
    }

    /// Whether the node is known to run serfling.
    pub(crate) fn is_serfling(&self) -> bool {
        self.implementation == Implementation::Serfling
    }

    /// Whether the node is live, and its implementation is not known yet.
    pub(crate) fn is_unidentified(&self) -> bool {
        self.implementation == Implementation::Unknown && !self.is_gone()
    }

    /// Whether the node is live, and neither its own messages nor the claims about it rule out that it is a Serf agent.
    const fn may_be_serf_agent(&self) -> bool {
        match self.implementation {
            _ if self.is_gone() => false,
            Implementation::Unknown => !self.is_marked,
            Implementation::Serf => true,
            Implementation::Serfling => false,
        }
    }

    /// The node's summand in the [digest](crate::gossip::anti_entropy::digest); 0 if it has departed.
    pub(crate) fn hash(&self) -> u32 {
        if self.is_gone() {
            return 0;
        }
        let ip = match self.info.addr {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        let mut crc = crc32fast::Hasher::new();
        crc.update(&[self.state as u8]);
        crc.update(&self.incarnation.to_be_bytes());
        crc.update(&ip.octets());
        crc.update(&self.info.port.to_be_bytes());
        crc.update(&lossless::to_bytes(&self.info.name));
        crc.update(self.info.meta());
        // CRC-32 is linear, so similar changes to several nodes could cancel in the sum. MurmurHash3's finalizer prevents that.
        let mut hash = crc.finalize();
        hash = (hash ^ (hash >> 16)).wrapping_mul(0x85eb_ca6b);
        hash = (hash ^ (hash >> 13)).wrapping_mul(0xc2b2_ae35);
        hash ^ (hash >> 16)
    }

    /// Whether the node can be sent to others. Other agents reject messages that contain a node without versions.
    pub(crate) fn can_be_sent(&self) -> bool {
        self.info.protocol.max > 0
    }

    pub(crate) fn versions(&self) -> Versions {
        Versions {
            protocol: self.info.protocol,
            delegate: self.info.delegate,
        }
    }

    /// The node's current state as a claim.
    pub(crate) fn claim(&self) -> Claim<'_> {
        Claim {
            state: self.state,
            incarnation: self.incarnation,
            node: Cow::Borrowed(&self.info.name),
            addr: Some(self.written_addr()),
            port: self.info.port,
            meta: self.info.meta(),
            versions: Some(self.versions()),
            extensions: ClaimExtensions {
                is_serfling: self.is_marked,
                ..ClaimExtensions::default()
            },
            ..Claim::default()
        }
    }

    /// The suspect or dead message for the node, in the name of `from`; `None` if the node is alive.
    pub(crate) fn accusation<'a>(&'a self, from: &'a str) -> Option<Claim<'a>> {
        let (name, incarnation) = (&*self.info.name, self.incarnation);
        match self.state {
            NodeState::Alive => None,
            NodeState::Suspect => Some(Claim::suspect(name, incarnation, from)),
            NodeState::Dead => Some(Claim::dead(name, incarnation, from)),
            NodeState::Left => Some(Claim::dead(name, incarnation, name)),
        }
    }
}

/// Sums over nodes. The table maintains them incrementally, so that reading them takes constant time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Totals {
    unverified: usize,
    unverified_bytes: usize,
    /// Live members that are known to be Serf agents.
    serf_agents: usize,
    /// Live members whose implementation is unknown.
    unidentified: usize,
    /// Live members that may be Serf agents.
    possible_serf_agents: usize,
    /// Wrapping sum of [`Node::hash`].
    hash: u32,
}

impl Totals {
    fn of(node: &Node) -> Self {
        Self {
            unverified: usize::from(!node.answered),
            unverified_bytes: if node.answered { 0 } else { node.bytes() },
            serf_agents: usize::from(
                node.implementation == Implementation::Serf && !node.is_gone(),
            ),
            unidentified: usize::from(node.is_unidentified()),
            possible_serf_agents: usize::from(node.may_be_serf_agent()),
            hash: node.hash(),
        }
    }

    /// Replaces the summand `old` with `new`.
    const fn replace(&mut self, old: Self, new: Self) {
        self.unverified = self.unverified + new.unverified - old.unverified;
        self.unverified_bytes = self.unverified_bytes + new.unverified_bytes - old.unverified_bytes;
        self.serf_agents = self.serf_agents + new.serf_agents - old.serf_agents;
        self.unidentified = self.unidentified + new.unidentified - old.unidentified;
        self.possible_serf_agents =
            self.possible_serf_agents + new.possible_serf_agents - old.possible_serf_agents;
        self.hash = self.hash.wrapping_add(new.hash).wrapping_sub(old.hash);
    }
}

/// Capacity to add to a list of `len` nodes that is full. The usual doubling would leave up to half
/// of the memory unused.
pub(crate) const fn spare(len: usize) -> usize {
    len / 8 + 16
}

/// The name index is not shrunk on account of spare capacity below this many nodes.
const INDEX_KEPT: usize = 64;

/// The slab key of a node; `None` for the local node.
const fn place(id: NodeId) -> Option<usize> {
    match id {
        LOCAL => None,
        id => Some(id as usize - 1),
    }
}

/// The hash of a remote node's name.
fn hash(others: &Slab<Node>, hasher: &RandomState, id: NodeId) -> u64 {
    let node = place(id).and_then(|place| others.get(place));
    node.map_or(0, |node| hasher.hash_one(&*node.info.name))
}

/// The table of known nodes, with the ring in which they are probed.
#[derive(Debug)]
pub(crate) struct NodeTable {
    local: Node,
    others: Slab<Node>,
    /// The index of `others`.
    by_name: HashTable<NodeId>,
    hasher: RandomState,
    ring: Vec<NodeId>,
    next: usize,
    /// Verified nodes.
    known: Vec<NodeId>,
    totals: Totals,
    /// When nodes left or failed.
    gone_since: HashMap<NodeId, Instant>,
}

impl NodeTable {
    /// Creates a table that contains only this node.
    pub(crate) fn new(info: Arc<NodeInfo>) -> Self {
        let mut local = Node::new(info, 1);
        local.answered = true;
        local.implementation = Implementation::Serfling;
        local.is_marked = true;
        Self {
            totals: Totals::of(&local),
            local,
            others: Slab::new(),
            by_name: HashTable::new(),
            hasher: RandomState::new(),
            ring: vec![LOCAL],
            next: 0,
            known: vec![LOCAL],
            gone_since: HashMap::new(),
        }
    }

    /// The local node.
    pub(crate) const fn local(&self) -> &Node {
        &self.local
    }

    /// Number of nodes, including the local node and nodes that failed or left.
    pub(crate) fn len(&self) -> usize {
        self.ring.len()
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<&Node> {
        place(id).map_or(Some(&self.local), |place| self.others.get(place))
    }

    pub(crate) const fn unverified(&self) -> usize {
        self.totals.unverified
    }

    pub(crate) const fn unverified_bytes(&self) -> usize {
        self.totals.unverified_bytes
    }

    /// The membership hash of the [digest](crate::gossip::anti_entropy::digest).
    pub(crate) const fn hash(&self) -> u32 {
        self.totals.hash
    }

    /// Marks a node as verified or unverified.
    pub(crate) fn set_answered(&mut self, id: NodeId, answered: bool) {
        if self.get(id).is_none_or(|node| node.answered == answered) {
            return;
        }
        self.update(id, |node| node.answered = answered);
        if answered {
            self.note_known(id);
        } else {
            self.known.retain(|known| *known != id);
        }
    }

    /// Adds a node to the list of verified ones.
    fn note_known(&mut self, id: NodeId) {
        if self.known.len() == self.known.capacity() {
            self.known.reserve_exact(spare(self.known.len()));
        }
        self.known.push(id);
    }

    /// Replaces the description of a node.
    pub(crate) fn set_info(&mut self, id: NodeId, info: Arc<NodeInfo>) {
        self.update(id, |node| node.info = info);
    }

    pub(crate) fn set_incarnation(&mut self, id: NodeId, incarnation: u32) {
        self.update(id, |node| node.incarnation = incarnation);
    }

    /// Number of live members that are known to be Serf agents.
    pub(crate) const fn serf_agents(&self) -> usize {
        self.totals.serf_agents
    }

    /// Number of live members whose implementation is not known yet.
    pub(crate) const fn unidentified(&self) -> usize {
        self.totals.unidentified
    }

    /// Whether a live member is a Serf agent, or is unidentified and lacks the serfling mark.
    pub(crate) const fn may_have_serf_agents(&self) -> bool {
        self.totals.possible_serf_agents > 0
    }

    /// Records which program another node runs.
    pub(crate) fn set_implementation(&mut self, id: NodeId, implementation: Implementation) {
        let state = (implementation, implementation == Implementation::Serfling);
        if id != LOCAL
            && self
                .get(id)
                .is_some_and(|node| (node.implementation, node.is_marked) != state)
        {
            self.update(id, |node| (node.implementation, node.is_marked) = state);
        }
    }

    /// Sets or removes the serfling mark of another node, as a claim reports it. The node's own messages take precedence over a mark.
    pub(crate) fn set_marked(&mut self, id: NodeId, is_marked: bool) {
        self.update(id, |node| {
            node.is_marked = is_marked && node.implementation != Implementation::Serf;
        });
    }

    /// Changes a node and keeps the table's totals consistent.
    fn update(&mut self, id: NodeId, change: impl FnOnce(&mut Node)) {
        let Some(node) = self.get_mut(id) else {
            return;
        };
        let old = Totals::of(node);
        change(node);
        let new = Totals::of(node);
        self.totals.replace(old, new);
    }

    pub(crate) fn set_state(&mut self, now: Instant, id: NodeId, state: NodeState) {
        if self.get(id).is_none_or(|node| node.state == state) {
            return;
        }
        self.update(id, |node| node.state = state);
        if matches!(state, NodeState::Dead | NodeState::Left) {
            self.gone_since.insert(id, now);
        } else {
            self.gone_since.remove(&id);
        }
    }

    /// Time since a node left or failed.
    pub(crate) fn gone_for(&self, now: Instant, id: NodeId) -> Duration {
        let since = self.gone_since.get(&id);
        since.map_or(Duration::ZERO, |since| {
            now.saturating_duration_since(*since)
        })
    }

    pub(crate) fn get_mut(&mut self, id: NodeId) -> Option<&mut Node> {
        match place(id) {
            Some(place) => self.others.get_mut(place),
            None => Some(&mut self.local),
        }
    }

    pub(crate) fn find(&self, name: &str) -> Option<NodeId> {
        if *self.local.info.name == *name {
            return Some(LOCAL);
        }
        let named = |id: &NodeId| self.get(*id).is_some_and(|node| *node.info.name == *name);
        self.by_name
            .find(self.hasher.hash_one(name), named)
            .copied()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Node> {
        let others = self.others.iter().map(|(_, node)| node);
        std::iter::once(&self.local).chain(others)
    }

    /// Reserves index capacity for `count` nodes in total. With thousands of nodes, each rehash takes up to a millisecond.
    pub(crate) fn expect(&mut self, count: usize) {
        let more = count.saturating_sub(self.by_name.len());
        let (others, hasher) = (&self.others, &self.hasher);
        self.by_name.reserve(more, |id| hash(others, hasher, *id));
    }

    /// Adds a node whose name is not in the table, at a random position of the ring.
    pub(crate) fn insert(&mut self, rng: &mut StdRng, node: Node) -> NodeId {
        let name_hash = self.hasher.hash_one(&*node.info.name);
        let answered = node.answered;
        self.totals.replace(Totals::default(), Totals::of(&node));
        if self.others.len() == self.others.capacity() {
            self.others.reserve_exact(spare(self.others.len()));
        }
        // The process would run out of memory before ids run out.
        let id = self.others.insert(node) as NodeId + 1;
        let (others, hasher) = (&self.others, &self.hasher);
        self.by_name
            .insert_unique(name_hash, id, |id| hash(others, hasher, *id));
        if answered {
            self.note_known(id);
        }
        let last = self.ring.len();
        if last == self.ring.capacity() {
            self.ring.reserve_exact(spare(last));
        }
        self.ring.push(id);
        self.ring.swap(rng.random_range(0..=last), last);
        id
    }

    /// Returns the next live remote node to probe, or `None` if there is none.
    pub(crate) fn next_to_probe(
        &mut self,
        now: Instant,
        rng: &mut StdRng,
        gone_for: Duration,
    ) -> Option<NodeId> {
        // The rest of this pass, and all of the next one.
        for _ in 0..2 * self.ring.len() {
            if self.next >= self.ring.len() {
                self.start_over(now, rng, gone_for);
            }
            let id = *self.ring.get(self.next)?;
            self.next += 1;
            if id != LOCAL && self.get(id).is_some_and(|node| !node.is_gone()) {
                return Some(id);
            }
        }
        None
    }

    pub(crate) fn remove(&mut self, id: NodeId) -> Option<Node> {
        let node = self.take(id)?;
        if let Some(at) = self.ring.iter().position(|other| *other == id) {
            self.ring.swap_remove(at);
        }
        self.known.retain(|known| *known != id);
        Some(node)
    }

    /// Removes a node from everything but the ring and the list of verified nodes.
    fn take(&mut self, id: NodeId) -> Option<Node> {
        let node = self.others.try_remove(place(id)?)?;
        let hash = self.hasher.hash_one(&*node.info.name);
        if let Ok(entry) = self.by_name.find_entry(hash, |other| *other == id) {
            entry.remove();
        }
        self.totals.replace(Totals::of(&node), Totals::default());
        self.gone_since.remove(&id);
        Some(node)
    }

    /// Starts a new pass: removes nodes that departed long ago, and shuffles the rest.
    fn start_over(&mut self, now: Instant, rng: &mut StdRng, gone_for: Duration) {
        self.forget_gone(now, gone_for);
        self.ring.shuffle(rng);
        self.next = 0;
    }

    /// Removes nodes that failed or left more than `gone_for` ago. The remaining nodes keep their order in the ring.
    pub(crate) fn forget_gone(&mut self, now: Instant, gone_for: Duration) {
        let mut ring = std::mem::take(&mut self.ring);
        let before = ring.len();
        let next = self.next;
        let mut at = 0;
        ring.retain(|&id| {
            let node = self.get(id).filter(|_| id != LOCAL);
            let forget =
                node.is_some_and(|node| node.is_gone() && self.gone_for(now, id) > gone_for);
            if forget {
                self.take(id);
                // The next node to probe stays the same.
                self.next -= usize::from(at < next);
            }
            at += 1;
            !forget
        });
        if ring.len() < before {
            let mut known = std::mem::take(&mut self.known);
            known.retain(|id| self.get(*id).is_some());
            self.known = known;
        }
        let reserved_in_vain = self.by_name.capacity() > 4 * ring.len().max(INDEX_KEPT);
        if ring.len() < before / 2 || reserved_in_vain {
            self.give_back(&mut ring);
        }
        self.ring = ring;
    }

    /// Releases excess capacity, for example after a flood of spoofed members.
    fn give_back(&mut self, ring: &mut Vec<NodeId>) {
        ring.shrink_to(2 * ring.len());
        self.others.shrink_to_fit();
        self.gone_since.shrink_to_fit();
        let (others, hasher) = (&self.others, &self.hasher);
        self.by_name
            .shrink_to(2 * ring.len(), |id| hash(others, hasher, *id));
    }

    /// Picks up to `count` distinct random nodes that satisfy `pass`.
    pub(crate) fn pick(
        &self,
        rng: &mut StdRng,
        count: usize,
        mut pass: impl FnMut(NodeId, &Node) -> bool,
    ) -> Vec<NodeId> {
        self.pick_of(&self.ring, rng, count, &mut pass)
    }

    /// Like [`pick`](Self::pick), among verified nodes only.
    pub(crate) fn pick_known(
        &self,
        rng: &mut StdRng,
        count: usize,
        mut pass: impl FnMut(NodeId, &Node) -> bool,
    ) -> Vec<NodeId> {
        self.pick_of(&self.known, rng, count, &mut pass)
    }

    /// Like [`pick`](Self::pick), but verified nodes come first.
    pub(crate) fn pick_known_first(
        &self,
        rng: &mut StdRng,
        count: usize,
        mut pass: impl FnMut(NodeId, &Node) -> bool,
    ) -> Vec<NodeId> {
        let mut picked = self.pick_known(rng, count, &mut pass);
        let left = count - picked.len();
        if left > 0 {
            let others = self.pick(rng, left, |id, node| !node.answered && pass(id, node));
            picked.extend(others);
        }
        picked
    }

    fn pick_of(
        &self,
        ids: &[NodeId],
        rng: &mut StdRng,
        count: usize,
        pass: &mut dyn FnMut(NodeId, &Node) -> bool,
    ) -> Vec<NodeId> {
        let mut passes = |id: NodeId| self.get(id).is_some_and(|node| pass(id, node));
        // Random sampling misses too many matches in a small set, so shuffle the whole set.
        if ids.len() <= count * 3 {
            let mut ids = ids.to_vec();
            ids.shuffle(rng);
            ids.retain(|&id| passes(id));
            ids.truncate(count);
            return ids;
        }
        let mut picked = Vec::with_capacity(count);
        let random = (0..count * 4).map(|_| ids[rng.random_range(0..ids.len())]);
        let random: Vec<_> = random.collect();
        // If few nodes match, fall back to one scan from a random position.
        let (before, after) = ids.split_at(rng.random_range(0..ids.len()));
        for &id in random.iter().chain(after).chain(before) {
            if picked.len() >= count {
                break;
            }
            if !picked.contains(&id) && passes(id) {
                picked.push(id);
            }
        }
        picked
    }
}

#[cfg(test)]
mod tests;
