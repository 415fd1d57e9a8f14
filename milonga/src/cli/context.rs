//! The context of a command: its output format and its cluster.

use std::path::Path;

use super::connect::ClusterAccess;
use crate::failure::{Failure, FailureKind, Outcome};
use crate::output::OutputFormat;

#[derive(Clone)]
pub(super) struct CommandContext {
    pub(super) output: OutputFormat,
    pub(super) cluster: ClusterAccess,
}

/// Runs a command on a runtime of its own, then closes its connections.
pub(super) fn block_on(
    context: &CommandContext,
    command: impl Future<Output = Outcome>,
) -> Outcome {
    block_on_threads(context, 1, command)
}

/// Like [`block_on`], with that many threads for its tasks.
pub(super) fn block_on_threads(
    context: &CommandContext,
    threads: u8,
    command: impl Future<Output = Outcome>,
) -> Outcome {
    crate::serve::runtime_with(threads)?.block_on(async {
        let outcome = command.await;
        context.cluster.close().await;
        outcome.map_err(|failure| explain_stopped_cluster(context, failure))
    })
}

/// Names a stopped `milonga dev` as the cause, if the cluster is one.
fn explain_stopped_cluster(context: &CommandContext, failure: Failure) -> Failure {
    let file = context.cluster.path().ok();
    let dir = file.as_deref().and_then(Path::parent);
    match dir.filter(|dir| crate::dev::is_stopped(dir)) {
        Some(dir) if failure.code == FailureKind::Unavailable => {
            let dir = match dir.to_str() {
                None | Some("" | ".") => ".",
                Some(dir) => dir,
            };
            let text = format!(
                "the cluster in {dir} is stopped; start it with `milonga dev --dir {dir}` ({failure})"
            );
            Failure::new(failure.code, text)
        }
        Some(_) | None => failure,
    }
}
