//! User-facing text for each [`Verdict`]: a description, troubleshooting advice, and a stable identifier for JSON output.

use std::fmt;

use super::causes::{Verdict, Witness};
use crate::why::LastRun;

/// Maximum number of names listed in a sentence.
pub(crate) const NAMES_MAX: usize = 8;
/// Names are untrusted input, so they are truncated to this many characters.
const NAME_CHARS_MAX: usize = 64;

/// Truncates a name for display.
pub(crate) fn short(name: &str) -> String {
    let mut chars = name.chars();
    let mut start: String = chars.by_ref().take(NAME_CHARS_MAX).collect();
    if chars.next().is_some() {
        start.push('…');
    }
    start
}

/// Formats up to `max` names as "a, b and c".
pub(crate) fn list(names: &[String], max: usize) -> String {
    let more = names.len().saturating_sub(max);
    let mut shown: Vec<String> = names.iter().take(max).map(|name| short(name)).collect();
    if more > 0 {
        shown.push(format!("{more} more"));
    }
    match &shown[..] {
        [] => "some members".to_owned(),
        [one] => one.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

fn seconds(millis: u32) -> String {
    format!("{:.1} s", f64::from(millis) / 1000.0)
}

/// A lowercase clause without a final period. "The node" is the member being diagnosed.
impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Healthy => f.write_str("no responding member has recorded a problem with the node"),
            Self::Left => f.write_str("the node left gracefully: its agent was told to leave or shut down"),
            Self::Removed(Some(by)) => write!(f, "the node was removed with force-leave on {}", short(by)),
            Self::Removed(None) => f.write_str("the node was removed with force-leave"),
            Self::AddressChanged(from, to) => write!(f, "the node's address changed from {from} to {to}"),
            Self::NameConflict(one, other) => {
                write!(f, "two agents are using this node name, at {one} and {other}")
            }
            Self::AddressReused(by) => write!(f, "the node's address now belongs to {}", short(by)),
            Self::AddressConflict(by) => write!(
                f,
                "{} is using the same address, so packets reach either of the two nodes",
                short(by)
            ),
            Self::AddressMismatch(ip) => write!(
                f,
                "the node is running, but its packets come from {ip} instead of its advertised address"
            ),
            Self::InboundBlocked => f.write_str("the node is still sending packets, but packets sent to it are lost"),
            Self::KeyMismatch => {
                f.write_str("the agent at the node's address uses a different encryption key or gossip label")
            }
            Self::RejectsPeers => f.write_str("the node's agent is rejecting other members"),
            Self::AgentStopped => f.write_str(
                "the host was up but refused connections: the agent stopped or crashed, or a firewall is rejecting them",
            ),
            Self::Restarted(last) => {
                f.write_str("the agent restarted ")?;
                f.write_str(match last {
                    LastRun::Unknown => "while its host stayed up",
                    LastRun::Ended => "after a clean shutdown",
                    LastRun::Killed => "after it crashed or was killed",
                })
            }
            Self::Rebooted(last) => {
                f.write_str("the host rebooted")?;
                f.write_str(match last {
                    LastRun::Unknown => "",
                    LastRun::Ended => " after a clean shutdown",
                    LastRun::Killed => " without a clean shutdown: it lost power, crashed or was reset",
                })
            }
            Self::ForeignService => f.write_str("a different service or node responded at the node's address"),
            Self::Unresponsive => f.write_str(
                "the host accepted connections but the agent did not respond: the agent was suspended, hung or starved of CPU, or another process is using its port",
            ),
            Self::Unreachable { together, own } => {
                f.write_str("the node was unreachable over both UDP and TCP: ")?;
                f.write_str(match own {
                    Witness::Silent => "its host was down, suspended or disconnected from the network",
                    Witness::OneOfTwo => {
                        "its host was down or suspended, or the network between the two nodes failed"
                    }
                    Witness::OneOfSeveral => "its host was down or suspended, or the network was partitioned",
                    Witness::Ran => "its host was suspended or disconnected from the network",
                    Witness::Unanswered => "the agent kept running, but its network connection was down",
                })?;
                match together {
                    0 => Ok(()),
                    1 => f.write_str("; one other member was unreachable at the same time"),
                    more => write!(f, "; {more} other members were unreachable at the same time"),
                }
            }
            Self::NoPeers => f.write_str("the node does not know any other members"),
            Self::MostlyIsolated(who) => write!(
                f,
                "{} could reach almost no other members: either the network failed there, or most members were down",
                list(who, NAMES_MAX)
            ),
            Self::Isolated(who, false) => write!(
                f,
                "no member is responding to {}: either the network has failed there, or all other members are down",
                list(who, NAMES_MAX)
            ),
            Self::Isolated(who, true) => write!(
                f,
                "{} can receive packets, but outgoing packets are lost",
                list(who, NAMES_MAX)
            ),
            Self::FaultyObserver(who, true) => write!(
                f,
                "the problem lies with {}, which stalled at the time; no other member had trouble reaching the node",
                list(who, NAMES_MAX)
            ),
            Self::FaultyObserver(who, false) => write!(
                f,
                "the problem lies with {}, which also had trouble reaching most other members; no other member had trouble reaching the node",
                list(who, NAMES_MAX)
            ),
            Self::Stalled(millis) => write!(
                f,
                "the agent stalled for up to {}: the host or process was suspended, or the CPU was overloaded",
                seconds(*millis)
            ),
            Self::UdpBlocked(hears) => {
                f.write_str("only TCP works: ")?;
                f.write_str(match hears {
                    Some(true) => "UDP packets sent to the node are lost",
                    // Behind NAT, the node's packets may arrive from a different address.
                    Some(false) | None => "UDP packets are lost",
                })
            }
            Self::RepliesOnly => f.write_str(
                "the node receives only replies to its own traffic, which suggests a stateful firewall that blocks inbound connections",
            ),
            Self::TcpBlocked => f.write_str("only UDP works: TCP connections to the node fail"),
            Self::LargePacketsDropped => f.write_str("small packets reach the node, but large packets are lost"),
            Self::PacketLoss => f.write_str("there is packet loss to or from the node"),
            Self::HighLatency => f.write_str("the node responds late: its host or the network path is slow"),
            Self::BrokenPath(with, hears) => {
                let with = list(with, NAMES_MAX);
                match hears {
                    Some(true) => write!(f, "packets from {with} to the node are lost")?,
                    Some(false) | None => write!(f, "packets between the node and {with} are lost")?,
                }
                f.write_str(", but indirect probes through other members succeed")
            }
            Self::Unconfirmed(from) => write!(f, "reported by {}; the cause is unknown", short(from)),
            Self::Either(causes) => {
                for (place, cause) in causes.iter().enumerate() {
                    f.write_str(if place == 0 { "either " } else { "; or " })?;
                    cause.fmt(f)?;
                }
                Ok(())
            }
            Self::PeersFailing => f.write_str(
                "the node had trouble reaching most other members, but no responding member had trouble reaching it",
            ),
            Self::TooEarly => f.write_str("packets sent to the node were lost, but there is not enough evidence yet"),
            Self::ConnectionsRefused => f.write_str(
                "the agent was running, but connections were refused by a firewall or by another host with the same address",
            ),
            Self::Inconclusive => f.write_str("the cause is unknown"),
        }
    }
}

impl Verdict {
    /// Removes the details that differ between members that failed together.
    pub(crate) fn of_group(&self) -> Self {
        match self {
            Self::Unreachable { .. } => Self::Unreachable {
                together: 0,
                own: Witness::OneOfSeveral,
            },
            other => other.clone(),
        }
    }

    /// The value of `cause` in JSON output.
    pub(crate) const fn name(&self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Left => "left",
            Self::Removed(_) => "removed",
            Self::AddressChanged(..) => "address-changed",
            Self::NameConflict(..) => "name-conflict",
            Self::AddressReused(_) => "address-reused",
            Self::AddressConflict(_) => "address-conflict",
            Self::AddressMismatch(_) => "address-mismatch",
            Self::InboundBlocked => "inbound-blocked",
            Self::KeyMismatch => "key-mismatch",
            Self::RejectsPeers => "agent-rejects-peers",
            Self::AgentStopped | Self::Restarted(_) => "agent-stopped",
            Self::Rebooted(_) => "host-rebooted",
            Self::ForeignService => "foreign-service",
            Self::Unresponsive => "agent-unresponsive",
            Self::Unreachable { .. } => "unreachable",
            Self::NoPeers => "no-peers",
            Self::MostlyIsolated(_) | Self::Isolated(..) => "isolated",
            Self::FaultyObserver(..) => "faulty-observer",
            Self::Stalled(_) => "stalled",
            Self::UdpBlocked(_) => "udp-blocked",
            Self::RepliesOnly => "replies-only",
            Self::TcpBlocked => "tcp-blocked",
            Self::LargePacketsDropped => "large-packets-dropped",
            Self::PacketLoss => "packet-loss",
            Self::HighLatency => "high-latency",
            Self::BrokenPath(..) => "broken-path",
            Self::Unconfirmed(_) => "unconfirmed",
            Self::ConnectionsRefused => "connections-refused",
            Self::Either(_) | Self::TooEarly | Self::PeersFailing | Self::Inconclusive => {
                "inconclusive"
            }
        }
    }

    /// Troubleshooting advice, phrased to follow the word "Check".
    pub(crate) fn advice(&self) -> Option<&'static str> {
        Some(match self {
            Self::Healthy | Self::AddressChanged(..) => return None,
            Self::Left => "the agent's log, the service manager and the shell history on that host",
            Self::Removed(_) => "whether the removal was intended; if not, restart the agent",
            Self::NameConflict(..) => "that each agent has a unique name (-node)",
            Self::AddressReused(_) | Self::AddressConflict(_) => {
                "that each host has a unique address"
            }
            Self::AddressMismatch(_) => {
                "for NAT, and that -advertise matches the address that other nodes see"
            }
            Self::InboundBlocked | Self::RepliesOnly => {
                "that the host's firewall allows inbound UDP and TCP on the gossip port"
            }
            Self::KeyMismatch => {
                "the agent's encrypt_key, keyring_file and gossip_label; `{program} keys -list` shows the cluster's keys"
            }
            Self::RejectsPeers => "the agent's gossip_allowed_cidrs and its log",
            Self::AgentStopped => {
                "the end of the agent's log, and the system log for an out-of-memory kill"
            }
            Self::Restarted(_) => "the agent's log, and the system log for an out-of-memory kill",
            Self::Rebooted(LastRun::Ended) => "who rebooted the host and why (`last -x`)",
            Self::Rebooted(_) => {
                "the host's power supply, and the system log from before the reboot"
            }
            Self::ForeignService => "whether the address was reassigned to another host or service",
            Self::Unresponsive => {
                "the host's load, memory and disks, and whether the process is suspended"
            }
            Self::Unreachable {
                own: Witness::Unanswered,
                ..
            } => "the host's network link and address, and any firewalls along the path",
            Self::Unreachable { .. } => {
                "the host's power, network link and address, and any firewalls along the path"
            }
            Self::NoPeers => {
                "that -join or -retry-join points to a running member, and that both use the same encryption key"
            }
            Self::MostlyIsolated(_) | Self::Isolated(..) | Self::FaultyObserver(..) => {
                "the network and load on the hosts listed above"
            }
            Self::Stalled(_) => {
                "the host's load and, on a virtual machine, whether it was snapshotted, migrated or suspended"
            }
            Self::UdpBlocked(_) => {
                "that firewalls and security groups allow UDP on the gossip port"
            }
            Self::TcpBlocked => "that firewalls and security groups allow TCP on the gossip port",
            Self::LargePacketsDropped => {
                "the MTU of tunnels and interfaces along the path, and for firewalls that drop fragments or ICMP"
            }
            Self::PacketLoss => {
                "for faulty cables, weak wireless links and congestion along the path"
            }
            Self::HighLatency => "the host's load and the network latency",
            Self::BrokenPath(..) => "firewalls and routes between these hosts, in both directions",
            Self::Unconfirmed(_) => "the log of that member",
            Self::PeersFailing => {
                "the other members; `{program} why` diagnoses those that have failed"
            }
            Self::TooEarly => "again in ten seconds",
            Self::ConnectionsRefused => {
                "the host's firewall, and whether another host has the same address"
            }
            Self::Either(causes) => return causes.iter().find_map(Self::advice),
            Self::Inconclusive => "the agent's log, and try again in a few seconds",
        })
    }
}
