//! Tests of joins: no join can block another.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::model::StreamId;

/// Generates `count` unresponsive addresses.
fn silent(net: u8, count: usize) -> Vec<String> {
    let hosts = (0..count).map(|host| format!("10.{net}.{}.{}", host / 250, host % 250 + 1));
    hosts.collect()
}

fn names_wanted(scene: &mut Scene) -> Vec<(u64, String)> {
    let name = |command: NetworkCommand| match command {
        NetworkCommand::Resolve { request, host } => Some((request, host)),
        _ => None,
    };
    scene.commands().into_iter().filter_map(name).collect()
}

fn ended(scene: &mut Scene) -> Vec<(u64, usize)> {
    let ended = |event| match event {
        GossipEvent::Joined { join, failures, .. } => Some((join, failures.len())),
        _ => None,
    };
    scene.events().into_iter().filter_map(ended).collect()
}

#[test]
fn large_join_does_not_delay_other_joins() {
    let mut scene = Scene::new();
    let mut joins = Vec::new();
    for net in 1..=5 {
        joins.push(
            scene
                .gossip
                .join(scene.now, JoinFor::Client, &silent(net, 3_000)),
        );
        assert!(scene.dialled().len() <= 16);
    }
    assert!(scene.gossip.gauges().join_attempts <= 80);
    // Another client's join and the node's own join both start immediately.
    scene.join(&["10.0.0.8"]);
    let to: Vec<SocketAddr> = scene.dialled().into_iter().map(|(_, to)| to).collect();
    assert_eq!(to, [addr(8)]);
    scene
        .gossip
        .join(scene.now, JoinFor::Node, &["10.0.0.9".into()]);
    let to: Vec<SocketAddr> = scene.dialled().into_iter().map(|(_, to)| to).collect();
    assert_eq!(to, [addr(9)]);
    // Canceling a join releases all of its resources.
    for join in joins {
        scene.gossip.cancel_join(scene.now, join);
    }
    let resources = scene.gossip.gauges();
    assert_eq!(
        (resources.joins, resources.join_attempts, resources.streams),
        (2, 2, 2)
    );
    scene.wait(Duration::from_secs(11));
    assert_eq!(ended(&mut scene).len(), 2);
    let resources = scene.gossip.gauges();
    assert_eq!(
        (resources.joins, resources.streams, resources.timers),
        (0, 0, 0)
    );
}

#[test]
fn hanging_lookups_block_only_other_client_lookups() {
    let mut scene = Scene::new();
    let names = |net: u8| -> Vec<String> {
        (0..100)
            .map(|name| format!("n{name}.net{net}.example"))
            .collect()
    };
    let mut joins = Vec::new();
    for net in 1..=4 {
        joins.push(scene.gossip.join(scene.now, JoinFor::Client, &names(net)));
    }
    // One lookup for each join but the last: the limit for clients is reached.
    let wanted = names_wanted(&mut scene);
    let hosts: Vec<&str> = wanted.iter().map(|(_, host)| &**host).collect();
    assert_eq!(
        hosts,
        ["n0.net1.example", "n0.net2.example", "n0.net3.example"]
    );
    scene
        .gossip
        .join(scene.now, JoinFor::Node, &["seed.example".into()]);
    assert_eq!(names_wanted(&mut scene).len(), 1);
    // IP addresses need no lookup.
    scene.join(&["10.0.0.8"]);
    assert_eq!(scene.dialled().len(), 1);
    // Neither does this name.
    scene.join(&["LocalHost:80"]);
    assert_eq!(scene.dialled()[0].1, ([127, 0, 0, 1], 80).into());
    // A lookup cannot be canceled, so it counts until it returns.
    scene.gossip.cancel_join(scene.now, joins[0]);
    assert_eq!(names_wanted(&mut scene), []);
    let result = Err(crate::model::ResolveError::TimedOut);
    let resolved = NetworkEvent::Resolved {
        request: wanted[0].0,
        result,
    };
    scene.tell(resolved);
    let next = names_wanted(&mut scene);
    assert_eq!(next.len(), 1);
    assert_eq!(next[0].1, "n0.net4.example");
    // A lookup that never returns stops counting after a while.
    for join in &joins[1..3] {
        scene.gossip.cancel_join(scene.now, *join);
    }
    scene.wait(Duration::from_secs(61));
    assert!(!names_wanted(&mut scene).is_empty());
}

#[derive(Debug, Clone)]
enum Step {
    Join(JoinFor, usize, usize),
    Cancel(prop::sample::Index),
    Fail(prop::sample::Index),
    Resolve(prop::sample::Index, usize),
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let whose = prop_oneof![Just(JoinFor::Client), Just(JoinFor::Node)];
    prop_oneof![
        (whose, 0..40usize, 0..4usize)
            .prop_map(|(whose, dials, names)| Step::Join(whose, dials, names)),
        any::<prop::sample::Index>().prop_map(Step::Cancel),
        any::<prop::sample::Index>().prop_map(Step::Fail),
        (any::<prop::sample::Index>(), 0..3usize)
            .prop_map(|(which, count)| Step::Resolve(which, count)),
        (0..4_000u64).prop_map(Step::Wait),
    ]
}

/// A scene with its pending connections and lookups, and the joins that must end.
struct Crowd {
    scene: Scene,
    streams: BTreeSet<u64>,
    names: BTreeSet<u64>,
    joins: BTreeSet<u64>,
}

impl Crowd {
    fn look(&mut self) -> Result<(), TestCaseError> {
        for command in self.scene.commands() {
            match command {
                NetworkCommand::Connect { stream, .. } => {
                    let numbers = 0..1_000_000;
                    let number = numbers.into_iter().find(|n| StreamId::opened(*n) == stream);
                    self.streams.extend(number);
                }
                NetworkCommand::Reset { stream } => {
                    self.streams
                        .retain(|number| StreamId::opened(*number) != stream);
                }
                NetworkCommand::Resolve { request, .. } => {
                    self.names.insert(request);
                }
                _ => {}
            }
        }
        for (join, _) in ended(&mut self.scene) {
            prop_assert!(
                self.joins.remove(&join),
                "{join} ended twice, or was given up"
            );
        }
        let resources = self.scene.gossip.gauges();
        prop_assert!(resources.join_attempts <= 256 && resources.streams <= 256);
        prop_assert_eq!(resources.joins, self.joins.len());
        Ok(())
    }

    fn take(&mut self, step: Step) {
        let now = self.scene.now;
        match step {
            Step::Join(whose, dials, names) => {
                let names = (0..names).map(|name| format!("n{name}.example"));
                let addresses: Vec<String> = silent(1, dials).into_iter().chain(names).collect();
                let join = self.scene.gossip.join(now, whose, &addresses);
                self.joins.insert(join);
            }
            Step::Cancel(which) => {
                if !self.joins.is_empty() {
                    let join = *which.get(&self.joins.iter().copied().collect::<Vec<_>>());
                    self.joins.remove(&join);
                    self.scene.gossip.cancel_join(now, join);
                }
            }
            Step::Fail(which) => {
                if !self.streams.is_empty() {
                    let number = *which.get(&self.streams.iter().copied().collect::<Vec<_>>());
                    self.streams.remove(&number);
                    let stream = StreamId::opened(number);
                    let error = Some("refused".to_owned());
                    let ended = NetworkEvent::Ended { stream, error };
                    self.scene.tell(ended);
                }
            }
            Step::Resolve(which, count) => {
                if !self.names.is_empty() {
                    let request = *which.get(&self.names.iter().copied().collect::<Vec<_>>());
                    self.names.remove(&request);
                    let result = Ok((0..count as u8).map(|host| addr(100 + host).ip()).collect());
                    let resolved = NetworkEvent::Resolved { request, result };
                    self.scene.tell(resolved);
                }
            }
            Step::Wait(millis) => self.scene.wait(Duration::from_millis(millis)),
        }
    }
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn every_join_completes_once_unless_canceled(steps in proptest::collection::vec(step(), 1..60)) {
        let (streams, names, joins) = Default::default();
        let mut crowd = Crowd { scene: Scene::new(), streams, names, joins };
        for step in steps {
            crowd.take(step);
            crowd.look()?;
        }
        for _ in 0..400 {
            crowd.take(Step::Wait(10_000));
            crowd.look()?;
        }
        prop_assert!(crowd.joins.is_empty(), "{:?}", crowd.joins);
        let resources = crowd.scene.gossip.gauges();
        prop_assert_eq!((resources.join_attempts, resources.streams, resources.timers), (0, 0, 0));
    }
}
