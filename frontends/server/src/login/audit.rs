//! The entries that front ends add to an audit log. They hold no secret (AUTH-4). Pure.

use core::net::IpAddr;
use std::sync::Arc;

use milonga_objects::users::{Grant, NamePattern, PolicyChange};
use serde::Serialize;

/// Characters of a description. A client that is refused chooses the names in it.
const DESCRIPTION_CHARS_MAX: usize = 4_096;

/// Takes an event without blocking.
pub type AuditSink = Arc<dyn Fn(AuditEvent) + Send + Sync>;

/// A failed login, a denial, or a change of the users.
#[derive(Clone, Debug, Default, Serialize)]
pub struct AuditEvent {
    /// The client. An unproved name that no user has is left out: it may be a misplaced password.
    pub name: Option<String>,
    /// The address of the client. The log's own servers do not learn it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// The action, in words.
    pub does: String,
    /// The kind and the name of the resource, for a denial.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource: Option<String>,
    /// The reason, if it failed.
    pub refused: Option<String>,
    /// The number of this client's recent denials that have no entries of their own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub suppressed: Option<u64>,
}

impl AuditEvent {
    /// True for denials, whose rate is limited for each client already (AUTH-38).
    pub fn is_denial(&self) -> bool {
        self.resource.is_some() || self.suppressed.is_some()
    }
}

/// A change in words.
pub fn describe(change: &PolicyChange) -> String {
    let whole = match change {
        PolicyChange::AddUser(user, _) | PolicyChange::EnsureUser(user) => {
            format!("add user {user}")
        }
        PolicyChange::AddUserIn(user, _, keyspace) => {
            format!("add user {user} with keyspace {keyspace}")
        }
        PolicyChange::RemoveUser(user) => format!("remove user {user}"),
        PolicyChange::SetPassword(user, _)
        | PolicyChange::SetScramHash(user, _)
        | PolicyChange::RemoveScramHash(user, _) => format!("change the password of {user}"),
        PolicyChange::AddRole(role) => format!("add role {role}"),
        PolicyChange::RemoveRole(role) => format!("remove role {role}"),
        PolicyChange::AssignRole(user, role) => format!("give role {role} to {user}"),
        PolicyChange::UnassignRole(user, role) => format!("take role {role} from {user}"),
        PolicyChange::ChangeGrants {
            grantee,
            revoked,
            granted,
        } => {
            let [revoked, granted] = [revoked, granted]
                .map(|it| it.iter().map(describe_grant).collect::<Vec<_>>().join(", "));
            format!("for {grantee:?} revoke [{revoked}] and grant [{granted}]")
        }
        PolicyChange::SetRates(user, _) => format!(
            "set the quota of {}",
            user.as_deref().unwrap_or("all users")
        ),
        PolicyChange::SetLimits(user, _) => format!(
            "set the limits of {}",
            user.as_deref().unwrap_or("all users")
        ),
        PolicyChange::RequireLogin(true) | PolicyChange::RequireLoginForPort => {
            "require logins".to_owned()
        }
        PolicyChange::RequireLogin(false) => "allow anonymous clients".to_owned(),
    };
    whole.chars().take(DESCRIPTION_CHARS_MAX).collect()
}

/// A pattern as text: `name`, `prefix*` or `start..end`.
pub fn describe_pattern(pattern: &NamePattern) -> String {
    match pattern {
        NamePattern::Name(name) => name.escape_ascii().to_string(),
        NamePattern::Prefix(prefix) => format!("{}*", prefix.escape_ascii()),
        NamePattern::Range(start, end) => {
            format!(
                "{}..{}",
                start.escape_ascii(),
                end.as_deref().unwrap_or_default().escape_ascii()
            )
        }
    }
}

fn describe_grant(grant: &Grant) -> String {
    let (keyspace, grant) = grant.split_keyspace();
    let names =
        describe_pattern(&grant.pattern) + &keyspace.map_or_default(|name| format!(" in {name}"));
    let host = grant.host.map_or_default(|it| format!(" from {it}"));
    format!(
        "{:?} {:?} {:?} {names}{host}",
        grant.effect, grant.operation, grant.kind
    )
}
