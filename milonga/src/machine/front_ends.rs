//! The front ends that the flags of a machine ask for.

use std::net::SocketAddr;
use std::sync::Arc;

use clap::Parser;
use milonga_wire::Address;

use super::settings::MachineSettings;
use crate::failure::{Failure, Outcome};
use crate::serve::front_ends;
use crate::serve::front_ends::role::FrontendRole;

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
        let asked = &settings.front_ends;
        let planner = FrontendPlanner { settings, machine };
        let plans: Vec<Option<FrontendPlan>> = vec![
            #[cfg(feature = "etcd")]
            planner.plan::<front_ends::etcd::EtcdOptions>(
                "etcd",
                asked.etcd,
                &asked.etcd_option,
            )?,
            #[cfg(feature = "kafka")]
            planner.plan::<front_ends::kafka::KafkaOptions>(
                "kafka",
                asked.kafka,
                &asked.kafka_option,
            )?,
            #[cfg(feature = "http")]
            planner.plan::<front_ends::http::HttpOptions>(
                "http",
                asked.http,
                &asked.http_option,
            )?,
            #[cfg(feature = "console")]
            planner.plan::<front_ends::console::ConsoleOptions>(
                "console",
                asked.console,
                &asked.console_option,
            )?,
        ];

        Ok(Self(plans.into_iter().flatten().collect()))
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

struct FrontendPlanner<'a> {
    settings: &'a MachineSettings,
    machine: &'a Address,
}

impl FrontendPlanner<'_> {
    /// Plans the front end `name` if it has an address.
    fn plan<R: FrontendRole + Parser + 'static>(
        &self,
        name: &str,
        listen: Option<SocketAddr>,
        options: &[String],
    ) -> Outcome<Option<FrontendPlan>> {
        let Some(listen) = listen else {
            return Ok(None);
        };

        let mut role: R = parse(name, listen, self.settings, options)?;
        let advertised = role.advertise_by_default(if listen.ip().is_unspecified() {
            format!("{}:{}", self.machine.host(), listen.port())
        } else {
            listen.to_string()
        });
        let role = Arc::new(role);
        Ok(Some(FrontendPlan { role, advertised }))
    }
}

/// Parses `options` as flags of the command `name`. They override those for all front ends.
fn parse<T: Parser>(
    name: &str,
    listen: SocketAddr,
    settings: &MachineSettings,
    options: &[String],
) -> Outcome<T> {
    let mut flags = vec![format!("milonga {name}"), format!("--listen={listen}")];
    let mut shared = settings.port_flags();
    shared.retain(|flag| options.iter().all(|it| key_of(it) != key_of(flag)));
    for option in shared.iter().chain(options) {
        let key = key_of(option);
        if ["admin", "import", "min-revision"].contains(&key) {
            return Err(Failure::usage(format!(
                "`{key}` is no option for --{name}-option; `milonga start` has `--admin`, and `milonga etcd` does the others once"
            )));
        }
        flags.push(format!("--{option}"));
    }
    T::try_parse_from(flags).map_err(|error| {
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
