//! A named pipe for event handlers, so that a test sees their effect without polling the agent.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use rustix::fs::{CWD, FileType, Mode, mknodat};

/// A named pipe with a reader thread.
pub struct Fifo {
    folder: tempfile::TempDir,
    lines: Receiver<(Instant, String)>,
    /// Open for reading and writing, so that the pipe always has a reader and a writer.
    end: File,
}

impl Fifo {
    pub fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("pipe");
        mknodat(CWD, &path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).expect("a named pipe");
        let open = || File::options().read(true).write(true).open(&path);
        let (reader, end) = (open().expect("the pipe"), open().expect("the pipe"));
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(reader).lines() {
                let line = line.expect("text");
                // An empty line is the stop signal sent by `drop`.
                if line.is_empty() || sender.send((Instant::now(), line)).is_err() {
                    return;
                }
            }
        });
        Self { folder, lines, end }
    }

    pub fn path(&self) -> PathBuf {
        self.folder.path().join("pipe")
    }

    /// The flag for an event handler that matches `filter` and writes `word` to the pipe.
    pub fn handler(&self, filter: &str, word: &str) -> String {
        let path = self.path();
        format!("-event-handler={filter}=echo {word} > {}", path.display())
    }

    /// Waits for a line and returns the time when it was read. Earlier lines are skipped.
    pub fn wait(&self, wanted: &str, patience: Duration) -> Option<Instant> {
        let deadline = Instant::now() + patience;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let (at, line) = self.lines.recv_timeout(left).ok()?;
            if line == wanted {
                return Some(at);
            }
        }
    }
}

impl Drop for Fifo {
    fn drop(&mut self) {
        let _ = self.end.write_all(b"\n");
    }
}
