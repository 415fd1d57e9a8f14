//! The listed units from which a removed one returns: all of them, or those that are left while
//! appends have stopped.

use milonga_host::join_all;
use milonga_wire::{Layout, Position, ServerDescription};

use crate::control::copy::sole_copies::describe_sound;
use crate::control::health::unit_history::ReadableUnit;
use crate::log::Log;

/// The units of a layout that answer, and know of no damage.
pub(crate) struct Sources {
    /// The newest decided layout.
    pub(crate) layout: Layout,
    /// That layout with only these units, in their present incarnations and term. A chain may be
    /// empty. It serves for reading alone: a write would leave the other units out.
    pub(crate) answering: Layout,
    pub(crate) units: Vec<ReadableUnit>,
}

impl Sources {
    /// The units of `layout` that have one of the `descriptions`. They must all be in one term.
    pub(crate) fn new<'a>(
        layout: &Layout,
        descriptions: impl Iterator<Item = &'a ServerDescription>,
    ) -> Self {
        let described = |now: &ServerDescription| {
            let listed = layout.unit(now.identity)?;
            Some(ReadableUnit::described(listed, now))
        };
        let units: Vec<ReadableUnit> = descriptions.filter_map(described).collect();

        let mut answering = layout.clone();
        answering.term = units.first().map_or(layout.term, |unit| unit.term);
        answering.units = units.iter().map(|unit| unit.entry.clone()).collect();
        for segment in &mut answering.segments {
            for chain in &mut segment.chains {
                let answers = |id: &_| units.iter().any(|unit| unit.entry.identity == *id);
                chain.units.retain(answers);
            }
        }
        Self {
            layout: layout.clone(),
            answering,
            units,
        }
    }

    /// All units of `layout`, if each serves its term as listed, and knows of no damage.
    pub(crate) async fn all(log: &Log, layout: &Layout) -> Option<Self> {
        let all = join_all(layout.units.iter().map(|unit| describe_sound(log, unit))).await;
        let all: Vec<ServerDescription> = all.into_iter().collect::<Option<_>>()?;
        let is_in_term = all.iter().all(|now| now.term == layout.term);
        is_in_term.then(|| Self::new(layout, all.iter()))
    }

    /// The highest trim point.
    pub(crate) fn trimmed(&self) -> Position {
        let points = self.units.iter().map(|unit| unit.stored.start);
        points.max().unwrap_or_default()
    }

    /// True if the log takes appends, and all of it can be read.
    pub(crate) fn are_all_serving(&self) -> bool {
        let runs_as_listed = |unit: &ReadableUnit| unit.runs_as_listed(&self.layout);
        self.units.len() == self.layout.units.len()
            && self.units.iter().all(runs_as_listed)
            && self.answering.term == self.layout.term
    }

    /// True if positions were given up that are not trimmed yet. A removed unit may hold them.
    pub(crate) fn have_lost_positions(&self) -> bool {
        self.layout.has_losses_from(self.trimmed())
    }
}
