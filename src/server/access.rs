//! Access levels: what a client may do, depending on the auth token that it has presented.
//!
//! The read-only level covers members, metrics and status. It excludes whatever changes state or
//! sends a message to the cluster, and whatever may contain a secret: encryption keys, the log, the
//! configuration, handler commands, and user events and queries.
//!
//! Without an auth token, every client has full access. The keys can still be reserved for some
//! users; see [`KeyPermission`].
//!
//! Access is denied by default. The level that an RPC command or an HTTP endpoint requires comes
//! from an exhaustive `match`, and each section of `stats` is declared together with its level.

use std::cell::LazyCell;

use crate::model::agent_error::{KEYS_RESERVED_SUFFIX, PERMISSION_DENIED_PREFIX};
use crate::model::{EventFilter, MemberEventKind};

/// An access level. A higher level includes the lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Access {
    /// Granted by the read-only token.
    ReadOnly,
    /// Granted by the auth token, or to every client if no token is configured.
    Full,
}

/// Decides whether a client without an auth token may list and change the encryption keys. The
/// driver supplies the check, because only the operating system knows the client's user. It is
/// slow, so it runs only when needed, and only once.
pub(crate) type KeyPermission = LazyCell<bool, Box<dyn FnOnce() -> bool + Send>>;

/// Why a client may not do what it has requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PermissionDenied {
    #[error(
        "{PERMISSION_DENIED_PREFIX}: the read-only token only reads members, metrics and status"
    )]
    ReadOnlyToken,
    #[error("{PERMISSION_DENIED_PREFIX}: {KEYS_RESERVED_SUFFIX}")]
    KeysReserved,
}

impl Access {
    /// Checks that this level includes `required`.
    pub(crate) fn require(self, required: Self) -> Result<(), PermissionDenied> {
        if self < required {
            return Err(PermissionDenied::ReadOnlyToken);
        }
        Ok(())
    }

    /// Limits the filters of a stream to the events that this level may see. With read-only access,
    /// `*` stands for the member events, and a filter for user events or queries is an error.
    pub(crate) fn restrict_filters(
        self,
        filters: Vec<EventFilter>,
    ) -> Result<Vec<EventFilter>, PermissionDenied> {
        for filter in &filters {
            let required = match filter {
                EventFilter::All | EventFilter::Member(_) => Self::ReadOnly,
                EventFilter::User(_) | EventFilter::Query(_) => Self::Full,
            };
            self.require(required)?;
        }
        if self < Self::Full && filters.contains(&EventFilter::All) {
            return Ok(MemberEventKind::ALL.map(EventFilter::Member).to_vec());
        }
        Ok(filters)
    }
}
