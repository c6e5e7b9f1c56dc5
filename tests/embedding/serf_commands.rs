//! Runs every command of Serf's CLI against the examples that implement a custom backend instead of gossip. Each
//! command must terminate and print complete results.

use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
use std::process::{Command, Output, Stdio};

use super::example_process::ExampleProcess;
use crate::common::{ChildGuard, prerequisites, wait_for};

/// Number of members in the `sensors` example, including its gateway.
const MEMBER_COUNT: usize = 1000;

/// The exit code of `timeout(1)` if it had to kill the command.
const TIMED_OUT_EXIT_CODE: i32 = 124;
const COMMAND_TIMEOUT_SECS: &str = "100";

/// Whether a command exits with status zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CommandOutcome {
    Succeeds,
    Fails,
}
use CommandOutcome::{Fails, Succeeds};

/// Runs a Serf command under `timeout(1)`, and fails if it does not exit on its own. Returns its combined output and
/// its outcome.
fn run_serf(address: &str, args: &str) -> (String, CommandOutcome) {
    let mut command = Command::new(prerequisites::find_binary("timeout"));
    command
        .args([COMMAND_TIMEOUT_SECS, &prerequisites::find_binary("serf")])
        .args(args.split(' '))
        .env("SERF_RPC_ADDR", address)
        .env_remove("SERF_RPC_AUTH");
    let Output {
        status,
        stdout,
        stderr,
    } = command.output().unwrap();
    assert_ne!(
        status.code(),
        Some(TIMED_OUT_EXIT_CODE),
        "serf {args} timed out"
    );
    let output = [stdout, stderr].concat();
    let outcome = if status.success() { Succeeds } else { Fails };
    (String::from_utf8(output).unwrap(), outcome)
}

/// Runs commands in order. Each entry has the arguments, the expected outcome, and text that its output
/// must contain.
fn assert_commands(address: &str, commands: &[(&str, CommandOutcome, &str)]) {
    for (args, expected_outcome, expected_text) in commands {
        let (output, outcome) = run_serf(address, args);
        assert!(output.contains(expected_text), "serf {args}: {output}");
        assert_eq!(outcome, *expected_outcome, "serf {args}: {output}");
    }
}

#[test]
#[ignore = "needs serf"]
fn every_command_completes_with_full_results() {
    let (mut sensors, address) = ExampleProcess::start_server(&["sensors"]);
    let count_output_lines = |args: &str| {
        let (output, _) = run_serf(&address, args);
        output.lines().count()
    };
    assert_eq!(count_output_lines("members"), MEMBER_COUNT);
    // The 999 sensors, `sensor-001` to `sensor-999`, alternate between the sites south and north.
    assert_eq!(
        count_output_lines("members -tag site=north -status alive"),
        499
    );
    assert_eq!(count_output_lines("members -name sensor-00."), 9);
    assert_commands(
        &address,
        &[
            ("info", Succeeds, "name = gateway"),
            ("event deploy v1", Succeeds, "Event 'deploy' dispatched!"),
            (
                "query temperature",
                Succeeds,
                "Total Acks: 1000\nTotal Responses: 1000",
            ),
            (
                "query -no-ack temperature",
                Succeeds,
                "Total Responses: 1000",
            ),
            (
                "query -tag site=south temperature",
                Succeeds,
                "Total Acks: 500\nTotal Responses: 500",
            ),
            (
                "query -node sensor-001 temperature",
                Succeeds,
                "Response from 'sensor-001': 21.5",
            ),
            ("query -tag site=( temperature", Fails, "invalid filter"),
            (
                "query pressure",
                Succeeds,
                "Total Acks: 1000\nTotal Responses: 0",
            ),
            (
                "reachability",
                Succeeds,
                "Successfully contacted all live nodes",
            ),
            ("rtt sensor-001", Fails, "sensor-001"),
            ("join 10.0.9.9", Succeeds, "contacting 1 nodes"),
            ("join nowhere", Fails, "invalid IP address syntax"),
            ("force-leave sensor-007", Succeeds, ""),
            ("members -status left", Succeeds, "sensor-007"),
            ("force-leave -prune sensor-007", Succeeds, ""),
            ("force-leave sensor-007", Fails, "there is no sensor-007"),
            (
                "tags -set floor=2",
                Succeeds,
                "Successfully updated agent tags",
            ),
            ("members -tag floor=2", Succeeds, "gateway"),
            (
                "tags -delete floor",
                Succeeds,
                "Successfully updated agent tags",
            ),
            ("keys -list", Fails, "does not support the command"),
            (
                "keys -install AAAAAAAAAAAAAAAAAAAAAA==",
                Fails,
                "does not support the command",
            ),
            (
                "keys -use AAAAAAAAAAAAAAAAAAAAAA==",
                Fails,
                "does not support the command",
            ),
            (
                "keys -remove AAAAAAAAAAAAAAAAAAAAAA==",
                Fails,
                "does not support the command",
            ),
            ("leave", Succeeds, "Graceful leave complete"),
        ],
    );
    assert!(sensors.wait_for_exit().success());
}

#[test]
#[ignore = "needs serf"]
fn monitor_shows_events_until_application_exits() {
    let (mut sensors, address) = ExampleProcess::start_server(&["sensors"]);
    let mut command = Command::new(prerequisites::find_binary("serf"));
    command.args(["monitor", "-rpc-addr", &address]);
    let monitor = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut monitor = ChildGuard(monitor);
    let stdout = BufReader::new(monitor.stdout.take().unwrap());
    let mut lines = stdout.lines().map(Result::unwrap);
    // The monitor subscribes at an unknown time after it starts, so keep joining new members, from 10.0.9.1 upward,
    // until it prints an event.
    let join_sensor = |host_number: u32| {
        let sensor_ip = Ipv4Addr::from(Ipv4Addr::new(10, 0, 9, 0).to_bits() + host_number);
        let (_, outcome) = run_serf(&address, &format!("join {sensor_ip}"));
        outcome
    };
    let mut join_outcomes = (1..).map(join_sensor);
    let join_line = std::thread::scope(|scope| {
        let reader_thread = scope.spawn(|| lines.find(|line| line.contains("member-join")));
        wait_for("the monitor prints an event", || {
            join_outcomes.next() == Some(Succeeds) && reader_thread.is_finished()
        });
        reader_thread.join().unwrap()
    });
    assert!(join_line.is_some());
    assert_commands(&address, &[("leave", Succeeds, "Graceful leave complete")]);
    let closing_line = lines.find(|line| line.contains("Remote side ended the monitor!"));
    assert!(closing_line.is_some());
    assert!(sensors.wait_for_exit().success());
}

/// A backend without any methods of its own rejects every operation except leave. Its error must reach the CLI, and events and
/// queries must still work.
#[test]
#[ignore = "needs serf"]
fn rejected_commands_fail_with_backend_error() {
    struct Defaults;
    impl serfling::backend::Backend for Defaults {}
    let (address, server_thread) = super::applications::serve_trucks(Defaults, 1);
    let address = address.to_string();
    assert_commands(
        &address,
        &[
            ("join 10.0.9.9", Fails, "does not support the command"),
            ("force-leave truck-1", Fails, "does not support the command"),
            ("tags -set a=b", Fails, "does not support the command"),
            ("keys -list", Fails, "does not support the command"),
            (
                "keys -install AAAAAAAAAAAAAAAAAAAAAA==",
                Fails,
                "does not support the command",
            ),
            (
                "keys -use AAAAAAAAAAAAAAAAAAAAAA==",
                Fails,
                "does not support the command",
            ),
            (
                "keys -remove AAAAAAAAAAAAAAAAAAAAAA==",
                Fails,
                "does not support the command",
            ),
            ("event load", Succeeds, "dispatched"),
            ("query load", Succeeds, "Total Acks: 2\nTotal Responses: 0"),
            (
                "reachability",
                Succeeds,
                "Successfully contacted all live nodes",
            ),
            ("leave", Succeeds, "Graceful leave complete"),
        ],
    );
    server_thread.join().unwrap();
}
