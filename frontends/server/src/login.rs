//! Logins, and the rights of a front end's clients, whatever their protocol.
//!
//! ```text
//! certificate, password or token ──▶ Principal ──▶ Rights ──▶ allows(operation, resource)
//!            once                         for each request
//! ```
//! The users are replayed together with the front end's other objects. So [`Logins::known_rights`],
//! asked after a read, has every revocation that precedes the data which was read.
//!
//! - AUTH-5 Once a front end knows of any user, it admits no request by a copy of the users that is
//!   older than four seconds.
//! - AUTH-6 Failed logins are slow and audited, and take a bounded share of one processor. They
//!   lock no user out. Their errors do not tell which users exist.

mod attempts;
pub mod audit;
mod auditor;
mod denials;
mod error;
pub mod grant_rows;
pub mod passwords;
mod queues;
mod requirement;
mod reserve;
mod rights;
mod session_ages;
#[cfg(test)]
mod session_tests;
mod sessions;
#[cfg(test)]
mod tests;
mod tokens;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use milonga_host::sync::Mutex;
use milonga_host::{Clock, Moment, Random};
use milonga_objects::users::{
    AccessPolicy, ByteRates, Operation, PolicyChange, Resource, TokenDigest, Users, UsersError,
    UsersState, UsersUpdate,
};
use milonga_objects::{DecideError, Objects, PlayError, TransactError};

use self::attempts::LoginPace;
use self::audit::{AuditEvent, AuditSink};
pub use self::auditor::Auditor;
pub use self::denials::Denial;
pub use self::error::LoginError;
pub use self::requirement::LoginRequirement;
pub use self::rights::{CertifiedName, Client, Peer, Principal, Rights, ServedData, UserLogin};
use self::sessions::SessionTracker;
pub use self::tokens::TokenCache;

/// AUTH-5. Idle front ends sync more often than this in any case.
const POLICY_AGE_MAX: Duration = Duration::from_secs(4);
/// Time for which a request waits for the log, if an older copy has no users at all.
const OPEN_SYNC_MAX: Duration = Duration::from_millis(250);
/// Time for which requests skip the wait of [`OPEN_SYNC_MAX`] after it has failed.
const OPEN_SYNC_PAUSE: Duration = Duration::from_secs(3);
/// A certificate without a user is audited once in this time for each address.
const UNKNOWN_NAME_PAUSE: Duration = Duration::from_secs(10);
/// Most audit entries for certificates without a user in one [`UNKNOWN_NAME_PAUSE`].
const UNKNOWN_NAMES_MAX: usize = 256;

/// The settings of a front end that concern logins.
#[derive(Clone, Default)]
pub struct LoginOptions {
    /// Refuses anonymous clients at all listeners. Otherwise they may do everything, unless their
    /// [`Peer`] or the cluster's users require logins.
    pub requires_login: bool,
    /// The cluster's own requirement. All ports of a front end share one.
    pub requirement: LoginRequirement,
    /// Gets failed logins, denials and changes of users, which the process also logs.
    pub audit: Option<AuditSink>,
}

/// Reason why users were not changed, or are not known to be.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ManageError {
    /// Definite: the client may not alter the cluster.
    #[error("only an admin may change users; log in as one")]
    Denied,
    /// Definite.
    #[error(transparent)]
    Refused(#[from] UsersError),
    /// The update failed, or its outcome is unknown.
    #[error(transparent)]
    Decide(#[from] DecideError),
}

/// Reason why rates were not changed, or are not known to be.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RatesError {
    /// Definite: the client may not alter the settings of the cluster.
    #[error("only an admin may change quotas; log in as one")]
    Denied,
    /// Definite: the user was removed.
    #[error("the user does not exist")]
    UnknownUser,
    /// The transaction failed, or its outcome is unknown.
    #[error(transparent)]
    Transact(#[from] TransactError<PlayError>),
}

/// A front end's copy of the users, and its checks of passwords and tokens.
pub struct Logins {
    users: Users,
    served: Arc<ServedData>,
    requires_login: bool,
    requirement: LoginRequirement,
    auditor: Arc<Auditor>,
    pace: LoginPace,
    /// The last time that a request waited in vain to renew a copy without users.
    open_sync_failed: Mutex<Option<Moment>>,
    /// The tokens whose use was lately noted in the log from here.
    renewals: Mutex<BTreeMap<TokenDigest, Moment>>,
    /// The certificates without a user that were lately audited.
    unknown_names: Mutex<BTreeMap<(String, IpAddr), Moment>>,
    sessions: Arc<SessionTracker>,
    /// Held by a login on a full disk, so that concurrent ones find its token.
    reserve_turn: tokio::sync::Mutex<()>,
}

impl Logins {
    /// Adds the users to the `objects` from which the front end serves its data. From now on it
    /// checks them every ten seconds, to end unused sessions and to store that logins are needed.
    pub fn new(objects: &Objects, served: ServedData, options: LoginOptions) -> Self {
        let users = Users::of(objects);
        let host = objects.log().host();
        let requirement = options.requirement;
        requirement.follow(&users);
        Self {
            sessions: SessionTracker::start(&users, requirement.clone()),
            requirement,
            reserve_turn: tokio::sync::Mutex::default(),
            users,
            served: Arc::new(served),
            requires_login: options.requires_login,
            auditor: Auditor::new(options.audit, &host.clock, &host.tasks),
            pace: LoginPace::new(host),
            open_sync_failed: Mutex::default(),
            renewals: Mutex::default(),
            unknown_names: Mutex::default(),
        }
    }

    /// Loads the users, and stores this front end's requirement of logins if it can (AUTH-43).
    ///
    /// # Errors
    /// [`PlayError`].
    pub async fn load(&self) -> Result<(), PlayError> {
        self.policy().await?;
        Box::pin(self.requirement.store()).await;
        Ok(())
    }

    /// The rights with which a request begins (AUTH-5). It usually sends nothing.
    ///
    /// # Errors
    /// [`PlayError`] if the copy is too old, and the log cannot be read.
    pub async fn rights(&self, client: &Client) -> Result<Rights, PlayError> {
        match self.known_rights(client) {
            Some(known) if self.is_fresh() || matches!(client.principal, Principal::Member(_)) => {
                Ok(known)
            }
            // In a cluster without users, an outage must not end what is served from the copy.
            Some(known) if known.policy().users().is_empty() => Ok(self
                .try_current_rights(client)
                .await
                .or_else(|| self.known_rights(client))
                .unwrap_or(known)),
            Some(_) | None => Box::pin(self.current_rights(client)).await,
        }
    }

    /// The rights after every change that was acknowledged before this call. Ask for them before
    /// a refusal, so that a new grant holds at once at every front end.
    ///
    /// # Errors
    /// [`PlayError`].
    pub async fn current_rights(&self, client: &Client) -> Result<Rights, PlayError> {
        Ok(self.rights_under(self.policy().await?, client))
    }

    /// The rights according to this front end's copy; `None` while that is not loaded. It takes the
    /// lock of the objects.
    pub fn known_rights(&self, client: &Client) -> Option<Rights> {
        let policy = self.users.read_local(|it| it.policy().clone()).ok()?;
        Some(self.rights_under(policy, client))
    }

    /// True if the users of this front end's copy have not changed since `rights` were made.
    pub fn are_unchanged(&self, rights: &Rights) -> bool {
        let is_same = |it: &UsersState| std::ptr::eq(Arc::as_ptr(it.policy()), rights.policy());
        self.users.read_local(is_same).unwrap_or(false)
    }

    /// Waits until the rights of a client no longer suffice for a connection, a watch or a fetch.
    /// `suffice` runs now, and after each change of the users. Keep the future for the whole wait.
    ///
    /// It does not end during an outage, in which no new data reaches the client either.
    pub async fn until_revoked(&self, client: &Client, mut suffice: impl FnMut(&Rights) -> bool) {
        loop {
            let known = self.known_rights(client);
            if known.as_ref().is_some_and(|it| !suffice(it)) {
                return;
            }

            let version = |policy: &AccessPolicy| (policy.revision(), policy.requires_login());
            let seen = known.map(|it| version(it.policy()));
            let changed = self
                .users
                .wait_local(|it| Some(version(it.policy())) != seen);
            let age = self.users.objects().age().unwrap_or(POLICY_AGE_MAX);
            let pause = POLICY_AGE_MAX.saturating_sub(age).max(POLICY_AGE_MAX / 16);
            if self.clock().within(pause, changed).await.is_err() {
                let _ = Box::pin(self.users.read_within(POLICY_AGE_MAX, |_| ())).await;
            }
        }
    }

    /// The users with every change that was acknowledged before this call.
    ///
    /// # Errors
    /// [`PlayError`].
    pub async fn policy(&self) -> Result<Arc<AccessPolicy>, PlayError> {
        self.users.read(|it| it.policy().clone()).await
    }

    /// The client of a connection, as far as its certificate tells.
    ///
    /// # Errors
    /// [`PlayError`].
    pub async fn identify(&self, peer: &Peer) -> Result<Client, PlayError> {
        let principal = match &peer.certificate {
            None => Principal::Anonymous,
            Some(CertifiedName::Member(caller)) => Principal::Member(caller.clone()),
            Some(CertifiedName::User(name)) => Box::pin(self.admit_name(name)).await?,
        };
        Ok(peer.client(principal))
    }

    /// The principal for a name that a certificate or a bearer token has proved. Without a user of
    /// that name it is never admitted: see [`Principal::lacks_user`].
    ///
    /// # Errors
    /// [`PlayError`].
    pub async fn admit_name(&self, name: &str) -> Result<Principal, PlayError> {
        let find = |users: &UsersState| users.policy().users().get(name).map(|it| it.created);
        let created = match self.users.read_within(POLICY_AGE_MAX, find).await? {
            Some(created) => Some(created),
            // The user may have just been added.
            None => self.users.read(find).await?,
        };
        Ok(Principal::User(UserLogin {
            name: name.into(),
            created,
            password_set: None,
        }))
    }

    /// Counts a request as a failed login if its certificate names no user, and audits that unless
    /// it has lately. The entry has the name, which an authority has signed.
    pub fn audit_unknown_user(&self, client: &Client) {
        let Client {
            principal, address, ..
        } = client;
        let Some(name) = principal.name().filter(|_| principal.lacks_user()) else {
            return;
        };
        metrics::counter!("milonga_failed_logins_total").increment(1);

        let now = self.clock().now();
        let key = (name.to_owned(), *address);
        let mut audited = self.unknown_names.lock();
        audited.retain(|_, at| now.since(*at) < UNKNOWN_NAME_PAUSE);
        if audited.len() < UNKNOWN_NAMES_MAX && !audited.contains_key(&key) {
            audited.insert(key, now);
            drop(audited);
            let why = "the certificate names no user; add the user".to_owned();
            self.audit(Some(name), *address, "log in".to_owned(), Some(why));
        }
    }

    /// Changes the users for a client that may alter the cluster, and audits that.
    ///
    /// # Errors
    /// [`ManageError`].
    pub async fn change(&self, by: &Rights, change: PolicyChange) -> Result<(), ManageError> {
        let does = audit::describe(&change);
        let outcome = async {
            if !by.allows(Operation::Alter, Resource::CLUSTER) {
                return Err(ManageError::Denied);
            }
            Ok(self.users.change(change).await?.1?)
        };
        let outcome = outcome.await;

        let client = by.client();
        self.audit(
            client.principal.name(),
            client.address,
            does,
            outcome.as_ref().err().map(ToString::to_string),
        );
        outcome
    }

    /// Edits the rates of a user that exists, or the default for `None`, and audits that. The
    /// update holds both rates, so `edit` runs again after a concurrent change.
    ///
    /// # Errors
    /// [`RatesError`].
    pub async fn change_rates(
        &self,
        by: &Rights,
        user: Option<&str>,
        edit: impl Fn(ByteRates) -> ByteRates,
    ) -> Result<(), RatesError> {
        let change_in = |policy: &AccessPolicy| {
            PolicyChange::SetRates(user.map(str::to_owned), edit(policy.own_rates(user)))
        };

        // In Kafka, quotas are settings of the cluster.
        let outcome = if by.allows(Operation::AlterConfigs, Resource::CLUSTER) {
            let changed = self.users.objects().transact(|write| {
                let change = write.read(&self.users, |users: &UsersState| {
                    let exists = user.is_none_or(|name| users.policy().users().contains_key(name));
                    exists.then(|| change_in(users.policy()))
                })?;
                let Some(change) = change else {
                    return Ok(Err(RatesError::UnknownUser));
                };
                write.update(&self.users, &UsersUpdate::Change(change));
                Ok::<_, PlayError>(Ok(()))
            });
            changed
                .await
                .map_err(RatesError::from)
                .and_then(|committed| committed.value)
        } else {
            Err(RatesError::Denied)
        };

        let client = by.client();
        self.audit(
            client.principal.name(),
            client.address,
            audit::describe(&change_in(by.policy())),
            outcome.as_ref().err().map(ToString::to_string),
        );
        outcome
    }

    /// The source of salts and nonces.
    pub fn random(&self) -> &Random {
        &self.users.log().host().random
    }

    /// Waits briefly for the current rights, unless that has just failed.
    async fn try_current_rights(&self, client: &Client) -> Option<Rights> {
        let clock = self.clock();
        let failed = *self.open_sync_failed.lock();
        if failed.is_some_and(|it| clock.now().since(it) < OPEN_SYNC_PAUSE) {
            return None;
        }
        let current = clock.within(OPEN_SYNC_MAX, Box::pin(self.current_rights(client)));
        let current = current.await.ok().and_then(Result::ok);
        *self.open_sync_failed.lock() = current.is_none().then(|| clock.now());
        current
    }

    fn is_fresh(&self) -> bool {
        self.users
            .objects()
            .age()
            .is_some_and(|it| it <= POLICY_AGE_MAX)
    }

    fn clock(&self) -> &Clock {
        &self.users.log().host().clock
    }

    fn rights_under(&self, policy: Arc<AccessPolicy>, client: &Client) -> Rights {
        Rights::new(
            policy,
            client.clone(),
            self.served.clone(),
            self.requires_login,
        )
        .audited_by(self.auditor.clone())
    }

    /// Logs what the client `name` does, with the reason if it was `refused`. No argument may hold
    /// a secret.
    pub fn audit(
        &self,
        name: Option<&str>,
        address: IpAddr,
        does: String,
        refused: Option<String>,
    ) {
        self.auditor.record(AuditEvent {
            name: name.map(str::to_owned),
            address: Some(address),
            does,
            refused,
            ..AuditEvent::default()
        });
    }
}
