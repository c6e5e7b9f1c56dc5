//! Intervals and timeouts: memberlist's profiles, and how they scale with the cluster.
//!
//! Source: hashicorp/memberlist, `config.go` (`DefaultLANConfig`, `DefaultWANConfig`, `DefaultLocalConfig`) and
//! `util.go` (`suspicionTimeout`, `retransmitLimit`, `pushPullScale`).

use std::ops::RangeInclusive;
use std::time::Duration;

use super::membership::table::NodeId;
use crate::model::{InvalidField, StreamId, check_within};
use crate::util::timer_wheel::TimerWheel;

/// Bounds for intervals and timeouts. The timer wheel has millisecond resolution, and a year does not overflow when scaled by
/// all multipliers.
pub(crate) const TIME_MIN: Duration = Duration::from_millis(1);
pub(crate) const TIME_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// Upper bound for multipliers, and for the fan-out of gossip rounds and indirect probes.
const FACTOR_MAX: u32 = 1000;
/// Valid values of [`Timing::broadcast_rate`].
const BROADCAST_RATES: RangeInclusive<usize> = 1024..=1024 * 1024 * 1024;

/// Intervals, timeouts and multipliers of the protocol. Take a profile and change what should differ.
///
/// | | [`LAN`](Self::LAN) | [`WAN`](Self::WAN) | [`LOCAL`](Self::LOCAL) | [`METERED`](Self::METERED) | [`FAST`](Self::FAST) |
/// |---|---|---|---|---|---|
/// | `probe_interval` | 1s | 5s | 1s | 30s | 100ms |
/// | `probe_timeout` | 500ms | 3s | 200ms | 5s | 40ms |
/// | `indirect_checks` | 3 | 3 | 1 | 3 | 3 |
/// | `suspicion_mult` | 4 | 6 | 3 | 1 | 3 |
/// | `suspicion_max_mult` | 6 | 6 | 6 | 6 | 6 |
/// | `retransmit_mult` | 4 | 4 | 2 | 4 | 4 |
/// | `gossip_interval` | 200ms | 500ms | 100ms | 500ms | 50ms |
/// | `gossip_nodes` | 3 | 4 | 3 | 4 | 3 |
/// | `gossip_to_the_dead` | 30s | 60s | 15s | 120s | 30s |
/// | `push_pull_interval` | 30s | 60s | 15s | 1800s | 30s |
/// | `stream_timeout` | 10s | 30s | 1s | 30s | 10s |
/// | `awareness_max` | 8 | 8 | 8 | 8 | 8 |
/// | `reconnect_interval` | 30s | 60s | 30s | 300s | 30s |
/// | `broadcast_rate` | 8388608 | 1048576 | 8388608 | 1048576 | 8388608 |
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Timing {
    /// Time between probes. Each probes one node.
    pub probe_interval: Duration,
    /// Time to wait for an ack before indirect probes start.
    pub probe_timeout: Duration,
    /// Number of nodes that are asked for an indirect probe.
    pub indirect_checks: usize,
    /// Minimum suspicion timeout, in probe intervals, multiplied by log10 of the cluster size.
    pub suspicion_mult: u32,
    /// Maximum suspicion timeout, as a multiple of the minimum. It applies until other nodes confirm the suspicion.
    pub suspicion_max_mult: u32,
    /// Transmissions of each broadcast, multiplied by log10 of the cluster size.
    pub retransmit_mult: u32,
    /// Time between gossip rounds.
    pub gossip_interval: Duration,
    /// Number of nodes that a gossip round is sent to.
    pub gossip_nodes: usize,
    /// How long dead nodes keep receiving gossip, so that they can refute.
    pub gossip_to_the_dead: Duration,
    /// Time between push/pulls, in a small cluster.
    pub push_pull_interval: Duration,
    /// How long a stream may make no progress. A stream that transfers at least 1 KiB per second does not time out.
    pub stream_timeout: Duration,
    /// Exclusive upper bound of the health score.
    pub awareness_max: u32,
    /// Longest time between two attempts of the whole cluster to reach a failed member or a seed. The attempts back off
    /// exponentially from `probe_interval` to this value.
    pub reconnect_interval: Duration,
    /// Maximum rate at which this node sends its own events, queries and updates, in bytes per
    /// second, summed over all receivers and including packet headers. At least 1,024.
    pub broadcast_rate: usize,
}

impl Default for Timing {
    fn default() -> Self {
        Self::LAN
    }
}

impl Timing {
    /// Profile for a local network.
    pub const LAN: Self = Self {
        probe_interval: Duration::from_secs(1),
        probe_timeout: Duration::from_millis(500),
        indirect_checks: 3,
        suspicion_mult: 4,
        suspicion_max_mult: 6,
        retransmit_mult: 4,
        gossip_interval: Duration::from_millis(200),
        gossip_nodes: 3,
        gossip_to_the_dead: Duration::from_secs(30),
        push_pull_interval: Duration::from_secs(30),
        stream_timeout: Duration::from_secs(10),
        awareness_max: 8,
        reconnect_interval: Duration::from_secs(30),
        broadcast_rate: 8 * 1024 * 1024,
    };

    /// Profile for wide area networks.
    pub const WAN: Self = Self {
        probe_interval: Duration::from_secs(5),
        probe_timeout: Duration::from_secs(3),
        suspicion_mult: 6,
        gossip_interval: Duration::from_millis(500),
        gossip_nodes: 4,
        gossip_to_the_dead: Duration::from_secs(60),
        push_pull_interval: Duration::from_secs(60),
        stream_timeout: Duration::from_secs(30),
        reconnect_interval: Duration::from_secs(60),
        broadcast_rate: 1024 * 1024,
        ..Self::LAN
    };

    /// Profile for the loopback interface.
    pub const LOCAL: Self = Self {
        probe_timeout: Duration::from_millis(200),
        indirect_checks: 1,
        suspicion_mult: 3,
        retransmit_mult: 2,
        gossip_interval: Duration::from_millis(100),
        gossip_to_the_dead: Duration::from_secs(15),
        push_pull_interval: Duration::from_secs(15),
        stream_timeout: Duration::from_secs(1),
        ..Self::LAN
    };

    /// Profile for links that are billed by volume. It trades failure detection time, up to four minutes, for little idle traffic.
    /// Events are sent as promptly as with [`WAN`](Self::WAN). Also turn off network coordinates, which are most of an ack.
    pub const METERED: Self = Self {
        probe_interval: Duration::from_secs(30),
        probe_timeout: Duration::from_secs(5),
        suspicion_mult: 1,
        gossip_to_the_dead: Duration::from_secs(120),
        push_pull_interval: Duration::from_secs(1800),
        reconnect_interval: Duration::from_secs(300),
        ..Self::WAN
    };

    /// Profile for detecting failures within a second on a local network. A node that stalls for about as long is declared failed too.
    pub const FAST: Self = Self {
        probe_interval: Duration::from_millis(100),
        probe_timeout: Duration::from_millis(40),
        suspicion_mult: 3,
        gossip_interval: Duration::from_millis(50),
        ..Self::LAN
    };

    /// Validates the values.
    pub(crate) fn check(&self) -> Result<(), InvalidField> {
        for (field, time) in [
            ("timing.probe_interval", self.probe_interval),
            ("timing.probe_timeout", self.probe_timeout),
            ("timing.gossip_interval", self.gossip_interval),
            ("timing.push_pull_interval", self.push_pull_interval),
            ("timing.stream_timeout", self.stream_timeout),
            ("timing.reconnect_interval", self.reconnect_interval),
        ] {
            check_within(field, time, TIME_MIN..=TIME_MAX)?;
        }
        let to_the_dead = self.gossip_to_the_dead;
        check_within(
            "timing.gossip_to_the_dead",
            to_the_dead,
            Duration::ZERO..=TIME_MAX,
        )?;
        for (field, mult) in [
            ("timing.suspicion_mult", self.suspicion_mult),
            ("timing.suspicion_max_mult", self.suspicion_max_mult),
            ("timing.retransmit_mult", self.retransmit_mult),
            ("timing.awareness_max", self.awareness_max),
        ] {
            check_within(field, mult, 1..=FACTOR_MAX)?;
        }
        let nodes_max = FACTOR_MAX as usize;
        check_within("timing.gossip_nodes", self.gossip_nodes, 1..=nodes_max)?;
        let indirect_checks = self.indirect_checks;
        check_within("timing.indirect_checks", indirect_checks, 0..=nodes_max)?;
        check_within(
            "timing.broadcast_rate",
            self.broadcast_rate,
            BROADCAST_RATES,
        )?;
        if self.probe_timeout >= self.probe_interval {
            let reason = format!(
                "{:?} must be shorter than the probe_interval of {:?}, to leave time for indirect probes",
                self.probe_timeout, self.probe_interval
            );
            return Err(InvalidField::new("timing.probe_timeout", reason));
        }
        Ok(())
    }

    /// Minimum suspicion timeout in a cluster of `nodes`.
    pub fn suspicion_min(&self, nodes: usize) -> Duration {
        let scale = libm::log10(nodes.max(1) as f64).max(1.0);
        // Rounded down to thousandths, as in memberlist.
        let thousandths = (scale * 1000.0) as u32;
        self.probe_interval * self.suspicion_mult * thousandths / 1000
    }

    /// Maximum suspicion timeout in a cluster of `nodes`, without confirmations.
    pub fn suspicion_max(&self, nodes: usize) -> Duration {
        self.suspicion_min(nodes) * self.suspicion_max_mult
    }

    /// Number of confirmations that reduce the suspicion timeout to its minimum; 0 if the cluster is too small for
    /// them.
    pub const fn confirmations(&self, nodes: usize) -> u32 {
        let expected = self.suspicion_mult.saturating_sub(2);
        if nodes < expected as usize + 2 {
            0
        } else {
            expected
        }
    }

    /// Number of transmissions of a broadcast in a cluster of `nodes`.
    pub fn retransmit_limit(&self, nodes: usize) -> u32 {
        self.retransmit_mult * log10_ceil(nodes)
    }

    /// Time between push/pulls in a cluster of `nodes`. Above 32 nodes, each doubling adds one interval.
    pub fn push_pull_interval(&self, nodes: usize) -> Duration {
        let doublings = nodes.div_ceil(32).next_power_of_two();
        self.push_pull_interval * (doublings.ilog2() + 1)
    }
}

/// `ceil(log10(nodes + 1))`, without floating point.
pub fn log10_ceil(nodes: usize) -> u32 {
    let mut powers = 0;
    let mut power = 1usize;
    while power <= nodes {
        powers += 1;
        power = power.saturating_mul(10);
    }
    powers
}

/// The timers of a node.
pub(crate) type Timers = TimerWheel<Timer>;

/// The purpose of a timer.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Timer {
    /// Begin the next probe.
    Probe,
    /// Start indirect probes.
    ProbeTimeout(u32),
    /// End the probe.
    ProbeEnd(u32),
    /// Begin the next push/pull.
    PushPull,
    /// End a suspicion.
    Suspicion(NodeId),
    /// The steps of an address change for Serf agents: claim to be alive at the former address, leave, and rejoin at the new
    /// address.
    ClaimFormer,
    LeaveFormer,
    ReturnFromFormer,
    /// Deadline of a stream.
    Stream(StreamId),
    /// Deadline of a name lookup.
    Resolve(u64),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timing_scales_with_cluster_size_like_memberlist() {
        let lan = Timing::LAN;
        for (nodes, suspicion, retransmits, push_pull) in [
            (1, 4_000, 4, 30),
            (3, 4_000, 4, 30),
            (10, 4_000, 8, 30),
            (33, 6_072, 8, 60),
            (100, 8_000, 12, 90),
            (1_000, 12_000, 16, 180),
            (10_000, 16_000, 20, 300),
        ] {
            assert_eq!(lan.suspicion_min(nodes).as_millis(), suspicion, "{nodes}");
            assert_eq!(lan.retransmit_limit(nodes), retransmits, "{nodes}");
            assert_eq!(
                lan.push_pull_interval(nodes).as_secs(),
                push_pull,
                "{nodes}"
            );
        }
        assert_eq!(lan.suspicion_max(10), Duration::from_secs(24));
    }

    #[test]
    fn documented_profiles_match_constants() {
        let profiles = [
            Timing::LAN,
            Timing::WAN,
            Timing::LOCAL,
            Timing::METERED,
            Timing::FAST,
        ];
        let profiles = profiles.map(|profile| {
            let text = format!("{profile:?}").replace("Timing { ", "");
            let text = text.replace(" }", "").replace(": ", ", ");
            text.split(", ").map(str::to_owned).collect::<Vec<_>>()
        });
        for (at, name) in profiles[0].iter().enumerate().step_by(2) {
            let values = profiles.each_ref().map(|words| &*words[at + 1]);
            let row = format!("/// | `{name}` | {} |", values.join(" | "));
            assert!(include_str!("timing.rs").contains(&row), "{row}");
        }
    }

    #[test]
    fn small_clusters_expect_no_confirmations() {
        assert_eq!(Timing::LAN.confirmations(3), 0);
        assert_eq!(Timing::LAN.confirmations(4), 2);
        assert_eq!(Timing::LOCAL.confirmations(2), 0);
        assert_eq!(Timing::LOCAL.confirmations(3), 1);
    }

    #[test]
    fn intervals_above_one_year_are_rejected() {
        for (days, is_valid) in [(1, true), (365, true), (366, false)] {
            let timing = Timing {
                push_pull_interval: Duration::from_secs(days * 24 * 60 * 60),
                ..Timing::LAN
            };
            assert_eq!(timing.check().is_ok(), is_valid, "{days}");
        }
    }
}
