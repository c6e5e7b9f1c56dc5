//! `serfling why` converges on the cause of each fault, and does not contradict that cause in the meantime. `why_matrix` covers
//! more faults, at fixed times.

use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use crate::common::agent::AgentKind::{self, Serfling};
use crate::faults::{
    CLUSTER_KEY_FLAG, Cluster, DB, JOIN_FLAGS, N1, N2, N3, WRONG_KEY_FLAG, drop_at_hook,
    drop_both_ways, drop_randomly, latest_causes, reject_inbound, renumber, run_why, run_why_json,
    suspend, with_cluster,
};
use crate::testbed::{Host, Network, Node, TEST_TIMEOUT, wait_for_cluster, wait_until};

/// Causes that `why` may report before it has enough evidence. The last five can also be true on a busy test machine, which may
/// stall any member.
const PROVISIONAL_CAUSES: [&str; 9] = [
    "healthy",
    "unconfirmed",
    "inconclusive",
    "degraded",
    "packet-loss",
    "high-latency",
    "stalled",
    "peers-stalled",
    "faulty-observer",
];

/// Pairs of an intermediate cause and the final cause. A suspended agent is unresponsive until it can report its own stall, and
/// a replaced agent first stops and then looks like a foreign service. A member with a stale address looks unreachable between
/// its refutations, until its pings have continued for a while.
const INTERMEDIATE_CAUSES: [(&str, &str); 7] = [
    ("agent-unresponsive", "stalled"),
    ("agent-stopped", "key-mismatch"),
    ("agent-stopped", "address-reused"),
    ("foreign-service", "key-mismatch"),
    ("foreign-service", "address-reused"),
    ("no-peers", "key-mismatch"),
    ("unreachable", "address-mismatch"),
];

/// Exceeds the one-minute incident window, so that spurious evidence from a busy test machine has time to expire.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(150);

/// Polls the agent on `host` until it reports `cause` for `subject`, and returns that diagnosis.
fn wait_for_cause(host: &Host, subject: &str, cause: &str, nodes: &[&Node<'_>]) -> Value {
    wait_for_cause_with(host, subject, cause, nodes, || {})
}

/// Like [`wait_for_cause`], but calls `generate_traffic` before each poll to make the fault observable.
fn wait_for_cause_with(
    host: &Host,
    subject: &str,
    cause: &str,
    nodes: &[&Node<'_>],
    generate_traffic: impl Fn(),
) -> Value {
    let (mut diagnosis, mut previous_verdict) = (Value::Null, Value::Null);
    wait_until(cause, DIAGNOSIS_TIMEOUT, nodes, || {
        generate_traffic();
        diagnosis = run_why_json(host, subject);
        if diagnosis["verdict"] != previous_verdict {
            previous_verdict = diagnosis["verdict"].clone();
            println!("{previous_verdict}");
        }
        let Some(reported_cause) = diagnosis["cause"].as_str() else {
            return false;
        };
        assert!(
            latest_causes(&diagnosis).contains(&cause)
                || PROVISIONAL_CAUSES.contains(&reported_cause)
                || INTERMEDIATE_CAUSES.contains(&(reported_cause, cause)),
            "wrong diagnosis before {cause}: {diagnosis:#}"
        );
        reported_cause == cause
    });
    diagnosis
}

/// Injects a fault and waits until n1 reports `cause` for db.
fn diagnose(cause: &str, inject_fault: impl FnOnce(&mut Cluster<'_>)) -> Value {
    diagnose_with(Serfling, "", cause, inject_fault)
}

/// Like [`diagnose`], with the given implementation for db and flags for all agents.
fn diagnose_with(
    db_kind: AgentKind,
    flags: &str,
    cause: &str,
    inject_fault: impl FnOnce(&mut Cluster<'_>),
) -> Value {
    with_cluster(db_kind, flags, |cluster| {
        inject_fault(cluster);
        wait_for_cause(&cluster.hosts[N1], "db", cause, &cluster.all_nodes())
    })
}

/// Waits until a member has received several pings from db while db was suspected or down. Until then, a member that receives
/// nothing is indistinguishable from one that has stopped.
fn wait_for_pings_from_db(cluster: &Cluster<'_>) {
    let nodes = cluster.all_nodes();
    wait_until("pings from db arrive", DIAGNOSIS_TIMEOUT, &nodes, || {
        let timeline = run_why(&cluster.hosts[N1], &["db"]);
        let mut lines = timeline.lines();
        lines.any(|line| line.contains("heard from the node") && line.contains("times until"))
    });
    cluster.wait_for_db_failure();
}

#[track_caller]
fn assert_contains(field: &Value, expected: &str) {
    assert!(field.as_str().unwrap().contains(expected), "{field}");
}

test_with_and_without_serf!(
    disconnected_host_is_diagnosed_as_unreachable,
    killed_agent_is_diagnosed_as_stopped,
    suspended_agent_is_diagnosed_as_unresponsive
);

fn disconnected_host_is_diagnosed_as_unreachable(kind: AgentKind) {
    diagnose_with(kind, "", "unreachable", |cluster| cluster.disconnect_db());
}

fn killed_agent_is_diagnosed_as_stopped(kind: AgentKind) {
    diagnose_with(kind, "", "agent-stopped", |cluster| {
        cluster.stop_db(Signal::KILL);
        let log_line = "db has failed: the host was up but refused";
        wait_until(
            "the cause is logged",
            TEST_TIMEOUT,
            &cluster.all_nodes(),
            || {
                cluster.nodes[..DB]
                    .iter()
                    .any(|node| node.agent.log().contains(log_line))
            },
        );
    });
}

fn suspended_agent_is_diagnosed_as_unresponsive(kind: AgentKind) {
    diagnose_with(kind, "", "agent-unresponsive", |cluster| {
        cluster.db().agent.signal(Signal::STOP);
    });
}

#[test]
#[ignore = "needs namespaces"]
fn kill_is_diagnosed_in_cluster_of_two() {
    let net = Network::new();
    let [observer_host, victim_host] = net.hosts();
    let observer = observer_host.start(Serfling, "observer", "");
    let victim = victim_host.start(Serfling, "victim", JOIN_FLAGS);
    wait_for_cluster(TEST_TIMEOUT, &[&observer, &victim]);
    victim.agent.signal(Signal::KILL);
    wait_for_cause(
        &observer_host,
        "victim",
        "agent-stopped",
        &[&observer, &victim],
    );
}

#[test]
#[ignore = "needs namespaces"]
fn node_that_never_joined_is_identified_by_key_mismatch() {
    let net = Network::new();
    let [seed_host, joiner_host] = net.hosts();
    let seed = seed_host.start(Serfling, "seed", CLUSTER_KEY_FLAG);
    let joiner = joiner_host.start(
        Serfling,
        "joiner",
        &format!("{JOIN_FLAGS} {WRONG_KEY_FLAG}"),
    );
    wait_for_cause(&joiner_host, "joiner", "key-mismatch", &[&seed, &joiner]);
    wait_until(
        "the hint lists the joiner's address",
        TEST_TIMEOUT,
        &[&seed, &joiner],
        || run_why(&seed_host, &["joiner"]).contains("10.0.0.2 (encryption key mismatch)"),
    );
}

/// With the WAN profile, it takes half a minute to declare a member failed.
#[test]
#[ignore = "needs namespaces"]
fn quick_restart_is_diagnosed_without_failure() {
    let diagnosis = diagnose_with(Serfling, "-profile=wan", "agent-stopped", |cluster| {
        cluster.stop_db(Signal::KILL);
        cluster.nodes[N1].wait_for_log("Suspect db has failed");
        cluster.replace_db("db", JOIN_FLAGS);
        cluster.db().wait_for_log("agent: Join completed");
    });
    assert_eq!(diagnosis["failures"], 0, "{diagnosis:#}");
}

#[test]
#[ignore = "needs namespaces"]
fn resumed_agent_reports_stall() {
    let diagnosis = diagnose("stalled", |cluster| {
        cluster.db().agent.signal(Signal::STOP);
        cluster.wait_for_db_failure();
        cluster.db().agent.signal(Signal::CONT);
        cluster.wait_for_db_recovery();
    });
    assert_eq!(diagnosis["failures"], 1, "{diagnosis:#}");
}

#[test]
#[ignore = "needs namespaces"]
fn starved_agent_reports_stall() {
    diagnose("stalled", |cluster| cluster.starve_db());
}

#[test]
#[ignore = "needs namespaces"]
fn healthy_member_is_not_blamed_for_suspended_peers() {
    with_cluster(Serfling, "", |cluster| {
        let peers: Vec<_> = cluster.nodes[..DB].iter().collect();
        suspend(&peers, Duration::from_secs(10));
        let nodes = cluster.all_nodes();
        wait_for_cause(cluster.db_host(), "db", "peers-stalled", &nodes);
        wait_for_cause(cluster.db_host(), "n1", "stalled", &nodes);
    });
}

#[test]
#[ignore = "needs namespaces"]
fn blocked_udp_appears_in_diagnosis_and_summary() {
    with_cluster(Serfling, "", |cluster| {
        drop_both_ways(cluster.db_host(), "meta l4proto udp");
        let nodes = cluster.all_nodes();
        wait_for_cause(&cluster.hosts[N1], "db", "udp-blocked", &nodes);
        wait_until("the summary lists db", DIAGNOSIS_TIMEOUT, &nodes, || {
            let summary = run_why(&cluster.hosts[N1], &[]);
            summary.contains("\ndb is alive.") && summary.contains("UDP is blocked")
        });
    });
}

/// Simulates a tunnel whose MTU is smaller than the peers assume.
#[test]
#[ignore = "needs namespaces"]
fn mtu_black_hole_is_diagnosed() {
    // The best evidence is a push/pull that hangs, so the state must not compress well, and push/pulls must be frequent.
    // Multiplying by a large odd constant yields pseudorandom hex digits.
    let tag: String = (1..=50_u32)
        .map(|number| format!("{:08x}", number.wrapping_mul(0x9e37_79b9)))
        .collect();
    let config = tempfile::Builder::new().suffix(".json").tempfile().unwrap();
    std::fs::write(&config, r#"{"push_pull_interval": "2s"}"#).unwrap();
    let flags = format!("-tag=long={tag} -config-file={}", config.path().display());
    with_cluster(Serfling, &flags, |cluster| {
        drop_both_ways(cluster.db_host(), "meta length gt 500");
        // A ping is large only if it piggybacks pending broadcasts, and those drain quickly.
        let command = format!("event -coalesce=false filler {}", "x".repeat(400));
        let send_events = || (0..10).for_each(|_| drop(cluster.nodes[N1].run_cli(&command)));
        let (cause, nodes) = ("large-packets-dropped", cluster.all_nodes());
        wait_for_cause_with(&cluster.hosts[N1], "db", cause, &nodes, send_events);
    });
}

#[test]
#[ignore = "needs namespaces"]
fn dropped_inbound_traffic_is_diagnosed() {
    diagnose("inbound-blocked", |cluster| {
        drop_at_hook(cluster.db_host(), "input", "");
        wait_for_pings_from_db(cluster);
    });
}

#[test]
#[ignore = "needs namespaces"]
fn rejected_inbound_traffic_is_diagnosed() {
    diagnose("inbound-blocked", |cluster| {
        reject_inbound(cluster.db_host());
        wait_for_pings_from_db(cluster);
    });
}

#[test]
#[ignore = "needs namespaces"]
fn one_way_path_to_one_member_is_diagnosed() {
    diagnose("broken-path", |cluster| {
        drop_at_hook(&cluster.hosts[N1], "input", "ip saddr 10.0.0.4")
    });
}

#[test]
#[ignore = "needs namespaces"]
fn random_packet_loss_is_diagnosed() {
    diagnose("packet-loss", |cluster| {
        drop_randomly(cluster.db_host(), 30)
    });
}

#[test]
#[ignore = "needs namespaces"]
fn lossy_observer_is_identified() {
    let diagnosis = diagnose("faulty-observer", |cluster| {
        drop_randomly(&cluster.hosts[N3], 40)
    });
    assert_contains(&diagnosis["verdict"], "n3");
}

#[test]
#[ignore = "needs namespaces"]
fn disconnected_agent_reports_isolation() {
    with_cluster(Serfling, "", |cluster| {
        cluster.disconnect_db();
        // The isolated node cannot know that its peers are healthy.
        for subject in ["db", "n1"] {
            wait_for_cause(cluster.db_host(), subject, "isolated", &cluster.all_nodes());
        }
    });
}

#[test]
#[ignore = "needs namespaces"]
fn address_change_is_reported() {
    diagnose("address-changed", |cluster| {
        renumber(cluster.db_host(), "10.0.0.4");
        // A move looks like a name conflict until the new address is verified.
        wait_until(
            "n1 lists the new address",
            DIAGNOSIS_TIMEOUT,
            &cluster.all_nodes(),
            || cluster.nodes[N1].run_cli("members").contains("10.0.0.9"),
        );
    });
}

#[test]
#[ignore = "needs namespaces"]
fn stale_advertise_address_is_diagnosed() {
    let net = Network::new();
    let [observer_host, peer_host, mover_host] = net.hosts();
    let observer = observer_host.start(Serfling, "observer", "");
    let peer = peer_host.start(Serfling, "peer", JOIN_FLAGS);
    let mover = mover_host.start(
        Serfling,
        "mover",
        &format!("{JOIN_FLAGS} -advertise=10.0.0.3"),
    );
    wait_for_cluster(TEST_TIMEOUT, &[&observer, &peer, &mover]);
    renumber(&mover_host, "10.0.0.3");
    wait_for_cause(
        &observer_host,
        "mover",
        "address-mismatch",
        &[&observer, &peer, &mover],
    );
}

#[test]
#[ignore = "needs namespaces"]
fn address_reused_by_new_member_is_diagnosed() {
    diagnose("address-reused", |cluster| {
        cluster.stop_db(Signal::KILL);
        cluster.replace_db("new", JOIN_FLAGS);
    });
}

/// The members no longer probe db when the other agent starts, so only a TCP check of db's port can detect the reuse.
#[test]
#[ignore = "needs namespaces"]
fn address_reused_by_another_cluster_after_failure_is_diagnosed() {
    let diagnosis = diagnose("foreign-service", |cluster| {
        cluster.stop_db(Signal::KILL);
        cluster.wait_for_db_failure();
        cluster.replace_db("non-member", "");
    });
    assert_contains(&diagnosis["verdict"], "the agent stopped or crashed");
}

#[test]
#[ignore = "needs namespaces"]
fn rejoin_on_blocked_port_is_diagnosed() {
    with_cluster(Serfling, "", |cluster| {
        cluster.stop_db(Signal::KILL);
        cluster.wait_for_db_failure();
        drop_at_hook(
            cluster.db_host(),
            "input",
            "meta l4proto { tcp, udp } th dport 7999",
        );
        cluster.replace_db("db", "-retry-join=10.0.0.1:7946 -bind=0.0.0.0:7999");
        wait_until(
            "the new port is implicated",
            DIAGNOSIS_TIMEOUT,
            &cluster.all_nodes(),
            || {
                let diagnosis = run_why_json(&cluster.hosts[N1], "db");
                diagnosis["cause"] == "inbound-blocked"
                    && diagnosis["verdict"].to_string().contains("10.0.0.4:7999")
            },
        );
    });
}

#[test]
#[ignore = "needs namespaces"]
fn wrong_key_is_attributed_to_same_node_on_both_sides() {
    with_cluster(Serfling, CLUSTER_KEY_FLAG, |cluster| {
        cluster.net.kill_after_snapshot(&cluster.nodes[DB..]);
        cluster.restart_db(WRONG_KEY_FLAG);
        let nodes = cluster.all_nodes();
        let diagnosis = wait_for_cause(&cluster.hosts[N1], "db", "key-mismatch", &nodes);
        assert_eq!(latest_causes(&diagnosis), ["key-mismatch", "remote-key"]);
        wait_for_cause(cluster.db_host(), "db", "key-mismatch", &nodes);
        let summary = run_why(cluster.db_host(), &[]);
        let first_paragraph = summary.split("\n\n").next().unwrap();
        assert!(
            first_paragraph.contains("wrong locally, on db"),
            "{summary}"
        );
    });
}

#[test]
#[ignore = "needs namespaces"]
fn removal_identifies_member_that_ran_force_leave() {
    let diagnosis = diagnose("removed", |cluster| {
        cluster.stop_db(Signal::KILL);
        cluster.wait_for_db_failure();
        cluster.nodes[N2].run_cli("force-leave db");
    });
    assert_contains(&diagnosis["verdict"], "n2");
}

#[test]
#[ignore = "needs namespaces"]
fn graceful_leave_is_reported() {
    diagnose("left", |cluster| cluster.stop_db(Signal::INT));
}

#[test]
#[ignore = "needs namespaces"]
fn duplicate_name_is_reported() {
    diagnose("name-conflict", |cluster| {
        let host = cluster.net.host("10.0.0.5");
        let duplicate = host.start(Serfling, "db", JOIN_FLAGS);
        wait_until("the duplicate exits", TEST_TIMEOUT, &[], || {
            !duplicate.is_running()
        });
    });
}

#[test]
#[ignore = "needs namespaces"]
fn repeated_failures_are_counted() {
    let diagnosis = diagnose("agent-stopped", |cluster| {
        for round in 1..=3 {
            if round > 1 {
                cluster.replace_db("db", JOIN_FLAGS);
                wait_for_cluster(TEST_TIMEOUT, &cluster.all_nodes());
            }
            cluster.stop_db(Signal::KILL);
            wait_until(
                "db has failed again",
                TEST_TIMEOUT,
                &cluster.all_nodes(),
                || {
                    let log = cluster.nodes[N1].agent.log();
                    log.matches("EventMemberFailed: db").count() >= round
                },
            );
        }
    });
    assert_eq!(diagnosis["failures"], 3, "{diagnosis:#}");
    assert_contains(&diagnosis["state"], "It failed 3 times within");
}
