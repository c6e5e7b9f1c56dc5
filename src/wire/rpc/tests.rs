//! Encodes and decodes bytes captured from Serf's agent.

use super::*;
use crate::util::msgpack::decode;
use crate::wire::encode::push_member;

#[test]
fn member_encoding_matches_serf() {
    let bytes: &[u8] =
        b"\x81\xa7Members\x91\x8b\xa4Addr\xc4\x04\x7f\x00\x00\x01\xabDelegateCur\x05\
        \xabDelegateMax\x05\xabDelegateMin\x02\xa4Name\xa2n1\xa4Port\xcdF\x1a\xabProtocolCur\x02\
        \xabProtocolMax\x05\xabProtocolMin\x01\xa6Status\xa5alive\xa4Tags\x82\xa1a\xa11\xa1b\xa12";
    let member = model::Member::alive("n1", [127, 0, 0, 1].into(), 17946)
        .with_tags([("b", "2"), ("a", "1")].into_iter().collect());
    let mut encoded = Vec::new();
    push_member(&mut encoded, &member);
    assert!(bytes.ends_with(&encoded), "{encoded:x?}");
    let decoded: MembersResponse<'_> = rmp_serde::from_slice(bytes).unwrap();
    assert_eq!(decoded.members[0].clone().into_member().unwrap(), member);
}

#[test]
fn addresses_have_4_or_16_bytes() {
    let mapped = b"\0\0\0\0\0\0\0\0\0\0\xff\xff\x0a\0\0\x01";
    let long = b"\xfd\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x01";
    for (bytes, shown) in [
        (&b"\x0a\0\0\x01"[..], Some("10.0.0.1")),
        (mapped, Some("10.0.0.1")),
        (long, Some("fd00::1")),
        (b"", None),
        (b"\x0a\0\0\0\x01", None),
    ] {
        let member = Member {
            addr: Bytes(bytes),
            ..Member::default()
        };
        let addr = member.into_member().map(|member| member.addr.to_string());
        assert_eq!(addr.as_deref(), shown);
    }
}

#[test]
fn bodies_may_come_as_arrays_in_field_order() {
    let stop: StopRequest = decode(b"\x91\x05").unwrap();
    assert_eq!(stop.stop, 5);
}

#[test]
fn decoding_is_liberal() {
    // Keys as bin and in another order, text as bin, bytes as str, an unknown nested key, a signed integer, and nil.
    let bytes =
        b"\x84\xc4\x07Payload\xa2hi\xa4junk\x81\xa1x\x92\x01\xc0\xa4Name\xc4\x01n\xa8Coalesce\xc0";
    let request: EventRequest<'_> = decode(bytes).unwrap();
    assert_eq!(
        request,
        EventRequest {
            coalesce: false,
            name: Text::new("n"),
            payload: b"hi"[..].into()
        }
    );
    let header: RequestHeader<'_> =
        decode(b"\x82\xa3Seq\xd3\0\0\0\0\0\0\0\x07\xa7Command\xa4stop").unwrap();
    assert_eq!(
        header,
        RequestHeader {
            command: Text::new("stop"),
            seq: 7
        }
    );
    assert!(decode::<RequestHeader<'_>>(b"\x81\xa3Seq\xff").is_err());
    // Go encodes an uninitialized map as nil.
    let request: MembersFilteredRequest<'_> = decode(b"\x81\xa4Tags\xc0").unwrap();
    assert_eq!(request, MembersFilteredRequest::default());
}
