//! Tests that tag changes take effect only once the tags file is written, including on slow or hung disks.
//!
//! The tests play the role of the disk: they poll each write from the node, and decide when and how it completes.

use super::*;
use crate::util::time_slice::{Clock, slow_clock};

#[test]
fn tags_change_only_if_valid_and_written() {
    let mut fixture = Fixture::with_config(|config| config.tags_file = Some("tags".into()));
    let tags: Tags = [("role", "web")].into_iter().collect();
    let operation_id = fixture.start(Operation::SetTags(tags.clone()));
    assert_eq!(
        fixture.serf.poll_file_command(),
        Some(FileCommand::Tags(tags.clone()))
    );
    assert!(fixture.serf.local_member().tags.is_empty());
    fixture
        .serf
        .handle_file_written(fixture.now, Err(std::io::Error::other("read-only")));
    let error = "read-only".to_owned();
    let rejection = OperationOutcome::Done(Err(ClusterError::TagsNotWritten(error)));
    assert_eq!(fixture.drain_outcome(operation_id), Some(rejection));
    let operation_id = fixture.start(Operation::SetTags(tags.clone()));
    assert!(fixture.serf.poll_file_command().is_some());
    fixture.serf.handle_file_written(fixture.now, Ok(()));
    assert_eq!(
        fixture.drain_outcome(operation_id),
        Some(OperationOutcome::Done(Ok(())))
    );
    assert_eq!(fixture.serf.local_member().tags, tags);
    // Oversized tags are not written.
    assert_eq!(fixture.serf.poll_file_command(), None);
    let oversized_tags: Tags = [("long", "x".repeat(600))].into_iter().collect();
    let operation_id = fixture.start(Operation::SetTags(oversized_tags));
    let rejection = OperationOutcome::Done(Err(ClusterError::TagsTooLarge(META_BYTES_MAX)));
    assert_eq!(
        (
            fixture.drain_outcome(operation_id),
            fixture.serf.poll_file_command()
        ),
        (Some(rejection), None)
    );
}

#[test]
fn tag_changes_during_slow_write_are_batched() {
    let mut fixture = Fixture::with_config(|config| {
        config.tags_file = Some("tags".into());
        config.tags = [("role", "web"), ("old", "1")].into_iter().collect();
    });
    let tags = |pairs: &[(&str, &str)]| pairs.iter().copied().collect::<Tags>();
    let start_set_tags = |fixture: &mut Fixture, pairs: &[(&str, &str)]| {
        fixture.start(Operation::SetTags(tags(pairs)))
    };
    // All four changes start from the same tags, because the first has not been written yet. The last fits the size
    // limit on its own, but not together with the first.
    let long_value = "x".repeat(100);
    let add_tag_id = start_set_tags(
        &mut fixture,
        &[("role", "web"), ("old", "1"), ("a", &long_value)],
    );
    assert!(fixture.serf.has_pending_file_write() && fixture.serf.poll_file_command().is_some());
    let change_role_id = start_set_tags(&mut fixture, &[("role", "db"), ("old", "1")]);
    let remove_tag_id = start_set_tags(&mut fixture, &[("role", "web")]);
    let oversized_value = "x".repeat(META_BYTES_MAX - 100);
    let oversized_change_id = start_set_tags(
        &mut fixture,
        &[("role", "web"), ("old", "1"), ("l", &oversized_value)],
    );
    assert!(!fixture.serf.has_pending_file_write());
    assert_eq!(fixture.serf.poll_file_command(), None);
    fixture.serf.handle_file_written(fixture.now, Ok(()));
    assert_eq!(
        fixture.drain_outcome(add_tag_id),
        Some(OperationOutcome::Done(Ok(())))
    );
    let merged_tags = tags(&[("role", "db"), ("a", &long_value)]);
    assert_eq!(
        fixture.serf.poll_file_command(),
        Some(FileCommand::Tags(merged_tags.clone()))
    );
    let outputs = fixture.drain_outputs();
    let rejection = OperationOutcome::Done(Err(ClusterError::TagsTooLarge(META_BYTES_MAX)));
    assert!(outputs.contains(&Output::Completed {
        operation_id: oversized_change_id,
        outcome: rejection
    }));
    fixture.serf.handle_file_written(fixture.now, Ok(()));
    assert_eq!(fixture.serf.local_member().tags, merged_tags);
    let outputs = fixture.drain_outputs();
    for operation_id in [change_role_id, remove_tag_id] {
        let outcome = OperationOutcome::Done(Ok(()));
        assert!(outputs.contains(&Output::Completed {
            operation_id,
            outcome
        }));
    }
    assert_eq!(fixture.serf.gauges().pending_items, 0);
}

#[test]
fn pending_tag_changes_are_bounded() {
    let mut fixture = Fixture::with_config(|config| config.tags_file = Some("tags".into()));
    let mut set_numbered_tag = |change_index: u64| {
        let tags = [("number", change_index.to_string())].into_iter().collect();
        let operation_id = fixture.start(Operation::SetTags(tags));
        // Take the first write and never complete it, as a hung disk would.
        if change_index == 0 {
            assert!(fixture.serf.poll_file_command().is_some());
        }
        fixture.drain_outcome(operation_id)
    };
    let mut change_index = 0;
    let rejection = loop {
        if let Some(outcome) = set_numbered_tag(change_index) {
            break outcome;
        }
        change_index += 1;
        assert!(change_index < 10_000, "pending changes are unbounded");
    };
    let error = "too many disk writes are pending".to_owned();
    assert_eq!(
        rejection,
        OperationOutcome::Done(Err(ClusterError::TagsNotWritten(error)))
    );
}

#[test]
fn tag_change_backlog_spans_multiple_writes() {
    let mut fixture = Fixture::with_config(|config| config.tags_file = Some("tags".into()));
    fixture.serf.set_clock(Clock::Real(slow_clock));
    let operation_ids = ["a", "b", "c", "d"].map(|tag| {
        let tags = [(tag, "1")].into_iter().collect();
        fixture.start(Operation::SetTags(tags))
    });
    let mut written_tag_counts = Vec::new();
    while let Some(command) = fixture.serf.poll_file_command() {
        let FileCommand::Tags(tags) = command else {
            panic!("{command:?}");
        };
        written_tag_counts.push(tags.len());
        fixture.serf.handle_file_written(fixture.now, Ok(()));
    }
    // The slow clock makes the event loop's time slice expire after two changes, so each write adds two tags.
    assert_eq!(written_tag_counts, [2, 4]);
    let outputs = fixture.drain_outputs();
    for operation_id in operation_ids {
        let outcome = OperationOutcome::Done(Ok(()));
        assert!(outputs.contains(&Output::Completed {
            operation_id,
            outcome
        }));
    }
}

#[test]
fn tag_writes_do_not_starve_snapshot() {
    let mut fixture = Fixture::with_config(|config| {
        config.tags_file = Some("tags".into());
        config.snapshot = Some(Snapshot::new(
            Instant::now(),
            b"",
            RejoinPolicy::DoNotRejoin,
        ));
    });
    fixture.add_member("n2", 2);
    fixture.advance(Duration::from_secs(1));
    let mut was_snapshot_written = Vec::new();
    for number in 0..3 {
        let tags: Tags = [("number", number.to_string())].into_iter().collect();
        fixture.start(Operation::SetTags(tags));
        let command = fixture.serf.poll_file_command();
        was_snapshot_written.push(matches!(command, Some(FileCommand::Snapshot(_))));
        fixture.serf.handle_file_written(fixture.now, Ok(()));
    }
    // The snapshot is written after one tags write, although more tag changes are pending.
    assert_eq!(was_snapshot_written, [false, true, false]);
}

#[test]
fn set_tag_preserves_other_tags() {
    for tags_file in [None, Some("tags".into())] {
        let mut fixture = Fixture::with_config(|config| {
            config.tags_file = tags_file;
            config.tags = [("role", "web"), ("old", "1")].into_iter().collect();
        });
        for (tag, value) in [("old", None), ("leader", Some("yes"))] {
            fixture.serf.set_tag(fixture.now, tag, value);
        }
        while fixture.serf.poll_file_command().is_some() {
            fixture.serf.handle_file_written(fixture.now, Ok(()));
        }
        let expected: Tags = [("role", "web"), ("leader", "yes")].into_iter().collect();
        assert_eq!(fixture.serf.local_member().tags, expected);
    }
}
