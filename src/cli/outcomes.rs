//! `query -outcomes`: runs a query as a *rollout*, and prints one row per targeted node, followed by a summary.
//!
//! With `-batch`, the command selects the targets from the member list, and sends a separate query to each batch. The
//! agents know nothing of batches.
//!
//! Invariant: once a query has been sent, every target gets a row, however the command ends: after a failed batch, on
//! a signal, or if the connection to the agent is lost. The exit code is 0 only if all rows are acceptable.

mod rows;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

pub(super) use self::rows::format_details;
use self::rows::{Row, column_width, count_nodes, format_progress, format_summary};
use super::arguments::{Arguments, invalid_flag_value_error};
use super::error::CommandError;
use super::output::{OutputFormat, StatusLine, format_columns, print_line, to_json};
use super::rpc::{
    POLL_INTERVAL, QueryReplies, ROLLOUT_FLAGS, connect, register_signal_flag,
    rpc_error_with_prefix,
};
use super::{CliError, Result, fail};
use crate::client::{Client, ClientError, QueryReply};
use crate::model::{Member, MemberStatus, OutcomeStatus, QueryRequest};

/// The exit code if the query was sent but did not succeed on every node. Exit code 1 means that the command itself
/// failed.
const PARTIAL_FAILURE_EXIT_CODE: u8 = 2;
/// Maximum size of the node filter in one query of a batch, in bytes: half of the default `query_size_limit`. A larger
/// batch is sent as several concurrent queries.
const NODE_FILTER_BYTES_MAX: usize = 512;
/// Upper bound on the bytes that encoding adds to a name in a node filter.
const NAME_OVERHEAD_BYTES: usize = 3;

/// The value of `-batch`.
#[derive(Debug, Clone, Copy)]
enum BatchSize {
    Nodes(NonZero<usize>),
    /// A percentage of the targets, from 1 to 100.
    Percent(usize),
}

#[derive(Debug, thiserror::Error)]
#[error("expected a number of nodes, such as 5, or a percentage from 1% to 100%")]
struct InvalidBatchSize;

impl FromStr for BatchSize {
    type Err = InvalidBatchSize;

    fn from_str(text: &str) -> Result<Self, InvalidBatchSize> {
        match text.strip_suffix('%').map(str::parse) {
            Some(Ok(percent @ 1..=100)) => Ok(Self::Percent(percent)),
            Some(_) => Err(InvalidBatchSize),
            None => text.parse().map(Self::Nodes).or(Err(InvalidBatchSize)),
        }
    }
}

impl BatchSize {
    /// Number of nodes per batch. A percentage is rounded down, but to at least one node.
    fn node_count(self, target_count: usize) -> usize {
        match self {
            Self::Nodes(count) => count.get(),
            Self::Percent(percent) => (target_count * percent / 100).max(1),
        }
    }
}

/// A node that the filters select, with its status when the command started.
struct Target {
    name: String,
    /// `None` if the node is not a member.
    status: Option<MemberStatus>,
}

impl Target {
    const fn is_live(&self) -> bool {
        matches!(
            self.status,
            Some(MemberStatus::Alive | MemberStatus::Leaving)
        )
    }
}

/// Whether the flags ask for outcomes. All flags that are specific to rollouts imply `-outcomes`.
pub(super) fn is_requested(arguments: &Arguments) -> bool {
    ROLLOUT_FLAGS.iter().any(|flag| arguments.is_set(flag))
}

/// Runs the rollout and prints each node's outcome. With JSON output, nothing is printed until the rollout ends.
pub(super) fn run(arguments: &Arguments, request: &QueryRequest, format: OutputFormat) -> Result {
    for flag in ROLLOUT_FLAGS {
        arguments.reject_together("no-ack", flag)?;
    }
    let batch_size = arguments
        .value("batch")
        .map(BatchSize::from_str)
        .transpose();
    let batch_size = batch_size.map_err(invalid_flag_value_error("batch"))?;
    let mut client = connect(arguments)?;
    check_agent_supports_outcomes(&mut client)?;
    if arguments.is_enabled("dry-run") {
        return print_plan(&list_targets(&mut client, request)?, batch_size, format);
    }
    let mut rollout = Rollout {
        format,
        allows_left: arguments.is_enabled("allow-left"),
        // A CI runner cancels a job with SIGTERM.
        interrupted: register_signal_flag(&[SIGINT, SIGTERM, SIGHUP])?,
        ..Rollout::default()
    };
    let started_at = Instant::now();
    let run_result = match batch_size {
        Some(batch_size) => rollout.run_batches(&mut client, request, batch_size),
        None => rollout.run_queries(&mut client, std::slice::from_ref(request)),
    };
    if rollout.contacted.is_empty() && rollout.rows.is_empty() {
        return run_result.and_then(|_| fail(CommandError::MissingTargets));
    }
    rollout.print_conclusion(started_at.elapsed())?;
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

/// Selects the targets as the agent would, in the order of their batches: by name, except that the nodes that are down
/// come last, which gives them time to return.
fn list_targets(client: &mut Client, request: &QueryRequest) -> Result<Vec<Target>> {
    let names = (client.query_targets(request))
        .map_err(rpc_error_with_prefix("Error selecting the targets"))?;
    let members = (client.members()).map_err(rpc_error_with_prefix("Error getting members"))?;
    let entry = |member: &Member| (member.info.name.clone(), member.status);
    let statuses: BTreeMap<_, _> = members.iter().map(entry).collect();
    let targets = names.iter().map(|name| Target {
        name: name.to_string(),
        status: statuses.get(name.as_str()).copied(),
    });
    let mut targets: Vec<_> = targets.collect();
    targets.sort_by_key(|target| !target.is_live());
    Ok(targets)
}

/// Prints the targets of `-dry-run`, with their status and the number of their batch.
fn print_plan(targets: &[Target], batch_size: Option<BatchSize>, format: OutputFormat) -> Result {
    let batch_len = batch_size.map_or(usize::MAX, |size| size.node_count(targets.len()));
    let rows = targets.iter().enumerate().map(|(index, target)| {
        let status = target.status.map_or("not-a-member", MemberStatus::as_str);
        (&target.name, status, 1 + index / batch_len)
    });
    if format == OutputFormat::Json {
        let rows = rows
            .map(|(node, status, batch)| json!({"Node": node, "Status": status, "Batch": batch}));
        print_line(&to_json(&json!({"Targets": Value::from_iter(rows)}))?);
        return Ok(());
    }
    let rows = rows.map(|(node, status, batch)| {
        let batch = batch_size.map(|_| format!("batch {batch}"));
        vec![node.clone(), status.to_owned(), batch.unwrap_or_default()]
    });
    let (table, total) = (
        format_columns(&Vec::from_iter(rows)),
        count_nodes(targets.len()),
    );
    print_line(&format!(
        "{table}\n\nTotal: {total}; the query was not sent"
    ));
    Ok(())
}

/// Builds the queries for one batch. They keep the tag filters, so a node whose tags have changed meanwhile does not
/// run the handler.
fn batch_requests(request: &QueryRequest, batch: &[Target]) -> Vec<QueryRequest> {
    let (mut requests, mut free_bytes) = (Vec::<QueryRequest>::new(), 0);
    for Target { name, .. } in batch {
        let name_bytes = name.len() + NAME_OVERHEAD_BYTES;
        match requests.last_mut() {
            Some(last) if name_bytes <= free_bytes => last.filter_nodes.push(name.clone()),
            _ => {
                let filter_nodes = vec![name.clone()];
                requests.push(QueryRequest {
                    filter_nodes,
                    ..request.clone()
                });
                free_bytes = NODE_FILTER_BYTES_MAX;
            }
        }
        free_bytes = free_bytes.saturating_sub(name_bytes);
    }
    requests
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

    /// Runs one batch after the other, until a batch fails.
    fn run_batches(
        &mut self,
        client: &mut Client,
        request: &QueryRequest,
        size: BatchSize,
    ) -> Result {
        let targets = list_targets(client, request)?;
        self.add_targets(targets.iter().map(|target| &target.name));
        for batch in targets.chunks(size.node_count(targets.len())) {
            self.run_queries(client, &batch_requests(request, batch))?;
            let may_continue = |target: &Target| {
                self.rows.get(&target.name).is_some_and(|row| {
                    let is_down =
                        row.has_status(OutcomeStatus::Down) || row.has_status(OutcomeStatus::Left);
                    // A node that was down from the start is no sign of a bad deployment.
                    self.is_acceptable(row) || is_down && !target.is_live()
                })
            };
            if !batch.iter().all(may_continue) {
                break;
            }
        }
        Ok(())
    }

    /// Sends the queries concurrently, and collects their outcomes.
    fn run_queries(&mut self, client: &mut Client, requests: &[QueryRequest]) -> Result {
        self.check_not_interrupted()?;
        let (sent_at, progress) = (Instant::now(), StatusLine::new());
        let mut subscriptions = Vec::new();
        for request in requests {
            let send_result = client.query(request);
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
                self.add_row(from, Row::finished(outcome, elapsed));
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
    fn print_conclusion(&mut self, elapsed: Duration) -> Result {
        for node in std::mem::take(&mut self.pending) {
            let row = if self.contacted.contains(&node) {
                Row::unfinished(self.replies.acks.contains_key(&node))
            } else {
                Row::skipped()
            };
            self.add_row(node, row);
        }
        if self.format == OutputFormat::Text {
            print_line(&format!("\n{}", format_summary(&self.rows, elapsed)));
            return Ok(());
        }
        let mut json = self.replies.to_json();
        json["Outcomes"] = self
            .rows
            .iter()
            .map(|(node, row)| row.to_json(node))
            .collect();
        print_line(&to_json(&json)?);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_size_is_a_count_or_a_percentage() {
        let node_count = |text: &str| Some(BatchSize::from_str(text).ok()?.node_count(10));
        for (text, expected) in [("3", 3), ("25%", 2), ("1%", 1), ("100%", 10)] {
            assert_eq!(node_count(text), Some(expected), "{text}");
        }
        for text in ["", "0", "-1", "0%", "101%", "%", "half"] {
            assert_eq!(node_count(text), None, "{text}");
        }
    }

    #[test]
    fn large_batch_is_split_into_queries_that_cover_it() {
        let names = Vec::from_iter((0..100).map(|number| format!("web-{number:09}")));
        let batch = Vec::from_iter(names.iter().map(|name| Target {
            name: name.clone(),
            status: Some(MemberStatus::Alive),
        }));
        let requests = batch_requests(&QueryRequest::new("deploy"), &batch);
        let filters = Vec::from_iter(requests.into_iter().map(|request| request.filter_nodes));
        assert_eq!(
            Vec::from_iter(filters.iter().map(Vec::len)),
            [32, 32, 32, 4]
        );
        assert_eq!(filters.concat(), names);
    }
}
