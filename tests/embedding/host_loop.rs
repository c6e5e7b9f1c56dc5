//! Tests that a node never sleeps on pending work, on its own thread or nested in an edge-triggered
//! event loop.
//!
//! The nodes use the `metered` profile and have no peers, so their timers are rare. A lost wakeup
//! therefore makes a test time out instead of merely delaying it.

use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token, Waker};
use serfling::Event;
use serfling::{Config, Node, Profile, RpcAddr};

use super::node::{config, connect, with_rpc};
use crate::common::raw::{RawClient, encode_command, map};
use crate::common::{TEST_TIMEOUT, next_event};

/// Number of requests that each client pipelines, small enough to fit in the socket buffers.
const REQUEST_COUNT: usize = 1500;

/// The mio tokens that the host loop registers.
const NODE_TOKEN: Token = Token(0);
const WAKER_TOKEN: Token = Token(1);

fn quiet_config() -> Config {
    with_rpc(config("host")).profile(Profile::Metered)
}

#[test]
fn work_queued_between_iterations_runs_before_host_sleeps() {
    let (node, mut driver) = Node::new(quiet_config()).unwrap();
    let mut poll = Poll::new().unwrap();
    let waker = Arc::new(Waker::new(poll.registry(), WAKER_TOKEN).unwrap());
    let host_thread = std::thread::spawn(move || {
        let fd = driver.as_raw_fd();
        poll.registry()
            .register(&mut SourceFd(&fd), NODE_TOKEN, Interest::READABLE)
            .unwrap();
        let mut events = Events::with_capacity(8);
        while !driver.is_stopped() {
            poll.poll(&mut events, driver.poll_timeout()).unwrap();
            if events.iter().any(|event| event.token() == WAKER_TOKEN) {
                // The host emits an event and skips `turn`. `poll_timeout` must now keep the host
                // from sleeping on the pending delivery.
                driver.try_broadcast("from-host", "").unwrap();
                continue;
            }
            driver.turn(Some(Duration::ZERO)).unwrap();
        }
    });
    let client = connect(&node);
    let mut stream = client.subscribe("user").wait().unwrap();
    for round in 0..400 {
        match round % 2 {
            0 => waker.wake().unwrap(),
            _ => node
                .broadcast("from-host", "")
                .wait_timeout(TEST_TIMEOUT)
                .unwrap(),
        }
        let event = next_event(&mut stream, TEST_TIMEOUT);
        assert!(matches!(event, Some(Event::User(event)) if event.name() == "from-host"));
    }
    drop(node);
    host_thread.join().unwrap();
}

#[test]
fn leftover_work_completes_without_another_wakeup() {
    let (node, mut driver) = Node::new(quiet_config()).unwrap();
    let Some(RpcAddr::Tcp(address)) = node.rpc_addr() else {
        panic!("RPC is not on TCP");
    };
    // Stopping a subscription that does not exist is a cheap request with a short response.
    let stop_request_body = map([("Stop", 7.into())]);
    let handshake = encode_command("handshake", 0, Some(&map([("Version", 1.into())])));
    let burst = [
        handshake,
        encode_command("stop", 1, Some(&stop_request_body)).repeat(REQUEST_COUNT),
    ]
    .concat();
    // All requests and calls are waiting before the first event loop iteration, and take several
    // iterations to process.
    let mut clients: Vec<_> = (0..16).map(|_| RawClient::connect(address.port)).collect();
    for client in &mut clients {
        client.send_raw(&burst);
    }
    let mut calls: Vec<_> = (0..10_000).map(|_| node.broadcast("e", "")).collect();
    assert!(calls.iter_mut().all(|call| call.try_wait().is_none()));
    let host_thread = std::thread::spawn(move || {
        while !driver.is_stopped() {
            driver.turn(None).unwrap();
        }
    });
    for client in &mut clients {
        // One response per request, plus the handshake's.
        for _ in 0..=REQUEST_COUNT {
            client.read();
        }
    }
    for call in calls {
        call.wait_timeout(TEST_TIMEOUT).unwrap();
    }
    drop(node);
    host_thread.join().unwrap();
}

#[test]
fn concurrent_threads_lose_no_wakeup_and_keep_their_order() {
    const CALL_COUNT: usize = 2000;
    let (node, mut events) = Node::start(quiet_config()).unwrap();
    let mut next_indexes = [0; 4];
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let node = &node;
            scope.spawn(move || {
                for index in 0..CALL_COUNT {
                    let call = node.broadcast(index.to_string(), [thread]);
                    call.wait_timeout(TEST_TIMEOUT).unwrap();
                }
            });
        }
        while next_indexes != [CALL_COUNT; 4] {
            let event = events.next().wait_timeout(TEST_TIMEOUT);
            let Ok(Some(Event::User(event))) = event else {
                panic!("{event:?}");
            };
            let next_index = &mut next_indexes[usize::from(event.payload()[0])];
            assert_eq!(event.name(), next_index.to_string());
            *next_index += 1;
        }
    });
}

#[test]
fn joined_driver_accepts_the_first_event_of_a_cluster_while_a_seed_is_silent() {
    let (seed, mut events) = Node::start(config("seed")).unwrap();
    let silent_seed = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let seeds = [seed.addr(), silent_seed.local_addr().unwrap()];
    let (node, mut driver) = Node::new(config("host").profile(Profile::Lan).seeds(seeds)).unwrap();
    driver.block_on(node.joined()).unwrap();
    driver.try_broadcast("first", "").unwrap();
    let event = driver.block_on(events.next());
    assert!(matches!(event, Some(Event::User(_))), "{event:?}");
}

/// Unlike a stopped process, a stalled application does not interrupt a poll.
#[test]
#[ignore = "slow"]
fn handshakes_that_arrive_while_the_application_stalls_do_not_time_out() {
    let (node, mut driver) = Node::new(with_rpc(config("host"))).unwrap();
    let Some(RpcAddr::Tcp(address)) = node.rpc_addr() else {
        panic!("RPC is not on TCP");
    };
    let mut clients = Vec::new();
    for _ in 0..300 {
        clients.push(RawClient::connect(address.port));
        driver.turn(Some(Duration::ZERO)).unwrap();
    }
    for client in &mut clients {
        client.send("handshake", Some(map([("Version", 1.into())])));
    }
    // The handshake timeout is 10 seconds.
    std::thread::sleep(Duration::from_secs(12));

    let host_thread = std::thread::spawn(move || {
        while !driver.is_stopped() {
            driver.turn(None).unwrap();
        }
    });
    for client in &mut clients {
        client.read();
    }
    drop(node);
    host_thread.join().unwrap();
}
