//! A load generator for the systems that do not speak Serf's RPC: embedded nodes, bare sockets, Redis and NATS.
//!
//! It follows the same schedule as `serfling bench`, and likewise measures latency from the time at which a message was due.
//! All messages have a fixed size, so receivers parse nothing.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serfling::bench::LatencyHistogram;

use crate::cluster::{PAYLOAD_BYTES, STEP_DURATION, Step};
use crate::server::Server;

/// A subscriber gives up after this time without a message.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_millis(500);
/// As in `serfling bench`, the publisher's timer may be this late without affecting the latency.
const TIMER_SLACK: Duration = Duration::from_millis(1);
/// The payloads that fit into a packet of 1,400 bytes.
const PAYLOADS_PER_PACKET: usize = 1400 / PAYLOAD_BYTES;

/// A way to get messages from one publisher to several subscribers.
pub(crate) trait Transport: Sync {
    fn subscribers(&self) -> usize;
    /// Sends these payloads to all subscribers.
    fn publish(&self, payloads: &[[u8; PAYLOAD_BYTES]]);
    fn receive(&self, subscriber: usize, buffer: &mut [u8]) -> std::io::Result<usize>;
    /// The number of bytes before and after each received payload.
    fn framing(&self) -> (usize, usize) {
        (0, 0)
    }
    /// Called on the publisher's thread after the last message, until all subscribers have finished.
    fn idle(&self) {
        std::thread::sleep(TIMER_SLACK);
    }
}

/// One UDP socket per subscriber and no process in between: the lower bound for latency.
pub(crate) struct Udp {
    publisher: UdpSocket,
    subscribers: Vec<UdpSocket>,
    addresses: Vec<SocketAddr>,
}

impl Udp {
    pub(crate) fn new(subscribers: usize) -> Self {
        let bind = |_| {
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            socket.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
            rustix::net::sockopt::set_socket_recv_buffer_size(&socket, 4 << 20).unwrap();
            socket
        };
        let subscribers: Vec<_> = (0..subscribers).map(bind).collect();
        let addresses = subscribers.iter().map(UdpSocket::local_addr);
        Self {
            publisher: bind(0),
            addresses: addresses.map(Result::unwrap).collect(),
            subscribers,
        }
    }

    fn send_to_all(&self, packet: &[u8]) {
        for address in &self.addresses {
            self.publisher.send_to(packet, address).unwrap();
        }
    }
}

impl Transport for Udp {
    fn subscribers(&self) -> usize {
        self.subscribers.len()
    }

    fn publish(&self, payloads: &[[u8; PAYLOAD_BYTES]]) {
        for packet in payloads.chunks(PAYLOADS_PER_PACKET) {
            self.send_to_all(packet.as_flattened());
        }
    }

    fn receive(&self, subscriber: usize, buffer: &mut [u8]) -> std::io::Result<usize> {
        self.subscribers[subscriber].recv(buffer)
    }
}

/// The three hops of an event between RPC clients (TCP, UDP, TCP), with one thread in place of each agent. The threads only copy
/// bytes, so this is the lower bound for agents.
pub(crate) struct Relay {
    publisher: TcpStream,
    subscribers: Vec<TcpStream>,
}

impl Relay {
    pub(crate) fn new(subscribers: usize) -> Self {
        let udp = Arc::new(Udp::new(subscribers));
        let relay_to_subscriber = |index| {
            let (subscriber, mut output) = tcp_pair();
            let udp = Arc::clone(&udp);
            std::thread::spawn(move || {
                let mut packet = [0; PAYLOADS_PER_PACKET * PAYLOAD_BYTES];
                // An empty packet marks the end.
                loop {
                    match udp.receive(index, &mut packet) {
                        Ok(0) => return,
                        Ok(length) if output.write_all(&packet[..length]).is_err() => return,
                        Ok(_) | Err(_) => {}
                    }
                }
            });
            subscriber.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
            subscriber
        };
        let subscribers = (0..subscribers).map(relay_to_subscriber).collect();
        let (publisher, mut input) = tcp_pair();
        std::thread::spawn(move || {
            let (mut buffer, mut filled) = (vec![0; 64 * 1024], 0);
            while let Ok(read @ 1..) = input.read(&mut buffer[filled..]) {
                filled += read;
                udp.publish(buffer[..filled].as_chunks().0);
                buffer.copy_within(filled - filled % PAYLOAD_BYTES..filled, 0);
                filled %= PAYLOAD_BYTES;
            }
            udp.send_to_all(&[]);
        });
        Self {
            publisher,
            subscribers,
        }
    }
}

impl Transport for Relay {
    fn subscribers(&self) -> usize {
        self.subscribers.len()
    }

    fn publish(&self, payloads: &[[u8; PAYLOAD_BYTES]]) {
        let bytes = payloads.as_flattened();
        (&self.publisher).write_all(bytes).unwrap();
    }

    fn receive(&self, subscriber: usize, buffer: &mut [u8]) -> std::io::Result<usize> {
        (&self.subscribers[subscriber]).read(buffer)
    }
}

/// Returns both ends of a loopback connection.
fn tcp_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (server, _) = listener.accept().unwrap();
    client.set_nodelay(true).unwrap();
    server.set_nodelay(true).unwrap();
    (client, server)
}

/// Publish/subscribe through a broker. In both protocols a payload is followed by CRLF.
pub(crate) struct Broker {
    publisher: TcpStream,
    subscribers: Vec<TcpStream>,
    /// The text before a published payload, and before a delivered one.
    publish_prefix: String,
    delivery_prefix: String,
    _server: Server,
}

impl Broker {
    pub(crate) fn redis(subscribers: usize) -> Self {
        let server = Server::redis();
        let subscribe = |_| connect(&server, b"SUBSCRIBE bench\r\n", b":1\r\n");
        let rest = format!("$5\r\nbench\r\n${PAYLOAD_BYTES}\r\n");
        Self {
            publisher: connect(&server, b"PING\r\nCLIENT REPLY OFF\r\n", b"+PONG\r\n"),
            subscribers: (0..subscribers).map(subscribe).collect(),
            publish_prefix: format!("*3\r\n$7\r\nPUBLISH\r\n{rest}"),
            delivery_prefix: format!("*3\r\n$7\r\nmessage\r\n{rest}"),
            _server: server,
        }
    }

    pub(crate) fn nats(subscribers: usize) -> Self {
        let server = Server::nats();
        let open = |commands: &str| {
            let request = format!("CONNECT {{\"verbose\":false}}\r\n{commands}PING\r\n");
            connect(&server, request.as_bytes(), b"PONG\r\n")
        };
        let publisher = open("");
        let mut subscribers: Vec<_> = (0..subscribers).map(|_| open("SUB bench 1\r\n")).collect();
        // The server pings each new client once within seconds to measure the round trip, which would break the fixed framing.
        for subscriber in &mut subscribers {
            read_until(subscriber, b"PING\r\n");
            subscriber.write_all(b"PONG\r\n").unwrap();
        }
        Self {
            publisher,
            subscribers,
            publish_prefix: format!("PUB bench {PAYLOAD_BYTES}\r\n"),
            delivery_prefix: format!("MSG bench 1 {PAYLOAD_BYTES}\r\n"),
            _server: server,
        }
    }
}

impl Transport for Broker {
    fn subscribers(&self) -> usize {
        self.subscribers.len()
    }

    fn publish(&self, payloads: &[[u8; PAYLOAD_BYTES]]) {
        let mut bytes = Vec::new();
        for payload in payloads {
            bytes.extend_from_slice(self.publish_prefix.as_bytes());
            bytes.extend_from_slice(payload);
            bytes.extend_from_slice(b"\r\n");
        }
        (&self.publisher).write_all(&bytes).unwrap();
    }

    fn receive(&self, subscriber: usize, buffer: &mut [u8]) -> std::io::Result<usize> {
        (&self.subscribers[subscriber]).read(buffer)
    }

    fn framing(&self) -> (usize, usize) {
        (self.delivery_prefix.len(), 2)
    }
}

/// Connects, sends a request, and waits for the end of its response.
fn connect(server: &Server, request: &[u8], response_end: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(server.address).unwrap();
    stream.set_nodelay(true).unwrap();
    stream.write_all(request).unwrap();
    read_until(&mut stream, response_end);
    stream
}

fn read_until(stream: &mut TcpStream, end: &[u8]) {
    stream.set_read_timeout(Some(20 * READ_TIMEOUT)).unwrap();
    let (mut received, mut byte) = (Vec::new(), [0]);
    while !received.ends_with(end) {
        stream.read_exact(&mut byte).unwrap();
        received.push(byte[0]);
    }
    stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
}

/// Publishes at a constant rate, with one thread per subscriber.
pub(crate) fn measure(transport: &impl Transport, rate: u64) -> Step {
    let count = (rate as f64 * STEP_DURATION.as_secs_f64()) as u64;
    // The subscribers' threads must be waiting when the first message is due.
    let start = Instant::now() + Duration::from_millis(50);
    let mut latencies = LatencyHistogram::default();
    let seconds = std::thread::scope(|scope| {
        let subscribers = 0..transport.subscribers();
        let threads: Vec<_> = subscribers
            .map(|index| scope.spawn(move || subscribe(transport, index, start, count)))
            .collect();
        publish(transport, start, rate, count);
        let seconds = start.elapsed().max(STEP_DURATION).as_secs_f64();
        while threads.iter().any(|thread| !thread.is_finished()) {
            transport.idle();
        }
        for thread in threads {
            latencies.merge(&thread.join().unwrap());
        }
        seconds
    });
    Step {
        rate,
        achieved: count as f64 / seconds,
        latencies: latencies.summary(),
        lost: (count * transport.subscribers() as u64).saturating_sub(latencies.count()),
    }
}

fn publish(transport: &impl Transport, start: Instant, rate: u64, count: u64) {
    let due = |number: u64| start + Duration::from_nanos(number * 1_000_000_000 / rate);
    let (mut next, mut woke_at, mut batch) = (0, start, Vec::new());
    while next < count {
        if let Some(wait) = due(next).checked_duration_since(Instant::now()) {
            std::thread::sleep(wait);
            woke_at = Instant::now().min(due(next) + TIMER_SLACK);
        }
        let now = Instant::now();
        batch.clear();
        while next < count && due(next) <= now && batch.len() < 256 {
            let stamp = (due(next).max(woke_at) - start).as_nanos() as u64;
            let mut payload = [b'x'; PAYLOAD_BYTES];
            payload[..8].copy_from_slice(&stamp.to_be_bytes());
            batch.push(payload);
            next += 1;
        }
        transport.publish(&batch);
    }
}

fn subscribe(
    transport: &impl Transport,
    index: usize,
    start: Instant,
    count: u64,
) -> LatencyHistogram {
    let (prefix, suffix) = transport.framing();
    let frame_bytes = prefix + PAYLOAD_BYTES + suffix;
    let (mut buffer, mut filled) = (vec![0; 256 * 1024], 0);
    let mut latencies = LatencyHistogram::default();
    while latencies.count() < count
        && let Ok(read @ 1..) = transport.receive(index, &mut buffer[filled..])
    {
        let now = start.elapsed().as_nanos() as u64;
        filled += read;
        for frame in buffer[..filled].chunks_exact(frame_bytes) {
            let stamp = u64::from_be_bytes(*frame[prefix..].first_chunk().unwrap());
            latencies.record(now.checked_sub(stamp).expect("intact framing"), 1);
        }
        buffer.copy_within(filled - filled % frame_bytes..filled, 0);
        filled %= frame_bytes;
    }
    latencies
}

/// Requests per second for pipelined `GET`s of a value of this size.
pub(crate) fn redis_gets(
    server: &Server,
    value_bytes: usize,
    clients: usize,
    depth: usize,
    duration: Duration,
) -> f64 {
    let value = "x".repeat(value_bytes);
    let set = format!("SET bench {value}\r\n");
    let open = |_| connect(server, set.as_bytes(), b"+OK\r\n");
    let mut clients: Vec<_> = (0..clients).map(open).collect();
    let requests = b"*2\r\n$3\r\nGET\r\n$5\r\nbench\r\n".repeat(depth);
    let mut responses = vec![0; format!("${value_bytes}\r\n{value}\r\n").len() * depth];
    let (start, mut count) = (Instant::now(), 0);
    for client in &mut clients {
        client.write_all(&requests).unwrap();
    }
    while start.elapsed() < duration {
        for client in &mut clients {
            client.read_exact(&mut responses).unwrap();
            client.write_all(&requests).unwrap();
            count += depth;
        }
    }
    count as f64 / start.elapsed().as_secs_f64()
}
