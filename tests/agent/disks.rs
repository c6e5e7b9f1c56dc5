//! Tests that a full or hanging disk, for the log or for the agent's other files, does not stall
//! the agent.

use std::fs::{self, File};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;

use crate::common::agent::{Agent, AgentKind, LaunchOptions};
use crate::common::cli;
use crate::common::mounts::{mount_tmpfs, run_in_mount_namespace};
use crate::common::process::new_command;
use crate::common::{prerequisites, wait_for};

const DISK_SIZE_KIB: u32 = 64;
/// The test keeps the disk full until the agent has lost at least this many log lines.
const LOST_LINES_MIN: u64 = 50;
/// The delay that strace injects into each write to the log. It is far longer than the agent needs
/// for all of the test's requests.
const LOG_WRITE_DELAY: Duration = Duration::from_secs(15);

#[test]
#[ignore = "needs namespaces"]
fn full_disk_drops_whole_log_lines_and_counts_them() {
    let test_name = "disks::full_disk_drops_whole_log_lines_and_counts_them";
    run_in_mount_namespace(test_name, || {
        let disk = tempfile::tempdir().unwrap();
        mount_tmpfs(disk.path(), DISK_SIZE_KIB);
        let log_path = disk.path().join("log");
        let launch_options = LaunchOptions {
            stdout: Some(Stdio::from(File::create(&log_path).unwrap())),
            ..LaunchOptions::default()
        };
        let agent =
            Agent::start_with_launch_options(AgentKind::Serfling, &["-log-json"], launch_options);
        let client = agent.connect();
        // Returns the logged messages, and asserts that every line is a complete JSON object.
        let read_messages = || {
            let mut log = String::new();
            // The agent may be writing a line, or truncating a partial line that did not fit.
            wait_for("the log ends with a complete line", || {
                log = fs::read_to_string(&log_path).unwrap();
                log.is_empty() || log.ends_with('\n')
            });
            let parse_message = |line| {
                let object: serde_json::Value = serde_json::from_str(line).expect(line);
                object["message"].as_str().unwrap().to_owned()
            };
            log.lines().map(parse_message).collect::<Vec<_>>()
        };
        let send_event = |event: &str| client.broadcast(event, b"").wait().unwrap();
        send_event("first");
        wait_for("the first event is logged", || {
            read_messages()
                .iter()
                .any(|message| message.ends_with(": first"))
        });
        let filler_path = disk.path().join("filler");
        assert!(fs::write(&filler_path, vec![b'x'; DISK_SIZE_KIB as usize * 1024]).is_err());
        // The first few lines still fit into the log file's last allocated page. The following
        // lines are lost.
        let padding = "x".repeat(400);
        let mut sent_count = 0;
        while agent.raw_client().fetch_stat("process", "log_lines_lost") < LOST_LINES_MIN {
            send_event(&format!("{padding}{sent_count}"));
            sent_count += 1;
        }
        // Even while the disk is full, the log must not contain a partial line.
        read_messages();
        fs::remove_file(filler_path).unwrap();
        send_event("last");
        wait_for("logging resumes", || {
            read_messages()
                .iter()
                .any(|message| message.ends_with(": last"))
        });
        let lost_count = agent.raw_client().fetch_stat("process", "log_lines_lost");
        let reported_drop_counts = read_messages().into_iter().filter_map(|message| {
            let (_, after_prefix) = message.split_once("Dropped ")?;
            let (count, _) = after_prefix.split_once(" log lines")?;
            count.parse::<u64>().ok()
        });
        assert_eq!(reported_drop_counts.sum::<u64>(), lost_count);
        let logged_count = read_messages()
            .iter()
            .filter(|message| message.contains(&padding))
            .count();
        let missing_count = sent_count - logged_count;
        assert!(
            missing_count > 0 && missing_count as u64 <= lost_count,
            "{missing_count} of {lost_count}"
        );
    });
}

#[test]
#[ignore = "needs strace"]
fn agent_without_threads_writes_its_fatal_error_to_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let log_path = dir.path().join("log");
    let status = new_command(prerequisites::find_binary("strace"))
        .args(["-o/dev/null", "-einject=/^clone:error=EAGAIN"])
        .args([
            AgentKind::Serfling.binary(),
            "agent",
            "-config-file=missing.json",
        ])
        .current_dir(&dir)
        .stdout(File::create(&log_path).unwrap())
        .status()
        .unwrap();
    assert_eq!(status.code(), Some(1));
    let log = fs::read_to_string(&log_path).unwrap();
    assert!(log.contains("missing.json"), "{log}");
}

#[test]
#[ignore = "needs strace"]
fn hanging_log_disk_does_not_stall_agent() {
    let dir = tempfile::tempdir().unwrap();
    let log_path = dir.path().join("log");
    let traced_path = log_path.display().to_string();
    let delay_injection = format!("inject=write:delay_enter={}", LOG_WRITE_DELAY.as_micros());
    // `-D` keeps the agent as this test's child, and `-P` limits the delay to the log file.
    let wrapper = [
        "strace",
        "-D",
        "-f",
        "-o/dev/null",
        "-P",
        &traced_path,
        "-e",
        "trace=write",
        "-e",
        &delay_injection,
    ];
    let launch_options = LaunchOptions {
        wrapper: &wrapper,
        stdout: Some(Stdio::from(File::create(&log_path).unwrap())),
        ..LaunchOptions::default()
    };
    let agent = Agent::start_with_launch_options(AgentKind::Serfling, &[], launch_options);
    let client = agent.connect();
    for index in 0..20 {
        let event_name = format!("event{index}");
        client.broadcast(&event_name, b"").wait().unwrap();
        assert_eq!(client.members().wait().unwrap().len(), 1);
    }
    let log_content = fs::read_to_string(&log_path).unwrap();
    assert!(
        !log_content.contains("event"),
        "the agent blocked on a log write: {log_content}"
    );
}

#[test]
#[ignore = "needs strace"]
fn startup_error_reaches_a_slow_log_disk() {
    // The first error occurs before the event loop starts, and the second one in it.
    for (flag, error) in [
        ("-bind=192.0.2.1", "192.0.2.1"),
        ("-join=127.0.0.1:1", "Failed to join"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let log_path = dir.path().join("log");
        let status = prerequisites::command(&["strace", "-f", "-o/dev/null", "-P"])
            .arg(&log_path)
            .args([
                "-e",
                "trace=write",
                "-e",
                "inject=write:delay_enter=1500000",
            ])
            .args([AgentKind::Serfling.binary(), "agent"])
            .args(["-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0", flag])
            .stdout(File::create(&log_path).unwrap())
            .status()
            .unwrap();
        assert_eq!(status.code(), Some(1));
        let log = fs::read_to_string(&log_path).unwrap();
        assert!(log.contains(error), "{flag}: {log}");
    }
}

/// Returns the system calls in an strace log with which the event loop thread accessed files on
/// disk. Calls before the first `epoll_wait` belong to startup and are ignored.
fn disk_system_calls(trace: &str, pid: u32) -> Vec<&str> {
    // Ignore the working directory annotation and virtual file systems.
    let ignored_paths = regex::Regex::new(r#"AT_FDCWD<[^>]*>, |[<"]/(proc|sys|dev)/[^>"]*[>"]"#);
    let ignored_paths = ignored_paths.unwrap();
    let line_prefix = format!("{pid} ");
    let calls = trace.lines().filter(|line| line.starts_with(&line_prefix));
    let calls = calls.skip_while(|line| !line.contains("epoll_wait("));
    calls
        .filter(|call| {
            let call = ignored_paths.replace_all(call, "");
            // Match a descriptor that `strace -y` resolved to a path, a path as the first argument,
            // or the execution of a binary.
            call.contains("</") || call.contains("(\"") || call.contains("execve")
        })
        .collect()
}

#[test]
#[ignore = "needs strace"]
fn event_loop_performs_no_disk_io() {
    let dir = tempfile::tempdir().unwrap();
    let path_of = |name: &str| dir.path().join(name).display().to_string();
    let config = r#"{"event_handlers": ["user:deploy=cat", "query:ask=echo yes"]}"#;
    fs::write(path_of("config.json"), config).unwrap();
    fs::write(path_of("keys"), r#"["AAAAAAAAAAAAAAAAAAAAAA=="]"#).unwrap();
    let trace_path = path_of("trace");
    let trace_filter = "trace=%file,%desc,fsync,fdatasync,ftruncate,flock,execve,vfork";
    let output_flag = format!("-o{trace_path}");
    let wrapper = ["strace", "-D", "-f", "-y", &output_flag, "-e", trace_filter];
    let launch_options = LaunchOptions {
        wrapper: &wrapper,
        ..LaunchOptions::default()
    };
    let flags = [
        ("config-file", "config.json"),
        ("snapshot", "snapshot"),
        ("tags-file", "tags"),
        ("keyring-file", "keys"),
    ]
    .map(|(flag, name)| format!("-{flag}={}", path_of(name)));
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let mut agent = Agent::start_with_launch_options(AgentKind::Serfling, &flags, launch_options);
    // Trigger every feature that reads or writes a file, starts a process or resolves a hostname.
    for command_line in [
        "event deploy payload",
        "query -timeout=500ms ask",
        "tags -set role=web",
        "keys -install AQEBAQEBAQEBAQEBAQEBAQ==",
        "join localhost:1",
        "info",
    ] {
        let args: Vec<&str> = command_line.split(' ').collect();
        cli::run(AgentKind::Serfling, agent.rpc_port, &args);
    }
    agent.signal(Signal::HUP);
    wait_for("the configuration is reloaded", || {
        agent.log().contains("Reloaded the configuration")
    });
    agent.signal(Signal::USR1);
    wait_for("the metrics are dumped", || {
        agent.log().contains("memberlist.udp.sent")
    });
    wait_for("the snapshot is written", || {
        fs::read_to_string(path_of("snapshot"))
            .unwrap()
            .contains("alive: n1")
    });
    agent.signal(Signal::KILL);
    agent.wait_for_exit();
    let trace = fs::read_to_string(trace_path).unwrap();
    // Other threads did access the disk and start handlers, which shows that the trace is complete.
    assert!(
        trace.contains("snapshot") && trace.contains("/bin/sh"),
        "{trace}"
    );
    let disk_calls = disk_system_calls(&trace, agent.child.id());
    assert!(disk_calls.is_empty(), "{disk_calls:#?}");
}
