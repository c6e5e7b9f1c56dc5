//! The filters of a query, which select nodes by name or by tag.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::DecodeError;
use super::fields::deserialize_text;
use crate::util::msgpack;
use crate::util::msgpack::frame::{parse_item_header, split_text};

/// Maximum number of filters in a query: enough for one node name filter, plus a filter on every
/// tag that a node can have.
pub const FILTERS_MAX: usize = 128;
/// The type byte of a filter that lists node names.
const NODE_FILTER_TYPE: u8 = 0;
/// The type byte of a filter that matches a tag's value.
const TAG_FILTER_TYPE: u8 = 1;

/// A query filter, decoded from [`QueryMessage::filters`](super::QueryMessage::filters). A node
/// must pass all filters of a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DecodedFilter<'a> {
    /// Matches nodes with these names. The names stay raw bytes, because there can be thousands.
    Nodes(Vec<&'a [u8]>),
    /// Matches nodes whose tag value matches a regex.
    Tag(TagFilter<'a>),
}

/// A filter for the value of a tag.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TagFilter<'a> {
    /// The regex pattern, which may match anywhere in the tag's value.
    #[serde(rename = "Expr", borrow, deserialize_with = "deserialize_text")]
    pub pattern: Cow<'a, str>,
    /// The tag name.
    #[serde(rename = "Tag", borrow, deserialize_with = "deserialize_text")]
    pub tag: Cow<'a, str>,
}

impl<'a> DecodedFilter<'a> {
    /// Decodes a filter.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the filter has an unknown type or is malformed.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let (&kind, body) = bytes.split_first().ok_or(DecodeError::Empty)?;
        match kind {
            NODE_FILTER_TYPE => decode_name_list(body)
                .map(Self::Nodes)
                .ok_or(DecodeError::MalformedNodeFilter),
            TAG_FILTER_TYPE => Ok(Self::Tag(msgpack::decode(body)?)),
            _ => Err(DecodeError::UnexpectedType(kind)),
        }
    }
}

/// Decodes an array of strings without copying them. Nil counts as an empty array.
fn decode_name_list(bytes: &[u8]) -> Option<Vec<&[u8]>> {
    use rmp::Marker::{self, Array16, Array32, FixArray, Null};
    let marker = Marker::from_u8(*bytes.first()?);
    if !matches!(marker, FixArray(_) | Array16 | Array32 | Null) {
        return None;
    }
    let header = parse_item_header(bytes)?;
    let mut names = Vec::new();
    let mut unread = bytes.get(header.len..)?;
    for _ in 0..header.child_count {
        let (name, remainder) = split_text(unread)?;
        names.push(name);
        unread = remainder;
    }
    Some(names)
}

/// Encodes a node name filter.
pub fn encode_node_filter(node_names: &[String]) -> Vec<u8> {
    let mut out = vec![NODE_FILTER_TYPE];
    msgpack::write_legacy(&mut out, node_names);
    out
}

/// Encodes a filter for the value of a tag.
pub fn encode_tag_filter(tag: &str, pattern: &str) -> Vec<u8> {
    let mut out = vec![TAG_FILTER_TYPE];
    let pattern = pattern.into();
    let tag = tag.into();
    msgpack::write_legacy(&mut out, &TagFilter { pattern, tag });
    out
}
