//! Records that this client appends to streams which it also reads. Its readers take them from
//! here, so that they do not cross the network twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use milonga_host::Clock;
use milonga_host::sync::Mutex;
use milonga_wire::{Backpointers, Position, Span, Stamp, StreamId, StreamLink, Term, Token};
use tokio_util::sync::CancellationToken;

/// Bytes of unread records that one reader keeps. It reads older ones from the units.
const BYTES_MAX: usize = 32 << 20;
/// Estimated memory of a record, beside its payload.
const RECORD_BYTES: usize = 256;

/// The readers of a client that keep its appends.
#[derive(Default)]
pub(crate) struct OwnReaders(Mutex<Vec<Weak<OwnAppends>>>);

/// The recent appends to the streams of one reader.
#[derive(Default)]
pub(crate) struct OwnAppends(Mutex<KeptAppends>);

#[derive(Default)]
struct KeptAppends {
    streams: BTreeSet<StreamId>,
    /// Writes in progress by their first position, each with the signal of its end.
    in_flight: BTreeMap<(Term, Position), CancellationToken>,
    written: BTreeMap<(Term, Position), Arc<OwnBatch>>,
    bytes: usize,
    /// Runs before the next request for a token of one of the streams.
    before_token: Option<Box<dyn FnOnce() + Send>>,
}

/// Records at consecutive positions.
pub(crate) struct OwnBatch {
    pub(crate) term: Term,
    pub(crate) span: Span,
    /// Stamp of the first record.
    pub(crate) stamp: Stamp,
    pub(crate) time_ms: u64,
    /// The streams, without backpointers.
    pub(crate) streams: Vec<StreamLink>,
    pub(crate) records: Vec<Bytes>,
}

/// A write that readers wait for, until it is dropped.
pub(crate) struct OwnWrite {
    batch: Arc<OwnBatch>,
    readers: Vec<Arc<OwnAppends>>,
    ended: CancellationToken,
}

impl OwnReaders {
    pub(crate) fn add(&self) -> Arc<OwnAppends> {
        let reader = Arc::default();
        let mut all = self.0.lock();
        all.retain(|it| it.strong_count() > 0);
        all.push(Arc::downgrade(&reader));
        reader
    }

    /// Tells the readers of `streams` that a token is about to be requested.
    pub(crate) fn expect_token(&self, streams: &[StreamId]) {
        let take_hook = |reader: &Weak<OwnAppends>| {
            let reader = reader.upgrade()?;
            let kept = &mut *reader.0.lock();
            kept.before_token
                .take_if(|_| streams.iter().any(|it| kept.streams.contains(it)))
        };
        let hooks: Vec<_> = self.0.lock().iter().filter_map(take_hook).collect();
        hooks.into_iter().for_each(|hook| hook());
    }

    /// Notes that `records` are written at the positions of `token`; `None` if no reader has any of
    /// their streams.
    pub(crate) fn begin(&self, token: &Token, stamp: Stamp, records: &[Bytes]) -> Option<OwnWrite> {
        let streams = || token.streams.iter().map(|link| link.stream);
        let is_concerned = |reader: &Arc<OwnAppends>| {
            let kept = reader.0.lock();
            streams().any(|stream| kept.streams.contains(&stream))
        };

        let all = self.0.lock();
        let readers: Vec<_> = all
            .iter()
            .filter_map(Weak::upgrade)
            .filter(is_concerned)
            .collect();
        drop(all);
        if readers.is_empty() {
            return None;
        }

        let link = |stream| StreamLink {
            stream,
            backpointers: Backpointers::Unknown,
        };
        let batch = Arc::new(OwnBatch {
            term: token.term,
            span: Span::new(token.first, token.first.plus(records.len() as u64)),
            stamp,
            time_ms: token.time_ms,
            streams: streams().map(link).collect(),
            records: records.to_vec(),
        });

        let ended = CancellationToken::new();
        for reader in &readers {
            reader.0.lock().in_flight.insert(batch.key(), ended.clone());
        }
        Some(OwnWrite {
            batch,
            readers,
            ended,
        })
    }
}

impl OwnWrite {
    /// Hands the records to the readers if all are in the log, at the positions of their token.
    pub(crate) fn finish(self, positions: &[Option<Position>]) {
        let issued = self.batch.span.positions().map(Some);
        if !issued.eq(positions.iter().copied()) {
            return;
        }
        let bytes = self.batch.bytes();
        for reader in &self.readers {
            let mut kept = reader.0.lock();
            kept.bytes += bytes;
            kept.written
                .insert(self.batch.key(), Arc::clone(&self.batch));
            kept.forget_while(|bytes, _| bytes > BYTES_MAX);
        }
    }
}

impl Drop for OwnWrite {
    fn drop(&mut self) {
        for reader in &self.readers {
            reader.0.lock().in_flight.remove(&self.batch.key());
        }
        self.ended.cancel();
    }
}

impl OwnAppends {
    pub(crate) fn before_next_token(&self, hook: impl FnOnce() + Send + 'static) {
        self.0.lock().before_token = Some(Box::new(hook));
    }

    pub(crate) fn add_stream(&self, stream: StreamId) {
        self.0.lock().streams.insert(stream);
    }

    pub(crate) fn remove_stream(&self, stream: StreamId) {
        self.0.lock().streams.remove(&stream);
    }

    /// Waits for the writes of `term` below `end`. Those that take longer than `limit` count as
    /// writes of other clients from then on: their callers may have paused.
    pub(crate) async fn wait_below(
        &self,
        term: Term,
        end: Position,
        clock: &Clock,
        limit: Duration,
    ) {
        let keys = (term, Position::FIRST)..(term, end);
        let newest = || {
            let kept = self.0.lock();
            Some(kept.in_flight.range(keys.clone()).next_back()?.1.clone())
        };
        let all = async {
            while let Some(write) = newest() {
                write.cancelled().await;
            }
        };
        if newest().is_some() && clock.within(limit, all).await.is_err() {
            self.0.lock().in_flight.retain(|key, _| !keys.contains(key));
        }
    }

    /// The batch that holds `position`.
    pub(crate) fn find(&self, term: Term, position: Position) -> Option<Arc<OwnBatch>> {
        let kept = self.0.lock();
        let mut below = kept
            .written
            .range((term, Position::FIRST)..=(term, position));
        let (_, batch) = below.next_back()?;
        batch.span.contains(position).then(|| Arc::clone(batch))
    }

    pub(crate) fn forget_below(&self, term: Term, position: Position) {
        let mut kept = self.0.lock();
        kept.forget_while(|_, oldest| (oldest.term, oldest.span.end) <= (term, position));
    }
}

impl KeptAppends {
    /// Drops batches, oldest first. The condition gets the bytes of all, and the oldest.
    fn forget_while(&mut self, is_unwanted: impl Fn(usize, &OwnBatch) -> bool) {
        while let Some(oldest) = self.written.first_entry()
            && is_unwanted(self.bytes, oldest.get())
        {
            self.bytes -= oldest.remove().bytes();
        }
    }
}

impl OwnBatch {
    fn key(&self) -> (Term, Position) {
        (self.term, self.span.start)
    }

    fn bytes(&self) -> usize {
        self.records.iter().map(|it| it.len() + RECORD_BYTES).sum()
    }
}
