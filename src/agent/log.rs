//! The agent's log. Lines go to standard output, to syslog if that is configured, and to a [ring](LogRing) for
//! monitors.
//!
//! Lines have Serf's form, `2026/11/23 15:18:48 [INFO] agent: …`, in local time. On standard output they are
//! indented by four spaces, between the agent's own lines ([`LogControl::say`]), which begin with `==>`. While the
//! agent starts, lines are held back until the banner is complete ([`LogControl::release`]). Standard output can have
//! JSON objects instead, one per line, also for the agent's own lines.
//!
//! Logging never blocks, even if the stream has no reader (see [`Stream`]).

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

/// Number of lines that are held back while the agent starts. If there are more, all are printed before the banner.
const HELD_MAX: usize = 1024;
/// How long the process waits at its end for the reader of its output.
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(1);
/// Longer lines are cut, in bytes.
const LINE_BYTES_MAX: usize = 8 * 1024;
/// Ends a line that was cut.
const CUT_MARK: &str = " [cut]";

/// Where systems keep the time zones.
const ZONE_FOLDERS: [&str; 3] = ["/usr/share/zoneinfo", "/usr/lib/zoneinfo", "/etc/zoneinfo"];

/// The log of the process, after [`install`].
static INSTALLED: OnceLock<LogControl> = OnceLock::new();

/// Whether lines of the log are printed.
enum Gate {
    /// Lines are printed at once.
    Open,
    /// Lines, with their newlines, are held back while the agent starts, so that they follow its banner.
    Holding(Vec<(Level, String)>),
    /// Lines are no longer printed, because the start has failed and its error was the last line.
    Shut,
}

/// The process's log, and the control over it.
pub struct LogControl {
    /// The latest lines.
    pub(super) ring: Arc<LogRing>,
    /// The lowest level that standard output shows.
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

    /// From now on, this thread calls [`handle_timeout`](Self::handle_timeout) when [`poll_timeout`](Self::poll_timeout) says, so
    /// its lines can wait for a moment, unless they are warnings.
    pub(super) fn attend(&self) {
        let _ = self.attendant.set(thread::current().id());
    }

    /// When lines that wait are to be written.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.output.poll_timeout()
    }

    /// Has lines written that have waited long enough.
    pub(super) fn handle_timeout(&self, now: Instant) {
        self.output.handle_timeout(now);
    }

    /// Changes the lowest level that standard output shows.
    pub fn set_level(&self, level: Level) {
        self.level.store(level as u8, Ordering::Relaxed);
        // Monitors may ask for debug lines at any time.
        ::log::set_max_level(level.max(Level::Debug).to_level_filter());
    }

    /// Prints the agent's own text on standard output as it is. It keeps its place among the lines of the log.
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

    /// Prints why the agent does not start, after the warnings that were held back. Later lines of the log are not
    /// printed.
    pub fn say_failure(&self, text: &str) {
        self.show_warnings();
        self.say_end(text);
    }

    /// Prints the same without the warnings since [`show_warnings`](Self::show_warnings), because they say the same.
    pub fn say_end(&self, text: &str) {
        lock(&self.writing).gate = Gate::Shut;
        self.say_at(Level::Error, text);
    }

    /// Prints the warnings that are held back now.
    pub fn show_warnings(&self) {
        if let Gate::Holding(held) = &mut lock(&self.writing).gate {
            let warnings = held.extract_if(.., |(level, _)| *level <= Level::Warn);
            warnings.for_each(|(_, line)| self.output.push(&line));
        }
    }

    /// Prints the lines that were held back since [`install`], and prints all later ones at once. Repeating it is
    /// harmless.
    pub fn release(&self) {
        lock(&self.writing).release(&self.output);
    }

    /// Waits until the reader has taken all lines, but not for long. For the end of the process.
    pub fn drain(&self) {
        self.output.drain(Instant::now() + LAST_LINES_TIMEOUT);
    }

    /// Number of lines lost so far: those that could not be written to standard output, and those that
    /// syslog did not accept. The ring has had them all the same.
    pub fn dropped(&self) -> (u64, u64) {
        let syslog = &lock(&self.writing).syslog;
        (
            self.output.dropped(),
            syslog.as_ref().map_or(0, |syslog| syslog.dropped),
        )
    }
}

/// Standard error, after [`install`].
static ERRORS: OnceLock<Stream> = OnceLock::new();

/// Prints lines, with their newlines, on standard error, as Serf does.
pub(super) fn say_error(lines: &str) {
    if let Some(stream) = ERRORS.get() {
        stream.push(lines);
    }
}

/// Installs the logger of the process.
///
/// # Errors
/// The process has a logger, or the system refuses standard output or syslog.
pub(super) fn install(config: &Config) -> Result<&'static LogControl, StartError> {
    let syslog = config.syslog.map(Syslog::connect).transpose()?;
    let new = LogControl::new(stdout(config.log_json)?, config.log_json, syslog);
    lock(&new.writing).gate = Gate::Holding(Vec::new());
    let control = INSTALLED.get_or_init(|| new);
    ::log::set_logger(control)?;
    // Few agents ever need it, but the system may have to ask a disk about the stream.
    if let Ok(stream) = Stream::open(io::stderr(), |_| String::new()) {
        let _ = ERRORS.set(stream);
    }
    control.set_level(config.log_level.unwrap_or(Level::Info));
    show_at_panic(control);
    Ok(control)
}

/// Makes a panic write the waiting lines before it is reported: they may explain it.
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

/// The local time, for people. Where there is no time zone, it is not looked for again.
pub(super) fn local_time() -> ZonedDateTime {
    static ZONE: OnceLock<TimeZone> = OnceLock::new();
    let zone = ZONE.get_or_init(|| time_zone(&std::env::var("TZ").unwrap_or_default()));
    Timestamp::now().to_zoned_datetime(zone.clone())
}

/// The time zone that the variable `TZ` names, such as `Europe/Berlin`, or else the system's. The library knows rules, files
/// and the system's zone; to find a name, it would keep a list of all that there are.
fn time_zone(named: &str) -> TimeZone {
    let name = named.trim_start_matches(':');
    let mut files = ZONE_FOLDERS
        .map(|folder| Path::new(folder).join(name))
        .into_iter();
    let zone = files.find_map(|path| TimeZone::tzif(name, &regular_file::read(&path).ok()?).ok());
    zone.unwrap_or_else(TimeZone::system)
}

fn stdout(json: bool) -> Result<Stream, StartError> {
    Stream::open(io::stdout(), move |count| notice(json, count)).map_err(|error| {
        let text = format!("cannot write the log to standard output: {error}");
        StartError::new(text, &error)
    })
}

/// Prints on standard output why the agent does not start, or has to end, in the form of the log if there is one. Waits
/// for the reader, but not for long.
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
        // Messages of other libraries are not for operators.
        if !record.target().starts_with("serfling") {
            return;
        }
        let level = record.level();
        let is_shown = level as u8 <= self.level.load(Ordering::Relaxed);
        // If debug lines are shown, none is left out.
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
    /// Prints a line on standard output, now or later.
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

    /// Prints the lines that were held back.
    fn release(&mut self, output: &Stream) {
        if let Gate::Holding(held) = &self.gate {
            held.iter().for_each(|(_, line)| output.push(line));
            self.gate = Gate::Open;
        }
    }
}

/// The line that gives the number of missing lines, in the log's own form.
fn notice(json: bool, count: u64) -> String {
    let text = format_args!("agent: Dropped {count} log lines: standard output was blocked");
    let now = local_time();
    let line = line(&now, Level::Warn, &text);
    printed(json, &now, Level::Warn, None, &line)
}

/// A line of the log, without a newline.
fn line(now: &ZonedDateTime, level: Level, message: &fmt::Arguments<'_>) -> String {
    let (year, month, day) = (now.year(), now.month(), now.day());
    let (hour, minute, second) = (now.hour(), now.minute(), now.second());
    let mut line = String::with_capacity(160);
    // `strftime` would take longer than all the rest, and each received message has a line, if only for monitors.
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

/// A line of the log without time and level.
fn message_of(line: &str) -> &str {
    line.split_once("] ").map_or(line, |(_, message)| message)
}

/// A line of the log for standard output, with its newline.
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

/// The agent's own lines as JSON objects, with newlines; empty lines are left out.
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
