//! Simulated networks, with the error limits of Serf's `coordinate/performance_test.go`.
//!
//! The result of a run depends on the order of measurements, by a factor of three and more. Serf's limits were
//! chosen for one seed of its generator. Here the better runs of several seeds must keep them, and the median run must
//! come close.

use proptest::prelude::*;
use rand::SeedableRng;

use super::*;

const CYCLES: usize = 1000;
const SEEDS: u64 = 7;

fn clients(count: usize, dimensions: usize) -> Vec<CoordinateClient> {
    (0..count as u64)
        .map(|seed| CoordinateClient::with_dimensions(dimensions, StdRng::seed_from_u64(seed)))
        .collect()
}

/// The true round-trip times in seconds.
struct Network {
    nodes: usize,
    rtt: Box<dyn Fn(usize, usize) -> f64>,
}

impl Network {
    fn new(nodes: usize, rtt: impl Fn(usize, usize) -> f64 + 'static) -> Self {
        Self {
            nodes,
            rtt: Box::new(rtt),
        }
    }

    /// In each cycle every node measures the round trip to one other node.
    fn run(&self, clients: &mut [CoordinateClient], cycles: usize, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed);
        for _ in 0..cycles {
            for here in 0..self.nodes {
                let there = rng.random_range(0..self.nodes);
                if here == there {
                    continue;
                }
                let coordinate = clients[there].own().clone();
                let rtt = Duration::from_secs_f64((self.rtt)(here, there));
                let observed = clients[here].observe(&format!("node_{there}"), coordinate, rtt);
                observed.expect("a real observation");
            }
        }
    }

    /// Average and largest relative error of the estimated distances.
    fn errors(&self, clients: &[CoordinateClient]) -> (f64, f64) {
        let (mut sum, mut largest, mut count) = (0.0, 0.0_f64, 0);
        for here in 0..self.nodes {
            for there in here + 1..self.nodes {
                let estimate = clients[here].own().seconds_to(clients[there].own());
                let actual = (self.rtt)(here, there);
                let error = (estimate - actual).abs() / actual;
                sum += error;
                largest = largest.max(error);
                count += 1;
            }
        }
        (sum / f64::from(count), largest)
    }

    fn assert_errors_within(&self, average_max: f64, largest_max: f64) {
        let runs = (0..SEEDS).map(|seed| {
            let mut clients = clients(self.nodes, Coordinate::DIMENSIONS);
            self.run(&mut clients, CYCLES, seed);
            assert!(clients.iter().all(|client| client.resets() == 0));
            self.errors(&clients)
        });
        let (averages, largest): (Vec<_>, Vec<_>) = runs.unzip();
        assert_within(averages, average_max);
        assert_within(largest, largest_max);
    }
}

fn assert_within(mut values: Vec<f64>, limit: f64) {
    values.sort_by(f64::total_cmp);
    assert!(values[values.len() / 4] <= limit, "{values:?}");
    assert!(values[values.len() / 2] <= 1.5 * limit, "{values:?}");
}

fn apart(a: (f64, f64), b: (f64, f64)) -> f64 {
    (a.0 - b.0).hypot(a.1 - b.1)
}

#[test]
fn grid_distances_converge() {
    let place = |node: usize| ((node % 5) as f64, (node / 5) as f64);
    Network::new(25, move |a, b| 0.010 * apart(place(a), place(b)))
        .assert_errors_within(0.0016, 0.0230);
}

#[test]
fn noise_is_averaged() {
    let mut rng = StdRng::seed_from_u64(1);
    // Approximately normal, with a mean of 100 ms and a deviation of 10 ms.
    let mut sample = || {
        let sum: f64 = (0..12).map(|_| rng.random_range(0.0..1.0)).sum();
        0.100 + (sum - 6.0) * 0.010
    };
    let table: Vec<f64> = (0..25 * 25).map(|_| sample()).collect();
    Network::new(25, move |a, b| table[a.min(b) * 25 + a.max(b)]).assert_errors_within(0.075, 0.33);
}

#[test]
fn height_models_non_euclidean_latency() {
    const RADIUS: f64 = 0.100;
    const NODES: usize = 25;
    let place = |node: usize| {
        let angle = std::f64::consts::TAU * node as f64 / NODES as f64;
        (RADIUS * angle.cos(), RADIUS * angle.sin())
    };
    // The first node is in the middle, but at twice the radius from all others. Only a height can explain that.
    let network = Network::new(NODES, move |a, b| {
        if a == 0 || b == 0 {
            2.0 * RADIUS
        } else {
            apart(place(a), place(b))
        }
    });
    let runs = (0..SEEDS).map(|seed| {
        let mut clients = clients(NODES, 2);
        network.run(&mut clients, CYCLES, seed);
        let heights: Vec<f64> = clients.iter().map(|client| client.own().height).collect();
        assert!(heights[0] >= 0.97 * RADIUS, "{heights:?}");
        let others = heights[1..].iter().copied().fold(0.0, f64::max);
        let (average, largest) = network.errors(&clients);
        (others, (average, largest))
    });
    let (others, errors): (Vec<f64>, Vec<_>) = runs.unzip();
    assert_within(others, 0.03 * RADIUS);
    let (averages, largest): (Vec<_>, Vec<_>) = errors.into_iter().unzip();
    assert_within(averages, 0.0028);
    assert_within(largest, 0.064);
}

#[test]
#[ignore = "slow"]
fn gravity_pulls_nodes_toward_origin() {
    const SIDE: f64 = 0.5;
    let network = Network::new(4, |a, b| {
        if a % 2 == 0 && b % 2 == 0 {
            SIDE * std::f64::consts::SQRT_2
        } else {
            SIDE
        }
    });
    let corners = [[0.0, 0.0], [0.0, SIDE], [SIDE, SIDE], [SIDE, SIDE]];
    let runs = (0..SEEDS).map(|seed| {
        let mut clients = clients(4, 2);
        for (client, corner) in clients.iter_mut().zip(corners) {
            client.own.vec = corner.to_vec();
        }
        network.run(&mut clients, 1000, seed);
        let before = off_centre(&clients);
        network.run(&mut clients, 10_000, seed + 1);
        off_centre(&clients) / before
    });
    assert_within(runs.collect(), 0.8);
}

/// Distance of the nodes' center from the origin.
fn off_centre(clients: &[CoordinateClient]) -> f64 {
    let middle = |axis: usize| {
        let places = clients.iter().map(|client| client.own().vec[axis]);
        let low = places.clone().fold(f64::INFINITY, f64::min);
        let high = places.fold(f64::NEG_INFINITY, f64::max);
        f64::midpoint(low, high)
    };
    middle(0).hypot(middle(1))
}

fn client() -> CoordinateClient {
    CoordinateClient::new(StdRng::seed_from_u64(7))
}

fn observe(client: &mut CoordinateClient, there: Coordinate, rtt: Duration) -> bool {
    client.observe("peer", there, rtt).is_ok()
}

#[test]
fn out_of_range_coordinates_are_rejected() {
    let rtt = Duration::from_millis(10);
    for bad in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, 1.7e308, -1e4] {
        let spoilers: [fn(&mut Coordinate, f64); 4] = [
            |c, bad| c.vec[7] = bad,
            |c, bad| c.error = bad,
            |c, bad| c.adjustment = bad,
            |c, bad| c.height = bad,
        ];
        for spoil in spoilers {
            let (mut client, mut there) = (client(), Coordinate::default());
            spoil(&mut there, bad);
            assert!(!observe(&mut client, there, rtt), "{bad}");
            assert_eq!(*client.own(), Coordinate::default());
            assert_eq!(client.peer("peer"), None);
        }
    }
    let there = Coordinate {
        height: -1.0,
        ..Coordinate::default()
    };
    assert!(!observe(&mut client(), there, rtt));
}

#[test]
fn wrong_dimensions_and_long_rtts_are_rejected() {
    let rtt = Duration::from_millis(10);
    assert!(!observe(&mut client(), origin(7), rtt));
    let (mut client, there) = (client(), Coordinate::default());
    assert!(observe(&mut client, there.clone(), RTT_MAX));
    let too_long = RTT_MAX + Duration::from_nanos(1);
    assert!(!observe(&mut client, there, too_long));
}

#[test]
fn zero_rtt_is_accepted() {
    let mut client = client();
    let there = Coordinate::default();
    assert!(observe(&mut client, there, Duration::ZERO));
    assert!(is_valid(client.own()));
}

#[test]
fn median_filters_latency_spike() {
    let mut window = Vec::new();
    let medians: Vec<f64> = [0.201, 0.200, 0.207, 1.9, 0.203, 0.199]
        .into_iter()
        .map(|sample| median(&mut window, sample))
        .collect();
    assert_eq!(medians, [0.201, 0.201, 0.201, 0.207, 0.207, 0.203]);
}

#[test]
fn a_peer_is_remembered_until_forgotten() {
    let mut client = client();
    let mut there = Coordinate::default();
    there.vec[0] = 0.5;
    observe(&mut client, there.clone(), Duration::from_millis(10));
    assert_eq!(client.peer("peer"), Some(&there));
    client.forget("peer");
    assert_eq!(client.peer("peer"), None);
}

#[test]
fn invalid_local_coordinate_is_reset_and_counted() {
    let mut client = client();
    client.own.vec[0] = f64::NAN;
    observe(&mut client, Coordinate::default(), Duration::from_millis(1));
    assert_eq!(client.resets(), 1);
    assert_eq!(*client.own(), Coordinate::default());
}

proptest! {
    /// Whatever numbers other nodes send, this node's coordinate stays valid.
    #[test]
    fn local_coordinate_stays_valid(
        observations in proptest::collection::vec(
            (proptest::collection::vec(-PART_MAX..PART_MAX, 11), 0u64..11_000_000), 1..50
        )
    ) {
        let mut client = client();
        for (parts, rtt_us) in observations {
            let there = Coordinate {
                vec: parts[..8].to_vec(),
                error: parts[8],
                adjustment: parts[9],
                height: parts[10],
            };
            let _ = client.observe("peer", there, Duration::from_micros(rtt_us));
            prop_assert!(is_valid(client.own()));
            prop_assert!(client.own().error <= Coordinate::ERROR_MAX);
            prop_assert!(client.own().height >= Coordinate::HEIGHT_MIN);
        }
    }
}

/// Computed with Serf's formulas (`updateVivaldi`).
#[test]
fn first_observation_updates_error_like_serf() {
    let mut here = clients(1, 8).remove(0);
    let there = here.own().clone();
    let rtt = Duration::from_millis(100);
    here.observe("there", there, rtt).unwrap();
    // Both nodes have an error of 1.5 and a height of 10 µs, so the distance is 20 µs.
    let wrongness = (0.1 - 0.000_02) / 0.1;
    let expected = 0.125 * wrongness + 0.875 * 1.5;
    let error = here.own().error;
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
fn other_versions_are_refused() {
    let refused = decode_payload(b"\x02\x80");
    assert!(matches!(refused, Err(Rejected::Version(2))));
}

proptest! {
    #[test]
    fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let mut payload = vec![VERSION];
        payload.extend(bytes);
        let _ = decode_payload(&payload);
    }
}
