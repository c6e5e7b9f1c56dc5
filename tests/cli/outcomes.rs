//! `query -outcomes` with real agents, and the protection against misplaced filters.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::{Arc, Weak};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use serfling::client::StreamEvent;
use serfling::gossip::internals::{
    Ack, Claim, Envelope, EnvelopeConfig, Message, PacketScratch, Versions,
};
use serfling::model::MemberStatus;

use crate::common::agent::{Agent, Kind};
use crate::common::cli::{outcome, run};
use crate::common::terminal::Terminal;
use crate::common::{PATIENCE, wait_for};

/// Runs `serfling query -outcomes` against an agent. Returns standard output and the exit status.
fn query(agent: &Agent, arguments: &[&str]) -> (String, Option<i32>) {
    let arguments = [&["query", "-outcomes"], arguments].concat();
    outcome(&run(Kind::Serfling, agent.rpc_port, &arguments))
}

fn sorted_lines(text: &str) -> Vec<&str> {
    let mut lines: Vec<_> = text.lines().filter(|line| !line.is_empty()).collect();
    lines.sort_unstable();
    lines
}

fn handler(script: &str) -> String {
    format!("-event-handler=query:deploy={script}")
}

/// A member that answers probes and ignores everything else. Unlike a suspended agent, it is never declared failed.
struct DeafMember {
    _socket: Arc<UdpSocket>,
}

impl DeafMember {
    fn join(agent: &Agent, name: &str) -> Self {
        let socket = Arc::new(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
        socket
            .set_read_timeout(Some(Duration::from_secs(1)))
            .unwrap();
        let weak = Arc::downgrade(&socket);
        std::thread::spawn(move || Self::answer_probes(&weak));
        let alive = Message::Claim(Claim {
            incarnation: 1,
            node: name.into(),
            addr: Some(Ipv4Addr::LOCALHOST.into()),
            port: socket.local_addr().unwrap().port(),
            meta: b"\xff\x80",
            versions: Some(Versions::CURRENT),
            ..Claim::default()
        });
        let mut client = agent.connect();
        wait_for("the member is listed", || {
            let to = (Ipv4Addr::LOCALHOST, agent.gossip_port);
            socket.send_to(&alive.to_bytes(), to).unwrap();
            client.members().unwrap().iter().any(|it| *it.name == *name)
        });
        Self { _socket: socket }
    }

    fn answer_probes(socket: &Weak<UdpSocket>) {
        let envelope = Envelope::new(EnvelopeConfig::default());
        let (mut buffer, mut scratch) = (vec![0; 65536], PacketScratch::default());
        while let Some(socket) = socket.upgrade() {
            let Ok((length, from)) = socket.recv_from(&mut buffer) else {
                continue;
            };
            for message in envelope
                .open_packet(&buffer[..length], &mut scratch)
                .unwrap()
            {
                if let Ok(Message::Ping(ping)) = Message::decode(message) {
                    let ack = Message::Ack(Ack::new(ping.seq, b""));
                    socket.send_to(&ack.to_bytes(), from).unwrap();
                }
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn six_nodes_show_one_outcome_each() {
    let sender = Agent::start(Kind::Serfling, &[&handler("echo deployed $(cat)")]);
    let join =
        |name, arguments: &[&str]| Agent::join_with(Kind::Serfling, &sender, name, arguments);
    let down = join("n6", &[]);
    down.signal(Signal::KILL);
    let mut client = sender.connect();
    wait_for("n6 is declared failed", || {
        let members = client.members().unwrap();
        members.iter().any(|it| it.status == MemberStatus::Failed)
    });
    let _failing = join("n2", &[&handler("echo No space left >&2; exit 2")]);
    let _without_handler = join("n3", &[]);
    // The handler ends with its agent.
    let _slow = join("n4", &[&handler("while kill -0 $PPID; do sleep 1; done")]);
    let _unreachable = DeafMember::join(&sender, "n5");

    let arguments = ["-timeout=8s", "deploy", "v2"];
    let json_arguments = [&["-format=json"][..], &arguments].concat();
    let (text, status) = query(&sender, &arguments);
    let expected = [
        "Total: 6 nodes, 1 ok, 1 failed, 1 no-handler, 1 timed-out, 1 unreachable, 1 down",
        "n1  ok           deployed v2",
        "n2  failed       exit status 2: No space left",
        "n3  no-handler",
        "n4  timed-out    acknowledged, but no result before the timeout",
        "n5  unreachable  no reply before the timeout",
        "n6  down         the member failed",
    ];
    assert_eq!((sorted_lines(&text), status), (expected.to_vec(), Some(2)));

    let (text, status) = query(&sender, &json_arguments);
    let row = |node, status, code: Option<u8>, reason, output| json!({"Node": node, "Status": status, "ExitCode": code, "Reason": reason, "Output": output, "Truncated": false});
    let timed_out = "acknowledged, but no result before the timeout";
    let rows = json!([
        row("n1", "ok", Some(0), "", "deployed v2\n"),
        row("n2", "failed", Some(2), "exit status 2", "No space left\n"),
        row("n3", "no-handler", None, "", ""),
        row("n4", "timed-out", None, timed_out, ""),
        row("n5", "unreachable", None, "no reply before the timeout", ""),
        row("n6", "down", None, "the member failed", ""),
    ]);
    let json: Value = serde_json::from_str(&text).unwrap();
    assert_eq!((&json["Outcomes"], status), (&rows, Some(2)));
    assert_eq!(json["Responses"], json!({"n1": "deployed v2\n"}));

    // On a terminal, rows and progress appear while the query is still running.
    let endless = ["query", "-outcomes", "-timeout=1h", "deploy", "v2"];
    let mut terminal = Terminal::run(&endless, sender.rpc_port);
    terminal.wait_text(&[
        expected[1],
        expected[2],
        expected[6],
        "4 of 6 nodes finished",
    ]);
}

#[test]
fn success_exits_with_zero_before_the_timeout_whatever_the_output() {
    let sender = Agent::start(Kind::Serfling, &[&handler("true")]);
    let _verbose = Agent::join_with(Kind::Serfling, &sender, "n2", &[&handler("seq 5000")]);
    let (text, status) = query(&sender, &["-timeout=1h", "deploy"]);
    assert_eq!(status, Some(0), "{text}");
    for part in [
        "n1  ok\n",
        "n2  ok           ...",
        " 5000\n",
        "\nTotal: 2 nodes, 2 ok\n",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert_eq!(
        query(&sender, &["-tag=role=wbe", "deploy"]),
        (String::new(), Some(1))
    );
}

#[test]
fn subscribed_client_counts_as_a_handler() {
    let agent = Agent::start(Kind::Serfling, &[]);
    let mut client = agent.connect();
    let stream = client.stream("query:deploy").unwrap();
    std::thread::scope(|scope| {
        let command = scope.spawn(|| query(&agent, &["-timeout=1m", "deploy"]));
        let Some(StreamEvent::Query { id, .. }) = client.next(&stream, Some(PATIENCE)).unwrap()
        else {
            panic!("no query");
        };
        client.respond(id, b"done").unwrap();
        let expected = "n1  ok           done\n\nTotal: 1 node, 1 ok\n";
        assert_eq!(command.join().unwrap(), (expected.to_owned(), Some(0)));
    });
}

#[test]
#[ignore = "needs serf"]
fn serf_agents_run_the_handler_once_and_show_what_can_be_known() {
    let directory = tempfile::tempdir().unwrap();
    let runs = directory.path().join("runs");
    let logged = |script| {
        handler(&format!(
            "echo $SERF_SELF_NAME >> {}; {script}",
            runs.display()
        ))
    };
    let sender = Agent::start(Kind::Serfling, &[]);
    let good = Agent::join_with(Kind::Reference, &sender, "n2", &[&logged("echo deployed")]);
    let bad = Agent::join_with(Kind::Reference, &sender, "n3", &[&logged("exit 2")]);

    // A Serf agent cannot be the sender.
    let rejected = run(
        Kind::Serfling,
        good.rpc_port,
        &["query", "-outcomes", "deploy"],
    );
    assert_eq!(rejected.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("requires a serfling agent"));

    // While n2 is suspended, retransmissions pile up in its socket.
    good.signal(Signal::STOP);
    let (text, status) = std::thread::scope(|scope| {
        let arguments = ["-timeout=10s", "-node=n2", "-node=n3", "deploy"];
        let sender = &sender;
        let command = scope.spawn(move || query(sender, &arguments));
        wait_for("n3 runs the handler", || runs.exists());
        std::thread::sleep(Duration::from_millis(500));
        good.signal(Signal::CONT);
        command.join().unwrap()
    });
    let expected = [
        "Total: 2 nodes, 1 ok, 1 unknown",
        "n2  ok           deployed",
        "n3  unknown      acknowledged by a Serf agent, which reports only successes with output",
    ];
    assert_eq!((sorted_lines(&text), status), (expected.to_vec(), Some(2)));
    assert_eq!(std::fs::read_to_string(runs).unwrap(), "n3\nn2\n");
    for log in [good.log(), bad.log()] {
        assert!(!log.contains("Error decoding"), "{log}");
    }
}

#[test]
fn filter_that_would_widen_a_query_is_rejected() {
    let agent = Agent::start(Kind::Serfling, &["-tag=role=web"]);
    let mut client = agent.connect();
    let stream = client.stream("user,query").unwrap();
    let command = |line: &str| {
        run(
            Kind::Serfling,
            agent.rpc_port,
            &Vec::from_iter(line.split(' ')),
        )
    };
    for (line, error) in [
        ("query deploy -tag=role=db", "follows the name"),
        ("query deploy --node=n2", "follows the name"),
        ("query deploy -tags=role=db", "follows the name"),
        ("query deploy v2 -tag role=db", "follows the name"),
        ("query deploy -outcomes", "follows the name"),
        ("event deploy -tag=role=db", "follows the name"),
        ("query -outcomes -tag=role= deploy", "is empty"),
        (
            "query -outcomes -tag=role=db -tag=role=web deploy",
            "only the last",
        ),
    ] {
        let output = command(line);
        assert_eq!(output.status.code(), Some(1), "{line}");
        assert!(
            String::from_utf8_lossy(&output.stderr).contains(error),
            "{output:?}"
        );
    }
    // The first queries that the agent sees are the ones that are meant literally.
    for line in [
        "query -timeout=100ms -- literal -tag=role=db",
        "query -timeout=100ms literal -- -tag=role=db",
    ] {
        let output = command(line);
        assert!(
            output.status.success() && output.stderr.is_empty(),
            "{output:?}"
        );
        let event = client.next(&stream, Some(PATIENCE)).unwrap();
        let Some(StreamEvent::Query { name, payload, .. }) = event else {
            panic!("{event:?}");
        };
        assert_eq!((&*name, &*payload), ("literal", &b"-tag=role=db"[..]));
    }
}
