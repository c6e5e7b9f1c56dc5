//! A cluster of embedded nodes, which measures the latency from `broadcast` on one node to
//! `poll_event` on the others.
//!
//! The publisher's thread drives the first node, and each subscriber's thread drives one of the
//! others, as in an application that calls [`Driver::turn`] from its own loop. An event therefore
//! takes one hop, like a bare UDP packet.

use std::io;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use serfling::{Config, Driver, Error, Event, Node};

use crate::baseline::{READ_TIMEOUT, Transport};
use crate::step::{CONVERGENCE_TIMEOUT, PAYLOAD_BYTES};

/// Timeout of an event loop iteration when the calling thread must also check another condition,
/// such as convergence.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const PUBLISHER_INDEX: usize = 0;

/// A converged cluster whose nodes all run in this process.
pub(crate) struct EmbeddedCluster {
    /// The publisher, followed by the subscribers. Only one thread uses each node at a time, so the
    /// locks are uncontended.
    drivers: Vec<Mutex<Driver>>,
    nodes: Vec<Node>,
}

impl EmbeddedCluster {
    /// Starts a cluster with default settings, and waits until each node knows all others.
    pub(crate) fn new(node_count: usize) -> Self {
        let mut nodes = Vec::new();
        let mut drivers = Vec::new();
        for index in 0..node_count {
            let config = Config::new(format!("n{index}")).bind(([127, 0, 0, 1], 0).into());
            let (node, driver) = Node::new(config.seeds(nodes.first().map(Node::addr))).unwrap();
            nodes.push(node);
            drivers.push(driver);
        }
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        while nodes.iter().any(|node| node.members().len() < node_count) {
            assert!(Instant::now() < deadline, "the cluster did not converge");
            for driver in &mut drivers {
                driver.turn(Some(POLL_INTERVAL)).unwrap();
            }
        }
        let drivers = drivers.into_iter().map(Mutex::new).collect();
        Self { drivers, nodes }
    }

    fn lock_node(&self, index: usize) -> MutexGuard<'_, Driver> {
        self.drivers[index].lock().unwrap()
    }
}

impl Transport for EmbeddedCluster {
    fn subscriber_count(&self) -> usize {
        self.nodes.len() - 1
    }

    fn publish(&self, payloads: &[u8]) {
        let mut node = self.lock_node(PUBLISHER_INDEX);
        for payload in payloads.chunks(PAYLOAD_BYTES) {
            // Respect backpressure: run the node until it can accept another event.
            while node.try_broadcast("bench", payload) == Err(Error::Busy) {
                node.turn(None).unwrap();
            }
        }
        node.turn(Some(Duration::ZERO)).unwrap();
        while node.poll_event().is_some() {}
    }

    fn receive(&self, subscriber_index: usize, buffer: &mut [u8]) -> io::Result<usize> {
        let mut node = self.lock_node(subscriber_index + 1);
        let (payload_slots, _) = buffer.as_chunks_mut::<PAYLOAD_BYTES>();
        let deadline = Instant::now() + READ_TIMEOUT;
        let mut event_count = 0;
        loop {
            while event_count < payload_slots.len()
                && let Some(event) = node.poll_event()
            {
                if let Event::User(event) = event {
                    payload_slots[event_count].copy_from_slice(event.payload());
                    event_count += 1;
                }
            }
            if event_count > 0 {
                return Ok(event_count * PAYLOAD_BYTES);
            }
            let remaining_time = deadline.checked_duration_since(Instant::now());
            node.turn(Some(remaining_time.ok_or(io::ErrorKind::TimedOut)?))
                .unwrap();
        }
    }

    fn run_publisher_until(&self, deadline: Instant) {
        // Stop early, because a poll rounds its timeout up to milliseconds.
        while let Some(timeout) =
            deadline.checked_duration_since(Instant::now() + 2 * POLL_INTERVAL)
        {
            self.lock_node(PUBLISHER_INDEX).turn(Some(timeout)).unwrap();
        }
    }

    fn idle(&self) {
        self.lock_node(PUBLISHER_INDEX)
            .turn(Some(POLL_INTERVAL))
            .unwrap();
    }
}
