//! Process resources: file descriptors, CPU time and memory.
//!
//! Each client needs a file descriptor. The default soft limit is usually far below the hard limit, for the sake of applications
//! that use `select`. serfling does not use `select`, so it can raise the soft limit. Child processes get the original limit
//! back.
//!
//! Clients cannot use every file descriptor. A reserve is kept for gossip streams, files and event handlers, and the last part
//! of that reserve is also off limits to inbound streams. The kernel always assigns the lowest free number, so a new file
//! descriptor's number indicates how many are in use.

#[cfg(all(unix, feature = "serf"))]
pub(crate) use unix::suspended_time;
#[cfg(unix)]
pub use unix::{
    descriptor_limit, machine_time, processor_time, raise_descriptor_limit, resident_bytes,
};
#[cfg(unix)]
pub(super) use unix::{is_last, spawn};

/// Returns `None`, because this platform has no file descriptor limit.
#[cfg(not(unix))]
pub const fn descriptor_limit() -> Option<u64> {
    None
}

/// Whether a new socket uses a file descriptor that is off limits to inbound streams. Always `false` on this platform.
#[cfg(not(unix))]
pub(super) const fn is_last(_: &super::socket::Socket) -> bool {
    false
}

/// Number of reserved file descriptors: a quarter of `limit`, capped at 128.
fn reserve(limit: u64) -> u64 {
    (limit / 4).min(128)
}

/// Number of file descriptors allowed for the open pipes of exited children: an eighth of `limit`, capped at 1024.
fn leftovers(limit: u64) -> u64 {
    (limit / 8).min(1024)
}

/// Maximum number of pipes of exited children that this process drains itself.
pub(super) fn leftovers_max() -> usize {
    let limit = descriptor_limit().unwrap_or(u64::MAX);
    usize::try_from(leftovers(limit)).unwrap_or(usize::MAX)
}

/// Maximum number of clients under the current file descriptor limit.
pub(crate) fn clients_max() -> usize {
    let clients = descriptor_limit().map_or(u64::MAX, |limit| {
        // The event loop, listeners, log and metrics collectors use up to 24 file descriptors. Always allow at least four
        // clients.
        let kept = 24 + reserve(limit) + leftovers(limit);
        limit.saturating_sub(kept).max(4)
    });
    usize::try_from(clients).unwrap_or(usize::MAX)
}

#[cfg(unix)]
mod unix {
    use std::os::fd::{AsFd, AsRawFd};
    use std::process::{Child, Command};
    use std::sync::OnceLock;
    use std::time::Duration;

    use rustix::io;
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    use rustix::time::{ClockId, clock_gettime};

    use super::reserve;

    /// The process's original limits, set only if they were raised.
    static GIVEN: OnceLock<Rlimit> = OnceLock::new();

    /// Raises the soft file descriptor limit to the hard limit. Children spawned later get the original limit.
    ///
    /// # Errors
    /// Returns the OS error, in which case the limit is unchanged.
    pub fn raise_descriptor_limit() -> io::Result<()> {
        let given = getrlimit(Resource::Nofile);
        if given.current == given.maximum {
            return Ok(());
        }
        let raised = Rlimit {
            current: given.maximum,
            maximum: given.maximum,
        };
        setrlimit(Resource::Nofile, raised)?;
        // Only the first call stores a value, which preserves the original limits.
        let _ = GIVEN.set(given);
        Ok(())
    }

    /// Returns the current soft file descriptor limit, or `None` if it is unlimited.
    pub fn descriptor_limit() -> Option<u64> {
        getrlimit(Resource::Nofile).current
    }

    /// Whether a new file descriptor falls in the last quarter of the reserve, which is off limits to inbound streams.
    pub(in crate::reactor) fn is_last(descriptor: &impl AsFd) -> bool {
        let number = u64::try_from(descriptor.as_fd().as_raw_fd()).unwrap_or(0);
        descriptor_limit().is_some_and(|limit| number >= limit - reserve(limit) / 4)
    }

    /// Spawns a child. On Linux, also restores the original file descriptor limits for the child.
    pub(in crate::reactor) fn spawn(command: &mut Command) -> std::io::Result<Child> {
        let child = command.spawn()?;
        #[cfg(target_os = "linux")]
        if let Some(given) = GIVEN.get() {
            let pid = rustix::process::Pid::from_child(&child);
            // The child is already running but has not received any input yet. If it has already exited, this fails harmlessly.
            let _ = rustix::process::prlimit(Some(pid), Resource::Nofile, *given);
        }
        Ok(child)
    }

    /// Returns the CPU time used by all threads of this process, or `None` on NetBSD, where `rustix` lacks the clock.
    pub fn processor_time() -> Option<Duration> {
        #[cfg(not(target_os = "netbsd"))]
        return Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).ok();
        #[cfg(target_os = "netbsd")]
        return None;
    }

    /// Returns the time since boot. On Linux, this includes time spent suspended.
    pub fn machine_time() -> Duration {
        #[cfg(target_os = "linux")]
        let clock = ClockId::Boottime;
        #[cfg(not(target_os = "linux"))]
        let clock = ClockId::Monotonic;
        Duration::try_from(clock_gettime(clock)).unwrap_or_default()
    }

    /// For how long the machine has been suspended since it started. It is zero on systems other than Linux.
    #[cfg(feature = "serf")]
    pub(crate) fn suspended_time() -> Duration {
        // Reading the other clock first means that a delay between the two readings cannot look like a suspend.
        let total = machine_time();
        let awake = Duration::try_from(clock_gettime(ClockId::Monotonic));
        total.saturating_sub(awake.unwrap_or(total))
    }

    /// Returns the resident set size in bytes, or `None` on systems without Linux's `/proc`.
    pub fn resident_bytes() -> Option<usize> {
        let text = std::fs::read_to_string("/proc/self/statm").ok()?;
        let pages: usize = text.split(' ').nth(1)?.parse().ok()?;
        Some(pages * rustix::param::page_size())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptor_reserve_is_a_capped_quarter() {
        for limit in [0, 1, 3, 16, 64, 1024, 65_536, u64::MAX] {
            let kept = reserve(limit);
            assert!(kept <= limit / 4 && kept <= 128);
            assert!(limit < 4 || kept > 0);
        }
        assert_eq!((reserve(64), reserve(1024)), (16, 128));
    }
}
