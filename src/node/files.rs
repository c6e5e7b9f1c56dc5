//! Persistence of the keyring, tags and snapshot files on a helper thread.
//!
//! The thread runs one write at a time. Further changes are coalesced in the node, so a slow disk neither stalls the event loop
//! nor builds up a queue. Encryption keys and tags may be secret, so new files are readable only by their owner.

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

use self::place::ResolvedPath;
#[cfg(feature = "cli")]
pub(crate) use self::place::Target;
pub(crate) use self::regular_file::at;
#[cfg(feature = "cli")]
pub(crate) use self::replace::try_replacing;
pub(crate) use self::replace::{Access, replace};

use super::keeper::FileKeeper;
use crate::model::Tags;
use crate::reactor::helpers::Helpers;
use crate::serf::{AfterLeave, FileCommand, Serf, SerfConfig, Snapshot, SnapshotCommand};
use crate::util::lossless;

/// How long shutdown waits for pending writes.
const FINISH_TIMEOUT: Duration = Duration::from_secs(10);

/// The node's persistent files.
pub(crate) struct Files {
    keyring: PathBuf,
    tags: PathBuf,
    /// `None` if there is no snapshot, or while the helper thread owns the file.
    snapshot: Option<SnapshotFile>,
    /// Each job returns its result, along with the snapshot file if it took ownership of it.
    disk: Helpers<(Option<SnapshotFile>, io::Result<()>)>,
}

impl Files {
    /// Sets up the configured files and loads the snapshot into `config`.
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
            // The default paths are never used, because the node only writes files that are configured.
            keyring: config.keyring_file.clone().unwrap_or_default(),
            tags: config.tags_file.clone().unwrap_or_default(),
            snapshot,
            disk: Helpers::new("disk", 1, None),
        })
    }

    /// Sets the waker that signals when [`carry_out`](Self::carry_out) has work to do. Call this before the first write.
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
        // The contents may include encryption keys.
        let text = Zeroizing::new(text);
        self.disk.start(move |thread| {
            let replaced = thread.and_then(|()| replace(&path, text.as_bytes(), Access::Secret));
            (None, replaced.map_err(|error| at(&path, &error)))
        });
    }

    /// Reports the result of a write to the node.
    fn finish_job(
        &mut self,
        now: Instant,
        serf: &mut Serf,
        (file, result): (Option<SnapshotFile>, io::Result<()>),
    ) {
        self.snapshot = file.or_else(|| self.snapshot.take());
        serf.file_written(now, result);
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

    /// Gives up after [`FINISH_TIMEOUT`] if the disk hangs.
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

/// Maximum bytes read from a snapshot, which is enough for more than 100,000 nodes.
const READ_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The snapshot file, which executes the commands from [`serf::snapshot`](crate::serf::snapshot).
///
/// The file is locked, because two agents sharing a snapshot would each rejoin the other's cluster after a restart. Before each
/// append, the open file is checked against its path, because appending to an unlinked file would silently lose data. After a
/// failed write, the protocol core replaces the file.
#[derive(Debug)]
struct SnapshotFile {
    path: PathBuf,
    /// The file, opened for appending, or `None` if it is not writable.
    file: Option<File>,
}

impl SnapshotFile {
    /// Opens or creates the file and reads it. An unwritable file is not fatal: the node starts anyway, and the protocol core
    /// keeps trying to replace the file.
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

    /// Executes a command from the protocol core.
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

    /// Returns the open file, provided that the path still refers to it.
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
            // Take the lock first, because another agent may be using the file by now.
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
    lock(ResolvedPath::find(path)?.open(flags, Access::Secret.mode())?)
}

fn lock(file: File) -> io::Result<File> {
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => Err(io::Error::new(
            ErrorKind::AlreadyExists,
            "in use by another agent; each agent needs its own file",
        )),
        // Some network file systems do not support locks.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(file),
    }
}

/// Checks that no other agent has locked the snapshot at `path`, if the file exists.
#[cfg(feature = "cli")]
pub(crate) fn try_locking(path: &Path) -> io::Result<()> {
    match regular_file::open(path, OpenOptions::new().read(true)) {
        Ok(file) => lock(file).map(drop),
        Err(_) => Ok(()),
    }
}

/// Whether an error means that writing is not possible or not permitted, even though the path may be correct.
pub(crate) fn is_refusal(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ReadOnlyFilesystem
            | ErrorKind::PermissionDenied
            | ErrorKind::StorageFull
            | ErrorKind::QuotaExceeded
    )
}

/// Formats tags like Serf's tags file. Invalid UTF-8 is replaced, because JSON cannot represent it.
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
