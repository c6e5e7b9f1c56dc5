//! The daemon that wraps the protocol cores: configuration, logging, process lifecycle and files.

mod addresses;
pub mod check;
pub mod config;
pub mod daemon;
#[cfg(feature = "mdns")]
mod discovery;
mod error;
mod free_memory;
pub mod handlers;
mod heap;
mod joining;
mod keys;
pub mod log;
mod metrics;
mod moves;
pub mod program;
pub mod serf_config;
pub mod syslog;
mod systemd;

pub use error::StartError;
