//! Messages about ACLs, quotas and passwords. Pure.

use crate::protocol::schema::messages;

messages! {
    /// An ACL, or a filter for ACLs, in which null matches all.
    struct AclPattern {
        resource_type: i8,
        resource_name: Option<String>,
        pattern_type: i8,
        principal: Option<String>,
        host: Option<String>,
        operation: i8,
        permission_type: i8,
    }

    struct DescribeAclsRequest {
        resource_type: i8,
        resource_name: Option<String>,
        pattern_type: i8,
        principal: Option<String>,
        host: Option<String>,
        operation: i8,
        permission_type: i8,
    }

    struct DescribeAclsResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<String>,
        resources: Vec<ResourceAcls>,
    }

    struct ResourceAcls {
        resource_type: i8,
        resource_name: String,
        pattern_type: i8,
        acls: Vec<DescribedAcl>,
    }

    struct DescribedAcl {
        principal: String,
        host: String,
        operation: i8,
        permission_type: i8,
    }

    struct CreateAclsRequest {
        creations: Vec<AclPattern>,
    }

    struct CreateAclsResponse {
        throttle_time_ms: i32,
        results: Vec<CreatedAcl>,
    }

    struct CreatedAcl {
        error_code: i16,
        error_message: Option<String>,
    }

    struct DeleteAclsRequest {
        filters: Vec<AclPattern>,
    }

    struct DeleteAclsResponse {
        throttle_time_ms: i32,
        results: Vec<DeletedAcls>,
    }

    struct DeletedAcls {
        error_code: i16,
        error_message: Option<String>,
        matching_acls: Vec<DeletedAcl>,
    }

    struct DeletedAcl {
        error_code: i16,
        error_message: Option<String>,
        resource_type: i8,
        resource_name: String,
        pattern_type: i8,
        principal: String,
        host: String,
        operation: i8,
        permission_type: i8,
    }

    struct DescribeClientQuotasRequest {
        components: Vec<QuotaFilter>,
        strict: bool,
    }

    struct QuotaFilter {
        entity_type: String,
        match_type: i8,
        name: Option<String>,
    }

    struct DescribeClientQuotasResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<String>,
        entries: Vec<QuotaEntry>,
    }

    struct QuotaEntry {
        entity: Vec<QuotaEntity>,
        values: Vec<QuotaValue>,
    }

    struct QuotaEntity {
        entity_type: String,
        entity_name: Option<String>,
    }

    struct QuotaValue {
        key: String,
        value: f64,
    }

    struct DescribeUserScramCredentialsRequest {
        /// Null or an empty list asks for all users.
        users: Vec<NamedUser>,
    }

    struct NamedUser {
        name: String,
    }

    struct DescribeUserScramCredentialsResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<String>,
        results: Vec<UserCredentials>,
    }

    struct UserCredentials {
        user: String,
        error_code: i16,
        error_message: Option<String>,
        credentials: Vec<ScramCredential>,
    }

    struct ScramCredential {
        mechanism: i8,
        iterations: i32,
    }
}
