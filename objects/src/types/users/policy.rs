//! Users, roles and their grants, and the one function that decides by them. Pure.

use core::net::IpAddr;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use milonga_wire::Position;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::credentials::PasswordHash;
use super::grants::{
    Effect, GrantSet, NameIntervals, NameLimit, Operation, Resource, ResourceKind,
};
use super::keyspaces::{DEFAULT_KEYSPACE, KeyspaceTable, qualified, qualified_end};
use crate::limits::LimitTable;

/// The role that allows everything. It can be given without having been added.
pub const ROOT: &str = "root";

/// The holder of grants.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub enum Grantee {
    /// The user of this name.
    User(String),
    /// The users with this role.
    Role(String),
    /// Every user.
    AllUsers,
}

/// Bytes that a user may send and get in a second, at each front end. `None` leaves the default.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct ByteRates {
    /// Bytes written.
    pub write: Option<u64>,
    /// Bytes read.
    pub read: Option<u64>,
}

/// A user. Certificates and bearer tokens can prove one that has no password.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct User {
    /// Position at which it was added (AUTH-2).
    pub created: Position,
    /// The hashes of its password, the newest first.
    pub password: Vec<PasswordHash>,
    /// Position at which they last changed (AUTH-3).
    pub password_set: Position,
    /// True if they were set one by one, as Kafka does, and so may be of different passwords.
    pub(super) has_separate_hashes: bool,
    /// Names of its roles.
    pub roles: BTreeSet<String>,
    /// Its own grants, beside those of its roles.
    pub grants: Arc<GrantSet>,
    /// Its quota.
    pub rates: ByteRates,
}

/// All that decides what users may do.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AccessPolicy {
    pub(super) revision: u64,
    pub(super) requires_login: bool,
    pub(super) users: BTreeMap<String, Arc<User>>,
    pub(super) roles: BTreeMap<String, Arc<GrantSet>>,
    /// The grants and the quota of [`Grantee::AllUsers`].
    pub(super) common: Arc<GrantSet>,
    pub(super) default_rates: ByteRates,
    /// The size of all grants.
    pub(super) grant_bytes: u64,
    /// A snapshot has it beside the other fields, which are those of release 0.3.
    #[serde(skip)]
    pub(super) limits: LimitTable,
    /// True once a port has required logins, and false once an admin has ended that. A snapshot has
    /// it beside the other fields, too.
    #[serde(skip)]
    pub(super) port_requirement: Option<bool>,
    /// A snapshot has it beside the other fields, too.
    #[serde(skip)]
    pub(super) keyspaces: KeyspaceTable,
}

impl AccessPolicy {
    /// Decides whether the user `name`, at the address `host`, may do something (AUTH-1).
    ///
    /// A range must be allowed as a whole, by any number of grants together, and no part of it may
    /// be denied. As in Kafka, a user that may use or change a resource may also describe it.
    /// Keys are those of the [`DEFAULT_KEYSPACE`].
    pub fn allows(
        &self,
        client: (&str, Option<IpAddr>),
        operation: Operation,
        resource: Resource<'_>,
    ) -> bool {
        self.allows_in(DEFAULT_KEYSPACE, client, operation, resource)
    }

    /// Like [`Self::allows`], where keys are those of `keyspace` (AUTH-44). A range must be allowed
    /// by the grants that name it, or by the others.
    pub fn allows_in(
        &self,
        keyspace: &str,
        (name, host): (&str, Option<IpAddr>),
        operation: Operation,
        resource: Resource<'_>,
    ) -> bool {
        let user = self.users.get(name);
        if user.is_some_and(|user| user.roles.contains(ROOT)) {
            return true;
        }

        let sets = self.grant_sets(user.map(Arc::as_ref));
        let plain = MatchingGrants::of(sets.clone(), host, operation, resource.kind());
        if resource.kind() != ResourceKind::Key {
            return plain.judge(resource) == Verdict::Allowed;
        }

        let named = MatchingGrants::of(sets, host, operation, ResourceKind::KeyOfKeyspace);
        match (plain.judge(resource), named.judge_in(keyspace, resource)) {
            (Verdict::Denied, _) | (_, Verdict::Denied) | (Verdict::Open, Verdict::Open) => false,
            (_, Verdict::Allowed) => true,
            (Verdict::Allowed, Verdict::Open) => self.has_plain_grants(name, keyspace),
        }
    }

    /// True if grants that name `keyspace` let a user do everything with all its keys. That
    /// includes its compaction and its snapshots.
    pub fn administers(&self, keyspace: &str, (name, host): (&str, Option<IpAddr>)) -> bool {
        let sets = self.grant_sets(self.users.get(name).map(Arc::as_ref));
        let named = MatchingGrants::of(sets, host, Operation::Alter, ResourceKind::KeyOfKeyspace);
        named.judge_in(keyspace, Resource::Range(ResourceKind::Key, &[], None)) == Verdict::Allowed
    }

    fn grant_sets<'a>(
        &'a self,
        user: Option<&'a User>,
    ) -> impl Iterator<Item = &'a GrantSet> + Clone {
        let roles = user
            .into_iter()
            .flat_map(|user| &user.roles)
            .filter_map(|role| self.roles.get(role));
        let sets = roles
            .chain(user.map(|user| &user.grants))
            .chain([&self.common]);
        sets.map(Arc::as_ref)
    }

    /// The keyspace that the etcd clients of a user get, if it has its own.
    pub fn keyspace_of(&self, user: &str) -> Option<&str> {
        self.keyspaces.of_user.get(user).map(String::as_str)
    }

    /// True if any user has its own keyspace.
    pub fn has_keyspaces(&self) -> bool {
        !self.keyspaces.of_user.is_empty()
    }

    /// True if the user's grants on keys that name no keyspace hold in this one (AUTH-44).
    pub fn has_plain_grants(&self, user: &str, keyspace: &str) -> bool {
        self.keyspaces.has_plain_grants(user, keyspace)
    }

    /// The number of changes so far, as etcd counts them: requiring logins is none.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// True if no front end serves anonymous clients, whatever its flags are.
    pub fn requires_login(&self) -> bool {
        self.requires_login || self.has_port_required_login()
    }

    /// True after [`RequireLogin`](super::PolicyChange::RequireLogin), which needs a user with the
    /// role `root`, and keeps one.
    pub fn has_admin_required_login(&self) -> bool {
        self.requires_login
    }

    /// True after [`RequireLoginForPort`](super::PolicyChange::RequireLoginForPort).
    pub fn has_port_required_login(&self) -> bool {
        self.port_requirement == Some(true)
    }

    /// Like [`Self::has_port_required_login`], but also true after an admin has ended that.
    pub fn has_port_ever_required_login(&self) -> bool {
        self.port_requirement.is_some()
    }

    /// The users, by name.
    pub fn users(&self) -> &BTreeMap<String, Arc<User>> {
        &self.users
    }

    /// The grants of each role, by its name.
    pub fn roles(&self) -> &BTreeMap<String, Arc<GrantSet>> {
        &self.roles
    }

    /// The grants that were given to exactly this grantee, if it exists.
    pub fn grants_of(&self, grantee: &Grantee) -> Option<&Arc<GrantSet>> {
        match grantee {
            Grantee::User(name) => self.users.get(name).map(|it| &it.grants),
            Grantee::Role(name) => self.roles.get(name),
            Grantee::AllUsers => Some(&self.common),
        }
    }

    /// The limits that an admin has set.
    pub fn limits(&self) -> &LimitTable {
        &self.limits
    }

    /// The quota of users without one of their own.
    pub fn default_rates(&self) -> ByteRates {
        self.default_rates
    }

    /// The quota that applies to a user. `None` in it is no limit.
    pub fn rates_of(&self, name: &str) -> ByteRates {
        let own = self.own_rates(Some(name));
        ByteRates {
            write: own.write.or(self.default_rates.write),
            read: own.read.or(self.default_rates.read),
        }
    }

    /// The rates that were set for a user itself, or the default for `None`.
    pub fn own_rates(&self, user: Option<&str>) -> ByteRates {
        user.map_or(self.default_rates, |name| {
            self.users.get(name).map_or_default(|it| it.rates)
        })
    }
}

/// Decides for a client with all `sets`, be they those of a user or of a certificate's role.
pub(super) fn grants_allow<'a>(
    sets: impl Iterator<Item = &'a GrantSet>,
    host: Option<IpAddr>,
    operation: Operation,
    resource: Resource<'_>,
) -> bool {
    MatchingGrants::of(sets, host, operation, resource.kind()).judge(resource) == Verdict::Allowed
}

/// The names of one kind for which a client's grants allow an operation, and those that they deny.
#[derive(Default)]
struct MatchingGrants<'a> {
    allowed: SmallVec<&'a NameIntervals, 8>,
    denied: SmallVec<&'a NameIntervals, 8>,
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum Verdict {
    Allowed,
    Denied,
    /// Other grants may decide.
    Open,
}

impl<'a> MatchingGrants<'a> {
    fn of(
        sets: impl Iterator<Item = &'a GrantSet>,
        host: Option<IpAddr>,
        operation: Operation,
        kind: ResourceKind,
    ) -> Self {
        let mut found = Self::default();
        for grants in sets {
            grants.visit(kind, host, |merged| {
                let is_named = merged.operation == operation || merged.operation == Operation::All;
                match merged.effect {
                    Effect::Allow
                        if is_named || implying(operation).contains(&merged.operation) =>
                    {
                        found.allowed.push(&merged.names);
                    }
                    Effect::Deny if is_named => found.denied.push(&merged.names),
                    Effect::Allow | Effect::Deny => {}
                }
            });
        }
        found
    }

    fn judge(&self, resource: Resource<'_>) -> Verdict {
        let names = match resource {
            Resource::Named(_, name) => (name, NameLimit::Below(name)),
            Resource::Range(_, start, end) => (start, NameLimit::of(end)),
            Resource::Any(_) => return self.judge_any(&[], NameLimit::Unlimited),
        };
        if touches(&self.denied, names) {
            Verdict::Denied
        } else if covers(&self.allowed, names) {
            Verdict::Allowed
        } else {
            Verdict::Open
        }
    }

    /// Allows at least one of the names from `start` to `end`, or not.
    fn judge_any(&self, start: &[u8], end: NameLimit<'_>) -> Verdict {
        let allowed = self.allowed.iter().flat_map(|names| names.above(start));
        let mut within = allowed.filter(|(first, _)| NameLimit::Below(first) < end);
        if within.any(|names| !covers(&self.denied, names)) {
            Verdict::Allowed
        } else {
            Verdict::Open
        }
    }

    /// Judges `keys` of a keyspace by grants of the kind [`ResourceKind::KeyOfKeyspace`].
    fn judge_in(&self, keyspace: &str, keys: Resource<'_>) -> Verdict {
        if self.allowed.is_empty() && self.denied.is_empty() {
            return Verdict::Open;
        }
        let (name, end) = (
            |key| qualified(keyspace, key),
            |end| qualified_end(keyspace, end),
        );
        match keys {
            Resource::Named(kind, key) => self.judge(Resource::Named(kind, &name(key))),
            Resource::Range(kind, first, last) => {
                self.judge(Resource::Range(kind, &name(first), Some(&end(last))))
            }
            Resource::Any(_) => self.judge_any(&name(&[]), NameLimit::Below(&end(None))),
        }
    }
}

/// The other operations whose permission includes that of `operation`.
fn implying(operation: Operation) -> &'static [Operation] {
    use Operation::{Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write};
    match operation {
        Describe => &[Read, Write, Delete, Alter],
        DescribeConfigs => &[AlterConfigs],
        _ => &[],
    }
}

/// True if the intervals together have `start`, and all further names up to `end`.
fn covers<'a>(all: &[&'a NameIntervals], (mut start, end): (&'a [u8], NameLimit<'_>)) -> bool {
    loop {
        let next = all.iter().filter_map(|it| it.above(start).next());
        match next
            .filter(|(first, _)| *first <= start)
            .map(|(_, limit)| limit)
            .max()
        {
            None => return false,
            Some(limit @ NameLimit::Below(name)) if limit < end => start = name,
            Some(_) => return true,
        }
    }
}

/// True if an interval has `start`, or a further name up to `end`.
fn touches(all: &[&NameIntervals], (start, end): (&[u8], NameLimit<'_>)) -> bool {
    let mut next = all.iter().filter_map(|it| it.above(start).next());
    next.any(|(first, _)| first <= start || NameLimit::Below(first) < end)
}
