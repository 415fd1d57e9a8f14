//! The identity of a connection's client, from its first request to the end of its session.
//!
//! - AUTH-11 A client that has to log in gets only `ApiVersions` and SASL, in small frames and for
//!   a limited time. Its connection ends with a failed login, and with its user.
//! - AUTH-18 No request begins after the end of a session. Only the same user can renew it.
//!
//! Source: KIP-43 and KIP-152 for the requests, KIP-368 for sessions.

use std::time::Duration;

use milonga_frontend_server::login::{Client, LoginError, Peer, Principal, Rights};
use milonga_frontend_server::roles::RefusedClient;
use milonga_frontend_server::unauthenticated::LOGIN_TIMEOUT;
use milonga_host::Moment;
use milonga_host::sync::watch;
use milonga_objects::limits::{Account, PoolError};
use milonga_store::topics::catalog::BrokerListener;
use milonga_store::topics::error::KafkaError;

use super::ConnectionError;
use super::frames::SenderKind;
use super::sasl::{SaslFailure, SaslProgress, SaslStep, require_user};
use crate::protocol::messages::security::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use crate::protocol::request::{ApiKey, RequestFrame, ResponseFrame};
use crate::protocol::sasl::{MECHANISMS, SaslMechanism};
use crate::service::access::Access;
use crate::service::services::Services;

/// The condition on which a connection stays open.
#[derive(Clone)]
enum Standing {
    LogsInBy(Moment),
    StaysAdmitted(Client),
}

/// A login that has begun.
struct SaslExchange {
    mechanism: SaslMechanism,
    step: SaslStep,
    /// True if its messages are frames of their own, without the header of a request.
    is_bare: bool,
}

pub(super) struct ConnectionLogin<'a> {
    services: &'a Services,
    peer: &'a Peer,
    pub(super) client: Client,
    /// The account of the client at its last request, if it is a user with limits.
    pub(super) account: Option<Account>,
    pub(super) may_send_secrets: bool,
    pub(super) listener: &'a BrokerListener,
    /// True once the client was seen to have a right to write.
    is_producer: bool,
    standing: watch::Sender<Standing>,
    exchange: Option<SaslExchange>,
    /// The mechanism of the last login, and the end of its session.
    mechanism: Option<SaslMechanism>,
    expires: Option<Moment>,
}

impl<'a> ConnectionLogin<'a> {
    pub(super) async fn begin(
        services: &'a Services,
        peer: &'a Peer,
    ) -> Result<Self, ConnectionError> {
        let client = services.logins.identify(peer).await?;
        let rights = match services.logins.known_rights(&client) {
            Some(known) => known,
            None => services.logins.rights(&client).await?,
        };
        let standing = match &client.principal {
            _ if rights.is_admitted() => Standing::StaysAdmitted(client.clone()),
            Principal::Member(_) => return Err(RefusedClient::Server.into()),
            Principal::Anonymous | Principal::User(_) => {
                Standing::LogsInBy(services.namespace.clock().now().plus(LOGIN_TIMEOUT))
            }
        };

        peer.assign(&rights).map_err(PoolError::from)?;

        Ok(Self {
            services,
            peer,
            client,
            account: rights.account(),
            may_send_secrets: peer.may_send_secrets,
            listener: services.membership.listener(peer.listener_name()),
            is_producer: Access::from(rights).may_produce(),
            standing: watch::Sender::new(standing),
            exchange: None,
            mechanism: None,
            expires: None,
        })
    }

    /// Waits until the connection has to end, whatever it is doing (AUTH-11).
    pub(super) fn until_ended(&self) -> impl Future<Output = ConnectionError> + use<'a> {
        let (services, mut changes) = (self.services, self.standing.subscribe());
        async move {
            loop {
                let standing = changes.borrow_and_update().clone();
                let broken = async {
                    match standing {
                        Standing::LogsInBy(deadline) => {
                            services.namespace.clock().sleep_until(deadline).await;
                        }
                        Standing::StaysAdmitted(client) => {
                            services
                                .logins
                                .until_revoked(&client, Rights::is_admitted)
                                .await;
                        }
                    }
                };
                tokio::select! {
                    biased;
                    Ok(()) = changes.changed() => {}
                    () = broken => return ConnectionError::NotLoggedIn,
                }
            }
        }
    }

    /// True while the client has to begin or finish a login.
    pub(super) fn is_due(&self) -> bool {
        matches!(*self.standing.borrow(), Standing::LogsInBy(_))
    }

    pub(super) fn sender_kind(&self) -> SenderKind {
        if self.is_due() {
            SenderKind::Stranger
        } else if self.is_producer {
            SenderKind::Producer
        } else {
            SenderKind::Reader
        }
    }

    pub(super) fn expects_bare_message(&self) -> bool {
        self.exchange.as_ref().is_some_and(|it| it.is_bare)
    }

    /// The permissions for a request that is no part of a login.
    pub(super) async fn admit(&mut self, api: ApiKey) -> Result<Access, ConnectionError> {
        if self.exchange.is_some() || self.expires.is_some_and(|it| it <= self.now()) {
            return Err(ConnectionError::NotLoggedIn);
        }

        let logins = &self.services.logins;
        let mut rights = logins.rights(&self.client).await?;
        if api != ApiKey::ApiVersions && (self.is_due() || !rights.is_admitted()) {
            Box::pin(require_user(
                self.services,
                &self.client.principal,
                self.client.address,
            ))
            .await
            .map_err(|_| ConnectionError::NotLoggedIn)?;
            rights = Box::pin(logins.current_rights(&self.client)).await?;
            if !rights.is_admitted() {
                return Err(ConnectionError::NotLoggedIn);
            }
            self.standing
                .send_replace(Standing::StaysAdmitted(self.client.clone()));
        }

        self.count_for(&rights)?;
        let access = Access::from(rights);
        self.is_producer = self.is_producer || access.may_produce();
        Ok(access)
    }

    /// Fails if the client was locked out while its request waited.
    pub(super) fn check_still_admitted(&self) -> Result<(), ConnectionError> {
        let known = self.services.logins.known_rights(&self.client);
        (self.is_due() || known.is_none_or(|it| it.is_admitted()))
            .then_some(())
            .ok_or(ConnectionError::NotLoggedIn)
    }

    /// Answers a request of SASL. Also returns true if the connection may go on.
    pub(super) async fn answer(
        &mut self,
        frame: &RequestFrame,
    ) -> Result<(ResponseFrame, bool), ConnectionError> {
        if frame.header.api == ApiKey::SaslHandshake {
            let response = self.shake_hands(&frame.decode()?);
            return Ok((
                frame.header.respond::<SaslHandshakeRequest>(&response),
                response.error_code == 0,
            ));
        }
        let response = self
            .authenticate(&frame.decode::<SaslAuthenticateRequest>()?.auth_bytes)
            .await?;
        Ok((
            frame.header.respond::<SaslAuthenticateRequest>(&response),
            response.error_code == 0,
        ))
    }

    fn shake_hands(&mut self, request: &SaslHandshakeRequest) -> SaslHandshakeResponse {
        let offered: Vec<_> = MECHANISMS
            .into_iter()
            .filter(|(_, it)| self.offers(*it))
            .collect();
        let begun = match offered.iter().find(|(name, _)| *name == request.mechanism) {
            _ if self.exchange.is_some() => Err(KafkaError::IllegalSaslState),
            None => Err(KafkaError::UnsupportedMechanism),
            Some(&(_, mechanism)) => {
                self.exchange = Some(SaslExchange {
                    mechanism,
                    step: SaslStep::First(mechanism),
                    is_bare: request.sends_bare_messages.holds(),
                });
                if !self.is_due() {
                    self.standing
                        .send_replace(Standing::LogsInBy(self.now().plus(LOGIN_TIMEOUT)));
                }
                Ok(())
            }
        };

        SaslHandshakeResponse {
            error_code: KafkaError::code_of(&begun),
            mechanisms: offered
                .into_iter()
                .map(|(name, _)| name.to_owned())
                .collect(),
        }
    }

    fn offers(&self, mechanism: SaslMechanism) -> bool {
        let is_usable = match mechanism {
            SaslMechanism::Scram(_) => true,
            SaslMechanism::Plain => self.may_send_secrets,
            SaslMechanism::Bearer => self.may_send_secrets && self.services.sasl.issuer.is_some(),
        };
        is_usable && self.mechanism.is_none_or(|it| it == mechanism)
    }

    /// Takes the next message of an exchange. A proof that cannot be checked now gets no response:
    /// clients give up after an error code, but connect again after a closed connection.
    pub(super) async fn authenticate(
        &mut self,
        message: &[u8],
    ) -> Result<SaslAuthenticateResponse, ConnectionError> {
        let refuse = |error: KafkaError, why: &str| SaslAuthenticateResponse {
            error_code: error.code(),
            error_message: Some(format!("Authentication failed: {why}")),
            ..Default::default()
        };
        let Some(exchange) = self.exchange.take() else {
            return Ok(refuse(
                KafkaError::IllegalSaslState,
                "a handshake must come first",
            ));
        };

        let (progress, reply) = match exchange
            .step
            .advance(self.services, self.client.address, message)
            .await
        {
            Ok(advanced) => advanced,
            Err(why @ SaslFailure::Login(LoginError::Invalid)) => {
                return Ok(refuse(KafkaError::LoginFailed, &why.to_string()));
            }
            Err(why) => return Err(ConnectionError::Unchecked(why.to_string())),
        };

        let mut response = SaslAuthenticateResponse {
            auth_bytes: reply.into(),
            ..Default::default()
        };
        match progress {
            SaslProgress::Next(step) => self.exchange = Some(SaslExchange { step, ..exchange }),
            SaslProgress::Proved(user, _)
                if self.mechanism.is_some() && user.name() != self.client.principal.name() =>
            {
                return Ok(refuse(
                    KafkaError::LoginFailed,
                    "a connection cannot change its user",
                ));
            }
            SaslProgress::Proved(user, valid_for) => {
                let lifetime = valid_for
                    .into_iter()
                    .chain(self.services.sasl.session_max)
                    .min();
                response.session_lifetime_ms =
                    lifetime.map_or(0, |it| it.as_millis().try_into().unwrap_or(i64::MAX));
                self.begin_session(user, exchange.mechanism, lifetime)?;
            }
        }
        Ok(response)
    }

    fn begin_session(
        &mut self,
        user: Principal,
        mechanism: SaslMechanism,
        lifetime: Option<Duration>,
    ) -> Result<(), ConnectionError> {
        self.client.principal = user;
        self.mechanism = Some(mechanism);
        self.expires = lifetime.map(|it| self.now().plus(it));

        let rights = self.services.logins.known_rights(&self.client);
        if let Some(rights) = &rights {
            self.count_for(rights)?;
        }
        self.is_producer = rights.is_some_and(|it| Access::from(it).may_produce());
        self.standing
            .send_replace(Standing::StaysAdmitted(self.client.clone()));
        Ok(())
    }

    /// Counts the connection and its requests for its user. Beyond the limit it is closed, as in
    /// Kafka: clients would give up after a refused login.
    fn count_for(&mut self, rights: &Rights) -> Result<(), PoolError> {
        self.peer.assign(rights)?;
        self.account = rights.account();
        Ok(())
    }

    fn now(&self) -> Moment {
        self.services.namespace.clock().now()
    }
}
