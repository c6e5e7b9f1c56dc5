//! Carries the result of a reload from the agent to `serfling reload`, since a signal has no
//! response.
//!
//! The command knows only the agent's process ID. It listens on an abstract Unix socket that is
//! named after that ID, and sends `SIGHUP`. At each reload, the agent tries to connect to that
//! socket, and later writes `ok` or the error. The result is thus the agent's own,
//! reached with its arguments, permissions and credentials, and needs neither an RPC address nor an
//! auth token.
//!
//! Any user can bind or connect to an abstract socket, so both sides check their peer's
//! credentials: an error can quote a secret. Abstract sockets exist only on Linux.

use std::io::{self, Read};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, getpid, kill_process};
use socket2::{Domain, SockAddr, Socket, Type};

use crate::reactor::client_user::{is_root_or_own_user, peer_credentials};
use crate::util::duration::format_duration;
use crate::util::os_error::os_error_message;

/// How long the agent may take to connect, and another command to release the socket's name.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long the command waits for the result. A change of tags includes its broadcast.
const RESULT_TIMEOUT: Duration = Duration::from_secs(60);
const SUCCESS: &str = "ok";

/// Why `serfling reload` cannot confirm a reload.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReloadError {
    #[error("cannot signal the process: {}; pass the ID of a running agent, as its user or as root", os_error_message(.0))]
    Signal(io::Error),
    #[error("the agent has rejected the change: {0}")]
    Rejected(String),
    #[error(
        "the agent has not reported a result within {}; see its log",
        format_duration(RESULT_TIMEOUT)
    )]
    TimedOut,
    #[error(
        "the process was signaled, but has not responded; if the agent is older than this command, restart it"
    )]
    NoResponse,
    #[error("the agent has exited before it reported a result; see its log")]
    Exited,
    #[error("the agent was told to reload, but the result cannot be received: {}; see its log", os_error_message(.0))]
    Socket(io::Error),
}

fn socket_address(agent: Pid) -> io::Result<SockAddr> {
    SockAddr::unix(format!("\0serfling-reload-{}", agent.as_raw_nonzero()))
}

/// The agent's connection to a command that waits for the result of a reload.
pub(super) struct ReloadRequester(Socket);

impl ReloadRequester {
    /// Returns `None` if no trusted command is waiting, as after a plain `SIGHUP`. Never blocks.
    pub(super) fn connect() -> Option<Self> {
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None).ok()?;
        socket.set_nonblocking(true).ok()?;
        socket.connect(&socket_address(getpid()).ok()?).ok()?;
        let peer = peer_credentials(&socket)?;
        // The command shares the agent's PID namespace, because it knows the agent by the same ID.
        // The users of a container's host do not, but can appear under the agent's user ID.
        let is_trusted = is_root_or_own_user(peer.uid) && peer.pid.is_some();
        is_trusted.then_some(Self(socket))
    }

    /// Sends the result. If the command has given up, the log has the same information.
    pub(super) fn report(self, result: &Result<(), String>) {
        let text = result.as_ref().err().map_or(SUCCESS, String::as_str);
        _ = self.0.send(text.as_bytes());
    }
}

/// Makes the agent with this process ID reload its configuration, and waits for the result.
pub(crate) fn request_reload(agent: Pid) -> Result<(), ReloadError> {
    // Another user who takes the socket's name must not prevent the reload itself.
    let listener = listen(agent);
    kill_process(agent, Signal::HUP).map_err(|errno| ReloadError::Signal(errno.into()))?;
    let socket = match listener.and_then(|listener| accept_agent(&listener, agent)) {
        Ok(socket) => socket,
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            return Err(ReloadError::NoResponse);
        }
        Err(error) => return Err(ReloadError::Socket(error)),
    };
    match read_result(&socket) {
        Ok(text) if text == SUCCESS => Ok(()),
        Ok(text) if text.is_empty() => Err(ReloadError::Exited),
        Ok(text) => Err(ReloadError::Rejected(text)),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(ReloadError::TimedOut),
        Err(error) => Err(ReloadError::Socket(error)),
    }
}

/// Takes the socket's name, after any concurrent command has released it.
fn listen(agent: Pid) -> io::Result<Socket> {
    let listener = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    let deadline = Instant::now() + START_TIMEOUT;
    while let Err(error) = listener.bind(&socket_address(agent)?) {
        if error.kind() != io::ErrorKind::AddrInUse || deadline <= Instant::now() {
            return Err(error);
        }
        std::thread::sleep(BIND_RETRY_INTERVAL);
    }
    listener.listen(8)?;
    Ok(listener)
}

/// Waits for the agent's connection. A timeout is `WouldBlock`.
fn accept_agent(listener: &Socket, agent: Pid) -> io::Result<Socket> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        // A timeout of zero would disable the limit.
        listener.set_read_timeout(Some(remaining.max(Duration::from_millis(1))))?;
        let (socket, _) = listener.accept()?;
        if peer_credentials(&socket).is_some_and(|peer| peer.pid == Some(agent)) {
            return Ok(socket);
        }
    }
}

/// Reads the connection to its end. A timeout is `WouldBlock`.
fn read_result(mut socket: &Socket) -> io::Result<String> {
    socket.set_read_timeout(Some(RESULT_TIMEOUT))?;
    let mut bytes = Vec::new();
    socket.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
