//! Tests of what an application can tune and read about its cluster, on the test network.

use std::time::Duration;

use serfling::test::Network;
use serfling::{Config, Error, MemberStatus};

use crate::node::KEYS;
use crate::simulated::{MINUTE, drain, start_pair};

#[test]
fn shorter_probes_detect_a_crash_sooner() {
    let network = Network::new(1);
    let [(a, _), _b] = start_pair(&network, |config| {
        config
            .probe_interval(Duration::from_millis(50))
            .probe_timeout(Duration::from_millis(20))
    });
    network.crash("b");
    network.run_for(Duration::from_secs(1));
    assert_eq!(a.members().get("b").unwrap().status(), MemberStatus::Failed);
}

#[test]
fn later_value_of_a_switch_replaces_an_earlier_one() {
    let network = Network::new(7);
    let config = Config::new("a").persist_tags(true);
    assert!(network.start(config.clone()).is_err());
    assert!(network.start(config.persist_tags(false)).is_ok());
}

#[test]
fn new_node_delivers_past_events_only_with_replay() {
    let network = Network::new(2);
    let [(a, _), _b] = start_pair(&network, |config| config);
    network.block_on(a.broadcast("past", "")).unwrap();
    network.run_for(MINUTE);
    let (_c, mut plain) = network.start(Config::new("c").seeds(["a"])).unwrap();
    let config = Config::new("d").seeds(["a"]).replay_on_join(true);
    let (_d, mut replayed) = network.start(config).unwrap();
    network.run_for(MINUTE);
    assert!(drain(&mut plain).is_empty());
    assert_eq!(drain(&mut replayed), ["past"]);
}

#[test]
fn only_neighboring_steps_toward_encryption_form_a_cluster() {
    let steps: [fn(Config) -> Config; 4] = [
        |config| config,
        |config| {
            config
                .encryption_key(KEYS[0])
                .accept_unencrypted(true)
                .send_unencrypted(true)
        },
        |config| config.encryption_key(KEYS[0]).accept_unencrypted(true),
        |config| config.encryption_key(KEYS[0]),
    ];
    for (first, second) in [(0, 1), (1, 2), (2, 3), (0, 2), (1, 3)] {
        let network = Network::new(3);
        let (a, _) = network.start(steps[first](Config::new("a"))).unwrap();
        let config = steps[second](Config::new("b").seeds(["a"]));
        let (b, _) = network.start(config).unwrap();
        network.run_for(5 * MINUTE);
        let is_cluster = a.members().alive().count() + b.members().alive().count() == 4;
        assert_eq!(is_cluster, second == first + 1, "{first} {second}");
    }
}

#[test]
fn rtt_follows_the_network_and_is_none_if_unknown() {
    let network = Network::new(4);
    let millis = Duration::from_millis;
    network.set_delay(millis(20)..=millis(20));
    let (a, _) = network.start(Config::new("a")).unwrap();
    let (b, _) = network.start(Config::new("b").seeds(["a"])).unwrap();
    let config = Config::new("c").seeds(["a"]).enable_coordinates(false);
    let (c, _) = network.start(config).unwrap();
    assert_eq!(b.rtt("a"), None);
    for delay in [20, 5] {
        network.set_delay(millis(delay)..=millis(delay));
        network.run_for(5 * MINUTE);
        let rtt = a.rtt("b").unwrap();
        assert!(rtt.abs_diff(millis(2 * delay)) < millis(2), "{rtt:?}");
    }
    assert_eq!([a.rtt("c"), c.rtt("a"), a.rtt("x")], [None; 3]);
    assert_eq!([a.rtt("a"), c.rtt("c")], [Some(Duration::ZERO); 2]);
    network.crash("b");
    network.run_for(MINUTE);
    assert_eq!(a.rtt("b"), None);
    let config = Config::new("b").seeds(["a"]).enable_coordinates(false);
    let _b = network.start(config).unwrap();
    network.run_for(MINUTE);
    assert_eq!((a.members().alive().count(), a.rtt("b")), (3, None));
}

#[test]
fn list_of_keys_shows_the_progress_of_a_rotation() {
    let network = Network::new(5);
    let [(a, _), _b] = start_pair(&network, |config| config.encryption_key(KEYS[0]));
    let list = || {
        let keys = network.block_on(a.list_keys()).unwrap();
        assert!(!format!("{keys:?}").contains(KEYS[0]));
        Vec::from_iter(keys.iter().map(|key| {
            let index = KEYS
                .iter()
                .position(|known| *known == key.base64())
                .unwrap();
            (
                index,
                key.installed_count(),
                key.primary_count(),
                key.is_on_all_members(),
            )
        }))
    };
    assert_eq!(list(), [(0, 2, 2, true)]);
    network.block_on(a.install_key(KEYS[1])).unwrap();
    let config = Config::new("c").seeds(["a"]).encryption_key(KEYS[0]);
    let _c = network.start(config).unwrap();
    network.run_for(MINUTE);
    assert_eq!(list(), [(0, 3, 3, true), (1, 2, 0, false)]);
    network.block_on(a.install_key(KEYS[1])).unwrap();
    network.block_on(a.use_key(KEYS[1])).unwrap();
    assert_eq!(list(), [(0, 3, 0, true), (1, 3, 3, true)]);

    network.crash("c");
    let result = network.block_on(a.list_keys());
    assert!(
        matches!(result, Err(Error::KeysNotListed { .. })),
        "{result:?}"
    );
}

#[test]
fn truncated_list_of_keys_is_an_error() {
    let network = Network::new(6);
    let config = Config::new("a").encryption_key(KEYS[0]);
    let (a, _) = network.start(config).unwrap();
    for letter in ('B'..='Z').chain('a'..='z') {
        let key = KEYS[0].replacen('A', &letter.to_string(), 1);
        network.block_on(a.install_key(key)).unwrap();
    }
    let result = network.block_on(a.list_keys());
    assert!(
        matches!(result, Err(Error::KeysNotListed { .. })),
        "{result:?}"
    );
}
