//! Tests of the RPC message encoding, including against bytes captured from a Serf agent.

use super::*;
use crate::util::msgpack::decode;
use crate::wire::rpc::encode::{push_member, push_user_event};

#[test]
fn member_encoding_matches_serf() {
    let serf_response: &[u8] =
        b"\x81\xa7Members\x91\x8b\xa4Addr\xc4\x04\x7f\x00\x00\x01\xabDelegateCur\x05\
        \xabDelegateMax\x05\xabDelegateMin\x02\xa4Name\xa2n1\xa4Port\xcdF\x1a\xabProtocolCur\x02\
        \xabProtocolMax\x05\xabProtocolMin\x01\xa6Status\xa5alive\xa4Tags\x82\xa1a\xa11\xa1b\xa12";
    let member = model::Member::alive("n1", ([127, 0, 0, 1], 17946))
        .with_tags([("b", "2"), ("a", "1")].into_iter().collect());
    let mut encoded = Vec::new();
    push_member(&mut encoded, &member);
    assert!(serf_response.ends_with(&encoded), "{encoded:x?}");
    let decoded: MembersResponse<'_> = rmp_serde::from_slice(serf_response).unwrap();
    assert_eq!(decoded.members[0].clone().into_member().unwrap(), member);
}

#[test]
fn user_event_is_encoded_like_its_record() {
    let invalid_utf8 = crate::util::lossless::from_bytes(b"a\xff");
    for (name, payload, coalesce) in [("", &[][..], true), (&*invalid_utf8, &[0xff; 300], false)] {
        let event = model::UserEvent {
            ltime: 70_000,
            name: name.to_owned(),
            payload: payload.to_vec(),
            coalesce,
            sender: None,
            is_local: false,
        };
        let record = UserEventRecord {
            coalesce,
            event: "user".into(),
            ltime: event.ltime,
            name: Text::from_escaped(name),
            payload: Bytes(payload),
            sender: None,
        };
        let mut encoded = Vec::new();
        let mut expected = Vec::new();
        push_user_event(&mut encoded, &event);
        push_value(&mut expected, &record);
        assert_eq!(encoded, expected);
    }
}

#[test]
fn member_address_must_be_4_or_16_bytes() {
    let ipv4_mapped = b"\0\0\0\0\0\0\0\0\0\0\xff\xff\x0a\0\0\x01";
    let ipv6 = b"\xfd\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x01";
    for (encoded, expected) in [
        (&b"\x0a\0\0\x01"[..], Some("10.0.0.1")),
        (ipv4_mapped, Some("10.0.0.1")),
        (ipv6, Some("fd00::1")),
        (b"", None),
        (b"\x0a\0\0\0\x01", None),
    ] {
        let member = RpcMember {
            addr: Bytes(encoded),
            status: "alive".into(),
            ..RpcMember::default()
        };
        let addr = member
            .into_member()
            .map(|member| member.info.addr.to_string());
        assert_eq!(addr.as_deref(), expected);
    }
}

#[test]
fn body_encoded_as_array_decodes_in_field_order() {
    // The array [5].
    let request: StopRequest = decode(b"\x91\x05").unwrap();
    assert_eq!(request.stop, 5);
}

#[test]
fn decoding_accepts_alternative_encodings() {
    // Reordered and unknown keys, with bin and str swapped:
    // {bin "Payload": str "hi", "junk": {"x": [1, nil]}, "Name": bin "n", "Coalesce": nil}
    let encoded =
        b"\x84\xc4\x07Payload\xa2hi\xa4junk\x81\xa1x\x92\x01\xc0\xa4Name\xc4\x01n\xa8Coalesce\xc0";
    let request: EventRequest<'_> = decode(encoded).unwrap();
    assert_eq!(
        request,
        EventRequest {
            coalesce: Flag(false),
            name: Text::from("n"),
            payload: b"hi"[..].into()
        }
    );
    // {"Seq": 7 as a signed 64-bit integer, "Command": "stop"}
    let header: RequestHeader<'_> =
        decode(b"\x82\xa3Seq\xd3\0\0\0\0\0\0\0\x07\xa7Command\xa4stop").unwrap();
    assert_eq!(
        header,
        RequestHeader {
            command: Text::from("stop"),
            seq: 7
        }
    );
    // A negative sequence number (0xff is -1) is rejected.
    assert!(decode::<RequestHeader<'_>>(b"\x81\xa3Seq\xff").is_err());
    // Go encodes an uninitialized map as nil.
    let request: MembersFilteredRequest<'_> = decode(b"\x81\xa4Tags\xc0").unwrap();
    assert_eq!(request, MembersFilteredRequest::default());
}
