//! Tests of requests and of the reports on queries, through the `Node` API.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use serfling::test::Network;
use serfling::{
    Call, Config, Error, Event, Events, Node, OutcomeStatus as Status, Query, Ran, Request,
    RequestError, Requests, Response, Responses,
};

use crate::common::wait_for;

const SECOND: Duration = Duration::from_secs(1);

/// Starts the named nodes, and runs until they know each other.
fn start<const N: usize>(network: &Network, names: [&str; N]) -> [(Node, Events); N] {
    let nodes = names.map(|name| network.start(Config::new(name).seeds([names[0]])).unwrap());
    network.run_for(5 * SECOND);
    nodes
}

fn classify(error: &RequestError) -> (Status, Ran) {
    (error.status(), error.ran())
}

fn echo(query: Query) {
    query.respond(query.payload()).unwrap();
}

/// Acts on a request as its name says.
fn handle(request: Request) {
    match request.name() {
        "echo" => request.respond(request.payload()).unwrap(),
        "fail" => request.fail("db down"),
        "large" => assert!(matches!(
            request.respond([0; 2000]),
            Err(Error::ResponseTooLarge { .. })
        )),
        "shrink" => request
            .respond([0; 2000])
            .or_else(|_| request.respond("less"))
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

fn subscribe(network: &Network, node: &Node, name: &str) -> Requests {
    network.block_on(node.serve(name)).unwrap()
}

fn serve(network: &Network, node: &Node, name: &str, handler: fn(Request)) {
    let mut requests = subscribe(network, node, name);
    network.spawn(async move {
        while let Some(request) = requests.next().await {
            handler(request);
        }
    });
}

/// Serves a name with a handler that takes `handler_time` for each request.
fn serve_slowly(network: &Network, node: &Node, name: &str, handler_time: Duration) {
    let mut requests = subscribe(network, node, name);
    let handler_network = network.clone();
    network.spawn(async move {
        while let Some(request) = requests.next().await {
            handler_network.sleep(handler_time).await;
            let _ = request.respond("");
        }
    });
}

fn answer_queries(network: &Network, mut events: Events, mut handler: impl FnMut(Query) + 'static) {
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
    let [(a, _), (b, _), (left, _)] = start(&network, ["a", "b", "left"]);
    for name in ["echo", "shrink", "fail", "large", "drop"] {
        serve(&network, &a, name, handle);
        serve(&network, &b, name, handle);
    }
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
            assert_eq!(classify(&error), (Status::Failed, Ran::Yes));
            assert!(error.reason().contains(reason), "{error}");
        }
    }
    for (member, name, expected) in [
        ("a", "other", (Status::NoHandler, Ran::No)),
        ("b", "other", (Status::NoHandler, Ran::No)),
        ("b", "drop", (Status::Lost, Ran::Maybe)),
        ("left", "echo", (Status::Left, Ran::No)),
        ("typo", "echo", (Status::Down, Ran::No)),
        ("b", "_serf_ping", (Status::Invalid, Ran::No)),
    ] {
        assert_eq!(
            classify(&call(member, name).unwrap_err()),
            expected,
            "{member} {name}"
        );
    }
    assert_eq!(
        call("b", "fail").unwrap_err().to_string(),
        r#""fail" on member "b": failed: db down (ran: yes)"#
    );
    let endless = network.block_on(a.request("b", "echo", "").timeout(Duration::MAX));
    assert_eq!(classify(&endless.unwrap_err()), (Status::Invalid, Ran::No));
    assert!(network.elapsed() - started_at < SECOND);
}

#[test]
fn handler_sees_the_time_that_is_left() {
    let network = Network::new(2);
    let [(a, _), (b, _)] = start(&network, ["a", "b"]);
    let mut requests = subscribe(&network, &b, "slow");
    let mut call = a
        .request("b", "slow", "")
        .timeout(10 * SECOND)
        .into_future();
    assert_eq!(call.try_wait(), None);
    let query = network.block_on(requests.next()).unwrap();
    let time_left = query.time_left();
    assert!((9 * SECOND..10 * SECOND).contains(&time_left));
    network.run_for(SECOND / 3);
    assert_eq!(query.time_left(), time_left - SECOND / 3);
    assert_eq!(
        classify(&network.block_on(call).unwrap_err()),
        (Status::TimedOut, Ran::Maybe)
    );
    assert_eq!(
        (query.time_left(), query.respond("")),
        (Duration::ZERO, Err(Error::Expired))
    );
}

#[test]
fn response_after_seventy_minutes_arrives() {
    let network = Network::new(2);
    let [(a, _), (b, _)] = start(&network, ["a", "b"]);
    let mut requests = subscribe(&network, &b, "slow");
    let mut call = a
        .request("b", "slow", "")
        .timeout(90 * 60 * SECOND)
        .into_future();
    assert_eq!(call.try_wait(), None);
    let query = network.block_on(requests.next()).unwrap();
    network.run_for(70 * 60 * SECOND);
    query.respond("done").unwrap();
    assert_eq!(network.block_on(call).unwrap().payload(), b"done");
}

#[test]
fn dropped_request_is_not_retransmitted() {
    let network = Network::new(3);
    let [(a, _), (b, _)] = start(&network, ["a", "b"]);
    let mut requests = subscribe(&network, &b, "work");
    network.partition(["b"]);
    let [mut dropped, mut kept] =
        ["dropped", "kept"].map(|payload| a.request("b", "work", payload).into_future());
    assert_eq!((dropped.try_wait(), kept.try_wait()), (None, None));
    network.run_for(SECOND / 2);
    drop(dropped);
    network.heal();
    network.run_for(SECOND);
    assert_eq!(requests.try_next().unwrap().payload(), b"kept");
    assert!(requests.try_next().is_err());
}

#[test]
fn concurrent_requests_and_queries_wait_for_capacity() {
    let network = Network::new(4);
    let [(a, a_events), (b, b_events)] = start(&network, ["a", "b"]);
    answer_queries(&network, a_events, echo);
    answer_queries(&network, b_events, echo);
    serve(&network, &b, "echo", handle);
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
            echo(next_query(&mut events).await.unwrap());
        }
        slow.respond("done").unwrap();
        assert_eq!(senders(&mut slow_responses).await, ["b"]);
    });
}

#[test]
fn responses_list_the_missing_members_with_their_reasons() {
    let network = Network::new(6);
    let [(a, _), (_b, b_events), (_c, c_events), (_d, _)] = start(&network, ["a", "b", "c", "d"])
        .map(|(node, events)| {
            let events = if node.name() == "a" {
                None
            } else {
                Some(events)
            };
            (node, events)
        });
    answer_queries(&network, b_events.unwrap(), echo);
    answer_queries(&network, c_events.unwrap(), |query| query.fail("disk full"));
    network.pause("d");
    let mut responses = network
        .block_on(a.query("echo").timeout(SECOND / 2))
        .unwrap();
    assert!(!responses.is_complete());
    assert_eq!(network.block_on(senders(&mut responses)), ["b"]);
    assert!(responses.is_complete());
    let missing = responses
        .missing()
        .map(|error| (error.member(), error.status()));
    let expected = [
        ("a", Status::NoHandler),
        ("c", Status::Failed),
        ("d", Status::Unreachable),
    ];
    assert_eq!(Vec::from_iter(missing), expected);
}

#[test]
fn member_that_takes_a_tag_does_not_cut_off_another() {
    let network = Network::new(7);
    let [(a, _), (slow, mut slow_events), (new, new_events)] =
        start(&network, ["a", "slow", "new"]);
    answer_queries(&network, new_events, echo);
    network.block_on(slow.set_tag("role", "web")).unwrap();
    network.run_for(SECOND);
    let mut tagging = new.set_tag("role", "web");
    assert_eq!(tagging.try_wait(), None);
    network.block_on(async {
        let mut responses = a.query("echo").tag("role", "web").await.unwrap();
        let query = next_query(&mut slow_events).await.unwrap();
        network.sleep(SECOND).await;
        echo(query);
        assert_eq!(senders(&mut responses).await, ["new", "slow"]);
    });
}

#[test]
fn overloaded_handler_keeps_answering_at_its_capacity_and_delays_no_event() {
    const HANDLER_TIME: Duration = Duration::from_millis(20);
    for overload_factor in [2, 10] {
        let network = Network::new(8);
        let [(a, _), (b, mut events)] = start(&network, ["a", "b"]);
        serve_slowly(&network, &b, "work", HANDLER_TIME);
        let answered_count = Rc::new(Cell::new(0));
        // Ten seconds, in which the handler can answer 500 requests.
        for _ in 0..500 {
            for _ in 0..overload_factor {
                let call = a.request("b", "work", "").timeout(SECOND);
                let answered_count = Rc::clone(&answered_count);
                network.spawn(async move {
                    if call.await.is_ok() {
                        answered_count.set(answered_count.get() + 1);
                    }
                });
            }
            network.block_on(a.broadcast("tick", "")).unwrap();
            network.run_for(HANDLER_TIME);
            assert!(matches!(events.try_next(), Ok(Event::User(_))));
        }
        assert!(answered_count.get() >= 450, "{}", answered_count.get());
        network.run_for(SECOND / 2);
        let call = a.request("b", "work", "").timeout(SECOND);
        network.block_on(call).unwrap();
    }
}

#[test]
fn dropped_receiver_ends_unread_requests_and_lets_read_ones_be_answered() {
    let network = Network::new(9);
    let [(a, _)] = start(&network, ["a"]);
    let mut requests = network.block_on(a.serve("work").prefetch(2)).unwrap();
    let [read, unread, waiting] = [(); 3].map(|()| {
        let mut call = a.request("a", "work", "").into_future();
        assert_eq!(call.try_wait(), None);
        network.run_for(SECOND / 10);
        call
    });
    let request = requests.try_next().unwrap();
    drop(requests);
    let errors = [unread, waiting].map(|call| classify(&network.block_on(call).unwrap_err()));
    assert_eq!(
        errors,
        [(Status::Rejected, Ran::No), (Status::NoHandler, Ran::No)]
    );
    request.respond("done").unwrap();
    assert_eq!(network.block_on(read).unwrap().payload(), b"done");
}

/// Sends requests named `work` to the member `b`, one after the other.
fn start_calls<const N: usize>(
    network: &Network,
    node: &Node,
) -> [Call<Response, RequestError>; N] {
    [(); N].map(|()| {
        let mut call = node
            .request("b", "work", "")
            .timeout(60 * SECOND)
            .into_future();
        assert_eq!(call.try_wait(), None);
        network.run_for(SECOND / 10);
        call
    })
}

#[test]
fn stopped_receiver_hands_out_the_requests_that_it_holds() {
    let network = Network::new(9);
    let [(a, _), (b, _)] = start(&network, ["a", "b"]);
    let mut requests = subscribe(&network, &b, "work");
    let held: [_; 10] = start_calls(&network, &a);
    requests.stop();
    network.block_on(async {
        let late = a.request("b", "work", "").await.unwrap_err();
        assert_eq!(classify(&late), (Status::NoHandler, Ran::No));
        while let Some(request) = requests.next().await {
            request.respond("").unwrap();
        }
        for call in held {
            call.await.unwrap();
        }
    });
}

#[test]
fn requests_that_are_unread_at_shutdown_are_rejected_as_not_run() {
    for shut_down in [Some(Node::leave as fn(&Node) -> _), Some(Node::stop), None] {
        let network = Network::new(9);
        let [(a, _), (b, _)] = start(&network, ["a", "b"]);
        let mut requests = network.block_on(b.serve("work").prefetch(2)).unwrap();
        let calls = start_calls(&network, &a);
        let _unanswered = requests.try_next().unwrap();
        match shut_down {
            Some(shut_down) => network.block_on(shut_down(&b)).unwrap(),
            None => drop(b),
        }
        let [read, unread, waiting] =
            calls.map(|call| classify(&network.block_on(call).unwrap_err()));
        assert_eq!(read, (Status::Lost, Ran::Maybe));
        assert_eq!([unread, waiting], [(Status::Rejected, Ran::No); 2]);
        assert!(network.block_on(requests.next()).is_none());
    }
}

#[test]
fn receiver_skips_the_requests_that_expired_while_it_was_not_read() {
    let network = Network::new(10);
    let [(a, _)] = start(&network, ["a"]);
    let mut requests = network.block_on(a.serve("work").prefetch(2)).unwrap();
    for _ in 0..5 {
        let result = network.block_on(a.request("a", "work", "stale"));
        assert_eq!(result.unwrap_err().status(), Status::TimedOut);
    }
    let mut call = a.request("a", "work", "fresh").into_future();
    assert_eq!(call.try_wait(), None);
    assert_eq!(
        network.block_on(requests.next()).unwrap().payload(),
        b"fresh"
    );
}

#[test]
fn expired_requests_do_not_displace_an_older_one_whose_caller_still_waits() {
    let network = Network::new(10);
    let [(a, _), (b, _)] = start(&network, ["a", "b"]);
    let mut requests = network.block_on(b.serve("work").prefetch(8)).unwrap();
    let slow_calls: [_; 4] = start_calls(&network, &a);
    let slow_requests = slow_calls.each_ref().map(|_| requests.try_next().unwrap());
    let [first] = start_calls(&network, &a);
    for slow_request in slow_requests {
        for _ in 0..8 {
            let result = network.block_on(a.request("b", "work", "stale").timeout(SECOND));
            assert_eq!(result.unwrap_err().status(), Status::TimedOut);
        }
        // A response makes the node assign further requests in place of the expired ones.
        slow_request.respond("").unwrap();
    }
    let [second] = start_calls(&network, &a);
    network.run_for(SECOND);
    for call in [first, second] {
        requests.try_next().unwrap().respond("").unwrap();
        network.block_on(call).unwrap();
    }
}

/// Unlike the simulated clock, a real one advances while the node stops.
#[test]
fn dropped_node_with_a_real_clock_rejects_its_waiting_requests_as_not_run() {
    let config = |name| Config::new(name).bind("127.0.0.1:0".parse().unwrap());
    let (a, _) = Node::start(config("a")).unwrap();
    let (b, _) = Node::start(config("b").seeds([a.addr()])).unwrap();
    b.joined().wait().unwrap();
    wait_for("a lists b", || a.members().len() == 2);
    let _unread = b.serve("work").prefetch(1).wait().unwrap();
    let mut markers = b.serve("marker").wait().unwrap();
    let calls = ["work", "work", "work", "marker"].map(|name| {
        let mut call = a.request("b", name, "").timeout(60 * SECOND).into_future();
        assert_eq!(call.try_wait(), None);
        call
    });
    // The marker was sent last, so the other requests have arrived too.
    markers.next().wait().unwrap().respond("").unwrap();
    drop(b);
    for call in calls.into_iter().take(3) {
        let error = call.wait().unwrap_err();
        assert_eq!(classify(&error), (Status::Rejected, Ran::No));
    }
}

#[test]
fn leave_and_stop_wait_for_a_handler_that_still_broadcasts() {
    for shut_down in [Node::leave, Node::stop] {
        let network = Network::new(11);
        let [(a, mut events), (b, _)] = start(&network, ["a", "b"]);
        let mut requests = subscribe(&network, &b, "write");
        let mut call = a.request("b", "write", "").into_future();
        assert_eq!(call.try_wait(), None);
        network.block_on(async {
            let request = requests.next().await.unwrap();
            let mut shutdown = shut_down(&b);
            assert_eq!(shutdown.try_wait(), None);
            network.sleep(2 * SECOND).await;
            let late = a.request("b", "write", "").await;
            assert_eq!(classify(&late.unwrap_err()), (Status::Rejected, Ran::No));
            b.broadcast("invalidate", "").await.unwrap();
            request.respond("").unwrap();
            call.await.unwrap();
            shutdown.await.unwrap();
            assert!(matches!(events.next().await, Some(Event::User(_))));
            assert!(requests.next().await.is_none());
        });
    }
}

#[test]
fn requests_work_between_a_thread_and_a_driver() {
    let config = |name| Config::new(name).bind("127.0.0.1:0".parse().unwrap());
    let (threaded, _) = Node::start(config("threaded")).unwrap();
    let (driven, mut driver) = Node::new(config("driven").seeds([threaded.addr()])).unwrap();
    driver.block_on(driven.joined()).unwrap();
    let mut outer_requests = threaded.serve("outer").wait().unwrap();
    let mut echo_requests = driver.block_on(driven.serve("echo")).unwrap();
    let timeout = 60 * SECOND;
    let peer = std::thread::spawn(move || {
        let query = outer_requests.next().wait().unwrap();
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
        while let Ok(request) = echo_requests.try_next() {
            handle(request);
        }
    };
    assert_eq!(response.payload(), b"nested");
    peer.join().unwrap();
}

#[test]
fn endpoint_measures_deadlines_on_the_clock_that_it_is_given() {
    let timeout = Duration::from_secs(1);
    let now = std::time::Instant::now() - 2 * timeout;
    let config = Config::new("a").advertise(([10, 0, 0, 1], 7946).into());
    let waker = std::task::Waker::noop().clone();
    let (node, _, mut endpoint) = serfling::transport::Endpoint::new(now, config, waker).unwrap();
    let mut serving = node.serve("echo").into_future();
    assert!(serving.try_wait().is_none());
    endpoint.handle_timeout(now);
    let mut requests = serving.try_wait().unwrap().unwrap();

    let mut call = node.request("a", "echo", "").timeout(timeout).into_future();
    assert!(call.try_wait().is_none());
    while endpoint.poll_timeout().is_some_and(|at| at <= now) {
        endpoint.handle_timeout(now);
    }
    let request = requests.try_next().unwrap();
    let time_left = request.time_left();
    endpoint.handle_timeout(now + timeout / 4);
    assert_eq!(request.time_left(), time_left - timeout / 4);
}

/// Starts a member with the largest response limit, and five others that have each called it once.
/// Returns the callers followed by the member, and its receiver.
fn start_owner_and_five_callers(network: &Network, config: Config) -> (Vec<Node>, Requests) {
    let (owner, _) = network
        .start(config.query_response_size_limit(65_507))
        .unwrap();
    let mut requests = network.block_on(owner.serve("get").prefetch(256)).unwrap();
    let mut nodes = Vec::new();
    for name in ["a", "b", "c", "d", "e"] {
        nodes.push(network.start(Config::new(name).seeds(["owner"])).unwrap().0);
    }
    network.run_for(5 * SECOND);
    for caller in &nodes {
        let mut call = caller
            .request("owner", "get", "")
            .timeout(600 * SECOND)
            .into_future();
        assert_eq!(call.try_wait(), None);
        network
            .block_on(requests.next())
            .unwrap()
            .respond("")
            .unwrap();
        network.block_on(call).unwrap();
    }
    // The callers' next calls ask the member again how many it allows.
    network.run_for(90 * SECOND);
    nodes.push(owner);
    (nodes, requests)
}

/// Starts `count` calls, and returns them with the requests that the member then holds at once.
fn saturate(
    network: &Network,
    caller: &Node,
    requests: &mut Requests,
    count: usize,
) -> (Vec<Call<Response, RequestError>>, Vec<Request>) {
    let mut calls = Vec::new();
    for _ in 0..count {
        let mut call = caller
            .request("owner", "get", "")
            .timeout(10 * SECOND)
            .into_future();
        assert_eq!(call.try_wait(), None);
        calls.push(call);
    }
    network.run_for(6 * SECOND);
    let held = Vec::from_iter(std::iter::from_fn(|| requests.try_next().ok()));
    (calls, held)
}

#[test]
fn largest_response_limit_allows_the_documented_concurrent_calls() {
    let unlimited = Config::new("owner");
    for (config, expected) in [
        (unlimited.clone(), 85),
        (unlimited.memory_budget(1 << 30), 8),
    ] {
        let network = Network::new(1);
        let (nodes, mut requests) = start_owner_and_five_callers(&network, config);
        let (_calls, held) = saturate(&network, &nodes[4], &mut requests, 100);
        assert_eq!(held.len(), expected);
    }
}

#[test]
fn rejection_names_the_limit_on_concurrent_calls() {
    let network = Network::new(1);
    let config = Config::new("owner").memory_budget(1 << 30);
    let (nodes, mut requests) = start_owner_and_five_callers(&network, config);
    let (mut calls, held) = saturate(&network, &nodes[4], &mut requests, 20);
    let mut fresh = nodes[4]
        .request("owner", "get", "")
        .timeout(10 * SECOND)
        .into_future();
    assert_eq!(fresh.try_wait(), None);
    let limit = format!("room for only {} concurrent calls", held.len());
    for request in held {
        request.respond("").unwrap();
    }

    let error = network.block_on(calls.pop().unwrap()).unwrap_err();
    assert_eq!(classify(&error), (Status::Rejected, Ran::No));
    assert!(error.reason().contains(&limit), "{error}");
    assert!(error.reason().contains("number of callers"), "{error}");
    assert!(
        error.reason().contains("query_response_size_limit"),
        "{error}"
    );
}

#[test]
fn rejection_in_the_backlog_of_a_small_caller_names_the_limit_too() {
    let network = Network::new(1);
    let config = Config::new("owner").memory_budget(1 << 30);
    let (_nodes, mut requests) = start_owner_and_five_callers(&network, config);
    let config = Config::new("small")
        .seeds(["owner"])
        .query_response_size_limit(65_507)
        .memory_budget(32 << 20);
    let (caller, _) = network.start(config).unwrap();
    network.run_for(5 * SECOND);
    let (calls, held) = saturate(&network, &caller, &mut requests, 200);
    let mut fresh = caller
        .request("owner", "get", "")
        .timeout(10 * SECOND)
        .into_future();
    assert_eq!(fresh.try_wait(), None);
    for request in held {
        request.respond("").unwrap();
    }

    let errors = calls
        .into_iter()
        .filter_map(|call| network.block_on(call).err());
    let rejections = Vec::from_iter(errors.filter(|error| error.reason().contains("overtaken")));
    assert!(rejections.len() > 100, "{}", rejections.len());
    for error in rejections {
        assert!(error.reason().contains("room for only"), "{error}");
    }
}
