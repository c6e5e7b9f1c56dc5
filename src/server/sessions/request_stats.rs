//! Shows an operator which requests are running or waiting on this node, and which handlers hold
//! them up.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Instant;

use super::Sessions;
use super::responders::RequestLoad;
use crate::model::{ClusterEvent, RequestEvent, ReservedName};
use crate::util::deadline::earliest;

/// Maximum number of request names in `stats`.
const LISTED_NAMES_MAX: usize = 64;

/// Where an operator finds the processes of a running handler.
#[derive(Debug, Clone, Copy)]
pub(crate) enum HandlerProcesses {
    Spawning,
    /// In the process group with this ID.
    Group(u32),
    /// The group has ended, but the handler waits for a process that has left it.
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
    pub(super) fn request_loads(&self) -> BTreeMap<&str, (RequestLoad, Option<&RunningHandler>)> {
        let mut loads = BTreeMap::new();
        for (name, load) in self.responders.loads() {
            if ReservedName::parse(name).is_none() {
                loads.insert(name, (load, None));
            }
        }

        for handler in &self.app_stats.running_handlers {
            if let ClusterEvent::Query(query) | ClusterEvent::Request(RequestEvent { query, .. }) =
                &*handler.event
            {
                let (load, running_handler) = loads.entry(&query.name).or_default();
                *running_handler = Some(handler);
                load.running_count += 1;
                if let Some(since) = handler.blocks_assigned_since {
                    load.waiting_count += 1;
                    load.waiting_since = earliest([load.waiting_since, Some(since)]);
                }
            }
        }
        loads
    }

    /// The number of requests that wait for an event handler.
    pub(super) fn count_requests_behind_handlers(&self) -> u64 {
        let mut count = 0;
        for (load, handler) in self.request_loads().into_values() {
            if handler.is_some() {
                count += load.waiting_count as u64;
            }
        }
        count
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
}
