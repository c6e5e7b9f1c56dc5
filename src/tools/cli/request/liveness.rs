//! Checks after each batch that the updated nodes are still alive.
//!
//! The member list alone is not enough, because failure detection takes several seconds, in which a bad update would
//! reach several more batches. The most recently updated nodes must therefore also acknowledge a ping query.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::plan::{fetch_statuses, requests_for};
use crate::client::{Client, QueryReply};
use crate::cluster::why::PING_QUERY;
use crate::model::{MemberStatus, QueryRequest};
use crate::tools::cli::Result;
use crate::tools::cli::output::StatusLine;
use crate::tools::cli::rpc::{POLL_INTERVAL, is_query_limit};

/// How many of the most recently updated nodes are pinged, unless the batch is larger. The failure detector has had
/// time to find an earlier node.
const PINGED_NODES_MIN: usize = 16;
/// How long a node that is listed as failed or left may take to return, as it does if the update restarts its agent.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of the first ping. It grows with the duration of the check, for slow links.
const PING_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Repeated pings are also acknowledged through this many relays, because the outcome may have come through a relay too.
const RETRY_RELAY_FACTOR_MIN: u8 = 2;

/// Waits until each of the `updated` nodes, which are in the order of their batches, is either alive or lost. Returns the
/// lost nodes, each with a description of its fate.
///
/// `request` is the rollout's query, whose timeout also limits the check. `check_not_interrupted` ends the wait early.
pub(super) fn find_lost_nodes(
    client: &mut Client,
    request: &QueryRequest,
    updated: &[String],
    batch_len: usize,
    check_not_interrupted: &dyn Fn() -> Result,
) -> Result<Vec<(String, &'static str)>> {
    let (started_at, progress) = (Instant::now(), StatusLine::new());
    let recent = updated.iter().rev().take(batch_len.max(PINGED_NODES_MIN));
    let mut silent: BTreeSet<String> = recent.cloned().collect();
    let mut relay_factor = request.relay_factor;
    loop {
        let ping = QueryRequest {
            request_ack: true,
            relay_factor,
            timeout: Some(PING_TIMEOUT_MIN.max(started_at.elapsed() / 2)),
            ..QueryRequest::new(PING_QUERY)
        };
        for ping in requests_for(&ping, &silent) {
            remove_responders(client, &ping, &mut silent, check_not_interrupted)?;
        }
        let statuses = fetch_statuses(client)?;
        let is_alive = |name: &String| statuses.get(name) == Some(&MemberStatus::Alive);
        let doubtful = updated
            .iter()
            .filter(|name| silent.contains(*name) || !is_alive(name));
        let doubtful = Vec::from_iter(doubtful);
        let elapsed = started_at.elapsed();
        if doubtful.is_empty()
            || elapsed >= RECOVERY_TIMEOUT && !doubtful.iter().any(|name| is_alive(name))
            || elapsed >= request.timeout.unwrap_or_default()
        {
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
        progress.show("Waiting for updated nodes to respond");
        check_not_interrupted()?;
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Sends one ping, and removes the nodes that acknowledge it from `silent`.
fn remove_responders(
    client: &mut Client,
    ping: &QueryRequest,
    silent: &mut BTreeSet<String>,
    check_not_interrupted: &dyn Fn() -> Result,
) -> Result {
    let subscription = match client.query(ping) {
        // The next round tries again.
        Err(error) if is_query_limit(&error) => return Ok(()),
        subscription => subscription?,
    };
    while ping.filter_nodes.iter().any(|name| silent.contains(name)) {
        check_not_interrupted()?;
        match client.next(&subscription, Some(POLL_INTERVAL))? {
            Some(QueryReply::Ack { from }) => _ = silent.remove(&from),
            Some(QueryReply::Done) => return Ok(()),
            _ => {}
        }
    }
    Ok(client.stop(subscription)?)
}
