//! Waits after each batch until the updated nodes are alive.
//!
//! The member list alone is not enough, because failure detection takes several seconds, in which a bad update would
//! reach several more batches. The most recently updated nodes must therefore also acknowledge a ping query.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::connection::Connection;
use super::plan::{fetch_statuses, requests_for};
use super::rows::format_waiting;
use crate::client::QueryReply;
use crate::cluster::why::PING_QUERY;
use crate::model::{MemberStatus, QueryRequest};
use crate::tools::cli::Result;
use crate::tools::cli::output::StatusLine;

/// How many of the most recently updated nodes are pinged, unless the batch is larger. The failure detector has had
/// time to find an earlier node.
const PINGED_NODES_MIN: usize = 16;
/// Repeated pings are also acknowledged through this many relays, because the outcome may have come through a relay too.
const RETRY_RELAY_FACTOR_MIN: u8 = 2;

/// Waits until all `updated` nodes, which are in the order of their batches, are alive. Returns those that are not alive
/// at `deadline`, each with a description of its fate.
pub(super) fn find_lost_nodes(
    connection: &mut Connection,
    updated: &[String],
    batch_len: usize,
    mut relay_factor: u8,
    deadline: Instant,
) -> Result<Vec<(String, &'static str)>> {
    let progress = StatusLine::new();
    let recent = updated.iter().rev().take(batch_len.max(PINGED_NODES_MIN));
    let mut silent: BTreeSet<String> = recent.cloned().collect();
    loop {
        let statuses = fetch_statuses(&mut connection.client)?;
        let is_alive = |name: &&String| statuses.get(*name) == Some(&MemberStatus::Alive);
        let ping = QueryRequest {
            request_ack: true,
            relay_factor,
            ..QueryRequest::new(PING_QUERY)
        };
        for ping in requests_for(&ping, silent.iter().filter(is_alive)) {
            remove_responders(connection, &ping, &mut silent)?;
        }
        let doubtful = updated
            .iter()
            .filter(|name| silent.contains(*name) || !is_alive(name));
        let doubtful = Vec::from_iter(doubtful);
        if doubtful.is_empty() || Instant::now() >= deadline {
            let describe = |name: &String| match statuses.get(name) {
                Some(MemberStatus::Alive) => "stopped responding",
                Some(MemberStatus::Failed) => "failed",
                _ => "left the cluster",
            };
            let lost = doubtful
                .into_iter()
                .map(|name| (name.clone(), describe(name)));
            return Ok(lost.collect());
        }
        relay_factor = relay_factor.max(RETRY_RELAY_FACTOR_MIN);
        progress.show(&format_waiting("Updated", doubtful.into_iter()));
        connection.wait()?;
    }
}

/// Sends one ping, and removes the nodes that acknowledge it from `silent`.
fn remove_responders(
    connection: &mut Connection,
    ping: &QueryRequest,
    silent: &mut BTreeSet<String>,
) -> Result {
    let subscription = connection.client.query(ping)?;
    while ping.filter_nodes.iter().any(|name| silent.contains(name)) {
        connection.wait()?;
        match connection
            .client
            .next(&subscription, Some(Duration::ZERO))?
        {
            Some(QueryReply::Ack { from }) => _ = silent.remove(&from),
            Some(QueryReply::Done) => return Ok(()),
            _ => {}
        }
    }
    Ok(connection.client.stop(subscription)?)
}
