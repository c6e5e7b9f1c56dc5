//! Event handlers: their input, compared with Serf's, and their isolation from the agent.

mod scripts;

use std::path::Path;
use std::time::{Duration, Instant};

use crate::common::agent::{Agent, Kind, Surroundings, free_port};
use crate::common::{needs, replies, wait_for};
use rustix::process::Signal;
use serfling::client::{Client, QueryReply, Subscription};
use serfling::model::QueryRequest;

fn counter(client: &mut Client, key: &str) -> u64 {
    client.stats().unwrap()["handlers"][key].parse().unwrap()
}

fn read(path: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

/// Sends a query.
fn ask(client: &mut Client, name: &str, payload: &[u8]) -> Subscription<QueryReply> {
    let mut request = QueryRequest::default();
    request.name = name.into();
    request.payload = Some(payload.to_vec());
    // A handler may take long to start on a busy machine.
    request.timeout = Some(Duration::from_secs(6));
    client.query(&request).unwrap()
}

/// The replies to queries with these names. The queries run concurrently, because each stays open until its timeout.
fn answers<const COUNT: usize>(
    client: &mut Client,
    names: [&str; COUNT],
) -> [Vec<QueryReply>; COUNT] {
    let asked = names.map(|name| ask(client, name, b"cpu"));
    asked.map(|asked| replies(client, &asked))
}

/// Prints a handler's environment, excluding variables added by serfling or by the test.
const ENVIRONMENT: &str =
    "env | grep ^SERF_ | grep -v -e ^SERF_RPC -e ^SERF_SELF_IP= -e ^SERF_SELF_PORT= | sort";

/// Sorts the tags at the end of a member line, because Serf writes them in random order.
fn sorted_tags(line: &str) -> String {
    match line.rsplit_once('\t') {
        Some((member, tags)) if member.matches('\t').count() == 2 => {
            let mut tags: Vec<&str> = tags.split(',').collect();
            tags.sort_unstable();
            format!("{member}\t{}", tags.join(","))
        }
        _ => line.to_owned(),
    }
}

#[test]
#[ignore = "needs serf"]
fn handler_environment_and_input_match_serf() {
    let mut seen = Vec::new();
    for kind in Kind::BOTH {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("seen");
        // One handler at a time, so that their outputs do not mix.
        let script = format!(
            "-event-handler=*=({ENVIRONMENT}; echo =; cat; echo .) >> {}",
            file.display()
        );
        let agent = Agent::start(
            kind,
            &[&script, "-tag", "role=web", "-tag", "Data-Centre.1=a b\tc"],
        );
        let count = |count: usize| {
            wait_for("the handler has run", || {
                read(&file).matches("\n.\n").count() >= count
            });
        };
        count(1);
        let mut client = agent.connect();
        for (number, (name, payload)) in [
            ("deploy", &b"two\nlines"[..]),
            ("empty", b""),
            ("ended", b"by a line\n"),
            ("bytes", b"\x01\x02\xff"),
        ]
        .into_iter()
        .enumerate()
        {
            client.user_event(name, payload, false).unwrap();
            count(2 + number);
        }
        ask(&mut client, "load", b"how much?");
        count(6);
        client.update_tags(&[("role", "db")], &[]).unwrap();
        count(7);
        let text = read(&file);
        assert!(text.contains("SERF_TAG_DATA_CENTRE_1=a b\tc\n"), "{text}");
        seen.push(text.lines().map(sorted_tags).collect::<Vec<_>>());
    }
    assert_eq!(seen[1], seen[0]);
}

/// A handler's environment and input for events about other nodes, with one line per event and member.
fn lines_about_other_nodes(kind: Kind) -> Vec<String> {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("seen");
    let script = format!(
        "-event-handler=*=while IFS= read -r line; do echo \"$({ENVIRONMENT} | tr '\\n' ' ')|$line\"; done >> {}",
        file.display()
    );
    // Longer than the 3 s coalescing period for member events.
    let soon = r#"{"reconnect_timeout": "4s", "tombstone_timeout": "4s"}"#;
    let agent = Agent::start_with(kind, &[&script, "-profile=local"], Some(soon));
    let has = |event: &str, name: &str| {
        wait_for(&format!("{kind:?} sees {event} of {name}"), || {
            let text = read(&file);
            let mut lines = text.lines();
            lines.any(|line| {
                line.contains(&format!("SERF_EVENT={event} "))
                    && line.contains(&format!("|{name}\t"))
            })
        });
    };
    // In the local profile an attempt may take a second.
    let join = format!("-retry-join=127.0.0.1:{}", agent.gossip_port);
    let start = |name: &str| {
        let name = format!("-node={name}");
        Agent::start(
            Kind::Serfling,
            &[
                &name,
                &join,
                "-retry-interval=1s",
                "-tag=role=db",
                "-tag=Data-Centre.1=a,b=c",
                "-profile=local",
            ],
        )
    };
    // In a cluster of two, a failure needs no confirmation.
    let mut fails = start("n2");
    has("member-join", "n2");
    fails.child.kill().unwrap();
    has("member-failed", "n2");
    let leaves = start("n3");
    has("member-join", "n3");
    leaves
        .connect()
        .update_tags(&[("new", "1")], &["role"])
        .unwrap();
    has("member-update", "n3");
    leaves.connect().leave().unwrap();
    has("member-leave", "n3");
    has("member-reap", "n2");
    has("member-reap", "n3");
    let mut client = agent.connect();
    client.user_event("deploy", b"v1", true).unwrap();
    ask(&mut client, "load", b"cpu");
    wait_for("the rest", || {
        read(&file).contains("|v1") && read(&file).contains("|cpu")
    });
    let text = read(&file);
    let mut lines: Vec<String> = text.lines().map(sorted_tags).collect();
    lines.sort();
    lines
}

#[test]
#[ignore = "needs serf"]
fn handler_input_matches_serf_for_every_event_type() {
    let threads = Kind::BOTH.map(|kind| std::thread::spawn(move || lines_about_other_nodes(kind)));
    let seen = threads.map(|thread| thread.join().unwrap());
    assert_eq!(seen[0].len(), 10, "{seen:?}");
    // Lamport times differ, as they count other messages too.
    let without_time = |lines: &[String]| {
        let words = |line: &String| {
            let words = line.split(' ').filter(|word| !word.contains("_LTIME="));
            words.collect::<Vec<_>>().join(" ")
        };
        lines.iter().map(words).collect::<Vec<_>>()
    };
    assert_eq!(without_time(&seen[1]), without_time(&seen[0]));
}

#[test]
#[ignore = "slow"]
fn stdout_only_excludes_stderr_from_responses() {
    let agent = Agent::start(
        Kind::Serfling,
        &[
            "-handler-stdout-only",
            "-event-handler=query:mixed=echo answer; echo complaint >&2",
            "-event-handler=query:wrong=echo only a complaint >&2",
        ],
    );
    let mut client = agent.connect();
    let [mixed, wrong] = answers(&mut client, ["mixed", "wrong"]);
    let (from, payload) = ("n1".to_owned(), b"answer\n".to_vec());
    assert_eq!(
        mixed,
        [QueryReply::Response { from, payload }, QueryReply::Done]
    );
    assert_eq!(wrong, [QueryReply::Done]);
    wait_for("both are logged", || {
        let log = agent.log();
        log.contains("printed errors: complaint\n")
            && log.contains("printed errors: only a complaint\n")
    });
}

#[test]
#[ignore = "needs serf"]
fn handlers_inherit_same_process_state_as_in_serf() {
    let seen = Kind::BOTH.map(|kind| {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("seen");
        let script = format!(
            "-event-handler=user=(ls /proc/self/fd; grep -e ^SigBlk -e ^SigIgn /proc/self/status; pwd; umask; echo .) > {}",
            file.display()
        );
        let agent = Agent::start(kind, &[&script]);
        let mut client = agent.connect();
        let _stream = client.stream("*").unwrap();
        client.user_event("x", b"", false).unwrap();
        wait_for("the handler has run", || read(&file).ends_with(".\n"));
        let line = |line: &str| match line.split_once(":\t") {
            // The C library reserves two signals and ignores them until the executable has started.
            Some((name, mask)) => {
                let mask = u64::from_str_radix(mask, 16).unwrap() & !(0b11 << 31);
                format!("{name} {mask:x}")
            }
            None => line.to_owned(),
        };
        read(&file).lines().map(line).collect::<Vec<_>>()
    });
    assert!(seen[0].contains(&"SigIgn 0".to_owned()), "{seen:?}");
    assert_eq!(seen[1], seen[0]);
}

#[test]
fn handler_environment_has_node_address() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("seen");
    let script = format!(
        "-event-handler=user=echo $SERF_SELF_IP $SERF_SELF_PORT >> {}",
        file.display()
    );
    let agent = Agent::start(Kind::Serfling, &[&script]);
    agent.connect().user_event("x", b"", false).unwrap();
    let expected = format!("127.0.0.1 {}\n", agent.gossip_port);
    wait_for("the address", || read(&file) == expected);
}

#[test]
#[ignore = "needs namespaces"]
fn agent_as_pid_1_reaps_orphans() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("orphan");
    // The orphan leads its own session and outlives its parent.
    let script = format!(
        "-event-handler=user=setsid sh -c 'sleep 0.2; echo gone >> {}' & echo started",
        file.display()
    );
    let wrapper = [needs::unshare(), &["--pid", "--fork", "--kill-child"]].concat();
    let surroundings = Surroundings {
        wrapper: &wrapper,
        ..Surroundings::default()
    };
    let (logs, ports) = (tempfile::tempdir().unwrap(), (free_port(), free_port()));
    let mut agent =
        Agent::start_in_environment(logs, Kind::Serfling, &[&script], surroundings, ports);
    let mut client = agent.connect();
    for _ in 0..3 {
        client.user_event("x", b"", false).unwrap();
    }
    wait_for("the orphans are through", || {
        read(&file) == "gone\n".repeat(3)
    });
    let children = |pid: &str| read(Path::new(&format!("/proc/{pid}/task/{pid}/children")));
    // The child of `unshare` is the agent.
    let first = children(&agent.child.id().to_string());
    assert!(!first.trim().is_empty());
    wait_for("nobody is left", || {
        children(first.trim()).trim().is_empty()
    });
    client.leave().unwrap();
    agent.wait_exit();
}

#[test]
#[ignore = "needs serf"]
fn handler_query_responses_match_serf() {
    let mut told = Vec::new();
    for kind in Kind::BOTH {
        let agent = Agent::start(
            kind,
            &[
                "-event-handler=query:load=read q; echo \"$q: 0.7\"; echo more >&2",
                "-event-handler=query:fails=echo something; exit 3",
                "-event-handler=query:silent=true",
                "-event-handler=query:long=head -c 2000 /dev/zero | tr '\\0' x",
            ],
        );
        let mut client = agent.connect();
        let mut replies = answers(&mut client, ["load", "fails", "silent", "long"]);
        for replies in &mut replies {
            // Serf reports nothing when there is no response.
            replies.retain(|reply| !matches!(reply, QueryReply::Outcome { .. }));
        }
        let log = agent.log();
        assert!(log.contains("exit status 3"), "{kind:?}: {log}");
        let size = match kind {
            Kind::Reference => "",
            Kind::Serfling => " (the response is 2000 bytes)",
        };
        let reason = format!("response exceeds limit of 1024 bytes{size}");
        assert!(log.contains(&reason), "{kind:?}: {log}");
        told.push(replies);
    }
    let from = "n1".to_owned();
    let payload = b"cpu: 0.7\nmore\n".to_vec();
    assert_eq!(told[1][0][0], QueryReply::Response { from, payload });
    assert_eq!(told[1], told[0]);
}

#[test]
#[ignore = "slow"]
fn two_thousand_handler_runs_leak_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("runs");
    let script = format!(
        "-event-handler=user=echo $SERF_USER_EVENT >> {}",
        file.display()
    );
    let agent = Agent::start(Kind::Serfling, &[&script, "-log-level=err"]);
    let mut client = agent.connect();
    let descriptors = || {
        std::fs::read_dir(format!("/proc/{}/fd", agent.child.id()))
            .unwrap()
            .count()
    };
    client.user_event("first", b"", false).unwrap();
    wait_for("the first has run", || read(&file).contains("first"));
    wait_for("it is over", || counter(&mut client, "running") == 0);
    let before = descriptors();
    for number in 0..2000 {
        client
            .user_event(&format!("e{number}"), b"payload", false)
            .unwrap();
    }
    let deadline = Instant::now() + Duration::from_secs(600);
    while counter(&mut client, "started") < 2001 || counter(&mut client, "running") > 0 {
        assert!(Instant::now() < deadline, "the handlers are not through");
        std::thread::sleep(Duration::from_millis(100));
    }
    assert_eq!(counter(&mut client, "dropped"), 0);
    assert_eq!(counter(&mut client, "failed"), 0);
    // All events arrive in order.
    let expected: String = (0..2000).map(|number| format!("e{number}\n")).collect();
    assert_eq!(read(&file), format!("first\n{expected}"));
    wait_for("descriptors are back", || descriptors() == before);
    let children = format!("/proc/{0}/task/{0}/children", agent.child.id());
    assert_eq!(read(Path::new(&children)).trim(), "");
}

#[test]
fn hung_handler_delays_other_handlers_once_and_never_the_agent() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("quick");
    let quick = format!(
        "-event-handler=user=echo $SERF_USER_EVENT >> {}",
        file.display()
    );
    let agent = Agent::start(
        Kind::Serfling,
        &[
            "-event-handler=user=sleep 600",
            &quick,
            "-handler-max-delay=1s",
        ],
    );
    let mut client = agent.connect();
    let stream = client.stream("user").unwrap();
    let start = Instant::now();
    let names = (0..100).map(|number| format!("e{number}"));
    let names: Vec<String> = names.collect();
    for name in &names {
        client.user_event(name, b"", false).unwrap();
    }
    for _ in &names {
        assert!(
            client
                .next(&stream, Some(crate::common::PATIENCE))
                .unwrap()
                .is_some()
        );
    }
    assert!(read(&file).is_empty() || start.elapsed() >= Duration::from_secs(1));
    wait_for("the quick one is through", || {
        read(&file).lines().count() == 100
    });
    assert!(start.elapsed() >= Duration::from_secs(1));
    assert_eq!(read(&file).lines().collect::<Vec<_>>(), names);
    // The hung handler does not start again, and its other events stay queued.
    wait_for("only the hung handler runs", || {
        counter(&mut client, "running") == 1 && counter(&mut client, "queued") == 99
    });
    let log = agent.log();
    assert!(
        log.contains("Script 'sleep 600' is still running after "),
        "{log}"
    );
    assert!(log.contains("slow, execution exceeding 1s"), "{log}");
}

#[test]
fn disconnects_during_handler_run_do_not_affect_other_clients() {
    let folder = tempfile::tempdir().unwrap();
    let snapshot = format!("-snapshot={}", folder.path().join("snapshot").display());
    let slow = "-event-handler=user=sleep 0.05";
    let agent = Agent::start(Kind::Serfling, &[slow, &snapshot]);
    let mut client = agent.connect();
    let stream = client.stream("user").unwrap();
    for number in 0..20 {
        let mut others: Vec<Client> = (0..8).map(|_| agent.connect()).collect();
        for other in &mut others {
            other.stream("*").unwrap();
        }
        client
            .user_event(&format!("e{number}"), b"", false)
            .unwrap();
        // The handler may already have exited.
        wait_for("the handler runs", || {
            counter(&mut client, "started") > number
        });
        drop(others);
    }
    for _ in 0..20 {
        let event = client.next(&stream, Some(crate::common::PATIENCE)).unwrap();
        assert!(event.is_some());
    }
    wait_for("all are through", || counter(&mut client, "started") == 20);
    assert_eq!(counter(&mut client, "dropped"), 0);
}

#[test]
#[ignore = "slow"]
fn handler_ignoring_sigterm_is_killed_with_its_children() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("pids");
    let stubborn = format!(
        "-event-handler=user=trap '' TERM; sleep 600 & echo $$ $! >> {}; wait; wait",
        file.display()
    );
    let agent = Agent::start(Kind::Serfling, &[&stubborn, "-handler-timeout=3s"]);
    let mut client = agent.connect();
    client.user_event("x", b"", false).unwrap();
    wait_for("it has failed", || counter(&mut client, "failed") == 1);
    wait_for("the log says so", || agent.log().contains("signal 9"));
    let pids = read(&file);
    assert_eq!(pids.split_whitespace().count(), 2);
    for pid in pids.split_whitespace() {
        // The process may still be a zombie.
        wait_for("it is gone", || {
            let status = read(Path::new(&format!("/proc/{pid}/status")));
            status.is_empty() || status.contains("State:\tZ")
        });
    }
}

#[test]
fn failures_are_logged_with_the_last_output() {
    let agent = Agent::start(
        Kind::Serfling,
        &[
            "-event-handler=user=head -c 3000000 /dev/zero",
            "-event-handler=user=kill -9 $$",
            "-event-handler=user=echo begins; echo 'no disk' >&2; exit 4",
        ],
    );
    let mut client = agent.connect();
    for _ in 0..5 {
        client.user_event("x", &[b'x'; 400], false).unwrap();
    }
    wait_for("all are through", || {
        counter(&mut client, "started") == 15 && counter(&mut client, "running") == 0
    });
    assert_eq!(counter(&mut client, "failed"), 10);
    let log = agent.log();
    assert!(log.contains("generated 3000000 bytes of output"), "{log}");
    for text in ["signal 9", "exit status 4: begins"] {
        assert!(log.contains(text), "{text}: {log}");
    }
}

#[test]
fn sighup_reloads_handlers_and_tags_and_reports_restart_only_options() {
    let folder = tempfile::tempdir().unwrap();
    let config = folder.path().join("agent.json");
    let seen = folder.path().join("seen");
    let write = |text: String| std::fs::write(&config, text).unwrap();
    let handler = |word: &str| format!("user=echo {word} >> {}", seen.display());
    write(format!(
        r#"{{"tags": {{"role": "web", "keep": "1"}}, "event_handlers": ["{}"]}}"#,
        handler("before")
    ));
    let argument = format!("-config-file={}", config.display());
    let agent = Agent::start(Kind::Serfling, &[&argument]);
    let mut client = agent.connect();
    client.update_tags(&[("rpc", "x")], &[]).unwrap();
    client.user_event("x", b"", false).unwrap();
    wait_for("the first handler runs", || read(&seen) == "before\n");
    write(format!(
        r#"{{"tags": {{"role": "db"}}, "event_handlers": ["{}"], "snapshot_path": "/somewhere/else"}}"#,
        handler("after")
    ));
    agent.signal(Signal::HUP);
    wait_for("it is reloaded", || {
        let log = agent.log();
        log.contains("Reloaded tags") && log.contains("Changes to snapshot_path require a restart")
    });
    client.user_event("x", b"", false).unwrap();
    wait_for("the other handler runs", || {
        read(&seen) == "before\nafter\n"
    });
    let tags = client.members().unwrap().remove(0).tags.clone();
    let tags: Vec<_> = tags.iter().collect();
    assert_eq!(tags, [("role", "db"), ("rpc", "x")]);
    let handlers = client.stats().unwrap().remove("event_handlers").unwrap();
    assert_eq!(
        handlers["user:"],
        format!("echo after >> {}", seen.display())
    );
    // An invalid file changes nothing.
    write("{".to_owned());
    agent.signal(Signal::HUP);
    wait_for("the failure is logged", || {
        agent.log().contains("Failed to reload the configuration")
    });
    client.members().unwrap();
}
