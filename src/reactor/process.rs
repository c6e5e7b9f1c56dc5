//! This process: its open descriptors, its processor time and its memory.
//!
//! Each client needs a descriptor. Systems start programs with a soft limit far below the hard one, for programs that use
//! `select`. This program does not, so it may raise the limit; its children get the original one back.
//!
//! Clients may not use all descriptors: some are reserved for gossip's streams, files and event handlers, and the last
//! few of these are not for streams that other nodes open. The system always assigns the lowest free number, so a new
//! descriptor's number shows how many are in use.

#[cfg(unix)]
pub use unix::{
    descriptor_limit, machine_time, processor_time, raise_descriptor_limit, resident_bytes,
};
#[cfg(all(unix, feature = "serf"))]
pub(crate) use unix::suspended_time;
#[cfg(unix)]
pub(super) use unix::{is_last, spawn};

/// Largest number of sockets; this system has no limit.
#[cfg(not(unix))]
pub const fn descriptor_limit() -> Option<u64> {
    None
}

/// Whether a new socket uses one of the descriptors that are not for streams of other nodes.
#[cfg(not(unix))]
pub(super) const fn is_last(_: &super::socket::Socket) -> bool {
    false
}

/// Number of reserved descriptors for a limit: a quarter, but no more than 128.
fn reserve(limit: u64) -> u64 {
    (limit / 4).min(128)
}

/// Largest number of outputs of ended children that this process reads itself, for a limit: an eighth, but no more than 1024.
fn leftovers(limit: u64) -> u64 {
    (limit / 8).min(1024)
}

/// Largest number of outputs of ended children that this process reads itself.
pub(super) fn leftovers_max() -> usize {
    let limit = descriptor_limit().unwrap_or(u64::MAX);
    usize::try_from(leftovers(limit)).unwrap_or(usize::MAX)
}

/// Largest number of clients at the moment.
pub(crate) fn clients_max() -> usize {
    let clients = descriptor_limit().map_or(u64::MAX, |limit| {
        // The loop, listeners, the log and collectors have up to 24. There is always room for four clients.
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

    /// The limits with which the process was started, if they were raised.
    static GIVEN: OnceLock<Rlimit> = OnceLock::new();

    /// Raises the soft limit of descriptors to the hard one. Later children get the original limit.
    ///
    /// # Errors
    /// The system's error. The limit has not changed then.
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
        // A second call changes nothing: the first has stored the original limits.
        let _ = GIVEN.set(given);
        Ok(())
    }

    /// The present limit of descriptors; `None` for no limit.
    pub fn descriptor_limit() -> Option<u64> {
        getrlimit(Resource::Nofile).current
    }

    /// Whether a new descriptor is one of those that are not for streams of other nodes: the last quarter of the reserve.
    pub(in crate::reactor) fn is_last(descriptor: &impl AsFd) -> bool {
        let number = u64::try_from(descriptor.as_fd().as_raw_fd()).unwrap_or(0);
        descriptor_limit().is_some_and(|limit| number >= limit - reserve(limit) / 4)
    }

    /// Starts a child, on Linux with the original limits.
    pub(in crate::reactor) fn spawn(command: &mut Command) -> std::io::Result<Child> {
        let child = command.spawn()?;
        #[cfg(target_os = "linux")]
        if let Some(given) = GIVEN.get() {
            let pid = rustix::process::Pid::from_child(&child);
            // The child is already running, but has not got any input yet. If it has already ended, this fails and does no
            // harm.
            let _ = rustix::process::prlimit(Some(pid), Resource::Nofile, *given);
        }
        Ok(child)
    }

    /// Processor time that this process has used, with all its threads. `None` on NetBSD, for which `rustix` has no such
    /// clock.
    pub fn processor_time() -> Option<Duration> {
        #[cfg(not(target_os = "netbsd"))]
        return Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).ok();
        #[cfg(target_os = "netbsd")]
        return None;
    }

    /// Time since the machine started. On Linux it also passes while the machine sleeps.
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

    /// Memory that this process holds, in bytes. `None` on systems without Linux's `/proc`.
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
    fn a_part_is_kept_from_clients() {
        for limit in [0, 1, 3, 16, 64, 1024, 65_536, u64::MAX] {
            let kept = reserve(limit);
            assert!(kept <= limit / 4 && kept <= 128);
            assert!(limit < 4 || kept > 0);
        }
        assert_eq!((reserve(64), reserve(1024)), (16, 128));
    }
}
