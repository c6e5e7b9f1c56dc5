//! Blocking I/O on standard streams that another program has made non-blocking.
//!
//! `O_NONBLOCK` belongs to the open file description, which all processes of a CI job or a terminal
//! session share. Node.js sets it, for example. Clearing the flag would break that program, so a
//! command waits with `poll` and tries again, as Go's runtime does.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;

use nix::poll::PollFlags;

use crate::reactor::readiness;

/// A stream whose reads and writes never fail with [`ErrorKind::WouldBlock`].
pub(super) struct Blocking<S>(pub(super) S);

impl<S: AsFd> Blocking<S> {
    fn retry<T>(
        &mut self,
        interest: PollFlags,
        mut operation: impl FnMut(&mut S) -> io::Result<T>,
    ) -> io::Result<T> {
        loop {
            match operation(&mut self.0) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return result,
            }
            if let Err(error) = readiness::wait(&self.0, interest, None)
                && error.kind() != ErrorKind::Interrupted
            {
                return Err(error);
            }
        }
    }
}

impl<S: AsFd + Read> Read for Blocking<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.retry(PollFlags::POLLIN, |stream| stream.read(buffer))
    }
}

impl<S: AsFd + Write> Write for Blocking<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.retry(PollFlags::POLLOUT, |stream| stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.retry(PollFlags::POLLOUT, S::flush)
    }
}
