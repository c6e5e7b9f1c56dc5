//! The local time, for log lines and command output. Protocol logic uses the monotonic clock instead.
//!
//! The zone is loaded once, from a single file. jiff's own lookup keeps an index of the whole time zone database in
//! memory, and reads the disk again every five minutes, which could block the event loop.

use std::path::Path;
use std::sync::LazyLock;

use jiff::tz::TimeZone;
use jiff::{Timestamp, Zoned};

use crate::reactor::files::regular_file;

/// The directories that may hold the time zone database.
const ZONEINFO_DIRS: [&str; 3] = ["/usr/share/zoneinfo", "/usr/lib/zoneinfo", "/etc/zoneinfo"];

/// Returns the current time in the zone that the `TZ` variable specifies, or else in the system's zone.
pub(crate) fn local_now() -> Zoned {
    static ZONE: LazyLock<TimeZone> =
        LazyLock::new(|| load_zone(std::env::var("TZ").as_deref().unwrap_or("/etc/localtime")));
    Timestamp::now().to_zoned(ZONE.clone())
}

/// Loads a zone by name (`Europe/Berlin`), by absolute path, or from a POSIX rule (`CET-1CEST,…`). Like Go, falls back
/// to UTC.
fn load_zone(specification: &str) -> TimeZone {
    let name = specification.trim_start_matches(':');
    let from_file = ZONEINFO_DIRS.iter().find_map(|dir| {
        let content = regular_file::read(&Path::new(dir).join(name)).ok()?;
        TimeZone::tzif(name, &content).ok()
    });
    from_file
        .or_else(|| TimeZone::posix(specification).ok())
        .unwrap_or(TimeZone::UTC)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tz_variable_selects_zone_by_name_path_or_rule() {
        let summer_noon: Timestamp = "2026-07-01T12:00Z".parse().unwrap();
        for (tz_variable, hour) in [
            ("Europe/Berlin", 14),
            (":America/New_York", 8),
            ("/usr/share/zoneinfo/Asia/Tokyo", 21),
            ("LINT-14", 2),
            ("CET-1CEST,M3.5.0,M10.5.0/3", 14),
            ("UTC", 12),
            ("", 12),
            ("No/Such_Zone", 12),
        ] {
            let local = summer_noon.to_zoned(load_zone(tz_variable));
            assert_eq!(local.hour(), hour, "{tz_variable}");
        }
    }
}
