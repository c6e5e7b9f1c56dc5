//! The encryption keys of a cluster. The primary key encrypts, and any installed key can decrypt.
//!
//! The rules and error messages match the released version of memberlist (`keyring.go`), because
//! clients see the messages in the results of key operations.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::alphabet::STANDARD as ALPHABET;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use serde::de::{Deserialize, Deserializer, Error as _};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::cipher::fingerprint;
use crate::model::agent_error::{KEY_IS_PRIMARY_MESSAGE, KEY_NOT_INSTALLED_MESSAGE};
use crate::util::json::{Document, JsonError};

/// Base64 as Go decodes it: trailing bits before the padding are ignored.
const GO_BASE64: GeneralPurpose = GeneralPurpose::new(
    &ALPHABET,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

/// Maximum number of keys. The limit bounds the cost of undecryptable input, which is tried with
/// every key.
pub const KEYS_MAX: usize = 64;
/// Upper bound for the size of one key or fingerprint in a keyring file, with its punctuation.
const JSON_ENTRY_BYTES_MAX: usize = 64;

/// A key of 16, 24 or 32 bytes, for AES-128, 192 or 256. The bytes are zeroized on drop.
#[derive(Clone)]
pub struct EncryptionKey(Zeroizing<Box<[u8]>>);

impl EncryptionKey {
    /// Copies `bytes` into a new key.
    ///
    /// # Errors
    /// Returns [`KeyringError::InvalidKeyLength`] unless the length is 16, 24 or 32 bytes.
    pub fn new(bytes: &[u8]) -> Result<Self, KeyringError> {
        if matches!(bytes.len(), 16 | 24 | 32) {
            Ok(Self(Zeroizing::new(bytes.into())))
        } else {
            Err(KeyringError::InvalidKeyLength)
        }
    }

    /// The raw key material. Copies are not zeroized automatically.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Encodes the key in padded base64, the form used in configuration files and key commands.
    pub fn to_base64(&self) -> String {
        GO_BASE64.encode(self.as_bytes())
    }
}

impl FromStr for EncryptionKey {
    type Err = KeyringFileError;

    /// Parses the base64 encoding produced by [`to_base64`](Self::to_base64).
    fn from_str(encoded: &str) -> Result<Self, Self::Err> {
        let bytes = Zeroizing::new(decode_base64(encoded)?);
        Ok(Self::new(&bytes)?)
    }
}

impl PartialEq for EncryptionKey {
    /// Compares in constant time.
    fn eq(&self, other: &Self) -> bool {
        self.as_bytes().ct_eq(other.as_bytes()).into()
    }
}

impl Eq for EncryptionKey {}

impl fmt::Debug for EncryptionKey {
    /// Prints only the length, so that key material cannot reach a log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({} bytes)", self.0.len())
    }
}

/// Why a key or a keyring operation was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyringError {
    /// The length is not valid for AES.
    #[error("key size must be 16, 24 or 32 bytes")]
    InvalidKeyLength,
    /// The keyring already holds the maximum of 64 keys.
    #[error("The keyring is full ({KEYS_MAX} keys); remove a key that is no longer used")]
    Full,
    /// The key is not installed, so it can't be made primary.
    #[error("{KEY_NOT_INSTALLED_MESSAGE}")]
    NotInstalled,
    /// The primary key cannot be removed.
    #[error("{KEY_IS_PRIMARY_MESSAGE}")]
    RemovingPrimary,
}

/// The encryption keys of a node: one primary key, and optional secondary keys that are used only
/// to decrypt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keyring {
    /// The installed keys. The first is the primary key.
    keys: Vec<EncryptionKey>,
    /// Fingerprint of the *configured key*, the key in the agent's configuration that this keyring
    /// was created from. The fingerprint is saved in the keyring file, and remains after a key
    /// rotation has removed the key.
    configured_key_fingerprint: Option<String>,
    /// Fingerprints of the last [`KEYS_MAX`] removed keys. They let `reconcile` recognize an
    /// outdated configuration, and are tracked only if there is a configured key.
    removed_fingerprints: Vec<String>,
    /// The keyring that an unknown configured key has replaced. It decrypts nothing, and is kept
    /// until the keys change, in case that key was a mistake. It has no displaced keyring itself.
    displaced: Option<Box<Self>>,
}

impl Keyring {
    /// Creates a keyring with only a primary key.
    pub fn new(primary: EncryptionKey) -> Self {
        Self {
            keys: vec![primary],
            configured_key_fingerprint: None,
            removed_fingerprints: Vec::new(),
            displaced: None,
        }
    }

    /// Creates a keyring from a configured key. The keyring file stores the key's fingerprint, so
    /// that after a restart a key rotation in the cluster can be distinguished from a configuration
    /// change.
    pub fn from_configured_key(key: EncryptionKey) -> Self {
        Self {
            configured_key_fingerprint: fingerprint(key.as_bytes()),
            ..Self::new(key)
        }
    }

    /// Reconciles a keyring loaded from a file with the configured `key`.
    ///
    /// The result depends on what `key` is:
    ///
    /// - The previously configured key: the configuration has not changed, so the keyring is kept.
    /// - Another installed key: that key becomes the primary key.
    /// - A key that the cluster has removed: the configuration predates a rotation, so the keyring
    ///   is kept.
    /// - A key that the displaced keyring knows in one of these ways: that keyring returns.
    /// - An unknown key: that key displaces the whole keyring.
    ///
    /// A keyring that records no configured key is kept, provided that it contains `key`.
    ///
    /// # Errors
    /// Returns [`KeyringError::NotInstalled`] if the keyring records no configured key and does not
    /// contain `key`.
    pub fn reconcile(mut self, key: EncryptionKey) -> Result<Self, KeyringError> {
        let key_fingerprint = fingerprint(key.as_bytes());
        let is_installed = self.keys.contains(&key);
        match &self.configured_key_fingerprint {
            Some(_) if self.configured_key_fingerprint == key_fingerprint => {}
            Some(_) if is_installed => self.make_primary(key.as_bytes())?,
            Some(_) if self.knows(&key) => {}
            Some(_) => return self.replace(key),
            None if is_installed => {}
            None => return Err(KeyringError::NotInstalled),
        }
        self.configured_key_fingerprint = key_fingerprint;
        Ok(self)
    }

    /// Whether `key` is the configured key, an installed key or a removed key.
    fn knows(&self, key: &EncryptionKey) -> bool {
        let mut fingerprints = self
            .removed_fingerprints
            .iter()
            .chain(&self.configured_key_fingerprint);
        self.keys.contains(key)
            || fingerprint(key.as_bytes())
                .is_some_and(|wanted| fingerprints.any(|known| *known == wanted))
    }

    /// Whether configuring `key` would bring back the displaced keyring.
    pub(crate) fn is_restored_by(&self, key: &EncryptionKey) -> bool {
        !self.knows(key)
            && self
                .displaced
                .as_ref()
                .is_some_and(|displaced| displaced.knows(key))
    }

    /// Returns the keyring for a configured key that this one does not know.
    fn replace(mut self, key: EncryptionKey) -> Result<Self, KeyringError> {
        let displaced = match self.displaced.take() {
            Some(displaced) if displaced.knows(&key) => return displaced.reconcile(key),
            // A second wrong key must not push the cluster's keys out.
            Some(displaced) => Some(displaced),
            // The old configuration has the only key of a keyring that has never changed.
            None if self.keys.len() == 1 && self.removed_fingerprints.is_empty() => None,
            None => Some(Box::new(self)),
        };
        Ok(Self {
            displaced,
            ..Self::from_configured_key(key)
        })
    }

    /// The keys, starting with the primary key.
    pub fn keys(&self) -> &[EncryptionKey] {
        &self.keys
    }

    /// Adds a key for decryption. A key that is already installed keeps its position.
    ///
    /// # Errors
    /// Returns [`KeyringError::Full`] if the keyring already has the maximum number of keys.
    pub fn install(&mut self, key: EncryptionKey) -> Result<(), KeyringError> {
        if self.keys.contains(&key) {
            return Ok(());
        }
        if self.keys.len() >= KEYS_MAX {
            return Err(KeyringError::Full);
        }
        self.keys.push(key);
        // Every other change needs a second key, and so follows this one.
        self.displaced = None;
        Ok(())
    }

    /// Makes an installed key the primary key.
    ///
    /// # Errors
    /// Returns [`KeyringError::NotInstalled`] if the key is not installed.
    pub fn make_primary(&mut self, key: &[u8]) -> Result<(), KeyringError> {
        let index = self
            .keys
            .iter()
            .position(|installed| installed.as_bytes() == key)
            .ok_or(KeyringError::NotInstalled)?;
        let key = self.keys.remove(index);
        self.keys.insert(0, key);
        Ok(())
    }

    /// Removes a key. It is not an error if the key is missing.
    ///
    /// # Errors
    /// Returns [`KeyringError::RemovingPrimary`] if the key is the primary key.
    pub fn remove(&mut self, key: &[u8]) -> Result<(), KeyringError> {
        let position = self
            .keys
            .iter()
            .position(|installed| installed.as_bytes() == key);
        match position {
            Some(0) => Err(KeyringError::RemovingPrimary),
            Some(index) => {
                let key = self.keys.remove(index);
                if self.configured_key_fingerprint.is_some() {
                    self.removed_fingerprints
                        .extend(fingerprint(key.as_bytes()));
                    let excess_count = self.removed_fingerprints.len().saturating_sub(KEYS_MAX);
                    self.removed_fingerprints.drain(..excess_count);
                }
                Ok(())
            }
            None => Ok(()),
        }
    }
}

/// Why a keyring file cannot be used. The error never contains key material.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyringFileError {
    /// The file is not a JSON array of strings.
    #[error("Failed to decode keyring file: {0}")]
    Json(#[from] JsonError),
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

/// The content of a keyring file with a configured key. The field names are those of the format.
#[derive(serde::Deserialize)]
struct FileWithFingerprints {
    /// Fingerprint of the configured key.
    begun_with: String,
    #[serde(default)]
    removed: Vec<String>,
    keys: Vec<String>,
    displaced: Option<Box<Self>>,
}

impl Keyring {
    /// Parses a keyring file: a JSON array of base64 keys, starting with the primary key. If the
    /// keyring has a configured key, an object wraps the array and adds the fingerprints of that
    /// key and of removed keys, and the displaced keyring.
    ///
    /// # Errors
    /// Returns a [`KeyringFileError`] if the JSON or a key is invalid, or if there are no keys or
    /// too many.
    pub fn from_json(json: impl AsRef<[u8]>) -> Result<Self, KeyringFileError> {
        const EXPECTED: &str = "a JSON array of base64 keys";
        let document = Document::decode(json.as_ref());
        let value = document.parse(EXPECTED)?;
        if value.is_object() {
            return Self::from_file(value.read(EXPECTED)?);
        }
        Self::from_base64(value.read(EXPECTED)?)
    }

    fn from_file(file: FileWithFingerprints) -> Result<Self, KeyringFileError> {
        let mut keyring = Self::from_base64(file.keys)?;
        keyring.configured_key_fingerprint = Some(file.begun_with);
        keyring.removed_fingerprints = file.removed;
        if let Some(displaced) = file.displaced {
            keyring.displaced = Some(Box::new(Self::from_file(*displaced)?));
        }
        Ok(keyring)
    }

    /// Builds a keyring from base64 keys, of which the first is the primary key.
    fn from_base64(encoded_keys: Vec<String>) -> Result<Self, KeyringFileError> {
        let encoded_keys = Zeroizing::new(encoded_keys);
        let mut keys = encoded_keys.iter().map(|encoded| encoded.parse());
        let primary = keys.next().ok_or(KeyringFileError::Empty)?;
        let mut keyring = Self::new(primary?);
        for key in keys {
            keyring.install(key?)?;
        }
        Ok(keyring)
    }

    /// Serializes the keyring in the format that `from_json` parses. The key list is formatted as
    /// in Serf.
    pub fn to_json(&self) -> String {
        // Allocate up front, because reallocation would leave copies of keys in freed memory.
        let mut json = String::with_capacity(self.json_bytes_max());
        self.write_json(&mut json);
        json
    }

    fn json_bytes_max(&self) -> usize {
        // The two additional entries cover the configured key and the field names.
        let entry_count = 2 + self.keys.len() + self.removed_fingerprints.len();
        let displaced_bytes = self.displaced.as_deref().map_or(0, Self::json_bytes_max);
        JSON_ENTRY_BYTES_MAX * entry_count + displaced_bytes
    }

    fn write_json(&self, json: &mut String) {
        if let Some(configured_key_fingerprint) = &self.configured_key_fingerprint {
            let quoted_fingerprints = self
                .removed_fingerprints
                .iter()
                .map(|removed_fingerprint| format!("\"{removed_fingerprint}\""));
            let removed_list = quoted_fingerprints.collect::<Vec<_>>().join(", ");
            json.extend([
                "{\"begun_with\": \"",
                configured_key_fingerprint,
                "\", \"removed\": [",
            ]);
            json.extend([&removed_list, "], \"keys\": "]);
        }

        let mut separator = "[\n  \"";
        for key in &self.keys {
            json.extend([separator, &Zeroizing::new(key.to_base64()), "\""]);
            separator = ",\n  \"";
        }
        json.push_str("\n]");
        if let Some(displaced) = &self.displaced {
            json.push_str(", \"displaced\": ");
            displaced.write_json(json);
        }
        if self.configured_key_fingerprint.is_some() {
            json.push('}');
        }
    }
}

impl<'de> Deserialize<'de> for Keyring {
    /// Reads a list of base64 keys, starting with the primary key, as [`to_json`](Self::to_json)
    /// writes it for a keyring without a configured key.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // Discard serde's error, because it quotes the input, which may be a key.
        let keys = Vec::deserialize(deserializer)
            .map_err(|_| D::Error::custom("expected a list of keys in base64"))?;
        Self::from_base64(keys).map_err(D::Error::custom)
    }
}

/// Invalid base64, with the offset of the first invalid byte as Go reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("illegal base64 data at input byte {0}")]
pub struct InvalidBase64(pub usize);

/// Decodes base64 with padding. Line breaks are ignored, as in Go.
///
/// # Errors
/// Returns [`InvalidBase64`] with the offset of the invalid input.
pub fn decode_base64(encoded: &str) -> Result<Vec<u8>, InvalidBase64> {
    use base64::DecodeError::{InvalidByte, InvalidLastSymbol, InvalidLength, InvalidPadding};
    let single_line: Zeroizing<String> = Zeroizing::new(
        encoded
            .chars()
            .filter(|&character| character != '\n' && character != '\r')
            .collect(),
    );
    GO_BASE64.decode(&*single_line).map_err(|error| {
        InvalidBase64(match error {
            InvalidByte(offset, _) | InvalidLastSymbol { offset, .. } => offset,
            // Go reports the start of the incomplete group of four characters.
            InvalidLength(_) | InvalidPadding => single_line.trim_end_matches('=').len() / 4 * 4,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_operations_match_serf() {
        let key = |byte: u8| EncryptionKey::new(&[byte; 16]).unwrap();
        let mut keyring = Keyring::new(key(1));
        keyring.install(key(2)).unwrap();
        keyring.install(key(2)).unwrap();
        assert_eq!(keyring.keys().len(), 2);
        assert_eq!(
            keyring.make_primary(&[3; 16]),
            Err(KeyringError::NotInstalled)
        );
        keyring.make_primary(&[2; 16]).unwrap();
        assert_eq!(keyring.keys(), [key(2), key(1)]);
        assert_eq!(keyring.remove(&[2; 16]), Err(KeyringError::RemovingPrimary));
        assert_eq!(keyring.remove(&[9; 16]), Ok(()));
        keyring.remove(&[1; 16]).unwrap();
        assert_eq!(keyring.keys(), [key(2)]);
        assert_eq!(
            EncryptionKey::new(&[0; 3]),
            Err(KeyringError::InvalidKeyLength)
        );
    }

    #[test]
    fn full_keyring_rejects_new_keys() {
        let key = |index: usize| EncryptionKey::new(&[index as u8; 16]).unwrap();
        let mut keyring = Keyring::new(key(0));
        for index in 1..KEYS_MAX {
            keyring.install(key(index)).unwrap();
        }
        assert_eq!(keyring.install(key(KEYS_MAX)), Err(KeyringError::Full));
        assert_eq!(keyring.install(key(1)), Ok(()));
        let reloaded = Keyring::from_json(keyring.to_json()).unwrap();
        assert_eq!(reloaded.keys().len(), KEYS_MAX);
        let oversized_json = keyring
            .to_json()
            .replace(']', &format!(",\"{}\"]", key(KEYS_MAX).to_base64()));
        let expected = KeyringFileError::Key(KeyringError::Full);
        assert_eq!(Keyring::from_json(&oversized_json), Err(expected));
        keyring.remove(&[1; 16]).unwrap();
        assert_eq!(keyring.install(key(KEYS_MAX)), Ok(()));
    }

    #[test]
    fn debug_output_omits_key_bytes() {
        assert_eq!(
            format!("{:?}", EncryptionKey::new(&[7; 32]).unwrap()),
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
    fn keyring_file_matches_serf_format_and_is_validated() {
        let json = "[\n  \"AgICAgICAgICAgICAgICAg==\",\n  \"AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB\"\n]";
        let keyring = Keyring::from_json(json).unwrap();
        assert_eq!(keyring.keys()[0].as_bytes(), [2; 16]);
        assert_eq!(keyring.keys()[1].as_bytes(), [1; 24]);
        assert_eq!(keyring.to_json(), json);
        assert_eq!(serde_json::from_str::<Keyring>(json).unwrap(), keyring);
        assert_eq!(Keyring::from_json("[]"), Err(KeyringFileError::Empty));
        assert_eq!(
            Keyring::from_json("[\"AQEB\"]"),
            Err(KeyringFileError::Key(KeyringError::InvalidKeyLength))
        );
        assert_eq!(
            Keyring::from_json("[\"????\"]"),
            Err(KeyringFileError::Base64(InvalidBase64(0)))
        );
    }

    #[test]
    fn saved_keyring_wins_until_configured_key_changes() {
        let key = |byte: u8| EncryptionKey::new(&[byte; 16]).unwrap();
        // Identifies each key by the byte that it repeats.
        let key_fill_bytes = |keyring: &Keyring| {
            keyring
                .keys()
                .iter()
                .map(|key| key.as_bytes()[0])
                .collect::<Vec<_>>()
        };
        let round_trip = |keyring: &Keyring| Keyring::from_json(keyring.to_json()).unwrap();
        // The cluster rotates from key 1 to 5 to 2, and then installs 3.
        let mut keyring = Keyring::from_configured_key(key(1))
            .reconcile(key(1))
            .unwrap();
        for (old, new) in [(1, 5), (5, 2)] {
            keyring.install(key(new)).unwrap();
            keyring.make_primary(&[new; 16]).unwrap();
            keyring.remove(&[old; 16]).unwrap();
        }
        keyring.install(key(3)).unwrap();
        // The configured key is changed to 2, and later reverted to the removed key 1, which must
        // not return.
        let updated = round_trip(&round_trip(&keyring).reconcile(key(2)).unwrap());
        assert_eq!(key_fill_bytes(&updated.reconcile(key(1)).unwrap()), [2, 3]);
        for (configured, expected) in [
            (1, &[2, 3][..]),
            (2, &[2, 3]),
            (3, &[3, 2]),
            (4, &[4]),
            (5, &[2, 3]),
        ] {
            let resumed = round_trip(&keyring).reconcile(key(configured)).unwrap();
            assert_eq!(key_fill_bytes(&resumed), expected, "{configured}");
            // Restarting with the same key changes nothing.
            let restarted = round_trip(&resumed).reconcile(key(configured)).unwrap();
            assert_eq!(restarted, resumed);
        }
        // An agent that has a `keyring_file` but no configured key writes a plain list without
        // fingerprints.
        let without_fingerprint =
            Keyring::from_json(format!("[\"{}\"]", key(2).to_base64())).unwrap();
        assert_eq!(
            key_fill_bytes(&without_fingerprint.clone().reconcile(key(2)).unwrap()),
            [2]
        );
        assert_eq!(
            without_fingerprint.reconcile(key(1)),
            Err(KeyringError::NotInstalled)
        );
    }

    #[test]
    fn displaced_keyring_returns_until_the_keys_change() {
        let key = |byte: u8| EncryptionKey::new(&[byte; 16]).unwrap();
        let restart = |keyring: &Keyring, configured: u8| {
            let saved = Keyring::from_json(keyring.to_json()).unwrap();
            saved.reconcile(key(configured)).unwrap()
        };
        let mut rotated = Keyring::from_configured_key(key(1));
        assert_eq!(restart(&rotated, 8), Keyring::from_configured_key(key(8)));
        rotated.install(key(2)).unwrap();
        rotated.make_primary(&[2; 16]).unwrap();
        rotated.remove(&[1; 16]).unwrap();

        let mut mistaken = restart(&restart(&restart(&rotated, 8), 8), 9);
        assert_eq!(mistaken.keys(), [key(9)]);
        assert_eq!(restart(&mistaken, 1), rotated);
        assert_eq!(restart(&mistaken, 2), restart(&rotated, 2));

        mistaken.install(key(10)).unwrap();
        assert!(!mistaken.to_json().contains(&key(2).to_base64()));
    }

    #[test]
    fn keyring_file_error_omits_contents() {
        let error = Keyring::from_json("\n\"AQEBAQEBAQEBAQEBAQEBAQ==\"").unwrap_err();
        assert_eq!(
            error.to_string(),
            "Failed to decode keyring file: expected a JSON array of base64 keys (line 2, column 26)"
        );
    }
}
