//! Runs every command of Serf's CLI against the examples that implement a custom backend instead of gossip. Each
//! command must terminate and print complete results.

use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};

use super::example_process::ExampleProcess;
use crate::common::{ChildGuard, prerequisites, wait_for};

/// Number of members in the `embed_sensors` example, including its gateway.
const MEMBER_COUNT: usize = 1000;

/// Runs a Serf command under `timeout(1)`, and fails if it does not exit on its own. Returns its combined output and
/// whether it succeeded.
fn run_serf(address: &str, args: &str) -> (String, bool) {
    let mut command = Command::new(prerequisites::find_binary("timeout"));
    command
        .args(["100", &prerequisites::find_binary("serf")])
        .args(args.split(' '))
        .env("SERF_RPC_ADDR", address)
        .env_remove("SERF_RPC_AUTH");
    let Output {
        status,
        stdout,
        stderr,
    } = command.output().unwrap();
    // `timeout` exits with 124 if it had to kill the command.
    assert_ne!(status.code(), Some(124), "serf {args} timed out");
    let output = [stdout, stderr].concat();
    (String::from_utf8(output).unwrap(), status.success())
}

/// Runs commands in order. Each entry has the arguments, whether the command must succeed, and text that its output
/// must contain.
fn assert_commands(address: &str, commands: &[(&str, bool, &str)]) {
    for (args, should_succeed, expected_text) in commands {
        let (output, succeeded) = run_serf(address, args);
        assert!(output.contains(expected_text), "serf {args}: {output}");
        assert_eq!(succeeded, *should_succeed, "serf {args}: {output}");
    }
}

#[test]
#[ignore = "needs serf"]
fn every_command_completes_with_full_results() {
    let (mut sensors, address) = ExampleProcess::start_server("embed_sensors");
    let line_count = |args: &str| run_serf(&address, args).0.lines().count();
    assert_eq!(line_count("members"), MEMBER_COUNT);
    assert_eq!(line_count("members -tag site=north -status alive"), 499);
    assert_eq!(line_count("members -name sensor-00."), 9);
    assert_commands(
        &address,
        &[
            ("info", true, "name = gateway"),
            ("event deploy v1", true, "Event 'deploy' dispatched!"),
            (
                "query temperature",
                true,
                "Total Acks: 1000\nTotal Responses: 1000",
            ),
            ("query -no-ack temperature", true, "Total Responses: 1000"),
            (
                "query -tag site=south temperature",
                true,
                "Total Acks: 500\nTotal Responses: 500",
            ),
            (
                "query -node sensor-001 temperature",
                true,
                "Response from 'sensor-001': 21.5",
            ),
            ("query -tag site=( temperature", false, "invalid filter"),
            (
                "query pressure",
                true,
                "Total Acks: 1000\nTotal Responses: 0",
            ),
            (
                "reachability",
                true,
                "Successfully contacted all live nodes",
            ),
            ("rtt sensor-001", false, "sensor-001"),
            ("join 10.0.9.9", true, "contacting 1 nodes"),
            ("join nowhere", false, "invalid IP address syntax"),
            ("force-leave sensor-007", true, ""),
            ("members -status left", true, "sensor-007"),
            ("force-leave -prune sensor-007", true, ""),
            ("force-leave sensor-007", false, "there is no sensor-007"),
            ("tags -set floor=2", true, "Successfully updated agent tags"),
            ("members -tag floor=2", true, "gateway"),
            (
                "tags -delete floor",
                true,
                "Successfully updated agent tags",
            ),
            ("keys -list", false, "sensors have no keys"),
            (
                "keys -install AAAAAAAAAAAAAAAAAAAAAA==",
                false,
                "sensors have no keys",
            ),
            (
                "keys -use AAAAAAAAAAAAAAAAAAAAAA==",
                false,
                "sensors have no keys",
            ),
            (
                "keys -remove AAAAAAAAAAAAAAAAAAAAAA==",
                false,
                "sensors have no keys",
            ),
            ("leave", true, "Graceful leave complete"),
        ],
    );
    assert!(sensors.wait_for_exit().success());
}

#[test]
#[ignore = "needs serf"]
fn monitor_shows_events_until_the_application_exits() {
    let (mut sensors, address) = ExampleProcess::start_server("embed_sensors");
    let mut command = Command::new(prerequisites::find_binary("serf"));
    command.args(["monitor", "-rpc-addr", &address]);
    let monitor = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut monitor = ChildGuard(monitor);
    let stdout = BufReader::new(monitor.stdout.take().unwrap());
    let mut lines = stdout.lines().map(Result::unwrap);
    // The monitor subscribes at an unknown time after it starts, so keep joining new members, from 10.0.9.1 upward,
    // until it prints an event.
    let join_sensor = |host_number: u32| {
        let sensor_ip = std::net::Ipv4Addr::from(0x0a00_0900 + host_number);
        run_serf(&address, &format!("join {sensor_ip}")).1
    };
    let mut join_results = (1..).map(join_sensor);
    let join_line = std::thread::scope(|scope| {
        let reader_thread = scope.spawn(|| lines.find(|line| line.contains("member-join")));
        wait_for("the monitor prints an event", || {
            join_results.next() == Some(true) && reader_thread.is_finished()
        });
        reader_thread.join().unwrap()
    });
    assert!(join_line.is_some());
    assert_commands(&address, &[("leave", true, "Graceful leave complete")]);
    let closing_line = lines.find(|line| line.contains("Remote side ended the monitor!"));
    assert!(closing_line.is_some());
    assert!(sensors.wait_for_exit().success());
}

/// The backend of `embed_mio` rejects every operation except leave. Its error must reach the CLI, and events and
/// queries must still work.
#[test]
#[ignore = "needs serf"]
fn rejected_commands_fail_with_backend_error() {
    let (mut host, address) = ExampleProcess::start_server("embed_mio");
    assert_commands(
        &address,
        &[
            ("join 10.0.9.9", false, "not in this cluster"),
            ("force-leave truck-1", false, "not in this cluster"),
            ("tags -set a=b", false, "not in this cluster"),
            ("keys -list", false, "not in this cluster"),
            (
                "keys -install AAAAAAAAAAAAAAAAAAAAAA==",
                false,
                "not in this cluster",
            ),
            (
                "keys -use AAAAAAAAAAAAAAAAAAAAAA==",
                false,
                "not in this cluster",
            ),
            (
                "keys -remove AAAAAAAAAAAAAAAAAAAAAA==",
                false,
                "not in this cluster",
            ),
            ("event load", true, "dispatched"),
            ("query load", true, "Total Acks: 2\nTotal Responses: 1"),
            (
                "reachability",
                true,
                "Successfully contacted all live nodes",
            ),
            ("leave", true, "Graceful leave complete"),
        ],
    );
    assert!(host.wait_for_exit().success());
}
