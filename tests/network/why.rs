//! `serfling why` identifies the cause of each fault. Faults are injected at one member of a cluster, or at a member that
//! suspects it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::common::Killed;
use crate::common::agent::Kind::{self, Serfling};
use crate::stage::{Host, Network, Node, PATIENCE, together, until};

test_with_and_without_serf!(cut_cable, killed, stopped);

pub(crate) const JOIN: &str = "-retry-join=10.0.0.1 -retry-interval=1s";

/// Runs `why` on a machine and returns its JSON output.
pub(crate) fn why(host: &Host, name: &str) -> serde_json::Value {
    let words = [Serfling.program(), "why", "-format=json", name];
    let output = host.inside.command(&words).output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

/// Causes that `why` may report before it has enough evidence. The last three can be true on a busy machine, which may stall any
/// member.
const BEFORE: [&str; 8] = [
    "-",
    "healthy",
    "unconfirmed",
    "inconclusive",
    "packet-loss",
    "high-latency",
    "stalled",
    "faulty-observer",
];

/// Longer than the one minute for which spurious evidence from a busy machine still counts.
const EVIDENCE_LASTS: Duration = Duration::from_secs(150);

/// Waits until the agent on a machine reports `cause`. It must not report a wrong cause in the meantime.
fn wait_cause(host: &Host, name: &str, cause: &str, nodes: &[&Node<'_>]) -> serde_json::Value {
    wait_cause_while(host, name, cause, nodes, || {})
}

/// Like `wait_cause`, but calls `show` before each check to make the fault observable.
fn wait_cause_while(
    host: &Host,
    name: &str,
    cause: &str,
    nodes: &[&Node<'_>],
    show: impl Fn(),
) -> serde_json::Value {
    let (mut seen, mut answer) = (BTreeMap::new(), serde_json::Value::Null);
    let begin = Instant::now();
    let known = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        until(cause, EVIDENCE_LASTS, nodes, || {
            show();
            answer = why(host, name);
            let named = answer["cause"].as_str().unwrap_or("-").to_owned();
            seen.insert(named, answer.clone());
            answer["cause"] == cause
        });
    }));
    println!(
        "{cause} after {:.1} s, with {:?}: {answer:#}",
        begin.elapsed().as_secs_f32(),
        seen.keys()
    );
    assert!(known.is_ok(), "{cause}: {answer:#}");
    // Valid intermediate diagnoses: a suspended agent is unresponsive until it can report its own stall, and a replaced agent
    // has stopped first.
    let before = [
        ("agent-unresponsive", "stalled"),
        ("agent-stopped", "key-mismatch"),
        ("agent-stopped", "address-reused"),
    ];
    let is_right = |seen: &str| seen == cause || before.contains(&(seen, cause));
    let is_wrong = |seen: &str| !is_right(seen) && !BEFORE.contains(&seen);
    if let Some((_, wrong)) = seen.iter().find(|(seen, _)| is_wrong(seen)) {
        panic!("this came before {cause}: {wrong:#}");
    }
    answer
}

/// A cluster of n1, n2, n3 and db, on the machines 10.0.0.1 to 10.0.0.4.
pub(crate) struct Cluster<'a> {
    pub(crate) net: &'a Network,
    pub(crate) hosts: &'a [Host; 4],
    pub(crate) nodes: Vec<Node<'a>>,
    /// An unrelated process on one of the machines.
    pub(crate) other: Option<Killed>,
}

impl Cluster<'_> {
    pub(crate) fn all(&self) -> Vec<&Node<'_>> {
        self.nodes.iter().collect()
    }

    pub(crate) fn db(&self) -> &Node<'_> {
        &self.nodes[3]
    }

    /// Waits until the others know that db has failed.
    pub(crate) fn wait_failed(&self) {
        for node in &self.nodes[..3] {
            node.wait_log("EventMemberFailed: db");
        }
    }
}

/// Injects a fault and waits until n1 reports `cause` for db.
fn check(flags: &str, cause: &str, make: impl FnOnce(&mut Cluster<'_>)) -> serde_json::Value {
    check_kind(Serfling, flags, cause, make)
}

/// Like `check`, with the given implementation for db.
fn check_kind(
    kind: Kind,
    flags: &str,
    cause: &str,
    make: impl FnOnce(&mut Cluster<'_>),
) -> serde_json::Value {
    in_cluster(kind, flags, |it| {
        make(it);
        wait_cause(&it.hosts[0], "db", cause, &it.all())
    })
}

/// Starts a cluster, in which db is an agent of this kind.
pub(crate) fn in_cluster<T>(
    kind: Kind,
    flags: &str,
    then: impl FnOnce(&mut Cluster<'_>) -> T,
) -> T {
    let net = Network::new();
    let hosts: [_; 4] = net.hosts();
    let flags = format!("{JOIN} {flags}");
    let names = [
        ("n1", Serfling),
        ("n2", Serfling),
        ("n3", Serfling),
        ("db", kind),
    ];
    let nodes = hosts.iter().zip(names);
    let nodes = nodes.map(|(host, (name, kind))| {
        host.start(
            kind,
            name,
            &format!("{flags} -snapshot={}", net.snapshot(name)),
        )
    });
    let mut cluster = Cluster {
        net: &net,
        hosts: &hosts,
        nodes: nodes.collect(),
        other: None,
    };
    together(PATIENCE, &cluster.all());
    then(&mut cluster)
}

/// Drops packets that match the rule on a machine, in both directions.
pub(crate) fn drop_packets(host: &Host, rule: &str) {
    for hook in ["input", "output"] {
        drop_at(host, hook, rule);
    }
}

/// Drops matching packets in one direction, `input` or `output`. Loopback traffic is unaffected.
pub(crate) fn drop_at(host: &Host, hook: &str, rule: &str) {
    let chain = format!("add chain inet cut {hook} {{ type filter hook {hook} priority 0; }}");
    let interface = if hook == "input" {
        "iifname"
    } else {
        "oifname"
    };
    let rule = format!("add rule inet cut {hook} {interface} eth0 {rule} drop");
    host.inside
        .run(&["nft", &format!("add table inet cut; {chain}; {rule}")]);
}

fn cut_cable(kind: Kind) {
    check_kind(kind, "", "unreachable", |it| it.net.cut(&[&it.hosts[3]]));
}

fn killed(kind: Kind) {
    check_kind(kind, "", "agent-stopped", |it| {
        it.db().agent.signal(Signal::KILL);
        let says = |node: &Node<'_>| {
            let line = "db has failed: the host was up but refused";
            node.agent.log().contains(line)
        };
        until("a log names the cause", PATIENCE, &it.all(), || {
            it.nodes[..3].iter().any(says)
        });
    });
}

fn stopped(kind: Kind) {
    check_kind(kind, "", "agent-unresponsive", |it| {
        it.db().agent.signal(Signal::STOP)
    });
}

#[test]
#[ignore = "needs namespaces"]
fn killed_of_two() {
    let net = Network::new();
    let [one, two] = net.hosts();
    let a = one.start(Serfling, "a", "");
    let b = two.start(Serfling, "b", JOIN);
    together(PATIENCE, &[&a, &b]);
    b.agent.signal(Signal::KILL);
    wait_cause(&one, "b", "agent-stopped", &[&a, &b]);
}

/// The node has the wrong key from the start, so it never becomes a member.
#[test]
#[ignore = "needs namespaces"]
fn stranger() {
    let net = Network::new();
    let [one, two] = net.hosts();
    let a = one.start(Serfling, "a", "-encrypt=AQEBAQEBAQEBAQEBAQEBAQ==");
    let b = two.start(
        Serfling,
        "b",
        &format!("{JOIN} -encrypt=AgICAgICAgICAgICAgICAg=="),
    );
    wait_cause(&two, "b", "no-peers", &[&a, &b]);
    until("it is told apart by its key", PATIENCE, &[&a, &b], || {
        let words = [Serfling.program(), "why", "b"];
        let output = one.inside.command(&words).output().unwrap();
        String::from_utf8_lossy(&output.stderr).contains("10.0.0.2 (encryption key mismatch)")
    });
}

/// The node restarts before it is declared failed, which takes half a minute with this profile.
#[test]
#[ignore = "needs namespaces"]
fn restarted() {
    let answer = check("-profile=wan", "agent-stopped", |it| {
        it.db().agent.signal(Signal::KILL);
        it.nodes[0].wait_log("Suspect db has failed");
        it.nodes[3] = it.hosts[3].start(Serfling, "db", JOIN);
        it.nodes[3].wait_log("agent: Join completed");
    });
    assert_eq!(answer["failures"], 0, "{answer:#}");
}

#[test]
#[ignore = "needs namespaces"]
fn paused() {
    let answer = check("", "stalled", |it| {
        it.db().agent.signal(Signal::STOP);
        it.wait_failed();
        it.db().agent.signal(Signal::CONT);
        it.nodes[0].wait_log("EventMemberJoin: db");
    });
    assert_eq!(answer["failures"], 1, "{answer:#}");
}

/// Simulates CPU starvation of db.
#[test]
#[ignore = "needs namespaces"]
fn busy() {
    check("", "stalled", |it| {
        for _ in 0..12 {
            it.db().agent.signal(Signal::STOP);
            std::thread::sleep(Duration::from_millis(900));
            it.db().agent.signal(Signal::CONT);
            std::thread::sleep(Duration::from_millis(50));
        }
    });
}

#[test]
#[ignore = "needs namespaces"]
fn udp_dropped() {
    check("", "udp-blocked", |it| {
        drop_packets(&it.hosts[3], "meta l4proto udp")
    });
}

/// Simulates a tunnel whose MTU is smaller than the peers assume.
#[test]
#[ignore = "needs namespaces"]
fn large_dropped() {
    // The best evidence is a push/pull that hangs, so the state must not compress well, and push/pulls must be frequent.
    let tag: String = (1..=50_u32)
        .map(|number| format!("{:08x}", number.wrapping_mul(0x9e37_79b9)))
        .collect();
    let config = tempfile::Builder::new().suffix(".json").tempfile().unwrap();
    std::fs::write(&config, r#"{"push_pull_interval": "2s"}"#).unwrap();
    let flags = format!("-tag=long={tag} -config-file={}", config.path().display());
    in_cluster(Serfling, &flags, |it| {
        drop_packets(&it.hosts[3], "meta length gt 500");
        // A ping is large only if it piggybacks pending broadcasts, and those drain quickly.
        let news = format!("event -coalesce=false news {}", "x".repeat(400));
        let show = || (0..10).for_each(|_| drop(it.nodes[0].ask(&news)));
        wait_cause_while(&it.hosts[0], "db", "large-packets-dropped", &it.all(), show);
    });
}

#[test]
#[ignore = "needs namespaces"]
fn deaf() {
    check("", "inbound-blocked", |it| {
        drop_at(&it.hosts[3], "input", "")
    });
}

#[test]
#[ignore = "needs namespaces"]
fn refuses() {
    check("", "inbound-blocked", |it| {
        let rules = "add table inet cut; add chain inet cut input { type filter hook input priority 0; }; \
                     add rule inet cut input ip protocol tcp reject with tcp reset; add rule inet cut input reject";
        it.hosts[3].inside.run(&["nft", rules]);
        // Until its packets are received, the host appears to be up without an agent.
        it.wait_failed();
    });
}

#[test]
#[ignore = "needs namespaces"]
fn one_direction() {
    check("", "broken-path", |it| {
        drop_at(&it.hosts[0], "input", "ip saddr 10.0.0.4");
    });
}

#[test]
#[ignore = "needs namespaces"]
fn lossy() {
    check("", "packet-loss", |it| {
        drop_packets(&it.hosts[3], "numgen random mod 100 lt 30");
    });
}

#[test]
#[ignore = "needs namespaces"]
fn accuser() {
    let answer = check("", "faulty-observer", |it| {
        drop_packets(&it.hosts[2], "numgen random mod 100 lt 40");
    });
    let verdict = answer["verdict"].as_str().unwrap();
    assert!(verdict.contains("n3"), "{answer:#}");
}

/// Asks the disconnected agent about itself.
#[test]
#[ignore = "needs namespaces"]
fn cut_off() {
    let net = Network::new();
    let [one, two, three] = net.hosts();
    let a = one.start(Serfling, "a", "");
    let b = two.start(Serfling, "b", JOIN);
    let c = three.start(Serfling, "c", JOIN);
    together(PATIENCE, &[&a, &b, &c]);
    net.cut(&[&three]);
    wait_cause(&three, "c", "isolated", &[&a, &b, &c]);
    // The isolated node cannot know that its peers are healthy.
    wait_cause(&three, "a", "isolated", &[&a, &b, &c]);
}

pub(crate) fn renumber(host: &Host) {
    host.inside.ip("address del 10.0.0.4/24 dev eth0");
    host.inside.ip("address add 10.0.0.9/24 dev eth0");
}

#[test]
#[ignore = "needs namespaces"]
fn moved() {
    check("", "address-changed", |it| renumber(&it.hosts[3]));
}

#[test]
#[ignore = "needs namespaces"]
fn moved_unannounced() {
    let net = Network::new();
    let [one, two, three] = net.hosts();
    let a = one.start(Serfling, "a", "");
    let b = two.start(Serfling, "b", JOIN);
    let c = three.start(Serfling, "c", &format!("{JOIN} -advertise=10.0.0.3"));
    together(PATIENCE, &[&a, &b, &c]);
    three.inside.ip("address del 10.0.0.3/24 dev eth0");
    three.inside.ip("address add 10.0.0.9/24 dev eth0");
    wait_cause(&one, "c", "address-mismatch", &[&a, &b, &c]);
}

/// The machine is reinstalled under a different name.
#[test]
#[ignore = "needs namespaces"]
fn address_taken() {
    check("", "address-reused", |it| {
        it.db().agent.signal(Signal::KILL);
        until("it has ended", PATIENCE, &[], || !it.db().is_running());
        it.nodes[3] = it.hosts[3].start(Serfling, "new", JOIN);
    });
}

#[test]
#[ignore = "needs namespaces"]
fn wrong_key() {
    let key = |byte: &str| format!("-encrypt={}==", byte.repeat(11));
    check(&key("AQ"), "key-mismatch", |it| {
        it.db().agent.signal(Signal::KILL);
        until("it has ended", PATIENCE, &[], || !it.db().is_running());
        it.nodes[3] = it.hosts[3].start(Serfling, "db", &format!("{JOIN} {}", key("Ag")));
    });
}

#[test]
#[ignore = "needs namespaces"]
fn removed() {
    let answer = check("", "removed", |it| {
        it.db().agent.signal(Signal::KILL);
        it.wait_failed();
        it.nodes[1].ask("force-leave db");
    });
    let verdict = answer["verdict"].as_str().unwrap();
    assert!(verdict.contains("n2"), "{answer:#}");
}

#[test]
#[ignore = "needs namespaces"]
fn left() {
    check("", "left", |it| {
        it.db().agent.signal(Signal::INT);
        until("it has left", PATIENCE, &[], || !it.db().is_running());
    });
}

#[test]
#[ignore = "needs namespaces"]
fn shared_name() {
    check("", "name-conflict", |it| {
        let other = it.net.host("10.0.0.5");
        let clone = other.start(Serfling, "db", JOIN);
        until("the clone ends", PATIENCE, &[], || !clone.is_running());
    });
}

#[test]
#[ignore = "needs namespaces"]
fn flapping() {
    let answer = check("", "agent-stopped", |it| {
        for round in 0..3 {
            it.db().agent.signal(Signal::KILL);
            let known = |node: &Node<'_>| node.agent.log().matches("EventMemberFailed: db").count();
            until("it has failed again", PATIENCE, &it.all(), || {
                known(&it.nodes[0]) > round
            });
            if round < 2 {
                it.nodes[3] = it.hosts[3].start(Serfling, "db", JOIN);
                together(PATIENCE, &it.all());
            }
        }
    });
    assert_eq!(answer["failures"], 3, "{answer:#}");
    let state = answer["state"].as_str().unwrap();
    assert!(state.contains("It failed 3 times within"), "{answer:#}");
}
