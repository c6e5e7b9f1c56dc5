//! Asks all members why one of them has failed, with the query of `serfling why`.
//!
//! An agent knows the cause only if it probed the member itself, and forgets it when it restarts.

use serde_json::json;

use super::response::Response;
use crate::cluster::Output;
use crate::cluster::why::{self, FailedAttempt, Report};
use crate::model::{QueryParams, ReservedName};

/// Keeps the latest failed attempt in the members' reports, so its size does not grow with them.
#[derive(Debug)]
pub(super) struct CauseCollector {
    subject: String,
    latest_attempt: Option<FailedAttempt>,
}

impl CauseCollector {
    pub(super) const fn new(subject: String) -> Self {
        Self {
            subject,
            latest_attempt: None,
        }
    }

    /// The query that asks for the reports.
    pub(super) fn query(&self) -> QueryParams {
        QueryParams {
            name: ReservedName::Ping.to_string(),
            payload: Some(why::encode_request(&self.subject)),
            ..QueryParams::default()
        }
    }

    pub(super) fn handle_output(&mut self, output: &Output) {
        if let Output::QueryResponse { from, payload, .. } = output {
            self.add_report(from, payload);
        }
    }

    fn add_report(&mut self, reporter: &str, payload: &[u8]) {
        let Some(report) = Report::decode(reporter, payload) else {
            return;
        };
        let Some(attempt) = why::latest_failed_attempt(&self.subject, report) else {
            return;
        };
        let latest = self.latest_attempt.as_ref();
        if latest.is_none_or(|latest| attempt.age < latest.age) {
            self.latest_attempt = Some(attempt);
        }
    }

    pub(super) fn finish(self) -> Response {
        let cause = self.latest_attempt.map(|attempt| attempt.text);
        Response::json(&json!({ "StatusWhy": cause }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::gossip::diagnostics::journal::TcpOutcome;
    use crate::cluster::why::testing::{SUBJECT, down, once, unacked};

    #[test]
    fn latest_attempt_of_any_member_is_the_cause() {
        let mut collector = CauseCollector::new(SUBJECT.to_owned());
        for report in [
            down("n1", [once(30, unacked(TcpOutcome::NoResponse))]),
            down("n2", [once(10, unacked(TcpOutcome::Refused))]),
            down("n3", [once(20, unacked(TcpOutcome::ConnectFailed))]),
            down("n4", []),
        ] {
            collector.add_report("reporter", &report.encode(1000));
        }
        collector.add_report("reporter", b"not a report");
        let cause = collector.latest_attempt.unwrap().text;
        assert_eq!(cause, "the node's host refused connections");
    }
}
