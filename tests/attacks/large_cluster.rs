//! An agent with 16,000 members, and the loads under which `main.rs` measures its latency.
//!
//! The test process impersonates all members except the agent: they share one port, which acks
//! every probe. During each load, a bystander client on each of the RPC, HTTP and DNS ports records
//! its worst latency.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rmpv::Value;

use crate::bystander::{Bystander, ObservedLatency};
use crate::case::latency_max;
use crate::cases::plaintext::packet_of_queries;
use crate::cluster::{self, connect_and_send, seal_stream, send_and_drain};
use crate::common::agent::{Agent, AgentKind, reserve_port};
use crate::common::raw::{encode_command, map};
use crate::common::{TEST_TIMEOUT, wait_for};
use crate::malicious_member::{self, Misbehavior};
use crate::single_messages::AttackMessage;
use crate::wire::{STATE_ALIVE, node_state, node_state_with_role, push_pull, user_event};

/// Number of impersonated members, slightly below the agent's limit for members that it has not yet
/// verified.
const MEMBER_COUNT: usize = 16_000;
/// How long a load lasts.
const LOAD_DURATION: Duration = Duration::from_secs(2);
/// Pause between the repetitions of a single-message attack.
const ATTACK_INTERVAL: Duration = Duration::from_millis(100);
const SLOWEST_FILTERS_LOAD: &str = "RPC: the slowest filters on the largest tags";

/// A real agent, and the threads that impersonate all other members of its cluster.
pub(crate) struct LargeCluster {
    agent: Agent,
    member_port: u16,
    http_port: u16,
    dns_port: u16,
    stop_flag: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl LargeCluster {
    /// Starts the agent and introduces all members to it in a single push/pull.
    pub(crate) fn start() -> Self {
        let http_port = reserve_port();
        let dns_port = reserve_port();
        let server_flags = [
            format!("-http-addr=127.0.0.1:{http_port}"),
            format!("-dns-addr=127.0.0.1:{dns_port}"),
        ];
        let agent = Agent::start(
            AgentKind::Serfling,
            &server_flags.each_ref().map(|flag| &**flag),
        );
        let member_port = reserve_port();
        let listener = TcpListener::bind(("127.0.0.1", member_port)).unwrap();
        let socket = UdpSocket::bind(("127.0.0.1", member_port)).unwrap();
        let stop_flag = Arc::new(AtomicBool::new(false));
        listener.set_nonblocking(true).unwrap();
        let udp_stop_flag = Arc::clone(&stop_flag);
        let tcp_stop_flag = Arc::clone(&stop_flag);
        let threads = vec![
            std::thread::spawn(move || {
                malicious_member::serve_udp(
                    &socket,
                    &cluster::new_envelope(false),
                    Misbehavior::NONE,
                    &udp_stop_flag,
                );
            }),
            std::thread::spawn(move || {
                malicious_member::serve_tcp(&listener, Misbehavior::NONE, &tcp_stop_flag)
            }),
        ];
        let nodes = (0..MEMBER_COUNT)
            .map(|index| node_state(&format!("member-{index:05}"), member_port, 1, STATE_ALIVE));
        let initial_state = push_pull(&nodes.collect::<Vec<_>>(), b"");
        send_and_drain(
            agent.gossip_port,
            &seal_stream(&cluster::new_envelope(false), &initial_state),
        );
        let mut client = agent.raw_client();
        wait_for("all impersonated members have joined", || {
            let stats = client.call_ok("stats", None).expect("a body");
            let serf_stats = crate::common::raw::field(&stats, "serf").unwrap();
            crate::common::raw::str_field(serf_stats, "members").parse() == Ok(MEMBER_COUNT + 1)
        });
        Self {
            agent,
            member_port,
            http_port,
            dns_port,
            stop_flag,
            threads,
        }
    }

    /// Applies `load` and returns the latencies observed on the RPC, HTTP and DNS ports, in that
    /// order.
    pub(crate) fn measure_latency_under_load(&self, load: &Load) -> [ObservedLatency; 3] {
        let http_stream = TcpStream::connect(("127.0.0.1", self.http_port)).unwrap();
        http_stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        let dns_socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        dns_socket.connect(("127.0.0.1", self.dns_port)).unwrap();
        dns_socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        // A DNS question for the A record of `self.serf`.
        let question = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x04self\x04serf\0\0\x01\0\x01";
        let bystanders = [
            Bystander::start_rpc(&self.agent),
            Bystander::start(&self.agent, move || {
                let sent = (&http_stream)
                    .write_all(b"OPTIONS /v1/agent/members HTTP/1.1\r\nHost: ::1\r\n\r\n");
                sent.is_ok() && (&http_stream).read(&mut [0; 4096]).is_ok_and(|len| len > 0)
            }),
            Bystander::start(&self.agent, move || {
                dns_socket.send(question).is_ok() && dns_socket.recv(&mut [0; 4096]).is_ok()
            }),
        ];
        (load.apply)(self);
        bystanders.map(Bystander::finish)
    }

    /// Sends a single-message attack several times and returns the latency observed on the RPC
    /// port.
    pub(crate) fn measure_latency_under_attack(
        &self,
        build_message: fn() -> AttackMessage,
    ) -> ObservedLatency {
        const REPETITION_COUNT: usize = 8;
        let bystander = Bystander::start_rpc(&self.agent);
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let envelope = cluster::new_envelope(false);
        let mut connections = Vec::new();
        for _ in 0..REPETITION_COUNT {
            match build_message() {
                AttackMessage::Packet(message) => {
                    let packet = cluster::seal(&envelope, &message);
                    let sent = socket.send_to(&packet, ("127.0.0.1", self.agent.gossip_port));
                    assert!(sent.is_ok(), "the packet fits in a datagram");
                }
                AttackMessage::Stream(message) => {
                    let bytes = seal_stream(&envelope, &message);
                    connections.extend(connect_and_send(self.agent.gossip_port, &bytes));
                }
                AttackMessage::Rpc(bytes) => {
                    let bytes = [encode_handshake(), bytes].concat();
                    connections.extend(connect_and_send(self.agent.rpc_port, &bytes));
                }
                AttackMessage::Http(bytes) => {
                    connections.extend(connect_and_send(self.http_port, &bytes))
                }
            }
            std::thread::sleep(ATTACK_INTERVAL);
        }
        drop(connections);
        std::thread::sleep(ATTACK_INTERVAL);
        bystander.finish()
    }

    /// Formats the agent's resident memory and its peak since the last call, and resets the peak.
    pub(crate) fn take_memory_summary(&self) -> String {
        let rss_mib = self.agent.proc_status_kib("VmRSS") / 1024;
        let peak_mib = self.agent.proc_status_kib("VmHWM") / 1024;
        // Writing 5 to `clear_refs` resets the peak.
        let _ = std::fs::write(format!("/proc/{}/clear_refs", self.agent.child.id()), "5");
        format!("{rss_mib} MiB, peak {peak_mib} MiB")
    }

    /// Connects `count` clients that each send `bytes`.
    fn connect_clients(&self, count: usize, port: u16, bytes: &[u8]) -> Vec<TcpStream> {
        let mut clients = Vec::new();
        for _ in 0..count {
            clients.extend(connect_and_send(port, bytes));
        }
        clients
    }

    /// Runs `count` clients for `LOAD_DURATION`. Each sends `preamble` once, and then alternates
    /// between sending `request` and reading.
    fn run_request_loops(&self, count: usize, port: u16, preamble: &[u8], request: &[u8]) {
        let clients = self.connect_clients(count, port, preamble);
        let deadline = Instant::now() + LOAD_DURATION;
        std::thread::scope(|scope| {
            for client in &clients {
                scope.spawn(move || {
                    let mut client = client;
                    client.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
                    let mut buffer = vec![0; 1 << 20];
                    while Instant::now() < deadline && client.write_all(request).is_ok() {
                        if client.read(&mut buffer).is_err() {
                            return;
                        }
                    }
                });
            }
        });
    }

    /// Gives the first `count` members the largest tags.
    fn enlarge_tags(&self, count: usize) {
        let role = "a".repeat(500);
        let nodes = (0..count).map(|index| {
            let name = format!("member-{index:05}");
            node_state_with_role(&name, self.member_port, 2, STATE_ALIVE, &role)
        });
        let state = push_pull(&nodes.collect::<Vec<_>>(), b"");
        send_and_drain(
            self.agent.gossip_port,
            &seal_stream(&cluster::new_envelope(false), &state),
        );
    }

    /// Sends user events to the gossip port for `LOAD_DURATION`, in bursts of 20 per millisecond.
    fn flood_events(&self) {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let envelope = cluster::new_envelope(false);
        let deadline = Instant::now() + LOAD_DURATION;
        while Instant::now() < deadline {
            for _ in 0..20 {
                let event = user_event("flood", cluster::unique_id(), &[b'x'; 100]);
                let packet = cluster::seal(&envelope, &event);
                let _ = socket.send_to(&packet, ("127.0.0.1", self.agent.gossip_port));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Drop for LargeCluster {
    fn drop(&mut self) {
        self.stop_flag.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// A named workload that runs while the bystanders measure latency.
pub(crate) struct Load {
    pub(crate) name: &'static str,
    apply: fn(&LargeCluster),
}

impl Load {
    /// The latency limit for the bystanders.
    pub(crate) fn latency_max(&self) -> Duration {
        if self.name == SLOWEST_FILTERS_LOAD {
            // One match of a pattern against a tag cannot be interrupted, and a client that has
            // used up its time slice waits for one match of every running filter. See "Slow
            // member filters" in `README.md`.
            return 2 * latency_max();
        }
        latency_max()
    }
}

fn encode_handshake() -> Vec<u8> {
    encode_command("handshake", 0, Some(&map([("Version", 1.into())])))
}

fn encode_handshake_and_request(command: &str, body: Value) -> Vec<u8> {
    let body = if body.is_nil() { None } else { Some(&body) };
    [encode_handshake(), encode_command(command, 1, body)].concat()
}

fn http_get(path: &str) -> Vec<u8> {
    format!("GET {path} HTTP/1.1\r\nHost: ::1\r\n\r\n").into_bytes()
}

/// Runs 40 clients that request `path` in a loop.
fn run_http_clients(cluster: &LargeCluster, path: &str) {
    cluster.run_request_loops(40, cluster.http_port, b"", &http_get(path));
}

/// Holds connections for the duration of a load, then closes them together and lets the agent clean
/// up.
fn hold_then_close(connections: Vec<TcpStream>) {
    std::thread::sleep(LOAD_DURATION);
    drop(connections);
    std::thread::sleep(LOAD_DURATION / 4);
}

/// All loads. Those with 5000 clients need a high limit on file descriptors.
pub(crate) const LOADS: &[Load] = &[
    Load {
        name: "idle",
        apply: |_| std::thread::sleep(LOAD_DURATION),
    },
    Load {
        name: "RPC: 200 clients that list members and never read",
        apply: |cluster| {
            let request = encode_handshake_and_request("members", Value::Nil);
            hold_then_close(cluster.connect_clients(200, cluster.agent.rpc_port, &request));
        },
    },
    Load {
        name: "RPC: 40 clients that list members",
        apply: |cluster| {
            let request = encode_command("members", 1, None);
            cluster.run_request_loops(40, cluster.agent.rpc_port, &encode_handshake(), &request);
        },
    },
    Load {
        name: "RPC: 40 clients that filter members",
        apply: |cluster| {
            let filter = map([
                ("Name", r"(\w+-\d+|x{3,9}y)".into()),
                ("Status", "alive".into()),
                ("Tags", map([("role", "w.*b".into())])),
            ]);
            let request = encode_command("members-filtered", 1, Some(&filter));
            cluster.run_request_loops(40, cluster.agent.rpc_port, &encode_handshake(), &request);
        },
    },
    Load {
        name: "RPC: 400 unique member filters",
        apply: |cluster| {
            let unique_filter_request = |_| {
                let pattern = format!(r"member-\d*{}|n1", cluster::unique_id());
                let body = map([("Name", pattern.into())]);
                encode_command("members-filtered", 1, Some(&body))
            };
            let requests: Vec<u8> = (0..400).flat_map(unique_filter_request).collect();
            send_and_drain(
                cluster.agent.rpc_port,
                &[encode_handshake(), requests].concat(),
            );
        },
    },
    Load {
        name: "RPC: 100 clients with an oversized regex",
        apply: |cluster| {
            let request = encode_handshake_and_request(
                "members-filtered",
                map([("Name", "(.{99}){99}".into())]),
            );
            hold_then_close(cluster.connect_clients(100, cluster.agent.rpc_port, &request));
        },
    },
    Load {
        name: "gossip: packets with 692 oversized or expensive regexes",
        apply: |cluster| {
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            for pattern in ["(.{99}){99}", r"\w{300}|"] {
                let packet =
                    cluster::seal(&cluster::new_envelope(false), &packet_of_queries(pattern));
                let _ = socket.send_to(&packet, ("127.0.0.1", cluster.agent.gossip_port));
                std::thread::sleep(LOAD_DURATION);
            }
        },
    },
    Load {
        name: "RPC: 40 clients that fetch stats",
        apply: |cluster| {
            let request = encode_command("stats", 1, None);
            cluster.run_request_loops(40, cluster.agent.rpc_port, &encode_handshake(), &request);
        },
    },
    Load {
        name: "RPC: 5000 streams during a flood of events",
        apply: |cluster| {
            let request = encode_handshake_and_request("stream", map([("Type", "*".into())]));
            let subscribers = cluster.connect_clients(5000, cluster.agent.rpc_port, &request);
            cluster.flood_events();
            hold_then_close(subscribers);
        },
    },
    Load {
        name: "RPC: 5000 monitors that disconnect simultaneously",
        apply: |cluster| {
            let request =
                encode_handshake_and_request("monitor", map([("LogLevel", "info".into())]));
            hold_then_close(cluster.connect_clients(5000, cluster.agent.rpc_port, &request));
        },
    },
    Load {
        name: "HTTP: 200 clients that list members and never read",
        apply: |cluster| {
            let request = http_get("/v1/agent/members");
            hold_then_close(cluster.connect_clients(200, cluster.http_port, &request));
        },
    },
    Load {
        name: "HTTP: 40 clients that list members",
        apply: |cluster| run_http_clients(cluster, "/v1/agent/members"),
    },
    Load {
        name: "HTTP: 40 clients that fetch Prometheus targets",
        apply: |cluster| run_http_clients(cluster, "/v1/sd/prometheus?port=80&name=member.*"),
    },
    Load {
        name: "HTTP: 40 clients that fetch coordinates",
        apply: |cluster| run_http_clients(cluster, "/v1/coordinate/nodes"),
    },
    Load {
        name: "HTTP: 40 clients that fetch metrics",
        apply: |cluster| run_http_clients(cluster, "/metrics"),
    },
    Load {
        name: "HTTP: 40 clients that fetch metrics as JSON",
        apply: |cluster| run_http_clients(cluster, "/v1/agent/metrics"),
    },
    Load {
        name: "HTTP: 40 clients that fetch agent information",
        apply: |cluster| run_http_clients(cluster, "/v1/agent/self"),
    },
    Load {
        name: "HTTP: 40 clients that fetch the history",
        apply: |cluster| run_http_clients(cluster, "/v1/agent/history"),
    },
    Load {
        name: "HTTP: 5000 streams during a flood of events",
        apply: |cluster| {
            let subscribers =
                cluster.connect_clients(5000, cluster.http_port, &http_get("/v1/event/stream"));
            cluster.flood_events();
            hold_then_close(subscribers);
        },
    },
    Load {
        name: "DNS: 40 TCP clients that resolve all members",
        apply: |cluster| {
            // A question for the SRV records of `all.serf`. Over TCP, it is prefixed with its
            // length.
            let question = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x03all\x04serf\0\0\x21\0\x01";
            let request = [&[0, question.len() as u8][..], question].concat();
            cluster.run_request_loops(40, cluster.dns_port, b"", &request);
        },
    },
    // This load comes last, because it changes the members.
    Load {
        name: SLOWEST_FILTERS_LOAD,
        apply: |cluster| {
            cluster.enlarge_tags(2000);
            // The slowest pattern is the largest one that the agent accepts.
            for count in [1000, 700, 500, 350, 250, 175, 125, 90, 60] {
                let connect = |_| {
                    let pattern = format!("(?:a*){{{count}}}{}", cluster::unique_id());
                    let filter = map([("Tags", map([("role", pattern.into())]))]);
                    let request = encode_handshake_and_request("members-filtered", filter);
                    std::thread::sleep(ATTACK_INTERVAL / 10);
                    connect_and_send(cluster.agent.rpc_port, &request)
                };
                hold_then_close((0..8).filter_map(connect).collect());
            }
        },
    },
];
