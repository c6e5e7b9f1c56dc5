//! The encryption keys of a cluster, as an application sees them.

use std::fmt;

use zeroize::Zeroizing;

use super::Error;
use crate::model::KeyReport;

/// An encryption key that at least one member has. [`Node::list_keys`](crate::Node::list_keys)
/// returns these. The `Debug` output omits the key itself.
#[derive(Clone, PartialEq, Eq)]
pub struct InstalledKey {
    base64: Zeroizing<String>,
    installed_count: u64,
    primary_count: u64,
    member_count: u64,
}

impl InstalledKey {
    /// Lists the keys of a report, unless it is incomplete.
    pub(crate) fn from_report(
        report: KeyReport,
        error: Option<String>,
    ) -> Result<Vec<Self>, Error> {
        if let Some(error) = error {
            let reason = describe_failure(&error, &report);
            return Err(Error::KeysNotListed { reason });
        }
        // A member that succeeds adds a message only if its keys do not fit into its response.
        if !report.messages.is_empty() {
            let reason = describe_failure("a member has too many keys", &report);
            return Err(Error::KeysNotListed { reason });
        }
        let mut keys = Vec::new();
        for (base64, installed_count) in report.keys.unwrap_or_default() {
            let primary = report.primary_keys.iter().find(|(key, _)| *key == base64);
            keys.push(Self {
                base64: base64.into(),
                installed_count,
                primary_count: primary.map_or(0, |(_, count)| *count),
                member_count: report.response_count,
            });
        }
        Ok(keys)
    }

    /// The key in base64.
    pub fn base64(&self) -> &str {
        &self.base64
    }

    /// Number of alive members that accept this key.
    pub const fn installed_count(&self) -> u64 {
        self.installed_count
    }

    /// Number of alive members that encrypt with this key. Old versions of Serf do not report that,
    /// and it is always zero through the RPC client of a Serf agent.
    pub const fn primary_count(&self) -> u64 {
        self.primary_count
    }

    /// Whether all alive members accept this key, so that it is safe to
    /// [use](crate::Node::use_key).
    pub const fn is_on_all_members(&self) -> bool {
        self.installed_count >= self.member_count
    }
}

impl fmt::Debug for InstalledKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InstalledKey")
            .field("installed_count", &self.installed_count)
            .field("primary_count", &self.primary_count)
            .field("member_count", &self.member_count)
            .finish_non_exhaustive()
    }
}

/// The error of a key change that has failed with the message `error`.
pub(crate) fn key_change_error(error: &str, report: &KeyReport) -> Error {
    let reason = describe_failure(error, report);
    Error::KeyChangeFailed { reason }
}

/// Describes a failed key operation, with the message of each member that has caused the failure.
fn describe_failure(error: &str, report: &KeyReport) -> String {
    let mut description = error.to_owned();
    for (name, message) in &report.messages {
        description += &format!("; {name}: {message}");
    }
    description
}
