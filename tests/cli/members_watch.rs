//! Tests that `members -watch` prints the member list whenever it changes, and only then, with both
//! Serf and serfling agents.

use crate::common::agent::{Agent, AgentKind};
use crate::common::process::new_command;
use crate::common::{ChildGuard, wait_for};

/// A running `members -watch`, with its standard output and standard error in the files `out` and
/// `err`. The process is killed on drop.
struct WatchProcess {
    child: ChildGuard,
    dir: tempfile::TempDir,
}

impl WatchProcess {
    fn start(agent: &Agent, arguments: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let create_file = |name: &str| std::fs::File::create(dir.path().join(name)).unwrap();
        let child = new_command(AgentKind::Serfling.binary())
            .args(["members", "-watch"])
            .arg(format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port))
            .args(arguments)
            .stdout(create_file("out"))
            .stderr(create_file("err"))
            .spawn()
            .unwrap();
        let child = ChildGuard(child);
        Self { child, dir }
    }

    fn read_stdout(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("out")).unwrap()
    }

    fn read_stderr(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("err")).unwrap()
    }

    /// The tables printed so far, each as a list of rows.
    fn read_tables(&self) -> Vec<Vec<String>> {
        let stdout = self.read_stdout();
        let tables = stdout.split("\n\n");
        tables
            .map(|table| table.lines().map(str::to_owned).collect())
            .collect()
    }
}

#[test]
#[ignore = "needs serf"]
fn watch_prints_table_per_change_until_agent_exits() {
    for kind in AgentKind::BOTH {
        let mut agent = Agent::start(kind, &[]);
        let mut watch = WatchProcess::start(&agent, &[]);
        wait_for("the first table", || watch.read_stdout().ends_with('\n'));
        let initial_tables = watch.read_tables();
        assert_eq!(initial_tables.len(), 1, "{kind:?}");
        assert!(
            initial_tables[0].len() == 1 && initial_tables[0][0].starts_with("n1 "),
            "{initial_tables:?}"
        );

        let peer = Agent::join(AgentKind::Serfling, &agent, "n0");
        wait_for("a table with two members", || {
            watch.read_tables().last().is_some_and(|table| {
                table.len() == 2 && table[0].starts_with("n0 ") && table[1].starts_with("n1 ")
            })
        });
        let set_tag_status = new_command(AgentKind::Serfling.binary())
            .args(["tags", "-set", "role=web"])
            .arg(format!("-rpc-addr=127.0.0.1:{}", peer.rpc_port))
            .status();
        assert!(set_tag_status.unwrap().success());
        wait_for("a table with the tag", || {
            let tables = watch.read_tables();
            tables
                .last()
                .and_then(|table| table.first())
                .is_some_and(|row| row.ends_with("role=web"))
        });
        let tables = watch.read_tables();
        // No table repeats its predecessor.
        assert!(
            tables.windows(2).all(|pair| pair[0] != pair[1]),
            "{tables:?}"
        );

        // Losing the agent ends the watch with an error.
        agent.child.kill().unwrap();
        agent.wait_for_exit();
        assert_eq!(watch.child.wait().unwrap().code(), Some(1));
        let stderr = watch.read_stderr();
        assert!(
            stderr.starts_with("Error retrieving members: ") && stderr.contains("\nHint: "),
            "{stderr}"
        );
    }
}

#[test]
#[ignore = "needs serf"]
fn json_watch_prints_line_per_matching_change() {
    for kind in AgentKind::BOTH {
        let agent = Agent::start(kind, &[]);
        let watch = WatchProcess::start(&agent, &["-format=json", "-name=n[01]"]);
        let read_name_lists = || -> Vec<Vec<String>> {
            let stdout = watch.read_stdout();
            let complete_lines = stdout
                .split_inclusive('\n')
                .filter(|line| line.ends_with('\n'));
            complete_lines
                .map(|line| {
                    let member_list: serde_json::Value = serde_json::from_str(line).unwrap();
                    let members = member_list["members"].as_array().unwrap().clone();
                    let member_name =
                        |member: &serde_json::Value| member["name"].as_str().unwrap().to_owned();
                    members.iter().map(member_name).collect()
                })
                .collect()
        };
        wait_for("the first list", || read_name_lists() == [["n1"]]);
        // A second, unfiltered watch shows when the agent has reported a member that the first
        // watch must ignore.
        let unfiltered_watch = WatchProcess::start(&agent, &[]);
        let _filtered_out_peer = Agent::join(AgentKind::Serfling, &agent, "other");
        wait_for("the agent reports the new member", || {
            unfiltered_watch.read_stdout().contains("other")
        });
        let _matching_peer = Agent::join(AgentKind::Serfling, &agent, "n0");
        wait_for("a list with two members", || {
            read_name_lists()
                .last()
                .is_some_and(|names| names == &["n0", "n1"])
        });
        assert_eq!(
            read_name_lists().len(),
            2,
            "a filtered-out member must not cause output"
        );
    }
}

#[test]
fn watch_exits_when_stdout_closes() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let mut pipeline = new_command("sh")
        .args([
            "-c",
            "\"$0\" members -watch -rpc-addr=\"$1\" | head -1; echo ended",
        ])
        .arg(AgentKind::Serfling.binary())
        .arg(format!("127.0.0.1:{}", agent.rpc_port))
        .spawn()
        .unwrap();
    // The member list never changes, so there is no further write to fail. The command must detect
    // the closed pipe by itself.
    wait_for("the pipeline exits", || {
        pipeline.try_wait().unwrap().is_some()
    });
    let mut client = agent.raw_client();
    wait_for("the stream is closed", || {
        client.fetch_stat("rpc", "streams") == 0
    });
}
