//! Failure diagnosis for `serfling why`: explains why a member failed, left or is hard to reach.
//!
//! The command sends all members an internal ping whose payload names the *subject*, the member to diagnose. Serf
//! agents only ack the ping. Each serfling agent is a *reporter*: it responds with a [`Report`] that holds its
//! [journal](crate::gossip::diagnostics::journal) records about the subject, and its own condition. Clocks are not
//! synchronized, so all times are ages in milliseconds.
//!
//! [`diagnose`] turns the reports into `Finding`s. A finding separates what was observed from what is inferred:
//!
//! - Its `Symptom` states only what a member saw, such as a refused connection or the subject's own restart.
//! - Its candidates list every `Cause` that fits the symptom. Direct evidence can rule a candidate out, but a guess never
//!   does. A failed probe implicates both ends, for example, so the prober's own network remains a candidate if the
//!   prober could reach few other members.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `report` | The wire format of a report. |
//! | `evidence` | Selects the records of the latest incident, and tracks which ones are still unexplained. |
//! | `detectors` | Finds the symptoms, starting with the most direct evidence. |
//! | `connectivity` | The detectors for missing responses, whose causes can only be inferred. |
//! | `finding`, `catalog` | The result, and the table of all symptoms and causes with their text and advice. |
//!
//! This module performs no I/O. `serf::diagnostics` builds a node's reports, and `cli::why` collects and prints them.

mod catalog;
mod connectivity;
mod detectors;
mod evidence;
mod finding;
mod report;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

pub(crate) use self::detectors::diagnose;
pub(crate) use self::evidence::{INCIDENT_WINDOW_MILLIS, LONG_STALL_MILLIS};
pub(crate) use self::report::{AgentState, FailureHistory, Isolation, LastRun, Record, Report};
#[cfg(feature = "cli")]
pub(crate) use self::{
    catalog::{Cause, Symptom},
    evidence::{SETTLE_TIME_MILLIS, Span, find_latest, is_down, is_unresponsive, latest_age},
    finding::{Finding, format_names},
};
use crate::gossip::codec::extension::{ExtensionType, Extensions};

/// The internal query that carries a request for reports.
#[cfg(any(test, feature = "cli"))]
pub(crate) const PING_QUERY: &str = "_serf_ping";

/// Encodes a request for reports about `subject`. An empty name requests a summary of all members with problems.
///
/// The payload consists of extension records. A name that exceeds one record continues in the next.
#[cfg(any(test, feature = "cli"))]
pub(crate) fn encode_request(subject: &str) -> Vec<u8> {
    use crate::gossip::codec::extension::push_extension;

    let mut payload = Vec::new();
    for chunk in crate::util::lossless::to_bytes(subject).chunks(u8::MAX.into()) {
        push_extension(&mut payload, ExtensionType::DiagnosticsRequest, chunk);
    }
    if payload.is_empty() {
        push_extension(&mut payload, ExtensionType::DiagnosticsRequest, &[]);
    }
    payload
}

/// Whether a query payload is a request for reports.
pub(crate) fn is_request(payload: &[u8]) -> bool {
    Extensions::new(payload)
        .get(ExtensionType::DiagnosticsRequest)
        .is_some()
}

/// Returns the subject of a request, or `None` if the payload is not a request.
pub(crate) fn decode_request(payload: &[u8]) -> Option<Vec<u8>> {
    let chunks = Extensions::new(payload).get_all(ExtensionType::DiagnosticsRequest);
    is_request(payload).then(|| chunks.flatten().copied().collect())
}
