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
//! `codec.rs` defines the records, `replay/` fetches and applies them, and [`Objects`] shares that
//! work within a process. `transaction/` changes several objects at once, `types/` has the types
//! that come with this crate, and `retention/` decides which records they still need.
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
//! - AUTH-42 A record has effect only on, and reveals only, streams that its writer could write.
//!   The servers vouch for its links and its session. Streams and positions in its bytes are
//!   checked against those, since a replica may have more rights than the writer.
//!
//! Source: Balakrishnan et al., *Tango* (SOSP '13), "Tango Objects".

mod cache;
mod codec;
mod error;
mod follow;
mod full_disk;
#[cfg(test)]
mod full_disk_tests;
#[cfg(test)]
mod hostile_tests;
mod idempotency;
mod image;
pub mod inspect;
pub mod limits;
mod metrics;
mod objects;
mod reappend;
mod replay;
pub mod retention;
mod roll_back;
mod shares;
mod snapshot;
mod state_machine;
#[cfg(test)]
mod testing;
mod transaction;
mod types;
mod untyped_view;
mod view;
mod wide;

pub use cache::{CheckpointHold, ObjectCache};
pub use codec::{
    AbortReason, FORMAT_VERSION, IdempotencyKey, ObjectId, OperationError, TransactionOutcome,
    UPDATE_BYTES_MAX, kind_of_record,
};
pub use error::{AtError, DecideError, OpenError, PlayError, SnapshotError, UpdateError};
pub use follow::ChangeSignal;
pub use full_disk::TABLE_ENTRY_BYTES;
pub use idempotency::{KEY_LIFETIME, ONCE_BYTES_MAX};
pub use image::{ImageError, ImageReader, ImageWriter};
pub use objects::Objects;
pub use reappend::is_bound_to_position;
pub use replay::any_object::{UpdateOutcome, UpdateVolume};
pub use replay::followers::FollowGuard;
pub use retention::RetentionPolicy;
pub use roll_back::RollBackError;
pub use snapshot::Snapshot;
pub use snapshot::streams_of_object;
pub use state_machine::{EncodedUpdate, Object, SnapshotProgress, SnapshotSteps};
pub use transaction::commit::{CommitResult, ConflictReport, TransactError, TransactionBuilder};
pub use transaction::part::{ObjectPart, PartVersion};
pub use transaction::read_write_set::{Isolation, Transaction, WRITTEN_OBJECTS_MAX, Writes};
pub use types::counter::Counter;
pub use types::cursors::Cursors;
pub use types::keys::Keys;
pub use types::lock::Lock;
pub use types::map::Map;
pub use types::queue::Queue;
pub use types::register::Register;
pub use types::set::Set;
pub use types::{counter, cursors, directory, lock, map, queue, register, set, users};
pub use view::{OutcomeWaiter, View};
