//! Checks `-histogram` and `-plot` with `/dev/stdout`, which a shell has redirected to a file.

use super::rpc_address;
use crate::common::agent::{Agent, AgentKind, search_path};
use crate::common::process::new_command;

const HISTOGRAM_COMMAND: &str =
    "serfling bench -commands=10 -duration=1m -histogram=/dev/stdout stats";

/// Runs a script in an empty directory, and returns what it has written to the file `out`.
fn run_script(agent: &Agent, script: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let output = new_command("sh")
        .args(["-c", script])
        .current_dir(dir.path())
        .env("PATH", search_path())
        .env("SERF_RPC_ADDR", rpc_address(agent))
        .output()
        .unwrap();
    let text = std::fs::read_to_string(dir.path().join("out")).unwrap();
    assert!(!text.is_empty() && !text.contains('\0'), "{output:?}");
    text
}

#[test]
fn log_of_a_job_keeps_its_lines_and_gains_the_histogram() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    for (before, redirection) in [("before", ">>"), ("before", ">"), ("", ">>")] {
        let job = format!("printf '{before}'; {HISTOGRAM_COMMAND}; echo status $?");
        let log = run_script(&agent, &format!("({job}) {redirection} out"));
        let (report, _) = log.rsplit_once("Percentile").expect(&log);
        assert!(report.starts_with(before), "{log}");
        assert!(report.contains("per second"), "{log}");
        assert!(log.ends_with("\nstatus 0\n"), "{log}");
    }
}

#[test]
fn device_is_written_although_a_standard_stream_only_reads_it() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let command = HISTOGRAM_COMMAND.replace("/dev/stdout", "/dev/null");
    let script = format!("{command} 2</dev/null; echo $? > out");
    assert_eq!(run_script(&agent, &script), "0\n");
}

#[test]
fn new_file_gets_only_the_histogram_or_the_chart() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let histogram = run_script(&agent, &format!("{HISTOGRAM_COMMAND} > out"));
    assert!(histogram.trim_start().starts_with("Value "), "{histogram}");

    // No agent meets this bound, which keeps the sweep short.
    let sweep = "serfling bench -sweep=1us -rate=100 -duration=100ms -plot=/dev/stdout stats";
    let chart = run_script(&agent, &format!("{sweep} > out"));
    assert!(chart.starts_with("<svg"), "{chart}");
    assert!(chart.trim_end().ends_with("</svg>"), "{chart}");
}
