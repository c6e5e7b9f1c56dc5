//! Interoperability tests with software that knows nothing about Serf: a Consul client, nginx,
//! etcd's DNS discovery, and BusyBox.
//!
//! Configurations and commands are extracted from `docs/http.md` and `docs/dns.md`, so these tests
//! also verify the documentation.

use std::fs::File;
use std::net::TcpStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;

use serde_json::{Value, json};

use crate::common::agent::{Agent, AgentKind, reserve_port, search_path};
use crate::common::mounts::run_in_mount_namespace;
use crate::common::namespace::Namespace;
use crate::common::{ChildGuard, ProcessGroupGuard, prerequisites, tempdir_in_memory, wait_for};
use crate::python_clients::python_command;

const DNS_DOC: &str = include_str!("../../docs/dns.md");
const HTTP_DOC: &str = include_str!("../../docs/http.md");

/// The text between the first occurrence of `marker` and the next code fence.
fn code_block_after(page: &'static str, marker: &str) -> &'static str {
    let (_, block) = page
        .split_once(marker)
        .expect("the page lacks the code block");
    block.split("```").next().unwrap_or_default()
}

/// Reads the responses that `consul_watches.py` has logged for one of the lists that it watches.
fn read_watch_responses(log_path: &Path, list_name: &str) -> Vec<Value> {
    let log = std::fs::read_to_string(log_path).unwrap();
    // The last line may be incomplete.
    let complete_lines = log
        .split_inclusive('\n')
        .filter(|line| line.ends_with('\n'));
    let responses = complete_lines.map(|line| serde_json::from_str::<Value>(line).unwrap());
    responses
        .filter(|response| response["list"] == list_name)
        .collect()
}

/// A Consul-style blocking query must return after every change, even if changes occur faster than
/// the client polls, and must block otherwise.
#[test]
#[ignore = "needs Python client libraries"]
fn consul_client_watch_returns_only_on_change() {
    const WATCHED_LISTS: [&str; 3] = ["members", "coordinates", "targets"];
    const CHANGE_COUNT: usize = 30;
    let port = reserve_port();
    let http_flag = format!("-http-addr=127.0.0.1:{port}");
    let agent = Agent::start(AgentKind::Serfling, &[&http_flag]);
    let output_path = agent.dir().join("responses");
    let mut command = python_command("consul_watches.py", &[&port.to_string()]);
    command.stdout(File::create(&output_path).unwrap());
    let _watch_process = ChildGuard(command.spawn().unwrap());
    let latest_response_contains = |list_name: &str, expected: &str| {
        let responses = read_watch_responses(&output_path, list_name);
        let latest_items = responses
            .last()
            .map(|response| response["items"].to_string());
        latest_items.is_some_and(|items| items.contains(expected))
    };
    for list_name in WATCHED_LISTS {
        wait_for(list_name, || latest_response_contains(list_name, "n1"));
    }
    // A lone node does not broadcast its tags, so these updates complete immediately.
    let client = agent.connect();
    for build_number in 1..=CHANGE_COUNT {
        client
            .set_tag("build", format!("b{build_number}."))
            .wait()
            .unwrap();
    }
    for list_name in ["members", "targets"] {
        let last_build = format!("b{CHANGE_COUNT}.");
        wait_for(&format!("{last_build} is in {list_name}"), || {
            latest_response_contains(list_name, &last_build)
        });
    }
    let _peer = Agent::join(AgentKind::Serfling, &agent, "n2");
    for list_name in WATCHED_LISTS {
        wait_for(&format!("n2 is in {list_name}"), || {
            latest_response_contains(list_name, "n2")
        });
    }
    for list_name in WATCHED_LISTS {
        let responses = read_watch_responses(&output_path, list_name);
        let mut consecutive_responses = responses.windows(2);
        let has_new_index = |pair: &[Value]| pair[0]["index"] != pair[1]["index"];
        assert!(
            consecutive_responses.all(has_new_index),
            "{list_name}: a response without a change"
        );
        // The bound is loose, because on a busy machine members may fail and recover in the
        // meantime.
        let response_count = responses.len();
        assert!(
            response_count < 3 * CHANGE_COUNT,
            "{list_name}: {response_count} responses"
        );
    }
}

/// An nginx configuration that needs no root and runs in a single process, so that the test can
/// kill it. `PORT` and `SNIPPET` are placeholders for the listening port and the documented
/// snippet.
const NGINX_CONFIG: &str = r#"
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    server {
        listen 127.0.0.1:PORT;
        SNIPPET
    }
}
"#;

/// curl arguments for the headers that a browser sends from the status page behind a proxy.
/// Browsers omit `Sec-Fetch-Site` over plain HTTP.
const BROWSER_HEADERS: [&str; 4] = [
    "-HHost: ops.example.com",
    "-HOrigin: http://ops.example.com",
    "-HUser-Agent: Mozilla/5.0",
    "-HAccept-Language: en",
];

/// The status page works with the documented configurations, with or without an auth token.
#[test]
#[ignore = "needs nginx"]
fn status_page_works_behind_nginx() {
    for auth_token in [None, Some("agent's")] {
        assert_page_works_behind_nginx(auth_token);
    }
}

/// Starts an agent and nginx as `docs/http.md` describes, and makes the status page's requests
/// through the proxy.
fn assert_page_works_behind_nginx(auth_token: Option<&str>) {
    let agent_port = reserve_port();
    let proxy_port = reserve_port();
    let (_, section) = HTTP_DOC.split_once("## Reverse proxies").unwrap();
    let mut config: Value = serde_json::from_str(code_block_after(section, "```json\n")).unwrap();
    config["http_addr"] = json!(format!("127.0.0.1:{agent_port}"));
    if let Some(auth_token) = auth_token {
        config["rpc_auth"] = json!(auth_token);
    }
    let agent = Agent::start_with_config(AgentKind::Serfling, &[], Some(&config.to_string()));

    let dir = tempfile::tempdir().unwrap();
    let password_file = dir.path().join("operators");
    std::fs::write(&password_file, "ann:{PLAIN}proxy's\n").unwrap();
    let snippet = code_block_after(HTTP_DOC, "```nginx\n")
        .replace("/etc/nginx/operators", &password_file.display().to_string())
        .replace("127.0.0.1:7374", &format!("127.0.0.1:{agent_port}"));
    let nginx_config = NGINX_CONFIG.replace("PORT", &proxy_port.to_string());
    let nginx_config = nginx_config.replace("SNIPPET", &snippet);
    std::fs::write(dir.path().join("nginx.conf"), nginx_config).unwrap();
    let mut nginx = prerequisites::command(&["nginx", "-e", "stderr", "-c", "nginx.conf", "-p"]);
    let _nginx = ChildGuard(nginx.arg(dir.path()).spawn().unwrap());
    wait_for("nginx", || {
        TcpStream::connect(("127.0.0.1", proxy_port)).is_ok()
    });

    // Returns the status code and the body.
    let request_via_proxy = |path: &str, extra_args: &[&str]| {
        let mut curl =
            prerequisites::command(&["curl", "--silent", "--write-out", "\n%{http_code}"]);
        curl.args(BROWSER_HEADERS).args(extra_args);
        let curl = curl.arg(format!("http://127.0.0.1:{proxy_port}/serf/{path}"));
        let stdout = String::from_utf8(curl.output().unwrap().stdout).unwrap();
        let (body, status) = stdout.rsplit_once('\n').unwrap();
        (status.to_owned(), body.to_owned())
    };
    assert_eq!(
        request_via_proxy("ui/", &[]).0,
        "401",
        "the proxy asks for a password"
    );
    let user_flag = "-uann:proxy's";
    let (status, page) = request_via_proxy("", &[user_flag, "-L"]);
    assert!(status == "200" && page.contains("<title>serfling</title>"));
    let token_header = auth_token.map(|auth_token| format!("-HX-Consul-Token: {auth_token}"));
    let mut credentials = vec![user_flag];
    if let Some(token_header) = &token_header {
        credentials.push(token_header);
    }
    let event_args = [&*credentials, &["-XPUT", "-d1.4.2"]].concat();
    let (status, body) = request_via_proxy("v1/event/fire/deploy", &event_args);
    assert_eq!(status, "200", "{body}");
    wait_for("the event is logged", || {
        agent.log().contains("user-event: deploy")
    });
    for (path, expected) in [
        ("v1/agent/self", "\"n1\""),
        ("v1/agent/members", "\"n1\""),
        ("v1/event/stream?replay&once", "\"1.4.2\""),
    ] {
        let (status, body) = request_via_proxy(path, &credentials);
        assert!(status == "200" && body.contains(expected), "{path}: {body}");
        if auth_token.is_some() {
            // A missing auth token must give 403. Browsers would attribute a 401 to the proxy and
            // discard its password.
            assert_eq!(request_via_proxy(path, &[user_flag]).0, "403", "{path}");
        }
    }
}

/// A shell script that simulates three hosts, `db1` to `db3`, with a private network and `/etc`.
/// The agent on `db1` is the name server for all of them.
const HOST_SETUP_SCRIPT: &str = "
mkdir etc
echo nameserver 127.0.0.1 >etc/resolv.conf
echo hosts: files dns >etc/nsswitch.conf
echo 127.0.0.1 localhost >etc/hosts
echo root:x:0:0::/:/bin/sh >etc/passwd
mount --bind etc /etc
start() {
    ip address add 10.0.0.$1/32 dev lo
    name=$1
    shift
    serfling agent -node=db$name -bind=10.0.0.$name -tag=role=db -tag=port_etcd-server-ssl=2380 -tag=port_etcd-client=2379 \
        -retry-join=10.0.0.1 -retry-interval=1s \"$@\" >/dev/null &
}
start 1 -dns-addr=127.0.0.1:53 -http-addr=127.0.0.1
start 2 -rpc-addr=10.0.0.2:7373
start 3 -rpc-addr=10.0.0.3:7373
serfling members -wait=3 -timeout=60s
";

/// Runs `script` on the simulated hosts, after checking that the required binaries are installed.
/// Background processes are killed afterwards.
fn run_on_simulated_hosts(test_name: &str, binaries: &[&str], script: &str) {
    for binary in binaries {
        prerequisites::find_binary(binary);
    }
    run_in_mount_namespace(&format!("third_party::{test_name}"), || {
        let namespace = Namespace::new();
        let dir = tempdir_in_memory();
        let full_script = format!("{HOST_SETUP_SCRIPT}\n{script}\ntouch done\nwait");
        let mut command = namespace.command(&["dash", "-ec", &full_script]);
        command.env("PATH", search_path());
        command.current_dir(dir.path());
        let mut shell = ProcessGroupGuard(command.process_group(0).spawn().unwrap());
        wait_for("the script is done", || {
            let exit_status = shell.0.try_wait().unwrap();
            assert_eq!(exit_status, None, "the script has failed");
            dir.path().join("done").exists()
        });
    });
}

#[test]
#[ignore = "needs etcd"]
fn etcd_discovers_peers_through_dns() {
    let (_, section) = DNS_DOC.split_once("\n## Use with etcd\n").unwrap();
    let snippet = code_block_after(section, "```sh\n");
    let snippet = snippet.replace("-wait=3", "-wait=3 -timeout=1s");
    let start_command = |host_number: u32| {
        let snippet = snippet.replace("db1", &format!("db{host_number}"));
        let snippet = snippet.replace("10.0.0.1:", &format!("10.0.0.{host_number}:"));
        // Like a terminal, the subshell continues after a failed command.
        format!("(\nset +e\n{snippet}) 2>>errors &\n")
    };
    let start_commands: String = (1..=3).map(start_command).collect();
    // The agent of db3 returns only after a wait for it has timed out.
    let leave_script = "
        serfling leave -rpc-addr=10.0.0.3:7373
        wait $!
        ip address del 10.0.0.3/32 dev lo
        serfling members -status=left -wait=1 -timeout=60s
    ";
    let return_script = "
        until grep -qs '^Only 2 of 3' errors; do sleep 0.1; done
        start 3 -rpc-addr=10.0.0.3:7373
    ";
    let health_check_script = "
        for number in 1 2 3; do
            until curl --silent http://10.0.0.$number:2379/health | grep true; do sleep 0.1; done
        done
        curl --silent --data {} http://10.0.0.1:2379/v3/cluster/member/list >members
        for number in 1 2 3; do grep https://db$number.node members; done";
    let script = format!("{leave_script}{start_commands}{return_script}{health_check_script}");
    run_on_simulated_hosts(
        "etcd_discovers_peers_through_dns",
        &["etcd", "curl"],
        &script,
    );
}

#[test]
#[ignore = "needs busybox"]
fn busybox_resolves_member_and_sends_event() {
    let (_, wget_args) = HTTP_DOC.split_once("`wget -").unwrap();
    let (wget_args, _) = wget_args.split_once('`').unwrap();
    let script = format!(
        "busybox nslookup db2.node.serf >found
        grep 10.0.0.2 found
        agent=http://127.0.0.1:7374
        busybox wget -{wget_args}
        busybox wget -qO- \"$agent/v1/event/stream?replay&once\" >events
        grep 1.4.2 events"
    );
    let test_name = "busybox_resolves_member_and_sends_event";
    run_on_simulated_hosts(test_name, &["busybox"], &script);
}
