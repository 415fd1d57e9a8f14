//! The rules for requests about the offsets of groups.

use std::collections::BTreeSet;

use milonga_objects::users::Operation::{Delete, Describe, Read, Write};

use super::{AccessRule, Verdict, amend, take, take_keyed, take_topics};
use crate::protocol::messages::offsets::{
    ByTopicKey, FetchedGroup, FetchedOffset, OffsetCommitRequest, OffsetCommitResponse,
    OffsetDeleteRequest, OffsetDeleteResponse, OffsetFetchRequest, OffsetFetchResponse,
    PartitionResult, no_offset,
};
use crate::protocol::messages::share_groups::{
    AlterShareOffsetsRequest, AlterShareOffsetsResponse, AlteredShareOffset, AlteredShareTopic,
    DeleteShareOffsetsRequest, DeleteShareOffsetsResponse, DeletedShareTopic,
    DescribeShareOffsetsRequest, GroupShareOffsets, ShareOffset, TopicShareOffsets,
};
use crate::protocol::messages::transactions::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};
use crate::service::guard::AccessGuard;

impl AccessRule for OffsetCommitRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let whole = guard.group(Read, &self.group_id);
        let topics = take_keyed(
            &mut self.topics,
            |it| whole.and_then(|()| guard.keyed_topic(Read, it)),
            |it, error_code| PartitionResult {
                partition: it.partition,
                error_code,
            },
        );

        if self.topics.is_empty() {
            return Verdict::Refused(OffsetCommitResponse {
                topics,
                ..Default::default()
            });
        }
        amend(|response: &mut Self::Response, _| response.topics.extend(topics))
    }
}

impl AccessRule for TxnOffsetCommitRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let whole = guard
            .transaction(Write, &self.transactional_id)
            .and(guard.group(Read, &self.group_id));
        let topics = take_keyed(
            &mut self.topics,
            |it| whole.and_then(|()| guard.keyed_topic(Read, it)),
            |it, error_code| PartitionResult {
                partition: it.partition,
                error_code,
            },
        );

        if self.topics.is_empty() {
            return Verdict::Refused(TxnOffsetCommitResponse {
                topics,
                ..Default::default()
            });
        }
        amend(|response: &mut Self::Response, _| response.topics.extend(topics))
    }
}

impl AccessRule for OffsetFetchRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        if self.names_one_group.holds() {
            if let Err(error) = guard.group(Describe, &self.group_id) {
                if self.knows_group_error.holds() {
                    self.topics = None;
                }
                return Verdict::Refused(OffsetFetchResponse {
                    topics: take_keyed(
                        self.topics.get_or_insert_default(),
                        |_| Err(error),
                        no_offset,
                    ),
                    error_code: error.code(),
                    ..Default::default()
                });
            }

            let is_listing = self.topics.is_none();
            return amend(move |response: &mut Self::Response, guard| {
                hide_offsets(guard, &mut response.topics, is_listing);
            });
        }

        let refused = take(
            &mut self.groups,
            |it| guard.group(Describe, &it.group_id),
            |it, error_code| FetchedGroup {
                group_id: it.group_id,
                topics: vec![],
                error_code,
            },
        );

        let listed: BTreeSet<_> = self
            .groups
            .iter()
            .filter(|it| it.topics.is_none())
            .map(|it| it.group_id.clone())
            .collect();

        amend(move |response: &mut Self::Response, guard| {
            for group in &mut response.groups {
                hide_offsets(guard, &mut group.topics, listed.contains(&group.group_id));
            }
            response.groups.extend(refused);
        })
    }
}

/// Leaves forbidden topics out of a listing, and refuses those that were asked for.
fn hide_offsets(guard: &AccessGuard<'_>, topics: &mut ByTopicKey<FetchedOffset>, is_listing: bool) {
    let guard = guard.for_entries(is_listing);
    let hidden = take_keyed(
        topics,
        |it| guard.keyed_topic(Describe, it),
        |it, code| no_offset(it.partition, code),
    );
    if !is_listing {
        topics.extend(hidden);
    }
}

impl AccessRule for OffsetDeleteRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        if let Err(error) = guard.group(Delete, &self.group_id) {
            return Verdict::Refused(OffsetDeleteResponse {
                error_code: error.code(),
                ..Default::default()
            });
        }

        let refused = take_topics(
            &mut self.topics,
            |it| guard.topic(Read, it),
            |partition, error_code| PartitionResult {
                partition,
                error_code,
            },
        );
        amend(|response: &mut Self::Response, _| {
            if response.error_code == 0 {
                response.topics.extend(refused);
            }
        })
    }
}

impl AccessRule for DescribeShareOffsetsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let refused = take(
            &mut self.groups,
            |it| guard.group(Describe, &it.group_id),
            |it, error_code| GroupShareOffsets {
                group_id: it.group_id,
                error_code,
                ..Default::default()
            },
        );

        let listed: BTreeSet<_> = self
            .groups
            .iter()
            .filter(|it| it.topics.is_none())
            .map(|it| it.group_id.clone())
            .collect();

        amend(move |response: &mut Self::Response, guard| {
            for group in &mut response.groups {
                let is_listing = listed.contains(&group.group_id);
                let guard = guard.for_entries(is_listing);
                let hidden = take(
                    &mut group.topics,
                    |it| guard.topic(Describe, &it.topic_name),
                    no_share_offsets,
                );
                if !is_listing {
                    group.topics.extend(hidden);
                }
            }
            response.groups.extend(refused);
        })
    }
}

fn no_share_offsets(topic: TopicShareOffsets, error_code: i16) -> TopicShareOffsets {
    let refuse = |it: &ShareOffset| ShareOffset {
        partition: it.partition,
        start_offset: -1,
        error_code,
        ..Default::default()
    };
    TopicShareOffsets {
        topic_name: topic.topic_name,
        partitions: topic.partitions.iter().map(refuse).collect(),
        ..Default::default()
    }
}

impl AccessRule for AlterShareOffsetsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        if let Err(error) = guard.group(Read, &self.group_id) {
            return Verdict::Refused(AlterShareOffsetsResponse {
                error_code: error.code(),
                ..Default::default()
            });
        }

        let refused = take_topics(
            &mut self.topics,
            |it| guard.topic(Read, it),
            |it, error_code| AlteredShareOffset {
                partition: it.partition,
                error_code,
                error_message: None,
            },
        );
        let refused = refused.into_iter().map(|it| AlteredShareTopic {
            topic_name: it.name,
            partitions: it.partitions,
            ..Default::default()
        });

        if self.topics.is_empty() && refused.len() > 0 {
            // The handler would create the group.
            return Verdict::Refused(AlterShareOffsetsResponse {
                topics: refused.collect(),
                ..Default::default()
            });
        }
        amend(|response: &mut Self::Response, _| response.topics.extend(refused))
    }
}

impl AccessRule for DeleteShareOffsetsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        if let Err(error) = guard.group(Delete, &self.group_id) {
            return Verdict::Refused(DeleteShareOffsetsResponse {
                error_code: error.code(),
                ..Default::default()
            });
        }

        let refused = take(
            &mut self.topics,
            |it| guard.topic(Read, &it.topic_name),
            |it, error_code| DeletedShareTopic {
                topic_name: it.topic_name,
                error_code,
                ..Default::default()
            },
        );
        amend(|response: &mut Self::Response, _| {
            if response.error_code == 0 {
                response.topics.extend(refused);
            }
        })
    }
}
