//! Fuzz harnesses for framing and client sessions, shared by the fuzz targets and a bounded run in the test suite.

#![allow(dead_code, reason = "each fuzz target uses only part of this module")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::log_ring::LogRing;
use serfling::model::RpcFigures;
use serfling::node::Node;
use serfling::rpc::{Config, GatherBuffer, Peer, Service, SessionId, Sessions};
use serfling::serf::{Serf, SerfConfig};
use serfling::util::msgpack::frame::Scanner;

const HANDSHAKE: &[u8] = b"\x82\xa7Command\xa9handshake\xa3Seq\x00\x81\xa7Version\x01";
const MEMBERS: &[u8] = b"\x82\xa7Command\xa7members\xa3Seq\x01";
const REQUEST_BYTES_MAX: usize = 64 * 1024;
const OUTBOX_BYTES_MAX: usize = 256 * 1024;

/// The scanner must find the same frame boundary however the input is fragmented. The first byte selects the fragment size.
pub(crate) fn frame(data: &[u8]) {
    let Some((&cut, bytes)) = data.split_first() else {
        return;
    };
    let whole = Scanner::new(4096).scan(bytes);
    let mut scanner = Scanner::new(4096);
    let mut last = None;
    let step = usize::from(cut) + 1;
    for end in (0..=bytes.len()).step_by(step).chain([bytes.len()]) {
        let progress = scanner.scan(&bytes[..end]);
        let done = progress != Ok(None);
        last = Some(progress);
        if done {
            break;
        }
    }
    assert_eq!(last, Some(whole), "in steps of {step}");
}

/// A client sends `data` in fragments and with pauses. No other client may be affected, and all of the client's state must be
/// freed when it disconnects.
///
/// The first byte selects whether the client performs the handshake, whether there is an auth token, and the fragment size.
pub(crate) fn session(data: &[u8]) {
    conversation(data, Service::Rpc, |_| {});
}

/// Like `session`, for a client of any service. `prepare` configures the node first.
pub(crate) fn conversation(data: &[u8], service: Service, prepare: impl FnOnce(&mut Node<Serf>)) {
    let Some((&how, bytes)) = data.split_first() else {
        return;
    };
    let mut now = Instant::now();
    let mut config = Config::default();
    config.auth_key = (how & 2 != 0).then(|| "key".into());
    config.request_bytes_max = REQUEST_BYTES_MAX;
    config.outbox_bytes_max = OUTBOX_BYTES_MAX;
    let here = ([127, 0, 0, 1], 7946).into();
    let random = StdRng::seed_from_u64(5);
    let cluster = Serf::new(now, SerfConfig::new("n1", here), random).expect("it starts");
    let sessions = Sessions::new(now, config, Arc::new(LogRing::new())).expect("it starts");
    let mut node = Node::new(now, cluster, sessions);
    prepare(&mut node);
    let mut accept = |service| node.accept(now, Peer::Unix(0), service);
    let (fuzzed, watcher) = (accept(service), accept(Service::Rpc));
    if how & 1 != 0 && service == Service::Rpc {
        node.handle_bytes(now, fuzzed, HANDSHAKE);
    }
    for piece in bytes.chunks(usize::from(how >> 2) + 1) {
        node.handle_bytes(now, fuzzed, piece);
        go_on(&mut node, now);
        assert!(
            node.connections().pending_bytes(fuzzed) <= 2 * OUTBOX_BYTES_MAX + REQUEST_BYTES_MAX,
            "pending output must be bounded"
        );
        if how & 4 != 0 {
            take(&mut node, fuzzed);
        }
        now += Duration::from_millis(1);
        node.handle_timeout(now);
        while node.poll_network().is_some() {}
    }
    node.handle_eof(now, fuzzed);
    go_on(&mut node, now);

    node.handle_bytes(now, watcher, HANDSHAKE);
    assert_eq!(
        take(&mut node, watcher),
        13,
        "other clients must still be served"
    );
    node.handle_bytes(now, watcher, MEMBERS);
    assert!(take(&mut node, watcher) >= 13);
    node.handle_gone(now, fuzzed);
    node.handle_gone(now, watcher);
    // Let the cluster's queries and joins time out.
    node.handle_timeout(now + Duration::from_secs(3600));
    assert_eq!(
        node.sessions().gauges(),
        RpcFigures::default(),
        "all client state must be freed"
    );
}

fn go_on(node: &mut Node<Serf>, now: Instant) {
    for _ in 0..100 {
        if !node.handle_ready(now) {
            break;
        }
    }
}

fn take(node: &mut Node<Serf>, id: SessionId) -> usize {
    let mut gathered = GatherBuffer::default();
    let mut taken = 0;
    loop {
        let count = node.connections().pending(id, &mut gathered).len();
        if count == 0 {
            return taken;
        }
        node.connections_mut().handle_sent(id, count);
        taken += count;
    }
}
