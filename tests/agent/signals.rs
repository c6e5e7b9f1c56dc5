//! Compares the agent's signal handling with Serf's.

use std::fs::File;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;

use crate::common::agent::{Agent, Kind, Surroundings, free_port};
use crate::common::raw::map;
use crate::common::wait_for;

/// Signals that both agents survive: HUP, USR1, USR2, PIPE, ALRM, CHLD, CONT, URG, XCPU, XFSZ, VTALRM, PROF, WINCH, IO and PWR.
const BORNE: [u8; 15] = [1, 10, 12, 13, 14, 17, 18, 23, 24, 25, 26, 27, 28, 29, 30];
/// Signals that may suspend both agents: TSTP, TTIN and TTOU. Each is followed by CONT.
const STOPPING: [u8; 3] = [20, 21, 22];
/// Signals that terminate both agents: INT, QUIT, ILL, TRAP, ABRT, BUS, FPE, KILL, SEGV, TERM, STKFLT, SYS and the first
/// real-time signal.
const FATAL: [u8; 13] = [2, 3, 4, 5, 6, 7, 8, 9, 11, 15, 16, 31, 34];
/// Number of retries for a Serf agent that is not ready for the signal or leaves too slowly.
const TRIES_MAX: usize = 4;
/// The remaining real-time signals, which both agents survive.
const REAL_TIME: std::ops::RangeInclusive<u8> = 35..=64;

fn send(agent: &Agent, signal: u8) {
    let line = format!("kill -{signal} {}", agent.child.id());
    let status = Command::new("sh").args(["-c", &line]).status().unwrap();
    assert!(status.success(), "{line}");
}

#[test]
#[ignore = "needs serf"]
fn nonfatal_signals_match_serf() {
    for kind in Kind::BOTH {
        let mut agent = Agent::start(kind, &[]);
        let mut client = agent.client();
        // Send the real-time signals first, because Serf installs handlers for signals such as HUP only shortly after it starts
        // serving.
        for signal in REAL_TIME.chain(BORNE) {
            send(&agent, signal);
            client.ok("stats", None);
        }
        for signal in STOPPING {
            send(&agent, signal);
            send(&agent, 18);
            client.ok("stats", None);
        }
        let ended = agent.child.try_wait().unwrap();
        assert_eq!(ended, None, "{kind:?}: {}", agent.log());
    }
}

/// The exit code of an agent that is signaled as soon as it is serving, or `None` if the signal killed it.
fn code_after(kind: Kind, signal: u8) -> Option<i32> {
    // A crash must not leave core files in the test's directory.
    let surroundings = Surroundings {
        shell: "ulimit -c 0",
        ..Surroundings::default()
    };
    let folder = tempfile::tempdir().unwrap();
    let ports = (free_port(), free_port());
    let mut agent = Agent::start_in_environment(folder, kind, &[], surroundings, ports);
    wait_for("it serves", || agent.log().contains("Log data will now"));
    send(&agent, signal);
    if kind == Kind::Serfling && matches!(signal, 7 | 11) {
        // Rust's runtime checks for a stack overflow first, and restores the default action for the next signal.
        agent.client().ok("stats", None);
        send(&agent, signal);
    }
    wait_for(&format!("{kind:?} ends with signal {signal}"), || {
        agent.child.try_wait().unwrap().is_some()
    });
    agent.wait_exit().code()
}

#[test]
#[ignore = "needs serf"]
fn fatal_signals_match_serf() {
    for signal in FATAL {
        let mut codes = Kind::BOTH.map(|kind| code_after(kind, signal));
        for _ in 0..TRIES_MAX {
            if !matches!(signal, 2 | 15) || codes[0] == codes[1] {
                break;
            }
            println!("The reference was not ready for signal {signal}, or too slow: {codes:?}");
            codes[0] = code_after(Kind::Reference, signal);
        }
        // Crashes are reported differently: Go's runtime prints details and exits with 2.
        if matches!(signal, 2 | 15) {
            assert_eq!(codes[0], codes[1], "signal {signal}");
        } else {
            assert_ne!(codes[1], Some(0), "signal {signal}");
        }
    }
}

/// Sends an event, then SIGUSR1 until the metrics on standard error contain `last`. Returns that output.
fn figures(kind: Kind, last: &str) -> String {
    let folder = tempfile::tempdir().unwrap();
    let errors = folder.path().join("errors");
    let surroundings = Surroundings {
        stderr: Some(File::create(&errors).unwrap().into()),
        ..Surroundings::default()
    };
    let ports = (free_port(), free_port());
    let logs = tempfile::tempdir().unwrap();
    let agent = Agent::start_in_environment(logs, kind, &[], surroundings, ports);
    let body = map([
        ("Name", "deploy".into()),
        ("Payload", "".into()),
        ("Coalesce", false.into()),
    ]);
    agent.client().ok("event", Some(body));
    wait_for("the event", || agent.log().contains("user-event: deploy"));
    let mut text = String::new();
    // Serf reports only completed ten-second intervals.
    wait_for("the figures", || {
        agent.signal(Signal::USR1);
        std::thread::sleep(Duration::from_millis(100));
        text = std::fs::read_to_string(&errors).unwrap();
        text.ends_with('\n') && text.contains(last)
    });
    assert!(!agent.log().contains("Caught signal"), "{}", agent.log());
    text
}

/// The types and names of metrics, such as `C serf-agent.serf.events`.
fn names(text: &str) -> Vec<String> {
    let form = regex::Regex::new(
        r"(?m)^\[\d{4}-\d\d-\d\d \d\d:\d\d:\d\d [+-]\d{4} \w+\]\[([GCS])\] '([^']+)': (?:Count: \d+ .*Sum: )?\d+\.\d{3}",
    )
    .unwrap();
    form.captures_iter(text)
        .map(|found| format!("{} {}", &found[1], &found[2]))
        .collect()
}

#[test]
#[ignore = "needs serf"]
fn sigusr1_dumps_metrics_to_stderr() {
    let ours = figures(Kind::Serfling, "refused:\n");
    let shown = names(&ours);
    for name in names(&figures(Kind::Reference, "serf.events'")) {
        // serfling has no Go runtime metrics, no per-event-name metrics, and no timings other than for probes.
        let left_out = [".runtime.", ".serf.events.deploy", ".memberlist.gossip"];
        if !left_out.iter().any(|part| name.contains(part)) {
            assert!(shown.contains(&name), "{name} is not in {ours}");
        }
    }
    assert!(
        ours.contains("'serf-agent.serf.events': Count: 1 Sum: 1.000\n"),
        "{ours}"
    );
    for section in [
        "serf:\n\t",
        "gossip:\n\t",
        "rpc:\n\taccepted = ",
        "handlers:\n\tdropped = 0\n",
        "process:\n\tcpu_millis = ",
        "refused:\n",
    ] {
        assert!(ours.contains(section), "{ours}");
    }
}
