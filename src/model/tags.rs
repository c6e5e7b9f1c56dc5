//! Member tags, stored in their wire encoding except that strings use the [`lossless`] encoding.
//!
//! A cluster can have thousands of members, each usually with only a few tags. To save memory, the tags are kept in a single
//! allocation and decoded on each access.
//!
//! The encoding is a magic byte followed by a legacy MessagePack map. Source: `encodeTags` in `serf/serf.go` of hashicorp/serf.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::util::lossless;
use crate::util::msgpack;
use crate::util::msgpack::RawWriter;
use crate::util::msgpack::value::Text;

/// First byte of encoded tags. Very old nodes send only their role, which never starts with this byte.
const MAGIC: u8 = 255;
/// The encoding of an empty set of tags.
const NO_TAGS: [u8; 2] = [MAGIC, 0x80];

/// A node's gossip metadata does not contain valid tags.
#[derive(Debug, thiserror::Error)]
#[error("malformed tags: {0}")]
pub struct TagsError(String);

/// A member's tags: name-value pairs, ordered by name.
///
/// Invariant: the encoded map has unique, sorted keys and uses the shortest encoding. An empty set is stored as `None`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Tags(Option<Box<[u8]>>);

impl Tags {
    /// Creates an empty set of tags.
    pub fn new() -> Self {
        Self::default()
    }

    /// Decodes a node's gossip metadata. Metadata without the magic byte is a bare role, as sent by very old nodes.
    ///
    /// # Errors
    /// Returns [`TagsError`] if the metadata is not a map of strings.
    pub fn from_meta(meta: &[u8]) -> Result<Self, TagsError> {
        let Some((&MAGIC, map)) = meta.split_first() else {
            return Ok([("role", lossless::from_bytes(meta))].into_iter().collect());
        };
        let tags: BTreeMap<Text<'_>, Text<'_>> =
            msgpack::decode(map).map_err(|error| TagsError(error.to_string()))?;
        let mut pairs = tags.iter().map(|(key, value)| (&**key, &**value));
        Ok(Self::pack(&mut pairs))
    }

    /// Encodes the tags as gossip metadata.
    pub fn to_meta(&self) -> Box<[u8]> {
        if lossless::is_plain(self.encoded()) {
            return self.encoded().into();
        }
        let pairs = self.iter();
        encode(pairs.map(|(key, value)| (lossless::to_bytes(key), lossless::to_bytes(value))))
    }

    /// Returns the internal encoding, in which strings use the [`lossless`] encoding. This usually equals the gossip metadata.
    pub(super) fn encoded(&self) -> &[u8] {
        self.0.as_deref().unwrap_or(&NO_TAGS)
    }

    /// The value of the tag `key`.
    pub fn get(&self, key: &str) -> Option<&str> {
        let mut tags = self.iter();
        tags.find(|(have, _)| *have == key).map(|(_, value)| value)
    }

    /// Returns a copy with the tags in `removed` deleted and the tags in `set` added or overwritten. This takes O(n log n) time,
    /// whereas setting tags one at a time is quadratic.
    pub fn changed<'a>(
        &'a self,
        removed: impl IntoIterator<Item = &'a str>,
        set: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Self {
        // Unlike `collect`, `extend` does not instantiate a sort for every caller.
        let mut tags = BTreeMap::new();
        tags.extend(self.iter());
        for key in removed {
            tags.remove(key);
        }
        tags.extend(set);
        Self::pack(&mut tags.into_iter())
    }

    /// Sets a tag. To set many at once, use [`changed`](Self::changed).
    pub fn insert(&mut self, key: &str, value: &str) {
        *self = self.changed([], [(key, value)]);
    }

    /// Removes a tag. Returns whether it existed.
    pub fn remove(&mut self, key: &str) -> bool {
        let found = self.get(key).is_some();
        *self = self.changed([key], []);
        found
    }

    /// Iterates over the tags in name order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &str)> {
        let mut map = self.encoded().get(1..).unwrap_or_default();
        let count = rmp::decode::read_map_len(&mut map).unwrap_or(0);
        (0..count).map(move |_| (take_text(&mut map), take_text(&mut map)))
    }

    /// Number of tags.
    pub fn len(&self) -> usize {
        self.iter().len()
    }

    /// Whether there are no tags.
    pub const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Encodes pairs that are sorted by key and have no duplicates.
    fn pack<'a>(pairs: &mut dyn ExactSizeIterator<Item = (&'a str, &'a str)>) -> Self {
        Self((pairs.len() > 0).then(|| encode(pairs)))
    }
}

fn encode<T: AsRef<[u8]>>(pairs: impl ExactSizeIterator<Item = (T, T)>) -> Box<[u8]> {
    let mut out = vec![MAGIC];
    let mut writer = RawWriter(&mut out);
    writer.map(pairs.len());
    for (key, value) in pairs {
        writer.bytes(key.as_ref()).bytes(value.as_ref());
    }
    out.into()
}

/// Decodes a string from the front of `encoded` and advances past it.
fn take_text<'a>(encoded: &mut &'a [u8]) -> &'a str {
    let all: &'a [u8] = encoded;
    match rmp::decode::read_str_from_slice(all) {
        Ok((text, rest)) => {
            *encoded = rest;
            text
        }
        Err(_) => "",
    }
}

impl Serialize for Tags {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de> Deserialize<'de> for Tags {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let tags = BTreeMap::<String, String>::deserialize(deserializer)?;
        let mut pairs = tags.iter().map(|(key, value)| (&**key, &**value));
        Ok(Self::pack(&mut pairs))
    }
}

impl fmt::Debug for Tags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: AsRef<str> + Ord, V: AsRef<str>> FromIterator<(K, V)> for Tags {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(pairs: I) -> Self {
        // All key and value types share the one map of `&str` in `changed`.
        let pairs: Vec<(K, V)> = pairs.into_iter().collect();
        let pairs = pairs
            .iter()
            .map(|(key, value)| (key.as_ref(), value.as_ref()));
        Self::new().changed([], pairs)
    }
}

impl<K: AsRef<str> + Ord, V: AsRef<str>, const N: usize> From<[(K, V); N]> for Tags {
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
    fn bulk_tag_changes_are_not_quadratic() {
        let tags: Tags = [("a", "1"), ("b", "2"), ("c", "3")].into_iter().collect();
        let changed = tags.changed(["b", "x"], [("c", "4"), ("d", "5"), ("c", "6")]);
        let expected = [("a", "1"), ("c", "6"), ("d", "5")];
        assert_eq!(changed.iter().collect::<Vec<_>>(), expected);
        assert_eq!(tags.changed(["a", "b", "c"], []), Tags::new());
        // Setting this many tags one by one would take minutes.
        let keys: Vec<String> = (0..200_000).rev().map(|key| key.to_string()).collect();
        let start = std::time::Instant::now();
        let many = tags.changed([], keys.iter().map(|key| (&**key, "x")));
        assert_eq!(many.len(), 200_003);
        assert!(start.elapsed() < std::time::Duration::from_secs(20));
    }

    #[test]
    fn tag_metadata_starts_with_magic_byte() {
        let tags: Tags = [("role", "web")].into_iter().collect();
        let meta = tags.to_meta();
        assert_eq!(*meta, *b"\xff\x81\xa4role\xa3web");
        assert_eq!(Tags::from_meta(&meta).expect("reads"), tags);
        assert_eq!(Tags::from_meta(b"web").expect("reads"), tags);
        assert!(Tags::from_meta(b"\xff\x81\xa4role").is_err());
        let deep = [&[MAGIC][..], &[0x91; 60_000]].concat();
        assert!(Tags::from_meta(&deep).is_err());
        assert_eq!(*Tags::new().to_meta(), *b"\xff\x80");
    }

    #[test]
    fn tags_are_sorted() {
        let sorted = b"\xff\x82\xa1a\xa11\xa1b\xa12";
        let tags = Tags::from_meta(sorted).expect("reads");
        assert_eq!(*tags.to_meta(), *sorted);
        let swapped = b"\xff\x82\xa1b\xa12\xa1a\xa11";
        assert_eq!(Tags::from_meta(swapped).expect("reads"), tags);
    }

    proptest! {
        #[test]
        fn arbitrary_tags_round_trip(pairs in proptest::collection::btree_map(".{0,40}", ".{0,300}", 0..20)) {
            let tags: Tags = pairs.iter().collect();
            prop_assert_eq!(tags.len(), pairs.len());
            let have: Vec<_> = tags.iter().collect();
            let want: Vec<_> = pairs.iter().map(|(key, value)| (&**key, &**value)).collect();
            prop_assert_eq!(have, want);
            prop_assert_eq!(Tags::from_meta(&tags.to_meta()).expect("reads"), tags);
        }

        #[test]
        fn garbage_never_panics(meta in proptest::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(tags) = Tags::from_meta(&meta) {
                prop_assert_eq!(tags.iter().count(), tags.len());
            }
        }
    }
}
