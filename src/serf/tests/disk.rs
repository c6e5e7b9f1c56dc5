//! Tests of changes that take effect only once persisted, including on slow or hung disks.

use super::*;
use crate::util::work::{Clock, late};

#[test]
fn tags_change_only_once_they_are_written() {
    let mut scene = Scene::with(|config| config.tags_file = Some("tags".into()));
    let tags: Tags = [("role", "web")].into_iter().collect();
    let operation_id = scene.start(Operation::SetTags(tags.clone()));
    assert_eq!(
        scene.serf.poll_file(),
        Some(FileCommand::Tags(tags.clone()))
    );
    assert!(scene.serf.local().tags.is_empty());
    scene
        .serf
        .file_written(scene.now, Err(std::io::Error::other("read-only")));
    let error = "read-only".to_owned();
    let refused = Outcome::Done(Err(ClusterError::TagsNotWritten(error)));
    assert_eq!(scene.outcome(operation_id), Some(refused));
    let operation_id = scene.start(Operation::SetTags(tags.clone()));
    assert!(scene.serf.poll_file().is_some());
    scene.serf.file_written(scene.now, Ok(()));
    assert_eq!(scene.outcome(operation_id), Some(Outcome::Done(Ok(()))));
    assert_eq!(scene.serf.local().tags, tags);
    // Oversized tags are not written.
    assert_eq!(scene.serf.poll_file(), None);
    let long: Tags = [("long", "x".repeat(600))].into_iter().collect();
    let operation_id = scene.start(Operation::SetTags(long));
    let limit = META_BYTES_MAX;
    let refused = Outcome::Done(Err(ClusterError::TagsTooLarge(limit)));
    assert_eq!(
        (scene.outcome(operation_id), scene.serf.poll_file()),
        (Some(refused), None)
    );
}

#[test]
fn tag_changes_during_slow_write_are_batched() {
    let mut scene = Scene::with(|config| {
        config.tags_file = Some("tags".into());
        config.tags = [("role", "web"), ("old", "1")].into_iter().collect();
    });
    let tags = |pairs: &[(&str, &str)]| pairs.iter().copied().collect::<Tags>();
    let start =
        |scene: &mut Scene, pairs: &[(&str, &str)]| scene.start(Operation::SetTags(tags(pairs)));
    // All changes start from the same tags, before the first is written.
    let wide = "x".repeat(100);
    let first = start(&mut scene, &[("role", "web"), ("old", "1"), ("a", &wide)]);
    assert!(scene.serf.has_file() && scene.serf.poll_file().is_some());
    let second = start(&mut scene, &[("role", "db"), ("old", "1")]);
    let third = start(&mut scene, &[("role", "web")]);
    let long = "x".repeat(META_BYTES_MAX - 100);
    let fourth = start(&mut scene, &[("role", "web"), ("old", "1"), ("l", &long)]);
    assert!(!scene.serf.has_file());
    assert_eq!(scene.serf.poll_file(), None);
    scene.serf.file_written(scene.now, Ok(()));
    assert_eq!(scene.outcome(first), Some(Outcome::Done(Ok(()))));
    let together = tags(&[("role", "db"), ("a", &wide)]);
    assert_eq!(
        scene.serf.poll_file(),
        Some(FileCommand::Tags(together.clone()))
    );
    let outputs = scene.outputs();
    let limit = META_BYTES_MAX;
    let refused = Outcome::Done(Err(ClusterError::TagsTooLarge(limit)));
    assert!(outputs.contains(&Output::Completed {
        operation_id: fourth,
        outcome: refused
    }));
    scene.serf.file_written(scene.now, Ok(()));
    assert_eq!(scene.serf.local().tags, together);
    let outputs = scene.outputs();
    for operation_id in [second, third] {
        let outcome = Outcome::Done(Ok(()));
        assert!(outputs.contains(&Output::Completed {
            operation_id,
            outcome
        }));
    }
    assert_eq!(scene.serf.gauges().held, 0);
}

#[test]
fn pending_tag_changes_are_bounded() {
    let mut scene = Scene::with(|config| config.tags_file = Some("tags".into()));
    let mut start = |number: u64| {
        let tags = [("number", number.to_string())].into_iter().collect();
        let operation_id = scene.start(Operation::SetTags(tags));
        if number == 0 {
            assert!(scene.serf.poll_file().is_some());
        }
        scene.outcome(operation_id)
    };
    let mut number = 0;
    let refused = loop {
        if let Some(outcome) = start(number) {
            break outcome;
        }
        number += 1;
        assert!(number < 10_000, "there is no bound");
    };
    let error = "too many disk writes are pending".to_owned();
    assert_eq!(
        refused,
        Outcome::Done(Err(ClusterError::TagsNotWritten(error)))
    );
}

#[test]
fn tag_change_backlog_spans_multiple_writes() {
    let mut scene = Scene::with(|config| config.tags_file = Some("tags".into()));
    scene.serf.set_clock(Clock::Real(late));
    let operations = ["a", "b", "c", "d"].map(|tag| {
        let tags = [(tag, "1")].into_iter().collect();
        scene.start(Operation::SetTags(tags))
    });
    let mut written = Vec::new();
    while let Some(command) = scene.serf.poll_file() {
        let FileCommand::Tags(tags) = command else {
            panic!("{command:?}");
        };
        written.push(tags.len());
        scene.serf.file_written(scene.now, Ok(()));
    }
    assert_eq!(written, [2, 4]);
    let outputs = scene.outputs();
    for operation_id in operations {
        let outcome = Outcome::Done(Ok(()));
        assert!(outputs.contains(&Output::Completed {
            operation_id,
            outcome
        }));
    }
}

#[test]
fn tag_writes_do_not_starve_snapshot() {
    let mut scene = Scene::with(|config| {
        config.tags_file = Some("tags".into());
        config.snapshot = Some(Snapshot::new(Instant::now(), b"", AfterLeave::StayAway));
    });
    scene.meet("n2", 2);
    scene.wait(Duration::from_secs(1));
    let mut kinds = Vec::new();
    for number in 0..3 {
        let tags: Tags = [("number", number.to_string())].into_iter().collect();
        scene.start(Operation::SetTags(tags));
        let command = scene.serf.poll_file();
        kinds.push(matches!(command, Some(FileCommand::Snapshot(_))));
        scene.serf.file_written(scene.now, Ok(()));
    }
    assert_eq!(kinds, [false, true, false]);
}

#[test]
fn set_tag_preserves_other_tags() {
    for tags_file in [None, Some("tags".into())] {
        let mut scene = Scene::with(|config| {
            config.tags_file = tags_file;
            config.tags = [("role", "web"), ("old", "1")].into_iter().collect();
        });
        for (tag, value) in [("old", None), ("leader", Some("yes"))] {
            scene.serf.set_tag(scene.now, tag, value);
        }
        while scene.serf.poll_file().is_some() {
            scene.serf.file_written(scene.now, Ok(()));
        }
        let expected: Tags = [("role", "web"), ("leader", "yes")].into_iter().collect();
        assert_eq!(scene.serf.local().tags, expected);
    }
}
