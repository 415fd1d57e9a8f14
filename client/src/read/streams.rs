//! Streams: the entries that name a stream id. The units' indexes find them, and backpointers prove
//! that none is missing. Where they do not, every position is read.
//!
//! - C8 A part of a stream is complete: an entry is left out only if backpointers prove that there
//!   is none, or if every position was read.
//! - C9 Trimmed positions are reported only if they may have held entries of the stream (H26).
//!
//! Source: Tango (SOSP '13), "Streaming CORFU": a reader strides back over the last K positions of
//! the stream.

mod bulk;
mod listed;
mod merge;
mod offloaded;
mod passed;
mod pick;
mod reader;
mod scan;

use milonga_host::BoxFuture;
use milonga_wire::{Backpointers, Span, StreamId};

pub(crate) use self::listed::StreamPart;
pub use self::merge::{MergedEntry, MergedReader};
pub use self::passed::PassedWrite;
pub use self::reader::StreamReader;
use crate::cluster::retry::Unavailable;
use crate::log::Log;
use crate::read::entry::Entry;

impl Log {
    /// Reads the records of `stream` in `span`, batch by batch. Like [`Log::read_stream`], for
    /// streams of any length. Sends nothing yet.
    pub fn stream_reader(
        &self,
        stream: StreamId,
        span: Span,
        last: Option<&Backpointers>,
    ) -> StreamReader {
        StreamReader::new(self, stream, span, last.cloned())
    }

    /// Reads the records of `stream` in `span`, in order. `last` is the sequencer's answer for the
    /// stream at `span.end` ([`Log::end_of`]), if known.
    ///
    /// An entry marks each place where records may be missing: trimmed (one entry per range, at its
    /// start), lost, or unwritten if this client does not resolve holes. Junk and records of other
    /// streams are left out. Offloaded records come from the archive, as of term 0.
    ///
    /// # Errors
    /// [`Unavailable`].
    pub fn read_stream<'a>(
        &'a self,
        stream: StreamId,
        span: Span,
        last: Option<&'a Backpointers>,
    ) -> BoxFuture<'a, Result<Vec<Entry>, Unavailable>> {
        Box::pin(async move {
            let mut reader = self.stream_reader(stream, span, last);
            let mut entries = vec![];
            while let Some(some) = reader.next().await? {
                entries.extend(some);
            }
            Ok(entries)
        })
    }
}

#[cfg(test)]
mod tests;
