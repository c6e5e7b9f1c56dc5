//! A ring buffer of recent log lines for RPC `monitor` streams, with log rate limiting.
//!
//! The ring is filled by the owner of the logger: the agent or an embedding application.
//! Applications that use the `log` crate forward each record to the ring, which implements
//! [`log::Log`] (see `docs/embedding.md` for an example). Other applications call
//! [`LogRing::push`]. The ring receives every enabled level, so a monitor may show more than
//! standard output does. A line can identify the RPC client that it concerns, so that the line is
//! not sent back to that client.
//!
//! Peers and clients can trigger an unbounded number of lines, and a persistent condition logs the
//! same line repeatedly. The logger should therefore pass each record to [`LogRing::admit`], which
//! rate-limits each call site and counts the suppressed lines.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

pub use ::log::Level;

use crate::util::mutex::lock_ignoring_poison;
use crate::util::printable;

/// Number of lines in the ring, as in Serf's `NewLogWriter(512)`.
pub const RING_CAPACITY: usize = 512;
/// Maximum size of the lines in the ring, in bytes. Peers choose the length of some lines, such as
/// those with event names.
const RING_BYTES_MAX: usize = 128 * 1024;
/// Maximum number of warnings or errors per call site and period.
pub(super) const WARNINGS_PER_PERIOD_MAX: u32 = 8;
/// Maximum number of lines at level info or below per call site and period. The limit is high
/// because a large cluster logs one line per member at startup.
const INFO_LINES_PER_PERIOD_MAX: u32 = 1024;
/// Initial rate limiting period. Warnings and errors back off exponentially: after a period with
/// suppressed lines, the next period is twice as long and admits a single line, which reports the
/// suppressed count.
const INITIAL_RATE_LIMIT_PERIOD: Duration = Duration::from_secs(10);
/// Longest rate limiting period that the backoff can reach.
const RATE_LIMIT_PERIOD_MAX: Duration = Duration::from_secs(60 * 60);
/// A call site's backoff resets after it has been silent for this long.
const BACKOFF_RESET_INTERVAL: Duration = Duration::from_secs(60);
/// The target of the records that are logged for each user event, query and response. Formatting
/// such a line costs as much as handling the message, so the ring gets it only if it is printed or
/// [monitored](LogRing::is_monitored).
pub(crate) const TRAFFIC_TARGET: &str = "serfling::traffic";
/// Structured logging key that identifies the RPC client a record is about.
pub(crate) const CLIENT_KEY: &str = "client";
/// Structured logging key that identifies a record's subject, such as an event handler. Each
/// subject is rate-limited separately, so the number of subjects must be bounded by the
/// configuration.
const SUBJECT_KEY: &str = "subject";

/// Returns Serf's name for a level, as it appears in brackets in a log line.
pub fn level_name(level: Level) -> &'static str {
    match level {
        Level::Error => "ERR",
        _ => level.as_str(),
    }
}

/// Parses a level name, ignoring case.
pub fn parse_level(name: &str) -> Option<Level> {
    Level::iter().find(|level| level_name(*level).eq_ignore_ascii_case(name))
}

/// A log line.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogLine {
    /// The line's position among all lines that the ring has received, starting at 0.
    pub seq: u64,
    /// The severity, by which monitors filter lines.
    pub level: Level,
    /// The session ID of the RPC client that the line concerns, if any.
    pub client_id: Option<u64>,
    /// The text, without a trailing newline.
    pub text: Arc<str>,
}

/// Identifies a logging statement and its subject. Even suppressed records need a lookup, so this
/// key must be cheap to build and compare.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CallSite {
    /// The memory address of the static file name, which stands in for the name itself.
    file_name_ptr: usize,
    line: u32,
    /// Zero if the record has no subject.
    subject_hash: u64,
}

/// Rate limiter state for one call site and subject.
#[derive(Debug)]
struct CallSiteLimiter {
    period: Duration,
    period_started_at: Instant,
    last_seen_at: Instant,
    admitted_count: u32,
    suppressed_count: u64,
}

impl CallSiteLimiter {
    /// Decides whether to log a line, given a limit of `lines_max` per period. Returns the number
    /// of lines suppressed since the last admitted line, or `None` if this line is suppressed too.
    fn admit(&mut self, now: Instant, lines_max: u32) -> Option<u64> {
        let was_idle = now.saturating_duration_since(self.last_seen_at) >= BACKOFF_RESET_INTERVAL;
        self.last_seen_at = now;
        if was_idle || now.saturating_duration_since(self.period_started_at) >= self.period {
            // Start a new period. Only warnings and errors back off, and only after lines were
            // suppressed.
            let is_warning = lines_max <= WARNINGS_PER_PERIOD_MAX;
            if is_warning && !was_idle && self.suppressed_count > 0 {
                self.period = (self.period * 2).min(RATE_LIMIT_PERIOD_MAX);
                // This leaves capacity for a single line.
                self.admitted_count = lines_max - 1;
            } else {
                self.period = INITIAL_RATE_LIMIT_PERIOD;
                self.admitted_count = 0;
            }
            self.period_started_at = now;
        }
        if self.admitted_count < lines_max {
            self.admitted_count += 1;
            Some(std::mem::take(&mut self.suppressed_count))
        } else {
            self.suppressed_count += 1;
            None
        }
    }
}

/// Rate-limits each call site and subject separately.
#[derive(Debug, Default)]
pub(super) struct RateLimiter {
    limiters: BTreeMap<CallSite, CallSiteLimiter>,
    /// Hashes the subjects for the keys of `limiters`.
    hasher: RandomState,
    suppressed_count: u64,
}

impl RateLimiter {
    /// Returns a suffix to append to the message, or `None` if the record exceeds `lines_max` per
    /// period.
    pub(super) fn admit(
        &mut self,
        now: Instant,
        record: &::log::Record<'_>,
        lines_max: u32,
    ) -> Option<String> {
        let Some((file, line)) = record.file_static().zip(record.line()) else {
            return Some(String::new());
        };

        let subject = record.key_values().get(SUBJECT_KEY.into());
        let subject = subject.and_then(|subject| subject.to_borrowed_str());
        let call_site = CallSite {
            file_name_ptr: file.as_ptr().addr(),
            line,
            subject_hash: subject.map_or(0, |subject| self.hasher.hash_one(subject)),
        };
        let limiter = self.limiters.entry(call_site).or_insert(CallSiteLimiter {
            period: INITIAL_RATE_LIMIT_PERIOD,
            period_started_at: now,
            last_seen_at: now,
            admitted_count: 0,
            suppressed_count: 0,
        });

        match limiter.admit(now, lines_max) {
            Some(0) => Some(String::new()),
            Some(count) => Some(format!(" ({count} similar lines suppressed)")),
            None => {
                self.suppressed_count += 1;
                None
            }
        }
    }
}

/// Callback that wakes the event loop.
type WakeFn = Box<dyn Fn() + Send + Sync>;

/// State protected by the mutex. This includes the sequence number, because many 32-bit targets
/// lack 64-bit atomics.
#[derive(Debug, Default)]
struct RingState {
    lines: VecDeque<LogLine>,
    text_bytes: usize,
    /// Sequence number of the next line.
    next_seq: u64,
    limiter: RateLimiter,
}

/// A thread-safe ring buffer of the last [`RING_CAPACITY`] log lines, which `monitor` clients
/// replay and then follow. It also holds the rate limiters behind [`admit`](Self::admit).
#[derive(Default)]
pub struct LogRing {
    state: Mutex<RingState>,
    /// Wakes the event loop, which forwards lines to monitors.
    waker: OnceLock<WakeFn>,
    /// Whether the next line must wake the event loop.
    is_waker_armed: AtomicBool,
    /// The most verbose level requested by any monitor, or 0 if there are no monitors.
    monitor_level: AtomicU8,
}

impl LogRing {
    /// Creates an empty ring.
    pub fn new() -> Self {
        Self::default()
    }

    /// Whether a monitor is following the lines of this level.
    pub(crate) fn is_monitored(&self, level: Level) -> bool {
        level as u8 <= self.monitor_level.load(Ordering::Relaxed)
    }

    /// Applies rate limiting to a record. Returns a suffix to append to the message, or `None` if
    /// the record should be suppressed.
    ///
    /// Records from other crates, and debug records that a monitor has requested, are always
    /// admitted.
    pub fn admit(&self, now: Instant, record: &::log::Record<'_>) -> Option<String> {
        let is_from_this_crate = record.target().starts_with("serfling");
        let is_debug = record.level() > Level::Info;
        if !is_from_this_crate || (is_debug && self.is_monitored(record.level())) {
            return Some(String::new());
        }

        let lines_max = if record.level() <= Level::Warn {
            WARNINGS_PER_PERIOD_MAX
        } else {
            INFO_LINES_PER_PERIOD_MAX
        };
        let limiter = &mut lock_ignoring_poison(&self.state).limiter;
        limiter.admit(now, record, lines_max)
    }

    /// Number of records that [`admit`](Self::admit) has suppressed.
    pub fn suppressed_count(&self) -> u64 {
        lock_ignoring_poison(&self.state).limiter.suppressed_count
    }

    /// Appends a line, evicting the oldest line if the ring is full.
    pub fn push(&self, level: Level, client_id: Option<u64>, text: &str) {
        let mut state = lock_ignoring_poison(&self.state);
        state.text_bytes += text.len();
        while (state.lines.len() == RING_CAPACITY || state.text_bytes > RING_BYTES_MAX)
            && let Some(oldest) = state.lines.pop_front()
        {
            state.text_bytes -= oldest.text.len();
        }
        let seq = state.next_seq;
        state.lines.push_back(LogLine {
            seq,
            level,
            client_id,
            text: text.into(),
        });
        state.next_seq = seq + 1;
        drop(state);
        if self.is_waker_armed.swap(false, Ordering::SeqCst)
            && let Some(wake) = self.waker.get()
        {
            wake();
        }
    }

    /// Sets the callback that is invoked for the first line after each
    /// [`arm_waker`](Self::arm_waker). Only the first call has an effect.
    #[cfg(feature = "node")]
    pub(crate) fn set_waker(&self, wake: WakeFn) {
        let _ = self.waker.set(wake);
    }

    /// Sets the most verbose level requested by any monitor, or `None` if there are no monitors.
    #[cfg(feature = "node")]
    pub(crate) fn set_monitor_level(&self, level: Option<Level>) {
        let level = level.map_or(0, |level| level as u8);
        self.monitor_level.store(level, Ordering::Relaxed);
    }

    /// Arms the waker before the event loop sleeps. To avoid a lost wakeup, the caller must check
    /// [`next_seq`](Self::next_seq) again afterward.
    #[cfg(feature = "node")]
    pub(crate) fn arm_waker(&self) {
        self.is_waker_armed.store(true, Ordering::SeqCst);
    }

    /// Disarms the waker while the event loop is running.
    #[cfg(feature = "node")]
    pub(crate) fn disarm_waker(&self) {
        self.is_waker_armed.store(false, Ordering::SeqCst);
    }

    /// Returns the sequence number of the next line, which is a cheap way to check for new lines.
    pub fn next_seq(&self) -> u64 {
        lock_ignoring_poison(&self.state).next_seq
    }

    /// Returns the buffered lines starting at sequence number `seq`.
    pub fn lines_since(&self, seq: u64) -> Vec<LogLine> {
        let lines = &lock_ignoring_poison(&self.state).lines;
        let first_seq = lines.front().map_or(0, |line| line.seq);
        let skip_count = usize::try_from(seq.saturating_sub(first_seq)).unwrap_or(usize::MAX);
        lines.iter().skip(skip_count).cloned().collect()
    }
}

/// Stores a record as a line without a timestamp, such as `[INFO] serf: …`.
impl ::log::Log for LogRing {
    fn enabled(&self, metadata: &::log::Metadata<'_>) -> bool {
        metadata.target() != TRAFFIC_TARGET || self.is_monitored(metadata.level())
    }

    fn log(&self, record: &::log::Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }
        let level = record.level();
        let text = format!("[{}] {}", level_name(level), record.args());
        self.push(
            level,
            client_id_of(record),
            &printable::escape_log_entry(&text),
        );
    }

    fn flush(&self) {}
}

/// Returns the RPC client that a record is about, if any.
pub(crate) fn client_id_of(record: &::log::Record<'_>) -> Option<u64> {
    record.key_values().get(CLIENT_KEY.into())?.to_u64()
}

#[cfg(test)]
mod tests {
    use ::log::Log as _;

    use super::*;

    #[test]
    fn full_ring_evicts_oldest_lines() {
        let ring = LogRing::new();
        // 600 lines overflow the ring by 88.
        for seq in 0..600 {
            ring.push(Level::Info, None, &seq.to_string());
        }
        assert_eq!(ring.next_seq(), 600);
        let lines = ring.lines_since(0);
        assert_eq!(
            (lines.len(), &*lines[0].text, lines[0].seq),
            (RING_CAPACITY, "88", 88)
        );
        assert_eq!(ring.lines_since(599).len(), 1);
        assert_eq!(ring.lines_since(600), []);
        assert_eq!(ring.lines_since(u64::MAX), []);
    }

    #[test]
    fn log_records_keep_client_id() {
        let ring = LogRing::new();
        let client_field = ("client", 7);
        let mut record = ::log::Record::builder();
        record.level(Level::Error);
        ring.log(&record.args(format_args!("no")).build());
        let with_client = record.key_values(&client_field);
        ring.log(&with_client.args(format_args!("bye")).build());
        let lines = ring.lines_since(0);
        let line_fields = |index: usize| {
            (
                lines[index].level,
                lines[index].client_id,
                &*lines[index].text,
            )
        };
        assert_eq!(line_fields(0), (Level::Error, None, "[ERR] no"));
        assert_eq!(line_fields(1), (Level::Error, Some(7), "[ERR] bye"));
    }

    /// Logs from a single call site at each of `times`, and returns the suppressed count that each
    /// admitted line reports.
    fn log_at_times(
        ring: &LogRing,
        level: Level,
        times: impl Iterator<Item = Instant>,
    ) -> Vec<u64> {
        let mut record = ::log::Record::builder();
        record.target("serfling::cluster::serf").level(level);
        let record = record.file_static(Some("x.rs")).line(Some(level as u32));
        times
            .filter_map(|now| ring.admit(now, &record.build()))
            .map(|suffix| {
                let count = suffix.strip_prefix(" (");
                let count =
                    count.and_then(|suffix| suffix.strip_suffix(" similar lines suppressed)"));
                assert_eq!(count.is_none(), suffix.is_empty());
                count.map_or(0, |count| count.parse().unwrap())
            })
            .collect()
    }

    #[test]
    fn repeated_warnings_back_off_until_pause() {
        let start = Instant::now();
        let ring = LogRing::new();
        let at_second = |second| start + Duration::from_secs(second);
        let every_100_ms_for_a_day =
            (0..24 * 60 * 60 * 10).map(|tenth| start + Duration::from_millis(100) * tenth);
        let suppressed_counts = log_at_times(&ring, Level::Warn, every_100_ms_for_a_day.clone());
        // The first period (10 s) admits 8 of its 100 lines, and the second (20 s) admits 1 of 200.
        assert_eq!(suppressed_counts[..10], [0, 0, 0, 0, 0, 0, 0, 0, 92, 199]);
        assert!(
            (30..50).contains(&suppressed_counts.len()),
            "{}",
            suppressed_counts.len()
        );
        assert_eq!(
            ring.suppressed_count(),
            24 * 60 * 60 * 10 - suppressed_counts.len() as u64
        );
        // The backoff resets after a pause, and infrequent lines are never suppressed.
        let after_pause = 24 * 60 * 60 + BACKOFF_RESET_INTERVAL.as_secs();
        let suppressed_counts = log_at_times(
            &ring,
            Level::Warn,
            (after_pause..after_pause + 8).map(at_second),
        );
        assert_eq!(suppressed_counts[1..], [0; 7]);
        let infrequent_times = (0..1000).map(|index| at_second(2 * after_pause + 2 * index));
        assert_eq!(
            log_at_times(&ring, Level::Error, infrequent_times),
            [0; 1000]
        );
    }

    #[test]
    fn subjects_are_rate_limited_separately() {
        let now = Instant::now();
        let ring = LogRing::new();
        let admit = |subject: &str| {
            let mut record = ::log::Record::builder();
            record.target("serfling::agent").level(Level::Error);
            let subject = [(SUBJECT_KEY, subject)];
            let record = record.file_static(Some("x.rs")).line(Some(1));
            ring.admit(now, &record.key_values(&subject).build())
                .is_some()
        };
        let mut admitted_count = 0;
        for _ in 0..100 {
            if admit("old.sh") {
                admitted_count += 1;
            }
        }
        assert_eq!(admitted_count, 8);
        assert!(admit("new.sh"));
    }

    #[test]
    fn info_lines_have_high_limit_and_other_crates_have_none() {
        let now = Instant::now();
        let ring = LogRing::new();
        let times = std::iter::repeat_n(now, 2 * INFO_LINES_PER_PERIOD_MAX as usize);
        assert_eq!(log_at_times(&ring, Level::Info, times).len(), 1024);
        let mut record = ::log::Record::builder();
        let other_crate_record = record
            .target("host")
            .file_static(Some("h.rs"))
            .line(Some(1));
        assert!((0..5000).all(|_| ring.admit(now, &other_crate_record.build()).is_some()));
    }

    #[test]
    fn debug_lines_are_unlimited_only_while_monitored() {
        let now = Instant::now();
        let ring = LogRing::new();
        let times = || std::iter::repeat_n(now, 5000);
        // The first round uses up the period's limit, so the last round admits nothing.
        for (monitor_level, admitted_count) in [(None, 1024), (Some(Level::Debug), 5000), (None, 0)]
        {
            ring.set_monitor_level(monitor_level);
            assert_eq!(
                log_at_times(&ring, Level::Debug, times()).len(),
                admitted_count
            );
        }
    }

    #[test]
    fn level_names_are_case_insensitive() {
        assert_eq!(parse_level("warn"), Some(Level::Warn));
        assert_eq!(parse_level("Err"), Some(Level::Error));
        assert_eq!(parse_level("ERROR"), None);
    }
}
