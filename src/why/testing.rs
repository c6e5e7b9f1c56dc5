//! Test builders for diagnostic reports. The subject (the member being diagnosed) is `db` at `addr(4)`, in a cluster of
//! five. All ages are in seconds.

use std::net::SocketAddr;

use super::{AgentState, Record, Report};
use crate::gossip::diagnostics::journal::{AckPath, DegradedProbe, Observation, TcpOutcome};
use crate::model::MemberStatus;

pub(crate) const SUBJECT: &str = "db";

/// The gossip address of host number `octet`.
pub(crate) fn addr(octet: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, octet], 7946))
}

/// An observation that occurred once.
pub(crate) fn once(secs_ago: u32, observation: Observation) -> Record {
    repeated(1, secs_ago, secs_ago, observation)
}

/// An observation that occurred `count` times.
pub(crate) fn repeated(
    count: u32,
    first_secs_ago: u32,
    last_secs_ago: u32,
    observation: Observation,
) -> Record {
    Record {
        first_age: first_secs_ago * 1000,
        last_age: last_secs_ago * 1000,
        count,
        observation,
    }
}

/// A probe that got no direct ack in time, with `n2` as the relay for the indirect probe.
pub(crate) fn probe(ack: AckPath, tcp: TcpOutcome, packet_bytes: u32) -> Observation {
    Observation::DegradedProbe(Box::new(DegradedProbe {
        ack,
        tcp,
        relays: vec!["n2".into()],
        packet_bytes,
    }))
}

/// A probe that was never acked. Its 80-byte ping is too small to suggest an MTU problem.
pub(crate) fn unacked(tcp: TcpOutcome) -> Observation {
    probe(AckPath::None, tcp, 80)
}

/// A probe that was acked on a fallback path or late.
pub(crate) fn acked(ack: AckPath) -> Observation {
    probe(ack, TcpOutcome::Acked, 80)
}

/// The subject was declared failed by `n1`.
pub(crate) fn failed() -> Observation {
    Observation::Failed(Some("n1".into()))
}

/// The report of a healthy, long-running member that lists the subject as alive.
pub(crate) fn alive(reporter: &str, records: impl Into<Vec<Record>>) -> Report {
    Report {
        reporter: reporter.to_owned(),
        subject: SUBJECT.to_owned(),
        status: MemberStatus::Alive,
        addr: Some(addr(4)),
        peer_count: 3,
        agent: AgentState {
            uptime: 1_000_000_000,
            live_count: 3,
            ..AgentState::default()
        },
        records: records.into(),
        ..Report::default()
    }
}

/// Like [`alive`], but the reporter lists the subject as failed.
pub(crate) fn down(reporter: &str, records: impl Into<Vec<Record>>) -> Report {
    Report {
        status: MemberStatus::Failed,
        ..alive(reporter, records)
    }
}

/// Builder methods that describe the condition of the reporter.
impl Report {
    /// The reporter had trouble reaching this many of its three other peers.
    pub(crate) const fn with_degraded_peers(mut self, count: u32) -> Self {
        self.degraded_peer_count = count;
        self
    }

    /// The reporter has no live peers, and has lost this many.
    pub(crate) const fn with_all_peers_lost(mut self, lost_count: u32) -> Self {
        self.agent.live_count = 0;
        self.agent.lost_count = lost_count;
        self
    }

    /// Sets the uptimes of the reporter's agent and host.
    pub(crate) const fn with_uptime(mut self, agent_secs: u32, host_secs: u32) -> Self {
        self.agent.uptime = agent_secs * 1000;
        self.agent.host_uptime = Some(host_secs * 1000);
        self
    }

    /// The reporter stalled for 15 seconds, until `secs_ago` seconds ago.
    pub(crate) fn with_stall(mut self, secs_ago: u32) -> Self {
        self.agent.stall = Some(once(secs_ago, Observation::Stalled(15_000)));
        self
    }
}
