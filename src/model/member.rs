//! Cluster members, their statuses, and their network coordinates.
//!
//! A [`NodeInfo`] holds what a node advertises about itself. Like its [`NodeName`], it is allocated
//! once and shared by the gossip layer, the Serf layer and events. A [`Member`] adds the node's
//! status as seen by the cluster.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::ser::SerializeStruct as _;
use serde::{Deserialize, Serialize, Serializer};

use super::tags::Tags;
use crate::util::log;
use crate::util::lossless::Text;
use crate::util::msgpack::value::{nil_as_default, nil_if_empty};

/// A member's status as seen by the cluster.
// The discriminants are those of Serf (`serf/serf.go`), and appear in messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum MemberStatus {
    /// The member responds to probes.
    Alive = 1,
    /// The member has announced that it is leaving, but has not left yet.
    Leaving,
    /// The member left gracefully or was forced to leave.
    Left,
    /// The member stopped responding to probes.
    Failed,
}

impl MemberStatus {
    /// All statuses, in the order of their numeric values in Serf (`serf/serf.go`).
    #[cfg(any(feature = "client", feature = "node"))]
    pub(crate) const ALL: [Self; 4] = [Self::Alive, Self::Leaving, Self::Left, Self::Failed];

    /// Returns the name used by RPC clients and scripts (`MemberStatus.String` in `serf/serf.go`).
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Leaving => "leaving",
            Self::Left => "left",
            Self::Failed => "failed",
        }
    }
}

impl fmt::Display for MemberStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The versions of a protocol that a node supports, and the version that it speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct VersionRange {
    /// Lowest version understood.
    pub min: u8,
    /// Highest version understood.
    pub max: u8,
    /// Version currently in use.
    pub current: u8,
}

impl VersionRange {
    /// The memberlist protocol versions that current Serf nodes advertise.
    pub const MEMBERLIST: Self = Self {
        min: 1,
        max: 5,
        current: 2,
    };
    /// The Serf protocol versions that current Serf nodes advertise. memberlist calls these the
    /// delegate versions.
    pub const SERF: Self = Self {
        min: 2,
        max: 5,
        current: 5,
    };
}

/// The information that a node advertises about itself. Values are immutable: an update creates a
/// new value.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct NodeInfo {
    /// The node's name, unique in the cluster.
    pub name: NodeName,
    /// The node's gossip IP address.
    pub addr: IpAddr,
    /// The node's gossip port.
    pub port: u16,
    /// The node's tags.
    pub tags: Tags,
    /// Supported versions of memberlist, the gossip protocol underneath Serf.
    pub protocol: VersionRange,
    /// Supported versions of the Serf protocol. The name comes from memberlist, which calls the
    /// layer above it the delegate.
    pub delegate: VersionRange,
    /// The metadata as received, if it differs from the canonical encoding of the tags. This is
    /// rare, so the slice is boxed twice, which makes the field one word instead of two.
    noncanonical_meta: Option<Box<Box<[u8]>>>,
}

impl NodeInfo {
    /// Creates a node's info from its gossip metadata. If `meta` does not contain valid tags, the
    /// node has no tags.
    pub fn new(
        name: NodeName,
        addr: SocketAddr,
        meta: &[u8],
        protocol: VersionRange,
        delegate: VersionRange,
    ) -> Self {
        let tags = Tags::from_meta(meta).unwrap_or_else(|error| {
            log::error!("serf: Failed to decode tags of {name}: {error}");
            Tags::new()
        });
        Self {
            name,
            addr: addr.ip(),
            port: addr.port(),
            noncanonical_meta: noncanonical_meta(&tags, meta),
            tags,
            protocol,
            delegate,
        }
    }

    /// Returns what a member advertises, for the tests that compare protocol versions with Serf's.
    #[cfg(feature = "internal")]
    pub fn of(member: &Member) -> &Self {
        &member.info
    }

    /// Returns the node's gossip address and port.
    pub const fn socket_addr(&self) -> SocketAddr {
        SocketAddr::new(self.addr, self.port)
    }

    /// Returns the encoded tags exactly as they were received.
    pub fn meta(&self) -> &[u8] {
        match &self.noncanonical_meta {
            Some(meta) => meta,
            None => self.tags.encoded(),
        }
    }
}

/// Returns a copy of `meta` if it differs from the canonical encoding of `tags`, and so must be
/// stored separately.
fn noncanonical_meta(tags: &Tags, meta: &[u8]) -> Option<Box<Box<[u8]>>> {
    (tags.encoded() != meta).then(|| Box::new(meta.into()))
}

/// A node name, escaped like a [`Text`]. It is reference-counted and therefore cheap to clone.
pub type NodeName = Arc<str>;

/// A member of the cluster at one moment: its name, address, tags and status. It is cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Member {
    pub(crate) info: Arc<NodeInfo>,
    pub(crate) status: MemberStatus,
}

/// Details of a member's most recent status change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatusChange {
    /// When this node observed the change. A failed member that is forced to leave keeps the time
    /// of its failure.
    pub at: Instant,
    /// The member that reported the failure or departure, if known.
    pub reported_by: Option<NodeName>,
    /// A human-readable cause, if known. It is meant to follow the member's name, and refers to the
    /// member as "it".
    pub reason: Option<String>,
}

impl Member {
    /// The name, which is unique in the cluster.
    pub fn name(&self) -> &str {
        &self.info.name
    }

    /// The address at which the member talks to other members.
    pub fn addr(&self) -> SocketAddr {
        self.info.socket_addr()
    }

    /// The status as the local node sees it.
    pub const fn status(&self) -> MemberStatus {
        self.status
    }

    /// Whether the status is [`MemberStatus::Alive`].
    pub fn is_alive(&self) -> bool {
        self.status == MemberStatus::Alive
    }

    /// The value of one tag.
    pub fn tag(&self, name: &str) -> Option<&str> {
        self.info.tags.get(name)
    }

    /// All tags.
    pub fn tags(&self) -> &Tags {
        &self.info.tags
    }

    /// Creates a member with the given status.
    pub(crate) const fn new(info: Arc<NodeInfo>, status: MemberStatus) -> Self {
        Self { info, status }
    }

    /// Creates an alive member with no tags, for example to test code that takes members.
    pub fn alive(name: impl AsRef<str>, addr: impl Into<SocketAddr>) -> Self {
        let addr = addr.into();
        let tags = Tags::new();
        let node_info = NodeInfo {
            name: Text::from_application(name.as_ref()).as_str().into(),
            addr: addr.ip(),
            port: addr.port(),
            noncanonical_meta: None,
            tags,
            protocol: VersionRange::MEMBERLIST,
            delegate: VersionRange::SERF,
        };
        Self::new(Arc::new(node_info), MemberStatus::Alive)
    }

    /// Returns the shared description of the node.
    #[cfg(feature = "node")]
    pub(crate) fn into_node_info(self) -> Arc<NodeInfo> {
        self.info
    }

    /// Returns this member with its status replaced.
    #[must_use]
    pub fn with_status(self, status: MemberStatus) -> Self {
        Self { status, ..self }
    }

    /// Returns this member with its tags replaced.
    #[must_use]
    pub fn with_tags(mut self, tags: Tags) -> Self {
        let node_info = Arc::make_mut(&mut self.info);
        node_info.noncanonical_meta = noncanonical_meta(&tags, &tags.to_meta());
        node_info.tags = tags;
        self
    }

    /// Returns this member with its memberlist and Serf protocol versions replaced.
    #[must_use]
    pub(crate) fn with_versions(mut self, protocol: VersionRange, delegate: VersionRange) -> Self {
        let node_info = Arc::make_mut(&mut self.info);
        node_info.protocol = protocol;
        node_info.delegate = delegate;
        self
    }
}

impl Serialize for Member {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = serializer.serialize_struct("Member", 5)?;
        fields.serialize_field("name", &*self.info.name)?;
        fields.serialize_field("addr", &self.info.addr)?;
        fields.serialize_field("port", &self.info.port)?;
        fields.serialize_field("tags", &self.info.tags)?;
        fields.serialize_field("status", &self.status)?;
        fields.end()
    }
}

/// A Vivaldi network coordinate with height, as Serf uses it. The distance between two coordinates
/// estimates the round-trip time between their nodes, in seconds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
#[non_exhaustive]
pub struct Coordinate {
    /// A correction in seconds, derived from recent differences between measured and estimated
    /// round-trip times.
    #[serde(default, deserialize_with = "nil_as_default")]
    pub adjustment: f64,
    /// The error estimate, from 0 (certain) to 1.5 (unknown). This value is dimensionless.
    #[serde(default, deserialize_with = "nil_as_default")]
    pub error: f64,
    /// The latency of the node's own link to the network, in seconds. It adds to the distance to
    /// every other node.
    #[serde(default, deserialize_with = "nil_as_default")]
    pub height: f64,
    /// The Euclidean component, in seconds. An empty vector is encoded as nil, which Serf clients
    /// expect for a node without a coordinate.
    #[serde(
        default,
        serialize_with = "nil_if_empty",
        deserialize_with = "nil_as_default"
    )]
    pub vec: Vec<f64>,
}

impl Default for Coordinate {
    fn default() -> Self {
        Self {
            vec: vec![0.0; Self::DIMENSIONS],
            error: Self::ERROR_MAX,
            adjustment: 0.0,
            height: Self::HEIGHT_SECS_MIN,
        }
    }
}

impl Coordinate {
    /// Dimensionality of the Euclidean component (Serf's `coordinate/config.go`).
    pub(crate) const DIMENSIONS: usize = 8;
    /// Initial and minimum height, in seconds.
    pub(crate) const HEIGHT_SECS_MIN: f64 = 10.0e-6;
    /// Initial and maximum error.
    pub(crate) const ERROR_MAX: f64 = 1.5;

    /// Returns the estimated round-trip time between two nodes, or `None` if the coordinates differ
    /// in dimensionality.
    pub fn distance_to(&self, other: &Self) -> Option<Duration> {
        if self.vec.len() != other.vec.len() {
            return None;
        }
        Duration::try_from_secs_f64(self.distance_secs_to(other)).ok()
    }

    /// Returns the estimated round-trip time in seconds, without checking dimensionality or range.
    pub(crate) fn distance_secs_to(&self, other: &Self) -> f64 {
        let raw_distance = self.raw_distance_secs_to(other);
        let adjusted_distance = raw_distance + self.adjustment + other.adjustment;
        // Adjustments can be negative. Ignore them if they would make the distance zero or
        // negative.
        if adjusted_distance > 0.0 {
            adjusted_distance
        } else {
            raw_distance
        }
    }

    /// The distance in seconds before adjustments.
    pub(crate) fn raw_distance_secs_to(&self, other: &Self) -> f64 {
        let sum_of_squares: f64 = self
            .vec
            .iter()
            .zip(&other.vec)
            .map(|(local, remote)| (local - remote) * (local - remote))
            .sum();
        sum_of_squares.sqrt() + self.height + other.height
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distance_includes_heights_and_adjustments_and_needs_equal_dimensions() {
        let local = Coordinate::default();
        let mut remote = Coordinate::default();
        // Offsets of 3 ms and 4 ms give 5 ms. Each node adds its minimum height of 10 µs.
        remote.vec[0] = 0.003;
        remote.vec[1] = 0.004;
        assert_eq!(
            local.distance_to(&remote),
            Some(Duration::from_nanos(5_020_000))
        );
        remote.adjustment = 0.001;
        assert_eq!(
            local.distance_to(&remote),
            Some(Duration::from_nanos(6_020_000))
        );
        // An adjustment that would make the distance negative is ignored.
        remote.adjustment = -1.0;
        assert_eq!(
            local.distance_to(&remote),
            Some(Duration::from_nanos(5_020_000))
        );
        remote.vec.pop();
        assert_eq!(local.distance_to(&remote), None);
    }
}
