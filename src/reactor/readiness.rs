//! Waits for a single file descriptor with `poll(2)`, outside of the event loop's poller.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags};

/// Waits until `descriptor` is ready for `interest`, has failed or has been hung up. Returns the
/// conditions that hold, which are empty after `timeout`. `None` waits indefinitely.
///
/// # Errors
/// Returns the OS error, which is [`io::ErrorKind::Interrupted`] after a signal.
pub(crate) fn wait(
    descriptor: &impl AsFd,
    interest: PollFlags,
    timeout: Option<Duration>,
) -> io::Result<PollFlags> {
    let mut poll_fds = [PollFd::new(descriptor.as_fd(), interest)];
    poll(&mut poll_fds, timeout)?;
    Ok(poll_fds[0].revents().unwrap_or(PollFlags::empty()))
}

#[cfg(any(target_os = "linux", target_os = "freebsd"))]
fn poll(poll_fds: &mut [PollFd<'_>], timeout: Option<Duration>) -> nix::Result<i32> {
    nix::poll::ppoll(poll_fds, timeout.map(Into::into), None)
}

/// Without `ppoll`, the timeout is rounded up to milliseconds.
#[cfg(not(any(target_os = "linux", target_os = "freebsd")))]
fn poll(poll_fds: &mut [PollFd<'_>], timeout: Option<Duration>) -> nix::Result<i32> {
    use nix::poll::PollTimeout;

    let Some(timeout) = timeout else {
        return nix::poll::poll(poll_fds, PollTimeout::NONE);
    };
    let millis = timeout.as_nanos().div_ceil(1_000_000);
    let timeout = PollTimeout::try_from(millis).unwrap_or(PollTimeout::MAX);
    nix::poll::poll(poll_fds, timeout)
}
