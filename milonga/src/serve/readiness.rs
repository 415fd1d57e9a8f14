//! Readiness checks that ask the cluster.

use std::sync::Arc;

use milonga_client::{Log, control};

use super::admin::ReadinessCheck;

/// A front end is ready if it passes its `own` check, and the log can take records.
pub(crate) fn of_front_end(
    log: Log,
    own: impl Fn() -> Result<(), String> + Send + Sync + 'static,
) -> ReadinessCheck {
    Arc::new(move || {
        let own = own();
        let log = log.clone();
        Box::pin(async move {
            log.check_current().map_err(|why| why.to_string())?;
            own?;
            control::check_appendable(&log)
                .await
                .map_err(|why| why.to_string())
        })
    })
}
