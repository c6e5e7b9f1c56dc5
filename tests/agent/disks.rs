//! Full and hanging disks, both for the log and for the agent's other files.

use std::fs::{self, File};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;

use crate::common::agent::{Agent, Kind, Surroundings, free_port};
use crate::common::cli;
use crate::common::mounts::{mount_disk, with_own_mounts};
use crate::common::wait_for;

/// Number of log lines to lose while the disk is full.
const LOST: u64 = 50;
/// The injected write latency, which is far longer than the agent needs for all of the test's requests.
const WRITE_TIME: Duration = Duration::from_secs(15);

#[test]
#[ignore = "needs namespaces"]
fn full_disk_drops_whole_log_lines_and_counts_them() {
    let name = "disks::full_disk_drops_whole_log_lines_and_counts_them";
    with_own_mounts(name, || {
        let disk = tempfile::tempdir().unwrap();
        mount_disk(disk.path(), 64);
        let log = disk.path().join("log");
        let surroundings = Surroundings {
            stdout: Some(Stdio::from(File::create(&log).unwrap())),
            ..Surroundings::default()
        };
        let ports = (free_port(), free_port());
        let folder = tempfile::tempdir().unwrap();
        let agent = Agent::start_in_environment(
            folder,
            Kind::Serfling,
            &["-log-json"],
            surroundings,
            ports,
        );
        let mut client = agent.connect();
        // Every log line must be a JSON object.
        let lines = || {
            let mut text = String::new();
            // The agent may be writing a line, or truncating a partial line that did not fit.
            wait_for("whole lines", || {
                text = fs::read_to_string(&log).unwrap();
                text.is_empty() || text.ends_with('\n')
            });
            let message = |line| {
                let object: serde_json::Value = serde_json::from_str(line).expect(line);
                object["message"].as_str().unwrap().to_owned()
            };
            text.lines().map(message).collect::<Vec<_>>()
        };
        let mut send = |event: &str| client.user_event(event, b"", false).unwrap();
        send("first");
        wait_for("it is logged", || {
            lines().iter().any(|line| line.ends_with(": first"))
        });
        let ballast = disk.path().join("ballast");
        assert!(fs::write(&ballast, vec![b'x'; 65_536]).is_err());
        // These lines first fill the log's last page, and are then lost.
        let long = "x".repeat(400);
        let mut sent = 0;
        while agent.client().stat("process", "log_lines_lost") < LOST {
            send(&format!("{long}{sent}"));
            sent += 1;
        }
        lines();
        fs::remove_file(ballast).unwrap();
        send("last");
        wait_for("there is room again", || {
            lines().iter().any(|line| line.ends_with(": last"))
        });
        let lost = agent.client().stat("process", "log_lines_lost");
        let told = lines().into_iter().filter_map(|line| {
            let (_, count) = line.split_once("Dropped ")?;
            count.split_once(" log lines")?.0.parse::<u64>().ok()
        });
        assert_eq!(told.sum::<u64>(), lost);
        let there = lines().iter().filter(|line| line.contains(&long)).count();
        let missing = sent - there;
        assert!(missing > 0 && missing as u64 <= lost, "{missing} of {lost}");
    });
}

#[test]
#[ignore = "needs strace"]
fn hanging_log_disk_does_not_stall_agent() {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let path = log.display().to_string();
    let slow = format!("inject=write:delay_enter={}", WRITE_TIME.as_micros());
    // `-D` keeps the agent as this test's child, and `-P` limits the delay to the log file.
    let wrapper = [
        "strace",
        "-D",
        "-f",
        "-o/dev/null",
        "-P",
        &path,
        "-e",
        "trace=write",
        "-e",
        &slow,
    ];
    let surroundings = Surroundings {
        wrapper: &wrapper,
        stdout: Some(Stdio::from(File::create(&log).unwrap())),
        ..Surroundings::default()
    };
    let ports = (free_port(), free_port());
    let own = tempfile::tempdir().unwrap();
    let agent = Agent::start_in_environment(own, Kind::Serfling, &[], surroundings, ports);
    let mut client = agent.connect();
    for number in 0..20 {
        let event = format!("event{number}");
        client.user_event(&event, b"", false).unwrap();
        assert_eq!(client.members().unwrap().len(), 1);
    }
    let written = fs::read_to_string(&log).unwrap();
    assert!(
        !written.contains("event"),
        "the agent has waited for its log: {written}"
    );
}

/// The event loop thread's system calls that access files on disk.
fn disk_system_calls(trace: &str, process: u32) -> Vec<&str> {
    // Ignore the working directory annotation and virtual file systems.
    let harmless = regex::Regex::new(r#"AT_FDCWD<[^>]*>, |[<"]/(proc|sys|dev)/[^>"]*[>"]"#);
    let (harmless, own) = (harmless.unwrap(), format!("{process} "));
    let calls = trace.lines().filter(|line| line.starts_with(&own));
    let calls = calls.skip_while(|line| !line.contains("epoll_wait("));
    calls
        .filter(|call| {
            let call = harmless.replace_all(call, "");
            // An open file, or a path as the first argument.
            call.contains("</") || call.contains("(\"") || call.contains("execve")
        })
        .collect()
}

#[test]
#[ignore = "needs strace"]
fn event_loop_performs_no_disk_io() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let config = r#"{"event_handlers": ["user:deploy=cat", "query:ask=echo yes"]}"#;
    fs::write(path("config.json"), config).unwrap();
    fs::write(path("keys"), r#"["AAAAAAAAAAAAAAAAAAAAAA=="]"#).unwrap();
    let trace = path("trace");
    let calls = "trace=%file,%desc,fsync,fdatasync,ftruncate,flock,execve,vfork";
    let output = format!("-o{trace}");
    let wrapper = ["strace", "-D", "-f", "-y", &output, "-e", calls];
    let surroundings = Surroundings {
        wrapper: &wrapper,
        ..Surroundings::default()
    };
    let flags = [
        ("config-file", "config.json"),
        ("snapshot", "snapshot"),
        ("tags-file", "tags"),
        ("keyring-file", "keys"),
    ]
    .map(|(flag, name)| format!("-{flag}={}", path(name)));
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let ports = (free_port(), free_port());
    let own = tempfile::tempdir().unwrap();
    let mut agent = Agent::start_in_environment(own, Kind::Serfling, &flags, surroundings, ports);
    for line in [
        "event deploy payload",
        "query -timeout=500ms ask",
        "tags -set role=web",
        "keys -install AQEBAQEBAQEBAQEBAQEBAQ==",
        "join localhost:1",
        "info",
    ] {
        let words: Vec<&str> = line.split(' ').collect();
        cli::run(Kind::Serfling, agent.rpc_port, &words);
    }
    agent.signal(Signal::HUP);
    wait_for("it is reloaded", || {
        agent.log().contains("Reloaded the configuration")
    });
    agent.signal(Signal::USR1);
    wait_for("it shows its metrics", || {
        agent.log().contains("memberlist.udp.sent")
    });
    wait_for("the snapshot is written", || {
        fs::read_to_string(path("snapshot"))
            .unwrap()
            .contains("alive: n1")
    });
    agent.signal(Signal::KILL);
    agent.wait_exit();
    let trace = fs::read_to_string(trace).unwrap();
    assert!(
        trace.contains("snapshot") && trace.contains("/bin/sh"),
        "{trace}"
    );
    let calls = disk_system_calls(&trace, agent.child.id());
    assert!(calls.is_empty(), "{calls:#?}");
}
