//! Unit tests for reconnecting. Rates and whole clusters are covered by `tests/simulation/reconnect.rs`.

use std::collections::BTreeSet;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn addr(last: u8) -> SocketAddr {
    ([10, 0, 0, last], 7946).into()
}

struct Fixture {
    cx: Context,
    members: Members,
    reconnect: Reconnect,
}

impl Fixture {
    /// A node at 10.0.0.1 with `peers` other members: `n2` at 10.0.0.2, and so on.
    fn new(peers: u8, seeds: &[&str]) -> Self {
        let mut cx = Context::for_tests();
        let seeds: Vec<String> = seeds.iter().map(|seed| (*seed).to_owned()).collect();
        Self {
            reconnect: Reconnect::new(&mut cx, &seeds),
            cx,
            members: Members::among(peers),
        }
    }

    fn fail(&mut self, last: u8) {
        let member = (format!("n{last}").as_str().into(), addr(last));
        let (cx, members) = (&mut self.cx, &self.members);
        self.reconnect
            .handle_departed(cx, members, member, false, Some(true));
    }

    /// Advances the clock. Returns the address and sequence number of each ping.
    fn advance(&mut self, time: Duration) -> Vec<(SocketAddr, u32)> {
        let end = self.cx.now + time;
        while let Some(due) = self.reconnect.poll_timeout().filter(|due| *due <= end) {
            self.cx.now = due.max(self.cx.now);
            while self.cx.challenges.poll_due(self.cx.now, SECOND).is_some() {}
            self.reconnect.handle_timeout(&mut self.cx, &self.members);
        }
        self.cx.now = end;
        self.cx.pings()
    }

    /// The joins that were started since the last call.
    fn joins(&mut self) -> Vec<(Rejoin, String)> {
        let actions = self.cx.actions().into_iter();
        let joins = actions.map(|action| match action {
            Action::Join(rejoin, entry) => (rejoin, entry),
            other => panic!("{other:?}"),
        });
        joins.collect()
    }

    /// Reports a join of the seed `seed.example` that resolved to these hosts, of which `joined` responded.
    fn finish_seed_join(&mut self, resolved: &[u8], joined: &[u8]) -> bool {
        let entry = JoinEntry {
            text: "seed.example".to_owned(),
            resolved: resolved.iter().copied().map(addr).collect(),
            joined: joined.iter().copied().map(addr).collect(),
            ..JoinEntry::default()
        };
        let (cx, members) = (&mut self.cx, &self.members);
        self.reconnect.handle_joined(cx, members, &entry)
    }
}

#[test]
fn only_the_first_ack_of_a_round_starts_a_join() {
    let mut fixture = Fixture::new(0, &[]);
    (50..60).for_each(|last| fixture.fail(last));
    let pings = fixture.advance(Duration::ZERO);
    assert!((ATTEMPTS_PER_ROUND..=2 * ATTEMPTS_PER_ROUND).contains(&pings.len()));
    for (_, sequence) in &pings {
        if let Some(challenge) = fixture.cx.challenges.take(*sequence) {
            Reconnect::handle_ack(&mut fixture.cx, &challenge.name, challenge.addr);
        }
    }
    assert_eq!(fixture.joins(), [(Rejoin::Member, pings[0].0.to_string())]);
}

#[test]
fn restart_resets_the_backoff() {
    let mut fixture = Fixture::new(0, &[]);
    fixture.fail(9);
    fixture.advance(600 * SECOND);
    assert!(fixture.advance(5 * SECOND).len() <= 1);
    fixture.reconnect.restart(fixture.cx.now);
    assert!(fixture.advance(5 * SECOND).len() >= 3);
}

#[test]
fn departed_members_are_also_pinged_at_vacated_addresses() {
    let mut fixture = Fixture::new(0, &[]);
    (98..100).for_each(|last| fixture.fail(last));
    let cx = &mut fixture.cx;
    fixture.reconnect.handle_alive(cx, &"n98".into(), addr(50));
    let pings = fixture.advance(600 * SECOND);
    let addrs: BTreeSet<_> = pings.into_iter().map(|(addr, _)| addr).collect();
    assert_eq!(addrs, BTreeSet::from([addr(98), addr(99)]));
}

#[test]
fn oldest_unverified_members_are_evicted() {
    let mut fixture = Fixture::new(1, &[]);
    fixture.fail(9);
    for number in 0..UNVERIFIED_MIN + 3 {
        fixture.cx.now += Duration::from_millis(1);
        let member = (format!("x{number}").as_str().into(), addr(99));
        let left = number % 2 == 1;
        let (cx, members) = (&mut fixture.cx, &fixture.members);
        fixture
            .reconnect
            .handle_departed(cx, members, member, left, Some(false));
    }
    let evicted = std::iter::from_fn(|| fixture.cx.poll_event());
    let oldest = 0..UNVERIFIED_MIN / 8;
    let oldest = oldest.map(|number| GossipEvent::Forgotten(format!("x{number}").as_str().into()));
    assert!(evicted.eq(oldest));
    assert_eq!(fixture.reconnect.target_addr("n9"), Some(addr(9)));
    fixture.reconnect.stop();
    fixture.fail(9);
    assert_eq!(fixture.reconnect.targets().count(), 0);
}

#[test]
fn reached_seed_retries_only_silent_addresses_that_it_still_resolves_to() {
    let mut fixture = Fixture::new(1, &["seed.example"]);
    fixture.finish_seed_join(&[2, 8, 9], &[2]);
    for (resolved, retried) in [([2, 7, 8], vec![8, 9]), ([2, 6, 7], vec![8])] {
        fixture.advance(60 * SECOND);
        let only = Some(retried.into_iter().map(addr).collect());
        assert_eq!(fixture.joins()[0].0, Rejoin::Seed { only });
        fixture.finish_seed_join(&resolved, &[]);
    }
    fixture.advance(600 * SECOND);
    assert_eq!(fixture.joins(), []);
}

#[test]
fn load_balancer_is_a_new_contact_only_once() {
    let mut fixture = Fixture::new(1, &["seed.example"]);
    assert!(fixture.finish_seed_join(&[99], &[99]));
    assert!(!fixture.finish_seed_join(&[99], &[99]));
}

#[test]
fn seed_that_is_this_node_does_not_count_as_a_response() {
    for (last, is_reported) in [(1, false), (2, true)] {
        let mut fixture = Fixture::new(1, &["seed.example"]);
        fixture.finish_seed_join(&[last], &[]);
        let expected = is_reported.then(|| GossipEvent::SeedAnswered("seed.example".into()));
        assert_eq!(fixture.cx.poll_event(), expected);
    }
}
