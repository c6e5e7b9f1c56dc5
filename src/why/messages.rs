//! The text of symptoms and causes, as lowercase clauses without a final period. "The node" is the subject.
//!
//! The log, `top` and the status page show a [`Finding`] on one line. `cli::why` adds advice and identifiers.

use std::fmt;

use super::cause::Cause;
use super::connectivity::ProbeStats;
use super::finding::{Finding, Symptom};
use super::report::LastRun;

/// Maximum number of names listed in a sentence.
const NAMES_MAX: usize = 8;
/// Names are untrusted input, so they are truncated to this many characters.
const NAME_CHARS_MAX: usize = 64;

/// Truncates a name for display.
pub(crate) fn truncate_name(name: &str) -> String {
    let mut chars = name.chars();
    let mut prefix: String = chars.by_ref().take(NAME_CHARS_MAX).collect();
    prefix.extend(chars.next().map(|_| '…'));
    prefix
}

/// Formats names as "a, b and c", or as "a, b, … and 5 more".
pub(crate) fn format_names(names: &[String]) -> String {
    let mut items: Vec<String> = names
        .iter()
        .take(NAMES_MAX)
        .map(|name| truncate_name(name))
        .collect();
    if names.len() > NAMES_MAX {
        items.push(format!("{} more", names.len() - NAMES_MAX));
    }
    match &items[..] {
        [] => "some members".to_owned(),
        [only] => only.clone(),
        [leading @ .., last] => format!("{} and {last}", leading.join(", ")),
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.symptom.fmt(f)?;
        for (index, cause) in self.candidates.iter().enumerate() {
            let separator = if index == 0 { ": " } else { ", or " };
            write!(f, "{separator}{cause}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Symptom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Left => f.write_str("the node left gracefully: its agent was told to leave or shut down"),
            Self::Removed(None) => f.write_str("the node was removed with force-leave"),
            Self::Removed(Some(member)) => {
                write!(f, "the node was removed with force-leave on {}", truncate_name(member))
            }
            Self::AddressChanged(old, new) => write!(f, "the node's address changed from {old} to {new}"),
            Self::NameConflict(first, second) => {
                write!(f, "two agents are using this node name, at {first} and {second}")
            }
            Self::AddressInUse(member) => {
                write!(f, "packets sent to the node's address arrive at the member {}", truncate_name(member))
            }
            Self::Restarted { last_run, rebooted } => f.write_str(match (rebooted, last_run) {
                (false, LastRun::Unknown) => "the agent restarted while its host stayed up",
                (false, LastRun::CleanShutdown) => "the agent restarted after a clean shutdown",
                (false, LastRun::Killed) => "the agent restarted after it crashed or was killed",
                (true, LastRun::Unknown) => "the host rebooted",
                (true, LastRun::CleanShutdown) => "the host rebooted after a clean shutdown",
                (true, LastRun::Killed) => {
                    "the host rebooted without a clean shutdown: it lost power, crashed or was reset"
                }
            }),
            Self::Stalled { peers, millis } => {
                match &peers[..] {
                    [] => f.write_str("the agent")?,
                    _ => write!(f, "other members ({})", format_names(peers))?,
                }
                write!(f, " stalled for up to {:.1} s", f64::from(*millis) / 1000.0)
            }
            Self::NoPeers => f.write_str("the node does not know any other members"),
            Self::Isolated { reporters, receives_pings } => {
                write!(f, "no member is responding to {}", format_names(reporters))?;
                if *receives_pings {
                    f.write_str(", although their pings still arrive, so only outgoing packets are lost")?;
                }
                Ok(())
            }
            Self::PeersFailing(observers) => write!(
                f,
                "no other responding member had trouble reaching the node, but {} had trouble reaching most members",
                format_names(observers)
            ),
            Self::KeyMismatch => f.write_str("traffic was rejected because the encryption keys or gossip labels differ"),
            Self::Rejected => f.write_str("the node's agent is rejecting other members"),
            Self::OneWay { source, advertised } if source == advertised => {
                write!(f, "the node is running and sends packets, but packets sent to it at {advertised} are lost")
            }
            Self::OneWay { source, advertised } => write!(
                f,
                "the node is running at {source}, but cannot be reached and is still listed at {advertised}"
            ),
            Self::ConnectionRefused => f.write_str("the host was up but refused connections"),
            Self::ForeignListener => {
                f.write_str("something accepts connections at the node's address, but does not respond as the node")
            }
            Self::Unresponsive => f.write_str("the host accepted connections, but the agent did not respond"),
            Self::Unreachable => f.write_str("the node was unreachable over both UDP and TCP"),
            Self::Degraded(stats) => stats.fmt(f),
            Self::Unconfirmed(Some(accuser)) => {
                write!(f, "reported by {}; the cause is unknown", truncate_name(accuser))
            }
            Self::Unconfirmed(None) => f.write_str("the cause is unknown"),
        }
    }
}

impl fmt::Display for ProbeStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let observers = format_names(&self.observers);
        if self.is_intermittent {
            write!(
                f,
                "the node was repeatedly unreachable from {observers}, and responded in between"
            )?;
        } else {
            write!(f, "connectivity from {observers} to the node was degraded")?;
        }
        let counters = [
            (self.unacked, "probe", "got no response"),
            (self.tcp_only, "probe", "succeeded only over TCP"),
            (
                self.relayed,
                "probe",
                "succeeded only through other members",
            ),
            (self.late, "probe", "got a late response"),
            (self.connect_failures, "TCP connection", "failed"),
            (self.stalled_streams, "TCP transfer", "stalled"),
        ];
        let mut details: Vec<String> = counters
            .into_iter()
            .filter(|(count, ..)| *count > 0)
            .map(|(count, noun, result)| {
                let plural = if count == 1 { "" } else { "s" };
                format!("{count} {noun}{plural} {result}")
            })
            .collect();
        if self.is_one_directional && !self.is_intermittent {
            details.push("packets from the node still arrive".to_owned());
        }
        write!(f, " ({})", details.join(", "))
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::AgentStopped => "the agent stopped or crashed",
            #[cfg(feature = "cli")]
            Self::RejoinPending => "the agent is back and has not rejoined yet",
            Self::Suspended => "the process or its host was suspended",
            Self::Overloaded => "the agent was hung or starved of CPU",
            Self::HostDown => "the host was down or suspended",
            Self::PeersDown => "the other members were all down or suspended at the same time",
            Self::WrongKey(members) if members.is_empty() => {
                "the remote agent has the wrong encryption key or label"
            }
            Self::WrongKey(members) => {
                return write!(
                    f,
                    "the encryption key or label is wrong locally, on {}",
                    format_names(members)
                );
            }
            Self::WrongAdvertiseAddress => "the node advertises the wrong address",
            Self::AddressReused => {
                "the address or port now belongs to another node, cluster or service"
            }
            Self::DuplicateAddress => "another host is using the same address",
            Self::LinkDown => "the host was cut off from the network",
            Self::LinkFlapping => "the host's network link keeps going down and coming back",
            Self::Partition => "the network was partitioned",
            Self::ObserverNetwork(observers) => {
                return write!(
                    f,
                    "the network was down or unreliable at {}",
                    format_names(observers)
                );
            }
            Self::FirewallRejects => "a firewall is rejecting connections",
            Self::InboundBlocked => "a firewall blocks inbound traffic to the node's gossip port",
            Self::UdpBlocked => "UDP is blocked",
            Self::TcpBlocked => "TCP is blocked",
            Self::BrokenPath => "the direct path between these hosts is blocked",
            Self::LargePacketsDropped => "large packets are dropped along the path",
            Self::PacketLoss => "there is random packet loss",
            Self::HighLatency => "the host or the network path is slow",
        })
    }
}
