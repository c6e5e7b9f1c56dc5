//! Schedules the writes to the snapshot, keyring and tags files.
//!
//! The Serf node does no I/O itself. Its *driver*, usually the event loop, polls a [`FileCommand`], performs the write,
//! and reports the result. Only one write is in flight at a time. Changes that arrive in the meantime are batched
//! into the next write (group commit), so a burst of concurrent changes to a file causes only two writes.

use std::io;
use std::time::Instant;

use super::config::encode_meta;
use super::context::SerfContext;
use super::message::NodeKeyResponse;
use super::snapshot::{Snapshot, SnapshotCommand};
use crate::gossip::codec::keyring::Keyring;
use crate::gossip::codec::message::META_BYTES_MAX;
use crate::model::{ClusterError, OperationId, QueryId, Tags};

/// A file write for the node's driver to perform. Pass the result to `Serf::handle_file_written`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileCommand {
    /// Update the snapshot file.
    Snapshot(SnapshotCommand),
    /// Replace the content of the keyring file, in the form of [`Keyring::to_json`].
    Keyring(Keyring),
    /// Replace the content of the tags file.
    Tags(Tags),
}

/// Maximum number of pending tag changes, and separately of pending keyring changes.
const PENDING_CHANGES_MAX: usize = 128;
/// The error message for a change that exceeds `PENDING_CHANGES_MAX`.
const TOO_MANY_PENDING_WRITES_MESSAGE: &str = "too many disk writes are pending";

/// A tag operation that awaits a write. Only the difference between `before` and `after` is applied, so that concurrent
/// operations on different tags do not overwrite each other.
#[derive(Debug)]
pub(super) struct TagChange {
    pub(super) operation_id: OperationId,
    pub(super) before: Tags,
    pub(super) after: Tags,
}

/// Pending file writes, and the operations and queries that wait for them.
#[derive(Debug, Default)]
pub(super) struct FileWriteQueue {
    pub(super) snapshot: Option<Snapshot>,
    /// Responses to key queries, which are sent once the keyring has been written.
    pending_key_responses: Vec<(QueryId, NodeKeyResponse)>,
    pending_tag_changes: Vec<TagChange>,
    /// The write that the driver has polled, but whose result it has not reported yet.
    in_flight: Option<InFlightWrite>,
    /// Whether the last keyring write failed, which leaves the file out of date.
    has_keyring_write_failed: bool,
    /// Whether the last snapshot write failed, so that the recovery can be logged.
    has_snapshot_write_failed: bool,
    /// Whether a pending snapshot write goes first. Set after each keyring or tags write, so that those files cannot
    /// starve the snapshot.
    is_snapshot_next: bool,
}

/// A write in flight, with the requests that wait for it.
#[derive(Debug)]
pub(super) enum InFlightWrite {
    Snapshot,
    /// The responses to send once the keyring is written.
    Keyring(Vec<(QueryId, NodeKeyResponse)>),
    /// The new tags, and the operations to resume once the tags are written.
    Tags(Tags, Vec<OperationId>),
}

impl TagChange {
    /// Returns `tags` with this change applied.
    fn apply_to(&self, tags: &Tags) -> Tags {
        let Self { before, after, .. } = self;
        let old_names = before.iter().map(|(name, _)| name);
        let removed_names = old_names.filter(|name| after.get(name).is_none());
        let updated_tags = after
            .iter()
            .filter(|(name, value)| before.get(name) != Some(*value));
        tags.with_changes(removed_names, updated_tags)
    }
}

/// Whether the encoded tags fit in the gossip metadata.
pub(super) fn tags_fit(tags: &Tags, protocol_version: u8) -> bool {
    encode_meta(tags, protocol_version).len() <= META_BYTES_MAX
}

/// Fails an operation because the tags are too large.
pub(super) fn reject_oversized_tags(cx: &mut SerfContext, operation_id: OperationId) {
    let error = ClusterError::TagsTooLarge(META_BYTES_MAX);
    cx.outputs.fail_operation(operation_id, error);
}

fn keyring_error_message(error: &str) -> String {
    format!("Failed to write keyring file: {error}")
}

impl FileWriteQueue {
    pub(super) fn new(snapshot: Option<Snapshot>) -> Self {
        Self {
            snapshot,
            ..Self::default()
        }
    }

    /// Schedules a keyring write, after which `response` is sent for `query_id`.
    pub(super) fn schedule_keyring_write(&mut self, query_id: QueryId, response: NodeKeyResponse) {
        self.pending_key_responses.push((query_id, response));
    }

    /// Whether the keyring file is stale because the last write failed.
    pub(super) const fn is_keyring_stale(&self) -> bool {
        self.has_keyring_write_failed
    }

    /// Schedules a write for a tag change. Fails if too many changes are pending.
    pub(super) fn schedule_tags_write(&mut self, change: TagChange) -> Result<(), ClusterError> {
        if self.pending_tag_changes.len() >= PENDING_CHANGES_MAX {
            let reason = TOO_MANY_PENDING_WRITES_MESSAGE.to_owned();
            return Err(ClusterError::TagsNotWritten(reason));
        }
        self.pending_tag_changes.push(change);
        Ok(())
    }

    /// Takes the write in flight, with the requests that wait for it. This allows the next write to be polled.
    pub(super) const fn take_in_flight(&mut self) -> Option<InFlightWrite> {
        self.in_flight.take()
    }

    /// Handles the result of a keyring write. Returns the responses to send, which are turned into errors if the
    /// write failed.
    pub(super) fn handle_keyring_written(
        &mut self,
        mut key_responses: Vec<(QueryId, NodeKeyResponse)>,
        result: io::Result<()>,
    ) -> Vec<(QueryId, NodeKeyResponse)> {
        let error_message = result
            .err()
            .map(|error| keyring_error_message(&error.to_string()));
        self.has_keyring_write_failed = error_message.is_some();
        if let Some(error_message) = &error_message {
            log::error!("serf: {error_message}");
            for (_, response) in &mut key_responses {
                (response.result, response.message) = (false, error_message.clone());
            }
        }
        key_responses
    }

    /// Number of tag operations and key responses that are waiting for a pending or in-flight write.
    pub(super) fn waiter_count(&self) -> usize {
        let in_flight_count = match &self.in_flight {
            Some(InFlightWrite::Keyring(key_responses)) => key_responses.len(),
            Some(InFlightWrite::Tags(_, operation_ids)) => operation_ids.len(),
            Some(InFlightWrite::Snapshot) | None => 0,
        };
        self.pending_key_responses.len() + self.pending_tag_changes.len() + in_flight_count
    }

    /// Number of keyring and tag writes that have not been polled yet.
    pub(super) fn unpolled_count(&self) -> usize {
        usize::from(!self.pending_key_responses.is_empty())
            + usize::from(!self.pending_tag_changes.is_empty())
    }

    /// Returns an error message if too many keyring changes are pending.
    pub(super) fn keyring_backlog_error(&self) -> Option<String> {
        let is_full = self.pending_key_responses.len() >= PENDING_CHANGES_MAX;
        is_full.then(|| keyring_error_message(TOO_MANY_PENDING_WRITES_MESSAGE))
    }

    /// Handles the result of a snapshot write.
    pub(super) fn handle_snapshot_written(&mut self, now: Instant, result: &io::Result<()>) {
        let had_failed_before =
            std::mem::replace(&mut self.has_snapshot_write_failed, result.is_err());
        if let Err(error) = result {
            log::error!("serf: Failed to update snapshot: {error}");
            if let Some(snapshot) = &mut self.snapshot {
                snapshot.handle_write_error(now);
                let unhandled_count = snapshot.state().unhandled_events.len();
                if unhandled_count > 0 {
                    log::error!(
                        "serf: {unhandled_count} events that wait for handlers will be lost unless the snapshot can be written"
                    );
                }
            }
        } else if had_failed_before {
            log::info!("serf: Snapshot writes have recovered");
        }
    }

    /// Returns the next write, unless a write is in flight.
    pub(super) fn poll_command(&mut self, cx: &mut SerfContext) -> Option<FileCommand> {
        if self.in_flight.is_some() {
            return None;
        }
        if self.is_snapshot_next
            && let Some(command) = self.poll_snapshot()
        {
            return Some(command);
        }
        let command = self.poll_keyring(cx).or_else(|| self.poll_tags(cx));
        self.is_snapshot_next = command.is_some();
        command.or_else(|| self.poll_snapshot())
    }

    /// Whether [`poll_command`](Self::poll_command) has work to do: a write is pending, and none is in flight.
    pub(super) fn has_pending_write(&self) -> bool {
        let snapshot = self.snapshot.as_ref();
        self.in_flight.is_none()
            && (self.unpolled_count() > 0 || snapshot.is_some_and(Snapshot::has_command))
    }

    /// Returns a write of the current keyring, if any key response is waiting for one.
    fn poll_keyring(&mut self, cx: &SerfContext) -> Option<FileCommand> {
        let keyring = cx.gossip.keyring()?;
        let key_responses = std::mem::take(&mut self.pending_key_responses);
        (!key_responses.is_empty()).then(|| {
            self.in_flight = Some(InFlightWrite::Keyring(key_responses));
            FileCommand::Keyring(keyring.clone())
        })
    }

    /// Applies pending tag changes for one time slice, and returns a write of the resulting tags. A change that
    /// would exceed the size limit fails. Changes that are left when the slice ends wait for the next write.
    fn poll_tags(&mut self, cx: &mut SerfContext) -> Option<FileCommand> {
        let mut tags = cx.config.tags.clone();
        let mut operation_ids = Vec::new();
        let mut slice = cx.new_time_slice();
        let mut changes = std::mem::take(&mut self.pending_tag_changes).into_iter();
        for change in changes.by_ref() {
            let operation_id = change.operation_id;
            let new_tags = change.apply_to(&tags);
            if tags_fit(&new_tags, cx.config.protocol_version) {
                tags = new_tags;
                operation_ids.push(operation_id);
            } else {
                reject_oversized_tags(cx, operation_id);
            }
            if slice.tick().is_expired() && !operation_ids.is_empty() {
                break;
            }
        }
        self.pending_tag_changes = changes.collect();
        if operation_ids.is_empty() {
            return None;
        }
        self.in_flight = Some(InFlightWrite::Tags(tags.clone(), operation_ids));
        Some(FileCommand::Tags(tags))
    }

    fn poll_snapshot(&mut self) -> Option<FileCommand> {
        self.is_snapshot_next = false;
        let command = self.snapshot.as_mut()?.poll_command()?;
        self.in_flight = Some(InFlightWrite::Snapshot);
        Some(FileCommand::Snapshot(command))
    }
}
