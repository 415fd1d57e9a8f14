//! Tokens, which stand for a login at every front end. The log has only their hashes.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use milonga_host::BoxFuture;
use milonga_host::sync::Mutex;
use milonga_objects::users::{TokenDigest, UsersState, UsersUpdate};
use ring::digest::{SHA256, digest};
use subtle::ConstantTimeEq;

use super::attempts::password_login;
use super::sessions::is_disk_full;
use super::{Client, LoginError, Logins, Peer, Principal, Rights, UserLogin};

/// Time after which the renewal of a session is tried again.
const RENEWAL_RETRY: Duration = Duration::from_secs(5);

/// The token that a connection has used last, with its client. Each request has that of its
/// connection as an extension.
#[derive(Clone, Default)]
pub struct TokenCache(Arc<Mutex<Option<CachedToken>>>);

struct CachedToken {
    token: Vec<u8>,
    digest: TokenDigest,
    client: Client,
    /// The revision of the users at which the token stood for that client.
    revision: u64,
}

impl Logins {
    /// Begins a session for a user that has just given its password, and returns the token. On a
    /// full disk, the logins of a user share one (AUTH-8).
    ///
    /// # Errors
    /// [`LoginError::Invalid`] if the password has changed meanwhile, or was not the proof.
    pub fn issue_token<'a>(
        &'a self,
        principal: &'a Principal,
    ) -> BoxFuture<'a, Result<String, LoginError>> {
        Box::pin(async move {
            let Principal::User(UserLogin {
                name,
                password_set: Some(password_set),
                ..
            }) = principal
            else {
                return Err(LoginError::Invalid);
            };

            let token = URL_SAFE_NO_PAD.encode([self.random().id(), self.random().id()].concat());
            let digest = digest_of(token.as_bytes());
            let begin = UsersUpdate::BeginSession(digest, name.to_string(), *password_set);
            let sessions = &self.sessions;

            // Without an earlier mark, the new session would be due for renewal.
            sessions.observe().await?;
            let refused = match sessions.write(&begin).await {
                Err(error) if is_disk_full(&error) => error,
                outcome => return outcome.map(|()| token),
            };

            let _turn = self.reserve_turn.lock().await;
            let shared = sessions.budget.lock().shared_token(name);
            if let Some(shared) = shared {
                match self.check_token(shared.as_bytes()).await {
                    Ok(owner) if owner == *principal => return Ok(shared),
                    Ok(_) | Err(LoginError::Invalid) => {}
                    Err(error) => return Err(error),
                }
            }

            sessions
                .budget
                .lock()
                .share_token(name, token.clone(), digest);
            Box::pin(sessions.write_in_reserve((name, &digest), &begin, refused)).await?;
            Ok(token)
        })
    }

    /// The user of a token. It usually sends no request. Not rate-limited, since tokens cannot be
    /// guessed.
    ///
    /// # Errors
    /// [`LoginError::Invalid`] if it is unknown, or has ended. Clients then log in again.
    pub async fn check_token(&self, token: &[u8]) -> Result<Principal, LoginError> {
        let token = digest_of(token);
        let ended_below = self.sessions.observe().await?;
        let find = |users: &UsersState| {
            let session = users.session(&token).filter(|it| it.used >= ended_below)?;
            let due = (!self.sessions.is_recent(session)).then(|| session.user.clone());
            Some((find_login(users, &session.user)?, due))
        };

        let (principal, due) = match self.users.read_local(find) {
            Ok(Some(found)) if self.is_fresh() => found,
            // Another front end may have just issued it.
            Ok(_) | Err(_) => Box::pin(self.users.read(find))
                .await?
                .ok_or(LoginError::Invalid)?,
        };

        if let Some(user) = due {
            self.renew(user, token);
        }
        Ok(principal)
    }

    /// The rights of a token that is in steady use. It takes the lock of the objects only once.
    /// After `None`, ask [`Logins::check_token`].
    pub fn known_token_rights(
        &self,
        token: &[u8],
        peer: &Peer,
        cache: &TokenCache,
    ) -> Option<Rights> {
        if !self.is_fresh() {
            return None;
        }

        let mut cache = cache.0.lock();
        // A proxy may carry the calls of several clients on one connection.
        cache.take_if(|it| it.token.ct_ne(token).into());
        let digest = cache
            .as_ref()
            .map_or_else(|| digest_of(token), |it| it.digest);

        let find = |users: &UsersState| {
            let session = users
                .session(&digest)
                .filter(|it| self.sessions.is_recent(it))?;
            let revision = users.policy().revision();
            if cache.as_ref().is_none_or(|it| it.revision != revision) {
                let principal = find_login(users, &session.user)?;
                let client = peer.client(principal);
                *cache = Some(CachedToken {
                    token: token.to_vec(),
                    digest,
                    client,
                    revision,
                });
            }
            Some(users.policy().clone())
        };

        let policy = self.users.read_local(find).ok()??;
        Some(self.rights_under(policy, &cache.as_ref()?.client))
    }

    /// Notes the use of a token in the background.
    fn renew(&self, user: String, token: TokenDigest) {
        let now = self.clock().now();
        let mut renewals = self.renewals.lock();
        if renewals
            .get(&token)
            .is_some_and(|at| now.since(*at) < RENEWAL_RETRY)
        {
            return;
        }

        renewals.retain(|_, at| now.since(*at) < RENEWAL_RETRY);
        renewals.insert(token, now);

        let sessions = self.sessions.clone();
        self.users.log().host().tasks.spawn(async move {
            if let Err(error) = sessions.renew(&user, token).await {
                tracing::debug!(%error, "the use of a token is noted later");
            }
        });
    }
}

fn find_login(users: &UsersState, name: &str) -> Option<Principal> {
    Some(password_login(name, users.policy().users().get(name)?))
}

fn digest_of(token: &[u8]) -> TokenDigest {
    digest(&SHA256, token)
        .as_ref()
        .try_into()
        .expect("SHA-256 has 32 bytes")
}
