//! The names that nodes reserve for queries and requests among themselves.
//!
//! Serf reserves every name that starts with `_serf_`, and hides such queries from handlers and
//! streams. A Serf agent only acks those that it does not know, so they are safe to send to it.

use std::fmt;

const PREFIX: &str = "_serf_";
const PING: &str = "ping";
const CANCEL_PREFIX: &str = "cancel:";
const ROLLOUT_LOCK_PREFIX: &str = "rollout:";
const STATUS_PREFIX: &str = "status:";
const PROBLEMS: &str = "problems";

/// A reserved name. `Display` gives its wire form.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReservedName<'a> {
    /// Every member acks it. Its payload can ask for the member's report about another.
    Ping,
    /// Looks for the running requests with this name, or cancels them.
    Cancel(&'a str),
    /// A running rollout of this name answers it, so that others can find that rollout. Its payload
    /// can stop it.
    RolloutLock(&'a str),
    /// Asks what the handlers of this name are doing or did last, or for their output.
    Status(&'a str),
    /// Asks for one of the member's own problems.
    Problems,
    /// Any other name, without the prefix, such as that of a key change.
    Other(&'a str),
}

impl<'a> ReservedName<'a> {
    /// Returns `None` if applications may use the name.
    pub(crate) fn parse(name: &'a str) -> Option<Self> {
        let name = name.strip_prefix(PREFIX)?;
        Some(if name == PING {
            Self::Ping
        } else if let Some(subject) = name.strip_prefix(CANCEL_PREFIX) {
            Self::Cancel(subject)
        } else if let Some(subject) = name.strip_prefix(ROLLOUT_LOCK_PREFIX) {
            Self::RolloutLock(subject)
        } else if let Some(subject) = name.strip_prefix(STATUS_PREFIX) {
            Self::Status(subject)
        } else if name == PROBLEMS {
            Self::Problems
        } else {
            Self::Other(name)
        })
    }

    /// The name as Serf logs it.
    pub(crate) fn without_prefix(self) -> String {
        match self {
            Self::Ping => PING.to_owned(),
            Self::Cancel(subject) => format!("{CANCEL_PREFIX}{subject}"),
            Self::RolloutLock(subject) => format!("{ROLLOUT_LOCK_PREFIX}{subject}"),
            Self::Status(subject) => format!("{STATUS_PREFIX}{subject}"),
            Self::Problems => PROBLEMS.to_owned(),
            Self::Other(name) => name.to_owned(),
        }
    }
}

impl fmt::Display for ReservedName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", self.without_prefix())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clusters upgrade node by node, so these names are fixed.
    #[test]
    fn names_match_released_format() {
        for (text, name) in [
            ("_serf_ping", ReservedName::Ping),
            ("_serf_cancel:deploy", ReservedName::Cancel("deploy")),
            ("_serf_rollout:a:b", ReservedName::RolloutLock("a:b")),
            ("_serf_status:deploy", ReservedName::Status("deploy")),
            ("_serf_problems", ReservedName::Problems),
            ("_serf_pings", ReservedName::Other("pings")),
            ("_serf_", ReservedName::Other("")),
        ] {
            assert_eq!(ReservedName::parse(text), Some(name));
            assert_eq!(name.to_string(), text);
        }
        assert_eq!(ReservedName::parse("serf_ping"), None);
    }
}
