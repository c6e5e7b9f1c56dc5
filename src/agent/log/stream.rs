//! A non-blocking writer for standard output or standard error, so that a slow reader or disk cannot stall the agent.
//!
//! Lines are written directly if a pipe or socket accepts them without blocking. Otherwise, those lines and all that follow go
//! to a writer thread, which is spawned on demand; most agents never need it. Regular files always use the thread, because a
//! disk can hang without any indication. Waking the thread costs more than formatting a line, and hundreds of agents on one host
//! may each log every event, so [non-urgent lines](Stream::push_later) are batched for [`DELAY`].
//!
//! The buffer holds up to [`WAITING_BYTES_MAX`]. Lines that overflow the buffer or meet a full disk are dropped and counted, and
//! a notice reports the count once writing resumes. Partial lines are never left behind. The stream's blocking mode is left
//! unchanged, because it is shared with the parent process.

use std::fs::File;
use std::io::{self, ErrorKind, IsTerminal, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::FileTypeExt;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{SendFlags, send};

use crate::node::files::regular_file;
use crate::util::log_ring::lock;

/// Capacity of the line buffer, in bytes.
const WAITING_BYTES_MAX: usize = 256 * 1024;
/// Maximum size of a direct write, in bytes. Pipe writes up to this size are atomic (`PIPE_BUF`).
const DIRECT_BYTES_MAX: usize = 4096;
/// How long lines are batched before the thread is woken, and the batch size in bytes that wakes it early.
const DELAY: Duration = Duration::from_millis(100);
const DELAYED_BYTES_MAX: usize = 16 * 1024;
/// Stack size of the writer thread. Loading the time zone takes up to 264 KiB, on whichever thread needs the time first, and
/// recurs every few minutes. Untouched stack pages cost no memory.
pub(super) const STACK_BYTES: usize = 1024 * 1024;

/// A standard stream.
pub(super) struct Stream(Arc<Shared>);

/// Formats the notice about dropped lines.
type Notice = dyn Fn(u64) -> String + Send + Sync;

struct Shared {
    file: File,
    direct: Direct,
    notice: Box<Notice>,
    waiting: Mutex<LineBuffer>,
    /// Signaled when lines are queued, and when the thread has finished a write.
    changed: Condvar,
}

/// How to write to the stream without blocking.
#[derive(Debug)]
enum Direct {
    /// The same pipe or device, reopened because `O_NONBLOCK` belongs to the open file description.
    File(File),
    Socket,
    /// Non-blocking writes are not possible.
    Never,
}

#[derive(Default)]
struct LineBuffer {
    /// Complete, newline-terminated lines.
    lines: Vec<u8>,
    /// Size of the lines that are being written, in bytes.
    writing: usize,
    /// Unreported drops: `missing` counts lines lost before the buffered lines, and `overflowed` counts lines lost after them.
    missing: u64,
    overflowed: u64,
    dropped: u64,
    has_thread: bool,
    /// When to wake the thread for the current batch.
    due: Option<Instant>,
    /// Whether the stream has been dropped.
    is_over: bool,
}

impl Stream {
    /// Wraps a stream. `notice` formats the line that reports dropped lines.
    pub(super) fn open(
        stream: impl AsFd,
        notice: impl Fn(u64) -> String + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let file = File::from(stream.as_fd().try_clone_to_owned()?);
        Ok(Self(Arc::new(Shared {
            direct: Direct::of(&file),
            file,
            notice: Box::new(notice),
            waiting: Mutex::default(),
            changed: Condvar::new(),
        })))
    }

    /// Writes newline-terminated lines directly, queues them for the thread, or drops them if the buffer is full.
    pub(super) fn push(&self, lines: &str) {
        if let Some(waiting) = self.write_or_keep(lines) {
            self.wake(waiting);
        }
    }

    /// Like `push`, but may delay waking the thread until [`poll_timeout`](Self::poll_timeout).
    pub(super) fn push_later(&self, lines: &str) {
        let Some(mut waiting) = self.write_or_keep(lines) else {
            return;
        };
        if waiting.lines.len() > DELAYED_BYTES_MAX {
            self.wake(waiting);
        } else {
            waiting.due.get_or_insert_with(|| Instant::now() + DELAY);
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout).
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        lock(&self.0.waiting).due
    }

    /// Wakes the thread if the current batch is due.
    pub(super) fn handle_timeout(&self, now: Instant) {
        let waiting = lock(&self.0.waiting);
        if waiting.due.is_some_and(|due| due <= now) {
            self.wake(waiting);
        }
    }

    /// Writes, drops or queues lines. Returns the lock guard only if lines were queued.
    fn write_or_keep(&self, lines: &str) -> Option<MutexGuard<'_, LineBuffer>> {
        let mut lines = lines.as_bytes();
        let mut waiting = lock(&self.0.waiting);
        if waiting.bytes() == 0 && waiting.missing + waiting.overflowed == 0 {
            let written = self.0.direct.write(&self.0.file, lines);
            lines = lines.get(written..).unwrap_or_default();
        }
        if lines.is_empty() {
            return None;
        }
        if waiting.bytes() + lines.len() > WAITING_BYTES_MAX {
            waiting.lose(count(lines));
            return None;
        }
        waiting.lines.extend_from_slice(lines);
        Some(waiting)
    }

    /// Wakes the thread, spawning it if necessary. If spawning fails, the lines are dropped.
    fn wake(&self, mut waiting: MutexGuard<'_, LineBuffer>) {
        waiting.due = None;
        if !waiting.has_thread && !waiting.lines.is_empty() {
            waiting.has_thread = self.begin_thread().is_ok();
            if !waiting.has_thread {
                let lines = std::mem::take(&mut waiting.lines);
                waiting.lose(count(&lines));
            }
        }
        // Unlock first, because the thread needs the lock as soon as it wakes.
        drop(waiting);
        self.0.changed.notify_all();
    }

    fn begin_thread(&self) -> io::Result<()> {
        let thread = thread::Builder::new()
            .name("log".to_owned())
            .stack_size(STACK_BYTES);
        let shared = Arc::clone(&self.0);
        thread.spawn(move || shared.write()).map(drop)
    }

    /// Number of lines lost so far.
    pub(super) fn dropped(&self) -> u64 {
        lock(&self.0.waiting).dropped
    }

    /// Waits until all lines are written, or until the deadline.
    pub(super) fn drain(&self, deadline: Instant) {
        self.wake(lock(&self.0.waiting));
        let left = deadline.saturating_duration_since(Instant::now());
        let is_busy = |waiting: &mut LineBuffer| waiting.bytes() > 0;
        let waiting = lock(&self.0.waiting);
        drop(self.0.changed.wait_timeout_while(waiting, left, is_busy));
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let mut waiting = lock(&self.0.waiting);
        waiting.is_over = true;
        self.wake(waiting);
    }
}

impl LineBuffer {
    /// Size of all unwritten lines, in bytes.
    fn bytes(&self) -> usize {
        self.writing + self.lines.len()
    }

    /// Counts lines that are dropped after the buffered lines.
    fn lose(&mut self, lines: u64) {
        self.overflowed += lines;
        self.dropped += lines;
    }
}

/// The number of lines.
fn count(lines: &[u8]) -> u64 {
    lines.iter().filter(|byte| **byte == b'\n').count() as u64
}

impl Direct {
    fn of(file: &File) -> Self {
        let Ok(metadata) = file.metadata() else {
            return Self::Never;
        };
        let kind = metadata.file_type();
        if kind.is_socket() {
            return Self::Socket;
        }
        // A terminal may accept only part of a line.
        let is_stream = kind.is_fifo() || kind.is_char_device() && !file.is_terminal();
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let options = regular_file::nonblocking_options(File::options().write(true));
        // Reopening fails for another user's pipe.
        let again = is_stream.then(|| options.open(path).ok()).flatten();
        again.map_or(Self::Never, Self::File)
    }

    /// Writes without blocking, and returns the number of bytes written. Errors are ignored here, because the thread will hit
    /// the same error and count the loss.
    fn write(&self, stream: &File, lines: &[u8]) -> usize {
        let written = match self {
            _ if lines.len() > DIRECT_BYTES_MAX => Ok(0),
            Self::File(file) => (&*file).write(lines),
            Self::Socket => {
                let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
                send(stream, lines, flags).map_err(io::Error::from)
            }
            Self::Never => Ok(0),
        };
        written.unwrap_or(0)
    }
}

impl Shared {
    /// The writer thread's main loop.
    fn write(&self) {
        let mut waiting = lock(&self.waiting);
        loop {
            let is_idle = |waiting: &mut LineBuffer| waiting.lines.is_empty() && !waiting.is_over;
            let woken = self.changed.wait_while(waiting, is_idle);
            waiting = woken.unwrap_or_else(PoisonError::into_inner);
            let is_over = waiting.lines.is_empty();
            let lines = std::mem::take(&mut waiting.lines);
            waiting.due = None;
            let overflowed = std::mem::take(&mut waiting.overflowed);
            let missing = waiting.missing;
            waiting.writing = lines.len();
            drop(waiting);
            let missing = self.tell(missing);
            let lost = if missing == 0 {
                self.put(&lines)
            } else {
                count(&lines)
            };
            let missing = self.tell(missing + lost + overflowed);
            waiting = lock(&self.waiting);
            waiting.writing = 0;
            waiting.missing = missing;
            waiting.dropped += lost;
            self.changed.notify_all();
            if is_over {
                return;
            }
        }
    }

    /// Writes the notice about dropped lines. Returns the count that remains unreported.
    fn tell(&self, missing: u64) -> u64 {
        let told = missing == 0 || self.put((self.notice)(missing).as_bytes()) == 0;
        if told { 0 } else { missing }
    }

    /// Writes complete lines. Returns the number of lines that could not be written.
    fn put(&self, lines: &[u8]) -> u64 {
        let mut rest = lines;
        while !rest.is_empty() {
            match (&self.file).write(rest) {
                Ok(written @ 1..) => rest = rest.get(written..).unwrap_or_default(),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    let _ = poll(&mut [PollFd::new(&self.file, PollFlags::OUT)], None);
                }
                Ok(_) | Err(_) => break,
            }
        }
        let written = lines.get(..lines.len() - rest.len()).unwrap_or_default();
        let whole = written.iter().rposition(|byte| *byte == b'\n');
        let torn = written.len() - whole.map_or(0, |at| at + 1);
        if torn > 0 {
            // Truncating is safe, because other writers to the same file are out of space too.
            let _ = self.cut(torn as u64);
        }
        count(rest)
    }

    /// Removes the last `bytes` bytes from the file.
    fn cut(&self, bytes: u64) -> io::Result<()> {
        let length = self.file.metadata()?.len();
        self.file.set_len(length.saturating_sub(bytes))?;
        (&self.file)
            .seek(SeekFrom::Current(-(bytes as i64)))
            .map(drop)
    }
}
