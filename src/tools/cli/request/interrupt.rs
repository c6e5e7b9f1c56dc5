//! Records the signals that stop a request, so that the command can print its rows before it exits.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::tools::cli::error::CommandError;
use crate::tools::cli::signals::register_signal_flag;
use crate::tools::cli::{Result, fail};

pub(super) struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    pub(super) fn register() -> Result<Self> {
        // A CI runner cancels a job with SIGTERM.
        register_signal_flag(&[SIGINT, SIGTERM, SIGHUP]).map(Self)
    }

    /// Fails once a signal has arrived.
    pub(super) fn check(&self) -> Result {
        if self.0.load(Ordering::Relaxed) {
            return fail(CommandError::Interrupted);
        }
        Ok(())
    }
}
