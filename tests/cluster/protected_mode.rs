//! Tests whom an agent without a key accepts through its public address.
//!
//! Two hosts in network namespaces share the link `wan`, which has public addresses, and the link
//! `lan`, on which the first host has the private address that it advertises.

use std::io::{BufRead, BufReader};
use std::process::{Output, Stdio};

use crate::common::agent::AgentKind::{self, GoSerf, Serfling};
use crate::common::namespace::{Namespace, NamespacedAgent};
use crate::common::{ChildGuard, wait_for};

const REMEDY: &str = "give the cluster an encrypt_key";

fn connect_hosts() -> [Namespace; 2] {
    let near = Namespace::new();
    let far = Namespace::sibling_of(&near);
    for link in ["wan", "lan"] {
        let pid = far.holder_pid();
        near.ip(&format!(
            "link add {link} type veth peer name {link} netns {pid}"
        ));
        near.ip(&format!("link set {link} up"));
        far.ip(&format!("link set {link} up"));
    }
    near.ip("address add 10.0.0.1/24 dev lan");
    near.ip("address add 203.0.113.1/24 dev wan");
    far.ip("address add 203.0.113.2/24 dev wan");
    [near, far]
}

fn start(host: &Namespace, kind: AgentKind, flags: &str) -> NamespacedAgent {
    let mut agent = NamespacedAgent::spawn(host, kind, &Vec::from_iter(flags.split(' ')));
    assert!(agent.wait_until_serving(), "{}", agent.log());
    agent
}

fn run_cli(host: &Namespace, arguments: &str) -> Output {
    let mut command = host.command(&[Serfling.binary()]);
    command.args(arguments.split(' ')).output().unwrap()
}

fn list_members(host: &Namespace) -> String {
    String::from_utf8(run_cli(host, "members").stdout).unwrap()
}

fn is_ready(host: &Namespace) -> bool {
    run_cli(host, "why").status.success()
}

fn assert_joins(host: &Namespace, address: &str) {
    let output = run_cli(host, &format!("join {address}"));
    assert!(output.status.success(), "{output:?}");
}

fn assert_refused(host: &Namespace, address: &str) {
    let output = run_cli(host, &format!("join {address}"));
    let is_explained = String::from_utf8_lossy(&output.stderr).contains(REMEDY);
    assert!(!output.status.success() && is_explained, "{output:?}");
}

#[test]
#[ignore = "needs namespaces"]
fn non_member_is_refused_whatever_it_advertises() {
    let [near, far] = connect_hosts();
    let agent = start(&near, Serfling, "-node=near");
    let _member = start(
        &near,
        Serfling,
        "-node=member -bind=10.0.0.1:7947 -rpc-addr=127.0.0.1:7473 -join=10.0.0.1:7946",
    );
    agent.wait_for_log("EventMemberJoin: member");
    for flags in [
        "-node=outsider -bind=203.0.113.2",
        "-node=outsider -advertise=10.0.0.2",
        "-node=outsider -advertise=10.0.0.1:7947",
    ] {
        let _outsider = start(&far, Serfling, flags);
        assert_refused(&far, "203.0.113.1");
    }

    // An impostor cannot be told from the member, so its join succeeds, but has no effect.
    let impostor = start(&far, Serfling, "-node=member -advertise=10.0.0.1:7947");
    assert_joins(&far, "203.0.113.1");
    assert!(!list_members(&far).contains("near"));
    drop(impostor);
    let _outsider = start(&far, Serfling, "-node=outsider -bind=203.0.113.2");
    assert_refused(&far, "203.0.113.1");

    agent.wait_for_log(REMEDY);
    assert_eq!(agent.log().matches("EventMemberJoin").count(), 2);
}

#[test]
#[ignore = "needs namespaces"]
fn events_of_a_non_member_run_no_handler() {
    let [near, far] = connect_hosts();
    // The outsider's cluster has a member at the address, which the agent then takes over.
    let previous_owner = start(&near, Serfling, "-node=near -bind=203.0.113.1");
    let _outsider = start(
        &far,
        Serfling,
        "-node=outsider -bind=203.0.113.2 -profile=wan",
    );
    assert_joins(&far, "203.0.113.1");
    drop(previous_owner);
    let agent = start(&near, Serfling, "-node=near -event-handler=true");
    assert!(run_cli(&far, "event run").status.success());
    agent.wait_for_log("Rejecting a packet: the agent has no encryption key");
    assert!(run_cli(&near, "event marker").status.success());
    agent.wait_for_log("user-event: marker");
    let log = agent.log();
    assert!(
        !log.contains("user-event: run") && !log.contains("Join: outsider"),
        "{log}"
    );
}

#[test]
#[ignore = "needs namespaces"]
fn key_address_allowlist_or_the_name_serf_admits_a_public_node() {
    let [near, far] = connect_hosts();
    let key = "-encrypt=AAECAwQFBgcICQoLDA0ODw==";
    for (near_flag, far_flag) in [
        (key, key),
        ("-advertise=203.0.113.1", "-rejoin"),
        ("-gossip-allowed-cidr=0.0.0.0/0", "-rejoin"),
    ] {
        let _agent = start(&near, Serfling, &format!("-node=near {near_flag}"));
        let _joiner = start(
            &far,
            Serfling,
            &format!("-node=far -bind=203.0.113.2 {far_flag}"),
        );
        assert_joins(&far, "203.0.113.1");
    }

    let as_serf = ["bash", "-c", r#"exec -a serf "$@""#, "bash"];
    let mut agent = NamespacedAgent::spawn_wrapped(&near, &as_serf, Serfling, &["-node=near"]);
    assert!(agent.wait_until_serving(), "{}", agent.log());
    let _joiner = start(&far, Serfling, "-node=far -bind=203.0.113.2");
    assert_joins(&far, "203.0.113.1");
}

#[test]
#[ignore = "needs namespaces, serf"]
fn private_node_joins_through_the_public_address() {
    let [near, far] = connect_hosts();
    far.ip("address add 10.0.0.2/24 dev lan");
    for kind in AgentKind::BOTH {
        let agent = start(&near, Serfling, "-node=near");
        // The second run has the name of a live member.
        for _ in 0..2 {
            let _joiner = start(&far, kind, "-node=far -advertise=10.0.0.2");
            assert_joins(&far, "203.0.113.1");
            agent.wait_for_log("EventMemberJoin: far 10.0.0.2");
        }
    }
}

#[test]
#[ignore = "needs namespaces"]
fn public_subnet_of_the_private_interface_counts_as_private() {
    let [near, far] = connect_hosts();
    near.ip("address add 198.51.100.1/24 dev lan");
    far.ip("address add 198.51.100.2/24 dev lan");
    let _agent = start(&near, Serfling, "-node=near");
    let _joiner = start(&far, Serfling, "-node=far -bind=198.51.100.2");
    assert_joins(&far, "198.51.100.1");
}

#[test]
#[ignore = "needs namespaces, serf"]
fn spoke_accepts_its_seed_and_the_members_that_the_seed_reports() {
    let [near, far] = connect_hosts();
    // Each host on the public network sends from its own address.
    far.ip("address add 203.0.113.3/24 dev wan");
    far.ip("route add 10.0.0.0/24 via 203.0.113.1");
    let _hub = start(&far, GoSerf, "-node=hub -bind=203.0.113.2");
    let _other = start(
        &far,
        Serfling,
        "-node=other -bind=203.0.113.3 -rpc-addr=127.0.0.1:7473 -join=203.0.113.2",
    );
    wait_for("the hub lists the other member", || {
        String::from_utf8_lossy(&run_cli(&far, "members").stdout).contains("other")
    });
    let spoke = start(&near, Serfling, "-node=spoke -join=203.0.113.2");
    spoke.wait_for_log("EventMemberJoin: other 203.0.113.3");
    wait_for("both public members respond over UDP", || {
        let output = run_cli(&near, "query -timeout=2s ping");
        String::from_utf8_lossy(&output.stdout).contains("Total Acks: 3")
    });
}

#[test]
#[ignore = "needs namespaces, serf"]
fn live_member_starts_with_a_join_through_the_public_address() {
    let [near, far] = connect_hosts();
    far.ip("address add 10.0.0.2/24 dev lan");
    for kind in AgentKind::BOTH {
        // The slow profile keeps the member alive while it restarts.
        let agent = start(&near, Serfling, "-node=near -profile=wan");
        let flags = "-node=far -advertise=10.0.0.2";
        let first_run = start(&far, kind, &format!("{flags} -join=10.0.0.1"));
        agent.wait_for_log("EventMemberJoin: far");
        drop(first_run);

        let second_run = start(&far, kind, &format!("{flags} -join=203.0.113.1"));
        second_run.wait_for_log("Join completed");
        if kind == Serfling {
            wait_for("the member is ready", || is_ready(&far));
            assert!(list_members(&far).contains("near"));
        }
    }
}

#[test]
#[ignore = "needs namespaces"]
fn seed_joins_its_own_public_address() {
    let [near, _far] = connect_hosts();
    // A connection to the second address comes from the first.
    near.ip("address add 203.0.113.9/24 dev wan");
    for seed in ["203.0.113.1", "203.0.113.9"] {
        let agent = start(&near, Serfling, &format!("-node=near -join={seed}"));
        agent.wait_for_log("Join completed");
        wait_for("the seed is ready", || is_ready(&near));
    }
}

#[test]
#[ignore = "needs namespaces, serf"]
fn serf_agent_that_has_moved_is_refused_so_that_it_retries() {
    let [near, far] = connect_hosts();
    far.ip("address add 10.0.0.2/24 dev lan");
    let agent = start(&near, Serfling, "-node=near -profile=wan");
    let first_run = start(&far, GoSerf, "-node=far -advertise=10.0.0.2 -join=10.0.0.1");
    agent.wait_for_log("EventMemberJoin: far");
    drop(first_run);

    let _second_run = start(&far, GoSerf, "-node=far -advertise=10.0.0.3");
    assert_refused(&far, "203.0.113.1");
}

/// Opens 100 joins in the name of a private node that does not exist, and keeps them open.
const HOLD_JOINS_SCRIPT: &str = r"
for _ in {1..100}; do
  exec {stream}<>/dev/tcp/203.0.113.1/7946
  printf '\x06\x83\xa5Nodes\x01\xacUserStateLen\x00\xa4Join\xc3' >&$stream
  printf '\x84\xa4Name\xa1x\xa4Addr\xa4\x0a\x00\x00\x01\xa4Port\x09\xa5State\x00' >&$stream
  sleep 0.001
done 2>/dev/null
echo opened
exec sleep 600
";

#[test]
#[ignore = "needs namespaces"]
fn joins_of_non_members_leave_places_for_private_nodes() {
    let [near, far] = connect_hosts();
    far.ip("address add 10.0.0.2/24 dev lan");
    // With this profile, a join waits for its ping for five seconds.
    let _agent = start(&near, Serfling, "-node=near -memory-budget=8M -profile=wan");
    let _joiner = start(&far, Serfling, "-node=far -advertise=10.0.0.2");

    let script = format!("trap '' PIPE{HOLD_JOINS_SCRIPT}");
    let mut command = far.command(&["bash", "-c", &script]);
    let mut outsider = ChildGuard(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut line = String::new();
    let mut stdout = BufReader::new(outsider.stdout.take().unwrap());
    stdout.read_line(&mut line).unwrap();
    assert_eq!(line, "opened\n");

    assert_joins(&far, "203.0.113.1");
    assert_joins(&far, "10.0.0.1");
}
