//! The updates in a record, for readers that replay no object.

use std::collections::BTreeSet;

use bytes::Bytes;
use milonga_client::{Entry, Log};
use milonga_host::BoxFuture;
use milonga_wire::{Position, StreamId};

use crate::Object;
use crate::codec::{
    AbortReason, CommitRecord, EncodedChange, ObjectRecord, PartHead, TransactionOutcome, WideId,
    WideOutcome, WideRecord, decode, is_same_set, kind_of_record,
};
use crate::error::PlayError;
use crate::map::StoredValue;
use crate::map::in_log::read_values;
use crate::retention::{RetentionState, RetentionUpdate};
use crate::wide::lookahead::{Lookahead, StreamRecord, find_decision};
use crate::wide::read_back::whole_record;
use crate::wide::{groups, parts};

/// A write to the object of a stream.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RecordedWrite {
    /// The stream.
    pub stream: StreamId,
    /// The encoded update; `None` for a roll-back.
    pub update: Option<Bytes>,
}

impl RecordedWrite {
    /// True for a mark of retention, which only shows that time has passed.
    pub fn is_time_mark(&self) -> bool {
        let is_mark = |update: &Bytes| matches!(decode(update), Ok(RetentionUpdate::Mark(_)));
        self.stream == StreamId::of_name(RetentionState::KIND)
            && self.update.as_ref().is_some_and(is_mark)
    }
}

/// The request in a record of objects.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct RecordContent {
    /// See [`kind_of_record`].
    pub kind: &'static str,
    /// Its writes, whether they took place or not.
    pub writes: Vec<RecordedWrite>,
    /// Its idempotency key, which the object of the first write remembers.
    pub once: Option<Bytes>,
    /// Its outcome, if that is known without replay. An object may still reject its update.
    pub outcome: Option<TransactionOutcome>,
    /// True for a transaction.
    pub is_transaction: bool,
    /// True if it announces a wide transaction.
    pub is_hold: bool,
    has_decision: bool,
}

impl RecordContent {
    /// Parses one record; `None` if it is none of objects. Parts of larger ones have no writes.
    pub fn parse(entry: &Entry) -> Option<Self> {
        let record = StreamRecord::of(entry)?;
        Self::of(record.position, &record.streams, &record.payload)
    }

    /// Like [`RecordContent::parse`], but reads all of a large update or a wide transaction that
    /// has its place at this entry. The records that it passes count against `bytes_left`.
    ///
    /// # Errors
    /// [`PlayError`] if its other records cannot be read; [`PlayError::Undecided`] if they are not
    /// written yet, or lie beyond that limit.
    pub fn read<'a>(
        log: &'a Log,
        entry: &'a Entry,
        bytes_left: &'a mut usize,
    ) -> BoxFuture<'a, Result<Option<Self>, PlayError>> {
        Box::pin(async move {
            let Some(record) = StreamRecord::of(entry).filter(|it| !it.streams.is_empty()) else {
                return Ok(None);
            };
            let whole = match WideRecord::peek(&record.payload) {
                Some(WideRecord::Hold(id)) => Self::read_wide(log, id, &record, bytes_left).await?,
                None if PartHead::of_first(&record.payload).is_some() => {
                    match parts::read_within(log, record.streams[0], &record, bytes_left).await? {
                        Some(whole) => Self::of(record.position, &record.streams, &whole),
                        None => Self::parse(entry).map(|it| Self {
                            outcome: Some(TransactionOutcome::Aborted(AbortReason::Late)),
                            ..it
                        }),
                    }
                }
                Some(_) | None => None,
            };
            Ok(whole.or_else(|| Self::parse(entry)))
        })
    }

    /// Searches for the published outcome of this transaction, which is that of `entry`.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn find_outcome<'a>(
        &'a self,
        log: &'a Log,
        entry: &'a Entry,
    ) -> BoxFuture<'a, Result<Option<TransactionOutcome>, PlayError>> {
        Box::pin(async move {
            let Some(record) = StreamRecord::of(entry).filter(|_| self.has_decision) else {
                return Ok(None);
            };
            for stream in &record.streams {
                match find_decision(log, *stream, record.position, &record.streams).await {
                    Err(PlayError::Trimmed(_)) => {}
                    found => return found,
                }
            }
            Ok(None)
        })
    }

    fn of(position: Position, streams: &[StreamId], record: &Bytes) -> Option<Self> {
        let (once, update) = match ObjectRecord::parse(record).ok()? {
            ObjectRecord::Update(update) => (None, Some(update)),
            ObjectRecord::Once(once, update) => (Some(once.key), Some(update)),
            // AUTH-42.
            ObjectRecord::Commit(commit) => {
                return commit
                    .is_within(streams)
                    .then(|| Self::of_commit(position, &commit));
            }
            _ => (None, None),
        };

        let write = |stream: &StreamId| {
            Some(RecordedWrite {
                stream: *stream,
                update: Some(record.slice_ref(update?)),
            })
        };
        Some(Self {
            kind: kind_of_record(record).ok()?,
            writes: streams.iter().filter_map(write).collect(),
            outcome: once.is_none().then_some(TransactionOutcome::Committed),
            once,
            is_hold: matches!(WideRecord::peek(record), Some(WideRecord::Hold(_))),
            ..Self::default()
        })
    }

    fn of_commit(position: Position, commit: &CommitRecord) -> Self {
        let writes = commit.writes.iter().map(|write| RecordedWrite {
            stream: commit.object(write.object).stream,
            update: match &write.change {
                EncodedChange::Update(update) => Some(update.clone()),
                EncodedChange::Reset(_) => None,
            },
        });
        let is_certain = commit.decided_by().is_empty() && !commit.is_late(position);
        Self {
            kind: "transaction",
            writes: writes.collect(),
            once: commit.once.as_ref().map(|it| it.key.clone()),
            outcome: is_certain.then_some(TransactionOutcome::Committed),
            is_transaction: true,
            is_hold: false,
            has_decision: !commit.needs_no_decision(),
        }
    }

    /// The wide transaction, if its first vote places it at `hold` (WIDE-3). Its first record may
    /// name any streams, so only the writes of groups with a hold count (AUTH-42).
    async fn read_wide(
        log: &Log,
        id: WideId,
        hold: &StreamRecord,
        bytes_left: &mut usize,
    ) -> Result<Option<Self>, PlayError> {
        let first = StreamRecord::of(&log.read(id.begin.min(hold.position)).await?);
        let first = first.ok_or(PlayError::Trimmed(id.begin))?;
        if first.session != hold.session
            || first.streams != [id.home]
            || WideRecord::peek(&first.payload) != Some(WideRecord::Begin)
        {
            return Ok(None);
        }

        let vote = find_vote(log, id, &first, bytes_left).await?;
        if !vote.is_at(hold.position) {
            return Ok(None);
        }

        let begin = parts::read_within(log, id.home, &first, bytes_left).await?;
        let Some(commit) = begin.and_then(|it| CommitRecord::parse(WideRecord::parse(&it)?.1))
        else {
            return Ok(None);
        };

        let mut held = BTreeSet::new();
        for group in groups::split(&commit) {
            let streams = group.written_streams();
            if is_same_set(&streams, &hold.streams)
                || has_hold(log, id, hold, &streams, bytes_left).await?
            {
                held.extend(streams);
            }
        }

        let mut content = Self::of_commit(hold.position, &commit);
        content.writes.retain(|it| held.contains(&it.stream));
        content.outcome = Some(vote.verdict);
        Ok(Some(content).filter(|it| !it.writes.is_empty()))
    }
}

/// The first vote on the transaction that begins with `first`.
async fn find_vote(
    log: &Log,
    id: WideId,
    first: &StreamRecord,
    bytes_left: &mut usize,
) -> Result<WideOutcome, PlayError> {
    let mut home = Lookahead::new(log, id.home, id.begin);
    while let Some(record) = home.next_within(bytes_left).await? {
        if let Some((WideRecord::Vote(vote), _)) = WideRecord::parse(&record.payload)
            && vote.begin == id.begin
        {
            return Ok(if record.session == first.session {
                vote
            } else {
                WideOutcome::late(id)
            });
        }
    }
    Err(PlayError::unfinished(id.begin, "its vote is missing"))
}

/// True if the writer of the `last` hold has written an earlier one to the streams of `group`.
async fn has_hold(
    log: &Log,
    id: WideId,
    last: &StreamRecord,
    group: &[StreamId],
    bytes_left: &mut usize,
) -> Result<bool, PlayError> {
    let mut ahead = Lookahead::new(log, group[0], id.begin.next());
    while let Some(record) = ahead
        .next_within(bytes_left)
        .await?
        .filter(|it| it.position < last.position)
    {
        if record.session == last.session
            && record.payload == last.payload
            && is_same_set(&record.streams, group)
        {
            return Ok(true);
        }
    }

    match bytes_left {
        0 => Err(PlayError::unfinished(id.begin, "a hold is missing")),
        _ => Ok(false),
    }
}

/// Like [`View::updates_at`](crate::View::updates_at), without a view. The updates are encoded,
/// and trimmed ones are left out.
///
/// # Errors
/// [`PlayError`].
pub async fn read_updates(
    log: &Log,
    stream: StreamId,
    entry: &Entry,
) -> Result<Vec<Bytes>, PlayError> {
    let record = whole_record(log, stream, entry).await?.unwrap_or_default();
    let content = match CommitRecord::parse(&record) {
        Some(commit) => RecordContent::of_commit(entry.position, &commit),
        None => RecordContent::of(entry.position, &[stream], &record).unwrap_or_default(),
    };
    let own = content.writes.into_iter().filter(|it| it.stream == stream);
    Ok(own.filter_map(|it| it.update).collect())
}

/// Reads a value that the map of `stream` keeps in the log.
///
/// # Errors
/// [`PlayError`].
pub fn read_value(
    log: &Log,
    stream: StreamId,
    key: Bytes,
    value: StoredValue,
) -> BoxFuture<'_, Result<Bytes, PlayError>> {
    Box::pin(async move {
        let mut values = read_values(log, stream, &[(key, value)]).await?;
        values.pop().ok_or(PlayError::ValueTrimmed(value.at))
    })
}
