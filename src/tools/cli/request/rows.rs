//! Collects the outcomes of a request, and prints each target's row and the conclusion.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::agent_link::AgentLink;
use super::exchange::{Exchange, News};
use super::plan::Target;
use super::retry::RetryAdvice;
use super::row::{Row, format_summary};
use super::waiting::WaitIndicator;
use crate::client::QueryReply;
use crate::model::{OutcomeStatus, QueryOutcome, QueryParams, Ran};
use crate::tools::cli::error::CommandError;
use crate::tools::cli::go_flags::CommandLine;
use crate::tools::cli::output::{OutputFormat, print_line, to_json};
use crate::tools::cli::query_replies::QueryReplies;
use crate::tools::cli::{Result, fail};

/// What is known about each target so far.
#[derive(Default)]
pub(super) struct Rows {
    pub(super) format: OutputFormat,
    pub(super) allows_left: bool,
    /// The limit on each wait: for outcomes, for updated nodes, and for the agent.
    pub(super) timeout: Duration,
    /// The targets that have no row yet.
    pub(super) pending: BTreeSet<String>,
    /// Those of them that the request may have reached.
    pub(super) unfinished: BTreeSet<String>,
    /// Whether the request may have reached any target.
    pub(super) has_contacted: bool,
    /// The targets that do not exist or were retagged. They neither stop a rollout, nor can a retry
    /// reach them.
    pub(super) unselectable: BTreeSet<String>,
    pub(super) by_node: BTreeMap<String, Row>,
    /// The acks and responses of all batches.
    pub(super) replies: QueryReplies,
    pub(super) name_width: usize,
}

impl Rows {
    pub(super) fn is_acceptable(&self, row: &Row) -> bool {
        let is_allowed_leave = self.allows_left && row.has_status(OutcomeStatus::Left);
        row.has_status(OutcomeStatus::Ok) || is_allowed_leave
    }

    pub(super) fn is_ok(&self, node: &str) -> bool {
        let row = self.by_node.get(node);
        row.is_some_and(|row| row.has_status(OutcomeStatus::Ok))
    }

    /// The deadline of a wait that starts now.
    pub(super) fn deadline(&self) -> Instant {
        Instant::now() + self.timeout
    }

    /// Whether a target's row counts toward `-max-failures`. A node that was down from the start is
    /// no sign of a bad deployment.
    pub(super) fn has_failed(&self, target: &Target) -> bool {
        let Some(row) = self.by_node.get(&target.name) else {
            return true;
        };
        if self.is_acceptable(row) || self.is_unselectable(&target.name, row) {
            return false;
        }
        let is_down = row.has_status(OutcomeStatus::Down) || row.has_status(OutcomeStatus::Left);
        let was_already_down = is_down && !target.is_live();
        !was_already_down
    }

    fn is_unselectable(&self, node: &str, row: &Row) -> bool {
        // A node that did not exist at the start may have joined since.
        self.unselectable.contains(node) && row.ran() == Ran::No
    }

    /// Sends the request to these nodes concurrently, and collects their outcomes.
    pub(super) fn run_batch(
        &mut self,
        link: &mut AgentLink,
        request: &QueryParams,
        nodes: Vec<String>,
        deadline: Instant,
    ) -> Result {
        let sent_at = Instant::now();
        let mut indicator = WaitIndicator::new();
        let mut exchange = Exchange::new(deadline);
        exchange.push(request, nodes);
        while let Some(news) = exchange.next(link)? {
            self.handle_news(news, sent_at, &mut indicator)?;
        }
        self.check_all_finished()
    }

    pub(super) fn handle_news(
        &mut self,
        news: News,
        sent_at: Instant,
        indicator: &mut WaitIndicator,
    ) -> Result {
        match news {
            News::Contacted(nodes) => {
                self.has_contacted = true;
                self.unfinished.extend(nodes);
            }
            News::Reply(reply) => {
                self.replies.record(&reply)?;
                if let QueryReply::Outcome { from, outcome } = reply {
                    indicator.clear();
                    self.add_outcome(from, outcome, Some(sent_at.elapsed()));
                }
            }
            News::NotSent(node, outcome) => {
                indicator.clear();
                self.add_outcome(node, outcome, None);
            }
            News::Idle => {}
        }
        let finished_count = self.by_node.len();
        let total = finished_count + self.pending.len();
        let state = format!("{finished_count} of {total} nodes finished");
        indicator.show(&state, self.unfinished.iter());
        Ok(())
    }

    /// Outcomes can be missing because the agent drops records when a client reads too slowly.
    pub(super) fn check_all_finished(&self) -> Result {
        if self.unfinished.is_empty() {
            return Ok(());
        }
        let missing = Vec::from_iter(self.unfinished.iter().cloned());
        fail(CommandError::MissingOutcomes(missing))
    }

    pub(super) fn add_outcome(
        &mut self,
        node: String,
        outcome: QueryOutcome,
        duration: Option<Duration>,
    ) {
        if outcome.status == OutcomeStatus::Skipped {
            self.unselectable.insert(node.clone());
        }
        self.add_row(node, Row::finished(outcome, duration));
    }

    pub(super) fn add_row(&mut self, node: String, row: Row) {
        if self.format == OutputFormat::Text {
            row.print(&node, self.name_width);
        }
        self.pending.remove(&node);
        self.unfinished.remove(&node);
        self.by_node.insert(node, row);
    }

    /// Whether no node seems to have a handler, which usually means that the name of the request is
    /// mistyped.
    fn is_name_unknown(&self) -> bool {
        let ran_nowhere = self.by_node.values().all(|row| row.ran() == Ran::No);
        let lacks_handler = |row: &Row| row.has_status(OutcomeStatus::NoHandler);
        ran_nowhere && self.by_node.values().any(lacks_handler)
    }

    /// Gives up on the outcomes that have not arrived.
    pub(super) fn add_unfinished_rows(&mut self) {
        for node in std::mem::take(&mut self.unfinished) {
            let row = Row::unfinished(self.replies.acks.contains_key(&node));
            self.add_row(node, row);
        }
    }

    /// Adds the rows of the targets that were not reached, and prints the summary or the JSON
    /// document. With `retried_line`, it also says how to retry that command.
    pub(super) fn print_conclusion(
        &mut self,
        retried_line: Option<&CommandLine>,
        elapsed: Duration,
    ) -> Result {
        for node in std::mem::take(&mut self.pending) {
            self.add_row(node, Row::skipped());
        }

        let is_name_unknown = self.is_name_unknown();
        let remaining = self.by_node.iter().filter(|(node, row)| {
            !is_name_unknown && !self.is_acceptable(row) && !self.is_unselectable(node, row)
        });
        let advice = retried_line.map(|line| RetryAdvice::new(line, remaining));
        let advice = advice.unwrap_or_default();
        if self.format == OutputFormat::Text {
            print_line(&format!("\n{}", format_summary(&self.by_node, elapsed)));
            advice.print();
            return Ok(());
        }

        let mut json = self.replies.to_json();
        json["Outcomes"] = self
            .by_node
            .iter()
            .map(|(node, row)| row.to_json(node))
            .collect();
        json["Retry"] = advice.command.into();
        print_line(&to_json(&json)?);
        Ok(())
    }
}
