//! The table of known nodes, and the ring in which they are probed.
//!
//! Each node is in the table once, indexed by name, and once in the ring. In a large cluster this table is the largest
//! part of the process, so an entry is small: the index stores no names of its own, and the node's description is
//! shared with the layers above. The ring is shuffled after each pass, when nodes that have been gone for long are
//! removed as well. Source: hashicorp/memberlist, `state.go` (`resetNodes`, `aliveNode`) and `util.go`
//! (`kRandomNodes`).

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
use crate::gossip::codec::message::{Claim, NodeState, Versions};
use crate::model::NodeInfo;

/// Approximate size of a node in bytes, without its name and meta data: here, in the member list and in the snapshot.
const NODE_BYTES: usize = 512;

/// Index of a node in the table. That of another node is reused after it was removed.
pub(crate) type NodeId = u32;

/// The index of this node, which is never removed.
pub(crate) const LOCAL: NodeId = 0;

/// Where packets for a node go, and what it understands.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Receiver {
    pub(crate) to: SocketAddr,
    /// It supports memberlist's protocol up to this version.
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
    /// Changed by [`NodeTable::set_implementation`], which maintains a count.
    implementation: Implementation,
    /// Whether it has ever answered this node, or is this node.
    pub(crate) answered: bool,
    /// The number of the first [broadcast](crate::gossip::dissemination) after the node joined or
    /// returned. The node is not sent earlier events and queries.
    pub(crate) since: u64,
    /// Whether it has come back from a failure by the word of others, and has not answered since.
    pub(crate) is_back: bool,
    /// Whether it writes its IPv4 address in 16 bytes, as Serf does by default. memberlist compares the bytes:
    /// the node would take itself for another one if they were repeated in another form.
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
            answered: false,
            since: 0,
            is_back: false,
            long_addr: false,
        }
    }

    /// The address in the form in which the node writes it.
    fn written_addr(&self) -> IpAddr {
        match self.info.addr {
            IpAddr::V4(addr) if self.long_addr => addr.to_ipv6_mapped().into(),
            addr => addr,
        }
    }

    /// Approximate size in bytes, the delegate's part included.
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

    /// Whether the node is live and runs this implementation, as a summand for the table's totals.
    fn counts_as(&self, implementation: Implementation) -> usize {
        usize::from(self.implementation == implementation && !self.is_gone())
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

    /// What this node says of it.
    pub(crate) fn claim(&self) -> Claim<'_> {
        Claim {
            state: self.state,
            incarnation: self.incarnation,
            node: Cow::Borrowed(&self.info.name),
            addr: Some(self.written_addr()),
            port: self.info.port,
            meta: self.info.meta(),
            versions: Some(self.versions()),
            ..Claim::default()
        }
    }

    /// What the node `from` says against it; nothing if it is alive.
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

/// Capacity to add to a list of `len` nodes that is full. Doubling it, as lists do by themselves, would leave up to half
/// of the memory unused.
pub(crate) const fn spare(len: usize) -> usize {
    len / 8 + 16
}

/// The index keeps room for this many nodes.
const INDEX_KEPT: usize = 64;

/// The place of another node; `None` for this one.
const fn place(id: NodeId) -> Option<usize> {
    match id {
        LOCAL => None,
        id => Some(id as usize - 1),
    }
}

/// The hash of another node's name.
fn hash(others: &Slab<Node>, hasher: &RandomState, id: NodeId) -> u64 {
    let node = place(id).and_then(|place| others.get(place));
    node.map_or(0, |node| hasher.hash_one(&*node.info.name))
}

/// The table of known nodes, with the ring in which they are probed.
#[derive(Debug)]
pub(crate) struct NodeTable {
    local: Node,
    others: Slab<Node>,
    /// The others.
    by_name: HashTable<NodeId>,
    hasher: RandomState,
    ring: Vec<NodeId>,
    next: usize,
    /// Verified nodes.
    known: Vec<NodeId>,
    /// Number of unverified nodes, and their size in bytes.
    unverified: usize,
    unverified_bytes: usize,
    /// Number of live members that are known to be Serf agents.
    serf_agents: usize,
    /// Number of other live members whose implementation is unknown.
    unidentified: usize,
    /// When nodes left or failed.
    gone_since: HashMap<NodeId, Instant>,
}

impl NodeTable {
    /// Creates a table that contains only this node.
    pub(crate) fn new(info: Arc<NodeInfo>) -> Self {
        let mut local = Node::new(info, 1);
        local.answered = true;
        local.implementation = Implementation::Serfling;
        Self {
            local,
            others: Slab::new(),
            by_name: HashTable::new(),
            hasher: RandomState::new(),
            ring: vec![LOCAL],
            next: 0,
            known: vec![LOCAL],
            unverified: 0,
            unverified_bytes: 0,
            serf_agents: 0,
            unidentified: 0,
            gone_since: HashMap::new(),
        }
    }

    /// This node.
    pub(crate) const fn local(&self) -> &Node {
        &self.local
    }

    pub(crate) const fn local_mut(&mut self) -> &mut Node {
        &mut self.local
    }

    /// Number of nodes, including this one and those that are gone.
    pub(crate) fn len(&self) -> usize {
        self.ring.len()
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<&Node> {
        place(id).map_or(Some(&self.local), |place| self.others.get(place))
    }

    pub(crate) const fn unverified(&self) -> usize {
        self.unverified
    }

    pub(crate) const fn unverified_bytes(&self) -> usize {
        self.unverified_bytes
    }

    /// Marks a node as verified if it has answered this one, or as unverified if others claim that it has a new address.
    pub(crate) fn set_answered(&mut self, id: NodeId, answered: bool) {
        let node = self.get_mut(id);
        let Some(node) = node.filter(|node| node.answered != answered) else {
            return;
        };
        node.answered = answered;
        let bytes = node.bytes();
        if answered {
            self.unverified -= 1;
            self.unverified_bytes -= bytes;
            self.note_known(id);
        } else {
            self.unverified += 1;
            self.unverified_bytes += bytes;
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
        let Some(node) = self.get_mut(id) else {
            return;
        };
        let before = node.bytes();
        node.info = info;
        let after = node.bytes();
        if !node.answered {
            self.unverified_bytes = self.unverified_bytes + after - before;
        }
    }

    /// Number of live members that are known to be Serf agents.
    pub(crate) const fn serf_agents(&self) -> usize {
        self.serf_agents
    }

    /// Number of live members whose implementation is not known yet.
    pub(crate) const fn unidentified(&self) -> usize {
        self.unidentified
    }

    /// Whether a live member is a Serf agent or has not been identified yet.
    pub(crate) const fn may_have_serf_agents(&self) -> bool {
        self.serf_agents + self.unidentified > 0
    }

    /// Records which program another node runs.
    pub(crate) fn set_implementation(&mut self, id: NodeId, implementation: Implementation) {
        if id != LOCAL {
            self.update(id, |node| node.implementation = implementation);
        }
    }

    /// Changes a node and keeps the table's totals consistent.
    fn update(&mut self, id: NodeId, change: impl FnOnce(&mut Node)) {
        let Some(node) = self.get_mut(id) else {
            return;
        };
        let counts = |node: &Node| {
            [Implementation::Serf, Implementation::Unknown].map(|kind| node.counts_as(kind))
        };
        let before = counts(node);
        change(node);
        let after = counts(node);
        self.serf_agents = self.serf_agents + after[0] - before[0];
        self.unidentified = self.unidentified + after[1] - before[1];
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

    /// Makes room in the index for this many nodes in all. With thousands of nodes, each growth takes up to a
    /// millisecond, as it computes their hashes anew.
    pub(crate) fn expect(&mut self, count: usize) {
        let more = count.saturating_sub(self.by_name.len());
        let (others, hasher) = (&self.others, &self.hasher);
        self.by_name.reserve(more, |id| hash(others, hasher, *id));
    }

    /// Adds a node whose name is not in the table, at a random position of the ring.
    pub(crate) fn insert(&mut self, rng: &mut StdRng, node: Node) -> NodeId {
        let name_hash = self.hasher.hash_one(&*node.info.name);
        self.unidentified += node.counts_as(Implementation::Unknown);
        let answered = node.answered;
        if !answered {
            self.unverified += 1;
            self.unverified_bytes += node.bytes();
        }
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

    /// Returns the next node to probe: not this one, and not gone. `None` if the whole ring has no such node.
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
        if !node.answered {
            self.unverified -= 1;
            self.unverified_bytes -= node.bytes();
        }
        self.serf_agents -= node.counts_as(Implementation::Serf);
        self.unidentified -= node.counts_as(Implementation::Unknown);
        self.gone_since.remove(&id);
        Some(node)
    }

    /// Starts a new pass: removes nodes that have been gone for long and shuffles the rest.
    fn start_over(&mut self, now: Instant, rng: &mut StdRng, gone_for: Duration) {
        self.forget_gone(now, gone_for);
        self.ring.shuffle(rng);
        self.next = 0;
    }

    /// Removes nodes that have been gone for longer than `gone_for`. The others keep their order in the ring.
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

    /// Releases memory after a flood of nodes.
    fn give_back(&mut self, ring: &mut Vec<NodeId>) {
        ring.shrink_to(2 * ring.len());
        self.others.shrink_to_fit();
        self.gone_since.shrink_to_fit();
        let (others, hasher) = (&self.others, &self.hasher);
        self.by_name
            .shrink_to(2 * ring.len(), |id| hash(others, hasher, *id));
    }

    /// Picks up to `count` different random nodes that match.
    pub(crate) fn pick(
        &self,
        rng: &mut StdRng,
        count: usize,
        pass: impl FnMut(NodeId, &Node) -> bool,
    ) -> Vec<NodeId> {
        self.pick_of(&self.ring, rng, count, pass)
    }

    /// Like [`pick`](Self::pick), among verified nodes only.
    pub(crate) fn pick_known(
        &self,
        rng: &mut StdRng,
        count: usize,
        pass: impl FnMut(NodeId, &Node) -> bool,
    ) -> Vec<NodeId> {
        self.pick_of(&self.known, rng, count, pass)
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
        mut pass: impl FnMut(NodeId, &Node) -> bool,
    ) -> Vec<NodeId> {
        let mut passes = |id: NodeId| self.get(id).is_some_and(|node| pass(id, node));
        // Random picks miss too many matches in a small set, so look at all.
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
        // If few match, all are looked at once.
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
mod tests {
    use std::collections::BTreeSet;
    use std::net::Ipv4Addr;

    use rand::SeedableRng;

    use super::*;

    const LONG: Duration = Duration::from_secs(30);

    fn info(number: u32) -> Arc<NodeInfo> {
        let (name, addr) = (format!("n{number}"), (Ipv4Addr::LOCALHOST, 7946));
        let Versions { protocol, delegate } = Versions::CURRENT;
        NodeInfo::new(name.into(), addr.into(), b"", protocol, delegate).into()
    }

    fn table(rng: &mut StdRng, count: u32) -> NodeTable {
        let mut table = NodeTable::new(info(0));
        for number in 1..count {
            table.insert(rng, Node::new(info(number), 1));
        }
        table
    }

    #[test]
    fn each_time_around_every_node_is_probed_once() {
        let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(1));
        let mut table = table(&mut rng, 20);
        for _ in 0..3 {
            let round: BTreeSet<_> = (0..19)
                .filter_map(|_| table.next_to_probe(now, &mut rng, LONG))
                .collect();
            assert_eq!(round, (1..20).collect());
        }
    }

    #[test]
    fn room_for_nodes_that_never_came_is_released() {
        let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(3));
        let mut table = table(&mut rng, 3);
        table.expect(10_000);
        assert!(table.by_name.capacity() >= 10_000);
        table.forget_gone(now, LONG);
        assert!(table.by_name.capacity() <= 4 * INDEX_KEPT);
        assert_eq!(table.find("n1"), Some(1));
    }

    #[test]
    fn nodes_that_are_gone_for_long_are_forgotten() {
        let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(2));
        let mut table = table(&mut rng, 3);
        table.set_state(now, 1, NodeState::Dead);
        for at in [now, now + LONG] {
            for _ in 0..3 {
                assert_eq!(table.next_to_probe(at, &mut rng, LONG), Some(2));
            }
            assert_eq!(table.len(), 3);
        }
        let later = now + LONG + Duration::from_secs(1);
        for _ in 0..3 {
            table.next_to_probe(later, &mut rng, LONG);
        }
        assert_eq!((table.len(), table.find("n1")), (2, None));
        assert_eq!(table.find("n2"), Some(2));
    }

    #[test]
    fn removing_nodes_keeps_the_order_of_probes() {
        let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(5));
        let mut table = table(&mut rng, 20);
        let mut probed = BTreeSet::new();
        for _ in 0..9 {
            probed.extend(table.next_to_probe(now, &mut rng, LONG));
        }
        // One node that was probed and one that was not.
        let waiting = (1..20).find(|id| !probed.contains(id)).unwrap();
        for id in [*probed.first().unwrap(), waiting] {
            table.set_state(now, id, NodeState::Dead);
        }
        let later = now + LONG + Duration::from_secs(1);
        table.forget_gone(later, LONG);
        assert_eq!(table.len(), 18);
        for _ in 0..9 {
            let next = table.next_to_probe(later, &mut rng, LONG).unwrap();
            assert!(probed.insert(next), "{next} again");
        }
    }

    #[test]
    fn a_node_alone_has_nobody_to_probe() {
        let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(3));
        let mut table = table(&mut rng, 1);
        assert_eq!(table.next_to_probe(now, &mut rng, LONG), None);
        // This node stays in its table after it has left.
        table.set_state(now, LOCAL, NodeState::Left);
        table.forget_gone(now + 2 * LONG, LONG);
        assert_eq!((table.len(), table.find("n0")), (1, Some(LOCAL)));
    }

    #[test]
    fn none_are_picked_of_none() {
        let (table, mut rng) = (NodeTable::new(info(0)), StdRng::seed_from_u64(1));
        for count in [0, 3] {
            let picked = table.pick_known(&mut rng, count, |id, _| id != LOCAL);
            assert!(picked.is_empty());
        }
    }

    #[test]
    fn picks_are_different_and_pass() {
        let mut rng = StdRng::seed_from_u64(4);
        for count in [4, 100] {
            let table = table(&mut rng, count);
            let mut seen = BTreeSet::new();
            for _ in 0..1000 {
                let picked = table.pick(&mut rng, 3, |id, _| id != 0);
                let different: BTreeSet<_> = picked.iter().copied().collect();
                assert_eq!(different.len(), 3);
                seen.extend(different);
            }
            assert_eq!(seen, (1..count).collect());
        }
    }

    #[test]
    fn the_size_of_unverified_nodes_follows_their_changes() {
        let mut rng = StdRng::seed_from_u64(6);
        let mut table = table(&mut rng, 3);
        let other = info(1_000_000);
        let longer = other.name.len() - info(1).name.len();
        let before = table.unverified_bytes;
        table.set_info(1, Arc::clone(&other));
        assert_eq!(table.unverified_bytes, before + longer);
        table.set_answered(1, true);
        table.set_info(1, info(1));
        assert_eq!(table.unverified, 1);
        assert_eq!(table.unverified_bytes, table.get(2).unwrap().bytes());
    }
}
