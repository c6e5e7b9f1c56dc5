//! Starts the clients' *operations*, the commands that the cluster completes asynchronously: joins,
//! leaves, forced leaves, tag changes and keyring commands.

use super::{ResponseBodyKind, Sessions};
use crate::cluster::serf::Serf;
use crate::model::{self, KeyOperation, Operation, OperationOutcome};
use crate::server::connections::{CommandId, PauseReason};
use crate::util::log::{info, warn};

/// An in-progress operation started by a client.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingOperation {
    pub(super) command_id: CommandId,
    /// The operation's name, for logging.
    name: &'static str,
    pub(super) body_kind: ResponseBodyKind,
}

impl PendingOperation {
    /// Logs the outcome of a join, or the error of a failed operation.
    pub(super) fn log_outcome(&self, outcome: &OperationOutcome) {
        match outcome {
            OperationOutcome::Joined {
                joined_count,
                failures,
            } => {
                if *joined_count > 0 {
                    info!("agent: joined: {joined_count} nodes");
                }
                if let Some(failures) = failures {
                    warn!("agent: error joining: {}", failures.to_string().trim_end());
                }
            }
            OperationOutcome::Done(Err(error)) => warn!("agent: {} failed: {error}", self.name),
            OperationOutcome::Done(Ok(()))
            | OperationOutcome::Left { .. }
            | OperationOutcome::Keys { .. } => {}
        }
    }
}

impl Sessions {
    /// Starts an operation, pausing the client's subsequent commands until it completes.
    pub(crate) fn start_operation(
        &mut self,
        cluster: &mut Serf,
        command_id: CommandId,
        operation: Operation,
    ) {
        let body_kind = match &operation {
            Operation::Join { .. } => ResponseBodyKind::Join,
            Operation::Key(_) => ResponseBodyKind::Keys,
            Operation::ForceLeave { .. } | Operation::Leave | Operation::UpdateTags(_) => {
                ResponseBodyKind::None
            }
        };
        let name = match &operation {
            Operation::ForceLeave { node, prune } => {
                let prune_suffix = if *prune { " (prune)" } else { "" };
                info!("agent: Force leaving node{prune_suffix}: {node}");
                "force-leave"
            }
            Operation::Join { addresses, replay } => {
                let targets = addresses
                    .iter()
                    .map(|address| model::JoinTarget::from(&**address).to_string());
                info!(
                    "agent: joining: [{}] replay: {replay}",
                    Vec::from_iter(targets).join(" ")
                );
                "join"
            }
            Operation::Leave => {
                info!("agent.ipc: Graceful leave triggered");
                info!("agent: requesting graceful leave from Serf");
                "leave"
            }
            Operation::Key(operation) => {
                let name = match operation {
                    KeyOperation::Install(_) => "key installation",
                    KeyOperation::Use(_) => "primary key change",
                    KeyOperation::Remove(_) => "key removal",
                    KeyOperation::List => "key listing",
                };
                info!("agent: Initiating {name}");
                name
            }
            Operation::UpdateTags(_) => "tags",
        };

        let operation_id = cluster.start(self.connections.now(), operation);
        let pending_operation = PendingOperation {
            command_id,
            name,
            body_kind,
        };
        self.operations.insert(operation_id, pending_operation);
        let pause_reason = PauseReason::Operation(operation_id);
        self.connections.pause(command_id.connection, pause_reason);
    }
}
