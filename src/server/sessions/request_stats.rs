//! Shows an operator which requests are running or waiting on this node, and which handlers hold
//! them up.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Sessions;
use super::responders::RequestLoad;
use crate::model::{ClusterEvent, Problem, ProblemKind, QueryParams};
use crate::util::duration::format_duration;

/// A handler is listed as a problem once a request has waited this long for it.
const BLOCKED_REQUEST_THRESHOLD: Duration = Duration::from_secs(3);
/// Maximum number of request names in `stats`.
const LISTED_NAMES_MAX: usize = 64;
const ESCAPED_REMEDY: &str = "a process that has left its process group, as under timeout or su, still holds its output open; find that process and end it";

/// Where an operator finds the processes of a running handler.
#[derive(Debug, Clone, Copy)]
pub(crate) enum HandlerProcesses {
    Spawning,
    /// In the process group with this ID.
    Group(u32),
    /// The group has ended, but a process that has left it holds the handler's output open.
    Escaped,
}

/// An event handler that runs for a request, or for a plain query that holds up a request of the
/// same name.
pub(crate) struct RunningHandler {
    pub(crate) event: Arc<ClusterEvent>,
    pub(crate) processes: HandlerProcesses,
    pub(crate) started_at: Instant,
    /// Set if a request has left its queue, but still waits for this handler.
    pub(crate) blocks_assigned_since: Option<Instant>,
}

impl Sessions {
    /// The load of each busy request name, with its running handler.
    fn request_loads(&self) -> BTreeMap<&str, (RequestLoad, Option<&RunningHandler>)> {
        let loads = self.responders.loads();
        let loads = loads.filter(|(name, _)| !name.starts_with(QueryParams::INTERNAL_PREFIX));
        let mut loads = BTreeMap::from_iter(loads.map(|(name, load)| (name, (load, None))));
        for handler in &self.app_stats.running_handlers {
            if let ClusterEvent::Query(query) = &*handler.event {
                let (load, running_handler) = loads.entry(&query.name).or_default();
                *running_handler = Some(handler);
                load.running_count += 1;
                load.waiting_count += usize::from(handler.blocks_assigned_since.is_some());
                let waiting_times = load.waiting_since.into_iter();
                load.waiting_since = waiting_times.chain(handler.blocks_assigned_since).min();
            }
        }
        loads
    }

    /// The number of requests that wait for an event handler.
    pub(super) fn count_requests_behind_handlers(&self) -> u64 {
        let loads = self.request_loads().into_values();
        loads
            .filter_map(|(load, handler)| handler.map(|_| load.waiting_count as u64))
            .sum()
    }

    /// The keys and values of the `requests` section of `stats`.
    pub(super) fn summarize_requests(&self) -> impl Iterator<Item = (&str, String)> {
        let loads = self.request_loads().into_iter().take(LISTED_NAMES_MAX);
        loads.map(|(name, (load, handler))| {
            let mut summary = format!(
                "running={} waiting={}",
                load.running_count, load.waiting_count
            );
            if let Some(handler) = handler {
                let seconds = (self.now() - handler.started_at).as_secs();
                // Writing to a `String` cannot fail.
                _ = match handler.processes {
                    HandlerProcesses::Spawning => Ok(()),
                    HandlerProcesses::Group(group) => {
                        write!(summary, " seconds={seconds} process_group={group}")
                    }
                    HandlerProcesses::Escaped => write!(summary, " seconds={seconds} escaped=true"),
                };
            }
            (name, summary)
        })
    }

    /// The problem of the handlers that have outlived their request, or that keep another request
    /// waiting.
    pub(super) fn overdue_handlers(&self, now: Instant) -> Option<Problem> {
        let loads = self.request_loads().into_iter();
        let handlers = Vec::from_iter(loads.filter_map(|(name, (load, handler))| {
            let RunningHandler {
                event,
                processes,
                started_at,
                ..
            } = handler?;
            let is_late = event
                .as_request()
                .is_some_and(|request| request.deadline <= now);
            let is_blocking = load
                .waiting_since
                .is_some_and(|since| now - since.max(*started_at) >= BLOCKED_REQUEST_THRESHOLD);
            // The agent does not end the rest of the group when the shell of a plain query dies.
            let signal = event.as_request().map_or("-s KILL ", |_| "");
            let remedy = match (is_late || is_blocking).then_some(processes)? {
                HandlerProcesses::Spawning => return None,
                HandlerProcesses::Group(group) => format!("`kill {signal}-- -{group}` ends it"),
                HandlerProcesses::Escaped => ESCAPED_REMEDY.to_owned(),
            };
            let age = format_duration(Duration::from_secs((now - *started_at).as_secs()));
            Some(format!(
                "{name} (for {age}, {} waiting; {remedy})",
                load.waiting_count
            ))
        }));
        (!handlers.is_empty()).then(|| {
            let text = format!(
                "Handlers are blocking further requests: {}",
                handlers.join(", ")
            );
            Problem::new(ProblemKind::HandlerOverdue, handlers.len(), text)
        })
    }
}
