//! `milonga kafka`: serves Kafka's clients.

use std::sync::{Arc, OnceLock};

use futures_util::FutureExt;
use milonga_kafka::Frontend;
use milonga_objects::Objects;

use crate::cli::context::CommandContext;
use crate::failure::{Failure, Outcome};
use crate::output::{notice, printed};
use crate::serve::admin::{self, MetricsRegistry};
use crate::serve::front_ends::kafka::KafkaOptions;
use crate::serve::readiness;

pub(super) async fn run(context: &CommandContext, options: KafkaOptions) -> Outcome {
    if options.listen.ip().is_unspecified() && options.advertise.is_none() {
        return Err(Failure::usage(
            "clients connect to the advertised address, which cannot be 0.0.0.0; \
                 pass --advertise HOST:PORT",
        ));
    }
    let metrics = MetricsRegistry::install()?;
    let shutdown = crate::serve::catch_signals()?;
    let log = context.cluster.connect()?;
    let config = context.cluster.config()?;
    let host = log.host();
    // Before the front end joins the others: clients would wait for one that does not start.
    let started = Arc::new(OnceLock::<Frontend>::new());
    let mut admin = None;
    if let Some(address) = options.admin {
        let (started, scraped, checked) = (started.clone(), started.clone(), log.clone());
        let metrics =
            metrics.with_transient(move || scraped.get().map_or((), Frontend::report_lag));
        let ready = move || match started.get().map(Frontend::is_offline) {
            None => Err("starting".to_owned()),
            Some(_) if checked.is_mirror() => Err("the cluster is a mirror".to_owned()),
            Some(true) => Err(
                "the log is unreachable, or this front end was replaced or is stopping".to_owned(),
            ),
            Some(false) => Ok(()),
        };
        let ready = readiness::of_front_end(log.clone(), ready);
        admin = Some(admin::serve(address, metrics, ready, host.clock.clone(), &host.tasks).await?);
    }
    let name = options.name.clone();
    let is_new = Objects::new(&log).look_up(&name).await?.is_none();
    let server = options.bind(&log, &config).await?;
    if is_new {
        notice(format_args!(
            "created the namespace `{name}`, without topics"
        ));
    }
    let _ = started.set(server.frontend().clone());
    let address = server.address();
    let text = || format!("Kafka's clients are served at {address}");
    context.output.one(&printed! { address, admin }, text)?;
    let stop = shutdown.requested(&host.tasks).map(drop);
    server.run(stop).await.map_err(Failure::failed)
}
