//! Crash-safe file replacement that preserves the file's links, owner and mode.
//!
//! Where possible, the new contents are written to a temporary sibling file, synced, and renamed over the original, so a crash
//! leaves either the old or the new version intact. The result must look like the same file to other applications: symlinks are
//! followed, and the new file inherits the original's owner, mode and extended attributes.
//!
//! The file is overwritten in place instead if:
//!
//! - it is a mount point, as is common in containers;
//! - its directory is read-only or belongs to another user;
//! - it has several hard links;
//! - the agent cannot transfer the new file to the original's owner; or
//! - the disk has no space for a second file.
//!
//! An in-place write first pads the file with newlines to the required size, so that a full disk leaves the contents unchanged.
//! It then writes the new contents, padded with newlines to the old length, and finally truncates the padding. A crash between
//! any two steps leaves a valid file, because trailing newlines are harmless in both JSON and snapshots.
//!
//! The temporary file always has a fresh random name. An existing file or link, whether left by a crash or planted by another
//! process, is never opened, followed or removed.

use std::ffi::OsString;
use std::fs::{File, Metadata, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, fchown};
use std::path::Path;

use rand::RngExt;
use rustix::fs::{Mode, OFlags};
use zeroize::Zeroizing;

use super::place::ResolvedPath;
use crate::reactor::system_random;

/// Extension of the temporary file.
const EXTENSION: &str = "new";
/// Mask for the permission bits of a mode.
const PERMISSIONS: u32 = 0o7777;

/// The permissions for a newly created file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Only the owner may read and write.
    Secret = 0o600,
    /// Readable by all users, subject to the umask, and writable only by the owner.
    #[cfg(feature = "cli")]
    Public = 0o644,
}

impl Access {
    /// The mode of a new file.
    pub(super) const fn mode(self) -> Mode {
        Mode::from_bits_truncate(self as _)
    }
}

/// Replaces a file's contents, creating the file if necessary. To reduce flash wear, nothing is written if the contents are
/// unchanged.
///
/// # Errors
/// Fails if the path does not refer to a regular file or a system call fails. The file then keeps its old contents, barring a
/// disk failure.
pub(crate) fn replace(path: &Path, bytes: &[u8], access: Access) -> io::Result<()> {
    let place = ResolvedPath::find(path)?;
    let old = place.open_old()?;
    if old.as_ref().is_some_and(|old| has_content(old, bytes)) {
        return Ok(());
    }
    match (rename_over(&place, bytes, access, old.as_ref()), old) {
        (Err(error), Some(_)) if requires_in_place_write(&error) => overwrite(&place, bytes),
        (result, _) => result,
    }
}

/// Whether a file is readable and contains exactly `bytes`.
fn has_content(file: &File, bytes: &[u8]) -> bool {
    let is_same_size = |metadata: Metadata| metadata.len() == bytes.len() as u64;
    if !file.metadata().is_ok_and(is_same_size) {
        return false;
    }
    // The file may be a keyring.
    let mut content = Zeroizing::new(vec![0; bytes.len()]);
    file.read_exact_at(&mut content, 0).is_ok() && *content == bytes
}

/// Checks whether a file could be [replaced](replace), by creating and removing a temporary sibling.
#[cfg(feature = "cli")]
pub(crate) fn try_replacing(path: &Path) -> io::Result<()> {
    let place = ResolvedPath::find(path)?;
    let old = place.open_old()?;
    let tried = successor(&place, Access::Secret, old.as_ref());
    let tried = tried.and_then(|(temporary, mut file)| {
        // Write a byte, because a full disk can often still hold empty files.
        let written = file.write_all(b"\n").and_then(|()| file.sync_all());
        place.remove(&temporary).and(written)
    });
    match (tried, old) {
        (Err(error), Some(_)) if requires_in_place_write(&error) => open_in_place(&place).map(drop),
        (tried, _) => tried,
    }
}

/// Whether an error rules out replacement by rename, while an in-place write may still succeed.
fn requires_in_place_write(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::PermissionDenied
            | ErrorKind::ReadOnlyFilesystem
            | ErrorKind::ResourceBusy
            | ErrorKind::InvalidFilename
            | ErrorKind::TooManyLinks
            | ErrorKind::Unsupported
            | ErrorKind::StorageFull
            | ErrorKind::QuotaExceeded
    )
}

/// Writes a temporary file and renames it over the original.
fn rename_over(
    place: &ResolvedPath,
    bytes: &[u8],
    access: Access,
    old: Option<&File>,
) -> io::Result<()> {
    let (temporary, mut file) = successor(place, access, old)?;
    let result = file
        .write_all(bytes)
        .and_then(|()| file.sync_all())
        .and_then(|()| match place.rename(&temporary) {
            Ok(()) => place.sync(),
            // Keep the complete temporary file as a backup until the in-place write has finished.
            Err(error) if old.is_some() && requires_in_place_write(&error) => {
                overwrite(place, bytes)
            }
            Err(error) => Err(error),
        });
    // Best-effort cleanup. The temporary file no longer exists if the rename succeeded.
    let _ = place.remove(&temporary);
    result
}

/// Creates the empty temporary file that will replace the original.
fn successor(
    place: &ResolvedPath,
    access: Access,
    old: Option<&File>,
) -> io::Result<(OsString, File)> {
    if let Some(old) = old
        && old.metadata()?.nlink() > 1
    {
        // After a rename, the other hard links would keep the old contents.
        return Err(ErrorKind::TooManyLinks.into());
    }
    let (temporary, file) = create_beside(place, access)?;
    if let Some(old) = old
        && let Err(error) = resemble(&file, place, old)
    {
        // Best-effort cleanup.
        let _ = place.remove(&temporary);
        return Err(error);
    }
    Ok((temporary, file))
}

/// Creates a sibling file with a random suffix.
fn create_beside(place: &ResolvedPath, access: Access) -> io::Result<(OsString, File)> {
    let number: u32 = system_random().random();
    place.create_beside(&format!(".{number:08x}.{EXTENSION}"), access.mode())
}

/// Copies the owner, extended attributes and permissions of the original to the new file.
fn resemble(new: &File, place: &ResolvedPath, old: &File) -> io::Result<()> {
    let (now, before) = (new.metadata()?, old.metadata()?);
    if now.uid() != before.uid() && !place.is_private()? {
        // Another user may have planted the original, and would gain access to the new contents.
        return Err(ErrorKind::PermissionDenied.into());
    }
    if (now.uid(), now.gid()) != (before.uid(), before.gid()) {
        fchown(new, Some(before.uid()), Some(before.gid()))?;
    }
    #[cfg(target_os = "linux")]
    copy_attributes(new, old)?;
    new.set_permissions(Permissions::from_mode(before.mode() & PERMISSIONS))
}

/// Copies extended attributes, including the access control list.
#[cfg(target_os = "linux")]
fn copy_attributes(new: &File, old: &File) -> io::Result<()> {
    use rustix::fs::{XattrFlags, fgetxattr, flistxattr, fsetxattr};
    /// Size limit for the list of names and for each value. This fits an access control list for 100 users.
    const BYTES_MAX: usize = 4096;
    let (mut names, mut value) = ([0; BYTES_MAX], [0; BYTES_MAX]);
    let length = match flistxattr(old, &mut names[..]) {
        // The file system does not support extended attributes.
        Err(rustix::io::Errno::NOTSUP) => 0,
        length => length?,
    };
    let names = names.get(..length).unwrap_or_default();
    for name in names.split(|byte| *byte == 0) {
        // The system assigns security labels to new files itself.
        if name.is_empty() || name.starts_with(b"security.") {
            continue;
        }
        let length = fgetxattr(old, name, &mut value[..])?;
        let value = value.get(..length).unwrap_or_default();
        fsetxattr(new, name, value, XattrFlags::empty())?;
    }
    Ok(())
}

fn open_in_place(place: &ResolvedPath) -> io::Result<File> {
    place.open(OFlags::RDWR, Mode::empty())
}

/// Overwrites a file in place.
fn overwrite(place: &ResolvedPath, bytes: &[u8]) -> io::Result<()> {
    let mut file = open_in_place(place)?;
    let mut old = Vec::new();
    file.read_to_end(&mut old)?;
    let missing = vec![b'\n'; bytes.len().saturating_sub(old.len())];
    let rest = vec![b'\n'; old.len().saturating_sub(bytes.len())];
    let written = file
        .write_all_at(&missing, old.len() as u64)
        .and_then(|()| file.sync_all())
        .and_then(|()| file.write_all_at(&[bytes, &rest].concat(), 0))
        .and_then(|()| file.sync_all());
    let length = match written {
        Ok(()) => bytes.len(),
        Err(_) => {
            // Best-effort rollback. The original error is the one to report.
            let _ = file.write_all_at(&old, 0);
            old.len()
        }
    };
    let cut = file.set_len(length as u64).and_then(|()| file.sync_all());
    written.and(cut)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & PERMISSIONS
    }

    fn names(folder: &Path) -> usize {
        fs::read_dir(folder).unwrap().count()
    }

    #[test]
    fn new_file_is_private_and_existing_mode_is_kept() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("keyring.json");
        replace(&path, b"old", Access::Secret).unwrap();
        assert_eq!((mode(&path), names(folder.path())), (0o600, 1));
        for permissions in [0o640, 0o666, 0o444] {
            fs::set_permissions(&path, Permissions::from_mode(permissions)).unwrap();
            let before = fs::metadata(&path).unwrap().ino();
            let content = permissions.to_string().into_bytes();
            replace(&path, &content, Access::Secret).unwrap();
            assert_eq!(fs::read(&path).unwrap(), content);
            assert_eq!((mode(&path), names(folder.path())), (permissions, 1));
            assert_ne!(
                fs::metadata(&path).unwrap().ino(),
                before,
                "replaced by rename"
            );
        }
        let public = folder.path().join("address");
        replace(&public, b"127.0.0.1:7373\n", Access::Public).unwrap();
        // The umask may clear additional bits.
        assert_eq!(mode(&public) & !0o644, 0);
    }

    #[test]
    fn unchanged_content_is_not_written() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("tags");
        let [first, same, changed] = [b"a", b"a", b"b"].map(|content| {
            replace(&path, content, Access::Secret).unwrap();
            path.metadata().unwrap().ino()
        });
        assert_eq!(first, same);
        assert_ne!(same, changed);
    }

    #[test]
    fn symlinks_are_followed_even_if_dangling() {
        let folder = tempfile::tempdir().unwrap();
        let volume = folder.path().join("volume");
        fs::create_dir(&volume).unwrap();
        let (link, second) = (folder.path().join("tags"), folder.path().join("second"));
        symlink("volume/tags", &link).unwrap();
        symlink(&link, &second).unwrap();
        for (path, text) in [(&link, "one"), (&second, "two")] {
            replace(path, text.as_bytes(), Access::Secret).unwrap();
            assert_eq!(fs::read_to_string(volume.join("tags")).unwrap(), text);
            assert!(fs::symlink_metadata(path).unwrap().is_symlink());
        }
        assert_eq!((names(&volume), names(folder.path())), (1, 3));
        let circle = folder.path().join("circle");
        symlink(&circle, &circle).unwrap();
        assert!(replace(&circle, b"", Access::Secret).is_err());
    }

    #[test]
    fn falls_back_to_in_place_write() {
        let folder = tempfile::tempdir().unwrap();
        // The first name is too long to take a suffix, and the other file has two hard links.
        let long = folder.path().join("x".repeat(255));
        let (one, two) = (folder.path().join("one"), folder.path().join("two"));
        fs::write(&one, "old").unwrap();
        fs::write(&long, "old").unwrap();
        fs::hard_link(&one, &two).unwrap();
        for text in ["longer than before", "short", "", "again"] {
            replace(&long, text.as_bytes(), Access::Secret).unwrap();
            assert_eq!(fs::read_to_string(&long).unwrap(), text);
            replace(&one, text.as_bytes(), Access::Secret).unwrap();
            assert_eq!(fs::read_to_string(&two).unwrap(), text);
        }
        assert_eq!(names(folder.path()), 3);
    }

    #[test]
    fn a_failure_leaves_the_old_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("folder");
        fs::create_dir(&path).unwrap();
        let error = replace(&path, b"new", Access::Secret).unwrap_err();
        assert_eq!(error.to_string(), "it is a directory, not a regular file");
        assert_eq!(names(folder.path()), 1);
        assert!(replace(&path.join("x".repeat(255)), b"new", Access::Secret).is_err());
        assert!(replace(Path::new("/dev/full"), b"new", Access::Secret).is_err());
    }

    #[test]
    fn other_files_and_links_are_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("keyring.json");
        let (leftover, link) = (
            folder.path().join("keyring.json.new"),
            folder.path().join("keyring.json.compact"),
        );
        fs::write(&leftover, "leftover").unwrap();
        let elsewhere = folder.path().join("elsewhere");
        fs::write(&elsewhere, "elsewhere").unwrap();
        symlink(&elsewhere, &link).unwrap();
        replace(&path, b"secret", Access::Secret).unwrap();
        assert_eq!(fs::read(&leftover).unwrap(), b"leftover");
        assert_eq!(fs::read(&elsewhere).unwrap(), b"elsewhere");
        assert_eq!(names(folder.path()), 4);
    }
}
