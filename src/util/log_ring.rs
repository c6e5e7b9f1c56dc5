//! A ring buffer of recent log lines for RPC `monitor` streams, with log rate limiting.
//!
//! The ring is filled by whoever owns the logger: the agent or an embedding application. Applications that use the `log` crate
//! forward each record to the ring, which implements [`log::Log`] (see `docs/embedding.md` for an example). Other applications
//! call [`LogRing::push`]. The ring receives every enabled level, so a monitor may show more than standard output does. A line
//! can identify the RPC client that it is [about](Line::about), so that the line is not sent back to that client.
//!
//! Peers and clients can trigger an unbounded number of lines, and a persistent condition logs the same line repeatedly. The
//! logger should therefore pass each record to [`LogRing::admit`], which rate-limits each call site and counts the suppressed
//! lines.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

pub use ::log::Level;

use crate::util::printable;

/// Number of lines in the ring (Serf's `NewLogWriter(512)`).
pub const RING_LINES: usize = 512;
/// Maximum number of warnings or errors per call site and period.
const WARNINGS_MAX: u32 = 8;
/// Maximum number of lower-severity lines per call site and period. The limit is high because a large cluster logs one line per
/// member at startup.
const LINES_MAX: u32 = 1024;
/// Initial rate limiting period. Warnings and errors back off exponentially: after a period with suppressed lines, the next
/// period is twice as long and admits a single line, which reports the suppressed count.
const PERIOD: Duration = Duration::from_secs(10);
const PERIOD_MAX: Duration = Duration::from_secs(60 * 60);
/// A call site's backoff resets after it has been silent for this long.
const PAUSE: Duration = Duration::from_secs(60);
/// Structured logging key that identifies the RPC client a record is about.
pub(crate) const CLIENT_KEY: &str = "client";
/// Structured logging key that identifies a record's subject, such as an event handler. Each subject is rate-limited separately,
/// so the number of subjects must be bounded by the configuration.
const SUBJECT_KEY: &str = "subject";

/// Returns Serf's name for a level, as it appears in brackets in a log line.
pub fn name_of(level: Level) -> &'static str {
    match level {
        Level::Error => "ERR",
        _ => level.as_str(),
    }
}

/// Parses a level name, ignoring case.
pub fn level_of(name: &str) -> Option<Level> {
    Level::iter().find(|level| name_of(*level).eq_ignore_ascii_case(name))
}

/// A log line.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Line {
    /// Sequence number, starting at 0.
    pub number: u64,
    /// Severity.
    pub level: Level,
    /// The RPC client that the line is about, as given by `rpc::SessionId::number`.
    pub about: Option<u64>,
    /// The text, without a trailing newline.
    pub text: Arc<str>,
}

/// Rate limiter state for one call site and subject.
#[derive(Debug)]
struct Kind {
    period: Duration,
    since: Instant,
    last: Instant,
    lines: u32,
    left_out: u64,
}

impl Kind {
    /// Returns the number of lines suppressed since the last admitted line, or `None` if this line is suppressed too.
    fn admit(&mut self, now: Instant, lines_max: u32) -> Option<u64> {
        let is_news = now.saturating_duration_since(self.last) >= PAUSE;
        self.last = now;
        if is_news || now.saturating_duration_since(self.since) >= self.period {
            (self.period, self.lines) = if is_news || self.left_out == 0 || lines_max > WARNINGS_MAX
            {
                (PERIOD, 0)
            } else {
                ((self.period * 2).min(PERIOD_MAX), lines_max - 1)
            };
            self.since = now;
        }
        if self.lines < lines_max {
            self.lines += 1;
            Some(std::mem::take(&mut self.left_out))
        } else {
            self.left_out += 1;
            None
        }
    }
}

/// Callback that wakes the event loop.
type Wake = Box<dyn Fn() + Send + Sync>;

/// State protected by the mutex. This includes the sequence number, because many 32-bit targets lack 64-bit atomics.
#[derive(Debug, Default)]
struct Lines {
    kept: VecDeque<Line>,
    /// Sequence number of the next line.
    next: u64,
    /// Rate limiters, keyed by the address of the file name, the line number and a hash of the subject (0 if absent). Even
    /// suppressed records need a lookup, so the key must be cheap to build and compare.
    kinds: BTreeMap<(usize, u32, u64), Kind>,
    hasher: RandomState,
    left_out: u64,
}

/// A ring buffer of the most recent log lines.
#[derive(Default)]
pub struct LogRing {
    lines: Mutex<Lines>,
    /// Wakes the event loop, which forwards lines to monitors.
    waker: OnceLock<Wake>,
    /// Whether the next line must wake the event loop.
    watched: AtomicBool,
    /// The most verbose level requested by any monitor.
    followed: AtomicU8,
}

impl LogRing {
    /// Creates an empty ring.
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies rate limiting to a record. Returns a suffix to append to the message, or `None` if the record should be
    /// suppressed.
    ///
    /// Records from other crates, and debug records that a monitor has requested, are always admitted.
    pub fn admit(&self, now: Instant, record: &::log::Record<'_>) -> Option<String> {
        let place = record.file_static().zip(record.line());
        let is_ours = record.target().starts_with("serfling");
        let followed = self.followed.load(Ordering::Relaxed);
        let is_bounded =
            is_ours && (record.level() <= Level::Info || record.level() as u8 > followed);
        let Some((file, line)) = place.filter(|_| is_bounded) else {
            return Some(String::new());
        };
        let lines_max = if record.level() <= Level::Warn {
            WARNINGS_MAX
        } else {
            LINES_MAX
        };
        let lines = &mut *lock(&self.lines);
        let subject = record.key_values().get(SUBJECT_KEY.into());
        let subject = subject.and_then(|subject| subject.to_borrowed_str());
        let subject = subject.map_or(0, |subject| lines.hasher.hash_one(subject));
        let kind = (file.as_ptr().addr(), line, subject);
        let kind = lines.kinds.entry(kind).or_insert(Kind {
            period: PERIOD,
            since: now,
            last: now,
            lines: 0,
            left_out: 0,
        });
        let admitted = kind.admit(now, lines_max);
        lines.left_out += u64::from(admitted.is_none());
        Some(match admitted? {
            0 => String::new(),
            count => format!(" ({count} similar lines suppressed)"),
        })
    }

    /// Number of records that [`admit`](Self::admit) has suppressed.
    pub fn left_out(&self) -> u64 {
        lock(&self.lines).left_out
    }

    /// Appends a line, evicting the oldest line if the ring is full.
    pub fn push(&self, level: Level, about: Option<u64>, text: &str) {
        let mut lines = lock(&self.lines);
        if lines.kept.len() == RING_LINES {
            lines.kept.pop_front();
        }
        let number = lines.next;
        lines.kept.push_back(Line {
            number,
            level,
            about,
            text: text.into(),
        });
        lines.next = number + 1;
        drop(lines);
        if self.watched.swap(false, Ordering::SeqCst)
            && let Some(wake) = self.waker.get()
        {
            wake();
        }
    }

    /// Sets the callback that is invoked for the first line after each [`watch`](Self::watch). Only the first call has an
    /// effect.
    #[cfg(feature = "reactor")]
    pub(crate) fn set_waker(&self, wake: Wake) {
        let _ = self.waker.set(wake);
    }

    /// Sets the most verbose level requested by any monitor, or `None` if there are no monitors.
    #[cfg(feature = "reactor")]
    pub(crate) fn follow(&self, level: Option<Level>) {
        let level = level.map_or(0, |level| level as u8);
        self.followed.store(level, Ordering::Relaxed);
    }

    /// Arms the waker before the event loop sleeps. To avoid a lost wakeup, the caller must check
    /// [`next_number`](Self::next_number) again afterward.
    #[cfg(feature = "reactor")]
    pub(crate) fn watch(&self) {
        self.watched.store(true, Ordering::SeqCst);
    }

    /// Disarms the waker while the event loop is running.
    #[cfg(feature = "reactor")]
    pub(crate) fn unwatch(&self) {
        self.watched.store(false, Ordering::SeqCst);
    }

    /// Returns the sequence number of the next line, which is a cheap way to check for new lines.
    pub fn next_number(&self) -> u64 {
        lock(&self.lines).next
    }

    /// Returns the buffered lines starting at sequence number `number`.
    pub fn since(&self, number: u64) -> Vec<Line> {
        let lines = &lock(&self.lines).kept;
        let first = lines.front().map_or(0, |line| line.number);
        let skip = usize::try_from(number.saturating_sub(first)).unwrap_or(usize::MAX);
        lines.iter().skip(skip).cloned().collect()
    }
}

/// Stores every record as a line without a timestamp, such as `[INFO] serf: …`.
impl ::log::Log for LogRing {
    fn enabled(&self, _: &::log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &::log::Record<'_>) {
        let level = record.level();
        let text = format!("[{}] {}", name_of(level), record.args());
        self.push(level, client_of(record), &printable::entry(&text));
    }

    fn flush(&self) {}
}

/// Returns the RPC client that a record is about, if any.
pub(crate) fn client_of(record: &::log::Record<'_>) -> Option<u64> {
    record.key_values().get(CLIENT_KEY.into())?.to_u64()
}

/// Locks a mutex, ignoring poisoning. Use this only for state that a panic cannot leave inconsistent.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use ::log::Log as _;

    use super::*;

    #[test]
    fn the_ring_keeps_the_last_lines() {
        let ring = LogRing::new();
        for number in 0..600 {
            ring.push(Level::Info, None, &number.to_string());
        }
        assert_eq!(ring.next_number(), 600);
        let lines = ring.since(0);
        assert_eq!(
            (lines.len(), &*lines[0].text, lines[0].number),
            (RING_LINES, "88", 88)
        );
        assert_eq!(ring.since(599).len(), 1);
        assert_eq!(ring.since(600), []);
        assert_eq!(ring.since(u64::MAX), []);
    }

    #[test]
    fn log_records_keep_their_client_id() {
        let ring = LogRing::new();
        let client = ("client", 7);
        let mut record = ::log::Record::builder();
        record.level(Level::Error);
        ring.log(&record.args(format_args!("no")).build());
        let about = record.key_values(&client);
        ring.log(&about.args(format_args!("bye")).build());
        let lines = ring.since(0);
        let line = |number: usize| {
            (
                lines[number].level,
                lines[number].about,
                &*lines[number].text,
            )
        };
        assert_eq!(line(0), (Level::Error, None, "[ERR] no"));
        assert_eq!(line(1), (Level::Error, Some(7), "[ERR] bye"));
    }

    /// Logs at the given times and returns the suppressed count reported by each admitted line.
    fn written(ring: &LogRing, level: Level, at: impl Iterator<Item = Instant>) -> Vec<u64> {
        let mut record = ::log::Record::builder();
        record.target("serfling::serf").level(level);
        let record = record.file_static(Some("x.rs")).line(Some(level as u32));
        at.filter_map(|now| ring.admit(now, &record.build()))
            .map(|text| {
                let number = text.strip_prefix(" (");
                let number =
                    number.and_then(|text| text.strip_suffix(" similar lines suppressed)"));
                assert_eq!(number.is_none(), text.is_empty());
                number.map_or(0, |number| number.parse().unwrap())
            })
            .collect()
    }

    #[test]
    fn repeated_warnings_back_off_exponentially() {
        let (start, ring) = (Instant::now(), LogRing::new());
        let second = |second| start + Duration::from_secs(second);
        let day = (0..24 * 60 * 60 * 10).map(|tenth| start + Duration::from_millis(100) * tenth);
        let told = written(&ring, Level::Warn, day.clone());
        assert_eq!(told[..10], [0, 0, 0, 0, 0, 0, 0, 0, 92, 199]);
        assert!((30..50).contains(&told.len()), "{}", told.len());
        assert_eq!(ring.left_out(), 24 * 60 * 60 * 10 - told.len() as u64);
        // The backoff resets after a pause, and infrequent lines are never suppressed.
        let later = 24 * 60 * 60 + PAUSE.as_secs();
        let told = written(&ring, Level::Warn, (later..later + 8).map(second));
        assert_eq!(told[1..], [0; 7]);
        let rarely = (0..1000).map(|at| second(2 * later + 2 * at));
        assert_eq!(written(&ring, Level::Error, rarely), [0; 1000]);
    }

    #[test]
    fn subjects_are_rate_limited_separately() {
        let (now, ring) = (Instant::now(), LogRing::new());
        let admit = |subject: &str| {
            let mut record = ::log::Record::builder();
            record.target("serfling::agent").level(Level::Error);
            let subject = [(SUBJECT_KEY, subject)];
            let record = record.file_static(Some("x.rs")).line(Some(1));
            ring.admit(now, &record.key_values(&subject).build())
                .is_some()
        };
        assert_eq!((0..100).filter(|_| admit("old.sh")).count(), 8);
        assert!(admit("new.sh"));
    }

    #[test]
    fn info_limit_fits_a_large_cluster() {
        let (now, ring) = (Instant::now(), LogRing::new());
        let lines = std::iter::repeat_n(now, 2 * LINES_MAX as usize);
        assert_eq!(written(&ring, Level::Info, lines).len(), 1024);
        let mut record = ::log::Record::builder();
        let of_host = record
            .target("host")
            .file_static(Some("h.rs"))
            .line(Some(1));
        assert!((0..5000).all(|_| ring.admit(now, &of_host.build()).is_some()));
    }

    #[test]
    fn debug_lines_are_unlimited_only_while_monitored() {
        let (now, ring) = (Instant::now(), LogRing::new());
        let lines = || std::iter::repeat_n(now, 5000);
        for (level, count) in [(None, 1024), (Some(Level::Debug), 5000), (None, 0)] {
            ring.follow(level);
            assert_eq!(written(&ring, Level::Debug, lines()).len(), count);
        }
    }

    #[test]
    fn level_names_are_case_insensitive() {
        assert_eq!(level_of("warn"), Some(Level::Warn));
        assert_eq!(level_of("Err"), Some(Level::Error));
        assert_eq!(level_of("ERROR"), None);
    }
}
