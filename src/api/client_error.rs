//! The error of a call to an agent.

use std::io;

use crate::model::{AgentErrorKind, ClusterError, Ran};
use crate::util::address::RpcAddr;
use crate::util::io_error::IoError;

/// A failure that only an RPC client can have: its agent is out of reach, or has rejected it. A
/// call returns it as [`Error::Client`](super::Error::Client).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The agent could not be reached.
    #[error("cannot connect to the agent at {address}")]
    #[non_exhaustive]
    Connect {
        /// The agent's address.
        address: RpcAddr,
        /// The underlying OS error.
        source: IoError,
    },
    /// The agent did not respond in time.
    #[error("timeout while waiting for a response from the agent")]
    TimedOut,
    /// The agent closed the connection.
    #[error("client closed: the agent closed the connection")]
    Closed,
    /// An I/O error occurred on the connection.
    #[error("lost the connection to the agent: {error}")]
    #[non_exhaustive]
    Io {
        /// The operating system's error.
        error: IoError,
    },
    /// The agent responded with an error, which [`AgentErrorKind`] classifies.
    #[error("{message}")]
    #[non_exhaustive]
    Agent {
        /// The agent's message.
        message: String,
    },
    /// The agent sent data that violates the RPC protocol.
    #[error("invalid RPC response: {reason}")]
    #[non_exhaustive]
    Protocol {
        /// What is wrong with the data.
        reason: String,
    },
    /// The command has not left the client.
    #[error("{}; the command was not sent", .cause.describe())]
    #[non_exhaustive]
    NotSent {
        /// What has kept the client from sending the command.
        cause: Box<Self>,
    },
    /// The command is larger than any agent accepts, and was not sent.
    #[error("the command exceeds the limit of {limit} bytes")]
    #[non_exhaustive]
    CommandTooLarge {
        /// The limit in bytes.
        limit: usize,
    },
    /// A receiver's buffer was full, so records are missing. The receiver continues.
    #[error("{count} records were dropped, because they were read too slowly")]
    #[non_exhaustive]
    Lagged {
        /// An upper bound on the number of missing records.
        count: u64,
    },
}

impl ClientError {
    /// Whether the agent has executed the command. The client never repeats a command by itself. A
    /// retry is safe after [`Ran::No`], and otherwise only if the command is idempotent.
    pub fn ran(&self) -> Ran {
        match self {
            Self::Connect { .. } | Self::NotSent { .. } | Self::CommandTooLarge { .. } => Ran::No,
            // Other errors of the agent can follow a partial success, such as a tag change whose
            // broadcast has timed out.
            Self::Agent { .. } if self.agent_error_kind().is_some() => Ran::No,
            _ => Ran::Maybe,
        }
    }

    /// Whether the agent has stopped, is out of reach or does not respond, so that a later call may
    /// succeed.
    pub fn is_disconnected(&self) -> bool {
        match self {
            Self::NotSent { cause } => cause.is_disconnected(),
            _ => matches!(
                self,
                Self::Connect { .. } | Self::TimedOut | Self::Closed | Self::Io { .. }
            ),
        }
    }

    /// Why the agent has rejected the command or its connection, if it has, and if its message is a
    /// known one.
    pub fn agent_error_kind(&self) -> Option<AgentErrorKind> {
        match self {
            Self::Agent { message } => AgentErrorKind::classify(message),
            Self::NotSent { cause } => cause.agent_error_kind(),
            _ => None,
        }
    }

    /// The error of the agent's node, if the agent has passed one on.
    pub(crate) fn cluster_error(&self) -> Option<ClusterError> {
        match self {
            Self::Agent { message } => ClusterError::from_message(message),
            _ => None,
        }
    }

    /// The message together with its source, for a log or a terminal.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Connect { source, .. } => format!("{self}: {source}"),
            _ => self.to_string(),
        }
    }

    pub(crate) fn not_sent(&self) -> Self {
        Self::NotSent {
            cause: Box::new(self.clone()),
        }
    }
}

impl From<io::Error> for ClientError {
    /// Classifies an I/O error on an established connection.
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // Windows reports `ConnectionAborted` if data was in flight.
            io::ErrorKind::ConnectionReset
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::ConnectionAborted => Self::Closed,
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => Self::TimedOut,
            _ => Self::Io {
                error: error.into(),
            },
        }
    }
}
