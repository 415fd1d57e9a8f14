//! The front ends that the flags of `milonga start` or `milonga dev` ask for.

use std::net::SocketAddr;
use std::sync::Arc;

use clap::{Arg, ArgAction, ArgMatches, FromArgMatches};
use milonga_wire::FrontendDescription;

use super::listeners::LISTENER_FORM;
use super::role::{FrontendKind, FrontendRole};
use super::table::FRONT_ENDS;
use crate::failure::{Failure, Outcome, first_paragraph};
use crate::serve::schema_registry::PassedRegistryFlag;

/// The flags that pass options and listeners on to the front end of `kind`.
pub(crate) fn passing_flags(kind: &FrontendKind) -> impl Iterator<Item = Arg> + use<> {
    let name = kind.name;
    let flag = |long: &'static str| {
        let flag = Arg::new(long).long(long);
        flag.action(ArgAction::Append).requires(name)
    };

    let (long, example) = kind.option;
    let option = flag(long).value_name("FLAG").help(format!(
        "A flag of `milonga {name}` without its dashes, such as `{example}`; may be repeated"
    ));
    let listener = kind.listener.map(|(long, example)| {
        flag(long).value_name(LISTENER_FORM).help(format!(
            "A further listener, such as `{example}`; may be repeated. See `--listener` of `milonga {name}`"
        ))
    });
    std::iter::once(option).chain(listener)
}

/// A front end that has an address, with the flags that are passed on to it, without their dashes.
#[derive(Clone, Debug)]
pub(crate) struct AskedFrontend {
    pub(crate) kind: &'static FrontendKind,
    pub(crate) listen: SocketAddr,
    pub(crate) options: Vec<String>,
}

impl AskedFrontend {
    /// Reads the flags of [`FrontendKind::address_flag`], [`passing_flags`] and
    /// [`PassedRegistryFlag`].
    pub(crate) fn read_all(matches: &ArgMatches) -> Result<Vec<Self>, clap::Error> {
        let registry = PassedRegistryFlag::from_arg_matches(matches)?;
        let values = |flag| matches.get_many::<String>(flag).unwrap_or_default();
        let asked = FRONT_ENDS.iter().filter_map(|kind| {
            let listeners = kind.listener.iter().flat_map(|(flag, _)| values(flag));
            let listeners = listeners.map(|it| format!("listener={it}"));
            let mut asked = Self {
                kind,
                listen: *matches.get_one(kind.name)?,
                options: values(kind.option.0).cloned().chain(listeners).collect(),
            };
            if let Some(option) = registry.option_for(kind.name) {
                asked.add_default(option);
            }
            Some(asked)
        });
        Ok(asked.collect())
    }

    /// Lets anonymous viewers of a console make changes, as the other front ends of a cluster for
    /// development let anonymous clients write.
    pub(crate) fn allow_anonymous_changes(&mut self) {
        if self.kind.name == "console" {
            self.add_default("changes=all".to_owned());
        }
    }

    /// Adds an option, unless one of that name was given.
    fn add_default(&mut self, option: String) {
        if self.options.iter().all(|it| key_of(it) != key_of(&option)) {
            self.options.push(option);
        }
    }

    /// Parses its options as flags of its command. They override those in `common`.
    fn parse(&self, common: &[String]) -> Outcome<Box<dyn FrontendRole>> {
        let (name, options) = (self.kind.name, &self.options);
        let mut flags = common.to_vec();
        flags.retain(|flag| options.iter().all(|it| key_of(it) != key_of(flag)));
        flags.extend_from_slice(options);

        for option in options {
            let key = key_of(option);
            if ["admin", "import", "min-revision"].contains(&key) {
                return Err(Failure::usage(format!(
                    "`{key}` is no option for --{name}-option; `milonga start` has `--admin`, and `milonga etcd` does the others once"
                )));
            }
        }

        self.kind.parse(self.listen, &flags).map_err(|error| {
            let first = first_paragraph(&error);
            let flag = if first.contains("--listener") {
                "listener"
            } else {
                "option"
            };
            Failure::usage(format!(
                "--{name}-{flag}: {first}; see `milonga {name} --help`"
            ))
        })
    }
}

/// Front ends with checked flags.
pub(crate) struct PlannedFrontends {
    roles: Vec<Arc<dyn FrontendRole>>,
    /// The addresses and URLs by which clients know them.
    advertised: Vec<String>,
}

impl PlannedFrontends {
    /// Checks the flags of front ends, each of which also gets those in `common`. One that listens
    /// at all addresses advertises `host`, unless it names another.
    pub(crate) fn plan(asked: &[AskedFrontend], common: &[String], host: &str) -> Outcome<Self> {
        let (mut roles, mut advertised) = (vec![], vec![]);
        for front_end in asked {
            let mut role = front_end.parse(common)?;
            let listen = front_end.listen;
            if listen.port() != 0 {
                advertised.push(role.advertise_by_default(if listen.ip().is_unspecified() {
                    format!("{host}:{}", listen.port())
                } else {
                    listen.to_string()
                }));
            }
            role.advertise_host(host);
            role.check_flags()?;

            advertised.extend(role.describe().listeners.into_iter().map(|it| it.address));
            roles.push(role.into());
        }
        Ok(Self { roles, advertised })
    }

    /// The addresses that the front ends listen at.
    pub(crate) fn ports(&self) -> Vec<SocketAddr> {
        let listeners = self.roles.iter().flat_map(|role| role.listeners());
        listeners.map(|it| it.listen).collect()
    }

    /// The names and addresses by which clients know the front ends.
    pub(crate) fn hosts(&self) -> Vec<String> {
        let hosts = self.advertised.iter().filter_map(|advertised| {
            let uri = advertised.parse::<axum::http::Uri>().ok()?;
            Some(uri.host()?.trim_matches(['[', ']']).to_owned())
        });
        hosts.collect()
    }

    pub(crate) fn describe(&self) -> Vec<FrontendDescription> {
        self.roles.iter().map(|role| role.describe()).collect()
    }

    pub(crate) fn into_roles(self) -> Vec<Arc<dyn FrontendRole>> {
        self.roles
    }
}

/// The name of a flag in the form `NAME` or `NAME=VALUE`.
pub(crate) fn key_of(option: &str) -> &str {
    option.split('=').next().unwrap_or_default()
}
