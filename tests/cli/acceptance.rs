//! Differential tests of argument parsing: runs tables of command lines through Serf and serfling,
//! and compares which ones they accept.
//!
//! Serf inherits its edge cases from Go's `flag` package, and scripts depend on them. Intended
//! differences have their own table and must be listed in `docs/compatibility.md`.

use crate::common::agent::{Agent, AgentKind, reserve_port};
use crate::common::cli::run;
use crate::common::wait_for;

/// Client command lines, each with the exit code that both CLIs must return. Code 127 means an
/// unknown command.
const CLIENT_COMMANDS: &[(&[&str], i32)] = &[
    // Flag parsing stops at the first positional argument.
    (&["members", ""], 0),
    (&["tags", "x"], 1),
    (&["keys", "-list", "x"], 1),
    (&["keys", "x", "-list"], 1),
    (&["force-leave", "x", "-prune"], 1),
    (&["rtt", "n1", "-x"], 1),
    (&["query", "a", "b", "-timeout=1s"], 1),
    (&["event", "a", "b", "-coalesce=false"], 1),
    (&["event", "a", "-1"], 0),
    // An empty string counts as a positional argument.
    (&["event", ""], 0),
    (&["event", "", ""], 0),
    (&["event", "a", "", ""], 1),
    (&["force-leave", ""], 0),
    (&["rtt", ""], 1),
    (&["join", ""], 1),
    (&[""], 127),
    // `--` ends the flags, and other runs of dashes are either arguments or errors.
    (&["event", "--", "-x"], 0),
    (&["event", "-"], 0),
    (&["event", "--", "-h"], 0),
    (&["event", "---x", "y"], 1),
    (&["event", "-=x", "y"], 1),
    (&["event", "--=x", "y"], 1),
    // Valid and invalid flag values.
    (&["event", "-coalesce=T", "x"], 0),
    (&["event", "-coalesce=FALSE", "x"], 0),
    (&["event", "-coalesce=yes", "x"], 1),
    (&["event", "-coalesce=", "x"], 1),
    (&["event", "-coalesce", "x"], 0),
    (&["members", "-status="], 0),
    (&["members", "-format="], 1),
    (&["members", "-format=JSON"], 1),
    (&["members", "-tag="], 1),
    (&["members", "-tag==x"], 1),
    (&["members", "-tag=role="], 0),
    (&["members", "-tag"], 1),
    (&["members", "-name=("], 1),
    (&["info", "-format="], 1),
    (&["tags", "-set=a="], 0),
    (&["tags", "-set=a"], 1),
    (&["tags", "-set=="], 1),
    (&["tags", "-delete="], 0),
    (&["keys", "-install="], 1),
    (&["keys", "-list=false"], 1),
    (&["query", "-timeout=5", "x"], 1),
    (&["query", "-timeout=", "x"], 1),
    (&["query", "-timeout=200ms", "-relay-factor=0x2", "x"], 0),
    (&["query", "-timeout=200ms", "-relay-factor=010", "x"], 0),
    (&["query", "-relay-factor=1.5", "x"], 1),
    (&["query", "-relay-factor=", "x"], 1),
    (&["query", "-relay-factor=300", "x"], 1),
    (&["query", "-relay-factor=-1", "x"], 1),
    (
        &[
            "query",
            "-timeout=200ms",
            "-relay-factor=9",
            "-relay-factor=0",
            "x",
        ],
        0,
    ),
    (&["query", "-timeout=200ms", "-no-ack=1", "x"], 0),
    (&["monitor", "-log-level=bogus"], 1),
    (&["members", "-rpc-addr="], 1),
    (&["members", "-rpc-addr=127.0.0.1:1", "x"], 1),
    (&["members", "-rpc-auth=x"], 1),
    (&["members", "-rpc-auth="], 0),
    // Help flags are recognized at any position.
    (&["-h"], 0),
    (&["--help"], 0),
    (&["-help"], 0),
    (&["-h", "members"], 0),
    (&["members", "-h"], 0),
    (&["members", "x", "--help"], 0),
    (&["members", "-name", "-help"], 0),
    (&["members", "-bogus", "-h"], 0),
    (&["event", "-h=true", "x"], 1),
    (&["event", "-help=x", "x"], 1),
    (&["-v"], 0),
    (&["--version"], 0),
    (&["-version"], 127),
    (&["-bogus"], 127),
    (&["--", "members"], 127),
    (&["Members"], 127),
    (&["member"], 127),
];

/// A command line whose exit code differs from Serf's on purpose.
struct DivergentCommand {
    command_line: &'static [&'static str],
    serf_code: i32,
    serfling_code: i32,
    /// Text from `docs/compatibility.md` that explains the difference.
    doc_excerpt: &'static str,
}

const DIVERGENT_COMMANDS: &[DivergentCommand] = &[
    DivergentCommand {
        command_line: &["members", "x"],
        serf_code: 0,
        serfling_code: 1,
        doc_excerpt: "a surplus argument",
    },
    DivergentCommand {
        command_line: &["keygen", "-bogus"],
        serf_code: 0,
        serfling_code: 1,
        doc_excerpt: "a surplus argument",
    },
    DivergentCommand {
        command_line: &["members", "-v"],
        serf_code: 0,
        serfling_code: 1,
        doc_excerpt: "`-v` after a command",
    },
    DivergentCommand {
        command_line: &["members", "-tag=a=b", "-tag=a=c"],
        serf_code: 0,
        serfling_code: 1,
        doc_excerpt: "two filters for one tag",
    },
    DivergentCommand {
        command_line: &["members", "x", "-format=xml"],
        serf_code: 0,
        serfling_code: 1,
        doc_excerpt: "a surplus argument",
    },
    DivergentCommand {
        command_line: &["info", "x", "-format=xml"],
        serf_code: 0,
        serfling_code: 1,
        doc_excerpt: "a surplus argument",
    },
    DivergentCommand {
        command_line: &["tags", "-set", "a=1", "b=2"],
        serf_code: 0,
        serfling_code: 1,
        doc_excerpt: "a surplus argument",
    },
    DivergentCommand {
        command_line: &["tags", "-delete", "a", "b"],
        serf_code: 0,
        serfling_code: 1,
        doc_excerpt: "a surplus argument",
    },
    DivergentCommand {
        command_line: &["event", "-coalesce", "false"],
        serf_code: 0,
        serfling_code: 1,
        doc_excerpt: "-coalesce false",
    },
    DivergentCommand {
        command_line: &["members", "-detailed", "false"],
        serf_code: 0,
        serfling_code: 1,
        doc_excerpt: "-coalesce false",
    },
    DivergentCommand {
        command_line: &["force-leave", "-prune", "True"],
        serf_code: 0,
        serfling_code: 1,
        doc_excerpt: "-coalesce false",
    },
    DivergentCommand {
        command_line: &["event", "a", "-coalesce=false"],
        serf_code: 0,
        serfling_code: 1,
        doc_excerpt: "looks like a flag",
    },
    DivergentCommand {
        command_line: &["query", "-timeout=-1s", "x"],
        serf_code: 0,
        serfling_code: 1,
        doc_excerpt: "`query -timeout=-1s",
    },
    DivergentCommand {
        command_line: &["help"],
        serf_code: 127,
        serfling_code: 0,
        doc_excerpt: "`help`",
    },
    DivergentCommand {
        command_line: &["help", "members"],
        serf_code: 127,
        serfling_code: 0,
        doc_excerpt: "`help`",
    },
];

/// The result of starting an agent with some arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StartupOutcome {
    Started,
    Rejected,
}
use StartupOutcome::{Rejected, Started};

/// Agent arguments, each with the outcome that both implementations must have. The harness adds the
/// node name, bind address and RPC address.
const AGENT_ARGUMENTS: &[(&[&str], StartupOutcome)] = &[
    (&[""], Started),
    (&["--"], Started),
    (&["-bogus"], Rejected),
    (&["-replay=maybe"], Rejected),
    (&["-replay="], Rejected),
    (&["-discover"], Rejected),
    (&["-log-level"], Rejected),
    (&["---node=x"], Rejected),
    // Empty values mean "not set".
    (&["-node="], Started),
    (&["-role="], Started),
    (&["-log-level="], Started),
    (&["-profile="], Started),
    (&["-discover="], Started),
    (&["-iface="], Started),
    (&["-advertise="], Started),
    (&["-encrypt="], Started),
    (&["-snapshot="], Started),
    (&["-tags-file="], Started),
    (&["-keyring-file="], Started),
    (&["-retry-interval="], Started),
    (&["-broadcast-timeout="], Started),
    (&["-event-handler="], Started),
    (&["-retry-join="], Started),
    (&["-join="], Rejected),
    (&["-tag="], Rejected),
    (&["-config-file="], Rejected),
    (&["-config-dir="], Rejected),
    (&["-protocol="], Rejected),
    (&["-retry-max="], Rejected),
    // Valid and invalid flag values.
    (&["-node=a b"], Started),
    (&["-node=a/b"], Started),
    (&["-tag=a="], Started),
    (&["-tag", "a=b=c"], Started),
    (&["-tag=a"], Rejected),
    (&["-tag==b"], Rejected),
    (&["-role=x", "-tag=role=y"], Started),
    (&["-log-level=DEBUG"], Started),
    (&["-log-level=bogus"], Rejected),
    (&["-profile=local"], Started),
    (&["-profile=bogus"], Rejected),
    (&["-protocol=0x4"], Started),
    (&["-protocol=0"], Started),
    (&["-protocol=-1"], Started),
    (&["-protocol=-5"], Started),
    (&["-protocol=1"], Rejected),
    (&["-protocol=99"], Rejected),
    (&["-protocol=x"], Rejected),
    (&["-retry-max=-5"], Started),
    (&["-retry-max=1_0"], Started),
    (&["-retry-max=x"], Rejected),
    (&["-retry-interval=-5s"], Started),
    (&["-retry-interval=5"], Rejected),
    (&["-retry-interval=x"], Rejected),
    (&["-broadcast-timeout=-5s"], Started),
    (&["-broadcast-timeout=x"], Rejected),
    (&["-encrypt=AAAAAAAAAAAAAAAAAAAAAA=="], Started),
    (&["-encrypt=x"], Rejected),
    (&["-event-handler=bogus=true"], Rejected),
    (
        &["-event-handler=query:x=true", "-event-handler=true"],
        Started,
    ),
    (&["-config-file=/nonexistent"], Rejected),
    (&["-config-dir=/nonexistent"], Rejected),
    (&["-iface=nonexistent"], Rejected),
    (&["-rpc-addr=127.0.0.1:x"], Rejected),
    (&["-tags-file=/nonexistent/x", "-tag=x=y"], Rejected),
    (&["-keyring-file=/nonexistent/x"], Rejected),
    (&["-rejoin"], Started),
];

/// Reads `docs/compatibility.md`, which must mention each intended difference.
fn read_compatibility_doc() -> String {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/compatibility.md");
    std::fs::read_to_string(path).expect("failed to read docs/compatibility.md")
}

/// Runs a command line and returns its exit code.
fn run_for_exit_code(kind: AgentKind, agent: &Agent, command_line: &[&str]) -> i32 {
    let output = run(kind, agent.rpc_port, command_line);
    output
        .status
        .code()
        .expect("the command was killed by a signal")
}

#[test]
#[ignore = "needs serf"]
fn accepted_command_lines_match_serf() {
    let compatibility_doc = read_compatibility_doc();
    for agent_kind in AgentKind::BOTH {
        let agent = Agent::start(agent_kind, &["-tag=role=web"]);
        // Run both CLIs in parallel, because some commands wait for a timeout. Returns the exit
        // codes, Serf's first.
        let run_both_clis = |command_line| {
            std::thread::scope(|scope| {
                let agent = &agent;
                let spawn_cli =
                    |kind| scope.spawn(move || run_for_exit_code(kind, agent, command_line));
                AgentKind::BOTH
                    .map(spawn_cli)
                    .map(|thread| thread.join().unwrap())
            })
        };
        let comparisons = CLIENT_COMMANDS.iter().map(|(command_line, expected)| {
            (command_line, run_both_clis(command_line), [*expected; 2])
        });
        let mismatches: Vec<_> = comparisons
            .filter(|(_, actual, expected)| actual != expected)
            .collect();
        assert!(mismatches.is_empty(), "with {agent_kind:?}: {mismatches:?}");
        // Skip the Serf agent, which sometimes reports an extra ack with an empty sender and so
        // fails `reachability`.
        if agent_kind == AgentKind::Serfling {
            assert_eq!(run_both_clis(&["reachability"]), [0; 2]);
        }
        for DivergentCommand {
            command_line,
            serf_code,
            serfling_code,
            doc_excerpt,
        } in DIVERGENT_COMMANDS
        {
            assert_eq!(
                run_both_clis(command_line),
                [*serf_code, *serfling_code],
                "{command_line:?} with {agent_kind:?}"
            );
            assert!(compatibility_doc.contains(doc_excerpt), "{doc_excerpt}");
        }
    }
    // Guards against the table being cut down by accident.
    assert!(CLIENT_COMMANDS.len() >= 60);
}

/// Starts an agent with these arguments. Returns an error with the agent's log if the outcome is
/// not `expected`.
fn check_startup_outcome(
    kind: AgentKind,
    arguments: &[&str],
    expected: StartupOutcome,
) -> Result<(), String> {
    let ports = (reserve_port(), reserve_port());
    let mut agent = Agent::spawn_on_ports(kind, arguments, ports);
    let mut outcome = None;
    wait_for(
        &format!("{kind:?} with {arguments:?} runs or exits"),
        || {
            let exit_status = agent.child.try_wait().expect("failed to poll the agent");
            // An agent whose join fails prints this line before it exits. If a rejection is
            // expected, ignore the line and wait for the exit.
            let is_running = expected == Started && agent.log().contains("==> Serf agent running!");
            outcome = match exit_status {
                Some(status) if status.code() == Some(1) => Some(Rejected),
                Some(status) => panic!("{kind:?} with {arguments:?}: {status}"),
                None if is_running => Some(Started),
                None => None,
            };
            outcome.is_some()
        },
    );
    let log = agent.log();
    let outcome = outcome.expect("an outcome");
    if outcome == expected {
        Ok(())
    } else {
        Err(format!("{kind:?} with {arguments:?}: {outcome:?}\n{log}"))
    }
}

#[test]
#[ignore = "needs serf"]
fn accepted_agent_arguments_match_serf() {
    for (arguments, expected) in AGENT_ARGUMENTS {
        for kind in AgentKind::BOTH {
            let first_attempt = check_startup_outcome(kind, arguments, *expected);
            // Another process may have taken the free port before the agent bound it.
            let retry_on_port_conflict = |error: String| {
                assert!(
                    error.to_lowercase().contains("address already in use"),
                    "{error}"
                );
                check_startup_outcome(kind, arguments, *expected)
            };
            first_attempt.or_else(retry_on_port_conflict).unwrap();
        }
    }
    assert!(AGENT_ARGUMENTS.len() >= 60);
}
