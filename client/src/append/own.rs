//! Records that this client appends to streams which it also reads. Its readers take them from
//! here, so that they do not cross the network twice.
//!
//! The records of other clients just below them are kept here, too. They are read while the own
//! ones are written (SUB-7).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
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
    /// Writes and reads in progress, by their first positions.
    in_flight: BTreeMap<(Term, Position), Transfer>,
    /// The records below this position have been requested, if the reader needs them.
    requested_below: (Term, Position),
    written: BTreeMap<(Term, Position), Arc<KeptBatch>>,
    bytes: usize,
    /// Runs before the next request for a token of one of the streams.
    before_token: Option<Box<dyn FnOnce() + Send>>,
}

/// A write or a read in progress.
struct Transfer {
    span: Span,
    ended: CancellationToken,
    /// Set for a write that readers may pass.
    passable: Option<Arc<WriteProgress>>,
}

/// The write of the records of one token.
pub(crate) struct WriteProgress {
    pub(crate) batch: Arc<KeptBatch>,
    pub(crate) ended: CancellationToken,
    /// Set before it ends, if all records are in the log at the positions of the token.
    pub(crate) is_stored: AtomicBool,
    /// Set once a reader has given up waiting for it.
    pub(crate) is_overdue: AtomicBool,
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
    progress: Arc<WriteProgress>,
    readers: Vec<Arc<OwnAppends>>,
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
    pub(crate) fn begin(
        &self,
        token: &Token,
        stamp: Stamp,
        records: &[Bytes],
        is_passable: bool,
    ) -> Option<OwnWrite> {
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

        let progress = Arc::new(WriteProgress {
            batch,
            ended: CancellationToken::new(),
            is_stored: AtomicBool::new(false),
            is_overdue: AtomicBool::new(false),
        });
        for reader in &readers {
            let write = Transfer {
                span: progress.batch.span,
                ended: progress.ended.clone(),
                passable: (is_passable && token.streams.len() == 1).then(|| Arc::clone(&progress)),
            };
            reader
                .0
                .lock()
                .in_flight
                .insert(progress.batch.key(), write);
        }
        Some(OwnWrite { progress, readers })
    }
}

impl WriteProgress {
    /// The first stream of its records.
    pub(crate) fn stream(&self) -> StreamId {
        self.batch.streams[0].stream
    }
}

impl OwnWrite {
    /// Hands the records to the readers if all are in the log, at the positions of their token.
    pub(crate) fn finish(self, positions: &[Option<Position>]) {
        let batch = &self.progress.batch;
        let issued = batch.span.positions().map(Some);
        if !issued.eq(positions.iter().copied()) {
            return;
        }

        self.progress.is_stored.store(true, Ordering::Relaxed);
        for reader in &self.readers {
            reader.0.lock().keep(Arc::clone(batch));
        }
    }
}

impl Drop for OwnWrite {
    fn drop(&mut self) {
        for reader in &self.readers {
            reader.0.lock().in_flight.remove(&self.progress.batch.key());
        }
        self.progress.ended.cancel();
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
        let read = Transfer {
            span: Span::new(first, end),
            ended: ended.clone(),
            passable: None,
        };
        kept.in_flight.insert((term, first), read);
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

    /// Waits for the writes and reads of `term` below `end`, except the passable writes that
    /// `is_passed` selects.
    pub(crate) async fn wait_below(
        &self,
        term: Term,
        end: Position,
        is_passed: impl Fn(StreamId, Span) -> bool,
        clock: &Clock,
        limit: Duration,
    ) {
        let is_needed = |it: &Transfer| {
            it.passable
                .as_ref()
                .is_none_or(|write| !is_passed(write.stream(), it.span))
        };
        self.wait_for(term, end, is_needed, clock, limit).await;
    }

    /// Waits for the writes and reads of `term` at `positions`, which must ascend.
    pub(crate) async fn wait_at(
        &self,
        term: Term,
        positions: &[Position],
        clock: &Clock,
        limit: Duration,
    ) {
        let end = positions.last().map_or(Position::FIRST, |it| it.next());
        let is_needed = |it: &Transfer| {
            let below = positions.partition_point(|position| *position < it.span.start);
            positions.get(below).is_some_and(|next| *next < it.span.end)
        };
        self.wait_for(term, end, is_needed, clock, limit).await;
    }

    /// Transfers that take longer than `limit` are left to the reader from then on: their callers
    /// may have paused.
    async fn wait_for(
        &self,
        term: Term,
        end: Position,
        is_needed: impl Fn(&Transfer) -> bool,
        clock: &Clock,
        limit: Duration,
    ) {
        let keys = (term, Position::FIRST)..(term, end);
        let newest = || {
            let kept = self.0.lock();
            let (_, newest) = kept
                .in_flight
                .range(keys.clone())
                .rfind(|(_, it)| is_needed(it))?;
            Some(newest.ended.clone())
        };
        let all = async {
            while let Some(transfer) = newest() {
                transfer.cancelled().await;
            }
        };

        if newest().is_some() && clock.within(limit, all).await.is_err() {
            let mut kept = self.0.lock();
            kept.in_flight.retain(|key, it| {
                let is_overdue = keys.contains(key) && is_needed(it);
                if is_overdue && let Some(write) = &it.passable {
                    write.is_overdue.store(true, Ordering::Relaxed);
                }
                !is_overdue
            });
        }
    }

    /// The write in progress that has exactly the positions of `span`, if it may be passed.
    pub(crate) fn find_passable(&self, term: Term, span: Span) -> Option<Arc<WriteProgress>> {
        let kept = self.0.lock();
        let found = kept.in_flight.get(&(term, span.start));
        found.filter(|it| it.span == span)?.passable.clone()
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
            .is_some_and(|(_, it)| it.span.contains(position))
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
