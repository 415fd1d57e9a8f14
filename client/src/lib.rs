//! The client of Milonga, a replicated shared log.
//!
//! ```no_run
//! use milonga_client::ClusterConfig;
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let log = ClusterConfig::load("milonga-dev/milonga.toml".as_ref())?.connect()?;
//!     let position = log.append("hello").await?;
//!     let entry = log.read(position).await?;
//!     println!("{position}: {:?}", entry.payload());
//!     Ok(())
//! }
//! ```
//! `milonga dev` starts a cluster on this machine and writes that file. [`Log::append_to`] appends
//! to streams, which can be read on their own.
//!
//! # Guarantees
//! - C1 An acknowledged record is synced to disk by every replica of its chain, and by at least
//!   `min-replicas` units.
//! - C2 Replicas do not contradict each other: at a position they hold the same, or nothing.
//! - C3 An append puts its record into the log at most once, however often the client or
//!   [`Log::resume`] retries it. A retry takes new positions only after the old ones are proved not
//!   to hold the record.
//! - C4 A read returns only what the whole chain holds. "Unwritten" from a single unit is never an
//!   answer.
//! - C5 Holes are filled only below the end of the log, as confirmed in the client's own term.
//! - C6 A client never returns to an older layout.
//! - C7 Before the layout of a term is proposed, all units that will take new records are sealed in
//!   that term: they refuse writes of earlier ones.
//!
//! If the deadline passes before the outcome of an append is known, the error holds a
//! [`SavedAppend`]. [`Log::resume`] finds out the outcome later, from any process.
//!
//! # Where to go on
//! - [`Log`]: append, read, follow and trim. [`Log::producer`] appends in order, and
//!   [`Log::read_stream`] reads the records of one stream. [`Log::subscribe`] tells which of many
//!   streams have new records.
//! - The crate `milonga-objects` has maps, locks, queues and other replicated objects, with
//!   transactions across them.
//! - [`Options`]: timeouts and limits.
//! - [`control`] changes the layout of a cluster, and [`verify`] compares its replicas.
//! - The folder `client/examples` has complete programs.
//!
//! Sources: Balakrishnan et al., *CORFU* (NSDI '12); *Tango* (SOSP '13).

mod append;
mod chain;
mod cluster;
mod connect;
pub mod control;
mod log;
mod read;
#[cfg(test)]
mod testing;
mod trim;
mod usage;
pub mod verify;

pub use append::outcome::{AppendError, Appended, SharedBatch, StreamsBefore};
pub use append::producer::Producer;
pub use append::resumed_input::{ResumeError, ResumedInput};
pub use append::saved::{RecordOutcome, SavedAppend};
pub use cluster::calls::ServerFailure;
pub use cluster::config::{ClusterConfig, ConfigError};
pub use cluster::options::Options;
pub use cluster::retry::Unavailable;
pub use connect::ConnectError;
pub use log::Log;
pub use read::end::End;
pub use read::entry::{Entry, EntryKind};
pub use read::follow::Follower;
pub use read::streams::{MergedEntry, MergedReader, PassedWrite, StreamReader};
pub use read::subscription::Subscription;
pub use read::time::{CLOCKS_APART_MAX, agreed_by_machines, agreed_time};
pub use trim::TrimError;
pub use trim::table::TrimTable;

pub use milonga_wire::{
    Backpointers, ClusterId, Layout, Position, Role, SpaceClass, Span, Stamp, StreamId, StreamTrim,
    StreamUsage, Term, WriteMode,
};
