//! Tokens, which stand for a login at every front end. The log has only their hashes.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use milonga_host::sync::Mutex;
use milonga_objects::users::{LoginSession, TokenDigest, UsersState, UsersUpdate};
use ring::digest::{SHA256, digest};
use subtle::ConstantTimeEq;

use super::attempts::password_login;
use super::{Client, LoginError, Logins, Principal, Rights, UserLogin};

/// A token lasts at least so long after its last use, as in etcd.
const IDLE_MAX_MS: u64 = 300_000;
/// A use is noted in the log once in this time, so a token may last that much longer.
const RENEWAL_MS: u64 = 60_000;
/// Time after which such a note is tried again.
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
    /// Begins a session for a user that has just given its password, and returns the token.
    ///
    /// # Errors
    /// [`LoginError::Invalid`] if the password has changed meanwhile, or was not the proof.
    pub async fn issue_token(&self, principal: &Principal) -> Result<String, LoginError> {
        let Principal::User(UserLogin {
            name,
            password_set: Some(password_set),
            ..
        }) = principal
        else {
            return Err(LoginError::Invalid);
        };
        let token = URL_SAFE_NO_PAD.encode([self.random().id(), self.random().id()].concat());
        let session = LoginSession {
            user: name.to_string(),
            password_set: *password_set,
            used_ms: self.clock().wall_ms(),
        };
        let begin = UsersUpdate::BeginSession(digest_of(token.as_bytes()), session);
        let (_, begun) = self.users.update(&begin).await?;
        begun.map(|()| token).map_err(|_| LoginError::Invalid)
    }

    /// The user of a token. It usually sends nothing. Tokens cannot be guessed, so it has no pace.
    ///
    /// # Errors
    /// [`LoginError::Invalid`] if it is unknown, or has ended. Clients then log in again.
    pub async fn check_token(&self, token: &[u8]) -> Result<Principal, LoginError> {
        let token = digest_of(token);
        let now_ms = self.clock().wall_ms();
        let find = |users: &UsersState| find_login(users, &token, now_ms);
        let (principal, idle_ms) = match self.users.read_local(find) {
            Ok(Some(found)) if self.is_fresh() => found,
            // Another front end may have just issued it.
            Ok(_) | Err(_) => Box::pin(self.users.read(find))
                .await?
                .ok_or(LoginError::Invalid)?,
        };
        if idle_ms >= RENEWAL_MS {
            self.renew(token, now_ms);
        }
        Ok(principal)
    }

    /// The rights of a token that is in steady use. It takes the lock of the objects only once.
    /// After `None`, ask [`Logins::check_token`].
    pub fn known_token_rights(
        &self,
        token: &[u8],
        address: IpAddr,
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
        let now_ms = self.clock().wall_ms();
        let find = |users: &UsersState| {
            users
                .session(&digest)
                .filter(|it| now_ms.abs_diff(it.used_ms) < RENEWAL_MS)?;
            let revision = users.policy().revision();
            if cache.as_ref().is_none_or(|it| it.revision != revision) {
                let (principal, _) = find_login(users, &digest, now_ms)?;
                let client = Client { principal, address };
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
    fn renew(&self, token: TokenDigest, now_ms: u64) {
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
        let users = self.users.clone();
        self.users.log().host().tasks.spawn(async move {
            if let Err(error) = users
                .update(&UsersUpdate::RenewSession(token, now_ms))
                .await
            {
                tracing::debug!(%error, "the use of a token is noted later");
            }
        });
    }
}

/// The user of a token that has not ended, and the milliseconds since its last noted use.
fn find_login(users: &UsersState, token: &TokenDigest, now_ms: u64) -> Option<(Principal, u64)> {
    let session = users.session(token)?;
    // A use that a wrong clock has dated far ahead must not keep the token until then.
    let idle_ms = now_ms.abs_diff(session.used_ms);
    let user = users.policy().users().get(&session.user)?;
    (idle_ms < IDLE_MAX_MS + RENEWAL_MS).then(|| (password_login(&session.user, user), idle_ms))
}

fn digest_of(token: &[u8]) -> TokenDigest {
    digest(&SHA256, token)
        .as_ref()
        .try_into()
        .expect("SHA-256 has 32 bytes")
}
