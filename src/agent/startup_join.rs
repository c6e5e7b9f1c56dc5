//! The agent's startup joins: `-join`, which is tried once, and `-retry-join`, which is repeated until it succeeds.
//!
//! Scripts rely on Serf's observable behavior, so this module reproduces it: one attempt every `retry_interval` until
//! the first success, the same log lines, and an exit after `retry_max_attempts`. Independently,
//! `gossip::join::reconnect` retries the same addresses with backoff. That module sees the results of these joins,
//! and does not dial an address while a join to it is in progress.
//!
//! Serf completes `-join` before it serves clients, whereas this agent serves clients from the start. The output is
//! still the same, because the log is held back until the result of the join has been printed as part of the startup
//! banner.
//!
//! Source: hashicorp/serf, `cmd/serf/command/agent/command.go` (`startupJoin`, `retryJoin`).

use std::time::{Duration, Instant};

use log::{error, info, warn};

use super::config::Config;
use super::log::Logger;
use crate::cluster::Cluster;
use crate::model::{JoinFailures, MemberStatus, Operation, OperationId, OperationOutcome};

/// Printed after the success message if a node has joined only its own address. The success message is kept because
/// Serf prints it in that case too, and scripts wait for it.
const SELF_JOIN_WARNING: &str =
    "The join reached only this node itself; there are no other live members yet";

/// The state of an agent's startup joins.
#[derive(Debug, Default)]
pub(super) struct StartupJoins {
    /// Whether the joins replay past user events (`-replay`).
    replay: bool,
    /// The `-join` operation while it is in progress. If it fails, the agent exits.
    initial_join_id: Option<OperationId>,
    retry_addresses: Vec<String>,
    /// The `-retry-join` operation while an attempt is in progress.
    retry_join_id: Option<OperationId>,
    /// When the next `-retry-join` attempt is due. Call [`handle_timeout`](Self::handle_timeout) at that time.
    pub(super) next_retry_at: Option<Instant>,
    failed_attempts: usize,
    /// How often `-retry-join` is repeated after the first failure before the agent exits; `None` for no limit.
    retries_max: Option<usize>,
    retry_interval: Duration,
}

impl StartupJoins {
    /// Starts the configured joins.
    pub(super) fn start<C: Cluster>(now: Instant, config: &Config, cluster: &mut C) -> Self {
        let mut joins = Self {
            replay: config.replay_on_join,
            retry_addresses: config.retry_join.clone(),
            next_retry_at: (!config.retry_join.is_empty()).then_some(now),
            retries_max: config.retry_max_attempts,
            retry_interval: config.retry_interval,
            ..Self::default()
        };
        if !config.start_join.is_empty() {
            let operation = joins.new_join_operation(&config.start_join);
            joins.initial_join_id = Some(cluster.start_internal(now, operation));
        }
        joins.handle_timeout(now, cluster);
        joins
    }

    /// Prints the end of the startup banner and the buffered log. If `-join` is still in progress, both are
    /// postponed until it completes.
    pub(super) fn finish_banner(&self, log: &Logger) {
        match self.initial_join_id {
            Some(_) => {
                log.flush_warnings();
                log.print_status(&format!("==> Joining cluster...(replay: {})", self.replay));
            }
            None => start_log_streaming(log),
        }
    }

    /// Logs the join attempt as Serf does, and returns the operation to start.
    fn new_join_operation(&self, addresses: &[String]) -> Operation {
        info!(
            "agent: joining: [{}] replay: {}",
            addresses.join(" "),
            self.replay
        );
        Operation::Join {
            addresses: addresses.to_vec(),
            replay: self.replay,
        }
    }

    /// Starts the next `-retry-join` attempt if it is due.
    pub(super) fn handle_timeout<C: Cluster>(&mut self, now: Instant, cluster: &mut C) {
        if self.next_retry_at.is_some_and(|deadline| deadline <= now) {
            self.next_retry_at = None;
            info!("agent: Joining cluster...(replay: {})", self.replay);
            let operation = self.new_join_operation(&self.retry_addresses);
            self.retry_join_id = Some(cluster.start_internal(now, operation));
        }
    }

    /// Handles a completed operation, ignoring any that is not a startup join.
    ///
    /// Returns `true` if the agent must exit, because `-join` failed or `-retry-join` has used up its attempts.
    pub(super) fn handle_operation_completed<C: Cluster>(
        &mut self,
        now: Instant,
        operation_id: OperationId,
        outcome: &OperationOutcome,
        log: Option<&Logger>,
        cluster: &C,
    ) -> bool {
        let OperationOutcome::Joined {
            joined_count: count,
            failures,
        } = outcome
        else {
            return false;
        };
        let is_this_operation = |id: &mut OperationId| *id == operation_id;
        if self.initial_join_id.take_if(is_this_operation).is_some() {
            log_join_result(*count, failures.as_ref());
            match (log, failures) {
                (Some(log), Some(failures)) => log.print_final_error(&format!("==> {failures}")),
                (Some(log), None) => {
                    log.print_status(&format!("    {}", completion_message(*count)));
                    if is_only_live_member(cluster) {
                        log.print_status(&format!("    {SELF_JOIN_WARNING}"));
                    }
                    start_log_streaming(log);
                }
                (None, _) => {}
            }
            return failures.is_some();
        }
        if self.retry_join_id.take_if(is_this_operation).is_none() {
            return false;
        }
        log_join_result(*count, failures.as_ref());
        let Some(failures) = failures else {
            info!("agent: {}", completion_message(*count));
            if is_only_live_member(cluster) {
                warn!("agent: {SELF_JOIN_WARNING}");
            }
            return false;
        };
        self.failed_attempts += 1;
        if self
            .retries_max
            .is_some_and(|max| self.failed_attempts > max)
        {
            error!("agent: maximum retry join attempts made, exiting");
            return true;
        }
        let (failures, retry_interval) = (failures.0.join("; "), self.retry_interval);
        warn!("agent: Join failed: {failures}, retrying in {retry_interval:?}");
        self.next_retry_at = Some(now + self.retry_interval);
        false
    }
}

/// Logs the result of a join, in the same form as for a join that a client requested.
fn log_join_result(joined_count: usize, failures: Option<&JoinFailures>) {
    if joined_count > 0 {
        info!("agent: joined: {joined_count} nodes");
    }
    if let Some(failures) = failures {
        warn!("agent: error joining: {}", failures.to_string().trim_end());
    }
}

/// Whether the local node is the only live member.
fn is_only_live_member<C: Cluster>(cluster: &C) -> bool {
    let mut live_count = 0;
    cluster.visit_members(&mut |member| {
        live_count += usize::from(member.status == MemberStatus::Alive)
    });
    live_count <= 1
}

fn completion_message(joined_count: usize) -> String {
    format!("Join completed. Synced with {joined_count} initial agents")
}

/// Ends the startup banner and prints the log lines that were buffered behind it.
fn start_log_streaming(log: &Logger) {
    log.print_status("\n==> Log data will now stream in as it occurs:\n");
    log.flush_startup_buffer();
}
