//! Users, roles and their grants, and the one function that decides by them. Pure.

use core::net::IpAddr;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use milonga_wire::Position;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::credentials::PasswordHash;
use super::grants::{Effect, GrantSet, NameIntervals, NameLimit, Operation, Resource};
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
}

impl AccessPolicy {
    /// Decides whether the user `name`, at the address `host`, may do something (AUTH-1).
    ///
    /// A range must be allowed as a whole, by any number of grants together, and no part of it may
    /// be denied. As in Kafka, a user that may use or change a resource may also describe it.
    pub fn allows(
        &self,
        (name, host): (&str, Option<IpAddr>),
        operation: Operation,
        resource: Resource<'_>,
    ) -> bool {
        let user = self.users.get(name);
        if user.is_some_and(|it| it.roles.contains(ROOT)) {
            return true;
        }

        let roles = user
            .into_iter()
            .flat_map(|user| &user.roles)
            .filter_map(|role| self.roles.get(role));
        let sets = roles
            .chain(user.map(|user| &user.grants))
            .chain([&self.common]);
        grants_allow(sets.map(|set| &**set), host, operation, resource)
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
    let mut allowed = SmallVec::<_, 8>::new();
    let mut denied = SmallVec::<_, 8>::new();
    for grants in sets {
        grants.visit(resource.kind(), host, |it| {
            let is_named = it.operation == operation || it.operation == Operation::All;
            match it.effect {
                Effect::Allow if is_named || implying(operation).contains(&it.operation) => {
                    allowed.push(&it.names);
                }
                Effect::Deny if is_named => denied.push(&it.names),
                Effect::Allow | Effect::Deny => {}
            }
        });
    }

    let names = match resource {
        Resource::Named(_, name) => (name, NameLimit::Below(name)),
        Resource::Range(_, start, end) => (start, NameLimit::of(end)),
        Resource::Any(_) => {
            return allowed
                .iter()
                .flat_map(|it| it.above(&[]))
                .any(|it| !covers(&denied, it));
        }
    };
    covers(&allowed, names) && !touches(&denied, names)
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
