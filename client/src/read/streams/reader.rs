//! The reader of one stream, through the units' indexes.

use milonga_host::BoxFuture;
use milonga_wire::{Backpointers, Position, Span, StreamId};

use super::bulk::{ProofStart, batch, top_of};
use super::offloaded::OffloadedReader;
use crate::cluster::retry::Unavailable;
use crate::log::Log;
use crate::read::entry::{Entry, EntryKind};
use crate::read::tombstones::KnownTrim;

/// Reads a part of one stream, batch by batch. Dropping a pending call loses nothing.
///
/// Its records are found through the stream indexes of all chains, and proved complete by
/// backpointers, so entries of other streams are not read. Memory use is that of one batch,
/// whatever the length of the stream.
pub struct StreamReader {
    log: Log,
    /// The same client, for reads of the units alone.
    units: Log,
    trim: KnownTrim,
    rest: Span,
    /// The last positions of the stream at the end of the span, if the sequencer named them.
    last: Option<Backpointers>,
    /// Found by the first call.
    top: Option<ProofStart>,
    /// Set while the start of `rest` is in the archive.
    offloaded: Option<OffloadedReader>,
}

impl StreamReader {
    pub(crate) fn new(log: &Log, stream: StreamId, span: Span, last: Option<Backpointers>) -> Self {
        Self {
            log: log.clone(),
            units: log.with_archive_reads(false),
            trim: KnownTrim::new(stream),
            rest: span,
            last,
            top: None,
            offloaded: None,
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
            if self.top.is_none() && !self.rest.is_empty() {
                self.top = Some(self.find_top().await?);
            }
            while !self.rest.is_empty() {
                let entries = match &mut self.offloaded {
                    Some(offloaded) => {
                        let entries = offloaded.next(&self.log).await?;
                        self.rest.start = offloaded.rest.start;
                        self.offloaded.take_if(|it| it.rest.is_empty());
                        entries
                    }
                    None => self.read_units().await?,
                };
                if !entries.is_empty() {
                    return Ok(Some(entries));
                }
            }
            Ok(None)
        })
    }

    /// Reads one batch from the units, perhaps an empty one. It ends where records are offloaded.
    async fn read_units(&mut self) -> Result<Vec<Entry>, Unavailable> {
        let top = self.top.as_ref().expect("the first call has found it");
        let (mut entries, end) = batch(&self.units, &mut self.trim, self.rest.start, top).await?;
        entries.retain(|entry| entry.position < self.rest.end);

        if let Some(at) = entries.iter().position(|it| it.kind == EntryKind::Trimmed) {
            let start = (entries[..at].last()).map_or(self.rest.start, |it| it.position.next());
            let rest = Span::new(start, self.rest.end);
            let opened = Box::pin(OffloadedReader::open(&self.log, self.trim.stream, rest));
            if let Some(offloaded) = opened.await? {
                self.offloaded = Some(offloaded);
                self.rest.start = start;
                entries.truncate(at);
                return Ok(entries);
            }
        }

        self.rest.start = end;
        Ok(entries)
    }

    /// The first record of the stream above the span, or its end. Cuts the span after its last one.
    async fn find_top(&mut self) -> Result<ProofStart, Unavailable> {
        let top = self.rest.end;
        if let Some(Backpointers::Known(named)) = &self.last {
            let newest = named
                .first()
                .map_or(Position::FIRST, |newest| newest.next());
            self.rest.end = newest.clamp(self.rest.start, self.rest.end);
        }
        match &self.last {
            Some(before) => Ok(ProofStart {
                position: top,
                before: before.clone(),
            }),
            None => top_of(&self.units, self.trim.stream, top).await,
        }
    }
}
