//! Encodings that exceed a record of the log, and are appended in parts.
//!
//! ```text
//!  … part 0 … part 1 … update … part 2 …        takes place at part 0, before the update
//!  … part 0 … part 1 … abandon … part 2 …       does not take place
//! ```
//! - WIDE-2 An encoding counts at its first part if the others follow in order, in the same
//!   streams, before any record that abandons it. Replay passes the first part only once that is
//!   known, so no snapshot holds half of it.

use bytes::Bytes;
use milonga_client::{AppendError, Appended, Log, SpaceClass, Unavailable};
use milonga_host::BoxFuture;
use milonga_wire::limits::{BATCH_RECORDS_MAX, ENTRY_BYTES_MAX, SLICE_BYTES_MAX};
use milonga_wire::{Position, StreamId};

use super::lookahead::{Lookahead, PROGRESS_TIMEOUT, StreamRecord, WriterSilence};
use crate::codec::{self, PartHead, UPDATE_BYTES_MAX, WideRecord, is_same_set};
use crate::error::{PlayError, UpdateError};

/// Bytes of a part. The rest of its record is for the header.
pub(crate) const PART_BYTES: usize = ENTRY_BYTES_MAX - 64;
/// Parts of the largest encoding, with the header that a wide transaction adds.
const PARTS_MAX: usize = UPDATE_BYTES_MAX / PART_BYTES + 1;
/// Parts that are appended with one token.
const PARTS_PER_APPEND: usize = 4;

/// The appends of one encoding, each with its records.
pub(crate) type AppendedParts = Vec<(Appended, Vec<Bytes>)>;

/// True if `encoding` must be appended in parts.
pub(crate) fn is_large(encoding: &[u8]) -> bool {
    encoding.len() > ENTRY_BYTES_MAX
}

/// The first of `records`, as far as one batch of the log takes them.
pub(crate) fn first_batch(records: &[Bytes]) -> &[Bytes] {
    let mut bytes = 0;
    let fits = |record: &&Bytes| {
        bytes += record.len();
        bytes <= SLICE_BYTES_MAX && !is_large(record)
    };
    let count = records.iter().take_while(fits).count();
    &records[..count.min(BATCH_RECORDS_MAX as usize)]
}

/// Appends an encoding of any size. Returns the position at which it counts.
pub(crate) async fn append(
    log: &Log,
    encoding: Bytes,
    streams: &[StreamId],
) -> Result<Position, UpdateError> {
    if is_large(&encoding) {
        return Ok(append_large(log, &encoding, streams).await?[0].0.positions[0]);
    }
    Ok(log.append_to(encoding, streams).await?)
}

/// Appends the parts of an encoding, and makes sure that it counts.
pub(crate) fn append_large<'a>(
    log: &'a Log,
    encoding: &'a [u8],
    streams: &'a [StreamId],
) -> BoxFuture<'a, Result<AppendedParts, UpdateError>> {
    Box::pin(async move {
        let id = log.host().random.id();
        let parts = split(id, encoding);
        let mut appends = AppendedParts::new();
        for some in parts.chunks(PARTS_PER_APPEND) {
            let error = match log.append_in_order(some, streams).await {
                Ok(appended) => {
                    appends.push((appended, some.to_vec()));
                    continue;
                }
                Err(error) => error,
            };

            if !appends.is_empty() || !matches!(error, AppendError::NotAppended { .. }) {
                // Spares the replicas their wait.
                let _ = abandon(log, id, streams).await;
            }
            let is_last = (appends.len() + 1) * PARTS_PER_APPEND >= parts.len();
            return Err(match error {
                AppendError::Unknown { why, .. } if is_last => UpdateError::unresolved(why),
                AppendError::Unknown { why, .. }
                | AppendError::Partly { why, .. }
                | AppendError::NotAppended { why } => UpdateError::NotAppended(why),
            });
        }

        let positions = appends.iter().flat_map(|(appended, _)| &appended.positions);
        let positions: Vec<Position> = positions.copied().collect();
        match is_complete(log, id, &positions, streams).await {
            Ok(true) => Ok(appends),
            Ok(false) => Err(too_slow()),
            Err(why) => Err(UpdateError::unresolved(why)),
        }
    })
}

/// The error of a writer whose attempt was ended by a replica.
pub(crate) fn too_slow() -> UpdateError {
    let why = "a write of several records was interrupted, and has no effect".to_owned();
    UpdateError::NotAppended(Unavailable::Deadline(PROGRESS_TIMEOUT, why))
}

pub(super) fn split(id: [u8; 16], encoding: &[u8]) -> Vec<Bytes> {
    let parts = encoding.chunks(PART_BYTES);
    let count = parts.len() as u32;
    let record =
        |(number, part)| codec::wide(WideRecord::Part(PartHead { id, number, count }), part);
    (0..).zip(parts).map(record).collect()
}

/// WIDE-2 for the writer, which has to read only the gaps between its parts.
async fn is_complete(
    log: &Log,
    id: [u8; 16],
    positions: &[Position],
    streams: &[StreamId],
) -> Result<bool, PlayError> {
    if !positions.is_sorted() {
        return Ok(false);
    }

    for pair in positions.windows(2).filter(|it| it[0].next() < it[1]) {
        let mut gap =
            Lookahead::new(log, streams[0], pair[0].next()).expecting(pair[1].since(pair[0]));
        while let Some(record) = gap.next().await?.filter(|it| it.position < pair[1]) {
            if matches!(WideRecord::parse(&record.payload), Some((WideRecord::Abandon(of), _)) if of == id)
                && is_same_set(&record.streams, streams)
            {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

async fn abandon(log: &Log, id: [u8; 16], streams: &[StreamId]) -> Result<(), AppendError> {
    let record = codec::wide(WideRecord::Abandon(id), b"");
    let log = log.with_space(SpaceClass::Reserve);
    log.append_to(record, streams).await.map(drop)
}

/// The parts of one encoding that were found so far. Pure.
struct PartList {
    first: PartHead,
    streams: Vec<StreamId>,
    parts: Vec<Bytes>,
    last: Position,
    is_abandoned: bool,
}

impl PartList {
    /// `None` unless `record` is a first part.
    fn begin(record: &StreamRecord) -> Option<Self> {
        let (first, part) = PartHead::of_first(&record.payload)?;
        Some(Self {
            first,
            streams: record.streams.clone(),
            parts: vec![record.payload.slice_ref(part)],
            last: record.position,
            is_abandoned: first.count as usize > PARTS_MAX,
        })
    }

    fn is_open(&self) -> bool {
        !self.is_abandoned && self.parts.len() < self.first.count as usize
    }

    /// Takes the next record of the stream (WIDE-2).
    fn add(&mut self, record: &StreamRecord) {
        if !is_same_set(&record.streams, &self.streams) {
            return;
        }
        match WideRecord::parse(&record.payload) {
            Some((WideRecord::Part(head), part)) if head.id == self.first.id => {
                self.is_abandoned = head.number as usize != self.parts.len();
                self.parts.push(record.payload.slice_ref(part));
            }
            Some((WideRecord::Abandon(id), _)) if id == self.first.id => self.is_abandoned = true,
            Some(_) | None => return,
        }
        self.last = record.position;
    }

    fn join(&self) -> Option<Bytes> {
        (!self.is_open() && !self.is_abandoned).then(|| self.parts.concat().into())
    }

    fn lookahead(&self, log: &Log, stream: StreamId) -> Lookahead {
        let rest = self.first.count.saturating_sub(1);
        Lookahead::new(log, stream, self.last.next()).expecting(rest.into())
    }
}

/// Adds the parts that are in the log by now.
async fn read_parts(list: &mut PartList, ahead: &mut Lookahead) -> Result<(), PlayError> {
    while list.is_open()
        && let Some(record) = ahead.next().await?
    {
        list.add(&record);
    }
    Ok(())
}

/// The encoding that begins with `record` of `stream`; `None` if it is not complete by now.
pub(crate) async fn read(
    log: &Log,
    stream: StreamId,
    record: &StreamRecord,
) -> Result<Option<Bytes>, PlayError> {
    let Some(mut list) = PartList::begin(record) else {
        return Ok(Some(record.payload.clone()));
    };
    let mut ahead = list.lookahead(log, stream);
    read_parts(&mut list, &mut ahead).await?;
    Ok(list.join())
}

/// Like [`read`], within a limit of bytes. `None` is final: the encoding was abandoned.
///
/// # Errors
/// [`PlayError::Undecided`] if its end was not found.
pub(crate) async fn read_within(
    log: &Log,
    stream: StreamId,
    record: &StreamRecord,
    bytes_left: &mut usize,
) -> Result<Option<Bytes>, PlayError> {
    let Some(mut list) = PartList::begin(record) else {
        return Ok(Some(record.payload.clone()));
    };
    let mut ahead = list.lookahead(log, stream);
    while list.is_open() {
        let next = ahead.next_within(bytes_left).await?;
        list.add(&next.ok_or_else(|| PlayError::unfinished(record.position, "a part is missing"))?);
    }
    Ok(list.join())
}

/// Like [`read`], but waits for the writer, and abandons the encoding if that stays silent. So
/// `None` is final. Also returns the position of the last record that this depends on.
pub(crate) async fn resolve(
    log: &Log,
    stream: StreamId,
    record: &StreamRecord,
    silence: &mut WriterSilence,
) -> Result<(Option<Bytes>, Position), PlayError> {
    let position = record.position;
    let Some(mut list) = PartList::begin(record) else {
        return Ok((Some(record.payload.clone()), position));
    };

    let mut ahead = list.lookahead(log, stream);
    loop {
        read_parts(&mut list, &mut ahead).await?;
        if !list.is_open() {
            return Ok((list.join(), list.last));
        }
        if !silence.pause(log, list.last, PROGRESS_TIMEOUT).await {
            let abandoned = abandon(log, list.first.id, &list.streams).await;
            abandoned.map_err(|error| PlayError::unfinished(position, error))?;
        }
    }
}
