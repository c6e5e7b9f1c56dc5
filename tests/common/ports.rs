//! Reserves free ports for agents.
//!
//! A port is chosen before its agent starts and stays reserved across agent restarts. It must therefore lie outside the kernel's
//! ephemeral range, and no other test binary may choose it. Each port has a lock file that the process holds until it exits.

use std::fs::File;
use std::net::{TcpListener, UdpSocket};
use std::sync::Mutex;

/// The range lies above common service ports and below the ephemeral ranges of Linux (32768), the BSDs and macOS (49152).
const FIRST: u16 = 20_000;
const END: u16 = 32_000;

/// The ports reserved by this process.
struct Taken {
    next: u16,
    locks: Vec<File>,
}

static TAKEN: Mutex<Option<Taken>> = Mutex::new(None);

/// Reserves a port that is free for both TCP and UDP, for the lifetime of this process.
pub(crate) fn free_port() -> u16 {
    let mut taken = TAKEN.lock().expect("no panic while a port is taken");
    let taken = taken.get_or_insert_with(|| Taken {
        // Concurrent test binaries start at different ports.
        next: FIRST + (std::process::id() % 113) as u16 * 100,
        locks: Vec::new(),
    });
    for _ in FIRST..END {
        let port = taken.next;
        taken.next = if port + 1 < END { port + 1 } else { FIRST };
        let path = std::env::temp_dir().join(format!("serfling-test-port-{port}.lock"));
        // Opening fails if another user owns the file.
        let Ok(file) = File::options().create(true).append(true).open(path) else {
            continue;
        };
        let free = file.try_lock().is_ok()
            && TcpListener::bind(("127.0.0.1", port)).is_ok()
            && UdpSocket::bind(("127.0.0.1", port)).is_ok();
        if free {
            taken.locks.push(file);
            return port;
        }
    }
    panic!("no port from {FIRST} to {END} is free");
}
