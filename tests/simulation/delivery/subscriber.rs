//! An RPC client that follows the user events of one node, and passes them to the history checker.
//! It drops its connection at random points, also within a record or a replay, and then resumes
//! from its last position.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rmpv::Value;
use serfling::internal::server::connections::{ClientAddr, ConnectionId, GatherBuffer, Service};
use serfling::internal::wire::rpc::{Command, Flag, HandshakeRequest, StreamRequest, push_command};

use crate::history::HistoryChecker;
use crate::simulator::Simulation;

/// The probability that the connection is dropped after a read.
const DISCONNECT_RATE: f64 = 0.2;

pub(super) struct Subscriber {
    pub(super) node: usize,
    /// The run of the node that accepted the connection, and the connection there.
    connection: Option<(u32, ConnectionId)>,
    undecoded: Vec<u8>,
    position: String,
    /// The run of the node that issued `position`.
    position_run: u32,
    /// Separate from the simulator's generator, so that the subscriber does not change which faults
    /// occur.
    rng: StdRng,
}

impl Subscriber {
    /// Subscribes to a running node.
    pub(super) fn start(
        sim: &mut Simulation,
        history: &mut HistoryChecker,
        node: usize,
        seed: u64,
    ) -> Self {
        history.record_consumer(node, sim.now);
        let mut subscriber = Self {
            node,
            connection: None,
            undecoded: Vec::new(),
            position: String::new(),
            position_run: sim.process(node).run_number,
            rng: StdRng::seed_from_u64(seed + node as u64),
        };
        subscriber.read_all(sim, history);
        subscriber
    }

    /// Reads until the node has nothing more to send.
    pub(super) fn read_all(&mut self, sim: &mut Simulation, history: &mut HistoryChecker) {
        while self.read(sim, history) {}
    }

    /// Like [`read_all`](Self::read_all), but may drop the connection instead, until the next call.
    pub(super) fn read_some(&mut self, sim: &mut Simulation, history: &mut HistoryChecker) {
        while self.read(sim, history) {
            if self.rng.random_bool(DISCONNECT_RATE) {
                let (_, id) = self.connection.take().unwrap();
                let now = sim.now;
                sim.process_mut(self.node).core.handle_disconnect(now, id);
                sim.execute_pending_commands(self.node);
                return;
            }
        }
    }

    /// Connects if necessary, and reads a random part of the node's output. Returns whether there
    /// was any.
    fn read(&mut self, sim: &mut Simulation, history: &mut HistoryChecker) -> bool {
        let now = sim.now;
        let process = sim.find_process_mut(self.node);
        let Some(process) = process.filter(|process| !process.is_paused) else {
            return false;
        };
        let core = &mut process.core;
        let run = process.run_number;
        let id = match self.connection {
            Some((connected_run, id)) if connected_run == run => id,
            _ => {
                let id = core.accept(now, ClientAddr::Unix(0), Service::Rpc);
                core.handle_client_bytes(now, id, &self.encode_requests());
                self.connection = Some((run, id));
                self.undecoded = Vec::new();
                id
            }
        };
        while core.has_deferred_work() {
            core.handle_deferred_commands(now);
        }
        let mut buffer = GatherBuffer::default();
        let output = core.connections().next_write_bytes(id, &mut buffer);
        let len = output.len().min(self.rng.random_range(1..2000));
        self.undecoded.extend(&output[..len]);
        core.connections_mut().handle_sent(id, len);
        sim.execute_pending_commands(self.node);
        while let Some(object) = self.decode_object() {
            match object["Event"].as_str() {
                Some("user") if object["Coalesce"] == Value::from(false) => {
                    history.check_consumed(self.node, now, object["Name"].as_str().unwrap());
                }
                Some("events-lost") => {
                    let sender = object["Sender"].as_str();
                    let count = object["Count"].as_u64();
                    history.record_consumer_loss(self.node, now, sender.unwrap(), count.unwrap());
                }
                Some("gap") => {
                    // The stream history is large enough for all events of a test.
                    assert!(
                        object["Missed"].is_nil() && self.position_run != run,
                        "{object}"
                    );
                    self.position_run = run;
                }
                _ => {}
            }
            if let Some(position) = object["Position"].as_str() {
                assert_eq!(self.position_run, run, "no gap precedes {object}");
                self.position = position.to_owned();
            }
        }
        len > 0
    }

    fn encode_requests(&self) -> Vec<u8> {
        let mut requests = Vec::new();
        let handshake = HandshakeRequest {
            extended: Flag(true),
            version: 1,
        };
        push_command(&mut requests, Command::Handshake, 0, Some(&handshake));
        let stream = StreamRequest {
            after: Some(self.position.as_str().into()),
            prefetch: None,
            resumes_work: None,
            steerable: None,
            r#type: "user".into(),
        };
        push_command(&mut requests, Command::Stream, 1, Some(&stream));
        requests
    }

    /// Takes the next complete header or body.
    fn decode_object(&mut self) -> Option<Value> {
        let mut rest = &self.undecoded[..];
        let object = rmpv::decode::read_value(&mut rest).ok()?;
        self.undecoded = rest.to_vec();
        Some(object)
    }
}
