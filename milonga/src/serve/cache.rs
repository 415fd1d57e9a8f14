//! The places where a process keeps the keys that exceed its memory.

use std::path::Path;
use std::sync::Arc;

use milonga_host::{CacheDisk, FsDisk, Random};

use super::limits::memory_bytes;

/// The folder of a machine's directory. It may be deleted, or be a link to another disk.
const FOLDER: &str = "cache";

/// The cache in the `directory` of a machine, unless that cannot be used.
pub(crate) fn machine_cache(directory: &Path) -> Option<CacheDisk> {
    let path = directory.join(FOLDER);
    let opened = FsDisk::at(&path).and_then(|disk| {
        milonga_host::Disk::lock(&disk)?;
        Ok(disk)
    });
    let warn = |error: &_| tracing::warn!(%error, path = %path.display(), "the cache is temporary");
    let disk = Arc::new(opened.inspect_err(warn).ok()?);
    Some(CacheDisk::new(disk, memory_bytes() as u64, Random::real()))
}

/// A cache whose files end with this process.
pub(crate) fn temporary_cache() -> Option<CacheDisk> {
    CacheDisk::temporary(memory_bytes() as u64)
}
