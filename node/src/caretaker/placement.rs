//! Placement of the sequencer in the region that requests most tokens.
//!
//! Every append begins with a token, and a distant sequencer costs it a round trip.

use std::time::Duration;

use milonga_client::Log;
use milonga_client::control::ChangeRequest;
use milonga_client::control::caretaking;
use milonga_host::Moment;
use milonga_wire::{Layout, ServerEntry, ServerKind, Term, TokenRequests};

/// Interval of checks. A move costs a term, so the load must come from one region for this long,
/// within one term: an operator's recent choice stays.
const INTERVAL: Duration = Duration::from_secs(3_600);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Token requests per interval, below which a move is not worth a term.
const REQUESTS_MIN: u64 = 3_600;

/// Moves the sequencer to where its clients are.
#[derive(Default)]
pub(crate) struct SequencerPlacement {
    last: Option<(Moment, Term, TokenRequests)>,
}

impl SequencerPlacement {
    /// Moves the sequencer to a standby that is nearer to most clients, if there is one.
    pub(crate) async fn check(&mut self, log: &Log) {
        let now = log.host().clock.now();
        let is_early = |(at, ..): &(Moment, Term, TokenRequests)| now.since(*at) < INTERVAL;
        if self.last.as_ref().is_some_and(is_early) {
            return;
        }

        let Ok(decided) = log.newest_layout().await else {
            return;
        };
        let layout = &decided.layout;
        let sequencer = &layout.sequencer;
        let Ok(description) =
            caretaking::describe(log, sequencer, ServerKind::Sequencer, ANSWER_TIMEOUT).await
        else {
            return;
        };

        let counts = description.token_requests;
        let last = self.last.replace((now, layout.term, counts.clone()));
        let Some((_, _, before)) = last.filter(|(_, term, _)| *term == layout.term) else {
            return;
        };
        let Some((region, to)) = nearer_standby(layout, &before, &counts) else {
            return;
        };

        let request = ChangeRequest::MoveSequencer {
            to: to.name.to_string(),
        };
        let why = format!("most appends come from {region}");
        match log.control().apply(&request, &why).await {
            Ok(_) => {
                tracing::info!(from = %sequencer.name, to = %to.name, region, "moved the sequencer");
            }
            Err(error) => tracing::info!(%error, to = %to.name, "the sequencer was not moved"),
        }
    }
}

/// The region that most requests came from between two counts, and a standby there, if the
/// sequencer is in a region with less than half as many. Pure.
fn nearer_standby<'a>(
    layout: &'a Layout,
    before: &TokenRequests,
    now: &'a TokenRequests,
) -> Option<(&'a str, &'a ServerEntry)> {
    let since = |region: &str| {
        let count = |counts: &TokenRequests| counts.regions.get(region).copied().unwrap_or(0);
        count(now).saturating_sub(count(before))
    };
    let regions = now.regions.keys().map(String::as_str);
    let region = regions.max_by_key(|region| since(region))?;

    let total = now.total.saturating_sub(before.total);
    let region_of = |server: &'a ServerEntry| server.name.place().map(|place| place.region);
    let own = region_of(&layout.sequencer).map_or(0, since);
    if total < REQUESTS_MIN || since(region) <= total / 2 || since(region) <= own * 2 {
        return None;
    }
    let mut standbys = layout
        .standbys
        .iter()
        .filter(|it| layout.ejection_of(&it.name).is_none());
    Some((region, standbys.find(|it| region_of(it) == Some(region))?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use miniature::sample_layout as layout;

    #[test]
    fn the_sequencer_moves_only_to_a_region_with_a_standby_and_most_of_the_load() {
        let layout = layout(&[], &["s@eu", "s", "s@us.b"], &["u"], &[]);
        let counts = |total: u64, eu: u64, us: u64, asia: u64| {
            let all = [("eu", eu), ("us", us), ("asia", asia)];
            let regions = all.map(|(region, count)| (region.to_owned(), count));
            TokenRequests {
                total,
                regions: regions.into(),
            }
        };
        let before = counts(100_000, 70_000, 0, 0);
        for (now, to) in [
            (counts(110_000, 71_000, 8_000, 1_000), Some("s@us.b")),
            // Too few to be worth a term; most without a region; nearly as many where it is.
            (counts(101_000, 70_000, 1_000, 0), None),
            (counts(110_000, 70_000, 4_000, 0), None),
            (counts(110_000, 74_000, 6_000, 0), None),
            // No standby there.
            (counts(110_000, 70_000, 0, 10_000), None),
        ] {
            let found = nearer_standby(&layout, &before, &now);
            assert_eq!(found.map(|(_, to)| to.name.as_str()), to, "{now:?}");
        }
    }
}
