//! Applies membership updates (alive, suspect and dead messages) to the membership table.
//!
//! [`Membership::apply`] implements SWIM's precedence rules: a higher incarnation overrides a lower one; at the same
//! incarnation, dead overrides suspect and suspect overrides alive. Only the node itself raises its incarnation, to
//! refute that it is suspect or dead. This module has no timers, queues or logging: the caller receives an
//! [`UpdateOutcome`] and acts on it. Source: hashicorp/memberlist, `state.go` (`aliveNode`, `suspectNode`,
//! `deadNode`, `refute`).
//!
//! Differences from memberlist:
//!
//! - A name can move to a new address not only after its node has left, but also if the node acks only at the new
//!   address: see [`crate::gossip::membership::validation`].
//! - A dead node's incarnation rises with later dead messages, so that the order of messages does not matter.
//! - A node with incompatible protocol versions is ignored.
//! - Incarnations far from the known value are not accepted from third parties (see [`INCARNATION_DISTANCE_MAX`]).
//!
//! Invariant: `live_peer_count` is the number of remote nodes in the table that have neither failed nor left.

use std::borrow::Cow;
use std::cell::Cell;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use rand::rngs::StdRng;

use crate::gossip::codec::extension::Extensions;
use crate::gossip::codec::message::{
    GossipMessage, META_BYTES_MAX, MembershipUpdate, NodeState, Ping, ProtocolVersions,
};
use crate::gossip::config::{MemberAdmission, MemberAdmissionError, UnverifiedLimits};
use crate::gossip::membership::table::{Implementation, LOCAL_ID, NodeEntry, NodeId, NodeTable};
use crate::model::{NodeInfo, NodeInfoInterner, NodeName, VersionRange, check_advertise_addr};

/// Placeholder for nodes whose messages omit protocol versions. Never sent.
const UNKNOWN_VERSIONS: ProtocolVersions = {
    let empty_range = VersionRange {
        min: 0,
        max: 0,
        current: 0,
    };
    ProtocolVersions {
        protocol: empty_range,
        delegate: empty_range,
    }
};

/// How far an alive update can be trusted, given where it came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpdateTrust {
    /// The update came from an arbitrary node.
    ThirdParty,
    /// The update came from the node itself, over an outbound stream to the known address. Such an update overrides
    /// any incarnation and address.
    Authoritative,
    /// The update came from an arbitrary node and has been validated by a challenge.
    Validated,
}

/// The result of applying an update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum UpdateOutcome {
    /// No change: the update is a duplicate or stale.
    Unchanged,
    /// No change: the update contains invalid values.
    Invalid,
    /// No change: admission control rejected the node for this reason.
    Rejected(MemberAdmissionError),
    /// No change: a node with the same name has a different address.
    NameConflict {
        existing: SocketAddr,
        conflicting: SocketAddr,
        state: NodeState,
    },
    /// No change: the incarnation is implausibly far from the known value. `authority` is the member, if any, to
    /// query for its actual incarnation.
    Implausible { authority: Option<NodeId> },
    /// The update was about the local node, which has refuted it with a higher incarnation.
    Refuted,
    /// A node is alive.
    Alive {
        id: NodeId,
        /// Whether the node is new, or had failed or left.
        is_new_or_rejoined: bool,
        /// Whether the node's metadata has changed.
        is_meta_changed: bool,
        /// The previous address, if the node has moved.
        moved_from: Option<SocketAddr>,
    },
    /// A node is suspected.
    Suspected(NodeId),
    /// Another update about a node that is already suspected.
    SuspicionConfirmed(NodeId),
    /// A node has failed or left.
    Departed { id: NodeId, has_left: bool },
    /// A dead node was declared dead again, with a higher incarnation. If the node is in fact alive, its earlier
    /// refutation is now too old to be accepted. The update must be rebroadcast so that the node can refute again.
    DeclaredDeadAgain(NodeId),
}

/// The result of one step in applying an update. `Err` is not a failure: it holds an outcome that ends the work
/// early, so that the steps can be chained with `?`.
type StepResult<T = UpdateOutcome> = Result<T, UpdateOutcome>;

/// The address that this node advertised before it moved.
///
/// Serf agents accept a new address only after the node has left at the old one, so this node broadcasts such a leave.
#[derive(Debug, Clone, Copy)]
struct FormerAddr {
    addr: SocketAddr,
    /// The incarnation reserved for the leave. It is lower than any used at the new address, so nodes that already
    /// know the new address ignore the leave.
    incarnation: u32,
}

/// This node's view of the cluster: the table of all known nodes, the local node's identity, and the rules by which
/// [updates](Self::apply) change them.
#[derive(Debug)]
pub(crate) struct Membership {
    /// All nodes, including the local node and nodes that failed or left.
    pub(crate) nodes: NodeTable,
    /// The local node's name.
    pub(crate) name: NodeName,
    /// The address that this node advertises.
    pub(crate) advertise_addr: SocketAddr,
    former_addr: Option<FormerAddr>,
    /// The gossip port assumed when a message omits the port.
    pub(crate) default_port: u16,
    /// Which nodes may be members.
    pub(crate) admission: MemberAdmission,
    interner: Option<NodeInfoInterner>,
    /// Limits on the nodes that have never acked a ping.
    pub(crate) unverified_limits: UnverifiedLimits,
    /// Number of remote nodes that are alive or suspect.
    pub(crate) live_peer_count: usize,
    /// Whether the local incarnation may still make one jump beyond [`INCARNATION_DISTANCE_MAX`]. A restarted node
    /// needs that jump, because other nodes may remember the incarnation of its previous run.
    allows_incarnation_jump: bool,
    /// Whether this node has left the cluster. It then no longer refutes updates about itself.
    pub(crate) has_left: bool,
    /// The latest argument and result of [`has_member_with_ip`](Self::has_member_with_ip).
    member_ip_cache: Cell<Option<(IpAddr, bool)>>,
}

impl Membership {
    /// Creates a table that contains only this node.
    pub(crate) fn new(
        info: Arc<NodeInfo>,
        default_port: u16,
        admission: MemberAdmission,
        interner: Option<NodeInfoInterner>,
        unverified_limits: UnverifiedLimits,
    ) -> Self {
        let name = info.name.clone();
        let advertise_addr = info.socket_addr();
        Self {
            nodes: NodeTable::new(info),
            name,
            advertise_addr,
            former_addr: None,
            default_port,
            admission,
            interner,
            unverified_limits,
            live_peer_count: 0,
            allows_incarnation_jump: true,
            has_left: false,
            member_ip_cache: Cell::new(None),
        }
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<&NodeEntry> {
        self.nodes.get(id)
    }

    pub(crate) fn get_by_name(&self, name: &str) -> Option<&NodeEntry> {
        self.nodes.get(self.nodes.find(name)?)
    }

    /// The member with this name, unless it has failed or left.
    pub(crate) fn live_member(&self, name: &str) -> Option<&NodeEntry> {
        self.get_by_name(name).filter(|node| !node.is_departed())
    }

    /// Whether a node is verified, that is, has acked a ping from this node.
    pub(crate) fn is_verified(&self, name: &str) -> bool {
        self.get_by_name(name).is_some_and(|node| node.is_verified)
    }

    /// Whether a live member has this IP address. The result is cached, so the linear scan runs at most once per
    /// packet.
    pub(crate) fn has_member_with_ip(&self, ip: IpAddr) -> bool {
        if let Some((cached_ip, is_member_ip)) = self.member_ip_cache.get()
            && cached_ip == ip
        {
            return is_member_ip;
        }
        let mut nodes = self.nodes.iter();
        let is_member_ip = nodes.any(|node| !node.is_departed() && node.info.addr == ip);
        self.member_ip_cache.set(Some((ip, is_member_ip)));
        is_member_ip
    }

    /// Clears the cache of [`has_member_with_ip`](Self::has_member_with_ip) before a new packet.
    pub(crate) fn clear_member_ip_cache(&self) {
        self.member_ip_cache.set(None);
    }

    /// Finds the member with this name, provided that its address is `addr`.
    pub(crate) fn find_by_name_and_addr(&self, name: &str, addr: SocketAddr) -> Option<NodeId> {
        let id = self.nodes.find(name)?;
        let node = self.nodes.get(id)?;
        (node.info.socket_addr() == addr).then_some(id)
    }

    /// Picks random live peers, verified ones first.
    pub(crate) fn pick_live(&self, rng: &mut StdRng, count: usize) -> Vec<NodeId> {
        let is_live_peer = |id, node: &NodeEntry| id != LOCAL_ID && !node.is_departed();
        let count = count.min(self.nodes.len());
        self.nodes.pick_verified_first(rng, count, is_live_peer)
    }

    /// Encodes a ping from this node that only the node `target_name` acks. Any node acks if the name is empty.
    pub(crate) fn encode_ping(&self, seq: u32, target_name: &str) -> Vec<u8> {
        let ping = Ping {
            seq,
            node: Cow::Borrowed(target_name),
            ..self.ping_template()
        };
        GossipMessage::Ping(ping).to_bytes()
    }

    /// A ping template that contains this node's name and reply address.
    pub(crate) fn ping_template(&self) -> Ping<'_> {
        Ping {
            source_addr: Some(self.advertise_addr.ip()),
            source_port: self.advertise_addr.port(),
            source_node: Cow::Borrowed(&self.name),
            extensions: Extensions::EMPTY,
            ..Ping::default()
        }
    }

    /// Removes a node from the table, regardless of its state.
    pub(crate) fn remove(&mut self, id: NodeId) -> Option<NodeEntry> {
        let node = self.nodes.remove(id)?;
        if !node.is_departed() {
            self.live_peer_count -= 1;
        }
        Some(node)
    }

    /// Marks a node as verified. Returns the node's name if it was unverified before.
    pub(crate) fn mark_verified(&mut self, name: &str) -> Option<NodeName> {
        let id = self.nodes.find(name)?;
        let node = self.nodes.get_mut(id)?;
        node.has_unconfirmed_rejoin = false;
        if node.is_verified {
            return None;
        }
        let name = node.info.name.clone();
        self.nodes.set_verified(id, true);
        Some(name)
    }

    /// Records which implementation a member runs.
    pub(crate) fn set_implementation(&mut self, name: &str, implementation: Implementation) {
        if let Some(id) = self.nodes.find(name) {
            self.nodes.set_implementation(id, implementation);
        }
    }

    /// Marks a remote node as unverified. Returns its ID, or `None` if there is no such remote node.
    pub(crate) fn mark_unverified(&mut self, name: &str) -> Option<NodeId> {
        let id = self.nodes.find(name).filter(|id| *id != LOCAL_ID)?;
        self.nodes.set_verified(id, false);
        Some(id)
    }

    /// Whether an alive member, including the local node, has this address.
    pub(crate) fn has_alive_member_at(&self, addr: SocketAddr) -> bool {
        let mut nodes = self.nodes.iter();
        nodes.any(|node| node.state == NodeState::Alive && node.info.socket_addr() == addr)
    }

    /// The name of the live member at an address, which may be the local node.
    pub(crate) fn live_member_name_at(&self, addr: SocketAddr) -> Option<&NodeName> {
        let mut nodes = self.nodes.iter();
        let node = nodes.find(|node| !node.is_departed() && node.info.socket_addr() == addr)?;
        Some(&node.info.name)
    }

    /// Whether this node knows only from other nodes that a member is alive: the member has never acked a ping, or
    /// has not acked since it reportedly rejoined after a failure.
    pub(crate) fn is_alive_unconfirmed(&self, name: &str) -> bool {
        self.get_by_name(name)
            .is_some_and(|node| node.has_unconfirmed_rejoin || !node.is_verified)
    }

    /// Applies an update if it takes precedence over the known state.
    pub(crate) fn apply(
        &mut self,
        now: Instant,
        rng: &mut StdRng,
        update: &MembershipUpdate<'_>,
        trust: UpdateTrust,
    ) -> UpdateOutcome {
        let outcome = match update.state {
            NodeState::Alive => self.apply_alive(now, rng, update, trust),
            NodeState::Suspect => self.apply_suspect(now, update),
            NodeState::Dead | NodeState::Left => self.apply_dead(now, update),
        };
        outcome.unwrap_or_else(|early_outcome| early_outcome)
    }

    /// Applies an alive update, which adds a node, or revives, moves or redescribes a known one.
    fn apply_alive(
        &mut self,
        now: Instant,
        rng: &mut StdRng,
        alive: &MembershipUpdate<'_>,
        trust: UpdateTrust,
    ) -> StepResult {
        let known_id = self.nodes.find(&alive.node);
        let node = known_id.and_then(|id| self.nodes.get(id));
        // Fast path for push/pulls and join storms, where most updates are duplicates.
        if node.is_some_and(|node| node.to_update() == *alive) {
            return Err(UpdateOutcome::Unchanged);
        }
        let addr = self.validated_addr(alive).ok_or(UpdateOutcome::Invalid)?;
        let ip = addr.ip();
        let meta = alive.meta;
        self.admission
            .check_ip(ip)
            .map_err(UpdateOutcome::Rejected)?;
        let Some(id) = known_id else {
            let versions = alive.versions.unwrap_or(UNKNOWN_VERSIONS);
            let info = self.build_node_info((&*alive.node).into(), addr, meta, versions);
            self.admission
                .check_node(&info)
                .map_err(UpdateOutcome::Rejected)?;
            self.live_peer_count += 1;
            let mut node = NodeEntry::new(info, alive.incarnation);
            node.has_ipv4_mapped_addr = alive.has_ipv4_mapped_addr();
            let id = self.nodes.insert(rng, node);
            self.nodes
                .set_serfling_mark(id, alive.extensions.is_serfling);
            return Ok(UpdateOutcome::Alive {
                id,
                is_new_or_rejoined: true,
                is_meta_changed: false,
                moved_from: None,
            });
        };
        if id == LOCAL_ID {
            return self.apply_local_alive(alive, addr);
        }
        let is_current = |node: &NodeEntry| {
            node.incarnation == alive.incarnation && node.info.socket_addr() == addr
        };
        if alive.extensions.is_serfling && node.is_some_and(is_current) {
            // The update is otherwise a duplicate, but it says that the node runs serfling. An earlier copy may have
            // come through a Serf agent, which strips that mark when it forwards an update.
            self.nodes.set_serfling_mark(id, true);
        }
        let node = self.nodes.get(id).ok_or(UpdateOutcome::Unchanged)?;
        let was_departed = node.is_departed();
        let known_addr = node.info.socket_addr();
        let has_moved = known_addr != addr;
        if has_moved {
            check_address_change_allowed(node, trust, addr)?;
        } else {
            check_incarnation(id, node, alive, trust)?;
        }
        let was_failed = node.state == NodeState::Dead;
        let is_meta_changed = *node.info.meta() != *meta;
        let versions = alive.versions.unwrap_or_else(|| node.versions());
        // Admission control runs again if the description has changed or the node rejoins.
        let info = if has_moved || is_meta_changed || versions != node.versions() {
            Some(self.build_node_info(node.info.name.clone(), addr, meta, versions))
        } else {
            was_departed.then(|| Arc::clone(&node.info))
        };
        if let Some(info) = info {
            self.admission
                .check_node(&info)
                .map_err(UpdateOutcome::Rejected)?;
            self.nodes.set_info(id, info);
        }
        if has_moved {
            self.nodes.set_verified(id, false);
        }
        if let Some(node) = self.nodes.get_mut(id) {
            node.has_ipv4_mapped_addr = alive.has_ipv4_mapped_addr();
            node.has_unconfirmed_rejoin |= was_failed && trust == UpdateTrust::ThirdParty;
        }
        // The node may have been downgraded from serfling to Serf since its last incarnation, so take the serfling
        // mark from this update only.
        self.nodes
            .set_serfling_mark(id, alive.extensions.is_serfling);
        self.nodes.set_incarnation(id, alive.incarnation);
        self.nodes.set_state(now, id, NodeState::Alive);
        self.live_peer_count += usize::from(was_departed);
        Ok(UpdateOutcome::Alive {
            id,
            is_new_or_rejoined: was_departed,
            is_meta_changed,
            moved_from: has_moved.then_some(known_addr),
        })
    }

    /// Consults the merge delegate about a node in a state that was received during a join.
    pub(crate) fn check_admission(
        &self,
        alive: &MembershipUpdate<'_>,
    ) -> Result<(), MemberAdmissionError> {
        let addr = self.validated_addr(alive);
        let Some(addr) = addr.filter(|_| *alive.node != *self.name) else {
            return Ok(());
        };
        let versions = alive.versions.unwrap_or(UNKNOWN_VERSIONS);
        let info = self.build_node_info((&*alive.node).into(), addr, alive.meta, versions);
        self.admission.check_node(&info)
    }

    /// The address in an alive message, or `None` if the message is invalid or its protocol versions are
    /// incompatible.
    pub(crate) fn validated_addr(&self, alive: &MembershipUpdate<'_>) -> Option<SocketAddr> {
        let ip = alive.addr?.to_canonical();
        let port = match alive.port {
            0 => self.default_port,
            port => port,
        };
        let local_versions = self.nodes.local().versions();
        let is_incompatible = alive.versions.is_some_and(|remote_versions| {
            remote_versions.protocol.min == 0
                || !are_versions_compatible(local_versions.protocol, remote_versions.protocol)
                || !are_versions_compatible(local_versions.delegate, remote_versions.delegate)
        });
        if alive.node.is_empty() || alive.meta.len() > META_BYTES_MAX || is_incompatible {
            return None;
        }
        let addr = SocketAddr::new(ip, port);
        check_advertise_addr("addr", addr).ok().map(|()| addr)
    }

    /// Builds a node description, interned if an interner is configured.
    fn build_node_info(
        &self,
        name: NodeName,
        addr: SocketAddr,
        meta: &[u8],
        versions: ProtocolVersions,
    ) -> Arc<NodeInfo> {
        let info = NodeInfo::new(name, addr, meta, versions.protocol, versions.delegate);
        NodeInfoInterner::intern_or_wrap(self.interner.as_ref(), info)
    }

    /// Refutes an alive message about this node if it differs from what this node advertises.
    fn apply_local_alive(
        &mut self,
        alive: &MembershipUpdate<'_>,
        reported_addr: SocketAddr,
    ) -> StepResult {
        if self.has_left {
            return Err(UpdateOutcome::Unchanged);
        }
        let node = self.nodes.local();
        let local_addr = self.advertise_addr;
        let state = node.state;
        let is_stale_former_addr = |former: FormerAddr| {
            former.addr == reported_addr && alive.incarnation <= former.incarnation
        };
        if self.former_addr.is_some_and(is_stale_former_addr) {
            return Err(UpdateOutcome::Unchanged);
        }
        if local_addr != reported_addr {
            return Err(UpdateOutcome::NameConflict {
                existing: local_addr,
                conflicting: reported_addr,
                state,
            });
        }
        let is_identical =
            *node.info.meta() == *alive.meta && Some(node.versions()) == alive.versions;
        if alive.incarnation < node.incarnation
            || (alive.incarnation == node.incarnation && is_identical)
        {
            return Err(UpdateOutcome::Unchanged);
        }
        if !self.is_plausible_local_incarnation(node.incarnation, alive.incarnation) {
            return Err(UpdateOutcome::Implausible { authority: None });
        }
        Ok(self.refute(alive.incarnation))
    }

    /// Whether `reported_incarnation` can be from the current or a previous run of the local node.
    fn is_plausible_local_incarnation(
        &self,
        local_incarnation: u32,
        reported_incarnation: u32,
    ) -> bool {
        reported_incarnation.saturating_sub(local_incarnation) <= INCARNATION_DISTANCE_MAX
            || (self.allows_incarnation_jump
                && reported_incarnation <= u32::MAX - INCARNATION_HEADROOM)
    }

    fn apply_suspect(&mut self, now: Instant, suspect: &MembershipUpdate<'_>) -> StepResult {
        let id = self.find_accused(suspect)?;
        let node = self.nodes.get(id).ok_or(UpdateOutcome::Unchanged)?;
        Ok(match node.state {
            NodeState::Dead | NodeState::Left => UpdateOutcome::Unchanged,
            NodeState::Suspect => UpdateOutcome::SuspicionConfirmed(id),
            NodeState::Alive if id == LOCAL_ID => self.refute(suspect.incarnation),
            NodeState::Alive => {
                self.nodes.set_incarnation(id, suspect.incarnation);
                self.nodes.set_state(now, id, NodeState::Suspect);
                UpdateOutcome::Suspected(id)
            }
        })
    }

    fn apply_dead(&mut self, now: Instant, dead: &MembershipUpdate<'_>) -> StepResult {
        let id = self.find_accused(dead)?;
        let node = self.nodes.get(id).ok_or(UpdateOutcome::Unchanged)?;
        if id == LOCAL_ID && !node.is_departed() {
            return Ok(self.refute(dead.incarnation));
        }
        // Raise the incarnation so that stale alive messages cannot revive the node.
        let (known_incarnation, state, was_departed) =
            (node.incarnation, node.state, node.is_departed());
        self.nodes.set_incarnation(id, dead.incarnation);
        if was_departed {
            let is_newer = dead.incarnation > known_incarnation && state == NodeState::Dead;
            return Ok(if is_newer {
                UpdateOutcome::DeclaredDeadAgain(id)
            } else {
                UpdateOutcome::Unchanged
            });
        }
        self.nodes.set_state(now, id, dead.state);
        self.live_peer_count -= 1;
        let has_left = dead.state == NodeState::Left;
        Ok(UpdateOutcome::Departed { id, has_left })
    }

    /// Finds the node that a suspect or dead message is about. Fails if the node is unknown, or if the update's
    /// incarnation is stale or implausibly high.
    fn find_accused(&self, update: &MembershipUpdate<'_>) -> StepResult<NodeId> {
        let id = self
            .nodes
            .find(&update.node)
            .ok_or(UpdateOutcome::Unchanged)?;
        let node = self.nodes.get(id).ok_or(UpdateOutcome::Unchanged)?;
        let (known_incarnation, reported_incarnation) = (node.incarnation, update.incarnation);
        if reported_incarnation < known_incarnation {
            Err(UpdateOutcome::Unchanged)
        } else if reported_incarnation - known_incarnation <= INCARNATION_DISTANCE_MAX
            || id == LOCAL_ID
                && self.is_plausible_local_incarnation(known_incarnation, reported_incarnation)
        {
            Ok(id)
        } else {
            Err(UpdateOutcome::Implausible { authority: None })
        }
    }

    /// Raises this node's incarnation above the one in the update.
    fn refute(&mut self, reported_incarnation: u32) -> UpdateOutcome {
        if reported_incarnation.saturating_sub(self.nodes.local().incarnation)
            > INCARNATION_DISTANCE_MAX
        {
            self.allows_incarnation_jump = false;
        }
        self.raise_incarnation(reported_incarnation);
        UpdateOutcome::Refuted
    }

    /// Raises this node's incarnation above its current value and above `reported_incarnation`. Returns the new value.
    fn raise_incarnation(&mut self, reported_incarnation: u32) -> u32 {
        let incarnation =
            next_incarnation(self.nodes.local().incarnation.max(reported_incarnation));
        self.nodes.set_incarnation(LOCAL_ID, incarnation);
        incarnation
    }

    /// Changes the address that this node advertises, and raises its incarnation.
    pub(crate) fn set_advertise_addr(&mut self, advertise_addr: SocketAddr) {
        let incarnation = self.raise_incarnation(0);
        let addr = std::mem::replace(&mut self.advertise_addr, advertise_addr);
        self.former_addr = Some(FormerAddr { addr, incarnation });
        self.bump_incarnation();
    }

    /// Raises this node's incarnation without changing its metadata.
    pub(crate) fn bump_incarnation(&mut self) {
        let info = Arc::clone(&self.nodes.local().info);
        self.set_meta(info.meta());
    }

    /// An alive update for the local node at its former address.
    pub(crate) fn alive_at_former_addr(&self) -> Option<MembershipUpdate<'_>> {
        let FormerAddr { addr, incarnation } = self.former_addr.filter(|_| !self.has_left)?;
        Some(MembershipUpdate {
            incarnation,
            addr: Some(addr.ip()),
            port: addr.port(),
            ..self.nodes.local().to_update()
        })
    }

    /// Sets this node's metadata and raises its incarnation. Returns whether the metadata changed.
    pub(crate) fn set_meta(&mut self, meta: &[u8]) -> bool {
        self.raise_incarnation(0);
        let node = self.nodes.local();
        let is_changed = *node.info.meta() != *meta;
        let versions = node.versions();
        let info = self.build_node_info(self.name.clone(), self.advertise_addr, meta, versions);
        self.nodes.set_info(LOCAL_ID, info);
        is_changed
    }

    /// Marks this node as left, after which it no longer refutes updates about itself. Returns its last incarnation.
    pub(crate) fn leave(&mut self, now: Instant) -> u32 {
        self.has_left = true;
        self.nodes.set_state(now, LOCAL_ID, NodeState::Left);
        self.nodes.local().incarnation
    }
}

/// Whether two nodes with these version ranges can communicate. memberlist rejects a push/pull that lists an
/// incompatible node.
fn are_versions_compatible(local: VersionRange, remote: VersionRange) -> bool {
    (local.min..=local.max).contains(&remote.current)
        && (remote.min..=remote.max).contains(&local.current)
}

/// Checks that a node may change its address: either the update is trusted, or the node has left.
fn check_address_change_allowed(
    node: &NodeEntry,
    trust: UpdateTrust,
    reported_addr: SocketAddr,
) -> StepResult<()> {
    if trust != UpdateTrust::ThirdParty || node.state == NodeState::Left {
        return Ok(());
    }
    Err(UpdateOutcome::NameConflict {
        existing: node.info.socket_addr(),
        conflicting: reported_addr,
        state: node.state,
    })
}

/// Checks that an alive message from the known address is newer than the table.
fn check_incarnation(
    id: NodeId,
    node: &NodeEntry,
    alive: &MembershipUpdate<'_>,
    trust: UpdateTrust,
) -> StepResult<()> {
    let (known_incarnation, reported_incarnation) = (node.incarnation, alive.incarnation);
    let is_implausible =
        known_incarnation.abs_diff(reported_incarnation) > INCARNATION_DISTANCE_MAX;
    // A jump is accepted in two cases: the update comes from the node itself, or it revives a departed node. If the
    // revival is forged, the incarnation in the node's genuine updates will be implausibly low, which triggers a
    // push/pull with the node and corrects the value.
    let may_jump = trust == UpdateTrust::Authoritative
        || reported_incarnation > known_incarnation && node.is_departed();
    if is_implausible && !may_jump {
        Err(UpdateOutcome::Implausible {
            authority: Some(id),
        })
    } else if is_implausible || reported_incarnation > known_incarnation {
        Ok(())
    } else {
        Err(UpdateOutcome::Unchanged)
    }
}

/// Maximum accepted distance from the known incarnation.
///
/// A node raises its incarnation by one for each refutation or metadata change, and honest nodes only relay what they
/// received. A larger distance therefore means that either the update or the known value is forged, and a push/pull
/// with the node itself settles which. As a result, a forged update cannot push an incarnation to its maximum, and a
/// node that accepted a forgery recovers.
pub const INCARNATION_DISTANCE_MAX: u32 = 1024;
/// Number of incarnations below `u32::MAX` that are kept free. A node that has just started accepts any incarnation
/// from a previous run that leaves this much headroom.
pub const INCARNATION_HEADROOM: u32 = 1 << 16;

/// Increments an incarnation, wrapping around to 1. Peers learn of the wraparound through a push/pull with this node.
pub(crate) const fn next_incarnation(incarnation: u32) -> u32 {
    match incarnation.checked_add(1) {
        Some(incremented) => incremented,
        None => 1,
    }
}

#[cfg(test)]
mod tests;
