//! Membership updates: reports that a node is alive, suspect, dead or has left.
//!
//! memberlist has separate types for alive, suspect and dead messages and for the node entries of a
//! push/pull. Their fields overlap, so [`MembershipUpdate`] represents all of them.

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::{
    MessageDecodeError, MessageType, begin_message, decode_fields, deserialize_bytes,
    deserialize_ip, deserialize_name, length_error, write_ip,
};
use crate::cluster::gossip::codec::extension::{ExtensionType, Extensions};
use crate::cluster::gossip::diagnostics::observations::TcpOutcome;
use crate::model::VersionRange;
use crate::util::msgpack::LegacyWriter;
use crate::util::msgpack::value::nil_as_default;

/// The state of a node, as seen by another node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum NodeState {
    /// The node is not known to have failed a probe, or has refuted the suspicion.
    #[default]
    Alive = 0,
    /// The node failed a probe and can still refute the suspicion.
    Suspect = 1,
    /// A suspicion of the node has expired without being refuted.
    Dead = 2,
    /// The node has announced a graceful leave.
    Left = 3,
}

impl NodeState {
    const fn from_code(code: u64) -> Option<Self> {
        Some(match code {
            0 => Self::Alive,
            1 => Self::Suspect,
            2 => Self::Dead,
            3 => Self::Left,
            _ => return None,
        })
    }
}

/// A report about the state of one node, received through gossip or in a push/pull.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct MembershipUpdate<'a> {
    /// The node's reported state. Encoded only in push/pulls; elsewhere the message type implies
    /// the state.
    #[serde(deserialize_with = "deserialize_state")]
    pub state: NodeState,
    /// The node's incarnation number, a version counter that the node increments to refute a
    /// suspicion. An alive update overrides any update with a lower incarnation.
    #[serde(deserialize_with = "nil_as_default")]
    pub incarnation: u32,
    /// Name of the node.
    #[serde(borrow, alias = "Name", deserialize_with = "deserialize_name")]
    pub node: Cow<'a, str>,
    /// Name of the node that suspects `node` or has declared it dead. Equals `node` for a graceful
    /// leave. Absent in push/pulls.
    #[serde(borrow, deserialize_with = "deserialize_name")]
    pub from: Cow<'a, str>,
    /// The node's address. This field, `port`, `meta` and `versions` appear only in push/pulls and
    /// alive messages.
    #[serde(deserialize_with = "deserialize_ip")]
    pub addr: Option<IpAddr>,
    /// Gossip port of the node; 0 means the default port.
    #[serde(deserialize_with = "nil_as_default")]
    pub port: u16,
    /// The delegate's metadata. Serf stores the tags here.
    #[serde(deserialize_with = "deserialize_bytes")]
    pub meta: &'a [u8],
    /// Protocol versions of the node; `None` for very old nodes, which don't send them.
    #[serde(rename = "Vsn", deserialize_with = "deserialize_versions")]
    pub versions: Option<ProtocolVersions>,
    /// The data that serfling adds to the update, which Serf agents ignore.
    #[serde(rename = "X")]
    pub extensions: UpdateExtensions,
}

/// The two encodings that describe a node in full, including its address and metadata.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NodeEncoding {
    /// Has the name under the key `Node`. The message type implies the state.
    AliveMessage,
    /// Has the name under the key `Name`, and an explicit `State`.
    PushPullNode,
}

/// The decoded extension records of a [`MembershipUpdate`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UpdateExtensions {
    /// In suspect messages: the outcome of the TCP ping, so that every member can diagnose the
    /// failure.
    pub tcp_outcome: TcpOutcome,
    /// In alive messages and push/pulls: the node runs serfling. Serf agents drop the record when
    /// they forward an update, so `false` does not imply that the node is a Serf agent.
    pub is_serfling: bool,
}

impl From<Extensions<'_>> for UpdateExtensions {
    /// Parses the records. An unknown TCP outcome code, which a newer version may send, becomes
    /// `NotAttempted`.
    fn from(extensions: Extensions<'_>) -> Self {
        let code = extensions
            .get(ExtensionType::TcpOutcome)
            .and_then(<[u8]>::first);
        let tcp_outcome = match code {
            Some(code) => TcpOutcome::from_code(*code),
            None => TcpOutcome::NotAttempted,
        };
        Self {
            tcp_outcome,
            is_serfling: extensions.get(ExtensionType::SerflingMark).is_some(),
        }
    }
}

impl<'de> Deserialize<'de> for UpdateExtensions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Extensions::deserialize(deserializer).map(Self::from)
    }
}

impl<'a> MembershipUpdate<'a> {
    /// Creates a suspect update, with `from` as the accuser.
    pub fn suspect(node: &'a str, incarnation: u32, from: &'a str) -> Self {
        Self {
            state: NodeState::Suspect,
            incarnation,
            node: Cow::Borrowed(node),
            from: Cow::Borrowed(from),
            ..Self::default()
        }
    }

    /// Creates a dead update on behalf of the node `from`. If `from` is the node itself, the update
    /// is a graceful leave.
    pub fn dead(node: &'a str, incarnation: u32, from: &'a str) -> Self {
        let state = if node == from {
            NodeState::Left
        } else {
            NodeState::Dead
        };
        Self {
            state,
            ..Self::suspect(node, incarnation, from)
        }
    }

    /// Decodes the body of an alive, suspect or dead message, and derives the state from the
    /// message type `kind`.
    pub(in crate::cluster::gossip) fn decode_message(
        kind: MessageType,
        body: &'a [u8],
    ) -> Result<Self, MessageDecodeError> {
        let update: Self = decode_fields(kind, body)?;
        let state = match kind {
            MessageType::Suspect => NodeState::Suspect,
            MessageType::Dead if update.node == update.from => NodeState::Left,
            MessageType::Dead => NodeState::Dead,
            _ => NodeState::Alive,
        };
        Ok(Self { state, ..update })
    }

    /// Appends the update as a message, type byte included.
    pub(in crate::cluster::gossip) fn encode(&self, out: &mut Vec<u8>) {
        let kind = match self.state {
            NodeState::Alive => {
                let writer = begin_message(MessageType::Alive, out);
                self.encode_node_fields(writer, NodeEncoding::AliveMessage);
                return;
            }
            NodeState::Suspect => MessageType::Suspect,
            NodeState::Dead | NodeState::Left => MessageType::Dead,
        };
        let tcp_code = if kind == MessageType::Suspect {
            self.extensions.tcp_outcome.code()
        } else {
            None
        };

        let mut writer = begin_message(kind, out);
        // Three fields are always present. The extension key `X` adds one.
        writer.map(if tcp_code.is_some() { 4 } else { 3 });
        writer.static_str("From").text(&self.from);
        writer
            .static_str("Incarnation")
            .uint(self.incarnation.into());
        writer.static_str("Node").text(&self.node);
        if let Some(code) = tcp_code {
            // A single record: its type, a length of 1, and the code.
            Extensions::new(&[ExtensionType::TcpOutcome.into(), 1, code]).write(&mut writer);
        }
    }

    /// Decodes a node in a push/pull, which has no type byte.
    ///
    /// # Errors
    /// Returns a [`MessageDecodeError`] if the entry is malformed or too long.
    pub fn decode_push_pull_node(bytes: &'a [u8]) -> Result<Self, MessageDecodeError> {
        decode_fields(MessageType::PushPull, bytes)
    }

    /// Appends the update as a node in a push/pull, which has no type byte.
    pub fn encode_push_pull_node(&self, out: &mut Vec<u8>) {
        self.encode_node_fields(LegacyWriter(out), NodeEncoding::PushPullNode);
    }

    /// Writes the map of an alive message or of a push/pull node.
    fn encode_node_fields(&self, mut writer: LegacyWriter<'_>, encoding: NodeEncoding) {
        let is_push_pull = encoding == NodeEncoding::PushPullNode;
        let is_serfling = self.extensions.is_serfling;
        // Six fields are always present. `State` and the extension key `X` add one each.
        let mut field_count = 6;
        if is_push_pull {
            field_count += 1;
        }
        if is_serfling {
            field_count += 1;
        }
        writer.map(field_count);

        writer.static_str("Addr");
        write_ip(&mut writer, self.addr);
        writer
            .static_str("Incarnation")
            .uint(self.incarnation.into());
        writer.static_str("Meta").bytes_or_nil(self.meta);
        let name_key = if is_push_pull { "Name" } else { "Node" };
        writer.static_str(name_key).text(&self.node);
        writer.static_str("Port").uint(self.port.into());
        if is_push_pull {
            writer.static_str("State").uint(self.state as u64);
        }
        writer.static_str("Vsn");
        match self.versions {
            Some(versions) => writer.bytes(&versions.to_bytes()),
            None => writer.nil(),
        };
        if is_serfling {
            // A single record with an empty value: its type, and a length of 0.
            Extensions::new(&[ExtensionType::SerflingMark.into(), 0]).write(&mut writer);
        }
    }

    /// Whether the reported state is alive or suspect.
    pub(in crate::cluster::gossip) const fn is_live(&self) -> bool {
        matches!(self.state, NodeState::Alive | NodeState::Suspect)
    }

    /// The node's socket address, if present. An IPv4-mapped IPv6 address is converted to IPv4.
    pub(in crate::cluster::gossip) fn socket_addr(&self) -> Option<SocketAddr> {
        let ip = self.addr?.to_canonical();
        Some(SocketAddr::new(ip, self.port))
    }

    /// Whether the address is an IPv4-mapped IPv6 address.
    pub(in crate::cluster::gossip) fn has_ipv4_mapped_addr(&self) -> bool {
        matches!(self.addr, Some(IpAddr::V6(addr)) if addr.to_ipv4_mapped().is_some())
    }
}

/// The protocol versions of a node, encoded as six bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProtocolVersions {
    /// Versions of memberlist's protocol.
    pub protocol: VersionRange,
    /// Versions of Serf's protocol, which memberlist calls the delegate protocol.
    pub delegate: VersionRange,
}

impl ProtocolVersions {
    /// The versions of current Serf nodes.
    #[cfg(feature = "internal")]
    pub const CURRENT: Self = Self {
        protocol: VersionRange::MEMBERLIST,
        delegate: VersionRange::SERF,
    };

    /// Decodes the versions; `None` unless there are six bytes.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (protocol, delegate) = bytes.split_first_chunk()?;
        let decode_range = |[min, max, current]: [u8; 3]| VersionRange { min, max, current };
        Some(Self {
            protocol: decode_range(*protocol),
            delegate: decode_range(delegate.try_into().ok()?),
        })
    }

    /// Encodes the minimum, maximum and current version of memberlist's protocol, followed by those
    /// of Serf's.
    #[must_use]
    pub const fn to_bytes(self) -> [u8; 6] {
        let Self { protocol, delegate } = self;
        [
            protocol.min,
            protocol.max,
            protocol.current,
            delegate.min,
            delegate.max,
            delegate.current,
        ]
    }
}

fn deserialize_versions<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<ProtocolVersions>, D::Error> {
    let bytes = deserialize_bytes(deserializer)?;
    // Accept only an empty value or exactly six bytes, because Serf agents read six bytes from any
    // non-empty value.
    match ProtocolVersions::from_bytes(bytes) {
        None if !bytes.is_empty() => Err(length_error("versions", bytes.len(), "none or 6")),
        versions => Ok(versions),
    }
}

fn deserialize_state<'de, D: Deserializer<'de>>(deserializer: D) -> Result<NodeState, D::Error> {
    let code = nil_as_default(deserializer)?;
    let state = NodeState::from_code(code);
    state.ok_or_else(|| D::Error::custom(format_args!("State is {code}, expected 0 to 3")))
}
