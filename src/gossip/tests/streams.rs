//! Compression, offloaded encryption, deadlines and memory limits of streams.

use super::exchanges::{accept, node, push_pull, read, receive, written};
use super::*;
use crate::gossip::codec::keyring::{Key, Keyring};
use crate::gossip::codec::stream::{StreamEnd, StreamMessage, encode_push_pull};
use crate::model::{MemoryBudget, Task};
use crate::util::work::{Clock, late};

const KIB: usize = 1024;

fn small_host() -> Scene {
    Scene::configured(|config| config.memory = MemoryBudget::new(8 * KIB * KIB))
}

/// An uncompressed join request with a user state of `bytes`.
fn join_request(bytes: usize) -> Vec<u8> {
    let mut message = Vec::new();
    let nodes = [node("n9", 9)].into_iter();
    encode_push_pull(true, nodes, &vec![7; bytes], &mut message);
    message
}

fn is_answered(scene: &mut Scene, stream: StreamId) -> bool {
    scene.wait(Duration::ZERO);
    let events = scene.events();
    events.contains(&GossipEvent::LocalStateRequested(stream))
}

#[test]
fn large_state_is_compressed_over_several_turns_before_the_stream_closes() {
    let mut scene = Scene::new();
    let request = push_pull(&scene, StreamEnd::Opener, false, &[]);
    let stream = accept(&mut scene, 0);
    receive(&mut scene, stream, &request);
    let state = b"deploy v1.2.3 ".repeat(5000);
    scene.gossip.set_clock(Clock::Real(late));
    scene.gossip.send_state(scene.now, stream, &state);
    for _ in 0..4 {
        scene.gossip.handle_timeout(scene.now);
        assert_eq!(scene.commands(), []);
        assert_eq!(scene.gossip.poll_timeout(), Some(scene.now));
    }
    scene.gossip.handle_timeout(scene.now);
    let commands = scene.commands();
    assert_eq!(commands.last(), Some(&NetworkCommand::Close { stream }));
    let sent = written(&commands, stream);
    assert!(sent.len() < state.len() / 10, "{}", sent.len());
    let StreamMessage::PushPull(sent) = read(&scene, StreamEnd::Accepter, &sent) else {
        panic!("expected a push/pull");
    };
    assert_eq!(sent.user_state(), state);
}

#[test]
fn slow_stream_outlives_the_timeout_unless_it_is_below_the_minimum_rate() {
    for (bytes_per_second, completes) in [(2 * KIB, true), (KIB / 4, false)] {
        let mut scene = Scene::new();
        let stream = accept(&mut scene, 0);
        for piece in join_request(60 * KIB).chunks(bytes_per_second) {
            scene.wait(Duration::from_secs(1));
            receive(&mut scene, stream, piece);
        }
        assert_eq!(is_answered(&mut scene, stream), completes);
    }
}

#[test]
fn incomplete_streams_are_shed_in_favor_of_a_smaller_one() {
    let mut scene = small_host();
    let limit = scene.gossip.memory().stream_bytes();
    let request = join_request(limit / 4);
    for number in 0..10 {
        let stream = accept(&mut scene, number);
        for piece in request[..limit / 4 - 100].chunks(32 * KIB) {
            receive(&mut scene, stream, piece);
            assert!(scene.gossip.held_bytes() <= limit);
        }
    }
    assert_eq!(scene.gossip.counters().streams_shed, 6);
    let stream = accept(&mut scene, 10);
    for piece in join_request(40 * KIB).chunks(8 * KIB) {
        receive(&mut scene, stream, piece);
    }
    assert!(is_answered(&mut scene, stream));
}

#[test]
fn complete_requests_that_wait_for_an_answer_are_bounded() {
    let mut scene = small_host();
    let request = join_request(50 * KIB);
    for number in 0..40 {
        let stream = accept(&mut scene, number);
        receive(&mut scene, stream, &request);
    }
    assert!(scene.gossip.held_bytes() <= scene.gossip.memory().stream_bytes());
    assert_eq!(scene.gossip.counters().streams_shed, 20);
}

#[test]
fn state_above_the_budget_is_rejected_by_its_declared_length() {
    let mut scene = small_host();
    let request = join_request(scene.gossip.memory().stream_message_bytes() + 1);
    let stream = accept(&mut scene, 0);
    receive(&mut scene, stream, &request[..KIB]);
    assert_eq!(scene.gossip.counters().streams_failed, 1);
    assert_eq!(scene.gossip.held_bytes(), 0);
}

#[test]
fn unread_states_are_bounded() {
    let mut scene = Scene::configured(|config| {
        config.memory = MemoryBudget::MIN;
        config.envelope.compress = false;
    });
    let limit = scene.gossip.memory().unsent_stream_bytes();
    let request = push_pull(&scene, StreamEnd::Opener, false, &[]);
    let state = vec![7; limit / 4];
    for number in 0..20 {
        let stream = accept(&mut scene, number);
        receive(&mut scene, stream, &request);
        scene.gossip.send_state(scene.now, stream, &state);
        scene.wait(Duration::ZERO);
    }
    assert!(scene.gossip.written_bytes() <= limit + 2 * state.len());
    assert!(scene.gossip.counters().streams_failed > 10);
    scene.wait(Duration::from_secs(71));
    assert_eq!(scene.gossip.written_bytes(), 0);
    let stream = accept(&mut scene, 99);
    receive(&mut scene, stream, &request);
    assert!(is_answered(&mut scene, stream));
}

/// A small host with two keys, of which `key(1)` is the primary one.
fn encrypted_host() -> Scene {
    Scene::configured(|config| {
        let mut keyring = Keyring::new(key(1));
        keyring.install(key(2)).unwrap();
        config.memory = MemoryBudget::new(8 * KIB * KIB);
        config.envelope.keyring = Some(keyring);
        config.envelope.compress = false;
    })
}

fn key(byte: u8) -> Key {
    Key::new(&[byte; 16]).unwrap()
}

fn encrypted_join_request(key: Key, bytes: usize) -> Vec<u8> {
    let envelope = Envelope::new(EnvelopeConfig {
        keyring: Some(Keyring::new(key)),
        compress: false,
        ..EnvelopeConfig::default()
    });
    envelope.seal_stream(
        StreamEnd::Opener,
        join_request(bytes),
        &mut StdRng::seed_from_u64(1),
    )
}

/// Discards the queued commands, and returns the task among them.
fn take_task(scene: &mut Scene) -> Option<Task> {
    let mut tasks = scene
        .commands()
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
fn large_messages_are_decrypted_and_encrypted_by_the_driver() {
    let mut scene = encrypted_host();
    let stream = accept(&mut scene, 0);
    receive(
        &mut scene,
        stream,
        &encrypted_join_request(key(2), 200 * KIB),
    );
    for _key in 0..2 {
        assert!(!is_answered(&mut scene, stream));
        assert!(scene.gossip.poll_timeout() > Some(scene.now));
        let task = take_task(&mut scene).unwrap();
        scene.tell(NetworkEvent::Computed(task.run()));
    }
    assert!(is_answered(&mut scene, stream));

    let state = vec![7; 100 * KIB];
    scene.gossip.send_state(scene.now, stream, &state);
    let [NetworkCommand::Compute(task)] = &scene.commands()[..] else {
        panic!("the stream must stay open until its message is encrypted");
    };
    assert!(scene.gossip.written_bytes() > state.len());
    scene.tell(NetworkEvent::Computed(task.clone().run()));
    let commands = scene.commands();
    assert_eq!(commands.last(), Some(&NetworkCommand::Close { stream }));
    assert!(written(&commands, stream).len() > state.len());
}

#[test]
fn message_is_delivered_if_its_stream_ends_during_decryption() {
    let mut scene = encrypted_host();
    let stream = accept(&mut scene, 0);
    receive(
        &mut scene,
        stream,
        &encrypted_join_request(key(1), 200 * KIB),
    );
    let task = take_task(&mut scene).unwrap();
    scene.tell(NetworkEvent::Ended {
        stream,
        error: None,
    });
    scene.tell(NetworkEvent::Computed(task.run()));
    assert!(is_answered(&mut scene, stream));
}

#[test]
fn streams_that_await_decryption_count_against_the_budget() {
    let mut scene = encrypted_host();
    let limit = scene.gossip.memory().stream_bytes();
    let forged = encrypted_join_request(key(9), limit / 4);
    for number in 0..10 {
        let stream = accept(&mut scene, number);
        receive(&mut scene, stream, &forged);
    }
    assert_eq!(scene.gossip.counters().streams_shed, 7);
    let task = take_task(&mut scene).unwrap();
    // The running task keeps its buffer even after all streams have timed out.
    scene.wait(Duration::from_secs(3600));
    assert_eq!(scene.gossip.held_bytes(), forged.len());
    scene.tell(NetworkEvent::Computed(task.run()));
    assert_eq!(
        (scene.gossip.held_bytes(), take_task(&mut scene)),
        (0, None)
    );
}

#[test]
fn stream_without_a_valid_key_yields_to_others_after_each_key() {
    let mut scene = encrypted_host();
    let [forged, valid] = [0, 1].map(|number| accept(&mut scene, number));
    receive(
        &mut scene,
        forged,
        &encrypted_join_request(key(9), 200 * KIB),
    );
    receive(
        &mut scene,
        valid,
        &encrypted_join_request(key(1), 200 * KIB),
    );
    for _ in 0..2 {
        let task = take_task(&mut scene).unwrap();
        scene.tell(NetworkEvent::Computed(task.run()));
    }
    assert!(is_answered(&mut scene, valid));
    assert_eq!(scene.gossip.counters().stream_decrypt_errors, 0);
    let task = take_task(&mut scene).unwrap();
    scene.tell(NetworkEvent::Computed(task.run()));
    assert_eq!(scene.gossip.counters().stream_decrypt_errors, 1);
}
