//! Tests of reconnect: who is asked how often.

use std::collections::BTreeSet;

use super::*;
use crate::gossip::codec::message::Claim;

const SECOND: Duration = Duration::from_secs(1);

fn addr(last: u8) -> SocketAddr {
    ([10, 0, 0, last], 7946).into()
}

/// A question to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Asked {
    Ping(u32),
    Peek,
    Join,
}

/// What becomes of peeks. Joins are refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Peeks {
    Fail,
    FindStrangers,
    Last,
}

struct Scene {
    cx: Context,
    members: Members,
    reconnect: Reconnect,
    /// The addresses that were asked.
    places: BTreeSet<SocketAddr>,
}

impl Scene {
    /// A node that knows `living` others: `n2` at 10.0.0.2 and so on.
    fn new(living: u8, seeds: &[&str]) -> Self {
        let mut cx = Context::for_tests();
        let seeds: Vec<String> = seeds.iter().map(|seed| (*seed).to_owned()).collect();
        Self {
            reconnect: Reconnect::new(cx.now, &seeds, &mut cx.rng),
            cx,
            members: Members::among(living),
            places: BTreeSet::new(),
        }
    }

    fn lose(&mut self, last: u8) {
        let gone = (format!("n{last}").as_str().into(), addr(last));
        let (cx, members) = (&mut self.cx, &self.members);
        self.reconnect
            .add_gone(cx, members, gone, false, Some(true));
    }

    fn end_join(&mut self, wanted: &Wanted, tried: Vec<SocketAddr>, answered: bool) -> bool {
        let failures: &[String] = if answered {
            &[]
        } else {
            &["refused".to_owned()]
        };
        let (cx, members) = (&mut self.cx, &self.members);
        self.reconnect
            .handle_joined(cx, members, wanted, tried, failures, answered)
    }

    /// What was asked since the last call.
    fn asked(&mut self, peeks: Peeks) -> Vec<Asked> {
        let mut asked = Vec::new();
        for (to, sequence) in self.cx.pings() {
            self.places.insert(to);
            asked.push(Asked::Ping(sequence));
        }
        for action in self.cx.actions() {
            match action {
                Action::Open(_, to, Purpose::Exchange(Exchange::Peek(Peek::Gone(name)))) => {
                    self.places.insert(to);
                    asked.push(Asked::Peek);
                    let is_ours = Some(false).filter(|_| peeks == Peeks::FindStrangers);
                    if peeks != Peeks::Last {
                        self.reconnect.handle_peek(&mut self.cx, &name, is_ours);
                    }
                }
                Action::Join(wanted, address) => {
                    asked.push(Asked::Join);
                    // A living member at that address is not asked.
                    let tried: Vec<SocketAddr> = address.parse().into_iter().collect();
                    self.end_join(&wanted, tried, false);
                }
                other => panic!("{other:?}"),
            }
        }
        asked
    }

    /// Advances the clock.
    fn pass(&mut self, time: Duration, peeks: Peeks) -> Vec<Asked> {
        let end = self.cx.now + time;
        let mut asked = self.asked(peeks);
        while let Some(due) = self.reconnect.poll_timeout().filter(|due| *due <= end) {
            self.cx.now = due.max(self.cx.now);
            self.reconnect.handle_timeout(&mut self.cx, &self.members);
            asked.extend(self.asked(peeks));
        }
        self.cx.now = end;
        asked
    }

    /// Answers the last ping. Returns whether the node is joined at once.
    fn answer(&mut self, asked: &[Asked]) -> bool {
        let ping = asked.iter().rev().find_map(|asked| match asked {
            Asked::Ping(sequence) => Some(*sequence),
            _ => None,
        });
        assert!(self.reconnect.handle_ack(&mut self.cx, ping.unwrap()));
        self.asked(Peeks::Fail).contains(&Asked::Join)
    }
}

/// Of each node that is gone, and of each seed, all living nodes together ask about once a second.
#[test]
fn all_nodes_together_ask_each_node_at_a_steady_rate() {
    for living in [0, 4, 40] {
        let mut scene = Scene::new(living, &["10.0.0.99", "seed.example"]);
        scene.lose(98);
        scene.pass(5 * SECOND, Peeks::Fail);
        let asked = scene.pass(3000 * SECOND, Peeks::Fail);
        let seeds = asked.iter().filter(|asked| **asked == Asked::Join).count();
        let expected = 2 * 3000 / usize::from(living + 1).max(3);
        let differ = seeds.abs_diff(expected);
        assert!(
            differ < expected / 4 + 20,
            "{living}: {seeds} of {expected}"
        );
        let gone = asked.len() - seeds;
        let expected = 3000 / usize::from(living + 1);
        assert!(
            gone <= expected + 20 && gone > expected / 3,
            "{living}: {gone}"
        );
    }
}

/// A host name may stand for other machines by now, so it is looked up now and then.
#[test]
fn a_seed_is_asked_seldom_while_a_member_lives_there() {
    let mut scene = Scene::new(1, &["10.0.0.2:7946"]);
    let seldom = scene.pass(600 * SECOND, Peeks::Fail).len();
    assert!(seldom < 30, "{seldom}");
    let claim = Claim::dead("n2", 1, "x");
    let (now, rng) = (scene.cx.now, &mut scene.cx.rng);
    let trust = crate::gossip::membership::state::Trust::Hearsay;
    scene.members.apply(now, rng, &claim, trust);
    let often = scene.pass(60 * SECOND, Peeks::Fail).len();
    assert!(often >= 12, "{often}");
}

/// Hosts that are down don't refuse connections.
#[test]
fn looks_that_last_hold_up_no_joins() {
    let mut scene = Scene::new(0, &["seed.example"]);
    (50..90).for_each(|last| scene.lose(last));
    let asked = scene.pass(60 * SECOND, Peeks::Last);
    let count = |what| asked.iter().filter(|asked| **asked == what).count();
    assert_eq!(count(Asked::Peek), PEEKS_MAX);
    assert!(count(Asked::Join) >= 15);
    assert!(scene.answer(&asked));
}

/// The network may heal while a connection is still being tried.
#[test]
fn a_node_is_pinged_and_joined_while_a_look_at_it_lasts() {
    let mut scene = Scene::new(0, &[]);
    scene.lose(9);
    assert!(scene.pass(60 * SECOND, Peeks::Last).contains(&Asked::Peek));
    let asked = scene.pass(5 * SECOND, Peeks::Last);
    assert!(
        asked.len() >= 5 && !asked.contains(&Asked::Peek),
        "{asked:?}"
    );
    assert!(scene.answer(&asked));
}

/// A stranger may have the address at which it was pinged last.
#[test]
fn a_node_is_joined_where_a_look_has_found_it() {
    let mut scene = Scene::new(0, &[]);
    scene.lose(9);
    assert!(scene.pass(60 * SECOND, Peeks::Last).contains(&Asked::Peek));
    scene.lose(8);
    let (now, reconnect) = (scene.cx.now, &mut scene.reconnect);
    reconnect.handle_returned(now, &"n8".into(), addr(18));
    let is_sought_elsewhere = (0..60).any(|_| {
        scene.pass(SECOND, Peeks::Last);
        scene.reconnect.sought_at("n9") == Some(addr(8))
    });
    assert!(is_sought_elsewhere);
    let (cx, reconnect) = (&mut scene.cx, &mut scene.reconnect);
    reconnect.handle_peek(cx, &"n9".into(), Some(true));
    let actions = scene.cx.actions();
    assert!(
        matches!(&actions[..], [Action::Join(_, at)] if at == "10.0.0.9:7946"),
        "{actions:?}"
    );
}

#[test]
fn after_a_pause_only_answers_to_new_questions_count() {
    let mut scene = Scene::new(0, &[]);
    scene.lose(9);
    let before = scene.pass(60 * SECOND, Peeks::Last);
    assert!(before.contains(&Asked::Peek));
    let (cx, reconnect) = (&mut scene.cx, &mut scene.reconnect);
    reconnect.handle_pause(cx.now);
    reconnect.handle_peek(cx, &"n9".into(), Some(true));
    assert_eq!(scene.asked(Peeks::Last), []);
    let after = scene.pass(2 * SECOND, Peeks::Last);
    for asked in before {
        if let Asked::Ping(sequence) = asked {
            assert!(!scene.reconnect.handle_ack(&mut scene.cx, sequence));
        }
    }
    assert!(scene.answer(&after));
}

#[test]
fn a_stranger_at_the_address_of_a_node_that_is_gone_is_hardly_ever_asked() {
    let mut scene = Scene::new(1, &[]);
    scene.lose(9);
    scene.pass(60 * SECOND, Peeks::FindStrangers);
    let asked = scene.pass(24 * 3600 * SECOND, Peeks::FindStrangers);
    assert!(asked.len() < 120, "{}", asked.len());
    assert!(asked.iter().all(|asked| *asked == Asked::Peek));
}

#[test]
fn who_may_have_moved_with_others_is_looked_for_at_their_old_addresses_too() {
    let mut scene = Scene::new(0, &[]);
    (98..100).for_each(|last| scene.lose(last));
    let now = scene.cx.now;
    scene
        .reconnect
        .handle_returned(now, &"n98".into(), addr(50));
    scene.pass(60 * SECOND, Peeks::Fail);
    assert_eq!(scene.places, BTreeSet::from([addr(98), addr(99)]));
}

#[test]
fn where_one_returns_others_are_asked_at_once() {
    let mut scene = Scene::new(30, &[]);
    (50..70).for_each(|last| scene.lose(last));
    scene.pass(60 * SECOND, Peeks::Fail);
    let asked = scene.pass(20 * SECOND, Peeks::Fail);
    assert!(scene.answer(&asked));
    let soon = scene.pass(2 * SECOND, Peeks::Fail).len();
    assert!(soon >= 3 * 8, "{soon}");
    assert!(scene.pass(60 * SECOND, Peeks::Fail).len() < 200);
}

#[test]
fn of_nodes_that_are_gone_those_that_never_answered_make_room() {
    let mut scene = Scene::new(1, &[]);
    scene.lose(9);
    for number in 0..GONE_UNVERIFIED_MIN + 3 {
        scene.cx.now += Duration::from_millis(1);
        let gone = (format!("x{number}").as_str().into(), addr(99));
        let left = number % 2 == 1;
        let (cx, members) = (&mut scene.cx, &scene.members);
        scene
            .reconnect
            .add_gone(cx, members, gone, left, Some(false));
    }
    let forgotten = std::iter::from_fn(|| scene.cx.poll_event());
    let oldest = 0..GONE_UNVERIFIED_MIN / 8;
    let oldest = oldest.map(|number| GossipEvent::Forgotten(format!("x{number}").as_str().into()));
    assert!(forgotten.eq(oldest));
    assert!(scene.reconnect.looks_for("n9"));
    scene.reconnect.stop();
    scene.lose(9);
    assert_eq!(scene.reconnect.gone().count(), 0);
}

/// A node that answers for a seed and is not a member is asked seldom. One that leaves still answers, and may start again.
#[test]
fn a_seed_that_leaves_is_no_stranger() {
    let text = addr(9).to_string();
    for (left, is_news) in [(true, true), (false, false)] {
        let mut scene = Scene::new(0, &[&text]);
        let gone = ("n9".into(), addr(9));
        let (cx, members) = (&mut scene.cx, &scene.members);
        scene
            .reconnect
            .add_gone(cx, members, gone, left, Some(true));
        let seed = Wanted::Seed(text.as_str().into());
        assert!(scene.end_join(&seed, vec![addr(9)], true));
        assert_eq!(scene.end_join(&seed, vec![addr(9)], true), is_news);
    }
}

/// Often all nodes get the same list of seeds.
#[test]
fn a_node_that_is_its_own_seed_does_not_answer_itself() {
    for (last, answered) in [(1, false), (2, true)] {
        let text = addr(last).to_string();
        let mut scene = Scene::new(1, &[&text]);
        let seed = Wanted::Seed(text.as_str().into());
        let (cx, members) = (&mut scene.cx, &scene.members);
        // It is not dialled, as it is known.
        let tried = vec![addr(last)];
        let joined = scene
            .reconnect
            .handle_joined(cx, members, &seed, tried, &[], false);
        let told = scene.cx.poll_event();
        let expected = answered.then(|| GossipEvent::SeedAnswered(text.as_str().into()));
        assert_eq!((joined, told), (false, expected));
    }
}
