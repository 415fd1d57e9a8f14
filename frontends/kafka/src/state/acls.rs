//! Grants in the form of Kafka's ACLs. Those for keys, objects and streams have none. Pure.
//!
//! Source: KIP-140; KIP-290 for prefixes.

use milonga_objects::users::{
    AccessPolicy, Effect, Grant, Grantee, NamePattern, Operation, Resource, ResourceKind,
};

use crate::protocol::messages::security::AclPattern;

/// In a filter, the code that matches all others.
const ANY: i8 = 1;
/// Types of patterns. A filter with the first finds all ACLs that apply to a name.
const MATCH: i8 = 2;
const LITERAL: i8 = 3;
const PREFIXED: i8 = 4;
/// Bytes of the name in an ACL: what a string in any response holds.
const NAME_BYTES_MAX: usize = 32_767;

/// These lists are in the order of Kafka's codes, which begin behind [`ANY`].
const KINDS: [ResourceKind; 4] = [
    ResourceKind::Topic,
    ResourceKind::Group,
    ResourceKind::Cluster,
    ResourceKind::TransactionalId,
];
const EFFECTS: [Effect; 2] = [Effect::Deny, Effect::Allow];
const OPERATIONS: [Operation; 11] = [
    Operation::All,
    Operation::Read,
    Operation::Write,
    Operation::Create,
    Operation::Delete,
    Operation::Alter,
    Operation::Describe,
    Operation::ClusterAction,
    Operation::DescribeConfigs,
    Operation::AlterConfigs,
    Operation::IdempotentWrite,
];

/// A grant with its holder, and as an ACL.
pub(crate) struct ListedAcl<'a> {
    pub(crate) grantee: Grantee,
    pub(crate) grant: &'a Grant,
    pub(crate) acl: AclPattern,
}

pub(crate) fn operation_code(operation: Operation) -> i8 {
    encode(&OPERATIONS, operation).expect("the list has all operations")
}

/// All grants that an ACL can express.
pub(crate) fn list_acls(policy: &AccessPolicy) -> impl Iterator<Item = ListedAcl<'_>> {
    let users = policy.users().keys().cloned().map(Grantee::User);
    let roles = policy.roles().keys().cloned().map(Grantee::Role);
    users
        .chain(roles)
        .chain([Grantee::AllUsers])
        .flat_map(|grantee| {
            let grants = policy
                .grants_of(&grantee)
                .into_iter()
                .flat_map(|it| it.all());
            grants.filter_map(move |grant| {
                Some(ListedAcl {
                    acl: show_grant(&grantee, grant)?,
                    grantee: grantee.clone(),
                    grant,
                })
            })
        })
}

/// The grant that an ACL stands for, or the reason why there is none.
pub(crate) fn parse_acl(acl: &AclPattern) -> Result<(Grantee, Grant), &'static str> {
    let kind = decode(&KINDS, acl.resource_type)
        .ok_or("the resource must be a topic, a group, a transactional id or the cluster")?;
    let name = acl
        .resource_name
        .as_deref()
        .filter(|it| (1..=NAME_BYTES_MAX).contains(&it.len()));
    let name = name.ok_or("the name of the resource is empty or too long")?;
    if kind == ResourceKind::Cluster && name != Resource::CLUSTER_NAME {
        return Err("the name of the cluster is kafka-cluster");
    }
    let pattern = match acl.pattern_type {
        LITERAL if name == "*" => NamePattern::Prefix(vec![]),
        LITERAL => NamePattern::Name(name.into()),
        PREFIXED => NamePattern::Prefix(name.into()),
        _ => return Err("the pattern must be literal or prefixed"),
    };

    let grantee = match acl.principal.as_deref().and_then(|it| it.split_once(':')) {
        Some(("User", "*")) => Grantee::AllUsers,
        Some(("User", name)) => Grantee::User(name.to_owned()),
        Some(("Role", name)) => Grantee::Role(name.to_owned()),
        Some(_) | None => return Err("the principal must be User:NAME, User:* or Role:NAME"),
    };
    let host = match acl.host.as_deref().unwrap_or_default() {
        "*" => None,
        address => Some(
            address
                .parse()
                .map_err(|_| "the host must be * or one IP address")?,
        ),
    };

    let operation =
        decode(&OPERATIONS, acl.operation).ok_or("no request here has this operation")?;
    let effect = decode(&EFFECTS, acl.permission_type).ok_or("an ACL must allow or deny")?;
    Ok((
        grantee,
        Grant {
            kind,
            pattern,
            operation,
            effect,
            host,
        },
    ))
}

impl ListedAcl<'_> {
    pub(crate) fn matches(&self, filter: &AclPattern) -> bool {
        let acl = &self.acl;
        let has_code = |asked, own| asked == ANY || asked == own;
        let has_name = filter
            .resource_name
            .as_ref()
            .is_none_or(|name| match &self.grant.pattern {
                NamePattern::Prefix(prefix) if filter.pattern_type == MATCH => {
                    name.as_bytes().starts_with(prefix)
                }
                _ => filter.resource_name == acl.resource_name,
            });
        // An IPv6 address has several spellings.
        let has_host = |host: &String| {
            self.grant
                .host
                .map_or(host == "*", |it| host.parse() == Ok(it))
        };

        has_name
            && (filter.pattern_type == MATCH || has_code(filter.pattern_type, acl.pattern_type))
            && has_code(filter.resource_type, acl.resource_type)
            && has_code(filter.operation, acl.operation)
            && has_code(filter.permission_type, acl.permission_type)
            && (filter.principal.is_none() || filter.principal == acl.principal)
            && filter.host.as_ref().is_none_or(has_host)
    }
}

fn show_grant(grantee: &Grantee, grant: &Grant) -> Option<AclPattern> {
    let (pattern_type, name) = match &grant.pattern {
        NamePattern::Prefix(prefix) if prefix.is_empty() => (LITERAL, "*"),
        NamePattern::Prefix(prefix) => (PREFIXED, str::from_utf8(prefix).ok()?),
        NamePattern::Name(name) => (LITERAL, str::from_utf8(name).ok()?),
        NamePattern::Range(..) => return None,
    };
    let acl = AclPattern {
        resource_type: encode(&KINDS, grant.kind)?,
        resource_name: Some(name.to_owned()),
        pattern_type,
        principal: Some(match grantee {
            Grantee::User(name) => format!("User:{name}"),
            Grantee::Role(name) => format!("Role:{name}"),
            Grantee::AllUsers => "User:*".to_owned(),
        }),
        host: Some(
            grant
                .host
                .map_or_else(|| "*".to_owned(), |it| it.to_string()),
        ),
        operation: operation_code(grant.operation),
        permission_type: encode(&EFFECTS, grant.effect)?,
    };
    (name.len() <= NAME_BYTES_MAX).then_some(acl)
}

fn encode<T: Copy + PartialEq>(all: &[T], value: T) -> Option<i8> {
    all.iter()
        .zip(ANY + 1..)
        .find_map(|(it, code)| (*it == value).then_some(code))
}

fn decode<T: Copy>(all: &[T], code: i8) -> Option<T> {
    all.iter()
        .zip(ANY + 1..)
        .find_map(|(it, own)| (own == code).then_some(*it))
}
