//! Sends requests to named nodes, and reports what becomes of them.
//!
//! A request to many nodes travels in *pieces*. A piece that includes a Serf agent is a broadcast,
//! whose node filter counts toward `query_size_limit`. Only the agent knows whether that applies,
//! so a piece is halved until the agent accepts it. Each piece carries the time that is left, and
//! replies are read while further pieces wait for the agent's rate limit.
//!
//! Several requests can be open at once. The caller tells them apart by a *purpose* of its choice.
//!
//! Invariant: unless the exchange fails, every node gets exactly one outcome for each request.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::time::{Duration, Instant};

use super::AgentLink;
use super::open_queries::OpenQueries;
use crate::client::{AgentErrorKind, ClientError, QueryReply};
use crate::cluster::serf::unsent_outcome;
use crate::model::{OutcomeStatus, QueryOutcome, QueryParams};
use crate::tools::cli::Result;
use crate::tools::cli::rpc::POLL_INTERVAL;

/// Maximum size of the names in one piece, which bounds the agent's work for one command.
const NAME_BYTES_MAX: usize = 4096;
/// How long the targets have to confirm a withdrawal. A running handler sends no confirmation, and
/// a supervisor may allow only a second for the whole exit.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_millis(400);

/// The outcome of a request on one node.
pub(crate) struct Answer {
    pub(crate) node: String,
    pub(crate) outcome: QueryOutcome,
    /// The time until the outcome arrived, or `None` if the request was not sent.
    pub(crate) duration: Option<Duration>,
}

pub(crate) enum News {
    /// The request may have reached these nodes.
    Contacted(Vec<String>),
    /// An ack or a response.
    Reply(QueryReply),
    Answer(Answer),
}

/// What the pieces of one request have in common.
#[derive(Clone, Copy)]
struct Origin<P> {
    purpose: P,
    queued_at: Instant,
    deadline: Instant,
}

struct OpenPiece<P> {
    origin: Origin<P>,
    /// The nodes that have no outcome yet.
    awaited: BTreeSet<String>,
}

pub(crate) struct Exchange<P> {
    unsent: VecDeque<(Origin<P>, QueryParams)>,
    /// Pieces with more bytes of names than this are halved.
    name_bytes_max: usize,
    /// When to try again after the agent was busy.
    resume_at: Instant,
    /// The agent's rejection while the agent is not ready. If that state lasts until the deadline,
    /// the command fails, whereas a lasting rate limit only gives the nodes an outcome.
    unreadiness: Option<ClientError>,
    open: OpenQueries<OpenPiece<P>>,
    news: VecDeque<(P, News)>,
}

fn name_bytes(piece: &QueryParams) -> usize {
    piece.filter_nodes.iter().map(String::len).sum()
}

impl<P: Copy> Exchange<P> {
    pub(crate) fn new() -> Self {
        Self {
            unsent: VecDeque::new(),
            name_bytes_max: NAME_BYTES_MAX,
            resume_at: Instant::now(),
            unreadiness: None,
            open: OpenQueries::new(),
            news: VecDeque::new(),
        }
    }

    /// Queues `request` for these nodes. It keeps its tag filters, so a node whose tags have
    /// changed meanwhile does not run the handler.
    pub(crate) fn push(
        &mut self,
        purpose: P,
        request: &QueryParams,
        nodes: Vec<String>,
        deadline: Instant,
    ) {
        // An empty node filter would select all members.
        if nodes.is_empty() {
            return;
        }
        let origin = Origin {
            purpose,
            queued_at: Instant::now(),
            deadline,
        };
        let piece = QueryParams {
            name: request.name.clone(),
            payload: request.payload.clone(),
            filter_nodes: nodes,
            filter_tags: request.filter_tags.clone(),
            request_outcomes: true,
            relay_factor: request.relay_factor,
            ..QueryParams::default()
        };
        self.unsent.push_back((origin, piece));
    }

    /// Whether all requests have completed, and all news has been read.
    pub(crate) fn is_idle(&self) -> bool {
        self.news.is_empty() && self.unsent.is_empty() && self.open.is_empty()
    }

    /// Sends a piece if one is due, and otherwise waits briefly for a reply. Returns the next news,
    /// if there is any. After an error, only [`wind_down`](Self::wind_down) may be called.
    pub(crate) fn next(&mut self, link: &mut AgentLink) -> Result<Option<(P, News)>> {
        if self.news.is_empty() {
            link.check()?;
            if self.resume_at <= Instant::now()
                && let Some((origin, piece)) = self.next_piece()
            {
                self.send(link, origin, piece)?;
            } else {
                self.receive(link)?;
            }
        }
        Ok(self.news.pop_front())
    }

    /// Withdraws the open requests, and returns the news that has arrived, or arrives shortly.
    pub(crate) fn wind_down(mut self, link: &mut AgentLink) -> VecDeque<(P, News)> {
        let mut until = Instant::now();
        if !self.open.is_empty() && link.withdraw(WITHDRAWAL_TIMEOUT) {
            until += WITHDRAWAL_TIMEOUT;
        }
        while !self.open.is_empty() {
            match self.receive(link) {
                Ok(has_received) if has_received || Instant::now() < until => {}
                _ => break,
            }
        }
        self.news
    }

    fn next_piece(&mut self) -> Option<(Origin<P>, QueryParams)> {
        let (origin, mut piece) = self.unsent.pop_front()?;
        while piece.filter_nodes.len() > 1 && name_bytes(&piece) > self.name_bytes_max {
            let mut first_half = std::mem::take(&mut piece.filter_nodes);
            let rest = QueryParams {
                filter_nodes: first_half.split_off(first_half.len() / 2),
                ..piece.clone()
            };
            self.unsent.push_front((origin, rest));
            piece.filter_nodes = first_half;
        }
        Some((origin, piece))
    }

    fn send(&mut self, link: &AgentLink, origin: Origin<P>, mut piece: QueryParams) -> Result {
        let purpose = origin.purpose;
        let time_left = origin.deadline.saturating_duration_since(Instant::now());
        match self.unreadiness.take() {
            _ if !time_left.is_zero() => piece.timeout = Some(time_left),
            Some(rejection) => return Err(rejection.into()),
            None => {
                self.end_all(purpose, piece.filter_nodes, &unsent_outcome());
                return Ok(());
            }
        }

        let rejection = match link.client.query_replies(&piece).wait() {
            // Only a rejection proves that the request was not sent.
            Err(error @ (ClientError::Agent { .. } | ClientError::CommandTooLarge { .. })) => error,
            result => {
                let awaited = piece.filter_nodes.iter().cloned().collect();
                self.news
                    .push_back((purpose, News::Contacted(piece.filter_nodes)));
                self.open.push(result?, OpenPiece { origin, awaited });
                return Ok(());
            }
        };
        match rejection.agent_error_kind() {
            Some(AgentErrorKind::NoMatchingMember) => {
                self.end_all(purpose, piece.filter_nodes, &QueryOutcome::retagged());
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
        self.unsent.push_front((origin, piece));
        Ok(())
    }

    /// Gives these nodes an outcome that the agent has not reported.
    fn end_all(
        &mut self,
        purpose: P,
        nodes: impl IntoIterator<Item = String>,
        outcome: &QueryOutcome,
    ) {
        for node in nodes {
            let answer = Answer {
                node,
                outcome: outcome.clone(),
                duration: None,
            };
            self.news.push_back((purpose, News::Answer(answer)));
        }
    }

    /// Waits briefly for a reply, and returns whether there was one.
    fn receive(&mut self, link: &mut AgentLink) -> Result<bool> {
        let Some((index, reply)) = self.open.next_reply(link)? else {
            return Ok(false);
        };
        let piece = self.open.state_mut(index);
        let purpose = piece.origin.purpose;
        match reply {
            QueryReply::Done => {
                // The agent drops records when a client reads too slowly.
                let reason = "the agent has reported no outcome; the handler may have run";
                let outcome = QueryOutcome::new(OutcomeStatus::Lost, reason);
                let awaited = self.open.remove(index).awaited;
                self.end_all(purpose, awaited, &outcome);
            }
            QueryReply::Targets { nodes: selected } => {
                let selected = HashSet::<String>::from_iter(selected);
                let is_retagged = |node: &String| !selected.contains(node);
                let retagged = Vec::from_iter(piece.awaited.extract_if(.., is_retagged));
                self.end_all(purpose, retagged, &QueryOutcome::retagged());
            }
            QueryReply::Outcome { from, outcome } => {
                if piece.awaited.remove(&from) {
                    let answer = Answer {
                        node: from,
                        outcome,
                        duration: Some(piece.origin.queued_at.elapsed()),
                    };
                    self.news.push_back((purpose, News::Answer(answer)));
                }
            }
            reply => self.news.push_back((purpose, News::Reply(reply))),
        }
        Ok(true)
    }
}
