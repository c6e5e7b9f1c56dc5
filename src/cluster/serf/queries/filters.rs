//! Evaluates the filters of a received query, which select the nodes that respond by name or by
//! tag.
//!
//! Filters are untrusted input. This node does not respond to a query whose filters are invalid or
//! too large. The query is still rebroadcast, because other nodes may accept it.

use crate::cluster::serf::message::{DecodeError, DecodedFilter, TagFilter};
use crate::model::Member;
use crate::util::go_regex::{Anchoring, RegexCompiler, RegexError};
use crate::util::log::warn;
use crate::util::lossless;

/// Evaluates query filters, and counts their failures.
#[derive(Debug, Default)]
pub(crate) struct FilterEvaluator {
    /// Number of queries that were ignored because their filters were invalid or too large.
    pub(crate) rejected_count: u64,
}

/// Why a filter could not be evaluated.
#[derive(Debug, thiserror::Error)]
enum FilterError {
    #[error("failed to decode query filter: {0}")]
    Decode(#[from] DecodeError),
    /// The regular expression is invalid. It can be of any length, so the message quotes only the
    /// relevant part.
    #[error("failed to compile filter regex: {0}")]
    Compile(#[from] RegexError),
}

impl FilterEvaluator {
    /// Whether `member` matches all filters of a received query. A filter that cannot be evaluated
    /// is logged, and counts as a mismatch.
    pub(crate) fn matches_all_filters(&mut self, filters: &[&[u8]], member: &Member) -> bool {
        match evaluate(filters, member) {
            Ok(is_match) => is_match,
            Err(error) => {
                self.rejected_count += 1;
                warn!("serf: {error}");
                false
            }
        }
    }
}

/// Applies each encoded filter in turn, up to the first mismatch.
fn evaluate(filters: &[&[u8]], member: &Member) -> Result<bool, FilterError> {
    let mut compiler = RegexCompiler::new(filters.len());
    for filter in filters {
        let is_match = match DecodedFilter::decode(filter)? {
            DecodedFilter::Nodes(names) => {
                let local_name = lossless::to_bytes(&member.info.name);
                names.contains(&local_name.as_ref())
            }
            DecodedFilter::Tag(TagFilter { tag, pattern }) => {
                // As in Serf, a missing tag matches like an empty value.
                let value = member.info.tags.get(&tag).unwrap_or_default();
                let input_bytes = value.len() * filters.len();
                compiler
                    .compile(&pattern, Anchoring::None, input_bytes)?
                    .is_match(value)
            }
        };
        if !is_match {
            return Ok(false);
        }
    }
    Ok(true)
}
