//! Avro's dates, timestamps and decimals as text. Others keep the form of their base type. Pure.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Digits after the point. An `i128` has no more.
const SCALE_MAX: usize = 38;

/// The meaning of an integer that counts from 1970.
#[derive(Clone, Copy)]
pub(super) enum TimeUnit {
    Days,
    /// A unit of so many nanoseconds.
    Nanoseconds(i128),
}

impl TimeUnit {
    pub(super) fn of(logical_type: &str) -> Option<Self> {
        match logical_type {
            "date" => Some(Self::Days),
            "timestamp-millis" => Some(Self::Nanoseconds(1_000_000)),
            "timestamp-micros" => Some(Self::Nanoseconds(1_000)),
            "timestamp-nanos" => Some(Self::Nanoseconds(1)),
            _ => None,
        }
    }

    /// As in RFC 3339; `None` outside of its years.
    pub(super) fn format(self, count: i64) -> Option<String> {
        match self {
            Self::Days => {
                let time = OffsetDateTime::from_unix_timestamp(count.checked_mul(86_400)?);
                Some(time.ok()?.date().to_string())
            }
            Self::Nanoseconds(unit) => {
                let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(count) * unit);
                time.ok()?.format(&Rfc3339).ok()
            }
        }
    }
}

/// A JSON number with all its digits; `None` beyond 128 bits. `bytes` are in two's complement.
pub(super) fn format_decimal(bytes: &[u8], scale: usize) -> Option<String> {
    let mut extended = [if *bytes.first()? < 0x80 { 0 } else { 0xff }; 16];
    let start = extended.len().checked_sub(bytes.len())?;
    extended[start..].copy_from_slice(bytes);
    let unscaled = i128::from_be_bytes(extended);

    let width = (scale <= SCALE_MAX).then(|| scale + 1)?;
    let mut digits = format!("{:0width$}", unscaled.unsigned_abs());
    if scale > 0 {
        digits.insert(digits.len() - scale, '.');
    }
    Some(format!("{}{digits}", if unscaled < 0 { "-" } else { "" }))
}
