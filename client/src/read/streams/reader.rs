//! The reader of one stream, through the units' indexes.

use milonga_host::BoxFuture;
use milonga_wire::{Backpointers, Position, Span, StreamId};

use super::bulk::{ProofStart, batch, top_of};
use crate::cluster::retry::Unavailable;
use crate::log::Log;
use crate::read::entry::Entry;
use crate::read::tombstones::KnownTrim;

/// Reads a part of one stream, batch by batch. Dropping a pending call loses nothing.
///
/// Its records are found through the stream indexes of all chains, and proved complete by
/// backpointers, so entries of other streams are not read. Memory use is that of one batch,
/// whatever the length of the stream.
pub struct StreamReader {
    log: Log,
    trim: KnownTrim,
    rest: Span,
    /// The last positions of the stream at the end of the span, if the sequencer named them.
    last: Option<Backpointers>,
    /// Found by the first call.
    top: Option<ProofStart>,
}

impl StreamReader {
    pub(crate) fn new(log: &Log, stream: StreamId, span: Span, last: Option<Backpointers>) -> Self {
        Self {
            log: log.clone(),
            trim: KnownTrim::new(stream),
            rest: span,
            last,
            top: None,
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
            while let Some(top) = self.top.as_ref().filter(|_| !self.rest.is_empty()) {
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
            None => top_of(&self.log, self.trim.stream, top).await,
        }
    }
}
