//! Checks the current state of a failed member's gossip port with one TCP connection attempt.
//!
//! Agents stop probing a member once it has failed, and their reconnect pings are answered only by that member. The reports
//! therefore describe the moment of the failure. This check shows what has happened to the address since: the host may be back
//! without its agent, or another process may have taken over the port.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::Duration;

use super::diagnosis::Diagnosis;
use crate::model::{Member, MemberStatus};
use crate::why::{Cause, Finding, Span, Symptom};

/// Long enough for one retransmitted SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum number of members that one command checks. The checks run concurrently, on a thread each.
const CHECKS_MAX: usize = 32;

/// The result of a connection attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortState {
    Open,
    Refused,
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

    /// The state that the members observed, if the symptom shows it.
    const fn implied_by(symptom: &Symptom) -> Option<Self> {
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

    /// The finding for a member that is down although its port is in this state now.
    fn to_finding(self) -> Finding {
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

pub(super) struct PortChecker<'a> {
    members: &'a [Member],
    /// Whether this command runs on the agent's host. Another host may have no route to the gossip network.
    is_on_agent_host: bool,
}

impl<'a> PortChecker<'a> {
    pub(super) const fn new(members: &'a [Member], is_on_agent_host: bool) -> Self {
        Self {
            members,
            is_on_agent_host,
        }
    }

    /// Checks the members that are down, and adds a finding wherever the state of the port has changed.
    pub(super) fn check(&self, diagnoses: &mut [Diagnosis]) {
        let targets = diagnoses
            .iter_mut()
            .filter_map(|diagnosis| Some((self.target_addr(diagnosis)?, diagnosis)))
            .take(CHECKS_MAX);
        thread::scope(|scope| {
            for (addr, diagnosis) in targets {
                let check = move || match PortState::probe(addr) {
                    PortState::Unreachable if !self.is_on_agent_host => {}
                    state => add_result(diagnosis, addr, state),
                };
                // If no thread is available, the diagnosis stands without the check.
                let _ = thread::Builder::new().spawn_scoped(scope, check);
            }
        });
    }

    /// The address to check, or `None` if the result could add nothing to the diagnosis.
    fn target_addr(&self, diagnosis: &Diagnosis) -> Option<SocketAddr> {
        let latest = &diagnosis.findings.first()?.symptom;
        let is_comparable =
            PortState::implied_by(latest).is_some() || matches!(latest, Symptom::Unconfirmed(_));
        // The local member list takes precedence, so that a forged report cannot redirect the connection.
        let listed = self.members.iter().find(|m| *m.name == *diagnosis.subject);
        let addr = match listed {
            Some(member) if member.status == MemberStatus::Failed => member.socket_addr(),
            Some(_) => return None,
            None => diagnosis.reports.iter().find_map(|report| report.addr)?,
        };
        (diagnosis.is_down && is_comparable).then_some(addr)
    }
}

/// Adds the result to the timeline, and to the findings if it differs from what the members last observed.
pub(super) fn add_result(diagnosis: &mut Diagnosis, addr: SocketAddr, state: PortState) {
    diagnosis.port_check = Some((addr, state));
    let findings = &mut diagnosis.findings;
    findings.retain(|finding| !matches!(finding.symptom, Symptom::Unconfirmed(_)));
    let observed = findings
        .first()
        .and_then(|finding| PortState::implied_by(&finding.symptom));
    if observed != Some(state) {
        findings.insert(0, state.to_finding());
    }
}
