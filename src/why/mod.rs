//! Failure diagnosis for `serfling why`: collects evidence from all members, and finds the cause by elimination.
//!
//! The command sends all members a [`question`], which is an internal ping with a payload. Serf agents ack it like any other
//! ping. A serfling agent responds with an [`NodeReport`]. The response must fit in a packet, so the latest remark of each kind
//! comes first. Clocks are not synchronized, so all times are ages.
//!
//! [`facts`] reduces the reports to a set of facts, and [`causes`] eliminates every cause that the facts contradict. A single
//! remaining cause is the verdict. If several remain, [`messages`] reports "either A or B" and suggests what to check.
//!
//! | evidence | source |
//! |---|---|
//! | UDP and TCP results before, during and after the failure | the probing members ([`Observation`]s in the gossip journal); suspect messages carry the TCP outcome to all members |
//! | whether the prober had the same trouble with other members | the prober |
//! | agent start, host boot, how the previous run ended, stalls and isolation | the agent itself ([`Run`]), once it is reachable |
//! | leaves, removals, moves, and name or address conflicts | all members |
//!
//! An agent's report about itself takes precedence over what other members infer. Serf agents send no reports, so their
//! diagnosis relies on the other sources.

pub(crate) mod causes;
pub(crate) mod facts;
pub(crate) mod messages;
mod report;

pub(crate) use self::report::{LastRun, NodeReport, Record, Run};
use crate::gossip::codec::extension::{Extensions, RecordType, push_record};
use crate::util::lossless;

/// The name of the query.
pub(crate) const PING_QUERY: &str = "_serf_ping";

/// The query payload that requests diagnostics about the member of this name, or about all failed members if the name is empty.
///
/// The payload consists of extension records. A name that exceeds one record continues in the next.
pub(crate) fn question(name: &str) -> Vec<u8> {
    let mut payload = Vec::new();
    for part in lossless::to_bytes(name).chunks(u8::MAX.into()) {
        push_record(&mut payload, RecordType::Diagnose, part);
    }
    if payload.is_empty() {
        push_record(&mut payload, RecordType::Diagnose, &[]);
    }
    payload
}

/// Whether a payload is a [`question`].
pub(crate) fn is_question(payload: &[u8]) -> bool {
    Extensions::new(payload).get(RecordType::Diagnose).is_some()
}

/// The name in a [`question`]; `None` if the payload is not a question.
pub(crate) fn subject(payload: &[u8]) -> Option<Vec<u8>> {
    let parts = Extensions::new(payload).get_all(RecordType::Diagnose);
    is_question(payload).then(|| parts.flatten().copied().collect())
}
