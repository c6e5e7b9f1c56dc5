//! Helpers that open only regular files.
//!
//! A FIFO without a writer would block the agent, opening a device may have side effects, and
//! neither can be replaced by a regular file. The file type is therefore checked both before and
//! after a non-blocking open. Symlinks to regular files are followed, because the operator chooses
//! these paths. State files need further checks, and are opened by `open_state_file` instead.

use std::fs::{self, File, FileType};
use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
#[cfg(any(feature = "cli", test))]
use std::{fs::OpenOptions, os::unix::fs::OpenOptionsExt};

#[cfg(any(feature = "cli", test))]
use rustix::fs::OFlags;

/// Maximum size of a file that is read whole, in bytes. Even a configuration with thousands of tags
/// or handlers is far smaller.
pub(crate) const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Memory that must remain available beside the content of a large file, in bytes.
const HEADROOM_BYTES: usize = 1024 * 1024;

/// Opens a regular file with the given options.
///
/// # Errors
/// Fails if the path does not refer to a regular file or the file cannot be opened.
#[cfg(any(feature = "cli", test))]
fn open(path: &Path, options: &OpenOptions) -> io::Result<File> {
    match fs::metadata(path) {
        Ok(metadata) => require_regular_file(metadata.file_type())?,
        // A missing file is not an error yet, because the options may create it.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let file = nonblocking_options(options).open(path)?;
    require_regular_file(file.metadata()?.file_type())?;
    Ok(file)
}

/// Reads a regular file of at most [`FILE_BYTES_MAX`].
///
/// # Errors
/// Fails if the path does not refer to a regular file, or if the file is too large or cannot be
/// read.
#[cfg(any(feature = "cli", test))]
pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    read_all(open(path, OpenOptions::new().read(true))?)
}

/// Reads the first `len` bytes of a regular file, or all of a shorter one.
#[cfg(feature = "cli")]
pub(crate) fn read_head(path: &Path, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = open(path, OpenOptions::new().read(true))?;
    file.take(len).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads a file or a pipe of at most [`FILE_BYTES_MAX`].
pub(crate) fn read_all(file: File) -> io::Result<Vec<u8>> {
    let too_large = || {
        let message = format!("the file is larger than {FILE_BYTES_MAX} bytes");
        io::Error::new(io::ErrorKind::FileTooLarge, message)
    };
    let len = file.metadata()?.len();
    if len > FILE_BYTES_MAX {
        return Err(too_large());
    }
    // A buffer that grows would take twice the memory, and leave copies of secrets behind.
    let len = len as usize;
    let mut bytes = Vec::new();
    // If the content took the last of the memory, the next allocation would abort the process.
    bytes.try_reserve_exact(len + len.min(HEADROOM_BYTES))?;
    bytes.shrink_to(len);
    // A pipe has no length. The extra byte distinguishes an oversized one from one that is exactly
    // at the limit.
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(too_large());
    }
    Ok(bytes)
}

/// Reads a regular text file of at most [`FILE_BYTES_MAX`], without any byte order mark.
///
/// # Errors
/// Fails like [`read`], or if the file is not valid UTF-8.
#[cfg(any(feature = "cli", test))]
pub(crate) fn read_to_string(path: &Path) -> io::Result<String> {
    let text = String::from_utf8(read(path)?)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.utf8_error()))?;
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

/// Returns a warning, including a command that fixes the problem, if the mode bits make a file with
/// secrets world-readable.
pub(crate) fn world_readable_warning(path: &Path) -> Option<String> {
    let canonical_path = path.canonicalize().ok()?;
    let has_mode_bits = |path: &Path, bits: u32| {
        fs::metadata(path).is_ok_and(|metadata| metadata.mode() & bits == bits)
    };
    const WORLD_READABLE: u32 = 0o004;
    const WORLD_SEARCHABLE: u32 = 0o001;
    let mut ancestors = canonical_path.ancestors().skip(1);
    // Other users need read permission on the file, and search permission on every directory above
    // it.
    let is_world_readable = has_mode_bits(&canonical_path, WORLD_READABLE)
        && ancestors.all(|dir| has_mode_bits(dir, WORLD_SEARCHABLE));
    if !is_world_readable {
        return None;
    }
    let display_path = path.display();
    let quoted_path = shell_quote(path);
    Some(format!(
        "{display_path} contains secrets and is world-readable; run: chmod o-r {quoted_path}"
    ))
}

/// Quotes a path for use as a shell argument.
pub(crate) fn shell_quote(path: &Path) -> String {
    let unquoted = path.display().to_string();
    let is_shell_safe =
        |character: char| character.is_alphanumeric() || "/._-+".contains(character);
    if unquoted.chars().all(is_shell_safe) {
        unquoted
    } else {
        format!("'{}'", unquoted.replace('\'', r"'\''"))
    }
}

/// Returns a copy of `options` with which opening never blocks and never acquires a controlling
/// terminal.
#[cfg(any(feature = "cli", test))]
pub(crate) fn nonblocking_options(options: &OpenOptions) -> OpenOptions {
    let mut options = options.clone();
    let flags = OFlags::NONBLOCK | OFlags::NOCTTY;
    options.custom_flags(flags.bits().cast_signed());
    options
}

/// Fails, with a message that names the actual file type, unless `file_type` is a regular file.
pub(super) fn require_regular_file(file_type: FileType) -> io::Result<()> {
    let description = if file_type.is_file() {
        return Ok(());
    } else if file_type.is_dir() {
        "a directory"
    } else if file_type.is_fifo() {
        "a pipe (FIFO)"
    } else if file_type.is_socket() {
        "a socket"
    } else {
        "a device"
    };
    let message = format!("it is {description}, not a regular file");
    Err(io::Error::new(io::ErrorKind::InvalidInput, message))
}

/// Prefixes an error's message with the path that it concerns.
pub(crate) fn error_with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::os::unix::net::UnixListener;
    use std::process::Command;

    use super::*;

    /// Returns the error for opening `path`, after checking that reading and appending fail
    /// identically.
    fn rejection_message(path: &Path) -> String {
        let append_result = open(
            path,
            OpenOptions::new().read(true).append(true).create(true),
        );
        let message = read(path).unwrap_err().to_string();
        assert_eq!(append_result.unwrap_err().to_string(), message);
        message
    }

    #[test]
    fn suggested_chmod_command_quotes_file_name() {
        // There would be no warning below a private `TMPDIR`.
        let dir = tempfile::tempdir_in("/tmp").unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
        for name in ["keys.json", "my keys", "it's;echo"] {
            let path = dir.path().join(name);
            fs::write(&path, "").unwrap();
            fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
            let warning = world_readable_warning(&path).unwrap();
            let (_, command) = warning.split_once("; run: ").unwrap();
            let exit_status = Command::new("sh").args(["-c", command]).status();
            assert!(exit_status.unwrap().success(), "{command}");
            assert_eq!(world_readable_warning(&path), None);
        }
    }

    #[test]
    fn read_follows_symlinks_strips_bom_and_rejects_unusable_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let link = dir.path().join("link");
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
        let not_found_error = read(&dir.path().join("missing")).unwrap_err();
        assert_eq!(not_found_error.kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn non_regular_files_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let expected_message =
            |description: &str| format!("it is {description}, not a regular file");
        assert_eq!(
            rejection_message(dir.path()),
            expected_message("a directory")
        );
        assert_eq!(
            rejection_message(Path::new("/dev/null")),
            expected_message("a device")
        );
        let pipe = dir.path().join("pipe");
        let status = Command::new("mkfifo").arg(&pipe).status().unwrap();
        assert!(status.success());
        assert_eq!(rejection_message(&pipe), expected_message("a pipe (FIFO)"));
        let socket = dir.path().join("socket");
        let _listener = UnixListener::bind(&socket).unwrap();
        assert_eq!(rejection_message(&socket), expected_message("a socket"));
    }
}
