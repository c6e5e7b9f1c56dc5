//! Errors in configuration values and files.
//!
//! The messages are shown to users. They do not say where the error occurred; the caller prepends
//! the option name, or the file name and line number.

use std::fmt::Display;
use std::path::PathBuf;

use super::{LIST_ITEMS_MAX, NODE_NAME_BYTES_MAX};
use crate::agent::syslog::UnknownFacility;
use crate::model::MemoryBudget;
use crate::util::address::InvalidAddr;
use crate::util::byte_size::format_byte_size;
use crate::util::json::JsonError;

/// An invalid value for an option or flag.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ValueError {
    /// The value is not a duration in Go's syntax, is negative, or is too long.
    #[error("invalid duration {0:?}; use a number with a unit, such as 500ms, 30s or 1h30m")]
    InvalidDuration(String),
    /// The value is not a whole number with an optional unit.
    #[error("invalid size {0:?}; use a whole number of bytes, or a unit as in 512K, 64M or 1G")]
    InvalidByteSize(String),
    /// The value is not a number in the allowed range.
    #[error("must be between {min} and {max}, got {value}")]
    OutOfRange {
        /// The value as the user wrote it.
        value: String,
        /// The smallest allowed value.
        min: String,
        /// The largest allowed value.
        max: String,
    },
    /// The value is not one of the allowed choices.
    #[error("must be one of {}, got {value:?}", .choices.replace('|', ", "))]
    UnknownChoice {
        /// The value as the user wrote it.
        value: String,
        /// The allowed choices, separated by `|`.
        choices: &'static str,
    },
    /// A seed has nothing after `exec=`.
    #[error("exec= needs a command that prints the addresses to join")]
    EmptyCommand,
    /// An encryption key is not valid base64. The message omits the key, which is a secret.
    #[error("the key is not valid base64; generate one with `serfling keygen`")]
    InvalidKeyEncoding,
    /// An encryption key has an unsupported length. Holds the actual length in bytes.
    #[error("the key must be 16, 24 or 32 bytes, got {0}; generate one with `serfling keygen`")]
    InvalidKeyLength(usize),
}

impl ValueError {
    pub(super) fn out_of_range(value: &str, min: impl Display, max: impl Display) -> Self {
        Self::OutOfRange {
            value: value.to_owned(),
            min: min.to_string(),
            max: max.to_string(),
        }
    }
}

/// Why the value of an option is rejected, by itself or in combination with other options.
#[derive(Debug, thiserror::Error)]
pub enum OptionError {
    /// The value does not parse as the option's type.
    #[error(transparent)]
    Parse(BoxedParseError),
    #[error(transparent)]
    Address(#[from] InvalidAddr),
    #[error(transparent)]
    SyslogFacility(#[from] UnknownFacility),
    #[error("must be at least {min}, got {0} bytes; use a size such as 32M", min = format_byte_size(MemoryBudget::MIN.bytes() as u64))]
    BudgetTooSmall(usize),
    #[error("{0} is below the minimum of {min} bytes", min = crate::server::Config::OUTBOX_BYTES_MIN)]
    QueueTooSmall(usize),
    #[error("cannot be combined with tags or role")]
    ConflictsWithTags,
    #[error("names must not be empty")]
    EmptyName,
    #[error("{0:?} has no host name")]
    NoHostName(String),
    #[error(
        "the entry with {0:?} matches nothing, because it has several names; make each an item of the list"
    )]
    SeveralHostNames(String),
    #[error(
        "{0:?} matches nothing, because names have no wildcards; list each name, or set rpc_auth"
    )]
    WildcardHostName(String),
    #[error(
        "{0:?} matches nothing, because browsers send the ASCII form of a name (xn--...); use that"
    )]
    UnicodeHostName(String),
    #[error(
        "{0} matches only the name \"*\", because names have no wildcards; list each name, or use 'user' for all user events and 'query' for all queries"
    )]
    WildcardName(String),
    #[error("requires the discover option")]
    RequiresDiscover,
    #[error("requires rpc_auth, without which every client has full access")]
    RequiresAuthToken,
    #[error("must differ from rpc_auth; generate another token with `serfling keygen`")]
    SameAsAuthToken,
    #[error("the auth token is not valid UTF-8; generate one with `serfling keygen`")]
    TokenNotUtf8,
    #[error("the auth token is blank; generate one with `serfling keygen`")]
    BlankToken,
    #[error("discover requires IPv4 or IPv6, but both are disabled")]
    NoIpVersion,
    #[error("the host is missing; specify an address that other nodes can reach")]
    MissingHost,
    #[error("{0:?} must consist of 1 to {NODE_NAME_BYTES_MAX} letters, digits, dashes and dots")]
    InvalidNodeName(String),
    /// The agent would overwrite a file that it reads as configuration.
    #[error("{} is a configuration file; choose a different path", .0.display())]
    IsConfigFile(PathBuf),
    /// A file is named as the tags file only by files that are named so too.
    #[error("{} may be either the tags file or configuration; move the tags file out of the configuration directory", .0.display())]
    AmbiguousTagsFile(PathBuf),
    #[error("{} is a directory; specify a file", .0.display())]
    IsDirectory(PathBuf),
    /// The file is already in use. Holds the name of the other option, or "standard output".
    #[error("{0} refers to the same file; use a different path")]
    SameFile(&'static str),
}

/// An error in the contents of a configuration file.
#[derive(Debug, thiserror::Error)]
pub enum ConfigFileError {
    #[error(transparent)]
    Json(#[from] JsonError),
    /// The option appears twice with different capitalization. An identical spelling only causes a
    /// warning.
    #[error("{0:?} is set twice")]
    DuplicateOption(&'static str),
    #[error("{0:?} has too many items; the limit is {LIST_ITEMS_MAX} per file")]
    TooManyItems(&'static str),
    #[error(
        "{0:?} is too large to reload within the agent's memory limit; shorten it, or raise the limit"
    )]
    ExceedsMemory(&'static str),
    /// The value has the wrong JSON type. The message omits the value, which may be a secret.
    #[error("expected {expected} for {option:?}")]
    WrongType {
        option: &'static str,
        expected: &'static str,
    },
    #[error("{option:?}: {source}")]
    InvalidValue {
        option: &'static str,
        source: ValueError,
    },
    #[error("unknown option {name:?}{}", .suggestion.map(|name| format!("; did you mean {name:?}?")).unwrap_or_default())]
    UnknownOption {
        name: String,
        suggestion: Option<&'static str>,
    },
    #[error(
        "{name:?} is a Consul option; replace the block with these top-level options: {replacement}"
    )]
    ConsulGossipBlock { name: String, replacement: String },
}

/// The error of any option's parser. Each parser has its own error type, and the report only
/// displays it.
pub(super) type BoxedParseError = Box<dyn std::error::Error + Send + Sync>;
