//! Tests of a server nested in a host application's edge-triggered event loop, and of calls through a `Handle` from
//! other threads.
//!
//! The server is a standalone node with no timers, so a lost wakeup makes a test time out instead of merely delaying
//! it.

use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token, Waker};
use serfling::client::{Client, ClientOptions, StreamEvent};
use serfling::cluster::Cluster;
use serfling::log_ring::{Level, LogRing};
use serfling::model::{Event, QueryRequest};
use serfling::node::{ExitReason, Handle, HandleError, NodeEvent, Server};
use serfling::rpc::Config;
use serfling::serf::Serf;

use crate::common::raw::{RawClient, encode_request, map};
use crate::common::standalone::{standalone_config, standalone_node};

/// Timeout for any wait, generous enough for a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of requests that each client pipelines, small enough to fit in the socket buffers.
const REQUEST_COUNT: usize = 1500;

/// The mio tokens that the host loop registers.
const SERVER_TOKEN: Token = Token(0);
const WAKER_TOKEN: Token = Token(1);

/// Creates a server for a standalone node, listening on a free port. Returns the server and its RPC address.
fn bind_server() -> (Server<Serf>, String) {
    let cluster = standalone_node(Instant::now(), standalone_config("host"));
    let mut server = Server::new(Config::default(), cluster, Arc::new(LogRing::new())).unwrap();
    let address = server.listen(&"127.0.0.1:0".parse().unwrap()).unwrap();
    (server, address.to_string())
}

fn connect(address: &str) -> Client {
    Client::connect(&ClientOptions::new(address.parse().unwrap())).unwrap()
}

#[test]
fn work_queued_between_iterations_runs_before_host_sleeps() {
    let (server, address) = bind_server();
    let handle = server.handle();
    let mut poll = Poll::new().unwrap();
    let waker = Arc::new(Waker::new(poll.registry(), WAKER_TOKEN).unwrap());
    // The host thread shares the waker, so that it stays registered for as long as the loop runs.
    let host_waker = Arc::clone(&waker);
    let host_thread = std::thread::spawn(move || {
        let mut server = server;
        let fd = server.as_raw_fd();
        poll.registry()
            .register(&mut SourceFd(&fd), SERVER_TOKEN, Interest::READABLE)
            .unwrap();
        let mut events = Events::with_capacity(8);
        while !server.is_stopped() {
            poll.poll(&mut events, server.poll_timeout()).unwrap();
            if events.iter().any(|event| event.token() == WAKER_TOKEN) {
                // The host emits an event and skips `turn`. `poll_timeout` must now keep the host from sleeping on
                // the pending delivery.
                server
                    .with_cluster(|cluster, now| cluster.user_event(now, "from-host", b"", false))
                    .unwrap();
                continue;
            }
            server.turn(Some(Duration::ZERO)).unwrap();
        }
        drop(host_waker);
    });
    let mut client = connect(&address);
    let stream = client.stream("user").unwrap();
    for _ in 0..20 {
        waker.wake().unwrap();
        // The server has no timers, so nothing else would flush this event.
        let event = client.next(&stream, Some(TEST_TIMEOUT)).unwrap();
        assert!(matches!(event, Some(StreamEvent::User(event)) if event.name == "from-host"));
    }
    handle.stop();
    host_thread.join().unwrap();
}

#[test]
fn leftover_work_completes_without_another_wakeup() {
    let (mut server, address) = bind_server();
    let (_, port) = address.rsplit_once(':').unwrap();
    // Stopping a subscription that does not exist is a cheap request with a short response.
    let stop_request_body = map([("Stop", 7.into())]);
    let handshake = encode_request("handshake", 0, Some(&map([("Version", 1.into())])));
    let burst = [
        handshake,
        encode_request("stop", 1, Some(&stop_request_body)).repeat(REQUEST_COUNT),
    ]
    .concat();
    // All requests are in the socket buffers before the first event loop iteration, and take several iterations to
    // process.
    let mut clients: Vec<_> = (0..16)
        .map(|_| RawClient::connect(port.parse().unwrap()))
        .collect();
    for client in &mut clients {
        client.send_raw(&burst);
    }
    let handle = server.handle();
    assert!(format!("{handle:?}").starts_with("Handle"));
    let server_thread = std::thread::spawn(move || server.run().unwrap());
    for client in &mut clients {
        // One response per request, plus the handshake's.
        for _ in 0..=REQUEST_COUNT {
            client.read();
        }
    }
    handle.stop();
    server_thread.join().unwrap();
}

/// Runs a server on its own thread. Only the test wakes it. Returns its handle, its RPC address and the thread.
fn spawn_server() -> (Handle<Serf>, String, std::thread::JoinHandle<ExitReason>) {
    let (mut server, address) = bind_server();
    let handle = server.handle();
    let server_thread = std::thread::spawn(move || server.run().unwrap());
    (handle, address, server_thread)
}

#[test]
fn handle_sends_events_and_updates_tags_until_server_stops() {
    let (handle, address, server_thread) = spawn_server();
    let mut client = connect(&address);
    let stream = client.stream("*").unwrap();
    let reply = handle.user_event("from-thread", b"1", false).unwrap();
    assert_eq!(reply.wait(), Ok(Ok(())));
    let read_event =
        |client: &mut Client| client.next(&stream, Some(TEST_TIMEOUT)).unwrap().unwrap();
    assert!(
        matches!(read_event(&mut client), StreamEvent::User(event) if event.name == "from-thread")
    );
    // An oversized event is rejected rather than silently lost.
    let reply = handle.user_event("large", vec![0; 10_000], false).unwrap();
    assert!(reply.wait().unwrap().is_err());
    let start_reply = handle.call(|cluster, now| cluster.set_tag(now, "role", Some("web")));
    start_reply.unwrap().wait().unwrap();
    assert!(matches!(read_event(&mut client), StreamEvent::Member(_)));
    let role_reply =
        handle.call(|cluster, _| cluster.local_member().tags.get("role").map(str::to_owned));
    assert_eq!(role_reply.unwrap().wait(), Ok(Some("web".to_owned())));
    handle.stop();
    server_thread.join().unwrap();
    assert_eq!(
        handle.user_event("late", b"", false).unwrap_err(),
        HandleError::Stopped
    );
}

#[test]
fn query_response_can_come_from_another_thread() {
    let (mut server, address) = bind_server();
    server.enable_events();
    let handle = server.handle();
    let (query_id_sender, query_ids) = channel();
    let host_thread = std::thread::spawn(move || {
        while !server.is_stopped() {
            server.turn(None).unwrap();
            while let Some(event) = server.poll_event() {
                if let NodeEvent::Event(Event::Query(query)) = event {
                    query_id_sender.send(query.id).unwrap();
                }
            }
        }
    });
    let responder_handle = handle.clone();
    let responder_thread = std::thread::spawn(move || {
        for query_id in query_ids {
            let respond = move |cluster: &mut Serf, now| cluster.respond(now, query_id, b"42");
            responder_handle.call(respond).unwrap();
        }
    });
    let mut client = connect(&address);
    let mut request = QueryRequest::default();
    request.name = "answer".into();
    request.timeout = Some(TEST_TIMEOUT);
    let query = client.query(&request).unwrap();
    let reply = client.next(&query, Some(TEST_TIMEOUT / 2)).unwrap();
    assert!(format!("{reply:?}").contains("Response"), "{reply:?}");
    handle.stop();
    host_thread.join().unwrap();
    responder_thread.join().unwrap();
}

#[test]
fn full_handle_queue_returns_error_and_loses_nothing() {
    let (handle, address, server_thread) = spawn_server();
    let mut client = connect(&address);
    let stream = client.stream("user").unwrap();
    // Block the event loop with one call, so that later calls pile up in the handle's queue.
    let (unblock_tx, unblock_rx) = channel::<()>();
    let (started_tx, started_rx) = channel();
    let blocking_call = handle.call(move |_, _| {
        started_tx.send(()).unwrap();
        unblock_rx.recv().unwrap();
    });
    started_rx.recv().unwrap();
    let mut accepted_count = 0;
    let rejection = loop {
        match handle.user_event(format!("e{accepted_count}"), b"", false) {
            Ok(_) => accepted_count += 1,
            Err(error) => break error,
        }
        assert!(accepted_count < 1_000_000, "the queue is bounded");
    };
    assert_eq!(rejection, HandleError::QueueFull);
    unblock_tx.send(()).unwrap();
    blocking_call.unwrap().wait().unwrap();
    for index in 0..accepted_count {
        let event = client.next(&stream, Some(TEST_TIMEOUT)).unwrap();
        let name = format!("e{index}");
        assert!(matches!(event, Some(StreamEvent::User(event)) if event.name == name));
    }
    handle.stop();
    server_thread.join().unwrap();
}

#[test]
fn log_line_from_another_thread_wakes_server_for_monitor() {
    let log_ring = Arc::new(LogRing::new());
    let cluster = standalone_node(Instant::now(), standalone_config("host"));
    let mut server = Server::new(Config::default(), cluster, Arc::clone(&log_ring)).unwrap();
    let address = server.listen(&"127.0.0.1:0".parse().unwrap()).unwrap();
    let handle = server.handle();
    let server_thread = std::thread::spawn(move || server.run().unwrap());
    let mut client = connect(&address.to_string());
    let monitor = client.monitor("info").unwrap();
    for index in 0..50 {
        log_ring.push(Level::Info, None, &format!("line {index}"));
        let line = client.next(&monitor, Some(TEST_TIMEOUT)).unwrap();
        assert_eq!(line, Some(format!("line {index}")));
    }
    handle.stop();
    server_thread.join().unwrap();
}
