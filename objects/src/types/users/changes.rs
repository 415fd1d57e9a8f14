//! Changes of users, roles and grants. One that is refused has no effect. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use milonga_wire::{FeatureLevel, Position, SpaceClass};
use serde::{Deserialize, Serialize};

use super::credentials::{PasswordHash, ScramHash, ScramMechanism};
use super::grants::{Effect, Grant, ResourceKind};
use super::policy::{AccessPolicy, ByteRates, Grantee, ROOT, User};
use crate::limits::{Limit, LimitValue};

const NAME_BYTES_MAX: usize = 255;
/// Users and roles together.
const NAMES_MAX: usize = 20_000;
const USER_ROLES_MAX: usize = 256;
const HASH_BYTES_MAX: usize = 1_024;
/// Bytes of all grants, and those that count for each besides its names.
const ALL_GRANTS_BYTES_MAX: u64 = 32 << 20;
const GRANT_BYTES: usize = 128;

/// Change of an [`AccessPolicy`], as encoded in the log. The first text is the name of a user,
/// unless the variant is about a role.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PolicyChange {
    /// Adds a user, with the hashes of one password or with none.
    AddUser(String, Vec<PasswordHash>),
    /// Adds a user without a password, unless there is one of that name.
    EnsureUser(String),
    /// Removes a user with its grants.
    RemoveUser(String),
    /// Replaces all hashes of a user's password.
    SetPassword(String, Vec<PasswordHash>),
    /// Sets the hash of one mechanism. Only others that were set in this way stay: those of a whole
    /// password would let the old one go on working.
    SetScramHash(String, ScramHash),
    /// Removes the hash of one mechanism. The password ends with the last such hash.
    RemoveScramHash(String, ScramMechanism),
    /// Adds a role without grants.
    AddRole(String),
    /// Removes a role, also from its users.
    RemoveRole(String),
    /// Gives a user the role with the second name.
    AssignRole(String, String),
    /// Takes that role from a user.
    UnassignRole(String, String),
    /// Takes grants away, and gives others. If it gives none, one of the former must exist.
    ChangeGrants {
        /// Their holder.
        grantee: Grantee,
        /// The grants to take away. Each must be named exactly.
        revoked: BTreeSet<Grant>,
        /// The grants to give.
        granted: BTreeSet<Grant>,
    },
    /// Sets the quota of a user, or the default one.
    SetRates(Option<String>, ByteRates),
    /// Makes all front ends refuse anonymous clients, or ends that, and with it all sessions.
    RequireLogin(bool),
    /// Sets limits of a user, or the default ones; `None` removes a value.
    SetLimits(Option<String>, BTreeMap<Limit, Option<LimitValue>>),
    /// Makes all front ends act as if they had `--require-login`, until `RequireLogin(false)`.
    /// Needs no user, but the feature level `STORED_LOGIN_REQUIREMENT`.
    RequireLoginForPort,
    /// Like [`Self::AddUser`], for a user whose etcd clients get the keyspace with the second name.
    AddUserIn(String, Vec<PasswordHash>, String),
}

impl PolicyChange {
    /// The feature level from which it may be written.
    pub fn level(&self) -> FeatureLevel {
        let names_keyspace = |grant: &Grant| grant.kind == ResourceKind::KeyOfKeyspace;
        match self {
            Self::ChangeGrants {
                revoked, granted, ..
            } if revoked.iter().chain(granted).any(names_keyspace) => FeatureLevel::OWN_KEYSPACES,
            Self::AddUserIn(..) => FeatureLevel::OWN_KEYSPACES,
            Self::RequireLoginForPort => FeatureLevel::STORED_LOGIN_REQUIREMENT,
            _ => FeatureLevel::OLDEST,
        }
    }

    /// The reserve is for changes that can take rights away, or let an admin back in.
    pub(super) fn space(&self) -> SpaceClass {
        match self {
            Self::ChangeGrants {
                revoked, granted, ..
            } if revoked.is_empty() && granted.iter().all(|it| it.effect == Effect::Allow) => {
                SpaceClass::Essential
            }
            Self::AddRole(_) | Self::AddUserIn(..) | Self::SetRates(..) => SpaceClass::Essential,
            Self::AddUser(..)
            | Self::EnsureUser(_)
            | Self::RemoveUser(_)
            | Self::SetPassword(..)
            | Self::SetScramHash(..)
            | Self::RemoveScramHash(..)
            | Self::RemoveRole(_)
            | Self::AssignRole(..)
            | Self::UnassignRole(..)
            | Self::ChangeGrants { .. }
            | Self::SetLimits(..)
            | Self::RequireLoginForPort
            | Self::RequireLogin(_) => SpaceClass::Reserve,
        }
    }
}

/// Reason why users were not changed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize, thiserror::Error)]
pub enum UsersError {
    /// The name of a new user or role is not valid.
    #[error("a name has 1 to 255 bytes without control characters, and is not `*`")]
    InvalidName,
    /// The name is taken.
    #[error("there is a user of this name already")]
    UserExists,
    /// The user was never added, or was removed.
    #[error("there is no such user; add it with `milonga user add`")]
    UnknownUser,
    /// The name is taken.
    #[error("there is a role of this name already")]
    RoleExists,
    /// The role was never added, or was removed.
    #[error("there is no such role; add it first")]
    UnknownRole,
    /// The grant, role or hash that was to be taken away is not there.
    #[error("that was not granted in this form; see `milonga user list`")]
    NotGranted,
    /// A range ends at or before its start.
    #[error("the range has no keys; its end must lie above its start")]
    EmptyRange,
    /// Logins would be required, and no user could manage the others.
    #[error("while logins are required, a user must have the role `root`; give it to one first")]
    NoRoot,
    /// A limit was reached.
    #[error(
        "the limits are 20,000 users and roles, 256 roles and 1 KiB of hashes for a user, and \
         32 MiB of grants; remove some, or grant prefixes"
    )]
    TooLarge,
}

impl AccessPolicy {
    /// Makes the change at a position of the log.
    ///
    /// # Errors
    /// [`UsersError`]. Nothing has changed.
    pub fn apply(&mut self, at: Position, change: PolicyChange) -> Result<(), UsersError> {
        match change {
            PolicyChange::EnsureUser(name) if self.users.contains_key(&name) => return Ok(()),
            PolicyChange::EnsureUser(name) => self.add_user(at, name, vec![])?,
            PolicyChange::AddUser(name, password) => self.add_user(at, name, password)?,
            PolicyChange::AddUserIn(name, password, keyspace) => {
                require(is_valid_name(&keyspace), UsersError::InvalidName)?;
                self.add_user(at, name.clone(), password)?;
                self.keyspaces.add(name, keyspace);
            }
            PolicyChange::RemoveUser(name) => {
                self.check_other_root(&name)?;
                let user = self.users.remove(&name).ok_or(UsersError::UnknownUser)?;
                self.grant_bytes -= bytes_of(user.grants.all());
                self.keyspaces.of_user.remove(&name);
                self.limits.remove_user(name);
            }
            PolicyChange::SetPassword(name, password) => {
                self.user(&name)?.set_password(at, password, false)?;
            }
            PolicyChange::SetScramHash(name, hash) => self.user(&name)?.set_scram(at, hash)?,
            PolicyChange::RemoveScramHash(name, mechanism) => {
                self.user(&name)?.remove_scram(at, mechanism)?;
            }
            PolicyChange::AddRole(name) => {
                require(!self.roles.contains_key(&name), UsersError::RoleExists)?;
                self.check_new_name(&name)?;
                self.roles.insert(name, Arc::default());
            }
            PolicyChange::RemoveRole(name) => self.remove_role(&name)?,
            PolicyChange::AssignRole(name, role) => {
                let exists = role == ROOT || self.roles.contains_key(&role);
                let roles = &mut self.user(&name)?.roles;
                if roles.contains(&role) {
                    return Ok(());
                }
                require(exists, UsersError::UnknownRole)?;
                require(roles.len() < USER_ROLES_MAX, UsersError::TooLarge)?;
                roles.insert(role);
            }
            PolicyChange::UnassignRole(name, role) => {
                if role == ROOT {
                    self.check_other_root(&name)?;
                }
                require(
                    self.user(&name)?.roles.remove(&role),
                    UsersError::NotGranted,
                )?;
            }
            PolicyChange::ChangeGrants {
                grantee,
                revoked,
                granted,
            } => self.change_grants(&grantee, revoked, granted)?,
            PolicyChange::SetRates(Some(name), rates) => self.user(&name)?.rates = rates,
            PolicyChange::SetRates(None, rates) => self.default_rates = rates,
            PolicyChange::SetLimits(user, values) => {
                let exists = user.as_ref().is_none_or(|it| self.users.contains_key(it));
                require(exists, UsersError::UnknownUser)?;
                self.limits.set(user, values);
            }
            PolicyChange::RequireLogin(true) => {
                require(self.roots().next().is_some(), UsersError::NoRoot)?;
                self.requires_login = true;
                return Ok(());
            }
            PolicyChange::RequireLoginForPort => {
                self.port_requirement = Some(true);
                return Ok(());
            }
            PolicyChange::RequireLogin(false) if !self.requires_login() => return Ok(()),
            PolicyChange::RequireLogin(false) => {
                self.requires_login = false;
                self.port_requirement = self.port_requirement.map(|_| false);
            }
        }
        self.revision += 1;
        Ok(())
    }

    /// The size that counts for R15 after `change`; 0 if that adds nothing. Each name has room for
    /// a password, and each user for the role `root`, so that an admin can always be let back in.
    pub(super) fn bytes_after_growth(&self, change: &PolicyChange) -> u64 {
        let name_bytes = (NAME_BYTES_MAX + HASH_BYTES_MAX) as u64;
        let added = match change {
            PolicyChange::EnsureUser(name) if self.users.contains_key(name) => return 0,
            PolicyChange::AddUser(..) | PolicyChange::EnsureUser(_) | PolicyChange::AddRole(_) => {
                name_bytes
            }
            PolicyChange::AddUserIn(..) => name_bytes + 2 * NAME_BYTES_MAX as u64,
            PolicyChange::AssignRole(_, role) if role != ROOT => role.len() as u64,
            PolicyChange::ChangeGrants { granted, .. } if !granted.is_empty() => bytes_of(granted),
            _ => return 0,
        };

        let names = (self.users.len() + self.roles.len()) as u64;
        let assigned = self.users.values().flat_map(|user| &user.roles);
        let assigned_bytes: u64 = assigned.map(|role| role.len() as u64).sum();
        let bytes = names * name_bytes + assigned_bytes + self.grant_bytes + added;

        // Denials and narrower grants take rights away, so they go on until twice the limit.
        let changes_rights = matches!(
            change,
            PolicyChange::AssignRole(..) | PolicyChange::ChangeGrants { .. }
        );
        if changes_rights && change.space() == SpaceClass::Reserve {
            bytes / 2
        } else {
            bytes
        }
    }

    fn add_user(
        &mut self,
        created: Position,
        name: String,
        password: Vec<PasswordHash>,
    ) -> Result<(), UsersError> {
        require(!self.users.contains_key(&name), UsersError::UserExists)?;
        self.check_new_name(&name)?;
        let mut user = User {
            created,
            ..User::default()
        };
        user.set_password(created, password, false)?;
        self.users.insert(name, Arc::new(user));
        Ok(())
    }

    fn remove_role(&mut self, name: &str) -> Result<(), UsersError> {
        require(name != ROOT || !self.requires_login, UsersError::NoRoot)?;
        let grants = self.roles.remove(name).ok_or(UsersError::UnknownRole)?;
        self.grant_bytes -= bytes_of(grants.all());
        for user in self.users.values_mut().filter(|it| it.roles.contains(name)) {
            Arc::make_mut(user).roles.remove(name);
        }
        Ok(())
    }

    fn change_grants(
        &mut self,
        grantee: &Grantee,
        mut revoked: BTreeSet<Grant>,
        mut granted: BTreeSet<Grant>,
    ) -> Result<(), UsersError> {
        let has_names = |grant: &Grant| {
            let (start, end) = grant.pattern.bounds();
            end.is_none_or(|end| *start < *end)
        };
        require(granted.iter().all(has_names), UsersError::EmptyRange)?;

        let before = self.grant_bytes;
        let held = match grantee {
            Grantee::User(name) => &mut self.user(name)?.grants,
            Grantee::Role(name) => self.roles.get_mut(name).ok_or(UsersError::UnknownRole)?,
            Grantee::AllUsers => &mut self.common,
        };

        revoked.retain(|it| held.all().contains(it) && !granted.contains(it));
        require(
            !revoked.is_empty() || !granted.is_empty(),
            UsersError::NotGranted,
        )?;
        granted.retain(|it| !held.all().contains(it));
        let after = before + bytes_of(&granted) - bytes_of(&revoked);
        require(after <= ALL_GRANTS_BYTES_MAX, UsersError::TooLarge)?;

        let held = Arc::make_mut(held).edit();
        for grant in &revoked {
            held.remove(grant);
        }
        held.extend(granted);
        self.grant_bytes = after;
        Ok(())
    }

    fn user(&mut self, name: &str) -> Result<&mut User, UsersError> {
        self.users
            .get_mut(name)
            .map(Arc::make_mut)
            .ok_or(UsersError::UnknownUser)
    }

    fn roots(&self) -> impl Iterator<Item = &String> {
        self.users
            .iter()
            .filter(|(_, it)| it.roles.contains(ROOT))
            .map(|(name, _)| name)
    }

    fn check_other_root(&self, leaving: &str) -> Result<(), UsersError> {
        require(
            !self.requires_login || self.roots().any(|it| it != leaving),
            UsersError::NoRoot,
        )
    }

    fn check_new_name(&self, name: &str) -> Result<(), UsersError> {
        require(is_valid_name(name), UsersError::InvalidName)?;
        require(
            self.users.len() + self.roles.len() < NAMES_MAX,
            UsersError::TooLarge,
        )
    }
}

impl User {
    fn set_password(
        &mut self,
        at: Position,
        hashes: Vec<PasswordHash>,
        are_separate: bool,
    ) -> Result<(), UsersError> {
        let bytes: usize = hashes.iter().map(|it| 1 + it.bytes()).sum();
        require(bytes <= HASH_BYTES_MAX, UsersError::TooLarge)?;
        self.password = hashes;
        self.password_set = at;
        self.has_separate_hashes = are_separate;
        Ok(())
    }

    fn set_scram(&mut self, at: Position, hash: ScramHash) -> Result<(), UsersError> {
        let mut hashes = self.password.clone();
        hashes.retain(|it| self.has_separate_hashes && it.as_scram(hash.mechanism).is_none());
        hashes.insert(0, PasswordHash::Scram(hash));
        self.set_password(at, hashes, true)
    }

    fn remove_scram(&mut self, at: Position, mechanism: ScramMechanism) -> Result<(), UsersError> {
        let mut hashes = self.password.clone();
        hashes.retain(|it| it.as_scram(mechanism).is_none());
        require(hashes.len() < self.password.len(), UsersError::NotGranted)?;
        // Kafka's tools do not show a hash of bcrypt, so it must not be left alone.
        if hashes
            .iter()
            .all(|it| matches!(it, PasswordHash::Bcrypt(_)))
        {
            hashes.clear();
        }
        self.set_password(at, hashes, self.has_separate_hashes)
    }
}

fn is_valid_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name != "*" && !name.contains(char::is_control)
}

fn require(condition: bool, error: UsersError) -> Result<(), UsersError> {
    condition.then_some(()).ok_or(error)
}

fn bytes_of(grants: &BTreeSet<Grant>) -> u64 {
    let bounds = grants.iter().map(|it| it.pattern.bounds());
    bounds
        .map(|(start, end)| (GRANT_BYTES + start.len() + end.map_or(0, |it| it.len())) as u64)
        .sum()
}
