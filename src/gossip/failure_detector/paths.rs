//! Tracks partially broken network paths: members that answer probes, but are unreachable by direct UDP or by TCP.
//!
//! In a large cluster, each member is probed rarely. If several consecutive members answer over TCP only, this node therefore assumes
//! that all of its UDP traffic is blocked.

use std::collections::HashMap;
use std::net::SocketAddr;

use crate::model::NodeName;

/// Number of consecutive TCP-only probes that indicate a local UDP problem.
const TCP_ONLY_THRESHOLD: u32 = 2;

/// This many consecutive relayed acks indicate a blocked path rather than random packet loss.
const DETOURS: u8 = 3;

/// How the latest probe of a member was acked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Packets {
    /// Directly over UDP.
    Arrive,
    /// Over UDP, but only through an indirect probe.
    Detour,
    /// Over TCP only.
    Lost,
}

#[derive(Debug)]
struct Path {
    name: NodeName,
    packets: Packets,
    /// Number of consecutive probes that were acked indirectly.
    detours: u8,
    /// Whether a packet has arrived from the member since, which shows that the reverse path works.
    heard: bool,
    /// Whether the latest push/pull got no response.
    no_streams: bool,
}

/// The partially broken paths from this node. Only live members have entries, which bounds the table.
#[derive(Debug, Default)]
pub(crate) struct Paths {
    broken: HashMap<SocketAddr, Path>,
    /// Number of consecutive probes that were acked over TCP only.
    in_a_row: u32,
}

impl Paths {
    /// Records how a probe was acked.
    pub(crate) fn handle_probe(&mut self, name: &NodeName, addr: SocketAddr, packets: Packets) {
        self.in_a_row = match packets {
            Packets::Lost => self.in_a_row.saturating_add(1),
            Packets::Arrive | Packets::Detour => 0,
        };
        let change = |path: &mut Path| {
            path.detours = match packets {
                Packets::Detour => path.detours.saturating_add(1),
                Packets::Arrive | Packets::Lost => 0,
            };
            path.packets = packets;
        };
        self.change(name, addr, change);
    }

    /// Records a push/pull that succeeded or received no response.
    pub(crate) fn handle_stream(&mut self, name: &NodeName, addr: SocketAddr, answered: bool) {
        self.change(name, addr, |path| path.no_streams = !answered);
    }

    fn change(&mut self, name: &NodeName, addr: SocketAddr, change: impl FnOnce(&mut Path)) {
        let mut path = self.broken.remove(&addr).unwrap_or_else(|| Path {
            name: name.clone(),
            packets: Packets::Arrive,
            detours: 0,
            heard: false,
            no_streams: false,
        });
        change(&mut path);
        if path.packets != Packets::Arrive || path.no_streams {
            self.broken.insert(addr, path);
        }
    }

    /// Handles a packet from this address.
    pub(crate) fn handle_packet(&mut self, from: SocketAddr) {
        // Skip hashing in the common case that no path is broken.
        if !self.broken.is_empty()
            && let Some(path) = self.broken.get_mut(&from)
        {
            path.heard = true;
        }
    }

    /// Forgets a node that has failed, left or moved.
    pub(crate) fn forget(&mut self, addr: SocketAddr) {
        self.broken.remove(&addr);
    }

    /// The UDP status of the path to this address.
    pub(crate) fn packets_to(&self, addr: SocketAddr) -> Packets {
        if self.in_a_row >= TCP_ONLY_THRESHOLD {
            return Packets::Lost;
        }
        let path = self.broken.get(&addr);
        path.map_or(Packets::Arrive, |path| path.packets)
    }

    /// Whether this address is reachable only through indirect probes.
    pub(crate) fn needs_detour(&self, addr: SocketAddr) -> bool {
        let path = self.broken.get(&addr);
        path.is_some_and(|path| path.detours >= DETOURS)
    }

    /// Whether packets from this address arrive; `None` unless packets to the address are being lost.
    pub(crate) fn hears(&self, addr: SocketAddr) -> Option<bool> {
        let path = self.broken.get(&addr);
        let path = path.filter(|path| path.packets != Packets::Arrive);
        path.map(|path| path.heard)
    }

    /// Returns a human-readable description of each broken path, without the local node's name.
    pub(crate) fn describe(&self) -> impl Iterator<Item = String> + '_ {
        self.broken.values().flat_map(|path| {
            let name = &path.name;
            let packets = match path.packets {
                Packets::Arrive => None,
                _ if path.heard => Some(format!("no UDP to {name}")),
                _ => Some(format!("no UDP to or from {name}")),
            };
            let streams = path.no_streams.then(|| format!("no TCP to {name}"));
            packets.into_iter().chain(streams)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(last: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, last], 7946))
    }

    fn described(paths: &Paths) -> Vec<String> {
        let mut described: Vec<_> = paths.describe().collect();
        described.sort();
        described
    }

    #[test]
    fn path_stays_broken_until_direct_udp_ack() {
        let mut paths = Paths::default();
        let name = "n2".into();
        for packets in [Packets::Lost, Packets::Detour, Packets::Arrive] {
            paths.handle_probe(&name, addr(2), packets);
            assert_eq!(paths.packets_to(addr(2)), packets);
            assert_eq!(paths.packets_to(addr(3)), Packets::Arrive);
        }
        assert!(paths.broken.is_empty());
    }

    #[test]
    fn consecutive_tcp_only_acks_mark_all_paths_lost() {
        let mut paths = Paths::default();
        for last in [2, 3] {
            assert_eq!(paths.packets_to(addr(9)), Packets::Arrive);
            paths.handle_probe(&"x".into(), addr(last), Packets::Lost);
        }
        assert_eq!(paths.packets_to(addr(9)), Packets::Lost);
        paths.handle_probe(&"n4".into(), addr(4), Packets::Arrive);
        assert_eq!(paths.packets_to(addr(9)), Packets::Arrive);
        assert_eq!(paths.packets_to(addr(3)), Packets::Lost);
    }

    #[test]
    fn description_includes_direction_once_known() {
        let mut paths = Paths::default();
        let (n2, n3) = ("n2".into(), "n3".into());
        paths.handle_packet(addr(2));
        paths.handle_probe(&n2, addr(2), Packets::Lost);
        paths.handle_stream(&n3, addr(3), false);
        assert_eq!(described(&paths), ["no TCP to n3", "no UDP to or from n2"]);
        paths.handle_packet(addr(2));
        paths.handle_stream(&n3, addr(3), true);
        assert_eq!(described(&paths), ["no UDP to n2"]);
        paths.forget(addr(2));
        assert!(described(&paths).is_empty());
    }
}
