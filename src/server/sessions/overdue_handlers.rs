//! Reports the running event handlers that hold up other work, as the problem `handler-overdue`.

use std::time::{Duration, Instant};

use super::{HandlerProcesses, Sessions};
use crate::model::{Problem, ProblemKind};
use crate::util::duration::format_duration;

/// A handler is listed as a problem once a request has waited this long for it.
const BLOCKED_REQUEST_THRESHOLD: Duration = Duration::from_secs(3);
const ESCAPED_REMEDY: &str = "a process that has left its process group, as under timeout or su, still holds its output open; find that process and end it";

impl Sessions {
    /// The problem of the handlers that have outlived their request, or that keep another request
    /// waiting.
    pub(super) fn overdue_handlers(&self, now: Instant) -> Option<Problem> {
        let mut handlers = Vec::new();
        for (name, (load, handler)) in self.request_loads() {
            let Some(handler) = handler else {
                continue;
            };
            let request = handler.event.as_request();
            let is_late = request.is_some_and(|request| request.deadline <= now);
            let is_blocking = load.waiting_since.is_some_and(|since| {
                now - since.max(handler.started_at) >= BLOCKED_REQUEST_THRESHOLD
            });
            if !is_late && !is_blocking {
                continue;
            }

            // The agent does not end the rest of the group when the shell of a plain query dies.
            let signal = if request.is_some() { "" } else { "-s KILL " };
            let remedy = match handler.processes {
                HandlerProcesses::Spawning => continue,
                HandlerProcesses::Group(group) => format!("`kill {signal}-- -{group}` ends it"),
                HandlerProcesses::Escaped => ESCAPED_REMEDY.to_owned(),
            };
            let age_secs = (now - handler.started_at).as_secs();
            let age = format_duration(Duration::from_secs(age_secs));
            let waiting_count = load.waiting_count;
            handlers.push(format!(
                "{name} (for {age}, {waiting_count} waiting; {remedy})"
            ));
        }

        if handlers.is_empty() {
            return None;
        }
        let text = format!(
            "Handlers are blocking further requests: {}",
            handlers.join(", ")
        );
        Some(Problem::new(
            ProblemKind::HandlerOverdue,
            handlers.len(),
            text,
        ))
    }
}
