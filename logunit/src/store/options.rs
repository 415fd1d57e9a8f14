//! Options of a store, and their limits.

use milonga_wire::limits::STREAMS_MAX;
use milonga_wire::{ClusterId, ServerName};

use super::directory::OpenError;
use super::format::PAGE;

/// Size of the smallest data file.
pub(super) const FILE_BYTES_MIN: u64 = 16 << 10;

/// Options of a store.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// Cluster of the directory.
    pub cluster: ClusterId,
    /// Server of the directory.
    pub name: ServerName,
    /// Size of a new data file: a multiple of 4,096, from 16 KiB to 16 GiB. The first ones are
    /// smaller ([`FIRST_FILE_BYTES`](super::FIRST_FILE_BYTES)).
    pub file_bytes: u64,
    /// Unused files that always exist, so that other users of the disk cannot take all its space.
    /// All but half a file of that space is only for collection, fills, seals and trims.
    pub reserve_files: usize,
    /// Trimmed streams that are remembered (FILE-6): more than any sequencer holds.
    pub streams_kept: usize,
}

impl StoreOptions {
    /// The defaults: files of 64 MiB, two in reserve.
    pub fn new(cluster: ClusterId, name: ServerName) -> Self {
        Self {
            cluster,
            name,
            file_bytes: 64 << 20,
            reserve_files: 2,
            streams_kept: STREAMS_MAX as usize + 1,
        }
    }

    pub(super) fn check(&self) -> Result<(), OpenError> {
        let sizes = FILE_BYTES_MIN..=16 << 30;
        if !sizes.contains(&self.file_bytes) || !self.file_bytes.is_multiple_of(PAGE) {
            return Err(OpenError::Option {
                what: "the size of a data file",
                found: self.file_bytes,
                expected: "a multiple of 4096 from 16 KiB to 16 GiB",
            });
        }
        if self.reserve_files == 0 {
            return Err(OpenError::Option {
                what: "the number of reserve files",
                found: 0,
                expected: "at least 1",
            });
        }
        Ok(())
    }
}
