//! Executes the commands of a node's handles, and cancels those whose calls were dropped.

use std::time::Instant;

use super::{Dispatcher, Stage};
use crate::api::{Error, check_join_addresses, check_removable};
use crate::cluster::serf::Serf;
use crate::model::{ClusterError, KeyOperation, Operation};
use crate::node::Core;
use crate::node::command::{Broadcast, Command, OperationReply};
use crate::util::log::{debug, error};
use crate::util::queue::pop_and_shrink;

impl Dispatcher {
    pub(super) fn cancel_dropped_calls(&mut self, now: Instant, core: &mut Core) {
        self.broadcasts.retain(|broadcast| !broadcast.is_dropped());
        self.awaiting_join.retain(|reply| !reply.is_disconnected());
        self.awaiting_exit.retain(|reply| !reply.is_disconnected());
        self.queries.cancel_dropped(now, core);
        let dropped = self
            .operations
            .extract_if(.., |_, reply| reply.is_dropped());
        for (operation_id, _) in dropped {
            core.with_cluster(now, |serf| serf.cancel(now, operation_id));
        }
    }

    /// Executes commands until none is left or the time slice ends. A broadcast for which there is
    /// capacity goes before the commands that were submitted after it. Returns the number of
    /// requests, queries and responses, at most `count_max`.
    pub(super) fn execute_commands(
        &mut self,
        now: Instant,
        core: &mut Core,
        count_max: usize,
    ) -> usize {
        let mut slice = core.sessions().new_phase_slice();
        let mut count = 0;
        loop {
            if core.cluster().has_event_capacity()
                && let Some(broadcast) = pop_and_shrink(&mut self.broadcasts)
            {
                if !broadcast.is_dropped() {
                    self.send_broadcast(now, core, broadcast);
                }
            } else if let Some(command) = self.next_command() {
                if matches!(command, Command::Query(..) | Command::Respond(..)) {
                    count += 1;
                }
                self.execute(now, core, command);
                self.queries.advance(now, core);
            } else if !self.queries.advance(now, core) {
                return count;
            }
            if slice.tick().is_expired() || count == count_max {
                self.shared.schedule_run_locally();
                return count;
            }
        }
    }

    fn next_command(&self) -> Option<Command> {
        self.commands.as_ref()?.try_recv().ok()
    }

    /// Ends `try_broadcast`, and passes the events that it has accepted to the core, regardless of
    /// the rate limits. A leave continues only afterward, and so hands these events over too.
    pub(super) fn flush_accepted_events(&mut self, now: Instant, core: &mut Core) {
        self.stage = Stage::Flushed;
        self.shared.accepted_events().allowance = Err(Error::ShuttingDown);
        loop {
            while let Some(broadcast) = self.broadcasts.pop_front() {
                match broadcast.reply {
                    Some(reply) => drop(reply.send(Err(Error::ShuttingDown))),
                    None => self.send_broadcast(now, core, broadcast),
                }
            }
            if self.shared.accepted_events().is_empty() {
                break;
            }
            let Some(command) = self.next_command() else {
                break;
            };
            self.execute(now, core, command);
        }
        core.with_cluster(now, |serf| serf.set_leave_deferred(now, false));
    }

    fn send_broadcast(&mut self, now: Instant, core: &mut Core, broadcast: Broadcast) {
        let name = &broadcast.name;
        let payload = &broadcast.payload;
        let Some(reply) = broadcast.reply else {
            self.shared.accepted_events().remove(name, payload);
            let send = |serf: &mut Serf| serf.send_accepted_event(now, name, payload);
            if let Err(error) = core.with_cluster(now, send) {
                error!("serf: Lost the event {name:?} from try_broadcast: {error}");
                self.refused_event_count += 1;
            }
            return;
        };
        let send = |serf: &mut Serf| serf.user_event(now, name, payload, broadcast.coalesce);
        match core.with_cluster(now, send) {
            Ok(()) => self.accepted_broadcasts.push(reply),
            Err(error) => drop(reply.send(Err(Error::from_cluster(error)))),
        }
    }

    fn execute(&mut self, now: Instant, core: &mut Core, command: Command) {
        match command {
            Command::AwaitJoined(reply) | Command::AwaitExit(reply) if reply.is_disconnected() => {}
            Command::Broadcast(broadcast) => {
                if self.broadcasts.is_empty() && core.cluster().has_event_capacity() {
                    self.send_broadcast(now, core, broadcast);
                } else if !broadcast.is_dropped() {
                    self.broadcasts.push_back(broadcast);
                }
            }
            Command::Query(request, caller) => self.queries.submit(now, core, request, caller),
            Command::Respond(id, payload) => {
                log_if_late(core.with_cluster(now, |serf| serf.respond(now, id, &payload)));
            }
            Command::Fail(id, outcome) => core.report_outcome(now, id, &outcome),
            Command::RespondToRequest(id, ticket, payload) => {
                log_if_late(core.respond_to_request(now, id, ticket, &payload));
            }
            Command::FailRequest(id, ticket, outcome) => {
                core.report_request_outcome(now, id, ticket, &outcome);
            }
            Command::Decline(query) => core.decline(now, &query),
            Command::Serve {
                name,
                prefetch,
                reply,
            } => {
                let requests = self
                    .request_channels
                    .open(now, core, &self.shared, &name, prefetch);
                let _ = reply.send(Ok(requests));
            }
            Command::StopServing(responder) => {
                core.remove_responder(now, responder);
                // The core's events may include requests that it has already assigned to the
                // responder.
                self.publish(now, core.cluster());
                self.route_events(now, core);
                self.request_channels.finish(responder);
            }
            Command::CloseRequests(responder) => self.request_channels.close(now, core, responder),
            Command::Start(operation, reply) => self.start_operation(now, core, operation, reply),
            Command::Metrics(reply) => {
                let metrics = core.sessions().render_prometheus_metrics(core.cluster());
                let _ = reply.send(Ok(metrics));
            }
            Command::AwaitJoined(reply) => self.awaiting_join.push(reply),
            Command::AwaitExit(reply) => self.awaiting_exit.push(reply),
            Command::Leave(reply) => {
                // The core rejects a second leave, and the caller then shares the result of the
                // first.
                if !self.is_stop_requested && !self.is_dropped {
                    self.is_leave_requested = true;
                    core.with_cluster(now, |serf| serf.start(now, Operation::Leave));
                }
                self.awaiting_exit.push(reply);
            }
            Command::Stop(reply) => {
                self.is_stop_requested = true;
                core.with_cluster(now, |serf| serf.drain(now));
                self.awaiting_exit.push(reply);
            }
            Command::Dropped => {
                // A leave is about to stop the node anyway.
                if !self.is_leave_requested {
                    self.is_dropped = true;
                }
            }
        }
    }

    fn start_operation(
        &mut self,
        now: Instant,
        core: &mut Core,
        operation: Operation,
        reply: OperationReply,
    ) {
        let needs_caller = matches!(
            operation,
            Operation::Join { .. } | Operation::Key(KeyOperation::List)
        );
        if needs_caller && reply.is_dropped() {
            return;
        }
        if let Err(error) = check_operation(core.cluster(), &operation) {
            reply.fail(error);
            return;
        }
        let operation_id = core.with_cluster(now, |serf| serf.start(now, operation));
        if reply.is_dropped() {
            core.with_cluster(now, |serf| serf.cancel(now, operation_id));
        } else {
            self.operations.insert(operation_id, reply);
        }
    }
}

/// Rejects the invalid input that the core accepts for the sake of Serf's clients.
fn check_operation(serf: &Serf, operation: &Operation) -> Result<(), Error> {
    match operation {
        Operation::Join { addresses, .. } => check_join_addresses(addresses),
        Operation::ForceLeave { node, .. } => check_removable(node, serf.member(node).as_ref()),
        _ => Ok(()),
    }
}

fn log_if_late(response_result: Result<(), ClusterError>) {
    if let Err(error) = response_result {
        debug!("serf: A query expired before its response was sent: {error}");
    }
}
