//! Runs the deployment guide as written, and compares the output with the guide's.

use std::os::unix::process::CommandExt;
use std::process::Stdio;

use crate::common::agent::search_path;
use crate::common::namespace::Namespace;
use crate::common::{ProcessGroupGuard, wait_for};

const GUIDE: &str = include_str!("../../docs/deployments.md");

/// The concatenated code blocks of one language.
fn code_blocks(language: &str) -> String {
    let fence = format!("```{language}\n");
    let blocks = GUIDE.split(&fence).skip(1);
    blocks
        .filter_map(|block| block.split("```").next())
        .collect()
}

/// The rows, summaries and exit statuses in `text`. They are sorted, because outcomes arrive in any order.
fn result_lines(text: &str) -> Vec<&str> {
    let is_result = |line: &&str| {
        let is_row = line.starts_with("web-") && !line.contains(":7946");
        is_row || line.starts_with("Total:") || line.starts_with("exit status")
    };
    let mut lines: Vec<_> = text.lines().filter(is_result).collect();
    lines.sort_unstable();
    lines
}

#[test]
#[ignore = "needs namespaces"]
fn guide_deploys_exactly_once_to_every_node() {
    let (namespace, directory) = (Namespace::new(), tempfile::tempdir().unwrap());
    let read = |name: &str| std::fs::read_to_string(directory.path().join(name)).unwrap();
    let log = std::fs::File::create(directory.path().join("output")).unwrap();
    let mut command = namespace.command(&["dash", "-ec", &code_blocks("sh")]);
    command
        .current_dir(directory.path())
        .env("PATH", search_path())
        .env_remove("SERF_RPC_ADDR")
        .env_remove("SERF_RPC_AUTH")
        .stdin(Stdio::null())
        .stderr(log.try_clone().unwrap())
        .stdout(log);
    let mut shell = ProcessGroupGuard(command.process_group(0).spawn().unwrap());
    let mut status = None;
    wait_for("the guide finishes", || {
        status = shell.0.try_wait().unwrap();
        status.is_some()
    });
    let output = read("output");
    assert!(status.unwrap().success(), "{output}");
    assert_eq!(result_lines(&output), result_lines(&code_blocks("text")));
    for node in 1..=4 {
        assert_eq!(read(&format!("versions.web-{node}")), "v2\n");
    }
}
