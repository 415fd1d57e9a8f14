//! The error of a login.

use milonga_objects::{DecideError, PlayError};

/// Reason why a client is not logged in.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LoginError {
    /// The user is unknown, or the password or token is wrong. Do not tell the client which.
    #[error("the user name, password or token is not valid")]
    Invalid,
    /// The attempt got no turn: too many others wait, or failed ones have used up the time.
    #[error("too many logins from this address have failed; try again later")]
    Throttled,
    /// The users cannot be read now. Try again.
    #[error(transparent)]
    Unreadable(#[from] PlayError),
    /// A session or the key of decoys could not be saved. Try again.
    #[error(transparent)]
    Unsaved(#[from] DecideError),
}
