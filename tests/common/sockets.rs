//! Lists a process's sockets by reading the kernel's tables in `/proc`.

use std::collections::BTreeSet;
use std::path::Path;

/// The kernel's tables of sockets, with short names.
const TABLES: [(&str, &str); 4] = [
    ("tcp", "tcp4"),
    ("tcp6", "tcp6"),
    ("udp", "udp4"),
    ("udp6", "udp6"),
];
/// States of sockets in those tables: a listening TCP socket, and a UDP socket that is bound but not connected.
const LISTENS: &str = "0A";
const UNCONNECTED: &str = "07";

/// The addresses on which a process listens, such as `tcp6 00000000000000000000000000000000:1F0A`, with the kernel's
/// hexadecimal digits.
pub fn listening(pid: u32) -> BTreeSet<String> {
    let process = format!("/proc/{pid}");
    let inodes = socket_inodes(&Path::new(&process).join("fd"));
    let mut found = BTreeSet::new();
    for (table, name) in TABLES {
        let text = std::fs::read_to_string(format!("{process}/net/{table}")).unwrap_or_default();
        for line in text.lines().skip(1) {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let (address, state, inode) = (fields[1], fields[3], fields[9]);
            if matches!(state, LISTENS | UNCONNECTED) && inodes.contains(inode) {
                found.insert(format!("{name} {address}"));
            }
        }
    }
    found
}

/// Counts the established sockets to or from this port, and how many of those have a keepalive timer running.
pub fn connected(port: u16) -> (usize, usize) {
    const ESTABLISHED: &str = "01";
    const KEEPALIVE: &str = "02:";
    let port = format!(":{port:04X}");
    let (mut all, mut probed) = (0, 0);
    for table in ["tcp", "tcp6"] {
        let text = std::fs::read_to_string(format!("/proc/net/{table}")).unwrap_or_default();
        for line in text.lines().skip(1) {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let is_at = |address: &str| address.ends_with(&port);
            if fields[3] == ESTABLISHED && (is_at(fields[1]) || is_at(fields[2])) {
                all += 1;
                probed += usize::from(fields[5].starts_with(KEEPALIVE));
            }
        }
    }
    (all, probed)
}

fn socket_inodes(folder: &Path) -> BTreeSet<String> {
    let descriptors = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let links = descriptors.filter_map(|entry| std::fs::read_link(entry.path()).ok());
    let inodes = links.filter_map(|link| {
        let name = link.to_str()?.strip_prefix("socket:[")?;
        Some(name.trim_end_matches(']').to_owned())
    });
    inodes.collect()
}
