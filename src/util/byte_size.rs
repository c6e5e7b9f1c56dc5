//! Formats sizes for people.

/// Formats a size in the largest binary unit that fits, with at most one decimal place, as in
/// `32 MiB` or `1.9 GiB`.
pub(crate) fn format_byte_size(bytes: u64) -> String {
    for (unit, unit_bytes) in [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)] {
        if bytes >= unit_bytes {
            let number = format!("{:.1}", bytes as f64 / unit_bytes as f64);
            return format!("{} {unit}", number.trim_end_matches(".0"));
        }
    }
    format!("{bytes} bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_has_largest_unit_and_no_trailing_zero() {
        for (bytes, expected) in [
            (32, "32 bytes"),
            (1024, "1 KiB"),
            (100 << 20, "100 MiB"),
            (2_000_000_000, "1.9 GiB"),
        ] {
            assert_eq!(format_byte_size(bytes), expected);
        }
    }
}
