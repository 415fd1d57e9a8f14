//! The surroundings of a request: the services that carry it out, and the client that sent it.

use std::time::Duration;

use milonga_frontend_server::login::Client;
use milonga_objects::limits::LimitError;
use milonga_store::limits::{Admitted, Demand};
use milonga_store::topics::catalog::BrokerListener;
use milonga_store::topics::error::KafkaError;

use crate::service::access::Access;
use crate::service::guard::AccessGuard;
use crate::service::services::Services;

/// Time for which a refusal waits for current copies.
const SYNC_MAX: Duration = Duration::from_secs(5);

/// The first argument of every handler.
#[derive(Clone, Copy)]
pub(crate) struct RequestContext<'a> {
    pub(crate) services: &'a Services,
    pub(crate) access: &'a Access,
    pub(crate) client: &'a Client,
    /// False if others could read a password on its way.
    pub(crate) may_send_secrets: bool,
    /// The listener that has accepted the client.
    pub(crate) listener: &'a BrokerListener,
    /// The client's `client.id`.
    pub(crate) client_id: &'a str,
    /// The client's address.
    pub(crate) host: &'a str,
    /// Tells the client's connection from all others.
    pub(crate) connection: u64,
    /// True for clients built on librdkafka. They may wait forever for a group coordinator that is
    /// no longer listed.
    pub(crate) is_librdkafka: bool,
}

impl RequestContext<'_> {
    /// Runs checks, and again on current copies if one fails. Only those failures are audited. Also
    /// returns the permissions that have decided.
    pub(crate) async fn decide<T>(self, check: impl Fn(&AccessGuard<'_>) -> T) -> (T, Access) {
        let namespace = &self.services.namespace;
        {
            let guard = AccessGuard::new(self.access, namespace).silent();
            let outcome = check(&guard);
            if !guard.needs_sync() {
                return (outcome, self.access.clone());
            }
        }

        let _ = Box::pin(
            namespace
                .clock()
                .within(SYNC_MAX, self.services.logins.policy()),
        )
        .await;
        let access = self.latest_access();
        let outcome = check(&AccessGuard::new(&access, namespace));
        (outcome, access)
    }

    /// Applies the limits of the client's user. Keep the result until the write has ended.
    pub(crate) async fn admit(self, demand: Demand) -> Result<Admitted, LimitError> {
        let account = self.access.account();
        self.services
            .limits
            .admit(account.as_ref(), || demand)
            .await
    }

    /// The permissions with every revocation that precedes the data which was read so far.
    pub(crate) fn known_access(self) -> Result<Access, KafkaError> {
        if self.access.rights().is_none() {
            // The connection ends before the response if logins have become required.
            return Ok(Access::Unrestricted);
        }
        let known = self.services.logins.known_rights(self.client);
        known.map(Access::from).ok_or(KafkaError::NotReadable)
    }

    /// Like [`Self::known_access`], but falls back on `access` while the users are being reloaded.
    pub(crate) fn latest_access(self) -> Access {
        self.known_access().unwrap_or_else(|_| self.access.clone())
    }
}
