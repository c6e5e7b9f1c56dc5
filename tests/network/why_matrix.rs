//! The accuracy of `serfling why` for about fifty faults.
//!
//! Each test injects the fault that it is named after, and requests a diagnosis after 5 and after 30 seconds: on the
//! healthy member n1 and, if its agent is running, on the affected member db. The latest finding must be the true cause
//! or list it as a candidate. A diagnosis that admits to having too little evidence is tolerated. `healthy` is accepted
//! for faults that may not have affected any probe yet.
//!
//! `cargo test --test network why_matrix -- --ignored --nocapture --test-threads=12` takes about five minutes.

use std::process::Stdio;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::common::ChildGuard;
use crate::common::agent::AgentKind::{GoSerf, Serfling};
use crate::faults::{
    CLUSTER_KEY_FLAG, Cluster, DB, JOIN_FLAGS, N1, N2, N3, WRONG_KEY_FLAG, drop_at_hook,
    drop_both_ways, drop_randomly, latest_causes, reject_inbound, renumber, run_why, run_why_json,
    suspend, with_cluster,
};
use crate::testbed::{Host, Network, TEST_TIMEOUT, wait_for_cluster, wait_until};

/// How long after the fault each diagnosis is requested.
const DIAGNOSIS_DELAYS: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(30)];

#[derive(Debug, PartialEq, Eq)]
enum Grade {
    Correct,
    /// The diagnosis admits to having too little evidence.
    Unclear,
    Wrong,
}

/// Diagnoses `subject` on each of the given members. Each entry pairs a member's index with the causes that count as correct.
fn assert_diagnosis(cluster: &Cluster<'_>, subject: &str, expectations: &[(usize, &[&str])]) {
    let expectations: Vec<_> = expectations
        .iter()
        .map(|(index, causes)| (&cluster.hosts[*index], subject, *causes))
        .collect();
    assert_diagnosis_on_hosts(&expectations);
}

/// Expects the same causes on n1 and on db.
fn assert_diagnosis_on_n1_and_db(cluster: &Cluster<'_>, subject: &str, causes: &[&str]) {
    assert_diagnosis(cluster, subject, &[(N1, causes), (DB, causes)]);
}

/// Runs `serfling why` after each of the `DIAGNOSIS_DELAYS`, prints a grade for each diagnosis, and panics if any is wrong.
/// Each expectation holds the host to run on, the subject, and the causes that count as correct.
fn assert_diagnosis_on_hosts(expectations: &[(&Host, &str, &[&str])]) {
    let thread = std::thread::current();
    let test_name = thread.name().unwrap_or_default();
    let started_at = Instant::now();
    let mut misdiagnoses = Vec::new();
    for delay in DIAGNOSIS_DELAYS {
        sleep(delay.saturating_sub(started_at.elapsed()));
        for (index, (host, subject, correct_causes)) in expectations.iter().enumerate() {
            let diagnosis = run_why_json(host, subject);
            let causes = latest_causes(&diagnosis);
            let grade = match causes[..] {
                _ if causes.iter().any(|cause| correct_causes.contains(cause)) => Grade::Correct,
                ["inconclusive" | "unconfirmed", ..] => Grade::Unclear,
                _ => Grade::Wrong,
            };
            let (state, verdict) = (&diagnosis["state"], &diagnosis["verdict"]);
            println!(
                "{grade:?}: {test_name}, expectation {index} after {delay:?}: {state} {verdict}"
            );
            if grade == Grade::Wrong {
                misdiagnoses.push(format!("expected one of {correct_causes:?}: {diagnosis:#}"));
            }
        }
    }
    assert!(misdiagnoses.is_empty(), "{}", misdiagnoses.join("\n"));
}

/// Drops `percent` percent of db's packets, and checks the diagnosis on n1 and on db.
fn assert_packet_loss_is_diagnosed(percent: u32) {
    with_cluster(Serfling, "", |cluster| {
        drop_randomly(cluster.db_host(), percent);
        // The reports of the other members may be lost on their way to db.
        let causes_on_db = ["packet-loss", "healthy", "observer-network"];
        assert_diagnosis(
            cluster,
            "db",
            &[(N1, &["packet-loss", "healthy"]), (DB, &causes_on_db)],
        );
    });
}

/// Disconnects db five times, for `outage` each, and leaves it connected.
fn assert_flapping_link_is_diagnosed(outage: Duration) {
    with_cluster(Serfling, "", |cluster| {
        for _ in 0..5 {
            cluster.disconnect_db();
            sleep(outage);
            cluster.net.heal();
            cluster.wait_for_db_recovery();
            sleep(Duration::from_secs(5));
        }
        assert_diagnosis_on_n1_and_db(cluster, "db", &["link-flapping"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn no_fault() {
    with_cluster(Serfling, "", |cluster| {
        assert_diagnosis(cluster, "db", &[(N1, &["healthy"])]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn cable_pulled() {
    with_cluster(Serfling, "", |cluster| {
        cluster.disconnect_db();
        assert_diagnosis(
            cluster,
            "db",
            &[(N1, &["link-down"]), (DB, &["observer-network"])],
        );
        cluster.net.heal();
        cluster.wait_for_db_recovery();
        assert_diagnosis_on_n1_and_db(cluster, "db", &["link-down"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn cable_pulled_five_times_briefly() {
    assert_flapping_link_is_diagnosed(Duration::from_secs(3));
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn cable_pulled_five_times_until_failure() {
    assert_flapping_link_is_diagnosed(Duration::from_secs(10));
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn power_cut() {
    with_cluster(Serfling, "", |cluster| {
        cluster.disconnect_db();
        cluster.stop_db(Signal::KILL);
        assert_diagnosis(cluster, "db", &[(N1, &["host-down"])]);
        cluster.net.heal();
        cluster.db_host().simulate_reboot();
        cluster.restart_db("");
        cluster.wait_for_db_recovery();
        assert_diagnosis_on_n1_and_db(cluster, "db", &["host-rebooted"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn reboot() {
    with_cluster(Serfling, "", |cluster| {
        cluster.stop_db(Signal::TERM);
        sleep(Duration::from_secs(2));
        cluster.disconnect_db();
        assert_diagnosis(cluster, "db", &[(N1, &["host-down", "agent-stopped"])]);
        cluster.net.heal();
        sleep(Duration::from_secs(5));
        cluster.db_host().simulate_reboot();
        cluster.restart_db("");
        cluster.wait_for_db_recovery();
        assert_diagnosis_on_n1_and_db(cluster, "db", &["host-rebooted"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn power_cut_of_serf_agent() {
    with_cluster(GoSerf, "", |cluster| {
        cluster.disconnect_db();
        cluster.stop_db(Signal::KILL);
        assert_diagnosis(cluster, "db", &[(N1, &["host-down"])]);
        cluster.net.heal();
        cluster.nodes[DB] = cluster.hosts[DB].start(GoSerf, "db", JOIN_FLAGS);
        cluster.wait_for_db_recovery();
        assert_diagnosis(cluster, "db", &[(N1, &["host-down"])]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn host_recovered_without_agent() {
    with_cluster(Serfling, "", |cluster| {
        cluster.disconnect_db();
        cluster.stop_db(Signal::KILL);
        cluster.wait_for_db_failure();
        cluster.net.heal();
        assert_diagnosis(cluster, "db", &[(N1, &["agent-stopped"])]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn agent_killed() {
    with_cluster(Serfling, "", |cluster| {
        cluster.stop_db(Signal::KILL);
        assert_diagnosis(cluster, "db", &[(N1, &["agent-stopped"])]);
        cluster.restart_db("");
        cluster.wait_for_db_recovery();
        assert_diagnosis_on_n1_and_db(cluster, "db", &["agent-stopped"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn killed_and_restarted_immediately() {
    with_cluster(Serfling, "", |cluster| {
        // A join intent reveals a restart only if the node has been a member for a few seconds.
        sleep(Duration::from_secs(5));
        cluster.stop_db(Signal::KILL);
        cluster.restart_db("");
        assert_diagnosis_on_n1_and_db(cluster, "db", &["agent-stopped"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn agent_suspended() {
    with_cluster(Serfling, "", |cluster| {
        cluster.db().agent.signal(Signal::STOP);
        assert_diagnosis(cluster, "db", &[(N1, &["agent-unresponsive"])]);
        cluster.db().agent.signal(Signal::CONT);
        cluster.wait_for_db_recovery();
        assert_diagnosis_on_n1_and_db(cluster, "db", &["stalled"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn four_of_five_suspended() {
    with_cluster(Serfling, "", |cluster| {
        let host = cluster.net.host("10.0.0.5");
        let healthy = host.start(Serfling, "n5", JOIN_FLAGS);
        let suspended = cluster.all_nodes();
        wait_for_cluster(TEST_TIMEOUT, &[&suspended[..], &[&healthy]].concat());
        suspend(&suspended, Duration::from_secs(15));
        assert_diagnosis_on_hosts(&[
            (&host, "n5", &["peers-stalled"]),
            (&host, "db", &["stalled"]),
            (cluster.db_host(), "n5", &["peers-stalled"]),
        ]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn other_member_suspended() {
    with_cluster(Serfling, "", |cluster| {
        suspend(&[&cluster.nodes[N2]], Duration::from_secs(15));
        assert_diagnosis_on_n1_and_db(cluster, "n2", &["stalled"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn cpu_starvation() {
    with_cluster(Serfling, "", |cluster| {
        cluster.starve_db();
        assert_diagnosis_on_n1_and_db(cluster, "db", &["stalled", "high-latency"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn packet_loss_25_percent() {
    assert_packet_loss_is_diagnosed(25);
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn packet_loss_40_percent() {
    assert_packet_loss_is_diagnosed(40);
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn packet_loss_60_percent() {
    assert_packet_loss_is_diagnosed(60);
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn packet_loss_at_observer() {
    with_cluster(Serfling, "", |cluster| {
        drop_randomly(&cluster.hosts[N3], 60);
        assert_diagnosis_on_n1_and_db(cluster, "db", &["faulty-observer", "healthy"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn large_packets_dropped() {
    with_cluster(Serfling, "", |cluster| {
        drop_both_ways(cluster.db_host(), "meta length gt 500");
        cluster
            .db()
            .run_cli(&format!("tags -set x={}", "x".repeat(400)));
        assert_diagnosis_on_n1_and_db(cluster, "db", &["large-packets-dropped", "healthy"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn udp_dropped() {
    with_cluster(Serfling, "", |cluster| {
        drop_both_ways(cluster.db_host(), "meta l4proto udp");
        assert_diagnosis_on_n1_and_db(cluster, "db", &["udp-blocked"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn tcp_dropped() {
    with_cluster(Serfling, "", |cluster| {
        drop_both_ways(cluster.db_host(), "meta l4proto tcp");
        assert_diagnosis_on_n1_and_db(cluster, "db", &["tcp-blocked", "healthy"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn new_tcp_connections_dropped() {
    with_cluster(Serfling, "", |cluster| {
        drop_at_hook(cluster.db_host(), "input", "meta l4proto tcp ct state new");
        assert_diagnosis_on_n1_and_db(cluster, "db", &["tcp-blocked", "healthy"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn stateful_firewall() {
    with_cluster(Serfling, "", |cluster| {
        drop_at_hook(cluster.db_host(), "input", "ct state new");
        assert_diagnosis_on_n1_and_db(
            cluster,
            "db",
            &["tcp-blocked", "inbound-blocked", "healthy"],
        );
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn inbound_traffic_dropped() {
    with_cluster(Serfling, "", |cluster| {
        drop_at_hook(cluster.db_host(), "input", "");
        assert_diagnosis(
            cluster,
            "db",
            &[(N1, &["inbound-blocked"]), (DB, &["isolated"])],
        );
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn outbound_traffic_dropped() {
    with_cluster(Serfling, "", |cluster| {
        drop_at_hook(cluster.db_host(), "output", "");
        assert_diagnosis(cluster, "db", &[(N1, &["link-down"]), (DB, &["isolated"])]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn inbound_traffic_rejected() {
    with_cluster(Serfling, "", |cluster| {
        reject_inbound(cluster.db_host());
        assert_diagnosis(
            cluster,
            "db",
            &[
                (N1, &["inbound-blocked", "connections-refused"]),
                (DB, &["isolated"]),
            ],
        );
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn restarted_on_another_port() {
    with_cluster(Serfling, "", |cluster| {
        cluster.stop_db(Signal::KILL);
        cluster.replace_db(
            "db",
            "-retry-join=10.0.0.1:7946 -retry-interval=1s -bind=0.0.0.0:7999",
        );
        assert_diagnosis_on_n1_and_db(cluster, "db", &["address-changed", "agent-stopped"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn restarted_on_blocked_port() {
    with_cluster(Serfling, "", |cluster| {
        cluster.stop_db(Signal::KILL);
        cluster.wait_for_db_failure();
        drop_at_hook(
            cluster.db_host(),
            "input",
            "meta l4proto { tcp, udp } th dport 7999",
        );
        cluster.replace_db("db", "-retry-join=10.0.0.1:7946 -bind=0.0.0.0:7999");
        assert_diagnosis(cluster, "db", &[(N1, &["inbound-blocked"])]);
    });
}

/// No ping leaves the host either, so the members hear from db only through its join.
#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn restarted_on_port_blocked_in_both_directions() {
    with_cluster(Serfling, "", |cluster| {
        cluster.stop_db(Signal::KILL);
        cluster.wait_for_db_failure();
        drop_at_hook(
            cluster.db_host(),
            "input",
            "meta l4proto { tcp, udp } th dport 7999",
        );
        drop_at_hook(cluster.db_host(), "output", "udp sport 7999");
        cluster.replace_db("db", "-retry-join=10.0.0.1:7946 -bind=0.0.0.0:7999");
        assert_diagnosis(cluster, "db", &[(N1, &["inbound-blocked"])]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn restarted_after_port_was_blocked() {
    with_cluster(Serfling, "", |cluster| {
        cluster.stop_db(Signal::KILL);
        cluster.wait_for_db_failure();
        drop_at_hook(
            cluster.db_host(),
            "input",
            "meta l4proto { tcp, udp } th dport 7946",
        );
        cluster.restart_db("");
        assert_diagnosis(cluster, "db", &[(N1, &["inbound-blocked"])]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn restarted_with_wrong_key() {
    with_cluster(Serfling, CLUSTER_KEY_FLAG, |cluster| {
        cluster.net.kill_after_snapshot(&cluster.nodes[DB..]);
        cluster.wait_for_db_failure();
        cluster.restart_db(WRONG_KEY_FLAG);
        assert_diagnosis(
            cluster,
            "db",
            &[(N1, &["remote-key"]), (DB, &["local-key"])],
        );
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn restarted_with_restrictive_allowed_cidrs() {
    with_cluster(Serfling, "", |cluster| {
        cluster.stop_db(Signal::KILL);
        let flags = cluster
            .net
            .config_flag(r#"{"gossip_allowed_cidrs": ["10.0.0.4/32"]}"#);
        cluster.replace_db("db", &flags);
        assert_diagnosis(cluster, "db", &[(N1, &["agent-rejects-peers"])]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn address_changed() {
    with_cluster(Serfling, "", |cluster| {
        renumber(cluster.db_host(), "10.0.0.4");
        assert_diagnosis_on_n1_and_db(cluster, "db", &["address-changed"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn address_shared_with_other_host() {
    with_cluster(Serfling, "", |cluster| {
        let _duplicate = cluster.net.host("10.0.0.4");
        assert_diagnosis_on_n1_and_db(
            cluster,
            "db",
            &["address-conflict", "connections-refused", "healthy"],
        );
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn address_shared_with_other_member() {
    with_cluster(Serfling, "", |cluster| {
        let host = cluster.net.host("10.0.0.4");
        let _duplicate = host.start(Serfling, "other", JOIN_FLAGS);
        assert_diagnosis_on_n1_and_db(
            cluster,
            "db",
            &["address-conflict", "foreign-service", "isolated", "healthy"],
        );
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn name_shared_with_other_agent() {
    with_cluster(Serfling, "", |cluster| {
        let host = cluster.net.host("10.0.0.5");
        let duplicate = host.start(Serfling, "db", JOIN_FLAGS);
        wait_until("the duplicate exits", TEST_TIMEOUT, &[], || {
            !duplicate.is_running()
        });
        assert_diagnosis_on_n1_and_db(cluster, "db", &["name-conflict"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn address_reused_by_other_cluster() {
    with_cluster(Serfling, "", |cluster| {
        cluster.stop_db(Signal::KILL);
        cluster.replace_db("non-member", "");
        assert_diagnosis(cluster, "db", &[(N1, &["foreign-service"])]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn address_reused_by_other_cluster_after_failure() {
    with_cluster(Serfling, "", |cluster| {
        cluster.stop_db(Signal::KILL);
        cluster.wait_for_db_failure();
        cluster.replace_db("non-member", "");
        assert_diagnosis(cluster, "db", &[(N1, &["foreign-service"])]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn address_reused_by_new_member() {
    with_cluster(Serfling, "", |cluster| {
        cluster.stop_db(Signal::KILL);
        cluster.replace_db("new", JOIN_FLAGS);
        assert_diagnosis(cluster, "db", &[(N1, &["address-reused"])]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn port_reused_by_web_server() {
    with_cluster(Serfling, "", |cluster| {
        cluster.stop_db(Signal::KILL);
        let mut command =
            cluster
                .db_host()
                .namespace
                .command(&["python3", "-m", "http.server", "7946"]);
        let _server = ChildGuard(
            command
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .unwrap(),
        );
        assert_diagnosis(cluster, "db", &[(N1, &["address-reused", "agent-stopped"])]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn partition_in_halves() {
    with_cluster(Serfling, "", |cluster| {
        cluster
            .net
            .partition(&[&cluster.hosts[N3], cluster.db_host()]);
        // Until both members have been probed, a partition looks like a single disconnected host.
        cluster.nodes[N1].wait_for_log("EventMemberFailed: ");
        assert_diagnosis(
            cluster,
            "db",
            &[
                (N1, &["partition"]),
                (DB, &["partition", "observer-network"]),
            ],
        );
        cluster.net.heal();
        cluster.wait_for_db_recovery();
        assert_diagnosis_on_n1_and_db(cluster, "db", &["partition"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn observer_disconnected() {
    with_cluster(Serfling, "", |cluster| {
        cluster.net.partition(&[&cluster.hosts[N1]]);
        assert_diagnosis(cluster, "n3", &[(N1, &["isolated"])]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn one_of_two_disconnected() {
    let net = Network::new();
    let [connected_host, disconnected_host] = net.hosts();
    let connected = connected_host.start(Serfling, "connected", "");
    let disconnected = disconnected_host.start(Serfling, "disconnected", JOIN_FLAGS);
    wait_for_cluster(TEST_TIMEOUT, &[&connected, &disconnected]);
    net.partition(&[&disconnected_host]);
    assert_diagnosis_on_hosts(&[
        (&connected_host, "disconnected", &["link-down"]),
        (&disconnected_host, "connected", &["observer-network"]),
    ]);
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn only_one_member_reaches_subject() {
    with_cluster(Serfling, "", |cluster| {
        for host in &cluster.hosts[..=N2] {
            drop_both_ways(host, "ip saddr 10.0.0.4");
            drop_both_ways(host, "ip daddr 10.0.0.4");
        }
        assert_diagnosis_on_n1_and_db(cluster, "db", &["broken-path"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn hub_and_spoke() {
    with_cluster(Serfling, "", |cluster| {
        for host in &cluster.hosts[N2..] {
            drop_at_hook(host, "input", "ip saddr 10.0.0.2-10.0.0.4");
        }
        assert_diagnosis_on_n1_and_db(cluster, "n2", &["broken-path"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn graceful_leave() {
    with_cluster(Serfling, "", |cluster| {
        cluster.stop_db(Signal::INT);
        assert_diagnosis(cluster, "db", &[(N1, &["left"])]);
        cluster.restart_db("");
        cluster.wait_for_db_recovery();
        assert_diagnosis_on_n1_and_db(cluster, "db", &["left", "agent-stopped"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn force_left_after_failure() {
    with_cluster(Serfling, "", |cluster| {
        cluster.stop_db(Signal::KILL);
        cluster.wait_for_db_failure();
        cluster.nodes[N2].run_cli("force-leave db");
        assert_diagnosis(cluster, "db", &[(N1, &["removed"])]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn pruned_after_failure() {
    with_cluster(Serfling, "", |cluster| {
        cluster.stop_db(Signal::KILL);
        cluster.wait_for_db_failure();
        cluster.nodes[N2].run_cli("force-leave -prune db");
        assert_diagnosis(cluster, "db", &[(N1, &["removed"])]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn summary_groups_members_behind_partition() {
    with_cluster(Serfling, "", |cluster| {
        cluster
            .net
            .partition(&[&cluster.hosts[N3], cluster.db_host()]);
        for node in &cluster.nodes[..=N2] {
            node.wait_for_log("EventMemberFailed: db");
            node.wait_for_log("EventMemberFailed: n3");
        }
        let summary = run_why(&cluster.hosts[N1], &[]);
        println!("{summary}");
        assert_eq!(summary.matches(" failed at ").count(), 2, "{summary}");
        assert_eq!(
            summary.matches("The network was partitioned").count(),
            1,
            "{summary}"
        );
    });
}
