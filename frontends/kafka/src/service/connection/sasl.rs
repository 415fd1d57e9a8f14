//! The steps of a SASL exchange: each takes a message of the client, and checks its proof.

use std::net::IpAddr;
use std::time::Duration;

use milonga_frontend_server::login::{LoginError, Principal};

use crate::protocol::sasl::jwt::SignedToken;
use crate::protocol::sasl::scram::{ScramChallenge, ScramHello};
use crate::protocol::sasl::{SaslMechanism, parse_bearer, parse_plain};
use crate::service::services::Services;

/// The message that an exchange waits for.
pub(super) enum SaslStep {
    First(SaslMechanism),
    ScramProof(ScramChallenge),
}

pub(super) enum SaslProgress {
    Next(SaslStep),
    /// The client has proved a name, perhaps for a limited time.
    Proved(Principal, Option<Duration>),
}

#[derive(Debug, thiserror::Error)]
pub(super) enum SaslFailure {
    #[error(transparent)]
    Login(#[from] LoginError),
    #[error("the keys for bearer tokens cannot be loaded")]
    NoKeys,
}

impl SaslStep {
    /// Returns the progress, and the message for the client.
    pub(super) async fn advance(
        self,
        services: &Services,
        address: IpAddr,
        message: &[u8],
    ) -> Result<(SaslProgress, String), SaslFailure> {
        let logins = &services.logins;
        let message = str::from_utf8(message).unwrap_or_default();
        match self {
            Self::First(SaslMechanism::Plain) => {
                if let Some((name, password)) = parse_plain(message) {
                    let user = logins
                        .check_password(name, password.as_bytes(), address)
                        .await?;
                    return Ok((SaslProgress::Proved(user, None), String::new()));
                }
            }
            Self::First(SaslMechanism::Scram(mechanism)) => {
                if let Some(hello) = ScramHello::parse(message) {
                    let hash = logins.scram_hash(&hello.name, mechanism).await?;
                    let nonce = format!("{:032x}", u128::from_le_bytes(logins.random().id()));
                    let (challenge, reply) = hello.challenge(hash, &nonce);
                    return Ok((SaslProgress::Next(Self::ScramProof(challenge)), reply));
                }
            }
            Self::ScramProof(challenge) => {
                let reply = challenge.verify(message);
                let user = logins
                    .check_scram(&challenge.name, &challenge.hash, address, || {
                        reply.is_some()
                    })
                    .await?;
                return Ok((SaslProgress::Proved(user, None), reply.unwrap_or_default()));
            }
            Self::First(SaslMechanism::Bearer) => {
                if let Some((acts_as, token)) = parse_bearer(message)
                    && let Some(token) = SignedToken::parse(token)
                {
                    return Ok((
                        check_token(services, address, &acts_as, &token).await?,
                        String::new(),
                    ));
                }
            }
        }
        // A malformed message is slowed down and audited like any other failure.
        Ok(logins.check_proof("", address, |_| None).await?)
    }
}

async fn check_token(
    services: &Services,
    address: IpAddr,
    acts_as: &str,
    token: &SignedToken<'_>,
) -> Result<SaslProgress, SaslFailure> {
    let issuer = services.sasl.issuer.as_ref().ok_or(SaslFailure::NoKeys)?;
    let keys = issuer.keys_for(token).await.ok_or(SaslFailure::NoKeys)?;

    let name = token
        .user(&issuer.expected)
        .filter(|it| acts_as.is_empty() || acts_as == *it);
    let checked = services
        .logins
        .check_proof(name.unwrap_or_default(), address, |_| {
            let verified = token.verify(
                &keys,
                &issuer.expected,
                services.namespace.clock().wall_ms(),
            );
            verified
                .and_then(|lifetime| Ok((name.ok_or("it names no user, or another")?, lifetime)))
                .inspect_err(|why| tracing::warn!(why, %address, "a bearer token is refused"))
                .ok()
        });
    let (name, lifetime) = checked.await?;

    let user = services
        .logins
        .admit_name(name)
        .await
        .map_err(LoginError::from)?;
    require_user(services, &user, address).await?;
    Ok(SaslProgress::Proved(user, Some(lifetime)))
}

/// Makes a failed login of a certificate or a token whose name has no user.
pub(super) async fn require_user(
    services: &Services,
    proved: &Principal,
    address: IpAddr,
) -> Result<(), LoginError> {
    let Some(name) = proved.name().filter(|_| proved.lacks_user()) else {
        return Ok(());
    };
    tracing::warn!(name, %address, "a certificate or bearer token names no user; add the user");
    services.logins.check_proof(name, address, |_| None).await
}
