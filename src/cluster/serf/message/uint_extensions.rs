//! Encodes and decodes the extension records whose value is a sequence of MessagePack unsigned
//! integers.
//!
//! Extension records carry serfling's additions to Serf's messages, such as event IDs. Each record
//! is a type byte, a length byte and a value.

use rmp::decode::read_int;

use crate::cluster::gossip::codec::extension::ExtensionType;
use crate::util::msgpack::LegacyWriter;

/// Appends a record whose value is `uints`. At most 28 integers fit, because an integer takes up to
/// 9 bytes and a value at most 255.
pub(in crate::cluster::serf) fn push_uint_extension(
    out: &mut Vec<u8>,
    extension_type: ExtensionType,
    uints: &[u64],
) {
    // Write a placeholder for the length, which is known only after the integers are encoded.
    out.extend_from_slice(&[extension_type.into(), 0]);
    let value_start = out.len();
    for uint in uints {
        LegacyWriter(out).uint(*uint);
    }
    let value_len = out.len() - value_start;
    debug_assert!(u8::try_from(value_len).is_ok());
    out[value_start - 1] = value_len as u8;
}

/// Reads the first `N` integers of a record's value, or returns `None` if there are fewer. Trailing
/// bytes are ignored, so that later versions can append fields.
pub(in crate::cluster::serf) fn read_uints<const N: usize>(mut value: &[u8]) -> Option<[u64; N]> {
    take_uints(&mut value)
}

/// Like [`read_uints`], and advances `value` past the integers.
pub(in crate::cluster::serf) fn take_uints<const N: usize>(value: &mut &[u8]) -> Option<[u64; N]> {
    let mut uints = [0; N];
    for uint in &mut uints {
        *uint = read_int(value).ok()?;
    }
    Some(uints)
}
