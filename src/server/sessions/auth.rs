//! Checks the auth tokens of RPC and HTTP clients.

use super::Sessions;
use crate::server::Access;
use crate::server::connections::{ConnectionId, FAILED_AUTHS_MAX};
use crate::util::log::warn;

/// The result of checking an auth token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuthOutcome {
    Valid(Access),
    Invalid,
    /// The client has used its last attempt and must be closed.
    TooManyAttempts,
}

impl Sessions {
    /// Checks the auth token presented by a client. If no token is configured, only an empty token
    /// is valid. Failures are counted and logged.
    pub(crate) fn check_auth_token(&mut self, id: ConnectionId, token: &[u8]) -> AuthOutcome {
        let (is_full, is_read_only) = match &self.config.auth_token {
            Some(auth_token) => {
                let read_only_token = self.config.read_only_token.as_ref();
                let is_read_only =
                    read_only_token.is_some_and(|secret| secret.matches_token(token));
                (auth_token.matches_token(token), is_read_only)
            }
            None => (token.is_empty(), false),
        };
        if is_read_only {
            return AuthOutcome::Valid(Access::ReadOnly);
        }
        if is_full {
            return AuthOutcome::Valid(Access::Full);
        }

        let Some(connection) = self.connections.get_mut(id) else {
            return AuthOutcome::Invalid;
        };
        connection.failed_auth_count = connection.failed_auth_count.saturating_add(1);
        let peer = connection.peer;
        let failure_count = connection.failed_auth_count;
        self.connections.stats.auth_failures += 1;
        if failure_count >= FAILED_AUTHS_MAX {
            warn!(client = id.as_u64(); "agent.ipc: Closing client {peer}: {FAILED_AUTHS_MAX} failed authentication attempts");
            return AuthOutcome::TooManyAttempts;
        }
        warn!(client = id.as_u64(); "agent.ipc: Invalid auth token from {peer}");
        AuthOutcome::Invalid
    }
}
