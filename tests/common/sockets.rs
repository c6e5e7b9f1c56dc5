//! Lists a process's sockets by reading the kernel's tables in `/proc`.

use std::collections::BTreeSet;
use std::path::Path;

/// The socket tables in `/proc/PID/net`, each with the label used in results.
const SOCKET_TABLES: [(&str, &str); 4] = [
    ("tcp", "tcp4"),
    ("tcp6", "tcp6"),
    ("udp", "udp4"),
    ("udp6", "udp6"),
];
/// Values of the `st` (state) column: a listening TCP socket, and a UDP socket that is bound but not connected.
const TCP_LISTEN: &str = "0A";
const UDP_UNCONNECTED: &str = "07";

/// Returns the addresses on which a process listens. Each is a label followed by the address in the kernel's
/// hexadecimal format, such as `tcp6 00000000000000000000000000000000:1F0A`.
pub fn listening_addresses(pid: u32) -> BTreeSet<String> {
    let proc_dir = format!("/proc/{pid}");
    let inodes = socket_inodes(&Path::new(&proc_dir).join("fd"));
    let mut addresses = BTreeSet::new();
    for (table, label) in SOCKET_TABLES {
        let text = std::fs::read_to_string(format!("{proc_dir}/net/{table}")).unwrap_or_default();
        for line in text.lines().skip(1) {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let (address, state, inode) = (fields[1], fields[3], fields[9]);
            if matches!(state, TCP_LISTEN | UDP_UNCONNECTED) && inodes.contains(inode) {
                addresses.insert(format!("{label} {address}"));
            }
        }
    }
    addresses
}

/// Returns the number of established TCP sockets to or from `port`, and how many of them have a keepalive timer
/// running.
pub fn count_connections(port: u16) -> (usize, usize) {
    const TCP_ESTABLISHED: &str = "01";
    /// The timer column has the format `KIND:EXPIRY`, and kind 2 is the keepalive timer.
    const KEEPALIVE_TIMER: &str = "02:";
    let port_suffix = format!(":{port:04X}");
    let (mut established_count, mut keepalive_count) = (0, 0);
    for table in ["tcp", "tcp6"] {
        let text = std::fs::read_to_string(format!("/proc/net/{table}")).unwrap_or_default();
        for line in text.lines().skip(1) {
            let fields: Vec<&str> = line.split_whitespace().collect();
            // Columns 1 and 2 are the local and remote address, column 3 is the state, and column 5 is the active
            // timer.
            let has_port = |address: &str| address.ends_with(&port_suffix);
            if fields[3] == TCP_ESTABLISHED && (has_port(fields[1]) || has_port(fields[2])) {
                established_count += 1;
                keepalive_count += usize::from(fields[5].starts_with(KEEPALIVE_TIMER));
            }
        }
    }
    (established_count, keepalive_count)
}

/// Returns the inode numbers of the sockets in a `/proc/PID/fd` directory, whose links read `socket:[INODE]`.
fn socket_inodes(fd_dir: &Path) -> BTreeSet<String> {
    let fd_entries = std::fs::read_dir(fd_dir).into_iter().flatten().flatten();
    let links = fd_entries.filter_map(|entry| std::fs::read_link(entry.path()).ok());
    let inodes = links.filter_map(|link| {
        let name = link.to_str()?.strip_prefix("socket:[")?;
        Some(name.trim_end_matches(']').to_owned())
    });
    inodes.collect()
}
