use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use proptest::prelude::*;

use super::*;
use crate::model::{Member, UserEvent};

/// Written by Serf: three nodes, of which one left and one was killed.
const SERF_SNAPSHOT: &[u8] = b"\
alive: a 127.0.0.1:26001\n\
alive: c c 127.0.0.1:26003\n\
alive: b 127.0.0.1:26002\n\
clock: 1\n\
event-clock: 1\n\
event-clock: 2\n\
event-clock: 3\n\
query-clock: 1\n\
clock: 2\n\
not-alive: c c\n\
not-alive: b\n";

fn replay(bytes: &[u8], after_leave: AfterLeave) -> Snapshot {
    Snapshot::new(Instant::now(), bytes, after_leave)
}

fn recovered(bytes: &[u8]) -> Recovered {
    replay(bytes, AfterLeave::StayAway).recovered().clone()
}

fn addr(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

fn alive(names: &[(&str, u16)]) -> BTreeMap<NodeName, SocketAddr> {
    names
        .iter()
        .map(|(name, port)| ((*name).into(), addr(*port)))
        .collect()
}

fn member_event(kind: MemberEventKind, name: &str, port: u16) -> MemberEvent {
    let members = vec![Member::alive(name, IpAddr::V4(Ipv4Addr::LOCALHOST), port)];
    MemberEvent { kind, members }
}

/// A snapshot with a file in memory.
struct Node {
    now: Instant,
    snapshot: Snapshot,
    file: Vec<u8>,
    appends: usize,
    replaces: usize,
    syncs: usize,
}

impl Node {
    fn new(file: &[u8], after_leave: AfterLeave) -> Self {
        let snapshot = replay(file, after_leave);
        let mut node = Self {
            now: Instant::now(),
            snapshot,
            file: file.to_vec(),
            appends: 0,
            replaces: 0,
            syncs: 0,
        };
        node.pass(Duration::ZERO);
        node
    }

    fn pass(&mut self, time: Duration) {
        self.now += time;
        self.snapshot.handle_timeout(self.now);
        self.write();
    }

    fn write(&mut self) {
        while let Some(command) = self.snapshot.poll_command() {
            match command {
                SnapshotCommand::Append(lines) => {
                    self.file.extend(lines);
                    self.appends += 1;
                }
                SnapshotCommand::Replace(lines) => {
                    self.file = lines;
                    self.replaces += 1;
                }
                SnapshotCommand::Sync => self.syncs += 1,
            }
        }
    }

    fn hear(&mut self, event: &MemberEvent) {
        self.snapshot.handle_members(self.now, event);
        self.write();
    }

    /// Records the last member, event and query times, and the time that the event clock has passed.
    fn pass_clocks(&mut self, [member, event, query, event_passed]: [u64; 4]) {
        let clocks = Clocks {
            member,
            event,
            query,
            event_passed,
            query_passed: 0,
        };
        self.snapshot.handle_clocks(self.now, clocks);
        self.write();
    }

    fn text(&self) -> &str {
        str::from_utf8(&self.file).expect("a snapshot is text")
    }
}

use MemberEventKind::{Failed, Join, Leave, Reap};

#[test]
fn markers_reveal_how_last_run_ended() {
    let mut node = Node::new(b"", AfterLeave::StayAway);
    let then = |node: &Node| replay(&node.file, AfterLeave::StayAway).last_run();
    assert_eq!(then(&node), LastRun::Unknown);
    node.snapshot.start(node.now);
    node.hear(&member_event(Join, "a", 1));
    node.snapshot.flush(node.now);
    node.write();
    assert_eq!(then(&node), LastRun::Killed);
    node.snapshot.end(node.now);
    node.write();
    assert_eq!(then(&node), LastRun::Ended);
    // Another agent has used the file since.
    node.file.extend(b"alive: b 127.0.0.1:2\n");
    assert_eq!(then(&node), LastRun::Unknown);
}

#[test]
fn snapshot_written_by_serf_is_recovered() {
    let snapshot = replay(SERF_SNAPSHOT, AfterLeave::StayAway);
    let expected = Recovered {
        alive: alive(&[("a", 26001)]),
        clocks: Clocks {
            member: 2,
            event: 3,
            query: 1,
            ..Clocks::default()
        },
        ..Recovered::default()
    };
    assert_eq!(*snapshot.recovered(), expected);
    assert_eq!(snapshot.poll_timeout(), None);
}

#[test]
fn comments_and_coordinates_are_skipped() {
    let text = b"# hand-made\ncoordinate: {\"Vec\":[0]}\nalive: a 127.0.0.1:1\n";
    let snapshot = replay(text, AfterLeave::StayAway);
    assert_eq!(snapshot.recovered().alive, alive(&[("a", 1)]));
    assert_eq!(snapshot.poll_timeout(), None);
}

#[test]
fn a_leave_voids_what_came_before() {
    let text = b"alive: a 127.0.0.1:1\nclock: 7\nevent-clock: 8\nleave\nclock: 9\n";
    let stays_away = recovered(text);
    assert_eq!(
        (
            stays_away.alive.len(),
            stays_away.clocks.member,
            stays_away.clocks.event
        ),
        (0, 9, 0)
    );
    let rejoins = replay(text, AfterLeave::Rejoin);
    let Recovered {
        alive: nodes,
        clocks,
        ..
    } = rejoins.recovered();
    assert_eq!(
        (nodes, clocks.member, clocks.event),
        (&alive(&[("a", 1)]), 9, 8)
    );
}

#[test]
fn left_behind_count_persists_until_rejoin() {
    let mut text = b"alive: me 127.0.0.1:1\nalive: a 127.0.0.1:2\nalive: b 127.0.0.1:3\n".to_vec();
    let mut then = |line: &str| {
        text.extend_from_slice(line.as_bytes());
        recovered(&text).left_behind
    };
    assert_eq!(then(""), 0);
    assert_eq!(then("leave\n"), 2);
    assert_eq!(then("alive: me 127.0.0.1:1\nleave\n"), 2);
    assert_eq!(then("alive: me 127.0.0.1:1\nalive: a 127.0.0.1:2\n"), 0);
}

#[test]
fn a_torn_last_line_is_ignored_and_the_file_replaced() {
    let mut node = Node::new(
        b"alive: a 127.0.0.1:1\nalive: b 127.0.0",
        AfterLeave::Rejoin,
    );
    assert_eq!(node.replaces, 1);
    node.hear(&member_event(Join, "c", 3));
    node.pass(FLUSH_INTERVAL);
    assert_eq!(recovered(&node.file).alive, alive(&[("a", 1), ("c", 3)]));
}

#[test]
fn lost_data_that_became_zeros_is_ignored() {
    let mut text = b"alive: a 127.0.0.1:1\n".to_vec();
    text.extend([0; 10_000]);
    text.extend(b"alive: b 127.0.0.1:2\nclock: 4\nalive: \0\0\0\0 127.0.0.1:3\n\0\0\0");
    let node = Node::new(&text, AfterLeave::StayAway);
    let found = node.snapshot.recovered();
    assert_eq!(found.alive, alive(&[("a", 1), ("b", 2)]));
    assert_eq!(found.clocks.member, 4);
    assert_eq!((node.replaces, node.file.contains(&0)), (1, false));
    // Zeros at the end alone are reason enough to replace the file.
    let node = Node::new(b"alive: a 127.0.0.1:1\n\0\0\0", AfterLeave::StayAway);
    assert_eq!((node.replaces, node.file.contains(&0)), (1, false));
}

#[test]
fn malformed_snapshot_lines_are_ignored() {
    for nonsense in [
        "alive: b",
        "alive: b 127.0.0.1",
        "alive:b 127.0.0.1:1",
        "clock: -1",
        "clock: 99999999999999999999",
        "event-clock: x",
        "leaves",
        "",
    ] {
        let text = format!("alive: a 127.0.0.1:1\nclock: 5\n{nonsense}\n");
        let snapshot = replay(text.as_bytes(), AfterLeave::StayAway);
        assert_eq!(
            *snapshot.recovered(),
            recovered(b"alive: a 127.0.0.1:1\nclock: 5\n")
        );
        assert!(snapshot.poll_timeout().is_some(), "{nonsense}");
    }
}

#[test]
fn lines_that_are_too_long_are_ignored() {
    let text = [&[b'x'; 5000][..], b"\nalive: a 127.0.0.1:1\n"].concat();
    assert_eq!(recovered(&text).alive, alive(&[("a", 1)]));
}

#[test]
fn events_are_appended_together_with_the_last_clocks() {
    let mut node = Node::new(b"", AfterLeave::StayAway);
    node.hear(&member_event(Join, "a", 1));
    node.hear(&member_event(Join, "b b", 2));
    for ltime in 1..=5 {
        node.pass_clocks([3, ltime, 9, 0]);
    }
    node.pass(FLUSH_INTERVAL - Duration::from_millis(1));
    assert_eq!(node.text(), "");
    node.pass(Duration::from_millis(1));
    let expected =
        "alive: a 127.0.0.1:1\nalive: b b 127.0.0.1:2\nclock: 3\nevent-clock: 5\nquery-clock: 9\n";
    assert_eq!((node.text(), node.appends), (expected, 1));
    assert_eq!(node.snapshot.poll_timeout(), None);
}

#[test]
fn long_flush_interval_defers_writes_but_not_the_shutdown() {
    let mut node = Node::new(b"", AfterLeave::StayAway);
    node.snapshot.set_flush_interval(Duration::from_secs(600));
    for ltime in 1..=90 {
        node.pass_clocks([1, ltime, 1, 0]);
        node.pass(Duration::from_secs(10));
    }
    assert_eq!(node.appends, 1);
    node.snapshot.end(node.now);
    node.pass(Duration::ZERO);
    assert_eq!(recovered(&node.file).clocks.event, 90);
}

/// Times that other nodes' clocks have passed must not make late events look old.
#[test]
fn witnessed_clock_is_persisted_separately() {
    let mut node = Node::new(b"", AfterLeave::StayAway);
    node.pass_clocks([0, 5, 0, 0]);
    node.pass_clocks([0, 0, 0, 8]);
    node.pass(FLUSH_INTERVAL);
    assert_eq!(node.text(), "event-clock: 5\n#event-time: 8\n");
    for _ in 0..2 {
        let clocks = recovered(&node.file).clocks;
        assert_eq!((clocks.event, clocks.event_passed), (5, 8));
        // The clocks also survive a compaction.
        (node.snapshot.broken, node.snapshot.due) = (true, true);
        node.write();
    }
    node.pass_clocks([0, 8, 0, 0]);
    node.pass_clocks([0, 0, 0, 8]);
    node.pass(FLUSH_INTERVAL);
    assert!(node.text().ends_with("#event-time: 8\nevent-clock: 8\n"));
}

#[test]
fn unchanged_state_causes_no_write() {
    let mut node = Node::new(b"", AfterLeave::StayAway);
    node.hear(&member_event(Join, "a", 1));
    node.pass_clocks([0, 5, 0, 0]);
    node.pass(FLUSH_INTERVAL);
    node.hear(&member_event(Join, "a", 1));
    node.pass_clocks([0, 4, 0, 0]);
    node.pass_clocks([0; 4]);
    assert_eq!(node.snapshot.poll_timeout(), None);
    assert_eq!(node.appends, 1);
}

#[test]
fn snapshot_records_latest_member_address() {
    let mut node = Node::new(b"", AfterLeave::StayAway);
    node.hear(&member_event(Join, "a", 1));
    node.hear(&member_event(Failed, "a", 1));
    node.hear(&member_event(Join, "a", 2));
    node.pass(FLUSH_INTERVAL);
    assert!(node.text().ends_with("alive: a 127.0.0.1:2\n"));
}

#[test]
fn failed_nodes_are_remembered_until_reaped() {
    let mut node = Node::new(b"", AfterLeave::StayAway);
    for name in ["a", "b", "c"] {
        node.hear(&member_event(Join, name, 1));
        node.hear(&member_event(Failed, name, 1));
    }
    node.hear(&member_event(Join, "b", 2));
    node.hear(&member_event(Reap, "c", 1));
    node.pass(FLUSH_INTERVAL);
    let found = recovered(&node.file);
    assert_eq!(found.alive, alive(&[("b", 2)]));
    assert_eq!(found.failed, alive(&[("a", 1)]));
    // Serf decodes the same, without failed nodes.
    let plain: Vec<&str> = node
        .text()
        .lines()
        .filter(|line| !line.starts_with('#'))
        .collect();
    let plain = recovered((plain.join("\n") + "\n").as_bytes());
    assert_eq!((plain.alive, plain.failed), (found.alive, BTreeMap::new()));
}

#[test]
fn leave_is_flushed_and_ends_recording() {
    let mut node = Node::new(b"", AfterLeave::StayAway);
    node.hear(&member_event(Join, "a", 1));
    node.pass_clocks([0, 3, 0, 0]);
    node.snapshot.handle_leave(node.now);
    node.write();
    assert!(node.text().contains("leave\n"));
    assert_eq!(node.syncs, 1);
    node.hear(&member_event(Join, "b", 1));
    node.pass_clocks([9, 0, 0, 0]);
    node.pass(FLUSH_INTERVAL);
    assert_eq!(recovered(&node.file), Recovered::default());
}

#[test]
fn a_large_file_is_compacted() {
    let mut node = Node::new(b"", AfterLeave::StayAway);
    node.hear(&member_event(Join, "keep", 1));
    for round in 0..4000_u16 {
        node.hear(&member_event(Join, "flapping", round));
        node.hear(&member_event(Failed, "flapping", round));
        node.pass(FLUSH_INTERVAL);
        assert!(node.file.len() as u64 <= COMPACT_BYTES_MIN);
    }
    assert!((1..10).contains(&node.replaces), "{}", node.replaces);
    assert_eq!(recovered(&node.file).alive, alive(&[("keep", 1)]));
    assert_eq!(recovered(&node.file).failed, alive(&[("flapping", 3999)]));
}

#[test]
fn a_large_cluster_is_not_compacted_all_the_time() {
    let mut node = Node::new(b"", AfterLeave::StayAway);
    let long = "x".repeat(200);
    for n in 0..5000 {
        node.hear(&member_event(Join, &format!("{long}{n}"), 1));
    }
    node.pass(FLUSH_INTERVAL);
    let before = node.replaces;
    for ltime in 1..100 {
        node.pass_clocks([0, ltime, 0, 0]);
        node.pass(FLUSH_INTERVAL);
    }
    assert_eq!(node.replaces, before);
}

#[test]
fn a_failed_write_is_repaired_later() {
    let mut node = Node::new(b"", AfterLeave::StayAway);
    node.hear(&member_event(Join, "a", 1));
    node.now += FLUSH_INTERVAL;
    node.snapshot.handle_timeout(node.now);
    // The append is torn, and the following rewrite fails too.
    node.file.extend(b"alive: a 127");
    for replaces in [false, true] {
        let command = node.snapshot.poll_command();
        let is_replace = matches!(command, Some(SnapshotCommand::Replace(_)));
        assert_eq!(is_replace, replaces);
        node.snapshot.handle_write_error(node.now);
    }
    assert_eq!(node.snapshot.poll_command(), None);
    node.hear(&member_event(Join, "b", 2));
    node.pass(RETRY_INTERVAL - Duration::from_millis(1));
    assert_eq!(node.text(), "alive: a 127");
    node.pass(Duration::from_millis(1));
    assert_eq!(recovered(&node.file).alive, alive(&[("a", 1), ("b", 2)]));
    node.hear(&member_event(Join, "c", 3));
    node.pass(FLUSH_INTERVAL);
    assert_eq!((node.replaces, node.appends), (1, 1));
}

#[test]
fn changes_during_a_slow_write_are_written_together() {
    let mut node = Node::new(b"", AfterLeave::StayAway);
    for port in 0..3 {
        node.snapshot
            .handle_members(node.now, &member_event(Join, &format!("n{port}"), port));
        node.now += FLUSH_INTERVAL;
        node.snapshot.handle_timeout(node.now);
    }
    assert!(node.snapshot.has_command());
    node.write();
    assert!(!node.snapshot.has_command());
    assert_eq!((node.appends, node.replaces), (1, 0));
    assert_eq!(recovered(&node.file).alive.len(), 3);
    // Events after a delayed replacement are included in it.
    node.snapshot.handle_write_error(node.now);
    node.snapshot
        .handle_members(node.now, &member_event(Failed, "n1", 1));
    node.snapshot.flush(node.now);
    node.write();
    assert_eq!((node.appends, node.replaces, node.syncs), (1, 1, 1));
    assert_eq!(recovered(&node.file).failed, alive(&[("n1", 1)]));
}

#[test]
fn changes_during_a_hanging_write_are_bounded() {
    let mut node = Node::new(b"", AfterLeave::StayAway);
    for fails in [false, true] {
        for round in 0..20_000_u16 {
            for kind in [Join, Failed] {
                let event = member_event(kind, &format!("node {}", round % 100), round);
                node.snapshot.handle_members(node.now, &event);
            }
            // Most events come between two flushes, and all of them while a failed write is not retried.
            if round % 5000 == 0 {
                node.now += FLUSH_INTERVAL;
                node.snapshot.handle_timeout(node.now);
            }
            let held = node.snapshot.pending.len();
            assert!(held as u64 <= COMPACT_BYTES_MIN, "{held}");
        }
        node.now += FLUSH_INTERVAL;
        node.snapshot.handle_timeout(node.now);
        if !fails {
            let command = node.snapshot.poll_command();
            assert!(matches!(command, Some(SnapshotCommand::Replace(_))));
            node.snapshot.handle_write_error(node.now);
            assert!(!node.snapshot.has_command());
        }
    }
    node.pass(RETRY_INTERVAL);
    node.pass(FLUSH_INTERVAL);
    assert_eq!((node.appends, node.replaces), (0, 1));
    let found = recovered(&node.file);
    assert_eq!((found.alive.len(), found.failed.len()), (0, 100));
}

#[test]
fn flush_is_retried_after_write_error() {
    let mut node = Node::new(b"alive: a 127", AfterLeave::StayAway);
    assert_eq!(node.replaces, 1);
    node.snapshot.handle_write_error(node.now);
    node.snapshot
        .handle_members(node.now, &member_event(Join, "a", 1));
    let replaces = node.snapshot.poll_command();
    assert_eq!(replaces, None);
    node.snapshot.flush(node.now);
    assert!(matches!(
        node.snapshot.poll_command(),
        Some(SnapshotCommand::Replace(_))
    ));
    node.snapshot.handle_write_error(node.now);
    node.write();
    assert_eq!(recovered(&node.file).alive, alive(&[("a", 1)]));
}

#[test]
fn names_with_line_breaks_forge_no_lines() {
    let mut node = Node::new(b"", AfterLeave::StayAway);
    node.hear(&member_event(Join, "x 127.0.0.1:1\nclock: 99\nalive: y", 1));
    node.pass(FLUSH_INTERVAL);
    assert_eq!(node.text(), "");
}

proptest! {
    /// A damaged file never causes a panic, and the file written after it is valid.
    #[test]
    fn snapshot_recovers_from_arbitrary_bytes(
        bytes in proptest::collection::vec(
            prop_oneof![Just(b'\n'), Just(0), Just(b' '), Just(b':'), any::<u8>()], 0..300
        ),
    ) {
        let mut node = Node::new(&bytes, AfterLeave::StayAway);
        node.hear(&member_event(Join, "a", 1));
        node.pass(FLUSH_INTERVAL);
        prop_assert!(recovered(&node.file).alive.get("a") == Some(&addr(1)));
    }

    /// After a restart at any time the recovered state matches the events.
    #[test]
    fn a_restart_finds_the_cluster(
        events in proptest::collection::vec((0usize..4, 0usize..4, 0u64..3), 0..60),
    ) {
        let mut node = Node::new(b"", AfterLeave::StayAway);
        let mut expected = BTreeMap::new();
        for (kind, name, passes) in events {
            let name = ["a", "b", "c", "d"][name];
            let kind = [Join, Failed, Leave, Reap][kind];
            node.hear(&member_event(kind, name, 1));
            match kind {
                Join => { expected.insert(name.into(), addr(1)); }
                _ => { expected.remove(name); }
            }
            node.pass(Duration::from_millis(passes * 300));
        }
        node.snapshot.flush(node.now);
        node.write();
        prop_assert_eq!(recovered(&node.file).alive, expected);
    }
}

/// A node that has delivered event `seq` of origin 0xabc, with the Lamport time `seq`.
fn deliver(node: &mut Node, seq: u64) {
    let cursor = SavedCursor {
        seq,
        unix_seconds: 1_800_000_000,
        sender: "web 1".into(),
    };
    node.snapshot.handle_horizon(node.now, 5000);
    node.snapshot.handle_cursor(node.now, 0xabc, cursor);
    node.pass_clocks([0, seq, 0, 0]);
    node.pass(FLUSH_INTERVAL);
}

#[test]
fn cursors_and_horizon_are_comments_that_survive_compaction() {
    let mut node = Node::new(b"", AfterLeave::StayAway);
    deliver(&mut node, 7);
    let lines = "#horizon: 5000\n#cursor: 0000000000000abc 7 1800000000 web 1\n#cursor-clock: 7\nevent-clock: 7\n";
    assert_eq!(String::from_utf8_lossy(&node.file), lines);
    assert_eq!(recovered(&node.file), *node.snapshot.recovered());
    assert_eq!(String::from_utf8_lossy(&node.snapshot.compact()), lines);
}

#[test]
fn cursors_are_void_after_serf_has_delivered_more_events() {
    let mut node = Node::new(b"", AfterLeave::StayAway);
    deliver(&mut node, 7);
    let file = [&node.file[..], b"event-clock: 9\n"].concat();
    let mut node = Node::new(&file, AfterLeave::StayAway);
    let found = node.snapshot.recovered();
    assert_eq!((found.cursors.len(), found.horizon), (0, None));
    // A later write must not make the old cursor look current.
    node.snapshot.handle_horizon(node.now, 6000);
    node.pass(FLUSH_INTERVAL);
    let found = recovered(&node.file);
    assert_eq!((found.cursors.len(), found.horizon), (0, Some(6000)));
}

#[test]
fn leave_voids_the_cursors_unless_the_node_will_rejoin() {
    for (after_leave, seq) in [(AfterLeave::StayAway, None), (AfterLeave::Rejoin, Some(8))] {
        let mut node = Node::new(b"", after_leave);
        deliver(&mut node, 7);
        node.snapshot.handle_leave(node.now);
        deliver(&mut node, 8);
        let found = replay(&node.file, after_leave);
        assert_eq!(
            found
                .recovered()
                .cursors
                .get(&0xabc)
                .map(|cursor| cursor.seq),
            seq
        );
    }
}

fn unhandled_events() -> Vec<UnhandledEvent> {
    let event = |ltime, name: &str, payload, started_handlers| UnhandledEvent {
        event: UserEvent {
            ltime,
            name: name.to_owned(),
            payload,
            coalesce: ltime == 1,
        },
        started_handlers,
    };
    vec![
        event(1, "a b\nleave", vec![0xff; 60_000], vec![0, u32::MAX]),
        event(2, "", Vec::new(), Vec::new()),
    ]
}

/// The file of a node that has stopped with unhandled events.
fn file_with_unhandled_events(leaves: bool) -> Vec<u8> {
    let mut node = Node::new(b"", AfterLeave::Rejoin);
    node.pass_clocks([0, 2, 0, 0]);
    if leaves {
        node.snapshot.handle_leave(node.now);
    }
    node.snapshot.save_unhandled(node.now, unhandled_events());
    node.snapshot.end(node.now);
    node.write();
    node.file
}

#[test]
fn unhandled_events_are_returned_to_one_run_only() {
    for leaves in [false, true] {
        let mut node = Node::new(&file_with_unhandled_events(leaves), AfterLeave::Rejoin);
        assert_eq!(node.snapshot.last_run(), LastRun::Ended);
        assert_eq!(node.snapshot.take_unhandled(node.now), unhandled_events());
        node.pass(Duration::ZERO);
        assert!(!node.text().contains("#unhandled"));
    }
}

#[test]
fn unhandled_events_are_void_after_a_leave_or_a_run_of_serf() {
    let serf_has_run = [
        file_with_unhandled_events(false),
        b"event-clock: 3\n".into(),
    ]
    .concat();
    for file in [file_with_unhandled_events(true), serf_has_run] {
        let node = Node::new(&file, AfterLeave::StayAway);
        assert_eq!(node.snapshot.recovered().unhandled, []);
        assert!(!node.text().contains("#unhandled"));
    }
}
