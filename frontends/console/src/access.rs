//! The viewer of a request, and the rules of routes.
//!
//! - CONSOLE-3 Every route has a rule. Data is sent only under rights that were read from the log
//!   after the request arrived.
//! - CONSOLE-4 While the log is unavailable, the last known rights admit to the state of the
//!   servers, and to nothing that is stored in the log.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use milonga_frontend_server::login::{Client, Peer, Principal, Rights, ServedData};
use milonga_objects::users::{Operation, Resource};

use crate::context::Console;
use crate::error::ConsoleError;
use crate::sessions::BrowserLogin;

/// Time for reading the users.
const USERS_TIMEOUT: Duration = Duration::from_secs(4);

/// The viewers that a route serves.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum AccessRule {
    /// All, also through links on other sites. The answer is the same in every cluster.
    Public,
    /// All of the same origin. The answer concerns only the viewer's own login.
    Login,
    /// Those who may describe the cluster.
    Cluster,
    /// All who are admitted. The handler filters by their grants.
    Data,
}

/// The proofs of identity that came with a request.
#[derive(Clone)]
pub(crate) struct ViewerProofs {
    pub(crate) peer: Arc<Peer>,
    /// The secret in the cookie.
    pub(crate) secret: Option<String>,
}

/// Rights that may be outdated (CONSOLE-4).
#[derive(Clone)]
pub(crate) struct StatusRights {
    pub(crate) rights: Rights,
    is_current: bool,
}

impl StatusRights {
    pub(crate) fn sees_cluster(&self) -> bool {
        self.rights.allows(Operation::Describe, Resource::CLUSTER)
    }

    /// The rights for anything that is stored in the log.
    pub(crate) fn current(&self) -> Option<&Rights> {
        self.is_current.then_some(&self.rights)
    }
}

impl FromRequestParts<Console> for ViewerProofs {
    type Rejection = ConsoleError;

    async fn from_request_parts(head: &mut Parts, console: &Console) -> Result<Self, ConsoleError> {
        let peer: &Arc<Peer> = head.extensions.get().ok_or(ConsoleError::LoginRequired)?;
        let secret = console
            .cookie
            .read(&head.headers)
            .filter(|_| peer.may_send_secrets);
        Ok(Self {
            peer: peer.clone(),
            secret: secret.map(str::to_owned),
        })
    }
}

impl ViewerProofs {
    /// The current rights of an admitted viewer (CONSOLE-3).
    pub(crate) async fn data_rights(&self, console: &Console) -> Result<Rights, ConsoleError> {
        let login = self.resume(console)?;
        let read = async {
            let client = match &login {
                Some(login) => self.client(login.principal.clone()),
                None => console.logins.identify(&self.peer).await?,
            };
            console.logins.audit_unknown_user(&client);
            console.logins.current_rights(&client).await
        };

        let rights = console.clock.within(USERS_TIMEOUT, Box::pin(read)).await;
        let rights = rights
            .ok()
            .and_then(Result::ok)
            .ok_or(ConsoleError::UsersUnreadable)?;
        self.admit(console, login.as_ref(), rights)
    }

    /// The rights of an admitted viewer, also during an outage (CONSOLE-4).
    pub(crate) async fn status_rights(
        &self,
        console: &Console,
    ) -> Result<StatusRights, ConsoleError> {
        if let Some(rights) = self.rights_without_users(console).await {
            return Ok(StatusRights {
                rights,
                is_current: true,
            });
        }

        let is_only_full = console.views.borrow().is_only_full();
        if is_only_full || !console.is_log_unavailable() {
            match self.data_rights(console).await {
                Err(ConsoleError::UsersUnreadable) if console.is_log_unavailable() => {}
                read => {
                    return read.map(|rights| StatusRights {
                        rights,
                        is_current: true,
                    });
                }
            }
        }

        let login = self.resume(console)?;
        let client = if let Some(login) = &login {
            self.client(login.principal.clone())
        } else {
            let identified = Box::pin(console.logins.identify(&self.peer));
            let client = console.clock.within(USERS_TIMEOUT, identified).await;
            client
                .ok()
                .and_then(Result::ok)
                .ok_or(ConsoleError::UsersUnreadable)?
        };

        // A console that starts during an outage has only its own settings.
        let rights = console.logins.known_rights(&client).unwrap_or_else(|| {
            Rights::new(
                Arc::default(),
                client,
                ServedData::Streams.into(),
                console.requires_login,
            )
        });
        let rights = self.admit(console, login.as_ref(), rights)?;
        Ok(StatusRights {
            rights,
            is_current: false,
        })
    }

    /// The rights of a viewer who may see the servers.
    pub(crate) async fn cluster_rights(
        &self,
        console: &Console,
    ) -> Result<StatusRights, ConsoleError> {
        let rights = self.status_rights(console).await?;
        let is_allowed = rights
            .rights
            .require(Operation::Describe, Resource::CLUSTER);
        is_allowed
            .then_some(rights)
            .ok_or(ConsoleError::ClusterDenied)
    }

    pub(crate) fn end_session(&self, console: &Console) {
        if let Some(secret) = &self.secret {
            console.sessions.lock().end(secret);
        }
    }

    /// The rights at an open port of a cluster without users. As at other front ends, they do not
    /// wait for a slow log.
    async fn rights_without_users(&self, console: &Console) -> Option<Rights> {
        let client = self.client(Principal::Anonymous);
        let is_open = |it: &Rights| it.is_admitted() && it.policy().users().is_empty();
        console.logins.known_rights(&client).filter(is_open)?;
        console.logins.rights(&client).await.ok().filter(is_open)
    }

    /// Finds the session. If the port requires a login, anonymous viewers are refused without a
    /// read of the log.
    fn resume(&self, console: &Console) -> Result<Option<BrowserLogin>, ConsoleError> {
        let now = console.clock.now();
        let login = self
            .secret
            .as_ref()
            .and_then(|it| console.sessions.lock().resume(it, now));
        if console.requires_login && login.is_none() && self.peer.certificate.is_none() {
            return Err(ConsoleError::LoginRequired);
        }
        Ok(login)
    }

    fn admit(
        &self,
        console: &Console,
        login: Option<&BrowserLogin>,
        rights: Rights,
    ) -> Result<Rights, ConsoleError> {
        if rights.is_admitted() && login.is_none_or(|it| it.holds_under(rights.policy())) {
            return Ok(rights);
        }
        self.end_session(console);
        Err(ConsoleError::LoginRequired)
    }

    fn client(&self, principal: Principal) -> Client {
        self.peer.client(principal)
    }
}
