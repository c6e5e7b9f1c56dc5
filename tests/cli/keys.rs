//! Tests how `keys` handles members that are silent or depart, mostly against a scripted agent.

use std::os::unix::fs::PermissionsExt;
use std::sync::{Arc, Mutex};

use rmpv::Value;
use serfling::MemberStatus;

use crate::common::agent::{Agent, AgentKind, search_path};
use crate::common::cli::run;
use crate::common::mock_server::{encode_member, send_response, spawn_server_with_bodies};
use crate::common::process::new_command;
use crate::common::raw::{map, str_field};
use crate::common::wait_for;

const NAMES: [&str; 4] = ["n1", "n2", "n3", "n4"];
const OLD_KEY: &str = "AAAAAAAAAAAAAAAAAAAAAA==";
const INSTALL_FLAG: &str = "-install=AQEBAQEBAQEBAQEBAQEBAQ==";

/// The faults of a cluster. Both functions get the number of key queries that have completed.
#[derive(Clone, Copy)]
struct Script {
    /// The member that does not respond to the next query.
    silent_name: fn(usize) -> Option<&'static str>,
    /// The status of `n4`. The other members are alive.
    last_status: fn(usize) -> &'static str,
}

struct ScriptedCluster {
    script: Script,
    query_count: usize,
    keys: Vec<String>,
}

impl ScriptedCluster {
    fn encode_members(&self) -> Value {
        let mut members = NAMES.map(|name| encode_member(name, &[]));
        if let [.., Value::Map(fields)] = &mut members {
            let status = (self.script.last_status)(self.query_count);
            fields.retain(|(key, _)| key.as_str() != Some("Status"));
            fields.push(("Status".into(), status.into()));
        }
        map([("Members", Value::Array(members.into()))])
    }

    /// Returns the error and the body of the response to a key command.
    fn run_key_query(&mut self, command: &str, body: &Value) -> (String, Value) {
        let mut node_count = NAMES.len();
        if (self.script.last_status)(self.query_count) != "alive" {
            node_count -= 1;
        }
        let mut response_count = node_count;
        let mut error = String::new();
        let mut messages = Vec::new();
        if let Some(name) = (self.script.silent_name)(self.query_count) {
            response_count -= 1;
            error = format!("{response_count}/{node_count} nodes reported success");
            messages.push((name.into(), "no response before the timeout".into()));
        }
        self.query_count += 1;

        if command == "install-key" && error.is_empty() {
            self.keys.push(str_field(body, "Key"));
        }
        let mut keys = Value::Nil;
        if command == "list-keys" {
            let counts = self.keys.iter();
            let counts = counts.map(|key| (key.as_str().into(), response_count.into()));
            keys = Value::Map(counts.collect());
        }
        let report = map([
            ("Keys", keys),
            ("Messages", Value::Map(messages)),
            ("NumErr", 0.into()),
            ("NumNodes", node_count.into()),
            ("NumResp", response_count.into()),
        ]);
        (error, report)
    }
}

struct KeysResult {
    is_success: bool,
    stderr: String,
    query_count: usize,
}

fn run_keys(flags: &str, script: Script) -> KeysResult {
    let cluster = Arc::new(Mutex::new(ScriptedCluster {
        script,
        query_count: 0,
        keys: vec![OLD_KEY.to_owned()],
    }));
    let server_cluster = Arc::clone(&cluster);
    let port = spawn_server_with_bodies(move |command, seq, body, stream| {
        let mut cluster = server_cluster.lock().unwrap();
        if command == "members" {
            send_response(stream, seq, "", Some(&cluster.encode_members()));
        } else if command == "stats" {
            send_response(stream, seq, "", Some(&map([])));
        } else {
            let (error, report) = cluster.run_key_query(command, body);
            send_response(stream, seq, &error, Some(&report));
        }
    });
    let arguments = Vec::from_iter(["keys"].into_iter().chain(flags.split(' ')));
    let output = run(AgentKind::Serfling, port, &arguments);
    let query_count = cluster.lock().unwrap().query_count;
    KeysResult {
        is_success: output.status.success(),
        stderr: String::from_utf8(output.stderr).unwrap(),
        query_count,
    }
}

/// Each of the seven queries of a rotation succeeds only at its tenth attempt.
#[test]
fn rotation_outlasts_lost_responses() {
    let script = Script {
        silent_name: |count| (count % 10 < 9).then_some(NAMES[count % 4]),
        last_status: |_| "alive",
    };
    let result = run_keys("-rotate", script);
    assert!(result.is_success, "{}", result.stderr);
    assert_eq!((result.query_count, &*result.stderr), (70, ""));
}

#[test]
fn repetitions_are_limited_and_stop_early_for_member_that_never_responds() {
    let script = Script {
        silent_name: |count| Some(NAMES[count % 4]),
        last_status: |_| "alive",
    };
    let result = run_keys(INSTALL_FLAG, script);
    assert_eq!((result.is_success, result.query_count), (false, 20));

    let script = Script {
        silent_name: |_| Some("n2"),
        ..script
    };
    let result = run_keys(INSTALL_FLAG, script);
    assert_eq!((result.is_success, result.query_count), (false, 4));
    assert!(result.stderr.contains("n2"), "{}", result.stderr);
}

#[test]
fn change_is_repeated_despite_member_that_had_failed_before() {
    let script = Script {
        silent_name: |count| (count == 0).then_some("n2"),
        last_status: |_| "failed",
    };
    let result = run_keys(INSTALL_FLAG, script);
    assert_eq!((result.is_success, result.query_count), (true, 2));
}

#[test]
fn repetition_does_not_succeed_without_member_that_has_departed() {
    let statuses: [fn(usize) -> &'static str; 3] = [
        |count| if count < 1 { "alive" } else { "failed" },
        |count| if count < 1 { "alive" } else { "left" },
        // The command cannot tell whether the second query has still waited for the member.
        |count| if count < 2 { "alive" } else { "failed" },
    ];
    for last_status in statuses {
        let script = Script {
            silent_name: |count| (count == 0).then_some("n4"),
            last_status,
        };
        let result = run_keys(INSTALL_FLAG, script);
        assert!(!result.is_success);
        assert!(result.stderr.contains("n4"), "{}", result.stderr);
    }
}

/// The member responds to the first listing, and no later query waits for it.
#[test]
fn rotation_reports_member_that_departs_between_two_queries() {
    let script = Script {
        silent_name: |_| None,
        last_status: |count| if count < 1 { "alive" } else { "left" },
    };
    let KeysResult {
        is_success, stderr, ..
    } = run_keys("-rotate -allow-left", script);
    assert!(is_success && stderr.contains("rejoin: n4\n"), "{stderr}");

    let failing = Script {
        last_status: |count| if count < 1 { "alive" } else { "failed" },
        ..script
    };
    for (flags, script) in [
        ("-rotate", script),
        ("-rotate", failing),
        ("-rotate -allow-left", failing),
    ] {
        let result = run_keys(flags, script);
        // The rotation stops before the new key becomes primary.
        assert_eq!((result.is_success, result.query_count), (false, 3));
        assert!(result.stderr.contains("n4"), "{}", result.stderr);
    }
}

#[test]
fn rotation_does_not_start_without_member_that_may_return() {
    let statuses: [fn(usize) -> &'static str; 3] = [|_| "failed", |_| "leaving", |_| "left"];
    for last_status in statuses {
        let script = Script {
            silent_name: |_| None,
            last_status,
        };
        let KeysResult {
            is_success,
            stderr,
            query_count,
        } = run_keys("-rotate", script);
        assert_eq!((is_success, query_count), (false, 0), "{stderr}");
        assert!(
            stderr.contains("\n  serfling force-leave -prune n4\n"),
            "{stderr}"
        );
        assert_eq!(stderr.contains("-allow-left"), last_status(0) != "failed");
    }
}

#[test]
fn single_change_warns_of_member_that_has_left() {
    let script = Script {
        silent_name: |_| None,
        last_status: |_| "left",
    };
    let result = run_keys(INSTALL_FLAG, script);
    assert!(
        result.is_success && result.stderr.contains("miss this change: n4"),
        "{}",
        result.stderr
    );
}

#[test]
fn agent_of_a_ci_job_does_not_block_rotations() {
    let key_flag = format!("-encrypt={OLD_KEY}");
    let seed = Agent::start(AgentKind::Serfling, &[&key_flag]);
    let mut job = Agent::join_with(AgentKind::Serfling, &seed, "job", &[&key_flag]);
    let client = seed.connect();
    let member_count = || client.members().wait().unwrap().len();
    wait_for("the job has joined", || member_count() == 2);

    let mut guide = include_str!("../../docs/deployment-recipes.md").lines();
    let trap = guide
        .find(|line| line.starts_with("trap 'serfling "))
        .unwrap();
    let output = new_command("sh")
        .args(["-c", trap])
        .env("PATH", search_path())
        .env("SERF_RPC_ADDR", format!("127.0.0.1:{}", job.rpc_port))
        .output()
        .unwrap();
    assert!(job.wait_for_exit().success(), "{output:?}");
    wait_for("the job has left", || {
        client
            .members()
            .wait()
            .unwrap()
            .get("job")
            .unwrap()
            .status()
            == MemberStatus::Left
    });
    let output = run(AgentKind::Serfling, seed.rpc_port, &["keys", "-rotate"]);
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn node_with_a_retired_key_joins_after_following_the_advice() {
    const CURRENT_KEY_FLAG: &str = "-encrypt=AQEBAQEBAQEBAQEBAQEBAQ==";
    let seed = Agent::start(AgentKind::Serfling, &[CURRENT_KEY_FLAG]);
    let dir = tempfile::tempdir().unwrap();
    let keyring_path = dir.path().join("keyring");
    std::fs::write(&keyring_path, format!(r#"["{OLD_KEY}"]"#)).unwrap();
    std::fs::set_permissions(&keyring_path, PermissionsExt::from_mode(0o600)).unwrap();
    let keyring_flag = format!("-keyring-file={}", keyring_path.display());
    let seed_flag = format!("-retry-join=127.0.0.1:{}", seed.gossip_port);

    let flags = ["-node=n2", &keyring_flag, &seed_flag];
    let node = Agent::start(AgentKind::Serfling, &flags);
    let output = run(AgentKind::Serfling, node.rpc_port, &["keys", INSTALL_FLAG]);
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let advice = "set its encrypt_key to the current one, delete any keyring_file, and restart it";
    assert!(printed.contains(advice), "{printed}");

    drop(node);
    std::fs::remove_file(&keyring_path).unwrap();
    // This waits until the seed lists the node.
    let flags = [&keyring_flag, CURRENT_KEY_FLAG];
    Agent::join_with(AgentKind::Serfling, &seed, "n2", &flags);
}
