//! Tests of the member table: the probe ring, the limits and the totals.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use rand::SeedableRng;

use super::*;
use crate::cluster::gossip::codec::message::ProtocolVersions;
use crate::cluster::gossip::membership::record::{Departure, Standing};

const FAILED: Phase = Phase::Departed(Departure::Failed);
const ARCHIVED: Phase = Phase::Archived(Departure::Failed);

fn node_info(index: u32) -> Arc<NodeInfo> {
    let name = format!("n{index}");
    let addr = (Ipv4Addr::LOCALHOST, 7946);
    let ProtocolVersions { protocol, delegate } = ProtocolVersions::CURRENT;
    NodeInfo::new(name.into(), addr.into(), b"", protocol, delegate).into()
}

fn record(index: u32, phase: Phase) -> MemberRecord {
    MemberRecord::new(node_info(index), MemberState::new(Instant::now(), phase, 1))
}

/// Creates a table of `node_count` nodes, including the local node. Node `n<i>` has the ID `i`.
fn table_with_nodes(rng: &mut StdRng, node_count: u32) -> MemberTable {
    let mut table = MemberTable::new(Instant::now(), node_info(0), UnverifiedLimits::default());
    for index in 1..node_count {
        table.insert(rng, record(index, Phase::Alive));
    }
    table
}

fn set_phase(table: &mut MemberTable, rng: &mut StdRng, id: NodeId, phase: Phase) {
    table.update(rng, id, |record| record.state.phase = phase);
}

#[test]
fn each_pass_probes_every_node_once() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut table = table_with_nodes(&mut rng, 20);
    for _ in 0..3 {
        // A pass consists of the 19 remote nodes.
        let probed: BTreeSet<_> = (0..19)
            .filter_map(|_| table.next_to_probe(&mut rng))
            .collect();
        assert_eq!(probed, (1..20).collect());
    }
}

#[test]
fn departed_member_is_not_probed_and_archived_member_is_not_gossiped() {
    let mut rng = StdRng::seed_from_u64(2);
    let mut table = table_with_nodes(&mut rng, 3);
    for (phase, gossiped_count, found_id) in [(FAILED, 3, Some(1)), (ARCHIVED, 2, None)] {
        set_phase(&mut table, &mut rng, 1, phase);
        for _ in 0..3 {
            assert_eq!(table.next_to_probe(&mut rng), Some(2));
        }
        assert_eq!(
            (table.len(), table.iter().count()),
            (gossiped_count, gossiped_count)
        );
        assert_eq!((table.find("n1"), table.record_count()), (found_id, 3));
    }
}

#[test]
fn archiving_mid_pass_probes_no_node_twice() {
    let mut rng = StdRng::seed_from_u64(5);
    let mut table = table_with_nodes(&mut rng, 20);
    let mut probed: BTreeSet<_> = (0..9)
        .filter_map(|_| table.next_to_probe(&mut rng))
        .collect();
    // Archive one node that has been probed in this pass, and one that has not.
    let unprobed = (1..20).find(|id| !probed.contains(id)).unwrap();
    for id in [*probed.first().unwrap(), unprobed] {
        set_phase(&mut table, &mut rng, id, ARCHIVED);
    }
    // Nine live nodes remain in this pass.
    for _ in 0..9 {
        let next_id = table.next_to_probe(&mut rng).unwrap();
        assert!(probed.insert(next_id), "{next_id} was probed twice");
    }
}

#[test]
fn lone_node_has_nobody_to_probe_or_pick() {
    let mut rng = StdRng::seed_from_u64(3);
    let mut table = table_with_nodes(&mut rng, 1);
    assert_eq!(table.next_to_probe(&mut rng), None);
    for count in [0, 3] {
        assert!(
            table
                .pick_verified(&mut rng, count, |id, _| id != LOCAL_ID)
                .is_empty()
        );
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

/// A host that acks every ping can verify any number of spoofed members.
#[test]
fn full_table_evicts_archived_members_and_then_newcomers() {
    let mut rng = StdRng::seed_from_u64(6);
    let mut table = table_with_nodes(&mut rng, 1);
    table.limits.count_max = 10;
    for index in 1..100 {
        let id = table.insert(&mut rng, record(index, Phase::Alive));
        table.update(&mut rng, id, |record| {
            record.state.contact = Contact::Confirmed
        });
    }
    assert_eq!(table.record_count(), 21);
    assert!(table.find("n20").is_some() && table.find("n21").is_none());
    set_phase(&mut table, &mut rng, 1, ARCHIVED);
    table.insert(&mut rng, record(100, Phase::Alive));
    assert!(table.find("n100").is_some() && table.find_record("n1").is_none());
}

#[test]
fn restored_members_count_as_unverified() {
    let mut rng = StdRng::seed_from_u64(6);
    let mut table = table_with_nodes(&mut rng, 1);
    table.limits.count_max = 1000;
    for index in 1..2000 {
        table.insert(
            &mut rng,
            record(index, [Phase::Remembered, ARCHIVED][index as usize % 2]),
        );
    }
    assert_eq!(table.record_count(), 1001);
}

#[test]
fn archive_keeps_few_unverified_members() {
    let mut rng = StdRng::seed_from_u64(6);
    let mut table = table_with_nodes(&mut rng, 1000);
    table.update(&mut rng, 1, |record| {
        record.state.contact = Contact::Confirmed
    });
    for id in 1..1000 {
        set_phase(&mut table, &mut rng, id, ARCHIVED);
    }
    assert_eq!(
        table.totals.unverified_count,
        UNVERIFIED_ARCHIVE_CAPACITY_MIN
    );
    assert!(table.find_record("n1").is_some());
}

#[test]
fn totals_and_indexes_match_records_after_random_changes() {
    let mut rng = StdRng::seed_from_u64(7);
    let mut table = table_with_nodes(&mut rng, 20);
    let phases = [
        Phase::Alive,
        Phase::Suspect,
        FAILED,
        ARCHIVED,
        Phase::Remembered,
    ];
    let standings = [Standing::Joined, Standing::Leaving, Standing::Pruned];
    let contacts = [Contact::Never, Contact::Confirmed];
    for step in 0..500 {
        let id = rng.random_range(1..20);
        match rng.random_range(0..7) {
            0 => set_phase(&mut table, &mut rng, id, phases[step % 5]),
            1 => table.update(&mut rng, id, |record| record.state.incarnation += 1),
            2 => table.update(&mut rng, id, |record| {
                record.state.contact = contacts[step % 2]
            }),
            3 => table.update(&mut rng, id, |record| {
                record.state.standing = standings[step % 3]
            }),
            4 => {
                let implementation = Implementation {
                    version: [None, Some(Release::CURRENT), Some(Release([9, 9, 9]))][step % 3],
                    ..table.local.implementation
                };
                table.set_implementation(id, implementation);
            }
            5 => _ = table.remove(&mut rng, id),
            _ => _ = table.insert(&mut rng, record(100 + step as u32, Phase::Alive)),
        }
        let mut recomputed_totals = Totals::default();
        for record in table.records() {
            recomputed_totals.add(record);
        }
        assert_eq!(table.totals, recomputed_totals);
        let records = Vec::from_iter(table.records());
        let tombstones = records
            .iter()
            .filter(|record| record.state.standing.is_pruned());
        assert_eq!(table.totals.tombstone_count, tombstones.count());
        let mut release_counts = BTreeMap::new();
        for record in records {
            if let (Some(_), Some(release)) = (record.state.status(), record.implementation.version)
            {
                *release_counts.entry(release).or_default() += 1;
            }
        }
        assert_eq!(table.totals.release_counts, release_counts);
        assert_eq!(table.probe_ring.len(), table.iter().count());
        assert_eq!(
            table.verified_ids.len(),
            table.iter().filter(|record| record.is_verified()).count()
        );
    }
}
