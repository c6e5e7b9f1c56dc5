//! Interoperability with software that knows nothing about Serf, configured as its users would: a Consul client, nginx, etcd's
//! DNS discovery, and BusyBox.

use std::fs::File;
use std::net::TcpStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Stdio;

use serde_json::{Value, json};

use crate::common::agent::{Agent, Kind, free_port, path};
use crate::common::mounts::with_own_mounts;
use crate::common::namespace::Namespace;
use crate::common::{Group, Killed, needs, tempdir_in_memory, wait_for};
use crate::python_clients::python_command;

const DNS: &str = include_str!("../../docs/dns.md");
const HTTP: &str = include_str!("../../docs/http.md");

/// The rest of the first code block that starts with `beginning`.
fn block(page: &'static str, beginning: &str) -> &'static str {
    let (_, block) = page.split_once(beginning).expect("the page has it");
    block.split("```").next().unwrap_or_default()
}

/// The responses that `consul_watches.py` has received for a list.
fn watched(lines: &Path, list: &str) -> Vec<Value> {
    let text = std::fs::read_to_string(lines).unwrap();
    // The last line may be incomplete.
    let lines = text
        .split_inclusive('\n')
        .filter(|line| line.ends_with('\n'));
    let answers = lines.map(|line| serde_json::from_str::<Value>(line).unwrap());
    answers.filter(|answer| answer["list"] == list).collect()
}

/// A blocking query returns promptly on every change, even if changes occur faster than the client polls, and blocks otherwise.
#[test]
#[ignore = "needs Python client libraries"]
fn py_consul_watches_lists() {
    const LISTS: [&str; 3] = ["members", "coordinates", "targets"];
    const CHANGES: usize = 30;
    let port = free_port();
    let address = format!("-http-addr=127.0.0.1:{port}");
    let agent = Agent::start(Kind::Serfling, &[&address]);
    let lines = agent.folder().join("answers");
    let mut command = python_command("consul_watches.py", &[&port.to_string()]);
    command.stdout(File::create(&lines).unwrap());
    let _watches = Killed(command.spawn().unwrap());
    let last_says = |list: &str, text: &str| {
        let answers = watched(&lines, list);
        let last = answers.last().map(|answer| answer["items"].to_string());
        last.is_some_and(|items| items.contains(text))
    };
    for list in LISTS {
        wait_for(list, || last_says(list, "n1"));
    }
    // A lone node does not broadcast its tags, so these updates complete immediately.
    let mut client = agent.connect();
    for number in 1..=CHANGES {
        client
            .update_tags(&[("build", &format!("b{number}."))], &[])
            .unwrap();
    }
    for list in ["members", "targets"] {
        let last = format!("b{CHANGES}.");
        wait_for(&format!("{last} is in {list}"), || last_says(list, &last));
    }
    let _second = Agent::join(Kind::Serfling, &agent, "n2");
    for list in LISTS {
        wait_for(&format!("n2 is in {list}"), || last_says(list, "n2"));
    }
    for list in LISTS {
        let answers = watched(&lines, list);
        let mut pairs = answers.windows(2);
        let is_new = |pair: &[Value]| pair[0]["index"] != pair[1]["index"];
        assert!(pairs.all(is_new), "{list}: an answer without a change");
        // On a busy machine, members may fail and recover in the meantime.
        let count = answers.len();
        assert!(count < 3 * CHANGES, "{list}: {count} answers");
    }
}

/// An nginx configuration that needs no root and runs in a single process, so that the test can kill it.
const NGINX: &str = r#"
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
        RECIPE
    }
}
"#;

/// Headers that a browser sends from the status page behind a proxy. It omits `Sec-Fetch-Site` over plain HTTP.
const BROWSER: [&str; 4] = [
    "-HHost: ops.example.com",
    "-HOrigin: http://ops.example.com",
    "-HUser-Agent: Mozilla/5.0",
    "-HAccept-Language: en",
];

/// The status page works with the documented configurations, with or without an auth token.
#[test]
#[ignore = "needs nginx"]
fn status_page_works_behind_nginx() {
    for key in [None, Some("agent's")] {
        page_works_behind_nginx(key);
    }
}

fn page_works_behind_nginx(key: Option<&str>) {
    let (agent_port, port) = (free_port(), free_port());
    let mut config: Value = serde_json::from_str(block(HTTP, "```json\n")).unwrap();
    config["http_addr"] = json!(format!("127.0.0.1:{agent_port}"));
    if let Some(key) = key {
        config["rpc_auth"] = json!(key);
    }
    let agent = Agent::start_with(Kind::Serfling, &[], Some(&config.to_string()));

    let folder = tempfile::tempdir().unwrap();
    let passwords = folder.path().join("operators");
    std::fs::write(&passwords, "ann:{PLAIN}proxy's\n").unwrap();
    let recipe = block(HTTP, "```nginx\n")
        .replace("/etc/nginx/operators", &passwords.display().to_string())
        .replace("127.0.0.1:7374", &format!("127.0.0.1:{agent_port}"));
    let text = NGINX.replace("PORT", &port.to_string());
    let text = text.replace("RECIPE", &recipe);
    std::fs::write(folder.path().join("nginx.conf"), text).unwrap();
    let mut nginx = needs::command(&["nginx", "-e", "stderr", "-c", "nginx.conf", "-p"]);
    let _nginx = Killed(nginx.arg(folder.path()).spawn().unwrap());
    wait_for("nginx", || TcpStream::connect(("127.0.0.1", port)).is_ok());

    let ask = |path: &str, more: &[&str]| {
        let mut curl = needs::command(&["curl", "--silent", "--write-out", "\n%{http_code}"]);
        curl.args(BROWSER).args(more);
        let output = curl.arg(format!("http://127.0.0.1:{port}/serf/{path}"));
        let said = String::from_utf8(output.output().unwrap().stdout).unwrap();
        let (body, status) = said.rsplit_once('\n').unwrap();
        (status.to_owned(), body.to_owned())
    };
    assert_eq!(ask("ui/", &[]).0, "401", "the proxy asks for a password");
    let user = "-uann:proxy's";
    let (status, page) = ask("", &[user, "-L"]);
    assert!(status == "200" && page.contains("<title>serfling</title>"));
    let token = key.map(|key| format!("-HX-Consul-Token: {key}"));
    let permitted: Vec<&str> = [user].into_iter().chain(token.as_deref()).collect();
    let fired = [&*permitted, &["-XPUT", "-d1.4.2"]].concat();
    let (status, body) = ask("v1/event/fire/deploy", &fired);
    assert_eq!(status, "200", "{body}");
    wait_for("the event is logged", || {
        agent.log().contains("user-event: deploy")
    });
    for (path, expected) in [
        ("v1/agent/self", "\"n1\""),
        ("v1/agent/members", "\"n1\""),
        ("v1/event/stream?replay&once", "\"1.4.2\""),
    ] {
        let (status, body) = ask(path, &permitted);
        assert!(status == "200" && body.contains(expected), "{path}: {body}");
        if key.is_some() {
            // Browsers would attribute a 401 to the proxy and forget its password.
            assert_eq!(ask(path, &[user]).0, "403", "{path}");
        }
    }
}

/// Simulates three machines with a private network and `/etc`. `db1` is the name server for all of them.
const MACHINES: &str = "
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

/// Runs a script on the simulated machines, after checking that `programs` are installed. Background processes are killed
/// afterwards.
fn on_machines(test: &str, programs: &[&str], script: &str) {
    for program in programs {
        needs::program(program);
    }
    with_own_mounts(&format!("other_programs::{test}"), || {
        let (namespace, folder) = (Namespace::new(), tempdir_in_memory());
        let text = format!("{MACHINES}\n{script}\ntouch done\nwait");
        let mut command = namespace.command(&["dash", "-ec", &text]);
        command.env("PATH", path()).env_remove("SERF_RPC_ADDR");
        command.current_dir(folder.path()).stdin(Stdio::null());
        let mut running = Group(command.process_group(0).spawn().unwrap());
        wait_for("the script is done", || {
            let ended = running.0.try_wait().unwrap();
            assert_eq!(ended, None, "the script has failed");
            folder.path().join("done").exists()
        });
    });
}

#[test]
#[ignore = "needs etcd"]
fn etcd_finds_its_members() {
    let (_, recipe) = DNS.split_once("\n## Use with etcd\n").unwrap();
    let recipe = block(recipe, "```sh\n");
    let start = |number: u32| {
        let recipe = recipe.replace("db1", &format!("db{number}"));
        let recipe = recipe.replace("10.0.0.1:", &format!("10.0.0.{number}:"));
        format!("(\n{recipe}) &\n")
    };
    let all: String = (1..=3).map(start).collect();
    let checks = "
        for number in 1 2 3; do
            until curl --silent http://10.0.0.$number:2379/health | grep true; do sleep 0.1; done
        done
        curl --silent --data {} http://10.0.0.1:2379/v3/cluster/member/list >members
        for number in 1 2 3; do grep https://db$number.node members; done";
    let script = format!("{all}{checks}");
    on_machines("etcd_finds_its_members", &["etcd", "curl"], &script);
}

#[test]
#[ignore = "needs busybox"]
fn busybox_finds_a_member_and_sends_an_event() {
    let (_, wget) = HTTP.split_once("`wget -").unwrap();
    let (wget, _) = wget.split_once('`').unwrap();
    let script = format!(
        "busybox nslookup db2.node.serf >found
        grep 10.0.0.2 found
        agent=http://127.0.0.1:7374
        busybox wget -{wget}
        busybox wget -qO- \"$agent/v1/event/stream?replay&once\" >events
        grep 1.4.2 events"
    );
    let test = "busybox_finds_a_member_and_sends_an_event";
    on_machines(test, &["busybox"], &script);
}
