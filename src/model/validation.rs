//! Validation of the configurations that applications supply. Each error identifies the offending field.

use std::fmt::Debug;
#[cfg(feature = "serf")]
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Maximum configurable duration. This is Go's maximum `time.Duration`, about 292 years, so every value that is valid
/// in a Serf configuration file is accepted.
const DURATION_MAX: Duration = Duration::from_nanos(i64::MAX as u64);

/// A configuration field has an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
#[non_exhaustive]
pub struct InvalidField {
    /// The path to the field, such as `timing.probe_interval`.
    pub field: &'static str,
    /// Why the value is invalid.
    pub reason: String,
}

impl InvalidField {
    pub(crate) fn new(field: &'static str, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        Self { field, reason }
    }
}

/// Checks that a value is within bounds.
pub(crate) fn check_within<T: PartialOrd + Debug>(
    field: &'static str,
    value: T,
    bounds: RangeInclusive<T>,
) -> Result<(), InvalidField> {
    if bounds.contains(&value) {
        return Ok(());
    }
    let (min, max) = bounds.into_inner();
    let reason = format!("must be between {min:?} and {max:?}, got {value:?}");
    Err(InvalidField::new(field, reason))
}

/// Checks that a capacity is nonzero and at most `isize::MAX`.
pub(crate) fn check_capacity(field: &'static str, value: usize) -> Result<(), InvalidField> {
    check_within(field, value, 1..=isize::MAX.unsigned_abs())
}

/// Checks a duration that will be added to an `Instant`. It must be positive and at most 292 years, which covers
/// every value that Serf accepts.
pub(crate) fn check_duration(field: &'static str, value: Duration) -> Result<(), InvalidField> {
    check_within(field, value, Duration::from_nanos(1)..=DURATION_MAX)
}

/// Like [`check_duration`], but also accepts zero.
#[cfg(feature = "serf")]
pub(crate) fn check_delay(field: &'static str, value: Duration) -> Result<(), InvalidField> {
    check_within(field, value, Duration::ZERO..=DURATION_MAX)
}

/// Checks a node name of at most `bytes_max` bytes.
#[cfg(feature = "serf")]
pub(crate) fn check_name(
    field: &'static str,
    name: &str,
    bytes_max: usize,
) -> Result<(), InvalidField> {
    let reason = match name.len() {
        0 => "must not be empty".to_owned(),
        length if length > bytes_max => format!("must be at most {bytes_max} bytes, got {length}"),
        _ if name.contains(char::is_control) => "must not contain control characters".to_owned(),
        _ => return Ok(()),
    };
    Err(InvalidField::new(field, reason))
}

/// Checks an address that is advertised to other nodes.
#[cfg(feature = "serf")]
pub(crate) fn check_address(field: &'static str, addr: SocketAddr) -> Result<(), InvalidField> {
    let ip = addr.ip().to_canonical();
    let reason = if ip.is_unspecified() || ip.is_multicast() {
        format!("{ip} is not a unicast address")
    } else if addr.port() == 0 {
        "port 0 is not reachable; bind first, then pass the assigned port".to_owned()
    } else {
        return Ok(());
    };
    Err(InvalidField::new(field, reason))
}

/// Checks that an auth token, if set, is not empty.
#[cfg(feature = "reactor")]
pub(crate) fn check_auth_token(
    field: &'static str,
    auth_token: Option<&str>,
) -> Result<(), InvalidField> {
    if auth_token.is_some_and(str::is_empty) {
        let reason = "must not be empty; use None to disable authentication";
        return Err(InvalidField::new(field, reason));
    }
    Ok(())
}
