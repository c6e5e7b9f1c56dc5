//! A query and the reply to it. `query_encoding` encodes both.

use std::borrow::Cow;
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Deserializer};

use super::fields::{deserialize_node_name, deserialize_text, ip, payload};
use super::{DecodeError, DecodedFilter, FILTERS_MAX, NodeKeyRequest};
use crate::cluster::gossip::codec::extension::Extensions;
use crate::model::QueryId;
use crate::util::msgpack::value::{Bytes, nil_as_default};

/// Set on a query that requests acks, and on an ack.
pub const FLAG_ACK: u32 = 1;
/// Set on a query that must not be rebroadcast.
pub const FLAG_NO_BROADCAST: u32 = 2;

/// A request that is broadcast to all nodes, to which the matching nodes reply directly.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct QueryMessage<'a> {
    /// The IP address to which replies are sent.
    #[serde(rename = "Addr", with = "ip")]
    pub addr: IpAddr,
    /// The filters that a node must pass to run the query, still encoded. See [`DecodedFilter`].
    #[serde(rename = "Filters", borrow, default, with = "filters")]
    pub filters: Vec<&'a [u8]>,
    /// A combination of [`FLAG_ACK`] and [`FLAG_NO_BROADCAST`].
    #[serde(rename = "Flags", default, deserialize_with = "nil_as_default")]
    pub flags: u32,
    /// Distinguishes queries with the same Lamport time.
    #[serde(rename = "ID", default, deserialize_with = "nil_as_default")]
    pub id: u32,
    /// Lamport time of the query.
    #[serde(rename = "LTime", default, deserialize_with = "nil_as_default")]
    pub ltime: u64,
    /// The name that handlers filter on. Internal queries start with `_serf_`.
    #[serde(
        rename = "Name",
        borrow,
        default,
        deserialize_with = "deserialize_text"
    )]
    pub name: Cow<'a, str>,
    /// Opaque data for the handlers.
    #[serde(rename = "Payload", borrow, default, with = "payload")]
    pub payload: &'a [u8],
    /// The port to which replies are sent.
    #[serde(rename = "Port", default, deserialize_with = "nil_as_default")]
    pub port: u16,
    /// Number of other nodes that relay each response.
    #[serde(rename = "RelayFactor", default, deserialize_with = "nil_as_default")]
    pub relay_factor: u8,
    /// Name of the querying node.
    #[serde(
        rename = "SourceNode",
        borrow,
        default,
        deserialize_with = "deserialize_node_name"
    )]
    pub source_node: Cow<'a, str>,
    /// How long the querying node waits for replies, in nanoseconds.
    #[serde(rename = "Timeout", default, deserialize_with = "deserialize_duration")]
    pub timeout: u64,
    /// Extension records, which are present only if the sender is a serfling node. They request
    /// outcomes; see [`outcome_reporting`](Self::outcome_reporting).
    #[serde(rename = "X", borrow, default)]
    pub extensions: Extensions<'a>,
}

/// Serde adapter for a list of byte strings that is encoded as nil when empty.
mod filters {
    use serde::de::{Error, SeqAccess, Visitor};

    use super::{Bytes, Deserializer, FILTERS_MAX, fmt};

    struct FilterListVisitor;

    impl<'de> Visitor<'de> for FilterListVisitor {
        type Value = Vec<&'de [u8]>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "at most {FILTERS_MAX} filters")
        }

        fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
            Ok(Vec::new())
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
            let mut filters = Vec::new();
            while let Some(Bytes(filter)) = list.next_element()? {
                if filters.len() == FILTERS_MAX {
                    return Err(A::Error::invalid_length(FILTERS_MAX + 1, &self));
                }
                filters.push(filter);
            }
            Ok(filters)
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<&'de [u8]>, D::Error> {
        deserializer.deserialize_any(FilterListVisitor)
    }
}

/// Decodes a Go duration, which is a signed number of nanoseconds. Negative values become 0.
fn deserialize_duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let nanos: i64 = nil_as_default(deserializer)?;
    Ok(u64::try_from(nanos).unwrap_or(0))
}

impl QueryMessage<'_> {
    /// The cluster-wide identifier of the query, which combines its Lamport time and ID.
    pub const fn query_id(&self) -> QueryId {
        QueryId {
            ltime: self.ltime,
            id: self.id,
        }
    }

    /// Checks the filters, and the payload of a query that must contain a key.
    pub(super) fn validate(&self) -> Result<(), DecodeError> {
        for filter in &self.filters {
            DecodedFilter::decode(filter)?;
        }
        if let "_serf_install-key" | "_serf_use-key" | "_serf_remove-key" = &*self.name {
            NodeKeyRequest::decode(self.payload)?;
        }
        Ok(())
    }
}

/// A node's reply to a query: a response, an ack or an outcome.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct QueryResponseMessage<'a> {
    /// [`FLAG_ACK`] for an ack.
    #[serde(rename = "Flags", deserialize_with = "nil_as_default")]
    pub flags: u32,
    /// Name of the responding node.
    #[serde(rename = "From", borrow, deserialize_with = "deserialize_node_name")]
    pub from: Cow<'a, str>,
    /// ID of the query.
    #[serde(rename = "ID", deserialize_with = "nil_as_default")]
    pub id: u32,
    /// Lamport time of the query.
    #[serde(rename = "LTime", deserialize_with = "nil_as_default")]
    pub ltime: u64,
    /// The response payload.
    #[serde(rename = "Payload", borrow, with = "payload")]
    pub payload: &'a [u8],
    /// Present in every reply of a serfling node to a query that requests outcomes. See
    /// [`outcome`](Self::outcome).
    #[serde(rename = "X", borrow)]
    pub extensions: Extensions<'a>,
}

impl<'a> QueryResponseMessage<'a> {
    /// Creates a response or ack from the node `from`.
    pub fn new(from: &'a str, query_id: QueryId, flags: u32, payload: &'a [u8]) -> Self {
        Self {
            flags,
            from: Cow::Borrowed(from),
            id: query_id.id,
            ltime: query_id.ltime,
            payload,
            extensions: Extensions::default(),
        }
    }

    /// The ID of the query that this message replies to.
    pub const fn query_id(&self) -> QueryId {
        QueryId {
            ltime: self.ltime,
            id: self.id,
        }
    }
}
