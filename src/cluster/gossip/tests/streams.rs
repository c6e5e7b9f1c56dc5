//! Tests of compression, offloaded encryption, deadlines and memory limits of streams.
//!
//! A stream is *shed* when the node closes it to stay within the memory budget.

use super::stream_helpers::{
    accept_stream, alive_node, decode_stream, receive_bytes, sealed_push_pull, written_bytes,
};
use super::*;
use crate::cluster::gossip::codec::keyring::{EncryptionKey, Keyring};
use crate::cluster::gossip::codec::stream::{
    StreamMessage, StreamRole, encode_push_pull, encode_sync_message,
};
use crate::model::{ComputeTask, MemoryBudget};
use crate::util::time_slice::{Clock, slow_clock};

const KIB: usize = 1024;
/// A memory budget small enough that a few large streams exceed it.
const LOW_MEMORY_BYTES: usize = 8 * KIB * KIB;

fn low_memory_fixture() -> Fixture {
    Fixture::with_config(|config| config.memory_budget = MemoryBudget::new(LOW_MEMORY_BYTES))
}

/// Encodes an uncompressed join request with a user state of `user_state_len` bytes.
fn join_request(user_state_len: usize) -> Vec<u8> {
    let mut message = Vec::new();
    let nodes = [alive_node("n9", 9)].into_iter();
    encode_push_pull(true, nodes, &vec![7; user_state_len], &mut message);
    message
}

/// Runs pending work, and returns whether the node has accepted the push/pull on `stream` and is
/// ready to respond.
fn try_accept_push_pull(fixture: &mut Fixture, stream: StreamId) -> bool {
    fixture.advance(Duration::ZERO);
    let events = fixture.drain_events();
    events.contains(&GossipEvent::LocalStateRequested(stream))
}

#[test]
fn large_state_is_compressed_incrementally_before_stream_closes() {
    let mut fixture = Fixture::new();
    let request = sealed_push_pull(&fixture, StreamRole::Initiator, false, &[]);
    let stream = accept_stream(&mut fixture, 0);
    receive_bytes(&mut fixture, stream, &request);
    let user_state = b"deploy v1.2.3 ".repeat(5000);
    fixture.gossip.set_clock(Clock::Real(slow_clock));
    fixture.gossip.send_state(fixture.now, stream, &user_state);
    // With the slow clock, each iteration compresses one 16 KiB chunk, so the 70,000 bytes take
    // five iterations.
    for _ in 0..4 {
        fixture.gossip.handle_timeout(fixture.now);
        assert_eq!(fixture.drain_commands(), []);
        assert_eq!(fixture.gossip.poll_timeout(), Some(fixture.now));
    }
    fixture.gossip.handle_timeout(fixture.now);
    let commands = fixture.drain_commands();
    assert_eq!(commands.last(), Some(&NetworkCommand::Close { stream }));
    let sent_bytes = written_bytes(&commands, stream);
    assert!(
        sent_bytes.len() < user_state.len() / 10,
        "{}",
        sent_bytes.len()
    );
    let StreamMessage::PushPull(sent_state) =
        decode_stream(&fixture, StreamRole::Acceptor, &sent_bytes)
    else {
        panic!("expected a push/pull");
    };
    assert_eq!(sent_state.user_state(), user_state);
}

#[test]
fn large_sync_message_waits_for_compression_only_on_a_slow_link() {
    let response = b"deploy v1.2.3 ".repeat(5000);
    let wan_with_high_rate = Timing {
        broadcast_rate: Timing::LAN.broadcast_rate,
        ..Timing::WAN
    };
    for (timing, is_compressed) in [
        (Timing::LAN, false),
        (Timing::WAN, true),
        (wan_with_high_rate, true),
    ] {
        let mut fixture = Fixture::with_config(|config| config.timing = timing);
        let stream = accept_stream(&mut fixture, 0);
        receive_bytes(&mut fixture, stream, &encode_sync_message(b"sync"));
        fixture
            .gossip
            .write_sync_message(fixture.now, stream, &response);
        let immediate_len = written_bytes(&fixture.drain_commands(), stream).len();
        fixture.advance(Duration::ZERO);
        let later_len = written_bytes(&fixture.drain_commands(), stream).len();
        if is_compressed {
            assert_eq!(immediate_len, 0);
            assert!((1..response.len() / 10).contains(&later_len), "{later_len}");
        } else {
            assert!(immediate_len > response.len(), "{immediate_len}");
        }
    }
}

#[test]
fn slow_stream_outlives_timeout_only_above_minimum_rate() {
    for (bytes_per_second, should_complete) in [(2 * KIB, true), (KIB / 4, false)] {
        let mut fixture = Fixture::new();
        let stream = accept_stream(&mut fixture, 0);
        for chunk in join_request(60 * KIB).chunks(bytes_per_second) {
            fixture.advance(Duration::from_secs(1));
            receive_bytes(&mut fixture, stream, chunk);
        }
        assert_eq!(try_accept_push_pull(&mut fixture, stream), should_complete);
    }
}

#[test]
fn incomplete_streams_are_shed_for_smaller_stream() {
    let mut fixture = low_memory_fixture();
    let bytes_max = fixture.gossip.memory_budget().received_stream_bytes_max();
    let request = join_request(bytes_max / 4);
    for index in 0..10 {
        let stream = accept_stream(&mut fixture, index);
        for chunk in request[..bytes_max / 4 - 100].chunks(32 * KIB) {
            receive_bytes(&mut fixture, stream, chunk);
            assert!(fixture.gossip.buffered_bytes() <= bytes_max);
        }
    }
    // Only four of the ten streams fit into the limit.
    assert_eq!(fixture.gossip.stats().streams_shed, 6);
    let stream = accept_stream(&mut fixture, 10);
    for chunk in join_request(40 * KIB).chunks(8 * KIB) {
        receive_bytes(&mut fixture, stream, chunk);
    }
    assert!(try_accept_push_pull(&mut fixture, stream));
}

#[test]
fn requests_awaiting_response_are_bounded() {
    let mut fixture = low_memory_fixture();
    let request = join_request(50 * KIB);
    for index in 0..30 {
        let stream = accept_stream(&mut fixture, index);
        receive_bytes(&mut fixture, stream, &request);
    }
    assert!(
        fixture.gossip.buffered_bytes()
            <= fixture.gossip.memory_budget().received_stream_bytes_max()
    );
    // Only 20 of the 30 requests fit into the memory budget.
    assert_eq!(fixture.gossip.stats().streams_shed, 10);
}

#[test]
fn oversized_state_is_rejected_by_declared_length() {
    let mut fixture = low_memory_fixture();
    let request = join_request(fixture.gossip.memory_budget().stream_message_bytes_max() + 1);
    let stream = accept_stream(&mut fixture, 0);
    receive_bytes(&mut fixture, stream, &request[..KIB]);
    assert_eq!(fixture.gossip.stats().streams_failed, 1);
    assert_eq!(fixture.gossip.buffered_bytes(), 0);
}

#[test]
fn stalled_readers_are_shed_for_new_requests() {
    let mut fixture = Fixture::with_config(|config| {
        config.memory_budget = MemoryBudget::MIN;
        config.envelope.compress = false;
    });
    let bytes_max = fixture.gossip.memory_budget().unsent_stream_bytes_max();
    let request = sealed_push_pull(&fixture, StreamRole::Initiator, false, &[]);
    let user_state = vec![7; bytes_max / 4];
    // The first peer is merely slow. All other requests come from one host, which never reads.
    let slow_stream = StreamId::inbound(0);
    for index in 0..20 {
        let stream = StreamId::inbound(index);
        let from = if index == 0 { addr(50) } else { addr(51) };
        fixture.handle_network(NetworkEvent::Accepted { stream, from });
        receive_bytes(&mut fixture, stream, &request);
        assert!(try_accept_push_pull(&mut fixture, stream), "{index}");
        fixture.gossip.send_state(fixture.now, stream, &user_state);
        assert!(fixture.gossip.unsent_bytes() <= bytes_max + 2 * user_state.len());
        fixture.advance(Duration::from_millis(10));
    }
    assert_eq!(fixture.gossip.stats().streams_shed, 16);
    let slow_stream_reset = NetworkCommand::Reset {
        stream: slow_stream,
    };
    assert!(!fixture.drain_commands().contains(&slow_stream_reset));
    // Unread responses time out after at most 60 seconds of drain time plus the stream timeout.
    fixture.advance(Duration::from_secs(71));
    assert_eq!(fixture.gossip.unsent_bytes(), 0);
}

#[test]
fn stalled_readers_are_evicted_at_stream_limit() {
    let mut fixture = low_memory_fixture();
    let request = sealed_push_pull(&fixture, StreamRole::Initiator, false, &[]);
    for index in 0..200 {
        let stream = accept_stream(&mut fixture, index);
        receive_bytes(&mut fixture, stream, &request);
        assert!(try_accept_push_pull(&mut fixture, stream), "{index}");
        fixture.gossip.send_state(fixture.now, stream, b"state");
        fixture.advance(Duration::from_millis(10));
    }
    assert!(fixture.gossip.stats().streams_refused > 100);
}

#[test]
fn flood_of_syncs_leaves_room_for_join() {
    let mut fixture = low_memory_fixture();
    let response = vec![7; fixture.gossip.memory_budget().unsent_stream_bytes_max() / 4];
    // The requests arrive in one event loop iteration, so all responses are still being compressed.
    for index in 0..10 {
        let stream = accept_stream(&mut fixture, index);
        receive_bytes(&mut fixture, stream, &encode_sync_message(b"sync"));
        if !fixture.drain_events().is_empty() {
            let now = fixture.now;
            fixture.gossip.write_sync_message(now, stream, &response);
        }
    }
    assert_eq!(fixture.gossip.stats().streams_failed, 8);
    let stream = accept_stream(&mut fixture, 10);
    receive_bytes(&mut fixture, stream, &join_request(0));
    assert!(try_accept_push_pull(&mut fixture, stream));
}

/// Creates a node with a small memory budget and two keys, of which `key(1)` is the primary key.
/// The tests forge messages with `key(9)`, which is not installed.
fn encrypted_fixture() -> Fixture {
    Fixture::with_config(|config| {
        let mut keyring = Keyring::new(key(1));
        keyring.install(key(2)).unwrap();
        config.memory_budget = MemoryBudget::new(LOW_MEMORY_BYTES);
        config.envelope.keyring = Some(keyring);
        config.envelope.compress = false;
    })
}

fn key(byte: u8) -> EncryptionKey {
    EncryptionKey::new(&[byte; 16]).unwrap()
}

fn encrypted_join_request(key: EncryptionKey, user_state_len: usize) -> Vec<u8> {
    let envelope = EnvelopeCodec::new(EnvelopeConfig {
        keyring: Some(Keyring::new(key)),
        compress: false,
        ..EnvelopeConfig::default()
    });
    envelope.seal_stream(
        StreamRole::Initiator,
        join_request(user_state_len),
        &mut StdRng::seed_from_u64(1),
    )
}

/// Drains the network commands, and returns the compute task among them. Asserts that there is at
/// most one.
fn drain_compute_task(fixture: &mut Fixture) -> Option<ComputeTask> {
    let mut tasks = fixture
        .drain_commands()
        .into_iter()
        .filter_map(|command| match command {
            NetworkCommand::Compute(task) => Some(task),
            _ => None,
        });
    let task = tasks.next();
    assert_eq!(tasks.next(), None, "only one task runs at a time");
    task
}

#[test]
fn large_messages_are_decrypted_and_encrypted_by_driver() {
    let mut fixture = encrypted_fixture();
    let stream = accept_stream(&mut fixture, 0);
    receive_bytes(
        &mut fixture,
        stream,
        &encrypted_join_request(key(2), 200 * KIB),
    );
    // The primary key fails, so the decryption takes two tasks.
    for _ in 0..2 {
        assert!(!try_accept_push_pull(&mut fixture, stream));
        assert!(fixture.gossip.poll_timeout() > Some(fixture.now));
        let task = drain_compute_task(&mut fixture).unwrap();
        fixture.handle_network(NetworkEvent::Computed(task.run()));
    }
    assert!(try_accept_push_pull(&mut fixture, stream));

    let user_state = vec![7; 100 * KIB];
    fixture.gossip.send_state(fixture.now, stream, &user_state);
    let [NetworkCommand::Compute(task)] = &fixture.drain_commands()[..] else {
        panic!("the stream must stay open until its message is encrypted");
    };
    assert!(fixture.gossip.unsent_bytes() > user_state.len());
    fixture.handle_network(NetworkEvent::Computed(task.clone().run()));
    let commands = fixture.drain_commands();
    assert_eq!(commands.last(), Some(&NetworkCommand::Close { stream }));
    assert!(written_bytes(&commands, stream).len() > user_state.len());
}

#[test]
fn message_is_delivered_if_stream_closes_during_decryption() {
    let mut fixture = encrypted_fixture();
    let stream = accept_stream(&mut fixture, 0);
    receive_bytes(
        &mut fixture,
        stream,
        &encrypted_join_request(key(1), 200 * KIB),
    );
    let task = drain_compute_task(&mut fixture).unwrap();
    fixture.handle_network(NetworkEvent::Closed {
        stream,
        error: None,
    });
    fixture.handle_network(NetworkEvent::Computed(task.run()));
    assert!(try_accept_push_pull(&mut fixture, stream));
}

#[test]
fn streams_awaiting_decryption_count_against_budget() {
    let mut fixture = encrypted_fixture();
    let bytes_max = fixture.gossip.memory_budget().received_stream_bytes_max();
    let forged_request = encrypted_join_request(key(9), bytes_max / 4);
    for index in 0..10 {
        let stream = accept_stream(&mut fixture, index);
        receive_bytes(&mut fixture, stream, &forged_request);
    }
    // Each request takes slightly more than a quarter of the limit, so only three of the ten fit.
    assert_eq!(fixture.gossip.stats().streams_shed, 7);
    let task = drain_compute_task(&mut fixture).unwrap();
    assert_eq!(fixture.gossip.buffered_bytes(), 3 * forged_request.len());
    // The task's output is discarded, because all streams have timed out.
    fixture.advance(Duration::from_secs(3600));
    fixture.handle_network(NetworkEvent::Computed(task.run()));
    assert_eq!(
        (
            fixture.gossip.buffered_bytes(),
            drain_compute_task(&mut fixture)
        ),
        (0, None)
    );
}

#[test]
fn largest_stream_is_shed_even_during_decryption() {
    let mut fixture = encrypted_fixture();
    let bytes_max = fixture.gossip.memory_budget().received_stream_bytes_max();
    let [forged_stream, valid_streams @ ..] =
        [0, 1, 2].map(|index| accept_stream(&mut fixture, index));
    let forged_request = encrypted_join_request(key(9), bytes_max * 45 / 100);
    receive_bytes(&mut fixture, forged_stream, &forged_request);
    let forged_task = drain_compute_task(&mut fixture).unwrap();
    // The valid requests exceed the limit only together with the forged one.
    let valid_request = encrypted_join_request(key(1), bytes_max * 30 / 100);
    for stream in valid_streams {
        receive_bytes(&mut fixture, stream, &valid_request);
    }
    let commands = fixture.drain_commands();
    assert_eq!(
        commands.last(),
        Some(&NetworkCommand::Close {
            stream: forged_stream
        })
    );
    assert_eq!(fixture.gossip.stats().streams_shed, 1);

    fixture.handle_network(NetworkEvent::Computed(forged_task.run()));
    let task = drain_compute_task(&mut fixture).unwrap();
    fixture.handle_network(NetworkEvent::Computed(task.run()));
    assert!(try_accept_push_pull(&mut fixture, valid_streams[0]));
}

#[test]
fn undecryptable_stream_yields_after_each_key() {
    let mut fixture = encrypted_fixture();
    let [forged_stream, valid_stream] = [0, 1].map(|index| accept_stream(&mut fixture, index));
    receive_bytes(
        &mut fixture,
        forged_stream,
        &encrypted_join_request(key(9), 200 * KIB),
    );
    receive_bytes(
        &mut fixture,
        valid_stream,
        &encrypted_join_request(key(1), 200 * KIB),
    );
    for _ in 0..2 {
        let task = drain_compute_task(&mut fixture).unwrap();
        fixture.handle_network(NetworkEvent::Computed(task.run()));
    }
    assert!(try_accept_push_pull(&mut fixture, valid_stream));
    assert_eq!(fixture.gossip.stats().stream_decrypt_errors, 0);
    let task = drain_compute_task(&mut fixture).unwrap();
    fixture.handle_network(NetworkEvent::Computed(task.run()));
    assert_eq!(fixture.gossip.stats().stream_decrypt_errors, 1);
}
