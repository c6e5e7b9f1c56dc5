//! The test cluster for attacks: the attacked agent, its two peers, and helpers for sending traffic to it.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream, UdpSocket};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use rmpv::Value;
use serfling::gossip::internals::{
    Envelope, EnvelopeConfig, Key, Keyring, StreamEnd, decode_base64,
};

use crate::common::agent::{Agent, Kind, Surroundings, free_port};
use crate::common::raw::{map, request};
use crate::common::{PATIENCE, wait_for};
use crate::wire;

const KEY: &str = "AAAAAAAAAAAAAAAAAAAAAA==";
/// Number of bytes to send before waiting for the agent to catch up, sized for the UDP receive buffer.
const BATCH_BYTES: usize = 48 * 1024;
const BATCH_PACKETS: usize = 64;
/// The allocator settings of the systemd unit: large blocks are returned to the OS, and few small blocks are cached.
const ALLOCATOR: &str = "export MALLOC_MMAP_THRESHOLD_=32768 MALLOC_TRIM_THRESHOLD_=131072 \
    GLIBC_TUNABLES=glibc.malloc.mxfast=0:glibc.malloc.tcache_count=0";
/// How long an attacker waits for the ack to a ping.
const ANSWER_TIME: Duration = Duration::from_millis(300);
/// Time limit for a whole conversation.
const CONVERSATION: Duration = Duration::from_secs(60);

/// Returns a unique number.
pub(crate) fn fresh() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// The attacked agent `n1` and its peers: `p1`, a Serf agent, and `p2`, a serfling agent.
pub(crate) struct Stage {
    pub(crate) victim: Agent,
    pub(crate) peers: [Agent; 2],
    pub(crate) encrypted: bool,
    http_port: u16,
    dns_port: u16,
    envelope: Envelope,
    socket: UdpSocket,
}

/// The settings of a cluster.
#[derive(Clone, Copy, Default)]
pub(crate) struct Setting<'a> {
    pub(crate) encrypted: bool,
    /// Additional arguments of the attacked agent.
    pub(crate) arguments: &'a [&'a str],
    /// Shell commands to run before the attacked agent starts.
    pub(crate) shell: &'a str,
}

impl Stage {
    pub(crate) fn start(kind: Kind, setting: Setting<'_>) -> Self {
        let key = format!("-encrypt={KEY}");
        let key = setting.encrypted.then_some(&*key);
        let (http_port, dns_port) = (free_port(), free_port());
        let servers = [
            format!("-http-addr=127.0.0.1:{http_port}"),
            format!("-dns-addr=127.0.0.1:{dns_port}"),
        ];
        // Serf has no HTTP or DNS server.
        let servers = servers.iter().filter(|_| kind == Kind::Serfling);
        let victim = {
            let arguments = setting.arguments.iter().copied();
            let arguments: Vec<&str> = arguments
                .chain(key)
                .chain(servers.map(String::as_str))
                .collect();
            let shell = format!("{ALLOCATOR}\n{}", setting.shell);
            let surroundings = Surroundings {
                shell: &shell,
                ..Surroundings::default()
            };
            let folder = tempfile::tempdir().unwrap();
            let ports = (free_port(), free_port());
            Agent::start_in_environment(folder, kind, &arguments, surroundings, ports)
        };
        let join = format!("-join=127.0.0.1:{}", victim.gossip_port);
        let peer = |kind, node: &'static str| {
            let arguments: Vec<&str> = [node, &*join].into_iter().chain(key).collect();
            Agent::start(kind, &arguments)
        };
        let peers = [
            peer(Kind::Reference, "-node=p1"),
            peer(Kind::Serfling, "-node=p2"),
        ];
        let stage = Self {
            victim,
            peers,
            encrypted: setting.encrypted,
            http_port,
            dns_port,
            envelope: envelope(setting.encrypted),
            socket: UdpSocket::bind("127.0.0.1:0").unwrap(),
        };
        wait_for("they know each other", || {
            let all = stage.peers.iter().chain([&stage.victim]);
            all.into_iter().all(|agent| alive_members(agent) == 3)
        });
        stage
    }

    /// Copies the agents' logs to this directory.
    pub(crate) fn keep_logs(&self, folder: &Path) {
        let named = ["n1", "p1", "p2"];
        for (name, agent) in named
            .into_iter()
            .zip([&self.victim].into_iter().chain(&self.peers))
        {
            std::fs::write(folder.join(name), agent.log()).unwrap();
        }
    }

    /// The port that receives responses to the attacker's packets.
    pub(crate) fn answers_at(&self) -> u16 {
        self.socket.local_addr().unwrap().port()
    }

    /// The encoded packet, encrypted if there is a key.
    pub(crate) fn seal(&self, message: &[u8]) -> Vec<u8> {
        seal(&self.envelope, message)
    }

    fn send_raw(&self, packet: &[u8]) {
        // A packet that the OS rejects as too large is skipped.
        let _ = self
            .socket
            .send_to(packet, ("127.0.0.1", self.victim.gossip_port));
    }

    /// Sends packets as fast as the agent reads them, and waits until it has read all.
    pub(crate) fn packets(&self, messages: impl IntoIterator<Item = Vec<u8>>) {
        self.raw_packets(messages.into_iter().map(|message| self.seal(&message)));
    }

    /// Sends packets without an envelope, like an attacker who lacks the encryption key.
    pub(crate) fn raw_packets(&self, packets: impl IntoIterator<Item = Vec<u8>>) {
        let (mut bytes, mut count) = (0, 0);
        for packet in packets {
            self.send_raw(&packet);
            // The kernel's approximate overhead per packet.
            bytes += packet.len() + 512;
            count += 1;
            if bytes > BATCH_BYTES || count >= BATCH_PACKETS {
                (bytes, count) = (0, 0);
                self.catch_up();
            }
        }
        self.catch_up();
    }

    /// Waits until the agent has read all earlier packets.
    fn catch_up(&self) {
        let mut buffer = [0; 65536];
        self.socket.set_nonblocking(true).unwrap();
        while self.socket.recv(&mut buffer).is_ok() {}
        self.socket.set_nonblocking(false).unwrap();
        self.socket.set_read_timeout(Some(ANSWER_TIME)).unwrap();
        let started = Instant::now();
        while started.elapsed() < PATIENCE {
            self.send_raw(&self.seal(&wire::ping(fresh() as u32, "n1")));
            if self.socket.recv(&mut buffer).is_ok() {
                return;
            }
            assert!(crate::case::lives(&self.victim), "the agent has exited");
        }
    }

    /// Sends a DNS question `count` times, as fast as the agent responds.
    pub(crate) fn questions(&self, question: &[u8], count: usize) {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_read_timeout(Some(ANSWER_TIME)).unwrap();
        for at in 1..=count {
            let _ = socket.send_to(question, ("127.0.0.1", self.dns_port));
            if at % BATCH_PACKETS == 0 {
                let _ = (0..BATCH_PACKETS).try_for_each(|_| socket.recv(&mut [0; 2048]).map(drop));
            }
        }
    }

    /// Connects a DNS client that sends these bytes and then does nothing.
    pub(crate) fn connect_dns(&self, bytes: &[u8]) -> Option<TcpStream> {
        connect(self.dns_port, bytes)
    }

    /// Sends a message on a gossip stream and reads until the stream closes. Errors are ignored.
    pub(crate) fn stream(&self, message: &[u8]) {
        self.raw_stream(&self.seal_stream(message));
    }

    pub(crate) fn seal_stream(&self, message: &[u8]) -> Vec<u8> {
        seal_stream(&self.envelope, message)
    }

    /// Sends bytes on a gossip stream without an envelope.
    pub(crate) fn raw_stream(&self, bytes: &[u8]) {
        say(self.victim.gossip_port, bytes);
    }

    /// Pipelines RPC requests, reads all responses and disconnects. Returns the number of bytes received.
    pub(crate) fn requests(
        &self,
        requests: impl IntoIterator<Item = (&'static str, Value)>,
    ) -> usize {
        let mut bytes = request("handshake", 0, Some(&map([("Version", 1.into())])));
        for (seq, (command, body)) in (1..).zip(requests) {
            let body = (!body.is_nil()).then_some(&body);
            bytes.extend(request(command, seq, body));
        }
        self.rpc_bytes(&bytes)
    }

    /// Like `requests`, but sends raw bytes.
    pub(crate) fn rpc_bytes(&self, bytes: &[u8]) -> usize {
        let stream = TcpStream::connect(("127.0.0.1", self.victim.rpc_port));
        stream.map_or(0, |stream| exchange(stream, bytes))
    }

    /// Sends these bytes to the HTTP port, reads all responses and disconnects.
    pub(crate) fn http_bytes(&self, bytes: &[u8]) {
        say(self.http_port, bytes);
    }

    /// Connects an RPC client that sends these bytes and then does nothing.
    pub(crate) fn connect(&self, bytes: &[u8]) -> Option<TcpStream> {
        connect(self.victim.rpc_port, bytes)
    }

    /// Connects an HTTP client that sends these bytes and then does nothing.
    pub(crate) fn connect_http(&self, bytes: &[u8]) -> Option<TcpStream> {
        connect(self.http_port, bytes)
    }
}

/// Opens this many connections, and closes them after this time.
pub(crate) fn hold_open(
    count: usize,
    time: Duration,
    open: impl FnMut(usize) -> Option<TcpStream>,
) {
    let connections: Vec<_> = (0..count).filter_map(open).collect();
    std::thread::sleep(time);
    drop(connections);
}

/// Connects to a port and sends as much of `bytes` as the peer accepts.
pub(crate) fn connect(port: u16, bytes: &[u8]) -> Option<TcpStream> {
    let stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_write_timeout(Some(ANSWER_TIME)).unwrap();
    let _ = (&stream).write_all(bytes);
    Some(stream)
}

/// The envelope that members of the cluster use.
pub(crate) fn envelope(encrypted: bool) -> Envelope {
    let keyring = encrypted.then(|| {
        let key = decode_base64(KEY).unwrap();
        Keyring::new(Key::new(&key).unwrap())
    });
    let mut config = EnvelopeConfig::default();
    config.keyring = keyring;
    config.compress = false;
    Envelope::new(config)
}

fn rng() -> StdRng {
    StdRng::seed_from_u64(fresh())
}

/// The encoded packet.
pub(crate) fn seal(envelope: &Envelope, message: &[u8]) -> Vec<u8> {
    let mut sealed = Vec::new();
    envelope
        .seal_packets(&[message], 0, &mut rng(), |packet| sealed = packet)
        .unwrap();
    sealed
}

/// Encodes a stream message from the connecting side.
pub(crate) fn seal_stream(envelope: &Envelope, message: &[u8]) -> Vec<u8> {
    envelope.seal_stream(StreamEnd::Opener, message, &mut rng())
}

/// Encodes a stream message from the accepting side.
pub(crate) fn seal_answer(envelope: &Envelope, message: &[u8]) -> Vec<u8> {
    envelope.seal_stream(StreamEnd::Accepter, message, &mut rng())
}

/// Opens a stream to a port, sends these bytes and reads until the end.
pub(crate) fn say(port: u16, bytes: &[u8]) {
    if let Ok(stream) = TcpStream::connect(("127.0.0.1", port)) {
        exchange(stream, bytes);
    }
}

/// Writes and reads concurrently, until the peer closes or times out.
fn exchange(stream: TcpStream, bytes: &[u8]) -> usize {
    let started = Instant::now();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.set_write_timeout(Some(PATIENCE)).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let _ = (&stream).write_all(bytes);
            let _ = stream.shutdown(Shutdown::Write);
        });
        let (mut buffer, mut count) = (vec![0; 256 * 1024], 0);
        while started.elapsed() < CONVERSATION {
            match (&stream).read(&mut buffer) {
                Ok(0) | Err(_) => break,
                Ok(length) => count += length,
            }
        }
        let _ = stream.shutdown(Shutdown::Both);
        count
    })
}

fn alive_members(agent: &Agent) -> usize {
    let body = agent.client().ok("members", None).expect("a body");
    let members = crate::common::raw::field(&body, "Members").and_then(Value::as_array);
    let alive = |member: &&Value| crate::common::raw::text(member, "Status") == "alive";
    members.map_or(0, |members| members.iter().filter(alive).count())
}
