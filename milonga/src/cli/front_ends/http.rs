//! `milonga http`: serves the log over HTTP.

use futures_util::FutureExt;

use crate::cli::context::CommandContext;
use crate::failure::{Failure, Outcome};
use crate::output::printed;
use crate::serve::admin::{self, MetricsRegistry};
use crate::serve::front_ends::http::HttpOptions;
use crate::serve::readiness;

pub(super) async fn run(context: &CommandContext, options: HttpOptions) -> Outcome {
    if options.listen.ip().is_unspecified() && options.advertise.is_none() {
        return Err(Failure::usage(
            "the cluster lists front ends by their addresses, which cannot be 0.0.0.0; \
             pass --advertise https://HOST:PORT",
        ));
    }
    // Before the client is made, so that its metrics are collected.
    let endpoint = match options.admin {
        Some(address) => Some((address, MetricsRegistry::install()?)),
        None => None,
    };
    let log = context.cluster.connect()?;
    let host = log.host();
    let server = options.bind(&log, &context.cluster.config()?).await?;
    let mut admin = None;
    if let Some((address, metrics)) = endpoint {
        let ready = readiness::of_front_end(log.clone(), || Ok(()));
        admin = Some(admin::serve(address, metrics, ready, host.clock.clone(), &host.tasks).await?);
    }
    // Like the other front ends, it does not start without its cluster.
    log.layout().await?;
    let shutdown = crate::serve::catch_signals()?;
    let url = server.url();
    let text = || format!("the log is served at {url}/v1/log");
    context.output.one(&printed! { url, admin }, text)?;
    server.run(shutdown.requested(&host.tasks).map(drop)).await;
    Ok(())
}
