//! Tests of the node table and the probe ring.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use rand::SeedableRng;

use super::*;

const LONG: Duration = Duration::from_secs(30);

fn info(number: u32) -> Arc<NodeInfo> {
    let (name, addr) = (format!("n{number}"), (Ipv4Addr::LOCALHOST, 7946));
    let Versions { protocol, delegate } = Versions::CURRENT;
    NodeInfo::new(name.into(), addr.into(), b"", protocol, delegate).into()
}

fn table(rng: &mut StdRng, count: u32) -> NodeTable {
    let mut table = NodeTable::new(info(0));
    for number in 1..count {
        table.insert(rng, Node::new(info(number), 1));
    }
    table
}

#[test]
fn each_pass_probes_every_node_once() {
    let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(1));
    let mut table = table(&mut rng, 20);
    for _ in 0..3 {
        let round: BTreeSet<_> = (0..19)
            .filter_map(|_| table.next_to_probe(now, &mut rng, LONG))
            .collect();
        assert_eq!(round, (1..20).collect());
    }
}

#[test]
fn unused_index_capacity_is_released() {
    let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(3));
    let mut table = table(&mut rng, 3);
    table.expect(10_000);
    assert!(table.by_name.capacity() >= 10_000);
    table.forget_gone(now, LONG);
    assert!(table.by_name.capacity() <= 4 * INDEX_KEPT);
    assert_eq!(table.find("n1"), Some(1));
}

#[test]
fn departed_nodes_are_removed_after_timeout() {
    let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(2));
    let mut table = table(&mut rng, 3);
    table.set_state(now, 1, NodeState::Dead);
    for at in [now, now + LONG] {
        for _ in 0..3 {
            assert_eq!(table.next_to_probe(at, &mut rng, LONG), Some(2));
        }
        assert_eq!(table.len(), 3);
    }
    let later = now + LONG + Duration::from_secs(1);
    for _ in 0..3 {
        table.next_to_probe(later, &mut rng, LONG);
    }
    assert_eq!((table.len(), table.find("n1")), (2, None));
    assert_eq!(table.find("n2"), Some(2));
}

#[test]
fn removing_nodes_keeps_the_order_of_probes() {
    let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(5));
    let mut table = table(&mut rng, 20);
    let mut probed = BTreeSet::new();
    for _ in 0..9 {
        probed.extend(table.next_to_probe(now, &mut rng, LONG));
    }
    // One node that was probed and one that was not.
    let waiting = (1..20).find(|id| !probed.contains(id)).unwrap();
    for id in [*probed.first().unwrap(), waiting] {
        table.set_state(now, id, NodeState::Dead);
    }
    let later = now + LONG + Duration::from_secs(1);
    table.forget_gone(later, LONG);
    assert_eq!(table.len(), 18);
    for _ in 0..9 {
        let next = table.next_to_probe(later, &mut rng, LONG).unwrap();
        assert!(probed.insert(next), "{next} again");
    }
}

#[test]
fn lone_node_has_no_probe_target() {
    let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(3));
    let mut table = table(&mut rng, 1);
    assert_eq!(table.next_to_probe(now, &mut rng, LONG), None);
    // This node stays in its table after it has left.
    table.set_state(now, LOCAL, NodeState::Left);
    table.forget_gone(now + 2 * LONG, LONG);
    assert_eq!((table.len(), table.find("n0")), (1, Some(LOCAL)));
}

#[test]
fn pick_without_candidates_is_empty() {
    let (table, mut rng) = (NodeTable::new(info(0)), StdRng::seed_from_u64(1));
    for count in [0, 3] {
        let picked = table.pick_known(&mut rng, count, |id, _| id != LOCAL);
        assert!(picked.is_empty());
    }
}

#[test]
fn picks_are_distinct_and_match_predicate() {
    let mut rng = StdRng::seed_from_u64(4);
    for count in [4, 100] {
        let table = table(&mut rng, count);
        let mut seen = BTreeSet::new();
        for _ in 0..1000 {
            let picked = table.pick(&mut rng, 3, |id, _| id != 0);
            let different: BTreeSet<_> = picked.iter().copied().collect();
            assert_eq!(different.len(), 3);
            seen.extend(different);
        }
        assert_eq!(seen, (1..count).collect());
    }
}

#[test]
fn unverified_bytes_track_node_changes() {
    let mut rng = StdRng::seed_from_u64(6);
    let mut table = table(&mut rng, 3);
    let other = info(1_000_000);
    let longer = other.name.len() - info(1).name.len();
    let before = table.unverified_bytes();
    table.set_info(1, Arc::clone(&other));
    assert_eq!(table.unverified_bytes(), before + longer);
    table.set_answered(1, true);
    table.set_info(1, info(1));
    assert_eq!(table.unverified(), 1);
    assert_eq!(table.unverified_bytes(), table.get(2).unwrap().bytes());
}

#[test]
fn totals_equal_the_sum_over_all_nodes_after_any_changes() {
    let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(7));
    let mut table = table(&mut rng, 20);
    let states = [NodeState::Alive, NodeState::Suspect, NodeState::Dead];
    for step in 0..500 {
        let id = rng.random_range(1..20);
        match rng.random_range(0..6) {
            0 => table.set_state(now, id, states[step % 3]),
            1 => table.set_incarnation(id, rng.random()),
            2 => table.set_answered(id, rng.random()),
            3 => table.set_implementation(id, Implementation::Serf),
            4 => _ = table.remove(id),
            _ => _ = table.insert(&mut rng, Node::new(info(100 + step as u32), 1)),
        }
        let mut sum = Totals::default();
        for node in table.iter() {
            sum.replace(Totals::default(), Totals::of(node));
        }
        assert_eq!(table.totals, sum);
    }
}
