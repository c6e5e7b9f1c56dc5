//! Tests of unverified nodes, which have never acked a ping and may be spoofed. They must take
//! bounded memory, and only for a limited time.

use super::*;
use crate::cluster::gossip::codec::message::Ack;

/// The number of spoofed members that regular probes are expected to remove without a *sweep*,
/// which pings the unverified members in bulk.
const PROBEABLE_MEMBERS_MAX: usize = 512;
const MIB: usize = 1 << 20;
/// A limit on the number of unverified nodes that no test reaches.
const AMPLE_COUNT: usize = 16_384;
/// A limit on the memory of unverified nodes that no test reaches.
const AMPLE_BYTES: usize = 1024 * MIB;

/// Creates a node with one peer that keeps at most `count_max` unverified nodes, in at most
/// `bytes_max` of memory.
fn fixture_with_limits(count_max: usize, bytes_max: usize) -> Fixture {
    let limits = UnverifiedLimits {
        count_max,
        bytes_max,
    };
    Fixture::with_config(|config| config.unverified_limits = limits).add_peers(1)
}

/// The address of the spoofed member with this index.
fn spoofed_addr(index: u32) -> SocketAddr {
    let [_, _, high, low] = index.to_be_bytes();
    SocketAddr::from(([10, 77, high, low], GOSSIP_PORT))
}

/// Receives an alive message for a spoofed member with each of these indices.
fn receive_spoofed_members(
    fixture: &mut Fixture,
    indices: Range<u32>,
    name_for_index: impl Fn(u32) -> String,
) {
    for index in indices {
        let name = name_for_index(index);
        let alive = MembershipUpdate {
            addr: Some(spoofed_addr(index).ip()),
            ..alive(&name, 9, 1)
        };
        fixture.receive(&GossipMessage::Update(alive));
    }
}

fn short_name(index: u32) -> String {
    format!("x{index}")
}

/// Advances the clock while the nodes at matching addresses ack their pings.
fn advance_with_acks(
    fixture: &mut Fixture,
    duration: Duration,
    is_responsive: impl Fn(SocketAddr) -> bool,
) {
    let target_time = fixture.now + duration;
    while fixture.now < target_time {
        fixture.advance(Duration::from_millis(100));
        for (to, message) in fixture.drain_messages() {
            if let Ok(GossipMessage::Ping(ping)) = GossipMessage::decode(&message)
                && is_responsive(to)
            {
                fixture.receive(&GossipMessage::Ack(Ack::new(ping.seq, b"")));
            }
        }
    }
}

fn drain_evicted_names(fixture: &mut Fixture) -> Vec<String> {
    let as_evicted_name = |event| match event {
        GossipEvent::Member(MemberChange {
            kind: MemberEventKind::Reap,
            member,
            ..
        }) => Some(member.info.name.to_string()),
        _ => None,
    };
    fixture
        .drain_events()
        .into_iter()
        .filter_map(as_evicted_name)
        .collect()
}

#[test]
fn unverified_limit_evicts_only_unverified_nodes() {
    let mut fixture = fixture_with_limits(100, AMPLE_BYTES);
    advance_with_acks(&mut fixture, Duration::from_secs(3), |to| to == addr(2));
    assert!(
        fixture.gossip.members().is_verified("n2")
            && fixture.gossip.members().unverified_count() == 0
    );
    receive_spoofed_members(&mut fixture, 0..1000, short_name);
    // The local node and `n2` are live in addition to the 100 spoofed members.
    assert_eq!(
        (
            fixture.gossip.members().unverified_count(),
            fixture.gossip.members().live_count()
        ),
        (100, 102)
    );
    let evicted_names = drain_evicted_names(&mut fixture);
    assert_eq!(evicted_names.len(), 900);
    assert_eq!(fixture.gossip.stats().unverified_evicted, 900);
    // Nodes that are declared dead are still unverified.
    for index in 900..1000 {
        let name = short_name(index);
        fixture.receive(&dead(&name, "n2", 1));
    }
    receive_spoofed_members(&mut fixture, 1000..1050, short_name);
    assert_eq!(fixture.gossip.members().unverified_count(), 100);
    assert!(fixture.gossip.members().is_verified("n2"));
    assert_eq!(fixture.gossip.gauges().nodes, 102);
}

#[test]
fn unverified_nodes_are_bounded_in_bytes() {
    let mut fixture = fixture_with_limits(100_000, MIB);
    receive_spoofed_members(&mut fixture, 0..2000, |index| format!("{index:01000}"));
    // Each node has a name of 1,000 bytes and some overhead.
    let unverified_count = fixture.gossip.members().unverified_count();
    assert!(
        unverified_count > 500 && unverified_count < 1050,
        "{unverified_count}"
    );
    assert!(fixture.nodes().totals().unverified_bytes <= MIB);
}

#[test]
#[ignore = "slow"]
fn spoofed_members_are_removed_within_minutes() {
    let mut fixture = fixture_with_limits(AMPLE_COUNT, AMPLE_BYTES);
    advance_with_acks(&mut fixture, Duration::from_secs(3), |to| to == addr(2));
    receive_spoofed_members(&mut fixture, 0..2000, short_name);
    let elapsed_secs = advance_until_cleaned_up(&mut fixture, |to| to == addr(2));
    assert!(elapsed_secs < 300, "{elapsed_secs} s");
    assert!(fixture.gossip.members().is_verified("n2"));
    assert_resources_bounded(&fixture);
}

#[test]
fn lone_node_removes_spoofed_members() {
    let mut fixture = Fixture::new();
    receive_spoofed_members(&mut fixture, 0..2000, short_name);
    let elapsed_secs = advance_until_cleaned_up(&mut fixture, |_| false);
    assert!(elapsed_secs < 300, "{elapsed_secs} s");
    assert_resources_bounded(&fixture);
}

/// Advances the clock until at most twice [`PROBEABLE_MEMBERS_MAX`] nodes are unverified, for up to
/// ten minutes. Reaps members, as the Serf layer would. Returns the elapsed seconds.
fn advance_until_cleaned_up(
    fixture: &mut Fixture,
    is_responsive: impl Fn(SocketAddr) -> bool,
) -> u64 {
    let mut elapsed_secs = 0;
    while fixture.gossip.members().unverified_count() > 2 * PROBEABLE_MEMBERS_MAX
        && elapsed_secs < 600
    {
        advance_with_acks(fixture, Duration::from_secs(5), &is_responsive);
        while fixture
            .gossip
            .reap(fixture.now, RejoinStage::Upheld, |_| Duration::MAX)
            == ReapOutcome::BatchFull
        {}
        fixture.drain_events();
        elapsed_secs += 5;
    }
    elapsed_secs
}

fn assert_resources_bounded(fixture: &Fixture) {
    let gauges = fixture.gossip.gauges();
    assert!(gauges.nodes < 2 * PROBEABLE_MEMBERS_MAX + 10, "{gauges:?}");
    assert!(gauges.timers < 2 * PROBEABLE_MEMBERS_MAX, "{gauges:?}");
}

/// Unverified members are swept only after one of them fails. Otherwise, in a join storm, hundreds
/// of nodes would each ping hundreds of members.
#[test]
fn responsive_unverified_nodes_trigger_no_sweep() {
    let mut fixture = fixture_with_limits(AMPLE_COUNT, AMPLE_BYTES);
    receive_spoofed_members(&mut fixture, 0..2000, short_name);
    fixture.drain_messages();
    let probes_before = fixture.gossip.stats().probes;
    advance_with_acks(&mut fixture, Duration::from_secs(30), |_| true);
    // Only the regular probes run, at one per second.
    assert!(fixture.gossip.stats().probes - probes_before <= 31);
    assert_eq!(fixture.gossip.stats().suspect, 0);
    assert_eq!(
        (
            fixture.gossip.members().live_count(),
            drain_evicted_names(&mut fixture)
        ),
        (2002, vec![])
    );
}

#[test]
fn unsolicited_ack_verifies_no_node() {
    let mut fixture = fixture_with_limits(AMPLE_COUNT, AMPLE_BYTES);
    receive_spoofed_members(&mut fixture, 0..2000, short_name);
    for seq in 0..5000 {
        fixture.receive(&GossipMessage::Ack(Ack::new(seq, &[])));
    }
    fixture.advance(Duration::from_millis(100));
    assert!(fixture.gossip.members().unverified_count() >= 2000);
}

#[test]
fn spoofed_members_do_not_dilute_gossip() {
    for spoofed_count in [60, 4000] {
        let mut fixture = Fixture::with_unprobed_peers(3);
        let verified_names = ["n2", "n3", "n4"];
        for name in verified_names {
            fixture.gossip.mark_verified(name);
        }
        for index in 0..spoofed_count {
            let name = format!("spoofed{index}");
            fixture.receive(&GossipMessage::Update(alive(&name, 77, 1)));
        }
        fixture.drain_messages();
        fixture.drain_events();
        fixture.broadcast(BroadcastKind::Events, b"event");
        fixture.advance(Duration::from_secs(2));
        let sent_messages = fixture.drain_messages();
        for (name, host) in verified_names.into_iter().zip(2..) {
            let event = GossipMessage::User(b"event").to_bytes();
            let deliveries = sent_messages
                .iter()
                .filter(|(to, message)| *to == addr(host) && *message == event);
            assert!(deliveries.count() >= 2, "{name} among {spoofed_count}");
        }
    }
}

#[test]
fn departed_members_do_not_starve_gossip() {
    for is_peer_verified in [true, false] {
        for are_departed_verified in [true, false] {
            let mut fixture = Fixture::with_unprobed_peers(5);
            if is_peer_verified {
                fixture.gossip.mark_verified("n2");
            }
            for name in ["n3", "n4", "n5", "n6"] {
                if are_departed_verified {
                    fixture.gossip.mark_verified(name);
                }
                fixture.receive(&dead(name, name, 1));
            }

            fixture.broadcast(BroadcastKind::Events, b"event");
            fixture.advance(Duration::from_secs(2));
            let dissemination = fixture.gossip.dissemination();
            assert_eq!(
                dissemination.queued_count(BroadcastKind::Events),
                0,
                "peer verified: {is_peer_verified}, departed verified: {are_departed_verified}"
            );
        }
    }
}

#[test]
fn unverified_member_rejoins_only_after_ack() {
    let mut fixture = Fixture::with_unprobed_peers(2);
    fixture.receive(&dead("n2", "n3", 1));
    fixture.drain_events();
    for incarnation in [2, 3] {
        fixture.receive(&GossipMessage::Update(alive("n2", 2, incarnation)));
        fixture.advance(Duration::from_secs(3));
        assert_eq!(fixture.drain_events(), []);
    }
    fixture.receive(&GossipMessage::Update(alive("n2", 2, 4)));
    advance_with_acks(&mut fixture, Duration::from_secs(1), |to| to == addr(2));
    assert!(matches!(
        fixture.drain_events()[..],
        [GossipEvent::Member(MemberChange {
            kind: MemberEventKind::Join,
            ..
        })]
    ));
    assert!(fixture.gossip.members().is_verified("n2"));
}

#[test]
fn push_pull_verifies_only_node_that_responded() {
    use super::stream_helpers::alive_node;
    let mut fixture = Fixture::with_unprobed_peers(0);
    let nodes = ["n9", "x1", "x2"].map(|name| alive_node(name, 9));
    challenges::join_with_remote_state(&mut fixture, &nodes);
    assert_eq!(
        ["n9", "x1", "x2"].map(|name| fixture.gossip.members().is_verified(name)),
        [true, false, false]
    );
}
