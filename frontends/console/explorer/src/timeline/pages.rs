//! The pages of the timeline, and single positions.

use std::time::Duration;

use milonga_client::Entry;
use milonga_frontend_server::entries::{is_secret, streams_of};
use milonga_objects::PlayError;
use milonga_objects::inspect::RecordContent;
use milonga_wire::{Position, Span};

use super::feeds::{join_causes, omit_idle_partitions};
use super::replay::ScannedEntry;
use super::scan::LogScan;
use crate::api::error::{Answer, ExploreError};
use crate::api::page::Order;
use crate::api::timeline::{Event, PositionQuery, TimelinePage, TimelineQuery};
use crate::decode::event::EventDecoder;
use crate::decode::filter::SubjectFilter;
use crate::inquiry::Inquiry;
use crate::paging::{
    NESTED_MAX, SCAN_BYTES_MAX, VALUE_BYTES_MAX, decode_cursor, encode_cursor, limit_of, sizes_of,
};

/// Changes that are shown of a single position, and those after which a page ends.
const POSITION_CHANGES_MAX: usize = 200;
const PAGE_CHANGES_MAX: usize = 1_000;
/// Attempts to read a write of several records that is in progress, and the pause between them.
const UNFINISHED_ATTEMPTS: u32 = 10;
const UNFINISHED_PAUSE: Duration = Duration::from_millis(200);
/// The age up to which a write may be in progress.
const UNFINISHED_AGE_MS: u64 = 5_000;
/// Limits of the search for the records of one write. The largest one is passed twice.
const SEARCH_BYTES_MAX: usize = 5 * milonga_objects::UPDATE_BYTES_MAX / 2;
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The reads that a query has made beside its scan.
#[derive(Default)]
struct ReadProgress {
    has_stream_names: bool,
    pauses: u32,
    /// Bytes that the search for the other records of the last entry has cost.
    searched_bytes: usize,
}

impl Inquiry {
    pub(crate) async fn timeline(
        &self,
        query: &TimelineQuery,
        time: Duration,
    ) -> Answer<TimelinePage> {
        let end = self.horizon();
        let start = self.log().trimmed().await?.min(end);
        let (order, boundary) = match decode_cursor(query.cursor.as_deref())? {
            Some(cursor) => cursor,
            None => (query.order, self.first_boundary(query).await?),
        };
        let boundary = boundary.clamp(start, end);
        let is_forward = order == Order::Oldest;
        let span = if is_forward {
            Span::new(boundary, end)
        } else {
            Span::new(start, boundary)
        };

        let log = self.log().with_archive_reads(true);
        let mut scan = LogScan::new(&log, span, is_forward);
        let mut decoder =
            EventDecoder::new(&self.viewer, &self.names, (NESTED_MAX, VALUE_BYTES_MAX));
        decoder.filter = SubjectFilter::of(query);
        let mut entries = self.select(query, &mut scan, &mut decoder).await?;
        self.find_outcomes(&mut decoder, &mut entries, time).await?;

        let mut items = vec![];
        let mut changes = 0;
        for (entry, content) in &entries {
            if decoder.unpacked_bytes >= SCAN_BYTES_MAX || changes >= PAGE_CHANGES_MAX {
                scan.put_back(entry.position);
                break;
            }
            let event = decoder.decode(entry, content.as_ref());
            changes += event.as_ref().map_or(0, |it| it.changes.len());
            items.extend(event.filter(|it| query.housekeeping || !it.is_housekeeping));
        }

        if !query.housekeeping {
            join_causes(&mut items, &entries, &decoder);
        }

        let (next, tail) = if is_forward {
            (scan.left.start, scan.left.start)
        } else {
            (scan.left.end, scan.lowest_hole.unwrap_or(boundary))
        };
        Ok(TimelinePage {
            items,
            next: (!scan.left.is_empty()).then(|| encode_cursor(&(order, next))),
            tail: encode_cursor(&(Order::Oldest, tail)),
            has_trimmed: self.viewer.sees_all().then(|| scan.has_passed_trimmed()),
            start: start.0,
            end: end.0,
        })
    }

    pub(crate) async fn position(&self, query: &PositionQuery, time: Duration) -> Answer<Event> {
        let position = Position(query.position);
        if position >= self.horizon() {
            return Err(ExploreError::NotFound("position"));
        }

        let log = self.log().with_archive_reads(true);
        let entry = log.read(position).await?;
        if entry.is_trimmed() {
            let end = log
                .skip_trimmed(Span::new(position, self.horizon()))
                .await?
                .0;
            let last = end.saturating_sub(1).max(position.0);
            return Err(ExploreError::RecordTrimmed { last });
        }

        let mut decoder = EventDecoder::new(
            &self.viewer,
            &self.names,
            sizes_of(Some(POSITION_CHANGES_MAX), query.whole),
        );
        decoder.skip = query.skip;
        let content = self
            .read_content(&entry, &mut decoder, &mut ReadProgress::default())
            .await?;

        let mut entries = [(entry, content)];
        self.find_outcomes(&mut decoder, &mut entries, time).await?;
        let [(entry, content)] = entries;
        decoder
            .decode(&entry, content.as_ref())
            .ok_or(ExploreError::Forbidden)
    }

    /// The start of the positions of a first page, or backward their end.
    async fn first_boundary(&self, query: &TimelineQuery) -> Answer<Position> {
        let step = u64::from(query.order == Order::Newest);
        let first = match (query.from, query.revision, query.time_ms) {
            (Some(from), ..) => from,
            (_, Some(revision @ 0..), _) => {
                self.keyspace(query.keyspace.as_deref())?
                    .position_of(revision.cast_unsigned())
                    .await?
                    .0
            }
            (_, Some(_), _) => return Err(ExploreError::NotFound("revision")),
            (_, _, Some(time_ms)) => {
                let log = self.log().with_archive_reads(true);
                return Ok(log.position_at(time_ms.saturating_add(step)).await?);
            }
            _ if query.order == Order::Newest => u64::MAX,
            _ => 0,
        };
        Ok(Position(first.saturating_add(step)))
    }

    /// Scans for the entries that may become the events of a page.
    async fn select(
        &self,
        query: &TimelineQuery,
        scan: &mut LogScan<'_>,
        decoder: &mut EventDecoder<'_>,
    ) -> Answer<Vec<ScannedEntry>> {
        let mut entries = vec![];
        let mut progress = ReadProgress::default();
        while entries.len() < limit_of(query.limit)
            && let Some(entry) = scan.next().await?
        {
            let content = self.read_content(&entry, decoder, &mut progress).await?;
            let writes = content.as_ref().map_or(&[][..], |it| &it.writes);
            scan.charge(std::mem::take(&mut progress.searched_bytes));

            let is_wanted = if writes.is_empty() {
                decoder
                    .decode(&entry, content.as_ref())
                    .is_some_and(|it| query.housekeeping || !it.is_housekeeping)
            } else if !writes.iter().any(|it| decoder.may_match(it)) {
                false
            } else {
                query.housekeeping && self.viewer.sees_all()
                    || writes
                        .iter()
                        .any(|it| decoder.may_show(it, query.housekeeping))
            };
            entries.extend(is_wanted.then_some((entry, content)));
        }
        Ok(entries)
    }

    /// Reads the other records of an entry's write, or else the names of its streams.
    async fn read_content(
        &self,
        entry: &Entry,
        decoder: &mut EventDecoder<'_>,
        progress: &mut ReadProgress,
    ) -> Answer<Option<RecordContent>> {
        if !decoder.is_of_objects(entry) {
            let needs_names = streams_of(entry).next().is_some() && !is_secret(entry);
            if needs_names && !std::mem::replace(&mut progress.has_stream_names, true) {
                decoder.stream_names = self.log().stream_names().await;
            }
            return Ok(None);
        }

        let mut content = RecordContent::parse(entry);
        if let Some(content) = &mut content {
            omit_idle_partitions(&self.names, content);
        }
        let mut objects = streams_of(entry).filter_map(|it| self.names.fed_by(it));
        // A wide transaction also writes to other streams than those of this record.
        let may_concern = objects.any(|it| self.viewer.within(it).is_some())
            || content.as_ref().is_some_and(|it| it.is_hold);
        let Some(part) = content
            .as_mut()
            .filter(|it| may_concern && it.writes.is_empty())
        else {
            return Ok(content);
        };

        let clock = &self.log().host().clock;
        let is_new = entry
            .time_ms()
            .is_some_and(|it| it.abs_diff(clock.wall_ms()) < UNFINISHED_AGE_MS);
        let mut bytes_left = SEARCH_BYTES_MAX;
        loop {
            let read = clock
                .within(
                    SEARCH_TIMEOUT,
                    RecordContent::read(self.log(), entry, &mut bytes_left),
                )
                .await;
            progress.searched_bytes = SEARCH_BYTES_MAX - read.as_ref().map_or(0, |_| bytes_left);
            match read {
                Ok(Ok(whole)) => return Ok(whole),
                Ok(Err(PlayError::Unavailable(why))) => return Err(why.into()),
                // A live tail would never show the write.
                Ok(Err(PlayError::Undecided { .. }))
                    if is_new && progress.pauses < UNFINISHED_ATTEMPTS =>
                {
                    progress.pauses += 1;
                    clock.sleep(UNFINISHED_PAUSE).await;
                }
                Ok(Err(_)) | Err(_) => {
                    part.outcome = None;
                    return Ok(content);
                }
            }
        }
    }
}
