//! Runs the recipes of `docs/embedding.md` that can go wrong in ways that a doctest would not show.
//! The files in `guide/` hold their text.

use std::collections::BTreeSet;
use std::sync::mpsc;
use std::time::Duration;

use serfling::test::Network;
use serfling::{Config, Driver, Error, Event, Events, Member, Node};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::node::{config, next_user_event};

include!("guide/answer_pings.rs");
include!("guide/follow_users.rs");
include!("guide/keep_latest.rs");
include!("guide/nearest.rs");

#[test]
fn guide_has_the_recipes_that_are_tested() {
    let guide = include_str!("../../docs/embedding.md");
    assert!(guide.contains(include_str!("guide/answer_pings.rs")));
    assert!(guide.contains(include_str!("guide/follow_users.rs")));
    assert!(guide.contains(include_str!("guide/keep_latest.rs")));
    assert!(guide.contains(include_str!("guide/nearest.rs")));
}

#[test]
fn nearest_replica_can_be_the_node_itself() {
    let network = Network::new(1);
    let replica = |name| Config::new(name).tag("role", "replica").seeds(["a"]);
    let (a, _) = network.start(replica("a")).unwrap();
    let (b, _) = network.start(replica("b")).unwrap();
    let (c, _) = network.start(Config::new("c").seeds(["a"])).unwrap();
    network.run_for(Duration::from_secs(60));
    assert_eq!(nearest(&a).unwrap().name(), "a");
    assert_eq!(nearest(&b).unwrap().name(), "b");
    assert_ne!(nearest(&c).unwrap().name(), "c");
}

#[test]
fn driver_loop_answers_every_ping_at_its_rate_limit() {
    const PING_COUNT: usize = 300;
    let (pinger, mut events) = Node::start(config("pinger")).unwrap();
    let slow = config("slow")
        .seeds([pinger.addr()])
        .broadcast_rate(16 * 1024);
    let (node, mut driver) = Node::new(slow).unwrap();
    driver.block_on(node.joined()).unwrap();
    // Use up the burst capacity, so that the loop meets the rate limit however slow the pings are.
    while driver.try_broadcast("filler", "").is_ok() {}
    let thread = std::thread::spawn(move || answer_pings(&mut driver));

    for _ in 0..PING_COUNT {
        pinger.broadcast("ping", "").wait().unwrap();
    }
    for _ in 0..PING_COUNT {
        while next_user_event(&mut events).name() != "pong" {}
    }
    node.stop().wait().unwrap();
    assert_eq!(thread.join().unwrap(), Ok(()));
}

#[test]
fn request_has_room_for_about_900_bytes_unless_the_caller_raises_its_limit() {
    let network = Network::new(1);
    let (db, _) = network.start(Config::new("db-1")).unwrap();
    let (web, _) = network.start(Config::new("web-1").seeds(["db-1"])).unwrap();
    let raised = Config::new("web-2")
        .seeds(["db-1"])
        .query_size_limit(65_507);
    let (raised, _) = network.start(raised).unwrap();
    network.run_for(Duration::from_secs(60));
    let mut requests = network.block_on(db.serve("load")).unwrap();
    network.spawn(async move {
        while let Some(request) = requests.next().await {
            request.respond("").unwrap();
        }
    });
    let fits = |caller: &Node, len| {
        let call = caller.request("db-1", "load", vec![0; len]);
        network.block_on(call).is_ok()
    };
    assert!(fits(&web, 900) && !fits(&web, 950));
    assert!(fits(&raised, 65_000));
}

#[test]
fn older_value_does_not_replace_a_newer_one() {
    let mut latest = (0, String::new());
    for payload in ["9 first", "11 last", "10 overtaken", "no version"] {
        keep_latest(&mut latest, payload);
    }
    assert_eq!(latest, (11, "last".to_owned()));
}

#[test]
fn node_accepts_events_before_it_has_joined() {
    let network = Network::new(1);
    let (_seed, _) = network.start(Config::new("seed")).unwrap();
    network.partition(["seed"]);
    let (node, _) = network.start(Config::new("new").seeds(["seed"])).unwrap();
    assert_eq!(node.try_broadcast("early", ""), Err(Error::Busy));
    network.run_for(Duration::from_secs(3));
    assert_eq!(node.try_broadcast("early", ""), Ok(()));
    assert!(!node.is_joined());
}

/// Plays the owner by hand, so that each of its responses races with events.
#[tokio::test(start_paused = true)]
async fn follower_merges_each_response_with_the_events_that_it_has_held() {
    let network = Network::new(1).with_clock(Instant::now, sleep);
    let (owner, _) = network.start(Config::new("owner")).unwrap();
    let config = Config::new("follower").event_buffer_bytes(8192);
    let (follower, events) = network.start(config.seeds(["owner"])).unwrap();
    let (lists, shown_lists) = mpsc::channel();
    let show = move |users: &Users| lists.send(Vec::from_iter(users.clone()).join(" ")).unwrap();
    let task = tokio::spawn(follow_users(follower.clone(), events, "owner", show));

    let broadcast = async |changes: &[(&str, &str)]| {
        for (name, payload) in changes {
            owner.broadcast(name, payload).await.unwrap();
        }
        sleep(Duration::from_millis(500)).await;
    };
    let take_shown_lists = async || {
        sleep(Duration::from_millis(500)).await;
        Vec::from_iter(shown_lists.try_iter())
    };
    let scenario = async {
        // The first requests fail, because nothing serves them.
        sleep(Duration::from_secs(5)).await;
        let mut requests = owner.serve("users").await.unwrap();

        // The response has the first two changes, and the third has overtaken it.
        let request = requests.next().await.unwrap();
        broadcast(&[("login", "1 a"), ("logout", "2 a"), ("login", "3 b")]).await;
        request.respond("2 ").unwrap();
        assert_eq!(take_shown_lists().await, ["", "b"]);

        // The change 4 is missing.
        broadcast(&[("login", "5 d")]).await;
        let request = requests.next().await.unwrap();
        // Other events displace the last change from the receiver, so only `Lost` reveals it.
        broadcast(&[("logout", "6 b")]).await;
        broadcast(&[("chat", "hello"); 100]).await;
        request.respond("5 b c d").unwrap();
        requests.next().await.unwrap().respond("6 c d").unwrap();
        assert_eq!(take_shown_lists().await, ["b c d", "c d"]);

        // The task ends with its node, even while its requests fail.
        drop(requests);
        broadcast(&[("login", "8 e")]).await;
        follower.stop().await.unwrap();
        task.await.unwrap();
    };
    network.drive(scenario).await;
}

#[tokio::test(start_paused = true)]
async fn follower_fetches_once_after_an_overflow_and_again_without_an_event() {
    let network = Network::new(1).with_clock(Instant::now, sleep);
    let (owner, _) = network.start(Config::new("owner")).unwrap();
    let config = Config::new("follower").event_buffer_bytes(8192);
    let (follower, events) = network.start(config.seeds(["owner"])).unwrap();
    let (lists, shown_lists) = mpsc::channel();
    let show = move |users: &Users| lists.send(Vec::from_iter(users.clone()).join(" ")).unwrap();
    tokio::spawn(follow_users(follower.clone(), events, "owner", show));

    let chat = async |count| {
        for _ in 0..count {
            owner.broadcast("chat", "hello").await.unwrap();
        }
        sleep(Duration::from_millis(500)).await;
    };
    let scenario = async {
        follower.joined().await.unwrap();
        let mut requests = owner.serve("users").await.unwrap();
        let request = requests.next().await.unwrap();
        chat(100).await;
        request.respond("1 a").unwrap();

        // These events would overflow a receiver that is still full.
        let request = requests.next().await.unwrap();
        chat(5).await;
        request.respond("1 a").unwrap();
        let needless = timeout(Duration::from_secs(5), requests.next()).await;
        assert!(needless.is_err());

        // An owner that has restarted has no users, and sends no event.
        let request = timeout(Duration::from_secs(10), requests.next()).await;
        request.unwrap().unwrap().respond("2").unwrap();
        sleep(Duration::from_millis(500)).await;
        assert_eq!(Vec::from_iter(shown_lists.try_iter()), ["a", "a", ""]);
    };
    network.drive(scenario).await;
}
