//! The users of a cluster, with their roles, grants, password hashes and sessions.
//!
//! There is one such object in a log. `milonga user`, Kafka's ACL requests and etcd's Auth service
//! all change it, and [`AccessPolicy::allows`] makes all decisions. It does no cryptography.
//!
//! - AUTH-1 Nothing is allowed without a grant. A denial outweighs all grants but the role `root`.
//! - AUTH-2 A login belongs to one user, and never to a later one of the same name.
//! - AUTH-3 A session ends with the password that began it.
//! - AUTH-4 The log has no password and no token, only hashes, and those are never printed.

mod certificate_roles;
mod changes;
mod credentials;
mod grants;
mod keyspaces;
mod policy;
mod sessions;
#[cfg(test)]
mod stored_tests;
mod streams;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;

use milonga_client::Entry;
use milonga_host::BoxFuture;
use milonga_wire::{Position, SpaceClass, StreamId};
use serde::{Deserialize, Serialize};

pub use self::certificate_roles::role_allows;
pub use self::changes::{PolicyChange, UsersError};
pub use self::credentials::{HashBytes, PasswordHash, ScramHash, ScramMechanism};
pub use self::grants::{Effect, Grant, GrantSet, NamePattern, Operation, Resource, ResourceKind};
pub use self::keyspaces::DEFAULT_KEYSPACE;
use self::keyspaces::KeyspaceTable;
pub use self::policy::{AccessPolicy, ByteRates, Grantee, ROOT, User};
use self::sessions::SessionTable;
pub use self::sessions::{LoginSession, TokenDigest};
pub use self::streams::{StreamOwners, is_reserved_stream_name};
use crate::codec::decode;
use crate::inspect::RecordContent;
use crate::limits::LimitTable;
use crate::{DecideError, ImageError, ImageReader, ImageWriter, Object, Objects, View};

/// The users of a cluster.
pub type Users = View<UsersState>;
/// The outcome of an update of the users. After an error, nothing has changed.
pub type UsersOutcome = Result<(), UsersError>;

impl Users {
    /// The users of this log. Sends nothing before the first read.
    pub fn of(objects: &Objects) -> Self {
        objects.host(UsersState::stream())
    }

    /// Changes users, roles or grants. Returns the position of the change, and its outcome.
    ///
    /// # Errors
    /// [`DecideError`], also if the disks are too small for more users or grants.
    pub fn change(
        &self,
        change: PolicyChange,
    ) -> BoxFuture<'_, Result<(Position, UsersOutcome), DecideError>> {
        Box::pin(async move {
            let bytes_after = |state: &UsersState| state.policy.bytes_after_growth(&change);
            self.check_table("users, roles and grants", bytes_after)
                .await?;
            self.update(&UsersUpdate::Change(change)).await
        })
    }
}

/// Update of the users, as encoded in the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum UsersUpdate {
    /// Changes users, roles or grants.
    Change(PolicyChange),
    /// Begins a session of a user, unless [`User::password_set`] is no longer the position at which
    /// the password was checked (AUTH-3).
    BeginSession(TokenDigest, String, Position),
    /// Notes that a session was used.
    RenewSession(TokenDigest),
    /// Sets [`UsersState::decoy_key`], unless there is one.
    EnsureDecoyKey(HashBytes),
    /// Ends the sessions whose last noted use lies below a position.
    EndSessions(Position),
}

/// State of the users.
#[derive(Debug, Default, PartialEq)]
pub struct UsersState {
    policy: Arc<AccessPolicy>,
    sessions: SessionTable,
    decoy_key: Option<HashBytes>,
}

/// First item of a snapshot.
#[derive(Serialize, Deserialize)]
enum SnapshotHead {
    /// The policy and the key of decoys. The sessions follow.
    V1(Arc<AccessPolicy>, Option<HashBytes>),
    /// The same with the limits. Written only if some are set.
    V2(Arc<AccessPolicy>, Option<HashBytes>, LimitTable),
    /// The same, and whether a port's requirement of logins still holds. Written only if one was
    /// ever stored.
    V3(Arc<AccessPolicy>, Option<HashBytes>, LimitTable, bool),
    /// The same, and the keyspaces of users. Written only if one was ever given.
    V4(
        Arc<AccessPolicy>,
        Option<HashBytes>,
        LimitTable,
        Option<bool>,
        KeyspaceTable,
    ),
}

impl UsersState {
    /// The stream that feeds it.
    pub fn stream() -> StreamId {
        StreamId::of_name(Self::KIND)
    }

    /// The changes of users, roles and grants that a record asks for. Replay may refuse them.
    pub fn changes_in(entry: &Entry) -> Vec<PolicyChange> {
        let writes = RecordContent::parse(entry).unwrap_or_default().writes;
        let own = writes.into_iter().filter(|it| it.stream == Self::stream());
        own.filter_map(|it| match decode(&it.update?).ok()? {
            UsersUpdate::Change(change) => Some(change),
            UsersUpdate::BeginSession(..)
            | UsersUpdate::RenewSession(_)
            | UsersUpdate::EnsureDecoyKey(_)
            | UsersUpdate::EndSessions(_) => None,
        })
        .collect()
    }

    /// Users, roles and grants. A clone is cheap, and can be asked without the lock of the objects.
    pub fn policy(&self) -> &Arc<AccessPolicy> {
        &self.policy
    }

    /// The session of a token, however long ago it was used.
    pub fn session(&self, token: &TokenDigest) -> Option<&LoginSession> {
        self.sessions
            .find(token)
            .filter(|it| self.has_password_of(it))
    }

    /// The smallest range with the last noted uses of all sessions; `None` without sessions.
    pub fn session_uses(&self) -> Option<Range<Position>> {
        self.sessions.uses()
    }

    /// The secret from which all front ends derive the salts that they show for unknown names.
    pub fn decoy_key(&self) -> Option<&HashBytes> {
        self.decoy_key.as_ref()
    }

    fn has_password_of(&self, session: &LoginSession) -> bool {
        let user = self.policy.users().get(&session.user);
        user.is_some_and(|it| it.password_set == session.password_set)
    }
}

impl Object for UsersState {
    /// Also the name of its stream. Applications are likely to have a stream `users`.
    const KIND: &'static str = milonga_wire::USERS_STREAM;
    type Update = UsersUpdate;
    type Outcome = UsersOutcome;

    fn apply(&mut self, at: Position, update: UsersUpdate) -> Result<(), UsersError> {
        match update {
            UsersUpdate::Change(change) => {
                let required_logins = self.policy.requires_login();
                Arc::make_mut(&mut self.policy).apply(at, change)?;
                if required_logins && !self.policy.requires_login() {
                    self.sessions = SessionTable::default();
                }
            }
            UsersUpdate::BeginSession(token, user, password_set) => {
                let session = LoginSession {
                    user,
                    password_set,
                    used: at,
                };
                if !self.has_password_of(&session) {
                    return Err(UsersError::UnknownUser);
                }
                self.sessions.insert(token, session);
            }
            UsersUpdate::RenewSession(token) => self.sessions.renew(token, at),
            UsersUpdate::EndSessions(below) => self.sessions.remove_below(below),
            UsersUpdate::EnsureDecoyKey(key) => {
                self.decoy_key.get_or_insert(key);
            }
        }
        Ok(())
    }

    /// An admin must be able to log in, and to lock a writer out, while the disks are full.
    /// Every user can cause sessions, so front ends decide which of those get the reserve (AUTH-8).
    fn space(update: &UsersUpdate) -> SpaceClass {
        match update {
            UsersUpdate::Change(change) => change.space(),
            UsersUpdate::BeginSession(..) | UsersUpdate::RenewSession(_) => SpaceClass::Essential,
            UsersUpdate::EnsureDecoyKey(_) | UsersUpdate::EndSessions(_) => SpaceClass::Reserve,
        }
    }

    /// A script that keeps adding users must leave room for their removal.
    fn freed_bytes(&self, update: &UsersUpdate) -> Option<u64> {
        matches!(update, UsersUpdate::Change(PolicyChange::AddUser(..))).then_some(0)
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        let (policy, decoy_key) = (self.policy.clone(), self.decoy_key.clone());
        to.write(&if policy.keyspaces != KeyspaceTable::default() {
            let (limits, keyspaces) = (policy.limits.clone(), policy.keyspaces.clone());
            SnapshotHead::V4(
                policy,
                decoy_key,
                limits,
                self.policy.port_requirement,
                keyspaces,
            )
        } else if let Some(holds) = policy.port_requirement {
            SnapshotHead::V3(policy, decoy_key, self.policy.limits.clone(), holds)
        } else if policy.limits.is_empty() {
            SnapshotHead::V1(policy, decoy_key)
        } else {
            SnapshotHead::V2(policy, decoy_key, self.policy.limits.clone())
        });
        self.sessions.all().for_each(|session| to.write(&session));
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let (policy, decoy_key) = match from.read_required()? {
            SnapshotHead::V1(policy, decoy_key) => (policy, decoy_key),
            SnapshotHead::V2(mut policy, decoy_key, limits) => {
                Arc::make_mut(&mut policy).limits = limits;
                (policy, decoy_key)
            }
            SnapshotHead::V3(mut policy, decoy_key, limits, holds) => {
                let edited = Arc::make_mut(&mut policy);
                (edited.limits, edited.port_requirement) = (limits, Some(holds));
                (policy, decoy_key)
            }
            SnapshotHead::V4(mut policy, decoy_key, limits, holds, keyspaces) => {
                let edited = Arc::make_mut(&mut policy);
                (edited.limits, edited.port_requirement) = (limits, holds);
                edited.keyspaces = keyspaces;
                (policy, decoy_key)
            }
        };

        let mut sessions = SessionTable::default();
        while let Some((token, session)) = from.read()? {
            sessions.insert(token, session);
        }
        Ok(Self {
            policy,
            sessions,
            decoy_key,
        })
    }
}
