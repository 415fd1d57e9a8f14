//! Benchmarks of a cluster, each relative to a baseline of the same machine.
//!
//! ```text
//! append, read, token ─▶ meter ◀─ baseline: the same loop over the same transport, with bare servers
//!        A                                        B                 measured in turn, B A B A …
//! ```
//! Absolute numbers say little on another machine, or on a shared one an hour later. Each result
//! therefore has its ratio to a baseline measured in alternating rounds; the ratio is that of the
//! medians.
//!
//! A benchmark spreads its load over the clients in `logs`, which must not be empty. For a baseline
//! it starts the running program again with the arguments `bench bare-server …`, for which that
//! program must call [`serve_bare`], as `milonga` does.
//!
//! - BENCH-1 Loops are closed: each of `concurrency` tasks starts its next operation when the last
//!   one ends.
//! - BENCH-2 Operations outside the window do not count; failed operations count as errors only.
//! - BENCH-3 Cluster and baseline use the same window, concurrency, sizes, transport options and
//!   client runtime.
//! - BENCH-4 With a rate, the loop is open: operations fall due at fixed intervals and latency
//!   counts from then, so that a stalled cluster is late for all of them. `concurrency` still
//!   limits the operations in flight.
//! - BENCH-5 A benchmark writes only to its [`ScratchSpace`], which can be deleted without a record
//!   of others.

mod append;
mod args;
mod baseline;
mod error;
mod follow;
mod meter;
mod objects;
mod read;
mod records;
mod report;
mod rounds;
mod scratch;
mod servers;
mod token;

pub use append::append;
pub use args::{
    AppendArgs, BaselineArgs, FollowArgs, KvArgs, LoadArguments, PlaybackArgs, ReadArgs, TokenArgs,
    TxnArgs,
};
pub use baseline::{BareServerArgs, baseline, serve_bare};
pub use error::BenchError;
pub use follow::follow;
pub use objects::{kv, playback, txn};
pub use read::read;
pub use report::BenchReport;
pub use scratch::ScratchSpace;
pub use token::token;
