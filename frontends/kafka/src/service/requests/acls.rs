//! Requests that list, create and delete ACLs, which are the grants of the cluster's users.

use std::collections::{BTreeMap, BTreeSet};

use milonga_objects::users::{Grant, Grantee, PolicyChange};
use milonga_store::topics::error::{AdminError, KafkaError};

use crate::protocol::messages::security::{
    AclPattern, CreateAclsRequest, CreateAclsResponse, CreatedAcl, DeleteAclsRequest,
    DeleteAclsResponse, DeletedAcl, DeletedAcls, DescribeAclsRequest, DescribeAclsResponse,
    DescribedAcl, ResourceAcls,
};
use crate::service::requests::context::RequestContext;
use crate::service::requests::users::{change_users, invalid, read_users};
use crate::state::acls::{ListedAcl, list_acls, parse_acl};

/// The grants of a request by their holder. Those of one holder change together, so that no
/// permission holds without a denial that came with it.
type GrantsByHolder = BTreeMap<Grantee, BTreeSet<Grant>>;

pub(super) async fn describe(
    context: RequestContext<'_>,
    request: DescribeAclsRequest,
) -> DescribeAclsResponse {
    let filter = AclPattern {
        resource_type: request.resource_type,
        resource_name: request.resource_name,
        pattern_type: request.pattern_type,
        principal: request.principal,
        host: request.host,
        operation: request.operation,
        permission_type: request.permission_type,
    };

    let users = read_users(context).await;
    let all = users.iter().flat_map(|it| list_acls(it.policy()));
    let mut resources: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for ListedAcl { acl, .. } in all.filter(|it| it.matches(&filter)) {
        let resource = (
            acl.resource_type,
            acl.resource_name.unwrap_or_default(),
            acl.pattern_type,
        );
        resources.entry(resource).or_default().push(DescribedAcl {
            principal: acl.principal.unwrap_or_default(),
            host: acl.host.unwrap_or_default(),
            operation: acl.operation,
            permission_type: acl.permission_type,
        });
    }

    let describe = |((resource_type, resource_name, pattern_type), acls)| ResourceAcls {
        resource_type,
        resource_name,
        pattern_type,
        acls,
    };
    DescribeAclsResponse {
        error_code: KafkaError::code_of(&users),
        resources: resources.into_iter().map(describe).collect(),
        ..Default::default()
    }
}

pub(super) async fn create(
    context: RequestContext<'_>,
    request: CreateAclsRequest,
) -> CreateAclsResponse {
    let parsed: Vec<_> = request.creations.iter().map(parse_acl).collect();
    let mut grants = GrantsByHolder::new();
    for (grantee, grant) in parsed.iter().flatten().cloned() {
        grants.entry(grantee).or_default().insert(grant);
    }

    let mut outcomes = BTreeMap::new();
    for (grantee, granted) in grants {
        let user = match &grantee {
            Grantee::User(name) => Some(name),
            Grantee::Role(_) | Grantee::AllUsers => None,
        };
        let change = PolicyChange::ChangeGrants {
            grantee: grantee.clone(),
            revoked: BTreeSet::new(),
            granted,
        };
        let outcome = change_users(context, user, change).await;
        outcomes.insert(grantee, outcome);
    }

    let results = parsed.into_iter().map(|parsed| {
        let outcome = parsed
            .map_err(invalid)
            .and_then(|(grantee, _)| outcomes[&grantee].clone());
        let (error_code, error_message) = AdminError::code_and_message(outcome);
        CreatedAcl {
            error_code,
            error_message,
        }
    });
    CreateAclsResponse {
        results: results.collect(),
        ..Default::default()
    }
}

/// An ACL is reported for the first filter that matches it, which bounds the response.
pub(super) async fn delete(
    context: RequestContext<'_>,
    request: DeleteAclsRequest,
) -> DeleteAclsResponse {
    if request.filters.is_empty() {
        return DeleteAclsResponse::default();
    }

    let users = read_users(context).await;
    let mut left: Vec<_> = users.iter().flat_map(|it| list_acls(it.policy())).collect();
    let mut matched: Vec<Vec<_>> = vec![];
    for filter in &request.filters {
        matched.push(left.extract_if(.., |it| it.matches(filter)).collect());
        tokio::task::yield_now().await;
    }

    let mut grants = GrantsByHolder::new();
    for listed in matched.iter().flatten() {
        grants
            .entry(listed.grantee.clone())
            .or_default()
            .insert(listed.grant.clone());
    }

    let mut outcomes = BTreeMap::new();
    for (grantee, revoked) in grants {
        let change = PolicyChange::ChangeGrants {
            grantee: grantee.clone(),
            revoked,
            granted: BTreeSet::new(),
        };
        let outcome = match change_users(context, None, change).await {
            // Another request was first.
            Err(refusal) if refusal.error == KafkaError::ResourceNotFound => Ok(()),
            other => other,
        };
        outcomes.insert(grantee, outcome);
    }

    let results = matched.into_iter().map(|acls| DeletedAcls {
        error_code: KafkaError::code_of(&users),
        error_message: None,
        matching_acls: acls
            .into_iter()
            .map(|it| describe_deleted(it.acl, outcomes[&it.grantee].clone()))
            .collect(),
    });
    DeleteAclsResponse {
        results: results.collect(),
        ..Default::default()
    }
}

fn describe_deleted(acl: AclPattern, outcome: Result<(), AdminError>) -> DeletedAcl {
    let (error_code, error_message) = AdminError::code_and_message(outcome);
    DeletedAcl {
        error_code,
        error_message,
        resource_type: acl.resource_type,
        resource_name: acl.resource_name.unwrap_or_default(),
        pattern_type: acl.pattern_type,
        principal: acl.principal.unwrap_or_default(),
        host: acl.host.unwrap_or_default(),
        operation: acl.operation,
        permission_type: acl.permission_type,
    }
}
