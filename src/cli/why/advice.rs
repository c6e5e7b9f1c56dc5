//! Troubleshooting advice for the symptoms and causes that `why` reports, and their stable identifiers in JSON output.
//! `docs/operating.md` lists the identifiers.
//!
//! The caller prints each piece of advice after the word "Check", as in "Check the host's power and console."

use crate::why::{Cause, Finding, LastRun, Symptom};

/// Returns the stable identifier of a finding, which JSON output reports as `cause`.
pub(super) fn finding_id(finding: &Finding) -> &'static str {
    match (&finding.symptom, &finding.candidates[..]) {
        // Stalls are matched first, so they keep their identifiers even if the finding is tentative.
        (Symptom::Stalled { peers, .. }, _) if peers.is_empty() => "stalled",
        (Symptom::Stalled { .. }, _) => "peers-stalled",
        _ if finding.is_tentative => "inconclusive",
        (Symptom::Left, _) => "left",
        (Symptom::Removed(_), _) => "removed",
        (Symptom::AddressChanged(..), _) => "address-changed",
        (Symptom::NameConflict(..), _) => "name-conflict",
        (Symptom::Restarted { rebooted: true, .. }, _) => "host-rebooted",
        (Symptom::Restarted { .. }, _) => "agent-stopped",
        (Symptom::NoPeers, _) => "no-peers",
        (Symptom::Isolated { .. }, _) => "isolated",
        (Symptom::PeersFailing(_), _) => "faulty-observer",
        (Symptom::KeyMismatch, _) => "key-mismatch",
        (Symptom::Rejected, _) => "agent-rejects-peers",
        (Symptom::ForeignListener, _) => "foreign-service",
        (Symptom::Unresponsive, _) => "agent-unresponsive",
        (Symptom::Unreachable, _) => "unreachable",
        (Symptom::Unconfirmed(_), _) => "unconfirmed",
        (Symptom::Degraded(_), [only]) => cause_id(only),
        (Symptom::Degraded(_), _) => "degraded",
        (
            Symptom::AddressInUse(_) | Symptom::OneWay { .. } | Symptom::ConnectionRefused,
            causes,
        ) => causes.first().map_or("inconclusive", cause_id),
    }
}

/// Returns the stable identifier of a possible cause, which JSON output reports as the candidate's `cause`.
pub(super) const fn cause_id(cause: &Cause) -> &'static str {
    match cause {
        Cause::AgentStopped => "agent-stopped",
        Cause::RejoinPending => "rejoin-pending",
        Cause::Suspended => "suspended",
        Cause::Overloaded => "overloaded",
        Cause::HostDown => "host-down",
        Cause::PeersDown => "peers-down",
        Cause::WrongKey(members) if members.is_empty() => "remote-key",
        Cause::WrongKey(_) => "local-key",
        Cause::WrongAdvertiseAddress => "address-mismatch",
        Cause::AddressReused => "address-reused",
        Cause::DuplicateAddress => "address-conflict",
        Cause::LinkDown => "link-down",
        Cause::LinkFlapping => "link-flapping",
        Cause::Partition => "partition",
        Cause::ObserverNetwork(_) => "observer-network",
        Cause::FirewallRejects => "connections-refused",
        Cause::InboundBlocked => "inbound-blocked",
        Cause::UdpBlocked => "udp-blocked",
        Cause::TcpBlocked => "tcp-blocked",
        Cause::BrokenPath => "broken-path",
        Cause::LargePacketsDropped => "large-packets-dropped",
        Cause::PacketLoss => "packet-loss",
        Cause::HighLatency => "high-latency",
    }
}

/// Returns advice that applies to the finding as a whole. Most findings with candidate causes have none, because each
/// cause has its own advice.
pub(super) const fn finding_advice(finding: &Finding) -> Option<&'static str> {
    Some(match finding.symptom {
        Symptom::Degraded(_) if finding.is_tentative => {
            "again in ten seconds, because there are too few results to show a pattern"
        }
        Symptom::Left => "the agent's log, the service manager and the shell history on that host",
        Symptom::Removed(_) => "whether the removal was intended; if not, restart the agent",
        Symptom::NameConflict(..) => "that each agent has a unique name (-node)",
        Symptom::Restarted {
            rebooted: false, ..
        } => "the agent's log, and the system log for an out-of-memory kill",
        Symptom::Restarted {
            last_run: LastRun::CleanShutdown,
            ..
        } => "who rebooted the host and why (`last -x`)",
        Symptom::Restarted { .. } => {
            "the host's power supply, and the system log from before the reboot"
        }
        Symptom::NoPeers => {
            "that -join or -retry-join points to a running member, and that both use the same encryption key"
        }
        Symptom::Rejected => "the agent's gossip_allowed_cidrs and its log",
        Symptom::Unconfirmed(Some(_)) => "the log of that member",
        Symptom::Unconfirmed(None) => "the agent's log, and try again in a few seconds",
        _ => return None,
    })
}

/// Returns advice on how to confirm or rule out a cause.
pub(super) const fn cause_advice(cause: &Cause) -> &'static str {
    match cause {
        Cause::AgentStopped => {
            "the end of the agent's log, and the system log for an out-of-memory kill"
        }
        Cause::RejoinPending => "its log, or run `{program} join` with its address",
        Cause::Suspended => {
            "whether the process was stopped, or its virtual machine was paused, snapshotted or migrated"
        }
        Cause::Overloaded => "the host's load, memory and disks",
        Cause::HostDown => "the host's power and console",
        Cause::PeersDown => "what their hosts share, such as power or a hypervisor",
        Cause::WrongKey(_) => {
            "encrypt_key, keyring_file and gossip_label there; `{program} keys -list` on a healthy member shows the cluster's keys"
        }
        Cause::WrongAdvertiseAddress => {
            "for NAT, and that -advertise matches the address that other nodes see"
        }
        Cause::AddressReused => "which host has the address, and which process listens on the port",
        Cause::DuplicateAddress => "that each host has a unique address",
        Cause::LinkDown => "its cable, link and address, and any firewalls along the path",
        Cause::LinkFlapping => "the cable, the switch port and the kernel log for link changes",
        Cause::Partition => "the switches, routes and firewalls between the groups of hosts",
        Cause::ObserverNetwork(_) => "the network link, firewall and load there",
        Cause::FirewallRejects => "the host's firewall for a reject rule",
        Cause::InboundBlocked => "that the host's firewall allows inbound UDP and TCP on that port",
        Cause::UdpBlocked => {
            "that firewalls and security groups at both ends allow UDP on the gossip port"
        }
        Cause::TcpBlocked => {
            "that firewalls and security groups at both ends allow TCP on the gossip port"
        }
        Cause::BrokenPath => "firewalls and routes between these hosts, in both directions",
        Cause::LargePacketsDropped => {
            "the MTU of tunnels and interfaces, and for firewalls that drop fragments or ICMP"
        }
        Cause::PacketLoss => "for congestion, weak wireless links and interface errors",
        Cause::HighLatency => "the host's load and the network latency",
    }
}
