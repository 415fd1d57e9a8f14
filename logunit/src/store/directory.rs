//! Owner of a directory, and the meaning of the names in it.

use std::io;

use milonga_host::disk::{is_full, replace_file};
use milonga_host::trust::TRUST_FILES;
use milonga_host::{Disk, Random};
use milonga_wire::{ClusterId, Identity, Position, ServerName, UnreadableFormat};

use super::format::{FORMAT_VERSION, Owner, PAGE, array, u32_at};
use super::scan::read;

pub(super) const IDENTITY: &str = "identity";
const IDENTITY_NEW: &str = "identity.new";
/// The checkpoint: trim points of streams, their tails, and tombstones.
pub(super) const STREAMS: &str = "streams";
/// A copy of the checkpoint, or its next version.
pub(super) const STREAMS_NEW: &str = "streams.new";
/// The checkpoint before, while the two swap names.
pub(super) const STREAMS_OLD: &str = "streams.old";
/// Progress of the store at the last save.
pub(super) const PROGRESS: &str = "progress";
/// The next version of the progress file, while it is written.
pub(super) const PROGRESS_NEW: &str = "progress.new";
/// Exists while a reset empties the directory. Found at the start, the reset is finished first.
pub(super) const RESET: &str = "reset";
/// Made by some file systems.
const LOST_AND_FOUND: &str = "lost+found";

/// Offset of the identity file's checksum.
const SUM_AT: usize = PAGE as usize - 4;
const MAGIC: [u8; 16] = *b"milonga log unit";
/// First bytes of the identity files of all kinds of servers.
const PROGRAM: &[u8] = b"milonga";

/// A directory that cannot be opened as this unit's store.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process uses it.
    #[error("the directory is in use by another process; stop it, or use another directory")]
    InUse,
    /// It is not a log unit's directory.
    #[error(
        "the directory is not a log unit's (it holds `{name}`); use an empty directory or the right one"
    )]
    NotAStore {
        /// A name in it.
        name: String,
    },
    /// The directory to inspect is empty.
    #[error("the directory is empty; use a server's directory")]
    Empty,
    /// It belongs to another kind of server.
    #[error(
        "the directory belongs to another kind of server, not a log unit; use an empty directory or the right one"
    )]
    OtherKind,
    /// It belongs to another cluster.
    #[error(
        "the directory belongs to cluster {found}, expected {expected}; use the right configuration, or an empty directory"
    )]
    OtherCluster {
        /// The cluster it belongs to.
        found: ClusterId,
        /// The cluster that was asked for.
        expected: ClusterId,
    },
    /// It belongs to another server.
    #[error(
        "the directory belongs to server `{found}`, expected `{expected}`; use the right name, or an empty directory"
    )]
    OtherServer {
        /// The server it belongs to.
        found: String,
        /// The server that was asked for.
        expected: ServerName,
    },
    /// It was written in another format.
    #[error(transparent)]
    Format(UnreadableFormat),
    /// The identity file cannot be read.
    #[error(
        "the identity file is damaged; restore it from a copy, or format an empty directory and replace this unit"
    )]
    DamagedIdentity,
    /// An invalid option.
    #[error("{what} is {found}, expected {expected}; correct the configuration")]
    Option {
        /// The option.
        what: &'static str,
        /// The value.
        found: u64,
        /// Allowed values.
        expected: &'static str,
    },
    /// An operation of the operating system failed.
    #[error("cannot {what}: {error}; check the disk and the permissions of the directory")]
    Io {
        /// The operation.
        what: &'static str,
        /// The reason.
        error: io::Error,
    },
}

impl OpenError {
    pub(super) fn other_format(found: u32) -> Self {
        Self::Format(UnreadableFormat {
            found,
            known: FORMAT_VERSION,
        })
    }

    pub(super) fn io(what: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::Io { what, error }
    }
}

/// True for files of the store other than data files, and for those of its process.
pub(super) fn is_known(name: &str) -> bool {
    [
        IDENTITY,
        IDENTITY_NEW,
        STREAMS,
        STREAMS_NEW,
        STREAMS_OLD,
        PROGRESS,
        PROGRESS_NEW,
        RESET,
        LOST_AND_FOUND,
    ]
    .contains(&name)
        || TRUST_FILES.contains(&name)
        || LastRewind::parse(name).is_some()
}

/// Data files, and spare files for later data.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(super) enum FileName {
    Data(u64),
    Spare(u64),
}

impl FileName {
    pub(super) fn of(self) -> String {
        match self {
            Self::Data(number) => format!("{number:020}.data"),
            Self::Spare(number) => format!("{number:020}.spare"),
        }
    }

    pub(super) fn parse(name: &str) -> Option<Self> {
        let (number, kind) = name.split_once('.')?;
        let number = number.parse().ok()?;
        let parsed = match kind {
            "data" => Self::Data(number),
            "spare" => Self::Spare(number),
            _ => return None,
        };
        (parsed.of() == name).then_some(parsed)
    }
}

/// Content of an identity file.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct DirectoryOwner {
    /// The owner that formatted the directory, and that all its files name.
    pub(super) owner: Owner,
    pub(super) name: String,
    pub(super) rewind: Option<LastRewind>,
}

/// The last rewind of a directory since it was formatted. It is stored as the name of a file, which
/// a crash cannot tear, even on a disk that lies about its syncs.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(super) struct LastRewind {
    /// The server's identity since then.
    pub(super) identity: Identity,
    /// Its identity before.
    pub(super) former: Identity,
    /// The first position whose entry was deleted.
    pub(super) to: Position,
    /// The newest data file at that time. All of a lower rank end at or below `to` (FILE-12).
    pub(super) newest: u64,
}

impl LastRewind {
    pub(super) fn file_name(self) -> String {
        let Self {
            identity,
            former,
            to,
            newest,
        } = self;
        format!("{identity}.{former}.{}.{newest}.rewind", to.0)
    }

    fn parse(name: &str) -> Option<Self> {
        let mut parts = name.split('.');
        let parsed = Self {
            identity: parts.next()?.parse().ok()?,
            former: parts.next()?.parse().ok()?,
            to: Position(parts.next()?.parse().ok()?),
            newest: parts.next()?.parse().ok()?,
        };
        (parsed.file_name() == name).then_some(parsed)
    }

    /// Records this rewind in place of the `earlier` one, durably and in one step.
    pub(super) fn save(self, disk: &dyn Disk, earlier: Option<Self>) -> io::Result<()> {
        match earlier {
            Some(earlier) => disk.rename(&earlier.file_name(), &self.file_name())?,
            None => drop(disk.create(&self.file_name(), PAGE)?),
        }
        disk.sync_names()
    }
}

impl DirectoryOwner {
    /// The server's present identity.
    pub(super) fn identity(&self) -> Identity {
        self.rewind.map_or(self.owner.identity, |it| it.identity)
    }

    fn encode(&self) -> Vec<u8> {
        let mut page = vec![0; PAGE as usize];
        page[0..16].copy_from_slice(&MAGIC);
        page[16..20].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        page[32..48].copy_from_slice(&self.owner.cluster.0);
        page[48..64].copy_from_slice(&self.owner.identity.0);
        let name = self.name.as_bytes();
        page[64] = name.len() as u8;
        page[65..65 + name.len()].copy_from_slice(name);
        let sum = crc32fast::hash(&page[..SUM_AT]);
        page[SUM_AT..].copy_from_slice(&sum.to_le_bytes());
        page
    }

    fn decode(page: &[u8]) -> Result<Self, OpenError> {
        if page.starts_with(PROGRAM) && !page.starts_with(&MAGIC) {
            return Err(OpenError::OtherKind);
        }
        if page.len() != PAGE as usize || page[0..16] != MAGIC {
            return Err(OpenError::DamagedIdentity);
        }

        // The checksum has the same place in every version, so damage is not taken for another
        // version.
        if u32_at(page, SUM_AT) != crc32fast::hash(&page[..SUM_AT]) {
            return Err(OpenError::DamagedIdentity);
        }
        let version = u32_at(page, 16);
        if version != FORMAT_VERSION {
            return Err(OpenError::other_format(version));
        }

        let name = page[65..65 + usize::from(page[64])].to_vec();
        Ok(Self {
            owner: Owner {
                cluster: ClusterId(array(page, 32)),
                identity: Identity(array(page, 48)),
            },
            name: String::from_utf8(name).map_err(|_| OpenError::DamagedIdentity)?,
            rewind: None,
        })
    }
}

/// The owner of the directory; `None` if it is empty, or formatting was interrupted.
pub(super) fn owner(
    disk: &dyn Disk,
    names: &[String],
) -> Result<Option<DirectoryOwner>, OpenError> {
    if names.iter().any(|name| name == IDENTITY) {
        let file = disk
            .open(IDENTITY)
            .map_err(OpenError::io("open the identity file"))?;
        let page = read(&*file, 0, file.size().min(PAGE) as usize)
            .map_err(OpenError::io("read the identity file"))?;
        return Ok(Some(DirectoryOwner {
            rewind: names.iter().find_map(|name| LastRewind::parse(name)),
            ..DirectoryOwner::decode(&page)?
        }));
    }

    let foreign = names
        .iter()
        .find(|name| *name != IDENTITY_NEW && *name != LOST_AND_FOUND);
    match foreign {
        Some(name) => Err(OpenError::NotAStore { name: name.clone() }),
        None => Ok(None),
    }
}

/// Locks the directory of a stopped unit. Returns its owner and the names in it.
pub(super) fn open_read_only(disk: &dyn Disk) -> Result<(DirectoryOwner, Vec<String>), OpenError> {
    disk.lock().map_err(|_| OpenError::InUse)?;
    let names = disk.list().map_err(OpenError::io("list the directory"))?;
    let owned = owner(disk, &names)?.ok_or(OpenError::Empty)?;
    Ok((owned, names))
}

/// The owner of this directory, who must be `cluster`'s server `name`. An empty directory is
/// formatted.
pub(super) fn identify(
    disk: &dyn Disk,
    names: &[String],
    cluster: ClusterId,
    name: &ServerName,
    random: &Random,
) -> Result<DirectoryOwner, OpenError> {
    let Some(found) = owner(disk, names)? else {
        return format(disk, cluster, name, random);
    };

    if found.owner.cluster != cluster {
        return Err(OpenError::OtherCluster {
            found: found.owner.cluster,
            expected: cluster,
        });
    }
    if found.name != name.as_str() {
        return Err(OpenError::OtherServer {
            found: found.name,
            expected: name.clone(),
        });
    }
    finish_reset(disk, names, found, random)
}

/// Formats an empty directory. It counts as empty until the last step.
fn format(
    disk: &dyn Disk,
    cluster: ClusterId,
    name: &ServerName,
    random: &Random,
) -> Result<DirectoryOwner, OpenError> {
    let owned = DirectoryOwner {
        owner: Owner {
            cluster,
            identity: Identity(random.id()),
        },
        name: name.as_str().to_owned(),
        rewind: None,
    };
    write_owner(disk, &owned).map_err(OpenError::io("format the directory"))?;
    Ok(owned)
}

/// Replaces the identity file, durably and in one step.
fn write_owner(disk: &dyn Disk, owned: &DirectoryOwner) -> io::Result<()> {
    replace_file(disk, (IDENTITY_NEW, IDENTITY), &owned.encode())
}

/// Empties the directory and makes `owned` its owner.
///
/// ```text
/// marker ─▶ files removed ─▶ identity replaced ─▶ marker removed    (each step is durable)
/// ```
/// The next start repeats all steps if it finds the marker. So the old content is removed before
/// the old identity, and never reappears.
pub(super) fn reset(disk: &dyn Disk, names: &[String], owned: &DirectoryOwner) -> io::Result<()> {
    if !names.iter().any(|name| name == RESET) {
        create_reset_marker(disk, names)?;
        disk.sync_names()?;
    }

    let ours = |name: &&String| {
        let is_metadata =
            [STREAMS, STREAMS_NEW, STREAMS_OLD, PROGRESS, PROGRESS_NEW].contains(&name.as_str());
        is_metadata || FileName::parse(name).is_some() || LastRewind::parse(name).is_some()
    };
    for name in disk.list()?.iter().filter(ours) {
        disk.remove(name)?;
    }
    disk.sync_names()?;

    write_owner(disk, owned)?;
    disk.remove(RESET)?;
    disk.sync_names()
}

/// Only the marker's name counts, so on a full disk a spare file serves as the marker.
fn create_reset_marker(disk: &dyn Disk, names: &[String]) -> io::Result<()> {
    let spare = names
        .iter()
        .find(|name| matches!(FileName::parse(name), Some(FileName::Spare(_))));

    match (disk.create(RESET, PAGE), spare) {
        (Err(error), Some(spare)) if is_full(&error) => disk.rename(spare, RESET),
        (created, _) => created.map(drop),
    }
}

/// Finishes an interrupted reset, if `names` contains its marker.
fn finish_reset(
    disk: &dyn Disk,
    names: &[String],
    mut owned: DirectoryOwner,
    random: &Random,
) -> Result<DirectoryOwner, OpenError> {
    if !names.iter().any(|name| name == RESET) {
        return Ok(owned);
    }
    owned.owner.identity = Identity(random.id());
    owned.rewind = None;
    reset(disk, names, &owned).map_err(OpenError::io("finish emptying the directory"))?;
    Ok(owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_is_not_written_as_ours_is_not_ours() {
        for name in [FileName::Data(7), FileName::Spare(0)] {
            assert_eq!(FileName::parse(&name.of()), Some(name));
        }
        for foreign in [
            "7.data",
            "00000000000000000007.dat",
            "identity",
            "+0000000000000000007.data",
        ] {
            assert_eq!(FileName::parse(foreign), None);
        }
    }
}
