//! Messages about logins, ACLs, quotas and passwords. Pure.

use bytes::Bytes;

use crate::protocol::schema::{Implied, messages};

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

    struct AlterUserScramCredentialsRequest {
        deletions: Vec<ScramDeletion>,
        upsertions: Vec<ScramUpsertion>,
    }

    struct ScramDeletion {
        name: String,
        mechanism: i8,
    }

    struct ScramUpsertion {
        name: String,
        mechanism: i8,
        iterations: i32,
        salt: Bytes,
        salted_password: Bytes,
    }

    struct AlterUserScramCredentialsResponse {
        throttle_time_ms: i32,
        results: Vec<AlteredCredentials>,
    }

    struct AlteredCredentials {
        user: String,
        error_code: i16,
        error_message: Option<String>,
    }

    struct AlterClientQuotasRequest {
        entries: Vec<QuotaAlteration>,
        validate_only: bool,
    }

    struct QuotaAlteration {
        entity: Vec<QuotaEntity>,
        changes: Vec<QuotaChange>,
    }

    struct QuotaChange {
        key: String,
        value: f64,
        remove: bool,
    }

    struct AlterClientQuotasResponse {
        throttle_time_ms: i32,
        entries: Vec<AlteredQuota>,
    }

    struct AlteredQuota {
        error_code: i16,
        error_message: Option<String>,
        entity: Vec<QuotaEntity>,
    }

    struct SaslHandshakeRequest {
        /// The messages of SASL follow as frames, not within `SaslAuthenticate`.
        #[versions(0)]
        sends_bare_messages: Implied,
        mechanism: String,
    }

    struct SaslHandshakeResponse {
        error_code: i16,
        mechanisms: Vec<String>,
    }

    struct SaslAuthenticateRequest {
        auth_bytes: Bytes,
    }

    struct SaslAuthenticateResponse {
        error_code: i16,
        error_message: Option<String>,
        auth_bytes: Bytes,
        /// The client must log in again within this time, unless it is 0.
        #[versions(1..)]
        session_lifetime_ms: i64,
    }
}
