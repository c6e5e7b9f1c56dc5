//! Differential test of the log lines that scripts parse.
//!
//! A Serf agent and a serfling agent go through the same steps, and both must log the lines listed
//! in `STEPS`.

use std::io::Write;
use std::net::{TcpStream, UdpSocket};

use crate::common::agent::{
    Agent, AgentKind, split_interleaved_lines, without_port_in_join_errors,
};
use crate::common::cli;
use crate::common::wait_for;

const INITIAL_KEY: &str = "AAAAAAAAAAAAAAAAAAAAAA==";
const NEW_KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQ==";

/// Something that the test does to the agent under test, `n1`, or to its peer, `n2`.
#[derive(Debug, Clone, Copy)]
enum Action {
    /// Does nothing, because the agents have already started and joined.
    Start,
    /// Runs a client command line against `n1`.
    RunOnAgent(&'static str),
    /// Runs a client command line against `n2`.
    RunOnPeer(&'static str),
    SendUnencryptedPacket,
    SendMalformedRequest,
    Reload,
    KillPeer,
}

/// An action, and the prefixes of the log lines that it must cause. `ADDR` stands for any socket
/// address.
type Step = (Action, &'static [&'static str]);

/// The steps, in order, with the lines expected in the log of agent `n1`.
const STEPS: &[Step] = &[
    (
        Action::Start,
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
        Action::RunOnAgent("event -coalesce deploy v\"1"),
        &[
            "[INFO] agent.ipc: Accepted client: ADDR",
            "[DEBUG] agent: Requesting user event send: deploy. Coalesced: true. Payload: \"v\\\"1\"",
            "[INFO] agent: Received event: user-event: deploy",
        ],
    ),
    (
        Action::RunOnPeer("event out"),
        &[
            "[DEBUG] serf: messageUserEventType: out",
            "[INFO] agent: Received event: user-event: out",
            "[DEBUG] agent: Event 'user' script output: output",
        ],
    ),
    (
        Action::RunOnPeer("event fail"),
        &[
            "[DEBUG] agent: Event 'user' script output: ",
            "[ERR] agent: Error invoking script 'exit 3': exit status 3",
        ],
    ),
    (
        Action::RunOnPeer("event slow"),
        &["[WARN] agent: Script 'sleep 2' slow, execution exceeding 1s"],
    ),
    (
        Action::RunOnPeer("query -timeout=15s ok x"),
        &[
            "[DEBUG] serf: messageQueryType: ok",
            "[INFO] agent: Received event: query: ok",
            "[DEBUG] agent: Event 'query' script output: hi",
        ],
    ),
    (
        Action::RunOnPeer("query -timeout=15s big x"),
        &[
            "[WARN] agent: Failed to respond to query 'query: big': failed to respond to key query: response exceeds limit \
             of 1024 bytes",
        ],
    ),
    (
        Action::RunOnAgent("query -timeout=15s mine x"),
        &[
            "[DEBUG] agent: Requesting query send: mine. Payload: \"x\"",
            "[DEBUG] serf: messageQueryResponseType: n2",
        ],
    ),
    (
        Action::RunOnPeer("tags -set a=b"),
        &[
            "[INFO] serf: EventMemberUpdate: n2",
            "[INFO] agent: Received event: member-update",
        ],
    ),
    (
        Action::RunOnAgent("keys -list"),
        &[
            "[INFO] agent: Initiating key listing",
            "[INFO] serf: Received list-keys query",
        ],
    ),
    (
        Action::RunOnAgent("keys -install AQEBAQEBAQEBAQEBAQEBAQ=="),
        &[
            "[INFO] agent: Initiating key installation",
            "[INFO] serf: Received install-key query",
        ],
    ),
    (
        Action::RunOnAgent("keys -remove AAAAAAAAAAAAAAAAAAAAAA=="),
        &[
            "[INFO] agent: Initiating key removal",
            "[INFO] serf: Received remove-key query",
            "[ERR] serf: Failed to remove key: Removing the primary key is not allowed",
        ],
    ),
    (
        Action::RunOnAgent("keys -use AgICAgICAgICAgICAgICAg=="),
        &[
            "[INFO] agent: Initiating primary key change",
            "[INFO] serf: Received use-key query",
            "[ERR] serf: Failed to change primary key: Requested key is not in the keyring",
        ],
    ),
    (
        Action::RunOnAgent("join -replay 127.0.0.1:1"),
        &[
            "[INFO] agent: joining: [ADDR] replay: true",
            "[WARN] agent: error joining: 1 error occurred:",
            "\t* Failed to join 127.0.0.1: dial tcp ADDR: connect: connection refused",
        ],
    ),
    (
        Action::SendUnencryptedPacket,
        &["[ERR] memberlist: Decrypt packet failed: Unsupported encryption version 104 from=ADDR"],
    ),
    (
        Action::SendMalformedRequest,
        &["[ERR] agent.ipc: failed to decode request header: "],
    ),
    (
        Action::Reload,
        &[
            "==> Caught signal: hangup",
            "==> Reloading configuration...",
        ],
    ),
    (
        Action::KillPeer,
        &[
            "[DEBUG] memberlist: Failed ping: n2 (timeout reached)",
            "[INFO] memberlist: Suspect n2 has failed, no acks received",
            "[INFO] memberlist: Marking n2 as failed, suspect timeout reached (0 peer confirmations)",
            "[INFO] serf: EventMemberFailed: n2 127.0.0.1",
            "[INFO] agent: Received event: member-failed",
        ],
    ),
    (
        Action::RunOnAgent("force-leave n2"),
        &[
            "[INFO] agent: Force leaving node: n2",
            "[INFO] serf: EventMemberLeave (forced): n2 127.0.0.1",
            "[INFO] agent: Received event: member-leave",
        ],
    ),
    (
        Action::RunOnAgent("force-leave -prune n2"),
        &[
            "[INFO] agent: Force leaving node (prune): n2",
            "[INFO] serf: EventMemberReap (forced): n2 127.0.0.1",
            "[INFO] agent: Received event: member-reap",
        ],
    ),
    (
        Action::RunOnAgent("leave"),
        &[
            "[INFO] agent.ipc: Graceful leave triggered",
            "[INFO] agent: requesting graceful leave from Serf",
            "[INFO] serf: EventMemberLeave: n1 127.0.0.1",
            "[INFO] agent: requesting serf shutdown",
            "[INFO] agent: shutdown complete",
        ],
    ),
];

/// The log's lines without indentation and timestamps, and with each socket address replaced by
/// `ADDR`.
fn normalized_lines(log: &str) -> Vec<String> {
    let timestamp_regex = regex::Regex::new(r"^    \d{4}/\d\d/\d\d \d\d:\d\d:\d\d ").unwrap();
    let address_regex = regex::Regex::new(r"127\.0\.0\.1:\d+").unwrap();
    let normalize = |line: &str| {
        address_regex
            .replace_all(&timestamp_regex.replace(line, ""), "ADDR")
            .into_owned()
    };
    // Serf 0.10.1 words this line differently.
    let log = log.replace("Failed UDP ping: ", "Failed ping: ");
    without_port_in_join_errors(&log)
        .lines()
        .map(normalize)
        .collect()
}

/// Starts the agent under test, `n1`, and joins it to a Serf peer, `n2`.
fn start_agent_and_peer(kind: AgentKind) -> [Agent; 2] {
    let key_flag = format!("-encrypt={INITIAL_KEY}");
    let agent = Agent::start(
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
        let output = cli::run(AgentKind::Serfling, agent.rpc_port, &["join", &address]);
        output.status.success()
    });
    [agent, peer]
}

fn perform(action: Action, agent: &Agent, peer: &mut Agent) {
    match action {
        Action::Start => {}
        Action::SendUnencryptedPacket => {
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            let gossip_addr = ("127.0.0.1", agent.gossip_port);
            socket
                .send_to(b"hello, this is not encrypted at all", gossip_addr)
                .unwrap();
        }
        Action::SendMalformedRequest => {
            let mut socket = TcpStream::connect(("127.0.0.1", agent.rpc_port)).unwrap();
            socket.write_all(b"no request").unwrap();
        }
        Action::Reload => agent.signal(rustix::process::Signal::HUP),
        Action::KillPeer => peer.child.kill().unwrap(),
        Action::RunOnAgent(command_line) => run_client_command(agent.rpc_port, command_line),
        Action::RunOnPeer(command_line) => run_client_command(peer.rpc_port, command_line),
    }
}

/// Runs a client command. Some steps provoke errors, so the exit code is ignored.
fn run_client_command(rpc_port: u16, command_line: &'static str) {
    let args: Vec<&str> = command_line.split(' ').collect();
    let run = move || drop(cli::run(AgentKind::Serfling, rpc_port, &args));
    // A query stays open until its timeout, so run it in the background.
    if command_line.starts_with("query ") {
        std::thread::spawn(run);
    } else {
        run();
    }
}

/// Tests the harness: in Serf's log, several entries can end up on the same line.
#[test]
fn interleaved_serf_log_entries_are_split() {
    let entry = |message: &str| format!("    2026/12/26 01:27:59 [INFO] {message}");
    let first = entry("a");
    let second = entry("b");
    let third = entry("c");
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
    let mentions_new_key =
        |(action, _): &Step| matches!(action, Action::RunOnAgent(line) if line.contains(NEW_KEY));
    assert!(STEPS.iter().any(mentions_new_key));
    let threads = AgentKind::BOTH.map(|kind| {
        std::thread::spawn(move || {
            let [agent, mut peer] = start_agent_and_peer(kind);
            for (action, expected_lines) in STEPS {
                perform(*action, &agent, &mut peer);
                for expected_prefix in *expected_lines {
                    // Scripts parse the last word of a member line, so the whole line must match.
                    let needs_exact_match = expected_prefix.contains("serf: EventMember");
                    let matches_expected = |line: &String| {
                        line.strip_prefix(expected_prefix)
                            .is_some_and(|suffix| suffix.is_empty() || !needs_exact_match)
                    };
                    let is_logged = || normalized_lines(&agent.log()).iter().any(matches_expected);
                    let wait_result =
                        std::panic::catch_unwind(|| wait_for(expected_prefix, is_logged));
                    assert!(
                        wait_result.is_ok(),
                        "{kind:?}: {action:?}: {expected_prefix:?} in {}",
                        agent.log()
                    );
                }
            }
        })
    });
    for thread in threads {
        thread.join().unwrap();
    }
}
