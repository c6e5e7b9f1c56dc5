//! The commands that a node's handles submit to its dispatcher, and the replies that complete their
//! calls.

use crate::api::{Error, InstalledKey, Requests, Responses, key_change_error};
use crate::model::{
    ClusterError, Operation, OperationOutcome, OutcomeStatus, QueryEvent, QueryId, QueryKind,
    QueryOutcome, QueryParams, Ran, Ticket,
};

/// The sending half of the one-shot channel for a call's result. It is disconnected once the call
/// has been dropped.
pub(super) type Reply<T> = flume::Sender<Result<T, Error>>;

/// What a handle asks of the dispatcher.
pub(super) enum Command {
    Broadcast(Broadcast),
    Query(QueryParams, Caller),
    Respond(QueryId, Vec<u8>),
    Fail(QueryId, QueryOutcome),
    RespondToRequest(QueryId, Ticket, Vec<u8>),
    FailRequest(QueryId, Ticket, QueryOutcome),
    /// The application has dropped a query without responding.
    Decline(QueryEvent),
    Serve {
        name: String,
        prefetch: Option<usize>,
        reply: Reply<Requests>,
    },
    /// The application has dropped the receiver of this responder.
    CloseRequests(u64),
    /// Assign no more requests to this responder, and let the application read those that it holds.
    StopServing(u64),
    /// Start an operation other than a leave.
    Start(Operation, OperationReply),
    Metrics(Reply<String>),
    AwaitJoined(Reply<()>),
    /// The replies of this and the next two commands stay open until the node has stopped. The
    /// caller then derives its result from the [`Exit`](super::shared::Exit).
    AwaitExit(Reply<()>),
    Leave(Reply<()>),
    Stop(Reply<()>),
    /// The last handle has been dropped.
    Dropped,
}

/// The call that waits for an operation, by the kind of its result.
pub(super) enum OperationReply {
    Done(Reply<()>),
    Joined(Reply<usize>),
    Keys(Reply<Vec<InstalledKey>>),
}

impl OperationReply {
    pub(super) fn is_dropped(&self) -> bool {
        match self {
            Self::Done(reply) => reply.is_disconnected(),
            Self::Joined(reply) => reply.is_disconnected(),
            Self::Keys(reply) => reply.is_disconnected(),
        }
    }

    pub(super) fn fail(self, error: Error) {
        match self {
            Self::Done(reply) => drop(reply.send(Err(error))),
            Self::Joined(reply) => drop(reply.send(Err(error))),
            Self::Keys(reply) => drop(reply.send(Err(error))),
        }
    }

    pub(super) fn complete(self, outcome: OperationOutcome) {
        match (self, outcome) {
            (
                Self::Joined(reply),
                OperationOutcome::Joined {
                    joined_count,
                    failures,
                },
            ) => {
                let result = if joined_count == 0 {
                    let failures = failures.unwrap_or_default().0;
                    Err(Error::JoinFailed { failures })
                } else {
                    Ok(joined_count)
                };
                let _ = reply.send(result);
            }
            (Self::Keys(reply), OperationOutcome::Keys { report, error }) => {
                let error = error.map(|error| error.to_string());
                let _ = reply.send(InstalledKey::from_report(report, error));
            }
            (
                reply,
                OperationOutcome::Keys {
                    report,
                    error: Some(error),
                },
            ) => {
                reply.fail(key_change_error(&error.to_string(), &report));
            }
            // The tags are in effect even if their broadcast is slow, and anti-entropy completes
            // it.
            (reply, OperationOutcome::Done(Err(error)))
                if error != ClusterError::UpdateTimedOut =>
            {
                reply.fail(Error::from_cluster(error));
            }
            (Self::Done(reply), _) => drop(reply.send(Ok(()))),
            // A join and a listing of keys have no other outcomes.
            (Self::Joined(_) | Self::Keys(_), _) => {}
        }
    }
}

/// The call that waits for a query to start, or for a request to complete.
pub(super) enum Caller {
    Query(Reply<Responses>),
    Request(Reply<QueryOutcome>),
}

impl Caller {
    pub(super) const fn kind(&self) -> QueryKind {
        match self {
            Self::Query(_) => QueryKind::AwaitedQuery,
            Self::Request(_) => QueryKind::Request,
        }
    }

    pub(super) fn is_dropped(&self) -> bool {
        match self {
            Self::Query(reply) => reply.is_disconnected(),
            Self::Request(reply) => reply.is_disconnected(),
        }
    }

    /// Fails a call that has not been sent.
    pub(super) fn fail(self, error: Error) {
        match self {
            Self::Query(reply) => drop(reply.send(Err(error))),
            Self::Request(reply) => drop(reply.send(Ok(failure_outcome(error).with_ran(Ran::No)))),
        }
    }
}

/// Describes an error of the local node as the outcome of a request.
pub(super) fn failure_outcome(error: Error) -> QueryOutcome {
    let status = match error {
        Error::TimedOut => return QueryOutcome::new(OutcomeStatus::TimedOut, ""),
        Error::MessageTooLarge { .. } | Error::InvalidInput { .. } | Error::Other { .. } => {
            OutcomeStatus::Invalid
        }
        Error::Busy | Error::ShuttingDown => OutcomeStatus::Rejected,
        _ => OutcomeStatus::Lost,
    };
    QueryOutcome::new(status, error.to_string())
}

/// A user event on its way to the core.
pub(super) struct Broadcast {
    pub(super) name: String,
    pub(super) payload: Vec<u8>,
    pub(super) coalesce: bool,
    /// `None` if the event is among the [`AcceptedEvents`](super::accepted::AcceptedEvents).
    pub(super) reply: Option<Reply<()>>,
}

impl Broadcast {
    pub(super) fn is_dropped(&self) -> bool {
        self.reply.as_ref().is_some_and(Reply::is_disconnected)
    }
}
