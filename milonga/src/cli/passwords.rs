//! Keeps the hashes of passwords out of buckets that no admin has chosen for them.
//!
//! A folder is private like the directory of a machine. The readers of a bucket are set elsewhere.

use milonga_buckets::BackupLocation;
use milonga_client::Log;
use milonga_objects::Objects;
use milonga_objects::users::Users;

use crate::failure::{Failure, Outcome};

/// The consent to a backup or an archive without a key.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct PlainConsent {
    /// Begins in a bucket without a key, although the cluster has passwords. All who can read the
    /// bucket can then try to guess those.
    #[arg(long)]
    unencrypted: bool,
}

impl PlainConsent {
    /// True if a backup without a key at `location` would show hashes against the admin's will.
    pub(super) async fn is_missing(self, log: &Log, location: &BackupLocation) -> Outcome<bool> {
        if self.unencrypted || matches!(location, BackupLocation::Folder(_)) {
            return Ok(false);
        }

        let users = Users::of(&Objects::new(log));
        let has_passwords = users.read(|state| {
            let mut all = state.policy().users().values();
            all.any(|user| !user.password.is_empty())
        });
        Ok(has_passwords.await?)
    }
}

/// The refusal for a missing consent. `fix` says how to encrypt.
pub(super) fn refuse_plain(fix: &str) -> Failure {
    Failure::conflict(format!(
        "the bucket would get the hashes of the users' passwords; {fix}, or pass --unencrypted if only admins can read it"
    ))
}
