//! The commands that run a front end. A build has those of its cargo features.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use clap::error::ErrorKind;
use clap::{ArgMatches, Command, FromArgMatches, Subcommand};
use futures_util::FutureExt;
use milonga_client::Log;
use milonga_node::{ServingCheck, check_front_end};
use serde_json::json;

use super::context::{CommandContext, block_on_threads};
use crate::failure::Outcome;
use crate::output::notice;
use crate::serve::admin::{self, MetricsRegistry};
use crate::serve::catch_signals;
use crate::serve::front_ends::role::FrontendRole;
use crate::serve::front_ends::table::FRONT_ENDS;
use crate::serve::limits::read_limits;

/// The readiness of a front end, once it has started.
type LateCheck = Arc<OnceLock<ServingCheck>>;

#[derive(Debug)]
pub(super) struct FrontEndCommand(Box<dyn FrontendRole>);

impl FrontEndCommand {
    pub(super) fn run(mut self, context: &CommandContext) -> Outcome {
        self.0.check_flags()?;
        let is_job = self.0.prepare_job();
        let (_, port) = self.0.port();
        block_on_threads(
            context,
            port.threads,
            serve_until_signal(context, &*self.0, is_job),
        )
    }
}

impl Subcommand for FrontEndCommand {
    fn augment_subcommands(command: Command) -> Command {
        command.subcommands(
            FRONT_ENDS
                .iter()
                .map(|kind| (kind.command)().name(kind.name)),
        )
    }

    fn augment_subcommands_for_update(command: Command) -> Command {
        Self::augment_subcommands(command)
    }

    fn has_subcommand(name: &str) -> bool {
        FRONT_ENDS.iter().any(|kind| kind.name == name)
    }
}

impl FromArgMatches for FrontEndCommand {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let role = FRONT_ENDS
            .iter()
            .find_map(|kind| matches.subcommand_matches(kind.name).map(kind.read));
        role.ok_or_else(|| clap::Error::new(ErrorKind::MissingSubcommand))?
            .map(Self)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

async fn serve_until_signal(
    context: &CommandContext,
    role: &dyn FrontendRole,
    is_job: bool,
) -> Outcome {
    // Before the client is made, so that its metrics are collected.
    let metrics = MetricsRegistry::install()?;
    let log = context.cluster.connect()?;

    // Before the front end joins the others: clients would wait for one that does not start.
    let check = LateCheck::default();
    let admin = serve_admin(role, &log, metrics, check.clone()).await?;

    let early = role.must_hand_over().then(catch_signals);
    let (config, budget) = (context.cluster.config()?, read_limits().budget_alone());
    let listener = role.listen(&log, &config, budget, None, false).await?;
    let mut opened = role.open(&log, listener).await?;
    let shutdown = early.unwrap_or_else(catch_signals)?;

    let _ = check.set(opened.check.clone());
    opened.notices.iter().for_each(notice);
    if let Some(admin) = admin {
        opened.printed["admin"] = json!(admin);
    }
    context
        .output
        .one(&opened.printed, || opened.greeting.clone())?;

    let tasks = log.host().tasks.clone();
    let stop = async move {
        if !is_job {
            shutdown.requested(&tasks).await;
        }
    };
    tokio::select! {
        biased;
        panic = log.host().tasks.until_panic() => Err(panic.into()),
        served = opened.run(stop.boxed()) => served,
    }
}

/// Serves `/metrics` and `/readyz` if the flags ask for that, and returns the bound address.
async fn serve_admin(
    role: &dyn FrontendRole,
    log: &Log,
    metrics: MetricsRegistry,
    check: LateCheck,
) -> Outcome<Option<SocketAddr>> {
    let Some(address) = role.admin() else {
        return Ok(None);
    };

    let (writer, required) = (log.clone(), role.required_space());
    let ready = Arc::new(move |space| {
        let own = check
            .get()
            .map_or(Err("starting".to_owned()), |check| check());
        let log = writer.with_space(required.max(space));
        async move { check_front_end(&log, own).await }.boxed()
    });

    let host = log.host();
    admin::serve(address, metrics, ready, host.clock.clone(), &host.tasks)
        .await
        .map(Some)
}
