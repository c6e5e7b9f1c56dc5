//! Tests of message encoding: round trips, non-canonical input, and the errors for invalid input.
//!
//! A byte literal holds a type byte (0 ping, 1 indirect ping, 4 alive) followed by MessagePack, in
//! which `\x8N` opens a map of N entries and `\xaN` a string of N bytes.

use proptest::prelude::*;

use super::*;

/// The ping has its name encoded as bin, an unknown field, a 64-bit signed sequence number, and a
/// nil address.
#[test]
fn ping_decodes_from_non_canonical_encoding() {
    let bytes = b"\x00\x84\xa4Node\xc4\x02n1\xa4junk\x93\x01\x80\xc0\xa5SeqNo\xd3\0\0\0\0\0\0\x01\0\xaaSourceAddr\xc0";
    let GossipMessage::Ping(ping) = GossipMessage::decode(bytes).unwrap() else {
        panic!("expected a ping");
    };
    let expected = Ping {
        seq: 256,
        node: "n1".into(),
        ..Ping::default()
    };
    assert_eq!(ping, expected);
}

#[test]
fn decode_errors_describe_invalid_input() {
    let error_message = |bytes: &[u8]| GossipMessage::decode(bytes).unwrap_err().to_string();
    assert_eq!(error_message(b""), "missing message type byte");
    assert_eq!(
        error_message(b"\x06"),
        "message type 6 is not expected here"
    );
    assert_eq!(
        error_message(b"\x63"),
        "message type 99 is not expected here"
    );
    // A ping whose node name has 1,401 (0x0579) bytes.
    let long_name_ping = [&b"\x00\x81\xa4Node\xda\x05\x79"[..], &[b'x'; 1401]].concat();
    assert!(error_message(&long_name_ping).contains("a name of 1401 bytes, expected at most 1400"));
    assert!(
        error_message(b"\x04\x81\xa4Addr\xa3abc")
            .contains("an address of 3 bytes, expected 4 or 16")
    );
    assert!(error_message(b"\x01\x81\xa6Target\xa1a").contains("an address of 1 bytes"));
    let error = MembershipUpdate::decode_push_pull_node(b"\x81\xa5State\x04").unwrap_err();
    assert!(error.to_string().contains("State is 4"));
}

#[test]
fn versions_must_be_six_bytes_or_empty() {
    let decode_versions = |version_bytes: &[u8]| {
        let mut bytes = b"\x04\x81\xa3Vsn".to_vec();
        LegacyWriter(&mut bytes).bytes(version_bytes);
        match GossipMessage::decode(&bytes) {
            Ok(GossipMessage::Update(update)) => Ok(update.versions),
            Ok(unexpected) => panic!("{unexpected:?}"),
            Err(error) => Err(error.to_string()),
        }
    };
    assert_eq!(decode_versions(b""), Ok(None));
    assert_eq!(
        decode_versions(&[1, 5, 2, 2, 5, 5]),
        Ok(Some(ProtocolVersions::CURRENT))
    );
    for invalid_versions in [&[1, 5, 2][..], &[1, 5, 2, 2, 5], &[1, 5, 2, 2, 5, 5, 9]] {
        let error = decode_versions(invalid_versions).unwrap_err();
        assert!(error.contains("expected none or 6"), "{error}");
    }
}

#[test]
fn node_name_length_is_limited() {
    for (name_len, is_valid) in [
        (NODE_NAME_BYTES_MAX, true),
        (NODE_NAME_BYTES_MAX + 1, false),
    ] {
        let name = "x".repeat(name_len);
        for (node, from) in [(&*name, "x"), ("x", &*name)] {
            let dead = GossipMessage::Update(MembershipUpdate::dead(node, 1, from)).to_bytes();
            assert_eq!(GossipMessage::decode(&dead).is_ok(), is_valid);
        }
        let mut encoded_node = Vec::new();
        MembershipUpdate {
            node: (&*name).into(),
            ..MembershipUpdate::default()
        }
        .encode_push_pull_node(&mut encoded_node);
        assert_eq!(
            MembershipUpdate::decode_push_pull_node(&encoded_node).is_ok(),
            is_valid
        );
    }
}

/// Builds one message of each type from `fields`, and runs `check` on it.
fn for_each_message_type(
    fields: &MessageFields,
    check: impl Fn(GossipMessage<'_>) -> Result<(), TestCaseError>,
) {
    let MessageFields {
        seq_or_incarnation,
        port,
        addr,
        node,
        sender,
        payload,
        versions,
        nack,
    } = fields;
    let ping_source = Ping {
        source_addr: *addr,
        source_port: *port,
        source_node: sender.into(),
        ..Ping::default()
    };
    let messages = [
        GossipMessage::Ping(Ping {
            seq: *seq_or_incarnation,
            node: node.into(),
            ..ping_source.clone()
        }),
        GossipMessage::IndirectPing(Ping {
            seq: *seq_or_incarnation,
            target: *addr,
            port: *port,
            node: node.into(),
            nack: *nack,
            ..ping_source
        }),
        GossipMessage::Ack(Ack::new(*seq_or_incarnation, payload)),
        GossipMessage::Nack(*seq_or_incarnation),
        GossipMessage::Update(MembershipUpdate::suspect(node, *seq_or_incarnation, sender)),
        GossipMessage::Update(MembershipUpdate {
            incarnation: *seq_or_incarnation,
            node: node.into(),
            addr: *addr,
            port: *port,
            meta: payload,
            versions: versions
                .as_ref()
                .and_then(|versions| ProtocolVersions::from_bytes(versions)),
            ..MembershipUpdate::default()
        }),
        GossipMessage::Update(MembershipUpdate::dead(node, *seq_or_incarnation, sender)),
        GossipMessage::User(payload),
    ];
    for message in messages {
        check(message).unwrap();
    }
}

/// Arbitrary values for the fields of all message types. Each message uses the fields that apply to
/// it.
#[derive(Debug)]
struct MessageFields {
    seq_or_incarnation: u32,
    port: u16,
    addr: Option<IpAddr>,
    node: String,
    sender: String,
    payload: Vec<u8>,
    versions: Option<[u8; 6]>,
    nack: bool,
}

fn any_fields() -> impl Strategy<Value = MessageFields> {
    let payload = prop_oneof![
        proptest::collection::vec(any::<u8>(), 0..300),
        Just(vec![7; 3000])
    ];
    let addr = proptest::option::of(any::<IpAddr>());
    let versions = proptest::option::of(any::<[u8; 6]>());
    (
        (any::<u32>(), any::<u16>(), addr, ".{0,70}"),
        (".{0,40}", payload, versions, any::<bool>()),
    )
        .prop_map(
            |((seq_or_incarnation, port, addr, node), (sender, payload, versions, nack))| {
                MessageFields {
                    seq_or_incarnation,
                    port,
                    addr,
                    node,
                    sender,
                    payload,
                    versions,
                    nack,
                }
            },
        )
}

/// Checks that `bytes` is a map as Serf encodes it: sorted keys, and only raw, integer, boolean and
/// nil values.
fn check_canonical_encoding(mut bytes: &[u8]) -> Result<(), TestCaseError> {
    let body = bytes;
    let rmpv::Value::Map(entries) = rmpv::decode::read_value(&mut bytes).unwrap() else {
        panic!("expected a map");
    };
    prop_assert!(bytes.is_empty(), "bytes after the map");
    let keys: Vec<_> = entries.iter().map(|(key, _)| key.as_str()).collect();
    prop_assert!(keys.is_sorted(), "{keys:?}");
    for (_, value) in &entries {
        // Bytes are encoded as raw, whether they are text or not, but never as bin.
        let is_serf_type = matches!(value, rmpv::Value::String(_))
            || value.is_u64()
            || value.is_bool()
            || value.is_nil();
        prop_assert!(is_serf_type, "{value:?} in {body:x?}");
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn messages_round_trip_in_canonical_encoding(fields in any_fields()) {
        for_each_message_type(&fields, |message| {
            let bytes = message.to_bytes();
            prop_assert_eq!(GossipMessage::decode(&bytes).unwrap(), message.clone());
            if !matches!(message, GossipMessage::User(_)) {
                check_canonical_encoding(&bytes[1..])?;
            }
            Ok(())
        });
        let push_pull_node = MembershipUpdate {
            node: Cow::Borrowed(&fields.node),
            addr: fields.addr,
            port: fields.port,
            meta: &fields.payload,
            incarnation: fields.seq_or_incarnation,
            state: NodeState::Dead,
            versions: None,
            ..MembershipUpdate::default()
        };
        let mut bytes = Vec::new();
        push_pull_node.encode_push_pull_node(&mut bytes);
        prop_assert_eq!(MembershipUpdate::decode_push_pull_node(&bytes).unwrap(), push_pull_node);
        check_canonical_encoding(&bytes)?;
    }

    #[test]
    fn truncated_messages_are_rejected(fields in any_fields(), truncation_point in any::<proptest::sample::Index>()) {
        for_each_message_type(&fields, |message| {
            let bytes = message.to_bytes();
            // A user message is opaque, so any prefix of it may decode.
            let truncated = &bytes[..truncation_point.index(bytes.len())];
            prop_assert!(matches!(message, GossipMessage::User(_)) || GossipMessage::decode(truncated).is_err());
            Ok(())
        });
    }
}

#[test]
fn deep_nesting_in_unknown_field_is_rejected() {
    let mut bytes = b"\x00\x82\xa1x".to_vec();
    // Each 0x91 opens an array of one element.
    bytes.extend_from_slice(&[0x91; 4000]);
    let error = GossipMessage::decode(&bytes).unwrap_err();
    assert!(error.to_string().contains("depth limit"), "{error}");
}
