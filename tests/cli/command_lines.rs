//! Command line parsing: accepted and rejected arguments, and the resulting error messages.

use std::io::{Read, Write};
use std::os::unix::fs::symlink;
use std::process::{Command, Output, Stdio};

use crate::common::agent::{Agent, Kind, free_port};
use crate::common::cli::{outcome, run};
use crate::common::wait_for;
use rustix::process::Signal;

/// The error lines of a command that must fail.
fn complaint(port: u16, arguments: &[&str]) -> Vec<String> {
    let output = run(Kind::Serfling, port, arguments);
    assert!(
        !output.status.success() && output.stdout.is_empty(),
        "{output:?}"
    );
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    said.lines().map(str::to_owned).collect()
}

#[test]
fn invalid_argument_is_reported_before_connecting() {
    // Nothing listens on port 1, so a command that tried to connect would report a different error.
    for (line, last) in [
        (
            &["members", "-nam=x"][..],
            "flag provided but not defined: -nam; did you mean -name?",
        ),
        (
            &["members", "-rpc=x"],
            "flag provided but not defined: -rpc; did you mean -rpc-addr or -rpc-auth?",
        ),
        (
            &["members", "--xyz"],
            "flag provided but not defined: -xyz; see `serfling members -h`",
        ),
        (
            &["members", "-name"],
            "flag needs an argument: use -name=REGEXP",
        ),
        (
            &["members", "-format=xml"],
            "Encoding error: Invalid output format \"xml\": use -format=text or -format=json",
        ),
        (
            &["members", "-tag", "x"],
            "Error: Invalid tag: 'x': expected KEY=VALUE",
        ),
        (
            &["info", "-format="],
            "Encoding error: Invalid output format \"\": use -format=text or -format=json",
        ),
        (
            &["query", "-format=xml", "a"],
            "Invalid format: xml: use -format=text or -format=json",
        ),
        (
            &["query", "-timeout=5", "a"],
            "invalid value for flag -timeout: invalid duration \"5\"; use a number with a unit, such as 500ms, 30s or 1h30m",
        ),
        (
            &["query", "-relay-factor=256", "a"],
            "Relay factor must be between 0 and 255; it is 256",
        ),
        (
            &["tags", "-set", "x"],
            "Error: Invalid tag: 'x': expected KEY=VALUE",
        ),
        (
            &["tags"],
            "At least one of -set=KEY=VALUE and -delete=KEY must be given.",
        ),
        (
            &["keys", "-list=perhaps"],
            "invalid boolean value \"perhaps\" for -list: use -list=true or -list=false",
        ),
        (&["event"], "An event name must be specified."),
        (&["join"], "At least one address to join must be specified."),
        (
            &["rtt", "a", "b", "c"],
            "One or two node names must be specified",
        ),
        (
            &["agent", "-nod=x"],
            "flag provided but not defined: -nod; did you mean -node?",
        ),
        (
            &["membrs"],
            "Unknown command: membrs; did you mean members?",
        ),
        (
            &["help", "mon"],
            "Unknown command: mon; did you mean monitor?",
        ),
        (
            &["nothing-like-it"],
            "Unknown command: nothing-like-it; run `serfling help` for a list of commands",
        ),
        (
            &["members", "-rpc-addr="],
            "Error connecting to Serf agent: invalid -rpc-addr or SERF_RPC_ADDR: the address is empty",
        ),
        (
            &["members", "-rpc-addr=http://a:7373"],
            "Error connecting to Serf agent: invalid -rpc-addr or SERF_RPC_ADDR: \"http://a:7373\" is a URL, not an address; \
             use host:port without a scheme or path",
        ),
        (
            &["agent", "-bind-addr=x"],
            "flag provided but not defined: -bind-addr; did you mean -bind?",
        ),
    ] {
        let said = complaint(1, line);
        assert_eq!(
            said.last().map(String::as_str),
            Some(last),
            "{line:?}: {said:?}"
        );
        assert!(said.len() <= 2, "{line:?}: no screen of help: {said:?}");
    }
}

#[test]
fn separate_value_after_boolean_flag_is_rejected() {
    let agent = Agent::start(Kind::Serfling, &["-log-level=debug"]);
    for line in [
        &["event", "-coalesce", "false", "deploy"][..],
        &["event", "--coalesce", "False", "deploy"],
        &["event", "-coalesce", "true"],
        &["force-leave", "-prune", "false"],
        &["query", "-no-ack", "true", "uptime"],
        &["members", "-detailed", "false"],
        &["keys", "-list", "false"],
    ] {
        let said = complaint(agent.rpc_port, line);
        let flag = line[1].trim_start_matches('-');
        let right = format!("use -{flag}={}", line[2].to_lowercase());
        assert!(said.last().unwrap().contains(&right), "{line:?}: {said:?}");
    }
    let sent = run(
        Kind::Serfling,
        agent.rpc_port,
        &["event", "-coalesce", "--", "false"],
    );
    let text = "Event 'false' dispatched! Coalescing enabled: true\n";
    assert_eq!(outcome(&sent), (text.to_owned(), Some(0)));
    // Only the last of these command lines sent an event.
    let event = "Requesting user event send";
    wait_for("the event is logged", || agent.log().contains(event));
    assert_eq!(agent.log().matches(event).count(), 1);
    assert_eq!(agent.log().matches("Requesting query").count(), 0);
}

#[test]
fn help_lists_all_flags_and_an_example() {
    let page = |arguments: &[&str]| {
        let (text, status) = outcome(&run(Kind::Serfling, 1, arguments));
        assert_eq!(status, Some(0), "{arguments:?}");
        text
    };
    let overview = page(&["help"]);
    for same in [&["-h"][..], &["--help"], &["-help"]] {
        assert_eq!(page(same), overview);
    }
    for command in serfling::cli::commands() {
        let name = command.name;
        assert!(overview.contains(&format!("\n    {name} ")), "{name}");
        let help = page(&["help", name]);
        assert!(
            help.starts_with(&format!("Usage: serfling {name}")),
            "{help}"
        );
        assert!(
            help.contains(&format!("Examples:\n\n  serfling {name}")),
            "{help}"
        );
        for flag in command.all_flags() {
            assert!(
                help.contains(&format!("\n  {}", flag.syntax())),
                "{name} -{}",
                flag.name
            );
            assert!(
                !help.contains(&format!("--{}", flag.name)),
                "{name} -{}",
                flag.name
            );
        }
        for same in [
            &[name, "-h"][..],
            &[name, "-help"],
            &[name, "--help"],
            &[name, "x", "-h"],
            &["-h", name],
        ] {
            assert_eq!(page(same), help, "{same:?}");
        }
    }
    assert!(page(&["help", "event"]).contains("\n  -coalesce=false "));
}

/// A command's standard output followed by its standard error.
fn said(output: &Output) -> String {
    [&output.stdout[..], &output.stderr]
        .iter()
        .map(|bytes| String::from_utf8_lossy(bytes))
        .collect()
}

#[test]
fn agent_warns_about_ignored_arguments() {
    let warning = "`agent` takes no arguments; ignored \"\" \"-node=other\" \"/dev/null\"; flags must come before arguments";
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let file = |name: &str| std::fs::File::create(path(name)).unwrap();
    let mut agent = Command::new(Kind::Serfling.program())
        .args([
            "agent",
            "-node=n1",
            "-bind=127.0.0.1:0",
            "-rpc-addr=127.0.0.1:0",
        ])
        .args(["", "-node=other", "/dev/null"])
        .stdin(Stdio::null())
        .stdout(file("log"))
        .stderr(file("errors"))
        .spawn()
        .unwrap();
    wait_for("the warning", || {
        let said = std::fs::read_to_string(path("log")).unwrap();
        said.contains(&format!(" [WARN] agent: {warning}\n"))
    });
    assert_eq!(std::fs::read_to_string(path("errors")).unwrap(), "");
    let pid = rustix::process::Pid::from_raw(i32::try_from(agent.id()).unwrap()).unwrap();
    rustix::process::kill_process(pid, Signal::TERM).unwrap();
    agent.wait().unwrap();
}

#[test]
fn flag_after_argument_causes_a_warning() {
    let agent = Agent::start(Kind::Serfling, &[]);
    let output = run(
        Kind::Serfling,
        agent.rpc_port,
        &["event", "deploy", "-coalesce=false"],
    );
    assert_eq!(output.status.code(), Some(0));
    let warning = "Warning: \"-coalesce=false\" is treated as an argument, because flags must come before arguments\n";
    assert_eq!(String::from_utf8_lossy(&output.stderr), warning);
}

#[test]
#[ignore = "needs serf"]
fn likely_mistakes_are_rejected_or_warned_about() {
    let agent = Agent::start(Kind::Serfling, &[]);
    for (line, last) in [
        (
            &["leave", "n6"][..],
            "`leave` does not accept the argument \"n6\": it stops the agent that you are connected to. To remove a failed member, use `serfling force-leave \
             NODE`",
        ),
        (
            &["tags", "-set=a=b", "c=d"],
            "`tags` does not accept the argument \"c=d\": use -set=KEY=VALUE for each tag",
        ),
        (
            &["keys", "-install=AAAAAAAAAAAAAAAAAAAAAA==", "AAAA"],
            "`keys` does not accept the argument \"AAAA\": pass each key with a flag, as in -install=KEY",
        ),
        (
            &["members", "web", "-wait=3"],
            "`members` does not accept the argument \"-wait=3\": flags must come before arguments",
        ),
    ] {
        let said = complaint(agent.rpc_port, line);
        assert_eq!(said.last().map(String::as_str), Some(last), "{line:?}");
    }
    // Standard output and exit code match Serf's, with an extra warning on standard error.
    for (line, printed, part) in [
        (&["force-leave", "nope"][..], "", "no member named \"nope\""),
        (
            &["force-leave", "-prune", "nope"],
            "",
            "no member named \"nope\"",
        ),
        (
            &["members", "-status=down"],
            "\n",
            "no member has the status \"down\"; valid statuses are alive, leaving, left, failed",
        ),
        (&["members", "-name=x", ""], "\n", "ignored \"\""),
    ] {
        let [theirs, ours] = Kind::BOTH.map(|kind| run(kind, agent.rpc_port, line));
        assert_eq!(outcome(&ours), outcome(&theirs), "{line:?}");
        assert_eq!(outcome(&ours), (printed.to_owned(), Some(0)), "{line:?}");
        let said = String::from_utf8_lossy(&ours.stderr).into_owned();
        assert!(
            said.starts_with("Warning: ") && said.contains(part),
            "{said}"
        );
    }
    // These fail because the requested action did not happen.
    let other = Agent::join(Kind::Serfling, &agent, "n2");
    for (line, text) in [
        (
            &["query", "-timeout=200ms", "-node=nobody", "x"][..],
            "Error: no member is named nobody",
        ),
        (
            &["status"],
            "Unknown command: status; did you mean members or info?",
        ),
    ] {
        let output = run(Kind::Serfling, agent.rpc_port, line);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && said.starts_with(text),
            "{line:?}: {said}"
        );
    }
    assert_eq!(other.connect().members().unwrap().len(), 2);
    assert!(
        run(Kind::Serfling, agent.rpc_port, &["members", "-status=x|y"])
            .stderr
            .is_empty()
    );
}

#[test]
#[ignore = "needs serf"]
fn binary_invoked_as_serf_uses_that_name() {
    let folder = tempfile::tempdir().unwrap();
    let link = folder.path().join("serf");
    symlink(Kind::Serfling.program(), &link).unwrap();
    let serf = |arguments: &[&str]| {
        let output = Command::new(&link)
            .args(arguments)
            .env("SERF_RPC_ADDR", "127.0.0.1:1")
            .stdin(Stdio::null())
            .output()
            .unwrap();
        (said(&output), output.status.code())
    };
    let protocol = "Agent Protocol: 5 (Understands back to: 2)";
    let version = format!(
        "Serf v0.8.2\n{protocol}\nserfling {}\n",
        env!("CARGO_PKG_VERSION")
    );
    for arguments in [&["version"][..], &["-v"], &["--version"]] {
        assert_eq!(serf(arguments), (version.clone(), Some(0)));
    }
    // The first line starts with the text that scripts look for, and the protocol line matches Serf's.
    let (theirs, _) = outcome(&run(Kind::Reference, 1, &["version"]));
    assert_eq!(theirs.lines().skip(1).collect::<Vec<_>>(), [protocol]);
    let (own, _) = outcome(&run(Kind::Serfling, 1, &["version"]));
    assert_eq!(
        own,
        format!("serfling {}\n{protocol}\n", env!("CARGO_PKG_VERSION"))
    );

    let (help, _) = serf(&["help"]);
    assert!(
        help.starts_with("Usage: serf [--version] [--help] <command>"),
        "{help}"
    );
    let (help, _) = serf(&["event", "-h"]);
    assert!(help.contains("\n  serf event deploy v1.2.3\n"), "{help}");
    assert!(!help.contains("serfling"), "{help}");
    let (wrong, status) = serf(&["members", "-xyz"]);
    assert_eq!(
        wrong.lines().last().unwrap(),
        "flag provided but not defined: -xyz; see `serf members -h`"
    );
    assert_eq!(status, Some(1));
    let (refused, _) = serf(&["members"]);
    assert!(refused.contains("`serf agent`"), "{refused}");
}

#[test]
fn gossip_port_conflict_reports_udp_or_tcp() {
    let port = free_port();
    let address = format!("127.0.0.1:{port}");
    let start = || {
        let bind = format!("-bind={address}");
        let output = run(
            Kind::Serfling,
            1,
            &["agent", "-node=n2", &bind, "-rpc-addr=127.0.0.1:0"],
        );
        said(&output)
    };
    let packets = std::net::UdpSocket::bind(&address).unwrap();
    let told = start();
    assert!(told.contains("is using that UDP port"), "{told}");
    drop(packets);
    let _streams = std::net::TcpListener::bind(&address).unwrap();
    let told = start();
    assert!(told.contains("is using that TCP port"), "{told}");
}

#[test]
fn http_request_to_wrong_port_gets_a_hint() {
    let agent = Agent::start(Kind::Serfling, &[]);
    for port in [agent.rpc_port, agent.gossip_port] {
        let mut stream = std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
        stream
            .write_all(b"GET /ui/ HTTP/1.1\r\nHost: here\r\n\r\n")
            .unwrap();
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer);
        let answer = String::from_utf8_lossy(&answer).into_owned();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        let length = head.split("Content-Length: ").nth(1).unwrap();
        let body = &body[..length.parse().unwrap()];
        assert!(
            head.starts_with("HTTP/1.1 400 ") && body.ends_with("port 7374.\n"),
            "{answer}"
        );
    }
}

#[test]
fn other_protocols_on_the_rpc_port_are_identified() {
    let agent = Agent::start(Kind::Serfling, &[]);
    for (request, logged, response) in [
        (
            &b"PATCH / HTTP/1.1\r\n\r\n"[..],
            "an HTTP request",
            "HTTP/1.1 400 ",
        ),
        (
            br#"{"Command":"handshake"}"#,
            "JSON",
            r#"{"Error":"This port speaks MessagePack"#,
        ),
        (b"\x16\x03\x01\x02\x00\x01", "a TLS handshake", ""),
        (b"members\n", "plain text", ""),
    ] {
        let mut stream = std::net::TcpStream::connect(("127.0.0.1", agent.rpc_port)).unwrap();
        stream.write_all(request).unwrap();
        let mut received = String::new();
        let _ = stream.read_to_string(&mut received);
        assert!(received.starts_with(response), "{logged}: {received}");
        assert_eq!(received.is_empty(), response.is_empty(), "{received}");
        let line = format!("received {logged} on the RPC port");
        wait_for(&line, || agent.log().contains(&line));
    }
    let other = Agent::start(Kind::Serfling, &["-node=n2"]);
    let address = format!("127.0.0.1:{}", agent.rpc_port);
    run(Kind::Serfling, other.rpc_port, &["join", &address]);
    let line = "received gossip on the RPC port";
    wait_for(line, || agent.log().contains(line));
}

#[test]
fn banner_shows_the_version_after_the_lines_that_serf_prints() {
    let agent = Agent::start(Kind::Serfling, &[]);
    let end = format!(
        "Enabled: true\n{:>31}: serfling {}\n",
        "Version",
        env!("CARGO_PKG_VERSION")
    );
    wait_for("the banner", || agent.log().contains(&end));
}

#[test]
#[ignore = "needs serf"]
fn rpc_client_on_wrong_port_gets_a_hint() {
    let ports = [free_port(), free_port(), free_port()];
    let [http, dns, metrics] = ports;
    let addresses = [
        format!("-http-addr=127.0.0.1:{http}"),
        format!("-dns-addr=127.0.0.1:{dns}"),
        format!("-metrics-addr=127.0.0.1:{metrics}"),
    ];
    let agent = Agent::start(Kind::Serfling, &addresses.each_ref().map(String::as_str));
    let here = format!("127.0.0.1:{}", agent.rpc_port);
    for (port, name, rpc) in [
        (http, "HTTP", &*here),
        (dns, "DNS", &*here),
        (metrics, "metrics", &*here),
        (
            agent.gossip_port,
            "gossip",
            "rpc_addr, by default port 7373",
        ),
    ] {
        for kind in Kind::BOTH {
            let output = run(kind, port, &["members"]);
            let said = [output.stdout, output.stderr].concat();
            let said = String::from_utf8_lossy(&said);
            let text = format!(
                "Error connecting to Serf agent: this is the {name} port; RPC is at {rpc}\n"
            );
            assert_eq!(said, text, "{kind:?}");
        }
    }
}

#[test]
fn an_rpc_port_in_use_is_explained() {
    let agent = Agent::start(Kind::Serfling, &[]);
    let address = format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port);
    let bind = format!("-bind=127.0.0.1:{}", free_port());
    let output = run(Kind::Serfling, 1, &["agent", "-node=n2", &bind, &address]);
    assert_eq!(output.status.code(), Some(1));
    assert!(output.stderr.is_empty(), "{output:?}");
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    let lines: Vec<&str> = said.lines().collect();
    let [_, error, hint] = lines[..] else {
        panic!("{said}")
    };
    assert!(
        error.starts_with("==> ") && error.contains(&agent.rpc_port.to_string()),
        "{said}"
    );
    assert!(
        hint.starts_with("Hint: an agent may already be running (try `serfling info`)"),
        "{said}"
    );
    assert!(hint.contains("-rpc-addr"), "{said}");
}
