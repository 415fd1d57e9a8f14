//! The archive: a [backup](crate::backup) that the cluster keeps up to date by itself.
//!
//! ```text
//! admin ── enable ──▶ layout ──▶ an archiver beside each caretaker ──▶ tests the store
//!                                └ one of them (`election.rs`)     ──▶ copies the log in rounds
//!                                                                    ──▶ offloads (`offloads.rs`)
//! reader ── a tombstone? ──▶ any archiver (`reads.rs`) ──▶ the store, or that of a base (`base.rs`)
//! ```
//! The archivers choose among themselves by asking each other, and write nothing to the log for
//! that. So the role also moves while the disks are full, and an idle log stays idle. Two that
//! cannot reach each other both copy, which costs requests and harms nothing (BACKUP-5).
//!
//! - ARCHIVE-1 Once the layout names the archive's identity, no archiver begins or continues
//!   another backup in its place. An unmounted folder is thus an error, and not an empty archive.
//! - ARCHIVE-2 No trim ends the archive: it notes the moments that it can no longer restore, and
//!   goes on. Only a copy that trims have overtaken holds them back, until it ends or fails.

mod archiver;
mod base;
mod commands;
mod election;
mod idle;
mod offloads;
mod reads;
mod report;

pub use self::archiver::Archiver;
pub use self::base::BaseArchiveReport;
pub use self::commands::{
    ArchiveError, ArchiveOptions, VerifiedArchive, catch_up, disable, enable, verify,
};
pub use self::reads::StoreOpener;
pub use self::report::{ArchiveReport, ArchiverRow};

#[cfg(test)]
mod tests;
