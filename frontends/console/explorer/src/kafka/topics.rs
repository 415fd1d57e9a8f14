//! Topics and their partitions.

use milonga_objects::users::Operation::{Describe, DescribeConfigs};
use milonga_objects::users::{Operation, ResourceKind};
use milonga_store::topics::browse::{
    CatalogReader, PartitionInfo, PartitionReader, TopicInfo, read_catalog,
};

use crate::api::error::{Answer, ExploreError};
use crate::api::kafka::{PartitionRow, Setting, TopicPage, TopicQuery, TopicRow, TopicsQuery};
use crate::api::page::Page;
use crate::inquiry::{Inquiry, read_together};
use crate::names::{KAFKA, NamedObject, ObjectScope, PARTITION};
use crate::paging::{decode_cursor, limit_of, matches_filter, take_page};
use crate::viewer::Viewer;

/// A namespace, for one query.
pub(crate) struct OpenNamespace<'a> {
    pub(super) inquiry: &'a Inquiry,
    pub(super) catalog: &'a NamedObject,
    pub(super) viewer: Viewer,
}

impl Inquiry {
    /// True if the right to read a topic is enough for the records of this partition. A deleted
    /// topic may have been a change feed (AUTH-14).
    pub(crate) async fn sees_source_of(&self, object: &NamedObject) -> Answer<bool> {
        let ObjectScope::Topic {
            namespace: name,
            topic,
            partition: Some(number),
        } = &object.scope
        else {
            return Ok(false);
        };

        let Ok(namespace) = self.namespace(Some(name)) else {
            return Ok(false);
        };
        let topic = namespace.read(|it| it.topic(topic)).await?;
        Ok(topic.is_some_and(|it| {
            it.object(name, *number) == object.name && namespace.sees_source(&it)
        }))
    }

    pub(crate) fn namespace(&self, name: Option<&str>) -> Answer<OpenNamespace<'_>> {
        let catalog = self
            .find(name.unwrap_or(KAFKA), &[KAFKA])
            .ok_or(ExploreError::NotFound("namespace"))?;
        let viewer = self.viewer.within(catalog).ok_or(ExploreError::Forbidden)?;
        Ok(OpenNamespace {
            inquiry: self,
            catalog,
            viewer,
        })
    }
}

impl OpenNamespace<'_> {
    pub(crate) async fn topics(&self, query: &TopicsQuery) -> Answer<Page<TopicRow>> {
        let first: String = decode_cursor(query.cursor.as_deref())?.unwrap_or_default();
        let page = self.read(|catalog| {
            let visible = catalog.topics_from(&first).filter(|it| {
                matches_filter(it, query.filter.as_deref()) && self.viewer.sees_topic(it)
            });
            take_page(
                visible.filter_map(|it| catalog.topic(it)),
                limit_of(query.limit),
                |it| it.name,
            )
        });
        let Page { items, next } = page.await?;
        Ok(Page {
            items: self.topic_rows(items, query.details).await?,
            next,
        })
    }

    pub(crate) async fn topic(&self, query: &TopicQuery) -> Answer<TopicPage> {
        let topic = self.find_topic(Describe, &query.topic).await?;
        let settings = self.read(|catalog| {
            let all = catalog.settings(&topic.name);
            all.map(|(name, value, is_default)| Setting {
                name: name.to_owned(),
                value,
                is_default,
            })
            .collect()
        });
        let settings = self
            .viewer
            .may(DescribeConfigs, ResourceKind::Topic, &topic.name)
            .then_some(settings.await?);

        let first: i32 = decode_cursor(query.cursor.as_deref())?.unwrap_or(0);
        let page = take_page(
            first.max(0)..topic.partitions,
            limit_of(query.limit),
            |it| it,
        );
        let Page { items, next } = page.map(|number| self.partition_row(&topic, number));
        let partitions = Page {
            items: read_together(items).await?,
            next,
        };

        Ok(TopicPage {
            topic: self.topic_rows(vec![topic], query.details).await?.remove(0),
            settings,
            partitions,
        })
    }

    pub(super) async fn read<T>(&self, read: impl FnOnce(CatalogReader<'_>) -> T) -> Answer<T> {
        Ok(read_catalog(&*self.inquiry.open(self.catalog).await?, read))
    }

    pub(super) async fn find_topic(&self, operation: Operation, name: &str) -> Answer<TopicInfo> {
        if !self.viewer.may(operation, ResourceKind::Topic, name) {
            return Err(ExploreError::Forbidden);
        }
        self.read(|it| it.topic(name))
            .await?
            .ok_or(ExploreError::NotFound("topic"))
    }

    pub(super) fn sees_source(&self, topic: &TopicInfo) -> bool {
        topic.may_read_source(|operation, resource| self.viewer.allows(operation, resource))
    }

    /// The object of a partition; `None` if that has never been used.
    pub(super) async fn partition(
        &self,
        topic: &TopicInfo,
        number: i32,
    ) -> Answer<Option<&NamedObject>> {
        let found = self
            .inquiry
            .find(&topic.object(&self.catalog.name, number), &[PARTITION]);
        if found.is_none() && self.inquiry.at.is_some() {
            let present = self.inquiry.open_present(self.catalog).await?;
            if read_catalog(&present, |it| it.topic(&topic.name))
                .is_none_or(|it| it.created != topic.created)
            {
                return Err(ExploreError::NotFound(
                    "partition any more: its topic was deleted",
                ));
            }
        }
        Ok(found)
    }

    pub(super) async fn partition_info(
        &self,
        topic: &TopicInfo,
        number: i32,
    ) -> Answer<PartitionInfo> {
        Ok(match self.partition(topic, number).await? {
            Some(object) => PartitionReader::new(&*self.inquiry.open(object).await?).info(),
            None => PartitionInfo::default(),
        })
    }

    async fn partition_row(&self, topic: &TopicInfo, partition: i32) -> Answer<PartitionRow> {
        let PartitionInfo {
            offsets,
            stable,
            bytes,
        } = self.partition_info(topic, partition).await?;
        Ok(PartitionRow {
            partition,
            start: offsets.start,
            end: offsets.end,
            stable,
            bytes,
        })
    }

    /// Sizes come from the log units, so partitions are loaded only for details.
    async fn topic_rows(&self, topics: Vec<TopicInfo>, has_details: bool) -> Answer<Vec<TopicRow>> {
        let mut details = self
            .details(if has_details { &topics } else { &[] })
            .await?
            .into_iter();
        let survey = match self.inquiry.at {
            None => self.inquiry.survey().await.ok(),
            Some(_) => None,
        };
        let row = |topic: TopicInfo| {
            let folder = Some(topic.folder(&self.catalog.name));
            let bytes = survey.as_ref().map(|all| {
                all.iter()
                    .find(|it| it.name == folder)
                    .map_or(0, |it| it.bytes)
            });
            TopicRow {
                name: topic.name,
                partitions: topic.partitions,
                created: topic.created.0,
                bytes,
                details: details.next(),
            }
        };
        Ok(topics.into_iter().map(row).collect())
    }
}
