//! A minimal NATS client, which runs on its caller's thread and sends each batch in one write.
//!
//! Like NATS's own clients, it gives each request a reply subject of its own. A server caches its
//! subscribers by subject, so one fixed reply subject would spare it most of a request's work.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use crate::baseline::wait_for_route;
use crate::server::ServerProcess;
use crate::step::CONVERGENCE_TIMEOUT;

/// The prefix of all reply subjects, with the length of a real client's.
const INBOX: &str = "_INBOX.abcdefghijklmnopqrstuv";
/// A lost message fails the benchmark after this time. TCP can take seconds under packet loss.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// The subject of events and requests.
pub(crate) const SUBJECT: &str = "bench";
/// Keeps events on the first server, in as much memory as an agent's history has by default.
const STREAM_CONFIG: &str = r#"{"name": "S", "subjects": ["stored"], "storage": "memory",
    "max_bytes": 4194304, "placement": {"tags": ["n0"]}}"#;
/// The subject of the events that JetStream stores. It delivers them to the subscriber of
/// [`SUBJECT`], who does not acknowledge them, just as an agent's subscriber does not.
pub(crate) const STORED_SUBJECT: &str = "stored";
const CONSUMER_CONFIG: &str = r#"{"stream_name": "S", "config": {"durable_name": "C",
    "deliver_subject": "bench", "ack_policy": "none", "mem_storage": true}}"#;

pub(crate) struct NatsClient {
    stream: BufReader<TcpStream>,
    unsent: Vec<u8>,
    request_count: u64,
    /// The header of the latest message.
    line: String,
    /// The payload of the latest message.
    payload: Vec<u8>,
}

impl NatsClient {
    /// Connects a publisher and a subscriber of [`SUBJECT`], to the first and the last server.
    pub(crate) fn connect_pair(servers: &[ServerProcess]) -> (Self, Self) {
        let first = servers.first().unwrap();
        let last = servers.last().unwrap();
        let mut publisher = Self::subscribe(first, &format!("{INBOX}.*"));
        let mut subscriber = Self::subscribe(last, SUBJECT);
        wait_for_route(publisher.stream.get_mut(), last, "ready.publisher");
        wait_for_route(subscriber.stream.get_mut(), first, "ready.subscriber");
        (publisher, subscriber)
    }

    fn subscribe(server: &ServerProcess, subject: &str) -> Self {
        let mut stream = TcpStream::connect(server.addr).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
        let greeting = format!("CONNECT {{\"verbose\":false}}\r\nSUB {subject} 1\r\nPING\r\n");
        stream.write_all(greeting.as_bytes()).unwrap();
        let mut stream = BufReader::with_capacity(64 * 1024, stream);
        let mut lines = (&mut stream).lines();
        lines.find(|line| line.as_ref().unwrap() == "PONG");
        Self {
            stream,
            unsent: Vec::new(),
            request_count: 0,
            line: String::new(),
            payload: Vec::new(),
        }
    }

    /// Creates the stream of [`STORED_SUBJECT`], and its consumer.
    pub(crate) fn set_up_jetstream(&mut self) {
        self.call_jetstream("$JS.API.STREAM.CREATE.S", STREAM_CONFIG);
        self.call_jetstream("$JS.API.CONSUMER.DURABLE.CREATE.S.C", CONSUMER_CONFIG);
    }

    /// Repeats a call until it succeeds. JetStream does not respond before it has elected a leader.
    fn call_jetstream(&mut self, subject: &str, body: &str) {
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        let retry_interval = Duration::from_secs(1);
        let socket = self.stream.get_ref().try_clone().unwrap();
        socket.set_read_timeout(Some(retry_interval)).unwrap();
        loop {
            self.request(subject, body.as_bytes());
            self.flush().unwrap();
            let is_answered = self.receive().is_ok();
            let response = String::from_utf8_lossy(&self.payload);
            if is_answered && response.contains("\"created\"") {
                break;
            }
            assert!(Instant::now() < deadline, "{subject}: {response}");
            thread::sleep(retry_interval);
        }
        socket.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
    }

    /// Queues a message that expects no reply.
    pub(crate) fn publish(&mut self, subject: &str, payload: &[u8]) {
        write!(self.unsent, "PUB {subject} ").unwrap();
        queue_payload(&mut self.unsent, payload);
    }

    /// Queues a message with a new reply subject.
    pub(crate) fn request(&mut self, subject: &str, payload: &[u8]) {
        self.request_count += 1;
        let token = self.request_count;
        write!(self.unsent, "PUB {subject} {INBOX}.{token:08x} ").unwrap();
        queue_payload(&mut self.unsent, payload);
    }

    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.stream.get_mut().write_all(&self.unsent)?;
        self.unsent.clear();
        Ok(())
    }

    /// Waits for a message, and returns how many have arrived together.
    pub(crate) fn receive(&mut self) -> io::Result<usize> {
        self.receive_with(|_| {})
    }

    /// Responds to each request with its payload, on a thread that ends when the server is killed.
    pub(crate) fn spawn_echo(mut self) {
        self.stream.get_ref().set_read_timeout(None).unwrap();
        let respond = |client: &mut Self| {
            // The fields are MSG, the subject, the subscription, the reply subject and the length.
            let reply_subject = client.line.split(' ').nth(3).unwrap();
            write!(client.unsent, "PUB {reply_subject} ").unwrap();
            queue_payload(&mut client.unsent, &client.payload);
        };
        thread::spawn(move || while self.receive_with(respond).is_ok() && self.flush().is_ok() {});
    }

    fn receive_with(&mut self, mut handle_message: impl FnMut(&mut Self)) -> io::Result<usize> {
        let mut count = 0;
        while count == 0 || !self.stream.buffer().is_empty() {
            self.line.clear();
            if self.stream.read_line(&mut self.line)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            } else if self.line.starts_with("MSG") {
                let (_, len) = self.line.trim_end().rsplit_once(' ').unwrap();
                self.payload.resize(len.parse().unwrap(), 0);
                self.stream.read_exact(&mut self.payload)?;
                self.stream.read_exact(&mut [0; b"\r\n".len()])?;
                handle_message(self);
                count += 1;
            } else if self.line.starts_with("PING") {
                self.stream.get_mut().write_all(b"PONG\r\n")?;
            }
        }
        Ok(count)
    }
}

/// Ends a `PUB` command.
fn queue_payload(command: &mut Vec<u8>, payload: &[u8]) {
    write!(command, "{}\r\n", payload.len()).unwrap();
    command.extend_from_slice(payload);
    command.extend_from_slice(b"\r\n");
}
