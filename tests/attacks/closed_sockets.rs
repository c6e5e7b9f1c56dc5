//! Checks that connections without a token hold no kernel memory once the agent has closed them.
//!
//! The attacker requests a response that exceeds its receive window but fits into the agent's send
//! buffer, and never reads it. The kernel would keep that response for minutes after a normal
//! close, and charge it to the agent's cgroup.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rmpv::Value;
use simple_dns::{CLASS, Name, Packet, Question, TYPE};
use socket2::{Domain, Socket, Type};

use crate::common::agent::{Agent, AgentKind, reserve_port};
use crate::common::raw::{RawClient, encode_command, map};
use crate::common::sockets::count_sockets_with_output;
use crate::common::{TEST_TIMEOUT, wait_for};
use crate::wire;

const BUDGET_FLAG: &str = "-memory-budget=67108864";
const CONNECTION_COUNT: usize = 100;
/// The number of closed client sockets that may keep their output.
const KEPT_SOCKETS_MAX: usize = 16;
const PROBE: &[u8] = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n";

/// Connects with the smallest receive window, and sends `request`. Returns once the response has
/// begun.
fn request_without_reading(port: u16, request: &[u8]) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_recv_buffer_size(1).unwrap();
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    socket.connect(&address.into()).unwrap();
    let mut stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    stream.write_all(request).unwrap();
    assert_eq!(stream.peek(&mut [0]).unwrap(), 1);
    stream
}

/// Opens many connections, and leaves their responses unread.
fn attack(port: u16, request: &[u8]) -> Vec<TcpStream> {
    let mut streams = Vec::new();
    for _ in 0..CONNECTION_COUNT {
        let stream = request_without_reading(port, request);
        // The end of the input makes the agent close the connection, unless it already has.
        let _ = stream.shutdown(Shutdown::Write);
        streams.push(stream);
    }
    streams
}

fn connect_observer(agent: &Agent) -> RawClient {
    let mut observer = RawClient::connect(agent.rpc_port);
    assert!(observer.try_handshake());
    observer.call_ok("auth", Some(map([("AuthKey", "secret".into())])));
    observer
}

/// An agent with a token, and a request for each of its client ports that needs none.
fn start_with_requests() -> (Agent, Vec<(u16, Vec<u8>)>) {
    let metrics_port = reserve_port();
    let http_port = reserve_port();
    let dns_port = reserve_port();
    let arguments = [
        BUDGET_FLAG,
        &format!("-metrics-addr=127.0.0.1:{metrics_port}"),
        &format!("-http-addr=127.0.0.1:{http_port}"),
        &format!("-dns-addr=127.0.0.1:{dns_port}"),
    ];
    let config = Some(r#"{"rpc_auth": "secret"}"#);
    let agent = Agent::start_with_config(AgentKind::Serfling, &arguments, config);

    let mut rpc_request = encode_command("handshake", 0, Some(&map([("Version", 1.into())])));
    rpc_request.extend(encode_command("members", 1, None).repeat(80));
    let probes = PROBE.repeat(12);
    let requests = vec![
        (agent.rpc_port, rpc_request),
        (metrics_port, probes.clone()),
        (http_port, probes),
        (dns_port, encode_dns_question().repeat(60)),
    ];
    (agent, requests)
}

fn encode_dns_question() -> Vec<u8> {
    let name = Name::new_unchecked("all.serf");
    let mut packet = Packet::new_query(1);
    let question = Question::new(name, TYPE::A.into(), CLASS::IN.into(), false);
    packet.questions.push(question);
    let message = packet.build_bytes_vec().unwrap();
    let mut bytes = (message.len() as u16).to_be_bytes().to_vec();
    bytes.extend(message);
    bytes
}

#[test]
#[ignore = "needs Linux's TCP stack"]
fn closed_client_sockets_release_their_output() {
    let (agent, requests) = start_with_requests();
    let mut observer = connect_observer(&agent);
    for (port, request) in requests {
        let _streams = attack(port, &request);
        wait_for("the kernel releases the responses", || {
            // A busy agent writes the responses in more pieces, which can fill the send buffer.
            // Such a connection stays open, and counts toward the connection limits.
            let count = count_sockets_with_output(port);
            let open_count = observer.fetch_stat("rpc", "clients") as usize;
            count <= KEPT_SOCKETS_MAX + open_count
        });
    }
}

#[test]
#[ignore = "needs Linux's TCP stack"]
fn closed_gossip_streams_release_their_output() {
    let agent = Agent::start(AgentKind::Serfling, &[BUDGET_FLAG]);
    // Events that do not compress enlarge the state with which the agent responds.
    let mut rng = StdRng::seed_from_u64(0);
    let mut client = agent.raw_client();
    for _ in 0..8 {
        let payload = Value::Binary(rng.random::<[u8; 400]>().to_vec());
        let body = map([("Name", "e".into()), ("Payload", payload)]);
        client.call_ok("event", Some(body));
    }
    let _streams = attack(agent.gossip_port, &wire::push_pull(&[], &[]));
    wait_for("the kernel releases the responses", || {
        count_sockets_with_output(agent.gossip_port) == 0
    });
}

#[test]
#[ignore = "needs Linux's TCP stack"]
fn slow_client_reads_its_response_after_the_agent_has_closed() {
    let (agent, mut requests) = start_with_requests();
    let mut observer = connect_observer(&agent);
    let idle_response_bytes = observer.fetch_stat("rpc", "response_bytes");
    // The agent rejects these two, and closes the connection.
    requests.push((agent.rpc_port, encode_command("members", 1, None)));
    let upload =
        b"PUT /v1/event/fire/e HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9999999\r\n\r\nx";
    requests.push((requests[2].0, upload.to_vec()));

    for (port, request) in requests {
        let mut expected = Vec::new();
        let mut prompt_client = TcpStream::connect(("127.0.0.1", port)).unwrap();
        prompt_client.write_all(&request).unwrap();
        prompt_client.shutdown(Shutdown::Write).unwrap();
        prompt_client.read_to_end(&mut expected).unwrap();

        let mut slow_client = request_without_reading(port, &request);
        slow_client.shutdown(Shutdown::Write).unwrap();
        wait_for(
            "the agent closes the connection, or its socket is full",
            || {
                observer.fetch_stat("rpc", "clients") == 1
                    || observer.fetch_stat("rpc", "response_bytes") > idle_response_bytes
            },
        );
        let mut response = Vec::new();
        slow_client.read_to_end(&mut response).unwrap();
        assert_eq!(response.len(), expected.len(), "port {port}");
    }
}

#[test]
#[ignore = "needs Linux's TCP stack"]
fn closed_sockets_leave_file_descriptors_for_new_clients() {
    let port = reserve_port();
    let arguments = [BUDGET_FLAG, &format!("-metrics-addr=127.0.0.1:{port}")];
    let agent = Agent::start_with_fd_limit(&arguments, None, 32);
    let _streams = attack(port, &PROBE.repeat(12));
    agent.raw_client().call_ok("members", None);
}
