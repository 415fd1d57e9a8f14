//! Wide transactions: those whose streams cannot all be named by one record.
//!
//! The written streams form groups of 64, and the first stream is also the transaction's home.
//!
//! ```text
//!  home      begin ─────────────────────────── vote ─────────────── finished
//!  group 1           hold ────────── place ─────────── share
//!  group 2                  hold ─── place ─────────── share
//!                            ▲ the transaction takes place here, at its last hold
//! ```
//! `begin` has the whole transaction. A replica that meets a hold reads ahead for the position of
//! the transaction. At that position it reads ahead for its group's share: the outcome, and the
//! group's writes. So it reads only its own stream, and nothing about other groups.
//!
//! - WIDE-3 The first vote in the home decides. Only the writer votes to commit: after all holds
//!   are in the log, and it has made the checks at the transaction's position. Any replica may vote
//!   to abort, and may write the shares.
//! - WIDE-4 An object gets no snapshot as of a position between its hold and the transaction.
//! - WIDE-5 All shares are written before the home gets a snapshot above `begin`, or is freed. So a
//!   hold without a share was aborted if `begin` is trimmed.
//!
//! A replica lends its rights to no writer (AUTH-42). It takes a vote from another session than
//! that of `begin` for an abort, and writes a share only to a group that has the hold.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::try_join_all;
use milonga_client::{Log, SpaceClass, Unavailable};
use milonga_host::BoxFuture;
use milonga_wire::limits::STREAMS_PER_ENTRY_MAX;
use milonga_wire::{Position, Refusal, StreamId};

use super::lookahead::{Lookahead, PROGRESS_TIMEOUT, StreamRecord, WriterSilence};
use super::parts;
use crate::codec::{
    self, CommitRecord, ObjectWrite, TransactionOutcome, TransactionPlace, WideId, WideOutcome,
    WideRecord, is_same_set,
};
use crate::error::PlayError;
use crate::replay::record_feed::read_stream;
use crate::snapshot::readable;

/// The hold of a wide transaction, as a replica has met it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct GroupHold {
    pub(crate) id: WideId,
    pub(crate) position: Position,
    pub(crate) streams: Vec<StreamId>,
}

/// A group's share of a wide transaction.
pub(crate) struct GroupShare {
    pub(crate) outcome: WideOutcome,
    /// The group's writes, encoded as a transaction without checks. Empty after an abort.
    pub(crate) writes: Bytes,
    pub(crate) position: Position,
}

/// Splits the writes of a transaction into those of each group.
pub(crate) fn split(commit: &CommitRecord) -> Vec<CommitRecord> {
    let streams = commit.written_streams();
    let mut groups = vec![CommitRecord::default(); streams.len().div_ceil(STREAMS_PER_ENTRY_MAX)];
    let mut numbers = BTreeMap::new();
    let mut once = commit.once.clone();

    for write in &commit.writes {
        let named = commit.object(write.object);
        let rank = streams.partition_point(|stream| *stream < named.stream);
        let group = &mut groups[rank / STREAMS_PER_ENTRY_MAX];
        let object = *numbers.entry(write.object).or_insert_with(|| {
            group.objects.push(named.clone());
            group.objects.len() as u32 - 1
        });
        let change = write.change.clone();
        group.writes.push(ObjectWrite { object, change });
        if let Some(once) = once.take() {
            group.once = Some(once);
        }
    }
    groups
}

/// The transaction and its first vote. Casts `vote` if there is none. `None` if `begin` is
/// trimmed or incomplete, or if the hold that has led here is of none of its groups.
pub(crate) async fn decide(
    log: &Log,
    id: WideId,
    vote: WideOutcome,
    hold: Option<&GroupHold>,
) -> Result<Option<(CommitRecord, WideOutcome)>, PlayError> {
    match Box::pin(read_or_vote(log, id, vote, hold)).await {
        Err(PlayError::Trimmed(_)) => Ok(None),
        decided => decided,
    }
}

async fn read_or_vote(
    log: &Log,
    id: WideId,
    vote: WideOutcome,
    hold: Option<&GroupHold>,
) -> Result<Option<(CommitRecord, WideOutcome)>, PlayError> {
    let mut home = Lookahead::new(log, id.home, id.begin);
    let Some(first) = home.next().await?.filter(|it| it.position == id.begin) else {
        return Ok(None);
    };
    if WideRecord::peek(&first.payload) != Some(WideRecord::Begin) {
        return Ok(None);
    }

    let writer = first.session;
    // Holds are written after all parts.
    let begin = if hold.is_some() {
        parts::read(log, id.home, &first).await?
    } else {
        parts::resolve(log, id.home, &first, &mut WriterSilence::default())
            .await?
            .0
    };
    let commit = begin.and_then(|begin| CommitRecord::parse(WideRecord::parse(&begin)?.1));
    let Some(commit) = commit else {
        return Ok(None);
    };
    if hold.is_some_and(|hold| !split(&commit).iter().any(|group| hold.is_of(group))) {
        return Ok(None);
    }

    loop {
        while let Some(record) = home.next().await? {
            if let Some((WideRecord::Vote(first), _)) = WideRecord::parse(&record.payload)
                && first.begin == id.begin
            {
                let first = if record.session == writer {
                    first
                } else {
                    WideOutcome::late(id)
                };
                return Ok(Some((commit, first)));
            }
        }
        append(log, id, WideRecord::Vote(vote.clone()), b"", &[id.home]).await?;
    }
}

/// Writes the shares of all groups that need one. It may be repeated, by any process.
pub(crate) async fn write_shares(
    log: &Log,
    id: WideId,
    groups: Vec<CommitRecord>,
    outcome: &WideOutcome,
) -> Result<(), PlayError> {
    let shares = groups.into_iter().map(|group| async move {
        let streams = group.written_streams();
        let writes = match outcome.verdict {
            TransactionOutcome::Committed => codec::share(group),
            TransactionOutcome::Aborted(_) => vec![],
        };
        append(
            log,
            id,
            WideRecord::Share(outcome.clone()),
            &writes,
            &streams,
        )
        .await
    });
    try_join_all(shares).await?;
    append(log, id, WideRecord::Finished(id.begin), b"", &[id.home]).await
}

/// Finishes a transaction in its writer's place. That aborts it, unless it is decided.
pub(crate) fn finish(log: &Log, id: WideId) -> BoxFuture<'_, Result<(), PlayError>> {
    Box::pin(finish_from(log, id, None))
}

/// Like [`finish`], for a replica that may have met a `hold`. A hold that arrives after the search
/// is of an aborted transaction, and its own replicas get here again.
async fn finish_from(log: &Log, id: WideId, hold: Option<&GroupHold>) -> Result<(), PlayError> {
    let Some((commit, outcome)) = decide(log, id, WideOutcome::late(id), hold).await? else {
        return Ok(());
    };
    let verdict = &outcome.verdict;
    let searches = split(&commit).into_iter().map(|group| async move {
        let is_held = hold.is_some_and(|hold| hold.is_of(&group))
            || has_hold(log, id, &group.written_streams(), verdict).await?;
        Ok::<_, PlayError>(is_held.then_some(group))
    });
    let held = try_join_all(searches).await;
    let held = held.map_err(|error| PlayError::unfinished(id.begin, error))?;
    write_shares(log, id, held.into_iter().flatten().collect(), &outcome).await
}

/// True if the streams of `group` have a hold, which proves that the writer may write to them.
async fn has_hold(
    log: &Log,
    id: WideId,
    group: &[StreamId],
    verdict: &TransactionOutcome,
) -> Result<bool, PlayError> {
    // WIDE-5: a commit must reach the others if some streams were freed. An abort need not.
    let is_committed = *verdict == TransactionOutcome::Committed;
    let searched = if is_committed { group } else { &group[..1] };
    let is_hold = |record: StreamRecord| {
        WideRecord::peek(&record.payload) == Some(WideRecord::Hold(id))
            && is_same_set(&record.streams, group)
    };

    let mut unreadable = None;
    for stream in searched {
        let mut reader = read_stream(log, *stream, id.begin.next()).await?;
        while let Some(entries) = reader.next().await? {
            for entry in entries {
                if StreamRecord::of(&entry).is_some_and(is_hold) {
                    return Ok(true);
                }
                unreadable = unreadable.or(readable(entry).err());
            }
        }
    }
    unreadable.filter(|_| is_committed).map_or(Ok(false), Err)
}

/// Appends a record that replicas wait for, also to a full disk.
async fn append(
    log: &Log,
    id: WideId,
    head: WideRecord,
    rest: &[u8],
    streams: &[StreamId],
) -> Result<(), PlayError> {
    let log = log.with_space(SpaceClass::Reserve);
    let appended = Box::pin(parts::append(&log, codec::wide(head, rest), streams)).await;
    appended
        .map(drop)
        .map_err(|error| PlayError::unfinished(id.begin, error))
}

/// Searches `stream` above `after` for the first complete share that `is_wanted` with its streams.
pub(crate) async fn find_share(
    log: &Log,
    stream: StreamId,
    after: Position,
    is_wanted: impl Fn(&WideOutcome, &[StreamId]) -> bool,
) -> Result<Option<GroupShare>, PlayError> {
    let mut ahead = Lookahead::new(log, stream, after.next());
    while let Some(record) = ahead.next().await? {
        if let Some(WideRecord::Share(outcome)) = WideRecord::peek(&record.payload)
            && is_wanted(&outcome, &record.streams)
            && let Some(whole) = parts::read(log, stream, &record).await?
            && let Some((_, writes)) = WideRecord::parse(&whole)
        {
            return Ok(Some(GroupShare {
                outcome,
                writes: whole.slice_ref(writes),
                position: record.position,
            }));
        }
    }
    Ok(None)
}

fn is_denial(why: &Unavailable) -> bool {
    matches!(
        why,
        Unavailable::Refused(
            _,
            Refusal::NotGranted { .. } | Refusal::OtherStream { .. } | Refusal::WrongRole { .. }
        )
    )
}

impl GroupHold {
    /// Waits for the place of the transaction in `stream`; `None` if it was aborted without one.
    pub(crate) async fn await_place(
        &self,
        log: &Log,
        stream: StreamId,
        silence: &mut WriterSilence,
    ) -> Result<Option<TransactionPlace>, PlayError> {
        let mut ahead = Lookahead::new(log, stream, self.position.next());
        let mut is_finished = false;
        loop {
            while let Some(record) = ahead.next().await? {
                let (begin, place) = match WideRecord::peek(&record.payload) {
                    Some(WideRecord::Place(begin, place)) => (begin, Some(place)),
                    Some(WideRecord::Share(outcome)) => (outcome.begin, outcome.place),
                    Some(_) | None => continue,
                };
                if self.is_for(begin, &record.streams) {
                    let between = self.position..record.position;
                    return Ok(place.filter(|place| between.contains(&place.position)));
                }
            }
            self.wait_or_finish(log, silence, &mut is_finished).await?;
        }
    }

    /// Waits for the share of this group in `stream`.
    pub(crate) async fn await_share(
        &self,
        log: &Log,
        stream: StreamId,
        silence: &mut WriterSilence,
    ) -> Result<GroupShare, PlayError> {
        let mut is_finished = false;
        loop {
            if let Some(share) = self.find_share(log, stream).await? {
                return Ok(share);
            }
            self.wait_or_finish(log, silence, &mut is_finished).await?;
        }
    }

    pub(crate) async fn find_share(
        &self,
        log: &Log,
        stream: StreamId,
    ) -> Result<Option<GroupShare>, PlayError> {
        let is_own =
            |outcome: &WideOutcome, streams: &[StreamId]| self.is_for(outcome.begin, streams);
        find_share(log, stream, self.position, is_own).await
    }

    fn is_of(&self, group: &CommitRecord) -> bool {
        is_same_set(&group.written_streams(), &self.streams)
    }

    fn is_for(&self, begin: Position, streams: &[StreamId]) -> bool {
        begin == self.id.begin && is_same_set(streams, &self.streams)
    }

    /// Takes the next step after a search that found no share.
    async fn wait_or_finish(
        &self,
        log: &Log,
        silence: &mut WriterSilence,
        is_finished: &mut bool,
    ) -> Result<(), PlayError> {
        if *is_finished {
            // WIDE-5.
            let aborted = WideRecord::Share(WideOutcome::late(self.id));
            append(log, self.id, aborted, b"", &self.streams).await?;
        } else if !silence.pause(log, self.position, PROGRESS_TIMEOUT).await {
            match Box::pin(finish_from(log, self.id, Some(self))).await {
                // A home that this client may not read must not halt its other objects.
                Err(PlayError::Unavailable(why)) if is_denial(&why) => {
                    return Err(PlayError::unfinished(self.position, why));
                }
                finished => finished?,
            }
            *is_finished = true;
        }
        Ok(())
    }
}
