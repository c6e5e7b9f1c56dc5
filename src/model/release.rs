//! The version of serfling that a member runs.

use std::fmt;

/// A release of serfling. It has one byte for each number, because every ping carries it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Release(pub(crate) [u8; 3]);

impl Release {
    /// The release of this build.
    pub(crate) const CURRENT: Self = Self([
        parse_number(env!("CARGO_PKG_VERSION_MAJOR")),
        parse_number(env!("CARGO_PKG_VERSION_MINOR")),
        parse_number(env!("CARGO_PKG_VERSION_PATCH")),
    ]);
}

/// Runs at compile time.
#[allow(clippy::panic, reason = "it is evaluated at compile time")]
const fn parse_number(text: &str) -> u8 {
    match u8::from_str_radix(text, 10) {
        Ok(number) => number,
        Err(_) => panic!("each number of the version must be below 256"),
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self([major, minor, patch]) = self;
        write!(f, "{major}.{minor}.{patch}")
    }
}
