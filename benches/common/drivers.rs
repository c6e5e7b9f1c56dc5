//! Benchmark fixtures for two embedded nodes that the benchmark's own threads drive.

use std::time::Duration;

use serfling::{Config, Driver, Event, Node};

/// Starts two nodes on loopback, and runs them until an event has passed from one to the other.
pub(crate) fn start_pair(configure: impl Fn(Config) -> Config) -> [(Node, Driver); 2] {
    let config = |name| configure(Config::new(name).bind(([127, 0, 0, 1], 0).into()));
    let (far_node, mut far) = Node::new(config("far")).unwrap();
    let (near_node, mut near) = Node::new(config("near").seeds([far_node.addr()])).unwrap();
    while near.try_broadcast("first", "").is_err() {
        poll(&mut near);
        poll(&mut far);
    }
    while poll(&mut far).is_none() {
        poll(&mut near);
    }
    [(near_node, near), (far_node, far)]
}

/// Runs one iteration without waiting. Returns the payload if the other node's event has arrived.
pub(crate) fn poll(driver: &mut Driver) -> Option<Vec<u8>> {
    driver.turn(Some(Duration::ZERO)).unwrap();
    while let Some(event) = driver.poll_event() {
        if let Event::User(event) = event
            && !event.is_local()
        {
            return Some(event.into_payload());
        }
    }
    None
}

/// Passes one event from `near` to `far` on this thread, so that no scheduler is involved.
pub(crate) fn hop(near: &mut Driver, far: &mut Driver, payload: &[u8]) {
    near.try_broadcast("ping", payload).unwrap();
    near.turn(Some(Duration::ZERO)).unwrap();
    while poll(far).is_none() {}
}

/// Returns `len` bytes of JSON with varied numbers, which compresses about as well as real data.
pub(crate) fn json_payload(len: usize) -> Vec<u8> {
    let field = |index: u32| {
        let value = index.wrapping_mul(2_654_435_761) >> 8;
        format!("\"field{index}\":{value},").into_bytes()
    };
    (1..).flat_map(field).take(len).collect()
}
