//! The command with which a client calls a member: `request`.
//!
//! Unlike other commands, a `request` does not block the client's later commands, so its response can be out of order.

use std::time::Duration;

use super::RpcServer;
use crate::cluster::Output;
use crate::cluster::serf::Serf;
use crate::model::{OutcomeStatus, QueryRequest, Ran};
use crate::server::sessions::{RequestId, Sessions};
use crate::wire::rpc::encode::push_error_header;
use crate::wire::rpc::{Bytes, MemberRequest, MemberResponse, Text, push_value};

/// Converts a timeout in nanoseconds, where 0 selects the default. With a negative timeout, a query expires immediately.
pub(super) fn decode_timeout(nanos: i64) -> Option<Duration> {
    (nanos != 0).then(|| Duration::from_nanos(u64::try_from(nanos).unwrap_or_default()))
}

pub(super) fn supports_extensions(sessions: &Sessions, requester: RequestId) -> bool {
    let session = sessions.connections.get(requester.session);
    session.is_some_and(|session| session.supports_extensions)
}

/// Sends the one response to a `request`. `error` is empty on success.
fn complete(sessions: &mut Sessions, requester: RequestId, error: &str, body: &MemberResponse<'_>) {
    sessions.connections.append(requester.session, |out| {
        push_error_header(out, requester.seq, error);
        push_value(out, body);
    });
}

impl RpcServer {
    pub(super) fn handle_request(
        sessions: &mut Sessions,
        cluster: &mut Serf,
        requester: RequestId,
        request: MemberRequest<'_>,
    ) {
        let error = if !supports_extensions(sessions, requester) {
            "request requires Extended: true in the handshake".to_owned()
        } else if request.node.is_empty() {
            "request requires a Node; use query to reach all members".to_owned()
        } else {
            let query = QueryRequest {
                payload: Some(request.payload.bytes().to_vec()),
                filter_nodes: vec![request.node.into_owned()],
                timeout: decode_timeout(request.timeout),
                ..QueryRequest::new(request.name.into_owned())
            };
            match sessions.send_request(cluster, requester, query) {
                Ok(()) => return,
                Err(error) => error.to_string(),
            }
        };
        let body = MemberResponse {
            ran: Text::from(Ran::No.as_str()),
            ..MemberResponse::default()
        };
        complete(sessions, requester, &error, &body);
    }

    /// Responds to a `request` if `output` is its result. The cluster reports exactly one.
    pub(super) fn complete_request(
        &mut self,
        sessions: &mut Sessions,
        requester: RequestId,
        output: &Output,
    ) {
        let (node, status, ran, reason, payload) = match output {
            Output::QueryResponse { from, payload, .. } => {
                (from, OutcomeStatus::Ok, Ran::Yes, "", payload)
            }
            Output::QueryOutcome { node, outcome, .. } => (
                node,
                outcome.status,
                outcome.ran,
                &*outcome.reason,
                &outcome.output,
            ),
            _ => return,
        };
        let error = match (status, reason) {
            (OutcomeStatus::Ok, _) => String::new(),
            (_, "") => format!("request to {node}: {status}"),
            _ => format!("request to {node}: {status}: {reason}"),
        };
        let body = MemberResponse {
            payload: Bytes(payload),
            ran: Text::from(ran.as_str()),
            reason: Text::from(reason),
            status: Text::from(status.as_str()),
        };
        complete(sessions, requester, &error, &body);
        self.enforce_memory_budget(sessions);
    }
}
