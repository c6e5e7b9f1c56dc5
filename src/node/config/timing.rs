//! The settings that adapt a node to its network: a profile, and individual options on top of it.

use std::time::Duration;

use super::Config;
use crate::cluster::serf::SerfConfig;
use crate::node::Profile;

/// A profile, and the options that override it.
#[derive(Clone, Default)]
pub(super) struct TimingOptions {
    profile: Profile,
    probe_interval: Option<Duration>,
    probe_timeout: Option<Duration>,
    suspicion_mult: Option<u32>,
    gossip_interval: Option<Duration>,
    gossip_nodes: Option<usize>,
    retransmit_mult: Option<u32>,
    push_pull_interval: Option<Duration>,
    reconnect_interval: Option<Duration>,
    direct_only_events: Option<bool>,
    enable_coordinates: Option<bool>,
    enable_compression: Option<bool>,
    packet_bytes: Option<usize>,
}

impl TimingOptions {
    pub(super) const fn apply(&self, serf: &mut SerfConfig) {
        let mut timing = self.profile.timing();
        if let Some(interval) = self.probe_interval {
            timing.probe_interval = interval;
        }
        if let Some(timeout) = self.probe_timeout {
            timing.probe_timeout = timeout;
        }
        if let Some(multiplier) = self.suspicion_mult {
            timing.suspicion_mult = multiplier;
        }
        if let Some(interval) = self.gossip_interval {
            timing.gossip_interval = interval;
        }
        if let Some(count) = self.gossip_nodes {
            timing.gossip_nodes = count;
        }
        if let Some(multiplier) = self.retransmit_mult {
            timing.retransmit_mult = multiplier;
        }
        if let Some(interval) = self.push_pull_interval {
            timing.push_pull_interval = interval;
        }
        if let Some(interval) = self.reconnect_interval {
            timing.reconnect_interval = interval;
        }
        if let Some(is_enabled) = self.direct_only_events {
            timing.direct_only_events = is_enabled;
        }
        serf.gossip.timing = timing;

        serf.enable_coordinates = self.profile.enables_coordinates();
        if let Some(is_enabled) = self.enable_coordinates {
            serf.enable_coordinates = is_enabled;
        }
        if let Some(is_enabled) = self.enable_compression {
            serf.gossip.envelope.compress = is_enabled;
        }
        if let Some(bytes) = self.packet_bytes {
            serf.gossip.envelope.packet_bytes = bytes;
        }
    }
}

/// Timing and traffic. The options override the [profile](Self::profile), and have the names and
/// limits of the agent's options. Durations can be from one millisecond to one year, and numbers
/// from 1 to 1,000. The defaults below are those of [`Profile::Lan`].
impl Config {
    /// Selects the timing for a kind of network. The default is [`Profile::Lan`].
    pub const fn profile(mut self, profile: Profile) -> Self {
        self.timing.profile = profile;
        self
    }

    /// Sets the time between failure detection probes, each of which checks one member. The default
    /// is one second.
    pub const fn probe_interval(mut self, interval: Duration) -> Self {
        self.timing.probe_interval = Some(interval);
        self
    }

    /// Sets how long a probe waits for an ack before it asks other members to try. This must be
    /// shorter than the [probe interval](Self::probe_interval), and should be longer than the
    /// round-trip time. The default is 500 ms.
    pub const fn probe_timeout(mut self, timeout: Duration) -> Self {
        self.timing.probe_timeout = Some(timeout);
        self
    }

    /// Sets how many probe intervals a suspect member has to refute the suspicion, before scaling
    /// by the logarithm of the cluster size. The default is 4.
    pub const fn suspicion_mult(mut self, multiplier: u32) -> Self {
        self.timing.suspicion_mult = Some(multiplier);
        self
    }

    /// Sets the time between gossip rounds, which must not exceed
    /// [`suspicion_mult`](Self::suspicion_mult) probe intervals. The default is 200 ms.
    pub const fn gossip_interval(mut self, interval: Duration) -> Self {
        self.timing.gossip_interval = Some(interval);
        self
    }

    /// Sets the number of members that each gossip round is sent to. The default is 3.
    pub const fn gossip_nodes(mut self, count: usize) -> Self {
        self.timing.gossip_nodes = Some(count);
        self
    }

    /// Sets how often an update is gossiped, before scaling by the logarithm of the cluster size.
    /// The default is 4.
    pub const fn retransmit_mult(mut self, multiplier: u32) -> Self {
        self.timing.retransmit_mult = Some(multiplier);
        self
    }

    /// Sets the time between full state exchanges over TCP, which grows with the cluster size above
    /// 32 members. The default is 30 seconds.
    pub const fn push_pull_interval(mut self, interval: Duration) -> Self {
        self.timing.push_pull_interval = Some(interval);
        self
    }

    /// Sets the longest time between attempts to reach a failed member or a seed. The attempts back
    /// off exponentially up to this value. The default is 30 seconds.
    pub const fn reconnect_interval(mut self, interval: Duration) -> Self {
        self.timing.reconnect_interval = Some(interval);
        self
    }

    /// Stops gossiping this node's events whenever it can send them directly to every member. That
    /// saves traffic, but delays events under packet loss. It is on by default only with
    /// [`Profile::Metered`].
    pub const fn direct_only_events(mut self, is_enabled: bool) -> Self {
        self.timing.direct_only_events = Some(is_enabled);
        self
    }

    /// Computes the network coordinates behind [`Node::rtt`](crate::Node::rtt). This is on by
    /// default, except with [`Profile::Metered`], because a coordinate more than doubles the size
    /// of a probe's ack. Without coordinates, this node knows no round-trip time to other members,
    /// and they know none to this node.
    pub const fn enable_coordinates(mut self, is_enabled: bool) -> Self {
        self.timing.enable_coordinates = Some(is_enabled);
        self
    }

    /// Compresses what this node sends, which saves traffic and costs CPU time. This is on by
    /// default. The node accepts compressed messages in either case.
    pub const fn enable_compression(mut self, is_enabled: bool) -> Self {
        self.timing.enable_compression = Some(is_enabled);
        self
    }

    /// Sets the maximum UDP payload, from 548 to 8,972 bytes. It should not exceed the path's MTU
    /// minus the IP and UDP headers. Larger messages use TCP, and the node limits the segments of
    /// its incoming connections to match, if the system allows that. The default is 1,232 bytes.
    pub const fn packet_bytes(mut self, bytes: usize) -> Self {
        self.timing.packet_bytes = Some(bytes);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::gossip::Timing;

    #[test]
    fn options_override_the_profile_in_either_order() {
        let seconds = Duration::from_secs;
        let tune = |config: Config| {
            config
                .probe_interval(seconds(9))
                .probe_timeout(seconds(2))
                .suspicion_mult(5)
                .gossip_interval(seconds(3))
                .gossip_nodes(6)
                .retransmit_mult(7)
                .push_pull_interval(seconds(80))
                .reconnect_interval(seconds(90))
                .direct_only_events(false)
                .enable_coordinates(true)
                .enable_compression(false)
                .packet_bytes(600)
        };
        let expected = Timing {
            probe_interval: seconds(9),
            probe_timeout: seconds(2),
            suspicion_mult: 5,
            gossip_interval: seconds(3),
            gossip_nodes: 6,
            retransmit_mult: 7,
            push_pull_interval: seconds(80),
            reconnect_interval: seconds(90),
            direct_only_events: false,
            ..Timing::METERED
        };
        for config in [
            tune(Config::new("a")).profile(Profile::Metered),
            tune(Config::new("a").profile(Profile::Metered)),
        ] {
            let serf = config.into_parts().unwrap().0.serf;
            assert_eq!(serf.gossip.timing, expected);
            assert!(serf.enable_coordinates && !serf.gossip.envelope.compress);
            assert_eq!(serf.gossip.envelope.packet_bytes, 600);
        }
        let config = Config::new("a")
            .direct_only_events(true)
            .enable_coordinates(false);
        let serf = config.profile(Profile::Wan).into_parts().unwrap().0.serf;
        assert!(serf.gossip.timing.direct_only_events && !serf.enable_coordinates);
    }
}
