//! The RPC server over real sockets: connection handling, signals, misbehaving clients, many clients, and file descriptor
//! exhaustion.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use rmpv::Value;
use rustix::process::Signal;

use crate::common::agent::{Agent, Kind, free_port};
use crate::common::raw::{RawClient, field, map, number, request, text};
use crate::common::sockets::connected;
use crate::common::{PATIENCE, wait_for};

fn serfling(arguments: &[&str]) -> Agent {
    Agent::start(Kind::Serfling, arguments)
}

fn event(name: &str, payload: Vec<u8>) -> Option<Value> {
    Some(map([
        ("Name", name.into()),
        ("Payload", Value::Binary(payload)),
        ("Coalesce", false.into()),
    ]))
}

#[test]
fn concurrent_clients_are_served_and_closed_on_shutdown() {
    let mut agent = serfling(&[]);
    let mut clients: Vec<_> = (0..50).map(|_| agent.client()).collect();
    for client in &mut clients {
        assert!(client.ok("members", None).is_some());
    }
    assert_eq!(clients[0].stat("rpc", "clients"), 50);
    agent.signal(Signal::INT);
    assert_eq!(
        agent.wait_exit().code(),
        Some(0),
        "SIGINT leaves gracefully"
    );
    for client in &mut clients {
        assert!(client.is_ended(), "shutdown closes clients");
    }
    assert!(
        RawClient::try_connect(agent.rpc_port).is_none(),
        "shutdown stops accepting"
    );
}

/// Without TCP keepalive, routers drop idle connections, and a client that has vanished is never cleaned up.
#[test]
#[ignore = "needs serf"]
fn idle_connections_use_tcp_keepalive_on_both_ends() {
    let http = free_port();
    let reference = Agent::start(Kind::Reference, &[]);
    let agent = serfling(&[&format!("-http-addr=127.0.0.1:{http}")]);
    let _clients = [&reference, &agent].map(Agent::connect);
    let _browser = std::net::TcpStream::connect(("127.0.0.1", http)).unwrap();
    for (port, ends) in [(reference.rpc_port, 2), (agent.rpc_port, 2), (http, 1)] {
        wait_for("probes", || connected(port) == (2, ends));
    }
}

#[test]
#[ignore = "needs serf"]
fn shutdown_signal_exit_codes_match_serf() {
    let ends_with = |kind, config, signal, expected| {
        let exit_code = || {
            let mut agent = Agent::start_with(kind, &[], config);
            agent.signal(signal);
            agent.wait_exit().code()
        };
        // Serf serves clients before it installs its signal handlers, so an early signal may kill it. On a busy machine, its
        // leave may also time out.
        let tries = if kind == Kind::Reference { 10 } else { 1 };
        let is_right = (0..tries).any(|_| exit_code() == Some(expected));
        assert!(is_right, "{kind:?} {signal:?} {config:?}");
    };
    let config = r#"{"leave_on_terminate": true, "skip_leave_on_interrupt": true}"#;
    for kind in Kind::BOTH {
        ends_with(kind, None, Signal::TERM, 1);
        ends_with(kind, Some(config), Signal::TERM, 0);
        ends_with(kind, Some(config), Signal::INT, 1);
    }
}

#[test]
fn ephemeral_rpc_port_is_printed_and_written_to_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("address");
    let mut child = std::process::Command::new(env!("CARGO_BIN_EXE_serfling"))
        .args(["agent", "-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0"])
        .arg(format!("-rpc-addr-file={}", path.display()))
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::null())
        .spawn()
        .unwrap();
    wait_for("the address file", || path.exists());
    let address = std::fs::read_to_string(&path).unwrap();
    let port: u16 = address.trim().rsplit(':').next().unwrap().parse().unwrap();
    let mut client = RawClient::connect(port);
    assert!(client.try_handshake());
    client.ok("leave", None);
    assert!(child.wait().unwrap().success());
    let mut said = String::new();
    child
        .stdout
        .take()
        .unwrap()
        .read_to_string(&mut said)
        .unwrap();
    assert!(
        said.contains(&format!("RPC addr: '127.0.0.1:{port}'")),
        "{said}"
    );
}

#[test]
fn unix_socket_is_owner_only_and_removed_on_exit() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("rpc.sock");
    let start = || {
        std::process::Command::new(env!("CARGO_BIN_EXE_serfling"))
            .args(["agent", "-bind=127.0.0.1:0"])
            .arg(format!("-rpc-addr=unix:{}", path.display()))
            .stdout(std::process::Stdio::null())
            .stderr(std::process::Stdio::null())
            .spawn()
            .unwrap()
    };
    let mut killed = start();
    wait_for("the socket", || UnixStream::connect(&path).is_ok());
    assert_eq!(
        std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
        0o600
    );
    killed.kill().unwrap();
    killed.wait().unwrap();
    assert!(path.exists(), "a killed agent leaves its socket behind");
    let mut second = start();
    let mut stream = None;
    wait_for("the socket again", || {
        stream = UnixStream::connect(&path).ok();
        stream.is_some()
    });
    let mut stream = stream.unwrap();
    stream
        .write_all(&request(
            "handshake",
            0,
            Some(&map([("Version", 1.into())])),
        ))
        .unwrap();
    let mut answer = [0; 13];
    stream.read_exact(&mut answer).unwrap();
    assert_eq!(&answer[..], b"\x82\xa5Error\xa0\xa3Seq\x00");
    let members = std::process::Command::new(env!("CARGO_BIN_EXE_serfling"))
        .args(["members", &format!("-rpc-addr=unix:{}", path.display())])
        .output()
        .unwrap();
    assert!(members.status.success());
    stream.write_all(&request("leave", 1, None)).unwrap();
    assert!(second.wait().unwrap().success());
    assert!(!path.exists());
}

#[test]
fn public_port_without_auth_token_causes_a_warning() {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let mut child = std::process::Command::new(env!("CARGO_BIN_EXE_serfling"))
        .args([
            "agent",
            "-bind=127.0.0.1:0",
            "-rpc-addr=0.0.0.0:0",
            "-http-addr=0.0.0.0:0",
        ])
        .stdout(std::fs::File::create(&log).unwrap())
        .stderr(std::process::Stdio::null())
        .spawn()
        .unwrap();
    wait_for("the warnings", || {
        let log = std::fs::read_to_string(&log).unwrap();
        let warning = "without an auth token and is reachable";
        log.matches(warning).count() == 2 && log.contains("HTTP is listening on")
    });
    child.kill().unwrap();
    child.wait().unwrap();
}

#[test]
fn half_close_and_reset_are_not_errors() {
    let agent = serfling(&["-log-level=debug"]);
    let mut half = agent.client();
    half.send("members", None);
    half.send("stats", None);
    half.stream.shutdown(std::net::Shutdown::Write).unwrap();
    for _ in 0..4 {
        half.read();
    }
    assert!(half.is_ended());
    // A reset in the middle of a response, and of a stream.
    let mut reset = agent.client();
    reset.ok("stream", Some(map([("Type", "*".into())])));
    reset.ok("monitor", Some(map([("LogLevel", "debug".into())])));
    for _ in 0..1000 {
        reset.send("stats", None);
    }
    rustix::net::sockopt::set_socket_linger(&reset.stream, Some(Duration::ZERO)).unwrap();
    drop(reset);
    let mut other = agent.client();
    wait_for("the reset client is gone", || {
        other.stat("rpc", "clients") == 1
    });
    assert_eq!(
        other.stat("rpc", "streams") + other.stat("rpc", "monitors"),
        0
    );
    assert!(!agent.log().contains("[ERR]"), "{}", agent.log());
}

#[test]
fn declared_lengths_cost_no_memory() {
    let agent = serfling(&[]);
    let before = agent.status_kib("VmRSS:");
    let mut hoarders = Vec::new();
    for number in 0..64u32 {
        let mut client = agent.client();
        client.send("event", None);
        // A string of almost 256 MiB, of which only a part arrives.
        let mut start = b"\x81\xa7Payload\xc6".to_vec();
        start.extend((0x0fff_0000 + number).to_be_bytes());
        client.send_raw(&start);
        let _ = client.stream.write_all(&[0; 60_000]);
        hoarders.push(client);
    }
    let mut honest = agent.client();
    honest.ok("members", None);
    let grown = agent.status_kib("VmRSS:").saturating_sub(before);
    assert!(grown < 4 * 1024, "{grown} KiB");
    for client in &mut hoarders {
        assert!(client.is_ended(), "the client must be disconnected");
    }
}

#[test]
#[ignore = "needs 5000 file descriptors"]
fn five_thousand_idle_clients_use_little_memory() {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let raised = rustix::process::Rlimit {
        current: limit.maximum,
        ..limit
    };
    rustix::process::setrlimit(rustix::process::Resource::Nofile, raised).unwrap();
    let agent = serfling(&["-log-level=err"]);
    let mut watcher = agent.client();
    let before = agent.status_kib("VmRSS:");
    let mut clients: Vec<RawClient> = Vec::new();
    for _ in 0..5000 {
        clients.push(agent.client());
    }
    assert_eq!(watcher.stat("rpc", "clients"), 5001);
    let per_client = (agent.status_kib("VmRSS:") - before) * 1024 / 5000;
    assert!(per_client < 1024, "{per_client} bytes for each idle client");
    for client in clients.iter_mut().step_by(100) {
        client.ok("members", None);
    }
    drop(clients);
    wait_for("they are gone", || watcher.stat("rpc", "clients") == 1);
}

/// Connects `size` clients that each send a handshake. Not all of them are accepted.
fn crowd(agent: &Agent, size: usize) -> Vec<RawClient> {
    let handshake = request("handshake", 0, Some(&map([("Version", 1.into())])));
    let clients = (0..size).map(|_| {
        let mut client = RawClient::connect(agent.rpc_port);
        client.send_raw(&handshake);
        client
    });
    clients.collect()
}

#[test]
fn fd_exhaustion_defers_new_clients_without_spinning() {
    let agent = Agent::start_limited(&[], None, 48);
    let mut served = agent.client();
    let crowd = crowd(&agent, 100);
    wait_for("it is told", || {
        agent
            .log()
            .contains("new clients must wait until others disconnect")
    });
    served.ok("members", None);
    let wakes = || agent.status_kib("voluntary_ctxt_switches:");
    let before = wakes();
    std::thread::sleep(Duration::from_secs(1));
    let woken = wakes() - before;
    assert!(woken < 10, "it wakes for those that wait: {woken} times");
    let cpu = agent.cpu_ticks();
    let start = Instant::now();
    while start.elapsed() < Duration::from_millis(1500) {
        served.ok("members", None);
        std::thread::sleep(Duration::from_millis(20));
    }
    let used = agent.cpu_ticks() - cpu;
    assert!(
        used < 50,
        "it spins: {used} hundredths of a second in 1.5 s"
    );
    assert_eq!(
        agent
            .log()
            .matches("new clients must wait until others disconnect")
            .count(),
        1,
        "the warning must be logged once"
    );
    drop(crowd);
    let mut late = agent.client();
    late.ok("members", None);
}

/// The agent reserves file descriptors for gossip, files and handlers, however many clients connect.
#[test]
fn client_flood_leaves_fds_for_gossip_files_and_handlers() {
    let folder = tempfile::tempdir().unwrap();
    let (tags, told) = (folder.path().join("tags"), folder.path().join("told"));
    let other = serfling(&["-node=other"]);
    let arguments = [
        format!("-tags-file={}", tags.display()),
        format!("-event-handler=user:told=cat > {}", told.display()),
    ];
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let agent = Agent::start_limited(&arguments, None, 96);
    let mut served = agent.client();
    let crowd = crowd(&agent, 150);
    wait_for("it is told", || {
        agent.log().contains("Running out of file descriptors")
    });
    let joined = served.ok(
        "join",
        Some(map([(
            "Existing",
            Value::Array(vec![format!("127.0.0.1:{}", other.gossip_port).into()]),
        )])),
    );
    assert_eq!(number(&joined.unwrap(), "Num"), 1);
    let role = map([("role", "web".into())]);
    served.ok("tags", Some(map([("Tags", role)])));
    assert!(std::fs::read_to_string(&tags).unwrap().contains("web"));
    served.ok("event", event("told", b"x".to_vec()));
    wait_for("the handler runs", || told.exists());
    assert!(
        !agent.log().contains("Too many open files"),
        "{}",
        agent.log()
    );
    drop(crowd);
}

#[test]
#[ignore = "slow"]
fn stalled_subscriber_does_not_affect_other_clients() {
    /// Maximum number of events by which the reader may lag, well within the agent's per-client buffer.
    const BEHIND_MAX: u32 = 5000;
    let agent = serfling(&["-log-level=err"]);
    let mut stalled = agent.client();
    stalled.ok("stream", Some(map([("Type", "user".into())])));
    let mut reader = agent.client();
    reader.ok("stream", Some(map([("Type", "user".into())])));
    let before = agent.status_kib("VmRSS:");
    let port = agent.rpc_port;
    let heard = Arc::new(AtomicU32::new(0));
    let behind = Arc::clone(&heard);
    let publisher = std::thread::spawn(move || {
        let mut client = RawClient::connect(port);
        assert!(client.try_handshake());
        for batch in 0..1000u32 {
            // The reader thread may be descheduled for a while.
            wait_for("the reader", || {
                100 * batch < behind.load(Ordering::Relaxed) + BEHIND_MAX
            });
            let mut bytes = Vec::new();
            for number in 0..100 {
                bytes.extend(request(
                    "event",
                    1,
                    event("e", (batch * 100 + number).to_be_bytes().repeat(40)).as_ref(),
                ));
            }
            client.send_raw(&bytes);
            for _ in 0..100 {
                assert_eq!(text(&client.read().0, "Error"), "");
            }
        }
    });
    for expected in 1..=100_000 {
        reader.read();
        let (record, _) = reader.read();
        assert_eq!(
            number(&record, "LTime"),
            expected,
            "the reader loses nothing"
        );
        heard.fetch_add(1, Ordering::Relaxed);
    }
    publisher.join().unwrap();
    let grown = agent.status_kib("VmRSS:").saturating_sub(before);
    assert!(grown < 24 * 1024, "{grown} KiB");
    let mut watcher = agent.client();
    assert!(watcher.stat("rpc", "dropped") > 0);
    // The stalled client gets complete records when it reads again.
    stalled.read();
    let mut last = 0;
    for _ in 0..1000 {
        let (header, _) = stalled.try_read(PATIENCE).unwrap();
        if field(&header, "LTime").is_some() {
            let time = number(&header, "LTime");
            assert!(time > last);
            last = time;
        }
    }
}

#[test]
fn endless_pipelining_does_not_starve_other_clients() {
    let agent = serfling(&["-log-level=err"]);
    let greedy = agent.client();
    let requests = request("members", 7, None).repeat(2000);
    let mut writer = greedy.stream.try_clone().unwrap();
    let mut reader = greedy.stream.try_clone().unwrap();
    // One thread sends requests continuously, and another reads the responses.
    let asking = std::thread::spawn(move || while writer.write_all(&requests).is_ok() {});
    let taking = std::thread::spawn(move || {
        let mut buffer = vec![0; 1 << 20];
        while reader.read(&mut buffer).is_ok_and(|count| count > 0) {}
    });
    let mut modest = agent.client();
    for _ in 0..200 {
        modest.ok("members", None);
    }
    greedy.stream.shutdown(std::net::Shutdown::Both).unwrap();
    asking.join().unwrap();
    taking.join().unwrap();
}

#[test]
fn client_that_never_reads_uses_bounded_memory() {
    let agent = serfling(&["-log-level=err"]);
    let mut client = agent.client();
    let before = agent.status_kib("VmRSS:");
    let requests = request("stats", 7, None).repeat(2000);
    client
        .stream
        .set_write_timeout(Some(Duration::from_millis(300)))
        .unwrap();
    while client.stream.write_all(&requests).is_ok() {}
    let grown = agent.status_kib("VmRSS:").saturating_sub(before);
    assert!(grown < 2 * 1024, "{grown} KiB");
    agent.client().ok("members", None);
}

#[test]
fn records_and_responses_never_interleave() {
    let agent = serfling(&[]);
    let mut subscriber = agent.client();
    let stream = subscriber.send("stream", Some(map([("Type", "user".into())])));
    subscriber.read();
    let port = agent.rpc_port;
    let publishers: Vec<_> = (0..4)
        .map(|number| {
            std::thread::spawn(move || {
                let mut client = RawClient::connect(port);
                assert!(client.try_handshake());
                for _ in 0..500 {
                    client.ok("event", event(&format!("p{number}"), vec![number; 100]));
                }
            })
        })
        .collect();
    let (mut records, mut answers) = (BTreeMap::new(), 0);
    while records.values().sum::<u32>() < 2000 || answers < 300 {
        if answers < 300 {
            subscriber.send("members", None);
        }
        loop {
            let (header, _) = subscriber.read();
            let (body, _) = subscriber.read();
            if number(&header, "Seq") == stream {
                *records.entry(text(&body, "Name")).or_insert(0) += 1;
                if answers >= 300 && records.values().sum::<u32>() == 2000 {
                    break;
                }
            } else {
                assert!(field(&body, "Members").is_some());
                answers += 1;
                break;
            }
        }
    }
    assert!(records.values().all(|count| *count == 500), "{records:?}");
    publishers
        .into_iter()
        .for_each(|publisher| publisher.join().unwrap());
}

/// Covers the payload encodings used by clients of both the latest and the packaged Serf agent.
#[test]
#[ignore = "needs serf"]
fn all_payload_encodings_of_serf_are_accepted() {
    let numbers = |bytes: &[u8]| Value::Array(bytes.iter().map(|byte| (*byte).into()).collect());
    let forms = [
        (Value::Nil, None),
        (Value::Binary(Vec::new()), None),
        ("".into(), None),
        (numbers(b""), None),
        (Value::Binary(b"hi".to_vec()), Some(b"hi")),
        ("hi".into(), Some(b"hi")),
        (numbers(b"hi"), Some(b"hi")),
    ];
    for kind in Kind::BOTH {
        let agent = Agent::start(kind, &[]);
        let (mut listener, mut client) = (agent.client(), agent.client());
        let body = map([("Type", "user:form,query:form".into())]);
        listener.ok("stream", Some(body));
        // Serf activates the stream only after responding, but before it reads the next request.
        listener.ok("stats", None);
        for (payload, expected) in &forms {
            let event = map([
                ("Name", "form".into()),
                ("Payload", payload.clone()),
                ("Coalesce", false.into()),
            ]);
            client.ok("event", Some(event));
            let query = map([("Name", "form".into()), ("Payload", payload.clone())]);
            client.ok("query", Some(query));
            let mut query = None;
            for _ in 0..2 {
                let (header, (record, _)) = (listener.read().0, listener.read());
                assert_eq!(text(&header, "Error"), "");
                let heard = field(&record, "Payload").and_then(|payload| match payload {
                    Value::Binary(bytes) => Some(&bytes[..]),
                    Value::String(text) => Some(text.as_bytes()),
                    _ => None,
                });
                // In some forms an empty payload is nil, in others it is empty.
                let expected = expected.map_or(&b""[..], |bytes| &bytes[..]);
                assert_eq!(heard.unwrap_or_default(), expected, "{kind:?} {payload:?}");
                if text(&record, "Event") == "query" {
                    query = Some(number(&record, "ID"));
                }
            }
            let query = query.expect("one of them is the query");
            let answer = map([("ID", query.into()), ("Payload", payload.clone())]);
            listener.ok("respond", Some(answer));
            let (_, (answer, _)) = (client.read(), client.read());
            assert_eq!(text(&answer, "Type"), "response", "{kind:?}");
            let said = match field(&answer, "Payload") {
                Some(Value::Binary(bytes)) => bytes.clone(),
                Some(Value::String(text)) => text.as_bytes().to_vec(),
                _ => Vec::new(),
            };
            assert_eq!(
                said,
                expected.map_or(&b""[..], |bytes| &bytes[..]),
                "{kind:?}"
            );
            // Reconnect instead of waiting for the query's deadline.
            client = agent.client();
        }
    }
}
