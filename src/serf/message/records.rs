//! Values of the extension records for event delivery: a sequence of MessagePack unsigned integers.

use rmp::decode::read_int;

use crate::gossip::codec::extension::RecordType;
use crate::util::msgpack::RawWriter;

/// Appends a record whose value is these numbers. At most 28 fit into a record.
pub(in crate::serf) fn push_numbers(records: &mut Vec<u8>, kind: RecordType, numbers: &[u64]) {
    records.extend_from_slice(&[kind.into(), 0]);
    let start = records.len();
    for number in numbers {
        RawWriter(records).uint(*number);
    }
    let length = records.len() - start;
    debug_assert!(u8::try_from(length).is_ok());
    records[start - 1] = length as u8;
}

/// Reads the first `N` numbers of a value, and ignores trailing bytes.
pub(in crate::serf) fn read_numbers<const N: usize>(mut value: &[u8]) -> Option<[u64; N]> {
    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = read_int(&mut value).ok()?;
    }
    Some(numbers)
}
