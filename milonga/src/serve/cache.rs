//! The places where a process keeps the keys that exceed its memory.

use std::path::Path;
use std::sync::Arc;

use milonga_host::{CacheDisk, Disk, FsDisk, Random};

use super::limits::memory_bytes;

/// The folder of a machine's directory. It may be deleted, or be a link to another disk.
const FOLDER: &str = "cache";

/// The cache in the `directory` of a machine, or a temporary one if that cannot be used.
pub(crate) fn machine_cache(directory: &Path) -> Option<CacheDisk> {
    let path = directory.join(FOLDER);
    match FsDisk::at(&path).and_then(|disk| disk.lock().map(|()| disk)) {
        Ok(disk) => Some(CacheDisk::new(
            Arc::new(disk),
            memory_bytes() as u64,
            Random::real(),
        )),
        Err(error) => {
            tracing::warn!(%error, path = %path.display(), "the cache is temporary");
            temporary_cache()
        }
    }
}

/// A cache whose files end with this process.
pub(crate) fn temporary_cache() -> Option<CacheDisk> {
    CacheDisk::temporary(memory_bytes() as u64)
}
