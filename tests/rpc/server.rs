//! Tests of the RPC server in a real agent: shutdown signals, Unix sockets, misbehaving
//! clients, thousands of connections, and file descriptor exhaustion.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use rmpv::Value;
use rustix::process::Signal;

use crate::common::agent::{Agent, AgentKind, FD_EXHAUSTION_PATTERN, kernel_reports, reserve_port};
use crate::common::process::new_command;
use crate::common::raw::{RawClient, encode_command, field, map, str_field, u64_field};
use crate::common::sockets::count_connections;
use crate::common::{TEST_TIMEOUT, wait_for};

pub(crate) fn start_serfling(arguments: &[&str]) -> Agent {
    Agent::start(AgentKind::Serfling, arguments)
}

pub(crate) fn event_body(name: &str, payload: Vec<u8>) -> Option<Value> {
    Some(map([
        ("Name", name.into()),
        ("Payload", Value::Binary(payload)),
        ("Coalesce", false.into()),
    ]))
}

/// Without TCP keepalive, routers drop idle connections, and a client that has vanished is never
/// cleaned up.
#[test]
#[ignore = "needs serf"]
fn idle_connections_use_tcp_keepalive_on_both_ends() {
    let http_port = reserve_port();
    let serf_agent = Agent::start(AgentKind::GoSerf, &[]);
    // The HTTP client sends nothing, so the default handshake timeout could close it before it is
    // inspected.
    let http_flag = format!("-http-addr=127.0.0.1:{http_port}");
    let agent = start_serfling(&[&http_flag, "-rpc-handshake-timeout=10m"]);
    let _clients = [&serf_agent, &agent].map(Agent::connect);
    let _http_client = std::net::TcpStream::connect(("127.0.0.1", http_port)).unwrap();
    // Each connection has two sockets. Both ends of an RPC connection enable keepalive, but the
    // plain HTTP client does not.
    for (port, keepalive_count) in [
        (serf_agent.rpc_port, 2),
        (agent.rpc_port, 2),
        (http_port, 1),
    ] {
        wait_for("keepalive is enabled", || {
            count_connections(port) == (2, keepalive_count)
        });
    }
}

#[test]
#[ignore = "needs serf"]
fn shutdown_signal_exit_codes_match_serf() {
    let assert_exit_code = |kind, config, signal, expected| {
        let signal_new_agent = || {
            let mut agent = Agent::start_with_config(kind, &[], config);
            agent.signal(signal);
            agent.wait_for_exit().code()
        };
        // Serf serves clients before it installs its signal handlers, so an early signal may kill
        // it. On a busy machine, its leave may also time out.
        let attempts_max = if kind == AgentKind::GoSerf { 10 } else { 1 };
        let has_expected_code = (0..attempts_max).any(|_| signal_new_agent() == Some(expected));
        assert!(has_expected_code, "{kind:?} {signal:?} {config:?}");
    };
    let config = r#"{"leave_on_terminate": true, "skip_leave_on_interrupt": true}"#;
    for kind in AgentKind::BOTH {
        assert_exit_code(kind, None, Signal::TERM, 1);
        assert_exit_code(kind, Some(config), Signal::TERM, 0);
        assert_exit_code(kind, Some(config), Signal::INT, 1);
    }
}

#[test]
fn ephemeral_rpc_port_is_printed_and_written_to_file() {
    let dir = tempfile::tempdir().unwrap();
    let address_path = dir.path().join("address");
    let mut agent = new_command(AgentKind::Serfling.binary())
        .args(["agent", "-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0"])
        .arg(format!("-rpc-addr-file={}", address_path.display()))
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::null())
        .spawn()
        .unwrap();
    wait_for("the address file", || address_path.exists());
    let address = std::fs::read_to_string(&address_path).unwrap();
    let port: u16 = address.trim().rsplit(':').next().unwrap().parse().unwrap();
    let mut client = RawClient::connect(port);
    assert!(client.try_handshake());
    client.call_ok("leave", None);
    assert!(agent.wait().unwrap().success());
    let mut stdout = String::new();
    agent
        .stdout
        .take()
        .unwrap()
        .read_to_string(&mut stdout)
        .unwrap();
    assert!(
        stdout.contains(&format!("RPC addr: '127.0.0.1:{port}'")),
        "{stdout}"
    );
}

#[test]
fn unix_socket_is_owner_only_and_removed_on_exit() {
    let dir = tempfile::tempdir().unwrap();
    let socket_path = dir.path().join("rpc.sock");
    let start_agent = || {
        new_command(AgentKind::Serfling.binary())
            .args(["agent", "-bind=127.0.0.1:0"])
            .arg(format!("-rpc-addr=unix:{}", socket_path.display()))
            .stdout(std::process::Stdio::null())
            .stderr(std::process::Stdio::null())
            .spawn()
            .unwrap()
    };
    let mut killed_agent = start_agent();
    wait_for("the agent listens", || {
        UnixStream::connect(&socket_path).is_ok()
    });
    assert_eq!(
        std::fs::metadata(&socket_path)
            .unwrap()
            .permissions()
            .mode()
            & 0o777,
        0o600
    );
    killed_agent.kill().unwrap();
    killed_agent.wait().unwrap();
    assert!(
        socket_path.exists(),
        "a killed agent leaves its socket behind"
    );
    let mut restarted_agent = start_agent();
    let mut stream = None;
    wait_for("the restarted agent listens", || {
        stream = UnixStream::connect(&socket_path).ok();
        stream.is_some()
    });
    let mut stream = stream.unwrap();
    stream
        .write_all(&encode_command(
            "handshake",
            0,
            Some(&map([("Version", 1.into())])),
        ))
        .unwrap();
    let handshake_response = b"\x82\xa5Error\xa0\xa3Seq\x00";
    let mut response = vec![0; handshake_response.len()];
    stream.read_exact(&mut response).unwrap();
    assert_eq!(response, handshake_response);
    let members_output = new_command(AgentKind::Serfling.binary())
        .args([
            "members",
            &format!("-rpc-addr=unix:{}", socket_path.display()),
        ])
        .output()
        .unwrap();
    assert!(members_output.status.success());
    stream.write_all(&encode_command("leave", 1, None)).unwrap();
    assert!(restarted_agent.wait().unwrap().success());
    assert!(!socket_path.exists());
}

#[test]
fn public_port_without_auth_token_causes_warning() {
    let dir = tempfile::tempdir().unwrap();
    let log_path = dir.path().join("log");
    let mut agent = new_command(AgentKind::Serfling.binary())
        .args([
            "agent",
            "-bind=127.0.0.1:0",
            "-rpc-addr=0.0.0.0:0",
            "-http-addr=0.0.0.0:0",
        ])
        .stdout(std::fs::File::create(&log_path).unwrap())
        .stderr(std::process::Stdio::null())
        .spawn()
        .unwrap();
    wait_for("both warnings are logged", || {
        let log = std::fs::read_to_string(&log_path).unwrap();
        let warning = "without an auth token and is reachable";
        log.matches(warning).count() == 2 && log.contains("HTTP is listening on")
    });
    agent.kill().unwrap();
    agent.wait().unwrap();
}

/// Strict MessagePack decoders reject a map that repeats a key.
#[test]
fn stats_list_only_the_last_handler_of_a_filter() {
    let agent = start_serfling(&["-event-handler=user:a=false", "-event-handler=user:a=true"]);
    let stats = agent.raw_client().call_ok("stats", None).unwrap();
    assert_eq!(stats["event_handlers"], map([("user:a", "true".into())]));
}

#[test]
fn burst_of_events_does_not_hide_a_request_in_the_log() {
    let agent = start_serfling(&["-log-level=info"]);
    let mut client = RawClient::connect(agent.rpc_port);
    let handshake = map([("Version", 1.into()), ("Extended", true.into())]);
    client.call_ok("handshake", Some(handshake));
    // This exceeds the rate limit of a log statement.
    for _ in 0..1100 {
        client.call_ok("event", event_body("e", Vec::new()));
    }
    client.send(
        "request",
        Some(map([("Name", "deploy".into()), ("Node", "n1".into())])),
    );
    wait_for("the request is logged", || {
        agent.log().contains("Received event: request: deploy")
    });
}

#[test]
fn declared_lengths_cost_no_memory() {
    let agent = start_serfling(&[]);
    let baseline_rss_kib = agent.proc_status_kib("RssAnon");
    let mut attackers = Vec::new();
    for index in 0..64u32 {
        let mut client = agent.raw_client();
        client.send("event", None);
        // A binary payload that declares almost 256 MiB, of which only a part arrives.
        let mut payload_header = b"\x81\xa7Payload\xc6".to_vec();
        payload_header.extend((0x0fff_0000 + index).to_be_bytes());
        client.send_raw(&payload_header);
        let _ = client.stream.write_all(&[0; 60_000]);
        attackers.push(client);
    }
    let mut honest_client = agent.raw_client();
    honest_client.call_ok("members", None);
    let growth_kib = agent
        .proc_status_kib("RssAnon")
        .saturating_sub(baseline_rss_kib);
    assert!(growth_kib < 4 * 1024, "{growth_kib} KiB");
    for client in &mut attackers {
        assert!(client.wait_for_close(), "the client must be disconnected");
    }
}

#[test]
#[ignore = "needs 5000 file descriptors"]
fn five_thousand_idle_clients_use_little_memory() {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let raised_limit = rustix::process::Rlimit {
        current: limit.maximum,
        ..limit
    };
    rustix::process::setrlimit(rustix::process::Resource::Nofile, raised_limit).unwrap();
    let agent = start_serfling(&["-log-level=err"]);
    let mut observer = agent.raw_client();
    let baseline_rss_kib = agent.proc_status_kib("RssAnon");
    let mut clients: Vec<RawClient> = Vec::new();
    for _ in 0..5000 {
        clients.push(agent.raw_client());
    }
    assert_eq!(observer.fetch_stat("rpc", "clients"), 5001);
    let growth_kib = agent
        .proc_status_kib("RssAnon")
        .saturating_sub(baseline_rss_kib);
    let bytes_per_client = growth_kib * 1024 / 5000;
    assert!(
        bytes_per_client < 1024,
        "{bytes_per_client} bytes for each idle client"
    );
    for client in clients.iter_mut().step_by(100) {
        client.call_ok("members", None);
    }
    drop(clients);
    wait_for("the clients have disconnected", || {
        observer.fetch_stat("rpc", "clients") == 1
    });
}

/// Connects `count` clients that each send a handshake. The agent may not accept all of them.
fn connect_many(agent: &Agent, count: usize) -> Vec<RawClient> {
    let handshake = encode_command("handshake", 0, Some(&map([("Version", 1.into())])));
    let mut clients = Vec::new();
    for _ in 0..count {
        let mut client = RawClient::connect(agent.rpc_port);
        client.send_raw(&handshake);
        clients.push(client);
    }
    clients
}

#[test]
fn descriptor_exhaustion_defers_new_clients_without_spinning() {
    let agent = Agent::start_with_fd_limit(&[], None, 48);
    let mut existing_client = agent.raw_client();
    let flood_clients = connect_many(&agent, 100);
    wait_for("the warning is logged", || {
        agent
            .log()
            .contains("new clients must wait until others disconnect")
    });
    existing_client.call_ok("members", None);
    let has_scheduler_stats = kernel_reports("voluntary_ctxt_switches:");
    if has_scheduler_stats {
        // `proc_status_kib` reads any numeric field of the process's status file, here a count.
        let context_switch_count = || agent.proc_status_kib("voluntary_ctxt_switches:");
        let switches_before = context_switch_count();
        std::thread::sleep(Duration::from_secs(1));
        let wakeup_count = context_switch_count() - switches_before;
        assert!(
            wakeup_count < 10,
            "pending connections wake the agent: {wakeup_count} times"
        );
    }
    let ticks_before = agent.cpu_ticks();
    let started_at = Instant::now();
    while started_at.elapsed() < Duration::from_millis(1500) {
        // gVisor's CPU times depend on the host's load, so only an idle agent is measured there.
        if has_scheduler_stats {
            existing_client.call_ok("members", None);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    let ticks_used = agent.cpu_ticks() - ticks_before;
    assert!(
        ticks_used < 50,
        "the agent busy-loops: {ticks_used} hundredths of a second in 1.5 s"
    );
    assert_eq!(
        agent
            .log()
            .matches("new clients must wait until others disconnect")
            .count(),
        1,
        "the warning must be logged once"
    );
    drop(flood_clients);
    let mut new_client = agent.raw_client();
    new_client.call_ok("members", None);
}

#[test]
#[cfg(target_os = "linux")]
fn expired_accept_backoff_does_not_spin_at_the_descriptor_limit() {
    use rustix::process::{Pid, Resource, Rlimit, prlimit};

    let agent = start_serfling(&["-rpc-handshake-timeout=10m"]);
    // While this client can be evicted, the agent tries to accept others.
    let mut late_client = RawClient::connect(agent.rpc_port);
    let _clients: Vec<_> = (0..16).map(|_| agent.raw_client()).collect();
    let limit = Rlimit {
        current: Some(3),
        maximum: Some(3),
    };
    prlimit(Some(Pid::from_child(&agent.child)), Resource::Nofile, limit).unwrap();
    let _waiting_client = RawClient::connect(agent.rpc_port);
    wait_for("the listener backs off", || {
        agent.log().contains("Failed to accept a connection")
    });
    assert!(late_client.try_handshake());

    wait_for("the agent sleeps for longer than the backoff", || {
        let ticks_before = agent.cpu_ticks();
        std::thread::sleep(Duration::from_secs(1));
        agent.cpu_ticks() - ticks_before < 3
    });
}

#[test]
fn new_client_takes_the_descriptor_of_a_metrics_client() {
    // A descriptor limit this low leaves the minimum of four clients.
    const FD_LIMIT: u32 = 32;
    let metrics_port = reserve_port();
    let metrics_flag = format!("-metrics-addr=127.0.0.1:{metrics_port}");
    let agent = Agent::start_with_fd_limit(
        &[&metrics_flag, "-rpc-handshake-timeout=10m"],
        None,
        FD_LIMIT,
    );
    let mut observer = agent.raw_client();
    wait_for("the observer is the only client", || {
        observer.fetch_stat("rpc", "clients") == 1
    });
    let _clients = [agent.raw_client(), agent.raw_client()];
    // The first four have places of their own.
    let mut scrapers = [(); 5].map(|()| RawClient::connect(metrics_port));
    wait_for("the scrapers are accepted", || {
        observer.fetch_stat("rpc", "clients") == 8
    });

    assert!(RawClient::connect(agent.rpc_port).try_handshake());
    assert!(scrapers[0].wait_for_close());
}

#[test]
fn probe_is_answered_while_clients_wait_for_descriptors() {
    let metrics_port = reserve_port();
    let metrics_flag = format!("-metrics-addr=127.0.0.1:{metrics_port}");
    let agent = Agent::start_with_fd_limit(&[&metrics_flag], None, 48);
    let _clients = connect_many(&agent, 50);
    wait_for("the clients have taken every place", || {
        agent.log().contains("Running out of file descriptors")
    });

    // A waiting client must not inherit the place of a probe.
    for _ in 0..10 {
        let mut probe = std::net::TcpStream::connect(("127.0.0.1", metrics_port)).unwrap();
        probe.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        probe.write_all(b"GET /livez HTTP/1.0\r\n\r\n").unwrap();
        let mut response = String::new();
        probe.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
}

/// The port has fewer places than there are clients.
#[test]
#[cfg(target_os = "linux")]
fn connections_that_arrive_together_are_read_before_they_are_evicted() {
    let metrics_port = reserve_port();
    let agent = start_serfling(&[&format!("-metrics-addr=127.0.0.1:{metrics_port}")]);
    agent.signal(Signal::STOP);
    let mut probes = Vec::new();
    for _ in 0..100 {
        let mut probe = std::net::TcpStream::connect(("127.0.0.1", metrics_port)).unwrap();
        probe.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        probe.write_all(b"GET /livez HTTP/1.0\r\n\r\n").unwrap();
        probes.push(probe);
    }
    agent.signal(Signal::CONT);
    for mut probe in probes {
        let mut status_line = [0; 12];
        probe.read_exact(&mut status_line).unwrap();
        assert_eq!(&status_line, b"HTTP/1.1 200");
    }
}

/// The agent reserves file descriptors for gossip, files and handlers, however many clients
/// connect.
#[test]
fn client_flood_leaves_descriptors_for_gossip_files_and_handlers() {
    let dir = tempfile::tempdir().unwrap();
    let tags_path = dir.path().join("tags");
    let handler_output = dir.path().join("handler_output");
    let peer = start_serfling(&["-node=other"]);
    let arguments = [
        format!("-tags-file={}", tags_path.display()),
        format!(
            "-event-handler=user:notify=cat > {}",
            handler_output.display()
        ),
    ];
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let agent = Agent::start_with_fd_limit(&arguments, None, 96);
    let mut existing_client = agent.raw_client();
    let flood_clients = connect_many(&agent, 150);
    wait_for("the warning is logged", || {
        agent.log().contains("Running out of file descriptors")
    });
    let join_response = existing_client.call_ok(
        "join",
        Some(map([(
            "Existing",
            Value::Array(vec![format!("127.0.0.1:{}", peer.gossip_port).into()]),
        )])),
    );
    assert_eq!(u64_field(&join_response.unwrap(), "Num"), 1);
    let role_tag = map([("role", "web".into())]);
    existing_client.call_ok("tags", Some(map([("Tags", role_tag)])));
    assert!(std::fs::read_to_string(&tags_path).unwrap().contains("web"));
    existing_client.call_ok("event", event_body("notify", b"x".to_vec()));
    wait_for("the handler runs", || handler_output.exists());
    let fd_exhaustion = regex::Regex::new(FD_EXHAUSTION_PATTERN).unwrap();
    assert!(!fd_exhaustion.is_match(&agent.log()), "{}", agent.log());
    drop(flood_clients);
}

#[test]
#[ignore = "slow"]
fn stalled_subscriber_does_not_affect_other_clients() {
    /// Maximum number of events by which the reading subscriber may lag, well within the agent's
    /// per-client buffer.
    const LAG_MAX: u32 = 5000;
    const BATCH_COUNT: u32 = 1000;
    const BATCH_LEN: u32 = 100;
    let agent = start_serfling(&["-log-level=err"]);
    let mut stalled_client = agent.raw_client();
    stalled_client.call_ok("stream", Some(map([("Type", "user".into())])));
    let mut reader = agent.raw_client();
    reader.call_ok("stream", Some(map([("Type", "user".into())])));
    let baseline_rss_kib = agent.proc_status_kib("RssAnon");
    let port = agent.rpc_port;
    let received_count = Arc::new(AtomicU32::new(0));
    let reader_progress = Arc::clone(&received_count);
    let publisher = std::thread::spawn(move || {
        let mut client = RawClient::connect(port);
        assert!(client.try_handshake());
        for batch_index in 0..BATCH_COUNT {
            // Pace the publisher, so that the reader does not overflow its buffer if its thread is
            // descheduled.
            wait_for("the reader catches up", || {
                batch_index * BATCH_LEN < reader_progress.load(Ordering::Relaxed) + LAG_MAX
            });
            let mut requests = Vec::new();
            for index in 0..BATCH_LEN {
                requests.extend(encode_command(
                    "event",
                    1,
                    event_body(
                        "e",
                        (batch_index * BATCH_LEN + index).to_be_bytes().repeat(40),
                    )
                    .as_ref(),
                ));
            }
            client.send_raw(&requests);
            for _ in 0..BATCH_LEN {
                assert_eq!(str_field(&client.read().0, "Error"), "");
            }
        }
    });
    for expected_ltime in 1..=u64::from(BATCH_COUNT * BATCH_LEN) {
        // Skip the record's header.
        reader.read();
        let (record, _) = reader.read();
        assert_eq!(
            u64_field(&record, "LTime"),
            expected_ltime,
            "the reader loses nothing"
        );
        received_count.fetch_add(1, Ordering::Relaxed);
    }
    publisher.join().unwrap();
    let growth_kib = agent
        .proc_status_kib("RssAnon")
        .saturating_sub(baseline_rss_kib);
    assert!(growth_kib < 24 * 1024, "{growth_kib} KiB");
    let mut observer = agent.raw_client();
    assert!(observer.fetch_stat("rpc", "dropped") > 0);
    // When the stalled client reads again, it must get only complete records, in order.
    stalled_client.read();
    let mut last_ltime = 0;
    for _ in 0..1000 {
        let (object, _) = stalled_client.try_read(TEST_TIMEOUT).unwrap();
        if field(&object, "LTime").is_some() {
            let ltime = u64_field(&object, "LTime");
            assert!(ltime > last_ltime);
            last_ltime = ltime;
        }
    }
}

/// The subscriber frees too little of the agent's send buffer for the socket to report readiness.
#[test]
fn agent_notices_small_reads_behind_a_large_send_buffer() {
    let config = r#"{"memory_budget_bytes": 1073741824, "user_event_size_limit": 9000}"#;
    let agent = Agent::start_with_config(AgentKind::Serfling, &["-log-level=err"], Some(config));
    let mut subscriber = agent.raw_client();
    rustix::net::sockopt::set_socket_recv_buffer_size(&subscriber.stream, 64 * 1024).unwrap();
    subscriber.call_ok("stream", Some(map([("Type", "user".into())])));
    let mut publisher = agent.raw_client();
    for _ in 0..2 {
        let mut waiting_count = 0;
        while waiting_count < 200 {
            for _ in 0..50 {
                publisher.call_ok("event", event_body("e", vec![0; 8000]));
            }
            waiting_count = publisher.fetch_stat("rpc", "records_waiting");
        }
        for _ in 0..40 {
            let _header = subscriber.read();
            let _record = subscriber.read();
        }
        wait_for("the agent writes more records", || {
            publisher.fetch_stat("rpc", "records_waiting") < waiting_count
        });
    }
}

#[test]
fn client_that_never_reads_uses_bounded_memory() {
    let agent = start_serfling(&["-log-level=err"]);
    let mut client = agent.raw_client();
    let baseline_rss_kib = agent.proc_status_kib("RssAnon");
    let requests = encode_command("stats", 7, None).repeat(2000);
    client
        .stream
        .set_write_timeout(Some(Duration::from_millis(300)))
        .unwrap();
    while client.stream.write_all(&requests).is_ok() {}
    let growth_kib = agent
        .proc_status_kib("RssAnon")
        .saturating_sub(baseline_rss_kib);
    assert!(growth_kib < 2 * 1024, "{growth_kib} KiB");
    agent.raw_client().call_ok("members", None);
}

/// Covers the payload encodings used by clients of both the latest and the packaged Serf agent.
#[test]
#[ignore = "needs serf"]
fn all_payload_encodings_of_serf_are_accepted() {
    let as_integer_array =
        |bytes: &[u8]| Value::Array(bytes.iter().map(|byte| (*byte).into()).collect());
    let encodings = [
        (Value::Nil, None),
        (Value::Binary(Vec::new()), None),
        ("".into(), None),
        (as_integer_array(b""), None),
        (Value::Binary(b"hi".to_vec()), Some(b"hi")),
        ("hi".into(), Some(b"hi")),
        (as_integer_array(b"hi"), Some(b"hi")),
    ];
    for kind in AgentKind::BOTH {
        let agent = Agent::start(kind, &[]);
        let mut subscriber = agent.raw_client();
        let mut client = agent.raw_client();
        let body = map([("Type", "user:form,query:form".into())]);
        subscriber.call_ok("stream", Some(body));
        // Serf activates the stream only after responding, but before it reads the next request.
        subscriber.call_ok("stats", None);
        for (payload, expected) in &encodings {
            let event = map([
                ("Name", "form".into()),
                ("Payload", payload.clone()),
                ("Coalesce", false.into()),
            ]);
            client.call_ok("event", Some(event));
            let query = map([("Name", "form".into()), ("Payload", payload.clone())]);
            client.call_ok("query", Some(query));
            let mut query_id = None;
            for _ in 0..2 {
                let (header, _) = subscriber.read();
                let (record, _) = subscriber.read();
                assert_eq!(str_field(&header, "Error"), "");
                let received_payload =
                    field(&record, "Payload").and_then(|payload| match payload {
                        Value::Binary(bytes) => Some(&bytes[..]),
                        Value::String(text) => Some(text.as_bytes()),
                        _ => None,
                    });
                // An empty payload may arrive as nil or as zero bytes, depending on how it was
                // sent.
                let expected = expected.map_or(&b""[..], |bytes| &bytes[..]);
                assert_eq!(
                    received_payload.unwrap_or_default(),
                    expected,
                    "{kind:?} {payload:?}"
                );
                if str_field(&record, "Event") == "query" {
                    query_id = Some(u64_field(&record, "ID"));
                }
            }
            let query_id = query_id.expect("one of the two records is the query");
            let response = map([("ID", query_id.into()), ("Payload", payload.clone())]);
            subscriber.call_ok("respond", Some(response));
            let _header = client.read();
            let (response, _) = client.read();
            assert_eq!(str_field(&response, "Type"), "response", "{kind:?}");
            let response_payload = match field(&response, "Payload") {
                Some(Value::Binary(bytes)) => bytes.clone(),
                Some(Value::String(text)) => text.as_bytes().to_vec(),
                _ => Vec::new(),
            };
            assert_eq!(
                response_payload,
                expected.map_or(&b""[..], |bytes| &bytes[..]),
                "{kind:?}"
            );
            // Reconnect instead of waiting for the query's deadline.
            client = agent.raw_client();
        }
    }
}
