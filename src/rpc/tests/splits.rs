//! Responses do not depend on how the request bytes are split across reads.

use proptest::prelude::*;

use super::*;

fn answers(bytes: &[u8], cuts: &[usize]) -> Vec<Value> {
    let mut scene = Scene::new();
    let id = scene.client();
    let mut start = 0;
    for &cut in cuts.iter().chain([&bytes.len()]) {
        scene.send(id, &bytes[start..cut]);
        start = cut;
    }
    let values = scene.values(id);
    assert!(!scene.is_ending(id));
    values
}

/// Requests whose responses don't contain counters.
fn steady_requests() -> Vec<(&'static str, Json)> {
    every_request()
        .into_iter()
        .filter(|(command, _)| *command != "stats")
        .collect()
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn responses_are_independent_of_read_boundaries(
        cuts in proptest::collection::vec(any::<proptest::sample::Index>(), 0..20),
        order in Just((0..17usize).collect::<Vec<_>>()).prop_shuffle(),
    ) {
        let all = steady_requests();
        let bytes: Vec<u8> = order.iter().zip(1..)
            .flat_map(|(which, seq)| request(all[*which].0, seq, all[*which].1.clone()))
            .collect();
        let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(bytes.len())).collect();
        cuts.sort_unstable();
        prop_assert_eq!(answers(&bytes, &cuts), answers(&bytes, &[]));
    }
}
