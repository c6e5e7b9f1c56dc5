//! Fuzz harnesses for framing and client sessions, shared by the fuzz targets and a bounded run in the test suite.

#![allow(dead_code, reason = "each fuzz target uses only part of this module")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::log_ring::LogRing;
use serfling::model::RpcStats;
use serfling::node::Node;
use serfling::rpc::{ClientAddr, Config, GatherBuffer, Service, SessionId, Sessions};
use serfling::serf::{Serf, SerfConfig};
use serfling::util::msgpack::frame::FrameScanner;

const HANDSHAKE_REQUEST: &[u8] = b"\x82\xa7Command\xa9handshake\xa3Seq\x00\x81\xa7Version\x01";
const MEMBERS_REQUEST: &[u8] = b"\x82\xa7Command\xa7members\xa3Seq\x01";
/// Length of a successful response without a body, such as the response to a handshake.
const RESPONSE_HEADER_BYTES: usize = 13;
const REQUEST_BYTES_MAX: usize = 64 * 1024;
const OUTBOX_BYTES_MAX: usize = 256 * 1024;

/// Entry point of the `frame` fuzz target. The scanner must find the same frame boundary however the input is
/// fragmented. The first byte selects the fragment size.
pub(crate) fn frame(data: &[u8]) {
    let Some((&fragment_selector, bytes)) = data.split_first() else {
        return;
    };
    let unfragmented = FrameScanner::new(4096).scan(bytes);
    let mut scanner = FrameScanner::new(4096);
    let mut fragmented = None;
    let fragment_len = usize::from(fragment_selector) + 1;
    for end in (0..=bytes.len()).step_by(fragment_len).chain([bytes.len()]) {
        let scan_result = scanner.scan(&bytes[..end]);
        let is_done = scan_result != Ok(None);
        fragmented = Some(scan_result);
        if is_done {
            break;
        }
    }
    assert_eq!(fragmented, Some(unfragmented), "in steps of {fragment_len}");
}

/// Entry point of the `session` fuzz target, which runs `run_session` with an RPC client.
pub(crate) fn session(data: &[u8]) {
    run_session(data, Service::Rpc, |_| {});
}

/// Sends `data` from a client of `service` in fragments, with pauses between them. The client's pending output must
/// stay bounded, a second client must still be served, and all state must be freed when both disconnect. `configure`
/// is applied to the node first.
///
/// The first byte holds flags. Bit 0 makes an RPC client perform the handshake, and bit 1 configures an auth token.
/// The upper six bits select the fragment size, and bit 2 also makes the client read its responses.
pub(crate) fn run_session(data: &[u8], service: Service, configure: impl FnOnce(&mut Node<Serf>)) {
    let Some((&flags, bytes)) = data.split_first() else {
        return;
    };
    let mut now = Instant::now();
    let mut config = Config::default();
    config.auth_token = (flags & 2 != 0).then(|| "key".into());
    config.request_bytes_max = REQUEST_BYTES_MAX;
    config.outbox_bytes_max = OUTBOX_BYTES_MAX;
    let local_addr = ([127, 0, 0, 1], 7946).into();
    let rng = StdRng::seed_from_u64(5);
    let cluster =
        Serf::new(now, SerfConfig::new("n1", local_addr), rng).expect("the configuration is valid");
    let sessions =
        Sessions::new(now, config, Arc::new(LogRing::new())).expect("the configuration is valid");
    let mut node = Node::new(now, cluster, sessions);
    configure(&mut node);
    let mut accept = |service| node.accept(now, ClientAddr::Unix(0), service);
    let (fuzzed_client, bystander_client) = (accept(service), accept(Service::Rpc));
    if flags & 1 != 0 && service == Service::Rpc {
        node.handle_client_bytes(now, fuzzed_client, HANDSHAKE_REQUEST);
    }
    for fragment in bytes.chunks(usize::from(flags >> 2) + 1) {
        node.handle_client_bytes(now, fuzzed_client, fragment);
        process_pending(&mut node, now);
        assert!(
            node.connections().sendable_bytes(fuzzed_client)
                <= 2 * OUTBOX_BYTES_MAX + REQUEST_BYTES_MAX,
            "pending output must be bounded"
        );
        if flags & 4 != 0 {
            drain_output(&mut node, fuzzed_client);
        }
        now += Duration::from_millis(1);
        node.handle_timeout(now);
        while node.poll_network().is_some() {}
    }
    node.handle_eof(now, fuzzed_client);
    process_pending(&mut node, now);

    node.handle_client_bytes(now, bystander_client, HANDSHAKE_REQUEST);
    assert_eq!(
        drain_output(&mut node, bystander_client),
        RESPONSE_HEADER_BYTES,
        "other clients must still be served"
    );
    node.handle_client_bytes(now, bystander_client, MEMBERS_REQUEST);
    assert!(drain_output(&mut node, bystander_client) >= RESPONSE_HEADER_BYTES);
    node.handle_disconnect(now, fuzzed_client);
    node.handle_disconnect(now, bystander_client);
    // Let the cluster's queries and joins time out.
    node.handle_timeout(now + Duration::from_secs(3600));
    assert_eq!(
        node.sessions().gauges(),
        RpcStats::default(),
        "all client state must be freed"
    );
}

/// Runs the node's deferred work, for a bounded number of event loop iterations.
fn process_pending(node: &mut Node<Serf>, now: Instant) {
    for _ in 0..100 {
        node.handle_deferred_requests(now);
        if !node.has_deferred_work() {
            break;
        }
    }
}

/// Drains a client's pending output, as a socket would, and returns the number of bytes.
fn drain_output(node: &mut Node<Serf>, id: SessionId) -> usize {
    let mut gather_buffer = GatherBuffer::default();
    let mut sent_bytes = 0;
    loop {
        let len = node
            .connections()
            .next_write_bytes(id, &mut gather_buffer)
            .len();
        if len == 0 {
            return sent_bytes;
        }
        node.connections_mut().handle_sent(id, len);
        sent_bytes += len;
    }
}
