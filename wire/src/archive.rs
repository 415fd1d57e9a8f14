//! The archive, as the layout names it and as its archivers describe their work.
//!
//! The archive is a backup that the cluster keeps up to date by itself. An *archiver* runs beside
//! each caretaker. One of them copies, and the others stand by. All of them serve reads of
//! *offloaded* records: those that the units have dropped, and that only the archive still has.

use serde::{Deserialize, Serialize};

use crate::{Identity, Position, Span, Spread, Term};

/// The place of the cluster's archive, and its options. Any client can read them, so they hold no
/// secret: each archiver takes credentials and keys from its own environment.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct ArchiveSettings {
    /// `s3://BUCKET/PREFIX`, or the absolute path of a folder that all archivers share.
    pub url: String,
    /// True if the archivers must have a key. Otherwise they must have none.
    pub is_encrypted: bool,
    /// The time for which records stay after the log has trimmed them. With `None`, the archive
    /// keeps its own: 30 days for a new one.
    pub keep_ms: Option<u64>,
    /// The time between the starts of two copies.
    pub interval_ms: u64,
    /// The term before the one that enabled it. It tells two uses of one place apart.
    pub enabled_after: Term,
    /// That of the backup in the place, once an archiver has found or begun one for this log.
    pub identity: Option<Identity>,
    /// Set before the first record is offloaded, and never cleared. A reader that meets a tombstone
    /// in an earlier term thus knows that its record is deleted (TIER-7).
    pub is_tiered: bool,
}

impl ArchiveSettings {
    /// The identity of the archive, if it may have records that the units have dropped.
    pub fn tier(&self) -> Option<Identity> {
        self.identity.filter(|_| self.is_tiered)
    }
}

/// The facts in a layout about the cluster from which its log was restored or mirrored.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct RestoreState {
    /// Set in a cluster of machines until the last step of the restore. No machine enters the
    /// cluster before that, so no front end serves a log that is half prepared.
    pub is_unfinished: bool,
    /// The archive of the original, while it has the only copy of records of this log.
    pub base: Option<BaseArchive>,
    /// The protections of the original that this cluster lacks (BACKUP-12). Empty below
    /// [`FeatureLevel::PROTECTIONS`](crate::FeatureLevel::PROTECTIONS).
    #[serde(skip)] // Encoded by `versioned.rs`.
    pub unrestored: Vec<UnrestoredProtection>,
    /// The positions that the original had lost, in order. Empty below the same level.
    #[serde(skip)] // Likewise.
    pub lost: Vec<Span>,
}

/// A protection that a restore cannot set, since it depends on the places of the new cluster.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum UnrestoredProtection {
    /// The original kept an archive at this URL, which belongs to that cluster alone.
    Archive(String),
    /// The chains of the original had to cover these places.
    Spread(Spread),
    /// The original made this number of copies.
    Replicas(u16),
}

/// The archive from which a log was restored without its offloaded records. The archivers of the
/// new cluster read them there, and write nothing.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct BaseArchive {
    /// Its place, as in [`ArchiveSettings::url`].
    pub url: String,
    /// True if the archivers need its key.
    pub is_encrypted: bool,
    /// Its identity, under which the restored retention state has the offload points.
    pub identity: Identity,
    /// The *hold*: an object in that place with the index of this log's chunks. The original
    /// deletes none of them while it exists (TIER-6).
    pub hold: Identity,
}

/// The access of one archiver to the [`BaseArchive`].
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct BaseArchiveStatus {
    /// The reason why its last test of the place has failed.
    pub failure: Option<String>,
    /// See [`ArchiverStatus::unreadable`].
    pub unreadable: Option<String>,
    /// The bytes of the records that only this archive has, once it has read the log.
    pub bytes: Option<u64>,
}

/// A request to the archiver beside a layout server. Each is answered at once with its status.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum ArchiverRequest {
    /// Changes nothing.
    Status,
    /// Ends its wait for the next copy.
    CopyNow,
    /// Reads the whole archive and repairs it, unless it has done so for this random number.
    /// Only the active archiver does.
    Verify(u64),
}

/// The work of one archiver.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct ArchiverStatus {
    /// The settings to which the other fields refer.
    pub settings: ArchiveSettings,
    /// Its part in the work.
    pub state: ArchiverState,
    /// The reason for its last failure, unless the archive has been up to date since.
    pub failure: Option<String>,
    /// The newest state of the archive that it knows of, from the store or from another archiver.
    pub progress: ArchiveProgress,
    /// The reason why its last offload has failed, if it is active.
    pub offload_failure: Option<String>,
    /// The reason why it keeps deleted records, if it is active: it cannot read a hold, or chunks
    /// are in cold storage.
    pub hold_failure: Option<String>,
    /// The last chunk with offloaded records that it has found missing or damaged, until a read of
    /// that chunk succeeds, or its records are deleted.
    pub unreadable: Option<String>,
    /// The last verification that it was asked for.
    pub verification: Option<ArchiveVerification>,
}

/// The part of an archiver in the work.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ArchiverState {
    /// It tests the store for the first time.
    Starting,
    /// It can use the store, and takes over if the active one fails.
    Standby,
    /// It copies.
    Active,
    /// Its last test or copy has failed. It tries again within seconds.
    Failed,
}

/// The state of an archive.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct ArchiveProgress {
    /// A restore ends here. `None` until the first copy has finished.
    pub end: Option<Position>,
    /// The time since the last moment of which it is known to have all records. Without an `end`,
    /// the time for which archivers have tried.
    pub lag_ms: u64,
    /// The positions that the copy in progress has done, and all that it has to do.
    pub copying: Option<(u64, u64)>,
    /// The size of its chunks. `None` until an archiver has finished a copy since its start.
    pub bytes: Option<u64>,
    /// Damaged chunks whose records the log no longer has.
    pub irreparable_chunks: u64,
    /// Spans of the past that cannot be restored, since the log trimmed records that it lacks.
    pub gaps: u64,
    /// Chunks that it no longer needs, and that stay for the holds of restored clusters.
    pub held_chunks: u64,
    /// The time for which records stay after the log has trimmed them. `None` like `bytes`.
    pub keep_ms: Option<u64>,
}

/// The progress and the result of an [`ArchiverRequest::Verify`].
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum ArchiveVerification {
    /// It reads or repairs chunks.
    Running {
        /// The number in the request.
        id: u64,
        /// The positions that it has read, and all that it has to read.
        positions: (u64, u64),
    },
    /// It has read all chunks, and copied the damaged ones again as far as the log had them.
    Finished {
        /// The number in the request.
        id: u64,
        /// The chunks that were missing or damaged.
        damaged_chunks: u64,
        /// Those among them that had records which the log has trimmed since.
        lost_chunks: u64,
    },
    /// It has ended early, and repaired nothing.
    Failed {
        /// The number in the request.
        id: u64,
        /// The error of the store.
        why: String,
    },
}

impl ArchiveVerification {
    /// The number in its request.
    pub fn id(&self) -> u64 {
        match self {
            Self::Running { id, .. } | Self::Finished { id, .. } | Self::Failed { id, .. } => *id,
        }
    }
}
