//! Reserves free ports for agents.
//!
//! A port is chosen before its agent starts and stays reserved across agent restarts. It must
//! therefore lie outside the kernel's ephemeral range, and no other test binary may choose it. A
//! process locks a port by binding a UDP socket to its counterpart in a second range, until it
//! exits. Unlike a lock file, that works across users, and leaves nothing behind.
//!
//! If another thread starts a child process while a port is being probed, the child holds a copy of
//! the probing socket until its `exec`. A probe must therefore not occupy the port, or the caller's
//! own `bind` could fail.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, UdpSocket};
use std::sync::Mutex;
use std::time::Duration;

use socket2::{Domain, Socket, Type};

/// The first port to use. Lower ports may belong to common services.
const PORT_RANGE_START: u16 = 10_000;
/// The exclusive end of the range. gVisor's ephemeral ports start here, Linux's at 32768, and those
/// of the BSDs and macOS at 49152.
const PORT_RANGE_END: u16 = 16_000;
/// The distance from a port to its lock. If an unrelated socket has taken the lock's port, the
/// search skips that port.
const LOCK_PORT_OFFSET: u16 = PORT_RANGE_END - PORT_RANGE_START;
/// The range is divided into blocks, and each process starts its search at one of them.
const PORT_BLOCK_COUNT: u32 = 113;
const PORTS_PER_BLOCK: u16 = 50;
/// A UDP port counts as taken if the kernel has not rejected a packet for it within this time.
const UDP_PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// The ports reserved by this process.
struct Reservations {
    /// Where the next search starts. It wraps around at the end of the range.
    next_port: u16,
    /// Kept open, because closing a socket would release its lock.
    locks: Vec<UdpSocket>,
}

static RESERVATIONS: Mutex<Option<Reservations>> = Mutex::new(None);

/// Reserves a port that is free for both TCP and UDP, for the lifetime of this process.
pub(crate) fn reserve_port() -> u16 {
    let mut reservations = RESERVATIONS.lock().expect("port reservations are poisoned");
    let reservations = reservations.get_or_insert_with(|| Reservations {
        // Start at an offset derived from the process ID, so that concurrent test binaries rarely
        // compete for the same ports.
        next_port: PORT_RANGE_START
            + (std::process::id() % PORT_BLOCK_COUNT) as u16 * PORTS_PER_BLOCK,
        locks: Vec::new(),
    });
    for _ in PORT_RANGE_START..PORT_RANGE_END {
        let port = reservations.next_port;
        reservations.next_port = if port + 1 < PORT_RANGE_END {
            port + 1
        } else {
            PORT_RANGE_START
        };
        let Ok(lock) = UdpSocket::bind(("127.0.0.1", port + LOCK_PORT_OFFSET)) else {
            continue;
        };
        let addr = SocketAddr::from(([127, 0, 0, 1], port));
        if is_tcp_port_free(addr) && is_udp_port_free(addr) {
            reservations.locks.push(lock);
            return port;
        }
    }
    panic!("no port from {PORT_RANGE_START} to {PORT_RANGE_END} is free");
}

/// With `SO_REUSEADDR`, a socket that does not listen conflicts with an existing listener, but does
/// not block a later one.
fn is_tcp_port_free(addr: SocketAddr) -> bool {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("cannot open a TCP socket");
    socket
        .set_reuse_address(true)
        .expect("cannot set SO_REUSEADDR");
    socket.bind(&addr.into()).is_ok()
}

/// Any UDP socket on the port would block an agent, so this sends an empty packet instead, and
/// expects the ICMP error "port unreachable".
fn is_udp_port_free(addr: SocketAddr) -> bool {
    send_udp_probe(addr).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

fn send_udp_probe(addr: SocketAddr) -> io::Result<()> {
    let socket = UdpSocket::bind((addr.ip(), 0))?;
    socket.set_read_timeout(Some(UDP_PROBE_TIMEOUT))?;
    socket.connect(addr)?;
    socket.send(&[])?;
    socket.recv(&mut [0])?;
    Ok(())
}
