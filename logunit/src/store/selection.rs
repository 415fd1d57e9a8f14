//! Chooses the data files to collect. Pure.
//!
//! A file is rewritten once its survivors take at most 40 % of it, so collection writes at most two
//! bytes for every three that it frees. A disk that fills up accepts a worse rate.

/// Files that one job collects.
const SOURCES_MAX: usize = 16;
/// Small files of survivors are merged once so many have a similar size. The result is of the next
/// size, so a record is merged a few times at most.
const MERGED: usize = 8;
/// Weight of survivors that a trim point is about to reach. Waiting frees them at no cost.
const EXPIRING_WEIGHT: u64 = 8;

/// Need for space.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(super) enum SpacePressure {
    Low,
    /// Bulk will soon be refused.
    High,
    /// Bulk is refused.
    Full,
}

#[derive(Copy, Clone, Debug)]
pub(super) struct FileUsage {
    pub(super) number: u64,
    /// Size without the header.
    pub(super) bytes: u64,
    /// Space that its survivors need in another file; 0 without survivors.
    pub(super) live: u64,
    /// The part of `live` in streams whose trim point is passing through the file.
    pub(super) expiring: u64,
    /// Bytes of its dead records. The rest of the file is metadata, or was never written.
    pub(super) dead: u64,
    /// True if collection wrote it.
    pub(super) is_moved: bool,
}

impl FileUsage {
    /// True if its dead space is worth moving its survivors.
    pub(super) fn is_sparse(&self, pressure: SpacePressure) -> bool {
        let weighted = self.live + (EXPIRING_WEIGHT - 1) * self.expiring;
        match pressure {
            SpacePressure::Low => 5 * weighted <= 2 * self.bytes,
            SpacePressure::High => 3 * weighted <= 2 * self.bytes,
            // The heads of batches alone are no reason to write a whole log again.
            SpacePressure::Full if 32 * self.dead < self.bytes => 3 * self.live <= 2 * self.bytes,
            SpacePressure::Full => 16 * self.live <= 15 * self.bytes,
        }
    }
}

/// The files of the next job, whose survivors take at most `room` bytes. `file_bytes` is the size
/// of a new data file.
pub(super) fn choose(
    mut files: Vec<FileUsage>,
    pressure: SpacePressure,
    file_bytes: u64,
    room: u64,
) -> Vec<FileUsage> {
    files.retain(|file| file.live <= room);
    files.sort_by_key(|file| (64 * file.live).div_ceil(file.bytes.max(1)));
    let mut chosen: Vec<FileUsage> = vec![];
    let mut live = 0;
    for file in files
        .iter()
        .filter(|file| file.is_sparse(pressure))
        .take(SOURCES_MAX)
    {
        // Dead files do not wait for survivors to be moved.
        let live_max = if live == 0 { 0 } else { room.min(file_bytes) };
        live += file.live;
        if !chosen.is_empty() && live > live_max {
            break;
        }
        chosen.push(*file);
    }
    if !chosen.is_empty() {
        return chosen;
    }
    let tier = |file: &FileUsage| file.live.checked_ilog(MERGED as u64);
    files.retain(|file| file.is_moved && file.live <= room.min(file_bytes / 2) / MERGED as u64);
    files.sort_by_key(|file| (tier(file), file.number));
    files
        .chunk_by(|a, b| tier(a) == tier(b))
        .find_map(|similar| similar.get(..MERGED))
        .unwrap_or_default()
        .to_vec()
}
