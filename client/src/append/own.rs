//! Records that this client appends to streams which it also reads. Its readers take them from
//! here, so that they do not cross the network twice.
//!
//! The records of other clients just below them are kept here, too. They are read while the own
//! ones are written (SUB-7).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use milonga_host::Clock;
use milonga_host::sync::Mutex;
use milonga_wire::limits::SPANS_MAX;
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
    /// Writes and reads in progress by their first position, each with the end of its positions,
    /// and the signal of its own end.
    in_flight: BTreeMap<(Term, Position), (Position, CancellationToken)>,
    /// The records below this position have been requested, if the reader needs them.
    requested_below: (Term, Position),
    written: BTreeMap<(Term, Position), Arc<KeptBatch>>,
    bytes: usize,
    /// Runs before the next request for a token of one of the streams.
    before_token: Option<Box<dyn FnOnce() + Send>>,
}

/// Records at consecutive positions.
pub(crate) struct KeptBatch {
    pub(crate) term: Term,
    pub(crate) span: Span,
    /// Stamp of the first record.
    pub(crate) stamp: Stamp,
    pub(crate) time_ms: u64,
    /// The streams. Those of own records have no backpointers.
    pub(crate) streams: Vec<StreamLink>,
    pub(crate) records: Vec<Bytes>,
}

/// A write that readers wait for, until it is dropped.
pub(crate) struct OwnWrite {
    batch: Arc<KeptBatch>,
    readers: Vec<Arc<OwnAppends>>,
    ended: CancellationToken,
}

/// A read of other clients' records that the reader waits for, until it is dropped.
pub(crate) struct AheadRead {
    /// Ascending, and not empty.
    pub(crate) positions: Vec<Position>,
    term: Term,
    reader: Arc<OwnAppends>,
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
        let batch = Arc::new(KeptBatch {
            term: token.term,
            span: Span::new(token.first, token.first.plus(records.len() as u64)),
            stamp,
            time_ms: token.time_ms,
            streams: streams().map(link).collect(),
            records: records.to_vec(),
        });

        let ended = CancellationToken::new();
        for reader in &readers {
            let write = (batch.span.end, ended.clone());
            reader.0.lock().in_flight.insert(batch.key(), write);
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
        for reader in &self.readers {
            reader.0.lock().keep(Arc::clone(&self.batch));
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

impl AheadRead {
    /// Hands over records that are on all units of their chains.
    pub(crate) fn finish(self, found: impl Iterator<Item = KeptBatch>) {
        let mut kept = self.reader.0.lock();
        found.for_each(|batch| kept.keep(Arc::new(batch)));
    }
}

impl Drop for AheadRead {
    fn drop(&mut self) {
        let key = (self.term, self.positions[0]);
        self.reader.0.lock().in_flight.remove(&key);
        self.ended.cancel();
    }
}

impl OwnAppends {
    /// Begins a read of the positions that lie below a write in progress, and that are neither this
    /// client's nor requested already. `listed` must ascend.
    pub(crate) fn begin_read(self: &Arc<Self>, term: Term, listed: &[Span]) -> Option<AheadRead> {
        let mut kept = self.0.lock();
        let (&newest, _) = kept.in_flight.last_key_value()?;
        let wanted = kept.requested_below..newest;

        let positions = listed.iter().flat_map(|span| span.positions());
        let positions: Vec<_> = positions
            .take(SPANS_MAX)
            .filter(|it| wanted.contains(&(term, *it)) && !kept.expects(term, *it))
            .collect();
        let (first, end) = (*positions.first()?, positions.last()?.next());

        let ended = CancellationToken::new();
        kept.in_flight.insert((term, first), (end, ended.clone()));
        kept.requested_below = (term, end);
        Some(AheadRead {
            positions,
            term,
            reader: Arc::clone(self),
            ended,
        })
    }

    /// Notes that the reader itself requests the records below `end`.
    pub(crate) fn note_requested(&self, term: Term, end: Position) {
        let mut kept = self.0.lock();
        kept.requested_below = kept.requested_below.max((term, end));
    }

    pub(crate) fn before_next_token(&self, hook: impl FnOnce() + Send + 'static) {
        self.0.lock().before_token = Some(Box::new(hook));
    }

    pub(crate) fn add_stream(&self, stream: StreamId) {
        self.0.lock().streams.insert(stream);
    }

    pub(crate) fn remove_stream(&self, stream: StreamId) {
        self.0.lock().streams.remove(&stream);
    }

    /// Waits for the writes and reads of `term` below `end`. Those that take longer than `limit`
    /// are left to the reader from then on: their callers may have paused.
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
            let (_, (_, ended)) = kept.in_flight.range(keys.clone()).next_back()?;
            Some(ended.clone())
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
    pub(crate) fn find(&self, term: Term, position: Position) -> Option<Arc<KeptBatch>> {
        self.0.lock().find(term, position).cloned()
    }

    pub(crate) fn forget_below(&self, term: Term, position: Position) {
        let mut kept = self.0.lock();
        kept.forget_while(|_, oldest| (oldest.term, oldest.span.end) <= (term, position));
    }
}

impl KeptAppends {
    fn keep(&mut self, batch: Arc<KeptBatch>) {
        self.bytes += batch.bytes();
        // A read may have overtaken the token of an own write.
        if let Some(same) = self.written.insert(batch.key(), batch) {
            self.bytes -= same.bytes();
        }
        self.forget_while(|bytes, _| bytes > BYTES_MAX);
    }

    fn find(&self, term: Term, position: Position) -> Option<&Arc<KeptBatch>> {
        let mut below = self
            .written
            .range((term, Position::FIRST)..=(term, position));
        let (_, batch) = below.next_back()?;
        batch.span.contains(position).then_some(batch)
    }

    /// True if the record at `position` is here, or on its way.
    fn expects(&self, term: Term, position: Position) -> bool {
        let mut below = self
            .in_flight
            .range((term, Position::FIRST)..=(term, position));
        below
            .next_back()
            .is_some_and(|(_, (end, _))| position < *end)
            || self.find(term, position).is_some()
    }

    /// Drops batches, oldest first. The condition gets the bytes of all, and the oldest.
    fn forget_while(&mut self, is_unwanted: impl Fn(usize, &KeptBatch) -> bool) {
        while let Some(oldest) = self.written.first_entry()
            && is_unwanted(self.bytes, oldest.get())
        {
            self.bytes -= oldest.remove().bytes();
        }
    }
}

impl KeptBatch {
    fn key(&self) -> (Term, Position) {
        (self.term, self.span.start)
    }

    fn bytes(&self) -> usize {
        self.records.iter().map(|it| it.len() + RECORD_BYTES).sum()
    }
}
