//! The settings that adapt a node to its network: a profile, and individual options on top of it.

use std::time::Duration;

use super::Config;
use crate::cluster::serf::SerfConfig;
use crate::node::Profile;

/// Timing and traffic. The options override the [profile](Self::profile), and have the names and
/// limits of the agent's options. Durations can be from one millisecond to one year, and numbers
/// from 1 to 1,000. The defaults below are those of [`Profile::Lan`].
impl Config {
    /// Selects the timing for a kind of network. The default is [`Profile::Lan`].
    pub const fn profile(mut self, profile: Profile) -> Self {
        self.setup.serf.gossip.timing = profile.timing();
        self.setup.serf.enable_coordinates = profile.enables_coordinates();
        self
    }

    /// Sets the time between failure detection probes, each of which checks one member. The default
    /// is one second.
    pub fn probe_interval(self, interval: Duration) -> Self {
        self.with_override(move |serf| serf.gossip.timing.probe_interval = interval)
    }

    /// Sets how long a probe waits for an ack before it asks other members to try. This must be
    /// shorter than the [probe interval](Self::probe_interval), and should be longer than the
    /// round-trip time. The default is 500 ms.
    pub fn probe_timeout(self, timeout: Duration) -> Self {
        self.with_override(move |serf| serf.gossip.timing.probe_timeout = timeout)
    }

    /// Sets how many probe intervals a suspect member has to refute the suspicion, before scaling
    /// by the logarithm of the cluster size. The default is 4.
    pub fn suspicion_mult(self, multiplier: u32) -> Self {
        self.with_override(move |serf| serf.gossip.timing.suspicion_mult = multiplier)
    }

    /// Sets the time between gossip rounds, which must not exceed
    /// [`suspicion_mult`](Self::suspicion_mult) probe intervals. The default is 200 ms.
    pub fn gossip_interval(self, interval: Duration) -> Self {
        self.with_override(move |serf| serf.gossip.timing.gossip_interval = interval)
    }

    /// Sets the number of members that each gossip round is sent to. The default is 3.
    pub fn gossip_nodes(self, count: usize) -> Self {
        self.with_override(move |serf| serf.gossip.timing.gossip_nodes = count)
    }

    /// Sets how often an update is gossiped, before scaling by the logarithm of the cluster size.
    /// The default is 4.
    pub fn retransmit_mult(self, multiplier: u32) -> Self {
        self.with_override(move |serf| serf.gossip.timing.retransmit_mult = multiplier)
    }

    /// Sets the time between full state exchanges over TCP, which grows with the cluster size above
    /// 32 members. The default is 30 seconds.
    pub fn push_pull_interval(self, interval: Duration) -> Self {
        self.with_override(move |serf| serf.gossip.timing.push_pull_interval = interval)
    }

    /// Sets the longest time between attempts to reach a failed member or a seed. The attempts back
    /// off exponentially up to this value. The default is 30 seconds.
    pub fn reconnect_interval(self, interval: Duration) -> Self {
        self.with_override(move |serf| serf.gossip.timing.reconnect_interval = interval)
    }

    /// Stops gossiping this node's events whenever it can send them directly to every member. That
    /// saves traffic, but delays events under packet loss. It is on by default only with
    /// [`Profile::Metered`].
    pub fn direct_only_events(self, is_enabled: bool) -> Self {
        self.with_override(move |serf| serf.gossip.timing.direct_only_events = is_enabled)
    }

    /// Computes the network coordinates behind [`Node::rtt`](crate::Node::rtt). This is on by
    /// default, except with [`Profile::Metered`], because a coordinate more than doubles the size
    /// of a probe's ack. Without coordinates, this node knows no round-trip time to other members,
    /// and they know none to this node.
    pub fn enable_coordinates(self, is_enabled: bool) -> Self {
        self.with_override(move |serf| serf.enable_coordinates = is_enabled)
    }

    /// Compresses what this node sends, which saves traffic and costs CPU time. This is on by
    /// default. The node accepts compressed messages in either case.
    pub const fn enable_compression(mut self, is_enabled: bool) -> Self {
        self.setup.serf.gossip.envelope.compress = is_enabled;
        self
    }

    /// Sets the maximum UDP payload, from 548 to 8,972 bytes. It should not exceed the path's MTU
    /// minus the IP and UDP headers. Larger messages use TCP. The default is 1,232 bytes.
    pub const fn packet_bytes(mut self, bytes: usize) -> Self {
        self.setup.serf.gossip.envelope.packet_bytes = bytes;
        self
    }

    fn with_override(
        mut self,
        apply: impl FnOnce(&mut SerfConfig) + Send + Sync + 'static,
    ) -> Self {
        self.overrides.push(Box::new(apply));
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
