//! Differential test of the log lines that scripts parse.
//!
//! A Serf agent and a serfling agent go through the same steps, and both must log the lines listed in `STEPS`.

use std::io::Write;
use std::net::{TcpStream, UdpSocket};

use crate::common::agent::{Agent, AgentKind, split_interleaved_lines};
use crate::common::cli;
use crate::common::wait_for;

const INITIAL_KEY: &str = "AAAAAAAAAAAAAAAAAAAAAA==";
const NEW_KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQ==";

/// An action, and the prefixes of the log lines that it must cause. `ADDR` stands for any socket address.
type Step = (&'static str, &'static [&'static str]);

/// The steps, in order, with the lines expected in the log of agent `n1`.
///
/// A step is either a special action that `execute_step` matches by name, or a client command line. Commands are
/// sent to `n1`, or to its peer `n2` if they have the prefix `peer: `.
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
        "send an unencrypted packet",
        &["[ERR] memberlist: Decrypt packet failed: Unsupported encryption version 104 from=ADDR"],
    ),
    (
        "send a malformed RPC request",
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

/// The log's lines without indentation and timestamps, and with each socket address replaced by `ADDR`.
fn normalized_lines(log: &str) -> Vec<String> {
    let timestamp_pattern = regex::Regex::new(r"^    \d{4}/\d\d/\d\d \d\d:\d\d:\d\d ").unwrap();
    let address_pattern = regex::Regex::new(r"127\.0\.0\.1:\d+").unwrap();
    let normalize = |line| {
        address_pattern
            .replace_all(&timestamp_pattern.replace(line, ""), "ADDR")
            .into_owned()
    };
    log.lines().map(normalize).collect()
}

/// Starts the agent under test, `n1`, and joins it to a Serf peer, `n2`.
fn start_pair(kind: AgentKind) -> [Agent; 2] {
    let key_flag = format!("-encrypt={INITIAL_KEY}");
    let node = Agent::start(
        kind,
        &[
            "-log-level=debug",
            "-profile=local",
            &key_flag,
            "-event-handler=user:out=echo output",
            "-event-handler=user:fail=exit 3",
            "-event-handler=user:slow=sleep 2",
            "-event-handler=query:ok=echo hi",
            "-event-handler=query:big=head -c 2000 /dev/zero",
        ],
    );
    let peer = Agent::start(
        AgentKind::GoSerf,
        &["-node=n2", "-profile=local", &key_flag],
    );
    let address = format!("127.0.0.1:{}", peer.gossip_port);
    // In the local profile, a join attempt times out after a second, so retry.
    wait_for("the join succeeds", || {
        let output = cli::run(AgentKind::Serfling, node.rpc_port, &["join", &address]);
        output.status.success()
    });
    [node, peer]
}

fn execute_step(step: &'static str, node: &Agent, peer: &mut Agent) {
    match step {
        "start" => {}
        "send an unencrypted packet" => {
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            let gossip_addr = ("127.0.0.1", node.gossip_port);
            socket
                .send_to(b"hello, this is not encrypted at all", gossip_addr)
                .unwrap();
        }
        "send a malformed RPC request" => {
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
            let args: Vec<&str> = line.split(' ').collect();
            // Some steps provoke errors, so the exit code is ignored.
            let run = move || drop(cli::run(AgentKind::Serfling, port, &args));
            // A query stays open until its timeout, so run it in the background.
            if line.starts_with("query ") {
                std::thread::spawn(run);
            } else {
                run();
            }
        }
    }
}

/// Tests the harness: in Serf's log, several entries can end up on the same line.
#[test]
fn interleaved_serf_log_entries_are_split() {
    let entry = |text: &str| format!("    2026/12/26 01:27:59 [INFO] {text}");
    let (first, second, third) = (entry("a"), entry("b"), entry("c"));
    let log = format!("{first}{second}==> Caught signal\n\n\n{third}\n");
    let mut lines = normalized_lines(&split_interleaved_lines(&log));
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
    let threads = AgentKind::BOTH.map(|kind| {
        std::thread::spawn(move || {
            let [node, mut peer] = start_pair(kind);
            for (step, expected_lines) in STEPS {
                execute_step(step, &node, &mut peer);
                for expected in *expected_lines {
                    // Scripts parse the last word of a member line, so the whole line must match.
                    let needs_exact_match = expected.contains("serf: EventMember");
                    let matches_expected = |line: &String| {
                        line.strip_prefix(expected)
                            .is_some_and(|suffix| suffix.is_empty() || !needs_exact_match)
                    };
                    let is_logged = || normalized_lines(&node.log()).iter().any(matches_expected);
                    let result = std::panic::catch_unwind(|| wait_for(expected, is_logged));
                    assert!(
                        result.is_ok(),
                        "{kind:?}: {step}: {expected:?} in {}",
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
