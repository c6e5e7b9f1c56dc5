//! Tests that the agent updates its state files (tags, keyring and snapshot) safely wherever they
//! are stored.
//!
//! The usual atomic replacement, writing a temporary file and renaming it, fails or does damage if
//! a file is bind-mounted, behind a symlink, on a full disk, or in a directory that other users
//! control. These tests cover those layouts.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use rustix::process::{Signal, geteuid};
use serfling::internal::model::KeyOperation;

use crate::common::agent::{Agent, AgentKind, LaunchOptions, reserve_port};
use crate::common::mounts::{bind_mount_file, make_read_only, mount_tmpfs, run_in_mount_namespace};
use crate::common::process::new_command;
use crate::common::{ChildGuard, prerequisites, tempdir_in_memory, wait_for};

const OLD_KEY: &str = "AAAAAAAAAAAAAAAAAAAAAA==";
const NEW_KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQ==";
/// The names and initial content of the state files. The snapshot's last line is cut short, as
/// after a crash, so that the agent must repair the file.
const STATE_FILES: [(&str, &str); 3] = [
    ("tags", r#"{"role":"old"}"#),
    ("keyring", r#"["AAAAAAAAAAAAAAAAAAAAAA=="]"#),
    ("snapshot", "clock: 5\nevent-cl"),
];
/// The ID of another user and group, for tests that are allowed to change ownership.
const OTHER_USER_ID: u32 = 12_345;

/// The size of the file system in tests that fill it.
const DISK_SIZE_KIB: u32 = 64;

/// Uses up all free space of the file system at `mount_point`, by writing a file that is too large
/// for it.
fn fill_disk(mount_point: &Path) {
    let filler = vec![b'x'; DISK_SIZE_KIB as usize * 1024 + 1];
    fs::write(mount_point.join("filler"), filler).unwrap_err();
}

/// How the state files are laid out on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FileLayout {
    /// Plain files that belong to another group, whose members rely on the group and mode being
    /// preserved.
    GroupShared,
    /// Each file is bind-mounted individually, as in containers.
    BindMounted,
    /// Bind-mounted into an otherwise read-only file system.
    BindMountedReadOnly,
    /// Symlinked into a volume.
    Symlinked,
    /// The agent may write the files, but not their directory.
    UnwritableDir,
    /// On a disk that is full.
    FullDisk,
}

/// Sets up the files for `layout`. Returns the directory to configure the agent with.
fn set_up_files(layout: FileLayout, root: &Path) -> PathBuf {
    if layout == FileLayout::FullDisk {
        mount_tmpfs(root, DISK_SIZE_KIB);
    }
    let [dir, volume] = ["etc", "volume"].map(|name| root.join(name));
    fs::create_dir(&dir).unwrap();
    fs::create_dir(&volume).unwrap();
    let is_on_volume = !matches!(
        layout,
        FileLayout::GroupShared | FileLayout::UnwritableDir | FileLayout::FullDisk
    );
    for (name, content) in STATE_FILES {
        let path = if is_on_volume { &volume } else { &dir }.join(name);
        fs::write(&path, content).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        // This fails in a user namespace, which maps no other IDs.
        let _ = chown(&path, None, Some(OTHER_USER_ID));
        match layout {
            FileLayout::Symlinked => {
                symlink(Path::new("../volume").join(name), dir.join(name)).unwrap()
            }
            FileLayout::BindMounted | FileLayout::BindMountedReadOnly => {
                fs::write(dir.join(name), "").unwrap()
            }
            FileLayout::GroupShared | FileLayout::UnwritableDir | FileLayout::FullDisk => {}
        }
    }
    if layout == FileLayout::BindMountedReadOnly {
        make_read_only(&dir);
    }
    if matches!(
        layout,
        FileLayout::BindMounted | FileLayout::BindMountedReadOnly
    ) {
        for (name, _) in STATE_FILES {
            bind_mount_file(&volume.join(name), &dir.join(name));
        }
    }
    if layout == FileLayout::UnwritableDir {
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o555)).unwrap();
    }
    if layout == FileLayout::FullDisk {
        fill_disk(root);
    }
    dir
}

/// Starts an agent that keeps its snapshot, tags and keyring in `dir`.
fn start_agent(layout: FileLayout, dir: &Path) -> Agent {
    let args = [
        ("snapshot", "snapshot"),
        ("tags-file", "tags"),
        ("keyring-file", "keyring"),
    ]
    .map(|(flag, name)| format!("-{flag}={}", dir.join(name).display()));
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    // Tests may run as root, which bypasses permission checks. Drop the capabilities that allow
    // this.
    let wrapper = [
        "setpriv",
        "--bounding-set=-dac_override,-dac_read_search,-fowner",
    ];
    let launch_options = LaunchOptions {
        wrapper: if layout == FileLayout::UnwritableDir {
            &wrapper
        } else {
            &[]
        },
        ..LaunchOptions::default()
    };
    Agent::start_with_launch_options(AgentKind::Serfling, &args, launch_options)
}

#[test]
#[ignore = "needs namespaces"]
fn file_updates_preserve_links_mounts_owner_and_mode() {
    let test_name = "state_files::file_updates_preserve_links_mounts_owner_and_mode";
    run_in_mount_namespace(test_name, || {
        for layout in [
            FileLayout::GroupShared,
            FileLayout::BindMounted,
            FileLayout::BindMountedReadOnly,
            FileLayout::Symlinked,
            FileLayout::UnwritableDir,
            FileLayout::FullDisk,
        ] {
            println!("{layout:?}");
            let root = tempdir_in_memory();
            let dir = set_up_files(layout, root.path());
            let read_attributes = || {
                STATE_FILES.map(|(name, _)| {
                    let path = dir.join(name);
                    let target_metadata = fs::metadata(&path).unwrap();
                    let link_metadata = fs::symlink_metadata(&path).unwrap();
                    (
                        target_metadata.mode(),
                        target_metadata.uid(),
                        target_metadata.gid(),
                        link_metadata.is_symlink(),
                    )
                })
            };
            let file_count = || fs::read_dir(&dir).unwrap().count();
            let initial_attributes = read_attributes();
            let mut agent = start_agent(layout, &dir);
            let client = agent.connect();
            client.set_tag("role", "new").wait().unwrap();
            for operation in [KeyOperation::Install, KeyOperation::Use] {
                let key_error = client
                    .rpc()
                    .keys(&operation(NEW_KEY.into()))
                    .wait()
                    .unwrap()
                    .error;
                assert_eq!(key_error, None, "{layout:?}");
            }
            client
                .rpc()
                .keys(&KeyOperation::Remove(OLD_KEY.into()))
                .wait()
                .unwrap();
            wait_for("the snapshot is repaired", || {
                let content = fs::read_to_string(dir.join("snapshot")).unwrap();
                content.contains("alive: n1 ") && !content.contains("event-cl\n")
            });
            agent.signal(Signal::KILL);
            agent.wait_for_exit();
            assert_eq!(
                (read_attributes(), file_count()),
                (initial_attributes, STATE_FILES.len()),
                "{layout:?}"
            );

            // A restarted agent must find every update, although the first one was killed.
            let agent = start_agent(layout, &dir);
            let client = agent.connect();
            assert_eq!(client.members().wait().unwrap()[0].tag("role"), Some("new"));
            let report = client
                .rpc()
                .keys(&KeyOperation::List)
                .wait()
                .unwrap()
                .report;
            let keys: Vec<String> = report
                .keys
                .unwrap()
                .into_iter()
                .map(|(key, _)| key)
                .collect();
            assert_eq!(keys, [NEW_KEY]);
            assert!(!agent.log().contains("malformed lines"), "{}", agent.log());
        }
    });
}

#[test]
#[ignore = "needs namespaces"]
fn read_only_snapshot_does_not_prevent_rejoin() {
    let test_name = "state_files::read_only_snapshot_does_not_prevent_rejoin";
    run_in_mount_namespace(test_name, || {
        let peer = Agent::start(AgentKind::Serfling, &["-node=other", "-profile=local"]);
        let dir = tempfile::tempdir().unwrap();
        let snapshot_path = dir.path().join("snapshot");
        let content = format!("alive: other 127.0.0.1:{}\n", peer.gossip_port);
        fs::write(&snapshot_path, content).unwrap();
        make_read_only(dir.path());
        let snapshot_flag = format!("-snapshot={}", snapshot_path.display());
        let agent = Agent::start(AgentKind::Serfling, &["-profile=local", &snapshot_flag]);
        wait_for("the agent rejoins its cluster", || {
            peer.log().contains("EventMemberJoin: n1")
        });
        assert!(
            agent
                .log()
                .contains("[WARN] serf: Failed to write the snapshot")
        );
        // The agent also starts if the snapshot does not exist and cannot be created.
        let snapshot_flag = format!("-snapshot={}", dir.path().join("none").display());
        Agent::start(AgentKind::Serfling, &[&snapshot_flag]);
    });
}

#[test]
fn snapshot_is_locked_against_second_agent() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot_flag = format!("-snapshot={}", dir.path().join("snapshot").display());
    let mut first_agent = Agent::start(AgentKind::Serfling, &[&snapshot_flag]);
    let run_second_agent = || {
        let mut command = new_command(AgentKind::Serfling.binary());
        command.args([
            "agent",
            "-bind=127.0.0.1:0",
            "-rpc-addr=127.0.0.1:0",
            &snapshot_flag,
        ]);
        command.output().unwrap()
    };
    let output = run_second_agent();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{stdout}");
    assert!(stdout.contains("in use by another agent"), "{stdout}");
    // The lock must not outlive a crashed agent.
    first_agent.signal(Signal::KILL);
    first_agent.wait_for_exit();
    Agent::start(AgentKind::Serfling, &[&snapshot_flag]);
}

/// Runs the agent with and without `-check`, asserts that both runs fail, and returns what each
/// printed. Standard output is redirected to `stdout_path`.
fn capture_startup_errors(args: &[&str], stdout_path: &Path) -> [String; 2] {
    ["-check=true", "-check=false"].map(|check_flag| {
        let stdout_file = fs::File::options()
            .append(true)
            .create(true)
            .open(stdout_path);
        let mut command = new_command(AgentKind::Serfling.binary());
        command.args([
            "agent",
            check_flag,
            "-bind=127.0.0.1:0",
            "-rpc-addr=127.0.0.1:0",
        ]);
        let output = command.args(args).stdout(stdout_file.unwrap()).output();
        let output = output.unwrap();
        let stdout = fs::read_to_string(stdout_path).unwrap();
        fs::write(stdout_path, "").unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{stdout}{stderr}");
        format!("{stdout}{stderr}")
    })
}

#[test]
fn stdout_redirected_to_snapshot_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot_path = dir.path().join("file");
    let snapshot_flag = format!("-snapshot={}", snapshot_path.display());
    for output in capture_startup_errors(&[&snapshot_flag], &snapshot_path) {
        let expected =
            "snapshot_path: standard output refers to the same file; use a different path";
        assert!(output.contains(expected), "{output}");
    }
}

#[test]
#[ignore = "needs namespaces"]
fn check_and_startup_detect_full_disk() {
    run_in_mount_namespace("state_files::check_and_startup_detect_full_disk", || {
        let root = tempdir_in_memory();
        let agent_dir = tempfile::tempdir().unwrap();
        mount_tmpfs(root.path(), DISK_SIZE_KIB);
        fill_disk(root.path());
        let addr_file = root.path().join("address");
        let addr_file_flag = format!("-rpc-addr-file={}", addr_file.display());
        for output in capture_startup_errors(&[&addr_file_flag], &agent_dir.path().join("output")) {
            assert!(output.contains("cannot write the RPC address"), "{output}");
            assert!(output.contains("No space left on device"), "{output}");
        }
        assert!(!addr_file.exists());
    });
}

/// A Perl script for a symlink race in a world-writable directory. Running as another user, it
/// keeps replacing the tags file, alternately with a file of its own and with a symlink to a file
/// owned by root. The arguments are the directory and root's file.
const SYMLINK_RACE_SCRIPT: &str = r#"
umask 0;
my ($dir, $secret) = @ARGV;
until (-e "$dir/done") {
    open(FILE, ">", "$dir/file");
    print FILE qq({"mine":"1"});
    close FILE;
    rename "$dir/file", "$dir/tags";
    symlink $secret, "$dir/link";
    rename "$dir/link", "$dir/tags";
}
"#;

#[test]
#[ignore = "needs root, perl, setpriv"]
fn symlink_race_exposes_no_file_to_another_user() {
    if !geteuid().is_root() {
        prerequisites::abort_missing("root, which alone can change a file's owner");
    }
    // Without and with the sticky bit, as on `/tmp`.
    for mode in [0o777, 0o1777] {
        let root = tempdir_in_memory();
        fs::set_permissions(root.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let shared_dir = root.path().join("shared");
        let private_dir = root.path().join("private");
        fs::create_dir(&shared_dir).unwrap();
        fs::create_dir(&private_dir).unwrap();
        let secret_path = private_dir.join("secret");
        fs::write(&secret_path, "{}").unwrap();
        fs::set_permissions(&secret_path, fs::Permissions::from_mode(0o600)).unwrap();
        let tags_flag = format!("-tags-file={}", shared_dir.join("tags").display());
        let agent = Agent::start(AgentKind::Serfling, &[&tags_flag]);
        let client = agent.connect();
        fs::set_permissions(&shared_dir, fs::Permissions::from_mode(mode)).unwrap();
        let uid_flag = format!("--reuid={OTHER_USER_ID}");
        let attacker =
            prerequisites::command(&["setpriv", &uid_flag, "--regid=12345", "--clear-groups"])
                .args(["perl", "-e", SYMLINK_RACE_SCRIPT])
                .args([&shared_dir, &secret_path])
                .spawn();
        let mut attacker = ChildGuard(attacker.unwrap());
        for update_index in 0..500 {
            // The agent may reject an update during the race. Only the effect on the files matters.
            let _ = client.set_tag("key", update_index.to_string()).wait();
        }
        fs::write(shared_dir.join("done"), "").unwrap();
        attacker.wait().unwrap();
        let metadata = fs::metadata(&secret_path).unwrap();
        assert_eq!(
            (metadata.uid(), metadata.mode() & 0o777),
            (0, 0o600),
            "{mode:o}"
        );
        assert_eq!(fs::read(&secret_path).unwrap(), b"{}", "{mode:o}");
        // The agent must not have written its tags into a file that the attacker owns.
        for entry in fs::read_dir(&shared_dir).unwrap() {
            let path = entry.unwrap().path();
            let metadata = fs::symlink_metadata(&path).unwrap();
            if metadata.is_file() && metadata.uid() == OTHER_USER_ID {
                let content = fs::read_to_string(&path).unwrap();
                assert!(!content.contains("key"), "{mode:o}: {}", path.display());
            }
        }
    }
}

#[test]
fn keyring_beside_snapshot_exists_only_after_change_and_damage_prevents_start() {
    let dir = tempdir_in_memory();
    let keyring = dir.path().join("snapshot.keyring");
    let snapshot_flag = format!("-snapshot={}/snapshot", dir.path().display());
    let flags = [&*snapshot_flag, &format!("-encrypt={OLD_KEY}")];
    let agent = Agent::start(AgentKind::Serfling, &flags);
    let client = agent.connect();
    client.rpc().keys(&KeyOperation::List).wait().unwrap();
    assert!(!keyring.exists());
    client
        .rpc()
        .keys(&KeyOperation::Install(NEW_KEY.into()))
        .wait()
        .unwrap();
    assert!(fs::read_to_string(&keyring).unwrap().contains(NEW_KEY));
    let ports = (agent.rpc_port, agent.gossip_port);
    drop(agent);

    // After a power failure, a file can be empty, zeroed, or hold erased flash memory.
    for damaged in [&[][..], &[0; 100], &[0xff; 100]] {
        fs::write(&keyring, damaged).unwrap();
        let mut agent = Agent::spawn_on_ports(AgentKind::Serfling, &flags, ports);
        assert_eq!(agent.wait_for_exit().code(), Some(1));
        let log = agent.log();
        assert!(
            log.contains("keys -list") && log.contains("delete the file"),
            "{log}"
        );
        assert_eq!(fs::read(&keyring).unwrap(), damaged);
    }
}

#[test]
fn start_with_a_wrong_key_is_undone_by_restoring_the_configuration() {
    const WRONG_KEY: &str = "CQkJCQkJCQkJCQkJCQkJCQ==";
    let dirs = [tempdir_in_memory(), tempdir_in_memory()];
    let start_pair = |key: &str| {
        let key_flag = format!("-encrypt={key}");
        let [first, second] = dirs
            .each_ref()
            .map(|dir| format!("-snapshot={}/snapshot", dir.path().display()));
        let seed = Agent::start(AgentKind::Serfling, &[&first, &key_flag]);
        let peer = Agent::join_with(AgentKind::Serfling, &seed, "n2", &[&second, &key_flag]);
        [seed, peer]
    };
    let saved_keys =
        |dir: &tempfile::TempDir| fs::read_to_string(dir.path().join("snapshot.keyring")).unwrap();

    let agents = start_pair(OLD_KEY);
    let client = agents[0].connect();
    wait_for("both agents have met", || {
        client.members().wait().unwrap().len() == 2
    });
    for operation in [
        KeyOperation::Install(NEW_KEY.into()),
        KeyOperation::Use(NEW_KEY.into()),
        KeyOperation::Remove(OLD_KEY.into()),
    ] {
        client.rpc().keys(&operation).wait().unwrap();
    }
    let rotated = dirs.each_ref().map(saved_keys);
    drop(agents);

    // The agents meet under the wrong key, as after a mistake in configuration management.
    for (configured_key, used_key) in [(WRONG_KEY, WRONG_KEY), (OLD_KEY, NEW_KEY)] {
        let agents = start_pair(configured_key);
        let keys = agents[1].connect().list_keys().wait().unwrap();
        assert_eq!(
            Vec::from_iter(keys.iter().map(|key| key.base64())),
            [used_key]
        );
    }
    assert_eq!(dirs.each_ref().map(saved_keys), rotated);
}

/// Starts an agent whose keyring is implicit, next to the snapshot in `dir`.
fn start_with_implicit_keyring(dir: &Path) -> Agent {
    let snapshot_flag = format!("-snapshot={}/snapshot", dir.display());
    let key_flag = format!("-encrypt={OLD_KEY}");
    Agent::start(AgentKind::Serfling, &[&snapshot_flag, &key_flag])
}

#[test]
#[ignore = "needs namespaces"]
fn key_change_is_saved_after_start_on_full_disk() {
    let test_name = "state_files::key_change_is_saved_after_start_on_full_disk";
    run_in_mount_namespace(test_name, || {
        let dir = tempdir_in_memory();
        mount_tmpfs(dir.path(), DISK_SIZE_KIB);
        fill_disk(dir.path());
        let agent = start_with_implicit_keyring(dir.path());
        let client = agent.connect();
        client.install_key(NEW_KEY).wait().unwrap_err();

        fs::remove_file(dir.path().join("filler")).unwrap();
        client.install_key(NEW_KEY).wait().unwrap();
        let keyring = fs::read_to_string(dir.path().join("snapshot.keyring")).unwrap();
        assert!(keyring.contains(NEW_KEY));
    });
}

#[test]
#[ignore = "needs namespaces"]
fn read_only_directory_fails_key_change_only_if_keys_belong_there() {
    let test_name = "state_files::read_only_directory_fails_key_change_only_if_keys_belong_there";
    run_in_mount_namespace(test_name, || {
        let dir = tempdir_in_memory();
        make_read_only(dir.path());
        let agent = start_with_implicit_keyring(dir.path());
        let client = agent.connect();
        let install = KeyOperation::Install(NEW_KEY.into());
        let response = client.rpc().keys(&install).wait().unwrap();
        assert_eq!(response.error, None);
        assert_eq!(response.report.unpersisted_nodes, ["n1"]);

        let config = serfling::Config::new("app")
            .bind(([127, 0, 0, 1], 0).into())
            .encryption_key(OLD_KEY)
            .state_dir(dir.path());
        let (node, _events) = serfling::Node::start(config).unwrap();
        node.install_key(NEW_KEY).wait().unwrap_err();
    });
}

#[test]
fn node_that_missed_a_rotation_is_advised_to_delete_its_keyring_file() {
    let dir = tempdir_in_memory();
    let keyring = dir.path().join("keyring");
    fs::write(&keyring, format!(r#"["{OLD_KEY}"]"#)).unwrap();
    let keyring_flag = format!("-keyring-file={}", keyring.display());
    let flags = [&*keyring_flag, &format!("-encrypt={NEW_KEY}")];
    for output in capture_startup_errors(&flags, &dir.path().join("output")) {
        assert!(output.contains("delete the file"), "{output}");
    }

    fs::remove_file(&keyring).unwrap();
    let _agent = Agent::start(AgentKind::Serfling, &flags);
    assert!(fs::read_to_string(&keyring).unwrap().contains(NEW_KEY));
}

#[test]
fn agent_that_cannot_listen_does_not_replace_the_saved_keys() {
    let dir = tempdir_in_memory();
    let keyring = dir.path().join("keyring");
    let keyring_flag = format!("-keyring-file={}", keyring.display());
    let old_key_flag = format!("-encrypt={OLD_KEY}");
    let running = Agent::start(AgentKind::Serfling, &[&keyring_flag, &old_key_flag]);

    let new_key_flag = format!("-encrypt={NEW_KEY}");
    let ports = (running.rpc_port, reserve_port());
    let mut second =
        Agent::spawn_on_ports(AgentKind::Serfling, &[&keyring_flag, &new_key_flag], ports);
    assert_eq!(second.wait_for_exit().code(), Some(1));
    assert!(fs::read_to_string(&keyring).unwrap().contains(OLD_KEY));
}

#[test]
#[ignore = "needs namespaces"]
fn oversized_snapshot_that_cannot_be_renamed_is_not_overwritten() {
    let test_name = "state_files::oversized_snapshot_that_cannot_be_renamed_is_not_overwritten";
    run_in_mount_namespace(test_name, || {
        const LEN: u64 = 64 * 1024 * 1024 + 1;
        let root = tempfile::tempdir().unwrap();
        let dir = set_up_files(FileLayout::BindMounted, root.path());
        let file = fs::File::options()
            .write(true)
            .open(dir.join("snapshot"))
            .unwrap();
        file.set_len(LEN).unwrap();
        let mut agent = start_agent(FileLayout::BindMounted, &dir);
        agent.signal(Signal::INT);
        agent.wait_for_exit();
        assert!(agent.log().contains("cannot be renamed"), "{}", agent.log());
        assert_eq!(file.metadata().unwrap().len(), LEN);
    });
}
