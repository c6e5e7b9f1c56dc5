//! Tests that event handlers get the same input as under Serf, and that a misbehaving handler
//! cannot harm the agent.

mod scripts;

use std::path::Path;
use std::time::Duration;

use crate::common::agent::{Agent, AgentKind, LaunchOptions};
use crate::common::mounts::{mount_tmpfs, run_in_mount_namespace};
use crate::common::process::new_command;
use crate::common::{TEST_TIMEOUT, collect_query_replies, next_event, prerequisites, wait_for};
use rustix::process::Signal;
use serfling::client::{Client, QueryReply, Records};
use serfling::internal::model::QueryParams;

/// Fetches a counter from the `handlers` section of the agent's stats.
fn fetch_handler_stat(client: &Client, stat_name: &str) -> u64 {
    client.stats().wait().unwrap()["handlers"][stat_name]
        .parse()
        .unwrap()
}

fn fetch_problem(client: &Client, kind: &str) -> Option<String> {
    client.stats().wait().unwrap()["problems"]
        .get(kind)
        .cloned()
}

/// Reads a file that a handler writes. A file that does not exist yet reads as empty.
fn read_lossy(path: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

fn send_query(client: &Client, name: &str, payload: &[u8]) -> Records<QueryReply> {
    let mut request = QueryParams::default();
    request.name = name.into();
    request.payload = Some(payload.to_vec());
    // A handler may take long to start on a busy machine.
    request.timeout = Some(Duration::from_secs(6));
    client.query_replies(&request).wait().unwrap()
}

/// Sends a query for each name and returns each query's replies. The queries run concurrently,
/// because each stays open until its timeout.
fn run_queries<const COUNT: usize>(
    client: &Client,
    names: [&str; COUNT],
) -> [Vec<QueryReply>; COUNT] {
    let queries = names.map(|name| send_query(client, name, b"cpu"));
    queries.map(collect_query_replies)
}

/// A shell command that prints a handler's `SERF_*` variables, except those that only serfling or
/// the test sets.
const PRINT_ENVIRONMENT_COMMAND: &str =
    "env | grep ^SERF_ | grep -Ev '^SERF_(RPC|SELF_IP=|SELF_PORT=|SENDER=)' | sort";

/// Sorts the tags at the end of a member line, because Serf writes them in random order.
fn with_sorted_tags(line: &str) -> String {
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
    let [serf_output, serfling_output] = AgentKind::BOTH.map(|kind| {
        let dir = tempfile::tempdir().unwrap();
        let output_path = dir.path().join("seen");
        // Each invocation ends its output with a line containing a dot. The test waits for that
        // line before it sends the next event, so that invocations do not interleave.
        let handler_flag = format!(
            "-event-handler=*=({PRINT_ENVIRONMENT_COMMAND}; echo =; cat; echo .) >> {}",
            output_path.display()
        );
        let agent = Agent::start(
            kind,
            &[
                &handler_flag,
                "-tag",
                "role=web",
                "-tag",
                "Data-Centre.1=a b\tc",
            ],
        );
        let mut invocation_count = 0;
        let mut wait_for_next_invocation = || {
            invocation_count += 1;
            wait_for("the handler has run", || {
                read_lossy(&output_path).matches("\n.\n").count() >= invocation_count
            });
        };
        // The agent's own join triggers the first invocation.
        wait_for_next_invocation();
        let client = agent.connect();
        for (name, payload) in [
            ("deploy", &b"two\nlines"[..]),
            ("empty", b""),
            ("ended", b"by a line\n"),
            ("bytes", b"\x01\x02\xff"),
        ] {
            client.broadcast(name, payload).wait().unwrap();
            wait_for_next_invocation();
        }
        send_query(&client, "load", b"how much?");
        wait_for_next_invocation();
        client.update_tags([("role", "db")], []).wait().unwrap();
        wait_for_next_invocation();
        let output = read_lossy(&output_path);
        assert!(
            output.contains("SERF_TAG_DATA_CENTRE_1=a b\tc\n"),
            "{output}"
        );
        output.lines().map(with_sorted_tags).collect::<Vec<_>>()
    });
    assert_eq!(serfling_output, serf_output);
}

/// Triggers every type of event and returns what a handler saw, sorted. Each line holds the
/// handler's environment, a `|`, and one line of its standard input.
fn record_handler_input(kind: AgentKind) -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    let output_path = dir.path().join("seen");
    let handler_flag = format!(
        "-event-handler=*=while IFS= read -r line; do echo \"$({PRINT_ENVIRONMENT_COMMAND} | tr '\\n' ' ')|$line\"; done >> {}",
        output_path.display()
    );
    // Reap departed members soon, but only after the 3 s coalescing period for member events, so
    // that the handler sees the departure first.
    let config = r#"{"reconnect_timeout": "4s", "tombstone_timeout": "4s"}"#;
    let agent = Agent::start_with_config(kind, &[&handler_flag, "-profile=local"], Some(config));
    let wait_for_event = |event: &str, name: &str| {
        wait_for(&format!("{kind:?} sees {event} of {name}"), || {
            let output = read_lossy(&output_path);
            let mut lines = output.lines();
            lines.any(|line| {
                line.contains(&format!("SERF_EVENT={event} "))
                    && line.contains(&format!("|{name}\t"))
            })
        });
    };
    // In the local profile, a join attempt times out after a second, so retry.
    let join_flag = format!("-retry-join=127.0.0.1:{}", agent.gossip_port);
    let start_peer = |name: &str| {
        let node_flag = format!("-node={name}");
        Agent::start(
            AgentKind::Serfling,
            &[
                &node_flag,
                &join_flag,
                "-retry-interval=1s",
                "-tag=role=db",
                "-tag=Data-Centre.1=a,b=c",
                "-profile=local",
            ],
        )
    };
    // Fail `n2` while the cluster has only two nodes, so that the suspicion does not wait for
    // confirmations from other members.
    let mut failing_peer = start_peer("n2");
    wait_for_event("member-join", "n2");
    failing_peer.child.kill().unwrap();
    wait_for_event("member-failed", "n2");
    let leaving_peer = start_peer("n3");
    wait_for_event("member-join", "n3");
    leaving_peer
        .connect()
        .update_tags([("new", "1")], ["role"])
        .wait()
        .unwrap();
    wait_for_event("member-update", "n3");
    leaving_peer.connect().leave().wait().unwrap();
    wait_for_event("member-leave", "n3");
    wait_for_event("member-reap", "n2");
    wait_for_event("member-reap", "n3");
    let client = agent.connect();
    client.broadcast_coalescing("deploy", b"v1").wait().unwrap();
    send_query(&client, "load", b"cpu");
    wait_for("the event and the query are handled", || {
        read_lossy(&output_path).contains("|v1") && read_lossy(&output_path).contains("|cpu")
    });
    let output = read_lossy(&output_path);
    let mut lines: Vec<String> = output.lines().map(with_sorted_tags).collect();
    lines.sort();
    lines
}

#[test]
#[ignore = "needs serf"]
fn handler_input_matches_serf_for_every_event_type() {
    let threads =
        AgentKind::BOTH.map(|kind| std::thread::spawn(move || record_handler_input(kind)));
    let [serf_output, serfling_output] = threads.map(|thread| thread.join().unwrap());
    // Three joins, a failure, an update, a leave, two reaps, the user event and the query.
    assert_eq!(serf_output.len(), 10, "{serf_output:?}");
    // Lamport times differ between the implementations, because other messages also advance the
    // clocks.
    let without_ltime = |lines: &[String]| {
        let strip_ltime = |line: &String| {
            let words = line.split(' ').filter(|word| !word.contains("_LTIME="));
            words.collect::<Vec<_>>().join(" ")
        };
        lines.iter().map(strip_ltime).collect::<Vec<_>>()
    };
    assert_eq!(without_ltime(&serfling_output), without_ltime(&serf_output));
}

#[test]
#[ignore = "slow"]
fn stdout_only_excludes_stderr_from_responses() {
    let agent = Agent::start(
        AgentKind::Serfling,
        &[
            "-handler-stdout-only",
            "-event-handler=query:mixed=echo answer; echo complaint >&2",
            "-event-handler=query:wrong=echo only a complaint >&2",
        ],
    );
    let client = agent.connect();
    let [mixed_replies, stderr_only_replies] = run_queries(&client, ["mixed", "wrong"]);
    assert!(
        matches!(&mixed_replies[..], [QueryReply::Response { from, payload, .. }, QueryReply::Done] if from == "n1" && payload == b"answer\n"),
        "{mixed_replies:?}"
    );
    assert_eq!(stderr_only_replies, [QueryReply::Done]);
    wait_for("both error outputs are logged", || {
        let log = agent.log();
        log.contains("printed errors: complaint\n")
            && log.contains("printed errors: only a complaint\n")
    });
}

#[test]
#[ignore = "needs serf"]
fn handlers_inherit_same_process_state_as_in_serf() {
    let [serf_output, serfling_output] = AgentKind::BOTH.map(|kind| {
        let dir = tempfile::tempdir().unwrap();
        let output_path = dir.path().join("seen");
        let handler_flag = format!(
            "-event-handler=user=(ls /proc/self/fd; grep -e ^SigBlk -e ^SigIgn /proc/self/status; pwd; umask; echo .) > {}",
            output_path.display()
        );
        let agent = Agent::start(kind, &[&handler_flag]);
        let client = agent.connect();
        let _stream = client.subscribe("*").wait().unwrap();
        client.broadcast("x", b"").wait().unwrap();
        wait_for("the handler has run", || read_lossy(&output_path).ends_with(".\n"));
        let normalize_line = |line: &str| match line.split_once(":\t") {
            // Mask out signals 32 and 33, which the C library reserves for itself and ignores while
            // it spawns a process.
            Some((name, mask)) => {
                let mask = u64::from_str_radix(mask, 16).unwrap() & !(0b11 << 31);
                format!("{name} {mask:x}")
            }
            None => line.to_owned(),
        };
        read_lossy(&output_path).lines().map(normalize_line).collect::<Vec<_>>()
    });
    assert!(
        serf_output.contains(&"SigIgn 0".to_owned()),
        "{serf_output:?}"
    );
    assert_eq!(serfling_output, serf_output);
}

#[test]
fn handler_environment_has_node_address() {
    let dir = tempfile::tempdir().unwrap();
    let output_path = dir.path().join("seen");
    let handler_flag = format!(
        "-event-handler=user=echo $SERF_SELF_IP $SERF_SELF_PORT >> {}",
        output_path.display()
    );
    let agent = Agent::start(AgentKind::Serfling, &[&handler_flag]);
    agent.connect().broadcast("x", b"").wait().unwrap();
    let expected = format!("127.0.0.1 {}\n", agent.gossip_port);
    wait_for("the handler prints the address", || {
        read_lossy(&output_path) == expected
    });
}

#[test]
#[ignore = "needs namespaces"]
fn agent_as_pid_1_reaps_orphans() {
    let dir = tempfile::tempdir().unwrap();
    let output_path = dir.path().join("orphan");
    // The orphan leads its own session and outlives its parent.
    let handler_flag = format!(
        "-event-handler=user=setsid sh -c 'sleep 0.2; echo gone >> {}' & echo started",
        output_path.display()
    );
    let wrapper = [
        prerequisites::unshare_prefix(),
        &["--pid", "--fork", "--kill-child"],
    ]
    .concat();
    let launch_options = LaunchOptions {
        wrapper: &wrapper,
        ..LaunchOptions::default()
    };
    let mut agent =
        Agent::start_with_launch_options(AgentKind::Serfling, &[&handler_flag], launch_options);
    let client = agent.connect();
    for _ in 0..3 {
        client.broadcast("x", b"").wait().unwrap();
    }
    wait_for("the orphans have finished", || {
        read_lossy(&output_path) == "gone\n".repeat(3)
    });
    let children_of =
        |pid: &str| read_lossy(Path::new(&format!("/proc/{pid}/task/{pid}/children")));
    // The child of `unshare` is the agent.
    let agent_pid = children_of(&agent.child.id().to_string());
    assert!(!agent_pid.trim().is_empty());
    wait_for("the orphans are reaped", || {
        children_of(agent_pid.trim()).trim().is_empty()
    });
    client.leave().wait().unwrap();
    agent.wait_for_exit();
}

#[test]
#[ignore = "needs serf"]
fn handler_query_responses_match_serf() {
    let [serf_replies, serfling_replies] = AgentKind::BOTH.map(|kind| {
        let agent = Agent::start(
            kind,
            &[
                "-event-handler=query:load=read q; echo \"$q: 0.7\"; echo more >&2",
                "-event-handler=query:fails=echo something; exit 3",
                "-event-handler=query:silent=true",
                "-event-handler=query:long=head -c 2000 /dev/zero | tr '\\0' x",
            ],
        );
        let client = agent.connect();
        let mut replies_by_query = run_queries(&client, ["load", "fails", "silent", "long"]);
        for replies in &mut replies_by_query {
            // Only serfling reports the outcome of a handler that sends no response, so exclude
            // outcomes from the comparison.
            replies.retain(|reply| !matches!(reply, QueryReply::Outcome { .. }));
        }
        let log = agent.log();
        assert!(log.contains("exit status 3"), "{kind:?}: {log}");
        let size_suffix = match kind {
            AgentKind::GoSerf => "",
            AgentKind::Serfling => " (the response is 2000 bytes)",
        };
        let expected_error = format!("response exceeds limit of 1024 bytes{size_suffix}");
        assert!(log.contains(&expected_error), "{kind:?}: {log}");
        replies_by_query
    });
    let [load_replies, ..] = &serfling_replies;
    assert!(
        matches!(&load_replies[0], QueryReply::Response { from, payload, .. } if from == "n1" && payload == b"cpu: 0.7\nmore\n"),
        "{load_replies:?}"
    );
    assert_eq!(serfling_replies, serf_replies);
}

#[test]
#[ignore = "slow"]
fn many_invocations_run_in_order_and_leak_nothing() {
    const EVENT_COUNT: u64 = 2000;
    let dir = tempfile::tempdir().unwrap();
    let output_path = dir.path().join("runs");
    let handler_flag = format!(
        "-event-handler=user=echo $SERF_USER_EVENT >> {}",
        output_path.display()
    );
    let agent = Agent::start(AgentKind::Serfling, &[&handler_flag, "-log-level=err"]);
    let client = agent.connect();
    let open_fd_count = || {
        std::fs::read_dir(format!("/proc/{}/fd", agent.child.id()))
            .unwrap()
            .count()
    };
    // Run one handler first, so that the baseline includes descriptors that the agent opens only
    // once.
    client.broadcast("first", b"").wait().unwrap();
    wait_for("the first handler has run", || {
        read_lossy(&output_path).contains("first")
    });
    wait_for("the handler has exited", || {
        fetch_handler_stat(&client, "running") == 0
    });
    let initial_fd_count = open_fd_count();
    for index in 0..EVENT_COUNT {
        client
            .broadcast(format!("e{index}"), b"payload")
            .wait()
            .unwrap();
    }
    // Limit the time of each invocation, because an emulator needs minutes for all of them.
    for index in 0..EVENT_COUNT {
        wait_for(&format!("the handler for e{index} has started"), || {
            fetch_handler_stat(&client, "started") > 1 + index
        });
    }
    wait_for("the last handler has exited", || {
        fetch_handler_stat(&client, "running") == 0
    });
    assert_eq!(fetch_handler_stat(&client, "dropped"), 0);
    assert_eq!(fetch_handler_stat(&client, "failed"), 0);
    // All events arrive in order.
    let expected: String = (0..EVENT_COUNT)
        .map(|index| format!("e{index}\n"))
        .collect();
    assert_eq!(read_lossy(&output_path), format!("first\n{expected}"));
    wait_for("all file descriptors are released", || {
        open_fd_count() == initial_fd_count
    });
    let children_path = format!("/proc/{0}/task/{0}/children", agent.child.id());
    assert_eq!(read_lossy(Path::new(&children_path)).trim(), "");
}

#[test]
fn slow_handler_holds_up_user_events_and_is_named_but_blocks_nothing_else() {
    let dir = tempfile::tempdir().unwrap();
    let gate_path = dir.path().join("gate");
    let output_path = dir.path().join("output");
    std::fs::write(&gate_path, "").unwrap();
    let gate = gate_path.display();
    let output = output_path.display();
    let agent = Agent::start(
        AgentKind::Serfling,
        &[
            &format!(
                "-event-handler=user:deploy=while [ -e {gate} ]; do sleep 0.1; done; echo v2 >> {output}"
            ),
            &format!("-event-handler=user:rollback=echo v1 >> {output}"),
            &format!("-event-handler=member-update=echo update >> {output}"),
            "-handler-max-delay=200ms",
        ],
    );
    let client = agent.connect();
    let mut stream = client.subscribe("user").wait().unwrap();
    for name in ["deploy", "rollback"] {
        client.broadcast(name, b"").wait().unwrap();
        assert!(next_event(&mut stream, TEST_TIMEOUT).is_some());
    }
    client.set_tag("role", "web").wait().unwrap();
    wait_for("the member event is handled", || {
        read_lossy(&output_path).contains("update")
    });
    assert_eq!(read_lossy(&output_path), "update\n");
    let problem = fetch_problem(&client, "handler-overdue").unwrap();
    assert!(
        problem.contains("further events: user:deploy (for "),
        "{problem}"
    );
    assert!(
        problem.contains("1 waiting; `kill -s KILL -- -"),
        "{problem}"
    );
    wait_for("the log says what waits", || {
        agent.log().contains("only with events of the same kind")
    });

    std::fs::remove_file(&gate_path).unwrap();
    wait_for("the rollback follows the deployment", || {
        read_lossy(&output_path) == "update\nv2\nv1\n"
    });
    assert_eq!(fetch_problem(&client, "handler-overdue"), None);
}

#[test]
fn catch_all_handler_that_holds_up_member_events_is_named_without_its_event() {
    let handler = "[ $SERF_EVENT != user ] || while kill -0 $PPID; do sleep 1; done";
    let dir = tempfile::tempdir().unwrap();
    let script = dir.path().join("router.sh");
    std::fs::write(&script, handler).unwrap();
    let flag = format!("-event-handler=. {}", script.display());
    let agent = Agent::start(AgentKind::Serfling, &[&flag, "-handler-max-delay=200ms"]);
    let client = agent.connect();
    client.broadcast("private-name", b"").wait().unwrap();
    client.set_tag("role", "web").wait().unwrap();
    wait_for("the handler is named", || {
        fetch_problem(&client, "handler-overdue")
            .is_some_and(|problem| problem.contains("events: user (for "))
    });
}

#[test]
fn disconnects_during_invocation_do_not_affect_other_clients() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot_flag = format!("-snapshot={}", dir.path().join("snapshot").display());
    let slow_handler_flag = "-event-handler=user=sleep 0.05";
    let agent = Agent::start(AgentKind::Serfling, &[slow_handler_flag, &snapshot_flag]);
    let client = agent.connect();
    let mut stream = client.subscribe("user").wait().unwrap();
    for index in 0..20 {
        let subscribers = [(); 8].map(|()| agent.connect().subscribe("*").wait().unwrap());
        client.broadcast(format!("e{index}"), b"").wait().unwrap();
        // Check the number of started invocations, because a short one may already have exited.
        wait_for("the handler runs", || {
            fetch_handler_stat(&client, "started") > index
        });
        drop(subscribers);
    }
    for _ in 0..20 {
        let event = next_event(&mut stream, TEST_TIMEOUT);
        assert!(event.is_some());
    }
    wait_for("all invocations are counted", || {
        fetch_handler_stat(&client, "started") == 20
    });
    assert_eq!(fetch_handler_stat(&client, "dropped"), 0);
}

#[test]
fn queue_overflow_is_listed_as_problem() {
    let config = tempfile::Builder::new().suffix(".json").tempfile().unwrap();
    let options = r#"{"memory_budget_bytes": 6291456, "user_event_size_limit": 9216}"#;
    std::fs::write(&config, options).unwrap();
    let config_flag = format!("-config-file={}", config.path().display());
    // The handler never finishes, but exits with its agent so that the test leaves no process
    // behind.
    let handler_flag = "-event-handler=user=while kill -0 $PPID; do sleep 1; done";
    let agent = Agent::start(AgentKind::Serfling, &[&config_flag, handler_flag]);
    let client = agent.connect();
    assert!(client.stats().wait().unwrap()["problems"].is_empty());
    // These events exceed the handlers' share of the memory budget.
    for _ in 0..300 {
        client.broadcast("x", [b'x'; 8000]).wait().unwrap();
    }
    wait_for("the overflow is listed", || {
        client.stats().wait().unwrap()["problems"].contains_key("events-dropped")
    });
    wait_for("the log names the limit", || {
        agent
            .log()
            .contains("the memory budget limits their queue to 256 KiB")
    });
}

#[test]
#[ignore = "slow"]
fn handler_ignoring_sigterm_is_killed_with_descendants() {
    let dir = tempfile::tempdir().unwrap();
    let pids_path = dir.path().join("pids");
    let handler_flag = format!(
        "-event-handler=user=trap '' TERM; sleep 600 & echo $$ $! >> {}; wait; wait",
        pids_path.display()
    );
    let agent = Agent::start(AgentKind::Serfling, &[&handler_flag, "-handler-timeout=3s"]);
    let client = agent.connect();
    client.broadcast("x", b"").wait().unwrap();
    wait_for("the handler has failed", || {
        fetch_handler_stat(&client, "failed") == 1
    });
    wait_for("the kill is logged", || agent.log().contains("signal 9"));
    let pids = read_lossy(&pids_path);
    assert_eq!(pids.split_whitespace().count(), 2);
    for pid in pids.split_whitespace() {
        // A killed process counts as exited even if it has not been reaped yet.
        wait_for("the process has exited", || {
            let status = read_lossy(Path::new(&format!("/proc/{pid}/status")));
            status.is_empty() || status.contains("State:\tZ")
        });
    }
}

#[test]
#[ignore = "needs setsid"]
fn service_of_a_timed_out_handler_blocks_no_later_event_or_query() {
    for (filter, ending) in [
        ("user", "sleep 600"),
        ("query", "sleep 600"),
        // The agent already waits for the service's output when the timeout expires.
        ("query", "kill $$"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let runs_path = dir.path().join("runs");
        // The service inherits the handler's output, and exits when the directory is deleted.
        let service = "touch started; while [ -e runs ]; do touch alive; sleep 0.1; done";
        let handler_flag = format!(
            "-event-handler={filter}=cd {}; read version; echo $version >>runs
            [ $version = v1 ] || exit 0
            setsid sh -c '{service}' &
            until [ -e started ]; do sleep 0.1; done; {ending}",
            dir.path().display()
        );
        let agent = Agent::start(AgentKind::Serfling, &[&handler_flag, "-handler-timeout=3s"]);
        let client = agent.connect();
        for (version, expected_runs) in [("v1", "v1\n"), ("v2", "v1\nv2\n")] {
            if filter == "user" {
                client.broadcast("restart", version).wait().unwrap();
            } else {
                send_query(&client, "restart", version.as_bytes());
            }
            wait_for(&format!("{filter} {version} runs, with {ending}"), || {
                read_lossy(&runs_path) == expected_runs
            });
        }
        let alive_path = dir.path().join("alive");
        let _ = std::fs::remove_file(&alive_path);
        wait_for("the service is still running", || alive_path.exists());
        assert_eq!(fetch_handler_stat(&client, "timeouts"), 1);
    }
}

#[test]
fn handler_failures_are_logged_with_last_output() {
    let agent = Agent::start(
        AgentKind::Serfling,
        &[
            "-event-handler=user=head -c 3000000 /dev/zero",
            "-event-handler=user=kill -9 $$",
            "-event-handler=user=echo begins; echo 'no disk' >&2; exit 4",
        ],
    );
    let client = agent.connect();
    for _ in 0..5 {
        client.broadcast("x", [b'x'; 400]).wait().unwrap();
    }
    wait_for("all invocations are counted", || {
        fetch_handler_stat(&client, "started") == 15 && fetch_handler_stat(&client, "running") == 0
    });
    // Each of the five events invokes three handlers. Excessive output is only logged; the other
    // two fail.
    assert_eq!(fetch_handler_stat(&client, "failed"), 10);
    let log = agent.log();
    assert!(log.contains("generated 3000000 bytes of output"), "{log}");
    for failure_reason in ["signal 9", "exit status 4: begins"] {
        assert!(log.contains(failure_reason), "{failure_reason}: {log}");
    }
}

#[test]
fn sighup_reloads_handlers_and_tags_and_reports_restart_only_options() {
    let dir = tempfile::tempdir().unwrap();
    let config_path = dir.path().join("agent.json");
    let output_path = dir.path().join("seen");
    let write_config = |config: String| std::fs::write(&config_path, config).unwrap();
    let handler_printing =
        |marker: &str| format!("user=echo {marker} >> {}", output_path.display());
    write_config(format!(
        r#"{{"tags": {{"role": "web", "keep": "1"}}, "event_handlers": ["{}"]}}"#,
        handler_printing("before")
    ));
    let config_flag = format!("-config-file={}", config_path.display());
    let agent = Agent::start(AgentKind::Serfling, &[&config_flag]);
    let client = agent.connect();
    client.update_tags([("rpc", "x")], []).wait().unwrap();
    client.broadcast("x", b"").wait().unwrap();
    wait_for("the first handler runs", || {
        read_lossy(&output_path) == "before\n"
    });
    write_config(format!(
        r#"{{"tags": {{"role": "db"}}, "event_handlers": ["{}"], "snapshot_path": "/somewhere/else"}}"#,
        handler_printing("after")
    ));
    agent.signal(Signal::HUP);
    wait_for("the configuration is reloaded", || {
        let log = agent.log();
        log.contains("Reloaded tags") && log.contains("Changes to snapshot_path require a restart")
    });
    client.broadcast("x", b"").wait().unwrap();
    wait_for("the new handler runs", || {
        read_lossy(&output_path) == "before\nafter\n"
    });
    let tags = client.members().wait().unwrap()[0].tags().clone();
    let tags: Vec<_> = tags.iter().collect();
    // The tag that was removed from the file is gone, but the tag that was set over RPC remains.
    assert_eq!(tags, [("role", "db"), ("rpc", "x")]);
    let handlers = client
        .stats()
        .wait()
        .unwrap()
        .remove("event_handlers")
        .unwrap();
    assert_eq!(
        handlers["user:"],
        format!("echo after >> {}", output_path.display())
    );
    let problems = client.stats().wait().unwrap().remove("problems").unwrap();
    assert!(problems["restart-required"].contains("snapshot_path"));
    // The warning repeats for as long as the file differs from the configuration in effect.
    agent.signal(Signal::HUP);
    wait_for("the second reload warns too", || {
        let log = agent.log();
        log.matches("Changes to snapshot_path require a restart")
            .count()
            == 2
    });
    // An invalid file changes nothing.
    write_config("{".to_owned());
    agent.signal(Signal::HUP);
    wait_for("the failure is logged", || {
        agent.log().contains("Failed to reload the configuration")
    });
    let problem = fetch_problem(&client, "reload-failed").unwrap();
    assert!(
        problem.contains(&*config_path.to_string_lossy()),
        "{problem}"
    );
    // The node rejects these tags only after the files have been loaded.
    write_config(format!(r#"{{"tags": {{"a": "{}"}}}}"#, "x".repeat(600)));
    agent.signal(Signal::HUP);
    wait_for("the tags are rejected", || {
        fetch_problem(&client, "reload-failed").is_some_and(|text| text.contains("in tags"))
    });
    write_config("{}".to_owned());
    agent.signal(Signal::HUP);
    wait_for("a valid reload ends the problem", || {
        fetch_problem(&client, "reload-failed").is_none()
    });
}

#[test]
fn failed_handler_is_problem_until_it_succeeds_or_is_removed() {
    let config = r#"{"event_handlers": ["user:deploy=exit $(cat) # secret", "user:other=true"]}"#;
    let agent = Agent::start_with_config(AgentKind::Serfling, &[], Some(config));
    let client = agent.connect();
    let run_handler = |name: &str, exit_code: &str| {
        let started_count = fetch_handler_stat(&client, "started");
        client.broadcast(name, exit_code.as_bytes()).wait().unwrap();
        wait_for("the handler exits", || {
            fetch_handler_stat(&client, "started") > started_count
                && fetch_handler_stat(&client, "running") == 0
        });
        fetch_problem(&client, "handler-failed")
    };
    let problem = run_handler("deploy", "3").unwrap();
    assert!(
        problem.contains(": user:deploy (exit status 3). ") && !problem.contains("secret"),
        "{problem}"
    );
    assert_eq!(run_handler("other", "0"), Some(problem));
    assert_eq!(run_handler("deploy", "0"), None);
    assert!(run_handler("deploy", "1").is_some());
    std::fs::write(agent.dir().join("config.json"), "{}").unwrap();
    agent.signal(Signal::HUP);
    wait_for("the handler is removed", || {
        fetch_problem(&client, "handler-failed").is_none()
    });
}

/// The container image has no shell. An error that named only the handler would suggest that the
/// handler is missing.
#[test]
#[ignore = "needs namespaces"]
fn missing_shell_is_named_in_log_and_check() {
    run_in_mount_namespace("handlers::missing_shell_is_named_in_log_and_check", || {
        let binary = AgentKind::Serfling.binary();
        let handler_flag = format!("-event-handler=query:version='{binary}' version");
        let agent = Agent::start(AgentKind::Serfling, &[&handler_flag]);
        mount_tmpfs(Path::new("/bin"), 4);

        let client = agent.connect();
        let _replies = send_query(&client, "version", b"");
        wait_for("the log names the shell", || {
            let error = "version': failed to start /bin/sh: No such file or directory";
            agent.log().contains(error)
        });

        let output = new_command(binary)
            .args(["agent", "-check", "-bind=127.0.0.1:0", "-rpc-addr=off"])
            .arg(&handler_flag)
            .output()
            .unwrap();
        assert!(!output.status.success(), "{output:?}");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains("cannot run /bin/sh"), "{output:?}");
    });
}

#[test]
fn reload_that_edits_and_reorders_handlers_skips_no_waiting_event() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("config.json");
    let gate_path = dir.path().join("gate");
    std::fs::write(&gate_path, "").unwrap();
    let directory = dir.path().display();
    let slow =
        format!("user=cat >> {directory}/slow; while [ -e {directory}/gate ]; do sleep 0.1; done");
    let fast = format!("user=cat >> {directory}/fast");
    let marker = format!("member-update=touch {directory}/marker");
    let config = format!(r#"{{"event_handlers": ["{slow}", "{fast}", "{marker}"]}}"#);
    std::fs::write(&path, config).unwrap();
    let config_flag = format!("-config-file={}", path.display());
    let agent = Agent::start(
        AgentKind::Serfling,
        &[&config_flag, "-handler-max-delay=200ms"],
    );
    let client = agent.connect();
    for payload in [b"1", b"2", b"3"] {
        client.broadcast("e", payload).wait().unwrap();
    }
    client.set_tag("role", "web").wait().unwrap();
    wait_for("every handler that need not wait has run", || {
        dir.path().join("marker").exists()
    });

    let edited = format!(r#"{{"event_handlers": ["{fast} # edited", "{slow} # edited"]}}"#);
    std::fs::write(&path, edited).unwrap();
    agent.signal(Signal::HUP);
    wait_for("the agent has reloaded", || {
        let handlers = &client.stats().wait().unwrap()["event_handlers"];
        handlers.values().all(|script| script.ends_with("edited"))
    });
    std::fs::remove_file(&gate_path).unwrap();
    wait_for("all handlers have run", || {
        fetch_handler_stat(&client, "queued") == 0 && fetch_handler_stat(&client, "running") == 0
    });
    for name in ["slow", "fast"] {
        assert_eq!(read_lossy(&dir.path().join(name)), "1\n2\n3\n", "{name}");
    }
}
