//! Changes of files that the owner is to write: the snapshot, the keyring and the tags.
//!
//! The owner writes one change at a time. Those that come meanwhile are combined in the next one, so that many concurrent
//! changes cause only two writes.

use std::time::Instant;

use super::config::encode_meta;
use super::context::Context;
use super::message::NodeKeyResponse;
use super::snapshot::{Snapshot, SnapshotCommand};
use crate::gossip::codec::keyring::Keyring;
use crate::gossip::codec::message::META_BYTES_MAX;
use crate::model::{ClusterError, OperationId, QueryId, Tags};

/// A change of a file. Report its result to [`Serf::file_written`](super::Serf::file_written).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileCommand {
    /// Change the snapshot.
    Snapshot(SnapshotCommand),
    /// Replace the content of the keyring file, in the form of [`Keyring::to_json`].
    Keyring(Keyring),
    /// Replace the content of the tags file.
    Tags(Tags),
}

/// Most changes of the tags, and of the keyring, that can wait for the disk.
const WAITING_MAX: usize = 128;
/// Error text for further changes.
pub(super) const TOO_MANY_WAIT: &str = "too many disk writes are pending";

/// Pending changes of files, and the operations and queries that wait for them.
#[derive(Debug, Default)]
pub(super) struct Files {
    pub(super) snapshot: Option<Snapshot>,
    /// Key queries to answer once the keyring is written.
    answers: Vec<(QueryId, NodeKeyResponse)>,
    /// Operations whose tags are to be written next, with the tags before and after: other operations may change other tags at the same time.
    tags: Vec<(OperationId, Tags, Tags)>,
    /// The change that the owner is writing.
    writing: Option<Writing>,
    /// Whether the last write of the keyring, or of the snapshot, has failed.
    keyring_failed: bool,
    snapshot_failed: bool,
    /// Whether the snapshot comes next, so that the other files can't starve it.
    snapshot_first: bool,
}

/// A change that the owner writes, with what waits for it.
#[derive(Debug)]
pub(super) enum Writing {
    Snapshot,
    /// Key queries to answer.
    Keyring(Vec<(QueryId, NodeKeyResponse)>),
    /// The node's next tags, and the operations that continue with them.
    Tags(Tags, Vec<OperationId>),
}

/// Makes the change between two sets of tags to others.
fn retagged(tags: &Tags, before: &Tags, after: &Tags) -> Tags {
    let removed = before.iter().map(|(key, _)| key);
    let removed = removed.filter(|key| after.get(key).is_none());
    let set = after.iter();
    tags.changed(
        removed,
        set.filter(|(key, value)| before.get(key) != Some(*value)),
    )
}

/// Whether the encoded tags fit into the meta data of gossip.
pub(super) fn tags_fit(tags: &Tags, protocol: u8) -> bool {
    encode_meta(tags, protocol).len() <= META_BYTES_MAX
}

/// Ends an operation with the error that the tags are too large.
pub(super) fn refuse_tags(cx: &mut Context, operation_id: OperationId) {
    let error = ClusterError::TagsTooLarge(META_BYTES_MAX);
    cx.outputs.fail(operation_id, error);
}

fn keyring_failure(error: &str) -> String {
    format!("Failed to write keyring file: {error}")
}

impl Files {
    pub(super) fn new(snapshot: Option<Snapshot>) -> Self {
        Self {
            snapshot,
            ..Self::default()
        }
    }

    /// Has the keyring written, and this query answered then.
    pub(super) fn write_keyring(&mut self, query: QueryId, answer: NodeKeyResponse) {
        self.answers.push((query, answer));
    }

    /// Whether the keyring file lacks the last change.
    pub(super) const fn lacks_keys(&self) -> bool {
        self.keyring_failed
    }

    /// Has the tags written that an operation changes. Returns whether there was room.
    pub(super) fn write_tags(
        &mut self,
        operation_id: OperationId,
        before: Tags,
        after: Tags,
    ) -> bool {
        let has_room = self.tags.len() < WAITING_MAX;
        if has_room {
            self.tags.push((operation_id, before, after));
        }
        has_room
    }

    /// Ends the current change. Returns what waited for it.
    pub(super) const fn end_writing(&mut self) -> Option<Writing> {
        self.writing.take()
    }

    /// Handles the result of a change of the keyring. Returns the nodes to answer now.
    pub(super) fn keyring_written(
        &mut self,
        mut answers: Vec<(QueryId, NodeKeyResponse)>,
        result: Result<(), String>,
    ) -> Vec<(QueryId, NodeKeyResponse)> {
        let failure = result.err().map(|error| keyring_failure(&error));
        self.keyring_failed = failure.is_some();
        if let Some(failure) = &failure {
            log::error!("serf: {failure}");
            for (_, answer) in &mut answers {
                (answer.result, answer.message) = (false, failure.clone());
            }
        }
        answers
    }

    /// Number of operations and answers that wait for a file.
    pub(super) fn waiting(&self) -> usize {
        let written = match &self.writing {
            Some(Writing::Keyring(answers)) => answers.len(),
            Some(Writing::Tags(_, operation_ids)) => operation_ids.len(),
            Some(Writing::Snapshot) | None => 0,
        };
        self.answers.len() + self.tags.len() + written
    }

    /// Number of changes that were not polled yet.
    pub(super) fn unpolled(&self) -> usize {
        usize::from(!self.answers.is_empty()) + usize::from(!self.tags.is_empty())
    }

    /// The error if no more changes of the keyring can wait.
    pub(super) fn keyring_refusal(&self) -> Option<String> {
        let full = self.answers.len() >= WAITING_MAX;
        full.then(|| keyring_failure(TOO_MANY_WAIT))
    }

    /// Handles the result of a change of the snapshot.
    pub(super) fn snapshot_written(&mut self, now: Instant, result: &Result<(), String>) {
        let failed_before = std::mem::replace(&mut self.snapshot_failed, result.is_err());
        if let Err(error) = result {
            log::error!("serf: Failed to update snapshot: {error}");
            // Nothing is lost, because the whole snapshot is written again later.
            if let Some(snapshot) = &mut self.snapshot {
                snapshot.handle_write_error(now);
            }
        } else if failed_before {
            log::info!("serf: Snapshot writes have recovered");
        }
    }

    /// Returns the next change, unless one is being written.
    pub(super) fn poll(&mut self, cx: &mut Context) -> Option<FileCommand> {
        if self.writing.is_some() {
            return None;
        }
        if self.snapshot_first
            && let Some(command) = self.poll_snapshot()
        {
            return Some(command);
        }
        let command = self.poll_keyring(cx).or_else(|| self.poll_tags(cx));
        self.snapshot_first = command.is_some();
        command.or_else(|| self.poll_snapshot())
    }

    /// Whether [`poll`](Self::poll) would return a change.
    pub(super) fn has_command(&self) -> bool {
        let snapshot = self.snapshot.as_ref();
        self.writing.is_none()
            && (self.unpolled() > 0 || snapshot.is_some_and(Snapshot::has_command))
    }

    fn poll_keyring(&mut self, cx: &Context) -> Option<FileCommand> {
        let ring = cx.gossip.keyring()?;
        let answers = std::mem::take(&mut self.answers);
        (!answers.is_empty()).then(|| {
            self.writing = Some(Writing::Keyring(answers));
            FileCommand::Keyring(ring.clone())
        })
    }

    /// The tags with the pending changes, except those that would make them too long. What does not fit into the share of the turn is
    /// written after these.
    fn poll_tags(&mut self, cx: &mut Context) -> Option<FileCommand> {
        let mut tags = cx.config.tags.clone();
        let mut operation_ids = Vec::new();
        let mut share = cx.share();
        let mut waiting = std::mem::take(&mut self.tags).into_iter();
        for (operation_id, before, after) in waiting.by_ref() {
            let changed = retagged(&tags, &before, &after);
            if tags_fit(&changed, cx.config.protocol) {
                tags = changed;
                operation_ids.push(operation_id);
            } else {
                refuse_tags(cx, operation_id);
            }
            if share.is_over() && !operation_ids.is_empty() {
                break;
            }
        }
        self.tags = waiting.collect();
        if operation_ids.is_empty() {
            return None;
        }
        self.writing = Some(Writing::Tags(tags.clone(), operation_ids));
        Some(FileCommand::Tags(tags))
    }

    fn poll_snapshot(&mut self) -> Option<FileCommand> {
        self.snapshot_first = false;
        let command = self.snapshot.as_mut()?.poll_command()?;
        self.writing = Some(Writing::Snapshot);
        Some(FileCommand::Snapshot(command))
    }
}
