//! A cluster of embedded nodes, which measures the latency from `user_event` on one node to `poll_event` on the others.
//!
//! The publisher's thread drives the first node, and each subscriber's thread drives one of the others, as in an application that
//! calls [`Server::turn`] from its own loop. An event therefore takes one hop, like a bare UDP packet.

use std::io;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use serfling::cluster::Cluster;
use serfling::model::Event;
use serfling::node::{NodeEvent, Server};
use serfling::serf::{Serf, SerfConfig};

use crate::baseline::{READ_TIMEOUT, Transport};
use crate::cluster::{CONVERGENCE_TIMEOUT, PAYLOAD_BYTES};

/// Timeout of an event loop iteration when the calling thread must also check another condition, such as convergence.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const PUBLISHER_INDEX: usize = 0;

/// A converged cluster whose nodes all run in this process.
pub(crate) struct EmbeddedCluster {
    /// The publisher, followed by the subscribers. Only one thread uses each node at a time, so the locks are
    /// uncontended.
    nodes: Vec<Mutex<Server<Serf>>>,
}

impl EmbeddedCluster {
    /// Starts a cluster with default settings, and waits until each node knows all others.
    pub(crate) fn new(node_count: usize) -> Self {
        let mut nodes: Vec<Server<Serf>> = Vec::new();
        for index in 0..node_count {
            let mut config = SerfConfig::new(format!("n{index}"), ([127, 0, 0, 1], 0).into());
            let seed_serf = nodes.first().map(|node| node.node().cluster());
            let seed_address = seed_serf.map(|serf| serf.gossip().advertise_addr().to_string());
            config.gossip.seeds.extend(seed_address);
            let mut node = Server::serf(config, Default::default()).unwrap();
            // The publisher never polls for events, so they would only accumulate there.
            if index != PUBLISHER_INDEX {
                node.enable_events();
            }
            nodes.push(node);
        }
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        let knows_all_members =
            |node: &Server<Serf>| node.node().cluster().member_count() == node_count;
        while !nodes.iter().all(knows_all_members) {
            assert!(Instant::now() < deadline, "the cluster did not converge");
            for node in &mut nodes {
                node.turn(Some(POLL_INTERVAL)).unwrap();
            }
        }
        Self {
            nodes: nodes.into_iter().map(Mutex::new).collect(),
        }
    }

    fn lock_node(&self, index: usize) -> MutexGuard<'_, Server<Serf>> {
        self.nodes[index].lock().unwrap()
    }
}

impl Transport for EmbeddedCluster {
    fn subscriber_count(&self) -> usize {
        self.nodes.len() - 1
    }

    fn publish(&self, payloads: &[[u8; PAYLOAD_BYTES]]) {
        let mut node = self.lock_node(PUBLISHER_INDEX);
        for payload in payloads {
            // Respect backpressure: run the node until it can accept another event.
            while !node.node().cluster().has_event_capacity() {
                node.turn(None).unwrap();
            }
            node.with_cluster(|serf, now| serf.user_event(now, "bench", payload, false))
                .unwrap();
        }
        node.turn(Some(Duration::ZERO)).unwrap();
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
                if let NodeEvent::Event(Event::User(event)) = event {
                    payload_slots[event_count].copy_from_slice(&event.payload);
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

    fn idle(&self) {
        self.lock_node(PUBLISHER_INDEX)
            .turn(Some(POLL_INTERVAL))
            .unwrap();
    }
}
