use proptest::prelude::*;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::super::envelope::{EnvelopeConfig, Label, compress};
use super::super::keyring::{Key, Keyring};
use super::super::message::{Ack, Claim, MESSAGE_BYTES_MAX, NodeState, Ping, Versions};
use super::*;
use crate::util::msgpack::RawWriter;

fn plain() -> EnvelopeConfig {
    EnvelopeConfig {
        compress: false,
        ..EnvelopeConfig::default()
    }
}

fn encrypted() -> EnvelopeConfig {
    EnvelopeConfig {
        keyring: Some(Keyring::new(Key::new(&[1; 16]).unwrap())),
        ..plain()
    }
}

fn seal(config: EnvelopeConfig, speaker: StreamEnd, message: &[u8]) -> Vec<u8> {
    Envelope::new(config).seal_stream(speaker, message, &mut StdRng::seed_from_u64(1))
}

/// Decodes a whole stream.
fn read(
    config: EnvelopeConfig,
    speaker: StreamEnd,
    bytes: &[u8],
) -> Result<Option<StreamMessage>, StreamError> {
    let mut reader = StreamReader::new(speaker);
    let message = reader.handle_received(&Envelope::new(config), bytes)?;
    if message.is_none() && !reader.bytes.is_empty() {
        return Err(StreamError::Truncated);
    }
    Ok(message)
}

fn read_accepted(config: EnvelopeConfig, bytes: &[u8]) -> Result<StreamMessage, StreamError> {
    read(config, StreamEnd::Opener, bytes).map(|message| message.expect("a message"))
}

/// The error text.
fn refusal(config: EnvelopeConfig, bytes: &[u8]) -> String {
    read_accepted(config, bytes).unwrap_err().to_string()
}

fn node(name: &str) -> Claim<'_> {
    Claim {
        node: name.into(),
        addr: Some([10, 0, 0, 1].into()),
        port: 7946,
        meta: b"\xff\x80",
        incarnation: 300,
        state: NodeState::Left,
        versions: Some(Versions::CURRENT),
        ..Claim::default()
    }
}

fn push_pull(names: &[&str], user_state: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    let nodes = names.iter().map(|name| node(name));
    encode_push_pull(true, nodes, user_state, &mut out);
    out
}

fn ping() -> Vec<u8> {
    Message::Ping(Ping {
        seq: 77,
        node: "n1".into(),
        ..Ping::default()
    })
    .to_bytes()
}

#[test]
fn push_pull_yields_nodes_lazily() {
    let bytes = push_pull(&["a", "b", "c"], b"state");
    let StreamMessage::PushPull(mut push_pull) = read_accepted(plain(), &bytes).unwrap() else {
        panic!("no push/pull");
    };
    assert!(push_pull.is_join());
    let names: Vec<_> = push_pull.nodes().map(|node| node.unwrap().node).collect();
    assert_eq!(names, ["a", "b", "c"]);
    assert_eq!(push_pull.next_node().unwrap().unwrap(), node("a"));
    assert_eq!(push_pull.next_node().unwrap().unwrap(), node("b"));
    assert_eq!((push_pull.nodes_left(), push_pull.nodes().count()), (1, 1));
    assert_eq!(push_pull.next_node().unwrap().unwrap(), node("c"));
    assert!(push_pull.next_node().is_none());
    push_pull.rewind();
    assert_eq!(push_pull.next_node().unwrap().unwrap(), node("a"));
    assert_eq!(push_pull.user_state(), b"state");
    assert_eq!(push_pull.into_user_state(), b"state");
}

#[test]
fn malformed_node_does_not_affect_other_nodes() {
    let mut bytes = Vec::new();
    let header = PushPullHeader {
        nodes: 4,
        ..PushPullHeader::default()
    };
    header.encode(&mut bytes);
    node("a").encode_listed(&mut bytes);
    RawWriter(&mut bytes).map(1).word("State").uint(9);
    let long = vec![0; MESSAGE_BYTES_MAX];
    RawWriter(&mut bytes).map(1).word("Meta").bytes(&long);
    node("c").encode_listed(&mut bytes);
    let StreamMessage::PushPull(mut push_pull) = read_accepted(plain(), &bytes).unwrap() else {
        panic!("no push/pull");
    };
    assert!(push_pull.next_node().unwrap().is_ok());
    let error = push_pull.next_node().unwrap().unwrap_err();
    assert!(error.to_string().contains("State is 9"), "{error}");
    let error = push_pull.next_node().unwrap().unwrap_err();
    assert!(matches!(error, WireError::TooLong(4105)), "{error}");
    assert_eq!(push_pull.next_node().unwrap().unwrap().node, "c");
    assert!(push_pull.user_state().is_empty());
}

#[test]
fn stream_message_types_decode() {
    let mut user = Vec::new();
    encode_user(b"hello", &mut user);
    assert!(matches!(
        read_accepted(plain(), &user).unwrap(),
        StreamMessage::User(bytes) if bytes == b"hello"
    ));
    assert!(matches!(
        read_accepted(plain(), &ping()).unwrap(),
        StreamMessage::Ping { seq: 77, node } if node == "n1"
    ));
    let ack = Message::Ack(Ack::new(9, b""));
    assert!(matches!(
        read_accepted(plain(), &ack.to_bytes()).unwrap(),
        StreamMessage::Ack { seq: 9, .. }
    ));
    let mut error = Vec::new();
    let message = ErrorMessage { error: "no".into() };
    message.encode(&mut error);
    assert!(matches!(
        read_accepted(plain(), &error).unwrap(),
        StreamMessage::Error(text) if text == "no"
    ));
    let suspect = Message::Claim(Claim::suspect("", 0, "")).to_bytes();
    assert!(refusal(plain(), &suspect).contains("type 3 is not expected"));
    assert!(refusal(plain(), b"\xfe").contains("type 254 is not expected"));
}

#[test]
fn stream_encryption_must_match_configuration() {
    let bytes = seal(encrypted(), StreamEnd::Opener, &ping());
    assert_eq!(bytes[0], 10);
    assert!(read_accepted(encrypted(), &bytes).is_ok());
    assert_eq!(
        refusal(plain(), &bytes),
        "Remote state is encrypted and encryption is not configured"
    );
    assert_eq!(
        refusal(encrypted(), &ping()),
        "Encryption is configured but remote state is not encrypted"
    );
    let lenient = EnvelopeConfig {
        verify_incoming: false,
        ..encrypted()
    };
    assert!(read_accepted(lenient.clone(), &ping()).is_ok());
    assert!(read_accepted(lenient, &bytes).is_ok());
    let mut damaged = bytes.clone();
    damaged[20] ^= 1;
    assert!(refusal(encrypted(), &damaged).contains("No installed keys"));
    // The tag covers the length, so an additional byte is not just appended.
    let mut longer = bytes;
    longer[4] += 1;
    longer.push(0);
    assert!(refusal(encrypted(), &longer).contains("No installed keys"));
    let nothing = seal(encrypted(), StreamEnd::Opener, b"");
    assert!(refusal(encrypted(), &nothing).contains("the message is truncated"));
}

#[test]
fn only_initiator_sends_label() {
    for config in [plain(), encrypted()] {
        let blue = EnvelopeConfig {
            label: Label::new("blue").unwrap(),
            ..config.clone()
        };
        let request = seal(blue.clone(), StreamEnd::Opener, &ping());
        assert_eq!(request[..6], *b"\xf4\x04blue");
        assert!(read_accepted(blue.clone(), &request).is_ok());
        assert!(refusal(config.clone(), &request).contains("unacceptable label \"blue\""));
        let unlabeled = seal(config, StreamEnd::Opener, &ping());
        assert!(refusal(blue.clone(), &unlabeled).contains("unacceptable label \"\""));
        let answer = seal(blue.clone(), StreamEnd::Accepter, &ping());
        assert_eq!(answer, request[6..]);
        let read = read(blue, StreamEnd::Accepter, &answer).unwrap();
        assert!(matches!(read, Some(StreamMessage::Ping { .. })));
    }
}

#[test]
fn empty_stream_is_valid_but_truncated_message_is_not() {
    assert!(matches!(read(plain(), StreamEnd::Opener, b""), Ok(None)));
    let whole = push_pull(&["a"], b"state");
    for length in 1..whole.len() {
        let read = read(plain(), StreamEnd::Opener, &whole[..length]);
        assert!(matches!(read, Err(StreamError::Truncated)), "{length}");
        // A decrypted message cannot receive further bytes.
        let bytes = seal(encrypted(), StreamEnd::Opener, &whole[..length]);
        let mut reader = StreamReader::new(StreamEnd::Opener);
        let result = reader.handle_received(&Envelope::new(encrypted()), &bytes);
        assert!(matches!(result, Err(StreamError::Truncated)), "{length}");
    }
}

#[test]
fn declared_lengths_above_limits_are_rejected() {
    assert!(matches!(
        read_accepted(encrypted(), b"\x0a\x01\x40\x00\x01"),
        Err(StreamError::TooLarge(STATE_BYTES_MAX))
    ));
    let header = |nodes, user_state_len| {
        let mut out = Vec::new();
        let header = PushPullHeader {
            nodes,
            user_state_len,
            ..PushPullHeader::default()
        };
        header.encode(&mut out);
        out
    };
    assert!(matches!(
        read_accepted(plain(), &header(NODES_MAX + 1, 0)),
        Err(StreamError::TooManyNodes(1_048_577))
    ));
    assert!(matches!(
        read_accepted(plain(), &header(0, STATE_BYTES_MAX as u64 + 1)),
        Err(StreamError::TooLarge(STATE_BYTES_MAX))
    ));
    assert!(matches!(
        read_accepted(plain(), b"\x06\x81\xa5Nodes\xff"),
        Err(StreamError::Message(_))
    ));
    assert!(matches!(
        read_accepted(
            plain(),
            b"\x08\x81\xaaUserMsgLen\xcf\xff\xff\xff\xff\xff\xff\xff\xff"
        ),
        Err(StreamError::TooLarge(PACKET_BYTES_MAX))
    ));
    assert!(matches!(
        read_accepted(plain(), b"\x09\x81\xa3Buf\xdb\x7f\xff\xff\xff"),
        Err(StreamError::Frame(_))
    ));
    assert!(matches!(
        read_accepted(plain(), b"\x06\xdd\xff\xff\xff\xff"),
        Err(StreamError::Frame(_))
    ));
}

#[test]
fn endless_stream_hits_size_limit() {
    // Each node is valid, but all together are too large.
    let mut reader = StreamReader::new(StreamEnd::Opener);
    let envelope = Envelope::new(plain());
    let mut bytes = Vec::new();
    let header = PushPullHeader {
        nodes: NODES_MAX,
        ..PushPullHeader::default()
    };
    header.encode(&mut bytes);
    reader.handle_received(&envelope, &bytes).unwrap();
    let mut node = Vec::new();
    RawWriter(&mut node).map(1).word("Meta").bytes(&[0; 60_000]);
    let result = (0..NODES_MAX).find_map(|_| reader.handle_received(&envelope, &node).err());
    assert!(matches!(
        result,
        Some(StreamError::TooLarge(STREAM_BYTES_MAX))
    ));
}

#[test]
fn declared_lengths_do_not_allocate() {
    let mut reader = StreamReader::new(StreamEnd::Opener);
    let mut bytes = Vec::new();
    let header = PushPullHeader {
        nodes: NODES_MAX,
        user_state_len: STATE_BYTES_MAX as u64,
        join: true,
        ..PushPullHeader::default()
    };
    header.encode(&mut bytes);
    let result = reader.handle_received(&Envelope::new(plain()), &bytes);
    assert!(matches!(result, Ok(None)));
    assert!(reader.bytes.capacity() <= 2 * bytes.len());
    let mut reader = StreamReader::new(StreamEnd::Opener);
    let result = reader.handle_received(&Envelope::new(encrypted()), b"\x0a\x01\0\0\0rest");
    assert!(matches!(result, Ok(None)));
    assert!(reader.bytes.capacity() <= 64);
}

#[test]
fn nested_stream_compression_is_rejected() {
    let config = EnvelopeConfig::default();
    let message = push_pull(&["same"; 50], b"");
    let bytes = seal(config.clone(), StreamEnd::Opener, &message);
    assert!(bytes[0] == 9 && bytes.len() < message.len() / 4);
    let StreamMessage::PushPull(push_pull) = read_accepted(plain(), &bytes).unwrap() else {
        panic!("no push/pull");
    };
    assert_eq!(push_pull.nodes_left(), 50);
    let twice = seal(config, StreamEnd::Opener, &[9; 100]);
    assert!(refusal(plain(), &twice).contains("type 9 is not expected"));
}

/// Passes a whole stream to a reader. Returns the message and the number of calls that it took.
fn calls(config: EnvelopeConfig, bytes: &[u8]) -> (Result<StreamMessage, StreamError>, usize) {
    let envelope = Envelope::new(config);
    let mut reader = StreamReader::new(StreamEnd::Opener);
    let mut bytes = Some(bytes);
    for calls in 1.. {
        let before = reader.held();
        match reader.handle_received(&envelope, bytes.take().unwrap_or_default()) {
            Ok(Some(message)) => return (Ok(message), calls),
            Ok(None) => {}
            Err(error) => return (Err(error), calls),
        }
        if let Some(task) = reader.take_task() {
            reader.handle_task_output(task.run());
        }
        assert!(reader.is_busy());
        assert!(calls == 1 || reader.held() <= before + 4 * BYTES_PER_CALL);
    }
    unreachable!("it ends")
}

#[test]
fn large_message_is_decoded_incrementally() {
    let state = vec![7; 1_000_000];
    let message = push_pull(&["a"; 3_000], &state);
    let slices = message.len() / BYTES_PER_CALL;
    let (read, plain_calls) = calls(plain(), &message);
    assert!(matches!(read, Ok(StreamMessage::PushPull(_))));
    assert!(
        plain_calls >= (message.len() - state.len()) / BYTES_PER_CALL,
        "{plain_calls}"
    );
    let (read, calls_encrypted) =
        calls(encrypted(), &seal(encrypted(), StreamEnd::Opener, &message));
    assert!(matches!(read, Ok(StreamMessage::PushPull(_))));
    assert!(calls_encrypted >= plain_calls, "{calls_encrypted}");
    let bomb = compress(&message, false).unwrap();
    let (read, calls_compressed) = calls(plain(), &bomb);
    assert!(
        matches!(read, Ok(StreamMessage::PushPull(push_pull)) if push_pull.user_state() == state)
    );
    assert!(calls_compressed >= slices / 2, "{calls_compressed}");
}

#[test]
fn stream_decompression_bomb_is_sliced_and_bounded() {
    let bomb = compress(&vec![6; STREAM_BYTES_MAX + 1], false).unwrap();
    let (read, calls) = calls(plain(), &bomb);
    assert!(matches!(
        read,
        Err(StreamError::Decompress(DecompressError::TooLarge(
            STREAM_BYTES_MAX
        )))
    ));
    assert!(calls > STREAM_BYTES_MAX / BYTES_PER_CALL / 3, "{calls}");
}

#[test]
fn each_key_is_tried_in_a_separate_call() {
    let mut ring = Keyring::new(Key::new(&[9; 16]).unwrap());
    for byte in 10..30 {
        ring.install(Key::new(&[byte; 32]).unwrap()).unwrap();
    }
    let config = EnvelopeConfig {
        keyring: Some(ring),
        ..plain()
    };
    // A message just below the limit is decrypted directly, and a larger one by tasks, which take one more call to start.
    for (bytes, expected) in [(BYTES_PER_CALL - 200, 21), (500_000, 22)] {
        let bytes = seal(
            encrypted(),
            StreamEnd::Opener,
            &push_pull(&[], &vec![0; bytes]),
        );
        let (read, calls) = calls(config.clone(), &bytes);
        assert!(matches!(
            read,
            Err(StreamError::Decrypt(DecryptError::Keys))
        ));
        assert_eq!(calls, expected);
    }
}

#[test]
fn compressed_messages_are_small_maps_of_plain_values() {
    for body in [
        &b"\x09\xde\x00\x10"[..],
        b"\x09\x81\xa3Buf\x91\x00",
        b"\x09\x91\x00",
    ] {
        assert!(read(plain(), StreamEnd::Opener, body).is_err(), "{body:x?}");
    }
}

fn configs() -> impl Strategy<Value = EnvelopeConfig> {
    (any::<bool>(), any::<bool>(), any::<bool>()).prop_map(|(label, keys, compress)| {
        EnvelopeConfig {
            label: Label::new(if label { "blue" } else { "" }).unwrap(),
            compress,
            ..if keys { encrypted() } else { plain() }
        }
    })
}

proptest! {
    #[test]
    fn decoding_is_independent_of_chunk_boundaries(
        config in configs(),
        names in proptest::collection::vec("[a-z]{1,50}", 0..20),
        user_state in proptest::collection::vec(any::<u8>(), 0..500),
        cuts in proptest::collection::vec(any::<proptest::sample::Index>(), 0..8),
    ) {
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let envelope = Envelope::new(config);
        let message = push_pull(&names, &user_state);
        let bytes = envelope.seal_stream(StreamEnd::Opener, &message, &mut StdRng::seed_from_u64(1));
        let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(bytes.len())).collect();
        cuts.sort_unstable();
        let mut reader = StreamReader::new(StreamEnd::Opener);
        let mut at = 0;
        for cut in cuts {
            let early = reader.handle_received(&envelope, &bytes[at..cut]).unwrap();
            prop_assert!(early.is_none());
            at = cut;
        }
        let last = [&bytes[at..], b"more"].concat();
        let Some(StreamMessage::PushPull(push_pull)) = reader.handle_received(&envelope, &last).unwrap() else {
            panic!("no push/pull");
        };
        let read: Vec<_> = push_pull.nodes().map(|node| node.unwrap().node).collect();
        prop_assert_eq!(read, names);
        prop_assert_eq!(push_pull.user_state(), user_state);
        prop_assert!(reader.handle_received(&envelope, b"more").unwrap().is_none());
    }
}

#[test]
fn encryption_covers_the_label() {
    let labelled = |label: &str| EnvelopeConfig {
        label: Label::new(label).unwrap(),
        ..encrypted()
    };
    let mut bytes = seal(labelled("a"), StreamEnd::Opener, &ping());
    assert!(read_accepted(labelled("a"), &bytes).is_ok());
    // The label follows its type and its length.
    bytes[2] = b'b';
    let refused = read_accepted(labelled("b"), &bytes);
    assert!(
        matches!(refused, Err(StreamError::Decrypt(_))),
        "{refused:?}"
    );
}

#[test]
fn a_listed_node_is_found_without_decoding_the_others() {
    let name = |length: usize| "n".repeat(length);
    let nodes = [1, 31, 32, 128].map(|length| Claim {
        node: name(length).into(),
        ..Claim::default()
    });
    let mut state = Vec::new();
    encode_push_pull(false, nodes.into_iter(), name(7).as_bytes(), &mut state);
    let Ok(StreamMessage::PushPull(state)) = read_accepted(plain(), &state) else {
        panic!("no push/pull");
    };
    let lengths = [1, 2, 7, 30, 31, 32, 33, 127, 128];
    let listed = lengths.map(|length| state.lists(&name(length)));
    assert_eq!(
        listed,
        [true, false, false, false, true, true, false, false, true]
    );
}
