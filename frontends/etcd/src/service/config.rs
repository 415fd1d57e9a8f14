//! The settings of a front end.

use std::time::Duration;

use milonga_store::keys::keyspace::QUOTA_BYTES;

/// Name and addresses of a front end, as it reports them, and what it promises to its clients.
#[derive(Clone, Debug)]
pub struct FrontendInfo {
    /// Its name in the list of members.
    pub name: String,
    /// URLs under which its clients reach it. Some clients leave the address that they were given
    /// for these.
    pub client_urls: Vec<String>,
    /// Longest age of what serializable reads return: with everything that was acknowledged
    /// earlier, or an error. `None`: a few milliseconds while the log is near and answers,
    /// otherwise any age.
    pub stale_max: Option<Duration>,
    /// Age at which revisions are compacted. `None`: only clients compact.
    pub history_max: Option<Duration>,
    /// Its quota, and the size of transactions.
    pub limits: FrontendLimits,
}

/// Limits of a front end. The defaults are etcd's.
#[derive(Clone, Copy, Debug)]
pub struct FrontendLimits {
    /// Bytes of the keys and their uncompacted history above which puts and new leases are refused.
    pub quota_bytes: u64,
    /// Most conditions, and most operations of a branch, in a transaction.
    pub operations_max: usize,
}

impl Default for FrontendLimits {
    fn default() -> Self {
        Self {
            quota_bytes: QUOTA_BYTES,
            operations_max: 128,
        }
    }
}
