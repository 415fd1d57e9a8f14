//! Watermarks of chains. Below its watermark every unit of a chain holds what the tail held, so any
//! of them may be read.
//!
//! A watermark comes only from the chain's tail, in this client's term (H42), and stays valid for
//! the same incarnations.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::sync::Mutex;
use milonga_host::{Clock, Moment};
use milonga_wire::{Chain, Identity, Incarnation, Layout, Position};

use crate::chain::key::ChainKey;

/// Age after which a watermark is refreshed.
const REFRESH: Duration = Duration::from_millis(20);

/// The watermark of one chain.
struct ChainWatermark {
    units: Vec<(Identity, Incarnation)>,
    position: Position,
    learnt: Moment,
    /// Time since which the tail has reported the same position.
    since: Moment,
    /// Set while a task resolves the hole that holds it back.
    is_resolving: bool,
}

/// The watermarks that this client knows.
#[derive(Default)]
pub(crate) struct Watermarks(Mutex<BTreeMap<ChainKey, ChainWatermark>>);

impl Watermarks {
    /// The watermark of `chain` if it comes from the same incarnations, else the first position.
    pub(crate) fn position_of(&self, layout: &Layout, chain: &Chain, key: ChainKey) -> Position {
        let chains = self.0.lock();
        match chains.get(&key) {
            Some(known) if known.units == units(layout, chain) => known.position,
            Some(_) | None => Position::FIRST,
        }
    }

    /// Checks whether the tail of `chain` should be asked again.
    pub(crate) fn is_old(&self, key: ChainKey, clock: &Clock) -> bool {
        let chains = self.0.lock();
        chains
            .get(&key)
            .is_none_or(|known| clock.now().since(known.learnt) > REFRESH)
    }

    /// Records the answer of the tail. Returns true if it has been the same for `long`, and no task
    /// resolves the hole that holds the watermark back. The caller then resolves it, and calls
    /// [`Watermarks::end_resolving`]. One task at a time: many may meet a hole that cannot be
    /// resolved yet.
    pub(crate) fn record(
        &self,
        layout: &Layout,
        chain: &Chain,
        key: ChainKey,
        position: Position,
        clock: &Clock,
        long: Duration,
    ) -> bool {
        let learnt = clock.now();
        let mut chains = self.0.lock();
        let same = chains.get(&key).filter(|known| known.position == position);
        let since = same.map_or(learnt, |known| known.since);
        let is_stuck = learnt.since(since) >= long;
        let was_resolving = chains.get(&key).is_some_and(|known| known.is_resolving);

        let known = ChainWatermark {
            units: units(layout, chain),
            position,
            learnt,
            since: if is_stuck { learnt } else { since },
            is_resolving: is_stuck || was_resolving,
        };
        chains.insert(key, known);
        is_stuck && !was_resolving
    }

    /// Notes that the task for the hole at the watermark of `key` has ended.
    pub(crate) fn end_resolving(&self, key: ChainKey) {
        let mut chains = self.0.lock();
        if let Some(known) = chains.get_mut(&key) {
            known.is_resolving = false;
        }
    }
}

fn units(layout: &Layout, chain: &Chain) -> Vec<(Identity, Incarnation)> {
    layout
        .units_of(chain)
        .map(|unit| (unit.identity, unit.incarnation))
        .collect()
}

#[cfg(test)]
mod tests {
    use milonga_wire::Role;

    use super::*;
    use crate::testing::Cluster;

    /// H42: another incarnation may lack entries below the watermark. A mere change of term changes
    /// nothing.
    #[tokio::test(start_paused = true)]
    async fn a_watermark_is_valid_for_the_incarnations_it_was_learnt_from() {
        let cluster = Cluster::new(1, 2, 1);
        let log = cluster.client(Role::Reader);
        let marks = Watermarks::default();
        let key = (Position::FIRST, 0, 1, 1);
        let of = |layout: &Layout| marks.position_of(layout, &layout.segments[0].chains[0], key);
        let layout = cluster.layout();
        let chain = &layout.segments[0].chains[0];
        let clock = &log.host().clock;
        assert_eq!(of(&layout), Position::FIRST);
        marks.record(&layout, chain, key, Position(7), clock, Duration::MAX);
        assert_eq!(of(&layout), Position(7));

        assert_eq!(of(&cluster.next_term().await), Position(7));
        cluster.restart_unit("u-00");
        assert_eq!(of(&cluster.next_term().await), Position::FIRST);
    }

    #[tokio::test(start_paused = true)]
    async fn a_hole_at_the_watermark_is_resolved_by_one_task_at_a_time() {
        let cluster = Cluster::new(1, 2, 1);
        let log = cluster.client(Role::Reader);
        let marks = Watermarks::default();
        let clock = &log.host().clock;
        let key = (Position::FIRST, 0, 1, 1);
        let layout = cluster.layout();
        let chain = &layout.segments[0].chains[0];
        let note = |position| marks.record(&layout, chain, key, position, clock, REFRESH);
        assert!(!note(Position(7)));
        clock.sleep(REFRESH).await;
        assert!(note(Position(7)));
        clock.sleep(REFRESH).await;
        assert!(!note(Position(7)), "a task resolves it");
        marks.end_resolving(key);
        assert!(!note(Position(8)), "it moved");
        clock.sleep(REFRESH).await;
        assert!(note(Position(8)));
    }
}
