//! Tests of how the member list combines failure detection with join, leave and prune intents.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::serf::ReconnectTimeoutOverride;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

fn alive_member(name: &str) -> Member {
    Member::alive(name, IpAddr::V4(Ipv4Addr::LOCALHOST), 7946)
}

/// A member list for the local node `me`, with a simulated clock.
///
/// The `report_*` methods simulate the gossip layer's failure detection. The `receive_*` methods deliver an intent (a
/// broadcast that announces a join or leave) with a Lamport time, and return the list's outcome. A prune intent
/// also removes the member, and leaves a tombstone that keeps it out.
struct Fixture {
    now: Instant,
    config: SerfConfig,
    members: MemberList,
}

impl Fixture {
    fn new() -> Self {
        let now = Instant::now();
        let mut fixture = Self {
            now,
            config: SerfConfig::new("me", alive_member("me").socket_addr()),
            members: MemberList::new(now, alive_member("me")),
        };
        assert_eq!(fixture.drain_events(), ["join me"]);
        fixture
    }

    /// Advances the clock, and reaps the members and intents that have expired.
    fn advance_and_reap(&mut self, duration: Duration) {
        self.now += duration;
        self.members.reap(self.now, &self.config);
    }

    fn report_alive(&mut self, name: &str) -> &mut Self {
        self.members.handle_alive(self.now, alive_member(name));
        self
    }

    fn report_failed(&mut self, name: &str) -> &mut Self {
        self.members.handle_departure(self.now, name, false, None);
        self
    }

    fn receive_join(&mut self, name: &str, ltime: u64) -> IntentOutcome {
        self.members
            .handle_intent(self.now, name, ltime, Intent::Join)
    }

    /// Delivers the intent that Serf agents send both to join and to refute a leave or prune.
    fn receive_join_or_refute(&mut self, name: &str, ltime: u64) -> IntentOutcome {
        self.members
            .handle_intent(self.now, name, ltime, Intent::JoinOrRefute)
    }

    fn receive_leave(&mut self, name: &str, ltime: u64) -> IntentOutcome {
        self.members
            .handle_intent(self.now, name, ltime, Intent::Leave)
    }

    fn receive_prune(&mut self, name: &str, ltime: u64) -> IntentOutcome {
        self.members
            .handle_intent(self.now, name, ltime, Intent::Prune)
    }

    /// Drains the member events, each formatted as "kind name".
    fn drain_events(&mut self) -> Vec<String> {
        std::iter::from_fn(|| self.members.poll_event())
            .map(|(event, _)| {
                let kind = event.kind.as_str().trim_start_matches("member-").to_owned();
                format!("{kind} {}", event.members[0].name)
            })
            .collect()
    }

    fn member_status(&self, name: &str) -> Option<MemberStatus> {
        self.members.get(name).map(|member| member.status)
    }
}

use IntentOutcome::{Ignore, Rebroadcast};
use MemberStatus::{Alive, Failed, Leaving, Left};

#[test]
fn leave_intent_distinguishes_leave_from_failure() {
    let mut fixture = Fixture::new();
    fixture.report_alive("a").report_alive("b");
    assert_eq!(fixture.receive_leave("a", 5), Rebroadcast);
    assert_eq!(fixture.member_status("a"), Some(Leaving));
    fixture.report_failed("a").report_failed("b");
    assert_eq!(
        fixture.drain_events(),
        ["join a", "join b", "leave a", "failed b"]
    );
    assert_eq!(
        (fixture.member_status("a"), fixture.member_status("b")),
        (Some(Left), Some(Failed))
    );
    assert_eq!(
        (fixture.members.left_count, fixture.members.failed_count),
        (1, 1)
    );
    assert_eq!(fixture.members.active_count(), 1);
    assert_eq!(fixture.members.clock.time(), 6);
}

#[test]
fn status_records_start_time_and_reporter() {
    let mut fixture = Fixture::new();
    let last_change = |fixture: &Fixture| fixture.members.last_status_change("a");
    let status_change = |at, reported_by| {
        Some(StatusChange {
            at,
            reported_by,
            reason: None,
        })
    };
    let alive_status = |since| status_change(since, None);
    assert_eq!(last_change(&fixture), None);
    fixture.report_alive("a");
    assert_eq!(last_change(&fixture), alive_status(fixture.now));
    fixture.advance_and_reap(Duration::from_secs(1));
    let (failed_at, accuser) = (fixture.now, Some("b".into()));
    fixture
        .members
        .handle_departure(failed_at, "a", false, accuser.clone());
    fixture.advance_and_reap(Duration::from_secs(1));
    assert_eq!(last_change(&fixture), status_change(failed_at, accuser));
    fixture.report_alive("a");
    assert_eq!(last_change(&fixture), alive_status(fixture.now));
}

#[test]
fn gossip_leave_needs_no_intent() {
    let mut fixture = Fixture::new();
    fixture.report_alive("a");
    fixture
        .members
        .handle_departure(fixture.now, "a", true, None);
    assert_eq!(fixture.drain_events(), ["join a", "leave a"]);
}

#[test]
fn only_new_and_plausible_intents_are_rebroadcast() {
    let mut fixture = Fixture::new();
    fixture.report_alive("a");
    assert_eq!(
        (fixture.receive_join("a", 3), fixture.receive_join("a", 3)),
        (Rebroadcast, Ignore)
    );
    assert_eq!(
        (fixture.receive_leave("a", 3), fixture.receive_leave("a", 4)),
        (Ignore, Rebroadcast)
    );
    assert_eq!(
        (fixture.receive_leave("a", 4), fixture.receive_leave("a", 5)),
        (Ignore, Rebroadcast)
    );
    assert_eq!(
        (fixture.receive_join("x", 1), fixture.receive_join("x", 1)),
        (Rebroadcast, Ignore)
    );
    // An implausible time is ignored and does not advance the clock.
    assert_eq!(fixture.receive_join("a", u64::MAX), Ignore);
    assert_eq!(fixture.members.clock.time(), 6);
}

#[test]
fn lamport_tie_favors_join_and_local_refutation() {
    let mut fixture = Fixture::new();
    fixture.report_alive("a").report_alive("b");
    assert_eq!(
        (fixture.receive_join("a", 5), fixture.receive_leave("a", 5)),
        (Rebroadcast, Ignore)
    );
    assert_eq!(
        (fixture.receive_leave("b", 5), fixture.receive_join("b", 5)),
        (Rebroadcast, Rebroadcast)
    );
    assert_eq!(
        (fixture.member_status("a"), fixture.member_status("b")),
        (Some(Alive), Some(Alive))
    );
    assert_eq!(
        (fixture.receive_join("b", 5), fixture.receive_leave("b", 5)),
        (Ignore, Ignore)
    );
    // The local node refutes even a tied leave intent. Once it is really leaving, it rebroadcasts the intent
    // instead, and only once.
    fixture.receive_join("me", 6);
    assert_eq!(fixture.receive_leave("me", 6), IntentOutcome::Refute);
    fixture.members.is_leaving = true;
    assert_eq!(
        (
            fixture.receive_leave("me", 7),
            fixture.receive_leave("me", 7)
        ),
        (Rebroadcast, Ignore)
    );
}

#[test]
fn intent_is_buffered_until_member_appears() {
    let mut fixture = Fixture::new();
    fixture.receive_leave("leaver", 5);
    fixture.receive_join("joiner", 5);
    fixture.report_alive("leaver").report_alive("joiner");
    assert_eq!(fixture.member_status("leaver"), Some(Leaving));
    assert_eq!(fixture.member_status("joiner"), Some(Alive));
    assert_eq!(fixture.receive_leave("joiner", 5), Ignore);
}

#[test]
fn leave_intent_moves_failed_member_to_left() {
    let mut fixture = Fixture::new();
    fixture.report_alive("a").report_failed("a");
    assert_eq!(fixture.receive_leave("a", 5), Rebroadcast);
    assert_eq!(fixture.drain_events(), ["join a", "failed a", "leave a"]);
    assert_eq!(
        (fixture.members.left_count, fixture.members.failed_count),
        (1, 0)
    );
    fixture.report_alive("a");
    assert_eq!(
        (fixture.members.left_count, fixture.member_status("a")),
        (0, Some(Alive))
    );
}

#[test]
fn departed_members_are_reaped_after_default_timeout() {
    let mut fixture = Fixture::new();
    fixture
        .report_alive("a")
        .report_alive("b")
        .report_failed("a");
    fixture.receive_leave("b", 5);
    fixture.report_failed("b");
    fixture.drain_events();
    fixture.advance_and_reap(DAY);
    assert_eq!(fixture.drain_events(), Vec::<String>::new());
    fixture.advance_and_reap(Duration::from_secs(1));
    assert_eq!(fixture.drain_events(), ["reap a", "reap b"]);
    assert_eq!(fixture.members.member_count(), 1);
}

#[test]
fn reaping_is_batched_across_iterations() {
    let mut fixture = Fixture::new();
    for index in 0..=2 * MEMBER_EVENTS_PER_ITERATION_MAX {
        let name = format!("n{index}");
        fixture.report_alive(&name).report_failed(&name);
    }
    fixture.drain_events();
    let after_timeout = fixture.now + DAY + Duration::from_secs(1);
    let mut batches = Vec::new();
    while batches.is_empty() || fixture.members.member_count() > 1 {
        let outcome = fixture.members.reap(after_timeout, &fixture.config);
        batches.push((fixture.drain_events().len(), outcome));
    }
    let full_batch = (MEMBER_EVENTS_PER_ITERATION_MAX, ReapOutcome::BatchFull);
    assert_eq!(
        batches,
        [full_batch, full_batch, (1, ReapOutcome::Complete)]
    );
}

/// Reaps `a` after an hour, and all other members after the default timeout.
#[derive(Debug)]
struct ShortTimeoutForA;

impl ReconnectTimeoutOverride for ShortTimeoutForA {
    fn reconnect_timeout(&self, member: &Member, timeout: Duration) -> Duration {
        assert_eq!(timeout, DAY);
        if *member.name == *"a" {
            DAY / 24
        } else {
            timeout
        }
    }
}

#[test]
fn reap_timeout_can_be_overridden_per_member() {
    let mut fixture = Fixture::new();
    fixture.config.reconnect_timeout_override = Some(Arc::new(ShortTimeoutForA));
    fixture
        .report_alive("a")
        .report_alive("b")
        .report_failed("a")
        .report_failed("b");
    fixture.drain_events();
    for (duration, expected_event) in [
        (DAY / 24, None),
        (DAY / 2, Some("reap a")),
        (DAY, Some("reap b")),
    ] {
        fixture.advance_and_reap(duration);
        assert_eq!(fixture.drain_events(), Vec::from_iter(expected_event));
    }
}

#[test]
fn pruned_failed_node_is_reaped_immediately() {
    let mut fixture = Fixture::new();
    fixture.report_alive("a").report_failed("a");
    fixture.drain_events();
    assert_eq!(fixture.receive_prune("a", 5), Rebroadcast);
    assert_eq!(fixture.drain_events(), ["leave a", "reap a"]);
    assert_eq!(
        (fixture.receive_prune("a", 5), fixture.receive_leave("a", 6)),
        (Ignore, Rebroadcast)
    );
    assert_eq!(fixture.member_status("a"), None);
}

#[test]
fn leaving_node_is_pruned_after_grace_period() {
    let mut fixture = Fixture::new();
    fixture.report_alive("a").report_alive("b");
    fixture.receive_leave("a", 5);
    fixture.receive_leave("b", 5);
    fixture.receive_prune("a", 6);
    fixture.receive_prune("b", 6);
    fixture.drain_events();
    fixture.advance_and_reap(Duration::from_secs(5));
    assert_eq!(fixture.member_status("b"), Some(Leaving));
    // A Serf agent refutes the prune, which does not prevent its removal.
    assert_eq!(fixture.receive_join_or_refute("b", 7), Rebroadcast);
    fixture.report_failed("a");
    fixture.advance_and_reap(Duration::from_secs(1));
    assert_eq!(fixture.drain_events(), ["leave a", "reap a", "reap b"]);
}

#[test]
fn node_pruned_while_running_returns_only_by_rejoining() {
    let mut fixture = Fixture::new();
    fixture.report_alive("a").report_alive("b");
    assert_eq!(
        (fixture.receive_prune("a", 5), fixture.receive_prune("b", 5)),
        (Rebroadcast, Rebroadcast)
    );
    assert_eq!(
        fixture.drain_events(),
        ["join a", "join b", "reap a", "reap b"]
    );
    // A Serf agent refutes the prune once, and repeats the refutation in every push/pull.
    assert_eq!(
        (
            fixture.receive_join_or_refute("a", 6),
            fixture.receive_join_or_refute("a", 6)
        ),
        (Rebroadcast, Ignore)
    );
    fixture.advance_and_reap(Duration::from_secs(60));
    assert_eq!(fixture.receive_join_or_refute("a", 6), Ignore);
    assert!(
        !fixture.members.clear_tombstone_on_ack("a"),
        "the node has been running since the prune"
    );
    assert_eq!(fixture.receive_join_or_refute("a", 7), Rebroadcast);
    fixture.report_alive("a");
    assert_eq!(fixture.drain_events(), ["join a"]);
    // Node `b` is shut down. As a non-member, it causes no failure event.
    fixture.report_failed("b");
    assert_eq!(fixture.drain_events(), Vec::<String>::new());
    assert!(
        fixture.members.clear_tombstone_on_ack("b"),
        "the node has restarted"
    );
    // A duplicate of the prune arrives from another node.
    assert_eq!(fixture.report_alive("b").receive_prune("b", 5), Ignore);
    assert_eq!(fixture.member_status("b"), Some(Alive));
}

/// After a stall, a node may receive a prune and a much later join intent back to back. The join must not be
/// mistaken for a refutation.
#[test]
fn join_intent_right_after_prune_readmits_node() {
    let mut fixture = Fixture::new();
    fixture
        .report_alive("a")
        .report_alive("b")
        .report_alive("c")
        .report_alive("d")
        .report_alive("e");
    fixture.receive_prune("a", 5);
    assert_eq!(
        (fixture.receive_join("a", 6), fixture.receive_join("a", 6)),
        (Rebroadcast, Ignore)
    );
    fixture.receive_leave("b", 5);
    fixture.receive_prune("b", 6);
    assert_eq!(
        (fixture.receive_join("b", 7), fixture.receive_join("b", 7)),
        (Rebroadcast, Ignore)
    );
    // The join and the prune are concurrent. Nodes that receive the join first keep the member.
    fixture.receive_prune("c", 5);
    assert_eq!(
        (fixture.receive_join("c", 5), fixture.receive_join("c", 5)),
        (Rebroadcast, Ignore)
    );
    fixture.receive_join("d", 5);
    assert_eq!(fixture.receive_prune("d", 5), Ignore);
    // Another node sends the join intent on behalf of a Serf agent. The agent's own intent, which may be a
    // refutation, arrives first.
    fixture.receive_prune("e", 5);
    assert_eq!(
        (
            fixture.receive_join_or_refute("e", 7),
            fixture.receive_join("e", 4)
        ),
        (Rebroadcast, Ignore)
    );
    assert_eq!(
        (fixture.receive_join("e", 6), fixture.receive_join("e", 6)),
        (Rebroadcast, Ignore)
    );
    fixture
        .report_alive("a")
        .report_alive("c")
        .report_alive("e");
    fixture.advance_and_reap(Duration::from_secs(60));
    for name in ["a", "b", "c", "d", "e"] {
        assert_eq!(fixture.member_status(name), Some(Alive), "{name}");
    }
}

#[test]
fn local_node_reports_prune_without_refuting() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.receive_prune("me", 5), IntentOutcome::LocalPruned);
    assert_eq!(
        (fixture.receive_prune("me", 5), fixture.member_status("me")),
        (Ignore, Some(Alive))
    );
}

#[test]
fn join_intent_clears_tombstone() {
    let mut fixture = Fixture::new();
    for name in ["a", "b"] {
        fixture.report_alive(name).report_failed(name);
        fixture.receive_prune(name, 5);
    }
    fixture.drain_events();
    assert_eq!(fixture.receive_join("a", 6), Rebroadcast);
    fixture.report_alive("a").report_alive("b");
    assert_eq!(fixture.drain_events(), ["join a"]);
    assert_eq!(fixture.receive_leave("a", 6), Ignore);
}

#[test]
fn tombstones_expire_after_default_timeout() {
    let mut fixture = Fixture::new();
    fixture.report_alive("a").report_failed("a");
    fixture.receive_prune("a", 5);
    fixture.drain_events();
    fixture.advance_and_reap(DAY + Duration::from_secs(1));
    fixture.report_alive("a");
    assert_eq!(fixture.drain_events(), ["join a"]);
}

#[test]
fn tag_update_preserves_status_and_ignores_non_members() {
    let mut fixture = Fixture::new();
    fixture.report_alive("a");
    fixture.receive_leave("a", 5);
    let old_version = fixture.members.version;
    let tagged = alive_member("a").with_tags([("role", "web")].into_iter().collect());
    fixture.members.handle_update(tagged.clone());
    assert_eq!(fixture.drain_events(), ["join a", "update a"]);
    let member = fixture.members.get("a").expect("a member");
    assert_eq!((member.status, &member.tags), (Leaving, &tagged.tags));
    assert!(fixture.members.version > old_version);

    fixture.members.handle_update(alive_member("unknown"));
    assert_eq!(fixture.drain_events(), Vec::<String>::new());
}

proptest! {
    /// For any sequence of gossip events and intents, the counts match the members, the local node is a member, and
    /// the emitted events are enough to reconstruct the member list.
    #[test]
    fn counts_and_events_match_member_list(
        steps in proptest::collection::vec((0u8..8, 0usize..4, 0u64..12), 0..80)
    ) {
        let mut fixture = Fixture::new();
        let names = ["me", "a", "b", "c"];
        let mut names_from_events = std::collections::BTreeSet::from(["me".to_owned()]);
        for (action, name_index, ltime) in steps {
            let name = names[name_index];
            let version = fixture.members.version;
            match action {
                0 | 1 if name != "me" => { fixture.report_alive(name); }
                2 if name != "me" => { fixture.report_failed(name); }
                3 => { fixture.receive_join(name, ltime); }
                4 => { fixture.receive_leave(name, ltime); }
                5 => { fixture.receive_prune(name, ltime); }
                6 if name != "me" => fixture.members.handle_departure(fixture.now, name, true, None),
                _ => fixture.advance_and_reap(Duration::from_secs(ltime * 3600)),
            }
            while let Some((event, _)) = fixture.members.poll_event() {
                prop_assert!(fixture.members.version > version);
                for member in event.members {
                    if event.kind == MemberEventKind::Reap {
                        names_from_events.remove(&*member.name);
                    } else {
                        names_from_events.insert(member.name.to_string());
                    }
                }
            }
            let listed_names: std::collections::BTreeSet<String> =
                fixture.members.iter().map(|member| member.name.to_string()).collect();
            prop_assert_eq!(&listed_names, &names_from_events);
            prop_assert_eq!(fixture.members.iter_with_status(Failed).count(), fixture.members.failed_count);
            prop_assert_eq!(fixture.members.iter_with_status(Left).count(), fixture.members.left_count);
            prop_assert!(fixture.members.get(fixture.members.local_name()).is_some());
            prop_assert!(listed_names.iter().all(|name| !fixture.members.buffered_intents.contains_key(&fixture.members.name_hash(name))));
        }
    }
}

#[test]
fn leaving_status_expires_if_node_stays_alive() {
    let mut fixture = Fixture::new();
    fixture.report_alive("a").report_alive("b");
    assert_eq!(fixture.receive_leave("a", 5), Rebroadcast);
    fixture.advance_and_reap(LEAVING_DURATION_MAX / 2);
    assert_eq!(fixture.member_status("a"), Some(Leaving));
    fixture.advance_and_reap(LEAVING_DURATION_MAX / 2);
    assert_eq!(fixture.member_status("a"), Some(Alive));
    // A leaving member that stops responding within the limit counts as left.
    assert_eq!(fixture.receive_leave("b", 6), Rebroadcast);
    fixture.advance_and_reap(LEAVING_DURATION_MAX / 2);
    fixture
        .report_failed("b")
        .advance_and_reap(LEAVING_DURATION_MAX);
    assert_eq!(fixture.member_status("b"), Some(Left));
}

#[test]
fn buffered_intents_are_bounded_and_expire() {
    let mut fixture = Fixture::new();
    for index in 0..INTENT_CAPACITY_MIN - 1 {
        assert_eq!(fixture.receive_join(&index.to_string(), 1), Rebroadcast);
    }
    assert_eq!(fixture.receive_join("renewed", 1), Rebroadcast);
    assert_eq!(fixture.receive_join("one too many", 1), Ignore);
    fixture.advance_and_reap(Duration::from_secs(60));
    assert_eq!(fixture.receive_leave("renewed", 2), Rebroadcast);
    fixture.advance_and_reap(BUFFERED_INTENT_TTL);
    assert_eq!(fixture.members.buffered_intent_count(), 1);
    assert_eq!(
        (
            fixture.receive_leave("renewed", 2),
            fixture.receive_join("0", 1)
        ),
        (Ignore, Rebroadcast)
    );
    fixture.advance_and_reap(BUFFERED_INTENT_TTL);
    // The table releases its memory once the intents have expired.
    assert!(fixture.members.buffered_intents.capacity() < 100);
}
