//! Runs the recipes in `examples/` with both Serf and serfling agents.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use crate::common::agent::{Agent, AgentKind, free_port};
use crate::common::wait_for;
use serfling::client::QueryReply;
use serfling::model::QueryRequest;

fn read_or_empty(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

fn recipe_path(name: &str) -> String {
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

/// Starts the load balancer's agent. The recipe reads `head` in `directory`, writes `list`, and logs to `reloads`.
fn start_balancer(
    kind: AgentKind,
    format: &str,
    directory: &Path,
    ports: (u16, u16),
    extra_arguments: &[&str],
) -> Agent {
    let handler = format!(
        "-event-handler=member-join,member-update,member-leave,member-failed,member-reap=\
         SERF_RPC_ADDR=127.0.0.1:{rpc} BALANCE_CLI={cli} BALANCE_FORMAT={format} BALANCE_HEAD={directory}/head \
         BALANCE_FILE={directory}/list BALANCE_RELOAD='cat {directory}/list >> {directory}/history; echo >> {directory}/reloads' {script}",
        rpc = ports.0,
        cli = kind.binary(),
        directory = directory.display(),
        script = recipe_path("load-balancer/balance.sh")
    );
    // The profile `local` transmits a change twice, which may miss one of three peers until the next push/pull.
    let arguments = [&[&handler, "-tag=role=lb", "-profile=lan"], extra_arguments].concat();
    Agent::start_on_ports(kind, &arguments, ports)
}

#[test]
#[ignore = "needs awk"]
fn load_balancer_drops_a_server_that_left_while_its_agent_was_stopped() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    std::fs::write(path("head"), "").unwrap();
    let ports = (free_port(), free_port());
    let mut balancer = start_balancer(AgentKind::Serfling, "haproxy", directory.path(), ports, &[]);
    let staying = start_member(&balancer, "web-1", "web", 8080);
    let mut leaving = start_member(&balancer, "web-2", "web", 8081);
    wait_for("both servers", || {
        read_or_empty(&path("history")).contains("web-2")
    });
    balancer.connect().leave().unwrap();
    balancer.wait_for_exit();
    leaving.connect().leave().unwrap();
    leaving.wait_for_exit();

    std::fs::remove_file(path("history")).unwrap();
    let join = format!("-join=127.0.0.1:{}", staying.gossip_port);
    let _restarted_balancer = start_balancer(
        AgentKind::Serfling,
        "haproxy",
        directory.path(),
        ports,
        &[&join],
    );
    wait_for("only the remaining server", || {
        read_or_empty(&path("history")) == "    server web-1 127.0.0.1:8080 check\n"
    });
}

#[test]
#[ignore = "needs awk, serf"]
fn load_balancer_lists_exactly_the_live_servers() {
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
        let ports = (free_port(), free_port());
        let balancer = start_balancer(kind, format, dir.path(), ports, &[]);
        let wait_for_servers = |servers: &[(&str, u16)]| {
            let server = |(name, port): &(&str, u16)| match format {
                "haproxy" => format!("    server {name} 127.0.0.1:{port} check\n"),
                _ => format!("    server 127.0.0.1:{port};  # {name}\n"),
            };
            let list: String = servers.iter().map(server).collect();
            let list = match (format, servers) {
                ("haproxy", _) => list,
                (_, []) => "upstream web {\n    server 127.0.0.1:9 down;\n}\n".to_owned(),
                _ => format!("upstream web {{\n{list}}}\n"),
            };
            let expected = format!("# header\n{list}");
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
            web2.connect().update_tags(&[("port", port)], &[]).unwrap();
            wait_for_servers(&[("web-1", 8080)]);
            web2.connect()
                .update_tags(&[("port", "8081")], &[])
                .unwrap();
            wait_for_servers(&[("web-1", 8080), ("web-2", 8081)]);
        }
        web1.connect()
            .update_tags(&[("port", "9090")], &[])
            .unwrap();
        wait_for_servers(&[("web-1", 9090), ("web-2", 8081)]);
        web1.connect().leave().unwrap();
        wait_for_servers(&[("web-2", 8081)]);
        let actual_permissions = std::fs::metadata(path("list")).unwrap().permissions();
        assert_eq!(actual_permissions.mode() & 0o777, permissions.mode());
        // There were five membership changes, and each of the six invalid ports removed and restored a server.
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
        let handlers = dir.path().join("handlers");
        std::fs::create_dir(&handlers).unwrap();
        let event_log = dir.path().join("event_log");
        let install = |path: &Path, text: &str| {
            std::fs::write(path, format!("#!/bin/sh\n{text}\n")).unwrap();
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
        };
        let log_event = format!("echo $SERF_EVENT $(cat) >> {}", event_log.display());
        install(
            &handlers.join("member-join"),
            &format!("cut -f1 | sed 's/^/join /' >> {}", event_log.display()),
        );
        install(&dir.path().join("outside"), &log_event);
        let handler = format!(
            "-event-handler=*=HANDLERS={} {}",
            handlers.display(),
            recipe_path("handler-router/router.sh")
        );
        let agent = Agent::start(kind, &[&handler]);
        wait_for("the join", || read_or_empty(&event_log) == "join n1\n");
        // A handler that is added later does not get earlier events.
        install(&handlers.join("user-deploy"), &log_event);
        install(&handlers.join("query-uptime"), "echo up since today");
        let mut client = agent.connect();
        for name in ["unhandled", "../outside", "x/../../outside", "deploy"] {
            client.user_event(name, b"v1", false).unwrap();
        }
        wait_for("the event", || {
            read_or_empty(&event_log).lines().count() >= 2
        });
        assert_eq!(read_or_empty(&event_log), "join n1\nuser v1\n");
        let mut request = QueryRequest::default();
        request.name = "uptime".into();
        request.timeout = Some(Duration::from_secs(15));
        let query = client.query(&request).unwrap();
        let reply = client
            .next(&query, Some(crate::common::TEST_TIMEOUT))
            .unwrap();
        let (from, payload) = ("n1".to_owned(), b"up since today\n".to_vec());
        assert_eq!(reply, Some(QueryReply::Response { from, payload }));
    }
}
