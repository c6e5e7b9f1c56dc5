//! The membership table, and what a claim about a node changes in it.
//!
//! [`Members::apply`] implements SWIM's precedence: a higher incarnation overrides a lower one; at the same
//! incarnation, dead overrides suspect and suspect overrides alive. Only the node itself raises its incarnation, to
//! refute that it is suspect or dead. There are no timers, queues, log lines or messages here: the owner gets the
//! [change](Change) and acts on it. Source: hashicorp/memberlist, `state.go` (`aliveNode`, `suspectNode`, `deadNode`,
//! `refute`).
//!
//! Differences from memberlist:
//! - A name can move to a new address not only after its node has left, but also if it answers only there: see
//!   [`crate::gossip::membership::validation`].
//! - A dead node's incarnation rises with later claims that it is dead, so that the order of messages does not matter.
//! - A node whose protocol versions this one does not understand is ignored.
//! - Incarnations far from the known one are not accepted from third parties (see [`REACH`]).
//!
//! Invariant: `peers_active` is the number of nodes in the table that are neither gone nor this node.

use std::borrow::Cow;
use std::cell::Cell;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use rand::rngs::StdRng;

use crate::gossip::codec::extension::Extensions;
use crate::gossip::codec::message::{Claim, META_BYTES_MAX, Message, NodeState, Ping, Versions};
use crate::gossip::config::{Admission, AdmissionError, UnverifiedLimits};
use crate::gossip::membership::table::{Implementation, LOCAL, Node, NodeId, NodeTable};
use crate::model::{NodeInfo, NodeInfoInterner, NodeName, VersionRange, check_address};

/// Placeholder for nodes whose messages omit protocol versions. Never sent.
const NO_VERSIONS: Versions = {
    let none = VersionRange {
        min: 0,
        max: 0,
        cur: 0,
    };
    Versions {
        protocol: none,
        delegate: none,
    }
};

/// How far an alive claim can be trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trust {
    /// The claim came from an arbitrary node.
    Hearsay,
    /// The claim came from the node itself, over an outbound stream to the known address. Such a claim overrides any incarnation
    /// and address.
    Own,
    /// The claim came from an arbitrary node and has been validated by a challenge.
    Checked,
}

/// The result of applying a claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    /// No change: the claim is a duplicate or stale.
    Nothing,
    /// No change: the claim contains invalid values.
    Invalid,
    /// No change: admission control rejected the node for this reason.
    Refused(AdmissionError),
    /// No change: a node with the same name has a different address.
    Conflict {
        existing: SocketAddr,
        other: SocketAddr,
        state: NodeState,
    },
    /// No change: the incarnation is implausibly far from the known value. `ask` is the member, if any, to query for its actual
    /// incarnation.
    Disbelieved { ask: Option<NodeId> },
    /// The claim was about the local node, which has refuted it with a higher incarnation.
    Refuted,
    /// A node is alive.
    Lives {
        id: NodeId,
        /// Whether the node is new, or had failed or left.
        returned: bool,
        /// Whether the node's metadata has changed.
        updated: bool,
        /// The previous address, if the node has moved.
        moved_from: Option<SocketAddr>,
    },
    /// A node is suspected.
    Suspected(NodeId),
    /// Another claim about a node that is already suspected.
    SuspectedAgain(NodeId),
    /// A node has failed or left.
    Gone { id: NodeId, left: bool },
    /// A dead node was declared dead again, with a higher incarnation. The node's refutation of the older claim is no longer
    /// accepted, so the new claim must reach the node.
    AccusedAgain(NodeId),
}

/// The membership table, including the local node.
#[derive(Debug)]
pub(crate) struct Members {
    /// All nodes, including the local node and nodes that failed or left.
    pub(crate) nodes: NodeTable,
    pub(crate) name: NodeName,
    /// The address that this node advertises.
    pub(crate) advertise: SocketAddr,
    /// The previously advertised address, and the incarnation used to leave that address. That incarnation is too low to
    /// override any claim about the current address.
    former: Option<(SocketAddr, u32)>,
    /// The gossip port assumed when a message omits the port.
    pub(crate) default_port: u16,
    /// Which nodes may be members.
    pub(crate) admission: Admission,
    interner: Option<NodeInfoInterner>,
    /// The cap on unverified members.
    pub(crate) unverified_limits: UnverifiedLimits,
    /// Number of remote nodes that are alive or suspect.
    pub(crate) peers_active: usize,
    /// Whether one large jump of the local incarnation is still allowed, because other nodes may remember a previous run.
    may_recall: bool,
    /// This node has left and no longer refutes.
    pub(crate) left: bool,
    /// The cached result of [`has_host`](Self::has_host).
    host: Cell<Option<(IpAddr, bool)>>,
}

impl Members {
    /// Creates a table that contains only this node.
    pub(crate) fn new(
        info: Arc<NodeInfo>,
        default_port: u16,
        admission: Admission,
        interner: Option<NodeInfoInterner>,
        unverified_limits: UnverifiedLimits,
    ) -> Self {
        let name = info.name.clone();
        let advertise = info.socket_addr();
        Self {
            nodes: NodeTable::new(info),
            name,
            advertise,
            former: None,
            default_port,
            admission,
            interner,
            unverified_limits,
            peers_active: 0,
            may_recall: true,
            left: false,
            host: Cell::new(None),
        }
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(id)
    }

    pub(crate) fn named(&self, name: &str) -> Option<&Node> {
        self.nodes.get(self.nodes.find(name)?)
    }

    /// The member with this name, unless it has failed or left.
    pub(crate) fn living(&self, name: &str) -> Option<&Node> {
        self.named(name).filter(|node| !node.is_gone())
    }

    /// Whether a node is verified.
    pub(crate) fn has_answered(&self, name: &str) -> bool {
        self.named(name).is_some_and(|node| node.answered)
    }

    /// Whether an active member has this IP address. The linear scan runs at most once per packet.
    pub(crate) fn has_host(&self, host: IpAddr) -> bool {
        if let Some((known, has)) = self.host.get()
            && known == host
        {
            return has;
        }
        let mut nodes = self.nodes.iter();
        let has = nodes.any(|node| !node.is_gone() && node.info.addr == host);
        self.host.set(Some((host, has)));
        has
    }

    /// Clears the cache of [`has_host`](Self::has_host) before a new packet.
    pub(crate) fn forget_host(&self) {
        self.host.set(None);
    }

    /// The member with this name, if its address is `to`.
    pub(crate) fn at(&self, name: &str, to: SocketAddr) -> Option<NodeId> {
        let id = self.nodes.find(name)?;
        let node = self.nodes.get(id)?;
        (node.info.socket_addr() == to).then_some(id)
    }

    /// Picks random active nodes, verified ones first.
    pub(crate) fn pick_active(&self, rng: &mut StdRng, count: usize) -> Vec<NodeId> {
        let lives = |id, node: &Node| id != LOCAL && !node.is_gone();
        let count = count.min(self.nodes.len());
        self.nodes.pick_known_first(rng, count, lives)
    }

    /// Encodes a ping from this node.
    pub(crate) fn ping(&self, sequence: u32, node: &str) -> Vec<u8> {
        let ping = Ping {
            seq: sequence,
            node: Cow::Borrowed(node),
            ..self.source()
        };
        Message::Ping(ping).to_bytes()
    }

    /// A ping template that contains this node's name and reply address.
    pub(crate) fn source(&self) -> Ping<'_> {
        Ping {
            source_addr: Some(self.advertise.ip()),
            source_port: self.advertise.port(),
            source_node: Cow::Borrowed(&self.name),
            extensions: Extensions::EMPTY,
            ..Ping::default()
        }
    }

    /// Removes a node without emitting an event.
    pub(crate) fn forget(&mut self, id: NodeId) -> Option<Node> {
        let node = self.nodes.remove(id)?;
        if !node.is_gone() {
            self.peers_active -= 1;
        }
        Some(node)
    }

    /// Marks a node as verified. Returns the node's name if it was unverified before.
    pub(crate) fn set_answered(&mut self, name: &str) -> Option<NodeName> {
        let id = self.nodes.find(name)?;
        let node = self.nodes.get_mut(id)?;
        node.is_back = false;
        if node.answered {
            return None;
        }
        let name = node.info.name.clone();
        self.nodes.set_answered(id, true);
        Some(name)
    }

    /// Records which implementation a member runs.
    pub(crate) fn set_implementation(&mut self, name: &str, implementation: Implementation) {
        if let Some(id) = self.nodes.find(name) {
            self.nodes.set_implementation(id, implementation);
        }
    }

    /// Marks a node as unverified.
    pub(crate) fn set_unanswered(&mut self, name: &str) -> Option<NodeId> {
        let id = self.nodes.find(name).filter(|id| *id != LOCAL)?;
        self.nodes.set_answered(id, false);
        Some(id)
    }

    /// Whether an alive member, including the local node, has this address.
    pub(crate) fn lives_at(&self, addr: SocketAddr) -> bool {
        let mut nodes = self.nodes.iter();
        nodes.any(|node| node.state == NodeState::Alive && node.info.socket_addr() == addr)
    }

    /// The name of the active member at an address, which may be this node.
    pub(crate) fn name_at(&self, addr: SocketAddr) -> Option<&NodeName> {
        let mut nodes = self.nodes.iter();
        let node = nodes.find(|node| !node.is_gone() && node.info.socket_addr() == addr)?;
        Some(&node.info.name)
    }

    /// Whether a member has not answered since it was last reported alive.
    pub(crate) fn is_mute(&self, name: &str) -> bool {
        self.named(name)
            .is_some_and(|node| node.is_back || !node.answered)
    }

    /// Applies a claim if it takes precedence over the known state.
    pub(crate) fn apply(
        &mut self,
        now: Instant,
        rng: &mut StdRng,
        claim: &Claim<'_>,
        trust: Trust,
    ) -> Change {
        let change = match claim.state {
            NodeState::Alive => self.apply_alive(now, rng, claim, trust),
            NodeState::Suspect => self.apply_suspect(now, claim),
            NodeState::Dead | NodeState::Left => self.apply_dead(now, claim),
        };
        change.unwrap_or_else(|nothing| nothing)
    }

    /// In this and the following methods, `Err` holds a result that leaves the table unchanged, so that `?` can return early.
    fn apply_alive(
        &mut self,
        now: Instant,
        rng: &mut StdRng,
        alive: &Claim<'_>,
        trust: Trust,
    ) -> Result<Change, Change> {
        let known = self.nodes.find(&alive.node);
        let node = known.and_then(|id| self.nodes.get(id));
        // The common case in push/pulls and mass joins: nothing is new.
        if node.is_some_and(|node| node.claim() == *alive) {
            return Err(Change::Nothing);
        }
        let addr = self.acceptable(alive).ok_or(Change::Invalid)?;
        let ip = addr.ip();
        let meta = alive.meta;
        self.admission.check_ip(ip).map_err(Change::Refused)?;
        let Some(id) = known else {
            let versions = alive.versions.unwrap_or(NO_VERSIONS);
            let info = self.describe((&*alive.node).into(), addr, meta, versions);
            self.admission.check_node(&info).map_err(Change::Refused)?;
            self.peers_active += 1;
            let mut node = Node::new(info, alive.incarnation);
            node.long_addr = alive.has_long_addr();
            let id = self.nodes.insert(rng, node);
            self.nodes.set_marked(id, alive.extensions.is_serfling);
            return Ok(Change::Lives {
                id,
                returned: true,
                updated: false,
                moved_from: None,
            });
        };
        if id == LOCAL {
            return self.apply_alive_about_self(alive, addr);
        }
        let is_current =
            |node: &Node| node.incarnation == alive.incarnation && node.info.socket_addr() == addr;
        if alive.extensions.is_serfling && node.is_some_and(is_current) {
            // The first copy of this claim came through a Serf agent, which dropped the mark.
            self.nodes.set_marked(id, true);
        }
        let node = self.nodes.get(id).ok_or(Change::Nothing)?;
        let returned = node.is_gone();
        let existing = node.info.socket_addr();
        let moves = existing != addr;
        if moves {
            check_move(node, trust, addr)?;
        } else {
            check_incarnation(id, node, alive, trust)?;
        }
        let has_failed = node.state == NodeState::Dead;
        let updated = *node.info.meta() != *meta;
        let versions = alive.versions.unwrap_or_else(|| node.versions());
        let info = if moves || updated || versions != node.versions() {
            Some(self.describe(node.info.name.clone(), addr, meta, versions))
        } else {
            returned.then(|| Arc::clone(&node.info))
        };
        if let Some(info) = info {
            self.admission.check_node(&info).map_err(Change::Refused)?;
            self.nodes.set_info(id, info);
        }
        if moves {
            self.nodes.set_answered(id, false);
        }
        if let Some(node) = self.nodes.get_mut(id) {
            node.long_addr = alive.has_long_addr();
            node.is_back |= has_failed && trust == Trust::Hearsay;
        }
        // A new incarnation may be a rollback to Serf, so the old mark does not carry over.
        self.nodes.set_marked(id, alive.extensions.is_serfling);
        self.nodes.set_incarnation(id, alive.incarnation);
        self.nodes.set_state(now, id, NodeState::Alive);
        self.peers_active += usize::from(returned);
        Ok(Change::Lives {
            id,
            returned,
            updated,
            moved_from: moves.then_some(existing),
        })
    }

    /// Consults the merge delegate about a node in a state that was received during a join.
    pub(crate) fn check_joining(&self, alive: &Claim<'_>) -> Result<(), AdmissionError> {
        let addr = self.acceptable(alive);
        let Some(addr) = addr.filter(|_| *alive.node != *self.name) else {
            return Ok(());
        };
        let versions = alive.versions.unwrap_or(NO_VERSIONS);
        let info = self.describe((&*alive.node).into(), addr, alive.meta, versions);
        self.admission.check_node(&info)
    }

    /// The address in an alive message, or `None` if the message can't be valid.
    pub(crate) fn acceptable(&self, alive: &Claim<'_>) -> Option<SocketAddr> {
        let ip = alive.addr?.to_canonical();
        let port = match alive.port {
            0 => self.default_port,
            port => port,
        };
        let ours = self.nodes.local().versions();
        let versions_are_wrong = alive.versions.is_some_and(|theirs| {
            theirs.protocol.min == 0
                || !understand(ours.protocol, theirs.protocol)
                || !understand(ours.delegate, theirs.delegate)
        });
        if alive.node.is_empty() || alive.meta.len() > META_BYTES_MAX || versions_are_wrong {
            return None;
        }
        let addr = SocketAddr::new(ip, port);
        check_address("addr", addr).ok().map(|()| addr)
    }

    /// Builds a node description, interned if an interner is configured.
    fn describe(
        &self,
        name: NodeName,
        addr: SocketAddr,
        meta: &[u8],
        versions: Versions,
    ) -> Arc<NodeInfo> {
        let info = NodeInfo::new(name, addr, meta, versions.protocol, versions.delegate);
        NodeInfoInterner::share_in(self.interner.as_ref(), info)
    }

    /// Refutes an alive message about this node if it differs from what this node advertises.
    fn apply_alive_about_self(
        &mut self,
        alive: &Claim<'_>,
        other: SocketAddr,
    ) -> Result<Change, Change> {
        if self.left {
            return Err(Change::Nothing);
        }
        let node = self.nodes.local();
        let existing = self.advertise;
        let state = node.state;
        let is_former = |(addr, last)| addr == other && alive.incarnation <= last;
        if self.former.is_some_and(is_former) {
            return Err(Change::Nothing);
        }
        if existing != other {
            return Err(Change::Conflict {
                existing,
                other,
                state,
            });
        }
        let same = *node.info.meta() == *alive.meta && Some(node.versions()) == alive.versions;
        if alive.incarnation < node.incarnation || (alive.incarnation == node.incarnation && same) {
            return Err(Change::Nothing);
        }
        if !self.is_own_past(node.incarnation, alive.incarnation) {
            return Err(Change::Disbelieved { ask: None });
        }
        Ok(self.refute(alive.incarnation))
    }

    /// Whether `incarnation` can be from this run of the node or an earlier one.
    fn is_own_past(&self, current: u32, incarnation: u32) -> bool {
        incarnation.saturating_sub(current) <= REACH
            || (self.may_recall && incarnation <= u32::MAX - ROOM)
    }

    fn apply_suspect(&mut self, now: Instant, suspect: &Claim<'_>) -> Result<Change, Change> {
        let id = self.accused(suspect)?;
        let node = self.nodes.get(id).ok_or(Change::Nothing)?;
        Ok(match node.state {
            NodeState::Dead | NodeState::Left => Change::Nothing,
            NodeState::Suspect => Change::SuspectedAgain(id),
            NodeState::Alive if id == LOCAL => self.refute(suspect.incarnation),
            NodeState::Alive => {
                self.nodes.set_incarnation(id, suspect.incarnation);
                self.nodes.set_state(now, id, NodeState::Suspect);
                Change::Suspected(id)
            }
        })
    }

    fn apply_dead(&mut self, now: Instant, dead: &Claim<'_>) -> Result<Change, Change> {
        let id = self.accused(dead)?;
        let node = self.nodes.get(id).ok_or(Change::Nothing)?;
        if id == LOCAL && !node.is_gone() {
            return Ok(self.refute(dead.incarnation));
        }
        // Raise the incarnation so that stale alive messages cannot revive the node.
        let (known, state, is_gone) = (node.incarnation, node.state, node.is_gone());
        self.nodes.set_incarnation(id, dead.incarnation);
        if is_gone {
            let news = dead.incarnation > known && state == NodeState::Dead;
            return Ok(if news {
                Change::AccusedAgain(id)
            } else {
                Change::Nothing
            });
        }
        self.nodes.set_state(now, id, dead.state);
        self.peers_active -= 1;
        let left = dead.state == NodeState::Left;
        Ok(Change::Gone { id, left })
    }

    /// Finds the node that a suspect or dead message is about.
    fn accused(&self, claim: &Claim<'_>) -> Result<NodeId, Change> {
        let id = self.nodes.find(&claim.node).ok_or(Change::Nothing)?;
        let node = self.nodes.get(id).ok_or(Change::Nothing)?;
        let (known, claimed) = (node.incarnation, claim.incarnation);
        if claimed < known {
            Err(Change::Nothing)
        } else if claimed - known <= REACH || id == LOCAL && self.is_own_past(known, claimed) {
            Ok(id)
        } else {
            Err(Change::Disbelieved { ask: None })
        }
    }

    /// Raises this node's incarnation above the one in the claim.
    fn refute(&mut self, claimed: u32) -> Change {
        if claimed.saturating_sub(self.nodes.local().incarnation) > REACH {
            self.may_recall = false;
        }
        self.raise_incarnation(claimed);
        Change::Refuted
    }

    /// Raises this node's incarnation above its current value and above `floor`. Returns the new value.
    fn raise_incarnation(&mut self, floor: u32) -> u32 {
        let incarnation = next_incarnation(self.nodes.local().incarnation.max(floor));
        self.nodes.set_incarnation(LOCAL, incarnation);
        incarnation
    }

    /// Changes the address that this node advertises, and raises its incarnation.
    pub(crate) fn set_advertise(&mut self, advertise: SocketAddr) {
        let incarnation = self.raise_incarnation(0);
        let address = std::mem::replace(&mut self.advertise, advertise);
        self.former = Some((address, incarnation));
        self.renew();
    }

    /// Raises this node's incarnation without changing its metadata.
    pub(crate) fn renew(&mut self) {
        let info = Arc::clone(&self.nodes.local().info);
        self.set_meta(info.meta());
    }

    /// An alive claim for the local node at its former address.
    pub(crate) fn former(&self) -> Option<Claim<'_>> {
        let (address, incarnation) = self.former.filter(|_| !self.left)?;
        Some(Claim {
            incarnation,
            addr: Some(address.ip()),
            port: address.port(),
            ..self.nodes.local().claim()
        })
    }

    /// Sets this node's metadata and raises its incarnation. Returns whether the metadata changed.
    pub(crate) fn set_meta(&mut self, meta: &[u8]) -> bool {
        self.raise_incarnation(0);
        let node = self.nodes.local();
        let changed = *node.info.meta() != *meta;
        let versions = node.versions();
        let info = self.describe(self.name.clone(), self.advertise, meta, versions);
        self.nodes.set_info(LOCAL, info);
        changed
    }

    /// Marks this node as left: it no longer refutes. Returns its last incarnation.
    pub(crate) fn leave(&mut self, now: Instant) -> u32 {
        self.left = true;
        self.nodes.set_state(now, LOCAL, NodeState::Left);
        self.nodes.local().incarnation
    }
}

/// Whether two nodes with these versions of a protocol understand each other. memberlist rejects a push/pull that
/// lists an incompatible node.
fn understand(ours: VersionRange, theirs: VersionRange) -> bool {
    (ours.min..=ours.max).contains(&theirs.cur) && (theirs.min..=theirs.max).contains(&ours.cur)
}

/// Checks that a node can move to another address.
fn check_move(node: &Node, trust: Trust, other: SocketAddr) -> Result<(), Change> {
    if trust != Trust::Hearsay || node.state == NodeState::Left {
        return Ok(());
    }
    Err(Change::Conflict {
        existing: node.info.socket_addr(),
        other,
        state: node.state,
    })
}

/// Checks that an alive message from the known address is newer than the table.
fn check_incarnation(
    id: NodeId,
    node: &Node,
    alive: &Claim<'_>,
    trust: Trust,
) -> Result<(), Change> {
    let (known, claimed) = (node.incarnation, alive.incarnation);
    let is_far = known.abs_diff(claimed) > REACH;
    // Accepting a jump cannot harm a departed node. If the claim is forged, genuine claims will be far below it and trigger a
    // push/pull with the node.
    let is_safe = trust == Trust::Own || claimed > known && node.is_gone();
    if is_far && !is_safe {
        Err(Change::Disbelieved { ask: Some(id) })
    } else if is_far || claimed > known {
        Ok(())
    } else {
        Err(Change::Nothing)
    }
}

/// Maximum accepted distance from the known incarnation.
///
/// A node raises its incarnation by one for each refutation or metadata change, and honest nodes only relay what they received.
/// A larger distance therefore means that either the claim or the known value is forged, and a push/pull with the node itself
/// settles which. As a result, a forged claim cannot push an incarnation to its maximum, and a node that accepted a forgery
/// recovers.
pub const REACH: u32 = 1024;
/// Headroom below `u32::MAX`. A node that has just started accepts any incarnation from a previous run that leaves this much
/// headroom.
pub const ROOM: u32 = 1 << 16;

/// Increments an incarnation, wrapping around to 1. Peers learn of the wraparound through a push/pull with this node.
pub(crate) const fn next_incarnation(incarnation: u32) -> u32 {
    match incarnation.checked_add(1) {
        Some(next) => next,
        None => 1,
    }
}

#[cfg(test)]
mod tests;
