//! The line on standard error that shows what a command is waiting for.

use std::time::{Duration, Instant};

use super::output::{supports_escapes, write_to_stderr};
use crate::api::{Call, block_on};
use crate::client::{ClientError, RpcClient};

/// How often the status line is redrawn while waiting for a response.
const STATUS_REDRAW_INTERVAL: Duration = Duration::from_millis(500);
/// Moves the cursor to the start of the line and clears it.
const CLEAR_LINE: &str = "\r\x1b[K";

/// A status line on standard error that shows what the command is waiting for and the elapsed time.
/// The line is erased on drop.
pub(super) struct StatusLine {
    started_at: Instant,
    /// Whether standard error can redraw a line. If it cannot, nothing is drawn.
    is_visible: bool,
}

impl StatusLine {
    pub(super) fn new() -> Self {
        Self {
            started_at: Instant::now(),
            is_visible: supports_escapes(&std::io::stderr()),
        }
    }

    /// Replaces the status line with `activity` and the time since the line was created.
    pub(super) fn show(&self, activity: &str) {
        if self.is_visible {
            let elapsed_secs = self.started_at.elapsed().as_secs();
            write_to_stderr(format!("{CLEAR_LINE}{activity}… {elapsed_secs} s").as_bytes());
        }
    }

    /// Erases the status line. Call this before printing other output.
    pub(super) fn clear(&self) {
        if self.is_visible {
            write_to_stderr(CLEAR_LINE.as_bytes());
        }
    }
}

impl Drop for StatusLine {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Makes a call while showing a status line. As in Serf, there is no timeout.
pub(super) fn wait_with_progress<T>(
    client: &RpcClient,
    activity: &str,
    start: impl FnOnce(&RpcClient) -> Call<T, ClientError>,
) -> Result<T, ClientError> {
    let mut call = start(&client.with_timeout(Duration::MAX));
    let status_line = StatusLine::new();
    loop {
        status_line.show(activity);
        if let Ok(result) = block_on(&mut call, STATUS_REDRAW_INTERVAL) {
            return result;
        }
    }
}
