//! Test prerequisites: external tools and permission to create namespaces.
//!
//! Plain `cargo test` may rely only on `/bin/sh` and coreutils. A test with further requirements
//! must be marked `#[ignore = "needs ..."]`.

use std::process::Command;
use std::sync::OnceLock;

use super::process::new_command;

/// Where `tests/task tools` unpacks missing tools.
pub const TOOLS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/target/tools/bin");

/// Returns the current `PATH`, extended by the `sbin` directories and `TOOLS_DIR`.
pub fn search_path() -> String {
    let inherited_path = std::env::var("PATH").unwrap_or_default();
    format!("{inherited_path}:/usr/sbin:/sbin:{TOOLS_DIR}")
}

/// Resolves an executable's name to its path. A name that contains a slash is returned unchanged.
/// Aborts the test if the executable is not installed.
pub fn find_binary(name: &str) -> String {
    if name.contains('/') {
        return name.to_owned();
    }
    let binary_path = search_path()
        .split(':')
        .map(|dir| format!("{dir}/{name}"))
        .find(|path| std::path::Path::new(path).is_file());
    binary_path.unwrap_or_else(|| {
        abort_missing(&format!(
            "the executable {name}, which `tests/task tools` downloads"
        ))
    })
}

/// Builds a command from an executable's name and its arguments.
pub fn command(argv: &[&str]) -> Command {
    let mut command = new_command(find_binary(argv[0]));
    command.args(&argv[1..]);
    command
}

/// Returns the `unshare` invocation that runs a command as root in new namespaces. Aborts the test
/// if the host does not permit creating namespaces.
pub fn unshare_prefix() -> &'static [&'static str] {
    // `OnceLock` stays uninitialized after a panic, so every test repeats the check and reports the
    // missing prerequisite.
    static PREFIX: OnceLock<&[&str]> = OnceLock::new();
    PREFIX.get_or_init(|| {
        let prefix: &[&str] = if rustix::process::geteuid().is_root() {
            &["unshare"]
        } else {
            &["unshare", "--map-root-user"]
        };
        let mut trial_run = new_command(find_binary("unshare"));
        trial_run
            .args(&prefix[1..])
            .args(["--net", "--mount", "true"]);
        if !trial_run
            .output()
            .is_ok_and(|output| output.status.success())
        {
            abort_missing("root, or unprivileged user namespaces");
        }
        prefix
    })
}

/// Fails a test whose prerequisite is missing. `tests/run` recognizes the message, and counts the
/// test as skipped.
pub fn abort_missing(prerequisite: &str) -> ! {
    panic!("missing prerequisite: {prerequisite}");
}
