use proptest::prelude::*;

use super::*;

#[test]
fn ping_decodes_from_non_canonical_encoding() {
    let bytes = b"\x00\x84\xa4Node\xc4\x02n1\xa4junk\x93\x01\x80\xc0\xa5SeqNo\xd3\0\0\0\0\0\0\x01\0\xaaSourceAddr\xc0";
    let Message::Ping(ping) = Message::decode(bytes).unwrap() else {
        panic!("no ping");
    };
    let expected = Ping {
        seq: 256,
        node: "n1".into(),
        ..Ping::default()
    };
    assert_eq!(ping, expected);
}

#[test]
fn errors_say_what_was_expected() {
    let text = |bytes: &[u8]| Message::decode(bytes).unwrap_err().to_string();
    assert_eq!(text(b""), "missing message type byte");
    assert_eq!(text(b"\x06"), "message type 6 is not expected here");
    assert_eq!(text(b"\x63"), "message type 99 is not expected here");
    let long = [&b"\x00\x81\xa4Node\xda\x05\x79"[..], &[b'x'; 1401]].concat();
    assert!(text(&long).contains("a name of 1401 bytes, expected at most 1400"));
    assert!(text(b"\x04\x81\xa4Addr\xa3abc").contains("an address of 3 bytes, expected 4 or 16"));
    assert!(text(b"\x01\x81\xa6Target\xa1a").contains("an address of 1 bytes"));
    let error = Claim::decode_listed(b"\x81\xa5State\x04").unwrap_err();
    assert!(error.to_string().contains("State is 4"));
}

#[test]
fn versions_must_be_six_bytes_or_empty() {
    let alive = |vsn: &[u8]| {
        let mut bytes = b"\x04\x81\xa3Vsn".to_vec();
        RawWriter(&mut bytes).bytes(vsn);
        match Message::decode(&bytes) {
            Ok(Message::Claim(alive)) => Ok(alive.versions),
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error.to_string()),
        }
    };
    assert_eq!(alive(b""), Ok(None));
    assert_eq!(alive(&[1, 5, 2, 2, 5, 5]), Ok(Some(Versions::CURRENT)));
    for wrong in [&[1, 5, 2][..], &[1, 5, 2, 2, 5], &[1, 5, 2, 2, 5, 5, 9]] {
        let error = alive(wrong).unwrap_err();
        assert!(error.contains("expected none or 6"), "{error}");
    }
}

#[test]
fn node_name_length_is_limited() {
    for (length, reads) in [(NAME_BYTES_MAX, true), (NAME_BYTES_MAX + 1, false)] {
        let name = "x".repeat(length);
        for (node, from) in [(&*name, "x"), ("x", &*name)] {
            let dead = Message::Claim(Claim::dead(node, 1, from)).to_bytes();
            assert_eq!(Message::decode(&dead).is_ok(), reads);
        }
        let mut node = Vec::new();
        Claim {
            node: (&*name).into(),
            ..Claim::default()
        }
        .encode_listed(&mut node);
        assert_eq!(Claim::decode_listed(&node).is_ok(), reads);
    }
}

/// Creates a message of each kind that borrows from the fields.
fn with_any_message(fields: &Fields, check: impl Fn(Message<'_>) -> Result<(), TestCaseError>) {
    let Fields {
        number,
        port,
        addr,
        node,
        other,
        bytes,
        vsn,
        nack,
    } = fields;
    let source = Ping {
        source_addr: *addr,
        source_port: *port,
        source_node: other.into(),
        ..Ping::default()
    };
    let messages = [
        Message::Ping(Ping {
            seq: *number,
            node: node.into(),
            ..source.clone()
        }),
        Message::IndirectPing(Ping {
            seq: *number,
            target: *addr,
            port: *port,
            node: node.into(),
            nack: *nack,
            ..source
        }),
        Message::Ack(Ack::new(*number, bytes)),
        Message::Nack(*number),
        Message::Claim(Claim::suspect(node, *number, other)),
        Message::Claim(Claim {
            incarnation: *number,
            node: node.into(),
            addr: *addr,
            port: *port,
            meta: bytes,
            versions: vsn.as_ref().and_then(|vsn| Versions::from_bytes(vsn)),
            ..Claim::default()
        }),
        Message::Claim(Claim::dead(node, *number, other)),
        Message::User(bytes),
    ];
    for message in messages {
        check(message).unwrap();
    }
}

#[derive(Debug)]
struct Fields {
    number: u32,
    port: u16,
    addr: Option<IpAddr>,
    node: String,
    other: String,
    bytes: Vec<u8>,
    vsn: Option<[u8; 6]>,
    nack: bool,
}

fn any_fields() -> impl Strategy<Value = Fields> {
    let bytes = prop_oneof![
        proptest::collection::vec(any::<u8>(), 0..300),
        Just(vec![7; 3000])
    ];
    let addr = proptest::option::of(any::<IpAddr>());
    let vsn = proptest::option::of(any::<[u8; 6]>());
    (
        (any::<u32>(), any::<u16>(), addr, ".{0,70}"),
        (".{0,40}", bytes, vsn, any::<bool>()),
    )
        .prop_map(
            |((number, port, addr, node), (other, bytes, vsn, nack))| Fields {
                number,
                port,
                addr,
                node,
                other,
                bytes,
                vsn,
                nack,
            },
        )
}

/// Rejects what Serf would not decode or encode.
fn check_form(mut bytes: &[u8]) -> Result<(), TestCaseError> {
    let body = bytes;
    let rmpv::Value::Map(entries) = rmpv::decode::read_value(&mut bytes).unwrap() else {
        panic!("no map");
    };
    prop_assert!(bytes.is_empty(), "bytes after the map");
    let keys: Vec<_> = entries.iter().map(|(key, _)| key.as_str()).collect();
    prop_assert!(keys.is_sorted(), "{keys:?}");
    for (_, value) in &entries {
        // Bytes are encoded as raw, whether they are text or not, but never as bin.
        let plain = matches!(value, rmpv::Value::String(_))
            || value.is_u64()
            || value.is_bool()
            || value.is_nil();
        prop_assert!(plain, "{value:?} in {body:x?}");
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn gossip_messages_round_trip(fields in any_fields()) {
        with_any_message(&fields, |message| {
            let bytes = message.to_bytes();
            prop_assert_eq!(Message::decode(&bytes).unwrap(), message.clone());
            if !matches!(message, Message::User(_)) {
                check_form(&bytes[1..])?;
            }
            Ok(())
        });
        let node = Claim {
            node: Cow::Borrowed(&fields.node),
            addr: fields.addr,
            port: fields.port,
            meta: &fields.bytes,
            incarnation: fields.number,
            state: NodeState::Dead,
            versions: None, ..Claim::default() };
        let mut bytes = Vec::new();
        node.encode_listed(&mut bytes);
        prop_assert_eq!(Claim::decode_listed(&bytes).unwrap(), node);
        check_form(&bytes)?;
    }

    #[test]
    fn truncated_messages_are_rejected(fields in any_fields(), at in any::<proptest::sample::Index>()) {
        with_any_message(&fields, |message| {
            let bytes = message.to_bytes();
            let torn = &bytes[..at.index(bytes.len())];
            prop_assert!(matches!(message, Message::User(_)) || Message::decode(torn).is_err());
            Ok(())
        });
    }
}

#[test]
fn deep_nesting_in_an_unknown_field_is_an_error() {
    let mut bytes = b"\x00\x82\xa1x".to_vec();
    bytes.extend_from_slice(&[0x91; 4000]);
    let error = Message::decode(&bytes).unwrap_err();
    assert!(error.to_string().contains("depth limit"), "{error}");
}
