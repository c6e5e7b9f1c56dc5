//! A server nested in a host application's edge-triggered event loop, and calls from other threads.

use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token, Waker};
use serfling::client::{Client, Options, StreamEvent};
use serfling::cluster::Cluster;
use serfling::log_ring::{Level, LogRing};
use serfling::model::{Event, Operation, QueryRequest};
use serfling::node::{Exit, Handle, HandleError, NodeEvent, Server};
use serfling::rpc::Config;
use serfling::serf::Serf;

use crate::common::lone::{lone_config, lone_node};
use crate::common::raw::{RawClient, map, request};

/// A timeout that is generous even on a busy machine.
const FAR: Duration = Duration::from_secs(20);
/// Number of requests that each client pipelines, small enough to fit in the socket buffers.
const REQUESTS: usize = 1500;

fn server() -> (Server<Serf>, String) {
    let cluster = lone_node(Instant::now(), lone_config("host"));
    let mut server = Server::new(Config::default(), cluster, Arc::new(LogRing::new())).unwrap();
    let address = server.listen(&"127.0.0.1:0".parse().unwrap()).unwrap();
    (server, address.to_string())
}

fn connect(address: &str) -> Client {
    Client::connect(&Options::new(address.parse().unwrap())).unwrap()
}

#[test]
fn work_queued_between_iterations_runs_before_host_sleeps() {
    let (server, address) = server();
    let handle = server.handle();
    let mut woken = Poll::new().unwrap();
    let waker = Arc::new(Waker::new(woken.registry(), Token(1)).unwrap());
    let host_waker = Arc::clone(&waker);
    let host = std::thread::spawn(move || {
        let mut server = server;
        let fd = server.as_raw_fd();
        woken
            .registry()
            .register(&mut SourceFd(&fd), Token(0), Interest::READABLE)
            .unwrap();
        let mut events = Events::with_capacity(8);
        while !server.is_stopped() {
            woken.poll(&mut events, server.poll_timeout()).unwrap();
            if events.iter().any(|event| event.token() == Token(1)) {
                // The host emits an event outside of `turn`.
                server
                    .with_cluster(|cluster, now| cluster.user_event(now, "own", b"", false))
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
        // The server has no timers, so only a wake-up can end its sleep.
        let event = client.next(&stream, Some(FAR)).unwrap();
        assert!(matches!(event, Some(StreamEvent::User(event)) if event.name == "own"));
    }
    handle.stop();
    host.join().unwrap();
}

#[test]
fn leftover_work_completes_without_another_wakeup() {
    let (mut server, address) = server();
    let (_, port) = address.rsplit_once(':').unwrap();
    let stop = map([("Stop", 7.into())]);
    let handshake = request("handshake", 0, Some(&map([("Version", 1.into())])));
    let burst = [handshake, request("stop", 1, Some(&stop)).repeat(REQUESTS)].concat();
    // All requests are in the socket buffers before the first event loop iteration, and take several iterations to process.
    let mut clients: Vec<_> = (0..16)
        .map(|_| RawClient::connect(port.parse().unwrap()))
        .collect();
    for client in &mut clients {
        client.send_raw(&burst);
    }
    let handle = server.handle();
    assert!(format!("{handle:?}").starts_with("Handle"));
    let thread = std::thread::spawn(move || server.run().unwrap());
    for client in &mut clients {
        for _ in 0..=REQUESTS {
            client.read();
        }
    }
    handle.stop();
    thread.join().unwrap();
}

/// A running server that only the test wakes.
fn run() -> (Handle<Serf>, String, std::thread::JoinHandle<Exit>) {
    let (mut server, address) = server();
    let handle = server.handle();
    let thread = std::thread::spawn(move || server.run().unwrap());
    (handle, address, thread)
}

#[test]
fn handle_publishes_updates_and_reads_from_another_thread() {
    let (handle, address, thread) = run();
    let mut client = connect(&address);
    let stream = client.stream("*").unwrap();
    let reply = handle.user_event("from-afar", b"1", false).unwrap();
    assert_eq!(reply.wait(), Ok(Ok(())));
    let next = |client: &mut Client| client.next(&stream, Some(FAR)).unwrap().unwrap();
    assert!(matches!(next(&mut client), StreamEvent::User(event) if event.name == "from-afar"));
    // An oversized event is rejected rather than silently lost.
    let reply = handle.user_event("large", vec![0; 10_000], false).unwrap();
    assert!(reply.wait().unwrap().is_err());
    let change = Operation::SetTags([("role", "web")].into_iter().collect());
    let started = handle.call(|cluster, now| cluster.start(now, change));
    started.unwrap().wait().unwrap();
    assert!(matches!(next(&mut client), StreamEvent::Member(_)));
    let role = handle.call(|cluster, _| cluster.local().tags.get("role").map(str::to_owned));
    assert_eq!(role.unwrap().wait(), Ok(Some("web".to_owned())));
    handle.stop();
    thread.join().unwrap();
    assert_eq!(
        handle.user_event("late", b"", false).unwrap_err(),
        HandleError::Stopped
    );
}

#[test]
fn a_query_is_answered_from_another_thread() {
    let (mut server, address) = server();
    server.enable_events();
    let handle = server.handle();
    let (queries, asked) = channel();
    let host = std::thread::spawn(move || {
        while !server.is_stopped() {
            server.turn(None).unwrap();
            while let Some(event) = server.poll_event() {
                if let NodeEvent::Event(Event::Query(query)) = event {
                    queries.send(query.id).unwrap();
                }
            }
        }
    });
    let answering = handle.clone();
    let worker = std::thread::spawn(move || {
        for query in asked {
            let answer = move |cluster: &mut Serf, now| cluster.respond(now, query, b"42");
            answering.call(answer).unwrap();
        }
    });
    let mut client = connect(&address);
    let mut request = QueryRequest::default();
    request.name = "answer".into();
    request.timeout = Some(FAR);
    let replies = client.query(&request).unwrap();
    let reply = client.next(&replies, Some(FAR / 2)).unwrap();
    assert!(format!("{reply:?}").contains("Response"), "{reply:?}");
    handle.stop();
    host.join().unwrap();
    worker.join().unwrap();
}

#[test]
fn a_full_queue_is_an_error_and_loses_nothing() {
    let (handle, address, thread) = run();
    let mut client = connect(&address);
    let stream = client.stream("user").unwrap();
    // A job blocks the loop until the queue is full.
    let (go_on, wait) = channel::<()>();
    let (begun, begins) = channel();
    let held = handle.call(move |_, _| {
        begun.send(()).unwrap();
        wait.recv().unwrap();
    });
    begins.recv().unwrap();
    let mut taken = 0;
    let full = loop {
        match handle.user_event(format!("e{taken}"), b"", false) {
            Ok(_) => taken += 1,
            Err(error) => break error,
        }
        assert!(taken < 1_000_000, "the queue is bounded");
    };
    assert_eq!(full, HandleError::Full);
    go_on.send(()).unwrap();
    held.unwrap().wait().unwrap();
    for number in 0..taken {
        let event = client.next(&stream, Some(FAR)).unwrap();
        let name = format!("e{number}");
        assert!(matches!(event, Some(StreamEvent::User(event)) if event.name == name));
    }
    handle.stop();
    thread.join().unwrap();
}

#[test]
fn log_line_from_another_thread_wakes_server_for_monitor() {
    let ring = Arc::new(LogRing::new());
    let cluster = lone_node(Instant::now(), lone_config("host"));
    let mut server = Server::new(Config::default(), cluster, Arc::clone(&ring)).unwrap();
    let address = server.listen(&"127.0.0.1:0".parse().unwrap()).unwrap();
    let handle = server.handle();
    let thread = std::thread::spawn(move || server.run().unwrap());
    let mut client = connect(&address.to_string());
    let log = client.monitor("info").unwrap();
    for number in 0..50 {
        ring.push(Level::Info, None, &format!("line {number}"));
        let line = client.next(&log, Some(FAR)).unwrap();
        assert_eq!(line, Some(format!("line {number}")));
    }
    handle.stop();
    thread.join().unwrap();
}
