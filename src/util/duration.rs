//! Durations in the syntax of Go's `time.ParseDuration`, which Serf uses in its configuration files
//! and flags.
//!
//! A duration is a sequence of decimal numbers, each with an optional fraction and a unit, such as
//! `300ms`, `1.5h` or `2h45m`. Go also accepts a minus sign, but no option can be negative.

use std::time::Duration;

/// The units that [`format_duration`] writes and their lengths in nanoseconds, longest first.
const UNITS: [(&str, u64); 6] = [
    ("h", 3_600_000_000_000),
    ("m", 60_000_000_000),
    ("s", 1_000_000_000),
    ("ms", 1_000_000),
    ("µs", 1_000),
    ("ns", 1),
];

/// Parses a duration such as `500ms`, `30s` or `1h30m`. Returns `None` if the input is malformed,
/// negative, or longer than Go's maximum of 292 years.
pub fn parse_go_duration(input: &str) -> Option<Duration> {
    let nanos = parse_nanos(input.strip_prefix('+').unwrap_or(input))?;
    let is_in_range = i64::try_from(nanos).is_ok();
    is_in_range.then_some(Duration::from_nanos(nanos))
}

/// Formats a duration in Go's syntax, omitting the units that are zero.
pub fn format_duration(duration: Duration) -> String {
    if duration.is_zero() {
        return "0s".to_owned();
    }
    let mut formatted = String::new();
    let mut remaining_nanos = duration.as_nanos();
    for (unit, unit_nanos) in UNITS {
        let count = remaining_nanos / u128::from(unit_nanos);
        remaining_nanos %= u128::from(unit_nanos);
        if count > 0 {
            formatted += &format!("{count}{unit}");
        }
    }
    formatted
}

/// The whole milliseconds of a duration, saturating.
pub(crate) fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Sums the components of a duration. Returns `None` on a syntax error or an overflow.
fn parse_nanos(input: &str) -> Option<u64> {
    // Zero is the only number that needs no unit.
    if input == "0" {
        return Some(0);
    }
    let is_number_char = |ch: char| ch == '.' || ch.is_ascii_digit();
    let mut total_nanos = 0_u64;
    let mut unparsed = input;
    loop {
        // Split off one component: `1.5h30m` becomes `1.5`, `h` and the tail `30m`.
        let number_len = unparsed.find(|ch| !is_number_char(ch))?;
        let (number, tail) = unparsed.split_at(number_len);
        let unit_len = tail.find(is_number_char).unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit_len);

        let nanos = scale_decimal(number, nanos_per_unit(unit)?)?;
        total_nanos = total_nanos.checked_add(nanos)?;
        if tail.is_empty() {
            return Some(total_nanos);
        }
        unparsed = tail;
    }
}

/// The length of `unit` in nanoseconds, or `None` if Go does not know the unit.
fn nanos_per_unit(unit: &str) -> Option<u64> {
    // Microseconds can also be written in ASCII, or with the Greek letter mu instead of the micro
    // sign.
    let unit = match unit {
        "us" | "\u{3bc}s" => "µs",
        _ => unit,
    };
    let (_, nanos) = UNITS.iter().find(|(name, _)| *name == unit)?;
    Some(*nanos)
}

/// Multiplies a decimal number such as `2`, `1.5` or `.5` by `factor` in integer arithmetic,
/// rounding down.
fn scale_decimal(number: &str, factor: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let whole: u64 = match whole {
        "" if !fraction.is_empty() => 0,
        _ => whole.parse().ok()?,
    };
    // Horner's method, starting with the least significant digit.
    let mut scaled_fraction = 0;
    for character in fraction.chars().rev() {
        let digit = u64::from(character.to_digit(10)?);
        scaled_fraction = (scaled_fraction + digit * factor) / 10;
    }
    whole.checked_mul(factor)?.checked_add(scaled_fraction)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn go_syntax_is_parsed_and_normalized() {
        for (input, nanos, normalized) in [
            ("0", 0, "0s"),
            ("1h30m", 5_400_000_000_000, "1h30m"),
            ("30m1h", 5_400_000_000_000, "1h30m"),
            ("1.5s", 1_500_000_000, "1s500ms"),
            (".25h", 900_000_000_000, "15m"),
            ("+5.s", 5_000_000_000, "5s"),
            ("1.9ns", 1, "1ns"),
            ("500ms", 500_000_000, "500ms"),
            ("12µs", 12_000, "12µs"),
            ("12\u{3bc}s", 12_000, "12µs"),
            ("12us", 12_000, "12µs"),
            (
                "2562047h47m16s",
                9_223_372_036_000_000_000,
                "2562047h47m16s",
            ),
        ] {
            let duration = parse_go_duration(input).unwrap();
            assert_eq!(duration, Duration::from_nanos(nanos), "{input}");
            assert_eq!(format_duration(duration), normalized);
        }
    }

    #[test]
    fn malformed_negative_and_overflowing_durations_are_rejected() {
        let malformed = ["", "5", "s", ".s", "1.2.3s", "1m5", "5d", "5 s", "5secs"];
        let out_of_range = ["-5s", "2562048h", "99999999999h", "99999999999999999999ns"];
        for input in malformed.into_iter().chain(out_of_range) {
            assert!(parse_go_duration(input).is_none(), "{input:?}");
        }
    }

    proptest! {
        #[test]
        fn formatted_duration_parses_to_same_value(nanos in 0..=i64::MAX.unsigned_abs()) {
            let duration = Duration::from_nanos(nanos);
            prop_assert_eq!(parse_go_duration(&format_duration(duration)), Some(duration));
        }
    }
}
