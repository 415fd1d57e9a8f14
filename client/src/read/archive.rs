//! Reads of offloaded records: those that the units have dropped, and that the archive still has.
//!
//! ```text
//! stream   ✗ ✗ ✗ ✗ │ a a a a a a │ a a a a        A unit knows only the higher point. To it, all
//!          deleted │ offloaded   │ on the units   that lies below is trimmed.
//!          trim point            offload point
//! ```
//! So a read asks the units first, and then asks an archiver about the tombstones that they have
//! shown. Archivers know both points, and have the credentials for the store.
//!
//! - TIER-3 A unit's point is a trim point only if an archiver says afterwards that the stream has
//!   no offloaded record. Otherwise only the trim point that the log has decided counts.
//! - TIER-7 No record is offloaded before a layout says that the archive is tiered. In all other
//!   clusters, no read asks an archiver.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::BoxFuture;
use milonga_host::clock::millis;
use milonga_wire::limits::SPANS_MAX;
use milonga_wire::{
    ArchiveAnswer, ArchiveQuery, Identity, Layout, Payload, Position, ReadAnswer, RecordsQuery,
    Refusal, ServerEntry, ServerKind, Span, StreamId,
};

use crate::chain::{UnitContent, spans};
use crate::cluster::calls::{FAR, ServerFailure};
use crate::cluster::retry::{Backoff, Unavailable};
use crate::log::Log;
use crate::read::content::add_entries;
use crate::read::entry::{Entry, EntryKind};

/// The payload that one request asks for.
const BYTES_MAX: usize = 4 << 20;

/// The offloaded records at some positions.
pub(crate) struct ArchivePage {
    /// The positions at which the stream's records are offloaded, or else those of any stream.
    pub(crate) offloaded: Span,
    /// Records, ascending.
    pub(crate) records: Vec<Entry>,
    /// Positions above those records that may have had some, and whose chunk is missing or damaged.
    pub(crate) lost: Option<Span>,
    /// No other requested position below it has an offloaded record.
    pub(crate) next: Position,
}

impl Log {
    /// The same client, whose reads do or do not look into the archive. By default they do, so that
    /// a stream reads the same wherever its records are. Without, offloaded records look trimmed,
    /// and no read depends on the archive's store.
    pub fn with_archive_reads(&self, reads_archive: bool) -> Self {
        let mut log = self.clone();
        log.reads_archive = reads_archive;
        log
    }

    /// The positions at which only the archive has the records of `stream`: from its trim point to
    /// its offload point. Empty if it has no such record. This does not depend on the store.
    ///
    /// # Errors
    /// [`Unavailable`].
    pub fn offloaded(&self, stream: StreamId) -> BoxFuture<'_, Result<Span, Unavailable>> {
        Box::pin(async move {
            let log = self.with_archive_reads(true);
            let trimmed = log.trimmed().await?;
            let offloaded = offloaded_span(&log, Some(stream)).await?;
            Ok(Span::new(offloaded.start.max(trimmed), offloaded.end))
        })
    }

    /// All streams with offloaded records, each with the span from its trim point to its offload
    /// point. This does not depend on the store.
    ///
    /// # Errors
    /// [`Unavailable`].
    pub fn offloaded_streams(
        &self,
    ) -> BoxFuture<'_, Result<BTreeMap<StreamId, Span>, Unavailable>> {
        Box::pin(async move { offloaded_streams(&self.with_archive_reads(true)).await })
    }

    /// Reads records of `stream` from the archive, at ascending `positions` for which the units
    /// have tombstones. It fetches only the bytes of that stream, and reads ahead in it.
    ///
    /// Returns the entries of the first positions, at least one, and about 4 MiB at most. An entry
    /// is [`EntryKind::Collected`] if the stream has no offloaded record there, and
    /// [`EntryKind::Unknown`] if its chunk is missing or damaged.
    ///
    /// # Errors
    /// [`Unavailable::Deadline`] if the store is slower than this client's deadline. The archiver
    /// goes on, and keeps the records for the next call. [`Unavailable::Archive`] if it fails.
    pub fn read_offloaded<'a>(
        &'a self,
        stream: StreamId,
        positions: &'a [Position],
    ) -> BoxFuture<'a, Result<Vec<Entry>, Unavailable>> {
        Box::pin(async move {
            let tombstone = |position: &Position| Entry {
                position: *position,
                kind: EntryKind::Collected,
            };
            let mut entries = positions.iter().map(tombstone).collect();
            let log = self.with_archive_reads(true);
            replace_tombstones(&log, Some(stream), &mut entries).await?;
            Ok(entries)
        })
    }

    /// The archive in which this client's reads look, by the newest layout that it knows (TIER-7).
    /// Call it after the units have answered.
    pub(crate) fn tier(&self) -> Option<Identity> {
        if !self.reads_archive {
            return None;
        }
        let (identity, _) = self.shared.layouts.known()?.layout.tier()?;
        Some(identity)
    }
}

/// Puts offloaded records in the place of tombstones among `entries`, which ascend. Drops the
/// entries from the first tombstone that one answer does not cover; at least one remains.
pub(crate) async fn replace_tombstones(
    log: &Log,
    stream: Option<StreamId>,
    entries: &mut Vec<Entry>,
) -> Result<(), Unavailable> {
    let is_tombstone = |entry: &&Entry| entry.kind == EntryKind::Collected;
    if !entries.iter().any(|it| is_tombstone(&it)) || log.tier().is_none() {
        return Ok(());
    }

    let mut wanted = vec![];
    for entry in entries.iter().filter(is_tombstone) {
        spans::push(&mut wanted, Span::one(entry.position));
    }
    wanted.truncate(SPANS_MAX);
    let page = read_page(log, stream, wanted).await?;

    let is_open = |it: &Entry| is_tombstone(&it) && it.position >= page.next;
    entries.truncate(entries.iter().position(is_open).unwrap_or(entries.len()));
    let mut records = page.records.into_iter().peekable();
    for entry in entries.iter_mut().filter(|it| is_tombstone(&&**it)) {
        if let Some(record) = records.next_if(|it| it.position == entry.position) {
            *entry = record;
        } else if page.lost.is_some_and(|it| it.contains(entry.position)) {
            entry.kind = EntryKind::Unknown;
        }
    }
    Ok(())
}

/// Reads the first offloaded records within `spans`. The page covers at least the first position.
pub(crate) fn read_page(
    log: &Log,
    stream: Option<StreamId>,
    spans: Vec<Span>,
) -> BoxFuture<'_, Result<ArchivePage, Unavailable>> {
    Box::pin(async move {
        let bytes_max = BYTES_MAX.min(log.options.read_bytes as usize).max(1) as u32;
        let mut backoff = log.backoff();
        loop {
            let query = RecordsQuery {
                stream,
                spans: spans.clone(),
                bytes_max,
                wait_ms: millis(backoff.remaining().min(log.options.call)) as u32,
            };
            let page = ask_for_records(log, &mut backoff, query).await?;
            if spans.first().is_none_or(|first| page.next > first.start) {
                return Ok(page);
            }

            let late = || "the archive's store has not answered yet".to_owned();
            backoff.pause(late).await?;
        }
    })
}

/// The positions at which the records of `stream` are offloaded, or else those of any stream.
pub(crate) fn offloaded_span(
    log: &Log,
    stream: Option<StreamId>,
) -> BoxFuture<'_, Result<Span, Unavailable>> {
    Box::pin(async move {
        let query = RecordsQuery {
            stream,
            spans: vec![],
            bytes_max: 0,
            wait_ms: 0,
        };
        let page = ask_for_records(log, &mut log.backoff(), query).await?;
        Ok(page.offloaded)
    })
}

/// All streams with offloaded records, each with the span from its trim point to its offload point.
pub(crate) fn offloaded_streams(
    log: &Log,
) -> BoxFuture<'_, Result<BTreeMap<StreamId, Span>, Unavailable>> {
    Box::pin(async move {
        let mut all = BTreeMap::new();
        loop {
            let after = all.keys().next_back().copied();
            let query = ArchiveQuery::Streams { after };
            match ask(log, &mut log.backoff(), None, query).await? {
                Some((ArchiveAnswer::Streams(page), _)) if page.is_empty() => return Ok(all),
                Some((ArchiveAnswer::Streams(page), _)) if Some(page[0].0) > after => {
                    all.extend(page);
                }
                Some(_) => return Err(invalid_answer()),
                None => return Ok(BTreeMap::new()),
            }
        }
    })
}

async fn ask_for_records(
    log: &Log,
    backoff: &mut Backoff,
    query: RecordsQuery,
) -> Result<ArchivePage, Unavailable> {
    let end = query.spans.last().map_or(Position::FIRST, |it| it.end);
    let mut page = ArchivePage {
        offloaded: Span::new(Position::FIRST, Position::FIRST),
        records: vec![],
        lost: None,
        next: end,
    };

    let stream = query.stream;
    let Some((answer, mut payload)) =
        ask(log, backoff, stream, ArchiveQuery::Records(query)).await?
    else {
        return Ok(page);
    };
    let ArchiveAnswer::Records {
        offloaded,
        answers,
        next,
    } = answer
    else {
        return Err(invalid_answer());
    };

    (page.offloaded, page.next) = (offloaded, next.min(end));
    for answer in answers {
        let content = match answer {
            ReadAnswer::Data(head) if head.len as usize <= payload.len() => {
                let bytes = payload.split_to(head.len as usize);
                UnitContent::Data(head, bytes)
            }
            ReadAnswer::Withheld(head) => UnitContent::Withheld(head),
            ReadAnswer::Damaged(span) => {
                (page.lost, page.next) = (Some(span), span.end.min(page.next));
                break;
            }
            _ => return Err(invalid_answer()),
        };
        add_entries(&mut page.records, content);
    }
    Ok(page)
}

fn invalid_answer() -> Unavailable {
    Unavailable::Protocol("an archiver has given an answer that fits no question".to_owned())
}

/// Asks the archivers in turn until one answers. `None` if the cluster has no tiered archive.
async fn ask(
    log: &Log,
    backoff: &mut Backoff,
    stream: Option<StreamId>,
    query: ArchiveQuery,
) -> Result<Option<(ArchiveAnswer, Payload)>, Unavailable> {
    loop {
        let decided = log.layout().await?;
        let layout = &decided.layout;
        let Some(archive) = log.tier() else {
            return Ok(None);
        };

        let (mut store_failure, mut last) = (None, String::new());
        for server in preferred_archivers(log, layout, stream) {
            let asked = log
                .calls
                .archive(server, layout.term, (archive, query.clone()));
            match asked.await {
                Ok((ArchiveAnswer::StoreFailed(why), _)) => store_failure = Some(why),
                Ok(answer) => return Ok(Some(answer)),
                Err(ServerFailure::Refused(server, refusal)) if is_about_rights(&refusal) => {
                    return Err(Unavailable::Refused(server, refusal));
                }
                Err(failure) => last = failure.to_string(),
            }
            log.shared.round_trips.avoid(server, log.host().clock.now());
        }

        // The archive may have been disabled, or the layout servers replaced.
        if store_failure.is_none() {
            log.newest_layout().await?;
        }
        if log.tier() == Some(archive) && backoff.pause(String::new).await.is_err() {
            return Err(Unavailable::Archive(store_failure.unwrap_or(last)));
        }
    }
}

fn is_about_rights(refusal: &Refusal) -> bool {
    matches!(
        refusal,
        Refusal::WrongRole { .. } | Refusal::OtherStream { .. } | Refusal::NotGranted { .. }
    )
}

/// The layout servers, near ones first, and last those that have lately failed. The order is the
/// same for each read of a stream, since an archiver keeps what it has read ahead.
fn preferred_archivers<'a>(
    log: &Log,
    layout: &'a Layout,
    stream: Option<StreamId>,
) -> Vec<&'a ServerEntry> {
    let mut servers: Vec<_> = layout.layout_servers.iter().collect();
    let turn = stream.map_or(0, |it| usize::from(it.0[15])) % servers.len().max(1);
    servers.rotate_left(turn);

    let now = log.host().clock.now();
    servers.sort_by_key(|server| {
        let time = log.calls.round_trip(server, ServerKind::Layout);
        let is_avoided = log.shared.round_trips.is_avoided(server, now);
        (is_avoided, time >= Some(FAR), time != Some(Duration::ZERO))
    });
    servers
}
