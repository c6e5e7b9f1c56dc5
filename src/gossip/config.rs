//! Configuration of a gossip node.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use super::codec::envelope::EnvelopeConfig;
use super::codec::message::{META_BYTES_MAX, NAME_BYTES_MAX};
use super::codec::packet::PACKET_BYTES_RANGE;
use super::timing::Timing;
use crate::model::{
    Cidr, InvalidField, MemoryBudget, NodeInfo, NodeInfoInterner, check_address, check_name,
    check_room, check_within,
};

/// Limits for nodes that have never answered this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub struct UnverifiedLimits {
    /// Most unverified nodes. This must be larger than the cluster, because a node that joins has had no answers yet
    /// from most of its members.
    pub count: usize,
    /// Approximate size of all unverified nodes, in bytes.
    pub bytes: usize,
}

impl Default for UnverifiedLimits {
    fn default() -> Self {
        Self {
            count: 16 * 1024,
            bytes: 16 * 1024 * 1024,
        }
    }
}

/// Configuration of a [`Gossip`](super::Gossip) node. The default is memberlist's for a local network.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct GossipConfig {
    /// The gossip port of nodes whose messages don't contain one; 0 if it is that of this node.
    pub default_port: u16,
    /// Label, encryption and compression of packets and streams.
    pub envelope: EnvelopeConfig,
    /// Intervals, timeouts and multipliers.
    pub timing: Timing,
    /// Addresses and host names through which this node finds its cluster. Each is retried with exponential backoff until it
    /// leads to a member, and again while this node is alone.
    pub seeds: Vec<String>,
    /// How many nodes that never answered this one are kept.
    pub unverified: UnverifiedLimits,
    /// The budget from which the limits of streams, queues and tables are derived. Limits that have a field of their own, such as
    /// `unverified`, do not follow it; [`MemoryBudget`] has a method with a matching value for each.
    pub memory: MemoryBudget,
    /// The networks of the cluster (memberlist's `CIDRsAllowed`); empty for all. Nodes elsewhere can't be members, and
    /// what they send is refused.
    pub allowed_cidrs: Vec<Cidr>,
    /// Decides which nodes may be members; `None` for all.
    pub merge_delegate: Option<Arc<dyn MergeDelegate>>,
    /// Shared by all nodes of this process, so that each description is stored once. `None` if there is only one.
    pub interner: Option<NodeInfoInterner>,
}

impl GossipConfig {
    /// Checks this node, and every value that can be wrong by itself.
    pub(crate) fn check(&self, node: &NodeInfo) -> Result<(), InvalidField> {
        check_name("node.name", &node.name, NAME_BYTES_MAX)?;
        check_address("node.addr", node.socket_addr())?;
        check_within("node.meta", node.meta().len(), 0..=META_BYTES_MAX)?;
        check_allowed(&self.allowed_cidrs, node.addr).map_err(|reason| {
            InvalidField::new("allowed_cidrs", format!("this node's own address {reason}"))
        })?;
        self.timing.check()?;
        let packet_bytes = self.envelope.packet_bytes;
        check_within("envelope.packet_bytes", packet_bytes, PACKET_BYTES_RANGE)?;
        check_room("unverified.count", self.unverified.count)?;
        check_room("unverified.bytes", self.unverified.bytes)
    }
}

/// Decides which nodes may be members (Serf's `MergeDelegate`, memberlist's `AliveDelegate`).
///
/// It is called while gossip is handled, so it must answer at once, from what it knows. Give all nodes of a cluster the
/// same rules: each decides for itself only, and others may still tell of a node that this one refuses.
pub trait MergeDelegate: fmt::Debug + Send + Sync {
    /// Whether this node may be a member. It is asked about each node that is new, that comes back, or whose tags,
    /// address or versions have changed; not about the node that it runs on.
    ///
    /// It is also asked about the active nodes that a node knows with which this one joins, whichever of the two began.
    /// If one is refused, this node takes over none of them; its own join fails with the reason.
    ///
    /// # Errors
    /// Why it may not, for people. Until it is accepted, this node behaves as if it had not heard of it, or of its change.
    fn notify_merge(&self, node: &NodeInfo) -> Result<(), String>;
}

/// Which nodes may be members: those in the allowed networks that the embedder does not refuse.
///
/// A node that may not be a member is not believed to exist, whichever node tells of it. Packets and streams from other networks
/// are refused as well, and none are opened to them; memberlist accepts them, except alive messages in packets. Source:
/// hashicorp/memberlist, `config.go` (`IPAllowed`), `state.go` (`aliveNode`), `net.go` (`mergeRemoteState`);
/// hashicorp/serf, `serf/merge_delegate.go`.
#[derive(Debug, Clone, Default)]
pub(crate) struct Admission {
    /// All networks are allowed if there is none.
    pub(crate) allowed_cidrs: Vec<Cidr>,
    pub(crate) merge_delegate: Option<Arc<dyn MergeDelegate>>,
}

impl Admission {
    /// Checks that an address is in an allowed network. The error is for people.
    pub(crate) fn check_ip(&self, ip: IpAddr) -> Result<(), String> {
        check_allowed(&self.allowed_cidrs, ip)
    }

    /// Asks the embedder about a node.
    pub(crate) fn check_node(&self, node: &NodeInfo) -> Result<(), String> {
        let delegate = self.merge_delegate.as_ref();
        delegate.map_or(Ok(()), |delegate| delegate.notify_merge(node))
    }
}

/// Checks that an address is in one of the networks, if there are any.
pub(crate) fn check_allowed(cidrs: &[Cidr], ip: IpAddr) -> Result<(), String> {
    if cidrs.is_empty() || cidrs.iter().any(|cidr| cidr.contains(ip)) {
        return Ok(());
    }
    Err(format!(
        "{} is not in an allowed network",
        ip.to_canonical()
    ))
}
