//! The encryption keys of a cluster. The primary key encrypts, and any installed key can decrypt.
//!
//! The rules and error messages match the released version of memberlist (`keyring.go`), because clients see the messages in the
//! results of key operations.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::alphabet::STANDARD as ALPHABET;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use serde::de::{Deserialize, Deserializer, Error as _};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::cipher::fingerprint;
use crate::model::agent_error::{KEY_IS_PRIMARY, KEY_NOT_INSTALLED};

/// Base64 as Go decodes it: trailing bits before the padding are ignored.
const STANDARD: GeneralPurpose = GeneralPurpose::new(
    &ALPHABET,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

/// Maximum number of keys. The limit bounds the cost of undecryptable input, which is tried with every key.
pub const KEYS_MAX: usize = 64;

/// A key of 16, 24 or 32 bytes, for AES-128, 192 or 256. Its memory is zeroed when it is dropped.
#[derive(Clone)]
pub struct Key(Zeroizing<Box<[u8]>>);

impl Key {
    /// Creates a key.
    ///
    /// # Errors [`KeyringError::Size`].
    pub fn new(bytes: &[u8]) -> Result<Self, KeyringError> {
        if matches!(bytes.len(), 16 | 24 | 32) {
            Ok(Self(Zeroizing::new(bytes.into())))
        } else {
            Err(KeyringError::Size)
        }
    }

    /// The bytes of the key.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The key in base64.
    pub fn to_base64(&self) -> String {
        STANDARD.encode(self.as_bytes())
    }
}

impl FromStr for Key {
    type Err = KeyringFileError;

    /// Parses the base64 encoding produced by [`to_base64`](Self::to_base64).
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self::new(&Zeroizing::new(decode_base64(text)?))?)
    }
}

impl PartialEq for Key {
    /// Compares in constant time.
    fn eq(&self, other: &Self) -> bool {
        self.as_bytes().ct_eq(other.as_bytes()).into()
    }
}

impl Eq for Key {}

impl fmt::Debug for Key {
    /// The key is never printed.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({} bytes)", self.0.len())
    }
}

/// Why a keyring was not changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyringError {
    /// The length is not valid for AES.
    #[error("key size must be 16, 24 or 32 bytes")]
    Size,
    /// The keyring is full.
    #[error("The keyring is full ({KEYS_MAX} keys); remove a key that is no longer used")]
    Full,
    /// The key is not installed, so it can't be made primary.
    #[error("{KEY_NOT_INSTALLED}")]
    Unknown,
    /// The primary key cannot be removed.
    #[error("{KEY_IS_PRIMARY}")]
    Primary,
}

/// The keys of a node. There is always a primary key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keyring {
    /// The primary key first.
    keys: Vec<Key>,
    /// Fingerprint of the configured key that the keyring was seeded with, to be stored in the keyring file. The key itself may
    /// have been removed since.
    seed: Option<String>,
    /// Fingerprints of the last [`KEYS_MAX`] removed keys. Tracked only if `seed` is set.
    removed: Vec<String>,
}

impl Keyring {
    /// Creates a ring with one key.
    pub fn new(primary: Key) -> Self {
        Self {
            keys: vec![primary],
            seed: None,
            removed: Vec::new(),
        }
    }

    /// Creates a keyring from a configured key. The keyring file stores the key's fingerprint, so that after a restart a key
    /// rotation in the cluster can be distinguished from a configuration change.
    pub fn seeded(key: Key) -> Self {
        Self {
            seed: fingerprint(key.as_bytes()),
            ..Self::new(key)
        }
    }

    /// Reconciles a keyring loaded from a file with the configured `key`.
    ///
    /// If `key` differs from the seed, the user has changed the configuration. An installed key then becomes primary, and an
    /// unknown key replaces the whole keyring. A key that the cluster has removed is ignored, because the configuration predates
    /// the last rotation.
    ///
    /// # Errors
    /// [`KeyringError::Unknown`] if the keyring has no seed and does not contain `key`.
    pub fn resume(mut self, key: Key) -> Result<Self, KeyringError> {
        let (seed, is_known) = (fingerprint(key.as_bytes()), self.keys.contains(&key));
        let was_removed = seed.as_ref().is_some_and(|it| self.removed.contains(it));
        match &self.seed {
            Some(_) if self.seed == seed => {}
            Some(_) if is_known => self.make_primary(key.as_bytes())?,
            Some(_) if was_removed => {}
            Some(_) => return Ok(Self::seeded(key)),
            None if is_known => {}
            None => return Err(KeyringError::Unknown),
        }
        self.seed = seed;
        Ok(self)
    }

    /// The keys, starting with the primary key.
    pub fn keys(&self) -> &[Key] {
        &self.keys
    }

    /// Adds a key for decryption. A key that is already installed keeps its position.
    ///
    /// # Errors [`KeyringError::Full`].
    pub fn install(&mut self, key: Key) -> Result<(), KeyringError> {
        if self.keys.contains(&key) {
            return Ok(());
        }
        if self.keys.len() >= KEYS_MAX {
            return Err(KeyringError::Full);
        }
        self.keys.push(key);
        Ok(())
    }

    /// Makes an installed key the primary one.
    ///
    /// # Errors
    /// [`KeyringError::Unknown`].
    pub fn make_primary(&mut self, key: &[u8]) -> Result<(), KeyringError> {
        let at = self
            .keys
            .iter()
            .position(|have| have.as_bytes() == key)
            .ok_or(KeyringError::Unknown)?;
        let key = self.keys.remove(at);
        self.keys.insert(0, key);
        Ok(())
    }

    /// Removes a key. It is not an error if the key is missing.
    ///
    /// # Errors [`KeyringError::Primary`].
    pub fn remove(&mut self, key: &[u8]) -> Result<(), KeyringError> {
        match self.keys.iter().position(|have| have.as_bytes() == key) {
            Some(0) => Err(KeyringError::Primary),
            Some(at) => {
                let key = self.keys.remove(at);
                if self.seed.is_some() {
                    self.removed.extend(fingerprint(key.as_bytes()));
                    self.removed
                        .drain(..self.removed.len().saturating_sub(KEYS_MAX));
                }
                Ok(())
            }
            None => Ok(()),
        }
    }
}

/// Why a keyring file can't be used. The error never contains its keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyringFileError {
    /// The file is not a JSON array of strings.
    #[error(
        "Failed to decode keyring file: expected a JSON array of base64 keys at line {line}, column {column}"
    )]
    Json {
        /// Line of the error.
        line: usize,
        /// Column of the error.
        column: usize,
    },
    /// A key is not valid base64.
    #[error("Failed to decode key from keyring: {0}")]
    Base64(#[from] InvalidBase64),
    /// A key has an invalid length, or there are too many keys.
    #[error("Failed to restore keyring: {0}")]
    Key(#[from] KeyringError),
    /// The file contains no keys.
    #[error("Keyring file contains no keys")]
    Empty,
}

impl Keyring {
    /// Parses a keyring file: a JSON array of base64 keys, starting with the primary key. A seeded keyring wraps the array in an
    /// object that also holds the fingerprints of the seed and of removed keys.
    ///
    /// # Errors
    /// [`KeyringFileError`].
    #[cfg(feature = "cli")]
    pub fn from_json(text: &str) -> Result<Self, KeyringFileError> {
        #[derive(serde::Deserialize)]
        struct Seeded {
            begun_with: String,
            #[serde(default)]
            removed: Vec<String>,
            keys: Vec<String>,
        }
        let wrong = |error: serde_json::Error| KeyringFileError::Json {
            line: error.line(),
            column: error.column(),
        };
        if !text.trim_start().starts_with('{') {
            return Self::from_base64(serde_json::from_str(text).map_err(wrong)?);
        }
        let seeded: Seeded = serde_json::from_str(text).map_err(wrong)?;
        let mut ring = Self::from_base64(seeded.keys)?;
        (ring.seed, ring.removed) = (Some(seeded.begun_with), seeded.removed);
        Ok(ring)
    }

    fn from_base64(keys: Vec<String>) -> Result<Self, KeyringFileError> {
        let keys = Zeroizing::new(keys);
        let mut keys = keys.iter().map(|key| key.parse());
        let mut ring = Self::new(keys.next().ok_or(KeyringFileError::Empty)??);
        for key in keys {
            ring.install(key?)?;
        }
        Ok(ring)
    }

    /// Serializes the keyring in the format that `from_json` parses. The key list is formatted as in Serf.
    pub fn to_json(&self) -> String {
        // Allocate up front, because reallocation would leave copies of keys in freed memory. A key's line takes up to 50 bytes.
        let mut text = String::with_capacity(64 * (2 + self.keys.len() + self.removed.len()));
        if let Some(seed) = &self.seed {
            let removed = self.removed.iter().map(|print| format!("\"{print}\""));
            let removed = removed.collect::<Vec<_>>().join(", ");
            text.extend(["{\"begun_with\": \"", seed, "\", \"removed\": ["]);
            text.extend([&removed, "], \"keys\": "]);
        }
        let mut before = "[\n  \"";
        for key in &self.keys {
            text.extend([before, &Zeroizing::new(key.to_base64()), "\""]);
            before = ",\n  \"";
        }
        text.push_str("\n]");
        if self.seed.is_some() {
            text.push('}');
        }
        text
    }
}

impl<'de> Deserialize<'de> for Keyring {
    /// Reads the keys in base64, the primary one first, as [`to_json`](Self::to_json) writes them.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // The original error quotes the input, which may be a key.
        let keys = Vec::deserialize(deserializer)
            .map_err(|_| D::Error::custom("expected a list of keys in base64"))?;
        Self::from_base64(keys).map_err(D::Error::custom)
    }
}

/// Invalid base64, with the offset of the first wrong byte as Go reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("illegal base64 data at input byte {0}")]
pub struct InvalidBase64(pub usize);

/// Decodes base64 with padding. Line breaks are ignored, as in Go.
///
/// # Errors [`InvalidBase64`].
pub fn decode_base64(text: &str) -> Result<Vec<u8>, InvalidBase64> {
    use base64::DecodeError::{InvalidByte, InvalidLastSymbol, InvalidLength, InvalidPadding};
    let joined: Zeroizing<String> = Zeroizing::new(
        text.chars()
            .filter(|&char| char != '\n' && char != '\r')
            .collect(),
    );
    STANDARD.decode(&*joined).map_err(|error| {
        InvalidBase64(match error {
            InvalidByte(at, _) | InvalidLastSymbol { offset: at, .. } => at,
            // Go reports the start of the incomplete group of four characters.
            InvalidLength(_) | InvalidPadding => joined.trim_end_matches('=').len() / 4 * 4,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_operations_match_serf() {
        let key = |byte: u8| Key::new(&[byte; 16]).unwrap();
        let mut ring = Keyring::new(key(1));
        ring.install(key(2)).unwrap();
        ring.install(key(2)).unwrap();
        assert_eq!(ring.keys().len(), 2);
        assert_eq!(ring.make_primary(&[3; 16]), Err(KeyringError::Unknown));
        ring.make_primary(&[2; 16]).unwrap();
        assert_eq!(ring.keys(), [key(2), key(1)]);
        assert_eq!(ring.remove(&[2; 16]), Err(KeyringError::Primary));
        assert_eq!(ring.remove(&[9; 16]), Ok(()));
        ring.remove(&[1; 16]).unwrap();
        assert_eq!(ring.keys(), [key(2)]);
        assert_eq!(Key::new(&[0; 3]), Err(KeyringError::Size));
    }

    #[test]
    fn full_keyring_rejects_new_keys() {
        let key = |number: usize| Key::new(&[number as u8; 16]).unwrap();
        let mut ring = Keyring::new(key(0));
        for number in 1..KEYS_MAX {
            ring.install(key(number)).unwrap();
        }
        assert_eq!(ring.install(key(KEYS_MAX)), Err(KeyringError::Full));
        assert_eq!(ring.install(key(1)), Ok(()));
        let full = Keyring::from_json(&ring.to_json()).unwrap();
        assert_eq!(full.keys().len(), KEYS_MAX);
        let one_more = ring
            .to_json()
            .replace(']', &format!(",\"{}\"]", key(KEYS_MAX).to_base64()));
        let refused = KeyringFileError::Key(KeyringError::Full);
        assert_eq!(Keyring::from_json(&one_more), Err(refused));
        ring.remove(&[1; 16]).unwrap();
        assert_eq!(ring.install(key(KEYS_MAX)), Ok(()));
    }

    #[test]
    fn keys_are_not_shown() {
        assert_eq!(
            format!("{:?}", Key::new(&[7; 32]).unwrap()),
            "Key(32 bytes)"
        );
    }

    #[test]
    fn base64_error_offset_matches_go() {
        assert_eq!(decode_base64("xx!"), Err(InvalidBase64(2)));
        assert_eq!(decode_base64("AAAAAAAAAAA"), Err(InvalidBase64(8)));
        assert_eq!(decode_base64("AAAA\n").unwrap(), [0, 0, 0]);
        assert!(decode_base64("").unwrap().is_empty());
    }

    #[test]
    fn keyring_file_format_matches_serf() {
        let text = "[\n  \"AgICAgICAgICAgICAgICAg==\",\n  \"AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB\"\n]";
        let ring = Keyring::from_json(text).unwrap();
        assert_eq!(ring.keys()[0].as_bytes(), [2; 16]);
        assert_eq!(ring.keys()[1].as_bytes(), [1; 24]);
        assert_eq!(ring.to_json(), text);
        assert_eq!(serde_json::from_str::<Keyring>(text).unwrap(), ring);
        assert_eq!(Keyring::from_json("[]"), Err(KeyringFileError::Empty));
        assert_eq!(
            Keyring::from_json("[\"AQEB\"]"),
            Err(KeyringFileError::Key(KeyringError::Size))
        );
        assert_eq!(
            Keyring::from_json("[\"????\"]"),
            Err(KeyringFileError::Base64(InvalidBase64(0)))
        );
    }

    #[test]
    fn saved_keyring_wins_until_configured_key_changes() {
        let key = |byte: u8| Key::new(&[byte; 16]).unwrap();
        let keys = |ring: &Keyring| {
            ring.keys()
                .iter()
                .map(|key| key.as_bytes()[0])
                .collect::<Vec<_>>()
        };
        let reread = |ring: &Keyring| Keyring::from_json(&ring.to_json()).unwrap();
        // The cluster rotates from key 1 to 5 to 2, and then installs 3.
        let mut ring = Keyring::seeded(key(1)).resume(key(1)).unwrap();
        for (old, new) in [(1, 5), (5, 2)] {
            ring.install(key(new)).unwrap();
            ring.make_primary(&[new; 16]).unwrap();
            ring.remove(&[old; 16]).unwrap();
        }
        ring.install(key(3)).unwrap();
        // The configuration is updated, then restored from a backup.
        let updated = reread(&reread(&ring).resume(key(2)).unwrap());
        assert_eq!(keys(&updated.resume(key(1)).unwrap()), [2, 3]);
        for (configured, expected) in [
            (1, &[2, 3][..]),
            (2, &[2, 3]),
            (3, &[3, 2]),
            (4, &[4]),
            (5, &[2, 3]),
        ] {
            let resumed = reread(&ring).resume(key(configured)).unwrap();
            assert_eq!(keys(&resumed), expected, "{configured}");
            // Restarting with the same key changes nothing.
            let again = reread(&resumed).resume(key(configured)).unwrap();
            assert_eq!(again, resumed);
        }
        // An unseeded list, as written for `keyring_file` alone.
        let list = Keyring::from_json(&format!("[\"{}\"]", key(2).to_base64())).unwrap();
        assert_eq!(keys(&list.clone().resume(key(2)).unwrap()), [2]);
        assert_eq!(list.resume(key(1)), Err(KeyringError::Unknown));
    }

    #[test]
    fn keyring_file_error_omits_contents() {
        let error = Keyring::from_json("\n\"AQEBAQEBAQEBAQEBAQEBAQ==\"").unwrap_err();
        assert!(
            error.to_string().ends_with("at line 2, column 26"),
            "{error}"
        );
    }
}
