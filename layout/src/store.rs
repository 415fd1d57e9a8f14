//! Directory of a layout server: its identity, its vote, and every decided layout.
//!
//! ```text
//! identity                       cluster, name, identity
//! vote                           the vote in the newest term voted in
//! decided-00000000000000000000   the layout of term 0, and so on without a gap
//! progress                       the progress that log units reported
//! stream-names                   the names of streams
//! set-aside                      only if it has another history than its cluster
//! new                            one of these, incomplete
//! ```
//! Each file is written as `new`, synced, and renamed, so it is complete or absent. Its header has
//! a magic number, the format version, the length of the body (postcard) and a crc32 over all of
//! them.
//!
//! The version of `identity` follows the cluster's feature level. It is read first, so an older
//! program refuses the directory as one of another format, and does not take it for damaged.
//!
//! - VOTE-1 After [`LayoutStore::commit`] returns `Ok`, the change survives any crash.
//! - VOTE-2 After [`CommitError::Failed`] every later commit fails, since the state of the disk is
//!   unknown (D3). A full disk changes nothing: each file is new, and counts once it has its name.
//! - VOTE-3 The directory of another cluster, server or format is refused and never changed. A
//!   damaged one never votes.

use std::io;
use std::sync::Arc;

use milonga_host::Disk;
use milonga_host::disk::{CommitError, is_full, replace_file};
use milonga_wire::{
    Address, ClusterId, DecidedLayout, FeatureLevel, Identity, ServerName, Term, UnreadableFormat,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::acceptor::{DurableChange, InvalidHistory, Vote};
use crate::progress::ProgressTable;
use crate::stream_names::StreamNames;

const MAGIC: [u8; 8] = *b"milongaL";
/// The format version of files at the first feature level. Each further level adds one.
const VERSION: u32 = 3;
/// Magic, version, length of the body, crc.
const HEADER: usize = 20;
/// Largest body: a layout and its acceptances, with room to spare.
const BODY_BYTES_MAX: usize = 8 << 20;

const IDENTITY: &str = "identity";
const VOTE: &str = "vote";
const DECIDED: &str = "decided-";
/// File and temporary name of data that is saved without a vote.
const PROGRESS: (&str, &str) = ("progress", "progress.new");
const STREAM_NAMES: (&str, &str) = ("stream-names", "stream-names.new");
/// Present once leases of the end may have been granted (A7).
const LEASES: &str = "leases";
const SET_ASIDE: &str = "set-aside";
const NEW: &str = "new";

/// Owner of a directory.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct StoreOwner {
    /// The cluster.
    pub cluster: ClusterId,
    /// The server's name.
    pub name: ServerName,
    /// Random, written when the directory was formatted.
    pub identity: Identity,
}

/// Content of a directory.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct DirectoryContent {
    /// The owner.
    pub format: StoreOwner,
    /// The feature level that a program must support to use the directory.
    pub level: FeatureLevel,
    /// Decided layouts, from term 0.
    pub decided: Vec<DecidedLayout>,
    /// The last vote.
    pub vote: Option<Vote>,
    /// Progress of log units.
    pub progress: ProgressTable,
    /// Names of streams.
    pub stream_names: StreamNames,
    /// True if leases of the end may have been granted.
    pub has_leased: bool,
    /// Bytes of all files.
    pub bytes: u64,
}

/// A directory that cannot be used. Nothing in it was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process uses it.
    #[error("the directory is in use by another process; stop it, or use another directory")]
    Locked,
    /// It belongs to another cluster.
    #[error(
        "the directory belongs to cluster {has}, the certificate to {asked}; use the directory of this cluster"
    )]
    WrongCluster {
        /// Cluster of the directory.
        has: ClusterId,
        /// Cluster of the certificate.
        asked: ClusterId,
    },
    /// It belongs to another server.
    #[error(
        "the directory belongs to the layout server {has}, not to {asked}; use that server's own directory"
    )]
    WrongServer {
        /// Name in the directory.
        has: ServerName,
        /// Name in the configuration.
        asked: ServerName,
    },
    /// It is not empty, and not a layout server's directory.
    #[error(
        "the directory holds `{file}`, which is not a layout server's; use an empty directory or that of a layout server"
    )]
    Foreign {
        /// A file in it.
        file: String,
    },
    /// It was written in another format.
    #[error(transparent)]
    Format(#[from] UnreadableFormat),
    /// A file is damaged or missing.
    #[error(
        "`{file}` is damaged ({why}); move the directory away and let `cluster set layout-servers=A,B,C` replace this server; \
         if no majority is left, run `cluster backup --dirs` without this directory"
    )]
    Damaged {
        /// The file.
        file: String,
        /// The damage.
        why: String,
    },
    /// The stored decisions contradict each other.
    #[error(
        "{0}; move the directory away and let `cluster set layout-servers=A,B,C` replace this server; \
         if no majority is left, run `cluster backup --dirs` without this directory"
    )]
    History(#[from] InvalidHistory),
    /// An operation of the operating system failed.
    #[error("cannot {doing} in the directory: {why}")]
    Io {
        /// The operation.
        doing: &'static str,
        /// The reason.
        why: io::Error,
    },
}

/// An open directory.
pub struct LayoutStore {
    disk: Arc<dyn Disk>,
    owner: StoreOwner,
    bytes: u64,
    failed: Option<String>,
    /// The level that the directory requires.
    level: FeatureLevel,
}

impl LayoutStore {
    /// Opens the directory of layout server `name`, and formats it with `identity` if it is empty.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(
        disk: Arc<dyn Disk>,
        cluster: ClusterId,
        name: &ServerName,
        identity: Identity,
    ) -> Result<(Self, DirectoryContent), OpenError> {
        disk.lock().map_err(|why| match why.kind() {
            io::ErrorKind::ResourceBusy => OpenError::Locked,
            _ => io_error("take the lock")(why),
        })?;

        let found = match Self::read(&*disk)? {
            Some(found) => found,
            None => Self::format(&*disk, cluster, name, identity)?,
        };
        check_owner(&found.format, cluster, name)?;

        let store = Self {
            disk,
            owner: found.format.clone(),
            bytes: found.bytes,
            failed: None,
            level: found.level,
        };
        Ok((store, found))
    }

    /// The content of the directory; `None` if it is empty. Changes nothing and takes no lock, so
    /// it also serves inspection.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn read(disk: &dyn Disk) -> Result<Option<DirectoryContent>, OpenError> {
        let names = disk.list().map_err(io_error("list the files"))?;
        if !names.iter().any(|name| name == IDENTITY) {
            return match names.into_iter().find(|name| !is_ignorable(name)) {
                Some(file) => Err(OpenError::Foreign { file }),
                None => Ok(None),
            };
        }

        let mut bytes = 0;
        let (format, level) = read_with_level(disk, IDENTITY, &mut bytes)?;
        let mut vote = None;
        if names.iter().any(|name| name == VOTE) {
            vote = Some(read_file(disk, VOTE, &mut bytes)?);
        }
        // Without recorded progress, the directories of log units are trusted.
        let progress = read_optional(disk, &names, PROGRESS.0, &mut bytes);
        let stream_names = read_optional(disk, &names, STREAM_NAMES.0, &mut bytes);

        // Names are sorted, and terms have leading zeros.
        let mut decided = Vec::new();
        for name in names.iter().filter(|name| name.starts_with(DECIDED)) {
            let expected = decided_name(Term(decided.len() as u64));
            if *name != expected {
                return Err(OpenError::Damaged {
                    file: expected,
                    why: format!("it is missing, but `{name}` exists"),
                });
            }
            decided.push(read_file(disk, name, &mut bytes)?);
        }

        Ok(Some(DirectoryContent {
            format,
            level,
            decided,
            vote,
            progress,
            stream_names,
            has_leased: names.iter().any(|name| name == LEASES),
            bytes,
        }))
    }

    /// The layout servers of the cluster that has set this directory aside, if it has.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn read_set_aside(disk: &dyn Disk) -> Result<Option<Vec<Address>>, OpenError> {
        let names = disk.list().map_err(io_error("list the files"))?;
        let found = names.iter().find(|name| *name == SET_ASIDE);
        found.map(|name| read_file(disk, name, &mut 0)).transpose()
    }

    /// Records that the directory has another history than the layout servers at `cluster`.
    ///
    /// # Errors
    /// [`CommitError`] (VOTE-2).
    pub fn set_aside(&mut self, cluster: &[Address]) -> Result<(), CommitError> {
        self.replace(SET_ASIDE, &cluster)
    }

    /// Makes a change durable (VOTE-1).
    ///
    /// # Errors
    /// [`CommitError`] (VOTE-2).
    pub fn commit(&mut self, change: &DurableChange) -> Result<(), CommitError> {
        if let Some(layout) = change.layout() {
            self.require_level(layout.level)?;
        }

        match change {
            DurableChange::Vote(vote) => self.replace(VOTE, vote),
            DurableChange::Decided(decided) => {
                self.replace(&decided_name(decided.layout.term), decided.as_ref())
            }
        }
    }

    /// Makes programs that lack `level` refuse the directory.
    ///
    /// # Errors
    /// [`CommitError`] (VOTE-2).
    pub fn require_level(&mut self, level: FeatureLevel) -> Result<(), CommitError> {
        if level > self.level {
            self.replace_at(IDENTITY, &self.owner.clone(), level)?;
            self.level = level;
        }
        Ok(())
    }

    /// Records that leases of the end may be granted from now on.
    ///
    /// # Errors
    /// [`CommitError`] (VOTE-2).
    pub fn enable_leases(&mut self) -> Result<(), CommitError> {
        self.replace(LEASES, &())
    }

    fn replace(&mut self, name: &str, value: &impl Serialize) -> Result<(), CommitError> {
        self.replace_at(name, value, self.level)
    }

    fn replace_at(
        &mut self,
        name: &str,
        value: &impl Serialize,
        level: FeatureLevel,
    ) -> Result<(), CommitError> {
        if let Some(why) = &self.failed {
            return Err(CommitError::Failed(why.clone()));
        }
        self.bytes += write_whole(&*self.disk, (NEW, name), value, level).map_err(|error| {
            if is_full(&error) {
                return CommitError::Full;
            }
            let why = error.to_string();
            self.failed = Some(why.clone());
            CommitError::Failed(why)
        })?;
        Ok(())
    }

    /// The first failure, after which no change is accepted.
    pub fn failed(&self) -> Option<&str> {
        self.failed.as_deref()
    }

    /// Bytes written. Replaced votes count each time.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    fn format(
        disk: &dyn Disk,
        cluster: ClusterId,
        name: &ServerName,
        identity: Identity,
    ) -> Result<DirectoryContent, OpenError> {
        let format = StoreOwner {
            cluster,
            name: name.clone(),
            identity,
        };
        let bytes = write_whole(disk, (NEW, IDENTITY), &format, FeatureLevel::FIRST)
            .map_err(io_error("write a new identity"))?;
        Ok(DirectoryContent {
            format,
            level: FeatureLevel::FIRST,
            decided: Vec::new(),
            vote: None,
            progress: ProgressTable::default(),
            stream_names: StreamNames::default(),
            has_leased: false,
            bytes,
        })
    }
}

/// Saves the progress of log units, independently of the store, so that votes never wait for it.
///
/// # Errors
/// The disk's error. The previous file remains, and nothing depends on it.
pub(crate) fn save_progress(disk: &dyn Disk, progress: &ProgressTable) -> io::Result<()> {
    write_whole(
        disk,
        (PROGRESS.1, PROGRESS.0),
        progress,
        FeatureLevel::FIRST,
    )
    .map(drop)
}

/// Saves the names of streams, independently of the store, so that votes never wait for it.
///
/// # Errors
/// Those of [`save_progress`].
pub(crate) fn save_stream_names(disk: &dyn Disk, names: &StreamNames) -> io::Result<()> {
    write_whole(
        disk,
        (STREAM_NAMES.1, STREAM_NAMES.0),
        names,
        FeatureLevel::FIRST,
    )
    .map(drop)
}

/// Reads a file that a layout server can do without; the default if it is missing or damaged.
fn read_optional<T: DeserializeOwned + Default>(
    disk: &dyn Disk,
    names: &[String],
    name: &str,
    total_bytes: &mut u64,
) -> T {
    if !names.iter().any(|present| present == name) {
        return T::default();
    }
    read_file(disk, name, total_bytes).unwrap_or_else(|why| {
        tracing::warn!(file = name, %why, "ignored a damaged file; it will be rewritten");
        T::default()
    })
}

/// Writes `value` to a file with the first name and renames it to the second. Returns its size.
fn write_whole(
    disk: &dyn Disk,
    names: (&str, &str),
    value: &impl Serialize,
    level: FeatureLevel,
) -> io::Result<u64> {
    let bytes = encode(value, level)?;
    replace_file(disk, names, &bytes)?;
    Ok(bytes.len() as u64)
}

fn check_owner(
    format: &StoreOwner,
    cluster: ClusterId,
    name: &ServerName,
) -> Result<(), OpenError> {
    if format.cluster != cluster {
        return Err(OpenError::WrongCluster {
            has: format.cluster,
            asked: cluster,
        });
    }
    if format.name != *name {
        return Err(OpenError::WrongServer {
            has: format.name.clone(),
            asked: name.clone(),
        });
    }
    Ok(())
}

/// True for files that may lie in a directory that was never formatted.
fn is_ignorable(name: &str) -> bool {
    name == NEW
        || [PROGRESS.1, STREAM_NAMES.1].contains(&name)
        || name == "lock"
        || name == "lost+found"
        || name.starts_with('.')
}

fn decided_name(term: Term) -> String {
    format!("{DECIDED}{:020}", term.0)
}

fn io_error(doing: &'static str) -> impl Fn(io::Error) -> OpenError {
    move |why| OpenError::Io { doing, why }
}

fn version_of(level: FeatureLevel) -> u32 {
    VERSION + u32::from(level.0 - FeatureLevel::FIRST.0)
}

fn encode(value: &impl Serialize, level: FeatureLevel) -> io::Result<Vec<u8>> {
    let body = postcard::to_vec(value).map_err(io::Error::other)?;
    let mut bytes = Vec::with_capacity(HEADER + body.len());
    bytes.extend(MAGIC);
    bytes.extend(version_of(level).to_le_bytes());
    bytes.extend((body.len() as u32).to_le_bytes());
    bytes.extend(crc(&bytes, &body).to_le_bytes());
    bytes.extend(body);
    Ok(bytes)
}

/// Covers the header before the checksum, and the body.
fn crc(before: &[u8], body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(before);
    hasher.update(body);
    hasher.finalize()
}

fn read_file<T: DeserializeOwned>(
    disk: &dyn Disk,
    name: &str,
    total_bytes: &mut u64,
) -> Result<T, OpenError> {
    Ok(read_with_level(disk, name, total_bytes)?.0)
}

/// The value in a file, and the feature level of its format.
fn read_with_level<T: DeserializeOwned>(
    disk: &dyn Disk,
    name: &str,
    total_bytes: &mut u64,
) -> Result<(T, FeatureLevel), OpenError> {
    let damaged = |why: &str| OpenError::Damaged {
        file: name.to_owned(),
        why: why.to_owned(),
    };

    let file = disk.open(name).map_err(io_error("open a file"))?;
    let size = file.size();
    if size < HEADER as u64 || size > (HEADER + BODY_BYTES_MAX) as u64 {
        return Err(damaged("its size is invalid"));
    }
    let mut bytes = vec![0; size as usize];
    file.read_at(0, &mut bytes)
        .map_err(io_error("read a file"))?;

    let (header, body) = bytes.split_at(HEADER);
    if header[..8] != MAGIC {
        return Err(if name == IDENTITY {
            OpenError::Foreign {
                file: name.to_owned(),
            }
        } else {
            damaged("its magic number is wrong")
        });
    }

    let number = |at: usize| {
        u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
    };
    let body = body
        .get(..number(12) as usize)
        .ok_or_else(|| damaged("it is too short"))?;
    if number(16) != crc(&header[..16], body) {
        return Err(damaged("its checksum is wrong"));
    }

    // The header is the same in every format, so damage is not taken for another format.
    let mut levels = FeatureLevel::FIRST.and_higher();
    let level = levels
        .find(|level| version_of(*level) == number(8))
        .ok_or(UnreadableFormat {
            found: number(8),
            known: version_of(FeatureLevel::NEWEST),
        })?;

    *total_bytes += size;
    let value = postcard::from_bytes(body).map_err(|error| damaged(&error.to_string()))?;
    Ok((value, level))
}

#[cfg(test)]
#[path = "store_tests.rs"]
pub(crate) mod tests;
