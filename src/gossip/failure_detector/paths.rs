//! Tracks partially broken network paths: members that answer probes, but are unreachable by direct UDP or by TCP.
//!
//! In a large cluster, each member is probed rarely. If several consecutive members answer over TCP only, this node therefore assumes
//! that all of its UDP traffic is blocked.

use std::collections::HashMap;
use std::net::SocketAddr;

use crate::model::NodeName;

/// This many nodes in a row that answer over TCP only mean that the problem is at this node.
const IN_A_ROW: u32 = 2;

/// This many consecutive relayed acks indicate a blocked path rather than random packet loss.
const DETOURS: u8 = 3;

/// How the last probe of a node was answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Packets {
    /// By packet.
    Arrive,
    /// By packet, but only through another node.
    Detour,
    /// Over TCP only.
    Lost,
}

#[derive(Debug)]
struct Path {
    name: NodeName,
    packets: Packets,
    /// Number of probes in a row that were answered through another node.
    detours: u8,
    /// A packet came from the node since, so the other direction works.
    heard: bool,
    /// No stream could be opened.
    no_streams: bool,
}

/// The half-broken paths from this node to others. Only active members have an entry, so there are never more entries
/// than members.
#[derive(Debug, Default)]
pub(crate) struct Paths {
    broken: HashMap<SocketAddr, Path>,
    /// Number of nodes in a row that answered over TCP only.
    in_a_row: u32,
}

impl Paths {
    /// Handles the answer to a probe. Returns how packets to this address fared before.
    pub(crate) fn handle_probe(
        &mut self,
        name: &NodeName,
        addr: SocketAddr,
        packets: Packets,
    ) -> Packets {
        let all_got_lost = self.in_a_row >= IN_A_ROW;
        self.in_a_row = match packets {
            Packets::Lost => self.in_a_row.saturating_add(1),
            Packets::Arrive | Packets::Detour => 0,
        };
        let change = |path: &mut Path| {
            path.detours = match packets {
                Packets::Detour => path.detours.saturating_add(1),
                Packets::Arrive | Packets::Lost => 0,
            };
            std::mem::replace(&mut path.packets, packets)
        };
        let before = self.change(name, addr, change);
        if all_got_lost { Packets::Lost } else { before }
    }

    /// Handles a push/pull that succeeded, or got no answer at all.
    pub(crate) fn handle_stream(&mut self, name: &NodeName, addr: SocketAddr, answered: bool) {
        self.change(name, addr, |path| path.no_streams = !answered);
    }

    fn change<R>(
        &mut self,
        name: &NodeName,
        addr: SocketAddr,
        change: impl FnOnce(&mut Path) -> R,
    ) -> R {
        let mut path = self.broken.remove(&addr).unwrap_or_else(|| Path {
            name: name.clone(),
            packets: Packets::Arrive,
            detours: 0,
            heard: false,
            no_streams: false,
        });
        let result = change(&mut path);
        if path.packets != Packets::Arrive || path.no_streams {
            self.broken.insert(addr, path);
        }
        result
    }

    /// Handles a packet from this address.
    pub(crate) fn handle_packet(&mut self, from: SocketAddr) {
        // Usually there are none, and nothing to look up.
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

    /// How packets to this address fare.
    pub(crate) fn packets_to(&self, addr: SocketAddr) -> Packets {
        if self.in_a_row >= IN_A_ROW {
            return Packets::Lost;
        }
        let path = self.broken.get(&addr);
        path.map_or(Packets::Arrive, |path| path.packets)
    }

    /// Whether packets reach this address only through other nodes.
    pub(crate) fn needs_detour(&self, addr: SocketAddr) -> bool {
        let path = self.broken.get(&addr);
        path.is_some_and(|path| path.detours >= DETOURS)
    }

    /// Whether packets from this address arrive, if packets to it get lost.
    pub(crate) fn hears(&self, addr: SocketAddr) -> Option<bool> {
        let path = self.broken.get(&addr);
        let path = path.filter(|path| path.packets != Packets::Arrive);
        path.map(|path| path.heard)
    }

    /// Describes each broken path for people, without the name of this node.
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
    fn a_path_is_broken_until_a_probe_is_answered_by_packet() {
        let mut paths = Paths::default();
        let name = "n2".into();
        let mut before = Packets::Arrive;
        for packets in [Packets::Lost, Packets::Detour, Packets::Arrive] {
            assert_eq!(paths.handle_probe(&name, addr(2), packets), before);
            before = packets;
            assert_eq!(paths.packets_to(addr(2)), packets);
            assert_eq!(paths.packets_to(addr(3)), Packets::Arrive);
        }
        assert!(paths.broken.is_empty());
    }

    #[test]
    fn if_several_nodes_lose_packets_the_others_do_too() {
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
    fn the_direction_is_named_once_it_is_known() {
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
