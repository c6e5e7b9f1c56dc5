//! Starts the scripts of requests, which bypass the queues of events and queries.
//!
//! The node keeps the backlog, and assigns the scripts one request per name. That request normally
//! starts immediately. It waits here only for a script of its own name: one that has outlived its
//! request, or that runs for a plain query. It does not wait for the snapshot, because a restarted
//! node accepts no request twice.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use log::warn;

use super::invocations::{Invocation, Termination};
use super::{HandlerCommand, HandlerScheduler};
use crate::model::{ClusterEvent, QueryId, QueryOutcome, RequestEvent, Ticket};
use crate::server::sessions::responders::reject_unprivileged;
use crate::server::sessions::{HandlerProcesses, RunningHandler};

/// How many cancellations wait for one script. Beyond that, the oldest times out.
const WAITING_CANCELS_MAX: usize = 16;

/// A request with scripts that have yet to start.
#[derive(Debug)]
pub(super) struct AssignedRequest {
    pub(super) request: RequestEvent,
    assigned_at: Instant,
    scripts: VecDeque<Arc<str>>,
    /// Whether an earlier script has started.
    has_started: bool,
}

impl AssignedRequest {
    fn must_wait_for(&self, invocation: &Invocation) -> bool {
        let Some(active) = invocation.running() else {
            return false;
        };
        let name = &self.request.query.name;
        match &*active.event {
            ClusterEvent::Request(running) => running.query.name == *name,
            ClusterEvent::Query(running) => {
                running.name == *name && self.scripts.contains(&invocation.script)
            }
            ClusterEvent::Member(_) | ClusterEvent::User(_) => false,
        }
    }

    const fn end(&self, outcome: QueryOutcome) -> HandlerCommand {
        HandlerCommand::ReportRequestOutcome {
            query_id: self.request.query.id,
            ticket: self.request.ticket,
            outcome,
        }
    }
}

/// Answers a cancellation whose script has left a process that no signal reaches. That may be a
/// service, which never exits.
pub(super) fn report_escape(query_id: QueryId) -> HandlerCommand {
    // A reason is limited to 128 bytes.
    let reason =
        "ended the handler's process group, but a process that has left it is still running";
    let advice = "further requests of this name wait until that process exits; find it on the member, and end it";
    let outcome = QueryOutcome::failed(reason).with_output(advice.as_bytes());
    HandlerCommand::ReportOutcome { query_id, outcome }
}

impl HandlerScheduler {
    /// Takes a request that the node has assigned to the scripts.
    pub(in crate::agent) fn handle_request(&mut self, now: Instant, request: RequestEvent) {
        self.requests.push_back(AssignedRequest {
            request,
            assigned_at: now,
            scripts: VecDeque::new(),
            has_started: false,
        });
        self.start_ready_requests(now);
    }

    /// Rejects a request that its sender no longer wants, unless one of its scripts has started.
    pub(in crate::agent) fn withdraw_request(&mut self, ticket: Ticket) {
        self.requests.retain(|assigned| {
            let is_withdrawn = assigned.request.ticket == ticket && !assigned.has_started;
            if is_withdrawn {
                self.commands
                    .push_back(assigned.end(QueryOutcome::withdrawn()));
            }
            !is_withdrawn
        });
    }

    /// The ticket of the request with this name for which a script runs, if any.
    pub(in crate::agent) fn running_request(&self, name: &str) -> Option<Ticket> {
        let mut running = self.invocations.values().filter_map(Invocation::running);
        running.find_map(|active| match &*active.event {
            ClusterEvent::Request(request) if request.query.name == name => Some(request.ticket),
            _ => None,
        })
    }

    /// Whether a `request:` handler has this name.
    pub(super) fn is_root_only(&self, name: &str) -> bool {
        let handlers = self.handlers.iter();
        let mut names = handlers.flat_map(|handler| handler.root_only_names());
        names.any(|root_only| root_only == name)
    }

    /// Whether a `request:` handler runs for this name, even if a reload has removed it since.
    pub(in crate::agent) fn runs_root_only_handler(&self, name: &str) -> bool {
        let mut running = self.invocations.values().filter_map(Invocation::running);
        running.any(|active| match &*active.event {
            ClusterEvent::Request(request) => active.is_root_only && request.query.name == name,
            _ => false,
        })
    }

    /// Terminates the script that runs for a request, and starts none of its further scripts. The
    /// cancellation `report_to` gets its outcome once the script has exited, or only an escaped
    /// process is left.
    pub(in crate::agent) fn cancel_request(&mut self, ticket: Ticket, report_to: QueryId) {
        let running = self.invocations.iter_mut().find(|(_, invocation)| {
            let event = invocation.running().map(|active| &*active.event);
            matches!(event, Some(ClusterEvent::Request(request)) if request.ticket == ticket)
        });
        let Some((
            &invocation_id,
            Invocation {
                active: Some(active),
                ..
            },
        )) = running
        else {
            return debug_assert!(false, "the caller has just found the script");
        };

        if matches!(active.processes, HandlerProcesses::Escaped) {
            self.commands.push_back(report_escape(report_to));
        } else {
            if active.cancel_ids.len() == WAITING_CANCELS_MAX {
                active.cancel_ids.pop_front();
            }
            active.cancel_ids.push_back(report_to);
        }
        if active.termination.is_none() {
            active.termination = Some(Termination::Canceled);
            active.timer = None;
            self.commands
                .push_back(HandlerCommand::Terminate { invocation_id });
        }
        self.requests.retain(|assigned| {
            let is_canceled = assigned.request.ticket == ticket;
            if is_canceled {
                self.outcomes
                    .skip(assigned.request.query.id, assigned.scripts.len());
            }
            !is_canceled
        });
    }

    /// Starts no further script for the assigned requests, and returns those that have not run at
    /// all.
    pub(in crate::agent) fn drop_requests(&mut self) -> impl Iterator<Item = RequestEvent> {
        let requests = self.requests.drain(..);
        requests
            .filter(|assigned| !assigned.has_started)
            .map(|assigned| assigned.request)
    }

    /// The scripts that run for a request, or hold one up.
    pub(in crate::agent) fn running_request_handlers(
        &self,
    ) -> impl Iterator<Item = RunningHandler> {
        self.invocations.values().filter_map(|invocation| {
            let active = invocation.running()?;
            let mut requests = self.requests.iter();
            let blocked = requests
                .find(|assigned| !assigned.has_started && assigned.must_wait_for(invocation));
            if !matches!(*active.event, ClusterEvent::Request(_)) && blocked.is_none() {
                return None;
            }
            Some(RunningHandler {
                event: Arc::clone(&active.event),
                processes: active.processes,
                started_at: active.started_at,
                blocks_assigned_since: blocked.map(|blocked| blocked.assigned_at),
            })
        })
    }

    /// Starts the next script of each request that need not wait, and drops the requests that have
    /// expired.
    pub(super) fn start_ready_requests(&mut self, now: Instant) {
        let mut requests = std::mem::take(&mut self.requests);
        requests.retain_mut(|assigned| self.advance_request(now, assigned));
        self.requests = requests;
    }

    /// Returns whether the request still has scripts to start.
    fn advance_request(&mut self, now: Instant, assigned: &mut AssignedRequest) -> bool {
        let request = &assigned.request.query;
        if !assigned.has_started {
            // A reload applies to a waiting request, and can make its name root-only. The request
            // may also have been waiting for a subscriber that is gone.
            if request.is_unprivileged && self.is_root_only(&request.name) {
                self.commands
                    .push_back(assigned.end(reject_unprivileged(request)));
                return false;
            }
            let handlers = self.handlers.iter();
            assigned.scripts = handlers
                .filter(|handler| handler.matches_request(&request.name))
                .map(|handler| Arc::clone(&handler.script))
                .collect();
        }
        let Some(script) = assigned.scripts.front().cloned() else {
            self.commands
                .push_back(assigned.end(QueryOutcome::no_responder(&request.name)));
            return false;
        };
        if request.deadline <= now {
            warn!(
                "agent: Not starting script '{script}': the request '{}' has timed out",
                request.name
            );
            self.outcomes.abandon(request.id);
            return false;
        }
        let mut invocations = self.invocations.values();
        if !invocations.any(|invocation| assigned.must_wait_for(invocation)) {
            if !assigned.has_started {
                assigned.has_started = true;
                self.outcomes.register(request.id, assigned.scripts.len());
                self.history
                    .start(now, &assigned.request, assigned.scripts.len());
            }
            assigned.scripts.pop_front();
            let event = ClusterEvent::Request(assigned.request.clone());
            self.start_invocation(now, script, Arc::new(event), None);
        }
        !assigned.scripts.is_empty()
    }
}
