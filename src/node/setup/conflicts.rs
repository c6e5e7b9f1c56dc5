//! Waits for a port or a snapshot that another process still holds.
//!
//! An agent that has left keeps both while its last handlers run, but scripts start the next agent
//! right after `leave`. Nothing tells such a predecessor from a real conflict, so the setup retries
//! for a limited time. One deadline covers all steps.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use super::SetupError;
use crate::reactor::EventLoopError;

const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Repeats `claim` while it fails because of another process, but not after `deadline`. This
/// blocks, which is acceptable during startup.
pub(super) fn retry_while_in_use<T>(
    deadline: Instant,
    mut claim: impl FnMut() -> Result<T, SetupError>,
) -> Result<T, SetupError> {
    loop {
        match claim() {
            Err(error) if is_in_use(&error) && Instant::now() < deadline => {
                std::thread::sleep(RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}

fn is_in_use(error: &SetupError) -> bool {
    match error {
        SetupError::ListenGossip { source, .. } => source.kind() == ErrorKind::AddrInUse,
        SetupError::Listen {
            source: EventLoopError::Listen(error),
            ..
        } => error.source.kind() == ErrorKind::AddrInUse,
        SetupError::EventLoop(EventLoopError::Snapshot(source)) => {
            source.kind() == ErrorKind::AlreadyExists
        }
        _ => false,
    }
}
