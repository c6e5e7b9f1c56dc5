//! Files where operators keep them: mounted on their own, behind links, in folders that belong to others.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Signal, geteuid};
use serfling::model::KeyOperation;

use crate::common::agent::{Agent, Kind, Surroundings, free_port};
use crate::common::mounts::{make_read_only, mount_disk, mount_file, with_own_mounts};
use crate::common::{Killed, folder_in_memory, needs, wait_for};

const OLD_KEY: &str = "AAAAAAAAAAAAAAAAAAAAAA==";
const NEW_KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQ==";
/// The agent's files, and what is in them at first. The last line of the snapshot is torn.
const FILES: [(&str, &str); 3] = [
    ("tags", r#"{"role":"old"}"#),
    ("keyring", r#"["AAAAAAAAAAAAAAAAAAAAAA=="]"#),
    ("snapshot", "clock: 5\nevent-cl"),
];
/// Somebody else's files have this owner, where a test may give files away.
const OTHER: u32 = 12_345;

/// Where the files are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    /// In a folder of the agent's, but they belong to others, who rely on their permissions.
    Shared,
    /// Each is mounted on its own, as containers do.
    Mounted,
    /// The same, in a system that is otherwise read-only.
    MountedReadOnly,
    /// In a volume, to which links lead.
    Linked,
    /// The agent may write the files, but not the folder.
    ForeignFolder,
    /// On a disk that is full.
    Full,
}

/// Puts the files to this place. Returns the folder that the agent knows.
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
        // In a user namespace there is nobody else.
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

/// Starts an agent with its files in this folder.
fn start(place: Place, folder: &Path) -> Agent {
    let arguments = [
        ("snapshot", "snapshot"),
        ("tags-file", "tags"),
        ("keyring-file", "keyring"),
    ]
    .map(|(flag, name)| format!("-{flag}={}", folder.join(name).display()));
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    // Root without these capabilities has only the rights of a file's owner.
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
    Agent::start_among(own, Kind::Serfling, &arguments, surroundings, ports)
}

#[test]
fn files_are_written_wherever_they_are_and_stay_what_they_were() {
    let name = "places::files_are_written_wherever_they_are_and_stay_what_they_were";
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
            let root = folder_in_memory();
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
fn a_snapshot_that_can_t_be_written_keeps_no_node_from_its_cluster() {
    let name = "places::a_snapshot_that_can_t_be_written_keeps_no_node_from_its_cluster";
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
        // A file that is not there yet can't be made either.
        let flag = format!("-snapshot={}", folder.path().join("none").display());
        Agent::start(Kind::Serfling, &[&flag]);
    });
}

#[test]
fn two_agents_never_have_one_snapshot() {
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

/// What a check and a start say, which both must fail. Their standard output is a file.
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
fn the_log_goes_to_no_file_of_the_agent() {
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
fn a_check_sees_that_a_disk_is_full() {
    with_own_mounts("places::a_check_sees_that_a_disk_is_full", || {
        let (root, own) = (folder_in_memory(), tempfile::tempdir().unwrap());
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

/// What another user does in a folder where everybody may write: puts a file of their own and links to root's in the place of the
/// agent's. Its arguments are the folder and the file of root.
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
fn no_file_goes_to_a_user_who_swaps_files_and_links() {
    if !geteuid().is_root() {
        return println!("only root can give files away");
    }
    // One where each may remove what is there, and one like /tmp.
    for mode in [0o777, 0o1777] {
        let root = folder_in_memory();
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
            // It may well be refused.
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
