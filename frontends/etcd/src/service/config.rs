//! The settings of a front end.

use std::time::Duration;

use milonga_store::settings::GivenFlags;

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
    /// The settings of the keyspace that its flags name. They then hold for all front ends.
    pub settings: GivenFlags,
}
