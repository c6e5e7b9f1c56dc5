//! Tests of standard streams that another program has made non-blocking, as Node.js does in CI.

use std::io::{PipeReader, PipeWriter, Read, Write};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::fs::{OFlags, fcntl_setfl};

use crate::common::ChildGuard;
use crate::common::agent::{Agent, AgentKind};
use crate::common::process::new_command;

/// How long the other end of a pipe stays idle. A slower machine only makes a test less strict.
const IDLE_DURATION: Duration = Duration::from_secs(1);

fn command(agent: &Agent, arguments: &[&str]) -> Command {
    let mut command = new_command(AgentKind::Serfling.binary());
    command.args(arguments);
    command.env("SERF_RPC_ADDR", format!("127.0.0.1:{}", agent.rpc_port));
    command
}

/// Returns a non-blocking pipe that is full of zero bytes.
fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    fcntl_setfl(&writer, OFlags::NONBLOCK).unwrap();
    while writer.write(&[0; 4096]).is_ok() {}
    (reader, writer)
}

#[test]
fn output_waits_for_a_full_nonblocking_pipe() {
    let handler = "-event-handler=request:greet=echo hello";
    let agent = Agent::start(AgentKind::Serfling, &[handler]);
    let cases = [
        (&["members"][..], "alive", 0),
        (&["request", "-batch=1", "greet"], "Total: 1 node, 1 ok", 0),
        (&["request", "-follow", "greet"], "| hello\n", 0),
        (&["help", "agent"], "-retry-join", 0),
        (&["rtt", "nobody"], "nobody", 1),
    ];
    let runs = cases.map(|(arguments, expected, exit_code)| {
        let (reader, writer) = full_pipe();
        let mut command = command(&agent, arguments);
        command.stdout(writer.try_clone().unwrap()).stderr(writer);
        let child = ChildGuard(command.spawn().unwrap());
        (child, reader, expected, exit_code)
    });
    std::thread::sleep(IDLE_DURATION);

    for (mut child, mut reader, expected, exit_code) in runs {
        let mut output = String::new();
        reader.read_to_string(&mut output).unwrap();
        let output = output.trim_start_matches('\0');
        assert!(output.contains(expected), "{expected:?} in {output:?}");
        assert_eq!(child.0.wait().unwrap().code(), Some(exit_code), "{output}");
    }
}

#[test]
fn payload_waits_for_an_empty_nonblocking_pipe() {
    let agent = Agent::start(AgentKind::Serfling, &["-event-handler=request:echo=cat"]);
    let (reader, mut writer) = std::io::pipe().unwrap();
    fcntl_setfl(&reader, OFlags::NONBLOCK).unwrap();
    let mut command = command(&agent, &["request", "echo", "-"]);
    command.stdin(reader).stdout(Stdio::piped());
    let child = command.spawn().unwrap();
    std::thread::sleep(IDLE_DURATION);
    writer.write_all(b"late payload").unwrap();
    drop(writer);

    let output = child.wait_with_output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(stdout.contains("late payload"), "{output:?}");
}
