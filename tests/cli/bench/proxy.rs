//! A TCP proxy between the load generator and a real agent, which records the commands and can
//! simulate a distant or dying agent.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Barrier, Mutex};
use std::time::Duration;

use rmpv::Value as Msgpack;

use super::rpc_address;
use crate::common::agent::Agent;

/// How the proxy treats connections. Before each run, the load generator opens one connection to
/// read the agent's version.
#[derive(Default)]
pub(super) struct ProxyOptions {
    /// The delay of everything that a client sends.
    pub(super) delay: Duration,
    /// After this many connections, the proxy closes its port.
    pub(super) connections_max: Option<usize>,
    /// Holds back all connections but the first until this many are waiting.
    pub(super) group_size: usize,
}

/// The bytes that a client has sent on one connection.
type Recording = Arc<Mutex<Vec<u8>>>;

pub(super) struct Proxy {
    pub(super) address: String,
    recordings: Arc<Mutex<Vec<Recording>>>,
}

impl Proxy {
    pub(super) fn start(agent: &Agent, options: ProxyOptions) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Self {
            address: listener.local_addr().unwrap().to_string(),
            recordings: Arc::default(),
        };
        let agent_address = rpc_address(agent);
        let recordings = Arc::clone(&proxy.recordings);
        let group = Arc::new(Barrier::new(options.group_size));
        std::thread::spawn(move || {
            for index in 0..options.connections_max.unwrap_or(usize::MAX) {
                let (client, _) = listener.accept().unwrap();
                let agent = TcpStream::connect(&agent_address).unwrap();
                let recording = Recording::default();
                recordings.lock().unwrap().push(Arc::clone(&recording));
                let group = Arc::clone(&group);
                std::thread::spawn(move || {
                    if index > 0 {
                        group.wait();
                    }
                    std::thread::scope(|scope| {
                        scope.spawn(|| forward(&agent, &client, Duration::ZERO, &Mutex::default()));
                        forward(&client, &agent, options.delay, &recording);
                    });
                });
            }
        });
        proxy
    }

    /// Returns the values of a field in all command bodies that have it.
    pub(super) fn recorded_fields(&self, field_name: &str) -> Vec<Msgpack> {
        let mut values = Vec::new();
        for recording in self.recordings.lock().unwrap().iter() {
            let recording = recording.lock().unwrap();
            let mut bytes = &recording[..];
            while let Ok(object) = rmpv::decode::read_value(&mut bytes) {
                if !object[field_name].is_nil() {
                    values.push(object[field_name].clone());
                }
            }
        }
        values
    }
}

/// Copies one direction of a connection until it closes.
fn forward(mut from: &TcpStream, mut to: &TcpStream, delay: Duration, recording: &Mutex<Vec<u8>>) {
    let _ = to.set_nodelay(true);
    let mut buffer = [0; 4096];
    while let Ok(len @ 1..) = from.read(&mut buffer) {
        recording.lock().unwrap().extend_from_slice(&buffer[..len]);
        std::thread::sleep(delay);
        if to.write_all(&buffer[..len]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}
