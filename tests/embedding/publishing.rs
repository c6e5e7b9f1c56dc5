//! Tests of publishing without waiting: `try_broadcast`, and calls that are started and dropped.

use std::time::{Duration, Instant};

use serfling::test::Network;
use serfling::{Config, Error, Event, Events, Node};

use crate::common::{TEST_TIMEOUT, wait_for};
use crate::node::{KEYS, config, connect, next_user_event, start_and_join, with_rpc};
use crate::simulated::{MINUTE, drain, start_pair};

/// Publishes events named 0, 1 and so on until the node is busy. Returns their names.
fn fill_queue(node: &Node) -> Vec<String> {
    let mut names = Vec::new();
    loop {
        let name = names.len().to_string();
        match node.try_broadcast(&name, [7; 100]) {
            Ok(()) => names.push(name),
            Err(error) => {
                assert_eq!(error, Error::Busy);
                return names;
            }
        }
    }
}

fn assert_next_names(events: &mut Events, count: usize) {
    for index in 0..count {
        assert_eq!(next_user_event(events).name(), index.to_string());
    }
}

#[test]
fn try_broadcast_under_overload_delivers_exactly_the_accepted_events() {
    let network = Network::new(1);
    let [(a, _), (_b, mut events)] = start_pair(&network, |config| config.broadcast_rate(65_536));
    let mut accepted = Vec::new();
    for index in 0..5000 {
        match a.try_broadcast(index.to_string(), [7; 100]) {
            Ok(()) => accepted.push(index.to_string()),
            Err(error) => assert_eq!(error, Error::Busy),
        }
        network.run_for(Duration::from_millis(1));
    }
    network.run_for(MINUTE);
    // The rate allows about 400 events per second.
    assert!((1500..3000).contains(&accepted.len()), "{}", accepted.len());
    assert_eq!(drain(&mut events), accepted);
}

#[test]
fn try_broadcast_queue_is_bounded_by_the_memory_budget() {
    let capacity = |budget| {
        let network = Network::new(2);
        let [(a, _), _b] = start_pair(&network, |config| config.memory_budget(budget));
        fill_queue(&a).len()
    };
    assert!((100..200).contains(&capacity(8 << 20)));
    assert!((1600..3200).contains(&capacity(1 << 30)));
}

#[test]
fn every_way_to_stop_sends_the_events_of_try_broadcast() {
    let ways: [fn(&Network, Node); 3] = [
        |network, node| network.block_on(node.leave()).unwrap(),
        |network, node| network.block_on(node.stop()).unwrap(),
        |_, node| drop(node),
    ];
    for stop in ways {
        for rate in [4096, 65_536, 8 << 20] {
            let network = Network::new(3);
            let [(a, _), (_b, mut events)] =
                start_pair(&network, |config| config.broadcast_rate(rate));
            // The first burst uses up the rate, so that the second has to wait in the queue.
            let mut accepted = fill_queue(&a);
            network.run_for(Duration::from_millis(100));
            network.block_on(network.until(|| a.try_broadcast("more", "").is_ok()));
            accepted.push("more".into());
            accepted.extend(fill_queue(&a));
            stop(&network, a);
            network.run_for(MINUTE);
            assert_eq!(drain(&mut events), accepted, "{rate}");
        }
    }
}

#[test]
fn leave_reports_the_events_of_try_broadcast_that_reached_no_member() {
    let network = Network::new(4);
    let [(a, _), _b] = start_pair(&network, |config| config.broadcast_rate(65_536));
    network.partition(["a"]);
    let accepted_count = fill_queue(&a).len() as u64;
    let result = network.block_on(a.leave());
    assert!(
        matches!(result, Err(Error::EventsUnconfirmed { count, .. }) if count == accepted_count),
        "{result:?}"
    );
    assert_eq!(a.try_broadcast("late", ""), Err(Error::Stopped));
}

#[test]
fn leave_during_a_join_reports_the_events_that_reached_no_member() {
    for has_had_peer in [false, true] {
        let network = Network::new(4);
        let [(a, _), _b, (c, _)] =
            ["a", "b", "c"].map(|name| network.start(Config::new(name)).unwrap());
        if has_had_peer {
            network.block_on(c.join(["a"])).unwrap();
            network.run_for(MINUTE);
            network.block_on(c.leave()).unwrap();
        }
        network.run_for(MINUTE);
        network.partition(["a"]);
        let mut join = a.join(["b"]);
        assert_eq!(join.try_wait(), None);
        a.try_broadcast("deploy", "").unwrap();
        let result = network.block_on(a.leave());
        assert!(
            matches!(result, Err(Error::EventsUnconfirmed { count: 1, .. })),
            "{has_had_peer}: {result:?}"
        );
    }
}

#[test]
fn leave_of_an_rpc_client_covers_a_thread_that_keeps_publishing() {
    let (peer, mut events) = Node::start(config("peer")).unwrap();
    let (node, _) = start_and_join(with_rpc(config("a").broadcast_rate(65_536)), &peer);
    let client = connect(&node);
    let publisher = std::thread::spawn(move || {
        let mut count = 0;
        loop {
            match node.try_broadcast(count.to_string(), "") {
                Ok(()) => count += 1,
                Err(Error::Busy) => std::thread::yield_now(),
                Err(_) => return (count, node),
            }
        }
    });
    assert_eq!(next_user_event(&mut events).name(), "0");
    assert_eq!(client.leave().wait(), Ok(()));
    let (count, _node) = publisher.join().unwrap();
    for index in 1..count {
        assert_eq!(next_user_event(&mut events).name(), index.to_string());
    }
}

#[test]
fn try_broadcast_is_busy_during_the_first_join() {
    let network = Network::new(5);
    let (_a, mut events) = network.start(Config::new("a")).unwrap();
    let (b, _) = network.start(Config::new("b").seeds(["a"])).unwrap();
    assert_eq!(b.try_broadcast("early", ""), Err(Error::Busy));
    network.block_on(b.joined()).unwrap();
    assert_eq!(b.try_broadcast("joined", ""), Ok(()));
    network.run_for(MINUTE);
    assert_eq!(drain(&mut events), ["joined"]);
}

#[test]
fn try_broadcast_has_the_size_limit_of_broadcast() {
    let network = Network::new(6);
    let (node, mut events) = network.start(Config::new("a")).unwrap();
    for len in 470..520 {
        let tried = node.try_broadcast("e", vec![0; len]);
        assert_eq!(tried, network.block_on(node.broadcast("e", vec![0; len])));
        let expected_count = if tried.is_ok() { 2 } else { 0 };
        assert_eq!(drain(&mut events).len(), expected_count);
    }
    // The Lamport time takes another byte before the last of these events is sent.
    let fits = |len| node.try_broadcast("e", vec![0; len]).is_ok();
    let len = (0..512).rev().find(|len| fits(*len)).unwrap();
    assert!((1..300).all(|_| fits(len)));
    network.run_for(MINUTE);
    assert_eq!(drain(&mut events).len(), 300);
}

#[test]
fn all_ways_to_publish_keep_the_order_of_their_thread() {
    let (peer, mut events) = Node::start(config("peer")).unwrap();
    let (node, mut driver) = Node::new(config("a").seeds([peer.addr()])).unwrap();
    driver.block_on(node.joined()).unwrap();
    node.try_broadcast("0", "").unwrap();
    while driver.try_broadcast("1", "") == Err(Error::Busy) {}
    node.try_broadcast("2", "").unwrap();
    driver.block_on(node.broadcast("3", "")).unwrap();
    node.try_broadcast("4", "").unwrap();
    drop(driver);
    assert_next_names(&mut events, 5);
}

#[test]
fn dropped_calls_that_need_not_wait_take_effect() {
    let network = Network::new(7);
    let [(a, _), (_b, mut events)] = start_pair(&network, |config| config.encryption_key(KEYS[0]));
    assert!(a.broadcast("event", "").try_wait().is_none());
    network.run_for(Duration::from_millis(100));
    assert!(a.query("q").into_future().try_wait().is_none());
    assert!(a.install_key(KEYS[1]).try_wait().is_none());
    network.run_for(Duration::from_millis(100));
    assert_eq!(drain(&mut events), ["event", "query q"]);
    network.run_for(MINUTE);
    assert_eq!(network.block_on(a.use_key(KEYS[1])), Ok(()));
}

#[test]
fn broadcasts_that_are_dropped_on_the_thread_of_a_driver_arrive() {
    let (peer, mut events) = Node::start(config("peer")).unwrap();
    let (node, mut driver) = Node::new(config("a").seeds([peer.addr()])).unwrap();
    driver.block_on(node.joined()).unwrap();
    for index in 0..100 {
        assert!(node.broadcast(index.to_string(), "").try_wait().is_none());
    }
    drop(driver);
    assert_next_names(&mut events, 100);
}

#[test]
fn broadcast_coalescing_marks_the_event() {
    let (node, mut events) = Node::start(config("a")).unwrap();
    let call = node.broadcast_coalescing("e", "");
    call.wait_timeout(TEST_TIMEOUT).unwrap();
    assert!(matches!(events.try_next(), Ok(Event::User(event)) if event.may_coalesce()));
}

#[test]
fn dropped_calls_of_a_client_take_effect() {
    let (node, mut events) = Node::start(with_rpc(config("a"))).unwrap();
    let client = connect(&node);
    // The subscription takes the first connection, so the other calls have to open their own.
    let _subscription = client.subscribe("member-join").wait().unwrap();
    for index in 0..500 {
        _ = client.broadcast(index.to_string(), "").try_wait();
    }
    assert_next_names(&mut events, 500);
    _ = client.query("q").into_future().try_wait();
    let query = events.next().wait_timeout(TEST_TIMEOUT);
    assert!(matches!(query, Ok(Some(Event::Query(_)))), "{query:?}");
}

/// Drops a client's last handles. Returns `false` if that has taken the whole second for which a
/// client waits, after which its calls may be lost.
fn closes_in_time(handles: impl Sized) -> bool {
    let started_at = Instant::now();
    drop(handles);
    started_at.elapsed() < Duration::from_secs(1)
}

#[test]
fn dropped_client_completes_its_started_calls() {
    let mut event_count = 500;
    wait_for("a client with broadcasts closes in time", || {
        let (node, mut events) = Node::start(with_rpc(config("a"))).unwrap();
        let client = connect(&node);
        let subscription = client.subscribe("member-join").wait().unwrap();
        for index in 0..event_count {
            _ = client.broadcast(index.to_string(), "").try_wait();
        }
        if !closes_in_time((subscription, client)) {
            // This machine is too busy for so many events.
            event_count = usize::max(event_count / 2, 10);
            return false;
        }
        assert_next_names(&mut events, event_count);
        true
    });

    wait_for("a client with tag changes closes in time", || {
        let (node, _) = Node::start(with_rpc(config("a"))).unwrap();
        let client = connect(&node);
        // Each of these waits in the agent for the one before it.
        for index in 0..5 {
            _ = client.set_tag(index.to_string(), "1").try_wait();
        }
        if !closes_in_time(client) {
            return false;
        }
        wait_for("the last tag is set", || {
            node.local_member().tag("4").is_some()
        });
        true
    });
}
