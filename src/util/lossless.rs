//! A lossless encoding of arbitrary bytes as `str`, similar to Python's `surrogateescape`.
//!
//! Serf's protocols treat node names, tags and event names as bytes and do not validate them as
//! UTF-8. A lossy conversion would turn one node's name into another's. This encoding lets the
//! crate store, compare and sort such values as `str`:
//!
//! - Valid UTF-8 encodes as itself.
//! - Each invalid byte maps to one character in the private use range U+10FE80 to U+10FEFF.
//! - If the input contains a character from that range, its UTF-8 bytes are escaped in the same
//!   way. Every byte sequence therefore has exactly one encoding, and every encoding decodes to one
//!   byte sequence.
//!
//! Input becomes a name or tag through [`Text`], whose constructors escape. Code that reads such a
//! value sees the escaped `str`, and [`to_bytes`] and [`to_display`] convert it, or any string that
//! was formatted from it, for output. The library's API takes and returns the escaped form.

use std::borrow::Cow;
use std::fmt;
use std::ops::Deref;

/// Escape character for the byte 0x80.
const FIRST_ESCAPE_CHAR: char = '\u{10fe80}';
/// Escape character for the byte 0xff.
const LAST_ESCAPE_CHAR: char = '\u{10feff}';
/// UTF-8 prefix shared by all escape characters. Text without this prefix encodes as itself, which
/// is the common case.
const ESCAPE_PREFIX: [u8; 2] = [0xf4, 0x8f];
/// Replaces invalid bytes in human-readable output.
const REPLACEMENT_CHAR: char = char::REPLACEMENT_CHARACTER;

/// A node name, event name or tag: arbitrary bytes, held as a string.
///
/// Create one from a string with `From`, or with [`from_bytes`](Self::from_bytes). It dereferences
/// to a `str` that equals the input, unless the input has invalid UTF-8 or characters from U+10FE80
/// to U+10FEFF. Those bytes are escaped, so wrap a `str` that came from a `Text` with
/// [`from_escaped`](Self::from_escaped) instead of converting it again.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Text<'a>(Cow<'a, str>);

impl<'a> Text<'a> {
    /// Escapes arbitrary bytes. Borrows the input unless it needs escaping.
    pub fn from_bytes(bytes: &'a [u8]) -> Self {
        Self(from_bytes(bytes))
    }

    /// Wraps a string that is already escaped, such as a member's name, without escaping it again.
    pub const fn from_escaped(escaped: &'a str) -> Self {
        Self(Cow::Borrowed(escaped))
    }

    /// Converts a string from the library's API. The application may have read it from the same
    /// API, as it does a member's name, so escapes in it keep their meaning.
    pub fn from_application(text: &'a str) -> Self {
        match to_bytes(text) {
            Cow::Borrowed(_) => Self::from_escaped(text),
            // Escapes that add up to valid UTF-8 must not remain a second encoding of that text.
            Cow::Owned(bytes) => Text::from_bytes(&bytes).into_static(),
        }
    }

    /// Returns the escaped string.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the escaped string, which is still borrowed if possible.
    pub fn into_escaped(self) -> Cow<'a, str> {
        self.0
    }

    /// Returns the escaped string. Allocates only if the string is borrowed.
    #[must_use]
    pub fn into_owned(self) -> String {
        self.0.into_owned()
    }

    /// Detaches the text from the input that it borrows.
    #[must_use]
    pub fn into_static(self) -> Text<'static> {
        Text(self.into_owned().into())
    }
}

impl<'a> From<&'a str> for Text<'a> {
    fn from(text: &'a str) -> Self {
        if is_escape_free(text.as_bytes()) {
            Self(text.into())
        } else {
            Self::from_bytes(text.as_bytes())
        }
    }
}

impl<'a> From<&'a String> for Text<'a> {
    fn from(text: &'a String) -> Self {
        text.as_str().into()
    }
}

impl From<String> for Text<'_> {
    fn from(text: String) -> Self {
        if is_escape_free(text.as_bytes()) {
            Self(text.into())
        } else {
            Self(escape(text.as_bytes()).into())
        }
    }
}

impl<'a> From<&'a Text<'_>> for Text<'a> {
    fn from(text: &'a Text<'_>) -> Self {
        Self::from_escaped(text.as_str())
    }
}

impl AsRef<str> for Text<'_> {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl PartialEq<&str> for Text<'_> {
    fn eq(&self, escaped: &&str) -> bool {
        self.0 == *escaped
    }
}

impl PartialEq<Text<'_>> for &str {
    fn eq(&self, text: &Text<'_>) -> bool {
        text == self
    }
}

impl fmt::Display for Text<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for Text<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

/// Escapes arbitrary bytes. Borrows the input unless it needs escaping.
pub fn from_bytes(bytes: &[u8]) -> Cow<'_, str> {
    match std::str::from_utf8(bytes) {
        Ok(text) if is_escape_free(bytes) => Cow::Borrowed(text),
        _ => Cow::Owned(escape(bytes)),
    }
}

/// Decodes `text` to the original bytes.
pub fn to_bytes(text: &str) -> Cow<'_, [u8]> {
    if is_escape_free(text.as_bytes()) {
        return Cow::Borrowed(text.as_bytes());
    }
    let mut bytes = Vec::with_capacity(text.len());
    for character in text.chars() {
        match unescape_char(character) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    Cow::Owned(bytes)
}

/// Returns the decoded length of `text`, in bytes.
pub fn decoded_len(text: &str) -> usize {
    if is_escape_free(text.as_bytes()) {
        return text.len();
    }

    let decoded_char_len = |character| match unescape_char(character) {
        Some(_) => 1,
        None => character.len_utf8(),
    };
    text.chars().map(decoded_char_len).sum()
}

/// Decodes `text` for display, replacing each invalid UTF-8 byte with U+FFFD.
pub fn to_display(text: &str) -> Cow<'_, str> {
    if is_escape_free(text.as_bytes()) {
        return Cow::Borrowed(text);
    }
    let mut displayed = String::with_capacity(text.len());
    for chunk in to_bytes(text).utf8_chunks() {
        displayed.push_str(chunk.valid());
        displayed.extend(chunk.invalid().iter().map(|_| REPLACEMENT_CHAR));
    }
    if displayed == text {
        return Cow::Borrowed(text);
    }
    Cow::Owned(displayed)
}

/// Decodes `text` for a label that identifies a series of metrics. Each invalid byte is spelled as
/// `\xNN`, because U+FFFD would merge the series of different names.
#[cfg(feature = "node")]
pub(crate) fn to_label(text: &str) -> Cow<'_, str> {
    if is_escape_free(text.as_bytes()) {
        return Cow::Borrowed(text);
    }
    let mut label = String::with_capacity(text.len());
    for chunk in to_bytes(text).utf8_chunks() {
        label.push_str(chunk.valid());
        label.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    Cow::Owned(label)
}

/// Decodes `text`, or returns `None` if the original bytes are not valid UTF-8.
pub fn to_text(text: &str) -> Option<Cow<'_, str>> {
    match to_bytes(text) {
        Cow::Borrowed(_) => Some(Cow::Borrowed(text)),
        Cow::Owned(bytes) => String::from_utf8(bytes).ok().map(Cow::Owned),
    }
}

/// Returns the byte that an escape character stands for, or `None` for an ordinary character.
pub fn unescape_char(character: char) -> Option<u8> {
    match character {
        FIRST_ESCAPE_CHAR..=LAST_ESCAPE_CHAR => Some((u32::from(character) & 0xff) as u8),
        _ => None,
    }
}

/// Whether `bytes` is free of escape characters. The check is conservative: it returns `false` for
/// any occurrence of their UTF-8 prefix.
#[inline]
pub fn is_escape_free(bytes: &[u8]) -> bool {
    // Each check is much faster than the next, and the first nearly always decides.
    bytes.is_ascii()
        || !bytes.contains(&ESCAPE_PREFIX[0])
        || !bytes
            .windows(ESCAPE_PREFIX.len())
            .any(|window| window == ESCAPE_PREFIX)
}

/// The slow path of `from_bytes`: escapes each invalid byte, and each byte of a character from the
/// escape range.
fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len() + 16);
    let push_escaped = |text: &mut String, byte: u8| {
        // Bytes below 0x80 are always valid UTF-8 and never reach this point.
        let offset = u32::from(byte) - 0x80;
        text.extend(char::from_u32(u32::from(FIRST_ESCAPE_CHAR) + offset));
    };
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            if unescape_char(character).is_none() {
                text.push(character);
                continue;
            }
            for byte in character.encode_utf8(&mut [0; 4]).bytes() {
                push_escaped(&mut text, byte);
            }
        }
        for &byte in chunk.invalid() {
            push_escaped(&mut text, byte);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Generates byte strings biased toward the edge cases: escape characters, truncated escape
    /// characters and stray continuation bytes.
    fn arbitrary_bytes() -> impl Strategy<Value = Vec<u8>> {
        let fragment = prop_oneof![
            ".{0,5}".prop_map(String::into_bytes),
            proptest::collection::vec(any::<u8>(), 0..6),
            proptest::char::range(FIRST_ESCAPE_CHAR, LAST_ESCAPE_CHAR)
                .prop_map(|character| character.to_string().into_bytes()),
            Just(vec![0xf4, 0x8f, 0xba]),
            Just(vec![0x80]),
        ];
        proptest::collection::vec(fragment, 0..8).prop_map(|fragments| fragments.concat())
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_round_trip(bytes in arbitrary_bytes()) {
            let text = from_bytes(&bytes);
            prop_assert_eq!(&*to_bytes(&text), &*bytes);
            prop_assert_eq!(decoded_len(&text), bytes.len());
        }

        #[test]
        fn strings_are_escaped_like_their_bytes(bytes in arbitrary_bytes()) {
            let string = String::from_utf8_lossy(&bytes).into_owned();
            let text = Text::from_bytes(string.as_bytes());
            prop_assert_eq!(&Text::from(&string), &text);
            prop_assert_eq!(&Text::from(string.clone()), &text);
            prop_assert_eq!(&Text::from(&text), &text);
        }

        #[test]
        fn encoding_is_injective(left in arbitrary_bytes(), right in arbitrary_bytes()) {
            prop_assert_eq!(from_bytes(&left) == from_bytes(&right), left == right);
        }

        #[test]
        fn valid_utf8_encodes_as_itself(text in "[^\u{10fe80}-\u{10feff}]{0,20}") {
            prop_assert_eq!(&*from_bytes(text.as_bytes()), &*text);
            prop_assert_eq!(&*to_display(&text), &*text);
        }
    }

    #[test]
    fn invalid_utf8_is_replaced_by_to_display_and_rejected_by_to_text() {
        let text = from_bytes(b"caf\xe9 \xf4\x8f\xba\x80 \xf4\x8f\xbf\xbd");
        assert_eq!(to_display(&text), "caf\u{fffd} \u{10fe80} \u{10fffd}");
        assert!(matches!(from_bytes("größe".as_bytes()), Cow::Borrowed(_)));
        let with_escape_char = "größe \u{10fe80}";
        assert_eq!(
            to_text(&from_bytes(with_escape_char.as_bytes())).as_deref(),
            Some(with_escape_char)
        );
        assert_eq!(to_text(&text), None);
    }
}
