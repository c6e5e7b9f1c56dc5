//! Convergence tests on simulated networks, with the error limits of Serf's
//! `coordinate/performance_test.go`.
//!
//! The error of a run varies with the order of measurements by a factor of three or more, and
//! Serf's limits were chosen for one seed of its generator. These tests therefore run several
//! seeds: the lower quartile must meet the limit, and the median must be within 1.5 times the
//! limit.

use proptest::prelude::*;
use rand::SeedableRng;

use super::*;

const CYCLE_COUNT: usize = 1000;
const SEED_COUNT: u64 = 7;

fn new_trackers(count: usize, dimensions: usize) -> Vec<CoordinateTracker> {
    (0..count as u64)
        .map(|seed| CoordinateTracker::with_dimensions(dimensions, StdRng::seed_from_u64(seed)))
        .collect()
}

/// A simulated network, defined by its true round-trip times in seconds.
struct SimulatedNetwork {
    node_count: usize,
    rtt: Box<dyn Fn(usize, usize) -> f64>,
}

impl SimulatedNetwork {
    fn new(node_count: usize, rtt: impl Fn(usize, usize) -> f64 + 'static) -> Self {
        Self {
            node_count,
            rtt: Box::new(rtt),
        }
    }

    /// Runs the simulation. In each cycle, every node measures the round-trip time to one random
    /// other node.
    fn run(&self, trackers: &mut [CoordinateTracker], cycle_count: usize, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed);
        for _ in 0..cycle_count {
            for local in 0..self.node_count {
                let remote = rng.random_range(0..self.node_count);
                if local == remote {
                    continue;
                }
                let coordinate = trackers[remote].local().clone();
                let rtt = Duration::from_secs_f64((self.rtt)(local, remote));
                trackers[local]
                    .update(&format!("node_{remote}"), coordinate, rtt)
                    .expect("valid observation");
            }
        }
    }

    /// Average and largest relative error of the estimated distances.
    fn relative_errors(&self, trackers: &[CoordinateTracker]) -> (f64, f64) {
        let mut error_sum = 0.0;
        let mut largest_error = 0.0_f64;
        let mut pair_count = 0;
        for local in 0..self.node_count {
            for remote in local + 1..self.node_count {
                let estimate = trackers[local]
                    .local()
                    .distance_secs_to(trackers[remote].local());
                let actual = (self.rtt)(local, remote);
                let error = (estimate - actual).abs() / actual;
                error_sum += error;
                largest_error = largest_error.max(error);
                pair_count += 1;
            }
        }
        (error_sum / f64::from(pair_count), largest_error)
    }

    /// Runs the simulation with several seeds, and checks the average and the largest relative
    /// error of the runs.
    fn assert_errors_within(&self, average_max: f64, largest_max: f64) {
        let runs = (0..SEED_COUNT).map(|seed| {
            let mut trackers = new_trackers(self.node_count, Coordinate::DIMENSIONS);
            self.run(&mut trackers, CYCLE_COUNT, seed);
            assert!(trackers.iter().all(|tracker| tracker.reset_count() == 0));
            self.relative_errors(&trackers)
        });
        let (averages, largest): (Vec<_>, Vec<_>) = runs.unzip();
        assert_quantiles_within(averages, average_max);
        assert_quantiles_within(largest, largest_max);
    }
}

/// Asserts that the lower quartile of `run_metrics` is within `limit`, and the median within 1.5
/// times `limit`.
fn assert_quantiles_within(mut run_metrics: Vec<f64>, limit: f64) {
    run_metrics.sort_by(f64::total_cmp);
    assert!(
        run_metrics[run_metrics.len() / 4] <= limit,
        "{run_metrics:?}"
    );
    assert!(
        run_metrics[run_metrics.len() / 2] <= 1.5 * limit,
        "{run_metrics:?}"
    );
}

fn euclidean_distance(from: (f64, f64), to: (f64, f64)) -> f64 {
    (from.0 - to.0).hypot(from.1 - to.1)
}

#[test]
fn grid_distances_converge() {
    // A 5 × 5 grid with 10 ms between neighbors.
    let position = |node: usize| ((node % 5) as f64, (node / 5) as f64);
    SimulatedNetwork::new(25, move |from, to| {
        0.010 * euclidean_distance(position(from), position(to))
    })
    .assert_errors_within(0.0016, 0.0230);
}

#[test]
fn noisy_rtts_converge_within_error_limits() {
    let mut rng = StdRng::seed_from_u64(1);
    // The sum of twelve uniform samples is approximately normal. Scale it to a mean of 100 ms and a
    // standard deviation of 10 ms.
    let mut sample_rtt = || {
        let sum: f64 = (0..12).map(|_| rng.random_range(0.0..1.0)).sum();
        0.100 + (sum - 6.0) * 0.010
    };
    let rtt_matrix: Vec<f64> = (0..25 * 25).map(|_| sample_rtt()).collect();
    SimulatedNetwork::new(25, move |from, to| {
        rtt_matrix[from.min(to) * 25 + from.max(to)]
    })
    .assert_errors_within(0.075, 0.33);
}

#[test]
fn height_models_non_euclidean_latency() {
    const RADIUS_SECS: f64 = 0.100;
    const NODE_COUNT: usize = 25;
    let position = |node: usize| {
        let angle = std::f64::consts::TAU * node as f64 / NODE_COUNT as f64;
        (RADIUS_SECS * angle.cos(), RADIUS_SECS * angle.sin())
    };
    // The nodes form a circle. Node 0 is at its center, but twice the radius away from all others.
    // No Euclidean position can explain that, so node 0 must develop a height.
    let network = SimulatedNetwork::new(NODE_COUNT, move |from, to| {
        if from == 0 || to == 0 {
            2.0 * RADIUS_SECS
        } else {
            euclidean_distance(position(from), position(to))
        }
    });
    let runs = (0..SEED_COUNT).map(|seed| {
        let mut trackers = new_trackers(NODE_COUNT, 2);
        network.run(&mut trackers, CYCLE_COUNT, seed);
        let heights: Vec<f64> = trackers
            .iter()
            .map(|tracker| tracker.local().height)
            .collect();
        assert!(heights[0] >= 0.97 * RADIUS_SECS, "{heights:?}");
        let tallest_outer_height = heights[1..].iter().copied().fold(0.0, f64::max);
        let (average, largest) = network.relative_errors(&trackers);
        (tallest_outer_height, (average, largest))
    });
    let (tallest_outer_heights, errors): (Vec<f64>, Vec<_>) = runs.unzip();
    assert_quantiles_within(tallest_outer_heights, 0.03 * RADIUS_SECS);
    let (averages, largest): (Vec<_>, Vec<_>) = errors.into_iter().unzip();
    assert_quantiles_within(averages, 0.0028);
    assert_quantiles_within(largest, 0.064);
}

#[test]
#[ignore = "slow"]
fn gravity_pulls_nodes_toward_origin() {
    // Serf's drift scenario, for which its limit was chosen: a rough square in which only nodes 0
    // and 2 measure the diagonal, and two nodes start at the same corner.
    const SIDE_SECS: f64 = 0.5;
    let network = SimulatedNetwork::new(4, |from, to| {
        if from % 2 == 0 && to % 2 == 0 {
            SIDE_SECS * std::f64::consts::SQRT_2
        } else {
            SIDE_SECS
        }
    });
    let corners = [
        [0.0, 0.0],
        [0.0, SIDE_SECS],
        [SIDE_SECS, SIDE_SECS],
        [SIDE_SECS, SIDE_SECS],
    ];
    let runs = (0..SEED_COUNT).map(|seed| {
        let mut trackers = new_trackers(4, 2);
        for (tracker, corner) in trackers.iter_mut().zip(corners) {
            tracker.local.vec = corner.to_vec();
        }
        network.run(&mut trackers, 1000, seed);
        let initial_offset = center_offset(&trackers);
        network.run(&mut trackers, 10_000, seed + 1);
        center_offset(&trackers) / initial_offset
    });
    // The center must have moved at least 20% closer to the origin.
    assert_quantiles_within(runs.collect(), 0.8);
}

/// Distance of the nodes' center from the origin.
fn center_offset(trackers: &[CoordinateTracker]) -> f64 {
    let midpoint = |axis: usize| {
        let components = trackers.iter().map(|tracker| tracker.local().vec[axis]);
        let low = components.clone().fold(f64::INFINITY, f64::min);
        let high = components.fold(f64::NEG_INFINITY, f64::max);
        f64::midpoint(low, high)
    };
    midpoint(0).hypot(midpoint(1))
}

fn new_tracker() -> CoordinateTracker {
    CoordinateTracker::new(StdRng::seed_from_u64(7))
}

fn try_observe(tracker: &mut CoordinateTracker, remote: Coordinate, rtt: Duration) -> bool {
    tracker.update("peer", remote, rtt).is_ok()
}

#[test]
fn out_of_range_coordinates_are_rejected() {
    let rtt = Duration::from_millis(10);
    for invalid in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, 1.7e308, -1e4] {
        let corruptions: [fn(&mut Coordinate, f64); 4] = [
            |coordinate, invalid| coordinate.vec[7] = invalid,
            |coordinate, invalid| coordinate.error = invalid,
            |coordinate, invalid| coordinate.adjustment = invalid,
            |coordinate, invalid| coordinate.height = invalid,
        ];
        for corrupt in corruptions {
            let mut tracker = new_tracker();
            let mut remote = Coordinate::default();
            corrupt(&mut remote, invalid);
            assert!(!try_observe(&mut tracker, remote, rtt), "{invalid}");
            assert_eq!(*tracker.local(), Coordinate::default());
            assert_eq!(tracker.peer("peer"), None);
        }
    }
    let remote = Coordinate {
        height: -1.0,
        ..Coordinate::default()
    };
    assert!(!try_observe(&mut new_tracker(), remote, rtt));
}

#[test]
fn wrong_dimensions_and_long_rtts_are_rejected() {
    let rtt = Duration::from_millis(10);
    assert!(!try_observe(&mut new_tracker(), zero_coordinate(7), rtt));
    let mut tracker = new_tracker();
    let remote = Coordinate::default();
    assert!(try_observe(&mut tracker, remote.clone(), RTT_MAX));
    let too_long = RTT_MAX + Duration::from_nanos(1);
    assert!(!try_observe(&mut tracker, remote, too_long));
}

#[test]
fn zero_rtt_is_accepted() {
    let mut tracker = new_tracker();
    let remote = Coordinate::default();
    assert!(try_observe(&mut tracker, remote, Duration::ZERO));
    assert!(is_valid_coordinate(tracker.local()));
}

#[test]
fn median_filters_latency_spike() {
    let mut window = Vec::new();
    let medians: Vec<f64> = [0.201, 0.200, 0.207, 1.9, 0.203, 0.199]
        .into_iter()
        .map(|sample| apply_median_filter(&mut window, sample))
        .collect();
    assert_eq!(medians, [0.201, 0.201, 0.201, 0.207, 0.207, 0.203]);
}

#[test]
fn peer_coordinate_is_kept_until_removed() {
    let mut tracker = new_tracker();
    let mut remote = Coordinate::default();
    remote.vec[0] = 0.5;
    try_observe(&mut tracker, remote.clone(), Duration::from_millis(10));
    assert_eq!(tracker.peer("peer"), Some(&remote));
    tracker.remove_peer("peer");
    assert_eq!(tracker.peer("peer"), None);
}

#[test]
fn invalid_local_coordinate_is_reset_and_counted() {
    let mut tracker = new_tracker();
    tracker.local.vec[0] = f64::NAN;
    try_observe(
        &mut tracker,
        Coordinate::default(),
        Duration::from_millis(1),
    );
    assert_eq!(tracker.reset_count(), 1);
    assert_eq!(*tracker.local(), Coordinate::default());
}

proptest! {
    /// The local coordinate stays valid for any coordinates that peers send.
    #[test]
    fn local_coordinate_stays_valid(
        observations in proptest::collection::vec(
            (proptest::collection::vec(-COMPONENT_SECS_MAX..COMPONENT_SECS_MAX, 11), 0u64..11_000_000), 1..50
        )
    ) {
        let mut tracker = new_tracker();
        for (components, rtt_micros) in observations {
            let remote = Coordinate {
                vec: components[..8].to_vec(),
                error: components[8],
                adjustment: components[9],
                height: components[10],
            };
            let _ = tracker.update("peer", remote, Duration::from_micros(rtt_micros));
            prop_assert!(is_valid_coordinate(tracker.local()));
            prop_assert!(tracker.local().error <= Coordinate::ERROR_MAX);
            prop_assert!(tracker.local().height >= Coordinate::HEIGHT_SECS_MIN);
        }
    }
}

/// The expected error is computed with Serf's formulas (`updateVivaldi`).
#[test]
fn first_observation_updates_error_like_serf() {
    let mut tracker = new_trackers(1, 8).remove(0);
    let remote = tracker.local().clone();
    let rtt = Duration::from_millis(100);
    tracker.update("peer", remote, rtt).unwrap();
    // Both nodes start at the origin with a height of 10 µs, so their distance is 20 µs. Both have
    // an error of 1.5, so the observation's weight is `VIVALDI_CE` / 2 = 0.125.
    let relative_error = (0.1 - 0.000_02) / 0.1;
    let expected = 0.125 * relative_error + 0.875 * 1.5;
    let error = tracker.local().error;
    assert!((error - expected).abs() < 1e-9, "{error}, {expected}");
}

#[test]
fn absent_and_nil_fields_are_zero() {
    let decoded = decode_payload(b"\x01\x81\xa3Vec\xc0").expect("decodes");
    let zero = Coordinate {
        vec: Vec::new(),
        error: 0.0,
        adjustment: 0.0,
        height: 0.0,
    };
    assert_eq!(decoded, zero);
}

#[test]
fn unknown_payload_version_is_rejected() {
    let decoded = decode_payload(b"\x02\x80");
    assert!(matches!(
        decoded,
        Err(CoordinateUpdateError::UnsupportedVersion(2))
    ));
}

proptest! {
    #[test]
    fn decoding_arbitrary_payload_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let mut payload = vec![PAYLOAD_VERSION];
        payload.extend(bytes);
        let _ = decode_payload(&payload);
    }
}
