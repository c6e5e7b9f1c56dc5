//! The extension records of queries and their responses. `docs/protocol.md` specifies them under "Query outcomes".

use super::{FLAG_ACK, QueryMessage, QueryResponseMessage};
use crate::gossip::codec::extension::{Extensions, RecordType, push_record};
use crate::model::{OutcomeStatus, QueryId, QueryOutcome};

/// The maximum length of a transmitted reason, in bytes.
const REASON_BYTES_MAX: usize = 128;
/// The flag that marks truncated output, in the second byte of an `Outcome` record.
const TRUNCATED: u8 = 1;

/// What the sender of a query wants to know about its handlers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reporting {
    /// Nothing: the sender is a Serf agent, which would count an outcome as a duplicate ack.
    None,
    /// Failures, on a best-effort basis. This is a plain query from a serfling agent.
    Failures,
    /// Every outcome. The sender retransmits until it has one.
    All,
}

impl<'a> QueryMessage<'a> {
    /// The extensions of a query that requests outcomes.
    pub const OUTCOME_REQUEST: Extensions<'a> =
        Extensions::new(&[RecordType::OutcomeRequest as u8, 0]);
    /// The extensions of a retransmission of that query.
    pub const RETRANSMISSION: Extensions<'a> = Extensions::new(&[
        RecordType::OutcomeRequest as u8,
        0,
        RecordType::OutcomePoll as u8,
        0,
    ]);
    /// The extensions of a ping that only polls for the outcome.
    pub const OUTCOME_POLL: Extensions<'a> = Extensions::new(&[RecordType::OutcomePoll as u8, 0]);

    /// Which outcomes the receiver must report.
    pub fn reporting(&self) -> Reporting {
        if self.extensions.get(RecordType::OutcomeRequest).is_some() {
            Reporting::All
        } else if self.extensions.is_present() {
            Reporting::Failures
        } else {
            Reporting::None
        }
    }

    /// Whether a receiver that already knows this query must repeat its last reply.
    pub fn is_poll(&self) -> bool {
        self.extensions.get(RecordType::OutcomePoll).is_some()
    }
}

impl QueryResponseMessage<'_> {
    /// Appends the message in which the node `from` reports its outcome of `query`.
    ///
    /// A status that only the sender of a query can infer is transmitted as a failure.
    pub fn encode_outcome(from: &str, query: QueryId, outcome: &QueryOutcome, out: &mut Vec<u8>) {
        let status = match outcome.status {
            OutcomeStatus::Ok => 0,
            OutcomeStatus::NoHandler => 2,
            _ => 1,
        };
        let start = outcome.output.len();
        let start = start.saturating_sub(QueryOutcome::OUTPUT_BYTES_MAX);
        let output = outcome.output.get(start..).unwrap_or_default();
        let truncated = outcome.truncated || start > 0;
        let flags = if truncated { TRUNCATED } else { 0 };

        let mut records = Vec::new();
        push_record(&mut records, RecordType::Outcome, &[status, flags]);
        if let Some(code) = outcome.exit_code {
            push_record(&mut records, RecordType::ExitCode, &[code]);
        }
        let end = outcome.reason.floor_char_boundary(REASON_BYTES_MAX);
        if let Some(reason @ [_, ..]) = outcome.reason.as_bytes().get(..end) {
            push_record(&mut records, RecordType::OutcomeReason, reason);
        }
        QueryResponseMessage {
            extensions: Extensions::new(&records),
            ..QueryResponseMessage::new(from, query, FLAG_ACK, output)
        }
        .encode(out);
    }

    /// The outcome that this message reports, if any. An unrecognized status is a failure.
    pub fn outcome(&self) -> Option<QueryOutcome> {
        let &[status, flags] = self.extensions.get(RecordType::Outcome)?.first_chunk()?;
        let status = match status {
            0 => OutcomeStatus::Ok,
            2 => OutcomeStatus::NoHandler,
            _ => OutcomeStatus::Failed,
        };
        let reason = self.extensions.get(RecordType::OutcomeReason);
        let reason = String::from_utf8_lossy(reason.unwrap_or_default());
        let exit_code = self.extensions.get(RecordType::ExitCode);
        let mut outcome = QueryOutcome::new(status, reason).with_output(self.payload);
        outcome.exit_code = exit_code.and_then(|value| value.first().copied());
        outcome.truncated |= flags & TRUNCATED != 0;
        Some(outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUERY: QueryId = QueryId { ltime: 9, id: 77 };

    /// Asserts that the specification contains `bytes` as a test vector.
    fn assert_specified(bytes: &[u8]) {
        let hex: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let specification = include_str!("../../../docs/protocol.md");
        let words: Vec<&str> = specification.split_whitespace().collect();
        let vector = format!("```text {} ```", hex.join(" "));
        assert!(words.join(" ").contains(&vector), "{vector}");
    }

    #[test]
    fn messages_match_the_test_vectors() {
        let mut bytes = Vec::new();
        QueryMessage {
            addr: [10, 0, 0, 1].into(),
            filters: Vec::new(),
            flags: FLAG_ACK,
            id: QUERY.id,
            ltime: QUERY.ltime,
            name: "deploy".into(),
            payload: b"v2",
            port: 7946,
            relay_factor: 0,
            source_node: "n1".into(),
            timeout: 1_000_000_000,
            extensions: QueryMessage::OUTCOME_REQUEST,
        }
        .encode(&mut bytes);
        assert_specified(&bytes);
        let query = QueryMessage::decode(&bytes).unwrap();
        assert_eq!(
            (query.reporting(), query.is_poll()),
            (Reporting::All, false)
        );

        let outcome = QueryOutcome::failed("exit status 2")
            .with_exit_code(2)
            .with_output(b"No space left");
        let mut bytes = Vec::new();
        QueryResponseMessage::encode_outcome("n2", QUERY, &outcome, &mut bytes);
        assert_specified(&bytes);
        let response = QueryResponseMessage::decode(&bytes).unwrap();
        assert_eq!(response.outcome(), Some(outcome));
    }

    #[test]
    fn oversized_outcome_is_truncated_to_the_default_response_limit() {
        let mut outcome = QueryOutcome::failed("é".repeat(500));
        outcome.output = vec![b'x'; 5000];
        let mut bytes = Vec::new();
        QueryResponseMessage::encode_outcome(&"n".repeat(64), QUERY, &outcome, &mut bytes);
        assert!(bytes.len() <= 1024, "{}", bytes.len());
        let decoded = QueryResponseMessage::decode(&bytes).unwrap().outcome();
        let decoded = decoded.unwrap();
        assert!(decoded.truncated);
        assert_eq!(decoded.reason, "é".repeat(64));
    }

    #[test]
    fn unrecognized_status_is_a_failure() {
        let response = QueryResponseMessage {
            extensions: Extensions::new(&[RecordType::Outcome as u8, 3, 200, 0, 7]),
            ..QueryResponseMessage::new("n2", QUERY, FLAG_ACK, b"")
        };
        assert_eq!(response.outcome().unwrap().status, OutcomeStatus::Failed);
    }
}
