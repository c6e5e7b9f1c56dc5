//! The tags file: a JSON object of strings, as in Serf.
//!
//! Both the node and an operator write the file. [`TagsFile`] remembers what the node last saw in
//! it, so any difference is the operator's edit. A reload applies only that difference, and
//! therefore cannot undo a client's concurrent change to another tag.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use super::{FileAccess, read_state_file, write_atomically};
use crate::model::{TagChange, Tags};
use crate::util::json::{Cause, Document, JsonError};
use crate::util::log::warn;
use crate::util::lossless::{self, Text};
use crate::util::mutex::lock_ignoring_poison;

/// Maximum number of tags in a file, which bounds the memory for reading it. Far fewer fit into a
/// member's metadata.
pub(crate) const TAGS_PER_FILE_MAX: usize = 1024;
/// Maximum length of all names and values in a tags file, for the same reason.
const TAG_TEXT_BYTES_MAX: usize = 64 * 1024;
/// Maximum memory for replacing the bytes of a tags file that are not UTF-8.
const DECODING_BYTES_MAX: usize = 1024 * 1024;
const EXPECTED_CONTENT: &str = "a JSON object of strings";

/// Why a tags file cannot be used. Neither cause is transient, so neither is a `source`.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum TagsFileError {
    #[error("tags_file {}: cannot be read: {error}", .path.display())]
    Unreadable { path: PathBuf, error: io::Error },
    #[error("tags_file {}: {error}", .path.display())]
    Invalid { path: PathBuf, error: JsonError },
}

/// The tags file of a running node. All methods block on the disk.
#[derive(Debug)]
pub(crate) struct TagsFile {
    path: PathBuf,
    /// The content at startup, or after the last write. The lock is held during every access to the
    /// file, so that the two belong together.
    known_tags: Mutex<Tags>,
}

impl TagsFile {
    pub(super) fn open(path: PathBuf) -> Self {
        // The node's setup has reported any problem.
        let tags = read_tags(&path, &mut Vec::new()).unwrap_or_default();
        let known_tags = Mutex::new(tags.unwrap_or_default());
        Self { path, known_tags }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns what someone else has changed in the file. A missing file changes nothing.
    #[cfg(feature = "cli")]
    pub(crate) fn read_edits(
        &self,
        warnings: &mut Vec<String>,
    ) -> Result<TagChange, TagsFileError> {
        let known_tags = lock_ignoring_poison(&self.known_tags);
        let tags = read_tags(&self.path, warnings)?;
        Ok(tags.map_or_else(TagChange::default, |tags| difference(&known_tags, &tags)))
    }

    /// Saves `tags`, and warns first if that discards an edit. A file that already has these tags
    /// is left as it is, so it need not be writable.
    pub(super) fn write(&self, tags: &Tags) -> io::Result<()> {
        let mut known_tags = lock_ignoring_poison(&self.known_tags);
        let tags = to_storable(tags);
        let path = self.path.display();
        match read_tags(&self.path, &mut Vec::new()) {
            Ok(Some(found)) if found == tags => {
                *known_tags = tags;
                return Ok(());
            }
            Ok(Some(found)) => {
                let edits = difference(&known_tags, &found);
                let lost = difference(&tags, &edits.apply_to(&tags));
                // The values may be secret.
                let names = lost.set.iter().map(|(name, _)| name);
                let names = Vec::from_iter(names.chain(lost.remove.iter().map(Text::as_str)));
                if !names.is_empty() {
                    warn!(
                        "agent: Overwriting {path}, in which the tags {names:?} have been edited; to apply an edit, reload or restart before the tags change"
                    );
                }
            }
            Err(TagsFileError::Invalid { error, .. }) => {
                warn!("agent: Overwriting {path}, which has been edited and is invalid: {error}");
            }
            // If the file cannot be read, the write fails with the reason.
            Ok(None) | Err(TagsFileError::Unreadable { .. }) => {}
        }
        write_atomically(
            &self.path,
            tags_to_json(&tags).as_bytes(),
            FileAccess::Secret,
        )?;
        *known_tags = tags;
        Ok(())
    }
}

/// The change that turns `old` into `new`.
fn difference(old: &Tags, new: &Tags) -> TagChange {
    let set = new
        .texts()
        .filter(|(name, value)| old.get(name) != Some(value));
    let removed = old.texts().filter(|(name, _)| new.get(name).is_none());
    TagChange {
        set: set.collect(),
        remove: removed.map(|(name, _)| name.into_static()).collect(),
    }
}

/// The tags as they are read back from a file, in which invalid UTF-8 is replaced.
fn to_storable(tags: &Tags) -> Tags {
    let replace = |text| Text::from(lossless::to_display(text).into_owned());
    tags.iter()
        .map(|(name, value)| (replace(name), replace(value)))
        .collect()
}

/// Reads a tags file, or returns `None` if it does not exist. What is doubtful about its content is
/// appended to `warnings`.
pub(crate) fn read_tags(
    path: &Path,
    warnings: &mut Vec<String>,
) -> Result<Option<Tags>, TagsFileError> {
    let path = path.to_owned();
    let document = match read_state_file(&path) {
        Ok(contents) => Document::decode_file(contents, DECODING_BYTES_MAX),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(TagsFileError::Unreadable { path, error }),
    };
    let document = match document {
        Ok(document) => document,
        Err(error) => return Err(TagsFileError::Invalid { path, error }),
    };
    let map = match document.parse(EXPECTED_CONTENT) {
        // Serf writes this if it has no tags.
        Ok(value) if value.is_null() => return Ok(Some(Tags::new())),
        Ok(value) if value.is_object() && value.string_bytes() > TAG_TEXT_BYTES_MAX => {
            Err(value.error(Cause::TooLong(TAG_TEXT_BYTES_MAX)))
        }
        value => value.and_then(|value| value.read_string_map(EXPECTED_CONTENT, TAGS_PER_FILE_MAX)),
    };
    let map = match map {
        Ok(map) => map,
        Err(error) => return Err(TagsFileError::Invalid { path, error }),
    };
    for doubt in document.encoding_error().into_iter().chain(map.repetition) {
        warnings.push(format!(
            "tags_file {}: {}",
            path.display(),
            doubt.as_warning()
        ));
    }
    let entries = map.entries.into_iter();
    let texts =
        entries.map(|(name, value)| (Text::from(name), Text::from(value.unwrap_or_default())));
    Ok(Some(texts.collect()))
}

/// Formats tags like Serf's tags file. Invalid UTF-8 is replaced, because JSON cannot represent it.
pub(super) fn tags_to_json(tags: &Tags) -> String {
    let entries = tags
        .iter()
        .map(|(name, value)| (lossless::to_display(name), lossless::to_display(value)));
    format!("{:#}", serde_json::Value::from_iter(entries))
}
