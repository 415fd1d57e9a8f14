//! The history of layouts: author, reason and change of each.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::stream::{self, StreamExt};
use milonga_client::Log;
use milonga_wire::{Layout, Term};
use serde::Serialize;

/// Concurrent requests: one after the other, a long history would take as many round trips.
const AT_ONCE: usize = 64;

/// The origin of one decided layout.
#[derive(Clone, Debug, Serialize)]
pub struct PastLayout {
    /// The term that the layout began.
    pub term: u64,
    /// Time of the decision, by the proposer's clock.
    pub time: String,
    /// Name of the client that proposed it.
    pub by: String,
    /// The proposer's reason, for people.
    pub why: String,
    /// The difference from the layout before it, for people.
    pub change: String,
}

/// Lists the layouts from term `from` to `newest`, oldest first, without those that no layout
/// server returns.
pub async fn list_layouts(log: &Log, newest: &Layout, from: u64) -> Vec<PastLayout> {
    let terms = stream::iter((from..newest.term.0).map(Term));
    let asked = terms.map(|term| async move {
        let past = log.layout_of(term).await?;
        Some(PastLayout::of(&past.layout))
    });
    let past: Vec<Option<PastLayout>> = asked.buffered(AT_ONCE).collect().await;
    let newest = Some(PastLayout::of(newest));
    past.into_iter().chain([newest]).flatten().collect()
}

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

impl PastLayout {
    fn of(layout: &Layout) -> Self {
        let origin = &layout.origin;
        Self {
            term: layout.term.0,
            time: format_seconds(origin.at_ms),
            by: origin.by.clone(),
            why: origin.why.clone(),
            change: origin.change.clone(),
        }
    }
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
