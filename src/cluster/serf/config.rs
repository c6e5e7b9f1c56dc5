//! Configuration of a Serf node, with its defaults and validation.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::coalesce::Coalescer;
use super::snapshot::{DEFAULT_FLUSH_INTERVAL, Snapshot};
use crate::cluster::gossip::GossipConfig;
use crate::cluster::gossip::codec::message::{META_BYTES_MAX, NODE_NAME_BYTES_MAX};
use crate::model::{
    InvalidField, InvalidValue, Member, NodeInfo, Tags, VersionRange, check_advertise_addr,
    check_capacity, check_in_range, check_node_name, check_nonzero_duration,
};
use crate::util::lossless::{self, Text};

/// First Serf protocol version with tags. Older versions support only a role.
const TAGS_PROTOCOL_MIN: u8 = 3;
/// First Serf protocol version with queries.
pub(super) const QUERY_PROTOCOL_MIN: u8 = 4;
/// The highest value of [`SerfConfig::user_event_bytes_max`] (`UserEventSizeLimit` in Serf's
/// `serf/serf.go`).
pub(crate) const CONFIGURABLE_EVENT_BYTES_MAX: usize = 9 * 1024;

/// Overrides how long individual failed or left members stay in the member list (Serf's
/// `ReconnectTimeoutOverrider`).
///
/// The implementation runs on the event loop and must not block.
pub trait ReconnectTimeoutOverride: fmt::Debug + Send + Sync {
    /// Returns the time after which `member` is reaped. `timeout` is the default:
    /// [`SerfConfig::reconnect_timeout`] for a failed member, and [`SerfConfig::tombstone_timeout`]
    /// for a member that left.
    fn reconnect_timeout(&self, member: &Member, timeout: Duration) -> Duration;
}

/// Configuration of a [`Serf`](super::Serf) node.
///
/// Start from [`SerfConfig::new`], and change the fields that should differ from Serf's defaults.
/// The values are validated when the node is created.
#[derive(Debug)]
#[non_exhaustive]
pub struct SerfConfig {
    /// Name of the node, unique in the cluster.
    pub name: Text<'static>,
    /// Address at which other nodes reach this node.
    pub advertise_addr: SocketAddr,
    /// Key/value metadata that is gossiped to all members, and that queries can filter on.
    pub tags: Tags,
    /// The Serf protocol version that this node speaks, from 2 to 5.
    pub protocol_version: u8,
    /// Configuration of the gossip layer.
    pub gossip: GossipConfig,
    /// Coalesces bursts of events; `None` emits each event immediately.
    pub coalescer: Option<Coalescer>,
    /// The snapshot to recover from, which `NodeFiles::open` loads from `snapshot_path`.
    pub snapshot: Option<Snapshot>,
    /// Path of the snapshot file, which `NodeFiles` reads and writes.
    pub snapshot_path: Option<PathBuf>,
    /// Longest delay before changes are appended to the snapshot file. A crash loses at most the
    /// changes of this period, and a clean shutdown loses none.
    pub snapshot_flush_interval: Duration,
    /// Whether a new node that joins through the seeds also receives the user events that were sent
    /// before it joined.
    pub replay: bool,
    /// Path of the file that persists keyring changes. `NodeFiles` writes the file; a custom event
    /// loop must poll [`Serf::poll_file_command`](super::Serf::poll_file_command) and write it.
    pub keyring_file: Option<PathBuf>,
    /// Path of the file that persists tag changes. Written like `keyring_file`.
    pub tags_file: Option<PathBuf>,
    /// Maximum size of an encoded user event, in bytes.
    pub user_event_bytes_max: usize,
    /// Maximum size of an encoded query, in bytes.
    pub query_bytes_max: usize,
    /// Maximum size of an encoded query response, in bytes.
    pub query_response_bytes_max: usize,
    /// Memory for recent user events, in bytes. Other nodes catch up from this history, which also
    /// buffers events that arrive out of order. Buffered events may use 64 KiB even if the limit is
    /// lower.
    pub event_history_bytes_max: usize,
    /// The number of event senders that a small cluster tracks, if the memory budget allows. Each
    /// run of a node counts as a sender.
    pub event_senders_min: usize,
    /// Maximum number of received queries that remain open for a response, excluding internal
    /// queries.
    pub received_queries_max: usize,
    /// How long this node tries to reconnect to a failed member before reaping it, which removes it
    /// from the member list.
    pub reconnect_timeout: Duration,
    /// How long a member that has left stays in the member list before it is reaped.
    pub tombstone_timeout: Duration,
    /// Overrides `reconnect_timeout` and `tombstone_timeout` for individual members.
    pub reconnect_timeout_override: Option<Arc<dyn ReconnectTimeoutOverride>>,
    /// Timeout for broadcasting a leave or a tag change in a cluster of up to nine nodes. In larger
    /// clusters, the timeout grows with the logarithm of the size.
    pub broadcast_timeout: Duration,
    /// Whether to resolve a conflict over this node's name by a cluster vote.
    pub resolve_conflicts: bool,
    /// Whether an outgoing query completes as soon as every targeted live node has responded, and
    /// acked if acks were requested. Otherwise the query runs until its deadline, as in Serf.
    pub complete_queries_early: bool,
    /// Whether to compute Vivaldi network coordinates, which estimate the round-trip time between
    /// nodes.
    pub enable_coordinates: bool,
    /// The host's uptime when this node started, if known. Used to distinguish a reboot from other
    /// failures.
    pub host_uptime: Option<Duration>,
    /// Identifies the boot of the host, if known. Within one boot, `host_uptime` tells a restarted
    /// node how long it was down. Set by `EventLoop::create_node`.
    pub boot_id: Option<String>,
    /// Returns the total time that the host has spent suspended, which `Instant` does not count.
    /// Keeps event ages correct across a suspend. Set by `EventLoop::create_node`.
    pub suspended_time: Option<fn() -> Duration>,
}

impl SerfConfig {
    /// Returns the name of the first file path field that is set.
    pub(crate) fn first_configured_file_field(&self) -> Option<&'static str> {
        let fields = [
            ("snapshot_path", &self.snapshot_path),
            ("keyring_file", &self.keyring_file),
            ("tags_file", &self.tags_file),
        ];
        let configured_field = fields.iter().find(|(_, path)| path.is_some());
        configured_field.map(|(field, _)| *field)
    }

    /// Creates a configuration with Serf's defaults for a local network.
    pub fn new<'a>(name: impl Into<Text<'a>>, advertise_addr: SocketAddr) -> Self {
        let one_day = Duration::from_secs(24 * 60 * 60);
        Self {
            name: name.into().into_static(),
            advertise_addr,
            tags: Tags::new(),
            protocol_version: VersionRange::SERF.current,
            gossip: GossipConfig::default(),
            coalescer: None,
            snapshot: None,
            snapshot_path: None,
            snapshot_flush_interval: DEFAULT_FLUSH_INTERVAL,
            replay: false,
            keyring_file: None,
            tags_file: None,
            user_event_bytes_max: 512,
            query_bytes_max: 1024,
            query_response_bytes_max: 1024,
            event_history_bytes_max: 4 * 1024 * 1024,
            event_senders_min: 1024,
            received_queries_max: 8 * 1024,
            reconnect_timeout: one_day,
            tombstone_timeout: one_day,
            reconnect_timeout_override: None,
            broadcast_timeout: Duration::from_secs(5),
            resolve_conflicts: true,
            complete_queries_early: false,
            enable_coordinates: true,
            host_uptime: None,
            boot_id: None,
            suspended_time: None,
        }
    }

    /// Validates the fields that [`Gossip`](crate::cluster::gossip::Gossip) does not validate.
    pub(super) fn validate(&self) -> Result<(), InvalidField> {
        check_node_name("name", &self.name, NODE_NAME_BYTES_MAX)?;
        check_advertise_addr("advertise_addr", self.advertise_addr)?;
        let VersionRange { min, max, .. } = VersionRange::SERF;
        check_in_range(
            "protocol_version",
            self.protocol_version.into(),
            min.into()..=max.into(),
        )?;
        check_in_range(
            "user_event_bytes_max",
            self.user_event_bytes_max,
            1..=CONFIGURABLE_EVENT_BYTES_MAX,
        )?;
        // Queries that exceed the packet size are sent over streams, so these limits have no upper
        // bound.
        check_capacity("query_bytes_max", self.query_bytes_max)?;
        check_capacity("query_response_bytes_max", self.query_response_bytes_max)?;
        for (field, duration) in [
            ("reconnect_timeout", self.reconnect_timeout),
            ("tombstone_timeout", self.tombstone_timeout),
            ("broadcast_timeout", self.broadcast_timeout),
            ("snapshot_flush_interval", self.snapshot_flush_interval),
        ] {
            check_nonzero_duration(field, duration)?;
        }
        if self.snapshot_path.is_some() && self.snapshot.is_none() {
            let reason = InvalidValue::SnapshotNotOpen;
            return Err(InvalidField::new("snapshot_path", reason));
        }
        check_capacity("received_queries_max", self.received_queries_max)?;
        if let Some(coalescer) = &self.coalescer {
            coalescer.validate()?;
        }
        Ok(())
    }

    /// Returns the information that this node advertises through gossip.
    pub(super) fn local_node_info(&self, meta: &[u8]) -> NodeInfo {
        let name = self.name.as_str().into();
        let mut serf_versions = VersionRange::SERF;
        serf_versions.current = self.protocol_version;
        NodeInfo::new(
            name,
            self.advertise_addr,
            meta,
            VersionRange::MEMBERLIST,
            serf_versions,
        )
    }
}

/// Encodes the tags as gossip metadata. Old protocol versions carry only the role.
pub(super) fn encode_meta(tags: &Tags, protocol_version: u8) -> Box<[u8]> {
    if protocol_version < TAGS_PROTOCOL_MIN {
        let role = tags.get("role").unwrap_or_default();
        Box::from(&*lossless::to_bytes(role))
    } else {
        tags.to_meta()
    }
}

/// An error from creating a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SerfError {
    /// The encoded tags exceed the size limit for gossip metadata.
    #[error("Encoded length of tags exceeds limit of {META_BYTES_MAX} bytes (got {0})")]
    TagsTooLarge(usize),
    /// A configuration value is invalid.
    #[error(transparent)]
    Config(#[from] InvalidField),
}
