//! Incremental MessagePack framing: finds the end of an object without decoding it.
//!
//! Serf's protocols send objects back to back without delimiters, so an object's end must be found
//! before decoding. [`FrameScanner`] accepts input split at arbitrary points. It reads each header
//! byte once, skips string and binary contents, and resumes where it left off. The scanner never
//! allocates, so an oversized declared length can only cause an error. The scanner only counts the
//! items that are still expected, so deep nesting costs it nothing. The nesting depth is limited
//! later, by [`decode`](super::decode).
//!
//! The markers follow the MessagePack specification. The "raw" type of legacy encoders uses the
//! same markers as str, so it needs no special handling.

use rmp::Marker;

/// The object's actual or declared length exceeds the given limit, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("MessagePack object exceeds the limit of {0} bytes")]
pub struct FrameTooLong(pub usize);

/// A resumable scanner that finds the end of one MessagePack object.
#[derive(Debug, Clone, Copy)]
pub struct FrameScanner {
    /// Maximum object length, in bytes.
    bytes_max: usize,
    /// Offset of the next item from the start of the object.
    offset: usize,
    /// Number of items still expected, summed over all nesting levels.
    expected_item_count: usize,
}

/// The size of an item, as declared by its header. An item is a scalar, a string, or the header of
/// an array or map.
pub struct ItemHeader {
    /// Length of the header and its data, excluding nested items, in bytes.
    pub len: usize,
    /// Number of items that follow as direct children: one per array element, and two per map
    /// entry.
    pub child_count: usize,
}

impl FrameScanner {
    /// Creates a scanner for an object of at most `bytes_max` bytes.
    pub const fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            offset: 0,
            expected_item_count: 1,
        }
    }

    /// Resumes scanning `bytes`, which must start at the object's first byte on every call. Returns
    /// the object's length, or `None` if more input is needed.
    ///
    /// # Errors
    /// Returns [`FrameTooLong`] as soon as the object is known to exceed the limit. The scanner
    /// cannot be used afterward.
    pub fn scan(&mut self, bytes: &[u8]) -> Result<Option<usize>, FrameTooLong> {
        while self.expected_item_count > 0 {
            let Some(header) = bytes.get(self.offset..).and_then(parse_item_header) else {
                return Ok(None);
            };
            self.offset = self.offset.saturating_add(header.len);
            self.expected_item_count =
                (self.expected_item_count - 1).saturating_add(header.child_count);
            // Each remaining item takes at least one byte.
            if self.offset.saturating_add(self.expected_item_count) > self.bytes_max {
                return Err(FrameTooLong(self.bytes_max));
            }
        }
        let is_complete = self.offset <= bytes.len();
        Ok(is_complete.then_some(self.offset))
    }
}

/// Parses the item header at the start of `bytes`. Returns `None` if the header is incomplete.
#[inline]
pub fn parse_item_header(bytes: &[u8]) -> Option<ItemHeader> {
    let &marker = bytes.first()?;
    let leaf_item = |len| {
        Some(ItemHeader {
            len,
            child_count: 0,
        })
    };
    // Length fields are big-endian and directly follow the marker.
    let read_length = |width: usize| {
        let mut declared_len = 0_usize;
        for &byte in bytes.get(1..=width)? {
            declared_len = (declared_len << 8) | usize::from(byte);
        }
        Some(declared_len)
    };
    // `width` is the size of the length field, and `extra_bytes` the size of any header fields
    // after it.
    let length_prefixed = |width, extra_bytes: usize| {
        leaf_item(read_length(width)?.saturating_add(1 + width + extra_bytes))
    };
    let container = |width, items_per_entry: usize| {
        let len = 1 + width;
        let child_count = read_length(width)?.saturating_mul(items_per_entry);
        Some(ItemHeader { len, child_count })
    };
    match Marker::from_u8(marker) {
        // The reserved marker is rejected later, during decoding.
        Marker::FixPos(_)
        | Marker::FixNeg(_)
        | Marker::Null
        | Marker::True
        | Marker::False
        | Marker::Reserved => leaf_item(1),
        Marker::U8 | Marker::I8 => leaf_item(2),
        Marker::U16 | Marker::I16 => leaf_item(3),
        Marker::U32 | Marker::I32 | Marker::F32 => leaf_item(5),
        Marker::U64 | Marker::I64 | Marker::F64 => leaf_item(9),
        Marker::FixStr(len) => leaf_item(1 + usize::from(len)),
        Marker::Bin8 | Marker::Str8 => length_prefixed(1, 0),
        Marker::Bin16 | Marker::Str16 => length_prefixed(2, 0),
        Marker::Bin32 | Marker::Str32 => length_prefixed(4, 0),
        // Extensions have an additional type byte.
        Marker::FixExt1 => leaf_item(2 + 1),
        Marker::FixExt2 => leaf_item(2 + 2),
        Marker::FixExt4 => leaf_item(2 + 4),
        Marker::FixExt8 => leaf_item(2 + 8),
        Marker::FixExt16 => leaf_item(2 + 16),
        Marker::Ext8 => length_prefixed(1, 1),
        Marker::Ext16 => length_prefixed(2, 1),
        Marker::Ext32 => length_prefixed(4, 1),
        Marker::FixArray(count) => Some(ItemHeader {
            len: 1,
            child_count: count.into(),
        }),
        Marker::Array16 => container(2, 1),
        Marker::Array32 => container(4, 1),
        Marker::FixMap(count) => Some(ItemHeader {
            len: 1,
            child_count: 2 * usize::from(count),
        }),
        Marker::Map16 => container(2, 2),
        Marker::Map32 => container(4, 2),
    }
}

/// Whether a complete object has more than `items_max` items, summed over all nesting levels.
#[inline]
pub fn exceeds_item_count(mut object: &[u8], items_max: usize) -> bool {
    // Each item takes at least one byte.
    if object.len() <= items_max {
        return false;
    }
    for _ in 0..items_max {
        let Some(header) = parse_item_header(object) else {
            return false;
        };
        object = object.get(header.len..).unwrap_or_default();
    }
    !object.is_empty()
}

/// Splits a str or bin item off the front of `bytes` and returns its raw contents along with the
/// remaining input. Nil yields empty contents. Returns `None` for any other type or an incomplete
/// item.
///
/// This neither allocates nor validates UTF-8, which suits untrusted lists with thousands of items.
#[inline]
pub fn split_text(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (&marker, rest) = bytes.split_first()?;
    let (len, rest) = match (Marker::from_u8(marker), rest) {
        (Marker::Null, _) => (0, rest),
        (Marker::FixStr(len), _) => (len.into(), rest),
        (Marker::Bin8 | Marker::Str8, [len, rest @ ..]) => (u32::from(*len), rest),
        (Marker::Bin16 | Marker::Str16, [high, low, rest @ ..]) => {
            (u16::from_be_bytes([*high, *low]).into(), rest)
        }
        (Marker::Bin32 | Marker::Str32, _) => {
            let (len_field, rest) = rest.split_first_chunk()?;
            (u32::from_be_bytes(*len_field), rest)
        }
        _ => return None,
    };
    rest.split_at_checked(usize::try_from(len).ok()?)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rmpv::Value;

    use super::*;

    const OBJECT_BYTES_MAX: usize = 4096;

    fn scan(bytes: &[u8]) -> Result<Option<usize>, FrameTooLong> {
        FrameScanner::new(OBJECT_BYTES_MAX).scan(bytes)
    }

    #[test]
    fn scan_finds_end_of_simple_objects() {
        for (bytes, object_len) in [
            (&b"\x05"[..], 1),
            (b"\xc0", 1),
            (b"\xa3abc\xff", 4),
            (b"\x80", 1),
            (b"\x82\xa5Error\xa0\xa3Seq\x00\x01", 13),
            (b"\x93\x01\x90\x81\xc0\xc3", 6),
            (b"\xd8\x05................", 18),
            (b"\xc7\x02\x05..!", 5),
            (b"\xdc\x00\x02\x01\x02", 5),
        ] {
            assert_eq!(scan(bytes), Ok(Some(object_len)), "{bytes:x?}");
        }
    }

    #[test]
    fn split_text_accepts_str_bin_and_nil() {
        for (bytes, expected) in [
            (&b"\xa2abrest"[..], Some(&b"ab"[..])),
            (b"\xc0rest", Some(b"")),
            (b"\xc4\x02abrest", Some(b"ab")),
            (b"\xda\x00\x01arest", Some(b"a")),
            (b"\xdb\x00\x00\x00\x01arest", Some(b"a")),
            (b"\xa5rest", None),
            (b"\x91\xa1a", None),
            (b"", None),
        ] {
            assert_eq!(
                split_text(bytes),
                expected.map(|expected| (expected, &b"rest"[..])),
                "{bytes:x?}"
            );
        }
    }

    #[test]
    fn oversized_declared_length_is_rejected_early() {
        let too_long = Err(FrameTooLong(OBJECT_BYTES_MAX));
        assert_eq!(scan(b"\xc6\xff\xff\xff\xff"), too_long);
        assert_eq!(scan(b"\xdd\xff\xff\xff\xff"), too_long);
        assert_eq!(scan(b"\xdf\xff\xff\xff\xff"), too_long);
        assert_eq!(scan(b"\xc9\xff\xff\xff\xff"), too_long);
        // A 3-byte header and 4,093 (0x0ffd) bytes of content fill the limit exactly.
        assert_eq!(scan(b"\xda\x0f\xfd"), Ok(None));
        assert_eq!(scan(b"\xda\x0f\xfe"), too_long);
    }

    #[test]
    fn pending_nested_items_count_toward_limit() {
        // Each 0x91 opens an array of one element, so the innermost element needs one more byte.
        assert_eq!(
            scan(&[0x91; OBJECT_BYTES_MAX]),
            Err(FrameTooLong(OBJECT_BYTES_MAX))
        );
        assert_eq!(scan(&[0x91; OBJECT_BYTES_MAX - 1]), Ok(None));
    }

    fn arbitrary_value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Nil),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            any::<u64>().prop_map(Value::from),
            any::<f32>().prop_map(Value::from),
            any::<f64>().prop_map(Value::from),
            ".{0,40}".prop_map(Value::from),
            proptest::collection::vec(any::<u8>(), 0..300).prop_map(Value::from),
            (any::<i8>(), proptest::collection::vec(any::<u8>(), 0..20))
                .prop_map(|(kind, payload)| Value::Ext(kind, payload)),
        ];
        leaf.prop_recursive(4, 40, 20, |inner| {
            prop_oneof![
                proptest::collection::vec(inner.clone(), 0..20).prop_map(Value::Array),
                proptest::collection::vec((inner.clone(), inner), 0..20).prop_map(Value::Map),
            ]
        })
    }

    proptest! {
        #[test]
        fn scan_result_is_independent_of_input_splits(value in arbitrary_value(), split_points in proptest::collection::vec(any::<proptest::sample::Index>(), 0..6)) {
            let mut bytes = Vec::new();
            rmpv::encode::write_value(&mut bytes, &value).unwrap();
            let object_len = bytes.len();
            bytes.extend_from_slice(b"\xc0\x01next");
            let mut split_points: Vec<usize> = split_points.iter().map(|split_point| split_point.index(object_len)).collect();
            split_points.sort_unstable();
            let mut scanner = FrameScanner::new(1 << 20);
            for split_point in split_points {
                prop_assert_eq!(scanner.scan(&bytes[..split_point]), Ok(None));
            }
            prop_assert_eq!(scanner.scan(&bytes), Ok(Some(object_len)));
        }
    }
}
