//! Reads the listed positions of many streams together, in as few calls as possible.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use milonga_wire::limits::SPANS_MAX;
use milonga_wire::{Backpointers, Position, Span, StreamId, Term};

use crate::append::own::{KeptBatch, OwnAppends};
use crate::cluster::retry::Unavailable;
use crate::log::Log;
use crate::read::entry::{Entry, EntryKind};
use crate::read::{ReadMode, read_first};

/// Payload bytes after which a batch ends.
const BATCH_BYTES: usize = if cfg!(test) { 4 } else { 8 << 20 };

/// The part of one stream that a read asks for.
pub(crate) struct StreamPart {
    pub(crate) stream: StreamId,
    pub(crate) from: Position,
    /// Its last positions, at the end of the read or later.
    pub(crate) last: Option<Backpointers>,
    /// All positions of the part that may hold its records, if they are known.
    pub(crate) positions: Option<Vec<Span>>,
}

/// A reader of the parts whose positions are known. Dropping a pending call loses nothing.
#[derive(Default)]
pub(super) struct ListedReader {
    parts: BTreeMap<StreamId, StreamPart>,
    /// The unread positions of all parts, ascending.
    rest: VecDeque<Span>,
    /// This client's own appends, and the term in which the positions were issued.
    own: Option<(Arc<OwnAppends>, Term)>,
}

impl ListedReader {
    pub(super) fn new(parts: Vec<StreamPart>, own: Option<(Arc<OwnAppends>, Term)>) -> Self {
        let mut reader = Self {
            parts: parts.into_iter().map(|part| (part.stream, part)).collect(),
            rest: VecDeque::new(),
            own,
        };
        reader.list_from(Position::FIRST);
        reader
    }

    pub(super) fn is_done(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads one batch. Returns its records and lost positions, perhaps none, and the rest of each
    /// part that only the reader of its stream can explain (SUB-6).
    pub(super) async fn next(
        &mut self,
        log: &Log,
    ) -> Result<(Vec<Entry>, Vec<StreamPart>), Unavailable> {
        let mut entries = self.read_front(log).await?;
        let next = entries
            .last()
            .map_or(Position::FIRST, |it| it.position.next());

        let mut doubted = vec![];
        entries.retain(|entry| {
            let from = entry.position;
            match &entry.kind {
                EntryKind::Data { streams, .. } | EntryKind::Withheld { streams, .. } => {
                    let mut parts = streams.iter().filter_map(|it| self.parts.get(&it.stream));
                    parts.any(|part| part.from <= from)
                }
                EntryKind::Unknown => self.parts.values().any(|part| part.lists(from)),
                EntryKind::Junk { .. } => false,
                EntryKind::Trimmed | EntryKind::Collected | EntryKind::Unwritten => {
                    self.parts.retain(|_, part| {
                        let is_doubted = part.lists(from);
                        if is_doubted {
                            let last = part.last.take();
                            doubted.push(StreamPart {
                                stream: part.stream,
                                from,
                                last,
                                positions: None,
                            });
                        }
                        !is_doubted
                    });
                    false
                }
            }
        });

        if doubted.is_empty() {
            self.skip_to(next);
        } else {
            self.list_from(next);
        }
        Ok((entries, doubted))
    }

    /// The entries at the first unread positions.
    async fn read_front(&self, log: &Log) -> Result<Vec<Entry>, Unavailable> {
        let positions = self.rest.iter().flat_map(|span| span.positions());
        let mut positions: Vec<_> = positions.take(SPANS_MAX).collect();
        let mut kept = vec![];
        if let Some(((own, term), last)) = self.own.as_ref().zip(positions.last()) {
            let limit = log.options.hole_wait_max;
            own.wait_at(*term, &positions, &log.host().clock, limit)
                .await;
            own.note_requested(*term, last.next());
            positions.retain(|position| {
                let found = own
                    .find(*term, *position)
                    .map(|it| own_entry(&it, *position));
                let is_foreign = found.is_none();
                kept.extend(found);
                is_foreign
            });
        }

        // The reader of each stream explains its tombstones, and fetches far less for that.
        let log = &log.with_archive_reads(false);
        let mut entries = read_first(log, &positions, BATCH_BYTES, ReadMode::Recent).await?;
        if let Some(unread) = positions.get(entries.len()) {
            kept.retain(|entry| entry.position < *unread);
        }
        entries.append(&mut kept);
        entries.sort_by_key(|entry| entry.position);
        Ok(entries)
    }

    /// Collects the positions of all parts from `next` on, each once.
    fn list_from(&mut self, next: Position) {
        let lists = self.parts.values().flat_map(|part| &part.positions);
        let mut spans: Vec<Span> = lists.flatten().copied().collect();
        spans.sort_unstable();
        self.rest.clear();
        for span in spans {
            match self.rest.back_mut() {
                Some(last) if span.start <= last.end => last.end = last.end.max(span.end),
                Some(_) | None => self.rest.push_back(span),
            }
        }
        self.skip_to(next);
    }

    fn skip_to(&mut self, next: Position) {
        let passed = self.rest.partition_point(|span| span.end <= next);
        self.rest.drain(..passed);
        if let Some(first) = self.rest.front_mut() {
            first.start = first.start.max(next);
        }
    }
}

impl StreamPart {
    fn lists(&self, position: Position) -> bool {
        let spans = self.positions.as_deref().unwrap_or_default();
        let index = spans.partition_point(|span| span.end <= position);
        spans.get(index).is_some_and(|span| span.contains(position))
    }
}

pub(super) fn own_entry(batch: &KeptBatch, position: Position) -> Entry {
    let index = position.since(batch.span.start);
    let kind = EntryKind::Data {
        term: batch.term,
        stamp: batch.stamp.plus(index as u32),
        time_ms: batch.time_ms,
        streams: batch.streams.clone(),
        payload: batch.records[index as usize].clone(),
    };
    Entry { position, kind }
}
