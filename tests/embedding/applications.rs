//! Tests four small applications, written as a reader of the embedding guide would write them, under untrusted
//! input:
//!
//! - a sensor node, the meter, that nests the server in its own mio loop;
//! - a single-threaded tokio service that reads the member list;
//! - a client that follows an event stream across agent restarts;
//! - a server that exposes a large custom backend to Serf clients.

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
use serfling::client::{Client, ClientOptions, QueryReply, ReconnectingStream, StreamUpdate};
use serfling::cluster::Cluster;
use serfling::model::{Event, Member, QueryRequest};
use serfling::node::{
    ExitReason, Handle, HandleError, NodeEvent, RunError, Server, TERMINATION_SIGNALS,
};
use serfling::serf::{Serf, SerfConfig};

use super::example_process::ExampleProcess;
use super::examples::embed_mio::custom_backend::CustomBackend;
use crate::common::agent::{Agent, AgentKind, reserve_port};
use crate::common::{TEST_TIMEOUT, collect_query_replies, wait_for};

type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Runs the meter: a sensor node that drives the server from its own mio loop, prints events to `out`, and leaves on
/// a signal. Its query responses are twice as large as the payload, so that a test can provoke an oversized one.
pub(crate) fn run_meter(
    bind_address: &str,
    seed: &str,
    out: &mut dyn Write,
) -> std::result::Result<(), Box<dyn Error>> {
    let mut config = SerfConfig::new("meter", bind_address.parse()?);
    config.gossip.seeds = vec![seed.to_owned()];
    let mut server = Server::serf(config, Default::default())?;
    server.enable_events();
    server.watch_signals(&TERMINATION_SIGNALS)?;
    let (mut poll, mut poll_events) = (Poll::new()?, Events::with_capacity(8));
    let registry = poll.registry();
    registry.register(
        &mut SourceFd(&server.as_raw_fd()),
        Token(0),
        Interest::READABLE,
    )?;
    while !server.is_stopped() {
        match poll.poll(&mut poll_events, server.poll_timeout()) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            poll_result => poll_result?,
        }
        server.turn(Some(Duration::ZERO))?;
        while let Some(event) = server.poll_event() {
            match event {
                NodeEvent::Event(Event::Query(query)) => {
                    let response = vec![b'2'; 1 + 2 * query.payload.len()];
                    // Ignore errors. They mean that the response is late or too large, which the querying node sees
                    // as a missing response.
                    let _ = server.with_cluster(|serf, now| serf.respond(now, query.id, &response));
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

/// Discards lines until `expected` arrives. Panics on timeout.
fn wait_for_line(lines: &Receiver<String>, expected: &str) {
    while lines.recv_timeout(TEST_TIMEOUT).expect(expected) != expected {}
}

/// Sends a query to the meter and returns the number of responses.
fn query_meter(client: &mut Client, payload: &[u8], timeout: Duration) -> usize {
    let mut request = QueryRequest::default();
    request.name = "temperature".into();
    request.payload = Some(payload.to_vec());
    request.filter_nodes = vec!["meter".into()];
    request.timeout = Some(timeout);
    let query = client.query(&request).unwrap();
    let mut replies = collect_query_replies(client, &query);
    assert_eq!(replies.pop(), Some(QueryReply::Done));
    replies.len()
}

/// Sends junk to an open port: packets and streams of varying length and content, and many connections that then
/// stay idle.
fn send_junk(addr: SocketAddr) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut idle_streams = Vec::new();
    for packet_index in 0..2000u32 {
        // Ignore errors: there may be no UDP listener, and streams may be closed immediately.
        let packet = packet_index
            .to_be_bytes()
            .repeat(1 + packet_index as usize % 300);
        // Start at the low byte of the index, so that the first byte cycles through all message types.
        let _ = socket.send_to(&packet[3..], addr);
        if packet_index % 20 == 0 {
            let mut stream = TcpStream::connect(addr).unwrap();
            stream.set_write_timeout(Some(TEST_TIMEOUT)).unwrap();
            let _ = stream.write_all(&packet);
            idle_streams.push(stream);
        }
    }
    // `0x93` starts a MessagePack array, so this is a megabyte of nested arrays.
    let _ = idle_streams[0].write_all(&[0x93; 1 << 20]);
}

#[test]
#[ignore = "needs serf"]
fn meter_survives_junk_input_and_leaves_on_signal() {
    let agent = Agent::start(AgentKind::GoSerf, &[]);
    let peer = Agent::join(AgentKind::GoSerf, &agent, "other");
    let addr: SocketAddr = ([127, 0, 0, 1], reserve_port()).into();
    let seed = format!("127.0.0.1:{}", agent.gossip_port);
    let mut meter = ExampleProcess::start(&["meter", &addr.to_string(), &seed]);
    meter.wait_for_line("member-join other");
    let mut client = agent.connect();
    let timeout = Duration::from_secs(1);
    // First a late response, then an oversized response, and finally a valid response.
    assert_eq!(query_meter(&mut client, b"", Duration::from_nanos(1)), 0);
    assert_eq!(query_meter(&mut client, &[0; 600], timeout), 0);
    send_junk(addr);
    wait_for("the meter responds", || {
        query_meter(&mut client, b"", timeout) == 1
    });
    client.user_event("calibrate", b"", false).unwrap();
    meter.wait_for_line("user-event: calibrate");
    drop(peer);
    meter.wait_for_line("member-failed other");
    meter.signal(Signal::TERM);
    assert!(meter.wait_for_exit().success());
    let find_meter = |client: &mut Client| client.members_filtered(&[], "", "meter").unwrap();
    wait_for("the meter has left", || {
        find_meter(&mut client)[0].status.as_str() == "left"
    });
}

#[test]
fn name_conflict_loser_exits_with_reason() {
    let (sender, exit_results) = channel();
    let start_node = |seeds| {
        let mut config = SerfConfig::new("twin", "127.0.0.1:0".parse().unwrap());
        config.gossip.seeds = seeds;
        let mut server = Server::serf(config, Default::default()).unwrap();
        let address = server
            .node()
            .cluster()
            .local_member()
            .socket_addr()
            .to_string();
        let (handle, sender) = (server.handle(), sender.clone());
        std::thread::spawn(move || sender.send(server.run()));
        (address, handle)
    };
    let (seed, first_handle) = start_node(vec![]);
    let (_, second_handle) = start_node(vec![seed]);
    // The two nodes have the same name and have both just started, so either may lose the conflict.
    match exit_results.recv_timeout(TEST_TIMEOUT).unwrap() {
        Err(RunError::NameConflictLost(reason)) => assert!(reason.contains("'twin'"), "{reason}"),
        unexpected => panic!("{unexpected:?}"),
    }
    let leave_results = [first_handle, second_handle].map(|handle| handle.leave());
    assert!(leave_results.contains(&Err(HandleError::Stopped)) && leave_results.contains(&Ok(())));
    let exit_reason = exit_results.recv_timeout(TEST_TIMEOUT).unwrap().unwrap();
    assert_eq!(exit_reason, ExitReason::Left);
}

#[test]
#[ignore = "needs serf"]
fn embedded_node_persists_state_and_rejoins_without_seeds() {
    let agent = Agent::start(AgentKind::GoSerf, &[]);
    let dir = tempfile::tempdir().unwrap();
    let addr = ([127, 0, 0, 1], reserve_port()).into();
    let mut seeds = vec![format!("127.0.0.1:{}", agent.gossip_port)];
    // Only the first run has a seed. The second must find the cluster through its snapshot.
    for run_name in ["first", "second"] {
        let mut config = SerfConfig::new("persistent", addr);
        config.gossip.seeds = std::mem::take(&mut seeds);
        config.snapshot_path = Some(dir.path().join("snapshot"));
        config.tags_file = Some(dir.path().join("tags.json"));
        let mut server = Server::serf(config, Default::default()).unwrap();
        let handle = server.handle();
        let server_thread = std::thread::spawn(move || server.run());
        let start_reply = handle
            .call(move |serf, now| serf.set_tag(now, "run", Some(run_name)))
            .unwrap();
        start_reply.wait().unwrap();
        let mut client = agent.connect();
        wait_for("the tags reach the agent", || {
            let members = client.members().unwrap();
            let mut tags = members.iter().map(|member| member.tags.get("run"));
            tags.any(|tag| tag == Some(run_name))
        });
        handle.stop();
        server_thread.join().unwrap().unwrap();
        let stored_tags = std::fs::read_to_string(dir.path().join("tags.json")).unwrap();
        assert_eq!(stored_tags, format!("{{\n  \"run\": \"{run_name}\"\n}}"));
    }
}

/// A single-threaded service that sends the member list to every client that connects.
#[tokio::main(flavor = "current_thread")]
async fn run_member_service(
    listener: std::net::TcpListener,
    gossip_addr: SocketAddr,
    handle_sender: Sender<Handle<Serf>>,
) -> Result {
    let mut server = Server::serf(SerfConfig::new("service", gossip_addr), Default::default())?;
    let handle = server.handle();
    handle_sender.send(handle.clone())?;
    listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let accept_loop = tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            // A client that disconnects early must not stop the service.
            let _ = serve_connection(&handle, &stream).await;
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
    accept_loop.abort();
    Ok(())
}

/// Writes the names of all members to `stream`, separated by spaces.
async fn serve_connection(handle: &Handle<Serf>, stream: &tokio::net::TcpStream) -> Result {
    // A call that panics must return an error to its caller, and must not stop the server.
    let panicking_call = handle.call(|serf, _| serf.member("nobody").unwrap())?;
    assert!(panicking_call.await.is_err());
    let members = handle.call(|serf, _| serf.members())?.await?;
    let names: Vec<_> = members.iter().map(|member| &*member.name).collect();
    stream.writable().await?;
    stream.try_write(names.join(" ").as_bytes())?;
    Ok(())
}

#[test]
fn single_threaded_service_reads_members_for_each_request() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let service_addr = listener.local_addr().unwrap();
    let gossip_addr = ([127, 0, 0, 1], reserve_port()).into();
    let (sender, handle_receiver) = channel();
    let service_thread =
        std::thread::spawn(move || run_member_service(listener, gossip_addr, sender));
    let handle = handle_receiver.recv_timeout(TEST_TIMEOUT).unwrap();
    send_junk(gossip_addr);
    send_junk(service_addr);
    let mut names = String::new();
    let mut stream = TcpStream::connect(service_addr).unwrap();
    stream.read_to_string(&mut names).unwrap();
    assert_eq!(names, "service");
    handle.leave().unwrap();
    service_thread.join().unwrap().unwrap();
}

/// Sends each user event to `lines` as JSON. Reconnects whenever the agent restarts, and then sends `connected`.
fn forward_events_as_json(options: &ClientOptions, lines: &Sender<String>) -> Result {
    let mut stream = ReconnectingStream::new(options, "user");
    while let Some(update) = stream.next_update(None)? {
        match update {
            StreamUpdate::Event(event) => lines.send(serde_json::to_string(&event)?)?,
            StreamUpdate::Connected => lines.send("connected".into())?,
            _ => {}
        }
    }
    Ok(())
}

/// Listens on the agent's port and sends each of four connections a bogus response: HTTP, a handshake error, a 4 GiB
/// string header, and deeply nested arrays.
fn impersonate_agent(port: u16) {
    let listener = std::net::TcpListener::bind(("127.0.0.1", port)).unwrap();
    let responses: [&[u8]; 4] = [
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        b"\x82\xa5Error\xa7go away\xa3Seq\x00",
        b"\x82\xa5Error\xdb\xff\xff\xff\xff",
        &[0x91; 1 << 16],
    ];
    for response in responses {
        let (mut stream, _) = listener.accept().unwrap();
        let _ = stream.write_all(response);
    }
}

/// Pipelines many user events in batches. Each batch starts with an oversized event, which alone must be rejected.
fn assert_only_oversized_events_are_rejected(client: &mut Client) {
    const BATCH_COUNT: usize = 100;
    const EVENTS_PER_BATCH: usize = 1000;
    const OVERSIZED_PAYLOAD: &[u8] = &[0; 10_000];
    let (mut accepted_count, mut rejected_count) = (0, 0);
    for _ in 0..BATCH_COUNT {
        let begin_event = |index| {
            let payload = if index == 0 { OVERSIZED_PAYLOAD } else { b"" };
            client.begin_user_event("load", payload, false).unwrap()
        };
        let pending_responses: Vec<_> = (0..EVENTS_PER_BATCH).map(begin_event).collect();
        for response in &pending_responses {
            match client.next(response, None) {
                Ok(_) => accepted_count += 1,
                Err(_) => rejected_count += 1,
            }
        }
    }
    assert_eq!(accepted_count, BATCH_COUNT * (EVENTS_PER_BATCH - 1));
    assert_eq!(rejected_count, BATCH_COUNT);
}

#[test]
#[ignore = "slow"]
fn event_stream_survives_restart_and_pipelined_events_are_counted() {
    let (rpc_port, gossip_port) = (reserve_port(), reserve_port());
    let options = ClientOptions::new(format!("127.0.0.1:{rpc_port}").parse().unwrap());
    let (sender, lines) = channel();
    std::thread::spawn(move || forward_events_as_json(&options, &sender));
    for is_first_run in [true, false] {
        let ports = (rpc_port, gossip_port);
        let agent = Agent::start_on_ports(AgentKind::Serfling, &["-log-level=err"], ports);
        wait_for_line(&lines, "connected");
        let mut client = agent.connect();
        client.user_event("deploy", b"v", true).unwrap();
        let line = lines.recv_timeout(TEST_TIMEOUT).unwrap();
        let event: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(event["event"], "user");
        assert_eq!(event["name"], "deploy");
        assert_eq!(event["payload"], serde_json::json!([b'v']));
        if is_first_run {
            drop(agent);
            impersonate_agent(rpc_port);
        } else {
            assert_only_oversized_events_are_rejected(&mut client);
        }
    }
}

/// Number of members in the large custom backend, in addition to the local one.
const TRUCK_COUNT: u32 = 10_000;

/// Serves a custom backend to Serf clients, and responds to every query. Sends its RPC address on the channel once
/// it listens.
fn run_custom_backend_server(address_sender: &Sender<RpcAddr>) -> Result {
    let mut backend = CustomBackend::new("depot");
    for truck_number in 0..TRUCK_COUNT {
        let [_, _, high_octet, low_octet] = truck_number.to_be_bytes();
        let name = format!("truck-{truck_number}");
        backend.upsert_member(Member::alive(
            name,
            [10, 0, high_octet, low_octet].into(),
            7946,
        ));
    }
    let mut server = Server::new(Default::default(), backend, Default::default())?;
    server.enable_events();
    address_sender.send(server.listen(&"127.0.0.1:0".parse()?)?)?;
    while !server.is_stopped() {
        server.turn(None)?;
        while let Some(event) = server.poll_event() {
            if let NodeEvent::Event(Event::Query(query)) = event {
                let _ = server.with_cluster(|backend, now| backend.respond(now, query.id, b"0.5"));
            }
        }
    }
    Ok(())
}

#[test]
fn large_custom_backend_is_served_despite_junk_input() {
    let (sender, addresses) = channel();
    let server_thread = std::thread::spawn(move || run_custom_backend_server(&sender));
    let address = addresses.recv_timeout(TEST_TIMEOUT).unwrap();
    send_junk(address.to_string().parse().unwrap());
    let mut client = Client::connect(&ClientOptions::new(address)).unwrap();
    assert_eq!(client.members().unwrap().len(), 1 + TRUCK_COUNT as usize);
    let new_load_query = |timeout| {
        let mut request = QueryRequest::default();
        request.name = "load".into();
        request.timeout = Some(timeout);
        request
    };
    // With a timeout of one nanosecond, the response may or may not arrive in time. The last reply is always `Done`.
    for (timeout, expected_response_range) in
        [(Duration::from_nanos(1), 0..=1), (TEST_TIMEOUT, 1..=1)]
    {
        let query = client.query(&new_load_query(timeout)).unwrap();
        let replies = collect_query_replies(&mut client, &query);
        assert!(expected_response_range.contains(&(replies.len() - 1)));
    }
    client.leave().unwrap();
    server_thread.join().unwrap().unwrap();
}
