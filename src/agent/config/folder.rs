//! Scans a configuration directory: decides which files to read, and which ignored files to warn about.
//!
//! As in Serf, every file whose name ends in `.json` is read. Any other file, including hidden files and those in
//! subdirectories, might contain an encryption key that the user expects to be loaded. Such a file causes a warning unless
//! it has a known purpose: an option refers to it, the agent writes it, or it belongs to a tool such as git.

use std::io;
use std::path::{Path, PathBuf};

use super::Settings;
use crate::util::sort;

/// The entries of a directory, sorted by name.
#[derive(Debug, Default)]
pub(super) struct Entries {
    /// The configuration files.
    pub(super) read: Vec<PathBuf>,
    /// Other files and subdirectories.
    pub(super) others: Vec<PathBuf>,
}

impl Entries {
    pub(super) fn of(folder: &Path) -> io::Result<Self> {
        let entries = folder.read_dir()?.map(|entry| Ok(entry?.path()));
        let mut paths = entries.collect::<io::Result<Vec<_>>>()?;
        // Skip Emacs lock files.
        paths.retain(|path| !name_of(path).starts_with(b".#"));
        sort::by(&mut paths, Ord::cmp);
        // Follow links: mounted configuration often consists of links to files, next to links to directories.
        let is_read = |path: &PathBuf| name_of(path).ends_with(b".json") && !path.is_dir();
        let (read, mut others): (Vec<_>, Vec<_>) = paths.into_iter().partition(is_read);
        others.retain(|path| !belongs_to_a_tool(path));
        Ok(Self { read, others })
    }
}

fn name_of(path: &Path) -> &[u8] {
    path.file_name().unwrap_or_default().as_encoded_bytes()
}

/// Whether an entry belongs to the file system, git, Kubernetes or vi, or is an empty placeholder such as `.keep`.
fn belongs_to_a_tool(path: &Path) -> bool {
    match name_of(path) {
        b"lost+found" | b".git" | b".gitignore" | b".gitattributes" => true,
        [b'.', b'.', ..] => path.is_dir(),
        [b'.', .., b'.', b's', b'w', _] => true,
        [b'.', ..] => path.metadata().is_ok_and(|metadata| metadata.len() == 0),
        _ => false,
    }
}

/// Decides whether a file has a known purpose.
pub(super) struct Uses<'a> {
    /// Canonical paths of the files and directories that were read.
    read: Vec<PathBuf>,
    settings: [&'a Settings; 2],
}

impl<'a> Uses<'a> {
    pub(super) fn new(
        read: impl Iterator<Item = &'a PathBuf>,
        settings: [&'a Settings; 2],
    ) -> Self {
        let read = read.filter_map(|path| path.canonicalize().ok()).collect();
        Self { read, settings }
    }

    fn include(&self, path: &Path) -> bool {
        // Next to a snapshot, expect its keyring and Serf's temporary compaction file.
        let is_beside = |ending| ending == "keyring" || ending == "compact";
        let is_beside = path.extension().is_some_and(is_beside);
        let snapshot = path.with_extension("");
        let is_meant = |settings: &&Settings| {
            settings.mentions(&path.to_string_lossy())
                || settings.owner_of(path).is_some()
                || is_beside && settings.owner_of(&snapshot) == Some("snapshot_path")
        };
        self.settings.iter().any(is_meant)
            || path.canonicalize().is_ok_and(|it| self.read.contains(&it))
    }

    /// Returns the warning for an [ignored](Entries::others) entry, unless it has a known purpose. For a subdirectory, the
    /// warning mentions one file.
    pub(super) fn warning_for(&self, entry: &Path) -> Option<String> {
        let is_used = self.include(entry);
        if !entry.is_dir() {
            let entry = entry.display();
            return (!is_used)
                .then(|| format!("{entry} is ignored because its name does not end in .json"));
        }
        let Ok(inside) = Entries::of(entry) else {
            let entry = entry.display();
            return (!is_used).then(|| format!("{entry} is ignored because it is a subdirectory"));
        };
        // In a directory of event handlers, warn only about files that look like configuration.
        let others = inside.others.iter().filter(|_| !is_used);
        let mut files = inside.read.iter().chain(others);
        let file = files.find(|file| !self.include(file))?.display();
        Some(format!("{file} is ignored because it is in a subdirectory"))
    }
}
