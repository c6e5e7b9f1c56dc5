//! Checks the current state of a failed member's gossip port with one TCP connection attempt.
//!
//! Agents stop probing a member once it has failed. They still ping it occasionally to reconnect, but an unacked ping
//! does not reveal why the member is unreachable. The agents' reports therefore describe the moment of the failure.
//! This check shows what has happened to the address since: the host may be back without its agent, or another
//! process may have taken over the port.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::Duration;

use crate::why::{Cause, Finding, Span, Symptom};

/// The timeout of a connection attempt. It allows for one lost SYN, which is retransmitted after a second.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum number of members that one command checks.
const CHECKED_PORTS_MAX: usize = 32;

/// The result of a connection attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortState {
    /// Some process accepted the connection.
    Open,
    /// The host or a firewall refused the connection.
    Refused,
    /// The attempt timed out or failed for another reason.
    Unreachable,
}

impl PortState {
    fn probe(addr: SocketAddr) -> Self {
        match TcpStream::connect_timeout(&addr, CONNECT_TIMEOUT) {
            Ok(_) => Self::Open,
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => Self::Refused,
            Err(_) => Self::Unreachable,
        }
    }

    /// Returns the state that the port was in when the members observed `symptom`, if the symptom determines it.
    pub(super) const fn implied_by(symptom: &Symptom) -> Option<Self> {
        match symptom {
            Symptom::ConnectionRefused => Some(Self::Refused),
            Symptom::Unreachable => Some(Self::Unreachable),
            Symptom::ForeignListener
            | Symptom::Unresponsive
            | Symptom::KeyMismatch
            | Symptom::Rejected => Some(Self::Open),
            _ => None,
        }
    }

    /// Returns the symptom and the possible causes for a member that is down and whose port is now in this state.
    pub(super) fn to_finding(self) -> Finding {
        let (symptom, candidates) = match self {
            Self::Open => (
                Symptom::ForeignListener,
                vec![
                    Cause::AddressReused,
                    Cause::UdpBlocked,
                    Cause::WrongKey(Vec::new()),
                    Cause::RejoinPending,
                ],
            ),
            Self::Refused => (
                Symptom::ConnectionRefused,
                vec![Cause::AgentStopped, Cause::FirewallRejects],
            ),
            Self::Unreachable => (
                Symptom::Unreachable,
                vec![Cause::HostDown, Cause::LinkDown, Cause::InboundBlocked],
            ),
        };
        Finding::new(symptom, Span::NOW, candidates)
    }
}

/// Checks the first [`CHECKED_PORTS_MAX`] addresses concurrently. A result is `None` if no thread could be started for it.
pub(super) fn check_ports(addrs: impl Iterator<Item = SocketAddr>) -> Vec<Option<PortState>> {
    let threads: Vec<_> = addrs
        .take(CHECKED_PORTS_MAX)
        .map(|addr| thread::Builder::new().spawn(move || PortState::probe(addr)))
        .collect();
    threads
        .into_iter()
        .map(|thread| thread.ok()?.join().ok())
        .collect()
}
