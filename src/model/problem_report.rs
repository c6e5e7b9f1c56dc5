//! One of a member's own problems, in response to
//! [`ReservedName::Problems`](super::ReservedName::Problems).
//!
//! All problems together can exceed a response, so the payload of the request is the index of one,
//! in decimal. The response is a MessagePack map, or empty if there is no such problem.

use serde::{Deserialize, Serialize};

use super::Problem;

/// The fields are named as in the JSON output of `why`.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProblemReport {
    kind: String,
    pub(crate) text: String,
    pub(crate) advice: String,
}

impl ProblemReport {
    /// Encodes a problem, without the end of its text that would exceed `bytes_max`.
    pub(crate) fn encode(problem: &Problem, bytes_max: usize) -> Vec<u8> {
        const ELLIPSIS: &str = "...";
        // Serializing plain data into a vector cannot fail.
        let encode = |report: &Self| rmp_serde::to_vec_named(report).unwrap_or_default();
        let mut report = Self {
            kind: problem.kind.as_str().to_owned(),
            text: problem.text.clone(),
            advice: problem.advice.to_owned(),
        };
        let excess_len = encode(&report).len().saturating_sub(bytes_max);
        if excess_len > 0 {
            let text_len = report
                .text
                .len()
                .saturating_sub(excess_len + ELLIPSIS.len());
            report
                .text
                .truncate(report.text.floor_char_boundary(text_len));
            report.text.push_str(ELLIPSIS);
        }
        encode(&report)
    }

    #[cfg(feature = "cli")]
    pub(crate) fn decode(response: &[u8]) -> Option<Self> {
        crate::util::msgpack::decode(response).ok()
    }
}

#[cfg(all(test, feature = "cli"))]
mod tests {
    use super::*;
    use crate::model::ProblemKind;

    #[test]
    fn problem_matches_released_format_and_is_cut_to_fit() {
        let mut problem = Problem::new(ProblemKind::TcpOnly, 1, "ééééé".to_owned());
        problem.advice = "a";
        let encoded = b"\x83\xa4kind\xa8tcp-only\xa4text\xa7\xc3\xa9\xc3\xa9...\xa6advice\xa1a";
        assert_eq!(ProblemReport::encode(&problem, encoded.len() + 1), encoded);
        assert_eq!(ProblemReport::decode(encoded).unwrap().text, "éé...");
    }
}
