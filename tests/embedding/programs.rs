//! Four applications written as a reader of the embedding guide would write them, exposed to untrusted input.

use std::error::Error;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use rustix::process::Signal;
use serfling::address::RpcAddr;
use serfling::client::{Client, Options, QueryReply, ReconnectingStream, StreamUpdate};
use serfling::cluster::Cluster;
use serfling::model::{Event, Member, Operation, QueryRequest};
use serfling::node::{END_SIGNALS, Exit, Handle, HandleError, NodeEvent, RunError, Server};
use serfling::serf::{Serf, SerfConfig};

use super::apart::Apart;
use super::examples::embed_mio::fleet::Fleet;
use crate::common::agent::{Agent, Kind, free_port};
use crate::common::{PATIENCE, replies, wait_for};

type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// A sensor node with its own event loop.
pub(crate) fn meter(
    addr: &str,
    seed: &str,
    out: &mut dyn Write,
) -> std::result::Result<(), Box<dyn Error>> {
    let mut config = SerfConfig::new("meter", addr.parse()?);
    config.gossip.seeds = vec![seed.to_owned()];
    let mut server = Server::serf(config, Default::default())?;
    server.enable_events();
    server.watch_signals(&END_SIGNALS)?;
    let (mut poll, mut ready) = (Poll::new()?, Events::with_capacity(8));
    let registry = poll.registry();
    registry.register(
        &mut SourceFd(&server.as_raw_fd()),
        Token(0),
        Interest::READABLE,
    )?;
    while !server.is_stopped() {
        match poll.poll(&mut ready, server.poll_timeout()) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            polled => polled?,
        }
        server.turn(Some(Duration::ZERO))?;
        while let Some(event) = server.poll_event() {
            match event {
                NodeEvent::Event(Event::Query(query)) => {
                    let answer = vec![b'2'; 1 + 2 * query.payload.len()];
                    // An error means that the response is late or too large, which the querying node notices too.
                    let _ = server.with_cluster(|serf, now| serf.respond(now, query.id, &answer));
                }
                NodeEvent::Event(Event::Member(event)) => {
                    for member in event.members {
                        writeln!(out, "{} {}", event.kind, member.name)?;
                    }
                }
                NodeEvent::Event(event) => writeln!(out, "{event}")?,
                NodeEvent::Signal(_) => server.leave(),
                _ => {}
            }
        }
    }
    Ok(())
}

fn await_line(told: &Receiver<String>, wanted: &str) {
    while told.recv_timeout(PATIENCE).expect(wanted) != wanted {}
}

/// Sends a query to the meter and returns the number of responses.
fn ask(client: &mut Client, payload: &[u8], timeout: Duration) -> usize {
    let mut request = QueryRequest::default();
    request.name = "temperature".into();
    request.payload = Some(payload.to_vec());
    request.filter_nodes = vec!["meter".into()];
    request.timeout = Some(timeout);
    let answers = client.query(&request).unwrap();
    let mut replies = replies(client, &answers);
    assert_eq!(replies.pop(), Some(QueryReply::Done));
    replies.len()
}

/// Sends junk to an open port: packets and streams of varying length and content, and many connections that then stay idle.
fn pester(addr: SocketAddr) {
    let stranger = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut idle = Vec::new();
    for number in 0..2000u32 {
        // Ignore errors: there may be no UDP listener, and streams may be closed immediately.
        let packet = number.to_be_bytes().repeat(1 + number as usize % 300);
        let _ = stranger.send_to(&packet[3..], addr);
        if number % 20 == 0 {
            let mut stream = TcpStream::connect(addr).unwrap();
            stream.set_write_timeout(Some(PATIENCE)).unwrap();
            let _ = stream.write_all(&packet);
            idle.push(stream);
        }
    }
    let _ = idle[0].write_all(&[0x93; 1 << 20]);
}

#[test]
#[ignore = "needs serf"]
fn meter_survives_junk_input_and_leaves_on_signal() {
    let agent = Agent::start(Kind::Reference, &[]);
    let other = Agent::join(Kind::Reference, &agent, "other");
    let addr: SocketAddr = ([127, 0, 0, 1], free_port()).into();
    let seed = format!("127.0.0.1:{}", agent.gossip_port);
    let mut meter = Apart::start(&["meter", &addr.to_string(), &seed]);
    meter.await_line("member-join other");
    let mut client = agent.connect();
    let second = Duration::from_secs(1);
    // First a late response, then an oversized response, and finally a valid response.
    assert_eq!(ask(&mut client, b"", Duration::from_nanos(1)), 0);
    assert_eq!(ask(&mut client, &[0; 600], second), 0);
    pester(addr);
    wait_for("an answer", || ask(&mut client, b"", second) == 1);
    client.user_event("calibrate", b"", false).unwrap();
    meter.await_line("user-event: calibrate");
    drop(other);
    meter.await_line("member-failed other");
    meter.signal(Signal::TERM);
    assert!(meter.wait().success());
    let status = |client: &mut Client| client.members_filtered(&[], "", "meter").unwrap();
    wait_for("it has left", || {
        status(&mut client)[0].status.as_str() == "left"
    });
}

#[test]
fn evicted_node_returns_the_reason() {
    let (sender, ended) = channel();
    let start = |seeds| {
        let mut config = SerfConfig::new("twin", "127.0.0.1:0".parse().unwrap());
        config.gossip.seeds = seeds;
        let mut server = Server::serf(config, Default::default()).unwrap();
        let address = server.node().cluster().local().socket_addr().to_string();
        let (handle, sender) = (server.handle(), sender.clone());
        std::thread::spawn(move || sender.send(server.run()));
        (address, handle)
    };
    let (seed, first) = start(vec![]);
    let (_, second) = start(vec![seed]);
    // Both nodes have just started, so either may keep the name.
    match ended.recv_timeout(PATIENCE).unwrap() {
        Err(RunError::Evicted(reason)) => assert!(reason.contains("'twin'"), "{reason}"),
        ended => panic!("{ended:?}"),
    }
    let left = [first, second].map(|node| node.leave());
    assert!(left.contains(&Err(HandleError::Stopped)) && left.contains(&Ok(())));
    let exit = ended.recv_timeout(PATIENCE).unwrap().unwrap();
    assert_eq!(exit, Exit::Left);
}

#[test]
#[ignore = "needs serf"]
fn embedded_node_persists_state_and_rejoins_without_seeds() {
    let agent = Agent::start(Kind::Reference, &[]);
    let folder = tempfile::tempdir().unwrap();
    let addr = ([127, 0, 0, 1], free_port()).into();
    let mut seeds = vec![format!("127.0.0.1:{}", agent.gossip_port)];
    for run in ["first", "second"] {
        let mut config = SerfConfig::new("kept", addr);
        config.gossip.seeds = std::mem::take(&mut seeds);
        config.snapshot_path = Some(folder.path().join("snapshot"));
        config.tags_file = Some(folder.path().join("tags.json"));
        let mut server = Server::serf(config, Default::default()).unwrap();
        let handle = server.handle();
        let program = std::thread::spawn(move || server.run());
        let change = Operation::SetTags([("run", run)].into_iter().collect());
        let started = handle.call(|serf, now| serf.start(now, change)).unwrap();
        started.wait().unwrap();
        let mut client = agent.connect();
        wait_for("the tags at the agent", || {
            let members = client.members().unwrap();
            let mut tags = members.iter().map(|member| member.tags.get("run"));
            tags.any(|seen| seen == Some(run))
        });
        handle.stop();
        program.join().unwrap().unwrap();
        let kept = std::fs::read_to_string(folder.path().join("tags.json")).unwrap();
        assert_eq!(kept, format!("{{\n  \"run\": \"{run}\"\n}}"));
    }
}

/// A single-threaded service that sends the member list to every client that connects.
#[tokio::main(flavor = "current_thread")]
async fn service(
    listener: std::net::TcpListener,
    gossip: SocketAddr,
    handles: Sender<Handle<Serf>>,
) -> Result {
    let mut server = Server::serf(SerfConfig::new("service", gossip), Default::default())?;
    let handle = server.handle();
    handles.send(handle.clone())?;
    listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let requests = tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            // A client that disconnects early must not stop the service.
            let _ = answer(&handle, &stream).await;
        }
    });
    #[expect(deprecated, reason = "as in the example")]
    let readiness = tokio::io::unix::AsyncFd::new(server.as_fd().try_clone_to_owned()?)?;
    while !server.is_stopped() {
        let timeout = server.poll_timeout().unwrap_or(Duration::MAX);
        if let Ok(ready) = tokio::time::timeout(timeout, readiness.readable()).await {
            ready?.clear_ready();
        }
        server.turn(Some(Duration::ZERO))?;
    }
    requests.abort();
    Ok(())
}

async fn answer(node: &Handle<Serf>, stream: &tokio::net::TcpStream) -> Result {
    // A job that panics only returns an error to its caller.
    let broken = node.call(|serf, _| serf.member("nobody").unwrap())?;
    assert!(broken.await.is_err());
    let members = node.call(|serf, _| serf.members())?.await?;
    let names: Vec<_> = members.iter().map(|member| &*member.name).collect();
    stream.writable().await?;
    stream.try_write(names.join(" ").as_bytes())?;
    Ok(())
}

#[test]
fn a_service_on_one_thread_reads_members_for_each_request() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let gossip = ([127, 0, 0, 1], free_port()).into();
    let (sender, handles) = channel();
    let program = std::thread::spawn(move || service(listener, gossip, sender));
    let handle = handles.recv_timeout(PATIENCE).unwrap();
    pester(gossip);
    pester(addr);
    let mut names = String::new();
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.read_to_string(&mut names).unwrap();
    assert_eq!(names, "service");
    handle.leave().unwrap();
    program.join().unwrap().unwrap();
}

/// A tool that prints events as lines of JSON, whether the agent runs or not.
fn print_events(agent: &Options, lines: &Sender<String>) -> Result {
    let mut stream = ReconnectingStream::new(agent, "user");
    while let Some(update) = stream.next_update(None)? {
        match update {
            StreamUpdate::Event(event) => lines.send(serde_json::to_string(&event)?)?,
            StreamUpdate::Connected => lines.send("connected".into())?,
            _ => {}
        }
    }
    Ok(())
}

/// Occupies the agent's port for a while and sends arbitrary responses.
fn impersonate(port: u16) {
    let listener = std::net::TcpListener::bind(("127.0.0.1", port)).unwrap();
    let answers: [&[u8]; 4] = [
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        b"\x82\xa5Error\xa7go away\xa3Seq\x00",
        b"\x82\xa5Error\xdb\xff\xff\xff\xff",
        &[0x91; 1 << 16],
    ];
    for answer in answers {
        let (mut stream, _) = listener.accept().unwrap();
        let _ = stream.write_all(answer);
    }
}

#[test]
#[ignore = "slow"]
fn a_tool_prints_events_through_a_restart_and_counts_what_it_publishes() {
    const EVENTS: u64 = 100_000;
    let ports = (free_port(), free_port());
    let options = Options::new(format!("127.0.0.1:{}", ports.0).parse().unwrap());
    let (sender, lines) = channel();
    std::thread::spawn(move || print_events(&options, &sender));
    for run in 0..2 {
        let agent = Agent::start_at(Kind::Serfling, &["-log-level=err"], ports);
        await_line(&lines, "connected");
        let mut client = agent.connect();
        client.user_event("deploy", b"v", true).unwrap();
        let line = lines.recv_timeout(PATIENCE).unwrap();
        let event: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(event["event"], "user");
        assert_eq!(event["name"], "deploy");
        assert_eq!(event["payload"], serde_json::json!([b'v']));
        if run == 0 {
            drop(agent);
            impersonate(ports.0);
        } else {
            let (mut accepted, mut refused) = (0, 0);
            for first in (0..EVENTS).step_by(1000) {
                let send = |number| {
                    let large = [0; 10_000];
                    let payload = if number == first { &large[..] } else { b"" };
                    client.begin_user_event("load", payload, false).unwrap()
                };
                let sent: Vec<_> = (first..first + 1000).map(send).collect();
                for event in &sent {
                    match client.next(event, None) {
                        Ok(_) => accepted += 1,
                        Err(_) => refused += 1,
                    }
                }
            }
            assert_eq!((accepted, refused), (EVENTS - EVENTS / 1000, EVENTS / 1000));
        }
    }
}

/// An application that exposes a custom backend to Serf clients.
fn depot(addresses: &Sender<RpcAddr>) -> Result {
    let mut fleet = Fleet::new("depot");
    for number in 0..10_000u32 {
        let [_, _, a, b] = number.to_be_bytes();
        let name = format!("truck-{number}");
        fleet.put(Member::alive(name, [10, 0, a, b].into(), 7946));
    }
    let mut server = Server::new(Default::default(), fleet, Default::default())?;
    server.enable_events();
    addresses.send(server.listen(&"127.0.0.1:0".parse()?)?)?;
    while !server.is_stopped() {
        server.turn(None)?;
        while let Some(event) = server.poll_event() {
            if let NodeEvent::Event(Event::Query(query)) = event {
                let _ = server.with_cluster(|fleet, now| fleet.respond(now, query.id, b"0.5"));
            }
        }
    }
    Ok(())
}

#[test]
fn large_custom_backend_is_served_despite_junk_input() {
    let (sender, addresses) = channel();
    let program = std::thread::spawn(move || depot(&sender));
    let address = addresses.recv_timeout(PATIENCE).unwrap();
    pester(address.to_string().parse().unwrap());
    let mut client = Client::connect(&Options::new(address)).unwrap();
    assert_eq!(client.members().unwrap().len(), 10_001);
    let load = |timeout| {
        let mut request = QueryRequest::default();
        request.name = "load".into();
        request.timeout = Some(timeout);
        request
    };
    // The response to the first query may miss its deadline.
    for (timeout, answers) in [(Duration::from_nanos(1), 0..=1), (PATIENCE, 1..=1)] {
        let query = client.query(&load(timeout)).unwrap();
        let replies = replies(&mut client, &query);
        assert!(answers.contains(&(replies.len() - 1)));
    }
    client.leave().unwrap();
    program.join().unwrap().unwrap();
}
