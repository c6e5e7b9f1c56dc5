//! Describes the conditions of a measurement.

use std::process::{Command, Stdio};

/// The first line that a command prints, or "unknown".
fn output(command: &str) -> String {
    let mut shell = Command::new("sh");
    let output = shell.args(["-c", command]).stderr(Stdio::null()).output();
    let stdout = output.map(|output| output.stdout).unwrap_or_default();
    let text = String::from_utf8_lossy(&stdout);
    text.lines().next().unwrap_or("unknown").trim().to_owned()
}

/// A sentence with the date, the machine and the versions.
pub(crate) fn description() -> String {
    format!(
        "Measured on {} with {} CPUs ({}), Linux {}, serfling {} and Serf {}.",
        output("date -u +%Y-%m-%d"),
        output("nproc"),
        output("sed -n 's/^model name.*: //p' /proc/cpuinfo"),
        output("uname -r | cut -d. -f1,2"),
        env!("CARGO_PKG_VERSION"),
        output("serf version"),
    )
}
