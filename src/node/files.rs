//! The node's files: passes the node's changes to a helper thread and returns the results to the node.
//!
//! The thread does one job at a time. Further changes wait in the node, which merges them, so a slow disk costs the loop
//! no time and the node no memory. Keys and tags may be secret, so only the owner can read new files.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mio::Waker;
use rustix::fs::OFlags;
use zeroize::Zeroizing;

mod place;
pub(crate) mod regular_file;
mod replace;

use self::place::Place;
pub(crate) use self::place::Target;
pub(crate) use self::regular_file::at;
pub(crate) use self::replace::{Access, replace, try_replacing};

use super::keeper::FileKeeper;
use crate::model::Tags;
use crate::reactor::helpers::Helpers;
use crate::serf::{AfterLeave, FileCommand, Serf, SerfConfig, Snapshot, SnapshotCommand};
use crate::util::lossless;

/// How long a node waits for a slow disk before it ends.
const FINISH_TIMEOUT: Duration = Duration::from_secs(10);

/// The node's files.
pub(crate) struct Files {
    keyring: PathBuf,
    tags: PathBuf,
    /// `None` also while the thread works with it.
    snapshot: Option<SnapshotFile>,
    /// Its jobs return the snapshot's file, if they worked with it, and the result.
    disk: Helpers<(Option<SnapshotFile>, io::Result<()>)>,
}

impl Files {
    /// Keeps the files that are configured. Reads the snapshot into the configuration.
    pub(crate) fn open(
        now: Instant,
        config: &mut SerfConfig,
        after_leave: AfterLeave,
    ) -> io::Result<Self> {
        let mut snapshot = None;
        if let Some(path) = &config.snapshot_path {
            let opened = SnapshotFile::open(now, path, after_leave);
            let (file, content) = opened.map_err(|error| at(path, &error))?;
            (snapshot, config.snapshot) = (Some(file), Some(content));
        }
        Ok(Self {
            // The node changes only files that are configured.
            keyring: config.keyring_file.clone().unwrap_or_default(),
            tags: config.tags_file.clone().unwrap_or_default(),
            snapshot,
            disk: Helpers::new("disk", 1, None),
        })
    }

    /// Wakes this loop when [`carry_out`](Self::carry_out) has something to do. Call this before the first change.
    pub(super) fn set_waker(&mut self, waker: Arc<Waker>) {
        self.disk = Helpers::new("disk", 1, Some(waker));
    }

    fn start(&mut self, command: FileCommand) {
        let (path, text) = match command {
            FileCommand::Snapshot(command) => {
                if let Some(mut file) = self.snapshot.take() {
                    self.disk.start(move |thread| {
                        let result = thread.and_then(|()| file.carry_out(command));
                        (Some(file), result)
                    });
                }
                return;
            }
            FileCommand::Keyring(ring) => (self.keyring.clone(), ring.to_json()),
            FileCommand::Tags(tags) => (self.tags.clone(), to_json(&tags)),
        };
        // There may be keys in it.
        let text = Zeroizing::new(text);
        self.disk.start(move |thread| {
            let replaced = thread.and_then(|()| replace(&path, text.as_bytes(), Access::Secret));
            (None, replaced.map_err(|error| at(&path, &error)))
        });
    }

    /// Passes the result of a change to the node.
    fn finish_job(
        &mut self,
        now: Instant,
        serf: &mut Serf,
        (file, result): (Option<SnapshotFile>, io::Result<()>),
    ) {
        self.snapshot = file.or_else(|| self.snapshot.take());
        serf.file_written(now, result.map_err(|error| error.to_string()));
    }
}

impl FileKeeper<Serf> for Files {
    fn is_pending(&self, serf: &Serf) -> bool {
        serf.has_file()
    }

    fn carry_out(&mut self, now: Instant, serf: &mut Serf) -> bool {
        let mut moved = false;
        loop {
            if let Some(done) = self.disk.poll() {
                self.finish_job(now, serf, done);
            } else if let Some(command) = serf.poll_file() {
                self.start(command);
            } else {
                return moved;
            }
            moved = true;
        }
    }

    /// Gives up on a hanging disk after [`FINISH_TIMEOUT`].
    fn finish(&mut self, now: Instant, serf: &mut Serf) {
        let deadline = now + FINISH_TIMEOUT;
        serf.flush_snapshot(now);
        self.carry_out(now, serf);
        while self.disk.is_busy() {
            let Some(done) = self.disk.wait(Some(deadline)) else {
                let seconds = FINISH_TIMEOUT.as_secs();
                log::error!(
                    "agent: Disk writes did not complete within {seconds}s; saved files may be out of date"
                );
                return;
            };
            let now = Instant::now();
            self.finish_job(now, serf, done);
            self.carry_out(now, serf);
        }
    }
}

/// Most bytes of a snapshot that are read: more than one of 100,000 nodes has.
const READ_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The snapshot's file: carries out the commands of [`serf::snapshot`](crate::serf::snapshot).
///
/// It is locked, as two agents with one snapshot would each find the other's cluster after a restart. Before it appends, it
/// checks that the open file is still the one at its path, as appending to a removed file would lose data without an error.
/// After a failed write the core replaces the file.
#[derive(Debug)]
struct SnapshotFile {
    path: PathBuf,
    /// Open for appending; `None` if it can't be written.
    file: Option<File>,
}

impl SnapshotFile {
    /// Opens the file, or creates an empty one, and reads it. If it exists but can't be written now, the node does without it:
    /// the core tries again and again to replace it.
    fn open(now: Instant, path: &Path, after_leave: AfterLeave) -> io::Result<(Self, Snapshot)> {
        let (file, mut reader) = match open_locked(path) {
            Ok(file) => (Some(file.try_clone()?), Some(file)),
            Err(error) if is_refusal(&error) => {
                log::warn!(
                    "serf: Failed to write the snapshot; this node may be unable to rejoin after a restart: {}",
                    at(path, &error)
                );
                (
                    None,
                    regular_file::open(path, OpenOptions::new().read(true)).ok(),
                )
            }
            Err(error) => return Err(error),
        };
        let mut content = Vec::new();
        if let Some(reader) = &mut reader {
            reader.take(READ_BYTES_MAX).read_to_end(&mut content)?;
        }
        let path = path.to_owned();
        Ok((
            Self { path, file },
            Snapshot::new(now, &content, after_leave),
        ))
    }

    /// Carries out a command of the core.
    fn carry_out(&mut self, command: SnapshotCommand) -> io::Result<()> {
        let result = match command {
            SnapshotCommand::Append(lines) => {
                self.current().and_then(|mut file| file.write_all(&lines))
            }
            SnapshotCommand::Replace(lines) => self.replace(&lines),
            SnapshotCommand::Sync => self.current().and_then(File::sync_all),
        };
        result.map_err(|error| at(&self.path, &error))
    }

    /// The open file, if it is still the one at its path.
    fn current(&self) -> io::Result<&File> {
        let there = fs::metadata(&self.path)?;
        let file = self.file.as_ref();
        let file = file.ok_or_else(|| io::Error::other("an earlier write failed"))?;
        let open = file.metadata()?;
        if (open.dev(), open.ino()) == (there.dev(), there.ino()) {
            return Ok(file);
        }
        Err(io::Error::other("the file was replaced by another process"))
    }

    fn replace(&mut self, lines: &[u8]) -> io::Result<()> {
        if self.file.is_none() {
            // Another agent may have it by now.
            self.file = Some(open_locked(&self.path)?);
        }
        replace(&self.path, lines, Access::Secret)?;
        if self.current().is_err() {
            self.file = Some(open_locked(&self.path)?);
        }
        Ok(())
    }
}

/// Opens a snapshot for reading and appending, and locks it.
fn open_locked(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDWR | OFlags::APPEND | OFlags::CREATE;
    lock(Place::find(path)?.open(flags, Access::Secret.mode())?)
}

fn lock(file: File) -> io::Result<File> {
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => Err(io::Error::new(
            ErrorKind::AlreadyExists,
            "in use by another agent; each agent needs its own file",
        )),
        // Some network file systems have no locks.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(file),
    }
}

/// Checks that no other agent uses the snapshot at this path, if there is one.
pub(crate) fn try_locking(path: &Path) -> io::Result<()> {
    match regular_file::open(path, OpenOptions::new().read(true)) {
        Ok(file) => lock(file).map(drop),
        Err(_) => Ok(()),
    }
}

/// Whether an error says that the system does not let the agent write to a file, whose path may well be right.
pub(crate) fn is_refusal(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ReadOnlyFilesystem
            | ErrorKind::PermissionDenied
            | ErrorKind::StorageFull
            | ErrorKind::QuotaExceeded
    )
}

/// Tags in Serf's form. JSON can't represent bytes that are not text.
fn to_json(tags: &Tags) -> String {
    if tags.is_empty() {
        return "{}".to_owned();
    }
    let pairs = tags
        .iter()
        .map(|(key, value)| format!("\n  {}: {}", quoted(key), quoted(value)));
    let pairs = pairs.collect::<Vec<_>>().join(",");
    format!("{{{pairs}\n}}")
}

fn quoted(text: &str) -> String {
    let mut quoted = String::from('"');
    for char in lossless::shown(text).chars() {
        match char {
            '"' | '\\' => quoted.extend(['\\', char]),
            '\0'..' ' => quoted.push_str(&format!("\\u{:04x}", u32::from(char))),
            _ => quoted.push(char),
        }
    }
    quoted + "\""
}

#[cfg(test)]
mod tests;
