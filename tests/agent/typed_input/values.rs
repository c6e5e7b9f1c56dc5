//! Tags, tokens, host names, scripts and seeds.

use super::{check, http, own_tags, start_agent, wait_for_log, write_file};
use crate::common::agent::{Agent, AgentKind, reserve_port};
use crate::common::{cli, wait_for};

#[test]
fn doubtful_tag_is_kept_and_named_wherever_it_is_set() {
    const DOUBT: &str = r#""web,zone=east" looks like several tags"#;
    let dir = tempfile::tempdir().unwrap();
    let tags_file = write_file(dir.path(), "tags", r#"{"role": "web,zone=east"}"#);
    for flag in [
        "-tag=role=web,zone=east",
        &format!("-tags-file={tags_file}"),
    ] {
        let (is_valid, output) = check(&[flag]);
        assert!(is_valid && output.contains(DOUBT), "{output}");
        let agent = start_agent(&[flag]);
        wait_for_log(&agent, DOUBT);
        assert_eq!(own_tags(&agent), "role=web,zone=east");
    }

    let agent = start_agent(&["-tag=roles=web,db"]);
    let output = cli::run(agent.kind, agent.rpc_port, &["tags", "-set=dc=east\r"]);
    let doubt = r#"the tag "dc" with the value "east\r" has white space"#;
    assert!(output.status.success() && String::from_utf8_lossy(&output.stderr).contains(doubt));
    wait_for_log(&agent, doubt);
    assert!(!agent.log().contains("\"roles\""));
}
