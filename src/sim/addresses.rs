//! The addresses of simulated nodes, and which node a packet or connection to an address reaches.
//!
//! A node's address derives from its index, unless the node has moved or has taken over the address
//! of another node.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::{Application, Simulation};

/// The gossip port of all nodes.
const GOSSIP_PORT: u16 = 7946;
/// The node index from which the NAT router's address is derived. No process runs at this index.
const NAT_ROUTER_NODE: usize = 800;

/// How often a node has moved to a new address, and when it last did.
#[derive(Clone, Copy)]
pub(super) struct AddressChanges {
    count: u8,
    /// The node's last run at its previous address.
    pub(super) last_run_before_move: u32,
}

/// A virtual address whose traffic is spread over several nodes.
pub struct LoadBalancer {
    pub addr: SocketAddr,
    pub backends: Vec<usize>,
}

impl<A: Application> Simulation<A> {
    /// The address of a node that has never moved.
    pub fn initial_addr(node: usize) -> SocketAddr {
        Self::addr_after_changes(node, 0)
    }

    /// Encodes the node index and its number of address changes in an address:
    /// `10.<changes>.<high byte>.<low byte>`, counting nodes from 1.
    fn addr_after_changes(node: usize, change_count: u8) -> SocketAddr {
        let [.., high, low] = (node as u32 + 1).to_be_bytes();
        SocketAddr::new(
            IpAddr::V4(Ipv4Addr::new(10, change_count, high, low)),
            GOSSIP_PORT,
        )
    }

    fn address_change_count(&self, node: usize) -> u8 {
        self.address_changes
            .get(&node)
            .map_or(0, |changes| changes.count)
    }

    /// The current address of a node.
    pub fn current_addr(&self, node: usize) -> SocketAddr {
        let assigned = self.assigned_addrs.get(&node).copied();
        assigned.unwrap_or_else(|| Self::addr_after_changes(node, self.address_change_count(node)))
    }

    /// The source address that peers see for a node. Behind NAT, this is the router's address.
    pub(super) fn source_addr(&self, node: usize) -> SocketAddr {
        if self.network.is_behind_nat(node) {
            Self::initial_addr(NAT_ROUTER_NODE)
        } else {
            self.current_addr(node)
        }
    }

    /// Gives a stopped node an address that another node has released or is about to release.
    pub fn assign_address(&mut self, node: usize, addr: SocketAddr) {
        assert!(
            self.find_process(node).is_none(),
            "n{node} is still running"
        );
        self.assigned_addrs.insert(node, addr);
    }

    /// Moves a stopped node to a fresh address. Addresses repeat only after 256 moves.
    pub fn change_address(&mut self, node: usize) {
        assert!(
            self.find_process(node).is_none(),
            "n{node} is still running"
        );
        let changes = AddressChanges {
            count: self.address_change_count(node).wrapping_add(1),
            last_run_before_move: self.current_run(node),
        };
        self.address_changes.insert(node, changes);
    }

    /// Whether a process is currently running at `addr`.
    pub fn is_running_at(&self, addr: SocketAddr) -> bool {
        self.node_at(addr)
            .is_some_and(|node| self.find_process(node).is_some())
    }

    /// Returns the node that currently owns `addr`, whether or not that node is running.
    fn node_at(&self, addr: SocketAddr) -> Option<usize> {
        if let Some(balancer) = &self.load_balancer
            && balancer.addr == addr
        {
            // Pick the backend by a multiplicative (Fibonacci) hash. Round-robin could synchronize
            // with periodic streams and always route a node to itself.
            let hash = (self.accepted_stream_count + self.packets_sent)
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                >> 32;
            return Some(balancer.backends[hash as usize % balancer.backends.len()]);
        }
        // Stopped nodes keep their addresses, so prefer a running one. The index breaks ties,
        // because `HashMap` iteration order would make the simulation nondeterministic.
        let owner = self
            .assigned_addrs
            .iter()
            .filter(|(_, assigned)| **assigned == addr)
            .map(|(node, _)| *node)
            .max_by_key(|node| (self.find_process(*node).is_some(), *node));
        if let Some(node) = owner {
            return Some(node);
        }
        let IpAddr::V4(ip) = addr.ip() else {
            return None;
        };
        // Invert `addr_after_changes`. An address from before the node's latest move belongs to no
        // node.
        let [_, change_count, high, low] = ip.octets();
        let node = usize::from(u16::from_be_bytes([high, low])).checked_sub(1)?;
        let has_moved = self.address_change_count(node) != change_count
            || self.assigned_addrs.contains_key(&node);
        if has_moved {
            return None;
        }
        Some(node)
    }

    /// Returns the node at `to`, unless a partition separates it from `node`.
    pub(super) fn route(&self, node: usize, to: SocketAddr) -> Option<usize> {
        self.node_at(to)
            .filter(|peer| self.network.is_reachable(node, *peer))
    }
}
