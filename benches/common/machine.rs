//! Describes the machine and software versions of a benchmark run, so that published results state
//! their conditions.

use std::process::{Command, Stdio};

/// Runs a shell command and returns its first line of output, or "unknown" if the command prints
/// nothing or cannot run.
fn first_output_line(command: &str) -> String {
    let mut shell = Command::new("sh");
    let output = shell.args(["-c", command]).stderr(Stdio::null()).output();
    let stdout = output.map(|output| output.stdout).unwrap_or_default();
    let stdout = String::from_utf8_lossy(&stdout);
    stdout.lines().next().unwrap_or("unknown").trim().to_owned()
}

/// Returns a sentence with the date, the CPUs, and the kernel, serfling and Serf versions.
pub(crate) fn describe_environment() -> String {
    format!(
        "Measured on {} with {} CPUs ({}), Linux {}, serfling {} and Serf {}.",
        first_output_line("date -u +%Y-%m-%d"),
        first_output_line("nproc"),
        first_output_line("sed -n 's/^model name.*: //p' /proc/cpuinfo"),
        first_output_line("uname -r | cut -d. -f1,2"),
        env!("CARGO_PKG_VERSION"),
        // Debian's 0.9.4 reports itself as 0.8.2-dev.
        first_output_line(
            "dpkg-query -W -f '${source:Upstream-Version}' serf | grep -o '^[0-9.]*' || serf version"
        ),
    )
}
