//! Secret strings, such as the RPC auth token.
//!
//! A [`Secret`] is zeroed on drop, redacted in `Debug` output and compared in constant time. Other
//! copies may remain in memory: the process cannot clear its arguments or environment, and socket
//! buffers hold received bytes until they are overwritten.

use std::fmt;

use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

/// A secret string, such as an auth token.
#[derive(Clone, Default)]
pub struct Secret(Zeroizing<String>);

impl Secret {
    /// Returns the secret as plain text. The caller must not log the result.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether the secret is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Compares `bytes` with the secret in constant time.
    pub fn matches(&self, bytes: &[u8]) -> bool {
        self.0.as_bytes().ct_eq(bytes).into()
    }
}

#[cfg(feature = "node")]
impl Secret {
    /// Like [`matches`](Self::matches), but ignores white space around both. A token from a file
    /// often ends in a newline, which an HTTP header cannot carry.
    pub(crate) fn matches_token(&self, token: &[u8]) -> bool {
        let Ok(token) = str::from_utf8(token) else {
            return false;
        };
        self.0
            .trim()
            .as_bytes()
            .ct_eq(token.trim().as_bytes())
            .into()
    }
}

impl fmt::Debug for Secret {
    /// Reveals neither the secret nor its length.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.matches(other.0.as_bytes())
    }
}

impl Eq for Secret {}

impl From<String> for Secret {
    /// Takes ownership of the allocation, so no copy is left behind.
    fn from(plaintext: String) -> Self {
        Self(Zeroizing::new(plaintext))
    }
}

impl From<&str> for Secret {
    fn from(plaintext: &str) -> Self {
        plaintext.to_owned().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_matches_exactly_and_is_redacted() {
        let secret = Secret::from("secret");
        assert!(secret.matches(b"secret") && secret == "secret".into());
        for mismatch in ["", "secre", "secrets", "Secret"] {
            assert!(secret != mismatch.into(), "{mismatch}");
        }
        assert_eq!(
            format!("{secret:?} {:?}", Secret::default()),
            "Secret Secret"
        );
    }
}
