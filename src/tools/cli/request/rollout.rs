//! Runs a request in batches, and decides after each whether to continue.
//!
//! A handler that succeeds shows only that an update has begun, because a service usually restarts
//! after it has responded. The [`Watchlist`] therefore checks the updated nodes after each batch.
//! Unless `-batch-wait` sets the pauses, the rollout also lets its first and its last update
//! *settle*: it pauses, and checks again. The first pause finds a release that does not come up,
//! before it reaches a second batch. The last keeps the exit status true.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::agent_link::AgentLink;
use super::liveness::{Run, Watchlist, ping};
use super::plan::{Batching, Target};
use super::roster::Roster;
use super::row::Row;
use super::rows::Rows;
use crate::cluster::serf::unsent_outcome;
use crate::model::{QueryOutcome, QueryParams, Ran};
use crate::tools::cli::commands::RequestArgs;
use crate::tools::cli::messages::summarize_names;
use crate::tools::cli::output::{StatusLine, print_error};
use crate::tools::cli::tag_filters::Exclusions;
use crate::tools::cli::{CliError, Result};

/// Long enough for a service to drain and stop.
const SETTLING_DURATION: Duration = Duration::from_secs(2);
/// How often a node is asked for its run. The first ping after a restart of the node can be lost.
const RUN_PINGS_MAX: usize = 3;

pub(super) struct Rollout<'a> {
    pub(super) arguments: &'a RequestArgs,
    pub(super) request: &'a QueryParams,
    pub(super) exclusions: &'a Exclusions,
    pub(super) batching: Batching,
    pub(super) link: &'a mut AgentLink,
    pub(super) rows: &'a mut Rows,
    pub(super) roster: Roster,
}

impl Rollout<'_> {
    pub(super) fn run(&mut self, targets: &[Target]) -> Result {
        let mut unchecked = Vec::new();
        let result = self.run_batches(targets, &mut unchecked);
        // With a gate, a handler's success alone is not `ok`.
        if self.arguments.wait_restart || !self.arguments.wait_tag.is_empty() {
            for name in unchecked {
                if self.rows.is_ok(&name) {
                    self.rows.add_row(name, Row::unchecked());
                }
            }
        }
        result
    }

    /// Runs one batch after the other, until more nodes have failed than `-max-failures` tolerates.
    /// Leaves in `unchecked` the nodes of a batch that has been sent, but not checked.
    fn run_batches(&mut self, targets: &[Target], unchecked: &mut Vec<String>) -> Result {
        let batch_len = self.batching.batch_len(targets);
        let failures_max = self.batching.failures_max(targets);
        // The batches after this one have only nodes that were down at the start.
        let last_live_index = targets.iter().rposition(Target::is_live).unwrap_or(0) / batch_len;
        let mut watchlist = Watchlist::new(
            &self.arguments.wait_tag,
            self.arguments.allow_left,
            batch_len,
            self.request.relay_factor,
        );
        let mut failure_count = 0;
        let mut has_settled = false;
        let mut has_unsettled_update = false;
        for (index, batch) in targets.chunks(batch_len).enumerate() {
            let mut nodes = self.select_nodes(batch, &watchlist)?;
            let mut runs = self.fetch_runs(&mut nodes)?;
            self.link.wait_until_ready(self.rows.deadline())?;
            let deadline = self.rows.deadline();
            unchecked.clone_from(&nodes);
            let batch_result = self
                .rows
                .run_batch(self.link, self.request, nodes, deadline);
            failure_count += batch
                .iter()
                .filter(|target| self.rows.has_failed(target))
                .count();
            match batch_result {
                _ if failure_count > failures_max => return batch_result,
                // The outcomes are lost with the agent. The next step reconnects.
                Err(CliError::Client(error)) if error.is_disconnected() => {
                    self.link.is_lost = true;
                    self.rows.add_unfinished_rows();
                }
                result => result?,
            }

            let mut pause = Duration::ZERO;
            for Target { name, .. } in batch {
                if self.rows.is_ok(name) {
                    watchlist.push(name.clone(), index, runs.remove(name));
                    pause = self.batching.wait.unwrap_or_default();
                    has_unsettled_update = self.batching.wait.is_none();
                }
            }
            // The exit status must not rest on an old check. A later batch updates only a node that
            // has returned since the start.
            let has_update = batch.iter().any(|target| self.rows.is_ok(&target.name));
            let may_be_last = index == last_live_index || (index > last_live_index && has_update);
            if may_be_last {
                self.roster.expire();
            }
            watchlist.pings_all = may_be_last;
            failure_count += self.check(&mut watchlist, index, pause)?;
            unchecked.clear();

            let must_settle = has_unsettled_update && (!has_settled || index >= last_live_index);
            if must_settle && failure_count <= failures_max {
                failure_count += self.check(&mut watchlist, index, SETTLING_DURATION)?;
                has_settled = true;
                has_unsettled_update = false;
            }
            if failure_count > failures_max {
                break;
            }
        }
        Ok(())
    }

    /// Returns the nodes of a batch that the negated filters still select. The others get their
    /// rows.
    fn select_nodes(&mut self, batch: &[Target], watchlist: &Watchlist<'_>) -> Result<Vec<String>> {
        self.link.retry(self.rows.deadline(), |link| {
            self.roster.refresh(&link.client)
        })?;
        let mut nodes = Vec::new();
        let mut already_tagged = Vec::new();
        for Target { name, .. } in batch {
            let member = self.roster.get(name);
            if member.is_some_and(|member| self.exclusions.excludes(member)) {
                self.rows
                    .add_outcome(name.clone(), QueryOutcome::retagged(), None);
                continue;
            }
            if member.is_some_and(|member| watchlist.missing_tag(member).is_none()) {
                already_tagged.push(name.as_str());
            }
            nodes.push(name.clone());
        }
        if !self.arguments.wait_tag.is_empty() && !already_tagged.is_empty() {
            print_error(&format!(
                "Warning: -wait-tag shows nothing for members that already had the tag before: {}",
                summarize_names(already_tagged.into_iter())
            ));
        }
        Ok(nodes)
    }

    /// With `-wait-restart`, returns the current run of each node. A node that does not accept a
    /// ping could not show a restart, so it gets its row, and is removed from `nodes`.
    fn fetch_runs(&mut self, nodes: &mut Vec<String>) -> Result<HashMap<String, Run>> {
        let mut runs = HashMap::new();
        if !self.arguments.wait_restart {
            return Ok(runs);
        }
        let mut refusals = HashMap::new();
        for _ in 0..RUN_PINGS_MAX {
            let silent = nodes.iter().filter(|node| !runs.contains_key(*node));
            let silent = Vec::from_iter(silent.cloned());
            let results = self.link.retry(self.rows.deadline(), |link| {
                ping(link, silent.clone(), self.request.relay_factor)
            })?;
            for (node, result) in results {
                match result {
                    Ok(run) => _ = runs.insert(node, run),
                    Err(outcome) => _ = refusals.insert(node, outcome),
                }
            }
        }
        for node in nodes.extract_if(.., |node| !runs.contains_key(node)) {
            let refusal = refusals.remove(&node).unwrap_or_else(unsent_outcome);
            let reason = format!("not sent, because a ping has failed: {}", refusal.reason);
            let outcome = QueryOutcome::new(refusal.status, reason).with_ran(Ran::No);
            self.rows.add_outcome(node, outcome, None);
        }

        let anonymous = nodes
            .iter()
            .filter(|node| runs.get(*node).is_some_and(Run::is_empty));
        let names = summarize_names(anonymous.map(String::as_str));
        if !names.is_empty() {
            print_error(&format!(
                "Warning: members that run Serf or an earlier build pass -wait-restart only if the update upgrades them: {names}"
            ));
        }
        Ok(runs)
    }

    /// Pauses, and then waits for the updated nodes. Returns how many are lost.
    fn check(
        &mut self,
        watchlist: &mut Watchlist<'_>,
        batch_index: usize,
        pause: Duration,
    ) -> Result<usize> {
        let resume_at = Instant::now() + pause;
        let deadline = self.rows.deadline() + pause;
        let lost = self.link.retry(deadline, |link| {
            pause_until(link, resume_at)?;
            watchlist.remove_lost_nodes(link, &mut self.roster, batch_index, deadline)
        })?;
        let lost_count = lost.len();
        for (name, outcome) in lost {
            self.rows.add_row(name, Row::finished(outcome, None));
        }
        Ok(lost_count)
    }
}

fn pause_until(link: &mut AgentLink, resume_at: Instant) -> Result {
    let status_line = StatusLine::new();
    while let Some(remaining) = resume_at.checked_duration_since(Instant::now()) {
        status_line.show(&format!("Waiting for {}s", remaining.as_secs() + 1));
        link.wait()?;
    }
    Ok(())
}
