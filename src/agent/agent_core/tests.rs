//! Starts, reloads, stops and kills a simulated agent at arbitrary points, and checks that each
//! user event's handler runs once and in order with its agent available, unless the loss is
//! reported.

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use proptest::sample::select;
use rand::SeedableRng;
use rand::rngs::StdRng;
use signal_hook::consts::SIGTERM;

use super::*;
use crate::agent::config::{PipePolicy, RawSettings};
use crate::cluster::serf::snapshot::DEFAULT_FLUSH_INTERVAL;
use crate::cluster::serf::{Coalescer, Readiness, RejoinPolicy, SerfConfig, Snapshot};
use crate::model::{JoinTarget, MemberStatus, MemoryBudget, Operation, QueryKind, QueryParams};
use crate::reactor::ChildEvent;
use crate::server::sessions::Sessions;
use crate::sim::{Application, Simulation};
use crate::util::log_ring::LogRing;

/// The node under test, which alone has handlers.
const AGENT: usize = 0;
const PEER: usize = 1;
const SECOND: Duration = Duration::from_secs(1);
/// The `snapshot_flush_interval` of the OpenWrt package.
const FLASH_INTERVAL: Duration = Duration::from_secs(600);
/// The documented duration of a shutdown without requests.
const SHUTDOWN_DURATION_MAX: Duration = Duration::from_secs(7);

/// What has happened in all runs of the agent.
#[derive(Debug, Default)]
struct History {
    handler_duration: Duration,
    /// The command of the handler in the latest configuration.
    script: String,
    delivered: Vec<String>,
    /// The part of `delivered` that precedes the latest start.
    delivered_earlier: Vec<String>,
    started: Vec<String>,
    /// Number of handlers that started while the node was leaving or stopped, or for a saved event
    /// while the node was alone.
    unserved_count: usize,
    /// Number of events that the agent has logged as lost.
    lost_count: u64,
    /// The events whose handlers a start has reported as interrupted.
    interrupted: Vec<String>,
}

/// Takes the place of the daemon.
struct Driver {
    agent: AgentCore,
    is_stopped: bool,
}

impl Application for Driver {
    type Shared = History;

    fn run(sim: &mut Simulation<Self>, node: usize) -> bool {
        let now = sim.now;
        let process = sim.process_mut(node);
        if let Some(event) = process.core.poll_event() {
            process
                .app
                .agent
                .handle_event(now, event.clone(), &mut process.core);
            match event {
                NodeEvent::Event(ClusterEvent::User(event)) => {
                    sim.shared.delivered.push(event.name)
                }
                NodeEvent::Output(Output::EventsLost { count, .. }) if node == AGENT => {
                    sim.shared.lost_count += count;
                }
                _ => {}
            }
            return true;
        }
        match process.app.agent.poll_command(now, &mut process.core) {
            Some(AgentCommand::StartChild(spec)) => start_handler(sim, &spec),
            Some(AgentCommand::Stop) => process.app.is_stopped = true,
            Some(AgentCommand::ReportReload(result)) => result.unwrap(),
            Some(command) => panic!("{command:?}"),
            None => return process.core.has_app_events(),
        }
        true
    }

    fn handle_event(&mut self, now: Instant, event: Box<dyn Any>, core: &mut NodeCore) {
        self.agent
            .handle_host_event(now, *event.downcast().unwrap(), core);
    }

    fn handle_timeout(&mut self, now: Instant, core: &mut NodeCore) {
        self.agent.handle_timeout(now, core);
    }

    fn poll_timeout(&self, _: Instant, _: &NodeCore) -> Option<Instant> {
        self.agent.poll_timeout()
    }
}

fn start_handler(sim: &mut Simulation<Driver>, spec: &ChildSpec) {
    let process = sim.process(AGENT);
    assert!(!process.app.is_stopped, "the listeners have closed");
    assert_eq!(*spec.script, sim.shared.script);
    let mut env = spec.added_env.iter();
    let is_name = |variable: &str| ["SERF_USER_EVENT", "SERF_QUERY_NAME"].contains(&variable);
    let (_, name) = env.find(|(variable, _)| is_name(variable)).unwrap();
    // As in Serf, a new event does not wait for the join.
    let was_saved = sim.shared.delivered_earlier.contains(name);
    let serf = process.core.cluster();
    if serf.local_member().status != MemberStatus::Alive
        || process.app.agent.exit_reason == AgentExit::Abrupt
        || (was_saved && serf.readiness() < Readiness::Found)
    {
        sim.shared.unserved_count += 1;
    }
    sim.shared.started.push(name.clone());
    for event in [ChildEvent::Exited(Ok(())), ChildEvent::Closed] {
        sim.schedule_event(
            AGENT,
            sim.shared.handler_duration,
            HostEvent::Child(spec.id, event),
        );
    }
}

#[derive(Debug, Clone, Copy)]
enum Action {
    /// This node sends three events.
    Send(usize),
    /// This node sends an event that waits to be coalesced.
    SendCoalescing(usize),
    Reload,
    Signal(i32),
    Leave,
    Kill,
    Start,
    /// Starts the agent with a `-join` that fails.
    FailToStart,
}

const ACTIONS: &[Action] = &[
    Action::Send(AGENT),
    Action::Send(PEER),
    Action::SendCoalescing(AGENT),
    Action::SendCoalescing(PEER),
    Action::Reload,
    Action::Signal(SIGINT),
    Action::Signal(SIGTERM),
    Action::Leave,
    Action::Start,
    Action::Start,
    Action::FailToStart,
];
/// Only the peer sends, because a kill can also take the events that the agent has yet to send.
const CRASH_ACTIONS: &[Action] = &[
    Action::Send(PEER),
    Action::Send(PEER),
    Action::Send(PEER),
    Action::Reload,
    Action::Signal(SIGINT),
    Action::Signal(SIGTERM),
    Action::Kill,
    Action::Kill,
    Action::Start,
    Action::Start,
    Action::Start,
    Action::FailToStart,
    Action::SendCoalescing(PEER),
];
const STOP_ACTIONS: [Action; 3] = [
    Action::Signal(SIGINT),
    Action::Signal(SIGTERM),
    Action::Leave,
];

struct Fixture {
    sim: Simulation<Driver>,
    default_config: Config,
    /// `None` if the agent has no snapshot.
    policy: Option<RejoinPolicy>,
    flush_interval: Duration,
    /// The longest duration of a write in the next run.
    disk_latency_max: Duration,
    sent_count: usize,
}

impl Fixture {
    /// Creates a cluster of the agent and its peer.
    fn new(policy: Option<RejoinPolicy>, handler_duration: Duration) -> Self {
        let (default_config, _) =
            Config::load(RawSettings::default(), &[], PipePolicy::Reject).unwrap();
        let mut fixture = Self {
            sim: Simulation::new(1),
            default_config,
            policy,
            flush_interval: FLASH_INTERVAL,
            disk_latency_max: Duration::from_millis(20),
            sent_count: 0,
        };
        fixture.sim.shared.handler_duration = handler_duration;
        fixture.sim.shared.script = "handler".to_owned();
        fixture.start(PEER, fixture.default_config.clone());
        fixture.apply(Action::Start);
        fixture.run(3 * SECOND);
        fixture
    }

    /// Like [`new`](Self::new), for an agent whose snapshot knows the cluster.
    fn with_journal(flush_interval: Duration, handler_duration: Duration) -> Self {
        let mut fixture = Self::new(Some(RejoinPolicy::Rejoin), handler_duration);
        fixture.flush_interval = flush_interval;
        fixture.stop(Action::Signal(SIGTERM));
        fixture.apply(Action::Start);
        fixture.run(3 * SECOND);
        fixture
    }

    fn agent_config(&self, seed: usize) -> Config {
        let mut config = self.default_config.clone();
        let handler = |kind| {
            format!("{kind}={}", self.sim.shared.script)
                .parse()
                .unwrap()
        };
        config.event_handlers = vec![handler("user"), handler("query")];
        config.handler_max_delay = SECOND;
        config.start_join = vec![JoinTarget::Address(self.sim.current_addr(seed).to_string())];
        config
    }

    fn start(&mut self, node: usize, config: Config) {
        self.sim.shared.delivered_earlier = self.sim.shared.delivered.clone();
        let now = self.sim.now;
        let mut serf_config = SerfConfig::new(format!("n{node}"), self.sim.current_addr(node));
        serf_config.coalescer = Some(Coalescer::new(3 * SECOND, SECOND));
        serf_config.snapshot_flush_interval = self.flush_interval;
        if let Some(policy) = self.policy {
            let disk = self.sim.disks.entry(node).or_default();
            disk.latency_max = self.disk_latency_max;
            disk.load_with_policy(now, &mut serf_config, policy);
        }
        if let Some(snapshot) = &serf_config.snapshot
            && let Some(name) = snapshot.state().last_status.running_name.clone()
        {
            let name = String::from_utf8(name).unwrap();
            self.sim.shared.interrupted.push(name);
        }
        let serf = Serf::new(now, serf_config, StdRng::from_rng(&mut self.sim.rng)).unwrap();
        let log_ring = Arc::new(LogRing::new());
        let sessions = Sessions::new(now, crate::server::Config::default(), log_ring).unwrap();
        let mut core = NodeCore::new(now, serf, sessions);
        let agent = AgentCore::new(now, config, &mut core);
        self.sim.start(
            node,
            core,
            Driver {
                agent,
                is_stopped: false,
            },
        );
    }

    fn is_running(&self) -> bool {
        self.sim.find_process(AGENT).is_some()
    }

    fn send(&mut self, node: usize, coalesce: bool) {
        self.sent_count += 1;
        let name = self.sent_count.to_string();
        if self.sim.find_process(node).is_some() {
            // A node that is joining or leaving rejects the event.
            let _ = self
                .sim
                .with_serf(node, |serf, now| serf.user_event(now, &name, b"", coalesce));
        }
    }

    /// Applies an action, unless it is impossible now.
    fn apply(&mut self, action: Action) {
        match action {
            Action::Send(node) => {
                for _ in 0..3 {
                    self.send(node, false);
                }
            }
            Action::SendCoalescing(node) => self.send(node, true),
            Action::Start | Action::FailToStart if self.is_running() => {}
            Action::Start => self.start(AGENT, self.agent_config(PEER)),
            Action::FailToStart => self.start(AGENT, self.agent_config(PEER + 1)),
            _ if !self.is_running() => {}
            Action::Reload => {
                self.sim.shared.script.push('+');
                let config = self.agent_config(PEER);
                let now = self.sim.now;
                let process = self.sim.process_mut(AGENT);
                process
                    .app
                    .agent
                    .handle_config_loaded(now, Ok(config), &mut process.core);
                self.sim.execute_pending_commands(AGENT);
            }
            Action::Signal(signal) => {
                self.sim
                    .schedule_event(AGENT, Duration::ZERO, HostEvent::Signal(signal))
            }
            Action::Kill => self.sim.kill(AGENT),
            Action::Leave => {
                self.sim
                    .with_serf(AGENT, |serf, now| serf.start(now, Operation::Leave));
            }
        }
    }

    /// Advances the time, and lets the agent exit if it has stopped.
    fn run(&mut self, duration: Duration) {
        self.sim.run(duration);
        let process = self.sim.find_process(AGENT);
        if process.is_some_and(|process| process.app.is_stopped) {
            self.sim.with_serf(AGENT, Serf::queue_final_snapshot);
            self.sim.run(SECOND / 10);
            self.sim.shared.lost_count += self
                .sim
                .process(AGENT)
                .app
                .agent
                .handler_scheduler
                .stats()
                .queued;
            self.sim.kill(AGENT);
        }
    }

    fn set_disk_full(&mut self, is_full: bool) {
        self.sim.disks.entry(AGENT).or_default().is_full = is_full;
    }

    /// Has the peer send three events. The handler of the first one starts.
    fn build_backlog(&mut self) {
        self.apply(Action::Send(PEER));
        self.run(SECOND / 5);
        assert_eq!(self.sim.shared.started, ["1"]);
    }

    fn stop(&mut self, action: Action) {
        self.apply(action);
        self.run(SHUTDOWN_DURATION_MAX);
        assert!(!self.is_running());
    }

    /// Starts the agent, and gives it the time to handle all events.
    fn restart(&mut self) {
        self.sim.shared.handler_duration = Duration::ZERO;
        self.apply(Action::Start);
        self.run(5 * SECOND);
    }
}

fn any_duration() -> impl Strategy<Value = Duration> {
    prop_oneof![0..30_u64, 0..600_u64, 0..5000_u64].prop_map(Duration::from_millis)
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn each_event_is_handled_once_and_in_order_or_reported_as_lost(
        policy in select(&[None, Some(RejoinPolicy::DoNotRejoin), Some(RejoinPolicy::Rejoin)][..]),
        handler_duration in any_duration(),
        steps in proptest::collection::vec((select(ACTIONS), any_duration()), 0..30),
    ) {
        let mut fixture = Fixture::new(policy, handler_duration);
        for (action, pause) in steps {
            fixture.apply(action);
            fixture.run(pause);
        }
        fixture.stop(Action::Signal(SIGTERM));
        fixture.restart();

        let history = &fixture.sim.shared;
        let mut delivered = history.delivered.iter();
        for name in &history.started {
            prop_assert!(delivered.any(|other| other == name), "{history:?}");
        }
        let accounted_count = history.started.len() as u64 + history.lost_count;
        prop_assert_eq!(accounted_count, history.delivered.len() as u64, "{:?}", history);
        if policy == Some(RejoinPolicy::Rejoin) {
            let distinct = BTreeSet::from_iter(&history.started);
            prop_assert_eq!(distinct.len(), history.delivered.len(), "{:?}", history);
            prop_assert_eq!(history.unserved_count, 0);
        }
    }

    #[test]
    #[ignore = "slow"]
    fn crashes_repeat_no_handler_and_lose_no_event_silently(
        flush_interval in select(&[DEFAULT_FLUSH_INTERVAL, FLASH_INTERVAL][..]),
        handler_duration in any_duration(),
        steps in proptest::collection::vec((select(CRASH_ACTIONS), any_duration()), 0..30),
    ) {
        let mut fixture = Fixture::with_journal(flush_interval, handler_duration);
        let mut coalescing = BTreeSet::new();
        for (action, pause) in steps {
            fixture.apply(action);
            if let Action::SendCoalescing(_) = action {
                coalescing.insert(fixture.sent_count);
            }
            fixture.run(pause);
        }
        fixture.apply(Action::Kill);
        fixture.restart();
        fixture.run(10 * SECOND);

        let history = &fixture.sim.shared;
        let mut started = Vec::from_iter(history.started.iter().map(|name| name.parse().unwrap()));
        let distinct = BTreeSet::from_iter(started.clone());
        prop_assert_eq!(distinct.len(), started.len(), "{:?}", history);
        started.retain(|number| !coalescing.contains(number));
        prop_assert!(started.is_sorted(), "{history:?}");
        let mut lost = BTreeSet::from_iter(1..=fixture.sent_count);
        lost.retain(|number| {
            !distinct.contains(number) && !history.interrupted.contains(&number.to_string())
        });
        prop_assert!(lost.len() as u64 <= history.lost_count, "{lost:?} {history:?}");
        if flush_interval == DEFAULT_FLUSH_INTERVAL {
            prop_assert!(lost.is_subset(&coalescing), "{lost:?} {history:?}");
        }
    }
}

#[test]
fn backlog_survives_a_kill_and_the_running_handler_is_reported() {
    let mut fixture = Fixture::with_journal(DEFAULT_FLUSH_INTERVAL, 10 * SECOND);
    fixture.build_backlog();
    fixture.run(SECOND);
    fixture.apply(Action::Kill);
    fixture.restart();
    let history = &fixture.sim.shared;
    assert_eq!(history.started, ["1", "2", "3"]);
    assert_eq!(history.delivered, ["1", "2", "3"]);
    assert_eq!(history.interrupted, ["1"]);
    assert_eq!(history.lost_count, 0);
}

#[test]
fn start_is_not_refused_because_of_a_connection_of_the_killed_run() {
    let mut fixture = Fixture::with_journal(DEFAULT_FLUSH_INTERVAL, Duration::ZERO);
    fixture.stop(Action::Signal(SIGTERM));
    fixture.apply(Action::FailToStart);
    fixture.apply(Action::Kill);
    fixture.restart();
    assert!(fixture.is_running());
}

#[test]
fn kill_reports_each_concurrent_event_that_was_being_coalesced() {
    let mut fixture = Fixture::with_journal(DEFAULT_FLUSH_INTERVAL, SECOND);
    for node in [AGENT, PEER] {
        fixture.sim.with_serf(node, |serf, now| {
            serf.user_event(now, "same", &[node as u8], true).unwrap();
        });
    }
    fixture.run(SECOND * 3 / 4);
    fixture.apply(Action::Kill);
    fixture.restart();
    assert_eq!(fixture.sim.shared.started, [""; 0]);
    assert_eq!(fixture.sim.shared.lost_count, 2);
}

#[test]
fn handler_that_waits_for_the_disk_at_a_signal_runs_after_the_restart() {
    let mut fixture = Fixture::with_journal(DEFAULT_FLUSH_INTERVAL, SECOND);
    fixture.send(PEER, false);
    let deadline = fixture.sim.now + SECOND;
    while fixture.sim.shared.delivered.is_empty() {
        fixture.sim.step(deadline).unwrap();
    }
    fixture.stop(Action::Signal(SIGTERM));
    assert_eq!(fixture.sim.shared.started, [""; 0]);
    fixture.restart();
    assert_eq!(fixture.sim.shared.started, ["1"]);
}

#[test]
fn slow_disk_sets_the_pace_of_quick_handlers_only_briefly_and_keeps_the_journal_of_slow_ones() {
    for (handler_duration, is_finished) in [(SECOND / 100, true), (SECOND, false)] {
        let mut fixture = Fixture::with_journal(DEFAULT_FLUSH_INTERVAL, handler_duration);
        fixture.sim.disks.entry(AGENT).or_default().latency_max = SECOND / 2;
        for _ in 0..200 {
            fixture.send(PEER, false);
        }
        fixture.run(15 * SECOND);
        assert_eq!(fixture.sim.shared.started.len() == 200, is_finished);
        fixture.apply(Action::Kill);
        fixture.restart();
        assert_eq!(fixture.sim.shared.lost_count, 0);
    }
}

/// Makes a start rewrite the file.
const MALFORMED_LINE: &str = "malformed\n";

/// Starts an agent whose first write never ends, from a snapshot that ends with `last_line`.
fn start_on_a_hung_disk(last_line: &str) -> Fixture {
    let mut fixture = Fixture::with_journal(DEFAULT_FLUSH_INTERVAL, SECOND);
    fixture.apply(Action::Kill);
    let disk = fixture.sim.disks.entry(AGENT).or_default();
    disk.snapshot.extend(last_line.as_bytes());
    fixture.disk_latency_max = 1_000_000 * SECOND;
    fixture.apply(Action::Start);
    fixture.run(3 * SECOND);
    fixture
}

#[test]
fn own_event_that_waits_for_a_hung_rewrite_runs_before_a_stop() {
    for action in STOP_ACTIONS {
        let mut fixture = start_on_a_hung_disk(MALFORMED_LINE);
        fixture.send(AGENT, false);
        fixture.run(8 * SECOND);
        fixture.stop(action);
        assert_eq!(fixture.sim.shared.started, ["1"], "{action:?}");
    }
}

#[test]
fn stop_does_not_wait_again_for_a_rewrite_that_a_query_has_outwaited() {
    for action in STOP_ACTIONS {
        let mut fixture = start_on_a_hung_disk(MALFORMED_LINE);
        fixture.sim.with_serf(PEER, |serf, now| {
            let query = QueryParams::new("ping");
            serf.send(now, QueryKind::Query, query).unwrap();
        });
        fixture.run(7 * SECOND);
        fixture.send(AGENT, false);
        fixture.run(SECOND);
        fixture.stop(action);
        assert_eq!(fixture.sim.shared.started, ["ping", "1"], "{action:?}");
    }
}

#[test]
fn handler_waits_longer_for_a_hung_rewrite_than_for_a_hung_append() {
    for (last_line, timeout) in [("", 5 * SECOND), (MALFORMED_LINE, 15 * SECOND)] {
        let mut fixture = start_on_a_hung_disk(last_line);
        fixture.send(PEER, false);
        fixture.run(timeout - SECOND / 2);
        assert_eq!(fixture.sim.shared.started, [""; 0], "{timeout:?}");
        fixture.run(SECOND);
        assert_eq!(fixture.sim.shared.started, ["1"], "{timeout:?}");
    }
}

#[test]
fn stop_on_a_broken_disk_starts_no_handler_that_the_next_run_would_repeat() {
    let mut fixture = Fixture::with_journal(DEFAULT_FLUSH_INTERVAL, 2 * SECOND);
    fixture.build_backlog();
    fixture.run(SECOND);
    fixture.set_disk_full(true);
    fixture.stop(Action::Signal(SIGTERM));
    fixture.set_disk_full(false);
    fixture.restart();
    assert_eq!(fixture.sim.shared.started, ["1", "2", "3"]);
}

#[test]
fn restored_events_are_lost_if_their_start_cannot_be_recorded_and_new_ones_run() {
    for action in [Action::Signal(SIGTERM), Action::Kill] {
        let mut fixture = Fixture::with_journal(DEFAULT_FLUSH_INTERVAL, 10 * SECOND);
        fixture.build_backlog();
        fixture.run(SECOND);
        fixture.stop(action);
        fixture.set_disk_full(true);
        fixture.apply(Action::Start);
        fixture.send(PEER, false);
        fixture.run(5 * SECOND);
        assert_eq!(fixture.sim.shared.started, ["1", "4"], "{action:?}");
        assert_eq!(fixture.sim.shared.lost_count, 2, "{action:?}");
    }
}

#[test]
fn restored_events_run_although_an_earlier_and_a_later_write_fail() {
    let mut fixture = Fixture::with_journal(DEFAULT_FLUSH_INTERVAL, 10 * SECOND);
    fixture.build_backlog();
    fixture.stop(Action::Signal(SIGTERM));
    // Without its peer, the agent holds the events for two seconds.
    fixture.sim.kill(PEER);
    fixture.set_disk_full(true);
    let mut config = fixture.agent_config(PEER);
    config.start_join.clear();
    fixture.start(AGENT, config);
    fixture.run(SECOND);
    assert!(fixture.sim.disks[&AGENT].is_snapshot_stale);
    fixture.set_disk_full(false);
    fixture.run(2 * SECOND);
    fixture.set_disk_full(true);
    fixture.run(15 * SECOND);
    assert_eq!(fixture.sim.shared.started, ["1", "2", "3"]);
    assert_eq!(fixture.sim.shared.lost_count, 0);
}

#[test]
fn own_last_event_is_handled_before_the_exit() {
    for action in STOP_ACTIONS {
        let mut fixture = Fixture::new(Some(RejoinPolicy::Rejoin), SECOND);
        fixture.apply(Action::SendCoalescing(AGENT));
        fixture.stop(action);
        assert_eq!(fixture.sim.shared.started, ["1"], "{action:?}");
    }
}

#[test]
fn leave_runs_the_coalescing_event_of_another_node_if_the_handlers_are_idle() {
    for action in STOP_ACTIONS {
        let mut fixture = Fixture::new(Some(RejoinPolicy::Rejoin), SECOND);
        fixture.apply(Action::SendCoalescing(PEER));
        fixture.run(SECOND / 5);
        fixture.stop(action);
        // A signal often means a restart, after which the handler has time to finish.
        let started_count = usize::from(matches!(action, Action::Leave));
        assert_eq!(fixture.sim.shared.started.len(), started_count);
        fixture.restart();
        assert_eq!(fixture.sim.shared.started, ["1"], "{action:?}");
    }
}

#[test]
fn coalescing_event_of_another_node_is_saved_if_a_signal_follows_the_leave() {
    let mut fixture = Fixture::new(Some(RejoinPolicy::Rejoin), SECOND * 3 / 4);
    fixture.apply(Action::SendCoalescing(PEER));
    fixture.apply(Action::SendCoalescing(PEER));
    fixture.run(SECOND / 5);
    fixture.apply(Action::Leave);
    fixture.run(SECOND / 5);
    fixture.stop(Action::Signal(SIGTERM));
    assert_eq!(fixture.sim.shared.started.len(), 1);
    fixture.restart();
    assert_eq!(fixture.sim.shared.started.len(), 2);
}

#[test]
fn backlog_survives_a_kill_soon_after_the_shutdown_has_begun() {
    for action in STOP_ACTIONS {
        let mut fixture = Fixture::new(Some(RejoinPolicy::Rejoin), 10 * SECOND);
        fixture.build_backlog();
        fixture.apply(action);
        fixture.run(SECOND / 10);
        fixture.sim.kill(AGENT);
        fixture.restart();
        assert_eq!(fixture.sim.shared.started, ["1", "2", "3"], "{action:?}");
    }
}

#[test]
fn event_that_arrives_during_the_leave_survives_a_kill() {
    let mut fixture = Fixture::new(Some(RejoinPolicy::Rejoin), SECOND);
    fixture.apply(Action::Leave);
    fixture.send(PEER, false);
    fixture.run(SECOND / 2);
    assert_eq!(fixture.sim.shared.delivered, ["1"]);
    // This stands for the periodic write, after which the peer does not send the event again.
    fixture
        .sim
        .with_serf(AGENT, |serf, _| serf.save_deliveries());
    fixture.run(SECOND / 10);
    fixture.sim.kill(AGENT);
    fixture.restart();
    assert_eq!(fixture.sim.shared.started, ["1"]);
}

#[test]
fn saved_events_stay_within_the_limit_of_the_handler_queue() {
    let payload = [0; 400];
    let budget = MemoryBudget::MIN;
    let count_max = budget.handler_queue_bytes_max() / payload.len();
    let mut fixture = Fixture::new(Some(RejoinPolicy::Rejoin), SECOND);
    let scheduler = &mut fixture.sim.process_mut(AGENT).app.agent.handler_scheduler;
    *scheduler = std::mem::take(scheduler).with_memory_budget(budget);

    fixture.apply(Action::Leave);
    for index in 0..800 {
        let name = index.to_string();
        fixture.sim.with_serf(PEER, |serf, now| {
            serf.user_event(now, &name, &payload, false).unwrap();
        });
        fixture.run(SECOND / 2000);
    }
    fixture.run(SECOND / 2);

    fixture
        .sim
        .with_serf(AGENT, |serf, _| serf.save_deliveries());
    let file = &fixture.sim.disks[&AGENT].snapshot;
    let snapshot = Snapshot::new(fixture.sim.now, file, RejoinPolicy::Rejoin);
    let saved = snapshot.state().saved_events.clone();
    let delivered = &fixture.sim.shared.delivered;
    assert!(delivered.len() > count_max, "{}", delivered.len());
    assert!((1..=count_max).contains(&saved.len()), "{}", saved.len());
    let scheduler = &fixture.sim.process(AGENT).app.agent.handler_scheduler;
    let dropped_count = scheduler.stats().dropped as usize;
    let saved_names = Vec::from_iter(saved.into_iter().map(|saved| saved.event.name));
    assert_eq!(saved_names, delivered[dropped_count..]);
}

#[test]
fn second_signal_saves_later_events_and_exits() {
    let mut fixture = Fixture::new(Some(RejoinPolicy::Rejoin), 10 * SECOND);
    fixture.build_backlog();
    for action in [
        Action::Signal(SIGINT),
        Action::SendCoalescing(PEER),
        Action::Signal(SIGINT),
    ] {
        fixture.apply(action);
        fixture.run(SECOND / 5);
    }
    assert!(!fixture.is_running());
    fixture.restart();
    assert_eq!(fixture.sim.shared.started, ["1", "2", "3", "4"]);
}

#[test]
fn backlog_runs_during_the_shutdown_if_saving_it_fails() {
    for action in STOP_ACTIONS {
        let mut fixture = Fixture::new(Some(RejoinPolicy::Rejoin), SECOND);
        fixture.build_backlog();
        fixture.set_disk_full(true);
        fixture.stop(action);
        assert_eq!(fixture.sim.shared.started, ["1", "2", "3"], "{action:?}");
    }
}

#[test]
fn backlog_runs_during_a_leave_that_voids_the_snapshot() {
    for action in [Action::Signal(SIGINT), Action::Leave] {
        let mut fixture = Fixture::new(Some(RejoinPolicy::DoNotRejoin), SECOND);
        fixture.build_backlog();
        fixture.stop(action);
        assert_eq!(fixture.sim.shared.started, ["1", "2", "3"], "{action:?}");
    }
}

#[test]
fn saved_events_wait_for_the_cluster_but_run_without_it() {
    let mut fixture = Fixture::new(Some(RejoinPolicy::Rejoin), SECOND);
    fixture.build_backlog();
    fixture.stop(Action::Leave);
    fixture.sim.kill(PEER);
    let mut config = fixture.agent_config(PEER);
    config.start_join.clear();
    fixture.start(AGENT, config);
    fixture.run(SECOND);
    assert_eq!(fixture.sim.shared.started, ["1"]);
    fixture.run(3 * SECOND);
    assert_eq!(fixture.sim.shared.started, ["1", "2", "3"]);
}

#[test]
fn handler_that_waits_for_the_exit_delays_it_only_briefly() {
    for (action, exit_after) in [
        (Action::Signal(SIGTERM), SECOND / 2),
        (Action::Signal(SIGINT), 3 * SECOND),
        // The leave itself takes this long.
        (Action::Leave, 3 * SECOND / 2),
    ] {
        let mut fixture = Fixture::new(Some(RejoinPolicy::Rejoin), 60 * SECOND);
        fixture.send(PEER, false);
        fixture.run(SECOND);
        fixture.apply(action);
        fixture.run(exit_after - SECOND / 10);
        assert!(fixture.is_running(), "{action:?}");
        fixture.run(SECOND / 5);
        assert!(!fixture.is_running(), "{action:?}");
        fixture.restart();
        assert_eq!(fixture.sim.shared.started, ["1"]);
    }
}

#[test]
fn leave_waits_for_own_event_behind_a_slow_handler_unless_a_signal_follows() {
    for (has_signal, started_count) in [(false, 2), (true, 1)] {
        let mut fixture = Fixture::new(Some(RejoinPolicy::Rejoin), 2 * SECOND);
        fixture.send(PEER, false);
        fixture.run(SECOND / 5);
        fixture.send(AGENT, false);
        fixture.apply(Action::Leave);
        fixture.run(SECOND / 5);
        if has_signal {
            fixture.apply(Action::Signal(SIGTERM));
        }
        fixture.run(SHUTDOWN_DURATION_MAX);
        assert_eq!(fixture.sim.shared.started.len(), started_count);
        fixture.restart();
        assert_eq!(fixture.sim.shared.started, ["1", "2"]);
    }
}
