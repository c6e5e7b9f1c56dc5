//! The local time, for log lines and command output. Protocol logic uses the monotonic clock
//! instead.
//!
//! The zone is loaded once, from a single file. jiff's own lookup keeps an index of the whole time
//! zone database in memory, and reads the disk again every five minutes, which could block the
//! event loop.

use std::path::Path;
use std::sync::LazyLock;

use jiff::tz::TimeZone;
use jiff::{Timestamp, Zoned};

use crate::reactor::files::regular_file;

/// The directories that may hold the time zone database.
const ZONEINFO_DIRS: [&str; 3] = ["/usr/share/zoneinfo", "/usr/lib/zoneinfo", "/etc/zoneinfo"];

/// Returns the current time in the zone that the `TZ` variable specifies, or else in the system's
/// zone.
pub(crate) fn local_now() -> Zoned {
    static ZONE: LazyLock<TimeZone> = LazyLock::new(|| match std::env::var("TZ") {
        Ok(specification) => load_zone(&specification),
        Err(_) => load_system_zone(Path::new("/etc")),
    });
    Timestamp::now().to_zoned(ZONE.clone())
}

/// Loads the zone from the file `TZ`, in which OpenWrt keeps a POSIX rule, or else from
/// `localtime`. OpenWrt's C library uses the same order.
fn load_system_zone(etc: &Path) -> TimeZone {
    let rule = regular_file::read_to_string(&etc.join("TZ")).unwrap_or_default();
    TimeZone::posix(rule.trim())
        .unwrap_or_else(|_| load_zone(&etc.join("localtime").to_string_lossy()))
}

/// Loads a zone by name (`Europe/Berlin`), by absolute path, or from a POSIX rule (`CET-1CEST,…`).
/// Like Go, falls back to UTC.
fn load_zone(specification: &str) -> TimeZone {
    let name = specification.trim_start_matches(':');
    for dir in ZONEINFO_DIRS {
        if let Ok(content) = regular_file::read(&Path::new(dir).join(name))
            && let Ok(zone) = TimeZone::tzif(name, &content)
        {
            return zone;
        }
    }
    TimeZone::posix(specification).unwrap_or(TimeZone::UTC)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_rule_in_etc_tz_overrides_localtime() {
        let summer_noon: Timestamp = "2026-07-01T12:00Z".parse().unwrap();
        let etc = tempfile::tempdir().unwrap();
        let hour = || summer_noon.to_zoned(load_system_zone(etc.path())).hour();
        assert_eq!(hour(), 12);
        std::fs::copy(
            "/usr/share/zoneinfo/Asia/Tokyo",
            etc.path().join("localtime"),
        )
        .unwrap();
        assert_eq!(hour(), 21);
        for (rule, expected) in [
            ("CET-1CEST,M3.5.0,M10.5.0/3\n", 14),
            ("<-03>3\n", 9),
            ("\n", 21),
        ] {
            std::fs::write(etc.path().join("TZ"), rule).unwrap();
            assert_eq!(hour(), expected, "{rule}");
        }
    }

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
