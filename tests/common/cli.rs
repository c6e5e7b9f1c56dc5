//! Runs CLI subcommands of the `serf` or `serfling` binary against a local agent.

use std::process::Output;

use super::agent::AgentKind;
use super::process::new_command;

/// Runs a subcommand to completion against the agent at `rpc_port`, whose address is passed in
/// `SERF_RPC_ADDR`.
pub fn run(kind: AgentKind, rpc_port: u16, args: &[&str]) -> Output {
    new_command(kind.binary())
        .args(args)
        .env("SERF_RPC_ADDR", format!("127.0.0.1:{rpc_port}"))
        .output()
        .expect("failed to run the command")
}

/// Returns a command's standard output and exit code, in a form that `assert_eq!` can compare and
/// print. The code is `None` if a signal killed the command.
pub fn stdout_and_code(output: &Output) -> (String, Option<i32>) {
    (
        String::from_utf8_lossy(&output.stdout).into_owned(),
        output.status.code(),
    )
}
