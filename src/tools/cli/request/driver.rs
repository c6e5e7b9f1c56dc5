//! Performs the I/O of a request: it sends what a [`Rollout`] asks for, records the news in the
//! [`Targets`], and prints their reports.

use std::time::{Duration, Instant};

use super::agent_link::{AgentLink, is_transient};
use super::exchange::{Answer, Exchange, News};
use super::plan::Policy;
use super::printer::Printer;
use super::rollout::{Action, Call, Purpose, Rollout};
use super::roster::Roster;
use super::row::Row;
use super::targets::Targets;
use super::waiting::WaitIndicator;
use crate::client::QueryReply;
use crate::model::{QueryParams, ReservedName};
use crate::tools::cli::query_replies::QueryReplies;
use crate::tools::cli::tag_filters::Exclusions;
use crate::tools::cli::{CliError, Result};

/// Repeated attempts are also acknowledged through this many relays, because a Serf agent never
/// repeats an ack.
const RETRY_RELAY_FACTOR_MIN: u8 = 2;

pub(super) struct Driver<'a> {
    pub(super) link: &'a mut AgentLink,
    request: &'a QueryParams,
    pub(super) targets: Targets,
    pub(super) roster: Roster,
    /// The acks and responses of all batches.
    pub(super) replies: QueryReplies,
    pub(super) printer: Printer,
    exchange: Exchange<Purpose>,
    indicator: WaitIndicator,
    /// The start of the check that `indicator` shows, or `None` if it shows a batch.
    indicated_check: Option<Instant>,
}

impl<'a> Driver<'a> {
    pub(super) fn new(
        link: &'a mut AgentLink,
        request: &'a QueryParams,
        targets: Targets,
        roster: Roster,
        printer: Printer,
    ) -> Self {
        Self {
            link,
            request,
            targets,
            roster,
            replies: QueryReplies::default(),
            printer,
            exchange: Exchange::new(),
            indicator: WaitIndicator::new(),
            indicated_check: None,
        }
    }

    /// Sends the request to all targets at once.
    pub(super) fn send_to_all(&mut self, deadline: Instant) -> Result {
        let nodes = self.targets.names();
        self.exchange
            .push(Purpose::Update, self.request, nodes, deadline);
        while self.targets.finished_count() < self.targets.all().len() {
            match self.next_answer() {
                Ok(Some((_, answer))) => self.finish(answer),
                Ok(None) => {}
                Err(error) => {
                    self.wind_down();
                    return Err(error);
                }
            }
            self.print_reports();
            self.show_batch();
        }
        Ok(())
    }

    pub(super) fn roll_out(&mut self, policy: &Policy, exclusions: &Exclusions) -> Result {
        let mut rollout = Rollout::new(Instant::now(), policy, exclusions, &mut self.targets);
        while !rollout.is_finished() {
            let Err(error) = self.step(policy, &mut rollout) else {
                continue;
            };
            self.wind_down();
            match &error {
                CliError::Client(cause)
                    if is_transient(cause)
                        && rollout.handle_disconnect(Instant::now(), &mut self.targets) =>
                {
                    self.print_reports();
                    self.link.is_lost |= cause.is_disconnected();
                    self.link.wait_until_ready(rollout.deadline())?;
                    self.roster.expire();
                }
                _ => return Err(error),
            }
        }
        Ok(())
    }

    /// Performs one action, or waits briefly for an answer.
    fn step(&mut self, policy: &Policy, rollout: &mut Rollout<'_>) -> Result {
        self.print_reports();
        match rollout.poll_action(Instant::now()) {
            Some(Action::ListMembers { is_exact }) => {
                self.link.check()?;
                if is_exact {
                    self.roster.expire();
                }
                self.roster.refresh(&self.link.client)?;
                rollout.handle_members(Instant::now(), &mut self.targets, &self.roster);
            }
            Some(Action::Send(call)) => self.send(policy, call)?,
            None => {
                self.show_rollout(rollout);
                if let Some((purpose, answer)) = self.next_answer()? {
                    rollout.handle_answer(Instant::now(), &mut self.targets, purpose, answer);
                }
            }
        }
        Ok(())
    }

    fn send(&mut self, policy: &Policy, call: Call) -> Result {
        let name = match call.purpose {
            Purpose::Update => return self.send_batch(call.nodes, call.timeout),
            Purpose::Ping => ReservedName::Ping.to_string(),
            Purpose::Gate => policy.gate_request.clone().unwrap_or_default(),
        };
        let mut request = QueryParams::new(name);
        request.relay_factor = self.request.relay_factor;
        if call.is_retry {
            request.relay_factor = request.relay_factor.max(RETRY_RELAY_FACTOR_MIN);
        }
        let deadline = Instant::now() + call.timeout;
        self.exchange
            .push(call.purpose, &request, call.nodes, deadline);
        Ok(())
    }

    fn send_batch(&mut self, nodes: Vec<String>, timeout: Duration) -> Result {
        // Whatever is still open belongs to an earlier check, and must not outlive a reconnection.
        self.exchange = Exchange::new();
        self.link.wait_until_ready(Instant::now() + timeout)?;
        let deadline = Instant::now() + timeout;
        self.exchange
            .push(Purpose::Update, self.request, nodes, deadline);
        Ok(())
    }

    /// Waits briefly for news, and returns it if it is an answer.
    fn next_answer(&mut self) -> Result<Option<(Purpose, Answer)>> {
        match self.exchange.next(self.link)? {
            Some((purpose, News::Answer(answer))) => Ok(Some((purpose, answer))),
            Some((Purpose::Update, news)) => self.record(news).map(|()| None),
            Some(_) | None => Ok(None),
        }
    }

    /// Records news about the operator's request.
    pub(super) fn record(&mut self, news: News) -> Result {
        match news {
            News::Contacted(nodes) => {
                for node in &nodes {
                    self.targets.record_contact(node, false);
                }
            }
            News::Reply(reply) => {
                if let QueryReply::Ack { from } = &reply {
                    self.targets.record_contact(from, true);
                }
                self.replies.record(&reply)?;
            }
            News::Answer(answer) => self.finish(answer),
        }
        Ok(())
    }

    fn finish(&mut self, answer: Answer) {
        if let Some(index) = self.targets.index_of(&answer.node) {
            let row = Row::finished(answer.outcome, answer.duration);
            self.targets.finish(index, row);
        }
    }

    /// Withdraws the open requests after an error, and records their last outcomes.
    fn wind_down(&mut self) {
        let exchange = std::mem::replace(&mut self.exchange, Exchange::new());
        for (purpose, news) in exchange.wind_down(self.link) {
            if purpose == Purpose::Update {
                // The caller already has an error to report.
                let _ = self.record(news);
            }
        }
    }

    pub(super) fn print_reports(&mut self) {
        while let Some(report) = self.targets.poll_report() {
            self.indicator.clear();
            self.printer.print_report(&self.targets, report);
        }
    }

    /// Gives every target its row.
    pub(super) fn conclude(&mut self) {
        self.indicator.clear();
        self.targets.conclude(&self.roster);
        self.print_reports();
    }

    pub(super) fn show_batch(&mut self) {
        let targets = self.targets.all();
        let finished_count = self.targets.finished_count();
        let state = format!("{finished_count} of {} nodes finished", targets.len());
        let sent = targets.iter().filter(|target| target.is_sent());
        self.indicator.show(&state, sent.map(|target| &target.name));
    }

    fn show_rollout(&mut self, rollout: &Rollout<'_>) {
        let check = rollout.check();
        let starts_at = check.map(|check| check.starts_at());
        let pause = starts_at.and_then(|at| at.checked_duration_since(Instant::now()));
        if let Some(remaining) = pause {
            return self.indicator.show_pause(remaining);
        }
        if self.indicated_check != starts_at {
            self.indicated_check = starts_at;
            self.indicator = WaitIndicator::new();
        }
        match check {
            Some(check) => {
                let awaited = check.awaited().map(|index| &self.targets[index].name);
                self.indicator.show("Updated", awaited);
            }
            None => self.show_batch(),
        }
    }
}
