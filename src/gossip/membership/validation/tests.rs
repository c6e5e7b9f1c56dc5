//! Tests of the checks: what is asked, and what follows from an answer or a silence.

use super::*;
use crate::gossip::codec::message::Versions;

const SECOND: Duration = Duration::from_secs(1);

fn addr(last: u8) -> SocketAddr {
    ([10, 0, 0, last], 7946).into()
}

fn alive(name: &str, last: u8) -> Claim<'_> {
    Claim {
        incarnation: 9,
        node: name.into(),
        addr: Some(addr(last).ip()),
        port: 7946,
        versions: Some(Versions::CURRENT),
        ..Claim::default()
    }
}

/// Checks of a node that knows `n2` and `n3`.
struct Scene {
    cx: Context,
    members: Members,
    checks: Checks,
}

impl Scene {
    fn new() -> Self {
        Self {
            cx: Context::for_tests(),
            members: Members::among(2),
            checks: Checks::default(),
        }
    }

    fn doubt(&mut self, name: &str) {
        let id = self.members.nodes.find(name).unwrap();
        let now = self.cx.now;
        self.checks.doubt(&mut self.cx, &self.members, now, id);
    }

    /// Advances the clock. Pings to these addresses are answered. Returns how many there were.
    fn pass(&mut self, time: Duration, answering: &[SocketAddr]) -> usize {
        let (end, mut count) = (self.cx.now + time, 0);
        while let Some(due) = self.checks.poll_timeout().filter(|due| *due <= end) {
            self.cx.now = due.max(self.cx.now);
            self.checks.handle_timeout(&mut self.cx, &self.members);
            for (to, sequence) in self.cx.pings() {
                count += 1;
                if answering.contains(&to) {
                    assert!(self.checks.handle_ack(&mut self.cx, sequence));
                }
            }
        }
        self.cx.now = end;
        count
    }

    /// What the others are to do, in short.
    fn results(&mut self) -> Vec<String> {
        let mut results = Vec::new();
        for action in self.cx.actions() {
            results.push(match action {
                Action::Verify(name) => format!("{name} is verified"),
                Action::Suspect { name, .. } => format!("{name} is suspected"),
                Action::PingThroughOthers(name, ..) => format!("others ping {name}"),
                Action::Believe(claim) => match Message::decode(&claim) {
                    Ok(Message::Claim(claim)) => format!("{} lives", claim.node),
                    other => panic!("{other:?}"),
                },
                Action::Open(_, to, Purpose::Exchange(Exchange::Periodic(name))) => {
                    format!("push/pull with {name} at {to}")
                }
                Action::Open(_, to, Purpose::Exchange(Exchange::Peek(Peek::Newcomer(name)))) => {
                    format!("look at {name} at {to}")
                }
                other => panic!("{other:?}"),
            });
        }
        while let Some(event) = self.cx.poll_event() {
            results.push(format!("{event:?}"));
        }
        results
    }
}

/// What is asked, the addresses that answer, and what follows.
type Case = (fn(&mut Scene), &'static [u8], &'static [&'static str]);

#[test]
fn an_answer_or_a_silence_has_one_meaning() {
    let is_alive = |scene: &mut Scene| scene.doubt("n2");
    let has_returned = |scene: &mut Scene| {
        let (cx, members) = (&mut scene.cx, &scene.members);
        let claim = alive("n9", 9);
        assert!(scene.checks.check_return(cx, members, &claim, addr(9)));
    };
    let has_moved = |scene: &mut Scene| {
        let (cx, members) = (&mut scene.cx, &scene.members);
        scene.checks.check_move(cx, members, &alive("n2", 9));
    };
    let knows_more = |scene: &mut Scene| {
        let id = scene.members.nodes.find("n2").unwrap();
        let (cx, members) = (&mut scene.cx, &scene.members);
        scene.checks.ask_source(cx, members, id);
    };
    let is_rival = |scene: &mut Scene| {
        let now = scene.cx.now;
        let (cx, members) = (&mut scene.cx, &scene.members);
        scene.checks.challenge(cx, members, now, addr(9));
    };
    let cases: [Case; 12] = [
        (is_alive, &[2], &["n2 is verified"]),
        (is_alive, &[], &["others ping n2", "n2 is suspected"]),
        (has_returned, &[9], &["n9 lives", "n9 is verified"]),
        (has_returned, &[], &["others ping n9"]),
        (has_moved, &[9], &["others ping n2", "n2 lives"]),
        (has_moved, &[2], &[]),
        (has_moved, &[2, 9], &[]),
        (has_moved, &[], &["others ping n2", "others ping n2"]),
        (knows_more, &[2], &["push/pull with n2 at 10.0.0.2:7946"]),
        (knows_more, &[], &[]),
        (is_rival, &[9], &["Outranked(10.0.0.9:7946)"]),
        (is_rival, &[], &["others ping me", "Unrivalled"]),
    ];
    for (at, (ask, answering, expected)) in cases.into_iter().enumerate() {
        let mut scene = Scene::new();
        ask(&mut scene);
        let answering: Vec<_> = answering.iter().copied().map(addr).collect();
        assert!(scene.pass(5 * SECOND, &answering) > 0, "case {at}");
        assert_eq!(scene.results(), expected, "case {at}");
        assert_eq!(scene.checks.poll_timeout(), None, "case {at}");
    }
}

#[test]
fn a_node_has_time_to_answer_however_much_else_is_checked() {
    let mut scene = Scene::new();
    scene.doubt("n2");
    assert_eq!(scene.pass(Duration::ZERO, &[]), 1);
    for number in 0..2 * PINGS_MAX {
        let (cx, members) = (&mut scene.cx, &scene.members);
        let name = format!("x{number}");
        let claim = alive(&name, 9);
        assert!(scene.checks.check_return(cx, members, &claim, addr(9)));
        let pings = scene.pass(Duration::from_millis(1), &[]);
        assert_eq!(pings, 1, "only {name} is asked");
    }
    assert_eq!(scene.results(), [""; 0]);
}

#[test]
fn a_node_that_an_unknown_one_tells_of_has_to_know_this_one() {
    for knows_us in [Some(true), Some(false), None] {
        let mut scene = Scene::new();
        let claim = alive("n9", 9);
        for (from, is_introduced) in [(addr(2), true), (addr(8), false)] {
            let (cx, members) = (&mut scene.cx, &scene.members);
            let counts = scene.checks.is_introduced(cx, members, from, &claim, false);
            assert_eq!(counts, is_introduced);
        }
        assert_eq!(scene.pass(INTRODUCTION_TIME, &[]), 0);
        assert_eq!(scene.results(), ["look at n9 at 10.0.0.9:7946"]);
        scene
            .checks
            .handle_peek(&mut scene.cx, &"n9".into(), knows_us);
        let expected: &[&str] = match knows_us {
            Some(true) => &["n9 lives"],
            Some(false) => &[],
            // It is asked again.
            None => &["look at n9 at 10.0.0.9:7946"],
        };
        scene.pass(5 * SECOND, &[]);
        assert_eq!(scene.results(), expected);
    }
}

#[test]
fn a_node_that_had_this_address_before_is_no_member() {
    let mut scene = Scene::new();
    let mut claim = alive("n9", 9);
    let own = scene.members.advertise;
    (claim.addr, claim.port) = (Some(own.ip()), own.port());
    let (cx, members) = (&mut scene.cx, &scene.members);
    assert!(
        !scene
            .checks
            .is_introduced(cx, members, addr(8), &claim, false)
    );
    assert_eq!(scene.checks.poll_timeout(), None);
}

/// Where hundreds start together, most are unknown to each other, and each question would be answered with the whole list of members.
#[test]
fn while_many_come_a_member_tells_of_them_soon_enough() {
    let mut scene = Scene::new();
    let (cx, members) = (&mut scene.cx, &scene.members);
    let claim = alive("n9", 9);
    for (from, is_introduced) in [(addr(2), true), (addr(8), false)] {
        let counts = scene.checks.is_introduced(cx, members, from, &claim, true);
        assert_eq!(counts, is_introduced);
    }
    assert_eq!(scene.checks.poll_timeout(), None);
}

/// An attacker can tell of any number of nodes. Other questions are asked nevertheless.
#[test]
fn each_question_has_room_of_its_own() {
    let mut scene = Scene::new();
    for number in 0..2 * CHECKS_MAX {
        let name = format!("x{number}");
        let (cx, members) = (&mut scene.cx, &scene.members);
        let is_asked = scene
            .checks
            .check_return(cx, members, &alive(&name, 9), addr(9));
        assert_eq!(is_asked, number < CHECKS_MAX);
    }
    scene.doubt("n2");
    assert_eq!(scene.pass(Duration::ZERO, &[addr(2)]), CHECKS_MAX + 1);
    assert_eq!(scene.results(), ["n2 is verified"]);
    scene.checks.stop();
    scene.doubt("n3");
    assert_eq!(scene.pass(5 * SECOND, &[]), 0);
}

#[test]
fn of_several_rivals_the_earliest_is_asked() {
    let mut scene = Scene::new();
    for (last, after) in [(7, 9), (8, 3), (9, 6)] {
        let at = scene.cx.now + after * SECOND;
        let (cx, members) = (&mut scene.cx, &scene.members);
        scene.checks.challenge(cx, members, at, addr(last));
    }
    scene.pass(20 * SECOND, &[addr(7), addr(8), addr(9)]);
    assert_eq!(scene.results(), ["Outranked(10.0.0.8:7946)"]);
}

/// A node that has moved refutes the suspicions of those that ask at its old address. If the first claim counted, the next suspicion would.
#[test]
fn the_newest_claim_counts_whenever_it_comes() {
    let mut scene = Scene::new();
    for incarnation in 10..15 {
        let mut claim = alive("n2", 9);
        claim.incarnation = incarnation;
        let (cx, members) = (&mut scene.cx, &scene.members);
        scene.checks.check_move(cx, members, &claim);
        claim.incarnation = 5;
        scene.checks.check_move(cx, members, &claim);
        scene.pass(Duration::from_millis(200), &[]);
    }
    scene.pass(5 * SECOND, &[addr(9)]);
    let believed = scene.cx.actions();
    let [.., Action::Believe(claim)] = &believed[..] else {
        panic!("{believed:?}");
    };
    match Message::decode(claim) {
        Ok(Message::Claim(claim)) => assert_eq!(claim.incarnation, 14),
        other => panic!("{other:?}"),
    }
}
