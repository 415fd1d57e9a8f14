//! Backups: the log up to a confirmed position, as immutable objects in a folder or a bucket.
//!
//! ```text
//! manifests/N        commit number N: names the layers of the index (`manifest.rs`)
//! index/N-RANDOM     a layer: chunks, streams and trim points (`index.rs`, `trims.rs`)
//! chunks/N-RANDOM    the entries of consecutive positions (`chunk.rs`), by stream (`blocks.rs`)
//! archive/IDENTITY   only in the place of an archive (`checks.rs`)
//! holds/ID           the index of a restored cluster that reads old records here (`holds.rs`)
//! ```
//! Manifests, layers and holds have a second copy, since the log cannot replace them. `writer.rs`
//! runs rounds: `copy.rs` adds the new entries to a draft, `compaction.rs` rewrites older chunks,
//! `draft.rs` commits, and `sweep.rs` compares the store with the index. `stored.rs` serves a
//! restore, and `record_reader.rs` and `verify.rs` only read. `object.rs` compresses, encrypts and
//! checks each object. `chunk_table.rs` keeps the cost of a round apart from the number of chunks.
//!
//! - BACKUP-1 Once a backup has finished, it can be restored at any time: a manifest is created
//!   after all that it names, and an object is deleted only after a manifest without it.
//! - BACKUP-2 A backup is continued only by the log that has its last records, unless that has
//!   trimmed them. A cluster's id does not prove that: wiped or restored servers may keep their
//!   certificates.

mod blocks;
mod checks;
mod chunk;
mod chunk_table;
mod cold;
mod compaction;
mod copy;
mod draft;
mod follow;
mod holds;
mod index;
mod key_id;
mod keys;
mod local_records;
mod manifest;
mod memory;
mod object;
pub mod offline;
mod offload_history;
mod outcome;
mod part;
mod pin;
mod progress;
mod range_cache;
mod read_ahead;
mod record_reader;
mod retry;
mod selection;
mod shared_store;
mod store;
pub(crate) mod stored;
mod sweep;
mod trims;
mod verify;
mod version;
mod writer;

pub(crate) use self::checks::check_place;
pub use self::copy::BackupOptions;
pub use self::follow::follow;
pub use self::holds::{HoldSummary, release_hold};
pub use self::index::{BackupSummary, RestorableRange};
pub use self::key_id::KeyId;
pub use self::keys::{BackupKeys, InvalidKeys};
pub use self::memory::{MemoryStore, StoreFault};
pub use self::object::{CHUNKS, HOLDS, INDEX, MANIFESTS, OBJECT_BYTES_MAX};
pub use self::outcome::{
    BackupError, BackupNotice, MissingRecords, OfflineBackupError, OfflineBackupNotice,
    OpenBackupError, StoreError,
};
pub use self::progress::{BackupProgress, read_progress};
pub(crate) use self::record_reader::{ReadError, ReadStep, RecordReader, Verification, streams_of};
pub use self::retry::{CallProgress, StoreRetries};
pub use self::shared_store::SharedStore;
pub use self::store::{BackupStore, Creation, ListingPage, PageStart, StoreFuture};
pub use self::stored::RestoreTarget;
pub(crate) use self::verify::DamageReport;
pub use self::verify::{BackupReport, DamagedObject, VerifyDepth, verify};
pub(crate) use self::writer::with_round_retries;
pub use self::writer::{BackupWriter, take};

#[cfg(test)]
mod fault_tests;
#[cfg(test)]
mod format_tests;
#[cfg(test)]
mod large_tests;
#[cfg(test)]
mod moment_tests;
#[cfg(test)]
pub(crate) mod packed_tests;
#[cfg(test)]
pub(crate) mod tests;
