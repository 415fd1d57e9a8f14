//! Footer of a closed file: its index, stored at the end. Pure.
//!
//! ```text
//! … │ free │ footer │ trailer: tag, checksum, footer's offset, length and checksum │ end of file
//! ```
//! Both checksums start from the file's key, so the old footer of a recycled file does not verify.
//! A damaged footer costs a scan of its file.

use milonga_wire::{Position, Span, Term};

use super::format::{
    FileKey, LISTED_BYTES, ListedFile, PAGE, StoreState, decode_listed, encode_listed, u32_at,
    u64_at,
};
use super::index::FileIndex;
use super::slots::{self, Slots};
use super::streams::{self, Streams};

pub(super) const TRAILER: usize = 40;
const MAGIC: u64 = 0x7265_7469_6172_746d;
const FIXED: usize = StoreState::BYTES + 48;

/// Metadata of a file, besides its index.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct FileSummary {
    /// The store's state after the last batch.
    pub(super) state: StoreState,
    /// The batch before the first one.
    pub(super) after: u64,
    /// The first batch.
    pub(super) first: u64,
    /// The last batch.
    pub(super) last: u64,
    /// End of the last batch.
    pub(super) data_end: u64,
    /// True if all batches between them are present and undamaged.
    pub(super) whole: bool,
    /// The files of appends that existed when this one was begun, or the files whose survivors it
    /// holds.
    pub(super) listed: Vec<ListedFile>,
}

impl FileSummary {
    /// The summary of a file without batches.
    pub(super) fn empty() -> Self {
        Self {
            state: StoreState::default(),
            after: 0,
            first: 0,
            last: 0,
            data_end: PAGE,
            whole: true,
            listed: Vec::new(),
        }
    }
}

/// Upper bound for the size of footer and trailer.
pub(super) fn bytes_max(index_bytes: u64, files: usize) -> u64 {
    (FIXED + TRAILER + files * LISTED_BYTES + 20) as u64 + index_bytes
}

/// Encodes footer and trailer, which end with the file.
pub(super) fn encode(
    key: &FileKey,
    size: u64,
    summary: &FileSummary,
    index: &FileIndex,
) -> Option<Vec<u8>> {
    let (Slots::Frozen(slots), Streams::Frozen(streams)) = (&index.slots, &index.streams) else {
        return None;
    };

    let mut out = Vec::new();
    out.extend_from_slice(&summary.state.encode());
    let numbers = [
        summary.first,
        summary.last,
        summary.data_end,
        index.end.0,
        summary.after,
    ];
    put(&mut out, &numbers);
    out.extend_from_slice(&u32::from(summary.whole).to_le_bytes());
    out.extend_from_slice(&(summary.listed.len() as u32).to_le_bytes());
    out.extend_from_slice(&encode_listed(&summary.listed));

    out.extend_from_slice(&(index.junk.len() as u32).to_le_bytes());
    out.extend_from_slice(&(index.damaged.len() as u32).to_le_bytes());
    out.extend_from_slice(&(index.notes.len() as u32).to_le_bytes());
    put(&mut out, &index.notes);
    for (span, term) in index.junk.iter() {
        put(&mut out, &[span.start.0, span.end.0, term.0]);
    }
    for (span, ()) in index.damaged.iter() {
        put(&mut out, &[span.start.0, span.end.0]);
    }
    slots.encode(&mut out);
    streams.encode(&mut out);

    let len = out.len() as u64;
    let start = size.checked_sub(len + TRAILER as u64)?;
    let sum = key.crc(&out);
    let at = out.len();
    out.extend_from_slice(&(MAGIC ^ key.salt).to_le_bytes());
    out.extend_from_slice(&[0; 8]);
    out.extend_from_slice(&start.to_le_bytes());
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(&u64::from(sum).to_le_bytes());
    let trailer_sum = key.crc(&out[at + 16..]);
    out[at + 8..at + 12].copy_from_slice(&trailer_sum.to_le_bytes());
    Some(out)
}

fn put(out: &mut Vec<u8>, numbers: &[u64]) {
    for number in numbers {
        out.extend_from_slice(&number.to_le_bytes());
    }
}

/// Position of a footer.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(super) struct FooterTrailer {
    pub(super) start: u64,
    pub(super) len: u64,
    sum: u32,
}

impl FooterTrailer {
    /// Decodes the trailer from the last `bytes` of a file of `size` bytes.
    pub(super) fn decode(key: &FileKey, size: u64, bytes: &[u8]) -> Option<Self> {
        if bytes.len() != TRAILER
            || u64_at(bytes, 0) != MAGIC ^ key.salt
            || u32_at(bytes, 8) != key.crc(&bytes[16..])
        {
            return None;
        }
        let trailer = Self {
            start: u64_at(bytes, 16),
            len: u64_at(bytes, 24),
            sum: u32_at(bytes, 32),
        };
        let end = trailer.start.checked_add(trailer.len)?;
        (end.checked_add(TRAILER as u64)? == size).then_some(trailer)
    }

    /// Decodes the footer, if it verifies.
    pub(super) fn footer(&self, key: &FileKey, bytes: &[u8]) -> Option<(FileSummary, FileIndex)> {
        if key.crc(bytes) != self.sum {
            return None;
        }

        let fixed = bytes.get(..FIXED)?;
        let numbers = &fixed[StoreState::BYTES..];
        let mut rest = &bytes[FIXED..];
        let mut take = |len: usize| {
            let (taken, behind) = rest.split_at_checked(len)?;
            rest = behind;
            Some(taken)
        };

        let listed = decode_listed(take(u32_at(numbers, 44) as usize * LISTED_BYTES)?);
        let counts = take(12)?;
        let mut index = FileIndex {
            end: Position(u64_at(numbers, 24)),
            notes: take(u32_at(counts, 8) as usize * 8)?
                .as_chunks::<8>()
                .0
                .iter()
                .map(|note| u64_at(note, 0))
                .collect(),
            ..FileIndex::default()
        };
        for junk in take(u32_at(counts, 0) as usize * 24)?.as_chunks::<24>().0 {
            index.junk.insert(span(junk), Term(u64_at(junk, 16)));
        }
        for damaged in take(u32_at(counts, 4) as usize * 16)?.as_chunks::<16>().0 {
            index.damaged.insert(span(damaged), ());
        }

        let (slots, len) = slots::ClosedSlots::decode(rest)?;
        index.slots = Slots::Frozen(slots);
        index.streams = Streams::Frozen(streams::ClosedStreams::decode(&rest[len..])?);
        let summary = FileSummary {
            state: StoreState::decode(fixed),
            after: u64_at(numbers, 32),
            first: u64_at(numbers, 0),
            last: u64_at(numbers, 8),
            data_end: u64_at(numbers, 16),
            whole: u32_at(numbers, 40) != 0,
            listed,
        };
        Some((summary, index))
    }
}

fn span(bytes: &[u8]) -> Span {
    Span::new(Position(u64_at(bytes, 0)), Position(u64_at(bytes, 8)))
}
