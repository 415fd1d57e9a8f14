//! The handlers of requests. Each takes a decoded request, calls the services, and returns the
//! response. None reads or writes bytes, or knows a version.

mod by_topic;
mod cluster;
mod consumer_groups;
pub(crate) mod context;
mod fetch;
mod groups;
mod list_offsets;
mod metadata;
mod offset_fetch;
mod offsets;
mod placement;
pub(crate) mod produce;
mod producers;
mod records;
mod security;
mod settings;
mod share_fetch;
mod share_groups;
mod share_offsets;
mod shown_settings;
pub(super) mod topic_keys;
mod topics;
mod transaction_offsets;
mod transactions;
mod versions;

use tokio::sync::OwnedSemaphorePermit;

use crate::protocol::codec::Malformed;
use crate::protocol::messages::cluster::ApiVersionsRequest;
use crate::protocol::request::{ApiKey, Request, RequestFrame, ResponseFrame};
use crate::service::metrics::count_request;
use crate::service::requests::context::RequestContext;

/// A response that is ready to be sent.
pub(crate) struct Answer {
    pub(crate) response: ResponseFrame,
    /// The share of the memory for fetched batches. Keep it until the response is sent.
    _memory: Option<OwnedSemaphorePermit>,
}

/// Answers every request except `Produce`, whose answer a connection does not wait for.
pub(crate) async fn answer(
    context: RequestContext<'_>,
    frame: &RequestFrame,
) -> Result<Answer, Malformed> {
    let clock = context.services.namespace.clock();
    let began = clock.now();
    let call = Call { context, frame };
    let mut memory = None;
    let response = match frame.header.api {
        ApiKey::Produce => unreachable!("the connection handles it"),
        ApiKey::Fetch => {
            let fetch = call.serve(|context, request| fetch::fetch(context, request, &mut memory));
            Box::pin(fetch).await?
        }
        ApiKey::ListOffsets => Box::pin(call.serve(list_offsets::list_offsets)).await?,
        ApiKey::OffsetForLeaderEpoch => Box::pin(call.serve(list_offsets::find_epoch_ends)).await?,
        ApiKey::DeleteRecords => call.serve(records::delete).await?,
        ApiKey::ApiVersions if frame.header.is_served() => call.serve(versions::list).await?,
        ApiKey::ApiVersions => frame
            .header
            .respond::<ApiVersionsRequest>(&versions::refuse_version()),
        ApiKey::Metadata => call.serve(metadata::list).await?,
        ApiKey::DescribeCluster => call.serve(metadata::describe_cluster).await?,
        ApiKey::DescribeTopicPartitions => call.serve(metadata::describe_page).await?,
        ApiKey::FindCoordinator => call.serve(cluster::find_coordinator).await?,
        ApiKey::CreateTopics => call.serve(topics::create).await?,
        ApiKey::DeleteTopics => call.serve(topics::delete).await?,
        ApiKey::CreatePartitions => call.serve(topics::create_partitions).await?,
        ApiKey::DescribeConfigs => call.serve(shown_settings::describe).await?,
        ApiKey::ListConfigResources => call.serve(shown_settings::list_resources).await?,
        ApiKey::AlterConfigs => call.serve(settings::replace).await?,
        ApiKey::IncrementalAlterConfigs => call.serve(settings::change).await?,
        ApiKey::DescribeLogDirs => Box::pin(call.serve(placement::describe_sizes)).await?,
        ApiKey::ElectLeaders => call.serve(placement::elect_leaders).await?,
        ApiKey::AlterPartitionReassignments => call.serve(placement::reassign).await?,
        ApiKey::ListPartitionReassignments => call.reply(placement::list_reassignments)?,
        ApiKey::DescribeAcls => call.reply(security::describe_acls)?,
        ApiKey::CreateAcls => call.reply(security::create_acls)?,
        ApiKey::DeleteAcls => call.reply(security::delete_acls)?,
        ApiKey::DescribeClientQuotas => call.reply(security::describe_quotas)?,
        ApiKey::DescribeUserScramCredentials => call.reply(security::describe_passwords)?,
        ApiKey::InitProducerId => call.serve(transactions::init_producer).await?,
        ApiKey::AddPartitionsToTxn => call.serve(transactions::add_partitions).await?,
        ApiKey::AddOffsetsToTxn => call.serve(transactions::add_group).await?,
        ApiKey::EndTxn => call.serve(transactions::end).await?,
        ApiKey::DescribeProducers => call.serve(producers::describe).await?,
        ApiKey::DescribeTransactions => call.serve(producers::describe_transactions).await?,
        ApiKey::ListTransactions => call.serve(producers::list_transactions).await?,
        ApiKey::JoinGroup => Box::pin(call.serve(groups::join)).await?,
        ApiKey::SyncGroup => Box::pin(call.serve(groups::sync)).await?,
        ApiKey::Heartbeat => call.serve(groups::heartbeat).await?,
        ApiKey::LeaveGroup => call.serve(groups::leave).await?,
        ApiKey::DescribeGroups => call.serve(groups::describe).await?,
        ApiKey::ListGroups => call.serve(groups::list).await?,
        ApiKey::DeleteGroups => call.serve(groups::delete).await?,
        ApiKey::ConsumerGroupHeartbeat => Box::pin(call.serve(consumer_groups::heartbeat)).await?,
        ApiKey::ConsumerGroupDescribe => call.serve(consumer_groups::describe).await?,
        ApiKey::ShareGroupHeartbeat => Box::pin(call.serve(share_groups::heartbeat)).await?,
        ApiKey::ShareGroupDescribe => call.serve(share_groups::describe).await?,
        ApiKey::ShareFetch => {
            let fetch = call.serve(|context, it| share_fetch::fetch(context, it, &mut memory));
            Box::pin(fetch).await?
        }
        ApiKey::ShareAcknowledge => Box::pin(call.serve(share_fetch::acknowledge)).await?,
        ApiKey::DescribeShareGroupOffsets => Box::pin(call.serve(share_offsets::describe)).await?,
        ApiKey::AlterShareGroupOffsets => Box::pin(call.serve(share_offsets::alter)).await?,
        ApiKey::DeleteShareGroupOffsets => Box::pin(call.serve(share_offsets::delete)).await?,
        ApiKey::OffsetCommit => call.serve(offsets::commit).await?,
        ApiKey::TxnOffsetCommit => call.serve(transaction_offsets::commit).await?,
        ApiKey::OffsetFetch => call.serve(offset_fetch::fetch).await?,
        ApiKey::OffsetDelete => call.serve(offsets::delete).await?,
    };
    count_request(frame.header.api, clock.now().since(began));
    Ok(Answer {
        response,
        _memory: memory,
    })
}

/// A request on the way to its handler.
struct Call<'a> {
    context: RequestContext<'a>,
    frame: &'a RequestFrame,
}

impl<'a> Call<'a> {
    /// Like [`Call::serve`], for a response that follows from the request alone.
    fn reply<R: Request>(self, handler: fn(&R) -> R::Response) -> Result<ResponseFrame, Malformed> {
        let response = handler(&self.frame.decode()?);
        Ok(self.frame.header.respond::<R>(&response))
    }

    /// Decodes the request that `handler` takes, and encodes its response.
    async fn serve<R: Request, F: Future<Output = R::Response>>(
        self,
        handler: impl FnOnce(RequestContext<'a>, R) -> F,
    ) -> Result<ResponseFrame, Malformed> {
        let response = handler(self.context, self.frame.decode()?).await;
        Ok(self.frame.header.respond::<R>(&response))
    }
}
