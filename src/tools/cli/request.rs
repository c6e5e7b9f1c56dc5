//! `query -outcomes`: runs a query as a *rollout*, and prints one row per targeted node, followed by a summary.
//!
//! With `-batch`, the command asks the agent for the targets, and sends a separate query to each batch. After each batch,
//! it checks that the updated nodes are still alive. The agents know nothing of batches.
//!
//! Invariant: once a query has been sent, every target gets a row, however the command ends: after a failed batch, on
//! a signal, or if the connection to the agent is lost. The exit code is 0 only if all rows are acceptable.

mod liveness;
mod plan;
mod retry;
mod rows;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use self::plan::{Batching, Target, list_targets, print_plan, requests_for};
pub(super) use self::rows::format_details;
use self::rows::{Row, column_width, format_progress, format_summary};
use super::arguments::Arguments;
use super::error::CommandError;
use super::output::{OutputFormat, StatusLine, print_line, to_json};
use super::rpc::{
    POLL_INTERVAL, QueryReplies, ROLLOUT_FLAGS, connect, is_query_limit, register_signal_flag,
    rpc_error_with_prefix,
};
use super::{CliError, Result, fail};
use crate::client::{Client, ClientError, QueryReply, Subscription};
use crate::model::{OutcomeStatus, QueryOutcome, QueryRequest, Ran};

/// The exit code if the query was sent but did not succeed on every node. Exit code 1 means that the command itself
/// failed.
const PARTIAL_FAILURE_EXIT_CODE: u8 = 2;

/// Whether the flags ask for outcomes. All flags that are specific to rollouts imply `-outcomes`.
pub(super) fn is_requested(arguments: &Arguments) -> bool {
    ROLLOUT_FLAGS.iter().any(|flag| arguments.is_set(flag))
}

/// Runs the rollout and prints each node's outcome. With JSON output, nothing is printed until the rollout ends.
pub(super) fn run(arguments: &Arguments, request: &QueryRequest, format: OutputFormat) -> Result {
    for flag in ROLLOUT_FLAGS {
        arguments.reject_together("no-ack", flag)?;
    }
    let batching = Batching::from_arguments(arguments)?;
    let request = &QueryRequest {
        timeout: request.timeout.or(Some(QueryRequest::OUTCOMES_TIMEOUT)),
        ..request.clone()
    };
    let mut client = connect(arguments)?;
    check_agent_supports_outcomes(&mut client)?;
    if arguments.is_enabled("dry-run") {
        return print_plan(&list_targets(&mut client, request)?, batching, format);
    }
    let mut rollout = Rollout {
        format,
        allows_left: arguments.is_enabled("allow-left"),
        // A CI runner cancels a job with SIGTERM.
        interrupted: register_signal_flag(&[SIGINT, SIGTERM, SIGHUP])?,
        ..Rollout::default()
    };
    let started_at = Instant::now();
    let run_result = match batching {
        Some(batching) => rollout.run_batches(&mut client, request, batching),
        None => rollout.run_queries(&mut client, std::slice::from_ref(request)),
    };
    if rollout.contacted.is_empty() && rollout.rows.is_empty() {
        return run_result.and_then(|_| fail(CommandError::MissingTargets));
    }
    rollout.print_conclusion(arguments, started_at.elapsed())?;
    run_result?;
    if rollout.rows.values().all(|row| rollout.is_acceptable(row)) {
        Ok(())
    } else {
        Err(CliError::ExitCode(PARTIAL_FAILURE_EXIT_CODE))
    }
}

/// Fails unless the agent is a serfling agent. A Serf agent would run the query without reporting outcomes, so this
/// check comes before the query is sent.
fn check_agent_supports_outcomes(client: &mut Client) -> Result {
    let stats = client
        .stats()
        .map_err(rpc_error_with_prefix("Error querying agent"))?;
    // Only serfling agents include a `gossip` section in their stats.
    if stats.contains_key("gossip") {
        return Ok(());
    }
    fail(CommandError::OutcomesUnsupported)
}

/// The progress of a rollout.
#[derive(Default)]
struct Rollout {
    format: OutputFormat,
    allows_left: bool,
    interrupted: Arc<AtomicBool>,
    /// The targets that have no row yet.
    pending: BTreeSet<String>,
    /// The targets that a query may have reached.
    contacted: BTreeSet<String>,
    rows: BTreeMap<String, Row>,
    /// The acks and responses of all queries.
    replies: QueryReplies,
    name_width: usize,
}

impl Rollout {
    fn is_acceptable(&self, row: &Row) -> bool {
        row.has_status(OutcomeStatus::Ok) || self.allows_left && row.has_status(OutcomeStatus::Left)
    }

    fn check_not_interrupted(&self) -> Result {
        if self.interrupted.load(Ordering::Relaxed) {
            return fail(CommandError::Interrupted);
        }
        Ok(())
    }

    fn add_targets<'a>(&mut self, names: impl Iterator<Item = &'a String> + Clone) {
        self.name_width = self.name_width.max(column_width(names.clone()));
        let new_names = names.filter(|name| !self.rows.contains_key(*name));
        self.pending.extend(new_names.cloned());
    }

    /// Runs one batch after the other, until more nodes have failed than `batching` tolerates.
    fn run_batches(
        &mut self,
        client: &mut Client,
        request: &QueryRequest,
        batching: Batching,
    ) -> Result {
        let targets = list_targets(client, request)?;
        self.add_targets(targets.iter().map(|target| &target.name));
        let (batch_len, failures_max) = (
            batching.batch_len(&targets),
            batching.failures_max(&targets),
        );
        let (mut updated, mut failure_count) = (Vec::new(), 0);
        for batch in targets.chunks(batch_len) {
            let names = batch.iter().map(|target| &target.name);
            self.run_queries(client, &requests_for(request, names.clone()))?;
            failure_count += batch
                .iter()
                .filter(|target| self.has_failed(target))
                .count();
            if failure_count > failures_max {
                break;
            }
            let earlier_count = updated.len();
            let is_ok = |name: &&String| {
                self.rows
                    .get(*name)
                    .is_some_and(|row| row.has_status(OutcomeStatus::Ok))
            };
            updated.extend(names.filter(is_ok).cloned());
            if updated.len() > earlier_count {
                self.pause(batching.wait)?;
            }
            let check_not_interrupted = || self.check_not_interrupted();
            let lost = liveness::find_lost_nodes(
                client,
                request,
                &updated,
                batch_len,
                &check_not_interrupted,
            )?;
            failure_count += lost.len();
            for (name, fate) in lost {
                updated.retain(|updated_name| *updated_name != name);
                let reason = format!("the handler succeeded, but then the member {fate}");
                self.add_row(
                    name,
                    Row::finished(
                        QueryOutcome::new(OutcomeStatus::Down, reason).with_ran(Ran::Yes),
                        None,
                    ),
                );
            }
            if failure_count > failures_max {
                break;
            }
        }
        Ok(())
    }

    /// Whether a target's row counts toward `-max-failures`. A node that was down from the start is no sign of a bad
    /// deployment.
    fn has_failed(&self, target: &Target) -> bool {
        self.rows.get(&target.name).is_none_or(|row| {
            let is_down =
                row.has_status(OutcomeStatus::Down) || row.has_status(OutcomeStatus::Left);
            !self.is_acceptable(row) && (target.is_live() || !is_down)
        })
    }

    /// Sleeps, unless a signal interrupts the rollout.
    fn pause(&self, duration: Duration) -> Result {
        let (started_at, progress) = (Instant::now(), StatusLine::new());
        while let Some(remaining) = duration.checked_sub(started_at.elapsed()) {
            self.check_not_interrupted()?;
            progress.show(&format!("Waiting for {}s", remaining.as_secs() + 1));
            std::thread::sleep(remaining.min(POLL_INTERVAL));
        }
        Ok(())
    }

    /// Sends a query. While the agent is at its rate limit, tries again for as long as the query's timeout.
    fn send_query(
        &self,
        client: &mut Client,
        request: &QueryRequest,
    ) -> Result<Subscription<QueryReply>, ClientError> {
        let started_at = Instant::now();
        loop {
            let send_result = client.query(request);
            if !send_result.as_ref().is_err_and(is_query_limit)
                || Some(started_at.elapsed()) > request.timeout
                || self.pause(POLL_INTERVAL).is_err()
            {
                return send_result;
            }
        }
    }

    /// Sends the queries concurrently, and collects their outcomes.
    fn run_queries(&mut self, client: &mut Client, requests: &[QueryRequest]) -> Result {
        self.check_not_interrupted()?;
        let (sent_at, progress) = (Instant::now(), StatusLine::new());
        let mut subscriptions = Vec::new();
        for request in requests {
            let send_result = self.send_query(client, request);
            // Only a rejection proves that the query was not sent. Without batches, the agent lists the targets.
            if !self.pending.is_empty() && !matches!(send_result, Err(ClientError::Agent(_))) {
                self.contacted.extend(request.filter_nodes.iter().cloned());
            }
            subscriptions.push(send_result?);
        }
        let mut open_count = subscriptions.len();
        while open_count > 0 {
            client.wait(Some(POLL_INTERVAL))?;
            for subscription in &subscriptions {
                while let Some(reply) = client.next(subscription, Some(Duration::ZERO))? {
                    open_count -= usize::from(reply == QueryReply::Done);
                    self.handle_reply(reply, sent_at.elapsed(), &progress)?;
                }
            }
            self.check_not_interrupted()?;
            let total = self.rows.len() + self.pending.len();
            progress.show(&format_progress(self.rows.len(), total, self.unfinished()));
        }
        // Outcomes can be missing because the agent drops records when a client reads too slowly, or because a node of
        // the batch no longer matches the filters.
        match Vec::from_iter(self.unfinished().cloned()) {
            missing if missing.is_empty() => Ok(()),
            missing => fail(CommandError::MissingOutcomes(missing)),
        }
    }

    /// The targets that a query may have reached, and that have no outcome.
    fn unfinished(&self) -> impl Iterator<Item = &String> {
        self.pending.intersection(&self.contacted)
    }

    fn handle_reply(
        &mut self,
        reply: QueryReply,
        elapsed: Duration,
        progress: &StatusLine,
    ) -> Result {
        self.replies.record(&reply)?;
        match reply {
            QueryReply::Targets { nodes } => {
                self.add_targets(nodes.iter());
                self.contacted.extend(nodes);
            }
            QueryReply::Outcome { from, outcome } => {
                progress.clear();
                self.add_row(from, Row::finished(outcome, Some(elapsed)));
            }
            QueryReply::Ack { .. } | QueryReply::Response { .. } | QueryReply::Done => {}
        }
        Ok(())
    }

    fn add_row(&mut self, node: String, row: Row) {
        if self.format == OutputFormat::Text {
            row.print(&node, self.name_width);
        }
        self.pending.remove(&node);
        self.rows.insert(node, row);
    }

    /// Adds the rows of the targets that have no outcome, and prints the summary or the JSON document.
    fn print_conclusion(&mut self, arguments: &Arguments, elapsed: Duration) -> Result {
        for node in std::mem::take(&mut self.pending) {
            let row = if self.contacted.contains(&node) {
                Row::unfinished(self.replies.acks.contains_key(&node))
            } else {
                Row::skipped()
            };
            self.add_row(node, row);
        }
        let remaining = self.rows.iter().filter(|(_, row)| !self.is_acceptable(row));
        let remaining = Vec::from_iter(remaining.map(|(node, _)| node));
        let retry_command =
            (!remaining.is_empty()).then(|| retry::format_command(arguments, &remaining));
        if self.format == OutputFormat::Text {
            print_line(&format!("\n{}", format_summary(&self.rows, elapsed)));
            if let Some(command) = retry_command {
                print_line(&format!("To retry the rest:\n  {command}"));
            }
            return Ok(());
        }
        let mut json = self.replies.to_json();
        json["Outcomes"] = self
            .rows
            .iter()
            .map(|(node, row)| row.to_json(node))
            .collect();
        json["Retry"] = retry_command.into();
        print_line(&to_json(&json)?);
        Ok(())
    }
}
