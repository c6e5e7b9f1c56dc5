//! Waits after each batch until the updated nodes accept requests.
//!
//! The member list alone is not enough, because failure detection takes several seconds, in which a
//! bad update would reach several more batches. The most recently updated nodes must therefore also
//! accept a ping. It is sent as a request, because an agent that is shutting down still
//! acknowledges queries.

use std::collections::BTreeSet;
use std::time::Instant;

use super::connection::Connection;
use super::plan::{fetch_statuses, requests_for};
use super::waiting::WaitIndicator;
use crate::client::QueryReply;
use crate::cluster::why::PING_QUERY;
use crate::model::{MemberStatus, OutcomeStatus, QueryParams};
use crate::tools::cli::Result;

/// How many of the most recently updated nodes are pinged, unless the batch is larger. The failure
/// detector has had time to find an earlier node.
const PINGED_NODES_MIN: usize = 16;
/// Repeated pings are also acknowledged through this many relays, because a Serf agent never
/// repeats an ack.
const RETRY_RELAY_FACTOR_MIN: u8 = 2;

/// Waits until all `updated` nodes, which are in the order of their batches, are alive. Returns
/// those that are not alive at `deadline`, each with a description of its fate. The first
/// `retirable_count` nodes may also have left or been pruned.
pub(super) fn find_lost_nodes(
    connection: &mut Connection,
    updated: &[String],
    retirable_count: usize,
    batch_len: usize,
    mut relay_factor: u8,
    deadline: Instant,
) -> Result<Vec<(String, &'static str)>> {
    let mut progress = WaitIndicator::new();
    let recent = updated.iter().rev().take(batch_len.max(PINGED_NODES_MIN));
    let mut silent: BTreeSet<String> = recent.cloned().collect();
    loop {
        let statuses = fetch_statuses(&connection.client)?;
        let is_alive = |name: &&String| statuses.get(*name) == Some(&MemberStatus::Alive);
        let ping = QueryParams {
            request_outcomes: true,
            relay_factor,
            ..QueryParams::new(PING_QUERY)
        };
        for ping in requests_for(&ping, silent.iter().filter(is_alive)) {
            remove_responders(connection, &ping, &mut silent)?;
        }

        let mut doubtful = Vec::new();
        for (index, name) in updated.iter().enumerate() {
            let has_left = matches!(statuses.get(name), None | Some(MemberStatus::Left));
            let is_retired = index < retirable_count && has_left;
            let is_serving = is_alive(&name) && !silent.contains(name);
            if !is_retired && !is_serving {
                doubtful.push(name);
            }
        }
        if doubtful.is_empty() || Instant::now() >= deadline {
            let describe = |name: &String| match statuses.get(name) {
                Some(MemberStatus::Alive) => "stopped accepting requests",
                Some(MemberStatus::Failed) => "failed",
                _ => "left the cluster",
            };
            let lost = doubtful
                .into_iter()
                .map(|name| (name.clone(), describe(name)));
            return Ok(lost.collect());
        }
        relay_factor = relay_factor.max(RETRY_RELAY_FACTOR_MIN);
        progress.show("Updated", doubtful.into_iter());
        connection.wait()?;
    }
}

/// Sends one ping, and removes the nodes that accept it from `silent`.
fn remove_responders(
    connection: &mut Connection,
    ping: &QueryParams,
    silent: &mut BTreeSet<String>,
) -> Result {
    let mut queries = [connection.client.query_replies(ping).wait()?];
    loop {
        match connection.next_reply(&mut queries)?.map(|(_, reply)| reply) {
            // A Serf agent handles the ping itself, and a serfling node looks for a responder.
            Some(QueryReply::Outcome { from, outcome })
                if matches!(outcome.status, OutcomeStatus::Ok | OutcomeStatus::NoHandler) =>
            {
                silent.remove(&from);
            }
            Some(QueryReply::Done) => return Ok(()),
            _ => {}
        }
    }
}
