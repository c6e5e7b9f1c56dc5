//! Member tags: the name-value pairs that each node advertises in its gossip metadata.
//!
//! A cluster can have thousands of members, each usually with only a few tags. To save memory, the
//! tags are kept encoded in a single allocation, and decoded on each access.
//!
//! The encoding is a magic byte followed by a legacy MessagePack map (`encodeTags` in
//! `serf/serf.go` of hashicorp/serf). The stored form differs from the wire form only for strings
//! that are not valid UTF-8, which are escaped with the [`lossless`] encoding.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::util::lossless::{self, Text};
use crate::util::msgpack;
use crate::util::msgpack::LegacyWriter;
use crate::util::msgpack::frame::split_text;

/// First byte of encoded tags. Very old nodes send only their role, which never starts with this
/// byte.
const TAGS_MAGIC_BYTE: u8 = 255;
/// The encoding of an empty set of tags.
const EMPTY_TAGS_ENCODING: [u8; 2] = [TAGS_MAGIC_BYTE, rmp::Marker::FixMap(0).to_u8()];

/// A node's gossip metadata does not contain valid tags.
#[derive(Debug, thiserror::Error)]
#[error("malformed tags: {0}")]
pub struct TagsError(String);

/// A member's tags: name-value pairs, ordered by name. Build them from pairs of strings, as in
/// `Tags::from([("role", "web")])`.
// Invariant: the encoded map has unique, sorted names and uses the shortest encoding. An empty set
// is `None`.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Tags(Option<Box<[u8]>>);

impl Tags {
    /// The limit on a member's encoded tags, which Serf's protocol fixes.
    pub(crate) const ENCODED_BYTES_MAX: usize = 512;

    /// Creates an empty set of tags.
    pub fn new() -> Self {
        Self::default()
    }

    /// Decodes a node's gossip metadata. Metadata without the magic byte is a bare role, as sent by
    /// very old nodes.
    ///
    /// # Errors
    ///
    /// Returns [`TagsError`] if the metadata is not a map of strings.
    pub(crate) fn from_meta(meta: &[u8]) -> Result<Self, TagsError> {
        let Some((&TAGS_MAGIC_BYTE, map)) = meta.split_first() else {
            return Ok([("role", Text::from_bytes(meta))].into());
        };
        let tags: BTreeMap<Text<'_>, Text<'_>> =
            msgpack::decode(map).map_err(|error| TagsError(error.to_string()))?;
        Ok(Self::from_map(&tags))
    }

    /// Encodes the tags as gossip metadata.
    pub(crate) fn to_meta(&self) -> Box<[u8]> {
        if lossless::is_escape_free(self.encoded()) {
            return self.encoded().into();
        }
        let pairs = self.iter();
        encode_pairs(
            pairs.map(|(name, value)| (lossless::to_bytes(name), lossless::to_bytes(value))),
        )
    }

    /// Returns the tags as stored. This equals the gossip metadata unless a string needed
    /// [`lossless`] escaping.
    pub(crate) fn encoded(&self) -> &[u8] {
        self.0.as_deref().unwrap_or(&EMPTY_TAGS_ENCODING)
    }

    /// Returns the value of a tag. This is a linear search.
    pub fn get(&self, name: &str) -> Option<&str> {
        // Only the value that is found needs to be validated as UTF-8.
        let (_, value) = self.raw_pairs().find(|(tag, _)| *tag == name.as_bytes())?;
        str::from_utf8(value).ok()
    }

    /// Returns a copy with the tags in `removed` deleted and the tags in `set` added or
    /// overwritten.
    ///
    /// This takes O(n log n) time, whereas setting tags one at a time is quadratic.
    pub(crate) fn with_changes<'a>(
        &'a self,
        removed: impl IntoIterator<Item = Text<'a>>,
        set: impl IntoIterator<Item = (Text<'a>, Text<'a>)>,
    ) -> Self {
        let mut tags: BTreeMap<_, _> = self.texts().collect();
        for name in removed {
            tags.remove(&name);
        }
        tags.extend(set);
        Self::from_map(&tags)
    }

    /// Sets a tag.
    pub fn insert(&mut self, name: impl AsRef<str>, value: impl AsRef<str>) {
        let name = Text::from_application(name.as_ref());
        let value = Text::from_application(value.as_ref());
        *self = self.with_changes([], [(name, value)]);
    }

    /// Removes a tag. Returns whether it existed.
    pub fn remove(&mut self, name: &str) -> bool {
        let existed = self.get(name).is_some();
        *self = self.with_changes([Text::from_escaped(name)], []);
        existed
    }

    /// Iterates over the tags in name order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &str)> {
        let to_str = |bytes| str::from_utf8(bytes).unwrap_or_default();
        self.raw_pairs()
            .map(move |(name, value)| (to_str(name), to_str(value)))
    }

    fn raw_pairs(&self) -> impl ExactSizeIterator<Item = (&[u8], &[u8])> {
        // Skip the magic byte.
        let mut map = self.encoded().get(1..).unwrap_or_default();
        let count = rmp::decode::read_map_len(&mut map).unwrap_or(0);
        (0..count).map(move |_| (read_str(&mut map), read_str(&mut map)))
    }

    /// Like [`iter`](Self::iter), for building other tags from these.
    pub(crate) fn texts(&self) -> impl Iterator<Item = (Text<'_>, Text<'_>)> {
        self.iter()
            .map(|(name, value)| (Text::from_escaped(name), Text::from_escaped(value)))
    }

    /// Number of tags.
    pub fn len(&self) -> usize {
        self.iter().len()
    }

    /// Whether there are no tags.
    pub const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    fn from_map(tags: &BTreeMap<Text<'_>, Text<'_>>) -> Self {
        if tags.is_empty() {
            return Self(None);
        }
        let pairs = tags
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()));
        Self(Some(encode_pairs(pairs)))
    }
}

/// Decodes gossip metadata and encodes the tags again, for the tests of the wire format.
///
/// # Errors
/// Fails if the metadata is not a map of strings.
#[cfg(feature = "internal")]
pub fn round_trip_tags(meta: &[u8]) -> Result<(Tags, Box<[u8]>), TagsError> {
    let tags = Tags::from_meta(meta)?;
    let encoded = tags.to_meta();
    Ok((tags, encoded))
}

/// A change to some of a node's tags, which leaves all other tags as they are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TagChange {
    /// The tags to add or overwrite.
    pub set: Tags,
    /// The names of the tags to remove. A tag that is also in `set` ends up set, as in Serf.
    pub remove: Vec<Text<'static>>,
}

impl TagChange {
    /// Creates a change that adds or overwrites `tags`.
    #[cfg(feature = "internal")]
    pub fn set(tags: impl Into<Tags>) -> Self {
        Self {
            set: tags.into(),
            remove: Vec::new(),
        }
    }

    /// Creates a change that removes the tags with these names.
    pub fn remove<'a>(names: impl IntoIterator<Item = impl Into<Text<'a>>>) -> Self {
        Self {
            set: Tags::new(),
            remove: names
                .into_iter()
                .map(|name| name.into().into_static())
                .collect(),
        }
    }

    /// Returns `tags` with this change applied.
    pub fn apply_to(&self, tags: &Tags) -> Tags {
        tags.with_changes(self.remove.iter().map(Text::from), self.set.texts())
    }
}

/// Encodes name-value pairs as the magic byte followed by a MessagePack map.
fn encode_pairs<T: AsRef<[u8]>>(pairs: impl ExactSizeIterator<Item = (T, T)>) -> Box<[u8]> {
    let mut out = vec![TAGS_MAGIC_BYTE];
    let mut writer = LegacyWriter(&mut out);
    writer.map(pairs.len());
    for (name, value) in pairs {
        writer.bytes(name.as_ref()).bytes(value.as_ref());
    }
    out.into()
}

/// Decodes a string from the front of `encoded` and advances past it. The input was encoded by this
/// module, so decoding cannot fail.
fn read_str<'a>(encoded: &mut &'a [u8]) -> &'a [u8] {
    let (string, rest) = split_text(encoded).unwrap_or_default();
    *encoded = rest;
    string
}

impl Serialize for Tags {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de> Deserialize<'de> for Tags {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let tags = BTreeMap::<String, String>::deserialize(deserializer)?;
        Ok(tags.into_iter().collect())
    }
}

impl fmt::Debug for Tags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: AsRef<str>, V: AsRef<str>> FromIterator<(K, V)> for Tags {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(pairs: I) -> Self {
        let pairs: Vec<(K, V)> = pairs.into_iter().collect();
        let mut tags = BTreeMap::new();
        for (name, value) in &pairs {
            let name = Text::from_application(name.as_ref());
            let value = Text::from_application(value.as_ref());
            tags.insert(name, value);
        }
        Self::from_map(&tags)
    }
}

impl<K: AsRef<str>, V: AsRef<str>, const N: usize> From<[(K, V); N]> for Tags {
    fn from(pairs: [(K, V); N]) -> Self {
        pairs.into_iter().collect()
    }
}

impl<'a> IntoIterator for &'a Tags {
    type Item = (&'a str, &'a str);
    type IntoIter = Box<dyn Iterator<Item = Self::Item> + 'a>;

    fn into_iter(self) -> Self::IntoIter {
        Box::new(self.iter())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn tags_stay_sorted_and_unique() {
        let mut tags: Tags = [("role", "web"), ("dc", "east"), ("role", "db")]
            .into_iter()
            .collect();
        assert_eq!(
            tags.iter().collect::<Vec<_>>(),
            [("dc", "east"), ("role", "db")]
        );
        assert!(tags.remove("dc"));
        assert!(!tags.remove("dc"));
        assert_eq!((tags.get("role"), tags.get("dc")), (Some("db"), None));
        assert!(tags.remove("role"));
        assert_eq!(tags, Tags::new());
    }

    #[test]
    fn with_changes_removes_and_sets_tags_in_subquadratic_time() {
        let tags: Tags = [("a", "1"), ("b", "2"), ("c", "3")].into_iter().collect();
        let updated = tags.with_changes(
            ["b", "x"].map(Text::from),
            [("c", "4"), ("d", "5"), ("c", "6")].map(|(name, value)| (name.into(), value.into())),
        );
        let expected = [("a", "1"), ("c", "6"), ("d", "5")];
        assert_eq!(updated.iter().collect::<Vec<_>>(), expected);
        assert_eq!(
            tags.with_changes(["a", "b", "c"].map(Text::from), []),
            Tags::new()
        );
        // Setting this many tags one by one would take minutes of CPU time.
        let names: Vec<String> = (0..50_000).rev().map(|name| name.to_string()).collect();
        let large_tags = tags.with_changes([], names.iter().map(|name| (name.into(), "x".into())));
        assert_eq!(large_tags.len(), 50_003);
        #[cfg(unix)]
        {
            let cpu_time = nix::time::ClockId::CLOCK_THREAD_CPUTIME_ID.now().unwrap();
            assert!(cpu_time.tv_sec() < 20, "{cpu_time}");
        }
    }

    #[test]
    fn metadata_must_be_tag_map_or_bare_role() {
        let tags: Tags = [("role", "web")].into_iter().collect();
        let meta = tags.to_meta();
        assert_eq!(*meta, *b"\xff\x81\xa4role\xa3web");
        assert_eq!(Tags::from_meta(&meta).expect("valid metadata"), tags);
        // Metadata without the magic byte is a bare role.
        assert_eq!(Tags::from_meta(b"web").expect("valid metadata"), tags);
        assert!(Tags::from_meta(b"\xff\x81\xa4role").is_err());
        // 0x91 starts an array of one element. The nesting must not overflow the stack.
        let deeply_nested = [&[TAGS_MAGIC_BYTE][..], &[0x91; 60_000]].concat();
        assert!(Tags::from_meta(&deeply_nested).is_err());
        assert_eq!(*Tags::new().to_meta(), *b"\xff\x80");
    }

    #[test]
    fn decoding_sorts_tags_by_name() {
        let sorted_meta = b"\xff\x82\xa1a\xa11\xa1b\xa12";
        let tags = Tags::from_meta(sorted_meta).expect("valid metadata");
        assert_eq!(*tags.to_meta(), *sorted_meta);
        let unsorted_meta = b"\xff\x82\xa1b\xa12\xa1a\xa11";
        assert_eq!(
            Tags::from_meta(unsorted_meta).expect("valid metadata"),
            tags
        );
    }

    proptest! {
        #[test]
        fn arbitrary_tags_round_trip(pairs in proptest::collection::btree_map(".{0,40}", ".{0,300}", 0..20)) {
            let expected: BTreeMap<Text<'_>, Text<'_>> = pairs.iter().map(|(name, value)| (name.into(), value.into())).collect();
            let tags: Tags = expected.iter().collect();
            prop_assert_eq!(tags.len(), pairs.len());
            let actual: Vec<_> = tags.texts().collect();
            prop_assert_eq!(actual, Vec::from_iter(expected));
            prop_assert_eq!(Tags::from_meta(&tags.to_meta()).expect("valid metadata"), tags);
        }

        #[test]
        fn decoding_arbitrary_metadata_never_panics(meta in proptest::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(tags) = Tags::from_meta(&meta) {
                prop_assert_eq!(tags.iter().count(), tags.len());
            }
        }
    }
}
