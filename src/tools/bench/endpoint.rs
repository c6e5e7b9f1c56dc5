//! The addresses of a run's agents, and non-blocking connects to them.
//!
//! Names are resolved once, before the run, so that no measurement includes the resolver.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use mio::net::{TcpStream, UnixStream};

use super::plan::BenchPlan;
use crate::client::{ClientError, ClientOptions, Result};
use crate::reactor::socket::StreamSocket;
use crate::util::address::RpcAddr;
use crate::util::keepalive::{connect_to_first, enable_outbound_keepalive};

/// The endpoints of all agents of a plan.
#[derive(Debug)]
pub(super) struct Endpoints {
    /// The agents that receive commands, starting with the main agent.
    senders: Vec<Endpoint>,
    /// The agents on which subscribers and responders listen.
    pub(super) listeners: Vec<Endpoint>,
}

impl Endpoints {
    pub(super) fn resolve(plan: &BenchPlan) -> Result<Self> {
        let mut senders = vec![Endpoint::resolve(&plan.agent)?];
        for agent in &plan.senders {
            senders.push(Endpoint::resolve(agent)?);
        }
        let mut listeners = Vec::new();
        for agent in plan.listening_agents() {
            listeners.push(Endpoint::resolve(agent)?);
        }
        Ok(Self { senders, listeners })
    }

    pub(super) fn main_agent(&self) -> &Endpoint {
        &self.senders[0]
    }

    /// Returns the agent that a client connects to. Clients are assigned round-robin.
    pub(super) fn for_client(&self, client_index: usize) -> &Endpoint {
        &self.senders[client_index % self.senders.len()]
    }
}

/// An agent whose address has been resolved.
#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) options: ClientOptions,
    address: ResolvedAddress,
}

#[derive(Debug)]
enum ResolvedAddress {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

impl Endpoint {
    fn resolve(options: &ClientOptions) -> Result<Self> {
        let address = resolve_address(options).map_err(|error| connect_error(options, error))?;
        Ok(Self {
            options: options.clone(),
            address,
        })
    }

    /// Starts to connect. The socket becomes ready when the attempt has succeeded or failed.
    pub(super) fn start_connect(&self) -> Result<StreamSocket> {
        let socket = open_socket(&self.address);
        socket.map_err(|error| connect_error(&self.options, error))
    }

    /// Whether a socket from [`start_connect`](Self::start_connect) has connected. Fails if the
    /// attempt has failed.
    pub(super) fn is_connected(&self, socket: &StreamSocket) -> Result<bool> {
        let StreamSocket::Tcp(stream) = socket else {
            return Ok(true);
        };
        if stream.peer_addr().is_ok() {
            return Ok(true);
        }
        match socket.take_error() {
            Ok(()) => Ok(false),
            Err(error) => Err(connect_error(&self.options, error)),
        }
    }
}

pub(super) fn connect_error(agent: &ClientOptions, error: io::Error) -> ClientError {
    ClientError::Connect {
        address: agent.address.clone(),
        source: error.into(),
    }
}

/// If a name has several addresses, this picks the first that accepts a connection, as the other
/// commands do.
fn resolve_address(agent: &ClientOptions) -> io::Result<ResolvedAddress> {
    let candidates = match &agent.address {
        RpcAddr::Unix(path) => return Ok(ResolvedAddress::Unix(path.clone())),
        RpcAddr::Tcp(host_port) => host_port.resolve_all()?,
    };
    let address = match candidates[..] {
        [address] => address,
        _ => connect_to_first(&candidates, agent.connect_timeout)?.peer_addr()?,
    };
    Ok(ResolvedAddress::Tcp(address))
}

fn open_socket(address: &ResolvedAddress) -> io::Result<StreamSocket> {
    match address {
        ResolvedAddress::Tcp(address) => {
            let stream = TcpStream::connect(*address)?;
            enable_outbound_keepalive(&stream);
            let socket = StreamSocket::from(stream);
            socket.disable_nagle();
            Ok(socket)
        }
        // A Unix socket connects without a round trip. This blocks only while the agent's accept
        // queue is full, where a non-blocking connect would fail.
        ResolvedAddress::Unix(path) => {
            let stream = std::os::unix::net::UnixStream::connect(path)?;
            stream.set_nonblocking(true)?;
            Ok(UnixStream::from_std(stream).into())
        }
    }
}
