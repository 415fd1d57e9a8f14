//! The settings of a front end.

use std::time::Duration;

use milonga_store::settings::GivenFlags;
use milonga_wire::Listener;

/// Name and addresses of a front end, as it reports them, and what it promises to its clients.
#[derive(Clone, Debug)]
pub struct FrontendInfo {
    /// Its name in the list of members.
    pub name: String,
    /// Its listeners with their URLs, beginning with `default`. Some clients leave the address that
    /// they were given for those in the list of members.
    pub listeners: Vec<Listener>,
    /// Longest age of what serializable reads return: with everything that was acknowledged
    /// earlier, or an error. `None`: a few milliseconds while the log is near and answers,
    /// otherwise any age.
    pub stale_max: Option<Duration>,
    /// Age at which revisions are compacted. `None`: only clients compact.
    pub history_max: Option<Duration>,
    /// The settings of the keyspace that its flags name. They then hold for all front ends.
    pub settings: GivenFlags,
}

impl FrontendInfo {
    /// The URL of `default`, which identifies the front end, in the form of etcd's members.
    pub(crate) fn client_urls(&self) -> Vec<String> {
        let default = self.listeners.first();
        default.map(|it| it.address.clone()).into_iter().collect()
    }
}
