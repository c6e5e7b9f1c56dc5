//! The I/O that the agent's sans-I/O components request from the daemon.

use crate::reactor::ChildSpec;

/// An I/O action that the driver of an `AgentCore` must execute.
#[derive(Debug)]
pub enum AgentCommand {
    /// Start a child process.
    StartChild(ChildSpec),
    /// End the process group of the child with this ID, and only then report the child's exit.
    TerminateChild(u64),
    /// Kill the child process with this ID and its descendants, and discard their remaining output.
    KillChild(u64),
    /// Send a packet for multicast DNS.
    SendMulticast(crate::cluster::mdns::Transmit),
    /// Reload the configuration, which may block on a slow disk, and pass the result to
    /// `AgentCore::handle_config_loaded`.
    ReloadConfig,
    /// Tell whoever waits for the latest reload that it is complete, or why it was rejected.
    ReportReload(Result<(), String>),
    /// Stop the event loop.
    Stop,
}
