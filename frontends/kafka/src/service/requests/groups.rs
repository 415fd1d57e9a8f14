//! Consumer groups.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;

use bytes::Bytes;

use super::{Answer, ClientRequest, answer_each, flatten, names_in};
use crate::protocol::codec::{ByTopic, Malformed, Reader};
use crate::protocol::error::KafkaError;
use crate::service::frontend::Frontend;
use crate::service::groups::MemberName;
use crate::state::catalog::{
    Catalog, CatalogUpdate, CommittedOffset, PartitionName, SavedGeneration, SavedMember,
};
use crate::state::classic_group::JoinAnswer;
use crate::state::transaction_table::Transactions;

/// Kafka's value for authorized operations that are not reported.
const OPERATIONS_OMITTED: i32 = i32::MIN;

/// Reads the `group.instance.id` of a static member, in versions that have it.
fn instance(body: &mut Reader, is_there: bool) -> Result<Option<String>, Malformed> {
    if is_there {
        body.nullable_string()
    } else {
        Ok(None)
    }
}

/// The member that sends a request.
fn member(body: &mut Reader, has_instance: bool) -> Result<MemberName, Malformed> {
    Ok(MemberName {
        group: body.string()?,
        generation: body.i32()?,
        member: body.string()?,
        instance: instance(body, has_instance)?,
    })
}

impl Frontend {
    pub(super) fn find_coordinator(&self, request: &mut ClientRequest<'_>) -> Answer {
        // Any front end serves any transaction: this only spreads them.
        let name = request.body.string()?;
        if request.version >= 1 {
            let _kind = request.body.i8()?;
        }
        let mut response = request.throttled(1);
        response.i16(0);
        if request.version >= 1 {
            response.nullable_string(None);
        }
        let (id, address) = self.coordinator(&name);
        response.i32(id);
        response.string(&address.host);
        response.i32(address.port.into());
        Ok(response)
    }

    pub(super) async fn join(&self, request: &mut ClientRequest<'_>) -> Answer {
        let (version, body) = (request.version, &mut request.body);
        let (group, session_ms, rebalance_ms) = (body.string()?, body.i32()?, body.i32()?);
        let (id, instance) = (body.string()?, instance(body, version >= 5)?);
        let protocol_type = body.string()?;
        let protocols = body.array(|body| Ok((body.string()?, body.bytes()?)))?;
        let member = SavedMember {
            id,
            instance,
            client: request.client.clone(),
            host: request.host.to_owned(),
            session_ms: u32::try_from(session_ms).unwrap_or_default(),
            rebalance_ms: u32::try_from(rebalance_ms).unwrap_or_default(),
            protocols,
            assignment: Bytes::new(),
        };
        let joined = self.join_group(&group, member, protocol_type, version >= 4);
        let (member, joined) = joined.await;

        let mut response = request.throttled(2);
        response.i16(KafkaError::group_code_of(&joined));
        let joined = joined.unwrap_or_else(|_| JoinAnswer {
            generation: -1,
            ..JoinAnswer::default()
        });
        response.i32(joined.generation);
        response.string(&joined.protocol);
        response.string(&joined.leader);
        response.string(&member);
        response.array(joined.members, |response, (member, instance, metadata)| {
            response.string(&member);
            if version >= 5 {
                response.nullable_string(instance.as_deref());
            }
            response.bytes(&metadata);
        });
        Ok(response)
    }

    pub(super) async fn sync(&self, request: &mut ClientRequest<'_>) -> Answer {
        let body = &mut request.body;
        let member = member(body, request.version >= 3)?;
        let assignments = body.array(|body| Ok((body.string()?, body.bytes()?)))?;
        let assigned = self.sync_group(member, assignments).await;
        let mut response = request.throttled(1);
        response.i16(KafkaError::group_code_of(&assigned));
        response.bytes(&assigned.unwrap_or_default());
        Ok(response)
    }

    pub(super) async fn handle_heartbeat(&self, request: &mut ClientRequest<'_>) -> Answer {
        let member = member(&mut request.body, request.version >= 3)?;
        let alive = self.heartbeat(member).await;
        let mut response = request.throttled(1);
        response.i16(KafkaError::group_code_of(&alive));
        Ok(response)
    }

    pub(super) async fn leave(&self, request: &mut ClientRequest<'_>) -> Answer {
        let (is_list, body) = (request.version >= 3, &mut request.body);
        let group = body.string()?;
        let member = |body: &mut Reader| Ok((body.string()?, instance(body, is_list)?));
        let members = if is_list {
            body.array(member)?
        } else {
            vec![member(body)?]
        };
        let left = self.leave_group(&group, &members).await;
        let mut response = request.throttled(1);
        if !is_list {
            response.i16(KafkaError::group_code_of(&left.and_then(|left| left[0])));
            return Ok(response);
        }
        response.i16(KafkaError::group_code_of(&left));
        let each = members.iter().zip(left.unwrap_or_default());
        response.array(each, |response, ((id, instance), left)| {
            response.string(id);
            response.nullable_string(instance.as_deref());
            response.i16(KafkaError::code_of(&left));
        });
        Ok(response)
    }

    pub(super) async fn commit(&self, request: &mut ClientRequest<'_>) -> Answer {
        let (version, body) = (request.version, &mut request.body);
        let member = member(body, version >= 7)?;
        if (2..=4).contains(&version) {
            let _kept_ms = body.i64()?;
        }
        let topics = body.topics(|body| {
            let offset = body.i64()?;
            // Sarama sends this version by default.
            if version == 1 {
                let _time_ms = body.i64()?;
            }
            if version >= 6 {
                let _leader_epoch = body.i32()?;
            }
            let metadata = body.nullable_string()?.unwrap_or_default();
            Ok(CommittedOffset { offset, metadata })
        })?;
        let commit = |offsets| self.commit_offsets(member, offsets);
        let results = self.commit_known(topics, commit).await;
        let mut response = request.throttled(3);
        response.topics(&results, |response, result| {
            response.i16(KafkaError::group_code_of(result));
        });
        Ok(response)
    }

    /// Passes the offsets of partitions that exist to `commit`, and refuses the others.
    pub(super) async fn commit_known<F: Future<Output = Result<(), KafkaError>>>(
        &self,
        topics: ByTopic<CommittedOffset>,
        commit: impl FnOnce(Vec<(PartitionName, CommittedOffset)>) -> F,
    ) -> ByTopic<Result<(), KafkaError>> {
        let mut all = flatten(&topics);
        let unknown = self.find_unknown(all.iter().map(|(name, _)| name.clone()).collect());
        let unknown = unknown.await;
        all.retain(|(name, _)| !unknown.contains(name));
        let committed = commit(all).await;
        let result = |name, _| {
            let is_unknown = unknown.contains(&name);
            ready(if is_unknown {
                Err(KafkaError::UnknownTopic)
            } else {
                committed
            })
        };
        answer_each(topics, result).await
    }

    /// Returns the partitions among `names` that do not exist.
    async fn find_unknown(&self, names: BTreeSet<PartitionName>) -> BTreeSet<PartitionName> {
        let find = |catalog: &Catalog| {
            let unknown = names.iter().filter(|(topic, partition)| {
                let topic = catalog.topics.get(topic);
                topic.is_none_or(|topic| !(0..topic.partitions).contains(partition))
            });
            unknown.cloned().collect::<BTreeSet<_>>()
        };
        let unknown = self.read_stale(find);
        if unknown.is_empty() {
            return unknown;
        }
        // Another front end may have just created them.
        self.read(find).await.unwrap_or_default()
    }

    pub(super) async fn fetch_offsets(&self, request: &mut ClientRequest<'_>) -> Answer {
        let (version, body) = (request.version, &mut request.body);
        let group = body.string()?;
        let asked = body.nullable_topics(|_| Ok(()))?;
        let is_stable = version >= 7 && body.bool()?;
        let read = |catalog: &Catalog| {
            let group = catalog.groups.get(&group);
            group.map(|group| group.offsets.clone()).unwrap_or_default()
        };
        // Offsets that an open transaction is about to change.
        let changing = |all: &Transactions| -> BTreeSet<PartitionName> {
            let changed = all.all().filter_map(|(_, entry)| entry.offsets.get(&group));
            changed.flat_map(|it| it.keys().cloned()).collect()
        };
        let found = async {
            let mut unstable = BTreeSet::new();
            if is_stable {
                // First: otherwise a commit between both reads would make the old offset look
                // stable.
                unstable = self.shared.transactions.read(changing).await?;
            }
            Ok((unstable, self.read(read).await?))
        };
        let found: Result<_, KafkaError> = found.await;
        let error = KafkaError::offsets_code_of(&found);
        let (unstable, offsets) = found.unwrap_or_default();
        // Each topic and partition once: sarama keeps only the last entry of a topic.
        let mut wanted: BTreeMap<&str, BTreeSet<i32>> = BTreeMap::new();
        let all = offsets.keys().filter(|_| asked.is_none());
        let all = all.map(|(topic, partition)| (topic.as_str(), *partition));
        for (topic, partition) in all.chain(names_in(asked.iter().flatten())) {
            wanted.entry(topic).or_default().insert(partition);
        }
        let mut response = request.throttled(3);
        response.array(&wanted, |response, (topic, partitions)| {
            response.string(topic);
            response.array(partitions, |response, partition| {
                let name = ((*topic).to_owned(), *partition);
                let found = offsets.get(&name);
                response.i32(*partition);
                response.i64(found.map_or(-1, |found| found.offset));
                if version >= 5 {
                    response.i32(-1);
                }
                response.nullable_string(Some(found.map_or("", |found| &found.metadata)));
                response.i16(if unstable.contains(&name) {
                    KafkaError::UnstableOffset.code()
                } else {
                    error
                });
                response.end();
            });
            response.end();
        });
        if version >= 2 {
            response.i16(error);
        }
        response.end();
        Ok(response)
    }

    pub(super) async fn describe_groups(&self, request: &mut ClientRequest<'_>) -> Answer {
        let version = request.version;
        let names = request.body.array(Reader::string)?;
        let names: BTreeSet<String> = names.into_iter().collect();
        let mut response = request.throttled(1);
        response.count(names.len());
        for name in names {
            let found = self.describe_group(&name).await;
            response.i16(KafkaError::group_code_of(&found));
            response.string(&name);
            let (group, state) = found.unwrap_or((SavedGeneration::default(), "Dead"));
            response.string(state);
            response.string(&group.protocol_type);
            response.string(&group.protocol);
            response.array(&group.members, |response, member| {
                response.string(&member.id);
                if version >= 4 {
                    response.nullable_string(member.instance.as_deref());
                }
                response.string(&member.client);
                response.string(&member.host);
                response.bytes(&member.metadata(&group.protocol));
                response.bytes(&member.assignment);
            });
            if version >= 3 {
                response.i32(OPERATIONS_OMITTED);
            }
        }
        Ok(response)
    }

    /// Lists the groups that this front end coordinates: tools ask all of them.
    pub(super) async fn list_groups(&self, request: &mut ClientRequest<'_>) -> Answer {
        let groups = self.read(|catalog| {
            let groups = catalog.groups.iter();
            groups
                .map(|(name, group)| (name.clone(), group.generation.protocol_type.clone()))
                .collect::<Vec<_>>()
        });
        let groups = groups.await;
        let mut response = request.throttled(1);
        response.i16(KafkaError::group_code_of(&groups));
        let mut groups = groups.unwrap_or_default();
        groups.retain(|(name, _)| self.coordinator(name).0 == self.broker_id());
        response.array(groups, |response, (name, protocol_type)| {
            response.string(&name);
            response.string(&protocol_type);
        });
        Ok(response)
    }

    pub(super) async fn delete_groups(&self, request: &mut ClientRequest<'_>) -> Answer {
        let names = request.body.array(Reader::string)?;
        let mut response = request.throttled(0);
        response.count(names.len());
        for group in names {
            response.string(&group);
            let deleted = if self.may_manage() {
                self.change(&CatalogUpdate::DeleteGroup {
                    group,
                    unchanged_since: None,
                })
                .await
            } else {
                Err(KafkaError::GroupForbidden)
            };
            response.i16(KafkaError::group_code_of(&deleted));
        }
        Ok(response)
    }
}
