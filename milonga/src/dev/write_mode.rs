//! The values of `--writes`, for all commands that form a cluster.

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use milonga_wire::WriteMode;

/// The write mode of a new cluster without `--writes`.
pub(crate) const DEFAULT_WRITES: WriteMode = WriteMode::Parallel;

/// Parses a write mode, and describes both in `--help`.
pub(crate) fn write_mode() -> impl TypedValueParser<Value = WriteMode> {
    PossibleValuesParser::new([
        PossibleValue::new("chain").help("Head to tail, one unit after another, as in CORFU"),
        PossibleValue::new("parallel").help("To all units at once, which saves round trips"),
    ])
    .try_map(|word| word.parse::<WriteMode>())
}
