//! The handlers of requests. Each takes a decoded request, calls the services, and returns the
//! response. None reads or writes bytes, or knows a version.

mod acls;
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
mod passwords;
mod placement;
pub(crate) mod produce;
mod producers;
mod quorum;
mod quotas;
mod records;
mod settings;
mod share_fetch;
mod share_groups;
mod share_offsets;
mod shown_settings;
pub(super) mod topic_keys;
mod topics;
mod transaction_offsets;
mod transactions;
mod users;
mod versions;

use std::sync::OnceLock;

use milonga_objects::limits::Hold;
use milonga_store::topics::records::codec::Malformed;

use crate::protocol::messages::cluster::ApiVersionsRequest;
use crate::protocol::request::{ApiKey, RequestFrame, ResponseFrame};
use crate::service::access::Access;
use crate::service::demands::{demand_of, error_for};
use crate::service::guard::AccessGuard;
use crate::service::metrics::count_request;
use crate::service::requests::context::RequestContext;
use crate::service::rules::{AccessRule, Verdict};

/// A response that is ready to be sent.
pub(crate) struct Answer {
    pub(crate) response: ResponseFrame,
    /// The share of the memory for fetched batches. Keep it until the response is sent.
    pub(crate) memory: Option<Hold>,
}

/// Answers every request except logins, and `Produce`, whose answer is not waited for.
pub(crate) async fn answer(
    context: RequestContext<'_>,
    frame: &RequestFrame,
) -> Result<Answer, Malformed> {
    let clock = context.services.namespace.clock();
    let began = clock.now();
    let access = &OnceLock::new();
    let call = Call {
        context,
        frame,
        access,
    };
    let mut memory = None;

    let response = match frame.header.api {
        ApiKey::Produce | ApiKey::SaslHandshake | ApiKey::SaslAuthenticate => {
            unreachable!("the connection handles it")
        }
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
        ApiKey::DescribeQuorum => Box::pin(call.serve(quorum::describe)).await?,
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
        ApiKey::ListPartitionReassignments => call.serve(placement::list_reassignments).await?,

        ApiKey::DescribeAcls => call.serve(acls::describe).await?,
        ApiKey::CreateAcls => call.serve(acls::create).await?,
        ApiKey::DeleteAcls => call.serve(acls::delete).await?,
        ApiKey::DescribeClientQuotas => call.serve(quotas::describe).await?,
        ApiKey::AlterClientQuotas => call.serve(quotas::alter).await?,
        ApiKey::DescribeUserScramCredentials => call.serve(passwords::describe).await?,
        ApiKey::AlterUserScramCredentials => call.serve(passwords::alter).await?,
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
    Ok(Answer { response, memory })
}

/// A request on the way to its handler.
struct Call<'a> {
    context: RequestContext<'a>,
    frame: &'a RequestFrame,
    /// Keeps the permissions under which the rule has let it pass.
    access: &'a OnceLock<Access>,
}

impl<'a> Call<'a> {
    /// Decodes the request that `handler` takes, applies its rule and the limits of its user, and
    /// encodes its response.
    async fn serve<R: AccessRule, F: Future<Output = R::Response>>(
        self,
        handler: impl FnOnce(RequestContext<'a>, R) -> F,
    ) -> Result<ResponseFrame, Malformed> {
        let screen = |guard: &AccessGuard<'_>| {
            let mut request: R = self.frame.decode()?;
            let verdict = match guard.access {
                Access::Unrestricted => Verdict::Allowed,
                Access::Limited(_) => request.screen(guard),
            };
            Ok::<_, Malformed>((request, verdict))
        };
        let (screened, access) = self.context.decide(screen).await;
        let (mut request, mut verdict) = screened?;

        let services = self.context.services;
        let account = access.account();
        let mut admitted = None;
        if account.is_some() && !matches!(verdict, Verdict::Refused(_)) {
            let demand = demand_of(self.frame, &services.namespace)?;
            match services.limits.admit(account.as_ref(), || demand).await {
                Ok(charges) => admitted = Some(charges),
                Err(refusal) => {
                    let error = error_for(self.frame.header.api, &refusal);
                    let guard = AccessGuard::new(&access, &services.namespace);
                    (request, verdict) = screen(&guard.refusing(error))?;
                    if let Verdict::Refused(response) = &mut verdict {
                        R::explain(response, refusal.to_string());
                    }
                }
            }
        }
        if let Verdict::Refused(response) = &verdict {
            return Ok(self.frame.header.respond::<R>(response));
        }

        let context = RequestContext {
            access: self.access.get_or_init(|| access),
            ..self.context
        };
        let mut response = handler(context, request).await;
        drop(admitted);
        if let Verdict::Amended(amend) = verdict {
            amend(
                &mut response,
                &AccessGuard::new(&context.latest_access(), &context.services.namespace),
            );
        }
        Ok(self.frame.header.respond::<R>(&response))
    }
}
