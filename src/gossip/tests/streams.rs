//! Compression, deadlines and memory limits of streams.

use super::exchanges::{accept, node, push_pull, read, receive, written};
use super::*;
use crate::gossip::codec::stream::{StreamEnd, StreamMessage, encode_push_pull};
use crate::model::MemoryBudget;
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
