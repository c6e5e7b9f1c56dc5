//! Asks all members why one of them has failed, with the query of `serfling why`.
//!
//! An agent knows the cause only if it probed the member itself, and forgets it when it restarts.
//! What the other members report is kept in [`ReportedCauses`], so that they are asked only once.

use std::collections::VecDeque;
use std::time::Instant;

use serde_json::json;

use super::response::Response;
use crate::cluster::Output;
use crate::cluster::serf::Serf;
use crate::cluster::why::{self, FailedAttempt, Report};
use crate::model::{MemberStatus, QueryParams, ReservedName};

/// Maximum number of reported causes that are kept. The status page asks about a dozen members.
const REPORTED_CAUSES_MAX: usize = 64;

/// One failure of one member.
#[derive(Debug)]
struct Failure {
    member: String,
    /// Tells the failure from a later one.
    at: Instant,
}

/// The causes that the members have most recently reported, oldest first.
#[derive(Debug, Default)]
pub(super) struct ReportedCauses(VecDeque<(Failure, String)>);

impl ReportedCauses {
    /// The cause of the failure of `member` at the time `at`.
    pub(super) fn get(&self, member: &str, at: Instant) -> Option<&str> {
        let mut causes = self.0.iter();
        let (_, cause) = causes.find(|(known, _)| known.at == at && known.member == member)?;
        Some(cause)
    }

    fn insert(&mut self, failure: Failure, cause: String) {
        self.0.retain(|(known, _)| known.member != failure.member);
        if self.0.len() == REPORTED_CAUSES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((failure, cause));
    }
}

/// Keeps the latest failed attempt in the members' reports, so its size does not grow with them.
#[derive(Debug)]
pub(super) struct CauseCollector {
    failure: Failure,
    latest_attempt: Option<FailedAttempt>,
    /// The cause if another member has the address, which explains any failed attempt.
    taken_address: Option<String>,
    /// How many of the live members that run serfling have not responded yet.
    awaited_count: usize,
}

impl CauseCollector {
    /// Returns `None` unless `subject` is a failed member.
    pub(super) fn new(cluster: &Serf, subject: &str) -> Option<Self> {
        let members = cluster.gossip().members();
        if members.get(subject)?.status != MemberStatus::Failed {
            return None;
        }
        Some(Self {
            failure: Failure {
                member: subject.to_owned(),
                at: members.last_status_change(subject)?.at,
            },
            latest_attempt: None,
            taken_address: why::describe_taken_address(members, subject),
            awaited_count: members.live_count() - members.serf_agent_count(),
        })
    }

    /// Whether all members have responded that can, so that the query's timeout need not pass.
    pub(super) const fn is_complete(&self) -> bool {
        self.awaited_count == 0
    }

    /// The query that asks for the reports.
    pub(super) fn query(&self) -> QueryParams {
        QueryParams {
            name: ReservedName::Ping.to_string(),
            payload: Some(why::encode_request(&self.failure.member)),
            ..QueryParams::default()
        }
    }

    pub(super) fn handle_output(&mut self, output: &Output) {
        if let Output::QueryResponse { from, payload, .. } = output {
            self.awaited_count = self.awaited_count.saturating_sub(1);
            self.add_report(from, payload);
        }
    }

    fn add_report(&mut self, reporter: &str, payload: &[u8]) {
        let Some(report) = Report::decode(reporter, payload) else {
            return;
        };
        let Some(attempt) = why::latest_failed_attempt(&self.failure.member, report) else {
            return;
        };
        let latest = self.latest_attempt.as_ref();
        if latest.is_none_or(|latest| attempt.age < latest.age) {
            self.latest_attempt = Some(attempt);
        }
    }

    pub(super) fn finish(self, reported_causes: &mut ReportedCauses) -> Response {
        let attempt = self.latest_attempt.map(|attempt| attempt.text);
        let cause = self.taken_address.or(attempt);
        if let Some(cause) = &cause {
            reported_causes.insert(self.failure, cause.clone());
        }
        Response::json(&json!({ "StatusWhy": cause }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::gossip::diagnostics::observations::TcpOutcome;
    use crate::cluster::why::testing::{SUBJECT, down, once, unacked};

    #[test]
    fn latest_attempt_of_any_member_is_the_cause() {
        let failed_at = Instant::now();
        let mut collector = CauseCollector {
            failure: Failure {
                member: SUBJECT.to_owned(),
                at: failed_at,
            },
            latest_attempt: None,
            taken_address: None,
            awaited_count: 4,
        };
        for report in [
            down("n1", [once(30, unacked(TcpOutcome::NoResponse))]),
            down("n2", [once(10, unacked(TcpOutcome::Refused))]),
            down("n3", [once(20, unacked(TcpOutcome::ConnectFailed))]),
            down("n4", []),
        ] {
            collector.add_report("reporter", &report.encode(1000));
        }
        collector.add_report("reporter", b"not a report");
        let mut causes = ReportedCauses::default();
        collector.finish(&mut causes);
        let cause = causes.get(SUBJECT, failed_at);
        assert_eq!(cause, Some("the node's host refused connections"));
        let later_failure_at = failed_at + std::time::Duration::from_secs(1);
        assert_eq!(causes.get(SUBJECT, later_failure_at), None);
    }
}
