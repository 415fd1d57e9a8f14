//! `milonga console`: serves the cluster and its data to browsers.

use futures_util::FutureExt;

use crate::cli::context::CommandContext;
use crate::failure::Outcome;
use crate::output::printed;
use crate::serve::front_ends::console::ConsoleOptions;

/// Unlike the other front ends it starts during an outage, in order to show the cause.
pub(super) async fn run(context: &CommandContext, options: ConsoleOptions) -> Outcome {
    let log = context.cluster.connect()?;
    let server = options.bind(&log, &context.cluster.config()?).await?;
    let shutdown = crate::serve::catch_signals()?;
    let url = server.url();
    let text = || format!("the console is at {url}");
    context.output.one(&printed! { url: &url }, text)?;
    server
        .run(shutdown.requested(&log.host().tasks).map(drop))
        .await;
    Ok(())
}
