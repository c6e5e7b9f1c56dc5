//! Service discovery over DNS and HTTP, tested with real clients.

use std::net::TcpListener;
use std::process::{Command, Stdio};

use crate::common::agent::{Agent, Kind, free_port};
use crate::common::namespace::{AgentInside, Namespace};
use crate::common::{Killed, needs, wait_for};

/// Runs a tool from Debian's bind9-dnsutils and returns its output.
fn run(program: &str, arguments: &str) -> String {
    let mut command = Command::new(needs::program(program));
    let output = command.args(arguments.split(' ')).output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The records that dig prints, sorted.
fn dig(port: u16, arguments: &str) -> Vec<String> {
    let said = run("dig", &format!("-p {port} +short {arguments}"));
    let mut lines: Vec<String> = said.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

#[test]
#[ignore = "needs serf"]
fn dns_resolves_members_until_they_fail() {
    let port = free_port();
    let address = format!("-dns-addr=127.0.0.1:{port}");
    let tags = ["-tag=role=web", "-tag=port=80", "-profile=local"];
    let agent = Agent::start(Kind::Serfling, &[&tags[..], &[&*address]].concat());
    let mut other = Agent::join_with(Kind::Reference, &agent, "web2", &tags);
    wait_for("it joins", || agent.log().contains("EventMemberJoin: web2"));
    let both = ["1 1 80 n1.node.serf.", "1 1 80 web2.node.serf."];
    for over in ["+notcp", "+tcp", "+noedns"] {
        let found = dig(port, &format!("@127.0.0.1 {over} web.role.tag.serf SRV"));
        assert_eq!(found, both, "{over}");
    }
    assert_eq!(dig(port, "@127.0.0.1 WEB2.node.serf"), ["127.0.0.1"]);
    let python = format!(
        "import dns.resolver as d; r = d.Resolver(configure=False); r.nameservers, r.port = ['127.0.0.1'], {port}; \
         print(*sorted(str(a.target) for a in r.resolve('web.role.tag.serf', 'SRV')))"
    );
    let found = Command::new(needs::program("python-clients"))
        .args(["-c", &python])
        .output()
        .unwrap();
    assert_eq!(
        String::from_utf8_lossy(&found.stdout),
        "n1.node.serf. web2.node.serf.\n"
    );
    let host = run("host", &format!("-p {port} web2.node.serf 127.0.0.1"));
    assert!(
        host.contains("web2.node.serf has address 127.0.0.1"),
        "{host}"
    );

    // The record must be gone at the first lookup after the agent detects the failure.
    other.child.kill().unwrap();
    wait_for("it fails", || {
        agent.log().contains("EventMemberFailed: web2")
    });
    let answer = run("dig", &format!("-p {port} @127.0.0.1 web2.node.serf"));
    assert!(answer.contains("status: NXDOMAIN"), "{answer}");
    assert_eq!(dig(port, "@127.0.0.1 web.role.tag.serf SRV"), both[..1]);
}

#[test]
#[ignore = "needs dig"]
fn dns_wildcard_bind_is_dual_stack_and_warns() {
    let port = free_port();
    let address = format!("-dns-addr=0.0.0.0:{port}");
    let agent = Agent::start(Kind::Serfling, &[&*address, "-dns-domain=home.arpa"]);
    assert!(
        agent.log().contains("anyone who can connect can read"),
        "{}",
        agent.log()
    );
    let has_v6 = TcpListener::bind("[::1]:0").is_ok();
    for server in ["127.0.0.1", "::1"].iter().take(1 + usize::from(has_v6)) {
        for over in ["+notcp", "+tcp"] {
            let found = dig(port, &format!("@{server} {over} n1.node.home.arpa"));
            assert_eq!(found, ["127.0.0.1"], "{server} {over}");
        }
    }
}

/// A Python script that prints the page at a URL.
const GET: &str =
    "import sys, urllib.request as u; print(u.urlopen(sys.argv[1], timeout=5).read().decode())";

/// The configurations are taken from the documentation.
#[test]
#[ignore = "needs namespaces"]
fn haproxy_and_prometheus_find_members() {
    let namespace = Namespace::new();
    namespace.add_interface("lan");
    let folder = tempfile::tempdir().unwrap();
    let member = |number: u8, more: &str| {
        namespace.ip(&format!("address add 10.7.0.{number}/24 dev lan"));
        let flags = format!(
            "-node=web{number} -bind=10.7.0.{number} -metrics-addr=10.7.0.{number} -tag=role=web -tag=port=9946 \
             -profile=local {more}"
        );
        let flags: Vec<&str> = flags.split_whitespace().collect();
        let mut agent = AgentInside::start(&namespace, Kind::Serfling, &flags);
        assert!(agent.serves(), "{}", agent.log());
        agent
    };
    let one = member(1, "-dns-addr=127.0.0.1 -http-addr=127.0.0.1");
    let _two = member(
        2,
        "-retry-join=10.7.0.1 -retry-interval=1s -rpc-addr=127.0.0.1:7474",
    );
    one.wait_log("EventMemberJoin: web2");

    let start = |docs: &str, language: &str, words: &[&str]| {
        let (_, recipe) = docs.split_once(&format!("```{language}\n")).unwrap();
        std::fs::write(
            folder.path().join(language),
            recipe.split("```").next().unwrap(),
        )
        .unwrap();
        let log = std::fs::File::create(folder.path().join("log")).unwrap();
        let mut command = namespace.command(words);
        command.current_dir(folder.path()).stdin(Stdio::null());
        command.stdout(log.try_clone().unwrap()).stderr(log);
        Killed(command.spawn().unwrap())
    };
    let get = |url: &str| {
        let page = namespace
            .command(&["python3", "-c", GET, url])
            .output()
            .unwrap();
        String::from_utf8_lossy(&page.stdout).into_owned()
    };
    let haproxy = ["haproxy", "-db", "-f", "haproxy"];
    let _haproxy = start(include_str!("../../docs/dns.md"), "haproxy", &haproxy);
    wait_for("haproxy passes a request on", || {
        get("http://127.0.0.1:8080/metrics").contains("serfling_members")
    });
    let prometheus = [
        "prometheus",
        "--config.file=yaml",
        "--web.listen-address=127.0.0.1:9090",
    ];
    let _prometheus = start(include_str!("../../docs/http.md"), "yaml", &prometheus);
    wait_for("Prometheus knows both", || {
        let targets = get("http://127.0.0.1:9090/api/v1/targets");
        let knows = |number| targets.contains(&format!("http://10.7.0.{number}:9946/metrics"));
        knows(1) && knows(2) && targets.contains(r#""instance":"web2""#)
    });
}
