//! The non-blocking connections of a run, and the state that each keeps for its role.

use std::collections::{HashMap, VecDeque};

use mio::net::{TcpStream, UnixStream};

use super::sequence::{SentEvents, SequenceTracker};
use crate::client::{AgentSocket, Client, ClientError, Result};
use crate::reactor::socket::{Progress, Socket};

/// The first `Seq` of a client. From here on every `Seq` is encoded in five bytes, so all headers have the same length.
const FIRST_SEQ: u32 = 65_536;

/// A request without a response. Times are in nanoseconds since the start of the run.
#[derive(Debug, Clone, Copy)]
pub(super) struct InFlight {
    pub(super) seq: u32,
    pub(super) due: u64,
    pub(super) sent: u64,
    /// The position of its workload in the mix.
    pub(super) workload: usize,
}

/// A query that the agent has accepted and not yet ended.
#[derive(Debug)]
pub(super) struct OpenQuery {
    pub(super) request: InFlight,
    /// The nodes that have responded.
    pub(super) responders: Vec<String>,
}

/// The state of a connection that sends requests.
#[derive(Debug)]
pub(super) struct ClientState {
    /// The index among all clients of the run.
    pub(super) index: usize,
    pub(super) next_seq: u32,
    /// Oldest first, which is the order in which the agent responds.
    pub(super) in_flight: VecDeque<InFlight>,
    /// By `Seq`.
    pub(super) queries: HashMap<u64, OpenQuery>,
    pub(super) events: SentEvents,
}

/// The purpose of a connection.
#[derive(Debug)]
pub(super) enum Role {
    Client(Box<ClientState>),
    /// Receives the events of the run, with one tracker per client.
    Subscriber(Vec<SequenceTracker>),
    /// Responds to the queries of the run.
    Responder,
    /// Follows the agent's log.
    Monitor,
    Idle,
}

impl Role {
    pub(super) fn client(index: usize) -> Self {
        Self::Client(Box::new(ClientState {
            index,
            next_seq: FIRST_SEQ,
            in_flight: VecDeque::new(),
            queries: HashMap::new(),
            events: SentEvents::default(),
        }))
    }
}

/// One connection to an agent.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) role: Role,
    /// `None` between two requests of the `connect` workload, and after the agent has closed an idle connection.
    pub(super) socket: Option<Socket>,
    pub(super) write_buffer: Vec<u8>,
    /// The start of an incomplete message.
    pub(super) read_buffer: Vec<u8>,
}

impl Connection {
    /// A connection that has no socket yet.
    pub(super) const fn new(role: Role) -> Self {
        Self {
            role,
            socket: None,
            write_buffer: Vec::new(),
            read_buffer: Vec::new(),
        }
    }

    /// Takes over the socket of a blocking client, and the bytes that the client has read ahead.
    pub(super) fn attach(&mut self, client: Client) -> Result<&mut Socket> {
        let (socket, read_ahead) = client.into_parts();
        self.read_buffer = read_ahead;
        Ok(self.socket.insert(match socket {
            AgentSocket::Tcp(stream) => {
                stream.set_nonblocking(true)?;
                TcpStream::from_std(stream).into()
            }
            AgentSocket::Unix(stream) => {
                stream.set_nonblocking(true)?;
                UnixStream::from_std(stream).into()
            }
        }))
    }

    /// Writes as much of the write buffer as the socket accepts.
    pub(super) fn flush(&mut self) -> Result<()> {
        while let Some(socket) = &mut self.socket
            && !self.write_buffer.is_empty()
        {
            match transferred(socket.write(&self.write_buffer))? {
                0 => break,
                count => drop(self.write_buffer.drain(..count)),
            }
        }
        Ok(())
    }

    /// Reads once. Returns the number of bytes, which is 0 if none are available.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        let socket = self.socket.as_mut();
        socket.map_or(Ok(0), |socket| transferred(socket.read(buffer)))
    }
}

fn transferred(progress: Progress) -> Result<usize> {
    match progress {
        Progress::Bytes(count) => Ok(count),
        Progress::Blocked => Ok(0),
        Progress::Ended => Err(ClientError::Closed),
        Progress::Broken(error) => Err(error.into()),
    }
}
