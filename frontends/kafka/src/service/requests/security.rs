//! Requests about ACLs, quotas and passwords. There are none, since certificates decide what a
//! client may do. The answers are those of a Kafka broker without an authorizer and without users.

use crate::protocol::error::KafkaError;
use crate::protocol::messages::security::{
    CreateAclsRequest, CreateAclsResponse, CreatedAcl, DeleteAclsRequest, DeleteAclsResponse,
    DeletedAcls, DescribeAclsRequest, DescribeAclsResponse, DescribeClientQuotasRequest,
    DescribeClientQuotasResponse, DescribeUserScramCredentialsRequest,
    DescribeUserScramCredentialsResponse, NamedUser, UserCredentials,
};

const NO_ACLS: &str = "there are no ACLs: the role in a client's certificate decides";

pub(super) fn describe_acls(_: &DescribeAclsRequest) -> DescribeAclsResponse {
    DescribeAclsResponse {
        error_code: KafkaError::SecurityDisabled.code(),
        error_message: Some(NO_ACLS.to_owned()),
        ..Default::default()
    }
}

pub(super) fn create_acls(request: &CreateAclsRequest) -> CreateAclsResponse {
    let refused = CreatedAcl {
        error_code: KafkaError::SecurityDisabled.code(),
        error_message: Some(NO_ACLS.to_owned()),
    };
    CreateAclsResponse {
        results: vec![refused; request.creations.len()],
        ..Default::default()
    }
}

pub(super) fn delete_acls(request: &DeleteAclsRequest) -> DeleteAclsResponse {
    let refused = DeletedAcls {
        error_code: KafkaError::SecurityDisabled.code(),
        error_message: Some(NO_ACLS.to_owned()),
        matching_acls: vec![],
    };
    DeleteAclsResponse {
        results: vec![refused; request.filters.len()],
        ..Default::default()
    }
}

/// Lists no quota. Like a broker's static settings, the flags of a front end are not among them.
pub(super) fn describe_quotas(_: &DescribeClientQuotasRequest) -> DescribeClientQuotasResponse {
    DescribeClientQuotasResponse::default()
}

/// Finds no password. `kafka-configs` asks for them whenever it describes users.
pub(super) fn describe_passwords(
    request: &DescribeUserScramCredentialsRequest,
) -> DescribeUserScramCredentialsResponse {
    let describe = |user: &NamedUser| UserCredentials {
        user: user.name.clone(),
        error_code: KafkaError::ResourceNotFound.code(),
        error_message: Some("there are no passwords: clients have certificates".to_owned()),
        credentials: vec![],
    };
    DescribeUserScramCredentialsResponse {
        results: request.users.iter().map(describe).collect(),
        ..Default::default()
    }
}
