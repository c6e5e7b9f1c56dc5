//! Runs the scripts of `docs/deploy-behind-a-balancer.md`. `tests/task systemd` follows the whole
//! guide, with real proxies and customers.

use crate::common::agent::{Agent, AgentKind, search_path};
use crate::common::process::new_command;
use crate::common::{prerequisites, wait_for};
use crate::recipes::{assert_script_prints, recipe_path};

#[test]
#[ignore = "needs awk"]
fn balancer_confirms_that_a_drained_server_is_out_unless_it_is_the_last() {
    let script = r#"
        stub sleep true
        stub serfling 'cat members'
        export BALANCE_FILE=list BALANCE_RELOAD=true
        members() { printf 'web-1 10.0.0.1:7946 alive %s\nweb-10 10.0.0.2:7946 alive %s\n' "$@" >members; }
        ask() { echo "$*" | "${0%/*}/listed.sh" list >/dev/null && echo "$*" || echo "not $*"; }
        for format in haproxy nginx; do
            export BALANCE_FORMAT=$format
            members drain=true,role=web nodrain=true,role=web
            BALANCE_RELOAD=false "$0" || ask web-1 out
            "$0"
            ask web-1 out
            members drain=true,role=web drain=true,role=web
            "$0"
            ask web-1 in
            ask web-10 in
        done
    "#;
    let expected = "not web-1 out\nweb-1 out\nnot web-1 in\nweb-10 in\n".repeat(2);
    let shell = new_command("sh");
    assert_script_prints(shell, "load-balancer/balance.sh", script, &expected);
}

/// Runs `drain.sh` with a deployment that leaves the service in the state `RELEASE`, and checks the
/// steps that it takes. Files stand in for the service, its one connection and the balancers.
fn assert_drain_steps(setup: &str, expected: &[&str]) {
    let script = format!(
        r#"
        stub sleep true
        stub curl 'grep -qx healthy service'
        stub ss 'if [ -e connection ]; then rm connection; echo open; echo waited >>steps; fi'
        stub serfling 'case $1 in
            tags) echo "$2 $3" >>steps ;;
            request) echo "$5" >>steps; [ ! -e balancer-down ] ;;
        esac'
        stub deploy 'echo deploy $(cat) >>steps; echo $RELEASE >service'
        export SERF_SELF_NAME=web-1 RELEASE=healthy
        echo healthy >service
        {setup}
        echo v2 | "$0" deploy >/dev/null || echo "status $?" >>steps
        cat steps
        "#
    );
    let expected = format!("-set drain=true\nweb-1 out\n{}\n", expected.join("\n"));
    let shell = new_command("sh");
    assert_script_prints(shell, "load-balancer/drain.sh", &script, &expected);
}

#[test]
#[ignore = "needs grep"]
fn server_is_updated_only_while_it_is_drained() {
    let steps = ["waited", "deploy v2", "-delete drain", "web-1 in"];
    assert_drain_steps("touch connection", &steps);
}

#[test]
#[ignore = "needs grep"]
fn server_with_a_broken_release_stays_drained() {
    assert_drain_steps("RELEASE=broken", &["deploy v2", "status 1"]);
}

#[test]
#[ignore = "needs grep"]
fn unconfirmed_drain_blocks_an_update_but_not_a_repair() {
    assert_drain_steps("touch balancer-down", &["-delete drain", "status 75"]);
    let steps = ["deploy v2", "-delete drain", "web-1 in"];
    assert_drain_steps("touch balancer-down; echo broken >service", &steps);
}

#[test]
#[ignore = "needs jq"]
fn failed_rollout_is_rolled_back_on_the_servers_that_it_has_changed() {
    prerequisites::find_binary("jq");
    let dir = tempfile::tempdir().unwrap();
    let log_path = dir.path().join("log");
    let deploy_flag = format!(
        "-event-handler=request:deploy=run=\"$SERF_SELF_NAME $(cat)\"; echo $run >>{}; \
         case $run in 'n2 broken') exit 1 ;; *refused) exit 75 ;; esac",
        log_path.display()
    );
    let health_flag = "-event-handler=request:health=true";
    let flags = ["-tag=role=web", &deploy_flag, health_flag];
    let first = Agent::start(AgentKind::Serfling, &flags);
    let _others =
        ["n2", "n3"].map(|name| Agent::join_with(AgentKind::Serfling, &first, name, &flags));
    let client = first.connect();
    wait_for("all servers have joined", || {
        client.members().wait().unwrap().len() == 3
    });

    for (arguments, status, runs) in [
        (&["v2", "v1"][..], 0, "n1 v2,n2 v2,n3 v2,"),
        (&["broken", "v2"], 2, "n1 broken,n2 broken,n2 v2,n1 v2,"),
        // The filters select the rollout's servers, but not the rollback's.
        (
            &["broken", "v2", "-node=n2", "--node", "n3"],
            2,
            "n2 broken,n2 v2,",
        ),
        (&["broken", "broken"], 3, "n1 broken,n2 broken,n2 broken,"),
        (&["refused", "v2"], 1, "n1 refused,"),
        (&["v2"], 1, ""),
    ] {
        std::fs::write(&log_path, "").unwrap();
        let output = new_command(recipe_path("load-balancer/roll-out.sh"))
            .args(arguments)
            .args(["-min-healthy=0s", "-batch-wait=0s"])
            .env("PATH", search_path())
            .env("SERF_RPC_ADDR", format!("127.0.0.1:{}", first.rpc_port))
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(status), "{output:?}");
        let log = std::fs::read_to_string(&log_path).unwrap();
        assert_eq!(log.replace('\n', ","), runs, "{output:?}");
    }
}
