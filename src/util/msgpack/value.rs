//! Lenient MessagePack value types for Serf's protocols.
//!
//! Deserialization accepts the representations that clients use: strings and bytes may be str or
//! bin, and nil stands for a field's zero value. A [`Payload`] may also be an array of integers, as
//! sent by languages without a byte string type. Serialization matches Serf byte for byte. For
//! example, empty `Bytes` are written as nil, as Go writes a nil slice.

use std::borrow::Cow;
use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Unexpected, Visitor};
use serde::ser::{Serialize, Serializer};

pub use crate::util::lossless::Text;

/// A byte string decoded from bin, str or nil (empty). An empty value is encoded as nil.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Bytes<'a>(pub &'a [u8]);

/// A boolean in a command. As in Serf, it is also decoded from 0 and 1, which languages without a
/// boolean type send.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
#[serde(transparent)]
pub struct Flag(pub bool);

impl Flag {
    pub(crate) const fn is_false(&self) -> bool {
        !self.0
    }
}

/// The payload of a client's event, query or response.
///
/// Decoded from a byte string, from an array of integers from 0 to 255 (where a nil element means
/// 0), or from nil. Only `None` is encoded as nil.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Payload<'a>(pub Option<Cow<'a, [u8]>>);

impl Payload<'_> {
    /// Wraps `bytes`, mapping an empty slice to nil as Serf's clients do.
    pub fn nil_if_empty(bytes: &[u8]) -> Payload<'_> {
        if bytes.is_empty() {
            Payload(None)
        } else {
            Payload::from(bytes)
        }
    }

    /// Returns the payload bytes, which are empty for nil.
    pub fn bytes(&self) -> &[u8] {
        self.0.as_deref().unwrap_or_default()
    }
}

impl<'a> From<&'a [u8]> for Payload<'a> {
    fn from(bytes: &'a [u8]) -> Self {
        Self(Some(Cow::Borrowed(bytes)))
    }
}

/// Deserializes nil as the type's default value, as Go decodes nil to the zero value.
pub(crate) fn nil_as_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Serializes an empty list as nil, matching Go's encoding of a nil slice.
pub(crate) fn nil_if_empty<T: Serialize, S: Serializer>(
    elements: &[T],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    if elements.is_empty() {
        serializer.serialize_none()
    } else {
        serializer.serialize_some(elements)
    }
}

struct FlagVisitor;

impl Visitor<'_> for FlagVisitor {
    type Value = Flag;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a boolean, 0 or 1")
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Flag, E> {
        Ok(Flag(value))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Flag, E> {
        match value {
            0 => Ok(Flag(false)),
            1 => Ok(Flag(true)),
            _ => Err(E::invalid_value(Unexpected::Unsigned(value), &self)),
        }
    }
}

impl<'de> Deserialize<'de> for Flag {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_bool(FlagVisitor)
    }
}

/// Accepts str, bin and nil, borrowing from the input unless bytes need escaping.
struct TextVisitor;

impl<'de> Visitor<'de> for TextVisitor {
    type Value = Text<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("text")
    }

    fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<Self::Value, E> {
        Ok(text.into())
    }

    fn visit_borrowed_bytes<E: Error>(self, bytes: &'de [u8]) -> Result<Self::Value, E> {
        Ok(Text::from_bytes(bytes))
    }

    fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
        Ok(Text::default())
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Text<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_bytes(TextVisitor)
    }
}

impl Serialize for Text<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self)
    }
}

/// Accepts str, bin, nil and arrays of integers. Only an array needs an allocation.
struct PayloadVisitor;

impl<'de> Visitor<'de> for PayloadVisitor {
    type Value = Payload<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes")
    }

    fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<Self::Value, E> {
        Ok(text.as_bytes().into())
    }

    fn visit_borrowed_bytes<E: Error>(self, bytes: &'de [u8]) -> Result<Self::Value, E> {
        Ok(bytes.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Self::Value, A::Error> {
        let mut bytes = Vec::new();
        while let Some(byte) = elements.next_element::<Option<u8>>()? {
            bytes.push(byte.unwrap_or_default());
        }
        Ok(Payload(Some(Cow::Owned(bytes))))
    }

    fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
        Ok(Payload(None))
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Payload<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_bytes(PayloadVisitor)
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Bytes<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        nil_as_default(deserializer).map(Self)
    }
}

impl Serialize for Bytes<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Payload::nil_if_empty(self.0).serialize(serializer)
    }
}

impl Serialize for Payload<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.0 {
            Some(bytes) => serializer.serialize_bytes(bytes),
            None => serializer.serialize_unit(),
        }
    }
}
