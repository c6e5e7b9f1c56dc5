//! Scans a configuration directory: decides which files to read, and which ignored files to warn
//! about.
//!
//! As in Serf, every file whose name ends in `.json` is read. Any other file, including hidden
//! files and those in subdirectories, might contain an encryption key that the user expects to be
//! loaded. Such a file causes a warning unless it has a known purpose: an option refers to it, the
//! agent writes it, or it belongs to a tool such as git.
//!
//! Serf skips a subdirectory whose name ends in `.json`. Here it counts as a configuration file, so
//! that reading it fails: it is what a container gets in place of a file that does not exist.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};

use super::RawSettings;
use super::owned_paths::OwnedPaths;

/// The entries of a configuration directory, classified and sorted by name.
#[derive(Debug, Default)]
pub(super) struct ConfigDirEntries {
    /// The files to read, whose names end in `.json`.
    pub(super) config_files: Vec<PathBuf>,
    /// All other files and subdirectories, except those that belong to tools.
    pub(super) ignored: Vec<PathBuf>,
}

impl ConfigDirEntries {
    /// Lists and classifies the entries of `dir`, without descending into subdirectories.
    pub(super) fn scan(dir: &Path) -> io::Result<Self> {
        let entries = dir.read_dir()?.map(|entry| Ok(entry?.path()));
        let mut paths = entries.collect::<io::Result<Vec<_>>>()?;
        // Skip Emacs lock files, which are dangling links with names such as `.#agent.json`.
        paths.retain(|path| !file_name_bytes(path).starts_with(b".#"));
        paths.sort();
        let (config_files, mut ignored): (Vec<_>, Vec<_>) =
            paths.into_iter().partition(|path| has_json_name(path));
        ignored.retain(|path| !belongs_to_other_tool(path));
        Ok(Self {
            config_files,
            ignored,
        })
    }
}

/// Whether the last component of `path` is named like a configuration file.
pub(super) fn has_json_name(path: &Path) -> bool {
    file_name_bytes(path).ends_with(b".json")
}

fn file_name_bytes(path: &Path) -> &[u8] {
    path.file_name().unwrap_or_default().as_encoded_bytes()
}

/// Whether an entry belongs to the file system, git, Kubernetes or vi, or is an empty placeholder
/// such as `.keep`.
fn belongs_to_other_tool(path: &Path) -> bool {
    match file_name_bytes(path) {
        b"lost+found" | b".git" | b".gitignore" | b".gitattributes" => true,
        // Kubernetes keeps the data of a mounted volume in directories such as `..data`.
        [b'.', b'.', ..] => path.is_dir(),
        // A vi swap file, such as `.agent.json.swp`.
        [b'.', .., b'.', b's', b'w', _] => true,
        [b'.', ..] => path.metadata().is_ok_and(|metadata| metadata.len() == 0),
        _ => false,
    }
}

/// The files that have a known purpose, and that can therefore be ignored without a warning.
pub(super) struct KnownFiles<'a> {
    /// Canonical paths of the files and directories that were read.
    loaded_paths: HashSet<PathBuf>,
    owned_paths: OwnedPaths<'a>,
    file_settings: &'a RawSettings,
    flags: &'a RawSettings,
}

impl<'a> KnownFiles<'a> {
    pub(super) fn new(
        loaded_paths: impl Iterator<Item = &'a PathBuf>,
        file_settings: &'a RawSettings,
        flags: &'a RawSettings,
    ) -> Self {
        let loaded_paths = loaded_paths
            .filter_map(|path| path.canonicalize().ok())
            .collect();
        Self {
            loaded_paths,
            owned_paths: OwnedPaths::of([(None, file_settings), (None, flags)]),
            file_settings,
            flags,
        }
    }

    /// Whether `path` was loaded as configuration, is mentioned by an option, or is written by the
    /// agent.
    fn contains(&self, path: &Path) -> bool {
        // A snapshot can be accompanied by a keyring and by Serf's temporary compaction file, named
        // by appending an extension.
        let is_sidecar_extension = |extension| extension == "keyring" || extension == "compact";
        let is_snapshot_sidecar = path.extension().is_some_and(is_sidecar_extension);
        let owner = |path: &Path| self.owned_paths.option_owning_file(path);
        if owner(path).is_some()
            || is_snapshot_sidecar && owner(&path.with_extension("")) == Some("snapshot_path")
        {
            return true;
        }
        let mut settings = [self.file_settings, self.flags].into_iter();
        if settings.any(|settings| settings.mentions_path(&path.to_string_lossy())) {
            return true;
        }
        path.canonicalize()
            .is_ok_and(|canonical| self.loaded_paths.contains(&canonical))
    }

    /// Returns the warning for an ignored directory entry, or `None` if the entry has a known
    /// purpose.
    ///
    /// For a subdirectory, the warning names the first file in it that has no known purpose.
    pub(super) fn ignored_entry_warning(&self, entry_path: &Path) -> Option<String> {
        let is_known = self.contains(entry_path);
        let entry_warning = |reason: &str| {
            if is_known {
                return None;
            }
            Some(format!(
                "{} is ignored because {reason}",
                entry_path.display()
            ))
        };
        if !entry_path.is_dir() {
            return entry_warning("its name does not end in .json");
        }
        let Ok(subdir_entries) = ConfigDirEntries::scan(entry_path) else {
            return entry_warning("it is a subdirectory");
        };

        // In a subdirectory with a known purpose, such as one for event handlers, warn only about
        // `*.json` files.
        let mut files = subdir_entries.config_files;
        if !is_known {
            files.extend(subdir_entries.ignored);
        }
        let file = files.iter().find(|file| !self.contains(file))?.display();
        Some(format!("{file} is ignored because it is in a subdirectory"))
    }
}
