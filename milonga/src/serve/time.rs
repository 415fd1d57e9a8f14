//! Times on the command line.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use milonga_client::{Log, Position, agreed_time};
use milonga_host::clock::millis;

use crate::failure::Outcome;
use crate::output::counted;

/// A wall time, or a duration before now.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum TimeArgument {
    At(SystemTime),
    Ago(Duration),
}

pub(crate) fn parse_time(text: &str) -> Result<TimeArgument, &'static str> {
    let ago = humantime::parse_duration(text.trim_end_matches(" ago"));
    ago.map(TimeArgument::Ago)
        .ok()
        .or_else(|| parse_wall_time(text).map(TimeArgument::At))
        .ok_or("expected a time, e.g. `2026-11-23T12:00` in UTC or with `+01:00`, or how long ago, e.g. `2h`")
}

/// Parses a date, or a date with a time. Without an offset, it is in UTC.
fn parse_wall_time(text: &str) -> Option<SystemTime> {
    // The library would take a number of eight digits for a date, and ignore the name of a zone.
    if !text.contains('-') || text.contains('[') {
        return None;
    }

    let in_utc = |time: DateTime| Offset::UTC.to_timestamp(time);
    let time = text
        .parse::<Timestamp>()
        .or_else(|_| text.parse().and_then(in_utc));
    SystemTime::try_from(time.ok()?).ok()
}

/// Formats a duration with its minutes in words, since a user may have meant months by `6m`.
pub(crate) fn spell_duration(duration: Duration) -> String {
    let short = humantime::format_duration(duration).to_string();
    let parts = short.split(' ').map(|part| match part.strip_suffix('m') {
        Some(minutes) => counted(minutes, "minute"),
        None => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join(" ")
}

impl TimeArgument {
    /// Position of the first record since then. A duration counts back from the time that the
    /// cluster's clocks agree on, or else from the local clock.
    pub(crate) async fn position(self, log: &Log) -> Outcome<Position> {
        Ok(log.position_at(self.wall_ms(log).await).await?)
    }

    pub(crate) async fn wall_ms(self, log: &Log) -> u64 {
        let now_ms = match self {
            Self::At(_) => None,
            Self::Ago(_) => agreed_time(log).await,
        };
        self.wall_ms_from(now_ms.unwrap_or_else(|| log.host().clock.wall_ms()))
    }

    pub(crate) fn wall_ms_from(self, now_ms: u64) -> u64 {
        match self {
            Self::At(time) => {
                let since = time.duration_since(SystemTime::UNIX_EPOCH);
                since.map_or(0, |since| since.as_millis() as u64)
            }
            Self::Ago(ago) => now_ms.saturating_sub(millis(ago)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_people_write_them() {
        let at = |text| parse_time(text).map(|time| time.wall_ms_from(10_000_000));
        assert_eq!(at("1970-01-01T00:00:01"), Ok(1_000));
        assert_eq!(at("1970-01-02 00:00:00"), Ok(86_400_000));
        assert_eq!(at("1970-01-02"), Ok(86_400_000));
        assert_eq!(at("2h ago"), at("2h"));
        assert_eq!(at("1h"), Ok(6_400_000));
        assert_eq!(at("1970-01-01T01:01+01:00"), Ok(60_000));
        assert_eq!(at("1970-01-01 00:01"), Ok(60_000));
        for bad in ["noon", "19700102", "1970-01-01T12:00[Europe/Paris]"] {
            assert!(parse_time(bad).is_err(), "{bad}");
        }
    }
}
