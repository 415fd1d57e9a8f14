//! Outcomes of appends, record by record.

use bytes::Bytes;
use milonga_wire::{Position, Stamp, StreamLink, Term};

use crate::append::saved::{RecordRange, SavedAppend};
use crate::cluster::retry::Unavailable;

/// The result of a successful append.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Appended {
    /// The position of each record, in order.
    pub positions: Vec<Position>,
    /// The stamp of the first record; the others count up from it.
    pub stamp: Stamp,
    /// The streams before the first record, if the sequencer named them for it.
    pub before: Option<StreamsBefore>,
    /// The time of the records in the log, in milliseconds since 1970. `None` after a retry that
    /// has given them different times, or has found them in an earlier term.
    pub time_ms: Option<u64>,
}

/// A batch that several appends shared, with all of their records.
#[derive(Debug)]
pub struct SharedBatch {
    /// The result of the batch, as that of one append.
    pub appended: Appended,
    /// The records, in the order of their positions in `appended`.
    pub records: Vec<Bytes>,
}

/// The result of an append, and the whole batch if it was the first of several in one.
pub(crate) type SharedOutcome = Result<(Appended, Option<Box<SharedBatch>>), AppendError>;

/// The last positions of some streams below a record, as its token named them.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct StreamsBefore {
    /// Term of the token.
    pub term: Term,
    /// The streams of the record, in the order of the append.
    pub streams: Vec<StreamLink>,
}

/// The error of an append: some records are not in the log, or may not be.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AppendError {
    /// Definite: none of the records is in the log, and none will be. Append again, or fix the
    /// cause.
    #[error("not appended: {why}")]
    NotAppended {
        /// The cause.
        why: Unavailable,
    },
    /// Definite for each record: those with a position are in the log; the others are not, and
    /// never will be.
    #[error("partly appended: {why}")]
    Partly {
        /// The position of each record that is in the log, in order.
        positions: Vec<Option<Position>>,
        /// The cause.
        why: Unavailable,
    },
    /// The deadline passed. [`Log::resume`](crate::Log::resume) finds the outcome of the records in
    /// `saved`; for all others `positions` is definite.
    #[error("the outcome is not known yet ({why}); resume with {saved}")]
    Unknown {
        /// The saved append, which any process can resume.
        saved: Box<SavedAppend>,
        /// The position of each record that is known to be in the log.
        positions: Vec<Option<Position>>,
        /// The last error.
        why: Unavailable,
    },
}

impl AppendError {
    /// The position of each record that is known to be in the log; empty if none is. Records with a
    /// position may follow ones without, so their number does not tell where to continue.
    pub fn positions(&self) -> &[Option<Position>] {
        match self {
            Self::NotAppended { .. } => &[],
            Self::Partly { positions, .. } | Self::Unknown { positions, .. } => positions,
        }
    }
}

/// The order that the records of a batch keep.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RecordOrder {
    /// No record gets a higher position than a later one.
    Kept,
    /// Each record is independent.
    None,
}

/// The outcome of a batch, record by record.
#[derive(Debug)]
pub(crate) struct BatchOutcome {
    /// Stamp of the first record.
    pub(crate) stamp: Stamp,
    pub(crate) positions: Vec<Option<Position>>,
    /// The streams before the first record, if all records share one token.
    pub(crate) before: Option<StreamsBefore>,
    /// The time of that token.
    pub(crate) time_ms: Option<u64>,
    /// Records that may be in the log. All others without a position are proved not to be.
    pub(crate) unknown: Vec<RecordRange>,
    /// The cause, if a position is missing.
    pub(crate) why: Option<Unavailable>,
}

impl BatchOutcome {
    /// The outcome of the records `from..to`, as that of an append of their own.
    pub(crate) fn part(&self, from: usize, to: usize) -> Result<Appended, AppendError> {
        let positions = &self.positions[from..to];
        if let Some(positions) = positions.iter().copied().collect() {
            let stamp = self.stamp.plus(from as u32);
            return Ok(Appended {
                positions,
                stamp,
                before: self.before.as_ref().filter(|_| from == 0).cloned(),
                time_ms: self.time_ms,
            });
        }

        let why = self.why.clone().unwrap_or_else(|| {
            Unavailable::Protocol("a position is missing for an unknown reason".to_owned())
        });
        let placed: Vec<RecordRange> = self
            .unknown
            .iter()
            .filter_map(|placed| placed.within(from as u32, to as u32))
            .map(|placed| RecordRange {
                record: placed.record - from as u32,
                ..placed
            })
            .collect();

        if !placed.is_empty() {
            return Err(AppendError::Unknown {
                saved: Box::new(SavedAppend {
                    session: self.stamp.session,
                    request: self.stamp.request,
                    first: self.stamp.record + from as u32,
                    placed,
                    before: 0,
                }),
                positions: positions.to_vec(),
                why,
            });
        }
        Err(if positions.iter().all(Option::is_none) {
            AppendError::NotAppended { why }
        } else {
            let positions = positions.to_vec();
            AppendError::Partly { positions, why }
        })
    }
}
