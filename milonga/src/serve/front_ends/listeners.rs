//! Named listeners: further ports of a front end, each with its advertised address and security.

use std::net::SocketAddr;

use clap::{Args, Command, FromArgMatches};
use milonga_wire::{DEFAULT_LISTENER, Listener};

use super::port::PortOptions;
use crate::failure::{Failure, Outcome, first_paragraph};

/// Each gets a share of the front end's connections.
const NAMED_MAX: usize = 15;
const NAME_BYTES_MAX: usize = 32;
/// The flags of a port that a listener has for itself.
const PORT_FLAGS: [&str; 8] = [
    "require-login",
    "tls",
    "plaintext",
    "plaintext-passwords",
    "tls-cert",
    "tls-key",
    "client-ca",
    "client-name",
];

/// The form of a listener on the command line.
pub(crate) const LISTENER_FORM: &str = "NAME=ADDR[,OPTION…]";

/// A listener as its flags describe it.
#[derive(Clone, Debug)]
pub(crate) struct ListenerPlan {
    pub(crate) name: String,
    pub(crate) listen: SocketAddr,
    /// The address or URL that its clients are told; `None` for the one that it is bound to.
    pub(crate) advertise: Option<String>,
    pub(crate) port: PortOptions,
}

impl ListenerPlan {
    /// The listener at a front end's main address.
    pub(crate) fn main(listen: SocketAddr, advertise: Option<String>, port: PortOptions) -> Self {
        Self {
            name: DEFAULT_LISTENER.to_owned(),
            listen,
            advertise,
            port,
        }
    }

    /// The listener as others see it, once it is `bound`.
    pub(super) fn describe(&self, bound: SocketAddr) -> Listener {
        Listener {
            name: self.name.clone(),
            address: self.advertise.clone().unwrap_or_else(|| bound.to_string()),
            security: self.port.security(self.listen),
        }
    }
}

/// The named listeners of a front end.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct NamedListeners {
    /// A further listener, for clients on another network; may be repeated. Its options are
    /// `advertise=HOST:PORT`, and the flags below for TLS and logins without their dashes. Of those
    /// it inherits none, but `require-login` holds for all ports.
    #[arg(long = "listener", value_name = LISTENER_FORM, value_parser = parse_listener)]
    given: Vec<ListenerPlan>,
}

impl NamedListeners {
    /// All listeners, beginning with `default`.
    pub(super) fn beside(&self, default: ListenerPlan) -> Vec<ListenerPlan> {
        std::iter::once(default).chain(self.given.clone()).collect()
    }

    /// Advertises `host` for those that listen at all addresses, and name none.
    pub(super) fn advertise_by_default(&mut self, host: &str) {
        for plan in &mut self.given {
            if plan.listen.ip().is_unspecified() {
                let address = format!("{host}:{}", plan.listen.port());
                plan.advertise.get_or_insert(address);
            }
        }
    }

    /// Refuses too many listeners, two of one name, and one that would advertise 0.0.0.0.
    pub(super) fn check(&self) -> Outcome {
        if self.given.len() > NAMED_MAX {
            return Err(Failure::usage(format!(
                "a front end has at most {NAMED_MAX} named listeners"
            )));
        }

        for (index, plan) in self.given.iter().enumerate() {
            let name = &plan.name;
            if self.given[..index].iter().any(|other| other.name == *name) {
                return Err(Failure::usage(format!(
                    "two listeners are called `{name}`; rename one"
                )));
            }
            if plan.listen.ip().is_unspecified() && plan.advertise.is_none() {
                return Err(Failure::usage(format!(
                    "clients cannot connect to {}; give the listener `{name}` the option `advertise=HOST:PORT`",
                    plan.listen
                )));
            }
        }
        Ok(())
    }
}

fn parse_listener(text: &str) -> Result<ListenerPlan, String> {
    let mut parts = text
        .split(',')
        .map(|it| it.split_once('=').unwrap_or((it, "")));
    let (name, listen) = parts.next().unwrap_or_default();
    let listen = listen.parse().map_err(|_| {
        "expected a name and an address, as in `outside=0.0.0.0:29092,advertise=localhost:29092`"
    })?;
    check_name(name)?;

    let mut advertise = None;
    let mut flags = vec![];
    for (key, value) in parts {
        match (key, value) {
            ("advertise", _) => advertise = Some(value.to_owned()),
            ("require-login", "true") => flags.push(format!("--{key}")),
            ("require-login", "false") => {
                return Err(
                    "logins are required at all ports or at none; leave out `require-login=false`"
                        .to_owned(),
                );
            }
            (_, "") if PORT_FLAGS.contains(&key) => flags.push(format!("--{key}")),
            _ if PORT_FLAGS.contains(&key) => flags.push(format!("--{key}={value}")),
            _ => {
                return Err(format!(
                    "`{key}` is no option of a listener; expected `advertise`, `{}`",
                    PORT_FLAGS.join("`, `")
                ));
            }
        }
    }

    let command = PortOptions::augment_args(Command::new("listener").no_binary_name(true));
    let port = command
        .try_get_matches_from(flags)
        .and_then(|it| PortOptions::from_arg_matches(&it))
        .map_err(|error| first_paragraph(&error))?;
    Ok(ListenerPlan {
        name: name.to_owned(),
        listen,
        advertise,
        port,
    })
}

fn check_name(name: &str) -> Result<(), String> {
    if name == DEFAULT_LISTENER {
        return Err(
            "`default` is the listener at the main address; choose another name".to_owned(),
        );
    }

    let is_plain = |it: char| it.is_ascii_alphanumeric() || it == '-' || it == '_';
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.chars().all(is_plain) {
        return Err(format!(
            "expected a name of 1 to {NAME_BYTES_MAX} letters, digits, `-` and `_`"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn securities(default: &str, named: &[&str]) -> Vec<String> {
        let given = named.iter().map(|it| parse_listener(it).unwrap()).collect();
        let main = parse_listener(default).unwrap();

        let all = NamedListeners { given }.beside(main).into_iter();
        all.map(|it| it.describe(it.listen).security.to_string())
            .collect()
    }

    /// A listener that was added without thought must not open the cluster.
    #[test]
    fn a_listener_inherits_no_permission() {
        let named = ["remote=10.0.0.1:2", "local=127.0.0.1:3,require-login"];

        let found = securities("main=10.0.0.1:1,plaintext,plaintext-passwords", &named);

        assert_eq!(found[1..], ["tls", "plaintext, require-login"]);
    }

    #[test]
    fn a_malformed_listener_is_refused_with_the_reason() {
        for (text, reason) in [
            ("10.0.0.1:1", "a name and an address"),
            ("a=host:1", "a name and an address"),
            ("a b=10.0.0.1:1", "letters"),
            ("default=10.0.0.1:1", "another name"),
            ("a=10.0.0.1:1,threads=2", "`threads` is no option"),
            ("a=10.0.0.1:1,require-login=false", "all ports or at none"),
            ("a=10.0.0.1:1,tls,plaintext", "cannot be used with"),
            ("a=10.0.0.1:1,tls-cert=a.pem", "--tls-key"),
        ] {
            let error = parse_listener(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
