//! Performs the rolling upgrade from `docs/migrating.md`, from Serf to serfling and back, under
//! a steady load of user events.
//!
//! Events are sent in back-to-back pairs, named `load-Na` and `load-Nb`, so that reordering can be
//! detected. Apart from the node that is being replaced, every node must deliver every event, and
//! no member may be reported as failed. Order is guaranteed only between serfling agents: Serf
//! handles waiting messages last in, first out.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::common::agent::{Agent, AgentKind, reserve_port};
use crate::common::process::new_command;
use crate::common::tempdir_in_memory;
use rustix::process::Signal;
use serfling::client::{Client, ClientOptions};

/// Number of nodes in the default test.
const NODE_COUNT: usize = 10;
const SEND_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for any wait. Serf's gossip occasionally misses a node, which then gets the event by
/// push/pull. A Serf agent runs its first push/pull up to a minute after startup and then every 30
/// seconds, possibly with a newly started node that also lacks the event.
const TEST_TIMEOUT: Duration = Duration::from_secs(180);
/// Maximum number of events that have not yet reached all nodes. A push/pull can repair only the
/// events of the last 512 Lamport times.
const IN_FLIGHT_EVENTS_MAX: usize = 200;

/// A node's identity and files, which persist when its agent is replaced.
struct Host {
    name: String,
    rpc_port: u16,
    gossip_port: u16,
    dir: tempfile::TempDir,
    /// The logs of the node's previous agents.
    previous_logs: Vec<(AgentKind, String)>,
    agent: Option<Agent>,
}

impl Host {
    fn new(index: usize) -> Self {
        Self {
            name: format!("node-{index}"),
            rpc_port: reserve_port(),
            gossip_port: reserve_port(),
            // A stopping agent answers no probes while it flushes its snapshot.
            dir: tempdir_in_memory(),
            previous_logs: Vec::new(),
            agent: None,
        }
    }

    fn start(&mut self, kind: AgentKind, seed_port: Option<u16>) {
        let snapshot = self.dir.path().join("snapshot");
        let handler_output = self.dir.path().join("handled");
        let mut args = vec![
            format!("-node={}", self.name),
            format!("-snapshot={}", snapshot.display()),
            format!(
                "-event-handler=user:check=cat >> {}",
                handler_output.display()
            ),
            "-tag=role=web".to_owned(),
            "-tag=dc=east".to_owned(),
            "-tag=az=1b".to_owned(),
        ];
        args.extend(seed_port.map(|port| format!("-join=127.0.0.1:{port}")));
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        self.agent = Some(Agent::start_on_ports(
            kind,
            &args,
            (self.rpc_port, self.gossip_port),
        ));
    }

    fn stop(&mut self) {
        let mut agent = self.agent.take().unwrap();
        agent.signal(Signal::TERM);
        agent.wait_for_exit();
        self.previous_logs.push((agent.kind, agent.log()));
    }

    /// Log lines that report a failed member. All are false positives, because members only
    /// restart.
    fn failure_log_lines(&self) -> Vec<String> {
        let logs = self.logs().into_iter();
        let lines = logs.flat_map(|(_, log)| {
            let lines = log.lines().map(str::to_owned);
            Vec::from_iter(lines.filter(|line| line.contains("EventMemberFailed")))
        });
        lines.collect()
    }

    /// The logs of all the node's agents, oldest first.
    fn logs(&self) -> Vec<(AgentKind, String)> {
        let current = self.agent.as_ref().map(|agent| (agent.kind, agent.log()));
        self.previous_logs.iter().cloned().chain(current).collect()
    }

    /// The delivered events in order, each with the implementation that delivered it.
    fn deliveries(&self) -> Vec<(String, AgentKind)> {
        let mut deliveries = Vec::new();
        for (kind, log) in self.logs() {
            for line in log.lines() {
                if let Some((_, name)) = line.split_once("Received event: user-event: load-") {
                    deliveries.push((format!("load-{name}"), kind));
                }
            }
        }
        deliveries
    }

    /// For each delivered event, the implementations that delivered it.
    fn deliveries_by_event(&self) -> BTreeMap<String, Vec<AgentKind>> {
        let mut by_event: BTreeMap<String, Vec<AgentKind>> = BTreeMap::new();
        for (event, kind) in self.deliveries() {
            by_event.entry(event).or_default().push(kind);
        }
        by_event
    }

    /// The events that only a serfling agent has delivered, in order.
    fn deliveries_of_serfling(&self) -> Vec<String> {
        let by_event = self.deliveries_by_event();
        let mut events = Vec::new();
        for (event, _) in self.deliveries() {
            if by_event[&event] == [AgentKind::Serfling] {
                events.push(event);
            }
        }
        events
    }
}

/// Sends pairs of events through the nodes in round-robin order, skipping the node that is being
/// replaced.
struct LoadGenerator {
    state: Arc<Mutex<LoadState>>,
    stop_flag: Arc<AtomicBool>,
    thread: std::thread::JoinHandle<()>,
}

#[derive(Debug, Clone)]
struct SentEvent {
    name: String,
    /// The index of the host that sent the event.
    sender: usize,
    /// The index of the host that was being replaced when the event was sent. That host may miss
    /// the event.
    replaced_host: Option<usize>,
}

/// State that the test shares with the sending thread.
#[derive(Default)]
struct LoadState {
    events: Vec<SentEvent>,
    /// Number of leading `events` that have reached all nodes.
    delivered_count: usize,
    replaced_host: Option<usize>,
}

impl LoadGenerator {
    fn start(rpc_ports: Vec<u16>) -> Self {
        let state = Arc::new(Mutex::new(LoadState::default()));
        let stop_flag = Arc::new(AtomicBool::new(false));
        let thread_state = Arc::clone(&state);
        let thread_stop_flag = Arc::clone(&stop_flag);
        let thread = std::thread::spawn(move || {
            let mut index = 0;
            while !thread_stop_flag.load(Ordering::Relaxed) {
                let mut state = thread_state.lock().unwrap();
                let sender = index % rpc_ports.len();
                let replaced_host = state.replaced_host;
                if replaced_host != Some(sender)
                    && state.events.len() < state.delivered_count + IN_FLIGHT_EVENTS_MAX
                {
                    let client = connect(rpc_ports[sender]);
                    for suffix in ["a", "b"] {
                        let name = format!("load-{index}{suffix}");
                        client.broadcast(&name, b"x").wait().unwrap();
                        state.events.push(SentEvent {
                            name,
                            sender,
                            replaced_host,
                        });
                    }
                }
                drop(state);
                index += 1;
                std::thread::sleep(SEND_INTERVAL);
            }
        });
        Self {
            state,
            stop_flag,
            thread,
        }
    }

    /// Marks a host as being replaced, so that no events are sent through it. `None` clears the
    /// mark.
    fn set_replaced_host(&self, index: Option<usize>) {
        self.state.lock().unwrap().replaced_host = index;
    }

    fn sent_events(&self) -> Vec<SentEvent> {
        self.state.lock().unwrap().events.clone()
    }

    /// Waits until `events`, a prefix of all sent events, has reached every node.
    fn wait_until_delivered(&self, hosts: &[Host], events: &[SentEvent]) {
        wait_for_deliveries(hosts, events);
        self.state.lock().unwrap().delivered_count = events.len();
    }

    /// Stops sending, and returns all sent events.
    fn stop(self) -> Vec<SentEvent> {
        self.stop_flag.store(true, Ordering::Relaxed);
        self.thread.join().unwrap();
        std::mem::take(&mut self.state.lock().unwrap().events)
    }
}

fn connect(rpc_port: u16) -> Client {
    let addr = format!("127.0.0.1:{rpc_port}").parse().unwrap();
    ClientOptions::new(addr)
        .reconnect(false)
        .connect()
        .wait()
        .expect("failed to connect to the agent")
}

fn wait_until(description: &str, hosts: &[Host], mut condition: impl FnMut() -> bool) {
    wait_until_resolved(hosts, || {
        if condition() {
            return None;
        }
        Some(format!("timed out waiting for: {description}"))
    });
}

/// Waits until `find_problem` returns `None`. On timeout, prints all logs and panics with the last
/// problem.
fn wait_until_resolved(hosts: &[Host], mut find_problem: impl FnMut() -> Option<String>) {
    let deadline = Instant::now() + TEST_TIMEOUT;
    while let Some(problem) = find_problem() {
        if Instant::now() > deadline {
            for host in hosts {
                println!("== {}", host.name);
                for (kind, log) in host.logs() {
                    println!("{kind:?}:\n{log}");
                }
            }
            panic!("{problem}");
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Waits until each node has delivered each event, except events that were sent while that node was
/// being replaced.
fn wait_for_deliveries(hosts: &[Host], events: &[SentEvent]) {
    wait_until_resolved(hosts, || {
        hosts.iter().enumerate().find_map(|(index, host)| {
            let delivered = host.deliveries_by_event();
            let is_missed = |event: &&SentEvent| {
                event.replaced_host != Some(index) && !delivered.contains_key(&event.name)
            };
            let missed_events = Vec::from_iter(events.iter().filter(is_missed));
            if missed_events.is_empty() {
                return None;
            }
            let kind = host.agent.as_ref().map(|agent| agent.kind);
            Some(format!(
                "{} ({kind:?}) has missed {missed_events:?}",
                host.name
            ))
        })
    });
}

/// Asserts that each pair that one serfling agent sent and another delivered is in order.
fn assert_order_between_serfling_agents(hosts: &[Host], events: &[SentEvent]) {
    let deliveries = Vec::from_iter(hosts.iter().map(Host::deliveries_of_serfling));
    for [first, second] in events.as_chunks().0 {
        if !deliveries[first.sender].contains(&first.name) {
            continue;
        }
        for (index, delivered) in deliveries.iter().enumerate() {
            // A replaced node may catch up through a Serf agent.
            if first.replaced_host == Some(index) {
                continue;
            }
            let first_position = delivered.iter().position(|name| *name == first.name);
            let second_position = delivered.iter().position(|name| *name == second.name);
            if let (Some(first_position), Some(second_position)) = (first_position, second_position)
            {
                assert!(
                    first_position < second_position,
                    "{} delivered {} too early: {delivered:?}",
                    hosts[index].name,
                    second.name
                );
            }
        }
    }
}

/// Extracts the shell function `view` from `docs/migrating.md`, so that the test runs the
/// documented commands.
fn read_documented_view_function() -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/migrating.md");
    let guide = std::fs::read_to_string(path).unwrap();
    let start = guide
        .find("view() {")
        .expect("docs/migrating.md does not define `view`");
    let len = guide[start..]
        .find("view serf > before")
        .expect("docs/migrating.md does not call `view`");
    guide[start..start + len].to_owned()
}

/// Runs the documented `view` function with the given implementation's CLI, and returns its output.
fn fetch_member_view(kind: AgentKind, rpc_port: u16) -> String {
    let script = format!(
        "{}\nview '{}'",
        read_documented_view_function(),
        kind.binary()
    );
    let output = new_command("sh")
        .args(["-c", &script])
        .env("SERF_RPC_ADDR", format!("127.0.0.1:{rpc_port}"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
#[ignore = "needs serf"]
fn rolling_upgrade_and_rollback_lose_no_events() {
    let upgrade_and_rollback = [
        (AgentKind::GoSerf, AgentKind::Serfling),
        (AgentKind::Serfling, AgentKind::GoSerf),
    ];
    run_rolling_replacements(NODE_COUNT, &upgrade_and_rollback);
}

/// A baseline in which Serf agents are replaced by Serf agents.
#[test]
#[ignore = "manual: takes minutes and tests only Serf"]
fn baseline_rolling_restart_of_twelve_serf_agents() {
    run_rolling_replacements(12, &[(AgentKind::GoSerf, AgentKind::GoSerf)]);
}

#[test]
#[ignore = "manual: takes minutes"]
fn twelve_nodes_are_replaced_three_times_under_load() {
    for _ in 0..3 {
        run_rolling_replacements(12, &[(AgentKind::GoSerf, AgentKind::Serfling)]);
    }
}

/// Starts `node_count` Serf agents, then performs one rolling replacement for each `(old, new)`
/// pair in `steps`.
fn run_rolling_replacements(node_count: usize, steps: &[(AgentKind, AgentKind)]) {
    let mut hosts: Vec<Host> = (0..node_count).map(Host::new).collect();
    let seed_port = hosts[0].gossip_port;
    for (index, host) in hosts.iter_mut().enumerate() {
        host.start(AgentKind::GoSerf, (index > 0).then_some(seed_port));
    }
    wait_until("every node lists all members", &hosts, || {
        let views = hosts
            .iter()
            .map(|host| fetch_member_view(AgentKind::GoSerf, host.rpc_port));
        let views: Vec<String> = views.collect();
        views[0].lines().count() == node_count && views.iter().all(|view| *view == views[0])
    });
    let load_generator = LoadGenerator::start(hosts.iter().map(|host| host.rpc_port).collect());
    for (old_kind, new_kind) in steps.iter().copied() {
        for index in 0..node_count {
            let rpc_port = hosts[index].rpc_port;
            let view_before = fetch_member_view(old_kind, rpc_port);
            assert_eq!(
                view_before.matches(" alive ").count(),
                node_count,
                "{view_before}"
            );
            assert!(
                view_before.contains(" az=1b,dc=east,role=web"),
                "{view_before}"
            );
            // Let all events arrive before stopping the node. An event may overtake an earlier one,
            // which the restarted node would then discard as old.
            load_generator.set_replaced_host(Some(index));
            load_generator.wait_until_delivered(&hosts, &load_generator.sent_events());
            hosts[index].stop();
            let sent_before_stop = load_generator.sent_events();
            hosts[index].start(new_kind, None);
            wait_until("the new agent has the old agent's view", &hosts, || {
                fetch_member_view(new_kind, rpc_port) == view_before
            });
            let peer_port = hosts[(index + 1) % node_count].rpc_port;
            let name_prefix = format!("{} ", hosts[index].name);
            wait_until("a peer lists the new agent as alive", &hosts, || {
                let view = fetch_member_view(AgentKind::Serfling, peer_port);
                view.lines()
                    .any(|line| line.starts_with(&name_prefix) && line.contains(" alive "))
            });
            // Let the new agent catch up before it sends. Otherwise it might give its own event a
            // Lamport time that other nodes discard as old.
            load_generator.wait_until_delivered(&hosts, &sent_before_stop);
            load_generator.set_replaced_host(None);
        }
        let kinds = hosts.iter().map(|host| host.agent.as_ref().unwrap().kind);
        assert!(kinds.into_iter().all(|kind| kind == new_kind));
        wait_until("all member lists agree", &hosts, || {
            let first_view = fetch_member_view(new_kind, hosts[0].rpc_port);
            let mut other_hosts = hosts.iter().skip(1);
            other_hosts.all(|host| fetch_member_view(new_kind, host.rpc_port) == first_view)
        });
    }
    let events = load_generator.stop();
    // Check that the handlers still run, with an event from an arbitrary node.
    connect(hosts[4].rpc_port)
        .broadcast("check", b"it\n")
        .wait()
        .unwrap();
    wait_until("every handler has run", &hosts, || {
        let handler_output = |host: &Host| std::fs::read_to_string(host.dir.path().join("handled"));
        hosts
            .iter()
            .all(|host| handler_output(host).is_ok_and(|payloads| payloads.contains("it")))
    });
    assert!(events.len() > 2 * node_count);
    wait_for_deliveries(&hosts, &events);
    assert_order_between_serfling_agents(&hosts, &events);
    for host in &hosts {
        // Duplicates count only if serfling delivered the event first. At shutdown, Serf allows a
        // quarter of a second for flushing its snapshot, which may be too short.
        let is_duplicate = |(_, kinds): &(String, Vec<AgentKind>)| {
            kinds.len() > 1 && kinds[0] == AgentKind::Serfling
        };
        let duplicates: Vec<_> = host
            .deliveries_by_event()
            .into_iter()
            .filter(is_duplicate)
            .collect();
        assert!(
            duplicates.is_empty(),
            "{} delivered duplicates: {duplicates:?}",
            host.name
        );
        let failures = host.failure_log_lines();
        assert!(failures.is_empty(), "{}: {failures:?}", host.name);
    }
}
