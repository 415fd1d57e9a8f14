//! A mirror or a backup: a prefix of the log, with trim points of its own (GC-12, GC-13).
//!
//! No cursor holds the source's trims back here, so they may overtake the copier at any time. That
//! is the case of every new copy of an old log. The copier may crash between any two steps, and the
//! copy may be promoted or restored whenever it calls itself consistent.

use super::ReplayModel;
use super::state::{CopierMemory, LogView, MirrorState, MirrorStep, ObjectLog};
use crate::guard::Guard;
use crate::witness::Event;

impl ReplayModel {
    pub(super) fn step_mirror(&self, state: &mut ObjectLog, step: MirrorStep) -> Option<()> {
        let mut mirror = state.mirror;
        let copier = &mut mirror.copier;
        match step {
            MirrorStep::Read if mirror.end < state.end() => {
                if self.is_dead(state, mirror.end, state.trim_points) {
                    *copier = CopierMemory {
                        has_met_tombstone: true,
                        ..CopierMemory::default()
                    };
                } else {
                    mirror.end += 1;
                }
            }
            MirrorStep::FetchTrimPoints if copier.trim_points.is_none() => {
                copier.trim_points = Some(state.trim_points);
            }
            MirrorStep::FetchEnd
                if copier.trim_points.is_some() || !self.guards.hold(Guard::EndFetchedLast) =>
            {
                copier.source_end.get_or_insert(state.end());
            }
            MirrorStep::MarkInconsistent if copier.has_met_tombstone => {
                mirror.consistent_from = mirror.consistent_from.max(copier.source_end?);
            }
            MirrorStep::SendTrimPoints => {
                let guard = if copier.has_met_tombstone {
                    Guard::OvertakenCopyIsMarked
                } else {
                    Guard::CopyTrimsAfterSnapshots
                };
                if mirror.end.max(mirror.consistent_from) < copier.source_end?
                    && self.guards.hold(guard)
                {
                    return None;
                }
                mirror.trim_points = copier.trim_points?;
                copier.has_sent_trim_points = true;
            }
            MirrorStep::StoreTombstone
                if copier.has_met_tombstone
                    && (copier.has_sent_trim_points
                        || !self.guards.hold(Guard::TrimPointsSentFirst)) =>
            {
                mirror.tombstones = mirror.tombstones.with(mirror.end);
                mirror.end += 1;
                *copier = CopierMemory::default();
            }
            MirrorStep::Restart => *copier = CopierMemory::default(),
            MirrorStep::Read
            | MirrorStep::FetchTrimPoints
            | MirrorStep::FetchEnd
            | MirrorStep::MarkInconsistent
            | MirrorStep::StoreTombstone => return None,
        }
        if !mirror.tombstones.is_empty() && mirror.end >= mirror.consistent_from {
            self.witness.saw(Event::OvertakenCopyCaughtUp);
        }
        state.mirror = mirror;
        Some(())
    }

    /// M23. A trim point above the end would kill the first records after a promotion.
    pub(super) fn mirror_is_usable(&self, state: &ObjectLog) -> bool {
        let MirrorState {
            end,
            tombstones,
            trim_points,
            consistent_from,
            ..
        } = state.mirror;
        let records = &state.records[..usize::from(end)];
        end < consistent_from
            || LogView {
                records,
                trim_points,
            }
            .loads_all()
                && trim_points.iter().all(|point| *point <= end)
                && tombstones
                    .iter()
                    .all(|at| self.is_dead(state, at, trim_points))
    }
}
