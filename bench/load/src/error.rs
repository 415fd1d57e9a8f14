//! The error of a benchmark.

use milonga_client::{AppendError, Unavailable};
use milonga_objects::{DecideError, OpenError, PlayError, SnapshotError, UpdateError};

/// The reason why a benchmark has no report. Operations that fail while it measures are counted in
/// the report instead.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The cluster did not answer.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The records to measure with were not appended.
    #[error(transparent)]
    Append(#[from] AppendError),
    /// The map to measure with was not opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The map was not read.
    #[error(transparent)]
    Play(#[from] PlayError),
    /// The keys to measure with were not put.
    #[error(transparent)]
    Update(#[from] UpdateError),
    /// The snapshot to start from was not written.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The records of the benchmark may stay.
    #[error(transparent)]
    CleanUp(#[from] DecideError),
    /// A bare server did not start, or its folder cannot be written.
    #[error("the baseline: {0}; try --dir with a writable folder, or --baseline false")]
    Baseline(String),
    /// No operation succeeded within the rounds.
    #[error(
        "no operation succeeded in {seconds} s ({errors} failed); try a longer --seconds, or `milonga cluster status`"
    )]
    NothingSucceeded {
        /// Length of all rounds.
        seconds: f64,
        /// Operations that failed.
        errors: u64,
    },
    /// The replayed map has this number of keys, which differs from those that were put.
    #[error("the replayed map has {0} keys, not as many as were put")]
    WrongPlayback(u64),
}

pub(crate) type Outcome<T = ()> = Result<T, BenchError>;
