//! The reader of one stream: scans short parts, and reads long ones, and those with large entries,
//! through the indexes.

use milonga_host::BoxFuture;
use milonga_wire::{Backpointers, Position, Span, StreamId};

use super::bulk::{ProofStart, batch, names_all_from, top_of};
use super::scan::{SCAN_POSITIONS, StreamScan};
use crate::cluster::retry::Unavailable;
use crate::log::Log;
use crate::read::entry::Entry;
use crate::read::tombstones::KnownTrim;

/// Reads a part of one stream, batch by batch. Dropping a pending call loses nothing.
///
/// Long parts are found through the stream indexes of all chains, and proved complete by
/// backpointers, so entries of other streams are not read. Memory use is that of one batch,
/// whatever the length of the stream.
pub struct StreamReader {
    log: Log,
    trim: KnownTrim,
    rest: Span,
    /// The last positions of the stream at the end of the span, if the sequencer named them.
    last: Option<Backpointers>,
    /// Chosen by the first call.
    plan: Option<ReadPlan>,
    /// Spans up to this length are scanned.
    pub(super) scan_positions: u64,
}

enum ReadPlan {
    Scan(StreamScan),
    Bulk(ProofStart),
}

impl StreamReader {
    pub(crate) fn new(log: &Log, stream: StreamId, span: Span, last: Option<Backpointers>) -> Self {
        Self {
            log: log.clone(),
            trim: KnownTrim::new(stream),
            rest: span,
            last,
            plan: None,
            scan_positions: SCAN_POSITIONS,
        }
    }

    /// Treats the records below `trim_point`, as from [`Log::stream_trimmed`], as trimmed. Call it
    /// before the first read.
    ///
    /// Without this, the reader may still return trimmed records that another of their streams
    /// keeps. It never leaves one out without a marker.
    pub fn trimmed_to(mut self, trim_point: Position) -> Self {
        self.trim.raise(trim_point);
        self
    }

    /// The next entries, at least one, or `None` at the end.
    ///
    /// # Errors
    /// [`Unavailable`]. Call again to continue.
    pub async fn next(&mut self) -> Result<Option<Vec<Entry>>, Unavailable> {
        self.read_next().await
    }

    fn read_next(&mut self) -> BoxFuture<'_, Result<Option<Vec<Entry>>, Unavailable>> {
        Box::pin(async move {
            let top = loop {
                match &mut self.plan {
                    None => self.plan = Some(self.choose_plan().await?),
                    Some(ReadPlan::Bulk(top)) => break top,
                    Some(ReadPlan::Scan(scan)) => {
                        if let Some(rest) = scan.rest_of_large() {
                            self.rest.start = rest;
                            self.plan = Some(ReadPlan::Bulk(self.top(self.rest.end).await?));
                        } else {
                            if scan.is_in_doubt() {
                                let top =
                                    top_of(&self.log, self.trim.stream, self.rest.end).await?;
                                scan.set_last(top.before);
                            }
                            match scan.next().await? {
                                Some(entries) if entries.is_empty() => {}
                                found => return Ok(found),
                            }
                        }
                    }
                }
            };
            while !self.rest.is_empty() {
                let (mut entries, end) =
                    batch(&self.log, &mut self.trim, self.rest.start, top).await?;
                self.rest.start = end;
                entries.retain(|entry| entry.position < self.rest.end);
                if !entries.is_empty() {
                    return Ok(Some(entries));
                }
            }
            Ok(None)
        })
    }

    /// Chooses a scan for a short span, unless `last` names all new positions, else the indexes.
    async fn choose_plan(&mut self) -> Result<ReadPlan, Unavailable> {
        let top = self.rest.end;
        if let Some(Backpointers::Known(named)) = &self.last {
            let newest = named
                .first()
                .map_or(Position::FIRST, |newest| newest.next());
            self.rest.end = newest.clamp(self.rest.start, self.rest.end);
        }
        let start = self.rest.start;
        let is_named = |last: &Backpointers| matches!(last, Backpointers::Known(named) if names_all_from(named, start));
        let log = &self.log;
        let last = &self.last;
        if self.rest.len() <= self.scan_positions && !last.as_ref().is_some_and(is_named) {
            let scan = StreamScan::new(log, self.trim, self.rest, last.clone());
            return Ok(ReadPlan::Scan(scan));
        }
        Ok(ReadPlan::Bulk(self.top(top).await?))
    }

    /// The record of the stream at or above `top`, or the end of the stream, as far as it is known.
    async fn top(&self, top: Position) -> Result<ProofStart, Unavailable> {
        match &self.last {
            Some(before) => Ok(ProofStart {
                position: top,
                before: before.clone(),
            }),
            None => top_of(&self.log, self.trim.stream, top).await,
        }
    }
}
