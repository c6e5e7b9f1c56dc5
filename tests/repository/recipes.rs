//! Runs the recipes in `examples/` with both Serf and serfling agents.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::common::agent::{Agent, AgentKind, reserve_port};
use crate::common::process::new_command;
use crate::common::{next_record, prerequisites, wait_for};
use serfling::client::QueryReply;
use serfling::internal::model::QueryParams;

fn read_or_empty(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

pub(crate) fn recipe_path(name: &str) -> String {
    format!("{}/examples/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// Starts a member with `role` and `port` tags that joins the load balancer's agent.
fn start_member(balancer: &Agent, name: &str, role: &str, port: u16) -> Agent {
    let arguments = [
        format!("-node={name}"),
        format!("-join=127.0.0.1:{}", balancer.gossip_port),
        format!("-tag=role={role}"),
        format!("-tag=port={port}"),
        "-profile=lan".to_owned(),
    ];
    Agent::start(
        AgentKind::Serfling,
        &arguments.each_ref().map(String::as_str),
    )
}

/// Starts the load balancer's agent, with the recipe as its handler.
///
/// The recipe writes the file `list` in `dir`: the contents of `head`, followed by the servers.
/// Each reload appends the list to `history` and an empty line to `reloads`.
fn start_balancer(
    kind: AgentKind,
    config_format: &str,
    dir: &Path,
    (rpc_port, gossip_port): (u16, u16),
    extra_arguments: &[&str],
) -> Agent {
    let handler_flag = format!(
        "-event-handler=member-join,member-update,member-leave,member-failed,member-reap=\
         SERF_RPC_ADDR=127.0.0.1:{rpc} BALANCE_CLI='{cli}' BALANCE_FORMAT={config_format} BALANCE_HEAD={dir}/head \
         BALANCE_FILE={dir}/list BALANCE_RELOAD='cat {dir}/list >> {dir}/history; echo >> {dir}/reloads' '{script}'",
        rpc = rpc_port,
        cli = kind.binary(),
        dir = dir.display(),
        script = recipe_path("load-balancer/balance.sh")
    );
    // Use the `lan` profile: `local` transmits an update only twice, so one of three peers may miss
    // it until the next push/pull.
    let arguments = [
        &[&handler_flag, "-tag=role=lb", "-profile=lan"],
        extra_arguments,
    ]
    .concat();
    Agent::start_on_ports(kind, &arguments, (rpc_port, gossip_port))
}

#[test]
#[ignore = "needs awk"]
fn restarted_load_balancer_drops_server_that_left_meanwhile() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    std::fs::write(path("head"), "").unwrap();
    let ports = (reserve_port(), reserve_port());
    let mut balancer = start_balancer(AgentKind::Serfling, "haproxy", dir.path(), ports, &[]);
    let remaining_server = start_member(&balancer, "web-1", "web", 8080);
    let mut leaving_server = start_member(&balancer, "web-2", "web", 8081);
    wait_for("both servers", || {
        read_or_empty(&path("history")).contains("web-2")
    });
    balancer.connect().leave().wait().unwrap();
    balancer.wait_for_exit();
    leaving_server.connect().leave().wait().unwrap();
    leaving_server.wait_for_exit();

    std::fs::remove_file(path("history")).unwrap();
    let join_flag = format!("-join=127.0.0.1:{}", remaining_server.gossip_port);
    // The handler for the first agent's own leave outlives it, and must not reach the second one.
    let _restarted_balancer = start_balancer(
        AgentKind::Serfling,
        "haproxy",
        dir.path(),
        (reserve_port(), ports.1),
        &[&join_flag],
    );
    wait_for("only the remaining server", || {
        read_or_empty(&path("history")) == "    server web-1 127.0.0.1:8080 check\n"
    });
}

#[test]
#[ignore = "needs awk"]
fn overlapping_runs_of_load_balancer_recipe_do_not_collide() {
    let agent = Agent::start(AgentKind::Serfling, &["-tag=role=web"]);
    let dir = tempfile::tempdir().unwrap();
    // Opening the FIFO waits until the first run is in the middle of writing its list.
    let script = r#"
        mkfifo head
        BALANCE_HEAD=head "$0" &
        exec 3>head
        "$0"
        echo first >&3
        exec 3>&-
        wait $!
        cat list
        ls
    "#;
    let output = new_command("sh")
        .args(["-ec", script, &recipe_path("load-balancer/balance.sh")])
        .current_dir(&dir)
        .env("SERF_RPC_ADDR", format!("127.0.0.1:{}", agent.rpc_port))
        .env("BALANCE_CLI", AgentKind::Serfling.binary())
        .env("BALANCE_FILE", "list")
        .env("BALANCE_RELOAD", "true")
        .output()
        .unwrap();
    let expected = "first\n    server n1 127.0.0.1:80 check\nhead\nlist\n";
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        expected,
        "{output:?}"
    );
}

/// Runs a script in an empty directory, with a recipe as `$0`, and checks its output. The function
/// `stub NAME COMMANDS` replaces a program.
pub(crate) fn assert_script_prints(mut shell: Command, recipe: &str, script: &str, expected: &str) {
    let prelude = r#"
        mkdir bin
        PATH=$PWD/bin:$PATH
        stub() { printf '#!/bin/sh\n%s\n' "$2" > bin/$1; chmod +x bin/$1; }
    "#;
    let dir = tempfile::tempdir().unwrap();
    let output = shell
        .args(["-ec", &format!("{prelude}{script}"), &recipe_path(recipe)])
        .current_dir(&dir)
        .env("PATH", prerequisites::search_path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
}

fn assert_balancer_script_prints(script: &str, expected: &str) {
    let shell = new_command("sh");
    assert_script_prints(shell, "load-balancer/balance.sh", script, expected);
}

#[test]
#[ignore = "needs awk"]
fn load_balancer_recipe_replaces_no_file_without_valid_settings() {
    let script = r#"
        stub serfling 'echo web-1 10.0.0.1:7946 alive'
        stub mv 'echo replaced'
        export BALANCE_RELOAD=true
        "$0" 2>&1 | grep -o BALANCE_FILE
        BALANCE_FILE=list BALANCE_FORMAT=apache "$0" || echo refused
    "#;
    assert_balancer_script_prints(script, "BALANCE_FILE\nrefused\n");
}

#[test]
#[ignore = "needs awk"]
fn load_balancer_recipe_repeats_failed_reload_once() {
    let script = r#"
        stub serfling 'echo web-1 10.0.0.1:7946 alive; echo web-2 10.0.0.2:7946 alive'
        export BALANCE_FILE=list
        BALANCE_RELOAD=false "$0" || echo failed
        BALANCE_RELOAD='echo second' "$0"
        BALANCE_RELOAD='echo third' "$0"
    "#;
    assert_balancer_script_prints(script, "failed\nsecond\n");
}

#[test]
#[ignore = "needs awk"]
fn load_balancer_recipe_does_not_take_left_member_for_rejoin() {
    // The agent rejoins while the recipe sleeps.
    let script = r#"
        printf '%s\n' 'lb 10.0.0.9:7946 alive' 'old 10.0.0.8:7946 left' > members
        stub sleep 'echo web-1 10.0.0.1:7946 alive role=web >> members'
        stub serfling 'case $* in
            *role=web*) sed -n /role=web/p members ;;
            *alive*) grep alive members ;;
            *) cat members ;;
        esac'
        echo previous > list
        BALANCE_FILE=list BALANCE_RELOAD='cat list' "$0"
    "#;
    assert_balancer_script_prints(script, "    server web-1 10.0.0.1:80 check\n");
}

#[test]
#[ignore = "needs awk"]
fn load_balancer_recipe_does_not_wait_once_its_agent_has_left() {
    let script = r#"
        stub sleep 'echo waited'
        export BALANCE_FILE=list BALANCE_RELOAD=true SERF_SELF_NAME=lb
        echo previous > list
        stub serfling true
        "$0"
        cat list
        stub serfling 'echo web-1 10.0.0.1:7946 alive'
        "$0"
        cat list
    "#;
    assert_balancer_script_prints(script, "previous\n    server web-1 10.0.0.1:80 check\n");
}

#[test]
#[ignore = "needs awk"]
fn load_balancer_recipe_keeps_list_until_agent_has_joined() {
    let seed_flag = format!("-retry-join=127.0.0.1:{}", reserve_port());
    let unjoined = Agent::start(AgentKind::Serfling, &[&seed_flag]);
    let standalone = Agent::start(AgentKind::Serfling, &[]);
    let script = r#"
        stub sleep true
        export BALANCE_FILE=list BALANCE_RELOAD=true
        echo previous > list
        "$0"
        cat list
    "#;
    for (agent, expected) in [(unjoined, "previous\n"), (standalone, "")] {
        let mut shell = new_command("sh");
        shell.env("SERF_RPC_ADDR", format!("127.0.0.1:{}", agent.rpc_port));
        shell.env("BALANCE_CLI", AgentKind::Serfling.binary());
        assert_script_prints(shell, "load-balancer/balance.sh", script, expected);
    }
}

#[test]
#[ignore = "needs awk"]
fn load_balancer_recipe_keeps_list_if_agent_stops_or_joins_meanwhile() {
    let script = r#"
        stub sleep true
        export BALANCE_FILE=list BALANCE_RELOAD=true
        echo previous > list
        stub serfling '[ "$1" = members ]'
        "$0" || echo failed
        stub serfling 'case $* in
            *role=web*) touch joined ;;
            info) [ -e joined ] || echo "not-joined = Not joined" ;;
        esac'
        "$0"
        cat list
    "#;
    assert_balancer_script_prints(script, "failed\nprevious\n");
}

#[test]
#[ignore = "needs awk"]
fn load_balancer_recipe_flushes_list_before_it_replaces_the_old_one() {
    let script = r#"
        stub serfling 'echo web-1 10.0.0.1:7946 alive; echo web-2 10.0.0.2:7946 alive'
        stub sync 'cat list; tail -n 1 "$1"'
        echo previous > list
        BALANCE_FILE=list BALANCE_RELOAD=true "$0"
    "#;
    assert_balancer_script_prints(script, "previous\n    server web-2 10.0.0.2:80 check\n");
}

#[test]
#[ignore = "needs awk, serf"]
fn load_balancer_lists_only_live_servers() {
    for (kind, format) in [
        (AgentKind::Serfling, "haproxy"),
        (AgentKind::Serfling, "nginx"),
        (AgentKind::GoSerf, "haproxy"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        std::fs::write(path("head"), "# header\n").unwrap();
        std::fs::write(path("list"), "").unwrap();
        let permissions = std::fs::Permissions::from_mode(0o640);
        std::fs::set_permissions(path("list"), permissions.clone()).unwrap();
        let ports = (reserve_port(), reserve_port());
        let balancer = start_balancer(kind, format, dir.path(), ports, &[]);
        let wait_for_servers = |servers: &[(&str, u16)]| {
            let format_server_line = |(name, port): &(&str, u16)| match format {
                "haproxy" => format!("    server {name} 127.0.0.1:{port} check\n"),
                _ => format!("    server 127.0.0.1:{port};  # {name}\n"),
            };
            let server_list: String = servers.iter().map(format_server_line).collect();
            let server_list = match (format, servers) {
                ("haproxy", _) => server_list,
                (_, []) => "upstream web {\n    server 127.0.0.1:9 down;\n}\n".to_owned(),
                _ => format!("upstream web {{\n{server_list}}}\n"),
            };
            let expected = format!("# header\n{server_list}");
            wait_for(&format!("{kind:?}: {expected}"), || {
                read_or_empty(&path("list")) == expected
            });
        };
        wait_for_servers(&[]);
        let web1 = start_member(&balancer, "web-1", "web", 8080);
        wait_for_servers(&[("web-1", 8080)]);
        // A member with another role changes nothing.
        let _database = start_member(&balancer, "db-1", "db", 5432);
        let web2 = start_member(&balancer, "web-2", "web", 8081);
        wait_for_servers(&[("web-1", 8080), ("web-2", 8081)]);
        // An invalid port does not affect the lines of other members.
        for port in ["0", "99999", "80;", "x", "-1", ""] {
            web2.connect()
                .update_tags([("port", port)], [])
                .wait()
                .unwrap();
            wait_for_servers(&[("web-1", 8080)]);
            web2.connect()
                .update_tags([("port", "8081")], [])
                .wait()
                .unwrap();
            wait_for_servers(&[("web-1", 8080), ("web-2", 8081)]);
        }
        web1.connect()
            .update_tags([("port", "9090")], [])
            .wait()
            .unwrap();
        wait_for_servers(&[("web-1", 9090), ("web-2", 8081)]);
        web1.connect().leave().wait().unwrap();
        wait_for_servers(&[("web-2", 8081)]);
        let actual_permissions = std::fs::metadata(path("list")).unwrap().permissions();
        assert_eq!(actual_permissions.mode() & 0o777, permissions.mode());
        // There were five membership changes, and each of the six invalid ports removed and
        // restored a server.
        wait_for("each change causes one reload", || {
            read_or_empty(&path("reloads")).lines().count() == 5 + 2 * 6
        });
    }
}

#[test]
#[ignore = "needs serf"]
fn router_dispatches_to_handler_named_after_event() {
    for kind in AgentKind::BOTH {
        let dir = tempfile::tempdir().unwrap();
        let handler_dir = dir.path().join("handlers");
        std::fs::create_dir(&handler_dir).unwrap();
        let event_log = dir.path().join("event_log");
        let install_script = |path: &Path, script: &str| {
            std::fs::write(path, format!("#!/bin/sh\n{script}\n")).unwrap();
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
        };
        let log_event_script = format!("echo $SERF_EVENT $(cat) >> {}", event_log.display());
        install_script(
            &handler_dir.join("member-join"),
            &format!("cut -f1 | sed 's/^/join /' >> {}", event_log.display()),
        );
        install_script(&dir.path().join("outside"), &log_event_script);
        let handler_flag = format!(
            "-event-handler=*=HANDLERS={} '{}'",
            handler_dir.display(),
            recipe_path("handler-router/router.sh")
        );
        let agent = Agent::start(kind, &[&handler_flag]);
        wait_for("the join", || read_or_empty(&event_log) == "join n1\n");
        // A handler that is added later does not get earlier events.
        install_script(&handler_dir.join("user-deploy"), &log_event_script);
        install_script(&handler_dir.join("query-uptime"), "echo up since today");
        let client = agent.connect();
        // Only `deploy` has a handler. The names with `..` must not reach the script outside the
        // handler directory.
        for name in ["unhandled", "../outside", "x/../../outside", "deploy"] {
            client.broadcast(name, b"v1").wait().unwrap();
        }
        wait_for("the event", || {
            read_or_empty(&event_log).lines().count() >= 2
        });
        assert_eq!(read_or_empty(&event_log), "join n1\nuser v1\n");
        let mut request = QueryParams::default();
        request.name = "uptime".into();
        request.timeout = Some(Duration::from_secs(15));
        let mut query = client.query_replies(&request).wait().unwrap();
        let reply = next_record(&mut query, crate::common::TEST_TIMEOUT);
        assert!(
            matches!(&reply, Some(QueryReply::Response { from, payload, .. }) if from == "n1" && payload == b"up since today\n"),
            "{reply:?}"
        );
    }
}

#[test]
#[ignore = "needs namespaces, busybox, curl"]
fn deployment_recipe_handles_read_only_release_and_retry_after() {
    // The health check of v2 asks for a retry in ten minutes. Without capabilities, even root
    // respects the mode of a directory.
    let script = r#"
        ip link set lo up
        sed "s|/srv/shop|$PWD|" "$0" > deploy-shop
        stub systemctl true
        stub sleep true
        mkdir v1 v2
        printf 'HTTP/1.0 200 OK\r\n\r\n' > v1/health
        printf 'HTTP/1.0 503 Unavailable\r\nRetry-After: 600\r\n\r\n' > v2/health
        for version in v1 v2; do tar --mode=a-w -cf $version.tar -C $version .; done
        stub application 'sed -n "/^.$/q"; cat current/health'
        busybox nc -ll -p 8080 -e application > /dev/null 2>&1 &
        trap "kill $!" EXIT
        until busybox netstat -ltn | grep -q :8080; do kill -0 $!; done
        for version in v1 v2; do
            echo $version | setpriv --bounding-set=-all --inh-caps=-all timeout 60 sh deploy-shop "file://$PWD" || echo $?
        done
    "#;
    for program in ["busybox", "curl", "ip", "setpriv"] {
        prerequisites::find_binary(program);
    }
    let mut shell = prerequisites::command(prerequisites::unshare_prefix());
    shell.args(["--net", "sh"]);
    let expected = "v1 is healthy\nv2 is unhealthy, returned to v1\n1\n";
    assert_script_prints(shell, "service-deployment/deploy-shop", script, expected);
}

/// `tests/task systemd` checks the result with a real loss of the unwritten data.
#[test]
#[ignore = "needs find, tar"]
fn deployment_recipe_flushes_whatever_it_reports() {
    let script = r#"
        sed "s|/srv/shop|$PWD|" "$0" > deploy-shop
        stub systemctl true
        stub sleep true
        stub sync 'echo sync "$@"'
        stub curl 'case $* in
            *.tar) tar -cf incoming/release.tar run ;;
            *) [ "$(readlink current)" = releases/v1 ] ;;
        esac'
        touch run
        echo v1 | sh deploy-shop URL
        echo v2 | sh deploy-shop URL || true
    "#;
    let expected = "\
sync incoming/release incoming/release/run
sync last-healthy releases .
v1 is healthy
sync incoming/release incoming/release/run
sync .
v2 is unhealthy, returned to v1
";
    let shell = new_command("sh");
    assert_script_prints(shell, "service-deployment/deploy-shop", script, expected);
}
