//! Tracks partially broken network paths: members that ack probes, but are unreachable by direct
//! UDP or by TCP.
//!
//! In a large cluster, each member is probed rarely. If several consecutive members ack over TCP
//! only, this node therefore assumes that all of its UDP traffic is blocked.
//!
//! One lost packet also sends a probe through a relay, or over TCP. Further probes tell the two
//! apart, but take too long for an operator who has just formed a cluster. Before a report for
//! `reachability`, such a *doubtful* path is therefore *rechecked* with several direct pings. The
//! result affects only that report.

use std::collections::HashMap;
use std::net::SocketAddr;

use crate::model::NodeName;

/// Number of consecutive TCP-only probes that indicate a local UDP problem.
const TCP_ONLY_ACK_THRESHOLD: u32 = 2;

/// Number of consecutive relayed acks that indicate a blocked direct path rather than random packet
/// loss.
const INDIRECT_ACK_THRESHOLD: u8 = 3;

/// The state of the UDP path to a member, according to how the latest probe was acked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UdpPathState {
    /// The member acked directly over UDP.
    Direct,
    /// The member acked over UDP, but only through an indirect probe.
    Indirect,
    /// The member acked over TCP only.
    Blocked,
}

/// The directions in which direct UDP works between this node and a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UdpConnectivity {
    /// No direct probe is known to fail.
    Bidirectional,
    /// Direct probes fail, but the member's packets arrive.
    InboundOnly,
    /// Direct probes fail, and no packet has arrived from the member since.
    Blocked,
}

/// What is known about the path to one member.
#[derive(Debug)]
struct PathStatus {
    name: NodeName,
    udp_state: UdpPathState,
    /// Number of consecutive probes that were acked indirectly.
    consecutive_indirect_acks: u8,
    /// Whether a packet has arrived from the member since the path broke, which shows that the
    /// reverse path works.
    has_received_packet: bool,
    /// Whether the latest push/pull got no response, and neither has any stream since.
    is_tcp_blocked: bool,
    /// Whether the member has acked none of the pings of the latest recheck.
    is_recheck_unanswered: bool,
}

impl PathStatus {
    const fn is_indirect_only(&self) -> bool {
        self.consecutive_indirect_acks >= INDIRECT_ACK_THRESHOLD
    }
}

/// The partially broken paths from this node. Only live members have entries, which bounds the
/// table.
#[derive(Debug, Default)]
pub(crate) struct PathTracker {
    broken_paths: HashMap<SocketAddr, PathStatus>,
    /// Number of consecutive probes that were acked over TCP only.
    consecutive_tcp_only_acks: u32,
}

impl PathTracker {
    /// Records whether a probe was acked directly, through a relay, or over TCP only.
    pub(crate) fn record_probe_ack(
        &mut self,
        name: &NodeName,
        addr: SocketAddr,
        udp_state: UdpPathState,
    ) {
        self.consecutive_tcp_only_acks = match udp_state {
            UdpPathState::Blocked => self.consecutive_tcp_only_acks.saturating_add(1),
            UdpPathState::Direct | UdpPathState::Indirect => 0,
        };
        let apply_ack = |path: &mut PathStatus| {
            path.consecutive_indirect_acks = match udp_state {
                UdpPathState::Indirect => path.consecutive_indirect_acks.saturating_add(1),
                UdpPathState::Direct | UdpPathState::Blocked => 0,
            };
            path.udp_state = udp_state;
            path.is_recheck_unanswered &= udp_state != UdpPathState::Direct;
        };
        self.update(name, addr, apply_ack);
    }

    /// Marks the TCP path to a member as working, because an outbound stream got a response.
    pub(crate) fn mark_tcp_working(&mut self, addr: SocketAddr) {
        if let Some(path) = self.broken_paths.get(&addr) {
            let name = path.name.clone();
            self.update(&name, addr, |path| path.is_tcp_blocked = false);
        }
    }

    /// Marks the TCP path to a member as blocked, because a push/pull has received no response.
    pub(crate) fn mark_tcp_blocked(&mut self, name: &NodeName, addr: SocketAddr) {
        self.update(name, addr, |path| path.is_tcp_blocked = true);
    }

    /// Modifies a path, and keeps the entry only while the path is broken.
    fn update(&mut self, name: &NodeName, addr: SocketAddr, modify: impl FnOnce(&mut PathStatus)) {
        let mut path = self
            .broken_paths
            .remove(&addr)
            .unwrap_or_else(|| PathStatus {
                name: name.clone(),
                udp_state: UdpPathState::Direct,
                consecutive_indirect_acks: 0,
                has_received_packet: false,
                is_tcp_blocked: false,
                is_recheck_unanswered: false,
            });
        modify(&mut path);
        if path.udp_state != UdpPathState::Direct || path.is_tcp_blocked {
            self.broken_paths.insert(addr, path);
        }
    }

    /// Records that a packet has arrived from this address, which shows that the reverse path
    /// works.
    pub(crate) fn record_packet(&mut self, from: SocketAddr) {
        // Skip hashing in the common case that no path is broken.
        if !self.broken_paths.is_empty()
            && let Some(path) = self.broken_paths.get_mut(&from)
        {
            path.has_received_packet = true;
        }
    }

    /// Starts a recheck of the doubtful paths, and returns the members to ping.
    pub(crate) fn start_recheck(&mut self) -> Vec<(NodeName, SocketAddr)> {
        let mut members = Vec::new();
        for (addr, path) in &mut self.broken_paths {
            if path.udp_state != UdpPathState::Direct && !path.is_indirect_only() {
                path.is_recheck_unanswered = true;
                members.push((path.name.clone(), *addr));
            }
        }
        // The order of a hash table would make a simulation irreproducible.
        members.sort_unstable_by_key(|(_, addr)| *addr);
        members
    }

    /// Records that a member has acked a ping of a recheck.
    pub(crate) fn record_recheck_ack(&mut self, addr: SocketAddr) {
        if let Some(path) = self.broken_paths.get_mut(&addr) {
            path.is_recheck_unanswered = false;
        }
    }

    /// Removes the path to a node that has failed, left or moved.
    pub(crate) fn remove(&mut self, addr: SocketAddr) {
        self.broken_paths.remove(&addr);
    }

    /// The state of the UDP path to this address. All paths count as blocked after several
    /// consecutive TCP-only acks.
    pub(crate) fn udp_path_to(&self, addr: SocketAddr) -> UdpPathState {
        if self.consecutive_tcp_only_acks >= TCP_ONLY_ACK_THRESHOLD {
            return UdpPathState::Blocked;
        }
        let path = self.broken_paths.get(&addr);
        path.map_or(UdpPathState::Direct, |path| path.udp_state)
    }

    /// Whether the path to any member is known to be broken.
    pub(crate) fn has_broken_path(&self) -> bool {
        !self.broken_paths.is_empty()
    }

    /// Whether the TCP path to this address is marked as blocked.
    pub(crate) fn is_tcp_blocked(&self, addr: SocketAddr) -> bool {
        let path = self.broken_paths.get(&addr);
        path.is_some_and(|path| path.is_tcp_blocked)
    }

    /// Whether this address is reachable only through indirect probes.
    pub(crate) fn is_indirect_only(&self, addr: SocketAddr) -> bool {
        let path = self.broken_paths.get(&addr);
        path.is_some_and(PathStatus::is_indirect_only)
    }

    /// The members whose latest probe was acked only over TCP.
    pub(crate) fn tcp_only_members(&self) -> impl Iterator<Item = &str> {
        let paths = self.broken_paths.values();
        let paths = paths.filter(|path| path.udp_state == UdpPathState::Blocked);
        paths.map(|path| &*path.name)
    }

    /// The members that are reachable only through indirect probes.
    pub(crate) fn indirect_only_members(&self) -> impl Iterator<Item = &str> {
        let paths = self.broken_paths.iter();
        let paths = paths.filter(|(addr, _)| self.is_indirect_only(**addr));
        paths.map(|(_, path)| &*path.name)
    }

    /// The directions in which direct UDP works between this node and an address.
    pub(crate) fn udp_connectivity(&self, addr: SocketAddr) -> UdpConnectivity {
        let path = self.broken_paths.get(&addr);
        match path.filter(|path| path.udp_state != UdpPathState::Direct) {
            None => UdpConnectivity::Bidirectional,
            Some(path) if path.has_received_packet => UdpConnectivity::InboundOnly,
            Some(_) => UdpConnectivity::Blocked,
        }
    }

    /// Describes each broken path for operators, as in `no TCP to web-1`. A doubtful path counts
    /// only if it has failed its recheck.
    pub(crate) fn describe_broken_paths(&self) -> impl Iterator<Item = String> + '_ {
        self.broken_paths.values().flat_map(|path| {
            let name = &path.name;
            let lacks_udp = path.is_indirect_only() || path.is_recheck_unanswered;
            let direction = if path.has_received_packet {
                "to"
            } else {
                "to or from"
            };
            let udp_problem = lacks_udp.then(|| format!("no UDP {direction} {name}"));
            let tcp_problem = path.is_tcp_blocked.then(|| format!("no TCP to {name}"));
            udp_problem.into_iter().chain(tcp_problem)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 7946))
    }

    fn sorted_descriptions(paths: &PathTracker) -> Vec<String> {
        let mut descriptions: Vec<_> = paths.describe_broken_paths().collect();
        descriptions.sort();
        descriptions
    }

    #[test]
    fn path_stays_broken_until_direct_udp_ack() {
        let mut paths = PathTracker::default();
        let name = "n2".into();
        for udp_state in [
            UdpPathState::Blocked,
            UdpPathState::Indirect,
            UdpPathState::Direct,
        ] {
            paths.record_probe_ack(&name, addr(2), udp_state);
            assert_eq!(paths.udp_path_to(addr(2)), udp_state);
            assert_eq!(paths.udp_path_to(addr(3)), UdpPathState::Direct);
        }
        assert!(paths.broken_paths.is_empty());
    }

    #[test]
    fn consecutive_tcp_only_acks_mark_all_udp_paths_blocked() {
        let mut paths = PathTracker::default();
        for host in [2, 3] {
            assert_eq!(paths.udp_path_to(addr(9)), UdpPathState::Direct);
            paths.record_probe_ack(&"x".into(), addr(host), UdpPathState::Blocked);
        }
        assert_eq!(paths.udp_path_to(addr(9)), UdpPathState::Blocked);
        paths.record_probe_ack(&"n4".into(), addr(4), UdpPathState::Direct);
        assert_eq!(paths.udp_path_to(addr(9)), UdpPathState::Direct);
        assert_eq!(paths.udp_path_to(addr(3)), UdpPathState::Blocked);
    }

    #[test]
    fn doubtful_path_is_described_only_if_it_fails_its_recheck() {
        for udp_state in [UdpPathState::Indirect, UdpPathState::Blocked] {
            let mut paths = PathTracker::default();
            paths.record_probe_ack(&"lossy".into(), addr(2), udp_state);
            paths.record_probe_ack(&"cut".into(), addr(3), udp_state);
            assert_eq!(paths.start_recheck().len(), 2);
            paths.record_recheck_ack(addr(2));
            // Probes continue during the recheck.
            paths.record_probe_ack(&"cut".into(), addr(3), udp_state);
            paths.record_probe_ack(&"late".into(), addr(4), udp_state);
            assert_eq!(sorted_descriptions(&paths), ["no UDP to or from cut"]);
        }
    }

    #[test]
    fn indirect_only_path_needs_no_recheck() {
        let mut paths = PathTracker::default();
        for _ in 0..INDIRECT_ACK_THRESHOLD {
            paths.record_probe_ack(&"n2".into(), addr(2), UdpPathState::Indirect);
        }
        assert!(paths.start_recheck().is_empty());
        assert_eq!(sorted_descriptions(&paths), ["no UDP to or from n2"]);
    }

    #[test]
    fn description_includes_direction_once_known() {
        let mut paths = PathTracker::default();
        let n2 = "n2".into();
        let n3 = "n3".into();
        paths.record_packet(addr(2));
        paths.record_probe_ack(&n2, addr(2), UdpPathState::Blocked);
        paths.mark_tcp_blocked(&n3, addr(3));
        paths.start_recheck();
        assert_eq!(
            sorted_descriptions(&paths),
            ["no TCP to n3", "no UDP to or from n2"]
        );
        paths.record_packet(addr(2));
        paths.mark_tcp_working(addr(3));
        assert_eq!(sorted_descriptions(&paths), ["no UDP to n2"]);
        paths.remove(addr(2));
        assert!(sorted_descriptions(&paths).is_empty());
    }
}
