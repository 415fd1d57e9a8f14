//! Verification: all units of a chain hold the same entries, and streams are complete.
//!
//! - K1 A violation is a difference that no crash, lost unit or write in flight explains. Holes,
//!   partial writes, unfinished trims, damage and silent units are reported apart from it.
//! - K2 Verification changes nothing: it resolves, repairs and reconfigures nothing.
//!
//! `compare.rs` and `streams.rs` compare (pure); `online.rs` reads a running cluster. A
//! verification of the units' directories uses the same comparison. `background.rs` lets caretakers
//! compare a little at a time.

mod background;
mod compare;
mod online;
mod streams;

pub use background::BackgroundComparison;
pub use compare::{
    ChainAnswer, ComparedRecord, DamagedPositions, InvariantViolation, UnitAnswer,
    VerificationResult, judge,
};
pub use online::{ProgressCallback, VerifyOptions, verify};
pub use streams::{PositionSum, StreamTrails};
