//! Intervals and timeouts: memberlist's profiles, and how they scale with the cluster.
//!
//! Source: hashicorp/memberlist, `config.go` (`DefaultLANConfig`, `DefaultWANConfig`,
//! `DefaultLocalConfig`) and `util.go` (`suspicionTimeout`, `retransmitLimit`, `pushPullScale`).

use std::ops::RangeInclusive;
use std::time::Duration;

use super::membership::record::NodeId;
use crate::model::{InvalidField, InvalidValue, StreamId, check_duration_within, check_in_range};
use crate::util::timer_wheel::TimerWheel;

/// Shortest valid interval or timeout. The timer wheel has millisecond resolution.
pub(crate) const TIMING_DURATION_MIN: Duration = Duration::from_millis(1);
/// Longest valid interval or timeout. A year does not overflow even when scaled by all multipliers.
pub(crate) const TIMING_DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// Upper bound for multipliers, and for the fan-out of gossip rounds and indirect probes.
const MULTIPLIER_MAX: u32 = 1000;
/// Cluster size above which the push/pull interval grows (memberlist's `pushPullScaleThreshold`).
const PUSH_PULL_SCALE_THRESHOLD: usize = 32;
/// Valid values of [`Timing::broadcast_rate`].
const BROADCAST_RATE_RANGE: RangeInclusive<usize> = 1024..=1024 * 1024 * 1024;

/// Intervals, timeouts and multipliers of the protocol. Start from a profile and override
/// individual fields.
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
/// | `is_broadcast_rate_strict` | false | true | false | true | false |
/// | `direct_only_events` | false | false | false | true | false |
/// | `is_wide_area` | false | true | false | true | false |
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Timing {
    /// Time between probes. Each probe targets one node.
    pub probe_interval: Duration,
    /// Time to wait for an ack before indirect probes start.
    pub probe_timeout: Duration,
    /// Number of nodes that are asked for an indirect probe.
    pub indirect_checks: usize,
    /// Scales the minimum suspicion timeout, which is
    /// `suspicion_mult * max(1, log10(cluster size))` probe intervals.
    pub suspicion_mult: u32,
    /// Maximum suspicion timeout, as a multiple of the minimum. It applies until other nodes
    /// confirm the suspicion.
    pub suspicion_max_mult: u32,
    /// Scales the number of transmissions of each broadcast, which is
    /// `retransmit_mult * ceil(log10(cluster size + 1))`.
    pub retransmit_mult: u32,
    /// Time between gossip rounds.
    pub gossip_interval: Duration,
    /// Number of nodes that a gossip round is sent to.
    pub gossip_nodes: usize,
    /// How long departed nodes keep receiving gossip, so that a node that was wrongly declared
    /// failed can refute.
    pub gossip_to_the_dead: Duration,
    /// Time between push/pulls (full state exchanges) in a cluster of up to 32 nodes. Larger
    /// clusters wait longer.
    pub push_pull_interval: Duration,
    /// How long a stream may make no progress. A stream that transfers at least 1 KiB per second
    /// does not time out.
    pub stream_timeout: Duration,
    /// Exclusive upper bound of Lifeguard's local health score. An unhealthy node multiplies the
    /// duration of its probes by the score plus one.
    pub awareness_max: u32,
    /// Longest time between two attempts to reach a failed member or a seed, counting the attempts
    /// of all nodes together. The attempts back off exponentially from `probe_interval` to this
    /// value.
    pub reconnect_interval: Duration,
    /// Maximum rate at which this node sends local events, queries and updates, in bytes per
    /// second, summed over all receivers and including packet headers. At least 1,024.
    pub broadcast_rate: usize,
    /// Whether `broadcast_rate` describes the link, so that requests count toward it and events
    /// never exceed it. Otherwise, a congestion window paces requests, and events may go faster
    /// while all members keep up.
    pub is_broadcast_rate_strict: bool,
    /// Whether this node's events are not gossiped if it can send them directly to every member.
    /// That saves most of their traffic, but delays them under packet loss and when a path breaks.
    pub direct_only_events: bool,
    /// Whether the links are so slow or so costly that compression is always worth its latency.
    pub is_wide_area: bool,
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
        is_broadcast_rate_strict: false,
        direct_only_events: false,
        is_wide_area: false,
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
        is_broadcast_rate_strict: true,
        is_wide_area: true,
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

    /// Profile for links that are billed by volume. It accepts a failure detection time of up to
    /// four minutes in return for little idle traffic. Events are sent as promptly as with
    /// [`WAN`](Self::WAN). To save more, turn off network coordinates, which make up most of an
    /// ack.
    pub const METERED: Self = Self {
        probe_interval: Duration::from_secs(30),
        probe_timeout: Duration::from_secs(5),
        suspicion_mult: 1,
        gossip_to_the_dead: Duration::from_secs(120),
        push_pull_interval: Duration::from_secs(1800),
        reconnect_interval: Duration::from_secs(300),
        direct_only_events: true,
        ..Self::WAN
    };

    /// Profile for detecting failures within a second on a local network. A node that stalls for
    /// about as long is declared failed too.
    pub const FAST: Self = Self {
        probe_interval: Duration::from_millis(100),
        probe_timeout: Duration::from_millis(40),
        suspicion_mult: 3,
        gossip_interval: Duration::from_millis(50),
        ..Self::LAN
    };

    /// Checks that every value is in range, and that a probe leaves time for its indirect probes.
    pub(crate) fn validate(&self) -> Result<(), InvalidField> {
        for (field, duration) in [
            ("timing.probe_interval", self.probe_interval),
            ("timing.probe_timeout", self.probe_timeout),
            ("timing.gossip_interval", self.gossip_interval),
            ("timing.push_pull_interval", self.push_pull_interval),
            ("timing.stream_timeout", self.stream_timeout),
            ("timing.reconnect_interval", self.reconnect_interval),
        ] {
            check_duration_within(field, duration, TIMING_DURATION_MIN..=TIMING_DURATION_MAX)?;
        }
        let gossip_to_the_dead = self.gossip_to_the_dead;
        check_duration_within(
            "timing.gossip_to_the_dead",
            gossip_to_the_dead,
            Duration::ZERO..=TIMING_DURATION_MAX,
        )?;
        for (field, multiplier) in [
            ("timing.suspicion_mult", self.suspicion_mult),
            ("timing.suspicion_max_mult", self.suspicion_max_mult),
            ("timing.retransmit_mult", self.retransmit_mult),
            ("timing.awareness_max", self.awareness_max),
        ] {
            check_in_range(field, multiplier as usize, 1..=MULTIPLIER_MAX as usize)?;
        }
        let fan_out_max = MULTIPLIER_MAX as usize;
        check_in_range("timing.gossip_nodes", self.gossip_nodes, 1..=fan_out_max)?;
        let indirect_checks = self.indirect_checks;
        check_in_range("timing.indirect_checks", indirect_checks, 0..=fan_out_max)?;
        check_in_range(
            "timing.broadcast_rate",
            self.broadcast_rate,
            BROADCAST_RATE_RANGE,
        )?;
        if self.probe_timeout >= self.probe_interval {
            let reason = InvalidValue::ProbeTimeoutTooLong {
                timeout: self.probe_timeout,
                interval: self.probe_interval,
            };
            return Err(InvalidField::new("timing.probe_timeout", reason));
        }
        Ok(())
    }

    /// Checks the timing that an operator or an application has chosen. Beyond
    /// [`validate`](Self::validate), gossip must be frequent enough to refute a suspicion. The
    /// error has the name of the option.
    pub(crate) fn validate_options(&self) -> Result<(), InvalidField> {
        self.validate().map_err(|error| {
            InvalidField::new(error.field.trim_start_matches("timing."), error.reason)
        })?;
        // The suspicion timeout grows with the cluster size, so a cluster of one node has the
        // shortest.
        let interval = self.gossip_interval;
        let timeout = self.suspicion_timeout_min(1);
        if interval > timeout {
            let reason = InvalidValue::GossipSlowerThanSuspicion { interval, timeout };
            return Err(InvalidField::new("gossip_interval", reason));
        }
        Ok(())
    }

    /// Whether to compress the messages that an application waits for. On a LAN, LZW takes longer
    /// than sending the bytes that it would save. A low `broadcast_rate` shows a slow link too.
    pub(crate) const fn compresses_urgent_messages(&self) -> bool {
        self.is_wide_area || self.broadcast_rate <= Self::WAN.broadcast_rate
    }

    /// How long TCP may get no acknowledgment on a connection for user messages. Even the minimum
    /// allows two retransmissions.
    pub(crate) fn user_timeout(&self) -> Duration {
        (self.stream_timeout / 5).max(Duration::from_secs(1))
    }

    /// Minimum suspicion timeout for a cluster size.
    pub fn suspicion_timeout_min(&self, cluster_size: usize) -> Duration {
        let scale = libm::log10(cluster_size.max(1) as f64).max(1.0);
        // Rounded down to thousandths, as in memberlist.
        let thousandths = (scale * 1000.0) as u32;
        self.probe_interval * self.suspicion_mult * thousandths / 1000
    }

    /// Maximum suspicion timeout for a cluster size. It applies while there are no confirmations.
    pub fn suspicion_timeout_max(&self, cluster_size: usize) -> Duration {
        self.suspicion_timeout_min(cluster_size) * self.suspicion_max_mult
    }

    /// Number of confirmations that reduce the suspicion timeout to its minimum; 0 if the cluster
    /// is too small for them.
    pub const fn expected_confirmations(&self, cluster_size: usize) -> u32 {
        // As in memberlist, expect two fewer confirmations than the multiplier. Neither this node
        // nor the suspected node can confirm, so the cluster needs two more members than that.
        let expected = self.suspicion_mult.saturating_sub(2);
        if cluster_size < expected as usize + 2 {
            0
        } else {
            expected
        }
    }

    /// Number of transmissions of a broadcast for a cluster size.
    pub fn retransmit_limit(&self, cluster_size: usize) -> u32 {
        self.retransmit_mult * decimal_digit_count(cluster_size)
    }

    /// Time between push/pulls for a cluster size. Above 32 nodes, each doubling adds one interval.
    pub fn push_pull_interval(&self, cluster_size: usize) -> Duration {
        let size_factor = cluster_size
            .div_ceil(PUSH_PULL_SCALE_THRESHOLD)
            .next_power_of_two();
        self.push_pull_interval * (size_factor.ilog2() + 1)
    }
}

/// Returns the number of decimal digits in `cluster_size`. This equals memberlist's
/// `ceil(log10(cluster_size + 1))`, but needs no floating point.
pub fn decimal_digit_count(cluster_size: usize) -> u32 {
    let mut digit_count = 0;
    let mut power_of_ten = 1usize;
    while power_of_ten <= cluster_size {
        digit_count += 1;
        power_of_ten = power_of_ten.saturating_mul(10);
    }
    digit_count
}

/// The timer wheel that all components of a gossip node share.
pub(crate) type GossipTimers = TimerWheel<GossipTimer>;

/// What to do when a timer fires.
#[derive(Debug, Clone, Copy)]
pub(crate) enum GossipTimer {
    /// Begin the next probe.
    Probe,
    /// The direct ping with this nonce has timed out: start the indirect probes and the TCP ping.
    ProbeTimeout(u32),
    /// End the probe with this nonce.
    ProbeEnd(u32),
    /// The next periodic push/pull is due.
    PushPull,
    /// A suspicion timeout expires.
    Suspicion(NodeId),
    /// First step of an address change for Serf agents: send them an alive message with the former
    /// address.
    AnnounceFormerAddr,
    /// Second step of an address change: leave at the former address.
    LeaveFormerAddr,
    /// Last step of an address change: rejoin at the new address.
    RejoinAtNewAddr,
    /// Deadline of a stream.
    Stream(StreamId),
    /// Deadline of the DNS lookup of the join attempt with this ID.
    LookupTimeout(u64),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timing_scales_with_cluster_size_like_memberlist() {
        let lan = Timing::LAN;
        for (cluster_size, suspicion_millis, retransmit_limit, push_pull_secs) in [
            (1, 4_000, 4, 30),
            (3, 4_000, 4, 30),
            (10, 4_000, 8, 30),
            (33, 6_072, 8, 60),
            (100, 8_000, 12, 90),
            (1_000, 12_000, 16, 180),
            (10_000, 16_000, 20, 300),
        ] {
            assert_eq!(
                lan.suspicion_timeout_min(cluster_size).as_millis(),
                suspicion_millis,
                "{cluster_size}"
            );
            assert_eq!(
                lan.retransmit_limit(cluster_size),
                retransmit_limit,
                "{cluster_size}"
            );
            assert_eq!(
                lan.push_pull_interval(cluster_size).as_secs(),
                push_pull_secs,
                "{cluster_size}"
            );
        }
        assert_eq!(lan.suspicion_timeout_max(10), Duration::from_secs(24));
    }

    /// Rebuilds each row of the table in the documentation of `Timing` from the profiles' `Debug`
    /// output, and looks for it in this file.
    #[test]
    fn documented_profiles_match_constants() {
        let profiles = [
            Timing::LAN,
            Timing::WAN,
            Timing::LOCAL,
            Timing::METERED,
            Timing::FAST,
        ];
        // Each profile becomes a list of alternating field names and values.
        let profile_tokens = profiles.map(|profile| {
            let debug_output = format!("{profile:?}").replace("Timing { ", "");
            let debug_output = debug_output.replace(" }", "").replace(": ", ", ");
            debug_output
                .split(", ")
                .map(str::to_owned)
                .collect::<Vec<_>>()
        });
        for (index, field) in profile_tokens[0].iter().enumerate().step_by(2) {
            let values = profile_tokens.each_ref().map(|tokens| &*tokens[index + 1]);
            let row = format!("/// | `{field}` | {} |", values.join(" | "));
            assert!(include_str!("timing.rs").contains(&row), "{row}");
        }
    }

    #[test]
    fn small_clusters_expect_no_confirmations() {
        assert_eq!(Timing::LAN.expected_confirmations(3), 0);
        assert_eq!(Timing::LAN.expected_confirmations(4), 2);
        assert_eq!(Timing::LOCAL.expected_confirmations(2), 0);
        assert_eq!(Timing::LOCAL.expected_confirmations(3), 1);
    }

    #[test]
    fn intervals_above_one_year_are_rejected() {
        for (days, is_valid) in [(1, true), (365, true), (366, false)] {
            let timing = Timing {
                push_pull_interval: Duration::from_secs(days * 24 * 60 * 60),
                ..Timing::LAN
            };
            assert_eq!(timing.validate().is_ok(), is_valid, "{days}");
        }
    }
}
