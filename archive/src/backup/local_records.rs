//! Reads the records that a restore copies to the units, if it leaves the offloaded ones in the
//! archive. Of most old chunks it fetches only the front.

use std::collections::BTreeSet;

use milonga_client::control::transfer::SavedEntries;
use milonga_client::{Position, Span, StreamId, TrimTable};
use milonga_host::sync::Mutex;

use super::chunk::ChunkRef;
use super::index::BackupIndex;
use super::outcome::StoreError;
use super::selection::{ChunkSource, FetchRoute};
use super::shared_store::SharedStore;
use super::version::read_chunk;

/// The records of a backup that are neither trimmed nor offloaded.
pub(super) struct LocalRecords {
    /// The trim points and the offload points.
    pub(super) dropped: TrimTable,
    /// The highest offload point. Chunks above it are fetched whole.
    pub(super) sparse_below: Position,
    /// The streams that have any, in the order of their ids, with the spans that they lie in.
    spans: Vec<(StreamId, Span)>,
    /// The names of chunks without any. The check before the copy finds them.
    empty: Mutex<BTreeSet<String>>,
}

impl LocalRecords {
    /// `None` if a log with these `trims` and `offloads` leaves no record in the archive.
    pub(super) fn new(index: &BackupIndex, trims: TrimTable, offloads: &TrimTable) -> Option<Self> {
        let raised = offloads.points().filter(|it| trims.is_raised_by(*it));
        let sparse_below = raised.map(|it| it.to).max()?;
        let mut dropped = trims;
        dropped.extend(offloads.with_tails());

        let streams: BTreeSet<_> = index.streams.keys().chain([&StreamId::NONE]).collect();
        let local = |stream: &StreamId| {
            let kept = Span::new(dropped.point_of(*stream), Position(u64::MAX));
            let span = kept.intersect(index.span_of(*stream));
            (!span.is_empty()).then_some((*stream, span))
        };
        Some(Self {
            spans: streams.into_iter().filter_map(local).collect(),
            dropped,
            sparse_below,
            empty: Mutex::default(),
        })
    }

    /// The entries of `chunk`, in which all others may be tombstones; `None` if it is damaged.
    pub(super) async fn read(
        &self,
        store: &SharedStore,
        chunk: ChunkRef,
    ) -> Result<Option<Vec<SavedEntries>>, StoreError> {
        if chunk.span.start >= self.sparse_below {
            return read_chunk(store, chunk).await;
        }
        if self.empty.lock().contains(&chunk.name()) {
            return Ok(Some(vec![SavedEntries::Tombstones(chunk.span)]));
        }

        let within = |(stream, span): &(StreamId, Span)| {
            Some((*stream, span.intersect(chunk.span))).filter(|(_, it)| !it.is_empty())
        };
        let wanted: Vec<_> = self.spans.iter().filter_map(within).collect();
        let route = FetchRoute::Store(store);
        let Some(found) = ChunkSource { route, chunk }.read(&wanted).await? else {
            return Ok(None);
        };

        let entries = self.fill_gaps(chunk.span, found);
        if let [SavedEntries::Tombstones(_)] = entries[..] {
            self.empty.lock().insert(chunk.name());
        }
        Ok(Some(entries))
    }

    /// The local records among those `found`, and tombstones for the rest of `span`.
    fn fill_gaps(&self, span: Span, found: Vec<SavedEntries>) -> Vec<SavedEntries> {
        let records = found
            .into_iter()
            .filter_map(|it| it.within(span))
            .flat_map(|it| it.without_dead(&self.dropped))
            .filter(|it| matches!(it, SavedEntries::Records(..)));
        let gap =
            |start, end| (start < end).then(|| SavedEntries::Tombstones(Span::new(start, end)));

        let (mut entries, mut end) = (vec![], span.start);
        for records in records {
            entries.extend(gap(end, records.span().start));
            end = records.span().end;
            entries.push(records);
        }
        entries.extend(gap(end, span.end));
        entries
    }
}
