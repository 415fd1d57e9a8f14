//! The front ends of `milonga dev`, on threads of its own process.

use std::path::Path;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use milonga_client::ClusterConfig;
use milonga_host::{Clock, Tasks, join_all};
use milonga_node::SupervisedFrontend;

use crate::failure::Outcome;
use crate::serve::admin::MetricsRegistry;
use crate::serve::front_ends::plan::{AskedFrontend, PlannedFrontends, passing_flags};
use crate::serve::front_ends::table::FRONT_ENDS;
use crate::serve::front_ends::thread::{FrontendOwner, FrontendThread};
use crate::serve::limits::read_limits;
use crate::serve::schema_registry::PassedRegistryFlag;

/// The host that a front end advertises if it listens at all addresses, as in a container whose
/// ports are published.
const HOST: &str = "localhost";

/// The front ends that the flags ask for.
#[derive(Debug)]
pub(super) struct FrontendFlags {
    asked: Vec<AskedFrontend>,
    plaintext: bool,
}

impl FrontendFlags {
    pub(super) fn plan(&self) -> Outcome<PlannedFrontends> {
        let common = self.plaintext.then(|| "plaintext".to_owned());
        PlannedFrontends::plan(&self.asked, common.as_slice(), HOST)
    }
}

impl Args for FrontendFlags {
    fn augment_args(command: Command) -> Command {
        let flags = FRONT_ENDS.iter().flat_map(|kind| {
            let (what, address) = kind.in_dev;
            let flag = kind
                .address_flag()
                .num_args(0..=1)
                .default_missing_value(address)
                .help(format!("Also serves {what} [at {address}]"));
            std::iter::once(flag).chain(passing_flags(kind))
        });
        let plaintext = Arg::new("plaintext")
            .long("plaintext")
            .action(ArgAction::SetTrue)
            .help(
                "Serves remote clients of the front ends without encryption. They may do anything",
            );
        PassedRegistryFlag::augment_args(command.args(flags).arg(plaintext))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for FrontendFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut asked = AskedFrontend::read_all(matches)?;
        for front_end in &mut asked {
            front_end.allow_anonymous_changes();
        }

        Ok(Self {
            asked,
            plaintext: matches.get_flag("plaintext"),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// The front ends that run, if there are any.
#[derive(Default)]
pub(super) struct DevFrontends {
    running: Vec<SupervisedFrontend>,
    tasks: Tasks,
}

impl DevFrontends {
    /// Starts them one after the other, until one fails.
    pub(super) async fn start(
        &mut self,
        planned: PlannedFrontends,
        cluster_file: &Path,
    ) -> Outcome {
        let roles = planned.into_roles();
        if roles.is_empty() {
            return Ok(());
        }

        // Before the client is made, so that its metrics are collected.
        MetricsRegistry::install()?;
        let config = ClusterConfig::load(cluster_file)?;
        let budget = read_limits().budget_beside_servers(roles.len());
        let (owner, cache) = (FrontendOwner::Dev, crate::serve::cache::temporary_cache());
        for thread in FrontendThread::for_all(roles, &config, owner, None, false, cache.as_ref()) {
            let front_end = SupervisedFrontend::start(thread, budget, &Clock::real(), &self.tasks);
            front_end.until_started().await?;
            self.running.push(front_end);
        }
        Ok(())
    }

    /// Closes their connections, for which draining servers would wait.
    pub(super) async fn stop(self) {
        join_all(self.running.iter().map(SupervisedFrontend::stop)).await;
    }
}
