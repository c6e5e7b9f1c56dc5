//! Cancels the running requests of one name, for `serfling request -cancel`.
//!
//! It takes two reserved requests. The first has no payload and cancels nothing: the node responds
//! with a *token* for the requests that are running, if there are any. The second returns the
//! token, and cancels those of them that still run. Requests of one name start in the order of
//! their tickets, so the token needs only the newest ticket, and the ID of the run that has issued
//! it.
//!
//! A script is terminated, and its owner responds once it has exited. Only the owner knows which
//! script runs, so a node with scripts passes both requests through it. Any other responder can
//! only be told. It also holds requests that it has not started, and only it knows which. The first
//! request is therefore announced to it, and it notes then what the second may cancel.
//!
//! Invariant: however late a token arrives, it cancels no request that has arrived after it was
//! issued, and none that was still waiting when the latest cancellation was announced.

use std::time::Instant;

use super::{NodeCore, NodeEvent};
use crate::model::{CancelStep, QueryEvent, QueryOutcome, Ticket};
use crate::server::sessions::responders::{ResponderId, reject_unprivileged};
use crate::util::log::info;

fn encode_token(run_id: u64, newest: Ticket) -> String {
    format!("{run_id:x}-{}", newest.0)
}

/// Returns the newest ticket, unless the token is from another run.
fn decode_token(run_id: u64, token: &[u8]) -> Option<Ticket> {
    let token = str::from_utf8(token).ok()?;
    let ticket = token.strip_prefix(&format!("{run_id:x}-"))?;
    ticket.parse().ok().map(Ticket)
}

impl NodeCore {
    /// Handles either of the reserved requests about the requests with this name, or leaves that to
    /// the owner of the scripts.
    pub(super) fn receive_cancel(&mut self, now: Instant, cancel: &QueryEvent, name: &str) {
        if cancel.is_unprivileged && self.sessions.responders.goes_to_root_only_handler(name) {
            let outcome = reject_unprivileged(cancel);
            self.cluster.report_outcome(now, cancel.id, &outcome);
        } else if self.sessions.responders.has_fallback() {
            self.push_event(NodeEvent::CancelReceived {
                cancel: cancel.clone(),
                name: name.to_owned(),
            });
        } else {
            self.apply_cancel(now, cancel, name, None);
        }
    }

    /// Handles a [`NodeEvent::CancelReceived`]. `script_ticket` is that of the request of this name
    /// for which a script runs. Returns that ticket if the owner must terminate the script, and
    /// then report the outcome of `cancel`.
    pub fn handle_cancel(
        &mut self,
        now: Instant,
        cancel: &QueryEvent,
        name: &str,
        script_ticket: Option<Ticket>,
    ) -> Option<Ticket> {
        let canceled_ticket = self.apply_cancel(now, cancel, name, script_ticket);
        self.process_pending(now);
        canceled_ticket
    }

    fn apply_cancel(
        &mut self,
        now: Instant,
        cancel: &QueryEvent,
        name: &str,
        script_ticket: Option<Ticket>,
    ) -> Option<Ticket> {
        let run_id = self.cluster.run_id();
        let mut canceled_ticket = None;
        let outcome = if cancel.payload.is_empty() {
            let mut newest = script_ticket;
            for (responder, ticket) in self
                .sessions
                .responders
                .busy_subscribers(name, Ticket(u64::MAX))
            {
                self.tell_responder(responder, name, CancelStep::Announce);
                newest = newest.max(Some(ticket));
            }
            let token = newest.map(|newest| encode_token(run_id, newest));
            Some(QueryOutcome::response(token.unwrap_or_default().as_bytes()))
        } else if let Some(newest) = decode_token(run_id, &cancel.payload) {
            info!(
                "agent: Canceling request '{name}' for {}",
                cancel.sender_name()
            );
            canceled_ticket = script_ticket.filter(|ticket| *ticket <= newest);
            self.cancel_responders(name, newest, canceled_ticket)
        } else {
            let reason = "the member has restarted, so it can no longer end the handler";
            Some(QueryOutcome::failed(reason))
        };
        if let Some(outcome) = outcome {
            self.cluster.report_outcome(now, cancel.id, &outcome);
        }
        canceled_ticket
    }

    /// Cancels the responders' requests up to the ticket `newest`. Returns the outcome, unless that
    /// has to wait for the script of the request `script_ticket`.
    fn cancel_responders(
        &mut self,
        name: &str,
        newest: Ticket,
        script_ticket: Option<Ticket>,
    ) -> Option<QueryOutcome> {
        let responders = self.sessions.responders.busy_subscribers(name, newest);
        let mut are_all_told = true;
        for (responder, _) in &responders {
            are_all_told &= self.tell_responder(*responder, name, CancelStep::Order { newest });
        }

        if !are_all_told {
            let reason =
                "a responder uses Serf's client or an earlier one, and cannot be told to stop";
            return Some(QueryOutcome::failed(reason));
        }
        self.sessions.responders.mark_canceled(name, newest);
        match script_ticket {
            Some(_) => None,
            None if responders.is_empty() => Some(QueryOutcome::nothing_to_cancel()),
            None => Some(QueryOutcome::response(
                b"told the responders to stop what they were running",
            )),
        }
    }

    /// Returns `false` if the responder cannot be told.
    fn tell_responder(&mut self, responder: ResponderId, name: &str, step: CancelStep) -> bool {
        match responder {
            ResponderId::Owner(responder) => {
                self.push_event(NodeEvent::Cancel { responder, step });
                true
            }
            ResponderId::Stream(stream) => {
                self.rpc
                    .notify_cancel(&mut self.sessions, stream, name, step)
            }
        }
    }
}
