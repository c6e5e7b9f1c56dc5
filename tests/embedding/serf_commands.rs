//! Runs every command of Serf's CLI against a custom backend. Each command must terminate and print complete results.

use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};

use super::apart::Apart;
use crate::common::{Killed, needs, wait_for};

/// Number of members of `embed_sensors`, the gateway included.
const MEMBERS: usize = 1000;

/// Runs a Serf command, which must exit on its own.
fn serf(address: &str, words: &str) -> (String, bool) {
    let mut command = Command::new(needs::program("timeout"));
    command
        .args(["100", &needs::program("serf")])
        .args(words.split(' '))
        .env("SERF_RPC_ADDR", address)
        .env_remove("SERF_RPC_AUTH");
    let Output {
        status,
        stdout,
        stderr,
    } = command.output().unwrap();
    assert_ne!(status.code(), Some(124), "serf {words} does not end");
    let said = [stdout, stderr].concat();
    (String::from_utf8(said).unwrap(), status.success())
}

/// Runs commands, checking for each whether it succeeds and that its output contains the expected text.
fn check(address: &str, commands: &[(&str, bool, &str)]) {
    for (words, succeeds, expected) in commands {
        let (said, success) = serf(address, words);
        assert!(said.contains(expected), "serf {words}: {said}");
        assert_eq!(success, *succeeds, "serf {words}: {said}");
    }
}

#[test]
#[ignore = "needs serf"]
fn every_command_returns_and_no_answer_is_lost() {
    let (mut sensors, address) = Apart::serve("embed_sensors");
    let count = |words: &str| serf(&address, words).0.lines().count();
    assert_eq!(count("members"), MEMBERS);
    assert_eq!(count("members -tag site=north -status alive"), 499);
    assert_eq!(count("members -name sensor-00."), 9);
    check(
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
    assert!(sensors.wait().success());
}

#[test]
#[ignore = "needs serf"]
fn monitor_shows_events_until_the_application_exits() {
    let (mut sensors, address) = Apart::serve("embed_sensors");
    let mut command = Command::new(needs::program("serf"));
    command.args(["monitor", "-rpc-addr", &address]);
    let monitor = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut monitor = Killed(monitor);
    let output = BufReader::new(monitor.stdout.take().unwrap());
    let mut lines = output.lines().map(Result::unwrap);
    // The monitor subscribes at an unknown time after it starts, so keep joining new members.
    let join = |host: u32| {
        let sensor = std::net::Ipv4Addr::from(0x0a00_0900 + host);
        serf(&address, &format!("join {sensor}")).1
    };
    let mut told = (1..).map(join);
    let events = std::thread::scope(|scope| {
        let seen = scope.spawn(|| lines.find(|line| line.contains("member-join")));
        wait_for("an event", || {
            told.next() == Some(true) && seen.is_finished()
        });
        seen.join().unwrap()
    });
    assert!(events.is_some());
    check(&address, &[("leave", true, "Graceful leave complete")]);
    let last = lines.find(|line| line.contains("Remote side ended the monitor!"));
    assert!(last.is_some());
    assert!(sensors.wait().success());
}

/// The backend rejects every operation except leave.
#[test]
#[ignore = "needs serf"]
fn every_rejected_command_returns() {
    let (mut host, address) = Apart::serve("embed_mio");
    check(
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
    assert!(host.wait().success());
}
