//! Finds the rollouts that hold the [lock](super) of a name. A rollout is a command that may
//! run on any member, so all members are asked.

use std::time::Duration;

use serde_json::{Value, json};

use super::protocol::LockState;
use crate::client::{QueryReply, RpcClient, RpcRecords};
use crate::model::{OutcomeStatus, QueryOutcome, QueryParams};
use crate::tools::cli::Result;
use crate::tools::cli::messages::summarize_names;
use crate::tools::cli::output::print_error;
use crate::tools::cli::printable::escape_line;
use crate::tools::cli::rpc::{poll_briefly, poll_next};
use crate::util::duration::format_duration;

/// A rollout that holds a lock, or is about to take it.
pub(crate) struct Holder {
    /// The agent through which it runs.
    pub(crate) node: String,
    /// `None` if the rollout does not respond, because it is suspended, or if its response is
    /// unknown.
    pub(crate) state: Option<LockState>,
}

impl Holder {
    fn from_outcome(node: String, outcome: &QueryOutcome) -> Option<Self> {
        let state = match outcome.status {
            OutcomeStatus::Ok => LockState::decode(&outcome.output),
            OutcomeStatus::TimedOut => None,
            _ => return None,
        };
        Some(Self { node, state })
    }

    const fn identity(&self) -> Option<(u32, Duration)> {
        match self.state {
            Some(LockState::Running { id, age }) => Some((id, age)),
            _ => None,
        }
    }

    /// Formats a text such as `rollout of 'deploy' through the agent n1 (ID 5fe3a10c, started 12s
    /// ago)`.
    pub(crate) fn describe(&self, name: &str) -> String {
        let details = match self.state {
            Some(LockState::Running { id, age }) => {
                format!("ID {id:08x}, started {} ago", format_duration(age))
            }
            Some(LockState::Starting) => "starting".to_owned(),
            None => "not responding".to_owned(),
        };
        let name = escape_line(name);
        let node = escape_line(&self.node);
        format!("rollout of '{name}' through the agent {node} ({details})")
    }

    pub(crate) fn to_json(&self) -> Value {
        let identity = self.identity();
        json!({
            "Node": self.node,
            "ID": identity.map(|(id, _)| format!("{id:08x}")),
            "AgeSeconds": identity.map(|(_, age)| age.as_secs()),
        })
    }
}

/// A search for the rollouts of one name, which runs in the agent while the command does other
/// work. Each wait ends early with the error of `check_stop`.
pub(crate) struct Search {
    replies: RpcRecords<QueryReply>,
    /// The members that run serfling, and have responded.
    responsive: Vec<String>,
    /// The live members that have not responded.
    silent: Vec<String>,
}

impl Search {
    /// Sends `check`, which comes from [`build_check`](super::protocol::build_check).
    pub(crate) fn start(client: &RpcClient, check: &QueryParams) -> Result<Self> {
        Ok(Self {
            replies: client.query_replies(check).wait()?,
            responsive: Vec::new(),
            silent: Vec::new(),
        })
    }

    /// Waits for the next outcome. Returns `None` after the last.
    pub(crate) fn next_outcome(
        &mut self,
        check_stop: impl Fn() -> Result,
    ) -> Result<Option<(String, QueryOutcome)>> {
        loop {
            check_stop()?;
            let reply = poll_briefly(|cx| poll_next(&mut self.replies, cx));
            match reply.transpose()? {
                Some(QueryReply::Done) => return Ok(None),
                Some(QueryReply::Outcome { from, outcome }) => return Ok(Some((from, outcome))),
                _ => {}
            }
        }
    }

    /// Waits for the next rollout. Returns `None` once every member has an outcome.
    pub(crate) fn next(&mut self, check_stop: impl Fn() -> Result) -> Result<Option<Holder>> {
        while let Some((node, outcome)) = self.next_outcome(&check_stop)? {
            match outcome.status {
                OutcomeStatus::Ok | OutcomeStatus::NoHandler => self.responsive.push(node.clone()),
                OutcomeStatus::Unreachable => self.silent.push(node.clone()),
                _ => {}
            }
            if let Some(holder) = Holder::from_outcome(node, &outcome) {
                return Ok(Some(holder));
            }
        }
        if !self.silent.is_empty() {
            print_error(&format!(
                "Warning: a rollout goes unnoticed if it runs through a member that does not respond: {}",
                summarize_names(self.silent.iter().map(String::as_str))
            ));
        }
        Ok(None)
    }

    pub(crate) const fn has_heard_all(&self) -> bool {
        self.silent.is_empty()
    }

    pub(crate) fn into_responsive_members(self) -> Vec<String> {
        self.responsive
    }

    pub(crate) fn finish(mut self, check_stop: impl Fn() -> Result) -> Result<Vec<Holder>> {
        let mut holders = Vec::new();
        while let Some(holder) = self.next(&check_stop)? {
            holders.push(holder);
        }
        Ok(holders)
    }
}
