//! Compares the output of Serf's and serfling's CLIs, each against both agents.

use std::process::{Command, Output, Stdio};
use std::sync::Mutex;

use crate::common::agent::{Agent, Kind};
use crate::common::cli::{outcome, run};
use crate::common::terminal::Terminal;
use crate::common::{tempdir_in_memory, wait_for};

/// Sorts lines and their columns, where Serf has no fixed order.
fn sorted(text: &str) -> String {
    let mut lines: Vec<String> = text
        .lines()
        .map(|line| {
            let mut words: Vec<&str> = line.split([',', ' ']).collect();
            words.sort_unstable();
            words.join(" ")
        })
        .collect();
    lines.sort();
    lines.join("\n")
}

const GOOD: &[&[&str]] = &[
    &["members"],
    &["members", "-detailed"],
    &["members", "-detailed=true", "-status", "alive"],
    &["members", "--status=alive", "--name", "n."],
    &["members", "-name=zz"],
    &["members", "-tag", "role=w.*", "-tag=dc=east"],
    &["members", "-tag", "role=db"],
    &["members", "-role=web"],
    &["members", "-format=json"],
    &["members", "-format", "text"],
    &["event", "deploy"],
    &["event", "deploy", "payload"],
    &["event", "-coalesce=false", "deploy", "-payload"],
    &["event", "-coalesce=0", "deploy"],
    &["event", "-coalesce", "deploy"],
    &["query", "-timeout=3s", "load"],
    &["query", "-timeout=3s", "-no-ack", "load", "payload"],
    &["query", "-timeout=3s", "-format=json", "load"],
    &["query", "-timeout=3s", "-format=json", "-no-ack", "load"],
    &["query", "-timeout=3s", "-node=n1", "-node", "other", "load"],
    &["query", "-timeout=3s", "-tag", "role=^db", "load"],
    &["query", "-timeout=2.5s", "-relay-factor=2", "load"],
    &["tags", "-set", "a=1", "-set=b=2"],
    &["tags", "-delete", "a", "-delete=nothing"],
    &["tags", "-set", "c=x=y"],
    &["rtt", "n1"],
    &["rtt", "n1", "n1"],
    &["reachability"],
];

const BAD: &[&[&str]] = &[
    &[],
    &["bogus"],
    &["members", "-format=xml"],
    &["members", "-bogus"],
    &["members", "-tag", "novalue"],
    &["members", "-name"],
    &["members", "-detailed=maybe"],
    &["members", "-rpc-addr=127.0.0.1:1"],
    &["event"],
    &["event", "a", "b", "c"],
    &["query"],
    &["query", "a", "b", "c"],
    &["query", "-timeout=soon", "a"],
    &["query", "-relay-factor=256", "a"],
    &["query", "-relay-factor=-1", "a"],
    &["query", "-relay-factor=x", "a"],
    &["query", "-format=xml", "a"],
    &["query", "_serf_x"],
    &["query", "-tag=x", "a"],
    &["join"],
    &["join", "127.0.0.1:1"],
    &["join", "127.0.0.1:1", "127.0.0.1:2"],
    &["keys"],
    &["keys", "-list"],
    &["keys", "-install=AAAAAAAAAAAAAAAAAAAAAA=="],
    &["keys", "-use=AAAAAAAAAAAAAAAAAAAAAA=="],
    &["keys", "-remove=AAAAAAAAAAAAAAAAAAAAAA=="],
    &["keys", "-install=xx!"],
    &["keys", "-list", "-use=AAAA"],
    &["tags"],
    &["tags", "-set", "novalue"],
    &["rtt"],
    &["rtt", "zz"],
    &["rtt", "n1", "n1", "n1"],
    &["force-leave"],
    &["force-leave", "a", "b"],
];

/// Number of attempts to get output that is unaffected by Serf's races.
const TRIES_MAX: usize = 5;

/// At a query's deadline, the Serf agent may report acks and responses with an empty sender.
fn has_reply_without_sender(output: &Output) -> bool {
    let text = String::from_utf8_lossy(&output.stdout);
    let slips = [
        "Ack from ''",
        "Response from ''",
        "    \"\"",
        "Acks from non-live nodes",
    ];
    slips.iter().any(|slip| text.contains(slip))
}

/// Runs a command line with both CLIs concurrently. The Serf agent loses some query responses, so a query whose outputs differ
/// is retried.
fn run_both(agent: &Agent, line: &[&str]) -> [Output; 2] {
    let run = |program| run(program, agent.rpc_port, line);
    let run_once = || {
        std::thread::scope(|scope| {
            let runs = Kind::BOTH.map(|program| scope.spawn(move || run(program)));
            runs.map(|run| run.join().unwrap())
        })
    };
    let mut outputs = run_once();
    for _ in 1..TRIES_MAX {
        let said = outputs.each_ref().map(|it| sorted(&outcome(it).0));
        let slips = said[0] != said[1] || outputs.iter().any(has_reply_without_sender);
        if agent.kind == Kind::Serfling || line.first() != Some(&"query") || !slips {
            break;
        }
        outputs = run_once();
    }
    outputs
}

/// Checks that both CLIs print the same output, ignoring order.
fn compare(agent: &Agent, line: &[&str]) {
    let [reference, ours] = run_both(agent, line);
    let ((theirs, their_status), (mine, my_status)) = (outcome(&reference), outcome(&ours));
    let about = format!("{line:?} with {:?}", agent.kind);
    assert_eq!(sorted(&mine), sorted(&theirs), "{about}");
    assert_eq!(my_status, their_status, "{about}");
    let said = String::from_utf8_lossy(&ours.stderr);
    assert!(said.is_empty(), "{about}: {said}");
}

#[test]
#[ignore = "needs serf"]
fn valid_command_output_matches_serf() {
    for agent_kind in Kind::BOTH {
        let agent = Agent::start(agent_kind, &["-tag", "role=web", "-tag", "dc=east"]);
        std::thread::scope(|scope| {
            for line in GOOD {
                // Run queries concurrently, because each stays open until its timeout.
                if line[0] == "query" {
                    scope.spawn(|| compare(&agent, line));
                } else {
                    compare(&agent, line);
                }
            }
        });
        // Both CLIs must print the same `info` sections and fields for a given agent.
        let (theirs, _) = outcome(&run(Kind::Reference, agent.rpc_port, &["info"]));
        let (mine, _) = outcome(&run(Kind::Serfling, agent.rpc_port, &["info"]));
        let keys = |text: &str| {
            let keys = text
                .lines()
                .map(|line| line.split(" = ").next().unwrap_or_default().to_owned());
            keys.filter(|key| !key.contains("127.0.0.1"))
                .collect::<Vec<_>>()
        };
        assert_eq!(keys(&mine), keys(&theirs));
        let (json, status) = outcome(&run(
            Kind::Serfling,
            agent.rpc_port,
            &["info", "-format=json"],
        ));
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!(
            (json["agent"]["name"].as_str(), status),
            (Some("n1"), Some(0))
        );
        let (json, _) = outcome(&run(
            Kind::Serfling,
            agent.rpc_port,
            &["members", "-name=zz", "-format=json"],
        ));
        assert_eq!(
            json, "{\n  \"members\": []\n}\n",
            "no members must be an empty list, not null"
        );
    }
}

/// Text that has no effect on a terminal is printed exactly as by Serf.
#[test]
#[ignore = "needs serf"]
fn harmless_text_is_printed_verbatim() {
    let handler = "-event-handler=query:text=printf '\\tcafé\\n  日本 |\\n\\n'";
    let words = "naïve \u{5e9}\u{5dc}\u{5d5}\u{5dd} \\n <a&b>";
    for agent_kind in Kind::BOTH {
        let tags = format!("-tag=text={words}\t.");
        let agent = Agent::start(agent_kind, &[handler, &tags]);
        for line in [
            &["members"][..],
            &["members", "-format=json"],
            &["query", "-no-ack", "-timeout=3s", "text"],
            &["query", "-no-ack", "-timeout=3s", "-format=json", "text"],
            &["event", words, "\t"],
            &["rtt", words],
        ] {
            let [theirs, ours] = run_both(&agent, line);
            // Our errors go to standard error, followed by a hint.
            let said = |output: &Output| {
                let text = [&output.stdout[..], &output.stderr[..]].concat();
                let text = String::from_utf8(text).unwrap();
                text.split("\nHint: ")
                    .next()
                    .unwrap_or_default()
                    .trim_end()
                    .to_owned()
            };
            assert_eq!(said(&ours), said(&theirs), "{line:?} with {agent_kind:?}");
        }
    }
}

#[test]
#[ignore = "needs serf"]
fn invalid_command_exit_code_and_error_match_serf() {
    let agent = Agent::start(Kind::Serfling, &[]);
    for line in BAD {
        let reference = run(Kind::Reference, agent.rpc_port, line);
        let ours = run(Kind::Serfling, agent.rpc_port, line);
        assert_eq!(ours.status.code(), reference.status.code(), "{line:?}");
        let said = String::from_utf8_lossy(&ours.stderr).into_owned();
        assert!(!said.is_empty(), "{line:?} says why on standard error");
        // The error must contain the first line of Serf's error, unless that is usage, flag parsing or OS text.
        let theirs = [reference.stdout, reference.stderr].concat();
        let theirs = String::from_utf8_lossy(&theirs).into_owned();
        let first = theirs
            .lines()
            .find(|line| !line.starts_with("==>"))
            .unwrap_or_default();
        if !first.starts_with("Usage:")
            && !first.contains("dial tcp")
            && !first.contains("flag")
            && !first.contains("invalid")
        {
            assert!(said.contains(first), "{line:?}: {said:?} has {first:?}");
        }
    }
    for (line, hint) in [
        (
            &["members", "-rpc-addr=127.0.0.1:1"][..],
            "`serfling agent`",
        ),
        (&["join", "127.0.0.1:1"], "its gossip address"),
        (&["keys", "-list"], "generate a key with `serfling keygen`"),
        (
            &["keys", "-install=xx!"],
            "generate one with `serfling keygen`",
        ),
        (&["rtt", "zz"], "`serfling members`"),
    ] {
        let said = run(Kind::Serfling, agent.rpc_port, line).stderr;
        let said = String::from_utf8_lossy(&said).into_owned();
        let last = said.lines().last().unwrap_or_default();
        assert!(
            last.starts_with("Hint: ") && last.contains(hint),
            "{line:?}: {said}"
        );
    }
}

#[test]
#[ignore = "needs serf"]
fn keys_output_matches_serf() {
    let old = "AAAAAAAAAAAAAAAAAAAAAA==";
    let new = "AQEBAQEBAQEBAQEBAQEBAQ==";
    let agents = Kind::BOTH.map(|kind| Agent::start(kind, &["-encrypt", old]));
    for (flag, key) in [
        ("-list", ""),
        ("-install", new),
        ("-list", ""),
        ("-use", new),
        ("-remove", new),
        ("-remove", old),
        ("-list", ""),
    ] {
        let flag = if key.is_empty() {
            flag.to_owned()
        } else {
            format!("{flag}={key}")
        };
        let [theirs, mine] =
            [(Kind::Reference, &agents[0]), (Kind::Serfling, &agents[1])].map(|(kind, agent)| {
                let output = run(kind, agent.rpc_port, &["keys", &flag]);
                let all = [output.stdout, output.stderr].concat();
                let all = String::from_utf8_lossy(&all).into_owned();
                let said = all.split("\nHint: ").next().unwrap_or_default();
                // serfling prints extra information about keys.
                let said = said.replace("  in use", "");
                let said = said.lines().filter(|line| !line.starts_with("Warning: "));
                let said = said.collect::<Vec<_>>().join("\n");
                (sorted(&said), output.status.code())
            });
        assert_eq!(mine, theirs, "{flag}");
    }
}

fn wait_for_three(agent: &Agent) {
    let line = ["members", "-status=alive", "-wait=3", "-timeout=60s"];
    assert!(run(Kind::Serfling, agent.rpc_port, &line).status.success());
}

/// A serfling node's reason for not responding reaches the client through a serfling agent. Serf's agent and CLI are unaffected.
#[test]
#[ignore = "needs serf"]
fn missing_query_response_is_explained() {
    let big = "-event-handler=query:big=head -c 3000 /dev/zero | tr '\\0' x";
    let bad = "-event-handler=query:bad=exit 3";
    let ours = Agent::start(Kind::Serfling, &["-event-handler=query=echo hi"]);
    let other = Agent::join_with(Kind::Serfling, &ours, "n2", &[big, bad]);
    let theirs = Agent::join_with(Kind::Reference, &ours, "n3", &[big]);
    for (asked, told) in [(&ours, true), (&other, true), (&theirs, false)] {
        wait_for_three(asked);
        // Run the queries concurrently, because each stays open until its timeout. The Serf agent gets them one at a time,
        // because it has been seen to drop all responses to one of several concurrent queries.
        let turn = Mutex::new(());
        let wait_for_turn = || (!told).then(|| turn.lock().unwrap());
        let (outputs, said_on_terminal) = std::thread::scope(|scope| {
            let line = |name| ["query", "-timeout=6s", name];
            let ask = |(kind, name)| {
                scope.spawn(move || {
                    let _turn = wait_for_turn();
                    run(kind, asked.rpc_port, &line(name))
                })
            };
            let outputs = [
                (Kind::Serfling, "big"),
                (Kind::Serfling, "bad"),
                (Kind::Reference, "big"),
            ]
            .map(ask);
            let turn = wait_for_turn();
            let mut terminal = Terminal::run(&line("big"), asked.rpc_port);
            terminal.wait_exit();
            drop(turn);
            let outputs = outputs.map(|output| output.join().unwrap());
            (outputs, terminal.written_text())
        });
        let [output, bad, theirs] = outputs;
        let (printed, status) = outcome(&output);
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(status, Some(0));
        // At the deadline, Serf may report acks with an empty sender.
        let total = "Total Acks: 3\nTotal Responses: 1\n";
        assert!(!told || printed.contains(total), "{printed}");
        assert!(printed.contains("Response from 'n1': hi"), "{printed}");
        let why = "No response from 'n2': a response of 3000 bytes exceeds the message limit of 1024 bytes\n";
        assert_eq!(said.contains(why), told, "{said}");
        let silent = if told { " n3\r\n" } else { " n2, n3\r\n" };
        let (_, last) = said_on_terminal
            .split_once("Acknowledged without a response:")
            .unwrap();
        assert!(last.contains(silent), "{last}");
        let why = "No response from 'n2': exit status 3\n";
        assert_eq!(String::from_utf8_lossy(&bad.stderr).contains(why), told);
        // Serf's CLI receives no extensions from any agent.
        let (printed, _) = outcome(&theirs);
        assert!(!told || printed.contains(total), "{printed}");
        assert!(printed.contains("Response from 'n1': hi"), "{printed}");
        assert!(theirs.stderr.is_empty(), "{theirs:?}");
    }
}

#[test]
#[ignore = "needs serf"]
fn keys_rotate_works_in_mixed_cluster() {
    let old = "AAAAAAAAAAAAAAAAAAAAAA==";
    let folder = tempdir_in_memory();
    let ring = folder.path().join("ring");
    std::fs::write(&ring, format!("[\"{old}\"]")).unwrap();
    let ours = Agent::start(
        Kind::Serfling,
        // This profile gives members 8 s to respond.
        &["-profile=wan", &format!("-keyring-file={}", ring.display())],
    );
    let encrypt = ["-encrypt", old];
    let _forgetful = Agent::join_with(Kind::Serfling, &ours, "n2", &encrypt);
    let mut theirs = Agent::join_with(Kind::Reference, &ours, "n3", &encrypt);
    wait_for_three(&ours);
    let keys = |flag: &str| {
        let output = run(Kind::Serfling, ours.rpc_port, &["keys", flag]);
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        (outcome(&output), said)
    };
    let ((listed, _), said) = keys("-list");
    assert!(
        listed.ends_with(&format!("\n{old}  [3/3]  in use\n")),
        "{listed}"
    );
    assert!(
        said.contains("1 of 3 members have no keyring file")
            && said.contains("-encrypt key after a restart: n2\n"),
        "{said}"
    );
    assert!(said.contains("1 members do not report"), "{said}");
    let ((told, status), said) = keys("-rotate");
    assert_eq!(status, Some(0), "{told}{said}");
    assert!(
        told.contains("Update encrypt_key on n2; otherwise")
            && told.contains("1 other members do not report whether"),
        "{told}"
    );
    let new = told
        .lines()
        .find_map(|line| line.strip_prefix("==> The new key is "))
        .unwrap();
    let ((listed, _), _) = keys("-list");
    assert!(
        listed.ends_with(&format!("\n{new}  [3/3]  in use\n")) && !listed.contains(old),
        "{listed}"
    );

    // An unresponsive member aborts the rotation, and the cluster stays connected.
    theirs.signal(rustix::process::Signal::STOP);
    let ((_, status), said) = keys("-rotate");
    theirs.signal(rustix::process::Signal::CONT);
    assert_eq!(status, Some(1));
    assert!(
        said.contains("Failed to gather member keys") || said.contains("locked out"),
        "{said}"
    );
    theirs.child.kill().unwrap();
    wait_for("the failure", || {
        keys("-rotate").1.contains("would be locked out: n3")
    });
    let ((listed, _), _) = keys("-list");
    assert!(listed.contains(new), "{listed}");
}

/// After following the README, the original `encrypt_key` is still in the configuration.
#[test]
#[ignore = "slow"]
fn node_restarted_after_rotation_rejoins() {
    let folder = tempdir_in_memory();
    let key = "-encrypt=AAAAAAAAAAAAAAAAAAAAAA==";
    let snapshot = |name: &str| format!("-snapshot={}", folder.path().join(name).display());
    let first = Agent::start(Kind::Serfling, &[key, &snapshot("n1")]);
    let flags = [key, &snapshot("n2")];
    let second = Agent::join_with(Kind::Serfling, &first, "n2", &flags);
    let alive = |count: &str| {
        let line = ["members", "-status=alive", "-wait", count, "-timeout=60s"];
        run(Kind::Serfling, first.rpc_port, &line).status.success()
    };
    assert!(alive("2"));
    let rotated = run(Kind::Serfling, first.rpc_port, &["keys", "-rotate"]);
    let said = String::from_utf8_lossy(&rotated.stdout);
    assert!(
        rotated.status.success() && !said.contains("Update encrypt_key"),
        "{rotated:?}"
    );
    drop(second);
    wait_for_status(&first, "-status=failed");
    let again = Agent::join_with(Kind::Serfling, &first, "n2", &flags);
    assert!(alive("2"), "{}", again.log());

    // Update the configuration to the new key, which is outdated again by the next start.
    let new = said
        .lines()
        .find_map(|line| line.strip_prefix("==> The new key is "));
    let updated = format!("-encrypt={}", new.unwrap());
    let rotate = || run(Kind::Serfling, first.rpc_port, &["keys", "-rotate"]);
    let rotated = rotate();
    assert!(rotated.status.success(), "{rotated:?}");
    stop(again, &first);
    let last = Agent::join_with(Kind::Serfling, &first, "n2", &[&updated, flags[1]]);
    assert!(alive("2"), "{}", last.log());

    stop(last, &first);
    let rotated = rotate();
    let said = String::from_utf8_lossy(&rotated.stderr);
    assert!(
        said.contains("as their encrypt_key to rejoin: n2\n"),
        "{said}"
    );
}

/// Makes an agent leave and exit, and waits until `other` has noticed.
fn stop(mut agent: Agent, other: &Agent) {
    agent.signal(rustix::process::Signal::INT);
    agent.child.wait().unwrap();
    wait_for_status(other, "-status=left");
}

/// Waits until an agent has a member that matches this flag.
fn wait_for_status(agent: &Agent, status: &str) {
    let line = ["members", status, "-wait=1", "-timeout=60s"];
    assert!(run(Kind::Serfling, agent.rpc_port, &line).status.success());
}

#[test]
fn members_wait_timeout_mentions_filters_if_relevant() {
    let agent = Agent::start(Kind::Serfling, &[]);
    for (count, advice) in [
        ("-wait=1", "do not match the filters"),
        ("-wait=2", "why this node has no peers"),
    ] {
        let line = ["members", "-tag=role=db", count, "-timeout=1ms"];
        let said = run(Kind::Serfling, agent.rpc_port, &line).stderr;
        let said = String::from_utf8_lossy(&said);
        assert!(said.contains(advice), "{said}");
    }
}

#[test]
#[ignore = "needs serf"]
fn keygen_and_version() {
    let mine = run(Kind::Serfling, 1, &["keygen"]);
    assert_eq!(mine.stdout.len(), 45);
    assert_ne!(mine.stdout, run(Kind::Serfling, 1, &["keygen"]).stdout);
    let version = outcome(&run(Kind::Serfling, 1, &["version"]));
    assert_eq!(version, outcome(&run(Kind::Serfling, 1, &["-v"])));
    assert_eq!(version, outcome(&run(Kind::Serfling, 1, &["--version"])));
    let (theirs, _) = outcome(&run(Kind::Reference, 1, &["version"]));
    assert_eq!(version.0.lines().nth(1), theirs.lines().nth(1));
}

#[test]
#[ignore = "needs serf"]
fn auth_by_flag_and_by_environment() {
    let agent = Agent::start_with(Kind::Serfling, &[], Some(r#"{"rpc_auth": "secret"}"#));
    let address = format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port);
    for kind in Kind::BOTH {
        let status = |key: Option<&str>, flag: Option<&str>| {
            let mut command = Command::new(kind.program());
            command
                .args(["members", &address])
                .args(flag)
                .env_remove("SERF_RPC_AUTH");
            if let Some(key) = key {
                command.env("SERF_RPC_AUTH", key);
            }
            command.output().unwrap().status.code()
        };
        assert_eq!(status(None, None), Some(1), "{kind:?}");
        assert_eq!(status(Some("wrong"), None), Some(1));
        assert_eq!(status(Some("secret"), None), Some(0));
        assert_eq!(status(None, Some("-rpc-auth=secret")), Some(0));
        assert_eq!(status(Some("wrong"), Some("-rpc-auth=secret")), Some(0));
    }
}

#[test]
#[ignore = "needs serf"]
fn leave_with_either_command_line() {
    for cli in Kind::BOTH {
        for kind in Kind::BOTH {
            let mut left = leave(cli, kind);
            for _ in 0..TRIES_MAX {
                if (cli, kind) == (Kind::Serfling, Kind::Serfling)
                    || !left.0.contains("client closed")
                {
                    break;
                }
                // The Serf agent may close the connection before sending its response (hashicorp/serf issue 400), and Serf's CLI
                // may notice the close first if it receives both late.
                println!("the answer of {kind:?} to {cli:?} was lost: once more");
                left = leave(cli, kind);
            }
            let expected = ("Graceful leave complete\n".to_owned(), Some(0));
            assert_eq!(left, expected, "{cli:?} with {kind:?}");
        }
    }
}

/// Makes an agent leave and asserts that it exits with 0. Returns the command's output and exit code.
fn leave(cli: Kind, kind: Kind) -> (String, Option<i32>) {
    let mut agent = Agent::start(kind, &[]);
    // Serf's CLI ignores stray arguments, whereas serfling rejects them.
    let stray = if cli == Kind::Reference {
        &["x", "-y"][..]
    } else {
        &[]
    };
    let output = run(cli, agent.rpc_port, &[&["leave"], stray].concat());
    assert_eq!(agent.wait_exit().code(), Some(0), "{kind:?}");
    outcome(&output)
}

#[test]
#[ignore = "needs serf"]
fn monitor_shows_log_and_events_until_interrupted() {
    for cli in Kind::BOTH {
        for kind in Kind::BOTH {
            let agent = Agent::start(kind, &["-tag", "role=web"]);
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("out");
            let mut monitor = Command::new(cli.program())
                .args([
                    "monitor",
                    "-log-level=debug",
                    &format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port),
                ])
                .stdout(std::fs::File::create(&path).unwrap())
                .spawn()
                .unwrap();
            let shown = || std::fs::read_to_string(&path).unwrap();
            wait_for("the log is replayed", || {
                shown().contains("[INFO] agent: Serf agent starting")
            });
            run(
                cli,
                agent.rpc_port,
                &["event", "-coalesce=false", "deploy", "hi"],
            );
            // Serf prints an event line by line.
            let parts = [
                "Event Info:",
                "Name: \"deploy\"",
                "Payload: []byte{0x68, 0x69}",
                "user-event: deploy",
            ];
            wait_for("the event is shown", || {
                parts.iter().all(|part| shown().contains(part))
            });
            let shown = shown();
            assert!(shown.contains("[DEBUG] agent: Requesting user event send: deploy"));
            let pid = rustix::process::Pid::from_raw(monitor.id() as i32).unwrap();
            rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
            assert_eq!(
                monitor.wait().unwrap().code(),
                Some(0),
                "{cli:?} with {kind:?}"
            );
        }
    }
}

#[test]
fn monitor_reports_agent_exit() {
    let mut agent = Agent::start(Kind::Serfling, &[]);
    let monitor = Command::new(Kind::Serfling.program())
        .args([
            "monitor",
            &format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port),
        ])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut client = agent.client();
    wait_for("it is there", || client.stat("rpc", "monitors") == 1);
    agent.child.kill().unwrap();
    agent.wait_exit();
    let output = monitor.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stdout).contains("Remote side ended the monitor!"));
}

#[test]
#[cfg(target_os = "linux")]
fn output_to_full_disk_fails_the_command() {
    let agent = Agent::start(Kind::Serfling, &[]);
    for line in [
        "keygen",
        "help members",
        "members -format=json",
        "members -watch",
        "monitor",
    ] {
        let line = format!(
            "SERF_RPC_ADDR=127.0.0.1:{} {} {line} >/dev/full",
            agent.rpc_port,
            Kind::Serfling.program()
        );
        let output = Command::new("sh").args(["-c", &line]).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{line}: {said}");
        assert!(said.contains("No space left on device"), "{line}: {said}");
    }
}

#[test]
fn broken_pipe_prints_no_error() {
    let agent = Agent::start(Kind::Serfling, &[]);
    let line = format!(
        "{} info -rpc-addr=127.0.0.1:{} | true",
        Kind::Serfling.program(),
        agent.rpc_port
    );
    let output = Command::new("sh").args(["-c", &line]).output().unwrap();
    assert!(
        output.stderr.is_empty(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}
