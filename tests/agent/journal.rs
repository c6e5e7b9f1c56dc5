//! Tests what becomes of the events that wait for handlers if the disk is slow, read-only or
//! failing, or if memory is short. The unit tests of `snapshot::journal` and `AgentCore` cover the
//! rules of the journal itself.

#[cfg(target_os = "linux")]
mod shortages;

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rustix::process::Signal;

use crate::common::agent::{Agent, AgentKind, LaunchOptions};
use crate::common::mounts::{make_read_only, run_in_mount_namespace, unmount};
use crate::common::{tempdir_in_memory, wait_for};

/// Appends the name of each event to the file `ran`, and then blocks while the file `hold` exists.
/// The marker `last` never blocks, because a test that has seen it may create that file at once.
const HANDLER_FLAG: &str = "-event-handler=user=echo $SERF_USER_EVENT >>ran; \
    while [ -e hold ] && [ $SERF_USER_EVENT != last ]; do sleep 0.05; done";
const LARGE_EVENTS_CONFIG: &str = r#"{"user_event_size_limit": 9000}"#;

/// The working directory of successive agents, whose snapshot is `state/snapshot`.
struct Host {
    dir: tempfile::TempDir,
}

impl Host {
    fn new() -> Self {
        let host = Self {
            dir: tempdir_in_memory(),
        };
        fs::create_dir(host.path("state")).unwrap();
        for dir in [".", "state"] {
            fs::set_permissions(host.path(dir), PermissionsExt::from_mode(0o700)).unwrap();
        }
        host.write_snapshot("");
        host
    }

    /// A host whose agent was killed while events named by their numbers were waiting.
    fn after_crash(event_count: usize, payload: &[u8]) -> Self {
        let payload = BASE64.encode(payload);
        let mut lines = "#run\n".to_owned();
        for number in 0..event_count {
            let name = BASE64.encode(number.to_string());
            writeln!(lines, "#queued: {number} 0 0  {name} {payload}").unwrap();
        }
        lines.push_str("#journal: 0 -\n");
        let host = Self::new();
        host.write_snapshot(&lines);
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn write_snapshot(&self, lines: &str) {
        let path = self.path("state/snapshot");
        fs::write(&path, lines).unwrap();
        fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
    }

    /// Gives the snapshot a second name, so that the agent cannot replace it by renaming.
    fn force_rewrites_in_place(&self) {
        fs::hard_link(self.path("state/snapshot"), self.path("link")).unwrap();
    }

    fn set_handlers_held(&self, is_held: bool) {
        if is_held {
            fs::write(self.path("hold"), "").unwrap();
        } else {
            fs::remove_file(self.path("hold")).unwrap();
        }
    }

    fn start(&self, flags: &[&str]) -> Agent {
        self.start_with(flags, LaunchOptions::default())
    }

    fn start_with(&self, flags: &[&str], options: LaunchOptions<'_>) -> Agent {
        let dir = self.dir.path().display();
        let options = LaunchOptions {
            shell_prelude: &format!("cd '{dir}'\n{}", options.shell_prelude),
            ..options
        };
        let args = [&["-snapshot=state/snapshot"], flags].concat();
        Agent::start_with_launch_options(AgentKind::Serfling, &args, options)
    }

    /// Waits until the agent has handled all events so far, and returns those that have ever run.
    fn handled_events(&self, agent: &Agent) -> Vec<String> {
        agent.connect().broadcast("last", b"").wait().unwrap();
        wait_for("the last event runs", || {
            self.read("ran").ends_with("last\n")
        });
        let ran = self.read("ran");
        let names = ran.lines().filter(|name| *name != "last");
        names.map(str::to_owned).collect()
    }
}

fn stop(mut agent: Agent, signal: Signal) -> String {
    agent.signal(signal);
    agent.wait_for_exit();
    agent.log()
}

/// The sum of the numbers that follow `prefix` in a log.
fn logged_total(log: &str, prefix: &str) -> usize {
    let rests = log.split(prefix).skip(1);
    let words = rests.map(|rest| rest.split(' ').next().unwrap());
    words.map(|word| word.parse::<usize>().unwrap()).sum()
}

#[test]
#[ignore = "needs strace"]
fn first_handler_after_a_crash_waits_for_a_slow_disk() {
    let host = Host::after_crash(1, b"");
    // The start and the handler need two syncs each, and a handler waits for 5 seconds at most.
    let options = LaunchOptions {
        wrapper: &[
            "strace",
            "-D",
            "-f",
            "-o/dev/null",
            "-etrace=fsync",
            "-einject=fsync:delay_enter=2000000",
        ],
        ..LaunchOptions::default()
    };
    let handler_flag = "-event-handler=user=cp state/snapshot copy; mv copy seen";
    // The join delays the handler until the start's write has begun.
    let seed = Agent::start(AgentKind::Serfling, &["-node=seed"]);
    let join_flag = format!("-join=127.0.0.1:{}", seed.gossip_port);
    let _agent = host.start_with(&[handler_flag, &join_flag], options);
    wait_for("the handler runs", || host.path("seen").exists());
    // If the handler rebooted the host, this would be the snapshot of the next run.
    let seen = host.read("seen");
    assert!(
        !seen.contains("#queued") && !seen.contains("#unhandled"),
        "{seen}"
    );
}

#[test]
#[ignore = "needs strace"]
fn stop_on_a_hung_disk_reports_the_waiting_events() {
    let host = Host::new();
    // This line makes the start rewrite the file, and that never ends.
    host.write_snapshot("malformed\n");
    host.set_handlers_held(true);
    let options = LaunchOptions {
        wrapper: &[
            "strace",
            "-D",
            "-f",
            "-o/dev/null",
            "-etrace=fsync",
            "-einject=fsync:delay_enter=30000000",
        ],
        ..LaunchOptions::default()
    };
    let agent = host.start_with(&[HANDLER_FLAG], options);
    for name in ["first", "second"] {
        agent.connect().broadcast(name, b"").wait().unwrap();
    }
    agent.signal(Signal::TERM);
    wait_for("each event has run or is reported", || {
        let run_count = host.read("ran").lines().count();
        run_count + logged_total(&agent.log(), "Lost up to ") == 2
    });
}

#[test]
fn events_that_arrive_during_the_start_are_appended_to_the_backlog() {
    let host = Host::after_crash(1, b"");
    // A seed that accepts the connection and never answers keeps the agent starting.
    let seed = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let join_flag = format!("-join={}", seed.local_addr().unwrap());
    let agent = host.start(&[HANDLER_FLAG, &join_flag, "-profile=wan"]);
    wait_for("the start has rewritten the snapshot", || {
        host.read("state/snapshot").contains("#unhandled")
    });
    let rewritten = fs::File::open(host.path("state/snapshot")).unwrap();
    agent.connect().broadcast("new", b"v1").wait().unwrap();
    wait_for("the new event is saved", || {
        let snapshot = host.read("state/snapshot");
        snapshot.contains(&BASE64.encode("new")) && snapshot.contains("#cursor: ")
    });
    assert_eq!(rewritten.metadata().unwrap().nlink(), 1, "replaced again");
    stop(agent, Signal::TERM);
    assert_eq!(
        host.handled_events(&host.start(&[HANDLER_FLAG])),
        ["0", "new"]
    );
}

#[test]
fn kill_does_not_hide_what_the_full_queue_has_just_dropped() {
    const SENT_COUNT: usize = 75;
    let host = Host::new();
    host.set_handlers_held(true);
    let flags = [HANDLER_FLAG, "-memory-budget=8M"];
    let options = LaunchOptions {
        config: Some(LARGE_EVENTS_CONFIG),
        ..LaunchOptions::default()
    };
    let agent = host.start_with(&flags, options);
    let client = agent.connect();
    for index in 0..SENT_COUNT {
        client.broadcast("flood", [0; 8000]).wait().unwrap();
        if index == 0 {
            wait_for("the first handler runs", || !host.read("ran").is_empty());
        }
    }
    let last_seq = SENT_COUNT.to_string();
    wait_for("the snapshot has the cursor of the last event", || {
        let snapshot = host.read("state/snapshot");
        let mut cursors = snapshot
            .lines()
            .filter(|line| line.starts_with("#cursor: "));
        cursors.any(|line| line.split(' ').nth(2) == Some(&last_seq))
    });
    let first_log = stop(agent, Signal::KILL);

    host.set_handlers_held(false);
    let agent = host.start(&flags);
    let missing_count = SENT_COUNT - host.handled_events(&agent).len();
    let log = first_log + &stop(agent, Signal::TERM);
    let reported_count =
        logged_total(&log, "too slow: dropped ") + logged_total(&log, "Lost up to ");
    assert!(missing_count > 0);
    assert!(missing_count <= reported_count, "{missing_count}: {log}");
}

#[test]
#[ignore = "needs namespaces"]
fn backlog_on_a_read_only_disk_is_reported_and_does_not_run() {
    let test_name = "journal::backlog_on_a_read_only_disk_is_reported_and_does_not_run";
    run_in_mount_namespace(test_name, || {
        let host = Host::after_crash(3, b"");
        make_read_only(&host.path("state"));
        let agent = host.start(&[HANDLER_FLAG]);
        assert_eq!(host.handled_events(&agent), [""; 0]);
        let log = stop(agent, Signal::TERM);
        assert_eq!(logged_total(&log, "Lost up to "), 3, "{log}");
        unmount(&host.path("state"));
    });
}

#[test]
fn start_without_the_handler_reports_the_discarded_events() {
    let host = Host::after_crash(2, b"");
    let agent = host.start(&["-event-handler=user:other=true"]);
    wait_for("the events are reported", || {
        agent
            .log()
            .contains("[WARN] agent: Discarding 2 waiting events")
    });
}

/// Tests that depend on how Linux enforces and changes resource limits.
#[cfg(target_os = "linux")]
mod limits {
    use rustix::process::{Pid, Resource, getrlimit, prlimit};

    use super::*;

    const EVENT_COUNT: usize = 100;

    /// Starts an agent from a snapshot of 270 KB, whose rewrite in place fails after 64 KiB.
    fn start_with_failing_rewrite(budget_flag: &str) -> (Host, Agent, String) {
        let host = Host::after_crash(EVENT_COUNT, &[0; 2000]);
        host.force_rewrites_in_place();
        host.set_handlers_held(true);
        // A file that must grow fails to do so before anything is overwritten. This one shrinks.
        let original = host.read("state/snapshot") + &"# obsolete\n".repeat(100);
        host.write_snapshot(&original);
        let options = LaunchOptions {
            shell_prelude: "ulimit -S -f 128",
            ..LaunchOptions::default()
        };
        let agent = host.start_with(&[HANDLER_FLAG, budget_flag], options);
        wait_for("the rewrite fails, and the events are reported", || {
            logged_total(&agent.log(), "Lost up to ") == EVENT_COUNT
        });
        assert_eq!(host.read("ran"), "");
        (host, agent, original)
    }

    #[test]
    fn small_agent_reads_a_large_snapshot_without_growing_a_buffer() {
        let host = Host::new();
        host.write_snapshot(&format!("# {}\n", "obsolete ".repeat(100)).repeat(3000));
        let options = LaunchOptions {
            shell_prelude: "ulimit -d 8192",
            ..LaunchOptions::default()
        };
        let agent = host.start_with(&[HANDLER_FLAG], options);
        assert_eq!(host.handled_events(&agent), [""; 0]);
    }

    fn assert_is_torn(snapshot: &str) {
        assert!(!snapshot.contains("#queued: 0 "), "it was rolled back");
        assert!(snapshot.contains("#queued: 99 "), "it was written whole");
    }

    #[test]
    fn failed_rewrite_in_place_is_rolled_back_with_an_ordinary_budget() {
        let (host, _agent, original) = start_with_failing_rewrite("-memory-budget=32M");
        wait_for("the snapshot is as before", || {
            host.read("state/snapshot") == original
        });
    }

    #[test]
    fn next_write_makes_a_torn_snapshot_whole() {
        let (host, agent, _) = start_with_failing_rewrite("-memory-budget=8M");
        assert_is_torn(&host.read("state/snapshot"));
        let names = ["running", "waiting"];
        for name in names {
            agent.connect().broadcast(name, b"").wait().unwrap();
        }
        wait_for("a new event runs", || !host.read("ran").is_empty());
        let pid = Pid::from_child(&agent.child);
        prlimit(Some(pid), Resource::Fsize, getrlimit(Resource::Fsize)).unwrap();
        // The stop retries the write without the usual delay.
        stop(agent, Signal::TERM);

        host.set_handlers_held(false);
        let agent = host.start(&[HANDLER_FLAG]);
        assert_eq!(host.handled_events(&agent), names);
        let log = stop(agent, Signal::TERM);
        assert!(!log.contains("malformed") && !log.contains("Lost"), "{log}");
    }

    #[test]
    fn agent_starts_from_a_torn_snapshot_and_repairs_it() {
        let (host, agent, _) = start_with_failing_rewrite("-memory-budget=8M");
        stop(agent, Signal::KILL);
        assert_is_torn(&host.read("state/snapshot"));

        host.set_handlers_held(false);
        let agent = host.start(&[HANDLER_FLAG, "-memory-budget=8M"]);
        let handled = host.handled_events(&agent);
        // Nothing is promised for the events around the tear, but this one is far behind it.
        assert!(handled.iter().any(|name| name == "99"), "{handled:?}");
        stop(agent, Signal::TERM);

        let agent = host.start(&[HANDLER_FLAG]);
        let log = stop(agent, Signal::TERM);
        assert!(
            !log.contains("malformed") && !log.contains("Restored"),
            "{log}"
        );
    }

    #[test]
    #[ignore = "slow"]
    fn small_agent_survives_rewrites_of_a_full_queue_in_place() {
        const ROUND_COUNT: usize = 4;
        const QUEUE_LEN: usize = 55;
        let host = Host::new();
        host.force_rewrites_in_place();
        let start = || {
            let options = LaunchOptions {
                config: Some(LARGE_EVENTS_CONFIG),
                shell_prelude: "ulimit -d 8192",
                ..LaunchOptions::default()
            };
            host.start_with(&[HANDLER_FLAG], options)
        };
        let mut agent = start();
        for round in 0..ROUND_COUNT {
            host.set_handlers_held(true);
            let client = agent.connect();
            for _ in 0..QUEUE_LEN {
                client.broadcast("large", [0; 8000]).wait().unwrap();
            }
            wait_for("the first handler runs", || {
                host.read("ran").ends_with("large\n")
            });
            let log = stop(agent, Signal::TERM);
            assert!(!log.contains("Failed") && !log.contains("alloc"), "{log}");
            host.set_handlers_held(false);
            agent = start();
            assert_eq!(host.handled_events(&agent).len(), (round + 1) * QUEUE_LEN);
        }
    }

    #[test]
    fn handlers_and_state_files_need_no_thread_with_a_default_stack() {
        let host = Host::after_crash(1, b"");
        // No thread with the default size of stack fits into this limit.
        let options = LaunchOptions {
            shell_prelude: "ulimit -d 65536; export RUST_MIN_STACK=134217728",
            ..LaunchOptions::default()
        };
        let flags = [
            HANDLER_FLAG,
            "-tags-file=state/tags",
            "-encrypt=AAAAAAAAAAAAAAAAAAAAAA==",
        ];
        let agent = host.start_with(&flags, options);
        let client = agent.connect();
        client.set_tag("role", "web").wait().unwrap();
        client
            .install_key("AQEBAQEBAQEBAQEBAQEBAQ==")
            .wait()
            .unwrap();
        assert_eq!(host.handled_events(&agent), ["0"]);
        let log = stop(agent, Signal::TERM);
        assert!(!log.contains("[ERR]"), "{log}");
    }
}
