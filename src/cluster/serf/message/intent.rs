//! Join and leave intents, by which a node announces a change of membership.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::fields::deserialize_node_name;
use super::{DecodeError, message_body, messages};
use crate::cluster::gossip::Intent;
use crate::util::msgpack;
use crate::util::msgpack::value::nil_as_default;

messages! {
    LeaveMessage<'a>: 0;
    JoinMessage<'a>: 1;
}

/// Announces that a node has joined. A node also sends this to refute a false leave message about
/// itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JoinMessage<'a> {
    /// Lamport time on the member clock, which orders the intents about a node.
    #[serde(rename = "LTime", deserialize_with = "nil_as_default")]
    pub ltime: u64,
    /// Name of the node that the intent is about.
    #[serde(rename = "Node", borrow, deserialize_with = "deserialize_node_name")]
    pub node: Cow<'a, str>,
    /// Whether the node is joining now, rather than refuting a leave. An extension record, which
    /// Serf agents never send.
    #[serde(
        rename = "X",
        with = "new_join_flag",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub is_new_join: bool,
}

/// Serde adapter that encodes `JoinMessage::is_new_join` as an extension record with an empty
/// value.
mod new_join_flag {
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::cluster::gossip::codec::extension::{ExtensionType, Extensions};

    pub(super) fn serialize<S: Serializer>(_: &bool, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&[ExtensionType::NewJoin.into(), 0])
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<bool, D::Error> {
        let extensions = Extensions::deserialize(deserializer)?;
        Ok(extensions.get(ExtensionType::NewJoin).is_some())
    }
}

impl JoinMessage<'_> {
    /// The membership change that this message requests.
    pub const fn intent(&self) -> Intent {
        if self.is_new_join {
            Intent::Join
        } else {
            Intent::JoinOrRefute
        }
    }
}

/// Announces that a node is leaving gracefully, or that an operator has forced it to leave.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaveMessage<'a> {
    /// Lamport time on the member clock, which orders the intents about a node.
    #[serde(rename = "LTime", deserialize_with = "nil_as_default")]
    pub ltime: u64,
    /// Name of the node that the intent is about.
    #[serde(rename = "Node", borrow, deserialize_with = "deserialize_node_name")]
    pub node: Cow<'a, str>,
    /// Whether to also remove the member from the member list, instead of keeping it as left.
    #[serde(rename = "Prune", deserialize_with = "nil_as_default")]
    pub prune: bool,
    /// Set in a *reminder*, which asks the member whether it has joined since its prune: how many
    /// milliseconds ago the sender applied the prune. An extension record.
    #[serde(
        rename = "X",
        with = "prune_age",
        skip_serializing_if = "Option::is_none"
    )]
    pub prune_age_millis: Option<u64>,
}

/// Serde adapter that encodes `LeaveMessage::prune_age_millis` as an extension record.
mod prune_age {
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::cluster::gossip::codec::extension::{ExtensionType, Extensions};
    use crate::cluster::serf::message::uint_extensions::{push_uint_extension, read_uints};

    pub(super) fn serialize<S: Serializer>(
        millis: &Option<u64>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let mut record = Vec::new();
        push_uint_extension(&mut record, ExtensionType::PruneAge, millis.as_slice());
        serializer.serialize_bytes(&record)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<u64>, D::Error> {
        let record = Extensions::deserialize(deserializer)?.get(ExtensionType::PruneAge);
        Ok(record.and_then(read_uints).map(|[millis]| millis))
    }
}

impl LeaveMessage<'_> {
    /// The membership change that this message requests.
    pub const fn intent(&self) -> Intent {
        if self.prune {
            Intent::Prune
        } else {
            Intent::Leave
        }
    }
}
