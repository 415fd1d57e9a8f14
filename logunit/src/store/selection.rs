//! Chooses the data files to collect. Pure.
//!
//! A file is rewritten once its survivors take at most 40 % of it, so collection writes at most two
//! bytes for every three that it frees. A disk that fills up accepts a worse rate.

/// Maximum number of files that one job collects.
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
    /// Appends of the bulk class will soon be refused.
    High,
    /// Appends of the bulk class are refused.
    Full,
}

#[derive(Copy, Clone, Debug)]
pub(super) struct FileUsage {
    pub(super) number: u64,
    /// Size without the header.
    pub(super) bytes: u64,
    /// Space that its survivors need in another file; 0 without survivors.
    pub(super) live: u64,
    /// Bytes of its dead records. The rest of the file is metadata, or was never written.
    pub(super) dead: u64,
    /// True if collection wrote it.
    pub(super) is_moved: bool,
}

impl FileUsage {
    /// True if its dead space is worth moving its survivors. `expiring` gives the part of a file's
    /// `live` bytes that a trim point is about to reach. It visits all streams of the file, so it
    /// is asked last.
    pub(super) fn is_sparse(&self, pressure: SpacePressure, expiring: impl Fn(u64) -> u64) -> bool {
        let weighted = || self.live + (EXPIRING_WEIGHT - 1) * expiring(self.number).min(self.live);
        let may_wait = self.live > 0 && pressure != SpacePressure::Full;
        self.is_sparse_with(self.live, pressure)
            && (!may_wait || self.is_sparse_with(weighted(), pressure))
    }

    fn is_sparse_with(&self, weighted: u64, pressure: SpacePressure) -> bool {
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
    expiring: impl Fn(u64) -> u64,
) -> Vec<FileUsage> {
    files.retain(|file| file.live <= room);
    files.sort_by_key(|file| (64 * file.live).div_ceil(file.bytes.max(1)));

    let mut chosen: Vec<FileUsage> = vec![];
    let mut live = 0;
    for file in files
        .iter()
        .filter(|file| file.is_sparse(pressure, &expiring))
        .take(SOURCES_MAX)
    {
        // Files without survivors get a job of their own, which frees them at once.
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Commits wait for each choice, and a deletion can make all files sparse at once.
    #[test]
    fn a_choice_visits_the_streams_of_few_files() {
        let sparse = |number| FileUsage {
            number,
            bytes: 100,
            live: 25,
            dead: 75,
            is_moved: false,
        };
        let expiring = |number| {
            assert!(number <= 5);
            if number == 1 { 25 } else { 0 }
        };

        let chosen = choose(
            (0..1_000).map(sparse).collect(),
            SpacePressure::Low,
            100,
            999,
            expiring,
        );

        assert!(chosen.iter().map(|file| file.number).eq([0, 2, 3, 4]));
    }
}
