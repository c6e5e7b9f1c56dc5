//! Access levels: what a client may do, depending on the auth token that it has presented.
//!
//! The read-only level covers members, metrics and status. It excludes whatever changes state or
//! sends a message to the cluster, and whatever may contain a secret: encryption keys, the log, the
//! configuration, handler commands, and user events and queries.
//!
//! Without an auth token, every client has full access. A few actions can still be reserved for
//! some users; see `sessions::privilege`.
//!
//! Access is denied by default. The level that an RPC command or an HTTP endpoint requires comes
//! from an exhaustive `match`, and each section of `stats` is declared together with its level.

use crate::model::agent_error::{PERMISSION_DENIED_PREFIX, READ_ONLY_SUFFIX};
use crate::model::{EventFilter, MemberEventKind};

/// An access level. A higher level includes the lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Access {
    /// Granted by the read-only token.
    ReadOnly,
    /// Granted by the auth token, or to every client if no token is configured.
    Full,
}

/// What an unprivileged client can do about a refusal.
pub(crate) const REMEDIES: &str = "use sudo on the agent's host or a token (rpc_auth), or define a query:NAME handler for what any user may call";

/// Why a client may not do what it has requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PermissionDenied {
    #[error("{PERMISSION_DENIED_PREFIX}: {READ_ONLY_SUFFIX}")]
    ReadOnlyToken,
    #[error(
        "{PERMISSION_DENIED_PREFIX}: only root and the agent's user can list or change keys; use sudo on the agent's host, or give the agent an rpc_auth"
    )]
    KeysReserved,
    /// Holds the name of the command.
    #[error("{PERMISSION_DENIED_PREFIX}: only root and the agent's user can run {0}; {REMEDIES}")]
    CommandReserved(&'static str),
    #[error(
        "{PERMISSION_DENIED_PREFIX}: only root and the agent's user can start a rollout; {REMEDIES}, and call it without -batch or a gate"
    )]
    RolloutReserved,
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
