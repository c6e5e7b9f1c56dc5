//! A hand-written cluster member that acks probes correctly, so that it stays alive in the victim's
//! view, but forges other messages as its `Misbehavior` specifies.

use std::net::{TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use rmpv::Value;
use serfling::internal::cluster::gossip::internals::{EnvelopeCodec, PacketScratch};

use crate::cluster::{self, AttackCluster, unique_id};
use crate::common::ports::reserve_port;
use crate::common::raw::{field, str_field, u64_field};
use crate::wire::{self, ACK, DEAD, PING};

/// Interval between checks of the stop flag.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// An incarnation number and Lamport time above any that an attack uses, so that the member's leave
/// takes effect.
const LEAVE_VERSION: u32 = 1_000_000;
/// Number of forged responses to send before pausing, so that the receiver's socket buffer does not
/// overflow.
const BURST_PACKETS_MAX: usize = 32;

/// A query that the malicious member has received.
pub(crate) struct ReceivedQuery {
    pub(crate) name: String,
    pub(crate) id: u32,
    pub(crate) ltime: u64,
    /// The loopback port on which the querying node expects responses.
    pub(crate) reply_port: u16,
}

/// Hooks that decide what a malicious member sends. Start from `NONE` and override the ones that
/// the attack needs.
#[derive(Clone, Copy)]
pub(crate) struct Misbehavior {
    /// Returns the payload of the member's probe acks.
    pub(crate) ack_payload: fn() -> Vec<u8>,
    /// Returns the packets with which the member responds to a query.
    pub(crate) packet_responses: fn(&ReceivedQuery) -> Vec<Vec<u8>>,
    /// Returns the query responses that the member sends over streams.
    pub(crate) stream_responses: fn(&ReceivedQuery) -> Vec<Vec<u8>>,
    /// Handles a stream that another node opens.
    pub(crate) serve_stream: fn(TcpStream),
}

impl Misbehavior {
    /// Acks probes and does nothing else.
    pub(crate) const NONE: Self = Self {
        ack_payload: Vec::new,
        packet_responses: |_| Vec::new(),
        stream_responses: |_| Vec::new(),
        serve_stream: drop,
    };
}

/// A running malicious member, with one thread for packets and one for streams. It leaves the
/// cluster when dropped.
pub(crate) struct MaliciousMember<'a> {
    cluster: &'a AttackCluster,
    pub(crate) name: String,
    pub(crate) port: u16,
    stop_flag: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl<'a> MaliciousMember<'a> {
    /// Joins the cluster through the attacked agent.
    pub(crate) fn join(cluster: &'a AttackCluster, misbehavior: Misbehavior) -> Self {
        let name = format!("liar{}", unique_id());
        let port = reserve_port();
        let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
        let socket = UdpSocket::bind(("127.0.0.1", port)).unwrap();
        let stop_flag = Arc::new(AtomicBool::new(false));
        let udp_thread = {
            let stop_flag = Arc::clone(&stop_flag);
            let envelope = cluster::new_envelope(cluster.encrypted);
            std::thread::spawn(move || serve_udp(&socket, &envelope, misbehavior, &stop_flag))
        };
        listener.set_nonblocking(true).unwrap();
        let tcp_thread = {
            let stop_flag = Arc::clone(&stop_flag);
            std::thread::spawn(move || serve_tcp(&listener, misbehavior, &stop_flag))
        };
        let attacker = Self {
            cluster,
            name,
            port,
            stop_flag,
            threads: vec![udp_thread, tcp_thread],
        };
        cluster.send_packets([wire::alive(&attacker.name, port, 1, "liar")]);
        crate::common::wait_for("the malicious member has joined", || {
            let response = cluster
                .victim
                .raw_client()
                .call_ok("members", None)
                .unwrap();
            let members = field(&response, "Members")
                .and_then(Value::as_array)
                .unwrap()
                .clone();
            let is_attacker = |member: &Value| str_field(member, "Name") == attacker.name;
            members.iter().any(is_attacker)
        });
        attacker
    }
}

impl Drop for MaliciousMember<'_> {
    /// Leaves the cluster gracefully, and stops the member's threads.
    fn drop(&mut self) {
        let dead_message = wire::suspect_or_dead(DEAD, &self.name, &self.name, LEAVE_VERSION);
        let leave_intent = wire::intent(wire::LEAVE, &self.name, LEAVE_VERSION.into());
        self.cluster.send_packets([leave_intent, dead_message]);
        self.stop_flag.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Accepts gossip streams until the stop flag is set, and handles each on its own thread.
/// `listener` must be nonblocking.
pub(crate) fn serve_tcp(listener: &TcpListener, misbehavior: Misbehavior, stop_flag: &AtomicBool) {
    while !stop_flag.load(Ordering::Relaxed) {
        match listener.accept() {
            Ok((stream, _)) => {
                stream.set_nonblocking(false).unwrap();
                std::thread::spawn(move || (misbehavior.serve_stream)(stream));
            }
            Err(_) => std::thread::sleep(STOP_POLL_INTERVAL),
        }
    }
}

/// Acks pings and responds to queries until the stop flag is set. Other messages are ignored.
pub(crate) fn serve_udp(
    socket: &UdpSocket,
    envelope: &EnvelopeCodec,
    misbehavior: Misbehavior,
    stop_flag: &AtomicBool,
) {
    socket.set_read_timeout(Some(STOP_POLL_INTERVAL)).unwrap();
    let mut buf = vec![0; 65536];
    let mut scratch = PacketScratch::default();
    while !stop_flag.load(Ordering::Relaxed) {
        let Ok((len, from)) = socket.recv_from(&mut buf) else {
            continue;
        };
        let Ok(messages) = envelope.open_packet(&buf[..len], &mut scratch) else {
            continue;
        };
        for message in messages {
            match message {
                [PING, body @ ..] => {
                    let Ok(ping) = rmpv::decode::read_value(&mut &*body) else {
                        continue;
                    };
                    let fields = [
                        ("Payload", Value::Binary((misbehavior.ack_payload)())),
                        ("SeqNo", u64_field(&ping, "SeqNo").into()),
                    ];
                    let ack = cluster::seal(envelope, &wire::message(ACK, fields));
                    let _ = socket.send_to(&ack, from);
                }
                [wire::USER_MESSAGE, wire::QUERY, body @ ..] => {
                    let Ok(query) = rmpv::decode::read_value(&mut &*body) else {
                        continue;
                    };
                    send_forged_responses(socket, envelope, misbehavior, &query);
                }
                _ => {}
            }
        }
    }
}

/// Responds to a query message with the packets, and then the streams, that `misbehavior` forges.
fn send_forged_responses(
    socket: &UdpSocket,
    envelope: &EnvelopeCodec,
    misbehavior: Misbehavior,
    message: &Value,
) {
    let query = ReceivedQuery {
        name: str_field(message, "Name"),
        id: u64_field(message, "ID") as u32,
        ltime: u64_field(message, "LTime"),
        reply_port: u64_field(message, "Port") as u16,
    };
    for (index, response) in (misbehavior.packet_responses)(&query).iter().enumerate() {
        let _ = socket.send_to(
            &cluster::seal(envelope, response),
            ("127.0.0.1", query.reply_port),
        );
        if (index + 1) % BURST_PACKETS_MAX == 0 {
            std::thread::sleep(Duration::from_millis(2));
        }
    }
    for response in (misbehavior.stream_responses)(&query) {
        let bytes = cluster::seal_stream(envelope, &wire::frame_for_stream(&response));
        cluster::send_and_drain(query.reply_port, &bytes);
    }
}
