//! The logging macros of the library, which protect the host application's log from untrusted input.
//!
//! The macros are those of the `log` crate, but their records pass through [`GuestLogger`] first. Peers and clients
//! choose the text of many records and how often they occur, so it escapes control characters, truncates long
//! messages, and rate-limits each call site at level info and above. The limits are shared by all nodes of a process.
//!
//! The agent's own logger does the same within Serf's log format, so in the agent the records pass unchanged.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, Mutex};
use std::time::Instant;

pub(crate) use ::log::Level;
use ::log::{Log, Metadata, Record};

use super::log_ring::{RateLimiter, WARNINGS_PER_PERIOD_MAX, lock_ignoring_poison};
use super::printable;

/// Maximum length of a message in bytes, before the suffixes.
const MESSAGE_BYTES_MAX: usize = 1024;

/// Whether the process is the agent, instead of an application that embeds a node.
static IS_AGENT: AtomicBool = AtomicBool::new(false);

/// Declares that the agent's logger is installed.
#[cfg(feature = "cli")]
pub(crate) fn set_agent_mode() {
    IS_AGENT.store(true, Ordering::Relaxed);
}

fn is_agent() -> bool {
    IS_AGENT.load(Ordering::Relaxed)
}

/// The level of a line that a healthy node logs for each event, tag change or client. Serf logs those at level info.
pub(crate) fn per_message_level() -> Level {
    if is_agent() {
        Level::Info
    } else {
        Level::Debug
    }
}

/// Forwards records to the process's logger.
pub(crate) struct GuestLogger;

impl Log for GuestLogger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        ::log::logger().enabled(metadata)
    }

    fn log(&self, record: &Record<'_>) {
        static LIMITER: LazyLock<Mutex<RateLimiter>> = LazyLock::new(Mutex::default);
        if is_agent() {
            return ::log::logger().log(record);
        }
        if !self.enabled(record.metadata()) {
            return;
        }
        // Info lines get the strict limit of warnings, because spoofed members can trigger them too.
        #[allow(clippy::disallowed_methods, reason = "the limit protects a real log")]
        let admission = if record.level() <= Level::Info {
            lock_ignoring_poison(&LIMITER).admit(Instant::now(), record, WARNINGS_PER_PERIOD_MAX)
        } else {
            Some(String::new())
        };
        let Some(suffix) = admission else {
            return;
        };
        let message = record.args().to_string();
        let message = printable::escape_line(&message);
        let (kept, rest) = message.split_at(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        let ellipsis = if rest.is_empty() { "" } else { "..." };
        let mut escaped = record.to_builder();
        ::log::logger().log(
            &escaped
                .args(format_args!("{kept}{ellipsis}{suffix}"))
                .build(),
        );
    }

    fn flush(&self) {}
}

macro_rules! guest_log {
    ($($argument:tt)+) => { ::log::log!(logger: $crate::util::log::GuestLogger, $($argument)+) };
}
macro_rules! guest_error {
    ($($argument:tt)+) => { ::log::error!(logger: $crate::util::log::GuestLogger, $($argument)+) };
}
macro_rules! guest_warn {
    ($($argument:tt)+) => { ::log::warn!(logger: $crate::util::log::GuestLogger, $($argument)+) };
}
macro_rules! guest_info {
    ($($argument:tt)+) => { ::log::info!(logger: $crate::util::log::GuestLogger, $($argument)+) };
}
macro_rules! guest_debug {
    ($($argument:tt)+) => { ::log::debug!(logger: $crate::util::log::GuestLogger, $($argument)+) };
}
pub(crate) use {
    guest_debug as debug, guest_error as error, guest_info as info, guest_log as log,
    guest_warn as warn,
};
