//! The lists of objects and of streams.

use std::sync::Arc;
use std::time::Duration;

use milonga_objects::retention::{RangeOwner, StreamSummary};
use milonga_objects::users::Operation::Describe;
use milonga_objects::users::{Resource, ResourceKind};
use milonga_objects::{Objects, RetentionPolicy};

use crate::api::error::Answer;
use crate::api::page::Page;
use crate::api::streams::{SourceRow, SourcesQuery, StreamsQuery};
use crate::inquiry::Inquiry;
use crate::names::KAFKA;
use crate::paging::{NESTED_MAX, decode_cursor, limit_of, matches_filter, take_page};

/// A survey asks all log units about all streams, so queries share it for this time.
const SURVEY_AGE_MAX: Duration = Duration::from_secs(5);

impl Inquiry {
    pub(crate) fn sources(&self, query: &SourcesQuery, kinds: &[&str]) -> Answer<Page<SourceRow>> {
        let first = decode_cursor(query.cursor.as_deref())?.unwrap_or_default();
        let has_grant = |kind| self.viewer.allows(Describe, Resource::Any(kind));
        let uses_kafka = has_grant(ResourceKind::Topic) || has_grant(ResourceKind::Group);
        let visible = self.names.starting_at(first).filter(|it| {
            self.has(it, kinds)
                && matches_filter(&it.name, query.filter.as_deref())
                && self.viewer.within(it).is_some()
                && (uses_kafka || it.entry.kind != KAFKA)
        });
        let page = take_page(visible, limit_of(query.limit), |it| &it.name);
        Ok(page.map(|it| SourceRow {
            name: it.name.clone(),
            kind: it.entry.kind.clone(),
        }))
    }

    pub(crate) async fn streams(&self, query: &StreamsQuery) -> Answer<Page<StreamSummary>> {
        let first = decode_cursor(query.cursor.as_deref())?.unwrap_or(0);
        let all = self.survey().await?;
        let visible = all.iter().filter(|it| {
            (query.all || !it.is_part())
                && matches_filter(&it.label(), query.filter.as_deref())
                && self.sees_stream(it)
        });

        let page = take_page(
            visible.enumerate().skip(first),
            limit_of(query.limit),
            |(rank, _)| rank,
        );
        Ok(page.map(|(_, stream)| {
            let mut stream = stream.clone();
            // For a user, a cursor is a group.
            stream.held_by.retain(|hold| match &hold.what {
                RangeOwner::Cursor(name) => self.viewer.sees_group(name),
                RangeOwner::Pin(_) => true,
                RangeOwner::Object(_) | RangeOwner::Stream(_) => self.viewer.sees_all(),
            });
            stream.held_by.truncate(NESTED_MAX);
            stream
        }))
    }

    pub(crate) async fn survey(&self) -> Answer<Arc<[StreamSummary]>> {
        let clock = &self.log().host().clock;
        let mut known = self.state.streams.lock().await;
        if let Some((taken, all)) = &*known
            && clock.now().since(*taken) < SURVEY_AGE_MAX
        {
            return Ok(all.clone());
        }

        let all = RetentionPolicy::of(&Objects::new(self.log()))
            .streams()
            .await?;
        Ok(known.insert((clock.now(), all.into())).1.clone())
    }

    fn sees_stream(&self, stream: &StreamSummary) -> bool {
        match self.names.owner_of(stream.stream) {
            Some(object) => self.viewer.sees_whole(object),
            None => self
                .viewer
                .may_use_stream(Describe, stream.stream, stream.name.as_deref()),
        }
    }
}
