//! Tests of requests and of the reports on queries, through the `Node` API.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use serfling::test::Network;
use serfling::{
    Config, Error, Event, Events, Node, Query, Ran, RequestError, RequestErrorKind as Kind,
    Responses,
};

const SECOND: Duration = Duration::from_secs(1);

/// Starts the named nodes, and runs until they know each other.
fn start<const N: usize>(network: &Network, names: [&str; N]) -> [(Node, Events); N] {
    let nodes = names.map(|name| network.start(Config::new(name).seeds([names[0]])).unwrap());
    network.run_for(5 * SECOND);
    nodes
}

fn classify(error: &RequestError) -> (Kind, Ran) {
    (error.kind(), error.ran())
}

/// Acts on a query as its name says.
fn handle(query: Query) {
    match query.name() {
        "echo" => query.respond(query.payload()).unwrap(),
        "fail" => query.fail("db down"),
        "large" => assert!(matches!(
            query.respond([0; 2000]),
            Err(Error::ResponseTooLarge { .. })
        )),
        "shrink" => query
            .respond([0; 2000])
            .or_else(|_| query.respond("less"))
            .unwrap(),
        _ => {}
    }
}

async fn next_query(events: &mut Events) -> Option<Query> {
    match events.next().await? {
        Event::Query(query) => Some(query),
        unexpected => panic!("{unexpected:?}"),
    }
}

fn serve(network: &Network, mut events: Events, mut handler: impl FnMut(Query) + 'static) {
    network.spawn(async move {
        while let Some(query) = next_query(&mut events).await {
            handler(query);
        }
    });
}

/// Reads all responses, and returns their senders in sorted order.
async fn senders(responses: &mut Responses) -> Vec<String> {
    let mut senders = Vec::new();
    while let Some(response) = responses.next().await {
        senders.push(response.sender().to_owned());
    }
    senders.sort();
    senders
}

#[test]
fn each_kind_of_failure_has_its_own_error_without_waiting_for_the_timeout() {
    let network = Network::new(1);
    let [(a, a_events), (_b, b_events), (_deaf, _), (left, _)] =
        start(&network, ["a", "b", "deaf", "left"]).map(|(node, events)| {
            let events = Some(events).filter(|_| node.name().len() == 1);
            (node, events)
        });
    [a_events, b_events]
        .into_iter()
        .flatten()
        .for_each(|events| serve(&network, events, handle));
    network.block_on(left.leave()).unwrap();
    let started_at = network.elapsed();
    let call = |member, name| {
        network
            .block_on(a.request(member, name, "hi"))
            .map(|response| response.into_payload())
    };
    for member in ["a", "b"] {
        assert_eq!(call(member, "echo"), Ok(b"hi".into()));
        assert_eq!(call(member, "shrink"), Ok(b"less".into()));
        for (name, reason) in [("fail", "db down"), ("large", "2000 bytes")] {
            let error = call(member, name).unwrap_err();
            assert_eq!(classify(&error), (Kind::HandlerFailed, Ran::Yes));
            assert!(error.reason().contains(reason), "{error}");
        }
    }
    for (member, name, expected) in [
        ("a", "other", (Kind::NoHandler, Ran::No)),
        ("b", "other", (Kind::NoHandler, Ran::No)),
        ("deaf", "echo", (Kind::NoHandler, Ran::No)),
        ("left", "echo", (Kind::MemberDown, Ran::No)),
        ("typo", "echo", (Kind::MemberDown, Ran::No)),
        ("b", "_serf_ping", (Kind::Invalid, Ran::No)),
    ] {
        assert_eq!(
            classify(&call(member, name).unwrap_err()),
            expected,
            "{member} {name}"
        );
    }
    let endless = network.block_on(a.request("b", "echo", "").timeout(Duration::MAX));
    assert_eq!(classify(&endless.unwrap_err()), (Kind::Invalid, Ran::No));
    assert!(network.elapsed() - started_at < SECOND);
}

#[test]
fn handler_sees_the_time_that_is_left() {
    let network = Network::new(2);
    let [(a, _), (_b, mut events)] = start(&network, ["a", "b"]);
    let mut call = a
        .request("b", "slow", "")
        .timeout(10 * SECOND)
        .into_future();
    assert_eq!(call.try_wait(), None);
    let query = network.block_on(next_query(&mut events)).unwrap();
    let time_left = query.time_left();
    assert!((9 * SECOND..10 * SECOND).contains(&time_left));
    network.run_for(SECOND / 3);
    assert_eq!(query.time_left(), time_left - SECOND / 3);
    assert_eq!(
        classify(&network.block_on(call).unwrap_err()),
        (Kind::TimedOut, Ran::Maybe)
    );
    assert_eq!(
        (query.time_left(), query.respond("")),
        (Duration::ZERO, Err(Error::QueryExpired))
    );
}

#[test]
fn response_after_seventy_minutes_arrives() {
    let network = Network::new(2);
    let [(a, _), (_b, mut events)] = start(&network, ["a", "b"]);
    let mut call = a
        .request("b", "slow", "")
        .timeout(90 * 60 * SECOND)
        .into_future();
    assert_eq!(call.try_wait(), None);
    let query = network.block_on(next_query(&mut events)).unwrap();
    network.run_for(70 * 60 * SECOND);
    query.respond("done").unwrap();
    assert_eq!(network.block_on(call).unwrap().payload(), b"done");
}

#[test]
fn dropped_request_is_not_retransmitted() {
    let network = Network::new(3);
    let [(a, _), (_b, mut events)] = start(&network, ["a", "b"]);
    network.partition(["b"]);
    let [mut dropped, mut kept] =
        ["dropped", "kept"].map(|name| a.request("b", name, "").into_future());
    assert_eq!((dropped.try_wait(), kept.try_wait()), (None, None));
    network.run_for(SECOND / 2);
    drop(dropped);
    network.heal();
    network.run_for(SECOND);
    assert!(matches!(events.try_next(), Ok(Event::Query(query)) if query.name() == "kept"));
    assert!(events.try_next().is_err());
}

#[test]
fn concurrent_requests_and_queries_wait_for_capacity() {
    let network = Network::new(4);
    let [(a, a_events), (_b, b_events)] = start(&network, ["a", "b"]);
    serve(&network, a_events, handle);
    serve(&network, b_events, handle);
    let mut queries =
        Vec::from_iter((0..1000).map(|_| a.query("echo").payload([7; 800]).into_future()));
    let mut requests =
        Vec::from_iter((0..1000).map(|_| a.request("b", "echo", [7; 800]).into_future()));
    assert!(queries.iter_mut().all(|call| call.try_wait().is_none()));
    assert!(requests.iter_mut().all(|call| call.try_wait().is_none()));
    network.block_on(async {
        for call in requests {
            assert_eq!(call.await.unwrap().payload(), [7; 800]);
        }
        for call in queries {
            assert_eq!(senders(&mut call.await.unwrap()).await, ["a", "b"]);
        }
    });
}

#[test]
fn slow_query_is_answered_after_many_fast_ones() {
    let network = Network::new(5);
    let [(a, _), (b, mut events)] = start(&network, ["a", "b"]);
    network.block_on(async {
        b.set_tag("role", "db").await.unwrap();
        network.sleep(SECOND).await;
        let query = |name| a.query(name).tag("role", "db").timeout(600 * SECOND);
        let mut slow_responses = query("slow").await.unwrap();
        let slow = next_query(&mut events).await.unwrap();
        for _ in 0..2100 {
            drop(query("echo").await.unwrap());
            handle(next_query(&mut events).await.unwrap());
        }
        slow.respond("done").unwrap();
        assert_eq!(senders(&mut slow_responses).await, ["b"]);
    });
}

#[test]
fn responses_list_the_missing_members_with_their_reasons() {
    let network = Network::new(6);
    let [(a, _), (_b, b), (_c, c), (_d, _)] =
        start(&network, ["a", "b", "c", "d"]).map(|(node, events)| {
            let events = Some(events).filter(|_| node.name() != "a");
            (node, events)
        });
    serve(&network, b.unwrap(), handle);
    serve(&network, c.unwrap(), |query| query.fail("disk full"));
    network.pause("d");
    for query in [
        a.query("echo"),
        a.query("echo")
            .member("a")
            .member("b")
            .member("c")
            .member("d"),
    ] {
        let mut responses = network.block_on(query.timeout(SECOND / 2)).unwrap();
        assert_eq!(network.block_on(senders(&mut responses)), ["b"]);
        let missing = responses
            .missing()
            .map(|(member, error)| (member, error.kind()));
        let expected = [
            ("a", Kind::NoHandler),
            ("c", Kind::HandlerFailed),
            ("d", Kind::TimedOut),
        ];
        assert_eq!(Vec::from_iter(missing), expected);
    }
}

#[test]
fn member_that_takes_a_tag_does_not_cut_off_another() {
    let network = Network::new(7);
    let [(a, _), (slow, mut slow_events), (new, new_events)] =
        start(&network, ["a", "slow", "new"]);
    serve(&network, new_events, handle);
    network.block_on(slow.set_tag("role", "web")).unwrap();
    network.run_for(SECOND);
    let mut tagging = new.set_tag("role", "web");
    assert_eq!(tagging.try_wait(), None);
    network.block_on(async {
        let mut responses = a.query("echo").tag("role", "web").await.unwrap();
        let query = next_query(&mut slow_events).await.unwrap();
        network.sleep(SECOND).await;
        handle(query);
        assert_eq!(senders(&mut responses).await, ["new", "slow"]);
    });
}

#[test]
fn overloaded_handler_keeps_answering_at_its_capacity() {
    const HANDLER_TIME: Duration = Duration::from_millis(20);
    let network = Network::new(8);
    let [(a, _), (_b, mut events)] = start(&network, ["a", "b"]);
    let (handler_network, answered_count) = (network.clone(), Rc::new(Cell::new(0)));
    network.spawn(async move {
        while let Some(query) = next_query(&mut events).await {
            handler_network.sleep(HANDLER_TIME).await;
            let _ = query.respond("");
        }
    });
    // Twice the handler's capacity, for ten seconds.
    for _ in 0..1000 {
        let (call, answered_count) = (
            a.request("b", "work", "").timeout(SECOND),
            Rc::clone(&answered_count),
        );
        network.spawn(async move {
            let is_answered = call.await.is_ok();
            answered_count.set(answered_count.get() + usize::from(is_answered));
        });
        network.run_for(HANDLER_TIME / 2);
    }
    assert!(answered_count.get() >= 450, "{}", answered_count.get());
    network
        .block_on(a.request("b", "work", "").timeout(SECOND))
        .unwrap();
}

#[test]
fn requests_work_between_a_thread_and_a_driver() {
    let config = |name| Config::new(name).bind("127.0.0.1:0".parse().unwrap());
    let (threaded, mut events) = Node::start(config("threaded")).unwrap();
    let (driven, mut driver) = Node::new(config("driven").seeds([threaded.addr()])).unwrap();
    driver.block_on(driven.joined()).unwrap();
    let timeout = 60 * SECOND;
    let peer = std::thread::spawn(move || {
        let Some(Event::Query(query)) = events.next().wait() else {
            panic!("the request did not arrive");
        };
        let nested = threaded
            .request("driven", "echo", "nested")
            .timeout(query.time_left());
        query.respond(nested.wait().unwrap().payload()).unwrap();
        threaded
    });
    let mut call = driven
        .request("threaded", "outer", "")
        .timeout(timeout)
        .into_future();
    let response = loop {
        if let Some(result) = call.try_wait() {
            break result.unwrap();
        }
        driver.turn(None).unwrap();
        while let Some(Event::Query(query)) = driver.poll_event() {
            driver.respond(&query, query.payload()).unwrap();
        }
    };
    assert_eq!(response.payload(), b"nested");
    peer.join().unwrap();
}
