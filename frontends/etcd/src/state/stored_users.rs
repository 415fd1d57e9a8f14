//! The users and roles in a snapshot of etcd. Pure.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use milonga_frontend_server::login::passwords::parse_bcrypt;
use milonga_objects::users::{
    AccessPolicy, Effect, GrantSet, Grantee, PasswordHash, PolicyChange, ROOT, ResourceKind, User,
    UsersError,
};
use milonga_wire::Position;
use prost::Message;

use super::permissions::{grants_of, permissions_of};
use crate::protocol::bolt::{BoltError, BoltReader, Pair};
use crate::protocol::{Permission, RoleRecord, UserAddOptions, UserRecord};

const ENABLED: &[u8] = b"authEnabled";
const UNREADABLE: BoltError = BoltError::Damaged("a user or role is of another form");

/// The content of the buckets `auth`, `authRoles` and `authUsers`.
#[derive(Clone, Default)]
pub(crate) struct StoredUsers {
    pub(crate) is_enabled: bool,
    /// The number of changes. An import does not keep it.
    changes: u64,
    users: BTreeMap<String, UserRecord>,
    roles: BTreeMap<String, Vec<Permission>>,
}

/// Reason why the users of a snapshot cannot become those of a cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UsersConflict {
    #[error("the cluster has another {0} `{1}` than the snapshot")]
    SameName(&'static str, String),
    #[error("the snapshot's users cannot be kept ({0})")]
    Invalid(#[from] UsersError),
}

impl StoredUsers {
    /// The users as far as etcd can express them. None gets more rights than it has in `keyspace`.
    pub(crate) fn of(policy: &AccessPolicy, keyspace: &str, requires_login: bool) -> Self {
        let roles = policy.roles().iter();
        let denying: BTreeSet<_> = roles
            .clone()
            .filter(|(_, it)| denies_keys(it))
            .map(|(name, _)| name)
            .collect();
        let mut stored = Self {
            is_enabled: requires_login && policy.users().values().any(|it| it.roles.contains(ROOT)),
            changes: policy.revision(),
            users: BTreeMap::new(),
            roles: roles
                .map(|(name, it)| (name.clone(), permissions_of(it)))
                .collect(),
        };

        let common = policy.grants_of(&Grantee::AllUsers);
        let denies_all = common.is_some_and(|it| denies_keys(it));
        let common = common.and_then(|it| stored.add_role("all-users".to_owned(), it));
        for (name, user) in policy.users() {
            let mut roles = user.roles.clone();
            roles.extend(stored.add_role(format!("user-{name}"), &user.grants));
            roles.extend(common.clone());

            // etcd has no denials, and no keyspaces.
            if denies_all
                || !policy.has_plain_grants(name, keyspace)
                || denies_keys(&user.grants)
                || roles.iter().any(|it| denying.contains(it))
            {
                roles.retain(|it| it == ROOT);
            }
            stored
                .users
                .insert(name.clone(), user_record(name, user, roles));
        }
        stored
    }

    /// In etcd only roles have permissions. Returns the name of the new one, if one is needed.
    fn add_role(&mut self, mut name: String, grants: &GrantSet) -> Option<String> {
        let permissions = Some(permissions_of(grants)).filter(|it| !it.is_empty())?;
        while self.roles.contains_key(&name) {
            name.push('_');
        }
        self.roles.insert(name.clone(), permissions);
        Some(name)
    }

    pub(crate) fn remove_hashes(&mut self) {
        for user in self.users.values_mut() {
            user.password.clear();
        }
    }

    /// Leaves only the demand for logins, so that no restore opens the keys unasked (AUTH-37).
    pub(crate) fn remove_names(&mut self) {
        self.users.clear();
        self.roles.clear();
    }

    pub(crate) fn read(file: &[u8]) -> Result<Self, BoltError> {
        let reader = BoltReader::open(file)?;
        let mut stored = Self::default();
        for pair in reader.pairs("auth")? {
            stored.is_enabled |= pair? == (ENABLED, &[1]);
        }
        for pair in reader.pairs("authRoles")? {
            let role = RoleRecord::decode(pair?.1).or(Err(UNREADABLE))?;
            stored.roles.insert(role.name, role.permissions);
        }
        for pair in reader.pairs("authUsers")? {
            let user = UserRecord::decode(pair?.1).or(Err(UNREADABLE))?;
            stored.users.insert(user.name.clone(), user);
        }
        Ok(stored)
    }

    /// The pairs of `auth`, `authRoles` and `authUsers`.
    pub(crate) fn into_buckets(self) -> [Vec<Pair>; 3] {
        let settings = vec![
            (ENABLED.to_vec(), vec![u8::from(self.is_enabled)]),
            (
                b"authRevision".to_vec(),
                (self.changes + 1).to_be_bytes().to_vec(),
            ),
        ];
        let roles = self.roles.into_iter().map(|(name, permissions)| {
            (
                name.clone().into_bytes(),
                RoleRecord { name, permissions }.encode_to_vec(),
            )
        });
        let users = self
            .users
            .into_iter()
            .map(|(name, it)| (name.into_bytes(), it.encode_to_vec()));
        [settings, roles.collect(), users.collect()]
    }

    /// Sentences for the operator of an import.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        let is_lost = |it: &&UserRecord| has_password(it) && parse_bcrypt(&it.password).is_none();
        let lost = self.users.values().find(is_lost).map(|user| {
            format!(
                "users whose hash is missing or has a cost above 14, such as {:?}, need a new password",
                user.name
            )
        });
        let enabled = "this etcd had authentication enabled, so all front ends of the cluster will require logins, also those for Kafka and HTTP";
        self.is_enabled
            .then(|| enabled.to_owned())
            .into_iter()
            .chain(lost)
    }

    /// The changes that give these users to a cluster with `policy` (AUTH-25).
    pub(crate) fn plan_import(
        &self,
        policy: &AccessPolicy,
    ) -> Result<Vec<PolicyChange>, UsersConflict> {
        let mut changes = self.additions();
        let enabling = self.is_enabled.then_some(PolicyChange::RequireLogin(true));
        let mut wanted = AccessPolicy::default();
        for change in changes.iter().chain(&enabling) {
            wanted.apply(Position::FIRST, change.clone())?;
        }

        for (name, role) in wanted.roles() {
            if policy.roles().get(name).is_some_and(|own| own != role) {
                return Err(UsersConflict::SameName("role", name.clone()));
            }
        }
        for (name, user) in wanted.users() {
            if let Some(own) = policy.users().get(name)
                && user_record(name, own, own.roles.clone())
                    != user_record(name, user, user.roles.clone())
            {
                return Err(UsersConflict::SameName("user", name.clone()));
            }
        }

        // An interrupted import may have added them.
        changes.retain(|change| match change {
            PolicyChange::AddRole(role)
            | PolicyChange::ChangeGrants {
                grantee: Grantee::Role(role),
                ..
            } => !policy.roles().contains_key(role),
            PolicyChange::AddUser(user, _) | PolicyChange::AssignRole(user, _) => {
                !policy.users().contains_key(user)
            }
            _ => true,
        });
        changes.extend(enabling.filter(|_| !policy.requires_login()));
        Ok(changes)
    }

    fn additions(&self) -> Vec<PolicyChange> {
        let mut changes = vec![];
        for (name, permissions) in &self.roles {
            changes.push(PolicyChange::AddRole(name.clone()));
            let granted = permissions.iter().filter_map(grants_of);
            changes.extend(granted.map(|granted| PolicyChange::ChangeGrants {
                grantee: Grantee::Role(name.clone()),
                revoked: BTreeSet::new(),
                granted,
            }));
        }

        for (name, user) in &self.users {
            let hash = parse_bcrypt(&user.password).filter(|_| has_password(user));
            changes.push(PolicyChange::AddUser(
                name.clone(),
                hash.into_iter().collect(),
            ));
            let roles = user
                .roles
                .iter()
                .filter(|it| *it == ROOT || self.roles.contains_key(*it));
            changes.extend(roles.map(|role| PolicyChange::AssignRole(name.clone(), role.clone())));
        }
        changes
    }
}

fn has_password(user: &UserRecord) -> bool {
    user.options.is_none_or(|it| !it.no_password)
}

fn denies_keys(grants: &GrantSet) -> bool {
    grants.all().iter().any(|grant| {
        matches!(grant.kind, ResourceKind::Key | ResourceKind::KeyOfKeyspace)
            && grant.effect == Effect::Deny
    })
}

fn user_record(name: &str, user: &User, roles: BTreeSet<String>) -> UserRecord {
    let hash = user.password.iter().find_map(|it| match it {
        PasswordHash::Bcrypt(text) => Some(Bytes::copy_from_slice(&text.0)),
        PasswordHash::Scram(_) => None,
    });
    UserRecord {
        name: name.to_owned(),
        password: hash.unwrap_or_default(),
        roles: roles.into_iter().collect(),
        options: Some(UserAddOptions {
            no_password: user.password.is_empty(),
        }),
    }
}
