//! A property test that responses do not depend on how the request bytes are split across reads.

use proptest::prelude::*;

use super::*;

/// The length of the list that `deterministic_requests` returns.
const REQUEST_COUNT: usize = 17;

/// Sends `requests` to a new server in pieces that end at `split_points`, and returns the
/// responses.
fn send_in_pieces(requests: &[u8], split_points: &[usize]) -> Vec<Value> {
    let mut fixture = Fixture::new();
    let id = fixture.connect_and_handshake();
    let mut piece_start = 0;
    for &split_point in split_points.iter().chain([&requests.len()]) {
        fixture.send(id, &requests[piece_start..split_point]);
        piece_start = split_point;
    }
    let responses = fixture.drain_values(id);
    assert!(!fixture.closes_after_flush(id));
    responses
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
        request_order in Just((0..REQUEST_COUNT).collect::<Vec<_>>()).prop_shuffle(),
    ) {
        let requests = deterministic_requests();
        let bytes: Vec<u8> = request_order.iter().zip(1..)
            .flat_map(|(index, seq)| encode_command(requests[*index].0, seq, requests[*index].1.clone()))
            .collect();
        let mut split_points: Vec<usize> = split_points.iter().map(|split_point| split_point.index(bytes.len())).collect();
        split_points.sort_unstable();
        prop_assert_eq!(send_in_pieces(&bytes, &split_points), send_in_pieces(&bytes, &[]));
    }
}
