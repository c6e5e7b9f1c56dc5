//! Asks the subject of `why NODE` for its own problems, such as a handler that hangs, which no
//! other member can observe.

use std::ops::ControlFlow;
use std::time::Duration;

use crate::client::{ClientError, QueryReply, RpcClient};
use crate::model::{OutcomeStatus, ProblemReport, QueryParams, ReservedName};
use crate::tools::cli::query_replies::collect_query_replies;
use crate::tools::cli::{CliError, Result};

const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// A member has at most one problem of each kind.
const PROBLEMS_MAX: usize = 64;

/// Returns `None` if the subject does not respond, or if the local agent rejects the request.
pub(super) fn fetch_own_problems(
    client: &RpcClient,
    subject: &str,
) -> Result<Option<Vec<ProblemReport>>> {
    let mut problems = Vec::new();
    for index in 0..PROBLEMS_MAX {
        let request = QueryParams {
            payload: Some(index.to_string().into_bytes()),
            filter_nodes: vec![subject.to_owned()],
            request_outcomes: true,
            timeout: Some(REPORT_TIMEOUT),
            ..QueryParams::new(ReservedName::Problems.to_string())
        };
        let mut response = None;
        let result = collect_query_replies(client, &request, |reply, _| {
            if let Some(QueryReply::Outcome { outcome, .. }) = reply
                && outcome.status == OutcomeStatus::Ok
            {
                response = Some(outcome.output.clone());
            }
            ControlFlow::Continue(())
        });
        match result {
            Err(CliError::Client(ClientError::Agent { .. })) => return Ok(None),
            result => result?,
        };

        if response.as_ref().is_some_and(Vec::is_empty) {
            break;
        }
        match response.as_deref().and_then(ProblemReport::decode) {
            Some(problem) => problems.push(problem),
            None => return Ok(None),
        }
    }
    Ok(Some(problems))
}
