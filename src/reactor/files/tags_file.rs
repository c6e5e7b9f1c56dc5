//! The tags file: a JSON object of strings, as in Serf.

use std::io;
use std::path::{Path, PathBuf};

use super::read_state_file;
use crate::model::Tags;
use crate::util::json::{Document, JsonError};
use crate::util::lossless::{self, Text};

/// Maximum number of tags in a file, which bounds the memory for reading it. Far fewer fit into a
/// member's metadata.
pub(crate) const TAGS_PER_FILE_MAX: usize = 1024;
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

/// Reads a tags file, or returns `None` if it does not exist. What is doubtful about its content is
/// appended to `warnings`.
pub(crate) fn read_tags(
    path: &Path,
    warnings: &mut Vec<String>,
) -> Result<Option<Tags>, TagsFileError> {
    let path = path.to_owned();
    let document = match read_state_file(&path) {
        Ok(contents) => Document::decode(&contents),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(TagsFileError::Unreadable { path, error }),
    };
    let map = match document.parse(EXPECTED_CONTENT) {
        // Serf writes this if it has no tags.
        Ok(value) if value.is_null() => return Ok(Some(Tags::new())),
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
