//! The index of a partition: the place of each batch in the log. Pure.
//!
//! ```text
//! offsets    0 … 1,023    1,024 … 2,047    2,048 …
//! in memory  summary      summary          the tail: an entry for each batch
//! in the log   └▶ page      └▶ page
//! ```
//! Pages are updates in the partition's own stream, above the batches that they list. A lookup
//! that needs a page fails with its name; the caller loads it, and tries again.
//!
//! - KAFKA-20 A page replaces only the batches from which it was made. Each change of a batch
//!   lowers the count or raises the highest position of a summary, so equal summaries prove that.
//! - KAFKA-21 A page lists only batches whose transactions have ended, with all aborts among them.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use milonga_objects::{ImageError, ImageReader, ImageWriter};
use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use crate::topics::partitions::page::{
    AbortedTransaction, BatchEntry, BatchSummary, IndexPage, UpdatePlace,
};

/// Batches in a page.
const PAGE_BATCHES_MAX: usize = 4_096;
/// Number of small pages that are merged into one.
const MERGED_PAGES: usize = 8;
/// Usual bytes of a page's summary, of an entry, and of an abort in a snapshot.
const SAVED_PAGE_BYTES: usize = 48;
const SAVED_ENTRY_BYTES: usize = 10;
const SAVED_ABORT_BYTES: usize = 16;

/// A page in the log.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct PageRef {
    /// The place of the update that holds the page.
    pub place: UpdatePlace,
    /// The batches of the page that count. Earlier ones were deleted.
    pub batches: BatchSummary,
}

/// A lookup has to be repeated with this page loaded.
#[derive(Debug, Eq, PartialEq)]
pub struct MissingPage(pub PageRef);

/// The result of a search in the index, or the page that it still needs.
pub type Lookup<T> = Result<T, MissingPage>;

/// The pages that were loaded for a lookup, by their places and first offsets.
#[derive(Default)]
pub struct LoadedPages(BTreeMap<(UpdatePlace, u64), IndexPage>);

impl LoadedPages {
    /// Adds the page that `name` refers to, without its deleted batches.
    pub fn insert(&mut self, name: &PageRef, mut page: IndexPage) {
        page.batches.retain(|it| it.offset >= name.batches.first);
        self.0.insert((name.place, name.batches.first), page);
    }

    /// Returns the page that `name` refers to.
    ///
    /// # Errors
    /// [`MissingPage`] names a page that must be loaded first.
    pub fn get(&self, name: &PageRef) -> Lookup<&IndexPage> {
        self.0
            .get(&(name.place, name.batches.first))
            .ok_or(MissingPage(*name))
    }

    /// The number of loaded pages.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// True if no page is loaded.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The places of a partition's batches, by offset.
#[derive(Debug, Default)]
pub struct BatchIndex {
    pages: VecDeque<PageRef>,
    /// The batches behind the last page.
    tail: IndexPage,
}

impl BatchIndex {
    /// The pages in the log, in the order of their offsets.
    pub fn pages(&self) -> &VecDeque<PageRef> {
        &self.pages
    }

    /// The summary of all batches.
    pub fn summary(&self) -> Option<BatchSummary> {
        let paged = self.pages.iter().map(|it| it.batches);
        paged.chain(self.tail_summary()).reduce(BatchSummary::join)
    }

    /// The summary of the batches that are in no page yet, if there are any.
    pub fn tail_summary(&self) -> Option<BatchSummary> {
        BatchSummary::of(&self.tail.batches)
    }

    /// The bytes of all batches.
    pub fn bytes(&self) -> u64 {
        self.summary().map_or(0, |it| it.bytes)
    }

    /// The summary of the batches that begin in a range of offsets.
    ///
    /// # Errors
    /// [`MissingPage`] names a page that must be loaded first.
    pub fn summarize(
        &self,
        offsets: Range<u64>,
        loaded: &LoadedPages,
    ) -> Lookup<Option<BatchSummary>> {
        let part_of = |page: &IndexPage| {
            let below = page.batches_below(offsets.end).iter();
            BatchSummary::of(below.filter(|it| it.offset >= offsets.start))
        };

        let mut parts = vec![];
        for page in self.pages_from(offsets.start) {
            if offsets.is_empty() || page.batches.first >= offsets.end {
                break;
            }
            if offsets.contains(&page.batches.first) && offsets.contains(&page.batches.last) {
                parts.push(page.batches);
            } else {
                parts.extend(part_of(loaded.get(page)?));
            }
        }

        Ok(parts
            .into_iter()
            .chain(part_of(&self.tail))
            .reduce(BatchSummary::join))
    }

    /// The page with the first batch that ends above an offset, or else the tail.
    ///
    /// # Errors
    /// [`MissingPage`] names a page that must be loaded first.
    pub fn page_from<'a>(&'a self, offset: u64, loaded: &'a LoadedPages) -> Lookup<&'a IndexPage> {
        self.pages_from(offset)
            .next()
            .map_or(Ok(&self.tail), |it| loaded.get(it))
    }

    /// The last page that begins below an offset.
    pub fn page_below(&self, offset: u64) -> Option<PageRef> {
        self.pages_below(offset).next().copied()
    }

    /// The first matching batch that ends above an offset. `matches` must also hold for the summary
    /// of each page with such a batch.
    ///
    /// # Errors
    /// [`MissingPage`] names a page that must be loaded first.
    pub fn find(
        &self,
        from: u64,
        matches: impl Fn(&BatchSummary) -> bool,
        loaded: &LoadedPages,
    ) -> Lookup<Option<BatchEntry>> {
        let search = |page: &IndexPage| {
            page.batches_from(from)
                .iter()
                .copied()
                .find(|it| matches(&it.summary()))
        };
        for page in self.pages_from(from).filter(|it| matches(&it.batches)) {
            if let Some(found) = search(loaded.get(page)?) {
                return Ok(Some(found));
            }
        }
        Ok(search(&self.tail))
    }

    /// Like [`BatchIndex::find`], for the last batch that begins below an offset.
    pub(crate) fn find_last(
        &self,
        below: u64,
        matches: impl Fn(&BatchSummary) -> bool,
        loaded: &LoadedPages,
    ) -> Lookup<Option<BatchEntry>> {
        let search = |page: &IndexPage| {
            page.batches_below(below)
                .iter()
                .copied()
                .rfind(|it| matches(&it.summary()))
        };

        if let Some(found) = search(&self.tail) {
            return Ok(Some(found));
        }
        for page in self.pages_below(below).filter(|it| matches(&it.batches)) {
            if let Some(found) = search(loaded.get(page)?) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// The batches that may have the record with the greatest time in a range of offsets: one that
    /// begins below the range, since its newest record may lie there, and the newest of the rest.
    pub(crate) fn newest_batches(
        &self,
        offsets: Range<u64>,
        loaded: &LoadedPages,
    ) -> Lookup<Vec<BatchEntry>> {
        if offsets.is_empty() {
            return Ok(vec![]);
        }
        let first = self.find(offsets.start, |_| true, loaded)?;
        let cut = first.filter(|it| it.offset < offsets.start);
        let from = cut.map_or(offsets.start, |it| it.end());
        let newest = match self.summarize(from..offsets.end, loaded)? {
            Some(rest) => self.find(from, |it| it.latest_ms >= rest.latest_ms, loaded)?,
            None => None,
        };
        Ok(cut.into_iter().chain(newest).collect())
    }

    /// The end of the oldest batches that have at most so many bytes together.
    pub(crate) fn end_within(&self, mut bytes: u64, loaded: &LoadedPages) -> Lookup<u64> {
        let mut end = 0;
        for page in &self.pages {
            let Some(rest) = bytes.checked_sub(page.batches.bytes) else {
                break;
            };
            bytes = rest;
            end = page.batches.end;
        }
        if bytes == 0 {
            return Ok(end);
        }

        for batch in &self.page_from(end, loaded)?.batches {
            let Some(rest) = bytes.checked_sub(batch.bytes.into()) else {
                break;
            };
            bytes = rest;
            end = batch.end();
        }
        Ok(end)
    }

    /// The end of the last batch that needs a record below a position. Reads no page below it.
    ///
    /// # Errors
    /// [`MissingPage`] names a page that must be loaded first.
    pub fn end_below(&self, position: Position, loaded: &LoadedPages) -> Lookup<Option<u64>> {
        match self.find_last(u64::MAX, |it| it.lowest < position, loaded) {
            Err(MissingPage(page)) if page.batches.highest < position => Ok(Some(page.batches.end)),
            found => Ok(found?.map(|it| it.end())),
        }
    }

    /// The next page, if the tail has at least so many batches below an offset.
    pub(crate) fn next_page(&self, below: u64, batches_min: usize) -> Option<IndexPage> {
        let count = self.tail.batches.partition_point(|it| it.end() <= below);
        let batches = &self.tail.batches[..count.min(PAGE_BATCHES_MAX)];
        (batches.len() >= batches_min).then(|| IndexPage::new(batches.to_vec(), &self.tail.aborted))
    }

    /// One page in the place of several small ones, if there are enough in a row.
    ///
    /// # Errors
    /// [`MissingPage`] names a page that must be loaded first.
    pub fn merged_page(&self, loaded: &LoadedPages) -> Lookup<Option<IndexPage>> {
        let mut row = 0;
        let last = self.pages.iter().position(|page| {
            let is_small = page.batches.count < (PAGE_BATCHES_MAX / MERGED_PAGES) as u64;
            row = if is_small { row + 1 } else { 0 };
            row == MERGED_PAGES
        });
        let Some(last) = last else {
            return Ok(None);
        };

        let mut merged = IndexPage::default();
        for page in self.pages.range(last + 1 - MERGED_PAGES..=last) {
            merged.extend(loaded.get(page)?);
        }
        Ok(Some(merged))
    }

    /// The first page without its batches below the offset `start`, if it has any.
    pub(crate) fn narrowed_page(
        &self,
        start: u64,
        loaded: &LoadedPages,
    ) -> Lookup<Option<PageRef>> {
        let Some(first) = self.pages.front().filter(|it| it.batches.first < start) else {
            return Ok(None);
        };
        let rest = BatchSummary::of(loaded.get(first)?.batches_from(start));
        Ok(rest
            .map(|batches| PageRef { batches, ..*first })
            .filter(|it| it != first))
    }

    pub(crate) fn push(&mut self, batch: BatchEntry) {
        self.tail.batches.push(batch);
    }

    pub(crate) fn push_abort(&mut self, aborted: AbortedTransaction) {
        self.tail.aborted.push(aborted);
    }

    /// Drops the pages, and the batches of the tail, that lie wholly below an offset. Returns the
    /// bytes of their batches.
    pub fn trim(&mut self, start: u64) -> u64 {
        let count = self.pages.partition_point(|it| it.batches.end <= start);
        let paged: u64 = self.pages.drain(..count).map(|it| it.batches.bytes).sum();
        paged + self.trim_tail(start)
    }

    /// Applies the result of `BatchIndex::narrowed_page`, unless it is outdated. Returns the
    /// bytes of the dropped batches.
    pub fn narrow(&mut self, rest: PageRef) -> u64 {
        match self.pages.front_mut() {
            Some(first)
                if first.place == rest.place && first.batches.first < rest.batches.first =>
            {
                let before = std::mem::replace(first, rest);
                before.batches.bytes.saturating_sub(rest.batches.bytes)
            }
            Some(_) | None => 0,
        }
    }

    /// Puts a page, or nothing, in the place of whole pages or of the beginning of the tail.
    /// Returns false if those have changed (KAFKA-20).
    pub fn replace(&mut self, old: BatchSummary, new: Option<PageRef>) -> bool {
        let from = self.pages.partition_point(|it| it.batches.end <= old.first);
        let to = self
            .pages
            .partition_point(|it| it.batches.first < old.end)
            .max(from);
        let paged = self.pages.range(from..to).map(|it| it.batches);
        let present = paged.chain(BatchSummary::of(self.tail.batches_below(old.end)));
        let is_unchanged = present.reduce(BatchSummary::join) == Some(old);
        let fits = |new: BatchSummary| {
            new.first >= old.first && new.end <= old.end && new.lowest >= old.lowest
        };
        if !is_unchanged || new.is_some_and(|it| !fits(it.batches)) {
            return false;
        }

        self.pages.drain(from..to);
        self.trim_tail(old.end);
        if let Some(new) = new {
            self.pages.insert(from, new);
        }
        true
    }

    /// An estimate of the bytes that [`BatchIndex::snapshot`] writes.
    pub(crate) fn snapshot_bytes(&self) -> usize {
        self.pages.len() * SAVED_PAGE_BYTES
            + self.tail.batches.len() * SAVED_ENTRY_BYTES
            + self.tail.aborted.len() * SAVED_ABORT_BYTES
    }

    /// Writes the tail and the references to the pages.
    pub fn snapshot(&self, to: &mut ImageWriter) {
        to.write(&self.tail.encode());
        self.pages.iter().for_each(|page| to.write(page));
    }

    pub(crate) fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let tail =
            IndexPage::decode(&from.read_required::<Bytes>()?).ok_or_else(|| ImageError {
                why: "its index is malformed".to_owned(),
            })?;
        let pages = from.read_rest::<PageRef, _>()?;
        Ok(Self { pages, tail })
    }

    fn trim_tail(&mut self, start: u64) -> u64 {
        let IndexPage { batches, aborted } = &mut self.tail;
        let count = batches.partition_point(|it| it.end() <= start);
        let bytes = batches.drain(..count).map(|it| u64::from(it.bytes)).sum();
        aborted.retain(|it| it.marker >= start);
        batches.shrink_to(2 * batches.len());
        aborted.shrink_to(2 * aborted.len());
        bytes
    }

    /// The pages that end above an offset.
    pub fn pages_from(&self, offset: u64) -> impl Iterator<Item = &PageRef> {
        self.pages
            .range(self.pages.partition_point(|it| it.batches.end <= offset)..)
    }

    /// The pages that begin below an offset, the last one first.
    fn pages_below(&self, offset: u64) -> impl Iterator<Item = &PageRef> {
        let count = self.pages.partition_point(|it| it.batches.first < offset);
        self.pages.range(..count).rev()
    }
}
