//! Tests of unverified nodes: spoofed members take bounded memory, for a limited time.

use super::*;
use crate::gossip::codec::message::Ack;

/// A number of spoofed members that regular probes can handle.
const FEW: usize = 512;

fn limited(count: usize, bytes: usize) -> Scene {
    let limits = UnverifiedLimits { count, bytes };
    Scene::configured(|config| config.unverified = limits).with_others(1)
}

/// The address of a node.
fn place(number: u32) -> SocketAddr {
    let [_, _, a, b] = number.to_be_bytes();
    SocketAddr::from(([10, 77, a, b], 7946))
}

fn invent(scene: &mut Scene, numbers: std::ops::Range<u32>, name: impl Fn(u32) -> String) {
    for number in numbers {
        let name = name(number);
        let alive = Claim {
            addr: Some(place(number).ip()),
            ..alive(&name, 9, 1)
        };
        scene.hear(&Message::Claim(alive));
    }
}

fn short(number: u32) -> String {
    format!("x{number}")
}

/// Advances the clock while the nodes at matching addresses ack their pings.
fn live(scene: &mut Scene, time: Duration, answers: impl Fn(SocketAddr) -> bool) {
    let end = scene.now + time;
    while scene.now < end {
        scene.wait(Duration::from_millis(100));
        for (to, message) in scene.packets() {
            if let Ok(Message::Ping(ping)) = Message::decode(&message)
                && answers(to)
            {
                let (seq, payload) = (ping.seq, &[][..]);
                scene.hear(&Message::Ack(Ack::new(seq, payload)));
            }
        }
    }
}

fn names_forgotten(scene: &mut Scene) -> Vec<String> {
    let forgotten = |event| match event {
        GossipEvent::Forgotten(name) => Some(name.to_string()),
        _ => None,
    };
    scene.events().into_iter().filter_map(forgotten).collect()
}

#[test]
fn unverified_limit_evicts_only_unverified_nodes() {
    let mut scene = limited(100, 1 << 30);
    live(&mut scene, Duration::from_secs(3), |to| to == addr(2));
    assert!(scene.gossip.has_answered("n2") && scene.gossip.unverified() == 0);
    invent(&mut scene, 0..1000, short);
    assert_eq!(
        (scene.gossip.unverified(), scene.gossip.present()),
        (100, 102)
    );
    let forgotten = names_forgotten(&mut scene);
    assert_eq!(forgotten.len(), 900);
    assert_eq!(scene.gossip.counters().unverified_evicted, 900);
    // Nodes that are declared dead are still unverified.
    for number in 900..1000 {
        let name = short(number);
        let (incarnation, node, from) = (1, &*name, "n2");
        scene.hear(&dead(node, from, incarnation));
    }
    invent(&mut scene, 1000..1050, short);
    assert_eq!(scene.gossip.unverified(), 100);
    assert!(scene.gossip.has_answered("n2"));
    assert_eq!(scene.gossip.gauges().nodes, 102);
}

#[test]
fn unverified_nodes_are_bounded_in_bytes() {
    let mut scene = limited(100_000, 1 << 20);
    invent(&mut scene, 0..2000, |number| format!("{number:01000}"));
    let unverified = scene.gossip.unverified();
    assert!(unverified > 500 && unverified < 1050, "{unverified}");
    assert!(scene.nodes().unverified_bytes() <= 1 << 20);
}

#[test]
#[ignore = "slow"]
fn spoofed_members_are_removed_within_minutes() {
    let mut scene = limited(16_384, 1 << 30);
    live(&mut scene, Duration::from_secs(3), |to| to == addr(2));
    invent(&mut scene, 0..2000, short);
    let waited = wait_for_calm(&mut scene, |to| to == addr(2));
    assert!(waited < 300, "{waited} s");
    assert!(scene.gossip.has_answered("n2"));
    assert_calm(&scene);
}

#[test]
fn lone_node_removes_spoofed_members() {
    let mut scene = Scene::new();
    invent(&mut scene, 0..2000, short);
    let waited = wait_for_calm(&mut scene, |_| false);
    assert!(waited < 300, "{waited} s");
    assert_calm(&scene);
}

/// Advances the clock until few nodes are unverified. Returns the number of seconds.
fn wait_for_calm(scene: &mut Scene, answers: impl Fn(SocketAddr) -> bool) -> u64 {
    let mut waited = 0;
    while scene.gossip.unverified() > 2 * FEW && waited < 600 {
        live(scene, Duration::from_secs(5), &answers);
        for event in scene.events() {
            if let GossipEvent::Gone { name, left, .. } = event {
                scene
                    .gossip
                    .note_gone(scene.now, name, addr(99), left, None);
            }
        }
        waited += 5;
    }
    waited
}

fn assert_calm(scene: &Scene) {
    let resources = scene.gossip.gauges();
    assert!(resources.nodes < 2 * FEW + 10, "{resources:?}");
    assert!(resources.timers < 2 * FEW, "{resources:?}");
}

/// Otherwise, in a join storm, hundreds of nodes would each ping hundreds of members.
#[test]
fn responsive_unverified_nodes_trigger_no_sweep() {
    let mut scene = limited(16_384, 1 << 30);
    invent(&mut scene, 0..2000, short);
    scene.packets();
    let before = scene.gossip.counters().probes;
    live(&mut scene, Duration::from_secs(30), |_| true);
    assert!(scene.gossip.counters().probes - before <= 31);
    assert_eq!(scene.gossip.counters().suspect, 0);
    assert_eq!(
        (scene.gossip.present(), names_forgotten(&mut scene)),
        (2002, vec![])
    );
}

#[test]
fn unsolicited_ack_verifies_no_node() {
    let mut scene = limited(16_384, 1 << 30);
    invent(&mut scene, 0..2000, short);
    for seq in 0..5000 {
        scene.hear(&Message::Ack(Ack::new(seq, &[])));
    }
    scene.wait(Duration::from_millis(100));
    assert!(scene.gossip.unverified() >= 2000);
}

#[test]
fn spoofed_members_do_not_dilute_gossip() {
    for invented in [60, 4000] {
        let mut scene = Scene::quietly_among(3);
        let known = ["n2", "n3", "n4"];
        for name in known {
            scene.gossip.set_answered(name);
        }
        for number in 0..invented {
            let name = format!("invented{number}");
            scene.hear(&Message::Claim(alive(&name, 77, 1)));
        }
        scene.packets();
        scene.events();
        let (now, event) = (scene.now, BroadcastOptions::default());
        scene.gossip.broadcast(now, Queue::Events, b"event", event);
        scene.wait(Duration::from_secs(2));
        let told = scene.packets();
        for (name, last) in known.into_iter().zip(2..) {
            let event = Message::User(b"event").to_bytes();
            let heard = told
                .iter()
                .filter(|(to, message)| *to == addr(last) && *message == event);
            assert!(heard.count() >= 2, "{name} among {invented}");
        }
    }
}

#[test]
fn unresponsive_member_returns_only_after_ack() {
    let mut scene = Scene::quietly_among(2);
    scene.hear(&dead("n2", "n3", 1));
    scene.events();
    let (now, gone) = (scene.now, "n2".into());
    scene.gossip.note_gone(now, gone, addr(2), false, None);
    for incarnation in [2, 3] {
        scene.hear(&Message::Claim(alive("n2", 2, incarnation)));
        scene.wait(Duration::from_secs(3));
        assert_eq!(scene.events(), []);
    }
    scene.hear(&Message::Claim(alive("n2", 2, 4)));
    live(&mut scene, Duration::from_secs(1), |to| to == addr(2));
    assert!(matches!(scene.events()[..], [GossipEvent::Alive(_)]));
    assert!(scene.gossip.has_answered("n2"));
}
