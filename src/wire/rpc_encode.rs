//! Hand-written MessagePack encoders for the RPC responses and records on hot paths. The output matches Serf's byte
//! for byte.
//!
//! The byte string literals are pre-encoded MessagePack. `\x8N` starts a map with N entries, and `\xaN` starts a
//! string of N bytes. The tests compare the output with that of the serde types in the `rpc` module.

use std::net::IpAddr;

use super::rpc::{Bytes, QueryEventRecord, Text, push_value};
use crate::model::{Member, MemberEvent, QueryEvent, UserEvent};
use crate::util::msgpack::write_text;

/// The encoding of `{"Error": "", "Seq": …` up to the sequence number, which starts nearly every header.
pub(crate) const SUCCESS_HEADER_PREFIX: &[u8] = b"\x82\xa5Error\xa0\xa3Seq";

// MessagePack encodes each of these values as a single marker byte.
const NIL_MARKER: u8 = 0xc0;
const FALSE_MARKER: u8 = 0xc2;
const TRUE_MARKER: u8 = 0xc3;

/// The largest integer that MessagePack encodes in a single byte, as a positive fixint.
const POSITIVE_FIXINT_MAX: u64 = 0x7f;

/// Appends an unsigned integer in its shortest form.
pub(crate) fn push_uint(out: &mut Vec<u8>, value: u64) {
    // Fast path: a positive fixint is encoded as the value itself.
    if value <= POSITIVE_FIXINT_MAX {
        out.push(value as u8);
    } else {
        // Writing to a `Vec` cannot fail.
        let _ = rmp::encode::write_uint(out, value);
    }
}

/// Appends the header of a successful response.
pub(crate) fn push_success_header(out: &mut Vec<u8>, seq: u64) {
    out.extend_from_slice(SUCCESS_HEADER_PREFIX);
    push_uint(out, seq);
}

/// Appends the header of an error response.
pub(crate) fn push_error_header(out: &mut Vec<u8>, seq: u64, error: &str) {
    out.extend_from_slice(b"\x82\xa5Error");
    write_text(out, error);
    out.extend_from_slice(b"\xa3Seq");
    push_uint(out, seq);
}

/// Returns the length of the header of a successful response, in bytes.
pub(crate) const fn success_header_len(seq: u64) -> usize {
    SUCCESS_HEADER_PREFIX.len() + uint_len(seq)
}

/// Length of an unsigned integer in its shortest form, in bytes.
pub(crate) const fn uint_len(value: u64) -> usize {
    // A positive fixint takes one byte. Larger values take a marker byte followed by 1, 2, 4 or 8 bytes.
    match value {
        0..=POSITIVE_FIXINT_MAX => 1,
        0x80..=0xff => 2,
        0x100..=0xffff => 3,
        0x1_0000..=0xffff_ffff => 5,
        _ => 9,
    }
}

/// Appends the record of a user event.
pub(crate) fn push_user_event(out: &mut Vec<u8>, event: &UserEvent) {
    out.extend_from_slice(b"\x85\xa8Coalesce");
    out.push(if event.coalesce {
        TRUE_MARKER
    } else {
        FALSE_MARKER
    });
    out.extend_from_slice(b"\xa5Event\xa4user\xa5LTime");
    push_uint(out, event.ltime);
    out.extend_from_slice(b"\xa4Name");
    write_text(out, &event.name);
    out.extend_from_slice(b"\xa7Payload");
    push_bin_or_nil(out, &event.payload);
}

/// Appends the record of a member event.
pub(crate) fn push_member_event(out: &mut Vec<u8>, event: &MemberEvent) {
    out.extend_from_slice(b"\x82\xa5Event");
    write_text(out, event.kind.as_str());
    out.extend_from_slice(b"\xa7Members");
    // Writing to a `Vec` cannot fail.
    let _ = rmp::encode::write_array_len(out, event.members.len() as u32);
    event
        .members
        .iter()
        .for_each(|member| push_member(out, member));
}

/// Appends a member. This bypasses serde for speed, because lists can contain thousands of members.
pub(crate) fn push_member(out: &mut Vec<u8>, member: &Member) {
    out.extend_from_slice(b"\x8b\xa4Addr");
    match member.addr {
        IpAddr::V4(ip) => push_bin_or_nil(out, &ip.octets()),
        IpAddr::V6(ip) => push_bin_or_nil(out, &ip.octets()),
    }
    push_uint_field(out, b"\xabDelegateCur", member.delegate.current.into());
    push_uint_field(out, b"\xabDelegateMax", member.delegate.max.into());
    push_uint_field(out, b"\xabDelegateMin", member.delegate.min.into());
    out.extend_from_slice(b"\xa4Name");
    write_text(out, &member.name);
    push_uint_field(out, b"\xa4Port", member.port.into());
    push_uint_field(out, b"\xabProtocolCur", member.protocol.current.into());
    push_uint_field(out, b"\xabProtocolMax", member.protocol.max.into());
    push_uint_field(out, b"\xabProtocolMin", member.protocol.min.into());
    out.extend_from_slice(b"\xa6Status");
    write_text(out, member.status.as_str());
    out.extend_from_slice(b"\xa4Tags");
    let tags = member.tags.iter();
    // Writing to a `Vec` cannot fail, and tags are smaller than 64 KiB.
    let _ = rmp::encode::write_map_len(out, tags.len() as u32);
    for (tag_name, tag_value) in tags {
        write_text(out, tag_name);
        write_text(out, tag_value);
    }
}

/// Appends a pre-encoded field name and an integer value.
fn push_uint_field(out: &mut Vec<u8>, encoded_name: &[u8], value: u64) {
    out.extend_from_slice(encoded_name);
    push_uint(out, value);
}

/// Appends a byte string, or nil if it is empty, which is how Go encodes a nil slice.
fn push_bin_or_nil(out: &mut Vec<u8>, bytes: &[u8]) {
    if bytes.is_empty() {
        out.push(NIL_MARKER);
    } else {
        // Writing to a `Vec` cannot fail.
        let _ = rmp::encode::write_bin(out, bytes);
    }
}

/// Appends a query record with a one-byte placeholder for the query ID, which differs between clients. Returns the
/// offset of the placeholder from the start of the record.
pub(crate) fn push_query_event(out: &mut Vec<u8>, event: &QueryEvent) -> usize {
    let record = QueryEventRecord {
        event: Text::from("query"),
        id: 0,
        ltime: event.id.ltime,
        name: Text::from_escaped(&event.name),
        payload: Bytes(&event.payload),
    };
    push_value(out, &record);
    // Every query record starts with these bytes, and the ID follows them directly.
    b"\x85\xa5Event\xa5query\xa2ID".len()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;
    use std::time::Instant;

    use super::*;
    use crate::model::{MemberStatus, QueryId, VersionRange};
    use crate::util::lossless;
    use crate::wire::rpc::{self, ResponseHeader, UserEventRecord};

    #[test]
    fn user_event_encoding_matches_serde() {
        for (name, payload_len, ltime) in [
            ("", 0, 0),
            ("deploy", 1, 127),
            ("é", 255, 128),
            ("x", 256, 1 << 40),
        ] {
            let event = UserEvent {
                ltime,
                name: name.to_owned(),
                payload: vec![7; payload_len],
                coalesce: ltime == 0,
                sender: None,
                is_local: false,
            };
            let mut actual = Vec::new();
            push_user_event(&mut actual, &event);
            let record = UserEventRecord {
                coalesce: event.coalesce,
                event: Text::from("user"),
                ltime,
                name: Text::from_escaped(name),
                payload: Bytes(&event.payload),
            };
            let mut expected = Vec::new();
            push_value(&mut expected, &record);
            assert_eq!(actual, expected);
        }
    }

    #[test]
    fn encoded_member_round_trips() {
        let long_value = "x".repeat(200);
        let non_utf8 = lossless::from_bytes(b"\xff\x00");
        let tags = [
            ("role", "web"),
            ("", ""),
            ("long", &long_value),
            ("raw", &non_utf8),
        ];
        let (ipv4, ipv6) = ([10, 0, 0, 1].into(), Ipv6Addr::LOCALHOST.into());
        let version_range = |min, max, current| VersionRange { min, max, current };
        let mut members = [
            Member::alive("", ipv4, 0),
            Member::alive("n1", ipv6, 7946).with_tags(tags.into_iter().collect()),
            Member::alive(&*non_utf8, ipv4, 200)
                .with_versions(version_range(1, 200, 3), version_range(0, 127, 128)),
        ];
        members[0].status = MemberStatus::Failed;
        for member in members {
            let mut bytes = Vec::new();
            push_member(&mut bytes, &member);
            let decoded: rpc::RpcMember<'_> = crate::util::msgpack::decode(&bytes).unwrap();
            assert_eq!(decoded.into_member(), Some(member));
        }
    }

    #[test]
    fn header_encoding_matches_serde() {
        for (error, seq) in [
            ("", 0),
            ("", 127),
            ("", 128),
            ("", u64::MAX),
            ("no", 3),
            (&*"x".repeat(40), 70_000),
        ] {
            let mut actual = Vec::new();
            if error.is_empty() {
                push_success_header(&mut actual, seq);
            } else {
                push_error_header(&mut actual, seq, error);
            }
            let mut expected = Vec::new();
            push_value(
                &mut expected,
                &ResponseHeader {
                    error: Text::from_escaped(error),
                    seq,
                },
            );
            assert_eq!(actual, expected);
        }
    }

    #[test]
    fn computed_lengths_match_encoding() {
        for shift in 0..64 {
            for value in [(1u64 << shift) - 1, 1 << shift] {
                let mut bytes = Vec::new();
                push_uint(&mut bytes, value);
                assert_eq!(bytes.len(), uint_len(value), "{value}");
                bytes.clear();
                push_success_header(&mut bytes, value);
                assert_eq!(bytes.len(), success_header_len(value), "{value}");
            }
        }
    }

    #[test]
    fn push_query_event_returns_id_offset() {
        let event = QueryEvent {
            id: QueryId { ltime: 5, id: 9 },
            name: "q".into(),
            payload: b"zz".to_vec(),
            deadline: Instant::now(),
            sender: None,
            requests_outcome: false,
        };
        let mut record = Vec::new();
        let id_offset = push_query_event(&mut record, &event);
        record[id_offset] = 0x4d;
        assert_eq!(
            record,
            b"\x85\xa5Event\xa5query\xa2ID\x4d\xa5LTime\x05\xa4Name\xa1q\xa7Payload\xc4\x02zz"
        );
    }
}
