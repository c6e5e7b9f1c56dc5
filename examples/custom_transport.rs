//! Two nodes that talk over channels instead of sockets: `cargo run --example custom_transport`.
//!
//! Each [`Host`] runs an [`Endpoint`] on a thread of its own, and executes all of its commands. To
//! use a tunnel or a radio link instead, send the [`Frame`]s over that link. Datagrams may be lost
//! or reordered, but the frames of a stream must arrive reliably and in order.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::task::{Wake, Waker};
use std::thread;
use std::time::{Duration, Instant};

use serfling::transport::{Endpoint, NetworkCommand, NetworkEvent, ResolveError, StreamId};
use serfling::{Config, Event, Events, Node};

/// What one host sends to another. Each host has its own ID for a stream, and `stream` is always
/// the receiver's.
enum Frame {
    Packet(Vec<u8>),
    Open { remote: StreamId },
    Opened { stream: StreamId, remote: StreamId },
    Data { stream: StreamId, bytes: Vec<u8> },
    Close { stream: StreamId },
    Reset { stream: StreamId },
}

/// What a host waits for.
enum Input {
    Frame {
        from: SocketAddr,
        frame: Frame,
    },
    /// The application has made a call on its `Node`.
    Wakeup,
}

/// The inboxes of all hosts, by address.
type Directory = BTreeMap<SocketAddr, Sender<Input>>;

struct InboxWaker(Sender<Input>);

impl Wake for InboxWaker {
    fn wake(self: Arc<Self>) {
        _ = self.0.send(Input::Wakeup);
    }
}

struct Host {
    endpoint: Endpoint,
    addr: SocketAddr,
    directory: Directory,
    /// The other end of each open stream: its host, and its ID there.
    streams: BTreeMap<StreamId, (SocketAddr, StreamId)>,
    accepted_count: u64,
}

impl Host {
    fn run(mut self, inbox: &Receiver<Input>) {
        loop {
            self.endpoint.handle_timeout(Instant::now());
            while let Some(command) = self.endpoint.poll_network() {
                self.execute(command);
            }
            if self.endpoint.is_stopped() {
                return;
            }
            let timeout = match self.endpoint.poll_timeout() {
                Some(deadline) => deadline.saturating_duration_since(Instant::now()),
                None => Duration::MAX,
            };
            if let Ok(Input::Frame { from, frame }) = inbox.recv_timeout(timeout) {
                self.receive(from, frame);
            }
        }
    }

    fn execute(&mut self, command: NetworkCommand) {
        match command {
            NetworkCommand::SendPacket { to, payload, .. } => {
                self.send(to, Frame::Packet(payload));
            }
            NetworkCommand::Connect { stream, to, .. } => {
                let is_listening = self.send(to, Frame::Open { remote: stream });
                if !is_listening {
                    self.report(NetworkEvent::Refused { stream });
                }
            }
            NetworkCommand::Write { stream, bytes, .. } => {
                if let Some(&(to, stream)) = self.streams.get(&stream) {
                    self.send(to, Frame::Data { stream, bytes });
                }
            }
            NetworkCommand::Close { stream, .. } => {
                if let Some((to, stream)) = self.streams.remove(&stream) {
                    self.send(to, Frame::Close { stream });
                }
                self.report(NetworkEvent::Closed {
                    stream,
                    error: None,
                });
            }
            NetworkCommand::Reset { stream, .. } => {
                if let Some((to, stream)) = self.streams.remove(&stream) {
                    self.send(to, Frame::Reset { stream });
                }
            }
            // This network has no names.
            NetworkCommand::Resolve {
                request_id, host, ..
            } => {
                let result = Err(ResolveError::NoSuchHost(host));
                self.report(NetworkEvent::Resolved { request_id, result });
            }
            NetworkCommand::ResolveSrv {
                request_id, name, ..
            } => {
                let result = Err(ResolveError::NoSuchHost(name));
                self.report(NetworkEvent::ResolvedSrv { request_id, result });
            }
            // Running the task here is simplest, but delays the node for as long as it takes.
            NetworkCommand::Compute(task) => self.report(NetworkEvent::Computed(task.run())),
            // The other commands, such as `SetUserTimeout`, are optional.
            _ => {}
        }
    }

    fn receive(&mut self, from: SocketAddr, frame: Frame) {
        match frame {
            Frame::Packet(payload) => {
                let payload = &payload;
                self.report(NetworkEvent::Packet { from, payload });
            }
            Frame::Open { remote } => {
                self.accepted_count += 1;
                let stream = StreamId::inbound(self.accepted_count);
                self.streams.insert(stream, (from, remote));
                self.send(
                    from,
                    Frame::Opened {
                        stream: remote,
                        remote: stream,
                    },
                );
                self.report(NetworkEvent::Accepted { stream, from });
            }
            Frame::Opened { stream, remote } => {
                self.streams.insert(stream, (from, remote));
                self.report(NetworkEvent::Connected { stream });
            }
            Frame::Data { stream, bytes } => {
                if self.streams.contains_key(&stream) {
                    let bytes = &bytes;
                    self.report(NetworkEvent::Received { stream, bytes });
                }
            }
            Frame::Close { stream } => {
                if self.streams.remove(&stream).is_some() {
                    self.report(NetworkEvent::Closed {
                        stream,
                        error: None,
                    });
                }
            }
            Frame::Reset { stream } => {
                if self.streams.remove(&stream).is_some() {
                    let error = Some(ErrorKind::ConnectionReset.into());
                    self.report(NetworkEvent::Closed { stream, error });
                }
            }
        }
    }

    /// Returns whether a host is running at that address.
    fn send(&self, to: SocketAddr, frame: Frame) -> bool {
        let Some(inbox) = self.directory.get(&to) else {
            return false;
        };
        let from = self.addr;
        inbox.send(Input::Frame { from, frame }).is_ok()
    }

    fn report(&mut self, event: NetworkEvent<'_>) {
        self.endpoint.handle_network(Instant::now(), event);
    }
}

/// Starts a node on a thread of its own, like `Node::start`.
fn start(
    config: Config,
    addr: SocketAddr,
    inbox: Receiver<Input>,
    directory: &Directory,
) -> Result<(Node, Events), Box<dyn Error>> {
    let waker = Waker::from(Arc::new(InboxWaker(directory[&addr].clone())));
    let (node, events, endpoint) = Endpoint::new(Instant::now(), config.advertise(addr), waker)?;
    let host = Host {
        endpoint,
        addr,
        directory: directory.clone(),
        streams: BTreeMap::new(),
        accepted_count: 0,
    };
    thread::spawn(move || host.run(&inbox));
    Ok((node, events))
}

fn main() -> Result<(), Box<dyn Error>> {
    run()
}

pub(crate) fn run() -> Result<(), Box<dyn Error>> {
    // The addresses only identify the hosts.
    let a_addr: SocketAddr = "10.0.0.1:7946".parse()?;
    let b_addr: SocketAddr = "10.0.0.2:7946".parse()?;
    let (a_sender, a_inbox) = mpsc::channel();
    let (b_sender, b_inbox) = mpsc::channel();
    let directory = Directory::from([(a_addr, a_sender), (b_addr, b_sender)]);

    let (a, mut events) = start(Config::new("a"), a_addr, a_inbox, &directory)?;
    let (b, _) = start(
        Config::new("b").seeds([a_addr]),
        b_addr,
        b_inbox,
        &directory,
    )?;
    b.joined().wait()?;
    b.broadcast("hello", "").wait()?;
    if let Some(Event::User(event)) = events.next().wait() {
        println!("a got {} from {:?}", event.name(), event.sender());
    }
    b.leave().wait()?;
    Ok(a.stop().wait()?)
}
