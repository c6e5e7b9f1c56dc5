//! The agent's startup joins: `-join`, which is tried once, and `-retry-join`, which is repeated until it succeeds.
//!
//! This module implements Serf's observable contract, on which scripts rely: the attempts every `retry_interval`, their log lines, and
//! the exit after `retry_max_attempts`. It stops at the first success. All other retries of the same addresses follow the backoff
//! schedule in `gossip::join::reconnect`, which learns from the results of these joins and never duplicates a running attempt.
//!
//! Serf completes the first join before it serves clients, while this agent serves from the start. The output is the same: the result
//! of the join is part of the banner, and the log follows it.
//!
//! Source: hashicorp/serf, `cmd/serf/command/agent/command.go` (`startupJoin`, `retryJoin`).

use std::time::{Duration, Instant};

use log::{error, info, warn};

use super::config::Config;
use super::log::LogControl;
use crate::cluster::Cluster;
use crate::model::{JoinFailures, MemberStatus, Operation, OperationId, Outcome};

/// Serf counts a node that joins its own address as a success, and scripts wait for that line. This line follows it.
const ONLY_SELF: &str =
    "The join reached only this node itself; there are no other live members yet";

/// The state of an agent's startup joins.
#[derive(Debug, Default)]
pub(super) struct Joining {
    replay: bool,
    /// The `-join` operation, which must succeed on the first attempt.
    start: Option<OperationId>,
    retry: Vec<String>,
    retrying: Option<OperationId>,
    /// When to call [`handle_timeout`](Self::handle_timeout).
    pub(super) retry_at: Option<Instant>,
    attempts: usize,
    attempts_max: Option<usize>,
    interval: Duration,
}

impl Joining {
    /// Starts the configured joins.
    pub(super) fn start<C: Cluster>(now: Instant, config: &Config, cluster: &mut C) -> Self {
        let mut joining = Self {
            replay: config.replay_on_join,
            retry: config.retry_join.clone(),
            retry_at: (!config.retry_join.is_empty()).then_some(now),
            attempts_max: config.retry_max_attempts,
            interval: config.retry_interval,
            ..Self::default()
        };
        if !config.start_join.is_empty() {
            let operation = joining.operation(&config.start_join);
            joining.start = Some(cluster.start_own(now, operation));
        }
        joining.handle_timeout(now, cluster);
        joining
    }

    /// Completes the banner and releases the log, unless the banner still needs the result of `-join`.
    pub(super) fn tell_started(&self, log: &LogControl) {
        match self.start {
            Some(_) => {
                log.show_warnings();
                log.say(&format!("==> Joining cluster...(replay: {})", self.replay));
            }
            None => stream_log(log),
        }
    }

    fn operation(&self, addresses: &[String]) -> Operation {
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
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
            info!("agent: Joining cluster...(replay: {})", self.replay);
            let operation = self.operation(&self.retry);
            self.retrying = Some(cluster.start_own(now, operation));
        }
    }

    /// Handles the completion of a startup join. Returns whether the agent must exit because all attempts failed.
    pub(super) fn handle_completed<C: Cluster>(
        &mut self,
        now: Instant,
        operation_id: OperationId,
        outcome: &Outcome,
        log: Option<&LogControl>,
        cluster: &C,
    ) -> bool {
        let Outcome::Joined { count, failures } = outcome else {
            return false;
        };
        let is_it = |joining: &mut OperationId| *joining == operation_id;
        if self.start.take_if(is_it).is_some() {
            tell(*count, failures.as_ref());
            match (log, failures) {
                (Some(log), Some(failures)) => log.say_end(&format!("==> {failures}")),
                (Some(log), None) => {
                    log.say(&format!("    {}", completed(*count)));
                    if is_alone(cluster) {
                        log.say(&format!("    {ONLY_SELF}"));
                    }
                    stream_log(log);
                }
                (None, _) => {}
            }
            return failures.is_some();
        }
        if self.retrying.take_if(is_it).is_none() {
            return false;
        }
        tell(*count, failures.as_ref());
        let Some(failures) = failures else {
            info!("agent: {}", completed(*count));
            if is_alone(cluster) {
                warn!("agent: {ONLY_SELF}");
            }
            return false;
        };
        self.attempts += 1;
        if self.attempts_max.is_some_and(|max| self.attempts > max) {
            error!("agent: maximum retry join attempts made, exiting");
            return true;
        }
        let (failures, interval) = (failures.0.join("; "), self.interval);
        warn!("agent: Join failed: {failures}, retrying in {interval:?}");
        self.retry_at = Some(now + self.interval);
        false
    }
}

/// Logs the result of a join, in the same form as for a join that a client requested.
fn tell(count: usize, failures: Option<&JoinFailures>) {
    if count > 0 {
        info!("agent: joined: {count} nodes");
    }
    if let Some(failures) = failures {
        warn!("agent: error joining: {}", failures.to_string().trim_end());
    }
}

/// Whether the local node is the only live member.
fn is_alone<C: Cluster>(cluster: &C) -> bool {
    let mut alive = 0;
    cluster.visit_members(&mut |member| alive += usize::from(member.status == MemberStatus::Alive));
    alive <= 1
}

fn completed(count: usize) -> String {
    format!("Join completed. Synced with {count} initial agents")
}

fn stream_log(log: &LogControl) {
    log.say("\n==> Log data will now stream in as it occurs:\n");
    log.release();
}
