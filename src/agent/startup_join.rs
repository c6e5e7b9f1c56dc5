//! The agent's startup joins: `-join`, which is tried once, and `-retry-join`, which is repeated
//! until it succeeds.
//!
//! Scripts rely on Serf's observable behavior, so this module reproduces it: one attempt every
//! `retry_interval` until the first success, the same log lines, and an exit after
//! `retry_max_attempts`. Independently, `gossip::join::reconnect` retries the same addresses with
//! backoff, but no faster than an explicit `retry_interval`. That module sees the results of these
//! joins, and does not dial an address while a join to it is in progress.
//!
//! As in Serf, clients are served during `-join`, and the log is held back until the result of the
//! join has been printed as part of the startup banner.
//!
//! Source: hashicorp/serf, `cmd/serf/command/agent/command.go` (`startupJoin`, `retryJoin`).

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use log::{error, info, warn};

use super::config::Config;
use super::log::Logger;
use crate::cluster::serf::Serf;
use crate::model::{JoinFailures, JoinTarget, MemberStatus, OperationId, OperationOutcome};

/// Printed after the success message if a node has joined only its own address. The success message
/// is kept because Serf prints it in that case too, and scripts wait for it.
const SELF_JOIN_WARNING: &str =
    "The join reached only this node itself; there are no other live members yet";

/// Runs `-join` and `-retry-join`, and decides when their failure makes the agent exit.
#[derive(Debug, Default)]
pub(super) struct StartupJoins {
    /// Whether the joins replay past user events (`-replay`).
    replay: bool,
    /// The `-join` operation while it is in progress. If it fails, the agent exits.
    initial_join_id: Option<OperationId>,
    /// Whether a target of `-join` is a command.
    has_seed_command: bool,
    /// The join targets of `-retry-join`.
    retry_addresses: Vec<JoinTarget>,
    /// The `-retry-join` operation while an attempt is in progress.
    retry_join_id: Option<OperationId>,
    /// When the next `-retry-join` attempt is due. Call [`handle_timeout`](Self::handle_timeout) at
    /// that time.
    pub(super) next_retry_at: Option<Instant>,
    /// The number of `-retry-join` attempts that have failed.
    failed_attempt_count: usize,
    /// How many times `-retry-join` is repeated after the first failure before the agent exits;
    /// `None` for no limit.
    retries_max: Option<usize>,
    retry_interval: Duration,
}

impl StartupJoins {
    /// Starts the configured joins.
    pub(super) fn start(now: Instant, config: &Config, serf: &mut Serf) -> Self {
        let is_command = |seed: &JoinTarget| matches!(seed, JoinTarget::Command(_));
        let mut joins = Self {
            has_seed_command: config.start_join.iter().any(is_command),
            replay: config.replay_on_join,
            retry_addresses: config.retry_join.clone(),
            retries_max: config.retry_max_attempts,
            retry_interval: config.retry_interval,
            ..Self::default()
        };
        if !config.retry_join.is_empty() {
            joins.next_retry_at = Some(now);
        }
        if !config.start_join.is_empty() {
            joins.initial_join_id = Some(joins.start_join(now, &config.start_join, serf));
        }
        joins.handle_timeout(now, serf);
        joins
    }

    /// Whether `-join` is in progress, so that the start may still fail.
    pub(super) const fn is_initial_join_pending(&self) -> bool {
        self.initial_join_id.is_some()
    }

    /// Prints the end of the startup banner and the buffered log. If `-join` is still in progress,
    /// both are postponed until it completes.
    pub(super) fn finish_banner(&self, logger: &Logger) {
        match self.initial_join_id {
            Some(_) => {
                logger.flush_warnings();
                logger.print_status(&format!("==> Joining cluster...(replay: {})", self.replay));
            }
            None => start_log_streaming(logger),
        }
    }

    /// Starts a join, and logs it as Serf does.
    fn start_join(&self, now: Instant, seeds: &[JoinTarget], serf: &mut Serf) -> OperationId {
        let names = Vec::from_iter(seeds.iter().map(JoinTarget::to_string)).join(" ");
        info!("agent: joining: [{names}] replay: {}", self.replay);
        serf.join_seeds(now, seeds, self.replay)
    }

    /// Starts the next `-retry-join` attempt if it is due.
    pub(super) fn handle_timeout(&mut self, now: Instant, serf: &mut Serf) {
        if self.next_retry_at.is_some_and(|deadline| deadline <= now) {
            self.next_retry_at = None;
            info!("agent: Joining cluster...(replay: {})", self.replay);
            self.retry_join_id = Some(self.start_join(now, &self.retry_addresses, serf));
        }
    }

    /// Handles a completed operation, ignoring any that is not a startup join.
    ///
    /// The outcome of `-join` is printed through `logger`, as the end of the banner.
    ///
    /// Returns `Break` if the agent must exit, because `-join` failed or `-retry-join` has used up
    /// its attempts.
    pub(super) fn handle_operation_completed(
        &mut self,
        now: Instant,
        operation_id: OperationId,
        outcome: &OperationOutcome,
        logger: Option<&Logger>,
        cluster: &Serf,
    ) -> ControlFlow<()> {
        let OperationOutcome::Joined {
            joined_count,
            failures,
        } = outcome
        else {
            return ControlFlow::Continue(());
        };

        let is_this_operation = |id: &mut OperationId| *id == operation_id;
        if self.initial_join_id.take_if(is_this_operation).is_some() {
            // As in Serf, a failed join discards the log. Only the log has a command's output.
            if self.has_seed_command
                && let Some(logger) = logger
            {
                logger.flush_warnings();
            }
            log_join_outcome(*joined_count, failures.as_ref());
            match (logger, failures) {
                (Some(logger), Some(failures)) => {
                    logger.print_final_error(&format!("==> {failures}"))
                }
                (Some(logger), None) => {
                    logger.print_status(&format!("    {}", format_success_message(*joined_count)));
                    if has_reached_only_itself(cluster) {
                        logger.print_status(&format!("    {SELF_JOIN_WARNING}"));
                    }
                    start_log_streaming(logger);
                }
                (None, _) => {}
            }
            return match failures {
                Some(_) => ControlFlow::Break(()),
                None => ControlFlow::Continue(()),
            };
        }

        if self.retry_join_id.take_if(is_this_operation).is_none() {
            return ControlFlow::Continue(());
        }
        log_join_outcome(*joined_count, failures.as_ref());
        let Some(failures) = failures else {
            info!("agent: {}", format_success_message(*joined_count));
            if has_reached_only_itself(cluster) {
                warn!("agent: {SELF_JOIN_WARNING}");
            }
            return ControlFlow::Continue(());
        };

        self.failed_attempt_count += 1;
        if self
            .retries_max
            .is_some_and(|retries_max| self.failed_attempt_count > retries_max)
        {
            error!("agent: maximum retry join attempts made, exiting");
            return ControlFlow::Break(());
        }
        let failures = failures.0.join("; ");
        let retry_interval = self.retry_interval;
        warn!("agent: Join failed: {failures}, retrying in {retry_interval:?}");
        self.next_retry_at = Some(now + self.retry_interval);
        ControlFlow::Continue(())
    }
}

/// Logs the result of a join, in the same form as for a join that a client requested.
fn log_join_outcome(joined_count: usize, failures: Option<&JoinFailures>) {
    if joined_count > 0 {
        info!("agent: joined: {joined_count} nodes");
    }
    if let Some(failures) = failures {
        warn!("agent: error joining: {}", failures.to_string().trim_end());
    }
}

/// Whether a successful join has found no other live node.
fn has_reached_only_itself(cluster: &Serf) -> bool {
    // Another node with this node's name is not listed as a member.
    if cluster.has_name_conflict() {
        return false;
    }
    let mut alive_count = 0;
    cluster.visit_members(&mut |member| {
        if member.status == MemberStatus::Alive {
            alive_count += 1;
        }
    });
    alive_count <= 1
}

fn format_success_message(joined_count: usize) -> String {
    format!("Join completed. Synced with {joined_count} initial agents")
}

/// Ends the startup banner and prints the log lines that were buffered behind it.
fn start_log_streaming(logger: &Logger) {
    logger.print_status("\n==> Log data will now stream in as it occurs:\n");
    logger.flush_startup_buffer();
}
