//! Network coordinates: each node computes a position such that the distance between two nodes
//! approximates their round-trip time (RTT).
//!
//! The model is Vivaldi (Dabek et al., "Vivaldi: A Decentralized Network Coordinate System", 2004),
//! in which each RTT measurement acts as a spring that moves the local node. A height represents
//! the latency of the node's access link. The extensions are Serf's (`coordinate/client.go`,
//! `config.go`): a median of the last RTTs filters spikes, an adjustment term absorbs the residual
//! error, and a weak gravity keeps all nodes near the origin. The tuning constants must be Serf's,
//! because all nodes of a cluster share one coordinate space.
//!
//! Invariant: all stored coordinates have a plausible magnitude and the right number of dimensions.
//! If an update violates this, the local coordinate is reset and the reset is counted.

use std::collections::HashMap;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use crate::model::Coordinate;
use crate::util::msgpack;

/// Vivaldi's `c_e`: the maximum weight of one observation in the error estimate.
const VIVALDI_CE: f64 = 0.25;
/// Vivaldi's `c_c`: the maximum fraction of the distance error that one observation can correct.
const VIVALDI_CC: f64 = 0.25;
/// Number of observations that the adjustment term averages.
const ADJUSTMENT_WINDOW_LEN: usize = 20;
/// Number of round-trip times per node that the median filter keeps.
const RTT_WINDOW_LEN: usize = 3;
/// Scales gravity: each update moves a node toward the origin by `(distance / rho)²` seconds.
const GRAVITY_RHO_SECS: f64 = 150.0;
/// Differences below this are treated as zero.
const EPSILON: f64 = 1.0e-6;
/// Longer round-trip times are rejected.
const RTT_MAX: Duration = Duration::from_secs(10);
/// Upper bound for each component of a coordinate, in seconds. Real coordinates are far smaller,
/// because round-trip times are at most [`RTT_MAX`].
const COMPONENT_SECS_MAX: f64 = 1000.0;

/// The version byte of a probe ack's payload. No other version exists.
const PAYLOAD_VERSION: u8 = 1;

/// Why an observation, which is a peer's coordinate and a measured round-trip time, was rejected.
#[derive(Debug, thiserror::Error)]
pub enum CoordinateUpdateError {
    /// The payload has an unknown version byte.
    #[error("unsupported ping version {0}, expected {PAYLOAD_VERSION}")]
    UnsupportedVersion(u8),
    /// The payload is not a valid MessagePack coordinate.
    #[error("malformed coordinate in ack: {0}")]
    Malformed(#[from] rmp_serde::decode::Error),
    /// The peer's coordinate has the wrong dimensions or an out-of-range component.
    #[error(
        "invalid coordinate: wrong dimensionality, a component above {COMPONENT_SECS_MAX}, or a negative height or error"
    )]
    InvalidCoordinate,
    /// The round-trip time is implausible.
    #[error("round-trip time of {0:?} exceeds 10s")]
    RttTooLong(Duration),
}

/// What this node has observed about one peer.
#[derive(Debug, Default)]
struct PeerCoordinate {
    coordinate: Coordinate,
    /// The last round-trip times in seconds, oldest first.
    rtt_samples: Vec<f64>,
}

/// The local node's coordinate, and the last known coordinate of each peer.
#[derive(Debug)]
pub struct CoordinateTracker {
    local: Coordinate,
    /// Boxed to keep the unused slots of the map small.
    peers: HashMap<Box<str>, Box<PeerCoordinate>>,
    /// A ring buffer of recent differences between measured and predicted round-trip times, in
    /// seconds.
    residuals: [f64; ADJUSTMENT_WINDOW_LEN],
    next_residual_index: usize,
    reset_count: u64,
    update_count: u64,
    rng: StdRng,
}

impl CoordinateTracker {
    /// Creates a tracker whose coordinate starts at the origin.
    pub fn new(rng: StdRng) -> Self {
        Self::with_dimensions(Coordinate::DIMENSIONS, rng)
    }

    fn with_dimensions(dimensions: usize, rng: StdRng) -> Self {
        Self {
            local: zero_coordinate(dimensions),
            peers: HashMap::new(),
            residuals: [0.0; ADJUSTMENT_WINDOW_LEN],
            next_residual_index: 0,
            reset_count: 0,
            update_count: 0,
            rng,
        }
    }

    /// This node's coordinate.
    pub const fn local(&self) -> &Coordinate {
        &self.local
    }

    /// The last known coordinate of another node.
    pub fn peer(&self, name: &str) -> Option<&Coordinate> {
        self.peers.get(name).map(|peer| &peer.coordinate)
    }

    /// Number of other nodes with a known coordinate.
    #[cfg(feature = "internal")]
    pub fn peer_count(&self) -> usize {
        self.peers.len()
    }

    /// Removes another node's coordinate.
    pub fn remove_peer(&mut self, name: &str) {
        if self.peers.remove(name).is_some() {
            self.update_count += 1;
        }
    }

    /// Number of times that this node's coordinate was reset.
    pub const fn reset_count(&self) -> u64 {
        self.reset_count
    }

    /// Number of changes to the coordinates.
    pub const fn update_count(&self) -> u64 {
        self.update_count
    }

    /// Updates the local coordinate from a measured round-trip time to the node `name`, whose
    /// coordinate is `remote`. An implausible observation is rejected and changes nothing.
    pub fn update(
        &mut self,
        name: &str,
        remote: Coordinate,
        rtt: Duration,
    ) -> Result<(), CoordinateUpdateError> {
        if remote.vec.len() != self.local.vec.len() || !is_valid_coordinate(&remote) {
            return Err(CoordinateUpdateError::InvalidCoordinate);
        }
        if rtt > RTT_MAX {
            return Err(CoordinateUpdateError::RttTooLong(rtt));
        }

        self.update_count += 1;
        let rtt_secs = self.record_sample(name, &remote, rtt.as_secs_f64());
        self.update_vivaldi(&remote, rtt_secs);
        self.update_adjustment(&remote, rtt_secs);
        self.apply_gravity();
        if !is_valid_coordinate(&self.local) {
            self.reset_count += 1;
            self.local = zero_coordinate(self.local.vec.len());
            self.residuals = [0.0; ADJUSTMENT_WINDOW_LEN];
        }
        Ok(())
    }

    /// Stores a peer's coordinate and round-trip time. Returns the median of the peer's recent
    /// round-trip times.
    fn record_sample(&mut self, name: &str, remote: &Coordinate, rtt_secs: f64) -> f64 {
        // Remove and reinsert the entry, so that the name is allocated only for a new peer.
        let existing = self.peers.remove_entry(name);
        let (name, mut peer) = existing.unwrap_or_else(|| (name.into(), Box::default()));
        peer.coordinate.clone_from(remote);
        let median = apply_median_filter(&mut peer.rtt_samples, rtt_secs);
        self.peers.insert(name, peer);
        median
    }

    /// Applies Vivaldi's spring force. The node with the lower error estimate moves less.
    fn update_vivaldi(&mut self, remote: &Coordinate, rtt_secs: f64) {
        let distance = self.local.distance_secs_to(remote);
        let rtt_secs = rtt_secs.max(EPSILON);
        let relative_error = (distance - rtt_secs).abs() / rtt_secs;
        let weight = self.local.error / (self.local.error + remote.error).max(EPSILON);
        let smoothing = VIVALDI_CE * weight;
        self.local.error = (smoothing * relative_error + self.local.error * (1.0 - smoothing))
            .min(Coordinate::ERROR_MAX);
        let force = VIVALDI_CC * weight * (rtt_secs - distance);
        self.apply_force(remote, force);
    }

    /// Sets the adjustment term to half of the mean residual, which is the measured minus the
    /// predicted round-trip time. Each node corrects only half, because a distance includes the
    /// adjustments of both ends.
    fn update_adjustment(&mut self, remote: &Coordinate, rtt_secs: f64) {
        let residual = rtt_secs - self.local.raw_distance_secs_to(remote);
        if let Some(slot) = self.residuals.get_mut(self.next_residual_index) {
            *slot = residual;
        }
        self.next_residual_index = (self.next_residual_index + 1) % ADJUSTMENT_WINDOW_LEN;
        let residual_sum: f64 = self.residuals.iter().sum();
        self.local.adjustment = residual_sum / (2.0 * ADJUSTMENT_WINDOW_LEN as f64);
    }

    /// Pulls the coordinate toward the origin, with a force that grows quadratically with the
    /// distance.
    fn apply_gravity(&mut self) {
        let center = zero_coordinate(self.local.vec.len());
        let scaled_distance = center.distance_secs_to(&self.local) / GRAVITY_RHO_SECS;
        self.apply_force(&center, -scaled_distance * scaled_distance);
    }

    /// Moves this node away from `remote` by `force` seconds, or toward it if `force` is negative.
    fn apply_force(&mut self, remote: &Coordinate, force: f64) {
        let (direction, distance) = self.direction_from(remote);
        for (component, unit_component) in self.local.vec.iter_mut().zip(direction) {
            *component += unit_component * force;
        }
        if distance > EPSILON {
            let height = self.local.height;
            let new_height = (height + remote.height) * force / distance + height;
            // `f64::max` would replace NaN with the minimum, and so hide an invalid height.
            self.local.height = if new_height < Coordinate::HEIGHT_SECS_MIN {
                Coordinate::HEIGHT_SECS_MIN
            } else {
                new_height
            };
        }
    }

    /// Returns the unit vector from `remote` to this node, and their Euclidean distance. If the two
    /// coincide, as all nodes do at startup, the direction is random so that they can separate.
    fn direction_from(&mut self, remote: &Coordinate) -> (Vec<f64>, f64) {
        let component_pairs = self.local.vec.iter().zip(&remote.vec);
        let difference: Vec<f64> = component_pairs
            .map(|(local, remote)| local - remote)
            .collect();
        if let Some((unit, magnitude)) = normalize(difference) {
            return (unit, magnitude);
        }

        let components = self.local.vec.iter();
        let random_vector = components
            .map(|_| self.rng.random_range(-0.5..0.5))
            .collect();
        match normalize(random_vector) {
            Some((unit, _)) => (unit, 0.0),
            None => (Vec::new(), 0.0),
        }
    }
}

/// Adds a round-trip time and returns the median of the window. With two samples, returns the
/// larger.
fn apply_median_filter(rtt_samples: &mut Vec<f64>, rtt_secs: f64) -> f64 {
    if rtt_samples.len() == RTT_WINDOW_LEN {
        rtt_samples.remove(0);
    }
    rtt_samples.push(rtt_secs);
    let mut sorted = rtt_samples.clone();
    sorted.sort_by(f64::total_cmp);
    sorted[sorted.len() / 2]
}

/// A coordinate at the origin, with the initial height and error estimate.
fn zero_coordinate(dimensions: usize) -> Coordinate {
    Coordinate {
        vec: vec![0.0; dimensions],
        ..Coordinate::default()
    }
}

/// Whether all components are within `COMPONENT_SECS_MAX`, and the error and the height are not
/// negative.
fn is_valid_coordinate(coordinate: &Coordinate) -> bool {
    // NaN fails both checks.
    let is_in_range = |value: f64| value.abs() <= COMPONENT_SECS_MAX;
    let is_nonnegative_in_range = |value: f64| (0.0..=COMPONENT_SECS_MAX).contains(&value);
    coordinate.vec.iter().copied().all(is_in_range)
        && is_in_range(coordinate.adjustment)
        && is_nonnegative_in_range(coordinate.error)
        && is_nonnegative_in_range(coordinate.height)
}

/// Scales a vector to unit length. Returns the unit vector and the original length, or `None` if
/// the length is close to zero.
fn normalize(mut vector: Vec<f64>) -> Option<(Vec<f64>, f64)> {
    let magnitude = vector
        .iter()
        .map(|component| component * component)
        .sum::<f64>()
        .sqrt();
    if magnitude <= EPSILON {
        return None;
    }
    for component in &mut vector {
        *component /= magnitude;
    }
    Some((vector, magnitude))
}

/// Encodes a coordinate as the payload of a probe ack: a version byte followed by a MessagePack map
/// (`serf/ping_delegate.go`).
pub fn encode_payload(coordinate: &Coordinate) -> Vec<u8> {
    let mut bytes = vec![PAYLOAD_VERSION];
    msgpack::write_legacy(&mut bytes, coordinate);
    bytes
}

/// Decodes a coordinate from the payload of a probe ack.
pub fn decode_payload(bytes: &[u8]) -> Result<Coordinate, CoordinateUpdateError> {
    match bytes.split_first() {
        Some((&PAYLOAD_VERSION, encoded_coordinate)) => Ok(msgpack::decode(encoded_coordinate)?),
        Some((&version, _)) => Err(CoordinateUpdateError::UnsupportedVersion(version)),
        None => Err(CoordinateUpdateError::UnsupportedVersion(0)),
    }
}

#[cfg(test)]
mod tests;
