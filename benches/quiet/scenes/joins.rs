//! Joins.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use serfling::client::Client;

use super::{Listener, Scene, connect, try_connect};
use crate::common::agent::{Agent, Kind, free_port};

/// The seed starts this long after a failed join attempt, well before the next attempt. Its own join and its peer's join are
/// therefore never coalesced.
const SEED_STARTS_AFTER: Duration = Duration::from_millis(300);

/// A node retries joining a seed that starts late.
pub(super) struct LateSeed {
    kind: Kind,
    seed_port: u16,
    waiting: Option<Agent>,
}

impl LateSeed {
    pub(super) fn new(kind: Kind) -> Self {
        Self {
            kind,
            seed_port: 0,
            waiting: None,
        }
    }
}

impl Scene for LateSeed {
    fn prepare(&mut self) {
        self.seed_port = free_port();
        let join = format!("-retry-join=127.0.0.1:{}", self.seed_port);
        let arguments = ["-node=late", &join, "-retry-interval=1s"];
        self.waiting = Some(Agent::start(self.kind, &arguments));
    }

    fn measure(&mut self) -> Vec<Duration> {
        // Fail the current attempt now, which fixes the time of the next attempt.
        let place = TcpListener::bind(("127.0.0.1", self.seed_port)).unwrap();
        let tried = place.accept().unwrap();
        drop((tried, place));
        std::thread::sleep(SEED_STARTS_AFTER);
        let begin = Instant::now();
        let ports = (free_port(), self.seed_port);
        let seed = Agent::spawn_at(self.kind, &["-node=seed"], ports);
        let client = loop {
            match try_connect(seed.rpc_port) {
                Some(client) => break client,
                None => std::thread::sleep(Duration::from_millis(1)),
            }
        };
        // Member events are coalesced for a second, so this subscription is early enough.
        let end = Listener::new(client, "member-join").wait_join("late");
        self.waiting = None;
        vec![end - begin]
    }
}

/// Two nodes that do not know each other: one is told to join the other.
pub(super) struct Join {
    kind: Kind,
    pair: Option<[Agent; 2]>,
    parts: Option<(Client, Listener)>,
}

impl Join {
    pub(super) fn new(kind: Kind) -> Self {
        Self {
            kind,
            pair: None,
            parts: None,
        }
    }
}

impl Scene for Join {
    fn prepare(&mut self) {
        let pair = ["-node=n1", "-node=n2"].map(|name| Agent::start(self.kind, &[name]));
        let listener = Listener::new(connect(&pair[1]), "member-join");
        self.parts = Some((connect(&pair[0]), listener));
        self.pair = Some(pair);
    }

    fn measure(&mut self) -> Vec<Duration> {
        let (Some([_, other]), Some((client, listener))) = (&self.pair, &mut self.parts) else {
            panic!("it is prepared");
        };
        let address = format!("127.0.0.1:{}", other.gossip_port);
        let begin = Instant::now();
        let joined = client.join(&[address], false).unwrap();
        let answered = begin.elapsed();
        assert_eq!(joined.count, 1, "{joined:?}");
        vec![answered, listener.wait_join("n1") - begin]
    }

    fn settle(&mut self) {
        (self.parts, self.pair) = (None, None);
    }
}
