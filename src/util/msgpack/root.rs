//! A deserializer for the outermost object of a message, which avoids generating the same code for every message type.
//!
//! `rmp_serde` instantiates its dispatch on the MessagePack marker twice for each struct: once for the struct and
//! once for its field names. With some fifty message types, that is a large part of the binary. [`RootDeserializer`]
//! reads the struct's header and field names with shared, non-generic functions instead. Field values, and outermost
//! objects that are not structs, go to `rmp_serde` unchanged.

use std::fmt;

use rmp::decode::{read_array_len, read_map_len};
use rmp_serde::decode::{Error, ReadRefReader};
use serde::de::value::{BytesDeserializer, U64Deserializer};
use serde::de::{self, DeserializeSeed, Deserializer, Expected, MapAccess, SeqAccess, Visitor};

/// Maximum nesting depth. None of the supported protocols needs more than half of this.
const NESTING_DEPTH_MAX: usize = 16;

type InnerDeserializer<'de> = rmp_serde::Deserializer<ReadRefReader<'de, [u8]>>;

/// Creates an `rmp_serde` deserializer that rejects values nested deeper than `depth_max`.
fn inner_deserializer(bytes: &[u8], depth_max: usize) -> InnerDeserializer<'_> {
    let mut deserializer = rmp_serde::Deserializer::from_read_ref(bytes);
    deserializer.set_max_depth(depth_max);
    deserializer
}

/// Deserializes the object at the start of a slice. A struct may be a map, or an array of its fields in order.
pub(super) struct RootDeserializer<'de>(pub(super) &'de [u8]);

/// Implements the listed `Deserializer` methods by delegating to `rmp_serde`.
macro_rules! forward_to_inner {
    ($($method:ident($($argument:ident: $type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, Error> {
            inner_deserializer(self.0, NESTING_DEPTH_MAX).$method($($argument,)* visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for RootDeserializer<'de> {
    type Error = Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Some((layout, field_count, body)) = read_struct_header(self.0) else {
            return Err(type_error(self.0, &visitor));
        };
        let mut fields = StructFields {
            inner: inner_deserializer(body, NESTING_DEPTH_MAX - 1),
            remaining: field_count,
        };
        let value = match layout {
            StructLayout::Map => visitor.visit_map(&mut fields),
            StructLayout::Array => visitor.visit_seq(&mut fields),
        };
        // Like `rmp_serde`, reject a struct that has more fields than the visitor consumed.
        match fields.remaining {
            unread_count @ 1.. if value.is_ok() => {
                Err(Error::LengthMismatch(field_count - unread_count))
            }
            _ => value,
        }
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    forward_to_inner! {
        deserialize_any() deserialize_option() deserialize_seq() deserialize_tuple(len: usize)
        deserialize_unit_struct(name: &'static str) deserialize_newtype_struct(name: &'static str)
        deserialize_tuple_struct(name: &'static str, len: usize)
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit map identifier ignored_any
    }
}

/// How a struct is encoded.
enum StructLayout {
    Map,
    Array,
}

/// Reads the header of a map or array. Returns its layout, the number of fields, and the input after the header.
fn read_struct_header(bytes: &[u8]) -> Option<(StructLayout, u32, &[u8])> {
    let mut body = bytes;
    if let Ok(count) = read_map_len(&mut body) {
        return Some((StructLayout::Map, count, body));
    }
    body = bytes;
    let count = read_array_len(&mut body).ok()?;
    Some((StructLayout::Array, count, body))
}

/// The error for input that does not start with a complete map or array header.
#[cold]
fn type_error(bytes: &[u8], expected: &dyn Expected) -> Error {
    /// Accepts nothing, so that serde describes the value that was found.
    struct RejectingVisitor<'a>(&'a dyn Expected);

    impl Visitor<'_> for RejectingVisitor<'_> {
        type Value = std::convert::Infallible;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            self.0.fmt(f)
        }
    }

    let Err(error) =
        inner_deserializer(bytes, NESTING_DEPTH_MAX).deserialize_any(RejectingVisitor(expected));
    error
}

/// The fields of a struct that have not been read yet.
struct StructFields<'de> {
    inner: InnerDeserializer<'de>,
    remaining: u32,
}

impl StructFields<'_> {
    /// Counts one field as read. Returns `false` if no field was left.
    const fn advance(&mut self) -> bool {
        let has_next = self.remaining > 0;
        self.remaining = self.remaining.saturating_sub(1);
        has_next
    }
}

impl<'de> MapAccess<'de> for StructFields<'de> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        if !self.advance() {
            return Ok(None);
        }
        match self.inner.deserialize_identifier(FieldKeyVisitor)? {
            FieldKey::Name(name) => seed.deserialize(BytesDeserializer::new(name)),
            FieldKey::Index(index) => seed.deserialize(U64Deserializer::new(index)),
        }
        .map(Some)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(&mut self.inner)
    }
}

impl<'de> SeqAccess<'de> for StructFields<'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        if !self.advance() {
            return Ok(None);
        }
        seed.deserialize(&mut self.inner).map(Some)
    }
}

/// A map key, in the representations that serde's derived code accepts.
enum FieldKey<'de> {
    Name(&'de [u8]),
    Index(u64),
}

struct FieldKeyVisitor;

impl<'de> Visitor<'de> for FieldKeyVisitor {
    type Value = FieldKey<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("field identifier")
    }

    fn visit_borrowed_str<E: de::Error>(self, name: &'de str) -> Result<FieldKey<'de>, E> {
        Ok(FieldKey::Name(name.as_bytes()))
    }

    fn visit_borrowed_bytes<E: de::Error>(self, name: &'de [u8]) -> Result<FieldKey<'de>, E> {
        Ok(FieldKey::Name(name))
    }

    fn visit_u64<E: de::Error>(self, index: u64) -> Result<FieldKey<'de>, E> {
        Ok(FieldKey::Index(index))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rmpv::Value;
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default)]
    struct Message {
        a: u8,
        b: Option<Vec<u8>>,
    }

    fn arbitrary_leaf() -> impl Strategy<Value = Value> {
        prop_oneof![
            Just(Value::Nil),
            (-1..3).prop_map(Value::from),
            "[abc]".prop_map(Value::from),
        ]
    }

    /// Generates a scalar wrapped in nested arrays. The depth is either small or close to the limit, on either side.
    fn arbitrary_nested() -> impl Strategy<Value = Value> {
        let depth = prop_oneof![0..2_usize, NESTING_DEPTH_MAX - 3..=NESTING_DEPTH_MAX];
        (arbitrary_leaf(), depth)
            .prop_map(|(leaf, depth)| (0..depth).fold(leaf, |value, _| vec![value].into()))
    }

    fn arbitrary_root() -> impl Strategy<Value = Value> {
        let key = prop_oneof![
            arbitrary_leaf(),
            "[abc]".prop_map(|key| key.into_bytes().into())
        ];
        prop_oneof![
            arbitrary_leaf(),
            proptest::collection::vec(arbitrary_nested(), 0..4).prop_map(Value::Array),
            proptest::collection::vec((key, arbitrary_nested()), 0..4).prop_map(Value::Map),
        ]
    }

    proptest! {
        #[test]
        fn values_and_errors_match_rmp_serde(value in arbitrary_root()) {
            let mut bytes = Vec::new();
            rmpv::encode::write_value(&mut bytes, &value).unwrap();
            for length in 0..=bytes.len() {
                let input = &bytes[..length];
                let actual = Message::deserialize(RootDeserializer(input));
                let expected = Message::deserialize(&mut inner_deserializer(input, NESTING_DEPTH_MAX));
                let [actual, expected] = [actual, expected].map(|result| result.map_err(|error| error.to_string()));
                prop_assert_eq!(actual, expected);
            }
        }
    }
}
