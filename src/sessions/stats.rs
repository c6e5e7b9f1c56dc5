//! Client statistics and the sections of the `stats` response.
//!
//! The `agent`, `runtime`, `serf`, `tags` and `event_handlers` sections match Serf's. `failed`, `missing`, `rpc`, `rpc_clients`,
//! `gossip`, `handlers`, `process` and `refused` are extensions. All values are strings, so that existing clients can parse
//! them.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::Sessions;
use crate::cluster::Cluster;
use crate::model::StatValue::Text;
use crate::model::{HandlerFigures, Histogram, MemberStatus, RpcFigures, StatValue, StatVisitor};
use crate::util::sort;

/// The names of the sections.
pub(crate) const SECTIONS: [&str; 13] = [
    "agent",
    "event_handlers",
    "failed",
    "gossip",
    "handlers",
    "missing",
    "process",
    "refused",
    "rpc",
    "rpc_clients",
    "runtime",
    "serf",
    "tags",
];
/// Maximum number of members listed in each of the `failed` and `missing` sections.
const FAILED_LISTED_MAX: usize = 256;
/// Maximum number of clients listed individually in `stats`. Clients with the largest outboxes take priority.
const CLIENTS_LISTED_MAX: usize = 64;

/// Callback that receives each key and value of a section.
type Show<'a> = dyn FnMut(&str, StatValue<'_>) + 'a;

/// Values that the embedding application adds to `stats`.
#[derive(Default)]
#[non_exhaustive]
pub struct OwnerStats {
    /// Event handlers: filter and command.
    pub event_handlers: Vec<(String, String)>,
    /// The `handlers` section.
    pub handlers: Option<HandlerFigures>,
    /// Run times of event handlers.
    pub handler_times: Histogram,
    /// The `process` section.
    pub process: Option<ProcessFigures>,
    /// The effective configuration as JSON, without secrets, for HTTP clients.
    pub configuration: Option<Arc<str>>,
    /// Durations of event loop iterations.
    pub(crate) turn_times: Histogram,
    pub(crate) longest_turn: Duration,
    /// Returns the process's resident set size, for metrics.
    pub(crate) resident_bytes: Option<fn() -> Option<usize>>,
}

/// Callback that visits process statistics in name order. It runs on the event loop for every `stats` request, so it must not
/// block.
pub type ProcessFigures = Box<dyn Fn(&mut StatVisitor<'_>) + Send>;

impl Sessions {
    /// Returns the values of the `rpc` section.
    pub fn figures(&self) -> RpcFigures {
        RpcFigures {
            streams: self.subscriptions.len() as u64,
            active_queries: self.queries.asked() as u64,
            pending_queries: self.queries.pending(self.connections.now) as u64,
            ..self.connections.figures()
        }
    }

    /// Returns the gauges for per-client state, which are all zero when no client is connected.
    pub fn gauges(&self) -> RpcFigures {
        let figures = self.figures();
        RpcFigures {
            clients: figures.clients,
            streams: figures.streams,
            monitors: figures.monitors,
            active_queries: figures.active_queries,
            pending_queries: figures.pending_queries,
            timers: figures.timers,
            ..RpcFigures::default()
        }
    }

    /// Calls `show` with each key and value of the named section.
    pub(crate) fn show_section<C: Cluster>(&self, cluster: &C, name: &str, show: &mut Show<'_>) {
        let local = cluster.local();
        let mut visit = |key: &'static str, value: StatValue<'_>| show(key, value);
        match name {
            "agent" => show("name", Text(&local.name)),
            "event_handlers" => {
                let handlers = self.owner.event_handlers.iter();
                handlers.for_each(|(filter, script)| show(filter, Text(script)));
            }
            "gossip" => cluster.visit_counters(&mut visit),
            "handlers" => {
                let handlers = self.owner.handlers.iter();
                let values = handlers.flat_map(HandlerFigures::values);
                values.for_each(|(key, value)| visit(key, value.into()));
            }
            "process" => {
                let process = self.owner.process.iter();
                process.for_each(|figures| figures(&mut visit));
            }
            "rpc" => {
                let values = self.figures().values();
                values.for_each(|(key, value)| visit(key, value.into()));
            }
            "serf" => cluster.visit_stats(&mut visit),
            "failed" => show_failed(self.connections.now, cluster, show),
            "missing" => {
                let mut room = FAILED_LISTED_MAX;
                cluster.visit_missing(&mut |name, from| {
                    if room > 0 {
                        room -= 1;
                        show(name, Text(&format!("from={}", from.join(","))));
                    }
                });
            }
            "refused" => cluster.visit_refusals(&mut |source, transport, reason, count| {
                let key = format!("{source} {transport} {reason}");
                show(&key, count.into());
            }),
            "rpc_clients" => self.show_clients(show),
            "runtime" => show_runtime(show),
            "tags" => {
                let tags = local.tags.iter();
                tags.for_each(|(tag, value)| show(tag, Text(value)));
            }
            _ => {}
        }
    }

    /// Lists the clients that have a subscription, queued output or dropped records.
    fn show_clients(&self, show: &mut Show<'_>) {
        let clients = self.connections.iter().map(|(id, session)| {
            let streams = self.subscriptions.count_of(id) + usize::from(session.has_monitor);
            let queued = session.outbox.len() as u64;
            ([queued, session.lost, streams as u64], session)
        });
        let mut clients: Vec<_> = clients.filter(|(figures, _)| *figures != [0; 3]).collect();
        sort::by_key(&mut clients, |(figures, _)| std::cmp::Reverse(*figures));
        for ([queued, dropped, streams], session) in clients.into_iter().take(CLIENTS_LISTED_MAX) {
            let memory = session.outbox.memory().total();
            let line = format!(
                "queue_bytes={queued} dropped={dropped} streams={streams} memory_bytes={memory}"
            );
            show(&session.peer.to_string(), Text(&line));
        }
    }
}

/// Lists failed members with the time since the failure, the node that reported it, and the cause.
fn show_failed<C: Cluster>(now: Instant, cluster: &C, show: &mut Show<'_>) {
    let mut listed = 0;
    cluster.visit_members(&mut |member| {
        if member.status == MemberStatus::Failed
            && listed < FAILED_LISTED_MAX
            && let Some(status) = cluster.status_since(&member.name)
        {
            listed += 1;
            let seconds = now.saturating_duration_since(status.since).as_secs();
            let from = status.from.as_deref().unwrap_or_default();
            let why = status.why.map(|why| format!(" why={why}"));
            let why = why.unwrap_or_default();
            show(
                &member.name,
                Text(&format!("seconds={seconds} from={from}{why}")),
            );
        }
    });
}

/// Lists the `runtime` section, using Serf's keys. `goroutines` reports the number of event loop threads, which is always 1.
fn show_runtime(show: &mut Show<'_>) {
    // This is slow to query and never changes.
    static CPUS: OnceLock<usize> = OnceLock::new();
    let cpus =
        CPUS.get_or_init(|| std::thread::available_parallelism().map_or(1, std::num::NonZero::get));
    // Go's names for architectures, which dashboards expect.
    let little = cfg!(target_endian = "little");
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        "mips" if little => "mipsle",
        "powerpc64" if little => "ppc64le",
        "powerpc64" => "ppc64",
        other => other,
    };
    show("arch", Text(arch));
    show("cpu_count", (*cpus).into());
    show("goroutines", 1u64.into());
    show("max_procs", 1u64.into());
    show("os", Text(std::env::consts::OS));
    show(
        "version",
        Text(concat!("serfling", env!("CARGO_PKG_VERSION"))),
    );
}
