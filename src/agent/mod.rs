//! The daemon that wraps the protocol cores: configuration, logging, process lifecycle and files.

use std::error::Error;
use std::{fmt, io};

mod addresses;
pub mod check;
pub mod config;
pub mod daemon;
#[cfg(feature = "mdns")]
mod discovery;
mod free_memory;
pub mod handlers;
mod heap;
mod joining;
mod keys;
pub mod log;
mod metrics;
mod moves;
pub mod program;
pub mod serf_config;
pub mod syslog;
mod systemd;

/// An error that prevents the agent from starting or makes it exit, formatted for the user.
#[derive(Debug)]
pub struct StartError {
    text: String,
    /// The kind of the underlying I/O error, or `None` for an invalid configuration.
    cause: Option<io::ErrorKind>,
    /// The address flag, if the agent failed to listen on that address.
    flag: Option<&'static str>,
}

impl StartError {
    /// Creates an error whose cause is the first I/O error in the source chain of `error`.
    fn new(text: impl Into<String>, error: &(dyn Error + 'static)) -> Self {
        let mut errors = std::iter::successors(Some(error), |&error| error.source());
        let cause = errors.find_map(|error| error.downcast_ref::<io::Error>());
        Self {
            text: text.into(),
            cause: cause.map(io::Error::kind),
            flag: None,
        }
    }

    /// Creates an error for an invalid configuration.
    const fn wrong(text: String) -> Self {
        Self {
            text,
            cause: None,
            flag: None,
        }
    }

    /// Creates an error for a failure to listen on the address that `flag` sets.
    fn cannot_listen(flag: &'static str, error: &(dyn Error + 'static)) -> Self {
        let flag_and_error = Self::new(format!("-{flag}: {error}"), error);
        Self {
            flag: Some(flag),
            ..flag_and_error
        }
    }

    /// Notes that there are `more` errors after this one.
    fn and(mut self, more: usize) -> Self {
        let text = format!(" (and {more} more; run with -check to list all errors)");
        self.text.push_str(&text);
        self
    }

    /// Returns the address flag if the error is that its address is in use.
    pub fn taken_flag(&self) -> Option<&'static str> {
        let is_taken = self.cause == Some(io::ErrorKind::AddrInUse);
        self.flag.filter(|_| is_taken)
    }

    /// Whether the error depends on the current state of the host rather than on the configuration, and so may be transient.
    pub const fn may_change(&self) -> bool {
        self.cause.is_some()
    }
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl<E: Error + 'static> From<E> for StartError {
    fn from(error: E) -> Self {
        Self::new(error.to_string(), &error)
    }
}
