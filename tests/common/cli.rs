//! Runs CLI commands of Serf or serfling.

use std::process::{Command, Output, Stdio};

use super::agent::Kind;

/// Runs a command with the agent's address in `SERF_RPC_ADDR`.
pub fn run(kind: Kind, port: u16, arguments: &[&str]) -> Output {
    Command::new(kind.program())
        .args(arguments)
        .env("SERF_RPC_ADDR", format!("127.0.0.1:{port}"))
        .env_remove("SERF_RPC_AUTH")
        .stdin(Stdio::null())
        .output()
        .expect("it runs")
}

/// Standard output and the exit code.
pub fn outcome(output: &Output) -> (String, Option<i32>) {
    (
        String::from_utf8_lossy(&output.stdout).into_owned(),
        output.status.code(),
    )
}
