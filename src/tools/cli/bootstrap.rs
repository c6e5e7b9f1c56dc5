//! Waits until the agent's member list can stand for the cluster.
//!
//! A rollout or a key rotation that covers only the members known so far would succeed without the
//! others. The agent decides how long to wait, and says so in the `bootstrap` section of its stats.
//! An agent without that section, such as Serf, is taken at its word.

use std::time::{Duration, Instant};

use super::error::CommandError;
use super::output::print_error;
use super::rpc::POLL_INTERVAL;
use super::{Result, fail};
use crate::client::RpcClient;

/// How long an agent may take to reach a seed or a member from its snapshot. It tries several times
/// within this time.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns once the agent has found its cluster, or has waited long enough for its cluster to find
/// it. `check_interrupt` is called between polls.
pub(super) fn wait_for_cluster(client: &RpcClient, check_interrupt: impl Fn() -> Result) -> Result {
    let search_deadline = Instant::now() + SEARCH_TIMEOUT;
    let mut is_explained = false;
    loop {
        let stats = client.stats().wait()?;
        let Some(section) = stats.get("bootstrap") else {
            return Ok(());
        };
        let has_found_cluster = section
            .get("found_cluster")
            .is_some_and(|flag| flag == "true");
        let wait_millis = section
            .get("wait_millis")
            .and_then(|millis| millis.parse().ok());
        let wait_millis: u64 = wait_millis.unwrap_or_default();
        if !has_found_cluster {
            if Instant::now() >= search_deadline {
                return fail(CommandError::ClusterNotFound);
            }
        } else if wait_millis == 0 {
            return Ok(());
        } else if !is_explained {
            is_explained = true;
            print_error(&format!(
                "The agent has just started, and may not know its cluster yet; waiting up to {}s for members to reconnect",
                wait_millis.div_ceil(1000)
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
        check_interrupt()?;
    }
}
