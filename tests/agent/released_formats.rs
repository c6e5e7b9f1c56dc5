//! Starts nodes from the state files that a released version has written.
//! `released_formats/README.md` describes the files.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::Signal;
use serfling::{Config, Node};

use crate::common::agent::{Agent, AgentKind, LaunchOptions};
use crate::common::{tempdir_in_memory, wait_for};

/// The key that is still in the node's configuration, although the cluster has removed it.
const RETIRED_KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQ==";
const ROTATED_KEY: &str = "AgICAgICAgICAgICAgICAg==";

fn formats_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/agent/released_formats")
}

/// The directory with the files of each format.
fn recorded_formats() -> Vec<PathBuf> {
    let paths = fs::read_dir(formats_dir())
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let formats = Vec::from_iter(paths.filter(|path| path.is_dir()));
    assert!(!formats.is_empty());
    formats
}

fn copy_state(recorded: &Path, keyring_name: &str) -> tempfile::TempDir {
    let dir = tempdir_in_memory();
    for (from, to) in [
        ("snapshot", "snapshot"),
        ("snapshot.keyring", keyring_name),
        ("tags.json", "tags.json"),
    ] {
        fs::write(dir.path().join(to), fs::read(recorded.join(from)).unwrap()).unwrap();
    }
    dir
}

fn read(dir: &Path, name: &str) -> String {
    fs::read_to_string(dir.join(name)).unwrap_or_default()
}

#[test]
fn agent_resumes_from_every_format() {
    for recorded in recorded_formats() {
        assert_agent_resumes(&recorded);
    }
}

/// Starts `n1` in `dir`, with the two handlers of the recorded run.
fn start_agent(dir: &Path) -> Agent {
    for name in ["first", "second"] {
        let script =
            format!("echo $SERF_SENDER >sender; echo {name} $SERF_USER_EVENT $(cat) >>handled");
        fs::write(dir.join(format!("{name}.sh")), script).unwrap();
    }
    let args = [
        &format!("-encrypt={RETIRED_KEY}"),
        "-snapshot=snapshot",
        "-tags-file=tags.json",
        "-event-handler=user:deploy=sh first.sh",
        "-event-handler=user:deploy=sh second.sh",
    ];
    let options = LaunchOptions {
        shell_prelude: &format!("cd '{}'", dir.display()),
        ..LaunchOptions::default()
    };
    Agent::start_with_launch_options(AgentKind::Serfling, &args, options)
}

fn assert_agent_resumes(recorded: &Path) {
    let state = copy_state(recorded, "snapshot.keyring");
    let dir = state.path();
    let mut agent = start_agent(dir);

    let client = agent.connect();
    let keys = client.list_keys().wait().unwrap();
    assert_eq!(
        Vec::from_iter(keys.iter().map(|key| key.base64())),
        [ROTATED_KEY]
    );
    let members = client.members().wait().unwrap();
    let local = members.iter().find(|member| member.name() == "n1").unwrap();
    assert_eq!(local.tag("role"), Some("web"));

    // The first handler had already started when the old agent stopped.
    wait_for("the second handler runs", || {
        read(dir, "handled").contains("second")
    });
    agent.signal(Signal::TERM);
    agent.wait_for_exit();
    assert_eq!(read(dir, "handled"), "second deploy v2\n");
    assert_eq!(
        read(dir, "snapshot.keyring"),
        read(recorded, "snapshot.keyring")
    );
    assert!(!agent.log().contains("malformed"), "{}", agent.log());

    // To remove the handled event, the agent has rewritten the snapshot from what it had parsed.
    let rewritten = read(dir, "snapshot");
    assert!(!rewritten.contains("#unhandled"), "{rewritten}");
    let original = read(recorded, "snapshot");
    for prefix in [
        "#owner:",
        "alive: n2",
        "#failed:",
        "#left:",
        "#pruned:",
        "#intent:",
        "#cursor:",
        "event-clock:",
    ] {
        let line = original
            .lines()
            .find(|line| line.starts_with(prefix))
            .unwrap();
        assert!(rewritten.contains(line), "{line} is not in:\n{rewritten}");
    }
}

#[test]
fn agent_resumes_from_a_crash_in_every_format_with_a_journal() {
    for format in ["5", "6", "7"] {
        assert_agent_resumes_from_a_crash(&formats_dir().join(format));
    }
}

#[test]
fn waiting_event_has_its_sender_in_format_6() {
    let recorded = formats_dir().join("6");
    for snapshot_name in ["snapshot", "crashed.snapshot"] {
        let state = copy_state(&recorded, "snapshot.keyring");
        let dir = state.path();
        fs::write(dir.join("snapshot"), read(&recorded, snapshot_name)).unwrap();
        let _agent = start_agent(dir);
        wait_for("the second handler runs", || {
            read(dir, "handled").contains("second")
        });
        assert_eq!(read(dir, "sender"), "n2\n", "{snapshot_name}");
    }
}

#[test]
fn damaged_event_is_reported_and_does_not_run_in_format_7() {
    let recorded = formats_dir().join("7");
    for snapshot_name in ["snapshot", "crashed.snapshot"] {
        let state = copy_state(&recorded, "snapshot.keyring");
        let dir = state.path();
        // The payload `v2` becomes `v9`.
        let damaged = read(&recorded, snapshot_name).replace(" djI= ", " djk= ");
        fs::write(dir.join("snapshot"), damaged).unwrap();
        let agent = start_agent(dir);
        let client = agent.connect();
        client.broadcast("deploy", "v3").wait().unwrap();
        wait_for("the second handler runs", || {
            read(dir, "handled").contains("second")
        });
        let handled = read(dir, "handled");
        assert!(handled.starts_with("first deploy v3\n"), "{handled}");
        wait_for("the loss is reported", || {
            agent.log().contains("Lost up to 1 user events")
        });
    }
}

fn assert_agent_resumes_from_a_crash(recorded: &Path) {
    let state = copy_state(recorded, "snapshot.keyring");
    let dir = state.path();
    fs::write(dir.join("snapshot"), read(recorded, "crashed.snapshot")).unwrap();
    let agent = start_agent(dir);
    wait_for("the second handler runs", || {
        read(dir, "handled").contains("second")
    });
    assert_eq!(read(dir, "handled"), "second deploy v2\n");
    wait_for("the first handler is reported", || {
        agent
            .log()
            .contains("interrupted the handler of the user event 'deploy'")
    });
    assert!(!agent.log().contains("malformed"), "{}", agent.log());
}

#[test]
fn library_node_resumes_from_every_format() {
    for recorded in recorded_formats() {
        assert_library_node_resumes(&recorded);
    }
}

fn assert_library_node_resumes(recorded: &Path) {
    let state = copy_state(recorded, "keyring.json");
    let config = Config::new("n1")
        .bind(([127, 0, 0, 1], 0).into())
        .encryption_key(RETIRED_KEY)
        .state_dir(state.path())
        .persist_tags(true);
    let node = Node::start(config).unwrap().0;
    assert_eq!(node.local_member().tag("role"), Some("web"));
    let keys = node.list_keys().wait().unwrap();
    assert_eq!(
        Vec::from_iter(keys.iter().map(|key| key.base64())),
        [ROTATED_KEY]
    );

    let own_line = format!("alive: n1 {}\n", node.addr());
    node.stop().wait().unwrap();
    let snapshot = read(state.path(), "snapshot");
    assert!(snapshot.contains(&own_line), "{snapshot}");
    assert!(snapshot.contains("alive: n2 "), "{snapshot}");
}

#[test]
fn library_node_needs_its_key_and_restores_displaced_keys_from_format_3() {
    let dir = tempdir_in_memory();
    fs::write(
        dir.path().join("snapshot"),
        include_str!("released_formats/3/snapshot"),
    )
    .unwrap();
    let config = || {
        Config::new("n1")
            .bind(([127, 0, 0, 1], 0).into())
            .state_dir(dir.path())
    };
    let error = Node::start(config()).unwrap_err().to_string();
    assert!(error.contains("has required encryption"), "{error}");

    let keyring = include_str!("released_formats/3/displaced.keyring");
    fs::write(dir.path().join("keyring.json"), keyring).unwrap();
    let node = Node::start(config().encryption_key(RETIRED_KEY)).unwrap().0;
    let keys = node.list_keys().wait().unwrap();
    assert_eq!(
        Vec::from_iter(keys.iter().map(|key| key.base64())),
        [ROTATED_KEY]
    );
}
