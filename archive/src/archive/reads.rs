//! Answers the questions of clients about offloaded records. Every archiver does, also one that
//! stands by.
//!
//! The log says which records are offloaded, and the store has them. So a question about trim
//! points, or about positions that are not offloaded, is answered while the store fails.

use std::convert::Infallible;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use metrics::counter;
use milonga_client::Log;
use milonga_host::sync::Mutex;
use milonga_layout::{ArchiveQuestion, ArchiverLink};
use milonga_objects::retention::{OffloadedRecords, RetentionPolicy, RetentionState};
use milonga_objects::{Objects, PlayError};
use milonga_wire::limits::{READ_ANSWERS_MAX, SPANS_MAX, STREAM_TAILS_PAGE_MAX};
use milonga_wire::{
    ArchiveAnswer, ArchiveQuery, BaseArchive, BaseArchiveStatus, BatchSlice, Identity, LayoutReply,
    Payload, Position, ReadAnswer, RecordsQuery, Refusal, Reply, Span, StreamId, truncate,
};
use tokio::sync::Semaphore;

use crate::backup::{ReadError, ReadStep, RecordReader, SharedStore, StoreError, streams_of};

/// The questions that are open at one time, and those that may wait to be opened.
const QUESTIONS_MAX: usize = 4_096;
/// Those among them that use the store, each for an answer of up to so many bytes.
const READS_MAX: usize = 64;
const ANSWER_BYTES_MAX: u32 = 4 << 20;
/// The bounds of the wait for the store. The shortest suffices for what is fetched already.
const WAITS: (Duration, Duration) = (Duration::from_millis(5), Duration::from_secs(2));
/// The longest wait for the log. A client asks another archiver after that.
const SYNC_TIME_MAX: Duration = Duration::from_secs(1);
/// The pause before a read that has met a lost chunk is repeated, so that its issue ends by itself.
const LOSS_PAUSE: Duration = Duration::from_secs(20);
/// The bytes of heads after which an answer ends, and an estimate for a head and for each stream.
const HEAD_BYTES_ENOUGH: usize = 1 << 20;
const HEAD_BYTES: usize = 64;
/// Smaller records are joined: one buffer costs the transport far less than one for each.
const JOINED_BELOW_BYTES: usize = 16 << 10;

/// Opens the place with this URL, with the credentials and keys of the process.
pub type StoreOpener = Arc<dyn Fn(&str) -> Result<SharedStore, StoreError> + Send + Sync>;

/// An archiver's access to offloaded records.
pub(super) struct ArchiveReads {
    log: Log,
    pub(super) open: StoreOpener,
    /// The result of the last test of the base archive.
    pub(super) base_status: Mutex<BaseArchiveStatus>,
    /// Loaded at its first use.
    pub(super) policy: RetentionPolicy,
    reader: Mutex<Option<RecordReader>>,
    turns: Semaphore,
    /// The last read that has met a missing or damaged chunk.
    loss: Mutex<Option<FailedRead>>,
}

#[derive(Clone)]
struct FailedRead {
    archive: Identity,
    stream: Option<StreamId>,
    chunk: String,
    span: Span,
}

/// The reason why a question has no answer.
enum AnswerError {
    /// Another archiver may answer.
    Refused(Refusal),
    Store(ReadError),
}

impl From<PlayError> for AnswerError {
    fn from(error: PlayError) -> Self {
        Self::Refused(Refusal::declined(error))
    }
}

impl From<Refusal> for AnswerError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl ArchiveReads {
    pub(super) fn new(log: &Log, open: StoreOpener) -> Self {
        // A cluster that has handed over is still read by its mirror.
        let objects = Objects::new(&log.with_outdated_reads());
        Self {
            log: log.clone(),
            open,
            base_status: Mutex::default(),
            policy: RetentionPolicy::of(&objects),
            reader: Mutex::default(),
            turns: Semaphore::new(READS_MAX),
            loss: Mutex::default(),
        }
    }

    pub(super) async fn serve(&self, link: &ArchiverLink) -> Infallible {
        let mut questions = link.receive_questions(QUESTIONS_MAX);
        let questions = futures_util::stream::poll_fn(|context| questions.poll_recv(context));
        questions
            .for_each_concurrent(QUESTIONS_MAX, |it| Box::pin(self.answer(it)))
            .await;
        // Another archiver has taken the link.
        std::future::pending().await
    }

    pub(super) async fn watch_loss(&self) -> Infallible {
        loop {
            self.log.host().clock.sleep(LOSS_PAUSE).await;
            Box::pin(self.check_loss()).await;
        }
    }

    async fn answer(&self, question: ArchiveQuestion) {
        let ArchiveQuestion {
            archive,
            query,
            respond,
        } = question;
        if respond.is_congested() {
            return respond.send(Err(Refusal::busy("replies that the client has not read")));
        }

        let answered = match query {
            ArchiveQuery::Records(query) => self.read_records(archive, query).await,
            ArchiveQuery::Streams { after } => self.list_streams(archive, after).await,
            ArchiveQuery::BaseStatus => {
                let status = BaseArchiveStatus {
                    unreadable: self.unreadable(),
                    ..self.base_status.lock().clone()
                };
                Ok((ArchiveAnswer::BaseStatus(status), Payload::new()))
            }
        };

        let (answer, payload) = match answered {
            Ok(answered) => answered,
            Err(AnswerError::Refused(refusal)) => return respond.send(Err(refusal)),
            Err(AnswerError::Store(error)) => {
                counter!("milonga_archive_read_failures_total").increment(1);
                let why = truncate(error.to_string());
                (ArchiveAnswer::StoreFailed(why), Payload::new())
            }
        };
        counter!("milonga_archive_read_bytes_total").increment(payload.len() as u64);
        respond.send_with(Ok(Reply::Layout(LayoutReply::Archived(answer))), payload);
    }

    /// Reads the retention state as of a moment during this call (TIER-3).
    async fn read_policy<T: Send>(
        &self,
        read: impl Fn(&RetentionState) -> T + Send + Sync,
    ) -> Result<T, AnswerError> {
        let read = self.policy.read(read);
        let late = |_| Refusal::declined("its archiver cannot read the log now");
        Ok((self.log.host().clock.within(SYNC_TIME_MAX, read).await).map_err(late)??)
    }

    async fn list_streams(
        &self,
        archive: Identity,
        after: Option<StreamId>,
    ) -> Result<(ArchiveAnswer, Payload), AnswerError> {
        let ids = (
            after.map_or(Bound::Unbounded, Bound::Excluded),
            Bound::Unbounded,
        );
        let page = self.read_policy(|state| {
            let page = state.offloaded(archive).range(ids);
            let page = page.take(STREAM_TAILS_PAGE_MAX as usize);
            page.map(|(stream, it)| (*stream, it.span())).collect()
        });
        Ok((ArchiveAnswer::Streams(page.await?), Payload::new()))
    }

    async fn read_records(
        &self,
        archive: Identity,
        query: RecordsQuery,
    ) -> Result<(ArchiveAnswer, Payload), AnswerError> {
        Refusal::check_count("spans", query.spans.len(), 0..=SPANS_MAX)?;
        let is_ordered = query
            .spans
            .iter()
            .flat_map(|it| [it.start, it.end])
            .is_sorted();
        if !is_ordered {
            return Err(Refusal::malformed("the spans do not ascend").into());
        }

        let offloaded = self.read_policy(|state| offloaded_span(state, archive, query.stream));
        let offloaded = offloaded.await?;
        let mut page = AnswerPage::new(&query, offloaded);
        if page.wanted.is_empty() || query.bytes_max == 0 {
            return Ok(page.finish());
        }

        let reader = self.reader(archive).await?;
        let start = page.next;
        let wait = Duration::from_millis(query.wait_ms.into()).clamp(WAITS.0, WAITS.1);
        let read = Box::pin(self.fill(&mut page, &reader, query.stream));
        let outcome = match self.log.host().clock.within(wait, read).await {
            Ok(outcome) => outcome,
            Err(_) => reader.check_answers().map_err(ReadError::from),
        };

        match outcome {
            Err(error) if page.next <= start => Err(AnswerError::Store(error)),
            Ok(()) | Err(_) => Ok(page.finish()),
        }
    }

    /// Adds the records of `stream`, or of all streams, to `page`. It may be cancelled.
    async fn fill(
        &self,
        page: &mut AnswerPage,
        reader: &RecordReader,
        stream: Option<StreamId>,
    ) -> Result<(), ReadError> {
        let _turn = self.turns.acquire().await;
        let archive = reader.identity();
        if stream.is_none() {
            // The loss of a chunk without offloaded records concerns no reader. It is repaired.
            let offloaded: Vec<_> = self.policy.read_stale(|state| {
                let all = state.offloaded(archive).iter();
                all.map(|(stream, it)| (*stream, it.span())).collect()
            });
            let candidates = reader.find_candidates(&offloaded, page.hull()).await?;
            page.narrow(&candidates);
        }

        let (spans, ahead) = (
            page.wanted.clone(),
            (page.bytes_max as u64, page.offloaded.end),
        );
        let receive = |step: ReadStep| {
            if let ReadStep::Lost(chunk, span) = &step {
                self.note_loss(FailedRead {
                    archive,
                    stream,
                    chunk: chunk.clone(),
                    span: *span,
                });
            }
            let is_live = |position, slice: &BatchSlice| {
                stream.is_some() || self.is_offloaded(archive, position, slice)
            };
            page.add(step, is_live)
        };
        reader.read(stream, &spans, ahead, receive).await
    }

    /// True if a stream of the record at `position` keeps it in the archive.
    fn is_offloaded(&self, archive: Identity, position: Position, slice: &BatchSlice) -> bool {
        self.policy.read_stale(|state| {
            let offloaded = state.offloaded(archive);
            let mut own = streams_of(slice).filter_map(|it| offloaded.get(&it));
            own.any(|it| it.span().contains(position))
        })
    }

    /// The reader of the archive with the offloaded records, if that is the one of this identity.
    async fn reader(&self, archive: Identity) -> Result<RecordReader, AnswerError> {
        if let Some(known) = self.known_reader(archive) {
            return Ok(known);
        }

        let newest = self.log.newest_layout().await.map_err(PlayError::from)?;
        let opened = match (&newest.layout.restore.base, &newest.layout.archive) {
            (Some(base), _) if base.identity == archive => self.base_reader(base),
            (None, Some(own)) if own.identity == Some(archive) => {
                self.open_reader(&own.url, archive)
            }
            _ => return Err(Refusal::declined("the cluster has another archive").into()),
        };
        opened.map_err(AnswerError::Store)
    }

    pub(super) fn base_reader(&self, base: &BaseArchive) -> Result<RecordReader, ReadError> {
        if let Some(known) = self.known_reader(base.identity) {
            return Ok(known);
        }
        let reader = RecordReader::new(&self.open_base(base)?, base.identity, self.log.host());
        Ok(self
            .reader
            .lock()
            .insert(reader.with_hold(base.hold))
            .clone())
    }

    /// The process may have a key only for the cluster's own archive.
    pub(super) fn open_base(&self, base: &BaseArchive) -> Result<SharedStore, StoreError> {
        let store = (self.open)(&base.url)?;
        let keys = store.keys().filter(|_| base.is_encrypted).cloned();
        Ok(store.with_keys(keys))
    }

    fn known_reader(&self, archive: Identity) -> Option<RecordReader> {
        let known = self.reader.lock();
        known.clone().filter(|it| it.identity() == archive)
    }

    /// The reader of the archive with this identity, which lies at `url`.
    pub(super) fn open_reader(
        &self,
        url: &str,
        archive: Identity,
    ) -> Result<RecordReader, ReadError> {
        if let Some(known) = self.known_reader(archive) {
            return Ok(known);
        }
        let reader = RecordReader::new(&(self.open)(url)?, archive, self.log.host());
        Ok(self.reader.lock().insert(reader).clone())
    }

    fn note_loss(&self, read: FailedRead) {
        let (chunk, span) = (read.chunk.clone(), read.span);
        let before = self.loss.lock().replace(read);
        if before.is_none_or(|it| it.chunk != chunk) {
            tracing::error!(chunk, %span, "a chunk of the archive is missing or damaged");
        }
    }

    /// See [`milonga_wire::ArchiverStatus::unreadable`].
    pub(super) fn unreadable(&self) -> Option<String> {
        let found = self.loss.lock().clone();
        found.map(|it| format!("`{}`, with positions {}", it.chunk, it.span))
    }

    /// Forgets the lost chunk once the same read succeeds, or its records are deleted.
    async fn check_loss(&self) {
        let Some(read) = self.loss.lock().clone() else {
            return;
        };
        let query = RecordsQuery {
            stream: read.stream,
            spans: vec![read.span],
            bytes_max: ANSWER_BYTES_MAX,
            wait_ms: u32::MAX,
        };

        let is_over = match self.read_records(read.archive, query).await {
            Ok((ArchiveAnswer::Records { answers, next, .. }, _)) => {
                next > read.span.start && !matches!(answers.last(), Some(ReadAnswer::Damaged(_)))
            }
            // A base archive may have left the layout.
            Ok(_) | Err(_) => self
                .log
                .layout()
                .await
                .is_ok_and(|known| known.layout.tier().is_none_or(|(it, _)| it != read.archive)),
        };
        if is_over {
            self.loss.lock().take_if(|it| it.chunk == read.chunk);
        }
    }
}

/// The positions at which the records of `stream` are offloaded, or else those of any stream.
fn offloaded_span(state: &RetentionState, archive: Identity, stream: Option<StreamId>) -> Span {
    let offloaded = state.offloaded(archive);
    let found = match stream {
        Some(stream) => offloaded.get(&stream).map(OffloadedRecords::span),
        None => offloaded
            .values()
            .map(OffloadedRecords::span)
            .reduce(|all, it| Span::new(all.start.min(it.start), all.end.max(it.end))),
    };
    found.unwrap_or(Span::new(Position::FIRST, Position::FIRST))
}

/// An answer that is being filled. Pure.
struct AnswerPage {
    offloaded: Span,
    /// The requested positions within `offloaded`.
    wanted: Vec<Span>,
    /// The end of all requested positions.
    end: Position,
    bytes_max: usize,
    answers: Vec<ReadAnswer>,
    head_bytes: usize,
    payload: Payload,
    /// The small records that follow `payload`.
    joined: Vec<u8>,
    next: Position,
}

impl AnswerPage {
    fn new(query: &RecordsQuery, offloaded: Span) -> Self {
        let mut wanted: Vec<_> = query
            .spans
            .iter()
            .map(|it| it.intersect(offloaded))
            .collect();
        wanted.retain(|it| !it.is_empty());
        let end = query.spans.last().map_or(Position::FIRST, |it| it.end);
        Self {
            offloaded,
            next: wanted.first().map_or(end, |it| it.start),
            wanted,
            end,
            bytes_max: query.bytes_max.min(ANSWER_BYTES_MAX) as usize,
            answers: vec![],
            head_bytes: 0,
            payload: Payload::new(),
            joined: vec![],
        }
    }

    /// From the first wanted position to the last.
    fn hull(&self) -> Span {
        Span::new(self.next, self.wanted.last().map_or(self.next, |it| it.end))
    }

    /// Wants only the positions within `candidates`, which ascend.
    fn narrow(&mut self, candidates: &[Span]) {
        let parts = |span: &Span| {
            let (span, first) = (*span, candidates.partition_point(|it| it.end <= span.start));
            let overlapping = candidates[first..]
                .iter()
                .take_while(move |it| it.start < span.end);
            overlapping.map(move |it| it.intersect(span))
        };
        self.wanted = self.wanted.iter().flat_map(parts).collect();
        self.next = self.wanted.first().map_or(self.end, |it| it.start);
    }

    /// Takes the wanted records of `step` that are live. Returns false once it is full.
    fn add(&mut self, step: ReadStep, is_live: impl Fn(Position, &BatchSlice) -> bool) -> bool {
        let (records, end) = match step {
            ReadStep::Records(records, end) => (records, end),
            ReadStep::Pruned(to) => {
                self.offloaded.start = self.offloaded.start.max(to);
                (vec![], to)
            }
            ReadStep::Lost(_, span) => {
                self.answers.push(ReadAnswer::Damaged(span));
                self.next = span.end;
                return false;
            }
        };

        for (slice, mut bytes) in records {
            for head in slice.heads() {
                let (position, record) = (head.position, bytes.split_to(head.len as usize));
                if !self.wants(position) || !is_live(position, &slice) {
                    continue;
                }

                if record.len() < JOINED_BELOW_BYTES {
                    self.joined.extend_from_slice(&record);
                } else {
                    self.payload.push(std::mem::take(&mut self.joined).into());
                    self.payload.push(record);
                }
                self.head_bytes += HEAD_BYTES * (1 + head.streams.len());
                self.answers.push(ReadAnswer::Data(head));
                if self.is_full() {
                    self.next = position.next();
                    return false;
                }
            }
        }
        self.next = self.next.max(end);
        true
    }

    fn wants(&self, position: Position) -> bool {
        let at = self.wanted.partition_point(|it| it.end <= position);
        self.wanted.get(at).is_some_and(|it| it.contains(position))
    }

    fn is_full(&self) -> bool {
        self.payload.len() + self.joined.len() >= self.bytes_max
            || self.head_bytes >= HEAD_BYTES_ENOUGH
            || self.answers.len() >= READ_ANSWERS_MAX
    }

    fn finish(mut self) -> (ArchiveAnswer, Payload) {
        self.payload.push(self.joined.into());

        let is_complete = self.wanted.last().is_none_or(|it| self.next >= it.end);
        let answer = ArchiveAnswer::Records {
            offloaded: self.offloaded,
            answers: self.answers,
            next: if is_complete { self.end } else { self.next },
        };
        (answer, self.payload)
    }
}
