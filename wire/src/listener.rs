//! The listeners of front ends: ports that clients reach under an address, with some protection.
//!
//! A front end has a listener `default`, and any number of others. The listeners of one name at all
//! front ends belong together: they serve the same clients, such as those of one network.
//!
//! - LISTEN-1 A client is told only of listeners that have the name of its own, and that admit
//!   every client which its own admits.
//!
//! Source: KIP-103, "Separation of Internal and External traffic".

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// The name of the listener that a front end has at its main address.
pub const DEFAULT_LISTENER: &str = "default";

/// One port of a front end.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Listener<A = String> {
    /// Its name, which is unique within its front end.
    pub name: String,
    /// The address or URL that its clients are told.
    pub address: A,
    /// The clients that it admits.
    pub security: ListenerSecurity,
}

impl<A> Listener<A> {
    /// A listener `default` in plain text, without logins.
    pub fn open(address: A) -> Self {
        Self {
            name: DEFAULT_LISTENER.to_owned(),
            address,
            security: ListenerSecurity::default(),
        }
    }

    /// True if the clients of `other` can use this listener, too (LISTEN-1).
    pub fn serves_clients_of(&self, other: &Self) -> bool {
        self.name == other.name && self.security.admits_clients_of(other.security)
    }
}

/// The flags of a listener that decide which clients can use it.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "each stands for a flag")]
pub struct ListenerSecurity {
    /// Clients speak TLS.
    pub tls: bool,
    /// In plain text, anonymous clients are refused. With TLS, clients need no certificate.
    pub require_login: bool,
    /// Remote clients may send passwords and tokens in plain text.
    pub plaintext_passwords: bool,
    /// It shows a certificate of another authority than the cluster's.
    pub tls_cert: bool,
    /// It accepts certificates of another authority as proofs of users.
    pub client_ca: bool,
    /// It accepts the bearer tokens of an outside issuer.
    pub oauth: bool,
}

impl ListenerSecurity {
    /// `tls_cert` does not count: clients trust both authorities while that changes. Nor does
    /// `require_login`, which holds at all ports if one has it.
    fn admits_clients_of(self, other: Self) -> bool {
        self.tls == other.tls
            && self.plaintext_passwords >= other.plaintext_passwords
            && self.client_ca >= other.client_ca
            && self.oauth >= other.oauth
    }
}

/// The flags, as in `tls, require-login`.
impl fmt::Display for ListenerSecurity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.tls { "tls" } else { "plaintext" })?;

        let flags = [
            (self.require_login, "require-login"),
            (self.plaintext_passwords, "plaintext-passwords"),
            (self.tls_cert, "tls-cert"),
            (self.client_ca, "client-ca"),
            (self.oauth, "oauth-jwks"),
        ];
        flags
            .iter()
            .filter(|(is_set, _)| *is_set)
            .try_for_each(|(_, flag)| write!(f, ", {flag}"))
    }
}

/// A front end of a machine, as its flags describe it.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct FrontendDescription {
    /// The name of its command, such as `kafka`.
    pub protocol: String,
    /// The namespace or keyspace whose front ends send clients to each other; `None` if it sends
    /// them nowhere.
    pub serves: Option<String>,
    /// Its listeners, beginning with `default`. Empty if it sends clients nowhere.
    pub listeners: Vec<Listener>,
}

impl FrontendDescription {
    /// True if the two send clients to each other, and should so have the same [`Self::profile`].
    pub fn is_peer_of(&self, other: &Self) -> bool {
        self.serves.is_some() && (&self.protocol, &self.serves) == (&other.protocol, &other.serves)
    }

    /// Its listeners without their addresses, and without `require_login`, which one port asks for
    /// on behalf of all.
    pub fn profile(&self) -> ListenerProfile {
        let listeners = self.listeners.iter().map(|listener| {
            let security = ListenerSecurity {
                require_login: false,
                ..listener.security
            };
            (listener.name.clone(), security)
        });
        ListenerProfile(listeners.collect())
    }
}

/// The names of a front end's listeners, with their security.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub struct ListenerProfile(BTreeMap<String, ListenerSecurity>);

/// As in `default (plaintext) and outside (tls, require-login)`.
impl fmt::Display for ListenerProfile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (name, security)) in self.0.iter().enumerate() {
            let joint = if index == 0 { "" } else { " and " };
            write!(f, "{joint}{name} ({security})")?;
        }
        Ok(())
    }
}

/// A front end of a running machine.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct FrontendReport {
    /// Its protocol and its listeners.
    pub description: FrontendDescription,
    /// Its state.
    pub condition: FrontendCondition,
}

/// The state of a front end, as its machine sees it.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum FrontendCondition {
    /// Its first start has not ended.
    Starting,
    /// It has its ports and its state.
    Serving,
    /// It has failed for this reason, and is started again.
    Down(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    /// LISTEN-1.
    #[test]
    fn a_listener_stands_in_only_for_one_whose_clients_it_admits() {
        let of = |tls, require_login| ListenerSecurity {
            tls,
            require_login,
            ..ListenerSecurity::default()
        };
        let all = [
            of(false, false),
            of(false, true),
            of(true, false),
            of(true, true),
        ];

        let admitted = all.map(|own| all.map(|other| u8::from(own.admits_clients_of(other))));

        assert_eq!(
            admitted,
            [[1, 1, 0, 0], [1, 1, 0, 0], [0, 0, 1, 1], [0, 0, 1, 1]]
        );
        let with_tokens = ListenerSecurity {
            oauth: true,
            ..all[3]
        };
        assert!(with_tokens.admits_clients_of(all[3]) && !all[3].admits_clients_of(with_tokens));
    }
}
