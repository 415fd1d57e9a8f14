//! Readiness, as far as machines and front ends that run alone share it.

use std::time::Duration;

use milonga_client::Log;
use milonga_client::control::caretaking;

/// Time for a readiness check, which may ask other servers.
pub const READY_TIMEOUT: Duration = Duration::from_secs(4);

/// A front end is ready if it has passed its `own` check, and the log can take records.
///
/// # Errors
/// The reason why it is not ready, for operators.
pub async fn check_front_end(log: &Log, own: Result<(), String>) -> Result<(), String> {
    log.check_current().map_err(|why| why.to_string())?;
    own?;
    caretaking::check_appendable(log)
        .await
        .map_err(|why| why.to_string())
}
