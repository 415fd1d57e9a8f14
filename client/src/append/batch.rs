//! Writes one batch: takes a token, writes the slices down their chains, and retries until the
//! outcome is known.
//!
//! ```text
//!  records ─▶ token(term, first, count) ─▶ slices, one per stripe ─▶ head … tail ─▶ appended
//!                 ▲                               │ taken at the head: complete the other entry
//!                 │                               │ the term ended: resolve the positions there
//!                 └────── proved not in the log ◀─┘
//! ```
//! C3: a token is used in its own term only, and a new one is taken only for records that are
//! proved not to be in the log. If records were sent, and neither can be proved by the deadline,
//! the result is [`AppendError::Unknown`]. From far away, the records travel while their positions
//! are issued (`append/early.rs`).
//!
//! On the wire a slice is a [`BatchSlice`].
//!
//! Source: CORFU (NSDI '12), "Append"; the three outcomes are this project's own.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use milonga_host::{BoxFuture, join_all};
use milonga_wire::{
    BatchSlice, ConfirmedEnd, DecidedLayout, HealthReport, Payload, Position, Refusal,
    SequencerReply, Span, Stamp, StreamId, Term, Token,
};

use crate::append::early::{PostedBatch, is_stored, post};
use crate::append::outcome::{BatchOutcome, RecordOrder, StreamsBefore};
use crate::append::queue::is_small;
use crate::append::resume::resolve;
use crate::append::room::{full_everywhere, full_unit_of};
use crate::append::rounds::AppendRound;
use crate::append::saved::{RecordOutcome, RecordRange};
use crate::append::search::find_batch;
use crate::append::shared_write::write_shared;
use crate::append::token::token_request;
use crate::append::trouble::find_broken_link;
use crate::chain::{ChainClient, NewSlice, WriteResult};
use crate::cluster::calls::{ServerFailure, unexpected};
use crate::cluster::metrics::observe;
use crate::cluster::retry::{Backoff, Interruption, Unavailable};
use crate::log::Log;

/// One batch in progress.
struct BatchAppend<'a> {
    log: &'a Log,
    records: &'a [Bytes],
    streams: &'a [StreamId],
    /// Stamp of the first record.
    stamp: Stamp,
    backoff: Backoff,
    positions: Vec<Option<Position>>,
    before: Option<StreamsBefore>,
    time_ms: Option<u64>,
    /// The records, if they travel before their positions are known.
    posted: Option<PostedBatch>,
    /// The way in which the slices of the newest token are written first.
    attempt: FirstAttempt,
    round: Option<Arc<AppendRound>>,
    /// Set while units may know positions of the records that this client never received: their
    /// term, and a lower bound.
    unlocated: Option<(Term, Position)>,
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum FirstAttempt {
    Alone,
    /// With other batches of its round.
    Shared,
    /// Units may have stored the records already (PAR-14).
    Posted,
}

/// Positions of the records.
enum IssuedPositions {
    New {
        decided: Arc<DecidedLayout>,
        token: Token,
    },
    /// Positions of an earlier term, where units have the records.
    Earlier(BatchSlice),
}

/// The outcome of one slice.
struct SliceOutcome {
    /// One outcome per record.
    outcomes: Vec<RecordOutcome>,
    /// An error that makes a retry useless, or the last one before the deadline.
    stop: Option<Unavailable>,
}

impl SliceOutcome {
    fn all(slice: &BatchSlice, outcome: RecordOutcome, stop: Option<Unavailable>) -> Self {
        Self {
            outcomes: vec![outcome; slice.lengths.len()],
            stop,
        }
    }
}

/// The records of a batch that are not known to be in the log.
#[derive(Default)]
struct Unfinished {
    /// Ranges of record numbers that are proved not to be in the log.
    absent: Vec<(u32, u32)>,
    /// Records that may be in the log.
    unknown: Vec<RecordRange>,
    /// An error that makes a retry useless.
    stop: Option<Unavailable>,
}

/// Appends one batch that is within the limits. Its slices are written in parallel, or one
/// after the other.
pub(crate) fn write_batch<'a>(
    log: &'a Log,
    records: &'a [Bytes],
    streams: &'a [StreamId],
    deadline: Duration,
    order: RecordOrder,
) -> BoxFuture<'a, BatchOutcome> {
    // Boxed: most appends wait for a batch that another task writes, and must not reserve space
    // for their own.
    Box::pin(BatchAppend::new(log, records, streams, deadline).write_all(order))
}

/// Appends one ordered batch under a given stamp.
pub(crate) async fn write_batch_as(
    log: &Log,
    stamp: Stamp,
    records: &[Bytes],
    streams: &[StreamId],
) -> BatchOutcome {
    let append = BatchAppend {
        stamp,
        ..BatchAppend::new(log, records, streams, log.options.deadline)
    };
    Box::pin(append.write_all(RecordOrder::Kept)).await
}

impl<'a> BatchAppend<'a> {
    fn new(
        log: &'a Log,
        records: &'a [Bytes],
        streams: &'a [StreamId],
        deadline: Duration,
    ) -> Self {
        let host = &log.shared.host;
        Self {
            log,
            records,
            streams,
            stamp: Stamp {
                session: log.session(),
                request: log.shared.requests.fetch_add(1, Ordering::Relaxed),
                record: 0,
            },
            backoff: Backoff::new(&host.clock, &host.random, deadline),
            positions: vec![None; records.len()],
            before: None,
            time_ms: None,
            posted: None,
            attempt: FirstAttempt::Alone,
            round: None,
            unlocated: None,
        }
    }

    /// Takes tokens and writes slices until every record is in the log.
    async fn write_all(mut self, order: RecordOrder) -> BatchOutcome {
        self.round = if is_small(self.records) {
            Some(self.log.join_round().await)
        } else {
            self.log.shared.rounds.bypass();
            None
        };
        let began = self.log.shared.host.clock.now();
        let first_layout = self.log.shared.layouts.known();
        // Units audit changes of users, which they recognise by the streams of a write.
        if !self.streams.iter().any(|stream| stream.is_secret()) {
            self.posted = post(self.log, self.stamp, || join_records(self.records));
        }

        // Ranges of record numbers that are proved not to be in the log yet.
        let mut missing = vec![(0, self.records.len() as u32)];
        while let Some((from, to)) = missing.pop() {
            let asked = self.log.host().clock.now();
            let positions = match self.take_token(from, to).await {
                Ok(positions) => positions,
                Err(why) => return self.finish(vec![], Some(why)),
            };
            let issued = self.log.host().clock.now();
            observe(&self.log.shared.metrics.token, issued.since(asked));

            let unfinished = match positions {
                IssuedPositions::New { decided, token } => {
                    let slices = self.cut_slices(&decided, &token, from);
                    let part = from as usize..to as usize;
                    let readers = &self.log.shared.own_readers;
                    let own = readers.begin(
                        &token,
                        self.stamp.plus(from),
                        &self.records[part.clone()],
                        self.log.has_passable_appends,
                    );
                    let is_whole = token.count as usize == self.records.len();
                    self.time_ms = is_whole.then_some(token.time_ms);
                    self.before = is_whole.then_some(StreamsBefore {
                        term: token.term,
                        streams: token.streams,
                    });
                    let unfinished = self.write(&decided, &slices, to, order).await;
                    if let Some(own) = own {
                        own.finish(&self.positions[part]);
                    }
                    unfinished
                }
                IssuedPositions::Earlier(slice) => {
                    self.before = None;
                    self.time_ms = None;
                    let end = Box::pin(resolve_slice(self.log, &self.backoff, &slice, None)).await;
                    let mut unfinished = Unfinished::default();
                    self.note_outcomes(&slice, end, &mut unfinished);
                    if let RecordOrder::Kept = order {
                        self.keep_order(&slice, to, &mut unfinished);
                    }
                    unfinished
                }
            };
            let written = self.log.host().clock.now();
            observe(&self.log.shared.metrics.chain, written.since(issued));

            if !unfinished.unknown.is_empty() {
                let why = unfinished.stop.unwrap_or_else(|| {
                    Unavailable::Protocol(
                        "its position was trimmed or lost before the outcome was known".to_owned(),
                    )
                });
                return self.finish(unfinished.unknown, Some(why));
            }
            if let Some(why) = unfinished.stop.filter(|_| !unfinished.absent.is_empty()) {
                return self.finish(vec![], Some(why));
            }

            missing.extend(unfinished.absent);
            if !missing.is_empty() && self.backoff.is_over() {
                let why = Unavailable::Deadline(
                    self.backoff.waited(),
                    "other writers took its positions each time".to_owned(),
                );
                return self.finish(vec![], Some(why));
            }
        }

        let time = self.log.host().clock.now().since(began);
        self.log.note_append_time(time, first_layout.as_deref());
        self.log.shared.latency.record(time);
        let metrics = &self.log.shared.metrics;
        observe(&metrics.append, time);
        metrics.records.increment(self.records.len() as u64);
        self.finish(vec![], None)
    }

    /// Writes all slices, or waits for units that have them already.
    async fn write(
        &mut self,
        decided: &Arc<DecidedLayout>,
        slices: &[NewSlice],
        to: u32,
        order: RecordOrder,
    ) -> Unfinished {
        // The sequencer sends the units positions of one stripe only.
        let posted = self.posted.take();
        // A voucher and a trace are for one batch.
        let may_share = self.log.caller().is_trusted() && self.log.calls.trace.is_none();
        self.attempt = match &self.round {
            _ if posted.is_some() => FirstAttempt::Posted,
            Some(round) if may_share && round.has_others() => FirstAttempt::Shared,
            Some(_) | None => FirstAttempt::Alone,
        };

        if let (Some(posted), [NewSlice { slice, .. }]) = (posted, slices)
            && is_stored(self.log, posted).await
        {
            let mut unfinished = Unfinished::default();
            self.note_outcomes(slice, appended(slice), &mut unfinished);
            return unfinished;
        }

        match order {
            RecordOrder::Kept => self.write_in_order(decided, slices, to).await,
            RecordOrder::None => self.write_in_parallel(decided, slices).await,
        }
    }

    /// Writes all slices in parallel.
    async fn write_in_parallel(
        &mut self,
        decided: &Arc<DecidedLayout>,
        slices: &[NewSlice],
    ) -> Unfinished {
        let ends: Vec<SliceOutcome> = if let [new] = slices {
            let backoff = &mut self.backoff;
            vec![write_slice(self.log, backoff, decided, new, self.attempt).await]
        } else {
            let log = self.log;
            let limit = self
                .log
                .options
                .deadline
                .saturating_sub(self.backoff.waited());
            join_all(slices.iter().map(|new| async move {
                let mut backoff =
                    Backoff::new(&log.shared.host.clock, &log.shared.host.random, limit);
                write_slice(log, &mut backoff, decided, new, FirstAttempt::Alone).await
            }))
            .await
        };

        let mut unfinished = Unfinished::default();
        for (NewSlice { slice, .. }, end) in slices.iter().zip(ends) {
            self.note_outcomes(slice, end, &mut unfinished);
        }
        unfinished
    }

    /// Writes one slice after the other. The first record that is not in the log stops all later
    /// ones.
    async fn write_in_order(
        &mut self,
        decided: &Arc<DecidedLayout>,
        slices: &[NewSlice],
        to: u32,
    ) -> Unfinished {
        for new in slices {
            let slice = &new.slice;
            let backoff = &mut self.backoff;
            let end = write_slice(self.log, backoff, decided, new, self.attempt).await;
            let mut unfinished = Unfinished::default();
            self.note_outcomes(slice, end, &mut unfinished);
            self.keep_order(slice, to, &mut unfinished);
            if !unfinished.absent.is_empty() || !unfinished.unknown.is_empty() {
                return unfinished;
            }
        }
        Unfinished::default()
    }

    /// Decides how an ordered append of the records below `to` goes on after `slice`.
    fn keep_order(&self, slice: &BatchSlice, to: u32, unfinished: &mut Unfinished) {
        if !unfinished.unknown.is_empty() {
            // A resume takes all records before the saved ones for appended, and all behind them
            // for absent. That holds only for whole slices (4.6).
            unfinished.unknown = vec![self.range_of(slice)];
        } else if let Some((from, _)) = unfinished.absent.first().copied() {
            let behind = &self.positions[from as usize..to as usize];
            if behind.iter().any(Option::is_some) {
                let why =
                    "an earlier record lost its position, but later ones of its slice did not";
                unfinished
                    .stop
                    .get_or_insert(Unavailable::Protocol(why.to_owned()));
            } else {
                unfinished.absent = vec![(from, to)];
            }
        }
    }

    /// The records of `slice`, numbered within this batch.
    fn range_of(&self, slice: &BatchSlice) -> RecordRange {
        RecordRange {
            record: slice.stamp.record - self.stamp.record,
            ..place_of(slice)
        }
    }

    /// Notes the outcome of each record of a slice.
    fn note_outcomes(
        &mut self,
        slice: &BatchSlice,
        end: SliceOutcome,
        unfinished: &mut Unfinished,
    ) {
        let all = self.range_of(slice);
        for (index, outcome) in (0..).zip(end.outcomes) {
            let record = all.record + index;
            match outcome {
                RecordOutcome::Appended(position) => {
                    self.positions[record as usize] = Some(position);
                }
                RecordOutcome::NotAppended => match unfinished.absent.last_mut() {
                    Some((_, to)) if *to == record => *to += 1,
                    Some(_) | None => unfinished.absent.push((record, record + 1)),
                },
                RecordOutcome::Unknown => match unfinished.unknown.last_mut() {
                    Some(last) if last.span().end == all.first.plus(u64::from(index)) => {
                        last.count += 1;
                    }
                    Some(_) | None => {
                        let first = all.first.plus(u64::from(index));
                        unfinished.unknown.push(RecordRange {
                            first,
                            record,
                            count: 1,
                            ..all
                        });
                    }
                },
            }
        }
        unfinished.stop = end.stop.or(unfinished.stop.take());
    }

    /// Searches for the records in an earlier term than `now`, if units may have stored them there.
    async fn find_earlier(&mut self, now: Term) -> Result<Option<BatchSlice>, Unavailable> {
        let Some((term, above)) = self.unlocated.filter(|(term, _)| *term < now) else {
            return Ok(None);
        };
        let count = self.records.len() as u32;
        let found = Box::pin(find_batch(self.log, (term, above), self.stamp, count)).await?;
        self.unlocated = None;
        Ok(found.map(|first| BatchSlice {
            first,
            term,
            stamp: self.stamp,
            time_ms: 0,
            run: first,
            streams: vec![],
            lengths: vec![0; self.records.len()],
        }))
    }

    /// Takes positions for the records `from..to`, and their time.
    /// If the reply is lost, its positions become holes: nothing was written there. For posted
    /// records, the positions are requested again in the same term, and searched for after it (C3).
    async fn take_token(&mut self, from: u32, to: u32) -> Result<IssuedPositions, Unavailable> {
        let count = to - from;
        let records = &self.records[from as usize..to as usize];
        loop {
            let decided = self.log.layout().await?;
            let layout = &decided.layout;
            if let Some(earlier) = self.find_earlier(layout.term).await? {
                return Ok(IssuedPositions::Earlier(earlier));
            }

            self.posted = self.posted.take().filter(|it| it.term == layout.term);
            if self.log.shared.full.any(self.log.calls.space)
                && let Some(why) = Box::pin(full_everywhere(self.log, layout)).await
            {
                return Err(why);
            }
            if layout.active_ejections().next().is_some()
                && let Some(why) = Box::pin(find_broken_link(self.log, layout)).await
            {
                return Err(why);
            }

            let unlocated = self.unlocated;
            if let Some(posted) = &self.posted {
                self.unlocated = Some((posted.term, posted.above));
            }
            let above = self.posted.as_ref().map(|posted| posted.above);
            let request = token_request(
                self.log.caller(),
                self.stamp.plus(from),
                self.streams,
                records,
                above,
            );

            let calls = &self.log.calls;
            self.log.shared.own_readers.expect_token(self.streams);
            let call = calls.sequencer(&layout.sequencer, layout.term, request);
            let peer = layout.sequencer.name.as_str();
            let answer = self.log.within(&self.backoff, peer, call).await?;
            if answer
                .as_ref()
                .err()
                .is_none_or(ServerFailure::proves_unserved)
            {
                self.unlocated = unlocated.filter(|_| answer.is_err());
            }

            let trouble = match answer {
                Ok(SequencerReply::Token(token)) if is_valid(&token, layout.term, count) => {
                    self.log.shared.early.note(token.term, token.first);
                    return Ok(IssuedPositions::New { decided, token });
                }
                Ok(_) => unexpected(&"the sequencer").into(),
                Err(failure)
                    if self.posted.is_some()
                        && self.unlocated.is_none()
                        && matches!(failure.refusal(), Some(Refusal::Busy { .. })) =>
                {
                    self.posted = None;
                    self.log.shared.early.pause(self.log.host().clock.now());
                    continue;
                }
                Err(failure) => failure.into(),
            };
            self.log
                .on_error(&mut self.backoff, layout.term, trouble)
                .await?;
        }
    }

    /// Cuts the positions of `token` at the stripe boundaries. The first one gets record number
    /// `from`.
    fn cut_slices(&self, decided: &DecidedLayout, token: &Token, from: u32) -> Vec<NewSlice> {
        let mut vouchers = token.vouchers.iter().copied();
        let slices = decided.layout.slices(token.span()).map(|(_, _, span)| {
            let records = &self.records[from as usize..][token.records_at(span)];
            let lengths = records.iter().map(|record| record.len() as u32).collect();
            NewSlice {
                slice: token.slice(span, self.stamp.plus(from), lengths),
                payload: join_records(records),
                voucher: vouchers.next(),
            }
        });
        slices.collect()
    }

    fn finish(self, mut unknown: Vec<RecordRange>, why: Option<Unavailable>) -> BatchOutcome {
        if why.is_some() {
            self.log.shared.metrics.failed_appends.increment(1);
            self.log.report_obstacle();
        }
        unknown.extend(self.unlocated.map(|(term, first)| RecordRange {
            term,
            first,
            record: 0,
            count: self.records.len() as u32,
            is_unlocated: true,
        }));
        BatchOutcome {
            stamp: self.stamp,
            positions: self.positions,
            before: self.before,
            time_ms: self.time_ms,
            unknown,
            why,
        }
    }
}

/// Checks that a token has this term and the requested length, and leaves room above itself.
fn is_valid(token: &Token, term: Term, count: u32) -> bool {
    let ends = token.first.0.checked_add(u64::from(count));
    token.term == term && token.count == count && ends.is_some_and(|end| end < u64::MAX)
}

fn place_of(slice: &BatchSlice) -> RecordRange {
    RecordRange {
        term: slice.term,
        first: slice.first,
        record: slice.stamp.record,
        count: slice.lengths.len() as u32,
        is_unlocated: false,
    }
}

/// Copies small records into one buffer, so that a batch travels as one chunk. Large ones are not
/// copied.
fn join_records(records: &[Bytes]) -> Payload {
    const SMALL: usize = 4 << 10;
    let bytes: usize = records.iter().map(Bytes::len).sum();
    let mut payload = Payload::new();
    if records.len() > 1 && bytes / records.len() < SMALL {
        let mut buffer = BytesMut::with_capacity(bytes);
        for record in records {
            buffer.extend_from_slice(record);
        }
        payload.push(buffer.freeze());
    } else {
        for record in records {
            payload.push(record.clone());
        }
    }
    payload
}

/// The outcome of a slice that all units have stored.
fn appended(slice: &BatchSlice) -> SliceOutcome {
    let positions = slice.span().positions();
    SliceOutcome {
        outcomes: positions.map(RecordOutcome::Appended).collect(),
        stop: None,
    }
}

/// Writes one slice until its outcome is known: acknowledged, taken by another entry, or overtaken
/// by a new term.
async fn write_slice(
    log: &Log,
    backoff: &mut Backoff,
    decided: &Arc<DecidedLayout>,
    new: &NewSlice,
    attempt: FirstAttempt,
) -> SliceOutcome {
    let mut is_sent = attempt == FirstAttempt::Posted;
    let mut is_shared = attempt == FirstAttempt::Shared;
    let slice = &new.slice;
    let layout = &decided.layout;
    let (chain, _) = layout.chain_of(slice.first);
    let chain = log.chain(layout, chain);

    // Rare cases are boxed, which keeps this future small.
    if !is_sent
        && log.shared.full.any(log.calls.space)
        && let Some(why) = Box::pin(full_unit_of(log, &chain)).await
    {
        return SliceOutcome::all(slice, RecordOutcome::NotAppended, Some(why));
    }

    loop {
        let written = if std::mem::take(&mut is_shared) {
            log.within(
                backoff,
                "the chain",
                write_shared(log, decided, &chain, new),
            )
            .await
        } else {
            log.within(backoff, "the chain", Box::pin(chain.write(new)))
                .await
        };
        is_sent |= match &written {
            Ok(Err(failure)) => !failure.is_absent,
            Ok(Ok(_)) | Err(_) => true,
        };
        let written = match written {
            Ok(written) => written,
            Err(why) => return Box::pin(resolve_slice(log, backoff, slice, Some(why))).await,
        };

        let trouble: Interruption = match written.map_err(|failure| failure.error) {
            Ok(WriteResult::Complete) => {
                return appended(slice);
            }
            Ok(WriteResult::Collected) => {
                return Box::pin(resolve_slice(log, backoff, slice, None)).await;
            }
            Ok(WriteResult::Taken { position }) => {
                Box::pin(complete_other(log, &chain, slice, position)).await;
                metrics::counter!("milonga_client_append_retries_total", "reason" => "taken")
                    .increment(1);
                return SliceOutcome::all(slice, RecordOutcome::NotAppended, None);
            }
            Err(Interruption::Diverged(why)) => {
                let stop = Unavailable::Diverged(why);
                return SliceOutcome::all(slice, RecordOutcome::Unknown, Some(stop));
            }
            Err(error) => match chain.window_step(&error, slice.first) {
                Some(step) if log.caller().is_trusted() => {
                    let end = ConfirmedEnd {
                        end: slice.first,
                        term: slice.term,
                    };
                    let moved = Box::pin(chain.resolve(&[Span::one(step)], end)).await;
                    match moved {
                        Ok(()) => continue,
                        Err(error) => error,
                    }
                }
                Some(step) => {
                    let spans = vec![Span::one(step)];
                    let end = slice.first;
                    log.report(HealthReport::Holes { spans, end }).await;
                    error
                }
                None => error,
            },
        };

        if let Interruption::Server(failure) = &trouble
            && matches!(
                failure.refusal(),
                Some(Refusal::Trimmed { .. } | Refusal::Fenced { .. })
            )
        {
            return Box::pin(resolve_slice(log, backoff, slice, None)).await;
        }

        if let Err(why) = log.on_error(backoff, slice.term, trouble).await {
            if !is_sent {
                return SliceOutcome::all(slice, RecordOutcome::NotAppended, Some(why));
            }
            return Box::pin(resolve_slice(log, backoff, slice, Some(why))).await;
        }
        if log.is_newer_than(slice.term) {
            metrics::counter!("milonga_client_append_retries_total", "reason" => "term")
                .increment(1);
            return Box::pin(resolve_slice(log, backoff, slice, None)).await;
        }
    }
}

/// Completes the entry that has taken a position of `slice`, so that no reader waits for it. If
/// that fails, a reader will.
async fn complete_other(
    log: &Log,
    chain: &ChainClient<'_>,
    slice: &BatchSlice,
    position: Position,
) {
    let end = ConfirmedEnd {
        end: slice.span().end,
        term: slice.term,
    };
    if !log.caller().is_trusted() {
        let spans = vec![Span::one(position)];
        let end = slice.span().end;
        log.report(HealthReport::Holes { spans, end }).await;
    } else if let Err(error) = chain.resolve(&[Span::one(position)], end).await {
        tracing::debug!(%error, %position, "could not complete the other entry; a reader will");
    }
}

/// Finds the outcome of a slice that cannot be written any more, by resolving its positions.
async fn resolve_slice(
    log: &Log,
    backoff: &Backoff,
    slice: &BatchSlice,
    why: Option<Unavailable>,
) -> SliceOutcome {
    let left = backoff.remaining().max(log.grace());
    let brief = log.with_deadline(left);
    let resolved = resolve(&brief, place_of(slice), slice.stamp);
    match log.within(backoff, "the chain", resolved).await {
        Ok(Ok(outcomes)) => SliceOutcome {
            outcomes,
            stop: why,
        },
        Ok(Err(error)) | Err(error) => {
            SliceOutcome::all(slice, RecordOutcome::Unknown, Some(why.unwrap_or(error)))
        }
    }
}
