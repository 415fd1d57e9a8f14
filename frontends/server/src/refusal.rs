//! Sorts the refusals of servers by what a caller does next. Pure.
//!
//! HTTP statuses and the exit codes of commands both follow this table.

use milonga_wire::Refusal;

/// The meaning of a refusal for a program that does not know the log's protocol.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RefusalClass {
    /// The same request may succeed later.
    Temporary,
    /// The cluster is not in the state that the request requires.
    Conflict,
    /// A retry brings the same result.
    Permanent,
}

impl RefusalClass {
    /// Returns the class of `refusal`.
    pub fn of(refusal: &Refusal) -> Self {
        match refusal {
            Refusal::Busy { .. }
            | Refusal::Draining
            | Refusal::GrantsUnknown
            | Refusal::Unconfirmed { .. }
            | Refusal::StaleTerm { .. }
            | Refusal::FutureTerm { .. }
            | Refusal::NotAnnounced { .. }
            | Refusal::NotBootstrapped { .. }
            | Refusal::WrongIncarnation { .. }
            | Refusal::Outranked { .. }
            | Refusal::Decided { .. }
            | Refusal::OverQuota { .. }
            | Refusal::UnusedPositions { .. }
            | Refusal::TooFewReplicas { .. }
            | Refusal::Fenced { .. }
            | Refusal::Behind { .. } => Self::Temporary,
            Refusal::AlreadyInitialised
            | Refusal::InUse { .. }
            | Refusal::Damaged
            | Refusal::Declined { .. }
            | Refusal::Mirror => Self::Conflict,
            Refusal::WrongCluster { .. }
            | Refusal::WrongServer { .. }
            | Refusal::WrongRole { .. }
            | Refusal::Unknown { .. }
            | Refusal::OutOfWindow { .. }
            | Refusal::BeyondEnd { .. }
            | Refusal::Trimmed { .. }
            | Refusal::AboveWatermark { .. }
            | Refusal::DiskFull
            | Refusal::DiskFailed { .. }
            | Refusal::TooLarge { .. }
            | Refusal::Malformed { .. }
            | Refusal::InvalidVoucher
            | Refusal::WrongKind { .. }
            | Refusal::NotListed
            | Refusal::TooManyStreams { .. }
            | Refusal::OtherStream { .. }
            | Refusal::NotGranted { .. }
            | Refusal::OverLimit { .. }
            | Refusal::TermJump { .. } => Self::Permanent,
        }
    }
}
