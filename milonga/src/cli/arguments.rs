//! Arguments that several commands take: times, streams, cursor names and start positions.

use std::str::FromStr;
use std::time::{Duration, SystemTime};

use milonga_client::{Log, agreed_time};
use milonga_host::clock::millis;
use milonga_objects::cursors::NAME_BYTES_MAX;
use milonga_wire::{Position, StreamId};

use crate::failure::Outcome;

/// A wall time, or a duration before now.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum TimeArgument {
    At(SystemTime),
    Ago(Duration),
}

pub(super) fn parse_time(text: &str) -> Result<TimeArgument, &'static str> {
    let ago = humantime::parse_duration(text.trim_end_matches(" ago"));
    ago.map(TimeArgument::Ago)
        .or_else(|_| humantime::parse_rfc3339_weak(text).map(TimeArgument::At))
        .or_else(|_| {
            humantime::parse_rfc3339_weak(&format!("{text} 00:00:00")).map(TimeArgument::At)
        })
        .map_err(
            |_| "expected a time in UTC, e.g. `2026-11-23T12:00:00`, or how long ago, e.g. `2h`",
        )
}

impl TimeArgument {
    /// Position of the first record since then. A duration counts back from the time that the
    /// cluster's clocks agree on, or else from the local clock.
    pub(super) async fn position(self, log: &Log) -> Outcome<Position> {
        Ok(log.position_at(self.wall_ms(log).await).await?)
    }

    pub(super) async fn wall_ms(self, log: &Log) -> u64 {
        let now_ms = match self {
            Self::At(_) => None,
            Self::Ago(_) => agreed_time(log).await,
        };
        self.wall_ms_from(now_ms.unwrap_or_else(|| log.host().clock.wall_ms()))
    }

    fn wall_ms_from(self, now_ms: u64) -> u64 {
        match self {
            Self::At(time) => {
                let since = time.duration_since(SystemTime::UNIX_EPOCH);
                since.map_or(0, |since| since.as_millis() as u64)
            }
            Self::Ago(ago) => now_ms.saturating_sub(millis(ago)),
        }
    }
}

pub(super) fn parse_cursor_name(text: &str) -> Result<String, String> {
    if text.is_empty() || text.len() > NAME_BYTES_MAX || text.contains(char::is_control) {
        return Err(format!(
            "expected a name of 1 to {NAME_BYTES_MAX} bytes without control characters"
        ));
    }
    Ok(text.to_owned())
}

/// True for the form `NAMESPACE/TOPIC/0@POSITION`: a change feed names its cursor after its first
/// partition.
pub(super) fn is_feed_cursor(name: &str) -> bool {
    name.rsplit_once("/0@")
        .is_some_and(|(_, created)| created.parse::<u64>().is_ok())
}

/// A stream, given by its name or its id.
#[derive(Clone, Debug)]
pub(super) struct StreamArgument(pub(super) StreamId, String);

impl StreamArgument {
    /// The stream's name, unless it was given by its id.
    pub(super) fn name(&self) -> Option<String> {
        (StreamId::of_name(&self.1) == self.0).then(|| self.1.clone())
    }

    /// The flag that names this stream, to be appended to a command for a shell.
    pub(super) fn flag(&self) -> String {
        format!(" --stream='{}'", self.1.replace('\'', r"'\''"))
    }
}

impl FromStr for StreamArgument {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.is_empty() {
            return Err("expected the name of a stream, or its id of 32 hexadecimal digits");
        }
        Ok(Self(StreamId::of_text(text), text.to_owned()))
    }
}

pub(super) fn parse_position(text: &str) -> Result<u64, &'static str> {
    text.parse().map_err(|_| "expected a position, e.g. `4711`")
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
        assert!(parse_time("noon").is_err());
    }

    #[test]
    fn names_are_short_and_can_be_printed() {
        assert!(parse_cursor_name("billing/eu").is_ok());
        for bad in ["", "a\nb", &"x".repeat(NAME_BYTES_MAX + 1)] {
            assert!(parse_cursor_name(bad).is_err(), "{bad:?}");
        }
    }
}
