//! Operations that may take time, their results, and the errors of a cluster.

use std::fmt;
use std::time::Duration;

use super::tags::Tags;

/// Identifies an operation until it ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct OperationId(pub u64);

/// An operation that may take time.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Operation {
    /// Join the cluster of the nodes at these addresses. Ends as [`Outcome::Joined`].
    Join {
        /// The addresses, each as `host`, `host:port` or `name/host:port`.
        addresses: Vec<String>,
        /// Whether to deliver user events from before the join.
        replay: bool,
    },
    /// Leave the cluster gracefully. Ends as [`Outcome::Left`], and with it the loop.
    Leave,
    /// Change a failed node's status to left. Ends as [`Outcome::Done`].
    ForceLeave {
        /// The node's name.
        node: String,
        /// Whether to remove it from the list altogether.
        prune: bool,
    },
    /// Replace this node's tags. Ends as [`Outcome::Done`].
    SetTags(Tags),
    /// Change or list the keys of every node. Ends as [`Outcome::Keys`].
    Key(KeyOperation),
}

/// An operation on every node's keyring. Keys are base64, as clients send them.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyOperation {
    /// Add this key, so that messages under it are accepted.
    Install(String),
    /// Encrypt with this key.
    Use(String),
    /// Remove this key.
    Remove(String),
    /// List the keys.
    List,
}

impl fmt::Debug for KeyOperation {
    /// The key is never printed.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Install(_) => "Install",
            Self::Use(_) => "Use",
            Self::Remove(_) => "Remove",
            Self::List => "List",
        })
    }
}

/// The result of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// It succeeded, or failed with this error.
    Done(Result<(), ClusterError>),
    /// This node has left the cluster.
    Left,
    /// A join ended. Some addresses may have failed while others answered.
    Joined {
        /// Number of addresses that answered.
        count: usize,
        /// The addresses that failed, with the reasons. A join that reaches one address succeeds, so the server passes them on only if
        /// none answered, and logs them otherwise.
        failures: Option<JoinFailures>,
    },
    /// A key operation ended.
    Keys {
        /// The nodes' answers.
        report: KeyReport,
        /// The error, if some nodes failed or did not answer.
        error: Option<ClusterError>,
    },
}

/// The nodes' answers to a key operation. Begin with the default to make one.
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyReport {
    /// Messages by the name of the node, usually the reason of its failure.
    pub messages: Vec<(String, String)>,
    /// Number of nodes with each key (base64); `None` if the operation does not list keys.
    pub keys: Option<Vec<(String, u64)>>,
    /// Number of nodes that encrypt with each key (base64), if the operation lists keys. More than one key means that a
    /// change has not reached every node. Serf's own agents do not tell clients.
    pub primary_keys: Vec<(String, u64)>,
    /// Number of nodes that report saving their keyring to a file. Serf agents do not report this.
    pub persisted: u64,
    /// Names of the nodes that report having no keyring file. They lose key changes when they restart.
    pub not_persisted: Vec<String>,
    /// Number of nodes that were asked.
    pub nodes: u64,
    /// Number of nodes that failed.
    pub errors: u64,
    /// Number of nodes that answered.
    pub responses: u64,
}

impl fmt::Debug for KeyReport {
    /// Only the number of keys is printed, never a key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyReport")
            .field("messages", &self.messages)
            .field("keys", &self.keys.as_ref().map(Vec::len))
            .field("nodes", &self.nodes)
            .field("errors", &self.errors)
            .field("responses", &self.responses)
            .finish_non_exhaustive()
    }
}

/// The addresses that a join could not reach, as one text.
///
/// It has Serf's form (go-multierror's list), which scripts parse.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JoinFailures(pub Vec<String>);

impl fmt::Display for JoinFailures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.0.len();
        writeln!(
            f,
            "{count} {} occurred:",
            if count == 1 { "error" } else { "errors" }
        )?;
        for failure in &self.0 {
            writeln!(f, "\t* {failure}")?;
        }
        writeln!(f)
    }
}

impl std::error::Error for JoinFailures {}

/// An error of a cluster. The texts are Serf's if it has the same error, as clients and scripts compare them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// Name and payload of an event together exceed the limit.
    #[error("user event exceeds configured limit of {0} bytes before encoding")]
    EventTooLarge(usize),
    /// The encoded event exceeds the limit.
    #[error("encoded user event exceeds configured limit of {0} bytes after encoding")]
    EncodedEventTooLarge(usize),
    /// Names with this prefix are reserved for internal queries.
    #[error("Queries cannot contain the '_serf_' prefix")]
    ReservedQueryName,
    /// The query has more filters than this.
    #[error("a query can have at most {0} filters")]
    TooManyFilters(usize),
    /// A filter of the query is no valid expression, or all together take too much work.
    #[error("invalid filter: {0}")]
    InvalidFilter(String),
    /// The query requests outcomes, but its filters select no member. The query was not sent.
    #[error("no member matches the filters of the query")]
    NoMatchingMember,
    /// The query requests outcomes, which this cluster backend does not report. The query was not sent.
    #[error("this cluster does not report query outcomes")]
    OutcomesNotSupported,
    /// The encoded query exceeds the limit.
    #[error("query exceeds limit of {0} bytes")]
    QueryTooLarge(usize),
    /// This node is sending events as fast as its rate limits allow.
    #[error("event rate limit reached: try again shortly")]
    TooManyEvents,
    /// This node is joining a cluster, which would not receive an event that is sent now.
    #[error("a join is in progress: send the event again when the join has completed")]
    JoinInProgress,
    /// This node is leaving or has left the cluster, and accepts no more events.
    #[error("this node is leaving the cluster: send the event through another node")]
    Leaving,
    /// This node is sending queries as fast as its rate limits allow.
    #[error("query rate limit reached: try again shortly")]
    QueryRateExceeded,
    /// Too many queries of this node have not ended.
    #[error("{0} queries are still open; wait for some to complete, or use a shorter timeout")]
    TooManyQueries(usize),
    /// No query with this ID is waiting for an answer.
    #[error("No pending queries matching ID")]
    UnknownQuery,
    /// This node has already answered the query.
    #[error("failed to respond to key query: response already sent")]
    AlreadyResponded,
    /// The query's deadline has passed.
    #[error("failed to respond to key query: response is past the deadline")]
    ResponsePastDeadline,
    /// The encoded answer exceeds the limit.
    #[error("failed to respond to key query: response exceeds limit of {0} bytes")]
    ResponseTooLarge(usize),
    /// The encoded tags exceed the limit.
    #[error("Encoded length of tags exceeds limit of {0} bytes")]
    TagsTooLarge(usize),
    /// The tags could not be written to their file, so they have not changed.
    #[error("Error writing tags file: {0}")]
    TagsNotWritten(String),
    /// The key is not valid base64.
    #[error("illegal base64 data at input byte {0}")]
    InvalidBase64(usize),
    /// Some nodes could not do the key operation.
    #[error("{failed}/{nodes} nodes reported failure")]
    KeyFailures {
        /// Number of nodes that failed.
        failed: u64,
        /// Number of nodes that were asked.
        nodes: u64,
    },
    /// Some nodes did not answer the key operation.
    #[error("{responses}/{nodes} nodes reported success")]
    KeyUnanswered {
        /// Number of nodes that answered.
        responses: u64,
        /// Number of nodes that were asked.
        nodes: u64,
    },
    /// A leave is already under way.
    #[error("Leave already in progress")]
    LeaveInProgress,
    /// The removal of a node could not be sent to the others in time.
    #[error("timed out broadcasting node removal")]
    RemovalTimedOut,
    /// The new tags could not be sent to the others in time.
    #[error("timeout waiting for update broadcast")]
    UpdateTimedOut,
    /// The cluster has not reported the end of an operation within this time.
    #[error("timed out: the operation did not complete within {0:?}")]
    NotEnded(Duration),
    /// The cluster's protocol version does not support the request.
    #[error("feature not supported at current protocol version")]
    NotSupported,
    /// Another error of an embedder's own cluster, in words for the client.
    #[error("{0}")]
    Other(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_failures_read_as_the_reference_writes_them() {
        let one = JoinFailures(vec!["Failed to join 127.0.0.1: x".to_owned()]);
        assert_eq!(
            one.to_string(),
            "1 error occurred:\n\t* Failed to join 127.0.0.1: x\n\n"
        );
        let two = JoinFailures(vec!["a".to_owned(), "b".to_owned()]);
        assert_eq!(two.to_string(), "2 errors occurred:\n\t* a\n\t* b\n\n");
    }
}
