//! Divides each record among the streams that still keep it, so that a byte counts once. Pure.
//!
//! The share of a stream grows when another one is trimmed, so no stored sum could follow it. It is
//! computed for each request: exactly for a short stream, and from a sample for a long one.

use milonga_wire::{Position, Span, StreamId, StreamUsage};

use super::{FileIndex, Index};

/// The records of a stream up to which each one is looked at.
const EXACT_RECORDS_MAX: u64 = 128;
/// A longer stream is cut into so many parts of equal bytes, and some records stand for each part.
const SAMPLED_PARTS: u64 = 32;
const RECORDS_PER_PART: usize = 4;

/// The payload bytes of some records of a stream, and those of them that count for other streams.
#[derive(Default)]
struct DividedBytes {
    all: u64,
    of_others: u64,
}

impl Index {
    /// The bytes that count for `stream` within `span`.
    pub(crate) fn stream_share(&self, stream: StreamId, span: Span, yielding: &[StreamId]) -> u64 {
        let files: Vec<_> = self.usage_by_file(stream, span).collect();
        let bytes: u64 = files.iter().map(|(_, usage)| usage.bytes).sum();
        let records: u64 = files.iter().map(|(_, usage)| usage.records).sum();

        let of_others: u64 = if records <= EXACT_RECORDS_MAX {
            let divided = files
                .iter()
                .map(|(file, usage)| self.divide(file, usage, 0, usize::MAX, yielding));
            divided.map(|part| part.of_others).sum()
        } else {
            let part_bytes = bytes / SAMPLED_PARTS;
            let middles = (0..SAMPLED_PARTS).map(|part| part * part_bytes + part_bytes / 2);
            let samples = middles.filter_map(|middle| self.divide_at(&files, middle, yielding));
            samples
                .map(|sample| scale(part_bytes, sample.of_others, sample.all))
                .sum()
        };
        bytes.saturating_sub(of_others)
    }

    /// Divides the records that lie about `offset` bytes into `files`.
    fn divide_at(
        &self,
        files: &[(&FileIndex, StreamUsage)],
        mut offset: u64,
        yielding: &[StreamId],
    ) -> Option<DividedBytes> {
        for (file, usage) in files {
            if offset < usage.bytes {
                let skipped = scale(usage.last?.since(usage.first?), offset, usage.bytes);
                return Some(self.divide(file, usage, skipped, RECORDS_PER_PART, yielding));
            }
            offset -= usage.bytes;
        }
        None
    }

    /// Divides at most `count_max` records of `usage`, behind its first `skipped` positions.
    fn divide(
        &self,
        file: &FileIndex,
        usage: &StreamUsage,
        skipped: u64,
        count_max: usize,
        yielding: &[StreamId],
    ) -> DividedBytes {
        let from = usage.first.unwrap_or(Position::FIRST).plus(skipped);
        let positions = file.streams.positions(usage.stream, from);
        let own = positions
            .take_while(|position| Some(*position) <= usage.last)
            .take(count_max)
            .filter(|position| file.replaced.at(*position).is_none());

        let mut divided = DividedBytes::default();
        for (position, slot) in own.filter_map(|at| Some((at, file.slots.find(at)?))) {
            let streams = slot
                .links()
                .saturating_sub(self.trims.count_passed(position));
            let keeps = |stream: &&StreamId| {
                streams > 1
                    && position >= self.trims.of(**stream).swept
                    && file.streams.positions(**stream, position).next() == Some(position)
            };
            let taking = streams.saturating_sub(yielding.iter().filter(keeps).count());

            let payload = u64::from(slot.payload());
            let own = match taking {
                0 => payload.div_ceil(streams.max(1) as u64),
                _ if streams > 1 && yielding.contains(&usage.stream) => 0,
                _ => payload.div_ceil(taking as u64),
            };
            divided.all += payload;
            divided.of_others += payload - own;
        }
        divided
    }
}

/// The fraction `part / whole` of `amount`, where `part` is at most `whole`.
fn scale(amount: u64, part: u64, whole: u64) -> u64 {
    (u128::from(amount) * u128::from(part) / u128::from(whole.max(1))) as u64
}
