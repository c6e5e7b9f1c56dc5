//! A thin `Deserializer` in front of `rmp_serde`, which keeps decoding fast and its code small.
//!
//! `rmp_serde` instantiates its dispatch on the MessagePack marker for every visitor type, which costs several
//! kilobytes per struct, enum and list. [`Decoder`] follows serde's type hints instead, and reads the expected encoding
//! with shared, non-generic functions. All other input goes to `rmp_serde`:
//!
//! - A scalar in an unusual encoding, or a value without a type hint, is decoded by `rmp_serde`
//!   ([`Decoder::delegate`]).
//! - A container or key of the wrong type is passed to `rmp_serde` only to obtain the error
//!   ([`Decoder::unexpected_value_error`]).
//!
//! Values and errors therefore match those of `rmp_serde`, except that a struct cannot be read from the bytes of a bin.

#[cfg(test)]
mod tests;

use std::fmt;

use rmp::decode::{read_array_len, read_int, read_map_len};
use rmp_serde::decode::{Error, ReadRefReader};
use serde::de::value::SeqDeserializer;
use serde::de::{
    self, DeserializeSeed, Deserializer, EnumAccess, Expected, MapAccess, SeqAccess, Unexpected,
    VariantAccess, Visitor,
};

use super::frame::{FrameScanner, split_text};
use super::{FALSE_MARKER, FLOAT64_MARKER, NIL_MARKER, TRUE_MARKER};

/// Maximum nesting depth. None of the supported protocols needs more than half of this.
const NESTING_DEPTH_MAX: usize = 16;

/// A decoding error, boxed so that the result of every field stays small.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(super) struct BoxedError(Box<Error>);

impl BoxedError {
    #[cold]
    #[inline(never)]
    pub(super) fn into_inner(self) -> Error {
        *self.0
    }
}

impl From<Error> for BoxedError {
    #[cold]
    #[inline(never)]
    fn from(error: Error) -> Self {
        Self(Box::new(error))
    }
}

impl de::Error for BoxedError {
    #[cold]
    #[inline(never)]
    fn custom<T: fmt::Display>(message: T) -> Self {
        Error::custom(message).into()
    }
}

type Result<T, E = BoxedError> = std::result::Result<T, E>;
type RmpDeserializer<'de> = rmp_serde::Deserializer<ReadRefReader<'de, [u8]>>;

/// Deserializes values from the front of a slice. The `read_` methods that return an `Option` consume nothing if the
/// next value has another type or is incomplete.
pub(super) struct Decoder<'de> {
    input: &'de [u8],
    /// Decreases by one in each nested array or map, and must stay above zero.
    remaining_depth: usize,
}

/// How a struct is encoded: as a map, or as an array of its fields in order.
enum StructLayout {
    Map,
    Array,
}

/// How an enum variant is encoded.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VariantLayout {
    /// Only the variant's name or index, which suffices for a unit variant.
    BareIdentifier,
    /// A map from the variant's identifier to its value.
    SingleEntryMap,
}

impl<'de> Decoder<'de> {
    pub(super) const fn new(input: &'de [u8]) -> Self {
        Self {
            input,
            remaining_depth: NESTING_DEPTH_MAX,
        }
    }

    /// Consumes the next byte if it equals `marker`.
    #[inline]
    const fn try_skip_marker(&mut self, marker: u8) -> bool {
        match self.input {
            [first, rest @ ..] if *first == marker => {
                self.input = rest;
                true
            }
            _ => false,
        }
    }

    /// Runs one of `rmp`'s readers, and consumes the input only if the reader succeeds.
    fn read_with<T, E>(&mut self, read: impl FnOnce(&mut &'de [u8]) -> Result<T, E>) -> Option<T> {
        let mut rest = self.input;
        let value = read(&mut rest).ok()?;
        self.input = rest;
        Some(value)
    }

    /// Reads an integer that is not negative.
    #[inline(never)]
    fn read_unsigned(&mut self) -> Option<u64> {
        // Fast path: a positive fixint is encoded as the value itself.
        if let [value @ 0..=0x7f, rest @ ..] = self.input {
            self.input = rest;
            return Some((*value).into());
        }
        self.read_with(read_int)
    }

    fn read_f64(&mut self) -> Option<f64> {
        let [FLOAT64_MARKER, after_marker @ ..] = self.input else {
            return None;
        };
        let (bytes, rest) = after_marker.split_first_chunk()?;
        self.input = rest;
        Some(f64::from_be_bytes(*bytes))
    }

    /// Reads the contents of a str or bin, without validating UTF-8.
    #[inline(never)]
    fn read_bytes(&mut self) -> Option<&'de [u8]> {
        if self.input.first() == Some(&NIL_MARKER) {
            return None;
        }
        let (bytes, rest) = split_text(self.input)?;
        self.input = rest;
        Some(bytes)
    }

    /// Reads the contents of a bin.
    fn read_bin(&mut self) -> Option<&'de [u8]> {
        // These are the markers for bin 8, 16 and 32.
        matches!(self.input, [0xc4..=0xc6, ..]).then(|| self.read_bytes())?
    }

    /// Descends into an array or map whose header has been read. [`Elements::finish`] ascends again.
    fn descend(&mut self) -> Result<()> {
        self.remaining_depth -= 1;
        if self.remaining_depth == 0 {
            return Err(Error::DepthLimitExceeded.into());
        }
        Ok(())
    }

    /// Descends into an array and returns its length.
    #[inline(never)]
    fn enter_array(&mut self, expected: &dyn Expected) -> Result<u32> {
        let len = self.read_with(read_array_len);
        let len = len.ok_or_else(|| self.unexpected_value_error(expected))?;
        self.descend().map(|()| len)
    }

    /// Descends into a map and returns the number of entries.
    #[inline(never)]
    fn enter_map(&mut self, expected: &dyn Expected) -> Result<u32> {
        let len = self.read_with(read_map_len);
        let len = len.ok_or_else(|| self.unexpected_value_error(expected))?;
        self.descend().map(|()| len)
    }

    /// Descends into a struct and returns its layout and the number of fields.
    #[inline(never)]
    fn enter_struct(&mut self, expected: &dyn Expected) -> Result<(StructLayout, u32)> {
        match self.read_with(read_map_len) {
            Some(len) => self.descend().map(|()| (StructLayout::Map, len)),
            None => Ok((StructLayout::Array, self.enter_array(expected)?)),
        }
    }

    /// Returns an `rmp_serde` deserializer for the remaining input.
    fn rmp_deserializer(&self) -> RmpDeserializer<'de> {
        let mut deserializer = rmp_serde::Deserializer::from_read_ref(self.input);
        deserializer.set_max_depth(self.remaining_depth);
        deserializer
    }

    /// Lets `rmp_serde` decode the next value.
    #[inline(never)]
    fn delegate<T>(
        &mut self,
        decode: impl FnOnce(&mut RmpDeserializer<'de>) -> Result<T, Error>,
    ) -> Result<T> {
        let value = decode(&mut self.rmp_deserializer())?;
        // `rmp_serde` does not report its position in a slice.
        self.skip_value();
        Ok(value)
    }

    /// Advances past the next value without decoding it.
    #[inline(never)]
    fn skip_value(&mut self) {
        let len = FrameScanner::new(self.input.len()).scan(self.input);
        let rest = len.ok().flatten().and_then(|len| self.input.get(len..));
        self.input = rest.unwrap_or_default();
    }

    /// Returns the error for a next value that is incomplete or does not have the `expected` type.
    #[cold]
    #[inline(never)]
    fn unexpected_value_error(&self, expected: &dyn Expected) -> BoxedError {
        /// Accepts nothing, so that serde describes the value that was found.
        struct RejectingVisitor<'a>(&'a dyn Expected);

        impl Visitor<'_> for RejectingVisitor<'_> {
            type Value = std::convert::Infallible;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        let visitor = RejectingVisitor(expected);
        let Err(error) = self.rmp_deserializer().deserialize_any(visitor);
        error.into()
    }

    /// Reads the index that identifies a field or variant in place of its name.
    #[cold]
    #[inline(never)]
    fn read_index(&mut self, expected: &dyn Expected) -> Result<u64> {
        // These are the markers for positive fixint and for uint 8 to 64.
        let is_unsigned = matches!(self.input, [0..=0x7f | 0xcc..=0xcf, ..]);
        let index = is_unsigned.then(|| self.read_unsigned()).flatten();
        index.ok_or_else(|| self.unexpected_value_error(expected))
    }

    /// Reads the header of an enum value, if it has one.
    #[inline(never)]
    fn enter_enum(&mut self) -> Result<VariantLayout> {
        match self.read_with(read_map_len) {
            None => Ok(VariantLayout::BareIdentifier),
            Some(1) => Ok(VariantLayout::SingleEntryMap),
            Some(len) => Err(Error::LengthMismatch(len).into()),
        }
    }
}

/// Implements the listed `Deserializer` methods for integers.
macro_rules! deserialize_integers {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            match self.read_unsigned() {
                Some(value) => visitor.visit_u64(value),
                None => self.delegate(|rmp| rmp.$method(visitor)),
            }
        }
    )*};
}

/// Implements the listed `Deserializer` methods by delegating to `rmp_serde`.
macro_rules! delegate_methods {
    ($($method:ident($($argument:ident: $type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value> {
            self.delegate(|rmp| rmp.$method($($argument,)* visitor))
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = BoxedError;

    fn is_human_readable(&self) -> bool {
        false
    }

    deserialize_integers! {
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
    }

    delegate_methods! {
        deserialize_any() deserialize_ignored_any() deserialize_f32() deserialize_i128() deserialize_u128()
        deserialize_char() deserialize_str() deserialize_string() deserialize_byte_buf() deserialize_unit()
        deserialize_unit_struct(name: &'static str) deserialize_newtype_struct(name: &'static str)
        deserialize_tuple_struct(name: &'static str, len: usize)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let is_true = self.try_skip_marker(TRUE_MARKER);
        if is_true || self.try_skip_marker(FALSE_MARKER) {
            return visitor.visit_bool(is_true);
        }
        self.delegate(|rmp| rmp.deserialize_bool(visitor))
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.read_f64() {
            Some(value) => visitor.visit_f64(value),
            None => self.delegate(|rmp| rmp.deserialize_f64(visitor)),
        }
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.read_bytes() {
            Some(bytes) => visitor.visit_borrowed_bytes(bytes),
            None if self.try_skip_marker(NIL_MARKER) => visitor.visit_unit(),
            None => self.delegate(|rmp| rmp.deserialize_bytes(visitor)),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.try_skip_marker(NIL_MARKER) {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.read_bytes() {
            Some(name) => visitor.visit_bytes(name),
            None => {
                let index = self.read_index(&visitor)?;
                visitor.visit_u64(index)
            }
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if let Some(bytes) = self.read_bin() {
            return visitor.visit_seq(SeqDeserializer::new(bytes.iter().copied()));
        }
        let len = self.enter_array(&visitor)?;
        let mut elements = Elements::new(self, len);
        let visit_result = visitor.visit_seq(&mut elements);
        elements.finish(visit_result)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _len: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let len = self.enter_map(&visitor)?;
        let mut entries = Elements::new(self, len);
        let visit_result = visitor.visit_map(&mut entries);
        entries.finish(visit_result)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        let (layout, len) = self.enter_struct(&visitor)?;
        let mut fields = Elements::new(self, len);
        let visit_result = match layout {
            StructLayout::Map => visitor.visit_map(&mut fields),
            StructLayout::Array => visitor.visit_seq(&mut fields),
        };
        fields.finish(visit_result)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        let layout = self.enter_enum()?;
        visitor.visit_enum(Variant {
            decoder: self,
            layout,
        })
    }
}

/// The elements of an array, or the entries of a map.
struct Elements<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    len: u32,
    remaining: u32,
}

impl<'a, 'de> Elements<'a, 'de> {
    const fn new(decoder: &'a mut Decoder<'de>, len: u32) -> Self {
        Self {
            decoder,
            len,
            remaining: len,
        }
    }

    /// Ascends from the container. Passes on the visitor's `visit_result`, unless the visitor left elements unread.
    #[inline]
    fn finish<T>(self, visit_result: Result<T>) -> Result<T> {
        self.decoder.remaining_depth += 1;
        if self.remaining > 0 && visit_result.is_ok() {
            return Err(Error::LengthMismatch(self.len - self.remaining).into());
        }
        visit_result
    }
}

impl<'de> SeqAccess<'de> for Elements<'_, 'de> {
    type Error = BoxedError;

    #[inline]
    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        let Some(remaining) = self.remaining.checked_sub(1) else {
            return Ok(None);
        };
        self.remaining = remaining;
        seed.deserialize(&mut *self.decoder).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        self.remaining.try_into().ok()
    }
}

impl<'de> MapAccess<'de> for Elements<'_, 'de> {
    type Error = BoxedError;

    #[inline]
    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>> {
        self.next_element_seed(seed)
    }

    #[inline]
    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value> {
        seed.deserialize(&mut *self.decoder)
    }
}

/// Gives serde access to an enum value whose header has been read.
struct Variant<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    layout: VariantLayout,
}

impl<'a, 'de> Variant<'a, 'de> {
    /// Returns the decoder for the value of a variant of the given `kind`.
    fn into_value_decoder(self, kind: &'static str) -> Result<&'a mut Decoder<'de>> {
        if self.layout == VariantLayout::BareIdentifier {
            return Err(de::Error::invalid_type(Unexpected::UnitVariant, &kind));
        }
        Ok(self.decoder)
    }
}

impl<'de> EnumAccess<'de> for Variant<'_, 'de> {
    type Error = BoxedError;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<(T::Value, Self)> {
        Ok((seed.deserialize(&mut *self.decoder)?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, 'de> {
    type Error = BoxedError;

    #[inline(never)]
    fn unit_variant(self) -> Result<()> {
        if self.layout == VariantLayout::SingleEntryMap {
            rmp::decode::read_nil(&mut self.decoder.input).map_err(Error::from)?;
        }
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value> {
        seed.deserialize(self.into_value_decoder("newtype variant")?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        self.into_value_decoder("tuple variant")?
            .deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        self.into_value_decoder("struct variant")?
            .deserialize_struct("", fields, visitor)
    }
}
