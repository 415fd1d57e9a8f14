//! Finds the client of a call, and checks its rights: at the start, and again before data leaves.
//!
//! - AUTH-20 No request is carried out unless its client meets the rule of its method.
//! - AUTH-21 No answer or event has keys from a position of the log after the one that revoked the
//!   right to read them. Streams and waits that have lost their right end within five seconds.

#[cfg(test)]
mod tests;

use std::sync::{Arc, OnceLock};

use axum::extract::Request;
use axum::http::{HeaderName, HeaderValue, header};
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use milonga_frontend_server::login::{
    CertifiedName, Client, LoginError, Logins, Peer, Principal, Rights, TokenCache,
};
use milonga_frontend_server::unauthenticated::UnauthenticatedCalls;
use milonga_objects::limits::{Account, Hold};
use milonga_objects::users::Operation::{Read, Write};
use milonga_store::keys::error::EtcdError;
use milonga_store::keys::keyspace::{KeyspaceUpdate, LeaseUpdate, UpdateEffect};
use tonic::Status;

use super::replica::{Answer, Replica, outcome, unavailable};
use super::streams::{Messages, fail_after};
use crate::protocol::error::GrpcError;
use crate::state::rules::{ALL_KEYS, Requirement};

const TOKEN: HeaderName = HeaderName::from_static("token");
/// Tries of an update whose lease gets keys in further ranges meanwhile.
const LEASE_TRIES: usize = 16;

/// The client for which a request is served. Every handler gets it.
#[derive(Clone)]
pub(super) enum Access {
    /// The front end's own work.
    Full,
    Client(Arc<CallCredentials>),
}

/// The proofs that came with a call. They are checked for each request of a stream.
pub(super) struct CallCredentials {
    logins: Arc<Logins>,
    peer: Arc<Peer>,
    token: Option<HeaderValue>,
    cache: TokenCache,
    connection: UnauthenticatedCalls,
    account: OnceLock<Account>,
}

/// The rights with which a request was admitted. It is empty if none were needed.
#[derive(Clone, Default)]
pub(super) struct Admission(Option<(Arc<CallCredentials>, Rights)>);

impl Access {
    pub(super) fn of(logins: &Arc<Logins>, request: &Request) -> Self {
        let peer = request.extensions().get::<Arc<Peer>>().cloned();
        Self::Client(Arc::new(CallCredentials {
            logins: Arc::clone(logins),
            peer: peer.unwrap_or_else(|| Arc::new(Peer::LOCAL)),
            token: token_in(request).cloned(),
            cache: request.extensions().get().cloned().unwrap_or_default(),
            connection: UnauthenticatedCalls::of(request.extensions()),
            account: OnceLock::new(),
        }))
    }

    /// True if a request has a token, or the certificate of a user.
    pub(super) fn may_name_user(request: &Request) -> bool {
        let is_user = |peer: &Arc<Peer>| matches!(peer.certificate, Some(CertifiedName::User(_)));
        token_in(request).is_some() || request.extensions().get().is_some_and(is_user)
    }

    /// The own keyspace of the client, if it is a user with another one than this front end's.
    pub(super) async fn other_keyspace(self) -> Option<String> {
        let Self::Client(credentials) = self else {
            return None;
        };
        Some(
            credentials
                .identify()
                .await
                .ok()?
                .other_keyspace()?
                .to_owned(),
        )
    }

    /// Lets the connection stay open, since its client has given its password (AUTH-9).
    pub(super) fn note_login(&self) {
        if let Self::Client(credentials) = self {
            credentials.connection.note_admission();
        }
    }

    pub(super) fn peer(&self) -> &Peer {
        static LOCAL: Peer = Peer::LOCAL;
        match self {
            Self::Full => &LOCAL,
            Self::Client(credentials) => &credentials.peer,
        }
    }

    /// True if the role in a certificate of the cluster decides.
    pub(super) fn is_member(&self) -> bool {
        matches!(self, Self::Client(it) if it.token.is_none())
            && matches!(self.peer().certificate, Some(CertifiedName::Member(_)))
    }

    /// The account of the user that was admitted for this call, if it has limits.
    pub(super) fn account(&self) -> Option<&Account> {
        match self {
            Self::Full => None,
            Self::Client(credentials) => credentials.account.get(),
        }
    }

    /// Counts a call or a watcher for the user of `admission`, until the result is dropped.
    pub(super) fn begin_call(
        &self,
        admission: &Admission,
        kept_bytes: usize,
    ) -> Answer<Option<Hold>> {
        let Some((credentials, rights)) = &admission.0 else {
            return Ok(None);
        };
        if let Some(account) = rights.account() {
            credentials.account.get_or_init(|| account);
        }
        Ok(self.peer().begin_call(rights, kept_bytes)?)
    }

    /// Checks the rule of a request (AUTH-20).
    pub(super) async fn admit(&self, needed: &Requirement) -> Answer<Admission> {
        if let Requirement::Nothing = needed {
            return Ok(Admission::default());
        }

        if let Self::Client(credentials) = self
            && needed.is_administrative()
        {
            credentials.sync().await?;
        }
        self.admit_if(|rights| needed.is_met(rights)).await
    }

    /// Admits a client that is logged in, if its rights suffice. Before a refusal it reads the
    /// newest users, and checks again.
    pub(super) async fn admit_if(
        &self,
        mut suffice: impl FnMut(&Rights) -> bool,
    ) -> Answer<Admission> {
        let Self::Client(credentials) = self else {
            return Ok(Admission::default());
        };

        let mut is_current = false;
        loop {
            let rights = credentials.rights().await?;
            if rights.is_admitted() && suffice(&rights) {
                return Ok(Admission(Some((Arc::clone(credentials), rights))));
            }

            if is_current {
                credentials.logins.audit_unknown_user(rights.client());
                if rights.is_admitted() {
                    rights.deny_by(suffice);
                }
                return Err(credentials.refusal(&rights));
            }
            credentials.sync().await?;
            is_current = true;
        }
    }

    /// Serves a stream if the client meets `needed`, and for as long as it does (AUTH-21).
    pub(super) fn guard_stream<P: Send + 'static>(
        self,
        needed: Requirement,
        serve: impl FnOnce(Self) -> Messages<P> + Send + 'static,
    ) -> Messages<P> {
        let guarded = async move {
            let admission = self.admit(&needed).await.map_err(GrpcError::into_status)?;
            let revoked = admission.clone().until_revoked(needed.clone());

            let checked = stream::try_unfold(
                (serve(self), admission, needed),
                |(mut answers, mut admission, needed)| async move {
                    let Some(answer) = answers.try_next().await? else {
                        return Ok::<_, Status>(None);
                    };
                    admission
                        .confirm(&needed)
                        .await
                        .map_err(GrpcError::into_status)?;
                    Ok(Some((answer, (answers, admission, needed))))
                },
            );
            Ok::<_, Status>(fail_after(checked.boxed(), revoked))
        };
        stream::once(guarded).try_flatten().boxed()
    }

    /// Yields at once, and then after the users have changed. It never ends.
    pub(super) fn policy_changes(&self) -> BoxStream<'static, ()> {
        let Self::Client(credentials) = self else {
            return stream::pending().boxed();
        };
        let changes = stream::unfold(
            (Arc::clone(credentials), None),
            |(call, mut seen)| async move {
                let is_same = |it: &Rights| {
                    let version = (it.policy().revision(), it.requires_login());
                    seen.replace(version) == Some(version)
                };
                call.logins
                    .until_revoked(&anonymous(&call.peer), is_same)
                    .await;
                Some(((), (call, seen)))
            },
        );
        changes.boxed()
    }

    /// Appends an update that needs the right to write all keys of its leases (AUTH-22).
    pub(super) async fn update_leases(
        &self,
        replica: &Replica,
        update: LeaseUpdate,
    ) -> Answer<(i64, UpdateEffect)> {
        for _ in 0..LEASE_TRIES {
            let mut guard = None;
            let suffice = |rights: &Rights| {
                if rights.allows(Write, ALL_KEYS) {
                    return true;
                }
                guard = replica.view().read_stale(|keyspace| {
                    keyspace.find_writable(&update, &|keys| rights.allows(Write, keys))
                });
                guard.is_some()
            };
            self.admit_if(suffice).await?;

            let Some(writable) = guard else {
                return replica.update(&update.unguarded()).await;
            };
            let update = update.clone();
            match replica
                .update(&KeyspaceUpdate::Guarded { writable, update })
                .await
            {
                Err(EtcdError::LeaseKeysChanged) => {}
                answer => return answer,
            }
        }
        Err(EtcdError::LeaseKeysChanged)
    }
}

impl CallCredentials {
    async fn rights(&self) -> Answer<Rights> {
        let rights = self.identify().await?;
        // AUTH-45: the user was not known yet when the call was routed.
        if rights.other_keyspace().is_some() {
            let why = "etcdserver: the keyspace of the user was not known yet";
            return Err(EtcdError::Unavailable(why.to_owned()));
        }
        if self.token.is_some() && !rights.requires_login() && rights.policy().has_keyspaces() {
            return Err(EtcdError::InvalidToken);
        }
        Ok(rights)
    }

    /// A token takes precedence over a certificate. It is ignored while no logins are required.
    async fn identify(&self) -> Answer<Rights> {
        let token = self.token.as_ref().map(HeaderValue::as_bytes);
        let token = token.map(|it| it.strip_prefix(b"Bearer ").unwrap_or(it));
        let known =
            token.and_then(|it| self.logins.known_token_rights(it, &self.peer, &self.cache));
        if let Some(rights) = known.filter(Rights::requires_login) {
            return check_privacy(&self.peer).map(|()| rights);
        }

        let client = match token {
            Some(token) if self.requires_login().await? => {
                check_privacy(&self.peer)?;
                let principal = self.logins.check_token(token).await;
                self.peer
                    .client(principal.map_err(|it| login_error(it, EtcdError::InvalidToken))?)
            }
            Some(_) | None => self
                .logins
                .identify(&self.peer)
                .await
                .map_err(|it| unavailable(&it))?,
        };

        self.logins
            .rights(&client)
            .await
            .map_err(|it| unavailable(&it))
    }

    async fn requires_login(&self) -> Answer<bool> {
        let rights = self.logins.rights(&anonymous(&self.peer)).await;
        Ok(rights.map_err(|it| unavailable(&it))?.requires_login())
    }

    /// Reads the newest users.
    async fn sync(&self) -> Answer<()> {
        let newest = Box::pin(self.logins.policy()).await;
        newest.map(drop).map_err(|it| unavailable(&it))
    }

    fn refusal(&self, rights: &Rights) -> EtcdError {
        match rights.client().principal {
            Principal::Anonymous => EtcdError::UserNameEmpty,
            Principal::User(_) if self.token.is_some() && !rights.is_admitted() => {
                EtcdError::InvalidToken
            }
            Principal::User(_) | Principal::Member(_) => EtcdError::PermissionDenied,
        }
    }
}

impl Admission {
    pub(super) fn rights(&self) -> Option<&Rights> {
        self.0.as_ref().map(|(_, rights)| rights)
    }

    /// True if both are of the same client, and of the same state of the users.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.rights()
            .zip(other.rights())
            .is_none_or(|(one, other)| {
                std::ptr::eq(one.policy(), other.policy()) && one.client() == other.client()
            })
    }

    /// Takes over the users of this front end's copy. Returns true if they have changed.
    pub(super) async fn refresh(&mut self) -> Answer<bool> {
        let Some((credentials, rights)) = &mut self.0 else {
            return Ok(false);
        };
        let logins = &credentials.logins;
        if logins.are_unchanged(rights) {
            return Ok(false);
        }

        let mut known = match logins.known_rights(rights.client()) {
            Some(known) => known,
            None => Box::pin(logins.current_rights(rights.client()))
                .await
                .map_err(|it| unavailable(&it))?,
        };
        if credentials.token.is_some() && known.requires_login() && !rights.requires_login() {
            // The token was ignored so far.
            known = Box::pin(credentials.rights()).await?;
        }

        let has_changed = !std::ptr::eq(known.policy(), rights.policy());
        *rights = known;
        Ok(has_changed)
    }

    /// Refuses a client that has lost a right since its admission.
    pub(super) fn check(&self, needed: &Requirement) -> Answer<()> {
        match &self.0 {
            Some((credentials, rights)) if !needed.is_met(rights) => {
                rights.deny_by(|it| needed.is_met(it));
                Err(credentials.refusal(rights))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks after a read that the client still meets what it was admitted for (AUTH-21).
    pub(super) async fn confirm(&mut self, needed: &Requirement) -> Answer<()> {
        if self.refresh().await? {
            self.check(needed)?;
        }
        Ok(())
    }

    /// Like [`Self::confirm`], for a single answer. A refusal would claim that a write has not
    /// taken place, so its client is told that the outcome is unknown.
    pub(super) async fn confirm_answer(&mut self, needed: &Requirement) -> Answer<()> {
        if !needed.includes(Read) {
            return Ok(());
        }
        match self.confirm(needed).await {
            Err(_) if needed.includes(Write) => Err(EtcdError::TimedOut),
            confirmed => confirmed,
        }
    }

    /// Waits until the client no longer meets `needed`, and returns the error for it.
    pub(super) async fn until_revoked(self, needed: Requirement) -> EtcdError {
        let Some((credentials, rights)) = self.0 else {
            return std::future::pending().await;
        };
        let mut refusal = EtcdError::PermissionDenied;
        let suffice = |rights: &Rights| {
            let is_met = needed.is_met(rights);
            if !is_met {
                refusal = credentials.refusal(rights);
                rights.deny_by(|it| needed.is_met(it));
            }
            is_met
        };
        credentials
            .logins
            .until_revoked(rights.client(), suffice)
            .await;
        refusal
    }
}

fn token_in(request: &Request) -> Option<&HeaderValue> {
    let headers = request.headers();
    let token = headers
        .get(TOKEN)
        .or_else(|| headers.get(header::AUTHORIZATION));
    token.filter(|token| !token.is_empty())
}

pub(super) fn anonymous(peer: &Peer) -> Client {
    peer.client(Principal::Anonymous)
}

/// Refuses a password or a token that others could have read.
pub(super) fn check_privacy(peer: &Peer) -> Answer<()> {
    peer.may_send_secrets
        .then_some(())
        .ok_or(EtcdError::SecretInPlainText)
}

pub(super) fn login_error(error: LoginError, if_invalid: EtcdError) -> EtcdError {
    match error {
        LoginError::Invalid => if_invalid,
        LoginError::Throttled => EtcdError::TooManyLogins,
        LoginError::Unreadable(error) => unavailable(&error),
        LoginError::Unsaved(error) => outcome(error),
    }
}
