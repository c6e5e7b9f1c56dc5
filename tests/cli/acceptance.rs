//! Runs a table of command lines through Serf and serfling, and compares which ones they accept.
//!
//! Intended differences have their own table and are listed in `docs/compatibility.md`.

use crate::common::agent::{Agent, Kind, free_port};
use crate::common::cli::run;
use crate::common::wait_for;

/// Command lines to run against an agent, with the exit code expected from both CLIs.
const COMMANDS: &[(&[&str], i32)] = &[
    // Unused arguments are ignored, as are all flags after them.
    (&["members", "x"], 0),
    (&["members", ""], 0),
    (&["members", "-detailed", "x", "-bogus"], 0),
    (&["members", "-", "-bogus"], 0),
    (&["members", "--", "-bogus"], 0),
    (&["info", "x"], 0),
    (&["tags", "x"], 1),
    (&["keys", "-list", "x"], 1),
    (&["keys", "x", "-list"], 1),
    (&["keygen", "x"], 0),
    (&["keygen", "-bogus"], 0),
    (&["version", "x"], 0),
    (&["version", "-bogus"], 0),
    (&["force-leave", "x", "-prune"], 1),
    (&["rtt", "n1", "-x"], 1),
    (&["query", "a", "b", "-timeout=1s"], 1),
    (&["event", "a", "b", "-coalesce=false"], 1),
    (&["event", "a", "-coalesce=false"], 0),
    // Empty arguments count.
    (&["event", ""], 0),
    (&["event", "", ""], 0),
    (&["event", "a", "", ""], 1),
    (&["force-leave", ""], 0),
    (&["rtt", ""], 1),
    (&["join", ""], 1),
    (&[""], 127),
    // The end of the flags.
    (&["event", "--", "-x"], 0),
    (&["event", "-"], 0),
    (&["event", "--", "-h"], 0),
    (&["event", "---x", "y"], 1),
    (&["event", "-=x", "y"], 1),
    (&["event", "--=x", "y"], 1),
    // Values.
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
    // Help and version at any position.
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
    (&["members", "-v"], 0),
    (&["event", "--", "-v"], 0),
    (&["-version"], 127),
    (&["-bogus"], 127),
    (&["--", "members"], 127),
    (&["Members"], 127),
    (&["member"], 127),
];

/// Command lines whose exit codes differ: Serf's code, serfling's code, and the text that documents the difference.
const DIFFERENT_COMMANDS: &[(&[&str], i32, i32, &str)] = &[
    (
        &["members", "x", "-format=xml"],
        0,
        1,
        "`members x -status=failed`",
    ),
    (
        &["info", "x", "-format=xml"],
        0,
        1,
        "`members x -status=failed`",
    ),
    (&["tags", "-set", "a=1", "b=2"], 0, 1, "`tags -set a=1 b=2`"),
    (&["tags", "-delete", "a", "b"], 0, 1, "`tags -set a=1 b=2`"),
    (&["event", "-coalesce", "false"], 0, 1, "-coalesce false"),
    (&["members", "-detailed", "false"], 0, 1, "-coalesce false"),
    (&["force-leave", "-prune", "True"], 0, 1, "-coalesce false"),
    (&["query", "-timeout=-1s", "x"], 0, 1, "`query -timeout=-1s"),
    (&["help"], 127, 0, "`help`"),
    (&["help", "members"], 127, 0, "`help`"),
];

/// The result of starting an agent with some arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Runs,
    Refuses,
}
use End::{Refuses, Runs};

/// Arguments of an agent, in addition to its name, address and RPC address.
const AGENTS: &[(&[&str], End)] = &[
    (&["/dev/null"], Runs),
    (&[""], Runs),
    (&["", "-node=other"], Runs),
    (&["x", "-bogus"], Runs),
    (&["discover=x", "-flag"], Runs),
    (&["-"], Runs),
    (&["--"], Runs),
    (&["--", "-bogus"], Runs),
    (&["help"], Runs),
    (&["-replay", "maybe"], Runs),
    (&["-rejoin", "false"], Runs),
    (&["-disable-compression", "true", "-join=127.0.0.1:1"], Runs),
    (&["-bogus"], Refuses),
    (&["-replay=maybe"], Refuses),
    (&["-replay="], Refuses),
    (&["-discover"], Refuses),
    (&["-log-level"], Refuses),
    (&["---node=x"], Refuses),
    // Empty values mean "not set".
    (&["-node="], Runs),
    (&["-role="], Runs),
    (&["-log-level="], Runs),
    (&["-profile="], Runs),
    (&["-discover="], Runs),
    (&["-iface="], Runs),
    (&["-advertise="], Runs),
    (&["-encrypt="], Runs),
    (&["-snapshot="], Runs),
    (&["-tags-file="], Runs),
    (&["-keyring-file="], Runs),
    (&["-retry-interval="], Runs),
    (&["-broadcast-timeout="], Runs),
    (&["-event-handler="], Runs),
    (&["-retry-join="], Runs),
    (&["-join="], Refuses),
    (&["-tag="], Refuses),
    (&["-config-file="], Refuses),
    (&["-config-dir="], Refuses),
    (&["-protocol="], Refuses),
    (&["-retry-max="], Refuses),
    // Values.
    (&["-node=a b"], Runs),
    (&["-node=a/b"], Runs),
    (&["-tag=a="], Runs),
    (&["-tag", "a=b=c"], Runs),
    (&["-tag=a"], Refuses),
    (&["-tag==b"], Refuses),
    (&["-role=x", "-tag=role=y"], Runs),
    (&["-log-level=DEBUG"], Runs),
    (&["-log-level=bogus"], Refuses),
    (&["-profile=local"], Runs),
    (&["-profile=bogus"], Refuses),
    (&["-protocol=0x4"], Runs),
    (&["-protocol=0"], Runs),
    (&["-protocol=-1"], Runs),
    (&["-protocol=-5"], Runs),
    (&["-protocol=1"], Refuses),
    (&["-protocol=99"], Refuses),
    (&["-protocol=x"], Refuses),
    (&["-retry-max=-5"], Runs),
    (&["-retry-max=1_0"], Runs),
    (&["-retry-max=x"], Refuses),
    (&["-retry-interval=-5s"], Runs),
    (&["-retry-interval=5"], Refuses),
    (&["-retry-interval=x"], Refuses),
    (&["-broadcast-timeout=-5s"], Runs),
    (&["-broadcast-timeout=x"], Refuses),
    (&["-encrypt=AAAAAAAAAAAAAAAAAAAAAA=="], Runs),
    (&["-encrypt=x"], Refuses),
    (&["-event-handler=bogus=true"], Refuses),
    (
        &["-event-handler=query:x=true", "-event-handler=true"],
        Runs,
    ),
    (&["-config-file=/nonexistent"], Refuses),
    (&["-config-dir=/nonexistent"], Refuses),
    (&["-iface=nonexistent"], Refuses),
    (&["-rpc-addr=127.0.0.1:x"], Refuses),
    (&["-tags-file=/nonexistent/x", "-tag=x=y"], Refuses),
    (&["-keyring-file=/nonexistent/x"], Refuses),
    (&["-rejoin"], Runs),
];

/// `docs/compatibility.md`, which must mention each difference.
fn documentation() -> String {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/compatibility.md");
    std::fs::read_to_string(path).expect("the documentation")
}

fn status(kind: Kind, agent: &Agent, line: &[&str]) -> i32 {
    let output = run(kind, agent.rpc_port, line);
    let warned = String::from_utf8_lossy(&output.stderr).into_owned();
    if kind == Kind::Serfling {
        let unused = ["x", "b=2", "-bogus"]
            .iter()
            .any(|word| line.last() == Some(word));
        let first = line.first().copied().unwrap_or_default();
        let ignores = [
            "members",
            "info",
            "reachability",
            "tags",
            "keygen",
            "version",
        ]
        .contains(&first);
        if output.status.success() && unused && ignores {
            let named = format!("{:?}", line.last().expect("a word"));
            assert!(
                warned.starts_with("Warning: ") && warned.contains(&named),
                "{line:?}: {warned}"
            );
        }
    }
    output.status.code().expect("it exits by itself")
}

#[test]
#[ignore = "needs serf"]
fn accepted_command_lines_match_serf() {
    let documentation = documentation();
    for agent_kind in Kind::BOTH {
        let agent = Agent::start(agent_kind, &["-tag=role=web"]);
        // Run these in parallel, as some take a while.
        let end = |line| {
            std::thread::scope(|scope| {
                let agent = &agent;
                let run = |kind| scope.spawn(move || status(kind, agent, line));
                Kind::BOTH.map(run).map(|end| end.join().unwrap())
            })
        };
        let ends = COMMANDS
            .iter()
            .map(|(line, expected)| (line, end(line), [*expected; 2]));
        let wrong: Vec<_> = ends.filter(|(_, end, expected)| end != expected).collect();
        assert!(wrong.is_empty(), "with {agent_kind:?}: {wrong:?}");
        // The Serf agent sometimes reports an extra ack with an empty sender.
        if agent_kind == Kind::Serfling {
            assert_eq!(end(&["reachability", "x", "-bogus"]), [0; 2]);
        }
        for (line, theirs, ours, told) in DIFFERENT_COMMANDS {
            assert_eq!(end(line), [*theirs, *ours], "{line:?} with {agent_kind:?}");
            assert!(documentation.contains(told), "{told}");
        }
    }
    assert!(COMMANDS.len() >= 60);
}

/// Starts an agent with these arguments and observes the result.
fn agent_end(kind: Kind, arguments: &[&str], expected: End) -> Result<End, String> {
    let ports = (free_port(), free_port());
    let mut agent = Agent::spawn_at(kind, arguments, ports);
    let mut end = None;
    wait_for(&format!("{kind:?} with {arguments:?} runs or ends"), || {
        let exit = agent.child.try_wait().expect("a status");
        // An agent whose join fails exits only after it has reported that it is running.
        let runs = expected == Runs && agent.log().contains("==> Serf agent running!");
        end = match exit {
            Some(status) if status.code() == Some(1) => Some(Refuses),
            Some(status) => panic!("{kind:?} with {arguments:?}: {status}"),
            None => runs.then_some(Runs),
        };
        end.is_some()
    });
    let log = agent.log();
    let end = end.expect("an end");
    if end == expected {
        Ok(end)
    } else {
        Err(format!("{kind:?} with {arguments:?}: {end:?}\n{log}"))
    }
}

#[test]
#[ignore = "needs serf"]
fn accepted_agent_arguments_match_serf() {
    for (arguments, expected) in AGENTS {
        for kind in Kind::BOTH {
            let end = agent_end(kind, arguments, *expected);
            // Another process may have taken the port in the meantime.
            let again = |said: String| {
                assert!(
                    said.to_lowercase().contains("address already in use"),
                    "{said}"
                );
                agent_end(kind, arguments, *expected)
            };
            end.or_else(again).unwrap();
        }
    }
    assert!(AGENTS.len() >= 60);
}
