//! Starts child processes that do not depend on the user who runs the tests.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use nix::sys::signal::{SigHandler, Signal, signal};

/// The variables that change the behavior of the agent, the CLI or the clients.
const USER_ENV_VARS: [&str; 7] = [
    "SERF_RPC_ADDR",
    "SERF_RPC_AUTH",
    "SERFLING_RPC_AUTH",
    "CREDENTIALS_DIRECTORY",
    "NOTIFY_SOCKET",
    "NO_COLOR",
    "SUDO_USER",
];

/// Like `Command::new`, but the child gets neither the user's settings nor the user's keyboard. It
/// stays in the test's process group, so that Ctrl-C stops it too.
pub fn new_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for name in USER_ENV_VARS {
        command.env_remove(name);
    }
    command.stdin(Stdio::null());
    command
}

/// Like [`new_command`], for tests of terminals and interrupts. The child cannot open the user's
/// terminal as `/dev/tty`, and does not ignore SIGINT even if the tests run as a background job.
#[allow(unsafe_code, reason = "`Command` has no stable method for either step")]
pub fn new_session_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = new_command(program);
    // SAFETY: Both calls are async-signal-safe, and no signal handler is installed.
    unsafe {
        command.pre_exec(|| {
            rustix::process::setsid()?;
            signal(Signal::SIGINT, SigHandler::SigDfl)?;
            Ok(())
        });
    }
    command
}
