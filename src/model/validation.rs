//! Validation of the configurations that applications supply. Each error identifies the offending
//! field.

use std::net::IpAddr;
#[cfg(feature = "node")]
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::agent_error::NETWORK_NOT_ALLOWED_SUFFIX;
use crate::util::duration::format_duration;

/// Maximum configurable duration. This is Go's maximum `time.Duration`, about 292 years, so every
/// value that is valid in a Serf configuration file is accepted.
const DURATION_MAX: Duration = Duration::from_nanos(i64::MAX as u64);

/// A configuration field has an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
#[non_exhaustive]
pub struct InvalidField {
    /// The path to the field, such as `timing.probe_interval`.
    pub field: &'static str,
    /// Why the value is invalid.
    pub reason: InvalidValue,
}

impl InvalidField {
    pub(crate) const fn new(field: &'static str, reason: InvalidValue) -> Self {
        Self { field, reason }
    }
}

/// Why the value of a configuration field is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidValue {
    /// A number is outside the allowed range.
    #[error("must be between {min} and {max}, got {value}")]
    NumberOutOfRange {
        /// The rejected value.
        value: usize,
        /// The smallest allowed value.
        min: usize,
        /// The largest allowed value.
        max: usize,
    },
    /// A duration is outside the allowed range.
    #[error("must be between {min:?} and {max:?}, got {value:?}")]
    DurationOutOfRange {
        /// The rejected value.
        value: Duration,
        /// The shortest allowed duration.
        min: Duration,
        /// The longest allowed duration.
        max: Duration,
    },
    /// The probe timeout is not shorter than the probe interval.
    #[error(
        "{timeout:?} must be shorter than the probe_interval of {interval:?}, to leave time for indirect probes"
    )]
    ProbeTimeoutTooLong {
        /// The rejected probe timeout.
        timeout: Duration,
        /// The probe interval.
        interval: Duration,
    },
    /// A suspect member would be declared failed before its refutation spreads.
    #[error("{} is longer than the suspicion timeout of {} (suspicion_mult times probe_interval), so a suspect member could not refute in time", format_duration(*.interval), format_duration(*.timeout))]
    GossipSlowerThanSuspicion {
        /// The rejected gossip interval.
        interval: Duration,
        /// The shortest suspicion timeout.
        timeout: Duration,
    },
    /// A node name is empty.
    #[error("must not be empty")]
    EmptyName,
    /// An optional setting is given, but empty.
    #[error("must not be empty; omit the call to keep the default")]
    EmptySetting,
    /// A node name is too long.
    #[error("must be at most {bytes_max} bytes, got {len}")]
    NameTooLong {
        /// The length of the name, in bytes.
        len: usize,
        /// The maximum length, in bytes.
        bytes_max: usize,
    },
    /// A node name contains a control character.
    #[error("must not contain control characters")]
    ControlCharacter,
    /// A list of hostnames contains an empty name.
    #[error("names must not be empty")]
    EmptyHostName,
    /// An auth token is set, but empty or only white space.
    #[error("must not be empty; omit the setting to disable authentication")]
    EmptyAuthToken,
    /// A DNS domain is malformed or too long.
    #[error(
        "{domain:?} is not a valid domain; use letters, digits, hyphens and dots, up to {bytes_max} bytes"
    )]
    MalformedDomain {
        /// The rejected domain.
        domain: String,
        /// The maximum length, in bytes.
        bytes_max: usize,
    },
    /// An advertised address is the unspecified address or a multicast address.
    #[error("{0} is not a unicast address")]
    NotUnicast(IpAddr),
    /// An advertised address has port 0.
    #[error("port 0 is not reachable; bind first, then pass the assigned port")]
    PortZero,
    /// The allowed networks exclude this node's own address.
    #[error("this node's own address {0} {NETWORK_NOT_ALLOWED_SUFFIX}")]
    LocalAddressNotAllowed(IpAddr),
    /// A snapshot path is set, but the snapshot has not been loaded.
    #[error("the file has not been loaded")]
    SnapshotNotOpen,
    /// A value cannot be parsed. Holds the parser's message.
    #[error("{0}")]
    Malformed(String),
    /// A setting needs sockets or files, which a node on a custom transport does not have.
    #[error("is not supported on a custom transport")]
    NeedsIo,
    /// A file is configured on a platform other than Unix.
    #[error("files are not supported on this platform")]
    #[cfg(not(unix))]
    FilesUnsupported,
}

/// Checks that a number is within bounds.
pub(crate) fn check_in_range(
    field: &'static str,
    value: usize,
    bounds: RangeInclusive<usize>,
) -> Result<(), InvalidField> {
    if bounds.contains(&value) {
        return Ok(());
    }
    let (min, max) = bounds.into_inner();
    let reason = InvalidValue::NumberOutOfRange { value, min, max };
    Err(InvalidField::new(field, reason))
}

/// Checks that a duration is within bounds.
pub(crate) fn check_duration_within(
    field: &'static str,
    value: Duration,
    bounds: RangeInclusive<Duration>,
) -> Result<(), InvalidField> {
    if bounds.contains(&value) {
        return Ok(());
    }
    let (min, max) = bounds.into_inner();
    let reason = InvalidValue::DurationOutOfRange { value, min, max };
    Err(InvalidField::new(field, reason))
}

/// Checks that a capacity is nonzero and at most `isize::MAX`, the largest size of any allocation.
pub(crate) fn check_capacity(field: &'static str, capacity: usize) -> Result<(), InvalidField> {
    check_in_range(field, capacity, 1..=isize::MAX.unsigned_abs())
}

/// Checks a duration that will be added to an `Instant`. It must be positive and at most 292 years,
/// which covers every value that Serf accepts.
pub(crate) fn check_nonzero_duration(
    field: &'static str,
    duration: Duration,
) -> Result<(), InvalidField> {
    check_duration_within(field, duration, Duration::from_nanos(1)..=DURATION_MAX)
}

/// Like [`check_nonzero_duration`], but also accepts zero.
#[cfg(feature = "node")]
pub(crate) fn check_duration_or_zero(
    field: &'static str,
    duration: Duration,
) -> Result<(), InvalidField> {
    check_duration_within(field, duration, Duration::ZERO..=DURATION_MAX)
}

/// Checks that a node name is not empty, has at most `bytes_max` bytes, and contains no control
/// characters.
#[cfg(feature = "node")]
pub(crate) fn check_node_name(
    field: &'static str,
    name: &str,
    bytes_max: usize,
) -> Result<(), InvalidField> {
    let reason = match name.len() {
        0 => InvalidValue::EmptyName,
        len if len > bytes_max => InvalidValue::NameTooLong { len, bytes_max },
        _ if name.contains(char::is_control) => InvalidValue::ControlCharacter,
        _ => return Ok(()),
    };
    Err(InvalidField::new(field, reason))
}

/// Checks that other nodes can send to an advertised address: it must be a unicast address with a
/// nonzero port.
#[cfg(feature = "node")]
pub(crate) fn check_advertise_addr(
    field: &'static str,
    addr: SocketAddr,
) -> Result<(), InvalidField> {
    let ip = addr.ip().to_canonical();
    let reason = if ip.is_unspecified() || ip.is_multicast() {
        InvalidValue::NotUnicast(ip)
    } else if addr.port() == 0 {
        InvalidValue::PortZero
    } else {
        return Ok(());
    };
    Err(InvalidField::new(field, reason))
}

/// Checks that an auth token, if set, is not blank.
#[cfg(feature = "node")]
pub(crate) fn check_auth_token(
    field: &'static str,
    auth_token: Option<&str>,
) -> Result<(), InvalidField> {
    if auth_token.is_some_and(|token| token.trim().is_empty()) {
        return Err(InvalidField::new(field, InvalidValue::EmptyAuthToken));
    }
    Ok(())
}
