//! Differential tests of signal handling: serfling must survive the signals that Serf survives,
//! exit on those that terminate Serf, and dump its metrics on SIGUSR1.
//!
//! Signals are given as Linux signal numbers.

use std::fs::File;
use std::io::Write;
use std::time::Duration;

use rustix::process::Signal;
use serfling::OutcomeStatus;

use crate::common::agent::{Agent, AgentKind, LaunchOptions, reserve_port};
use crate::common::process::new_command;
use crate::common::raw::map;
use crate::common::{TEST_TIMEOUT, wait_for};

const SIGINT: u8 = 2;
const SIGBUS: u8 = 7;
const SIGSEGV: u8 = 11;
const SIGTERM: u8 = 15;
const SIGCONT: u8 = 18;
const SIGRTMIN: u8 = 34;

/// Signals that both agents survive.
const NONFATAL_SIGNALS: [u8; 15] = [
    1,  // SIGHUP
    10, // SIGUSR1
    12, // SIGUSR2
    13, // SIGPIPE
    14, // SIGALRM
    17, // SIGCHLD
    18, // SIGCONT
    23, // SIGURG
    24, // SIGXCPU
    25, // SIGXFSZ
    26, // SIGVTALRM
    27, // SIGPROF
    28, // SIGWINCH
    29, // SIGIO
    30, // SIGPWR
];
/// Signals that may suspend both agents. The test follows each with `SIGCONT`.
const STOP_SIGNALS: [u8; 3] = [
    20, // SIGTSTP
    21, // SIGTTIN
    22, // SIGTTOU
];
/// Standard signals that terminate both agents.
const FATAL_SIGNALS: [u8; 12] = [
    2,  // SIGINT
    3,  // SIGQUIT
    4,  // SIGILL
    5,  // SIGTRAP
    6,  // SIGABRT
    7,  // SIGBUS
    8,  // SIGFPE
    9,  // SIGKILL
    11, // SIGSEGV
    15, // SIGTERM
    16, // SIGSTKFLT
    31, // SIGSYS
];
/// Number of retries for a Serf agent that is not ready for the signal or leaves too slowly.
const SERF_RETRIES_MAX: usize = 4;
/// The real-time signals after `SIGRTMIN`, which both agents survive.
const REAL_TIME_SIGNALS: std::ops::RangeInclusive<u8> = 35..=64;

/// Sends a signal by number. Uses the shell, because `rustix` has no safe way to name a real-time
/// signal.
fn send_signal(agent: &Agent, signal: u8) {
    let command = format!("kill -{signal} {}", agent.child.id());
    let status = new_command("sh").args(["-c", &command]).status().unwrap();
    assert!(status.success(), "{command}");
}

#[test]
#[ignore = "needs serf"]
fn nonfatal_signals_match_serf() {
    for kind in AgentKind::BOTH {
        let mut agent = Agent::start(kind, &[]);
        let mut client = agent.raw_client();
        // Send the real-time signals first, because Serf installs handlers for signals such as
        // SIGHUP only shortly after it starts serving.
        for signal in REAL_TIME_SIGNALS.chain(NONFATAL_SIGNALS) {
            send_signal(&agent, signal);
            client.call_ok("stats", None);
        }
        for signal in STOP_SIGNALS {
            send_signal(&agent, signal);
            send_signal(&agent, SIGCONT);
            client.call_ok("stats", None);
        }
        let exit_status = agent.child.try_wait().unwrap();
        assert_eq!(exit_status, None, "{kind:?}: {}", agent.log());
    }
}

/// Signals an agent as soon as it is serving. Returns its exit code, or `None` if the signal killed
/// it.
fn exit_code_after_signal(kind: AgentKind, signal: u8) -> Option<i32> {
    // A crash must not leave core files in the test's directory.
    let launch_options = LaunchOptions {
        shell_prelude: "ulimit -c 0",
        ..LaunchOptions::default()
    };
    let mut agent = Agent::start_with_launch_options(kind, &[], launch_options);
    wait_for("the agent is serving", || {
        agent.log().contains("Log data will now")
    });
    send_signal(&agent, signal);
    if kind == AgentKind::Serfling && matches!(signal, SIGBUS | SIGSEGV) {
        // Rust's stack overflow handler swallows the first such signal and restores the default
        // action, so a second signal is needed.
        agent.raw_client().call_ok("stats", None);
        send_signal(&agent, signal);
    }
    wait_for(&format!("{kind:?} exits on signal {signal}"), || {
        agent.child.try_wait().unwrap().is_some()
    });
    agent.wait_for_exit().code()
}

#[test]
#[ignore = "needs serf"]
fn fatal_signals_match_serf() {
    for signal in FATAL_SIGNALS {
        let [mut serf_code, serfling_code] =
            AgentKind::BOTH.map(|kind| exit_code_after_signal(kind, signal));
        // Serf's exit code for SIGINT and SIGTERM depends on timing, so retry Serf on a mismatch.
        for _ in 0..SERF_RETRIES_MAX {
            if !matches!(signal, SIGINT | SIGTERM) || serf_code == serfling_code {
                break;
            }
            println!("Serf was not ready for signal {signal}, or too slow: {serf_code:?}");
            serf_code = exit_code_after_signal(AgentKind::GoSerf, signal);
        }
        // Exit codes must match only for SIGINT and SIGTERM. For the other signals, Go's runtime
        // prints a stack dump and exits with 2, so any failure is acceptable.
        if matches!(signal, SIGINT | SIGTERM) {
            assert_eq!(serf_code, serfling_code, "signal {signal}");
        } else {
            assert_ne!(serfling_code, Some(0), "signal {signal}");
        }
    }
}

/// This is a separate test because an emulator can keep this signal for itself.
#[test]
#[ignore = "needs serf"]
fn first_real_time_signal_is_fatal_as_in_serf() {
    for kind in AgentKind::BOTH {
        assert_ne!(exit_code_after_signal(kind, SIGRTMIN), Some(0), "{kind:?}");
    }
}

/// Sends an event, then SIGUSR1 until the metrics on standard error contain `last_expected_text`.
/// Returns that output.
fn dump_metrics(kind: AgentKind, last_expected_text: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let stderr_path = dir.path().join("errors");
    let launch_options = LaunchOptions {
        stderr: Some(File::create(&stderr_path).unwrap().into()),
        ..LaunchOptions::default()
    };
    let agent = Agent::start_with_launch_options(kind, &[], launch_options);
    let event_body = map([
        ("Name", "deploy".into()),
        ("Payload", "".into()),
        ("Coalesce", false.into()),
    ]);
    agent.raw_client().call_ok("event", Some(event_body));
    wait_for("the event is logged", || {
        agent.log().contains("user-event: deploy")
    });
    let mut dump = String::new();
    // Serf reports only completed ten-second intervals.
    wait_for("the metrics dump", || {
        agent.signal(Signal::USR1);
        std::thread::sleep(Duration::from_millis(100));
        dump = std::fs::read_to_string(&stderr_path).unwrap();
        dump.ends_with('\n') && dump.contains(last_expected_text)
    });
    assert!(!agent.log().contains("Caught signal"), "{}", agent.log());
    dump
}

/// Extracts the type (gauge, counter or sample) and name of each metric in a dump, such as
/// `C serf-agent.serf.events`.
fn metric_names(dump: &str) -> Vec<String> {
    // A line looks like `[2026-01-02 03:04:05 +0000 UTC][C] 'NAME': Count: 1 Sum: 1.000`.
    let metric_regex = regex::Regex::new(
        r"(?m)^\[\d{4}-\d\d-\d\d \d\d:\d\d:\d\d [+-]\d{4} \w+\]\[([GCS])\] '([^']+)': (?:Count: \d+ .*Sum: )?\d+\.\d{3}",
    )
    .unwrap();
    metric_regex
        .captures_iter(dump)
        .map(|captures| format!("{} {}", &captures[1], &captures[2]))
        .collect()
}

#[test]
#[ignore = "needs serf"]
fn sigusr1_dumps_metrics_to_stderr() {
    let serfling_dump = dump_metrics(AgentKind::Serfling, "refused:\n");
    let serfling_names = metric_names(&serfling_dump);
    for name in metric_names(&dump_metrics(AgentKind::GoSerf, "serf.events'")) {
        // serfling has no Go runtime metrics, no per-event-name metrics, and no timings other than
        // for probes.
        let unsupported_fragments = [".runtime.", ".serf.events.deploy", ".memberlist.gossip"];
        if !unsupported_fragments
            .iter()
            .any(|fragment| name.contains(fragment))
        {
            assert!(
                serfling_names.contains(&name),
                "{name} is not in {serfling_dump}"
            );
        }
    }
    assert!(
        serfling_dump.contains("'serf-agent.serf.events': Count: 1 Sum: 1.000\n"),
        "{serfling_dump}"
    );
    for section in [
        "serf:\n\t",
        "gossip:\n\t",
        "rpc:\n\taccepted = ",
        "handlers:\n\tdropped = 0\n",
        "process:\n\tcpu_millis = ",
        "refused:\n",
    ] {
        assert!(serfling_dump.contains(section), "{serfling_dump}");
    }
}

#[test]
#[ignore = "needs GNU env"]
fn signals_that_the_parent_had_blocked_stop_the_agent() {
    let launch_options = LaunchOptions {
        wrapper: &["env", "--block-signal=TERM"],
        ..LaunchOptions::default()
    };
    let mut agent = Agent::start_with_launch_options(AgentKind::Serfling, &[], launch_options);
    agent.signal(Signal::TERM);
    assert_eq!(agent.wait_for_exit().code(), Some(1));
}

#[test]
fn sighup_during_startup_is_not_fatal() {
    let dir = tempfile::tempdir().unwrap();
    let config_path = dir.path().join("config");
    assert!(
        new_command("mkfifo")
            .arg(&config_path)
            .status()
            .unwrap()
            .success()
    );
    let config_flag = format!("-config-file={}", config_path.display());
    let ports = (reserve_port(), reserve_port());
    let agent = Agent::spawn_on_ports(AgentKind::Serfling, &[&config_flag], ports);
    // Opening the pipe blocks until the agent has begun to read its configuration.
    let mut config_pipe = File::options().write(true).open(&config_path).unwrap();
    agent.signal(Signal::HUP);
    config_pipe.write_all(b"{}").unwrap();
    drop(config_pipe);
    wait_for("the agent handles the signal", || {
        agent.log().contains("Caught signal: hangup")
    });
}

#[test]
fn signal_lets_a_running_request_finish_and_rejects_new_ones() {
    // The agent leaves on the first signal, and only stops on the second.
    for signal in [Signal::INT, Signal::TERM] {
        let dir = tempfile::tempdir().unwrap();
        let started = dir.path().join("started");
        let gate = dir.path().join("gate");
        let handler = format!(
            "-event-handler=query:write=touch {}; until [ -e {} ]; do sleep 0.02; done; printf done",
            started.display(),
            gate.display()
        );
        let mut agent = Agent::start(AgentKind::Serfling, &[&handler]);
        let client = agent.connect();
        let name = client.members().wait().unwrap()[0].name().to_owned();
        let mut call = client
            .request(&name, "write", "")
            .timeout(TEST_TIMEOUT)
            .into_future();
        wait_for("the handler starts", || {
            assert_eq!(call.try_wait(), None);
            started.exists()
        });
        agent.signal(signal);
        wait_for("the agent rejects requests", || {
            let error = client.request(&name, "other", "").wait().unwrap_err();
            error.status() == OutcomeStatus::Rejected
        });
        client.broadcast("invalidate", b"").wait().unwrap();
        File::create(gate).unwrap();
        assert_eq!(call.wait().unwrap().payload(), b"done");
        agent.wait_for_exit();
    }
}
