//! Tests of the changes that claims make to the membership table.

use std::time::Duration;

use proptest::prelude::*;
use rand::SeedableRng;

use super::*;

fn addr(last: u8) -> SocketAddr {
    ([10, 0, 0, last], 7946).into()
}

fn alive(name: &str, last: u8, incarnation: u32) -> Claim<'_> {
    Claim {
        incarnation,
        node: name.into(),
        addr: Some(addr(last).ip()),
        port: 7946,
        meta: b"",
        versions: Some(Versions::CURRENT),
        ..Claim::default()
    }
}

fn suspect(name: &str, incarnation: u32) -> Claim<'_> {
    Claim::suspect(name, incarnation, "x")
}

fn dead<'a>(name: &'a str, from: &'a str, incarnation: u32) -> Claim<'a> {
    Claim::dead(name, incarnation, from)
}

impl Members {
    /// Creates a table that contains only `me`, for tests of other components.
    pub(in crate::gossip) fn for_tests() -> Self {
        let Versions { protocol, delegate } = Versions::CURRENT;
        let me = NodeInfo::new("me".into(), addr(1), b"", protocol, delegate).into();
        Self::new(
            me,
            7946,
            Admission::default(),
            None,
            UnverifiedLimits::default(),
        )
    }

    /// Creates a table that contains `me` and `count` peers: `n2` at 10.0.0.2, and so on.
    pub(in crate::gossip) fn among(count: u8) -> Self {
        let (mut members, mut rng) = (Self::for_tests(), StdRng::seed_from_u64(1));
        for last in 2..2 + count {
            let name = format!("n{last}");
            let claim = alive(&name, last, 1);
            members.apply(Instant::now(), &mut rng, &claim, Trust::Hearsay);
        }
        members
    }
}

/// A membership table with a simulated clock.
struct Scene {
    now: Instant,
    rng: StdRng,
    members: Members,
}

impl Scene {
    /// Starts with `me`, and with `n2` at incarnation 5.
    fn new() -> Self {
        let mut scene = Self {
            now: Instant::now(),
            members: Members::for_tests(),
            rng: StdRng::seed_from_u64(1),
        };
        assert_eq!(scene.apply(&alive("n2", 2, 5)), RETURNS);
        scene
    }

    fn apply(&mut self, claim: &Claim<'_>) -> Change {
        self.apply_trusting(claim, Trust::Hearsay)
    }

    fn apply_trusting(&mut self, claim: &Claim<'_>, trust: Trust) -> Change {
        self.members.apply(self.now, &mut self.rng, claim, trust)
    }

    fn state(&self, name: &str) -> (NodeState, u32) {
        let node = self.members.named(name).unwrap();
        (node.state, node.incarnation)
    }
}

const N2: NodeId = 1;

const LIVES: Change = Change::Lives {
    id: N2,
    returned: false,
    updated: false,
    moved_from: None,
};
const RETURNS: Change = Change::Lives {
    id: N2,
    returned: true,
    updated: false,
    moved_from: None,
};

#[test]
fn claims_follow_swim_precedence() {
    use NodeState::{Alive, Dead, Left, Suspect};
    let gone = |left| Change::Gone { id: N2, left };
    // Each case lists an earlier claim, the claim under test, the resulting change, and the resulting state.
    let cases = [
        (None, alive("n2", 2, 5), Change::Nothing, (Alive, 5)),
        (None, alive("n2", 2, 6), LIVES, (Alive, 6)),
        (None, suspect("n2", 4), Change::Nothing, (Alive, 5)),
        (None, suspect("n2", 5), Change::Suspected(N2), (Suspect, 5)),
        (None, dead("n2", "x", 4), Change::Nothing, (Alive, 5)),
        (None, dead("n2", "x", 7), gone(false), (Dead, 7)),
        (None, dead("n2", "n2", 5), gone(true), (Left, 5)),
        (
            Some(suspect("n2", 5)),
            alive("n2", 2, 5),
            Change::Nothing,
            (Suspect, 5),
        ),
        (Some(suspect("n2", 5)), alive("n2", 2, 6), LIVES, (Alive, 6)),
        (
            Some(suspect("n2", 5)),
            suspect("n2", 5),
            Change::SuspectedAgain(N2),
            (Suspect, 5),
        ),
        (
            Some(suspect("n2", 5)),
            dead("n2", "x", 5),
            gone(false),
            (Dead, 5),
        ),
        (
            Some(dead("n2", "x", 5)),
            alive("n2", 2, 5),
            Change::Nothing,
            (Dead, 5),
        ),
        (
            Some(dead("n2", "x", 5)),
            alive("n2", 2, 6),
            RETURNS,
            (Alive, 6),
        ),
        (
            Some(dead("n2", "x", 5)),
            suspect("n2", 9),
            Change::Nothing,
            (Dead, 5),
        ),
        (
            Some(dead("n2", "x", 5)),
            dead("n2", "x", 9),
            Change::AccusedAgain(N2),
            (Dead, 9),
        ),
        (
            Some(dead("n2", "n2", 5)),
            dead("n2", "x", 9),
            Change::Nothing,
            (Left, 9),
        ),
    ];
    for (before, claim, change, state) in cases {
        let mut scene = Scene::new();
        before.iter().for_each(|claim| _ = scene.apply(claim));
        assert_eq!(scene.apply(&claim), change, "{before:?}, then {claim:?}");
        assert_eq!(scene.state("n2"), state, "{before:?}, then {claim:?}");
        let active = usize::from(matches!(state.0, Alive | Suspect));
        assert_eq!(scene.members.peers_active, active);
    }
}

#[test]
fn address_change_requires_leave_or_validation() {
    let (existing, other) = (addr(2), addr(9));
    let conflict = |state| Change::Conflict {
        existing,
        other,
        state,
    };
    let moves = Change::Lives {
        id: N2,
        returned: true,
        updated: false,
        moved_from: Some(existing),
    };
    let mut scene = Scene::new();
    let elsewhere = |incarnation| alive("n2", 9, incarnation);
    assert_eq!(scene.apply(&elsewhere(6)), conflict(NodeState::Alive));
    scene.apply(&dead("n2", "x", 5));
    assert_eq!(scene.apply(&elsewhere(5)), conflict(NodeState::Dead));
    assert_eq!(scene.apply_trusting(&elsewhere(6), Trust::Checked), moves);
    // A node that has left can move without validation, at any incarnation.
    let mut scene = Scene::new();
    scene.apply(&dead("n2", "n2", 5));
    assert_eq!(scene.apply(&elsewhere(1)), moves);
}

#[test]
fn local_node_refutes_until_it_leaves() {
    let mut scene = Scene::new();
    let other_meta = |incarnation| Claim {
        meta: b"x",
        ..alive("me", 1, incarnation)
    };
    for (claim, change, incarnation) in [
        (suspect("me", 0), Change::Nothing, 1),
        (alive("me", 1, 1), Change::Nothing, 1),
        (suspect("me", 1), Change::Refuted, 2),
        (dead("me", "x", 7), Change::Refuted, 8),
        (other_meta(8), Change::Refuted, 9),
        (alive("me", 1, 11), Change::Refuted, 12),
    ] {
        assert_eq!(scene.apply(&claim), change, "{claim:?}");
        assert_eq!(scene.state("me"), (NodeState::Alive, incarnation));
    }
    assert_eq!(scene.members.leave(scene.now), 12);
    assert!(scene.members.left);
    for claim in [suspect("me", 12), dead("me", "x", 12), alive("me", 1, 20)] {
        assert_eq!(scene.apply(&claim), Change::Nothing, "{claim:?}");
        assert_eq!(scene.state("me").0, NodeState::Left);
    }
}

#[test]
fn alive_claim_updates_protocol_versions() {
    let mut scene = Scene::new();
    let mut versions = Versions::CURRENT;
    versions.delegate.max += 1;
    scene.apply(&Claim {
        versions: Some(versions),
        ..alive("n2", 2, 6)
    });
    let id = scene.members.nodes.find("n2").unwrap();
    assert_eq!(scene.members.nodes.get(id).unwrap().versions(), versions);
}

#[test]
fn incarnation_jump_is_accepted_only_from_node_itself() {
    let far = 5 + 2 * REACH;
    let mut scene = Scene::new();
    let implausible = |ask| Change::Disbelieved { ask };
    assert_eq!(scene.apply(&suspect("n2", far)), implausible(None));
    assert_eq!(scene.apply(&dead("n2", "x", far)), implausible(None));
    assert_eq!(scene.apply(&alive("n2", 2, far)), implausible(Some(N2)));
    assert_eq!(scene.state("n2"), (NodeState::Alive, 5));
    assert_eq!(
        scene.apply_trusting(&alive("n2", 2, far), Trust::Own),
        LIVES
    );
    assert_eq!(scene.state("n2"), (NodeState::Alive, far));
}

proptest! {
    /// For claims in any order, the number of active peers matches the table, and a repeated claim changes nothing.
    #[test]
    fn claims_are_idempotent_and_keep_counts_consistent(
        claims in proptest::collection::vec((0u8..4, 2u8..6, 0u8..2, 0u32..8, 0u64..9), 1..80),
    ) {
        let names = ["", "", "n2", "n3", "n4", "me"];
        let mut scene = Scene::new();
        for (kind, node, elsewhere, incarnation, seconds) in claims {
            scene.now += Duration::from_secs(seconds);
            let name = names[usize::from(node)];
            let last = if name == "me" { 1 } else { node };
            let claim = match kind {
                0 => alive(name, last + 100 * elsewhere, incarnation),
                1 => suspect(name, incarnation),
                2 => dead(name, "x", incarnation),
                _ => dead(name, name, incarnation),
            };
            scene.apply(&claim);
            let before = scene.members.named(name).map(|node| (node.state, node.incarnation));
            let again = scene.apply(&claim);
            let refutes = matches!(again, Change::Refuted);
            let after = scene.members.named(name).map(|node| (node.state, node.incarnation));
            prop_assert!(refutes || before == after, "{:?}: {:?}", claim, again);
            let me = &*scene.members.name;
            let others = scene.members.nodes.iter().filter(|node| &*node.info.name != me);
            prop_assert_eq!(scene.members.peers_active, others.filter(|node| !node.is_gone()).count());
        }
    }
}

/// Builds a claim about `n2` from a kind (alive, dead or suspect) and an incarnation.
fn about_n2((kind, incarnation): (u8, u32)) -> Claim<'static> {
    match kind {
        0 => alive("n2", 2, incarnation),
        1 => dead("n2", "x", incarnation),
        _ => suspect("n2", incarnation),
    }
}

proptest! {
    /// Suspect claims are excluded, because a dead node ignores them at any incarnation.
    #[test]
    fn alive_and_dead_claims_commute(
        claims in proptest::collection::vec((0u8..2, 5u32..11), 1..20),
        seed in any::<u64>(),
    ) {
        use rand::seq::SliceRandom;
        let mut other_order = claims.clone();
        other_order.shuffle(&mut StdRng::seed_from_u64(seed));
        let [one, other] = [claims, other_order].map(|claims| {
            let mut scene = Scene::new();
            claims.into_iter().for_each(|claim| _ = scene.apply(&about_n2(claim)));
            (scene.state("n2"), scene.members.peers_active)
        });
        prop_assert_eq!(one, other);
    }

    /// As in memberlist, only the order of incarnations counts, not their values.
    #[test]
    fn precedence_is_independent_of_incarnation_offset(
        claims in proptest::collection::vec((0u8..3, 0u32..12), 1..20),
        base in prop_oneof![Just(0), Just(u32::MAX - 12), 0..u32::MAX - 12],
    ) {
        let (mut low, mut high) = (Scene::new(), Scene::new());
        let n2 = high.members.nodes.get_mut(N2).unwrap();
        n2.incarnation += base;
        for (kind, incarnation) in claims {
            let change = low.apply(&about_n2((kind, incarnation)));
            prop_assert_eq!(high.apply(&about_n2((kind, base + incarnation))), change);
            let (state, incarnation) = low.state("n2");
            prop_assert_eq!(high.state("n2"), (state, base + incarnation));
        }
    }
}

#[test]
fn claim_beyond_reach_is_rejected() {
    let implausible = Change::Disbelieved { ask: Some(N2) };
    for (known, claimed, expected) in [
        (5, 5, Change::Nothing),
        (5, 6, LIVES),
        (5, 4, Change::Nothing),
        (5, 5 + REACH, LIVES),
        (5, 6 + REACH, implausible.clone()),
        (6 + REACH, 5, implausible.clone()),
        (5 + REACH, 5, Change::Nothing),
        (0, u32::MAX, implausible.clone()),
        (u32::MAX, 0, implausible),
        (u32::MAX - 1, u32::MAX, LIVES),
    ] {
        let mut scene = Scene::new();
        scene.members.nodes.get_mut(N2).unwrap().incarnation = known;
        let change = scene.apply(&alive("n2", 2, claimed));
        assert_eq!(change, expected, "{known} {claimed}");
    }
}

#[test]
fn incarnation_wraps_around() {
    assert_eq!(
        [1, u32::MAX - 1, u32::MAX].map(next_incarnation),
        [2, u32::MAX, 1]
    );
}
