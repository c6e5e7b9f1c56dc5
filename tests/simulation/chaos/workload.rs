//! The client workload: clients connect, send requests, subscribe, stall and disconnect.

use std::time::Duration;

use rand::RngExt;
use rmpv::Value;
use serfling::cluster::Cluster;
use serfling::model::ClusterError;
use serfling::rpc::{Peer, Service, SessionId};
use serfling::wire::rpc::Command;

use super::Chaos;
use crate::client::{Client, map};

/// Events with this prefix may be coalesced.
pub(super) const COALESCED: &str = "c";
/// Event handlers respond to queries with this prefix; clients respond to all other queries.
pub(super) const HANDLED: &str = "h";
/// A node's own handler must respond within this time, regardless of network faults.
pub(super) const HANDLED_WITHIN: Duration = Duration::from_secs(5);

impl Chaos {
    pub(super) fn connect(&mut self) {
        let Some(node) = self.any_up() else { return };
        let now = self.world.now;
        self.peers += 1;
        let peer = Peer::Unix(self.peers);
        let process = self.world.node(node);
        let run = process.run;
        let id = process.hub.accept(now, peer, Service::Rpc);
        if self.clients.keys().filter(|(of, _)| *of == node).count() >= 8 {
            // The client limit is reached, so this client is rejected.
            self.world.node(node).hub.handle_gone(now, id);
            return;
        }
        let mut client = Client::new(node, run);
        if let Some(key) = &self.auth_key {
            client.ask(Command::Auth, Some(map([("AuthKey", key.as_str().into())])));
        }
        let told = self.ledger.process((node, run)).told.len();
        if self.rng.random() {
            client.subscribe(told);
        }
        if self.rng.random_range(0..8) == 0 {
            client.monitor();
        }
        self.clients.insert((node, id), client);
        self.observe(node);
    }

    /// Sends events from one node until it applies backpressure, or up to a count that may exceed Serf's Lamport time window.
    pub(super) fn send_burst(&mut self) {
        let Some(node) = self.any_up() else { return };
        let count = self.rng.random_range(1..700);
        self.trace(format_args!("n{node} sends up to {count} events"));
        for _ in 0..count {
            if !self.world.serf(node).has_room_for_event() {
                break;
            }
            let name = format!("b{}", self.numbers);
            self.numbers += 1;
            let sent = self
                .world
                .with(node, |serf, now| serf.user_event(now, &name, b"", false));
            assert!(matches!(sent, Ok(()) | Err(ClusterError::Leaving)));
        }
        self.observe(node);
    }

    pub(super) fn step_random_client(&mut self) {
        let busy = self.clients.len();
        if busy > 0 {
            let which = self.rng.random_range(0..busy);
            let key = *self.clients.keys().nth(which).expect("there are so many");
            self.step_chaos_client(key);
        }
    }

    fn step_chaos_client(&mut self, key: (usize, SessionId)) {
        let now = self.world.now;
        let (node, id) = key;
        let choice = self.rng.random_range(0..100);
        let number = self.numbers;
        self.numbers += 1;
        let other = self.rng.random_range(0..self.options.nodes);
        let up = self.up(node);
        let Some(client) = self.clients.get_mut(&key) else {
            return;
        };
        let process = (node, client.run);
        match choice {
            0..=24 => {
                let coalesce = choice < 5;
                let name = format!("{}{number}", if coalesce { COALESCED } else { "e" });
                let body = map([
                    ("Name", name.as_str().into()),
                    (
                        "Payload",
                        Value::Binary(vec![b'x'; (number % 300) as usize]),
                    ),
                    ("Coalesce", coalesce.into()),
                ]);
                let seq = client.ask(Command::Event, Some(body));
                self.sending.insert((node, id, seq), name);
            }
            25..=36 => {
                let timeout = Duration::from_millis(self.rng.random_range(50..15_000));
                let kind = if number.is_multiple_of(2) {
                    "q"
                } else {
                    HANDLED
                };
                client.query(timeout, &format!("{kind}{number}"), (number % 3) as u8);
            }
            37..=42 => drop(client.ask(Command::Members, None)),
            43..=46 => drop(client.ask(Command::Stats, None)),
            47..=52 => {
                let value = "v".repeat((number % 60) as usize);
                let tags = Value::Map(vec![("role".into(), value.into())]);
                let none = Value::Array(Vec::new());
                client.ask(
                    Command::Tags,
                    Some(map([("Tags", tags), ("DeleteTags", none)])),
                );
            }
            53..=56 => {
                let body = map([("Node", format!("n{other}").into())]);
                client.ask(Command::GetCoordinate, Some(body));
            }
            57..=60 => drop(client.ask(Command::ListKeys, None)),
            61..=64 => {
                let body = map([
                    ("Name", "n1.*".into()),
                    ("Status", "alive".into()),
                    ("Tags", Value::Map(Vec::new())),
                ]);
                client.ask(Command::MembersFiltered, Some(body));
            }
            65..=66 => {
                let address = Value::from(self.world.address(other).to_string());
                let body = map([
                    ("Existing", Value::Array(vec![address])),
                    ("Replay", number.is_multiple_of(2).into()),
                ]);
                client.ask(Command::Join, Some(body));
                if number.is_multiple_of(2) {
                    self.history.allow_replay(node);
                }
            }
            // Only when the request executes immediately. Later, the target may be running again and would have to rejoin.
            69..=70 if up && client.unanswered() == 0 && self.world.get(other).is_none() => {
                let prune = number.is_multiple_of(2);
                let body = map([
                    ("Node", format!("n{other}").into()),
                    ("Prune", prune.into()),
                ]);
                client.ask(Command::ForceLeave, Some(body));
                let how = if prune { " for good" } else { "" };
                self.trace(format_args!("n{node} is to remove n{other}{how}"));
            }
            71..=75 => {
                let told = self.ledger.process(process).told.len();
                client.subscribe(told);
            }
            76..=79 => client.stop(),
            80..=86 => {
                client.stalled = !client.stalled;
                client.was_stalled = true;
            }
            87..=90 => self.vanish(key),
            91..=92 => {
                client.stalled = false;
                self.world.node(node).hub.handle_eof(now, id);
                // The client receives all outstanding responses and is then closed.
                self.clients.remove(&key);
                self.world.node(node).hub.handle_gone(now, id);
            }
            93 if self.world.count() > self.options.nodes * 2 / 3 => {
                client.ask(Command::Leave, None);
                self.unsound.insert(process);
            }
            _ => {}
        }
        self.world.settle(node);
        self.observe(node);
    }

    pub(super) fn vanish(&mut self, key: (usize, SessionId)) {
        let now = self.world.now;
        self.clients.remove(&key);
        if let Some(process) = self.world.get_mut(key.0) {
            process.hub.handle_gone(now, key.1);
        }
        self.sending.retain(|(node, id, _), _| (*node, *id) != key);
    }
}
