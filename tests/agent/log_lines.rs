//! Compares the log lines that scripts parse. Serf and serfling agents go through the same steps and must log the same lines.

use std::io::Write;
use std::net::{TcpStream, UdpSocket};

use crate::common::agent::{Agent, Kind, split_interleaved_lines};
use crate::common::cli;
use crate::common::wait_for;

const KEY: &str = "AAAAAAAAAAAAAAAAAAAAAA==";
const NEW_KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQ==";

/// A step, and the log lines that it causes, without addresses.
type Step = (&'static str, &'static [&'static str]);

/// Steps for the agent `n1`. Each is a command line for it, or with the prefix `peer: ` for its peer `n2`.
const STEPS: &[Step] = &[
    (
        "start",
        &[
            "[INFO] agent: Serf agent starting",
            "[INFO] serf: EventMemberJoin: n1 127.0.0.1",
            "[INFO] serf: EventMemberJoin: n2 127.0.0.1",
            "[INFO] agent: Received event: member-join",
            "[DEBUG] memberlist: Initiating push/pull sync with:  ADDR",
            "[INFO] agent: joining: [ADDR] replay: false",
            "[INFO] agent: joined: 1 nodes",
        ],
    ),
    (
        "event deploy v\"1",
        &[
            "[INFO] agent.ipc: Accepted client: ADDR",
            "[DEBUG] agent: Requesting user event send: deploy. Coalesced: true. Payload: \"v\\\"1\"",
            "[INFO] agent: Received event: user-event: deploy",
        ],
    ),
    (
        "peer: event out",
        &[
            "[DEBUG] serf: messageUserEventType: out",
            "[INFO] agent: Received event: user-event: out",
            "[DEBUG] agent: Event 'user' script output: output",
        ],
    ),
    (
        "peer: event fail",
        &[
            "[DEBUG] agent: Event 'user' script output: ",
            "[ERR] agent: Error invoking script 'exit 3': exit status 3",
        ],
    ),
    (
        "peer: event slow",
        &["[WARN] agent: Script 'sleep 2' slow, execution exceeding 1s"],
    ),
    (
        "peer: query -timeout=15s ok x",
        &[
            "[DEBUG] serf: messageQueryType: ok",
            "[INFO] agent: Received event: query: ok",
            "[DEBUG] agent: Event 'query' script output: hi",
        ],
    ),
    (
        "peer: query -timeout=15s big x",
        &[
            "[WARN] agent: Failed to respond to query 'query: big': failed to respond to key query: response exceeds limit \
             of 1024 bytes",
        ],
    ),
    (
        "query -timeout=15s mine x",
        &[
            "[DEBUG] agent: Requesting query send: mine. Payload: \"x\"",
            "[DEBUG] serf: messageQueryResponseType: n2",
        ],
    ),
    (
        "peer: tags -set a=b",
        &[
            "[INFO] serf: EventMemberUpdate: n2",
            "[INFO] agent: Received event: member-update",
        ],
    ),
    (
        "keys -list",
        &[
            "[INFO] agent: Initiating key listing",
            "[INFO] serf: Received list-keys query",
        ],
    ),
    (
        "keys -install AQEBAQEBAQEBAQEBAQEBAQ==",
        &[
            "[INFO] agent: Initiating key installation",
            "[INFO] serf: Received install-key query",
        ],
    ),
    (
        "keys -remove AAAAAAAAAAAAAAAAAAAAAA==",
        &[
            "[INFO] agent: Initiating key removal",
            "[INFO] serf: Received remove-key query",
            "[ERR] serf: Failed to remove key: Removing the primary key is not allowed",
        ],
    ),
    (
        "keys -use AgICAgICAgICAgICAgICAg==",
        &[
            "[INFO] agent: Initiating primary key change",
            "[INFO] serf: Received use-key query",
            "[ERR] serf: Failed to change primary key: Requested key is not in the keyring",
        ],
    ),
    (
        "join -replay 127.0.0.1:1",
        &[
            "[INFO] agent: joining: [ADDR] replay: true",
            "[WARN] agent: error joining: 1 error occurred:",
            "\t* Failed to join 127.0.0.1: dial tcp ADDR: connect: connection refused",
        ],
    ),
    (
        "send a packet that is not encrypted",
        &["[ERR] memberlist: Decrypt packet failed: Unsupported encryption version 104 from=ADDR"],
    ),
    (
        "send a request that is none",
        &["[ERR] agent.ipc: failed to decode request header: "],
    ),
    (
        "reload",
        &[
            "==> Caught signal: hangup",
            "==> Reloading configuration...",
        ],
    ),
    (
        "kill the peer",
        &[
            "[DEBUG] memberlist: Failed ping: n2 (timeout reached)",
            "[INFO] memberlist: Suspect n2 has failed, no acks received",
            "[INFO] memberlist: Marking n2 as failed, suspect timeout reached (0 peer confirmations)",
            "[INFO] serf: EventMemberFailed: n2 127.0.0.1",
            "[INFO] agent: Received event: member-failed",
        ],
    ),
    (
        "force-leave n2",
        &[
            "[INFO] agent: Force leaving node: n2",
            "[INFO] serf: EventMemberLeave (forced): n2 127.0.0.1",
            "[INFO] agent: Received event: member-leave",
        ],
    ),
    (
        "force-leave -prune n2",
        &[
            "[INFO] agent: Force leaving node (prune): n2",
            "[INFO] serf: EventMemberReap (forced): n2 127.0.0.1",
            "[INFO] agent: Received event: member-reap",
        ],
    ),
    (
        "leave",
        &[
            "[INFO] agent.ipc: Graceful leave triggered",
            "[INFO] agent: requesting graceful leave from Serf",
            "[INFO] serf: EventMemberLeave: n1 127.0.0.1",
            "[INFO] agent: requesting serf shutdown",
            "[INFO] agent: shutdown complete",
        ],
    ),
];

/// The lines without indentation, times and ports.
fn masked(log: &str) -> Vec<String> {
    let time = regex::Regex::new(r"^    \d{4}/\d\d/\d\d \d\d:\d\d:\d\d ").unwrap();
    let address = regex::Regex::new(r"127\.0\.0\.1:\d+").unwrap();
    let plain = |line| {
        address
            .replace_all(&time.replace(line, ""), "ADDR")
            .into_owned()
    };
    log.lines().map(plain).collect()
}

fn start(kind: Kind) -> [Agent; 2] {
    let key = format!("-encrypt={KEY}");
    let node = Agent::start(
        kind,
        &[
            "-log-level=debug",
            "-profile=local",
            &key,
            "-event-handler=user:out=echo output",
            "-event-handler=user:fail=exit 3",
            "-event-handler=user:slow=sleep 2",
            "-event-handler=query:ok=echo hi",
            "-event-handler=query:big=head -c 2000 /dev/zero",
        ],
    );
    let peer = Agent::start(Kind::Reference, &["-node=n2", "-profile=local", &key]);
    let address = format!("127.0.0.1:{}", peer.gossip_port);
    // In the local profile an attempt may take a second.
    wait_for("it joins", || {
        let joined = cli::run(Kind::Serfling, node.rpc_port, &["join", &address]);
        joined.status.success()
    });
    [node, peer]
}

fn act(step: &'static str, node: &Agent, peer: &mut Agent) {
    match step {
        "start" => {}
        "send a packet that is not encrypted" => {
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            let to = ("127.0.0.1", node.gossip_port);
            socket
                .send_to(b"hello, this is not encrypted at all", to)
                .unwrap();
        }
        "send a request that is none" => {
            let mut socket = TcpStream::connect(("127.0.0.1", node.rpc_port)).unwrap();
            socket.write_all(b"no request").unwrap();
        }
        "reload" => node.signal(rustix::process::Signal::HUP),
        "kill the peer" => peer.child.kill().unwrap(),
        line => {
            let (port, line) = match line.strip_prefix("peer: ") {
                Some(line) => (peer.rpc_port, line),
                None => (node.rpc_port, line),
            };
            let words: Vec<&str> = line.split(' ').collect();
            // Some steps provoke errors, so the exit code is ignored.
            let run = move || drop(cli::run(Kind::Serfling, port, &words));
            // A query stays open until its timeout, so run it in the background.
            if line.starts_with("query ") {
                std::thread::spawn(run);
            } else {
                run();
            }
        }
    }
}

#[test]
fn interleaved_serf_log_entries_are_split() {
    let entry = |text: &str| format!("    2026/12/26 01:27:59 [INFO] {text}");
    let (first, second, third) = (entry("a"), entry("b"), entry("c"));
    let log = format!("{first}{second}==> Caught signal\n\n\n{third}\n");
    let mut lines = masked(&split_interleaved_lines(&log));
    lines.retain(|line| !line.is_empty());
    assert_eq!(
        lines,
        ["[INFO] a", "[INFO] b", "==> Caught signal", "[INFO] c"]
    );
}

#[test]
#[ignore = "needs serf"]
fn log_lines_parsed_by_scripts_match_serf() {
    assert!(STEPS.iter().any(|(step, _)| step.contains(NEW_KEY)));
    let threads = Kind::BOTH.map(|kind| {
        std::thread::spawn(move || {
            let [node, mut peer] = start(kind);
            for (step, lines) in STEPS {
                act(step, &node, &mut peer);
                for wanted in *lines {
                    // Scripts parse the last word of a member line, so the whole line must match.
                    let is_whole = wanted.contains("serf: EventMember");
                    let is_it = |line: &String| {
                        line.strip_prefix(wanted)
                            .is_some_and(|rest| rest.is_empty() || !is_whole)
                    };
                    let found = || masked(&node.log()).iter().any(is_it);
                    let seen = std::panic::catch_unwind(|| wait_for(wanted, found));
                    assert!(
                        seen.is_ok(),
                        "{kind:?}: {step}: {wanted:?} in {}",
                        node.log()
                    );
                }
            }
        })
    });
    for thread in threads {
        thread.join().unwrap();
    }
}
