//! Checks the current state of a failed member's gossip port with one TCP connection attempt.
//!
//! Agents stop probing a member once it has failed. They still ping it occasionally to reconnect, but an unacked ping
//! does not reveal why the member is unreachable. The agents' reports therefore describe the moment of the failure.
//! This check shows what has happened to the address since: the host may be back without its agent, or another
//! process may have taken over the port.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc;
use std::thread::Builder;
use std::time::Duration;

use super::{Diagnosis, find_member};
use crate::model::MemberStatus;
use crate::why::{self, Cause::*, Finding, Span, Symptom, Symptom::*};

/// The timeout of a connection attempt. It allows for one lost SYN, which is retransmitted after a second.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum number of members that one command checks.
const CHECKED_PORTS_MAX: usize = 32;

/// Checks the ports of up to [`CHECKED_PORTS_MAX`] subjects (the diagnosed members) concurrently, and adds the results
/// to their diagnoses.
///
/// An unreachable port counts as evidence only if this command runs on the agent's host. Other hosts may have no route
/// to the gossip network at all.
pub(super) fn check_ports(diagnoses: &mut [Diagnosis<'_>], is_agent_local: bool) {
    let (sender, receiver) = mpsc::channel();
    let addrs = diagnoses.iter().map(Diagnosis::port_check_addr).enumerate();
    let addrs = addrs.filter_map(|(index, addr)| Some((index, addr?)));
    for (index, addr) in addrs.take(CHECKED_PORTS_MAX) {
        let sender = sender.clone();
        let job = move || sender.send((index, addr, check_port(addr)));
        // Without a thread, the diagnosis rests on the reports alone.
        let _ = Builder::new().spawn(job);
    }
    drop(sender);
    for (index, addr, symptom) in receiver {
        if is_agent_local || symptom != Unreachable {
            diagnoses[index].add_port_check(addr, symptom);
        }
    }
}

/// Connects to the port of a member that is down, and classifies the result. The member's agent is presumed to be
/// stopped, so anything that accepts the connection counts as a foreign listener.
fn check_port(addr: SocketAddr) -> Symptom {
    match TcpStream::connect_timeout(&addr, CONNECT_TIMEOUT) {
        Ok(_) => ForeignListener,
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => ConnectionRefused,
        Err(_) => Unreachable,
    }
}

/// What [`check_port`] would have returned when the members observed `finding`, if the symptom determines that.
const fn implied_port_symptom(finding: &Finding) -> Option<Symptom> {
    match finding.symptom {
        ForeignListener | KeyMismatch | Rejected | Unresponsive => Some(ForeignListener),
        ConnectionRefused | Unreachable => Some(finding.symptom),
        _ => None,
    }
}

impl Diagnosis<'_> {
    /// Returns the subject's gossip address if the subject is down, and a check could add information: the latest
    /// symptom is either unconfirmed, or implies a state of the port that may have changed since.
    fn port_check_addr(&self) -> Option<SocketAddr> {
        let latest = self.findings.first()?;
        let can_refine = implied_port_symptom(latest).is_some() || latest.symptom == Unconfirmed;
        match find_member(self.members, &self.subject) {
            _ if !can_refine || !why::is_down(&self.subject, &self.reports) => None,
            Some(member) => (member.status == MemberStatus::Failed).then(|| member.socket_addr()),
            // The subject is not in the member list, but a reporter may remember its address from a snapshot.
            None => self.reports.iter().find_map(|report| report.addr),
        }
    }

    /// Adds the result of a port check to the timeline, and to the findings if it differs from what the members last
    /// observed.
    pub(super) fn add_port_check(&mut self, addr: SocketAddr, symptom: Symptom) {
        #[rustfmt::skip]
        let (outcome, causes): (_, &[_]) = match symptom {
            ForeignListener => ("connection accepted", &[AddressReused, UdpBlocked, WrongRemoteKey, RejoinPending]),
            ConnectionRefused => ("connection refused", &[AgentStopped, FirewallRejects]),
            _ => ("no response", &[HostDown, LinkDown, InboundBlocked]),
        };
        self.port_check = Some(format!(
            "this command tried a TCP connection to {addr}: {outcome}"
        ));
        let findings = &mut self.findings;
        findings.retain(|finding| finding.symptom != Unconfirmed);
        if findings.first().and_then(implied_port_symptom) != Some(symptom) {
            findings.insert(0, Finding::new(symptom, Span::NOW, causes));
        }
    }
}
