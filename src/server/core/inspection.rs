//! Answers the reserved requests with which an operator looks at this node from another:
//! `serfling request -status` and `-follow`, and `serfling why NODE`.
//!
//! Both only read. The node keeps no record of its responders' requests, because that would slow
//! applications down, so it reports what they hold at the moment. The owner of the scripts adds
//! what those have done.

use std::time::Instant;

use super::{NodeCore, NodeEvent};
use crate::model::{
    HandledRequest, ProblemReport, QueryEvent, QueryOutcome, RequestStatus, ResponderLoad,
};
use crate::util::duration::to_millis;

impl NodeCore {
    /// Reports on the requests with this name, or leaves that to the owner of the scripts.
    pub(super) fn receive_inspection(&mut self, now: Instant, inspection: &QueryEvent, name: &str) {
        if self.sessions.responders.has_fallback() {
            self.push_event(NodeEvent::InspectionReceived {
                inspection: inspection.clone(),
                name: name.to_owned(),
            });
        } else {
            self.report_status(now, inspection, name, None);
        }
    }

    /// Handles a [`NodeEvent::InspectionReceived`]. `request` is what the scripts have handled.
    #[cfg(feature = "cli")]
    pub(crate) fn handle_inspection(
        &mut self,
        now: Instant,
        inspection: &QueryEvent,
        name: &str,
        request: Option<HandledRequest>,
    ) {
        self.report_status(now, inspection, name, request);
        self.process_pending(now);
    }

    fn report_status(
        &mut self,
        now: Instant,
        inspection: &QueryEvent,
        name: &str,
        request: Option<HandledRequest>,
    ) {
        let status = RequestStatus {
            run: self.cluster.run_id(),
            uptime: to_millis(self.cluster.uptime(now)),
            last_ticket: self.cluster.last_ticket().0,
            request,
            responders: self.responder_load(name),
        };
        let response = status.encode(self.cluster.response_payload_bytes_max(inspection.id));
        self.cluster
            .report_outcome(now, inspection.id, &QueryOutcome::response(&response));
    }

    fn responder_load(&self, name: &str) -> Option<ResponderLoad> {
        let mut load = ResponderLoad::default();
        for held in self.sessions.responders.held_by_subscribers(name)? {
            load.held += 1;
            if !held.is_group_request {
                continue;
            }
            if held.is_canceled {
                load.canceled += 1;
            } else {
                let oldest = load.operator_ticket.unwrap_or(u64::MAX);
                load.operator_ticket = Some(oldest.min(held.ticket.0));
            }
        }
        Some(load)
    }

    /// Responds with the problem whose index is the payload.
    pub(super) fn report_problem(&mut self, now: Instant, inspection: &QueryEvent) {
        let index = str::from_utf8(&inspection.payload).ok();
        let index = index.and_then(|index| index.parse().ok()).unwrap_or(0);
        let bytes_max = self.cluster.response_payload_bytes_max(inspection.id);
        let response = match self.sessions.problems(&self.cluster).get(index) {
            Some(problem) => ProblemReport::encode(problem, bytes_max),
            None => Vec::new(),
        };
        self.cluster
            .report_outcome(now, inspection.id, &QueryOutcome::response(&response));
    }
}
