//! Structure-aware fuzzing of a node: the input is decoded as a sequence of valid messages, API calls and pauses.
//!
//! `gossip_harness` sends arbitrary bytes to a node. This harness reaches states that arbitrary bytes rarely do: refutations,
//! name conflicts, key operations and leaves.

#![allow(dead_code, reason = "each fuzz target uses only part of this module")]

#[allow(
    clippy::duplicate_mod,
    reason = "each fuzz target is a separate binary"
)]
#[path = "first_state.rs"]
mod first_state;

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::cluster::{Cluster, Output};
use serfling::gossip::internals::{
    Ack, Claim, Key, Keyring, Message, NodeState, Ping, Versions, encode_push_pull,
};
use serfling::model::{
    Event, KeyOperation, MemberStatus, NetworkCommand, NetworkEvent, Operation, OperationId,
    QueryId, QueryRequest, StatValue, StreamId, Tags,
};
use serfling::serf::internals::{
    AfterLeave, FLAG_ACK, JoinMessage, LeaveMessage, NodeKeyRequest, PushPullMessage, QueryMessage,
    QueryResponseMessage, RelayMessage, Snapshot, UserEventMessage, encode_node_filter,
    encode_tag_filter,
};
use serfling::serf::{FileCommand, Serf, SerfConfig};

const NAMES: [&str; 6] = ["n0", "n1", "n2", "n3", "n4", ""];
const TEXTS: [&str; 6] = [
    "",
    "deploy",
    "_serf_ping",
    "_serf_list-keys",
    "_serf_install-key",
    "_serf_conflict",
];
/// Maximum number of operations per input. Longer inputs find nothing new.
const STEPS_MAX: usize = 400;
/// Maximum number of event loop iterations per pause.
const TURNS_MAX: usize = 200_000;

/// Draws decisions from the front of the input.
struct Choices<'a>(&'a [u8]);

impl Choices<'_> {
    fn byte(&mut self) -> u8 {
        let Some((&first, rest)) = self.0.split_first() else {
            return 0;
        };
        self.0 = rest;
        first
    }

    fn of<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[usize::from(self.byte()) % choices.len()]
    }

    /// Returns mostly small numbers, and occasionally boundary values.
    fn number(&mut self) -> u64 {
        match self.byte() {
            byte @ 0..=239 => byte.into(),
            240..=247 => u64::MAX,
            248..=251 => u64::MAX / 2,
            _ => u64::from(u32::MAX),
        }
    }
}

struct Scene {
    now: Instant,
    serf: Serf,
    started: HashSet<OperationId>,
    asked: HashSet<QueryId>,
    received: Vec<QueryId>,
    events: HashSet<(u64, String, Vec<u8>)>,
    version: u64,
    times: [u64; 3],
    streams: u64,
    left: bool,
}

fn addr(node: usize) -> SocketAddr {
    let [.., last] = node.to_be_bytes();
    SocketAddr::new(IpAddr::from([10, 0, 0, last]), 7946)
}

/// Runs the input's operations on one node. The node must stay alive in its own view until it leaves, clocks must be monotonic,
/// operations and queries must complete exactly once, no event may be emitted twice, and streams must release their memory.
pub(crate) fn node(data: &[u8]) {
    let mut choices = Choices(data);
    let mut scene = Scene::new(choices.byte());
    for _ in 0..STEPS_MAX {
        if choices.0.is_empty() {
            break;
        }
        scene.step(&mut choices);
        scene.drain();
        scene.check();
    }
    // Let all operations time out.
    scene.wait(Duration::from_secs(700));
    assert!(
        scene.started.is_empty(),
        "operations that never end: {:?}",
        scene.started
    );
    assert!(
        scene.asked.is_empty(),
        "queries that are never done: {:?}",
        scene.asked
    );
    assert_eq!(scene.serf.gossip().held_bytes(), 0);
}

impl Scene {
    fn new(how: u8) -> Self {
        let now = Instant::now();
        let mut config = SerfConfig::new(NAMES[0], addr(0));
        config.keyring_file = (how & 1 != 0).then(|| "keyring".into());
        config.tags_file = (how & 2 != 0).then(|| "tags".into());
        config.early_done = how & 4 != 0;
        if how & 8 != 0 {
            config.snapshot = Some(Snapshot::new(now, b"", AfterLeave::StayAway));
        }
        if how & 16 != 0 {
            let key = Key::new(&[7; 16]).expect("a key");
            config.gossip.envelope.keyring = Some(Keyring::new(key));
            // Accept plaintext, so that this harness need not encrypt its packets.
            config.gossip.envelope.verify_incoming = false;
        }
        let mut serf =
            Serf::new(now, config, StdRng::seed_from_u64(how.into())).expect("it starts");
        if how & 32 == 0 {
            first_state::compare(|event| serf.handle_network(now, event));
        }
        Self {
            now,
            serf,
            started: HashSet::new(),
            asked: HashSet::new(),
            received: Vec::new(),
            events: HashSet::new(),
            version: 0,
            times: [0; 3],
            streams: 0,
            left: false,
        }
    }

    fn step(&mut self, choices: &mut Choices<'_>) {
        match choices.byte() % 16 {
            0..=3 => self.handle_of_node(choices),
            4 => self.handle_probe(choices),
            5 | 6 => self.handle_intent(choices),
            7 => self.handle_event(choices),
            8 => self.handle_query(choices),
            9 => self.handle_answer(choices),
            10 => self.compare(choices),
            11 | 12 => self.operate(choices),
            13 => self.ask(choices),
            14 => self.answer(choices),
            _ => {
                let long = choices.byte();
                self.wait(Duration::from_millis(u64::from(long) * u64::from(long)));
            }
        }
    }

    fn packet(&mut self, payload: &[u8]) {
        let from = addr(1);
        self.serf
            .handle_network(self.now, NetworkEvent::Packet { from, payload });
    }

    fn user(&mut self, message: &[u8]) {
        self.packet(&Message::User(message).to_bytes());
    }

    fn handle_of_node(&mut self, choices: &mut Choices<'_>) {
        let (node, from) = (choices.of(&NAMES), choices.of(&NAMES));
        let incarnation = choices.number() as u32;
        let message = match choices.byte() % 4 {
            0 | 1 => {
                let at = addr(usize::from(choices.byte() % 8));
                Message::Claim(Claim {
                    incarnation,
                    node: node.into(),
                    addr: Some(at.ip()),
                    port: at.port(),
                    meta: choices.of(&[&b""[..], b"\xff\x81\xa4role\xa3web", b"\xff\xc1", b"db"]),
                    versions: choices.of(&[Some(Versions::CURRENT), None]),
                    ..Claim::default()
                })
            }
            2 => Message::Claim(Claim::suspect(node, incarnation, from)),
            _ => Message::Claim(Claim::dead(node, incarnation, from)),
        };
        self.packet(&message.to_bytes());
    }

    fn handle_probe(&mut self, choices: &mut Choices<'_>) {
        let seq = choices.byte().into();
        let node = choices.of(&NAMES);
        let source = Ping {
            source_addr: Some(addr(2).ip()),
            source_port: choices.of(&[0, 7946]),
            source_node: "n2".into(),
            ..Ping::default()
        };
        let message = match choices.byte() % 4 {
            0 => Message::Ping(Ping {
                seq,
                node: node.into(),
                ..source
            }),
            1 => Message::IndirectPing(Ping {
                seq,
                target: choices.of(&[Some(addr(3).ip()), None]),
                port: 7946,
                node: node.into(),
                nack: true,
                ..source
            }),
            2 => Message::Ack(Ack::new(seq, choices.of(&[&b""[..], b"\x01\x80", b"\x01"]))),
            _ => Message::Nack(seq),
        };
        self.packet(&message.to_bytes());
    }

    fn handle_intent(&mut self, choices: &mut Choices<'_>) {
        let (node, ltime) = (choices.of(&NAMES), choices.number());
        let mut message = Vec::new();
        match choices.byte() % 3 {
            0 => JoinMessage {
                joins: ltime.is_multiple_of(2),
                ltime,
                node: node.into(),
            }
            .encode(&mut message),
            kind => LeaveMessage {
                ltime,
                node: node.into(),
                prune: kind == 2,
            }
            .encode(&mut message),
        }
        self.user(&message);
    }

    fn handle_event(&mut self, choices: &mut Choices<'_>) {
        let mut message = Vec::new();
        UserEventMessage {
            coalesce: choices.byte() & 1 != 0,
            ltime: choices.number(),
            name: choices.of(&TEXTS).into(),
            payload: choices.of(&[&b""[..], b"1", b"2"]),
            ..UserEventMessage::default()
        }
        .encode(&mut message);
        self.user(&message);
    }

    fn handle_query(&mut self, choices: &mut Choices<'_>) {
        let filters = [
            encode_node_filter(&[NAMES[0].to_owned()]),
            encode_tag_filter("role", choices.of(&["web", "(", ""])),
        ];
        let key = Key::new(&[choices.byte(); 16]).expect("a key");
        let mut payload = Vec::new();
        NodeKeyRequest {
            key: key.as_bytes(),
        }
        .encode(&mut payload);
        let source = addr(usize::from(choices.byte() % 3));
        let mut message = Vec::new();
        let (filter_count, flags) = (choices.byte(), choices.byte());
        let extensions = match flags >> 6 {
            0 => Default::default(),
            1 => QueryMessage::OUTCOME_REQUEST,
            2 => QueryMessage::RETRANSMISSION,
            _ => QueryMessage::OUTCOME_POLL,
        };
        QueryMessage {
            addr: source.ip(),
            port: source.port(),
            filters: filters
                .iter()
                .take(usize::from(filter_count % 3))
                .map(Vec::as_slice)
                .collect(),
            flags: u32::from(flags % 4),
            id: choices.byte().into(),
            ltime: choices.number(),
            name: choices.of(&TEXTS).into(),
            payload: &payload,
            relay_factor: choices.byte() % 4,
            source_node: choices.of(&NAMES).into(),
            timeout: choices.of(&[0, 1_000_000_000, u64::MAX / 2]),
            extensions,
        }
        .encode(&mut message);
        self.user(&message);
    }

    fn handle_answer(&mut self, choices: &mut Choices<'_>) {
        let mut message = Vec::new();
        let asked = self.asked.iter().max().copied();
        let query = asked.unwrap_or_else(|| QueryId {
            ltime: choices.number(),
            id: 1,
        });
        QueryResponseMessage {
            flags: choices.of(&[0, FLAG_ACK]),
            from: choices.of(&NAMES).into(),
            id: query.id,
            ltime: query.ltime,
            payload: choices.of(&[&b""[..], b"\x08\x81\xa6Result\xc3", b"\x06\x80"]),
            extensions: Default::default(),
        }
        .encode(&mut message);
        if choices.byte().is_multiple_of(4) {
            let mut relayed = Vec::new();
            RelayMessage {
                to: addr(2),
                name: "n2".into(),
                message: &message,
            }
            .encode(&mut relayed);
            message = relayed;
        }
        self.user(&message);
    }

    /// Receives a complete or truncated push/pull from a peer.
    fn compare(&mut self, choices: &mut Choices<'_>) {
        let nodes: Vec<Claim<'_>> = (0..choices.byte() % 6)
            .map(|_| Claim {
                node: choices.of(&NAMES).into(),
                addr: Some(addr(usize::from(choices.byte() % 8)).ip()),
                port: 7946,
                meta: b"",
                incarnation: choices.number() as u32,
                state: choices.of(&[
                    NodeState::Alive,
                    NodeState::Suspect,
                    NodeState::Dead,
                    NodeState::Left,
                ]),
                versions: choices.of(&[Some(Versions::CURRENT), None]),
                ..Claim::default()
            })
            .collect();
        let mut state = Vec::new();
        PushPullMessage {
            ltime: choices.number(),
            status_ltimes: (0..choices.byte() % 4)
                .map(|_| (choices.of(&NAMES).into(), choices.number()))
                .collect(),
            left_members: (0..choices.byte() % 3)
                .map(|_| choices.of(&NAMES).into())
                .collect(),
            event_ltime: choices.number(),
            query_ltime: choices.number(),
            ..PushPullMessage::default()
        }
        .encode(&mut state);
        let mut message = Vec::new();
        encode_push_pull(
            choices.byte() & 1 != 0,
            nodes.into_iter(),
            &state,
            &mut message,
        );
        let stream = StreamId::accepted(self.streams);
        self.streams += 1;
        let from = addr(2);
        let length = message.len() * usize::from(choices.of(&[4u8, 4, 4, 3])) / 4;
        self.serf
            .handle_network(self.now, NetworkEvent::Accepted { stream, from });
        let bytes = &message[..length];
        self.serf
            .handle_network(self.now, NetworkEvent::Received { stream, bytes });
        self.drain();
        self.serf.handle_network(
            self.now,
            NetworkEvent::Ended {
                stream,
                error: None,
            },
        );
    }

    fn operate(&mut self, choices: &mut Choices<'_>) {
        let key = Key::new(&[choices.byte() % 3; 16])
            .expect("a key")
            .to_base64();
        let operation = match choices.byte() % 12 {
            0 => Operation::Leave,
            1..=3 => {
                let addresses = vec![
                    choices
                        .of(&["10.0.0.1", "n1/10.0.0.1:7946", "host", "", ":"])
                        .to_owned(),
                ];
                Operation::Join {
                    addresses,
                    replay: choices.byte() & 1 != 0,
                }
            }
            4..=6 => Operation::ForceLeave {
                node: choices.of(&NAMES).to_owned(),
                prune: choices.byte() & 1 != 0,
            },
            7 | 8 => {
                let value = "x".repeat(usize::from(choices.byte()) * 4);
                Operation::SetTags([("role", value)].into_iter().collect::<Tags>())
            }
            9 => Operation::Key(KeyOperation::List),
            10 => Operation::Key(KeyOperation::Use(key)),
            _ => Operation::Key(KeyOperation::Install(key)),
        };
        self.left |= operation == Operation::Leave;
        let operation_id = self.serf.start(self.now, operation);
        assert!(self.started.insert(operation_id));
    }

    fn ask(&mut self, choices: &mut Choices<'_>) {
        if choices.byte() & 1 == 0 {
            let _ = self
                .serf
                .user_event(self.now, choices.of(&TEXTS), b"ours", false);
            return;
        }
        let (name, options) = (choices.of(&TEXTS), choices.byte());
        let mut request = QueryRequest::default();
        request.name = name.to_owned();
        request.request_ack = options & 1 != 0;
        request.request_outcomes = options & 2 != 0;
        request.relay_factor = choices.byte() % 4;
        request.timeout = choices.of(&[None, Some(Duration::from_secs(1))]);
        if let Ok(query) = self.serf.query(self.now, request) {
            assert!(self.asked.insert(query));
        }
    }

    fn answer(&mut self, choices: &mut Choices<'_>) {
        let which = usize::from(choices.byte());
        if let Some(&query) = self.received.get(which % self.received.len().max(1)) {
            let _ = self.serf.respond(self.now, query, b"answer");
        }
    }

    fn wait(&mut self, time: Duration) {
        let end = self.now + time;
        let mut turns = 0;
        while let Some(next) = self.serf.poll_timeout().filter(|next| *next <= end) {
            self.now = next.max(self.now);
            self.serf.handle_timeout(self.now);
            self.drain();
            turns += 1;
            assert!(turns < TURNS_MAX, "timers fire without end");
        }
        self.now = end;
    }

    fn drain(&mut self) {
        while let Some(command) = self.serf.poll_network() {
            let now = self.now;
            match command {
                // No node accepts the connection.
                NetworkCommand::Connect { stream, .. } => {
                    let error = Some("connection refused".to_owned());
                    self.serf
                        .handle_network(now, NetworkEvent::Ended { stream, error });
                }
                NetworkCommand::Close { stream } => {
                    self.serf.handle_network(
                        now,
                        NetworkEvent::Ended {
                            stream,
                            error: None,
                        },
                    );
                }
                NetworkCommand::Resolve { request, .. } => {
                    let result = Ok(vec![addr(3).ip()]);
                    self.serf
                        .handle_network(now, NetworkEvent::Resolved { request, result });
                }
                NetworkCommand::Compute(task) => {
                    self.serf
                        .handle_network(now, NetworkEvent::Computed(task.run()));
                }
                NetworkCommand::SendPacket { .. }
                | NetworkCommand::Write { .. }
                | NetworkCommand::Reset { .. } => {}
            }
        }
        while let Some(file) = self.serf.poll_file() {
            let result = match file {
                FileCommand::Keyring(_) => Ok(()),
                FileCommand::Tags(_) | FileCommand::Snapshot(_) => {
                    Err(std::io::ErrorKind::StorageFull.into())
                }
            };
            self.serf.file_written(self.now, result);
        }
        while let Some(output) = self.serf.poll_output() {
            self.take(output);
        }
    }

    fn take(&mut self, output: Output) {
        match output {
            Output::Event(Event::User(event)) => {
                let event = (event.ltime, event.name, event.payload);
                assert!(self.events.insert(event.clone()), "told twice: {event:?}");
            }
            Output::Event(Event::Query(query)) => {
                assert!(!self.received.contains(&query.id), "asked twice");
                self.received.push(query.id);
            }
            Output::QueryAck { query, .. } | Output::QueryResponse { query, .. } => {
                assert!(
                    self.asked.contains(&query),
                    "a record after its query was done"
                );
            }
            Output::QueryDone { query } => assert!(self.asked.remove(&query), "done twice"),
            Output::Completed { operation_id, .. } => {
                assert!(self.started.remove(&operation_id), "ended twice")
            }
            _ => {}
        }
    }

    fn check(&mut self) {
        let local = self.serf.local();
        assert_eq!(&*local.name, NAMES[0]);
        if !self.left {
            assert_eq!(local.status, MemberStatus::Alive);
        }
        let version = self.serf.members_version();
        assert!(version >= self.version);
        self.version = version;
        let mut times = [0; 3];
        self.serf.visit_stats(&mut |name, figure| {
            let clocks = ["member_time", "event_time", "query_time"];
            if let Some(which) = clocks.iter().position(|clock| *clock == name)
                && let StatValue::Count(time) = figure
            {
                times[which] = time;
            }
        });
        assert!(
            times
                .iter()
                .zip(&self.times)
                .all(|(now, before)| now >= before)
        );
        self.times = times;
    }
}
