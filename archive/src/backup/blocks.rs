//! The blocks of a chunk of format 2: its entries, sorted by stream and then by position. Pure.
//!
//! ```text
//! in the log   a0 b1 a2 c3 a4 (a,d)5 a6 ✗7
//! blocks       │ ✗7 │ a0 a2 a4 │ (a,d)5 a6 │ b1 c3 d5→a │
//! ```
//! A large stream has blocks of its own, and small ones share theirs. So the reader of one stream
//! fetches little else, and the table in the chunk's front grows with bytes, not with streams. A
//! record of several streams is stored under its first, and the others have a link to it. Junk,
//! tombstones and records without a stream are stored under [`StreamId::NONE`].
//!
//! Source: the blocks and the index of a sorted string table, in Bigtable (OSDI '06), "Building
//! Blocks".

use std::ops::Range;

use bytes::Bytes;
use milonga_client::control::transfer::SavedEntries;
use milonga_client::{Position, Span, StreamId};
use serde::{Deserialize, Serialize};

use super::object::{BlockRef, ObjectFront, ObjectPacker};
use super::part::{ChunkPart, PART_BYTES};

/// The weight from which a stream has blocks of its own, and at which a shared block ends.
const SHARED_BLOCK_BYTES: u64 = 16 << 10;
/// The weight at which a block of one stream ends. Larger ones would compress only a little better.
const OWN_BLOCK_BYTES: u64 = 256 << 10;
/// The most that the blocks of a chunk hold after decompression. A writer stays below a quarter.
const CONTENT_BYTES_MAX: u64 = 64 << 20;

/// The front of a chunk. Its head is the table of the blocks, in their order.
pub(super) type ChunkFront = ObjectFront<Vec<BlockEntry>>;

/// A block, with the stream and position at which it begins, and those at which it ends.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct BlockEntry {
    start: (StreamId, Position),
    end: (StreamId, Position),
    pub(super) place: BlockRef,
}

/// The numbers of the blocks that may have something of `stream` within `span`.
pub(super) fn blocks_of(front: &ChunkFront, stream: StreamId, span: Span) -> Range<usize> {
    if span.is_empty() {
        return 0..0;
    }
    let blocks = &front.head;
    blocks.partition_point(|it| it.end <= (stream, span.start))
        ..blocks.partition_point(|it| it.start < (stream, span.end))
}

/// An item in the head of a block. The bytes of all records follow the head.
#[derive(Serialize, Deserialize)]
enum BlockItem<P> {
    Part(P),
    /// The records at these positions are stored under that stream.
    Link(Span, StreamId),
}

/// An item on its way into a block.
struct SortedItem<'a> {
    stream: StreamId,
    span: Span,
    item: BlockItem<&'a ChunkPart>,
    payload: &'a [u8],
}

impl SortedItem<'_> {
    fn weight(&self) -> u64 {
        PART_BYTES + self.payload.len() as u64
    }
}

/// Writes `parts`, whose records have `payloads`, as blocks, and returns their table.
pub(super) fn pack(
    parts: &[ChunkPart],
    payloads: &[u8],
    packer: &mut ObjectPacker<'_>,
) -> Vec<BlockEntry> {
    let items = sort_by_stream(parts, payloads);

    let mut content = vec![];
    let write_block = |items: &[SortedItem<'_>]| {
        let head: Vec<_> = items.iter().map(|it| (it.stream, &it.item)).collect();
        content.clear();
        postcard::serialize_with_flavor(&head, &mut content).expect("all lengths are known");
        for item in items {
            content.extend_from_slice(item.payload);
        }

        let (first, last) = (&items[0], &items[items.len() - 1]);
        BlockEntry {
            start: (first.stream, first.span.start),
            end: (last.stream, last.span.end),
            place: packer.add_block(&content),
        }
    };
    divide(&items).into_iter().map(write_block).collect()
}

fn sort_by_stream<'a>(parts: &'a [ChunkPart], mut payloads: &'a [u8]) -> Vec<SortedItem<'a>> {
    let mut items = Vec::with_capacity(parts.len());
    for part in parts {
        let (streams, bytes) = match part {
            ChunkPart::Records(slice) => (&slice.streams[..], slice.payload_bytes() as usize),
            ChunkPart::Junk(_) | ChunkPart::Tombstones(_) => (&[][..], 0),
        };
        let home = streams.first().map_or(StreamId::NONE, |it| it.stream);
        let span = part.span();

        items.push(SortedItem {
            stream: home,
            span,
            item: BlockItem::Part(part),
            payload: payloads
                .split_off(..bytes)
                .expect("each record has its bytes"),
        });
        items.extend(streams.iter().skip(1).map(|link| SortedItem {
            stream: link.stream,
            span,
            item: BlockItem::Link(span, home),
            payload: &[],
        }));
    }

    // The sort is stable, and the parts ascend.
    items.sort_by_key(|it| it.stream);
    items
}

/// Cuts sorted `items` into blocks, none of which is empty.
fn divide<'a, 'b>(items: &'a [SortedItem<'b>]) -> Vec<&'a [SortedItem<'b>]> {
    let mut ends = vec![0];
    let (mut at, mut open) = (0, 0);
    for stream in items.chunk_by(|one, next| one.stream == next.stream) {
        let weight: u64 = stream.iter().map(SortedItem::weight).sum();
        let is_large = weight >= SHARED_BLOCK_BYTES;
        if is_large {
            ends.push(at);
            open = 0;
        }

        for item in stream {
            at += 1;
            open += item.weight();
            if open >= OWN_BLOCK_BYTES {
                ends.push(at);
                open = 0;
            }
        }
        if is_large || open >= SHARED_BLOCK_BYTES {
            ends.push(at);
            open = 0;
        }
    }

    ends.push(at);
    ends.dedup();
    ends.windows(2).map(|it| &items[it[0]..it[1]]).collect()
}

/// The content of blocks of one chunk.
#[derive(Default)]
pub(super) struct BlockContents {
    pub(super) entries: Vec<SavedEntries>,
    /// Each is a stream, positions of its records, and the stream under which they are stored.
    pub(super) links: Vec<(StreamId, Span, StreamId)>,
    bytes: u64,
}

impl BlockContents {
    /// Adds `block` from the `fetched` bytes of its chunk, which come with their offset. Returns
    /// `None` if it is damaged.
    pub(super) fn add(
        &mut self,
        front: &ChunkFront,
        block: &BlockEntry,
        fetched: (u64, &[u8]),
    ) -> Option<()> {
        let content = front.unpack_block(&block.place, fetched, CONTENT_BYTES_MAX - self.bytes)?;
        self.bytes += content.len() as u64;

        let (head, payloads): (Vec<(StreamId, BlockItem<ChunkPart>)>, _) =
            postcard::take_from_bytes(&content).ok()?;
        let mut payloads: Bytes = content.slice_ref(payloads);
        for (stream, item) in head {
            match item {
                BlockItem::Part(part) => self.entries.push(part.with_bytes(&mut payloads)?),
                BlockItem::Link(span, home) => self.links.push((stream, span, home)),
            }
        }
        payloads.is_empty().then_some(())
    }
}

/// All entries of a whole `object`, in the order of their positions; `None` if it is damaged.
pub(super) fn unpack(front: &ChunkFront, object: &[u8]) -> Option<Vec<SavedEntries>> {
    let mut contents = BlockContents::default();
    for block in &front.head {
        contents.add(front, block, (0, object))?;
    }

    contents.entries.sort_by_key(|it| it.span().start);
    Some(contents.entries)
}
