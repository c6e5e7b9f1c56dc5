//! Helpers that open only regular files.
//!
//! A FIFO without a writer would block the agent, opening a device may have side effects, and neither can be replaced by a
//! regular file. The file type is therefore checked both before and after a non-blocking open. Symlinks to regular files are
//! followed, because the operator chooses these paths. See [`replace`](super::replace()) for writing.

use std::fs::{self, File, FileType, OpenOptions};
use std::io;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;
#[cfg(feature = "cli")]
use std::{io::Read, os::unix::fs::MetadataExt};

use rustix::fs::OFlags;

/// Maximum size of a file that is read whole, in bytes. Even a configuration with thousands of tags or handlers is far smaller.
#[cfg(feature = "cli")]
pub(crate) const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// The UTF-8 byte order mark. Some editors add it, but none of the formats that the agent reads allows it.
#[cfg(feature = "cli")]
const UTF8_MARK: &[u8] = b"\xef\xbb\xbf";

/// Opens a regular file with the given options.
///
/// # Errors
/// Fails if the path does not refer to a regular file or the file cannot be opened.
pub(crate) fn open(path: &Path, options: &OpenOptions) -> io::Result<File> {
    match fs::metadata(path) {
        Ok(metadata) => check(metadata.file_type())?,
        // The options may create the file.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let file = nonblocking_options(options).open(path)?;
    check(file.metadata()?.file_type())?;
    Ok(file)
}

/// Reads a regular file of at most [`FILE_BYTES_MAX`].
///
/// # Errors
/// Fails if the path does not refer to a regular file, or if the file is too large or cannot be read.
#[cfg(feature = "cli")]
pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    read_all(open(path, OpenOptions::new().read(true))?)
}

/// Reads a file of at most [`FILE_BYTES_MAX`], stripping a leading byte order mark.
#[cfg(feature = "cli")]
pub(crate) fn read_all(file: File) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 <= FILE_BYTES_MAX {
        if bytes.starts_with(UTF8_MARK) {
            bytes.drain(..UTF8_MARK.len());
        }
        return Ok(bytes);
    }
    let text = format!("the file is larger than {FILE_BYTES_MAX} bytes");
    Err(io::Error::new(io::ErrorKind::FileTooLarge, text))
}

/// Reads a regular text file of at most [`FILE_BYTES_MAX`].
///
/// # Errors
/// Fails like [`read`], or if the file is not valid UTF-8.
#[cfg(feature = "cli")]
pub(crate) fn read_to_string(path: &Path) -> io::Result<String> {
    String::from_utf8(read(path)?)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.utf8_error()))
}

/// Returns a warning, including a command that fixes the problem, if the mode bits make a file with secrets world-readable.
#[cfg(feature = "cli")]
pub(crate) fn warning_if_public(path: &Path) -> Option<String> {
    let place = path.canonicalize().ok()?;
    let allows = |path: &Path, bits: u32| {
        fs::metadata(path).is_ok_and(|metadata| metadata.mode() & bits == bits)
    };
    let mut folders = place.ancestors().skip(1);
    let is_public = allows(&place, 0o004) && folders.all(|folder| allows(folder, 0o001));
    is_public.then(|| {
        let (shown, word) = (path.display(), shell_word(path));
        format!("{shown} contains secrets and is world-readable; run: chmod o-r {word}")
    })
}

/// Quotes a path for use as a shell argument.
#[cfg(feature = "cli")]
pub(crate) fn shell_word(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = |char: char| char.is_alphanumeric() || "/._-+".contains(char);
    if text.chars().all(is_plain) {
        text
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Returns a copy of `options` with which opening never blocks.
pub(crate) fn nonblocking_options(options: &OpenOptions) -> OpenOptions {
    let mut options = options.clone();
    let flags = OFlags::NONBLOCK | OFlags::NOCTTY;
    options.custom_flags(flags.bits().cast_signed());
    options
}

/// Rejects anything other than a regular file.
pub(super) fn check(kind: FileType) -> io::Result<()> {
    let what = if kind.is_file() {
        return Ok(());
    } else if kind.is_dir() {
        "a directory"
    } else if kind.is_fifo() {
        "a pipe (FIFO)"
    } else if kind.is_socket() {
        "a socket"
    } else {
        "a device"
    };
    let text = format!("it is {what}, not a regular file");
    Err(io::Error::new(io::ErrorKind::InvalidInput, text))
}

/// Adds the path to an error.
pub(crate) fn at(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::os::unix::net::UnixListener;
    use std::process::Command;

    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;

    fn refusal(path: &Path) -> String {
        let appending = open(
            path,
            OpenOptions::new().read(true).append(true).create(true),
        );
        let text = read(path).unwrap_err().to_string();
        assert_eq!(appending.unwrap_err().to_string(), text);
        text
    }

    #[test]
    fn suggested_chmod_command_quotes_file_name() {
        let folder = tempfile::tempdir().unwrap();
        fs::set_permissions(folder.path(), Permissions::from_mode(0o755)).unwrap();
        for name in ["keys.json", "my keys", "it's;echo"] {
            let path = folder.path().join(name);
            fs::write(&path, "").unwrap();
            fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
            // There is nothing to test if the temporary directory is private.
            let Some(warning) = warning_if_public(&path) else {
                return;
            };
            let (_, command) = warning.split_once("; run: ").unwrap();
            let shell = Command::new("sh").args(["-c", command]).status();
            assert!(shell.unwrap().success(), "{command}");
            assert_eq!(warning_if_public(&path), None);
        }
    }

    #[test]
    fn reads_regular_files_directly_and_through_symlinks() {
        let folder = tempfile::tempdir().unwrap();
        let (path, link) = (folder.path().join("file"), folder.path().join("link"));
        fs::write(&path, "text").unwrap();
        symlink(&path, &link).unwrap();
        assert_eq!(read(&path).unwrap(), b"text");
        assert_eq!(read_to_string(&link).unwrap(), "text");
        fs::write(&path, "\u{feff}text").unwrap();
        assert_eq!(read_to_string(&link).unwrap(), "text");
        fs::write(&path, b"\xff").unwrap();
        let error = read_to_string(&path).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        fs::write(&path, vec![b' '; FILE_BYTES_MAX as usize + 1]).unwrap();
        let error = read(&path).unwrap_err().to_string();
        assert_eq!(error, "the file is larger than 4194304 bytes");
        let missing = read(&folder.path().join("missing")).unwrap_err();
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn only_regular_files_are_opened() {
        let folder = tempfile::tempdir().unwrap();
        let expected = |what: &str| format!("it is {what}, not a regular file");
        assert_eq!(refusal(folder.path()), expected("a directory"));
        assert_eq!(refusal(Path::new("/dev/null")), expected("a device"));
        let pipe = folder.path().join("pipe");
        mknodat(CWD, &pipe, FileType::Fifo, Mode::from_raw_mode(0o600), 0).unwrap();
        assert_eq!(refusal(&pipe), expected("a pipe (FIFO)"));
        let socket = folder.path().join("socket");
        let _listener = UnixListener::bind(&socket).unwrap();
        assert_eq!(refusal(&socket), expected("a socket"));
    }
}
