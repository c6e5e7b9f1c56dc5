//! Test builders for reports. The subject (the member in question) is `db`. All ages are in
//! seconds.

use super::{Record, Report};
use crate::cluster::gossip::diagnostics::observations::{
    AckPath, DegradedProbe, Observation, TcpOutcome,
};
use crate::model::MemberStatus;

pub(crate) const SUBJECT: &str = "db";

/// An observation that occurred once.
pub(crate) fn once(secs_ago: u64, observation: Observation) -> Record {
    Record {
        first_age: secs_ago * 1000,
        last_age: secs_ago * 1000,
        count: 1,
        observation,
    }
}

/// A probe that got no direct ack in time, with `n2` as the relay for the indirect probe.
fn probe(ack: AckPath, tcp: TcpOutcome) -> Observation {
    Observation::DegradedProbe(Box::new(DegradedProbe {
        ack,
        tcp,
        relays: vec!["n2".into()],
        packet_bytes: 80,
    }))
}

/// A probe that was never acked.
pub(crate) fn unacked(tcp: TcpOutcome) -> Observation {
    probe(AckPath::None, tcp)
}

/// A probe that was acked on a fallback path or late.
pub(crate) fn acked(ack: AckPath) -> Observation {
    probe(ack, TcpOutcome::Acked)
}

/// The subject was declared failed by `n1`.
pub(crate) fn failed() -> Observation {
    Observation::Failed(Some("n1".into()))
}

/// The report of a healthy, long-running member that lists the subject as alive.
pub(crate) fn alive(reporter: &str, records: impl Into<Vec<Record>>) -> Report {
    Report {
        reporter: reporter.to_owned(),
        status: Some(MemberStatus::Alive),
        uptime: 1_000_000_000,
        records: records.into(),
        ..Report::default()
    }
}

/// Like [`alive`], but the reporter lists the subject as failed.
pub(crate) fn down(reporter: &str, records: impl Into<Vec<Record>>) -> Report {
    Report {
        status: Some(MemberStatus::Failed),
        ..alive(reporter, records)
    }
}
