//! Test prerequisites: external tools and permission to create namespaces.
//!
//! Plain `cargo test` may rely only on `/bin/sh` and coreutils. A test that needs more must be marked `#[ignore = "needs ..."]`.

use std::process::Command;
use std::sync::OnceLock;

/// Where `tests/task tools` unpacks missing tools.
pub const TOOLS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/target/tools/bin");

/// A `PATH` that covers all tools used by the tests.
pub fn path() -> String {
    let path = std::env::var("PATH").unwrap_or_default();
    format!("{path}:/usr/sbin:/sbin:{TOOLS}")
}

/// Resolves an executable's name to its path. A name that contains a slash is returned unchanged.
pub fn program(name: &str) -> String {
    if name.contains('/') {
        return name.to_owned();
    }
    let found = path()
        .split(':')
        .map(|dir| format!("{dir}/{name}"))
        .find(|path| std::path::Path::new(path).is_file());
    found.unwrap_or_else(|| {
        missing(&format!(
            "the program {name}, which `tests/task tools` downloads"
        ))
    })
}

/// Builds a command from an executable's name and its arguments.
pub fn command(args: &[&str]) -> Command {
    let mut command = Command::new(program(args[0]));
    command.args(&args[1..]);
    command
}

/// The command prefix for running another command as root in new namespaces.
pub fn unshare() -> &'static [&'static str] {
    // `OnceLock` retries after a panic, so every test reports what is missing.
    static PREFIX: OnceLock<&[&str]> = OnceLock::new();
    PREFIX.get_or_init(|| {
        let args: &[&str] = if rustix::process::geteuid().is_root() {
            &["unshare"]
        } else {
            &["unshare", "--map-root-user"]
        };
        let mut probe = Command::new(program("unshare"));
        probe.args(&args[1..]).args(["--net", "--mount", "true"]);
        if !probe.output().is_ok_and(|output| output.status.success()) {
            missing("root, or unprivileged user namespaces");
        }
        args
    })
}

/// Fails a test whose prerequisite is missing. `tests/run` recognizes the message, and counts the test as skipped.
pub fn missing(prerequisite: &str) -> ! {
    panic!("missing prerequisite: {prerequisite}");
}
