//! Network coordinates: each node computes a position such that distances approximate round-trip times.
//!
//! The model is Vivaldi with a height for the access link, extended like Serf's (`coordinate/client.go`,
//! `config.go`): a median of the last round-trip times filters spikes, an adjustment term absorbs what the model can't
//! explain, and a weak gravity keeps all nodes near the origin. The tuning constants must be Serf's, because
//! all nodes of a cluster share one coordinate space.
//!
//! Invariant: all coordinates stored here are of a plausible size and have the right number of dimensions. If the
//! computation ever violates this, this node's coordinate is reset, which is counted.

use std::collections::HashMap;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use crate::model::Coordinate;
use crate::util::msgpack;
use crate::util::sort;

/// Maximum weight of one observation in the error estimate.
const ERROR_SHARE: f64 = 0.25;
/// Maximum fraction of the distance error that one observation can correct.
const MOVE_SHARE: f64 = 0.25;
/// Number of observations that the adjustment term averages.
const ADJUSTMENT_WINDOW: usize = 20;
/// Number of round-trip times per node that the median filter keeps.
const LATENCY_WINDOW: usize = 3;
/// Distance from the origin, in seconds, at which gravity pulls by one second.
const GRAVITY_RHO_SECONDS: f64 = 150.0;
/// Differences below this are treated as zero.
const ZERO_THRESHOLD: f64 = 1.0e-6;
/// Longer round-trip times are rejected.
const RTT_MAX: Duration = Duration::from_secs(10);
/// Upper bound for each component of a coordinate, in seconds. Real coordinates are far smaller, because round-trip times are at
/// most [`RTT_MAX`].
const PART_MAX: f64 = 1000.0;

/// The only version of the encoding.
const VERSION: u8 = 1;

/// Why an observation was rejected.
#[derive(Debug, thiserror::Error)]
pub enum Rejected {
    /// The version of the other node's coordinate is unknown.
    #[error("unsupported ping version {0}, expected {VERSION}")]
    Version(u8),
    /// The other node's coordinate can't be decoded.
    #[error("malformed coordinate in ack: {0}")]
    Malformed(#[from] rmp_serde::decode::Error),
    /// The peer's coordinate has the wrong dimensions or an out-of-range component.
    #[error(
        "invalid coordinate: wrong dimensionality, a component above {PART_MAX}, or a negative height or error"
    )]
    Invalid,
    /// The round-trip time is implausible.
    #[error("round-trip time of {0:?} exceeds 10s")]
    RoundTrip(Duration),
}

#[derive(Debug, Default)]
struct Peer {
    coordinate: Coordinate,
    /// The last round-trip times in seconds, oldest first.
    latencies: Vec<f64>,
}

/// This node's coordinate, and the last known ones of other nodes.
#[derive(Debug)]
pub struct CoordinateClient {
    own: Coordinate,
    /// Boxed to keep the unused slots of the map small.
    peers: HashMap<Box<str>, Box<Peer>>,
    adjustments: [f64; ADJUSTMENT_WINDOW],
    adjustment_at: usize,
    resets: u64,
    rng: StdRng,
}

impl CoordinateClient {
    /// Starts at the origin.
    pub fn new(rng: StdRng) -> Self {
        Self::with_dimensions(Coordinate::DIMENSIONS, rng)
    }

    fn with_dimensions(dimensions: usize, rng: StdRng) -> Self {
        Self {
            own: origin(dimensions),
            peers: HashMap::new(),
            adjustments: [0.0; ADJUSTMENT_WINDOW],
            adjustment_at: 0,
            resets: 0,
            rng,
        }
    }

    /// This node's coordinate.
    pub const fn own(&self) -> &Coordinate {
        &self.own
    }

    /// The last known coordinate of another node.
    pub fn peer(&self, name: &str) -> Option<&Coordinate> {
        self.peers.get(name).map(|peer| &peer.coordinate)
    }

    /// Number of other nodes with a known coordinate.
    pub fn peers(&self) -> usize {
        self.peers.len()
    }

    /// Removes another node's coordinate.
    pub fn forget(&mut self, name: &str) {
        self.peers.remove(name);
    }

    /// Number of times that this node's coordinate was reset.
    pub const fn resets(&self) -> u64 {
        self.resets
    }

    /// Updates this node's coordinate from a round-trip time to the node `name`, whose coordinate is `there`.
    pub fn observe(
        &mut self,
        name: &str,
        there: Coordinate,
        rtt: Duration,
    ) -> Result<(), Rejected> {
        if there.vec.len() != self.own.vec.len() || !is_valid(&there) {
            return Err(Rejected::Invalid);
        }
        if rtt > RTT_MAX {
            return Err(Rejected::RoundTrip(rtt));
        }
        let rtt_seconds = self.remember(name, &there, rtt.as_secs_f64());
        self.pull(&there, rtt_seconds);
        self.adjust(&there, rtt_seconds);
        self.gravitate();
        if !is_valid(&self.own) {
            self.resets += 1;
            self.own = origin(self.own.vec.len());
            self.adjustments = [0.0; ADJUSTMENT_WINDOW];
        }
        Ok(())
    }

    /// Stores another node's coordinate. Returns the median of its last round-trip times.
    fn remember(&mut self, name: &str, there: &Coordinate, rtt_seconds: f64) -> f64 {
        let known = self.peers.remove_entry(name);
        let (name, mut peer) = known.unwrap_or_else(|| (name.into(), Box::default()));
        peer.coordinate.clone_from(there);
        let median = median(&mut peer.latencies, rtt_seconds);
        self.peers.insert(name, peer);
        median
    }

    /// Vivaldi's spring: the node with the lower error estimate moves less.
    fn pull(&mut self, there: &Coordinate, rtt_seconds: f64) {
        let distance = self.own.seconds_to(there);
        let rtt_seconds = rtt_seconds.max(ZERO_THRESHOLD);
        let wrongness = (distance - rtt_seconds).abs() / rtt_seconds;
        let weight = self.own.error / (self.own.error + there.error).max(ZERO_THRESHOLD);
        let share = ERROR_SHARE * weight;
        self.own.error =
            (share * wrongness + self.own.error * (1.0 - share)).min(Coordinate::ERROR_MAX);
        let force = MOVE_SHARE * weight * (rtt_seconds - distance);
        self.push_from(there, force);
    }

    fn adjust(&mut self, there: &Coordinate, rtt_seconds: f64) {
        let unexplained = rtt_seconds - self.own.raw_distance_to(there);
        if let Some(sample) = self.adjustments.get_mut(self.adjustment_at) {
            *sample = unexplained;
        }
        self.adjustment_at = (self.adjustment_at + 1) % ADJUSTMENT_WINDOW;
        let sum: f64 = self.adjustments.iter().sum();
        self.own.adjustment = sum / (2.0 * ADJUSTMENT_WINDOW as f64);
    }

    fn gravitate(&mut self) {
        let centre = origin(self.own.vec.len());
        let ratio = centre.seconds_to(&self.own) / GRAVITY_RHO_SECONDS;
        self.push_from(&centre, -ratio * ratio);
    }

    /// Moves this node away from `there` by `force` seconds, or towards it if that is negative.
    fn push_from(&mut self, there: &Coordinate, force: f64) {
        let (direction, distance) = self.direction_from(there);
        for (place, step) in self.own.vec.iter_mut().zip(direction) {
            *place += step * force;
        }
        if distance > ZERO_THRESHOLD {
            let height = self.own.height;
            let moved = (height + there.height) * force / distance + height;
            // `f64::max` would replace NaN with the minimum, and so hide an invalid height.
            self.own.height = if moved < Coordinate::HEIGHT_MIN {
                Coordinate::HEIGHT_MIN
            } else {
                moved
            };
        }
    }

    /// The unit vector from `there` to this node, and their distance. The vector is random if the distance is 0.
    fn direction_from(&mut self, there: &Coordinate) -> (Vec<f64>, f64) {
        let pairs = self.own.vec.iter().zip(&there.vec);
        let apart: Vec<f64> = pairs.map(|(here, there)| here - there).collect();
        if let Some((unit, length)) = normalize(apart) {
            return (unit, length);
        }
        let any = self.own.vec.iter();
        let any = any.map(|_| self.rng.random_range(-0.5..0.5)).collect();
        normalize(any).map_or_else(|| (Vec::new(), 0.0), |(unit, _)| (unit, 0.0))
    }
}

/// Adds a round-trip time and returns the median of the window. With two samples, returns the larger.
fn median(latencies: &mut Vec<f64>, seconds: f64) -> f64 {
    if latencies.len() == LATENCY_WINDOW {
        latencies.remove(0);
    }
    latencies.push(seconds);
    let mut sorted = latencies.clone();
    sort::by(&mut sorted, f64::total_cmp);
    sorted[sorted.len() / 2]
}

fn origin(dimensions: usize) -> Coordinate {
    Coordinate {
        vec: vec![0.0; dimensions],
        ..Coordinate::default()
    }
}

fn is_valid(coordinate: &Coordinate) -> bool {
    let places = coordinate.vec.iter().chain([&coordinate.adjustment]);
    // NaN fails every range check.
    places.into_iter().all(|part| part.abs() <= PART_MAX)
        && [coordinate.error, coordinate.height]
            .iter()
            .all(|part| (0.0..=PART_MAX).contains(part))
}

fn normalize(mut vector: Vec<f64>) -> Option<(Vec<f64>, f64)> {
    let length = vector.iter().map(|part| part * part).sum::<f64>().sqrt();
    if length <= ZERO_THRESHOLD {
        return None;
    }
    for part in &mut vector {
        *part /= length;
    }
    Some((vector, length))
}

// The encoding of a coordinate in the payload of an ack: a version byte and a MsgPack map (`serf/ping_delegate.go`). Keys
// are written in alphabetical order and read in any order.

/// Encodes a coordinate.
pub fn encode_payload(coordinate: &Coordinate) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    msgpack::write_raw(&mut bytes, coordinate);
    bytes
}

/// Decodes a coordinate.
pub fn decode_payload(bytes: &[u8]) -> Result<Coordinate, Rejected> {
    match bytes.split_first() {
        Some((&VERSION, map)) => Ok(msgpack::decode(map)?),
        version => Err(Rejected::Version(
            version.map_or(0, |(version, _)| *version),
        )),
    }
}

#[cfg(test)]
mod tests;
