//! The agent's logger. Lines go to standard output, optionally to syslog, and to a [ring buffer](LogRing) for monitors.
//!
//! Lines use Serf's format, `2026/11/23 15:18:48 [INFO] agent: …`, in local time. On standard output, log lines are indented by
//! four spaces and interleaved with status lines ([`LogControl::say`]), which start with `==>`. During startup, log lines are
//! buffered until the banner is complete ([`LogControl::release`]). In JSON mode, both kinds of lines are written as one object
//! per line.
//!
//! Logging never blocks, even if nothing reads the output (see [`Stream`]).

mod stream;

use std::borrow::Cow;
use std::fmt::{self, Write as _};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

use self::stream::Stream;
use super::StartError;
use super::config::Config;
use super::syslog::Syslog;
use crate::node::files::regular_file;
use crate::util::log_ring::{CLIENT_KEY, Level, LogRing, client_of, lock, name_of};
use crate::util::printable;

/// Maximum number of lines buffered during startup. On overflow, all lines are printed ahead of the banner.
const HELD_MAX: usize = 1024;
/// How long the process waits at exit for its output to be read.
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum line length in bytes. Longer lines are truncated.
const LINE_BYTES_MAX: usize = 8 * 1024;
/// The suffix of a truncated line.
const CUT_MARK: &str = " [cut]";

/// The directories that may hold the time zone database.
const ZONE_DIRECTORIES: [&str; 3] = ["/usr/share/zoneinfo", "/usr/lib/zoneinfo", "/etc/zoneinfo"];

/// The global logger, set by [`install`].
static INSTALLED: OnceLock<LogControl> = OnceLock::new();

/// Whether log lines are printed.
enum Gate {
    /// Lines are printed immediately.
    Open,
    /// Newline-terminated lines are buffered during startup, so that they follow the banner.
    Holding(Vec<(Level, String)>),
    /// Lines are discarded, because startup has failed and the error must remain the last line.
    Shut,
}

/// The process-wide logger and its controls.
pub struct LogControl {
    /// The most recent lines.
    pub(super) ring: Arc<LogRing>,
    /// The minimum level for standard output.
    level: AtomicU8,
    json: bool,
    output: Stream,
    writing: Mutex<Writing>,
    /// The thread that calls [`handle_timeout`](Self::handle_timeout).
    attendant: OnceLock<ThreadId>,
}

struct Writing {
    syslog: Option<Syslog>,
    gate: Gate,
}

impl LogControl {
    fn new(output: Stream, json: bool, syslog: Option<Syslog>) -> Self {
        let gate = Gate::Open;
        Self {
            ring: Arc::new(LogRing::new()),
            level: AtomicU8::new(Level::Info as u8),
            json,
            output,
            writing: Mutex::new(Writing { syslog, gate }),
            attendant: OnceLock::new(),
        }
    }

    /// Registers the current thread as the one that calls [`handle_timeout`](Self::handle_timeout) at
    /// [`poll_timeout`](Self::poll_timeout). That thread's lines can then be batched, except for warnings and errors.
    pub(super) fn attend(&self) {
        let _ = self.attendant.set(thread::current().id());
    }

    /// When the batched lines are due to be written.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.output.poll_timeout()
    }

    /// Flushes the batched lines if they are due.
    pub(super) fn handle_timeout(&self, now: Instant) {
        self.output.handle_timeout(now);
    }

    /// Sets the minimum level for standard output.
    pub fn set_level(&self, level: Level) {
        self.level.store(level as u8, Ordering::Relaxed);
        // Monitors may ask for debug lines at any time.
        ::log::set_max_level(level.max(Level::Debug).to_level_filter());
    }

    /// Prints status text verbatim on standard output, in order with the log lines.
    pub fn say(&self, text: &str) {
        self.say_at(Level::Info, text);
    }

    fn say_at(&self, level: Level, text: &str) {
        self.output.push(&if self.json {
            own_as_json(&local_time(), level, text)
        } else {
            format!("{text}\n")
        });
    }

    /// Prints the buffered warnings, followed by the reason why startup failed. Later log lines are discarded.
    pub fn say_failure(&self, text: &str) {
        self.show_warnings();
        self.say_end(text);
    }

    /// Like `say_failure`, but omits the warnings logged since [`show_warnings`](Self::show_warnings), which would repeat the
    /// error.
    pub fn say_end(&self, text: &str) {
        lock(&self.writing).gate = Gate::Shut;
        self.say_at(Level::Error, text);
    }

    /// Prints the buffered warnings and errors.
    pub fn show_warnings(&self) {
        if let Gate::Holding(held) = &mut lock(&self.writing).gate {
            let warnings = held.extract_if(.., |(level, _)| *level <= Level::Warn);
            warnings.for_each(|(_, line)| self.output.push(&line));
        }
    }

    /// Prints the lines buffered since [`install`], and stops buffering. Idempotent.
    pub fn release(&self) {
        lock(&self.writing).release(&self.output);
    }

    /// Waits briefly for all lines to be written. Call this before the process exits.
    pub fn drain(&self) {
        self.output.drain(Instant::now() + LAST_LINES_TIMEOUT);
    }

    /// The numbers of lines dropped by standard output and by syslog. The ring buffer received these lines regardless.
    pub fn dropped(&self) -> (u64, u64) {
        let syslog = &lock(&self.writing).syslog;
        (
            self.output.dropped(),
            syslog.as_ref().map_or(0, |syslog| syslog.dropped),
        )
    }
}

/// Standard error, set by [`install`].
static ERRORS: OnceLock<Stream> = OnceLock::new();

/// Prints newline-terminated lines on standard error, as Serf does.
pub(super) fn say_error(lines: &str) {
    if let Some(stream) = ERRORS.get() {
        stream.push(lines);
    }
}

/// Installs the global logger.
///
/// # Errors
/// A logger is already installed, or standard output or syslog cannot be opened.
pub(super) fn install(config: &Config) -> Result<&'static LogControl, StartError> {
    let syslog = config.syslog.map(Syslog::connect).transpose()?;
    let new = LogControl::new(stdout(config.log_json)?, config.log_json, syslog);
    lock(&new.writing).gate = Gate::Holding(Vec::new());
    let control = INSTALLED.get_or_init(|| new);
    ::log::set_logger(control)?;
    // Standard error is rarely needed, but is opened now because inspecting it may block on a disk.
    if let Ok(stream) = Stream::open(io::stderr(), |_| String::new()) {
        let _ = ERRORS.set(stream);
    }
    control.set_level(config.log_level.unwrap_or(Level::Info));
    show_at_panic(control);
    Ok(control)
}

/// Installs a panic hook that first flushes the pending lines, which may explain the panic.
fn show_at_panic(control: &'static LogControl) {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // The panicking thread may hold this lock.
        if let Ok(mut writing) = control.writing.try_lock() {
            writing.release(&control.output);
        }
        control.drain();
        report(panic);
    }));
}

/// The current local time, for display. The time zone lookup is cached, even if it finds none.
pub(super) fn local_time() -> ZonedDateTime {
    static ZONE: OnceLock<TimeZone> = OnceLock::new();
    let zone = ZONE.get_or_init(|| time_zone(&std::env::var("TZ").unwrap_or_default()));
    Timestamp::now().to_zoned_datetime(zone.clone())
}

/// The time zone in the `TZ` variable, such as `Europe/Berlin`, or else the system's zone. The name is resolved here, because
/// the library would keep an index of all zones in memory to do so.
fn time_zone(named: &str) -> TimeZone {
    let name = named.trim_start_matches(':');
    let mut files = ZONE_DIRECTORIES
        .map(|folder| Path::new(folder).join(name))
        .into_iter();
    let zone = files.find_map(|path| TimeZone::tzif(name, &regular_file::read(&path).ok()?).ok());
    zone.unwrap_or_else(TimeZone::system)
}

fn stdout(json: bool) -> Result<Stream, StartError> {
    Stream::open(io::stdout(), move |count| notice(json, count)).map_err(StartError::Stdout)
}

/// Prints a fatal error on standard output, through the logger if one is installed, and waits briefly for the write.
pub fn say_last(text: &str) {
    if INSTALLED.get().is_none()
        && let Ok(output) = stdout(false)
    {
        let _ = INSTALLED.set(LogControl::new(output, false, None));
    }
    if let Some(control) = INSTALLED.get() {
        control.say_failure(text);
        control.drain();
    }
}

impl ::log::Log for LogControl {
    fn enabled(&self, _: &::log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &::log::Record<'_>) {
        // Messages from dependencies are not meant for operators.
        if !record.target().starts_with("serfling") {
            return;
        }
        let level = record.level();
        let is_shown = level as u8 <= self.level.load(Ordering::Relaxed);
        // Rate limiting does not apply to debug lines that are being printed.
        let whole = (is_shown && level > Level::Info).then(String::new);
        let Some(left_out) = whole.or_else(|| self.ring.admit(Instant::now(), record)) else {
            return;
        };
        let about = client_of(record);
        let writing = &mut *lock(&self.writing);
        let now = local_time();
        let line = line(&now, level, &format_args!("{}{left_out}", record.args()));
        self.ring.push(level, about, &line);
        if is_shown {
            if let Some(syslog) = &mut writing.syslog {
                syslog.send(&now, level, message_of(&line));
            }
            let line = printed(self.json, &now, level, about, &line);
            let attendant = self.attendant.get();
            let can_wait =
                level > Level::Warn && attendant.is_some_and(|id| *id == thread::current().id());
            match writing.gate {
                Gate::Open if can_wait => self.output.push_later(&line),
                _ => writing.print(level, line, &self.output),
            }
        }
    }

    fn flush(&self) {}
}

impl Writing {
    /// Prints, buffers or discards a line, depending on the gate.
    fn print(&mut self, level: Level, line: String, output: &Stream) {
        match &mut self.gate {
            Gate::Open => output.push(&line),
            Gate::Holding(held) if held.len() < HELD_MAX => held.push((level, line)),
            Gate::Holding(_) => {
                self.release(output);
                output.push(&line);
            }
            Gate::Shut => {}
        }
    }

    /// Prints the buffered lines.
    fn release(&mut self, output: &Stream) {
        if let Gate::Holding(held) = &self.gate {
            held.iter().for_each(|(_, line)| output.push(line));
            self.gate = Gate::Open;
        }
    }
}

/// Formats the log line that reports dropped lines.
fn notice(json: bool, count: u64) -> String {
    let text = format_args!("agent: Dropped {count} log lines: standard output was blocked");
    let now = local_time();
    let line = line(&now, Level::Warn, &text);
    printed(json, &now, Level::Warn, None, &line)
}

/// Formats a log line, without a newline.
fn line(now: &ZonedDateTime, level: Level, message: &fmt::Arguments<'_>) -> String {
    let (year, month, day) = (now.year(), now.month(), now.day());
    let (hour, minute, second) = (now.hour(), now.minute(), now.second());
    let mut line = String::with_capacity(160);
    // Format by hand, because `strftime` would dominate the cost, and every received message is logged, if only for monitors.
    let _ = write!(
        line,
        "{year}/{month:02}/{day:02} {hour:02}:{minute:02}:{second:02} [{}] {message}",
        name_of(level)
    );
    if let Cow::Owned(shown) = printable::entry(&line) {
        line = shown;
    }
    if line.len() > LINE_BYTES_MAX {
        line.truncate(line.floor_char_boundary(LINE_BYTES_MAX - CUT_MARK.len()));
        line.push_str(CUT_MARK);
    }
    line
}

/// Strips the time and level from a log line.
fn message_of(line: &str) -> &str {
    line.split_once("] ").map_or(line, |(_, message)| message)
}

/// Formats a log line for standard output, including the newline.
fn printed(
    json: bool,
    now: &ZonedDateTime,
    level: Level,
    about: Option<u64>,
    line: &str,
) -> String {
    if !json {
        return format!("    {line}\n");
    }
    let mut object = json_of(now, level, message_of(line));
    if let (Some(client), Some(object)) = (about, object.as_object_mut()) {
        object.insert(CLIENT_KEY.to_owned(), client.into());
    }
    format!("{object}\n")
}

/// Formats status text as newline-terminated JSON objects, skipping empty lines.
fn own_as_json(now: &ZonedDateTime, level: Level, text: &str) -> String {
    let words = text.lines().map(str::trim);
    let words = words.map(|line| line.strip_prefix("==> ").unwrap_or(line));
    let objects = words.filter(|line| !line.is_empty());
    objects
        .map(|line| format!("{}\n", json_of(now, level, line)))
        .collect()
}

fn json_of(now: &ZonedDateTime, level: Level, message: &str) -> serde_json::Value {
    serde_json::json!({
        "time": format!("{:.3}", now.timestamp()),
        "level": name_of(level),
        "message": message,
    })
}

#[cfg(test)]
mod tests;
