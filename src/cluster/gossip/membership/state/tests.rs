//! Tests of how alive, suspect and dead updates change the membership table.
//!
//! The local node is named `me`, its peer is `n2`, and `x` is a third party that makes accusations.

use std::time::Duration;

use proptest::prelude::*;
use proptest::sample::select;
use rand::SeedableRng;

use super::local::next_incarnation;
use super::*;
use crate::cluster::gossip::membership::record::Contact;
use crate::cluster::gossip::membership::transition::INCARNATION_DISTANCE_MAX;

const GOSSIP_PORT: u16 = 7946;

fn addr(host: u8) -> SocketAddr {
    ([10, 0, 0, host], GOSSIP_PORT).into()
}

/// An alive update that places the node `name` at 10.0.0.`host`.
fn alive(name: &str, host: u8, incarnation: u32) -> MembershipUpdate<'_> {
    MembershipUpdate {
        incarnation,
        node: name.into(),
        addr: Some(addr(host).ip()),
        port: GOSSIP_PORT,
        meta: b"",
        versions: Some(ProtocolVersions::CURRENT),
        ..MembershipUpdate::default()
    }
}

fn suspect(name: &str, incarnation: u32) -> MembershipUpdate<'_> {
    MembershipUpdate::suspect(name, incarnation, "x")
}

/// A dead update. It is a leave if `accuser` is the node itself.
fn dead<'a>(name: &'a str, accuser: &'a str, incarnation: u32) -> MembershipUpdate<'a> {
    MembershipUpdate::dead(name, incarnation, accuser)
}

impl Membership {
    /// Creates a table that contains only `me`, for tests of other components.
    pub(in crate::cluster::gossip) fn for_tests() -> Self {
        let ProtocolVersions { protocol, delegate } = ProtocolVersions::CURRENT;
        let local_info = NodeInfo::new("me".into(), addr(1), b"", protocol, delegate).into();
        Self::new(
            Instant::now(),
            local_info,
            GOSSIP_PORT,
            MemberAdmission::default(),
            UnverifiedLimits::default(),
        )
    }

    /// Creates a table that contains `me` and `count` peers: `n2` at 10.0.0.2, and so on.
    pub(in crate::cluster::gossip) fn with_peers(count: u8) -> Self {
        let mut members = Self::for_tests();
        let mut rng = StdRng::seed_from_u64(1);
        for host in 2..2 + count {
            let name = format!("n{host}");
            let update = alive(&name, host, 1);
            members.apply(Instant::now(), &mut rng, &update, UpdateTrust::ThirdParty);
        }
        members
    }
}

/// A membership table with a simulated clock.
struct Fixture {
    now: Instant,
    rng: StdRng,
    members: Membership,
}

impl Fixture {
    /// Starts with `me`, and with `n2` at incarnation 5.
    fn new() -> Self {
        let mut fixture = Self {
            now: Instant::now(),
            members: Membership::for_tests(),
            rng: StdRng::seed_from_u64(1),
        };
        assert_eq!(fixture.apply(&alive("n2", 2, 5)), JOINED_OR_REJOINED);
        fixture
    }

    fn update_n2(&mut self, modify: impl FnOnce(&mut MemberState)) {
        self.members
            .nodes
            .update(&mut self.rng, N2_ID, |record| modify(&mut record.state));
    }

    fn apply(&mut self, update: &MembershipUpdate<'_>) -> UpdateOutcome {
        self.apply_with_trust(update, UpdateTrust::ThirdParty)
    }

    fn apply_with_trust(
        &mut self,
        update: &MembershipUpdate<'_>,
        trust: UpdateTrust,
    ) -> UpdateOutcome {
        // `n2` is responsive, so that no update has to wait for its ack.
        self.update_n2(|state| state.contact = Contact::Confirmed);
        self.members.apply(self.now, &mut self.rng, update, trust)
    }

    fn state_and_incarnation(&self, name: &str) -> (NodeState, u32) {
        let node = self.members.get_by_name(name).unwrap();
        (node.node_state(), node.state.incarnation)
    }
}

const N2_ID: NodeId = 1;

/// The states that a generated update can report.
const UPDATE_KINDS: [NodeState; 4] = [
    NodeState::Alive,
    NodeState::Suspect,
    NodeState::Dead,
    NodeState::Left,
];

const STILL_ALIVE: UpdateOutcome = UpdateOutcome::Alive {
    id: N2_ID,
    is_new_or_rejoined: false,
    moved_from: None,
    unrefuted_leave: None,
};
const JOINED_OR_REJOINED: UpdateOutcome = UpdateOutcome::Alive {
    id: N2_ID,
    is_new_or_rejoined: true,
    moved_from: None,
    unrefuted_leave: None,
};

#[test]
fn updates_follow_swim_precedence() {
    use NodeState::{Alive, Dead, Left, Suspect};
    // Each case lists an earlier update, the update under test, its expected outcome, and the
    // expected state and incarnation of `n2`, which starts alive at incarnation 5.
    let cases = [
        (
            None,
            alive("n2", 2, 5),
            UpdateOutcome::Unchanged,
            (Alive, 5),
        ),
        (None, alive("n2", 2, 6), STILL_ALIVE, (Alive, 6)),
        (None, suspect("n2", 4), UpdateOutcome::Unchanged, (Alive, 5)),
        (
            None,
            suspect("n2", 5),
            UpdateOutcome::Suspected(N2_ID),
            (Suspect, 5),
        ),
        (
            None,
            dead("n2", "x", 4),
            UpdateOutcome::Unchanged,
            (Alive, 5),
        ),
        (
            None,
            dead("n2", "x", 7),
            UpdateOutcome::Departed(N2_ID),
            (Dead, 7),
        ),
        (
            None,
            dead("n2", "n2", 5),
            UpdateOutcome::Departed(N2_ID),
            (Left, 5),
        ),
        (
            Some(suspect("n2", 5)),
            alive("n2", 2, 5),
            UpdateOutcome::Unchanged,
            (Suspect, 5),
        ),
        (
            Some(suspect("n2", 5)),
            alive("n2", 2, 6),
            STILL_ALIVE,
            (Alive, 6),
        ),
        (
            Some(suspect("n2", 5)),
            suspect("n2", 5),
            UpdateOutcome::SuspicionConfirmed(N2_ID),
            (Suspect, 5),
        ),
        (
            Some(suspect("n2", 5)),
            dead("n2", "x", 5),
            UpdateOutcome::Departed(N2_ID),
            (Dead, 5),
        ),
        (
            Some(dead("n2", "x", 5)),
            alive("n2", 2, 5),
            UpdateOutcome::Unchanged,
            (Dead, 5),
        ),
        (
            Some(dead("n2", "x", 5)),
            alive("n2", 2, 6),
            JOINED_OR_REJOINED,
            (Alive, 6),
        ),
        (
            Some(dead("n2", "x", 5)),
            suspect("n2", 9),
            UpdateOutcome::Unchanged,
            (Dead, 5),
        ),
        (
            Some(dead("n2", "x", 5)),
            dead("n2", "x", 9),
            UpdateOutcome::DeclaredDeadAgain(N2_ID),
            (Dead, 9),
        ),
        (
            Some(dead("n2", "n2", 5)),
            dead("n2", "x", 9),
            UpdateOutcome::Unchanged,
            (Left, 9),
        ),
    ];
    for (earlier_update, update, expected_outcome, expected_state) in cases {
        let mut fixture = Fixture::new();
        if let Some(earlier_update) = &earlier_update {
            fixture.apply(earlier_update);
        }
        assert_eq!(
            fixture.apply(&update),
            expected_outcome,
            "{earlier_update:?}, then {update:?}"
        );
        assert_eq!(
            fixture.state_and_incarnation("n2"),
            expected_state,
            "{earlier_update:?}, then {update:?}"
        );
        let is_live = matches!(expected_state.0, Alive | Suspect);
        let live_count = if is_live { 1 } else { 0 };
        assert_eq!(fixture.members.live_peer_count(), live_count);
    }
}

#[test]
fn address_change_requires_validation() {
    let existing = addr(2);
    let conflicting = addr(9);
    let conflict = |state| UpdateOutcome::NameConflict {
        existing,
        conflicting,
        state,
    };
    let moved = UpdateOutcome::Alive {
        id: N2_ID,
        is_new_or_rejoined: true,
        moved_from: Some(existing),
        unrefuted_leave: None,
    };
    let mut fixture = Fixture::new();
    let alive_at_other_addr = |incarnation| alive("n2", 9, incarnation);
    assert_eq!(
        fixture.apply(&alive_at_other_addr(6)),
        conflict(NodeState::Alive)
    );
    fixture.apply(&dead("n2", "x", 5));
    assert_eq!(
        fixture.apply(&alive_at_other_addr(5)),
        conflict(NodeState::Dead)
    );
    assert_eq!(
        fixture.apply_with_trust(&alive_at_other_addr(6), UpdateTrust::Validated),
        moved
    );
    // An update from another address may predate the leave, whatever its incarnation.
    let mut fixture = Fixture::new();
    fixture.apply(&dead("n2", "n2", 5));
    for incarnation in [1, 6] {
        assert_eq!(
            fixture.apply(&alive_at_other_addr(incarnation)),
            UpdateOutcome::AwaitAck(conflicting)
        );
    }
    assert_eq!(
        fixture.apply_with_trust(&alive_at_other_addr(6), UpdateTrust::Validated),
        moved
    );
}

#[test]
fn local_node_refutes_until_it_leaves() {
    let mut fixture = Fixture::new();
    let with_other_meta = |incarnation| MembershipUpdate {
        meta: b"x",
        ..alive("me", 1, incarnation)
    };
    for (update, expected_outcome, incarnation) in [
        (suspect("me", 0), UpdateOutcome::Unchanged, 1),
        (alive("me", 1, 1), UpdateOutcome::Unchanged, 1),
        (suspect("me", 1), UpdateOutcome::Refuted, 2),
        (dead("me", "x", 7), UpdateOutcome::Refuted, 8),
        (with_other_meta(8), UpdateOutcome::Refuted, 9),
        (alive("me", 1, 11), UpdateOutcome::Refuted, 12),
    ] {
        assert_eq!(fixture.apply(&update), expected_outcome, "{update:?}");
        assert_eq!(
            fixture.state_and_incarnation("me"),
            (NodeState::Alive, incarnation)
        );
    }
    assert_eq!(fixture.members.leave(fixture.now, &mut fixture.rng), 12);
    assert!(fixture.members.has_left);
    for update in [suspect("me", 12), dead("me", "x", 12), alive("me", 1, 20)] {
        assert_eq!(
            fixture.apply(&update),
            UpdateOutcome::Unchanged,
            "{update:?}"
        );
        assert_eq!(fixture.state_and_incarnation("me").0, NodeState::Left);
    }
}

#[test]
fn alive_message_changes_protocol_versions() {
    let mut fixture = Fixture::new();
    let mut versions = ProtocolVersions::CURRENT;
    versions.delegate.max += 1;
    fixture.apply(&MembershipUpdate {
        versions: Some(versions),
        ..alive("n2", 2, 6)
    });
    let id = fixture.members.nodes.find("n2").unwrap();
    assert_eq!(fixture.members.nodes.get(id).unwrap().versions(), versions);
}

#[test]
fn incarnation_jump_is_accepted_only_from_node_itself() {
    let implausible_incarnation = 5 + 2 * INCARNATION_DISTANCE_MAX;
    let mut fixture = Fixture::new();
    let implausible = |authority| UpdateOutcome::Implausible { authority };
    assert_eq!(
        fixture.apply(&suspect("n2", implausible_incarnation)),
        implausible(None)
    );
    assert_eq!(
        fixture.apply(&dead("n2", "x", implausible_incarnation)),
        implausible(None)
    );
    assert_eq!(
        fixture.apply(&alive("n2", 2, implausible_incarnation)),
        implausible(Some(N2_ID))
    );
    assert_eq!(fixture.state_and_incarnation("n2"), (NodeState::Alive, 5));
    assert_eq!(
        fixture.apply_with_trust(
            &alive("n2", 2, implausible_incarnation),
            UpdateTrust::Authoritative
        ),
        STILL_ALIVE
    );
    assert_eq!(
        fixture.state_and_incarnation("n2"),
        (NodeState::Alive, implausible_incarnation)
    );
}

proptest! {
    /// For updates in any order, the number of live peers matches the table, and a repeated update
    /// changes nothing.
    #[test]
    fn updates_are_idempotent_and_keep_counts_consistent(
        updates in proptest::collection::vec(
            (select(&UPDATE_KINDS[..]), 2u8..6, any::<bool>(), 0u32..8, 0u64..9),
            1..80,
        ),
    ) {
        // Indexed by `name_index`, which is also the last octet of a peer's address.
        let names = ["", "", "n2", "n3", "n4", "me"];
        let mut fixture = Fixture::new();
        for (kind, name_index, is_moved, incarnation, elapsed_secs) in updates {
            fixture.now += Duration::from_secs(elapsed_secs);
            let name = names[usize::from(name_index)];
            let host = if name == "me" { 1 } else { name_index };
            let update = match kind {
                NodeState::Alive if is_moved => alive(name, host + 100, incarnation),
                NodeState::Alive => alive(name, host, incarnation),
                NodeState::Suspect => suspect(name, incarnation),
                NodeState::Dead => dead(name, "x", incarnation),
                NodeState::Left => dead(name, name, incarnation),
            };
            fixture.apply(&update);
            let before = fixture.members.get_by_name(name).map(|node| (node.node_state(), node.state.incarnation));
            let repeat_outcome = fixture.apply(&update);
            let is_refuted = matches!(repeat_outcome, UpdateOutcome::Refuted);
            let after = fixture.members.get_by_name(name).map(|node| (node.node_state(), node.state.incarnation));
            prop_assert!(is_refuted || before == after, "{:?}: {:?}", update, repeat_outcome);
            let local_name = &*fixture.members.name;
            let peers = fixture.members.nodes.iter().filter(|node| &*node.info.name != local_name);
            prop_assert_eq!(fixture.members.live_peer_count(), peers.filter(|node| node.is_live()).count());
        }
    }
}

/// Builds an update about `n2` from a state (alive, dead or suspect) and an incarnation.
fn update_about_n2((kind, incarnation): (NodeState, u32)) -> MembershipUpdate<'static> {
    match kind {
        NodeState::Alive => alive("n2", 2, incarnation),
        NodeState::Dead => dead("n2", "x", incarnation),
        _ => suspect("n2", incarnation),
    }
}

proptest! {
    /// Suspect updates are excluded, because a dead node ignores them at any incarnation.
    #[test]
    fn alive_and_dead_updates_commute(
        updates in proptest::collection::vec((select(&[NodeState::Alive, NodeState::Dead][..]), 5u32..11), 1..20),
        shuffle_seed in any::<u64>(),
    ) {
        use rand::seq::SliceRandom;
        let mut shuffled = updates.clone();
        shuffled.shuffle(&mut StdRng::seed_from_u64(shuffle_seed));
        let [original_state, shuffled_state] = [updates, shuffled].map(|updates| {
            let mut fixture = Fixture::new();
            for update in updates {
                fixture.apply(&update_about_n2(update));
            }
            (fixture.state_and_incarnation("n2"), fixture.members.live_peer_count())
        });
        prop_assert_eq!(original_state, shuffled_state);
    }

    /// As in memberlist, only the order of incarnations counts, not their values.
    #[test]
    fn precedence_is_independent_of_incarnation_offset(
        updates in proptest::collection::vec(
            (select(&[NodeState::Alive, NodeState::Dead, NodeState::Suspect][..]), 0u32..12),
            1..20,
        ),
        offset in prop_oneof![Just(0), Just(u32::MAX - 12), 0..u32::MAX - 12],
    ) {
        let mut baseline = Fixture::new();
        let mut shifted = Fixture::new();
        shifted.update_n2(|state| state.incarnation += offset);
        for (kind, incarnation) in updates {
            let outcome = baseline.apply(&update_about_n2((kind, incarnation)));
            prop_assert_eq!(shifted.apply(&update_about_n2((kind, offset + incarnation))), outcome);
            let (state, incarnation) = baseline.state_and_incarnation("n2");
            prop_assert_eq!(shifted.state_and_incarnation("n2"), (state, offset + incarnation));
        }
    }
}

#[test]
fn alive_update_must_be_newer_and_within_incarnation_distance() {
    let implausible = UpdateOutcome::Implausible {
        authority: Some(N2_ID),
    };
    for (known_incarnation, reported_incarnation, expected) in [
        (5, 5, UpdateOutcome::Unchanged),
        (5, 6, STILL_ALIVE),
        (5, 4, UpdateOutcome::Unchanged),
        (5, 5 + INCARNATION_DISTANCE_MAX, STILL_ALIVE),
        (5, 6 + INCARNATION_DISTANCE_MAX, implausible.clone()),
        (6 + INCARNATION_DISTANCE_MAX, 5, implausible.clone()),
        (5 + INCARNATION_DISTANCE_MAX, 5, UpdateOutcome::Unchanged),
        (0, u32::MAX, implausible.clone()),
        (u32::MAX, 0, implausible),
        (u32::MAX - 1, u32::MAX, STILL_ALIVE),
    ] {
        let mut fixture = Fixture::new();
        fixture.update_n2(|state| state.incarnation = known_incarnation);
        let outcome = fixture.apply(&alive("n2", 2, reported_incarnation));
        assert_eq!(
            outcome, expected,
            "{known_incarnation} {reported_incarnation}"
        );
    }
}

#[test]
fn incarnation_wraps_around() {
    assert_eq!(
        [1, u32::MAX - 1, u32::MAX].map(next_incarnation),
        [2, u32::MAX, 1]
    );
}
