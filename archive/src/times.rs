//! Times as messages and listings show them. Pure.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Formats milliseconds since 1970 as in RFC 3339, in whole seconds.
pub fn format_seconds(at_ms: u64) -> String {
    humantime::format_rfc3339_seconds(printable(at_ms)).to_string()
}

/// Formats milliseconds since 1970 as in RFC 3339.
pub fn format_millis(at_ms: u64) -> String {
    humantime::format_rfc3339_millis(printable(at_ms)).to_string()
}

/// Limits a time to the end of the year 9999, as RFC 3339 does. A record may have any time.
fn printable(at_ms: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(at_ms.min(253_402_300_799_999))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_limited_to_years_with_four_digits() {
        assert_eq!(printable(u64::MAX), printable(253_402_300_799_999));
        assert_eq!(
            format_millis(253_402_300_799_999),
            "9999-12-31T23:59:59.999Z"
        );
    }
}
