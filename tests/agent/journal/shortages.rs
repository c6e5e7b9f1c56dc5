//! Tests that a passing lack of tasks or file descriptors, or a passing I/O error, costs no event.

use std::os::unix::fs::chown;

use rustix::process::{Pid, Resource, Rlimit, geteuid, getrlimit, prlimit};
use serfling::client::Client;

use super::*;
use crate::common::prerequisites;

/// The limit on tasks does not apply to root. The capability lets the other user reach the binary.
const AS_NOBODY: &[&str] = &[
    "setpriv",
    "--reuid=65534",
    "--regid=65534",
    "--clear-groups",
    "--inh-caps=+dac_override",
    "--ambient-caps=+dac_override",
];

fn unprivileged_wrapper() -> &'static [&'static str] {
    if geteuid().is_root() { AS_NOBODY } else { &[] }
}

fn start_unprivileged(host: &Host, flags: &[&str]) -> Agent {
    if geteuid().is_root() {
        for name in [".", "state", "state/snapshot"] {
            chown(host.path(name), Some(65_534), Some(65_534)).unwrap();
        }
    }
    let options = LaunchOptions {
        wrapper: unprivileged_wrapper(),
        ..LaunchOptions::default()
    };
    host.start_with(flags, options)
}

/// Keeps the agent from starting any further thread or process.
fn use_up_tasks(agent: &Agent) {
    let pid_flag = format!("--pid={}", agent.child.id());
    let argv = [unprivileged_wrapper(), &["prlimit", &pid_flag, "--nproc=0"]].concat();
    assert!(prerequisites::command(&argv).status().unwrap().success());
}

fn has_handler_problem(client: &Client) -> bool {
    client.stats().wait().unwrap()["problems"].contains_key("handler-failed")
}

#[test]
#[ignore = "slow"]
fn backlog_outlasts_a_lack_of_file_descriptors_and_runs_only_once() {
    let host = Host::new();
    host.set_handlers_held(true);
    let agent = host.start(&[HANDLER_FLAG]);
    let client = agent.connect();
    let names = ["running", "first", "second", "third"];
    for name in names {
        client.broadcast(name, b"").wait().unwrap();
    }
    wait_for("the snapshot has the backlog", || {
        host.read("state/snapshot")
            .contains(&BASE64.encode("third"))
    });
    wait_for("the first handler runs", || !host.read("ran").is_empty());

    let pid = Some(Pid::from_child(&agent.child));
    let no_descriptors = Rlimit {
        current: Some(0),
        ..getrlimit(Resource::Nofile)
    };
    let usual_limit = prlimit(pid, Resource::Nofile, no_descriptors).unwrap();
    host.set_handlers_held(false);
    wait_for("the agent lists the problem", || {
        has_handler_problem(&client)
    });
    prlimit(pid, Resource::Nofile, usual_limit).unwrap();

    assert_eq!(host.handled_events(&agent), names);
    assert!(!has_handler_problem(&client));

    // The shortage has also failed a write, but the snapshot must have recorded these handlers.
    stop(agent, Signal::KILL);
    fs::remove_file(host.path("ran")).unwrap();
    assert_eq!(host.handled_events(&host.start(&[HANDLER_FLAG])), [""; 0]);
}

#[test]
#[ignore = "needs prlimit, setpriv"]
fn stop_without_a_free_task_saves_the_event_whose_handler_could_not_start() {
    let host = Host::new();
    let agent = start_unprivileged(&host, &[HANDLER_FLAG]);
    use_up_tasks(&agent);
    let client = agent.connect();
    let names = ["first", "second"];
    for name in names {
        client.broadcast(name, b"").wait().unwrap();
    }
    wait_for("the agent lists the problem", || {
        has_handler_problem(&client)
    });
    let log = stop(agent, Signal::TERM);
    assert_eq!(logged_total(&log, "agent: Saving "), 2, "{log}");

    let agent = start_unprivileged(&host, &[HANDLER_FLAG]);
    assert_eq!(host.handled_events(&agent), names);
}

#[test]
#[ignore = "needs prlimit, setpriv"]
fn snapshot_is_written_without_a_free_task() {
    let host = Host::new();
    let agent = start_unprivileged(&host, &[]);
    use_up_tasks(&agent);
    agent.connect().broadcast("event", b"").wait().unwrap();
    wait_for("the snapshot has the event's cursor", || {
        assert!(!agent.log().contains("Failed to update snapshot"));
        host.read("state/snapshot").contains("#cursor: ")
    });
}

/// Starts an agent whose disk thread gets `EIO` from the sync with this number, counted from 1.
/// The file `trace` lists the syncs.
fn start_with_failing_sync(host: &Host, number: usize) -> Agent {
    let injection = format!("-einject=fsync:error=EIO:when={number}");
    let options = LaunchOptions {
        wrapper: &["strace", "-D", "-f", "-otrace", "-etrace=fsync", &injection],
        ..LaunchOptions::default()
    };
    host.start_with(&[HANDLER_FLAG], options)
}

#[test]
#[ignore = "needs strace"]
fn restored_events_outlast_one_io_error() {
    let host = Host::after_crash(2, b"");
    // The start's rewrite has two syncs. The next one records the start of the first handler.
    let agent = start_with_failing_sync(&host, 3);
    assert_eq!(host.handled_events(&agent), ["0", "1"]);
    assert!(host.read("trace").contains("INJECTED"));
}

#[test]
#[ignore = "needs strace"]
fn rewrite_is_synced_after_a_failed_sync_of_the_directory() {
    let host = Host::new();
    host.write_snapshot("malformed\n");
    let _agent = start_with_failing_sync(&host, 2);
    wait_for("the file and the directory are synced again", || {
        let trace = host.read("trace");
        let later = trace.split_once("INJECTED");
        later.is_some_and(|(_, later)| later.matches(" = 0").count() >= 2)
    });
}
