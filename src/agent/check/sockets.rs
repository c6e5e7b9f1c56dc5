//! Tells the sockets of a running agent from those of other processes.
//!
//! As `ss -p` does, this matches the inodes in the kernel's socket tables with the file descriptors
//! of each process. That needs no auth token, and works for a Serf agent too. It does need Linux's
//! `/proc`, and permission to inspect the agent, which its own user and root have.

use std::collections::HashSet;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use crate::agent::DaemonError;
use crate::agent::error::address_flag;
use crate::node::SetupError;
use crate::reactor::EventLoopError;
use crate::reactor::socket_table::{parse_addr, read_table};
use crate::server::connections::Service;
use crate::util::address::RpcAddr;

/// Tables in `/proc/net`, each with the state of a socket that waits for peers.
const TCP_TABLES: &[(&str, &str)] = &[("tcp", "0A"), ("tcp6", "0A")];
const ALL_TABLES: &[(&str, &str)] = &[("tcp", "0A"), ("tcp6", "0A"), ("udp", "07"), ("udp6", "07")];
/// The flags of a listening socket in `/proc/net/unix`.
const UNIX_LISTENER_FLAGS: &str = "00010000";

/// The sockets that a running agent has open.
pub(super) struct AgentSockets {
    inodes: HashSet<String>,
}

impl AgentSockets {
    /// Finds the process that listens on `rpc_addr`. Returns `None` if it cannot be identified or
    /// inspected.
    pub(super) fn find(rpc_addr: &RpcAddr) -> Option<Self> {
        let rpc_inode = inodes_at(rpc_addr, TCP_TABLES).pop()?;
        for process in fs::read_dir("/proc").ok()?.flatten() {
            let inodes = inodes_of_process(&process.path());
            if inodes.contains(&rpc_inode) {
                return Some(Self { inodes });
            }
        }
        None
    }

    /// Whether `error` is about an address that would remain in use after the agent has exited.
    pub(super) fn is_caused_by_other_process(&self, error: &DaemonError) -> bool {
        let occupants = match error {
            DaemonError::Setup(SetupError::ListenGossip { addr, .. }) => {
                inodes_at_port(*addr, ALL_TABLES)
            }
            DaemonError::Listen {
                flag,
                source: EventLoopError::Listen(error),
            } => {
                let has_udp = *flag == address_flag(Service::Dns);
                let tables = if has_udp { ALL_TABLES } else { TCP_TABLES };
                inodes_at(&error.address, tables)
            }
            _ => return false,
        };
        occupants.iter().any(|inode| !self.inodes.contains(inode))
    }
}

fn inodes_of_process(process_dir: &Path) -> HashSet<String> {
    let mut inodes = HashSet::new();
    let Ok(descriptors) = fs::read_dir(process_dir.join("fd")) else {
        return inodes;
    };
    for descriptor in descriptors.flatten() {
        if let Ok(target) = fs::read_link(descriptor.path())
            && let Some(rest) = target.to_string_lossy().strip_prefix("socket:[")
        {
            inodes.insert(rest.trim_end_matches(']').to_owned());
        }
    }
    inodes
}

/// Lists the sockets that keep a new one from binding `address`.
fn inodes_at(address: &RpcAddr, tables: &[(&str, &str)]) -> Vec<String> {
    match address {
        RpcAddr::Unix(path) => inodes_at_path(path),
        RpcAddr::Tcp(address) => match address.resolve() {
            Ok(addr) => inodes_at_port(addr, tables),
            Err(_) => Vec::new(),
        },
    }
}

fn inodes_at_path(path: &Path) -> Vec<String> {
    let mut inodes = Vec::new();
    for line in read_table("unix").lines() {
        let columns = Vec::from_iter(line.split_whitespace());
        if let [_, _, _, UNIX_LISTENER_FLAGS, _, _, inode, bound_path] = columns[..]
            && Path::new(bound_path) == path
        {
            inodes.push(inode.to_owned());
        }
    }
    // The table has each path as its process spelled it, so sockets in different working
    // directories or mount namespaces can be impossible to tell apart.
    if inodes.len() > 1 {
        return Vec::new();
    }
    inodes
}

fn inodes_at_port(addr: SocketAddr, tables: &[(&str, &str)]) -> Vec<String> {
    let ip = addr.ip().to_canonical();
    let mut matching_inodes = Vec::new();
    let mut wildcard_inodes = Vec::new();
    for &(table_name, listening_state) in tables {
        for line in read_table(table_name).lines() {
            let columns = Vec::from_iter(line.split_whitespace());
            if let [_, bound_addr, _, state, _, _, _, _, _, inode, ..] = columns[..]
                && state == listening_state
                && let Some(bound_addr) = parse_addr(bound_addr)
                && bound_addr.port() == addr.port()
            {
                let bound_ip = bound_addr.ip().to_canonical();
                if ip.is_unspecified() || bound_ip == ip {
                    matching_inodes.push(inode.to_owned());
                } else if bound_ip.is_unspecified() {
                    wildcard_inodes.push(inode.to_owned());
                }
            }
        }
    }
    // A wildcard that coexists with a socket at this very address covers only the other IP version.
    if matching_inodes.is_empty() {
        wildcard_inodes
    } else {
        matching_inodes
    }
}
