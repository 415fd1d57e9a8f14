//! The rules for requests about topics and their records. That of `Produce` is in its handler.

use milonga_objects::users::Operation::{Alter, ClusterAction, Delete, Describe, DescribeConfigs};
use milonga_objects::users::Resource;
use milonga_store::topics::config::settings::CHANGES;
use milonga_store::topics::names::TopicKey;

use super::{AccessRule, Verdict, amend, take, take_topics};
use crate::protocol::messages::cluster::{DescribeTopicPartitionsRequest, MetadataRequest};
use crate::protocol::messages::records::{
    DeleteRecordsRequest, DeletedRecords, EpochEndsRequest, FetchRequest, FoundEpochEnd,
    ListOffsetsRequest, ListedOffset,
};
use crate::protocol::messages::topics::{
    CreatePartitionsRequest, CreateTopicsRequest, CreatedPartitions, CreatedTopic,
    DeleteTopicsRequest, DeletedTopic, NewTopic, TopicToDelete,
};
use crate::service::guard::AccessGuard;

/// The handler checks each topic of the session, before and after its wait (AUTH-12).
impl AccessRule for FetchRequest {
    fn screen(&mut self, _: &AccessGuard<'_>) -> Verdict<Self::Response> {
        Verdict::Allowed
    }
}

/// The handler hides topics before it creates any.
impl AccessRule for MetadataRequest {
    fn screen(&mut self, _: &AccessGuard<'_>) -> Verdict<Self::Response> {
        Verdict::Allowed
    }
}

/// The handler hides topics before it divides them into pages.
impl AccessRule for DescribeTopicPartitionsRequest {
    fn screen(&mut self, _: &AccessGuard<'_>) -> Verdict<Self::Response> {
        Verdict::Allowed
    }
}

impl AccessRule for ListOffsetsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let refused = take_topics(
            &mut self.topics,
            |it| guard.topic(Describe, it),
            |it, error_code| ListedOffset {
                partition: it.partition,
                error_code,
                timestamp: -1,
                offset: -1,
                leader_epoch: -1,
            },
        );
        amend(|response: &mut Self::Response, _| response.topics.extend(refused))
    }
}

impl AccessRule for EpochEndsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        if guard.access.allows(ClusterAction, Resource::CLUSTER) {
            return Verdict::Allowed;
        }
        let refused = take_topics(
            &mut self.topics,
            |it| guard.topic(Describe, it),
            |it, error_code| FoundEpochEnd {
                error_code,
                partition: it.partition,
                leader_epoch: -1,
                end_offset: -1,
            },
        );
        amend(|response: &mut Self::Response, _| response.topics.extend(refused))
    }
}

impl AccessRule for DeleteRecordsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let refused = take_topics(
            &mut self.topics,
            |it| guard.topic(Delete, it),
            |it, error_code| DeletedRecords {
                partition: it.partition,
                low_watermark: -1,
                error_code,
            },
        );
        amend(|response: &mut Self::Response, _| response.topics.extend(refused))
    }
}

impl AccessRule for CreateTopicsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let check = |topic: &NewTopic| {
            guard.new_topic(&topic.name)?;
            topic
                .configs
                .iter()
                .filter(|it| it.name == CHANGES)
                .try_for_each(|it| guard.source(it.value.as_deref()))
        };
        let refused = take(&mut self.topics, check, |it, error_code| CreatedTopic {
            name: it.name,
            error_code,
            ..Default::default()
        });

        amend(|response: &mut Self::Response, guard| {
            for topic in response.topics.iter_mut().filter(|it| it.error_code == 0) {
                if let Err(error) = guard.silent().topic(DescribeConfigs, &topic.name) {
                    *topic = CreatedTopic {
                        name: std::mem::take(&mut topic.name),
                        topic_id: topic.topic_id,
                        topic_config_error_code: error.code(),
                        ..Default::default()
                    };
                }
            }
            response.topics.extend(refused);
        })
    }
}

impl AccessRule for DeleteTopicsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let named = self.topic_names.drain(..).map(|name| TopicToDelete {
            name: Some(name),
            ..Default::default()
        });
        self.topics.extend(named);
        if guard.access.may_delete_any_topic() {
            return Verdict::Allowed;
        }

        let check = |topic: &TopicToDelete| {
            let key = topic
                .name
                .clone()
                .map_or(TopicKey::Id(topic.topic_id), TopicKey::Name);
            guard.keyed_topic(Describe, &key)?;
            // A client that may describe a topic learns that it is missing.
            guard
                .keyed_topic(Delete, &key)
                .or_else(|error| guard.find_topic(&key).and(Err(error)))
        };
        let refused = take(&mut self.topics, check, |it, error_code| DeletedTopic {
            name: it.name,
            topic_id: it.topic_id,
            error_code,
            error_message: None,
        });
        amend(|response: &mut Self::Response, _| response.topics.extend(refused))
    }
}

impl AccessRule for CreatePartitionsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let refused = take(
            &mut self.topics,
            |it| guard.topic(Alter, &it.name),
            |it, error_code| CreatedPartitions {
                name: it.name,
                error_code,
                error_message: None,
            },
        );
        amend(|response: &mut Self::Response, _| response.topics.extend(refused))
    }
}
