//! How the commands react to signals: they exit at once, or poll a flag and finish their output.
//!
//! A signal that the process has inherited as ignored stays ignored.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use signal_hook::consts::SIGINT;

use super::Result;
use super::error::CommandError;
use super::output::wait_until_writable;
use super::rpc::POLL_INTERVAL;

/// After a signal, how long a command waits for a reader that takes none of its output.
const BLOCKED_OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// Makes SIGINT end the process immediately and successfully, even during a blocked write.
pub(super) fn exit_on_interrupt() -> Result {
    for signal in without_ignored(&[SIGINT]) {
        signal_hook::flag::register_conditional_shutdown(
            signal,
            0,
            Arc::new(AtomicBool::new(true)),
        )
        .map_err(CommandError::SignalRegistration)?;
    }
    Ok(())
}

/// Returns a flag that is set by any of `signals`. A repeated signal does not force an exit,
/// because `timeout(1)` sends each signal twice. A command cannot check the flag while its output
/// is blocked, so the process then exits with status 1.
pub(super) fn register_signal_flag(signals: &[i32]) -> Result<Arc<AtomicBool>> {
    let signaled = Arc::new(AtomicBool::new(false));
    for signal in without_ignored(signals) {
        signal_hook::flag::register(signal, Arc::clone(&signaled))
            .map_err(CommandError::SignalRegistration)?;
    }
    let watched = Arc::clone(&signaled);
    spawn_watchdog(
        move || watched.load(Ordering::Relaxed),
        || signal_hook::low_level::exit(1),
    )?;
    Ok(signaled)
}

/// A signal from which the process dies, but only once the command has finished its output.
#[derive(Clone)]
pub(super) struct FatalSignal(Arc<AtomicUsize>);

impl FatalSignal {
    /// Like [`register_signal_flag`]. If the output is blocked, the process dies without it.
    pub(super) fn register(signals: &[i32]) -> Result<Self> {
        let fatal = Self(Arc::default());
        for signal in without_ignored(signals) {
            signal_hook::flag::register_usize(signal, Arc::clone(&fatal.0), signal as usize)
                .map_err(CommandError::SignalRegistration)?;
        }
        let watched = fatal.clone();
        let killer = fatal.clone();
        spawn_watchdog(move || watched.has_arrived(), move || killer.die())?;
        Ok(fatal)
    }

    pub(super) fn has_arrived(&self) -> bool {
        self.0.load(Ordering::Relaxed) != 0
    }

    /// Ends the process with the signal that has arrived.
    pub(super) fn die(&self) -> ! {
        let signal = self.0.load(Ordering::Relaxed) as i32;
        // The kernel does not let the first process of a container die from its own signal.
        if std::process::id() != 1 {
            let _ = signal_hook::low_level::emulate_default_handler(signal);
        }
        signal_hook::low_level::exit(128 + signal)
    }
}

/// Calls `exit` if the output stays blocked after a signal.
fn spawn_watchdog(
    is_signaled: impl Fn() -> bool + Send + 'static,
    exit: impl FnOnce() + Send + 'static,
) -> Result {
    let watchdog = move || {
        while !is_signaled() {
            thread::sleep(POLL_INTERVAL);
        }
        while wait_until_writable(&std::io::stdout(), BLOCKED_OUTPUT_TIMEOUT)
            && wait_until_writable(&std::io::stderr(), BLOCKED_OUTPUT_TIMEOUT)
        {
            thread::sleep(POLL_INTERVAL);
        }
        exit();
    };
    thread::Builder::new()
        .spawn(watchdog)
        .map_err(CommandError::SignalRegistration)?;
    Ok(())
}

/// Leaves out the signals that the process has inherited as ignored. They stay ignored, as `nohup`
/// expects.
fn without_ignored(signals: &[i32]) -> impl Iterator<Item = i32> {
    let ignored = ignored_signals().unwrap_or_default();
    let signals = signals.iter().copied();
    signals.filter(move |signal| {
        let signal_bit = 1 << (signal - 1);
        ignored & signal_bit == 0
    })
}

/// The signals that the process ignores, with bit 0 for signal 1. Only Linux reports them without
/// unsafe code.
fn ignored_signals() -> Option<u128> {
    let status = std::fs::read("/proc/self/status").ok()?;
    let status = String::from_utf8_lossy(&status);
    let mask = status
        .lines()
        .find_map(|line| line.strip_prefix("SigIgn:"))?;
    u128::from_str_radix(mask.trim(), 16).ok()
}
