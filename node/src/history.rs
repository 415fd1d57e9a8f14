//! The history of layouts: author, reason and change of each.

use futures_util::stream::{self, StreamExt};
use milonga_archive::times::format_seconds;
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
