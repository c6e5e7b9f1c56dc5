//! Test prerequisites: external tools and permission to create namespaces. A test reports any prerequisite that is missing.

use std::io::Write;
use std::process::Command;
use std::sync::OnceLock;

/// Where `tests/scripts/tools` installs missing tools.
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
        .map(|folder| format!("{folder}/{name}"))
        .find(|path| std::path::Path::new(path).is_file());
    found.unwrap_or_else(|| {
        missing(&format!(
            "the program {name}, which tests/scripts/tools gets"
        ))
    })
}

/// Builds a command from an executable's name and its arguments.
pub fn command(words: &[&str]) -> Command {
    let mut command = Command::new(program(words[0]));
    command.args(&words[1..]);
    command
}

/// The command prefix for running another command as root in new namespaces.
pub fn unshare() -> &'static [&'static str] {
    // `OnceLock` retries after a panic, so every test reports what is missing.
    static WORDS: OnceLock<&[&str]> = OnceLock::new();
    WORDS.get_or_init(|| {
        let words: &[&str] = if rustix::process::geteuid().is_root() {
            &["unshare"]
        } else {
            &["unshare", "--map-root-user"]
        };
        let mut tried = Command::new(program("unshare"));
        tried.args(&words[1..]).args(["--net", "--mount", "true"]);
        if !tried.output().is_ok_and(|output| output.status.success()) {
            missing("namespaces of its own: root, or unprivileged user namespaces");
        }
        words
    })
}

/// Aborts a test whose prerequisite is missing. The test fails, but `tests/run` supplies a file that records the reason, and
/// counts the test as skipped.
pub fn missing(what: &str) -> ! {
    if let Some(path) = std::env::var_os("SERFLING_TEST_MISSES") {
        let file = std::fs::File::options()
            .append(true)
            .create(true)
            .open(path);
        writeln!(file.expect("a file"), "{what}").expect("it is written");
    }
    panic!("this test needs {what}");
}
