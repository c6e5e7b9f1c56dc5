//! Opens a TCP or Unix socket to an agent, and performs the handshake.
//!
//! These steps block, as name resolution does anyway. An event loop then takes over the socket.

use std::io::{self, Read, Write};
use std::net::TcpStream;
#[cfg(unix)]
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use serde::Serialize;
use socket2::SockRef;

use super::decoder::Decoder;
use super::{ClientError, ClientOptions, Result};
#[cfg(unix)]
use crate::util::address::RpcAddr;
use crate::util::keepalive::connect;
use crate::wire::rpc::{
    AuthRequest, Command, Flag, HandshakeRequest, PROTOCOL_VERSION, Text, push_command,
};

/// The responses during the setup of a connection are only headers.
const READ_CHUNK_BYTES: usize = 1024;

/// A connection during its setup, which runs one command at a time.
pub(super) struct BlockingConnection {
    socket: Box<dyn AgentSocket>,
    decoder: Decoder,
    next_seq: u64,
    timeout: Duration,
}

impl BlockingConnection {
    /// Connects without a handshake.
    fn open(options: &ClientOptions) -> Result<Self> {
        let socket = connect_to_agent(options).map_err(|error| ClientError::Connect {
            address: options.address.clone(),
            source: error.into(),
        })?;
        Ok(Self {
            socket,
            decoder: Decoder::new(),
            next_seq: 0,
            timeout: options.call_timeout,
        })
    }

    /// Connects, performs the handshake, and authenticates if there is an auth token.
    pub(super) fn establish(options: &ClientOptions) -> Result<Self> {
        let mut connection = Self::open(options)?;
        let handshake = HandshakeRequest {
            version: PROTOCOL_VERSION,
            extended: Flag(true),
        };
        connection.call(Command::Handshake, &handshake)?;
        if let Some(token) = &options.auth_token {
            let auth_token = Text::from(token.as_str());
            connection.call(Command::Auth, &AuthRequest { auth_token })?;
        }
        Ok(connection)
    }

    /// Sends a command, and waits for its success.
    fn call(&mut self, command: Command, body: &impl Serialize) -> Result<()> {
        let seq = self.next_seq;
        let started_at = Instant::now();
        self.next_seq += 1;
        let mut encoded = Vec::new();
        push_command(&mut encoded, command, seq, Some(body));
        self.socket.write_all(&encoded)?;
        loop {
            match self
                .decoder
                .pop(|awaited| (awaited == seq).then_some(command))?
            {
                Some(response) if response.seq == seq => return response.check(),
                Some(_) => {}
                None => self.read(self.timeout.saturating_sub(started_at.elapsed()))?,
            }
        }
    }

    fn read(&mut self, timeout: Duration) -> Result<()> {
        // The socket option counts microseconds, and zero would disable it.
        if timeout.as_micros() == 0 {
            return Err(ClientError::TimedOut);
        }
        self.socket.options().set_read_timeout(Some(timeout))?;
        let mut chunk = [0; READ_CHUNK_BYTES];
        match self.socket.read(&mut chunk) {
            Ok(0) => return Err(ClientError::Closed),
            Ok(len) => self.decoder.push(&chunk[..len]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Returns the socket, and any bytes that were read past the last response.
    pub(super) fn into_parts(self) -> (Box<dyn AgentSocket>, Vec<u8>) {
        (self.socket, self.decoder.undecoded().to_vec())
    }
}

/// A socket that an event loop can poll.
pub(super) trait NonblockingSocket: Read + Write + mio::event::Source {}

impl<T: Read + Write + mio::event::Source> NonblockingSocket for T {}

/// A connected, blocking TCP or Unix socket.
///
/// The standard library's types do the writing, because a `socket2::Socket` would raise SIGPIPE in
/// an application that does not ignore that signal.
pub(super) trait AgentSocket: Read + Write + Send {
    fn options(&self) -> SockRef<'_>;

    fn into_nonblocking(self: Box<Self>) -> io::Result<Box<dyn NonblockingSocket>>;
}

impl AgentSocket for TcpStream {
    fn options(&self) -> SockRef<'_> {
        self.into()
    }

    fn into_nonblocking(self: Box<Self>) -> io::Result<Box<dyn NonblockingSocket>> {
        self.set_nonblocking(true)?;
        Ok(Box::new(mio::net::TcpStream::from_std(*self)))
    }
}

#[cfg(unix)]
impl AgentSocket for UnixStream {
    fn options(&self) -> SockRef<'_> {
        self.into()
    }

    fn into_nonblocking(self: Box<Self>) -> io::Result<Box<dyn NonblockingSocket>> {
        self.set_nonblocking(true)?;
        Ok(Box::new(mio::net::UnixStream::from_std(*self)))
    }
}

/// Connects to the address in `options`. The connect timeout applies only to TCP.
fn connect_to_agent(options: &ClientOptions) -> io::Result<Box<dyn AgentSocket>> {
    #[cfg(unix)]
    if let RpcAddr::Unix(path) = &options.address {
        return Ok(Box::new(UnixStream::connect(path)?));
    }
    let stream = connect(options.address.require_tcp()?, options.connect_timeout)?;
    // Commands are small, so Nagle's algorithm would only add latency.
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}
