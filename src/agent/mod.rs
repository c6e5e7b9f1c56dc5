//! The daemon around the protocol cores: configuration, log, process and files.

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

/// Why the agent did not start, or ended, in words for the user.
#[derive(Debug)]
pub struct StartError {
    text: String,
    /// The system's answer; `None` if the configuration is wrong.
    cause: Option<io::ErrorKind>,
    /// The flag of the address on which the agent can't listen, if that is the reason.
    flag: Option<&'static str>,
}

impl StartError {
    /// An error with the cause that is among the sources of `error`.
    fn new(text: impl Into<String>, error: &(dyn Error + 'static)) -> Self {
        let mut errors = std::iter::successors(Some(error), |&error| error.source());
        let cause = errors.find_map(|error| error.downcast_ref::<io::Error>());
        Self {
            text: text.into(),
            cause: cause.map(io::Error::kind),
            flag: None,
        }
    }

    /// The error of a wrong configuration.
    const fn wrong(text: String) -> Self {
        Self {
            text,
            cause: None,
            flag: None,
        }
    }

    /// The agent can't listen on the address that a flag sets.
    fn cannot_listen(flag: &'static str, error: &(dyn Error + 'static)) -> Self {
        let flag_and_error = Self::new(format!("-{flag}: {error}"), error);
        Self {
            flag: Some(flag),
            ..flag_and_error
        }
    }

    /// The first of several errors.
    fn and(mut self, more: usize) -> Self {
        let text = format!(" (and {more} more; run with -check to list all errors)");
        self.text.push_str(&text);
        self
    }

    /// The flag of the address that is in use already, if that is the reason.
    pub fn taken_flag(&self) -> Option<&'static str> {
        let is_taken = self.cause == Some(io::ErrorKind::AddrInUse);
        self.flag.filter(|_| is_taken)
    }

    /// Whether the cause lies in the machine's present state, so that it may be gone by the next start, and not in the
    /// configuration.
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
