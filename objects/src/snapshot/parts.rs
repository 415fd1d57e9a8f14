//! The parts of a snapshot: where they are cut, and which ones in the log serve again. Pure.
//!
//! The content decides where a part ends, so a change moves only the boundaries next to it.
//!
//! Source: Xia and others, *The Design of Fast Content-Defined Chunking for Data Deduplication
//! Based Storage Systems* (TPDS '20).

use std::collections::{BTreeMap, VecDeque};

use bytes::{Buf, Bytes, BytesMut};
use fastcdc::v2020::FastCDC;
use milonga_wire::Position;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};

/// Bytes of a part, at most.
pub(super) const PART_BYTES_MAX: usize = 512 << 10;
/// Usual bytes of a part.
const PART_BYTES: u64 = 64 << 10;
/// Beyond this number, parts grow, so that the manifest fits a record.
const PARTS_ENOUGH: u64 = 1 << 14;

type PartDigest = [u8; SHA256_OUTPUT_LEN];

/// The identity of a part's content.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct PartSummary {
    pub(super) bytes: usize,
    digest: PartDigest,
}

impl PartSummary {
    pub(super) fn of(part: &[u8]) -> Self {
        let mut summary = Self {
            bytes: part.len(),
            digest: PartDigest::default(),
        };
        let found = digest(&SHA256, part);
        summary.digest.copy_from_slice(found.as_ref());
        summary
    }
}

/// Cuts a snapshot into parts. Holds a copy of only the next few.
pub(super) struct PartCutter<I> {
    rest: I,
    open: Bytes,
    window: BytesMut,
    usual_bytes: usize,
}

impl<I: Iterator<Item = Bytes>> PartCutter<I> {
    /// Begins with the output of an image writer.
    pub(super) fn new(buffers: I, bytes: u64) -> Self {
        let usual_bytes = (bytes / PARTS_ENOUGH).next_power_of_two();
        Self {
            rest: buffers,
            open: Bytes::new(),
            window: BytesMut::new(),
            usual_bytes: usual_bytes.clamp(PART_BYTES, PART_BYTES_MAX as u64) as usize,
        }
    }

    /// Cuts the next part off, and adds it to `crc`; `None` at the end.
    pub(super) fn cut(&mut self, crc: &mut crc32fast::Hasher) -> Option<PartSummary> {
        while self.window.len() < PART_BYTES_MAX {
            if self.open.is_empty() {
                let Some(next) = self.rest.next() else { break };
                self.open = next;
            }
            let now = self.open.len().min(PART_BYTES_MAX);
            self.window.extend_from_slice(&self.open[..now]);
            self.open.advance(now);
        }

        let usual = self.usual_bytes;
        let mut cuts = FastCDC::new(&self.window, usual / 4, usual, PART_BYTES_MAX);
        let part = &self.window[..cuts.next()?.length];
        crc.update(part);
        let summary = PartSummary::of(part);
        self.window.advance(summary.bytes);
        Some(summary)
    }
}

/// A search for the parts of a new snapshot among those in the log, from low to high.
///
/// A stream has one trim point, so a reused part keeps all later ones. Those that the snapshot does
/// not use are its garbage.
pub(super) struct PartSearch {
    /// Indexes of the parts that were not found yet.
    wanted: BTreeMap<PartSummary, VecDeque<usize>>,
    /// Positions of the parts that were found, by index.
    pub(super) found: BTreeMap<usize, Position>,
    live_bytes: usize,
    garbage_bytes: usize,
}

impl PartSearch {
    pub(super) fn new(parts: &[PartSummary]) -> Self {
        let mut wanted = BTreeMap::<_, VecDeque<_>>::new();
        for (index, part) in parts.iter().enumerate() {
            wanted.entry(*part).or_default().push_back(index);
        }
        Self {
            wanted,
            found: BTreeMap::new(),
            live_bytes: parts.iter().map(|part| part.bytes).sum(),
            garbage_bytes: 0,
        }
    }

    /// Takes note of the next part in the log.
    pub(super) fn offer(&mut self, position: Position, part: PartSummary) {
        if let Some(index) = self.wanted.get_mut(&part).and_then(VecDeque::pop_front) {
            self.found.insert(index, position);
        } else if !self.found.is_empty() {
            self.garbage_bytes += part.bytes;
        }
    }

    /// True if the found parts would keep more garbage than the snapshot has bytes.
    pub(super) fn is_wasteful(&self) -> bool {
        self.garbage_bytes > self.live_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A snapshot reuses the parts of one that an earlier release wrote only if both cut alike.
    #[test]
    fn parts_end_where_every_release_ends_them() {
        let numbers: Vec<u32> = (0..60_000).collect();
        let content = Bytes::from(format!("{numbers:?}"));
        let mut cutter = PartCutter::new([content.clone()].into_iter(), content.len() as u64);
        let mut crc = crc32fast::Hasher::new();

        let parts = std::iter::from_fn(|| cutter.cut(&mut crc));

        let lengths: Vec<usize> = parts.map(|part| part.bytes).collect();
        assert_eq!(lengths, [158_935, 20_353, 66_363, 123_520, 39_719]);
    }
}
