//! File writes for the owner to perform: the snapshot, the keyring and the tags.
//!
//! Only one write is in flight at a time. Changes that arrive in the meantime are batched into the next write (group commit), so
//! any number of concurrent changes causes only two writes.

use std::io;
use std::time::Instant;

use super::config::encode_meta;
use super::context::Context;
use super::message::NodeKeyResponse;
use super::snapshot::{Snapshot, SnapshotCommand};
use crate::gossip::codec::keyring::Keyring;
use crate::gossip::codec::message::META_BYTES_MAX;
use crate::model::{ClusterError, OperationId, QueryId, Tags};

/// A file write for the owner to perform. Report the result to [`Serf::file_written`](super::Serf::file_written).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileCommand {
    /// Change the snapshot.
    Snapshot(SnapshotCommand),
    /// Replace the content of the keyring file, in the form of [`Keyring::to_json`].
    Keyring(Keyring),
    /// Replace the content of the tags file.
    Tags(Tags),
}

/// Maximum number of pending tag changes, and separately of pending keyring changes.
const WAITING_MAX: usize = 128;
/// The error message when that limit is reached.
pub(super) const TOO_MANY_WAIT: &str = "too many disk writes are pending";

/// Pending file writes, and the operations and queries that wait for them.
#[derive(Debug, Default)]
pub(super) struct Files {
    pub(super) snapshot: Option<Snapshot>,
    /// Key queries to answer once the keyring is written.
    answers: Vec<(QueryId, NodeKeyResponse)>,
    /// Pending tag operations, with the tags before and after each. The difference is applied, because concurrent operations may
    /// change other tags.
    tags: Vec<(OperationId, Tags, Tags)>,
    /// The write in flight.
    writing: Option<Writing>,
    /// Whether the last keyring write failed. `snapshot_failed` tracks the same for the snapshot.
    keyring_failed: bool,
    snapshot_failed: bool,
    /// Whether the snapshot comes next, so that the other files can't starve it.
    snapshot_first: bool,
}

/// A write in flight, with the requests that wait for it.
#[derive(Debug)]
pub(super) enum Writing {
    Snapshot,
    /// Key queries to answer.
    Keyring(Vec<(QueryId, NodeKeyResponse)>),
    /// The new tags, and the operations to resume once the tags are written.
    Tags(Tags, Vec<OperationId>),
}

/// Applies the difference between `before` and `after` to `tags`.
fn retagged(tags: &Tags, before: &Tags, after: &Tags) -> Tags {
    let removed = before.iter().map(|(key, _)| key);
    let removed = removed.filter(|key| after.get(key).is_none());
    let set = after.iter();
    tags.changed(
        removed,
        set.filter(|(key, value)| before.get(key) != Some(*value)),
    )
}

/// Whether the encoded tags fit in the gossip metadata.
pub(super) fn tags_fit(tags: &Tags, protocol: u8) -> bool {
    encode_meta(tags, protocol).len() <= META_BYTES_MAX
}

/// Fails an operation because the tags are too large.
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

    /// Schedules a keyring write, after which `query` is answered.
    pub(super) fn write_keyring(&mut self, query: QueryId, answer: NodeKeyResponse) {
        self.answers.push((query, answer));
    }

    /// Whether the keyring file is stale because the last write failed.
    pub(super) const fn lacks_keys(&self) -> bool {
        self.keyring_failed
    }

    /// Schedules a write for an operation's tag change. Returns `false` if too many changes are pending.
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

    /// Takes the write in flight, with the requests that wait for it.
    pub(super) const fn end_writing(&mut self) -> Option<Writing> {
        self.writing.take()
    }

    /// Handles the result of a keyring write. Returns the responses to send.
    pub(super) fn keyring_written(
        &mut self,
        mut answers: Vec<(QueryId, NodeKeyResponse)>,
        result: io::Result<()>,
    ) -> Vec<(QueryId, NodeKeyResponse)> {
        let failure = result
            .err()
            .map(|error| keyring_failure(&error.to_string()));
        self.keyring_failed = failure.is_some();
        if let Some(failure) = &failure {
            log::error!("serf: {failure}");
            for (_, answer) in &mut answers {
                (answer.result, answer.message) = (false, failure.clone());
            }
        }
        answers
    }

    /// Number of operations and responses that wait for a write.
    pub(super) fn waiting(&self) -> usize {
        let written = match &self.writing {
            Some(Writing::Keyring(answers)) => answers.len(),
            Some(Writing::Tags(_, operation_ids)) => operation_ids.len(),
            Some(Writing::Snapshot) | None => 0,
        };
        self.answers.len() + self.tags.len() + written
    }

    /// Number of keyring and tag writes that have not been polled yet.
    pub(super) fn unpolled(&self) -> usize {
        usize::from(!self.answers.is_empty()) + usize::from(!self.tags.is_empty())
    }

    /// Returns an error message if too many keyring changes are pending.
    pub(super) fn keyring_refusal(&self) -> Option<String> {
        let full = self.answers.len() >= WAITING_MAX;
        full.then(|| keyring_failure(TOO_MANY_WAIT))
    }

    /// Handles the result of a snapshot write.
    pub(super) fn snapshot_written(&mut self, now: Instant, result: &io::Result<()>) {
        let failed_before = std::mem::replace(&mut self.snapshot_failed, result.is_err());
        if let Err(error) = result {
            log::error!("serf: Failed to update snapshot: {error}");
            if let Some(snapshot) = &mut self.snapshot {
                snapshot.handle_write_error(now);
                let count = snapshot.recovered().unhandled.len();
                if count > 0 {
                    log::error!(
                        "serf: {count} events that wait for handlers will be lost unless the snapshot can be written"
                    );
                }
            }
        } else if failed_before {
            log::info!("serf: Snapshot writes have recovered");
        }
    }

    /// Returns the next write, unless a write is in flight.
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

    /// Applies pending tag changes for one time slice and returns the write. A change that would exceed the size limit fails,
    /// and the remaining changes wait for the next write.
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
