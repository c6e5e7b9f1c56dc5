//! The table of known nodes, and the *probe ring*: the order in which the failure detector probes them.
//!
//! In a large cluster this table dominates the process's memory, so entries are small: the name index stores only
//! IDs, and a node's description is shared with the layers above. The ring is shuffled after each pass, which also
//! removes nodes that departed long ago. Source: hashicorp/memberlist, `state.go` (`resetNodes`, `aliveNode`) and
//! `util.go` (`kRandomNodes`).
//!
//! Invariants: each node is in the ring exactly once, each remote node is in the name index, and [`NodeTotals`] is the
//! sum over all nodes. The fields that enter the totals must therefore be changed through the table's setters.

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
use crate::gossip::codec::message::{
    MembershipUpdate, NodeState, ProtocolVersions, UpdateExtensions,
};
use crate::model::NodeInfo;
use crate::util::lossless;

/// Approximate memory per node in bytes, across this table, the member list and the snapshot. Excludes the name and
/// metadata.
const NODE_OVERHEAD_BYTES: usize = 512;

/// Index of a node in the table. The index of a removed node is reused.
pub(crate) type NodeId = u32;

/// The index of this node, which is never removed.
pub(crate) const LOCAL_ID: NodeId = 0;

/// The address and protocol version for sending packets to a node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Recipient {
    pub(crate) addr: SocketAddr,
    /// The highest memberlist protocol version that the node supports.
    pub(crate) protocol_max: u8,
}

/// Which implementation a member runs, and therefore whether it understands [extension
/// records](crate::gossip::codec::extension).
///
/// The implementation is inferred only from messages that come straight from the member: a ping, a direct ack, or the
/// header of its push/pull. The latest message wins, because a member can be upgraded from Serf to serfling, or
/// downgraded, without changing its name or address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Implementation {
    /// No message of the member has arrived yet.
    #[default]
    Unknown,
    /// A Serf agent: the member's latest message had no extension records (the map key `X`).
    Serf,
    /// A serfling node.
    Serfling,
}

impl Implementation {
    /// The implementation that wrote a message with these extensions.
    pub(crate) const fn from_extensions(extensions: Extensions<'_>) -> Self {
        if extensions.is_present() {
            Self::Serfling
        } else {
            Self::Serf
        }
    }
}

/// What this node knows about one node: the description and state that gossip spreads, and what direct contact has
/// shown.
#[derive(Debug)]
pub(crate) struct NodeEntry {
    pub(crate) info: Arc<NodeInfo>,
    pub(crate) incarnation: u32,
    pub(crate) state: NodeState,
    implementation: Implementation,
    /// Whether the node's alive messages carry the *serfling mark*, a flag that says that the node runs serfling.
    /// Unlike `implementation`, which requires direct contact, the mark spreads by gossip, so it is also known for
    /// nodes that this node cannot reach.
    has_serfling_mark: bool,
    /// Whether the node has acked a ping from the local node, or is the local node. Unverified nodes may be
    /// spoofed.
    pub(crate) is_verified: bool,
    /// The sequence number of the first [broadcast](crate::gossip::dissemination) after the node joined or rejoined.
    /// Earlier events and queries are not sent to the node.
    pub(crate) first_broadcast_seq: u64,
    /// Whether the node has rejoined after a failure according to other members, but has not acked a ping since.
    pub(crate) has_unconfirmed_rejoin: bool,
    /// Whether the node encodes its IPv4 address in 16 bytes, as Serf does by default. The encoding must be
    /// preserved, because memberlist compares addresses bytewise and would detect a conflict with itself.
    pub(crate) has_ipv4_mapped_addr: bool,
}

impl NodeEntry {
    /// Creates an alive, unverified node.
    pub(crate) fn new(info: Arc<NodeInfo>, incarnation: u32) -> Self {
        Self {
            info,
            incarnation,
            state: NodeState::Alive,
            implementation: Implementation::Unknown,
            has_serfling_mark: false,
            is_verified: false,
            first_broadcast_seq: 0,
            has_unconfirmed_rejoin: false,
            has_ipv4_mapped_addr: false,
        }
    }

    /// The IP address in the encoding that the node itself uses: 4 bytes, or IPv4-mapped.
    fn wire_addr(&self) -> IpAddr {
        match self.info.addr {
            IpAddr::V4(addr) if self.has_ipv4_mapped_addr => addr.to_ipv6_mapped().into(),
            addr => addr,
        }
    }

    /// Approximate memory used for this node in bytes, including what the Serf layer stores about it.
    fn memory_bytes(&self) -> usize {
        NODE_OVERHEAD_BYTES + self.info.name.len() + 2 * self.info.meta().len()
    }

    /// The address and protocol version for packets to this node.
    pub(crate) fn recipient(&self) -> Recipient {
        Recipient {
            addr: self.info.socket_addr(),
            protocol_max: self.info.protocol.max,
        }
    }

    pub(crate) const fn is_departed(&self) -> bool {
        matches!(self.state, NodeState::Dead | NodeState::Left)
    }

    /// Whether the node is known to run serfling.
    pub(crate) fn is_serfling(&self) -> bool {
        self.implementation == Implementation::Serfling
    }

    /// Whether the node is live, and its implementation is not known yet.
    pub(crate) fn has_unknown_implementation(&self) -> bool {
        self.implementation == Implementation::Unknown && !self.is_departed()
    }

    /// Whether the node is live, and neither its own messages nor the updates about it rule out that it is a Serf
    /// agent.
    const fn may_be_serf_agent(&self) -> bool {
        match self.implementation {
            _ if self.is_departed() => false,
            // Direct contact sets the mark too. A later update without it may mean a rollback to Serf.
            Implementation::Unknown | Implementation::Serfling => !self.has_serfling_mark,
            Implementation::Serf => true,
        }
    }

    /// The node's contribution to the [digest](crate::gossip::anti_entropy::digest); 0 if the node has departed.
    pub(crate) fn digest_hash(&self) -> u32 {
        if self.is_departed() {
            return 0;
        }
        let ip = match self.info.addr {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        // Each call to `update` has a fixed cost, so the short fields are hashed together.
        // The layout is: state (1 byte), incarnation (4), IP address (16), port (2).
        let mut fixed_fields = [0; 23];
        fixed_fields[0] = self.state as u8;
        fixed_fields[1..5].copy_from_slice(&self.incarnation.to_be_bytes());
        fixed_fields[5..21].copy_from_slice(&ip.octets());
        fixed_fields[21..].copy_from_slice(&self.info.port.to_be_bytes());
        let mut crc = crc32fast::Hasher::new();
        crc.update(&fixed_fields);
        crc.update(&lossless::to_bytes(&self.info.name));
        crc.update(self.info.meta());
        // CRC-32 is linear, so similar changes to several nodes could cancel in the sum. MurmurHash3's finalizer
        // prevents that.
        let mut hash = crc.finalize();
        hash = (hash ^ (hash >> 16)).wrapping_mul(0x85eb_ca6b);
        hash = (hash ^ (hash >> 13)).wrapping_mul(0xc2b2_ae35);
        hash ^ (hash >> 16)
    }

    /// Whether the node's protocol versions are known. Only such a node is gossiped, because other agents reject
    /// messages that contain a node without versions.
    pub(crate) fn has_versions(&self) -> bool {
        self.info.protocol.max > 0
    }

    pub(crate) fn versions(&self) -> ProtocolVersions {
        ProtocolVersions {
            protocol: self.info.protocol,
            delegate: self.info.delegate,
        }
    }

    /// The node's current state as an update.
    pub(crate) fn to_update(&self) -> MembershipUpdate<'_> {
        MembershipUpdate {
            state: self.state,
            incarnation: self.incarnation,
            node: Cow::Borrowed(&self.info.name),
            addr: Some(self.wire_addr()),
            port: self.info.port,
            meta: self.info.meta(),
            versions: Some(self.versions()),
            extensions: UpdateExtensions {
                is_serfling: self.has_serfling_mark,
                ..UpdateExtensions::default()
            },
            ..MembershipUpdate::default()
        }
    }

    /// The suspect or dead message about this node, in the name of `accuser`; `None` if the node is alive.
    pub(crate) fn to_accusation<'a>(&'a self, accuser: &'a str) -> Option<MembershipUpdate<'a>> {
        let (name, incarnation) = (&*self.info.name, self.incarnation);
        match self.state {
            NodeState::Alive => None,
            NodeState::Suspect => Some(MembershipUpdate::suspect(name, incarnation, accuser)),
            NodeState::Dead => Some(MembershipUpdate::dead(name, incarnation, accuser)),
            // memberlist encodes a leave as a dead message that a node sends about itself.
            NodeState::Left => Some(MembershipUpdate::dead(name, incarnation, name)),
        }
    }
}

/// Counts and sums over all nodes. The table maintains them incrementally, so that reading them takes constant time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct NodeTotals {
    unverified_count: usize,
    unverified_bytes: usize,
    /// Live members that are known to be Serf agents.
    serf_agent_count: usize,
    /// Live members whose implementation is unknown.
    unknown_implementation_count: usize,
    /// Live members that may be Serf agents.
    possible_serf_agent_count: usize,
    /// Wrapping sum of [`NodeEntry::digest_hash`].
    members_hash: u32,
}

impl NodeTotals {
    fn from_node(node: &NodeEntry) -> Self {
        Self {
            unverified_count: usize::from(!node.is_verified),
            unverified_bytes: if node.is_verified {
                0
            } else {
                node.memory_bytes()
            },
            serf_agent_count: usize::from(
                node.implementation == Implementation::Serf && !node.is_departed(),
            ),
            unknown_implementation_count: usize::from(node.has_unknown_implementation()),
            possible_serf_agent_count: usize::from(node.may_be_serf_agent()),
            members_hash: node.digest_hash(),
        }
    }

    /// Replaces one node's contribution `old` with `new`.
    const fn replace(&mut self, old: Self, new: Self) {
        self.unverified_count = self.unverified_count + new.unverified_count - old.unverified_count;
        self.unverified_bytes = self.unverified_bytes + new.unverified_bytes - old.unverified_bytes;
        self.serf_agent_count = self.serf_agent_count + new.serf_agent_count - old.serf_agent_count;
        self.unknown_implementation_count = self.unknown_implementation_count
            + new.unknown_implementation_count
            - old.unknown_implementation_count;
        self.possible_serf_agent_count = self.possible_serf_agent_count
            + new.possible_serf_agent_count
            - old.possible_serf_agent_count;
        self.members_hash = self
            .members_hash
            .wrapping_add(new.members_hash)
            .wrapping_sub(old.members_hash);
    }
}

/// Capacity to add to a full list of `len` nodes. Doubling would leave up to half of the memory unused.
pub(crate) const fn growth_increment(len: usize) -> usize {
    len / 8 + 16
}

/// Candidates are shuffled rather than sampled if there are at most this many per requested node.
const SHUFFLE_CANDIDATES_PER_PICK_MAX: usize = 3;
/// Number of random samples drawn per requested node, before a pick falls back to a scan.
const SAMPLES_PER_PICK: usize = 4;
/// Keeps a small name index from being shrunk repeatedly. The index is shrunk once its capacity exceeds four times
/// the larger of this value and the node count.
const NAME_INDEX_CAPACITY_MIN: usize = 64;

/// The slab key of a node; `None` for the local node.
const fn slab_key(id: NodeId) -> Option<usize> {
    match id {
        LOCAL_ID => None,
        id => Some(id as usize - 1),
    }
}

/// The hash of a remote node's name. The name index stores only IDs, so rehashing has to look up each name.
fn hash_name(remote_nodes: &Slab<NodeEntry>, hasher: &RandomState, id: NodeId) -> u64 {
    let node = slab_key(id).and_then(|key| remote_nodes.get(key));
    node.map_or(0, |node| hasher.hash_one(&*node.info.name))
}

/// The known nodes, including the local node and recently departed ones.
///
/// The table supports lookups by ID and by name, random picks, and round-robin traversal for the failure detector.
#[derive(Debug)]
pub(crate) struct NodeTable {
    local: NodeEntry,
    remote_nodes: Slab<NodeEntry>,
    /// Name index of the remote nodes.
    by_name: HashTable<NodeId>,
    hasher: RandomState,
    /// All nodes, in the order in which they are probed.
    probe_ring: Vec<NodeId>,
    /// Position in `probe_ring` of the next node to probe.
    ring_cursor: usize,
    /// The verified nodes, so that sampling them stays fast among many spoofed members.
    verified_ids: Vec<NodeId>,
    totals: NodeTotals,
    /// When each departed node left or failed. This is not in `NodeEntry`, because most nodes are live.
    departed_at: HashMap<NodeId, Instant>,
}

impl NodeTable {
    /// Creates a table that contains only this node.
    pub(crate) fn new(info: Arc<NodeInfo>) -> Self {
        let mut local = NodeEntry::new(info, 1);
        local.is_verified = true;
        local.implementation = Implementation::Serfling;
        local.has_serfling_mark = true;
        Self {
            totals: NodeTotals::from_node(&local),
            local,
            remote_nodes: Slab::new(),
            by_name: HashTable::new(),
            hasher: RandomState::new(),
            probe_ring: vec![LOCAL_ID],
            ring_cursor: 0,
            verified_ids: vec![LOCAL_ID],
            departed_at: HashMap::new(),
        }
    }

    /// The local node.
    pub(crate) const fn local(&self) -> &NodeEntry {
        &self.local
    }

    /// Number of nodes, including the local node and nodes that failed or left.
    pub(crate) fn len(&self) -> usize {
        self.probe_ring.len()
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<&NodeEntry> {
        slab_key(id).map_or(Some(&self.local), |key| self.remote_nodes.get(key))
    }

    pub(crate) const fn unverified_count(&self) -> usize {
        self.totals.unverified_count
    }

    pub(crate) const fn unverified_bytes(&self) -> usize {
        self.totals.unverified_bytes
    }

    /// The membership hash of the [digest](crate::gossip::anti_entropy::digest).
    pub(crate) const fn members_hash(&self) -> u32 {
        self.totals.members_hash
    }

    /// Marks a node as verified or unverified.
    pub(crate) fn set_verified(&mut self, id: NodeId, is_verified: bool) {
        if self
            .get(id)
            .is_none_or(|node| node.is_verified == is_verified)
        {
            return;
        }
        self.update(id, |node| node.is_verified = is_verified);
        if is_verified {
            self.push_verified_id(id);
        } else {
            self.verified_ids.retain(|verified_id| *verified_id != id);
        }
    }

    fn push_verified_id(&mut self, id: NodeId) {
        if self.verified_ids.len() == self.verified_ids.capacity() {
            self.verified_ids
                .reserve_exact(growth_increment(self.verified_ids.len()));
        }
        self.verified_ids.push(id);
    }

    /// Replaces the description of a node.
    pub(crate) fn set_info(&mut self, id: NodeId, info: Arc<NodeInfo>) {
        self.update(id, |node| node.info = info);
    }

    pub(crate) fn set_incarnation(&mut self, id: NodeId, incarnation: u32) {
        self.update(id, |node| node.incarnation = incarnation);
    }

    /// Number of live members that are known to be Serf agents.
    pub(crate) const fn serf_agent_count(&self) -> usize {
        self.totals.serf_agent_count
    }

    /// Number of live members whose implementation is not known yet.
    pub(crate) const fn unknown_implementation_count(&self) -> usize {
        self.totals.unknown_implementation_count
    }

    /// Whether a live member is a Serf agent, or may be one because it lacks the serfling mark.
    pub(crate) const fn may_have_serf_agents(&self) -> bool {
        self.totals.possible_serf_agent_count > 0
    }

    /// Records which implementation a remote node runs.
    pub(crate) fn set_implementation(&mut self, id: NodeId, implementation: Implementation) {
        // Direct contact also settles the serfling mark.
        let inferred = (implementation, implementation == Implementation::Serfling);
        if id != LOCAL_ID
            && self
                .get(id)
                .is_some_and(|node| (node.implementation, node.has_serfling_mark) != inferred)
        {
            self.update(id, |node| {
                (node.implementation, node.has_serfling_mark) = inferred
            });
        }
    }

    /// Records whether the latest alive message about a remote node carried the serfling mark. The mark is ignored if
    /// the node's own messages have shown that it is a Serf agent.
    pub(crate) fn set_serfling_mark(&mut self, id: NodeId, has_serfling_mark: bool) {
        let Some(node) = self.get(id) else {
            return;
        };
        let has_serfling_mark = has_serfling_mark && node.implementation != Implementation::Serf;
        // `update` hashes the node twice, so skip it in the common case that the mark is unchanged.
        if node.has_serfling_mark != has_serfling_mark {
            self.update(id, |node| node.has_serfling_mark = has_serfling_mark);
        }
    }

    /// Changes a node and keeps the table's totals consistent.
    fn update(&mut self, id: NodeId, modify: impl FnOnce(&mut NodeEntry)) {
        let Some(node) = self.get_mut(id) else {
            return;
        };
        let old = NodeTotals::from_node(node);
        modify(node);
        let new = NodeTotals::from_node(node);
        self.totals.replace(old, new);
    }

    pub(crate) fn set_state(&mut self, now: Instant, id: NodeId, state: NodeState) {
        if self.get(id).is_none_or(|node| node.state == state) {
            return;
        }
        self.update(id, |node| node.state = state);
        if matches!(state, NodeState::Dead | NodeState::Left) {
            self.departed_at.insert(id, now);
        } else {
            self.departed_at.remove(&id);
        }
    }

    /// Time since a node left or failed; zero for a live node.
    pub(crate) fn time_since_departure(&self, now: Instant, id: NodeId) -> Duration {
        let departed_at = self.departed_at.get(&id);
        departed_at.map_or(Duration::ZERO, |departed_at| {
            now.saturating_duration_since(*departed_at)
        })
    }

    /// Mutable access to a node. Use the setters for fields that enter `NodeTotals`.
    pub(crate) fn get_mut(&mut self, id: NodeId) -> Option<&mut NodeEntry> {
        match slab_key(id) {
            Some(key) => self.remote_nodes.get_mut(key),
            None => Some(&mut self.local),
        }
    }

    pub(crate) fn find(&self, name: &str) -> Option<NodeId> {
        if *self.local.info.name == *name {
            return Some(LOCAL_ID);
        }
        let has_name = |id: &NodeId| self.get(*id).is_some_and(|node| *node.info.name == *name);
        self.by_name
            .find(self.hasher.hash_one(name), has_name)
            .copied()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &NodeEntry> {
        let remote_nodes = self.remote_nodes.iter().map(|(_, node)| node);
        std::iter::once(&self.local).chain(remote_nodes)
    }

    /// Reserves index capacity for `node_count` nodes in total. With thousands of nodes, each rehash takes up to a
    /// millisecond.
    pub(crate) fn reserve_index(&mut self, node_count: usize) {
        let additional = node_count.saturating_sub(self.by_name.len());
        let (remote_nodes, hasher) = (&self.remote_nodes, &self.hasher);
        self.by_name
            .reserve(additional, |id| hash_name(remote_nodes, hasher, *id));
    }

    /// Adds a node whose name is not in the table, at a random position of the ring.
    pub(crate) fn insert(&mut self, rng: &mut StdRng, node: NodeEntry) -> NodeId {
        let name_hash = self.hasher.hash_one(&*node.info.name);
        let is_verified = node.is_verified;
        self.totals
            .replace(NodeTotals::default(), NodeTotals::from_node(&node));
        if self.remote_nodes.len() == self.remote_nodes.capacity() {
            self.remote_nodes
                .reserve_exact(growth_increment(self.remote_nodes.len()));
        }
        // The cast cannot truncate, because memory runs out long before IDs do. ID 0 is the local node.
        let id = self.remote_nodes.insert(node) as NodeId + 1;
        let (remote_nodes, hasher) = (&self.remote_nodes, &self.hasher);
        self.by_name
            .insert_unique(name_hash, id, |id| hash_name(remote_nodes, hasher, *id));
        if is_verified {
            self.push_verified_id(id);
        }
        let last_index = self.probe_ring.len();
        if last_index == self.probe_ring.capacity() {
            self.probe_ring.reserve_exact(growth_increment(last_index));
        }
        self.probe_ring.push(id);
        self.probe_ring
            .swap(rng.random_range(0..=last_index), last_index);
        id
    }

    /// Advances the ring to the next live remote node, and returns that node. At the end of a pass, also removes the
    /// nodes that departed more than `retention` ago.
    pub(crate) fn next_to_probe(
        &mut self,
        now: Instant,
        rng: &mut StdRng,
        retention: Duration,
    ) -> Option<NodeId> {
        // Look at no more than the rest of this pass and all of the next pass.
        for _ in 0..2 * self.probe_ring.len() {
            if self.ring_cursor >= self.probe_ring.len() {
                self.start_probe_pass(now, rng, retention);
            }
            let id = *self.probe_ring.get(self.ring_cursor)?;
            self.ring_cursor += 1;
            if id != LOCAL_ID && self.get(id).is_some_and(|node| !node.is_departed()) {
                return Some(id);
            }
        }
        None
    }

    pub(crate) fn remove(&mut self, id: NodeId) -> Option<NodeEntry> {
        let node = self.detach(id)?;
        if let Some(position) = self
            .probe_ring
            .iter()
            .position(|listed_id| *listed_id == id)
        {
            self.probe_ring.swap_remove(position);
        }
        self.verified_ids.retain(|listed_id| *listed_id != id);
        Some(node)
    }

    /// Removes a node from everything but the ring and the list of verified nodes.
    fn detach(&mut self, id: NodeId) -> Option<NodeEntry> {
        let node = self.remote_nodes.try_remove(slab_key(id)?)?;
        let name_hash = self.hasher.hash_one(&*node.info.name);
        if let Ok(entry) = self
            .by_name
            .find_entry(name_hash, |indexed_id| *indexed_id == id)
        {
            entry.remove();
        }
        self.totals
            .replace(NodeTotals::from_node(&node), NodeTotals::default());
        self.departed_at.remove(&id);
        Some(node)
    }

    /// Starts a new pass: removes nodes that departed long ago, and shuffles the rest.
    fn start_probe_pass(&mut self, now: Instant, rng: &mut StdRng, retention: Duration) {
        self.reap_departed(now, retention);
        self.probe_ring.shuffle(rng);
        self.ring_cursor = 0;
    }

    /// Removes nodes that failed or left more than `retention` ago. The remaining nodes keep their order in the
    /// ring.
    pub(crate) fn reap_departed(&mut self, now: Instant, retention: Duration) {
        let mut probe_ring = std::mem::take(&mut self.probe_ring);
        let len_before = probe_ring.len();
        let cursor = self.ring_cursor;
        let mut position = 0;
        probe_ring.retain(|&id| {
            let node = self.get(id).filter(|_| id != LOCAL_ID);
            let is_expired = node.is_some_and(|node| {
                node.is_departed() && self.time_since_departure(now, id) > retention
            });
            if is_expired {
                self.detach(id);
                // Move the cursor back, so that the next node to probe stays the same.
                self.ring_cursor -= usize::from(position < cursor);
            }
            position += 1;
            !is_expired
        });
        if probe_ring.len() < len_before {
            let mut verified_ids = std::mem::take(&mut self.verified_ids);
            verified_ids.retain(|id| self.get(*id).is_some());
            self.verified_ids = verified_ids;
        }
        let has_excess_capacity =
            self.by_name.capacity() > 4 * probe_ring.len().max(NAME_INDEX_CAPACITY_MIN);
        if probe_ring.len() < len_before / 2 || has_excess_capacity {
            self.shrink_to_fit(&mut probe_ring);
        }
        self.probe_ring = probe_ring;
    }

    /// Releases excess capacity, for example after a flood of spoofed members.
    fn shrink_to_fit(&mut self, probe_ring: &mut Vec<NodeId>) {
        probe_ring.shrink_to(2 * probe_ring.len());
        self.remote_nodes.shrink_to_fit();
        self.departed_at.shrink_to_fit();
        let (remote_nodes, hasher) = (&self.remote_nodes, &self.hasher);
        self.by_name.shrink_to(2 * probe_ring.len(), |id| {
            hash_name(remote_nodes, hasher, *id)
        });
    }

    /// Picks up to `count` distinct random nodes that satisfy `predicate`.
    pub(crate) fn pick(
        &self,
        rng: &mut StdRng,
        count: usize,
        mut predicate: impl FnMut(NodeId, &NodeEntry) -> bool,
    ) -> Vec<NodeId> {
        self.pick_from(&self.probe_ring, rng, count, &mut predicate)
    }

    /// Like [`pick`](Self::pick), among verified nodes only.
    pub(crate) fn pick_verified(
        &self,
        rng: &mut StdRng,
        count: usize,
        mut predicate: impl FnMut(NodeId, &NodeEntry) -> bool,
    ) -> Vec<NodeId> {
        self.pick_from(&self.verified_ids, rng, count, &mut predicate)
    }

    /// Like [`pick`](Self::pick), but verified nodes come first.
    pub(crate) fn pick_verified_first(
        &self,
        rng: &mut StdRng,
        count: usize,
        mut predicate: impl FnMut(NodeId, &NodeEntry) -> bool,
    ) -> Vec<NodeId> {
        let mut picked = self.pick_verified(rng, count, &mut predicate);
        let remaining_count = count - picked.len();
        if remaining_count > 0 {
            let unverified = self.pick(rng, remaining_count, |id, node| {
                !node.is_verified && predicate(id, node)
            });
            picked.extend(unverified);
        }
        picked
    }

    /// Picks up to `count` distinct random nodes among `ids` that satisfy `predicate`.
    fn pick_from(
        &self,
        ids: &[NodeId],
        rng: &mut StdRng,
        count: usize,
        predicate: &mut dyn FnMut(NodeId, &NodeEntry) -> bool,
    ) -> Vec<NodeId> {
        let mut is_eligible = |id: NodeId| self.get(id).is_some_and(|node| predicate(id, node));
        // Random sampling misses too many matches in a small set, so shuffle the whole set.
        if ids.len() <= count * SHUFFLE_CANDIDATES_PER_PICK_MAX {
            let mut ids = ids.to_vec();
            ids.shuffle(rng);
            ids.retain(|&id| is_eligible(id));
            ids.truncate(count);
            return ids;
        }
        let mut picked = Vec::with_capacity(count);
        let random_ids = (0..count * SAMPLES_PER_PICK).map(|_| ids[rng.random_range(0..ids.len())]);
        let random_ids: Vec<_> = random_ids.collect();
        // Try the random samples first. If too few of them match, fall back to one scan from a random position.
        let (before, after) = ids.split_at(rng.random_range(0..ids.len()));
        for &id in random_ids.iter().chain(after).chain(before) {
            if picked.len() >= count {
                break;
            }
            if !picked.contains(&id) && is_eligible(id) {
                picked.push(id);
            }
        }
        picked
    }
}

#[cfg(test)]
mod tests;
