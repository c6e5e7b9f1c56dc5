//! Tests that an attacker without the key cannot make an old cluster run a captured event again.
//!
//! The attacker captures the events of a sender that later falls below the floor, and replays parts
//! of the capture. A young group cannot know that the events are old, so it runs them, and promotes
//! their origin when it merges. The members then have a recent cursor in the middle of events that
//! they have already run. The history checker panics if a member runs one of those again, or if a
//! new member runs one at all.
//!
//! A node without the floor has no such protection. See "Replay attacks" in `SECURITY.md`.

use std::ops::Range;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const SENDER: usize = 2;
const EVENT_COUNT: usize = 4;

/// Why the captured events are below the floor.
#[derive(Debug, Clone, Copy)]
enum Past {
    MigrationFromSerf,
    ForgottenSender,
}

const PASTS: [Past; 2] = [Past::MigrationFromSerf, Past::ForgottenSender];

struct Attack {
    fixture: Fixture,
    /// The packets of each event.
    capture: Vec<Vec<Vec<u8>>>,
    /// The nodes that must not run the events: the first two, and those that join through them.
    members: Vec<usize>,
    next_node: usize,
}

impl Attack {
    /// Captures the events, and lets the floor pass them. The sender stays partitioned, and so
    /// keeps its start time.
    fn new(rng_seed: u64, past: Past) -> Self {
        println!("seed {rng_seed}, {past:?}");
        let mut fixture = Fixture::with_config(rng_seed, 3, |config| {
            shrink_sender_table(config);
            enable_encryption(config);
        });
        let mut capture = Vec::new();
        for _ in 0..EVENT_COUNT {
            fixture.sim.attacker_node = Some(1);
            fixture.send_at_interval(&[SENDER], 1, 5 * MILLISECOND);
            fixture.sim.attacker_node = None;
            let packets = fixture.sim.captured_packets.drain(..);
            capture.push(packets.map(|(_, packet)| packet).collect());
            fixture.assert_all_delivered_after(5 * SECOND);
        }
        fixture.sim.network.split_off(SENDER);
        match past {
            Past::MigrationFromSerf => {
                for node in 0..2 {
                    restart_with_event_clock(&mut fixture, node, 50);
                }
            }
            Past::ForgottenSender => fixture.forget_first_sender(),
        }
        // A new member adopts the floor in its first sync, which takes an event above the floor.
        fixture.send_at_interval(&[0], 1, 20 * SECOND);
        for node in 0..2 {
            remove_obsolete_cursors(&mut fixture.sim.disks.get_mut(&node).unwrap().snapshot);
        }
        Self {
            fixture,
            capture,
            members: vec![0, 1],
            next_node: 3,
        }
    }

    fn replay(&mut self, node: usize, events: Range<usize>) {
        let from = Simulation::initial_addr(SENDER);
        for packet in self.capture[events].iter().flatten() {
            self.fixture.sim.inject_packet(node, from, packet.clone());
        }
    }

    /// Keeps replaying while a node that has just started makes its first contact.
    fn replay_during_join(&mut self, node: usize, events: Range<usize>) {
        for _ in 0..50 {
            self.replay(node, events.clone());
            self.fixture.run(MILLISECOND);
        }
    }

    fn start_new_node(&mut self) -> usize {
        let node = self.next_node;
        self.next_node += 1;
        self.fixture.start_node(node);
        node
    }

    /// Lets two new nodes meet, run the first `event_count` events, and then join `member`.
    fn merge_deceived_group(&mut self, member: usize, event_count: usize) {
        let first = self.start_new_node();
        let second = self.start_new_node();
        self.fixture.history.allow_replay(first);
        self.fixture.history.allow_replay(second);
        self.fixture.sim.join(second, first);
        self.fixture.run(3 * SECOND);
        self.replay(first, 0..event_count);
        self.fixture.run(SECOND);
        assert_eq!(self.fixture.history.delivered_count(first), event_count);
        self.fixture.sim.join(first, member);
    }

    fn restart(&mut self, member: usize, replayed_events: Range<usize>) {
        self.fixture.stop_node(member);
        self.fixture.start_node(member);
        self.replay_during_join(member, replayed_events);
    }

    fn add_member(&mut self, seed: usize, replayed_events: Range<usize>) {
        let node = self.start_new_node();
        self.fixture.sim.join(node, seed);
        self.replay_during_join(node, replayed_events);
        self.members.push(node);
    }

    fn reconnect_sender(&mut self, member: usize) {
        self.fixture.sim.network.heal();
        self.fixture.sim.join(SENDER, member);
    }

    /// Takes one step of the attacker or of the operator.
    fn take_random_step(&mut self, rng: &mut StdRng) {
        let member = *self.members.choose(rng).unwrap();
        let start = rng.random_range(0..EVENT_COUNT);
        let events = start..rng.random_range(start..=EVENT_COUNT);
        match rng.random_range(0..10) {
            0 => self.merge_deceived_group(member, events.end),
            1 => self.reconnect_sender(member),
            2..4 => self.add_member(member, events),
            4..7 => self.restart(member, events),
            _ => self.replay(rng.random_range(0..self.next_node), events),
        }
    }

    /// Replays the whole capture to every member, and checks that new events still arrive.
    fn finish(mut self) {
        self.fixture.run(10 * SECOND);
        for member in self.members.clone() {
            self.replay(member, 0..EVENT_COUNT);
        }
        let name = self.fixture.send_event(0);
        self.fixture.run(60 * SECOND);
        for member in self.members {
            let delivered_at = self.fixture.history.delivered_at(member, &name);
            assert!(delivered_at.is_some(), "n{member}");
        }
    }
}

/// Removes the sender's lines from a snapshot, as the next compaction would. They would otherwise
/// override a promoted cursor after a restart, and so defeat the attack.
fn remove_obsolete_cursors(snapshot: &mut Vec<u8>) {
    let content = String::from_utf8(std::mem::take(snapshot)).unwrap();
    for line in content.split_inclusive('\n') {
        if !(line.starts_with("#cursor:") && line.ends_with(&format!(" n{SENDER}\n"))) {
            snapshot.extend(line.as_bytes());
        }
    }
}

/// Returns a cluster whose members have saved a promoted cursor at the first captured event.
fn cluster_with_wrong_promotion(past: Past) -> Attack {
    let mut attack = Attack::new(1, past);
    attack.merge_deceived_group(0, 1);
    let has_skipped = |attack: &Attack, node| attack.fixture.counter_value(node, "events_lost") > 0;
    // The members wait for the partitioned sender before they skip the event.
    attack.fixture.run(700 * SECOND);
    assert!(has_skipped(&attack, 0) && has_skipped(&attack, 1));
    attack
}

#[test]
#[ignore = "slow"]
fn restored_cursor_of_a_promoted_origin_lets_no_replay_through() {
    for past in PASTS {
        let mut attack = cluster_with_wrong_promotion(past);
        attack.restart(0, 1..2);
        attack.finish();
    }
}

#[test]
#[ignore = "slow"]
fn new_member_runs_no_replayed_event_of_a_promoted_origin() {
    for past in PASTS {
        let mut attack = cluster_with_wrong_promotion(past);
        attack.add_member(0, 1..2);
        attack.finish();
    }
}

#[test]
#[ignore = "slow"]
fn true_start_time_of_a_forgotten_sender_lets_no_replay_through() {
    for past in PASTS {
        let mut attack = cluster_with_wrong_promotion(past);
        attack.restart(0, 0..0);
        attack.reconnect_sender(0);
        attack.finish();
    }
}

#[test]
#[ignore = "slow"]
fn parts_of_a_capture_run_on_no_member_despite_restarts_and_joins() {
    for rng_seed in 0..48 {
        attack_at_random(rng_seed);
    }
}

fn attack_at_random(rng_seed: u64) {
    let mut rng = StdRng::seed_from_u64(rng_seed);
    let mut attack = Attack::new(rng_seed, *PASTS.choose(&mut rng).unwrap());
    attack.merge_deceived_group(0, rng.random_range(1..EVENT_COUNT));
    for _ in 0..10 {
        let pauses = [20 * MILLISECOND, SECOND, 5 * SECOND, 40 * SECOND];
        attack.fixture.run(*pauses.choose(&mut rng).unwrap());
        attack.take_random_step(&mut rng);
    }
    attack.finish();
}
