//! Configuration of a gossip node, and the admission control that decides which nodes may become
//! members.

use std::error::Error;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::codec::envelope::EnvelopeConfig;
use super::codec::message::{META_BYTES_MAX, NODE_NAME_BYTES_MAX};
use super::codec::packet::PACKET_BYTES_RANGE;
use super::timing::Timing;
use crate::model::agent_error::NETWORK_NOT_ALLOWED_SUFFIX;
use crate::model::{
    Cidr, InvalidField, InvalidValue, JoinTarget, MemoryBudget, NodeInfo, check_advertise_addr,
    check_capacity, check_in_range, check_node_name,
};

/// Limits on unverified nodes, which have never acked a ping from this node.
///
/// Such nodes may be spoofed. When a limit is exceeded, random unverified nodes are evicted, so a
/// flood of forged alive messages cannot exhaust memory. All members together, verified or not, are
/// limited to twice these values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnverifiedLimits {
    /// Maximum number of unverified nodes. This must exceed the cluster size, because most members
    /// are unverified right after a join.
    pub count_max: usize,
    /// Maximum total size of the unverified nodes, in bytes (approximate).
    pub bytes_max: usize,
}

impl Default for UnverifiedLimits {
    fn default() -> Self {
        Self {
            count_max: 16 * 1024,
            bytes_max: 16 * 1024 * 1024,
        }
    }
}

/// Configuration of a [`Gossip`](super::Gossip) node. The default timing is the LAN profile.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct GossipConfig {
    /// The gossip port assumed when a message omits the port; 0 means the local node's port.
    pub default_port: u16,
    /// Whether this node encodes its IPv4 address in 16 bytes instead of 4. memberlist compares the
    /// bytes, so a node that replaces a Serf agent must use that agent's encoding.
    pub has_ipv4_mapped_addr: bool,
    /// Label, encryption and compression of packets and streams.
    pub envelope: EnvelopeConfig,
    /// Intervals, timeouts and multipliers.
    pub timing: Timing,
    /// The targets through which this node finds its cluster. Each is retried with exponential
    /// backoff until it leads to a member, and again while this node is alone.
    pub seeds: Vec<JoinTarget>,
    /// The shortest time from the start of this node, or from a join of a seed, to the next retry
    /// of that seed.
    pub seed_interval_min: Duration,
    /// Limits on nodes that have never acked a ping from this node.
    pub unverified_limits: UnverifiedLimits,
    /// The memory budget from which the limits of streams, queues and tables are derived. The
    /// budget does not change limits that have their own field, such as `unverified_limits`. Set
    /// those from the corresponding methods of [`MemoryBudget`].
    pub memory_budget: MemoryBudget,
    /// Allowlist of networks (memberlist's `CIDRsAllowed`); empty allows all. Nodes outside these
    /// networks cannot become members, and their traffic is rejected.
    pub allowed_cidrs: Vec<Cidr>,
    /// Whether the node refuses unknown public addresses while it advertises a private one
    /// (*protected mode*).
    pub is_protected: bool,
    /// Decides which nodes may become members; `None` admits all nodes.
    pub merge_delegate: Option<Arc<dyn MergeDelegate>>,
}

impl GossipConfig {
    /// Checks that the description of the local node is valid and in an allowed network, and that
    /// each field is in range.
    pub(crate) fn validate(&self, local_node: &NodeInfo) -> Result<(), InvalidField> {
        check_node_name("node.name", &local_node.name, NODE_NAME_BYTES_MAX)?;
        check_advertise_addr("node.addr", local_node.socket_addr())?;
        check_in_range("node.meta", local_node.meta().len(), 0..=META_BYTES_MAX)?;
        check_ip_allowed(&self.allowed_cidrs, local_node.addr).map_err(|_| {
            let reason = InvalidValue::LocalAddressNotAllowed(local_node.addr.to_canonical());
            InvalidField::new("allowed_cidrs", reason)
        })?;
        self.timing.validate()?;
        let packet_bytes = self.envelope.packet_bytes;
        check_in_range("envelope.packet_bytes", packet_bytes, PACKET_BYTES_RANGE)?;
        check_capacity(
            "unverified_limits.count_max",
            self.unverified_limits.count_max,
        )?;
        check_capacity(
            "unverified_limits.bytes_max",
            self.unverified_limits.bytes_max,
        )
    }
}

/// Decides which nodes may become members (Serf's `MergeDelegate`, memberlist's `AliveDelegate`).
///
/// The delegate runs on the event loop and must not block. Use the same rules on all nodes of a
/// cluster: each node decides only for itself, and other members may keep gossiping about a node
/// that this node rejects.
pub trait MergeDelegate: fmt::Debug + Send + Sync {
    /// Decides whether `node` may be a member. Called for each remote node that joins, rejoins, or
    /// changes its tags, address or protocol versions.
    ///
    /// During a join in either direction, this method is also called for every live node in the
    /// peer's state. If any node is rejected, the whole state is discarded, and an outbound join
    /// fails with the returned reason.
    ///
    /// # Errors
    /// Returns the reason to reject the node. The new node or the change is ignored until a later
    /// call accepts it.
    fn notify_merge(&self, node: &NodeInfo) -> Result<(), Box<dyn Error + Send + Sync>>;
}

/// Why admission control rejected a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MemberAdmissionError {
    /// The address is outside the allowed networks.
    #[error("{0} {NETWORK_NOT_ALLOWED_SUFFIX}")]
    NetworkNotAllowed(IpAddr),
    /// The merge delegate rejected the node with this message.
    #[error("{0}")]
    Delegate(String),
}

/// Admission control: a member must be in an allowed network and be accepted by the merge delegate.
///
/// Membership updates about a node that fails either check are ignored, regardless of the sender.
/// Packets and streams from other networks are rejected too, and no streams are opened to those
/// networks; memberlist accepts such traffic, except for alive messages in packets.
///
/// Source: hashicorp/memberlist, `config.go` (`IPAllowed`), `state.go` (`aliveNode`), `net.go`
/// (`mergeRemoteState`); hashicorp/serf, `serf/merge_delegate.go`.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemberAdmission {
    /// An empty list allows all networks.
    pub(crate) allowed_cidrs: Vec<Cidr>,
    pub(crate) merge_delegate: Option<Arc<dyn MergeDelegate>>,
}

impl MemberAdmission {
    /// Checks that an address is in an allowed network.
    pub(crate) fn check_ip(&self, ip: IpAddr) -> Result<(), MemberAdmissionError> {
        check_ip_allowed(&self.allowed_cidrs, ip)
    }

    /// Consults the merge delegate about a node.
    pub(crate) fn check_node(&self, node: &NodeInfo) -> Result<(), MemberAdmissionError> {
        let Some(delegate) = &self.merge_delegate else {
            return Ok(());
        };
        let verdict = delegate.notify_merge(node);
        verdict.map_err(|error| MemberAdmissionError::Delegate(error.to_string()))
    }
}

/// Checks that `ip` is in one of the networks. An empty list allows every address.
pub(crate) fn check_ip_allowed(cidrs: &[Cidr], ip: IpAddr) -> Result<(), MemberAdmissionError> {
    if cidrs.is_empty() || cidrs.iter().any(|cidr| cidr.contains(ip)) {
        return Ok(());
    }
    Err(MemberAdmissionError::NetworkNotAllowed(ip.to_canonical()))
}
