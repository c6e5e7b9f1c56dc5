//! Tests of packet framing: compounds, checksums, encryption, labels and the limits on nested
//! messages.
//!
//! The first byte of a literal is its type: `\x07` compound, `\x08` user message, `\x09` compressed
//! message, `\x0c` checksum header, and `\xf4` label header.

use proptest::prelude::*;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::super::encryption::EncryptionVersion;
use super::super::envelope::{ClusterLabel, DEFAULT_PACKET_BYTES, EnvelopeConfig};
use super::super::keyring::{EncryptionKey, Keyring};
use super::*;

/// The receiver's highest protocol version. Version 5 supports checksums.
const RECEIVER_PROTOCOL_MAX: u8 = 5;

fn keyring(byte: u8) -> Option<Keyring> {
    Some(Keyring::new(EncryptionKey::new(&[byte; 32]).unwrap()))
}

fn plain_config() -> EnvelopeConfig {
    EnvelopeConfig {
        compress: false,
        ..EnvelopeConfig::default()
    }
}

fn encrypted_config() -> EnvelopeConfig {
    EnvelopeConfig {
        keyring: keyring(1),
        ..plain_config()
    }
}

fn with_label(label: &str, config: EnvelopeConfig) -> EnvelopeConfig {
    EnvelopeConfig {
        label: ClusterLabel::new(label).unwrap(),
        ..config
    }
}

/// Encodes messages as packets for a receiver that supports checksums.
fn seal(config: EnvelopeConfig, messages: &[&[u8]]) -> Vec<Vec<u8>> {
    let mut packets = Vec::new();
    let mut rng = StdRng::seed_from_u64(1);
    EnvelopeCodec::new(config)
        .seal_packets(messages, RECEIVER_PROTOCOL_MAX, &mut rng, |packet| {
            packets.push(packet);
        })
        .unwrap();
    packets
}

/// Opens a packet, and returns its complete messages.
fn open(config: EnvelopeConfig, packet: &[u8]) -> Result<Vec<Vec<u8>>, PacketError> {
    let mut scratch = PacketScratch::default();
    let messages = EnvelopeCodec::new(config).open_packet(packet, &mut scratch)?;
    Ok(messages.map(<[u8]>::to_vec).collect())
}

/// Returns the number of messages that an unencrypted packet declares but lacks.
fn count_truncated(packet: &[u8]) -> usize {
    let mut scratch = PacketScratch::default();
    let messages = EnvelopeCodec::new(plain_config()).open_packet(packet, &mut scratch);
    messages.unwrap().truncated_count
}

/// Opens a packet that must be rejected, and returns the error message.
fn rejection_message(config: EnvelopeConfig, packet: &[u8]) -> String {
    open(config, packet).unwrap_err().to_string()
}

#[test]
fn single_message_has_optional_checksum_and_no_compound_header() {
    let [packet] = &seal(plain_config(), &[b"\x08hello"])[..] else {
        panic!("expected exactly one packet");
    };

    assert_eq!(packet[0], MessageType::HasCrc as u8);
    assert_eq!(&packet[CHECKSUM_HEADER_BYTES..], b"\x08hello");
    assert_eq!(open(plain_config(), packet).unwrap(), [b"\x08hello"]);
    // Packets for nodes that may not support checksums have none.
    let mut packets = Vec::new();
    let mut rng = StdRng::seed_from_u64(1);
    EnvelopeCodec::new(plain_config())
        .seal_packets(
            &[b"\x08hello"],
            RECEIVER_PROTOCOL_MAX - 1,
            &mut rng,
            |packet| packets.push(packet),
        )
        .unwrap();
    assert_eq!(packets, [b"\x08hello"]);
}

#[test]
fn multiple_messages_form_compound() {
    let packets = seal(plain_config(), &[b"\x08a", b"", b"\x08ccc"]);
    assert_eq!(
        packets[0][CHECKSUM_HEADER_BYTES..],
        *b"\x07\x03\x00\x02\x00\x00\x00\x04\x08a\x08ccc"
    );
    let messages = open(plain_config(), &packets[0]).unwrap();
    assert_eq!(messages, [&b"\x08a"[..], b"", b"\x08ccc"]);
    assert_eq!(count_truncated(&packets[0]), 0);
}

#[test]
fn compound_splits_after_127_messages() {
    for (message_count, packet_count) in [(1, 1), (127, 1), (128, 2), (255, 3)] {
        let sealed = seal(plain_config(), &vec![&b"\x08m"[..]; message_count]);
        assert_eq!(sealed.len(), packet_count);
        let opened_counts = sealed
            .iter()
            .map(|packet| open(plain_config(), packet).unwrap().len());
        assert_eq!(opened_counts.sum::<usize>(), message_count);
    }
    assert_eq!(seal(plain_config(), &[]), Vec::<Vec<u8>>::new());
}

/// A direct send would be out of order if its packet had to be split afterward.
#[test]
fn jumbo_packet_is_full_after_127_messages() {
    let (count, _) = fit_compound([30; 200].into_iter(), 8972);
    assert_eq!(count, 127);
}

#[test]
fn message_above_udp_limit_is_rejected() {
    let message = vec![MessageType::User as u8; PACKET_BYTES_MAX + 1];
    let mut rng = StdRng::seed_from_u64(1);
    let sealed = EnvelopeCodec::new(plain_config()).seal_packets(
        &[&b"\x08"[..], &message],
        RECEIVER_PROTOCOL_MAX,
        &mut rng,
        |_| {
            panic!("no packet should be sent");
        },
    );
    assert_eq!(sealed, Err(MessageTooLarge(65_508)));
}

#[test]
fn truncated_compound_yields_only_complete_messages() {
    // The compound declares three messages of 2, 3 and 1 bytes, but only four bytes follow.
    let packet = b"\x07\x03\x00\x02\x00\x03\x00\x01\x08a\x08b";
    let messages = open(plain_config(), packet).unwrap();
    assert_eq!(messages, [b"\x08a"]);
    assert_eq!(count_truncated(packet), 2);
    for packet in [&b"\x07"[..], b"\x07\x01", b"\x07\x02\x00\x00\x00"] {
        assert!(matches!(
            open(plain_config(), packet),
            Err(PacketError::Truncated)
        ));
    }
    let empty_compound = b"\x07\x00";
    assert!(open(plain_config(), empty_compound).unwrap().is_empty());
    assert_eq!(count_truncated(empty_compound), 0);
}

#[test]
fn invalid_checksum_and_empty_packet_are_rejected() {
    let mut packet = seal(plain_config(), &[b"\x08hello"]).remove(0);
    // Flip a bit in the message.
    packet[CHECKSUM_HEADER_BYTES + 2] ^= 1;
    assert!(matches!(
        open(plain_config(), &packet),
        Err(PacketError::ChecksumMismatch { .. })
    ));
    // Too short for a checksum, so it is decoded as a message of an invalid type.
    assert_eq!(
        open(plain_config(), b"\x0c\0\0\0").unwrap(),
        [b"\x0c\0\0\0"]
    );
    assert!(matches!(
        open(plain_config(), b"\x0c\0\0\0\0"),
        Err(PacketError::Empty)
    ));
    assert!(matches!(open(plain_config(), b""), Err(PacketError::Empty)));
}

#[test]
fn encrypted_node_rejects_plaintext_and_unknown_keys() {
    let [packet] = &seal(encrypted_config(), &[b"\x08hello"])[..] else {
        panic!("expected exactly one packet");
    };
    // Encryption version 1, with 29 bytes of overhead (version, nonce and tag), the checksum header
    // and the 6-byte message.
    assert_eq!(
        (packet[0], packet.len()),
        (1, 29 + CHECKSUM_HEADER_BYTES + 6)
    );
    assert_eq!(open(encrypted_config(), packet).unwrap(), [b"\x08hello"]);
    assert!(
        rejection_message(encrypted_config(), b"\x08hello")
            .contains("Unsupported encryption version 8")
    );
    assert!(rejection_message(encrypted_config(), b"").contains("Cannot decrypt empty payload"));
    let other_key_config = EnvelopeConfig {
        keyring: keyring(2),
        ..plain_config()
    };
    assert!(rejection_message(other_key_config, packet).contains("No installed keys"));
    // A node without keys takes the ciphertext for a message, and rejects it only when it decodes
    // that message.
    assert_eq!(open(plain_config(), packet).unwrap(), [&packet[..]]);
}

#[test]
fn verify_options_allow_migration_to_encryption() {
    let accepts_plaintext = EnvelopeConfig {
        verify_incoming: false,
        ..encrypted_config()
    };
    assert_eq!(
        open(accepts_plaintext.clone(), b"\x08a").unwrap(),
        [b"\x08a"]
    );
    let sealed = seal(encrypted_config(), &[b"\x08a"]).remove(0);
    assert_eq!(open(accepts_plaintext, &sealed).unwrap(), [b"\x08a"]);
    let sends_plaintext = EnvelopeConfig {
        verify_outgoing: false,
        ..encrypted_config()
    };
    assert_eq!(
        seal(sends_plaintext, &[b"\x08a"]),
        seal(plain_config(), &[b"\x08a"])
    );
}

#[test]
fn label_must_be_well_formed_and_match() {
    for config in [plain_config(), encrypted_config()] {
        let blue_config = with_label("blue", config.clone());
        let packet = seal(blue_config.clone(), &[b"\x08a"]).remove(0);
        assert_eq!(packet[..6], *b"\xf4\x04blue");
        assert_eq!(open(blue_config.clone(), &packet).unwrap(), [b"\x08a"]);
        for other_config in [config.clone(), with_label("red", config.clone())] {
            assert!(
                rejection_message(other_config, &packet).contains("unacceptable label \"blue\"")
            );
        }
        let unlabeled = seal(config.clone(), &[b"\x08a"]).remove(0);
        assert!(
            rejection_message(blue_config.clone(), &unlabeled).contains("unacceptable label \"\"")
        );
        let behind_proxy = EnvelopeConfig {
            skip_inbound_label_check: true,
            ..blue_config
        };
        assert!(rejection_message(behind_proxy.clone(), &packet).contains("double label"));
        // The proxy has removed the six-byte label header. The authentication tag still covers the
        // label.
        assert!(open(behind_proxy, &packet[6..]).is_ok());
    }
    assert!(rejection_message(plain_config(), b"\xf4").contains("truncated"));
    assert!(rejection_message(plain_config(), b"\xf4\x02a").contains("truncated"));
    assert!(rejection_message(plain_config(), b"\xf4\x00a").contains("cannot be empty"));
    assert!(ClusterLabel::new(&"x".repeat(256)).is_err());
}

#[test]
fn oversized_or_empty_decompression_is_rejected() {
    let bomb = compress(
        &vec![MessageType::User as u8; DECOMPRESSED_BYTES_MAX + 1],
        false,
    )
    .unwrap();
    assert!(rejection_message(plain_config(), &bomb).contains("larger than limit (65536)"));
    // A compressed message whose LZW data consists of only the clear code and the end code.
    let empty = b"\x09\x82\xa4Algo\x00\xa3Buf\xa3\x00\x03\x02";
    assert!(rejection_message(plain_config(), empty).contains("decompressed message is empty"));
}

/// Everything that a packet yields once all levels of nesting are unpacked.
#[derive(Default)]
struct UnpackedPacket {
    messages: Vec<Vec<u8>>,
    errors: Vec<String>,
}

fn open_nested(packet: &[u8]) -> UnpackedPacket {
    fn unpack(
        messages: PacketMessages<'_>,
        nesting: &mut NestingBudget,
        unpacked: &mut UnpackedPacket,
    ) {
        for message in messages {
            let mut buffer = Vec::new();
            match nesting.enter(message, &mut buffer) {
                Ok(None) => unpacked.messages.push(message.to_vec()),
                Ok(Some(inner)) => {
                    unpack(inner, nesting, unpacked);
                    nesting.leave();
                }
                Err(error) => unpacked.errors.push(error.to_string()),
            }
        }
    }
    let mut scratch = PacketScratch::default();
    let envelope = EnvelopeCodec::new(plain_config());
    let messages = envelope.open_packet(packet, &mut scratch).unwrap();
    let mut unpacked = UnpackedPacket::default();
    unpack(messages, &mut NestingBudget::default(), &mut unpacked);
    unpacked
}

#[test]
fn nested_compounds_and_compression_are_decoded() {
    let long_message = [&b"\x08"[..], &[b'x'; 300]].concat();
    let inner = encode_compound(&[&long_message[..], b"\x08a"]);
    let middle = encode_compound(&[
        &compress(&inner, false).unwrap()[..],
        &long_message,
        b"\x07",
    ]);
    let outer = compress(&middle, false).unwrap();
    let packet = encode_compound(&[&outer[..], b"\x08c"]);
    let UnpackedPacket { messages, errors } = open_nested(&packet);
    assert_eq!(
        messages,
        [
            long_message.clone(),
            b"\x08a".to_vec(),
            long_message,
            b"\x08c".to_vec(),
        ]
    );
    assert_eq!(
        errors,
        ["Failed to decode compound request: it is truncated"]
    );
}

#[test]
fn nesting_is_bounded_in_depth_and_bytes() {
    let mut nested = b"\x08x".to_vec();
    let mut unpacked_by_depth = Vec::new();
    for _ in 0..8 {
        nested = encode_compound(&[nested]);
        unpacked_by_depth.push(open_nested(&nested));
    }
    // The outermost compound does not count toward the depth, so the index equals the depth.
    let at_limit = &unpacked_by_depth[NESTING_DEPTH_MAX];
    assert_eq!(at_limit.messages, [b"\x08x"]);
    assert!(at_limit.errors.is_empty());
    let too_deep = &unpacked_by_depth[NESTING_DEPTH_MAX + 1];
    assert!(too_deep.messages.is_empty());
    assert_eq!(
        too_deep.errors,
        ["messages are nested more than 4 levels deep"]
    );
    // Each of the 100 messages expands to the byte limit of the whole packet, so only the first is
    // decoded.
    let bomb = compress(
        &vec![MessageType::User as u8; DECOMPRESSED_BYTES_MAX],
        false,
    )
    .unwrap();
    let packet = encode_compound(&vec![bomb; 100]);
    assert!(packet.len() < PACKET_BYTES_MAX);
    let UnpackedPacket { messages, errors } = open_nested(&packet);
    assert_eq!(messages.concat().len(), DECOMPRESSED_BYTES_MAX);
    assert_eq!(messages.len() + errors.len(), 100);
}

fn any_config() -> impl Strategy<Value = EnvelopeConfig> {
    let labels = prop_oneof![Just(String::new()), "[a-z]{1,20}", Just("l".repeat(255))];
    (
        labels,
        any::<bool>(),
        any::<bool>(),
        any::<bool>(),
        any::<bool>(),
    )
        .prop_map(
            |(label, is_encrypted, compress, is_padded, verify_outgoing)| EnvelopeConfig {
                label: ClusterLabel::new(&label).unwrap(),
                keyring: if is_encrypted { keyring(1) } else { None },
                encryption: if is_padded {
                    EncryptionVersion::Padded
                } else {
                    EncryptionVersion::Unpadded
                },
                compress,
                packet_bytes: DEFAULT_PACKET_BYTES,
                verify_incoming: verify_outgoing,
                verify_outgoing,
                skip_inbound_label_check: false,
            },
        )
}

proptest! {
    #[test]
    fn sealed_packets_round_trip(
        config in any_config(),
        // Only four distinct byte values, so that longer packets are compressible.
        messages in proptest::collection::vec(proptest::collection::vec(8u8..12, 0..40), 1..300),
        protocol_max in 0u8..6,
    ) {
        // Prefix the user message type, because an empty message cannot be decoded and a single
        // message must not look like a compound.
        let messages: Vec<Vec<u8>> = messages.into_iter().map(|message| [vec![MessageType::User as u8], message].concat()).collect();
        let envelope = EnvelopeCodec::new(config);
        let mut packets = Vec::new();
        let mut rng = StdRng::seed_from_u64(1);
        envelope.seal_packets(&messages, protocol_max, &mut rng, |packet| packets.push(packet)).unwrap();
        let mut scratch = PacketScratch::default();
        let mut opened = Vec::new();
        for packet in &packets {
            let decoded = envelope.open_packet(packet, &mut scratch).unwrap();
            prop_assert_eq!(decoded.truncated_count, 0);
            opened.extend(decoded.map(<[u8]>::to_vec));
        }
        prop_assert_eq!(opened, messages);
    }

    #[test]
    fn full_packet_stays_within_configured_size(config in any_config(), seed in any::<u64>()) {
        let envelope = EnvelopeCodec::new(config);
        let mut rng = StdRng::seed_from_u64(seed);
        let mut remaining_bytes = envelope.payload_bytes_max();
        let mut messages = Vec::new();
        while remaining_bytes > COMPOUND_ENTRY_BYTES {
            let mut message = vec![0; (remaining_bytes - COMPOUND_ENTRY_BYTES).min(97)];
            rng.fill_bytes(&mut message);
            remaining_bytes -= message.len() + COMPOUND_ENTRY_BYTES;
            messages.push(message);
        }
        let mut packet_lens = Vec::new();
        envelope.seal_packets(&messages, RECEIVER_PROTOCOL_MAX, &mut rng, |packet| packet_lens.push(packet.len())).unwrap();
        prop_assert_eq!(packet_lens.len(), 1);
        prop_assert!(packet_lens[0] <= DEFAULT_PACKET_BYTES);
    }
}
