//! The copier, which recovers a restarted unit and heals a chain by the same steps (GC-6).
//!
//! ```text
//! copier ── read ──────────────▶ source    a record, junk or a tombstone
//! copier ── fetch trim points ─▶ source    afterwards, so that they explain the tombstone
//! copier ── send trim points ──▶ target    durable
//! copier ── store ─────────────▶ target
//! ```

use super::CollectionModel;
use super::state::{CollectingCluster, CopyStep, PendingCopy, SlotContent};
use crate::guard::Guard;
use crate::witness::Event;

impl CollectionModel {
    pub(super) fn copy_steps(&self, state: &CollectingCluster) -> Vec<CopyStep> {
        let Some(copy) = state.copy else {
            return self.first_steps(state);
        };
        let has_read = copy.content.is_some();
        let may_fetch = has_read || !self.guards.hold(Guard::TrimPointsFetchedLast);
        let may_store = copy.has_sent_trim_points || !self.guards.hold(Guard::TrimPointsSentFirst);
        [
            (CopyStep::Read, !has_read),
            (
                CopyStep::FetchTrimPoints,
                may_fetch && copy.trim_points.is_none(),
            ),
            (CopyStep::SendTrimPoints, copy.trim_points.is_some()),
            (CopyStep::Store, has_read && may_store),
            (CopyStep::Crash, true),
        ]
        .into_iter()
        .filter_map(|(step, is_possible)| is_possible.then_some(step))
        .collect()
    }

    fn first_steps(&self, state: &CollectingCluster) -> Vec<CopyStep> {
        let is_entry = |content: SlotContent| match content {
            SlotContent::Tombstone => self.guards.hold(Guard::TombstonesAreCopied),
            other => other.is_held(),
        };
        let mut steps = vec![];
        for at in self.scope.positions().iter() {
            let chain = self.scope.holders_of(at);
            for target in chain
                .iter()
                .filter(|it| state.slot(*it, at) == SlotContent::Unknown)
            {
                let sources = chain.iter().filter(|it| is_entry(state.slot(*it, at)));
                steps.extend(sources.map(|source| CopyStep::Begin { at, source, target }));
                if !self.contents(state, at).any(is_entry) {
                    steps.push(CopyStep::Fill(at));
                }
            }
        }
        steps
    }

    pub(super) fn copy(&self, state: &mut CollectingCluster, step: CopyStep) {
        state.copy = match (step, state.copy) {
            (CopyStep::Begin { at, source, target }, _) => Some(PendingCopy {
                at,
                source,
                target,
                content: None,
                trim_points: None,
                has_sent_trim_points: false,
            }),
            (CopyStep::Fill(at), _) => {
                for unit in self.scope.holders_of(at).iter() {
                    if !state.slot(unit, at).is_held() {
                        *state.slot_mut(unit, at) = SlotContent::Junk;
                    }
                }
                None
            }
            (CopyStep::Read, Some(copy)) => Some(PendingCopy {
                content: Some(state.slot(copy.source, copy.at)),
                ..copy
            }),
            (CopyStep::FetchTrimPoints, Some(copy)) => Some(PendingCopy {
                trim_points: Some(state.unit(copy.source).trim_points),
                ..copy
            }),
            (CopyStep::SendTrimPoints, Some(copy)) => {
                let trim_points = copy.trim_points.expect("they were fetched");
                self.raise_trim_points(state, copy.target, trim_points);
                Some(PendingCopy {
                    has_sent_trim_points: true,
                    ..copy
                })
            }
            (CopyStep::Store, Some(copy)) => {
                let content = copy.content.expect("it was read");
                if content == SlotContent::Tombstone {
                    self.witness.saw(Event::TombstoneCopied);
                }
                *state.slot_mut(copy.target, copy.at) = content;
                None
            }
            (CopyStep::Crash, _) | (_, None) => None,
        };
    }
}
