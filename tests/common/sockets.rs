//! Lists a process's sockets by reading the kernel's tables in `/proc`.

use std::collections::BTreeSet;
use std::path::Path;

/// The socket tables in `/proc/PID/net`, each with the label that `listening_addresses` gives to
/// its rows.
const SOCKET_TABLES: [(&str, &str); 4] = [
    ("tcp", "tcp4"),
    ("tcp6", "tcp6"),
    ("udp", "udp4"),
    ("udp6", "udp6"),
];

// The columns of a socket table, as documented in the kernel's `proc_net_tcp.rst`.
const LOCAL_ADDRESS_COLUMN: usize = 1;
const REMOTE_ADDRESS_COLUMN: usize = 2;
const STATE_COLUMN: usize = 3;
const QUEUES_COLUMN: usize = 4;
const TIMER_COLUMN: usize = 5;
const INODE_COLUMN: usize = 9;

// Values of the state column.
const TCP_ESTABLISHED: &str = "01";
const TCP_LISTEN: &str = "0A";
const UDP_UNCONNECTED: &str = "07";

/// Returns the addresses on which a process listens. Each is a label followed by the address in the
/// kernel's hexadecimal format, such as `tcp6 00000000000000000000000000000000:1F0A`.
pub fn listening_addresses(pid: u32) -> BTreeSet<String> {
    let proc_dir = format!("/proc/{pid}");
    let inodes = socket_inodes(&Path::new(&proc_dir).join("fd"));
    let mut addresses = BTreeSet::new();
    for (table_name, label) in SOCKET_TABLES {
        let table =
            std::fs::read_to_string(format!("{proc_dir}/net/{table_name}")).unwrap_or_default();
        // The first row holds the column headings.
        for row in table.lines().skip(1) {
            let columns: Vec<&str> = row.split_whitespace().collect();
            let address = columns[LOCAL_ADDRESS_COLUMN];
            let state = columns[STATE_COLUMN];
            let inode = columns[INODE_COLUMN];
            if matches!(state, TCP_LISTEN | UDP_UNCONNECTED) && inodes.contains(inode) {
                addresses.insert(format!("{label} {address}"));
            }
        }
    }
    addresses
}

/// Returns the number of established TCP sockets to or from `port`, and how many of them have a
/// keepalive timer running. A loopback connection counts twice, once for each end.
pub fn count_connections(port: u16) -> (usize, usize) {
    /// The timer column has the format `KIND:EXPIRY`, and kind 2 is the keepalive timer.
    const KEEPALIVE_TIMER_PREFIX: &str = "02:";
    let port_suffix = format!(":{port:04X}");
    let mut established_count = 0;
    let mut keepalive_count = 0;
    for table_name in ["tcp", "tcp6"] {
        let table = std::fs::read_to_string(format!("/proc/net/{table_name}")).unwrap_or_default();
        for row in table.lines().skip(1) {
            let columns: Vec<&str> = row.split_whitespace().collect();
            let has_port = |address: &str| address.ends_with(&port_suffix);
            if columns[STATE_COLUMN] == TCP_ESTABLISHED
                && (has_port(columns[LOCAL_ADDRESS_COLUMN])
                    || has_port(columns[REMOTE_ADDRESS_COLUMN]))
            {
                established_count += 1;
                if columns[TIMER_COLUMN].starts_with(KEEPALIVE_TIMER_PREFIX) {
                    keepalive_count += 1;
                }
            }
        }
    }
    (established_count, keepalive_count)
}

/// Returns the number of IPv4 sockets on the local `port` that hold unacknowledged output. That
/// includes sockets that their process has closed.
pub fn count_sockets_with_output(port: u16) -> usize {
    /// The column of the queues has the format `SEND:RECEIVE`.
    const EMPTY_SEND_QUEUE_PREFIX: &str = "00000000:";
    let port_suffix = format!(":{port:04X}");
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let mut count = 0;
    for row in table.lines().skip(1) {
        let columns: Vec<&str> = row.split_whitespace().collect();
        if columns[LOCAL_ADDRESS_COLUMN].ends_with(&port_suffix)
            && columns[STATE_COLUMN] != TCP_LISTEN
            && !columns[QUEUES_COLUMN].starts_with(EMPTY_SEND_QUEUE_PREFIX)
        {
            count += 1;
        }
    }
    count
}

/// Returns the inode numbers of the sockets in a `/proc/PID/fd` directory, whose links read
/// `socket:[INODE]`.
fn socket_inodes(fd_dir: &Path) -> BTreeSet<String> {
    let fd_entries = std::fs::read_dir(fd_dir).into_iter().flatten().flatten();
    let links = fd_entries.filter_map(|entry| std::fs::read_link(entry.path()).ok());
    let inodes = links.filter_map(|link| {
        let inode = link.to_str()?.strip_prefix("socket:[")?;
        Some(inode.trim_end_matches(']').to_owned())
    });
    inodes.collect()
}
