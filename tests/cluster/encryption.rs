//! Encrypted clusters: all key sizes, wrong or missing keys, and key rotation.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serfling::internal::client::KeyOperationResponse;
use serfling::internal::model::{KeyOperation, MemberStatus};

use crate::cluster::{Node, WAN_PROFILE, wait_for_convergence, wait_until};
use crate::common::agent::{AgentKind, reserve_port};
use crate::common::cli::run;
use crate::common::tempdir_in_memory;

use AgentKind::{GoSerf, Serfling};

/// Returns a base64-encoded encryption key that consists of `len` copies of `byte`.
fn base64_key(byte: u8, len: usize) -> String {
    STANDARD.encode(vec![byte; len])
}

#[test]
#[ignore = "needs serf"]
fn all_key_sizes_interoperate() {
    for (fill_byte, key_len) in (1..).zip([16, 24, 32]) {
        let encrypt_flag = format!("-encrypt={}", base64_key(fill_byte, key_len));
        let seed = Node::start(GoSerf, "seed", &[&encrypt_flag]);
        let serfling = Node::start_and_join(Serfling, "serfling", &seed, &[&encrypt_flag]);
        let go_serf = Node::start_and_join(GoSerf, "go-serf", &serfling, &[&encrypt_flag]);
        let mut nodes = [seed, serfling, go_serf];
        wait_for_convergence(&mut nodes, 3);
        nodes[1].client.broadcast("secret", b"x").wait().unwrap();
        wait_until("the event is delivered", &mut nodes, |nodes| {
            nodes
                .iter()
                .all(|node| node.agent.log().contains("user-event: secret"))
        });
        assert_eq!(nodes[1].fetch_stat("gossip", "decrypt_errors"), 0);
    }
}

#[test]
#[ignore = "needs serf"]
fn wrong_or_missing_key_is_rejected_in_both_directions() {
    let right_key_flag = format!("-encrypt={}", base64_key(1, 16));
    let wrong_key_flag = format!("-encrypt={}", base64_key(2, 16));
    for (member_kind, outsider_kind) in [(GoSerf, Serfling), (Serfling, GoSerf)] {
        let mut encrypted_node = Node::start(member_kind, "encrypted", &[&right_key_flag]);
        let mut plaintext_node = Node::start(member_kind, "plain", &[]);
        for args in [&[&*wrong_key_flag][..], &[]] {
            let mut outsider = Node::start(outsider_kind, "outsider", args);
            let (joined_count, error) = outsider.join(&[encrypted_node.gossip_addr()]);
            println!(
                "{outsider_kind:?} with {} encryption keys: {error:?}",
                args.len()
            );
            assert!(
                joined_count == 0 && error.is_some(),
                "{outsider_kind:?} {args:?}"
            );
            assert_eq!(outsider.status_of("encrypted"), None);
            assert_eq!(encrypted_node.status_of("outsider"), None);
        }
        // An agent whose initial join fails reports the cause exactly once, and suggests a fix.
        let join_flag = format!("-join={}", encrypted_node.gossip_addr());
        let bind_flag = format!("-bind=127.0.0.1:{}", reserve_port());
        let rpc_flag = format!("-rpc-addr=127.0.0.1:{}", reserve_port());
        // The agent listens at `rpc_flag`, so the client port is irrelevant.
        let unused_rpc_port = 1;
        let output = run(
            Serfling,
            unused_rpc_port,
            &[
                "agent",
                "-node=x",
                &bind_flag,
                &rpc_flag,
                &wrong_key_flag,
                &join_flag,
            ],
        );
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert_eq!(stdout.matches("Failed to join").count(), 1, "{stdout}");
        assert!(stdout.contains("need the same encryption key"), "{stdout}");
        // A node with an encryption key cannot join a plaintext cluster either.
        let mut outsider = Node::start(outsider_kind, "outsider", &[&right_key_flag]);
        let (joined_count, error) = outsider.join(&[plaintext_node.gossip_addr()]);
        println!("{outsider_kind:?} joining an unencrypted cluster: {error:?}");
        assert_eq!(
            (joined_count, plaintext_node.status_of("outsider")),
            (0, None)
        );
    }
}

/// Writes a keyring file. Returns its path and the flag that selects it.
fn write_keyring(dir: &Path, name: &str, keys: &[&str]) -> (PathBuf, String) {
    let path = dir.join(name);
    std::fs::write(&path, format!("{keys:?}")).unwrap();
    let flag = format!("-keyring-file={}", path.display());
    (path, flag)
}

/// Each implementation in turn installs a new key, makes it the primary key and removes the old
/// one.
#[test]
#[ignore = "needs serf"]
fn key_rotation_works_from_serf_and_serfling() {
    for initiator in [0, 1] {
        let old_key = base64_key(1, 16);
        let new_key = base64_key(2, 32);
        let dir = tempdir_in_memory();
        let (go_serf_path, go_serf_flag) = write_keyring(dir.path(), "go-serf", &[&old_key]);
        let (serfling_path, serfling_flag) = write_keyring(dir.path(), "serfling", &[&old_key]);
        let go_serf = Node::start(GoSerf, "go-serf", &[&go_serf_flag, WAN_PROFILE]);
        let serfling = Node::start_and_join(
            Serfling,
            "serfling",
            &go_serf,
            &[&serfling_flag, WAN_PROFILE],
        );
        let mut nodes = [go_serf, serfling];
        wait_for_convergence(&mut nodes, 2);
        let client = &mut nodes[initiator].client;
        let expect_success = |KeyOperationResponse { report, error, .. }| {
            assert_eq!(
                (
                    error,
                    report.node_count,
                    report.response_count,
                    report.error_count
                ),
                (None, 2, 2, 0)
            );
            report
        };
        expect_success(
            client
                .rpc()
                .keys(&KeyOperation::Install(new_key.clone()))
                .wait()
                .unwrap(),
        );
        expect_success(
            client
                .rpc()
                .keys(&KeyOperation::Use(new_key.clone()))
                .wait()
                .unwrap(),
        );
        let mut key_counts = expect_success(client.rpc().keys(&KeyOperation::List).wait().unwrap())
            .keys
            .unwrap();
        key_counts.sort();
        let mut expected_key_counts = vec![(old_key.clone(), 2), (new_key.clone(), 2)];
        expected_key_counts.sort();
        assert_eq!(key_counts, expected_key_counts);
        // The primary key can't be removed, and every node reports that.
        let KeyOperationResponse { report, error, .. } = client
            .rpc()
            .keys(&KeyOperation::Remove(new_key.clone()))
            .wait()
            .unwrap();
        assert_eq!(error.as_deref(), Some("2/2 nodes reported failure"));
        let mut messages = report.messages;
        messages.sort();
        let expected_message = "Removing the primary key is not allowed".to_owned();
        assert_eq!(
            messages,
            [
                ("go-serf".to_owned(), expected_message.clone()),
                ("serfling".to_owned(), expected_message)
            ]
        );
        expect_success(
            client
                .rpc()
                .keys(&KeyOperation::Remove(old_key.clone()))
                .wait()
                .unwrap(),
        );
        let key_counts = expect_success(client.rpc().keys(&KeyOperation::List).wait().unwrap())
            .keys
            .unwrap();
        assert_eq!(key_counts, [(new_key.clone(), 2)]);
        // Both implementations write identical keyring files.
        let keyring_files =
            [go_serf_path, serfling_path].map(|path| std::fs::read_to_string(path).unwrap());
        assert_eq!(keyring_files[0], keyring_files[1]);
        assert_eq!(keyring_files[0], format!("[\n  \"{new_key}\"\n]"));
        // The nodes can still communicate with only the new key.
        nodes[initiator]
            .client
            .broadcast("after", b"")
            .wait()
            .unwrap();
        wait_until("the event is delivered", &mut nodes, |nodes| {
            nodes
                .iter()
                .all(|node| node.agent.log().contains("user-event: after"))
        });
        wait_for_convergence(&mut nodes, 2);
        assert_eq!(nodes[1].status_of("go-serf"), Some(MemberStatus::Alive));
    }
}

#[test]
#[ignore = "needs serf"]
fn gossip_label_separates_clusters() {
    let blue = Node::start(Serfling, "blue", &["-gossip-label=blue"]);
    let blue_peer = Node::start_and_join(Serfling, "blue-peer", &blue, &["-gossip-label=blue"]);
    let mut nodes = [blue, blue_peer];
    wait_for_convergence(&mut nodes, 2);
    for kind in AgentKind::BOTH {
        let mut outsider = Node::start(kind, "outsider", &[]);
        let (joined_count, error) = outsider.join(&[nodes[0].gossip_addr()]);
        println!("{kind:?}: {error:?}");
        assert_eq!((joined_count, nodes[0].status_of("outsider")), (0, None));
        // The other direction fails too.
        let (joined_count, error) = nodes[0].join(&[outsider.gossip_addr()]);
        println!("joining {kind:?}: {error:?}");
        assert_eq!((joined_count, outsider.status_of("blue")), (0, None));
    }
}

/// Encryption is rolled out in three steps: accept encrypted traffic, send encrypted traffic, and
/// finally reject plaintext. Nodes that are one step apart must interoperate.
#[test]
#[ignore = "needs serf"]
fn encryption_can_be_enabled_without_downtime() {
    let dir = tempfile::tempdir().unwrap();
    let config_flag = |verify_incoming: bool, verify_outgoing: bool| {
        let path = dir
            .path()
            .join(format!("{verify_incoming}-{verify_outgoing}.json"));
        let config_json = format!(
            r#"{{"encrypt_key": "{}", "encrypt_verify_incoming": {verify_incoming}, "encrypt_verify_outgoing": {verify_outgoing}}}"#,
            base64_key(1, 16)
        );
        std::fs::write(&path, config_json).unwrap();
        format!("-config-file={}", path.display())
    };
    let accepting_flag = config_flag(false, false);
    let encrypting_flag = config_flag(false, true);
    let strict_flag = config_flag(true, true);
    let go_serf_strict_flag = format!("-encrypt={}", base64_key(1, 16));
    for ((behind_kind, behind_args), (ahead_kind, ahead_flag)) in [
        ((GoSerf, &[][..]), (Serfling, &*accepting_flag)),
        (
            (Serfling, &[&*accepting_flag]),
            (Serfling, &*encrypting_flag),
        ),
        ((Serfling, &[&*encrypting_flag]), (Serfling, &*strict_flag)),
        (
            (Serfling, &[&*encrypting_flag]),
            (GoSerf, &*go_serf_strict_flag),
        ),
    ] {
        let behind = Node::start(behind_kind, "behind", behind_args);
        let ahead = Node::start_and_join(ahead_kind, "ahead", &behind, &[ahead_flag]);
        let mut nodes = [behind, ahead];
        wait_for_convergence(&mut nodes, 2);
        for (index, name) in ["from-behind", "from-ahead"].iter().enumerate() {
            nodes[index].client.broadcast(name, b"").wait().unwrap();
        }
        wait_until("both events are delivered", &mut nodes, |nodes| {
            nodes.iter().all(|node| {
                let log = node.agent.log();
                log.contains("user-event: from-behind") && log.contains("user-event: from-ahead")
            })
        });
        let has_warned = nodes[1]
            .agent
            .log()
            .contains("some gossip may be unencrypted");
        assert_eq!(
            has_warned,
            ahead_flag == accepting_flag || ahead_flag == encrypting_flag
        );
    }
    // After the last step, unencrypted messages are rejected.
    let strict_node = Node::start(Serfling, "inside", &[&strict_flag]);
    let mut plaintext_node = Node::start(Serfling, "plain", &[&accepting_flag]);
    let (joined_count, error) = plaintext_node.join(&[strict_node.gossip_addr()]);
    assert!(joined_count == 0 && error.is_some());
}
