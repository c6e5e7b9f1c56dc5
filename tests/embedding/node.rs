//! Tests of the `Node` API over real sockets: threads, async tasks, shutdown, persistence and
//! startup errors.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use serfling::client::{Client, ClientOptions, QueryReply};
use serfling::internal::model::{OutcomeStatus, QueryParams};
use serfling::{Config, Error, Event, Events, MemberStatus, Node, StartErrorKind, UserEvent};

use crate::common::agent::{Agent, AgentKind, reserve_port};
use crate::common::{TEST_TIMEOUT, next_record, tempdir_in_memory, wait_for};

pub(crate) const KEYS: [&str; 2] = ["AAAAAAAAAAAAAAAAAAAAAA==", "AQEBAQEBAQEBAQEBAQEBAQ=="];

pub(crate) fn config(name: &str) -> Config {
    Config::new(name).bind(([127, 0, 0, 1], 0).into())
}

pub(crate) fn with_rpc(config: Config) -> Config {
    config.rpc_addr("127.0.0.1:0".parse().unwrap())
}

pub(crate) fn connect(node: &Node) -> Client {
    ClientOptions::new(node.rpc_addr().unwrap().clone())
        .reconnect(false)
        .connect()
        .wait()
        .unwrap()
}

fn free_addr() -> SocketAddr {
    ([127, 0, 0, 1], reserve_port()).into()
}

/// Starts a node, and waits until it and `seed` list each other.
pub(crate) fn start_and_join(config: Config, seed: &Node) -> (Node, Events) {
    let (node, events) = Node::start(config.seeds([seed.addr()])).unwrap();
    node.joined().wait_timeout(TEST_TIMEOUT).unwrap();
    wait_for_status(seed, node.name(), MemberStatus::Alive);
    (node, events)
}

fn wait_for_status(node: &Node, name: &str, status: MemberStatus) {
    let mut watch = node.watch_members();
    let mut next_list = || watch.next().wait_timeout(TEST_TIMEOUT).unwrap().unwrap();
    while next_list().get(name).map(|member| member.status()) != Some(status) {}
}

pub(crate) fn next_user_event(events: &mut Events) -> UserEvent {
    match events.next().wait_timeout(TEST_TIMEOUT) {
        Ok(Some(Event::User(event))) => event,
        unexpected => panic!("{unexpected:?}"),
    }
}

#[test]
fn handles_can_cross_threads() {
    fn assert_shareable<T: Send + Sync + Unpin + 'static>() {}
    fn assert_send<T: Send>() {}
    assert_shareable::<(Node, Events, Event, serfling::Members, Error)>();
    assert_shareable::<(serfling::StartError, serfling::QueryBuilder)>();
    assert_shareable::<(serfling::MemberWatch, serfling::Responses)>();
    assert_send::<(serfling::Call<()>, serfling::Driver, Config)>();
}

#[test]
fn threads_get_events_responses_and_results() {
    let (one, mut one_events) = Node::start(config("one")).unwrap();
    let (two, mut two_events) = start_and_join(config("two").tag("role", "a.b"), &one);
    one.broadcast("deploy", "v1").wait().unwrap();
    for (events, is_local) in [(&mut one_events, true), (&mut two_events, false)] {
        let event = next_user_event(events);
        assert_eq!((event.name(), event.payload()), ("deploy", &b"v1"[..]));
        assert_eq!((event.sender(), event.is_local()), (Some("one"), is_local));
    }

    let query = one
        .query("load")
        .tag("role", "a.b")
        .timeout(10 * TEST_TIMEOUT);
    let mut responses = query.wait().unwrap();
    let Ok(Some(Event::Query(query))) = two_events.next().wait_timeout(TEST_TIMEOUT) else {
        panic!("the query did not arrive");
    };
    assert_eq!((query.sender(), query.is_local()), (Some("one"), false));
    assert!(matches!(
        query.respond([0; 1024]),
        Err(Error::ResponseTooLarge { limit: 1024, .. })
    ));
    assert_eq!(query.respond("0.5"), Ok(()));
    assert_eq!(query.respond("0.6"), Err(Error::AlreadyResponded));
    let response = responses
        .next()
        .wait_timeout(TEST_TIMEOUT)
        .unwrap()
        .unwrap();
    assert_eq!(
        (response.sender(), response.payload()),
        ("two", &b"0.5"[..])
    );
    // The query ends with the last response, long before its timeout.
    assert_eq!(responses.next().wait_timeout(TEST_TIMEOUT), Ok(None));

    let oversized = "x".repeat(600);
    let result = one.set_tag("big", &oversized).wait();
    assert!(matches!(
        result,
        Err(Error::TagsTooLarge { limit: 512, .. })
    ));
    let result = one.broadcast("big", &oversized).wait();
    assert!(matches!(
        result,
        Err(Error::EventTooLarge { limit: 512, .. })
    ));
    let result = one.query("q").tag_matches("role", "(").wait();
    assert!(
        matches!(result, Err(Error::InvalidInput { .. })),
        "{result:?}"
    );
    one.set_tag("ready", "1").wait().unwrap();
    assert_eq!(one.local_member().tag("ready"), Some("1"));
    assert!(one.metrics().wait().unwrap().contains("serfling_"));

    two.leave().wait().unwrap();
    wait_for_status(&one, "two", MemberStatus::Left);
    assert!(two_events.next().wait().is_none());
    assert_eq!(two.broadcast("late", "").wait(), Err(Error::Stopped));
    assert_eq!((two.leave().wait(), two.is_joined()), (Ok(()), false));
}

/// A page with two metrics of one name is invalid, and the process is the application's to report.
#[test]
fn metrics_have_no_name_that_another_collector_could_have() {
    let (node, _) = Node::start(config("one")).unwrap();
    let metrics = node.metrics().wait().unwrap();
    for sample in metrics.lines().filter(|line| !line.starts_with('#')) {
        assert!(sample.starts_with("serfling_"), "{sample}");
    }
}

#[tokio::test]
async fn async_tasks_need_no_glue() {
    let (one, _) = Node::start(config("one")).unwrap();
    let (two, _) = Node::start(config("two").seeds([one.addr()])).unwrap();
    let mut requests = one.serve("echo").await.unwrap();
    let responder = tokio::spawn(async move {
        while let Some(request) = requests.next().await {
            request.respond(request.payload()).unwrap();
        }
    });
    two.joined().await.unwrap();
    let request = two.request("one", "echo", "hi").timeout(TEST_TIMEOUT);
    assert_eq!(request.await.unwrap().payload(), b"hi");
    one.stop().await.unwrap();
    responder.await.unwrap();
}

#[test]
fn node_whose_only_seed_is_itself_is_joined() {
    for bind_ip in [[127, 0, 0, 1], [0, 0, 0, 0]] {
        let addr = free_addr();
        let config = Config::new("only").bind((bind_ip, addr.port()).into());
        let config = config.advertise(([127, 0, 0, 2], 0).into());
        let (node, _) = Node::start(config.seeds([addr])).unwrap();
        node.joined().wait_timeout(TEST_TIMEOUT).unwrap();
        assert_eq!(node.addr(), ([127, 0, 0, 2], addr.port()).into());
    }
    // This name also resolves to an IPv6 address, on which the node does not listen.
    let addr = free_addr();
    let seed = format!("localhost:{}", addr.port());
    let (node, _) = Node::start(Config::new("only").bind(addr).seeds([seed])).unwrap();
    node.joined().wait_timeout(TEST_TIMEOUT).unwrap();
}

#[test]
fn panic_in_callback_fails_calls() {
    let (node, _) = Node::start(config("a").member_list_filter(|_| panic!("expected"))).unwrap();
    let _peer = Node::start(config("b").seeds([node.addr()])).unwrap();
    assert_eq!(
        node.stopped().wait_timeout(TEST_TIMEOUT),
        Err(Error::Panicked)
    );
}

#[test]
#[should_panic(expected = "already returned its result")]
fn waiting_for_a_result_that_was_taken_panics_instead_of_hanging() {
    let (node, _) = Node::start(config("a")).unwrap();
    let mut call = node.joined();
    wait_for("the call completes", || call.try_wait().is_some());
    assert_eq!(call.try_wait(), None);
    _ = call.wait_timeout(TEST_TIMEOUT);
}

#[test]
fn dropping_last_handle_sends_accepted_events() {
    const EVENT_COUNT: usize = 50;
    let (receiver, mut events) = Node::start(config("receiver")).unwrap();
    // At this rate, most of the events are still queued at the drop.
    let (sender, _) = start_and_join(config("sender").broadcast_rate(50_000), &receiver);
    for index in 0..EVENT_COUNT {
        sender
            .broadcast(index.to_string(), [0; 100])
            .wait()
            .unwrap();
    }
    drop(sender);
    for index in 0..EVENT_COUNT {
        assert_eq!(next_user_event(&mut events).name(), index.to_string());
    }
}

#[test]
fn dropping_driver_sends_accepted_events() {
    let (receiver, mut events) = Node::start(config("receiver")).unwrap();
    let (sender, mut driver) = Node::new(config("sender").seeds([receiver.addr()])).unwrap();
    driver.block_on(sender.joined()).unwrap();
    driver.try_broadcast("last", "").unwrap();
    drop(driver);
    assert_eq!(next_user_event(&mut events).name(), "last");
    assert_eq!(sender.metrics().wait(), Err(Error::Stopped));
}

#[test]
fn stopped_driver_has_closed_its_connections_to_peers() {
    let (node, mut driver) = Node::new(config("a")).unwrap();
    let mut stream = TcpStream::connect(node.addr()).unwrap();
    // Connections are accepted in order, so the node has the first one after this join.
    let (peer, _) = Node::start(config("b").seeds([node.addr()])).unwrap();
    driver.block_on(peer.joined()).unwrap();
    driver.block_on(node.stop()).unwrap();
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    stream.read_to_end(&mut Vec::new()).unwrap();
}

#[test]
fn node_that_left_restores_members_events_tags_and_keys() {
    let dir = tempdir_in_memory();
    let (peer, _) = Node::start(config("peer").encryption_key(KEYS[0])).unwrap();
    let app_config = |generation: &str| {
        let config = config("app")
            .state_dir(dir.path().join("state"))
            .persist_tags(true);
        config.encryption_key(KEYS[0]).tag("generation", generation)
    };
    let (app, mut events) = start_and_join(app_config("1"), &peer);
    app.set_tag("shard", "7").wait().unwrap();
    peer.install_key(KEYS[1]).wait().unwrap();
    peer.use_key(KEYS[1]).wait().unwrap();
    peer.remove_key(KEYS[0]).wait().unwrap();
    peer.broadcast("read", "").wait().unwrap();
    assert_eq!(next_user_event(&mut events).name(), "read");
    peer.broadcast("unread", "").wait().unwrap();
    app.leave().wait().unwrap();
    wait_for_status(&peer, "app", MemberStatus::Left);
    peer.broadcast("missed", "").wait().unwrap();

    // The second run has no seeds, and its configured key has been rotated out.
    let mut restarted = None;
    // A process that another test is spawning holds copies of the old sockets until it has called
    // `exec`.
    wait_for("the node restarts", || {
        restarted = Node::start(app_config("2").bind(app.addr())).ok();
        restarted.is_some()
    });
    let (app, mut events) = restarted.unwrap();
    app.joined().wait_timeout(TEST_TIMEOUT).unwrap();
    assert_eq!(next_user_event(&mut events).name(), "unread");
    assert_eq!(next_user_event(&mut events).name(), "missed");
    let tags = app.local_member().tags().clone();
    assert_eq!(tags, [("generation", "2"), ("shard", "7")].into());
    wait_for_status(&peer, "app", MemberStatus::Alive);
    let second_user = Node::start(app_config("3")).unwrap_err();
    assert_eq!(second_user.kind(), StartErrorKind::State);
}

#[test]
fn refused_node_leaves_keyring_of_running_node_unchanged() {
    let dir = tempdir_in_memory();
    let start = |key| Node::start(config("app").state_dir(dir.path()).encryption_key(key));
    let read_keyring = || std::fs::read_to_string(dir.path().join("keyring.json")).unwrap();
    let (running, _events) = start(KEYS[0]).unwrap();
    assert!(!dir.path().join("keyring.json").exists());
    running.install_key(KEYS[1]).wait().unwrap();
    let keyring = read_keyring();
    assert_eq!(start(KEYS[1]).unwrap_err().kind(), StartErrorKind::State);
    assert_eq!(read_keyring(), keyring);
}

#[test]
fn stop_and_leave_fail_if_state_is_not_written() {
    for shut_down in [Node::stop, Node::leave] {
        let dir = tempfile::tempdir().unwrap();
        let state_dir = dir.path().join("state");
        let (node, _events) = Node::start(config("app").state_dir(&state_dir)).unwrap();
        node.broadcast("unread", "").wait().unwrap();
        std::fs::rename(&state_dir, dir.path().join("unmounted")).unwrap();
        let result = shut_down(&node).wait();
        assert!(
            matches!(result, Err(Error::StateNotSaved { .. })),
            "{result:?}"
        );
        assert_eq!(node.stopped().wait(), result);
        assert_eq!(
            source_kind(&result.unwrap_err()),
            std::io::ErrorKind::NotFound
        );
    }
}

fn source_kind(error: &Error) -> std::io::ErrorKind {
    let source = std::error::Error::source(error).expect("the error has a source");
    source.downcast_ref::<serfling::IoError>().unwrap().kind()
}

#[test]
fn tags_that_are_not_saved_fail_with_the_error_of_the_write() {
    let dir = tempfile::tempdir().unwrap();
    let state_dir = dir.path().join("state");
    let config = config("app").state_dir(&state_dir).persist_tags(true);
    let (node, _events) = Node::start(config).unwrap();
    std::fs::rename(&state_dir, dir.path().join("unmounted")).unwrap();
    let error = node.set_tag("role", "web").wait().unwrap_err();
    assert!(matches!(error, Error::TagsNotSaved { .. }), "{error:?}");
    assert_eq!(source_kind(&error), std::io::ErrorKind::NotFound);
}

#[test]
fn start_errors_name_the_setting() {
    use StartErrorKind::{AddressInUse, AddressUnavailable, InvalidConfig, State};
    let (running, _) = Node::start(config("running")).unwrap();
    let own_addr = free_addr();
    let foreign_addr = ([203, 0, 113, 1], 7946).into();
    for (config, kind, text) in [
        (config(""), InvalidConfig, "name: "),
        (config("a").seeds(["no host"]), InvalidConfig, "seeds: "),
        (config("a").seeds(["h:gossip"]), InvalidConfig, "seeds: "),
        (config("a").seeds(["exec=/peers"]), InvalidConfig, "seeds: "),
        (
            config("a").encryption_key("c2VjcmV0"),
            InvalidConfig,
            "encryption_key: ",
        ),
        (
            config("a").allowed_networks(["10/8"]),
            InvalidConfig,
            "allowed_networks: ",
        ),
        (
            config("a").auth_token(""),
            InvalidConfig,
            "auth_token: must not be empty; omit",
        ),
        (
            config("a").allowed_networks(["10.0.0.0/8"]),
            InvalidConfig,
            "allowed_networks: this node",
        ),
        (
            config("a").persist_tags(true),
            InvalidConfig,
            "persist_tags: ",
        ),
        (
            config("a").allowed_networks([""; 0]),
            InvalidConfig,
            "allowed_networks: ",
        ),
        (config("a").label(""), InvalidConfig, "label: "),
        (config("a").gossip_nodes(0), InvalidConfig, "gossip_nodes: "),
        (config("a").packet_bytes(9), InvalidConfig, "packet_bytes: "),
        (
            config("a").probe_interval(Duration::from_millis(500)),
            InvalidConfig,
            "probe_timeout: 500ms must be shorter",
        ),
        (
            config("a").gossip_interval(Duration::from_secs(5)),
            InvalidConfig,
            "gossip_interval: 5s is longer than the suspicion timeout of 4s",
        ),
        (config("a").state_dir(""), InvalidConfig, "state_dir: "),
        (
            config("a").memory_budget(32),
            InvalidConfig,
            "memory_budget: must be at least 6 MiB, got 32 bytes",
        ),
        (
            config("a").event_buffer_bytes(0),
            InvalidConfig,
            "event_buffer_bytes: ",
        ),
        (config("a").seeds(["10.0.0.300"]), InvalidConfig, "seeds: "),
        (
            config("a").seeds(["provider=aws key=c2VjcmV0"]),
            InvalidConfig,
            "exec=",
        ),
        (
            config("a").user_event_size_limit(0),
            InvalidConfig,
            "user_event_size_limit: ",
        ),
        (config("a").tag("t", "x".repeat(600)), InvalidConfig, "tags"),
        (
            config("a").bind(running.addr()),
            AddressInUse,
            "Config::bind",
        ),
        (
            config("a").rpc_addr(running.addr().into()),
            AddressInUse,
            "Config::rpc_addr",
        ),
        (
            config("a").http_addr(running.addr().into()),
            AddressInUse,
            "Config::http_addr",
        ),
        (
            config("a").bind(foreign_addr),
            AddressUnavailable,
            "this host has",
        ),
        (
            config("a")
                .rpc_addr(own_addr.into())
                .http_addr(own_addr.into()),
            InvalidConfig,
            "already used by rpc_addr",
        ),
        (
            config("a").bind(own_addr).rpc_addr(own_addr.into()),
            InvalidConfig,
            "already used by bind",
        ),
        (config("a").state_dir("/dev/null/x"), State, "/dev/null/x"),
    ] {
        let error = Node::start(config).unwrap_err();
        assert_eq!(error.kind(), kind, "{error}");
        let message = error.to_string();
        assert!(
            message.contains(text) && !message.contains("c2VjcmV0"),
            "{message}"
        );
    }
    let config = config("a").encryption_key(KEYS[1]).auth_token("hunter2");
    let debug_output = format!("{config:?}");
    assert!(!debug_output.contains("hunter2") && !debug_output.contains("AQEB"));
}

#[test]
fn start_can_be_retried_until_the_port_is_free() {
    let blocker = TcpListener::bind(free_addr()).unwrap();
    let config = Config::new("app").bind(blocker.local_addr().unwrap());
    let error = Node::start(config.clone()).unwrap_err();
    assert_eq!(error.kind(), StartErrorKind::AddressInUse);
    let source = std::error::Error::source(&error).unwrap();
    let source: &std::io::Error = source.downcast_ref().unwrap();
    assert_eq!(source.kind(), std::io::ErrorKind::AddrInUse);

    drop(blocker);
    wait_for("the node starts", || Node::start(config.clone()).is_ok());
}

#[test]
fn name_conflict_fails_calls_of_loser() {
    let (witness, _) = Node::start(config("witness")).unwrap();
    let (first, _) = start_and_join(config("twin"), &witness);
    let (second, _) = Node::start(config("twin").seeds([witness.addr()])).unwrap();
    let error = second.joined().wait_timeout(TEST_TIMEOUT).unwrap_err();
    assert!(
        matches!(&error, Error::NameConflict { reason, .. } if reason.contains("'twin'")),
        "{error}"
    );
    assert_eq!(second.stopped().wait(), Err(error));
    assert!(first.is_joined());
}

#[test]
fn embedded_node_serves_rpc_http_and_its_log() {
    let config = with_rpc(config("host")).http_addr("127.0.0.1:0".parse().unwrap());
    let (node, _events) = Node::start(config).unwrap();
    let mut http = TcpStream::connect(node.http_addr().unwrap().to_string()).unwrap();
    let request = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    http.write_all(request).unwrap();
    let mut response = String::new();
    http.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");

    let client = connect(&node);
    let mut monitor = client.monitor("info").wait().unwrap();
    for index in 0..50 {
        let logger = node.monitor_logger();
        logger.log(
            &log::Record::builder()
                .args(format_args!("line {index}"))
                .build(),
        );
        let line = next_record(&mut monitor, TEST_TIMEOUT);
        assert_eq!(line, Some(format!("[INFO] line {index}")));
    }
    client.leave().wait().unwrap();
    assert_eq!(node.stopped().wait_timeout(TEST_TIMEOUT), Ok(()));
}

#[test]
fn rollout_sees_whether_application_responds_fails_or_ignores() {
    let (node, _) = Node::start(with_rpc(config("host"))).unwrap();
    let mut requests = node.serve("deploy").wait().unwrap();
    let client = connect(&node);
    for expected in [
        OutcomeStatus::Ok,
        OutcomeStatus::Failed,
        OutcomeStatus::Lost,
    ] {
        let mut request = QueryParams::new("deploy");
        request.request_outcomes = true;
        request.timeout = Some(TEST_TIMEOUT);
        let mut replies = client.query_replies(&request).wait().unwrap();
        let received = requests.next().wait_timeout(TEST_TIMEOUT).unwrap().unwrap();
        match expected {
            OutcomeStatus::Ok => received.respond("").unwrap(),
            OutcomeStatus::Failed => received.fail("disk full"),
            _ => drop(received),
        }
        let statuses = replies.iter().filter_map(|reply| match reply.unwrap() {
            QueryReply::Outcome { outcome, .. } => Some(outcome.status),
            _ => None,
        });
        assert_eq!(Vec::from_iter(statuses), [expected]);
    }
}

/// A node on a host with one private address and no default route advertises that address.
#[test]
#[ignore = "needs namespaces"]
fn wildcard_bind_needs_no_default_route() {
    let script = "ip link set lo up && ip addr add 10.9.8.7/24 dev lo && exec \"$@\"";
    let unshare = crate::common::prerequisites::unshare_prefix();
    let wrapper = [unshare, &["--net", "sh", "-c", script, "sh"]].concat();
    crate::common::prerequisites::find_binary("ip");
    let example = super::example_process::ExampleProcess::start_in(&wrapper, &["advertised"]);
    example.wait_for_line("10.9.8.7:7946");
}

#[test]
#[ignore = "needs serf"]
fn embedded_node_exchanges_events_and_queries_with_serf_agent() {
    let agent = Agent::start(AgentKind::GoSerf, &[]);
    let seed = format!("127.0.0.1:{}", agent.gossip_port);
    let (node, mut events) = Node::start(config("app").seeds([seed])).unwrap();
    node.joined().wait_timeout(TEST_TIMEOUT).unwrap();
    let client = agent.connect();
    wait_for("the agent lists the node", || {
        client.members().wait().unwrap().len() == 2
    });
    client.broadcast("from-serf", b"").wait().unwrap();
    let event = next_user_event(&mut events);
    assert_eq!((event.name(), event.sender()), ("from-serf", None));

    let mut request = QueryParams::new("load");
    request.timeout = Some(TEST_TIMEOUT + Duration::from_secs(1));
    let mut replies = client.query_replies(&request).wait().unwrap();
    let Ok(Some(Event::Query(query))) = events.next().wait_timeout(TEST_TIMEOUT) else {
        panic!("the query did not arrive");
    };
    query.respond("0.5").unwrap();
    let reply = next_record(&mut replies, TEST_TIMEOUT);
    assert!(format!("{reply:?}").contains("Response"), "{reply:?}");
}

#[test]
fn packet_size_limits_tcp_segments_of_gossip_but_not_of_clients() {
    let segment_bytes = |addr: String| {
        let stream = TcpStream::connect(addr).unwrap();
        socket2::SockRef::from(&stream).tcp_mss().unwrap()
    };
    // gVisor reports TCP's default segment size, whatever a connection has negotiated.
    let unlimited = TcpListener::bind("127.0.0.1:0").unwrap();
    if segment_bytes(unlimited.local_addr().unwrap().to_string()) == 536 {
        return;
    }
    let config = config("a").packet_bytes(1000);
    let (node, _) = Node::start(config.rpc_addr("127.0.0.1:0".parse().unwrap())).unwrap();
    // TCP's header is 12 bytes longer than UDP's, and its timestamp option takes another 12.
    let gossip_bytes = segment_bytes(node.addr().to_string());
    assert!((976..=988).contains(&gossip_bytes), "{gossip_bytes}");
    assert!(segment_bytes(node.rpc_addr().unwrap().to_string()) > 1000);
}
