//! Tests of name conflicts and votes.

use std::collections::BTreeSet;

use super::*;
use crate::gossip::codec::message::{Ack, Ping};

/// Another node uses this node's name. Returns the query of the vote, if there is one.
fn contested(scene: &mut Scene) -> Option<QueryId> {
    scene.meet("me", 66);
    asked(scene).first().copied()
}

/// A vote for this address.
fn vote(last: u8) -> Vec<u8> {
    let member = Member::alive("me", addr(last).ip(), 7946);
    let mut payload = Vec::new();
    ConflictResponse::encode(Some(&member), &mut payload);
    payload
}

/// Advances the clock by ten seconds while the rival acks its pings.
fn answer_as_rival(scene: &mut Scene) {
    for _ in 0..100 {
        scene.wait(Duration::from_millis(100));
        for seq in pings(scene, addr(66)) {
            scene.handle_gossip(&Message::Ack(Ack::new(seq, &[])));
        }
    }
}

fn is_told_to_go(scene: &mut Scene) -> bool {
    let gone = |output: &Output| matches!(output, Output::Evicted { .. });
    scene.outputs().iter().any(gone)
}

fn evicted(scene: &mut Scene) -> bool {
    answer_as_rival(scene);
    is_told_to_go(scene)
}

#[test]
fn name_conflict_evicts_minority() {
    for (known_as, goes) in [(1, false), (66, true)] {
        let mut scene = Scene::new();
        for last in [2, 3] {
            scene.meet(&format!("n{last}"), last);
            scene.verify(&format!("n{last}"));
        }
        scene.outputs();
        let query = contested(&mut scene).expect("the cluster is asked");
        for last in [2, 3] {
            let name = format!("n{last}");
            scene.handle_from(addr(last), answer(&name, query, &vote(known_as), 0));
        }
        // There is only one vote at a time.
        scene.meet("me", 66);
        assert!(asked(&mut scene).iter().all(|other| *other == query));
        assert_eq!(evicted(&mut scene), goes);
    }
}

#[test]
fn unresponsive_winner_causes_no_eviction() {
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    scene.verify("n2");
    let first = contested(&mut scene).expect("the cluster is asked");
    scene.handle_from(addr(2), answer("n2", first, &vote(66), 0));
    // The winner's acks may have been lost, so another vote follows.
    let second = (0..100).find_map(|_| {
        scene.wait(Duration::from_millis(100));
        asked(&mut scene).into_iter().find(|query| *query != first)
    });
    let second = second.expect("another vote");
    assert!(!is_told_to_go(&mut scene));
    scene.handle_from(addr(2), answer("n2", second, &vote(66), 0));
    assert!(evicted(&mut scene));
}

#[test]
fn the_winner_is_at_the_address_with_most_votes() {
    for (most, last, goes) in [(66, 77, true), (77, 66, false)] {
        let mut scene = Scene::new();
        for voter in 2..=4 {
            scene.meet(&format!("n{voter}"), voter);
            scene.verify(&format!("n{voter}"));
        }
        let query = contested(&mut scene).expect("the cluster is asked");
        for (voter, known_as) in [(2, most), (3, most), (4, last)] {
            let name = format!("n{voter}");
            scene.handle_from(addr(voter), answer(&name, query, &vote(known_as), 0));
        }
        assert_eq!(evicted(&mut scene), goes);
    }
}

/// The node is bound to a wildcard address, and previously advertised another of the host's addresses.
#[test]
fn own_former_address_is_not_a_rival() {
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    scene.verify("n2");
    let query = contested(&mut scene).expect("the cluster is asked");
    scene.handle_from(addr(2), answer("n2", query, &vote(66), 0));
    let seq = (0..100).find_map(|_| {
        scene.wait(Duration::from_millis(100));
        pings(&mut scene, addr(66)).pop()
    });
    scene.handle_gossip(&Message::Ping(Ping {
        seq: seq.expect("the winner is asked"),
        node: "me".into(),
        source_node: "me".into(),
        ..Ping::default()
    }));
    assert!(!evicted(&mut scene));
}

/// The seeds that have answered since the last call.
fn found(scene: &mut Scene) -> Vec<String> {
    let outputs = scene.outputs().into_iter();
    let found = outputs.filter_map(|output| match output {
        Output::SeedAnswered { seed } => Some(seed.to_string()),
        _ => None,
    });
    found.collect()
}

#[test]
fn a_node_has_found_its_cluster_once_its_name_is_undisputed() {
    for (known_as, owns_name) in [(1, true), (66, false)] {
        let mut scene = Scene::alone(|config| {
            let file = b"alive: n2 10.0.0.2:7946\n";
            config.snapshot = Some(Snapshot::new(Instant::now(), file, AfterLeave::StayAway));
        });
        assert!(!scene.serf.has_found_cluster());
        // The conflict is detected before any voter is known.
        assert_eq!(contested(&mut scene), None);
        for last in [2, 3] {
            scene.meet(&format!("n{last}"), last);
            scene.verify(&format!("n{last}"));
        }
        assert_eq!(found(&mut scene), [""; 0], "no state is merged yet");
        scene.compare(false, &PushPullMessage::default());
        assert_eq!(found(&mut scene), [""; 0]);
        let query = asked(&mut scene)[0];
        for last in [2, 3] {
            let name = format!("n{last}");
            scene.handle_from(addr(last), answer(&name, query, &vote(known_as), 0));
        }
        answer_as_rival(&mut scene);
        assert_eq!(scene.serf.has_found_cluster(), owns_name);
        assert_eq!(found(&mut scene).len(), usize::from(owns_name));
    }
}

#[test]
fn node_without_seeds_has_found_its_cluster() {
    let mut scene = Scene::new();
    assert!(scene.serf.has_found_cluster());
    scene.meet("n2", 2);
    scene.compare(false, &PushPullMessage::default());
    assert_eq!(found(&mut scene), [""; 0]);
}

#[test]
fn minority_of_voters_causes_no_eviction() {
    let mut scene = Scene::new();
    for last in 2..=6 {
        scene.meet(&format!("n{last}"), last);
        scene.verify(&format!("n{last}"));
    }
    let query = contested(&mut scene).unwrap();
    for last in 2..=3 {
        let name = format!("n{last}");
        scene.handle_from(addr(last), answer(&name, query, &vote(66), 0));
    }
    assert!(!evicted(&mut scene));
}

#[test]
fn inconclusive_vote_is_repeated() {
    let mut scene = Scene::new();
    for last in [2, 3] {
        scene.meet(&format!("n{last}"), last);
    }
    let mut votes = BTreeSet::new();
    votes.insert(contested(&mut scene).expect("the cluster is asked"));
    for _ in 0..600 {
        scene.wait(Duration::from_millis(100));
        votes.extend(asked(&mut scene));
        if votes.len() == 2 {
            // By now all nodes have answered a ping.
            for last in [2, 3] {
                let (name, query) = (format!("n{last}"), *votes.last().expect("a vote"));
                scene.verify(&name);
                scene.handle_from(addr(last), answer(&name, query, &vote(66), 0));
            }
            assert!(evicted(&mut scene));
            return;
        }
    }
    panic!("{votes:?}");
}

/// Without voters, the node challenges the rival directly.
#[test]
fn lone_node_is_evicted_if_rival_acks() {
    for answers in [false, true] {
        let mut scene = Scene::new();
        assert_eq!(contested(&mut scene), None);
        // The lower address waits longer.
        scene.wait(Duration::from_secs(2));
        assert_eq!(pings(&mut scene, addr(66)), [0; 0]);
        scene.wait(Duration::from_secs(1));
        let asked = pings(&mut scene, addr(66));
        assert_eq!(asked.len(), 1);
        if answers {
            let (seq, payload) = (asked[0], &[][..]);
            scene.handle_gossip(&Message::Ack(Ack::new(seq, payload)));
        }
        scene.wait(Duration::from_secs(10));
        assert_eq!(is_told_to_go(&mut scene), answers);
    }
}

#[test]
fn only_live_verified_members_vote_once() {
    let mut scene = Scene::new();
    for last in [2, 3, 4, 5, 6] {
        scene.meet(&format!("n{last}"), last);
    }
    for name in ["n2", "n3", "n4", "n5"] {
        scene.verify(name);
    }
    scene.fail("n5");
    let query = contested(&mut scene).expect("the cluster is asked");
    // Invalid votes: spoofed names, a member's name from another address, a failed member, an unverified member, the local name,
    // and duplicates.
    for number in 0..100 {
        let name = format!("x{number}");
        scene.handle_from(addr(66), answer(&name, query, &vote(66), 0));
    }
    scene.handle_from(addr(66), answer("n2", query, &vote(66), 0));
    scene.handle_from(addr(66), answer("me", query, &vote(66), 0));
    scene.handle_from(addr(1), answer("me", query, &vote(66), 0));
    scene.handle_from(addr(5), answer("n5", query, &vote(66), 0));
    scene.handle_from(addr(6), answer("n6", query, &vote(66), 0));
    scene.handle_from(addr(2), answer("n2", query, &vote(1), 0));
    for _ in 0..5 {
        scene.handle_from(addr(3), answer("n3", query, &vote(66), 0));
    }
    scene.handle_from(addr(4), answer("n4", query, &vote(1), 0));
    assert!(!evicted(&mut scene));
    assert_eq!(figure(&scene, "responses_ignored"), 105);
}

#[test]
fn vote_waits_until_candidate_is_verified() {
    let mut scene = Scene::new();
    scene.meet("n3", 3);
    scene.hear_query(&query("_serf_conflict", b"n3", 0));
    let votes = |scene: &mut Scene| {
        let sent = scene.sent();
        let votes = sent.iter().map(|(_, message)| message);
        votes
            .filter_map(|message| QueryResponseMessage::decode(message).ok())
            .count()
    };
    assert_eq!(votes(&mut scene), 0);
    scene.verify("n3");
    assert_eq!(votes(&mut scene), 1);
}

#[test]
fn conflict_query_is_answered_only_for_verified_peer() {
    let mut scene = Scene::new();
    scene.meet("n3", 3);
    scene.sent();
    let mut ask = |id, name: &str, answered: bool| {
        if answered {
            scene.verify(name);
        }
        scene.hear_query(&QueryMessage {
            id,
            ..query("_serf_conflict", name.as_bytes(), 0)
        });
        let sent = scene.sent();
        let response = sent
            .iter()
            .find_map(|(_, message)| QueryResponseMessage::decode(message).ok());
        response.map(|response| ConflictResponse::decode(response.payload).unwrap().addr)
    };
    // An unverified address may be wrong.
    assert_eq!(ask(1, "nobody", false), None);
    assert_eq!(ask(2, "n3", false), None);
    assert_eq!(ask(4, "n3", true), Some(Some(addr(3))));
    scene.hear_query(&QueryMessage {
        id: 3,
        ..query("_serf_conflict", b"me", 0)
    });
    assert_eq!(scene.sent(), []);
}
