//! Where a file is: its folder, which stays open, and its name there.
//!
//! Other users may change links and files on the way while the agent works. So links are followed here, one by one, and all work
//! is done relative to the open folder, which nobody can exchange. Somebody else's link or file counts only as far as its owner
//! could have written to the file without the agent:
//!
//! | what is there | condition |
//! |---|---|
//! | a link of root or of the agent's user | none |
//! | a link of another user | the file that it leads to is theirs too, and not everybody may write to the link's folder |
//! | a file of another user | not everybody may write to its folder |
//! | a file with several names | nobody but root, the agent's user and the file's owner may write to its folder |

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, openat, readlinkat, renameat, unlinkat};
use rustix::io::Errno;

use super::regular_file;

/// Most links that lead to a file, as for the system.
const LINKS_MAX: usize = 40;
/// Opens something only to look at it: neither its content nor the right to read it is needed.
#[cfg(target_os = "linux")]
const LOOK: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);
#[cfg(not(target_os = "linux"))]
const LOOK: OFlags = OFlags::NONBLOCK
    .union(OFlags::NOCTTY)
    .union(OFlags::CLOEXEC);
/// The bits of a mode that let others than the owner write, and those that let everybody.
const OTHERS_WRITE: u32 = 0o022;
const ALL_WRITE: u32 = 0o002;

/// A file's folder, and its name there. There may be no file yet.
#[derive(Debug)]
pub(super) struct Place {
    folder: File,
    name: OsString,
    /// Whose links led here, if they are neither root's nor those of the agent's user.
    guide: Option<u32>,
}

/// What a path leads to. Spellings, links and names of one file are equal, also if there is no such file yet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// The numbers of its device and its own.
    File(u64, u64),
    /// The numbers of its folder, and its name there.
    Missing(u64, u64, OsString),
}

impl Target {
    /// Finds what a path leads to, without opening it.
    ///
    /// # Errors
    /// There is no such folder, or the system refuses.
    pub(crate) fn of(path: &Path) -> io::Result<Self> {
        match fs::metadata(path) {
            Ok(file) => Ok(Self::File(file.dev(), file.ino())),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let place = Place::find(path)?;
                let folder = place.folder.metadata()?;
                Ok(Self::Missing(folder.dev(), folder.ino(), place.name))
            }
            Err(error) => Err(error),
        }
    }

    /// The regular file that is open as this stream, if it is one.
    pub(crate) fn of_stream(stream: impl AsFd) -> Option<Self> {
        let stream = stream.as_fd().try_clone_to_owned().ok()?;
        let file = File::from(stream).metadata().ok()?;
        file.is_file().then(|| Self::File(file.dev(), file.ino()))
    }
}

/// Whether this user could do everything that the agent does.
fn is_trusted(user: u32) -> bool {
    user == 0 || user == rustix::process::geteuid().as_raw()
}

fn refused(text: &str) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, text)
}

impl Place {
    /// Finds the place to which a path leads.
    ///
    /// # Errors
    /// There is no such folder, somebody else's link leads there, or the system refuses.
    pub(super) fn find(path: &Path) -> io::Result<Self> {
        let mut folder = open_folder(CWD, Path::new("."))?;
        let mut guide = None;
        let mut links = 0;
        // The next step is the last one here.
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
                folder = open_folder(&folder, Path::new(&step))?;
            }
        }
        let text = "it is a directory, not a regular file";
        Err(io::Error::new(ErrorKind::InvalidInput, text))
    }

    /// Opens the regular file here for reading, if there is one.
    pub(super) fn open_old(&self) -> io::Result<Option<File>> {
        match self.open(OFlags::RDONLY, Mode::empty()) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            file => file.map(Some),
        }
    }

    /// Opens the regular file here, and creates it if the flags say so.
    ///
    /// # Errors
    /// It is no regular file, it does not belong here, or the system refuses.
    pub(super) fn open(&self, flags: OFlags, mode: Mode) -> io::Result<File> {
        match self.open_at(LOOK, Mode::empty()) {
            // Opening a device may have side effects.
            Ok(file) => self.check(&file)?,
            Err(Errno::NOENT) => self.check_owner(self.folder.metadata()?.uid())?,
            Err(error) => return Err(error.into()),
        }
        let flags = flags | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let file = self.open_at(flags, mode)?;
        // Another one may be here now.
        self.check(&file)?;
        Ok(file)
    }

    fn open_at(&self, flags: OFlags, mode: Mode) -> rustix::io::Result<File> {
        openat(&self.folder, &self.name, flags | OFlags::NOFOLLOW, mode).map(File::from)
    }

    /// Checks that a file that was open here is a regular one, and that the agent may write to it.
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

    /// Whether only root and the agent's user can exchange the file here for another one.
    pub(super) fn is_private(&self) -> io::Result<bool> {
        let folder = self.folder.metadata()?;
        Ok(is_trusted(folder.uid()) && folder.mode() & OTHERS_WRITE == 0)
    }

    /// Creates a file beside this one. Its name begins with the same words.
    pub(super) fn create_beside(&self, end: &str, mode: Mode) -> io::Result<(OsString, File)> {
        let mut name = self.name.clone();
        name.push(end);
        // This neither opens an existing file nor follows a link.
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = openat(&self.folder, &name, flags, mode)?;
        Ok((name, file.into()))
    }

    /// Gives a file beside this one its name.
    pub(super) fn rename(&self, from: &OsStr) -> io::Result<()> {
        Ok(renameat(&self.folder, from, &self.folder, &self.name)?)
    }

    /// Removes a file beside this one.
    pub(super) fn remove(&self, name: &OsStr) -> io::Result<()> {
        Ok(unlinkat(&self.folder, name, AtFlags::empty())?)
    }

    /// Syncs the folder, so that a new name survives a crash.
    pub(super) fn sync(&self) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        match openat(&self.folder, ".", flags, Mode::empty()) {
            // One may create files in a folder that one may not list.
            Err(Errno::ACCESS) => Ok(()),
            folder => File::from(folder?).sync_all(),
        }
    }
}

/// The steps of a path, the last one first. An absolute path begins with the root.
fn steps(path: &Path) -> Vec<OsString> {
    let steps = path.components().rev();
    let steps = steps.filter(|step| *step != Component::CurDir);
    steps.map(|step| step.as_os_str().to_owned()).collect()
}

fn open_folder(at: impl AsFd, path: &Path) -> io::Result<File> {
    let flags = LOOK | OFlags::DIRECTORY | OFlags::NOFOLLOW;
    Ok(File::from(openat(at, path, flags, Mode::empty())?))
}

/// Where a link leads, and its owner; `None` if this is no link.
fn read_link(folder: &File, name: &OsStr) -> io::Result<Option<(PathBuf, u32)>> {
    #[cfg(target_os = "linux")]
    let link: OwnedFd = match openat(folder, name, LOOK | OFlags::NOFOLLOW, Mode::empty()) {
        // There may be no file yet.
        Err(Errno::NOENT) => return Ok(None),
        link => link?,
    };
    #[cfg(target_os = "linux")]
    let (link, name) = (File::from(link), OsStr::new(""));
    #[cfg(target_os = "linux")]
    let owner = link.metadata()?.uid();
    // Elsewhere a link can't be opened, so its owner and its target are those of two moments.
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
        // On Linux, one that was opened and is no link is reported as missing.
        Err(Errno::INVAL | Errno::NOENT) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
