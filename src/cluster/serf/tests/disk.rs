//! Tests that tag changes take effect only once the tags file is written, including on slow or hung
//! disks.
//!
//! The tests play the role of the disk: they poll each write from the node, and decide when and how
//! it completes.

use super::*;
use crate::model::TagChange;

fn start_setting(fixture: &mut Fixture, tags: impl Into<Tags>) -> OperationId {
    fixture.start(Operation::UpdateTags(TagChange::set(tags)))
}

#[track_caller]
fn assert_tags_not_written(outcome: OperationOutcome, message: &str) {
    let OperationOutcome::Done(Err(ClusterError::TagsNotWritten(error))) = outcome else {
        panic!("{outcome:?}");
    };
    assert_eq!(error.to_string(), message);
}

#[test]
fn tags_change_only_if_valid_and_written() {
    let mut fixture = Fixture::with_config(|config| config.tags_file = Some("tags".into()));
    let tags: Tags = [("role", "web")].into_iter().collect();
    let operation_id = start_setting(&mut fixture, tags.clone());
    assert_eq!(
        fixture.serf.poll_file_command(),
        Some(FileCommand::Tags(tags.clone()))
    );
    assert!(fixture.serf.local_member().info.tags.is_empty());
    fixture
        .serf
        .handle_file_written(fixture.now, Err(std::io::Error::other("read-only")));
    assert_tags_not_written(fixture.drain_outcome(operation_id).unwrap(), "read-only");
    let problems = fixture.serf.problems(fixture.now);
    assert_eq!(problems[0].text, "Cannot write the tags file (read-only)");
    let operation_id = start_setting(&mut fixture, tags.clone());
    assert!(fixture.serf.poll_file_command().is_some());
    fixture.serf.handle_file_written(fixture.now, Ok(()));
    assert_eq!(
        fixture.drain_outcome(operation_id),
        Some(OperationOutcome::Done(Ok(())))
    );
    assert_eq!(fixture.serf.local_member().info.tags, tags);
    assert_eq!(fixture.serf.problems(fixture.now), []);
    // Oversized tags are not written.
    assert_eq!(fixture.serf.poll_file_command(), None);
    let oversized_tags: Tags = [("long", "x".repeat(600))].into_iter().collect();
    let operation_id = start_setting(&mut fixture, oversized_tags);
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
    // The last change fits the size limit on its own, but not together with the first, which is not
    // written yet.
    let long_value = "x".repeat(100);
    let add_tag_id = start_setting(&mut fixture, [("a", &long_value)]);
    assert!(fixture.serf.has_pending_file_write() && fixture.serf.poll_file_command().is_some());
    let change_role_id = start_setting(&mut fixture, [("role", "db")]);
    let remove_tag_id = fixture.start(Operation::UpdateTags(TagChange::remove(["old"])));
    let oversized_value = "x".repeat(META_BYTES_MAX - 100);
    let oversized_change_id = start_setting(&mut fixture, [("l", oversized_value)]);
    let rejection = OperationOutcome::Done(Err(ClusterError::TagsTooLarge(META_BYTES_MAX)));
    assert_eq!(fixture.drain_outcome(oversized_change_id), Some(rejection));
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
    fixture.serf.handle_file_written(fixture.now, Ok(()));
    assert_eq!(fixture.serf.local_member().info.tags, merged_tags);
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
        let operation_id = start_setting(&mut fixture, [("number", change_index.to_string())]);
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
    assert_tags_not_written(rejection, "too many disk writes are pending");
}

#[test]
fn concurrent_tag_changes_apply_in_order() {
    let web = Tags::from([("role", "web"), ("port", "80")]);
    // The second change restores the value that `role` still has while the first change waits for
    // the disk.
    let last = Tags::from([("role", "web"), ("port", "8080")]);
    for is_first_write_in_flight in [false, true] {
        let mut fixture = Fixture::with_config(|config| {
            config.tags_file = Some("tags".into());
            config.tags = web.clone();
        });
        start_setting(&mut fixture, [("role", "db"), ("port", "5432"), ("a", "1")]);
        if is_first_write_in_flight {
            assert!(fixture.serf.poll_file_command().is_some());
        }
        let change = TagChange {
            set: last.clone(),
            ..TagChange::remove(["a"])
        };
        fixture.start(Operation::UpdateTags(change));
        if is_first_write_in_flight {
            fixture.serf.handle_file_written(fixture.now, Ok(()));
        }
        assert_eq!(
            fixture.serf.poll_file_command(),
            Some(FileCommand::Tags(last.clone()))
        );
        fixture.serf.handle_file_written(fixture.now, Ok(()));
        assert_eq!(fixture.serf.local_member().info.tags, last);
    }
}

#[test]
fn failed_write_fails_the_changes_that_build_on_it() {
    let mut fixture = Fixture::with_config(|config| config.tags_file = Some("tags".into()));
    start_setting(&mut fixture, [("a", "1")]);
    assert!(fixture.serf.poll_file_command().is_some());
    let waiting_id = start_setting(&mut fixture, [("b", "2")]);
    fixture
        .serf
        .handle_file_written(fixture.now, Err(std::io::Error::other("full")));
    assert_tags_not_written(fixture.drain_outcome(waiting_id).unwrap(), "full");
    start_setting(&mut fixture, [("c", "3")]);
    let expected = FileCommand::Tags([("c", "3")].into());
    assert_eq!(fixture.serf.poll_file_command(), Some(expected));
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
        start_setting(&mut fixture, tags);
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
        assert_eq!(fixture.serf.local_member().info.tags, expected);
    }
}
