//! Runs a query, and collects its replies in bounded memory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use signal_hook::consts::SIGINT;

use super::error::CommandError;
use super::rpc::{poll_briefly, poll_next};
use super::signals::register_signal_flag;
use super::{Result, fail};
use crate::client::{QueryReply, RpcClient};
use crate::model::QueryParams;
use crate::util::lossless;

/// Memory limit for the replies to one query.
const REPLY_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Estimated memory per reply, in addition to its content.
const REPLY_OVERHEAD_BYTES: usize = 96;

/// The replies to a query (its acks, responses and outcomes), bounded by `REPLY_BYTES_MAX` so that
/// an agent cannot exhaust memory.
#[derive(Debug, Default)]
pub(super) struct QueryReplies {
    /// The number of acks from each node.
    pub(super) acks: BTreeMap<String, usize>,
    /// The response payload from each node.
    pub(super) responses: BTreeMap<String, Vec<u8>>,
    /// The nodes that have reported an outcome. For a plain query, the agent reports only failures.
    pub(super) nodes_with_outcome: BTreeSet<String>,
    /// Estimated memory used by all replies.
    memory_bytes: usize,
}

impl QueryReplies {
    /// The acks and responses in Serf's JSON format.
    pub(super) fn to_json(&self) -> serde_json::Value {
        let acks = if self.acks.is_empty() {
            None
        } else {
            Some(Vec::from_iter(self.acks.keys()))
        };
        let mut responses = BTreeMap::new();
        for (from, payload) in &self.responses {
            responses.insert(from, lossless::from_bytes(payload));
        }
        serde_json::json!({"Acks": acks, "Responses": responses})
    }

    /// Records a reply. Fails once the replies exceed `REPLY_BYTES_MAX` in total.
    pub(super) fn record(&mut self, reply: &QueryReply) -> Result {
        let content_bytes = match reply {
            QueryReply::Done => return Ok(()),
            QueryReply::Targets { nodes } => nodes.iter().map(String::len).sum(),
            QueryReply::Outcome { from, outcome } => {
                self.nodes_with_outcome.insert(from.clone());
                from.len() + outcome.reason.len() + outcome.output.len()
            }
            QueryReply::Ack { from } => {
                *self.acks.entry(from.clone()).or_default() += 1;
                from.len()
            }
            QueryReply::Response { from, payload } => {
                self.responses.insert(from.clone(), payload.clone());
                from.len() + payload.len()
            }
        };
        self.memory_bytes += content_bytes + REPLY_OVERHEAD_BYTES;
        if self.memory_bytes <= REPLY_BYTES_MAX {
            return Ok(());
        }
        fail(CommandError::RepliesTooLarge {
            reply_bytes_max: REPLY_BYTES_MAX,
        })
    }
}

/// Sends a query and collects its replies until the query completes. Fails on SIGINT.
///
/// `on_reply` receives each reply together with all replies so far. It is also called with `None`
/// right after the query is sent and on each poll timeout, so that it can report progress.
/// Returning `Break` stops the collection early.
pub(super) fn collect_query_replies(
    client: &RpcClient,
    params: &QueryParams,
    mut on_reply: impl FnMut(Option<&QueryReply>, &QueryReplies) -> ControlFlow<()>,
) -> Result<QueryReplies> {
    let interrupted = register_signal_flag(&[SIGINT])?;
    let mut records = client.query_replies(params).wait()?;
    let mut replies = QueryReplies::default();
    let mut reply = None;
    while !interrupted.load(Ordering::Relaxed) {
        if let Some(reply) = &reply {
            replies.record(reply)?;
        }
        if reply == Some(QueryReply::Done) || on_reply(reply.as_ref(), &replies).is_break() {
            return Ok(replies);
        }
        reply = poll_briefly(|cx| poll_next(&mut records, cx)).transpose()?;
    }
    fail(CommandError::Interrupted)
}
