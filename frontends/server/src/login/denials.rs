//! Denials in words, and the choice of those that are logged. Pure.

use core::net::IpAddr;
use std::collections::{BTreeMap, BTreeSet};

use milonga_objects::limits::Limit;
use milonga_objects::users::{Operation, Resource, ResourceKind};

/// Different denials of one client that are logged in one period.
pub(super) const LOGGED_MAX: usize = 10;
/// Clients with allowances of their own in one period. Further ones are counted together.
const CLIENTS_MAX: usize = 4_096;
/// Bytes of a name that are shown. The client chooses it.
const NAME_BYTES_MAX: usize = 256;

/// Stands for the kind of a resource in the refusals of limits.
pub(super) const LIMIT_KIND: &str = "limit";

/// An operation on a resource that a client was not allowed.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Denial {
    /// The operation, such as `write`.
    pub(super) does: &'static str,
    /// The kind of the resource, such as `topic`.
    pub(super) kind: &'static str,
    /// The kind and the name, in printable ASCII.
    pub(super) resource: String,
}

impl Denial {
    /// Describes the denial of `operation`.
    pub fn new(operation: Operation, resource: Resource<'_>) -> Self {
        let kind = kind_word(resource.kind());
        let resource = match resource {
            Resource::Named(ResourceKind::Cluster, _) => kind.to_owned(),
            Resource::Named(_, name) => format!("{kind} {}", shown(name)),
            Resource::Range(_, [] | [0], None) => format!("all {kind}s"),
            Resource::Range(_, start, end) => {
                let end = shown(end.unwrap_or_default());
                format!("{kind}s {}..{end}", shown(start))
            }
            Resource::Any(_) => format!("any {kind}"),
        };
        Self {
            does: operation_word(operation),
            kind,
            resource,
        }
    }

    /// The refusal of a request that would exceed a limit.
    pub fn of_limit(limit: Limit) -> Self {
        Self {
            does: "exceed",
            kind: LIMIT_KIND,
            resource: format!("{LIMIT_KIND} {limit}"),
        }
    }

    /// The denial of something for which there is no grant, such as a record of the cluster's own.
    pub(super) fn of_internal_data() -> Self {
        Self {
            does: operation_word(Operation::Read),
            kind: kind_word(ResourceKind::Cluster),
            resource: "internal data".to_owned(),
        }
    }
}

/// The denials of one client that were not logged in a period.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct SuppressedDenials {
    /// `None` for all clients beyond the limit.
    pub(super) name: Option<String>,
    /// The address of the last one.
    pub(super) address: Option<IpAddr>,
    pub(super) count: u64,
}

#[derive(Debug, Default)]
struct ClientDenials {
    logged: BTreeSet<Denial>,
    suppressed: u64,
    address: Option<IpAddr>,
}

/// The denials of one period, by the name of their client.
#[derive(Debug, Default)]
pub(super) struct DenialPeriod {
    clients: BTreeMap<Option<String>, ClientDenials>,
}

impl DenialPeriod {
    pub(super) fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    /// Returns true if the denial is to be logged. A repetition, or one beyond the allowance of its
    /// client, is only counted.
    pub(super) fn admit(&mut self, name: &str, address: Option<IpAddr>, denial: &Denial) -> bool {
        let name = Some(name.to_owned());
        let has_own = self.clients.len() < CLIENTS_MAX || self.clients.contains_key(&name);
        let client = self.clients.entry(name.filter(|_| has_own)).or_default();
        if has_own && client.logged.len() < LOGGED_MAX && client.logged.insert(denial.clone()) {
            return true;
        }

        client.suppressed += 1;
        client.address = address.filter(|_| has_own);
        false
    }

    /// Ends the period.
    pub(super) fn into_suppressed(self) -> impl Iterator<Item = SuppressedDenials> {
        let all = self
            .clients
            .into_iter()
            .map(|(name, it)| SuppressedDenials {
                name,
                address: it.address,
                count: it.suppressed,
            });
        all.filter(|it| it.count > 0)
    }
}

/// The words for all kinds of resources.
pub(super) fn kind_words() -> impl Iterator<Item = &'static str> {
    use ResourceKind::{Cluster, Group, Key, Object, Stream, Topic, TransactionalId};
    let kinds = [Topic, Group, TransactionalId, Key, Object, Stream, Cluster];
    kinds.map(kind_word).into_iter().chain([LIMIT_KIND])
}

fn kind_word(kind: ResourceKind) -> &'static str {
    match kind {
        ResourceKind::Topic => "topic",
        ResourceKind::Group => "group",
        ResourceKind::TransactionalId => "transactional-id",
        ResourceKind::Key | ResourceKind::KeyOfKeyspace => "key",
        ResourceKind::Object => "object",
        ResourceKind::Stream => "stream",
        ResourceKind::Cluster => "cluster",
    }
}

fn operation_word(operation: Operation) -> &'static str {
    match operation {
        Operation::All => "all",
        Operation::Read => "read",
        Operation::Write => "write",
        Operation::Create => "create",
        Operation::Delete => "delete",
        Operation::Alter => "alter",
        Operation::Describe => "describe",
        Operation::ClusterAction => "cluster-action",
        Operation::DescribeConfigs => "describe-configs",
        Operation::AlterConfigs => "alter-configs",
        Operation::IdempotentWrite => "idempotent-write",
    }
}

fn shown(name: &[u8]) -> String {
    match name.split_at_checked(NAME_BYTES_MAX) {
        Some((start, [_, ..])) => format!("{}...", start.escape_ascii()),
        Some(_) | None => name.escape_ascii().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client must neither forge lines of a log nor fill it with one name.
    #[test]
    fn names_are_escaped_and_shortened() {
        let of = |key| Denial::new(Operation::Read, Resource::Named(ResourceKind::Key, key));

        assert_eq!(of(b"a\n\xff").resource, r"key a\n\xff");
        assert_eq!(of(&[b'a'; 9_999]).resource.len(), NAME_BYTES_MAX + 7);
    }

    /// AUTH-38.
    #[test]
    fn clients_beyond_the_limit_are_counted_together() {
        let mut period = DenialPeriod::default();
        let denial = Denial::new(Operation::Alter, Resource::CLUSTER);

        let logged = (0..CLIENTS_MAX + 5).filter(|it| period.admit(&it.to_string(), None, &denial));

        assert_eq!(logged.count(), CLIENTS_MAX);
        let rest = period.into_suppressed().map(|it| (it.name, it.count));
        assert_eq!(rest.collect::<Vec<_>>(), [(None, 5)]);
    }
}
