//! Errors of layout changes.

use milonga_wire::{InvalidLayout, Position, Refusal};

use crate::cluster::calls::ServerFailure;
use crate::cluster::layouts::LayoutsError;
use crate::cluster::retry::Interruption;
use crate::control::change::plan::PlanError;

/// Attempts of a proposer that others keep outranking.
pub(crate) const TRIES: u32 = 8;

/// The error of a layout change. Any control client may try again. A layout that one layout server
/// accepted is finished by the next proposer (H21), so the change may still take effect later.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeError {
    /// The layout servers could not be read, or too few promised or accepted.
    #[error(transparent)]
    Layouts(#[from] LayoutsError),
    /// No next layout could be planned.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// A server that the change needs did not answer, or refused.
    #[error(transparent)]
    Server(#[from] ServerFailure),
    /// The answers of the layout servers do not prove a decision.
    #[error(transparent)]
    Unproved(#[from] InvalidLayout),
    /// A chain refused or did not answer while a range was copied.
    #[error("a range could not be copied: {0}; try again")]
    Copy(String),
    /// A copy to this unit makes no progress at this position.
    #[error("{0} lacks position {1} after it was copied; check its log")]
    Stuck(String, Position),
    /// No sequencer of the layout answered.
    #[error("no sequencer answered: {}; start one with its listed name and address, and check that its `layout` names the current layout servers; or add a new one with `milonga cluster add standby ADDRESS`", .0.join(", "))]
    NoSequencer(Vec<String>),
    /// This client cannot reach a server, and the layout servers do not confirm that it failed: it
    /// stays in the layout (H29). If most of them reach it and nothing else is wrong, no term is
    /// needed; one that is needed is made through them. If they cannot tell, no term is made.
    #[error(
        "this client cannot reach {0}, but the layout servers do not confirm that it is down; nothing was changed; check the network between them"
    )]
    Unconfirmed(String),
    /// These layout servers are silent, and may know layouts that the others have forgotten. A
    /// second layout for such a term could issue acknowledged positions again.
    #[error(
        "the layout servers that answer cannot prove that they know the newest layout; start {}; \
         `milonga cluster heal --trust-restarted` goes on without, but loses records if a machine came back with older data",
        .0.join(", ")
    )]
    LayoutsForgotten(Vec<String>),
    /// Other proposers came first in every attempt.
    #[error("other proposers came first {TRIES} times; try again")]
    Outranked,
    /// The layout is decided, but too few of its layout servers hold it and its history: it is not
    /// in effect there yet.
    #[error("{got} layout servers hold the history of layouts, {needed} are needed: {}", why.join("; "))]
    NotHeld {
        /// Layout servers that hold it.
        got: usize,
        /// Layout servers that must hold it.
        needed: usize,
        /// Answers of the others.
        why: Vec<String>,
    },
    /// Too few layout servers promised or accepted.
    #[error("{got} layout servers agreed, {needed} are needed: {}", why.join("; "))]
    NoMajority {
        /// Layout servers that agreed.
        got: usize,
        /// Layout servers that must agree.
        needed: usize,
        /// Answers of the others.
        why: Vec<String>,
    },
}

impl From<Interruption> for ChangeError {
    fn from(error: Interruption) -> Self {
        Self::Copy(error.to_string())
    }
}

/// True if another client has sealed or decided a later term.
pub(crate) fn is_over(failure: &ServerFailure) -> bool {
    matches!(
        failure.refusal(),
        Some(Refusal::StaleTerm { .. } | Refusal::Decided { .. })
    )
}
