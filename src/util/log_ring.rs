//! The latest lines of the log, for the monitors of RPC clients.
//!
//! The owner of the log fills the ring: the agent's own logger, or a host program's. A host that uses the crate `log`
//! passes each record to the ring, which is a [`log::Log`] for this purpose (`docs/embedding.md` has an example); others
//! call [`LogRing::push`]. The ring gets lines of every enabled level, so a monitor may show more than standard output.
//! A line can name the RPC client that it is [about](Line::about), so that it is not sent to that client.
//!
//! Other nodes and clients can cause any number of lines, and a lasting condition repeats its line. So an owner asks
//! [`LogRing::admit`] about each record: of every kind some are written, the rest is counted.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

pub use ::log::Level;

use crate::util::printable;

/// Number of lines in the ring (Serf's `NewLogWriter(512)`).
pub const RING_LINES: usize = 512;
/// Most warnings and errors of one kind in a row. A kind is a place in the code.
const WARNINGS_MAX: u32 = 8;
/// Most other lines of one kind in a row: a large cluster that starts has a line for each member.
const LINES_MAX: u32 = 1024;
/// The period to which these limits apply. After a period with more warnings or errors, the next one is twice as long and
/// has a single line, which gives the number of the others.
const PERIOD: Duration = Duration::from_secs(10);
const PERIOD_MAX: Duration = Duration::from_secs(60 * 60);
/// A condition is over once it has caused no line for this long. The next line is news.
const PAUSE: Duration = Duration::from_secs(60);
/// The key of a log record that names the RPC client it is about.
pub(crate) const CLIENT_KEY: &str = "client";
/// The key of a log record that names what it is about, such as an event handler, if the configuration bounds their number.
/// Lines about each are of a kind of their own.
const SUBJECT_KEY: &str = "subject";

/// Serf's name of a level, which stands in the brackets of a line.
pub fn name_of(level: Level) -> &'static str {
    match level {
        Level::Error => "ERR",
        _ => level.as_str(),
    }
}

/// The level with this name, in any case.
pub fn level_of(name: &str) -> Option<Level> {
    Level::iter().find(|level| name_of(*level).eq_ignore_ascii_case(name))
}

/// A line of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Line {
    /// The line's number, from 0.
    pub number: u64,
    /// Its importance.
    pub level: Level,
    /// The RPC client it is about, by `rpc::SessionId::number`.
    pub about: Option<u64>,
    /// The line without its newline.
    pub text: Arc<str>,
}

/// The recent lines of one kind.
#[derive(Debug)]
struct Kind {
    period: Duration,
    since: Instant,
    last: Instant,
    lines: u32,
    left_out: u64,
}

impl Kind {
    /// Whether to write a line now. Returns the number of those before it that were left out.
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

/// Wakes a loop.
type Wake = Box<dyn Fn() + Send + Sync>;

/// The state behind the lock. The number is here too, as many 32-bit processors have no 64-bit atomics.
#[derive(Debug, Default)]
struct Lines {
    kept: VecDeque<Line>,
    /// The number of the next line.
    next: u64,
    /// By where the file's name is, the line in it, and a hash of the subject; 0 for none. Each record is looked up here, also
    /// those that are refused, so the key is quickly made and compared.
    kinds: BTreeMap<(usize, u32, u64), Kind>,
    hasher: RandomState,
    left_out: u64,
}

/// The latest lines of the log.
#[derive(Default)]
pub struct LogRing {
    lines: Mutex<Lines>,
    /// Wakes the loop that sends the lines to monitors.
    waker: OnceLock<Wake>,
    /// Whether the next line must wake it.
    watched: AtomicBool,
    /// The most detailed level that a monitor follows.
    followed: AtomicU8,
}

impl LogRing {
    /// An empty ring.
    pub fn new() -> Self {
        Self::default()
    }

    /// Whether to write a record of this library. The returned value belongs at the end of its text. Other records, and
    /// lines for debugging that a monitor follows, are always written.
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

    /// Number of records that [`admit`](Self::admit) has refused.
    pub fn left_out(&self) -> u64 {
        lock(&self.lines).left_out
    }

    /// Adds a line and drops the oldest one if the ring is full.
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

    /// Sets the function to call for the first line after each [`watch`](Self::watch). Only the first call has an
    /// effect.
    pub(crate) fn set_waker(&self, wake: Wake) {
        let _ = self.waker.set(wake);
    }

    /// Sets the most detailed level that a monitor follows; `None` without monitors.
    pub(crate) fn follow(&self, level: Option<Level>) {
        let level = level.map_or(0, |level| level as u8);
        self.followed.store(level, Ordering::Relaxed);
    }

    /// Announces that the loop is about to sleep. It must check [`next_number`](Self::next_number) once more after
    /// this.
    pub(crate) fn watch(&self) {
        self.watched.store(true, Ordering::SeqCst);
    }

    /// Announces that the loop is awake.
    pub(crate) fn unwatch(&self) {
        self.watched.store(false, Ordering::SeqCst);
    }

    /// The number of the next line. Comparing it is a cheap way to find out whether there are new lines.
    pub fn next_number(&self) -> u64 {
        lock(&self.lines).next
    }

    /// The lines from `number` on that are still in the ring.
    pub fn since(&self, number: u64) -> Vec<Line> {
        let lines = &lock(&self.lines).kept;
        let first = lines.front().map_or(0, |line| line.number);
        let skip = usize::try_from(number.saturating_sub(first)).unwrap_or(usize::MAX);
        lines.iter().skip(skip).cloned().collect()
    }
}

/// Keeps every record as a line, `[INFO] serf: …`, without a time.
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

/// The RPC client that a record of this library is about.
pub(crate) fn client_of(record: &::log::Record<'_>) -> Option<u64> {
    record.key_values().get(CLIENT_KEY.into())?.to_u64()
}

/// Locks a mutex even if a thread panicked while it held the lock. This is only for state that is consistent after
/// every step.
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
    fn records_become_lines_that_name_their_client() {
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

    /// Logs at these times, and returns the numbers of lines left out before each written one.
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
    fn a_lasting_condition_is_told_and_then_summed_up_rarely() {
        let (start, ring) = (Instant::now(), LogRing::new());
        let second = |second| start + Duration::from_secs(second);
        let day = (0..24 * 60 * 60 * 10).map(|tenth| start + Duration::from_millis(100) * tenth);
        let told = written(&ring, Level::Warn, day.clone());
        assert_eq!(told[..10], [0, 0, 0, 0, 0, 0, 0, 0, 92, 199]);
        assert!((30..50).contains(&told.len()), "{}", told.len());
        assert_eq!(ring.left_out(), 24 * 60 * 60 * 10 - told.len() as u64);
        // Later it is news again, and one line now and then always is.
        let later = 24 * 60 * 60 + PAUSE.as_secs();
        let told = written(&ring, Level::Warn, (later..later + 8).map(second));
        assert_eq!(told[1..], [0; 7]);
        let rarely = (0..1000).map(|at| second(2 * later + 2 * at));
        assert_eq!(written(&ring, Level::Error, rarely), [0; 1000]);
    }

    #[test]
    fn what_lasts_for_one_hides_no_other() {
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
    fn every_member_of_a_large_cluster_has_a_line() {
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
    fn who_debugs_sees_all_lines_and_nobody_pays_for_them_else() {
        let (now, ring) = (Instant::now(), LogRing::new());
        let lines = || std::iter::repeat_n(now, 5000);
        for (level, count) in [(None, 1024), (Some(Level::Debug), 5000), (None, 0)] {
            ring.follow(level);
            assert_eq!(written(&ring, Level::Debug, lines()).len(), count);
        }
    }

    #[test]
    fn levels_are_read_in_any_case() {
        assert_eq!(level_of("warn"), Some(Level::Warn));
        assert_eq!(level_of("Err"), Some(Level::Error));
        assert_eq!(level_of("ERROR"), None);
    }
}
