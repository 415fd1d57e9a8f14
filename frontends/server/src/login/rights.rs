//! The rights of one client at one moment.
//!
//! A front end uses the log with its own certificate, so the servers cannot check its clients.
//! [`Rights::allows`] only decides: it filters listings, and serves checks that are repeated on
//! newer rights. A front end that refuses a request tells [`Rights::deny`], which audits that.
//!
//! - AUTH-36 A certificate that may not write all streams acts only in the groups and transactional
//!   ids that bear its name.
//! - AUTH-37 A certificate below the role `trusted` is shown no user, grant or quota.

use core::net::IpAddr;
use std::sync::Arc;

use milonga_host::sync::Mutex;
use milonga_objects::limits::{Account, RefusalObserver};
use milonga_objects::users::{
    AccessPolicy, DEFAULT_KEYSPACE, Operation, Resource, ResourceKind, role_allows,
};
use milonga_wire::{Caller, DEFAULT_LISTENER, Position, Role, StreamId};

use super::auditor::Auditor;
use super::denials::Denial;
use crate::seat::ConnectionSeat;

/// All that a connection tells of its client, before any request.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The address from which it has connected.
    pub address: IpAddr,
    /// The identity in its certificate, if it has shown one.
    pub certificate: Option<CertifiedName>,
    /// False if others could read a password or a token on the way. Those are then refused.
    pub may_send_secrets: bool,
    /// The name of the listener that has accepted it; `None` for `default`.
    pub listener: Option<Arc<str>>,
    /// True if that listener refuses anonymous clients.
    pub must_log_in: bool,
    /// Its place at that listener; `None` if it came without one.
    pub seat: Option<Arc<ConnectionSeat>>,
}

impl Peer {
    /// A client on this machine, without a certificate.
    pub const LOCAL: Self = Self {
        address: IpAddr::V4(core::net::Ipv4Addr::LOCALHOST),
        certificate: None,
        may_send_secrets: true,
        listener: None,
        must_log_in: false,
        seat: None,
    };

    /// The name of the listener that has accepted it.
    pub fn listener_name(&self) -> &str {
        self.listener.as_deref().unwrap_or(DEFAULT_LISTENER)
    }

    /// The sender of a request on this connection, which has proved to be `principal`.
    pub fn client(&self, principal: Principal) -> Client {
        Client {
            principal,
            address: self.address,
            must_log_in: self.must_log_in,
        }
    }
}

/// The identity in a certificate.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum CertifiedName {
    /// A role and a name, from the cluster's authority.
    Member(Arc<Caller>),
    /// The name of a user, from an authority for clients.
    User(String),
}

/// The identity that a client has proved.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Principal {
    /// None.
    Anonymous,
    /// The holder of a certificate of the cluster, whose role decides.
    Member(Arc<Caller>),
    /// A user, whose grants decide.
    User(UserLogin),
}

impl Principal {
    /// True for a name that had no user when it was proved. It is never admitted.
    pub fn lacks_user(&self) -> bool {
        matches!(self, Self::User(login) if login.created.is_none())
    }

    /// The name of the user, or that in the certificate.
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Anonymous => None,
            Self::Member(caller) => Some(caller.name.as_str()),
            Self::User(login) => Some(&login.name),
        }
    }
}

/// The proof that a client is a user. Only [`super::Logins`] makes one.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct UserLogin {
    pub(super) name: Arc<str>,
    /// The position that added the user; `None` if there was none of that name (AUTH-2).
    pub(super) created: Option<Position>,
    /// The position that set the password, if that was the proof.
    pub(super) password_set: Option<Position>,
}

#[cfg(test)]
impl UserLogin {
    /// The login of a user that the first record of the log has added.
    pub(crate) fn of_first(name: &str) -> Self {
        Self {
            name: name.into(),
            created: Some(Position::FIRST),
            password_set: None,
        }
    }
}

/// The sender of a request.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Client {
    /// Its identity.
    pub principal: Principal,
    /// The address from which it has connected.
    pub address: IpAddr,
    /// True if its listener refuses anonymous clients.
    pub must_log_in: bool,
}

/// The data of a front end, in the terms of a certificate that is limited to some streams.
#[derive(Clone, Debug)]
pub enum ServedData {
    /// The topics of this namespace. A certificate names them as `NAMESPACE/TOPIC`.
    Topics(String),
    /// The keyspace with this stream and this name.
    Keyspace(StreamId, String),
    /// The same, and the topics of the namespace with the second name.
    Store(StreamId, String, String),
    /// Only streams.
    Streams,
}

impl ServedData {
    /// The name of the keyspace whose keys are meant.
    pub fn keyspace(&self) -> &str {
        match self {
            Self::Keyspace(_, name) | Self::Store(_, name, _) => name,
            Self::Topics(_) | Self::Streams => DEFAULT_KEYSPACE,
        }
    }
}

/// The rights of a client under one state of the users. Get new ones for each request.
#[derive(Clone, Debug)]
pub struct Rights {
    policy: Arc<AccessPolicy>,
    client: Client,
    served: Arc<ServedData>,
    requires_login: bool,
    is_admitted: bool,
    auditor: Option<Arc<Auditor>>,
    /// The last check that has failed, if these rights are [traced](Self::traced).
    last_failed: Option<Arc<Mutex<Option<Denial>>>>,
}

impl Rights {
    /// The rights at a front end that `requires_login` by its own settings, or does not.
    pub fn new(
        policy: Arc<AccessPolicy>,
        client: Client,
        served: Arc<ServedData>,
        requires_login: bool,
    ) -> Self {
        let requires_login = requires_login || client.must_log_in || policy.requires_login();
        let is_admitted = match &client.principal {
            Principal::Anonymous => !requires_login,
            Principal::Member(caller) => caller.may(Role::Reader),
            // A new password ends no connection, as in Kafka: applications get it one by one.
            Principal::User(login) => login.created.is_some_and(|created| {
                let user = policy
                    .users()
                    .get(&*login.name)
                    .filter(|it| it.created == created);
                user.is_some_and(|it| login.password_set.is_none() || !it.password.is_empty())
            }),
        };

        Self {
            policy,
            client,
            served,
            requires_login,
            is_admitted,
            auditor: None,
            last_failed: None,
        }
    }

    pub(super) fn audited_by(mut self, auditor: Arc<Auditor>) -> Self {
        self.auditor = Some(auditor);
        self
    }

    /// The rights of the same client at a front end for other data.
    pub fn serving(&self, served: ServedData) -> Self {
        Self {
            served: Arc::new(served),
            ..self.clone()
        }
    }

    /// Decides whether the client may do something. It audits nothing.
    pub fn allows(&self, operation: Operation, resource: Resource<'_>) -> bool {
        let is_allowed = self.is_admitted
            && match &self.client.principal {
                Principal::Anonymous => true,
                Principal::Member(caller) => {
                    role_allows(caller, operation, resource)
                        && self.is_in_scope(caller, operation, resource)
                }
                Principal::User(login) => self.policy.allows_in(
                    self.keyspace(),
                    (&login.name, Some(self.client.address)),
                    operation,
                    resource,
                ),
            };

        if let Some(last) = self.last_failed.as_ref().filter(|_| !is_allowed) {
            *last.lock() = Some(Denial::new(operation, resource));
        }
        is_allowed
    }

    /// Like [`Self::allows`], for a final check whose failure refuses the request. It audits that.
    pub fn require(&self, operation: Operation, resource: Resource<'_>) -> bool {
        let is_allowed = self.allows(operation, resource);
        if !is_allowed {
            self.deny(operation, resource);
        }
        is_allowed
    }

    /// Audits that the client is refused an operation (AUTH-38). The lack of a login is no denial.
    pub fn deny(&self, operation: Operation, resource: Resource<'_>) {
        self.audit(Denial::new(operation, resource));
    }

    /// The same rights for code that makes several checks, and only tells that it refuses. They and
    /// their clones remember the last failed check for [`Self::deny_traced`].
    pub fn traced(&self) -> Self {
        Self {
            last_failed: Some(Arc::default()),
            ..self.clone()
        }
    }

    /// Like [`Self::deny`], for the last failed check of [traced](Self::traced) rights.
    pub fn deny_traced(&self) {
        let last = self.last_failed.as_ref().and_then(|it| it.lock().take());
        self.audit(last.unwrap_or_else(Denial::of_internal_data));
    }

    /// Like [`Self::deny`], for a `check` that has failed. It runs again, to find the cause.
    pub fn deny_by<T>(&self, check: impl FnOnce(&Self) -> T) {
        let traced = self.traced();
        check(&traced);
        traced.deny_traced();
    }

    /// False for a certificate from which the log withholds the users (AUTH-37). Other clients
    /// still need the right to the request that lists them.
    pub fn may_see_users(&self) -> bool {
        match &self.client.principal {
            Principal::Member(caller) => caller.may(Role::Trusted),
            Principal::Anonymous | Principal::User(_) => true,
        }
    }

    /// False if the client has to log in first, has no user, or has lost its password.
    pub fn is_admitted(&self) -> bool {
        self.is_admitted
    }

    /// True if anonymous clients are refused at this client's listener.
    pub fn requires_login(&self) -> bool {
        self.requires_login
    }

    /// The name of the client, if it is a user.
    pub fn user(&self) -> Option<&str> {
        let principal = &self.client.principal;
        principal
            .name()
            .filter(|_| matches!(principal, Principal::User(_)))
    }

    /// The name of the keyspace whose keys these rights are about.
    pub fn keyspace(&self) -> &str {
        self.served.keyspace()
    }

    /// The own keyspace of the client, if it is a user with one, and that is another.
    pub fn other_keyspace(&self) -> Option<&str> {
        let own = self
            .policy
            .keyspace_of(self.user().filter(|_| self.is_admitted)?)?;
        (own != self.keyspace()).then_some(own)
    }

    /// True for a user that is an admin of this keyspace by a grant which names it.
    pub fn administers_keyspace(&self) -> bool {
        let user = self.user().filter(|_| self.is_admitted);
        let address = Some(self.client.address);
        user.is_some_and(|name| self.policy.administers(self.keyspace(), (name, address)))
    }

    /// The account of the client, if it is a user with limits. Its refusals are audited.
    pub fn account(&self) -> Option<Account> {
        let Principal::User(login) = &self.client.principal else {
            return None;
        };
        let account =
            Account::of_user(login.name.clone(), &self.policy, Some(self.client.address))?;
        let auditor = self.auditor.clone();
        Some(account.observed_by(auditor.map(|it| it as Arc<dyn RefusalObserver>)))
    }

    /// The client.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The users by which these rights are decided.
    pub fn policy(&self) -> &AccessPolicy {
        &self.policy
    }

    fn audit(&self, denial: Denial) {
        let name = self.client.principal.name().filter(|_| self.is_admitted);
        if let Some((auditor, name)) = self.auditor.as_ref().zip(name) {
            auditor.deny(name, Some(self.client.address), denial);
        }
    }

    /// False if the name or the streams in a certificate rule out what its role allows.
    fn is_in_scope(&self, caller: &Caller, operation: Operation, resource: Resource<'_>) -> bool {
        // Kafka calls it reading to join a group, and to move its offsets.
        if operation == Operation::Read && resource.kind() == ResourceKind::Group {
            return caller.may_write_all() || bears_name_of(caller, resource);
        }

        let is_limited = matches!(
            operation,
            Operation::Read | Operation::Write | Operation::Describe | Operation::DescribeConfigs
        );
        !is_limited || self.is_in_certificate(caller, resource)
    }

    /// False if a certificate is limited to streams that do not hold the resource.
    fn is_in_certificate(&self, caller: &Caller, resource: Resource<'_>) -> bool {
        if caller.streams.is_empty() {
            return true;
        }

        let has_text = |text: &str| caller.may_write_to(StreamId::of_text(text));
        match (resource, &*self.served) {
            (
                Resource::Named(ResourceKind::Topic, name),
                ServedData::Topics(namespace) | ServedData::Store(_, _, namespace),
            ) => has_text(&format!("{namespace}/{}", String::from_utf8_lossy(name))),
            (Resource::Named(ResourceKind::Stream, name), _) => {
                str::from_utf8(name).is_ok_and(has_text)
            }
            (_, ServedData::Keyspace(stream, _) | ServedData::Store(stream, ..))
                if resource.kind() == ResourceKind::Key =>
            {
                caller.may_write_to(*stream)
            }
            _ => bears_name_of(caller, resource),
        }
    }
}

/// True for a group or transactional id `NAME` or `NAME_…`, where `NAME` is that of the certificate
/// without its place (AUTH-36). No such name has a `_`, so `shop` gets nothing of `shop-eu`.
fn bears_name_of(caller: &Caller, resource: Resource<'_>) -> bool {
    let Resource::Named(ResourceKind::Group | ResourceKind::TransactionalId, id) = resource else {
        return false;
    };
    id.split(|byte| *byte == b'_').next() == Some(caller.name.bare().as_bytes())
}
