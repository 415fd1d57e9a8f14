//! Groups with their members, offsets and lag.

use milonga_store::topics::browse::{CatalogReader, MemberInfo, OffsetInfo, share_progress};

use super::topics::OpenNamespace;
use crate::api::error::{Answer, ExploreError};
use crate::api::kafka::{
    Assignment, GroupPage, GroupQuery, GroupRow, GroupsQuery, MemberRow, OffsetRow,
};
use crate::api::page::Page;
use crate::inquiry::read_together;
use crate::paging::{decode_cursor, limit_of, matches_filter, take_page};

/// Partitions that one query opens to sum up lags.
const LAG_PARTITIONS_MAX: usize = 250;
/// Partitions that are listed for a member.
const ASSIGNED_MAX: usize = 200;

/// A group without its lag, and all its visible offsets, unless they are too many.
type GroupSummary = (GroupRow, Option<Vec<OffsetInfo>>);

impl OpenNamespace<'_> {
    pub(crate) async fn groups(&self, query: &GroupsQuery) -> Answer<Page<GroupRow>> {
        if query
            .topic
            .as_ref()
            .is_some_and(|it| !self.viewer.sees_topic(it))
        {
            return Err(ExploreError::Forbidden);
        }

        let first: String = decode_cursor(query.cursor.as_deref())?.unwrap_or_default();
        let page = self.read(|catalog| {
            let visible = catalog.groups_from(&first).filter(|name| {
                let has_offset = |topic: &String| {
                    catalog
                        .offsets(name, (topic.clone(), 0))
                        .next()
                        .is_some_and(|it| it.topic.name == *topic)
                };
                matches_filter(name, query.filter.as_deref())
                    && self.viewer.sees_group(name)
                    && query.topic.as_ref().is_none_or(has_offset)
            });
            let mut left = LAG_PARTITIONS_MAX;
            let groups = visible.filter_map(|name| self.summarize(catalog, name, &mut left));
            take_page(groups, limit_of(query.limit), |(row, _)| row.name)
        });

        let rows = page.await?.map(|it| self.with_lag(it));
        Ok(Page {
            items: read_together(rows.items).await?,
            next: rows.next,
        })
    }

    pub(crate) async fn group(&self, query: &GroupQuery) -> Answer<GroupPage> {
        let name = &query.group;
        if !self.viewer.sees_group(name) {
            return Err(ExploreError::Forbidden);
        }

        let limit = limit_of(query.limit);
        let first = decode_cursor(query.cursor.as_deref())?.unwrap_or_default();
        let first_member: String =
            decode_cursor(query.member_cursor.as_deref())?.unwrap_or_default();

        let found = self.read(|catalog| {
            let mut left = LAG_PARTITIONS_MAX;
            let members = catalog.members(name, &first_member, limit + 1).into_iter();
            let offsets = catalog
                .offsets(name, first)
                .filter(|it| self.viewer.sees_topic(&it.topic.name));
            Some((
                self.summarize(catalog, name, &mut left)?,
                take_page(members, limit, |it| it.id).map(|it| self.member_row(it)),
                take_page(offsets, limit, |it| (it.topic.name, it.partition)),
            ))
        });

        let (summary, members, Page { items, next }) =
            found.await?.ok_or(ExploreError::NotFound("group"))?;
        Ok(GroupPage {
            group: self.with_lag(summary).await?,
            members,
            offsets: Page {
                items: self.offset_rows(items).await?,
                next,
            },
        })
    }

    fn summarize(
        &self,
        catalog: CatalogReader<'_>,
        name: &str,
        partitions_left: &mut usize,
    ) -> Option<GroupSummary> {
        let group = catalog.group(name)?;
        let visible = catalog
            .offsets(name, (String::new(), 0))
            .filter(|it| self.viewer.sees_topic(&it.topic.name));
        let offsets: Vec<_> = visible.take(*partitions_left + 1).collect();
        let offsets = Some(offsets).filter(|it| it.len() <= *partitions_left);
        *partitions_left -= offsets.as_ref().map_or(0, Vec::len);

        let row = GroupRow {
            name: name.to_owned(),
            kind: group.kind,
            state: group.state,
            epoch: group.epoch,
            members: group.members,
            lag: None,
        };
        Some((row, offsets))
    }

    async fn with_lag(&self, (mut row, offsets): GroupSummary) -> Answer<GroupRow> {
        // A group that has failed before its first commit must not look caught up.
        if let Some(offsets) = offsets.filter(|offsets| !offsets.is_empty()) {
            row.lag = match self.offset_rows(offsets).await {
                Err(ExploreError::Trimmed { .. } | ExploreError::NotFound(_)) => None,
                rows => Some(
                    rows?
                        .iter()
                        .filter_map(|it| it.lag)
                        .fold(0, u64::saturating_add),
                ),
            };
        }
        Ok(row)
    }

    async fn offset_rows(&self, offsets: Vec<OffsetInfo>) -> Answer<Vec<OffsetRow>> {
        read_together(offsets.into_iter().map(|it| self.offset_row(it)).collect()).await
    }

    async fn offset_row(&self, found: OffsetInfo) -> Answer<OffsetRow> {
        let kept = self
            .partition_info(&found.topic, found.partition)
            .await?
            .offsets;
        let mut offset = found.offset;
        let mut lag = Some(found.lag(&kept));

        if let Some(name) = found.share_object(&self.catalog.name) {
            if let Some(object) = self.inquiry.find(&name, &["kafka-share"]) {
                let copy = self.inquiry.open(object).await?;
                if let Some((start, pending)) = share_progress(&copy, kept.clone()) {
                    (offset, lag) = (Some(start.cast_signed()), Some(pending));
                }
            } else if self.inquiry.at.is_some() && self.inquiry.names.find(&name).is_none() {
                // A later reset may have removed the progress of that time.
                (offset, lag) = (None, None);
            }
            // A share group that has not begun may do so at the end.
            lag = lag.filter(|_| offset.is_some());
        }

        Ok(OffsetRow {
            topic: found.topic.name,
            partition: found.partition,
            offset,
            end: kept.end,
            lag,
        })
    }

    fn member_row(&self, mut member: MemberInfo<'_>) -> MemberRow {
        member
            .assignment
            .retain(|topic, numbers| !numbers.is_empty() && self.viewer.sees_topic(topic));
        let assigned = member.assignment.values().map(Vec::len).sum();
        let mut left = ASSIGNED_MAX;
        let assignment = member
            .assignment
            .into_iter()
            .map_while(|(topic, mut partitions)| {
                partitions.truncate(left);
                left -= partitions.len();
                (!partitions.is_empty()).then_some(Assignment { topic, partitions })
            });

        MemberRow {
            id: member.id.to_owned(),
            instance: member.instance.map(str::to_owned),
            client: member.client.to_owned(),
            host: member.host.to_owned(),
            assignment: assignment.collect(),
            assigned,
        }
    }
}
