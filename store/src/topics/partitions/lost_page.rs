//! Rebuilds a lost page of the index from the updates in its range of positions. Pure.
//!
//! An update does not say whether it took place, nor at which offset. So each one that may have
//! added a batch is counted as if it had.
//!
//! - KAFKA-23 A rebuilt page counts only if its range has no loss and no rewritten batch, and it
//!   matches the summary of the lost one. It then has all of that page's batches and no others, so
//!   every offset is as before.

use std::collections::BTreeMap;

use crate::topics::partitions::page::{
    AbortedTransaction, BatchEntry, BatchSummary, IndexPage, UpdatePlace,
};
use crate::topics::partitions::partition::PartitionUpdate;
use crate::topics::records::batch::BatchHeader;

/// Collects the batches of a lost page from the updates of its partition.
pub struct PageBuilder {
    lost: BatchSummary,
    page: IndexPage,
    /// The first offset in this page of each producer's open transaction.
    open: BTreeMap<i64, u64>,
}

impl PageBuilder {
    /// Begins to rebuild the page that had the summary `lost`.
    pub fn new(lost: BatchSummary) -> Self {
        Self {
            lost,
            page: IndexPage::default(),
            open: BTreeMap::new(),
        }
    }

    /// Takes the next update. Returns false if the page cannot be rebuilt.
    pub fn add(&mut self, place: UpdatePlace, update: &PartitionUpdate) -> bool {
        let start = (self.lost.first, self.lost.earliest_ms);
        let (offset, time_ms) = self
            .page
            .batches
            .last()
            .map_or(start, |it| (it.end(), it.latest_ms));
        let Some(batch) = update.batch(time_ms) else {
            return true;
        };
        let Some(header) = BatchHeader::parse(&batch) else {
            return true;
        };

        let producer = header.producer;
        if let PartitionUpdate::End { committed, .. } = update {
            let first = self.open.remove(&producer).unwrap_or(offset);
            if !committed {
                self.page.aborted.push(AbortedTransaction {
                    marker: offset,
                    first,
                    producer,
                });
            }
        } else if header.is_transactional() {
            self.open.entry(producer).or_insert(offset);
        }

        self.page
            .batches
            .push(BatchEntry::new(offset, place, &header, batch.len()));
        !matches!(update, PartitionUpdate::Store { .. })
            && self.page.batches.len() as u64 <= self.lost.count
    }

    /// The page, if it matches (KAFKA-23). Its neighbours know the aborts that reach beyond it;
    /// `after` is `None` if that page is lost as well.
    pub fn finish(mut self, before: &IndexPage, after: Option<&IndexPage>) -> Option<IndexPage> {
        if BatchSummary::of(&self.page.batches) != Some(self.lost)
            || after.is_none() && !self.open.is_empty()
        {
            return None;
        }
        let aborted = &mut self.page.aborted;
        aborted.extend(&before.aborted);
        aborted.extend(after.iter().flat_map(|it| &it.aborted));
        aborted.sort_unstable();
        aborted.dedup_by_key(|it| it.marker);
        Some(IndexPage::new(self.page.batches, aborted))
    }
}
