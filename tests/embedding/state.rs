//! Tests of what a node keeps in its state directory when something goes wrong.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use serfling::{Config, Driver, Event, Node, StartErrorKind};

use crate::common::mounts::{mount_tmpfs, run_in_mount_namespace};
use crate::common::{TEST_TIMEOUT, tempdir_in_memory, wait_for};
use crate::node::{KEYS, config};

/// The node would otherwise run without encryption, or with a key that may have been retired.
#[test]
fn node_does_not_start_if_its_saved_keys_are_out_of_reach() {
    for target in ["unmounted/keys", "keyring.json", "/dev/null/keys"] {
        let dir = tempdir_in_memory();
        symlink(target, dir.path().join("keyring.json")).unwrap();
        let without_key = config("a").state_dir(dir.path());
        let with_key = without_key.clone().encryption_key(KEYS[0]);
        for config in [without_key, with_key] {
            let error = Node::new(config).expect_err(target);
            assert_eq!(error.kind(), StartErrorKind::State, "{error}");
        }
    }
}

/// Starts a node, and returns the names of the events that it restores, or "lost N" for a loss.
fn read_saved_events(config: Config) -> Vec<String> {
    let (node, mut events) = Node::start(config).unwrap();
    node.broadcast("end", "").wait().unwrap();
    let mut names = Vec::new();
    loop {
        match events.next().wait_timeout(TEST_TIMEOUT).unwrap().unwrap() {
            Event::User(event) if event.name() == "end" => return names,
            Event::User(event) => names.push(event.name().to_owned()),
            Event::Lost(lost) => names.push(format!("lost {}", lost.count().unwrap())),
            unexpected => panic!("{unexpected:?}"),
        }
    }
}

#[test]
fn driver_saves_unread_events_if_the_application_panics() {
    let dir = tempdir_in_memory();
    let config = config("a").state_dir(dir.path());
    let (node, mut driver) = Node::new(config.clone()).unwrap();
    for name in ["fatal", "unread"] {
        driver.block_on(node.broadcast(name, "")).unwrap();
    }
    let application = std::thread::spawn(move || panic!("{:?}", driver.poll_event()));
    assert!(application.join().is_err());
    assert_eq!(read_saved_events(config), ["unread"]);
}

#[test]
fn reading_the_events_that_the_snapshot_counts_wakes_an_idle_node() {
    let dir = tempdir_in_memory();
    let (node, mut driver) = Node::new(config("a").state_dir(dir.path())).unwrap();
    let turn_until_idle = |driver: &mut Driver, saved_count: u64| {
        let line = format!("#unreported-loss: {saved_count}\n");
        wait_for(&line, || {
            driver.turn(Some(Duration::ZERO)).unwrap();
            let snapshot = std::fs::read_to_string(dir.path().join("snapshot")).unwrap();
            snapshot.contains(&line)
        });
        wait_for("the node is idle", || {
            driver.turn(Some(Duration::ZERO)).unwrap();
            driver.poll_timeout() != Some(Duration::ZERO)
        });
    };
    for name in ["first", "second"] {
        driver.block_on(node.broadcast(name, "")).unwrap();
    }
    turn_until_idle(&mut driver, 2);
    driver.poll_event().unwrap();
    driver.poll_event().unwrap();
    assert_eq!(driver.poll_timeout(), Some(Duration::ZERO));
    turn_until_idle(&mut driver, 0);
}

#[test]
fn losses_keep_their_places_among_the_saved_events() {
    let dir = tempdir_in_memory();
    let config = config("a").state_dir(dir.path());
    for (name, lost_count) in [("first", 1), ("second", 2)] {
        let (node, events) = Node::start(config.clone()).unwrap();
        node.broadcast(name, "").wait().unwrap();
        drop(events);
        for _ in 0..lost_count {
            node.broadcast("ignored", "").wait().unwrap();
        }
        node.stop().wait().unwrap();
    }
    assert_eq!(
        read_saved_events(config),
        ["first", "lost 1", "second", "lost 2"]
    );
}

#[test]
#[ignore = "needs namespaces"]
fn events_that_exceed_the_snapshot_are_reported_as_lost() {
    let name = "state::events_that_exceed_the_snapshot_are_reported_as_lost";
    run_in_mount_namespace(name, || {
        // A busy disk can outlast the timeout of `stop`, and a container's `/dev/shm` is too small.
        let dir = tempfile::tempdir().unwrap();
        mount_tmpfs(dir.path(), 256 * 1024);
        assert_excess_events_are_reported(dir.path());
    });
}

fn assert_excess_events_are_reported(state_dir: &Path) {
    const EVENT_COUNT: usize = 6000;
    let config = config("a")
        .state_dir(state_dir)
        .user_event_size_limit(9216)
        .broadcast_rate(1 << 30)
        .event_buffer_bytes(64 << 20);
    let (node, _events) = Node::start(config.clone()).unwrap();
    for index in 0..EVENT_COUNT {
        node.broadcast(index.to_string(), [0; 9000]).wait().unwrap();
    }
    node.stop().wait().unwrap();

    let names = read_saved_events(config);
    let saved_count = names.len() - 1;
    let lost_count = EVENT_COUNT - saved_count;
    assert_eq!(names[0], format!("lost {lost_count}"));
    assert_eq!(names[1], lost_count.to_string());
    assert!(saved_count * 9000 > 40 << 20, "{saved_count}");
}

#[test]
fn failed_start_under_another_name_keeps_the_saved_tags() {
    let dir = tempdir_in_memory();
    let config = |name| config(name).state_dir(dir.path()).persist_tags(true);
    let (node, _) = Node::start(config("a")).unwrap();
    node.set_tag("shard", "7").wait().unwrap();
    drop(node);
    let unusable_addr = "unix:/dev/null/rpc".parse().unwrap();
    for failing in [config(""), config("b").rpc_addr(unusable_addr)] {
        Node::start(failing).unwrap_err();
        let (node, _) = Node::start(config("a")).unwrap();
        assert_eq!(node.local_member().tag("shard"), Some("7"));
    }
}
