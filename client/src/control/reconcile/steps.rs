//! The steps of upkeep, and the things that their jobs find out.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_wire::{Identity, ServerEntry, ServerName};

use crate::control::copy::heal::CopyScope;
use crate::control::machines::placement::PlacementStep;
use crate::control::machines::survey::ServingMachine;
use crate::control::timings::TIMINGS;

/// Work that runs in the background, beside the rounds.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Step {
    /// Send the newest layouts to the layout servers that lack them.
    UpdateVoters,
    /// Replace the damaged records of these units.
    Repair(Vec<ServerName>),
    /// List spares with new, empty directories as the new units that they are.
    Relist(Vec<ServerEntry>),
    /// Take these removed units back, in one term.
    Return(Vec<DueUnit>),
    /// Take spares, make missing copies, and drop the segments that are trimmed.
    Heal(CopyScope),
    /// Ask all machines which servers they run.
    SurveyMachines,
    /// Open the servers for one change of the placement, and make its term.
    Place(Box<PlacementStep>),
    /// Free the space of these units, which have left permanently.
    Empty(Vec<ServerEntry>),
}

/// A removed unit whose time has come.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct DueUnit {
    pub(super) listed: ServerEntry,
    /// True if it may be emptied, in case it cannot keep its records.
    pub(super) may_empty: bool,
}

/// The kind of a [`Step`]. Each has one job at a time, so a return never waits for a copy.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Task {
    UpdateVoters,
    Repair,
    Relist,
    Return,
    Heal,
    /// This and the further ones belong to the placement.
    SurveyMachines,
    Place,
    Empty,
}

impl Step {
    pub(super) fn task(&self) -> Task {
        match self {
            Self::UpdateVoters => Task::UpdateVoters,
            Self::Repair(_) => Task::Repair,
            Self::Relist(_) => Task::Relist,
            Self::Return(_) => Task::Return,
            Self::Heal(_) => Task::Heal,
            Self::SurveyMachines => Task::SurveyMachines,
            Self::Place(_) => Task::Place,
            Self::Empty(_) => Task::Empty,
        }
    }
}

impl Task {
    /// The longest pause between two attempts at the same step.
    pub(super) fn longest_pause(self) -> Duration {
        match self {
            Self::SurveyMachines => Duration::ZERO,
            Self::Place => TIMINGS.turn,
            Self::Empty => TIMINGS.comparison,
            Self::UpdateVoters | Self::Repair | Self::Relist | Self::Return | Self::Heal => {
                TIMINGS.retry_max
            }
        }
    }
}

/// Something that a job has found out, and that no description shows.
pub(super) enum Finding {
    /// This unit has so many damaged positions that no other unit could replace.
    Lost(ServerName, u64),
    /// This removed unit cannot return with its records.
    Unfit(Identity),
    /// It has records that the log lacks. Only an operator lets it return.
    SoleCopies(Identity),
    /// It has failed after the seals, so that its term was made in vain.
    WastedTerm(Identity),
    /// These machines serve.
    Machines(BTreeMap<ServerName, ServingMachine>),
    /// This machine has failed to open a unit.
    TakesNoUnit(ServerName),
}
