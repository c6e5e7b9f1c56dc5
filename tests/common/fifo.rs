//! A named pipe (FIFO) that event handlers write to, so that a test learns when a handler ran
//! without polling the agent.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use super::process::new_command;

const PIPE_FILE_NAME: &str = "pipe";

/// Creates a named pipe. `rustix` has no call for that on macOS.
pub fn make_fifo(path: &Path) {
    let status = new_command("mkfifo").arg("-m600").arg(path).status();
    assert!(status.expect("failed to run mkfifo").success());
}

/// A named pipe with a background thread that timestamps each line as it arrives.
pub struct Fifo {
    dir: tempfile::TempDir,
    /// Each line that the thread has read, with its arrival time.
    lines: Receiver<(Instant, String)>,
    /// Opened for both reading and writing, so that handlers never block in `open` and the reader
    /// thread never sees EOF.
    writer: File,
}

impl Fifo {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let path = dir.path().join(PIPE_FILE_NAME);
        make_fifo(&path);
        let open_pipe = || File::options().read(true).write(true).open(&path);
        let reader = open_pipe().expect("failed to open the pipe");
        let writer = open_pipe().expect("failed to open the pipe");
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(reader).lines() {
                let line = line.expect("failed to read a line from the pipe");
                // An empty line is the stop signal sent by `drop`.
                if line.is_empty() || sender.send((Instant::now(), line)).is_err() {
                    return;
                }
            }
        });
        Self { dir, lines, writer }
    }

    pub fn path(&self) -> PathBuf {
        self.dir.path().join(PIPE_FILE_NAME)
    }

    /// Returns the flag for an event handler that matches `filter` and writes `marker` to the pipe.
    /// The shell expands variables in `marker`.
    pub fn handler_flag(&self, filter: &str, marker: &str) -> String {
        let path = self.path();
        format!("-event-handler={filter}=echo {marker} > {}", path.display())
    }

    /// Waits for the `expected` line, skipping all other lines. Returns the time at which the line
    /// was read, or `None` on timeout.
    pub fn wait_for_line(&self, expected: &str, timeout: Duration) -> Option<Instant> {
        let deadline = Instant::now() + timeout;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let (read_at, line) = self.lines.recv_timeout(remaining).ok()?;
            if line == expected {
                return Some(read_at);
            }
        }
    }
}

impl Drop for Fifo {
    fn drop(&mut self) {
        let _ = self.writer.write_all(b"\n");
    }
}
