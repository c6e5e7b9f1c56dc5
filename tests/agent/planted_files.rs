//! Tests that the agent, `agent -check` and the library use no file that another user has planted,
//! and still use the files of ordinary deployments.

use std::error::Error as _;
use std::fs::{self, Permissions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use rustix::process::{Signal, geteuid};
use serfling::{Config, Node};
use tempfile::TempDir;

use crate::common::agent::{Agent, AgentKind, LaunchOptions, reserve_port};
use crate::common::process::new_command;
use crate::common::{cli, prerequisites, tempdir_in_memory, wait_for};

const OTHER_USER_ID: u32 = 12_345;
const REJECTION: &str = "the file is not used, because";
const KEYRING: &str = r#"["AAAAAAAAAAAAAAAAAAAAAA=="]"#;
const TAGS: &str = r#"{"role": "saved"}"#;
const SECRETS: &str = r#"{"encrypt_key": "AQEBAQEBAQEBAQEBAQEBAQ==", "rpc_auth": "hunter2"}"#;
/// Holds the unhandled event `deploy`, with the payload `saved`.
const SNAPSHOT: &str = "#run\n#unhandled: 1 0  ZGVwbG95 c2F2ZWQ=\n#end\n";

/// How the path of a state file leads to its content.
#[derive(Debug, Clone, Copy)]
enum Layout {
    PlantedFile,
    PlantedDirectory,
    PlantedSymlink,
    PlantedSymlinkToDirectory,
    PlantedHardLink,
    /// In a user namespace, the owner of `/tmp` looks the same as all other users of the host.
    FileOfStickyDirectoryOwner,
    /// The owner of the directory has linked to a file of root.
    SymlinkOfDirectoryOwner,
    /// The state directory of the container image.
    OwnFileInWorldWritableDirectory,
    KubernetesSecret,
    /// A volume with `fsGroup`, on which the pod used to run as another user.
    EarlierUserInGroupWritableDirectory,
    /// Root runs the agent on the state directory of Serf's user, or of systemd's `DynamicUser`.
    DirectoryOfServiceUser,
    /// A USB stick or a network volume, on which everything has mode 0777 and the same owner.
    VolumeWithOneOwner,
}

const PLANTED_LAYOUTS: [Layout; 7] = [
    Layout::PlantedFile,
    Layout::PlantedDirectory,
    Layout::PlantedSymlink,
    Layout::PlantedSymlinkToDirectory,
    Layout::PlantedHardLink,
    Layout::FileOfStickyDirectoryOwner,
    Layout::SymlinkOfDirectoryOwner,
];
const ORDINARY_LAYOUTS: [Layout; 5] = [
    Layout::OwnFileInWorldWritableDirectory,
    Layout::KubernetesSecret,
    Layout::EarlierUserInGroupWritableDirectory,
    Layout::DirectoryOfServiceUser,
    Layout::VolumeWithOneOwner,
];

struct StateFile {
    /// Holds the directories `private` and `shared`.
    root: TempDir,
    path: PathBuf,
}

impl StateFile {
    /// Writes the file `private/NAME`, and puts a copy or a link below `shared`.
    fn new(layout: Layout, name: &str, content: &str) -> Self {
        if !geteuid().is_root() {
            prerequisites::abort_missing("root, which alone can change a file's owner");
        }
        println!("{layout:?}: {name}");
        let root = tempdir_in_memory();
        let private_dir = root.path().join("private");
        let original = private_dir.join(name);
        fs::create_dir(&private_dir).unwrap();
        fs::write(&original, content).unwrap();
        let shared_dir = root.path().join("shared");
        fs::create_dir(&shared_dir).unwrap();
        // With the sticky bit, the result would depend on the host's `fs.protected_symlinks`.
        set_mode(&shared_dir, 0o777);

        let subdir = shared_dir.join("subdirectory");
        let mut path = shared_dir.join(name);
        match layout {
            Layout::PlantedFile => write_as_other_user(&path, content),
            Layout::PlantedDirectory => {
                fs::create_dir(&subdir).unwrap();
                give_to_other_user(&subdir);
                path = subdir.join(name);
                write_as_other_user(&path, content);
            }
            Layout::PlantedSymlink => link_as_other_user(&original, &path),
            Layout::PlantedSymlinkToDirectory => {
                link_as_other_user(&private_dir, &subdir);
                path = subdir.join(name);
            }
            Layout::PlantedHardLink => fs::hard_link(&original, &path).unwrap(),
            Layout::FileOfStickyDirectoryOwner => {
                set_mode(&shared_dir, 0o1777);
                give_to_other_user(&shared_dir);
                write_as_other_user(&path, content);
            }
            Layout::SymlinkOfDirectoryOwner => {
                set_mode(&shared_dir, 0o755);
                give_to_other_user(&shared_dir);
                link_as_other_user(&original, &path);
            }
            Layout::OwnFileInWorldWritableDirectory => fs::write(&path, content).unwrap(),
            Layout::KubernetesSecret => {
                fs::rename(&private_dir, &subdir).unwrap();
                symlink("subdirectory", shared_dir.join("..data")).unwrap();
                symlink(Path::new("..data").join(name), &path).unwrap();
            }
            Layout::EarlierUserInGroupWritableDirectory => {
                set_mode(&shared_dir, 0o2775);
                write_as_other_user(&path, content);
            }
            Layout::DirectoryOfServiceUser => {
                set_mode(&shared_dir, 0o755);
                give_to_other_user(&private_dir);
                give_to_other_user(&original);
                symlink(&private_dir, &subdir).unwrap();
                path = subdir.join(name);
            }
            Layout::VolumeWithOneOwner => {
                give_to_other_user(&shared_dir);
                fs::create_dir(&subdir).unwrap();
                set_mode(&subdir, 0o777);
                give_to_other_user(&subdir);
                path = subdir.join(name);
                write_as_other_user(&path, content);
            }
        }
        Self { root, path }
    }

    fn flag(&self, name: &str) -> String {
        format!("-{name}={}", self.path.display())
    }
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn give_to_other_user(path: &Path) {
    lchown(path, Some(OTHER_USER_ID), None).unwrap();
}

fn write_as_other_user(path: &Path, content: &str) {
    fs::write(path, content).unwrap();
    give_to_other_user(path);
}

fn link_as_other_user(target: &Path, link: &Path) {
    symlink(target, link).unwrap();
    give_to_other_user(link);
}

/// Runs `agent -check`. Returns whether it has succeeded, and everything that it has printed.
fn check(flags: &[&str]) -> (bool, String) {
    let mut command = new_command(AgentKind::Serfling.binary());
    command.args([
        "agent",
        "-check",
        "-bind=127.0.0.1:0",
        "-rpc-addr=127.0.0.1:0",
    ]);
    let output = command.args(flags).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.success(), printed)
}

/// Asserts that both `-check` and the agent fail, and that each states `reason` once.
fn assert_does_not_start(flags: &[&str], reason: &str) {
    let (is_valid, report) = check(flags);
    assert!(!is_valid, "{report}");
    let ports = (reserve_port(), reserve_port());
    let mut agent = Agent::spawn_on_ports(AgentKind::Serfling, flags, ports);
    assert_eq!(agent.wait_for_exit().code(), Some(1));
    for output in [report, agent.log()] {
        assert_eq!(output.matches(reason).count(), 1, "{output}");
        assert!(!output.contains("needs read and write"), "{output}");
    }
}

/// Starts an agent from a snapshot, and sends an event, which queues behind any saved event.
/// Returns the agent and the payloads that its handler has received.
fn run_handler(snapshot: &StateFile) -> (Agent, String) {
    let path = snapshot.root.path().join("payloads");
    let handler = format!("-event-handler=user:deploy=cat >>{}", path.display());
    let agent = Agent::start(AgentKind::Serfling, &[&snapshot.flag("snapshot"), &handler]);
    let event = ["event", "-coalesce=false", "deploy", "live"];
    cli::run(AgentKind::Serfling, agent.rpc_port, &event);
    let read_payloads = || fs::read_to_string(&path).unwrap_or_default();
    wait_for("the handler runs", || read_payloads().contains("live\n"));
    (agent, read_payloads())
}

fn assert_loads_tags_and_keyring(layout: Layout, options: LaunchOptions<'_>) {
    let tags = StateFile::new(layout, "tags", TAGS);
    let keyring = StateFile::new(layout, "keyring", KEYRING);
    let flags = [&*tags.flag("tags-file"), &keyring.flag("keyring-file")];
    let agent = Agent::start_with_launch_options(AgentKind::Serfling, &flags, options);
    let members = agent.connect().members().wait().unwrap();
    assert_eq!(members[0].tag("role"), Some("saved"));
    wait_for("the agent has its key", || {
        agent.log().contains("Encrypted: true")
    });
}

#[test]
#[ignore = "needs root"]
fn planted_snapshot_runs_no_handler() {
    for layout in PLANTED_LAYOUTS {
        let snapshot = StateFile::new(layout, "snapshot", SNAPSHOT);
        let (agent, payloads) = run_handler(&snapshot);
        assert_eq!(payloads, "live\n");
        assert_eq!(fs::read_to_string(&snapshot.path).unwrap(), SNAPSHOT);
        let warning = format!(
            "Starting without the snapshot {}: {REJECTION}",
            snapshot.path.display()
        );
        wait_for("the agent warns", || agent.log().contains(&warning));
        let (is_valid, report) = check(&[&snapshot.flag("snapshot")]);
        assert!(is_valid && report.contains(REJECTION), "{report}");
    }
}

/// Waits until `why` reports a problem with the snapshot, and returns that report.
fn wait_for_snapshot_problem(agent: &Agent) -> String {
    let run_why =
        || cli::stdout_and_code(&cli::run(AgentKind::Serfling, agent.rpc_port, &["why"])).0;
    wait_for("why mentions the snapshot", || {
        run_why().contains("snapshot")
    });
    run_why()
}

#[test]
#[ignore = "needs root"]
fn rejected_snapshot_is_not_reported_as_a_failed_write() {
    let snapshot = StateFile::new(Layout::PlantedFile, "snapshot", SNAPSHOT);
    let mut agent = Agent::start(AgentKind::Serfling, &[&snapshot.flag("snapshot")]);
    let report = wait_for_snapshot_problem(&agent);
    agent.signal(Signal::TERM);
    agent.wait_for_exit();
    for output in [report, agent.log()] {
        assert!(output.contains("chmod o-w"), "{output}");
        for phrase in ["Cannot write", "Failed to", "write failed", "free space"] {
            assert!(!output.contains(phrase), "{output}");
        }
    }
}

/// NFS with `root_squash` gives the files of root to another user. Here, that user runs the agent,
/// and `strace` makes it appear as root.
#[test]
#[ignore = "needs root, setpriv, strace"]
fn agent_leaves_no_file_that_its_next_start_would_reject() {
    let tags = StateFile::new(Layout::OwnFileInWorldWritableDirectory, "tags", TAGS);
    fs::remove_file(&tags.path).unwrap();
    let dir = tags.path.parent().unwrap();
    let wrapper = [
        "strace",
        "-D",
        "-f",
        "--seccomp-bpf",
        "-o/dev/null",
        "-etrace=geteuid",
        "-einject=geteuid:retval=0",
        "setpriv",
        &format!("--reuid={OTHER_USER_ID}"),
        // The binary may be in a directory that only root can enter.
        "--inh-caps=+dac_override",
        "--ambient-caps=+dac_override",
    ];
    let options = LaunchOptions {
        wrapper: &wrapper,
        ..LaunchOptions::default()
    };
    let flags = [
        &*tags.flag("tags-file"),
        &format!("-snapshot={}/snapshot", dir.display()),
        "-encrypt=AAAAAAAAAAAAAAAAAAAAAA==",
    ];
    let mut agent = Agent::start_with_launch_options(AgentKind::Serfling, &flags, options);
    let output = cli::run(AgentKind::Serfling, agent.rpc_port, &["tags", "-set=a=b"]);
    assert!(!output.status.success(), "{output:?}");
    let report = wait_for_snapshot_problem(&agent);
    assert!(report.contains("root_squash"), "{report}");
    agent.signal(Signal::TERM);
    agent.wait_for_exit();
    assert!(agent.log().contains("Cannot save key changes"));
    assert_eq!(fs::read_dir(dir).unwrap().count(), 0);
}

/// Otherwise, the agent would return to a retired key.
#[test]
#[ignore = "needs root"]
fn planted_link_to_a_missing_keyring_prevents_start() {
    let keyring = StateFile::new(Layout::PlantedSymlink, "snapshot.keyring", KEYRING);
    fs::remove_file(keyring.path.canonicalize().unwrap()).unwrap();
    let snapshot = format!("-snapshot={}", keyring.path.with_extension("").display());
    assert_does_not_start(&[&snapshot, "-encrypt=AAAAAAAAAAAAAAAAAAAAAA=="], REJECTION);
}

#[test]
fn own_link_to_a_missing_file_is_followed() {
    let dir = tempdir_in_memory();
    symlink("target", dir.path().join("tags")).unwrap();
    let flag = format!("-tags-file={}/tags", dir.path().display());
    let agent = Agent::start(AgentKind::Serfling, &[&flag]);
    let output = cli::run(AgentKind::Serfling, agent.rpc_port, &["tags", "-set=a=b"]);
    assert!(output.status.success(), "{output:?}");
    assert!(dir.path().join("target").exists());
}

/// A private directory stands in for an attacker who removes the link while the agent counts the
/// links, because the link passes the ownership checks in both cases.
#[test]
fn hard_link_hides_no_configuration_file() {
    let config_dir = tempdir_in_memory();
    let secrets_path = config_dir.path().join("secrets.json");
    fs::write(&secrets_path, SECRETS).unwrap();
    let state_dir = tempdir_in_memory();
    set_mode(state_dir.path(), 0o700);
    let link = state_dir.path().join("link");
    fs::hard_link(&secrets_path, &link).unwrap();
    for flag in ["snapshot", "tags-file"] {
        let flags = [
            &*format!("-config-dir={}", config_dir.path().display()),
            &format!("-{flag}={}", link.display()),
        ];
        assert_does_not_start(&flags, "secrets.json is a configuration file");
    }
}

/// Clients choose the tags, which could otherwise hide the link by overriding `tags_file`.
#[test]
fn hard_link_does_not_turn_the_tags_file_into_configuration() {
    let dir = tempdir_in_memory();
    set_mode(dir.path(), 0o700);
    let tags_path = dir.path().join("tags");
    fs::write(&tags_path, r#"{"tags_file": "/dev/shm/other"}"#).unwrap();
    fs::hard_link(&tags_path, dir.path().join("tags.json")).unwrap();
    let config = format!(r#"{{"tags_file": {tags_path:?}}}"#);
    fs::write(dir.path().join("agent.json"), config).unwrap();
    let flag = format!("-config-dir={}", dir.path().display());
    assert_does_not_start(&[&flag], "tags.json is a configuration file");
}

/// The ownership checks do not apply to the configuration, as with a deployment's link `current`.
#[test]
#[ignore = "needs root"]
fn tags_file_is_recognized_in_a_configuration_directory_behind_another_users_link() {
    let tags = StateFile::new(Layout::PlantedSymlinkToDirectory, "tags.json", TAGS);
    let flags = [
        &*format!("-config-dir={}", tags.path.parent().unwrap().display()),
        &format!("-tags-file={}", tags.path.canonicalize().unwrap().display()),
    ];
    let (is_valid, report) = check(&flags);
    assert!(is_valid, "{report}");
}

#[test]
#[ignore = "needs root"]
fn planted_keyring_tags_or_address_file_prevents_start() {
    for layout in PLANTED_LAYOUTS {
        for (flag, content) in [
            ("keyring-file", KEYRING),
            ("tags-file", TAGS),
            ("rpc-addr-file", "127.0.0.1:1\n"),
        ] {
            let file = StateFile::new(layout, flag, content);
            assert_does_not_start(&[&file.flag(flag)], REJECTION);
            assert_eq!(fs::read_to_string(&file.path).unwrap(), content);
        }
    }

    let keyring = StateFile::new(Layout::PlantedFile, "snapshot.keyring", KEYRING);
    let snapshot = format!("-snapshot={}", keyring.path.with_extension("").display());
    assert_does_not_start(&[&snapshot, "-encrypt=AAAAAAAAAAAAAAAAAAAAAA=="], REJECTION);
}

#[test]
#[ignore = "needs root"]
fn planted_link_hides_no_configuration_file() {
    for layout in PLANTED_LAYOUTS {
        let link = StateFile::new(layout, "secrets.json", SECRETS);
        let config_dir = format!("-config-dir={}/private", link.root.path().display());
        let agent = Agent::start(AgentKind::Serfling, &[&config_dir, &link.flag("snapshot")]);
        assert!(agent.connect().members().wait().is_err(), "RPC is open");
        wait_for("the agent has its key", || {
            agent.log().contains("Encrypted: true")
        });

        // These links prevent the start, unless their owner removes them once the configuration is
        // loaded. A read-only token is valid only if `secrets.json` has supplied the full token.
        let viewer_path = link.root.path().join("private/viewer.json");
        fs::write(viewer_path, r#"{"rpc_read_auth": "viewer"}"#).unwrap();
        for prefix in [
            "-tags-file=",
            "-keyring-file=",
            "-rpc-addr-file=",
            "-rpc-addr=unix:",
            "-http-addr=unix:",
        ] {
            let flag = format!("{prefix}{}", link.path.display());
            let (is_valid, report) = check(&[&config_dir, &flag]);
            assert!(!is_valid && !report.contains("rpc_read_auth"), "{report}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn planted_socket_prevents_start() {
    let socket = StateFile::new(Layout::PlantedFile, "socket", "");
    fs::remove_file(&socket.path).unwrap();
    let _listener = UnixListener::bind(&socket.path).unwrap();
    give_to_other_user(&socket.path);
    for flag in ["rpc-addr", "http-addr"] {
        let argument = format!("-{flag}=unix:{}", socket.path.display());
        assert_does_not_start(&[&argument], &format!("-{flag}: "));
    }
}

#[test]
#[ignore = "needs root"]
fn library_does_not_start_with_planted_keys_or_tags() {
    for layout in PLANTED_LAYOUTS {
        for (name, content) in [("keyring.json", KEYRING), ("tags.json", TAGS)] {
            let file = StateFile::new(layout, name, content);
            let config = Config::new("n1")
                .bind(([127, 0, 0, 1], 0).into())
                .state_dir(file.path.parent().unwrap())
                .persist_tags(true);
            let error = Node::start(config).unwrap_err();
            let cause = error.source().unwrap().to_string();
            assert!(cause.contains(REJECTION), "{error}: {cause}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn state_files_of_ordinary_deployments_are_used() {
    for layout in ORDINARY_LAYOUTS {
        let snapshot = StateFile::new(layout, "snapshot", SNAPSHOT);
        let (_agent, payloads) = run_handler(&snapshot);
        assert_eq!(payloads, "saved\nlive\n");
        assert_loads_tags_and_keyring(layout, LaunchOptions::default());
    }
}

/// Such a file exists, so the agent must not start as if it had no saved keys or tags.
#[test]
fn deleted_file_behind_a_file_descriptor_prevents_start() {
    let file = tempfile::tempfile().unwrap();
    let path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
    for flag in ["keyring-file", "tags-file"] {
        let flags = [
            &*format!("-{flag}={path}"),
            "-encrypt=AAAAAAAAAAAAAAAAAAAAAA==",
        ];
        assert_does_not_start(&flags, "refers to a deleted file");
    }
}

/// This is the situation after `sudo -u` in root's home directory.
#[test]
#[ignore = "needs root, setpriv"]
fn state_files_are_used_although_working_directory_is_inaccessible() {
    let working_dir = tempdir_in_memory();
    set_mode(working_dir.path(), 0o000);
    let options = LaunchOptions {
        shell_prelude: &format!("cd {}", working_dir.path().display()),
        wrapper: &["setpriv", "--bounding-set=-dac_override,-dac_read_search"],
        ..LaunchOptions::default()
    };
    assert_loads_tags_and_keyring(Layout::OwnFileInWorldWritableDirectory, options);
}
