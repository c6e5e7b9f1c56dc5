//! The message that carries a user event, and its size limit.

use std::borrow::Cow;

use serde::Deserialize;

use super::fields::{deserialize_text, payload};
use super::{DecodeError, message_body};
use crate::cluster::gossip::codec::extension::Extensions;
use crate::model::{ClusterError, UserEvent};
use crate::util::lossless;
use crate::util::msgpack::value::nil_as_default;
use crate::util::msgpack::{self, LegacyWriter};

/// An application-defined event that is broadcast to all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct UserEventMessage<'a> {
    /// Whether a newer event with the same name may replace this event.
    #[serde(rename = "CC", deserialize_with = "nil_as_default")]
    pub coalesce: bool,
    /// Lamport time of the event.
    #[serde(rename = "LTime", deserialize_with = "nil_as_default")]
    pub ltime: u64,
    /// The name that handlers and event streams filter on.
    #[serde(rename = "Name", borrow, deserialize_with = "deserialize_text")]
    pub name: Cow<'a, str>,
    /// Opaque application data.
    #[serde(rename = "Payload", borrow, deserialize_with = "payload::deserialize")]
    pub payload: &'a [u8],
    /// serfling's extension records, which include the event's ID. Absent in events from Serf
    /// agents.
    #[serde(rename = "X", borrow)]
    pub extensions: Extensions<'a>,
}

impl<'a> UserEventMessage<'a> {
    /// The type byte.
    pub const TYPE: u8 = 3;

    /// Length of name and payload in bytes.
    pub(in crate::cluster::serf) fn content_len(&self) -> usize {
        lossless::decoded_len(&self.name) + self.payload.len()
    }

    /// Checks the size as Serf does, before and after encoding. Extensions do not count, so that
    /// every event that Serf accepts is also accepted here.
    #[inline]
    pub(in crate::cluster::serf) fn check_size(
        &self,
        bytes_max: usize,
    ) -> Result<(), ClusterError> {
        if self.content_len() > bytes_max {
            Err(ClusterError::EventTooLarge(bytes_max))
        } else if self.len_without_extensions() > bytes_max {
            Err(ClusterError::EncodedEventTooLarge(bytes_max))
        } else {
            Ok(())
        }
    }

    /// The number of bytes that [`encode`](Self::encode) writes for an event without extensions.
    pub(in crate::cluster::serf) fn len_without_extensions(&self) -> usize {
        /// The type byte, the map header, the four field names and the value of `CC`.
        const FIXED_BYTES: usize = 25;
        FIXED_BYTES
            + LegacyWriter::uint_len(self.ltime)
            + LegacyWriter::bytes_len(&lossless::to_bytes(&self.name))
            + LegacyWriter::bytes_len(self.payload)
    }

    /// Appends the message, including its type byte. Hand-written for speed, because a node may
    /// send thousands of events per second.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(Self::TYPE);
        let mut writer = LegacyWriter(out);
        writer
            .map(4 + self.extensions.map_entry_count())
            .static_str("CC")
            .bool(self.coalesce);
        writer.static_str("LTime").uint(self.ltime);
        writer.static_str("Name").text(&self.name);
        writer.static_str("Payload").bytes_or_nil(self.payload);
        self.extensions.write(&mut writer);
    }

    /// Appends extension records to an encoded event. `encoded` must contain only the output of
    /// [`encode`](Self::encode) for an event without extensions.
    pub(in crate::cluster::serf) fn append_extensions(
        encoded: &mut Vec<u8>,
        extensions: Extensions<'_>,
    ) {
        if let Some(map_header) = encoded.get_mut(1) {
            // The byte after the type is a fixmap header, whose low bits hold the number of
            // entries.
            *map_header += extensions.map_entry_count() as u8;
        }
        extensions.write(&mut LegacyWriter(encoded));
    }

    /// Decodes the message, including its type byte.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the type byte does not match or the body is malformed.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        Ok(msgpack::decode(message_body(bytes, Self::TYPE)?)?)
    }
}

impl From<&UserEventMessage<'_>> for UserEvent {
    fn from(event: &UserEventMessage<'_>) -> Self {
        Self {
            ltime: event.ltime,
            name: (*event.name).to_owned(),
            payload: event.payload.to_vec(),
            coalesce: event.coalesce,
            sender: None,
            is_local: false,
        }
    }
}
