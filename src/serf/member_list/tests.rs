use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::serf::ReconnectTimeoutOverride;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

fn node(name: &str) -> Member {
    Member::alive(name, IpAddr::V4(Ipv4Addr::LOCALHOST), 7946)
}

/// A member list with shorthand methods and a simulated clock.
struct Talk {
    now: Instant,
    config: SerfConfig,
    members: MemberList,
}

impl Talk {
    fn new() -> Self {
        let now = Instant::now();
        let mut talk = Self {
            now,
            config: SerfConfig::new("me", node("me").socket_addr()),
            members: MemberList::new(now, node("me")),
        };
        assert_eq!(talk.heard(), ["join me"]);
        talk
    }

    fn pass(&mut self, time: Duration) {
        self.now += time;
        self.members.reap(self.now, &self.config);
    }

    fn alive(&mut self, name: &str) -> &mut Self {
        self.members.handle_alive(self.now, node(name));
        self
    }

    fn silent(&mut self, name: &str) -> &mut Self {
        self.members.handle_gone(self.now, name, false, None);
        self
    }

    fn join(&mut self, name: &str, ltime: u64) -> IntentReaction {
        self.members
            .handle_intent(self.now, name, ltime, Intent::Join)
    }

    /// Serf agents send this intent both to join and to refute a leave or prune.
    fn stay(&mut self, name: &str, ltime: u64) -> IntentReaction {
        self.members
            .handle_intent(self.now, name, ltime, Intent::Stay)
    }

    fn leave(&mut self, name: &str, ltime: u64) -> IntentReaction {
        self.members
            .handle_intent(self.now, name, ltime, Intent::Leave)
    }

    fn prune(&mut self, name: &str, ltime: u64) -> IntentReaction {
        self.members
            .handle_intent(self.now, name, ltime, Intent::Prune)
    }

    fn heard(&mut self) -> Vec<String> {
        std::iter::from_fn(|| self.members.poll_event())
            .map(|(event, _)| {
                let kind = event.kind.as_str().trim_start_matches("member-").to_owned();
                format!("{kind} {}", event.members[0].name)
            })
            .collect()
    }

    fn status(&self, name: &str) -> Option<MemberStatus> {
        self.members.get(name).map(|member| member.status)
    }
}

use IntentReaction::{Ignore, PassOn};
use MemberStatus::{Alive, Failed, Leaving, Left};

#[test]
fn leave_intent_distinguishes_leave_from_failure() {
    let mut talk = Talk::new();
    talk.alive("a").alive("b");
    assert_eq!(talk.leave("a", 5), PassOn);
    assert_eq!(talk.status("a"), Some(Leaving));
    talk.silent("a").silent("b");
    assert_eq!(talk.heard(), ["join a", "join b", "leave a", "failed b"]);
    assert_eq!(
        (talk.status("a"), talk.status("b")),
        (Some(Left), Some(Failed))
    );
    assert_eq!((talk.members.left, talk.members.failed), (1, 1));
    assert_eq!(talk.members.present(), 1);
    assert_eq!(talk.members.clock.time(), 6);
}

#[test]
fn status_records_start_time_and_reporter() {
    let mut talk = Talk::new();
    let since = |talk: &Talk| talk.members.status_since("a");
    let status = |since, from| {
        let why = None;
        Some(StatusSince { since, from, why })
    };
    let alive = |since| status(since, None);
    assert_eq!(since(&talk), None);
    talk.alive("a");
    assert_eq!(since(&talk), alive(talk.now));
    talk.pass(Duration::from_secs(1));
    let (lost, from) = (talk.now, Some("b".into()));
    talk.members.handle_gone(lost, "a", false, from.clone());
    talk.pass(Duration::from_secs(1));
    assert_eq!(since(&talk), status(lost, from));
    talk.alive("a");
    assert_eq!(since(&talk), alive(talk.now));
}

#[test]
fn gossip_leave_needs_no_intent() {
    let mut talk = Talk::new();
    talk.alive("a");
    talk.members.handle_gone(talk.now, "a", true, None);
    assert_eq!(talk.heard(), ["join a", "leave a"]);
}

#[test]
fn intents_are_rebroadcast_once() {
    let mut talk = Talk::new();
    talk.alive("a");
    assert_eq!((talk.join("a", 3), talk.join("a", 3)), (PassOn, Ignore));
    assert_eq!((talk.leave("a", 3), talk.leave("a", 4)), (Ignore, PassOn));
    assert_eq!((talk.leave("a", 4), talk.leave("a", 5)), (Ignore, PassOn));
    assert_eq!((talk.join("x", 1), talk.join("x", 1)), (PassOn, Ignore));
    assert_eq!(talk.join("a", u64::MAX), Ignore);
    assert_eq!(talk.members.clock.time(), 6);
}

#[test]
fn join_wins_tie_with_leave() {
    let mut talk = Talk::new();
    talk.alive("a").alive("b");
    assert_eq!((talk.join("a", 5), talk.leave("a", 5)), (PassOn, Ignore));
    assert_eq!((talk.leave("b", 5), talk.join("b", 5)), (PassOn, PassOn));
    assert_eq!(
        (talk.status("a"), talk.status("b")),
        (Some(Alive), Some(Alive))
    );
    assert_eq!((talk.join("b", 5), talk.leave("b", 5)), (Ignore, Ignore));
    // The local node refutes unless it is leaving, in which case it rebroadcasts its own intent only once.
    talk.join("me", 6);
    assert_eq!(talk.leave("me", 6), IntentReaction::Refute);
    talk.members.leaves = true;
    assert_eq!((talk.leave("me", 7), talk.leave("me", 7)), (PassOn, Ignore));
}

#[test]
fn intents_may_come_before_the_member() {
    let mut talk = Talk::new();
    talk.leave("gone", 5);
    talk.join("back", 5);
    talk.alive("gone").alive("back");
    assert_eq!(talk.status("gone"), Some(Leaving));
    assert_eq!(talk.status("back"), Some(Alive));
    assert_eq!(talk.leave("back", 5), Ignore);
}

#[test]
fn a_failed_node_can_be_forced_to_leave() {
    let mut talk = Talk::new();
    talk.alive("a").silent("a");
    assert_eq!(talk.leave("a", 5), PassOn);
    assert_eq!(talk.heard(), ["join a", "failed a", "leave a"]);
    assert_eq!((talk.members.left, talk.members.failed), (1, 0));
    talk.alive("a");
    assert_eq!((talk.members.left, talk.status("a")), (0, Some(Alive)));
}

#[test]
fn departed_members_are_reaped_after_a_day() {
    let mut talk = Talk::new();
    talk.alive("a").alive("b").silent("a");
    talk.leave("b", 5);
    talk.silent("b");
    talk.heard();
    talk.pass(DAY);
    assert_eq!(talk.heard(), Vec::<String>::new());
    talk.pass(Duration::from_secs(1));
    assert_eq!(talk.heard(), ["reap a", "reap b"]);
    assert_eq!(talk.members.count(), 1);
}

#[test]
fn reaping_is_batched_across_iterations() {
    let mut talk = Talk::new();
    for number in 0..=2 * NEWS_PER_TURN {
        let name = format!("n{number}");
        talk.alive(&name).silent(&name);
    }
    talk.heard();
    let end = talk.now + DAY + Duration::from_secs(1);
    let mut turns = Vec::new();
    while turns.is_empty() || talk.members.count() > 1 {
        let more = talk.members.reap(end, &talk.config);
        turns.push((talk.heard().len(), more));
    }
    let full = (NEWS_PER_TURN, true);
    assert_eq!(turns, [full, full, (1, false)]);
}

/// Keeps `a` for an hour, and the others for the usual time.
#[derive(Debug)]
struct HourForA;

impl ReconnectTimeoutOverride for HourForA {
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
    let mut talk = Talk::new();
    talk.config.reconnect_timeout_override = Some(Arc::new(HourForA));
    talk.alive("a").alive("b").silent("a").silent("b");
    talk.heard();
    for (time, reaped) in [
        (DAY / 24, None),
        (DAY / 2, Some("reap a")),
        (DAY, Some("reap b")),
    ] {
        talk.pass(time);
        assert_eq!(talk.heard(), Vec::from_iter(reaped));
    }
}

#[test]
fn pruned_failed_node_is_reaped_immediately() {
    let mut talk = Talk::new();
    talk.alive("a").silent("a");
    talk.heard();
    assert_eq!(talk.prune("a", 5), PassOn);
    assert_eq!(talk.heard(), ["leave a", "reap a"]);
    assert_eq!((talk.prune("a", 5), talk.leave("a", 6)), (Ignore, PassOn));
    assert_eq!(talk.status("a"), None);
}

#[test]
fn leaving_node_is_pruned_after_grace_period() {
    let mut talk = Talk::new();
    talk.alive("a").alive("b");
    talk.leave("a", 5);
    talk.leave("b", 5);
    talk.prune("a", 6);
    talk.prune("b", 6);
    talk.heard();
    talk.pass(Duration::from_secs(5));
    assert_eq!(talk.status("b"), Some(Leaving));
    // A Serf agent refutes the prune.
    assert_eq!(talk.stay("b", 7), PassOn);
    talk.silent("a");
    talk.pass(Duration::from_secs(1));
    assert_eq!(talk.heard(), ["leave a", "reap a", "reap b"]);
}

#[test]
fn node_pruned_while_running_returns_only_by_rejoining() {
    let mut talk = Talk::new();
    talk.alive("a").alive("b");
    assert_eq!((talk.prune("a", 5), talk.prune("b", 5)), (PassOn, PassOn));
    assert_eq!(talk.heard(), ["join a", "join b", "reap a", "reap b"]);
    // A Serf agent refutes the prune once, and repeats the refutation in every push/pull.
    assert_eq!((talk.stay("a", 6), talk.stay("a", 6)), (PassOn, Ignore));
    talk.pass(Duration::from_secs(60));
    assert_eq!(talk.stay("a", 6), Ignore);
    assert!(
        !talk.members.remove_tombstone("a"),
        "the node has been running since the prune"
    );
    assert_eq!(talk.stay("a", 7), PassOn);
    talk.alive("a");
    assert_eq!(talk.heard(), ["join a"]);
    // Node `b` is shut down. As a non-member, it causes no failure event.
    talk.silent("b");
    assert_eq!(talk.heard(), Vec::<String>::new());
    assert!(talk.members.remove_tombstone("b"), "the node has restarted");
    // A duplicate of the prune arrives from another node.
    assert_eq!(talk.alive("b").prune("b", 5), Ignore);
    assert_eq!(talk.status("b"), Some(Alive));
}

/// After a stall, a node receives messages back to back that other nodes received far apart.
#[test]
fn join_intent_right_after_prune_readmits_node() {
    let mut talk = Talk::new();
    talk.alive("a").alive("b").alive("c").alive("d").alive("e");
    talk.prune("a", 5);
    assert_eq!((talk.join("a", 6), talk.join("a", 6)), (PassOn, Ignore));
    talk.leave("b", 5);
    talk.prune("b", 6);
    assert_eq!((talk.join("b", 7), talk.join("b", 7)), (PassOn, Ignore));
    // The join and the prune are concurrent. Nodes that receive the join first keep the member.
    talk.prune("c", 5);
    assert_eq!((talk.join("c", 5), talk.join("c", 5)), (PassOn, Ignore));
    talk.join("d", 5);
    assert_eq!(talk.prune("d", 5), Ignore);
    // Another node sends the join intent on behalf of a Serf agent. The agent's own intent, which may be a refutation, arrives
    // first.
    talk.prune("e", 5);
    assert_eq!((talk.stay("e", 7), talk.join("e", 4)), (PassOn, Ignore));
    assert_eq!((talk.join("e", 6), talk.join("e", 6)), (PassOn, Ignore));
    talk.alive("a").alive("c").alive("e");
    talk.pass(Duration::from_secs(60));
    for name in ["a", "b", "c", "d", "e"] {
        assert_eq!(talk.status(name), Some(Alive), "{name}");
    }
}

#[test]
fn local_node_reports_prune_without_refuting() {
    let mut talk = Talk::new();
    assert_eq!(talk.prune("me", 5), IntentReaction::Removed);
    assert_eq!(
        (talk.prune("me", 5), talk.status("me")),
        (Ignore, Some(Alive))
    );
}

#[test]
fn join_intent_clears_tombstone() {
    let mut talk = Talk::new();
    for name in ["a", "b"] {
        talk.alive(name).silent(name);
        talk.prune(name, 5);
    }
    talk.heard();
    assert_eq!(talk.join("a", 6), PassOn);
    talk.alive("a").alive("b");
    assert_eq!(talk.heard(), ["join a"]);
    assert_eq!(talk.leave("a", 6), Ignore);
}

#[test]
fn tombstones_expire_after_a_day() {
    let mut talk = Talk::new();
    talk.alive("a").silent("a");
    talk.prune("a", 5);
    talk.heard();
    talk.pass(DAY + Duration::from_secs(1));
    talk.alive("a");
    assert_eq!(talk.heard(), ["join a"]);
}

#[test]
fn updates_keep_the_status() {
    let mut talk = Talk::new();
    talk.alive("a");
    talk.leave("a", 5);
    let version = talk.members.version;
    let tagged = node("a").with_tags([("role", "web")].into_iter().collect());
    talk.members.handle_update(tagged.clone());
    assert_eq!(talk.heard(), ["join a", "update a"]);
    let member = talk.members.get("a").expect("a member");
    assert_eq!((member.status, &member.tags), (Leaving, &tagged.tags));
    assert!(talk.members.version > version);
    talk.members.handle_update(node("unknown"));
    assert_eq!(talk.heard(), Vec::<String>::new());
}

proptest! {
    /// Whatever gossip and other nodes report, the counts match the members, the local node is a member, and the events
    /// describe the member list completely.
    #[test]
    fn counts_and_events_match_member_list(
        steps in proptest::collection::vec((0u8..8, 0usize..4, 0u64..12), 0..80)
    ) {
        let mut talk = Talk::new();
        let names = ["me", "a", "b", "c"];
        let mut listener = std::collections::BTreeSet::from(["me".to_owned()]);
        for (step, name, ltime) in steps {
            let name = names[name];
            let version = talk.members.version;
            match step {
                0 | 1 if name != "me" => { talk.alive(name); }
                2 if name != "me" => { talk.silent(name); }
                3 => { talk.join(name, ltime); }
                4 => { talk.leave(name, ltime); }
                5 => { talk.prune(name, ltime); }
                6 if name != "me" => talk.members.handle_gone(talk.now, name, true, None),
                _ => talk.pass(Duration::from_secs(ltime * 3600)),
            }
            while let Some((event, _)) = talk.members.poll_event() {
                prop_assert!(talk.members.version > version);
                for member in event.members {
                    if event.kind == MemberEventKind::Reap {
                        listener.remove(&*member.name);
                    } else {
                        listener.insert(member.name.to_string());
                    }
                }
            }
            let known: std::collections::BTreeSet<String> =
                talk.members.iter().map(|member| member.name.to_string()).collect();
            prop_assert_eq!(&known, &listener);
            prop_assert_eq!(talk.members.with_status(Failed).count(), talk.members.failed);
            prop_assert_eq!(talk.members.with_status(Left).count(), talk.members.left);
            prop_assert!(talk.members.get(talk.members.local_name()).is_some());
            prop_assert!(known.iter().all(|name| !talk.members.traces.contains_key(&talk.members.key(name))));
        }
    }
}

#[test]
fn leaving_status_expires_if_node_stays_alive() {
    let mut talk = Talk::new();
    talk.alive("a").alive("b");
    assert_eq!(talk.leave("a", 5), PassOn);
    talk.pass(LEAVE_MAX / 2);
    assert_eq!(talk.status("a"), Some(Leaving));
    talk.pass(LEAVE_MAX / 2);
    assert_eq!(talk.status("a"), Some(Alive));
    // A member that goes silent within the limit has left.
    assert_eq!(talk.leave("b", 6), PassOn);
    talk.pass(LEAVE_MAX / 2);
    talk.silent("b").pass(LEAVE_MAX);
    assert_eq!(talk.status("b"), Some(Left));
}

#[test]
fn buffered_intents_are_bounded_and_expire() {
    let mut talk = Talk::new();
    for number in 0..TRACES_MIN - 1 {
        assert_eq!(talk.join(&number.to_string(), 1), PassOn);
    }
    assert_eq!(talk.join("renewed", 1), PassOn);
    assert_eq!(talk.join("one too many", 1), Ignore);
    talk.pass(Duration::from_secs(60));
    assert_eq!(talk.leave("renewed", 2), PassOn);
    talk.pass(INTENT_LIFETIME);
    assert_eq!(talk.members.traces(), 1);
    assert_eq!(
        (talk.leave("renewed", 2), talk.join("0", 1)),
        (Ignore, PassOn)
    );
    talk.pass(INTENT_LIFETIME);
    assert!(talk.members.traces.capacity() < 100);
}
