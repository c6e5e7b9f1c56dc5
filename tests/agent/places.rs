//! State files in the places where operators keep them: bind-mounted, behind symlinks, or in directories owned by other users.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Signal, geteuid};
use serfling::model::KeyOperation;

use crate::common::agent::{Agent, Kind, Surroundings, free_port};
use crate::common::mounts::{make_read_only, mount_disk, mount_file, with_own_mounts};
use crate::common::{Killed, needs, tempdir_in_memory, wait_for};

const OLD_KEY: &str = "AAAAAAAAAAAAAAAAAAAAAA==";
const NEW_KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQ==";
/// The agent's files and their initial content. The last line of the snapshot is torn.
const FILES: [(&str, &str); 3] = [
    ("tags", r#"{"role":"old"}"#),
    ("keyring", r#"["AAAAAAAAAAAAAAAAAAAAAA=="]"#),
    ("snapshot", "clock: 5\nevent-cl"),
];
/// The ID of another user and group, for tests that are allowed to change ownership.
const OTHER: u32 = 12_345;

/// Where the files are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    /// In the agent's own directory, but shared with another group that relies on the permissions.
    Shared,
    /// Each file is bind-mounted individually, as in containers.
    Mounted,
    /// Bind-mounted into an otherwise read-only file system.
    MountedReadOnly,
    /// Symlinked into a volume.
    Linked,
    /// The agent may write the files, but not their directory.
    ForeignFolder,
    /// On a disk that is full.
    Full,
}

/// Sets up the files for `place`. Returns the directory to configure the agent with.
fn arrange(place: Place, root: &Path) -> PathBuf {
    if place == Place::Full {
        mount_disk(root, 64);
    }
    let [folder, volume] = ["etc", "volume"].map(|name| root.join(name));
    fs::create_dir(&folder).unwrap();
    fs::create_dir(&volume).unwrap();
    let is_apart = !matches!(place, Place::Shared | Place::ForeignFolder | Place::Full);
    for (name, text) in FILES {
        let path = if is_apart { &volume } else { &folder }.join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        // This fails in a user namespace, which maps no other IDs.
        let _ = chown(&path, None, Some(OTHER));
        match place {
            Place::Linked => symlink(Path::new("../volume").join(name), folder.join(name)).unwrap(),
            Place::Mounted | Place::MountedReadOnly => fs::write(folder.join(name), "").unwrap(),
            Place::Shared | Place::ForeignFolder | Place::Full => {}
        }
    }
    if place == Place::MountedReadOnly {
        make_read_only(&folder);
    }
    if matches!(place, Place::Mounted | Place::MountedReadOnly) {
        for (name, _) in FILES {
            mount_file(&volume.join(name), &folder.join(name));
        }
    }
    if place == Place::ForeignFolder {
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o555)).unwrap();
    }
    if place == Place::Full {
        fs::write(root.join("ballast"), [b'x'; 65_536]).unwrap_err();
    }
    folder
}

/// Starts an agent with its files in this directory.
fn start(place: Place, folder: &Path) -> Agent {
    let arguments = [
        ("snapshot", "snapshot"),
        ("tags-file", "tags"),
        ("keyring-file", "keyring"),
    ]
    .map(|(flag, name)| format!("-{flag}={}", folder.join(name).display()));
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    // Without these capabilities, root has only the permissions of a file's owner.
    let wrapper = [
        "setpriv",
        "--bounding-set=-dac_override,-dac_read_search,-fowner",
    ];
    let surroundings = Surroundings {
        wrapper: if place == Place::ForeignFolder {
            &wrapper
        } else {
            &[]
        },
        ..Surroundings::default()
    };
    let ports = (free_port(), free_port());
    let own = tempfile::tempdir().unwrap();
    Agent::start_in_environment(own, Kind::Serfling, &arguments, surroundings, ports)
}

#[test]
#[ignore = "needs namespaces"]
fn file_updates_preserve_links_mounts_owner_and_mode() {
    let name = "places::file_updates_preserve_links_mounts_owner_and_mode";
    with_own_mounts(name, || {
        for place in [
            Place::Shared,
            Place::Mounted,
            Place::MountedReadOnly,
            Place::Linked,
            Place::ForeignFolder,
            Place::Full,
        ] {
            println!("{place:?}");
            let root = tempdir_in_memory();
            let folder = arrange(place, root.path());
            let looks = || {
                FILES.map(|(name, _)| {
                    let path = folder.join(name);
                    let (to, of) = (
                        fs::metadata(&path).unwrap(),
                        fs::symlink_metadata(&path).unwrap(),
                    );
                    (to.mode(), to.uid(), to.gid(), of.is_symlink())
                })
            };
            let names = || fs::read_dir(&folder).unwrap().count();
            let before = looks();
            let mut agent = start(place, &folder);
            let mut client = agent.connect();
            client.update_tags(&[("role", "new")], &[]).unwrap();
            for change in [KeyOperation::Install, KeyOperation::Use] {
                let (_, error) = client.keys(&change(NEW_KEY.into())).unwrap();
                assert_eq!(error, None, "{place:?}");
            }
            client.keys(&KeyOperation::Remove(OLD_KEY.into())).unwrap();
            wait_for("the snapshot is mended", || {
                let text = fs::read_to_string(folder.join("snapshot")).unwrap();
                text.contains("alive: n1 ") && !text.contains("event-cl\n")
            });
            agent.signal(Signal::KILL);
            agent.wait_exit();
            assert_eq!((looks(), names()), (before, FILES.len()), "{place:?}");

            let agent = start(place, &folder);
            let mut client = agent.connect();
            assert_eq!(client.members().unwrap()[0].tags.get("role"), Some("new"));
            let (report, _) = client.keys(&KeyOperation::List).unwrap();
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
    let name = "places::read_only_snapshot_does_not_prevent_rejoin";
    with_own_mounts(name, || {
        let other = Agent::start(Kind::Serfling, &["-node=other", "-profile=local"]);
        let folder = tempfile::tempdir().unwrap();
        let snapshot = folder.path().join("snapshot");
        let text = format!("alive: other 127.0.0.1:{}\n", other.gossip_port);
        fs::write(&snapshot, text).unwrap();
        make_read_only(folder.path());
        let flag = format!("-snapshot={}", snapshot.display());
        let agent = Agent::start(Kind::Serfling, &["-profile=local", &flag]);
        wait_for("it finds its cluster", || {
            other.log().contains("EventMemberJoin: n1")
        });
        assert!(
            agent
                .log()
                .contains("[WARN] serf: Failed to write the snapshot")
        );
        // The agent also starts if the snapshot does not exist and cannot be created.
        let flag = format!("-snapshot={}", folder.path().join("none").display());
        Agent::start(Kind::Serfling, &[&flag]);
    });
}

#[test]
fn snapshot_is_locked_against_second_agent() {
    let folder = tempfile::tempdir().unwrap();
    let flag = format!("-snapshot={}", folder.path().join("snapshot").display());
    let mut one = Agent::start(Kind::Serfling, &[&flag]);
    let start = || {
        let mut command = Command::new(Kind::Serfling.program());
        command.args(["agent", "-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0", &flag]);
        command.output().unwrap()
    };
    let output = start();
    let said = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert!(said.contains("in use by another agent"), "{said}");
    one.signal(Signal::KILL);
    one.wait_exit();
    Agent::start(Kind::Serfling, &[&flag]);
}

/// The output of `-check` and of a real start, both of which must fail. Standard output is redirected to `output`.
fn refusals(arguments: &[&str], output: &Path) -> [String; 2] {
    ["-check=true", "-check=false"].map(|check| {
        let file = fs::File::options().append(true).create(true).open(output);
        let mut command = Command::new(Kind::Serfling.program());
        command.args(["agent", check, "-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0"]);
        let ended = command.args(arguments).stdout(file.unwrap()).output();
        let ended = ended.unwrap();
        let said = fs::read_to_string(output).unwrap();
        fs::write(output, "").unwrap();
        let errors = String::from_utf8_lossy(&ended.stderr);
        assert_eq!(ended.status.code(), Some(1), "{said}{errors}");
        format!("{said}{errors}")
    })
}

#[test]
fn stdout_redirected_to_snapshot_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("file");
    let flag = format!("-snapshot={}", file.display());
    for said in refusals(&[&flag], &file) {
        let expected =
            "snapshot_path: standard output refers to the same file; use a different path";
        assert!(said.contains(expected), "{said}");
    }
}

#[test]
#[ignore = "needs namespaces"]
fn check_detects_full_disk() {
    with_own_mounts("places::check_detects_full_disk", || {
        let (root, own) = (tempdir_in_memory(), tempfile::tempdir().unwrap());
        mount_disk(root.path(), 64);
        fs::write(root.path().join("ballast"), [b'x'; 65_537]).unwrap_err();
        let address = root.path().join("address");
        let flag = format!("-rpc-addr-file={}", address.display());
        for said in refusals(&[&flag], &own.path().join("output")) {
            assert!(said.contains("cannot write the RPC address"), "{said}");
            assert!(said.contains("No space left on device"), "{said}");
        }
        assert!(!address.exists());
    });
}

/// A symlink race by another user in a world-writable directory: keeps replacing the agent's file with the attacker's own file
/// and with a link to a file owned by root. The arguments are the directory and root's file.
const SWAPPER: &str = r#"
umask 0;
my ($folder, $secret) = @ARGV;
until (-e "$folder/done") {
    open(FILE, ">", "$folder/file");
    print FILE qq({"mine":"1"});
    close FILE;
    rename "$folder/file", "$folder/tags";
    symlink $secret, "$folder/link";
    rename "$folder/link", "$folder/tags";
}
"#;

#[test]
#[ignore = "needs root, perl, setpriv"]
fn symlink_race_exposes_no_file_to_another_user() {
    if !geteuid().is_root() {
        return println!("only root can give files away");
    }
    // Without and with the sticky bit, as on `/tmp`.
    for mode in [0o777, 0o1777] {
        let root = tempdir_in_memory();
        fs::set_permissions(root.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let (folder, own) = (root.path().join("shared"), root.path().join("own"));
        fs::create_dir(&folder).unwrap();
        fs::create_dir(&own).unwrap();
        let secret = own.join("secret");
        fs::write(&secret, "{}").unwrap();
        fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).unwrap();
        let flag = format!("-tags-file={}", folder.join("tags").display());
        let agent = Agent::start(Kind::Serfling, &[&flag]);
        let mut client = agent.connect();
        fs::set_permissions(&folder, fs::Permissions::from_mode(mode)).unwrap();
        let other = format!("--reuid={OTHER}");
        let swapper = needs::command(&["setpriv", &other, "--regid=12345", "--clear-groups"])
            .args(["perl", "-e", SWAPPER])
            .args([&folder, &secret])
            .spawn();
        let mut swapper = Killed(swapper.unwrap());
        for number in 0..500 {
            // The update may be rejected.
            let _ = client.update_tags(&[("key", &number.to_string())], &[]);
        }
        fs::write(folder.join("done"), "").unwrap();
        swapper.wait().unwrap();
        let looks = fs::metadata(&secret).unwrap();
        assert_eq!((looks.uid(), looks.mode() & 0o777), (0, 0o600), "{mode:o}");
        assert_eq!(fs::read(&secret).unwrap(), b"{}", "{mode:o}");
        for entry in fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            let looks = fs::symlink_metadata(&path).unwrap();
            if looks.is_file() && looks.uid() == OTHER {
                let text = fs::read_to_string(&path).unwrap();
                assert!(!text.contains("key"), "{mode:o}: {}", path.display());
            }
        }
    }
}
