//! Incremental MessagePack framing: finds the end of an object without decoding it.
//!
//! Serf's protocols send objects back to back without delimiters, so an object's end must be found before decoding. [`Scanner`]
//! accepts input split at arbitrary points. It reads each header byte once, skips string and binary contents, and resumes where
//! it left off. The scanner never allocates, so an oversized declared length can only cause an error. Nesting needs no extra
//! state here; [`decode`](super::decode) limits the depth.
//!
//! Source: the MessagePack specification. The "raw" type of legacy encoders is the str family.

/// The object's actual or declared length exceeds the given limit, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("MessagePack object exceeds the limit of {0} bytes")]
pub struct TooLong(pub usize);

/// Finds the end of one object.
#[derive(Debug, Clone, Copy)]
pub struct Scanner {
    /// Maximum object length, in bytes.
    bytes_max: usize,
    /// Offset of the next item from the start of the object.
    at: usize,
    /// Number of items still expected, summed over all nesting levels.
    missing: usize,
}

/// A parsed item header.
pub struct Head {
    /// Length of the header and its data, excluding nested items, in bytes.
    pub skip: usize,
    /// Number of nested items.
    pub items: usize,
}

impl Scanner {
    /// Creates a scanner for an object of at most `bytes_max` bytes.
    pub const fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            at: 0,
            missing: 1,
        }
    }

    /// Resumes scanning `bytes`, which must start at the object's first byte on every call. Returns the object's length, or
    /// `None` if more input is needed.
    ///
    /// # Errors
    /// Returns [`TooLong`] as soon as the object is known to exceed the limit. The scanner cannot be used afterward.
    pub fn scan(&mut self, bytes: &[u8]) -> Result<Option<usize>, TooLong> {
        while self.missing > 0 {
            let Some(head) = bytes.get(self.at..).and_then(item_head) else {
                return Ok(None);
            };
            self.at = self.at.saturating_add(head.skip);
            self.missing = (self.missing - 1).saturating_add(head.items);
            // Each remaining item takes at least one byte.
            if self.at.saturating_add(self.missing) > self.bytes_max {
                return Err(TooLong(self.bytes_max));
            }
        }
        Ok(Some(self.at).filter(|end| *end <= bytes.len()))
    }
}

/// Parses the item header at the start of `bytes`. Returns `None` if the header is incomplete.
#[inline]
pub fn item_head(bytes: &[u8]) -> Option<Head> {
    let &marker = bytes.first()?;
    let leaf = |skip| Some(Head { skip, items: 0 });
    // Length fields are big-endian and directly follow the marker.
    let length = |width: usize| {
        let field = bytes.get(1..=width)?.iter();
        Some(field.fold(0usize, |length, &byte| length << 8 | usize::from(byte)))
    };
    let text = |width, more: usize| leaf(length(width)?.saturating_add(1 + width + more));
    let list = |width, each: usize| {
        let (skip, items) = (1 + width, length(width)?.saturating_mul(each));
        Some(Head { skip, items })
    };
    match marker {
        // Fixints, nil and booleans. The reserved marker 0xc1 is rejected later, during decoding.
        0x00..=0x7f | 0xe0..=0xff | 0xc0..=0xc3 => leaf(1),
        0xa0..=0xbf => leaf(1 + usize::from(marker & 0x1f)),
        0x80..=0x9f => {
            let each = if marker < 0x90 { 2 } else { 1 };
            let items = each * usize::from(marker & 0x0f);
            Some(Head { skip: 1, items })
        }
        0xc4 | 0xd9 => text(1, 0),
        0xc5 | 0xda => text(2, 0),
        0xc6 | 0xdb => text(4, 0),
        // Extensions have an additional type byte.
        0xc7 => text(1, 1),
        0xc8 => text(2, 1),
        0xc9 => text(4, 1),
        0xcc | 0xd0 => leaf(2),
        0xcd | 0xd1 => leaf(3),
        0xca | 0xce | 0xd2 => leaf(5),
        0xcb | 0xcf | 0xd3 => leaf(9),
        // Fixed extensions: marker, type, then 1, 2, 4, 8 or 16 bytes.
        0xd4..=0xd8 => leaf(2 + (1 << (marker - 0xd4))),
        0xdc => list(2, 1),
        0xdd => list(4, 1),
        0xde => list(2, 2),
        0xdf => list(4, 2),
    }
}

/// Splits a str or bin item off the front of `bytes` and returns its raw contents along with the remaining input. Nil yields
/// empty contents. Returns `None` for any other type or an incomplete item.
///
/// This is intended for untrusted lists, which can contain thousands of items.
pub fn split_text(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let head_bytes = match bytes.first()? {
        // Fixstr and nil.
        0xa0..=0xc0 => 1,
        0xc4 | 0xd9 => 2,
        0xc5 | 0xda => 3,
        0xc6 | 0xdb => 5,
        _ => return None,
    };
    let (item, rest) = bytes.split_at_checked(item_head(bytes)?.skip)?;
    Some((item.get(head_bytes..)?, rest))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rmpv::Value;

    use super::*;

    fn scan(bytes: &[u8]) -> Result<Option<usize>, TooLong> {
        Scanner::new(4096).scan(bytes)
    }

    #[test]
    fn scan_finds_end_of_simple_objects() {
        for (bytes, length) in [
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
            assert_eq!(scan(bytes), Ok(Some(length)), "{bytes:x?}");
        }
    }

    #[test]
    fn split_text_accepts_str_bin_and_nil() {
        for (bytes, text) in [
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
                text.map(|text| (text, &b"rest"[..])),
                "{bytes:x?}"
            );
        }
    }

    #[test]
    fn oversized_declared_length_is_rejected_early() {
        let large = Err(TooLong(4096));
        assert_eq!(scan(b"\xc6\xff\xff\xff\xff"), large);
        assert_eq!(scan(b"\xdd\xff\xff\xff\xff"), large);
        assert_eq!(scan(b"\xdf\xff\xff\xff\xff"), large);
        assert_eq!(scan(b"\xc9\xff\xff\xff\xff"), large);
        assert_eq!(scan(b"\xda\x0f\xfd"), Ok(None));
        assert_eq!(scan(b"\xda\x0f\xfe"), large);
    }

    #[test]
    fn pending_nested_items_count_toward_limit() {
        assert_eq!(scan(&[0x91; 4096]), Err(TooLong(4096)));
        assert_eq!(scan(&[0x91; 4095]), Ok(None));
    }

    fn value() -> impl Strategy<Value = Value> {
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
                .prop_map(|(kind, data)| Value::Ext(kind, data)),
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
        fn any_split_finds_the_same_end(value in value(), cuts in proptest::collection::vec(any::<proptest::sample::Index>(), 0..6)) {
            let mut bytes = Vec::new();
            rmpv::encode::write_value(&mut bytes, &value).unwrap();
            let length = bytes.len();
            bytes.extend_from_slice(b"\xc0\x01next");
            let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(length)).collect();
            cuts.sort_unstable();
            let mut scanner = Scanner::new(1 << 20);
            for cut in cuts {
                prop_assert_eq!(scanner.scan(&bytes[..cut]), Ok(None));
            }
            prop_assert_eq!(scanner.scan(&bytes), Ok(Some(length)));
        }
    }
}
