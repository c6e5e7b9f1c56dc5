//! A small file system for an agent's files, into which tests can inject faults.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};

use crate::common::mounts::{make_read_only, mount_tmpfs, unmount};
use crate::common::process::new_command;
use crate::common::tempdir_in_memory;

/// Size of the disk, in KiB: enough for an agent's log and files.
const DISK_SIZE_KIB: u32 = 4096;
/// The page size of tmpfs, which is its unit of allocation.
const PAGE_BYTES: usize = 4096;

/// A condition that prevents the agent from writing its files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskFault {
    /// The disk fills up in the middle of a snapshot line.
    Full,
    /// The directory becomes read-only. The snapshot is deleted first, because the agent could keep
    /// appending to the open file.
    ReadOnly,
    /// The directory that holds the agent's files is deleted.
    DirDeleted,
    /// The agent runs out of file descriptors. The test lowers the limit itself; the disk only
    /// deletes the snapshot, so that the agent has to open a new file.
    FdExhaustion,
}

/// Storage for one agent, on which a test can start and stop one `DiskFault`.
///
/// A full or read-only disk is a dedicated tmpfs, so the test must run in a mount namespace. The
/// other faults use a plain directory.
pub(crate) struct FaultyDisk {
    root: tempfile::TempDir,
    fault: DiskFault,
}

impl FaultyDisk {
    pub(crate) fn new(fault: DiskFault) -> Self {
        let root = tempdir_in_memory();
        if matches!(fault, DiskFault::Full | DiskFault::ReadOnly) {
            mount_tmpfs(root.path(), DISK_SIZE_KIB);
        }
        let disk = Self { root, fault };
        fs::create_dir(disk.data_dir()).unwrap();
        disk
    }

    /// The root of the file system.
    pub(crate) fn root(&self) -> &Path {
        self.root.path()
    }

    /// The directory that holds the agent's files.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.root.path().join("files")
    }

    pub(crate) fn file_path(&self, name: &str) -> PathBuf {
        self.data_dir().join(name)
    }

    /// Reads a file. Returns an empty string if it does not exist.
    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.file_path(name)).unwrap_or_default()
    }

    /// The sorted names of the files in the data directory.
    pub(crate) fn file_names(&self) -> Vec<String> {
        let entries = fs::read_dir(self.data_dir()).into_iter().flatten();
        let entry_name = |entry: std::io::Result<fs::DirEntry>| {
            let file_name = entry.unwrap().file_name();
            file_name.into_string().unwrap()
        };
        let mut names: Vec<String> = entries.map(entry_name).collect();
        names.sort();
        names
    }

    /// Starts the fault, which lasts until `clear_fault`. The snapshot file must exist.
    pub(crate) fn inject_fault(&self) {
        match self.fault {
            DiskFault::Full => {
                self.pad_to_page_end("snapshot");
                self.fill_with_ballast();
            }
            DiskFault::ReadOnly => {
                fs::remove_file(self.file_path("snapshot")).unwrap();
                make_read_only(&self.data_dir());
            }
            DiskFault::DirDeleted => fs::remove_dir_all(self.data_dir()).unwrap(),
            DiskFault::FdExhaustion => fs::remove_file(self.file_path("snapshot")).unwrap(),
        }
    }

    pub(crate) fn clear_fault(&self) {
        match self.fault {
            DiskFault::Full => fs::remove_file(self.ballast_path()).unwrap(),
            DiskFault::ReadOnly => unmount(&self.data_dir()),
            DiskFault::DirDeleted => fs::create_dir(self.data_dir()).unwrap(),
            DiskFault::FdExhaustion => {}
        }
    }

    fn ballast_path(&self) -> PathBuf {
        self.root.path().join("ballast")
    }

    /// Fills all free space with a ballast file.
    fn fill_with_ballast(&self) {
        let mut ballast = File::create(self.ballast_path()).unwrap();
        while ballast.write_all(&[b'x'; PAGE_BYTES]).is_ok() {}
    }

    /// Pads a file with a comment line up to two bytes before a page boundary. On a full disk, the
    /// next line is then written only partially.
    fn pad_to_page_end(&self, name: &str) {
        let path = self.file_path(name);
        let page_used_bytes =
            usize::try_from(fs::metadata(&path).unwrap().len()).unwrap() % PAGE_BYTES;
        // Leave room for the newline and the two free bytes.
        let mut comment = vec![b'#'; PAGE_BYTES - page_used_bytes - 3];
        comment.push(b'\n');
        let mut file = OpenOptions::new().append(true).open(path).unwrap();
        file.write_all(&comment).unwrap();
    }
}

impl Drop for FaultyDisk {
    fn drop(&mut self) {
        if matches!(self.fault, DiskFault::Full | DiskFault::ReadOnly) {
            // The directory cannot be removed while mounted. If unmounting fails, the mounts
            // disappear with the process.
            let _ = new_command("umount")
                .args(["--recursive", "--lazy"])
                .arg(self.root.path())
                .status();
        }
    }
}
