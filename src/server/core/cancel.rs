//! Cancels the running requests of one name, for `serfling request -cancel`.
//!
//! It takes two reserved requests. The first has no payload and changes nothing: the node responds
//! with a *token* for the requests that are running, if there are any. The second returns the token,
//! and cancels those of them that still run. Requests of one name start in the order of their
//! tickets, so the token needs only the newest ticket, and the ID of the run that has issued it.
//!
//! A script is terminated, and its owner responds once it has exited. Any other responder can only
//! be told.
//!
//! Invariant: a request that starts after the token was issued is never canceled with it, however
//! late the token arrives.

use std::collections::BTreeMap;
use std::time::Instant;

use super::{NodeCore, NodeEvent};
use crate::model::{QueryEvent, QueryOutcome, Ticket};
use crate::server::sessions::responders::ResponderId;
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
    /// Handles either of the reserved requests about the requests with this name.
    pub(super) fn handle_cancel(&mut self, now: Instant, cancel: &QueryEvent, name: &str) {
        let run_id = self.cluster.run_id();
        let outcome = if cancel.payload.is_empty() {
            let held = self.sessions.responders.held_by_subscribers(name);
            let newest = held.map(|(_, ticket)| ticket).max();
            let newest = newest.max(self.sessions.running_script_ticket(name));
            let token = newest.map(|newest| encode_token(run_id, newest));
            Some(QueryOutcome::response(token.unwrap_or_default().as_bytes()))
        } else if let Some(newest) = decode_token(run_id, &cancel.payload) {
            info!(
                "agent: Canceling request '{name}' for {}",
                cancel.sender_name()
            );
            self.cancel_through(cancel, name, newest)
        } else {
            let reason = "the member has restarted, so it can no longer end the handler";
            Some(QueryOutcome::failed(reason))
        };
        if let Some(outcome) = outcome {
            self.cluster.report_outcome(now, cancel.id, &outcome);
        }
    }

    /// Cancels the running requests up to the ticket `newest`. Returns the outcome, unless that has
    /// to wait for a script.
    fn cancel_through(
        &mut self,
        cancel: &QueryEvent,
        name: &str,
        newest: Ticket,
    ) -> Option<QueryOutcome> {
        let mut tickets_by_responder = BTreeMap::<ResponderId, Vec<Ticket>>::new();
        for (responder, ticket) in self.sessions.responders.held_by_subscribers(name) {
            if ticket <= newest {
                tickets_by_responder
                    .entry(responder)
                    .or_default()
                    .push(ticket);
            }
        }
        let held_count: usize = tickets_by_responder.values().map(Vec::len).sum();
        let mut are_all_told = true;
        for (responder, tickets) in tickets_by_responder {
            are_all_told &= self.tell_responder(responder, tickets);
        }

        let script_ticket = self.sessions.running_script_ticket(name);
        let script_ticket = script_ticket.filter(|ticket| *ticket <= newest);
        if let Some(ticket) = script_ticket {
            let report_to = cancel.id;
            self.push_event(NodeEvent::ScriptCanceled { ticket, report_to });
        }

        if !are_all_told {
            let reason = "the responder is a Serf client, which cannot be told to stop";
            return Some(QueryOutcome::failed(reason));
        }
        let report = match held_count {
            _ if script_ticket.is_some() => return None,
            0 => return Some(QueryOutcome::nothing_to_cancel()),
            1 => "told the responder to stop its request".to_owned(),
            _ => format!("told the responders to stop what has started of {held_count} requests"),
        };
        Some(QueryOutcome::response(report.as_bytes()))
    }

    /// Returns `false` if the responder cannot be told.
    fn tell_responder(&mut self, responder: ResponderId, tickets: Vec<Ticket>) -> bool {
        match responder {
            ResponderId::Owner(responder) => {
                self.push_event(NodeEvent::Canceled { responder, tickets });
                true
            }
            ResponderId::Stream(stream) => tickets
                .into_iter()
                .all(|ticket| self.rpc.notify_canceled(&mut self.sessions, stream, ticket)),
        }
    }
}
