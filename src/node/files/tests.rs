use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::*;
use crate::cluster::{Cluster, Output};
use crate::model::{Member, MemberEvent, MemberEventKind, Operation, OperationId, Outcome};
use crate::reactor::system_random;
use crate::serf::snapshot::{COMPACT_BYTES_MIN, FLUSH_INTERVAL, RETRY_INTERVAL};

/// Creates a node that keeps its tags and its snapshot in this directory.
fn node(directory: &Path) -> (Files, Serf) {
    let now = Instant::now();
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 7946));
    let mut config = SerfConfig::new("me".to_owned(), address);
    config.tags_file = Some(directory.join("tags"));
    config.snapshot_path = Some(directory.join("snapshot"));
    let files = Files::open(now, &mut config, AfterLeave::StayAway).unwrap();
    (files, Serf::new(now, config, system_random()).unwrap())
}

fn set_tag(serf: &mut Serf, value: &str) -> OperationId {
    let tags = [("role", value)].into_iter().collect();
    serf.start(Instant::now(), Operation::SetTags(tags))
}

fn outcome(serf: &mut Serf, operation_id: OperationId) -> Option<Outcome> {
    std::iter::from_fn(|| serf.poll_output()).find_map(|output| match output {
        Output::Completed {
            operation_id: of,
            outcome,
        } if of == operation_id => Some(outcome),
        _ => None,
    })
}

/// Waits for the current job, if any, and handles its result. The job may have been handled already.
fn take_in(files: &mut Files, serf: &mut Serf) {
    let deadline = Instant::now() + Duration::from_secs(60);
    if files.disk.is_busy() {
        let done = files.disk.wait(Some(deadline)).unwrap();
        files.finish_job(Instant::now(), serf, done);
    }
}

#[test]
fn failed_tags_write_reports_path() {
    let directory = tempfile::tempdir().unwrap();
    let (mut files, mut serf) = node(directory.path());
    let path = directory.path().join("tags");
    fs::create_dir(&path).unwrap();
    let operation_id = set_tag(&mut serf, "web");
    files.carry_out(Instant::now(), &mut serf);
    take_in(&mut files, &mut serf);
    let Some(Outcome::Done(Err(error))) = outcome(&mut serf, operation_id) else {
        panic!("the operation should have failed");
    };
    assert!(error.to_string().contains(&*path.to_string_lossy()));
    assert!(serf.local().tags.is_empty());
}

#[test]
fn finish_flushes_pending_writes() {
    let directory = tempfile::tempdir().unwrap();
    let (mut files, mut serf) = node(directory.path());
    let (first, second) = (set_tag(&mut serf, "web"), set_tag(&mut serf, "db"));
    files.carry_out(Instant::now(), &mut serf);
    files.finish(Instant::now(), &mut serf);
    assert!(!files.is_pending(&serf));
    let outputs: Vec<Output> = std::iter::from_fn(|| serf.poll_output()).collect();
    for operation_id in [first, second] {
        let outcome = Outcome::Done(Ok(()));
        assert!(outputs.contains(&Output::Completed {
            operation_id,
            outcome
        }));
    }
    let read = |name: &str| fs::read_to_string(directory.path().join(name)).unwrap();
    assert!(read("tags").contains("db"));
    assert!(read("snapshot").contains("alive: me 127.0.0.1:7946\n"));
}

#[test]
fn tags_file_format_matches_serf() {
    let tags = [("role", "web"), ("dc", "a\"\\\n\u{e9}")]
        .into_iter()
        .collect();
    assert_eq!(
        to_json(&tags),
        "{\n  \"dc\": \"a\\\"\\\\\\u000a\u{e9}\",\n  \"role\": \"web\"\n}"
    );
    assert_eq!(to_json(&Tags::new()), "{}");
}

fn join(name: &str) -> MemberEvent {
    let members = vec![Member::alive(name, IpAddr::V4(Ipv4Addr::LOCALHOST), 7946)];
    let kind = MemberEventKind::Join;
    MemberEvent { kind, members }
}

fn names(path: &Path) -> Vec<String> {
    let content = fs::read(path).expect("read");
    let snapshot = Snapshot::new(Instant::now(), &content, AfterLeave::StayAway);
    let alive = snapshot.recovered().alive.keys();
    alive.map(ToString::to_string).collect()
}

/// A snapshot and its backing file.
struct Node {
    now: Instant,
    file: SnapshotFile,
    snapshot: Snapshot,
}

impl Node {
    fn new(path: &Path) -> Self {
        let now = Instant::now();
        let (file, snapshot) =
            SnapshotFile::open(now, path, AfterLeave::StayAway).expect("the file opens");
        Self {
            now,
            file,
            snapshot,
        }
    }

    fn hear(&mut self, event: &MemberEvent, then_pass: Duration) {
        self.snapshot.handle_members(self.now, event);
        self.now += then_pass;
        self.snapshot.handle_timeout(self.now);
        while let Some(command) = self.snapshot.poll_command() {
            if self.file.carry_out(command).is_err() {
                self.snapshot.handle_write_error(self.now);
            }
        }
    }
}

#[test]
fn a_replaced_file_is_appended_to() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("snapshot");
    let rubbish = vec![b'x'; COMPACT_BYTES_MIN as usize];
    fs::write(&path, rubbish).expect("written");
    let mut node = Node::new(&path);
    node.hear(&join("a"), FLUSH_INTERVAL);
    assert!(fs::metadata(&path).expect("the snapshot exists").len() < 200);
    node.hear(&join("b"), FLUSH_INTERVAL);
    assert_eq!(names(&path), ["a", "b"]);
    let left = fs::read_dir(directory.path()).expect("listed").count();
    assert_eq!(left, 1);
}

#[test]
fn failed_snapshot_replacement_is_retried() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("snapshot");
    fs::write(&path, "torn").expect("written");
    let mut node = Node::new(&path);
    fs::remove_file(&path).expect("removed");
    fs::create_dir(&path).expect("made");
    node.hear(&join("a"), FLUSH_INTERVAL);
    let left = fs::read_dir(directory.path()).expect("listed").count();
    assert_eq!((left, path.is_dir()), (1, true));
    fs::remove_dir(&path).expect("removed");
    node.hear(&join("b"), RETRY_INTERVAL);
    assert_eq!(names(&path), ["a", "b"]);
}

#[test]
fn deleted_or_swapped_snapshot_is_recreated() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("snapshot");
    let mut node = Node::new(&path);
    node.hear(&join("a"), FLUSH_INTERVAL);
    fs::remove_file(&path).expect("removed");
    node.hear(&join("b"), FLUSH_INTERVAL);
    assert_eq!(names(&path), ["a", "b"]);
    let other = directory.path().join("other");
    fs::write(&other, "alive: x 127.0.0.1:1\n").expect("written");
    fs::rename(&other, &path).expect("renamed");
    node.hear(&join("c"), FLUSH_INTERVAL);
    assert_eq!(names(&path), ["a", "b", "c"]);
}

#[test]
fn snapshot_lock_excludes_second_agent() {
    let folder = tempfile::tempdir().expect("a directory");
    let path = folder.path().join("snapshot");
    let mut node = Node::new(&path);
    let open = || SnapshotFile::open(Instant::now(), &path, AfterLeave::StayAway).map(drop);
    let refused = || open().is_err_and(|error| error.to_string().contains("another agent"));
    assert!(refused());
    for written in [
        SnapshotCommand::Append(b"clock: 1\n".to_vec()),
        SnapshotCommand::Replace(b"clock: 2\n".to_vec()),
        SnapshotCommand::Append(b"clock: 3\n".to_vec()),
    ] {
        node.file.carry_out(written).expect("written");
        assert!(refused());
    }
    assert_eq!(fs::read(&path).expect("read"), b"clock: 2\nclock: 3\n");
    // A file with two hard links is written in place.
    fs::hard_link(&path, folder.path().join("second")).expect("linked");
    let replaced = SnapshotCommand::Replace(b"clock: 4\n".to_vec());
    node.file.carry_out(replaced).expect("written");
    assert!(refused());
    drop(node);
    open().expect("the lock is released");
}
