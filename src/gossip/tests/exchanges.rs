//! Tests of streams: joins, push/pulls, and invalid input.

use std::collections::HashSet;

use super::*;
use crate::gossip::action::{Exchange, Purpose};
use crate::gossip::anti_entropy::merge::{NEWS_PER_TURN, PUSH_PULLS_MAX};
use crate::gossip::challenge::Goal;
use crate::gossip::codec::message::{Claim, NodeState, PushPullHeader};
use crate::gossip::codec::stream::{StreamEnd, StreamMessage, StreamReader, encode_push_pull};
use crate::gossip::transport::streams::ACCEPTED_MAX;
use crate::model::StreamId;
use crate::util::work::{Clock, late};

pub(super) fn node(name: &str, last: u8) -> Claim<'_> {
    Claim {
        node: name.into(),
        addr: Some(addr(last).ip()),
        port: 7946,
        meta: b"theirs",
        incarnation: 1,
        state: NodeState::Alive,
        versions: Some(Versions::CURRENT),
        ..Claim::default()
    }
}

/// Encodes a push/pull. A periodic request also lists the node under test, as a member's request would.
pub(super) fn push_pull(
    scene: &Scene,
    speaker: StreamEnd,
    join: bool,
    nodes: &[Claim<'_>],
) -> Vec<u8> {
    let knows_me = speaker == StreamEnd::Opener && !join && !nodes.is_empty();
    let me = knows_me.then(|| Claim {
        incarnation: 0,
        ..node("me", 1)
    });
    let nodes: Vec<_> = nodes.iter().cloned().chain(me).collect();
    seal_push_pull(scene, speaker, join, &nodes)
}

fn seal_push_pull(scene: &Scene, speaker: StreamEnd, join: bool, nodes: &[Claim<'_>]) -> Vec<u8> {
    let mut message = Vec::new();
    encode_push_pull(join, nodes.iter().cloned(), b"state", &mut message);
    scene.envelope.seal_stream(speaker, &message, &mut rng())
}

pub(super) fn receive(scene: &mut Scene, stream: StreamId, bytes: &[u8]) {
    let event = NetworkEvent::Received { stream, bytes };
    scene.tell(event);
}

pub(super) fn accept(scene: &mut Scene, number: u64) -> StreamId {
    let stream = StreamId::accepted(number);
    let from = addr(50);
    scene.tell(NetworkEvent::Accepted { stream, from });
    stream
}

/// The bytes written on a stream.
pub(super) fn written(commands: &[NetworkCommand], id: StreamId) -> Vec<u8> {
    let bytes = commands.iter().filter_map(|command| match command {
        NetworkCommand::Write { stream, bytes } if *stream == id => Some(bytes.clone()),
        _ => None,
    });
    bytes.flatten().collect()
}

pub(super) fn read(scene: &Scene, speaker: StreamEnd, bytes: &[u8]) -> StreamMessage {
    let mut reader = StreamReader::new(speaker);
    let mut message = reader.handle_received(&scene.envelope, bytes).unwrap();
    while message.is_none() && reader.is_busy() {
        message = reader.handle_received(&scene.envelope, &[]).unwrap();
    }
    message.unwrap()
}

/// Runs event loop iterations until an event is emitted.
pub(super) fn later(scene: &mut Scene) -> GossipEvent {
    loop {
        scene.gossip.handle_timeout(scene.now);
        if let Some(event) = scene.gossip.poll_event() {
            return event;
        }
    }
}

#[test]
fn join_runs_push_pull_and_reports_result() {
    let mut scene = Scene::new();
    let join = scene.join(&["n9/10.0.0.9", "bad:port"]);
    let stream = StreamId::opened(0);
    assert_eq!(
        scene.commands(),
        [NetworkCommand::Connect {
            stream,
            to: addr(9)
        }]
    );
    scene.tell(NetworkEvent::Connected { stream });
    assert_eq!(scene.events(), [GossipEvent::LocalStateRequested(stream)]);
    scene.gossip.send_state(scene.now, stream, b"my state");
    let sent = written(&scene.commands(), stream);
    let StreamMessage::PushPull(mine) = read(&scene, StreamEnd::Opener, &sent) else {
        panic!("no push/pull");
    };
    assert!(mine.is_join());
    assert_eq!(mine.user_state(), b"my state");
    assert_eq!(mine.nodes().count(), 1);
    let theirs = push_pull(
        &scene,
        StreamEnd::Accepter,
        true,
        &[node("n9", 9), node("n8", 8)],
    );
    // Deliver the state in fragments, as TCP may.
    for bytes in theirs.chunks(7) {
        receive(&mut scene, stream, bytes);
    }
    assert_eq!(scene.commands(), [NetworkCommand::Close { stream }]);
    scene.wait(Duration::ZERO);
    let events = scene.events();
    assert!(
        matches!(&events[..2], [GossipEvent::Alive(a), GossipEvent::Alive(b)]
        if &*a.name == "n9" && &*b.name == "n8")
    );
    assert_eq!(
        events[2..],
        [
            GossipEvent::RemoteState { state: b"state".to_vec(), join: true, unasked: false },
            GossipEvent::Joined {
                join,
                count: 1,
                failures: vec![
                    "Failed to resolve bad:port: invalid port \"port\" in address \"bad:port\"; the port must be a number from 0 to 65535".into()
                ],
            },
        ]
    );
    scene.tell(NetworkEvent::Ended {
        stream,
        error: None,
    });
    assert_eq!(scene.gossip.held_bytes(), 0);
}

/// Joins `n9` and merges its state, which contains `n9` and `n8`.
fn join_two(scene: &mut Scene, number: u64) {
    scene.join(&["n9/10.0.0.9"]);
    let stream = StreamId::opened(number);
    let connected = NetworkEvent::Connected { stream };
    scene.tell(connected);
    scene.gossip.send_state(scene.now, stream, b"mine");
    let nodes = [node("n9", 9), node("n8", 8)];
    let theirs = push_pull(scene, StreamEnd::Accepter, true, &nodes);
    receive(scene, stream, &theirs);
    scene.wait(Duration::ZERO);
    assert!(scene.gossip.present() >= 3);
}

#[test]
fn newcomer_does_not_rebroadcast_joined_members() {
    let mut scene = Scene::new();
    join_two(&mut scene, 0);
    assert_eq!(scene.gossip.queued(Queue::Membership), 0);
    // Later claims are rebroadcast.
    scene.hear(&Message::Claim(alive("n7", 7, 1)));
    assert_eq!(scene.gossip.queued(Queue::Membership), 1);
}

#[test]
fn a_known_node_forwards_what_it_learns_from_a_join() {
    let mut scene = Scene::quietly_among(1);
    scene.wait(Duration::from_secs(5));
    assert_eq!(scene.gossip.queued(Queue::Membership), 0);
    join_two(&mut scene, 0);
    assert_eq!(scene.gossip.queued(Queue::Membership), 2);
    // A peer that has already received this node's state may not know the new members yet.
    let mut scene = Scene::new();
    let stream = accept(&mut scene, 0);
    let theirs = push_pull(&scene, StreamEnd::Opener, true, &[]);
    receive(&mut scene, stream, &theirs);
    scene.gossip.send_state(scene.now, stream, b"mine");
    join_two(&mut scene, 0);
    assert_eq!(scene.gossip.queued(Queue::Membership), 2);
}

#[test]
fn seed_broadcasts_the_newcomer() {
    // A peer that is not joining already knows this node, so this node is the newcomer.
    for (join, news) in [(true, 1), (false, 0)] {
        let mut scene = Scene::new();
        let stream = accept(&mut scene, 0);
        let theirs = push_pull(&scene, StreamEnd::Opener, join, &[node("n9", 9)]);
        receive(&mut scene, stream, &theirs);
        scene.gossip.send_state(scene.now, stream, b"mine");
        scene.wait(Duration::ZERO);
        assert_eq!(
            (
                scene.gossip.queued(Queue::Membership),
                scene.gossip.present()
            ),
            (news, 2)
        );
    }
}

#[test]
fn resolved_addresses_are_dialed_concurrently() {
    let mut scene = Scene::new();
    scene.join(&["db.example:80"]);
    let host = "db.example".into();
    assert_eq!(
        scene.commands(),
        [NetworkCommand::Resolve { request: 0, host }]
    );
    let result = Ok(vec![addr(7).ip(), addr(8).ip()]);
    scene.tell(NetworkEvent::Resolved { request: 0, result });
    // The first address may never respond, so the second does not wait for it.
    let connect = |(number, last)| NetworkCommand::Connect {
        stream: StreamId::opened(number),
        to: SocketAddr::new(addr(last).ip(), 80),
    };
    assert_eq!(scene.commands(), [(0, 7), (1, 8)].map(connect));
    scene.tell(NetworkEvent::Ended {
        stream: StreamId::opened(0),
        error: Some("connection refused".to_owned()),
    });
    // The second address accepts the connection but does not respond.
    let stream = StreamId::opened(1);
    scene.tell(NetworkEvent::Connected { stream });
    let error = None;
    scene.tell(NetworkEvent::Ended { stream, error });
    let events = scene.events();
    let Some(GossipEvent::Joined {
        join: 0,
        count: 0,
        failures,
    }) = events.last()
    else {
        panic!("{events:?}");
    };
    let refused = "Failed to join 10.0.0.7: dial tcp 10.0.0.7:80: connect: connection refused";
    assert_eq!(failures[0], refused);
    assert!(
        failures[1].starts_with("Failed to join 10.0.0.8: EOF: the peer closed the connection")
    );
}

#[test]
fn lookups_and_dials_time_out() {
    let mut scene = Scene::new();
    scene.join(&["db.example", "10.0.0.9"]);
    scene.wait(Duration::from_secs(11));
    let events = scene.events();
    let [
        GossipEvent::Joined {
            count: 0, failures, ..
        },
    ] = &events[..]
    else {
        panic!("{events:?}");
    };
    assert_eq!(
        failures[..],
        [
            "Failed to resolve db.example: i/o timeout",
            "Failed to join 10.0.0.9: dial tcp 10.0.0.9:7946: i/o timeout",
        ]
    );
    // The late result has no effect.
    let result = Ok(vec![addr(7).ip()]);
    scene.tell(NetworkEvent::Resolved { request: 0, result });
    scene.commands();
    scene.wait(Duration::from_secs(1));
    assert_eq!((scene.commands(), scene.events()), (vec![], vec![]));
}

#[test]
fn a_push_pull_is_answered_then_merged_in_steps() {
    let mut scene = Scene::new();
    let names: Vec<String> = (0..3000).map(|number| format!("x{number}")).collect();
    let nodes: Vec<Claim<'_>> = names.iter().map(|name| node(name, 9)).collect();
    let stream = accept(&mut scene, 0);
    let bytes = push_pull(&scene, StreamEnd::Opener, false, &nodes);
    receive(&mut scene, stream, &bytes);
    // A large request is answered in a separate iteration.
    assert_eq!(scene.events(), []);
    assert_eq!(later(&mut scene), GossipEvent::LocalStateRequested(stream));
    scene.gossip.send_state(scene.now, stream, b"mine");
    let commands = scene.commands();
    assert_eq!(commands.last(), Some(&NetworkCommand::Close { stream }));
    let answer = read(&scene, StreamEnd::Accepter, &written(&commands, stream));
    assert!(matches!(answer, StreamMessage::PushPull(answer) if !answer.is_join()));
    let mut most = 0;
    let mut all = 0;
    while scene.gossip.poll_timeout() == Some(scene.now) {
        scene.gossip.handle_timeout(scene.now);
        let alive = |event: &GossipEvent| matches!(event, GossipEvent::Alive(_));
        let step = scene.events().into_iter().filter(alive).count();
        most = most.max(step);
        all += step;
    }
    assert_eq!((most, all), (NEWS_PER_TURN, 3000));
    assert_eq!(
        (scene.gossip.present(), scene.gossip.held_bytes()),
        (3001, 0)
    );
    // Merging the same state again changes nothing.
    let stream = accept(&mut scene, 1);
    receive(&mut scene, stream, &bytes);
    assert_eq!(later(&mut scene), GossipEvent::LocalStateRequested(stream));
    scene.gossip.send_state(scene.now, stream, b"mine");
    // A large state is compressed in the next iteration.
    scene.gossip.handle_timeout(scene.now);
    let answer = written(&scene.commands(), stream);
    let StreamMessage::PushPull(answer) = read(&scene, StreamEnd::Accepter, &answer) else {
        panic!("no push/pull");
    };
    let told: HashSet<String> = answer
        .nodes()
        .map(|node| node.unwrap().node.into())
        .collect();
    assert_eq!(told.len(), 3001);
    scene.wait(Duration::ZERO);
    assert!(matches!(
        &scene.events()[..],
        [GossipEvent::RemoteState { .. }]
    ));
}

#[test]
fn a_death_in_a_push_pull_is_only_a_suspicion() {
    let mut scene = Scene::among(1);
    let mut dead = node("n2", 2);
    dead.state = NodeState::Dead;
    let stream = accept(&mut scene, 0);
    let bytes = push_pull(&scene, StreamEnd::Opener, false, &[dead]);
    receive(&mut scene, stream, &bytes);
    scene.gossip.send_state(scene.now, stream, b"");
    scene.wait(Duration::ZERO);
    assert_eq!(
        scene.gossip.members.named("n2").unwrap().state,
        NodeState::Suspect
    );
}

#[test]
fn stalled_stream_is_reset_and_invalid_stream_gets_error() {
    let mut scene = Scene::new();
    let stream = accept(&mut scene, 0);
    receive(&mut scene, stream, &[6]);
    scene.wait(Duration::from_secs(11));
    assert_eq!(scene.commands(), [NetworkCommand::Reset { stream }]);
    assert_eq!(scene.gossip.counters().streams_failed, 1);
    let stream = accept(&mut scene, 1);
    receive(&mut scene, stream, &[99]);
    let commands = scene.commands();
    let answer = read(&scene, StreamEnd::Accepter, &written(&commands, stream));
    assert!(matches!(answer, StreamMessage::Error(_)));
    // A peer that does not read the response is reset at the deadline.
    scene.wait(Duration::from_secs(11));
    assert_eq!(scene.commands(), [NetworkCommand::Reset { stream }]);
}

#[test]
fn silent_stream_to_live_member_marks_path_broken() {
    for lives in [true, false] {
        let mut scene = Scene::quietly_among(2);
        let purpose = Purpose::Exchange(Exchange::Periodic("n2".into()));
        scene.gossip.cx.open(addr(2), purpose);
        scene.gossip.perform();
        if !lives {
            scene.hear(&dead("n2", "n3", 1));
        }
        scene.wait(Duration::from_secs(11));
        let mut paths = scene.gossip.broken_paths();
        assert_eq!(paths.any(|path| path == "no TCP to n2"), lives);
    }
}

#[test]
fn stream_limit_evicts_silent_streams_first() {
    for (talkers, goes) in [(1, 1), (ACCEPTED_MAX as u64, 0)] {
        let mut scene = Scene::new();
        for number in 0..ACCEPTED_MAX as u64 {
            scene.now += Duration::from_micros(1);
            let stream = accept(&mut scene, number);
            if number < talkers {
                receive(&mut scene, stream, &[6]);
            }
        }
        assert_eq!(scene.commands(), []);
        let newcomer = accept(&mut scene, 1000);
        let stream = StreamId::accepted(goes);
        assert_eq!(scene.commands(), [NetworkCommand::Reset { stream }]);
        assert_eq!(scene.gossip.counters().streams_refused, 1);
        let bytes = push_pull(&scene, StreamEnd::Opener, false, &[]);
        receive(&mut scene, newcomer, &bytes);
        assert_eq!(scene.events(), [GossipEvent::LocalStateRequested(newcomer)]);
    }
}

/// The node under test has taken over the address of a node that has just failed.
#[test]
fn push_pull_that_omits_local_node_is_rejected() {
    for (join, refused) in [(false, true), (true, false)] {
        let mut scene = Scene::among(1);
        let stream = accept(&mut scene, 0);
        let bytes = seal_push_pull(&scene, StreamEnd::Opener, join, &[node("n9", 9)]);
        receive(&mut scene, stream, &bytes);
        let asks = scene.events() == [GossipEvent::LocalStateRequested(stream)];
        assert_eq!(asks, !refused);
        scene.gossip.send_state(scene.now, stream, b"mine");
        scene.wait(Duration::ZERO);
        assert_eq!(scene.gossip.members.named("n9").is_none(), refused);
    }
}

/// Connects an outbound stream. Returns whether the node wants to send its state on the stream.
pub(super) fn compares(scene: &mut Scene, stream: StreamId) -> bool {
    scene.tell(NetworkEvent::Connected { stream });
    let wants_state = GossipEvent::LocalStateRequested(stream);
    scene.events().contains(&wants_state)
}

/// Advances the clock while the matching nodes ack pings. Returns the push/pull partners.
pub(super) fn partners(
    scene: &mut Scene,
    time: Duration,
    answers: impl Fn(SocketAddr) -> bool,
) -> Vec<SocketAddr> {
    let (end, mut partners) = (scene.now + time, Vec::new());
    while scene.now < end {
        scene.wait(Duration::from_millis(100));
        for command in scene.commands() {
            match command {
                NetworkCommand::SendPacket { to, payload } if answers(to) => {
                    scene.answer_pings(&payload);
                }
                NetworkCommand::Connect { stream, to } => {
                    partners.extend(compares(scene, stream).then_some(to));
                }
                _ => {}
            }
        }
    }
    partners
}

/// The address of a silent member may have been reassigned.
#[test]
fn push_pull_targets_only_responsive_members() {
    let mut scene = Scene::among(2);
    let partners = partners(&mut scene, Duration::from_secs(120), |to| to == addr(2));
    assert!(partners.len() >= 4 && partners.iter().all(|to| *to == addr(2)));
}

/// The address may have been reassigned by now, and a Serf agent there would merge this node's state.
#[test]
fn ack_that_waited_during_a_stall_starts_no_push_pull() {
    let answer_to_a_check = |scene: &mut Scene, pause: Duration| {
        scene.hear(&Message::Claim(alive("n2", 2, 9_000)));
        scene.wait(Duration::ZERO);
        scene.now += pause;
    };
    let answer_to_a_probe = |scene: &mut Scene, pause: Duration| {
        let gossip = &mut scene.gossip;
        gossip
            .scheduler
            .handle_timeout(&mut gossip.cx, &gossip.members);
        gossip
            .probes
            .handle_due(&mut gossip.cx, &mut gossip.members);
        gossip.perform();
        scene.now += pause;
    };
    type Sign<'a> = &'a dyn Fn(&mut Scene, Duration);
    let answer_to_a_reconnect = |scene: &mut Scene, pause: Duration| {
        let gossip = &mut scene.gossip;
        gossip.note_gone(scene.now, "n9".into(), addr(9), false, Some(true));
        while gossip.cx.challenges.count(&Goal::Reconnect) == 0 {
            scene.now = gossip.poll_timeout().unwrap().max(scene.now);
            gossip.handle_timeout(scene.now);
        }
        scene.now += pause;
    };
    let signs: [Sign<'_>; 3] = [
        &answer_to_a_check,
        &answer_to_a_probe,
        &answer_to_a_reconnect,
    ];
    let push_pulls = signs.map(|sign| {
        [0, 5].map(|seconds| {
            let mut scene = Scene::quietly_among(1);
            sign(&mut scene, Duration::from_secs(seconds));
            let mut commands = scene.commands();
            for command in &commands {
                if let NetworkCommand::SendPacket { payload, .. } = command {
                    scene.answer_pings(payload);
                }
            }
            commands.extend(scene.commands());
            let connects = |command: &&_| matches!(command, NetworkCommand::Connect { .. });
            commands.iter().filter(connects).count()
        })
    });
    assert_eq!(push_pulls, [[1, 0]; 3]);
}

#[test]
fn push_pull_overload_serves_newest_first() {
    let mut scene = Scene::new();
    let bytes = push_pull(&scene, StreamEnd::Opener, false, &[node("n9", 9)]);
    let count = PUSH_PULLS_MAX as u64 + 5;
    for number in 0..count {
        let stream = accept(&mut scene, number);
        receive(&mut scene, stream, &bytes);
    }
    // The oldest waiting request is evicted with an error.
    let told = written(&scene.commands(), StreamId::accepted(1));
    let told = String::from_utf8_lossy(&told);
    assert!(
        told.contains("too many pending push/pull requests"),
        "{told}"
    );
    // This requester disconnects.
    let (stream, error) = (StreamId::accepted(count - 2), None);
    scene.tell(NetworkEvent::Ended { stream, error });
    // All requests share one encoded state.
    let first = StreamId::accepted(0);
    assert_eq!(scene.events(), [GossipEvent::LocalStateRequested(first)]);
    scene.gossip.send_state(scene.now, first, b"mine");
    let written = |command| match command {
        NetworkCommand::Write { stream, .. } => Some(stream),
        _ => None,
    };
    let answered: Vec<StreamId> = scene.commands().into_iter().filter_map(written).collect();
    assert_eq!(answered.len(), PUSH_PULLS_MAX);
    let latest = [0, count - 1, count - 3].map(StreamId::accepted);
    assert_eq!(answered[..3], latest);
    scene.wait(Duration::ZERO);
    assert_eq!(
        scene.gossip.counters().push_pulls,
        PUSH_PULLS_MAX as u64 + 1
    );
    assert_eq!(scene.gossip.counters().streams_failed, 4);
}

/// Acks the challenge on this stream with a nonce that is off by `wrong_by`. Returns the next stream.
fn prove(scene: &mut Scene, stream: StreamId, wrong_by: u32) -> StreamId {
    scene.tell(NetworkEvent::Connected { stream });
    let asked = written(&scene.commands(), stream);
    let StreamMessage::Ping { seq, .. } = read(scene, StreamEnd::Opener, &asked) else {
        panic!("no ping");
    };
    let ack = Message::Ack(Ack::new(seq.wrapping_add(wrong_by), b"now"));
    let sealed = scene
        .envelope
        .seal_stream(StreamEnd::Accepter, ack.to_bytes(), &mut rng());
    receive(scene, stream, &sealed);
    StreamId::opened(1)
}

/// Without encryption, anybody could answer the challenge.
#[test]
fn encrypted_join_requires_nonce_challenge() {
    for wrong_by in [0, 1] {
        let mut scene = Scene::with(EnvelopeConfig {
            keyring: Some(Keyring::new(Key::new(&[5; 16]).unwrap())),
            ..EnvelopeConfig::default()
        });
        let join = scene.join(&["10.0.0.9"]);
        let next = prove(&mut scene, StreamId::opened(0), wrong_by);
        if wrong_by == 0 {
            let (number, said) = (None, Some(b"now".to_vec()));
            assert_eq!(scene.events(), [GossipEvent::Proved { number, said }]);
            assert_eq!(scene.dialled(), [(next, addr(9))]);
        } else {
            assert!(matches!(
                scene.events()[..],
                [GossipEvent::Joined { join: ended, count: 0, .. }] if ended == join
            ));
        }
    }
}

/// Some firewalls allow inbound TCP but block all outbound connections.
#[test]
fn unsolicited_state_is_trusted_after_failed_pulls() {
    let mut scene = Scene::with(EnvelopeConfig {
        keyring: Some(Keyring::new(Key::new(&[5; 16]).unwrap())),
        ..EnvelopeConfig::default()
    });
    let mut compare = |number| {
        let caller = accept(&mut scene, number);
        let request = push_pull(&scene, StreamEnd::Opener, false, &[node("n50", 50)]);
        receive(&mut scene, caller, &request);
        let mut unasked = None;
        for _ in 0..20 {
            for command in scene.commands() {
                match command {
                    NetworkCommand::Connect { stream, .. } => {
                        scene.tell(NetworkEvent::Refused { stream });
                    }
                    NetworkCommand::SendPacket { payload, .. } => scene.answer_pings(&payload),
                    _ => {}
                }
            }
            scene.wait(Duration::from_secs(1));
            for event in scene.events() {
                match event {
                    GossipEvent::LocalStateRequested(id) => {
                        scene.gossip.send_state(scene.now, id, b"mine");
                    }
                    GossipEvent::RemoteState { unasked: it, .. } => unasked = Some(it),
                    _ => {}
                }
            }
        }
        unasked
    };
    assert_eq!([compare(0), compare(1)], [Some(true), Some(false)]);
}

#[test]
fn large_encrypted_state_is_decoded_after_peer_closes() {
    let key = Key::new(&[5; 16]).unwrap();
    let mut scene = Scene::with(EnvelopeConfig {
        keyring: Some(Keyring::new(key)),
        ..EnvelopeConfig::default()
    });
    let names: Vec<String> = (0..10_000).map(|number| format!("x{number}")).collect();
    let nodes: Vec<Claim<'_>> = names.iter().map(|name| node(name, 9)).collect();
    scene.join(&["10.0.0.9"]);
    let stream = prove(&mut scene, StreamId::opened(0), 0);
    scene.tell(NetworkEvent::Connected { stream });
    scene.gossip.send_state(scene.now, stream, b"");
    let bytes = push_pull(&scene, StreamEnd::Accepter, true, &nodes);
    receive(&mut scene, stream, &bytes);
    let error = None;
    scene.tell(NetworkEvent::Ended { stream, error });
    let Some(NetworkCommand::Compute(task)) = scene.commands().pop() else {
        panic!("expected a decryption task");
    };
    scene.tell(NetworkEvent::Computed(task.run()));
    // The state is not decoded in a single iteration.
    assert!(scene.gossip.poll_timeout() == Some(scene.now) && scene.gossip.gauges().merges == 0);
    scene.wait(Duration::ZERO);
    assert_eq!(scene.gossip.present(), 10_001);
    assert_eq!(scene.gossip.held_bytes(), 0);
}

/// A few kilobytes of compressed input can expand to megabytes of oversized nodes.
#[test]
fn oversized_nodes_are_merged_over_many_iterations() {
    let mut scene = Scene::new();
    let mut fields = b"\xde\x27\x10".to_vec();
    fields.extend(b"\xa1?\xc0".repeat(10_000));
    let (nodes, user_state_len, join) = (100, 0, true);
    let mut bytes = Vec::new();
    PushPullHeader {
        nodes,
        user_state_len,
        join,
        ..PushPullHeader::default()
    }
    .encode(&mut bytes);
    bytes.extend(fields.repeat(99));
    node("n9", 9).encode_listed(&mut bytes);
    let stream = accept(&mut scene, 0);
    receive(&mut scene, stream, &bytes);
    while scene.gossip.gauges().merges == 0 {
        scene.gossip.handle_timeout(scene.now);
        if scene
            .events()
            .contains(&GossipEvent::LocalStateRequested(stream))
        {
            scene.gossip.send_state(scene.now, stream, b"");
        }
    }
    scene.gossip.set_clock(Clock::Real(late));
    let mut turns = 0;
    while scene.gossip.gauges().merges > 0 {
        scene.gossip.handle_timeout(scene.now);
        turns += 1;
    }
    assert!(turns >= 10, "{turns}");
    // The malformed nodes do not affect the valid node.
    assert_eq!(
        (scene.gossip.present(), scene.gossip.counters().malformed),
        (2, 99)
    );
}

#[test]
#[ignore = "slow"]
fn outbound_state_stays_within_peer_limit() {
    let mut scene = Scene::configured(|config| config.envelope.compress = false);
    let meta = [9; 512];
    for number in 0..8_000u32 {
        let name = format!("{number:01300}");
        let alive = Claim {
            meta: &meta,
            ..alive(&name, 9, 1)
        };
        scene.hear(&Message::Claim(alive));
    }
    scene.events();
    let stream = accept(&mut scene, 0);
    let bytes = push_pull(&scene, StreamEnd::Opener, false, &[]);
    receive(&mut scene, stream, &bytes);
    let state = vec![7; codec::stream::USER_STATE_BYTES_MAX];
    scene.gossip.send_state(scene.now, stream, &state);
    let sent = written(&scene.commands(), stream);
    // Leave a margin for the encryption overhead.
    assert!(sent.len() + 100 < codec::stream::STATE_BYTES_MAX);
    let mut reader = StreamReader::new(StreamEnd::Accepter);
    let mut message = reader.handle_received(&scene.envelope, &sent).unwrap();
    while message.is_none() {
        message = reader.handle_received(&scene.envelope, &[]).unwrap();
    }
    let Some(StreamMessage::PushPull(sent)) = message else {
        panic!("no push/pull");
    };
    // The local node is always included.
    assert!(sent.nodes().any(|node| node.unwrap().node == "me"));
    assert_eq!(sent.user_state().len(), state.len());
}

/// An attacker can capture a state and replay it to a new node.
#[test]
fn new_node_pulls_state_before_first_response() {
    for answers in [true, false] {
        let mut scene = Scene::drawing(|_| {}, StdRng::seed_from_u64(1));
        let caller = accept(&mut scene, 0);
        let nodes = [node("n9", 9), node("n50", 50)];
        let request = push_pull(&scene, StreamEnd::Opener, true, &nodes);
        receive(&mut scene, caller, &request);
        let asked = StreamId::opened(0);
        let to = addr(50);
        assert_eq!(
            scene.commands(),
            [NetworkCommand::Connect { stream: asked, to }]
        );
        scene.tell(NetworkEvent::Connected { stream: asked });
        let question = written(&scene.commands(), asked);
        let StreamMessage::PushPull(question) = read(&scene, StreamEnd::Opener, &question) else {
            panic!("no push/pull");
        };
        assert_eq!((question.is_join(), question.nodes_left()), (false, 0));
        scene.wait(Duration::from_millis(500));
        assert_eq!(scene.events(), []);
        if answers {
            let answer = push_pull(&scene, StreamEnd::Accepter, false, &nodes);
            receive(&mut scene, asked, &answer);
            let state = b"state".to_vec();
            let learned = GossipEvent::RemoteState {
                state,
                join: false,
                unasked: false,
            };
            while later(&mut scene) != learned {}
            // The other members already know these nodes.
            assert_eq!(scene.gossip.queued(Queue::Membership), 0);
            assert_eq!(later(&mut scene), GossipEvent::LocalStateRequested(caller));
        } else {
            scene.wait(Duration::from_millis(500));
            assert_eq!(scene.events(), [GossipEvent::LocalStateRequested(caller)]);
        }
    }
}
