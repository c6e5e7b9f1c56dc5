//! Replaces the content of files, wherever operators keep them.
//!
//! Where it is possible, the new text is written to a file beside the old one, synced and renamed over it, so that a crash
//! leaves one of them whole. For other programs it must be the same file as before: links are followed, and the new file gets
//! the owner, mode and attributes of the old one.
//!
//! Elsewhere the file is written in place: if it is mounted on its own, as containers do, if its folder is read-only or
//! belongs to another user, if it has several names, if the agent can't give files to its owner, or if the disk has no room
//! for a second file. The file first gets the room that it needs, filled with newlines, so that a full disk leaves it as it was. Then the new text takes the place of
//! the old one, with newlines up to its end, which are cut off at last. So whenever a crash comes between these steps, the
//! file is complete: newlines do no harm to JSON, nor to a snapshot.
//!
//! The temporary file is always created under a new random name: an existing file or link, left by a crash or placed there
//! by another process, is neither opened nor followed nor removed.

use std::ffi::OsString;
use std::fs::{File, Metadata, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, fchown};
use std::path::Path;

use rand::RngExt;
use rustix::fs::{Mode, OFlags};
use zeroize::Zeroizing;

use super::place::Place;
use crate::reactor::system_random;

/// Extension of the temporary file.
const EXTENSION: &str = "new";
/// The bits of a mode that are permissions.
const PERMISSIONS: u32 = 0o7777;

/// The permissions of a file that does not exist yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Only the owner may read and write.
    Secret = 0o600,
    /// All users may read the file as far as the umask allows, and only the owner may write.
    Public = 0o644,
}

impl Access {
    /// The mode of a new file.
    pub(super) const fn mode(self) -> Mode {
        Mode::from_bits_truncate(self as _)
    }
}

/// Replaces the content of a file, or creates it. A file that already has this content is not written, which spares flash memory.
///
/// # Errors
/// The path does not lead to a regular file, or the system refuses. The file keeps its old content, unless its disk fails.
pub(crate) fn replace(path: &Path, bytes: &[u8], access: Access) -> io::Result<()> {
    let place = Place::find(path)?;
    let old = place.open_old()?;
    if old.as_ref().is_some_and(|old| has_content(old, bytes)) {
        return Ok(());
    }
    match (rename_over(&place, bytes, access, old.as_ref()), old) {
        (Err(error), Some(_)) if is_of_place(&error) => overwrite(&place, bytes),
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

/// Checks whether a file could be [replaced](replace), by creating and removing a file beside it.
pub(crate) fn try_replacing(path: &Path) -> io::Result<()> {
    let place = Place::find(path)?;
    let old = place.open_old()?;
    let tried = successor(&place, Access::Secret, old.as_ref());
    let tried = tried.and_then(|(temporary, mut file)| {
        // A full disk often has room for empty files.
        let written = file.write_all(b"\n").and_then(|()| file.sync_all());
        place.remove(&temporary).and(written)
    });
    match (tried, old) {
        (Err(error), Some(_)) if is_of_place(&error) => open_in_place(&place).map(drop),
        (tried, _) => tried,
    }
}

/// Whether an error says that a file can't be replaced by another at this place. Its content may still be.
fn is_of_place(error: &io::Error) -> bool {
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

/// Writes a new file and gives it the name of the old one.
fn rename_over(place: &Place, bytes: &[u8], access: Access, old: Option<&File>) -> io::Result<()> {
    let (temporary, mut file) = successor(place, access, old)?;
    let result = file
        .write_all(bytes)
        .and_then(|()| file.sync_all())
        .and_then(|()| match place.rename(&temporary) {
            Ok(()) => place.sync(),
            // The new file is complete, and stays until the old one is so too.
            Err(error) if old.is_some() && is_of_place(&error) => overwrite(place, bytes),
            Err(error) => Err(error),
        });
    // It is gone if it was renamed. An error can't be helped.
    let _ = place.remove(&temporary);
    result
}

/// Creates the empty file that can take the place of the old one.
fn successor(place: &Place, access: Access, old: Option<&File>) -> io::Result<(OsString, File)> {
    if let Some(old) = old
        && old.metadata()?.nlink() > 1
    {
        // Its other names would keep the old content.
        return Err(ErrorKind::TooManyLinks.into());
    }
    let (temporary, file) = create_beside(place, access)?;
    if let Some(old) = old
        && let Err(error) = resemble(&file, place, old)
    {
        // An error can't be helped.
        let _ = place.remove(&temporary);
        return Err(error);
    }
    Ok((temporary, file))
}

/// Creates a new file whose name begins with that of another.
fn create_beside(place: &Place, access: Access) -> io::Result<(OsString, File)> {
    let number: u32 = system_random().random();
    place.create_beside(&format!(".{number:08x}.{EXTENSION}"), access.mode())
}

/// Gives a new file the owner, attributes and permissions of the old one.
fn resemble(new: &File, place: &Place, old: &File) -> io::Result<()> {
    let (now, before) = (new.metadata()?, old.metadata()?);
    if now.uid() != before.uid() && !place.is_private()? {
        // Somebody may have put a file of theirs here, and would be given what is in the new one.
        return Err(ErrorKind::PermissionDenied.into());
    }
    if (now.uid(), now.gid()) != (before.uid(), before.gid()) {
        fchown(new, Some(before.uid()), Some(before.gid()))?;
    }
    #[cfg(target_os = "linux")]
    copy_attributes(new, old)?;
    new.set_permissions(Permissions::from_mode(before.mode() & PERMISSIONS))
}

/// Copies extended attributes, among them the access control list.
#[cfg(target_os = "linux")]
fn copy_attributes(new: &File, old: &File) -> io::Result<()> {
    use rustix::fs::{XattrFlags, fgetxattr, flistxattr, fsetxattr};
    /// Most bytes of all names, and of a value. A list for a hundred users fits.
    const BYTES_MAX: usize = 4096;
    let (mut names, mut value) = ([0; BYTES_MAX], [0; BYTES_MAX]);
    let length = match flistxattr(old, &mut names[..]) {
        // This file system has none.
        Err(rustix::io::Errno::NOTSUP) => 0,
        length => length?,
    };
    let names = names.get(..length).unwrap_or_default();
    for name in names.split(|byte| *byte == 0) {
        // The system itself labels new files.
        if name.is_empty() || name.starts_with(b"security.") {
            continue;
        }
        let length = fgetxattr(old, name, &mut value[..])?;
        let value = value.get(..length).unwrap_or_default();
        fsetxattr(new, name, value, XattrFlags::empty())?;
    }
    Ok(())
}

fn open_in_place(place: &Place) -> io::Result<File> {
    place.open(OFlags::RDWR, Mode::empty())
}

/// Writes a file in place.
fn overwrite(place: &Place, bytes: &[u8]) -> io::Result<()> {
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
            // The error that is returned matters more than one here.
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
    fn a_new_file_is_secret_and_an_old_one_stays_as_it_is() {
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
            assert_ne!(fs::metadata(&path).unwrap().ino(), before, "in one step");
        }
        let public = folder.path().join("address");
        replace(&public, b"127.0.0.1:7373\n", Access::Public).unwrap();
        // The umask of the test's user may remove more.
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
    fn links_are_followed_also_to_what_is_not_there_yet() {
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
    fn what_cannot_be_renamed_is_written_in_place() {
        let folder = tempfile::tempdir().unwrap();
        // The name has no room for an extension, and the other file has two names.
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
