//! Sends log lines to syslog.
//!
//! Each line is a datagram in the BSD syslog format (RFC 3164), as in Serf (`cmd/serf/command/agent/syslog.go`). The socket is
//! non-blocking: a line that syslog does not accept immediately is dropped, but remains in the ring buffer. A notice with the
//! number of dropped lines precedes the next accepted line. The socket reconnects after a failure, because the daemon may have
//! restarted.

use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;

use jiff::ZonedDateTime;

use super::StartError;
use crate::util::log_ring::Level;

/// The paths of the syslog socket on different systems.
const PATHS: [&str; 3] = ["/dev/log", "/var/run/syslog", "/var/run/log"];
/// The tag of all lines.
const TAG: &str = "serf";

/// The facilities, in the order of their numbers (RFC 3164, 4.1.1).
const FACILITIES: [&str; 24] = [
    "KERN", "USER", "MAIL", "DAEMON", "AUTH", "SYSLOG", "LPR", "NEWS", "UUCP", "CRON", "AUTHPRIV",
    "FTP", "NTP", "AUDIT", "ALERT", "CLOCK", "LOCAL0", "LOCAL1", "LOCAL2", "LOCAL3", "LOCAL4",
    "LOCAL5", "LOCAL6", "LOCAL7",
];

/// A syslog facility.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Facility(u8);

impl Default for Facility {
    /// LOCAL0, as in Serf.
    fn default() -> Self {
        Self(16)
    }
}

impl Facility {
    /// Parses a facility name, ignoring case.
    ///
    /// # Errors
    /// The name is unknown.
    pub fn parse(name: &str) -> Result<Self, UnknownFacility> {
        FACILITIES
            .iter()
            .position(|known| known.eq_ignore_ascii_case(name))
            .and_then(|number| u8::try_from(number).ok())
            .map(Self)
            .ok_or_else(|| UnknownFacility(name.to_owned()))
    }
}

/// The name is not a syslog facility.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not a syslog facility: expected LOCAL0 to LOCAL7, DAEMON, USER, ...")]
pub struct UnknownFacility(String);

/// A connection to syslog that survives restarts of the daemon.
#[derive(Debug)]
pub(super) struct Syslog {
    paths: Vec<PathBuf>,
    facility: Facility,
    socket: UnixDatagram,
    /// Lines lost since the last accepted one.
    missing: u64,
    /// Number of lines lost so far.
    pub(super) dropped: u64,
}

impl Syslog {
    /// Connects to syslog.
    pub(super) fn connect(facility: Facility) -> Result<Self, StartError> {
        Self::connect_to(PATHS.map(PathBuf::from).to_vec(), facility).map_err(StartError::Syslog)
    }

    fn connect_to(paths: Vec<PathBuf>, facility: Facility) -> io::Result<Self> {
        Ok(Self {
            socket: open(&paths)?,
            paths,
            facility,
            missing: 0,
            dropped: 0,
        })
    }

    /// Sends a line with its time and level.
    pub(super) fn send(&mut self, now: &ZonedDateTime, level: Level, text: &str) {
        let count = self.missing;
        let notice = format!("agent: Dropped {count} log lines: syslog did not accept them");
        if count > 0 && self.deliver(now, Level::Warn, &notice) {
            self.missing = 0;
        }
        if self.missing > 0 || !self.deliver(now, level, text) {
            self.missing += 1;
            self.dropped += 1;
        }
    }

    /// Sends a datagram, reconnecting once on failure. Returns whether syslog accepted the datagram.
    fn deliver(&mut self, now: &ZonedDateTime, level: Level, text: &str) -> bool {
        // Serf's severities (`levelPriority`): 3 for errors, up to 7 for traces.
        let severity = level as u8 + 2;
        let priority = self.facility.0 * 8 + severity;
        let process = std::process::id();
        let stamp = now.strftime("%b %e %H:%M:%S");
        let datagram = format!("<{priority}>{stamp} {TAG}[{process}]: {text}");
        match self.socket.send(datagram.as_bytes()) {
            Ok(_) => true,
            // The daemon is listening, but its buffer is full.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => false,
            Err(_) => open(&self.paths).is_ok_and(|socket| {
                self.socket = socket;
                self.socket.send(datagram.as_bytes()).is_ok()
            }),
        }
    }
}

/// Connects to the first of these paths on which a process listens.
fn open(paths: &[PathBuf]) -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    let mut connected = Err(io::ErrorKind::NotFound.into());
    for path in paths {
        connected = connected.or_else(|_| socket.connect(path));
    }
    connected.map(|()| socket)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// The time of all lines.
    fn now() -> ZonedDateTime {
        let now: jiff::Timestamp = "2026-11-24T05:00:00Z".parse().unwrap();
        now.to_zoned_datetime(jiff::tz::TimeZone::UTC)
    }

    fn connect(path: &Path) -> io::Result<Syslog> {
        // No process listens on the first path.
        let paths = vec![path.with_extension("never"), path.to_owned()];
        Syslog::connect_to(paths, Facility::parse("local3").unwrap())
    }

    fn receive(listener: &UnixDatagram) -> String {
        let mut buffer = [0; 200];
        let length = listener.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    }

    /// The message of the next line.
    fn message(listener: &UnixDatagram) -> String {
        let line = receive(listener);
        line.split_once("]: ").unwrap().1.to_owned()
    }

    #[test]
    fn lines_arrive_with_their_priority() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let listener = UnixDatagram::bind(&path).unwrap();
        let mut syslog = connect(&path).unwrap();
        for (level, priority) in [(Level::Error, 155), (Level::Info, 157), (Level::Trace, 159)] {
            syslog.send(&now(), level, "agent: hello");
            let process = std::process::id();
            let expected = format!("<{priority}>Nov 24 05:00:00 serf[{process}]: agent: hello");
            assert_eq!(receive(&listener), expected);
        }
    }

    #[test]
    fn lines_that_syslog_does_not_accept_are_counted_and_reported() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let listener = UnixDatagram::bind(&path).unwrap();
        let mut syslog = connect(&path).unwrap();
        // No process reads, and sending does not block.
        for number in 0..10_000 {
            syslog.send(&now(), Level::Info, &format!("line {number}"));
        }
        let dropped = syslog.dropped;
        assert!(dropped > 0);
        for number in 0..10_000 - dropped {
            assert_eq!(message(&listener), format!("line {number}"));
        }
        syslog.send(&now(), Level::Info, "again");
        let told = format!("agent: Dropped {dropped} log lines: syslog did not accept them");
        assert_eq!(message(&listener), told);
        assert_eq!(message(&listener), "again");
    }

    #[test]
    fn syslog_reconnects_after_daemon_restart() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        assert!(connect(&path).is_err());
        let listener = UnixDatagram::bind(&path).unwrap();
        let mut syslog = connect(&path).unwrap();
        // The daemon restarts immediately.
        drop(listener);
        std::fs::remove_file(&path).unwrap();
        let listener = UnixDatagram::bind(&path).unwrap();
        syslog.send(&now(), Level::Info, "to the second");
        assert_eq!(message(&listener), "to the second");
        assert_eq!(syslog.dropped, 0);
        // The daemon is down for a while.
        drop(listener);
        syslog.send(&now(), Level::Info, "lost");
        std::fs::remove_file(&path).unwrap();
        syslog.send(&now(), Level::Info, "lost too");
        let listener = UnixDatagram::bind(&path).unwrap();
        syslog.send(&now(), Level::Info, "to the third");
        let told = "agent: Dropped 2 log lines: syslog did not accept them";
        assert_eq!(message(&listener), told);
        assert_eq!(message(&listener), "to the third");
        assert_eq!(syslog.dropped, 2);
    }

    #[test]
    fn facilities_are_known_by_name() {
        assert_eq!(Facility::parse("LOCAL0"), Ok(Facility(16)));
        assert_eq!(Facility::parse("daemon"), Ok(Facility(3)));
        assert_eq!(Facility::parse("LOCAL0"), Ok(Facility::default()));
        assert!(Facility::parse("LOCAL8").is_err());
    }
}
