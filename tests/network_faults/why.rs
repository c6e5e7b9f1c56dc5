//! `serfling why` reports what the members observe during real faults: the findings about one node,
//! and the list of problems.

use rustix::process::Signal;
use serde_json::Value;

use crate::common::agent::AgentKind::{self, Serfling};
use crate::faults::{
    CLUSTER_KEY_FLAG, Cluster, DB, JOIN_FLAGS, N1, N2, WRONG_KEY_FLAG, drop_at_hook,
    drop_both_ways, renumber, run_why, run_why_json, with_cluster,
};
use crate::testbed::{Host, Network, Node, TEST_TIMEOUT, wait_for_cluster, wait_until};

/// Polls the agent on `host` until it has a finding of this kind about `subject`, and returns the
/// finding.
fn wait_for_finding(host: &Host, subject: &str, kind: &str, nodes: &[&Node<'_>]) -> Value {
    let mut found = None;
    wait_until(kind, TEST_TIMEOUT, nodes, || {
        let evidence = run_why_json(host, subject);
        let mut findings = evidence["findings"].as_array().into_iter().flatten();
        found = findings.find(|finding| finding["kind"] == kind).cloned();
        found.is_some()
    });
    found.unwrap()
}

/// Waits until n1 has a finding of this kind about db.
fn finding_about_db(cluster: &Cluster<'_>, kind: &str) -> Value {
    wait_for_finding(&cluster.hosts[N1], "db", kind, &cluster.all_nodes())
}

/// Polls the agent on `host` until `why` without a name prints `expected`.
fn wait_for_problem(host: &Host, expected: &str, nodes: &[&Node<'_>]) {
    wait_until(expected, TEST_TIMEOUT, nodes, || {
        run_why(host, &[]).contains(expected)
    });
}

#[track_caller]
fn assert_contains(field: &Value, expected: &str) {
    assert!(field.to_string().contains(expected), "{field}");
}

test_with_and_without_serf!(
    disconnected_host_is_unreachable,
    killed_agent_refuses_connections,
    suspended_agent_is_unresponsive
);

fn disconnected_host_is_unreachable(kind: AgentKind) {
    with_cluster(kind, "", |cluster| {
        cluster.disconnect_db();
        finding_about_db(cluster, "unreachable");
        if kind == Serfling {
            wait_for_finding(cluster.db_host(), "db", "isolated", &cluster.all_nodes());
        }
    });
}

fn killed_agent_refuses_connections(kind: AgentKind) {
    with_cluster(kind, "", |cluster| {
        cluster.stop_db(Signal::KILL);
        finding_about_db(cluster, "connection-refused");
        let problem = "Failed: db (the node's host refused connections).";
        wait_for_problem(&cluster.hosts[N1], problem, &cluster.all_nodes());
        let port_check = "this command tried a TCP connection to 10.0.0.4:7946: connection refused";
        assert_contains(&run_why_json(&cluster.hosts[N1], "db"), port_check);
    });
}

fn suspended_agent_is_unresponsive(kind: AgentKind) {
    with_cluster(kind, "", |cluster| {
        cluster.db().agent.signal(Signal::STOP);
        cluster.wait_for_db_failure();
        finding_about_db(cluster, "unresponsive");
        cluster.db().agent.signal(Signal::CONT);
        cluster.wait_for_db_recovery();
        if kind == Serfling {
            finding_about_db(cluster, "stalled");
        }
    });
}

/// The check of the gossip port waits for its timeout while the host is off, but not while the host
/// refuses connections.
#[test]
#[ignore = "needs namespaces"]
fn time_of_failure_does_not_depend_on_the_port_check() {
    with_cluster(Serfling, "", |cluster| {
        cluster.stop_db(Signal::KILL);
        cluster.wait_for_db_failure();
        let time = regex::Regex::new(r"failed at (?:\S+ )?(\d+:\d+:\d+)").unwrap();
        let failure_time = || {
            let text = run_why(&cluster.hosts[N1], &["db"]);
            time.captures(&text).expect(&text)[1].to_owned()
        };
        let times_while_refused = [(); 5].map(|()| failure_time());
        drop_at_hook(cluster.db_host(), "input", "");
        // The latency of a response can carry a time into the next second.
        wait_until("the times agree", TEST_TIMEOUT, &[], || {
            times_while_refused.contains(&failure_time())
        });
    });
}

#[test]
#[ignore = "needs namespaces"]
fn restart_is_reported_with_how_previous_run_ended() {
    with_cluster(Serfling, "-rejoin", |cluster| {
        cluster.stop_db(Signal::INT);
        finding_about_db(cluster, "left");
        cluster.db_host().simulate_reboot();
        cluster.restart_db("-rejoin");
        assert_contains(
            &finding_about_db(cluster, "restarted"),
            "after a clean shutdown",
        );
        let state = run_why_json(&cluster.hosts[N1], "db")["state"].to_string();
        let short_uptime = regex::Regex::new(r"its host for (1m)?\d+s").unwrap();
        assert!(short_uptime.is_match(&state), "{state}");
    });
}

#[test]
#[ignore = "needs namespaces"]
fn node_that_never_joined_is_identified_by_key_mismatch() {
    let net = Network::new();
    let [seed_host, joiner_host] = net.hosts();
    let seed = seed_host.start(Serfling, "seed", CLUSTER_KEY_FLAG);
    let flags = format!("{JOIN_FLAGS} {WRONG_KEY_FLAG}");
    let joiner = joiner_host.start(Serfling, "joiner", &flags);
    let nodes = [&seed, &joiner];
    wait_for_finding(&joiner_host, "joiner", "key-mismatch", &nodes);
    wait_for_problem(
        &joiner_host,
        "encryption key or label from 10.0.0.1.",
        &nodes,
    );
    wait_for_problem(&seed_host, "encryption key or label from 10.0.0.2.", &nodes);
    assert!(run_why(&seed_host, &["joiner"]).contains("10.0.0.2 (encryption key mismatch)"));
}

#[test]
#[ignore = "needs namespaces"]
fn wrong_key_is_reported_until_member_rejoins() {
    with_cluster(Serfling, CLUSTER_KEY_FLAG, |cluster| {
        cluster.net.kill_after_snapshot(&cluster.nodes[DB..]);
        cluster.restart_db(WRONG_KEY_FLAG);
        cluster.wait_for_db_failure();
        finding_about_db(cluster, "key-mismatch");
        let n1_host = &cluster.hosts[N1];
        wait_for_problem(n1_host, "key or label from 10.0.0.4.", &cluster.all_nodes());
        cluster.stop_db(Signal::KILL);
        cluster.replace_db("db", &format!("{JOIN_FLAGS} {CLUSTER_KEY_FLAG}"));
        wait_for_problem(n1_host, "no problems", &cluster.all_nodes());

        cluster.stop_db(Signal::INT);
        cluster.nodes[N1].wait_for_log("EventMemberLeave: db");
        assert_eq!(run_why(n1_host, &[]), "The agent observes no problems.\n");
    });
}

#[test]
#[ignore = "needs namespaces"]
fn blocked_udp_is_reported_on_both_sides() {
    with_cluster(Serfling, "", |cluster| {
        drop_both_ways(cluster.db_host(), "meta l4proto udp");
        finding_about_db(cluster, "tcp-only");
        let nodes = cluster.all_nodes();
        wait_for_problem(&cluster.hosts[N1], "TCP but not UDP: db.", &nodes);
        wait_for_problem(cluster.db_host(), "TCP but not UDP: n1, n2 and n3.", &nodes);
    });
}

#[test]
#[ignore = "needs namespaces"]
fn node_with_blocked_inbound_traffic_is_heard_from() {
    with_cluster(Serfling, "", |cluster| {
        drop_at_hook(cluster.db_host(), "input", "");
        assert_contains(&finding_about_db(cluster, "heard-from"), "10.0.0.4:7946");
    });
}

#[test]
#[ignore = "needs namespaces"]
fn blocked_path_to_one_member_is_reported() {
    with_cluster(Serfling, "", |cluster| {
        drop_at_hook(&cluster.hosts[N1], "input", "ip saddr 10.0.0.4");
        assert_contains(
            &finding_about_db(cluster, "indirect-only")["observers"],
            "n1",
        );
    });
}

#[test]
#[ignore = "needs namespaces"]
fn address_change_is_reported() {
    with_cluster(Serfling, "", |cluster| {
        renumber(cluster.db_host(), "10.0.0.4");
        assert_contains(&finding_about_db(cluster, "address-changed"), "to 10.0.0.9");
    });
}

#[test]
#[ignore = "needs namespaces"]
fn address_reused_by_new_member_is_reported() {
    with_cluster(Serfling, "", |cluster| {
        cluster.stop_db(Signal::KILL);
        cluster.replace_db("new", JOIN_FLAGS);
        let finding = finding_about_db(cluster, "address-taken");
        assert_contains(&finding, "the member new");
        assert_contains(&finding, "`interface`");
        let n1_host = &cluster.hosts[N1];
        let problem = "Failed: db (the member new has the node's address).";
        wait_for_problem(n1_host, problem, &cluster.all_nodes());
        let state = &run_why_json(n1_host, "db")["state"];
        assert_contains(state, "The member new has its address, 10.0.0.4:7946.");
    });
}

#[test]
#[ignore = "needs namespaces"]
fn removal_identifies_member_that_ran_force_leave() {
    with_cluster(Serfling, "", |cluster| {
        cluster.stop_db(Signal::KILL);
        cluster.wait_for_db_failure();
        cluster.nodes[N2].run_cli("force-leave db");
        finding_about_db(cluster, "removed");
        assert_contains(
            &run_why_json(&cluster.hosts[N1], "db"),
            "n2 ran force-leave",
        );
    });
}

#[test]
#[ignore = "needs namespaces"]
fn duplicate_name_is_reported() {
    with_cluster(Serfling, "", |cluster| {
        let host = cluster.net.host("10.0.0.5");
        let _duplicate = host.start(Serfling, "db", JOIN_FLAGS);
        assert_contains(&finding_about_db(cluster, "name-claimed"), "10.0.0.5");
    });
}

#[test]
#[ignore = "needs namespaces"]
fn repeated_failures_are_counted() {
    with_cluster(Serfling, "", |cluster| {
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
        let evidence = run_why_json(&cluster.hosts[N1], "db");
        assert_contains(&evidence["state"], "It failed 3 times within");
    });
}
