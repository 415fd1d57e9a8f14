//! Whole lists of topics and groups, for commands.

use std::sync::Arc;

use milonga_client::Log;

use crate::api::error::{Answer, ExploreError};
use crate::api::kafka::{
    GroupPage, GroupQuery, GroupRow, GroupsQuery, TopicPage, TopicQuery, TopicRow, TopicsQuery,
};
use crate::api::page::Page;
use crate::inquiry::{ExplorerState, Inquiry};
use crate::viewer::Viewer;

const LARGEST_PAGE: Option<usize> = Some(usize::MAX);

/// Answers as an [`Explorer`](crate::Explorer) does, but with all pages at once and without a time
/// limit. It sees all that the servers send to its client of the log.
pub struct NamespaceReport {
    inquiry: Inquiry,
    name: String,
}

impl NamespaceReport {
    /// Begins a report with all that was acknowledged before this call.
    ///
    /// # Errors
    /// [`ExploreError::Unavailable`].
    pub async fn begin(log: &Log, namespace: &str) -> Result<Self, ExploreError> {
        let state = Arc::new(ExplorerState::new(log));
        Ok(Self {
            inquiry: Inquiry::begin(&state, Viewer::UNLIMITED, None).await?,
            name: namespace.to_owned(),
        })
    }

    /// Lists the topics. A namespace that was never used has none.
    ///
    /// # Errors
    /// [`ExploreError::Unavailable`].
    pub async fn topics(&self) -> Result<Vec<TopicRow>, ExploreError> {
        let Ok(namespace) = self.inquiry.namespace(Some(&self.name)) else {
            return Ok(vec![]);
        };
        let read = async |cursor| {
            namespace
                .topics(&TopicsQuery {
                    cursor,
                    limit: LARGEST_PAGE,
                    ..TopicsQuery::default()
                })
                .await
        };

        let mut all = read(None).await?;
        complete(&mut all, read).await?;
        Ok(all.items)
    }

    /// Shows a topic with all its partitions.
    ///
    /// # Errors
    /// [`ExploreError::NotFound`] or [`ExploreError::Unavailable`].
    pub async fn topic(&self, name: &str) -> Result<TopicPage, ExploreError> {
        let namespace = self.inquiry.namespace(Some(&self.name))?;
        let read = async |cursor| {
            namespace
                .topic(&TopicQuery {
                    topic: name.to_owned(),
                    cursor,
                    limit: LARGEST_PAGE,
                    ..TopicQuery::default()
                })
                .await
        };

        let mut all = read(None).await?;
        complete(&mut all.partitions, async |it| {
            Ok(read(it).await?.partitions)
        })
        .await?;
        Ok(all)
    }

    /// Lists the groups, each with its lag.
    ///
    /// # Errors
    /// [`ExploreError::Unavailable`].
    pub async fn groups(&self) -> Result<Vec<GroupRow>, ExploreError> {
        let Ok(namespace) = self.inquiry.namespace(Some(&self.name)) else {
            return Ok(vec![]);
        };
        let read = async |cursor| {
            namespace
                .groups(&GroupsQuery {
                    cursor,
                    limit: LARGEST_PAGE,
                    ..GroupsQuery::default()
                })
                .await
        };

        let mut all = read(None).await?;
        complete(&mut all, read).await?;
        for row in all.items.iter_mut().filter(|it| it.lag.is_none()) {
            row.lag = match self.group(&row.name).await {
                Err(ExploreError::NotFound(_) | ExploreError::Trimmed { .. }) => None,
                found => found?.group.lag,
            };
        }
        Ok(all.items)
    }

    /// Shows a group with all its members and offsets.
    ///
    /// # Errors
    /// [`ExploreError::NotFound`] or [`ExploreError::Unavailable`].
    pub async fn group(&self, name: &str) -> Result<GroupPage, ExploreError> {
        let namespace = self.inquiry.namespace(Some(&self.name))?;
        let read = async |cursor, member_cursor| {
            namespace
                .group(&GroupQuery {
                    group: name.to_owned(),
                    member_cursor,
                    cursor,
                    limit: LARGEST_PAGE,
                    ..GroupQuery::default()
                })
                .await
        };

        let mut all = read(None, None).await?;
        complete(&mut all.offsets, async |it| {
            Ok(read(it, None).await?.offsets)
        })
        .await?;
        complete(&mut all.members, async |it| {
            Ok(read(None, it).await?.members)
        })
        .await?;

        let lags = all.offsets.items.iter().filter_map(|row| row.lag);
        all.group.lag = lags.reduce(u64::saturating_add);
        Ok(all)
    }
}

/// Adds the items of all later pages to `page`.
async fn complete<T>(
    page: &mut Page<T>,
    read: impl AsyncFn(Option<String>) -> Answer<Page<T>>,
) -> Answer<()> {
    while page.next.is_some() {
        let Page { items, next } = Box::pin(read(page.next.take())).await?;
        page.items.extend(items);
        page.next = next;
    }
    Ok(())
}
