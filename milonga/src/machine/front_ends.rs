//! The front ends that the flags of a machine ask for.

use std::net::SocketAddr;
use std::sync::Arc;

use milonga_wire::Address;

use super::settings::MachineSettings;
use crate::failure::{Failure, Outcome};
use crate::serve::front_ends::role::{FrontendKind, FrontendRole};

/// A front end with its checked flags.
#[derive(Clone)]
struct FrontendPlan {
    role: Arc<dyn FrontendRole>,
    /// The address or URL by which clients know it.
    advertised: String,
}

pub(super) struct PlannedFrontends(Vec<FrontendPlan>);

impl PlannedFrontends {
    /// Checks the flags of the front ends of the machine at `machine`.
    pub(super) fn plan(settings: &MachineSettings, machine: &Address) -> Outcome<Self> {
        let mut plans = vec![];
        for (kind, listen, options) in &settings.front_ends.asked.0 {
            let mut role = parse(kind, *listen, settings, options)?;
            let advertised = role.advertise_by_default(if listen.ip().is_unspecified() {
                format!("{}:{}", machine.host(), listen.port())
            } else {
                listen.to_string()
            });
            plans.push(FrontendPlan {
                role: role.into(),
                advertised,
            });
        }
        Ok(Self(plans))
    }

    /// The addresses that the front ends listen at.
    pub(super) fn ports(&self) -> Vec<SocketAddr> {
        self.0.iter().map(|plan| plan.role.port().0).collect()
    }

    /// The names and addresses by which clients know the front ends.
    pub(super) fn hosts(&self) -> Vec<String> {
        let hosts = self.0.iter().filter_map(|plan| {
            let uri = plan.advertised.parse::<axum::http::Uri>().ok()?;
            Some(uri.host()?.trim_matches(['[', ']']).to_owned())
        });
        hosts.collect()
    }

    pub(super) fn into_roles(self) -> Vec<Arc<dyn FrontendRole>> {
        self.0.into_iter().map(|plan| plan.role).collect()
    }
}

/// Parses `options` as flags of the command of `kind`. They override those for all front ends.
fn parse(
    kind: &FrontendKind,
    listen: SocketAddr,
    settings: &MachineSettings,
    options: &[String],
) -> Outcome<Box<dyn FrontendRole>> {
    let name = kind.name;
    let mut flags = settings.port_flags();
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

    kind.parse(listen, &flags).map_err(|error| {
        let text = error.to_string();
        let lines: Vec<_> = text
            .lines()
            .map(str::trim)
            .take_while(|it| !it.is_empty())
            .collect();
        let first = lines.join(" ").replacen("error: ", "", 1);
        Failure::usage(format!(
            "--{name}-option: {first}; see `milonga {name} --help`"
        ))
    })
}

fn key_of(option: &str) -> &str {
    option.split('=').next().unwrap_or_default()
}
