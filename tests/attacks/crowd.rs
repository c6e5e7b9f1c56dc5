//! Measures client latency on each port of an agent with 16,000 members, under various loads.
//!
//! One process impersonates all members except the agent. The results table has a row for each load and a column for each port
//! with a bystander.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rmpv::Value;

use crate::cases::open::many_queries;
use crate::common::agent::{Agent, Kind, free_port};
use crate::common::raw::{map, request};
use crate::common::{PATIENCE, wait_for};
use crate::liar::{self, Lies};
use crate::shots::Shot;
use crate::stage::{self, connect, say, seal_stream};
use crate::watch::{Bystander, Waits};
use crate::wire::{event, node_state, push_pull};

/// Slightly below the agent's limit of unverified members.
const MEMBERS: usize = 16_000;
/// How long a load lasts.
const TIME: Duration = Duration::from_secs(2);

pub(crate) struct Crowd {
    agent: Agent,
    http_port: u16,
    dns_port: u16,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Crowd {
    pub(crate) fn start() -> Self {
        let (http_port, dns_port) = (free_port(), free_port());
        let servers = [
            format!("-http-addr=127.0.0.1:{http_port}"),
            format!("-dns-addr=127.0.0.1:{dns_port}"),
        ];
        let agent = Agent::start(Kind::Serfling, &servers.each_ref().map(|flag| &**flag));
        let port = free_port();
        let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
        let socket = UdpSocket::bind(("127.0.0.1", port)).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        listener.set_nonblocking(true).unwrap();
        let [one, other] = [(); 2].map(|()| Arc::clone(&stop));
        let threads = vec![
            std::thread::spawn(move || {
                liar::listen(&socket, &stage::envelope(false), Lies::NONE, &one);
            }),
            std::thread::spawn(move || liar::accept(&listener, Lies::NONE, &other)),
        ];
        let nodes = (0..MEMBERS).map(|at| node_state(&format!("member-{at:05}"), port, 1, 0));
        let state = push_pull(&nodes.collect::<Vec<_>>(), b"");
        say(
            agent.gossip_port,
            &seal_stream(&stage::envelope(false), &state),
        );
        let mut client = agent.client();
        wait_for("all are members", || {
            let stats = client.ok("stats", None).expect("a body");
            let serf = crate::common::raw::field(&stats, "serf").unwrap();
            crate::common::raw::text(serf, "members").parse() == Ok(MEMBERS + 1)
        });
        Self {
            agent,
            http_port,
            dns_port,
            stop,
            threads,
        }
    }

    /// The worst latencies on the RPC, HTTP and DNS ports during a load.
    pub(crate) fn wait_during(&self, load: &Load) -> [Waits; 3] {
        let http = TcpStream::connect(("127.0.0.1", self.http_port)).unwrap();
        http.set_read_timeout(Some(PATIENCE)).unwrap();
        let dns = UdpSocket::bind("127.0.0.1:0").unwrap();
        dns.connect(("127.0.0.1", self.dns_port)).unwrap();
        dns.set_read_timeout(Some(PATIENCE)).unwrap();
        let question = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x04self\x04serf\0\0\x01\0\x01";
        let bystanders = [
            Bystander::of(&self.agent),
            Bystander::asking(&self.agent, move || {
                let asked =
                    (&http).write_all(b"OPTIONS /v1/agent/members HTTP/1.1\r\nHost: ::1\r\n\r\n");
                asked.is_ok() && (&http).read(&mut [0; 4096]).is_ok_and(|count| count > 0)
            }),
            Bystander::asking(&self.agent, move || {
                dns.send(question).is_ok() && dns.recv(&mut [0; 4096]).is_ok()
            }),
        ];
        (load.put)(self);
        bystanders.map(Bystander::end)
    }

    /// The worst RPC latency while a single-message attack is repeated.
    pub(crate) fn wait_after(&self, shot: fn() -> Shot) -> Waits {
        const TIMES: usize = 8;
        let bystander = Bystander::of(&self.agent);
        let (socket, envelope) = (
            UdpSocket::bind("127.0.0.1:0").unwrap(),
            stage::envelope(false),
        );
        let mut open = Vec::new();
        for _ in 0..TIMES {
            match shot() {
                Shot::Packet(message) => {
                    let packet = stage::seal(&envelope, &message);
                    let sent = socket.send_to(&packet, ("127.0.0.1", self.agent.gossip_port));
                    assert!(sent.is_ok(), "it is small enough");
                }
                Shot::Stream(message) => {
                    let bytes = seal_stream(&envelope, &message);
                    open.extend(connect(self.agent.gossip_port, &bytes));
                }
                Shot::Rpc(bytes) => {
                    let bytes = [hello(), bytes].concat();
                    open.extend(connect(self.agent.rpc_port, &bytes));
                }
                Shot::Http(bytes) => open.extend(connect(self.http_port, &bytes)),
            }
            std::thread::sleep(TIME / 20);
        }
        drop(open);
        std::thread::sleep(TIME / 20);
        bystander.end()
    }

    /// The agent's resident memory, and its peak since the last call.
    pub(crate) fn memory(&self) -> String {
        let [held, most] = ["VmRSS", "VmHWM"].map(|key| self.agent.status_kib(key) / 1024);
        // This resets the peak.
        let _ = std::fs::write(format!("/proc/{}/clear_refs", self.agent.child.id()), "5");
        format!("{held} MiB, at most {most}")
    }

    /// Connects `count` clients that each send `bytes`.
    fn clients(&self, count: usize, port: u16, bytes: &[u8]) -> Vec<TcpStream> {
        (0..count).filter_map(|_| connect(port, bytes)).collect()
    }

    /// Runs clients that repeat a request and read the responses.
    fn readers(&self, count: usize, port: u16, hello: &[u8], asked: &[u8]) {
        let clients = self.clients(count, port, hello);
        let end = Instant::now() + TIME;
        std::thread::scope(|scope| {
            for client in &clients {
                scope.spawn(move || {
                    let mut client = client;
                    client.set_read_timeout(Some(PATIENCE)).unwrap();
                    let mut buffer = vec![0; 1 << 20];
                    while Instant::now() < end && client.write_all(asked).is_ok() {
                        if client.read(&mut buffer).is_err() {
                            return;
                        }
                    }
                });
            }
        });
    }

    /// Sends events as a member, as fast as the agent reads them.
    fn events(&self) {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let envelope = stage::envelope(false);
        let end = Instant::now() + TIME;
        while Instant::now() < end {
            for _ in 0..20 {
                let event = event("flood", stage::fresh(), &[b'x'; 100]);
                let packet = stage::seal(&envelope, &event);
                let _ = socket.send_to(&packet, ("127.0.0.1", self.agent.gossip_port));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Drop for Crowd {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// A background load.
pub(crate) struct Load {
    pub(crate) name: &'static str,
    put: fn(&Crowd),
}

fn hello() -> Vec<u8> {
    request("handshake", 0, Some(&map([("Version", 1.into())])))
}

fn rpc(command: &str, body: Value) -> Vec<u8> {
    let body = (!body.is_nil()).then_some(&body);
    [hello(), request(command, 1, body)].concat()
}

fn get(path: &str) -> Vec<u8> {
    format!("GET {path} HTTP/1.1\r\nHost: ::1\r\n\r\n").into_bytes()
}

fn http(crowd: &Crowd, path: &str) {
    crowd.readers(40, crowd.http_port, b"", &get(path));
}

/// Holds connections for the duration of a load, then closes them all at once.
fn hold(connections: Vec<TcpStream>) {
    std::thread::sleep(TIME);
    drop(connections);
    std::thread::sleep(TIME / 4);
}

pub(crate) const LOADS: &[Load] = &[
    Load {
        name: "nothing",
        put: |_| std::thread::sleep(TIME),
    },
    Load {
        name: "RPC: 200 clients that ask for members and never read",
        put: |crowd| {
            let asked = rpc("members", Value::Nil);
            hold(crowd.clients(200, crowd.agent.rpc_port, &asked));
        },
    },
    Load {
        name: "RPC: 40 clients that ask for members",
        put: |crowd| {
            let asked = request("members", 1, None);
            crowd.readers(40, crowd.agent.rpc_port, &hello(), &asked);
        },
    },
    Load {
        name: "RPC: 40 clients that filter members",
        put: |crowd| {
            let filter = map([
                ("Name", r"(\w+-\d+|x{3,9}y)".into()),
                ("Status", "alive".into()),
                ("Tags", map([("role", "w.*b".into())])),
            ]);
            let asked = request("members-filtered", 1, Some(&filter));
            crowd.readers(40, crowd.agent.rpc_port, &hello(), &asked);
        },
    },
    Load {
        name: "RPC: 400 filters of members, all new",
        put: |crowd| {
            let filter = |_| {
                let name = format!(r"member-\d*{}|n1", stage::fresh());
                let body = map([("Name", name.into())]);
                request("members-filtered", 1, Some(&body))
            };
            let asked: Vec<u8> = (0..400).flat_map(filter).collect();
            say(crowd.agent.rpc_port, &[hello(), asked].concat());
        },
    },
    Load {
        name: "RPC: 100 clients, each with a refused expression",
        put: |crowd| {
            let asked = rpc("members-filtered", map([("Name", "(.{99}){99}".into())]));
            hold(crowd.clients(100, crowd.agent.rpc_port, &asked));
        },
    },
    Load {
        name: "gossip: packets with 692 filters each, refused or large",
        put: |crowd| {
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            for expression in ["(.{99}){99}", r"\w{300}|"] {
                let packet = stage::seal(&stage::envelope(false), &many_queries(expression));
                let _ = socket.send_to(&packet, ("127.0.0.1", crowd.agent.gossip_port));
                std::thread::sleep(TIME);
            }
        },
    },
    Load {
        name: "RPC: 40 clients that ask for stats",
        put: |crowd| {
            let asked = request("stats", 1, None);
            crowd.readers(40, crowd.agent.rpc_port, &hello(), &asked);
        },
    },
    Load {
        name: "RPC: 5000 streams during a flood of events",
        put: |crowd| {
            let asked = rpc("stream", map([("Type", "*".into())]));
            let streams = crowd.clients(5000, crowd.agent.rpc_port, &asked);
            crowd.events();
            hold(streams);
        },
    },
    Load {
        name: "RPC: 5000 monitors that end at once",
        put: |crowd| {
            let asked = rpc("monitor", map([("LogLevel", "info".into())]));
            hold(crowd.clients(5000, crowd.agent.rpc_port, &asked));
        },
    },
    Load {
        name: "HTTP: 200 clients that ask for members and never read",
        put: |crowd| {
            let asked = get("/v1/agent/members");
            hold(crowd.clients(200, crowd.http_port, &asked));
        },
    },
    Load {
        name: "HTTP: 40 clients that ask for members",
        put: |crowd| http(crowd, "/v1/agent/members"),
    },
    Load {
        name: "HTTP: 40 clients that ask for Prometheus' targets",
        put: |crowd| http(crowd, "/v1/sd/prometheus?port=80&name=member.*"),
    },
    Load {
        name: "HTTP: 40 clients that ask for coordinates",
        put: |crowd| http(crowd, "/v1/coordinate/nodes"),
    },
    Load {
        name: "HTTP: 40 clients that ask for metrics",
        put: |crowd| http(crowd, "/metrics"),
    },
    Load {
        name: "HTTP: 40 clients that ask for metrics as JSON",
        put: |crowd| http(crowd, "/v1/agent/metrics"),
    },
    Load {
        name: "HTTP: 40 clients that ask for the agent itself",
        put: |crowd| http(crowd, "/v1/agent/self"),
    },
    Load {
        name: "HTTP: 40 clients that ask for the history",
        put: |crowd| http(crowd, "/v1/agent/history"),
    },
    Load {
        name: "HTTP: 5000 streams during a flood of events",
        put: |crowd| {
            let streams = crowd.clients(5000, crowd.http_port, &get("/v1/event/stream"));
            crowd.events();
            hold(streams);
        },
    },
    Load {
        name: "DNS: 40 clients over TCP that ask for all members",
        put: |crowd| {
            // The SRV records of `all.serf`.
            let question = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x03all\x04serf\0\0\x21\0\x01";
            let asked = [&[0, question.len() as u8][..], question].concat();
            crowd.readers(40, crowd.dns_port, b"", &asked);
        },
    },
];
