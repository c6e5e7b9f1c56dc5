//! A malicious cluster member that acks probes correctly but forges other messages.

use std::net::{TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use rmpv::Value;
use serfling::gossip::internals::{Envelope, PacketScratch};

use crate::common::ports::free_port;
use crate::common::raw::{field, number, text};
use crate::stage::{self, Stage, fresh};
use crate::wire::{self, ACK, DEAD, PING};

/// Interval between checks of the stop flag.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A query that the malicious member has received.
pub(crate) struct Heard {
    pub(crate) name: String,
    pub(crate) id: u32,
    pub(crate) ltime: u64,
    /// The port for responses.
    pub(crate) port: u16,
}

/// The behavior of a malicious member.
#[derive(Clone, Copy)]
pub(crate) struct Lies {
    /// Returns the payload of its acks.
    pub(crate) ack: fn() -> Vec<u8>,
    /// Returns the packets with which the member responds to a query.
    pub(crate) answers: fn(&Heard) -> Vec<Vec<u8>>,
    pub(crate) stream_answers: fn(&Heard) -> Vec<Vec<u8>>,
    /// Handles a stream that another node opens.
    pub(crate) serve: fn(TcpStream),
}

impl Lies {
    /// Acks probes and does nothing else.
    pub(crate) const NONE: Self = Self {
        ack: Vec::new,
        answers: |_| Vec::new(),
        stream_answers: |_| Vec::new(),
        serve: drop,
    };
}

pub(crate) struct Liar<'a> {
    stage: &'a Stage,
    pub(crate) name: String,
    pub(crate) port: u16,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl<'a> Liar<'a> {
    /// Joins the cluster through the attacked agent.
    pub(crate) fn join(stage: &'a Stage, lies: Lies) -> Self {
        let name = format!("liar{}", fresh());
        let port = free_port();
        let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
        let socket = UdpSocket::bind(("127.0.0.1", port)).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let listening = {
            let (stop, envelope) = (Arc::clone(&stop), stage::envelope(stage.encrypted));
            std::thread::spawn(move || listen(&socket, &envelope, lies, &stop))
        };
        listener.set_nonblocking(true).unwrap();
        let serving = {
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || accept(&listener, lies, &stop))
        };
        let liar = Self {
            stage,
            name,
            port,
            stop,
            threads: vec![listening, serving],
        };
        stage.packets([wire::alive(&liar.name, port, 1, "liar")]);
        crate::common::wait_for("the liar is a member", || {
            let members = stage.victim.client().ok("members", None).unwrap();
            let members = field(&members, "Members")
                .and_then(Value::as_array)
                .unwrap()
                .clone();
            let is_it = |member: &Value| text(member, "Name") == liar.name;
            members.iter().any(is_it)
        });
        liar
    }
}

impl Drop for Liar<'_> {
    /// Leaves the cluster gracefully.
    fn drop(&mut self) {
        let gone = wire::accusation(DEAD, &self.name, &self.name, 1_000_000);
        let intent = wire::intent(wire::LEAVE, &self.name, 1_000_000);
        self.stage.packets([intent, gone]);
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

pub(crate) fn accept(listener: &TcpListener, lies: Lies, stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        match listener.accept() {
            Ok((stream, _)) => {
                stream.set_nonblocking(false).unwrap();
                std::thread::spawn(move || (lies.serve)(stream));
            }
            Err(_) => std::thread::sleep(STOP_POLL_INTERVAL),
        }
    }
}

pub(crate) fn listen(socket: &UdpSocket, envelope: &Envelope, lies: Lies, stop: &AtomicBool) {
    socket.set_read_timeout(Some(STOP_POLL_INTERVAL)).unwrap();
    let (mut buffer, mut scratch) = (vec![0; 65536], PacketScratch::default());
    while !stop.load(Ordering::Relaxed) {
        let Ok((length, from)) = socket.recv_from(&mut buffer) else {
            continue;
        };
        let Ok(messages) = envelope.open_packet(&buffer[..length], &mut scratch) else {
            continue;
        };
        for message in messages {
            match message {
                [PING, body @ ..] => {
                    let Ok(ping) = rmpv::decode::read_value(&mut &*body) else {
                        continue;
                    };
                    let fields = [
                        ("Payload", Value::Binary((lies.ack)())),
                        ("SeqNo", number(&ping, "SeqNo").into()),
                    ];
                    let ack = stage::seal(envelope, &wire::message(ACK, fields));
                    let _ = socket.send_to(&ack, from);
                }
                [8, 4, body @ ..] => {
                    let Ok(query) = rmpv::decode::read_value(&mut &*body) else {
                        continue;
                    };
                    lie(socket, envelope, lies, &query);
                }
                _ => {}
            }
        }
    }
}

/// Sends the forged responses to a query.
fn lie(socket: &UdpSocket, envelope: &Envelope, lies: Lies, query: &Value) {
    let heard = Heard {
        name: text(query, "Name"),
        id: number(query, "ID") as u32,
        ltime: number(query, "LTime"),
        port: number(query, "Port") as u16,
    };
    for (at, answer) in (lies.answers)(&heard).iter().enumerate() {
        let _ = socket.send_to(&stage::seal(envelope, answer), ("127.0.0.1", heard.port));
        // Pause, so that the receiver's socket buffer does not overflow.
        if at % 32 == 31 {
            std::thread::sleep(Duration::from_millis(2));
        }
    }
    for answer in (lies.stream_answers)(&heard) {
        let bytes = stage::seal_stream(envelope, &wire::on_stream(&answer));
        stage::say(heard.port, &bytes);
    }
}
