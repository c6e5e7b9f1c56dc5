//! What lies in a folder of configuration files: which files are read, and which of the others are named in a warning.
//!
//! Every file is read whose name ends in `.json`, as in Serf, however the agent is started. There may be keys in any other, also in a
//! hidden one or in a subfolder, so it is named unless it has a known use: the settings mention it, the agent writes it, or a tool such as
//! git keeps it there.

use std::io;
use std::path::{Path, PathBuf};

use super::Settings;

/// The entries of a folder, in the order of their names.
#[derive(Debug, Default)]
pub(super) struct Entries {
    /// The configuration files.
    pub(super) read: Vec<PathBuf>,
    /// Other files, and subfolders.
    pub(super) others: Vec<PathBuf>,
}

impl Entries {
    pub(super) fn of(folder: &Path) -> io::Result<Self> {
        let entries = folder.read_dir()?.map(|entry| Ok(entry?.path()));
        let mut paths = entries.collect::<io::Result<Vec<_>>>()?;
        // Emacs locks a file with a link of such a name.
        paths.retain(|path| !name_of(path).starts_with(b".#"));
        paths.sort_unstable();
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

/// Whether this is one of the entries that a file system, git, Kubernetes or vi make, or an empty hidden one that keeps a folder.
fn belongs_to_a_tool(path: &Path) -> bool {
    match name_of(path) {
        b"lost+found" | b".git" | b".gitignore" | b".gitattributes" => true,
        [b'.', b'.', ..] => path.is_dir(),
        [b'.', .., b'.', b's', b'w', _] => true,
        [b'.', ..] => path.metadata().is_ok_and(|metadata| metadata.len() == 0),
        _ => false,
    }
}

/// The uses that a file may have.
pub(super) struct Uses<'a> {
    /// The files and folders that were read, without links.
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
        // Beside a snapshot lie its keyring, and the copy that Serf's agent writes to compact it.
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

    /// The warning for one of the [other](Entries::others) entries, unless it has a use. Of a subfolder, one file is named.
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
        // In a folder of handlers, only what looks like configuration is odd.
        let others = inside.others.iter().filter(|_| !is_used);
        let mut files = inside.read.iter().chain(others);
        let file = files.find(|file| !self.include(file))?.display();
        Some(format!("{file} is ignored because it is in a subdirectory"))
    }
}
