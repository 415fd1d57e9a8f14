//! Replicated objects on a Milonga log: maps, locks, queues, counters, and your own.
//!
//! ```no_run
//! use milonga_client::ClusterConfig;
//! use milonga_objects::{Map, Objects};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let log = ClusterConfig::load("milonga-dev/milonga.toml".as_ref())?.connect()?;
//!     let objects = Objects::new(&log);
//!     let stock = Map::open(&objects, "stock").await?;
//!     stock.put("tango-shoes", "7").await?;
//!     println!("{:?}", stock.get(b"tango-shoes").await?);
//!     Ok(())
//! }
//! ```
//! [`Objects::transact`] changes several objects together, or none. The folder `objects/examples`
//! has complete programs: `types.rs` uses a [`Counter`], a [`Register`], a [`Set`] and a [`Queue`],
//! and another defines an [`Object`] of its own.
//!
//! # How it works
//! An object is a deterministic state machine, fed by a stream of the log.
//!
//! An object's updates are records of one stream. A process that uses the object holds a [`View`]:
//! the state after some position. It replays the stream to move on. State is never sent between
//! processes; all replay the same log.
//!
//! ```text
//! update ─▶ append to the stream ─▶ … log … ─▶ replay up to the confirmed end ─▶ read the state
//! ```
//! `codec.rs` defines the records, `replay_state.rs` applies them to the loaded objects,
//! `playback.rs` and `player.rs` fetch them from the log, and [`Objects`] shares all that within a
//! process. `builtin.rs` lists the types that come with this crate.
//!
//! - O1 [`Object::apply`] is a pure function of the state, the position and the update.
//! - O2 So all replicas that have replayed a stream up to a position have the same state there.
//! - O3 Updates are applied in the order of their positions, each once, without a gap. At a missing
//!   or unreadable record, replay stops with a typed error and keeps its position. Records without
//!   a format version are no updates.
//! - O4 A linearizable read uses a state replayed up to an end whose confirmation began after the
//!   read.
//! - O5 Replay stops at the sequencer's counter. Positions between it and an end reported in an
//!   earlier term count as not issued; after a term change, replay continues behind the last
//!   applied update.
//! - O6 The log alone decides: a conditional update succeeds or fails when it is replayed, with the
//!   same result on all replicas.
//!
//! Source: Balakrishnan et al., *Tango* (SOSP '13), "Tango Objects".

mod any_object;
mod builtin;
#[cfg(test)]
mod builtin_tests;
mod codec;
pub mod counter;
pub mod cursors;
pub mod directory;
mod error;
#[cfg(test)]
mod faulty_type_tests;
mod idempotency;
mod image;
mod keys;
mod lease_renewal;
pub mod lock;
mod losses;
pub mod map;
mod metrics;
mod objects;
mod observed_leases;
mod outcome;
mod part;
#[cfg(test)]
mod paused_tests;
mod pending_outcomes;
mod playback;
mod player;
pub mod queue;
mod reappend;
pub mod register;
mod replay_state;
#[cfg(test)]
mod replicas_tests;
pub mod retention;
mod roll_back;
#[cfg(test)]
mod second_index_tests;
pub mod set;
mod snapshot;
mod state_machine;
#[cfg(test)]
mod testing;
mod transact;
mod transaction;
#[cfg(test)]
mod undecided_tests;
mod untyped_view;
mod view;
mod view_table;

pub use any_object::{UpdateOutcome, UpdateVolume};
pub use codec::{
    AbortReason, FORMAT_VERSION, IdempotencyKey, ObjectId, OperationError, TransactionOutcome,
    kind_of_record,
};
pub use counter::Counter;
pub use cursors::Cursors;
pub use error::{AtError, DecideError, OpenError, PlayError, SnapshotError, UpdateError};
pub use idempotency::{KEY_LIFETIME, ONCE_BYTES_MAX};
pub use image::{ImageError, ImageReader, ImageWriter};
pub use keys::Keys;
pub use lock::Lock;
pub use map::Map;
pub use objects::Objects;
pub use part::{ObjectPart, PartVersion};
pub use queue::Queue;
pub use reappend::is_bound_to_position;
pub use register::Register;
pub use retention::RetentionPolicy;
pub use roll_back::RollBackError;
pub use set::Set;
pub use snapshot::Snapshot;
pub use state_machine::Object;
pub use transact::{CommitResult, ConflictReport, TransactError, TransactionBuilder};
pub use transaction::{Isolation, Transaction, Writes};
pub use view::View;
