//! Performs the rolling upgrade from `docs/upgrade.md`, from Serf to serfling and back, while events are sent in back-to-back
//! pairs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::common::agent::{Agent, Kind, free_port};
use rustix::process::Signal;
use serfling::client::{Client, Options};

/// Number of nodes in the default test.
const NODES: usize = 10;
const EVERY: Duration = Duration::from_millis(200);
/// Timeout for any wait. Serf's gossip occasionally misses a node, which then gets the event by push/pull. A Serf agent runs its
/// first push/pull up to a minute after startup and then every 30 seconds, possibly with a newly started node that also lacks
/// the event.
const PATIENCE: Duration = Duration::from_secs(180);
/// Maximum number of events in flight. A push/pull carries only the events of the last 512 Lamport times.
const AHEAD_MAX: usize = 200;

/// At most one in this many event pairs may be reordered anywhere. A reordering at the first hop propagates to all other nodes.
const REVERSED_ONE_IN: usize = 10;

/// A node's identity and files, which persist when its agent is replaced.
struct Place {
    name: String,
    ports: (u16, u16),
    folder: tempfile::TempDir,
    /// The logs of the node's previous agents.
    before: Vec<(Kind, String)>,
    agent: Option<Agent>,
}

impl Place {
    fn new(number: usize) -> Self {
        Self {
            name: format!("node-{number}"),
            ports: (free_port(), free_port()),
            folder: tempfile::tempdir().unwrap(),
            before: Vec::new(),
            agent: None,
        }
    }

    fn start(&mut self, kind: Kind, join: Option<u16>) {
        let snapshot = self.folder.path().join("snapshot");
        let handled = self.folder.path().join("handled");
        let mut arguments = vec![
            format!("-node={}", self.name),
            format!("-snapshot={}", snapshot.display()),
            format!("-event-handler=user:check=cat >> {}", handled.display()),
            "-tag=role=web".to_owned(),
            "-tag=dc=east".to_owned(),
            "-tag=az=1b".to_owned(),
        ];
        arguments.extend(join.map(|port| format!("-join=127.0.0.1:{port}")));
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        self.agent = Some(Agent::start_at(kind, &arguments, self.ports));
    }

    fn stop(&mut self) {
        let mut agent = self.agent.take().unwrap();
        agent.signal(Signal::TERM);
        agent.wait_exit();
        self.before.push((agent.kind, agent.log()));
    }

    /// Log lines that report a failed member. All are false positives, because members only restart.
    fn failed(&self) -> Vec<String> {
        let logs = self.logs().into_iter();
        let lines = logs.flat_map(|(_, log)| {
            let lines = log.lines().map(str::to_owned);
            Vec::from_iter(lines.filter(|line| line.contains("EventMemberFailed")))
        });
        lines.collect()
    }

    /// The logs of all the node's agents, oldest first.
    fn logs(&self) -> Vec<(Kind, String)> {
        let now = self.agent.as_ref().map(|agent| (agent.kind, agent.log()));
        self.before.iter().cloned().chain(now).collect()
    }

    /// The delivered events in order, each with the implementation that delivered it.
    fn reports(&self) -> Vec<(String, Kind)> {
        let mut reports = Vec::new();
        for (kind, log) in self.logs() {
            for line in log.lines() {
                if let Some((_, name)) = line.split_once("Received event: user-event: load-") {
                    reports.push((format!("load-{name}"), kind));
                }
            }
        }
        reports
    }

    /// For each delivered event, the implementations that delivered it.
    fn heard(&self) -> BTreeMap<String, Vec<Kind>> {
        let mut heard: BTreeMap<String, Vec<Kind>> = BTreeMap::new();
        for (event, kind) in self.reports() {
            heard.entry(event).or_default().push(kind);
        }
        heard
    }

    /// The event pairs that were delivered in reverse order.
    fn reversed(&self) -> Vec<String> {
        let reports = self.reports();
        let place = |event: &str| reports.iter().position(|(report, _)| report == event);
        let is_reversed = |event: &str| {
            let first = event.strip_suffix('b').map(|number| format!("{number}a"));
            first.is_some_and(|first| place(&first) > place(event))
        };
        let events = reports.iter().map(|(event, _)| event.clone());
        events.filter(|event| is_reversed(event)).collect()
    }
}

/// Sends events continuously through one node after the other, except the one that is being replaced.
struct Load {
    sent: Arc<Mutex<Sent>>,
    over: Arc<AtomicBool>,
    thread: std::thread::JoinHandle<()>,
}

/// An event, and the node that was being replaced then.
type SentEvent = (String, Option<usize>);

#[derive(Default)]
struct Sent {
    events: Vec<SentEvent>,
    /// Number of leading `events` that have reached all nodes.
    arrived: usize,
    replacing: Option<usize>,
}

impl Load {
    fn start(ports: Vec<u16>) -> Self {
        let sent = Arc::new(Mutex::new(Sent::default()));
        let over = Arc::new(AtomicBool::new(false));
        let (to, end) = (Arc::clone(&sent), Arc::clone(&over));
        let thread = std::thread::spawn(move || {
            let mut number = 0;
            while !end.load(Ordering::Relaxed) {
                let mut sent = to.lock().unwrap();
                let via = number % ports.len();
                let replacing = sent.replacing;
                if replacing != Some(via) && sent.events.len() < sent.arrived + AHEAD_MAX {
                    let mut client = connect(ports[via]);
                    for half in ["a", "b"] {
                        let name = format!("load-{number}{half}");
                        client.user_event(&name, b"x", false).unwrap();
                        sent.events.push((name, replacing));
                    }
                }
                drop(sent);
                number += 1;
                std::thread::sleep(EVERY);
            }
        });
        Self { sent, over, thread }
    }

    /// Sets the node that is being replaced.
    fn replace(&self, which: Option<usize>) {
        self.sent.lock().unwrap().replacing = which;
    }

    /// The events so far.
    fn events(&self) -> Vec<SentEvent> {
        self.sent.lock().unwrap().events.clone()
    }

    /// Waits until `events`, a prefix of all sent events, has reached every node.
    fn wait_arrived(&self, places: &[Place], events: &[SentEvent]) {
        wait_heard(places, events);
        self.sent.lock().unwrap().arrived = events.len();
    }

    fn end(self) -> Vec<SentEvent> {
        self.over.store(true, Ordering::Relaxed);
        self.thread.join().unwrap();
        std::mem::take(&mut self.sent.lock().unwrap().events)
    }
}

fn connect(port: u16) -> Client {
    let address = format!("127.0.0.1:{port}").parse().unwrap();
    Client::connect(&Options::new(address)).expect("it connects")
}

fn wait_until(what: &str, places: &[Place], mut holds: impl FnMut() -> bool) {
    wait_while(places, || {
        (!holds()).then(|| format!("gave up waiting: {what}"))
    });
}

/// Waits until `complaint` returns `None`.
fn wait_while(places: &[Place], mut complaint: impl FnMut() -> Option<String>) {
    let deadline = Instant::now() + PATIENCE;
    while let Some(complaint) = complaint() {
        if Instant::now() > deadline {
            for place in places {
                println!("== {}", place.name);
                for (kind, log) in place.logs() {
                    println!("{kind:?}:\n{log}");
                }
            }
            panic!("{complaint}");
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Waits until each node has reported each event, except those that were sent while it was being replaced.
fn wait_heard(places: &[Place], events: &[SentEvent]) {
    wait_while(places, || {
        places.iter().enumerate().find_map(|(number, place)| {
            let heard = place.heard();
            let is_missed = |(event, replacing): &&SentEvent| {
                *replacing != Some(number) && !heard.contains_key(event)
            };
            let missed = Vec::from_iter(events.iter().filter(is_missed));
            let kind = place.agent.as_ref().map(|agent| agent.kind);
            (!missed.is_empty()).then(|| format!("{} ({kind:?}) has missed {missed:?}", place.name))
        })
    });
}

/// The document's definition of `view`, without the last line of the block, which calls it.
fn view_function() -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/upgrade.md");
    let text = std::fs::read_to_string(path).unwrap();
    let start = text.find("view() {").expect("the document defines it");
    let end = text[start..]
        .find("view serf > before")
        .expect("and uses it");
    text[start..start + end].to_owned()
}

/// The output of the document's `view` function, using the given implementation's CLI.
fn view(kind: Kind, rpc_port: u16) -> String {
    let script = format!("{}\nview {}", view_function(), kind.program());
    let output = Command::new("sh")
        .args(["-c", &script])
        .env("SERF_RPC_ADDR", format!("127.0.0.1:{rpc_port}"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
#[ignore = "needs serf"]
fn rolling_replacement_and_rollback_under_load() {
    let there_and_back = [
        (Kind::Reference, Kind::Serfling),
        (Kind::Serfling, Kind::Reference),
    ];
    replace_all(NODES, &there_and_back);
}

/// A baseline in which Serf agents are replaced by Serf agents.
#[test]
#[ignore = "manual: takes minutes and tests only Serf"]
fn twelve_nodes_of_serf_are_replaced_by_serf() {
    replace_all(12, &[(Kind::Reference, Kind::Reference)]);
}

#[test]
#[ignore = "manual: takes minutes"]
fn twelve_nodes_are_replaced_three_times_under_load() {
    for _ in 0..3 {
        replace_all(12, &[(Kind::Reference, Kind::Serfling)]);
    }
}

/// Starts `count` Serf agents and performs one rolling replacement per step.
fn replace_all(count: usize, steps: &[(Kind, Kind)]) {
    let mut places: Vec<Place> = (0..count).map(Place::new).collect();
    let first = places[0].ports.1;
    for (number, place) in places.iter_mut().enumerate() {
        place.start(Kind::Reference, (number > 0).then_some(first));
    }
    wait_until("all know all", &places, || {
        let views = places
            .iter()
            .map(|place| view(Kind::Reference, place.ports.0));
        let views: Vec<String> = views.collect();
        views[0].lines().count() == count && views.iter().all(|view| *view == views[0])
    });
    let load = Load::start(places.iter().map(|place| place.ports.0).collect());
    for (from, to) in steps.iter().copied() {
        for number in 0..count {
            let port = places[number].ports.0;
            let before = view(from, port);
            assert_eq!(before.matches(" alive ").count(), count, "{before}");
            assert!(before.contains(" az=1b,dc=east,role=web"), "{before}");
            // An event may overtake an earlier event, which a restarted node would then discard as old.
            load.replace(Some(number));
            load.wait_arrived(&places, &load.events());
            places[number].stop();
            let before_the_end = load.events();
            places[number].start(to, None);
            wait_until("the new one knows what the old one knew", &places, || {
                view(to, port) == before
            });
            let other = places[(number + 1) % count].ports.0;
            let alive = format!("{} ", places[number].name);
            wait_until("another knows it", &places, || {
                let view = view(Kind::Serfling, other);
                view.lines()
                    .any(|line| line.starts_with(&alive) && line.contains(" alive "))
            });
            // A node that lacks an event seen by the old agent may assign its own event an earlier Lamport time, which would
            // also be discarded as old.
            load.wait_arrived(&places, &before_the_end);
            load.replace(None);
        }
        let kinds = places
            .iter()
            .map(|place| place.agent.as_ref().unwrap().kind);
        assert!(kinds.into_iter().all(|kind| kind == to));
        wait_until("all have the same view", &places, || {
            let first = view(to, places[0].ports.0);
            let mut others = places.iter().skip(1);
            others.all(|place| view(to, place.ports.0) == first)
        });
    }
    let events = load.end();
    connect(places[4].ports.0)
        .user_event("check", b"it\n", false)
        .unwrap();
    wait_until("every handler has run", &places, || {
        let handled = |place: &Place| std::fs::read_to_string(place.folder.path().join("handled"));
        places
            .iter()
            .all(|place| handled(place).is_ok_and(|text| text.contains("it")))
    });
    assert!(events.len() > 2 * count);
    wait_heard(&places, &events);
    // On a busy machine, Serf itself reorders some events, because it handles messages while it is still parsing their packet.
    let reversed: BTreeSet<String> = places.iter().flat_map(Place::reversed).collect();
    let pairs = events.len() / 2;
    println!("{reversed:?} of {pairs} pairs of events were reversed");
    assert!(
        reversed.len() * REVERSED_ONE_IN <= pairs,
        "{reversed:?} of {pairs}"
    );
    for place in &places {
        // At shutdown, Serf allows only a quarter of a second for flushing its snapshot, which may be too short.
        let again = |(_, by): &(String, Vec<Kind>)| by.len() > 1 && by[0] == Kind::Serfling;
        let twice: Vec<_> = place.heard().into_iter().filter(again).collect();
        assert!(twice.is_empty(), "{} heard {twice:?}", place.name);
        let failed = place.failed();
        assert!(failed.is_empty(), "{}: {failed:?}", place.name);
    }
}
