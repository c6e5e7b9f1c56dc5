//! A load generator for the systems that do not speak Serf's RPC: embedded nodes, bare sockets,
//! Redis and NATS.
//!
//! Like `serfling bench`, the generator is open-loop: it publishes on a fixed schedule and measures
//! latency from each message's scheduled send time, which avoids coordinated omission. All messages
//! have a fixed size, so subscribers need no parser.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use serfling::internal::tools::bench::LatencyHistogram;

use crate::payload::random_payloads;
use crate::server::ServerProcess;
use crate::step::{CONVERGENCE_TIMEOUT, PAYLOAD_BYTES, StepReport};

/// A subscriber gives up after this time without a message.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// The subscribers' threads must be waiting when the first message is due.
pub(crate) const START_DELAY: Duration = Duration::from_millis(50);
/// How late the publisher may wake from a sleep without the delay counting as latency, as in
/// `serfling bench`.
const TIMER_SLACK: Duration = Duration::from_millis(1);
/// Maximum number of overdue messages that are published in one call.
const MESSAGES_PER_BATCH_MAX: usize = 256;
/// Number of payloads that fit into a UDP packet of 1,400 bytes.
const PAYLOADS_PER_PACKET: usize = 1400 / PAYLOAD_BYTES;

/// The number of protocol bytes before and after each received payload.
#[derive(Default)]
pub(crate) struct FrameOverhead {
    prefix_len: usize,
    suffix_len: usize,
}

/// A system under test that delivers messages from one publisher to several subscribers.
pub(crate) trait Transport: Sync {
    fn subscriber_count(&self) -> usize;
    fn payload_bytes(&self) -> usize {
        PAYLOAD_BYTES
    }
    /// Sends these concatenated payloads to all subscribers.
    fn publish(&self, payloads: &[u8]);
    /// Blocks until data arrives for the subscriber with this index, and returns the number of
    /// bytes read. Fails after `READ_TIMEOUT`.
    fn receive(&self, subscriber_index: usize, buffer: &mut [u8]) -> std::io::Result<usize>;
    fn frame_overhead(&self) -> FrameOverhead {
        FrameOverhead::default()
    }
    /// Lets a publishing node serve its peers between two messages. Returns before `deadline`.
    fn run_publisher_until(&self, _deadline: Instant) {}
    /// Waits briefly. The publisher's thread calls this repeatedly after the last message, until
    /// all subscribers have finished, so a transport can use it to keep the publishing node
    /// running.
    fn idle(&self) {
        std::thread::sleep(TIMER_SLACK);
    }
}

/// One UDP socket per subscriber and no process in between: the lower bound for latency.
pub(crate) struct UdpTransport {
    publisher: UdpSocket,
    subscribers: Vec<UdpSocket>,
    subscriber_addrs: Vec<SocketAddr>,
}

impl UdpTransport {
    pub(crate) fn new(subscriber_count: usize) -> Self {
        let bind = |_| {
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            socket.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
            rustix::net::sockopt::set_socket_recv_buffer_size(&socket, 4 << 20).unwrap();
            socket
        };
        let subscribers: Vec<_> = (0..subscriber_count).map(bind).collect();
        let subscriber_addrs = subscribers.iter().map(UdpSocket::local_addr);
        Self {
            publisher: bind(0),
            subscriber_addrs: subscriber_addrs.map(Result::unwrap).collect(),
            subscribers,
        }
    }

    fn send_to_all(&self, packet: &[u8]) {
        for addr in &self.subscriber_addrs {
            self.publisher.send_to(packet, addr).unwrap();
        }
    }
}

impl Transport for UdpTransport {
    fn subscriber_count(&self) -> usize {
        self.subscribers.len()
    }

    fn publish(&self, payloads: &[u8]) {
        for packet in payloads.chunks(PAYLOADS_PER_PACKET * PAYLOAD_BYTES) {
            self.send_to_all(packet);
        }
    }

    fn receive(&self, subscriber_index: usize, buffer: &mut [u8]) -> std::io::Result<usize> {
        self.subscribers[subscriber_index].recv(buffer)
    }
}

/// Publish/subscribe through a broker. In both protocols a payload is followed by CRLF.
pub(crate) struct BrokerTransport {
    publisher: TcpStream,
    subscribers: Vec<TcpStream>,
    pub(crate) payload_bytes: usize,
    /// The protocol header of a published payload, up to its length and a CRLF.
    publish_prefix: &'static str,
    /// The same for a delivered payload.
    delivery_prefix: &'static str,
    /// Dropping them kills them.
    _servers: Vec<ServerProcess>,
}

impl BrokerTransport {
    pub(crate) fn redis(subscriber_count: usize) -> Self {
        let server = ServerProcess::start_redis();
        let subscribe = |_| connect(&server, b"SUBSCRIBE bench\r\n", b":1\r\n");
        Self {
            publisher: connect(&server, b"PING\r\nCLIENT REPLY OFF\r\n", b"+PONG\r\n"),
            subscribers: (0..subscriber_count).map(subscribe).collect(),
            payload_bytes: PAYLOAD_BYTES,
            publish_prefix: "*3\r\n$7\r\nPUBLISH\r\n$5\r\nbench\r\n$",
            delivery_prefix: "*3\r\n$7\r\nmessage\r\n$5\r\nbench\r\n$",
            _servers: vec![server],
        }
    }

    /// One NATS server for all clients.
    pub(crate) fn nats(subscriber_count: usize) -> Self {
        Self::connect_to_nats(vec![ServerProcess::start_nats()], subscriber_count)
    }

    /// One NATS server for each client, which gives a message the same three hops as between
    /// agents.
    pub(crate) fn routed_nats(subscriber_count: usize) -> Self {
        let servers = ServerProcess::start_routed_nats(1 + subscriber_count);
        Self::connect_to_nats(servers, subscriber_count)
    }

    pub(crate) fn routed_nats_with_tls(subscriber_count: usize) -> Self {
        let servers = ServerProcess::start_routed_nats_with_tls(1 + subscriber_count);
        Self::connect_to_nats(servers, subscriber_count)
    }

    fn connect_to_nats(servers: Vec<ServerProcess>, subscriber_count: usize) -> Self {
        let connect_with = |client_index: usize, commands: &str| {
            let request = format!("CONNECT {{\"verbose\":false}}\r\n{commands}PING\r\n");
            let server = &servers[client_index % servers.len()];
            connect(server, request.as_bytes(), b"PONG\r\n")
        };
        let mut subscribers = Vec::new();
        for index in 1..=subscriber_count {
            subscribers.push(connect_with(index, "SUB bench 1\r\n"));
        }
        for (index, subscriber) in subscribers.iter_mut().enumerate() {
            // Shortly after a client connects, the server pings it once to measure the round-trip
            // time. That would break the fixed-size framing during the measurement.
            skip_past(subscriber, b"PING\r\n");
            subscriber.write_all(b"PONG\r\n").unwrap();
            wait_for_route(subscriber, &servers[0], &format!("ready.{index}"));
        }
        let publisher = connect_with(0, "");
        Self {
            publisher,
            subscribers,
            payload_bytes: PAYLOAD_BYTES,
            publish_prefix: "PUB bench ",
            delivery_prefix: "MSG bench 1 ",
            _servers: servers,
        }
    }
}

impl Transport for BrokerTransport {
    fn subscriber_count(&self) -> usize {
        self.subscribers.len()
    }

    fn payload_bytes(&self) -> usize {
        self.payload_bytes
    }

    fn publish(&self, payloads: &[u8]) {
        let header = format!("{}{}\r\n", self.publish_prefix, self.payload_bytes);
        let mut bytes = Vec::new();
        for payload in payloads.chunks(self.payload_bytes) {
            bytes.extend_from_slice(header.as_bytes());
            bytes.extend_from_slice(payload);
            bytes.extend_from_slice(b"\r\n");
        }
        (&self.publisher).write_all(&bytes).unwrap();
    }

    fn receive(&self, subscriber_index: usize, buffer: &mut [u8]) -> std::io::Result<usize> {
        (&self.subscribers[subscriber_index]).read(buffer)
    }

    fn frame_overhead(&self) -> FrameOverhead {
        FrameOverhead {
            prefix_len: format!("{}{}\r\n", self.delivery_prefix, self.payload_bytes).len(),
            suffix_len: b"\r\n".len(),
        }
    }
}

/// Waits until `server` knows the subscriptions of `sender`, which may be another server's client.
///
/// A route is ordered, so that is the case once a later message from `sender` arrives there. The
/// message is sent on `subject`, which nothing else may use.
pub(crate) fn wait_for_route(sender: &mut TcpStream, server: &ServerProcess, subject: &str) {
    let request = format!("CONNECT {{\"verbose\":false}}\r\nSUB {subject} 1\r\nPING\r\n");
    let mut observer = connect(server, request.as_bytes(), b"PONG\r\n");
    let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
    let mut received = String::new();
    observer.set_read_timeout(Some(TIMER_SLACK)).unwrap();
    while !received.contains(subject) {
        assert!(Instant::now() < deadline, "the NATS servers have no route");
        let command = format!("PUB {subject} 0\r\n\r\n");
        sender.write_all(command.as_bytes()).unwrap();
        let mut buffer = [0; 1024];
        let len = observer.read(&mut buffer).unwrap_or(0);
        received += &String::from_utf8_lossy(&buffer[..len]);
    }
}

/// Connects, sends a request, and waits for the end of its response.
fn connect(server: &ServerProcess, request: &[u8], response_end: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(server.addr).unwrap();
    stream.set_nodelay(true).unwrap();
    stream.write_all(request).unwrap();
    skip_past(&mut stream, response_end);
    stream
}

/// Discards input up to and including `terminator`. Reads single bytes, so that no later data is
/// consumed.
fn skip_past(stream: &mut TcpStream, terminator: &[u8]) {
    stream.set_read_timeout(Some(4 * READ_TIMEOUT)).unwrap();
    let mut received = Vec::new();
    let mut byte = [0];
    while !received.ends_with(terminator) {
        stream.read_exact(&mut byte).unwrap();
        received.push(byte[0]);
    }
    stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
}

/// Publishes `rate` messages per second for `duration`, and measures their delivery with one thread
/// per subscriber.
pub(crate) fn measure_step(
    transport: &impl Transport,
    rate: u64,
    duration: Duration,
) -> StepReport {
    let message_count = (rate as f64 * duration.as_secs_f64()) as u64;
    let payloads = random_payloads(MESSAGES_PER_BATCH_MAX, transport.payload_bytes());
    let started_at = Instant::now() + START_DELAY;
    let mut latencies = LatencyHistogram::default();
    let publish_secs = std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for index in 0..transport.subscriber_count() {
            let subscribe = move || collect_latencies(transport, index, started_at, message_count);
            threads.push(scope.spawn(subscribe));
        }
        publish_on_schedule(transport, &payloads, started_at, rate, message_count);
        let publish_secs = started_at.elapsed().max(duration).as_secs_f64();
        while threads.iter().any(|thread| !thread.is_finished()) {
            transport.idle();
        }
        for thread in threads {
            latencies.merge(&thread.join().unwrap());
        }
        publish_secs
    });
    StepReport {
        requested_rate: rate,
        achieved_rate: message_count as f64 / publish_secs,
        latencies: latencies.summary(),
        lost_count: (message_count * transport.subscriber_count() as u64)
            .saturating_sub(latencies.count()),
    }
}

/// Publishes `message_count` messages at `rate` per second, batching those that are overdue. The
/// messages cycle through `payloads`, whose first bytes are replaced with the scheduled send time,
/// in nanoseconds since `started_at`.
fn publish_on_schedule(
    transport: &impl Transport,
    payloads: &[Vec<u8>],
    started_at: Instant,
    rate: u64,
    message_count: u64,
) {
    let scheduled_at = |index: u64| started_at + Duration::from_nanos(index * 1_000_000_000 / rate);
    let mut sent_count = 0;
    let mut woke_at = started_at;
    let mut batch = Vec::new();
    while sent_count < message_count {
        transport.run_publisher_until(scheduled_at(sent_count));
        if let Some(delay) = scheduled_at(sent_count).checked_duration_since(Instant::now()) {
            std::thread::sleep(delay);
            woke_at = Instant::now().min(scheduled_at(sent_count) + TIMER_SLACK);
        }
        let now = Instant::now();
        batch.clear();
        while sent_count < message_count
            && scheduled_at(sent_count) <= now
            && batch.len() < MESSAGES_PER_BATCH_MAX * transport.payload_bytes()
        {
            let sent_at_nanos =
                (scheduled_at(sent_count).max(woke_at) - started_at).as_nanos() as u64;
            let payload = &payloads[sent_count as usize % payloads.len()];
            batch.extend(sent_at_nanos.to_be_bytes());
            batch.extend_from_slice(&payload[size_of::<u64>()..]);
            sent_count += 1;
        }
        transport.publish(&batch);
    }
}

/// Receives until `message_count` messages have arrived or a read times out, and returns their
/// latencies.
fn collect_latencies(
    transport: &impl Transport,
    subscriber_index: usize,
    started_at: Instant,
    message_count: u64,
) -> LatencyHistogram {
    let FrameOverhead {
        prefix_len,
        suffix_len,
    } = transport.frame_overhead();
    let frame_len = prefix_len + transport.payload_bytes() + suffix_len;
    let mut buffer = vec![0; 256 * 1024];
    let mut buffered_len = 0;
    let mut latencies = LatencyHistogram::default();
    while latencies.count() < message_count
        && let Ok(read_len @ 1..) = transport.receive(subscriber_index, &mut buffer[buffered_len..])
    {
        let now_nanos = started_at.elapsed().as_nanos() as u64;
        buffered_len += read_len;
        for frame in buffer[..buffered_len].chunks_exact(frame_len) {
            let sent_at_nanos = u64::from_be_bytes(*frame[prefix_len..].first_chunk().unwrap());
            let latency_nanos = now_nanos.checked_sub(sent_at_nanos);
            latencies.record(latency_nanos.expect("intact framing"), 1);
        }
        // Keep the incomplete frame at the end for the next read.
        buffer.copy_within(buffered_len - buffered_len % frame_len..buffered_len, 0);
        buffered_len %= frame_len;
    }
    latencies
}

/// Measures the rate of pipelined `GET` requests for a value of `value_bytes` bytes, in requests
/// per second.
pub(crate) fn measure_redis_get_rate(
    server: &ServerProcess,
    value_bytes: usize,
    client_count: usize,
    pipeline_depth: usize,
    duration: Duration,
) -> f64 {
    let value = "x".repeat(value_bytes);
    let set_request = format!("SET bench {value}\r\n");
    let mut clients = Vec::new();
    for _ in 0..client_count {
        clients.push(connect(server, set_request.as_bytes(), b"+OK\r\n"));
    }
    let requests = b"*2\r\n$3\r\nGET\r\n$5\r\nbench\r\n".repeat(pipeline_depth);
    let mut responses = vec![0; format!("${value_bytes}\r\n{value}\r\n").len() * pipeline_depth];
    let started_at = Instant::now();
    let mut response_count = 0;
    for client in &mut clients {
        client.write_all(&requests).unwrap();
    }
    while started_at.elapsed() < duration {
        for client in &mut clients {
            client.read_exact(&mut responses).unwrap();
            client.write_all(&requests).unwrap();
            response_count += pipeline_depth;
        }
    }
    response_count as f64 / started_at.elapsed().as_secs_f64()
}
