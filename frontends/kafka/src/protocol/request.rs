//! The requests that are served, their versions, and the headers of requests and responses. Pure.

use std::ops::RangeInclusive;

use bytes::Bytes;
use milonga_store::topics::records::codec::{EncodedParts, Malformed, Reader, Writer};

use crate::protocol::messages::{
    cluster, consumer_groups, groups, offsets, placement, producers, quorum, records, security,
    settings, share_groups, topics, transactions,
};
use crate::protocol::schema::Field;

/// The body of a request.
pub(crate) trait Request: Field {
    const API: ApiKey;
    type Response: Field;
}

/// Declares the requests that are served: Kafka's name and number, the versions served, Kafka's
/// first version with the flexible encoding, and the types of request and response.
macro_rules! served {
    ($(
        $api:ident = $key:literal, versions $versions:expr, flexible $flexible:literal..,
            $request:ty => $response:ty;
    )*) => {
        /// A kind of request, with Kafka's number.
        #[derive(Clone, Copy, Debug, Eq, PartialEq)]
        #[repr(i16)]
        pub(crate) enum ApiKey { $($api = $key),* }

        impl ApiKey {
            pub(crate) const ALL: &[Self] = &[$(Self::$api),*];

            pub(crate) fn name(self) -> &'static str {
                match self { $(Self::$api => stringify!($api)),* }
            }

            pub(crate) fn versions(self) -> RangeInclusive<i16> {
                match self { $(Self::$api => $versions),* }
            }

            /// True if lengths are varints, and each structure ends with tagged fields.
            pub(crate) fn is_flexible(self, version: i16) -> bool {
                match self { $(Self::$api => version >= $flexible),* }
            }

            /// The functions that decode a request and a response, and encode them again.
            #[cfg(any(test, feature = "fuzzing"))]
            pub(crate) fn transcoders(self) -> [Transcoder; 2] {
                match self { $(Self::$api => [transcode::<$request>, transcode::<$response>]),* }
            }

            #[cfg(test)]
            pub(crate) fn request_shape(self, version: i16) -> super::testing::Shape {
                use super::testing::HasShape;
                match self { $(Self::$api => <$request>::shape(version)),* }
            }

            /// Decodes a response, and returns all its fields as a text.
            #[cfg(test)]
            pub(crate) fn show_response(
                self,
                from: &mut Reader,
                version: i16,
            ) -> Result<String, Malformed> {
                Ok(match self {
                    $(Self::$api => format!("{:?}", <$response>::read(from, version)?)),*
                })
            }
        }

        $(impl Request for $request {
            const API: ApiKey = ApiKey::$api;
            type Response = $response;
        })*
    };
}

served! {
    Produce = 0, versions 3..=13, flexible 9..,
        records::ProduceRequest => records::ProduceResponse;
    Fetch = 1, versions 4..=18, flexible 12..,
        records::FetchRequest => records::FetchResponse;
    ListOffsets = 2, versions 1..=11, flexible 6..,
        records::ListOffsetsRequest => records::ListOffsetsResponse;
    Metadata = 3, versions 0..=13, flexible 9..,
        cluster::MetadataRequest => cluster::MetadataResponse;
    OffsetCommit = 8, versions 1..=10, flexible 8..,
        offsets::OffsetCommitRequest => offsets::OffsetCommitResponse;
    OffsetFetch = 9, versions 1..=10, flexible 6..,
        offsets::OffsetFetchRequest => offsets::OffsetFetchResponse;
    FindCoordinator = 10, versions 0..=6, flexible 3..,
        cluster::FindCoordinatorRequest => cluster::FindCoordinatorResponse;
    JoinGroup = 11, versions 0..=9, flexible 6..,
        groups::JoinGroupRequest => groups::JoinGroupResponse;
    Heartbeat = 12, versions 0..=4, flexible 4..,
        groups::HeartbeatRequest => groups::HeartbeatResponse;
    LeaveGroup = 13, versions 0..=5, flexible 4..,
        groups::LeaveGroupRequest => groups::LeaveGroupResponse;
    SyncGroup = 14, versions 0..=5, flexible 4..,
        groups::SyncGroupRequest => groups::SyncGroupResponse;
    DescribeGroups = 15, versions 0..=6, flexible 5..,
        groups::DescribeGroupsRequest => groups::DescribeGroupsResponse;
    ListGroups = 16, versions 0..=5, flexible 3..,
        groups::ListGroupsRequest => groups::ListGroupsResponse;
    SaslHandshake = 17, versions 0..=1, flexible 2..,
        security::SaslHandshakeRequest => security::SaslHandshakeResponse;
    ApiVersions = 18, versions 0..=5, flexible 3..,
        cluster::ApiVersionsRequest => cluster::ApiVersionsResponse;
    CreateTopics = 19, versions 0..=7, flexible 5..,
        topics::CreateTopicsRequest => topics::CreateTopicsResponse;
    DeleteTopics = 20, versions 0..=6, flexible 4..,
        topics::DeleteTopicsRequest => topics::DeleteTopicsResponse;
    DeleteRecords = 21, versions 0..=2, flexible 2..,
        records::DeleteRecordsRequest => records::DeleteRecordsResponse;
    InitProducerId = 22, versions 0..=5, flexible 2..,
        transactions::InitProducerIdRequest => transactions::InitProducerIdResponse;
    OffsetForLeaderEpoch = 23, versions 2..=4, flexible 4..,
        records::EpochEndsRequest => records::EpochEndsResponse;
    AddPartitionsToTxn = 24, versions 0..=3, flexible 3..,
        transactions::AddPartitionsToTxnRequest => transactions::AddPartitionsToTxnResponse;
    AddOffsetsToTxn = 25, versions 0..=4, flexible 3..,
        transactions::AddOffsetsToTxnRequest => transactions::AddOffsetsToTxnResponse;
    EndTxn = 26, versions 0..=5, flexible 3..,
        transactions::EndTxnRequest => transactions::EndTxnResponse;
    TxnOffsetCommit = 28, versions 0..=6, flexible 3..,
        transactions::TxnOffsetCommitRequest => transactions::TxnOffsetCommitResponse;
    DescribeAcls = 29, versions 1..=3, flexible 2..,
        security::DescribeAclsRequest => security::DescribeAclsResponse;
    CreateAcls = 30, versions 1..=3, flexible 2..,
        security::CreateAclsRequest => security::CreateAclsResponse;
    DeleteAcls = 31, versions 1..=3, flexible 2..,
        security::DeleteAclsRequest => security::DeleteAclsResponse;
    DescribeConfigs = 32, versions 0..=4, flexible 4..,
        settings::DescribeConfigsRequest => settings::DescribeConfigsResponse;
    AlterConfigs = 33, versions 0..=2, flexible 2..,
        settings::AlterConfigsRequest => settings::AlterConfigsResponse;
    DescribeLogDirs = 35, versions 1..=5, flexible 2..,
        placement::DescribeLogDirsRequest => placement::DescribeLogDirsResponse;
    SaslAuthenticate = 36, versions 0..=2, flexible 2..,
        security::SaslAuthenticateRequest => security::SaslAuthenticateResponse;
    CreatePartitions = 37, versions 0..=3, flexible 2..,
        topics::CreatePartitionsRequest => topics::CreatePartitionsResponse;
    DeleteGroups = 42, versions 0..=3, flexible 2..,
        groups::DeleteGroupsRequest => groups::DeleteGroupsResponse;
    ElectLeaders = 43, versions 0..=2, flexible 2..,
        placement::ElectLeadersRequest => placement::ElectLeadersResponse;
    IncrementalAlterConfigs = 44, versions 0..=1, flexible 1..,
        settings::IncrementalAlterConfigsRequest => settings::AlterConfigsResponse;
    AlterPartitionReassignments = 45, versions 0..=1, flexible 0..,
        placement::AlterPartitionReassignmentsRequest => placement::AlterPartitionReassignmentsResponse;
    ListPartitionReassignments = 46, versions 0..=0, flexible 0..,
        placement::ListPartitionReassignmentsRequest => placement::ListPartitionReassignmentsResponse;
    OffsetDelete = 47, versions 0..=0, flexible 1..,
        offsets::OffsetDeleteRequest => offsets::OffsetDeleteResponse;
    DescribeClientQuotas = 48, versions 0..=1, flexible 1..,
        security::DescribeClientQuotasRequest => security::DescribeClientQuotasResponse;
    AlterClientQuotas = 49, versions 0..=1, flexible 1..,
        security::AlterClientQuotasRequest => security::AlterClientQuotasResponse;
    DescribeUserScramCredentials = 50, versions 0..=0, flexible 0..,
        security::DescribeUserScramCredentialsRequest => security::DescribeUserScramCredentialsResponse;
    AlterUserScramCredentials = 51, versions 0..=0, flexible 0..,
        security::AlterUserScramCredentialsRequest => security::AlterUserScramCredentialsResponse;
    DescribeQuorum = 55, versions 0..=2, flexible 0..,
        quorum::DescribeQuorumRequest => quorum::DescribeQuorumResponse;
    DescribeCluster = 60, versions 0..=2, flexible 0..,
        cluster::DescribeClusterRequest => cluster::DescribeClusterResponse;
    DescribeProducers = 61, versions 0..=0, flexible 0..,
        producers::DescribeProducersRequest => producers::DescribeProducersResponse;
    DescribeTransactions = 65, versions 0..=0, flexible 0..,
        producers::DescribeTransactionsRequest => producers::DescribeTransactionsResponse;
    ListTransactions = 66, versions 0..=2, flexible 0..,
        producers::ListTransactionsRequest => producers::ListTransactionsResponse;
    ConsumerGroupHeartbeat = 68, versions 0..=1, flexible 0..,
        consumer_groups::ConsumerGroupHeartbeatRequest
            => consumer_groups::ConsumerGroupHeartbeatResponse;
    ConsumerGroupDescribe = 69, versions 0..=1, flexible 0..,
        consumer_groups::ConsumerGroupDescribeRequest
            => consumer_groups::ConsumerGroupDescribeResponse;
    ListConfigResources = 74, versions 0..=1, flexible 0..,
        settings::ListConfigResourcesRequest => settings::ListConfigResourcesResponse;
    DescribeTopicPartitions = 75, versions 0..=0, flexible 0..,
        cluster::DescribeTopicPartitionsRequest => cluster::DescribeTopicPartitionsResponse;
    ShareGroupHeartbeat = 76, versions 1..=1, flexible 0..,
        share_groups::ShareGroupHeartbeatRequest => consumer_groups::ConsumerGroupHeartbeatResponse;
    ShareGroupDescribe = 77, versions 1..=1, flexible 0..,
        share_groups::ShareGroupDescribeRequest => share_groups::ShareGroupDescribeResponse;
    ShareFetch = 78, versions 1..=2, flexible 0..,
        share_groups::ShareFetchRequest => share_groups::ShareFetchResponse;
    ShareAcknowledge = 79, versions 1..=2, flexible 0..,
        share_groups::ShareAcknowledgeRequest => share_groups::ShareAcknowledgeResponse;
    DescribeShareGroupOffsets = 90, versions 0..=1, flexible 0..,
        share_groups::DescribeShareOffsetsRequest => share_groups::DescribeShareOffsetsResponse;
    AlterShareGroupOffsets = 91, versions 0..=0, flexible 0..,
        share_groups::AlterShareOffsetsRequest => share_groups::AlterShareOffsetsResponse;
    DeleteShareGroupOffsets = 92, versions 0..=0, flexible 0..,
        share_groups::DeleteShareOffsetsRequest => share_groups::DeleteShareOffsetsResponse;
}

/// A request whose header is read, and whose body is still encoded.
#[derive(Debug)]
pub(crate) struct RequestFrame {
    pub(crate) header: RequestHeader,
    /// The client's `client.id`.
    pub(crate) client_id: String,
    /// The size of the whole request.
    pub(crate) bytes: usize,
    pub(super) body: Reader,
}

/// The part of a request that decides the form of its response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestHeader {
    pub(crate) api: ApiKey,
    pub(super) version: i16,
    correlation_id: i32,
}

/// An encoded response, without its length.
#[derive(Debug)]
pub(crate) struct ResponseFrame {
    pub(crate) correlation_id: i32,
    /// All that follows the correlation id.
    pub(crate) rest: EncodedParts,
}

#[cfg(test)]
impl ResponseFrame {
    pub(crate) fn join_rest(mut self) -> Bytes {
        use bytes::Buf;
        self.rest.copy_to_bytes(self.rest.remaining())
    }
}

impl RequestFrame {
    /// Reads the header of a request from the address `host`, and checks that it is served.
    pub(crate) fn parse(frame: Bytes, host: &str) -> Result<Self, Malformed> {
        let bytes = frame.len();
        let mut body = Reader::new(frame);
        let key = body.i16()?;
        let version = body.i16()?;
        let correlation_id = body.i32()?;
        let client_id = body.nullable_string()?.unwrap_or_default();
        let unsupported = |why| {
            tracing::warn!(
                client = client_id,
                host,
                key,
                version,
                why,
                "a request is refused"
            );
            Malformed(why)
        };

        let Some(&api) = ApiKey::ALL.iter().find(|api| **api as i16 == key) else {
            return Err(unsupported("its API key is not supported"));
        };
        let header = RequestHeader {
            api,
            version,
            correlation_id,
        };

        if header.is_served() {
            body.set_flexible(api.is_flexible(version));
            body.end()?;
        } else if api != ApiKey::ApiVersions {
            return Err(unsupported("its API version is not supported"));
        }
        Ok(Self {
            header,
            client_id,
            bytes,
            body,
        })
    }

    /// Decodes the body. Bytes behind its last field are ignored, as in Kafka.
    pub(crate) fn decode<R: Request>(&self) -> Result<R, Malformed> {
        assert_eq!(
            R::API,
            self.header.api,
            "the handler is for another request"
        );
        if !self.header.is_served() {
            return Err(Malformed("its API version is not supported"));
        }
        R::read(&mut self.body.clone(), self.header.version)
    }
}

impl RequestHeader {
    /// False only for `ApiVersions`: clients send it in the newest version that they know.
    pub(crate) fn is_served(self) -> bool {
        self.api.versions().contains(&self.version)
    }

    /// Encodes the response. A client that asks in an unknown version is answered in the first one:
    /// some would retry the same version forever.
    pub(crate) fn respond<R: Request>(self, response: &R::Response) -> ResponseFrame {
        let version = if self.is_served() { self.version } else { 0 };
        let mut to = Writer::new(self.api.is_flexible(version));
        if self.has_tags_in_response() {
            to.end();
        }
        response.write(&mut to, version);
        ResponseFrame {
            correlation_id: self.correlation_id,
            rest: to.into_parts(),
        }
    }

    /// True if the header of the response ends with tagged fields. That of `ApiVersions` never
    /// does, since a client reads it before it knows the version.
    fn has_tags_in_response(self) -> bool {
        self.api != ApiKey::ApiVersions && self.api.is_flexible(self.version)
    }
}

#[cfg(any(test, feature = "fuzzing"))]
type Transcoder = fn(Bytes, RequestHeader) -> Result<Bytes, Malformed>;

#[cfg(any(test, feature = "fuzzing"))]
fn transcode<T: Field>(body: Bytes, header: RequestHeader) -> Result<Bytes, Malformed> {
    let is_flexible = header.api.is_flexible(header.version);
    let mut from = Reader::new(body);
    from.set_flexible(is_flexible);
    let mut to = Writer::new(is_flexible);
    T::read(&mut from, header.version)?.write(&mut to, header.version);
    Ok(to.finish())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::protocol::schema::Implied;

    /// The requests and responses of `exchanges.txt`.
    pub(crate) fn exchanges() -> impl Iterator<Item = (Bytes, Bytes)> {
        let from_hex = |text: &str| -> Bytes {
            let byte = |at| u8::from_str_radix(&text[at..at + 2], 16).unwrap();
            (0..text.len()).step_by(2).map(byte).collect()
        };
        include_str!("exchanges.txt")
            .lines()
            .filter(|line| !line.starts_with('#'))
            .map(move |line| {
                let words: Vec<_> = line.split(' ').collect();
                (from_hex(words[2]), from_hex(words[3]))
            })
    }

    fn request(key: i16, version: i16) -> Result<RequestFrame, Malformed> {
        let mut request = Writer::default();
        request.i16(key);
        request.i16(version);
        request.i32(7);
        request.nullable_string(Some("c"));
        // The end of the header in the flexible encoding.
        request.i8(0);
        RequestFrame::parse(request.finish(), "h")
    }

    #[test]
    fn only_the_versions_in_the_list_are_served() {
        for &api in ApiKey::ALL {
            let parse = |version| request(api as i16, version).is_ok();
            assert!(api.versions().all(parse));
            assert_eq!(parse(api.versions().end() + 1), api == ApiKey::ApiVersions);
        }
        assert!(request(4, 0).is_err());
    }

    /// A field that is missing, surplus or of another size changes the bytes.
    #[test]
    fn every_served_version_is_encoded_as_in_its_recorded_exchange() {
        let mut recorded = vec![];
        for (request, response) in exchanges() {
            let RequestFrame { header, body, .. } = RequestFrame::parse(request, "h").unwrap();
            let header_bytes = 4 + usize::from(header.has_tags_in_response());
            let bodies = [body.into_rest(), response.slice(header_bytes..)];
            for (transcode, body) in header.api.transcoders().into_iter().zip(bodies) {
                assert_eq!(transcode(body.clone(), header), Ok(body), "{header:?}");
            }
            recorded.push((header.api, header.version));
        }
        for &api in ApiKey::ALL {
            for version in api.versions() {
                assert!(
                    recorded.contains(&(api, version)),
                    "exchanges.txt lacks {api:?} {version}"
                );
            }
        }
    }

    /// The served versions in which a fact holds.
    fn versions_with<R: Request>(fact: fn(R) -> Implied) -> Vec<i16> {
        let mut versions: Vec<_> = exchanges()
            .map(|(request, _)| RequestFrame::parse(request, "h").unwrap())
            .filter(|frame| frame.header.api == R::API && fact(frame.decode().unwrap()).holds())
            .map(|frame| frame.header.version)
            .collect();
        versions.sort_unstable();
        versions.dedup();
        versions
    }

    /// They take no bytes, so the recorded exchanges do not show a wrong boundary.
    #[test]
    fn implied_facts_hold_in_the_versions_that_kafka_defines() {
        for (found, expected) in [
            (
                versions_with::<records::ProduceRequest>(|it| it.knows_storage_errors),
                4..=13,
            ),
            (
                versions_with::<records::ProduceRequest>(|it| it.knows_leader_hints),
                10..=13,
            ),
            (
                versions_with::<records::ProduceRequest>(|it| it.implies_add_partition),
                12..=13,
            ),
            (
                versions_with::<records::FetchRequest>(|it| it.has_topic_ids),
                13..=18,
            ),
            (
                versions_with::<cluster::MetadataRequest>(|it| it.empty_means_all),
                0..=0,
            ),
            (
                versions_with::<groups::JoinGroupRequest>(|it| it.requires_member_id),
                4..=9,
            ),
            (
                versions_with::<groups::JoinGroupRequest>(|it| it.can_skip_assignment),
                9..=9,
            ),
            (
                versions_with::<groups::DescribeGroupsRequest>(|it| it.knows_missing_groups),
                6..=6,
            ),
            (
                versions_with::<offsets::OffsetCommitRequest>(|it| it.knows_member_epochs),
                9..=10,
            ),
            (
                versions_with::<groups::LeaveGroupRequest>(|it| it.names_one_member),
                0..=2,
            ),
        ] {
            assert_eq!(found, expected.collect::<Vec<_>>());
        }
    }
}
