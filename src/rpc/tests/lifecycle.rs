//! Connection lifecycle, including the cleanup of a client's state on disconnect.

use super::*;
use crate::model::RpcFigures;
use crate::util::log_ring::Level;

fn subscribe_to_everything(scene: &mut Scene, id: SessionId) {
    let stream = json!({"Type": "*"});
    scene.send(id, &request("stream", 1, stream.clone()));
    scene.send(id, &request("stream", 2, stream));
    scene.send(id, &request("monitor", 3, json!({"LogLevel": "debug"})));
    scene.send(
        id,
        &request("query", 4, json!({"Name": "q", "RequestAck": true})),
    );
}

#[test]
fn client_disconnect_cleans_up_all_resources() {
    let mut scene = Scene::new();
    let id = scene.client();
    subscribe_to_everything(&mut scene, id);
    let resources = scene.node.sessions().gauges();
    assert_eq!(
        (
            resources.streams,
            resources.monitors,
            resources.active_queries,
            resources.pending_queries
        ),
        (2, 1, 1, 2)
    );
    let other = scene.client();
    let (_, stats) = scene.exchange(other, "stats", 1, NONE);
    let stats = stats.unwrap();
    let clients = field(&stats, "rpc_clients").as_map().unwrap();
    let shown = clients[0].1.as_str().unwrap();
    assert!(shown.contains("streams=3 "), "{shown}");
    scene.node.handle_gone(scene.now, other);
    let now = scene.now;
    scene.node.handle_gone(now, id);
    assert_eq!(scene.node.sessions().gauges(), RpcFigures::default());
    // Later records and input for the disconnected client are ignored.
    scene.log.push(Level::Error, None, "line");
    scene.wait(Duration::from_secs(60));
    scene.node.handle_bytes(scene.now, id, b"\xff");
    scene.node.handle_eof(scene.now, id);
    scene.node.handle_gone(scene.now, id);
    assert!(scene.node.connections().pending_bytes(id) == 0);
}

#[test]
fn stale_session_id_does_not_alias_reused_slot() {
    let mut scene = Scene::new();
    let old = scene.client();
    subscribe_to_everything(&mut scene, old);
    scene.node.handle_gone(scene.now, old);
    let new = scene.client();
    assert_ne!(old, new);
    scene.send(old, &request("members", 5, NONE));
    assert!(scene.node.connections().pending_bytes(new) == 0);
    scene.node.handle_gone(scene.now, old);
    assert_eq!(scene.node.sessions().gauges().clients, 1);
}

#[test]
fn client_over_limit_receives_error() {
    let config = Config {
        clients_max: 2,
        ..Config::default()
    };
    let mut scene = Scene::with(config, lone_config("n1"));
    let first = scene.client();
    scene.client();
    let third = scene.connect();
    let version = json!({"Version": 1});
    let error = scene.ask(third, "handshake", 42, version);
    assert_eq!(error, "Too many clients: the limit of 2 is reached");
    assert!(scene.is_ending(third));
    assert_eq!(scene.node.sessions().figures().refused, 1);
    scene.node.handle_gone(scene.now, third);
    scene.node.handle_gone(scene.now, first);
    scene.client();
}

#[test]
fn idle_connections_do_not_lock_out_clients() {
    let config = Config {
        clients_max: 2,
        handshakes_max: 3,
        ..Config::default()
    };
    let mut scene = Scene::with(config, lone_config("n1"));
    let silent: Vec<_> = (0..100).map(|_| scene.connect()).collect();
    // The oldest connections are closed.
    let closed: Vec<_> = std::iter::from_fn(|| scene.node.connections_mut().poll_close()).collect();
    assert_eq!(closed.len(), 97);
    assert!(silent[97..].iter().all(|id| !closed.contains(id)));
    for id in closed {
        scene.node.handle_gone(scene.now, id);
    }
    // A client that completes the handshake can no longer be evicted by new connections.
    let (first, second) = (scene.client(), scene.client());
    for _ in 0..100 {
        scene.connect();
    }
    let closed: Vec<_> = std::iter::from_fn(|| scene.node.connections_mut().poll_close()).collect();
    assert!(!closed.contains(&first) && !closed.contains(&second));
    assert_eq!(scene.ask(first, "stop", 1, json!({})), "");
}

#[test]
fn filters_per_client_are_limited() {
    let config = Config {
        filters_max: 100,
        ..Config::default()
    };
    let mut scene = Scene::with(config, lone_config("n1"));
    let id = scene.client();
    let filters = |count: usize| {
        let names: Vec<_> = (0..count).map(|number| format!("user:e{number}")).collect();
        json!({"Type": names.join(",")})
    };
    assert_eq!(scene.ask(id, "stream", 1, filters(60)), "");
    let error = scene.ask(id, "stream", 2, filters(60));
    assert!(
        error.starts_with("Too many event filters: the limit of 100"),
        "{error}"
    );
    assert_eq!(scene.ask(id, "stop", 3, json!({"Stop": 1})), "");
    assert_eq!(scene.ask(id, "stream", 4, filters(100)), "");
    // An overlong list is rejected without being parsed.
    let other = scene.client();
    let list = "user,".repeat(100) + "nonsense";
    let error = scene.ask(other, "stream", 1, json!({"Type": list}));
    assert!(error.starts_with("Too many event filters"), "{error}");
}

#[test]
fn queries_per_client_are_limited() {
    let config = Config {
        queries_max: 3,
        ..Config::default()
    };
    let mut scene = Scene::with(config, lone_config("n1"));
    let (greedy, other) = (scene.client(), scene.client());
    let query = || {
        let timeout = i64::MAX;
        json!({"Name": "q", "Timeout": timeout})
    };
    for seq in 1..=3 {
        assert_eq!(scene.ask(greedy, "query", seq, query()), "");
    }
    let error = scene.ask(greedy, "query", 4, query());
    assert!(error.contains('3'), "{error}");
    assert_eq!(scene.ask(other, "query", 1, query()), "");
}

#[test]
#[ignore = "slow"]
fn busy_clients_get_equal_time_slices() {
    let mut scene = Scene::new();
    let clients: Vec<_> = (0..100).map(|_| scene.client()).collect();
    let requests = request("members", 1, NONE).repeat(1000);
    for id in &clients {
        scene.node.handle_bytes(scene.now, *id, &requests);
    }
    // Every client got one time slice, and the remaining requests are deferred to later iterations.
    assert!(scene.node.has_ready());
    let pending = |id: &SessionId| scene.node.connections().pending_bytes(*id);
    assert!(pending(&clients[99]) > 0);
    assert_eq!(pending(&clients[0]), pending(&clients[99]));
    let waits = |scene: &Scene| {
        clients
            .iter()
            .any(|id| scene.node.connections().pending_bytes(*id) > 0)
    };
    while scene.node.has_ready() || waits(&scene) {
        scene.node.handle_ready(scene.now);
        clients.iter().for_each(|id| drop(scene.receive(*id)));
    }
    assert_eq!(scene.node.sessions().figures().requests, 100 + 100_000);
}

#[test]
fn an_idle_server_sets_no_timers() {
    let mut scene = Scene::new();
    let id = scene.client();
    subscribe_to_everything(&mut scene, id);
    scene.wait(Duration::from_secs(60));
    assert_eq!(scene.node.sessions().poll_timeout(), None);
    // Monitors cause no extra event loop iterations unless there is a new log line.
    assert!(!scene.node.rpc.has_log());
    scene.log.push(Level::Info, None, "line");
    assert!(scene.node.rpc.has_log());
}

#[test]
fn closing_client_that_never_reads_times_out() {
    let mut scene = Scene::new();
    let id = scene.client();
    scene.send(id, &request("nope", 1, NONE));
    assert!(scene.node.connections().pending_bytes(id) > 0);
    scene.wait(Duration::from_secs(59));
    assert_eq!(scene.node.connections_mut().poll_close(), None);
    scene.wait(Duration::from_secs(2));
    assert_eq!(scene.node.connections_mut().poll_close(), Some(id));
    assert_eq!(scene.node.sessions().figures().handshake_timeouts, 0);
}

#[test]
fn has_unsent_covers_responses_records_and_closings() {
    let mut scene = Scene::new();
    let subscriber = scene.client();
    let settle = |scene: &mut Scene| {
        let mut written = Vec::new();
        while let Some(id) = scene.node.connections_mut().poll_dirty() {
            written.push(id);
            scene.receive(id);
        }
        let closed = scene.node.connections_mut().poll_close();
        assert!(!scene.node.connections().has_unsent());
        (written, closed)
    };
    settle(&mut scene);
    let stream = json!({"Type": "user"});
    scene.send(subscriber, &request("stream", 1, stream));
    assert!(scene.node.connections().has_unsent());
    assert_eq!(settle(&mut scene), (vec![subscriber], None));
    let now = scene.now;
    scene.node.with_cluster(now, |cluster| {
        cluster.user_event(now, "e", b"", false).unwrap();
    });
    assert!(scene.node.connections().has_unsent());
    assert_eq!(settle(&mut scene), (vec![subscriber], None));
    let silent = scene.connect();
    scene.wait(Duration::from_secs(11));
    assert!(scene.node.connections().has_unsent());
    assert_eq!(settle(&mut scene), (vec![], Some(silent)));
}
