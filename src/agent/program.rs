//! The agent's sans-I/O application logic: how the agent reacts to events, timers and signals.
//!
//! [`Program`] owns the event handlers, the startup joins, discovery and metrics reporting. Its owner passes in the node's
//! events and executes the resulting commands: the daemon with real processes, and the simulator with simulated processes.
//! Nothing in this module blocks.

use std::collections::VecDeque;
#[cfg(feature = "mdns")]
use std::net::IpAddr;
use std::time::{Duration, Instant};

use log::{error, info, warn};
use signal_hook::consts::{SIGHUP, SIGINT, SIGUSR1};

use super::StartError;
use super::config::{Config, RPC_AUTH_VARIABLE};
#[cfg(feature = "mdns")]
use super::discovery::Discovery;
use super::handlers::{HandlerCommand, Handlers, child_spec};
use super::joining::Joining;
use super::log::{LogControl, say_error};
use super::metrics::{self, Reporter};
use super::systemd::NOTIFY_VARIABLE;
use crate::cluster::{Cluster, Output};
use crate::model::{Event, Operation, OperationId, Outcome, QueryOutcome, Tags};
use crate::node::{Node, NodeEvent};
use crate::reactor::ChildSpec;
#[cfg(feature = "mdns")]
use crate::reactor::MulticastPort;
use crate::serf::Serf;
use crate::util::log_ring::{Level, name_of};

/// How long a graceful leave may take after a signal (Serf's `gracefulTimeout`), and how long queued handlers may run at shutdown.
const GRACEFUL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long user event handlers keep starting at shutdown if the snapshot can save the rest of the queue. The remainder of
/// [`GRACEFUL_TIMEOUT`] lets the last handlers finish, because a service manager kills them when the agent exits.
const SAVE_DELAY: Duration = Duration::from_secs(1);
/// The options that a reload applies.
const RELOADED: [&str; 4] = ["log_level", "event_handlers", "tags", "role"];
/// Environment variables that are private to the agent, and that handlers do not inherit.
const HIDDEN: &[&str] = &[RPC_AUTH_VARIABLE, NOTIFY_VARIABLE];

/// How the agent exited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Exit {
    /// The agent left the cluster.
    #[default]
    Graceful,
    /// The agent exited without leaving, on request or because it could not continue.
    Abrupt,
}

/// A command for the owner of sockets and processes.
#[derive(Debug)]
pub enum Command {
    /// Start a child process.
    StartChild(ChildSpec),
    /// Send a signal to a child and its descendants. Holds the child's ID and the signal number.
    SignalChild(u64, i32),
    /// Send a packet for multicast DNS.
    #[cfg(feature = "mdns")]
    SendMulticast(crate::mdns::Transmit),
    /// Reload the configuration, which may block on a slow disk, and pass the result to
    /// [`handle_loaded`](Program::handle_loaded).
    Load,
    /// Stop the event loop.
    Stop,
}

/// The agent's application logic around its node.
#[derive(Default)]
pub struct Program {
    joining: Joining,
    handlers: Handlers,
    config: Config,
    log: Option<&'static LogControl>,
    /// Number of unfinished reloads: at most one in progress and one queued.
    reloads: u8,
    /// `None` without collectors.
    pub(super) reporter: Option<Reporter>,
    #[cfg(feature = "mdns")]
    discovery: Option<Discovery>,
    /// A reload's pending tag change: the operation, and the previously configured tags.
    retagging: Option<(OperationId, Tags)>,
    leaving_until: Option<Instant>,
    is_stopping: bool,
    /// During shutdown: the deadline for the handlers of queued events, until it has passed.
    draining_until: Option<Instant>,
    /// During shutdown: when the queued user events are saved, until that time has passed.
    save_at: Option<Instant>,
    /// How the agent will exit.
    pub(super) exit: Exit,
    commands: VecDeque<Command>,
}

impl Program {
    /// Creates the program and starts the configured joins.
    pub fn new(now: Instant, config: Config, node: &mut Node<Serf>) -> Self {
        let timeout = (!config.handler_timeout.is_zero()).then_some(config.handler_timeout);
        let (scripts, max_delay) = (&config.event_handlers, config.handler_max_delay);
        let mut program = Self {
            joining: node.with_cluster(now, |serf| Joining::start(now, &config, serf)),
            handlers: Handlers::new(scripts, max_delay, timeout)
                .with_memory_budget(config.memory_budget()),
            config,
            ..Self::default()
        };
        let unhandled = node.with_cluster(now, |serf| serf.take_unhandled(now));
        if !unhandled.is_empty() {
            let count = unhandled.len();
            info!("agent: Restored {count} events that were waiting for handlers at shutdown");
        }
        program.handlers.restore(now, unhandled);
        program.show_configuration(node);
        program
    }

    /// Completes the banner.
    pub(super) fn started(&mut self, log: &'static LogControl) {
        self.log = Some(log);
        self.joining.tell_started(log);
    }

    /// Starts mDNS discovery.
    #[cfg(feature = "mdns")]
    pub(super) fn discover(&mut self, now: Instant, serf: &mut Serf, discovery: Discovery) {
        self.discovery = Some(discovery);
        self.advance_discovery(now, serf);
    }

    /// Resumes discovery after the host's addresses have changed. `bind` is the gossip bind address. Returns the new sockets.
    #[cfg(feature = "mdns")]
    pub(super) fn move_discovery(
        &mut self,
        now: Instant,
        bind: &IpAddr,
        node: &mut Node<Serf>,
    ) -> Option<MulticastPort> {
        let local = node.cluster().local().socket_addr();
        let port = self
            .discovery
            .as_mut()?
            .handle_moved(&self.config, bind, local)?;
        node.with_cluster(now, |serf| self.advance_discovery(now, serf));
        Some(port)
    }

    /// Joins the nodes that were found, and sends packets.
    #[cfg(feature = "mdns")]
    fn advance_discovery(&mut self, now: Instant, serf: &mut Serf) {
        if let Some(discovery) = &mut self.discovery {
            discovery.join_found(now, serf);
            let packets = std::iter::from_fn(|| discovery.core.poll_transmit());
            self.commands.extend(packets.map(Command::SendMulticast));
        }
    }

    /// Prints a status line.
    fn say(&self, text: &str) {
        if let Some(log) = &self.log {
            log.say(text);
        }
    }

    fn handle_signal(&mut self, now: Instant, signal: i32, serf: &mut Serf) {
        let (name, is_graceful) = match signal {
            SIGHUP => ("hangup", false),
            SIGINT => ("interrupt", !self.config.skip_leave_on_interrupt),
            _ => ("terminated", self.config.leave_on_terminate),
        };
        self.say(&format!("==> Caught signal: {name}"));
        if signal == SIGHUP {
            self.say("==> Reloading configuration...");
            if self.reloads == 0 {
                self.commands.push_back(Command::Load);
            }
            self.reloads = 2.min(self.reloads + 1);
            return;
        }
        if self.is_stopping {
            // The operator does not want to wait.
            (self.draining_until, self.save_at) = (None, None);
        } else if is_graceful && self.leaving_until.is_none() {
            self.say("==> Gracefully shutting down agent...");
            info!("agent: requesting graceful leave from Serf");
            self.leaving_until = Some(now + GRACEFUL_TIMEOUT);
            serf.start(now, Operation::Leave);
        } else {
            self.stop_abruptly();
        }
    }

    /// Starts draining the handler queue at shutdown.
    pub(super) fn start_draining(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.is_stopping, true) {
            self.draining_until = Some(now + GRACEFUL_TIMEOUT);
            self.save_at = Some(now + SAVE_DELAY);
            self.handlers.start_draining();
        }
    }

    /// Moves the queued user events into the snapshot once their time to start is up. Call it after every event loop iteration.
    pub(super) fn save_unhandled(&mut self, now: Instant, node: &mut Node<Serf>) {
        if !self.is_stopping || self.save_at.is_some() || !node.cluster().can_save_unhandled() {
            return;
        }
        let events = self.handlers.take_unhandled();
        if !events.is_empty() {
            let count = events.len();
            info!(
                "agent: Saving {count} events in the snapshot; their handlers run after the restart"
            );
            node.with_cluster(now, |serf| serf.save_unhandled(now, events));
        }
    }

    /// Whether the server is stopping, and the handlers have finished or run out of time.
    pub(super) fn is_drained(&self) -> bool {
        self.is_stopping && (self.draining_until.is_none() || self.handlers.is_drained())
    }

    /// Logs the events whose handlers will never run, or may not finish.
    pub(super) fn report_unhandled(&mut self) {
        self.handlers.log_unhandled();
    }

    fn stop_abruptly(&mut self) {
        self.exit = Exit::Abrupt;
        self.leaving_until = None;
        self.commands.push_back(Command::Stop);
    }

    /// Handles the result of [`Command::Load`].
    pub(super) fn handle_loaded(
        &mut self,
        now: Instant,
        loaded: Result<Config, StartError>,
        node: &mut Node<Serf>,
    ) {
        self.reloads = self.reloads.saturating_sub(1);
        if self.reloads > 0 {
            self.commands.push_back(Command::Load);
        }
        node.with_cluster(now, |serf| self.reload(now, loaded, serf));
        self.show_configuration(node);
    }

    /// Applies the reloadable options of a new configuration.
    fn reload(&mut self, now: Instant, loaded: Result<Config, StartError>, serf: &mut Serf) {
        let mut config = match loaded {
            Ok(config) => config,
            Err(error) => {
                warn!("agent: Failed to reload the configuration; keeping the old one: {error}");
                return;
            }
        };
        let mut done = Vec::new();
        let level = config.log_level.unwrap_or(Level::Info);
        if self.config.log_level != config.log_level {
            done.push(format!("the log level, {}", name_of(level)));
        }
        if self.config.event_handlers != config.event_handlers {
            done.push(format!("{} event handlers", config.event_handlers.len()));
        }
        let tags = self.config.changed_tags(&config, &serf.local().tags);
        if !done.is_empty() {
            info!("agent: Reloaded {}", done.join(", "));
        } else if tags.is_none() {
            info!("agent: Reloaded the configuration; no reloadable setting changed");
        }
        let mut others = self.config.settings.differing(&config.settings);
        others.retain(|key| !RELOADED.contains(key));
        if !others.is_empty() {
            warn!(
                "agent: Changes to {} require a restart; only the log level, event handlers and tags are reloaded",
                others.join(", ")
            );
        }
        if let Some(log) = &self.log {
            log.set_level(level);
        }
        self.handlers.set_scripts(&config.event_handlers);
        config.handler_stdout_only = self.config.handler_stdout_only;
        let before = std::mem::replace(&mut self.config, config).tags;
        if let Some(tags) = tags {
            // This supersedes any pending tag change.
            self.retagging = Some((serf.start(now, Operation::SetTags(tags)), before));
        }
    }

    /// Handles a completed operation if it is a reload's tag change.
    fn finish_reload(&mut self, operation_id: OperationId, outcome: &Outcome) {
        let Some((_, before)) = self.retagging.take_if(|(id, _)| *id == operation_id) else {
            return;
        };
        let Outcome::Done(Err(error)) = outcome else {
            info!("agent: Reloaded tags");
            return;
        };
        // Restore the old tags, so that the next reload tries again.
        self.config.tags = before;
        self.say(&format!("==> Failed to update tags: {error}"));
        warn!("agent: Failed to reload tags; keeping the old ones: {error}");
    }

    /// Updates the configuration-dependent part of `stats`, including the full configuration if HTTP is enabled. Subscribes to
    /// cluster events if there are handlers or collectors.
    fn show_configuration(&self, node: &mut Node<Serf>) {
        let handlers = &self.config.event_handlers;
        if !handlers.is_empty() || !self.config.collectors.is_empty() {
            node.enable_events();
        }
        let stats = node.owner_stats();
        let pairs = handlers.iter().flat_map(|handler| {
            let filters = handler.filters.iter();
            filters.map(|filter| (filter.to_string(), handler.script.to_string()))
        });
        stats.event_handlers = pairs.collect();
        stats.configuration = self.config.http_addr.as_ref().and_then(|_| {
            let text = serde_json::to_string(&self.config.settings.in_force());
            text.ok().map(Into::into)
        });
    }

    /// Handles an event from the node.
    pub fn handle_event(&mut self, now: Instant, event: NodeEvent, node: &mut Node<Serf>) {
        if let NodeEvent::Event(received @ Event::Query(query)) = &event {
            if self.handlers.matches(received) {
                // One handler may respond before another one fails.
                node.with_cluster(now, |serf| serf.defer_outcome(query.id));
            } else if !node.has_responder(query) {
                let outcome = QueryOutcome::no_handler();
                node.with_cluster(now, |serf| serf.report_outcome(now, query.id, &outcome));
            }
        }
        match event {
            NodeEvent::Signal(SIGUSR1) => say_error(&metrics::block(node)),
            NodeEvent::Signal(signal) => {
                node.with_cluster(now, |serf| self.handle_signal(now, signal, serf));
            }
            #[cfg(feature = "mdns")]
            NodeEvent::Multicast { via, from, payload } => {
                if let Some(discovery) = &mut self.discovery {
                    discovery.core.handle_packet(now, via, from, &payload);
                }
                node.with_cluster(now, |serf| self.advance_discovery(now, serf));
            }
            event => self.handle_other(now, event, node.cluster()),
        }
    }

    fn handle_other(&mut self, now: Instant, event: NodeEvent, serf: &Serf) {
        match event {
            NodeEvent::Left => self.leaving_until = None,
            NodeEvent::Event(event) => {
                if let Some(reporter) = &mut self.reporter {
                    reporter.handle_event(&event);
                }
                self.handlers.handle_event(now, event);
            }
            NodeEvent::Child(job, event) => self.handlers.handle_child(now, job, event),
            NodeEvent::Output(Output::Evicted { reason }) => {
                error!(
                    "agent: {reason}: restart this agent with a different name (-node=NAME), or stop the other agent"
                );
                self.exit = Exit::Abrupt;
            }
            NodeEvent::Output(Output::Completed {
                operation_id,
                outcome,
            }) => {
                #[cfg(feature = "mdns")]
                if let Some(discovery) = &mut self.discovery {
                    discovery.handle_completed(operation_id, &outcome);
                }
                if self
                    .joining
                    .handle_completed(now, operation_id, &outcome, self.log, serf)
                {
                    self.stop_abruptly();
                }
                self.finish_reload(operation_id, &outcome);
            }
            NodeEvent::Dropped(count) => {
                warn!("agent: Dropped {count} events: the event queue overflowed");
            }
            // The agent itself sends no queries.
            _ => {}
        }
    }

    /// Fires the timers that are due.
    pub fn handle_timeout(&mut self, now: Instant, node: &mut Node<Serf>) {
        if let Some(reporter) = &mut self.reporter
            && reporter.due <= now
        {
            reporter.report(now, &node.sessions().figures(), node.cluster());
        }
        if self.poll_timeout().is_some_and(|due| due <= now) {
            node.with_cluster(now, |serf| self.fire(now, serf));
        }
    }

    fn fire(&mut self, now: Instant, serf: &mut Serf) {
        if self.leaving_until.is_some_and(|until| until <= now) {
            self.stop_abruptly();
        }
        self.draining_until.take_if(|until| *until <= now);
        self.save_at.take_if(|at| *at <= now);
        self.joining.handle_timeout(now, serf);
        self.handlers.handle_timeout(now);
        #[cfg(feature = "mdns")]
        if let Some(discovery) = &mut self.discovery {
            discovery.core.handle_timeout(now);
            self.advance_discovery(now, serf);
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    pub fn poll_timeout(&self) -> Option<Instant> {
        [
            self.leaving_until,
            self.draining_until,
            self.save_at,
            self.reporter.as_ref().map(|reporter| reporter.due),
            self.joining.retry_at,
            self.handlers.poll_timeout(),
            #[cfg(feature = "mdns")]
            self.discovery
                .as_ref()
                .and_then(|found| found.core.poll_timeout()),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the next command. Poll this after every other call. Query responses are passed directly to the node.
    pub fn poll_command(&mut self, now: Instant, node: &mut Node<Serf>) -> Option<Command> {
        while let Some(command) = self.handlers.poll_command() {
            match command {
                HandlerCommand::Launch { job, script, event } => {
                    return Some(Command::StartChild(ChildSpec {
                        number: job,
                        script,
                        hidden: HIDDEN,
                        errors_apart: self.config.handler_stdout_only,
                        ..child_spec(&event, node.cluster().local())
                    }));
                }
                HandlerCommand::Signal(job, signal) => {
                    return Some(Command::SignalChild(job, signal));
                }
                HandlerCommand::Respond {
                    query,
                    name,
                    payload,
                } => {
                    let sent = node.with_cluster(now, |serf| serf.respond(now, query, &payload));
                    if let Err(error) = sent {
                        let length = payload.len();
                        warn!(
                            "agent: Failed to respond to query 'query: {name}': {error} (the response is {length} bytes)"
                        );
                    }
                }
                HandlerCommand::Outcome(query, outcome) => {
                    node.with_cluster(now, |serf| serf.report_outcome(now, query, &outcome));
                }
            }
        }
        let (figures, stats) = (self.handlers.stats(), node.owner_stats());
        if stats.handlers != Some(figures) {
            stats.handlers = Some(figures);
            stats.handler_times = self.handlers.run_times;
        }
        self.commands.pop_front()
    }
}
