//! Tests of the node table and the probe ring.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use rand::SeedableRng;

use super::*;

const RETENTION: Duration = Duration::from_secs(30);

fn node_info(index: u32) -> Arc<NodeInfo> {
    let (name, addr) = (format!("n{index}"), (Ipv4Addr::LOCALHOST, 7946));
    let ProtocolVersions { protocol, delegate } = ProtocolVersions::CURRENT;
    NodeInfo::new(name.into(), addr.into(), b"", protocol, delegate).into()
}

/// Creates a table of `node_count` nodes, including the local node. Node `n<i>` has the ID `i`.
fn table_with_nodes(rng: &mut StdRng, node_count: u32) -> NodeTable {
    let mut table = NodeTable::new(node_info(0));
    for index in 1..node_count {
        table.insert(rng, NodeEntry::new(node_info(index), 1));
    }
    table
}

#[test]
fn each_pass_probes_every_node_once() {
    let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(1));
    let mut table = table_with_nodes(&mut rng, 20);
    for _ in 0..3 {
        // A pass consists of the 19 remote nodes.
        let probed: BTreeSet<_> = (0..19)
            .filter_map(|_| table.next_to_probe(now, &mut rng, RETENTION))
            .collect();
        assert_eq!(probed, (1..20).collect());
    }
}

#[test]
fn unused_index_capacity_is_released() {
    let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(3));
    let mut table = table_with_nodes(&mut rng, 3);
    table.reserve_index(10_000);
    assert!(table.by_name.capacity() >= 10_000);
    table.reap_departed(now, RETENTION);
    assert!(table.by_name.capacity() <= 4 * NAME_INDEX_CAPACITY_MIN);
    assert_eq!(table.find("n1"), Some(1));
}

#[test]
fn departed_nodes_are_skipped_and_reaped_after_retention() {
    let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(2));
    let mut table = table_with_nodes(&mut rng, 3);
    table.set_state(now, 1, NodeState::Dead);
    for probed_at in [now, now + RETENTION] {
        for _ in 0..3 {
            assert_eq!(table.next_to_probe(probed_at, &mut rng, RETENTION), Some(2));
        }
        assert_eq!(table.len(), 3);
    }
    let later = now + RETENTION + Duration::from_secs(1);
    for _ in 0..3 {
        table.next_to_probe(later, &mut rng, RETENTION);
    }
    assert_eq!((table.len(), table.find("n1")), (2, None));
    assert_eq!(table.find("n2"), Some(2));
}

#[test]
fn reaping_mid_pass_probes_no_node_twice() {
    let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(5));
    let mut table = table_with_nodes(&mut rng, 20);
    let mut probed = BTreeSet::new();
    for _ in 0..9 {
        probed.extend(table.next_to_probe(now, &mut rng, RETENTION));
    }
    // Fail one node that has been probed in this pass, and one that has not.
    let unprobed = (1..20).find(|id| !probed.contains(id)).unwrap();
    for id in [*probed.first().unwrap(), unprobed] {
        table.set_state(now, id, NodeState::Dead);
    }
    let later = now + RETENTION + Duration::from_secs(1);
    table.reap_departed(later, RETENTION);
    assert_eq!(table.len(), 18);
    // Nine live nodes remain in this pass.
    for _ in 0..9 {
        let next_id = table.next_to_probe(later, &mut rng, RETENTION).unwrap();
        assert!(probed.insert(next_id), "{next_id} was probed twice");
    }
}

#[test]
fn lone_node_has_no_probe_target_and_is_never_reaped() {
    let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(3));
    let mut table = table_with_nodes(&mut rng, 1);
    assert_eq!(table.next_to_probe(now, &mut rng, RETENTION), None);
    // The local node is never reaped, even after it has left.
    table.set_state(now, LOCAL_ID, NodeState::Left);
    table.reap_departed(now + 2 * RETENTION, RETENTION);
    assert_eq!((table.len(), table.find("n0")), (1, Some(LOCAL_ID)));
}

#[test]
fn pick_without_candidates_is_empty() {
    let (table, mut rng) = (NodeTable::new(node_info(0)), StdRng::seed_from_u64(1));
    for count in [0, 3] {
        let picked = table.pick_verified(&mut rng, count, |id, _| id != LOCAL_ID);
        assert!(picked.is_empty());
    }
}

#[test]
fn picks_are_distinct_and_match_predicate() {
    let mut rng = StdRng::seed_from_u64(4);
    // The small table is shuffled, and the large one is sampled.
    for node_count in [4, 100] {
        let table = table_with_nodes(&mut rng, node_count);
        let mut picked_ids = BTreeSet::new();
        for _ in 0..1000 {
            let picked = table.pick(&mut rng, 3, |id, _| id != LOCAL_ID);
            let distinct: BTreeSet<_> = picked.iter().copied().collect();
            assert_eq!(distinct.len(), 3);
            picked_ids.extend(distinct);
        }
        assert_eq!(picked_ids, (1..node_count).collect());
    }
}

#[test]
fn unverified_bytes_track_node_changes() {
    let mut rng = StdRng::seed_from_u64(6);
    let mut table = table_with_nodes(&mut rng, 3);
    let longer_info = node_info(1_000_000);
    let extra_len = longer_info.name.len() - node_info(1).name.len();
    let bytes_before = table.unverified_bytes();
    table.set_info(1, Arc::clone(&longer_info));
    assert_eq!(table.unverified_bytes(), bytes_before + extra_len);
    // Once node 1 is verified, only node 2 counts.
    table.set_verified(1, true);
    table.set_info(1, node_info(1));
    assert_eq!(table.unverified_count(), 1);
    assert_eq!(
        table.unverified_bytes(),
        table.get(2).unwrap().memory_bytes()
    );
}

#[test]
fn totals_match_sum_over_nodes_after_random_changes() {
    let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(7));
    let mut table = table_with_nodes(&mut rng, 20);
    let states = [NodeState::Alive, NodeState::Suspect, NodeState::Dead];
    for step in 0..500 {
        let id = rng.random_range(1..20);
        match rng.random_range(0..6) {
            0 => table.set_state(now, id, states[step % 3]),
            1 => table.set_incarnation(id, rng.random()),
            2 => table.set_verified(id, rng.random()),
            3 => table.set_implementation(id, Implementation::Serf),
            4 => _ = table.remove(id),
            _ => _ = table.insert(&mut rng, NodeEntry::new(node_info(100 + step as u32), 1)),
        }
        let mut recomputed_totals = NodeTotals::default();
        for node in table.iter() {
            recomputed_totals.replace(NodeTotals::default(), NodeTotals::from_node(node));
        }
        assert_eq!(table.totals, recomputed_totals);
    }
}
