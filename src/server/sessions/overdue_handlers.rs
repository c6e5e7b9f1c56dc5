//! Reports the running event handlers that hold up other work, as the problem `handler-overdue`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Sessions;
use super::request_stats::HandlerProcesses;
use crate::model::{ClusterEvent, Problem, ProblemKind};
use crate::util::duration::format_duration;
use crate::util::{lossless, shell};

/// A handler is listed as a problem once a request has waited this long for it.
const BLOCKED_REQUEST_THRESHOLD: Duration = Duration::from_secs(3);
const ESCAPED_REMEDY: &str = "a process that has left its process group, as under timeout or su, is still running; find that process and end it";

/// A running handler of a user or member event, for which other events are waiting.
pub(crate) struct BlockingHandler {
    pub(crate) event: Arc<ClusterEvent>,
    /// Whether the configuration has the name of the user event.
    pub(crate) is_named_by_filter: bool,
    pub(crate) processes: HandlerProcesses,
    pub(crate) started_at: Instant,
    /// When the handler becomes a problem.
    pub(crate) overdue_at: Instant,
    pub(crate) waiting_count: usize,
}

impl Sessions {
    /// The problem of the handlers that have outlived their request, or that keep other requests or
    /// events waiting.
    pub(super) fn overdue_handlers(&self, now: Instant, node_name: &str) -> Option<Problem> {
        let mut handlers = Vec::new();
        let mut blocked = Vec::new();
        for (what, descriptions) in [
            (
                "requests",
                self.describe_overdue_request_handlers(now, node_name),
            ),
            (
                "events",
                self.describe_overdue_event_handlers(now, node_name),
            ),
        ] {
            if !descriptions.is_empty() {
                blocked.push(what);
                handlers.extend(descriptions);
            }
        }
        if handlers.is_empty() {
            return None;
        }
        let text = format!(
            "Handlers are blocking further {}: {}",
            blocked.join(" and "),
            handlers.join(", ")
        );
        Some(Problem::new(
            ProblemKind::HandlerOverdue,
            handlers.len(),
            text,
        ))
    }

    fn describe_overdue_request_handlers(&self, now: Instant, node_name: &str) -> Vec<String> {
        let mut descriptions = Vec::new();
        for (name, (load, handler)) in self.request_loads() {
            let Some(handler) = handler else {
                continue;
            };
            let is_late = match &*handler.event {
                ClusterEvent::Request(request) => request.query.deadline <= now,
                _ => false,
            };
            let is_blocking = load.waiting_since.is_some_and(|since| {
                now - since.max(handler.started_at) >= BLOCKED_REQUEST_THRESHOLD
            });
            if is_late || is_blocking {
                let age = now - handler.started_at;
                let details = describe_run(
                    node_name,
                    &handler.event,
                    handler.processes,
                    age,
                    load.waiting_count,
                );
                descriptions.extend(details.map(|details| format!("{name} ({details})")));
            }
        }
        descriptions
    }

    /// Names each handler by its filter. The read-only token can list problems, so scripts and the
    /// names that only an event has are left out.
    fn describe_overdue_event_handlers(&self, now: Instant, node_name: &str) -> Vec<String> {
        let mut descriptions = Vec::new();
        for handler in &self.app_stats.blocking_handlers {
            if now < handler.overdue_at {
                continue;
            }
            let name = match &*handler.event {
                ClusterEvent::User(event) if handler.is_named_by_filter => {
                    format!("user:{}", event.name)
                }
                ClusterEvent::User(_) => "user".to_owned(),
                event => event.to_string(),
            };
            let age = now - handler.started_at;
            let details = describe_run(
                node_name,
                &handler.event,
                handler.processes,
                age,
                handler.waiting_count,
            );
            descriptions.extend(details.map(|details| format!("{name} ({details})")));
        }
        descriptions
    }
}

/// Says how long a handler has run, and how to end it. Returns `None` until it has a process.
fn describe_run(
    node_name: &str,
    event: &ClusterEvent,
    processes: HandlerProcesses,
    age: Duration,
    waiting_count: usize,
) -> Option<String> {
    let remedy = match (processes, event) {
        (HandlerProcesses::Spawning, _) => return None,
        // A cancel comes first, because only then does the agent find the steps under `timeout`.
        (HandlerProcesses::Group(group), ClusterEvent::Request(request)) => {
            let node_flag = shell::quote(&lossless::to_bytes(&format!("-node={node_name}")));
            let name = shell::quote(&lossless::to_bytes(&request.query.name));
            let end_of_flags = if request.query.name.starts_with('-') {
                "-- "
            } else {
                ""
            };
            format!(
                "`serfling request -cancel {node_flag} {end_of_flags}{name}` ends it, or else `kill -- -{group}`"
            )
        }
        // The agent ends the rest of the group only when the shell of a request dies.
        (HandlerProcesses::Group(group), _) => format!("`kill -s KILL -- -{group}` ends it"),
        (HandlerProcesses::Escaped, _) => ESCAPED_REMEDY.to_owned(),
    };
    let age = format_duration(Duration::from_secs(age.as_secs()));
    Some(format!("for {age}, {waiting_count} waiting; {remedy}"))
}
