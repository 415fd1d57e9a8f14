//! The rules for requests about the cluster, its users, and settings.

use milonga_objects::users::Operation::{Alter, AlterConfigs, Describe, DescribeConfigs};

use super::{AccessRule, Verdict, all_or_nothing, amend, take, take_topics};
use crate::protocol::messages::cluster::{
    ApiVersionsRequest, DescribeClusterRequest, FindCoordinatorRequest, FindCoordinatorResponse,
    FoundCoordinator,
};
use crate::protocol::messages::placement::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse,
    DescribeLogDirsRequest, ElectLeadersRequest, ElectLeadersResponse,
    ListPartitionReassignmentsRequest, PlacementOutcome, Reassignment,
};
use crate::protocol::messages::quorum::DescribeQuorumRequest;
use crate::protocol::messages::security::{
    AlterClientQuotasRequest, AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse,
    AlteredCredentials, AlteredQuota, CreateAclsRequest, CreatedAcl, DeleteAclsRequest,
    DeletedAcls, DescribeAclsRequest, DescribeClientQuotasRequest,
    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse, UserCredentials,
};
use crate::protocol::messages::settings::{
    AlterConfigsRequest, AlteredResource, DescribeConfigsRequest, DescribedResource,
    IncrementalAlterConfigsRequest, ListConfigResourcesRequest,
};
use crate::service::guard::AccessGuard;

all_or_nothing! {
    DescribeAclsRequest: |_, guard| guard.users(Describe);
    DescribeClientQuotasRequest: |_, guard| guard.users(DescribeConfigs);
    ListConfigResourcesRequest: |_, guard| guard.cluster(DescribeConfigs);
    DescribeQuorumRequest: |_, guard| guard.cluster(Describe);
    DescribeLogDirsRequest: |_, guard| guard.cluster(Describe);
    ListPartitionReassignmentsRequest: |_, guard| guard.cluster(Describe);
}

/// Clients send it before they log in.
impl AccessRule for ApiVersionsRequest {
    fn screen(&mut self, _: &AccessGuard<'_>) -> Verdict<Self::Response> {
        Verdict::Allowed
    }
}

/// Every client needs the addresses of the front ends.
impl AccessRule for DescribeClusterRequest {
    fn screen(&mut self, _: &AccessGuard<'_>) -> Verdict<Self::Response> {
        Verdict::Allowed
    }
}

impl AccessRule for FindCoordinatorRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let key_type = self.key_type;
        let check = |key: &String| match key_type {
            1 => guard.transaction(Describe, key),
            _ => guard.group(Describe, key),
        };
        if self.keys.is_empty()
            && let Err(error) = check(&self.key)
        {
            return Verdict::Refused(FindCoordinatorResponse {
                error_code: error.code(),
                node_id: -1,
                port: -1,
                ..Default::default()
            });
        }

        let refused = take(&mut self.keys, check, |key, error_code| FoundCoordinator {
            key,
            error_code,
            ..Default::default()
        });
        amend(|response: &mut Self::Response, _| response.coordinators.extend(refused))
    }
}

impl AccessRule for ElectLeadersRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let Err(error) = guard.cluster(Alter) else {
            return Verdict::Allowed;
        };
        let refuse = |partition, error_code| PlacementOutcome {
            partition,
            error_code,
            error_message: None,
        };
        Verdict::Refused(ElectLeadersResponse {
            error_code: error.code(),
            topics: take_topics(self.topics.get_or_insert_default(), |_| Err(error), refuse),
            ..Default::default()
        })
    }
}

impl AccessRule for AlterPartitionReassignmentsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let Err(error) = guard.cluster(Alter) else {
            return Verdict::Allowed;
        };
        let refuse = |it: Reassignment, error_code| PlacementOutcome {
            partition: it.partition,
            error_code,
            error_message: None,
        };
        Verdict::Refused(AlterPartitionReassignmentsResponse {
            error_code: error.code(),
            topics: take_topics(&mut self.topics, |_| Err(error), refuse),
            ..Default::default()
        })
    }
}

impl AccessRule for DescribeUserScramCredentialsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let Err(error) = guard.users(Describe) else {
            return Verdict::Allowed;
        };
        let results = self.users.drain(..).map(|it| UserCredentials {
            user: it.name,
            error_code: error.code(),
            ..Default::default()
        });
        Verdict::Refused(DescribeUserScramCredentialsResponse {
            error_code: error.code(),
            results: results.collect(),
            ..Default::default()
        })
    }
}

impl AccessRule for CreateAclsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let refused = take(
            &mut self.creations,
            |_| guard.cluster(Alter),
            |_, error_code| CreatedAcl {
                error_code,
                error_message: None,
            },
        );
        amend(|response: &mut Self::Response, _| response.results.extend(refused))
    }
}

impl AccessRule for DeleteAclsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let refused = take(
            &mut self.filters,
            |_| guard.cluster(Alter),
            |_, error_code| DeletedAcls {
                error_code,
                ..Default::default()
            },
        );
        amend(|response: &mut Self::Response, _| response.results.extend(refused))
    }
}

impl AccessRule for AlterClientQuotasRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let refused = take(
            &mut self.entries,
            |_| guard.cluster(AlterConfigs),
            |it, error_code| AlteredQuota {
                error_code,
                error_message: None,
                entity: it.entity,
            },
        );
        amend(|response: &mut Self::Response, _| response.entries.extend(refused))
    }
}

impl AccessRule for AlterUserScramCredentialsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let Err(error) = guard.cluster(Alter) else {
            return Verdict::Allowed;
        };
        let deleted = self.deletions.drain(..).map(|it| it.name);
        let users = deleted.chain(self.upsertions.drain(..).map(|it| it.name));
        let refuse = |user| AlteredCredentials {
            user,
            error_code: error.code(),
            error_message: None,
        };
        Verdict::Refused(AlterUserScramCredentialsResponse {
            results: users.map(refuse).collect(),
            ..Default::default()
        })
    }
}

impl AccessRule for DescribeConfigsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let refused = take(
            &mut self.resources,
            |it| guard.settings(DescribeConfigs, it.resource_type, &it.resource_name),
            |it, error_code| DescribedResource {
                error_code,
                resource_type: it.resource_type,
                resource_name: it.resource_name,
                ..Default::default()
            },
        );
        amend(|response: &mut Self::Response, _| response.results.extend(refused))
    }
}

/// The handler checks a dead-letter topic, once it knows the new value (AUTH-15).
impl AccessRule for AlterConfigsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let refused = take(
            &mut self.resources,
            |it| guard.settings(AlterConfigs, it.resource_type, &it.resource_name),
            |it, error_code| AlteredResource {
                error_code,
                error_message: None,
                resource_type: it.resource_type,
                resource_name: it.resource_name,
            },
        );
        amend(|response: &mut Self::Response, _| response.results.extend(refused))
    }
}

/// The handler checks a dead-letter topic, once it knows the new value (AUTH-15).
impl AccessRule for IncrementalAlterConfigsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let refused = take(
            &mut self.resources,
            |it| guard.settings(AlterConfigs, it.resource_type, &it.resource_name),
            |it, error_code| AlteredResource {
                error_code,
                error_message: None,
                resource_type: it.resource_type,
                resource_name: it.resource_name,
            },
        );
        amend(|response: &mut Self::Response, _| response.results.extend(refused))
    }
}
