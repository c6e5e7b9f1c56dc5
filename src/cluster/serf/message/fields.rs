//! Serde adapters for the types of fields that several messages share.

use std::borrow::Cow;
use std::net::IpAddr;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::cluster::gossip::codec::message::NODE_NAME_BYTES_MAX;
use crate::util::lossless;
use crate::util::msgpack::value::{Bytes, Text, nil_as_default};

/// Decodes a MessagePack string that may not be valid UTF-8, borrowing it if possible.
pub(super) fn deserialize_text<'de: 'a, 'a, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Cow<'a, str>, D::Error> {
    Text::deserialize(deserializer).map(Text::into_escaped)
}

/// Decodes a node name and enforces its length limit.
pub(super) fn deserialize_node_name<'de: 'a, 'a, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Cow<'a, str>, D::Error> {
    let name = deserialize_text(deserializer)?;
    let name_len = lossless::decoded_len(&name);
    if name_len > NODE_NAME_BYTES_MAX {
        let error = format_args!(
            "a node name of {name_len} bytes exceeds the limit of {NODE_NAME_BYTES_MAX}"
        );
        return Err(D::Error::custom(error));
    }
    Ok(name)
}

/// Serde adapter for a byte string that is encoded as nil when empty.
pub(super) mod payload {
    use super::{Bytes, Serialize as _, Serializer};
    pub(in crate::cluster::serf::message) use crate::util::msgpack::value::nil_as_default as deserialize;

    pub(in crate::cluster::serf::message) fn serialize<S: Serializer>(
        bytes: &[u8],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        Bytes(bytes).serialize(serializer)
    }
}

/// Serde adapter for an IP address of 4 or 16 bytes.
pub(super) mod ip {
    use super::{Deserializer, IpAddr, Serializer, nil_as_default};
    use serde::de::Error as _;

    pub(in crate::cluster::serf::message) fn serialize<S: Serializer>(
        addr: &IpAddr,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        match addr {
            IpAddr::V4(addr) => serializer.serialize_bytes(&addr.octets()),
            IpAddr::V6(addr) => serializer.serialize_bytes(&addr.octets()),
        }
    }

    pub(in crate::cluster::serf::message) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<IpAddr, D::Error> {
        let bytes: &[u8] = nil_as_default(deserializer)?;
        if let Ok(octets) = <[u8; 4]>::try_from(bytes) {
            Ok(octets.into())
        } else if let Ok(octets) = <[u8; 16]>::try_from(bytes) {
            Ok(IpAddr::from(octets).to_canonical())
        } else {
            let len = bytes.len();
            let error = format_args!("an address of {len} bytes, expected 4 or 16");
            Err(D::Error::custom(error))
        }
    }
}
