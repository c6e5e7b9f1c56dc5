//! A property test that responses do not depend on how the request bytes are split across reads.

use proptest::prelude::*;

use super::*;

/// The length of the list that `deterministic_requests` returns.
const REQUEST_COUNT: usize = 17;

/// Sends `bytes` to a new server in pieces that end at `split_points`, and returns the responses.
fn responses_when_split(bytes: &[u8], split_points: &[usize]) -> Vec<Value> {
    let mut fixture = Fixture::new();
    let id = fixture.connect_and_handshake();
    let mut start = 0;
    for &split_point in split_points.iter().chain([&bytes.len()]) {
        fixture.send(id, &bytes[start..split_point]);
        start = split_point;
    }
    let values = fixture.drain_values(id);
    assert!(!fixture.flush_and_check_closing(id));
    values
}

/// Returns all sample requests except `stats`, whose counters differ between runs.
fn deterministic_requests() -> Vec<(&'static str, Json)> {
    sample_requests()
        .into_iter()
        .filter(|(command, _)| *command != "stats")
        .collect()
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn responses_are_independent_of_read_boundaries(
        split_points in proptest::collection::vec(any::<proptest::sample::Index>(), 0..20),
        order in Just((0..REQUEST_COUNT).collect::<Vec<_>>()).prop_shuffle(),
    ) {
        let requests = deterministic_requests();
        let bytes: Vec<u8> = order.iter().zip(1..)
            .flat_map(|(index, seq)| encode_request(requests[*index].0, seq, requests[*index].1.clone()))
            .collect();
        let mut split_points: Vec<usize> = split_points.iter().map(|split_point| split_point.index(bytes.len())).collect();
        split_points.sort_unstable();
        prop_assert_eq!(responses_when_split(&bytes, &split_points), responses_when_split(&bytes, &[]));
    }
}
