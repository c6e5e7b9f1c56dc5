//! The one reader of the JSON that people write: configuration files, the tags file, the keyring
//! and HTTP bodies.
//!
//! `serde_json` validates a [`Document`] without building a tree, which would take up to a hundred
//! times the size of the text. A [`Value`] is only a slice of that text, and is parsed when its
//! caller asks for it. The slice's offset gives every [`JsonError`] its line and column.
//!
//! Invariant: an error may quote the name of a field, but never a value, which may be a secret.

mod error;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::ControlFlow;

use serde::de::{Deserialize, Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;
use zeroize::Zeroizing;

pub use self::error::{Cause, JsonError};

/// Some editors begin a UTF-8 file with this character.
const BYTE_ORDER_MARK: &str = "\u{feff}";
/// The peak memory of lossy decoding, per byte of input: the input itself, and a string that
/// doubles twice, because U+FFFD has three bytes.
const LOSSY_DECODING_FACTOR: usize = 1 + 2 + 4;

/// Maximum nesting of arrays and objects, as in Go. The parser keeps a byte for each level.
const DEPTH_MAX: usize = 10_000;

/// The text of a file or a body. It is wiped on drop, because it may contain secrets.
pub struct Document {
    text: Zeroizing<String>,
    /// The offset of the first replacement for a byte that is not UTF-8.
    first_invalid_offset: Option<usize>,
}

impl Document {
    /// Decodes UTF-8. Invalid sequences become U+FFFD.
    pub fn decode(bytes: &[u8]) -> Self {
        let bytes = bytes
            .strip_prefix(BYTE_ORDER_MARK.as_bytes())
            .unwrap_or(bytes);
        Self {
            text: Zeroizing::new(String::from_utf8_lossy(bytes).into_owned()),
            first_invalid_offset: str::from_utf8(bytes).err().map(|error| error.valid_up_to()),
        }
    }

    /// Like [`decode`](Self::decode), but makes no copy of valid UTF-8.
    ///
    /// # Errors
    /// Fails if there are invalid bytes, and replacing them could take more than `bytes_max`,
    /// or than is available.
    pub fn decode_file(mut bytes: Zeroizing<Vec<u8>>, bytes_max: usize) -> Result<Self, JsonError> {
        if bytes.starts_with(BYTE_ORDER_MARK.as_bytes()) {
            bytes.drain(..BYTE_ORDER_MARK.len());
        }
        let bytes = match String::from_utf8(std::mem::take(&mut *bytes)) {
            Ok(text) => {
                return Ok(Self {
                    text: Zeroizing::new(text),
                    first_invalid_offset: None,
                });
            }
            Err(error) => Zeroizing::new(error.into_bytes()),
        };
        let peak_bytes = bytes.len().saturating_mul(LOSSY_DECODING_FACTOR);
        if peak_bytes > bytes_max || !can_allocate(peak_bytes) {
            let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
            return Err(JsonError::at(valid, valid.len(), Cause::NotUtf8));
        }
        Ok(Self::decode(&bytes))
    }

    /// Where the bytes were not UTF-8, if anywhere. The document may be valid JSON nevertheless.
    pub fn encoding_error(&self) -> Option<JsonError> {
        let offset = self.first_invalid_offset?;
        Some(JsonError::at(&self.text, offset, Cause::NotUtf8))
    }

    /// Validates the document, and returns its value. `expected` describes that value for errors.
    ///
    /// # Errors
    /// Fails unless the text is exactly one JSON value.
    pub fn parse(&self, expected: &'static str) -> Result<Value<'_>, JsonError> {
        self.check_depth()?;
        let value = serde_json::from_str(&self.text);
        self.to_value(value, expected)
    }

    /// Like [`parse`](Self::parse), but also accepts text after the value, and returns whether
    /// there is any.
    ///
    /// # Errors
    /// Fails unless the text begins with a JSON value.
    #[cfg(feature = "cli")]
    pub fn parse_first(&self, expected: &'static str) -> Result<(Value<'_>, bool), JsonError> {
        self.check_depth()?;
        let mut deserializer = serde_json::Deserializer::from_str(&self.text);
        let value = self.to_value(Deserialize::deserialize(&mut deserializer), expected)?;
        Ok((value, deserializer.end().is_err()))
    }

    /// Fails if the first array or object is nested too deeply.
    fn check_depth(&self) -> Result<(), JsonError> {
        let is_opening = |byte: &u8| matches!(byte, b'[' | b'{');
        // Counting is much faster than following the strings.
        if self.text.bytes().filter(is_opening).count() <= DEPTH_MAX {
            return Ok(());
        }
        let mut depth = 0;
        for (offset, byte) in bytes_outside_strings(&self.text) {
            match byte {
                b'[' | b'{' if depth == DEPTH_MAX => {
                    return Err(JsonError::at(&self.text, offset, Cause::TooDeep(DEPTH_MAX)));
                }
                b'[' | b'{' => depth += 1,
                b']' | b'}' if depth <= 1 => break,
                b']' | b'}' => depth -= 1,
                _ => {}
            }
        }
        Ok(())
    }

    fn to_value<'a>(
        &'a self,
        parsed: serde_json::Result<&'a RawValue>,
        expected: &'static str,
    ) -> Result<Value<'a>, JsonError> {
        match parsed {
            Ok(raw) => Ok(Value {
                document: &self.text,
                text: raw.get(),
            }),
            Err(error) => Err(JsonError::diagnose(
                &self.text,
                self.first_invalid_offset,
                &error,
                expected,
            )),
        }
    }
}

/// The stacks of threads count toward a small host's limit, so only an attempt shows what is left.
fn can_allocate(bytes: usize) -> bool {
    let mut buffer = Vec::<u8>::new();
    // Without this hint, the compiler may omit an allocation that is never used.
    std::hint::black_box(&mut buffer)
        .try_reserve_exact(bytes)
        .is_ok()
}

/// The bytes of `text` that are not between quotes, with their offsets.
fn bytes_outside_strings(text: &str) -> impl Iterator<Item = (usize, u8)> {
    let mut is_in_string = false;
    let mut is_escaped = false;
    text.bytes().enumerate().filter(move |(_, byte)| {
        if *byte == b'"' && !is_escaped {
            is_in_string = !is_in_string;
            return true;
        }
        is_escaped = is_in_string && !is_escaped && *byte == b'\\';
        !is_in_string
    })
}

/// A value, or the name of a field, with valid syntax.
#[derive(Clone, Copy)]
pub struct Value<'a> {
    document: &'a str,
    /// The part of `document` that spells the value.
    text: &'a str,
}

/// An object whose values are strings or null.
#[derive(Default)]
pub struct StringMap {
    /// The last value of each name.
    pub entries: BTreeMap<String, Option<String>>,
    /// The first name that has several different values.
    pub repetition: Option<JsonError>,
}

impl<'a> Value<'a> {
    /// The value as it is written.
    pub const fn as_written(self) -> &'a str {
        self.text
    }

    /// Whether the value is `null`.
    pub fn is_null(self) -> bool {
        self.text == "null"
    }

    /// Whether the value is an object.
    pub fn is_object(self) -> bool {
        self.text.starts_with('{')
    }

    /// The length of all strings and names in the value as they are written, which bounds the text
    /// that reading it copies.
    pub fn string_bytes(self) -> usize {
        self.text.len() - bytes_outside_strings(self.text).count()
    }

    /// Returns an error at the start of this value.
    pub fn error(self, cause: Cause) -> JsonError {
        JsonError::at(self.document, self.offset(), cause)
    }

    /// The line on which the value starts, counted from 1.
    #[cfg(feature = "cli")]
    pub fn line(self) -> usize {
        error::line_and_column(self.document, self.offset()).0
    }

    fn offset(self) -> usize {
        self.text.as_ptr().addr() - self.document.as_ptr().addr()
    }

    /// Converts the value to `T`, which `expected` describes.
    ///
    /// # Errors
    /// Fails if the value has another shape.
    pub fn read<T: Deserialize<'a>>(self, expected: &'static str) -> Result<T, JsonError> {
        serde_json::from_str(self.text).map_err(|error| {
            // serde's message for a wrong type quotes the value.
            let cause = if error.is_data() {
                Cause::WrongType(expected)
            } else {
                Cause::syntax(&error)
            };
            let offset = self.offset() + error::offset_of(self.text, &error);
            JsonError::at(self.document, offset, cause)
        })
    }

    /// Passes the name and the value of each field to `visit`, in the order of the text, until it
    /// breaks. Does nothing unless this is an object.
    pub fn visit_fields(self, visit: impl FnMut(Self, Self) -> ControlFlow<()>) {
        let visitor = FieldVisitor {
            document: self.document,
            visit,
        };
        // The syntax is valid, so this fails only for another type, or after a break.
        let _ = serde_json::Deserializer::from_str(self.text).deserialize_map(visitor);
    }

    /// Reads an object of strings, which `expected` describes.
    ///
    /// # Errors
    /// Fails if the value has another shape, or more than `names_max` names.
    pub fn read_string_map(
        self,
        expected: &'static str,
        names_max: usize,
    ) -> Result<StringMap, JsonError> {
        if !self.is_object() {
            return Err(self.error(Cause::WrongType(expected)));
        }
        let mut map = StringMap::default();
        let mut values = BTreeMap::new();
        let mut add = |name: Self, value: Self| {
            let key: String = name.read("a name")?;
            if let Some(earlier) = values.insert(key.clone(), value)
                && earlier.text != value.text
                && map.repetition.is_none()
            {
                map.repetition = Some(name.error(Cause::Repeated(key)));
            }
            if values.len() > names_max {
                return Err(name.error(Cause::TooManyNames(names_max)));
            }
            Ok(())
        };
        let mut result = Ok(());
        self.visit_fields(|name, value| {
            result = add(name, value);
            match result {
                Ok(()) => ControlFlow::Continue(()),
                Err(_) => ControlFlow::Break(()),
            }
        });
        result?;

        for (name, value) in values {
            if !value.is_null() && !value.text.starts_with('"') {
                return Err(value.error(Cause::NotAString(name)));
            }
            map.entries.insert(name, value.read("a string")?);
        }
        Ok(map)
    }
}

struct FieldVisitor<'a, F> {
    document: &'a str,
    visit: F,
}

impl<'a, F: FnMut(Value<'a>, Value<'a>) -> ControlFlow<()>> Visitor<'a> for FieldVisitor<'a, F> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut fields: A) -> Result<(), A::Error> {
        let document = self.document;
        let to_value = |raw: &'a RawValue| Value {
            document,
            text: raw.get(),
        };
        while let Some((name, value)) = fields.next_entry()? {
            if (self.visit)(to_value(name), to_value(value)).is_break() {
                break;
            }
        }
        Ok(())
    }
}
