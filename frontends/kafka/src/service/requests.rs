//! The requests that are served, and their versions: mostly those before Kafka's compact encoding,
//! which all clients still speak.

mod fetch;
mod groups;
mod produce;
mod topics;
mod transactions;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

pub(crate) use self::produce::WriteAnswer;
use crate::protocol::codec::{ByTopic, Malformed, Reader, Writer};
use crate::protocol::error::KafkaError;
use crate::service::frontend::Frontend;
use crate::service::metrics::count_request;
use crate::state::catalog::PartitionName;

/// The response to a request that follows the protocol.
type Answer = Result<Writer, Malformed>;

/// Declares the requests that are served: Kafka's number, and the lowest and highest version.
macro_rules! served {
    ($($api:ident = $key:literal, $lowest:literal to $highest:literal;)*) => {
        #[derive(Clone, Copy, Debug, Eq, PartialEq)]
        #[repr(i16)]
        pub(crate) enum ApiKey { $($api = $key),* }

        const SERVED: &[(ApiKey, i16, i16)] = &[$((ApiKey::$api, $lowest, $highest)),*];
    };
}

served! {
    Produce = 0, 3 to 7;
    Fetch = 1, 4 to 11;
    ListOffsets = 2, 1 to 5;
    Metadata = 3, 0 to 8;
    OffsetCommit = 8, 1 to 7;
    OffsetFetch = 9, 1 to 7;
    FindCoordinator = 10, 0 to 2;
    JoinGroup = 11, 1 to 5;
    Heartbeat = 12, 0 to 3;
    LeaveGroup = 13, 0 to 3;
    SyncGroup = 14, 0 to 3;
    DescribeGroups = 15, 0 to 4;
    ListGroups = 16, 0 to 2;
    ApiVersions = 18, 0 to 3;
    CreateTopics = 19, 0 to 4;
    DeleteTopics = 20, 0 to 3;
    DeleteRecords = 21, 0 to 1;
    InitProducerId = 22, 0 to 4;
    AddPartitionsToTxn = 24, 0 to 1;
    AddOffsetsToTxn = 25, 0 to 1;
    EndTxn = 26, 0 to 1;
    TxnOffsetCommit = 28, 0 to 3;
    DescribeConfigs = 32, 0 to 2;
    AlterConfigs = 33, 0 to 1;
    CreatePartitions = 37, 0 to 1;
    DeleteGroups = 42, 0 to 1;
    IncrementalAlterConfigs = 44, 0 to 0;
    DescribeCluster = 60, 0 to 0;
}

impl ApiKey {
    /// True for the versions in the compact encoding that some clients insist on.
    pub(crate) fn is_compact(self, version: i16) -> bool {
        match self {
            Self::OffsetFetch => version >= 6,
            Self::TxnOffsetCommit => version >= 3,
            Self::InitProducerId => version >= 2,
            Self::DescribeCluster => true,
            _ => false,
        }
    }
}

/// A request whose body is still to be read.
#[derive(Debug)]
pub(crate) struct ClientRequest<'a> {
    api: ApiKey,
    version: i16,
    correlation: i32,
    /// The client's `client.id`.
    client: String,
    /// Its address.
    host: &'a str,
    /// True for clients built on librdkafka. They may wait forever for a group coordinator that is
    /// no longer listed.
    pub(crate) is_librdkafka: bool,
    body: Reader,
    /// The memory of a response to a fetch. Keep the request until that is sent.
    memory: Option<OwnedSemaphorePermit>,
}

impl<'a> ClientRequest<'a> {
    pub(crate) fn parse(frame: Bytes, host: &'a str) -> Result<Self, Malformed> {
        let mut body = Reader::new(frame);
        let (key, version, correlation) = (body.i16()?, body.i16()?, body.i32()?);
        let client = body.nullable_string()?.unwrap_or_default();
        let mut served = SERVED.iter();
        let found = served.find(|(api, ..)| *api as i16 == key);
        let unsupported = |why| {
            tracing::warn!(client, host, key, version, why, "a request is refused");
            Malformed(why)
        };
        let found = found.ok_or_else(|| unsupported("its API key is not supported"));
        let (api, lowest, highest) = found?;
        // Clients ask for versions in the newest form that they know.
        if *api != ApiKey::ApiVersions && !(*lowest..=*highest).contains(&version) {
            return Err(unsupported("its API version is not supported"));
        }
        if api.is_compact(version) {
            body.set_compact()?;
        }
        Ok(Self {
            api: *api,
            version,
            correlation,
            client,
            host,
            is_librdkafka: false,
            body,
            memory: None,
        })
    }

    /// True for the first request of a client that identifies itself as librdkafka.
    pub(crate) fn names_librdkafka(&self) -> bool {
        if self.api != ApiKey::ApiVersions || self.version != 3 {
            return false;
        }
        let mut body = self.body.clone();
        let software = (body.set_compact(), body.string(), body.string());
        // Clients that embed it have a name of their own, and a version such as
        // `2.16.2-rdkafka-2.16.0`.
        matches!(software, (Ok(()), Ok(name), Ok(version))
            if name.contains("rdkafka") || version.contains("rdkafka"))
    }

    pub(crate) fn is_produce(&self) -> bool {
        self.api == ApiKey::Produce
    }

    /// Begins a response with the throttle time, if its version has that field.
    fn throttled(&self, since: i16) -> Writer {
        let mut response = Writer::new(self.api.is_compact(self.version));
        // Tagged fields of the header.
        response.end();
        if self.version >= since {
            response.i32(0);
        }
        response
    }
}

/// Topics and numbers of partitions.
fn names_in<'a, T: 'a>(
    topics: impl IntoIterator<Item = &'a (String, Vec<(i32, T)>)>,
) -> impl Iterator<Item = (&'a str, i32)> {
    let topics = topics.into_iter();
    topics.flat_map(|(topic, partitions)| {
        let numbers = partitions.iter().map(|(number, _)| *number);
        numbers.map(move |number| (topic.as_str(), number))
    })
}

/// Flattens the topics of a request into partitions with their values.
fn flatten<T: Clone>(topics: &ByTopic<T>) -> Vec<(PartitionName, T)> {
    let topics = topics.iter();
    let all = topics.flat_map(|(topic, partitions)| {
        let partitions = partitions.iter();
        partitions.map(|(number, asked)| ((topic.clone(), *number), asked.clone()))
    });
    all.collect()
}

/// Answers for partitions, one after the other.
async fn answer_each<T, A, F: Future<Output = A>>(
    topics: ByTopic<T>,
    mut answer: impl FnMut(PartitionName, T) -> F,
) -> ByTopic<A> {
    let mut answers = vec![];
    for (topic, partitions) in topics {
        let mut found = vec![];
        for (partition, asked) in partitions {
            let name = (topic.clone(), partition);
            found.push((partition, answer(name, asked).await));
        }
        answers.push((topic, found));
    }
    answers
}

/// Answers every request except `Produce`.
pub(crate) async fn answer(
    front: &Frontend,
    asked: &mut ClientRequest<'_>,
) -> Result<(i32, Bytes), Malformed> {
    let clock = front.log().host().clock.clone();
    let began = clock.now();
    let kind = format!("{:?}", asked.api);
    let response = match asked.api {
        ApiKey::Produce => unreachable!("the connection handles it"),
        ApiKey::ApiVersions => versions(asked.version),
        ApiKey::Fetch => Box::pin(front.fetch(asked)).await?,
        ApiKey::ListOffsets => front.list_offsets(asked).await?,
        ApiKey::DeleteRecords => front.delete_records(asked).await?,
        ApiKey::Metadata => front.metadata(asked).await?,
        ApiKey::DescribeCluster => front.describe_cluster(asked).await,
        ApiKey::CreateTopics => front.create_topics(asked).await?,
        ApiKey::DeleteTopics => front.delete_topics(asked).await?,
        ApiKey::CreatePartitions => front.create_partitions(asked).await?,
        ApiKey::DescribeConfigs => front.describe_configs(asked).await?,
        ApiKey::AlterConfigs | ApiKey::IncrementalAlterConfigs => {
            front.alter_configs(asked).await?
        }
        ApiKey::InitProducerId => front.init_producer(asked).await?,
        ApiKey::AddPartitionsToTxn => front.add_partitions_to_transaction(asked).await?,
        ApiKey::AddOffsetsToTxn | ApiKey::TxnOffsetCommit => {
            front.add_offsets_to_transaction(asked).await?
        }
        ApiKey::EndTxn => front.handle_end_txn(asked).await?,
        ApiKey::FindCoordinator => front.find_coordinator(asked)?,
        ApiKey::JoinGroup => Box::pin(front.join(asked)).await?,
        ApiKey::SyncGroup => Box::pin(front.sync(asked)).await?,
        ApiKey::Heartbeat => front.handle_heartbeat(asked).await?,
        ApiKey::LeaveGroup => front.leave(asked).await?,
        ApiKey::OffsetCommit => front.commit(asked).await?,
        ApiKey::OffsetFetch => front.fetch_offsets(asked).await?,
        ApiKey::DescribeGroups => front.describe_groups(asked).await?,
        ApiKey::ListGroups => front.list_groups(asked).await?,
        ApiKey::DeleteGroups => front.delete_groups(asked).await?,
    };
    count_request(kind, clock.now().since(began));
    Ok((asked.correlation, response.finish()))
}

/// Lists the versions served. A client that asks in an unknown form is answered in the first one:
/// some would retry the same form forever.
fn versions(version: i16) -> Writer {
    let is_known = (0..=3).contains(&version);
    // The only compact response whose header has no tagged fields.
    let mut response = Writer::new(version == 3);
    let known = is_known.then_some(()).ok_or(KafkaError::UnsupportedVersion);
    response.i16(KafkaError::code_of(&known));
    response.array(SERVED, |response, (api, lowest, highest)| {
        response.i16(*api as i16);
        response.i16(*lowest);
        response.i16(*highest);
        response.end();
    });
    if is_known && version > 0 {
        response.i32(0);
    }
    response.end();
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(key: i16, version: i16) -> Bytes {
        let mut request = Writer::default();
        request.i16(key);
        request.i16(version);
        request.i32(7);
        request.nullable_string(Some("c"));
        // The end of the head in the compact encoding.
        request.i8(0);
        request.finish()
    }

    #[test]
    fn only_the_versions_in_the_list_are_served() {
        for &(api, lowest, highest) in SERVED {
            let parse = |version| ClientRequest::parse(request(api as i16, version), "h").is_ok();
            assert!(parse(lowest) && parse(highest));
            assert_eq!(parse(highest + 1), api == ApiKey::ApiVersions);
        }
        assert!(ClientRequest::parse(request(4, 0), "h").is_err());
    }

    /// The length in bytes follows from the form of each version.
    #[test]
    fn versions_are_listed_in_the_form_that_was_asked_for() {
        let bytes = |version| versions(version).finish();
        let count = SERVED.len();
        assert_eq!(bytes(0).len(), 2 + 4 + 6 * count);
        assert_eq!(bytes(2).len(), 2 + 4 + 6 * count + 4);
        assert_eq!(bytes(3).len(), 2 + 1 + 7 * count + 5);
        assert_eq!(bytes(4).len(), bytes(0).len());
        assert_eq!(bytes(4)[..2], [0, 35]);
    }
}
