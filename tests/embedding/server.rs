//! An embedded server with the blocking client: shutdown, client calls, and configuration validation.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serfling::client::{Client, ClientError, Options, QueryReply, StreamEvent};
use serfling::gossip::Timing;
use serfling::http::{self, HttpServer};
use serfling::log_ring::LogRing;
use serfling::model::{KeyOperation, QueryRequest, RpcFigures};
use serfling::node::{Handle, Server};
use serfling::reactor::system_random;
use serfling::rpc::Config;
use serfling::serf::{Coalescer, Serf, SerfConfig};

use crate::common::lone::{lone_config, lone_node};

fn server(config: Config) -> (Server<Serf>, String) {
    let cluster = lone_node(Instant::now(), lone_config("host"));
    let mut server = Server::new(config, cluster, Arc::new(LogRing::new())).unwrap();
    let address = server.listen(&"127.0.0.1:0".parse().unwrap()).unwrap();
    (server, address.to_string())
}

/// Runs a server on its own thread, for black-box tests.
fn serve(config: Config) -> (String, Handle<Serf>, JoinHandle<RpcFigures>) {
    let (mut server, address) = server(config);
    let stopper = server.handle();
    let thread = std::thread::spawn(move || {
        server.run().unwrap();
        server.node().sessions().gauges()
    });
    (address, stopper, thread)
}

fn connect(address: &str) -> Client {
    Client::connect(&Options::new(address.parse().unwrap())).unwrap()
}

#[test]
fn shutdown_twice_is_harmless_and_frees_everything() {
    let (address, stopper, thread) = serve(Config::default());
    let mut client = connect(&address);
    client.stream("").unwrap();
    client.monitor("debug").unwrap();
    stopper.stop();
    stopper.stop();
    assert_eq!(thread.join().unwrap(), RpcFigures::default());
    stopper.stop();
    assert!(matches!(client.members(), Err(ClientError::Closed)));
    assert!(matches!(
        Client::connect(&Options::new(address.parse().unwrap())),
        Err(ClientError::Connect { .. })
    ));
}

#[test]
fn client_multiplexes_subscriptions_and_requests() {
    let (address, stopper, thread) = serve(Config::default());
    let mut asker = connect(&address);
    let mut answerer = connect(&address);
    let queries = answerer.stream("query:load").unwrap();
    let events = asker.stream("user").unwrap();
    let mut request = QueryRequest::default();
    request.name = "load".into();
    request.request_ack = true;
    request.timeout = Some(Duration::from_secs(3));
    let replies = asker.query(&request).unwrap();
    for number in 0..10 {
        asker.user_event("e", &[number], false).unwrap();
    }
    let Some(StreamEvent::Query { id, name, .. }) = answerer.next(&queries, None).unwrap() else {
        panic!()
    };
    assert_eq!((id, name.as_str()), (1, "load"));
    answerer.respond(id, b"0.5").unwrap();
    let replies: Vec<_> = asker.records(&replies).map(Result::unwrap).collect();
    let from = "host".to_owned();
    let payload = b"0.5".to_vec();
    assert_eq!(
        replies,
        [
            QueryReply::Ack { from: from.clone() },
            QueryReply::Response { from, payload },
            QueryReply::Done
        ]
    );
    let kept: Vec<_> =
        std::iter::from_fn(|| asker.next(&events, Some(Duration::ZERO)).unwrap()).collect();
    assert_eq!(kept.len(), 10, "what came in between is kept");
    let moment = Some(Duration::from_millis(10));
    assert_eq!(asker.next(&events, moment).unwrap(), None);
    assert!(!asker.wait(moment).unwrap());
    asker.stop(events).unwrap();
    assert!(
        matches!(answerer.respond(99, b""), Err(ClientError::Agent(text)) if text == "No pending queries matching ID")
    );
    stopper.stop();
    thread.join().unwrap();
}

#[test]
fn every_client_method_works() {
    let (address, stopper, thread) = serve(Config::default());
    let mut client = connect(&address);
    client
        .update_tags(&[("role", "web"), ("x", "1")], &["y"])
        .unwrap();
    let found = client
        .members_filtered(&[("role", "we.")], "alive", "h.*")
        .unwrap();
    assert_eq!(found[0].tags.get("x"), Some("1"));
    assert!(
        matches!(client.members_filtered(&[], "(", ""), Err(ClientError::Agent(text)) if text.contains("regex"))
    );
    client.force_leave("nobody", true).unwrap();
    assert_eq!(client.join::<&str>(&[], false).unwrap().count, 0);
    assert!(matches!(
        client.join(&["127.0.0.1:1"], false),
        Err(ClientError::Agent(_))
    ));
    for result in [
        client.keys(&KeyOperation::Install("AAAA".into())),
        client.keys(&KeyOperation::Use("AAAA".into())),
        client.keys(&KeyOperation::Remove("AAAA".into())),
        client.keys(&KeyOperation::List),
    ] {
        let (report, error) = result.unwrap();
        assert_eq!(
            (report.errors, error.as_deref()),
            (1, Some("1/1 nodes reported failure"))
        );
    }
    assert_eq!(client.stats().unwrap()["agent"]["name"], "host");
    assert!(
        client.coordinate("host").unwrap().is_some() && client.coordinate("zz").unwrap().is_none()
    );
    let log = client.monitor("info").unwrap();
    assert_eq!(
        client.next(&log, Some(Duration::from_millis(10))).unwrap(),
        None
    );
    client.leave().unwrap();
    thread.join().unwrap();
    drop(stopper);
}

#[test]
fn unix_socket_with_auth_token_works() {
    let folder = tempfile::tempdir().unwrap();
    let address = format!("unix://{}", folder.path().join("s").display());
    let cluster = lone_node(Instant::now(), lone_config("host"));
    let mut config = Config::default();
    config.auth_key = Some("secret".into());
    let mut server = Server::new(config, cluster, Arc::new(LogRing::new())).unwrap();
    server.listen(&address.parse().unwrap()).unwrap();
    assert!(
        server.listen(&address.parse().unwrap()).is_err(),
        "a live socket is not taken over"
    );
    let stopper = server.handle();
    let thread = std::thread::spawn(move || server.run().unwrap());
    assert!(matches!(
        connect(&address).members(),
        Err(ClientError::Agent(text)) if text == "Authentication required"
    ));
    assert!(Client::connect(&Options::new(address.parse().unwrap()).auth_key("wrong")).is_err());
    let mut client =
        Client::connect(&Options::new(address.parse().unwrap()).auth_key("secret")).unwrap();
    assert_eq!(client.members().unwrap().len(), 1);
    stopper.stop();
    thread.join().unwrap();
}

/// Makes a valid configuration invalid.
type Spoil<C> = fn(&mut C);

/// Builds a table row that assigns an invalid value to a field.
macro_rules! spoil {
    ($($field:ident).+ = $value:expr) => {
        (stringify!($($field).+), |config| config.$($field).+ = $value)
    };
    (gossip: $($field:ident).+ = $value:expr) => {
        (stringify!($($field).+), |config| config.gossip.$($field).+ = $value)
    };
}

/// Asserts that `make` rejects every row with an error that names the field.
fn check_refused<C, E: std::fmt::Display>(
    rows: &[(&str, Spoil<C>)],
    config: impl Fn() -> C,
    make: impl Fn(C) -> Result<(), E>,
) {
    assert!(make(config()).is_ok());
    for (number, (field, spoil)) in rows.iter().enumerate() {
        let mut config = config();
        spoil(&mut config);
        let Err(error) = make(config) else {
            panic!("row {number}, {field}: it is taken")
        };
        let named = error.to_string().starts_with(&format!("{field}: "));
        assert!(named, "row {number}, {field}: {error}");
    }
}

#[test]
fn invalid_node_config_is_rejected_with_field_name() {
    const HUNDRED_YEARS: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);
    let rows: &[(&str, Spoil<SerfConfig>)] = &[
        ("name", |config| config.name.clear()),
        spoil!(name = "n".repeat(1401)),
        ("name", |config| config.name.push('\n')),
        ("advertise", |config| config.advertise.set_port(0)),
        ("advertise", |config| {
            config.advertise.set_ip([0, 0, 0, 0].into())
        }),
        ("advertise", |config| {
            config.advertise.set_ip([0; 16].into())
        }),
        ("advertise", |config| {
            config.advertise.set_ip([224, 0, 0, 1].into())
        }),
        spoil!(protocol = 1),
        spoil!(protocol = 6),
        spoil!(user_event_bytes_max = 0),
        spoil!(user_event_bytes_max = 9217),
        spoil!(query_bytes_max = 0),
        spoil!(query_response_bytes_max = 0),
        spoil!(reconnect_timeout = Duration::MAX),
        spoil!(tombstone_timeout = Duration::MAX),
        spoil!(broadcast_timeout = Duration::ZERO),
        spoil!(broadcast_timeout = Duration::MAX),
        ("coalescer.period", |config| {
            config.coalescer = Some(Coalescer::new(Duration::MAX, Duration::from_secs(1)));
        }),
        ("coalescer.quiescent", |config| {
            config.coalescer = Some(Coalescer::new(Duration::from_secs(1), Duration::MAX));
        }),
        spoil!(received_queries_max = 0),
        spoil!(gossip: allowed_cidrs = vec!["10.0.0.0/8".parse().unwrap()]),
        spoil!(gossip: unverified.count = 0),
        spoil!(gossip: unverified.bytes = usize::MAX),
        spoil!(snapshot_path = Some("/nobody/opened/it".into())),
        spoil!(gossip: timing.probe_interval = Duration::ZERO),
        spoil!(gossip: timing.probe_interval = HUNDRED_YEARS),
        spoil!(gossip: timing.probe_timeout = Duration::MAX),
        ("timing.probe_timeout", |config| {
            config.gossip.timing.probe_timeout = config.gossip.timing.probe_interval;
        }),
        spoil!(gossip: timing.gossip_interval = Duration::from_nanos(1)),
        spoil!(gossip: timing.push_pull_interval = Duration::MAX),
        spoil!(gossip: timing.stream_timeout = Duration::MAX),
        spoil!(gossip: timing.gossip_to_the_dead = Duration::MAX),
        spoil!(gossip: timing.suspicion_mult = u32::MAX),
        spoil!(gossip: timing.suspicion_max_mult = 0),
        spoil!(gossip: timing.retransmit_mult = u32::MAX),
        spoil!(gossip: timing.awareness_max = u32::MAX),
        spoil!(gossip: timing.gossip_nodes = 0),
        spoil!(gossip: timing.indirect_checks = usize::MAX),
    ];
    let config = || SerfConfig::new("host", ([127, 0, 0, 1], 7946).into());
    check_refused(rows, config, |config| {
        Serf::new(Instant::now(), config, system_random()).map(drop)
    });
    let rows: &[(&str, Spoil<SerfConfig>)] = &[
        ("seeds", |config| config.gossip.seeds.push(String::new())),
        ("seeds", |config| {
            config.gossip.seeds.push("10.0.0.1:gossip".into())
        }),
        ("seeds", |config| config.gossip.seeds.push("no host".into())),
        ("seeds", |config| config.gossip.seeds.push("host\n".into())),
    ];
    let any_port = || SerfConfig::new("host", ([127, 0, 0, 1], 0).into());
    check_refused(rows, any_port, |config| {
        Server::serf(config, Config::default()).map(drop)
    });
    for timing in [Timing::LAN, Timing::WAN, Timing::LOCAL] {
        let mut config = config();
        config.gossip.timing = timing;
        assert!(Serf::new(Instant::now(), config, system_random()).is_ok());
    }
}

#[test]
fn invalid_server_config_is_rejected_with_field_name() {
    let rows: &[(&str, Spoil<Config>)] = &[
        spoil!(auth_key = Some("".into())),
        spoil!(clients_max = 0),
        spoil!(handshakes_max = 0),
        spoil!(filters_max = 0),
        spoil!(queries_max = 0),
        spoil!(request_bytes_max = 0),
        spoil!(outbox_bytes_max = 0),
        spoil!(memory_bytes_max = 0),
        spoil!(handshake_timeout = Duration::ZERO),
        spoil!(handshake_timeout = Duration::MAX),
    ];
    check_refused(rows, Config::default, |config| {
        let cluster = lone_node(Instant::now(), lone_config("host"));
        Server::new(config, cluster, Arc::new(LogRing::new())).map(drop)
    });
    let rows: &[(&str, Spoil<http::Config>)] =
        &[("host_names", |config| config.host_names.push(String::new()))];
    check_refused(rows, http::Config::default, |config| {
        HttpServer::new(Instant::now(), config).map(drop)
    });
}
