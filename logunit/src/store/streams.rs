//! Positions of each stream, by file, and the last ones over all files. Pure.
//!
//! - TAIL-1 A stream's tail holds its last K positions that this store wrote or learned from
//!   others, trimmed (FILE-5), damaged or not. Where some were forgotten (FILE-6), the backpointers
//!   of its lowest entry replace them; if those are unknown, so is the tail.
//!
//! Files list their records without a stream under [`StreamId::NONE`], which has no tail.

use std::collections::BTreeMap;

use milonga_wire::limits::BACKPOINTERS;
use milonga_wire::{Backpointers, Position, Span, StreamId, StreamTrim, StreamUsage};
use smallvec::SmallVec;

use super::format::{array, decode_before, encode_before, u32_at, u64_at};
use super::slots::{RecordSlot, Slots};
use super::tombstones::Tombstones;

/// Positions of one stream that a frozen file stores together.
const CHUNK: usize = 256;

/// Streams of the file being written.
#[derive(Debug, Default)]
pub(super) struct OpenStreams {
    streams: BTreeMap<StreamId, GrowingStream>,
    links: usize,
    chunks: usize,
}

#[derive(Debug)]
struct GrowingStream {
    /// Ascending.
    positions: Vec<Position>,
    /// Payload bytes of each.
    lengths: Vec<u32>,
    /// Backpointers of the first position.
    before: Backpointers,
}

impl OpenStreams {
    /// Adds `position` to `stream`, unless it is there already.
    pub(super) fn put(
        &mut self,
        stream: StreamId,
        position: Position,
        len: u32,
        before: &Backpointers,
    ) {
        let known = self.streams.entry(stream);
        let known = known.or_insert_with(|| GrowingStream {
            positions: Vec::new(),
            lengths: Vec::new(),
            before: before.clone(),
        });

        let positions = &mut known.positions;
        let at = match positions.last() {
            Some(last) if *last >= position => positions.partition_point(|other| *other < position),
            _ => positions.len(),
        };
        if positions.get(at) == Some(&position) {
            return;
        }

        self.chunks += usize::from(positions.len().is_multiple_of(CHUNK));
        self.links += 1;
        if at == 0 {
            known.before = before.clone();
        }
        positions.insert(at, position);
        known.lengths.insert(at, len);
    }

    /// Removes `position` from all streams.
    pub(super) fn remove(&mut self, position: Position) {
        self.streams.retain(|_, known| {
            if let Ok(at) = known.positions.binary_search(&position) {
                known.positions.remove(at);
                known.lengths.remove(at);
            }
            !known.positions.is_empty()
        });
    }

    /// Upper bound for the size of the frozen form, except for gaps above 2^32 positions.
    pub(super) fn bytes_max(&self) -> u64 {
        let befores = self.streams.len() * 8 * BACKPOINTERS;
        (8 + self.links * 5 + self.chunks * (CHUNK_BYTES + 6) + befores) as u64
    }

    pub(super) fn freeze(&self) -> ClosedStreams {
        let mut chunks = Vec::with_capacity(self.chunks);
        let mut blob = Vec::new();
        for (stream, known) in &self.streams {
            for (index, positions) in known.positions.chunks(CHUNK).enumerate() {
                let lengths = &known.lengths[index * CHUNK..][..positions.len()];
                chunks.push(StreamChunk {
                    stream: *stream,
                    first: positions[0],
                    last: positions[positions.len() - 1],
                    count: positions.len() as u32,
                    payload: lengths.iter().copied().fold(0, u32::saturating_add),
                    at: blob.len() as u32,
                });
                // Only the backpointers of a stream's first chunk are used.
                let before = if index == 0 {
                    &known.before
                } else {
                    &Backpointers::Unknown
                };
                encode_before(before, &mut blob);
                for pair in positions.windows(2) {
                    put_varint(&mut blob, pair[1].since(pair[0]));
                }
            }
        }

        ClosedStreams {
            chunks,
            blob: blob.into_boxed_slice(),
        }
    }

    fn from(&self, stream: StreamId, from: Position) -> &[Position] {
        let known = self.streams.get(&stream);
        let positions = known.map_or(&[][..], |known| known.positions.as_slice());
        &positions[positions.partition_point(|position| *position < from)..]
    }
}

#[derive(Copy, Clone, Debug, Eq, PartialEq)]
struct StreamChunk {
    stream: StreamId,
    first: Position,
    last: Position,
    count: u32,
    payload: u32,
    at: u32,
}

const CHUNK_BYTES: usize = 44;

/// Streams of a closed file: chunks in the order of stream and first position, each with its
/// backpointers.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct ClosedStreams {
    chunks: Vec<StreamChunk>,
    blob: Box<[u8]>,
}

impl ClosedStreams {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.chunks.len() as u32).to_le_bytes());
        out.extend_from_slice(&(self.blob.len() as u32).to_le_bytes());
        for chunk in &self.chunks {
            out.extend_from_slice(&chunk.stream.0);
            out.extend_from_slice(&chunk.first.0.to_le_bytes());
            out.extend_from_slice(&chunk.at.to_le_bytes());
            out.extend_from_slice(&chunk.last.0.to_le_bytes());
            out.extend_from_slice(&chunk.count.to_le_bytes());
            out.extend_from_slice(&chunk.payload.to_le_bytes());
        }
        out.extend_from_slice(&self.blob);
    }

    /// Decodes the output of [`ClosedStreams::encode`]; `None` if it is inconsistent, so later code
    /// need not check.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let head = bytes.get(..8)?;
        let count = u32_at(head, 0) as usize;
        let blob = u32_at(head, 4) as usize;
        let table = bytes.get(8..8 + count.checked_mul(CHUNK_BYTES)?)?;
        let blob = bytes.get(8 + table.len()..)?.get(..blob)?;

        let chunks: Vec<StreamChunk> = table
            .as_chunks::<CHUNK_BYTES>()
            .0
            .iter()
            .map(|chunk| StreamChunk {
                stream: StreamId(array(chunk, 0)),
                first: Position(u64_at(chunk, 16)),
                at: u32_at(chunk, 24),
                last: Position(u64_at(chunk, 28)),
                count: u32_at(chunk, 36),
                payload: u32_at(chunk, 40),
            })
            .collect();

        let frozen = Self {
            chunks,
            blob: blob.into(),
        };
        frozen
            .chunks
            .iter()
            .all(|chunk| frozen.is_sound(chunk))
            .then_some(frozen)
    }

    fn is_sound(&self, chunk: &StreamChunk) -> bool {
        let Some((_, mut list)) = self.open(chunk) else {
            return false;
        };
        let count = list.left;
        count > 0 && (&mut list).count() as u64 == count
    }

    fn open(&self, chunk: &StreamChunk) -> Option<(Backpointers, ChunkPositions<'_>)> {
        let bytes = self.blob.get(chunk.at as usize..)?;
        let (before, len) = decode_before(bytes)?;
        let bytes = &bytes[len..];
        let left = chunk.count.into();
        let next = Some(chunk.first);
        Some((before, ChunkPositions { bytes, left, next }))
    }

    fn chunks_of(&self, stream: StreamId) -> &[StreamChunk] {
        let start = self.chunks.partition_point(|chunk| chunk.stream < stream);
        let chunks = &self.chunks[start..];
        &chunks[..chunks.partition_point(|chunk| chunk.stream == stream)]
    }
}

/// Positions of a chunk.
struct ChunkPositions<'a> {
    bytes: &'a [u8],
    left: u64,
    next: Option<Position>,
}

impl Iterator for ChunkPositions<'_> {
    type Item = Position;

    fn next(&mut self) -> Option<Position> {
        if self.left == 0 {
            return None;
        }
        let position = self.next?;
        self.left -= 1;
        if self.left > 0 {
            let step = take_varint(&mut self.bytes);
            self.next = step.map(|step| position.plus(step));
        }
        Some(position)
    }
}

fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Streams of a file.
#[derive(Debug)]
pub(super) enum Streams {
    Growing(OpenStreams),
    Frozen(ClosedStreams),
}

impl Streams {
    /// Positions of `stream` at or after `from`, ascending.
    pub(super) fn positions(
        &self,
        stream: StreamId,
        from: Position,
    ) -> Box<dyn Iterator<Item = Position> + '_> {
        match self {
            Self::Growing(growing) => Box::new(growing.from(stream, from).iter().copied()),
            Self::Frozen(frozen) => {
                let chunks = frozen.chunks_of(stream);
                let first = chunks.partition_point(|chunk| chunk.first <= from);
                let positions = chunks[first.saturating_sub(1)..]
                    .iter()
                    .filter_map(|chunk| frozen.open(chunk))
                    .flat_map(|(_, list)| list);
                Box::new(positions.skip_while(move |position| *position < from))
            }
        }
    }

    pub(super) fn ids(&self) -> Box<dyn Iterator<Item = StreamId> + '_> {
        match self {
            Self::Growing(growing) => Box::new(growing.streams.keys().copied()),
            Self::Frozen(frozen) => Box::new(
                frozen
                    .chunks
                    .chunk_by(|a, b| a.stream == b.stream)
                    .map(|chunks| chunks[0].stream),
            ),
        }
    }

    /// Upper bound for the encoded size of any `links` of its stream positions.
    pub(super) fn part_bytes_max(&self, links: u64) -> u64 {
        let chunks = match self {
            Self::Growing(growing) => growing.chunks,
            Self::Frozen(frozen) => frozen.chunks.len(),
        };
        8 + 5 * links + links.min(chunks as u64) * (CHUNK_BYTES + 1 + 8 * BACKPOINTERS) as u64
    }

    /// Counts the records of `stream` within `span`. Only chunks at its borders are decoded.
    pub(super) fn usage(&self, stream: StreamId, span: Span, slots: &Slots) -> StreamUsage {
        let mut usage = StreamUsage::empty(stream);
        let mut add = |first, last, records: u64, bytes: u64| {
            usage.first.get_or_insert(first);
            usage.last = Some(last);
            usage.records += records;
            usage.bytes += bytes;
        };

        match self {
            Self::Growing(growing) => {
                if let Some(GrowingStream {
                    positions, lengths, ..
                }) = growing.streams.get(&stream)
                {
                    let [from, to] = [span.start, span.end]
                        .map(|border| positions.partition_point(|it| *it < border));
                    if from < to {
                        let bytes = lengths[from..to].iter().copied().map(u64::from).sum();
                        add(
                            positions[from],
                            positions[to - 1],
                            (to - from) as u64,
                            bytes,
                        );
                    }
                }
            }
            Self::Frozen(frozen) => {
                for chunk in frozen.chunks_of(stream) {
                    if span.contains(chunk.first) && span.contains(chunk.last) {
                        add(
                            chunk.first,
                            chunk.last,
                            chunk.count.into(),
                            chunk.payload.into(),
                        );
                    } else if chunk.first < span.end
                        && chunk.last >= span.start
                        && let Some((_, list)) = frozen.open(chunk)
                    {
                        for position in list.filter(|it| span.contains(*it)) {
                            let bytes = slots.find(position).map_or(0, RecordSlot::payload);
                            add(position, position, 1, bytes.into());
                        }
                    }
                }
            }
        }
        usage
    }

    /// Adds the streams of this file to `tails`: their last positions, and the lowest with its
    /// backpointers. The checkpoint has the `collected` ones, unless their stream was forgotten.
    pub(super) fn add_to(&self, tails: &mut Tails, collected: &Tombstones) {
        let mut load = |stream, position, before: Option<&Backpointers>| {
            if stream != StreamId::NONE && !collected.contains(position) {
                tails.load(stream, position, before);
            }
        };

        match self {
            Self::Growing(growing) => {
                for (stream, known) in &growing.streams {
                    load(*stream, known.positions[0], Some(&known.before));
                    for position in known.positions.iter().rev().take(BACKPOINTERS) {
                        load(*stream, *position, None);
                    }
                }
            }
            Self::Frozen(frozen) => {
                for chunks in frozen.chunks.chunk_by(|a, b| a.stream == b.stream) {
                    let stream = chunks[0].stream;
                    if let Some((before, _)) = frozen.open(&chunks[0]) {
                        load(stream, chunks[0].first, Some(&before));
                    }
                    let ends = &chunks[chunks.len().saturating_sub(2)..];
                    let count: usize = ends.iter().map(|chunk| chunk.count as usize).sum();
                    let lists = ends.iter().filter_map(|chunk| frozen.open(chunk));
                    for position in lists
                        .flat_map(|(_, list)| list)
                        .skip(count.saturating_sub(BACKPOINTERS))
                    {
                        load(stream, position, None);
                    }
                }
            }
        }
    }
}

/// Flag of encoded tails with an unknown past.
const UNKNOWN: u8 = 0x80;

/// The last positions of one stream, newest first; at least one.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct Tail {
    positions: SmallVec<Position, BACKPOINTERS>,
    /// True if earlier positions were forgotten and are unknown.
    unknown: bool,
}

impl Tail {
    fn put(&mut self, position: Position) {
        let at = self.positions.partition_point(|other| *other > position);
        if at < BACKPOINTERS && self.positions.get(at) != Some(&position) {
            self.positions.truncate(BACKPOINTERS - 1);
            self.positions.insert(at, position);
        }
        self.unknown &= self.positions.len() < BACKPOINTERS;
    }

    /// Adds the backpointers of the lowest known entry.
    fn extend(&mut self, before: &Backpointers) {
        if self.positions.len() == BACKPOINTERS {
            return;
        }
        match before {
            Backpointers::Known(positions) => {
                for position in positions {
                    self.put(*position);
                }
                // Fewer than K exist only if the stream never had more (8.1).
                self.unknown = false;
            }
            Backpointers::Unknown => self.unknown = true,
        }
    }

    fn newest(&self) -> Position {
        let newest = self.positions.first();
        *newest.expect("a tail begins with a position")
    }

    fn before(&self) -> Backpointers {
        if self.unknown {
            Backpointers::Unknown
        } else {
            Backpointers::Known(self.positions.to_vec())
        }
    }
}

/// The last positions of every stream (TAIL-1).
#[derive(Debug, Default)]
pub(super) struct Tails {
    last: BTreeMap<StreamId, Tail>,
    /// True if streams were dropped, or the file of trimmed streams was lost.
    incomplete: bool,
    /// While loading: the lowest position of each stream, and its backpointers.
    lowest: BTreeMap<StreamId, (Position, Backpointers)>,
}

impl Tails {
    /// Adds a position while loading; the lowest of a file comes with its backpointers.
    fn load(&mut self, stream: StreamId, position: Position, before: Option<&Backpointers>) {
        self.last.entry(stream).or_default().put(position);
        if let Some(before) = before {
            let lowest = self.lowest.entry(stream);
            let lowest = lowest.or_insert_with(|| (position, before.clone()));
            if position < lowest.0 {
                *lowest = (position, before.clone());
            }
        }
    }

    /// Ends loading. Backpointers replace forgotten positions.
    pub(super) fn loaded(&mut self) {
        for (stream, (_, before)) in std::mem::take(&mut self.lowest) {
            if self.incomplete
                && let Some(tail) = self.last.get_mut(&stream)
            {
                tail.extend(&before);
            }
        }
    }

    /// True if streams may be missing.
    pub(super) fn is_incomplete(&self) -> bool {
        self.incomplete
    }

    /// Records that streams may be missing.
    pub(super) fn mark_incomplete(&mut self) {
        self.incomplete = true;
    }

    /// Adds the position of a new entry.
    pub(super) fn put(&mut self, stream: StreamId, position: Position, before: &Backpointers) {
        let fresh = !self.last.contains_key(&stream);
        let tail = self.last.entry(stream).or_default();
        tail.put(position);
        if fresh && self.incomplete {
            tail.extend(before);
        }
    }

    /// Adds another store's tail of a stream, up to `upto`. Returns true if that is new.
    pub(super) fn learn(&mut self, stream: StreamId, other: &Backpointers, upto: Position) -> bool {
        // A tail has at least one position. If it is unknown, the first position stands for the
        // unknown ones.
        let (positions, unknown) = match other {
            Backpointers::Known(positions) => (positions.as_slice(), false),
            Backpointers::Unknown => (&[Position::FIRST][..], true),
        };
        let mut below = positions.iter().filter(|position| **position < upto);
        let Some(newest) = below.next() else {
            return false;
        };

        let tail = self.last.entry(stream).or_default();
        let before = tail.clone();
        tail.put(*newest);
        below.for_each(|position| tail.put(*position));
        tail.unknown |= unknown && tail.positions.len() < BACKPOINTERS;
        *tail != before
    }

    pub(super) fn len(&self) -> usize {
        self.last.len()
    }

    pub(super) fn of(&self, stream: StreamId) -> Backpointers {
        self.last
            .get(&stream)
            .map_or(Backpointers::Known(vec![]), Tail::before)
    }

    pub(super) fn first_from(&self, from: StreamId) -> Option<StreamId> {
        self.last.range(from..).next().map(|(stream, _)| *stream)
    }

    /// Drops the positions of a deleted stream below its trim point.
    pub(super) fn forget(&mut self, StreamTrim { stream, to }: StreamTrim) {
        if let Some(tail) = self.last.get_mut(&stream) {
            tail.positions.retain(|position| *position >= to);
            if tail.positions.is_empty() {
                self.last.remove(&stream);
            }
        }
    }

    /// Drops streams that end below `trimmed`, the lowest first, until at most `count_max` are left
    /// in total (FILE-6).
    pub(super) fn drop_oldest(&mut self, trimmed: Position, count_max: usize) {
        let excess = self.last.len().saturating_sub(count_max);
        if excess == 0 {
            return;
        }

        let ends = self
            .last
            .iter()
            .map(|(stream, tail)| (tail.newest(), *stream));
        let mut ended: Vec<(Position, StreamId)> =
            ends.filter(|(newest, _)| *newest < trimmed).collect();
        ended.sort_unstable();
        for (_, stream) in ended.iter().take(excess) {
            self.last.remove(stream);
            self.incomplete = true;
        }
    }

    /// Appends the tails with positions below `upto` of their stream, in the order of ids.
    /// Returns their number.
    pub(super) fn encode_below(
        &self,
        mut upto: impl FnMut(StreamId) -> Position,
        out: &mut Vec<u8>,
    ) -> u64 {
        let mut count = 0;
        let reaches =
            |tail: &Tail, upto| tail.unknown || tail.positions.iter().any(|at| *at < upto);

        for (stream, tail) in self
            .last
            .iter()
            .filter(|(stream, tail)| reaches(tail, upto(**stream)))
        {
            out.extend_from_slice(&stream.0);
            let unknown = if tail.unknown { UNKNOWN } else { 0 };
            out.push(tail.positions.len() as u8 | unknown);
            put_varint(out, tail.newest().0);
            for pair in tail.positions.windows(2) {
                put_varint(out, pair[0].since(pair[1]));
            }
            count += 1;
        }
        count
    }

    /// Decodes `count` tails of [`Tails::encode_below`]; `None` if they are inconsistent.
    pub(super) fn decode_below(&mut self, mut bytes: &[u8], count: u64) -> Option<()> {
        for _ in 0..count {
            let stream = StreamId(array(bytes.get(..16)?, 0));
            let flags = *bytes.get(16)?;
            bytes = &bytes[17..];
            let held = usize::from(flags & !UNKNOWN);
            if held == 0 || held > BACKPOINTERS {
                return None;
            }

            let mut position = take_varint(&mut bytes)?;
            let tail = self.last.entry(stream).or_default();
            tail.put(Position(position));
            for _ in 1..held {
                position = position.checked_sub(take_varint(&mut bytes)?)?;
                tail.put(Position(position));
            }
            tail.unknown |= flags & UNKNOWN != 0 && tail.positions.len() < BACKPOINTERS;
        }
        bytes.is_empty().then_some(())
    }

    /// A page of tails in the order of ids, and true if there are more.
    pub(super) fn page(
        &self,
        after: Option<StreamId>,
        count_max: usize,
    ) -> (Vec<(StreamId, Backpointers)>, bool) {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = after.map_or(Unbounded, Excluded);
        let mut kept = self.last.range((from, Unbounded));
        let page = kept
            .by_ref()
            .take(count_max)
            .map(|(stream, tail)| (*stream, tail.before()))
            .collect();
        (page, kept.next().is_some())
    }
}
