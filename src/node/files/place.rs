//! Race-free path resolution that guards against symlink and hard link attacks.
//!
//! Other users may replace links and files along a path while the agent is running. This module therefore resolves symlinks
//! itself, one component at a time, and performs every operation relative to an open directory handle, which cannot be swapped.
//! Another user's link or file is accepted only if that user could have written to the file without the agent's help:
//!
//! | Path contains | Accepted if |
//! |---|---|
//! | a symlink owned by root or the agent's user | always |
//! | a symlink owned by another user | that user also owns the target, and the link's directory is not world-writable |
//! | a file owned by another user | its directory is not world-writable |
//! | a file with several hard links | only root, the agent's user or the file's owner can write to its directory |

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, openat, readlinkat, renameat, unlinkat};
use rustix::io::Errno;

use super::regular_file;

/// Maximum number of symlinks to follow, matching the kernel's limit.
const LINKS_MAX: usize = 40;
/// Flags for opening a file only to inspect its metadata. On Linux, this requires no read permission.
#[cfg(target_os = "linux")]
const LOOK: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);
#[cfg(not(target_os = "linux"))]
const LOOK: OFlags = OFlags::NONBLOCK
    .union(OFlags::NOCTTY)
    .union(OFlags::CLOEXEC);
/// Mode bits that grant write access to the group or to others, and the bit for others alone.
const OTHERS_WRITE: u32 = 0o022;
const ALL_WRITE: u32 = 0o002;

/// A resolved location: an open directory and a file name within it. The file may not exist yet.
#[derive(Debug)]
pub(super) struct ResolvedPath {
    folder: File,
    name: OsString,
    /// The owner of the symlinks that were followed, if that is neither root nor the agent's user.
    guide: Option<u32>,
}

/// The identity of the file that a path refers to. All paths and links to the same file compare equal, even if the file does not
/// exist yet.
#[derive(Debug, PartialEq, Eq)]
#[cfg(feature = "cli")]
pub(crate) enum Target {
    /// The file's device and inode numbers.
    File(u64, u64),
    /// The directory's device and inode numbers, and the name of the missing file.
    Missing(u64, u64, OsString),
}

#[cfg(feature = "cli")]
impl Target {
    /// Identifies the file at `path` without opening it.
    ///
    /// # Errors
    /// Fails if the directory does not exist or a system call fails.
    pub(crate) fn of(path: &Path) -> io::Result<Self> {
        match path.metadata() {
            Ok(file) => Ok(Self::File(file.dev(), file.ino())),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let place = ResolvedPath::find(path)?;
                let folder = place.folder.metadata()?;
                Ok(Self::Missing(folder.dev(), folder.ino(), place.name))
            }
            Err(error) => Err(error),
        }
    }

    /// Identifies the file behind an open stream, or returns `None` if it is not a regular file.
    pub(crate) fn of_stream(stream: impl AsFd) -> Option<Self> {
        let stream = stream.as_fd().try_clone_to_owned().ok()?;
        let file = File::from(stream).metadata().ok()?;
        file.is_file().then(|| Self::File(file.dev(), file.ino()))
    }
}

/// Whether `user` already has all of the agent's privileges.
fn is_trusted(user: u32) -> bool {
    user == 0 || user == rustix::process::geteuid().as_raw()
}

fn refused(text: &str) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, text)
}

impl ResolvedPath {
    /// Resolves `path`, following symlinks.
    ///
    /// # Errors
    /// Fails if the directory does not exist, the path contains an untrusted symlink, or a system call fails.
    pub(super) fn find(path: &Path) -> io::Result<Self> {
        let mut folder = open_directory(CWD, Path::new("."))?;
        let mut guide = None;
        let mut links = 0;
        // A stack, with the next component on top.
        let mut steps = steps(path);
        while let Some(step) = steps.pop() {
            if let Some((target, owner)) = read_link(&folder, &step)? {
                links += 1;
                if links > LINKS_MAX {
                    return Err(io::Error::other("too many levels of symbolic links"));
                }
                if !is_trusted(owner) {
                    let is_open = folder.metadata()?.mode() & ALL_WRITE != 0;
                    if is_open || guide.replace(owner).is_some_and(|other| other != owner) {
                        return Err(refused(
                            "the path contains a symbolic link owned by another user",
                        ));
                    }
                }
                steps.extend(self::steps(&target));
            } else if steps.is_empty() && step != ".." {
                return Ok(Self {
                    folder,
                    name: step,
                    guide,
                });
            } else {
                folder = open_directory(&folder, Path::new(&step))?;
            }
        }
        let text = "it is a directory, not a regular file";
        Err(io::Error::new(ErrorKind::InvalidInput, text))
    }

    /// Opens the existing regular file for reading, or returns `None` if there is none.
    pub(super) fn open_old(&self) -> io::Result<Option<File>> {
        match self.open(OFlags::RDONLY, Mode::empty()) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            file => file.map(Some),
        }
    }

    /// Opens the regular file, creating it if `flags` request that.
    ///
    /// # Errors
    /// Fails if the file is not a regular file, does not pass the ownership checks, or cannot be opened.
    pub(super) fn open(&self, flags: OFlags, mode: Mode) -> io::Result<File> {
        match self.open_at(LOOK, Mode::empty()) {
            // Opening a device may have side effects.
            Ok(file) => self.check(&file)?,
            Err(Errno::NOENT) => self.check_owner(self.folder.metadata()?.uid())?,
            Err(error) => return Err(error.into()),
        }
        let flags = flags | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let file = self.open_at(flags, mode)?;
        // Check again, because the file may have been swapped in the meantime.
        self.check(&file)?;
        Ok(file)
    }

    fn open_at(&self, flags: OFlags, mode: Mode) -> rustix::io::Result<File> {
        openat(&self.folder, &self.name, flags | OFlags::NOFOLLOW, mode).map(File::from)
    }

    /// Checks that an opened file is a regular file and is safe for the agent to write to.
    fn check(&self, file: &File) -> io::Result<()> {
        let found = file.metadata()?;
        regular_file::check(found.file_type())?;
        self.check_owner(found.uid())?;
        let folder = self.folder.metadata()?;
        if folder.mode() & ALL_WRITE != 0 && !is_trusted(found.uid()) {
            return Err(refused(
                "the file is owned by another user and its directory is world-writable",
            ));
        }
        let is_private = is_trusted(folder.uid()) || folder.uid() == found.uid();
        if found.nlink() > 1 && !(is_private && folder.mode() & OTHERS_WRITE == 0) {
            return Err(refused(
                "the file has multiple hard links and its directory is writable by other users",
            ));
        }
        Ok(())
    }

    fn check_owner(&self, owner: u32) -> io::Result<()> {
        match self.guide {
            Some(guide) if guide != owner => Err(refused(
                "the path contains a symbolic link owned by another user",
            )),
            _ => Ok(()),
        }
    }

    /// Whether only root and the agent's user can replace the file.
    pub(super) fn is_private(&self) -> io::Result<bool> {
        let folder = self.folder.metadata()?;
        Ok(is_trusted(folder.uid()) && folder.mode() & OTHERS_WRITE == 0)
    }

    /// Creates a sibling file whose name is this file's name followed by `end`.
    pub(super) fn create_beside(&self, end: &str, mode: Mode) -> io::Result<(OsString, File)> {
        let mut name = self.name.clone();
        name.push(end);
        // `EXCL` neither opens an existing file nor follows a symlink.
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = openat(&self.folder, &name, flags, mode)?;
        Ok((name, file.into()))
    }

    /// Renames the sibling file `from` over this file.
    pub(super) fn rename(&self, from: &OsStr) -> io::Result<()> {
        Ok(renameat(&self.folder, from, &self.folder, &self.name)?)
    }

    /// Removes a sibling file.
    pub(super) fn remove(&self, name: &OsStr) -> io::Result<()> {
        Ok(unlinkat(&self.folder, name, AtFlags::empty())?)
    }

    /// Syncs the directory, so that a rename survives a crash.
    pub(super) fn sync(&self) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        match openat(&self.folder, ".", flags, Mode::empty()) {
            // A directory can be writable without being readable.
            Err(Errno::ACCESS) => Ok(()),
            folder => File::from(folder?).sync_all(),
        }
    }
}

/// Returns the components of a path in reverse order. For an absolute path, they include the root.
fn steps(path: &Path) -> Vec<OsString> {
    let steps = path.components().rev();
    let steps = steps.filter(|step| *step != Component::CurDir);
    steps.map(|step| step.as_os_str().to_owned()).collect()
}

fn open_directory(at: impl AsFd, path: &Path) -> io::Result<File> {
    let flags = LOOK | OFlags::DIRECTORY | OFlags::NOFOLLOW;
    Ok(File::from(openat(at, path, flags, Mode::empty())?))
}

/// Returns a symlink's target and owner, or `None` if `name` is not a symlink.
fn read_link(folder: &File, name: &OsStr) -> io::Result<Option<(PathBuf, u32)>> {
    #[cfg(target_os = "linux")]
    let link: OwnedFd = match openat(folder, name, LOOK | OFlags::NOFOLLOW, Mode::empty()) {
        // The file may not exist yet.
        Err(Errno::NOENT) => return Ok(None),
        link => link?,
    };
    #[cfg(target_os = "linux")]
    let (link, name) = (File::from(link), OsStr::new(""));
    #[cfg(target_os = "linux")]
    let owner = link.metadata()?.uid();
    // Other systems cannot open a symlink itself, so its owner and target are not read atomically.
    #[cfg(not(target_os = "linux"))]
    let (link, owner) = match rustix::fs::statat(folder, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => return Ok(None),
        found => (folder, found?.st_uid),
    };
    match readlinkat(link, name, Vec::new()) {
        Ok(target) => {
            let target = OsString::from_vec(target.into_bytes());
            Ok(Some((target.into(), owner)))
        }
        // On Linux, `readlinkat` with an empty path returns `ENOENT` if the file is not a symlink.
        Err(Errno::INVAL | Errno::NOENT) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
