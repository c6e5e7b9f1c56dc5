//! The encryption keys of a cluster, as an application sees them.

use std::fmt;

use zeroize::Zeroizing;

use crate::api::Error;
use crate::model::{ClusterError, KeyReport};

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
    pub(super) fn from_report(
        report: KeyReport,
        error: Option<ClusterError>,
    ) -> Result<Vec<Self>, Error> {
        if let Some(error) = error {
            return Err(Error::KeysNotListed {
                reason: describe_failure(&error, &report),
            });
        }
        // A member that succeeds adds a message only if its keys do not fit into its response.
        if !report.messages.is_empty() {
            let reason = "a member has too many keys";
            return Err(Error::KeysNotListed {
                reason: describe_failure(&reason, &report),
            });
        }
        let keys = report.keys.unwrap_or_default().into_iter();
        let keys = keys.map(|(base64, installed_count)| {
            let primary = report.primary_keys.iter().find(|(key, _)| *key == base64);
            Self {
                base64: base64.into(),
                installed_count,
                primary_count: primary.map_or(0, |(_, count)| *count),
                member_count: report.response_count,
            }
        });
        Ok(keys.collect())
    }

    /// The key in base64.
    pub fn base64(&self) -> &str {
        &self.base64
    }

    /// Number of alive members that accept this key.
    pub const fn installed_count(&self) -> u64 {
        self.installed_count
    }

    /// Number of alive members that encrypt with this key. Old versions of Serf do not report that.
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

/// Describes a failed key operation, with the message of each member that has caused the failure.
pub(super) fn describe_failure(error: &impl fmt::Display, report: &KeyReport) -> String {
    let messages = report.messages.iter();
    let details = messages.map(|(name, message)| format!("; {name}: {message}"));
    error.to_string() + &details.collect::<String>()
}
