//! The front ends of `milonga dev`, on threads of its own process.

use std::path::Path;
use std::sync::Arc;

use clap::{ArgMatches, Args, Command, FromArgMatches};
use milonga_client::ClusterConfig;
use milonga_host::{Clock, Tasks, join_all};
use milonga_node::SupervisedFrontend;

use crate::failure::Outcome;
use crate::serve::admin::MetricsRegistry;
use crate::serve::front_ends::role::FrontendRole;
use crate::serve::front_ends::table::FRONT_ENDS;
use crate::serve::front_ends::thread::{FrontendOwner, FrontendThread};
use crate::serve::limits::read_limits;

/// The front ends that the flags ask for, with their defaults.
#[derive(Debug)]
pub(super) struct FrontendFlags(Vec<Arc<dyn FrontendRole>>);

impl Args for FrontendFlags {
    fn augment_args(command: Command) -> Command {
        command.args(FRONT_ENDS.iter().map(|kind| {
            let (what, address) = kind.in_dev;
            kind.address_flag()
                .num_args(0..=1)
                .default_missing_value(address)
                .help(format!("Also serves {what} [at {address}]"))
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for FrontendFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut roles = vec![];
        for kind in FRONT_ENDS {
            if let Some(listen) = matches.get_one(kind.name) {
                roles.push(kind.parse(*listen, &[])?.into());
            }
        }
        Ok(Self(roles))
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
    pub(super) async fn start(&mut self, asked: &FrontendFlags, cluster_file: &Path) -> Outcome {
        let roles = asked.0.clone();
        if roles.is_empty() {
            return Ok(());
        }

        // Before the client is made, so that its metrics are collected.
        MetricsRegistry::install()?;
        let config = ClusterConfig::load(cluster_file)?;
        let budget = read_limits().budget_beside_servers(roles.len());
        for thread in FrontendThread::for_all(roles, &config, FrontendOwner::Dev) {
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
