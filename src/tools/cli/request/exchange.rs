//! Sends requests to named nodes under one deadline, and reports what becomes of them.
//!
//! A request to many nodes travels in *pieces*. A piece that includes a Serf agent is a broadcast,
//! whose node filter counts toward `query_size_limit`. Only the agent knows whether that applies,
//! so a piece is halved until the agent accepts it. Each piece carries the time that is left, and
//! replies are read while further pieces wait for the agent's rate limit.
//!
//! An error or a signal ends the sending, and withdraws the open requests. It is returned only
//! after the outcomes that have arrived, or arrive shortly.
//!
//! Invariant: unless the exchange fails or the agent drops records, every node gets one outcome.

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use super::agent_link::AgentLink;
use super::open_queries::OpenQueries;
use crate::client::{AgentErrorKind, ClientError, QueryReply};
use crate::cluster::serf::unsent_outcome;
use crate::model::{QueryOutcome, QueryParams};
use crate::tools::cli::rpc::POLL_INTERVAL;
use crate::tools::cli::{CliError, Result};

/// Maximum size of the names in one piece, which bounds the agent's work for one command.
const NAME_BYTES_MAX: usize = 4096;
/// How long the targets have to confirm a withdrawal. A running handler sends no confirmation, and
/// a supervisor may allow only a second for the whole exit.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_millis(400);

pub(super) enum News {
    /// The request may have reached these nodes.
    Contacted(Vec<String>),
    /// An ack, a response or an outcome.
    Reply(QueryReply),
    /// The request was not sent to this node.
    NotSent(String, QueryOutcome),
    /// Nothing has happened for a moment.
    Idle,
}

pub(super) struct Exchange {
    deadline: Instant,
    unsent: VecDeque<QueryParams>,
    /// Pieces with more bytes of names than this are halved.
    name_bytes_max: usize,
    /// When to try again after the agent was busy.
    resume_at: Instant,
    /// Set while the agent is not ready. Unlike a rate limit, that fails the command if it lasts.
    unreadiness: Option<ClientError>,
    /// The open pieces, each with its nodes until the agent has listed its targets.
    replies: OpenQueries<Vec<String>>,
    news: VecDeque<News>,
    /// What has ended the sending, and until when outcomes are still awaited.
    failure: Option<(CliError, Instant)>,
}

fn name_bytes(piece: &QueryParams) -> usize {
    piece.filter_nodes.iter().map(String::len).sum()
}

impl Exchange {
    pub(super) fn new(deadline: Instant) -> Self {
        Self {
            deadline,
            unsent: VecDeque::new(),
            name_bytes_max: NAME_BYTES_MAX,
            resume_at: Instant::now(),
            unreadiness: None,
            replies: OpenQueries::new(),
            news: VecDeque::new(),
            failure: None,
        }
    }

    /// Queues `request` for these nodes. It keeps its tag filters, so a node whose tags have
    /// changed meanwhile does not run the handler.
    pub(super) fn push(&mut self, request: &QueryParams, nodes: Vec<String>) {
        // An empty node filter would select all members.
        if !nodes.is_empty() {
            self.unsent.push_back(QueryParams {
                name: request.name.clone(),
                payload: request.payload.clone(),
                filter_nodes: nodes,
                filter_tags: request.filter_tags.clone(),
                request_outcomes: true,
                relay_factor: request.relay_factor,
                ..QueryParams::default()
            });
        }
    }

    /// Waits briefly for news. Returns `None` once all requests have completed.
    pub(super) fn next(&mut self, link: &mut AgentLink) -> Result<Option<News>> {
        loop {
            if let Some(news) = self.news.pop_front() {
                return Ok(Some(news));
            }
            if let Some((error, until)) = self.failure.take() {
                if self.replies.is_empty() {
                    return Err(error);
                }
                match self.receive(link) {
                    Ok(has_received) if has_received || Instant::now() < until => {}
                    _ => return Err(error),
                }
                self.failure = Some((error, until));
            } else if self.unsent.is_empty() && self.replies.is_empty() {
                return Ok(None);
            } else if let Err(error) = self.advance(link) {
                let mut until = Instant::now();
                if !self.replies.is_empty() && link.withdraw(WITHDRAWAL_TIMEOUT) {
                    until += WITHDRAWAL_TIMEOUT;
                }
                self.failure = Some((error, until));
            }
        }
    }

    /// Sends a piece if one is due, and otherwise waits briefly for a reply.
    fn advance(&mut self, link: &mut AgentLink) -> Result {
        link.interrupt.check()?;
        if self.resume_at <= Instant::now()
            && let Some(piece) = self.next_piece()
        {
            return self.send(link, piece);
        }
        if !self.receive(link)? {
            self.news.push_back(News::Idle);
        }
        Ok(())
    }

    fn next_piece(&mut self) -> Option<QueryParams> {
        let mut piece = self.unsent.pop_front()?;
        while piece.filter_nodes.len() > 1 && name_bytes(&piece) > self.name_bytes_max {
            let mut first_half = std::mem::take(&mut piece.filter_nodes);
            self.unsent.push_front(QueryParams {
                filter_nodes: first_half.split_off(first_half.len() / 2),
                ..piece.clone()
            });
            piece.filter_nodes = first_half;
        }
        Some(piece)
    }

    fn send(&mut self, link: &AgentLink, mut piece: QueryParams) -> Result {
        let time_left = self.deadline.saturating_duration_since(Instant::now());
        match self.unreadiness.take() {
            _ if !time_left.is_zero() => piece.timeout = Some(time_left),
            Some(rejection) => return Err(rejection.into()),
            None => {
                self.skip(piece.filter_nodes, &unsent_outcome());
                return Ok(());
            }
        }

        let rejection = match link.client.query_replies(&piece).wait() {
            // Only a rejection proves that the request was not sent.
            Err(error @ (ClientError::Agent { .. } | ClientError::CommandTooLarge { .. })) => error,
            result => {
                self.news
                    .push_back(News::Contacted(piece.filter_nodes.clone()));
                self.replies.push(result?, piece.filter_nodes);
                return Ok(());
            }
        };
        match rejection.agent_error_kind() {
            Some(AgentErrorKind::NoMatchingMember) => {
                self.skip(piece.filter_nodes, &QueryOutcome::retagged());
                return Ok(());
            }
            Some(AgentErrorKind::QueryTooLarge) if piece.filter_nodes.len() > 1 => {
                self.name_bytes_max = name_bytes(&piece).saturating_sub(1);
            }
            Some(kind @ (AgentErrorKind::NotReady | AgentErrorKind::TooManyQueries)) => {
                self.unreadiness = (kind == AgentErrorKind::NotReady).then_some(rejection);
                self.resume_at = Instant::now() + POLL_INTERVAL;
            }
            _ => return Err(rejection.into()),
        }
        self.unsent.push_front(piece);
        Ok(())
    }

    fn skip(&mut self, nodes: Vec<String>, outcome: &QueryOutcome) {
        let news = nodes
            .into_iter()
            .map(|node| News::NotSent(node, outcome.clone()));
        self.news.extend(news);
    }

    /// Waits briefly for a reply, and returns whether there was one.
    fn receive(&mut self, link: &mut AgentLink) -> Result<bool> {
        let Some((index, reply)) = self.replies.next_reply(link)? else {
            return Ok(false);
        };
        match reply {
            QueryReply::Done => {
                self.replies.remove(index);
            }
            QueryReply::Targets { nodes: selected } => {
                let selected = HashSet::<String>::from_iter(selected);
                let mut retagged = std::mem::take(self.replies.state_mut(index));
                retagged.retain(|node| !selected.contains(node));
                self.skip(retagged, &QueryOutcome::retagged());
            }
            reply => self.news.push_back(News::Reply(reply)),
        }
        Ok(true)
    }
}
